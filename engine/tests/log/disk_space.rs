//! Tests logs on a disk that is short of space.

use std::sync::{Arc, mpsc};

use millrace_engine::{
    AppendError, DiskBudget, Eviction, LogConfig, Offset, RebuildRefusal, SpaceLevel, SpaceUse,
};
use millrace_io::ShardId;

use crate::compaction;
use crate::rig::{FIRST_SEGMENT, Rig, batch, small_segments};

const MIB: u64 = 1 << 20;
/// A disk of this size has a headroom of 4 MiB.
const TOTAL: u64 = 64 * MIB;

fn budget(free_bytes: u64) -> Arc<DiskBudget> {
    let budget = DiskBudget::new(4, mpsc::sync_channel(1).0);
    budget.measure(|| Some((TOTAL, free_bytes)));
    Arc::new(budget)
}

fn rig_on(budget: &Arc<DiskBudget>, shard: u16, config: LogConfig) -> Rig {
    let mut rig = Rig::new(config);
    rig.log.set_disk_budget(Arc::clone(budget), ShardId(shard), false);
    rig
}

#[test]
fn queued_batches_of_all_shards_stop_at_the_headroom() {
    let budget = budget(10 * MIB);
    let mut rigs = [0, 1, 2, 3].map(|shard| rig_on(&budget, shard, LogConfig::default()));
    let large = batch(1, 100_000, 0);

    let mut accepted = 0;
    for turn in 0..200 {
        if rigs[turn % 4].queue(&large).outcome.is_ok() {
            accepted += large.bytes.len() as u64;
        }
        if turn == 30 {
            // A measurement does not see the batches, because none is written yet.
            budget.measure(|| Some((TOTAL, 10 * MIB)));
        }
    }
    assert!((6 * MIB..6 * MIB + 200_000).contains(&accepted), "{accepted}");

    drop(rigs);
    budget.measure(|| Some((TOTAL, 10 * MIB)));
    assert!(budget.has_room_for(9 * MIB), "dropped logs leave no claim behind");
}

#[test]
fn writes_that_overlap_a_measurement_do_not_stop_producers() {
    let budget = budget(14 * MIB);
    let mut rig = rig_on(&budget, 0, LogConfig::default());

    budget.measure(|| {
        budget.record_written(ShardId(1), 6 * MIB);
        Some((TOTAL, 8 * MIB))
    });

    assert!(rig.append(&batch(1, 10, 0)).is_ok());
}

#[test]
fn a_second_measurement_stops_producers_if_their_queued_batches_no_longer_fit() {
    let budget = budget(20 * MIB);
    let mut rig = rig_on(&budget, 0, LogConfig::default());
    let large = batch(1, 100_000, 0);
    for _ in 0..60 {
        assert!(rig.queue(&large).outcome.is_ok());
    }

    // Another file has taken the space.
    budget.measure(|| Some((TOTAL, 8 * MIB)));
    budget.measure(|| Some((TOTAL, 8 * MIB)));

    assert_eq!(rig.queue(&large).outcome, Err(AppendError::NoSpace));
}

#[test]
fn the_headroom_is_open_to_internal_logs_and_half_of_it_to_followers() {
    for (free_bytes, admits_follower) in [(3 * MIB, true), (2 * MIB, false)] {
        let budget = budget(free_bytes);
        let mut rig = rig_on(&budget, 0, LogConfig::default());
        let record = batch(1, 10, 0);

        assert_eq!(rig.append(&record), Err(AppendError::NoSpace));
        assert_eq!(rig.replicate(&record).is_ok(), admits_follower);
        rig.log.set_disk_budget(budget, ShardId(0), true);
        assert!(rig.append(&record).is_ok());
    }
}

#[test]
fn a_huge_disk_with_a_gigabyte_and_a_disk_without_a_size_are_not_short_of_space() {
    for space in [Some((100 << 40, 1 << 30)), Some((0, 0)), None] {
        let budget = budget(0);
        budget.measure(|| space);

        assert_eq!(budget.usage().level, SpaceLevel::Ample);
        assert!(rig_on(&budget, 0, LogConfig::default()).append(&batch(1, 10, 0)).is_ok());
    }
}

#[test]
fn a_fixed_reserve_outlasts_idleness() {
    let mut rig = Rig::new(LogConfig { reserve_bytes: 64 << 10, ..LogConfig::default() });
    rig.append(&batch(1, 10, 0)).unwrap();
    rig.run_for_ms(120_000);

    rig.limit_free_space(0);
    assert_eq!(rig.append(&batch(1, 30_000, 0)), Ok(Offset(1)));
}

#[test]
fn a_trimmed_active_segment_is_removed_from_a_disk_without_a_free_byte() {
    let mut rig =
        Rig::new(LogConfig { retention_ms: None, file_delete_delay_ms: 0, ..LogConfig::default() });
    rig.limit_free_space(100_000);
    while rig.append(&batch(1, 10_000, 0)).is_ok() {}
    let end = rig.log.log_end_offset();
    rig.advance_high_watermark();

    rig.advance_log_start(end.0).unwrap();
    rig.enforce_retention();
    assert_eq!(rig.segment_names(), [format!("{:020}.log", end.0)]);
}

