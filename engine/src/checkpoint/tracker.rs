//! Finds what has changed since the latest write to a checkpoint file.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::PartitionCheckpoint;
use super::increment::{Increment, PartitionKey, Patch};
use super::stored_segments::StoredSegments;
use crate::Log;

/// A log with at most this many segments, producers and epochs is written whole when it changes.
const SMALL_LOG_ITEMS: usize = 6;

/// Produces the successive writes of one checkpoint file.
///
/// A round adds every partition, and ends with [`Self::finish`]. The first round returns a whole
/// file, and later ones what must be appended to it. After a failed write, start with a new tracker.
#[derive(Debug, Default)]
pub struct CheckpointTracker {
    stored: BTreeMap<PartitionKey, Box<Stored>>,
    /// The cache ID and the broker epoch in the file, once there is one.
    writer: Option<(u128, i64)>,
    previous: Round,
    round: Round,
    next: Increment,
}

/// What the file says about a large log.
#[derive(Debug)]
struct Stored {
    /// The state without the segments and the producers.
    state: PartitionCheckpoint,
    segments: StoredSegments,
    /// Whether the current round has added the log.
    is_added: bool,
}

/// The partitions of one round, in a few bytes each because a node may have very many.
#[derive(Debug, Default)]
struct Round {
    /// The directory names, each followed by a slash.
    directories: String,
    topics: Vec<u128>,
    /// The hashes of the entries that are written whole. They are sorted when the round ends.
    hashes: Vec<u64>,
}

impl Round {
    fn add(&mut self, directory: &str, topic: u128) {
        self.directories.extend([directory, "/"]);
        self.topics.push(topic);
    }

    fn keys(&self) -> impl Iterator<Item = (&str, u128)> {
        self.directories.split('/').zip(self.topics.iter().copied())
    }

    /// Ends the round, and returns the partitions that only the `previous` one has.
    fn finish(&mut self, previous: &Self) -> Vec<PartitionKey> {
        self.hashes.sort_unstable();
        self.hashes.shrink_to_fit();
        self.directories.shrink_to_fit();
        self.topics.shrink_to_fit();
        if self.keys().take(previous.topics.len()).eq(previous.keys()) {
            return Vec::new();
        }

        let present: BTreeSet<_> = self.keys().collect();
        let absent = previous.keys().filter(|key| !present.contains(key));
        absent.map(|(directory, topic)| (directory.to_owned(), topic)).collect()
    }
}

impl CheckpointTracker {
    /// Adds a log. A log reports each change once, so only one tracker may get it in a round.
    pub fn add_log(&mut self, directory: String, topic: u128, log: &mut Log) {
        let item_count = log.segment_count() + log.producers().len() + log.epochs().entries().len();
        if item_count <= SMALL_LOG_ITEMS {
            return self.add_state(directory, topic, log.checkpoint());
        }

        self.round.add(&directory, topic);
        let key = (directory, topic);
        let summary = PartitionCheckpoint::summary_of(log);
        let (
            Some((producers, removed_producers)),
            Some(Stored { state, segments: stored_segments, is_added }),
        ) = (log.take_changed_producers(), self.stored.get_mut(&key).map(Box::as_mut))
        else {
            let stored =
                Stored { state: summary, segments: StoredSegments::of(log), is_added: true };
            self.stored.insert(key.clone(), Box::new(stored));
            return self.push(key, log.checkpoint(), None);
        };

        *is_added = true;
        let (segments, removed_segments) = stored_segments.update(log);
        let has_same_lists =
            producers.is_empty() && segments.is_empty() && removed_segments.is_empty();
        if has_same_lists && *state == summary {
            return;
        }

        let keeps_epochs = state.epochs == summary.epochs;
        let epochs = if keeps_epochs { Vec::new() } else { summary.epochs.clone() };
        let changed = PartitionCheckpoint { segments, epochs, producers, ..summary };
        *state = summary;
        self.push(key, changed, Some(Patch { removed_segments, removed_producers, keeps_epochs }));
    }

    /// Adds a partition whose complete state is given, such as one whose log is not open.
    pub fn add_state(&mut self, directory: String, topic: u128, state: PartitionCheckpoint) {
        let mut hasher = DefaultHasher::new();
        (&directory, topic, &state).hash(&mut hasher);
        let hash = hasher.finish();

        self.round.add(&directory, topic);
        self.round.hashes.push(hash);
        if self.previous.hashes.binary_search(&hash).is_err() {
            self.push((directory, topic), state, None);
        }
    }

    fn push(&mut self, key: PartitionKey, state: PartitionCheckpoint, patch: Option<Patch>) {
        let (directory, topic) = key;
        self.next.changed.partitions.push((directory, topic, state));
        self.next.edits.patches.push(patch);
    }

    /// Ends a round, and returns the bytes to write. There are none if nothing has changed.
    pub fn finish(&mut self, cache_id: u128, broker_epoch: i64) -> Vec<u8> {
        let mut next = std::mem::take(&mut self.next);
        next.changed.cache_id = cache_id;
        next.changed.broker_epoch = Some(broker_epoch);

        self.stored.retain(|_, stored| std::mem::take(&mut stored.is_added));
        next.edits.removed = self.round.finish(&self.previous);
        self.previous = std::mem::take(&mut self.round);

        let is_empty = next.changed.partitions.is_empty() && next.edits.removed.is_empty();
        match self.writer.replace((cache_id, broker_epoch)) {
            None => next.changed.encode(),
            Some(writer) if is_empty && writer == (cache_id, broker_epoch) => Vec::new(),
            Some(_) => next.encode(),
        }
    }
}
