//! The background scrub: verifies the checksums of a shard's sealed segments and repairs corrupt
//! ones.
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
//! once per `millrace.scrub.interval.ms`. A segment is verified ahead of the pass when a read finds
//! it corrupt or a follower is stuck in it. One that cannot be repaired is logged once and retried
//! every minute.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use millrace_engine::scrub::{Damage, Repair, Scrub, SealedSegment};
use millrace_engine::segment::log_name;
use millrace_engine::{Log, Offset};
use millrace_io::{Completion, Computed, FileRef, IoErrorKind, Mono, Op, OpenMode, Token, Work};
use millrace_replication::BrokerId;
use tracing::{error, info};

use crate::config::topic_config;
use crate::logging::target;
use crate::shard::context::{Context, MessageBatch, PartitionId, SCRUB_OWNER};
use crate::shard::network::Network;
use crate::shard::replicas::repair::{begin_repair_fetch, end_repair_fetch};
use crate::shard::replicas::{Replicas, Timer};

/// The longest delay before the first pass, between reads of the settings, and between repairs.
const RETRY_MS: u64 = 60_000;
/// How long a replica may take to connect and respond, ms.
const FETCH_TIMEOUT_MS: u64 = 15_000;
/// A follower that is sent the same sealed batches this many times in a row is refusing them.
const STUCK_READS: u32 = 4;

/// The scrub state of one shard.
#[derive(Debug, Default)]
pub(super) struct Scrubber {
    deadline: Option<Mono>,
    job: Option<Job>,
    /// The partitions left in this pass, each with the offset to continue at.
    pass: VecDeque<(PartitionId, Offset)>,
    /// Where the pass was interrupted to verify a suspect segment.
    paused: Option<(PartitionId, Scrub)>,
    pass_started: Option<Mono>,
    /// Segments to verify first, by partition and base offset.
    suspects: BTreeSet<(PartitionId, Offset)>,
    /// Corrupt segments: where to continue, and when.
    corrupt: BTreeMap<(PartitionId, Offset), (Scrub, Mono)>,
    /// The last offset that each lagging follower was sent batches for, and how many times.
    follower_reads: BTreeMap<(PartitionId, BrokerId), (Offset, u32)>,
}

/// The segment that is being verified.
#[derive(Debug)]
pub(crate) struct Job {
    id: PartitionId,
    scrub: Scrub,
    is_of_pass: bool,
    file: Option<FileRef>,
    step: Step,
    /// Replicas that were not tried yet for the current damage.
    sources: Vec<BrokerId>,
}

/// What a job waits for.
#[derive(Debug)]
pub(crate) enum Step {
    Resting,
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

impl Job {
    const fn key(&self) -> (PartitionId, Offset) {
        (self.id, self.scrub.segment().base)
    }
}

const TOKEN: Token = Token { owner: SCRUB_OWNER, seq: 0 };

impl Replicas {
    /// Schedules the first pass.
    pub(crate) fn begin_scrub(&mut self, cx: &Context) {
        self.wake_scrub_in(cx, scrub_setting(cx, "millrace.scrub.interval.ms").min(RETRY_MS));
    }

    fn wake_scrub_in(&mut self, cx: &Context, ms: u64) {
        let at = cx.now.mono.plus_ms(ms.max(1));
        self.deadlines.reset(&mut self.partitions.scrubber.deadline, Some(at), Timer::Scrub);
    }

    /// Queues the sealed segment that holds `offset` for verification ahead of the pass.
    pub(super) fn suspect_segment(&mut self, cx: &Context, id: PartitionId, offset: Offset) {
        let segment = self.partitions.get(id).and_then(|it| it.log.sealed_segment_from(offset));
        let Some(segment) = segment else { return };
        let is_serving = cx.is_serving();
        let scrubber = &mut self.partitions.scrubber;
        scrubber.suspects.insert((id, segment.base));
        if scrubber.job.is_none() && is_serving {
            self.deadlines.reset(&mut scrubber.deadline, Some(Mono(0)), Timer::Scrub);
        }
    }

