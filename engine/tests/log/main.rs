//! Tests of the partition log on a simulated machine.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    clippy::wildcard_enum_match_arm,
    clippy::case_sensitive_file_extension_comparisons,
    reason = "tests"
)]

mod aged;
mod checkpoints;
mod committed;
mod compaction;
mod costs;
mod covered;
mod disk_space;
mod exhausted;
mod external_changes;
mod held;
mod legacy;
mod lifecycle;
mod lost;
mod model;
mod observations;
mod periodic_sync;
mod producers;
mod recovery;
mod recreated_topic;
mod replica;
mod rig;
mod shortened;
mod storage;
mod tiered;
mod transactions;

use millrace_engine::{LogConfig, Offset, Opening};
use rig::{Rig, batch, small_segments};

/// The usual record timestamp: ten minutes before the simulated clock starts.
const TIMESTAMP: i64 = 1_767_225_000_000;

#[test]
fn appended_batches_are_read_back() {
    let mut rig = Rig::new(LogConfig::default());
    for index in 0..10 {
        assert_eq!(rig.append(&batch(3, 100, TIMESTAMP)), Ok(Offset(index * 3)));
    }

    assert_eq!(rig.read_all(0, 1 << 20), (0..10).map(|index| index * 3).collect::<Vec<_>>());
    assert_eq!(rig.read(4, 1), Ok(vec![3]), "the batch that holds the offset, whole");
    assert_eq!(rig.log.log_end_offset(), Offset(30));
}

#[test]
fn segments_roll_and_old_ones_are_read_through_their_indexes() {
    let mut rig = Rig::new(small_segments());
    for _ in 0..100 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }

    assert!(rig.log.segment_count() > 5);
    let expected: Vec<i64> = (0..100).map(|index| index * 2).collect();
    assert_eq!(rig.read_all(0, 700), expected);
    for offset in 0..200 {
        assert_eq!(rig.read(offset, 1), Ok(vec![offset / 2 * 2]), "at {offset}");
    }
}

#[test]
fn acknowledged_batches_survive_a_kill() {
    let mut rig = Rig::new(small_segments());
    for _ in 0..50 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }

    rig.kill();
    let report = rig.reopen(Opening::default());
    assert_eq!(report.log_end, Offset(100));
    assert_eq!(report.truncation, None);

    rig.advance_high_watermark();
    assert_eq!(rig.read_all(0, 1 << 20).len(), 50);
    assert_eq!(rig.append(&batch(1, 10, TIMESTAMP)), Ok(Offset(100)));
}

#[test]
fn startup_after_a_clean_shutdown_opens_no_file() {
    let mut rig = Rig::new(small_segments());
    for _ in 0..50 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }
    let checkpoint = rig.close();
    rig.kill();

    rig.open(Opening { is_clean: true, checkpoint: Some(checkpoint), ..Opening::default() });
    assert_eq!(rig.op_count(), 1, "the folder is listed");
    rig.settle();
    assert_eq!(rig.log.open_file_count(), 0);
    assert_eq!(rig.take_report().log_end, Offset(100));

    assert_eq!(rig.read_all(0, 1 << 20).len(), 50);
    assert_eq!(rig.append(&batch(1, 10, TIMESTAMP)), Ok(Offset(100)));
    assert_eq!(rig.read(99, 1), Ok(vec![98]));
    assert_eq!(rig.read(100, 1), Ok(vec![100]));
}
