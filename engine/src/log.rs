//! The state machine of one partition's log. Most other modules of this crate implement parts of
//! it.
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
//! 2. The state of each component, such as `append/queue`, `sync/pass`, `read/jobs` and
//!    `recovery/state`, together with `wires` (in-flight I/O) and `event`.
//! 3. `log`, which combines that state with the offsets.
//! 4. The components, which are methods of [`Log`]: `append`, `roll`, `directory`, `sync`, `read`,
//!    `cold`, `recovery`, `retention`, `compaction`, `idle` and `close`.
//! 5. `turn`, which dispatches completions and timers to the components.

mod checkpoint;
mod state;

use std::path::PathBuf;
use std::sync::Arc;

use millrace_io::{IoError, Mono, Now, Op};
use millrace_wire::Uuid;

use crate::append::queue::Appender;
use crate::compaction::Compaction;
use crate::config::{Durability, LogConfig};
use crate::event::{AppendError, LogEvent};
use crate::leader_epoch::LeaderEpochs;
use crate::producer_state::ProducerState;
use crate::read::jobs::Reader;
use crate::recovery::state::Cutting;
use crate::recovery::state::{Opening, Previous, Recovery};
use crate::retention::janitor::Janitor;
use crate::segment::{LazyFile, Segment};
use crate::sync::pass::{Cover, SyncPass};
use crate::txn_index::AbortedTxns;
use crate::wires::{Pending, Wires, is_exhausted};
use crate::{LeaderEpoch, Offset};

/// The identity, location and configuration of a partition's log.
#[derive(Clone, Debug)]
pub struct LogSpec {
    /// The `Token.owner` of all operations of this log.
    pub owner: u32,
    /// The partition directory, `<log.dir>/<topic>-<partition>`.
    pub dir: PathBuf,
    /// The topic ID, which is stored in `partition.metadata`.
    pub topic_id: Uuid,
    /// The configuration, shared by all partitions of the topic.
    pub config: Arc<LogConfig>,
    /// The leader epoch that is stamped into appended batches.
    pub leader_epoch: LeaderEpoch,
}

/// One partition's log. The module documentation describes its phases and calling rules.
#[derive(Debug)]
#[allow(clippy::struct_field_names, reason = "log_start and log_end are Kafka's words")]
pub struct Log {
    pub(crate) spec: LogSpec,
    pub(crate) phase: Phase,
    pub(crate) wires: Wires,
    pub(crate) events: Vec<LogEvent>,
    /// The segments by base offset, ending with the active one. Empty only while opening.
    pub(crate) segments: Vec<Segment>,
    pub(crate) log_start: Offset,
    pub(crate) high_watermark: Offset,
    /// The end of the offsets that have been assigned.
    pub(crate) log_end: Offset,
    /// The end of the data written to a segment or a write-ahead log (`wal/held.rs`).
    pub(crate) written: Offset,
    /// The end of the data that the device has reported as synced.
    pub(crate) durable: Offset,
    pub(crate) appender: Appender,
    pub(crate) sync: SyncPass,
    pub(crate) cover: Cover,
    pub(crate) reader: Reader,
    pub(crate) janitor: Janitor,
    pub(crate) compaction: Option<Box<Compaction>>,
    /// The offset below which the log is compacted, from the checkpoint or the last compaction.
    pub(crate) cleaned_to: Offset,
    /// See [`Log::superseding_end`].
    pub(crate) mapped_to: Offset,
    /// The offset from which compaction keeps tombstones. See [`Log::keep_tombstones_from`].
    pub(crate) tombstones_kept_from: Offset,
    /// The producer state as of `log_end`, including unwritten batches.
    pub(crate) producers: ProducerState,
    pub(crate) aborted: AbortedTxns,
    pub(crate) epochs: LeaderEpochs,
    /// Whether [`Log::begin_epoch`] started the current epoch, which is then kept without records.
    pub(crate) is_elected: bool,
    /// Whether the epochs changed since their file was written.
    pub(crate) is_epochs_dirty: bool,
    /// The newest offset at which producer state is stored. A snapshot that is still being written
    /// does not count.
    pub(crate) producers_stored: Offset,
    /// Whether the newest producer snapshot failed and must be retried.
    pub(crate) snapshot_retry: SnapshotRetry,
    /// The offset of the newest producer snapshot that is not at a segment's base offset.
    pub(crate) loose_snapshot: Option<Offset>,
    /// A snapshot that was written in place of a segment's own, which failed. It stays as long as its
    /// segment, because a truncation removes all later snapshots.
    pub(crate) substitute_snapshot: Option<Offset>,
    /// A pending truncation, which starts once no operation is in flight.
    pub(crate) cutting: Option<Cutting>,
    pub(crate) moving: Moving,
    /// Whether an fsync failed, which the next recovery must know.
    pub(crate) has_sync_failed: bool,
    /// Whether `partition.metadata` waits for [`Log::store_topic_id`].
    pub(crate) is_topic_id_deferred: bool,
    /// Whether anything was appended since the log was opened.
    pub(crate) is_touched: bool,
    /// The time of the last request, used to close the files of an idle log.
    pub(crate) last_activity: Mono,
    /// A counter of reads, used to find the least recently used segment.
    pub(crate) ticks: u32,
    /// How often the log was reopened, which may put other bytes at the same positions.
    pub(crate) generation: u32,
}

