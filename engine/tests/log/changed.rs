//! Tests of a log whose directory was modified while no broker had it open.

use millrace_engine::{
    AppendOutcome, DirectoryChange, LogConfig, LogEvent, Offset, Opening, OtherReplicas,
    PartitionCheckpoint, ProducerId, ProducerStamp, ReadOutcome,
};

use super::T;
use super::rig::{Rig, batch, produced, small};

/// How the previous process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Stopped,
    Killed,
}

pub(crate) const ENDS: [End; 2] = [End::Stopped, End::Killed];

/// Writes 60 two-record batches in small segments, ends the process, and returns the next
/// `Opening`.
fn ended(end: End) -> (Rig, Opening) {
    let mut rig = Rig::new(small());
    for index in 0..60 {
        rig.append(&batch(2, 100, T + index * 10)).unwrap();
    }
    let opening = end_of(&mut rig, end);
    (rig, opening)
}

pub(crate) fn end_of(rig: &mut Rig, end: End) -> Opening {
    let checkpoint = match end {
        End::Stopped => rig.close(),
        End::Killed => rig.log.checkpoint(),
    };
    rig.kill();
    Opening {
        is_clean: end == End::Stopped,
        log_start: Offset(checkpoint.log_start),
        checkpoint: Some(checkpoint),
        is_same_boot: true,
        ..Opening::default()
    }
}

pub(crate) fn logs(rig: &Rig) -> Vec<String> {
    rig.names().into_iter().filter(|name| name.ends_with(".log")).collect()
}

pub(crate) fn base_of(name: &str) -> i64 {
    name[..20].parse().unwrap()
}

// An operator removes old segments to free disk space. Reads and writes must work at once.
#[test]
fn old_segments_that_were_removed_are_below_the_log_start() {
    for end in ENDS {
        let (mut rig, opening) = ended(end);
        let names = logs(&rig);
        names[..3].iter().for_each(|name| rig.remove(name));
        let report = rig.reopen(opening);
        let start = base_of(&names[3]);
        if end == End::Stopped {
            let change = DirectoryChange { missing: 3, ..DirectoryChange::default() };
            assert_eq!(report.change, Some(change));
        }
        assert_eq!((report.log_start, report.log_end), (Offset(start), Offset(120)), "{end:?}");
        assert!(report.scanned_bytes < 4096, "{end:?}: only the end is read: {report:?}");
        assert_eq!(rig.append(&batch(2, 100, T)), Ok(Offset(120)), "{end:?}");
        assert_eq!(rig.read_plan(start - 1, 1), ReadOutcome::OutOfRange, "{end:?}");
        assert_eq!(rig.read_all(start, 4096).len() as i64, (122 - start) / 2, "{end:?}");
        assert!(!rig.has_event(|event| matches!(event, LogEvent::Corrupt { .. })), "{end:?}");
    }
}

#[test]
fn a_copy_that_was_put_back_is_served_with_its_own_offsets() {
    for end in ENDS {
        for torn in [0, 1, 100] {
            // The copy is from an earlier shutdown, or was taken while the broker was running.
            let mut rig = Rig::new(small());
            for index in 0..30 {
                rig.append(&batch(2, 100, T + index)).unwrap();
            }
            let early = rig.close();
            let mut copy: Vec<(String, Vec<u8>)> =
                rig.names().into_iter().map(|name| (name.clone(), rig.file(&name))).collect();
            let last = copy.iter_mut().rfind(|(name, _)| name.ends_with(".log")).unwrap();
            last.1.truncate(last.1.len() - torn);
            rig.kill();
            let early = Opening { is_clean: true, checkpoint: Some(early), ..Opening::default() };
            rig.reopen(early);
            for index in 0..50 {
                rig.append(&batch(2, 100, T + index)).unwrap();
            }
            // Retention has deleted all offsets that the copy has.
            let start = base_of(logs(&rig).last().unwrap());
            assert!(start > 60);
            rig.advance_log_start(start).unwrap();
            rig.pass(100_000);
            let opening = end_of(&mut rig, end);
            for name in rig.names() {
                rig.remove(&name);
            }
            for (name, content) in &copy {
                rig.world.disk_mut().put(Rig::path(name), content.clone());
            }
            let report = rig.reopen(opening);
            let count = if torn == 0 { 60 } else { 58 };
            assert_eq!(report.log_end, Offset(count), "{end:?} {torn}: {report:?}");
            assert!(report.change.is_some(), "{end:?} {torn}");
            assert_eq!(rig.append(&batch(2, 100, T)), Ok(Offset(count)), "{end:?} {torn}");
            assert_eq!(rig.read_all(0, 4096).len() as i64, count / 2 + 1, "{end:?} {torn}");
        }
    }
}

