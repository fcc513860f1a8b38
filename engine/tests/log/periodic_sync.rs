//! The timing of the background fsync under the page-cache contract.

use std::collections::BTreeSet;

use millrace_engine::{Log, LogConfig, LogSpec};
use millrace_io::Op;

use crate::TIMESTAMP;
use crate::rig::{Rig, batch, spec};

/// Writes once a second, and returns the number of seconds until the durable offset advances.
fn seconds_until_sync(rig: &mut Rig) -> u32 {
    let durable = rig.log.durable_offset();
    let mut has_synced_after_a_second = || {
        rig.append(&batch(1, 10, TIMESTAMP)).unwrap();
        rig.run_for_ms(1_000);
        rig.log.durable_offset() > durable
    };
    (1..=61).find(|_| has_synced_after_a_second()).expect("the log syncs within a minute")
}

#[test]
fn logs_that_are_written_together_sync_at_different_times() {
    let first_sync = |partition: u32| {
        let mut rig = Rig::new(LogConfig::default());
        let spec = LogSpec { dir: format!("/data/other-{partition}").into(), ..spec(&rig.config) };
        rig.log = Log::create(spec, rig.world.now(), &mut rig.ops);
        rig.settle();
        seconds_until_sync(&mut rig)
    };

    assert_eq!((0..5).map(first_sync).collect::<BTreeSet<_>>().len(), 5);
}

#[test]
fn write_during_a_sync_waits_for_the_next_period() {
    let mut rig = Rig::new(LogConfig { flush_ms: 10_000, ..LogConfig::default() });
    rig.append(&batch(1, 10, TIMESTAMP)).unwrap();
    rig.settle();

    // The fsync reaches the disk only after the second write.
    let is_sync = |op: &Op<()>| matches!(op, Op::Sync { .. });
    rig.run_until(11_000, |rig| rig.ops.iter().any(is_sync));
    let syncs: Vec<_> = rig.ops.extract_if(.., |op| is_sync(op)).collect();
    rig.append(&batch(1, 10, TIMESTAMP)).unwrap();
    rig.ops.extend(syncs);

    rig.run_for_ms(9_000);
    assert_eq!(rig.log.durable_offset().0, 1);
    rig.run_for_ms(2_000);
    assert_eq!(rig.log.durable_offset().0, 2);
}
