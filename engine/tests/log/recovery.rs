//! Tests of recovery from any state that a process crash or a power loss can leave.

use millrace_engine::{
    Durability, LogConfig, LogEvent, Offset, Opening, PartitionCheckpoint, ReadError, ReadOutcome,
    TruncationReason,
};

use millrace_world::{FailingOp, Faults};

use super::TIMESTAMP;
use super::rig::{DIR, FIRST_SEGMENT, Rig, base_offset_of, batch, small_segments};

/// Creates a log with this many two-record batches, whose timestamps are 10 ms apart.
fn filled_log(config: LogConfig, batches: usize) -> Rig {
    let mut rig = Rig::new(config);
    for index in 0..batches {
        rig.append(&batch(2, 100, TIMESTAMP + index as i64 * 10)).unwrap();
    }
    rig
}

#[test]
fn recovery_truncates_a_torn_tail_to_the_last_complete_batch() {
    let mut rig = filled_log(LogConfig::default(), 3);
    let content = rig.file(FIRST_SEGMENT);
    let batch_bytes = content.len() / 3;

    for length in batch_bytes..content.len() {
        rig.kill();
        rig.put_file(FIRST_SEGMENT, content[..length].to_vec());
        let report = rig.reopen(Opening::default());

        let complete_batches = length / batch_bytes;
        assert_eq!(report.log_end, Offset(complete_batches as i64 * 2), "cut at {length}");
        let torn_bytes = length - complete_batches * batch_bytes;
        assert_eq!(
            report.truncation.map(|truncation| (truncation.bytes, truncation.reason)),
            (torn_bytes > 0).then_some((torn_bytes as u64, TruncationReason::Torn))
        );
        assert_eq!(
            rig.file(FIRST_SEGMENT).len(),
            complete_batches * batch_bytes,
            "the file is cut, too"
        );

        rig.advance_high_watermark();
        assert_eq!(rig.read_all(0, 1 << 20).len(), complete_batches);
        assert_eq!(rig.append(&batch(1, 10, TIMESTAMP)), Ok(Offset(complete_batches as i64 * 2)));
    }
}

#[test]
fn flipped_byte_in_the_last_batch_truncates_that_batch() {
    let mut rig = filled_log(LogConfig::default(), 3);
    let content = rig.file(FIRST_SEGMENT);
    let batch_bytes = content.len() / 3;

    for position in 2 * batch_bytes..content.len() {
        // The CRC covers neither the leader epoch nor the base offset. A base offset that is too
        // low is detected as out of order.
        let position_in_batch = position - 2 * batch_bytes;
        if matches!(position_in_batch, 0..8 | 12..16) {
            continue;
        }

        rig.kill();
        let mut corrupted = content.clone();
        corrupted[position] ^= 0x40;
        rig.put_file(FIRST_SEGMENT, corrupted);

        let report = rig.reopen(Opening::default());
        assert_eq!(report.log_end, Offset(4), "flipped at {position}");
        assert!(report.truncation.is_some());
    }
}

#[test]
fn recovery_deletes_the_segments_after_a_hole() {
    let batch_bytes = batch(2, 100, TIMESTAMP).bytes.len();
    // The hole is two sectors that never reached the disk, or the last partial sector of the file,
    // where the write was lost right after the batch's offset.
    for is_hole_at_end in [false, true] {
        let mut rig = filled_log(small_segments(), 60);
        let segments = rig.segment_names();
        let damaged = &segments[segments.len() - 3];
        let base = base_offset_of(damaged);

        let mut content = rig.file(damaged);
        let mut starts = (1..content.len() / batch_bytes).map(|index| index * batch_bytes);
        let hole = if is_hole_at_end {
            let start = starts.find(|start| start % 512 < 400).expect("one of them");
            content.truncate(start + 100);
            start + 8..content.len()
        } else {
            512..1536
        };
        let complete_batches = (hole.start / batch_bytes) as i64;
        content[hole].fill(0);

        rig.kill();
        rig.put_file(damaged, content);

        let report = rig.reopen(Opening { recovery_point: Offset(base), ..Opening::default() });
        assert_eq!(
            (report.log_end, report.dropped_segments),
            (Offset(base + 2 * complete_batches), 2)
        );
        let lost_min = base_offset_of(segments.last().unwrap()) - report.log_end.0;
        let truncation = report.truncation.unwrap();
        assert!(
            truncation.records >= lost_min.unsigned_abs(),
            "{lost_min} at least: {truncation:?}"
        );
        assert!(report.messages()[0].contains(&format!("at least {} records", truncation.records)));

        rig.advance_high_watermark();
        assert_eq!(rig.read_all(0, 4096).len() as i64, base / 2 + complete_batches);
        assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(report.log_end));
        assert!(!rig.file_names().contains(&segments[segments.len() - 1]), "the files are gone");
    }
}

