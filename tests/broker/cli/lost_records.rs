//! Records that are rejected, deleted unread or out of order are visible to the operator.

use std::io::{Read as _, Write as _};

use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use serde_json::json;

use super::broker::{CliBroker, text};
use crate::support::{Connection, now_ms, produce_request, wait_until};

/// Starts a broker that publishes its figures often.
fn start() -> CliBroker {
    CliBroker::start_with(&[
        "--shards=2",
        "--set=replica.high.watermark.checkpoint.interval.ms=100",
        "--set=millrace.group.metrics.interval.ms=100",
        "--set=offsets.topic.num.partitions=1",
        "--set=log.retention.check.interval.ms=100",
        "--set=log.initial.task.delay.ms=0",
        "--set=socket.request.max.bytes=1000000",
    ])
}

/// Sends a frame on a new connection, and waits until the broker closes it.
fn send_refused_frame(broker: &CliBroker, version: u8, body: &[u8]) {
    let frame = [&[0, 0, 0, version, 0, 0, 0, 1, 0, 3], &b"raw"[..], body].concat();
    let length = u32::try_from(frame.len()).unwrap().to_be_bytes();

    let connection = broker.connect();
    connection.socket().write_all(&[&length[..], &frame].concat()).unwrap();
    assert_eq!(connection.socket().read(&mut [0]).unwrap_or(0), 0);
}

