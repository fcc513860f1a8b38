//! The built broker as a child process, with its log and its admin port.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use tempfile::TempDir;

use super::ports::Reservations;
use super::process::{file_limiter, launched_by};
use super::{
    ANY_PORT, Connection, MILLRACE, Process, millrace, wait_for, wait_until, wait_until_eq,
};

/// The number of log lines to show when a test fails.
const LINES_SHOWN: usize = 12;

/// A broker in a process of its own, which is killed when dropped.
///
/// The kernel chooses its ports unless the test names them. They are reserved when the process
/// exits, so that it can restart on them and its peers do not reach the broker of another test.
pub(crate) struct Broker {
    process: Process,
    /// The address of the first listener.
    pub(crate) address: SocketAddr,
    log: Arc<Mutex<Vec<String>>>,
    /// The data of a temporary broker. It follows `process`, so it is removed after the exit.
    directory: Option<TempDir>,
}

impl Deref for Broker {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Broker {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

impl Broker {
    /// Starts a broker on `dir` and waits until it listens.
    pub(crate) fn start(dir: &Path, arguments: &[&str]) -> Self {
        Self::start_on(ANY_PORT, dir, arguments)
    }

    /// Starts a broker whose data is removed with it.
    pub(crate) fn temporary(arguments: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut broker = Self::start(directory.path(), arguments);
        broker.directory = Some(directory);
        broker
    }

    /// Starts a broker with these listeners.
    pub(crate) fn start_on(listeners: &str, dir: &Path, arguments: &[&str]) -> Self {
        Self::try_start(&mut millrace(), listeners, dir, arguments).expect("the broker starts")
    }

    /// Starts a broker with a limit on open files.
    pub(crate) fn start_with_files(files_max: u32, dir: &Path, arguments: &[&str]) -> Self {
        let mut command = launched_by(&file_limiter(files_max), MILLRACE);
        Self::try_start(&mut command, ANY_PORT, dir, arguments).expect("the broker starts")
    }

    /// Runs `command` as a broker. If it exits before it listens, this prints its log and returns `None`.
    pub(crate) fn try_start(
        command: &mut Command,
        listeners: &str,
        dir: &Path,
        arguments: &[&str],
    ) -> Option<Self> {
        command.args(["--listen", listeners, "--data-dir"]).arg(dir).args(arguments);
        if !arguments.contains(&"--admin") {
            command.args(["--admin", ANY_PORT]);
        }
        let mut process = Process::spawn(command.stderr(Stdio::piped()));

        let stderr = process.child.stderr.take().unwrap();
        let mut lines = BufReader::new(stderr).lines().map_while(Result::ok);
        let mut log = Vec::new();
        let address = lines.find_map(|line| {
            log.push(line.clone());
            listener_address(&line)
        });
        let Some(address) = address else {
            eprintln!("the broker exited during startup:\n{}", log.join("\n"));
            return None;
        };

        let log = Arc::new(Mutex::new(log));
        follow_until_exit(lines, Arc::clone(&log));
        Some(Self { process, address, log, directory: None })
    }

    #[track_caller]
    pub(crate) fn connect(&self) -> Connection {
        Connection::open(self.address).expect("the broker accepts connections")
    }

    /// Returns a command against this broker. Spaces separate the arguments in `line`.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = millrace();
        command.args(line.split(' ')).args(["-b", &self.address.to_string()]);
        command
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(self) {
        drop(self);
    }

    /// Sends SIGTERM and waits. Returns whether the broker exited successfully.
    pub(crate) fn stop(mut self) -> bool {
        self.signal("TERM");
        self.wait().success()
    }

    /// Returns the lines of the log so far.
    pub(crate) fn log_lines(&self) -> Vec<String> {
        self.log.lock().unwrap().clone()
    }

    /// Returns the log so far.
    pub(crate) fn log(&self) -> String {
        self.log.lock().unwrap().join("\n")
    }

    pub(crate) fn has_logged(&self, text: &str) -> bool {
        self.log.lock().unwrap().iter().any(|line| line.contains(text))
    }

    /// Waits until the log contains `text`, and returns the log. A line may be written after the
    /// response to the request that caused it.
    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str) -> String {
        wait_until(text, || self.has_logged(text));
        self.log()
    }

    /// Returns the address of the admin port.
    pub(crate) fn admin(&self) -> String {
        let address = wait_for("the admin address is logged", || {
            self.log.lock().unwrap().iter().find_map(|line| admin_address(line))
        });
        address.to_string()
    }

    /// Returns the sum of a metric over all its series.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let text = admin_get(&self.admin(), "/metrics");
        let series = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
    }

    /// Waits until a metric has this sum. It may change after the response or the log line of its cause.
    #[track_caller]
    pub(crate) fn await_metric(&self, name: &str, value: u64) {
        wait_until_eq(name, value, || self.metric(name));
    }

    /// Returns the value of a series that must exist. Its name includes any labels.
    pub(crate) fn sample(&self, series: &str) -> u64 {
        let text = admin_get(&self.admin(), "/metrics");
        text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()).expect(series)
    }
}

impl Drop for Broker {
    /// Shows the end of the broker's log if the test is failing.
    fn drop(&mut self) {
        if std::thread::panicking() {
            let lines = self.log_lines();
            let tail = lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n");
            eprintln!("the log of the broker at {} ends with:\n{tail}", self.address);
        }
    }
}

/// Appends a broker's `lines` to `log` in the background. When they end, the broker has exited, and
/// the addresses that it has logged are reserved.
///
/// They are not reserved before the start, because a new node with a fixed port first waits to be
/// discovered by an existing cluster.
fn follow_until_exit(
    lines: impl Iterator<Item = String> + Send + 'static,
    log: Arc<Mutex<Vec<String>>>,
) {
    let reservations = Reservations::of_current_test();
    std::thread::spawn(move || {
        for line in lines {
            log.lock().unwrap().push(line);
        }

        let address_in = |line: &String| listener_address(line).or_else(|| admin_address(line));
        let addresses = log.lock().unwrap().iter().filter_map(address_in).collect();
        reservations.take_over(addresses);
    });
}

/// Reads a broker's log until it has named its first listener and its admin port, and returns both.
pub(crate) fn read_addresses(log: &mut impl Iterator<Item = String>) -> (SocketAddr, String) {
    let listener = log.find_map(|line| listener_address(&line)).unwrap();
    let admin = log.find_map(|line| admin_address(&line)).unwrap();
    (listener, admin.to_string())
}

fn listener_address(line: &str) -> Option<SocketAddr> {
    address_after("listening on ", line)
}

fn admin_address(line: &str) -> Option<SocketAddr> {
    address_after("metrics and health on http://", line)
}

/// Parses the address that follows `prefix` in a text or JSON log line.
fn address_after(prefix: &str, line: &str) -> Option<SocketAddr> {
    let (_, rest) = line.split_once(prefix)?;
    rest.split([' ', ',', '/', '"']).next()?.parse().ok()
}

/// Returns `arguments`, followed by `--set NAME=VALUE` for each of the settings.
pub(crate) fn with_settings<'a>(arguments: &[&'a str], settings: &[&'a str]) -> Vec<&'a str> {
    let flags = settings.iter().flat_map(|setting| ["--set", setting]);
    arguments.iter().copied().chain(flags).collect()
}

/// Returns the HTTP response of an admin port, including its headers.
pub(crate) fn admin_get(admin: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(admin).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}
