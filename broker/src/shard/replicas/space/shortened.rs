//! Handles the replicas that have deleted their oldest records alone, until they are complete again.
//!
//! That is so when the partition's start reaches theirs, or when they have been copied again.

use std::collections::BTreeMap;

use millrace_engine::{DeletionCause, Offset};
use millrace_replication::BrokerId;

use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::Partition;
use crate::shard::replicas::compression::sizes::as_compressed;
use crate::shard::replicas::leading::Role;

/// A replica is copied again once its disk has had room for this many milliseconds.
const ROOM_MS: u64 = 30_000;
/// The same wait for a gap below one of `SMALL_GAP_PARTS` of the log, which retention may close first.
const SMALL_GAP_ROOM_MS: u64 = 3_600_000;
const SMALL_GAP_PARTS: u64 = 16;

#[derive(Clone, Copy, Debug)]
pub(super) struct ShortenedLog {
    bytes: u64,
    /// The estimated size of the records that only other replicas have.
    pub(super) missing_bytes: u64,
    /// The leader, if the ISR can do without this replica.
    source: Option<BrokerId>,
}

impl ShortenedLog {
    pub(super) fn of(cx: &Context, partition: &Partition) -> Self {
        let log = &partition.log;
        let bytes = log.retained_bytes();
        let own_id = BrokerId(cx.setup.node_id);
        // After a restart, only a follower that has fetched knows the partition's start.
        let metadata = cx
            .partition_metadata(partition.id)
            .filter(|metadata| metadata.leader != own_id && metadata.isr.contains(&own_id));
        let (Some(metadata), Some(replica)) = (metadata, &partition.replica) else {
            return Self { bytes, missing_bytes: 0, source: None };
        };

        let missing_records = log.log_start_offset().0.abs_diff(log.partition_start_offset().0);
        let is_dispensable =
            metadata.isr.len() == metadata.replicas.len() && metadata.isr.len() > replica.min_isr;
        Self {
            bytes,
            missing_bytes: as_compressed(
                cx,
                &partition.log,
                partition.estimate_bytes(missing_records),
            ),
            source: is_dispensable.then_some(metadata.leader),
        }
    }
}

/// Returns the replicas that may be copied again, with their leaders. The disk has had room for all
/// missing records for `room_ms`, and the new copy must fit into `spare_bytes` beside the old one.
pub(super) fn restorable(
    logs: &BTreeMap<PartitionId, ShortenedLog>,
    spare_bytes: u64,
    room_ms: u64,
) -> impl Iterator<Item = (PartitionId, BrokerId)> {
    logs.iter().filter_map(move |(id, log)| {
        let is_small = log.missing_bytes < log.bytes / SMALL_GAP_PARTS;
        let is_due = room_ms >= if is_small { SMALL_GAP_ROOM_MS } else { ROOM_MS };
        let fits = log.bytes.saturating_add(log.missing_bytes) < spare_bytes;
        (is_due && fits).then_some((*id, log.source?))
    })
}

impl Partition {
    /// Advances the partition's start past the records that no replica has, if this one is shortened
    /// and leads. Returns whether it has.
    pub(in crate::shard::replicas) fn skip_unheld_start(&mut self, cx: &mut Context) -> bool {
        if !self.log.is_shortened() {
            return false;
        }

        let own_start = self.log.log_start_offset();
        let held = match self.replica.as_ref().map(|replica| &replica.role) {
            None => Some(own_start),
            Some(Role::Leading(leading)) => leading.earliest_held_offset(own_start.0).map(Offset),
            Some(Role::Following { .. } | Role::Waiting) => None,
        };
        let Some(start) = held.filter(|start| *start > self.log.partition_start_offset()) else {
            return false;
        };
        self.log.delete_records(cx.now, start, DeletionCause::FilesRemoved, &mut cx.ops).is_ok()
    }
}
