//! Lists what the logs of a shard occupy on a disk.

use std::collections::BTreeMap;

use millrace_engine::LogTotals;

use super::policy;
use super::shortened::ShortenedLog;
use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::compression::sizes;
use crate::shard::replicas::{Partition, Replicas};

/// A log without a write for this many milliseconds loses its preallocation before any loses records.
const QUIET_MS: i64 = 1_000;

/// What the logs of one or more shards occupy on a disk.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(super) totals: LogTotals,
    /// This is empty unless the disk may have to free space.
    pub(super) logs: policy::Logs,
    pub(super) shortened: BTreeMap<PartitionId, ShortenedLog>,
    /// The bytes that are already being deleted.
    pub(super) freeing_bytes: u64,
    /// The bytes that compression is expected to free.
    pub(super) saving_bytes: u64,
    /// Whether some logs are missing, because they are being opened or truncated.
    pub(super) is_partial: bool,
    /// Whether a replica is being copied again.
    pub(super) is_rebuilding: bool,
}

impl Survey {
    pub(super) fn add(&mut self, other: Self) {
        self.totals.count += other.totals.count;
        self.totals.bytes += other.totals.bytes;
        self.totals.tiered_bytes += other.totals.tiered_bytes;
        self.logs.extend(other.logs);
        self.shortened.extend(other.shortened);
        self.freeing_bytes += other.freeing_bytes;
        self.saving_bytes += other.saving_bytes;
        self.is_partial |= other.is_partial;
        self.is_rebuilding |= other.is_rebuilding;
    }
}

impl Replicas {
    /// Lists enough segments for any one log to free `bytes`, and releases the space without records.
    pub(super) fn survey(&mut self, cx: &mut Context, dir: usize, bytes: u64) -> Survey {
        let deleted =
            self.partitions.being_deleted().filter(|partition| partition.is_on_disk_of(cx, dir));
        let mut survey = Survey {
            freeing_bytes: deleted.map(|partition| partition.log.size_bytes()).sum(),
            is_partial: self.has_deferred_logs(),
            is_rebuilding: self.rebuilds.is_copying_any(),
            ..Survey::default()
        };

        for slot in self.slots_on_disk(cx, dir) {
            let Some(partition) = self.partitions.at_mut(slot) else { continue };
            if !partition.is_open() {
                survey.is_partial |= !partition.has_failed();
                continue;
            }
            if partition.log.is_shortened() {
                survey.shortened.insert(partition.id, ShortenedLog::of(cx, partition));
            }

            survey.saving_bytes += partition.imminent_saving();

            let Partition { id, log, .. } = partition;
            let retained = sizes::retained_bytes(cx, log);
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
                self.partitions.touch(slot);
            }
        }
        survey
    }
}
