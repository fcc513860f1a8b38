//! Tracks the batches that logs send to the write-ahead log before they write them to their own
//! segments.

use std::collections::BTreeMap;

use millrace_engine::BatchIter;
use millrace_io::ShardId;
use millrace_shard::Shard;

/// A batch that was appended to one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub index: i32,
    /// The encoded batch.
    pub bytes: Vec<u8>,
}

/// The batches that were in flight to the write-ahead log after each shard's last turn.
#[derive(Debug, Default)]
pub struct InFlight(BTreeMap<ShardId, Vec<Appended>>);

impl InFlight {
    /// Returns the batches that the shard started in its latest turn.
    pub fn newly_started(&mut self, id: ShardId, shard: &Shard) -> Vec<Appended> {
        let current = shard.logs().flat_map(|(topic, index, log)| {
            let batches = BatchIter::new(log.held().map_or(&[][..], |held| held.in_flight));
            batches.map(move |batch| Appended {
                topic: topic.to_owned(),
                index,
                bytes: batch.bytes.to_vec(),
            })
        });
        let current: Vec<Appended> = current.collect();

        let before = self.0.insert(id, current.clone()).unwrap_or_default();
        current.into_iter().filter(|batch| !before.contains(batch)).collect()
    }
}
