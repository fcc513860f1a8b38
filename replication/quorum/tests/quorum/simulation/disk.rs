//! A simulated node's log and its synced part. A position's contents are represented by a hash of
//! everything before it.

use bytes::Bytes;
use millrace_quorum::{Batch, Control, EpochStart, Epochs, LogEnd, Voters};

/// A batch, and the hash of the log up to its end.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub batch: Batch,
    pub hash: u64,
}

/// State up to an offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub id: LogEnd,
    pub hash: u64,
    pub voters: Voters,
}

impl Snapshot {
    pub(crate) fn controls(&self) -> Vec<Control> {
        if self.voters.kraft_version == 0 {
            return Vec::new();
        }
        let version = Control::KraftVersion(self.voters.kraft_version);
        vec![version, Control::Voters(self.voters.all.clone())]
    }
}

/// A node's persistent state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    /// Content of `quorum-state`.
    pub election: Option<String>,
    /// The newest snapshot.
    pub snapshot: Option<Snapshot>,
    /// The state before the log's first record. At offset 0, it comes from formatting.
    pub first: Snapshot,
    pub entries: Vec<Entry>,
    /// The number of batches that survive a power loss.
    pub synced: usize,
    /// The last high watermark that the node has learned.
    pub high_watermark: i64,
    /// The number of times that the log was truncated or restarted.
    pub incarnation: u64,
}

/// Extends the hash `before` of a log by one batch. The constants only mix the bits.
pub(crate) fn hash(before: u64, batch: &Batch) -> u64 {
    let mut hash = before ^ 0x9e37_79b9_7f4a_7c15;
    let numbers = [batch.base_offset as u64, batch.next_offset as u64, batch.epoch as u64];
    let payload = batch.bytes.iter().map(|byte| u64::from(*byte));
    for part in numbers.into_iter().chain(payload) {
        hash = (hash ^ part).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
    }
    hash
}

impl Disk {
    pub(crate) fn end(&self) -> i64 {
        self.entries.last().map_or(self.first.id.offset, |entry| entry.batch.next_offset)
    }

    pub(crate) fn synced_end(&self) -> i64 {
        let last = self.synced.checked_sub(1).and_then(|last| self.entries.get(last));
        last.map_or(self.first.id.offset, |entry| entry.batch.next_offset)
    }

    /// Returns the hash of the log below `offset`, or `None` if no batch ends there.
    pub(crate) fn hash_at(&self, offset: i64) -> Option<u64> {
        if offset == self.first.id.offset {
            return Some(self.first.hash);
        }
        let index = self.entries.partition_point(|entry| entry.batch.next_offset < offset);
        self.entries
            .get(index)
            .filter(|entry| entry.batch.next_offset == offset)
            .map(|entry| entry.hash)
    }

    pub(crate) fn last_hash(&self) -> u64 {
        self.entries.last().map_or(self.first.hash, |entry| entry.hash)
    }

    /// Appends a batch in any case, and returns whether it starts at the previous log end.
    pub(crate) fn append(&mut self, batch: Batch) -> bool {
        let follows = batch.base_offset == self.end();
        let hash = hash(self.last_hash(), &batch);
        self.entries.push(Entry { batch, hash });
        follows
    }

    pub(crate) fn truncate(&mut self, end: i64) {
        self.entries.retain(|entry| entry.batch.next_offset <= end);
        self.synced = self.synced.min(self.entries.len());
        self.incarnation += 1;
    }

    pub(crate) fn begin_at(&mut self, snapshot: Snapshot) {
        self.entries.clear();
        self.synced = 0;
        self.first = snapshot.clone();
        self.snapshot = Some(snapshot);
        self.incarnation += 1;
    }

    /// Deletes the batches that the newest snapshot covers, and returns the new log start.
    pub(crate) fn trim(&mut self) -> Option<LogEnd> {
        let snapshot = self.snapshot.as_ref()?;
        let id = snapshot.id;
        if id.offset <= self.first.id.offset {
            return None;
        }

        let deleted = self.entries.partition_point(|entry| entry.batch.next_offset <= id.offset);
        self.entries.drain(..deleted);
        self.synced = self.synced.saturating_sub(deleted);
        self.first = snapshot.clone();
        Some(id)
    }

    /// Returns the state after the batch that ends at `offset`.
    pub(crate) fn state_at(&self, offset: i64) -> Option<Snapshot> {
        let hash = self.hash_at(offset)?;
        let mut voters = self.first.voters.clone();
        let mut epoch = self.first.id.epoch;
        for Entry { batch, .. } in
            self.entries.iter().filter(|entry| entry.batch.next_offset <= offset)
        {
            epoch = batch.epoch;
            for control in &batch.controls {
                match control {
                    Control::LeaderChange { .. } => {}
                    Control::KraftVersion(version) => voters.kraft_version = *version,
                    Control::Voters(all) => voters.all.clone_from(all),
                }
            }
        }
        Some(Snapshot { id: LogEnd { epoch, offset }, hash, voters })
    }

    pub(crate) fn epochs(&self) -> Epochs {
        let mut starts: Vec<EpochStart> = Vec::new();
        for Entry { batch, .. } in &self.entries {
            if starts.last().is_none_or(|last| last.epoch < batch.epoch) {
                starts.push(EpochStart { epoch: batch.epoch, start_offset: batch.base_offset });
            }
        }
        Epochs::new(self.first.id, starts, self.end())
    }

    /// Returns up to `count` batches from `offset` on.
    pub(crate) fn read(&self, offset: i64, count: usize) -> Vec<Batch> {
        let index = self.entries.iter().position(|entry| entry.batch.base_offset == offset);
        let entries = index.map_or(&[][..], |index| &self.entries[index..]);
        entries.iter().take(count).map(|entry| entry.batch.clone()).collect()
    }
}

pub(crate) fn payload(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
