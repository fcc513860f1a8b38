//! `millrace mirror` between two brokers. The simulator's `--mirror` mode covers failovers, and
//! `tests/interop/python/cutover.py` has Apache Kafka as the source.
//!
//! `source_with_records` has the records a, b and c in partition 0 of topic `t`, and none in
//! partition 1. `await_ends` takes the end offset of each mirrored partition.

mod losses;
mod proxy;
mod restores;
mod security;

use std::time::{Duration, Instant};

use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::offset_fetch::OffsetFetchRequest;
use serde_json::{Value, json};

use super::broker::{CliBroker, text};
use super::groups::{commit, join};
use super::transactions::Producer;
use crate::support::{Resource, TIMEOUT, batch, wait_until};

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn start(options: &str) -> CliBroker {
    let few_partitions =
        "--set offsets.topic.num.partitions=2 --set transaction.state.log.num.partitions=1";
    let short_delays =
        "--set group.initial.rebalance.delay.ms=0 --set replica.fetch.wait.max.ms=100";
    CliBroker::start_with(&words(&format!("--shards 2 {few_partitions} {short_delays} {options}")))
}

fn ok(broker: &CliBroker, line: &str) -> String {
    broker.ok(&words(line), b"")
}

/// Runs a command that must exit with `status` and print `part` in its error.
#[track_caller]
fn fails(broker: &CliBroker, line: &str, status: i32, part: &str) {
    let output = broker.run(&words(line), b"x\n");
    let error = text(&output.stderr);
    assert!(output.status.code() == Some(status) && error.contains(part), "{line}: {output:?}");
}

/// Appends one batch for each value to partition 0.
fn write(broker: &CliBroker, topic: &str, values: &[&str]) {
    let mut client = broker.connect();
    for value in values {
        let records = batch(ProducerStamp::default(), [value]);
        client.append(topic, 0, records);
    }
}

/// Starts a source whose topic `t` has three records in the first of two partitions.
fn source_with_records(options: &str) -> CliBroker {
    let source = start(options);
    source.connect().create_topic("t", 2, &[]);
    write(&source, "t", &["a", "b", "c"]);
    source
}

/// Makes `copy` mirror all topics of the cluster at `from`.
fn follow(copy: &CliBroker, from: &str, options: &str) {
    ok(copy, &format!("mirror create --from {from} --topics .* --sync-interval-ms 200 {options}"));
}

