//! Tests of a log whose directory was modified while no broker had it open.

use millrace_engine::{
    AppendOutcome, DirectoryChange, LogEvent, Offset, Opening, OtherReplicas, PartitionCheckpoint,
    ProducerId, ProducerStamp, ReadOutcome,
};

use super::TIMESTAMP;
use super::lost::filled_log;
use super::rig::{Rig, base_offset_of, batch, producer_batch, small_segments};

/// How the previous process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessEnd {
    Stopped,
    Killed,
}

pub(crate) const PROCESS_ENDS: [ProcessEnd; 2] = [ProcessEnd::Stopped, ProcessEnd::Killed];

/// Writes 60 two-record batches in small segments, ends the process, and returns the next
/// `Opening`.
fn filled_and_ended(end: ProcessEnd) -> (Rig, Opening) {
    let mut rig = Rig::new(small_segments());
    for index in 0..60 {
        rig.append(&batch(2, 100, TIMESTAMP + index * 10)).unwrap();
    }
    let opening = end_process(&mut rig, end);
    (rig, opening)
}

/// Ends the process, and returns the `Opening` for the next one.
pub(crate) fn end_process(rig: &mut Rig, end: ProcessEnd) -> Opening {
    let checkpoint = match end {
        ProcessEnd::Stopped => rig.close(),
        ProcessEnd::Killed => rig.log.checkpoint(),
    };
    rig.kill();

    Opening {
        is_clean: end == ProcessEnd::Stopped,
        log_start: Offset(checkpoint.log_start),
        checkpoint: Some(checkpoint),
        is_same_boot: true,
        ..Opening::default()
    }
}

// An operator removes old segments to free disk space. Reads and writes must work at once.
#[test]
fn removing_the_oldest_segments_advances_the_log_start() {
    for end in PROCESS_ENDS {
        let (mut rig, opening) = filled_and_ended(end);
        let names = rig.segment_names();
        for name in &names[..3] {
            rig.remove(name);
        }

        let report = rig.reopen(opening);
        let start = base_offset_of(&names[3]);
        if end == ProcessEnd::Stopped {
            let change = DirectoryChange { missing: 3, ..DirectoryChange::default() };
            assert_eq!(report.change, Some(change));
        }
        assert_eq!((report.log_start, report.log_end), (Offset(start), Offset(120)), "{end:?}");
        assert!(report.scanned_bytes < 4096, "{end:?}: only the end is read: {report:?}");

        assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(120)), "{end:?}");
        assert_eq!(rig.read_plan(start - 1, 1), ReadOutcome::OutOfRange, "{end:?}");
        assert_eq!(rig.read_all(start, 4096).len() as i64, (122 - start) / 2, "{end:?}");
        assert!(!rig.has_event(|event| matches!(event, LogEvent::Corrupt { .. })), "{end:?}");
    }
}

#[test]
fn restored_backup_is_served_with_its_own_offsets() {
    for end in PROCESS_ENDS {
        for torn_bytes in [0, 1, 100] {
            // The copy is from an earlier shutdown, or was taken while the broker was running.
            let mut rig = Rig::new(small_segments());
            for index in 0..30 {
                rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
            }
            let checkpoint = Some(rig.close());
            let mut copy: Vec<(String, Vec<u8>)> =
                rig.file_names().into_iter().map(|name| (name.clone(), rig.file(&name))).collect();
            let (_, active) = copy.iter_mut().rfind(|(name, _)| name.ends_with(".log")).unwrap();
            active.truncate(active.len() - torn_bytes);

            rig.kill();
            rig.reopen(Opening { is_clean: true, checkpoint, ..Opening::default() });
            for index in 0..50 {
                rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
            }

            // Retention has deleted all offsets that the copy has.
            let start = base_offset_of(rig.segment_names().last().unwrap());
            assert!(start > 60);
            rig.advance_log_start(start).unwrap();
            rig.run_for_ms(100_000);
            let opening = end_process(&mut rig, end);

            for name in rig.file_names() {
                rig.remove(&name);
            }
            for (name, content) in &copy {
                rig.put_file(name, content.clone());
            }

            let report = rig.reopen(opening);
            let log_end = if torn_bytes == 0 { 60 } else { 58 };
            assert_eq!(report.log_end, Offset(log_end), "{end:?} {torn_bytes}: {report:?}");
            assert!(report.change.is_some(), "{end:?} {torn_bytes}");
            assert_eq!(
                rig.append(&batch(2, 100, TIMESTAMP)),
                Ok(Offset(log_end)),
                "{end:?} {torn_bytes}"
            );
            assert_eq!(rig.read_all(0, 4096).len() as i64, log_end / 2 + 1, "{end:?} {torn_bytes}");
        }
    }
}

