//! Starts other brokers, using scripts that are embedded in this program.

pub mod node;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use tempfile::TempDir;

use crate::leash::Leash;
use crate::run::protocol::{Protocol, WITHOUT_FOREIGN};
use crate::server::{DIRECTORY_PREFIX, free_port};

/// One node of each; see the scripts' heads.
const KAFKA: &str = include_str!("../targets/kafka.sh");
const RABBITMQ: &str = include_str!("../targets/rabbitmq.sh");
const PULSAR: &str = include_str!("../targets/pulsar.sh");
/// How long one may take to start, which may be to fetch it, and to stop.
const START_TIMEOUT: Duration = Duration::from_mins(10);
const STOP_TIMEOUT: Duration = Duration::from_mins(1);
const LOOK: Duration = Duration::from_millis(50);

/// Writes the script that runs Apache Kafka into `directory`.
pub fn kafka_script(directory: &Path) -> Result<PathBuf> {
    script(directory.join("kafka.sh"), KAFKA)
}

fn script(path: PathBuf, text: &str) -> Result<PathBuf> {
    fs::write(&path, text)?;
    fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    Ok(path)
}

/// A running broker with a protocol other than Kafka's. Dropping it stops the broker and removes
/// its data.
#[derive(Debug)]
pub struct Foreign {
    /// The broker's address, including the scheme.
    pub address: String,
    /// Leads a process group: these brokers consist of several processes.
    child: Child,
    _leash: Leash,
    root: TempDir,
}

impl Foreign {
    /// Starts a broker in a new directory under `dir`, and waits until it is ready or `stop` is
    /// set.
    pub fn start(protocol: Protocol, dir: &Path, stop: &AtomicBool) -> Result<Self> {
        ensure!(cfg!(feature = "foreign"), WITHOUT_FOREIGN);
        let root = tempfile::Builder::new().prefix(DIRECTORY_PREFIX).tempdir_in(dir)?;
        let ports = [free_port()?, free_port()?, free_port()?];
        let (text, port) = match protocol {
            Protocol::Streams => (RABBITMQ, ports[0]),
            Protocol::QuorumQueues => (RABBITMQ, ports[1]),
            Protocol::Pulsar => (PULSAR, ports[0]),
        };
        let (said, begun) = (root.path().join("server.log"), Instant::now());
        let log = File::create(&said)?;
        let mut command = Command::new(script(root.path().join("start.sh"), text)?);
        command.arg(root.path()).args(ports.map(|port| port.to_string())).process_group(0);
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        let address = format!("{}://127.0.0.1:{port}", protocol.scheme());
        let mut broker = Self { address, _leash: Leash::on(&child)?, child, root };
        while !broker.root.path().join("ready").exists() {
            ensure!(!stop.load(Ordering::Relaxed), "interrupted");
            if broker.child.try_wait()?.is_some() || begun.elapsed() > START_TIMEOUT {
                bail!("the broker did not start:\n{}", fs::read_to_string(said)?);
            }
            std::thread::sleep(LOOK);
        }
        Ok(broker)
    }

    /// Returns the ID of the broker's root process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Foreign {
    fn drop(&mut self) {
        for (signal, whom) in
            [("-TERM", self.pid().to_string()), ("-KILL", format!("-{}", self.pid()))]
        {
            let mut is_up = || matches!(self.child.try_wait(), Ok(None));
            let is_sent =
                is_up() && Command::new("kill").args([signal, "--", &whom]).status().is_ok();
            let begun = Instant::now();
            while is_sent && is_up() && begun.elapsed() < STOP_TIMEOUT {
                std::thread::sleep(LOOK);
            }
        }
    }
}
