//! Moves, replication factors and elections in a cluster of three nodes.

use std::io::{BufRead as _, BufReader};

use serde_json::{Value, json};

use super::broker::{CliBroker, column, spawn, text};
use crate::support::wait_until;

/// Waits until a field of the first partition of topic `t` has this value.
fn await_field(broker: &CliBroker, field: &str, expected: &Value) {
    wait_until(&format!("{field} is {expected}"), || {
        broker.query("partition list t")[0][field] == *expected
    });
}

#[test]
fn a_throttled_move_is_listed_and_cancelled() {
    let [first, _second, _third] = CliBroker::cluster(&["--set=replica.fetch.max.bytes=100000"]);
    first.query("topic create t --replication-factor 1");
    first.query("partition move t:0 --to 1 --execute");
    first.ok(&["produce", "t"], ("x".repeat(999) + "\n").repeat(4_000).as_bytes());
    // Cancelling the move must restore this earlier rate.
    first.query("config set --broker 1 leader.replication.throttled.rate=77");
    let settings = || {
        ["config describe --broker 1", "config describe --topic t"].map(|line| first.query(line))
    };
    let before = settings();

    let mut mover = spawn(&[
        "partition",
        "move",
        "t",
        "--to=2",
        "--throttle=1kB",
        "--execute",
        "--json",
        "-b",
        &first.listen,
    ]);
    let mut lines = BufReader::new(mover.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(
        |line| line.starts_with("0 of 1 partitions moved") && line.contains("MiB left to copy")
    ));

    let moving = &first.query("partition moves")[0];
    assert_eq!((&moving["replicas"], &moving["new replicas"]), (&json!([1]), &json!([2])));
    assert!(moving["copied_bytes"].as_u64() < moving["total_bytes"].as_u64());
    assert!(!first.findings("").contains(&"under-replicated".to_owned()));
    wait_until("the page lists the move", || first.rows("moves")[0]["to"] == json!([2]));
    first.fails("partition move t --to 3 --execute", 1, "already being moved");

    assert_eq!(column(&first.query("partition cancel t:0"), "topic"), json!(["t"]));
    assert!(lines.any(|line| line.contains("was cancelled")));
    assert_eq!(mover.wait().unwrap().code(), Some(1));
    assert_eq!(settings(), before);

    first.query("partition move t --to 3 --throttle 1kB --no-wait --execute");
    first.query("partition throttle 1GB");
    first.query("partition moves --wait");
    await_field(&first, "replicas", &json!([3]));
    assert!(first.findings("").contains(&"throttle-left".to_owned()));
    assert_eq!(first.query("partition throttle --off")["topics"], json!(["t"]));
    assert_eq!(first.ok(&["consume", "t"], b"").len(), 4_000_000);
}

#[test]
fn the_default_min_isr_follows_a_topic_that_gives_up_its_replicas() {
    let [first, _second, _third] = CliBroker::cluster(&[]);
    let min_isr =
        || first.query("config describe --topic t min.insync.replicas")[0]["value"].clone();
    first.query("topic create t");
    first.ok(&["produce", "t"], b"first\n");
    assert_eq!(min_isr(), "2");

    first.query("topic alter t --replication-factor 1 --execute");
    wait_until("one replica is enough", || min_isr() == "1");
    first.ok(&["produce", "t"], b"second\n");
    assert_eq!(first.ok(&["consume", "t"], b""), "first\nsecond\n");
}

#[test]
fn replicas_and_leaders_change_on_request() {
    let [first, mut second, mut third] = CliBroker::cluster(&[]);
    first.query("topic create t --replication-factor 1");
    first.ok(&["produce", "t"], b"kept\n");
    first.query("topic alter t --replication-factor 3 --execute");

    let plan = first.query("partition move t --to 3,2").to_string();
    let from_stdin = ["partition", "move", "--from-file", "-", "--execute"];
    let partly_valid =
        br#"{"partitions": [{"topic": "t", "partition": 0, "replicas": [1]}, {"topic": "t"}]}"#;
    assert!(text(&first.run(&from_stdin, partly_valid).stderr).contains("entry 2"));
    let empty = first.run(&from_stdin, br#"{"partitions": []}"#);
    assert!(!empty.status.success() && text(&empty.stderr).contains("has no partitions"));
    assert_eq!(first.query("topic list")[0]["replication_factor"], 3);
    first.ok(&from_stdin, format!("\u{feff}{plan}\r\n").as_bytes());
    await_field(&first, "leader", &json!(3));

    assert_eq!(first.query("partition elect t --leader 2")[0]["elected"], true);
    await_field(&first, "leader", &json!(2));
    assert_eq!(first.query("partition elect --all"), json!([]));

    // Node 3 leaves the ISR and returns while node 2 is down, so only an unclean election is left.
    third.end("TERM");
    await_field(&first, "isr", &json!([2]));
    second.end("TERM");
    third.start_again();
    await_field(&first, "leader", &json!(-1));
    assert_eq!(column(&first.query("partition elect t --unclean"), "leader"), json!([-1]));
    wait_until("the candidates are listed", || {
        let plan = first.run(&["partition", "elect", "t", "--unclean"], b"");
        text(&plan.stderr).contains("2 is unavailable and may have more, broker 3 ends at offset")
    });
    first.fails("topic alter t --replication-factor 1 --execute", 1, "has no leader");

    wait_until("node 3 is elected", || {
        first.run(&["partition", "elect", "t", "--unclean", "--execute"], b"").status.success()
    });
    await_field(&first, "leader", &json!(3));
    first.fails("partition elect t", 1, "PREFERRED_LEADER_NOT_AVAILABLE");

    // Keeping the preferred but dead replica would never end (<https://github.com/deviceinsight/kafkactl/issues/256>).
    first.query("topic alter t --set min.insync.replicas=2");
    wait_until("it is applied", || first.findings("").contains(&"under-min-isr".to_owned()));
    first.fails("topic alter t --replication-factor 1 --execute", 1, "min.insync.replicas=2");

    first.query("topic alter t --unset min.insync.replicas");
    wait_until("it is applied", || first.query("topic describe t")[0]["configs"] == json!({}));
    first.query("topic alter t --replication-factor 1 --execute");
    await_field(&first, "replicas", &json!([3]));
    assert_eq!(first.ok(&["consume", "t"], b""), "kept\n");
}
