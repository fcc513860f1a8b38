//! Backups outlive the mistakes after a disaster, and restores neither destroy nor skip records.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_replication::loss::is_share_state_suspected;
use millrace_sim::cluster::tier::{COMPACTED, Checked, PerTopic, Run, TIERED};
use millrace_sim::consumer::{EARLIEST, LATEST};
use millrace_tier::format::{Entry, Manifest, ObjectId};
use millrace_tier::restore::{Mode, Options, Outcome};

use crate::tier::{NOW_MS, filled, manifest};

fn objects(run: &Run) -> BTreeMap<String, (Bytes, u64)> {
    run.store.lock().objects.clone()
}

fn remove_objects(run: &Run, id: ObjectId) {
    run.store.lock().objects.retain(|key, _| ObjectId::of_key(key) != Some(id));
}

fn manifest_of(run: &mut Run, topic: &str) -> Checked<Manifest> {
    let mut surveys = run.plan_restore()?.partitions.into_iter();
    Ok(surveys.find(|survey| *survey.topic == *topic).expect("the topic exists").manifest)
}

fn has_warning(run: &mut Run, words: &str) -> Checked<bool> {
    Ok(run.plan_restore()?.warnings.iter().any(|warning| warning.contains(words)))
}

/// Restores a single node, and starts it.
fn restore(run: &mut Run, options: Options) -> Checked<Outcome> {
    let (outcome, files) = run.without(0, |run| run.run_restore(options))?;
    run.expect_end(&outcome);
    run.start_on(&files).map(|()| outcome)
}

fn take_over() -> Options {
    Run::restore_options(Mode::TakeOver)
}

/// Returns the offset to which a restore would move the group back.
fn moved_to(run: &mut Run) -> Checked<Option<i64>> {
    let (outcome, _) = run.run_restore(Run::restore_options(Mode::Rehearsal))?;
    Ok(outcome.moved.first().map(|moved| moved.to))
}

/// Returns a node whose records are older than the default retention, and stay by its own setting.
fn with_old_records() -> Checked<Run> {
    let mut run = crate::tier::started(1)?;
    run.configure_broker("1", "log.retention.ms", "-1")?;
    (0..20).try_for_each(|_| run.produce_batch(0, NOW_MS - 30 * 86_400_000))?;
    run.produce_batch(0, NOW_MS)?;
    run.settle().map(|()| run)
}

#[test]
fn restored_topic_keeps_its_retention_even_if_that_is_unknown() -> Checked {
    for is_known in [true, false] {
        let mut run = with_old_records()?;
        run.store.lock().objects.retain(|key, _| is_known || !key.starts_with("defaults/"));
        assert_eq!(has_warning(&mut run, "retention.ms is unknown")?, !is_known);

        restore(&mut run, take_over())?;
        run.settle()?;
        assert_eq!(run.list_offset(TIERED, EARLIEST)?, 0);
    }
    Ok(())
}

#[test]
fn records_that_expired_during_the_outage_are_listed_and_can_be_kept() -> Checked {
    let mut run = crate::tier::started(1)?;
    run.configure(&[("retention.ms", "60000")])?;
    run.produce_batch(0, NOW_MS)?;
    run.settle()?;
    assert!(!has_warning(&mut run, "--keep-expired")?);

    run.without(0, |run| run.pass(70_000))?;
    // The store is down, so the restarted node cannot delete the expired objects.
    run.store.lock().faults.unavailable = 1_000;
    run.allow_deletion(run.end());
    run.pass(100)?;
    assert!(has_warning(&mut run, "--keep-expired")?);

    restore(&mut run, Options { keeps_expired: true, ..take_over() })?;
    run.settle()?;
    assert_eq!(run.list_offset(TIERED, EARLIEST)?, 0);
    Ok(())
}

