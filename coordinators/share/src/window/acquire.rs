//! Selects and locks the offsets of one delivery, lowest first.
//!
//! New offsets are divided into *units* at the boundaries of the log's batches. Unless the member
//! sets a strict limit, it gets all available offsets of a unit. Records that keep failing are
//! delivered in ever smaller portions, so that one bad record does not exhaust its neighbors.

use std::ops::Range;
use std::sync::Arc;

use millrace_io::Mono;
use millrace_net::messages::share_fetch::AcquiredRecords;

use super::{Span, Window};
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
    /// Limits a demand to the window's room. A full window only redelivers, which needs no room.
    fn budget(&self, demand: Demand) -> i64 {
        if self.room() > 0 { demand.records.min(self.room()) } else { demand.records }
    }

    /// The offset up to which [`Self::acquire`] can use batches.
    pub fn wanted_end(&self, demand: Demand) -> i64 {
        let mut left = self.budget(demand);
        let mut end = self.next;
        for span in self.spans.range(self.index_of(self.next)..).filter(|span| span.is_available())
        {
            if left <= span.width() {
                let exact = span.offsets.start + left;
                // Unless the demand is strict, offsets that were acquired together stay together.
                return if demand.is_strict { exact } else { exact.max(span.unit.end) };
            }
            left -= span.width();
            end = span.offsets.end;
        }

        // The remaining demand needs new offsets, which a full window cannot add.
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
        let Some(read_end) = batches.last().map(|batch| batch.offsets.end) else {
            return Vec::new();
        };
        // A full window only redelivers the offsets that it already has.
        let end = if self.room() > 0 { read_end } else { read_end.min(self.end()) };
        let demand = Demand { records: self.budget(demand), ..demand };
        let mut delivery = Delivery { now, member, demand, acquired: Vec::new() };

        while delivery.demand.records > 0 && self.next < end && self.next_offset().is_some() {
            let batches =
                &batches[batches.partition_point(|batch| batch.offsets.end <= self.next)..];
            if batches[0].offsets.start > self.next {
                self.skip_gap(batches[0].offsets.start);
                continue;
            }

            let offsets = self.next..self.next_unit(delivery.demand, batches).min(end);
            let inside = batches.iter().take_while(|batch| batch.offsets.start < offsets.end);
            for batch in inside.filter(|batch| batch.is_aborted) {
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

    /// Returns the end of the unit of the next offset. Forms the unit if the offset is new. The
    /// first of `batches` must contain that offset. A unit is a range that is delivered together.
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
        let count = batches.partition_point(|batch| batch.offsets.start - self.next < size);
        let unit = self.next..batches[count - 1].offsets.end.min(limit);

        self.extend_to(unit.end);
        let index = self.isolate(unit.clone()).start;
        self.spans[index].unit = unit.clone();
        unit.end
    }

    /// Acquires available offsets of one unit: a range that is delivered and redelivered together.
    fn take(&mut self, delivery: &mut Delivery<'_>, offsets: Range<i64>) {
        let indexes = self.isolate(offsets);
        let threshold = self.failing_threshold();
        let is_failing = self
            .spans
            .range(indexes.clone())
            .any(|span| span.is_available() && span.delivery_count >= threshold);

        // A failing unit does not share a delivery with other units.
        let earlier_ranges = delivery.acquired.len();
        let mut allowed = if is_failing && earlier_ranges > 0 {
            0
        } else if delivery.demand.is_strict {
            delivery.demand.records
        } else {
            i64::MAX
        };

        let mut taken = 0;
        for index in indexes {
            let span = &self.spans[index];
            if !span.is_available() {
                continue;
            }

            allowed = allowed.min(self.portion_max(span));
            let width = span.width().min(allowed - taken);
            if width <= 0 {
                break;
            }

            let range = self.lock_prefix(index, width, delivery);
            // Adjacent ranges of this unit are joined if they have the same delivery count.
            if let Some(last) = delivery.acquired[earlier_ranges..].last_mut()
                && last.last_offset + 1 == range.first_offset
                && last.delivery_count == range.delivery_count
            {
                last.last_offset = range.last_offset;
            } else {
                delivery.acquired.push(range);
            }
            taken += width;
        }

        self.tally.acquired += taken as u64;
        delivery.demand.records = if is_failing { 0 } else { delivery.demand.records - taken };
    }

    /// The delivery count from which records are delivered in smaller portions. It is half of the
    /// delivery limit, rounded up, and at least 2.
    fn failing_threshold(&self) -> i16 {
        ((self.config.delivery_limit + 1) / 2).max(2)
    }

    /// Returns how many offsets of its unit a delivery with `span` may have. The number is halved
    /// with each attempt from the threshold on, and is 1 for the last attempt.
    fn portion_max(&self, span: &Span) -> i64 {
        let limit = self.config.delivery_limit;
        let threshold = self.failing_threshold();

        if limit > 2 && span.delivery_count >= limit - 1 {
            1
        } else if span.delivery_count >= threshold {
            // The cap keeps the shift within the width of an offset.
            let halvings = (span.delivery_count - threshold + 1).min(62);
            ((span.unit.end - span.unit.start) >> halvings).max(1)
        } else {
            i64::MAX
        }
    }

    /// Acquires the first `width` offsets of an available span.
    fn lock_prefix(
        &mut self,
        index: usize,
        width: i64,
        delivery: &Delivery<'_>,
    ) -> AcquiredRecords {
        let first_offset = self.spans[index].offsets.start;
        self.split(first_offset + width);
        self.lock(index, delivery.member, delivery.now);

        let span = &mut self.spans[index];
        span.state = DeliveryState::Acquired;
        span.delivery_count = span.delivery_count.saturating_add(1);
        AcquiredRecords {
            first_offset,
            last_offset: first_offset + width - 1,
            delivery_count: span.delivery_count,
        }
    }
}
