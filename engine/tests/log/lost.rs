//! Tests of a log that has lost a sealed segment or a part of one.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_engine::{LogConfig, Offset, Opening, ReadError, TimestampOutcome};
use millrace_world::Rng;

use super::TIMESTAMP;
use super::compaction::{compact, compacted, contents, limits, put};
use super::external_changes::{PROCESS_ENDS, ProcessEnd, end_process, unreplicated};
use super::rig::{Rig, base_offset_of, batch, small_segments};

/// Appends 60 batches of two records, which end at offset 120.
fn fill(rig: &mut Rig) {
    for index in 0..60 {
        rig.append(&batch(2, 100, TIMESTAMP + index)).unwrap();
    }
}

pub(crate) fn filled_log(cleanup_compact: bool) -> Rig {
    let mut rig = Rig::new(LogConfig { cleanup_compact, ..small_segments() });
    fill(&mut rig);
    rig
}

fn batch_bytes() -> usize {
    batch(2, 100, TIMESTAMP).bytes.len()
}

/// Returns the lengths to which the tests truncate a file. `None` removes it.
fn lengths() -> [Option<usize>; 4] {
    [None, Some(0), Some(3 * batch_bytes() + 100), Some(3 * batch_bytes())]
}

/// Truncates or removes a segment, and returns the base offsets of the lost batches.
fn damage_segment(rig: &mut Rig, index: usize, length: Option<usize>) -> Vec<i64> {
    let names = rig.segment_names();
    match length {
        Some(length) => rig.write_whole(&names[index], rig.file(&names[index])[..length].to_vec()),
        None => rig.remove(&names[index]),
    }

    let end = names.get(index + 1).map_or(120, |next| base_offset_of(next));
    let kept_batches = length.unwrap_or(0) / batch_bytes();
    (base_offset_of(&names[index])..end).step_by(2).skip(kept_batches).collect()
}

/// Reads each batch, and returns the offsets that fail. No read may skip an offset.
fn unreadable_offsets(rig: &mut Rig) -> Vec<i64> {
    rig.advance_high_watermark();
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
    for (end, is_compacted) in PROCESS_ENDS.into_iter().flat_map(|end| [(end, false), (end, true)])
    {
        // After a crash, a compaction may be the reason for a shorter file.
        let count = if is_compacted && end == ProcessEnd::Killed { 2 } else { 4 };
        for (index, length) in
            lengths()[..count].iter().flat_map(|&length| [(0, length), (2, length)])
        {
            let case = format!("{end:?}, compacted {is_compacted}, {index} cut to {length:?}");
            let mut rig = filled_log(is_compacted);
            let name = rig.segment_names().remove(index);
            let intact = rig.file(&name);
            let mut opening = end_process(&mut rig, end);
            let lost = damage_segment(&mut rig, index, length);

            for next_end in [ProcessEnd::Killed, ProcessEnd::Stopped, end] {
                let report = rig.reopen(Opening { guards_start: true, ..opening });
                assert_eq!(report.losses.len(), 1, "{case}");
                assert_eq!(unreadable_offsets(&mut rig), lost, "{case}");
                assert_eq!(rig.log.cleanable(rig.world.now()), None, "{case}");
                opening = end_process(&mut rig, next_end);
            }

            rig.write_whole(&name, intact);
            rig.reopen(opening);
            assert!(unreadable_offsets(&mut rig).is_empty(), "{case}");
            assert!(!rig.file_names().iter().any(|name| name.ends_with(".lost")), "{case}");
        }
    }
}

#[test]
fn unfinished_compaction_does_not_hide_the_loss_of_a_later_segment() {
    let mut rig = filled_log(true);
    let first = rig.segment_names().remove(0);
    let opening = end_process(&mut rig, ProcessEnd::Killed);
    rig.write_whole(&format!("{first}.swap"), rig.file(&first));
    let lost = damage_segment(&mut rig, 2, None);

    rig.reopen(opening);
    assert_eq!(unreadable_offsets(&mut rig), lost);
}