    /// Records a follower's read of a sealed segment. Repeated reads make the segment a suspect.
    pub(super) fn note_sealed_read(
        &mut self,
        cx: &Context,
        id: PartitionId,
        follower: BrokerId,
        offset: Offset,
    ) {
        let reads = self.partitions.scrubber.follower_reads.entry((id, follower)).or_default();
        *reads = (offset, if reads.0 == offset { reads.1.saturating_add(1) } else { 1 });
        if reads.1 == STUCK_READS {
            self.suspect_segment(cx, id, offset);
        }
    }

    /// Verifies a moved log's current segment again, because the open file is the old one.
    pub(in crate::shard::replicas) fn reopen_scrubbed(&mut self, id: PartitionId) {
        let scrubber = &mut self.partitions.scrubber;
        if let Some(job) = scrubber.job.as_mut().filter(|it| it.id == id) {
            job.file = None;
            scrubber.suspects.insert(job.key());
        }
    }

    /// The log of a segment, unless the segment has changed or is gone.
    fn log_with(&self, id: PartitionId, segment: SealedSegment) -> Option<&Log> {
        let log = &self.partitions.get(id).filter(|it| !it.has_failed)?.log;
        (log.sealed_segment_from(segment.base) == Some(segment)).then_some(log)
    }

    pub(crate) fn on_scrub_due(&mut self, cx: &mut Context, network: &mut Network) {
        self.partitions.scrubber.deadline = None;
        if cx.is_stopping() {
            return;
        }
        let scrubber = &mut self.partitions.scrubber;
        match scrubber.job.take() {
            Some(job @ Job { step: Step::Fetching(source), .. }) => {
                end_repair_fetch(cx, network, source);
                return self.try_next_source(cx, network, job);
            }
            Some(job) if !matches!(job.step, Step::Resting) => {
                // Its operation is in flight; the deadline was that of an earlier step.
                scrubber.job = Some(job);
                return;
            }
            Some(job) if job.is_of_pass && !scrubber.suspects.is_empty() => {
                scrubber.paused = Some((job.id, job.scrub));
            }
            job => scrubber.job = job,
        }
        if scrub_setting(cx, "millrace.scrub.bytes.per.second") == 0 {
            self.partitions.scrubber.job = None;
            return self.begin_scrub(cx);
        }
        match self.partitions.scrubber.job.take().or_else(|| self.next_scrub_job(cx)) {
            Some(job) => self.continue_scrub(cx, job),
            None => self.begin_scrub(cx),
        }
    }

    /// Chooses a suspect, else a corrupt segment whose retry is due, else the pass's next segment.
    fn next_scrub_job(&mut self, cx: &Context) -> Option<Job> {
        let job = |(id, scrub), is_of_pass| Job {
            id,
            scrub,
            is_of_pass,
            file: None,
            step: Step::Resting,
            sources: Vec::new(),
        };
        let now = cx.now.mono;
        while let Some((id, base)) = self.partitions.scrubber.suspects.pop_first() {
            if let Some(segment) =
                self.partitions.get(id).and_then(|it| it.log.sealed_segment_from(base))
            {
                return Some(job((id, Scrub::new(segment)), false));
            }
        }
        let scrubber = &mut self.partitions.scrubber;
        if let Some(((id, _), (scrub, at))) =
            scrubber.corrupt.iter_mut().find(|(_, (_, at))| *at <= now)
        {
            *at = now.plus_ms(RETRY_MS);
            return Some(job((*id, *scrub), false));
        }
        scrubber.paused.take().or_else(|| self.next_of_pass(cx)).map(|next| job(next, true))
    }

