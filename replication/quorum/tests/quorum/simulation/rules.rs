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

/// What is known of a run, to judge the next step by.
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
pub(crate) type Broken = String;

impl Rules {
    pub(crate) fn on_leader(&mut self, epoch: i32, id: i32, disk: &Disk) -> Result<(), Broken> {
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
    ) -> Result<(), Broken> {
        let first = *self.votes.entry((from, epoch)).or_insert(to);
        if first == to {
            return Ok(());
        }
        Err(format!("{from:?} votes twice in epoch {epoch}, for {first:?} and {to:?}"))
    }

    pub(crate) fn on_epoch(&mut self, node: VoterKey, epoch: i32) -> Result<(), Broken> {
        let last = self.epochs.insert(node, epoch).unwrap_or(0);
        if last <= epoch {
            Ok(())
        } else {
            Err(format!("{node:?} goes from epoch {last} to {epoch}"))
        }
    }

    pub(crate) fn on_batch(&mut self, disk: &Disk) -> Result<(), Broken> {
        let Some(entry) = disk.entries.last() else { return Ok(()) };
        let place = (entry.batch.epoch, entry.batch.next_offset);
        if *self.batches.entry(place).or_insert(entry.hash) == entry.hash {
            return Ok(());
        }
        Err(format!("two logs have other batches before {place:?}"))
    }

    /// - `majority`: the disks of the voters by the committing node's log, if it leads.
    pub(crate) fn on_committed(
        &mut self,
        offset: i64,
        disk: &Disk,
        majority: Option<(&Voters, &[&Disk])>,
    ) -> Result<(), Broken> {
        let Some(hash) = disk.hash_at(offset) else {
            return Err(format!("{offset} is committed where no batch ends"));
        };
        if let Some(known) = self.committed.get(&offset) {
            return if *known == hash {
                Ok(())
            } else {
                Err(format!("what is committed below {offset} has changed"))
            };
        }
        if let Some((voters, disks)) = majority {
            let has = |disk: &&&Disk| {
                disk.first.id.offset > offset
                    || disk.hash_at(offset) == Some(hash) && disk.synced_end() >= offset
            };
            // Whoever has lost its disk may have said that it had it.
            let lost = voters.all.len() - disks.len();
            let count = disks.iter().filter(has).count() + lost;
            if count < voters.majority() {
                return Err(format!(
                    "{offset} is committed on {count} of {} disks",
                    voters.all.len()
                ));
            }
        }
        // What lies between was committed by the same step.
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
