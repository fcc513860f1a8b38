//! Schedules log compaction: chooses the next log, throttles the work and reports the result.
//!
//! ```text
//! timer ─▶ choose the dirtiest eligible log ─▶ run one step ◀─▶ wait for the rate limit
//!   ▲        │ none: log.cleaner.backoff.ms      │ done: write the cleaner checkpoint
//!   └────────┴───────────────────────────────────┘
//! ```
//!
//! A shard compacts one log at a time. The algorithm is in `engine/src/compaction`. Its CPU work
//! runs on the process's background compute thread, and its I/O goes through the driver. As in
//! Kafka, a log whose compaction failed is logged, counted and skipped until the next startup. A
//! compaction that failed only because the disk was full is retried.
//!
//! Shard 0 writes the `cleaner-offset-checkpoint` of each log directory for all shards.

pub(crate) mod pace;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::checkpoint_file::{CLEANER_FILE, OffsetEntry, write_offsets};
use millrace_engine::{CompactionEvent, CompactionLimits, CompactionReport, MapRules, Offset};
use millrace_io::{Completion, Mono, Op, ShardId, Token};
use tracing::{error, warn};

use crate::config::topic_config;
use crate::logging::target;
use crate::shard::context::{COMPACTION_OWNER, Context, MessageBatch, PartitionId};
use crate::shard::replicas::compaction::pace::Pace;
use crate::shard::replicas::{ReplicaMessage, Replicas, Timer};

/// The key of a `cleaner-offset-checkpoint` entry: log directory, topic and partition.
pub(super) type CleanerKey = (usize, Arc<str>, i32);

/// A compaction step that takes longer than this is logged as stalled.
const STALL_MS: u64 = 60_000;
/// The minimum size of the key map. Kafka does not start with a smaller one.
const MAP_BYTES_MIN: usize = 1 << 20;
/// The bounds of one read. A step takes three round trips between the shard and the background
/// thread, which should cost less than the step itself. A step that must be waited for should take
/// about a millisecond.
const READ_BYTES_MIN: u32 = 4 << 10;
const READ_BYTES_MAX: u32 = 1 << 20;

/// The compaction in progress.
#[derive(Debug)]
struct Running {
    id: PartitionId,
    slot: u32,
    since: Mono,
    /// When its latest step began.
    moved_at: Mono,
    is_stalled: bool,
}

/// The compaction state of one shard.
#[derive(Debug, Default)]
pub(super) struct Compactions {
    running: Option<Running>,
    /// The bytes read and written in excess of the rate limit, as of `owed_at`.
    owed_bytes: u64,
    owed_at: Mono,
    pace: Pace,
    /// The cached settings, with the offset of the image that they were read from.
    allowance: Option<(i64, Allowance)>,
    deadline: Option<Mono>,
    /// Unhandled compaction events, by partition slot.
    events: Vec<(u32, CompactionEvent)>,
    /// The logs whose compaction failed.
    uncleanable: BTreeSet<PartitionId>,
    /// The secret key of the hash function for record keys.
    secret: (u64, u64),
    /// The offset up to which each log is compacted. Only shard 0 keeps this.
    cleaned: BTreeMap<CleanerKey, Offset>,
    /// The log directories whose cleaner checkpoint is outdated.
    unwritten: BTreeSet<usize>,
    is_writing: bool,
}

/// The broker's compaction settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    is_on: bool,
    backoff_ms: u64,
    limits: CompactionLimits,
    /// The combined read and write rate limit of all shards, if one is configured.
    bytes_per_second: Option<u64>,
}

impl Compactions {
    pub(super) fn new(secret: (u64, u64)) -> Self {
        Self { secret, ..Self::default() }
    }

    pub(super) const fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(super) fn on_event(&mut self, slot: u32, event: CompactionEvent) {
        self.events.push((slot, event));
    }

    /// Drops the state of a removed partition.
    pub(super) fn forget(&mut self, id: PartitionId) {
        self.uncleanable.remove(&id);
        if self.running.as_ref().is_some_and(|running| running.id == id) {
            self.running = None;
        }
    }
}

impl Replicas {
    fn compaction_allowance(&mut self, cx: &Context) -> Allowance {
        let offset = cx.image.offset();
        let known = self.compactions.allowance.filter(|(of, _)| *of == offset);
        let allowance = known.map_or_else(|| self.read_allowance(cx), |(_, it)| it);
        self.compactions.allowance = Some((offset, allowance));
        allowance
    }

