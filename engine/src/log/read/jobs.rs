//! Pending read jobs, and the ring of recent batches that serves tail reads without I/O.

use std::collections::VecDeque;

use crate::Offset;
use crate::batch::BatchHeader;
use crate::index::lookup::FoundEntries;
use crate::index::rebuild::Rebuild;
use crate::log::read::request::{ReadError, ReadOutcome, ReadPlan, ReadRequest, TimestampOutcome};
use crate::segment::Segment;

/// The number of recent batches tracked per active partition, at 8 bytes each. With 64 KiB batches
/// this covers 64 MB, so a slightly lagging consumer needs no search on disk.
pub(crate) const RECENT_BATCHES_MAX: usize = 1024;

/// The maximum number of pending reads per partition.
const JOBS_MAX: usize = 4096;

/// The state of a log's read path.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    jobs: Vec<Job>,
    next_job: u32,
    /// The last batches in the active segment. They are contiguous, and end at the written end.
    recent: VecDeque<RecentBatch>,
    /// The index rebuilds in progress.
    rebuilds: Vec<Rebuild>,
}

/// The start of a batch in the active segment.
#[derive(Clone, Copy, Debug)]
struct RecentBatch {
    /// The base offset, relative to that of the segment.
    relative: u32,
    position: u32,
}

impl RecentBatch {
    #[inline]
    fn position(self) -> u64 {
        u64::from(self.position)
    }

    #[inline]
    fn base_offset(self, active: &Segment) -> Offset {
        active.base_offset.plus(i64::from(self.relative))
    }
}

/// Where a batch is in its segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLocation {
    pub(crate) position: u64,
    pub(crate) base_offset: Offset,
    pub(crate) bytes: u64,
}

/// A pending read or timestamp lookup.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) id: u32,
    pub(crate) ticket: u64,
    pub(crate) goal: Goal,
    /// The segment and position of the header scan, if it has started.
    pub(crate) walk: Option<Walk>,
    /// Whether compaction has replaced the segment of that scan.
    pub(crate) is_walk_stale: bool,
    /// Whether the job has its own operation in flight, so other completions do not advance it.
    pub(crate) is_waiting: bool,
    /// Whether the header scan has jumped over corrupt data.
    pub(crate) has_skipped: bool,
    /// The index entries that were read for the job.
    pub(crate) found: FoundEntries,
    /// Whether the job has had to wait for the capacity to prefetch.
    pub(crate) needs_prefetch: bool,
    /// The result to return once the prefetch of its range has finished.
    pub(crate) prefetching: Option<ReadPlan>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Goal {
    Read(ReadRequest),
    Timestamp(Search),
}

/// The progress of a scan over batch headers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Walk {
    pub(crate) segment: Offset,
    pub(crate) position: u64,
    /// The batch at which a read starts, once it is found.
    pub(crate) first_batch: Option<BatchLocation>,
}

impl Walk {
    /// Returns the position of the first batch that the scan can return.
    pub(crate) fn start(&self) -> u64 {
        self.first_batch.map_or(self.position, |batch| batch.position)
    }
}

/// The result of advancing a job.
pub(crate) enum Step {
    Wait,
    Read(ReadOutcome),
    Timestamp(TimestampOutcome),
}

impl Reader {
    /// Creates a job with a new id, or returns `None` if too many are parked.
    #[inline]
    pub(crate) fn new_job(&mut self, ticket: u64, goal: Goal) -> Option<Job> {
        if self.jobs.len() >= JOBS_MAX {
            return None;
        }

        self.next_job = self.next_job.wrapping_add(1);
        Some(Job {
            id: self.next_job,
            ticket,
            goal,
            walk: None,
            is_walk_stale: false,
            is_waiting: false,
            has_skipped: false,
            found: FoundEntries::default(),
            needs_prefetch: false,
            prefetching: None,
        })
    }

    /// Stores a job that has to wait.
    pub(crate) fn park(&mut self, job: Job) {
        self.jobs.push(job);
    }

    /// Takes all parked jobs. The caller must finish each or park it again.
    pub(crate) fn take_jobs(&mut self) -> Vec<Job> {
        std::mem::take(&mut self.jobs)
    }

