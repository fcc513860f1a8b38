//! Decides whether a cluster would survive the loss of any one node.

use std::collections::BTreeSet;
use std::fmt;

use crate::rules::PartitionState;
use crate::{Check, Severity};

/// With any of these, the loss of some node would stop the controller, a partition or a client.
const FATAL: &[Check] = &[
    Check::AdvertisedAddress,
    Check::NoController,
    Check::FewVoters,
    Check::PartitionOffline,
    Check::UnderMinIsr,
    Check::SingleReplica,
    Check::NoSpareReplica,
    Check::NewConnectionFails,
    Check::SettingsDiffer,
    Check::InternalTopicNoSpare,
    Check::CertificateIssuerDiffers,
];

/// The observations from which the verdict follows.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    failed: BTreeSet<Check>,
    /// The checks that alone could not be made. Ignoring them gives a verdict.
    unchecked: BTreeSet<Check>,
    /// The reasons why no node can be spared that have no check of their own.
    shortages: BTreeSet<&'static str>,
    is_incomplete: bool,
}

impl Evidence {
    /// Records a check that has failed.
    pub fn add_failure(&mut self, check: Check) {
        self.failed.insert(check);
    }

    /// Records a check that could not be made.
    pub(crate) fn add_unchecked(&mut self, check: Check) {
        self.unchecked.insert(check);
    }

    /// Makes the verdict independent of a check.
    pub fn ignore(&mut self, check: Check) {
        self.failed.remove(&check);
        self.unchecked.remove(&check);
    }

    /// Records that something on which the verdict depends could not be checked.
    pub const fn mark_incomplete(&mut self) {
        self.is_incomplete = true;
    }

    /// Records whether brokers run on more than one node.
    pub(crate) fn add_brokers(&mut self, has_several_nodes: bool) {
        if !has_several_nodes {
            self.shortages.insert("only one broker runs");
        }
    }

    /// Records how many of the voters are running.
    pub(crate) fn add_voters(&mut self, running: usize, all: usize) {
        if running < all && running <= all / 2 + 1 {
            self.shortages.insert("the quorum needs every running voter");
        }
    }

    /// Records the state of a partition.
    pub(crate) fn add_partition(&mut self, state: PartitionState) {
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
        } else if self.is_incomplete
            || !self.unchecked.is_empty()
            || self.failed.contains(&Check::Incomplete)
        {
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
        evidence.add_failure(Check::DiskLow);
        assert_eq!(evidence.verdict(), Survival::Yes);

        evidence.mark_incomplete();
        evidence.add_failure(Check::SettingsDiffer);
        assert_eq!(evidence.verdict(), Survival::No("settings-differ".to_owned()));

        evidence.ignore(Check::SettingsDiffer);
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
