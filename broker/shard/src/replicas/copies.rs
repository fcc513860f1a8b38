//! Decides how much a *copy* may append: a follower outside the ISR, or a mirrored partition.
//!
//! A copy takes only the space that the disk's budget has for background work. If its topic compresses,
//! it also needs a credit, so that its original bytes wait for their compression in a small part of that.

use std::sync::Arc;

use millrace_engine::{Shortfall, SpaceLevel};
use millrace_logging::target;
use millrace_replication::BrokerId;
use millrace_replication::controller::is_internal_topic;
use tracing::warn;

use crate::context::{Context, PartitionId};
use crate::metrics::disks::WaitingCopy;
use crate::replicas::leading::Role;
use crate::replicas::{Compression, LogNotice, Partition, Replicas, sizes};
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

/// The original bytes that copies may append before their compression is checked again, by log directory.
#[derive(Debug, Default)]
pub(super) struct CopyCredits(Vec<u64>);

impl CopyCredits {
    /// Whether a replica must wait until more of the disk's closed segments are compressed.
    #[inline]
    pub(super) fn must_wait(&self, cx: &Context, partition: &Partition) -> bool {
        partition.findings.compression != Compression::Off
            && self.0.get(partition.log_dir) == Some(&0)
            && partition.is_copy(cx)
    }

    /// Counts what a copy has appended. Returns true if that has used up the credit.
    pub(super) fn spend(&mut self, partition: &Partition, bytes: u64) -> bool {
        let credit = self.0.get_mut(partition.log_dir);
        let is_counted = partition.findings.compression != Compression::Off;
        let Some(credit) = credit.filter(|credit| is_counted && **credit > 0) else { return false };

        *credit = credit.saturating_sub(bytes);
        *credit == 0
    }
}

impl Replicas {
    pub(crate) fn set_copy_credits(&mut self, credits: Vec<u64>) {
        self.copy_credits.0 = credits;
    }

    /// Whether a mirror must not fetch more of a partition yet.
    pub(crate) fn delays_mirror(&mut self, cx: &Context, id: PartitionId) -> Option<MirrorDelay> {
        let partition = self.partitions.get(id)?;
        if self.copy_credits.must_wait(cx, partition) {
            return Some(MirrorDelay::Compression);
        }

        // Any room admits the next batch.
        let shortfall = Shortfall::check(1, partition.copy_room(cx)).err()?;
        self.events.push_back(LogNotice::MirrorPaused(id, shortfall).into());
        Some(MirrorDelay::Space)
    }
}

/// What a mirrored partition waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MirrorDelay {
    Compression,
    Space,
}

/// Returns how much a move may add to a log directory before retention by disk would delete records.
pub(crate) fn room_for_moves(cx: &Context, dir: usize) -> u64 {
    cx.disk_budgets.get(dir).map_or(u64::MAX, |budget| Room::for_moves(budget))
}

