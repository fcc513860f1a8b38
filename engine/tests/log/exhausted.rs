//! Tests that a log survives a temporary lack of file descriptors or memory without data loss, and
//! recovers automatically.

use std::assert_matches;
use std::collections::BTreeMap;

use millrace_engine::{
    AppendError, AppendOutcome, CompactionEvent, Durability, LogConfig, LogEvent, Offset, Opening,
    PartitionCheckpoint, ProducerId, ProducerStamp,
};
use millrace_world::{Faults, World, WorldConfig};

use super::TIMESTAMP;
use super::compaction::{compacted, contents, limits, put};
use super::rig::{FIRST_SEGMENT, QueuedAppend, Rig, batch, producer_batch, small_segments};

/// Makes this many of every 1,000 operations that open a file fail.
fn fail_opens(rig: &mut Rig, per_mille: u32) {
    rig.world.set_faults(Faults { open_exhausted: per_mille, ..Faults::none() });
}

fn is_fatal(event: &LogEvent) -> bool {
    matches!(event, LogEvent::Fatal { .. })
}

/// Appends a batch and waits for the result, running timers meanwhile.
fn append(rig: &mut Rig) -> Result<Offset, AppendError> {
    let QueuedAppend { ticket, outcome } = rig.queue(&batch(2, 100, TIMESTAMP));
    outcome?;

    for _ in 0..200 {
        rig.settle();
        let is_result = |event: &LogEvent| match event {
            LogEvent::Appended { ticket: reported, .. }
            | LogEvent::AppendFailed { ticket: reported, .. } => *reported == ticket,
            _ => false,
        };
        if rig.has_event(is_result) {
            rig.advance_high_watermark();
            return rig.append_result(ticket);
        }
        rig.run_for_ms(500);
    }
    panic!("nothing becomes of an append: {:?}", rig.events);
}

#[test]
fn log_whose_files_cannot_be_opened_waits_and_opens_once_they_can() {
    for durability in [Durability::PageCache, Durability::GroupCommit] {
        let mut rig = Rig::new(LogConfig { durability, ..small_segments() });
        for _ in 0..40 {
            rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
        }
        rig.kill();

        fail_opens(&mut rig, 1000);
        rig.open(Opening::default());
        rig.run_for_ms(10_000);
        assert!(rig.has_event(|event| matches!(event, LogEvent::Exhausted { .. })));
        assert!(!rig.has_event(is_fatal) && !rig.log.is_running(), "{:?}", rig.events);
        assert_eq!(rig.queue(&batch(1, 1, TIMESTAMP)).outcome, Err(AppendError::NotReady));
        assert_eq!(rig.log.open_file_count(), 0, "what waits holds nothing");

        fail_opens(&mut rig, 0);
        rig.run_until(3_000, |rig| rig.log.is_running());
        assert_eq!(rig.take_report().log_end, Offset(80));
        rig.settle();
        rig.advance_high_watermark();
        assert_eq!(rig.read_all(0, 4096), (0..40).map(|index| index * 2).collect::<Vec<_>>());
    }
}

#[test]
fn appends_fail_until_the_next_segment_can_be_created() {
    let mut rig = Rig::new(LogConfig { preallocate: false, ..small_segments() });
    fail_opens(&mut rig, 1000);

    let mut acknowledged = 0;
    let error = loop {
        match append(&mut rig) {
            Ok(_) => acknowledged += 2,
            Err(error) => break error,
        }
    };

    assert_eq!(error, AppendError::NoSpace);
    assert!(rig.has_event(|event| matches!(event, LogEvent::Exhausted { .. })));
    assert!(!rig.has_event(|event| matches!(event, LogEvent::DiskFull)), "the disk is not full");
    rig.run_for_ms(30_000);
    assert!(!rig.has_event(is_fatal), "{:?}", rig.events);

    fail_opens(&mut rig, 0);
    rig.run_for_ms(2_000);
    for index in 0..40 {
        assert_eq!(append(&mut rig), Ok(Offset(acknowledged + 2 * index)));
    }
    assert_eq!(rig.read_all(0, 4096).len() as i64, acknowledged / 2 + 40);
}