/// The lifecycle phase of a log. The module documentation shows the transitions.
#[derive(Debug)]
pub(crate) enum Phase {
    Opening(Box<Recovery>),
    Running,
    Closing,
    Closed,
    Failed,
    Deleting,
    Deleted,
}

/// The progress of a move to another log directory. See `relocation.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moving {
    No,
    /// Compaction is suspended.
    Copying,
    /// Writes are suspended too.
    Paused,
}

/// The retry state of a producer snapshot. On a full disk, segments are deleted without the
/// snapshot, but only after one retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotRetry {
    /// The last snapshot was written.
    None,
    /// The last snapshot failed, and is retried before segments are deleted.
    Due,
    /// The retry is in flight, and segment deletion waits for it.
    InFlight,
}

impl Log {
    /// Creates a new partition log, including its directory.
    ///
    /// - Appends are accepted immediately, and queued until the directory and first segment exist.
    /// - A directory that already holds records causes [`LogEvent::Fatal`]. It must be opened
    ///   instead.
    pub fn create<M>(spec: LogSpec, now: Now, ops: &mut Vec<Op<M>>) -> Self {
        let mut log = Self::bare(spec, now);
        log.phase = Phase::Running;
        log.segments.push(Segment::empty(Offset(0), now.wall.0));
        log.appender.reset_tip(&log.segments);
        log.appender.is_directory_missing = true;
        log.make_directory(ops);
        log.events.push(LogEvent::Ready(Box::default()));
        log
    }

    /// Opens a partition log that may already exist. [`LogEvent::Ready`] follows.
    ///
    /// After a clean shutdown with a checkpoint, the directory is listed but no file is opened.
    /// Otherwise the end of the log is recovered from its files (see `recovery.rs`).
    pub fn open<M>(spec: LogSpec, opening: Opening, now: Now, ops: &mut Vec<Op<M>>) -> Self {
        let mut log = Self::bare(spec, now);
        let previous =
            Previous { inventory: opening.inventory(log.appender.contract), ..Previous::default() };
        log.begin_recovery(opening, previous, ops);
        log
    }

    fn bare(spec: LogSpec, now: Now) -> Self {
        Self {
            phase: Phase::Running,
            wires: Wires { owner: spec.owner, seq: 0, pending: Vec::new() },
            events: Vec::new(),
            // Most logs have only one segment.
            segments: Vec::with_capacity(1),
            log_start: Offset(0),
            high_watermark: Offset(0),
            log_end: Offset(0),
            written: Offset(0),
            durable: Offset(0),
            appender: Appender::new(&spec.config),
            sync: SyncPass::default(),
            cover: Cover::default(),
            reader: Reader::default(),
            janitor: Janitor::default(),
            compaction: None,
            cleaned_to: Offset(0),
            mapped_to: Offset(0),
            tombstones_kept_from: Offset(i64::MAX),
            producers: ProducerState::default(),
            aborted: AbortedTxns::none(),
            epochs: LeaderEpochs::new(),
            is_elected: false,
            is_epochs_dirty: false,
            producers_stored: Offset(0),
            snapshot_retry: SnapshotRetry::None,
            loose_snapshot: None,
            substitute_snapshot: None,
            cutting: None,
            moving: Moving::No,
            has_sync_failed: false,
            is_topic_id_deferred: false,
            is_touched: false,
            last_activity: now.mono,
            ticks: 0,
            generation: 0,
            spec,
        }
    }

