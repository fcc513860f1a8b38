//! Tests of a log's normal lifecycle: retention, deletion, timestamps, rolling and idling.

use std::assert_matches;

use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, Codec, Durability, LeaderEpoch, Log, LogConfig, LogEvent,
    LogStartError, Offset, Opening, ReadOutcome, TimestampType, ValidationRules,
};
use millrace_io::{Completion, IoError, IoErrorKind, Mono, Now, Op, WallMs};
use millrace_world::{World, WorldConfig};

use super::TIMESTAMP;
use super::rig::{FIRST_SEGMENT, QueuedAppend, Rig, batch, small_segments, spec, validated};

/// The wall clock at the start of the simulated world.
const START: i64 = 1_767_225_600_000;
const DAY: u64 = 86_400_000;
/// The `partition.metadata` content of another topic.
const FOREIGN: &str = "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ";

#[test]
fn timestamps_that_lie_far_apart_cause_few_rolls() {
    const YEAR: i64 = 365 * DAY.cast_signed();
    let ascending = |index: i64| START - (500 - index) * YEAR / 50;
    let mixed = |index: i64| START + (index % 3 - 1) * index * YEAR / 50;

    for timestamp_of in [ascending, mixed] {
        let mut rig = Rig::new(LogConfig::default());
        for index in 0..500 {
            rig.append(&batch(1, 100, timestamp_of(index))).unwrap();
        }
        assert!(rig.log.segment_count() <= 4, "{}", rig.log.segment_count());
        let span_ms = rig.log.active_age(rig.world.now()).unwrap().span_ms;
        assert!(span_ms < 60_000, "compression would close the segment after {span_ms} ms");
    }
}

#[test]
fn a_segment_expires_by_its_last_append_if_its_timestamps_are_wrong() {
    for (skew_days, kept_days) in [(-10, 1), (1_000, 7)] {
        let mut rig = Rig::new(LogConfig::default());
        rig.append(&batch(1, 100, START + skew_days * DAY.cast_signed())).unwrap();

        rig.run_for_ms(kept_days * DAY - 1_000);
        rig.enforce_retention();
        assert_eq!(rig.log.log_start_offset(), Offset(0), "{skew_days}");

        rig.run_for_ms(2_000);
        rig.enforce_retention();
        assert_eq!(rig.log.log_start_offset(), Offset(1), "{skew_days}");
    }
}

#[test]
fn a_requested_start_survives_a_crash_without_a_checkpoint() {
    for crash in [Rig::kill, Rig::lose_power] {
        let mut rig = Rig::new(LogConfig::default());
        rig.append(&batch(10, 100, START)).unwrap();
        rig.advance_log_start(7).unwrap();
        assert_eq!(rig.log.stored_start_offset(), Offset(7));

        crash(&mut rig);
        assert_eq!(rig.reopen(Opening::default()).log_start, Offset(7));
    }
}

#[test]
fn retention_by_time_removes_sealed_segments_and_finally_the_active_one() {
    let mut rig = Rig::new(LogConfig { retention_ms: Some(DAY), ..small_segments() });
    for index in 0..40 {
        rig.append(&batch(2, 100, START + index * 1000)).unwrap();
        rig.run_for_ms(1000);
    }

    let count = rig.log.segment_count();
    rig.enforce_retention();
    assert_eq!(rig.log.segment_count(), count, "nothing is old");

    // This expires the first 20 batches, which end at offset 40.
    rig.run_for_ms(DAY - 20_000);
    rig.enforce_retention();
    let start = rig.log.log_start_offset();
    assert!(start > Offset(0) && start <= Offset(40), "{start}");
    assert!(rig.has_event(|event| matches!(event, LogEvent::LogStartAdvanced(_))));
    assert_eq!(rig.read_plan(0, 1), ReadOutcome::OutOfRange);
    let rest: Vec<i64> = (start.0 / 2..40).map(|index| index * 2).collect();
    assert_eq!(rig.read_all(start.0, 4096), rest);

    rig.run_for_ms(DAY);
    rig.enforce_retention();
    assert_eq!((rig.log.log_start_offset(), rig.log.segment_count()), (Offset(80), 1));
    assert_eq!(rig.append(&batch(1, 1, START)), Ok(Offset(80)), "offsets go on");

    rig.kill();
    assert_eq!(rig.reopen(Opening::default()).log_end, Offset(81));
    assert_eq!(rig.log.log_start_offset(), Offset(80));
}

