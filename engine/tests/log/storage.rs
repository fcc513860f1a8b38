//! Tests with a full or failing disk, and of the durability contracts.

use std::assert_matches;

use millrace_engine::{
    AppendError, AppendOutcome, Durability, LogConfig, LogEvent, Offset, Opening, ProducerId,
    ProducerStamp,
};
use millrace_world::Faults;

use super::TIMESTAMP;
use super::rig::{FIRST_SEGMENT, QueuedAppend, Rig, batch, producer_batch, small_segments};

#[test]
fn full_disk_fails_appends_but_not_reads_until_space_is_freed() {
    // The write ends before, within and after the first 61-byte header, and in later batches.
    for bytes_left in [0, 1, 60, 61, 150, 300, 700] {
        let mut rig = Rig::new(LogConfig { preallocate: false, ..LogConfig::default() });
        for _ in 0..5 {
            rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
        }

        rig.limit_free_space(bytes_left);
        let tickets: Vec<u64> =
            (0..4).map(|_| rig.queue(&batch(2, 100, TIMESTAMP)).ticket).collect();
        rig.settle();

        for ticket in tickets {
            assert_eq!(rig.append_result(ticket), Err(AppendError::NoSpace));
        }
        assert!(rig.has_event(|event| matches!(event, LogEvent::DiskFull)));
        assert_eq!(rig.log.log_end_offset(), Offset(10), "offsets go back to the written end");
        assert_eq!(rig.queue(&batch(1, 1, TIMESTAMP)).outcome, Err(AppendError::NoSpace));
        assert_eq!(rig.read_all(0, 1 << 20).len(), 5, "reads go on");
        let length = rig.file(FIRST_SEGMENT).len() as u64;
        assert_eq!(length, rig.log.size_bytes(), "the file is cut back");

        rig.run_for_ms(5_000);
        assert_eq!(
            rig.queue(&batch(1, 1, TIMESTAMP)).outcome,
            Err(AppendError::NoSpace),
            "still full"
        );

        rig.world.set_faults(Faults::none());
        rig.run_for_ms(5_000);
        assert!(rig.has_event(|event| matches!(event, LogEvent::SpaceAvailable)));
        assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(10)));
        assert_eq!(rig.read_all(0, 1 << 20), vec![0, 2, 4, 6, 8, 10]);

        rig.kill();
        assert_eq!(rig.reopen(Opening::default()).log_end, Offset(12));
    }
}

#[test]
fn log_appends_on_a_full_disk_until_its_reserve_is_used_up() {
    let reserve_bytes = 64 << 10;
    let mut rig = Rig::new(LogConfig { preallocate: false, reserve_bytes, ..LogConfig::default() });
    rig.append(&batch(2, 100, TIMESTAMP)).unwrap();

    rig.limit_free_space(0);
    loop {
        let QueuedAppend { ticket, outcome } = rig.queue(&batch(2, 1_000, TIMESTAMP));
        rig.settle();
        if outcome.is_err() || rig.append_result(ticket).is_err() {
            break;
        }
        assert!(rig.log.size_bytes() < 2 * reserve_bytes, "the disk is full");
    }
    assert!(rig.log.size_bytes() > reserve_bytes / 2);

    rig.world.set_faults(Faults::none());
    rig.run_for_ms(5_000);
    rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
}

/// On a full disk, renaming a segment can fail for lack of a directory block. Retention must still
/// free the space.
#[test]
fn retention_removes_segments_that_cannot_be_renamed_on_a_full_disk() {
    let retention_bytes = Some(10_000);
    let mut rig = Rig::new(LogConfig { preallocate: false, retention_bytes, ..small_segments() });
    for _ in 0..100 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }
    let files_before = rig.file_names().len();

    rig.limit_free_space(0);
    let ticket = rig.queue(&batch(2, 100, TIMESTAMP)).ticket;
    rig.settle();
    assert_eq!(rig.append_result(ticket), Err(AppendError::NoSpace));

    rig.enforce_retention();
    rig.run_for_ms(120_000);

    assert!(rig.file_names().len() < files_before, "{:?}", rig.file_names());
    let start = rig.log.log_start_offset();
    assert!(start > Offset(0));
    let is_below_start = |name: &&String| name.as_str() < format!("{:020}", start.0).as_str();
    assert_eq!(rig.file_names().iter().find(is_below_start), None, "nothing below the start");
    let next = rig.log.log_end_offset();
    assert_eq!(rig.append(&batch(2, 10, TIMESTAMP)), Ok(next), "appends go on");
}

