//! Tests which writes a log passes to a mock write-ahead log, and what it waits for.

use millrace_engine::wal::WalResponse;
use millrace_engine::{Durability, LogConfig, LogEvent, Offset};

use crate::TIMESTAMP;
use crate::rig::{Rig, batch, small_segments};

/// Creates a log whose first record is synced and whose second went to the write-ahead log.
fn covered() -> Rig {
    let mut rig = Rig::new(LogConfig { durability: Durability::GroupCommit, ..small_segments() });
    rig.append(&batch(1, 100, TIMESTAMP)).unwrap();

    rig.log.offer_wal(false);
    write(&mut rig, 100);
    assert!(rig.has_event(|event| matches!(event, LogEvent::Wrote { end: Offset(2), .. })));
    rig
}

fn write(rig: &mut Rig, bytes: usize) {
    rig.queue(&batch(1, bytes, TIMESTAMP)).outcome.unwrap();
    rig.settle();
}

/// Returns the committed offset and the offset that is synced in the log's own files.
fn committed_and_durable(rig: &Rig) -> (i64, i64) {
    (rig.log.committed_offset().0, rig.log.durable_offset().0)
}

#[test]
fn write_is_committed_once_it_and_all_earlier_writes_are_durable() {
    let mut rig = covered();
    assert_eq!(committed_and_durable(&rig), (1, 1));

    rig.log.on_wal(rig.world.now(), WalResponse::Safe(Offset(2)));
    write(&mut rig, 100);
    write(&mut rig, 100);
    rig.log.on_wal(rig.world.now(), WalResponse::Refused(Offset(3)));
    rig.log.on_wal(rig.world.now(), WalResponse::Safe(Offset(4)));
    assert_eq!(committed_and_durable(&rig), (2, 1));

    rig.settle();
    assert_eq!(committed_and_durable(&rig), (4, 4));
}

#[test]
fn roll_waits_for_the_sync_of_writes_in_the_wal() {
    let mut rig = covered();
    // This batch does not fit into the active segment.
    rig.queue(&batch(1, rig.config.segment_bytes as usize - 100, TIMESTAMP)).outcome.unwrap();

    let mut ops: Vec<millrace_io::Op<()>> = Vec::new();
    rig.log.end_turn(rig.world.now(), &mut ops);
    assert!(matches!(ops[..], [millrace_io::Op::Sync { .. }]), "{ops:?}");
}

#[test]
fn roll_does_not_overlap_a_write_that_needs_a_sync() {
    let mut rig = Rig::new(LogConfig { durability: Durability::GroupCommit, ..small_segments() });
    rig.append(&batch(1, 100, TIMESTAMP)).unwrap();
    rig.queue(&batch(1, 100, TIMESTAMP)).outcome.unwrap();
    // This batch does not fit into the active segment.
    rig.queue(&batch(1, rig.config.segment_bytes as usize - 100, TIMESTAMP)).outcome.unwrap();

    let mut ops: Vec<millrace_io::Op<()>> = Vec::new();
    rig.log.end_turn(rig.world.now(), &mut ops);
    assert!(matches!(ops[..], [millrace_io::Op::Write { .. }]), "{ops:?}");
}

#[test]
fn truncation_waits_until_wal_writes_are_synced_and_voided() {
    let mut rig = covered();
    rig.log.on_wal(rig.world.now(), WalResponse::Safe(Offset(2)));

    rig.truncate_to(1);
    assert!(rig.has_event(|event| matches!(event, LogEvent::Void)));
    assert_eq!(committed_and_durable(&rig), (2, 2));

    rig.log.on_wal(rig.world.now(), WalResponse::Voided(Ok(())));
    rig.settle();
    write(&mut rig, 100);
    assert_eq!(rig.log.log_end_offset(), Offset(2));
    let (committed, durable) = committed_and_durable(&rig);
    assert_eq!(committed, durable, "what was safe before the cut says nothing of this one");
}

#[test]
fn demanded_sync_delays_only_the_next_record() {
    let mut rig = Rig::new(small_segments());
    rig.append(&batch(1, 100, TIMESTAMP)).unwrap();

    rig.log.demand_sync();
    rig.queue(&batch(1, 100, TIMESTAMP)).outcome.unwrap();
    rig.log.end_turn(rig.world.now(), &mut rig.ops);
    while rig.log.written_offset() < Offset(2) {
        rig.step(None);
    }
    assert_eq!(committed_and_durable(&rig), (1, 0));

    rig.settle();
    assert_eq!(committed_and_durable(&rig), (2, 2));

    write(&mut rig, 100);
    assert_eq!(committed_and_durable(&rig), (3, 2), "the next one is not synced");
}
