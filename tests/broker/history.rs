//! The default log explains an incident: why records disappeared and why a leader changed. The
//! submodules cover who changed what, and why a group rebalances.

mod audit;
mod rebalances;

use millrace_requests as requests;

use crate::support::{
    ANY_PORT, Broker, Cluster, NodeConfig, PLACED, Resource, await_formed, concurrently, now_ms,
    reserve_address, wait_for, wait_until, with_settings,
};

const FAST_CLEANUP: [&str; 3] = [
    "log.retention.check.interval.ms=50",
    "log.initial.task.delay.ms=0",
    "log.cleaner.backoff.ms=50",
];

/// With these settings, a node that pauses for a few seconds causes neither an election nor a warning.
const STABLE_QUORUM: [&str; 2] =
    ["controller.quorum.fetch.timeout.ms=10000", "controller.quorum.request.timeout.ms=10000"];

fn lines_with(broker: &Broker, parts: &[&str]) -> Vec<String> {
    let mut lines = broker.log_lines();
    lines.retain(|line| parts.iter().all(|part| line.contains(part)));
    lines
}

/// Waits for a line that contains all `parts`.
#[track_caller]
fn await_line(broker: &Broker, parts: &[&str]) -> String {
    wait_for(&format!("a line has {parts:?}"), || lines_with(broker, parts).pop())
}

/// Stops a broker, and waits until its whole log has been read.
fn stop(broker: &mut Broker) {
    broker.signal("TERM");
    assert!(broker.wait().success());
    broker.wait_for_log("stopped cleanly");
}

/// Waits until everything that a broker has logged so far has been read.
fn flush_log(broker: &Broker) {
    let name = format!("marker-{}", broker.address.port());
    broker.connect().set_quota("user", Some(&name), "producer_byte_rate", 1e9);
    broker.wait_for_log(&name);
}

fn start_cluster(listener: &str, settings: &[&str]) -> Cluster {
    let arguments = with_settings(&["--shards", "1"], &[&STABLE_QUORUM, settings].concat());
    Cluster::of([(); 3].map(|()| NodeConfig::new(&arguments).listening_on(listener)))
}

#[test]
fn the_log_tells_why_records_disappeared() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = with_settings(&[], &FAST_CLEANUP);
    let mut broker = Broker::start(dir.path(), &arguments);
    let mut connection = broker.connect();
    let record = || requests::single_record(now_ms(), Some(b"key"), Some(b"value"));
    for topic in ["old", "large", "trimmed"] {
        connection.create_topic(topic, 1, &[]);
        for _ in 0..3 {
            connection.append(topic, 0, record());
        }
    }

    connection.set_configs(Resource::Topic("old"), &[("retention.ms", Some("7"))]);
    await_line(&broker, &["set retention.ms=7 on topic old", "address=127.0.0.1"]);
    await_line(
        &broker,
        &["old-0", "older than retention.ms", "first_offset=0 last_offset=2 retention_ms=7"],
    );

    connection.set_configs(Resource::Topic("large"), &[("retention.bytes", Some("0"))]);
    await_line(&broker, &["large-0", "larger than retention.bytes", "last_offset=2"]);

    connection.delete_records("trimmed", 0, 2);
    await_line(&broker, &["deleted the records of trimmed-0 below offset 2", "user="]);
    await_line(&broker, &["trimmed-0", "has sent DeleteRecords", "last_offset=1"]);

    connection.create_topic("keyed", 1, &[("cleanup.policy", "compact"), ("segment.ms", "1")]);
    wait_until("a compaction is logged", || {
        connection.append("keyed", 0, record());
        broker.has_logged("keyed-0: removed obsolete records")
    });

    connection.delete_topic("keyed");
    stop(&mut broker);
    await_line(&broker, &["keyed-0", "because its topic was deleted"]);

    let broker = Broker::start(dir.path(), &arguments);
    flush_log(&broker);
    assert_eq!(lines_with(&broker, &["event="]), [""; 0]);
    assert_eq!(lines_with(&broker, &["millrace.audit"]).len(), 1, "only the marker is a change");
}

