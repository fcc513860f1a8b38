//! Compresses the closed segments of a shard, one at a time and each partition in turn.
//!
//! ```text
//! write, sync and read back ─▶ mark the log directory ─▶ is the segment unchanged? ─▶ replace it
//! ```
//!
//! [`millrace_blocks`] has the format and the I/O. This module decides what is compressed, and when.

mod marks;
mod survey;
mod uncompressed;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use millrace_blocks::Event;
use millrace_blocks::compress::{CompressError, Compressed, Job};
use millrace_blocks::marker::MarkError;
use millrace_engine::scrub::SegmentExtent;
use millrace_engine::segment::log_name;
use millrace_io::task::Tasks;
use millrace_io::{Completion, IoErrorKind, Mono};
use millrace_logging::target;
use tracing::{debug, info, warn};

use self::marks::Marks;
use self::uncompressed::Uncompressed;
use crate::context::{Context, MessageBatch, PartitionId, TokenOwner};
use crate::replicas::sizes::saved_bytes;
use crate::replicas::{Compression, Partition};
use crate::upkeep::integrity::damage::RETRY_MS_MAX;
use crate::upkeep::waits::Work;
use crate::upkeep::{Timer, UpkeepMut};

/// The intervals at which the partitions are checked, normally and while one is urgent.
const CHECK_MS: u64 = 1_000;
const URGENT_CHECK_MS: u64 = 50;
/// The pause while the budget has no room.
const SPACE_RETRY_MS: u64 = 1_000;
/// The pause after an I/O error, and while a segment is being repaired.
const RETRY_MS: u64 = 5_000;
/// The pause before a segment that could not be read or verified is tried again.
const DAMAGE_RETRY_MS: u64 = 300_000;
/// Compression has fallen behind if its backlog grows although it works for this long.
const TREND_MS: u64 = 30_000;

enum Outcome {
    Marked(usize, Result<bool, MarkError>),
    Written(Result<Compressed, CompressError>),
}

#[derive(Debug)]
struct Active {
    id: PartitionId,
    job: Arc<Job>,
    /// The result, until its replacement of the segment can begin.
    written: Option<Compressed>,
}

#[derive(Debug)]
pub(super) struct Compressor {
    /// The partitions that compress their segments, or have compressed ones.
    partitions: BTreeSet<PartitionId>,
    /// The state of those that compress them.
    uncompressed: BTreeMap<PartitionId, Uncompressed>,
    previous: Option<PartitionId>,
    active: Option<Active>,
    marks: Marks,
    tasks: Tasks<Outcome>,
    /// A time since which there has always been a backlog, and its size then.
    trend_start: (Mono, u64),
    is_behind: bool,
    /// Whether an urgent segment waits, so that the active job must not wait for idle time either.
    has_urgent_segment: bool,
    deadline: Option<Mono>,
}

/// A segment whose compression is due, with the time of its last write.
type Candidate = (PartitionId, SegmentExtent, i64);

impl Compressor {
    pub(super) fn new() -> Self {
        Self {
            partitions: BTreeSet::new(),
            uncompressed: BTreeMap::new(),
            previous: None,
            active: None,
            marks: Marks::default(),
            tasks: Tasks::new(TokenOwner::Compressor.id()),
            trend_start: (Mono(0), 0),
            is_behind: false,
            has_urgent_segment: false,
            deadline: None,
        }
    }

    /// Drops the state of a removed replica, whose successor may have segments that look the same.
    pub(super) fn forget(&mut self, id: PartitionId) {
        self.uncompressed.remove(&id);
        self.cancel(id);
    }

    fn cancel(&self, id: PartitionId) {
        if let Some(active) = self.active.as_ref().filter(|active| active.id == id) {
            active.job.cancel();
        }
    }

    /// Returns the length of a partition's closed segments that have not been tried yet.
    pub(super) fn backlog_bytes(&self, partition: &Partition) -> u64 {
        self.uncompressed.get(&partition.id).map_or(0, |state| state.backlog_bytes(&partition.log))
    }