// A flipped bit in an old segment must not be taken for a torn tail, even without a checkpoint, as
// when the directory is reached by another path.
#[test]
fn flipped_byte_in_an_old_segment_causes_no_truncation_without_a_checkpoint() {
    let mut rig = filled_log(small_segments(), 60);
    let name = rig.segment_names().remove(1);
    let content = rig.file(&name);
    let base = base_offset_of(&name);
    let batch_bytes = batch(2, 100, TIMESTAMP).bytes.len();
    let snapshots = rig.names_ending_with(".snapshot");

    for position in batch_bytes..2 * batch_bytes {
        let mut corrupted = content.clone();
        corrupted[position] ^= 0x40;
        rig.kill();
        rig.put_file(&name, corrupted.clone());
        for name in &snapshots {
            rig.remove(name);
        }

        let report = rig.reopen(Opening::default());
        assert_eq!(
            (report.log_end, report.truncation),
            (Offset(120), None),
            "flipped at {position}"
        );
        assert_eq!(rig.file(&name), corrupted, "nothing is changed, flipped at {position}");

        rig.advance_high_watermark();
        assert_eq!(rig.read(0, 1).unwrap().first(), Some(&0), "flipped at {position}");
        assert_eq!(rig.read(119, 1), Ok(vec![118]), "flipped at {position}");
        if position >= batch_bytes + 61 {
            // The damage is in the records, so clients get the batch and detect its CRC mismatch.
            assert_eq!((report.damaged_batches, report.damaged_from), (1, Some(Offset(base + 2))));
            assert_eq!(rig.read(base + 4, 1), Ok(vec![base + 4]), "what follows it is served");
        }
    }
}

// No CRC covers a batch's offset. One that is too high must not cause the valid batches after it to
// be truncated as out of order.
#[test]
fn corrupt_base_offset_causes_no_truncation() {
    for recovery_point in [0, 20] {
        for byte in 0..8 {
            let mut rig = filled_log(LogConfig::default(), 10);
            let mut content = rig.file(FIRST_SEGMENT);
            let batch_bytes = content.len() / 10;
            content[6 * batch_bytes + byte] ^= 0x40;
            rig.kill();
            rig.put_file(FIRST_SEGMENT, content.clone());

            let recovery_point = Offset(recovery_point);
            let report = rig.reopen(Opening { recovery_point, ..Opening::default() });
            assert_eq!((report.log_end, report.truncation), (Offset(20), None), "byte {byte}");
            assert_eq!(rig.file(FIRST_SEGMENT), content, "byte {byte}");

            rig.advance_high_watermark();
            assert_eq!(rig.read(11, 1), Ok(vec![10]), "byte {byte}: what lies before it is served");
            assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(20)), "byte {byte}");
            assert_eq!(rig.read(20, 1), Ok(vec![20]), "byte {byte}");
        }
    }
}

#[test]
fn unknown_batch_format_fails_the_log_without_truncation() {
    let mut rig = filled_log(LogConfig::default(), 3);
    let mut content = rig.file(FIRST_SEGMENT);
    let batch_bytes = content.len() / 3;
    // Byte 16 of a batch is its magic.
    content[batch_bytes + 16] = 3;
    content[2 * batch_bytes + 16] = 3;
    rig.kill();
    rig.put_file(FIRST_SEGMENT, content.clone());

    rig.open(Opening::default());
    rig.settle();

    let is_reported = |event: &LogEvent| match event {
        LogEvent::Fatal { reason } => reason.contains("format 3"),
        _ => false,
    };
    assert!(rig.has_event(is_reported), "{:?}", rig.events);
    assert_eq!(rig.file(FIRST_SEGMENT), content);
}

