//! One partition's log: the state machine that the other files of this crate are parts of.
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
//! Calls take what is asked, emit [`Op`]s, and say what came of it in [`LogEvent`]s; nothing here
//! blocks, reads a clock or logs. Callers keep two rules:
//! - completions whose token carries this log's owner come to [`Log::on_completion`], all of them,
//!   until `Closed`, `Deleted` or the end of the process;
//! - a turn that called [`Log::append`] ends with [`Log::end_turn`]; after any other call that has
//!   no `events` argument, [`Log::take_events`] tells what happened.
//!
//! Offsets always satisfy
//! `log_start <= high_watermark <= committed <= written <= log_end` and `durable <= written`.
//!
//! The files of this crate import each other in one direction (a test of the workspace sees to that):
//!
//! ```text
//!  formats: batch, record, compression, index, segment, checkpoint_file, leader_epoch, producer_state …
//!     ▲
//!  what the parts keep: append/queue, sync/pass, read/{jobs,request}, recovery/state, compaction/state …
//!     ▲                 wires (what is under way), event (what is told)
//!  log: all of that together, and its offsets
//!     ▲
//!  the parts, each of them methods of [`Log`]: append, roll, folder, sync, read, cold, recovery,
//!     ▲                                        retention, compaction, idle, close
//!  turn: completions and time in, each part has its say
//! ```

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
use crate::recovery::report::RecoveryReport;
use crate::recovery::state::Cutting;
use crate::recovery::state::{Opening, Recovery};
use crate::retention::janitor::Janitor;
use crate::segment::{LazyFile, Segment};
use crate::sync::pass::{Cover, SyncPass};
use crate::txn_index::AbortedTxns;
use crate::wires::{Pending, Wires, is_exhausted};
use crate::{LeaderEpoch, Offset};

/// Which partition, where, and how.
#[derive(Clone, Debug)]
pub struct LogSpec {
    /// `Token.owner` of all its ops.
    pub owner: u32,
    /// `<log.dir>/<topic>-<partition>`.
    pub dir: PathBuf,
    /// Goes into `partition.metadata`.
    pub topic_id: Uuid,
    /// Shared by the partitions of the topic.
    pub config: Arc<LogConfig>,
    /// Stamped into what is appended.
    pub leader_epoch: LeaderEpoch,
}

/// One partition's log. See the file's head.
#[derive(Debug)]
#[allow(clippy::struct_field_names, reason = "log_start and log_end are Kafka's words")]
pub struct Log {
    pub(crate) spec: LogSpec,
    pub(crate) phase: Phase,
    pub(crate) wires: Wires,
    pub(crate) events: Vec<LogEvent>,
    /// Ascending by base offset; the last one is active. Empty only while opening.
    pub(crate) segments: Vec<Segment>,
    pub(crate) log_start: Offset,
    pub(crate) high_watermark: Offset,
    /// Assigned.
    pub(crate) log_end: Offset,
    /// In the page cache: of the segments, or of a write-ahead log (`wal/held.rs`).
    pub(crate) written: Offset,
    /// On the device, as far as it tells the truth.
    pub(crate) durable: Offset,
    pub(crate) appender: Appender,
    pub(crate) sync: SyncPass,
    pub(crate) cover: Cover,
    pub(crate) reader: Reader,
    pub(crate) janitor: Janitor,
    pub(crate) compaction: Option<Box<Compaction>>,
    /// Everything below was compacted, as far as was told or done.
    pub(crate) cleaned_to: Offset,
    /// See [`Log::keep_tombstones_from`].
    pub(crate) tombstones_kept_from: Offset,
    /// As of the assigned end.
    pub(crate) producers: ProducerState,
    pub(crate) aborted: AbortedTxns,
    pub(crate) epochs: LeaderEpochs,
    /// It leads by [`Log::begin_epoch`]: its epoch stays known without a record.
    pub(crate) is_elected: bool,
    /// The epochs changed since they were written down.
    pub(crate) is_epochs_dirty: bool,
    /// The newest offset at which the producers' state is stored somewhere; while a snapshot is
    /// being written, the one before it.
    pub(crate) producers_stored: Offset,
    /// Whether the newest snapshot could not be written, and what is done about it.
    pub(crate) snapshot_retry: SnapshotRetry,
    /// The newest snapshot that belongs to no segment's start.
    pub(crate) loose_snapshot: Option<Offset>,
    /// How it is to go on, once nothing is under way.
    pub(crate) cutting: Option<Cutting>,
    /// A sync failed: the next opening is to be told.
    pub(crate) has_sync_failed: bool,
    /// Something was appended since it was opened.
    pub(crate) is_touched: bool,
    /// The last time anything was asked of it, for closing files when idle.
    pub(crate) last_activity: Mono,
    /// Counts readings, to find the least recently used segment.
    pub(crate) ticks: u32,
}

