//! The state machine of one partition's log. Only this module and its children can access the
//! fields of [`Log`].
//!
//! ```text
//!            create ──────────────────────────────┐
//!            open (clean, with checkpoint) ───────┤
//!                                                 ▼
//!  open ──▶ Opening ── recovery ended ──────▶ Running ── close ──▶ Closing ──▶ Closed
//!              │                                 │  │
//!              │       device error, failed sync │  └─ delete ──▶ Deleting ──▶ Deleted
//!              └────────────▶ Failed ◀───────────┘   (delete is legal everywhere)
//! ```
//!
//! Methods emit [`Op`]s and report results as [`LogEvent`]s. They never block, read a clock or
//! write log messages. Callers must follow two rules:
//! - Every completion whose token has this log's owner goes to [`Log::on_completion`], until
//!   `Closed`, `Deleted` or the end of the process.
//! - A turn that called [`Log::append`] ends with [`Log::end_turn`]. After any other call without
//!   an `events` argument, [`Log::take_events`] returns the new events.
//!
//! Offsets always satisfy `log_start <= high_watermark <= committed <= written <=
//! log_end` and `durable <= written`.
//!
//! The modules form layers, and `tests/tidy.rs` checks that their imports have no cycles. From the
//! bottom up, the layers are:
//!
//! 1. File formats, such as `batch`, `record`, `index`, `segment` and `producer_state`.
//! 2. The parts of a log, such as `offsets`, `append/queue`, `roll/tip`, `sync/pass`,
//!    `sync/marker` and `cold`. A part borrows what it needs, and does not know [`Log`].
//! 3. `log`, which combines the parts.
//! 4. The components. `compaction`, `scrub` and `copy` are outside this module. They own their
//!    state and use the log's methods. Children such as `recovery`, `retention`, `append`, `roll`,
//!    `sync` and `read` coordinate several parts.
//! 5. `turn`, which dispatches completions and timers to the components.

mod activity;
pub(crate) mod append;
mod checkpoint;
mod close;
mod compaction;
mod directory;
mod epochs;
pub(crate) mod extents;
pub(crate) mod holding;
pub(crate) mod idle;
mod index_flushing;
pub(crate) mod index_loading;
mod index_lookup;
mod offsets;
mod quarantine;
pub(crate) mod read;
pub mod recovery;
pub mod relocation;
mod replica;
pub(crate) mod retention;
pub(crate) mod roll;
mod snapshots;
mod state;
mod sync;
pub(crate) mod tiered;
mod turn;
pub mod txn_index;
mod wal_cover;

use std::sync::Arc;

use millrace_io::{IoError, Now, Op, OpenMode};

use crate::cold::Prefetcher;
use crate::compaction::{Compaction, CompactionOffsets};
use crate::config::{Durability, LogConfig, LogSpec};
use crate::disk_budget::DiskClaim;
use crate::event::{AppendError, DeletedRecords, DeletionCause, LogEvent};
use crate::in_flight::{InFlightOps, Pending, is_exhausted};
use crate::log::activity::Activity;
use crate::log::append::held::LazyHeld;
use crate::log::append::pacing::FlushPacing;
use crate::log::append::queue::Appender;
use crate::log::append::storage::Storage;
use crate::log::directory::claim::DirectoryClaim;
use crate::log::epochs::StoredEpochs;
use crate::log::offsets::Offsets;
use crate::log::read::jobs::Reader;
use crate::log::recovery::state::{DiscardedFiles, Opening, PendingTruncation, Previous, Recovery};
use crate::log::retention::deletions::Deletions;
use crate::log::roll::next::NextSegment;
use crate::log::roll::tip::Tip;
use crate::log::snapshots::Snapshots;
use crate::log::sync::coverage::WalCoverage;
use crate::log::sync::marker::SyncMarker;
use crate::log::sync::pass::SyncPass;
use crate::log::txn_index::AbortedTxns;
use crate::producer_state::ProducerState;
use crate::segment::list::SegmentList;
use crate::segment::{LazyFile, Segment};
use crate::{LeaderEpoch, Offset};

