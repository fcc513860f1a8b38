//! A member of a cluster, which keeps its address and its data across restarts.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::Client;
use crate::support::network::Host;
use crate::support::process::{file_limiter, launched_by};
use crate::support::{ANY_PORT, Broker, MILLRACE};

/// How a node is started.
pub(crate) struct NodeConfig {
    /// The program that runs the broker, and its first arguments.
    launcher: Vec<String>,
    program: String,
    listener: String,
    /// A test may change them before a restart.
    pub(crate) arguments: Vec<String>,
    dir: PathBuf,
    _temporary: TempDir,
}

impl NodeConfig {
    /// Describes a node with a temporary directory and a free port on the loopback interface.
    pub(crate) fn new(arguments: &[&str]) -> Self {
        let temporary = tempfile::tempdir().unwrap();
        Self {
            launcher: Vec::new(),
            program: MILLRACE.to_owned(),
            listener: ANY_PORT.to_owned(),
            arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
            dir: temporary.path().to_owned(),
            _temporary: temporary,
        }
    }

    pub(crate) fn in_dir(self, dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ..self }
    }

    /// Sets the only listener, such as `SASL_SSL://127.0.0.1:0`.
    pub(crate) fn listening_on(self, listener: &str) -> Self {
        Self { listener: listener.to_owned(), ..self }
    }

    /// Runs another build.
    pub(crate) fn with_program(self, program: &str) -> Self {
        Self { program: program.to_owned(), ..self }
    }

    /// Limits the open files.
    pub(crate) fn with_files(self, files_max: u32) -> Self {
        Self { launcher: file_limiter(files_max), ..self }
    }

    /// Uses the standard ports of a host.
    pub(crate) fn on_host(mut self, host: &Host) -> Self {
        self.arguments.extend(["--admin".to_owned(), host.admin_address()]);
        Self { launcher: host.launcher(), listener: host.broker_address(), ..self }
    }

    fn start(&self, seeds: Option<&str>) -> Broker {
        let mut command = launched_by(&self.launcher, &self.program);
        let join = seeds.into_iter().flat_map(|seeds| ["--join", seeds]);
        let arguments: Vec<_> = self.arguments.iter().map(String::as_str).chain(join).collect();
        Broker::try_start(&mut command, &self.listener, &self.dir, &arguments)
            .expect("the node starts")
    }
}

/// It dereferences to its latest process, whose log remains after it has ended.
pub(crate) struct Node {
    broker: Broker,
    pub(crate) config: NodeConfig,
    pub(super) id: i32,
    /// Whether the test has neither ended nor paused the node.
    pub(super) is_running: bool,
}

impl Deref for Node {
    type Target = Broker;

    fn deref(&self) -> &Broker {
        &self.broker
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Broker {
        &mut self.broker
    }
}

impl Node {
    pub(super) fn start(mut config: NodeConfig, id: i32, seeds: Option<&str>) -> Self {
        let broker = config.start(seeds);
        let port = format!(":{}", broker.address.port());
        if let Some(host) = config.listener.strip_suffix(":0") {
            config.listener = host.to_owned() + &port;
        }
        Self { broker, config, id, is_running: true }
    }

    pub(crate) const fn id(&self) -> i32 {
        self.id
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.config.dir
    }

    /// Returns a client that relies on this node's metadata alone.
    pub(crate) fn client(&self) -> Client {
        Client::new([self.address])
    }

    pub(crate) fn kill(&mut self) {
        self.end("KILL");
    }

    /// Stops the node, which must exit successfully, and waits until its whole log has been read.
    #[track_caller]
    pub(crate) fn stop(&mut self) {
        assert!(self.end("TERM"), "the node has not stopped cleanly");
        self.wait_for_log("stopped cleanly");
    }

    /// Waits for the exit after a signal that the test has sent. Returns whether it was successful.
    pub(crate) fn wait(&mut self) -> bool {
        self.is_running = false;
        self.broker.wait().success()
    }

    fn end(&mut self, signal: &str) -> bool {
        self.signal(signal);
        self.wait()
    }

    /// Starts an ended node without `--join`, because its directory names its peers. It returns as soon as
    /// the node listens.
    pub(crate) fn restart(&mut self) {
        self.broker = self.config.start(None);
        self.is_running = true;
    }

    pub(crate) fn pause(&mut self) {
        self.signal("STOP");
        self.is_running = false;
    }

    pub(crate) fn resume(&mut self) {
        self.signal("CONT");
        self.is_running = true;
    }
}
