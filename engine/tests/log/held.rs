//! Tests of a busy log that defers its segment writes while a mock write-ahead log covers them.

use millrace_engine::wal::WalResponse;
use millrace_engine::{AppendError, Durability, LogConfig, LogEvent, Offset, Opening};
use millrace_world::Faults;

use super::T;
use crate::rig::{Rig, batch};

const SEGMENT: &str = "00000000000000000000.log";

fn synced() -> Rig {
    Rig::new(LogConfig { durability: Durability::GroupCommit, ..LogConfig::default() })
}

/// Creates a log with two records in its file and a third held in memory.
fn holding() -> Rig {
    let mut rig = synced();
    rig.log.offer_wal(true);
    for _ in 0..3 {
        write(&mut rig, 100).unwrap();
    }
    assert_eq!(held_bytes(&rig), rig.log.size_bytes() / 3);
    rig
}

/// Creates such a log with three more batches in flight to the write-ahead log.
fn three_in_flight() -> Rig {
    let mut rig = holding();
    for _ in 0..3 {
        rig.queue(&batch(1, 100, T)).1.unwrap();
        rig.settle();
    }
    assert!(rig.has_event(|event| matches!(event, LogEvent::Held { end: Offset(6), .. })));
    rig
}

fn response(rig: &mut Rig, response: fn(Offset) -> WalResponse) {
    report(rig, response(rig.log.log_end_offset()));
}

fn report(rig: &mut Rig, response: WalResponse) {
    rig.log.on_wal(rig.world.now(), response);
    rig.settle();
    rig.advance();
}

fn write(rig: &mut Rig, bytes: usize) -> Result<Offset, AppendError> {
    let (ticket, outcome) = rig.queue(&batch(1, bytes, T));
    outcome?;
    rig.settle();
    response(rig, WalResponse::Safe);
    rig.outcome(ticket)
}

fn held_bytes(rig: &Rig) -> u64 {
    rig.log.size_bytes() - rig.file(SEGMENT).len() as u64
}

fn fill_disk(rig: &mut Rig) {
    let disk_bytes_max = rig.world.disk().used_bytes();
    rig.world.set_faults(Faults { disk_bytes_max, ..Faults::none() });
}

#[test]
fn what_is_held_follows_after_a_second_or_once_it_is_much() {
    let mut rig = holding();
    rig.pass(1_000);
    assert_eq!(held_bytes(&rig), 0);
    let held =
        [(); 20].map(|()| write(&mut rig, 20_000).map(|_| held_bytes(&rig) / 20_000).unwrap());
    assert_eq!(held[..3], [0, 1, 2], "the first comes after a pause");
    assert!(held.iter().all(|batches| *batches < 5), "{held:?}");
}

#[test]
fn what_only_the_write_ahead_log_has_synced_goes_to_the_device_in_small_pieces() {
    let mut rig = holding();
    for _ in 0..70 {
        write(&mut rig, 20_000).unwrap();
    }
    assert_eq!(rig.written_back, [0, 1, 2, 3].map(|nth| (nth << 18, 256 << 10)));
    let mut rig = synced();
    for _ in 0..70 {
        rig.append(&batch(1, 20_000, T)).unwrap();
    }
    assert_eq!(rig.written_back, [], "its own syncs see to that");
}

#[test]
fn one_of_many_logs_holds_for_longer_and_not_for_ever() {
    let mut rig = holding();
    rig.pass(1_000);
    rig.log.note_wal_logs(1_000);
    write(&mut rig, 100).unwrap();
    let followed_after = (1..30).find(|_| {
        write(&mut rig, 100).unwrap();
        rig.pass(1_000);
        held_bytes(&rig) == 0
    });
    assert!(followed_after.is_some_and(|seconds| (10..=20).contains(&seconds)));
    write(&mut rig, 100).unwrap();
    rig.pass(5_000);
    assert_eq!(held_bytes(&rig), 0, "it is not busy any more");
}

#[test]
fn a_batch_is_not_written_before_the_write_ahead_log_has_it() {
    let mut rig = holding();
    rig.queue(&batch(1, 100, T)).1.unwrap();
    rig.settle();
    assert!(rig.has_event(|event| matches!(event, LogEvent::Held { end: Offset(4), .. })));
    assert_eq!((rig.log.checkpoint().written, rig.log.committed_offset().0), (3, 3));
    response(&mut rig, WalResponse::Refused);
    assert_eq!((held_bytes(&rig), rig.log.durable_offset().0), (0, 4));
}

