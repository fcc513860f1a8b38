//! Validates and applies a member's acknowledgements.

use std::ops::Range;
use std::sync::Arc;

use millrace_io::Mono;
use millrace_net::ErrorCode;
use millrace_net::messages::share_fetch::AcknowledgementBatch;
use millrace_net::share_fetch::Acknowledgement;

use super::Window;
use crate::{DeliveryState, ShareError};

const NOT_HELD: ShareError = ShareError::new(
    ErrorCode::InvalidRecordState,
    "The member does not hold the record's lock. The lock may have timed out.",
);

/// Checks the form of one partition's acknowledgements. `is_renewal` is the request's `IsRenewAck`.
pub fn check_acknowledgements(
    batches: &[AcknowledgementBatch],
    is_renewal: bool,
) -> Result<(), ShareError> {
    let type_max = if is_renewal { Acknowledgement::Renew } else { Acknowledgement::Reject } as i8;
    let mut previous = -1;
    for AcknowledgementBatch { first_offset, last_offset, acknowledge_types: types } in batches {
        let width = last_offset.abs_diff(*first_offset).saturating_add(1);
        let message = if first_offset > last_offset || *first_offset < previous {
            "The acknowledged offsets are not in ascending order."
        } else if types.len() != 1 && types.len() as u64 != width {
            "A range needs one acknowledge type, or one for each offset."
        } else if types.iter().any(|kind| !(0..=type_max).contains(kind)) {
            "An acknowledge type is unknown, or is a renewal without IsRenewAck."
        } else {
            previous = *last_offset;
            continue;
        };
        return Err(ShareError::new(ErrorCode::InvalidRequest, message));
    }
    Ok(())
}

impl Window {
    /// Applies all of `batches`, or none. They must have passed [`check_acknowledgements`]. Offsets
    /// below the start offset are ignored.
    pub fn acknowledge(
        &mut self,
        now: Mono,
        member: &Arc<str>,
        batches: &[AcknowledgementBatch],
    ) -> Result<(), ShareError> {
        let batches = &batches[batches.partition_point(|batch| batch.last_offset < self.start)..];
        for batch in batches {
            self.check_held(member, batch)?;
        }
        // An offset in two batches would no longer be held when the second one is applied.
        if batches.windows(2).any(|pair| pair[0].last_offset == pair[1].first_offset) {
            return Err(NOT_HELD);
        }

        for batch in batches {
            let mut first = batch.first_offset;
            let types = &batch.acknowledge_types;
            // A single type applies to the whole batch. Otherwise each offset has its own.
            for run in types.chunk_by(i8::eq) {
                let end =
                    if types.len() == 1 { batch.last_offset + 1 } else { first + run.len() as i64 };
                if let Some(kind) = Acknowledgement::from_code(run[0]) {
                    self.apply(now, member, first..end, kind);
                }
                first = end;
            }
        }

        self.settle();
        Ok(())
    }

    /// Checks that the member holds every lock in a batch, and that any renewal in it is allowed.
    fn check_held(
        &self,
        member: &Arc<str>,
        batch: &AcknowledgementBatch,
    ) -> Result<(), ShareError> {
        if self.spans.is_empty() {
            return Err(NOT_HELD);
        }
        if batch.last_offset >= self.end() {
            let message = "An acknowledged offset has not been delivered.";
            return Err(ShareError::new(ErrorCode::InvalidRequest, message));
        }

        let spans = self.spans.range(self.index_of(batch.first_offset)..);
        let mut spans = spans.take_while(|span| span.offsets.start <= batch.last_offset);
        if !spans.all(|span| span.lock.as_ref().is_some_and(|lock| lock.owner == *member)) {
            return Err(NOT_HELD);
        }

        if !self.config.allows_renewal
            && batch.acknowledge_types.contains(&(Acknowledgement::Renew as i8))
        {
            let message = "The group has share.renew.acknowledge.enable=false.";
            return Err(ShareError::new(ErrorCode::InvalidRecordState, message));
        }
        Ok(())
    }

    fn apply(&mut self, now: Mono, member: &Arc<str>, offsets: Range<i64>, kind: Acknowledgement) {
        for index in self.isolate(offsets) {
            let width = self.spans[index].width() as u64;
            match kind {
                Acknowledgement::Gap => self.set(index, DeliveryState::Archived),
                Acknowledgement::Accept => {
                    self.tally.accepted += width;
                    self.set(index, DeliveryState::Acknowledged);
                }
                Acknowledgement::Release => {
                    self.tally.released += width;
                    self.fail_attempt(index);
                }
                Acknowledgement::Reject => {
                    self.tally.rejected += width;
                    let is_rejected = true;
                    self.discard(index, is_rejected);
                }
                Acknowledgement::Renew => self.lock(index, member, now),
            }
        }
    }
}
