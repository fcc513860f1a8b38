//! Tiered storage: a few seeds, and scripts for the bugs that other systems have published.
//! `kafka#N` is a pull request of Apache Kafka, and `Aiven N` an issue of Aiven's plug-in.

use millrace_engine::BatchIter;
use millrace_net::ErrorCode;
use millrace_requests as requests;
use millrace_sim::cluster::tier::{
    COMPACTED, Checked, READ_COMMITTED, READ_UNCOMMITTED, Run, TIERED, play,
};
use millrace_sim::consumer::{
    EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST_TIERED, MAX_TIMESTAMP,
};
use millrace_tier::format::{LOG, Manifest, ObjectId};

/// The time at which the simulation begins.
pub(crate) const NOW_MS: i64 = 1_767_225_600_000;

pub(crate) fn started(nodes: usize) -> Checked<Run> {
    let seed = 0;
    let is_traced = false;
    let mut run = Run::new(seed, nodes, is_traced);
    run.begin(nodes).map(|()| run)
}

/// Returns a cluster whose log is mostly in the tier.
pub(crate) fn filled(nodes: usize) -> Checked<Run> {
    let mut run = started(nodes)?;
    run.produce(60)?;
    run.settle().map(|()| run)
}

pub(crate) fn manifest(run: &Run) -> Manifest {
    run.manifest().expect("something is uploaded").clone()
}

pub(crate) fn set_store_down(run: &Run) {
    run.store.lock().faults.unavailable = 1_000;
}

/// Returns the error code of a fetch from the tiered topic's leader.
pub(crate) fn error_at(run: &mut Run, offset: i64) -> Checked<Option<ErrorCode>> {
    let data = run.fetch(run.leader(TIERED), &[(TIERED, offset)], 1 << 20, READ_UNCOMMITTED)?;
    Ok(ErrorCode::from_code(data[0].error_code))
}

#[test]
fn first_backup_of_a_log_that_a_power_loss_has_emptied_leaves_no_orphans() {
    assert_eq!(play(1_799_097_107_416_690, None).violation, None);
}

#[test]
fn the_invariants_hold_for_some_seeds() {
    // The last five have a late upload after a restore, a stale recovery point, a failed snapshot, a
    // missing topic id and a backup after an interrupted compaction.
    for seed in (0..20).chain([2377, 2400, 7564, 9233, 42_019_132]) {
        assert_eq!(
            play(seed, None).violation,
            None,
            "millrace-sim --tier --seeds 1 --start {seed}"
        );
    }
}

/// kafka#22738 and kafka#16681, which counted local copies and failed uploads.
#[test]
fn size_retention_counts_no_byte_twice() -> Checked {
    let mut run = filled(3)?;
    // The limit has room for the next 12 batches, unless some bytes are counted twice.
    let limit = (manifest(&run).size().1 + 3_000).to_string();
    run.configure(&[("retention.bytes", &limit), ("local.retention.bytes", "-2")])?;

    run.store.lock().faults.lost_response = 600;
    run.produce(12)?;
    run.kill(run.leader(TIERED))?;
    run.pass(5_000)?;
    run.configure(&[("local.retention.bytes", "300")])?;
    run.settle()?;

    assert_eq!(run.list_offset(TIERED, EARLIEST)?, 0);
    Ok(())
}

/// kafka#15817, kafka#14004 and Aiven 562. Redpanda's #9920: ListOffsets then still responds.
#[test]
fn retention_frees_everything_after_replicas_have_rolled_differently() -> Checked {
    let mut run = filled(3)?;
    for node in [1, 2, 1] {
        run.wipe(node)?;
        run.produce(10)?;
        run.settle()?;
    }

    let end = run.end();
    run.allow_deletion(end);
    run.configure(&[("retention.ms", "1")])?;
    run.settle()?;

    assert_eq!(manifest(&run).size(), (0, 0));
    assert!(run.logs().all(|log| log.size_bytes() == 0));
    for (timestamp, offset) in [
        (EARLIEST, end),
        (EARLIEST_LOCAL, end),
        (LATEST_TIERED, -1),
        (EARLIEST_PENDING_UPLOAD, end),
        (0, -1),
    ] {
        assert_eq!(run.list_offset(TIERED, timestamp)?, offset, "{timestamp}");
    }
    Ok(())
}