    fn record_backlog(&mut self, cx: &Context, bytes: u64) {
        cx.counters.segment_compression_backlog_bytes.set(bytes);

        let (since, earlier_bytes) = self.trend_start;
        let has_lasted = bytes > 0 && earlier_bytes > 0;
        if has_lasted && cx.now.mono < since.plus_ms(TREND_MS) {
            return;
        }

        let is_behind = has_lasted && bytes > earlier_bytes;
        if is_behind && !self.is_behind {
            info!(
                target: target::STORAGE,
                backlog_bytes = bytes,
                "segment compression has fallen behind, and no longer waits for idle time"
            );
        }
        self.is_behind = is_behind;
        self.trend_start = (cx.now.mono, bytes);
    }

    fn start(
        &mut self,
        cx: &Context,
        partition: &Partition,
        extent: SegmentExtent,
        written_ms: i64,
    ) {
        let budget =
            cx.disk_budgets.get(partition.log_dir).map(|budget| (Arc::clone(budget), cx.id));
        let job = Arc::new(Job::new(partition.log.spec().dir.clone(), extent, written_ms, budget));

        self.previous = Some(partition.id);
        self.active = Some(Active { id: partition.id, job: Arc::clone(&job), written: None });
        self.tasks.spawn(async move |io| Outcome::Written(job.run(&io).await));
    }
}