    fn read_allowance(&self, cx: &Context) -> Allowance {
        let view = topic_config::view(&cx.setup, &cx.image);
        let bytes = |name| usize::try_from(view.number(name)).unwrap_or(0);
        let map_bytes = bytes("log.cleaner.dedupe.buffer.size") / usize::from(cx.setup.shards);
        let map_bytes = map_bytes.min(cx.setup.memory.shard.compaction);
        let percent = view.scaled("log.cleaner.io.buffer.load.factor", 100).clamp(1, 95);
        let read_bytes = view.number("log.cleaner.io.buffer.size");
        let rate = view.scaled("log.cleaner.io.max.bytes.per.second", 1);
        Allowance {
            is_on: view.flag("log.cleaner.enable") && view.number("log.cleaner.threads") > 0,
            backoff_ms: u64::try_from(view.number("log.cleaner.backoff.ms")).unwrap_or(0).max(1),
            limits: CompactionLimits {
                map: MapRules {
                    bytes_max: map_bytes.max(MAP_BYTES_MIN),
                    load_percent: u8::try_from(percent).unwrap_or(95),
                    secret: self.compactions.secret,
                },
                read_bytes: u32::try_from(read_bytes)
                    .unwrap_or(READ_BYTES_MAX)
                    .clamp(READ_BYTES_MIN, READ_BYTES_MAX),
            },
            bytes_per_second: Some(rate).filter(|rate| *rate < u64::MAX),
        }
    }

    pub(super) fn begin_compactions(&mut self, cx: &Context) {
        self.set_compaction_due(cx.now.mono.plus_ms(1));
    }

    /// Ends a wait for `log.cleaner.backoff.ms` after a broker configuration change. Kafka also
    /// restarts its cleaner in that case.
    pub(super) fn hasten_compaction(&mut self, cx: &Context) {
        if self.compactions.running.is_none() && self.compactions.deadline.is_some() {
            self.set_compaction_due(cx.now.mono.plus_ms(1));
        }
    }

    fn set_compaction_due(&mut self, at: Mono) {
        self.deadlines.reset(&mut self.compactions.deadline, Some(at), Timer::Compaction);
    }

    /// Starts the next step of the running compaction, or the next log.
    pub(super) fn on_compaction_due(&mut self, cx: &mut Context) {
        self.compactions.deadline = None;
        if cx.is_stopping() {
            return;
        }
        let Some(running) = &mut self.compactions.running else {
            self.begin_next_compaction(cx);
            return;
        };
        let (id, slot) = (running.id, running.slot);
        let is_late = cx.now.mono >= running.moved_at.plus_ms(STALL_MS);
        if is_late && !std::mem::replace(&mut running.is_stalled, true) {
            let name = self.partitions.name(slot);
            warn!(
                target: target::CLEANER,
                partition = %name,
                "one step of compaction has taken more than a minute"
            );
        }
        let is_there = self.partitions.get(id).is_some_and(|it| it.log.is_compacting());
        if !is_there {
            self.compactions.running = None;
            self.set_compaction_due(cx.now.mono.plus_ms(1));
            return;
        }
        self.go_on_or_wait(cx, slot);
    }

    /// Runs the next step as soon as the rate limit allows it.
    fn go_on_or_wait(&mut self, cx: &mut Context, slot: u32) {
        let configured = self.compaction_allowance(cx).bytes_per_second;
        let (now, shards) = (cx.now.mono, u64::from(cx.setup.shards));
        let requests = cx.counters.requests.get();
        let rate = self.compactions.pace.allowed(now, requests, configured, shards);
        let rate = u128::from(rate);
        let compactions = &mut self.compactions;
        let paid = u128::from(now.since(compactions.owed_at)) * rate / 1_000_000_000;
        let owed = u128::from(compactions.owed_bytes).saturating_sub(paid);
        compactions.owed_bytes = u64::try_from(owed).unwrap_or(u64::MAX);
        compactions.owed_at = now;
        let wait_ns = u64::try_from(owed * 1_000_000_000 / rate).unwrap_or(u64::MAX);
        // A wait below the timer resolution is carried over. A long wait is split because the rate
        // limit may change.
        if wait_ns < WAIT_NS_MIN {
            self.advance_compaction_of(cx, slot);
            self.set_compaction_due(now.plus_ms(STALL_MS));
        } else {
            self.set_compaction_due(Mono(now.0 + wait_ns.min(WAIT_NS_MAX)));
        }
    }

    fn advance_compaction_of(&mut self, cx: &mut Context, slot: u32) {
        if let Some(running) = &mut self.compactions.running {
            running.moved_at = cx.now.mono;
        }
        if let Some(partition) = self.partitions.at_mut(slot) {
            partition.log.advance_compaction(cx.now, &mut cx.ops);
            self.partitions.touch(slot);
        }
    }