#[test]
fn node_on_an_old_disk_writes_only_after_the_operator_has_chosen_it() -> Checked {
    let mut run = filled(1)?;
    let old_disk = run.copy_disk();
    run.configure(&[("retention.ms", "-1")])?;
    run.settle()?;
    let before = objects(&run);
    let newest = run.plan_restore()?.catalog.backup;

    // The node's metadata offset overtakes the backup's.
    run.start_on(&old_disk)?;
    for bytes in 100_000..100_012 {
        run.configure(&[("max.message.bytes", &bytes.to_string())])?;
    }
    run.kill(0)?;
    run.produce(10)?;
    run.read_all()?;
    run.pass(3_000)?;
    assert!(run.is_failing() && objects(&run) == before);

    run.supersede_backup()?;
    run.settle()?;
    assert!(!run.is_failing());

    for bytes in 200_000..200_015 {
        run.configure(&[("max.message.bytes", &bytes.to_string())])?;
        run.pass(500)?;
    }
    // The store keeps the last ten backups, and the last one of the superseded generation.
    assert_eq!(objects(&run).keys().filter(|key| key.starts_with("metadata/")).count(), 11);

    let plan = restore(&mut run, Options { backup: Some(newest), ..take_over() })?.plan;
    assert_eq!(plan.catalog.image.topic_config(TIERED).unwrap()["retention.ms"], "-1");
    assert!(plan.warnings.iter().any(|warning| warning.contains("has other settings")));

    run.produce(5)?;
    run.settle()?;
    run.read_all()
}

#[test]
fn old_disk_that_lacks_no_change_keeps_its_backups_current() -> Checked {
    let mut run = filled(1)?;
    let old_disk = run.copy_disk();
    // The restarts add metadata records, but change no topic or setting.
    (0..8).try_for_each(|_| run.kill(0).and_then(|()| run.pass(1_000)))?;

    run.start_on(&old_disk)?;
    run.configure(&[("retention.ms", "-1")])?;
    run.settle()?;

    assert_eq!(
        run.plan_restore()?.catalog.image.topic_config(TIERED).unwrap()["retention.ms"],
        "-1"
    );
    Ok(())
}

#[test]
fn empty_node_with_the_clusters_id_changes_nothing_in_the_store() -> Checked {
    for is_restored in [false, true] {
        let mut run = filled(1)?;
        let mut disk = if is_restored { run.run_restore(take_over())?.1 } else { run.copy_disk() };
        disk.retain(|(path, _)| path.ends_with("meta.properties"));
        let before = objects(&run);

        run.start_on(&disk)?;
        run.configure_broker("", "log.retention.ms", "1")?;
        run.pass(3_000)?;
        assert!(run.is_failing() && objects(&run) == before);
    }
    Ok(())
}

#[test]
fn idle_cluster_and_earlier_restore_report_that_they_were_replaced() -> Checked {
    let mut run = filled(1)?;
    assert!(!run.is_replaced());
    let (_, first) = run.run_restore(take_over())?;
    run.wait("the old cluster notices", Run::is_replaced)?;

    run.run_restore(take_over())?;
    let before = objects(&run);
    run.start_on(&first)?;
    run.wait("the first restored cluster notices", Run::is_replaced)?;
    assert_eq!(objects(&run), before);
    Ok(())
}

#[test]
fn rehearsal_serves_the_records_and_changes_nothing() -> Checked {
    let mut run = filled(1)?;
    run.produce_keyed(5)?;
    run.settle()?;
    let before = objects(&run);

    restore(&mut run, Run::restore_options(Mode::Rehearsal))?;
    run.read_all()?;
    run.check_timestamp_search(0)?;
    assert_eq!(run.list_offset(COMPACTED, LATEST)?, 5);

    run.produce(10)?;
    run.delete_records(run.end())?;
    run.configure(&[("remote.storage.enable", "false"), ("remote.log.delete.on.disable", "true")])?;
    run.pass(5_000)?;
    assert!(!run.is_failing() && objects(&run) == before);
    Ok(())
}

#[test]
fn rehearsal_continues_when_compaction_replaces_its_objects() -> Checked {
    let mut run = filled(1)?;
    run.produce_keyed(20)?;
    run.settle()?;
    let plan = run.plan_restore_with(Run::restore_options(Mode::Rehearsal))?;
    let planned = manifest_of(&mut run, COMPACTED)?.entries().next().unwrap().id;

    let mut end = 20;
    while objects(&run).keys().any(|key| ObjectId::of_key(key) == Some(planned)) {
        assert!(end < 2_000, "the backup is never rewritten");
        run.produce_keyed(20)?;
        run.settle()?;
        end += 20;
    }

    let (outcome, files) = run.execute_restore(plan)?;
    run.expect_end(&outcome);
    run.start_on(&files)?;
    assert_eq!(run.list_offset(COMPACTED, LATEST)?, end);
    run.read_all().map(drop)
}

/// Returns a node with several pages of entries and no transactions.
fn with_many_entries() -> Checked<Run> {
    let mut run = crate::tier::started(1)?;
    (0..100).try_for_each(|_| run.produce_batch(0, NOW_MS))?;
    run.settle().map(|()| run)
}