    pub(crate) fn is_searching_timestamp(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job.goal, Goal::Timestamp(_)))
    }

    /// Takes the job whose operation has completed. Returns `None` if it has failed meanwhile.
    pub(crate) fn resume_job(&mut self, id: u32) -> Option<Job> {
        let index = self.jobs.iter().position(|job| job.id == id)?;
        let mut job = self.jobs.swap_remove(index);
        job.is_waiting = false;
        Some(job)
    }

    /// Discards the index entries that jobs have found in the segment at `base`.
    pub(crate) fn forget_entries(&mut self, base: Offset) {
        for job in &mut self.jobs {
            job.found.forget(base);
        }
    }

    pub(crate) fn add_rebuild(&mut self, rebuild: Rebuild) {
        self.rebuilds.push(rebuild);
    }

    /// Returns the base offsets of the segments whose indexes are being rebuilt.
    pub(crate) fn rebuilding_segments(&self) -> Vec<Offset> {
        self.rebuilds.iter().map(|rebuild| rebuild.base).collect()
    }

    pub(crate) fn take_rebuild(&mut self, base: Offset) -> Option<Rebuild> {
        let index = self.rebuilds.iter().position(|rebuild| rebuild.base == base)?;
        Some(self.rebuilds.swap_remove(index))
    }

    pub(crate) fn clear_rebuilds(&mut self) {
        self.rebuilds.clear();
    }

    pub(crate) fn rebuild_mut(&mut self, base: Offset) -> Option<&mut Rebuild> {
        self.rebuilds.iter_mut().find(|rebuild| rebuild.base == base)
    }

    pub(crate) fn remove_rebuild(&mut self, base: Offset) {
        self.rebuilds.retain(|rebuild| rebuild.base != base);
    }

    /// Adds a batch that was just written. Call this before the batch is added to `active`.
    pub(crate) fn remember(&mut self, active: &Segment, header: &BatchHeader) {
        if self.recent.len() == RECENT_BATCHES_MAX {
            self.recent.pop_front();
        }

        // No batch starts beyond `segment.bytes`, which has 32 bits.
        let position = u32::try_from(active.bytes).unwrap_or(u32::MAX);
        self.recent
            .push_back(RecentBatch { relative: active.relative(header.base_offset), position });
    }

    pub(crate) fn forget_recent(&mut self) {
        self.recent.clear();
    }

    /// Restarts the jobs that were scanning segments from `base` to `end`, which were replaced.
    pub(crate) fn forget_walks(&mut self, base: Offset, end: Offset) {
        for job in &mut self.jobs {
            job.is_walk_stale |= job.walk.is_some_and(|walk| (base..end).contains(&walk.segment));
        }
    }

    pub(crate) const fn is_busy(&self) -> bool {
        !self.jobs.is_empty() || !self.rebuilds.is_empty()
    }

    pub(crate) fn holds_resources(&self) -> bool {
        self.recent.capacity() > 0
    }

    pub(crate) fn shrink(&mut self) {
        self.recent = VecDeque::new();
        if self.jobs.is_empty() {
            self.jobs = Vec::new();
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.recent.capacity() * size_of::<RecentBatch>() + self.jobs.capacity() * size_of::<Job>()
    }

    /// Returns the recent batch that contains `offset`.
    pub(crate) fn recent_batch(&self, active: &Segment, offset: Offset) -> Option<BatchLocation> {
        let relative = active.relative(offset);
        let index =
            self.recent.partition_point(|batch| batch.relative <= relative).checked_sub(1)?;
        let batch = *self.recent.get(index)?;

        let position = batch.position();
        let end = self.recent.get(index + 1).map_or(active.bytes, |next| next.position());
        Some(BatchLocation {
            position,
            base_offset: batch.base_offset(active),
            bytes: end - position,
        })
    }

    /// Returns the base offset and position of each batch from `position` on, or `None` unless a
    /// recent batch starts there.
    pub(crate) fn recent_starts(
        &self,
        active: &Segment,
        position: u64,
    ) -> Option<impl Iterator<Item = (Offset, u64)> + Clone> {
        let first = self.recent.binary_search_by_key(&position, |batch| batch.position()).ok()?;
        Some(self.recent.range(first..).map(|batch| (batch.base_offset(active), batch.position())))
    }

    /// Returns the position of the first recent batch at or after `limit`, if it is known.
    pub(crate) fn recent_end(&self, active: &Segment, limit: Offset) -> Option<u64> {
        let relative = active.relative(limit);
        let index = self.recent.partition_point(|batch| batch.relative < relative);
        // If the oldest recent batch starts after the limit, an earlier one may do so too.
        if index == 0 && self.recent.front()?.relative != relative {
            return None;
        }
        Some(self.recent.get(index).map_or(active.bytes, |batch| batch.position()))
    }

    /// Returns the base offset of the first recent batch at or after `position`.
    pub(crate) fn recent_base_from(&self, active: &Segment, position: u64) -> Option<Offset> {
        let index = self.recent.partition_point(|batch| batch.position() < position);
        Some(self.recent.get(index)?.base_offset(active))
    }

    /// Returns the last recent batch boundary after `position` and within `bytes` of it.
    pub(crate) fn recent_boundary_within(&self, position: u64, bytes: u64) -> Option<u64> {
        let limit = position + bytes;
        let index =
            self.recent.partition_point(|batch| batch.position() <= limit).checked_sub(1)?;
        let boundary = self.recent.get(index)?.position();
        (boundary > position).then_some(boundary)
    }

    /// Checks that the recent batches ascend and lie within the active segment.
    pub(crate) fn check_invariants(&self, active: Option<&Segment>) {
        assert!(self.recent.len() <= RECENT_BATCHES_MAX, "the ring is bounded");
        let is_ascending = self
            .recent
            .iter()
            .is_sorted_by(|a, b| a.relative < b.relative && a.position < b.position);
        assert!(is_ascending, "recent batches ascend");

        if let (Some(last), Some(active)) = (self.recent.back(), active) {
            assert!(last.position() < active.bytes, "a recent batch is written");
        }
    }
}

impl Goal {
    /// Returns the job's outcome for an error.
    pub(crate) const fn failed(&self, error: ReadError) -> Step {
        match self {
            Self::Read(_) => Step::Read(ReadOutcome::Failed(error)),
            Self::Timestamp(_) => Step::Timestamp(TimestampOutcome::Failed(error)),
        }
    }

    /// Returns the job's outcome when its target does not exist or was deleted.
    pub(crate) const fn not_found(&self) -> Step {
        match self {
            Self::Read(_) => Step::Read(ReadOutcome::Empty),
            Self::Timestamp(_) => Step::Timestamp(TimestampOutcome::None),
        }
    }
}

/// The target of a timestamp lookup.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Search {
    /// The first record with at least this timestamp, in milliseconds.
    AtLeast(i64),
    /// The first record with the largest timestamp of the log.
    Largest,
}
