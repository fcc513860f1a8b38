//! The `millrace tune` commands that do not change the host.

use std::process::Command;
use std::time::Duration;

use millrace_engine::ProducerStamp;
use serde_json::{Value, json};

use super::broker::{CliBroker, run, spawn, text};
use crate::support::{batch, require_programs, wait_until};

#[test]
fn a_broker_uses_the_append_mode_that_the_disk_probe_chose() {
    let mut broker = CliBroker::start();
    let directory = broker.data.path().to_str().unwrap().to_owned();
    broker.end("TERM");
    let peer = CliBroker::start();

    let probe = run(
        &[
            "tune",
            "probe",
            "--data-dir",
            &directory,
            "--seconds",
            "1",
            "--json",
            "--peer",
            &peer.listen,
        ],
        b"",
    );
    // The probe cannot run on a machine without io_uring.
    if !probe.status.success() {
        let error = text(&probe.stderr);
        assert!(error.contains("direct I/O requires io_uring"), "{error}");
        return;
    }

    let measured: Value = serde_json::from_slice(&probe.stdout).unwrap();
    assert!(measured.as_array().unwrap().len() >= 10, "{measured}");
    assert!(text(&probe.stdout).contains("peer: there and back"), "{measured}");
    let times_logged = |broker: &CliBroker, text: &str| {
        wait_until(text, || broker.log().contains(text));
        broker.log().lines().filter(|line| line.contains(text)).count()
    };

    broker.start_again();
    assert_eq!(times_logged(&broker, "from millrace-probe.json"), 1);
    broker.end("KILL");

    // A truncated file does not prevent startup.
    std::fs::write(broker.data.path().join("millrace-probe.json"), "{").unwrap();
    broker.start_again();
    assert_eq!(times_logged(&broker, "millrace-probe.json cannot be used"), 1);
}

#[test]
fn invalid_tuning_input_is_rejected_with_its_location() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("work");
    let path = path.to_str().unwrap();
    let refused = |arguments: &[&str]| {
        let output = run(arguments, b"");
        assert!(!output.status.success(), "{arguments:?}");
        text(&output.stderr).to_owned()
    };

    let error = refused(&["tune", "probe", "--data-dir", path]);
    assert!(error.contains("no such directory"), "{error}");

    // UTF-16 with a byte order mark, as Windows saves it.
    let workload: Vec<u8> =
        "\u{feff}partitions=4\r\nacks=2\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(path, workload).unwrap();
    let error = refused(&["tune", "search", "--workload", path]);
    assert!(error.contains("line 2 is invalid: `acks=2`: acks must be 1 or all"), "{error}");
}

/// The search tries producer batches of 1 MiB, which exceed a topic's default limit.
#[test]
fn settings_are_found_for_short_records_under_seccomp() {
    let Some(()) = require_programs(&["python3"]) else { return };
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().to_str().unwrap();
    let file = dir.path().join("work");
    std::fs::write(&file, "partitions=1\nrecord.bytes=100\nconsumers=1\nreads=1").unwrap();

    let arguments = ["tune", "search", "--mebibytes", "1", "--data-dir", directory, "--workload"];
    let output = super::seccomp::confined().args(arguments).arg(&file).output().unwrap();
    assert!(output.status.success(), "{}: {}", output.status, text(&output.stderr));
    assert!(text(&output.stdout).contains("batch.size="), "{}", text(&output.stdout));
}

#[test]
fn the_checks_use_the_directories_and_the_limits_of_the_running_broker() {
    let broker = CliBroker::start();
    broker.wait_ready();
    let directory = broker.data.path().to_str().unwrap();
    let pid = millrace_host::Host::here()
        .opener_of(&broker.data.path().join(millrace_uring::LOCK_FILE))
        .unwrap()
        .to_string();
    let limited = Command::new("prlimit").args(["--pid", &pid, "--nofile=777:777"]).status();
    assert!(limited.unwrap().success());

    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, format!("\u{feff}log.dirs = {directory} \r\n")).unwrap();
    let config = config.path().to_str().unwrap();

    for target in [["-b", &broker.listen], ["--config", config], ["--data-dir", directory]] {
        let output = run(&[&["tune", "check", "--json"], &target[..]].concat(), b"");
        let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
        let files = findings.iter().find(|finding| finding["name"] == "open files").unwrap();
        assert_eq!(files["found"], "777", "{target:?}");
        assert_eq!(files["directories"], json!([directory]), "{target:?}");
        assert_eq!(output.status.code(), Some(1));

        let plan = run(&[&["tune", "plan", "--format=systemd"], &target[..]].concat(), b"");
        assert!(text(&plan.stdout).contains("LimitNOFILE"), "{target:?}");
    }
}

#[test]
fn a_partition_with_all_the_traffic_is_named_from_the_samples_of_a_running_broker() {
    let broker = CliBroker::start_with(&[
        "--shards=2",
        "--set=replica.high.watermark.checkpoint.interval.ms=500",
    ]);
    broker.query("topic create logs -p 4");
    let mut client = broker.connect();
    let records = batch(ProducerStamp::default(), [[b'x'; 8_000]]);

    // The load lasts as long as the command. A busy machine may add findings before this one.
    wait_until("the partition is named", || {
        let mut watching =
            spawn(&["tune", "bottleneck", "--duration=2", "--json", "-b", &broker.listen]);
        while watching.try_wait().unwrap().is_none() {
            client.append_with_retries("logs", 2, &records);
            std::thread::sleep(Duration::from_millis(20));
        }

        let output = watching.wait_with_output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(report["nodes"][0]["shards"].as_array().unwrap().len(), 2, "{report}");
        report["findings"].to_string().contains("Partition logs:2 ")
    });
}