/// Where the log stands; the table is in the file's head.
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

/// What becomes of a producer snapshot that could not be written: segments go without it on a full
/// disk, but not before it was tried once more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotRetry {
    /// It was written.
    None,
    /// It was not, and is tried again before segments go.
    Due,
    /// It is being tried; segments wait.
    InFlight,
}

impl Log {
    /// Makes a partition's log that does not exist yet, folder included.
    ///
    /// - Appends are taken at once and gather until the folder and the first file are there.
    /// - A folder that already holds records is [`LogEvent::Fatal`]: open that one.
    pub fn create<M>(spec: LogSpec, now: Now, ops: &mut Vec<Op<M>>) -> Self {
        let mut log = Self::bare(spec, now);
        log.phase = Phase::Running;
        log.segments.push(Segment::empty(Offset(0), now.wall.0));
        log.appender.reset_tip(&log.segments);
        log.appender.is_directory_missing = true;
        log.make_directory(ops);
        log.events.push(LogEvent::Ready(RecoveryReport::default()));
        log
    }

    /// Opens a partition's log that may exist.
    ///
    /// - After a clean stop with a checkpoint the folder is listed, and no file is opened.
    /// - Otherwise the end of the log is recovered from its folder; see `recovery.rs`.
    /// - [`LogEvent::Ready`] follows.
    pub fn open<M>(spec: LogSpec, opening: Opening, now: Now, ops: &mut Vec<Op<M>>) -> Self {
        let mut log = Self::bare(spec, now);
        match opening.replay_error {
            None => log.begin_recovery(opening, ops),
            Some(error) => log.fail(format!(
                "what a write-ahead log has of {} cannot be written there, and is kept for the next start: \
                 {error}",
                log.spec.dir.display()
            )),
        }
        log
    }

    fn bare(spec: LogSpec, now: Now) -> Self {
        Self {
            phase: Phase::Running,
            wires: Wires { owner: spec.owner, seq: 0, pending: Vec::new() },
            events: Vec::new(),
            // Most logs have one.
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
            tombstones_kept_from: Offset(i64::MAX),
            producers: ProducerState::default(),
            aborted: AbortedTxns::none(),
            epochs: LeaderEpochs::new(),
            is_elected: false,
            is_epochs_dirty: false,
            producers_stored: Offset(0),
            snapshot_retry: SnapshotRetry::None,
            loose_snapshot: None,
            cutting: None,
            has_sync_failed: false,
            is_touched: false,
            last_activity: now.mono,
            ticks: 0,
            spec,
        }
    }

    /// How long the last round of syncs took, ns; once for each round.
    pub const fn take_sync_ns(&mut self) -> Option<u64> {
        self.sync.take_took()
    }

    /// Takes a new configuration; it counts from the next append and the next retention pass.
    pub fn update_config(&mut self, config: Arc<LogConfig>) {
        self.appender.on_config(&config);
        self.spec.config = config;
        if !self.wants_wal() {
            self.request_sync(self.log_end);
        }
    }

