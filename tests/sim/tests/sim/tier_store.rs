//! Tiered storage with a store that refuses requests, loses objects or is outdated, and its costs.

use std::sync::atomic::{AtomicBool, Ordering};

use millrace_engine::Offset;
use millrace_io::StoreErrorKind::{ConditionFailed, Rejected, Unavailable};
use millrace_io::{Condition, StoreAction};
use millrace_net::ErrorCode;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_sim::cluster::tier::{COMPACTED, Checked, PerTopic, Run, TIERED};
use millrace_sim::consumer::{EARLIEST_LOCAL, LATEST};
use millrace_tier::format::{Entry, LOG, Manifest};

use crate::tier::{NOW_MS, error_at, filled, manifest, set_store_down, started};

fn second_entry(manifest: &Manifest) -> Entry {
    *manifest.entries().nth(1).expect("several entries are uploaded")
}

fn remove(run: &mut Run, key: &str) {
    run.allow_damage();
    run.store.lock().objects.remove(key).expect("the object exists");
}

fn upload_one_batch(run: &mut Run) -> Checked {
    run.produce_batch(0, NOW_MS)?;
    run.wait("the batch is uploaded", |run| run.tier_end() == run.end())
}

#[test]
fn a_store_that_fails_true_conditions_is_not_used() -> Checked {
    let mut run = Run::new(0, 1, false);
    run.store.lock().refusal = Some(|request| {
        matches!(request.action, StoreAction::Put(_, Condition::Version(_)))
            .then_some(ConditionFailed)
    });

    run.begin(1)?;
    run.pass(3_000)?;
    // The store has only the object with which the broker tests conditional writes.
    assert_eq!(run.store.lock().objects.keys().collect::<Vec<_>>(), ["probe"]);
    Ok(())
}

#[test]
fn topics_are_deleted_from_a_store_without_bulk_deletion() -> Checked {
    let mut run = filled(1)?;
    run.store.lock().refusal =
        Some(|request| matches!(request.action, StoreAction::DeleteMany(_)).then_some(Rejected));
    run.delete_topics()
}

#[test]
fn a_throttled_bulk_deletion_is_retried_in_bulk() -> Checked {
    static WAS_THROTTLED: AtomicBool = AtomicBool::new(false);

    let mut run = filled(1)?;
    let prefix = manifest(&run).prefix;
    let keys = (0..2_000).map(|number| format!("{prefix}{number}"));
    run.store.lock().objects.extend(keys.map(|key| (key, Default::default())));
    run.store.lock().refusal = Some(|request| {
        let StoreAction::DeleteMany(keys) = &request.action else { return None };
        (keys.len() == 1_000 && !WAS_THROTTLED.swap(true, Ordering::Relaxed)).then_some(Unavailable)
    });
    let before = run.store.lock().requests;

    run.delete_topics()?;
    assert!(WAS_THROTTLED.load(Ordering::Relaxed));
    assert!(run.store.lock().requests - before < 1_000);
    Ok(())
}

#[test]
fn a_slow_purge_uses_bulk_deletion_and_delays_no_backup() -> Checked {
    let mut run = filled(1)?;
    let prefix = manifest(&run).prefix;
    let keys = (0..5_000).map(|number| format!("{prefix}{number}"));
    run.store.lock().objects.extend(keys.map(|key| (key, Default::default())));
    run.store.lock().faults.latency_ms_max = 40;
    let before = run.store.lock().requests;

    let request = requests::delete_topic(TIERED, 1_000);
    run.call_node(0, &request, 5)?;
    run.pass(1_500)?;

    let newest_backup = |run: &Run| {
        run.store.lock().objects.keys().rfind(|key| key.starts_with("metadata/")).cloned()
    };
    let old = newest_backup(&run);
    run.configure_topic(COMPACTED, &[("retention.ms", "123456789")])?;
    run.wait("the metadata is backed up", |run| newest_backup(run) != old)?;
    assert!(run.store.lock().objects.len() > 5_000);

    run.wait("the topic is purged", |run| run.store.lock().objects.len() < 100)?;
    assert!(run.store.lock().requests - before < 1_000);
    Ok(())
}

