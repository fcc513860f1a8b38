//! The process log: its formats and filters, the `BROKER_LOGGER` resource, and a blocked reader.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;

use millrace_net::ErrorCode;
use millrace_net::messages::metadata::MetadataRequest;
use serde_json::Value;

use crate::support::{
    ANY_PORT, Broker, Connection, Process, Resource, admin_get, millrace, read_addresses,
    wait_until,
};

const LOGGERS: Resource<'_> = Resource::Loggers("1");
const REQUESTS: &str = "millrace.requests";

fn level_of(connection: &mut Connection, logger: &str) -> String {
    connection.config_value(LOGGERS, logger).unwrap()
}

#[test]
fn broker_logger_changes_a_level_at_run_time() {
    let broker = Broker::temporary(&["--shards", "2"]);
    let mut connection = broker.connect();
    connection.metadata().unwrap();
    assert_eq!(level_of(&mut connection, REQUESTS), "INFO");

    for (change, error) in [
        ((REQUESTS, Some("LOUD")), ErrorCode::InvalidConfig),
        (("kafka.server", Some("INFO")), ErrorCode::InvalidConfig),
        (("root", None), ErrorCode::InvalidRequest),
    ] {
        let changes = [("millrace.quorum", Some("TRACE")), change];
        assert_eq!(connection.alter_configs(LOGGERS, &changes).error_code, error.code());
        assert_eq!(level_of(&mut connection, "millrace.quorum"), "INFO", "nothing is applied");
    }

    connection.set_configs(LOGGERS, &[(REQUESTS, Some("DEBUG"))]);
    assert_eq!(level_of(&mut broker.connect(), REQUESTS), "DEBUG");
    broker.wait_for_log("DEBUG millrace.requests: request completed api=DescribeConfigs");

    connection.set_configs(LOGGERS, &[(REQUESTS, None)]);
    connection.metadata().unwrap();
    connection.set_configs(LOGGERS, &[("millrace.coordinator", Some("WARN"))]);
    let log = broker.wait_for_log("logger=millrace.coordinator");
    assert!(!log.contains("api=Metadata"), "{log}");
}

#[test]
fn rust_log_applies_unless_the_setting_is_given() {
    let environment = [("RUST_LOG", "other_program=trace,millrace.requests=debug")];
    for (arguments, expected) in
        [(&[][..], "DEBUG"), (&["--set", "millrace.logging.level=millrace.req=error"], "ERROR")]
    {
        let dir = tempfile::tempdir().unwrap();
        let broker = Broker::try_start(
            millrace().envs(environment.iter().copied()),
            ANY_PORT,
            dir.path(),
            arguments,
        )
        .unwrap();
        assert_eq!(level_of(&mut broker.connect(), REQUESTS), expected);
    }
}

