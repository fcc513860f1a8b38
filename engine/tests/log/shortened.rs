//! Tests of a directory from which an earlier format has deleted the oldest segments of one replica.

use millrace_engine::{Offset, Opening, ReadError};

use super::TIMESTAMP;
use super::external_changes::{PROCESS_ENDS, ProcessEnd, end_process, unreplicated};
use super::lost::filled_log;
use super::rig::{Rig, base_offset_of, batch};

const MARKER: &str = "millrace.shortened";
const LOG_END: i64 = 120;

/// Returns a marked directory that lacks two segments, and the start that its checkpoint has.
fn shortened(end: ProcessEnd) -> (Rig, Opening, i64) {
    let rig = filled_log(false);
    let start = base_offset_of(&rig.segment_names()[2]);
    let (rig, opening) = shortened_to(rig, start, end);
    (rig, opening, start)
}

fn shortened_to(mut rig: Rig, start: i64, end: ProcessEnd) -> (Rig, Opening) {
    rig.advance_high_watermark();
    rig.advance_log_start(start).unwrap();
    rig.enforce_retention();
    rig.run_for_ms(70_000);
    let opening = end_process(&mut rig, end);

    // No client has requested this deletion.
    for name in rig.names_ending_with(".start") {
        rig.remove(&name);
    }
    rig.put_file(MARKER, Vec::new());
    (rig, opening)
}

fn has_marker(rig: &Rig) -> bool {
    rig.file_names().iter().any(|name| name == MARKER)
}

#[track_caller]
fn assert_lacks_only_records_before(rig: &mut Rig, start: i64) {
    rig.advance_high_watermark();
    assert_eq!(rig.log.log_start_offset(), Offset(0));
    assert_eq!(rig.log.remaining_start_offset(), Offset(start));
    assert_eq!(rig.log.log_end_offset(), Offset(LOG_END));

    assert_eq!(rig.read(0, 1), Err(ReadError::Corrupt));
    assert_eq!(rig.read(start - 1, 1), Err(ReadError::Corrupt));
    assert_eq!(rig.read_all(start, 4096), (start..LOG_END).step_by(2).collect::<Vec<_>>());
}

#[test]
fn marked_log_opens_with_a_lost_first_segment_across_restarts() {
    for end in PROCESS_ENDS {
        let (mut rig, mut opening, start) = shortened(end);

        for next_end in [ProcessEnd::Killed, ProcessEnd::Stopped, end] {
            assert_eq!(rig.reopen(opening).losses.len(), 1, "{end:?}");
            rig.enforce_retention();
            assert_lacks_only_records_before(&mut rig, start);
            opening = end_process(&mut rig, next_end);
        }
    }
}

#[test]
fn marked_log_without_a_checkpoint_opens_with_a_lost_first_segment() {
    let (mut rig, opening, start) = shortened(ProcessEnd::Killed);

    rig.reopen(Opening { log_start: opening.log_start, ..Opening::default() });
    assert_lacks_only_records_before(&mut rig, start);
}

#[test]
fn marked_log_without_records_keeps_its_end() {
    for end in PROCESS_ENDS {
        let (mut rig, mut opening) = shortened_to(filled_log(false), LOG_END, end);

        for next_end in PROCESS_ENDS {
            rig.reopen(opening);
            assert_lacks_only_records_before(&mut rig, LOG_END);
            opening = end_process(&mut rig, next_end);
        }
    }
}

#[test]
fn conversion_survives_a_crash_after_any_turn() {
    for (end, crash) in PROCESS_ENDS
        .into_iter()
        .flat_map(|end| [(end, Rig::kill as fn(&mut Rig)), (end, Rig::lose_power)])
    {
        for turns in 0.. {
            let (mut rig, opening, start) = shortened(end);
            rig.open(opening.clone());
            let is_interrupted = (0..turns).all(|_| rig.run_turn());
            crash(&mut rig);

            // The checkpoint with the replica's own start has not been replaced yet.
            rig.reopen(Opening { is_same_boot: false, ..opening });
            assert_lacks_only_records_before(&mut rig, start);
            if !is_interrupted {
                break;
            }
        }
    }
}

#[test]
fn converted_log_does_not_know_what_precedes_its_first_record() {
    let (mut rig, opening, start) = shortened(ProcessEnd::Stopped);
    rig.reopen(opening);
    rig.advance_high_watermark();

    assert_eq!(rig.find_timestamp(0), Some((start, TIMESTAMP + start / 2)));
    assert!(rig.log.is_unknown_before(Offset(start)));
    assert!(!rig.log.is_unknown_before(Offset(start + 1)));
}

#[test]
fn converted_log_can_be_truncated_and_appended_to() {
    let (mut rig, opening, start) = shortened(ProcessEnd::Stopped);
    rig.reopen(opening);

    rig.truncate_to(LOG_END - 2);
    assert_eq!(rig.append(&batch(2, 100, TIMESTAMP)), Ok(Offset(LOG_END - 2)));
    assert_lacks_only_records_before(&mut rig, start);
}

#[test]
fn marker_is_removed_when_the_partition_starts_after_the_lost_segment() {
    let (mut rig, opening, start) = shortened(ProcessEnd::Stopped);
    rig.reopen(opening);
    rig.advance_high_watermark();

    rig.advance_log_start(start - 2).unwrap();
    assert!(has_marker(&rig));
    rig.advance_log_start(start).unwrap();
    assert!(!has_marker(&rig));

    let opening = end_process(&mut rig, ProcessEnd::Killed);
    let report = rig.reopen(opening);
    assert_eq!((report.log_start, report.losses), (Offset(start), Vec::new()));
}

#[test]
fn marker_of_the_only_replica_is_removed() {
    let (mut rig, opening, start) = shortened(ProcessEnd::Stopped);

    let report = rig.reopen(unreplicated(opening));
    assert_eq!((report.log_start, report.losses), (Offset(start), Vec::new()));
    assert!(!has_marker(&rig));
}

#[test]
fn marker_does_not_bring_back_records_that_a_client_has_deleted() {
    let rig = filled_log(false);
    let start = base_offset_of(&rig.segment_names()[2]) + 2;
    let (mut rig, opening) = shortened_to(rig, start, ProcessEnd::Stopped);

    let report = rig.reopen(opening);
    assert_eq!((report.log_start, report.losses), (Offset(start), Vec::new()));
    assert!(!has_marker(&rig));
}
