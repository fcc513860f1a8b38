//! The process log when standard error is non-blocking or closed, and when a thread panics.

use std::io::{BufRead as _, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};

use millrace::logging::{self, Format, LoggingConfig};

use crate::support::{Connection, metrics, wait_until};

/// A broker that logs every request to a non-blocking socket. It is killed when dropped.
struct Verbose {
    child: Child,
    connection: Connection,
    admin: String,
    _dir: tempfile::TempDir,
}

impl Verbose {
    /// Returns the broker and the rest of its log.
    fn start() -> (Self, impl Iterator<Item = String>) {
        let dir = tempfile::tempdir().unwrap();
        let (reader, writer) = UnixStream::pair().unwrap();
        writer.set_nonblocking(true).unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_millrace"))
            .args(["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--data-dir"])
            .arg(dir.path())
            .env("RUST_LOG", "debug")
            .stderr(OwnedFd::from(writer))
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        let mut after = |text: &str| {
            lines.find_map(|it| Some(it.split_once(text)?.1.split(',').next()?.to_owned())).unwrap()
        };
        let connection = Connection::open(after("listening on ").parse().unwrap()).unwrap();
        (Self { child, connection, admin: after("health on http://"), _dir: dir }, lines)
    }

    fn terminate(&self) {
        Command::new("kill").args(["-TERM", &self.child.id().to_string()]).status().unwrap();
    }
}

impl Drop for Verbose {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// dxos/dxos#6227: a parent process had made standard error non-blocking.
#[test]
fn no_line_is_lost_when_a_non_blocking_output_is_full() {
    let (mut broker, lines) = Verbose::start();
    for _ in 0..3_000 {
        broker.connection.metadata().unwrap();
    }
    broker.terminate();
    assert_eq!(lines.filter(|line| line.contains("api=Metadata")).count(), 3_000);
}

/// typedb/typedb#7985: the first line after the reader had exited ended the server.
#[test]
fn a_broker_whose_output_is_closed_serves_and_counts_the_lost_lines() {
    let (mut broker, lines) = Verbose::start();
    drop(lines);
    wait_until("a lost line is counted", || {
        broker.connection.metadata().unwrap();
        !metrics(&broker.admin).contains("\nmillrace_log_lines_dropped_total 0\n")
    });
    broker.terminate();
    assert!(broker.child.wait().unwrap().success());
}

/// shotover/shotover-proxy#954: a panic put text into a JSON log. No request makes the broker
/// panic, so the test runs itself in another process that has the broker's log.
#[test]
fn a_panic_is_one_line_in_the_configured_format() {
    const CHILD: &str = "PANIC_WITH_THE_BROKER_LOG";
    if std::env::var_os(CHILD).is_some() {
        logging::log_panics();
        logging::init(&LoggingConfig { format: Format::Json, ..LoggingConfig::default() });
        logging::start_writer().unwrap();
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