#[test]
fn the_minimum_age_counts_from_the_write_and_not_from_the_timestamp() {
    let mut rig = Rig::new(LogConfig { retention_min_ms: Some(60_000), ..small_segments() });
    rig.append(&batch(1, 10, 0)).unwrap();
    rig.advance_high_watermark();
    assert_eq!(rig.log.evict(rig.world.now(), Offset(1), &mut rig.ops), 0);

    rig.run_for_ms(61_000);
    let usage = rig.log.sample_segment_usage(rig.world.now(), u64::MAX);
    assert_eq!(usage[0].eviction, Some(Eviction::Delete));
    assert!(rig.log.evict(rig.world.now(), Offset(1), &mut rig.ops) > 0);
    assert_eq!(rig.log.log_start_offset(), Offset(1));
}

#[test]
fn rebuilds_are_admitted_a_few_at_a_time_and_only_if_they_fit() {
    let budget = budget(30 * MIB);
    assert_eq!(budget.begin_rebuild(23 * MIB).err(), Some(RebuildRefusal::NoSpace));

    let first = budget.begin_rebuild(12 * MIB).unwrap();
    assert_eq!(budget.begin_rebuild(12 * MIB).err(), Some(RebuildRefusal::Busy));
    let small: Vec<_> = (0..9).filter_map(|_| budget.begin_rebuild(1).ok()).collect();
    assert_eq!(small.len(), 3);

    drop(first);
    assert!(budget.begin_rebuild(12 * MIB).is_ok());
}

#[test]
fn jobs_that_add_data_share_one_budget_and_give_way_to_producers() {
    let budget = budget(30 * MIB);
    let reserve = |mib| budget.reserve(ShardId(0), SpaceUse::Growth, mib * MIB);
    let mut first = reserve(12).unwrap();
    assert_eq!(reserve(12).unwrap_err().available_bytes, 10 * MIB);
    assert_eq!(budget.begin_rebuild(12 * MIB).err(), Some(RebuildRefusal::NoSpace));

    first.record_written(10 * MIB);
    assert!(first.check(12 * MIB).is_ok() && first.check(13 * MIB).is_err());
    budget.measure(|| Some((TOTAL, 9 * MIB)));
    assert!(first.check(2 * MIB).is_err(), "producers have taken the space");

    drop(first);
    assert!(reserve(1).is_ok());
}

#[test]
fn work_that_frees_space_runs_on_any_disk_and_leaves_producers_theirs() {
    for (free_bytes, temporary_bytes) in
        [(30 * MIB, 15 * MIB), (6 * MIB, 3 * MIB), (3 * MIB, 2 * MIB), (MIB, 0)]
    {
        let budget = budget(free_bytes);
        let level = budget.usage().level;
        let _all = budget.reserve(ShardId(0), SpaceUse::Growth, budget.usage().growth_bytes_max());

        let mut job = budget.reserve(ShardId(1), SpaceUse::Temporary, 1 << 40).unwrap();
        assert!(job.check(temporary_bytes).is_ok() && job.check(temporary_bytes + 1).is_err());
        job.record_written(temporary_bytes);

        budget.measure(|| Some((TOTAL, free_bytes - temporary_bytes)));
        assert_eq!(budget.usage().level, level);
        let outcome = rig_on(&budget, 2, LogConfig::default()).append(&batch(1, 10, 0));
        assert_eq!(outcome.is_ok(), level != SpaceLevel::Full);
    }
}

/// Returns a compacted log whose first segment has distinct keys, and whose next ones have few.
fn log_with_live_start(budget: &Arc<DiskBudget>) -> Rig {
    let mut rig = rig_on(budget, 0, compaction::compacted());
    for key in 0.. {
        if rig.segment_names().len() > 1 {
            break;
        }
        compaction::put(&mut rig, &format!("live-{key}"), Some("some value"));
    }
    compaction::overwrite_keys(&mut rig, 100);
    rig
}

#[test]
fn compaction_does_not_write_a_segment_from_which_it_removes_nothing() {
    let mut rig = log_with_live_start(&budget(TOTAL));
    let first_bytes = rig.file(FIRST_SEGMENT).len() as u64;

    let report = compaction::compact(&mut rig).unwrap();
    assert!(report.removed_records > 70 && report.bytes_written < first_bytes / 2, "{report:?}");
}

#[test]
fn segment_whose_output_does_not_fit_is_compacted_after_the_others() {
    let budget = budget(TOTAL);
    let mut rig = log_with_live_start(&budget);
    compaction::put(&mut rig, "live-3", None);
    compaction::overwrite_keys(&mut rig, 50);
    let first = rig.file(FIRST_SEGMENT);
    let bytes = rig.log.size_bytes();

    // Temporary files may take 1,000 bytes, which is half of a segment.
    let headroom_bytes = rig.log.disk_usage().headroom_bytes();
    budget.measure(|| Some((TOTAL, headroom_bytes / 4 + 1_000)));
    assert!(rig.begin_compaction(compaction::limits()));
    while rig.log.size_bytes() > bytes / 2 {
        rig.settle();
        assert!(rig.file(FIRST_SEGMENT) == first && rig.log.is_compacting());
        rig.advance_compaction();
    }

    rig.run_compaction(10_000);
    let entries = compaction::contents(&mut rig);
    let values: Vec<_> =
        entries.iter().filter(|entry| entry.key == "live-3").map(|entry| &entry.value).collect();
    assert_eq!(values, [&None]);
}
