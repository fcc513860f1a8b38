//! Works out what the loss of each rack would stop, given the nodes and replicas that work now.

use std::collections::BTreeMap;
use std::fmt;

use crate::rules::PartitionState;

/// What the loss of one rack would stop. What has already stopped does not count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RackLoss {
    /// The rack's name.
    pub rack: String,
    /// The running brokers in the rack.
    pub brokers: Vec<i32>,
    /// The running voters among them.
    pub voters: Vec<i32>,
    /// Whether the other running voters would be no majority, if that is known.
    pub stops_controller: Option<bool>,
    /// The number of partitions that would have no in-sync replica.
    pub offline: usize,
    /// The number of further partitions that would reject `acks=all`.
    pub under_min_isr: usize,
}

impl RackLoss {
    /// Whether the rack fails [`crate::Check::RackLoss`].
    pub fn stops_anything(&self) -> bool {
        self.stops_controller == Some(true) || self.offline + self.under_min_isr > 0
    }
}

impl fmt::Display for RackLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut effects = Vec::new();
        if self.stops_controller == Some(true) {
            let voters = &self.voters;
            effects
                .push(format!("the controller and all failovers (it has the voters {voters:?})"));
        }
        if self.offline > 0 {
            effects.push(format!("{} partitions", self.offline));
        }
        if self.under_min_isr > 0 {
            effects.push(format!("acks=all in {} partitions", self.under_min_isr));
        }

        write!(f, "the loss of rack {} with brokers {:?} would stop ", self.rack, self.brokers)?;
        match (effects.is_empty(), self.stops_controller) {
            (false, _) => f.write_str(&effects.join(", and ")),
            (true, Some(_)) => f.write_str("nothing"),
            (true, None) => f.write_str("no partition, provided that a controller remains"),
        }
    }
}

/// The racks of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Racks {
    /// The effect of losing each rack. It is empty unless there are several.
    pub losses: Vec<RackLoss>,
    /// The brokers that fail [`crate::Check::MissingRack`].
    pub(crate) missing: Vec<i32>,
}

impl Racks {
    /// Groups the running brokers by rack.
    pub(crate) fn new<'a>(brokers: impl IntoIterator<Item = (i32, Option<&'a str>)>) -> Self {
        let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (id, rack) in brokers {
            by_name.entry(rack.unwrap_or_default()).or_default().push(id);
        }

        let missing = by_name.remove("").filter(|_| !by_name.is_empty()).unwrap_or_default();
        if by_name.len() == 1 {
            by_name.clear();
        }
        let loss = |(rack, brokers): (&str, _)| RackLoss {
            rack: rack.to_owned(),
            brokers,
            ..RackLoss::default()
        };
        Self { losses: by_name.into_iter().map(loss).collect(), missing }
    }

    /// Takes the `running` ones of `total` voters into account. A voter without a known rack, such
    /// as a dedicated controller, may fail with any rack.
    pub(crate) fn add_voters(&mut self, running: &[i32], total: usize) {
        let has_rack = |id: &&i32| self.losses.iter().any(|loss| loss.brokers.contains(id));
        let unknown = running.len() - running.iter().filter(has_rack).count();

        for loss in &mut self.losses {
            loss.voters = running.iter().copied().filter(|id| loss.brokers.contains(id)).collect();
            let remaining = running.len() - loss.voters.len();
            if remaining - unknown > total / 2 {
                loss.stops_controller = Some(false);
            } else if remaining <= total / 2 && running.len() > total / 2 {
                loss.stops_controller = Some(true);
            }
        }
    }

    /// Takes a partition into account, and returns whether the loss of some rack would stop it.
    pub(crate) fn add_partition(&mut self, state: PartitionState, isr: &[i32]) -> bool {
        if !state.has_leader {
            return false;
        }

        let needed = state.min_isr.min(state.replicas);
        let mut is_at_risk = false;
        for loss in &mut self.losses {
            let remaining = isr.iter().filter(|id| !loss.brokers.contains(id)).count();
            if remaining == 0 {
                loss.offline += 1;
                is_at_risk = true;
            } else if remaining < needed && state.in_sync >= needed {
                loss.under_min_isr += 1;
                is_at_risk = true;
            }
        }
        is_at_risk
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn racks(names: &[&str]) -> Racks {
        Racks::new((1..).zip(names.iter().copied().map(Some)))
    }

    #[test]
    fn a_rack_stops_the_controller_if_the_other_running_voters_are_no_majority() {
        for (running, total, expected) in [
            (&[1, 2, 3][..], 3, [Some(true), Some(false), Some(false)]),
            (&[1, 2, 3, 4], 4, [Some(true), Some(false), Some(false)]),
            (&[1, 3, 4], 3, [Some(false); 3]),
            (&[1, 3], 3, [Some(true), Some(true), Some(false)]),
            (&[7, 8, 9], 3, [None; 3]),
        ] {
            let mut racks = racks(&["a", "a", "b", "c"]);
            racks.add_voters(running, total);
            let found: Vec<_> = racks.losses.iter().map(|loss| loss.stops_controller).collect();
            assert_eq!(found, expected, "{running:?}");
        }
    }

    #[test]
    fn a_rack_stops_the_partitions_that_need_its_replicas() {
        let mut racks = racks(&["a", "a", "b", "c"]);
        for isr in [&[1, 3, 4][..], &[1, 2, 3], &[1, 2], &[4]] {
            let state = PartitionState {
                has_leader: true,
                is_leader_preferred: true,
                replicas: 3,
                in_sync: isr.len(),
                min_isr: 2,
            };
            racks.add_partition(state, isr);
        }

        let found: Vec<_> =
            racks.losses.iter().map(|loss| (loss.offline, loss.under_min_isr)).collect();
        assert_eq!(found, [(1, 1), (0, 0), (1, 0)]);
    }

    #[test]
    fn a_rack_is_missing_only_if_another_broker_has_one() {
        assert_eq!(racks(&["a", ""]).missing, [2]);
        assert!(racks(&["", ""]).missing.is_empty());
        assert!(racks(&["a", "a"]).losses.is_empty());
    }
}