#[test]
fn a_slow_partition_needs_two_puts_per_upload_and_few_objects() -> Checked {
    let mut run = started(1)?;
    run.configure(&[("local.retention.bytes", "-2"), ("internal.segment.bytes", "100000")])?;
    upload_one_batch(&mut run)?;
    run.pass(1_000)?;

    let before = run.store.lock().puts;
    upload_one_batch(&mut run)?;
    // One request writes the records, and the other the manifest.
    assert_eq!(run.store.lock().puts - before, 2);

    (0..18).try_for_each(|_| upload_one_batch(&mut run))?;
    assert!(manifest(&run).size().0 <= 10, "{:?}", manifest(&run));
    Ok(())
}

#[test]
fn an_idle_follower_backs_off_until_its_provisional_records_are_replaced() -> Checked {
    let mut run = started(3)?;
    run.configure(&[("local.retention.bytes", "-2"), ("local.retention.ms", "600000")])?;
    while run.manifest().is_none_or(|manifest| manifest.provisional().is_empty()) {
        upload_one_batch(&mut run)?;
    }

    // A larger step would pause expiry.
    while run.clock_ms(0) < NOW_MS + 571_000 {
        (0..3).for_each(|node| run.advance_clock(node, 14_000));
        run.pass(1_100)?;
    }

    // The segment expires on the followers only. Nodes tolerate clocks that differ this little.
    let leader = run.leader(TIERED);
    let step_ms = NOW_MS + 600_001 - run.clock_ms(leader);
    run.advance_clock(leader, step_ms - 25_000);
    for follower in (0..3).filter(|node| *node != leader) {
        run.advance_clock(follower, step_ms);
    }
    run.settle()?;
    assert!(run.logs().all(|log| log.size_bytes() > 0));

    run.advance_clock(leader, 25_000);
    run.wait("the segments are deleted", |run| run.logs().all(|log| log.size_bytes() == 0))
}

#[test]
fn retention_shares_the_commit_of_the_next_upload() -> Checked {
    let mut run = started(1)?;
    run.configure(&[
        ("local.retention.bytes", "-2"),
        ("retention.bytes", "1000"),
        ("internal.segment.bytes", "100000"),
    ])?;
    (0..3).try_for_each(|_| upload_one_batch(&mut run))?;

    let before = manifest(&run);
    (0..20).try_for_each(|_| upload_one_batch(&mut run))?;
    assert!(manifest(&run).start > before.start);
    assert_eq!(manifest(&run).sequence - before.sequence, 20);
    Ok(())
}

#[test]
fn a_missing_object_alerts_without_a_consumer_until_it_is_repaired() -> Checked {
    let mut run = filled(1)?;
    let manifest = manifest(&run);
    let entry = second_entry(&manifest);
    remove(&mut run, &entry.batches_key(manifest.prefix));

    // The simulated broker audits its objects every 40 s.
    run.pass(41_000)?;
    assert!(run.is_failing());
    assert_eq!(error_at(&mut run, entry.id.base.0)?, Some(ErrorCode::KafkaStorageError));

    let losses = run.repair(None)?;
    assert_eq!(losses.as_slice(), std::slice::from_ref(&(entry.id.base..entry.end)));
    run.check_repaired(&losses)
}

#[test]
fn a_refused_read_alerts_for_as_long_as_its_cause_lasts() -> Checked {
    let mut run = filled(1)?;
    run.store.lock().refusal = Some(|request| request.key.ends_with(LOG).then_some(Rejected));

    // This fetch triggers the read that the store refuses.
    error_at(&mut run, 0)?;
    run.pass(5_000)?;
    assert!(run.is_failing());

    run.store.lock().refusal = None;
    run.wait("the alert ends", |run| !run.is_failing())
}

#[test]
fn an_index_a_page_and_a_manifest_are_rebuilt_without_loss() -> Checked {
    let choices: [fn(&Manifest) -> String; 3] = [
        |manifest| second_entry(manifest).keys(manifest.prefix).last().unwrap(),
        |manifest| manifest.prefix.object(manifest.pages[0].id, "page"),
        |manifest| manifest.prefix.manifest(),
    ];
    for choose in choices {
        let mut run = filled(1)?;
        let key = choose(&manifest(&run));
        remove(&mut run, &key);

        assert_eq!(run.repair(None)?, []);
        run.check_repaired(&[])?;
    }
    Ok(())
}