    /// Starts compacting the dirtiest log, or backs off if no log is eligible.
    fn begin_next_compaction(&mut self, cx: &mut Context) {
        let allowance = self.compaction_allowance(cx);
        let chosen = if allowance.is_on { self.dirtiest(cx) } else { None };
        let Some((id, slot)) = chosen else {
            self.set_compaction_due(cx.now.mono.plus_ms(allowance.backoff_ms));
            return;
        };
        let now = cx.now;
        if let Some(partition) = self.partitions.at_mut(slot)
            && partition.log.begin_compaction(now, allowance.limits, &mut cx.ops)
        {
            let (since, moved_at) = (now.mono, now.mono);
            let running = Running { id, slot, since, moved_at, is_stalled: false };
            self.compactions.running = Some(running);
            cx.counters.compaction_running.set(1);
            let (requests, dirty) = (&cx.counters.requests, &cx.counters.compaction_dirty_bytes);
            self.compactions.pace.begin(now.mono, requests.get(), dirty.get());
            self.partitions.touch(slot);
            self.set_compaction_due(now.mono.plus_ms(STALL_MS));
        } else {
            self.set_compaction_due(now.mono.plus_ms(allowance.backoff_ms));
        }
    }

    /// Returns the log with the highest dirty ratio among those that are dirty enough or overdue.
    fn dirtiest(&mut self, cx: &Context) -> Option<(PartitionId, u32)> {
        let mut best: Option<(u64, PartitionId, u32)> = None;
        let (mut ppm_max, mut dirty_bytes) = (0, 0_u64);
        for (slot, partition) in self.partitions.iter_slots() {
            if !partition.is_ready {
                continue;
            }
            let Some(cleanable) = partition.log.cleanable(cx.now) else { continue };
            let ppm = cleanable.dirty_ppm();
            ppm_max = ppm_max.max(ppm);
            dirty_bytes = dirty_bytes.saturating_add(cleanable.dirty_bytes);
            let is_wanted = cleanable.is_dirty_enough || cleanable.is_overdue;
            let is_better = best.is_none_or(|(most, ..)| ppm > most);
            if is_wanted && is_better && !self.compactions.uncleanable.contains(&partition.id) {
                best = Some((ppm, partition.id, slot));
            }
        }
        cx.counters.compaction_dirty_percent_max.set(ppm_max / 10_000);
        cx.counters.compaction_dirty_bytes.set(dirty_bytes);
        best.map(|(_, id, slot)| (id, slot))
    }

    /// Handles the compaction events that logs emitted in this turn.
    pub(super) fn run_compactions(&mut self, cx: &mut Context) {
        for (slot, event) in std::mem::take(&mut self.compactions.events) {
            match event {
                CompactionEvent::Moved { bytes_read, bytes_written } => {
                    self.on_compaction_moved(cx, slot, (bytes_read, bytes_written));
                }
                CompactionEvent::Done(report) => self.on_compacted(cx, slot, report),
                CompactionEvent::GivenUp => self.end_compaction(cx),
                CompactionEvent::Postponed(error) => {
                    let name = self.partitions.name(slot);
                    warn!(
                        target: target::CLEANER,
                        partition = %name,
                        "compaction is deferred: {error}"
                    );
                    self.end_compaction(cx);
                }
                CompactionEvent::Failed { reason, has_worker_died } => {
                    self.on_compaction_failed(cx, slot, &reason, has_worker_died);
                }
            }
        }
    }

    fn on_compaction_moved(&mut self, cx: &mut Context, slot: u32, (read, written): (u64, u64)) {
        cx.counters.compaction_bytes_read.add(read);
        cx.counters.compaction_bytes_written.add(written);
        if cx.is_stopping() {
            return;
        }
        self.compactions.owed_bytes = self.compactions.owed_bytes.saturating_add(read + written);
        if let Some(running) = &mut self.compactions.running {
            running.is_stalled = false;
        }
        self.go_on_or_wait(cx, slot);
    }

    fn on_compacted(&mut self, cx: &mut Context, slot: u32, report: CompactionReport) {
        cx.counters.compaction_runs.add(1);
        cx.counters.compaction_records_removed.add(report.removed_records);
        if let Some(running) = &self.compactions.running {
            let ms = cx.now.mono.since(running.since) / 1_000_000;
            cx.counters.compaction_run_milliseconds.add(ms);
        }
        if let Some(partition) = self.partitions.at_mut(slot) {
            let key = (partition.log_dir, Arc::clone(&partition.topic), partition.id.index);
            let offset = report.cleaned_to;
            self.partitions.is_changed = true;
            cx.send(ShardId(0), ReplicaMessage::Cleaned(key, offset));
        }
        self.compactions.running = None;
        cx.counters.compaction_running.set(0);
        // There is no backoff, because the next log may be just as dirty.
        self.set_compaction_due(cx.now.mono.plus_ms(1));
    }

