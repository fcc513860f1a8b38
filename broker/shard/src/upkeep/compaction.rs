//! Schedules log compaction: chooses the next log, throttles the work and reports the result.
//!
//! ```text
//! timer ─▶ choose the dirtiest eligible log ─▶ run one step ◀─▶ wait for the rate limit
//!   ▲        │ none: log.cleaner.backoff.ms      │ done: write the cleaner checkpoint
//!   └────────┴───────────────────────────────────┘
//! ```
//!
//! A compaction first borrows its key map from the node's budget, and waits for it in the order of
//! arrival. It borrows enough for a distinct key at each dirty offset, so small compactions run
//! concurrently and a large one gets all of the memory.
//!
//! A shard compacts one log at a time. The algorithm is in `engine/src/compaction`. Its CPU work
//! runs on the process's background threads, and its I/O goes through the driver. As in
//! Kafka, a log whose compaction failed is logged, counted and skipped until the next startup. A
//! compaction for which the disk has no room waits, and lets the other logs pass.

pub(super) mod checkpoints;
pub(crate) mod pace;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::SharedSort as _;
use millrace_config::setting;
use millrace_engine::{
    CompactionEvent, CompactionLimits, CompactionReport, Log, MapRules, Shortfall,
    SpaceReservation, SpaceUse,
};
use millrace_io::budget::Reservation;
use millrace_io::deadlines::Deadlines;
use millrace_io::{Mono, ShardId};
use millrace_logging::target;
use tracing::{debug, error, warn};

use crate::context::{Context, PartitionId};
use crate::replicas::Partitions;
use crate::replicas::sizes::saved_bytes;
use crate::settings::topic_config;
use crate::shared::limits::Room;
use crate::upkeep::compaction::checkpoints::CleanerKey;
use crate::upkeep::compaction::pace::Pace;
use crate::upkeep::waits::{Waits, Work};
use crate::upkeep::{Timer, UpkeepMessage};

/// A compaction step that takes longer than this is logged as stalled.
const STALL_MS: u64 = 60_000;
/// The minimum size of the key map. Kafka does not start with a smaller one.
const MAP_BYTES_MIN: usize = 1 << 20;
/// The longest interval at which a shard checks whether its key map has been granted.
const MAP_CHECK_MS: u64 = 100;
/// The bounds of one read. A step takes three round trips between the shard and the background
/// thread, which should cost less than the step itself. A step that must be waited for should take
/// about a millisecond.
const READ_BYTES_MIN: u32 = 4 << 10;
const READ_BYTES_MAX: u32 = 1 << 20;
/// A compaction that has run out of space keeps its output for this long, in milliseconds. Removing the
/// segments that it has replaced may free enough.
const SPACE_WAIT_MS: u64 = 2_000;
/// While the originals of all logs would not fit, compaction leaves one of this many parts of the disk free.
const KEPT_FREE_PARTS: u64 = 5;
/// The highest load factor of the key map.
const LOAD_PERCENT_MAX: u8 = 95;

/// The compaction in progress.
#[derive(Debug)]
struct Running {
    id: PartitionId,
    slot: u32,
    since: Mono,
    /// When its latest step began.
    step_started_at: Mono,
    is_stalled: bool,
    _key_map: Reservation,
    space: SpaceReservation,
    /// What its latest step wrote, and since when the disk has had no room for as much again.
    step_bytes: u64,
    short_since: Option<Mono>,
}

/// The log that is compacted next.
#[derive(Debug)]
struct Candidate {
    id: PartitionId,
    slot: u32,
    /// The length of the dirty range, which bounds the number of its keys.
    dirty_offsets: u64,
    space: SpaceReservation,
}

/// Returns the most space that the rest of a compaction needs. It writes original bytes, so a log with
/// compressed segments grows by what they save. Any other needs room for one segment at a time.
fn worst_case(cx: &Context, log: &Log) -> (SpaceUse, u64) {
    match saved_bytes(cx, log) {
        0 => (SpaceUse::Temporary, log.size_bytes().min(log.spec().config.segment_bytes.into())),
        saved => (SpaceUse::Growth, saved),
    }
}

