//! `millrace topic` and `millrace config` against a broker.

use serde_json::{Value, json};

use super::broker::{CliBroker, run, text};
use crate::support::{reserve_address, wait_until};

#[test]
fn a_topic_is_created_described_altered_and_deleted() {
    let broker = CliBroker::start();
    let ok = |arguments: &[&str]| broker.ok(arguments, b"");
    let created = ok(&["topic", "create", "logs", "-p", "3", "-c", "retention.ms=60000"]);
    assert_eq!(created, "topic logs created with 3 partitions\n");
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
    let broker = CliBroker::start();
    let run_failing = |arguments: &[&str], parts: &[&str]| {
        let output = broker.run(arguments, b"");
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {stderr}");
        assert!(parts.iter().all(|part| stderr.contains(part)), "{arguments:?}: {stderr}");
        text(&output.stdout).to_owned()
    };

    let created =
        run_failing(&["topic", "create", "a", "b d", "c", "e f"], &["topic b d", "topic e f"]);
    assert_eq!(created.lines().count(), 2);
    let again = run_failing(&["topic", "create", "a", "d"], &["Topic 'a' already exists."]);
    assert!(again.contains("topic d created"), "{again}");

    let missing = "Topic 'no' does not exist as expected";
    let described = run_failing(&["topic", "describe", "a", "no", "c", "--json"], &[missing]);
    let described: Value = serde_json::from_str(&described).unwrap();
    assert_eq!((&described[0]["name"], &described[1]["name"]), (&json!("a"), &json!("c")));

    assert_eq!(
        run_failing(&["topic", "delete", "no", "a", "c", "nor"], &["no", "nor"]),
        "deleted a, c\n"
    );
    assert_eq!(broker.json(&["topic", "list"]).as_array().map(Vec::len), Some(1));
}

#[test]
fn a_refused_auto_creation_is_logged() {
    for (options, name, reason) in [
        (&["--shards", "1"][..], "bad name", "character"),
        (&["--shards", "1", "--set", "auto.create.topics.enable=false"], "t", "enable is false"),
    ] {
        let broker = CliBroker::start_with(options);
        assert_eq!(broker.run(&["produce", name], b"line\n").status.code(), Some(1));
        let is_refusal = |line: &str| line.contains(&format!("{name:?}")) && line.contains(reason);
        wait_until("the refusal is logged", || broker.log().lines().any(is_refusal));
    }
}

#[test]
fn a_missing_disk_hides_only_its_own_partitions() {
    let disks = tempfile::tempdir().unwrap();
    let [one, two] = ["one", "two"].map(|name| disks.path().join(name));
    let dirs = format!("log.dirs={},{}", one.display(), two.display());
    let mut broker = CliBroker::start_with(&["--shards", "1", "--set", &dirs]);
    broker.ok(&["topic", "create", "t", "-p", "2"], b"");
    broker.ok(&["produce", "t", "-p", "0"], b"zero\n");
    broker.ok(&["produce", "t", "-p", "1"], b"one\n");
    let available = if one.join("t-0").exists() { "zero\n" } else { "one\n" };

    broker.end("TERM");
    // An empty directory remains, like the mount point of a missing disk.
    std::fs::rename(&two, disks.path().join("away")).unwrap();
    std::fs::create_dir(&two).unwrap();
    broker.start_again();

    let output = broker.run(&["consume", "t"], b"");
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(1), available));
    let stderr = text(&output.stderr);
    assert!(stderr.contains("partition is offline"), "{stderr}");

    let partitions = &broker.json(&["topic", "describe", "t"])[0]["partitions"];
    let records: Vec<&Value> = (0..2).map(|index| &partitions[index]["records"]).collect();
    assert!(records.contains(&&json!(1)) && records.contains(&&Value::Null), "{records:?}");
}

#[test]
fn topic_and_broker_configs_are_set_and_reset() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t"], b"");
    broker
        .ok(&["config", "set", "--topic", "t", "retention.bytes=5", "cleanup.policy=compact"], b"");
    let configs = broker.json(&["config", "describe", "--topic", "t"]);
    let names: Vec<&Value> =
        configs.as_array().unwrap().iter().map(|config| &config["name"]).collect();
    assert_eq!(names, ["cleanup.policy", "retention.bytes"]);

    broker.ok(&["config", "delete", "--topic", "t", "cleanup.policy"], b"");
    let configs = broker.json(&["config", "describe", "--topic", "t", "cleanup.policy"]);
    assert_eq!(configs[0]["value"], "delete");

    broker.ok(&["config", "set", "--broker", "all", "log.retention.ms=1000000"], b"");
    let configs = broker.json(&["config", "describe", "--broker", "1", "log.retention.ms"]);
    assert_eq!(configs[0]["value"], "1000000");
    assert_eq!(configs[0]["source"], "all brokers, dynamic");
}

#[test]
fn an_error_names_the_cause_the_location_and_the_remedy() {
    let broker = CliBroker::start();
    // Status 1 means that the operation failed, and 2 that the command line is invalid.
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

    for (arguments, code, parts) in cases {
        let output = broker.run(arguments, b"");
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
        assert!(parts.iter().all(|part| stderr.contains(part)), "{arguments:?}: {stderr}");
    }
}

#[test]
fn an_unreachable_broker_is_distinguished_from_another_kind_of_server() {
    let address = reserve_address().to_string();
    let output = run(&["topic", "list", "--bootstrap", &address], b"");
    assert_eq!(output.status.code(), Some(3));
    let stderr = text(&output.stderr);
    assert!(stderr.contains(&format!("cannot connect to {address}")), "{stderr}");

    // The admin port speaks HTTP, not the Kafka protocol.
    let broker = CliBroker::start();
    let output = run(&["topic", "list", "--bootstrap", &broker.admin], b"");
    assert_eq!(output.status.code(), Some(3));
    let stderr = text(&output.stderr);
    assert!(stderr.contains("is a Kafka listener"), "{stderr}");
}

#[test]
fn completion_scripts_know_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let output = run(&["completion", shell], b"");
        assert!(output.status.success());
        assert!(text(&output.stdout).contains("describe"), "{shell}");
    }
}
