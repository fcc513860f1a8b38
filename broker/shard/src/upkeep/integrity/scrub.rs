//! The background scrub: verifies the checksums of a shard's segments, and repairs corrupt and
//! missing data.
//!
//! ```text
//!  open ─▶ read ─▶ verify ─▶ rest ─▶ read …
//!                    │ corrupt                                          ┌─▶ write ─▶ sync ─▶ rest
//!                    └─▶ fetch from an in-sync replica ─▶ read ─▶ compare
//!                              ▲                                        │ does not fit
//!                              └─────────── the next replica ◀──────────┘
//! ```
//!
//! One segment is worked on at a time, with one operation in flight. A pass visits all segments
//! once per `millrace.scrub.interval.ms`. A segment is verified ahead of the pass when it is
//! quarantined, a reader is stuck in it or its log cannot be compacted. One that cannot be repaired
//! is logged once and retried (`damage.rs`). A pass continues after a restart (`progress.rs`).

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use millrace_blocks::block::BLOCK_BYTES;
use millrace_collections::CollectTree as _;
use millrace_engine::scrub::{Boundary, CRC_MISMATCH, Damage, Repair, Scrub, SegmentExtent};
use millrace_engine::segment::{SKIP_SUFFIX, file_name, log_name};
use millrace_engine::{BatchIter, BatchView, Log, Offset, SpaceUse};
use millrace_io::deadlines::Deadlines;
use millrace_io::{Completion, Computed, FileRef, IoErrorKind, Mono, Op, OpenMode, Token, Work};
use millrace_logging::target;
use millrace_replication::BrokerId;
use tracing::{error, info};

use super::damage::{Attempt, DamagedSegments, RETRY_MS_MAX, Remedy, SegmentKey};
use super::progress::{Progress, ProgressFile};
use crate::context::{Context, MessageBatch, PartitionId, TokenOwner};
use crate::network::Network;
use crate::replicas::sizes::within_segment;
use crate::replicas::{Replicas, repair_sources};
use crate::upkeep::Timer;
use crate::upkeep::compaction::Compactions;
use crate::upkeep::integrity::repair::{begin_repair_fetch, end_repair_fetch};
use crate::upkeep::moves::Moves;
use crate::upkeep::waits::{self, Waits};

/// The longest delay before the first pass and between reads of the settings.
const RETRY_MS: u64 = 60_000;
/// How long a replica may take to connect and respond, ms.
const FETCH_TIMEOUT_MS: u64 = 15_000;
/// The scrub takes at most this share of a disk for which producers are waiting.
const SATURATED_PERCENT: u64 = 2;
const FILE_MISSING: &str = "the file is missing";
const IO_ERROR: &str = "an I/O error";

/// The scrub state of one shard.
#[derive(Debug, Default)]
pub(in crate::upkeep) struct Scrubber {
    deadline: Option<Mono>,
    job: Option<Job>,
    /// The partitions left in this pass, each with the offset to continue at.
    pass: VecDeque<(PartitionId, Offset)>,
    /// Where the pass was interrupted to verify a suspect segment.
    paused: Option<(PartitionId, Scrub)>,
    pass_started: Option<Mono>,
    progress: ProgressFile,
    /// Where the pass has continued after a restart.
    resumed: Option<(PartitionId, Boundary)>,
    /// Segments to verify first, by partition and base offset.
    suspects: BTreeSet<SegmentKey>,
    damaged: DamagedSegments,
}

/// The segment that is being verified.
#[derive(Debug)]
struct Job {
    id: PartitionId,
    scrub: Scrub,
    is_of_pass: bool,
    file: Option<FileRef>,
    /// The length of the file when it was opened for a repair.
    file_bytes: u64,
    step: Step,
    /// Replicas that were not tried yet for the current damage.
    sources: Vec<BrokerId>,
    /// The batches that the current replica has sent so far, and the offset after them.
    partial: Option<(Vec<u8>, Offset)>,
    /// The best result of the replicas that were tried.
    attempt: Attempt,
    /// How the file is opened for a repair.
    repair_mode: OpenMode,
    /// Whether the replica was removed. Its successor may have a segment that looks the same.
    is_cancelled: bool,
}