#[test]
fn a_leader_uploads_missing_objects_again_if_it_has_their_records() -> Checked {
    let mut run = started(1)?;
    run.configure(&[("local.retention.bytes", "-2")])?;
    run.produce_keyed(2)?;
    (0..8).try_for_each(|_| upload_one_batch(&mut run))?;
    let manifests = [manifest(&run), run.backup().unwrap().clone()];
    for manifest in &manifests {
        remove(&mut run, &manifest.entries().next().unwrap().batches_key(manifest.prefix));
    }

    run.kill(0)?;
    run.pass(3_000)?;
    for manifest in &manifests {
        assert_eq!(run.verify(manifest)?.1, Vec::<String>::new());
    }
    Ok(())
}

#[test]
fn an_outdated_copy_of_the_store_causes_no_gap_unless_the_operator_accepts_it() -> Checked {
    for is_accepted in [false, true] {
        let mut run = filled(1)?;
        run.configure(&[("unclean.leader.election.enable", "true")])?;
        run.settle()?;
        let copy = run.store.lock().objects.clone();
        let copied = manifest(&run);
        run.produce(40)?;
        run.settle()?;

        run.allow_damage();
        let original = std::mem::replace(&mut run.store.lock().objects, copy);
        run.kill(0)?;
        run.produce(20)?;
        run.pass(3_000)?;

        assert_eq!(error_at(&mut run, copied.end.0)?, Some(ErrorCode::KafkaStorageError));
        assert_eq!(run.verify(&copied)?.0, copied);
        assert!(run.is_failing());

        let mut losses = Vec::new();
        if is_accepted {
            let local_start = run.list_offset(TIERED, EARLIEST_LOCAL)?;
            losses = run.repair(Some(Offset(local_start)))?;
        } else {
            run.store.lock().objects = original;
        }
        run.check_repaired(&losses)?;
    }
    Ok(())
}

#[test]
fn the_only_replica_comes_back_from_the_store() -> Checked {
    let mut run = started(1)?;
    (0..8).try_for_each(|_| run.lose_only_replica())?;
    run.settle()?;
    run.read_all()
}

#[test]
fn an_old_disk_that_was_written_during_an_outage_does_not_continue_the_backup() -> Checked {
    let mut run = started(1)?;
    run.configure_topic(COMPACTED, &[("internal.segment.bytes", "100000")])?;
    run.produce_keyed(2)?;
    run.pass(2_000)?;
    let old_disk = run.copy_logs();
    run.produce_keyed(3)?;
    run.pass(2_000)?;
    let backup = run.backup().cloned();

    set_store_down(&run);
    run.replace_logs(old_disk, false);
    run.continue_from_leaders(PerTopic::default())?;
    run.produce_keyed(6)?;
    // The node restarts, and finds the store available again.
    run.without(0, |run| run.store.lock().faults.unavailable = 0);
    run.pass(3_000)?;

    assert_eq!(run.backup(), backup.as_ref());
    assert!(run.is_failing());
    Ok(())
}

#[test]
fn a_removed_directory_comes_back_and_no_offset_is_assigned_twice() -> Checked {
    let mut run = filled(1)?;
    run.produce_keyed(2)?;
    run.pass(2_000)?;
    set_store_down(&run);
    run.produce_keyed(20)?;
    run.pass(10_000)?;

    run.replace_logs(Vec::new(), true);
    run.pass(8_000)?;
    run.store.lock().faults.unavailable = 0;
    run.read_all()?;
    run.pass(1_000)?;

    // Only 2 records were uploaded, but the checkpoints make the log skip the 20 lost offsets.
    assert_eq!(run.list_offset(COMPACTED, LATEST)?, 22);
    Ok(())
}

#[test]
fn a_lost_segment_of_the_only_replica_comes_back_from_the_store() -> Checked {
    let mut run = started(1)?;
    run.configure(&[("local.retention.bytes", "-2")])?;
    // This lag prevents compaction, so the topic keeps several segments.
    run.configure_topic(COMPACTED, &[("min.compaction.lag.ms", "864000000")])?;
    run.produce(40)?;
    run.end_transactions()?;
    run.produce_keyed(20)?;
    run.pass(10_000)?;

    let mut files = run.copy_logs();
    files.sort();
    for topic in [TIERED, COMPACTED] {
        let is_segment = |path: &str| path.contains(topic) && path.ends_with(LOG);
        let second = (0..files.len()).filter(|index| is_segment(&files[*index].0)).nth(1);
        files.remove(second.unwrap());
    }
    run.replace_logs(files, true);
    run.pass(3_000)?;

    run.read_all()?;
    run.check_keyed()
}

