//! `millrace topic` and `millrace config` against a broker.

use serde_json::{Value, json};

use super::broker::{Broker, TIMEOUT, run, text};

#[test]
fn a_topic_is_created_described_altered_and_deleted() {
    let broker = Broker::start();
    let ok = |words: &[&str]| broker.ok(words, b"");
    let made = ok(&["topic", "create", "logs", "-p", "3", "-c", "retention.ms=60000"]);
    assert_eq!(made, "topic logs created with 3 partitions\n");
    ok(&["topic", "create", "logs", "--if-not-exists"]);

    let list = broker.json(&["topic", "list"]);
    assert_eq!(list[0]["name"], "logs");
    assert_eq!(list[0]["partitions"], 3);
    let table = ok(&["topic", "list"]);
    let row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..3], ["logs", "3", "1"]);

    let described = broker.json(&["topic", "describe", "logs"]);
    assert_eq!(described[0]["configs"], json!({"retention.ms": "60000"}));
    assert_eq!(described[0]["partitions"].as_array().map(Vec::len), Some(3));
    assert_eq!(described[0]["partitions"][2]["high_watermark"], 0);
    assert!(ok(&["topic", "describe", "logs"]).contains("retention.ms=60000"));

    ok(&[
        "topic",
        "alter",
        "logs",
        "--partitions",
        "5",
        "--set",
        "max.message.bytes=1000",
        "--unset",
        "retention.ms",
    ]);
    let described = broker.json(&["topic", "describe", "logs"]);
    assert_eq!(described[0]["partitions"].as_array().map(Vec::len), Some(5));
    assert_eq!(described[0]["configs"], json!({"max.message.bytes": "1000"}));

    assert_eq!(ok(&["topic", "delete", "logs"]), "deleted logs\n");
    ok(&["topic", "delete", "logs", "--if-exists"]);
    assert_eq!(ok(&["topic", "list"]), "no topics\n");
}

#[test]
fn a_command_on_several_topics_handles_the_valid_ones_and_names_the_invalid_ones() {
    let broker = Broker::start();
    let run = |words: &[&str], parts: &[&str]| {
        let output = broker.run(words, b"");
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{words:?}: {said}");
        assert!(parts.iter().all(|part| said.contains(part)), "{words:?}: {said}");
        text(&output.stdout).to_owned()
    };
    let made = run(&["topic", "create", "a", "b d", "c", "e f"], &["topic b d", "topic e f"]);
    assert_eq!(made.lines().count(), 2);
    let again = run(&["topic", "create", "a", "d"], &["Topic 'a' already exists."]);
    assert!(again.contains("topic d created"), "{again}");
    let missing = "Topic 'no' does not exist as expected";
    let shown = run(&["topic", "describe", "a", "no", "c", "--json"], &[missing]);
    let shown: Value = serde_json::from_str(&shown).unwrap();
    assert_eq!((&shown[0]["name"], &shown[1]["name"]), (&json!("a"), &json!("c")));
    assert_eq!(run(&["topic", "delete", "no", "a", "c", "nor"], &["no", "nor"]), "deleted a, c\n");
    assert_eq!(broker.json(&["topic", "list"]).as_array().map(Vec::len), Some(1));
}

#[test]
fn a_refused_auto_creation_is_logged() {
    for (options, name, why) in [
        (&["--shards", "1"][..], "bad name", "character"),
        (&["--shards", "1", "--set", "auto.create.topics.enable=false"], "t", "enable is false"),
    ] {
        let broker = Broker::start_with(options);
        assert_eq!(broker.run(&["produce", name], b"line\n").status.code(), Some(1));
        let begun = std::time::Instant::now();
        let is_reported = |line: &String| line.contains(&format!("{name:?}")) && line.contains(why);
        while !broker.said.lock().unwrap().iter().any(is_reported) {
            assert!(begun.elapsed() < TIMEOUT, "{:?}", broker.said);
        }
    }
}