#[test]
fn crc_mismatch_below_the_recovery_point_causes_no_truncation() {
    let mut rig = filled_log(LogConfig::default(), 3);
    let mut content = rig.file(FIRST_SEGMENT);
    let batch_bytes = content.len() / 3;
    content[batch_bytes + 100] ^= 1;
    rig.kill();
    rig.put_file(FIRST_SEGMENT, content.clone());

    let report = rig.reopen(Opening { recovery_point: Offset(6), ..Opening::default() });
    assert_eq!((report.log_end, report.truncation, report.damaged_batches), (Offset(6), None, 1));
    assert_eq!(rig.file(FIRST_SEGMENT), content, "nothing is cut");

    rig.advance_high_watermark();
    assert_eq!(rig.read(0, 1), Ok(vec![0]), "what lies before it is served");
    assert_eq!(rig.read(4, 1), Ok(vec![4]), "and what lies behind it");
}

#[test]
fn corrupt_tail_below_the_recovery_point_fails_the_log_without_truncation() {
    let mut rig = filled_log(LogConfig::default(), 3);
    let mut content = rig.file(FIRST_SEGMENT);
    let batch_bytes = content.len() / 3;
    // Byte 16 is the magic. 99 is too high for a future format, so it counts as corruption.
    content[2 * batch_bytes + 16] = 99;
    rig.kill();
    rig.put_file(FIRST_SEGMENT, content.clone());

    rig.open(Opening { recovery_point: Offset(6), ..Opening::default() });
    rig.settle();

    assert!(rig.has_event(|event| matches!(event, LogEvent::Fatal { .. })));
    assert_eq!(rig.file(FIRST_SEGMENT), content);
}

#[test]
fn recovery_reads_from_the_recovery_point_and_not_the_whole_log() {
    let mut rig = filled_log(small_segments(), 400);
    let total = rig.log.size_bytes();

    rig.kill();
    let report = rig.reopen(Opening { recovery_point: Offset(780), ..Opening::default() });
    assert_eq!(report.log_end, Offset(800));
    // The last ten batches lie in at most two segments of 4,096 bytes.
    assert!(report.scanned_bytes < 3 * 4096, "{} of {total}", report.scanned_bytes);
    rig.advance_high_watermark();
    assert_eq!(rig.read_all(0, 4096).len(), 400);

    rig.kill();
    // Snapshots also limit the scan. Without a recovery point the whole log would be read.
    let checkpoint = rig.log.checkpoint();
    let report = rig.reopen(Opening {
        checkpoint: Some(checkpoint),
        is_same_boot: true,
        ..Opening::default()
    });
    assert!(report.scanned_bytes < 1024, "{}", report.scanned_bytes);
    assert_eq!(report.log_end, Offset(800));
}

#[test]
fn missing_or_corrupt_indexes_are_rebuilt() {
    for garbage in [None, Some(vec![]), Some(vec![0xee; 64]), Some(vec![0; 80])] {
        let mut rig = filled_log(small_segments(), 100);
        let names = rig.names_ending_with("index");
        rig.kill();
        for name in &names {
            match &garbage {
                Some(content) => rig.put_file(name, content.clone()),
                None => rig.remove(name),
            }
        }

        rig.reopen(Opening { recovery_point: Offset(190), ..Opening::default() });
        rig.advance_high_watermark();

        for offset in [0, 1, 57, 100, 151, 199] {
            assert_eq!(rig.read(offset, 1), Ok(vec![offset / 2 * 2]), "{garbage:?} at {offset}");
        }
        // The batches are 10 ms apart and have two records each, so this is batch 51.
        assert_eq!(
            rig.find_timestamp(TIMESTAMP + 505),
            Some((102, TIMESTAMP + 510)),
            "{garbage:?}"
        );
    }
}

#[test]
fn leftovers_of_deletion_and_compaction_are_removed() {
    let mut rig = filled_log(small_segments(), 30);
    rig.kill();
    for name in ["00000000000000000000.log.deleted", "00000000000000000004.index.cleaned"] {
        rig.put_file(name, vec![1; 10]);
    }

    let report = rig.reopen(Opening::default());
    assert_eq!((report.orphan_files, report.log_end), (2, Offset(60)));
    assert!(
        rig.file_names()
            .iter()
            .all(|name| !name.ends_with(".deleted") && !name.ends_with(".cleaned"))
    );
}

