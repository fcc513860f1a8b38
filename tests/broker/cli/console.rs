//! The lists of the admin page, and its agreement with `millrace doctor`.

use serde_json::json;

use super::broker::{CliBroker, column, spawn, text};
use crate::support::{wait_until, with_settings};

fn start(settings: &[&str]) -> CliBroker {
    let quick = [
        "log.flush.start.offset.checkpoint.interval.ms=100",
        "millrace.group.metrics.interval.ms=100",
        "group.initial.rebalance.delay.ms=0",
        "offsets.topic.num.partitions=1",
    ];
    CliBroker::start_with(&with_settings(&["--shards=2"], &[&quick, settings].concat()))
}

/// Waits until `doctor` and the page both attribute a problem to partition 0 of `topic` alone.
fn await_problem(broker: &CliBroker, check: &str, topic: &str) {
    wait_until(check, || {
        column(&broker.rows(&format!("partitions?problem={check}")), "topic") == json!([topic])
    });
    wait_until("doctor agrees", || {
        let output = broker.run(&["doctor"], b"");
        let report = text(&output.stdout);
        output.status.code() == Some(5)
            && report.contains(&format!("ERROR [{check}]"))
            && report.contains(&format!("; partitions {topic}:0\n"))
    });
}

#[test]
fn a_tiered_topic_keeps_its_size_and_is_named_when_the_store_fails() {
    let directory = tempfile::tempdir().unwrap();
    let store = directory.path().join("store");
    let broker = start(&[
        &format!("millrace.tier.url=file://{}", store.display()),
        "millrace.tier.upload.interval.ms=0",
        "remote.log.manager.task.interval.ms=100",
    ]);
    broker.query("topic create local");
    broker.query("topic create archive -p 1 --config remote.storage.enable=true --config local.retention.ms=1");
    broker.ok(&["produce", "archive", "--compression=none"], &vec![b'a'; 100_000]);

    wait_until("the records are only in the store", || {
        let row = &broker.rows("topics?topic=archive")[0];
        row["size_bytes"] == 0
            && row["tiered_bytes"].as_u64() > Some(100_000)
            && row["total_bytes"] == row["tiered_bytes"]
    });

    // A file in place of the directory makes every request fail.
    std::fs::rename(&store, directory.path().join("gone")).unwrap();
    std::fs::write(&store, "").unwrap();
    broker.ok(&["produce", "archive"], b"more\n");
    await_problem(&broker, "object-store-failing", "archive");
}

#[test]
fn a_failed_mirror_is_named_with_its_partition() {
    let source = start(&[]);
    let copy = start(&[]);
    for topic in ["kept", "recreated"] {
        source.ok(&["produce", topic], b"a\n");
    }
    copy.query(&format!(
        "mirror create --from {} --topics kept,recreated --sync-interval-ms 100",
        source.listen
    ));
    wait_until("both are copied", || column(&copy.rows("mirrored"), "lag") == json!([0, 0]));

    source.connect().delete_topic("recreated");
    source.ok(&["produce", "recreated"], b"b\n");
    await_problem(&copy, "mirror-failed", "recreated");
    assert_eq!(copy.rows("mirrors")[0]["failing"], 1);
    assert_eq!(copy.rows("mirrored")[0]["state"], "failed");
}

#[test]
fn the_page_lists_members_settings_and_events() {
    let broker = start(&[]);
    broker.query("topic create t -p 2 --config retention.ms=123456");
    let mut consumer = spawn(&["consume", "t", "--group=g", "--follow", "-b", &broker.listen]);
    wait_until("the member has its partitions", || {
        broker.rows("members?group=g")[0]["assignment"]
            == json!([{ "topic": "t", "partitions": [0, 1] }])
    });
    consumer.kill().unwrap();
    consumer.wait().unwrap();
    assert_eq!(broker.rows("members?group=other"), json!([]));

    for list in ["topics", "partitions"] {
        wait_until("the internal topic is listed", || {
            broker.rows(list)[0]["topic"] == "__consumer_offsets"
        });
        assert_eq!(
            broker.rows(&format!("{list}?sort=size_bytes&internal_last=true"))[0]["topic"],
            "t"
        );
    }

    assert_eq!(
        broker.rows("settings?topic=t&search=retention")[0],
        json!({ "name": "retention.ms", "value": "123456", "source": "topic" })
    );
    assert_eq!(broker.rows("settings?topic=missing"), json!([]));
    wait_until("the creation is listed", || {
        broker.rows("events?topic=t&search=audit")[0]["node"] == 1
    });
    assert_eq!(broker.rows("events?topic=missing"), json!([]));
}