#[test]
fn disk_that_fills_while_a_segment_rolls_leaves_no_stray_segment() {
    for bytes_left in (0..6000).step_by(97) {
        let mut rig = Rig::new(LogConfig { preallocate: false, ..small_segments() });
        for _ in 0..15 {
            rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
        }

        rig.limit_free_space(bytes_left);
        let tickets: Vec<u64> =
            (0..30).map(|_| rig.queue(&batch(2, 100, TIMESTAMP)).ticket).collect();
        rig.settle();
        let succeeded: Vec<bool> =
            tickets.iter().map(|ticket| rig.append_result(*ticket).is_ok()).collect();
        let is_prefix = succeeded.is_sorted_by(|earlier, later| earlier >= later);
        assert!(is_prefix, "a prefix is appended: {succeeded:?}");

        rig.world.set_faults(Faults::none());
        rig.run_for_ms(10_000);
        let end = rig.log.log_end_offset();
        assert_eq!(end.0, 30 + 2 * succeeded.iter().filter(|succeeded| **succeeded).count() as i64);
        for index in 0..10 {
            assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(end.plus(index * 2)));
        }
        let expected: Vec<i64> =
            (0..rig.log.log_end_offset().0 / 2).map(|index| index * 2).collect();
        assert_eq!(rig.read_all(0, 4096), expected, "left {bytes_left}");

        rig.kill();
        let report = rig.reopen(Opening::default());
        assert_eq!((report.log_end.0, report.truncation), (expected.len() as i64 * 2, None));
    }
}

/// The log continues in the segment before an abandoned one. If a power loss restored the abandoned
/// file, the records after its base offset would count as below the log start.
#[test]
fn abandoned_segment_does_not_reappear_after_a_power_loss() {
    let mut single_segment_runs = 0;
    for seed in 0..60 {
        let restarts = seed % 2 == 1;
        let bytes_left = 40 + seed * 7;
        let durability = Durability::GroupCommit;
        let config = LogConfig { preallocate: false, durability, ..small_segments() };
        let mut rig = Rig::with_seed(seed, config);
        let mut length = 0;
        // This leaves room for at most two more batches, so the next appends need a roll.
        while length < 4096 - 600 {
            rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
            length = rig.file(FIRST_SEGMENT).len();
        }

        rig.limit_free_space(bytes_left);
        let tickets: Vec<u64> =
            (0..30).map(|_| rig.queue(&batch(2, 100, TIMESTAMP)).ticket).collect();
        rig.settle();
        assert!(tickets.iter().any(|ticket| rig.append_result(*ticket).is_err()));

        rig.world.set_faults(Faults::none());
        rig.run_for_ms(10_000);
        if restarts {
            let checkpoint = Some(rig.close());
            rig.reopen(Opening { is_clean: true, checkpoint, ..Opening::default() });
            rig.run_for_ms(10_000);
        }

        // The records are minimal, so that many offsets fit into the rest of the segment.
        for _ in 0..2 {
            rig.append(&batch(15, 0, TIMESTAMP)).unwrap();
        }
        let end = rig.log.log_end_offset();
        if rig.segment_names().len() == 1 {
            single_segment_runs += 1;
        }

        rig.advance_log_start(end.0 - 1).unwrap();
        let checkpoint = Some(rig.log.checkpoint());
        rig.lose_power();
        let report = rig.reopen(Opening { checkpoint, ..Opening::default() });
        assert_eq!(report.log_end, end, "seed {seed}");
    }

    assert!(single_segment_runs > 10, "most go on in the first segment: {single_segment_runs}");
}