/// kafka#14349 and kafka#15141.
#[test]
fn a_fetch_that_races_a_deletion_gets_records_or_the_new_start() -> Checked {
    let mut run = filled(1)?;
    run.store.lock().faults.latency_ms_max = 200;

    for offset in (5..50).step_by(5) {
        run.read(offset - 1)?;
        run.delete_records(offset)?;
        assert_eq!(error_at(&mut run, offset - 1)?, Some(ErrorCode::OffsetOutOfRange));
        run.produce(3)?;
        let local_start = run.list_offset(TIERED, EARLIEST_LOCAL)?;
        assert_eq!(error_at(&mut run, local_start)?, Some(ErrorCode::None));
    }
    run.settle()
}

/// kafka#14340 and kafka#14330. Redpanda's #29831: the start crosses pages of the manifest.
#[test]
fn the_log_start_survives_an_election_and_a_restore() -> Checked {
    let mut run = filled(3)?;
    let first_page = manifest(&run).pages[0].clone();
    let start = first_page.entries[first_page.entries.len() - 1].end.0 + 1;

    run.delete_records(start)?;
    run.kill(run.leader(TIERED))?;
    run.settle()?;
    assert!(!manifest(&run).pages.contains(&first_page));
    assert_eq!(run.list_offset(TIERED, EARLIEST)?, start);

    run.restore()?;
    assert_eq!(run.list_offset(TIERED, EARLIEST)?, start);
    run.read_all()
}

#[test]
fn an_unclean_election_can_follow_a_partition_from_the_controller() -> Checked {
    let mut run = Run::new(0, 3, false);
    run.begin(2)?;
    run.pass(500)?;

    // Machine 2 stays in the ISRs until its session expires.
    run.partition(0, 2, 1_300);
    run.elect_uncleanly(false)?;
    run.read_all()
}

/// kafka#15060, and Redpanda's #16732.
#[test]
fn reads_continue_across_the_gaps_of_a_once_compacted_log() -> Checked {
    let mut run = started(1)?;
    run.produce_keyed(60)?;
    run.pass(3_000)?;

    let first_batches = |run: &mut Run| -> Checked<Vec<i64>> {
        let base = |records: &[u8]| {
            BatchIter::new(records).next().map_or(-1, |batch| batch.header.base_offset.0)
        };
        (0..60).map(|offset| Ok(base(&run.fetch_records(COMPACTED, offset)?))).collect()
    };

    run.configure_topic(COMPACTED, &[("cleanup.policy", "delete")])?;
    let local = first_batches(&mut run)?;
    assert!(local[0] > 0, "nothing was compacted");

    run.configure_topic(
        COMPACTED,
        &[("remote.storage.enable", "true"), ("local.retention.bytes", "1")],
    )?;
    run.pass(3_000)?;

    assert!(run.list_offset(COMPACTED, EARLIEST_LOCAL)? > local[0]);
    assert_eq!(first_batches(&mut run)?, local);
    Ok(())
}

/// kafka#20088, kafka#20706 and kafka#21211.
#[test]
fn local_and_remote_partitions_share_the_size_limit() -> Checked {
    let mut run = filled(1)?;
    run.produce_keyed(3)?;
    // This caches the remote records, so that the fetches below need no download.
    run.fetch_records(TIERED, 0)?;

    for order in [[(TIERED, 0), (COMPACTED, 0)], [(COMPACTED, 0), (TIERED, 0)]] {
        for limit in [1_u16, 350] {
            let records: Vec<_> = run
                .fetch(0, &order, limit.into(), READ_UNCOMMITTED)?
                .into_iter()
                .filter_map(|data| data.records)
                .collect();
            let records = records.concat();
            let count = BatchIter::new(&records).count();
            assert!(count == 1 || count > 1 && records.len() <= usize::from(limit));
        }
    }
    Ok(())
}

/// kafka#17668.
#[test]
fn a_committed_read_makes_few_requests_however_far_the_marker_is() -> Checked {
    let mut run = started(1)?;
    // Producer 1 is transactional. `settle` aborts a transaction that begins at an even offset.
    (0..80).try_for_each(|_| run.produce_batch(1, NOW_MS))?;
    run.pass(1_000)?;
    assert_eq!(run.tier_end(), 0, "an open transaction is not uploaded");

    run.settle()?;
    let before = run.store.lock().requests;
    let data = run.fetch(0, &[(TIERED, 0)], 1, READ_COMMITTED)?.remove(0);
    assert_eq!(data.aborted_transactions.map(|aborted| aborted.len()), Some(1));
    assert!(run.store.lock().requests - before <= 4);
    Ok(())
}

