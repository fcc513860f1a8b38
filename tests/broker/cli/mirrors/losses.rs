//! What commands report before they lose records, and how groups and producers continue afterwards.
//!
//! `source_with_records` has the batches a, b and c in partition 0 of topic `t`.

use super::*;
use crate::cli::broker::run;
use crate::support::wait_until;

/// Runs a command that must succeed and print all `parts` on standard error.
#[track_caller]
pub(super) fn warns(broker: &CliBroker, line: &str, parts: &[&str]) {
    let output = broker.run(&words(line), b"");
    let printed = text(&output.stderr);
    assert!(
        output.status.success() && parts.iter().all(|part| printed.contains(part)),
        "{line}: {printed}"
    );
}

#[test]
fn groups_of_a_shortened_log_get_the_records_that_were_written_before_they_return() {
    let mut broker = source_with_records("");
    commit(&broker, "readers", "t", 3);
    ok(&broker, "group reset workers --share --topic t --to-latest --execute");

    broker.end("TERM");
    let segment = broker.data.path().join("t-0/00000000000000000000.log");
    let batches = std::fs::read(&segment).unwrap();
    // Only the first of the three batches survives.
    std::fs::write(segment, &batches[..batches.len() / 3]).unwrap();
    broker.start_again();
    write(&broker, "t", &["d", "e", "f", "g"]);

    wait_until("the group is loaded", || committed(&broker, "readers").is_some());
    assert_eq!(committed(&broker, "readers"), Some(1));
    assert_eq!(ok(&broker, "consume t --share workers --max 1"), "d\n");

    commit(&broker, "readers", "t", 3);
    broker.end("KILL");
    broker.start_again();
    wait_until("the later commit stays", || committed(&broker, "readers") == Some(3));
}

#[test]
fn groups_are_moved_back_after_a_wiped_only_replica_and_after_a_recovery() {
    let mut first = start("");
    // The offsets topic is created while there is only one node.
    first.connect().create_topic("shared", 1, &[]);
    write(&first, "shared", &["a"]);
    commit(&first, "ahead", "shared", 3);

    let mut second = start(&format!("--join {} --set node.id=2", first.listen));
    second.wait_ready();
    ok(&first, "partition move shared --to 1,2 --execute");
    ok(&first, "topic create single --replication-factor 1");
    ok(&first, "partition move single --to 2 --execute");
    first.ok(&["produce", "single"], b"a\nb\n");
    commit(&first, "readers", "single", 2);

    second.end("TERM");
    std::fs::remove_dir_all(second.data.path()).unwrap();
    second.start_again();
    wait_until("the group is at the empty log's end", || committed(&first, "readers") == Some(0));
    assert_eq!(committed(&first, "ahead"), Some(3));

    first.end("KILL");
    second.end("KILL");
    let recover = format!("cluster recover --data-dir {}", first.data.path().display());
    let plan = run(&words(&recover), b"");
    assert!(text(&plan.stdout).contains("restart the idempotent and transactional producers"));
    assert!(run(&words(&format!("{recover} --execute")), b"").status.success());
    first.start_again();
    first.ok(&["produce", "shared"], b"b\nc\nd\n");
    wait_until("the group is at the recovered end", || committed(&first, "ahead") == Some(1));
}

#[test]
fn an_unknown_lag_is_not_zero_and_a_forced_promotion_lists_it() {
    let mut source = source_with_records("");
    let mut copy = start("");
    follow(&copy, &source.listen, "--exclude own");
    await_ends(&copy, &[3, 0]);
    fails(&copy, "topic create later", 1, "reserved for mirror default");
    ok(&copy, "topic create own");

    source.end("KILL");
    await_status(&copy, |status| {
        status["partitions"][0]["state"] == "waiting" && status["lag"].is_null()
    });
    copy.end("TERM");
    copy.start_again();
    await_status(&copy, |status| status["partitions"][0]["end_offset"] == 3);
    for name in ["millrace_mirror_lag_seconds", "millrace_mirror_lag_records"] {
        copy.await_metric(name, Some(f64::INFINITY));
    }

    warns(&copy, "mirror promote --force", &["t-0: the source's end is unknown", "offset 3 on"]);
    ok(&copy, "topic create later");
}

