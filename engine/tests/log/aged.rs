//! Tests that the cost of a log follows its current work, and not the data that it retains.

use millrace_engine::{LogConfig, Offset, Opening, ReadOutcome, TxnOutcome};
use millrace_world::Rng;

use crate::TIMESTAMP;
use crate::compaction::{compact, compacted, limits, put};
use crate::rig::{Rig, base_offset_of, batch, small_segments};
use crate::transactions::{committed_entries, in_transaction, marker};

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

    // A segment stays for a day after its last append.
    rig.run_for_ms(86_400_001);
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

/// Appends an aborted transaction and a large record, so that each segment gets three of both.
fn append_aborts(rig: &mut Rig, count: i64) {
    for _ in 0..count {
        let producer = rig.log.log_end_offset().0;
        rig.append(&in_transaction(producer, 0)).unwrap();
        rig.append(&marker(producer, 0, TxnOutcome::Aborted)).unwrap();
        put(rig, "key", Some(&"x".repeat(1100)));
    }
    rig.advance_high_watermark();
}

fn restart_cleanly(rig: &mut Rig) {
    let checkpoint = Some(rig.close());
    rig.kill();
    rig.reopen(Opening { is_clean: true, checkpoint, ..Opening::default() });
    rig.listings = 0;
}

#[test]
fn truncation_and_committed_read_of_the_end_cost_the_same_in_a_long_log() {
    let [short, long] = [12, 300].map(|aborts| {
        let mut rig = Rig::new(small_segments());
        append_aborts(&mut rig, aborts);
        restart_cleanly(&mut rig);
        let before = rig.whole_reads;

        let end = 3 * aborts - 12;
        rig.truncate_to(end);
        append_aborts(&mut rig, 1);
        assert_eq!(committed_entries(&mut rig, end - 3, 1 << 20).len(), 2);
        assert_eq!(rig.listings, 0);
        let cost = rig.whole_reads - before;

        assert_eq!(committed_entries(&mut rig, 0, 1 << 20).len() as i64, aborts - 3);
        cost
    });
    assert_eq!(short, long);
}

#[test]
fn committed_read_lists_no_directory_of_a_log_without_aborts() {
    let mut rig = filled(2);
    restart_cleanly(&mut rig);

    rig.skips_aborted = true;
    assert_eq!((rig.read(0, 1), rig.listings), (Ok(vec![0]), 0));
}

#[test]
fn committed_read_of_old_segments_reads_only_the_existing_transaction_indexes() {
    let restart_without_counts = |rig: &mut Rig| {
        let mut checkpoint = rig.close();
        for segment in &mut checkpoint.segments {
            segment.abort_count = 0;
        }
        rig.kill();
        rig.reopen(Opening { is_clean: true, checkpoint: Some(checkpoint), ..Opening::default() });
    };
    let restart_without_checkpoint = |rig: &mut Rig| {
        let recovery_point = Offset(rig.close().written);
        rig.kill();
        rig.reopen(Opening { is_clean: true, recovery_point, ..Opening::default() });
    };
    let histories: [fn(&mut Rig); 5] =
        [|_| {}, restart_cleanly, reopen, restart_without_counts, restart_without_checkpoint];

    for history in histories {
        let mut rig = Rig::new(small_segments());
        for _ in 0..2 {
            append_aborts(&mut rig, 1);
            for _ in 0..60 {
                put(&mut rig, "key", Some(&"x".repeat(1100)));
            }
        }
        history(&mut rig);
        rig.advance_high_watermark();
        rig.run_for_ms(120_000);
        assert_eq!(rig.log.aborted_transactions(), None);

        rig.listings = 0;
        rig.whole_reads = 0;
        rig.skips_aborted = true;
        assert_eq!((rig.read(0, 1), rig.listings), (Ok(vec![0]), 0));
        // The others are the first segment's two indexes, and the last segment's missing file.
        assert!(rig.whole_reads <= 2 + 3, "{}", rig.whole_reads);
        assert_eq!(committed_entries(&mut rig, 0, 1 << 20).len(), 2 * 61);
    }
}