#[test]
fn missing_directory_is_reported_and_recreated() {
    let mut rig = filled_log(small_segments(), 3);
    rig.kill();
    rig.remove_directory();

    let report = rig.reopen(Opening { log_start: Offset(4), ..Opening::default() });
    assert!(report.is_directory_missing);
    assert_eq!(
        rig.append(&batch(1, 10, TIMESTAMP)),
        Ok(Offset(4)),
        "offsets go on where the log starts"
    );
    assert_eq!(rig.read(4, 1), Ok(vec![4]));
}

#[test]
fn recovery_tolerates_an_empty_last_segment() {
    let mut rig = filled_log(small_segments(), 30);
    rig.kill();
    rig.put_file("00000000000000000060.log", Vec::new());

    assert_eq!(rig.reopen(Opening::default()).log_end, Offset(60));
    assert_eq!(rig.append(&batch(2, 10, TIMESTAMP)), Ok(Offset(60)));

    rig.kill();
    assert_eq!(rig.reopen(Opening::default()).log_end, Offset(62));
}

#[test]
fn recovery_removes_orphaned_indexes() {
    let orphans = ["00000000000000000060.index", "00000000000000000060.timeindex"];
    for has_empty_log in [false, true] {
        let mut rig = filled_log(small_segments(), 30);
        rig.kill();
        for name in orphans {
            rig.put_file(name, vec![1; 24]);
        }
        if has_empty_log {
            rig.put_file("00000000000000000060.log", Vec::new());
        }

        let report = rig.reopen(Opening::default());
        assert_eq!((report.orphan_files, report.log_end), (2, Offset(60)));
        assert!(rig.file_names().iter().all(|name| !orphans.contains(&name.as_str())));
    }
}

#[test]
fn synced_records_survive_a_power_loss() {
    for seed in 0..60 {
        let config = LogConfig { durability: Durability::GroupCommit, ..small_segments() };
        let mut rig = Rig::with_seed(seed, config);
        for index in 0..30 {
            rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
        }

        // These further batches are never acknowledged.
        for index in 0..10 {
            let _ = rig.queue(&batch(2, 100, TIMESTAMP + index));
        }
        rig.run_turn();
        rig.lose_power();

        let report = rig.reopen(Opening::default());
        assert!(report.log_end >= Offset(60), "seed {seed}: {report:?}");

        rig.advance_high_watermark();
        let offsets = rig.read_all(0, 4096);
        assert_eq!(offsets.len() as i64 * 2, rig.log.high_watermark().0, "seed {seed}");
        assert_eq!(rig.append(&batch(2, 10, TIMESTAMP)), Ok(report.log_end));
    }
}

#[test]
fn power_loss_does_not_restore_a_failed_write_in_a_sealed_segment() {
    for seed in 0..100 {
        let config = LogConfig {
            durability: Durability::GroupCommit,
            preallocate: false,
            ..small_segments()
        };
        let mut rig = Rig::with_seed(seed, config);
        for index in 0..10 {
            rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
        }

        // Four batches exceed the free space, so their write fails after a part of it.
        rig.limit_free_space(700);
        for _ in 0..4 {
            let _ = rig.queue(&batch(2, 100, TIMESTAMP));
        }
        rig.settle();
        rig.world.set_faults(Faults::none());
        rig.run_for_ms(3_000);

        // The next batch does not fit any more and rolls.
        rig.append(&batch(2, 1500, TIMESTAMP)).unwrap();
        assert_eq!(rig.log.segment_count(), 2);
        let sealed = rig.file(FIRST_SEGMENT);
        let recovery_point = rig.log.durable_offset();

        rig.lose_power();
        assert_eq!(rig.file(FIRST_SEGMENT).len(), sealed.len(), "seed {seed}");
        rig.reopen(Opening { recovery_point, ..Opening::default() });
        rig.advance_high_watermark();

        let expected: Vec<i64> = (0..11).map(|index| index * 2).collect();
        assert_eq!(rig.read_all(0, 4096), expected, "seed {seed}");
    }
}