/// One partition's log. The module documentation describes its phases and calling rules.
#[derive(Debug)]
pub struct Log {
    spec: LogSpec,
    phase: Phase,
    in_flight_ops: InFlightOps,
    events: Vec<LogEvent>,
    directory: DirectoryClaim,
    segments: SegmentList,
    offsets: Offsets,
    appender: Appender,
    tip: Tip,
    next_segment: NextSegment,
    storage: Storage,
    disk: DiskClaim,
    pacing: FlushPacing,
    held: LazyHeld,
    sync: SyncPass,
    sync_marker: SyncMarker,
    cover: WalCoverage,
    reader: Reader,
    prefetcher: Prefetcher,
    deletions: Deletions,
    discarded: Option<Box<DiscardedFiles>>,
    compaction: Option<Box<Compaction>>,
    compacted: CompactionOffsets,
    /// The producer state as of `log_end`, including unwritten batches.
    producers: ProducerState,
    /// The log end offset when idle producers were last expired.
    expiry_checked_end: Offset,
    aborted: AbortedTxns,
    epochs: StoredEpochs,
    /// Whether [`Log::begin_epoch`] started the current epoch, which is then kept without records.
    is_elected: bool,
    /// Whether a compaction has left files that only a recovery of the whole directory handles.
    has_interrupted_compaction: bool,
    snapshots: Snapshots,
    /// A pending truncation, which starts once no operation is in flight.
    pending_truncation: Option<PendingTruncation>,
    move_state: MoveState,
    activity: Activity,
    /// How often the log was reopened, which may put other bytes at the same positions.
    generation: u32,
}

/// The lifecycle phase of a log. The module documentation shows the transitions.
#[derive(Debug)]
enum Phase {
    Opening(Box<Recovery>),
    Running,
    Closing {
        /// Whether the final flushes have been submitted.
        has_flushed: bool,
    },
    Closed,
    Failed,
    Deleting,
    Deleted,
}

/// The progress of a move to another log directory. See `relocation.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MoveState {
    No,
    /// Compaction is suspended.
    Copying,
    /// Writes are suspended too.
    Paused,
}

impl Log {
    /// Creates a new partition log, including its directory.
    ///
    /// - Appends are accepted immediately, and queued until the directory and first segment exist.
    /// - A directory that already holds records causes [`LogEvent::Fatal`]. It must be opened
    ///   instead.
    pub fn create<M>(spec: LogSpec, now: Now, ops: &mut Vec<Op<M>>) -> Self {
        let mut log = Self::new(spec, now);
        log.segments.push(Segment::empty(Offset(0), now.wall.0));
        log.tip = Tip::of(log.segments.active());

        log.directory.mark_missing();
        log.create_directory(ops);
        log.events.push(LogEvent::Ready(Box::default()));
        log
    }

    /// Opens a partition log that may already exist. [`LogEvent::Ready`] follows.
    ///
    /// After a clean shutdown with a checkpoint, the directory is listed but no file is opened.
    /// Otherwise the end of the log is recovered from its files (see `recovery.rs`).
    pub fn open<M>(spec: LogSpec, opening: Opening, now: Now, ops: &mut Vec<Op<M>>) -> Self {
        let mut log = Self::new(spec, now);
        let previous = Previous::from_inventory(opening.inventory(log.appender.contract()));
        log.compacted.restore_deletions(opening.checkpoint.as_ref());
        log.begin_recovery(opening, previous, ops);
        log
    }

    fn new(spec: LogSpec, now: Now) -> Self {
        Self {
            phase: Phase::Running,
            in_flight_ops: InFlightOps::new(spec.owner),
            events: Vec::new(),
            directory: DirectoryClaim::default(),
            segments: SegmentList::new(),
            offsets: Offsets::empty_at(Offset(0)),
            appender: Appender::new(&spec.config),
            tip: Tip::default(),
            next_segment: NextSegment::None,
            storage: Storage::Healthy,
            disk: DiskClaim::default(),
            pacing: FlushPacing::default(),
            held: LazyHeld::default(),
            sync: SyncPass::default(),
            sync_marker: SyncMarker::default(),
            cover: WalCoverage::default(),
            reader: Reader::default(),
            prefetcher: Prefetcher::default(),
            deletions: Deletions::default(),
            discarded: None,
            compaction: None,
            compacted: CompactionOffsets::NONE,
            producers: ProducerState::default(),
            expiry_checked_end: Offset(0),
            aborted: AbortedTxns::none(),
            epochs: StoredEpochs::default(),
            is_elected: false,
            has_interrupted_compaction: false,
            snapshots: Snapshots::default(),
            pending_truncation: None,
            move_state: MoveState::No,
            activity: Activity::new(now.mono),
            generation: 0,
            spec,
        }
    }

