//! Computes the content of a coordinator's snapshot from records: the latest value of each key.
//!
//! The result is what a complete compaction would leave, in the same order.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_engine::{BatchIter, LeaderEpoch};
use millrace_groups::snapshot_file::{SnapshotBatch, Trailer, read_batches};

use crate::coordinators::group_snapshot::CHUNK_RECORDS;
use crate::coordinators::offsets_topic::{self, Entry};

#[derive(Debug)]
struct Version {
    /// The record's place among all that were added.
    number: u64,
    value: Option<Box<[u8]>>,
}

#[derive(Debug)]
struct OpenTransaction {
    first_offset: i64,
    records: BTreeMap<Box<[u8]>, Version>,
}

#[derive(Debug, Default)]
pub(super) struct LatestRecords {
    /// The first offset of the log that is not added.
    pub next_offset: i64,
    count: u64,
    committed: BTreeMap<Box<[u8]>, Version>,
    /// The open transactions, by producer id.
    open: BTreeMap<i64, OpenTransaction>,
}

impl LatestRecords {
    /// Starts with the batches of a snapshot. Returns `None` if they are damaged.
    pub(super) fn of_snapshot(batches: &[u8], trailer: &Trailer) -> Option<Self> {
        let mut records = Self { next_offset: trailer.from, ..Self::default() };
        let read = read_batches(batches, 0, |key, value| {
            records.add(0, &Entry::Record { producer_id: None, key, value: Some(value) });
            Ok(())
        });
        (read.ok()?.next_record == trailer.records).then_some(records)
    }

    /// Adds the log's batches below `end`. Returns `None` if one is damaged, or none is complete.
    pub(super) fn add_batches(mut self, bytes: &Bytes, end: i64) -> Option<Self> {
        let first_offset = self.next_offset;
        for batch in BatchIter::new(bytes) {
            let base_offset = batch.header.base_offset.0;
            if base_offset >= end {
                self.next_offset = end;
                break;
            }
            if !batch.has_valid_crc() || batch.header.next_offset().0 > end {
                return None;
            }

            let whole = bytes.slice(batch.position..batch.position + batch.header.bytes_total());
            let decoded = offsets_topic::decode(&whole, self.next_offset, |entry| {
                self.add(base_offset, &entry);
                Ok(())
            });
            if decoded.unreadable > 0 {
                return None;
            }
            self.next_offset = decoded.next_offset;
        }
        (self.next_offset > first_offset).then_some(self)
    }

    fn add(&mut self, batch_offset: i64, entry: &Entry<'_>) {
        match *entry {
            Entry::Record { producer_id, key, value } => {
                self.count += 1;
                let version = Version { number: self.count, value: value.map(Box::from) };
                if let Some(producer_id) = producer_id {
                    let new =
                        OpenTransaction { first_offset: batch_offset, records: BTreeMap::new() };
                    self.open.entry(producer_id).or_insert(new).records.insert(key.into(), version);
                } else {
                    self.commit(key, version);
                }
            }
            Entry::End { producer_id, is_committed } => {
                if let Some(ended) = self.open.remove(&producer_id)
                    && is_committed
                {
                    for (key, version) in ended.records {
                        self.commit(&key, version);
                    }
                }
            }
        }
    }

    /// Stores a version unless the key has a later one. A record of a transaction counts at its own
    /// place, and not at that of its marker.
    fn commit(&mut self, key: &[u8], version: Version) {
        match self.committed.get_mut(key) {
            Some(latest) if latest.number > version.number => {}
            Some(latest) => *latest = version,
            None => drop(self.committed.insert(key.into(), version)),
        }
    }

    /// Returns a snapshot file. It sets the `from` and the record count of `trailer`.
    pub(super) fn encode(self, mut trailer: Trailer, epoch: LeaderEpoch) -> Bytes {
        // A load finds the open transactions in the log.
        let open_from = self.open.values().map(|open| open.first_offset).min();
        trailer.from = open_from.unwrap_or(trailer.until).max(trailer.log_start);
        trailer.records = 0;

        let live = self
            .committed
            .into_iter()
            .filter_map(|(key, latest)| Some((latest.number, key, latest.value?)));
        let mut live: Vec<_> = live.collect();
        live.sort_unstable_by_key(|(number, ..)| *number);

        let mut file = Vec::new();
        for chunk in live.chunks(CHUNK_RECORDS) {
            let mut batch = SnapshotBatch::new(trailer.records);
            for (_, key, value) in chunk {
                batch.add(trailer.started_at, key, value);
            }
            let (bytes, count) = batch.finish().unwrap_or_default();
            file.extend_from_slice(&bytes);
            trailer.records += count;
        }

        file.extend_from_slice(&trailer.encode_with_epoch(epoch));
        file.into()
    }
}

#[cfg(test)]
mod tests {
    use millrace_groups::snapshot_file::TRAILER_BYTES;
    use millrace_io::WallMs;

    use super::*;

    #[test]
    fn snapshot_has_the_latest_committed_values_and_starts_at_an_open_transaction() {
        let put = |producer_id, text: &'static str| {
            let (key, value) = text.as_bytes().split_at(1);
            Entry::Record { producer_id, key, value: (!value.is_empty()).then_some(value) }
        };
        let log = [
            put(None, "z1"),
            put(Some(1), "a1"),
            put(Some(1), "b1"),
            put(Some(1), "c1"),
            put(None, "a2"),
            put(None, "b"),
            put(Some(2), "z2"),
            put(Some(3), "z3"),
            Entry::End { producer_id: 1, is_committed: true },
            Entry::End { producer_id: 2, is_committed: false },
        ];
        let mut records = LatestRecords::default();
        for (entry, offset) in log.iter().zip(0..) {
            records.add(offset, entry);
        }

        let trailer =
            Trailer { from: 0, until: 10, log_start: 0, started_at: WallMs(1), records: 0 };
        let file = records.encode(trailer, LeaderEpoch(4));
        let (batches, end) = file.split_at(file.len() - TRAILER_BYTES as usize);
        assert_eq!(Trailer::decode(end), Ok(Trailer { from: 7, records: 3, ..trailer }));
        assert_eq!(Trailer::epoch_in(end), Some(LeaderEpoch(4)));

        let mut stored = Vec::new();
        let read = read_batches(batches, 0, |key, value| {
            stored.extend([key, value].concat());
            Ok(())
        });
        assert!(read.is_ok());
        assert_eq!(stored, b"z1c1a2");
    }
}