#[test]
fn log_that_ends_below_its_start_offset_resumes_at_the_start_offset() {
    let mut rig = filled_log(small_segments(), 10);
    rig.kill();
    rig.put_file(FIRST_SEGMENT, Vec::new());

    let report = rig.reopen(Opening { log_start: Offset(7), ..Opening::default() });
    assert_eq!(report.log_end, Offset(7));
    assert_eq!(rig.append(&batch(1, 10, TIMESTAMP)), Ok(Offset(7)));
    assert_eq!(rig.read_plan(6, 1), ReadOutcome::OutOfRange);

    rig.kill();
    assert_eq!(rig.reopen(Opening::default()).log_end, Offset(8));
}

// A power loss restores the empty segment of a roll that failed on a full disk. The log has grown
// past its base offset, so recovery must not take it for the end.
#[test]
fn empty_segment_within_another_one_does_not_end_the_log() {
    let mut rig = filled_log(LogConfig::default(), 10);
    rig.kill();
    rig.put_file("00000000000000000006.log", Vec::new());

    let report = rig.reopen(Opening { recovery_point: Offset(14), ..Opening::default() });
    assert_eq!((report.log_end, report.missing_from), (Offset(20), None));

    rig.advance_high_watermark();
    assert_eq!(rig.read_all(0, 4096).len(), 10);
    assert!(!rig.file_names().contains(&"00000000000000000006.log".to_owned()));
}

// A power loss restores the remains of a failed write in a segment that has since rolled. Recovery
// must not take them for the end of the log.
#[test]
fn trailing_bytes_in_a_sealed_segment_do_not_end_the_log() {
    let mut rig = filled_log(small_segments(), 40);
    let content = rig.file(FIRST_SEGMENT);
    let remains = [content.clone(), content[..100].to_vec()].concat();
    rig.kill();
    rig.put_file(FIRST_SEGMENT, remains);

    // Without snapshots everything is scanned.
    for snapshot in rig.names_ending_with(".snapshot") {
        rig.remove(&snapshot);
    }
    let checkpoint = PartitionCheckpoint {
        producers_offset: 0,
        written: 0,
        recovery_point: 0,
        ..rig.log.checkpoint()
    };
    let opening = Opening { checkpoint: Some(checkpoint), ..Opening::default() };

    let report = rig.reopen(opening);
    assert_eq!((report.log_end, report.truncation), (Offset(80), None));
    assert_eq!(rig.file(FIRST_SEGMENT), content, "they are cut off again");
}

#[test]
fn recovery_installs_swap_files_only_if_they_are_complete() {
    let mut rig = filled_log(small_segments(), 60);
    let segments = rig.segment_names();

    // The first two segments were compacted into one: only their first batches are left.
    let first = rig.file(&segments[0]);
    let second = rig.file(&segments[1]);
    let batch_bytes = batch(2, 100, TIMESTAMP).bytes.len();
    let merged = [&first[..batch_bytes], &second[..batch_bytes]].concat();
    let second_base = base_offset_of(&segments[1]);

    for is_unfinished in [false, true] {
        rig.kill();
        rig.put_file(&segments[0], first.clone());
        rig.put_file(&segments[1], second.clone());
        rig.put_file(&format!("{}.swap", segments[0]), merged.clone());
        if is_unfinished {
            rig.put_file("00000000000000000000.index.cleaned", vec![0; 8]);
        }

        let report = rig.reopen(Opening { recovery_point: Offset(120), ..Opening::default() });
        assert_eq!(report.log_end, Offset(120));

        rig.advance_high_watermark();
        let offsets = rig.read_all(0, 4096);
        assert_eq!(offsets.len() == 60, is_unfinished, "{offsets:?}");
        assert_eq!(offsets.starts_with(&[0, second_base]), !is_unfinished);
        assert_eq!(offsets.last(), Some(&118));
        assert!(rig.file_names().iter().all(|name| !name.ends_with(".swap")));
    }
}

