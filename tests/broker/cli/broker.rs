//! A broker that owns its data directory, and the commands that tests run against it.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Output, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use crate::support::{
    ANY_PORT, Broker, Connection, TIMEOUT, await_formed, millrace, wait_for, wait_for_value,
    wait_until, wait_until_eq,
};

/// A [`Broker`] that can be restarted in place. Its addresses are text, as commands take them.
pub(crate) struct CliBroker {
    process: Broker,
    pub(crate) data: TempDir,
    /// The address of the client listener.
    pub(crate) listen: String,
    /// The address of the admin port.
    pub(crate) admin: String,
    arguments: Vec<String>,
    /// The lines that were logged before the last restart.
    earlier_log: Vec<String>,
}

impl CliBroker {
    /// Starts a broker with one shard and waits until it listens.
    pub(crate) fn start() -> Self {
        Self::start_with(&["--shards", "1"])
    }

    pub(crate) fn start_with(arguments: &[&str]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let process = serve(ANY_PORT, data.path(), arguments).expect("the broker starts");

        Self {
            listen: process.address.to_string(),
            admin: process.admin(),
            process,
            data,
            arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
            earlier_log: Vec::new(),
        }
    }

    /// Starts a broker that allows everything until a resource has an ACL.
    pub(crate) fn with_authorizer() -> Self {
        Self::start_with(&[
            "--shards=1",
            "--set=authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "--set=allow.everyone.if.no.acl.found=true",
        ])
    }

    /// Starts the nodes 1 to 3, with the same promise as [`crate::support::Cluster`].
    pub(crate) fn cluster(arguments: &[&str]) -> [Self; 3] {
        let first = Self::start_with(&[&["--shards=1"], arguments].concat());
        let [second, third] = [(); 2].map(|()| {
            Self::start_with(&[&["--shards=1", "--join", &first.listen], arguments].concat())
        });

        await_formed([&first, &second, &third].map(|node| &node.process));
        wait_for_value(
            "doctor finds only defaults",
            || first.findings(""),
            |checks| checks.iter().all(|check| check.starts_with("default-")),
        );
        [first, second, third]
    }

    /// Sends the named signal and waits for the process to exit.
    pub(crate) fn end(&mut self, signal: &str) {
        self.process.signal(signal);
        self.process.wait();
    }

    /// Restarts the broker on the same data and at the same client address.
    pub(crate) fn start_again(&mut self) {
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        // A start can fail because the kernel releases the resources of a killed process asynchronously.
        let process =
            wait_for("the broker restarts", || serve(&self.listen, self.data.path(), &arguments));

        self.earlier_log.extend(self.process.log_lines());
        self.listen = process.address.to_string();
        self.admin = process.admin();
        self.process = process;
    }

    pub(crate) fn connect(&self) -> Connection {
        self.process.connect()
    }

    /// Returns everything that the broker has logged since its first start.
    pub(crate) fn log(&self) -> String {
        [self.earlier_log.clone(), self.process.log_lines()].concat().join("\n")
    }

    /// Sends bytes to the admin port and returns the whole response.
    pub(crate) fn admin_exchange(&self, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(&self.admin).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();

        let mut reply = Vec::new();
        // At its connection limit, the port closes a connection whose request is incomplete.
        let _ = stream.write_all(request).and_then(|()| stream.read_to_end(&mut reply));
        String::from_utf8(reply).unwrap()
    }

    /// Returns the status line and the body of the response to a GET.
    pub(crate) fn admin_get(&self, path: &str) -> (String, String) {
        let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n");
        let reply = self.admin_exchange(request.as_bytes());

        let (head, body) = reply.split_once("\r\n\r\n").unwrap_or_default();
        (head.lines().next().unwrap_or_default().to_owned(), body.to_owned())
    }

    /// Returns the rows of a list below `/cluster`.
    pub(crate) fn rows(&self, list: &str) -> Value {
        let (_, body) = self.admin_get(&format!("/cluster/{list}"));
        serde_json::from_str::<Value>(&body).expect(&body)["rows"].take()
    }

    /// Runs a command against this broker.
    pub(crate) fn run(&self, arguments: &[&str], input: &[u8]) -> Output {
        run(&[arguments, &["--bootstrap", &self.listen]].concat(), input)
    }

    /// Runs a command that must succeed and returns its output.
    pub(crate) fn ok(&self, arguments: &[&str], input: &[u8]) -> String {
        let output = self.run(arguments, input);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must succeed and parses its output as JSON.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.ok(&[arguments, &["--json"]].concat(), b"")).unwrap()
    }

    /// Like [`Self::json`], for arguments without spaces.
    pub(crate) fn query(&self, line: &str) -> Value {
        self.json(&line.split(' ').collect::<Vec<_>>())
    }

    /// Runs a command that must end with this status and an error that contains `part`.
    pub(crate) fn fails(&self, line: &str, status: i32, part: &str) {
        let output = self.run(&line.split(' ').collect::<Vec<_>>(), b"");
        let error = text(&output.stderr);
        assert!(
            output.status.code() == Some(status) && error.contains(part),
            "{line}: {}: {error}",
            output.status
        );
    }

    /// Returns the checks of `millrace doctor` that fail, except the one for the free space of the test machine.
    pub(crate) fn findings(&self, options: &str) -> Vec<String> {
        let line = format!("doctor --json {options}");
        let output = self.run(&line.split_whitespace().collect::<Vec<_>>(), b"");

        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let checks: Vec<String> =
            serde_json::from_value(column(&report["findings"], "check")).unwrap();
        checks.into_iter().filter(|check| check != "disk-low").collect()
    }

    /// Polls `/readyz` until the broker is ready.
    pub(crate) fn wait_ready(&self) {
        wait_until("the broker is ready", || self.admin_get("/readyz").0 == "HTTP/1.1 200 OK");
    }

    /// The value of a metric, labels included in its name.
    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        let (_, text) = self.admin_get("/metrics");
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        value.parse().ok()
    }

    /// Waits until a metric has this value, or with `None` until it is absent.
    #[track_caller]
    pub(crate) fn await_metric(&self, name: &str, value: Option<f64>) {
        wait_until_eq(name, value, || self.metric(name));
    }
}

/// Runs `millrace serve` with an empty environment. Returns `None` if it exits before it listens.
fn serve(listen: &str, data: &Path, arguments: &[&str]) -> Option<Broker> {
    let mut command = millrace();
    command.arg("serve").env_clear().stdout(Stdio::null());
    Broker::try_start(&mut command, listen, data, arguments)
}

/// Starts a server that closes every connection, and returns its address.
pub(crate) fn start_closing_server() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    address
}

/// Returns one field of each object in an array.
pub(crate) fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

/// Converts the output of a command to text.
pub(crate) fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

/// Starts the program with its standard streams piped.
pub(crate) fn spawn(arguments: &[&str]) -> Child {
    millrace()
        .args(arguments)
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Runs the program to its end with `input` on its standard input.
pub(crate) fn run(arguments: &[&str], input: &[u8]) -> Output {
    let mut child = spawn(arguments);
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_vec();
    // A program that refuses to start does not read its input.
    let writer = std::thread::spawn(move || drop(stdin.write_all(&input)));

    let output = child.wait_with_output().unwrap();
    writer.join().unwrap();
    output
}
