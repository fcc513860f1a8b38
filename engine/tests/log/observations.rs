//! Tests that recovery destroys nothing on one observation, and trusts no contradicted checkpoint.

use bytes::Bytes;
use millrace_engine::{BatchIter, LogConfig, Offset, Opening};
use millrace_io::{Completion, Op};
use millrace_world::Faults;

use super::TIMESTAMP;
use super::external_changes::{ProcessEnd, end_process};
use super::rig::{FIRST_SEGMENT, Rig, base_offset_of, batch, small_segments};

/// Appends 60 batches of two records without an fsync, and kills the process after a checkpoint.
fn killed(config: LogConfig) -> (Rig, Opening) {
    let mut rig = Rig::new(config);
    for _ in 0..60 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }
    let mut opening = end_process(&mut rig, ProcessEnd::Killed);

    // A slow disk has not finished the syncs of the sealed segments.
    let checkpoint = opening.checkpoint.as_mut().unwrap();
    checkpoint.recovery_point = 0;
    for segment in &mut checkpoint.segments {
        segment.synced_bytes = 0;
    }
    (rig, opening)
}

/// Replaces the batch at `offset` with zeros.
fn punch_hole(rig: &mut Rig, offset: i64) {
    let name =
        rig.segment_names().into_iter().rfind(|name| base_offset_of(name) <= offset).unwrap();
    let batch_bytes = batch(2, 100, TIMESTAMP).bytes.len();
    let position = (offset - base_offset_of(&name)) as usize / 2 * batch_bytes;
    let mut content = rig.file(&name);
    content[position..][..batch_bytes].fill(0);
    rig.write_whole(&name, content);
}

/// Returns the base offsets of the batches in all `.discarded` files.
fn discarded_offsets(rig: &Rig) -> Vec<i64> {
    let mut offsets = Vec::new();
    for name in rig.names_ending_with(".discarded") {
        offsets.extend(BatchIter::new(&rig.file(&name)).map(|batch| batch.header.base_offset.0));
    }
    offsets.sort_unstable();
    offsets
}

/// Recovers the log, and completes the reads for which `fake` has a result without the disk.
fn recover_with(rig: &mut Rig, mut fake: impl FnMut(&Op<()>) -> Option<Bytes>) {
    rig.open(Opening::default());
    while rig.run_turn() {
        while let Some(op @ (Op::Read { token, .. } | Op::ReadBackground { token, .. })) =
            rig.ops.last()
            && let Some(bytes) = fake(op)
        {
            let completion = Completion::Read { token: *token, result: Ok(bytes) };
            rig.ops.pop();
            rig.log.on_completion(rig.world.now(), completion, &mut rig.ops, &mut rig.events);
        }
    }
}

#[test]
fn short_reads_do_not_end_the_log() {
    let (mut rig, _) = killed(small_segments());
    rig.world.shorten_reads(1000);

    let report = rig.reopen(Opening::default());
    assert_eq!((report.log_end, report.truncation), (Offset(120), None));
}

#[test]
fn invalid_data_is_read_again_by_another_path() {
    let (mut rig, _) = killed(small_segments());
    recover_with(&mut rig, |op| match op {
        Op::Read { length, .. } => Some(vec![0; *length as usize].into()),
        _ => None,
    });

    let report = rig.take_report();
    assert_eq!((report.log_end, report.truncation), (Offset(120), None));
}

#[test]
fn log_is_left_unchanged_if_both_paths_read_short() {
    let (mut rig, _) = killed(small_segments());
    recover_with(&mut rig, |_| Some(Bytes::new()));
    assert!(rig.log.has_failed());

    rig.kill();
    assert_eq!(rig.reopen(Opening::default()).log_end, Offset(120));
}

#[test]
fn valid_batches_of_the_latest_truncation_are_set_aside() {
    let (mut rig, _) = killed(small_segments());
    for (hole, end) in [(40, 120), (10, 40)] {
        punch_hole(&mut rig, hole);
        let report = rig.reopen(Opening::default());

        assert_eq!(report.log_end, Offset(hole));
        assert_eq!(discarded_offsets(&rig), (hole + 2..end).step_by(2).collect::<Vec<_>>());
        assert!(report.messages().iter().any(|line| line.contains(".discarded")));
        rig.kill();
    }
}

#[test]
fn torn_last_batch_is_not_set_aside() {
    let (mut rig, _) = killed(LogConfig::default());
    let mut content = rig.file(FIRST_SEGMENT);
    content.pop();
    rig.write_whole(FIRST_SEGMENT, content);

    assert_eq!(rig.reopen(Opening::default()).log_end, Offset(118));
    assert!(rig.names_ending_with(".discarded").is_empty());
}

#[test]
fn full_disk_prevents_the_copy_but_not_the_recovery() {
    let (mut rig, _) = killed(LogConfig::default());
    punch_hole(&mut rig, 10);
    let disk_bytes_max = rig.file(FIRST_SEGMENT).len() as u64;
    rig.world.set_faults(Faults { disk_bytes_max, ..Faults::none() });

    let report = rig.reopen(Opening::default());
    assert_eq!(report.log_end, Offset(10));
    assert!(report.discard_error.is_some());
    assert!(rig.names_ending_with(".discarded").is_empty());
}

#[test]
fn discarded_files_survive_a_restart_and_then_expire() {
    let (mut rig, _) = killed(small_segments());
    punch_hole(&mut rig, 40);
    rig.reopen(Opening::default());
    let opening = end_process(&mut rig, ProcessEnd::Stopped);
    rig.reopen(opening);

    for is_kept in [true, false] {
        rig.run_for_ms(2 * 24 * 3_600_000);
        rig.enforce_retention();
        assert_eq!(!discarded_offsets(&rig).is_empty(), is_kept);
    }
}

#[test]
fn discarded_files_are_removed_when_the_disk_needs_space() {
    let (mut rig, _) = killed(small_segments());
    punch_hole(&mut rig, 40);
    assert!(!rig.reopen(Opening::default()).discarded_files.is_empty());

    rig.log.free_deleted(rig.world.now(), &mut rig.ops);
    rig.settle();
    assert!(rig.names_ending_with(".discarded").is_empty());
}

#[test]
fn mismatch_with_the_checkpoint_reveals_a_hole_that_the_page_cache_would_hide() {
    for is_shortened in [false, true] {
        let (mut rig, opening) = killed(small_segments());
        punch_hole(&mut rig, 10);
        if is_shortened {
            let last = rig.segment_names().pop().unwrap();
            rig.write_whole(&last, rig.file(&last)[..100].to_vec());
        } else {
            punch_hole(&mut rig, 118);
        }

        assert_eq!(rig.reopen(opening).log_end, Offset(10), "shortened: {is_shortened}");
        assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(10)));
        assert_eq!(rig.read_all(0, 4096), [0, 2, 4, 6, 8, 10]);
    }
}

#[test]
fn running_recovery_reports_its_progress() {
    let (mut rig, _) = killed(small_segments());
    let total = 60 * batch(2, 100, TIMESTAMP).bytes.len() as u64;

    rig.open(Opening::default());
    let mut scans = Vec::new();
    while rig.run_turn() {
        scans.extend(rig.log.recovery_progress().filter(|(_, left)| *left > 0));
    }

    assert!(scans.first() < scans.last());
    assert!(scans.iter().all(|(verified, left)| verified + left == total), "{scans:?}");
    assert_eq!(rig.log.recovery_progress(), None);
}