    /// Returns the duration of the last sync pass in nanoseconds, once per pass.
    pub const fn take_sync_ns(&mut self) -> Option<u64> {
        self.sync.take_duration_ns()
    }

    /// Advances the log start offset and reports it. The caller deletes the segments.
    fn move_log_start(&mut self, offset: Offset, cause: DeletionCause) {
        let from = self.offsets.log_start();
        self.offsets.advance_log_start(offset);

        let deleted = DeletedRecords { from, to: self.offsets.log_start(), cause };
        self.events.push(LogEvent::LogStartAdvanced(deleted));
    }

    /// Replaces the configuration. It applies from the next append and the next retention check.
    pub fn update_config(&mut self, config: Arc<LogConfig>) {
        let is_tier_removed =
            self.spec.config.tier.is_some_and(|old| config.tier.is_none_or(|new| new.id != old.id));
        // Without the tier, the records below the local start can no longer be read.
        if is_tier_removed && self.is_running() {
            self.move_log_start(self.local_start_offset(), DeletionCause::TierRemoved);
        }

        if !config.syncs_only_copy {
            self.cover.forget_demand_count();
        }
        self.appender.on_config(&config);
        self.spec.config = config;
        // A log that stops using the write-ahead log must sync the writes that it has there.
        if !self.wants_wal() {
            self.request_sync(self.offsets.log_end());
        }
    }

    /// Emits an `Exhausted` event if `error` reports a lack of file descriptors or memory.
    pub(crate) fn report_exhausted(&mut self, action: &'static str, error: IoError) {
        if is_exhausted(error) {
            self.events.push(LogEvent::Exhausted { action, error });
        }
    }

    /// Puts the log into the failed state permanently, and fails all pending work.
    pub fn fail(&mut self, reason: String) {
        if matches!(self.phase, Phase::Failed | Phase::Deleting | Phase::Deleted) {
            return;
        }

        if matches!(self.phase, Phase::Opening(_)) {
            self.offsets.abandon_recovery();
        }
        self.phase = Phase::Failed;
        self.drop_compaction();
        self.abandon_appends(AppendError::Failed);
        self.fail_jobs();
        self.events.push(LogEvent::Fatal { reason });
    }

    /// Returns the log start offset, which is the smallest offset that can be read.
    pub const fn log_start_offset(&self) -> Offset {
        self.offsets.log_start()
    }

    /// Returns the smallest offset that is on the disk. Only a tiered log starts before it.
    pub fn local_start_offset(&self) -> Offset {
        self.segments.first().map_or(self.offsets.log_start(), |first| {
            first.base_offset.max(self.offsets.log_start())
        })
    }

    /// Returns the offset that the next record will get. Offsets from `written` to here are in
    /// flight.
    pub const fn log_end_offset(&self) -> Offset {
        self.offsets.log_end()
    }

    /// Returns the end offset of the data that has been written to the kernel.
    pub const fn written_offset(&self) -> Offset {
        self.offsets.written()
    }

    /// Returns the end offset of the data that has been synced in the log's own segments.
    pub const fn durable_offset(&self) -> Offset {
        self.offsets.durable()
    }

    /// Returns the end offset of the data that satisfies the topic's durability contract.
    pub fn committed_offset(&self) -> Offset {
        match self.appender.contract() {
            // Records from the demanded offset on wait for their sync. See `demand_sync`.
            Durability::PageCache if self.cover.is_sync_demanded(&self.offsets) => {
                self.safe_offset().max(self.cover.demanded_from()).max(self.offsets.log_start())
            }
            Durability::PageCache => self.offsets.written(),
            Durability::GroupCommit | Durability::EveryBatch => {
                self.safe_offset().max(self.offsets.log_start())
            }
        }
    }

    /// Returns the high watermark, below which consumers may read.
    pub const fn high_watermark(&self) -> Offset {
        self.offsets.high_watermark()
    }

    /// Advances the high watermark to `offset`, which must be a batch boundary. The watermark never
    /// decreases and never exceeds the committed offset.
    pub fn set_high_watermark(&mut self, offset: Offset) {
        self.offsets.advance_high_watermark(offset.min(self.committed_offset()));
        self.producers.on_high_watermark(self.offsets.high_watermark());
        self.check_invariants();
    }