#[test]
fn retention_by_size_keeps_at_least_the_configured_bytes() {
    let mut rig = Rig::new(LogConfig { retention_bytes: Some(10_000), ..small_segments() });
    for _ in 0..100 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }

    rig.enforce_retention();
    let size = rig.log.size_bytes();
    // Only whole segments are deleted, and one has at most 4,096 bytes.
    assert!((10_000..10_000 + 4096).contains(&size), "{size}");
}

#[test]
fn retention_never_passes_the_high_watermark() {
    let mut rig = Rig::new(LogConfig { retention_bytes: Some(0), ..small_segments() });
    for _ in 0..20 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }
    let watermark = rig.log.high_watermark();
    // Unlike `append`, `queue` does not advance the high watermark.
    for _ in 0..40 {
        rig.queue(&batch(2, 100, TIMESTAMP)).outcome.unwrap();
    }
    rig.settle();

    rig.enforce_retention();
    assert!(rig.log.log_start_offset() <= watermark);
    assert!(rig.log.log_start_offset() > Offset(0));

    rig.advance_high_watermark();
    assert_eq!(rig.read_all(rig.log.log_start_offset().0, 4096).last(), Some(&118));
}

#[test]
fn retention_finds_timestamps_in_the_index_after_a_kill() {
    let mut rig = Rig::new(LogConfig { retention_ms: Some(DAY), ..small_segments() });
    for index in 0..80 {
        rig.append(&batch(2, 100, START + index)).unwrap();
    }
    let sealed = rig.log.segment_count() - 1;

    rig.kill();
    rig.reopen(Opening { recovery_point: Offset(160), ..Opening::default() });
    rig.advance_high_watermark();

    rig.run_for_ms(2 * DAY);
    rig.enforce_retention();
    assert!(sealed > 2);
    assert_eq!(rig.log.log_start_offset(), Offset(160));
}

#[test]
fn removed_segments_are_renamed_and_deleted_after_the_delay() {
    let mut rig = Rig::new(LogConfig { file_delete_delay_ms: 5000, ..small_segments() });
    for _ in 0..40 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }
    let before = rig.segment_names().len();
    let ReadOutcome::Ready(plan) = rig.read_plan(0, 4096) else { panic!("a plan") };

    assert_eq!(rig.advance_log_start(81), Err(LogStartError::OutOfRange));
    assert_eq!(rig.advance_log_start(79), Ok(Offset(79)));
    assert_eq!(rig.advance_log_start(3), Ok(Offset(79)), "it never goes back");
    let after = rig.segment_names().len();
    assert!(after < before);
    assert!(rig.file_names().contains(&format!("{FIRST_SEGMENT}.deleted")));
    assert!(!rig.fetch(&plan).is_empty(), "a reader that holds the file goes on");

    rig.run_for_ms(6000);
    assert!(
        !rig.file_names().iter().any(|name| name.ends_with(".deleted")),
        "{:?}",
        rig.file_names()
    );
    assert_eq!(rig.read(79, 1), Ok(vec![78]), "the batch that holds the start is whole");

    rig.kill();
    rig.reopen(Opening { log_start: Offset(79), ..Opening::default() });
    assert_eq!(rig.log.log_start_offset(), Offset(79));
}

#[test]
fn a_replicated_log_frees_deleted_segments_at_once_and_keeps_their_names_for_a_minute() {
    let mut rig = Rig::new(LogConfig { file_delete_delay_ms: 0, ..small_segments() });
    rig.log.set_replicated(true);
    for _ in 0..40 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }
    let name = format!("{FIRST_SEGMENT}.deleted");

    rig.advance_log_start(79).unwrap();
    rig.run_for_ms(59_000);
    assert_eq!(rig.file(&name), []);
    assert!(rig.file_names().contains(&name));

    rig.run_for_ms(2_000);
    assert!(!rig.file_names().iter().any(|name| name.ends_with(".deleted")));
}

