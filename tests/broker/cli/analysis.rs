//! What small batches cost: `topic analyze`, the preset for logs, the counts by topic and `doctor`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use millrace_engine::{ProducerId, ProducerStamp};
use millrace_replication::random::Random;
use millrace_requests as requests;
use serde_json::{Value, json};

use super::broker::{CliBroker, column, text};
use crate::support::{Connection, PRODUCE_VERSION, batch, now_ms, produce_request, wait_until};

/// Starts a broker that updates the figures of its topics often.
pub(super) fn start() -> CliBroker {
    CliBroker::start_with(&[
        "--shards=2",
        "--set=log.flush.start.offset.checkpoint.interval.ms=200",
    ])
}

pub(super) fn line(number: u32) -> String {
    let hash = number.wrapping_mul(0x9e37_79b9);
    format!(
        r#"{{"level":"info","pod":"web-{}","trace":"{hash:x}{:x}","status":200,"text":"served page {number}"}}"#,
        hash % 40,
        hash.wrapping_mul(hash)
    )
}

fn single_line(number: u32) -> Bytes {
    batch(ProducerStamp::default(), [line(number)])
}

fn segment_bytes(broker: &CliBroker, topic: &str, partitions: u32) -> f64 {
    let sizes = (0..partitions).map(|index| {
        let path = broker.data.path().join(format!("{topic}-{index}/{:020}.log", 0));
        f64::from(u32::try_from(path.metadata().unwrap().len()).unwrap())
    });
    sizes.sum()
}

pub(super) fn change<'a>(analysis: &'a Value, name: &str) -> &'a Value {
    let mut changes = analysis["changes"].as_array().unwrap().iter();
    changes.find(|change| change["change"] == name).expect(name)
}

#[test]
fn the_compressed_logs_preset_compresses_segments_without_merging() {
    let created = CliBroker::start().query("topic create a --preset compressed-logs");
    assert_eq!(
        created["configs"],
        json!({ "message.timestamp.type": "LogAppendTime", "millrace.segment.compression": "zstd" })
    );
}

#[test]
fn the_logs_preset_prints_its_settings_and_config_overrides_them() {
    let broker = CliBroker::start();
    let printed = broker.ok(&["topic", "create", "a", "--preset=logs"], b"");
    let settings =
        "compression.type=zstd message.timestamp.type=LogAppendTime millrace.merge.ms=100";
    assert!(printed.contains(settings), "{printed}");

    let created = broker.query("topic create b --preset logs --config compression.type=lz4");
    assert_eq!(
        created["configs"],
        json!({
            "compression.type": "lz4",
            "message.timestamp.type": "LogAppendTime",
            "millrace.merge.ms": "100",
        })
    );
    assert_eq!(broker.query("topic describe b")[0]["configs"], created["configs"]);

    let printed = broker.ok(&["topic", "create", "b", "--preset=logs", "--if-not-exists"], b"");
    assert!(
        printed.contains("not applied") && printed.contains("run: millrace topic alter b --set"),
        "{printed}"
    );
}