    /// Returns the duration of the last sync pass in nanoseconds, once per pass.
    pub const fn take_sync_ns(&mut self) -> Option<u64> {
        self.sync.take_took()
    }

    /// Replaces the configuration. It applies from the next append and the next retention check.
    pub fn update_config(&mut self, config: Arc<LogConfig>) {
        let is_tier_gone =
            self.spec.config.tier.is_some_and(|old| config.tier.is_none_or(|new| new.id != old.id));
        if is_tier_gone && self.is_running() {
            self.log_start = self.local_start_offset();
            self.events.push(LogEvent::LogStartAdvanced);
        }
        self.appender.on_config(&config);
        self.spec.config = config;
        if !self.wants_wal() {
            self.request_sync(self.log_end);
        }
    }

    /// Emits an `Exhausted` event if `error` reports a lack of file descriptors or memory.
    pub(crate) fn note_exhausted(&mut self, what: &'static str, error: IoError) {
        if is_exhausted(error) {
            self.events.push(LogEvent::Exhausted { what, error });
        }
    }

    /// Puts the log into the failed state permanently, and fails all pending work.
    pub fn fail(&mut self, reason: String) {
        if matches!(self.phase, Phase::Failed | Phase::Deleting | Phase::Deleted) {
            return;
        }
        if matches!(self.phase, Phase::Opening(_)) {
            // Recovery may have set only some offsets. Reset them so that their invariants hold.
            let start = self.log_start;
            (self.high_watermark, self.written, self.log_end) = (start, start, start);
            self.durable = self.durable.min(start);
        }
        self.phase = Phase::Failed;
        self.drop_compaction();
        self.abandon_appends(AppendError::Failed);
        self.fail_jobs();
        self.events.push(LogEvent::Fatal { reason });
    }

    /// Returns the log start offset, which is the smallest offset that can be read.
    pub const fn log_start_offset(&self) -> Offset {
        self.log_start
    }

    /// Returns the smallest offset that is on the disk. Only a tiered log starts before it.
    pub fn local_start_offset(&self) -> Offset {
        self.segments.first().map_or(self.log_start, |first| first.base_offset.max(self.log_start))
    }

    /// Returns the offset that the next record will get. Offsets from `written` to here are in
    /// flight.
    pub const fn log_end_offset(&self) -> Offset {
        self.log_end
    }

    /// Returns the end offset of the data that has been written to the kernel.
    pub const fn written_offset(&self) -> Offset {
        self.written
    }

    /// Returns the end offset of the data that has been synced in the log's own segments.
    pub const fn durable_offset(&self) -> Offset {
        self.durable
    }

    /// Returns the end offset of the data that satisfies the topic's durability contract.
    pub fn committed_offset(&self) -> Offset {
        match self.appender.contract {
            Durability::PageCache if self.is_sync_demanded() => {
                self.safe_offset().max(self.cover.demanded.start).max(self.log_start)
            }
            Durability::PageCache => self.written,
            Durability::GroupCommit | Durability::EveryBatch => {
                self.safe_offset().max(self.log_start)
            }
        }
    }

    /// Returns the high watermark, below which consumers may read.
    pub const fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Advances the high watermark to `offset`, which must be a batch boundary. The watermark never
    /// decreases and never exceeds the committed offset.
    pub fn set_high_watermark(&mut self, offset: Offset) {
        let bounded = offset.min(self.committed_offset());
        if bounded > self.high_watermark {
            self.high_watermark = bounded;
        }
        self.producers.on_high_watermark(self.high_watermark);
        self.check();
    }

    /// Sets the leader epoch for future appends. It panics if the epoch decreases.
    pub fn become_leader(&mut self, epoch: LeaderEpoch) {
        assert!(epoch >= self.spec.leader_epoch, "leader epochs grow: {epoch}");
        self.is_elected &= epoch == self.spec.leader_epoch;
        self.spec.leader_epoch = epoch;
    }