#[test]
fn deletion_removes_all_files_and_fails_pending_appends() {
    let mut rig = Rig::new(small_segments());
    for _ in 0..20 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }
    let ticket = rig.queue(&batch(1, 1, TIMESTAMP)).ticket;

    rig.delete();
    assert!(rig.append_result(ticket).is_err());
    assert!(rig.has_event(|event| matches!(event, LogEvent::Deleted)));
    assert_eq!(rig.world.disk().files(), Vec::new());
    assert!(rig.queue(&batch(1, 1, TIMESTAMP)).outcome.is_err());
}

/// A partition is deleted right after its creation. The directory must outlive in-flight writes, or
/// their completions would reach the next log with the same token owner.
#[test]
fn directory_is_removed_only_after_operations_in_flight_complete() {
    let config = std::sync::Arc::new(small_segments());
    let now = Now { mono: Mono(0), wall: WallMs(START) };
    let mut ops: Vec<Op<()>> = Vec::new();
    let mut log = Log::create(spec(&config), now, &mut ops);
    log.delete(1, &mut ops);
    let mut events = Vec::new();
    log.take_events(&mut events);
    let [Op::MakeDir { token: made, .. }] = ops[..] else { panic!("{ops:?}") };

    // This completes an operation and returns whether the deletion has finished.
    let mut complete = |token, ops: &mut Vec<Op<()>>| {
        ops.clear();
        let done = Completion::Done { token, result: Ok(()) };
        log.on_completion(now, done, ops, &mut events);
        events.iter().any(|event| matches!(event, LogEvent::Deleted))
    };

    assert!(!complete(made, &mut ops));
    let [Op::Rename { token: renamed, .. }] = ops[..] else { panic!("nothing else: {ops:?}") };
    assert!(!complete(renamed, &mut ops));
    let [Op::Remove { token: removed, .. }] = ops[..] else { panic!("{ops:?}") };
    assert!(complete(removed, &mut ops));
}

/// If the rename fails, as on some network disks, the directory is removed directly, and that may
/// fail too.
#[test]
fn failure_to_remove_the_directory_is_reported() {
    let config = std::sync::Arc::new(small_segments());
    let now = Now { mono: Mono(0), wall: WallMs(START) };
    let mut ops: Vec<Op<()>> = Vec::new();
    let mut log = Log::create(spec(&config), now, &mut ops);
    log.delete(1, &mut ops);

    let mut events = Vec::new();
    let refused = IoError { kind: IoErrorKind::Other, errno: 13 };
    for result in [Ok(()), Err(refused), Err(refused)] {
        let [Op::MakeDir { token, .. } | Op::Rename { token, .. } | Op::Remove { token, .. }] =
            ops[..]
        else {
            panic!("one at a time: {ops:?}")
        };
        ops.clear();
        log.on_completion(now, Completion::Done { token, result }, &mut ops, &mut events);
    }

    let [.., LogEvent::RemovalFailed { path, error }, LogEvent::Deleted] = &events[..] else {
        panic!("{events:?}")
    };
    assert_eq!((path, *error), (&spec(&config).dir, refused));
}

#[test]
fn deletion_spares_the_directory_of_another_topic() {
    let mut world = World::new(WorldConfig::new(1));
    world.disk_mut().put(Rig::path("partition.metadata"), FOREIGN.into());
    let mut rig = Rig::with_world(world, small_segments());

    rig.delete();
    assert!(rig.has_event(|event| matches!(event, LogEvent::Deleted)));
    assert_eq!(rig.file("partition.metadata"), FOREIGN.as_bytes());
}