#[test]
fn copy_without_the_newest_objects_restores_up_to_the_last_complete_entry() -> Checked {
    for mode in [Mode::TakeOver, Mode::Rehearsal] {
        let mut run = with_many_entries()?;
        let last: Entry = *manifest(&run).entries().next_back().unwrap();
        remove_objects(&run, last.id);
        assert!(has_warning(&mut run, &format!("from {} on are lost", last.id.base))?);

        restore(&mut run, Run::restore_options(mode))?;
        assert_eq!(run.list_offset(TIERED, LATEST)?, last.id.base.0);
        run.read_all()?;
    }
    Ok(())
}

#[test]
fn copy_with_an_outdated_manifest_or_without_a_page_restores_everything() -> Checked {
    for lacks_page in [false, true] {
        let mut run = with_many_entries()?;
        let key = manifest(&run).prefix.manifest();
        let outdated = objects(&run)[&key].clone();
        (0..40).try_for_each(|_| run.produce_batch(0, NOW_MS))?;
        run.settle()?;
        let end = run.end();

        if lacks_page {
            remove_objects(&run, manifest(&run).pages[1].id);
        } else {
            run.store.lock().objects.insert(key, outdated);
        }

        restore(&mut run, take_over())?;
        assert_eq!(run.end(), end);
        run.produce_batch(0, NOW_MS)?;
        run.settle()?;
        run.read_all()?;
    }
    Ok(())
}

#[test]
fn missing_object_never_costs_the_later_ones_without_consent() -> Checked {
    let mut run = with_many_entries()?;
    // This lag prevents compaction, so the backup keeps several entries.
    run.configure_topic(COMPACTED, &[("min.compaction.lag.ms", "86400000000000")])?;
    run.produce_keyed(30)?;
    run.settle()?;
    for survey in run.plan_restore()?.partitions {
        if let Some(entry) = survey.manifest.entries().nth(1) {
            remove_objects(&run, entry.id);
        }
    }

    let before = objects(&run);
    assert!(
        run.run_restore(take_over()).is_err_and(|message| message.contains("--discard-after-gap"))
    );
    assert_eq!(objects(&run), before);
    assert!(has_warning(&mut run, "until their objects are put back")?);

    let (outcome, _) = run.run_restore(Options { discards_after_gap: true, ..take_over() })?;
    assert!(outcome.partitions.iter().any(|survey| survey.manifest.end.0 == run.end()));
    Ok(())
}

#[test]
fn gap_without_a_manifest_never_costs_the_later_objects_without_consent() -> Checked {
    for topic in [TIERED, COMPACTED] {
        let mut run = with_many_entries()?;
        // This lag prevents compaction, so the backup keeps several entries.
        run.configure_topic(COMPACTED, &[("min.compaction.lag.ms", "86400000000000")])?;
        run.produce_keyed(30)?;
        run.settle()?;
        let stored = manifest_of(&mut run, topic)?;
        remove_objects(&run, stored.entries().nth(1).unwrap().id);
        run.store.lock().objects.remove(&stored.prefix.manifest());

        let before = objects(&run);
        assert!(run.run_restore(take_over()).is_err_and(|message| message.contains("tier repair")));
        assert_eq!(objects(&run), before);
    }
    Ok(())
}

#[test]
fn group_returns_when_its_output_or_the_report_was_copied_earlier() -> Checked {
    for is_report_old in [false, true] {
        let mut run = filled(1)?;
        run.produce_keyed(2)?;
        run.commit_and_upload(10)?;
        run.pass(3_000)?;
        let earlier = objects(&run);

        run.produce_batch(0, NOW_MS)?;
        run.produce_keyed(2)?;
        run.commit_and_upload(20)?;
        run.pass(3_000)?;
        assert_eq!(moved_to(&mut run)?, None);

        // The compacted topic is the group's output. Its objects revert to the earlier copy, and
        // so do the brokers' progress reports if `is_report_old`.
        let output = manifest_of(&mut run, COMPACTED)?.prefix.to_string();
        let is_old =
            |key: &str| key.starts_with(&output) || is_report_old && key.starts_with("progress/");
        run.store.lock().objects.retain(|key, _| !is_old(key));
        run.store.lock().objects.extend(earlier.into_iter().filter(|(key, _)| is_old(key)));

        assert!(moved_to(&mut run)?.is_some_and(|offset| offset <= 10));
        assert_eq!(has_warning(&mut run, "this copy of the store lacks them")?, !is_report_old);
    }
    Ok(())
}

