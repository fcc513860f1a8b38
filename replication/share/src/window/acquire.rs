//! Selects and locks the offsets of one delivery, lowest first.
//!
//! New offsets are divided into *units* at the boundaries of the log's batches. Unless the member
//! sets a strict limit, it gets all available offsets of a unit. Records that keep failing are
//! delivered in ever smaller portions, so that one bad record does not exhaust its neighbors.

use std::ops::Range;
use std::sync::Arc;

use millrace_io::Mono;
use millrace_net::messages::share_fetch::AcquiredRecords;

use super::Window;
use crate::DeliveryState;

/// How many offsets a fetch wants.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// The number of offsets. It is rounded up to whole units unless `is_strict`.
    pub records: i64,
    /// A new unit ends at the first batch boundary after this many offsets.
    pub unit_size: i64,
    /// The acquire mode is `record_limit`.
    pub is_strict: bool,
}

/// A batch of the log.
#[derive(Clone, Debug)]
pub struct LogBatch {
    /// The batch's offsets.
    pub offsets: Range<i64>,
    /// The batch's position in its file.
    pub bytes: Range<u64>,
    /// The group skips the batch, because its transaction was aborted.
    pub is_aborted: bool,
}

/// A delivery that is being assembled.
struct Delivery<'a> {
    now: Mono,
    member: &'a Arc<str>,
    /// What is left of the demand.
    demand: Demand,
    acquired: Vec<AcquiredRecords>,
}

impl Window {
    fn budget(&self, demand: Demand) -> i64 {
        if self.room() > 0 { demand.records.min(self.room()) } else { demand.records }
    }

    /// The offset up to which [`Self::acquire`] can use batches.
    pub fn wanted_end(&self, demand: Demand) -> i64 {
        let (mut left, mut end) = (self.budget(demand), self.next);
        for span in self.spans.range(self.index_of(self.next)..).filter(|it| it.is_available()) {
            if left <= span.width() {
                let exact = span.offsets.start + left;
                return if demand.is_strict { exact } else { exact.max(span.unit.end) };
            }
            (left, end) = (left - span.width(), span.offsets.end);
        }
        if self.room() > 0 { self.end().saturating_add(left) } else { end }
    }

    /// Acquires offsets of `batches`, which are what a read at [`Self::next_offset`] has returned.
    /// If the result is empty, offsets without a deliverable record were skipped.
    pub fn acquire(
        &mut self,
        now: Mono,
        member: &Arc<str>,
        demand: Demand,
        batches: &[LogBatch],
    ) -> Vec<AcquiredRecords> {
        let is_available = |state| state == DeliveryState::Available;
        let Some(read_end) = batches.last().map(|it| it.offsets.end) else { return Vec::new() };
        let end = if self.room() > 0 { read_end } else { read_end.min(self.end()) };
        let demand = Demand { records: self.budget(demand), ..demand };
        let mut delivery = Delivery { now, member, demand, acquired: Vec::new() };
        while delivery.demand.records > 0 && self.next < end && self.next_offset().is_some() {
            let batches = &batches[batches.partition_point(|it| it.offsets.end <= self.next)..];
            if batches[0].offsets.start > self.next {
                self.skip_gap(batches[0].offsets.start);
                continue;
            }
            let offsets = self.next..self.next_unit(delivery.demand, batches).min(end);
            let inside = batches.iter().take_while(|it| it.offsets.start < offsets.end);
            for batch in inside.filter(|it| it.is_aborted) {
                self.archive_if(batch.offsets.clone(), is_available);
            }
            self.take(&mut delivery, offsets);
            self.settle();
        }
        delivery.acquired
    }

    /// Archives the available offsets below `end`, whose records compaction has removed.
    fn skip_gap(&mut self, end: i64) {
        self.extend_to(end);
        self.archive_if(self.next.min(end)..end, |state| state == DeliveryState::Available);
        self.settle();
    }

    /// Returns the end of the unit of the next offset. Forms the unit if the offset is new.
    fn next_unit(&mut self, demand: Demand, batches: &[LogBatch]) -> i64 {
        let limit = match self.spans.get(self.index_of(self.next)) {
            Some(span) if !span.unit.is_empty() => return span.unit.end,
            Some(span) => span.offsets.end,
            None => i64::MAX,
        };
        let size = if demand.is_strict {
            demand.records
        } else {
            demand.unit_size.clamp(1, demand.records)
        };
        let count = batches.partition_point(|it| it.offsets.start - self.next < size);
        let unit = self.next..batches[count - 1].offsets.end.min(limit);
        self.extend_to(unit.end);
        let index = self.isolate(unit.clone()).start;
        self.spans[index].unit = unit.clone();
        unit.end
    }

    /// Acquires available offsets of one unit.
    fn take(&mut self, delivery: &mut Delivery<'_>, offsets: Range<i64>) {
        let limit = self.config.delivery_limit;
        let threshold = ((limit + 1) / 2).max(2);
        let (indexes, earlier) = (self.isolate(offsets), delivery.acquired.len());
        let is_failing =
            self.spans.range(indexes.clone()).any(|it| it.is_available() && it.count >= threshold);
        let mut most = match delivery.demand {
            _ if is_failing && earlier > 0 => 0,
            Demand { is_strict: true, records, .. } => records,
            Demand { .. } => i64::MAX,
        };
        let mut taken = 0;
        for index in indexes {
            let span = &self.spans[index];
            if !span.is_available() {
                continue;
            }
            if limit > 2 && span.count >= limit - 1 {
                most = most.min(1);
            } else if span.count >= threshold {
                let halvings = (span.count - threshold + 1).min(62);
                most = most.min(((span.unit.end - span.unit.start) >> halvings).max(1));
            }
            let (first_offset, width) = (span.offsets.start, span.width().min(most - taken));
            if width <= 0 {
                break;
            }
            self.split(first_offset + width);
            self.lock(index, delivery.member, delivery.now);
            let span = &mut self.spans[index];
            (span.state, span.count) = (DeliveryState::Acquired, span.count.saturating_add(1));
            let (last_offset, delivery_count) = (first_offset + width - 1, span.count);
            match delivery.acquired[earlier..].last_mut() {
                Some(it)
                    if (it.last_offset + 1, it.delivery_count)
                        == (first_offset, delivery_count) =>
                {
                    it.last_offset = last_offset;
                }
                _ => delivery.acquired.push(AcquiredRecords {
                    first_offset,
                    last_offset,
                    delivery_count,
                }),
            }
            taken += width;
        }
        self.tally.acquired += taken as u64;
        delivery.demand.records = if is_failing { 0 } else { delivery.demand.records - taken };
    }
}