/// Returns three nodes with replicas on machines 1 and 2, of which machine 2 leads.
fn with_two_replicas() -> Checked<Run> {
    let mut run = Run::new(0, 3, false);
    run.begin(2)?;
    upload_one_batch(&mut run)?;
    Ok(run)
}

/// Lets machine 1 alone upload more records, and elects machine 2 while `break_store` is in effect.
fn elect_stale_replica(run: &mut Run, break_store: fn(&Run)) -> Checked {
    run.without(2, |run| {
        (0..3).try_for_each(|_| upload_one_batch(run))?;
        run.configure(&[("unclean.leader.election.enable", "true")])
    })?;

    run.without(1, |run| {
        break_store(run);
        run.wait("the stale replica leads", |run| run.leader(TIERED) == 2)?;
        run.pass(8_000)?;
        if run.is_failing() {
            assert_eq!(error_at(run, 0)?, Some(ErrorCode::NotLeaderOrFollower));
        }

        run.store.lock().faults.unavailable = 0;
        assert_eq!(run.list_offset(TIERED, LATEST)?, run.end());
        upload_one_batch(run)
    })?;
    run.read_all()
}

#[test]
fn an_unclean_leader_waits_until_the_store_returns() -> Checked {
    elect_stale_replica(&mut with_two_replicas()?, set_store_down)
}

#[test]
fn an_unclean_leader_drops_its_uncommitted_tail_instead_of_the_tier() -> Checked {
    let mut run = with_two_replicas()?;
    let batch = requests::single_record(NOW_MS, None, Some(b"unreplicated"));
    let request = ProduceRequest { acks: 1, ..requests::produce(TIERED, 0, batch, 1_000) };

    run.partition(2, 1, 3_000);
    run.call_node(2, &request, 9)?;
    assert!(run.logs().any(|log| log.log_end_offset().0 > run.end()));
    elect_stale_replica(&mut run, |_| {})
}

#[test]
fn intact_logs_serve_without_the_store_after_all_nodes_have_crashed() -> Checked {
    let mut run = started(3)?;
    upload_one_batch(&mut run)?;

    set_store_down(&run);
    run.kill_all()?;
    // The compacted log is still empty.
    run.produce_keyed(1)?;
    run.produce_batch(0, NOW_MS)?;

    run.settle()?;
    run.read_all()
}

const READ_ONLY: [(&str, &str); 2] =
    [("remote.log.copy.disable", "true"), ("local.retention.bytes", "-2")];
const DELETE_TIER: [(&str, &str); 2] =
    [("remote.storage.enable", "false"), ("remote.log.delete.on.disable", "true")];

#[test]
fn a_read_only_tier_that_a_replica_needs_is_deleted_only_on_demand() -> Checked {
    let mut run = filled(3)?;
    run.configure(&READ_ONLY)?;
    run.pass(2_000)?;

    let refusal = run.configure(&DELETE_TIER)?.unwrap_or_default();
    assert!(refusal.contains("complete local copy of tiered-0"), "{refusal}");
    run.read_all()?;

    run.allow_damage();
    let forced = [DELETE_TIER[0], DELETE_TIER[1], ("remote.log.copy.disable", "false")];
    assert_eq!(run.configure(&forced)?, None);
    Ok(())
}

#[test]
fn a_read_only_tier_is_deleted_once_every_replica_has_reported_its_copy() -> Checked {
    let mut run = started(3)?;
    upload_one_batch(&mut run)?;

    let refusal = run.without(1, |run| {
        run.configure(&READ_ONLY)?;
        run.pass(2_000)?;
        run.configure(&DELETE_TIER)
    })?;
    assert!(refusal.is_some_and(|message| message.starts_with("Broker 2 ")));

    run.pass(5_000)?;
    run.allow_damage();
    assert_eq!(run.configure(&DELETE_TIER)?, None);
    run.fetch_records(TIERED, 0).map(drop)
}
