//! Timestamp lookups, which find the first record with a timestamp at or above a target.
//!
//! A lookup checks the segments' largest timestamps, then the time index, then batch
//! headers. It decompresses only the batch that can contain the record. With LogAppendTime even
//! that is unnecessary, because all records of a batch share one timestamp. Source: Kafka's
//! `fetchOffsetByTimestamp`.

use millrace_io::{Computed, IoError, Now, Op, Work};

use crate::Offset;
use crate::batch::walk::BatchView;
use crate::batch::{BatchHeader, TimestampType};
use crate::builder::NO_TIMESTAMP;
use crate::compression::CompressionError;
use crate::in_flight::Pending;
use crate::index::lookup::Requester;
use crate::index::search::Query;
use crate::legacy::is_header_truncated;
use crate::log::read::jobs::{Goal, Job, Search, Step, Walk};
use crate::log::read::request::{ReadError, TimestampOutcome, TimestampedOffset};
use crate::log::{Log, Phase};
use crate::open_batch::{OpenBatch, OpenError};
use crate::segment::MaxTimestamp;

/// The maximum decompressed size in bytes of a batch that is searched.
const BATCH_PLAIN_BYTES_MAX: usize = 256 << 20;
/// A batch that decompresses to more is not searched on the shard's thread.
const INLINE_BYTES_MAX: usize = 1 << 20;

impl Log {
    /// Finds the first record whose timestamp is at least `timestamp`, in Unix milliseconds.
    ///
    /// If the lookup needs I/O, `ticket` identifies it in [`crate::LogEvent::TimestampReady`].
    pub fn offset_for_timestamp<M>(
        &mut self,
        now: Now,
        timestamp: i64,
        ticket: u64,
        ops: &mut Vec<Op<M>>,
    ) -> TimestampOutcome {
        self.search(now, Search::AtLeast(timestamp), ticket, ops)
    }

    /// Finds the first record with the largest timestamp (`ListOffsets` -3).
    pub fn offset_of_max_timestamp<M>(
        &mut self,
        now: Now,
        ticket: u64,
        ops: &mut Vec<Op<M>>,
    ) -> TimestampOutcome {
        self.search(now, Search::Largest, ticket, ops)
    }

    fn search<M>(
        &mut self,
        now: Now,
        search: Search,
        ticket: u64,
        ops: &mut Vec<Op<M>>,
    ) -> TimestampOutcome {
        match self.phase {
            Phase::Running => {}
            Phase::Opening(_) => return TimestampOutcome::Failed(ReadError::NotReady),
            Phase::Closing { .. }
            | Phase::Closed
            | Phase::Failed
            | Phase::Deleting
            | Phase::Deleted => {
                return TimestampOutcome::Failed(ReadError::Closed);
            }
        }

        self.activity.record_use(now.mono);
        match self.begin_job(ticket, Goal::Timestamp(search), ops) {
            Some(Step::Timestamp(outcome)) => outcome,
            Some(Step::Read(_) | Step::Wait) | None => TimestampOutcome::Pending,
        }
    }

    /// Returns the largest timestamp of segment `index`, or starts reading its index to find it.
    pub(in crate::log) fn max_timestamp_of<M>(
        &mut self,
        index: usize,
        ops: &mut Vec<Op<M>>,
    ) -> Option<MaxTimestamp> {
        let max_timestamp = self.segments[index].max_timestamp();
        if max_timestamp.is_none() {
            self.begin_lookup(index, Query::Time(i64::MAX), Requester::MaxTimestamp, ops);
        }
        max_timestamp
    }

    /// Like [`Self::max_timestamp_of`], for all segments from `first` on.
    pub(in crate::log) fn max_timestamp_from<M>(
        &mut self,
        first: usize,
        ops: &mut Vec<Op<M>>,
    ) -> Option<i64> {
        // Segments below the log start remain only until their deletion can begin.
        let known = if first == 0 { self.segments.running_max() } else { &[] };
        let mut largest = known.last().map_or(NO_TIMESTAMP, |max| NO_TIMESTAMP.max(*max));
        for index in first.max(known.len())..self.segments.len() {
            largest = largest.max(self.max_timestamp_of(index, ops)?.timestamp);
        }
        Some(largest)
    }