#[test]
fn offset_of_a_topic_that_was_left_out_does_not_apply_to_its_successor() -> Checked {
    let mut run = filled(1)?;
    run.commit_and_upload(10)?;
    assert_eq!(run.committed_offset()?, 10);

    restore(&mut run, Options { excluded: vec![TIERED.into()], ..take_over() })?;
    run.create_topics(1)?;
    assert_eq!(run.committed_offset()?, -1);
    Ok(())
}

#[test]
fn restore_without_the_topic_of_the_share_groups_marks_their_state_as_lost() -> Checked {
    let mut run = filled(1)?;
    run.commit_and_upload(10)?;
    assert!(!is_share_state_suspected(&run.plan_restore()?.catalog.image, 0));

    restore(&mut run, take_over())?;
    run.settle()?;
    assert!(is_share_state_suspected(&run.plan_restore()?.catalog.image, 0));
    Ok(())
}

#[test]
fn group_does_not_skip_the_records_that_an_old_disk_took_without_the_store() -> Checked {
    let mut run = with_many_entries()?;
    run.commit_and_upload(10)?;
    let old_disk = run.copy_logs();
    let old_end = run.end();
    (0..3).try_for_each(|_| run.produce_batch(0, NOW_MS))?;
    run.commit_and_upload(run.end())?;
    run.settle()?;

    run.store.lock().faults.unavailable = 1_000;
    run.replace_logs(old_disk, false);
    run.continue_from_leaders(PerTopic::default())?;
    (0..6).try_for_each(|_| run.produce_batch(0, NOW_MS))?;
    run.store.lock().faults.unavailable = 0;
    run.pass(20_000)?;

    assert_eq!(run.committed_offset()?, old_end);
    Ok(())
}

#[test]
fn group_returns_to_its_last_commit_before_the_lost_records() -> Checked {
    let mut run = filled(1)?;
    run.commit_and_upload(10)?;
    assert_eq!(moved_to(&mut run)?, None);

    // An open transaction keeps the application's output from being uploaded.
    run.produce_batch(1, NOW_MS)?;
    run.commit_and_upload(20)?;
    assert_eq!(moved_to(&mut run)?, Some(10));
    run.settle()?;
    assert_eq!(moved_to(&mut run)?, None);

    // The restored cluster is lost before it has uploaded the corrected offset.
    run.produce_batch(1, NOW_MS)?;
    run.commit_and_upload(30)?;
    let uploaded = objects(&run);

    restore(&mut run, take_over())?;
    run.settle()?;

    let mut mixed = objects(&run);
    mixed.retain(|key, _| !key.starts_with("topics/"));
    mixed.extend(uploaded.into_iter().filter(|(key, _)| key.starts_with("topics/")));
    run.store.lock().objects = mixed;
    assert_eq!(moved_to(&mut run)?, Some(20));
    Ok(())
}

#[test]
fn group_returns_to_the_last_report_of_a_broker_that_has_lost_the_store() -> Checked {
    let mut run = filled(3)?;
    run.commit_and_upload(10)?;
    assert_eq!(moved_to(&mut run)?, None);

    run.disconnect_from_store(run.leader(TIERED));
    run.produce_batch(0, NOW_MS)?;
    run.commit_and_upload(20)?;
    assert_eq!(moved_to(&mut run)?, Some(10));
    Ok(())
}

#[test]
fn truncated_last_index_ends_the_partition_before_its_entry() -> Checked {
    let mut run = with_many_entries()?;
    let last = manifest(&run).entries().next_back().unwrap().id;
    for (key, (content, _)) in &mut run.store.lock().objects {
        if ObjectId::of_key(key) == Some(last) {
            content.truncate(10);
        }
    }

    restore(&mut run, take_over())?;
    assert_eq!(run.list_offset(TIERED, LATEST)?, last.base.0);
    Ok(())
}

#[test]
fn plan_names_the_backup_of_a_topic_that_an_earlier_restore_left_out() -> Checked {
    let mut run = filled(1)?;
    run.produce_keyed(3)?;
    run.settle()?;

    let first = restore(&mut run, Options { excluded: vec![COMPACTED.into()], ..take_over() })?;
    run.pass(3_000)?;
    assert!(has_warning(&mut run, &format!("--backup {} has it", first.plan.catalog.backup))?);
    Ok(())
}