/// Aiven 596 and 481.
#[test]
fn an_outage_stops_neither_produce_nor_tail_reads_and_deletes_nothing() -> Checked {
    let mut run = filled(3)?;
    let uploaded = run.end();

    set_store_down(&run);
    run.kill(run.leader(TIERED))?;
    run.produce(40)?;
    // This fetch starts the remote read, whose failure the later fetch reports.
    error_at(&mut run, 0)?;
    run.pass(3_000)?;

    assert!(run.list_offset(TIERED, EARLIEST_LOCAL)? <= uploaded);
    assert_eq!(error_at(&mut run, 0)?, Some(ErrorCode::KafkaStorageError));

    run.settle()?;
    run.read_all()
}

/// Aiven 479.
#[test]
fn a_store_that_is_slower_than_the_fetch_still_gives_progress() -> Checked {
    let mut run = filled(1)?;
    run.store.lock().faults.latency_ms_max = 1_000;
    run.read_all()
}

/// kafka#14128, kafka#22873 and kafka#20913.
#[test]
fn an_idle_segment_with_a_future_timestamp_leaves_the_disk() -> Checked {
    let mut run = started(1)?;
    run.configure(&[("local.retention.ms", "1000")])?;

    run.produce_batch(0, NOW_MS + 3_000_000)?;
    run.settle()?;

    let end = run.end();
    for (timestamp, offset) in [
        (EARLIEST, 0),
        (MAX_TIMESTAMP, 0),
        (EARLIEST_LOCAL, end),
        (LATEST_TIERED, end - 1),
        (EARLIEST_PENDING_UPLOAD, end),
    ] {
        assert_eq!(run.list_offset(TIERED, timestamp)?, offset, "{timestamp}");
    }
    Ok(())
}

/// kafka#14905.
#[test]
fn deleting_records_frees_the_disk_even_if_they_are_not_uploaded() -> Checked {
    let mut run = filled(1)?;
    set_store_down(&run);
    run.produce(40)?;

    run.delete_records(run.end())?;
    run.wait("the segments are deleted", |run| run.logs().all(|log| log.segment_count() == 1))?;
    run.settle()
}

#[test]
fn uploads_continue_after_a_crash_that_follows_the_deletion_of_waiting_records() -> Checked {
    let mut run = filled(1)?;
    set_store_down(&run);
    run.produce(40)?;

    run.delete_records(run.end())?;
    run.wait("the segments are deleted", |run| run.logs().all(|log| log.segment_count() == 1))?;
    run.kill_and_lose_checkpoints(0);

    run.produce_batch(0, NOW_MS)?;
    run.settle()?;
    run.read_all()
}

/// Apache Fluss's #2766, which discarded good uploads with a failed one.
#[test]
fn uploads_progress_although_many_fail() -> Checked {
    let mut run = started(1)?;
    run.store.lock().faults.rejected = 100;

    run.produce(80)?;
    run.end_transactions()?;
    run.wait("everything is uploaded", |run| run.tier_end() == run.end())?;
    run.settle()
}

/// Apache Fluss's #3822, in which an outdated writer replaced a newer manifest.
#[test]
fn a_cluster_whose_store_was_taken_over_changes_nothing_in_it() -> Checked {
    let mut run = filled(1)?;
    run.take_over()?;
    let before = manifest(&run);

    run.delete_records(run.end())?;
    run.produce(20)?;
    run.pass(3_000)?;
    run.kill(0)?;
    run.pass(3_000)?;

    assert_eq!(manifest(&run), before);
    Ok(())
}

#[test]
fn a_store_that_ignores_conditions_is_not_used() -> Checked {
    let mut run = Run::new(0, 1, false);
    run.store.lock().faults.ignores_conditions = true;

    run.begin(1)?;
    run.produce(20)?;
    run.pass(3_000)?;

    // The store has only the object with which the broker tests conditional writes.
    assert_eq!(run.store.lock().objects.keys().collect::<Vec<_>>(), ["probe"]);
    Ok(())
}

#[test]
fn a_missing_manifest_is_not_replaced() -> Checked {
    let mut run = filled(1)?;
    let key = manifest(&run).prefix.manifest();
    let (key, removed) = run.store.lock().objects.remove_entry(&key).expect("it exists");

    run.kill(0)?;
    run.pass(3_000)?;
    assert_eq!(error_at(&mut run, 0)?, Some(ErrorCode::KafkaStorageError));

    assert_eq!(run.store.lock().objects.insert(key, removed), None);
    run.read_all()
}