    fn next_of_pass(&mut self, cx: &Context) -> Option<(PartitionId, Scrub)> {
        let interval_ms = scrub_setting(cx, "millrace.scrub.interval.ms");
        let partitions = &mut self.partitions;
        let started = partitions.scrubber.pass_started;
        if partitions.scrubber.pass.is_empty() {
            if started.is_some_and(|at| cx.now.mono < at.plus_ms(interval_ms)) {
                return None;
            }
            let mut pass: VecDeque<_> = partitions.iter().map(|it| (it.id, Offset(0))).collect();
            // Progress is not stored. A varying start keeps restarts from starving any partition.
            let first = usize::try_from(cx.now.wall.0).unwrap_or(0).checked_rem(pass.len())?;
            pass.rotate_left(first);
            (partitions.scrubber.pass, partitions.scrubber.pass_started) =
                (pass, Some(cx.now.mono));
            partitions.scrubber.follower_reads.clear();
        }
        while let Some((id, offset)) = partitions.scrubber.pass.pop_front() {
            if let Some(segment) =
                partitions.get(id).and_then(|it| it.log.sealed_segment_from(offset))
            {
                partitions.scrubber.pass.push_front((id, segment.end));
                return Some((id, Scrub::new(segment)));
            }
        }
        cx.counters.scrub_passes.add(1);
        None
    }

    /// Opens the segment or reads its next piece, or ends the job.
    fn continue_scrub(&mut self, cx: &mut Context, mut job: Job) {
        let segment = job.scrub.segment();
        let Some(log) = self.log_with(job.id, segment) else {
            return self.drop_scrub_job(cx, &job);
        };
        let (position, length) = (job.scrub.boundary().position, job.scrub.read_bytes());
        if length == 0 {
            return self.on_segment_intact(cx, &job);
        }
        if let Some(file) = job.file.clone() {
            job.step = Step::Reading;
            cx.ops.push(Op::ReadBehind { token: TOKEN, file, position, length });
        } else {
            job.step = Step::Opening;
            let path = log.spec().dir.join(log_name(segment.base));
            cx.ops.push(Op::Open { token: TOKEN, path, mode: OpenMode::Read });
        }
        self.partitions.scrubber.job = Some(job);
    }

    /// Unmarks a segment that is intact, gone or replaced. Returns true if it was corrupt.
    fn forget_damage(&mut self, cx: &Context, job: &Job) -> bool {
        let corrupt = &mut self.partitions.scrubber.corrupt;
        let was_corrupt = corrupt.remove(&job.key()).is_some();
        cx.counters.segments_corrupt.set(corrupt.len() as u64);
        was_corrupt
    }

    fn drop_scrub_job(&mut self, cx: &Context, job: &Job) {
        self.forget_damage(cx, job);
        self.wake_scrub_in(cx, 0);
    }

    fn on_segment_intact(&mut self, cx: &mut Context, job: &Job) {
        let base = job.scrub.segment().base;
        if self.forget_damage(cx, job) {
            self.log_segment(job, false, "is intact again");
            self.retry_compaction(cx, job.id);
        }
        if let Some(partition) = self.partitions.touch_id(job.id) {
            partition.log.lift_quarantine(base, &mut cx.ops);
        }
        self.wake_scrub_in(cx, 0);
    }

    fn log_segment(&self, job: &Job, is_corrupt: bool, text: &str) {
        if let Some(partition) = self.partitions.get(job.id) {
            let file = log_name(job.scrub.segment().base);
            let name = format!("{}-{}", partition.topic, job.id.index);
            if is_corrupt {
                error!(target: target::STORAGE, partition = name, "segment {file} {text}");
            } else {
                info!(target: target::STORAGE, partition = name, "segment {file} {text}");
            }
        }
    }