#[test]
fn truncating_or_removing_the_active_segment_moves_the_log_end_back() {
    for end in PROCESS_ENDS {
        for truncation in [1, 400, 1_000_000] {
            let (mut rig, opening) = filled_and_ended(end);
            let name = rig.segment_names().pop().unwrap();
            let content = rig.file(&name);
            let kept_bytes = content.len().saturating_sub(truncation);
            let batch_bytes = batch(2, 100, TIMESTAMP).bytes.len();
            let log_end = base_offset_of(&name) + (kept_bytes / batch_bytes * 2) as i64;

            if kept_bytes == 0 {
                rig.remove(&name);
            } else {
                rig.put_file(&name, content[..kept_bytes].to_vec());
            }

            let report = rig.reopen(opening);
            assert_eq!(report.log_end, Offset(log_end), "{end:?} {truncation}: {report:?}");
            assert_eq!(
                rig.append(&batch(2, 100, TIMESTAMP)),
                Ok(Offset(log_end)),
                "{end:?} {truncation}"
            );
            assert_eq!(rig.read_all(0, 4096).len() as i64, log_end / 2 + 1, "{end:?} {truncation}");
        }
    }
}

#[test]
fn log_in_an_emptied_directory_restarts_at_its_start_offset() {
    for end in PROCESS_ENDS {
        let (mut rig, opening) = filled_and_ended(end);
        for name in rig.file_names() {
            rig.remove(&name);
        }

        let report = rig.reopen(opening);
        assert!(report.change.is_some(), "{end:?}");
        assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(0)), "{end:?}");
        assert_eq!(rig.read_all(0, 4096), [0], "{end:?}");
    }
}

#[test]
fn restored_old_segments_are_served() {
    let (mut rig, opening) = filled_and_ended(ProcessEnd::Stopped);
    let names = rig.segment_names();
    let old: Vec<_> = names[..2].iter().map(|name| (name.clone(), rig.file(name))).collect();
    for (name, _) in &old {
        rig.remove(name);
    }
    rig.reopen(opening);
    rig.advance_high_watermark();

    let opening = end_process(&mut rig, ProcessEnd::Stopped);
    for (name, content) in old {
        rig.put_file(&name, content);
    }

    let report = rig.reopen(opening);
    assert_eq!(report.change, Some(DirectoryChange { added: 2, ..DirectoryChange::default() }));
    assert_eq!((report.log_start, report.log_end), (Offset(0), Offset(120)));
    rig.advance_high_watermark();
    assert_eq!(rig.read_all(0, 4096).len(), 60);
}

#[test]
fn shortened_sealed_segment_serves_its_remaining_batches() {
    let (mut rig, opening) = filled_and_ended(ProcessEnd::Stopped);
    let name = rig.segment_names().remove(1);
    let content = rig.file(&name);
    rig.put_file(&name, content[..content.len() - 1].to_vec());

    let report = rig.reopen(opening);
    let first = Offset(base_offset_of(&name));
    assert_eq!(
        report.change,
        Some(DirectoryChange { resized: 1, first, ..DirectoryChange::default() })
    );

    rig.advance_high_watermark();
    assert_eq!(rig.read(first.0, 1), Ok(vec![first.0]), "its front is there");
    assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(120)), "and the log goes on");
}

#[test]
fn removed_indexes_are_rebuilt() {
    for end in PROCESS_ENDS {
        let (mut rig, opening) = filled_and_ended(end);
        for name in rig.file_names().iter().filter(|name| name.ends_with("index")) {
            rig.remove(name);
        }

        rig.reopen(opening);
        for index in 0..60 {
            rig.append(&batch(2, 100, TIMESTAMP + 1000 + index)).unwrap();
        }

        for offset in [0, 57, 100, 119, 150, 239] {
            assert_eq!(rig.read(offset, 1), Ok(vec![offset / 2 * 2]), "{end:?} at {offset}");
        }
        // The first 60 batches are 10 ms apart and have two records each, so this is batch 51.
        assert_eq!(rig.find_timestamp(TIMESTAMP + 505), Some((102, TIMESTAMP + 510)), "{end:?}");
    }
}

// A clean shutdown can leave `.deleted` files whose delay has not expired.
#[test]
fn startup_removes_files_whose_deletion_was_pending() {
    let (mut rig, opening) = filled_and_ended(ProcessEnd::Stopped);
    rig.reopen(opening);
    rig.advance_high_watermark();
    rig.advance_log_start(60).unwrap();

    let has_deleted_files =
        |rig: &Rig| rig.file_names().iter().any(|name| name.ends_with(".deleted"));
    assert!(has_deleted_files(&rig));

    let opening = end_process(&mut rig, ProcessEnd::Stopped);
    assert!(has_deleted_files(&rig));

    assert_eq!(rig.reopen(opening).change, None);
    rig.settle();
    assert!(!has_deleted_files(&rig), "{:?}", rig.file_names());
}