/// The local log has every record, so only the stored objects show that a manifest existed.
#[test]
fn a_missing_manifest_is_not_replaced_by_a_leader_with_all_records() -> Checked {
    let mut run = started(1)?;
    run.configure(&[("local.retention.bytes", "-2")])?;
    for _ in 0..3 {
        run.produce_batch(0, NOW_MS)?;
        run.wait("the batch is uploaded", |run| run.tier_end() == run.end())?;
    }
    let key = manifest(&run).prefix.manifest();
    let (key, removed) = run.store.lock().objects.remove_entry(&key).expect("it exists");

    run.kill(0)?;
    run.pass(3_000)?;

    assert_eq!(run.store.lock().objects.insert(key, removed), None);
    run.read_all()
}

#[test]
fn a_corrupt_object_fails_its_own_reads_only() -> Checked {
    let mut run = filled(1)?;
    let manifest = manifest(&run);
    let entries: Vec<_> = manifest.entries().collect();
    let last_index = entries[entries.len() - 1].keys(manifest.prefix).last().unwrap();
    for key in [entries[0].batches_key(manifest.prefix), last_index] {
        // The batch's own checksum does not cover its first byte.
        run.store
            .lock()
            .objects
            .entry(key)
            .and_modify(|(content, _)| *content = [&[1], &content[1..]].concat().into());
    }

    assert_eq!(error_at(&mut run, 0)?, Some(ErrorCode::KafkaStorageError));
    run.fetch_records(TIERED, entries[0].end.0)?;
    run.produce_batch(0, NOW_MS)?;
    run.wait("uploads continue", |run| run.tier_end() == run.end())
}

#[test]
fn a_read_only_tier_and_a_copy_lag_hold_uploads_back() -> Checked {
    let mut run = filled(1)?;
    let uploaded = run.end();

    for settings in [
        [("remote.log.copy.disable", "true"), ("local.retention.bytes", "-2")],
        [("remote.log.copy.disable", "false"), ("remote.copy.lag.ms", "86400000")],
    ] {
        assert_eq!(run.configure(&settings)?, None);
        run.produce(15)?;
        run.end_transactions()?;
        run.pass(2_000)?;
        assert_eq!(run.tier_end(), uploaded, "{settings:?}");
    }

    run.configure(&[("remote.copy.lag.bytes", "1")])?;
    run.wait("sealed segments are uploaded", |run| run.tier_end() > uploaded)?;
    run.read_all()
}

#[test]
fn settings_that_would_lose_data_are_rejected() -> Checked {
    // The topic is tiered and has `local.retention.bytes=300`.
    let mut run = started(1)?;
    for (name, value, words) in [
        ("remote.storage.enable", "false", "without deleting remote data"),
        ("cleanup.policy", "compact", "only supports topics with cleanup.policy=delete"),
        ("local.retention.ms", "-1", "must not be -1"),
        ("retention.bytes", "100", "must not be more than retention.bytes"),
        ("remote.log.copy.disable", "true", "identical value"),
        ("remote.copy.lag.bytes", "301", "must not exceed local.retention.bytes"),
        ("millrace.tier.id", "1", "Unknown topic config"),
    ] {
        let message = run.configure(&[(name, value)])?.unwrap_or_default();
        assert!(message.contains(words), "{name}: {message}");
    }
    Ok(())
}

#[test]
fn a_deletion_that_timed_out_is_not_applied_when_the_controller_returns() -> Checked {
    let mut run = filled(3)?;
    let request = requests::delete_topic(TIERED, 0);

    // Machine 0 is the only controller, so machine 1 cannot forward the request.
    assert_eq!(run.without(0, |run| run.call_node(1, &request, 5))?, None);
    run.pass(20_000)?;
    run.read_all()
}

#[test]
fn records_are_synced_before_their_upload() -> Checked {
    let mut run = started(1)?;
    run.produce_batch(0, NOW_MS)?;
    run.wait("the batch is uploaded", |run| run.tier_end() > 0)?;
    assert_eq!(run.logs().next().unwrap().durable_offset().0, run.tier_end());
    Ok(())
}

#[test]
fn a_sweep_keeps_the_objects_of_the_next_commit() -> Checked {
    let manifest = manifest(&filled(1)?);
    let key =
        |sequence| manifest.prefix.object(ObjectId { base: manifest.end, sequence, nonce: 1 }, LOG);

    assert!(manifest.is_garbage(&key(manifest.sequence)));
    assert!(!manifest.is_garbage(&key(manifest.sequence + 1)));
    Ok(())
}
