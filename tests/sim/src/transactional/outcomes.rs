//! The producers' shared record of transaction outcomes, and the final checks against it.

use std::collections::BTreeMap;

/// The outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Committed,
    Aborted,
    /// The commit was requested, but no response arrived.
    Unknown,
}

/// What a transaction is meant to write.
#[derive(Clone, Debug)]
pub(super) struct Intent {
    /// The partitions that get a record.
    pub(super) partitions: Vec<i32>,
    /// Whether its number is committed as the group's offset.
    pub(super) has_offset: bool,
}

/// How often each transaction's number was read, by number and partition.
pub(super) type ReadCounts = BTreeMap<(u64, i32), u32>;

/// The state that all producer processes share.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    /// Whether the topics have been created.
    pub(super) has_topics: bool,
    /// The producer id and epoch that were issued last.
    pub(super) newest: Option<(i64, i16)>,
    next_number: u64,
    ended: BTreeMap<u64, (Intent, Fate)>,
    /// The process that received each producer id and epoch.
    issued: BTreeMap<(i64, i16), usize>,
}

impl Outcomes {
    /// Returns the number of a new transaction.
    pub(super) const fn begin(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    /// Records a transaction's outcome.
    pub(super) fn end(&mut self, number: u64, meant: Intent, fate: Fate) {
        self.ended.insert(number, (meant, fate));
    }

    /// Returns the number of transactions whose commit was acknowledged.
    pub(super) fn committed(&self) -> u64 {
        self.ended.values().filter(|(_, fate)| *fate == Fate::Committed).count() as u64
    }

    /// Records the id and epoch that a process has received, and checks that no other has them.
    pub(super) fn on_issued(&mut self, process: usize, producer: (i64, i16)) -> Result<(), String> {
        self.newest = Some(producer);
        let (id, epoch) = producer;
        // The coordinator reserves the last epoch for fencing the producer.
        if epoch == i16::MAX {
            return Err(format!("process {process} is given the last epoch of producer {id}"));
        }

        let other = *self.issued.entry(producer).or_insert(process);
        if other != process {
            return Err(format!(
                "producer {id} with epoch {epoch} is process {process} and process {other}"
            ));
        }
        Ok(())
    }

    /// Returns all producer ids and epochs that processes have received.
    pub(super) fn issued(&self) -> impl Iterator<Item = (i64, i16)> {
        self.issued.keys().copied()
    }

    /// Checks that all or none of each transaction's records were read, as its outcome requires.
    pub(super) fn check(&self, counts: &ReadCounts) -> Result<(), String> {
        if let Some(((number, partition), count)) = counts.iter().find(|(_, count)| **count > 1) {
            return Err(format!("{number} stands {count} times in partition {partition}"));
        }

        for (number, (meant, fate)) in &self.ended {
            let total = meant.partitions.len();
            let is_visible = |partition: &&i32| counts.contains_key(&(*number, **partition));
            let visible = meant.partitions.iter().filter(is_visible).count();
            let is_right = match fate {
                Fate::Committed => visible == total,
                Fate::Aborted => visible == 0,
                Fate::Unknown => visible == 0 || visible == total,
            };
            if !is_right {
                return Err(format!(
                    "transaction {number}, {fate:?}: {visible} of {total} records"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the group's offset is the number of the last visible transaction. The numbers are in
    /// commit order, because a process takes one only after it has fenced the others.
    pub(super) fn check_offset(&self, counts: &ReadCounts, offset: i64) -> Result<(), String> {
        let is_visible = |number: u64, meant: &Intent| {
            meant.has_offset
                && meant
                    .partitions
                    .iter()
                    .any(|partition| counts.contains_key(&(number, *partition)))
        };
        let mut visible =
            self.ended.iter().filter(|(number, (meant, _))| is_visible(**number, meant));
        let last = visible.next_back().and_then(|(number, _)| i64::try_from(*number).ok());
        let expected = last.unwrap_or(-1);
        if offset == expected {
            return Ok(());
        }

        let fate = u64::try_from(offset).ok().and_then(|number| self.ended.get(&number));
        let fate = fate.map(|(_, fate)| fate);
        Err(format!("the group's offset is {offset} ({fate:?}) and not {expected}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcomes(fates: &[Fate]) -> Outcomes {
        let mut outcomes = Outcomes::default();
        for fate in fates {
            let number = outcomes.begin();
            outcomes.end(number, Intent { partitions: vec![0, 1], has_offset: true }, *fate);
        }
        outcomes
    }

    #[test]
    fn a_transaction_is_visible_completely_or_not_at_all() {
        // Transactions 0 to 2 each write to partitions 0 and 1. A key is (transaction, partition).
        let outcomes = outcomes(&[Fate::Committed, Fate::Aborted, Fate::Unknown]);
        let committed = ReadCounts::from([((0, 0), 1), ((0, 1), 1)]);
        assert_eq!(outcomes.check(&committed), Ok(()));
        assert_eq!(outcomes.check_offset(&committed, 0), Ok(()));
        assert!(outcomes.check_offset(&committed, 1).is_err(), "an aborted one's offset");

        let both = committed.keys().copied().chain([(2, 0), (2, 1)]);
        let both: ReadCounts = both.map(|record| (record, 1)).collect();
        assert_eq!(outcomes.check(&both), Ok(()));
        assert_eq!(outcomes.check_offset(&both, 2), Ok(()));
        assert!(outcomes.check_offset(&both, 0).is_err(), "what is there has no offset");

        for toggled in [(0, 0), (1, 0), (2, 0)] {
            let mut counts = committed.clone();
            if counts.remove(&toggled).is_none() {
                counts.insert(toggled, 1);
            }
            assert!(outcomes.check(&counts).is_err(), "{toggled:?}");
        }
    }

    #[test]
    fn two_processes_never_share_an_id_and_epoch() {
        let mut outcomes = Outcomes::default();
        assert_eq!(outcomes.on_issued(0, (7, 0)), Ok(()));
        assert_eq!(outcomes.on_issued(0, (7, 0)), Ok(()), "told again");
        assert!(outcomes.on_issued(1, (7, 0)).is_err());
        assert!(outcomes.on_issued(1, (7, i16::MAX)).is_err());
    }
}