#[test]
fn every_final_rejection_names_its_topic_client_and_cause() {
    let broker = start();
    broker.query("topic create ahead --config message.timestamp.after.max.ms=3600000");
    broker.query("topic create large --config max.message.bytes=100");
    broker.query("topic create keyed --config cleanup.policy=compact");
    broker.query("topic create silent --config cleanup.policy=compact");
    let connect = || Connection::open_as(broker.listen.parse().unwrap(), "web-17").unwrap();
    let line = |timestamp| requests::single_record(timestamp, None, Some(&[b'x'; 200]));

    let mut client = connect();
    for _ in 0..30 {
        for (topic, ahead_ms) in [("ahead", 7_200_000), ("large", 0), ("keyed", 0)] {
            assert_ne!(client.produce(topic, 0, line(now_ms() + ahead_ms)).unwrap().error_code, 0);
        }
    }

    // A retry for this topic would succeed, but none for the partition.
    assert_ne!(client.produce("retried", 0, line(now_ms())).unwrap().error_code, 0);
    client.create_topic("retried", 1, &[]);
    assert_ne!(client.produce("ahead", 1, line(now_ms())).unwrap().error_code, 0);

    // These clients disconnect without waiting for anything.
    for topic in ["silent", "missing"] {
        let request = ProduceRequest { acks: 0, ..produce_request(topic, 0, line(now_ms())) };
        connect().send(&request, 9).unwrap();
    }
    send_refused_frame(&broker, 2, b"\0\x01\0\0\0\0\0\0\0\x01\0\x03old");
    send_refused_frame(&broker, 7, b"\xff");
    client.socket().write_all(&2_000_000_u32.to_be_bytes()).unwrap();

    let expected = [
        ("ahead", "web-17", "INVALID_TIMESTAMP", 30, "clock"),
        ("large", "web-17", "MESSAGE_TOO_LARGE", 30, "100"),
        ("keyed", "web-17", "INVALID_RECORD", 30, "without key"),
        ("silent", "web-17", "INVALID_RECORD", 1, "without key"),
        ("missing", "web-17", "UNKNOWN_TOPIC_OR_PARTITION", 1, "does not exist"),
        ("ahead", "web-17", "UNKNOWN_TOPIC_OR_PARTITION", 1, "does not exist"),
        ("old", "raw", "UNSUPPORTED_VERSION", 1, "Kafka 0.10"),
        ("", "raw", "INVALID_REQUEST", 1, "malformed"),
        ("", "web-17", "MESSAGE_TOO_LARGE", 1, "socket.request.max.bytes"),
    ];
    for (topic, client, error, count, cause) in expected {
        let labels = format!(r#"topic="{topic}",client_id="{client}",error="{error}""#);
        let series = format!("millrace_produce_rejections_by_client_total{{{labels}}}");
        broker.await_metric(&series, Some(count.into()));

        let has_all = |line: &str| {
            [topic, client, "127.0.0.1", error, cause].iter().all(|part| line.contains(part))
        };
        wait_until(&format!("{labels} is logged"), || broker.log().lines().any(has_all));
        let findings = broker.run(&["doctor", "--json"], b"").stdout;
        assert!(text(&findings).lines().any(has_all), "{labels}: {}", text(&findings));
    }

    // The error before `retried` was created does not count, and a series is logged once.
    assert_eq!(broker.metric("millrace_produce_rejections_total"), Some(96.0));
    assert_eq!(broker.findings(""), ["records-rejected"]);
    assert!(broker.log().matches("event=records_rejected").count() <= 2 * expected.len());
}

#[test]
fn a_rejection_for_the_id_of_a_deleted_topic_has_its_name() {
    let broker = start();
    let mut client = Connection::open_as(broker.listen.parse().unwrap(), "web-17").unwrap();
    client.create_topic("gone", 1, &[]);
    let all_topics = MetadataRequest { topics: None, ..Default::default() };
    let topics = client.request(&all_topics, 12).unwrap().topics;
    let topic = topics.iter().find(|topic| topic.name.as_deref() == Some("gone")).unwrap();
    client.delete_topic("gone");

    let mut request =
        produce_request("", 0, requests::single_record(now_ms(), None, Some(b"line")));
    request.topic_data[0].topic_id = topic.topic_id;
    client.request(&request, 13).unwrap();

    let labels = r#"topic="gone",client_id="web-17",error="UNKNOWN_TOPIC_ID""#;
    let series = format!("millrace_produce_rejections_by_client_total{{{labels}}}");
    broker.await_metric(&series, Some(1.0));
}

#[test]
fn a_producer_that_cannot_look_up_its_topic_is_reported() {
    let broker = CliBroker::start_with(&[
        "--shards=2",
        "--set=replica.high.watermark.checkpoint.interval.ms=100",
        "--set=auto.create.topics.enable=false",
        "--set=authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "--set=allow.everyone.if.no.acl.found=true",
    ]);
    broker.query("topic create denied");
    broker.query("acl allow other --produce denied");

    let mut client = Connection::open_as(broker.listen.parse().unwrap(), "web-17").unwrap();
    let mut look_up = |name: &str, allow_auto_topic_creation| {
        let topic = MetadataRequestTopic { name: Some(name.to_owned()), ..Default::default() };
        let topics = Some(vec![topic]);
        let request = MetadataRequest { topics, allow_auto_topic_creation, ..Default::default() };
        assert_ne!(client.request(&request, 12).unwrap().topics[0].error_code, 0, "{name}");
    };

    // A tool checks whether a topic exists, which loses nothing.
    look_up("checked", false);

    let expected = [
        ("denied", "TOPIC_AUTHORIZATION_FAILED", "no ACL"),
        ("web logs", "INVALID_TOPIC_EXCEPTION", "name is invalid"),
        ("missing", "UNKNOWN_TOPIC_OR_PARTITION", "does not exist"),
    ];
    for (topic, error, cause) in expected {
        look_up(topic, true);
        let labels = format!(r#"topic="{topic}",client_id="web-17",error="{error}""#);
        broker.await_metric(
            &format!("millrace_topic_refusals_by_client_total{{{labels}}}"),
            Some(1.0),
        );

        let has_all = |line: &str| {
            [topic, "web-17", "127.0.0.1", error, cause].iter().all(|part| line.contains(part))
        };
        let findings = broker.run(&["doctor"], b"").stdout;
        assert!(text(&findings).lines().any(has_all), "{labels}: {}", text(&findings));
    }

    for message in ["was not created", "is denied"] {
        let names_client = |line: &str| line.contains(message) && line.contains("web-17");
        wait_until("the client is logged", || broker.log().lines().any(names_client));
    }

    assert!(broker.findings("").contains(&"topic-refused".to_owned()));
    assert!(!broker.admin_get("/metrics").1.contains(r#"topic="checked""#));
    assert_eq!(broker.metric("millrace_produce_rejections_total"), Some(0.0));
}

#[test]
fn a_group_that_retention_has_overtaken_is_reported_until_it_continues() {
    let broker = start();
    broker.query("topic create logs --config retention.ms=-1");
    let lines = "{\"value\": \"old\", \"timestamp\": 1700000000000}\n".repeat(10);
    broker.ok(&["produce", "logs", "--input-format", "json"], lines.as_bytes());
    broker.query("group reset slow --to-offset 3 --topic logs --execute");
    broker.query("group reset done --to-latest --topic logs --execute");
    assert_eq!(broker.findings(""), [""; 0]);

    broker.ok(&["topic", "alter", "logs", "--set", "retention.ms=1000"], b"");
    let gauge =
        r#"millrace_consumer_group_deleted_unread{group="slow",topic="logs",partition="0"}"#;
    broker.await_metric(gauge, Some(7.0));
    broker.await_metric("millrace_records_deleted_unread_total", Some(7.0));
    assert_eq!(broker.metric("millrace_retention_disk_unread_records_total"), Some(0.0));
    wait_until("the loss is logged", || broker.log().contains("before group slow had read them"));

    let offset = &broker.query("group describe slow")[0]["offsets"][0];
    assert_eq!([&offset["lag"], &offset["deleted_unread"]], [0, 7]);
    assert!(broker.ok(&["group", "describe", "slow"], b"").contains("DELETED UNREAD"));
    let findings = broker.ok(&["doctor"], b"");
    assert!(findings.contains("group slow has lost 7 records of topic logs"), "{findings}");
    assert!(!findings.contains("group done"), "{findings}");
    wait_until("the page has the problem", || {
        broker.admin_get("/cluster").1.contains("slow (7 records)")
    });

    broker.query("group reset slow --to-earliest --topic logs --execute");
    broker.await_metric(gauge, Some(0.0));
    assert_eq!(broker.findings(""), [""; 0]);
}

/// Creates a topic whose records have these timestamps, and the values `Line TIMESTAMP`.
fn write_at(broker: &CliBroker, topic: &str, timestamps: &[i64]) {
    broker.query(&format!("topic create {topic} --config retention.ms=-1"));
    let lines = timestamps
        .iter()
        .map(|ms| json!({ "value": format!("Line {ms}"), "timestamp": ms }).to_string());
    let input = lines.collect::<Vec<_>>().join("\n");
    broker.ok(&["produce", topic, "--input-format", "json"], input.as_bytes());
}

#[test]
fn a_future_timestamp_prevents_the_prediction_that_retention_deletes_nothing() {
    let broker = CliBroker::start();
    write_at(&broker, "t", &[now_ms() + 7_200_000]);

    let output = broker.run(&["topic", "alter", "t", "--set", "retention.ms=1"], b"");
    let warning = text(&output.stderr);
    assert!(warning.contains("their number was not checked"), "{warning}");
}

#[test]
fn time_filters_find_late_records_and_positions_warn_of_them() {
    let broker = CliBroker::start();
    write_at(&broker, "ordered", &[10, 20, 30, 40]);
    write_at(&broker, "late", &[10, 20, 15, 30, 40, 25, 50]);
    let consume = |line: &str| {
        let arguments = format!("consume --format {{timestamp}}, {line}");
        let output = broker.run(&arguments.split(' ').collect::<Vec<_>>(), b"");
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        (text(&output.stdout).to_owned(), text(&output.stderr).matches("--time-from").count())
    };

    for (line, printed, warnings) in [
        ("late --time-from @20 --time-until @40", "20,30,25,", 0),
        ("late --time-until @20", "10,15,", 0),
        ("late --time-from @51", "", 0),
        ("late --grep (?i)line.\\d5$ -n 1", "15,", 0),
        ("late --from @20 --until @40", "20,15,30,", 1),
        ("late --from @20", "20,15,30,40,25,50,", 1),
        // Only the records after the end show that one is missing.
        ("late --until @30", "10,20,15,", 1),
        ("ordered --from @20 --until @40", "20,30,", 0),
    ] {
        assert_eq!(consume(line), (printed.to_owned(), warnings), "{line}");
    }

    let first = broker.ok(&["consume", "late", "-n", "1", "--format", "{time}"], b"");
    assert_eq!(first, "1970-01-01T00:00:00.010Z");
    broker.fails("consume late --time-from 5", 2, "is not one of");
    broker.fails("consume late --time-from @5 --time-until @5", 2, "must be later");
    broker.fails("consume late --grep (", 2, "unclosed group");
    broker.fails("consume late --grep a --group g", 2, "cannot be used with");
}

#[test]
fn topic_describe_shows_the_size_and_the_oldest_record() {
    let broker = CliBroker::start();
    write_at(&broker, "t", &[1_000, 2_000, 3_000]);
    broker.query("topic alter t --partitions 2");
    broker.connect().delete_records("t", 0, 1);

    wait_until("the new partition is described", || {
        broker.query("topic describe t")[0]["partitions"][1]["size_bytes"] == 0
    });
    let topic = &broker.query("topic describe t")[0];
    assert_eq!(topic["oldest_timestamp"], 2_000);
    assert!(topic["size_bytes"].as_u64().unwrap() > 61);
    assert!(topic["partitions"][1]["oldest_timestamp"].is_null());
    assert!(
        broker
            .ok(&["topic", "describe", "t"], b"")
            .contains("oldest record 1970-01-01T00:00:02.000Z")
    );
}
