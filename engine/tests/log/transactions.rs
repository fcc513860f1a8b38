//! Tests of transactions in a log: what consumers read, and what survives a crash at any point.
//!
//! `kafka/` holds a partition from a clean shutdown of Apache Kafka 4.3.1, and the records that its
//! `read_committed` consumer received. It has seven segments with interleaved transactions of two
//! producers. Some are committed, some are aborted, and one is still open at offset 56.

use millrace_engine::{
    AppendError, BatchBuilder, BatchFlags, BatchIter, BatchSpec, Durability, EndTxn, LogConfig,
    LogEvent, Offset, Opening, Origin, ProducerId, ProducerStamp, ReadOutcome, TxnOutcome,
    ValidatedBatch, ValidationRules, end_txn_batch, validate,
};
use millrace_io::WallMs;
use millrace_world::Faults;

use super::TIMESTAMP;
use super::compaction::{Entry, entry_of};
use super::external_changes::{ProcessEnd, end_process};
use super::rig::{QueuedAppend, Rig, small_segments};

macro_rules! files {
    ($($name:literal)*) => {
        &[$(($name, include_bytes!(concat!("kafka/", $name)))),*]
    };
}

/// Kafka's files, without the offset and time indexes, which are rebuilt.
const KAFKA: &[(&str, &[u8])] = files! {
    "00000000000000000000.log" "00000000000000000001.log" "00000000000000000004.log"
    "00000000000000000018.log" "00000000000000000036.log" "00000000000000000053.log"
    "00000000000000000056.log" "00000000000000000004.txnindex" "00000000000000000018.txnindex"
    "00000000000000000036.txnindex" "00000000000000000053.txnindex"
    "00000000000000000001.snapshot" "00000000000000000004.snapshot"
    "00000000000000000018.snapshot" "00000000000000000036.snapshot"
    "00000000000000000053.snapshot" "00000000000000000056.snapshot"
    "00000000000000000060.snapshot"
};

/// Returns the offset and key of each record that Kafka's consumer received.
fn read_by_kafka() -> Vec<(i64, String)> {
    let text = include_str!("kafka/committed.txt");
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    let records = lines.filter_map(|(offset, key)| Some((offset.parse().ok()?, key.to_owned())));
    records.collect()
}

/// Opens a log on those of Kafka's files that `kept` selects.
fn open_kafka_log(opening: Opening, kept: impl Fn(&str) -> bool) -> Rig {
    let mut rig = Rig::new(LogConfig { index_interval_bytes: 128, ..LogConfig::default() });
    rig.kill();
    for name in rig.file_names() {
        rig.remove(&name);
    }

    for (name, content) in KAFKA.iter().filter(|(name, _)| kept(name)) {
        rig.write_whole(name, content.to_vec());
    }

    rig.reopen(opening);
    rig.advance_high_watermark();
    rig
}

fn clean() -> Opening {
    Opening { is_clean: true, ..Opening::default() }
}

/// Reads like a `read_committed` consumer: below the last stable offset, skipping a producer's
/// batches from the start of an aborted transaction to its marker.
pub(crate) fn committed_entries(rig: &mut Rig, start: i64, bytes_max: u32) -> Vec<Entry> {
    rig.skips_aborted = true;
    let stable = rig.log.last_stable_offset();
    let mut next = start;
    let mut entries = Vec::new();

    while Offset(next) < stable {
        let plan = match rig.read_plan_below(next, stable, bytes_max) {
            ReadOutcome::Ready(plan) => plan,
            // Compaction left nothing up to there.
            ReadOutcome::Empty => break,
            other => panic!("reading {next}: {other:?}"),
        };

        let mut aborted = plan.aborted.clone();
        aborted.sort_by_key(|txn| txn.first_offset);
        let mut aborted = aborted.into_iter().peekable();
        let mut aborted_producers = std::collections::BTreeSet::new();

        let bytes = rig.fetch(&plan);
        for batch in BatchIter::new(&bytes) {
            let header = batch.header;
            while let Some(txn) = aborted.next_if(|txn| txn.first_offset <= header.last_offset()) {
                aborted_producers.insert(txn.producer_id);
            }
            assert!(header.base_offset < stable, "undecided records are not served");
            let was_read = header.next_offset() <= Offset(next);
            next = next.max(header.next_offset().0);

            if header.is_control() {
                aborted_producers.remove(&header.producer_id);
            } else if !was_read && !aborted_producers.contains(&header.producer_id) {
                let open = millrace_engine::OpenBatch::open(&batch, 1 << 20).unwrap();
                let records = open.records().map(|record| entry_of(&record.unwrap()));
                entries.extend(records.filter(|entry| entry.offset >= start));
            }
        }
    }
    entries
}