impl UpkeepMut<'_> {
    /// Applies the topic's settings to a partition.
    pub(super) fn configure_compression(&mut self, cx: &mut Context, id: PartitionId) {
        let Some(partition) = self.replicas.partitions_mut().get_mut(id) else { return };
        let info = cx.topics.by_id(&cx.setup, &cx.image, id.topic);

        let compressor = &mut self.state.compressor;
        if let Some(info) = info
            && let Some(lag_ms) = info.compression_lag_ms
        {
            let state = compressor.uncompressed.entry(id).or_default();
            state.lag_ms = lag_ms;
            state.closes_early = info.closes_early;
            partition.findings.compression = state.progress(&partition.log);
        } else {
            compressor.uncompressed.remove(&id);
            partition.findings.compression = Compression::Off;
        }

        if compressor.uncompressed.contains_key(&id) || saved_bytes(cx, &partition.log) > 0 {
            self.state.compressor.partitions.insert(id);
            self.check_compression_within(cx, URGENT_CHECK_MS);
        }
    }

    /// Handles a log that has been opened or truncated, whose segments may only look the same.
    pub(super) fn restart_compression(&mut self, cx: &mut Context, id: PartitionId) {
        self.state.compressor.cancel(id);
        if let Some(partition) = self.replicas.partitions().get(id)
            && let Some(state) = self.state.compressor.uncompressed.get_mut(&id)
        {
            state.on_truncated(partition.log.log_end_offset());
        }
        self.configure_compression(cx, id);
    }

    /// Marks the destination of a move that may bring compressed segments. Returns whether the move
    /// must wait for that. After an error it continues, so that it can fail or be cancelled.
    pub(super) fn awaits_compression_mark(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        dir: usize,
    ) -> bool {
        let has_compressed = self.replicas.partitions().get(id).is_some_and(|partition| {
            saved_bytes(cx, &partition.log) > 0
                || cx.segment_files.is_changing(&partition.log.spec().dir)
        });
        let Compressor { marks, tasks, .. } = &mut self.state.compressor;
        if !has_compressed || !cx.is_serving() || marks.ensure(cx, tasks, dir) {
            return false;
        }

        self.run_compression(cx);
        self.state.compressor.marks.failed_until(cx.now.mono, dir).is_none()
    }

    /// Checks the partitions as soon as that takes no noticeable part of the shard's time.
    pub(super) fn check_compression_soon(&mut self, cx: &Context) {
        self.check_compression_within(cx, 1 + self.state.compressor.partitions.len() as u64 / 50);
    }

    fn check_compression_within(&mut self, cx: &Context, ms: u64) {
        let deadline = cx.now.mono.plus_ms(ms);
        if self.state.compressor.deadline.is_none_or(|current| deadline < current) {
            self.state.deadlines.reset(
                &mut self.state.compressor.deadline,
                Some(deadline),
                Timer::Compression,
            );
        }
    }

    pub(super) fn on_compression_due(&mut self, cx: &mut Context) {
        self.state.compressor.deadline = None;
        if cx.is_serving()
            && let Some((id, extent, written_ms)) = self.survey_compression(cx)
            && self.state.compressor.active.is_none()
            && let Some(partition) = self.replicas.partitions().get(id)
        {
            self.state.compressor.start(cx, partition, extent, written_ms);
        }

        self.run_compression(cx);
        if !self.state.compressor.partitions.is_empty() && !cx.is_stopping() {
            self.check_compression_within(cx, CHECK_MS);
        }
    }

    pub(crate) fn on_compression_completion(
        &mut self,
        cx: &mut Context,
        completion: Completion<MessageBatch>,
    ) {
        self.state.compressor.tasks.on_completion(completion);
        self.run_compression(cx);
    }

    fn run_compression(&mut self, cx: &mut Context) {
        loop {
            self.supervise_compression(cx);
            match self.state.compressor.tasks.run(cx.now, &mut cx.ops) {
                Some(Outcome::Marked(dir, result)) => {
                    self.state.compressor.marks.on_marked(cx, dir, result);
                    self.check_compression_within(cx, 1);
                }
                Some(Outcome::Written(Ok(compressed))) => {
                    let active = self.state.compressor.active.as_mut().expect("a job has a record");
                    active.written = Some(compressed);
                }
                Some(Outcome::Written(Err(error))) => self.end_compression(cx, Err(error)),
                None => return,
            }
        }
    }

    /// Cancels the job if its segment has changed, and otherwise puts its result in place.
    fn supervise_compression(&mut self, cx: &mut Context) {
        let compressor = &mut self.state.compressor;
        let Some(Active { id, job, written }) = &mut compressor.active else { return };

        let unchanged = self.replicas.partitions().get(*id).filter(|partition| {
            partition.is_open()
                && partition.log.spec().dir == job.dir()
                && partition.log.settled_since_ms(job.extent()).is_some()
                && !self.state.scrubber.damaged().contains((*id, job.extent().base))
                && compressor.marks.failed_until(cx.now.mono, partition.log_dir).is_none()
        });
        match unchanged.zip(compressor.uncompressed.get(id)) {
            Some((partition, state)) if cx.is_serving() => {
                let is_awaited = compressor.is_behind || compressor.has_urgent_segment;
                job.set_urgent(is_awaited || state.is_urgent(cx, partition));
            }
            Some(_) | None => job.cancel(),
        }

        let Some(compressed) = written.take() else { return };
        let Some(partition) = (if job.is_cancelled() { None } else { unchanged }) else {
            let job = Arc::clone(job);
            compressor.tasks.spawn(async move |io| {
                job.discard(&io).await;
                Outcome::Written(Err(CompressError::Cancelled))
            });
            return;
        };

        let is_marked = compressor.marks.ensure(cx, &mut compressor.tasks, partition.log_dir);
        if !is_marked || !cx.segment_files.replace(job.dir(), compressed) {
            *written = Some(compressed);
            self.check_compression_within(cx, URGENT_CHECK_MS);
        }
    }

    fn end_compression(&mut self, cx: &Context, result: Result<(), CompressError>) {
        let Active { id, job, .. } =
            self.state.compressor.active.take().expect("a job has a record");
        self.check_compression_within(cx, 1);
        self.replicas.mark_sizes_outdated();
        cx.counters.segment_compressions.add(result.is_ok().into());

        let partition = self.replicas.partitions_mut().get_mut(id);
        let Some(partition) = partition.filter(|partition| partition.is_open()) else { return };
        let name = partition.name();
        let extent = job.extent();
        let file = log_name(extent.base);
        let (Some(state), false) =
            (self.state.compressor.uncompressed.get_mut(&id), job.is_cancelled())
        else {
            return;
        };

        let (error, is_new) = match result {
            Ok(()) => {
                debug!(target: target::STORAGE, partition = name, "compressed segment {file}");
                partition.log.close_replaced_file(extent);
                self.state.waits.end(id, Work::Compression);
                return state.on_done(extent.base, extent.end);
            }
            Err(CompressError::Incompressible(end)) => {
                debug!(target: target::STORAGE, partition = name, "segment {file} does not compress");
                return state.on_done(extent.base, end.min(partition.log.high_watermark()));
            }
            Err(CompressError::NoRoom(shortfall)) => {
                state.on_no_space(extent, &partition.log);
                state.on_failed(cx.now.mono.plus_ms(SPACE_RETRY_MS));
                cx.counters.segment_compression_failures.add(1);
                return self.state.waits.record(
                    cx,
                    partition,
                    Work::Compression,
                    shortfall,
                    RETRY_MS,
                );
            }
            Err(error @ CompressError::Io(cause))
                if !matches!(cause.kind, IoErrorKind::Device | IoErrorKind::NotFound) =>
            {
                if cause.kind == IoErrorKind::NoSpace {
                    state.on_no_space(extent, &partition.log);
                }
                (error, state.on_failed(cx.now.mono.plus_ms(RETRY_MS)))
            }
            Err(error) => {
                state.postpone(extent, cx.now.mono.plus_ms(DAMAGE_RETRY_MS));
                self.scrubber().suspect_segment(cx, id, extent.base);
                (error, true)
            }
        };

        cx.counters.segment_compression_failures.add(1);
        if is_new {
            warn!(
                target: target::STORAGE,
                partition = name,
                "cannot compress segment {file} yet: {error}"
            );
        }
    }

    /// Handles an event of the layer that holds the compressed files.
    pub(crate) fn on_segment_event(&mut self, cx: &mut Context, event: Event) {
        match event {
            Event::Replaced(result) => self.end_compression(cx, result.map_err(CompressError::Io)),
            Event::Restored { dir, base } => {
                self.replicas.mark_sizes_outdated();
                let Some(partition) = self.touch_directory(&dir) else { return };
                let id = partition.id;
                info!(
                    target: target::STORAGE,
                    partition = partition.name(),
                    "segment {} is no longer compressed, because it is being changed",
                    log_name(base)
                );
                if let Some(state) = self.state.compressor.uncompressed.get_mut(&id) {
                    state.on_restored(base, cx.now.mono.plus_ms(RETRY_MS));
                }
            }
            Event::NoRoom { dir, shortfall } => {
                let mut partitions = self.replicas.partitions().iter();
                if let Some(partition) = partitions.find(|found| found.log.spec().dir == dir) {
                    self.state.waits.record(cx, partition, Work::Repair, shortfall, RETRY_MS_MAX);
                }
            }
            Event::SetAside(path) => warn!(
                target: target::STORAGE,
                "{} differs from the other file of its segment, which is used instead; run \
                 `millrace log verify` before you delete it",
                path.display()
            ),
            Event::Undecided { dir, error } => {
                if let Some(partition) = self.touch_directory(&dir) {
                    partition.log.fail(format!("changing a compressed segment failed: {error}"));
                }
            }
        }
    }

    fn touch_directory(&mut self, dir: &Path) -> Option<&mut Partition> {
        let id =
            self.replicas.partitions().iter().find(|partition| partition.log.spec().dir == dir)?.id;
        self.replicas.partitions_mut().touch_id(id)
    }
}