// Recovery must actually remove restored segments below the log start offset, although the phase is
// `Failed` during the step that finds them.
#[test]
fn recovery_removes_segments_below_the_log_start() {
    let mut rig = filled_log(small_segments(), 60);
    let segments = rig.segment_names();
    let third_base = base_offset_of(&segments[2]);

    rig.kill();
    rig.reopen(Opening { log_start: Offset(third_base), ..Opening::default() });

    let names = rig.file_names();
    assert!(!names.contains(&segments[0]) && !names.contains(&segments[1]), "{names:?}");
    assert!(names.contains(&segments[2]), "{names:?}");
}

// A power loss restores a segment below the log start offset, with a hole, and loses all later
// ones. No durable record is missing, so the log must open.
#[test]
fn hole_below_the_log_start_does_not_fail_the_log() {
    let mut rig = filled_log(LogConfig::default(), 3);
    let content = vec![0; rig.file(FIRST_SEGMENT).len()];
    rig.kill();
    rig.put_file(FIRST_SEGMENT, content);

    let recovery_point = Offset(6);
    let log_start = Offset(6);
    let report = rig.reopen(Opening { recovery_point, log_start, ..Opening::default() });
    assert_eq!(report.log_end, Offset(6));
    assert_eq!(rig.append(&batch(1, 10, TIMESTAMP)), Ok(Offset(6)));
    assert_eq!(rig.read_all(6, 4096), [6]);
}

// An fsync fails just as the process is killed. If the next process trusted the page cache, its
// syncs would succeed and a power loss would leave a hole below the recovery point.
#[test]
fn unobserved_sync_failure_leaves_no_hole_below_the_recovery_point() {
    let mut holes = 0;
    for seed in 0..40 {
        let mut rig = Rig::with_seed(seed, LogConfig { flush_ms: 1_000, ..small_segments() });
        for index in 0..5 {
            rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
        }

        rig.world.set_faults(Faults { sync_error: 1000, ..Faults::none() });
        rig.run_until(10_000, |rig| rig.world.sync_failures() > 0);
        assert!(rig.file_names().contains(&"sync-pending".to_owned()), "a round is under way");
        let checkpoint = rig.log.checkpoint();
        rig.kill();
        rig.world.set_faults(Faults::none());

        let opening =
            Opening { checkpoint: Some(checkpoint), is_same_boot: true, ..Opening::default() };
        let report = rig.reopen(opening);
        for index in 0..5 {
            rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
        }
        rig.run_for_ms(5_000);
        let end = report.log_end.plus(10);
        assert_eq!(rig.log.durable_offset(), end, "seed {seed}");
        assert!(!rig.file_names().contains(&"sync-pending".to_owned()), "all rounds have worked");

        let recovery_point = rig.log.recovery_point();
        rig.lose_power();
        assert_eq!(rig.reopen(Opening { recovery_point, ..Opening::default() }).log_end, end);
        rig.advance_high_watermark();
        assert_eq!(rig.read_all(0, 4096).len() as i64 * 2, end.0, "seed {seed}");

        holes += u32::from(report.log_end < Offset(10));
    }

    assert!(holes > 0, "none of the syncs lost anything");
}

// A process that starts after a clean shutdown and a reboot keeps the old checkpoint for some
// seconds. That checkpoint's boot id does not show that the page cache was lost since the crash.
#[test]
fn failed_sync_before_the_first_checkpoint_of_a_boot_leaves_no_hole() {
    for seed in 0..40 {
        let config = LogConfig { durability: Durability::GroupCommit, ..LogConfig::default() };
        let mut rig = Rig::with_seed(seed, config);
        rig.append(&batch(1, 100, TIMESTAMP)).unwrap();
        let checkpoint = Some(rig.log.checkpoint());

        rig.world.set_faults(Faults { sync_error: 1000, ..Faults::none() });
        rig.append(&batch(1, 9000, TIMESTAMP)).unwrap_err();
        rig.kill();
        rig.world.set_faults(Faults::none());
        // The process was killed before it could record the failure.
        rig.remove("sync-pending");

        rig.reopen(Opening { checkpoint, ..Opening::default() });
        let last = rig.append(&batch(1, 100, TIMESTAMP)).unwrap();

        rig.lose_power();
        assert_eq!(rig.reopen(Opening::default()).log_end, last.next(), "seed {seed}");
        rig.advance_high_watermark();
        assert_eq!(rig.read_all(0, 1 << 20), (0..=last.0).collect::<Vec<_>>(), "seed {seed}");
    }
}

