//! What segment compression saves: its prediction, and the sizes that commands and the page show.

use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::messages::node_status::NodeStatusRequest;
use millrace_status::protocol::{ReportKind, StatusResponse};
use serde_json::Value;

use super::analysis::{change, line, start};
use super::broker::{CliBroker, text};
use crate::support::{batch, wait_until};

const CREATE: &str = "-c segment.bytes=1MiB -c millrace.segment.compression.lag.ms=0";

/// Returns the base offset and the size of each segment of partition 0, and whether it is compressed.
fn segments(broker: &CliBroker, topic: &str) -> Vec<(u32, u32, bool)> {
    // The directory of a new topic may not exist yet.
    let entries = broker.data.path().join(format!("{topic}-0")).read_dir().into_iter().flatten();
    let segments = entries.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().unwrap();
        let stem = name.strip_suffix(".log")?;
        let bytes = u32::try_from(entry.metadata().ok()?.len()).unwrap();
        Some((stem[..20].parse().unwrap(), bytes, stem.contains("zstd")))
    });

    let mut segments: Vec<_> = segments.collect();
    segments.sort_unstable();
    segments
}

/// Closes one segment, with batches of several idempotent producers.
fn fill(broker: &CliBroker, topic: &str, batch_lines: u32) {
    let mut connection = broker.connect();
    let ids = [(); 20].map(|()| ProducerId(connection.producer_id()));
    let mut lines = (0..).map(line);

    let mut base_sequence = 0;
    while segments(broker, topic).len() < 2 {
        for id in ids {
            let stamp = ProducerStamp { id, epoch: 0, base_sequence };
            connection.append(topic, 0, batch(stamp, lines.by_ref().take(batch_lines as usize)));
        }
        base_sequence += batch_lines as i32;
    }
}

/// Waits for the compression of the closed segment, and returns its bytes per record.
fn await_compression(broker: &CliBroker, topic: &str) -> f64 {
    wait_until("the segment is compressed", || {
        matches!(segments(broker, topic)[..], [(0, _, true), (1.., _, false)])
    });
    let segments = segments(broker, topic);
    f64::from(segments[0].1) / f64::from(segments[1].0)
}

fn assert_predicted(change: &Value, stored: f64) {
    let predicted = change["stored_bytes_per_record"].as_f64().unwrap();
    println!("{}: predicted {predicted}, stored {stored:.2}", change["command"]);
    assert!((predicted / stored - 1.0).abs() <= 0.2);
}

#[test]
fn predicted_segments_are_within_a_fifth_of_the_compressed_files() {
    let broker = start();
    for (topic, batch_lines, codec) in
        [("two", 2, "producer"), ("fifty", 50, "producer"), ("zstd", 2, "zstd")]
    {
        broker.query(&format!("topic create {topic} {CREATE} -c compression.type={codec}"));
        fill(&broker, topic, batch_lines);

        let analysis = broker.query(&format!("topic analyze {topic} --duration 0"));
        let segments = change(&analysis, "segments");
        broker.query(segments["command"].as_str().unwrap().trim_start_matches("millrace "));
        assert_predicted(segments, await_compression(&broker, topic));
    }

    let analysis = broker.query("topic analyze two --duration 0");
    assert_eq!(change(&analysis, "segments")["applied"], true);
    assert_eq!(analysis["recommended"], Value::Null);

    // Without its codec, this topic would store what the first one does.
    let analysis = broker.query("topic analyze zstd --duration 0");
    assert_eq!(analysis["recommended"], "segments-only");
    assert_predicted(change(&analysis, "segments-only"), await_compression(&broker, "two"));
}

#[test]
fn describe_and_the_page_show_the_saving_and_retention_counts_original_bytes() {
    let broker = start();
    broker.query(&format!("topic create t {CREATE}"));
    fill(&broker, "t", 50);
    let original = segments(&broker, "t")[0].1;
    assert_eq!(broker.query("topic describe t")[0]["saved_bytes"], 0);

    broker.query("topic alter t --set millrace.segment.compression=zstd");
    await_compression(&broker, "t");
    let saved = original - segments(&broker, "t")[0].1;
    wait_until("the page has the saving", || broker.rows("topics")[0]["saved_bytes"] == saved);
    assert_eq!(broker.query("topic describe t")[0]["partitions"][0]["saved_bytes"], saved);
    assert!(broker.ok(&["topic", "describe", "t"], b"").contains("(compression saves "));

    wait_until("describe has the stages", || {
        broker.query("topic describe t")[0]["compression"]["compressed_bytes"] == original
    });
    let described = broker.ok(&["topic", "describe", "t"], b"");
    assert!(described.contains(" in open segments\nkept: "), "{described}");
    let page = broker.rows("topics?topic=t");
    assert!(page[0]["compression"].as_str().unwrap().starts_with("2 MB compressed"), "{page:?}");
    assert!(page[0]["retention"].is_string());

    // The files are smaller than this limit, but their records are not.
    let output = broker.run(&["topic", "alter", "t", "--set", "retention.bytes=900000"], b"");
    assert!(text(&output.stderr).contains("it now deletes up to"), "{output:?}");
}

#[test]
fn a_report_of_storage_has_only_the_requested_topics() {
    let broker = start();
    for topic in ["a", "b"] {
        broker.query(&format!("topic create {topic} -c retention.ms=3600000"));
    }

    let reported = |names: &[&str]| -> Vec<String> {
        let topics = names.iter().map(|name| (*name).to_owned()).collect();
        let request = NodeStatusRequest { topics, ..ReportKind::Storage.request() };
        let response = broker.connect().request(&request, 0).unwrap();
        let report = StatusResponse::from(response).report.unwrap();
        report.storage.unwrap().topics.into_iter().map(|topic| topic.name).collect()
    };
    wait_until("both are tallied", || reported(&["b", "a"]) == ["a", "b"]);
    assert_eq!(reported(&["b", "b", "missing"]), ["b"]);
}

#[test]
fn describe_names_the_limit_that_decides_at_the_present_rate() {
    let broker = start();
    broker.query("topic create t -c retention.ms=3600000");
    let retention = || broker.query("topic describe t")[0]["retention"].clone();
    wait_until("the time decides", || retention()["seconds"] == 3_600);
    assert_eq!(retention()["limit"], "retention.ms");

    broker.query("topic alter t --set retention.bytes=10000");
    wait_until("the size decides", || {
        broker.connect().append("t", 0, batch(ProducerStamp::default(), (0..50).map(line)));
        retention()["limit"] == "retention.bytes"
    });
}
