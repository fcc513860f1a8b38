//! Pending read jobs, and the ring of recent batches that serves tail reads without I/O.

use std::collections::VecDeque;

use millrace_io::Mono;

use crate::Offset;
use crate::batch::BatchHeader;
use crate::index::rebuild::Rebuild;
use crate::read::request::{ReadError, ReadOutcome, ReadPlan, ReadRequest, TimestampOutcome};
use crate::segment::Segment;

/// The number of recent batches tracked per active partition, at 8 bytes each. With 64 KiB batches
/// this covers 64 MB, so a slightly lagging consumer needs no search on disk.
pub(crate) const RECENT_BATCHES_MAX: usize = 1024;

/// The maximum number of pending reads per partition.
pub(crate) const JOBS_MAX: usize = 4096;

/// A base offset that matches no segment.
const NO_SEGMENT: Offset = Offset(-1);

/// The state of a log's read path.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    pub(crate) jobs: Vec<Job>,
    pub(crate) next_job: u32,
    /// The relative base offset and position of the last batches in the active segment. The batches
    /// are contiguous, and the last one ends at the written end.
    pub(crate) recent: VecDeque<(u32, u32)>,
    /// The offset from which data is assumed to be cached. See [`Log::set_hot_mark`].
    pub(crate) hot_from: Offset,
    pub(crate) prefetching_bytes: u64,
    /// The file id, start position and expiry time of recent prefetches, newest first.
    pub(crate) windows: VecDeque<(u64, u64, Mono)>,
    /// The index rebuilds in progress, with their segments' base offsets.
    pub(crate) rebuilds: Vec<(Offset, Rebuild)>,
}

/// A pending read or timestamp lookup.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) id: u32,
    pub(crate) ticket: u64,
    pub(crate) goal: Goal,
    /// The segment and position of the header scan, if it has started.
    pub(crate) walk: Option<Walk>,
    /// Whether the job has its own operation in flight, so other completions do not advance it.
    pub(crate) is_waiting: bool,
    /// Whether the header scan has jumped over corrupt data.
    pub(crate) has_skipped: bool,
    /// The result to return once the prefetch of its range has finished.
    pub(crate) warmed: Option<ReadPlan>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Goal {
    Read(ReadRequest),
    Timestamp(Search),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Walk {
    pub(crate) segment: Offset,
    pub(crate) position: u64,
    /// For a read, the first batch's position, base offset and length, once it is found.
    pub(crate) found: Option<(u64, Offset, u64)>,
}

impl Walk {
    /// Returns the position of the first batch that the scan can return.
    pub(crate) fn start(&self) -> u64 {
        self.found.map_or(self.position, |(position, ..)| position)
    }
}

/// The result of advancing a job.
pub(crate) enum Step {
    Wait,
    Read(ReadOutcome),
    Timestamp(TimestampOutcome),
}

impl Reader {
    /// Adds a batch that was just written. Call this before the batch is added to `active`.
    pub(crate) fn remember(&mut self, active: &Segment, header: &BatchHeader) {
        if self.recent.len() == RECENT_BATCHES_MAX {
            self.recent.pop_front();
        }
        let position = u32::try_from(active.bytes).unwrap_or(u32::MAX);
        self.recent.push_back((active.relative(header.base_offset), position));
    }

    pub(crate) fn forget_recent(&mut self) {
        self.recent.clear();
    }

    /// Restarts the jobs that were scanning segments from `base` to `end`, which were replaced.
    pub(crate) fn forget_walks(&mut self, base: Offset, end: Offset) {
        for walk in self.jobs.iter_mut().filter_map(|job| job.walk.as_mut()) {
            if walk.segment >= base && walk.segment < end {
                walk.segment = NO_SEGMENT;
            }
        }
    }

    pub(crate) const fn is_busy(&self) -> bool {
        !self.jobs.is_empty() || !self.rebuilds.is_empty()
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.recent.capacity() > 0
    }

    pub(crate) fn shrink(&mut self) {
        self.recent = VecDeque::new();
        self.windows = VecDeque::new();
        if self.jobs.is_empty() {
            self.jobs = Vec::new();
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.recent.capacity() * size_of::<(u32, u32)>() + self.jobs.capacity() * size_of::<Job>()
    }

    /// Returns the position, base offset and length of the recent batch that contains `offset`.
    pub(crate) fn recent_batch(
        &self,
        active: &Segment,
        offset: Offset,
    ) -> Option<(u64, Offset, u64)> {
        let relative = active.relative(offset);
        let index = self.recent.partition_point(|(base, _)| *base <= relative).checked_sub(1)?;
        let (base, position) = *self.recent.get(index)?;
        let end = self.recent.get(index + 1).map_or(active.bytes, |(_, next)| u64::from(*next));
        let position = u64::from(position);
        Some((position, active.base_offset.plus(i64::from(base)), end - position))
    }

    /// Returns the position of the first recent batch at or after `limit`, if it is known.
    pub(crate) fn recent_end(&self, active: &Segment, limit: Offset) -> Option<u64> {
        let relative = active.relative(limit);
        let index = self.recent.partition_point(|(base, _)| *base < relative);
        let is_known = index > 0 || self.recent.front().is_some_and(|(base, _)| *base == relative);
        is_known.then(|| {
            self.recent.get(index).map_or(active.bytes, |(_, position)| u64::from(*position))
        })
    }

    /// Returns the base offset of the first recent batch at or after `position`.
    pub(crate) fn recent_base_from(&self, active: &Segment, position: u64) -> Option<Offset> {
        let index = self.recent.partition_point(|(_, at)| u64::from(*at) < position);
        let (base, _) = *self.recent.get(index)?;
        Some(active.base_offset.plus(i64::from(base)))
    }

    /// Returns the last recent batch boundary after `position` and within `bytes` of it.
    pub(crate) fn recent_truncation(&self, position: u64, bytes: u64) -> Option<u64> {
        let limit = position + bytes;
        let index =
            self.recent.partition_point(|(_, at)| u64::from(*at) <= limit).checked_sub(1)?;
        let (_, at) = *self.recent.get(index)?;
        (u64::from(at) > position).then(|| u64::from(at))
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
    pub(crate) const fn gone(&self) -> Step {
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