#[test]
fn an_active_segment_that_was_cut_or_removed_ends_the_log_where_it_ends() {
    for end in ENDS {
        for truncation in [1, 400, 1_000_000] {
            let (mut rig, opening) = ended(end);
            let name = logs(&rig).pop().unwrap();
            let content = rig.file(&name);
            let left = content.len().saturating_sub(truncation);
            let batch_bytes = batch(2, 100, T).bytes.len();
            let log_end = base_of(&name) + (left / batch_bytes * 2) as i64;
            if left == 0 {
                rig.remove(&name);
            } else {
                rig.world.disk_mut().put(Rig::path(&name), content[..left].to_vec());
            }
            let report = rig.reopen(opening);
            assert_eq!(report.log_end, Offset(log_end), "{end:?} {truncation}: {report:?}");
            assert_eq!(rig.append(&batch(2, 100, T)), Ok(Offset(log_end)), "{end:?} {truncation}");
            assert_eq!(rig.read_all(0, 4096).len() as i64, log_end / 2 + 1, "{end:?} {truncation}");
        }
    }
}

#[test]
fn a_folder_that_was_emptied_begins_where_the_log_began() {
    for end in ENDS {
        let (mut rig, opening) = ended(end);
        for name in rig.names() {
            rig.remove(&name);
        }
        let report = rig.reopen(opening);
        assert!(report.change.is_some(), "{end:?}");
        assert_eq!(rig.append(&batch(2, 100, T)), Ok(Offset(0)), "{end:?}");
        assert_eq!(rig.read_all(0, 4096), [0], "{end:?}");
    }
}

#[test]
fn older_segments_that_were_put_back_are_served() {
    let (mut rig, opening) = ended(End::Stopped);
    let names = logs(&rig);
    let old: Vec<_> = names[..2].iter().map(|name| (name.clone(), rig.file(name))).collect();
    for (name, _) in &old {
        rig.remove(name);
    }
    rig.reopen(opening);
    rig.advance();
    let opening = end_of(&mut rig, End::Stopped);
    for (name, content) in old {
        rig.world.disk_mut().put(Rig::path(&name), content);
    }
    let report = rig.reopen(opening);
    assert_eq!(report.change, Some(DirectoryChange { added: 2, ..DirectoryChange::default() }));
    assert_eq!((report.log_start, report.log_end), (Offset(0), Offset(120)));
    rig.advance();
    assert_eq!(rig.read_all(0, 4096).len(), 60);
}

#[test]
fn a_sealed_segment_of_another_length_is_served_as_far_as_it_goes() {
    let (mut rig, opening) = ended(End::Stopped);
    let name = logs(&rig).remove(1);
    let content = rig.file(&name);
    rig.world.disk_mut().put(Rig::path(&name), content[..content.len() - 1].to_vec());
    let report = rig.reopen(opening);
    let first = Offset(base_of(&name));
    assert_eq!(
        report.change,
        Some(DirectoryChange { resized: 1, first, ..DirectoryChange::default() })
    );
    rig.advance();
    assert_eq!(rig.read(first.0, 1), Ok(vec![first.0]), "its front is there");
    assert_eq!(rig.append(&batch(2, 100, T)), Ok(Offset(120)), "and the log goes on");
}

#[test]
fn indexes_that_were_removed_are_built_anew() {
    for end in ENDS {
        let (mut rig, opening) = ended(end);
        for name in rig.names().iter().filter(|name| name.ends_with("index")) {
            rig.remove(name);
        }
        rig.reopen(opening);
        for index in 0..60 {
            rig.append(&batch(2, 100, T + 1000 + index)).unwrap();
        }
        for offset in [0, 57, 100, 119, 150, 239] {
            assert_eq!(rig.read(offset, 1), Ok(vec![offset / 2 * 2]), "{end:?} at {offset}");
        }
        assert_eq!(rig.timestamp(T + 505), Some((102, T + 510)), "{end:?}");
    }
}