#[test]
fn removed_segment_of_a_compacted_log_is_lost_even_if_a_crash_took_its_indexes() {
    let mut rig = filled_log(true);
    let name = rig.segment_names().remove(2);
    let opening = end_process(&mut rig, ProcessEnd::Killed);
    let lost = damage_segment(&mut rig, 2, None);
    rig.remove(&name.replace(".log", ".index"));
    rig.write_whole(&name.replace(".log", ".timeindex"), Vec::new());

    rig.reopen(opening);
    assert_eq!(unreadable_offsets(&mut rig), lost);
}

#[test]
fn segment_of_a_compacted_log_that_is_removed_with_its_indexes_after_a_crash_is_lost() {
    // After a reboot, an unreplicated log needs the snapshot to see that there was no merge.
    for (is_same_boot, is_replicated, keeps_snapshot) in
        [(true, true, true), (true, false, false), (false, true, false), (false, false, true)]
    {
        let mut rig = filled_log(true);
        rig.run_for_ms(70_000);
        let name = rig.segment_names().remove(2);
        let opening = end_process(&mut rig, ProcessEnd::Killed);
        let lost = damage_segment(&mut rig, 2, None);
        rig.remove(&name.replace(".log", ".index"));
        rig.remove(&name.replace(".log", ".timeindex"));
        if !keeps_snapshot {
            rig.remove(&name.replace(".log", ".snapshot"));
        }

        let opening = Opening { is_same_boot, ..opening };
        rig.reopen(if is_replicated { opening } else { unreplicated(opening) });
        assert_eq!(unreadable_offsets(&mut rig), lost, "{is_same_boot} {is_replicated}");
    }
}

#[test]
fn compaction_since_the_checkpoint_does_not_hide_a_removed_segment() {
    // Each case has the segment that has shrunk, and whether the removed one keeps its snapshot.
    for (shrunk, keeps_snapshot) in [(0, false), (1, true)] {
        for file_delete_delay_ms in [0, 60_000] {
            let config =
                LogConfig { file_delete_delay_ms, cleanup_compact: true, ..small_segments() };
            let mut rig = Rig::new(config);
            fill(&mut rig);
            let removed = rig.segment_names().remove(2);
            let opening = end_process(&mut rig, ProcessEnd::Killed);

            damage_segment(&mut rig, shrunk, Some(3 * batch_bytes()));
            let suffixes = [".log", ".index", ".timeindex", ".snapshot"];
            for suffix in &suffixes[..if keeps_snapshot { 3 } else { 4 }] {
                rig.remove(&removed.replace(".log", suffix));
            }

            let lost: Vec<i64> =
                rig.reopen(opening).losses.iter().map(|loss| loss.base.0).collect();
            assert_eq!(lost, [base_offset_of(&removed)], "{shrunk} {file_delete_delay_ms}");
        }
    }
}

/// Apache Kafka leaves the checkpoint of an earlier process, which may be of any age.
#[test]
fn merge_is_no_loss_if_compaction_has_passed_the_end_of_the_checkpoint() {
    let mut rig = Rig::new(LogConfig { segment_bytes: 100, ..compacted() });
    put(&mut rig, "key", Some("value"));
    put(&mut rig, "key", Some("value"));
    let checkpoint = Some(rig.log.checkpoint());
    put(&mut rig, "key", Some("value"));

    let opening = end_process(&mut rig, ProcessEnd::Stopped);
    rig.config = Arc::new(compacted());
    rig.reopen(opening);
    rig.advance_high_watermark();
    let cleaned_to = compact(&mut rig).expect("dirty enough").cleaned_to;
    rig.run_for_ms(61_000);
    rig.kill();

    let opening = Opening { checkpoint, cleaned_to, is_same_boot: true, ..Opening::default() };
    assert_eq!(rig.reopen(opening).losses, []);
}

