//! Tests which writes a log passes to a mock write-ahead log, and what it waits for.

use millrace_engine::wal::WalResponse;
use millrace_engine::{Durability, LogConfig, LogEvent, Offset};

use crate::rig::{Rig, batch, small};

const NOW: i64 = 1_767_225_000_000;

/// Creates a log whose first record is synced and whose second went to the write-ahead log.
fn covered() -> Rig {
    let mut rig = Rig::new(LogConfig { durability: Durability::GroupCommit, ..small() });
    rig.append(&batch(1, 100, NOW)).unwrap();
    rig.log.offer_wal(false);
    write(&mut rig, 100);
    assert!(rig.has_event(|event| matches!(event, LogEvent::Wrote { end: Offset(2), .. })));
    rig
}

fn write(rig: &mut Rig, bytes: usize) {
    rig.queue(&batch(1, bytes, NOW)).1.unwrap();
    rig.settle();
}

/// Returns the committed offset and the offset that is synced in the log's own files.
fn ends(rig: &Rig) -> (i64, i64) {
    (rig.log.committed_offset().0, rig.log.durable_offset().0)
}

#[test]
fn a_write_counts_once_it_is_safe_there_and_all_before_it_does() {
    let mut rig = covered();
    assert_eq!(ends(&rig), (1, 1));
    rig.log.on_wal(rig.world.now(), WalResponse::Safe(Offset(2)));
    write(&mut rig, 100);
    write(&mut rig, 100);
    rig.log.on_wal(rig.world.now(), WalResponse::Refused(Offset(3)));
    rig.log.on_wal(rig.world.now(), WalResponse::Safe(Offset(4)));
    assert_eq!(ends(&rig), (2, 1));
    rig.settle();
    assert_eq!(ends(&rig), (4, 4));
}

#[test]
fn no_next_segment_is_made_before_what_was_handed_over_is_synced() {
    let mut rig = covered();
    rig.queue(&batch(1, rig.config.segment_bytes as usize - 100, NOW)).1.unwrap();
    let mut ops: Vec<millrace_io::Op<()>> = Vec::new();
    rig.log.end_turn(rig.world.now(), &mut ops);
    assert!(matches!(ops[..], [millrace_io::Op::Sync { .. }]), "{ops:?}");
}

#[test]
fn nor_beside_a_write_whose_acknowledgement_waits_for_a_sync() {
    let mut rig = Rig::new(LogConfig { durability: Durability::GroupCommit, ..small() });
    rig.append(&batch(1, 100, NOW)).unwrap();
    rig.queue(&batch(1, 100, NOW)).1.unwrap();
    rig.queue(&batch(1, rig.config.segment_bytes as usize - 100, NOW)).1.unwrap();
    let mut ops: Vec<millrace_io::Op<()>> = Vec::new();
    rig.log.end_turn(rig.world.now(), &mut ops);
    assert!(matches!(ops[..], [millrace_io::Op::Write { .. }]), "{ops:?}");
}

#[test]
fn a_cut_waits_until_the_writes_are_synced_and_taken_back() {
    let mut rig = covered();
    rig.log.on_wal(rig.world.now(), WalResponse::Safe(Offset(2)));
    rig.truncate_to(1);
    assert!(rig.has_event(|event| matches!(event, LogEvent::Void)));
    assert_eq!(ends(&rig), (2, 2));
    rig.log.on_wal(rig.world.now(), WalResponse::Voided(Ok(())));
    rig.settle();
    write(&mut rig, 100);
    assert_eq!(rig.log.log_end_offset(), Offset(2));
    assert_eq!(ends(&rig).0, ends(&rig).1, "what was safe before the cut says nothing of this one");
}

#[test]
fn a_demanded_sync_holds_that_record_back_and_none_before_it() {
    let mut rig = Rig::new(small());
    rig.append(&batch(1, 100, NOW)).unwrap();
    rig.log.demand_sync();
    rig.queue(&batch(1, 100, NOW)).1.unwrap();
    rig.log.end_turn(rig.world.now(), &mut rig.ops);
    while rig.log.written_offset() < Offset(2) {
        rig.step(None);
    }
    assert_eq!(ends(&rig), (1, 0));
    rig.settle();
    assert_eq!(ends(&rig), (2, 2));
    write(&mut rig, 100);
    assert_eq!(ends(&rig), (3, 2), "the next one is not synced");
}