/// Like `committed_entries`, but returns only offsets and keys.
fn committed_from(rig: &mut Rig, start: i64, bytes_max: u32) -> Vec<(i64, String)> {
    let entries = committed_entries(rig, start, bytes_max).into_iter();
    entries.map(|entry| (entry.offset, entry.key)).collect()
}

/// Checks that committed reads of Kafka's log return what Kafka did, from every start offset. The
/// log has 60 offsets and 24 visible records, and a transaction is open at offset 56.
fn check_against_kafka(rig: &mut Rig) {
    assert_eq!(rig.log.last_stable_offset(), Offset(56));
    assert_eq!(rig.log.high_watermark(), Offset(60));
    let expected = read_by_kafka();
    assert_eq!(expected.len(), 24);

    for start in 0..=56 {
        let expected: Vec<_> =
            expected.iter().filter(|(offset, _)| *offset >= start).cloned().collect();
        for bytes_max in [1, 300, 1 << 20] {
            assert_eq!(committed_from(rig, start, bytes_max), expected, "{start}, {bytes_max}");
        }
    }
}

#[test]
fn committed_reads_of_a_kafka_log_match_kafkas() {
    check_against_kafka(&mut open_kafka_log(clean(), |_| true));
}

#[test]
fn after_a_crash_the_transaction_index_is_built_from_the_log() {
    let is_log = |name: &str| name.ends_with(".log");
    let mut rig = open_kafka_log(Opening::default(), is_log);
    check_against_kafka(&mut rig);

    let indexes = KAFKA.iter().filter(|(name, _)| name.ends_with(".txnindex"));
    for (name, content) in indexes {
        assert_eq!(rig.file(name), *content, "{name}");
    }
    let count = rig.file_names().iter().filter(|name| name.ends_with(".txnindex")).count();
    assert_eq!(count, 4, "segments without aborted transactions have no file");
}

/// Builds a transactional batch with one record, whose key is `{producer}-{sequence}`.
pub(crate) fn in_transaction(producer: i64, sequence: i32) -> ValidatedBatch {
    transactional_batch(producer, sequence, &format!("{producer}-{sequence}"), Some(&[7; 300]))
}

pub(crate) fn transactional_batch(
    producer: i64,
    sequence: i32,
    key: &str,
    value: Option<&[u8]>,
) -> ValidatedBatch {
    let mut builder = BatchBuilder::new(BatchSpec {
        flags: BatchFlags { transactional: true, ..BatchFlags::default() },
        producer: ProducerStamp { id: ProducerId(producer), epoch: 0, base_sequence: sequence },
        ..BatchSpec::default()
    });
    builder.append(TIMESTAMP, Some(key.as_bytes()), value, &[]);

    let bytes = builder.build().unwrap();
    let rules = ValidationRules::default();
    validate(&bytes, Origin::Client { produce_version: 11 }, &rules, WallMs(TIMESTAMP)).unwrap()
}

pub(crate) fn marker(producer: i64, epoch: i16, outcome: TxnOutcome) -> ValidatedBatch {
    let stamp = ProducerStamp { id: ProducerId(producer), epoch, base_sequence: -1 };
    let bytes =
        end_txn_batch(stamp, EndTxn { outcome, coordinator_epoch: 0, timestamp: TIMESTAMP });
    validate(&bytes, Origin::Coordinator, &ValidationRules::default(), WallMs(TIMESTAMP)).unwrap()
}

/// Opens a log whose index is only on disk, and in which producer 99 has an open transaction.
fn log_with_unloaded_index() -> Rig {
    let mut rig = open_kafka_log(clean(), |_| true);
    let checkpoint = rig.close();
    rig.kill();
    rig.reopen(Opening { checkpoint: Some(checkpoint), ..clean() });
    // This append opens the segment, but does not load the index.
    assert_eq!(rig.append(&in_transaction(99, 0)), Ok(Offset(60)));
    rig
}

#[test]
fn closing_log_fails_if_an_abort_waits_for_an_unreadable_index() {
    let mut rig = log_with_unloaded_index();
    rig.world.set_faults(Faults { read_error: 1000, ..Faults::none() });

    let QueuedAppend { ticket, .. } = rig.queue(&marker(99, 0, TxnOutcome::Aborted));
    rig.log.close(rig.world.now(), &mut rig.ops);
    rig.settle();

    assert_eq!(rig.append_result(ticket), Err(AppendError::Failed));
    assert!(rig.has_event(|event| matches!(event, LogEvent::Fatal { .. })));
}

