//! The producer snapshots in the indexes of entries.
//!
//! A snapshot is *complete* while a partition has few producers. After a large one they are
//! *partial*: each has the producers of its own entry, those with an open transaction, and the one
//! with the highest id. The state at the tier's end is then the merge of a chain of snapshots. If
//! retention has deleted its start, it lacks only idle producers whose records are all deleted.
//!
//! A partial snapshot is marked by a producer that no client can have and that has long expired.
//! An earlier version therefore reads it as a complete one without the idle producers.

use bytes::Bytes;
use millrace_engine::producer_state::RestoredProducer;
use millrace_engine::{BatchView, ProducerId, ProducerState, end_txn_of, producer_snapshot};
use millrace_io::WallMs;

use crate::format::Manifest;
use crate::task::Io;
use crate::{Result, read};

/// A larger snapshot is followed by a partial one.
const COMPLETE_BYTES_MAX: usize = 32 << 10;
/// After this many partial snapshots, the next ordinary entry has a complete one.
pub(crate) const DEPTH_MAX: i16 = 128;
/// The producer that marks a partial snapshot. It sorts first, and its epoch is the depth.
const MARKER: ProducerId = ProducerId(i64::MIN);
/// The position of a snapshot's first producer id, which its epoch follows.
const FIRST_ID_AT: usize = 10;

/// Returns the number of partial snapshots in a row that end with this one.
pub(crate) fn depth_of(snapshot: &[u8]) -> i16 {
    let entry = snapshot.get(FIRST_ID_AT..).unwrap_or_default();
    let epoch = entry.strip_prefix(&MARKER.0.to_be_bytes()).and_then(<[u8]>::first_chunk);
    epoch.map_or(0, |epoch| i16::from_be_bytes(*epoch).max(1))
}

/// The content of a snapshot.
#[derive(Debug, Default)]
pub(crate) struct Producers {
    pub state: ProducerState,
    /// See [`depth_of`].
    depth: i16,
}

impl Producers {
    /// Merges the snapshots of consecutive entries, oldest first. As in recovery, producers are
    /// unknown if their snapshot is missing or corrupt.
    pub(crate) fn merged(snapshots: Vec<Bytes>) -> Self {
        let depth = snapshots.first().map_or(0, |first| depth_of(first));
        let mut merged = Self { depth, ..Self::default() };
        for snapshot in snapshots {
            let state = producer_snapshot::decode(&snapshot).unwrap_or_default();
            if depth_of(&snapshot) == 0 {
                merged = Self { state, depth: 0 };
                continue;
            }

            for (id, entry) in state.iter().filter(|(id, _)| *id != MARKER) {
                merged.state.merge(id, entry);
            }
        }
        merged
    }

    /// Returns the producers with which an entry begins, given the snapshot of the previous one.
    pub(crate) fn after(snapshot: Bytes) -> Self {
        let is_small = snapshot.len() <= COMPLETE_BYTES_MAX;
        let previous = Self::merged(vec![snapshot]);
        if is_small && previous.depth == 0 {
            return previous;
        }

        // A restore must end the open transactions, and assign only unused producer ids.
        let open = previous.state.iter().filter(|(_, entry)| entry.txn_first_offset.is_some());
        let mut state = ProducerState::default();
        for (id, entry) in open.chain(previous.state.iter().last()) {
            state.merge(id, entry);
        }
        Self { state, depth: previous.depth.saturating_add(1) }
    }

    pub(crate) fn record(&mut self, batch: &BatchView<'_>) {
        if !batch.header.is_control() {
            self.state.record(&batch.header);
        } else if let Ok(Some(marker)) = end_txn_of(batch) {
            self.state.record_marker(&batch.header, marker);
            if batch.header.producer_id == ProducerId::RESET {
                self.depth = 0;
            }
        }
    }