#[test]
fn the_deletion_of_many_replicas_is_summarized() {
    let mut broker = Broker::temporary(&[]);
    // One of two windows exceeds the limit, however the lines are divided between them.
    broker.connect().create_topic("wide", 210, &[]);
    broker.connect().delete_topic("wide");

    stop(&mut broker);
    await_line(&broker, &["because its topic was deleted", "summarized=", "topics=\"wide ("]);
    assert!(lines_with(&broker, &["replica_deleted"]).len() < 210);
}

#[test]
fn the_log_tells_why_a_leader_changed() {
    let mut cluster = start_cluster(ANY_PORT, &[]);
    // The active controller may change on a busy machine.
    let await_anywhere = |cluster: &Cluster, parts: &[&str]| {
        wait_until(parts[0], || cluster.running().any(|node| !lines_with(node, parts).is_empty()));
    };
    cluster.client().create_topic_on(PLACED, &[2, 3, 1], &[]);

    cluster.client().produce(PLACED, 1);
    cluster.node(2).connect().delete_records(PLACED, 0, 1);
    await_line(cluster.node(3), &["placed-0: deleted records because the leader has deleted them"]);

    cluster.node_mut(2).stop();
    for node in cluster.running() {
        await_line(
            node,
            &["placed-0: the leader changed because broker 2 is shutting down", "leader=2->3"],
        );
    }

    cluster.node_mut(2).restart();
    cluster.client().await_state(PLACED, 3, 3);
    await_line(cluster.node(1), &["placed-0: the ISR grew because a follower has caught up"]);
    flush_log(cluster.node(2));
    assert_eq!(
        lines_with(cluster.node(2), &["leader_changed"]),
        [""; 0],
        "the past is not logged again"
    );

    let request = requests::elect_preferred();
    cluster.node(3).connect().request(&request, 2).unwrap();
    await_line(cluster.node(3), &["elected a preferred leader for placed-0", "user="]);
    await_anywhere(&cluster, &["a client requested an election", "leader=3->2"]);

    cluster.node_mut(2).kill();
    await_anywhere(&cluster, &["broker 2 stopped sending heartbeats", "leader=2->3"]);
    await_anywhere(&cluster, &["broker 2 is fenced", "leader=2->3"]);
}

/// The nodes start as in the README.
#[test]
fn a_healthy_start_logs_no_warning() {
    let root = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| reserve_address().to_string());
    let join = addresses.join(",");
    let arguments = with_settings(&["--join", &join], &STABLE_QUORUM);
    let start = |address: &str| Broker::start_on(address, &root.path().join(address), &arguments);
    let nodes = concurrently(&addresses, |address| start(address));
    let single = Broker::start(&root.path().join("single"), &[]);

    await_formed(&nodes);
    await_formed([&single]);
    for node in nodes.iter().chain([&single]) {
        flush_log(node);
        let mut warnings = node.log_lines();
        // The limit on open files and the environment are those of the test.
        let harmless = [" INFO ", "ulimit", "(environment variable "];
        warnings.retain(|line| !harmless.iter().any(|text| line.contains(text)));
        assert_eq!(warnings, [""; 0]);
        assert!(!node.has_logged("may have"), "{}", node.log());
    }
}

#[test]
fn errors_are_counted_by_api_and_code() {
    let broker = Broker::temporary(&["--shards", "2"]);
    broker.connect().create_topic("t", 1, &[]);
    assert_eq!(broker.metric("millrace_request_errors_total"), 0);

    for _ in 0..2 {
        let mut connection = broker.connect();
        connection.produce("t", 7, requests::single_record(0, None, None)).unwrap();
        connection.fetch("t", 0, 99).unwrap();
        connection.alter_configs(Resource::Topic("t"), &[("retention.ms", Some("long"))]);
        connection.request(&Resource::Topic("u").describe_request(None), 4).unwrap();
    }

    for (api, error) in [
        ("Produce", "UNKNOWN_TOPIC_OR_PARTITION"),
        ("Fetch", "OFFSET_OUT_OF_RANGE"),
        ("IncrementalAlterConfigs", "INVALID_CONFIG"),
        ("DescribeConfigs", "UNKNOWN_TOPIC_OR_PARTITION"),
    ] {
        let series = format!(r#"millrace_request_errors_total{{api="{api}",error="{error}"}}"#);
        assert_eq!(broker.sample(&series), 2, "{series}");
    }
    assert_eq!(broker.metric("millrace_request_errors_total"), 8);
}
