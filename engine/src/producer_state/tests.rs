//! Tests of batch classification, the producer limit, expiry and transactions, and a comparison
//! with a naive model.

use std::assert_matches;

use self::Produced::{Appended, Duplicate};
use super::*;
use crate::ids::LeaderEpoch;
use proptest::prelude::*;

fn batch(producer_id: i64, epoch: i16, base_sequence: i32, record_count: i32) -> BatchHeader {
    BatchHeader {
        base_offset: Offset(0),
        batch_length: 49,
        leader_epoch: LeaderEpoch::NONE,
        crc: 0,
        attributes: 0,
        last_offset_delta: record_count - 1,
        base_timestamp: 0,
        max_timestamp: 0,
        producer_id: ProducerId(producer_id),
        producer_epoch: epoch,
        base_sequence,
        record_count,
    }
}

fn transactional(header: BatchHeader) -> BatchHeader {
    BatchHeader { attributes: 0b1_0000, ..header }
}

/// The result of an accepted batch, with the offset of its first record.
#[derive(Debug, PartialEq, Eq)]
enum Produced {
    Appended(i64),
    Duplicate(i64),
}

/// A minimal partition log that assigns offsets to the batches that pass the checks.
#[derive(Default)]
struct Log {
    state: ProducerState,
    end: i64,
}

impl Log {
    fn produce(&mut self, header: BatchHeader) -> Result<Produced, ProducerError> {
        match self.state.check(&header)? {
            Admission::Duplicate(old) => Ok(Duplicate(old.base_offset().0)),
            Admission::Append => {
                let base = self.end;
                let stamped = BatchHeader { base_offset: Offset(base), ..header };
                self.end = stamped.next_offset().0;
                self.state.record(&stamped);
                self.state.verify();
                Ok(Appended(base))
            }
        }
    }

    /// Appends a marker with coordinator epoch 3.
    fn end_txn(
        &mut self,
        producer_id: i64,
        epoch: i16,
        outcome: TxnOutcome,
    ) -> Option<CompletedTxn> {
        let control_and_transactional = 0b11_0000;
        let header = BatchHeader {
            attributes: control_and_transactional,
            base_offset: Offset(self.end),
            ..batch(producer_id, epoch, -1, 1)
        };
        let marker = EndTxn { outcome, coordinator_epoch: 3, timestamp: 0 };
        self.state.check_marker(&header, marker).expect("not fenced");

        self.end += 1;
        let completed = self.state.record_marker(&header, marker);
        self.state.verify();
        completed
    }
}

#[test]
fn each_of_the_last_five_batches_is_a_duplicate_and_the_sixth_is_out_of_order() {
    let mut log = Log::default();
    for index in 0..6 {
        assert_eq!(log.produce(batch(1, 0, index * 3, 3)), Ok(Appended(i64::from(index) * 3)));
    }

    for index in 1..6 {
        assert_eq!(log.produce(batch(1, 0, index * 3, 3)), Ok(Duplicate(i64::from(index) * 3)));
    }

    let forgotten = log.produce(batch(1, 0, 0, 3));
    assert_matches!(forgotten, Err(ProducerError::OutOfOrder { last_sequence: 17, .. }));

    // The same start with another length is no duplicate.
    let other = log.produce(batch(1, 0, 15, 2));
    assert_matches!(other, Err(ProducerError::OutOfOrder { .. }));
}

#[test]
fn a_gap_is_out_of_order_and_appends_nothing() {
    let mut log = Log::default();
    assert_eq!(log.produce(batch(1, 0, 0, 2)), Ok(Appended(0)));
    assert!(log.produce(batch(1, 0, 3, 1)).is_err());
    assert_eq!(log.produce(batch(1, 0, 2, 1)), Ok(Appended(2)));
}

#[test]
fn an_unknown_producer_may_start_anywhere() {
    let mut log = Log::default();
    assert_eq!(log.produce(batch(1, 7, 500, 2)), Ok(Appended(0)));
    assert_eq!(log.produce(batch(1, 7, 502, 2)), Ok(Appended(2)));
}

#[test]
fn an_unknown_producer_must_resume_at_its_rejected_batch() {
    let mut log = Log::default();
    // The first batch is rejected, and the second was sent before that response arrived.
    log.state.record_rejected(&batch(7, 0, 0, 5));
    log.state.record_rejected(&batch(7, 0, 5, 5));

    let error = log.produce(batch(7, 0, 5, 5)).unwrap_err();
    assert_matches!(error, ProducerError::OutOfOrder { base_sequence: 5, .. });
    assert_eq!(log.produce(batch(7, 0, 0, 5)), Ok(Appended(0)));
    assert_eq!(log.produce(batch(7, 0, 5, 5)), Ok(Appended(5)));

    // Another producer, or the same producer in a new epoch, is not affected.
    log.state.record_rejected(&batch(8, 0, 0, 1));
    assert_eq!(log.produce(batch(9, 0, 41, 1)), Ok(Appended(10)));
    assert_eq!(log.produce(batch(8, 1, 0, 1)), Ok(Appended(11)));
}