    /// Removes idle producers. A partial snapshot keeps them, or their earlier state would return.
    pub(crate) fn expire(&mut self, now: WallMs, expiration_ms: u64) {
        if self.depth == 0 {
            let oldest_ms = now.0.saturating_sub_unsigned(expiration_ms);
            self.state.expire(|timestamp, _| timestamp > oldest_ms);
        }
    }

    pub(crate) fn encode(mut self) -> Bytes {
        if self.depth > 0 {
            let marker = RestoredProducer {
                epoch: self.depth,
                coordinator_epoch: -1,
                last_timestamp: i64::MIN,
                txn_first_offset: None,
                last_batch: None,
            };
            self.state.restore(MARKER, marker);
        }
        producer_snapshot::encode(&self.state).into()
    }
}

/// Returns all producers at the end of `manifest`, whose last entry has the snapshot `last`. A
/// damaged index ends the chain, so a producer is either current or unknown.
pub(crate) async fn complete(io: &Io, manifest: &Manifest, last: Bytes) -> Result<Producers> {
    let mut chain = vec![last];
    let mut earlier = manifest.entries().rev().skip(1).copied();
    while chain.last().is_some_and(|oldest| depth_of(oldest) > 0)
        && let Some(entry) = earlier.next()
    {
        match read::index(io, manifest.prefix, entry).await {
            Ok(index) => chain.push(index.producers),
            Err(error) if error.is_damage() => break,
            Err(error) => return Err(error),
        }
    }

    chain.reverse();
    Ok(Producers { depth: 0, ..io.compute(chain, Producers::merged).await? })
}

#[cfg(test)]
mod tests {
    use millrace_engine::{
        BatchBuilder, BatchFlags, BatchSpec, EndTxn, Offset, ProducerStamp, TxnOutcome,
        end_txn_batch,
    };

    use super::*;

    fn stamp(id: i64, base_sequence: i32) -> ProducerStamp {
        ProducerStamp { id: ProducerId(id), epoch: 0, base_sequence }
    }

    fn data(id: i64, sequence: i32, transactional: bool) -> Bytes {
        let flags = BatchFlags { transactional, ..BatchFlags::default() };
        let spec = BatchSpec { producer: stamp(id, sequence), flags, ..BatchSpec::default() };
        let mut builder = BatchBuilder::new(spec);
        builder.append(5, None, Some(b"line"), &[]);
        builder.build().unwrap()
    }

    fn commit(id: i64) -> Bytes {
        let marker = EndTxn { outcome: TxnOutcome::Committed, coordinator_epoch: 2, timestamp: 5 };
        end_txn_batch(stamp(id, -1), marker)
    }

    #[test]
    fn partial_snapshots_are_small_and_merge_into_the_complete_state() {
        let entries = [
            (0..2_000).map(|id| data(id, 0, id == 9)).collect(),
            vec![data(3, 1, false)],
            vec![data(9, 1, true), data(3, 2, false)],
            vec![commit(9), data(5_000, 0, false)],
            vec![data(4, 1, false)],
            vec![data(9, 2, true)],
            vec![commit(ProducerId::RESET.0), commit(9)],
        ];

        let mut all = Producers::default();
        let mut chain: Vec<Bytes> = Vec::new();
        let mut offset = Offset(0);
        for batches in entries {
            let mut own = Producers::after(chain.last().cloned().unwrap_or_default());
            for bytes in batches {
                let mut batch = BatchView::first(&bytes).unwrap();
                batch.header.base_offset = offset;
                offset = offset.next();
                own.record(&batch);
                all.record(&batch);
            }

            let snapshot = own.encode();
            assert!(chain.is_empty() || snapshot.len() < 400);
            let alone = producer_snapshot::decode(&snapshot).unwrap();
            assert_eq!(alone.first_undecided_offset(), all.state.first_undecided_offset());

            chain.push(snapshot);
            let merged = Producers::merged(chain.clone());
            merged.state.verify();
            assert_eq!(merged.state.len(), all.state.len());
            if all.state.len() > 1 {
                assert_eq!(merged.encode(), producer_snapshot::encode(&all.state));
            }
        }
    }
}
