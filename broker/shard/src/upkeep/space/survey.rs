//! Lists what the logs of a shard occupy on a disk.

use std::collections::BTreeSet;

use millrace_engine::{Log, LogTotals};
use millrace_wire::Uuid;

use super::policy;
use crate::context::{Context, PartitionId};
use crate::replicas::{Partition, sizes};
use crate::upkeep::UpkeepMut;

/// A log without a write for this many milliseconds loses its preallocation before any loses records.
const QUIET_MS: i64 = 1_000;

/// What the logs of one or more shards occupy on a disk.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(super) totals: LogTotals,
    /// This is empty unless the disk may have to free space.
    pub(super) logs: policy::Logs,
    /// The replicas that have not been in sync on the disk.
    pub(super) arriving: BTreeSet<PartitionId>,
    /// The topics of the other replicas, if they allow retention by disk to delete records.
    pub(super) topics: BTreeSet<Uuid>,
    /// The part of the logs that other replicas need not store.
    pub(super) extra_bytes: u64,
    /// The bytes that are already being deleted.
    pub(super) freeing_bytes: u64,
    /// The unfinished moves, which are undone instead of deleting records.
    pub(super) moving_bytes: u64,
    /// The bytes that compression is expected to free.
    pub(super) saving_bytes: u64,
    /// Whether some logs are missing, because they are being opened or truncated.
    pub(super) is_partial: bool,
}

impl Survey {
    pub(super) fn add(&mut self, other: Self) {
        self.totals.count += other.totals.count;
        self.totals.bytes += other.totals.bytes;
        self.totals.tiered_bytes += other.totals.tiered_bytes;
        self.logs.extend(other.logs);
        self.arriving.extend(other.arriving);
        self.topics.extend(other.topics);
        self.extra_bytes += other.extra_bytes;
        self.freeing_bytes += other.freeing_bytes;
        self.moving_bytes += other.moving_bytes;
        self.saving_bytes += other.saving_bytes;
        self.is_partial |= other.is_partial;
    }
}

/// Returns the most that compaction, or the compression of its backlog, has yet to save in a log.
/// Other replicas may have saved it.
fn reducible_bytes(log: &Log, backlog_bytes: u64) -> u64 {
    if log.spec().config.cleanup_compact {
        log.sealed_bytes_from(log.first_dirty_offset())
    } else {
        backlog_bytes
    }
}

impl UpkeepMut<'_> {
    /// Lists enough segments for any one log to free `bytes`, and releases the space without records.
    pub(super) fn survey(&mut self, cx: &mut Context, dir: usize, bytes: u64) -> Survey {
        let deleted = self
            .replicas
            .partitions()
            .being_deleted()
            .filter(|partition| partition.is_on_disk_of(cx, dir));
        let mut survey = Survey {
            freeing_bytes: deleted.map(|partition| partition.log.size_bytes()).sum(),
            is_partial: self.replicas.has_deferred_logs(),
            ..Survey::default()
        };

        for slot in self.slots_on_disk(cx, dir) {
            let Some(partition) = self.replicas.partitions_mut().at_mut(slot) else { continue };
            if !partition.is_open() {
                survey.is_partial |= !partition.has_failed();
                continue;
            }

            let retained = sizes::retained_bytes(cx, &partition.log);
            let backlog_bytes = self.state.compressor.backlog_bytes(partition);
            if partition.has_been_in_sync(cx) {
                survey.extra_bytes += reducible_bytes(&partition.log, backlog_bytes).min(retained);
                if partition.log.allows_deletion_for_space() {
                    survey.topics.insert(partition.id.topic);
                }
            } else {
                survey.extra_bytes += retained;
                survey.arriving.insert(partition.id);
            }
            if partition.may_undo_move(cx) {
                survey.moving_bytes += retained;
            } else {
                survey.saving_bytes += backlog_bytes / sizes::TEXT_PARTS * (sizes::TEXT_PARTS - 1);
            }

            let Partition { id, log, .. } = partition;
            let config = &log.spec().config;
            survey.totals.count += u64::from(retained > 0);
            survey.totals.bytes += retained;
            if config.tier.is_some() && !config.is_copy_disabled {
                survey.totals.tiered_bytes += retained;
            }
            survey.freeing_bytes += sizes::as_compressed(cx, log, log.freeing_bytes());
            if bytes == 0 {
                continue;
            }

            let segments = sizes::sample_usage(cx, log, bytes);
            if segments.last().is_some_and(|last| last.written_ms < cx.now.wall.0 - QUIET_MS) {
                survey.freeing_bytes += log.free_preallocated(&mut cx.ops);
            }
            survey.logs.push((*id, segments));

            if log.free_deleted(cx.now, &mut cx.ops) {
                self.replicas.partitions_mut().touch(slot);
            }
        }
        survey
    }
}