/// All batches have one size, so a merge often leaves the remaining files at their former lengths.
#[test]
fn compaction_since_the_checkpoint_is_no_loss_after_any_number_of_crashes() {
    // In the last seed, a removal without a delay is due before the renames have ended.
    for seed in (0..3_000).chain([50_856]) {
        let mut rng = Rng::new(seed);
        let file_delete_delay_ms = [0, 60_000, 60_000][rng.index(3)];
        let config = LogConfig { file_delete_delay_ms, segment_bytes: 100, ..compacted() };
        let mut rig = Rig::with_seed(seed, config.clone());
        let mut latest = BTreeMap::new();
        for _ in 0..5 {
            let key = format!("key-{}", rng.below(3));
            let offset = put(&mut rig, &key, Some("value"));
            latest.insert(key, offset);
        }

        // Each segment has one batch. Larger segments let compaction merge them.
        let opening = end_process(&mut rig, ProcessEnd::Stopped);
        rig.config = Arc::new(LogConfig { segment_bytes: [100, 200, 300][rng.index(3)], ..config });
        rig.reopen(opening);
        rig.advance_high_watermark();
        let checkpoint = Some(rig.log.checkpoint());
        let mut opening = Opening { checkpoint, is_same_boot: true, ..Opening::default() };
        assert!(rig.begin_compaction(limits()));
        rig.run_compaction(rng.below(100));
        // This completes a swap, and empties or removes the `.deleted` files if they have no delay.
        if rng.chance_per_mille(300) {
            rig.run_for_ms(1);
        }

        // No recovery lasts until the next checkpoint.
        for _ in 0..3 {
            if rng.chance_per_mille(200) {
                rig.lose_power();
                opening.is_same_boot = false;
            } else {
                rig.kill();
            }
            rig.open(opening.clone());
            for _ in 0..rng.below(60) {
                rig.run_turn();
            }
        }

        rig.kill();
        assert_eq!(rig.reopen(opening).losses, [], "seed {seed}");
        rig.advance_high_watermark();
        let found = contents(&mut rig).into_iter().map(|entry| (entry.key, entry.offset));
        assert_eq!(found.collect::<BTreeMap<_, _>>(), latest, "seed {seed}");

        rig.run_for_ms(61_000);
        assert_eq!(rig.names_ending_with(".deleted"), [""; 0], "seed {seed}");
    }
}

#[test]
fn running_log_neither_skips_nor_reuses_the_offsets_of_a_lost_file() {
    for length in lengths() {
        for is_active in [false, true] {
            let mut rig = filled_log(false);
            // An idle log closes its files, so the next use opens the damaged one.
            rig.run_for_ms(200_000);
            let index = if is_active { rig.segment_names().len() - 1 } else { 1 };
            let lost = damage_segment(&mut rig, index, length);

            assert_eq!(unreadable_offsets(&mut rig), lost, "{index} cut to {length:?}");
            assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(120)));
            assert_eq!(rig.read(120, 1), Ok(vec![120]));
        }
    }
}

#[test]
fn loss_after_the_last_checkpoint_does_not_truncate_the_only_copy() {
    for length in lengths() {
        let mut rig = Rig::new(small_segments());
        let checkpoint = Some(rig.log.checkpoint());
        fill(&mut rig);
        rig.kill();
        let lost = damage_segment(&mut rig, 1, length);

        rig.open(unreplicated(Opening { checkpoint, is_same_boot: true, ..Opening::default() }));
        // Recovery restarts a second after it has marked a loss.
        rig.run_for_ms(5_000);
        assert_eq!(unreadable_offsets(&mut rig), lost, "{length:?}");
    }
}

#[test]
fn first_segments_that_were_sealed_after_the_last_checkpoint_are_lost_with_their_indexes() {
    for is_same_boot in [true, false] {
        let mut rig = Rig::new(small_segments());
        let checkpoint = Some(rig.log.checkpoint());
        fill(&mut rig);
        rig.kill();

        let start = base_offset_of(&rig.segment_names()[2]);
        let is_removed =
            |name: &String| name.starts_with('0') && name[..20] < *format!("{start:020}");
        for name in rig.file_names().into_iter().filter(is_removed) {
            rig.remove(&name);
        }

        rig.open(Opening { checkpoint, is_same_boot, guards_start: true, ..Opening::default() });
        rig.run_for_ms(5_000);
        let lost: Vec<i64> = (0..start).step_by(2).collect();
        assert_eq!(unreadable_offsets(&mut rig), lost);
    }
}

