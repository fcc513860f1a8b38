//! Tests of a busy log that defers its segment writes while a mock write-ahead log covers them.

use millrace_engine::wal::WalResponse;
use millrace_engine::{AppendError, Durability, LogConfig, LogEvent, Offset, Opening};

use super::TIMESTAMP;
use crate::rig::{FIRST_SEGMENT, QueuedAppend, Rig, batch};

fn group_commit_log() -> Rig {
    Rig::new(LogConfig { durability: Durability::GroupCommit, ..LogConfig::default() })
}

/// Creates a log with two records in its file and a third held in memory.
fn log_with_held_batch() -> Rig {
    let mut rig = group_commit_log();
    rig.log.offer_wal(true);
    for _ in 0..3 {
        write(&mut rig, 100).unwrap();
    }
    assert_eq!(held_bytes(&rig), rig.log.size_bytes() / 3);
    rig
}

/// Like `log_with_held_batch`, with three more batches in flight to the write-ahead log.
fn three_in_flight() -> Rig {
    let mut rig = log_with_held_batch();
    for _ in 0..3 {
        rig.queue(&batch(1, 100, TIMESTAMP)).outcome.unwrap();
        rig.settle();
    }
    assert!(rig.has_event(|event| matches!(event, LogEvent::Held { end: Offset(6), .. })));
    rig
}

fn respond_at_log_end(rig: &mut Rig, response: fn(Offset) -> WalResponse) {
    respond(rig, response(rig.log.log_end_offset()));
}

/// Delivers a response of the write-ahead log and waits for its effects.
fn respond(rig: &mut Rig, response: WalResponse) {
    rig.log.on_wal(rig.world.now(), response);
    rig.settle();
    rig.advance_high_watermark();
}

/// Appends a record of this size and lets the write-ahead log confirm it.
fn write(rig: &mut Rig, bytes: usize) -> Result<Offset, AppendError> {
    let QueuedAppend { ticket, outcome } = rig.queue(&batch(1, bytes, TIMESTAMP));
    outcome?;
    rig.settle();

    respond_at_log_end(rig, WalResponse::Safe);
    rig.append_result(ticket)
}

fn held_bytes(rig: &Rig) -> u64 {
    rig.log.size_bytes() - rig.file(FIRST_SEGMENT).len() as u64
}

#[test]
fn held_batches_are_written_after_a_second_or_at_the_size_limit() {
    let mut rig = log_with_held_batch();
    rig.run_for_ms(1_000);
    assert_eq!(held_bytes(&rig), 0);

    let mut held = Vec::new();
    for _ in 0..20 {
        write(&mut rig, 20_000).unwrap();
        held.push(held_bytes(&rig) / 20_000);
    }
    assert_eq!(held[..3], [0, 1, 2], "the first comes after a pause");
    // Five batches would exceed the limit of 96 KiB.
    assert!(held.iter().all(|batches| *batches < 5), "{held:?}");
}

#[test]
fn data_synced_only_in_the_wal_is_written_back_in_small_chunks() {
    let mut rig = log_with_held_batch();
    for _ in 0..70 {
        write(&mut rig, 20_000).unwrap();
    }
    // Of 1.4 MB, five windows of 256 KiB are complete, and writeback leaves out the last one.
    assert_eq!(rig.written_back, [0, 1, 2, 3].map(|nth| (nth << 18, 256 << 10)));

    let mut rig = group_commit_log();
    for _ in 0..70 {
        rig.append(&batch(1, 20_000, TIMESTAMP)).unwrap();
    }
    assert_eq!(rig.written_back, [], "its own syncs see to that");
}

#[test]
fn batches_are_held_longer_but_not_indefinitely_if_many_logs_share_the_wal() {
    let mut rig = log_with_held_batch();
    rig.run_for_ms(1_000);
    rig.log.set_wal_log_count(1_000);
    write(&mut rig, 100).unwrap();

    let written_after = (1..30).find(|_| {
        write(&mut rig, 100).unwrap();
        rig.run_for_ms(1_000);
        held_bytes(&rig) == 0
    });
    // With 1,000 logs the holding time is 20 s, which jitter shortens by up to half.
    assert!(written_after.is_some_and(|seconds| (10..=20).contains(&seconds)));

    write(&mut rig, 100).unwrap();
    rig.run_for_ms(5_000);
    assert_eq!(held_bytes(&rig), 0, "it is not busy any more");
}