#[test]
fn abort_fails_while_the_index_cannot_be_loaded_for_lack_of_descriptors() {
    let mut rig = log_with_unloaded_index();
    let abort = marker(99, 0, TxnOutcome::Aborted);

    rig.world.set_faults(Faults { open_exhausted: 1000, ..Faults::none() });
    assert_eq!(rig.append(&abort), Err(AppendError::NoSpace));
    assert!(rig.has_event(|event| {
        matches!(event, LogEvent::Exhausted { action: "reading a .txnindex", .. })
    }));

    rig.world.set_faults(Faults::none());
    rig.run_for_ms(2_000);
    assert_eq!(rig.append(&abort), Ok(Offset(61)));
    assert_eq!(rig.file("00000000000000000056.txnindex").len(), 34, "the index has one entry");
    assert_eq!(committed_from(&mut rig, 0, 1 << 20), read_by_kafka());
}

#[test]
fn abort_of_an_open_transaction_unblocks_readers_across_restarts() {
    let mut rig = open_kafka_log(clean(), |_| true);
    let open = rig.log.producers().iter().find(|(_, entry)| entry.txn_first_offset.is_some());
    let (producer_id, epoch) = open.map(|(id, entry)| (id, entry.epoch)).unwrap();

    let abort = marker(producer_id.0, epoch + 1, TxnOutcome::Aborted);
    assert_eq!(rig.append(&abort), Ok(Offset(60)));
    assert_eq!(rig.log.last_stable_offset(), Offset(61));

    let mut expected = read_by_kafka();
    // The open transaction had hidden these two records.
    expected.extend([(57, "behind-8".to_owned()), (59, "last-8".to_owned())]);
    let committed: Vec<_> = committed_from(&mut rig, 0, 1 << 20);
    assert_eq!(committed, expected);

    // Kafka's entry holds a version, the producer, and the first, last and last stable offset.
    let entry = |fields: [i64; 4]| {
        let fields = fields.iter().flat_map(|field| field.to_be_bytes());
        [0, 0].into_iter().chain(fields).collect::<Vec<u8>>()
    };
    let stored = rig.file("00000000000000000056.txnindex");
    assert_eq!(stored, entry([producer_id.0, 56, 60, 61]));

    let checkpoint = rig.close();
    rig.kill();
    rig.reopen(Opening { checkpoint: Some(checkpoint), ..clean() });
    assert_eq!(committed_from(&mut rig, 0, 300), committed, "after a clean stop");

    rig.kill();
    rig.reopen(Opening::default());
    rig.advance_high_watermark();
    assert_eq!(committed_from(&mut rig, 0, 300), committed, "after a kill");

    rig.advance_log_start(20).unwrap();
    rig.kill();
    rig.reopen(Opening { log_start: Offset(20), ..Opening::default() });
    rig.advance_high_watermark();
    let remaining: Vec<_> = committed.iter().filter(|(offset, _)| *offset >= 20).cloned().collect();
    assert_eq!(committed_from(&mut rig, 20, 300), remaining, "after records were deleted");
}

// An entry stored after its marker could be lost by a kill in between, because a checkpoint may
// already cover that offset.
#[test]
fn kill_or_a_power_loss_at_any_step_loses_no_aborted_transaction() {
    for loses_power in [false, true] {
        for steps in 0.. {
            let config = LogConfig { durability: Durability::GroupCommit, ..small_segments() };
            let mut rig = Rig::new(config);
            rig.append(&in_transaction(1, 0)).unwrap();
            rig.append(&in_transaction(2, 0)).unwrap();
            rig.append(&marker(1, 0, TxnOutcome::Aborted)).unwrap();

            let QueuedAppend { ticket, outcome } = rig.queue(&marker(2, 0, TxnOutcome::Aborted));
            outcome.unwrap();
            let mut is_idle = false;
            for _ in 0..steps {
                is_idle = !rig.run_turn();
            }

            let checkpoint = rig.log.checkpoint();
            let acknowledged = rig.has_event(|event| match event {
                LogEvent::Appended { ticket: reported, .. } => *reported == ticket,
                _ => false,
            });
            if loses_power {
                rig.lose_power();
            } else {
                rig.kill();
            }

            let is_same_boot = !loses_power;
            rig.reopen(Opening {
                checkpoint: Some(checkpoint),
                is_same_boot,
                ..Opening::default()
            });
            rig.advance_high_watermark();
            let end = rig.log.log_end_offset();
            assert!(!acknowledged || end == Offset(4), "step {steps}");
            // If the marker was lost, the transaction of producer 2 is still open from offset 1.
            let stable = if end == Offset(4) { 4 } else { 1 };
            assert_eq!(rig.log.last_stable_offset(), Offset(stable), "step {steps}");

            // The offset of a lost marker is reused by a committed record.
            rig.append(&in_transaction(3, 0)).unwrap();
            rig.append(&marker(3, 0, TxnOutcome::Committed)).unwrap();
            if end < Offset(4) {
                rig.append(&marker(2, 0, TxnOutcome::Committed)).unwrap();
            }

            let checkpoint = rig.close();
            rig.kill();
            rig.reopen(Opening { checkpoint: Some(checkpoint), ..clean() });
            let keys: Vec<_> =
                committed_from(&mut rig, 0, 1 << 20).into_iter().map(|(_, key)| key).collect();
            let expected: &[&str] = if end == Offset(4) { &["3-0"] } else { &["2-0", "3-0"] };
            assert_eq!(keys, expected, "step {steps}, power lost: {loses_power}");

            if is_idle {
                break;
            }
        }
    }
}