/// Failing to open a directory for its sync must not count as a failed fsync.
#[test]
fn synced_log_loses_no_acknowledged_record_when_descriptors_run_out() {
    for seed in 0..60 {
        let durability =
            if seed % 2 == 0 { Durability::GroupCommit } else { Durability::EveryBatch };
        let mut rig = Rig::with_seed(seed, LogConfig { durability, ..small_segments() });
        let mut acknowledged: Vec<i64> = Vec::new();
        for round in 0..3 {
            fail_opens(&mut rig, 300);
            for _ in 0..30 {
                match append(&mut rig) {
                    Ok(offset) => acknowledged.push(offset.0),
                    Err(AppendError::NoSpace) => rig.run_for_ms(1_100),
                    Err(error) => panic!("seed {seed}: {error:?}: {:?}", rig.events),
                }
            }
            assert!(!rig.has_event(is_fatal), "seed {seed}: {:?}", rig.events);

            if round % 2 == 0 {
                rig.lose_power();
            } else {
                rig.kill();
            }
            // Recovery restarts after each failure, and has to open every file in one attempt.
            fail_opens(&mut rig, 50);
            rig.open(Opening::default());
            rig.run_until(600_000, |rig| rig.log.is_running());
            fail_opens(&mut rig, 0);
            rig.run_for_ms(3_000);
            rig.advance_high_watermark();

            let stored = rig.read_all(0, 4096);
            let lost = acknowledged.iter().find(|offset| !stored.contains(offset));
            assert_eq!(lost, None, "seed {seed}: {stored:?}");
        }
    }
}

#[test]
fn directory_creation_is_retried_when_descriptors_are_available() {
    let mut rig = Rig::new(small_segments());
    rig.append(&batch(1, 10, TIMESTAMP)).unwrap();
    rig.kill();
    rig.remove_directory();

    fail_opens(&mut rig, 1000);
    rig.open(Opening::default());
    rig.run_for_ms(5_000);

    fail_opens(&mut rig, 0);
    rig.run_for_ms(2_000);
    assert!(rig.log.is_running());
    assert_eq!(append(&mut rig), Ok(Offset(0)));
}

#[test]
fn compaction_without_descriptors_is_retried_and_loses_nothing() {
    for seed in 0..40 {
        let mut rig = Rig::with_seed(seed, compacted());
        let mut expected = BTreeMap::new();
        for index in 0..120 {
            let key = format!("k{}", index % 7);
            let value = format!("{index}-{}", "x".repeat(40));
            put(&mut rig, &key, Some(&value));
            expected.insert(key, value);
        }

        fail_opens(&mut rig, 250);
        for _ in 0..30 {
            rig.begin_compaction(limits());
            for _ in 0..400 {
                rig.settle();
                let is_end = |event: &LogEvent| match event {
                    LogEvent::Compaction(CompactionEvent::Failed { reason, .. }) => {
                        panic!("seed {seed}: {reason}")
                    }
                    LogEvent::Compaction(event) => {
                        !matches!(event, CompactionEvent::Progress { .. })
                    }
                    _ => false,
                };
                if rig.has_event(is_end) || !rig.log.is_compacting() {
                    break;
                }
                rig.advance_compaction();
                rig.run_for_ms(100);
            }
            assert!(!rig.has_event(is_fatal), "seed {seed}: {:?}", rig.events);
            rig.events.clear();
        }

        fail_opens(&mut rig, 0);
        rig.run_for_ms(3_000);
        let values: BTreeMap<_, _> = contents(&mut rig)
            .into_iter()
            .filter_map(|entry| Some((entry.key, entry.value?)))
            .collect();
        assert_eq!(values, expected, "seed {seed}");
    }
}

#[test]
fn unreadable_directory_is_not_assumed_to_be_unused() {
    let mut world = World::new(WorldConfig::new(1));
    let foreign = b"version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ".to_vec();
    world.disk_mut().put(Rig::path("partition.metadata"), foreign.clone());
    world.disk_mut().put(Rig::path(FIRST_SEGMENT), vec![1; 939]);

    world.set_faults(Faults { open_exhausted: 1000, ..Faults::none() });
    let mut rig = Rig::with_world(world, small_segments());
    assert_eq!(append(&mut rig), Err(AppendError::NoSpace));

    fail_opens(&mut rig, 0);
    rig.run_for_ms(2_000);
    // The owner is now readable and is another topic, which is also reported as `NoSpace`.
    assert_eq!(append(&mut rig), Err(AppendError::NoSpace));
    assert_eq!(rig.file(FIRST_SEGMENT), vec![1; 939], "left alone");
    assert_eq!(rig.file("partition.metadata"), foreign);

    rig.remove_directory();
    rig.run_for_ms(2_000);
    assert_eq!(append(&mut rig), Ok(Offset(0)));
}

// Without appends the directory is never created, so the checkpoint must not list a segment.
#[test]
fn log_that_was_closed_without_a_directory_accepts_appends_after_a_restart() {
    let faults = Faults { open_exhausted: 1000, ..Faults::none() };
    let world = World::new(WorldConfig { faults, ..WorldConfig::new(1) });
    let mut rig = Rig::with_world(world, small_segments());
    let checkpoint = rig.close();
    rig.kill();

    fail_opens(&mut rig, 0);
    rig.reopen(Opening { is_clean: true, checkpoint: Some(checkpoint), ..Opening::default() });
    assert_eq!(append(&mut rig), Ok(Offset(0)));
    assert!(!rig.has_event(|event| matches!(event, LogEvent::Corrupt { .. })), "{:?}", rig.events);
}