#[test]
fn batch_is_not_written_before_the_write_ahead_log_has_it() {
    let mut rig = log_with_held_batch();
    rig.queue(&batch(1, 100, TIMESTAMP)).outcome.unwrap();
    rig.settle();
    assert!(rig.has_event(|event| matches!(event, LogEvent::Held { end: Offset(4), .. })));
    assert_eq!((rig.log.checkpoint().written, rig.log.committed_offset().0), (3, 3));

    respond_at_log_end(&mut rig, WalResponse::Refused);
    assert_eq!((held_bytes(&rig), rig.log.durable_offset().0), (0, 4));
}

#[test]
fn batches_in_flight_are_committed_up_to_the_synced_offset() {
    let mut rig = three_in_flight();
    respond(&mut rig, WalResponse::Safe(Offset(4)));
    assert_eq!((rig.log.checkpoint().written, rig.log.committed_offset().0), (4, 4));
    assert_eq!(rig.read_below(0, 4, 1 << 20), [0, 1, 2, 3]);

    respond(&mut rig, WalResponse::Safe(Offset(6)));
    assert_eq!(rig.read_all(0, 1 << 20), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn batches_after_a_refused_one_are_committed_only_by_a_log_sync() {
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
fn large_backlog_is_written_when_the_shard_is_idle() {
    let mut rig = log_with_held_batch();
    while !rig.log.is_held_flush_due() {
        write(&mut rig, 100).unwrap();
    }
    // Jitter lowers the limit of 96 KiB by up to half.
    assert!(held_bytes(&rig) >= 48 << 10);

    rig.log.flush_held_soon(rig.world.now());
    rig.settle();
    assert_eq!(held_bytes(&rig), 0);
}

#[test]
fn read_flushes_held_batches_and_suspends_holding() {
    let mut rig = log_with_held_batch();
    assert_eq!(rig.read_all(0, 1 << 20), [0, 1, 2]);

    write(&mut rig, 100).unwrap();
    assert_eq!(held_bytes(&rig), 0);
}

#[test]
fn reader_does_not_wait_for_the_sync_of_the_next_batch() {
    let mut rig = log_with_held_batch();
    rig.queue(&batch(1, 100, TIMESTAMP)).outcome.unwrap();
    rig.settle();
    assert_eq!(rig.read_below(2, 3, 1 << 20), [2]);

    respond_at_log_end(&mut rig, WalResponse::Safe);
    assert_eq!(rig.read_all(0, 1 << 20), [0, 1, 2, 3]);
}

#[test]
fn shutdown_and_truncation_flush_held_batches() {
    let mut rig = log_with_held_batch();
    let checkpoint = rig.close();
    assert_eq!((held_bytes(&rig), checkpoint.recovery_point), (0, 3));

    let mut rig = log_with_held_batch();
    rig.truncate_to(1);
    assert!(rig.has_event(|event| matches!(event, LogEvent::Void)));
    assert_eq!((held_bytes(&rig), rig.log.durable_offset().0), (0, 3));
}

#[test]
fn full_disk_rejects_new_appends_and_keeps_held_batches() {
    let mut rig = log_with_held_batch();
    rig.limit_free_space(0);
    while write(&mut rig, 10_000).is_ok() {
        assert!(rig.log.size_bytes() < 1 << 20, "the reserved blocks end");
    }

    // The log had preallocated 256 KiB before the disk became full.
    assert!(rig.log.is_running() && rig.log.size_bytes() > 200_000);
    assert_eq!(
        rig.read_all(0, 1 << 20).len(),
        usize::try_from(rig.log.written_offset().0).unwrap()
    );
}

#[test]
fn nothing_is_held_without_reserved_blocks() {
    for keeps_reservations in [false, true] {
        let mut rig = group_commit_log();
        rig.append(&batch(1, 100, TIMESTAMP)).unwrap();
        rig.log.offer_wal(keeps_reservations);
        if keeps_reservations {
            // This is enough for the batches, but not for a preallocation.
            rig.limit_free_space(10_000);
        }

        for _ in 0..5 {
            write(&mut rig, 100).unwrap();
            assert_eq!(held_bytes(&rig), 0);
        }
    }
}

#[test]
fn recovery_scan_does_not_grow_with_the_log() {
    for batches in [60, 300] {
        let mut rig = group_commit_log();
        for _ in 0..batches {
            rig.append(&batch(1, 20_000, TIMESTAMP)).unwrap();
            rig.run_for_ms(500);
        }

        let checkpoint = Some(rig.log.checkpoint());
        rig.kill();
        let report = rig.reopen(Opening { checkpoint, is_same_boot: true, ..Opening::default() });
        assert_eq!(report.log_end, Offset(batches));
        // The scan starts at the last stored index entry, which lags by about 512 KiB at most.
        assert!(report.scanned_bytes < 600_000, "{batches}: {}", report.scanned_bytes);
    }
}
