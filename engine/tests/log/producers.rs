//! Many producers on one partition: a retry is never stored twice.

use millrace_engine::{
    AppendError, LogConfig, Offset, Opening, ProducerError, ProducerId, ProducerStamp,
    ValidatedBatch,
};

use super::TIMESTAMP;
use super::rig::{Rig, base_offset_of, batch, producer_batch, small_segments};

pub(crate) fn idempotent_batch(id: i64, base_sequence: i32) -> ValidatedBatch {
    producer_batch(1, 1, TIMESTAMP, ProducerStamp { id: ProducerId(id), epoch: 0, base_sequence })
}

#[test]
fn retry_is_a_duplicate_after_many_other_producers_and_after_a_restart() {
    let mut rig = Rig::new(LogConfig::default());
    for id in 0..12_000 {
        rig.log.append(rig.world.now(), &idempotent_batch(id, 0), 0).unwrap();
    }
    rig.settle();
    assert_eq!(rig.append(&idempotent_batch(0, 0)), Ok(Offset(0)));

    let checkpoint = Some(rig.close());
    rig.kill();
    rig.reopen(Opening { is_clean: true, checkpoint, ..Opening::default() });
    assert_eq!(rig.append(&idempotent_batch(1, 0)), Ok(Offset(1)));
    assert_eq!(rig.log.log_end_offset(), Offset(12_000));
}

#[test]
fn an_active_producer_with_old_timestamps_does_not_expire() {
    let mut rig = Rig::new(LogConfig::default());
    rig.run_for_ms(10 * rig.log.spec().config.producer_id_expiration_ms);
    rig.append(&idempotent_batch(1, 0)).unwrap();

    assert_eq!(rig.log.expire_producers(rig.world.now()), 0);
    assert_eq!(rig.append(&idempotent_batch(1, 0)), Ok(Offset(0)), "the retry is recognized");
    assert_eq!(rig.log.expire_producers(rig.world.now()), 1);
}

#[test]
fn at_the_limit_only_new_producers_are_refused_until_others_expire() {
    let config =
        LogConfig { producers_max: 2, producer_id_expiration_ms: 1, ..LogConfig::default() };
    let mut rig = Rig::new(config);
    for id in [1, 2] {
        rig.append(&idempotent_batch(id, 0)).unwrap();
    }

    let refused = AppendError::Producer(ProducerError::TooManyProducers { count: 2 });
    assert_eq!(rig.append(&idempotent_batch(3, 0)), Err(refused));
    assert_eq!(rig.append(&idempotent_batch(1, 0)), Ok(Offset(0)));
    assert_eq!(rig.append(&idempotent_batch(1, 1)), Ok(Offset(2)));
    assert_eq!(rig.append(&batch(1, 1, TIMESTAMP)), Ok(Offset(3)));

    rig.run_for_ms(1);
    assert_eq!(rig.log.expire_producers(rig.world.now()), 2);
    assert!(rig.append(&idempotent_batch(3, 1)).is_err(), "the refused batch must come first");
    assert_eq!(rig.append(&idempotent_batch(3, 0)), Ok(Offset(4)));
}

#[test]
fn retry_is_a_duplicate_after_a_failed_snapshot_and_a_truncation_below_all_others() {
    let mut rig = Rig::new(small_segments());
    rig.append(&idempotent_batch(1, 0)).unwrap();
    for _ in 0..60 {
        rig.append(&batch(1, 200, TIMESTAMP)).unwrap();
    }
    rig.append(&idempotent_batch(1, 1)).unwrap();

    // Removing the second segment's snapshot simulates a failure to write it.
    let second = rig.segment_names().remove(1);
    rig.remove(&second.replace(".log", ".snapshot"));
    rig.advance_log_start(base_offset_of(&second)).unwrap();
    let end = base_offset_of(&second) + 2;
    rig.truncate_to(end);
    assert_eq!(rig.append(&idempotent_batch(1, 0)), Ok(Offset(0)));

    rig.kill();
    rig.reopen(Opening::default());
    assert_eq!(rig.append(&idempotent_batch(1, 0)), Ok(Offset(0)));
    assert_eq!(rig.append(&idempotent_batch(1, 1)), Ok(Offset(end)), "the truncated batch is new");
}