#[test]
fn truncation_of_a_compacted_log_lists_the_directory_only_if_it_reaches_compacted_segments() {
    let mut rig = Rig::new(compacted());
    for key in (0..400).map(|index| index / 2) {
        put(&mut rig, &key.to_string(), Some(&"x".repeat(100)));
    }
    compact(&mut rig).unwrap();
    for _ in 0..100 {
        put(&mut rig, "new", Some(&"x".repeat(100)));
    }
    rig.run_for_ms(120_000);
    let mut expected = rig.read_all(0, 1 << 20);

    for (end, is_listed) in [(450, false), (200, true)] {
        rig.listings = 0;
        rig.truncate_to(end);
        assert_eq!((rig.log.log_end_offset(), rig.listings > 0), (Offset(end), is_listed));

        expected.retain(|offset| *offset < end);
        assert_eq!(rig.read_all(0, 1 << 20), expected);
        reopen(&mut rig);
        assert_eq!(rig.read_all(0, 1 << 20), expected);
    }
}

#[test]
fn truncation_at_any_step_of_a_compaction_leaves_none_of_its_files() {
    for turns in 0..80 {
        let mut rig = Rig::new(compacted());
        for key in (0..100).map(|index| index / 2) {
            put(&mut rig, &key.to_string(), Some(&"x".repeat(100)));
        }
        rig.run_for_ms(120_000);
        assert!(rig.begin_compaction(limits()));
        rig.run_compaction(turns);

        rig.truncate_to(99);
        for suffix in [".cleaned", ".swap"] {
            assert!(rig.names_ending_with(suffix).is_empty(), "{suffix} after {turns} turns");
        }
        let offsets = rig.read_all(0, 1 << 20);
        assert!((1..99).step_by(2).all(|offset| offsets.contains(&offset)), "{turns} turns");
    }
}

#[test]
fn busy_log_frees_the_aborts_of_old_segments() {
    let mut rig = Rig::new(small_segments());
    append_aborts(&mut rig, 60);
    assert_eq!(rig.log.aborted_transactions(), None);

    assert_eq!(committed_entries(&mut rig, 0, 1 << 20).len(), 60);
    assert_eq!(rig.log.aborted_transactions().map(|all| all.len()), Some(60));
}

#[test]
fn truncation_lists_the_directory_if_a_file_at_the_end_is_missing() {
    for suffix in [".snapshot", ".log"] {
        let mut rig = Rig::new(small_segments());
        append_aborts(&mut rig, 12);
        restart_cleanly(&mut rig);
        let base = base_offset_of(rig.segment_names().last().unwrap());
        rig.remove(&format!("{base:020}{suffix}"));

        rig.truncate_to(33);
        rig.run_for_ms(2000);
        rig.advance_high_watermark();

        let end = if suffix == ".log" { base } else { 33 };
        assert!(rig.listings > 0, "{suffix}");
        assert_eq!(rig.log.log_end_offset(), Offset(end), "{suffix}");
        assert_eq!(committed_entries(&mut rig, 0, 1 << 20).len() as i64, end / 3, "{suffix}");
    }
}

#[test]
fn truncations_between_restarts_leave_no_stale_producer_abort_or_snapshot() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let mut rig = Rig::with_seed(seed, small_segments());
        for _ in 0..25 {
            append_aborts(&mut rig, 1 + rng.below(6) as i64);
            match rng.below(6) {
                0 => restart_cleanly(&mut rig),
                1 => reopen(&mut rig),
                2 => rig.run_for_ms(120_000),
                _ => {}
            }

            let aborts = (rig.log.log_end_offset().0 / 3 - rng.below(6) as i64).max(1);
            rig.truncate_to(3 * aborts);
            rig.advance_high_watermark();
            assert_eq!(rig.log.producers().len() as i64, aborts, "seed {seed}");
            let snapshots = rig.names_ending_with(".snapshot");
            assert!(snapshots.iter().all(|name| base_offset_of(name) <= 3 * aborts), "seed {seed}");

            let skipped = rng.below(aborts as u64) as i64;
            let entries = committed_entries(&mut rig, 3 * skipped, 1 << 20);
            assert_eq!(entries.len() as i64, aborts - skipped, "seed {seed}");
        }
    }
}
