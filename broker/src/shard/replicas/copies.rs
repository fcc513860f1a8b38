//! Decides whether a disk counts for a replica, and whether a replica that catches up waits for room.

use std::sync::Arc;

use millrace_engine::SpaceLevel;
use millrace_replication::BrokerId;
use millrace_replication::controller::is_internal_topic;
use tracing::warn;

use crate::logging::target;
use crate::metrics::disks::WaitingCopy;
use crate::shard::context::Context;
use crate::shard::replicas::leading::Role;
use crate::shard::replicas::sizes;
use crate::shard::replicas::{Compression, Partition};
use crate::shared::limits::{OwnLimit, Room};

/// Why a replica that catches up does not fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// It is being added, and would displace records or stop producers.
    Move,
    /// It has not been in sync on its disk, which is too small for it.
    Copy,
    /// Retention by disk is making room.
    Retention,
}

/// Returns how much a move may add to a log directory before retention by disk would delete records.
pub(crate) fn room_for_moves(cx: &Context, dir: usize) -> u64 {
    cx.disk_budgets.get(dir).map_or(u64::MAX, |budget| Room::for_moves(budget))
}

/// Publishes a shard's waiting copies, and logs when there are more.
pub(crate) fn publish_waiting_copies(cx: &Context, copies: Vec<WaitingCopy>) {
    let count = copies.len() as u64;
    if count > cx.counters.copies_awaiting_room.get() {
        warn!(
            target: target::REPLICATION,
            event = "copy_awaits_room",
            "{count} replicas stay out of their ISR, because their disk is too small for the \
             partitions; `millrace doctor` says what to trim"
        );
    }
    cx.counters.copies_awaiting_room.set(count);
    cx.counters.waiting_copies.publish(Arc::new(copies));
}

impl Partition {
    /// Makes the log count its writes in the budget of its log directory.
    pub(crate) fn join_disk_budget(&mut self, cx: &Context) {
        if let Some(budget) = cx.disk_budgets.get(self.log_dir) {
            self.log.set_disk_budget(Arc::clone(budget), cx.id, is_internal_topic(&self.topic));
        }
    }

    pub(crate) fn is_on_disk_of(&self, cx: &Context, dir: usize) -> bool {
        Arc::ptr_eq(&cx.disk_budgets[self.log_dir], &cx.disk_budgets[dir])
    }

    /// Whether the replica has been in sync on its disk. If it is now, that is recorded.
    pub(crate) fn has_been_in_sync(&self, cx: &Context) -> bool {
        let Some(metadata) = cx.partition_metadata(self.id) else { return false };
        if cx.disk_budgets.is_empty() || self.log.is_shortened() || self.is_being_added(cx) {
            return false;
        }

        // The metadata of a node that is starting may be older than its disk.
        let is_in_sync = cx.is_serving()
            && metadata.leader != BrokerId::NONE
            && metadata.isr.contains(&BrokerId(cx.setup.node_id));
        cx.setup.shared.limits.disks.with(cx.first_dir_on_disk(self.log_dir), |disk| {
            disk.is_changed |= is_in_sync && disk.history.partitions.insert(self.id);
            disk.history.partitions.contains(&self.id)
        })
    }

    fn is_being_added(&self, cx: &Context) -> bool {
        let own_id = BrokerId(cx.setup.node_id);
        cx.partition_metadata(self.id).is_some_and(|metadata| {
            metadata.adding_replicas.contains(&own_id) && !metadata.isr.contains(&own_id)
        })
    }

    /// Returns why a follower must not copy more yet. An admitted move reserves the room that it needs.
    #[cold]
    pub(crate) fn awaited_room(&self, cx: &Context) -> Option<Wait> {
        let budget = cx.disk_budgets.get(self.log_dir)?;
        let is_in_isr = cx.partition_metadata(self.id)?.isr.contains(&BrokerId(cx.setup.node_id));
        if is_in_isr || is_internal_topic(&self.topic) {
            return None;
        }
        if self.is_being_added(cx) {
            return (!self.reserve_room_for_move(cx)).then_some(Wait::Move);
        }

        let usage = budget.usage();
        let stored_bytes = budget.logs().bytes;
        let (limit, extra_bytes, has_nothing_to_delete) =
            cx.setup.shared.limits.disks.with(cx.first_dir_on_disk(self.log_dir), |disk| {
                let limit = OwnLimit::new(usage, stored_bytes, disk.history.size_bytes);
                (limit, disk.extra_bytes, disk.has_nothing_to_delete)
            });

        if self.log.is_shortened() {
            let usable_bytes = usage.free_bytes.saturating_sub(usage.headroom_bytes());
            let room = limit.tolerated_bytes.saturating_sub(stored_bytes).min(usable_bytes);
            return (usage.total_bytes > 0 && self.missing_bytes(cx) > room).then_some(Wait::Copy);
        }
        usage.percent_max?;

        // While nothing may be deleted, the other replicas may be above their limit too.
        let displaces = |bytes: u64| bytes > limit.tolerated_bytes && !has_nothing_to_delete;
        if self.has_been_in_sync(cx) {
            displaces(stored_bytes.saturating_sub(extra_bytes)).then_some(Wait::Retention)
        } else {
            (displaces(stored_bytes) || usage.level != SpaceLevel::Ample).then_some(Wait::Copy)
        }
    }

    fn reserve_room_for_move(&self, cx: &Context) -> bool {
        let room = room_for_moves(cx, self.log_dir);
        if room == 0 || self.log.disk_usage().level != SpaceLevel::Ample {
            return false;
        }

        let bytes = self.missing_bytes(cx);
        let disk = cx.first_dir_on_disk(self.log_dir);
        bytes == 0
            || cx.setup.shared.limits.incoming.reserve(cx.now.mono, self.id, disk, bytes, room)
    }

    /// Returns how many of the partition's records a follower lacks. Its first fetch shows that.
    fn missing_records(&self) -> u64 {
        let role = self.replica.as_ref().map(|replica| &replica.role);
        let Some(Role::Following { high_watermark, .. }) = role else { return 0 };

        let log = &self.log;
        let later = high_watermark.saturating_sub(log.log_end_offset().0).max(0).unsigned_abs();
        later + log.log_start_offset().0.abs_diff(log.partition_start_offset().0)
    }

    fn local_records(&self) -> u64 {
        self.log.log_end_offset().0.abs_diff(self.log.local_start_offset().0)
    }

    /// Estimates the disk space for the records that a follower lacks, from those that it has.
    pub(crate) fn missing_bytes(&self, cx: &Context) -> u64 {
        if !self.is_open() {
            return 0;
        }

        let record_bytes = self.log.retained_bytes().div_ceil(self.local_records().max(1));
        let bytes = record_bytes.saturating_mul(self.missing_records());
        match self.findings.compression {
            Compression::Off => bytes,
            Compression::Untried => 0,
            Compression::Tried => sizes::as_compressed(cx, &self.log, bytes),
        }
    }

    /// Describes a replica that has not been in sync on its disk, if it waits for room there.
    pub(crate) fn waiting_copy(&self, cx: &Context) -> Option<WaitingCopy> {
        let is_waiting = self.is_open()
            && self.missing_records() > 0
            && self.awaited_room(cx) == Some(Wait::Copy);

        is_waiting.then(|| WaitingCopy {
            id: self.id,
            disk: cx.first_dir_on_disk(self.log_dir),
            records: self.local_records().saturating_add(self.missing_records()),
            stored_bytes: sizes::retained_bytes(cx, &self.log),
            missing_bytes: self.missing_bytes(cx),
        })
    }
}
