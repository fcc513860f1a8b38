//! Runs a Millrace process on a free loopback port with a temporary data directory, and kills it on
//! drop.

use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

/// How long a start may take on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings with which Kafka was recorded: no initial rebalance delay, few internal partitions.
const RECORDING_SETTINGS: [&str; 4] =
    ["--set", "group.initial.rebalance.delay.ms=0", "--set", "offsets.topic.num.partitions=4"];

/// The setting that postpones the first retention check, which would delete the old records of
/// whichever case is running.
pub(crate) const RETENTION_DELAY: &str = "log.initial.task.delay.ms";

/// A running broker.
pub struct Broker {
    child: Child,
    directory: PathBuf,
    /// `HOST:PORT` of its listener.
    pub bootstrap: String,
}

impl Broker {
    /// Starts `binary` with an empty data directory and waits until it accepts connections.
    ///
    /// Its standard error goes to `broker.log` in the data directory's parent, and is shown if it
    /// exits.
    pub fn start(binary: &Path, arguments: &[&str]) -> Result<Self> {
        let port = free_port()?;
        let admin_port = free_port()?;
        let directory =
            std::env::temp_dir().join(format!("millrace-oracle-{}-{port}", std::process::id()));
        std::fs::create_dir_all(&directory)?;

        let log = directory.join("broker.log");
        let bootstrap = format!("127.0.0.1:{port}");
        let log_file = std::fs::File::create(&log)?;
        let child = Command::new(binary)
            .arg("serve")
            .args(["--listen", &bootstrap])
            .args(["--admin", &format!("127.0.0.1:{admin_port}")])
            .arg("--data-dir")
            .arg(directory.join("data"))
            .args(RECORDING_SETTINGS)
            .args(["--set", &format!("{RETENTION_DELAY}=3600000")])
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .spawn()
            .with_context(|| binary.display().to_string())?;
        let mut broker = Self { child, directory, bootstrap };

        let start = Instant::now();
        while TcpStream::connect(&broker.bootstrap).is_err() {
            let exit_status = broker.child.try_wait()?;
            if exit_status.is_some() || start.elapsed() > START_TIMEOUT {
                let text = std::fs::read_to_string(&log).unwrap_or_default();
                bail!("the broker did not start ({exit_status:?}):\n{text}");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(broker)
    }

    /// Returns the broker's standard output and error so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.directory.join("broker.log")).unwrap_or_default()
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// Returns a loopback port that is currently unused.
fn free_port() -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;

    // The side that closes first stays in TIME_WAIT. For that minute, the kernel assigns the port to
    // no other socket, but a server that names it can listen on it.
    let _client = TcpStream::connect(address)?;
    drop(listener.accept()?);
    Ok(address.port())
}
