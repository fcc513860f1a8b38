//! Tests of a follower's log: appending the leader's batches, and truncation.

use millrace_engine::catch_up::CatchUp;
use millrace_engine::{
    BatchBuilder, BatchSpec, LeaderEpoch, LogConfig, Offset, Opening, ProducerRules, ValidatedBatch,
};
use millrace_io::WallMs;

use crate::rig::{Rig, batch, small_segments};

/// Builds a batch as it is stored in a leader's log.
fn leader_batch(base: i64, records: i64, epoch: i32) -> ValidatedBatch {
    let mut builder = BatchBuilder::new(BatchSpec {
        base_offset: Offset(base),
        leader_epoch: LeaderEpoch(epoch),
        ..BatchSpec::default()
    });
    for record in 0..records {
        builder.append(1_767_225_000_000 + record, None, Some(&[b'x'; 100]), &[]);
    }
    ValidatedBatch::trusted(builder.build().expect("not packed"), ProducerRules::Sequenced)
}

/// Appends two-record batches, with a new leader epoch every ten batches.
fn fill(rig: &mut Rig, count: i64) {
    for index in 0..count {
        rig.replicate(&leader_batch(index * 2, 2, i32::try_from(index / 10).unwrap())).unwrap();
    }
    rig.settle();
    rig.advance_high_watermark();
}

#[test]
fn replica_keeps_offsets_and_epochs_and_may_have_gaps() {
    let mut rig = Rig::new(small_segments());
    for (base, epoch) in [(0, 2), (7, 2), (9, 5), (40, 5)] {
        rig.replicate(&leader_batch(base, 2, epoch)).unwrap();
    }
    rig.settle();
    rig.advance_high_watermark();

    assert_eq!(rig.read_all(0, 1 << 20), [0, 7, 9, 40]);
    assert_eq!(rig.read(2, 1), Ok(vec![7]), "a read in a gap returns the next batch");
    assert_eq!(rig.log.log_end_offset(), Offset(42));
    assert_eq!(rig.log.epoch_of(Offset(8)), Some(LeaderEpoch(2)));
    assert_eq!(rig.log.epoch_end(LeaderEpoch(2)).map(|end| end.end_offset), Some(Offset(9)));
}

#[test]
fn truncation_rounds_down_to_a_batch_boundary_and_appends_resume() {
    // Segments hold about 15 batches, so truncations fall inside the first, at a boundary, and at
    // both ends.
    for truncation in [0, 1, 2, 19, 20, 21, 30, 57, 98, 100] {
        let mut rig = Rig::new(small_segments());
        fill(&mut rig, 50);

        rig.truncate_to(truncation);
        let report = rig.take_report();
        let end = truncation / 2 * 2;
        assert_eq!(report.log_end, Offset(end), "cut at {truncation}");
        assert!(rig.log.high_watermark() <= Offset(end));
        let epoch_start = rig.log.epochs().latest().map(|latest| latest.start_offset);
        assert!(
            epoch_start.is_none_or(|start| start < Offset(end)),
            "an epoch that is gone: {epoch_start:?}"
        );

        rig.replicate(&leader_batch(end, 1, 9)).unwrap();
        rig.settle();
        rig.advance_high_watermark();
        let mut expected: Vec<i64> = (0..end / 2).map(|index| index * 2).collect();
        expected.push(end);
        assert_eq!(rig.read_all(0, 1 << 20), expected, "cut at {truncation}");

        // The next process must find the same content.
        rig.kill();
        rig.reopen(Opening::default());
        rig.advance_high_watermark();
        assert_eq!(rig.read_all(0, 1 << 20), expected, "cut at {truncation}, after a kill");
    }
}

#[test]
fn kill_during_truncation_leaves_a_readable_log_between_the_old_and_new_end() {
    for steps in 0..40 {
        let mut rig = Rig::new(small_segments());
        fill(&mut rig, 50);
        rig.begin_truncation(31);
        for _ in 0..steps {
            rig.run_turn();
        }

        rig.kill();
        let end = rig.reopen(Opening::default()).log_end.0;
        assert!((30..=100).contains(&end) && end % 2 == 0, "{end} after {steps} steps");

        rig.advance_high_watermark();
        assert_eq!(rig.read_all(0, 1 << 20).len(), usize::try_from(end / 2).unwrap());
    }
}

#[test]
fn restarted_log_is_empty_at_its_new_offset() {
    let mut rig = Rig::new(small_segments());
    fill(&mut rig, 50);

    rig.restart_at(1000);
    rig.take_report();
    assert_eq!(rig.log.epochs().latest(), None, "it is asked for an epoch that it has not got");
    assert_eq!(
        (rig.log.log_start_offset(), rig.log.log_end_offset()),
        (Offset(1000), Offset(1000))
    );

    rig.replicate(&leader_batch(1000, 3, 9)).unwrap();
    rig.settle();
    rig.advance_high_watermark();
    assert_eq!(rig.read_all(1000, 1 << 20), [1000]);

    // The log can now be appended to as a leader.
    assert_eq!(rig.append(&batch(1, 10, 1_767_225_000_000)), Ok(Offset(1003)));
}

#[test]
fn restarted_log_keeps_its_offset_after_a_power_loss_without_a_checkpoint() {
    for seed in 0..20 {
        let mut rig = Rig::with_seed(seed, small_segments());
        fill(&mut rig, if seed % 2 == 0 { 50 } else { 0 });
        rig.restart_at(1000);

        rig.lose_power();
        let report = rig.reopen(Opening::default());

        assert_eq!((report.log_start, report.log_end), (Offset(1000), Offset(1000)), "seed {seed}");
    }
}