/// Returns how much the compaction of compressed segments may add to a disk. The bytes stay, so logs
/// that cannot all be compacted must not use up the disk one after the other.
fn expansion_bytes_max(cx: &Context, dir: usize) -> u64 {
    let Some(budget) = cx.disk_budgets.get(dir) else { return u64::MAX };
    let name = &cx.setup.log_dirs[cx.first_dir_on_disk(dir)].name;
    let is_plain = topic_config::is_plain(&cx.setup, &cx.image);
    let disks = cx.setup.shared.limits.savings.own();
    if disks.iter().any(|disk| disk.dir == *name && disk.excess(&is_plain).is_none()) {
        return u64::MAX;
    }

    let usage = budget.expected_usage();
    let spare_bytes = usage.free_bytes.saturating_sub(usage.total_bytes / KEPT_FREE_PARTS);
    spare_bytes.min(Room::for_originals(budget))
}

/// The compaction state of one shard.
#[derive(Debug, Default)]
pub(super) struct Compactions {
    running: Option<Running>,
    /// The key map for which the next compaction waits, with the log for which it was sized.
    awaited_map: Option<(PartitionId, Reservation)>,
    pace: Pace,
    /// The cached settings, with the offset of the image that they were read from.
    settings: Option<(i64, Settings)>,
    deadline: Option<Mono>,
    /// The logs whose compaction failed.
    uncleanable: BTreeSet<PartitionId>,
    /// The secret key of the hash function for record keys.
    secret: (u64, u64),
}

/// The broker's compaction settings.
#[derive(Clone, Copy, Debug)]
struct Settings {
    is_enabled: bool,
    backoff_ms: u64,
    limits: CompactionLimits,
    /// The combined read and write rate limit of all shards, if one is configured.
    bytes_per_second: Option<u64>,
}

impl Compactions {
    pub(super) fn new(secret: (u64, u64)) -> Self {
        Self { secret, ..Self::default() }
    }

    /// Returns the partitions whose compaction has failed.
    pub(super) fn uncleanable(&self) -> impl Iterator<Item = PartitionId> {
        self.uncleanable.iter().copied()
    }

    /// Drops the state of a removed partition.
    pub(super) fn forget(&mut self, cx: &Context, id: PartitionId) {
        self.uncleanable.remove(&id);
        cx.counters.compaction_uncleanable_partitions.set(self.uncleanable.len() as u64);
        if self.running.as_ref().is_some_and(|running| running.id == id) {
            self.running = None;
        }
    }

    /// Lets a log whose compaction failed be compacted again, after a repair.
    pub(super) fn retry(&mut self, cx: &Context, id: PartitionId) {
        if self.uncleanable.contains(&id) {
            self.forget(cx, id);
        }
    }

    fn settings(&mut self, cx: &Context) -> Settings {
        let offset = cx.image.offset();
        if let Some((cached_at, settings)) = self.settings
            && cached_at == offset
        {
            return settings;
        }

        let settings = self.read_settings(cx);
        self.settings = Some((offset, settings));
        cx.setup.shared.limits.key_maps.set_limit(settings.limits.map.bytes_max);
        settings
    }

    fn read_settings(&self, cx: &Context) -> Settings {
        let view = cx.view();
        let bytes = |name| usize::try_from(view.number(name)).unwrap_or(0);
        let memory_bytes = cx.setup.shared.memory.shard.compaction * usize::from(cx.setup.shards);
        let map_bytes = bytes(setting!("log.cleaner.dedupe.buffer.size")).min(memory_bytes);
        let percent = view
            .scaled(setting!("log.cleaner.io.buffer.load.factor"), 100)
            .clamp(1, u64::from(LOAD_PERCENT_MAX));
        let read_bytes = view.number(setting!("log.cleaner.io.buffer.size"));
        let rate = view.scaled(setting!("log.cleaner.io.max.bytes.per.second"), 1);

        Settings {
            is_enabled: view.flag(setting!("log.cleaner.enable"))
                && view.number(setting!("log.cleaner.threads")) > 0,
            backoff_ms: u64::try_from(view.number(setting!("log.cleaner.backoff.ms")))
                .unwrap_or(0)
                .max(1),
            limits: CompactionLimits {
                map: MapRules {
                    bytes_max: map_bytes.max(MAP_BYTES_MIN),
                    load_percent: u8::try_from(percent).unwrap_or(LOAD_PERCENT_MAX),
                    secret: self.secret,
                },
                read_bytes: u32::try_from(read_bytes)
                    .unwrap_or(READ_BYTES_MAX)
                    .clamp(READ_BYTES_MIN, READ_BYTES_MAX),
            },
            bytes_per_second: Some(rate).filter(|rate| *rate < u64::MAX),
        }
    }
}

