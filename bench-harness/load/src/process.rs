//! Launches a server as a child process, with a temporary directory, a log file and free ports.

use std::collections::VecDeque;
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self as unix, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use millrace_uring::sys;
use tempfile::TempDir;

use crate::client;

/// The name prefix of the servers' directories.
pub const DIRECTORY_PREFIX: &str = "bench-";
/// The lowest port that a server gets.
const PORTS_FROM: u16 = 10_000;
/// The number of port pairs to choose from.
const PORT_PAIRS: u16 = 10_000;
/// How long a broker may take to send its first response.
const START_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a process may take to exit after a signal.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);
/// The number of log lines that an error includes.
const LOG_TAIL_LINES: usize = 15;

/// The temporary directory of one server. Dropping it removes the server's files.
#[derive(Debug)]
pub struct ServerDir(TempDir);

impl ServerDir {
    /// Creates an empty directory under `parent`.
    pub fn create(parent: &Path) -> Result<Self> {
        Ok(Self(tempfile::Builder::new().prefix(DIRECTORY_PREFIX).tempdir_in(parent)?))
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns the path for the server's data.
    pub fn data(&self) -> PathBuf {
        self.path().join("data")
    }

    /// Returns the path of the file that receives the server's output.
    pub fn log_path(&self) -> PathBuf {
        self.path().join("server.log")
    }

    /// Opens the log file for appending.
    pub fn open_log(&self) -> Result<File> {
        Ok(File::options().create(true).append(true).open(self.log_path())?)
    }

    /// Returns the last lines that the server has logged.
    pub fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    /// Like [`ServerProcess::spawn`], with all output going to the log file.
    pub fn spawn(&self, command: &mut Command, cpus: &[usize]) -> Result<ServerProcess> {
        let log = self.open_log()?;
        ServerProcess::spawn(command.stdout(log.try_clone()?).stderr(log), cpus)
    }
}

/// A child process that is killed when it is dropped.
#[derive(Debug)]
pub struct ServerProcess {
    /// The handle of the process.
    pub child: Child,
}

impl ServerProcess {
    /// Starts a process that is confined to `cpus`, or to the caller's CPUs if the list is empty.
    pub fn spawn(command: &mut Command, cpus: &[usize]) -> Result<Self> {
        let child = on_cpus(cpus, || Ok(command.stdin(Stdio::null()).spawn()?))
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        Ok(Self { child })
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns whether the process has exited.
    pub fn has_exited(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Waits until the process responds to a Kafka request. An error includes the log in `dir`.
    pub fn await_response(&mut self, addr: SocketAddr, dir: &ServerDir) -> Result<()> {
        let started = Instant::now();
        loop {
            let response = client::await_response(addr, Duration::from_millis(200));
            if let Some(status) = self.child.try_wait()? {
                bail!("the server exited with {status}:\n{}", dir.log_tail());
            }

            let Err(error) = response else { return Ok(()) };
            ensure!(
                started.elapsed() <= START_TIMEOUT,
                "the server did not start within {} s: {error:#}\n{}",
                START_TIMEOUT.as_secs(),
                dir.log_tail()
            );
        }
    }

    /// Sends SIGTERM, and returns how long the process took to exit.
    pub fn terminate(&mut self) -> Result<Duration> {
        let started = Instant::now();
        let pid = self.pid().to_string();
        ensure!(Command::new("kill").args(["-TERM", &pid]).status()?.success(), "kill failed");

        while !self.has_exited()? {
            ensure!(started.elapsed() < STOP_TIMEOUT, "the server did not exit");
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(started.elapsed())
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _killed = self.kill();
    }
}

/// Returns the command that runs a Millrace broker with its data in `dir`.
///
/// The broker gets Kafka's durability contract, so that the figures of all brokers and builds are
/// comparable. A later `--set` overrides it.
pub fn millrace_command(
    program: &Path,
    listen: SocketAddr,
    admin: SocketAddr,
    dir: &ServerDir,
) -> Command {
    let mut command = Command::new(program);
    command.args(["serve", "--listen", &listen.to_string(), "--admin", &admin.to_string()]);
    command.arg("--data-dir").arg(dir.data());
    command.args(["--set", "millrace.durability=page-cache"]);
    command
}

/// Returns the address of a port on 127.0.0.1.
pub fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Returns a free port. The port above it, which Kafka's controller uses, is free too.
///
/// The ports are below the kernel's ephemeral range, where an outgoing connection could take them.
pub fn free_port() -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);

    // Benchmarks that start together have adjacent process ids, and must not try the same ports.
    let start = u16::try_from(std::process::id() * 17 % 4_999).context("port")?;
    let is_free = |port| TcpListener::bind(loopback(port)).is_ok();

    for _ in 0..PORT_PAIRS {
        let pair = start.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORT_PAIRS;
        let port = PORTS_FROM + 2 * pair;
        if claim(port) && is_free(port) && is_free(port + 1) {
            return Ok(port);
        }
    }
    bail!("no free port from {PORTS_FROM} to {}", PORTS_FROM + 2 * PORT_PAIRS)
}

/// Keeps other benchmarks from choosing `port` while its server starts or restarts. Returns false if
/// one of them has claimed it. A claim is an abstract socket, which ends with the process.
fn claim(port: u16) -> bool {
    /// Older claims are released, because each one takes a file descriptor.
    const CLAIMS_MAX: usize = 64;
    static CLAIMS: Mutex<VecDeque<UnixDatagram>> = Mutex::new(VecDeque::new());

    let name = unix::SocketAddr::from_abstract_name(format!("millrace-port-{port}"));
    match name.and_then(|name| UnixDatagram::bind_addr(&name)) {
        Ok(socket) => {
            let mut claims = CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
            claims.push_front(socket);
            claims.truncate(CLAIMS_MAX);
            true
        }
        // Any other error means that claims are unavailable, so the port is used without one.
        Err(error) => error.kind() != std::io::ErrorKind::AddrInUse,
    }
}

/// Runs `start` on a thread that is confined to `cpus`, which its child processes inherit. An empty
/// list stands for the caller's CPUs.
pub fn on_cpus<T: Send>(cpus: &[usize], start: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    if cpus.is_empty() {
        return start();
    }

    std::thread::scope(|scope| {
        let spawner = scope.spawn(|| {
            sys::confine_thread(cpus)?;
            start()
        });
        spawner.join().map_err(|_| anyhow!("the spawning thread has exited"))?
    })
}
