//! The safety invariants of the quorum:
//!
//! 1. An epoch has at most one leader.
//! 2. A voter votes at most once per epoch, even across crashes.
//! 3. The epoch that a node reports never decreases.
//! 4. A committed record is on the disks of a majority, is in the log of every later leader, and
//!    never changes.
//! 5. Two logs with a batch of the same epoch at the same offset are identical up to that batch.

use std::collections::BTreeMap;

use millrace_quorum::{VoterKey, Voters};

use crate::simulation::disk::Disk;

/// The history of a run, against which each step is checked.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    pub leaders: BTreeMap<i32, i32>,
    votes: BTreeMap<(VoterKey, i32), VoterKey>,
    epochs: BTreeMap<VoterKey, i32>,
    /// Hashes by offset.
    committed: BTreeMap<i64, u64>,
    /// Hashes by epoch and end.
    batches: BTreeMap<(i32, i64), u64>,
}

/// Which rule is broken, and how.
pub(crate) type Violation = String;

impl Rules {
    /// Records a new leader, and checks that it is its epoch's only one and has all committed
    /// records.
    pub(crate) fn on_leader(&mut self, epoch: i32, id: i32, disk: &Disk) -> Result<(), Violation> {
        let leader = *self.leaders.entry(epoch).or_insert(id);
        if leader != id {
            return Err(format!("epoch {epoch} has two leaders, {leader} and {id}"));
        }

        let Some((&offset, &hash)) = self.committed.last_key_value() else { return Ok(()) };
        if disk.first.id.offset < offset && disk.hash_at(offset) != Some(hash) {
            return Err(format!(
                "{id} leads epoch {epoch} without what is committed up to {offset}"
            ));
        }
        Ok(())
    }

    pub(crate) fn on_vote(
        &mut self,
        from: VoterKey,
        epoch: i32,
        to: VoterKey,
    ) -> Result<(), Violation> {
        let first = *self.votes.entry((from, epoch)).or_insert(to);
        if first == to {
            return Ok(());
        }
        Err(format!("{from:?} votes twice in epoch {epoch}, for {first:?} and {to:?}"))
    }

    pub(crate) fn on_epoch(&mut self, node: VoterKey, epoch: i32) -> Result<(), Violation> {
        let last = self.epochs.insert(node, epoch).unwrap_or(0);
        if last <= epoch {
            Ok(())
        } else {
            Err(format!("{node:?} goes from epoch {last} to {epoch}"))
        }
    }

    /// Records the last batch of `disk`, and checks rule 5.
    pub(crate) fn on_batch(&mut self, disk: &Disk) -> Result<(), Violation> {
        let Some(entry) = disk.entries.last() else { return Ok(()) };
        let position = (entry.batch.epoch, entry.batch.next_offset);
        if *self.batches.entry(position).or_insert(entry.hash) == entry.hash {
            return Ok(());
        }
        Err(format!("two logs have other batches before {position:?}"))
    }

    /// Records a commit, and checks it against earlier ones. If the committing node leads,
    /// `majority` has its voters and their disks, most of which must hold the records.
    pub(crate) fn on_committed(
        &mut self,
        offset: i64,
        disk: &Disk,
        majority: Option<(&Voters, &[&Disk])>,
    ) -> Result<(), Violation> {
        let Some(hash) = disk.hash_at(offset) else {
            return Err(format!("{offset} is committed where no batch ends"));
        };
        if let Some(expected) = self.committed.get(&offset) {
            return if *expected == hash {
                Ok(())
            } else {
                Err(format!("what is committed below {offset} has changed"))
            };
        }

        if let Some((voters, disks)) = majority {
            let has_records = |disk: &&&Disk| {
                disk.first.id.offset > offset
                    || disk.hash_at(offset) == Some(hash) && disk.synced_end() >= offset
            };
            // A voter may have confirmed the records before it lost its disk.
            let lost = voters.all.len() - disks.len();
            let count = disks.iter().filter(has_records).count() + lost;
            if count < voters.majority() {
                return Err(format!(
                    "{offset} is committed on {count} of {} disks",
                    voters.all.len()
                ));
            }
        }

        // The batches since the previous commit are committed too.
        let last = self.committed();
        for entry in &disk.entries {
            let end = entry.batch.next_offset;
            if end > last && end < offset {
                self.committed.insert(end, entry.hash);
            }
        }
        self.committed.insert(offset, hash);
        Ok(())
    }

    pub(crate) fn committed(&self) -> i64 {
        self.committed.last_key_value().map_or(0, |(offset, _)| *offset)
    }
}