    /// Completes a lookup with the worker thread's match, or continues with the next batch.
    pub(in crate::log) fn on_job_searched<M>(
        &mut self,
        id: u32,
        result: Result<Computed, IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(mut job) = self.reader.resume_job(id) else { return };

        let step = match result.map(|computed| computed.take::<Option<_>>().flatten()) {
            Ok(Some(record)) if !job.has_lost_segment(self) => {
                Step::Timestamp(TimestampOutcome::Found(record))
            }
            Ok(_) => job.drive(self, ops),
            Err(error) => job.goal.failed(ReadError::Io(error)),
        };
        self.end_step(job, step);
    }
}

impl Job {
    /// Advances a lookup: finds the first segment that can have the timestamp, and searches it.
    pub(super) fn drive_timestamp<M>(
        &mut self,
        log: &mut Log,
        search: Search,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        if let Some(walk) = self.walk {
            return self.continue_walk(log, walk, ops);
        }

        let first = log.segments.index_of(log.offsets.log_start());
        let target = match search {
            Search::AtLeast(target) => target,
            Search::Largest => {
                let Some(largest) = log.max_timestamp_from(first, ops) else { return Step::Wait };
                // If no record has a timestamp, the first record matches.
                largest
            }
        };
        self.goal = Goal::Timestamp(Search::AtLeast(target));

        let older = log.segments.running_max().partition_point(|max| *max < target);
        for index in first.max(older)..log.segments.len() {
            let Some(max) = log.max_timestamp_of(index, ops) else {
                return Step::Wait;
            };
            if max.timestamp >= target && log.segments[index].bytes > 0 {
                return self.search_segment(log, index, target, ops);
            }
        }
        Step::Timestamp(TimestampOutcome::None)
    }

    /// Starts scanning segment `index` at the position that its indexes give for the timestamp
    /// `target`.
    fn search_segment<M>(
        &mut self,
        log: &mut Log,
        index: usize,
        target: i64,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        // Records up to an entry's offset have at most its timestamp, and may equal it. The search
        // must therefore start from an entry strictly below the target.
        let query = Query::Time(target.saturating_sub(1));
        let Some(entry) = self.find_entry(log, index, query, ops) else { return Step::Wait };

        let segment = &log.segments[index];
        let base = segment.base_offset;
        let start = segment.relative(log.offsets.log_start());
        let query = Query::Offset(entry.relative().unwrap_or(0).max(start));
        let Some(entry) = self.find_entry(log, index, query, ops) else { return Step::Wait };

        let walk = Walk { segment: base, position: entry.position(), first_batch: None };
        self.continue_walk(log, walk, ops)
    }

    /// Searches the batch headers in `bytes`, which were read at the scan's position.
    pub(super) fn search_headers<M>(
        &mut self,
        log: &mut Log,
        search: Search,
        bytes: &[u8],
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let (Some(mut walk), Search::AtLeast(target)) = (self.walk, search) else {
            return self.goal.not_found();
        };

        let mut consumed = 0;
        loop {
            let rest = bytes.get(consumed..).unwrap_or_default();
            if is_header_truncated(rest) {
                break;
            }
            let header = match log.header_at(walk.segment, walk.position, rest) {
                Ok(header) => header,
                Err(error) => return self.goal.failed(error),
            };

            let batch_bytes = header.bytes_total();
            if header.max_timestamp >= target && header.last_offset() >= log.offsets.log_start() {
                if rest.len() < batch_bytes && must_open(&header) {
                    self.walk = Some(walk);
                    return self.read_batch(log, walk, batch_bytes, ops);
                }
                match find_within(&header, rest, target, log.offsets.log_start(), INLINE_BYTES_MAX)
                {
                    Ok(Some(record)) => return Step::Timestamp(TimestampOutcome::Found(record)),
                    Ok(None) => {}
                    Err(TooLarge) => {
                        // The scan resumes after this batch if the worker finds no match.
                        self.walk =
                            Some(Walk { position: walk.position + batch_bytes as u64, ..walk });
                        return self.offload_search(log, header, &rest[..batch_bytes], target, ops);
                    }
                }
            }

            consumed += batch_bytes;
            walk.position += batch_bytes as u64;
        }

        // Trailing bytes that are shorter than a header cannot be a batch.
        if consumed == 0 {
            let error = log.quarantine(walk.segment, walk.position, "a truncated batch header");
            return self.goal.failed(error);
        }
        self.continue_walk(log, walk, ops)
    }

