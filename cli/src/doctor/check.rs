//! One type for the checks of both catalogs.

use millrace_checks::failover::FailoverCheck;
use millrace_checks::{Check, Severity};

/// A check that the admin page shares, or one that only `doctor` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AnyCheck {
    Shared(Check),
    Failover(FailoverCheck),
}

impl From<Check> for AnyCheck {
    fn from(check: Check) -> Self {
        Self::Shared(check)
    }
}

impl From<FailoverCheck> for AnyCheck {
    fn from(check: FailoverCheck) -> Self {
        Self::Failover(check)
    }
}

impl AnyCheck {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Shared(check) => check.name(),
            Self::Failover(check) => check.name(),
        }
    }

    pub(super) const fn severity(self) -> Severity {
        match self {
            Self::Shared(check) => check.severity(),
            Self::Failover(check) => check.severity(),
        }
    }

    pub(super) const fn problem(self) -> &'static str {
        match self {
            Self::Shared(check) => check.problem(),
            Self::Failover(check) => check.problem(),
        }
    }

    pub(super) const fn remedy(self) -> &'static str {
        match self {
            Self::Shared(check) => check.remedy(),
            Self::Failover(check) => check.remedy(),
        }
    }
}