// Appends must not go into a quarantined segment, where they would be acknowledged but unreadable.
#[test]
fn appends_go_to_a_new_segment_if_the_active_one_is_corrupt() {
    let mut rig = filled_log(LogConfig::default(), 4);
    let mut content = rig.file(FIRST_SEGMENT);
    let batch_bytes = content.len() / 4;
    // This corrupts the second batch's magic.
    content[batch_bytes + 16] ^= 0x40;
    rig.kill();
    rig.put_file(FIRST_SEGMENT, content);

    rig.reopen(Opening { recovery_point: Offset(8), ..Opening::default() });
    assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(8)));
    assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(10)));
    assert_eq!(rig.read_all(8, 4096), [8, 10], "what is new is served");
    assert_eq!(rig.read(6, 4096), Err(ReadError::Corrupt), "what is behind the bad bytes is not");
}

// A carried checkpoint must not claim data that was unsynced before a power loss. Otherwise the
// next startup would reject a log that has lost no durable record.
#[test]
fn log_recovers_from_a_power_loss_after_a_failed_attempt_to_open_it() {
    let mut rig = filled_log(LogConfig::default(), 40);
    let checkpoint = rig.log.checkpoint();
    assert_eq!((checkpoint.written, checkpoint.recovery_point), (80, 0), "nothing was synced");

    let mut content = rig.file(FIRST_SEGMENT);
    let half = content.len() / 2;
    content[half..].fill(0);
    rig.lose_power();
    rig.put_file(FIRST_SEGMENT, content);

    rig.world.fail_once(FailingOp::Read, DIR);
    let opening = Opening { checkpoint: Some(checkpoint), ..Opening::default() };
    rig.open(opening.clone());
    rig.settle();
    assert!(rig.has_event(|event| matches!(event, LogEvent::Fatal { .. })));
    assert!(rig.log.has_failed());

    rig.kill();
    let next = Opening { checkpoint: opening.checkpoint_to_keep(), is_same_boot: true, ..opening };
    assert_eq!(rig.reopen(next).log_end, Offset(40));
}

// A power loss restores producer snapshots but no segment. If they were kept, the log could grow to
// one's offset and trust it after the next crash.
#[test]
fn snapshots_beyond_the_end_of_an_empty_log_are_removed() {
    let mut rig = filled_log(small_segments(), 60);
    rig.close();
    let names = rig.file_names();
    let newest = names.iter().rfind(|name| name.ends_with(".snapshot")).unwrap().clone();

    rig.kill();
    for name in names.iter().filter(|name| name.ends_with(".log")) {
        rig.remove(name);
    }

    rig.reopen(Opening::default());
    assert_eq!(rig.log.log_end_offset(), Offset(0));
    assert!(!rig.file_names().contains(&newest), "{newest} of {:?}", rig.file_names());
}

/// A power loss right after the first roll keeps both files but no data. The log must not start at
/// the second segment, with producer state for batches that it lacks.
#[test]
fn log_with_only_empty_segments_keeps_its_start_offset() {
    let mut rig = Rig::new(small_segments());
    while rig.log.segment_count() < 2 {
        rig.append(&batch(1, 500, 1_767_225_000_000)).unwrap();
    }

    rig.kill();
    for name in rig.file_names().iter().filter(|name| name.contains(".log")) {
        rig.put_file(name, Vec::new());
    }

    let report = rig.reopen(Opening::default());
    assert_eq!((report.log_start, report.log_end), (Offset(0), Offset(0)));
}

/// Complete batches whose offsets go backwards are truncated and reported accurately (as in
/// KAFKA-3919).
#[test]
fn batches_with_repeated_offsets_are_truncated_and_reported() {
    let mut rig = Rig::new(small_segments());
    rig.append(&batch(3, 50, 1_767_225_000_000)).unwrap();
    rig.kill();

    let twice = rig.file(FIRST_SEGMENT).repeat(2);
    rig.put_file(FIRST_SEGMENT, twice);

    let report = rig.reopen(Opening::default());
    assert_eq!(report.log_end, Offset(3));
    assert!(report.messages().concat().contains("with no known records"), "{report:?}");
}
