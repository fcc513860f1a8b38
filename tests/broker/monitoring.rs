//! The metrics of topics, the slowest requests, and the routes below `/cluster`.

use millrace_engine::ProducerStamp;
use millrace_net::messages::fetch::FetchRequest;
use millrace_net::messages::metadata::MetadataRequest;
use serde_json::Value;

use crate::support::{
    Broker, Connection, FETCH_VERSION, Resource, admin_get, batch, fetch_request, wait_until,
};

fn start() -> (Broker, Connection) {
    // Topics are tallied at this interval.
    let quick = "log.flush.start.offset.checkpoint.interval.ms=100";
    let broker = Broker::temporary(&["--shards", "2", "--set", quick]);
    let connection = broker.connect();
    (broker, connection)
}

/// Appends a batch and returns its size.
fn produce(connection: &mut Connection, topic: &str, partition: i32, bytes: usize) -> usize {
    let records = batch(ProducerStamp::default(), [vec![7_u8; bytes]]);
    connection.append(topic, partition, records.clone());
    records.len()
}

/// Returns the bytes in, the bytes out and the size of a topic, or nothing if it has no series.
fn topic_series(broker: &Broker, topic: &str) -> Vec<usize> {
    let text = admin_get(&broker.admin(), "/metrics");
    let value_of = |name| {
        let series = format!("millrace_topic_{name}{{topic=\"{topic}\"}} ");
        text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())
    };
    ["bytes_in_total", "bytes_out_total", "size_bytes"].into_iter().filter_map(value_of).collect()
}

fn json(broker: &Broker, path: &str) -> Value {
    let response = admin_get(&broker.admin(), path);
    serde_json::from_str(response.rsplit("\r\n\r\n").next().unwrap()).expect(&response)
}

#[test]
fn a_topic_counts_exactly_the_bytes_that_were_appended_and_sent() {
    let (broker, mut connection) = start();
    connection.create_topic("t", 4, &[]);

    let sizes = [0, 1, 2, 3].map(|partition| produce(&mut connection, "t", partition, 1000));
    let one = sizes[0];
    let all = sizes.iter().sum();
    wait_until("the appends are counted", || topic_series(&broker, "t") == [all, 0, all]);

    // The second fetch reads four batches too, but its response has room for only one.
    for max_bytes in [1 << 20, 1500] {
        let request = FetchRequest { max_bytes, ..fetch_request("t", &[0, 1, 2, 3], 0, 0) };
        connection.request(&request, FETCH_VERSION).unwrap();
    }
    wait_until("the fetches are counted", || topic_series(&broker, "t") == [all, all + one, all]);

    // KAFKA-3258: the series of a deleted topic remained.
    connection.request(&fetch_request("t", &[0, 1], 0, 0), FETCH_VERSION).unwrap();
    connection.delete_topic("t");
    wait_until("the series are gone", || topic_series(&broker, "t").is_empty());

    connection.create_topic("t", 4, &[]);
    connection.append_with_retries("t", 0, &batch(ProducerStamp::default(), [[7; 1000]]));
    wait_until("a new topic starts at zero", || topic_series(&broker, "t") == [one, 0, one]);
}

#[test]
fn the_series_limit_keeps_the_largest_topics_and_does_not_apply_to_the_page() {
    let (broker, mut connection) = start();
    let mut size = 0;
    for (topic, bytes) in [("a", 10), ("b", 3000), ("c", 200)] {
        connection.create_topic(topic, 1, &[]);
        size += produce(&mut connection, topic, 0, bytes);
    }

    connection.set_configs(Resource::AllBrokers, &[("millrace.topic.metrics.max", Some("1"))]);
    wait_until("all topics are tallied", || json(&broker, "/cluster")["size_bytes"] == size);
    wait_until("two are omitted", || {
        admin_get(&broker.admin(), "/metrics").contains("\nmillrace_topics_left_out 2\n")
    });
    assert_eq!(["a", "b", "c"].map(|topic| topic_series(&broker, topic).len()), [0, 3, 0]);

    let page = json(&broker, "/cluster/topics?sort=size_bytes&skip=1&limit=1");
    assert!(
        page["total"] == 3 && page["rows"][0]["topic"] == "c" && page["rows"][1].is_null(),
        "{page}"
    );
    // `%42` is an upper-case B: the search decodes its text and ignores case.
    assert_eq!(json(&broker, "/cluster/topics?search=%42")["rows"][0]["topic"], "b");
    assert_eq!(
        json(&broker, "/cluster/replicas?topic=b&partition=0")["rows"][0]["log_end_offset"],
        1
    );
    assert_eq!(json(&broker, "/cluster/partitions?unhealthy=true")["total"], 0);

    for (query, cause) in [
        ("limit=1001", "at most 1000"),
        ("skip=-1", "not a valid value for skip"),
        ("sort=color", "sort must be one of"),
        ("%ff=1", "unknown parameter"),
    ] {
        assert!(admin_get(&broker.admin(), &format!("/cluster/topics?{query}")).contains(cause));
    }
}

#[test]
fn a_request_behind_a_long_poll_has_no_queue_time() {
    let (broker, mut connection) = start();
    connection.create_topic("t", 1, &[]);

    connection.send(&fetch_request("t", &[0], 0, 4_000), FETCH_VERSION).unwrap();
    connection.send(&MetadataRequest::default(), 9).unwrap();
    connection.receive::<FetchRequest>(FETCH_VERSION).unwrap();
    connection.receive::<MetadataRequest>(9).unwrap();

    // A request that was preempted may be listed, but not with the wait of the poll.
    let slowest = json(&broker, "/slowest");
    assert!(
        slowest
            .as_array()
            .unwrap()
            .iter()
            .all(|request| request["queue_us"].as_u64().unwrap() < 3_000_000),
        "{slowest}"
    );
}

#[test]
fn a_working_store_is_not_reported_as_failing_during_startup() {
    let dir = tempfile::tempdir().unwrap();
    let store = tempfile::tempdir().unwrap();
    let url = format!("--set=millrace.tier.url=file://{}", store.path().display());

    for start in ["the first start", "a restart"] {
        let broker = Broker::start(dir.path(), &[&url]);
        wait_until("the store has been read", || {
            let is_read = broker.metric("millrace_tier_downloaded_bytes_total") > 0;
            assert_eq!(broker.metric("millrace_tier_failing"), 0, "{start}");
            is_read
        });
        assert!(broker.stop());
    }
}
