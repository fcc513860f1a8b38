//! Tests of a log that has lost a sealed segment or a part of one.

use millrace_engine::{LogConfig, Offset, Opening, ReadError, TimestampOutcome};

use super::T;
use super::changed::{ENDS, End, base_of, end_of, logs, unreplicated};
use super::rig::{Rig, batch, small};

fn fill(rig: &mut Rig) {
    for index in 0..60 {
        rig.append(&batch(2, 100, T + index)).unwrap();
    }
}

fn filled(cleanup_compact: bool) -> Rig {
    let mut rig = Rig::new(LogConfig { cleanup_compact, ..small() });
    fill(&mut rig);
    rig
}

fn batch_bytes() -> usize {
    batch(2, 100, T).bytes.len()
}

/// The lengths to which a file is cut. `None` removes it.
fn lengths() -> [Option<usize>; 4] {
    [None, Some(0), Some(3 * batch_bytes() + 100), Some(3 * batch_bytes())]
}

/// Cuts a segment, and returns the base offsets of the batches that are gone.
fn cut(rig: &mut Rig, index: usize, length: Option<usize>) -> Vec<i64> {
    let names = logs(rig);
    match length {
        Some(length) => rig.write_whole(&names[index], rig.file(&names[index])[..length].to_vec()),
        None => rig.remove(&names[index]),
    }
    let end = names.get(index + 1).map_or(120, |next| base_of(next));
    (base_of(&names[index])..end).step_by(2).skip(length.unwrap_or(0) / batch_bytes()).collect()
}

/// Reads each batch, and returns the offsets that fail. No read may skip an offset.
fn unreadable(rig: &mut Rig) -> Vec<i64> {
    rig.advance();
    let fails = |offset: &i64| {
        let result = rig.read(*offset, 1);
        let is_corrupt = result == Err(ReadError::Corrupt);
        assert!(is_corrupt || result == Ok(vec![*offset]), "{offset}: {result:?}");
        is_corrupt
    };
    (0..120).step_by(2).filter(fails).collect()
}

#[test]
fn reads_of_lost_records_fail_across_restarts_until_the_file_is_restored() {
    for (end, is_compacted) in ENDS.into_iter().flat_map(|end| [(end, false), (end, true)]) {
        // After a crash, a compaction may be the reason for a shorter file.
        let count = if is_compacted && end == End::Killed { 2 } else { 4 };
        for (index, length) in lengths()[..count].iter().flat_map(|it| [(0, *it), (2, *it)]) {
            let case = format!("{end:?}, compacted {is_compacted}, {index} cut to {length:?}");
            let mut rig = filled(is_compacted);
            let name = logs(&rig).remove(index);
            let intact = rig.file(&name);
            let mut opening = end_of(&mut rig, end);
            let lost = cut(&mut rig, index, length);

            for next_end in [End::Killed, End::Stopped, end] {
                let report = rig.reopen(Opening { guards_start: true, ..opening });
                assert_eq!(report.losses.len(), 1, "{case}");
                assert_eq!(unreadable(&mut rig), lost, "{case}");
                assert_eq!(rig.log.cleanable(rig.world.now()), None, "{case}");
                opening = end_of(&mut rig, next_end);
            }

            rig.write_whole(&name, intact);
            rig.reopen(opening);
            assert!(unreadable(&mut rig).is_empty(), "{case}");
            assert!(!rig.names().iter().any(|name| name.ends_with(".lost")), "{case}");
        }
    }
}

#[test]
fn an_unfinished_compaction_does_not_hide_the_loss_of_a_later_segment() {
    let mut rig = filled(true);
    let first = logs(&rig).remove(0);
    let opening = end_of(&mut rig, End::Killed);
    rig.write_whole(&format!("{first}.swap"), rig.file(&first));
    let lost = cut(&mut rig, 2, None);

    rig.reopen(opening);
    assert_eq!(unreadable(&mut rig), lost);
}

#[test]
fn a_running_log_neither_skips_nor_reuses_the_offsets_of_a_lost_file() {
    for length in lengths() {
        for is_active in [false, true] {
            let mut rig = filled(false);
            rig.pass(200_000);
            let index = if is_active { logs(&rig).len() - 1 } else { 1 };
            let lost = cut(&mut rig, index, length);

            assert_eq!(unreadable(&mut rig), lost, "{index} cut to {length:?}");
            assert_eq!(rig.append(&batch(2, 100, T)), Ok(Offset(120)));
            assert_eq!(rig.read(120, 1), Ok(vec![120]));
        }
    }
}

#[test]
fn a_loss_after_the_last_checkpoint_does_not_truncate_the_only_copy() {
    for length in lengths() {
        let mut rig = Rig::new(small());
        let checkpoint = Some(rig.log.checkpoint());
        fill(&mut rig);
        rig.kill();
        let lost = cut(&mut rig, 1, length);

        rig.open(unreplicated(Opening { checkpoint, is_same_boot: true, ..Opening::default() }));
        rig.pass(5_000);
        assert_eq!(unreadable(&mut rig), lost, "{length:?}");
    }
}

#[test]
fn a_truncation_keeps_an_earlier_loss_and_ends_a_later_one() {
    let mut rig = filled(false);
    let lost = cut(&mut rig, 1, None);
    rig.truncate_to(110);
    assert_eq!(rig.read(lost[0], 1), Err(ReadError::Corrupt));

    rig.truncate_to(lost[2]);
    assert_eq!(rig.log.log_end_offset(), Offset(lost[0]));
    assert!(!rig.names().iter().any(|name| name.ends_with(".lost")));
}

#[test]
fn the_operator_can_give_up_a_segment() {
    let mut rig = filled(true);
    let names = logs(&rig);
    let opening = end_of(&mut rig, End::Stopped);
    rig.remove(&names[1]);
    rig.reopen(opening);

    let opening = end_of(&mut rig, End::Stopped);
    rig.remove(&names[1]);
    rig.write_whole(&names[1].replace(".log", ".skip"), Vec::new());
    rig.reopen(opening);
    rig.advance();
    assert_eq!(rig.read(base_of(&names[1]), 1), Ok(vec![base_of(&names[2])]));
}

#[test]
fn the_batches_after_a_corrupt_header_are_served() {
    let mut rig = filled(false);
    let opening = end_of(&mut rig, End::Stopped);
    let name = logs(&rig).remove(0);
    let mut content = rig.file(&name);
    for index in [0, 5] {
        content[index * batch_bytes() + 8..][..4].fill(0);
    }
    rig.write_whole(&name, content);

    rig.reopen(opening);
    assert_eq!(unreadable(&mut rig), [0, 10]);
}

#[test]
fn a_search_by_timestamp_fails_in_a_segment_that_was_lost_with_its_indexes() {
    let mut rig = filled(false);
    let opening = end_of(&mut rig, End::Stopped);
    let name = logs(&rig).remove(1);
    for suffix in [".log", ".index", ".timeindex"] {
        rig.remove(&name.replace(".log", suffix));
    }
    rig.reopen(opening);
    let lost = unreadable(&mut rig);

    let outcome = rig.log.offset_for_timestamp(rig.world.now(), T + lost[5] / 2, 0, &mut rig.ops);
    assert_eq!(outcome, TimestampOutcome::Failed(ReadError::Corrupt));
}