#[test]
fn producer_state_survives_the_removal_of_old_segments() {
    for end in PROCESS_ENDS {
        let mut rig = Rig::new(small_segments());
        let stamp = |base_sequence| ProducerStamp { id: ProducerId(9), epoch: 0, base_sequence };
        for index in 0..60 {
            rig.append(&producer_batch(1, 200, TIMESTAMP, stamp(index))).unwrap();
        }

        let opening = end_process(&mut rig, end);
        let names = rig.segment_names();
        for name in &names[..2] {
            rig.remove(name);
        }

        rig.reopen(opening);
        let retry = rig.queue(&producer_batch(1, 200, TIMESTAMP, stamp(59))).outcome;
        assert!(matches!(retry, Ok(AppendOutcome::Duplicate { .. })), "{end:?}: {retry:?}");
    }
}

/// A checkpoint that is slightly older than the directory must not count as an external change.
#[test]
fn outdated_checkpoint_is_not_reported_as_an_external_change() {
    let mut rig = Rig::new(small_segments());
    let mut checkpoints: Vec<PartitionCheckpoint> = Vec::new();
    for index in 0..60 {
        checkpoints.push(rig.log.checkpoint());
        rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
    }
    rig.advance_log_start(100).unwrap();
    rig.kill();

    for checkpoint in checkpoints {
        let log_start = Offset(100);
        let opening = Opening {
            checkpoint: Some(checkpoint),
            is_same_boot: true,
            log_start,
            ..Opening::default()
        };
        let report = rig.reopen(opening);
        assert_eq!((report.change, report.log_end), (None, Offset(120)));
        rig.kill();
    }
}

pub(crate) fn unreplicated(opening: Opening) -> Opening {
    Opening { other_replicas: OtherReplicas::None, ..opening }
}

#[test]
fn unreplicated_log_never_assigns_the_offsets_of_removed_segments_again() {
    for end in PROCESS_ENDS {
        for (count, is_emptied) in [(1, false), (1, true), (2, false), (usize::MAX, false)] {
            let (mut rig, opening) = filled_and_ended(end);
            let removed: Vec<String> = rig.segment_names().into_iter().rev().take(count).collect();
            for name in &removed {
                rig.remove(name);
                if is_emptied {
                    rig.write_whole(name, Vec::new());
                }
            }

            let start = base_offset_of(removed.last().unwrap());
            let report = rig.reopen(unreplicated(opening));
            assert_eq!(report.skipped, Some(Offset(start)..Offset(120)), "{end:?} {count}");
            assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(120)), "{end:?} {count}");

            // The files alone are enough for the next recovery.
            rig.kill();
            assert_eq!(rig.reopen(Opening::default()).log_end, Offset(122));
            rig.advance_high_watermark();
            // The empty batch that replaces the removed records begins at `start`.
            let expected: Vec<i64> = (0..=start).step_by(2).chain([120]).collect();
            assert_eq!(rig.read_all(0, 4096), expected, "{end:?} {count}");
        }
    }
}

/// The checkpoint is older than a compaction, and the active segment has lost its records. An
/// interrupted recovery may have dropped that segment already, which leaves only its snapshot.
#[test]
fn segment_that_compaction_merged_is_not_taken_for_a_removed_one() {
    for is_active_dropped in [false, true] {
        let mut rig = filled_log(true);
        let opening = end_process(&mut rig, ProcessEnd::Killed);
        let names = rig.segment_names();
        let [.., merged, active] = &names[..] else { panic!("{names:?}") };

        for name in rig.file_names() {
            let is_merged = name.starts_with(merged.trim_end_matches("log"));
            let is_dropped = is_active_dropped
                && name.starts_with(active.trim_end_matches("log"))
                && !name.ends_with(".snapshot");
            if is_merged || is_dropped {
                rig.remove(&name);
            }
        }
        rig.write_whole(&format!("{merged}.deleted"), Vec::new());
        if !is_active_dropped {
            rig.write_whole(active, Vec::new());
        }

        assert_eq!(rig.reopen(unreplicated(opening)).skipped, None, "{is_active_dropped}");
    }
}

#[test]
fn compacted_log_never_assigns_the_offsets_of_removed_segments_again() {
    for end in PROCESS_ENDS {
        for count in [1, 2] {
            let mut rig = filled_log(true);
            let opening = end_process(&mut rig, end);
            let removed: Vec<String> = rig.segment_names().into_iter().rev().take(count).collect();
            for name in &removed {
                rig.remove(name);
            }

            let start = Offset(base_offset_of(removed.last().unwrap()));
            let report = rig.reopen(unreplicated(opening));
            assert_eq!(report.skipped, Some(start..Offset(120)), "{end:?} {count}");
        }
    }
}

#[test]
fn unreplicated_log_without_a_directory_fails_until_the_operator_recreates_it() {
    for end in PROCESS_ENDS {
        let (mut rig, opening) = filled_and_ended(end);
        rig.remove_directory();

        rig.open(unreplicated(opening.clone()));
        rig.settle();
        assert!(rig.log.has_failed() && rig.file_names().is_empty(), "{end:?}");

        rig.put_file(&format!("{:020}.log", 120), Vec::new());
        rig.reopen(unreplicated(opening));
        assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(120)), "{end:?}");
    }
}