#[test]
fn failed_write_rolls_back_the_producer_state() {
    let mut rig = Rig::new(LogConfig { preallocate: false, ..LogConfig::default() });
    let stamp = |base_sequence| ProducerStamp { id: ProducerId(9), epoch: 0, base_sequence };
    rig.append(&producer_batch(1, 10, TIMESTAMP, stamp(0))).unwrap();

    rig.limit_free_space(0);
    let first = rig.queue(&producer_batch(1, 10, TIMESTAMP, stamp(1))).ticket;
    let second = rig.queue(&producer_batch(1, 10, TIMESTAMP, stamp(2))).ticket;
    rig.settle();
    assert_eq!(rig.append_result(first), Err(AppendError::NoSpace));
    assert_eq!(rig.append_result(second), Err(AppendError::NoSpace));

    rig.world.set_faults(Faults::none());
    rig.run_for_ms(5_000);
    assert_matches!(
        rig.append(&producer_batch(1, 10, TIMESTAMP, stamp(2))),
        Err(AppendError::Producer(_))
    );
    assert_eq!(
        rig.append(&producer_batch(1, 10, TIMESTAMP, stamp(1))),
        Ok(Offset(1)),
        "the retry is new"
    );
}

#[test]
fn device_error_fails_the_log_permanently() {
    let mut rig = Rig::new(LogConfig::default());
    rig.append(&batch(1, 10, TIMESTAMP)).unwrap();

    rig.world.set_faults(Faults { write_error: 1000, ..Faults::none() });
    let first = rig.queue(&batch(1, 10, TIMESTAMP)).ticket;
    let second = rig.queue(&batch(1, 10, TIMESTAMP)).ticket;
    rig.settle();
    assert_eq!(rig.append_result(first), Err(AppendError::Failed));
    assert_eq!(rig.append_result(second), Err(AppendError::Failed));
    assert!(rig.has_event(|event| matches!(event, LogEvent::Fatal { .. })));

    rig.world.set_faults(Faults::none());
    assert_eq!(rig.queue(&batch(1, 10, TIMESTAMP)).outcome, Err(AppendError::Failed));
}

#[test]
fn failed_sync_is_fatal_and_acknowledges_nothing() {
    for durability in [Durability::GroupCommit, Durability::EveryBatch] {
        let mut rig = Rig::new(LogConfig { durability, ..LogConfig::default() });
        rig.append(&batch(1, 10, TIMESTAMP)).unwrap();

        rig.world.set_faults(Faults { sync_error: 1000, ..Faults::none() });
        let ticket = rig.queue(&batch(1, 10, TIMESTAMP)).ticket;
        rig.settle();
        assert_eq!(rig.append_result(ticket), Err(AppendError::Failed));
        assert_eq!(rig.log.committed_offset(), Offset(1));

        rig.world.set_faults(Faults::none());
        rig.run_for_ms(600_000);
        assert_eq!(rig.log.durable_offset(), Offset(1), "never tried again");
        assert_eq!(rig.queue(&batch(1, 10, TIMESTAMP)).outcome, Err(AppendError::Failed));
    }
}

#[test]
fn under_group_commit_nothing_is_committed_before_it_is_durable() {
    let config = LogConfig { durability: Durability::GroupCommit, ..LogConfig::default() };
    let mut rig = Rig::new(config);

    for _ in 0..20 {
        for _ in 0..3 {
            rig.queue(&batch(1, 100, TIMESTAMP)).outcome.unwrap();
        }
        while rig.run_turn() {
            assert!(rig.log.committed_offset() <= rig.log.durable_offset());
            let durable = rig.world.disk().durable_content(Rig::path(FIRST_SEGMENT));
            let batch_bytes = batch(1, 100, TIMESTAMP).bytes.len();
            let count = durable.unwrap_or_default().len() / batch_bytes;
            assert!(rig.log.committed_offset().0 <= count as i64);
        }
    }

    assert_eq!(rig.log.committed_offset(), Offset(60));
}