#[test]
fn truncation_below_the_first_segment_restarts_the_log_at_that_offset() {
    for (end, has_records) in [(0, false), (0, true), (7, false), (7, true)] {
        let mut rig = Rig::new(small_segments());
        rig.restart_at(1000);
        if has_records {
            rig.replicate(&leader_batch(1000, 3, 9)).unwrap();
            rig.settle();
        }

        rig.truncate_to(end);
        assert_eq!(rig.take_report().log_end, Offset(end));

        rig.lose_power();
        assert_eq!(rig.reopen(Opening::default()).log_end, Offset(end));
        rig.replicate(&leader_batch(end, 1, 9)).unwrap();
        rig.settle();
        rig.advance_high_watermark();
        assert_eq!(rig.read_all(end, 1 << 20), [end]);
    }
}

/// This covers the scenario of KAFKA-7415.
#[test]
fn elected_leader_records_its_epoch_before_it_has_a_record() {
    let mut rig = Rig::new(small_segments());
    fill(&mut rig, 2);

    rig.log.begin_epoch(LeaderEpoch(3), &mut rig.ops);
    rig.settle();

    let latest = rig.log.epochs().latest().unwrap();
    assert_eq!((latest.epoch, latest.start_offset), (LeaderEpoch(3), Offset(4)));
}

/// The leader's log starts at offset 1000, inside a batch that begins at 990. A replica that
/// restarts its log there must accept that batch.
#[test]
fn empty_log_accepts_a_batch_that_contains_its_start_offset() {
    let mut rig = Rig::new(small_segments());
    fill(&mut rig, 50);
    rig.restart_at(1000);
    rig.take_report();

    assert!(!rig.log.can_append_replica(&leader_batch(980, 20, 9).header), "all of it lies below");
    rig.replicate(&leader_batch(990, 20, 9)).unwrap();
    rig.settle();
    rig.advance_high_watermark();
    let bounds = |rig: &Rig| (rig.log.log_start_offset().0, rig.log.log_end_offset().0);
    assert_eq!(bounds(&rig), (1000, 1010));
    assert_eq!(rig.read_all(1000, 1 << 20), [990]);

    assert!(
        !rig.log.can_append_replica(&leader_batch(1005, 20, 9).header),
        "it is not empty any more"
    );
    rig.replicate(&leader_batch(1010, 2, 9)).unwrap();
    rig.settle();

    rig.kill();
    rig.reopen(Opening { log_start: Offset(1000), ..Opening::default() });
    rig.advance_high_watermark();
    assert_eq!(bounds(&rig), (1000, 1012));
    assert_eq!(rig.read_all(1000, 1 << 20), [990, 1010]);
}

#[test]
fn new_leader_starts_its_epoch_at_the_written_end_if_a_replica_write_fails() {
    for is_elected in [true, false] {
        let mut rig = Rig::new(LogConfig { preallocate: false, ..LogConfig::default() });
        fill(&mut rig, 2);
        rig.limit_free_space(0);

        rig.log.become_leader(LeaderEpoch(2));
        rig.replicate(&leader_batch(4, 3, 2)).unwrap();
        if is_elected {
            rig.log.begin_epoch(LeaderEpoch(3), &mut rig.ops);
        }
        rig.settle();

        assert_eq!(rig.log.log_end_offset(), Offset(4));
        let latest = rig.log.epochs().latest().map(|entry| (entry.epoch.0, entry.start_offset.0));
        // The failed batch takes epoch 2 with it, so without an election only epoch 0 remains.
        assert_eq!(latest, Some(if is_elected { (3, 4) } else { (0, 0) }));
    }
}

#[test]
fn compacted_copy_refuses_a_gap_only_after_falling_behind_the_delete_retention() {
    let config =
        LogConfig { cleanup_compact: true, delete_retention_ms: 60_000, ..small_segments() };
    let mut rig = Rig::new(config);
    let start = rig.world.now().wall.0;
    let admits = |catch_up: &mut CatchUp, rig: &Rig, seconds: i64, base: i64| {
        let now = WallMs(start + seconds * 1_000);
        catch_up.admits(now, &rig.log, &leader_batch(base, 2, 0).bytes, Offset(100))
    };

    let mut first_copy = CatchUp::default();
    assert!(admits(&mut first_copy, &rig, 0, 0));
    fill(&mut rig, 1);

    // The log ends at offset 2, so a batch at offset 9 follows a gap.
    let mut restarted = CatchUp::default();
    assert!(admits(&mut restarted, &rig, 50, 9));
    assert!(admits(&mut restarted, &rig, 100, 2), "nothing was compacted");
    assert!(!admits(&mut restarted, &rig, 101, 9));

    // A first copy measures its lag from its previous fetch, not from its last append.
    assert!(admits(&mut first_copy, &rig, 50, 9) && admits(&mut first_copy, &rig, 100, 9));
    assert!(!admits(&mut first_copy, &rig, 200, 9), "it was interrupted");
}

#[test]
fn power_loss_during_truncation_verifies_no_older_segment() {
    for steps in 0.. {
        let mut rig = Rig::new(small_segments());
        fill(&mut rig, 500);
        rig.run_for_ms(120_000);
        let total_bytes = rig.log.size_bytes();

        rig.begin_truncation(991);
        for _ in 0..steps {
            rig.run_turn();
        }
        if !rig.log.is_being_truncated() {
            assert!(steps > 3, "the truncation was never interrupted");
            break;
        }

        let checkpoint = rig.log.checkpoint_during_truncation();
        rig.lose_power();
        let report = rig.reopen(Opening { checkpoint, ..Opening::default() });
        assert!((990..=1000).contains(&report.log_end.0), "{report:?}");
        assert!(report.scanned_bytes < total_bytes / 4, "{total_bytes} bytes: {report:?}");
        assert!(report.change.is_none() && report.losses.is_empty(), "{report:?}");
    }
}
