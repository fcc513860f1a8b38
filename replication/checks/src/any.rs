//! One type for the checks of all catalogs.

use crate::failover::FailoverCheck;
use crate::node::NodeCheck;
use crate::{Check, Scope, Severity};

/// A check of any catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum AnyCheck {
    /// A check that `doctor` and the admin page share.
    Shared(Check),
    /// A further check that a node makes itself.
    Node(NodeCheck),
    /// A check of what a failover or a restart would need.
    Failover(FailoverCheck),
}

impl From<Check> for AnyCheck {
    fn from(check: Check) -> Self {
        Self::Shared(check)
    }
}

impl From<NodeCheck> for AnyCheck {
    fn from(check: NodeCheck) -> Self {
        Self::Node(check)
    }
}

impl From<FailoverCheck> for AnyCheck {
    fn from(check: FailoverCheck) -> Self {
        Self::Failover(check)
    }
}

impl AnyCheck {
    /// Returns all checks except those of [`FailoverCheck`].
    pub fn shared() -> impl Iterator<Item = Self> {
        let of_nodes = NodeCheck::ALL.iter().copied().map(Self::Node);
        Check::ALL.iter().copied().map(Self::Shared).chain(of_nodes)
    }

    /// Returns the check of any catalog that has this name.
    pub fn named(name: &str) -> Option<Self> {
        let shared = Self::shared().find(|check| check.name() == name);
        shared.or_else(|| FailoverCheck::named(name).map(Self::Failover))
    }

    /// Returns the check of a node's finding. That of a newer node counts as [`Check::Incomplete`].
    pub fn of_finding(name: &str) -> Self {
        Self::named(name).unwrap_or(Self::Shared(Check::Incomplete))
    }

    /// Returns the name, which scripts match and nodes send to each other.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Shared(check) => check.name(),
            Self::Node(check) => check.name(),
            Self::Failover(check) => check.name(),
        }
    }

    /// Returns how urgent the problem is.
    pub const fn severity(self) -> Severity {
        match self {
            Self::Shared(check) => check.severity(),
            Self::Node(check) => check.severity(),
            Self::Failover(check) => check.severity(),
        }
    }

    /// Returns what the check has to observe.
    pub const fn scope(self) -> Scope {
        match self {
            Self::Shared(check) => check.scope(),
            Self::Node(check) => check.scope(),
            Self::Failover(check) => check.scope(),
        }
    }

    /// Describes the problem and its effect.
    pub const fn problem(self) -> &'static str {
        match self {
            Self::Shared(check) => check.problem(),
            Self::Node(check) => check.problem(),
            Self::Failover(check) => check.problem(),
        }
    }

    /// Describes what the operator should do.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Shared(check) => check.remedy(),
            Self::Node(check) => check.remedy(),
            Self::Failover(check) => check.remedy(),
        }
    }
}
