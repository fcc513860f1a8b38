//! What logs append without a write of their own: batches that go to a write-ahead log first.

use std::collections::BTreeMap;

use millrace::shard::Shard;
use millrace_engine::BatchIter;
use millrace_io::ShardId;

/// A batch of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Appended {
    /// Its topic's name.
    pub topic: String,
    /// Its index.
    pub index: i32,
    /// The whole batch.
    pub bytes: Vec<u8>,
}

/// What was in flight so after each shard's last turn.
#[derive(Debug, Default)]
pub struct InFlight(BTreeMap<ShardId, Vec<Appended>>);

impl InFlight {
    /// What has come to that in the turn that a shard has just made.
    pub fn news(&mut self, id: ShardId, shard: &Shard) -> Vec<Appended> {
        let now = shard.logs().flat_map(|(topic, index, log)| {
            let batches = BatchIter::new(log.held().map_or(&[][..], |held| held.in_flight));
            batches.map(move |it| Appended {
                topic: topic.to_owned(),
                index,
                bytes: it.bytes.to_vec(),
            })
        });
        let now: Vec<Appended> = now.collect();
        let before = self.0.insert(id, now.clone()).unwrap_or_default();
        now.into_iter().filter(|it| !before.contains(it)).collect()
    }
}