    pub(crate) fn on_scrub_completion(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        done: Completion<MessageBatch>,
    ) {
        let Some(mut job) = self.partitions.scrubber.job.take().filter(|_| !cx.is_stopping())
        else {
            return;
        };
        if self.log_with(job.id, job.scrub.segment()).is_none() {
            return self.drop_scrub_job(cx, &job);
        }
        let from = job.scrub.boundary();
        match (std::mem::replace(&mut job.step, Step::Resting), done) {
            (Step::Opening, Completion::Opened { result: Ok((file, _)), .. }) => {
                job.file = Some(file);
                if let Some(partition) = self.partitions.get_mut(job.id) {
                    // The segment may leave the page cache, so fetches must prefetch it.
                    let hot_mark = partition.log.hot_mark().max(job.scrub.segment().end);
                    partition.log.set_hot_mark(hot_mark);
                }
                self.continue_scrub(cx, job);
            }
            (Step::Reading, Completion::Read { result: Ok(bytes), .. }) => {
                let (position, length) = (from.position, bytes.len() as u64);
                cx.ops.extend(job.file.clone().map(|file| Op::DropCache {
                    file,
                    position,
                    length,
                }));
                cx.counters.scrub_bytes.add(length);
                let work = Work::new((job.scrub, bytes), |(scrub, bytes)| scrub.verify(&bytes));
                cx.ops.push(Op::Compute { token: TOKEN, work });
                self.partitions.scrubber.job = Some(Job { step: Step::Verifying, ..job });
            }
            (Step::Reading, Completion::Read { result: Err(error), .. })
                if error.kind == IoErrorKind::Device =>
            {
                self.on_damage(cx, network, job, Damage { from, reason: "an I/O error" });
            }
            (Step::Verifying, Completion::Computed { result, .. }) => {
                match result.ok().and_then(Computed::take::<Result<Scrub, Damage>>) {
                    Some(Ok(scrub)) => {
                        let bytes = job.scrub.read_bytes();
                        self.rest_scrub(cx, Job { scrub, ..job }, bytes);
                    }
                    Some(Err(damage)) => self.on_damage(cx, network, job, damage),
                    None => self.wake_scrub_in(cx, 0),
                }
            }
            // File descriptors ran out, or the file was just renamed. The next pass retries.
            (Step::Opening | Step::Reading, _) => self.wake_scrub_in(cx, 0),
            (step, done) => self.on_repair_completion(cx, network, job, step, done),
        }
    }

    /// Waits as long as the rate demands for `bytes`. Shards share the rate for their passes.
    fn rest_scrub(&mut self, cx: &Context, job: Job, bytes: u32) {
        let shares = if job.is_of_pass { cx.setup.shards } else { 1 };
        let rate = scrub_setting(cx, "millrace.scrub.bytes.per.second");
        let ms = (u64::from(bytes) * u64::from(shares) * 1000).checked_div(rate).unwrap_or(0);
        self.partitions.scrubber.job = Some(job);
        self.wake_scrub_in(cx, ms.min(RETRY_MS));
    }

    fn on_damage(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        mut job: Job,
        Damage { from, reason }: Damage,
    ) {
        job.scrub = Scrub::at(job.scrub.segment(), from);
        let known = cx.image.topic_by_id(job.id.topic).and_then(|it| it.partition(job.id.index));
        let is_other = |broker: &BrokerId| broker.0 != cx.setup.node_id;
        job.sources = known.iter().flat_map(|it| &it.isr).copied().filter(is_other).collect();
        let corrupt = &mut self.partitions.scrubber.corrupt;
        let before = corrupt.insert(job.key(), (job.scrub, cx.now.mono.plus_ms(RETRY_MS)));
        cx.counters.segments_corrupt.set(corrupt.len() as u64);
        if before.is_none_or(|(scrub, _)| scrub != job.scrub) {
            let remedy = if job.sources.is_empty() {
                "no other replica is in sync. Restore the file from a backup, or delete the records \
                 up to the end of the segment"
            } else {
                "trying to repair it from another replica, now and every minute"
            };
            let (offset, position) = (from.offset, from.position);
            let text =
                format!("is corrupt at offset {offset}, byte {position} ({reason}); {remedy}");
            self.log_segment(&job, true, &text);
        }
        self.try_next_source(cx, network, job);
    }