#[test]
fn timestamp_lookup_finds_the_first_record_at_or_after_the_target() {
    for codec in [Codec::None, Codec::Lz4, Codec::Gzip] {
        let mut rig = Rig::new(small_segments());
        let mut times = Vec::new();
        for index in 0..60_i64 {
            let mut builder = BatchBuilder::new(BatchSpec { codec, ..BatchSpec::default() });
            for record in 0..3 {
                // The timestamps are out of order: every other batch is older than the one before
                // it.
                let time = TIMESTAMP + (index ^ 1) * 100 + record * 7;
                builder.append(time, None, Some(&[index as u8; 120]), &[]);
                times.push(time);
            }
            rig.append(&validated(&builder.build().unwrap(), &ValidationRules::default())).unwrap();
        }

        let naive = |target: i64| {
            let index = times.iter().position(|time| *time >= target)?;
            Some((index as i64, times[index]))
        };
        for target in (TIMESTAMP - 50..TIMESTAMP + 6200).step_by(13) {
            assert_eq!(rig.find_timestamp(target), naive(target), "{codec:?} at {target}");
        }

        let largest = times.iter().max().copied().unwrap();
        assert_eq!(rig.find_max_timestamp(), naive(largest));

        rig.advance_log_start(100).unwrap();
        let first = rig.find_timestamp(TIMESTAMP).unwrap();
        assert_eq!(first, (100, times[100]), "never below the log's start");
    }
}

#[test]
fn append_time_recovers_after_a_corrected_clock_jump() {
    let mut rig = Rig::new(LogConfig::default());
    let rules = ValidationRules {
        timestamp_type: TimestampType::LogAppendTime,
        ..ValidationRules::default()
    };
    let stamped = || {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(TIMESTAMP, None, Some(b"x"), &[]);
        validated(&builder.build().unwrap(), &rules)
    };

    rig.append(&stamped()).unwrap();
    rig.world.jump_wall(3_600_000);
    rig.append(&stamped()).unwrap();
    rig.world.jump_wall(-3_600_000);
    rig.append(&stamped()).unwrap();

    let file = rig.file(FIRST_SEGMENT);
    let batches: Vec<_> = BatchIter::new(&file).collect();
    assert!(batches.iter().all(millrace_engine::BatchView::has_valid_crc));
    let times: Vec<i64> = batches.iter().map(|batch| batch.header.max_timestamp).collect();
    assert!(times[0] >= START && times[2] >= times[0], "{times:?}");
    assert!(times[1] - times[2] >= 3_500_000);
    assert_eq!(rig.find_timestamp(times[2] + 1).map(|(offset, _)| offset), Some(1));
}

#[test]
fn segments_roll_by_time_and_by_full_indexes() {
    let mut rig = Rig::new(LogConfig { segment_ms: 1000, ..LogConfig::default() });
    rig.append(&batch(1, 10, TIMESTAMP)).unwrap();
    rig.append(&batch(1, 10, TIMESTAMP + 1000)).unwrap();
    assert_eq!(rig.log.segment_count(), 1);
    rig.append(&batch(1, 10, TIMESTAMP + 1001)).unwrap();
    assert_eq!(rig.log.segment_count(), 2);

    let config =
        LogConfig { segment_index_bytes: 80, index_interval_bytes: 0, ..LogConfig::default() };
    let mut rig = Rig::new(config);
    for index in 0..30 {
        rig.append(&batch(1, 10, TIMESTAMP + index)).unwrap();
    }

    assert!(rig.log.segment_count() > 3);
    for entry in rig.world.disk().list(super::rig::DIR).unwrap() {
        assert!(!entry.name.ends_with("index") || entry.length <= 80, "{entry:?}");
    }
    assert_eq!(rig.read_all(0, 4096).len(), 30);
}

#[test]
fn appends_of_one_turn_keep_their_order_across_rolls() {
    for durability in [Durability::PageCache, Durability::GroupCommit, Durability::EveryBatch] {
        let mut rig = Rig::new(LogConfig { durability, ..small_segments() });
        for round in 0..5 {
            let tickets: Vec<u64> =
                (0..100).map(|_| rig.queue(&batch(1, 150, TIMESTAMP + round)).ticket).collect();
            rig.settle();
            for (index, ticket) in tickets.into_iter().enumerate() {
                assert_eq!(rig.append_result(ticket), Ok(Offset(round * 100 + index as i64)));
            }
            rig.advance_high_watermark();
        }

        assert_eq!(rig.read_all(0, 10_000), (0..500).collect::<Vec<_>>());
    }
}

