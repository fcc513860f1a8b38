//! Records a [`Trace`] from the recent records of a topic.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as MapEntry;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use millrace_client::Security;
use millrace_engine::{BatchIter, OpenBatch};
use millrace_load::plan::trace::{Entry, Trace};

use super::broker::Broker;
use super::leaders::LATEST;

/// The limit on the decompressed size of a batch.
const BODY_BYTES_MAX: usize = 256 << 20;
/// How long reading one partition may take.
const TIMEOUT: Duration = Duration::from_mins(10);

/// The parameters that apply to every partition.
struct Recording<'a> {
    topic: &'a str,
    since_ms: i64,
    records_max: usize,
    hasher: RandomState,
}

struct ObservedRecord {
    timestamp: i64,
    bytes: usize,
    key: u64,
}

/// Records a topic's traffic of the last `seconds`, up to `records_max` records.
///
/// The times are the records' timestamps, so their resolution is at best a millisecond.
pub fn record_trace(
    bootstrap: &str,
    security: &Security,
    topic: &str,
    seconds: f64,
    records_max: usize,
) -> Result<Trace> {
    let mut broker = Broker::connect(bootstrap, security)?;
    ensure!(broker.topic(topic)?.is_some(), "topic {topic} does not exist");
    let leaders = broker.await_topic(topic)?.leaders;

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let since = now.saturating_sub(Duration::from_secs_f64(seconds));
    let since_ms = i64::try_from(since.as_millis())?;
    let recording = Recording { topic, since_ms, records_max, hasher: RandomState::new() };

    let mut brokers = BTreeMap::new();
    let mut records = Vec::new();
    for (partition, leader) in (0..).zip(leaders.iter().flatten()) {
        let broker = match brokers.entry(leader) {
            MapEntry::Occupied(entry) => entry.into_mut(),
            MapEntry::Vacant(entry) => entry.insert(Broker::connect(leader, security)?),
        };
        records.extend(recording.read_partition(broker, partition)?);
    }
    ensure!(!records.is_empty(), "topic {topic} received no records in the last {seconds} s");

    records.sort_by_key(|record| record.timestamp);
    records.truncate(records_max);
    let first_ms = records[0].timestamp;
    let entries = records.iter().map(|record| Entry {
        at_us: (record.timestamp - first_ms).unsigned_abs() * 1000,
        bytes: record.bytes,
        key: record.key,
    });
    Ok(Trace::new(entries.collect()))
}

impl Recording<'_> {
    /// Reads from `since_ms` to the current log end. It stops after the fetch that reaches
    /// `records_max`.
    fn read_partition(&self, leader: &mut Broker, partition: i32) -> Result<Vec<ObservedRecord>> {
        // The offset is -1 if no record is recent enough.
        let (_, mut next) = leader.offsets(self.topic, &[partition], self.since_ms)?[0];
        let (_, end) = leader.offsets(self.topic, &[partition], LATEST)?[0];

        let started = Instant::now();
        let mut records = Vec::new();
        while (0..end).contains(&next) && records.len() < self.records_max {
            let batches = leader.fetch(self.topic, partition, next)?;
            for view in BatchIter::new(&batches) {
                next = next.max(view.header.next_offset().0);
                if view.header.is_control() {
                    continue;
                }

                for record in OpenBatch::open(&view, BODY_BYTES_MAX)?.records() {
                    let record = record?;
                    if record.timestamp >= self.since_ms {
                        records.push(ObservedRecord {
                            timestamp: record.timestamp,
                            bytes: record.record.value.map_or(0, <[u8]>::len),
                            key: record.record.key.map_or(0, |key| hash(key, &self.hasher)),
                        });
                    }
                }
            }

            ensure!(
                started.elapsed() < TIMEOUT,
                "cannot find the end offset of partition {partition}"
            );
        }
        Ok(records)
    }
}

/// Hashes a key to a nonzero 32-bit number. Collisions within one recording are rare.
fn hash(key: &[u8], hasher: &RandomState) -> u64 {
    (hasher.hash_one(key) >> 32).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_hash_is_stable_only_within_a_recording() {
        let hasher = RandomState::new();
        let other = RandomState::new();

        assert_eq!(hash(b"user-1", &hasher), hash(b"user-1", &hasher));
        assert_ne!(hash(b"user-1", &hasher), hash(b"user-2", &hasher));
        assert_ne!(hash(b"user-1", &hasher), hash(b"user-1", &other));
        assert_ne!(hash(b"", &hasher), 0, "an empty key is still a key");
    }
}
