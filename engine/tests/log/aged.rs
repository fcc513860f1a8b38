//! Tests that the cost of a log follows its current work, and not the data that it retains.

use millrace_engine::{LogConfig, Offset, Opening, ReadOutcome, TxnOutcome};

use crate::TIMESTAMP;
use crate::compaction::{compact, compacted, put};
use crate::rig::{Rig, base_offset_of, batch, small_segments};
use crate::transactions::{in_transaction, marker};

/// The entries of a segment's offset index take 32 kB, and those of its time index 48 kB.
const SEGMENT_BATCHES: i64 = 4000;

fn large_indexes() -> LogConfig {
    let segment_bytes = batch(1, 1, 0).header.bytes_total() as u32 * 4000;
    LogConfig { segment_bytes, index_interval_bytes: 0, ..LogConfig::default() }
}

/// The times grow unevenly, so that interpolation alone does not find them.
const fn time_of(offset: i64) -> i64 {
    TIMESTAMP - 1_000_000_000 + offset + offset / 3900 * 10_000_000
}

/// Appends batches of one record in groups of 500.
fn fill(rig: &mut Rig, batches: i64) {
    for _ in 0..batches / 500 {
        for _ in 0..500 {
            let batch = batch(1, 1, time_of(rig.log.log_end_offset().0));
            rig.log.append(rig.world.now(), &batch, 0).unwrap();
        }
        rig.settle();
    }
    rig.advance_high_watermark();
    rig.events.clear();
}

fn filled(segments: i64) -> Rig {
    let mut rig = Rig::new(large_indexes());
    fill(&mut rig, segments * SEGMENT_BATCHES);
    assert_eq!(rig.log.segment_count() as i64, segments);
    rig
}

/// Opens the log without a checkpoint, so that the segments' timestamps are unknown.
fn reopen(rig: &mut Rig) {
    let recovery_point = rig.log.log_end_offset();
    rig.kill();
    rig.reopen(Opening { recovery_point, ..Opening::default() });
    rig.advance_high_watermark();
    rig.read_bytes = 0;
}

#[test]
fn busy_log_keeps_neither_large_indexes_nor_the_files_of_sealed_segments() {
    let mut rig = filled(2);
    let before = rig.log.memory_bytes();

    fill(&mut rig, 8 * SEGMENT_BATCHES);
    assert!(rig.log.memory_bytes() < before + 8 * 300, "{before}, {}", rig.log.memory_bytes());
    assert!(rig.log.open_file_count() <= 2);
}

#[test]
fn busy_log_closes_the_segments_that_readers_have_left() {
    let mut rig = Rig::new(small_segments());
    fill(&mut rig, 3000);

    assert_eq!(rig.read_all(0, 1000).len(), 3000);
    assert!(rig.log.open_file_count() <= 9, "{}", rig.log.open_file_count());

    for name in rig.segment_names() {
        rig.read(base_offset_of(&name), 1).unwrap();
    }
    for _ in 0..11 {
        rig.append(&batch(1, 1, time_of(3000))).unwrap();
        rig.run_for_ms(1000);
    }
    assert_eq!(rig.log.open_file_count(), 1);
}

#[test]
fn read_costs_the_same_with_any_number_of_readers() {
    let mut rig = filled(13);
    let costs = [1, 12].map(|readers| {
        let read_round = |rig: &mut Rig, relative| {
            for offset in (0..readers).map(|reader| reader * SEGMENT_BATCHES + relative) {
                assert_eq!(rig.read(offset, 1), Ok(vec![offset]));
            }
        };
        read_round(&mut rig, 1);

        rig.opens = 0;
        rig.read_bytes = 0;
        read_round(&mut rig, 2000);
        (rig.opens, rig.read_bytes as i64 / readers)
    });

    // A read takes one window of 258 index entries, and 8 KiB of batch headers.
    assert_eq!(costs, [(0, 258 * 8 + 8192); 2]);
}

#[test]
fn offsets_limits_and_timestamps_are_found_in_index_files() {
    let mut rig = filled(2);
    for offset in (0..8000).step_by(127).chain([1, 3899, 3900, 3999, 4000, 4001, 7999]) {
        rig.read_bytes = 0;
        assert_eq!(rig.find_timestamp(time_of(offset)), Some((offset, time_of(offset))));
        assert!(rig.read_bytes < 40_000, "{} bytes for {offset}", rig.read_bytes);

        assert_eq!(rig.read_below(offset, offset + 1, 1 << 20), [offset]);
    }

    // The read does not scan the 270 kB up to its limit.
    rig.read_bytes = 0;
    assert_eq!(rig.read_below(5, 3990, 1), [5]);
    assert!(rig.read_bytes < 24_000, "{}", rig.read_bytes);
}

#[test]
fn retention_reads_only_the_end_of_each_time_index() {
    let mut rig = filled(4);
    reopen(&mut rig);

    let retention_ms = Some(rig.world.now().wall.0.abs_diff(time_of(10_000) + 5_000_000));
    rig.log.update_config(LogConfig { retention_ms, ..large_indexes() }.into());
    rig.enforce_retention();
    assert_eq!((rig.log.log_start_offset(), rig.read_bytes), (Offset(8000), 3 * 257 * 12));
    assert_eq!(rig.find_max_timestamp(), Some((15_999, time_of(15_999))));
}

#[test]
fn large_index_is_rebuilt_if_a_lookup_finds_it_invalid() {
    let mut rig = filled(2);
    for name in ["00000000000000000000.index", "00000000000000000000.timeindex"] {
        let intact = rig.file(name);
        let length = intact.len();
        for content in [None, Some(intact[..240].to_vec()), Some(vec![0; length])] {
            reopen(&mut rig);
            match content {
                Some(content) => rig.put_file(name, content),
                None => rig.remove(name),
            }

            assert_eq!(rig.find_timestamp(time_of(2000)), Some((2000, time_of(2000))));
            assert!(rig.file(name) == intact, "{name} differs");
            assert!(rig.log.memory_bytes() < 16_000, "{}", rig.log.memory_bytes());
        }
    }
}

#[test]
fn upload_finds_its_position_in_the_index_file() {
    let mut rig = filled(2);
    let source = (0..5).find_map(|_| {
        rig.settle();
        rig.log.upload_source(rig.world.now(), Offset(2000), Offset(4000), &mut rig.ops)
    });

    let source = source.unwrap();
    assert_eq!((source.position, rig.read_bytes), (source.length / 2, 258 * 8));
}

#[test]
fn committed_read_of_a_large_segment_lists_only_the_aborts_in_its_range() {
    let mut rig = Rig::new(large_indexes());
    for producer in 1..=9 {
        rig.append(&in_transaction(producer, 0)).unwrap();
        rig.append(&marker(producer, 0, TxnOutcome::Aborted)).unwrap();
        fill(&mut rig, 500);
    }

    rig.skips_aborted = true;
    let ReadOutcome::Ready(plan) = rig.read_plan(500, 2000) else { panic!("the read has failed") };
    assert_eq!(plan.aborted.len(), 1);
}

#[test]
fn compaction_keeps_no_file_of_its_output() {
    let mut rig = Rig::new(compacted());
    for key in (0..400).map(|index| index / 2) {
        put(&mut rig, &key.to_string(), Some(&"x".repeat(100)));
    }

    compact(&mut rig).unwrap();
    assert!(rig.log.segment_count() > 10);
    assert_eq!(rig.log.open_file_count(), 1);
}