#[test]
fn a_throttled_mirror_shows_its_lag_and_keeps_group_offsets_behind_their_output() {
    let source = start("");
    let copy = start("");
    for topic in ["in", "out"] {
        source.connect().create_topic(topic, 1, &[]);
    }
    write(&source, "in", &["a", "b"]);
    follow(&copy, &source.listen, "--throttle 1kB");
    await_ends(&copy, &[2, 0]);

    // This batch uses up the throttle for a quarter of an hour.
    write(&source, "out", &[&"x".repeat(900_000)]);
    await_ends(&copy, &[2, 1]);

    write(&source, "out", &["A", "B"]);
    commit(&source, "job", "in", 2);
    await_status(&copy, |status| {
        status["lag"] == 2 && status["warnings"].to_string().contains("out-0")
    });

    let listed = ["out-0: at least 2 offsets", "group(s) job are not copied", "auto.offset.reset"];
    warns(&copy, "mirror promote --force", &listed);
    assert_eq!(committed(&copy, "job"), None);
}

#[test]
fn expired_producers_of_the_source_stay_forgotten_when_the_state_is_rebuilt() {
    let source = source_with_records("");
    let mut copy = start(
        "--set producer.id.expiration.ms=1 --set producer.id.expiration.check.interval.ms=50",
    );
    // The source's producer uses an id that the copy has also assigned.
    let id = ProducerId(copy.connect().producer_id());
    let stamp = ProducerStamp { id, epoch: 0, base_sequence: 0 };
    source.connect().produce("t", 0, batch(stamp, ["d"])).unwrap();

    follow(&copy, &source.listen, "");
    await_ends(&copy, &[4, 0]);
    wait_until("the producer expires", || copy.query("transaction producers t") == json!([]));
    ok(&copy, "mirror promote");
    ok(&copy, "config set --broker all producer.id.expiration.ms=2000000000");

    copy.end("KILL");
    // Without these files, the producer state is rebuilt from the log.
    for directory in [copy.data.path().to_owned(), copy.data.path().join("t-0")] {
        for path in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path
                .extension()
                .is_some_and(|extension| extension == "snapshot" || extension == "checkpoint")
            {
                std::fs::remove_file(path).unwrap();
            }
        }
    }

    copy.start_again();
    copy.connect().produce("t", 0, batch(stamp, ["e"])).unwrap();
    // The promotion's marker has offset 4, and `e` is not dropped as a duplicate of `d`.
    assert_eq!(ok(&copy, "consume t --format {offset}{value}"), "0a1b2c3d5e");
}

#[test]
fn deletions_list_what_they_remove() {
    let broker = source_with_records("");
    for line in ["group delete-offsets readers --topic t:0", "group delete readers"] {
        commit(&broker, "readers", "t", 2);
        warns(&broker, line, &["group readers loses its offsets for topic t: {0: 2}"]);
    }

    warns(&broker, "topic trim t:0 --before 1 --execute", &["t-0 loses the offsets 0 to 0"]);
    warns(&broker, "topic alter t --set retention.bytes=1000000", &["it now deletes nothing"]);
    let line = "topic alter t --set retention.ms=0 --set cleanup.policy=compact";
    warns(&broker, line, &["it now deletes up to 2 records"]);
    let compacted = broker.run(&words("topic alter t --set retention.bytes=1"), b"");
    assert!(!text(&compacted.stderr).contains("deletes"), "{compacted:?}");
    warns(&broker, "topic delete t", &["topic t loses up to 2 records"]);
}

#[test]
fn a_single_node_keeps_a_read_only_tier_that_it_has_not_downloaded() {
    let store = tempfile::tempdir().unwrap();
    let broker = source_with_records(&format!(
        "--set millrace.tier.url=file://{} --set remote.log.manager.task.interval.ms=100",
        store.path().display()
    ));
    ok(&broker, "topic alter t --set remote.storage.enable=true --set local.retention.ms=1");
    let segment = broker.data.path().join("t-0/00000000000000000000.log");
    wait_until("only the tier has the records", || !segment.exists());

    let delete =
        "topic alter t -s remote.storage.enable=false -s remote.log.delete.on.disable=true";
    let stop_uploads = "--set remote.log.copy.disable=true --unset local.retention.ms";
    fails(&broker, &format!("{delete} {stop_uploads}"), 1, "have 3 offsets only in the tier");

    ok(&broker, &format!("topic alter t {stop_uploads}"));
    fails(&broker, delete, 1, "have 3 offsets only in the tier");
    warns(&broker, &format!("{delete} -s remote.log.copy.disable=false"), &["loses the 3 offsets"]);
}