    fn on_compaction_failed(
        &mut self,
        cx: &mut Context,
        slot: u32,
        reason: &str,
        has_worker_died: bool,
    ) {
        let name = self.partitions.name(slot);
        error!(
            target: target::CLEANER,
            partition = %name,
            "compaction failed and is disabled until the broker restarts: {reason}"
        );
        cx.counters.compaction_failures.add(1);
        cx.counters
            .compaction_last_failure_seconds
            .set(u64::try_from(cx.now.wall.0 / 1000).unwrap_or(0));
        if has_worker_died {
            cx.counters.compaction_worker_restarts.add(1);
        }
        if let Some(partition) = self.partitions.at_mut(slot) {
            let id = partition.id;
            self.compactions.uncleanable.insert(id);
            self.suspect_log(cx, id);
        }
        let count = self.compactions.uncleanable.len() as u64;
        cx.counters.compaction_uncleanable_partitions.set(count);
        self.end_compaction(cx);
    }

    fn end_compaction(&mut self, cx: &Context) {
        self.compactions.running = None;
        cx.counters.compaction_running.set(0);
        if !cx.is_stopping() {
            let backoff_ms = self.compaction_allowance(cx).backoff_ms;
            self.set_compaction_due(cx.now.mono.plus_ms(backoff_ms));
        }
    }

    /// Drops the compaction state of a removed partition.
    pub(super) fn forget_compaction(&mut self, cx: &Context, id: PartitionId) {
        self.compactions.forget(id);
        let count = self.compactions.uncleanable.len() as u64;
        cx.counters.compaction_uncleanable_partitions.set(count);
    }

    /// Lets a log whose compaction failed be compacted again, after a repair.
    pub(super) fn retry_compaction(&mut self, cx: &Context, id: PartitionId) {
        if self.compactions.uncleanable.contains(&id) {
            self.forget_compaction(cx, id);
        }
    }

    /// Stores the cleaner checkpoint that was read at startup. Only shard 0 keeps it.
    pub(super) fn take_cleaned(&mut self, cx: &Context, cleaned: BTreeMap<CleanerKey, Offset>) {
        if cx.id == ShardId(0) {
            self.compactions.cleaned = cleaned;
        }
    }

    /// Records on shard 0 that a log is compacted up to `offset`.
    pub(super) fn on_cleaned(&mut self, cx: &mut Context, key: CleanerKey, offset: Offset) {
        // A log that was moved has an entry in another log directory.
        for dir in cx.used_log_dirs() {
            if self.compactions.cleaned.remove(&(dir, Arc::clone(&key.1), key.2)).is_some() {
                self.compactions.unwritten.insert(dir);
            }
        }
        self.compactions.unwritten.insert(key.0);
        self.compactions.cleaned.insert(key, offset);
        self.write_cleaned(cx);
    }

    /// Drops a deleted topic's cleaner offsets, so that a recreated topic starts as dirty.
    pub(super) fn drop_cleaned(&mut self, cx: &mut Context, topic: &Arc<str>) {
        for dir in 0..cx.setup.log_dirs.len() {
            let keys = (dir, Arc::clone(topic), 0)..=(dir, Arc::clone(topic), i32::MAX);
            if self.compactions.cleaned.extract_if(keys, |_, _| true).count() > 0 {
                self.compactions.unwritten.insert(dir);
                self.write_cleaned(cx);
            }
        }
    }

    fn write_cleaned(&mut self, cx: &mut Context) {
        if self.compactions.is_writing {
            return;
        }
        let Some(dir) = self.compactions.unwritten.pop_first() else { return };
        let entries: Vec<OffsetEntry> = self
            .compactions
            .cleaned
            .iter()
            .filter(|((at, ..), _)| *at == dir)
            .map(|((_, topic, partition), offset)| OffsetEntry {
                topic: topic.to_string(),
                partition: *partition,
                offset: *offset,
            })
            .collect();
        self.compactions.is_writing = true;
        let token = Token { owner: COMPACTION_OWNER, seq: 0 };
        let path = cx.setup.log_dirs[dir].path.join(CLEANER_FILE);
        let content = Bytes::from(write_offsets(entries.iter()));
        cx.ops.push(Op::WriteWhole { token, path, content });
    }

    /// Handles the completed write of a `cleaner-offset-checkpoint` on shard 0.
    pub(crate) fn on_cleaner_completion(
        &mut self,
        cx: &mut Context,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Done { result, .. } = completion else { return };
        self.compactions.is_writing = false;
        if let Err(error) = result {
            // The old file stays valid. After a restart, some records are compacted twice.
            warn!(target: target::CLEANER, "cannot write {CLEANER_FILE}: {error}");
        }
        if !cx.is_stopping() {
            self.write_cleaned(cx);
        }
    }
}

/// A shorter throttle delay is carried over instead of waited for.
const WAIT_NS_MIN: u64 = 1_000_000;
/// The longest throttle delay before the rate limit is read again.
const WAIT_NS_MAX: u64 = 1_000_000_000;