/// What a job waits for.
#[derive(Debug)]
enum Step {
    Throttled,
    Opening,
    Reading,
    Verifying,
    Fetching(BrokerId),
    OpeningToRepair(BrokerId, Bytes),
    ReadingToRepair(BrokerId, Bytes),
    Comparing(BrokerId),
    Writing(BrokerId, usize),
    Syncing(BrokerId, usize),
}

/// What a log line about a segment reports, which determines its level.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    Corruption,
    Repair,
}

impl Job {
    const fn new(id: PartitionId, scrub: Scrub) -> Self {
        Self {
            id,
            scrub,
            is_of_pass: false,
            file: None,
            file_bytes: 0,
            step: Step::Throttled,
            sources: Vec::new(),
            partial: None,
            attempt: Attempt::NoSource,
            repair_mode: OpenMode::ReadWrite,
            is_cancelled: false,
        }
    }

    const fn key(&self) -> SegmentKey {
        (self.id, self.scrub.segment().base)
    }

    /// Collects fetched batches until they cover a block, which can then be repaired without more space.
    /// A response ends with the source's segment. Returns `None` if another fetch is needed.
    fn complete_block(&mut self, fetched: &[u8]) -> Option<Bytes> {
        let (mut bytes, _) = self.partial.take().unwrap_or_default();
        let mut next = None;
        for batch in BatchIter::new(fetched).take_while(BatchView::has_valid_crc) {
            bytes.extend_from_slice(batch.bytes);
            next = Some(batch.header.next_offset());
        }

        match next {
            Some(next) if next < self.scrub.segment().end && bytes.len() < BLOCK_BYTES as usize => {
                self.partial = Some((bytes, next));
                None
            }
            Some(_) | None => Some(bytes.into()),
        }
    }

    /// Returns the first damaged offset that another replica can have.
    fn wanted(&self, log: &Log) -> Offset {
        self.scrub.boundary().offset.max(log.log_start_offset())
    }
}

const TOKEN: Token = TokenOwner::Scrub.token(0);

impl Scrubber {
    pub(in crate::upkeep) const fn damaged(&self) -> &DamagedSegments {
        &self.damaged
    }

    /// Drops the findings about a replica that is removed.
    pub(in crate::upkeep) fn forget(&mut self, cx: &Context, id: PartitionId) {
        self.paused.take_if(|(paused, _)| *paused == id);
        if let Some(job) = &mut self.job {
            job.is_cancelled |= job.id == id;
        }

        self.damaged.remove_partition(id);
        cx.counters.segments_corrupt.set(self.damaged.count());
    }

    /// Verifies a moved log's current segment again, because the open file is the old one.
    pub(in crate::upkeep) fn on_relocated(&mut self, id: PartitionId) {
        if let Some(job) = &mut self.job
            && job.id == id
        {
            job.is_cancelled = true;
            self.suspects.insert(job.key());
        }
    }
}

/// [`Scrubber`] with the logs and the parts that a repair affects, borrowed for one call.
pub(in crate::upkeep) struct ScrubberMut<'a> {
    pub state: &'a mut Scrubber,
    pub replicas: &'a mut Replicas,
    pub compactions: &'a mut Compactions,
    pub moves: &'a mut Moves,
    pub waits: &'a mut Waits,
    pub deadlines: &'a mut Deadlines<Timer>,
}

