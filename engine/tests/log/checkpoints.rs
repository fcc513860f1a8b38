//! A checkpoint's increments have only what has changed, and reproduce the log's state.

use millrace_engine::checkpoint::CheckpointTracker;
use millrace_engine::{LogConfig, Opening, ShardCheckpoint};

use super::TIMESTAMP;
use super::producers::idempotent_batch;
use super::rig::{Rig, batch, small_segments};

#[derive(Default)]
struct File {
    tracker: CheckpointTracker,
    bytes: Vec<u8>,
}

impl File {
    /// Writes the log's changes, checks the file against the log, and returns the bytes written.
    fn update(&mut self, rig: &mut Rig) -> usize {
        self.tracker.add_log("t-0".to_owned(), 1, &mut rig.log);
        let written = self.tracker.finish(7, 3);
        self.bytes.extend(&written);

        let stored = ShardCheckpoint::decode(&self.bytes).unwrap();
        assert_eq!(stored.partitions, [("t-0".to_owned(), 1, rig.log.checkpoint())]);
        assert_eq!(ShardCheckpoint::merge(&self.bytes), Ok(stored.encode()));
        written.len()
    }
}

#[test]
fn increment_follows_neither_past_producers_nor_segments() {
    let increment_bytes = |history: i64| {
        let mut rig = Rig::new(small_segments());
        for id in 0..history {
            rig.append(&idempotent_batch(id, 0)).unwrap();
            rig.append(&batch(1, 500, TIMESTAMP)).unwrap();
        }
        let mut file = File::default();
        file.update(&mut rig);
        assert_eq!(file.update(&mut rig), 0);

        rig.append(&idempotent_batch(3, 1)).unwrap();
        let append_bytes = file.update(&mut rig);

        rig.truncate_to(2 * history - 15);
        (append_bytes, file.update(&mut rig))
    };

    // The append may also have begun a segment.
    let [short, long] = [20, 1_000].map(increment_bytes);
    assert!(long.0 < short.0 + 100 && long.1 < short.1 + 100, "{short:?}, {long:?}");
}

#[test]
fn increments_follow_unwritten_batches_expiry_deletion_and_recovery() {
    let mut rig = Rig::new(LogConfig { producer_id_expiration_ms: 1, ..small_segments() });
    let mut file = File::default();
    for number in 0..120 {
        rig.queue(&idempotent_batch((number % 7).into(), number / 7));
        file.update(&mut rig);
        rig.append(&batch(1, 300, TIMESTAMP)).unwrap();
        file.update(&mut rig);
    }

    rig.advance_log_start(100).unwrap();
    file.update(&mut rig);
    rig.truncate_to(150);
    file.update(&mut rig);
    assert_eq!(rig.log.expire_producers(rig.world.now()), 7);
    file.update(&mut rig);

    rig.kill();
    rig.reopen(Opening::default());
    file.update(&mut rig);

    file.bytes.extend(file.tracker.finish(7, 4));
    let empty = ShardCheckpoint { cache_id: 7, broker_epoch: Some(4), partitions: Vec::new() };
    assert_eq!(ShardCheckpoint::decode(&file.bytes), Ok(empty));
}

#[test]
fn torn_last_increment_is_ignored_and_earlier_damage_invalidates_the_file() {
    let mut rig = Rig::new(LogConfig::default());
    let mut file = File::default();
    let [base_end, first_end, end] = [0, 1, 2].map(|id| {
        rig.append(&idempotent_batch(id, 0)).unwrap();
        file.update(&mut rig);
        file.bytes.len()
    });

    let previous = ShardCheckpoint::decode(&file.bytes[..first_end]);
    for at in base_end..end {
        let mut flipped = file.bytes.clone();
        flipped[at] ^= 0x41;
        assert!(ShardCheckpoint::merge(&flipped).is_err());

        if at < first_end {
            assert!(ShardCheckpoint::decode(&flipped).is_err(), "flipped at {at}");
        } else {
            assert_eq!(ShardCheckpoint::decode(&flipped), previous, "flipped at {at}");
            assert_eq!(ShardCheckpoint::decode(&file.bytes[..at]), previous, "truncated at {at}");
        }
    }
}

#[test]
fn increments_follow_rolls_syncs_and_retention_in_a_long_log() {
    let mut rig = Rig::new(small_segments());
    let mut file = File::default();
    for round in 0..20 {
        for _ in 0..40 {
            rig.append(&batch(1, 1_500, TIMESTAMP)).unwrap();
        }
        file.update(&mut rig);

        rig.advance_log_start(round * 5).unwrap();
        rig.run_for_ms(10_000);
        file.update(&mut rig);
    }
    assert!(rig.log.segment_count() > 200);
}