    /// Returns the log's identity, location and configuration.
    pub const fn spec(&self) -> &LogSpec {
        &self.spec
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
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Returns the number of segments, including the active one.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Returns the number of open segment files, which is zero for an idle log.
    pub fn open_file_count(&self) -> usize {
        let open = |segment: &&Segment| segment.file.get().is_some();
        self.segments.iter().filter(open).count() + usize::from(self.appender.has_next_file())
    }

    /// Estimates the log's heap memory in bytes, excluding the struct itself.
    pub fn memory_bytes(&self) -> usize {
        let indexes: usize = self
            .segments
            .iter()
            .map(|segment| segment.offsets.memory_bytes() + segment.times.memory_bytes())
            .sum();
        indexes
            + self.segments.capacity() * size_of::<Segment>()
            + self.appender.memory_bytes()
            + self.cover.held.bytes.capacity()
            + self.reader.memory_bytes()
            + self.spec.dir.capacity()
    }

    pub(crate) fn active(&self) -> &Segment {
        self.segments.last().expect("a running log has an active segment")
    }

    pub(crate) fn active_mut(&mut self) -> &mut Segment {
        self.segments.last_mut().expect("a running log has an active segment")
    }

    /// Returns the segment with this base offset, if it still exists.
    pub(crate) fn segment_mut(&mut self, base: Offset) -> Option<&mut Segment> {
        let index =
            self.segments.binary_search_by_key(&base, |segment| segment.base_offset).ok()?;
        self.segments.get_mut(index)
    }

    /// Returns the index of the last segment that starts at or before `offset`.
    pub(crate) fn segment_index_of(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.base_offset <= offset).saturating_sub(1)
    }

    /// Returns the end offset of segment `index`: the next segment's base, or the written end.
    pub(crate) fn segment_end(&self, index: usize) -> Offset {
        self.segments.get(index + 1).map_or(self.written, |next| next.base_offset)
    }

    /// Starts opening a segment's file, unless it is open or being opened.
    pub(crate) fn open_segment<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) {
        let is_active = index + 1 == self.segments.len();
        let segment = &mut self.segments[index];
        if !matches!(segment.file, LazyFile::Closed) {
            return;
        }
        segment.file = LazyFile::Opening;
        let mode = if is_active && segment.bytes == 0 {
            millrace_io::OpenMode::Create
        } else if is_active {
            millrace_io::OpenMode::ReadWrite
        } else {
            millrace_io::OpenMode::Read
        };
        let path = segment.path(&self.spec.dir, crate::segment::LOG_SUFFIX);
        let base = segment.base_offset;
        let token = self.wires.token(Pending::SegmentOpened { base });
        ops.push(Op::Open { token, path, mode });
    }

    /// Checks the cheap invariants. It runs after every change of an offset.
    pub(crate) fn check(&self) {
        // A log may fail or be deleted while it is being reopened.
        if matches!(
            self.phase,
            Phase::Opening(_) | Phase::Failed | Phase::Deleting | Phase::Deleted
        ) {
            return;
        }
        assert!(
            self.log_start <= self.high_watermark,
            "log start {} above the high watermark {}",
            self.log_start,
            self.high_watermark
        );
        assert!(
            self.high_watermark <= self.written,
            "high watermark {} above the written end {}",
            self.high_watermark,
            self.written
        );
        assert!(
            self.written <= self.log_end,
            "written end {} above the log end {}",
            self.written,
            self.log_end
        );
        assert!(
            self.durable <= self.written,
            "durable end {} above the written end {}",
            self.durable,
            self.written
        );
    }

    /// Checks all invariants, however expensive. Tests and the simulator call it after every step.
    pub fn verify(&self) {
        if matches!(self.phase, Phase::Opening(_)) {
            return;
        }
        self.check();
        let bases = self.segments.iter().map(|segment| segment.base_offset);
        assert!(bases.is_sorted_by(|a, b| a < b), "segments ascend");
        if let Some(first) = self.segments.first().filter(|_| self.spec.config.tier.is_none()) {
            assert!(
                first.base_offset <= self.log_start || self.segments.len() == 1,
                "log start {} lies below the first segment {}",
                self.log_start,
                first.base_offset
            );
        }
        for segment in &self.segments {
            assert!(segment.synced_bytes <= segment.bytes, "synced more than written");
        }
        self.verify_appends();
        self.verify_recent();
        self.producers.verify();
        self.epochs.verify();
        self.verify_compaction();
    }
}