#[test]
fn predicted_sizes_are_within_a_fifth_of_the_stored_sizes() {
    const AGENTS: u32 = 31;
    const LINES: u32 = AGENTS * 100;
    let topics = [
        ("plain", 4, "-c compression.type=producer"),
        ("lz4", 4, "-c compression.type=lz4"),
        ("zstd", 4, "-c compression.type=zstd"),
        ("gzip", 4, "-c compression.type=gzip"),
        ("merge-lz4", 4, "-c millrace.merge.ms=100 -c compression.type=lz4"),
        ("merge-zstd", 4, "-c millrace.merge.ms=100 -c compression.type=zstd"),
        ("merge-gzip", 4, "-c millrace.merge.ms=100 -c compression.type=gzip"),
        ("fewer-partitions", 1, "-c millrace.merge.ms=100 -c compression.type=zstd"),
    ];
    let broker = start();
    for (name, partitions, options) in topics {
        broker.query(&format!("topic create {name} -p {partitions} {options}"));
    }

    // Each request writes its line to all topics, so they see the same arrivals at any speed.
    // Such a connection waits in windows only with acks=0.
    let mut agents: Vec<_> = (0..AGENTS).map(|_| broker.connect()).collect();
    for number in 0..LINES {
        let records = single_line(number);
        let [mut request, others @ ..] = topics.map(|(name, count, _)| {
            produce_request(name, (number % count) as i32, records.clone())
        });
        request.topic_data.extend(others.into_iter().flat_map(|other| other.topic_data));
        request.acks = 0;
        agents[(number % AGENTS) as usize].send(&request, PRODUCE_VERSION).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    for agent in &mut agents {
        // A fetch runs after all earlier requests of its connection.
        assert_eq!(agent.fetch("plain", 0, 0).unwrap().error_code, 0);
    }

    let analysis = broker.query("topic analyze plain --duration 0");
    assert_eq!(analysis["recommended"], "segments");

    // A compacted topic cannot compress its segments.
    broker.query("topic alter plain --set cleanup.policy=compact");
    let compacted = broker.query("topic analyze plain --duration 0");
    assert_eq!(compacted["recommended"], "merge-zstd");
    assert!(compacted["notes"][0].as_str().unwrap().contains("read only gzip"));

    for (name, partitions, _) in &topics[1..] {
        let change = change(&analysis, name);
        let predicted = change["stored_bytes_per_record"].as_f64().unwrap();
        let stored = segment_bytes(&broker, name, *partitions) / f64::from(LINES);
        println!("{name}: predicted {predicted}, stored {stored:.2}");
        assert!((predicted / stored - 1.0).abs() <= 0.2);

        broker.query(change["command"].as_str().unwrap().trim_start_matches("millrace "));
    }
    broker.query("topic alter merge-zstd --set cleanup.policy=compact");
    assert_eq!(broker.query("topic analyze merge-zstd --duration 0")["recommended"], Value::Null);

    // The received figures precede merging and compression, and the stored ones follow them.
    let metric = |name, topic| format!("millrace_topic_{name}_total{{topic=\"{topic}\"}}");
    for topic in ["plain", "zstd", "merge-zstd"] {
        for (name, expected) in [
            ("batches_received", f64::from(LINES)),
            ("records_received", f64::from(LINES)),
            ("bytes_received", segment_bytes(&broker, "plain", 4)),
            ("bytes_in", segment_bytes(&broker, topic, 4)),
        ] {
            broker.await_metric(&metric(name, topic), Some(expected));
        }
        let analysis = broker.query(&format!("topic analyze {topic} --duration 0"));
        broker.await_metric(&metric("batches_in", topic), analysis["sampled_batches"].as_f64());
    }
}

#[test]
fn merging_is_predicted_from_timestamps_in_whole_seconds() {
    const AGENTS: u32 = 31;
    const PARTITIONS: u32 = 12;
    const LINES: u32 = AGENTS * 150;
    let broker = start();
    broker.query(&format!("topic create plain -p {PARTITIONS}"));
    let merging = "--preset logs -c message.timestamp.type=CreateTime";
    broker.query(&format!("topic create merged -p {PARTITIONS} {merging}"));

    let mut random = Random::new(1);
    let mut agents: Vec<_> = (0..AGENTS).map(|_| broker.connect()).collect();
    for number in 0..LINES {
        let records =
            requests::single_record(now_ms() / 1_000 * 1_000, None, Some(line(number).as_bytes()));
        let index = i32::try_from(random.u32() % PARTITIONS).unwrap();
        let mut request = produce_request("plain", index, records.clone());
        request.topic_data.extend(produce_request("merged", index, records).topic_data);
        request.acks = 0;
        agents[(number % AGENTS) as usize].send(&request, PRODUCE_VERSION).unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    let metric = "millrace_topic_records_received_total{topic=\"merged\"}";
    broker.await_metric(metric, Some(LINES.into()));
    wait_until("all windows have ended", || {
        broker.query("topic analyze merged --duration 0")["sampled_records"] == LINES
    });

    let analysis = broker.query("topic analyze plain --duration 0");
    let predicted = change(&analysis, "merge-zstd")["stored_bytes_per_record"].as_f64().unwrap();
    let stored = segment_bytes(&broker, "merged", PARTITIONS) / f64::from(LINES);
    println!("predicted {predicted}, stored {stored:.2}");
    assert!((predicted / stored - 1.0).abs() <= 0.2);
}

#[test]
fn analysis_shows_skew_and_offers_no_merging_of_idempotent_batches() {
    let broker = CliBroker::start();
    broker.fails("topic analyze t", 1, "does not exist");
    broker.query("topic create t -p 4");
    broker.fails("topic analyze t --duration 0", 1, "has no records");

    let mut connection = broker.connect();
    let producer =
        ProducerStamp { id: ProducerId(connection.producer_id()), epoch: 0, base_sequence: 0 };
    connection.append("t", 1, batch(producer, (0..60).map(line)));
    connection.append("t", 2, batch(producer, (0..20).map(line)));

    // Nothing arrives during the observation, so the stored records are used.
    let analysis = broker.query("topic analyze t --duration 1");
    assert_eq!(analysis["observed_seconds"], Value::Null);
    assert_eq!(column(&analysis["partitions"], "records"), json!([0, 60, 20, 0]));
    assert_eq!(analysis["skew"], json!(3.0));
    assert_eq!(analysis["codec_percent"], json!({ "none": 100.0 }));
    assert_eq!(column(&analysis["changes"], "change"), json!(["lz4", "zstd", "gzip", "segments"]));

    let printed = broker.ok(&["topic", "analyze", "t", "--duration=0"], b"");
    assert!(printed.contains("Idempotent producers wrote 100%"), "{printed}");
}

#[test]
fn doctor_names_a_topic_with_small_batches_and_its_client() {
    static IS_STOPPED: AtomicBool = AtomicBool::new(false);
    let broker = start();
    broker.query("topic create lines");

    let mut agent = Connection::open_as(broker.listen.parse().unwrap(), "shipper").unwrap();
    let sender = std::thread::spawn(move || {
        while !IS_STOPPED.load(Ordering::Relaxed) {
            for number in 0..100 {
                let request = produce_request("lines", 0, single_line(number));
                agent.send(&request, PRODUCE_VERSION).unwrap();
            }
            for _ in 0..100 {
                agent.acknowledgement().unwrap();
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    });

    wait_until("doctor names the topic and the client", || {
        let output = broker.run(&["doctor"], b"");
        ["WARNING [small-batches]", "topic lines", r#""shipper" (at 127.0.0.1)"#]
            .iter()
            .all(|part| text(&output.stdout).contains(part))
    });
    wait_until("the analysis observes the traffic", || {
        broker.query("topic analyze lines --duration 1")["records_per_second"].is_number()
    });

    let is_reported = || broker.findings("").contains(&"small-batches".to_owned());
    broker.query("topic alter lines --set millrace.segment.compression=zstd");
    wait_until("compression ends the warning", || !is_reported());
    broker.query("topic alter lines --set millrace.segment.compression=none");
    wait_until("the warning returns", is_reported);

    IS_STOPPED.store(true, Ordering::Relaxed);
    sender.join().unwrap();
    wait_until("the warning ends", || !is_reported());
}

#[test]
fn doctor_names_a_client_that_creates_a_producer_for_each_request() {
    let broker = start();
    broker.query("topic create lines");

    let mut client = Connection::open_as(broker.listen.parse().unwrap(), "pager").unwrap();
    for number in 0..300 {
        let id = ProducerId(client.producer_id());
        let stamp = ProducerStamp { id, epoch: 0, base_sequence: 0 };
        client.append("lines", 0, batch(stamp, [line(number)]));
    }

    broker.await_metric("millrace_producer_ids", Some(300.0));
    broker.await_metric("millrace_producer_ids_assigned_total", Some(300.0));
    wait_until("doctor names the client", || {
        text(&broker.run(&["doctor"], b"").stdout).contains(r#""pager" at 127.0.0.1"#)
    });
    assert!(broker.findings("").contains(&"producer-churn".to_owned()));
}