impl ScrubberMut<'_> {
    /// Schedules the next pass or repair.
    pub(in crate::upkeep) fn schedule(&mut self, cx: &Context) {
        let pass_ms = cx.settings.scrub_interval_ms.min(RETRY_MS);
        self.wake_in(cx, pass_ms.min(self.ms_to_urgent_job(cx)));
    }

    /// Returns the time until a suspect or a damaged segment must be verified.
    fn ms_to_urgent_job(&self, cx: &Context) -> u64 {
        if !is_scrub_on(cx) {
            return u64::MAX;
        }
        if !self.state.suspects.is_empty() {
            return 0;
        }
        let retry_at = self.state.damaged.next_retry();
        retry_at.map_or(u64::MAX, |retry_at| retry_at.since(cx.now.mono).div_ceil(1_000_000))
    }

    fn wake_in(&mut self, cx: &Context, ms: u64) {
        let deadline = cx.now.mono.plus_ms(ms.max(1));
        self.deadlines.reset(&mut self.state.deadline, Some(deadline), Timer::Scrub);
    }

    /// Queues the segment that holds `offset` for verification ahead of the pass.
    pub(in crate::upkeep) fn suspect_segment(
        &mut self,
        cx: &Context,
        id: PartitionId,
        offset: Offset,
    ) {
        let segment = self
            .replicas
            .partitions()
            .get(id)
            .filter(|partition| !partition.has_failed())
            .and_then(|partition| partition.log.extent_from(offset));
        let Some(segment) = segment else { return };

        self.state.suspects.insert((id, segment.base));
        if self.state.job.is_none() && cx.is_serving() {
            self.deadlines.reset(&mut self.state.deadline, Some(Mono(0)), Timer::Scrub);
        }
    }

    /// Retries a replica's repairs at once, because its ISR may have gained a source.
    pub(in crate::upkeep) fn retry_repairs(&mut self, cx: &Context, id: PartitionId) {
        let is_due = self.state.damaged.retry_unavailable(cx.now.mono, id);
        if is_due && self.state.job.is_none() && cx.is_serving() {
            self.wake_in(cx, 0);
        }
    }

    /// Queues all sealed segments of a log for verification ahead of the pass.
    pub(in crate::upkeep) fn suspect_log(&mut self, cx: &Context, id: PartitionId) {
        let mut offset = Offset(0);
        while let Some(segment) = self.extent_from(id, offset)
            && !segment.is_active
        {
            self.suspect_segment(cx, id, segment.base);
            offset = segment.end;
        }
    }

    fn extent_from(&self, id: PartitionId, offset: Offset) -> Option<SegmentExtent> {
        self.replicas.partitions().get(id)?.log.extent_from(offset)
    }

    /// Returns a job's log, unless its segment has changed or is gone.
    fn log_of(&self, job: &Job) -> Option<&Log> {
        let partition = self.replicas.partitions().get(job.id)?;
        let is_current = !partition.has_failed() && partition.log.has_extent(job.scrub.segment());
        (is_current && !job.is_cancelled).then_some(&partition.log)
    }

    /// Returns what original bytes of a job's segment take on the disk.
    fn stored_bytes(&self, cx: &Context, job: &Job, bytes: u64) -> u64 {
        let base = job.scrub.segment().base;
        self.log_of(job).map_or(bytes, |log| within_segment(cx, log, base, bytes))
    }

    /// Whether a job works on known damage. Readers wait for it, so the rate does not apply.
    fn is_repair(&self, job: &Job) -> bool {
        let base = job.scrub.segment().base;
        let is_quarantined = |log: &Log| log.quarantined_segments().any(|other| other == base);
        self.state.damaged.contains(job.key()) || self.log_of(job).is_some_and(is_quarantined)
    }

    /// Times out a repair's fetch, continues a throttled job, or starts the next job.
    pub(in crate::upkeep) fn on_timer(&mut self, cx: &mut Context, network: &mut Network) {
        self.state.deadline = None;
        if cx.is_stopping() {
            return;
        }

        let has_urgent = self.ms_to_urgent_job(cx) == 0;
        let scrubber = &mut *self.state;
        match scrubber.job.take() {
            Some(job @ Job { step: Step::Fetching(source), .. }) => {
                // The replica has not responded in time.
                end_repair_fetch(cx, network, source);
                return self.try_next_source(cx, network, job);
            }
            Some(job) if !matches!(job.step, Step::Throttled) => {
                // Its operation is in flight; the deadline was that of an earlier step.
                scrubber.job = Some(job);
                return;
            }
            Some(job) if job.is_of_pass && has_urgent && !job.is_cancelled => {
                scrubber.paused = Some((job.id, job.scrub));
            }
            job => scrubber.job = job,
        }

        if !is_scrub_on(cx) {
            self.state.job = None;
            return self.schedule(cx);
        }
        match self.state.job.take().or_else(|| self.next_job(cx)) {
            Some(job) => self.continue_job(cx, job),
            None => self.schedule(cx),
        }
    }

    /// Chooses a suspect, else a corrupt segment whose retry is due, else the pass's next segment.
    fn next_job(&mut self, cx: &mut Context) -> Option<Job> {
        while let Some((id, base)) = self.state.suspects.pop_first() {
            if let Some(segment) = self.extent_from(id, base) {
                return Some(Job::new(id, Scrub::new(segment)));
            }
        }
        if let Some((id, scrub)) = self.state.damaged.take_due(cx.now.mono) {
            return Some(Job::new(id, scrub));
        }

        let (id, scrub) = self.state.paused.take().or_else(|| self.next_of_pass(cx))?;
        Some(Job { is_of_pass: true, ..Job::new(id, scrub) })
    }

    /// Returns the next segment of the pass, and begins a new pass if one is due.
    fn next_of_pass(&mut self, cx: &mut Context) -> Option<(PartitionId, Scrub)> {
        let mut stored = None;
        if self.state.pass.is_empty() {
            let interval_ms = cx.settings.scrub_interval_ms;
            let next_pass = self.state.pass_started.map(|started| started.plus_ms(interval_ms));
            let is_due = next_pass.is_none_or(|next_pass| cx.now.mono >= next_pass);
            if !is_due
                || self.replicas.partitions().iter().next().is_none()
                || !self.state.progress.ensure_read(cx)
            {
                return None;
            }

            stored = self.state.progress.current();
            self.begin_pass(cx, stored);
        }

        while let Some((id, offset)) = self.state.pass.pop_front() {
            if let Some(segment) = self.extent_from(id, offset) {
                // The active segment grows, so the pass does not come back for its new batches.
                let next = if segment.is_active { Offset(i64::MAX) } else { segment.end };
                self.state.pass.push_front((id, next));
                let resumed = stored.and_then(|stored| self.resume(stored, id, segment));
                return Some((id, resumed.unwrap_or(Scrub::new(segment))));
            }
        }

        self.state.progress.end_pass(cx);
        cx.counters.scrub_passes.add(1);
        None
    }

    /// Queues the partitions of a pass, without what the previous process has verified.
    fn begin_pass(&mut self, cx: &Context, stored: Option<Progress>) {
        let ids: BTreeSet<_> =
            self.replicas.partitions().iter().map(|partition| partition.id).collect_tree();
        let start = |id| match stored {
            Some(stored) if id < stored.id => None,
            Some(stored) if id == stored.id => Some((id, stored.base)),
            Some(_) | None => Some((id, Offset(0))),
        };

        self.state.pass = ids.into_iter().filter_map(start).collect();
        self.state.pass_started = Some(cx.now.mono);
        self.replicas.partitions_mut().forget_follower_reads();
    }

    /// Continues within a segment, if the previous process stopped there.
    fn resume(
        &mut self,
        stored: Progress,
        id: PartitionId,
        segment: SegmentExtent,
    ) -> Option<Scrub> {
        let scrub = Scrub::at(segment, stored.boundary);
        let is_within = (stored.id, stored.base) == (id, segment.base)
            && stored.boundary.position <= segment.bytes;
        // Known damage counts as repaired once the scrub reaches the segment's end.
        if !is_within || self.is_repair(&Job::new(id, scrub)) {
            return None;
        }

        self.state.resumed = Some((id, stored.boundary));
        Some(scrub)
    }

    /// Opens the segment or reads its next piece, or ends the job.
    fn continue_job(&mut self, cx: &mut Context, mut job: Job) {
        let segment = job.scrub.segment();
        let Some(log) = self.log_of(&job) else {
            return self.drop_job(cx, &job);
        };

        let position = job.scrub.boundary().position;
        let length = job.scrub.read_bytes();
        if length == 0 {
            return self.on_segment_intact(cx, &job);
        }
        if let Some(file) = job.file.clone() {
            job.step = Step::Reading;
            cx.ops.push(Op::ReadBackground { token: TOKEN, file, position, length });
        } else {
            job.step = Step::Opening;
            let path = log.spec().dir.join(log_name(segment.base));
            cx.ops.push(Op::Open { token: TOKEN, path, mode: OpenMode::Read });
        }
        self.state.job = Some(job);
    }

    /// Unmarks a segment that is intact, gone or replaced. Returns true if it was corrupt.
    fn forget_damage(&mut self, cx: &Context, job: &Job) -> bool {
        let was_corrupt = self.state.damaged.remove(job.key());
        self.on_damage_changed(cx, job.id);
        was_corrupt
    }

    fn on_damage_changed(&mut self, cx: &Context, id: PartitionId) {
        cx.counters.segments_corrupt.set(self.state.damaged.count());
        if let Some(partition) = self.replicas.partitions_mut().get_mut(id) {
            let remedy = self.state.damaged.remedy(cx.now.mono, id);
            partition.findings.is_beyond_repair = remedy == Some(Remedy::Unavailable);
        }
    }

    /// Ends a job whose segment has changed. A damaged or suspect segment is queued again.
    fn drop_job(&mut self, cx: &Context, job: &Job) {
        // The segment may only have been sealed.
        if self.forget_damage(cx, job) || !job.is_of_pass {
            self.suspect_segment(cx, job.id, job.scrub.segment().base);
        }
        self.wake_in(cx, 0);
    }

    /// Ends a job whose segment has passed verification, and undoes the effects of earlier damage.
    fn on_segment_intact(&mut self, cx: &mut Context, job: &Job) {
        let SegmentExtent { base, bytes, .. } = job.scrub.segment();
        if self.forget_damage(cx, job) {
            self.log_segment(job, Finding::Repair, "is intact again");
            self.compactions.retry(cx, job.id);
        }

        if let Some(partition) = self.replicas.partitions_mut().touch_id(job.id) {
            partition.log.lift_quarantine(base, bytes, &mut cx.ops);
        }
        self.wake_in(cx, 0);
    }

    fn log_segment(&self, job: &Job, finding: Finding, text: &str) {
        if let Some(partition) = self.replicas.partitions().get(job.id) {
            let file = log_name(job.scrub.segment().base);
            let name = partition.name();
            if finding == Finding::Corruption {
                error!(target: target::STORAGE, partition = name, "segment {file} {text}");
            } else {
                info!(target: target::STORAGE, partition = name, "segment {file} {text}");
            }
        }
    }

    /// Continues the job, which opens its segment and then reads and verifies one piece at a time.
    pub(in crate::upkeep) fn on_completion(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        completion: Completion<MessageBatch>,
    ) {
        if self.state.progress.on_completion(cx, &completion) {
            // The first pass waits for the stored progress.
            if self.state.job.is_none() {
                self.wake_in(cx, 0);
            }
            return;
        }

        let Some(mut job) = self.state.job.take() else { return };
        if cx.is_stopping() {
            return;
        }
        if self.log_of(&job).is_none() {
            return self.drop_job(cx, &job);
        }

        let from = job.scrub.boundary();
        let segment = job.scrub.segment();
        match (std::mem::replace(&mut job.step, Step::Throttled), completion) {
            (Step::Opening, Completion::Opened { result: Ok((file, _)), .. }) => {
                job.file = Some(file);
                if !segment.is_active
                    && let Some(partition) = self.replicas.partitions_mut().get_mut(job.id)
                {
                    // The segment may leave the page cache, so fetches must prefetch it.
                    let hot_mark = partition.log.hot_mark().max(segment.end);
                    partition.log.set_hot_mark(hot_mark);
                }
                self.continue_job(cx, job);
            }
            (Step::Opening, Completion::Opened { result: Err(error), .. })
                if error.kind == IoErrorKind::NotFound =>
            {
                let from = Scrub::new(segment).boundary();
                self.on_damage(cx, network, job, Damage { from, reason: FILE_MISSING });
            }
            (Step::Reading, Completion::Read { result: Ok(bytes), .. }) => {
                let position = from.position;
                let length = bytes.len() as u64;
                if !segment.is_active
                    && length > 0
                    && let Some(file) = job.file.clone()
                {
                    cx.ops.push(Op::DropCache { file, position, length });
                }
                cx.counters.scrub_bytes.add(self.stored_bytes(cx, &job, length));

                let work = Work::new((job.scrub, bytes), |(scrub, bytes)| scrub.verify(&bytes));
                cx.ops.push(Op::Compute { token: TOKEN, work });
                self.state.job = Some(Job { step: Step::Verifying, ..job });
            }
            (Step::Reading, Completion::Read { result: Err(error), .. })
                if error.kind == IoErrorKind::Device =>
            {
                self.on_damage(cx, network, job, Damage { from, reason: IO_ERROR });
            }
            (Step::Verifying, Completion::Computed { result, .. }) => {
                match result.ok().and_then(Computed::take::<Result<Scrub, Damage>>) {
                    Some(verified) => self.on_verified(cx, network, job, verified),
                    None => self.wake_in(cx, 0),
                }
            }
            // File descriptors ran out. The next pass retries.
            (Step::Opening | Step::Reading, _) => self.wake_in(cx, 0),
            (step, completion) => self.on_repair_completion(cx, network, job, step, completion),
        }
    }

    /// Continues after a piece of the segment has been verified.
    fn on_verified(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        job: Job,
        verified: Result<Scrub, Damage>,
    ) {
        let segment = job.scrub.segment();
        let start = (job.id, job.scrub.boundary());
        let scrub = match verified {
            Ok(scrub) => scrub,
            // After a compaction or a truncation, the stored position may lie within a batch.
            Err(_) if job.is_of_pass && self.state.resumed == Some(start) => {
                self.state.resumed = None;
                Scrub::new(segment)
            }
            Err(damage) => return self.on_damage(cx, network, job, damage),
        };

        if job.is_of_pass {
            let progress = Progress { id: job.id, base: segment.base, boundary: scrub.boundary() };
            self.state.progress.advance(cx, progress);
        }
        let bytes = job.scrub.read_bytes();
        self.throttle(cx, Job { scrub, ..job }, bytes);
    }

    /// Waits as long as the rate demands for `bytes`. All shards share the rate.
    fn throttle(&mut self, cx: &Context, job: Job, bytes: u32) {
        let spare_rate =
            cx.saturated_disk_rate().map_or(u64::MAX, |rate| rate / 100 * SATURATED_PERCENT);
        let rate = cx.settings.scrub_bytes_per_second.min(spare_rate);
        let limits = &cx.setup.shared.limits;
        let limiter =
            if job.is_of_pass { &limits.scrub_pass_rate } else { &limits.scrub_suspect_rate };

        let mut ms = 0;
        if rate > 0 && !self.is_repair(&job) {
            limiter.charge(cx.now.mono, rate, self.stored_bytes(cx, &job, bytes.into()));
            ms = limiter.delay_ns(cx.now.mono, rate) / 1_000_000;
        }

        self.state.job = Some(job);
        self.wake_in(cx, ms.min(RETRY_MS));
    }

    /// Records and logs damage, and starts its repair.
    fn on_damage(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        mut job: Job,
        Damage { from, reason }: Damage,
    ) {
        let segment = job.scrub.segment();
        job.scrub = Scrub::at(segment, from);
        job.is_of_pass = false;
        job.sources = repair_sources(cx, job.id);
        job.attempt = Attempt::NoSource;
        job.repair_mode = OpenMode::ReadWrite;

        let log =
            &mut self.replicas.partitions_mut().touch_id(job.id).expect("the job has a log").log;
        match reason {
            CRC_MISMATCH | IO_ERROR => {}
            // An open file is still readable, but new batches need one that has a name.
            FILE_MISSING if segment.is_active => log.abandon_active_file(),
            FILE_MISSING => job.repair_mode = OpenMode::Create,
            _ => _ = log.quarantine(segment.base, from.position, reason),
        }

        let is_new = !self.state.damaged.contains(job.key());
        self.state.damaged.insert(cx.now.mono, job.key(), job.scrub);
        self.on_damage_changed(cx, job.id);
        if is_new {
            let remedy = if job.sources.is_empty() {
                format!(
                    "no other replica is in sync. Restore the file from a backup. To give up its \
                     records, stop the broker and replace it with an empty file {}",
                    file_name(segment.base, SKIP_SUFFIX)
                )
            } else {
                "repairing it from another replica".to_owned()
            };
            let offset = from.offset;
            let position = from.position;
            let text =
                format!("is corrupt at offset {offset}, byte {position} ({reason}); {remedy}");
            self.log_segment(&job, Finding::Corruption, &text);
        }
        self.try_next_source(cx, network, job);
    }

    /// Fetches the damaged records from the next replica, or records the failure if none is left.
    fn try_next_source(&mut self, cx: &Context, network: &mut Network, mut job: Job) {
        let Some(source) = job.sources.pop() else {
            self.state.damaged.on_attempt(cx.now.mono, job.key(), job.attempt);
            self.on_damage_changed(cx, job.id);
            self.replicas.report_soon(cx);
            return self.wake_in(cx, 0);
        };

        self.fetch_from(cx, network, source, Job { partial: None, ..job });
    }

    fn fetch_from(&mut self, cx: &Context, network: &mut Network, source: BrokerId, job: Job) {
        self.state.job = Some(Job { step: Step::Fetching(source), ..job });
        begin_repair_fetch(cx, network, source);
        self.wake_in(cx, FETCH_TIMEOUT_MS);
    }

    /// The partition and offset to fetch from `source`, if a repair waits for that broker.
    pub(in crate::upkeep) fn wanted_for_repair(
        &self,
        source: BrokerId,
    ) -> Option<(PartitionId, Offset)> {
        let job = self.state.job.as_ref()?;
        let log = &self.replicas.partitions().get(job.id)?.log;
        let is_waiting = matches!(job.step, Step::Fetching(broker) if broker == source);
        if !is_waiting {
            return None;
        }
        Some((job.id, job.partial.as_ref().map_or_else(|| job.wanted(log), |(_, next)| *next)))
    }

    /// Handles the batches that a replica sent for a repair. They are empty if the fetch failed.
    pub(in crate::upkeep) fn on_repair_fetched(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        source: BrokerId,
        fetched: Bytes,
    ) {
        end_repair_fetch(cx, network, source);
        let is_waiting =
            |job: &mut Job| matches!(job.step, Step::Fetching(broker) if broker == source);
        let Some(mut job) = self.state.job.take_if(is_waiting) else { return };
        let segment = job.scrub.segment();
        let Some(log) = self.log_of(&job) else { return self.drop_job(cx, &job) };

        let is_compressed = cx.segment_files.catalog().contains(&log.spec().dir, segment.base);
        let fetched = if is_compressed { job.complete_block(&fetched) } else { Some(fetched) };
        let Some(fetched) = fetched else { return self.fetch_from(cx, network, source, job) };
        let Some(first) = BatchIter::new(&fetched).next().filter(BatchView::has_valid_crc) else {
            return self.try_next_source(cx, network, job);
        };

        // A source that has the records counts as a misfit until the comparison succeeds. Apache
        // Kafka and earlier versions skip the records that they lack.
        if first.header.base_offset <= job.wanted(log) || !log.is_uncompacted() {
            job.attempt = Attempt::Misfit;
        }

        let path = log.spec().dir.join(log_name(segment.base));
        cx.ops.push(Op::Open { token: TOKEN, path, mode: job.repair_mode });
        self.state.job = Some(Job { step: Step::OpeningToRepair(source, fetched), ..job });
    }

    /// Counts what a patch that ends at byte `end` adds to its file. Returns false if it must wait for space.
    fn reserve_space(&mut self, cx: &Context, job: &Job, end: u64) -> bool {
        let bytes = end.saturating_sub(job.file_bytes);
        let Some(partition) = self.replicas.partitions().get(job.id) else { return false };

        match cx.reserve_space(partition.log_dir, SpaceUse::Growth, bytes) {
            Ok(mut space) => space.record_written(bytes),
            Err(shortfall) => {
                self.waits.record(cx, partition, waits::Work::Repair, shortfall, RETRY_MS_MAX);
                return false;
            }
        }
        true
    }

    /// Starts the operation that follows `step` in a repair.
    fn on_repair_completion(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        mut job: Job,
        step: Step,
        completion: Completion<MessageBatch>,
    ) {
        let segment = job.scrub.segment();
        let from = job.scrub.boundary();
        let token = TOKEN;
        let position = from.position;
        if let Completion::Opened { result, .. } = &completion {
            job.file = result.as_ref().ok().map(|(file, _)| file.clone());
            job.file_bytes = result.as_ref().map_or(0, |(_, bytes)| *bytes);
        }
        let (Some(log), Some(file)) = (self.log_of(&job), job.file.clone()) else {
            return self.try_next_source(cx, network, job);
        };

        let (step, op) = match (step, completion) {
            (Step::OpeningToRepair(source, fetched), _) => {
                let length = Repair::local_bytes(fetched.len());
                (Step::ReadingToRepair(source, fetched), Op::Read { token, file, position, length })
            }
            (
                Step::ReadingToRepair(source, fetched),
                Completion::Read { result: Ok(local), .. },
            ) => {
                let high_watermark = log.high_watermark();
                let is_uncompacted = log.is_uncompacted();
                let repair =
                    Repair { segment, from, fetched, local, high_watermark, is_uncompacted };
                (
                    Step::Comparing(source),
                    Op::Compute { token, work: Work::new(repair, Repair::patch) },
                )
            }
            (Step::ReadingToRepair(..), _) => return self.try_next_source(cx, network, job),
            (Step::Comparing(source), Completion::Computed { result, .. }) => {
                let Some(patch) = result.ok().and_then(Computed::take::<Option<Bytes>>).flatten()
                else {
                    return self.try_next_source(cx, network, job);
                };
                self.state.damaged.on_attempt(cx.now.mono, job.key(), Attempt::Fit);
                self.on_damage_changed(cx, job.id);
                if !self.reserve_space(cx, &job, position + patch.len() as u64) {
                    return self.wake_in(cx, 0);
                }
                (
                    Step::Writing(source, patch.len()),
                    Op::Write { token, file, position, chunks: vec![patch] },
                )
            }
            (Step::Writing(source, bytes), Completion::Wrote { result: Ok(()), .. }) => {
                (Step::Syncing(source, bytes), Op::Sync { token, file })
            }
            (Step::Syncing(source, bytes), Completion::Done { result: Ok(()), .. }) => {
                cx.counters.segment_repairs.add(1);
                self.waits.end(job.id, waits::Work::Repair);
                self.moves.on_rewritten(job.id, segment.base);
                let text = format!(
                    "was repaired at offset {}: {bytes} bytes from broker {source}",
                    from.offset
                );
                self.log_segment(&job, Finding::Repair, &text);
                return self.throttle(cx, job, u32::try_from(bytes).unwrap_or(u32::MAX));
            }
            (Step::Syncing(..), Completion::Done { result: Err(error), .. }) => {
                // Another scrub would find the patch in the page cache, although the disk may lack it.
                let partitions = self.replicas.partitions_mut();
                let log = &mut partitions.touch_id(job.id).expect("the job has a log").log;
                log.fail(format!("syncing the repaired segment {} failed: {error}", segment.base));
                return self.wake_in(cx, 0);
            }
            // A file operation failed. The segment stays corrupt and is retried.
            _ => return self.wake_in(cx, 0),
        };
        cx.ops.push(op);
        self.state.job = Some(Job { step, ..job });
    }
}

fn is_scrub_on(cx: &Context) -> bool {
    cx.settings.scrub_bytes_per_second > 0
}
