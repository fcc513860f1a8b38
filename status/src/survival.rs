//! Decides whether a cluster would survive the loss of any one node.
//!
//! `doctor`, the admin page and the `/failover` route all pass their findings to [`Evidence::verdict`].

use std::collections::BTreeSet;
use std::fmt;

use crate::failover::FailoverCheck;
use crate::rules::PartitionState;
use crate::{AnyCheck, Check, Severity};

/// With any of these, the loss of some node would stop the controller, a partition or a client.
const FATAL: &[AnyCheck] = &[
    AnyCheck::Shared(Check::AdvertisedAddress),
    AnyCheck::Shared(Check::NoController),
    AnyCheck::Shared(Check::FewVoters),
    AnyCheck::Shared(Check::PartitionOffline),
    AnyCheck::Shared(Check::UnderMinIsr),
    AnyCheck::Shared(Check::SingleReplica),
    AnyCheck::Shared(Check::NoSpareReplica),
    AnyCheck::Failover(FailoverCheck::NewConnectionFails),
    AnyCheck::Failover(FailoverCheck::SettingsDiffer),
    AnyCheck::Failover(FailoverCheck::InternalTopicNoSpare),
    AnyCheck::Failover(FailoverCheck::CertificateIssuerDiffers),
];

/// The observations from which the verdict follows.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    failed: BTreeSet<AnyCheck>,
    /// The reasons why no node can be spared that have no check of their own.
    shortages: BTreeSet<&'static str>,
    is_incomplete: bool,
}

impl Evidence {
    /// Records a check that has failed.
    pub fn add_failure(&mut self, check: AnyCheck) {
        self.failed.insert(check);
    }

    /// Discards the failures of the check with this name.
    pub fn ignore(&mut self, name: &str) {
        self.failed.retain(|check| check.name() != name);
    }

    /// Records that something on which the verdict depends could not be checked.
    pub const fn mark_incomplete(&mut self) {
        self.is_incomplete = true;
    }

    /// Records whether brokers run on more than one node.
    pub fn add_brokers(&mut self, has_several_nodes: bool) {
        if !has_several_nodes {
            self.shortages.insert("only one broker runs");
        }
    }

    /// Records how many of the voters are running.
    pub fn add_voters(&mut self, running: usize, all: usize) {
        if running < all && running <= all / 2 + 1 {
            self.shortages.insert("the quorum needs every running voter");
        }
    }

    /// Records the state of a partition.
    pub fn add_partition(&mut self, state: PartitionState) {
        if state.in_sync < state.replicas && state.in_sync == state.min_isr {
            self.shortages.insert("partitions need every in-sync replica");
        }
    }

    /// Draws the conclusion. Only an observed problem leads to a no, and never a missing response.
    pub fn verdict(&self) -> Survival {
        let fatal = self.failed.iter().filter(|check| FATAL.contains(check));
        let causes: Vec<_> =
            fatal.map(|check| check.name()).chain(self.shortages.iter().copied()).collect();

        if !causes.is_empty() {
            Survival::No(causes.join(", "))
        } else if self.failed.iter().any(|check| check.severity() == Severity::Error) {
            Survival::Unknown("the cluster has errors")
        } else if self.is_incomplete || self.failed.contains(&Check::Incomplete.into()) {
            Survival::Unknown("not everything was checked")
        } else {
            Survival::Yes
        }
    }
}

/// Whether every partition would still take `acks=all` from its clients after the loss of any one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Survival {
    /// All checks ran, and none has found an obstacle.
    Yes,
    /// The loss of some node would stop something, for these causes.
    No(String),
    /// The checks allow no conclusion, for this reason.
    Unknown(&'static str),
}

impl Survival {
    /// Returns the verdict, unless it is unknown.
    pub const fn known(&self) -> Option<bool> {
        match self {
            Self::Yes => Some(true),
            Self::No(_) => Some(false),
            Self::Unknown(_) => None,
        }
    }
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("survives the loss of any one node: ")?;
        match self {
            Self::Yes => f.write_str("yes"),
            Self::No(causes) => write!(f, "no ({causes})"),
            Self::Unknown(reason) => write!(f, "unknown ({reason})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_outweighs_missing_checks_unless_it_is_ignored() {
        let mut evidence = Evidence::default();
        evidence.add_failure(Check::DiskLow.into());
        assert_eq!(evidence.verdict(), Survival::Yes);

        evidence.mark_incomplete();
        evidence.add_failure(FailoverCheck::SettingsDiffer.into());
        assert_eq!(evidence.verdict(), Survival::No("settings-differ".to_owned()));

        evidence.ignore("settings-differ");
        assert_eq!(evidence.verdict().known(), None);
    }

    #[test]
    fn a_quorum_survives_only_with_a_voter_beyond_its_majority() {
        for (running, all, survives) in [(3, 3, true), (2, 3, false), (4, 5, true), (3, 5, false)] {
            let mut evidence = Evidence::default();
            evidence.add_voters(running, all);
            assert_eq!(evidence.verdict().known(), Some(survives), "{running} of {all}");
        }
    }
}