#[test]
fn truncation_keeps_an_earlier_loss_and_ends_a_later_one() {
    let mut rig = filled_log(false);
    let lost = damage_segment(&mut rig, 1, None);
    rig.truncate_to(110);
    assert_eq!(rig.read(lost[0], 1), Err(ReadError::Corrupt));

    rig.truncate_to(lost[2]);
    assert_eq!(rig.log.log_end_offset(), Offset(lost[0]));
    assert!(!rig.file_names().iter().any(|name| name.ends_with(".lost")));
}

#[test]
fn operator_can_give_up_a_segment() {
    let mut rig = filled_log(true);
    let names = rig.segment_names();
    let opening = end_process(&mut rig, ProcessEnd::Stopped);
    rig.remove(&names[1]);
    rig.reopen(opening);

    // Recovery has created an empty file in its place, which the operator replaces with a marker.
    let opening = end_process(&mut rig, ProcessEnd::Stopped);
    rig.remove(&names[1]);
    rig.write_whole(&names[1].replace(".log", ".skip"), Vec::new());
    rig.reopen(opening);
    rig.advance_high_watermark();
    assert_eq!(rig.read(base_offset_of(&names[1]), 1), Ok(vec![base_offset_of(&names[2])]));
}

#[test]
fn batches_after_a_corrupt_header_are_served() {
    let mut rig = filled_log(false);
    let opening = end_process(&mut rig, ProcessEnd::Stopped);
    let name = rig.segment_names().remove(0);
    let mut content = rig.file(&name);
    // This zeroes the length fields of the batches at offsets 0 and 10.
    for index in [0, 5] {
        content[index * batch_bytes() + 8..][..4].fill(0);
    }
    rig.write_whole(&name, content);

    rig.reopen(opening);
    assert_eq!(unreadable_offsets(&mut rig), [0, 10]);
}

#[test]
fn search_by_timestamp_fails_in_a_segment_that_was_lost_with_its_indexes() {
    let mut rig = filled_log(false);
    let opening = end_process(&mut rig, ProcessEnd::Stopped);
    let name = rig.segment_names().remove(1);
    for suffix in [".log", ".index", ".timeindex"] {
        rig.remove(&name.replace(".log", suffix));
    }
    rig.reopen(opening);
    let lost = unreadable_offsets(&mut rig);

    // The batch at offset `n` has the timestamp `TIMESTAMP + n / 2`.
    let outcome =
        rig.log.offset_for_timestamp(rig.world.now(), TIMESTAMP + lost[5] / 2, 0, &mut rig.ops);
    assert_eq!(outcome, TimestampOutcome::Failed(ReadError::Corrupt));
}

#[test]
fn failed_sync_explains_only_the_loss_of_unsynced_bytes() {
    // Each case has the file's new length, whether it was synced, and whether that is a torn tail.
    for (length, is_synced, is_torn) in
        [(Some(0), false, true), (Some(0), true, false), (None, false, false)]
    {
        for is_last in [false, true] {
            let case = format!("{length:?}, synced {is_synced}, last {is_last}");
            let mut rig = filled_log(false);
            rig.run_for_ms(70_000);
            let mut opening = end_process(&mut rig, ProcessEnd::Killed);
            if !is_synced {
                let checkpoint = opening.checkpoint.as_mut().unwrap();
                checkpoint.recovery_point = 0;
                for segment in &mut checkpoint.segments {
                    segment.synced_bytes = 0;
                }
            }

            let index = if is_last { rig.segment_names().len() - 1 } else { 2 };
            let lost = damage_segment(&mut rig, index, length);
            rig.write_whole("sync-pending", Vec::new());

            let report = rig.reopen(unreplicated(opening));
            assert_eq!(report.log_end, Offset(if is_torn { lost[0] } else { 120 }), "{case}");
            assert_eq!(report.losses.is_empty() && report.skipped.is_none(), is_torn, "{case}");
        }
    }
}