#[test]
fn page_cache_contract_syncs_in_the_background() {
    let mut rig = Rig::new(LogConfig::default());
    rig.append(&batch(1, 100, TIMESTAMP)).unwrap();
    assert_eq!(rig.log.durable_offset(), Offset(0));
    // Without `flush.*`, a sync follows within 60 s.
    rig.run_for_ms(70_000);
    assert_eq!(rig.log.durable_offset(), Offset(1));

    let mut rig = Rig::new(LogConfig { flush_messages: 3, ..LogConfig::default() });
    rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    assert_eq!(rig.log.durable_offset(), Offset(0));
    rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    assert_eq!(rig.log.durable_offset(), Offset(4));

    let mut rig = Rig::new(LogConfig { flush_ms: 50, ..LogConfig::default() });
    rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    rig.run_for_ms(60);
    assert_eq!(rig.log.durable_offset(), Offset(2));
}

#[test]
fn duplicates_get_the_old_offset_once_the_original_is_written() {
    let mut rig = Rig::new(LogConfig::default());
    let stamp = |base_sequence| ProducerStamp { id: ProducerId(9), epoch: 0, base_sequence };
    rig.append(&batch(5, 10, TIMESTAMP)).unwrap();

    let original = producer_batch(2, 10, TIMESTAMP, stamp(0));
    let QueuedAppend { ticket: first, outcome } = rig.queue(&original);
    assert_matches!(outcome, Ok(AppendOutcome::Queued { base_offset: Offset(5), .. }));
    let QueuedAppend { ticket: second, outcome } = rig.queue(&original);
    assert!(
        matches!(outcome, Ok(AppendOutcome::Queued { base_offset: Offset(5), .. })),
        "the original is in flight: {outcome:?}"
    );

    rig.settle();
    assert_eq!(rig.append_result(first), Ok(Offset(5)));
    assert_eq!(rig.append_result(second), Ok(Offset(5)));

    let outcome = rig.queue(&original).outcome;
    // A duplicate reports the original's largest timestamp, which is that of its second record.
    let expected =
        AppendOutcome::Duplicate { base_offset: Offset(5), log_append_time_ms: TIMESTAMP + 1 };
    assert_eq!(outcome, Ok(expected));
    assert_eq!(rig.log.log_end_offset(), Offset(7));

    // The producer state must survive a kill.
    rig.kill();
    rig.reopen(Opening::default());
    assert_eq!(rig.queue(&original).outcome, Ok(expected));
    assert_eq!(rig.append(&producer_batch(1, 1, TIMESTAMP, stamp(2))), Ok(Offset(7)));
}

#[test]
fn producer_state_is_restored_from_a_checkpoint_and_from_snapshots() {
    let mut rig = Rig::new(small_segments());
    let stamp = |id, base_sequence| ProducerStamp { id: ProducerId(id), epoch: 0, base_sequence };
    let first = producer_batch(2, 10, TIMESTAMP, stamp(1, 0));
    rig.append(&first).unwrap();
    for index in 0..100 {
        rig.append(&producer_batch(1, 200, TIMESTAMP, stamp(2, index))).unwrap();
    }
    let duplicate =
        Ok(AppendOutcome::Duplicate { base_offset: Offset(0), log_append_time_ms: TIMESTAMP + 1 });

    let checkpoint = rig.close();
    rig.kill();
    rig.reopen(Opening { is_clean: true, checkpoint: Some(checkpoint), ..Opening::default() });
    assert_eq!(rig.queue(&first).outcome, duplicate);

    rig.append(&producer_batch(1, 200, TIMESTAMP, stamp(2, 100))).unwrap();
    rig.kill();
    // Only the tail is read: the first producer is known from a snapshot.
    let report = rig.reopen(Opening { recovery_point: Offset(102), ..Opening::default() });
    assert!(report.scanned_bytes < 4096);
    assert_eq!(rig.queue(&first).outcome, duplicate);
    assert_eq!(rig.append(&producer_batch(1, 200, TIMESTAMP, stamp(2, 101))), Ok(Offset(103)));
}
