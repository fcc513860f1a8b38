//! Counts the fsyncs and the bytes of a recovery, and the prefetches of a read.

use millrace_engine::{Durability, LogConfig, Opening, PartitionCheckpoint};

use crate::TIMESTAMP;
use crate::rig::{Rig, batch};

/// Appends this many batches of 100 kB, ten per second.
fn write(rig: &mut Rig, batches: i64) {
    for _ in 0..batches {
        rig.append(&batch(1, 100_000, TIMESTAMP + rig.log.log_end_offset().0)).unwrap();
        rig.run_for_ms(100);
    }
}

struct RecoveryCost {
    syncs: usize,
    scanned_bytes: u64,
}

/// Kills the process and measures the recovery.
fn recover(rig: &mut Rig, checkpoint: PartitionCheckpoint) -> RecoveryCost {
    let end = rig.log.log_end_offset();
    rig.kill();
    rig.syncs = 0;

    let opening =
        Opening { checkpoint: Some(checkpoint), is_same_boot: true, ..Opening::default() };
    let report = rig.reopen(opening.clone());
    assert_eq!((report.log_end, opening.has_diverged(&report)), (end, false));
    RecoveryCost { syncs: rig.syncs, scanned_bytes: report.scanned_bytes }
}

/// <https://github.com/AutoMQ/automq/issues/525>
#[test]
fn recovery_reads_only_the_end_of_a_log_with_large_batches() {
    let mut rig = Rig::new(LogConfig::default());
    write(&mut rig, 150);
    let checkpoint = rig.log.checkpoint();

    // The log has 15 MB, and its stored index lags by about 2 MiB at most.
    let bytes = recover(&mut rig, checkpoint).scanned_bytes;
    assert!(bytes < 3 << 20, "{bytes} bytes were read");
}

#[test]
fn intact_log_syncs_at_recovery_only_what_its_contract_requires() {
    // Group commit syncs the segment and the directory.
    for (durability, syncs) in [(Durability::PageCache, 0), (Durability::GroupCommit, 2)] {
        let mut rig = Rig::new(LogConfig { durability, ..LogConfig::default() });
        write(&mut rig, 5);
        let checkpoint = rig.log.checkpoint();
        write(&mut rig, 60);

        assert_eq!(recover(&mut rig, checkpoint).syncs, syncs, "{durability:?}");

        // The background sync follows within 60 s.
        rig.run_for_ms(61_000);
        assert_eq!(rig.log.durable_offset().0, 65);
        assert_eq!(rig.find_timestamp(TIMESTAMP + 40), Some((40, TIMESTAMP + 40)));
    }
}

#[test]
fn coordinators_log_is_synced_right_after_its_recovery() {
    let mut rig = Rig::new(LogConfig { cleanup_compact: true, ..LogConfig::default() });
    write(&mut rig, 1);
    let checkpoint = rig.log.checkpoint();

    recover(&mut rig, checkpoint);
    assert_eq!(rig.log.durable_offset().0, 1);
}

/// <https://issues.apache.org/jira/browse/KAFKA-7504>
#[test]
fn lagging_read_is_prefetched_even_if_this_process_wrote_its_records() {
    let mut rig = Rig::new(LogConfig { segment_bytes: 2_050_000, ..LogConfig::default() });
    write(&mut rig, 40);

    // A segment holds 20 batches. Only the last MiB of the active one is assumed to be cached.
    for (offset, prefetches) in [(0, 1), (19, 1), (20, 1), (35, 0), (39, 0)] {
        rig.prefetches = 0;
        assert_eq!(rig.read(offset, 1), Ok(vec![offset]));
        assert_eq!(rig.prefetches, prefetches, "offset {offset}");
    }
}

#[test]
fn one_prefetch_serves_the_small_reads_that_follow_it_soon() {
    let mut rig = Rig::new(LogConfig::default());
    write(&mut rig, 40);

    // A prefetch covers 1 MiB, which is ten batches, and is trusted for 200 ms.
    for (pause_ms, offset, prefetches) in
        [(0, 1, 1), (0, 10, 0), (0, 11, 1), (0, 0, 1), (200, 2, 1)]
    {
        rig.run_for_ms(pause_ms);
        rig.prefetches = 0;
        assert_eq!(rig.read(offset, 1), Ok(vec![offset]));
        assert_eq!(rig.prefetches, prefetches, "offset {offset}");
    }
}