#[test]
fn index_files_pass_the_checks_of_kafkas_dump_tool() {
    let mut rig = Rig::new(LogConfig { index_interval_bytes: 256, ..LogConfig::default() });
    for index in 0..200 {
        // The XOR reverses the timestamps within each group of four batches.
        rig.append(&batch(2, 100, TIMESTAMP + (index ^ 3))).unwrap();
    }
    rig.close();

    let file = rig.file(FIRST_SEGMENT);
    let batches: Vec<_> = BatchIter::new(&file).collect();
    let offsets = rig.file("00000000000000000000.index");
    let times = rig.file("00000000000000000000.timeindex");
    assert!(offsets.len() > 8 * 50 && times.len() > 12 * 20, "{} {}", offsets.len(), times.len());

    for entry in offsets.chunks(8) {
        let relative = u32::from_be_bytes(entry[..4].try_into().unwrap());
        let position = u32::from_be_bytes(entry[4..].try_into().unwrap());
        let batch = batches.iter().find(|batch| batch.position == position as usize).unwrap();
        assert_eq!(batch.header.last_offset().0, i64::from(relative));
    }

    let mut previous = -1;
    for entry in times.chunks(12) {
        let timestamp = i64::from_be_bytes(entry[..8].try_into().unwrap());
        let relative = u32::from_be_bytes(entry[8..].try_into().unwrap());
        let batch =
            batches.iter().find(|batch| batch.header.last_offset().0 == i64::from(relative));
        assert_eq!(batch.unwrap().header.max_timestamp, timestamp);
        assert!(timestamp > previous);
        previous = timestamp;
    }
    let largest = batches.iter().map(|batch| batch.header.max_timestamp).max();
    assert_eq!(Some(previous), largest, "the last entry is the largest");
}

#[test]
fn idle_log_holds_no_file_and_little_memory() {
    let mut rig = Rig::new(small_segments());
    for index in 0..60 {
        rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
    }
    assert_eq!(rig.read_all(0, 4096).len(), 60);

    rig.run_for_ms(300_000);
    assert_eq!(rig.log.open_file_count(), 0);
    assert_eq!(rig.log.next_deadline(), None);
    let segments = rig.log.segment_count();
    assert!(rig.log.memory_bytes() < 512 + segments * 400, "{}", rig.log.memory_bytes());

    assert_eq!(rig.read(7, 1), Ok(vec![6]), "and goes on when it is needed");
    assert_eq!(rig.append(&batch(1, 1, TIMESTAMP)), Ok(Offset(120)));

    let mut rig = Rig::new(LogConfig::default());
    rig.append(&batch(1, 10, TIMESTAMP)).unwrap();
    rig.run_for_ms(300_000);
    let bytes = size_of::<millrace_engine::Log>() + rig.log.memory_bytes();
    assert!(bytes < 2048, "an idle partition takes {bytes} bytes");
}

#[test]
fn only_a_busy_log_keeps_its_batch_buffers() {
    let mut rig = Rig::new(LogConfig::default());
    // A log frees its buffers if batches arrive at least a second apart.
    let memory_bytes = [1000, 0, 500, 1000].map(|pause_ms| {
        rig.run_for_ms(pause_ms);
        rig.append(&batch(1, 10, TIMESTAMP)).unwrap();
        rig.log.memory_bytes()
    });
    assert!(
        memory_bytes[2] > memory_bytes[0] + 300 && memory_bytes[3] == memory_bytes[0],
        "{memory_bytes:?}"
    );
}

#[test]
fn tail_reads_need_no_io() {
    let mut rig = Rig::new(LogConfig::default());
    for index in 0..1000 {
        rig.append(&batch(1, 100, TIMESTAMP)).unwrap();
        let before = rig.op_count();
        assert_matches!(rig.read_plan(index, 1 << 20), ReadOutcome::Ready(_));
        assert!(rig.is_recent, "the short way knows the tail");
        assert_eq!(rig.op_count(), before);
    }
}