// An index that cannot be opened keeps entries of batches that a power loss removed. They must be
// truncated, or they would point into the middle of later batches.
#[test]
fn stale_index_entries_are_truncated_before_the_log_opens() {
    let mut retried_recoveries = 0;
    for seed in 0..100 {
        let config = LogConfig { index_interval_bytes: 256, ..LogConfig::default() };
        let mut rig = Rig::with_seed(seed, config);
        for _ in 0..40 {
            rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
        }
        rig.close();
        rig.kill();

        // Only the first of the 40 batches remains, but the indexes keep all their entries.
        let content = rig.file(FIRST_SEGMENT);
        rig.put_file(FIRST_SEGMENT, content[..content.len() / 40].to_vec());

        fail_opens(&mut rig, 200);
        rig.open(Opening::default());
        rig.run_until(60_000, |rig| rig.log.is_running());
        if rig.has_event(|event| matches!(event, LogEvent::Exhausted { .. })) {
            retried_recoveries += 1;
        }

        // The log has one batch, so each index has at most one entry.
        for (suffix, entry_bytes) in [("index", 8), ("timeindex", 12)] {
            let bytes = rig.file(&format!("00000000000000000000.{suffix}")).len();
            assert!(bytes <= entry_bytes, "seed {seed}: {bytes} bytes of {suffix}");
        }
    }

    assert!(retried_recoveries > 20, "descriptors were short in {retried_recoveries} recoveries");
}

// A clean shutdown syncs all files but cannot open the directory. The next process must sync it
// before it acknowledges data in files whose names a power loss could remove.
#[test]
fn directory_sync_that_failed_at_shutdown_is_retried_after_startup() {
    let mut rig = Rig::new(LogConfig { durability: Durability::GroupCommit, ..small_segments() });
    for _ in 0..30 {
        rig.append(&batch(2, 100, TIMESTAMP)).unwrap();
    }

    // The checkpoint shows every segment as synced, but not the whole log as durable.
    let checkpoint = PartitionCheckpoint { recovery_point: 10, ..rig.close() };
    rig.kill();
    rig.open(Opening { is_clean: true, checkpoint: Some(checkpoint), ..Opening::default() });
    rig.run_until(1_000, |rig| rig.log.is_running());

    fail_opens(&mut rig, 1000);
    rig.run_for_ms(5_000);
    assert_eq!(rig.log.committed_offset(), Offset(10), "its folder cannot be opened");

    fail_opens(&mut rig, 0);
    rig.run_for_ms(2_000);
    assert_eq!(rig.log.committed_offset(), Offset(60));
}

// A snapshot that failed for lack of space or descriptors must be retried before segments are
// deleted. Otherwise a restart forgets their producers and accepts retries as new records.
#[test]
fn failed_snapshot_is_retried_before_segments_are_deleted() {
    let mut rig = Rig::new(small_segments());
    let stamp = |base_sequence| ProducerStamp { id: ProducerId(9), epoch: 0, base_sequence };

    // These batches fill the first segment. The next one rolls and finds the disk full.
    for sequence in 0..11 {
        assert_eq!(
            rig.append(&producer_batch(1, 300, TIMESTAMP, stamp(sequence))),
            Ok(Offset(sequence.into()))
        );
    }

    let base = 11;
    rig.limit_free_space(0);
    assert_eq!(
        rig.append(&producer_batch(1, 300, TIMESTAMP, stamp(base))),
        Err(AppendError::NoSpace)
    );
    assert_eq!(rig.log.segment_count(), 2);
    assert!(
        rig.file_names().iter().all(|name| !name.ends_with(".snapshot")),
        "{:?}",
        rig.file_names()
    );

    rig.world.set_faults(Faults::none());
    rig.run_for_ms(2_000);
    rig.advance_log_start(base.into()).unwrap();
    assert_eq!(rig.log.segment_count(), 1, "it went in the end");

    let log_start = rig.log.log_start_offset();
    let name = rig.segment_names().remove(0);
    rig.kill();
    // The rest of the log is lost too, so only the snapshot knows the producer.
    rig.put_file(&name, Vec::new());

    rig.reopen(Opening { log_start, ..Opening::default() });
    let retry = rig.queue(&producer_batch(1, 300, TIMESTAMP, stamp(base - 1))).outcome;
    assert_matches!(retry, Ok(AppendOutcome::Duplicate { .. }));
}