/// tokio-rs/tracing#2104 and strimzi/strimzi-kafka-operator#7586: a level was silently not applied.
#[test]
fn a_level_from_the_environment_is_applied_or_reported() {
    for (variable, value, expected, is_reported) in [
        ("KAFKA_LOG4J_ROOT_LOGLEVEL", "DEBUG", "DEBUG", false),
        ("RUST_LOG", "root=debug", "DEBUG", false),
        ("RUST_LOG", "millrace.requests = fatal", "FATAL", false),
        ("RUST_LOG", "millrace.requests=2", "WARN", false),
        ("RUST_LOG", "millrace.requests", "TRACE", false),
        ("RUST_LOG", "millrace.requests=", "INFO", true),
        ("RUST_LOG", "none", "INFO", true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let broker =
            Broker::try_start(millrace().envs([(variable, value)]), ANY_PORT, dir.path(), &[])
                .unwrap();

        let level = level_of(&mut broker.connect(), REQUESTS);
        let has_warning = broker.has_logged("skipping");
        assert_eq!((level.as_str(), has_warning), (expected, is_reported), "{value}");
    }
}

/// KAFKA-18831 and KAFKA-13625. The loggers are taken from the manual, which must name real ones.
#[test]
fn each_documented_logger_can_be_turned_off_and_returned_to_the_root_level() {
    let manual = include_str!("../../docs/LOGGING.md");
    let table = manual.split_once("## Loggers").unwrap().1.split("\n## ").next().unwrap();
    let names: Vec<_> = table
        .lines()
        .filter_map(|row| row.strip_prefix("| `millrace.")?.split('`').next())
        .collect();

    let broker = Broker::temporary(&[]);
    let mut connection = broker.connect();

    for logger in names.iter().map(|name| format!("millrace.{name}")) {
        for (change, expected) in [
            ((logger.as_str(), Some("OFF")), "OFF"),
            (("root", Some("WARN")), "OFF"),
            ((logger.as_str(), None), "WARN"),
            (("root", Some("ERROR")), "ERROR"),
        ] {
            connection.set_configs(LOGGERS, &[change]);
            assert_eq!(level_of(&mut connection, &logger), expected, "{change:?}");
        }
    }
    assert_eq!(names.len(), millrace_logging::target::ALL.len());
}

/// Flowfin/jellyfin-plugin-sso#1195: a right-to-left override reordered the rest of a line.
#[test]
fn a_client_id_can_neither_split_nor_reorder_a_line() {
    let dir = tempfile::tempdir().unwrap();
    let broker =
        Broker::try_start(millrace().envs([("RUST_LOG", "debug")]), ANY_PORT, dir.path(), &[])
            .unwrap();
    for client_id in ["a\u{202e}b", "a\u{2028}\u{85}\0b"] {
        Connection::open_as(broker.address, client_id).unwrap().metadata().unwrap();
    }

    broker.wait_for_log(r"=a\u202eb ");
    broker.wait_for_log(r#"="a\u2028\u0085\x00b" "#);
}

/// stacklok/toolhive-registry-server#93: text lines were mixed into a JSON log.
#[test]
fn an_invalid_setting_is_reported_in_the_configured_format() {
    let dir = tempfile::tempdir().unwrap();
    let output = millrace()
        .args(["--listen", "127.0.0.1:0", "--set", "num.partitions=many"])
        .env("MILLRACE_LOGGING_FORMAT", "json")
        .current_dir(dir.path())
        .output()
        .unwrap();

    let line: Value = serde_json::from_slice(&output.stderr).unwrap();
    assert!(line["message"].as_str().unwrap().contains("num.partitions"), "{line}");
}

#[test]
fn json_lines_have_fields_and_repeats_are_suppressed() {
    let dir = tempfile::tempdir().unwrap();
    let arguments =
        ["--set", "millrace.logging.format=json", "--set", "millrace.logging.repeats.max=1"];
    let broker = Broker::start(dir.path(), &arguments);

    wait_until("a repeated line is suppressed", || {
        let mut stream = TcpStream::connect(broker.address).unwrap();
        // The negative frame length makes the broker log a warning and close the connection.
        stream.write_all(&[0xff; 8]).unwrap();
        let _closed = stream.read(&mut [0]);
        broker.metric("millrace_log_lines_suppressed_total") > 0
    });

    let log = broker.wait_for_log("millrace.network");
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let refusal = lines.iter().find(|line| line["target"] == "millrace.network").unwrap();
    assert_eq!(refusal["level"], "WARN");
    assert!(refusal["peer"].as_str().unwrap().starts_with("127.0.0.1:"), "{refusal}");
}

#[test]
fn the_reason_for_an_exit_is_logged_at_any_level() {
    let dir = tempfile::tempdir().unwrap();
    let _holds_the_lock = Broker::start(dir.path(), &[]);
    let output = millrace()
        .args(["--listen", "127.0.0.1:0", "--set", "millrace.logging.level=off", "--data-dir"])
        .arg(dir.path())
        .output()
        .unwrap();

    let log = String::from_utf8(output.stderr).unwrap();
    assert!(log.lines().count() == 1 && log.contains("ERROR millrace: stopped: "), "{log}");
}

#[test]
fn requests_are_served_while_standard_error_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = millrace();
    command.args(["--listen", ANY_PORT, "--admin", ANY_PORT, "--data-dir"]).arg(dir.path());
    let mut process = Process::spawn(command.env("RUST_LOG", "debug").stderr(Stdio::piped()));
    let mut lines =
        BufReader::new(process.child.stderr.take().unwrap()).lines().map(Result::unwrap);
    let (address, admin) = read_addresses(&mut lines);

    // Nothing reads the pipe from here on. A blocked shard would make a request time out.
    let mut connection = Connection::open(address).unwrap();
    for _ in 0..300 {
        for _ in 0..100 {
            connection.send(&MetadataRequest::default(), 8).unwrap();
        }
        for _ in 0..100 {
            connection.receive::<MetadataRequest>(8).unwrap();
        }
    }
    let has_dropped =
        !admin_get(&admin, "/metrics").contains("\nmillrace_log_lines_dropped_total 0\n");

    process.signal("TERM");
    let rest: Vec<String> = lines.collect();
    assert!(process.wait().success());
    assert!(has_dropped);
    assert!(rest.iter().any(|line| line.contains("too slowly dropped=")), "{:?}", rest.last());
}