/// Publishes a shard's waiting copies, and logs when the first ones begin to wait.
pub(crate) fn publish_waiting_copies(cx: &Context, copies: Vec<WaitingCopy>) {
    let count = copies.len() as u64;
    if count > 0 && cx.counters.copies_awaiting_room.get() == 0 {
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

    /// Whether the replica's appends are background work.
    pub(crate) fn is_copy(&self, cx: &Context) -> bool {
        self.is_outside_isr(cx) || self.log.spec().config.is_mirrored && self.is_leading()
    }

    /// Returns how much the replica may append. Its last batch may exceed that.
    #[cold]
    pub(crate) fn copy_room(&self, cx: &Context) -> u64 {
        let Some(budget) = cx.disk_budgets.get(self.log_dir) else { return u64::MAX };
        if !self.is_copy(cx) || is_internal_topic(&self.topic) {
            return u64::MAX;
        }

        let usage = budget.expected_usage();
        let margin = usage.headroom_bytes() / 4;
        if self.is_leading() || self.missing_original_bytes() > margin {
            return usage.growth_bytes_max();
        }

        // A follower that lacks little rejoins while producers are accepted. Its first batch shows how much.
        let room = usage.free_bytes.saturating_sub(usage.headroom_bytes() + margin);
        if self.local_records() > 0 { room } else { usage.growth_bytes_max().max(room.min(1)) }
    }

    /// Like [`Self::copy_room`], for a response that reports the leader's high watermark.
    #[cold]
    pub(super) fn room_up_to(&mut self, cx: &Context, reported: i64) -> u64 {
        if let Some(replica) = &mut self.replica
            && let Role::Following { high_watermark, .. } = &mut replica.role
        {
            *high_watermark = reported;
        }
        self.copy_room(cx).min(self.move_room(cx).unwrap_or(u64::MAX))
    }

    /// Whether the replica has been in sync on its disk. If it is now, that is recorded.
    pub(crate) fn has_been_in_sync(&self, cx: &Context) -> bool {
        let Some(metadata) = cx.partition_metadata(self.id) else { return false };
        if cx.disk_budgets.is_empty() || self.is_being_added(cx) {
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

    /// Returns why a follower must not copy more yet.
    #[cold]
    pub(crate) fn awaited_room(&self, cx: &Context) -> Option<Wait> {
        let budget = cx.disk_budgets.get(self.log_dir)?;
        let is_in_isr = cx.partition_metadata(self.id)?.isr.contains(&BrokerId(cx.setup.node_id));
        if is_in_isr || is_internal_topic(&self.topic) {
            return None;
        }
        if self.is_being_added(cx) {
            return (!self.is_move_admitted(cx)).then_some(Wait::Move);
        }

        let usage = budget.usage();
        let stored_bytes = budget.logs().bytes;
        let (limit, extra_bytes, has_nothing_to_delete) =
            cx.setup.shared.limits.disks.with(cx.first_dir_on_disk(self.log_dir), |disk| {
                let limit = OwnLimit::new(usage, stored_bytes, disk.history.size_bytes);
                (limit, disk.extra_bytes, disk.has_nothing_to_delete)
            });

        if usage.percent_max.is_none() {
            return (self.copy_room(cx) == 0).then_some(Wait::Copy);
        }

        // While nothing may be deleted, the other replicas may be above their limit too.
        let displaces = |bytes: u64| bytes > limit.tolerated_bytes && !has_nothing_to_delete;
        if self.has_been_in_sync(cx) {
            let must_wait =
                displaces(stored_bytes.saturating_sub(extra_bytes)) || self.copy_room(cx) == 0;
            must_wait.then_some(Wait::Retention)
        } else {
            (displaces(stored_bytes) || usage.level != SpaceLevel::Ample || self.copy_room(cx) == 0)
                .then_some(Wait::Copy)
        }
    }

    /// Returns how many of the partition's records a follower lacks. Its first fetch shows that.
    pub(super) fn missing_records(&self) -> u64 {
        let role = self.replica.as_ref().map(|replica| &replica.role);
        let Some(Role::Following { high_watermark, .. }) = role else { return 0 };

        high_watermark.saturating_sub(self.log.log_end_offset().0).max(0).unsigned_abs()
    }

    pub(super) fn local_records(&self) -> u64 {
        self.log.log_end_offset().0.abs_diff(self.log.local_start_offset().0)
    }

    pub(super) fn missing_original_bytes(&self) -> u64 {
        let record_bytes = self.log.retained_bytes().div_ceil(self.local_records().max(1));
        record_bytes.saturating_mul(self.missing_records())
    }

    /// Estimates the disk space for the records that a follower lacks, from those that it has.
    pub(crate) fn missing_bytes(&self, cx: &Context) -> u64 {
        if !self.is_open() {
            return 0;
        }

        let bytes = self.missing_original_bytes();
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
            may_be_trimmed: self.log.allows_deletion_for_space(),
        })
    }
}