/// Polls `mirror status` until its JSON output meets the condition, and returns that output.
fn await_status(copy: &CliBroker, condition: impl Fn(&Value) -> bool) -> Value {
    let started = Instant::now();
    loop {
        let output = copy.run(&words("mirror status --json"), b"");
        let status = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if condition(&status) {
            return status;
        }
        assert!(started.elapsed() < TIMEOUT, "{status} {}", text(&output.stderr));
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Waits until `mirror status` contains this text anywhere, and returns the status.
fn await_error(copy: &CliBroker, part: &str) -> Value {
    await_status(copy, |status| status.to_string().contains(part))
}

/// Waits until the mirror has exactly these partition ends, and no lag.
fn await_ends(copy: &CliBroker, ends: &[i64]) {
    await_status(copy, |status| {
        let partitions = status["partitions"].as_array().into_iter().flatten();
        status["lag"] == 0 && partitions.map(|partition| &partition["end_offset"]).eq(ends)
    });
}

/// Returns the first committed offset of a group, if it has one.
fn committed(broker: &CliBroker, group: &str) -> Option<i64> {
    let request =
        OffsetFetchRequest { group_id: group.to_owned(), topics: None, ..Default::default() };
    let response = broker.connect().request(&request, 7).unwrap();
    Some(response.topics.first()?.partitions[0].committed_offset)
}

/// Returns the value of a topic's config, or an empty string if it is not listed.
fn setting(broker: &CliBroker, topic: &str, name: &str) -> String {
    let table = ok(broker, &format!("config describe --topic {topic}"));
    let line = table.lines().map(words).find(|cells| cells.first() == Some(&name));
    line.map_or_default(|cells| cells[1].to_owned())
}

/// MirrorMaker created topics without their settings (<https://github.com/apache/kafka/pull/10217>),
/// skipped the first records of new topics (<https://github.com/apache/kafka/pull/2394>), and copied
/// again after a restart (<https://github.com/strimzi/mirror-maker-2-extensions/issues/7>).
#[test]
fn a_mirror_follows_records_topics_and_settings_until_it_is_promoted() {
    let mut source = source_with_records("--set log.retention.ms=987654321");
    let mut copy =
        start("--set message.max.bytes=10 --set log.message.timestamp.type=LogAppendTime");
    source.connect().delete_records("t", 0, 1);

    follow(&copy, &source.listen, "--exclude private");
    await_ends(&copy, &[3, 0]);
    assert_eq!(setting(&copy, "t", "retention.ms"), "987654321");

    // Neither records nor settings can be changed on the copy.
    fails(&copy, "produce t", 1, "read-only until mirror default");
    fails(&copy, "topic alter t --partitions 5", 1, "follow the source");
    for (name, value) in [("retention.ms", Some("1")), ("millrace.mirror.name", None)] {
        let refused = copy.connect().alter_configs(Resource::Topic("t"), &[(name, value)]);
        assert_eq!(refused.error_code, ErrorCode::InvalidConfig.code());
    }

    // The mirror survives a crash of both sides, and follows later changes.
    for broker in [&mut source, &mut copy] {
        broker.end("KILL");
        broker.start_again();
    }
    ok(&source, "topic alter t --partitions 3");
    ok(&source, "topic create private");
    ok(&source, "topic create u --config segment.ms=777777");
    write(&source, "u", &["first"]);
    write(&source, "t", &["d"]);
    await_ends(&copy, &[4, 0, 0, 1]);
    assert_eq!(setting(&copy, "u", "segment.ms"), "777777");

    // A promotion first copies the latest changes.
    source.connect().set_configs(
        Resource::Topic("u"),
        &[("segment.ms", None), ("retention.bytes", Some("12345"))],
    );
    source.connect().delete_records("t", 0, 2);
    commit(&source, "readers", "t", 3);
    assert_eq!(
        copy.json(&words("mirror promote")),
        json!({"name": "default", "result": "promoted"})
    );
    assert_eq!(
        copy.connect().fetch("t", 0, 2).unwrap(),
        source.connect().fetch("t", 0, 2).unwrap()
    );
    assert_eq!(committed(&copy, "readers"), Some(3));
    assert_eq!(setting(&copy, "u", "retention.bytes"), "12345");
    assert_ne!(setting(&copy, "u", "segment.ms"), "777777");

    copy.ok(&words("produce t --partition 0"), b"e\n");
    fails(&copy, "mirror resume", 1, "was promoted");
    ok(&copy, "mirror promote");
    ok(&copy, "mirror delete default");
    assert_eq!(ok(&copy, r"consume t --format {offset}{value}"), "2c3d4e");
    wait_until("the gauge is reset", || copy.metric("millrace_mirror_partitions") == Some(0.0));
}

#[test]
fn bad_input_changes_nothing() {
    let source = source_with_records("");
    let copy = start("");
    let mut stopped = start("");
    stopped.end("KILL");

    let create = |options: &str| format!("mirror create --from {} {options}", source.listen);
    // Status 1 means refused, 2 invalid input, and 3 unreachable.
    for (line, status, part) in [
        (create(""), 2, "--topics"),
        (create("--topics *"), 2, "not a regular expression"),
        (create("--topics t --throttle fast"), 2, "rate"),
        (create("--topics t --sync-interval-ms 0"), 2, "interval"),
        (create("--topics t --source-config missing.properties"), 2, "missing.properties"),
        (create("--topics t --replication-factor 3"), 1, "replication factor 3"),
        (create("a.b --topics t"), 1, "name"),
        (format!("mirror create --from {} --topics t", copy.listen), 1, "cannot mirror itself"),
        (format!("mirror create --from {} --topics t", stopped.listen), 3, "the source"),
        ("mirror alter".to_owned(), 2, "required"),
        ("mirror status".to_owned(), 1, "no mirror"),
        ("mirror delete other".to_owned(), 1, "no mirror named 'other'"),
    ] {
        fails(&copy, &line, status, part);
    }

    ok(&copy, "topic create t");
    fails(&copy, &create("--topics s,t"), 1, "already exist in this cluster: t");
    assert_eq!(copy.json(&words("mirror list")), json!([]));

    // The brokers make the same checks.
    follow(&copy, &copy.listen, "--skip-check");
    await_error(&copy, "cannot mirror itself");
    fails(&copy, &create("--topics u"), 1, "already exists");
    ok(&copy, &format!("mirror alter --from {}", source.listen));
    await_error(&copy, "topic t already exists");
    write(&copy, "t", &["own"]);

    copy.connect().delete_topic("t");
    await_ends(&copy, &[3, 0]);

    stopped.start_again();
    ok(&copy, &format!("mirror alter --from {} --skip-check", stopped.listen));
    await_error(&copy, "but the mirror follows");

    fails(&copy, "mirror delete default", 1, "--delete-topics");
    ok(&copy, "mirror delete default --delete-topics");
    fails(&copy, "topic describe t", 1, "does not exist");
}

/// Both clusters count producer ids from zero, and a collision would drop batches as duplicates.
#[test]
fn a_forced_promotion_aborts_open_transactions_and_forgets_the_sources_producers() {
    let mut source = source_with_records("");
    let mut copy = start("");
    let stamp =
        ProducerStamp { id: ProducerId(copy.connect().producer_id()), epoch: 0, base_sequence: 0 };
    source.connect().produce("t", 0, batch(stamp, ["d"])).unwrap();

    let mut source_producer = Producer::new(&source, "job");
    let mut local_producer = Producer::new(&copy, "job");
    source_producer.begin();
    for (value, is_committed) in [("committed", true), ("aborted", false)] {
        source_producer.send(value);
        source_producer.end(is_committed);
    }
    source_producer.send("open");

    follow(&copy, &source.listen, "");
    // Partition 1 has the three transactional records and two markers.
    await_ends(&copy, &[4, 5]);

    // A transaction of this cluster that names a mirrored partition ends without a marker there.
    local_producer.begin();
    local_producer.end(false);

    // The open transaction prevents a regular promotion.
    fails(&copy, "mirror promote --timeout 1", 1, "cancelled");
    assert_eq!(await_status(&copy, |_| true)["state"], "mirroring");

    source.end("KILL");
    await_error(&copy, "no connection to the source");
    fails(&copy, "mirror status", 1, "error(s)");
    ok(&copy, "mirror promote --force");

    local_producer.send("new");
    local_producer.end(true);
    copy.end("KILL");
    copy.start_again();

    copy.connect().append("t", 0, batch(stamp, ["e"]));
    assert_eq!(ok(&copy, "consume t --partition 0"), "a\nb\nc\nd\ne\n");
    assert_eq!(ok(&copy, "consume t --partition 1 --isolation read_committed"), "committed\nnew\n");
}

#[test]
fn a_transaction_that_is_open_at_the_source_is_not_aborted_as_hanging() {
    let source = source_with_records("");
    let mut copy = start(
        "--set transaction.max.timeout.ms=1 --set transaction.abort.timed.out.transaction.cleanup.interval.ms=1",
    );
    let mut producer = Producer::new(&source, "job");
    producer.begin();
    producer.send("slow");

    follow(&copy, &source.listen, "");
    await_ends(&copy, &[3, 1]);

    copy.end("TERM");
    copy.start_again();
    await_status(&copy, |status| status["partitions"][1]["state"] == "idle");
    fails(&copy, "transaction abort-hanging t:1 --start-offset 0", 1, "no open transaction");

    producer.end(true);
    await_ends(&copy, &[3, 2]);
    assert_eq!(ok(&copy, "consume t --partition 1 --isolation read_committed"), "slow\n");
    assert_eq!(copy.metric("millrace_transactions_hanging_total"), Some(0.0));
}

/// MirrorMaker committed offsets beyond the end (<https://github.com/apache/kafka/pull/13178>).
#[test]
fn group_offsets_stay_within_the_copy_and_spare_this_clusters_consumers() {
    let source = source_with_records("");
    let copy = start("");
    follow(&copy, &source.listen, "--groups ahead,rewound,moved,active");
    await_ends(&copy, &[3, 0]);

    // The copy's consumers own two groups: one has committed there, and one has a member.
    commit(&copy, "moved", "t", 1);
    let _member = join(&copy, "active");
    let groups = ["other", "moved", "active", "rewound", "ahead"];
    for (group, offset) in groups.into_iter().zip([2, 2, 2, 2, 50]) {
        commit(&source, group, "t", offset);
    }

    await_status(&copy, |status| {
        status["groups_copied"] == 2 && status["groups_skipped"].as_array().unwrap().len() == 2
    });

    commit(&source, "rewound", "t", 0);
    ok(&copy, "mirror promote");
    // `other` is not selected, and the offset of `ahead` is limited to the end of the log.
    assert_eq!(
        groups.map(|group| committed(&copy, group)),
        [None, Some(1), None, Some(0), Some(3)]
    );
}

/// MirrorMaker reports neither case (<https://github.com/apache/kafka/pull/22248>).
#[test]
fn deleted_records_are_counted_and_a_recreated_topic_stops() {
    let source = source_with_records("");
    let mut copy = start("");
    follow(&copy, &source.listen, "");
    await_ends(&copy, &[3, 0]);

    ok(&copy, "mirror pause");
    write(&source, "t", &["d", "e", "f"]);
    source.connect().delete_records("t", 0, 5);
    ok(&copy, "mirror resume");
    await_ends(&copy, &[6, 0]);
    // The source deleted offsets 3 and 4 before they were copied.
    copy.await_metric("millrace_mirror_skipped_records_total", Some(2.0));

    source.connect().delete_topic("t");
    await_error(&copy, "no longer has it");
    source.connect().create_topic("t", 1, &[]);
    write(&source, "t", &["new"; 9]);
    await_status(&copy, |status| status["partitions"][0]["state"] == "failed");

    copy.end("KILL");
    copy.start_again();
    fails(&copy, "mirror promote", 1, "recreated the topic");
    wait_until("the failures are counted", || {
        copy.metric("millrace_mirror_partitions_failed") == Some(2.0)
    });
    assert_eq!(ok(&copy, "consume t"), "f\n");

    copy.connect().delete_topic("t");
    await_ends(&copy, &[9]);
}

#[test]
fn a_throttle_holds_the_mirror_back_until_it_is_removed() {
    let source = source_with_records("");
    let copy = start("");
    // At this rate, the records take a quarter of an hour.
    write(&source, "t", &["x".repeat(10_000).as_str(); 97]);
    follow(&copy, &source.listen, "--throttle 1kB");

    wait_until("the lag is reported", || {
        copy.metric("millrace_mirror_lag_seconds") >= Some(1.0)
            && copy.metric("millrace_mirror_lag_records") > Some(0.0)
    });
    fails(&copy, "mirror promote --timeout 1", 1, "not promoted");
    await_status(&copy, |status| status["lag"].as_u64() > Some(50) && status["throttle"] == 1_000);

    ok(&copy, "mirror alter --throttle none");
    await_ends(&copy, &[100, 0]);
}

/// MirrorMaker missed the partitions of a new broker
/// (<https://github.com/strimzi/strimzi-kafka-operator/issues/7963>).
#[test]
fn a_chain_of_mirrors_follows_a_source_that_grows() {
    let source = source_with_records("");
    let middle = start("");
    let last = start("");
    follow(&middle, &source.listen, "");
    follow(&last, &middle.listen, "");
    await_ends(&last, &[3, 0]);

    let second = start(&format!("--join {}", source.listen));
    second.wait_ready();
    ok(&source, "topic create u --partitions 2 --replication-factor 1");
    for partition in ["0", "1"] {
        source.ok(&["produce", "u", "--partition", partition], b"x\n");
    }

    ok(&middle, "mirror promote");
    write(&middle, "t", &["d"]);
    await_ends(&last, &[4, 0, 1, 1]);
}

#[test]
fn a_tiered_topic_is_copied_from_one_store_into_another() {
    let stores = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [source, mut copy] = stores.each_ref().map(|store| {
        start(&format!(
            "--set millrace.tier.url=file://{} --set millrace.tier.upload.interval.ms=1000 \
             --set remote.log.manager.task.interval.ms=100 --set log.segment.delete.delay.ms=0",
            store.path().display()
        ))
    });

    let settings = [
        ("remote.storage.enable", "true"),
        ("local.retention.bytes", "1"),
        ("segment.bytes", "1048576"),
    ];
    source.connect().create_topic("t", 1, &settings);
    write(&source, "t", &["x".repeat(600_000).as_str(); 4]);
    source.connect().delete_records("t", 0, 1);
    // Each batch fills a segment, whose local file is removed after its upload.
    let is_remote =
        |broker: &CliBroker| !broker.data.path().join("t-0/00000000000000000001.log").exists();
    wait_until("the source has tiered", || is_remote(&source));

    follow(&copy, &source.listen, "");
    await_ends(&copy, &[4]);
    wait_until("the copy has tiered", || is_remote(&copy));

    copy.end("KILL");
    copy.start_again();
    write(&source, "t", &["last"]);
    ok(&copy, "mirror promote");
    write(&copy, "t", &["own"]);
    assert_eq!(ok(&copy, "consume t --format {offset}"), "12345");
}
