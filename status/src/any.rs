//! One type for the checks of all catalogs.

use crate::failover::FailoverCheck;
use crate::node::NodeCheck;
use crate::{Check, Scope, Severity};

const TRIM: &str = "To give up the oldest records of a topic whose cleanup.policy includes delete, lower its \
    retention.bytes or retention.ms, or use `millrace topic trim`.";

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

    /// Describes what the operator should do. It suggests a trim only if some topic would accept one.
    pub fn remedy(self, has_trimmable_topic: bool) -> String {
        let remedy = match self {
            Self::Shared(check) => check.remedy(),
            Self::Node(check) => check.remedy(),
            Self::Failover(check) => check.remedy(),
        };
        let lacks_space = matches!(
            self,
            Self::Shared(Check::DiskFull | Check::DiskLow | Check::DiskFilling)
                | Self::Node(
                    NodeCheck::CopyAwaitsRoom
                        | NodeCheck::WorkAwaitsRoom
                        | NodeCheck::OriginalsExceedDisk
                )
        );

        if lacks_space && has_trimmable_topic {
            format!("{remedy} {TRIM}")
        } else {
            remedy.to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_remedy_for_a_full_disk_suggests_a_trim_that_every_topic_would_refuse() {
        for check in AnyCheck::shared() {
            assert!(!check.remedy(false).contains("topic trim"), "{check:?}");
        }
        assert!(AnyCheck::from(Check::DiskFull).remedy(true).contains("topic trim"));
    }
}