#[test]
fn batches_in_flight_count_as_far_as_they_are_synced() {
    let mut rig = three_in_flight();
    report(&mut rig, WalResponse::Safe(Offset(4)));
    assert_eq!((rig.log.checkpoint().written, rig.log.committed_offset().0), (4, 4));
    assert_eq!(rig.read_below(0, 4, 1 << 20), [0, 1, 2, 3]);
    report(&mut rig, WalResponse::Safe(Offset(6)));
    assert_eq!(rig.read_all(0, 1 << 20), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn no_batch_counts_behind_a_refused_one_before_the_log_has_synced() {
    let mut rig = three_in_flight();
    let now = rig.world.now();
    rig.log.on_wal(now, WalResponse::Refused(Offset(5)));
    rig.log.on_wal(now, WalResponse::Safe(Offset(4)));
    rig.log.on_wal(now, WalResponse::Safe(Offset(6)));
    assert_eq!(rig.log.committed_offset().0, 3);
    rig.settle();
    assert_eq!((rig.log.durable_offset().0, rig.log.committed_offset().0), (6, 6));
}

#[test]
fn what_is_much_follows_when_the_shard_has_time() {
    let mut rig = holding();
    while !rig.log.holds_much() {
        write(&mut rig, 100).unwrap();
    }
    assert!(held_bytes(&rig) >= 48 << 10);
    rig.log.follow_soon(rig.world.now());
    rig.settle();
    assert_eq!(held_bytes(&rig), 0);
}

#[test]
fn readers_get_all_from_the_file_and_nothing_is_held_while_they_come() {
    let mut rig = holding();
    assert_eq!(rig.read_all(0, 1 << 20), [0, 1, 2]);
    write(&mut rig, 100).unwrap();
    assert_eq!(held_bytes(&rig), 0);
}

#[test]
fn a_reader_does_not_wait_for_the_sync_of_the_next_batch() {
    let mut rig = holding();
    rig.queue(&batch(1, 100, T)).1.unwrap();
    rig.settle();
    assert_eq!(rig.read_below(2, 3, 1 << 20), [2]);
    response(&mut rig, WalResponse::Safe);
    assert_eq!(rig.read_all(0, 1 << 20), [0, 1, 2, 3]);
}

#[test]
fn a_stop_and_a_cut_find_all_in_the_file() {
    let mut rig = holding();
    let checkpoint = rig.close();
    assert_eq!((held_bytes(&rig), checkpoint.recovery_point), (0, 3));
    let mut rig = holding();
    rig.truncate_to(1);
    assert!(rig.has_event(|event| matches!(event, LogEvent::Void)));
    assert_eq!((held_bytes(&rig), rig.log.durable_offset().0), (0, 3));
}

#[test]
fn a_full_disk_refuses_before_the_answer_and_takes_all_that_was_held() {
    let mut rig = holding();
    fill_disk(&mut rig);
    while write(&mut rig, 10_000).is_ok() {
        assert!(rig.log.size_bytes() < 1 << 20, "the reserved blocks end");
    }
    assert!(rig.log.is_running() && rig.log.size_bytes() > 200_000);
    assert_eq!(
        rig.read_all(0, 1 << 20).len(),
        usize::try_from(rig.log.written_offset().0).unwrap()
    );
}

#[test]
fn nothing_is_held_without_blocks_that_are_sure() {
    for keeps_reservations in [false, true] {
        let mut rig = synced();
        rig.append(&batch(1, 100, T)).unwrap();
        rig.log.offer_wal(keeps_reservations);
        if keeps_reservations {
            let disk_bytes_max = rig.world.disk().used_bytes() + 10_000;
            rig.world.set_faults(Faults { disk_bytes_max, ..Faults::none() });
        }
        for _ in 0..5 {
            write(&mut rig, 100).unwrap();
            assert_eq!(held_bytes(&rig), 0);
        }
    }
}

#[test]
fn a_start_after_a_kill_reads_no_more_of_a_long_log_than_of_a_short_one() {
    for batches in [60, 300] {
        let mut rig = synced();
        for _ in 0..batches {
            rig.append(&batch(1, 20_000, T)).unwrap();
            rig.pass(500);
        }
        let checkpoint = Some(rig.log.checkpoint());
        rig.kill();
        let report = rig.reopen(Opening { checkpoint, is_same_boot: true, ..Opening::default() });
        assert_eq!(report.log_end, Offset(batches));
        assert!(report.scanned_bytes < 600_000, "{batches}: {}", report.scanned_bytes);
    }
}