/// [`Compactions`] with the logs that it compacts, borrowed for one call.
pub(super) struct CompactionsMut<'a> {
    pub state: &'a mut Compactions,
    pub partitions: &'a mut Partitions,
    pub waits: &'a mut Waits,
    pub deadlines: &'a mut Deadlines<Timer>,
}

impl CompactionsMut<'_> {
    pub(super) fn begin(&mut self, cx: &Context) {
        self.schedule(cx.now.mono.plus_ms(1));
    }

    /// Ends a wait for `log.cleaner.backoff.ms` after a broker configuration change. Kafka also
    /// restarts its cleaner in that case.
    pub(super) fn end_backoff(&mut self, cx: &Context) {
        if self.state.running.is_none() && self.state.deadline.is_some() {
            self.schedule(cx.now.mono.plus_ms(1));
        }
    }

    fn schedule(&mut self, deadline: Mono) {
        self.deadlines.reset(&mut self.state.deadline, Some(deadline), Timer::Compaction);
    }

    /// Starts the next step of the running compaction, or the next log.
    pub(super) fn on_timer(&mut self, cx: &mut Context) {
        self.state.deadline = None;
        if cx.is_stopping() {
            return;
        }
        let Some(running) = &mut self.state.running else {
            self.begin_next(cx);
            return;
        };

        let id = running.id;
        let slot = running.slot;
        let is_late = cx.now.mono >= running.step_started_at.plus_ms(STALL_MS);
        if is_late && !std::mem::replace(&mut running.is_stalled, true) {
            let name = self.partitions.name(slot);
            warn!(
                target: target::CLEANER,
                partition = %name,
                "one step of compaction has taken more than a minute"
            );
        }

        let is_compacting =
            self.partitions.get(id).is_some_and(|partition| partition.log.is_compacting());
        if !is_compacting {
            self.state.running = None;
            self.schedule(cx.now.mono.plus_ms(1));
            return;
        }
        self.step_or_wait(cx, slot, 0);
    }

    /// Charges the `bytes` of the previous step, and runs the next as soon as the rate allows it.
    fn step_or_wait(&mut self, cx: &mut Context, slot: u32, bytes: u64) {
        let configured = self.state.settings(cx).bytes_per_second;
        let now = cx.now.mono;
        let requests = cx.counters.requests.get();

        let mut wait_ns = 0;
        if let Some(rate) = self.state.pace.allowed(now, requests, configured) {
            let limiter = &cx.setup.shared.limits.compaction_rate;
            limiter.charge(now, rate, bytes);
            wait_ns = limiter.delay_ns(now, rate);
        }

        // A wait below the timer resolution is carried over. A long wait is split because the rate
        // limit may change.
        if self.awaits_space(cx, slot) {
            self.schedule(now.plus_ms(MAP_CHECK_MS));
        } else if wait_ns < WAIT_NS_MIN {
            self.step(cx, slot);
            // The step's progress event continues the work. This timer only detects a stall.
            self.schedule(now.plus_ms(STALL_MS));
        } else {
            self.schedule(Mono(now.0 + wait_ns.min(WAIT_NS_MAX)));
        }
    }

    /// Returns whether the next step must wait for disk space. It cancels a compaction that gets none.
    fn awaits_space(&mut self, cx: &mut Context, slot: u32) -> bool {
        let backoff_ms = self.state.settings(cx).backoff_ms;
        let Some(running) = &mut self.state.running else { return false };
        let Err(shortfall) = running.space.check(running.step_bytes) else {
            running.short_since = None;
            return false;
        };

        self.partitions.touch(slot);
        let Some(partition) = self.partitions.at_mut(slot) else { return false };
        partition.log.free_deleted(cx.now, &mut cx.ops);
        if cx.now.mono >= running.short_since.get_or_insert(cx.now.mono).plus_ms(SPACE_WAIT_MS) {
            partition.log.cancel_compaction(cx.now, &mut cx.ops);
            self.waits.record(cx, partition, Work::Compaction, shortfall, backoff_ms + STALL_MS);
        }
        true
    }

    fn step(&mut self, cx: &mut Context, slot: u32) {
        if let Some(running) = &mut self.state.running {
            running.step_started_at = cx.now.mono;
        }
        if let Some(partition) = self.partitions.at_mut(slot) {
            partition.log.advance_compaction(cx.now, &mut cx.ops);
            self.partitions.touch(slot);
        }
    }

    /// Starts compacting the dirtiest log once it has a key map, or backs off if no log is eligible.
    fn begin_next(&mut self, cx: &mut Context) {
        let settings = self.state.settings(cx);
        let now = cx.now;
        let next_check = now.mono.plus_ms(settings.backoff_ms.min(MAP_CHECK_MS));
        if self.state.awaited_map.as_ref().is_some_and(|(_, key_map)| !key_map.is_granted()) {
            self.schedule(next_check);
            return;
        }

        let granted = self.state.awaited_map.take();
        // A compaction expires tombstones, and records the time from which the others age.
        let chosen = if settings.is_enabled && cx.may_expire() { self.dirtiest(cx) } else { None };
        let Some(Candidate { id, slot, dirty_offsets, space }) = chosen else {
            self.schedule(now.mono.plus_ms(settings.backoff_ms));
            return;
        };

        // A log that has grown while it waited keeps its map, or it might wait forever.
        let map_bytes = settings.limits.map.bytes_for(dirty_offsets);
        let fitting =
            granted.filter(|(sized_for, key_map)| *sized_for == id || key_map.bytes() >= map_bytes);
        let key_map = match fitting {
            Some((_, key_map)) => key_map,
            None => cx.setup.shared.limits.key_maps.reserve(map_bytes, None),
        };
        if !key_map.is_granted() {
            self.state.awaited_map = Some((id, key_map));
            self.schedule(next_check);
            return;
        }

        let mut limits = settings.limits;
        limits.map.bytes_max = key_map.bytes();
        if let Some(partition) = self.partitions.at_mut(slot)
            && partition.log.begin_compaction(now, limits, &mut cx.ops)
        {
            let running = Running {
                id,
                slot,
                since: now.mono,
                step_started_at: now.mono,
                is_stalled: false,
                _key_map: key_map,
                space,
                step_bytes: 0,
                short_since: None,
            };
            self.state.running = Some(running);
            cx.counters.compaction_running.set(1);
            let dirty_bytes = cx.counters.compaction_dirty_bytes.get();
            self.state.pace.begin(now.mono, cx.counters.requests.get(), dirty_bytes);
            self.partitions.touch(slot);
            self.schedule(now.mono.plus_ms(STALL_MS));
        } else {
            self.schedule(now.mono.plus_ms(settings.backoff_ms));
        }
    }

    /// Returns the log with the highest dirty ratio among those that are dirty enough or overdue, and
    /// for which the disk has room. The search also updates the gauges of dirty data.
    fn dirtiest(&mut self, cx: &Context) -> Option<Candidate> {
        let mut wanted = Vec::new();
        let mut ppm_max = 0;
        let mut dirty_bytes = 0_u64;
        for (slot, partition) in self.partitions.iter_slots() {
            if !partition.is_ready() {
                continue;
            }
            let Some(cleanable) = partition.log.cleanable(cx.now) else { continue };
            let ppm = cleanable.dirty_ppm();
            ppm_max = ppm_max.max(ppm);
            dirty_bytes = dirty_bytes.saturating_add(cleanable.dirty_bytes);

            let is_wanted = cleanable.is_dirty_enough || cleanable.is_overdue;
            if is_wanted && !self.state.uncleanable.contains(&partition.id) {
                let dirty_offsets = cleanable.end.0.abs_diff(cleanable.first_dirty.0);
                // A log that has run out of space before would keep the others from their turn.
                let has_waited = self.waits.contains(partition.id, Work::Compaction);
                wanted.push(((has_waited, Reverse(ppm)), slot, partition, dirty_offsets));
            }
        }

        cx.counters.compaction_dirty_percent_max.set(ppm_max / 10_000);
        cx.counters.compaction_dirty_bytes.set(dirty_bytes);
        debug!(target: target::CLEANER, dirty_bytes, found = !wanted.is_empty(), "searched for a log to compact");

        let backoff_ms = self.state.settings(cx).backoff_ms;
        wanted.sort_shared_by_key(|(rank, ..)| *rank);
        let mut expansions = BTreeMap::new();
        for (_, slot, partition, dirty_offsets) in wanted {
            let (usage, bytes) = worst_case(cx, &partition.log);
            let bytes_max = if usage == SpaceUse::Growth {
                *expansions
                    .entry(partition.log_dir)
                    .or_insert_with(|| expansion_bytes_max(cx, partition.log_dir))
            } else {
                u64::MAX
            };
            let reserve = |()| cx.reserve_space(partition.log_dir, usage, bytes);
            match Shortfall::check(bytes, bytes_max).and_then(reserve) {
                Ok(space) => {
                    return Some(Candidate { id: partition.id, slot, dirty_offsets, space });
                }
                Err(shortfall) => {
                    self.waits.record(cx, partition, Work::Compaction, shortfall, backoff_ms);
                }
            }
        }
        None
    }

    /// Handles an event of the log in `slot`. Returns its partition if the compaction has failed.
    pub(super) fn on_event(
        &mut self,
        cx: &mut Context,
        slot: u32,
        event: CompactionEvent,
    ) -> Option<PartitionId> {
        match event {
            CompactionEvent::Progress { bytes_read, bytes_written } => {
                self.on_progress(cx, slot, bytes_read, bytes_written);
            }
            CompactionEvent::Done(report) => self.on_compacted(cx, slot, report),
            CompactionEvent::Cancelled => self.end_compaction(cx),
            CompactionEvent::Postponed(error) => {
                let name = self.partitions.name(slot);
                warn!(target: target::CLEANER, partition = %name, "compaction is deferred: {error}");
                self.end_compaction(cx);
            }
            CompactionEvent::Failed { reason, has_worker_died } => {
                self.on_compaction_failed(cx, slot, &reason, has_worker_died);
                return self.partitions.at(slot).map(|partition| partition.id);
            }
        }
        None
    }

    /// Charges a finished step's bytes to the rate limit, and continues the compaction.
    fn on_progress(&mut self, cx: &mut Context, slot: u32, read: u64, written: u64) {
        cx.counters.compaction_bytes_read.add(read);
        cx.counters.compaction_bytes_written.add(written);
        if cx.is_stopping() {
            return;
        }

        if let Some(running) = &mut self.state.running
            && let Some(partition) = self.partitions.at(slot)
        {
            // The output starts again with each group of segments.
            if partition.log.compaction_output_bytes() < running.space.written_bytes() + written {
                running.space.renew(worst_case(cx, &partition.log).1);
            }
            running.space.record_written(written);
            running.step_bytes = written;
            running.is_stalled = false;
        }
        self.step_or_wait(cx, slot, read + written);
    }

    fn on_compacted(&mut self, cx: &mut Context, slot: u32, report: CompactionReport) {
        cx.counters.compaction_runs.add(1);
        cx.counters.compaction_records_removed.add(report.removed_records);
        if let Some(running) = &self.state.running {
            let ms = cx.now.mono.since(running.since) / 1_000_000;
            cx.counters.compaction_run_ms.add(ms);
        }

        if let Some(partition) = self.partitions.at(slot) {
            partition.log_compaction(&report);
            self.waits.end(partition.id, Work::Compaction);
            cx.send(
                ShardId(0),
                UpkeepMessage::Cleaned(CleanerKey::of(partition), report.cleaned_to),
            );
            self.partitions.mark_changed();
        }

        self.state.running = None;
        cx.counters.compaction_running.set(0);
        // There is no backoff, because the next log may be just as dirty.
        self.schedule(cx.now.mono.plus_ms(1));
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

        if let Some(partition) = self.partitions.at(slot) {
            self.state.uncleanable.insert(partition.id);
        }
        let count = self.state.uncleanable.len() as u64;
        cx.counters.compaction_uncleanable_partitions.set(count);
        self.end_compaction(cx);
    }

    fn end_compaction(&mut self, cx: &Context) {
        self.state.running = None;
        cx.counters.compaction_running.set(0);
        if !cx.is_stopping() {
            let backoff_ms = self.state.settings(cx).backoff_ms;
            self.schedule(cx.now.mono.plus_ms(backoff_ms));
        }
    }
}

/// A shorter throttle delay is carried over instead of waited for.
const WAIT_NS_MIN: u64 = 1_000_000;
/// The longest throttle delay before the rate limit is read again.
const WAIT_NS_MAX: u64 = 1_000_000_000;
