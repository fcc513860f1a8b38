//! Reads that wait, and the recent batches that need not.

use std::collections::VecDeque;

use crate::Offset;
use crate::batch::BatchHeader;
use crate::index::rebuild::Rebuild;
use crate::read::request::{ReadError, ReadOutcome, ReadPlan, ReadRequest, TimestampOutcome};
use crate::segment::Segment;

/// Recent batches remembered per partition, 8 bytes each, and none once it is idle: 64 MB of tail in
/// 64 KiB batches, which a consumer that lags a little then reads without a search on disk.
pub(crate) const RECENT_BATCHES_MAX: usize = 1024;

/// Reads that may wait in one partition.
pub(crate) const JOBS_MAX: usize = 4096;

/// The base offset of no segment.
const NO_SEGMENT: Offset = Offset(-1);

/// The reading half of a log.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    pub(crate) jobs: Vec<Job>,
    pub(crate) next_job: u32,
    /// Batches at the end of the active segment: base offset relative to the segment's, position.
    /// Contiguous, and the last one ends at the written end.
    pub(crate) recent: VecDeque<(u32, u32)>,
    /// See [`Log::set_hot_mark`].
    pub(crate) hot_from: Offset,
    pub(crate) prefetching_bytes: u64,
    /// Indexes being built anew, by the segment's base.
    pub(crate) rebuilds: Vec<(Offset, Rebuild)>,
}

/// A read or a lookup that waits.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) id: u32,
    pub(crate) ticket: u64,
    pub(crate) goal: Goal,
    /// Where the walk over headers stands, if it began: segment and position.
    pub(crate) walk: Option<Walk>,
    /// An op of its own is under way; others' completions do not move it.
    pub(crate) is_waiting: bool,
    /// The range it found is resident.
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
    /// Of a read: where the first batch starts, its base offset, and its bytes.
    pub(crate) found: Option<(u64, Offset, u64)>,
}

/// What a job came to in one go.
pub(crate) enum Step {
    Wait,
    Read(ReadOutcome),
    Timestamp(TimestampOutcome),
}

impl Reader {
    /// Remembers a batch that was just written at the end of `active`, before it is taken in.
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

    /// Segments from `base` to `end` are others now: jobs that were walking through them begin anew.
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
        if self.jobs.is_empty() {
            self.jobs = Vec::new();
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.recent.capacity() * size_of::<(u32, u32)>() + self.jobs.capacity() * size_of::<Job>()
    }

    /// Position and bytes of the recent batch that holds `offset`, its base, if it is recent.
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

    /// Where the first recent batch at or behind `limit` starts, if that is known.
    pub(crate) fn recent_end(&self, active: &Segment, limit: Offset) -> Option<u64> {
        let relative = active.relative(limit);
        let index = self.recent.partition_point(|(base, _)| *base < relative);
        let is_known = index > 0 || self.recent.front().is_some_and(|(base, _)| *base == relative);
        is_known.then(|| {
            self.recent.get(index).map_or(active.bytes, |(_, position)| u64::from(*position))
        })
    }

    /// The base offset of the first recent batch at `position` or behind it.
    pub(crate) fn recent_base_from(&self, active: &Segment, position: u64) -> Option<Offset> {
        let index = self.recent.partition_point(|(_, at)| u64::from(*at) < position);
        let (base, _) = *self.recent.get(index)?;
        Some(active.base_offset.plus(i64::from(base)))
    }

    /// The end, not beyond `position + bytes`, of a recent batch that starts behind `position`.
    pub(crate) fn recent_truncation(&self, position: u64, bytes: u64) -> Option<u64> {
        let limit = position + bytes;
        let index =
            self.recent.partition_point(|(_, at)| u64::from(*at) <= limit).checked_sub(1)?;
        let (_, at) = *self.recent.get(index)?;
        (u64::from(at) > position).then(|| u64::from(at))
    }
}

impl Goal {
    /// The job's outcome when it cannot be served.
    pub(crate) const fn failed(&self, error: ReadError) -> Step {
        match self {
            Self::Read(_) => Step::Read(ReadOutcome::Failed(error)),
            Self::Timestamp(_) => Step::Timestamp(TimestampOutcome::Failed(error)),
        }
    }

    /// The job's outcome when what it looks for is not there (any more).
    pub(crate) const fn gone(&self) -> Step {
        match self {
            Self::Read(_) => Step::Read(ReadOutcome::Empty),
            Self::Timestamp(_) => Step::Timestamp(TimestampOutcome::None),
        }
    }
}

/// What is looked for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Search {
    /// The first record with a timestamp of at least this, ms.
    AtLeast(i64),
    /// The first record with the largest timestamp of the log.
    Largest,
}