    /// Sets the leader epoch for future appends. It panics if the epoch decreases.
    pub fn become_leader(&mut self, epoch: LeaderEpoch) {
        assert!(epoch >= self.spec.leader_epoch, "leader epochs grow: {epoch}");
        // A new epoch counts as elected only once `begin_epoch` has recorded it.
        self.is_elected &= epoch == self.spec.leader_epoch;
        self.spec.leader_epoch = epoch;
    }

    /// Returns the log's identity, location and configuration.
    pub const fn spec(&self) -> &LogSpec {
        &self.spec
    }

    pub(crate) const fn segments(&self) -> &SegmentList {
        &self.segments
    }

    pub(crate) const fn aborted(&self) -> &AbortedTxns {
        &self.aborted
    }

    /// Returns whether the log has emitted `Ready` and has not stopped since.
    pub const fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    /// Returns whether the log failed or was closed while opening. Its directory is then not in the
    /// state of a clean shutdown.
    pub const fn has_failed(&self) -> bool {
        matches!(self.phase, Phase::Failed)
    }

    /// Returns the total size of all segments in bytes.
    pub fn size_bytes(&self) -> u64 {
        if self.is_running() {
            return self.segments.bytes_from(0);
        }
        // Recovery changes the lengths of sealed segments.
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Returns the number of segments, including the active one.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the number of open segment and index files, which is zero for an idle log.
    pub fn open_file_count(&self) -> usize {
        let files = self
            .segments
            .working_set()
            .flat_map(|segment| [segment.file.get(), segment.offset_index.file()]);
        files.flatten().count() + usize::from(self.next_segment.is_open())
    }

    /// Estimates the log's heap memory in bytes, excluding the struct itself.
    pub fn memory_bytes(&self) -> usize {
        self.segments.memory_bytes()
            + self.appender.memory_bytes()
            + self.held.memory_bytes()
            + self.reader.memory_bytes()
            + self.spec.dir.capacity()
    }

    /// Returns the length of segment `index` without the batches that are still held in memory.
    pub(crate) fn file_bytes(&self, index: usize) -> u64 {
        let bytes = self.segments[index].bytes;
        if self.segments.is_active(index) {
            bytes - self.held.written_bytes() as u64
        } else {
            bytes
        }
    }

    /// Returns the end offset of segment `index`: the next segment's base, or the written end.
    pub(crate) fn segment_end(&self, index: usize) -> Offset {
        self.segments.get(index + 1).map_or(self.offsets.written(), |next| next.base_offset)
    }

    /// Starts opening a segment's file, unless it is open or being opened.
    fn open_segment<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) {
        let is_active = self.segments.is_active(index);
        let segment = &mut self.segments[index];
        if !matches!(segment.file, LazyFile::Closed) {
            return;
        }

        segment.file = LazyFile::Opening;
        // An empty active segment may not have a file yet.
        let mode = if is_active && segment.bytes == 0 {
            OpenMode::Create
        } else if is_active {
            OpenMode::ReadWrite
        } else {
            OpenMode::Read
        };

        let path = segment.path(&self.spec.dir, crate::segment::LOG_SUFFIX);
        let base = segment.base_offset;
        let token = self.in_flight_ops.register(Pending::SegmentOpened { base });
        ops.push(Op::Open { token, path, mode });
    }

    /// Checks the cheap invariants. It runs after every change of an offset.
    fn check_invariants(&self) {
        // A log may fail or be deleted while it is being reopened.
        if matches!(self.phase, Phase::Running | Phase::Closing { .. } | Phase::Closed) {
            self.offsets.check_invariants();
        }
    }

    /// Checks all invariants, however expensive. Tests and the simulator call it after every step.
    pub fn verify(&self) {
        if matches!(self.phase, Phase::Opening(_)) {
            return;
        }

        self.check_invariants();
        self.segments.check_invariants();
        if self.is_running() {
            self.segments.check_summaries();
        }
        if let Some(first) = self.segments.first()
            && self.spec.config.tier.is_none()
        {
            assert!(
                first.base_offset <= self.offsets.log_start() || self.segments.len() == 1,
                "log start {} lies below the first segment {}",
                self.offsets.log_start(),
                first.base_offset
            );
        }

        self.appender.check_invariants(&self.offsets);
        self.reader.check_invariants(self.segments.last());
        self.producers.verify();
        self.epochs.verify();
        if let Some(compaction) = &self.compaction {
            compaction.check_invariants(self.offsets.written());
        }
    }
}