    /// Searches a batch on the worker thread, because decompressing it would stall the shard.
    fn offload_search<M>(
        &mut self,
        log: &mut Log,
        header: BatchHeader,
        batch: &[u8],
        target: i64,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let input = (header, batch.to_vec(), target, log.offsets.log_start());
        let work = Work::new(input, |(header, batch, target, log_start)| {
            find_timestamp(&header, &batch, target, log_start)
        });

        self.is_waiting = true;
        let token = log.in_flight_ops.register(Pending::JobSearched { job: self.id });
        ops.push(Op::ComputeOffloaded { token, work });
        Step::Wait
    }

    /// Reads the whole batch at the scan's position, so that its records can be searched.
    fn read_batch<M>(
        &mut self,
        log: &mut Log,
        walk: Walk,
        batch_bytes: usize,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let index = log.segments.index_of(walk.segment);
        let Some(file) = log.file_of(index, ops) else {
            return Step::Wait;
        };

        self.is_waiting = true;
        let token = log.in_flight_ops.register(Pending::JobRead { job: self.id });
        let length = u32::try_from(batch_bytes).unwrap_or(u32::MAX);
        ops.push(Op::Read { token, file, position: walk.position, length });
        Step::Wait
    }
}

/// Returns whether the records must be decoded, because they have individual timestamps or
/// compaction removed some.
fn must_open(header: &BatchHeader) -> bool {
    header.timestamp_type() == TimestampType::CreateTime
        || i64::from(header.record_count) != i64::from(header.last_offset_delta) + 1
}

/// Finds a batch's first record at or after `log_start` with a timestamp of at least `target`. A
/// batch that cannot be decoded has no match.
pub fn find_timestamp(
    header: &BatchHeader,
    bytes: &[u8],
    target: i64,
    log_start: Offset,
) -> Option<TimestampedOffset> {
    find_within(header, bytes, target, log_start, BATCH_PLAIN_BYTES_MAX).ok().flatten()
}

/// A batch decompresses to more than the limit of [`find_within`].
struct TooLarge;

/// Like `find_timestamp`, but fails if the batch decompresses to more than `limit_bytes`.
fn find_within(
    header: &BatchHeader,
    bytes: &[u8],
    target: i64,
    log_start: Offset,
    limit_bytes: usize,
) -> Result<Option<TimestampedOffset>, TooLarge> {
    let result_for = |offset, timestamp| TimestampedOffset {
        offset,
        timestamp,
        leader_epoch: header.leader_epoch,
    };
    if !must_open(header) {
        return Ok(Some(result_for(header.base_offset.max(log_start), header.max_timestamp)));
    }

    let Ok(view) = BatchView::stored(bytes) else { return Ok(None) };
    let open = match OpenBatch::open(&view, limit_bytes) {
        Ok(open) => open,
        Err(OpenError::Compression(CompressionError::TooLarge { .. })) => return Err(TooLarge),
        Err(_) => return Ok(None),
    };

    let mut records = open.records().map_while(Result::ok);
    let first_match =
        records.find(|record| record.timestamp >= target && record.offset >= log_start);
    Ok(first_match.map(|record| result_for(record.offset, record.timestamp)))
}