#[test]
fn marker_rejected_by_a_full_disk_leaves_the_transaction_open_for_a_retry() {
    let mut rig = Rig::new(small_segments());
    rig.append(&in_transaction(1, 0)).unwrap();

    let used = rig.world.disk().files().iter().map(|(_, bytes)| bytes).sum();
    rig.world.set_faults(Faults { disk_bytes_max: used, ..Faults::none() });
    rig.append(&marker(1, 0, TxnOutcome::Aborted)).unwrap_err();
    assert_eq!(rig.log.last_stable_offset(), Offset(0));

    rig.world.set_faults(Faults::none());
    rig.run_for_ms(3_000);
    rig.append(&marker(1, 0, TxnOutcome::Aborted)).unwrap();
    assert_eq!(rig.log.last_stable_offset(), Offset(2));
    assert_eq!(committed_from(&mut rig, 0, 1 << 20), []);
}

#[test]
fn queued_batches_do_not_change_the_producer_state_in_a_checkpoint() {
    let mut rig = Rig::new(LogConfig::default());
    for batch in [in_transaction(1, 0), in_transaction(2, 0), marker(3, 0, TxnOutcome::Aborted)] {
        rig.append(&batch).expect("appended");
    }
    let before = rig.log.checkpoint().producers;

    // The queue gets more batches than are tracked, a new producer, and epoch-bumping markers with
    // and without a transaction.
    let batches = (1..7).map(|sequence| in_transaction(1, sequence)).chain([in_transaction(4, 0)]);
    for batch in batches.chain([2, 3].map(|id| marker(id, 1, TxnOutcome::Aborted))) {
        rig.queue(&batch).outcome.expect("queued");
        assert_eq!(rig.log.checkpoint().producers, before);
    }
}

#[test]
fn lost_transaction_indexes_are_rebuilt_before_a_committed_read() {
    // With `None`, the files are lost while the log keeps running.
    for end in [Some(ProcessEnd::Stopped), Some(ProcessEnd::Killed), None] {
        let mut rig = open_kafka_log(clean(), |_| true);
        check_against_kafka(&mut rig);
        // An idle log unloads the index, and keeps only the number of entries in each file.
        rig.run_for_ms(200_000);
        let opening = end.map(|end| end_process(&mut rig, end));

        let names = ["00000000000000000018.txnindex", "00000000000000000036.txnindex"];
        let lengths = names.map(|name| rig.file(name).len());
        rig.remove(names[0]);
        rig.write_whole(names[1], Vec::new());
        if let Some(opening) = opening {
            rig.reopen(opening);
            rig.advance_high_watermark();
        }

        check_against_kafka(&mut rig);
        assert_eq!(names.map(|name| rig.file(name).len()), lengths, "{end:?}");
    }
}

#[test]
fn corrupt_transaction_index_is_rebuilt_although_its_entries_were_never_counted() {
    let name = "00000000000000000018.txnindex";
    for end in [ProcessEnd::Stopped, ProcessEnd::Killed] {
        let mut rig = open_kafka_log(clean(), |_| true);
        let mut opening = end_process(&mut rig, end);
        // Kafka's checkpoints and those of earlier versions have no counts.
        for segment in &mut opening.checkpoint.as_mut().unwrap().segments {
            segment.abort_count = 0;
        }
        let length = rig.file(name).len();
        rig.write_whole(name, vec![0xff; length + 1]);

        rig.reopen(opening);
        rig.advance_high_watermark();
        check_against_kafka(&mut rig);
        assert_eq!(rig.file(name).len(), length, "{end:?}");
        assert!(!rig.has_event(|event| matches!(event, LogEvent::Corrupt { .. })), "{end:?}");
    }
}