    /// Tells that something waits for descriptors or memory, if that is what `error` is.
    pub(crate) fn note_exhausted(&mut self, what: &'static str, error: IoError) {
        if is_exhausted(error) {
            self.events.push(LogEvent::Exhausted { what, error });
        }
    }

    /// Ends the log for good: everything that waits is told so.
    pub(crate) fn fail(&mut self, reason: String) {
        if matches!(self.phase, Phase::Failed | Phase::Deleting | Phase::Deleted) {
            return;
        }
        if matches!(self.phase, Phase::Opening(_)) {
            // Recovery had set some of the offsets. Nothing is served, but they are to be in order.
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

    /// Where the log starts: the smallest offset that can be read.
    pub const fn log_start_offset(&self) -> Offset {
        self.log_start
    }

    /// The offset the next record gets. What lies between `written` and here is in flight.
    pub const fn log_end_offset(&self) -> Offset {
        self.log_end
    }

    /// End of what the kernel has.
    pub const fn written_offset(&self) -> Offset {
        self.written
    }

    /// End of what was synced in its own files.
    pub const fn durable_offset(&self) -> Offset {
        self.durable
    }

    /// End of what counts as appended under the topic's contract.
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

    /// End of what consumers may read, as last set.
    pub const fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Moves the high watermark. It never moves back and never beyond what is committed; it lies
    /// where a batch ends.
    pub fn set_high_watermark(&mut self, offset: Offset) {
        let bounded = offset.min(self.committed_offset());
        if bounded > self.high_watermark {
            self.high_watermark = bounded;
        }
        self.producers.on_high_watermark(self.high_watermark);
        self.check();
    }

    /// The leader epoch that is stamped from now on; never smaller than before.
    pub fn become_leader(&mut self, epoch: LeaderEpoch) {
        assert!(epoch >= self.spec.leader_epoch, "leader epochs grow: {epoch}");
        self.is_elected &= epoch == self.spec.leader_epoch;
        self.spec.leader_epoch = epoch;
    }

    /// The partition's specification.
    pub const fn spec(&self) -> &LogSpec {
        &self.spec
    }

    /// True once `Ready` was told and until it stops.
    pub const fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    /// Whether it failed, or was closed before it was open: its folder is not as a clean stop leaves it.
    pub const fn has_failed(&self) -> bool {
        matches!(self.phase, Phase::Failed)
    }

    /// Bytes of all segments.
    pub fn size_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Segments, the active one included.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Files open. Zero for a log that nobody uses.
    pub fn open_file_count(&self) -> usize {
        let open = |segment: &&Segment| segment.file.get().is_some();
        self.segments.iter().filter(open).count() + usize::from(self.appender.has_next_file())
    }

    /// Memory of this log on the heap, bytes, roughly; the struct itself comes on top.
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

    /// The segment of that base offset, if it is still there.
    pub(crate) fn segment_mut(&mut self, base: Offset) -> Option<&mut Segment> {
        let index =
            self.segments.binary_search_by_key(&base, |segment| segment.base_offset).ok()?;
        self.segments.get_mut(index)
    }

    /// The segment that holds `offset` if any does: the last one that starts at or before it.
    pub(crate) fn segment_index_of(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.base_offset <= offset).saturating_sub(1)
    }

    /// The end of segment `index`: the base of the next, or the written end.
    pub(crate) fn segment_end(&self, index: usize) -> Offset {
        self.segments.get(index + 1).map_or(self.written, |next| next.base_offset)
    }

    /// Asks for a segment's file, unless that was asked already.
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

    /// The invariants that cost nothing; after everything that moves an offset.
    pub(crate) fn check(&self) {
        // A log may fail, or be deleted, in the middle of being opened anew.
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

    /// Everything that must hold, at any cost. For tests and the simulator, after every step.
    pub fn verify(&self) {
        if matches!(self.phase, Phase::Opening(_)) {
            return;
        }
        self.check();
        let bases = self.segments.iter().map(|segment| segment.base_offset);
        assert!(bases.is_sorted_by(|a, b| a < b), "segments ascend");
        if let Some(first) = self.segments.first() {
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