    fn try_next_source(&mut self, cx: &Context, network: &mut Network, mut job: Job) {
        let Some(source) = job.sources.pop() else { return self.wake_scrub_in(cx, 0) };
        self.partitions.scrubber.job = Some(Job { step: Step::Fetching(source), ..job });
        begin_repair_fetch(cx, network, source);
        self.wake_scrub_in(cx, FETCH_TIMEOUT_MS);
    }

    /// The partition and offset to fetch from `source`, if a repair waits for that broker.
    pub(crate) fn wanted_for_repair(&self, source: BrokerId) -> Option<(PartitionId, Offset)> {
        let job = self.partitions.scrubber.job.as_ref()?;
        matches!(job.step, Step::Fetching(it) if it == source)
            .then(|| (job.id, job.scrub.boundary().offset))
    }

    /// Handles the batches that a replica sent for a repair. They are empty if the fetch failed.
    pub(crate) fn on_repair_fetched(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        source: BrokerId,
        fetched: Bytes,
    ) {
        end_repair_fetch(cx, network, source);
        let is_waiting = |job: &mut Job| matches!(job.step, Step::Fetching(it) if it == source);
        let Some(job) = self.partitions.scrubber.job.take_if(is_waiting) else { return };
        let segment = job.scrub.segment();
        let Some(log) = self.log_with(job.id, segment).filter(|_| !fetched.is_empty()) else {
            return self.try_next_source(cx, network, job);
        };
        let path = log.spec().dir.join(log_name(segment.base));
        cx.ops.push(Op::Open { token: TOKEN, path, mode: OpenMode::ReadWrite });
        self.partitions.scrubber.job =
            Some(Job { step: Step::OpeningToRepair(source, fetched), ..job });
    }

    fn on_repair_completion(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        mut job: Job,
        step: Step,
        done: Completion<MessageBatch>,
    ) {
        let (segment, from) = (job.scrub.segment(), job.scrub.boundary());
        let (token, position) = (TOKEN, from.position);
        let (Some(log), Some(file)) = (self.log_with(job.id, segment), job.file.clone()) else {
            return self.drop_scrub_job(cx, &job);
        };
        let (step, op) = match (step, done) {
            (
                Step::OpeningToRepair(source, fetched),
                Completion::Opened { result: Ok((file, _)), .. },
            ) => {
                job.file = Some(file.clone());
                let length = Repair::local_bytes(fetched.len());
                (Step::ReadingToRepair(source, fetched), Op::Read { token, file, position, length })
            }
            (
                Step::ReadingToRepair(source, fetched),
                Completion::Read { result: Ok(local), .. },
            ) => {
                let (high_watermark, is_uncompacted) = (log.high_watermark(), log.is_uncompacted());
                let repair =
                    Repair { segment, from, fetched, local, high_watermark, is_uncompacted };
                (
                    Step::Comparing(source),
                    Op::Compute { token, work: Work::new(repair, Repair::patch) },
                )
            }
            (Step::Comparing(source), Completion::Computed { result, .. }) => {
                let Some(patch) = result.ok().and_then(Computed::take::<Option<Bytes>>).flatten()
                else {
                    return self.try_next_source(cx, network, job);
                };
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
                self.moves.on_rewritten(job.id, segment.base);
                let text = format!(
                    "was repaired at offset {}: {bytes} bytes from broker {source}",
                    from.offset
                );
                self.log_segment(&job, false, &text);
                return self.rest_scrub(cx, job, u32::try_from(bytes).unwrap_or(u32::MAX));
            }
            // A file operation failed. The segment stays corrupt and is retried.
            _ => return self.wake_scrub_in(cx, 0),
        };
        cx.ops.push(op);
        self.partitions.scrubber.job = Some(Job { step, ..job });
    }
}

fn scrub_setting(cx: &Context, name: &'static str) -> u64 {
    topic_config::view(&cx.setup, &cx.image).number(name).unsigned_abs()
}
