//! Tests of the start of a tiered log, which its first segment does not show.

use millrace_engine::{DeletionCause, LogConfig, Offset, Opening, TierConfig, TierEnd};
use millrace_io::{Completion, IoError, IoErrorKind, Op};

use super::TIMESTAMP;
use super::rig::{Rig, batch, small_segments};

/// Returns a tiered log with the offsets 0 to 119 in several segments.
fn tiered(config: &LogConfig) -> Rig {
    let tier = TierConfig {
        id: 1,
        local_retention_ms: None,
        local_retention_bytes: None,
        copy_lag_ms: None,
        copy_lag_bytes: None,
    };
    let mut rig = Rig::new(LogConfig { tier: Some(tier), ..config.clone() });
    fill(&mut rig);
    rig
}

fn fill(rig: &mut Rig) {
    for _ in 0..60 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }
}

/// Opens the log without a checkpoint, and asserts that it expects nothing in the tier.
fn assert_reopens_without_gap(rig: &mut Rig) {
    rig.reopen(Opening::default());
    assert_eq!(rig.log.log_start_offset(), rig.log.local_start_offset());
}

#[test]
fn a_crash_at_any_step_of_a_deletion_leaves_no_gap() {
    for crash in [Rig::kill, Rig::lose_power] {
        for turns in 0.. {
            let mut rig = tiered(&small_segments());
            rig.advance_log_start(40).unwrap();

            rig.log
                .delete_records(
                    rig.world.now(),
                    Offset(119),
                    DeletionCause::Requested,
                    &mut rig.ops,
                )
                .unwrap();
            let is_done = !(0..turns).all(|_| rig.run_turn());
            crash(&mut rig);

            assert_reopens_without_gap(&mut rig);
            if is_done {
                assert!(rig.log.log_start_offset() > Offset(40));
                break;
            }
        }
    }
}

#[test]
fn retention_with_a_read_only_tier_frees_a_full_disk_and_leaves_no_gap() {
    let config = LogConfig { is_copy_disabled: true, retention_bytes: Some(1), ..small_segments() };
    let mut rig = tiered(&config);
    rig.limit_free_space(0);

    rig.enforce_retention();
    assert_eq!(rig.segment_names().len(), 1);

    rig.limit_free_space(1 << 20);
    rig.kill();
    assert_reopens_without_gap(&mut rig);
}

#[test]
fn a_failed_start_marker_blocks_no_deletion_and_is_written_later() {
    let mut rig = tiered(&small_segments());
    let now = rig.world.now();
    rig.log.delete_records(now, Offset(119), DeletionCause::Requested, &mut rig.ops).unwrap();
    let Some(Op::WriteWhole { token, .. }) = rig.ops.pop() else { panic!("no marker is written") };
    assert!(rig.ops.is_empty(), "the deletion waits for the marker");

    let result = Err(IoError { kind: IoErrorKind::NoSpace, errno: 28 });
    rig.log.on_completion(now, Completion::Done { token, result }, &mut rig.ops, &mut rig.events);
    rig.settle();
    assert_eq!(rig.segment_names().len(), 1);

    rig.enforce_retention();
    rig.kill();
    assert_reopens_without_gap(&mut rig);
}

#[test]
fn offloading_does_not_move_the_start() {
    let mut rig = tiered(&small_segments());
    rig.log.offload(rig.world.now(), Offset(100), &mut rig.ops);
    rig.settle();
    rig.enforce_retention();

    rig.kill();
    rig.reopen(Opening::default());
    assert!(rig.log.local_start_offset() > Offset(0));
    assert_eq!(rig.log.log_start_offset(), Offset(0));
}

#[test]
fn a_truncation_below_the_start_removes_its_marker() {
    let mut rig = tiered(&small_segments());
    rig.advance_log_start(119).unwrap();

    rig.truncate_to(0);
    // The new segments get the same base offsets as the old ones.
    fill(&mut rig);

    rig.kill();
    assert_eq!(rig.reopen(Opening::default()).log_start, Offset(0));
}

#[test]
fn a_start_marker_replaces_the_one_from_before_a_restart() {
    let mut rig = tiered(&small_segments());
    rig.advance_log_start(40).unwrap();
    let checkpoint = rig.close();
    rig.kill();
    rig.reopen(Opening { is_clean: true, checkpoint: Some(checkpoint), ..Opening::default() });

    rig.advance_log_start(119).unwrap();
    assert_eq!(rig.names_ending_with(".start"), ["00000000000000000119.start"]);
}

#[test]
fn first_segment_that_is_removed_after_a_crash_is_lost() {
    let mut rig = tiered(&small_segments());
    let checkpoint = Some(rig.log.checkpoint());
    rig.kill();
    let first = rig.segment_names().remove(0);
    rig.remove(&first);

    let report = rig.reopen(Opening { checkpoint, guards_start: true, ..Opening::default() });
    assert_eq!(report.losses.iter().map(|loss| loss.base).collect::<Vec<_>>(), [Offset(0)]);
}

#[test]
fn crash_at_any_step_of_a_skip_to_the_end_of_the_tier_is_no_loss() {
    for crash in [Rig::kill, Rig::lose_power] {
        for turns in 0.. {
            let mut rig = tiered(&small_segments());
            let checkpoint = rig.close();
            rig.kill();
            let opening =
                Opening { checkpoint: Some(checkpoint), guards_start: true, ..Opening::default() };
            rig.reopen(opening.clone());

            let end = TierEnd {
                offset: Offset(500),
                log_start: Offset(0),
                epochs: rig.log.epochs().clone(),
                producers: rig.log.checkpoint().producers.into(),
            };
            rig.log.rebase_on(end, &mut rig.ops);
            let is_done = !(0..turns).all(|_| rig.run_turn());
            crash(&mut rig);

            assert_eq!(rig.reopen(opening).losses, [], "after {turns} turns");
            if is_done {
                assert_eq!(rig.log.local_start_offset(), Offset(500));
                break;
            }
        }
    }
}