#[test]
fn refused_batches_are_remembered_up_to_a_bound() {
    let mut state = ProducerState::default();
    for id in 0..2 * i64::try_from(REFUSED_MAX).unwrap() {
        state.record_rejected(&batch(id, 0, 0, 1));
    }

    assert_eq!(state.refused.len(), REFUSED_MAX);
    assert_eq!(state.check(&batch(0, 0, 9, 1)), Ok(Admission::Append), "the oldest is gone");
}

#[test]
fn a_lower_epoch_is_fenced_and_a_higher_one_starts_at_zero() {
    let mut log = Log::default();
    assert_eq!(log.produce(batch(1, 3, 0, 2)), Ok(Appended(0)));
    assert_eq!(
        log.produce(batch(1, 2, 2, 1)),
        Err(ProducerError::InvalidEpoch { producer_id: ProducerId(1), epoch: 2, current: 3 })
    );

    let late = log.produce(batch(1, 4, 2, 1));
    assert_matches!(late, Err(ProducerError::NewEpochNotAtZero { .. }));
    assert_eq!(log.produce(batch(1, 4, 0, 1)), Ok(Appended(2)));

    // Batches of the old epoch are fenced instead of being treated as duplicates.
    let old = log.produce(batch(1, 3, 0, 2));
    assert_matches!(old, Err(ProducerError::InvalidEpoch { .. }));
}

#[test]
fn sequences_wrap_from_the_largest_to_zero() {
    let mut log = Log::default();
    assert_eq!(log.produce(batch(1, 0, i32::MAX - 1, 1)), Ok(Appended(0)));
    // This one holds the sequences 2^31 - 1, 0 and 1.
    assert_eq!(log.produce(batch(1, 0, i32::MAX, 3)), Ok(Appended(1)));
    assert_eq!(log.produce(batch(1, 0, i32::MAX, 3)), Ok(Duplicate(1)));
    assert_eq!(log.produce(batch(1, 0, 2, 1)), Ok(Appended(4)));

    let mut log = Log::default();
    assert_eq!(log.produce(batch(1, 0, i32::MAX, 1)), Ok(Appended(0)));
    assert_eq!(log.produce(batch(1, 0, 0, 1)), Ok(Appended(1)));
}

#[test]
fn idle_producers_expire_by_their_last_timestamp_unless_in_a_transaction() {
    let mut log = Log::default();
    log.produce(BatchHeader { max_timestamp: 100, ..batch(1, 0, 0, 1) }).expect("new");
    log.produce(BatchHeader { max_timestamp: 300, ..batch(2, 0, 0, 1) }).expect("new");
    let open = transactional(batch(3, 0, 0, 1));
    log.produce(BatchHeader { max_timestamp: 100, ..open }).expect("new");

    assert_eq!(log.state.expire(|timestamp, _| timestamp >= 100), 0);
    assert_eq!(log.state.expire(|timestamp, _| timestamp > 100), 1);
    assert!(log.state.entry(ProducerId(1)).is_none());
    assert_eq!(log.state.len(), 2);
}

#[test]
fn the_first_unstable_offset_follows_markers_and_the_high_watermark() {
    let mut log = Log::default();
    assert_eq!(log.state.first_unstable_offset(), None);
    log.produce(batch(9, 0, 0, 5)).expect("plain");
    log.produce(transactional(batch(1, 0, 0, 2))).expect("opens at 5");
    log.produce(transactional(batch(2, 0, 0, 2))).expect("opens at 7");
    log.produce(transactional(batch(1, 0, 2, 1))).expect("goes on at 9");
    assert_eq!(log.state.first_unstable_offset(), Some(Offset(5)));

    let completed = log.end_txn(1, 0, TxnOutcome::Aborted);
    assert_eq!(
        completed,
        Some(CompletedTxn {
            producer_id: ProducerId(1),
            first_offset: Offset(5),
            last_offset: Offset(10),
            outcome: TxnOutcome::Aborted,
            last_stable_offset: Offset(7),
        })
    );
    assert_eq!(log.state.first_undecided_offset(), Some(Offset(7)));

    // The marker at 10 is not replicated before the watermark has passed it.
    assert_eq!(log.state.first_unstable_offset(), Some(Offset(5)));
    log.state.on_high_watermark(Offset(10));
    assert_eq!(log.state.first_unstable_offset(), Some(Offset(5)));
    log.state.on_high_watermark(Offset(11));
    assert_eq!(log.state.first_unstable_offset(), Some(Offset(7)));

    let completed = log.end_txn(2, 0, TxnOutcome::Committed).expect("was open");
    assert_eq!(completed.last_stable_offset, Offset(12));
    assert_eq!(log.end_txn(2, 0, TxnOutcome::Committed), None);
}

