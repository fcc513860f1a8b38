//! The producers' shared record of transaction outcomes, and the final checks against it.

use std::collections::BTreeMap;

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Committed,
    Aborted,
    /// Its commit was asked for, and nobody heard what came of it.
    Unknown,
}

/// A transaction as it was meant.
#[derive(Clone, Debug)]
pub(super) struct Meant {
    /// The partitions that get a record.
    pub(super) partitions: Vec<i32>,
    /// Whether its number is committed as the group's offset.
    pub(super) has_offset: bool,
}

/// What was read: how often each number stands in each partition.
pub(super) type Found = BTreeMap<(u64, i32), u32>;

/// See the file's head.
#[derive(Debug, Default)]
pub(super) struct Books {
    /// The topics are there.
    pub(super) has_topics: bool,
    /// Id and epoch that somebody got last.
    pub(super) newest: Option<(i64, i16)>,
    next_number: u64,
    ended: BTreeMap<u64, (Meant, Fate)>,
    /// Who got which id and epoch.
    given: BTreeMap<(i64, i16), usize>,
}

impl Books {
    /// The number of a transaction that begins.
    pub(super) const fn begin(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    /// A transaction is over.
    pub(super) fn end(&mut self, number: u64, meant: Meant, fate: Fate) {
        self.ended.insert(number, (meant, fate));
    }

    /// Transactions whose commit was acknowledged.
    pub(super) fn committed(&self) -> u64 {
        self.ended.values().filter(|(_, fate)| *fate == Fate::Committed).count() as u64
    }

    /// A process was told what it is from now on. No two are ever the same.
    pub(super) fn on_given(&mut self, process: usize, producer: (i64, i16)) -> Result<(), String> {
        self.newest = Some(producer);
        let (id, epoch) = producer;
        if epoch == i16::MAX {
            return Err(format!("process {process} is given the last epoch of producer {id}"));
        }
        let other = *self.given.entry(producer).or_insert(process);
        if other != process {
            return Err(format!(
                "producer {id} with epoch {epoch} is process {process} and process {other}"
            ));
        }
        Ok(())
    }

    /// Ids and epochs that anybody was told to be.
    pub(super) fn given(&self) -> impl Iterator<Item = (i64, i16)> {
        self.given.keys().copied()
    }

    /// All or nothing of each transaction.
    pub(super) fn check(&self, found: &Found) -> Result<(), String> {
        if let Some(((number, partition), count)) = found.iter().find(|(_, count)| **count > 1) {
            return Err(format!("{number} stands {count} times in partition {partition}"));
        }
        for (number, (meant, fate)) in &self.ended {
            let all = meant.partitions.len();
            let is_there = |partition: &&i32| found.contains_key(&(*number, **partition));
            let there = meant.partitions.iter().filter(is_there).count();
            let is_right = match fate {
                Fate::Committed => there == all,
                Fate::Aborted => there == 0,
                Fate::Unknown => there == 0 || there == all,
            };
            if !is_right {
                return Err(format!("transaction {number}, {fate:?}: {there} of {all} records"));
            }
        }
        Ok(())
    }

    /// The group's offset is that of the last transaction of which there are records: they are numbered
    /// in the order in which they can be committed, as a process gets its numbers while nobody else's
    /// count any more.
    pub(super) fn check_offset(&self, found: &Found, offset: i64) -> Result<(), String> {
        let is_there = |number: u64, meant: &Meant| {
            meant.has_offset && meant.partitions.iter().any(|it| found.contains_key(&(number, *it)))
        };
        let mut there = self.ended.iter().filter(|(number, (meant, _))| is_there(**number, meant));
        let last = there.next_back().and_then(|(number, _)| i64::try_from(*number).ok());
        let expected = last.unwrap_or(-1);
        if offset == expected {
            return Ok(());
        }
        let fate = u64::try_from(offset).ok().and_then(|it| self.ended.get(&it));
        let fate = fate.map(|(_, fate)| fate);
        Err(format!("the group's offset is {offset} ({fate:?}) and not {expected}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn books(fates: &[Fate]) -> Books {
        let mut books = Books::default();
        for fate in fates {
            let number = books.begin();
            books.end(number, Meant { partitions: vec![0, 1], has_offset: true }, *fate);
        }
        books
    }

    #[test]
    fn a_transaction_is_there_as_a_whole_or_not_at_all() {
        let books = books(&[Fate::Committed, Fate::Aborted, Fate::Unknown]);
        let committed = Found::from([((0, 0), 1), ((0, 1), 1)]);
        assert_eq!(books.check(&committed), Ok(()));
        assert_eq!(books.check_offset(&committed, 0), Ok(()));
        assert!(books.check_offset(&committed, 1).is_err(), "an aborted one's offset");
        let both = committed.keys().copied().chain([(2, 0), (2, 1)]);
        let both: Found = both.map(|it| (it, 1)).collect();
        assert_eq!(books.check(&both), Ok(()));
        assert_eq!(books.check_offset(&both, 2), Ok(()));
        assert!(books.check_offset(&both, 0).is_err(), "what is there has no offset");
        for wrong in [(0, 0), (1, 0), (2, 0)] {
            let mut found = committed.clone();
            if found.remove(&wrong).is_none() {
                found.insert(wrong, 1);
            }
            assert!(books.check(&found).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn nobody_is_somebody_else() {
        let mut books = Books::default();
        assert_eq!(books.on_given(0, (7, 0)), Ok(()));
        assert_eq!(books.on_given(0, (7, 0)), Ok(()), "told again");
        assert!(books.on_given(1, (7, 0)).is_err());
        assert!(books.on_given(1, (7, i16::MAX)).is_err());
    }
}