#[test]
fn a_missing_disk_hides_only_its_own_partitions() {
    let disks = tempfile::tempdir().unwrap();
    let [one, two] = ["one", "two"].map(|name| disks.path().join(name));
    let dirs = format!("log.dirs={},{}", one.display(), two.display());
    let mut broker = Broker::start_with(&["--shards", "1", "--set", &dirs]);
    broker.ok(&["topic", "create", "t", "-p", "2"], b"");
    broker.ok(&["produce", "t", "-p", "0"], b"zero\n");
    broker.ok(&["produce", "t", "-p", "1"], b"one\n");
    let there = if one.join("t-0").exists() { "zero\n" } else { "one\n" };
    broker.end("TERM");
    std::fs::rename(&two, disks.path().join("away")).unwrap();
    std::fs::create_dir(&two).unwrap();
    broker.start_again();
    let output = broker.run(&["consume", "t"], b"");
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(1), there));
    let said = text(&output.stderr);
    assert!(said.contains("partition is offline"), "{said}");
    let partitions = &broker.json(&["topic", "describe", "t"])[0]["partitions"];
    let records: Vec<&Value> = (0..2).map(|at| &partitions[at]["records"]).collect();
    assert!(records.contains(&&json!(1)) && records.contains(&&Value::Null), "{records:?}");
}

#[test]
fn topic_and_broker_configs_are_set_and_reset() {
    let broker = Broker::start();
    broker.ok(&["topic", "create", "t"], b"");
    broker
        .ok(&["config", "set", "--topic", "t", "retention.bytes=5", "cleanup.policy=compact"], b"");
    let shown = broker.json(&["config", "describe", "--topic", "t"]);
    let names: Vec<&Value> = shown.as_array().unwrap().iter().map(|it| &it["name"]).collect();
    assert_eq!(names, ["cleanup.policy", "retention.bytes"]);
    broker.ok(&["config", "delete", "--topic", "t", "cleanup.policy"], b"");
    let shown = broker.json(&["config", "describe", "--topic", "t", "cleanup.policy"]);
    assert_eq!(shown[0]["value"], "delete");
    broker.ok(&["config", "set", "--broker", "all", "log.retention.ms=1000000"], b"");
    let shown = broker.json(&["config", "describe", "--broker", "1", "log.retention.ms"]);
    assert_eq!(shown[0]["value"], "1000000");
    assert_eq!(shown[0]["source"], "all brokers, dynamic");
}

#[test]
fn an_error_names_the_cause_the_location_and_the_remedy() {
    let broker = Broker::start();
    let cases: [(&[&str], i32, &[&str]); 6] = [
        (&["topic", "describe", "none"], 1, &["topic none", "UNKNOWN_TOPIC", "topic create"]),
        (&["topic", "create", "bad name"], 1, &["bad name", "INVALID_TOPIC", "1 to 249"]),
        (&["topic", "alter", "none"], 2, &["--partitions"]),
        (
            &["config", "set", "--broker", "77", "a=b"],
            1,
            &["broker 77 is not running", "running brokers: 1"],
        ),
        (&["config", "describe", "--broker", "x"], 2, &["`all`"]),
        (&["consume", "none"], 1, &["topic none"]),
    ];
    for (words, code, parts) in cases {
        let output = broker.run(words, b"");
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{words:?}: {said}");
        assert!(parts.iter().all(|part| said.contains(part)), "{words:?}: {said}");
    }
}

#[test]
fn an_unreachable_broker_is_distinguished_from_another_kind_of_server() {
    // Bound and never accepted from: connections are refused once it is gone.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let output = run(&["topic", "list", "--bootstrap", &address], b"");
    assert_eq!(output.status.code(), Some(3));
    let said = text(&output.stderr);
    assert!(said.contains(&format!("cannot connect to {address}")), "{said}");
    // An HTTP server is no broker.
    let broker = Broker::start();
    let output = run(&["topic", "list", "--bootstrap", &broker.admin], b"");
    assert_eq!(output.status.code(), Some(3));
    let said = text(&output.stderr);
    assert!(said.contains("is a Kafka listener"), "{said}");
}

#[test]
fn completion_scripts_know_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let output = run(&["completion", shell], b"");
        assert!(output.status.success());
        assert!(text(&output.stdout).contains("describe"), "{shell}");
    }
}