#[test]
fn a_plain_batch_inside_a_transaction_is_refused() {
    let mut log = Log::default();
    log.produce(transactional(batch(1, 0, 0, 1))).expect("opens");
    assert_eq!(
        log.produce(batch(1, 0, 1, 1)),
        Err(ProducerError::NotTransactional { producer_id: ProducerId(1) })
    );
}

#[test]
fn a_coordinators_batches_are_checked_by_epoch_only() {
    let mut log = Log::default();
    assert_eq!(log.produce(transactional(batch(1, 3, -1, 2))), Ok(Appended(0)));
    assert_eq!(log.produce(transactional(batch(1, 3, -1, 2))), Ok(Appended(2)));
    let old = log.produce(transactional(batch(1, 2, -1, 2)));
    assert_matches!(old, Err(ProducerError::InvalidEpoch { .. }));
}

#[test]
fn an_old_coordinator_is_fenced() {
    let mut log = Log::default();
    log.produce(transactional(batch(1, 0, 0, 1))).expect("opens");
    log.end_txn(1, 0, TxnOutcome::Committed).expect("was open");

    // `end_txn` has written its marker with coordinator epoch 3.
    let old = EndTxn { outcome: TxnOutcome::Aborted, coordinator_epoch: 2, timestamp: 0 };
    assert_matches!(
        log.state.check_marker(&batch(1, 0, -1, 1), old),
        Err(ProducerError::CoordinatorFenced { current: 3, .. })
    );
}

/// A batch that a producer sends in the model.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Sent {
    epoch: i16,
    sequence: i32,
    count: i32,
}

/// Applies the rules as Kafka's documentation states them. `history` has all of the producer's
/// batches with their offsets. Returns `None` if the batch is rejected.
fn model(history: &[(Sent, i64)], sent: Sent, log_end: i64) -> Option<Produced> {
    let Some((last, _)) = history.last() else { return Some(Appended(log_end)) };
    if sent.epoch != last.epoch {
        return (sent.epoch > last.epoch && sent.sequence == 0).then_some(Appended(log_end));
    }

    let same_epoch = history.iter().rev().take_while(|(old, _)| old.epoch == last.epoch);
    if let Some((_, offset)) = same_epoch.take(5).find(|(old, _)| *old == sent) {
        return Some(Duplicate(*offset));
    }

    let next_sequence = (i64::from(last.sequence) + i64::from(last.count)) % (1 << 31);
    (i64::from(sent.sequence) == next_sequence).then_some(Appended(log_end))
}

proptest! {
    #[test]
    fn verdicts_agree_with_a_naive_model(
        steps in proptest::collection::vec(
            (0_i64..3, 0_i16..3, 0_usize..8, -1_i32..3, 1_i32..4), 1..200),
        start in prop_oneof![Just(0), Just(i32::MAX - 4), 0..i32::MAX],
    ) {
        let mut log = Log::default();
        let mut histories = vec![Vec::new(); 3];
        for (id, epoch, back, shift, count) in steps {
            let history: &mut Vec<(Sent, i64)> =
                &mut histories[usize::try_from(id).expect("small")];
            // Most batches have the next sequence or repeat an old batch.
            let sent = match (history.len().checked_sub(back), history.last()) {
                (_, None) => Sent { epoch, sequence: start, count },
                (Some(index), Some(_)) if index < history.len() => history[index].0,
                (_, Some((last, _))) if shift == 2 => Sent { epoch, sequence: 0, ..*last },
                (_, Some((last, _))) => {
                    let sequence = last.sequence.wrapping_add(last.count + shift.min(0)) & i32::MAX;
                    Sent { epoch: last.epoch, sequence, count }
                }
            };
            let end = log.end;

            let produced = log.produce(batch(id, sent.epoch, sent.sequence, sent.count)).ok();

            prop_assert_eq!(&produced, &model(history, sent, end));
            if let Some(Appended(offset)) = produced {
                history.push((sent, offset));
            } else {
                prop_assert_eq!(log.end, end);
            }
        }
    }
}