#[test]
fn reads_respect_the_offset_limit_and_the_byte_limit() {
    let mut rig = Rig::new(LogConfig { index_interval_bytes: 256, ..LogConfig::default() });
    for _ in 0..400 {
        rig.append(&batch(1, 100, TIMESTAMP)).unwrap();
    }
    let size = batch(1, 100, TIMESTAMP).bytes.len() as u32;

    for limit in [1, 7, 50, 143, 144, 145, 399, 400] {
        assert_eq!(rig.read_below(0, limit, u32::MAX), (0..limit).collect::<Vec<_>>());
        assert_eq!(rig.read_below(limit - 1, limit, u32::MAX), vec![limit - 1]);
        assert_eq!(rig.read_below(limit, limit, u32::MAX), Vec::<i64>::new());
    }

    assert_eq!(rig.read(390, size * 3), Ok(vec![390, 391, 392]));
    assert_eq!(rig.read(390, size * 3 + 5), Ok(vec![390, 391, 392]));
    assert_eq!(rig.read(10, size * 3), Ok(vec![10, 11, 12]));

    assert_eq!(rig.read_plan(401, 1), ReadOutcome::OutOfRange);
    assert_eq!(rig.read_plan(400, 1), ReadOutcome::Empty);
}

#[test]
fn leader_epochs_are_checkpointed_and_rebuilt_from_the_log() {
    let mut rig = Rig::new(small_segments());
    rig.append(&batch(3, 10, TIMESTAMP)).unwrap();
    rig.log.become_leader(LeaderEpoch(4));
    rig.append(&batch(3, 10, TIMESTAMP)).unwrap();
    assert_eq!(rig.file("leader-epoch-checkpoint"), b"0\n2\n0 0\n4 3\n");

    rig.kill();
    rig.remove("leader-epoch-checkpoint");
    rig.reopen(Opening::default());
    assert_eq!(rig.log.epoch_of(Offset(2)), Some(LeaderEpoch(0)));
    assert_eq!(rig.log.epoch_end(LeaderEpoch(0)).map(|end| end.end_offset), Some(Offset(3)));
    assert_eq!(rig.file("leader-epoch-checkpoint"), b"0\n2\n0 0\n4 3\n");
}

/// Until a deletion has renamed the directory, on this shard or another, a new topic with the same
/// name finds the old topic's files in it.
#[test]
fn directory_of_another_topic_is_not_taken_over() {
    let mut world = World::new(WorldConfig::new(1));
    world.disk_mut().put(Rig::path("partition.metadata"), FOREIGN.into());
    world.disk_mut().put(Rig::path(FIRST_SEGMENT), vec![1; 939]);
    let mut rig = Rig::with_world(world, small_segments());

    let QueuedAppend { ticket, outcome } = rig.queue(&batch(1, 10, TIMESTAMP));
    rig.settle();
    assert!(outcome.is_err() || rig.append_result(ticket).is_err(), "refused, and comes again");
    rig.run_for_ms(1_000);
    assert_eq!(rig.file(FIRST_SEGMENT), vec![1; 939], "left alone");

    rig.remove_directory();
    rig.run_for_ms(1_000);
    assert_eq!(rig.append(&batch(1, 10, TIMESTAMP)), Ok(Offset(0)));
    assert_eq!(rig.read(0, 1), Ok(vec![0]));

    rig.kill();
    assert_eq!(rig.reopen(Opening::default()).log_end, Offset(1));
}

/// A directory without `partition.metadata` may belong to another log that is being created.
#[test]
fn directory_without_partition_metadata_is_taken_over_after_a_delay() {
    let mut world = World::new(WorldConfig::new(1));
    world.disk_mut().put(Rig::path("x"), vec![1; 10]);
    let mut rig = Rig::with_world(world, small_segments());

    // The directory is taken over after 30 s.
    for _ in 0..29 {
        assert!(rig.append(&batch(1, 10, TIMESTAMP)).is_err());
        rig.run_for_ms(1_000);
    }

    rig.run_for_ms(2_000);
    assert_eq!(rig.append(&batch(1, 10, TIMESTAMP)), Ok(Offset(0)));

    rig.kill();
    assert_eq!(rig.reopen(Opening::default()).log_end, Offset(1));
}
