//! The process log when standard error is non-blocking or closed, and when a thread panics.

use std::io::{BufRead as _, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use millrace_logging::{Format, LoggingConfig};

use crate::support::{
    ANY_PORT, Connection, Process, admin_get, millrace, read_addresses, wait_until,
};

/// A broker that logs every request to a non-blocking socket. It is killed when dropped.
struct VerboseBroker {
    process: Process,
    connection: Connection,
    admin: String,
    _dir: tempfile::TempDir,
}

impl VerboseBroker {
    /// Returns the broker and the rest of its log.
    fn start() -> (Self, impl Iterator<Item = String>) {
        let dir = tempfile::tempdir().unwrap();
        let (reader, writer) = UnixStream::pair().unwrap();
        writer.set_nonblocking(true).unwrap();

        let process = Process::spawn(
            millrace()
                .args(["--listen", ANY_PORT, "--admin", ANY_PORT, "--data-dir"])
                .arg(dir.path())
                .env("RUST_LOG", "debug")
                .stderr(OwnedFd::from(writer)),
        );

        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        let (address, admin) = read_addresses(&mut lines);
        let connection = Connection::open(address).unwrap();
        (Self { process, connection, admin, _dir: dir }, lines)
    }
}

/// dxos/dxos#6227: a parent process had made standard error non-blocking.
#[test]
fn no_line_is_lost_when_a_non_blocking_output_is_full() {
    let (mut broker, lines) = VerboseBroker::start();
    // The log is not read yet, so these lines fill the socket's buffer.
    for _ in 0..3_000 {
        broker.connection.metadata().unwrap();
    }

    broker.process.signal("TERM");
    assert_eq!(lines.filter(|line| line.contains("api=Metadata")).count(), 3_000);
}

/// typedb/typedb#7985: the first line after the reader had exited ended the server.
#[test]
fn a_broker_whose_output_is_closed_serves_and_counts_the_lost_lines() {
    let (mut broker, lines) = VerboseBroker::start();
    drop(lines);
    wait_until("a lost line is counted", || {
        broker.connection.metadata().unwrap();
        !admin_get(&broker.admin, "/metrics").contains("\nmillrace_log_lines_dropped_total 0\n")
    });

    broker.process.signal("TERM");
    assert!(broker.process.wait().success());
}

/// shotover/shotover-proxy#954: a panic put text into a JSON log. No request makes the broker
/// panic, so the test runs itself in another process that has the broker's log.
#[test]
fn a_panic_is_one_line_in_the_configured_format() {
    const CHILD: &str = "PANIC_WITH_THE_BROKER_LOG";
    if std::env::var_os(CHILD).is_some() {
        millrace_logging::log_panics();
        millrace_logging::init(&LoggingConfig { format: Format::Json, ..LoggingConfig::default() });
        millrace_logging::start_writer().unwrap();
        panic!("two\nlines");
    }

    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--nocapture", "a_panic_is_one_line_in_the_configured_format"])
        .env(CHILD, "1")
        .output()
        .unwrap();
    let line: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
    assert!(line["message"].as_str().unwrap().ends_with("two\nlines"), "{line}");
}