// A clean shutdown can leave `.deleted` files whose delay has not expired.
#[test]
fn what_was_to_be_deleted_at_the_stop_is_gone_after_the_start() {
    let (mut rig, opening) = ended(End::Stopped);
    rig.reopen(opening);
    rig.advance();
    rig.advance_log_start(60).unwrap();
    let is_doomed = |rig: &Rig| rig.names().iter().any(|name| name.ends_with(".deleted"));
    assert!(is_doomed(&rig));
    let opening = end_of(&mut rig, End::Stopped);
    assert!(is_doomed(&rig));
    assert_eq!(rig.reopen(opening).change, None);
    rig.settle();
    assert!(!is_doomed(&rig), "{:?}", rig.names());
}

#[test]
fn producers_are_known_where_only_old_segments_went() {
    for end in ENDS {
        let mut rig = Rig::new(LogConfig { ..small() });
        let stamp = |base_sequence| ProducerStamp { id: ProducerId(9), epoch: 0, base_sequence };
        for index in 0..60 {
            rig.append(&produced(1, 200, T, stamp(index))).unwrap();
        }
        let opening = end_of(&mut rig, end);
        let names = logs(&rig);
        names[..2].iter().for_each(|name| rig.remove(name));
        rig.reopen(opening);
        let again = rig.queue(&produced(1, 200, T, stamp(59))).1;
        assert!(matches!(again, Ok(AppendOutcome::Duplicate { .. })), "{end:?}: {again:?}");
    }
}

/// A checkpoint that is slightly older than the directory must not count as an external change.
#[test]
fn a_checkpoint_that_is_older_than_the_folder_is_no_change() {
    let mut rig = Rig::new(small());
    let mut early: Vec<PartitionCheckpoint> = Vec::new();
    for index in 0..60 {
        early.push(rig.log.checkpoint());
        rig.append(&batch(2, 100, T + index)).unwrap();
    }
    rig.advance_log_start(100).unwrap();
    rig.kill();
    for checkpoint in early {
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
fn an_unreplicated_log_never_assigns_the_offsets_of_removed_segments_again() {
    for end in ENDS {
        for (count, is_emptied) in [(1, false), (1, true), (2, false), (usize::MAX, false)] {
            let (mut rig, opening) = ended(end);
            let removed: Vec<String> = logs(&rig).into_iter().rev().take(count).collect();
            for name in &removed {
                rig.remove(name);
                if is_emptied {
                    rig.write_whole(name, Vec::new());
                }
            }
            let start = base_of(removed.last().unwrap());
            let report = rig.reopen(unreplicated(opening));
            assert_eq!(report.skipped, Some(Offset(start)..Offset(120)), "{end:?} {count}");
            assert_eq!(rig.append(&batch(2, 100, T)), Ok(Offset(120)), "{end:?} {count}");
            // The files alone are enough for the next recovery.
            rig.kill();
            assert_eq!(rig.reopen(Opening::default()).log_end, Offset(122));
            rig.advance();
            let expected: Vec<i64> = (0..=start).step_by(2).chain([120]).collect();
            assert_eq!(rig.read_all(0, 4096), expected, "{end:?} {count}");
        }
    }
}

/// The checkpoint is older than a compaction, and the active segment has lost its records.
#[test]
fn a_segment_that_compaction_merged_is_not_taken_for_a_removed_one() {
    let mut rig = Rig::new(LogConfig { cleanup_compact: true, ..small() });
    for index in 0..60 {
        rig.append(&batch(2, 100, T + index * 10)).unwrap();
    }
    let opening = end_of(&mut rig, End::Killed);
    let names = logs(&rig);
    let [.., merged, active] = &names[..] else { panic!("{names:?}") };
    rig.remove(merged);
    rig.write_whole(active, Vec::new());
    assert_eq!(rig.reopen(unreplicated(opening)).skipped, None);
}

#[test]
fn the_only_copy_is_not_opened_without_its_directory_until_the_operator_gives_it_up() {
    for end in ENDS {
        let (mut rig, opening) = ended(end);
        rig.remove("");
        rig.open(unreplicated(opening.clone()));
        rig.settle();
        assert!(rig.log.has_failed() && rig.names().is_empty(), "{end:?}");
        rig.world.disk_mut().put(Rig::path(&format!("{:020}.log", 120)), Vec::new());
        rig.reopen(unreplicated(opening));
        assert_eq!(rig.append(&batch(2, 100, T)), Ok(Offset(120)), "{end:?}");
    }
}
