//! Runs the servers under test as child processes.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;
use millrace_uring::sys;
use tempfile::TempDir;

use crate::baseline::{Files, Kind, Loop};
use crate::client;
use crate::leash::Leash;

/// The kind and configuration of a server.
#[derive(Clone, Debug)]
pub enum Spec {
    /// One of this program's baselines.
    Baseline {
        /// The kind of baseline.
        kind: Kind,
        /// The event loop.
        serve: Loop,
        /// How the baseline reuses its files.
        files: Files,
        /// The record bytes in each `source` response.
        fetch_bytes: u32,
    },
    /// A Millrace broker.
    Millrace {
        /// The executable.
        program: PathBuf,
        /// The value of `--io-backend`.
        backend: String,
        /// The value of `--shards`.
        shards: u16,
        /// Additional `key=value` settings.
        set: Vec<String>,
    },
    /// Apache Kafka, started by a script that takes PORT, DIR and `key=value` settings and runs in
    /// the foreground.
    Kafka {
        /// The script.
        script: PathBuf,
        /// Additional `key=value` settings.
        set: Vec<String>,
    },
}

impl Spec {
    /// Returns a short name for tables.
    pub fn name(&self) -> String {
        match self {
            Self::Baseline { kind: Kind::Source, serve: Loop::Epoll, .. } => "source".to_owned(),
            Self::Baseline { kind: Kind::Source, .. } => "source threads".to_owned(),
            Self::Baseline { kind: Kind::Echo, serve, .. } => format!("echo {}", value_name(serve)),
            Self::Baseline { kind, files, serve, .. } => {
                let files = value_name(files);
                let serve = if *serve == Loop::Threads { " threads" } else { "" };
                format!("{} {files}{serve}", kind.name())
            }
            Self::Millrace { program, backend, shards, set } => {
                let build =
                    program.file_stem().map_or("millrace".into(), |name| name.to_string_lossy());
                let shards = if *shards == 1 { String::new() } else { format!(" x{shards}") };
                let has_own = set.iter().any(|pair| pair.starts_with(SHARD_LISTENERS));
                let own = if has_own { ", address per shard" } else { "" };
                let wal = if set.iter().any(|pair| pair == NO_WAL) { ", no WAL" } else { "" };
                format!("{build} {backend}{shards}{own}{wal}")
            }
            Self::Kafka { .. } => "kafka".to_owned(),
        }
    }

    /// Returns whether this is a baseline.
    pub const fn is_baseline(&self) -> bool {
        matches!(self, Self::Baseline { .. })
    }
}

/// The setting that gives each shard an address of its own.
pub const SHARD_LISTENERS: &str = "millrace.shard.listeners=";

/// The setting that disables the write-ahead log, so that each log is fsynced separately.
pub const NO_WAL: &str = "millrace.wal.bytes=0";

/// The name prefix of the servers' data directories.
pub(crate) const DIRECTORY_PREFIX: &str = "bench-";

/// The directory and CPU for the servers.
#[derive(Clone, Debug)]
pub struct Place {
    /// The parent of each server's directory.
    pub dir: PathBuf,
    /// The CPU for servers. The generator pins itself to another.
    pub server_cpu: Option<usize>,
}

/// A running server.
#[derive(Debug)]
pub struct Server {
    spec: Spec,
    place: Place,
    child: Child,
    addr: SocketAddr,
    admin: Option<SocketAddr>,
    root: TempDir,
    start_took: Duration,
}

/// The lowest port a server gets.
const PORTS_FROM: u16 = 10_000;
/// Pairs of ports to choose from.
const PORT_PAIRS: u16 = 10_000;
/// How long a server may take until it answers.
const START_TIMEOUT: Duration = Duration::from_mins(2);
/// How long it may take to end when asked.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);

impl Server {
    /// Starts a server in an empty directory and waits until it responds.
    pub fn start(spec: &Spec, place: &Place) -> Result<Self> {
        let root = tempfile::Builder::new().prefix(DIRECTORY_PREFIX).tempdir_in(&place.dir)?;
        if let Spec::Kafka { script, .. } = spec {
            format_kafka(script, &root.path().join("data"))?;
        }
        let begun = Instant::now();
        let mut server = Self::launch_in(root, spec, place, (free_port()?, &[]))?;
        server.await_response()?;
        server.start_took = begun.elapsed();
        Ok(server)
    }

    /// Starts any Kafka-protocol broker through a script that takes the arguments of Kafka's, but
    /// has no separate formatting step.
    pub fn start_script(script: &Path, set: Vec<String>, place: &Place) -> Result<Self> {
        let spec = Spec::Kafka { script: script.to_owned(), set };
        let mut server = Self::launch_at(&spec, place, free_port()?, &[])?;
        server.await_response()?;
        Ok(server)
    }

    /// Like [`Self::start`], but Apache Kafka is confined to the servers' CPU too.
    pub(crate) fn start_pinned(spec: &Spec, place: &Place) -> Result<Self> {
        let inherited = Place { server_cpu: None, ..place.clone() };
        on_cpus(place.server_cpu.as_slice(), || Self::start(spec, &inherited))
    }

    /// Starts one of several, which may not answer before the others are there.
    ///
    /// - `more`: further arguments.
    pub(crate) fn launch_at(
        spec: &Spec,
        place: &Place,
        port: u16,
        more: &[String],
    ) -> Result<Self> {
        let root = tempfile::Builder::new().prefix(DIRECTORY_PREFIX).tempdir_in(&place.dir)?;
        Self::launch_in(root, spec, place, (port, more))
    }

    fn launch_in(root: TempDir, spec: &Spec, place: &Place, how: (u16, &[String])) -> Result<Self> {
        let (child, addr, admin) = launch(spec, place, root.path(), how)?;
        let (spec, place) = (spec.clone(), place.clone());
        Ok(Self { spec, place, child, addr, admin, root, start_took: Duration::ZERO })
    }

    pub(crate) fn await_response(&mut self) -> Result<()> {
        if self.spec.is_baseline() {
            return Ok(());
        }

        let begun = Instant::now();
        loop {
            let response = client::await_response(self.addr, Duration::from_millis(200));
            if let Some(status) = self.child.try_wait()? {
                bail!("the server exited with {status}:\n{}", self.log_tail());
            }
            if response.is_ok() || begun.elapsed() > START_TIMEOUT {
                return response.map(drop).with_context(|| self.log_tail());
            }
        }
    }

    /// Restarts the server on the same directory and port, and returns the time to its first
    /// response.
    pub fn restart(&mut self) -> Result<Duration> {
        ensure!(self.has_ended()?, "the server is still running");
        let begun = Instant::now();
        (self.child, self.addr, self.admin) =
            launch(&self.spec, &self.place, self.root.path(), (self.addr.port(), &[]))?;
        self.await_response()?;
        Ok(begun.elapsed())
    }

    /// Returns the time from the first start to the first response. It excludes Kafka's separate
    /// formatting step.
    pub const fn start_took(&self) -> Duration {
        self.start_took
    }

    /// Stops the process gracefully and returns how long that took.
    pub fn terminate(&mut self) -> Result<Duration> {
        let begun = Instant::now();
        let pid = self.pid().to_string();
        ensure!(Command::new("kill").args(["-TERM", &pid]).status()?.success(), "kill failed");
        while self.child.try_wait()?.is_none() {
            ensure!(begun.elapsed() < STOP_TIMEOUT, "the server did not exit");
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(begun.elapsed())
    }

    /// Stops the process gracefully, or kills it if it does not exit, and removes its data.
    pub fn stop(mut self) -> Result<()> {
        self.terminate().map(drop)
    }

    /// Kills the process (SIGKILL).
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Pauses the process for `time`.
    pub fn halt(&mut self, time: Duration) -> Result<()> {
        ensure!(!self.has_ended()?, "the server has exited");
        sys::halt(&self.child, sys::Halt::Begin)?;
        std::thread::sleep(time);
        Ok(sys::halt(&self.child, sys::Halt::End)?)
    }

    /// Has the process end should this one die.
    pub(crate) fn leash(&self) -> Result<Leash> {
        Leash::on(&self.child)
    }

    /// Returns whether the process has exited.
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Returns the server's configuration.
    pub const fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns the server's directory and CPU.
    pub const fn place(&self) -> &Place {
        &self.place
    }

    /// Returns the server's address.
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the log directory.
    pub fn log_dir(&self) -> PathBuf {
        let data = self.root.path().join("data");
        if matches!(self.spec, Spec::Kafka { .. }) { data.join("logs") } else { data }
    }

    /// Returns the last lines that the server has logged.
    pub(crate) fn log_tail(&self) -> String {
        log_tail(self.root.path())
    }

    /// Returns the broker's metrics by name, summed over labels. The map is empty for a server
    /// without metrics.
    pub fn metrics(&self) -> BTreeMap<String, f64> {
        self.admin.and_then(|addr| scrape(addr).ok()).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // An error means that it is gone already.
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Returns the last lines that the server in `root` has logged.
pub(crate) fn log_tail(root: &Path) -> String {
    let log = std::fs::read_to_string(root.join("server.log")).unwrap_or_default();
    let lines: Vec<&str> = log.lines().rev().take(15).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

/// Formats Kafka's log directory, as an administrator does once.
fn format_kafka(script: &Path, data: &Path) -> Result<()> {
    let mut command = Command::new(script);
    command.args([OsStr::new("0"), data.as_os_str()]).env("KAFKA_FORMAT_ONLY", "1");
    ensure!(command.stdin(Stdio::null()).status()?.success(), "cannot format the log directory");
    Ok(())
}

/// A port that is free, and the one above it, which Kafka's controller takes.
///
/// Below the kernel's range for outgoing connections: one of those may hold any port above 32,767.
pub(crate) fn free_port() -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Benchmarks that start together have adjacent process ids, and must not try the same ports.
    let start = u16::try_from(std::process::id() * 17 % 4_999).context("port")?;
    for _ in 0..PORT_PAIRS {
        let pair = start.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % PORT_PAIRS;
        let port = PORTS_FROM + 2 * pair;
        if TcpListener::bind(("127.0.0.1", port)).is_ok()
            && TcpListener::bind(("127.0.0.1", port + 1)).is_ok()
        {
            return Ok(port);
        }
    }
    bail!("no free port from {PORTS_FROM} to {}", PORTS_FROM + 2 * PORT_PAIRS)
}

type Launched = (Child, SocketAddr, Option<SocketAddr>);

fn launch(
    spec: &Spec,
    place: &Place,
    root: &Path,
    (port, more): (u16, &[String]),
) -> Result<Launched> {
    let log = File::options().create(true).append(true).open(root.join("server.log"))?;
    let data = root.join("data");
    match spec {
        Spec::Baseline { kind, serve, files, fetch_bytes } => {
            let mut command = Command::new(own_program()?);
            command.args(["serve", kind.name(), "--dir"]).arg(&data);
            command.args(["--fetch-bytes", &fetch_bytes.to_string()]);
            command.args(["--loop", &value_name(serve)]);
            command.args(["--files", &value_name(files), "--port", &port.to_string()]).args(more);
            let mut child = spawn(command.stdout(Stdio::piped()).stderr(log), place)?;
            let out = child.stdout.take().context("stdout")?;
            let mut line = String::new();
            BufReader::new(out).read_line(&mut line)?;
            let addr = line
                .trim()
                .strip_prefix("listening ")
                .context("the baseline did not report its address")?;
            Ok((child, addr.parse()?, None))
        }
        Spec::Millrace { program, backend, shards, set } => {
            let addr = SocketAddr::from(([127, 0, 0, 1], port));
            let admin = SocketAddr::from(([127, 0, 0, 1], free_port()?));
            let mut command = Command::new(program);
            command.args(["serve", "--io-backend", backend, "--listen", &addr.to_string()]);
            command.args(["--admin", &admin.to_string(), "--shards", &shards.to_string()]);
            command.arg("--data-dir").arg(&data).args(more);
            for pair in set {
                command.args(["--set", pair]);
            }
            let child = spawn(command.stdout(log.try_clone()?).stderr(log), place)?;
            Ok((child, addr, Some(admin)))
        }
        Spec::Kafka { script, set } => {
            let addr = SocketAddr::from(([127, 0, 0, 1], port));
            let mut command = Command::new(script);
            command.arg(addr.port().to_string()).arg(&data).args(set).args(more);
            command.stdout(log.try_clone()?).stderr(log);

            // Kafka is not pinned, so it must not inherit the CPU of a pinned generator.
            let cpus = place.server_cpu.map_or(Vec::new(), |_| (0..sys::online_cpus()).collect());
            let child = spawn_on(&mut command, &cpus)?;
            Ok((child, addr, None))
        }
    }
}

/// As the command line has it.
pub(crate) fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|it| it.get_name().to_owned()).unwrap_or_default()
}

/// This program's path. A test runs from another binary, one directory below the program.
fn own_program() -> Result<PathBuf> {
    let current = std::env::current_exe()?;
    if current.file_stem().is_some_and(|name| name == "millrace-bench") {
        return Ok(current);
    }
    let directory = current.ancestors().nth(2).context("the executable has no parent directory")?;
    Ok(directory.join("millrace-bench"))
}

/// Starts a process on the servers' CPU.
pub(crate) fn spawn(command: &mut Command, place: &Place) -> Result<Child> {
    spawn_on(command, place.server_cpu.as_slice())
}

fn spawn_on(command: &mut Command, cpus: &[usize]) -> Result<Child> {
    on_cpus(cpus, || Ok(command.stdin(Stdio::null()).spawn()?))
        .with_context(|| format!("cannot start {}", command.get_program().display()))
}

/// Runs `start` on a thread that is confined to `cpus`, which its child processes inherit. An empty
/// list stands for the caller's CPUs.
fn on_cpus<T: Send>(cpus: &[usize], start: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let spawner = scope.spawn(|| {
            if !cpus.is_empty() {
                sys::confine_thread(cpus)?;
            }
            start()
        });
        spawner.join().map_err(|_| anyhow::anyhow!("the spawning thread has exited"))?
    })
}

fn scrape(addr: SocketAddr) -> Result<BTreeMap<String, f64>> {
    let mut stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(parse_metrics(&text))
}

/// Parses the Prometheus text format and sums the series of each name.
pub fn parse_metrics(text: &str) -> BTreeMap<String, f64> {
    let mut metrics = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let Some((series, value)) = line.rsplit_once(' ') else { continue };
        let Ok(value) = value.parse::<f64>() else { continue };
        let name = series.split('{').next().unwrap_or(series);
        *metrics.entry(name.to_owned()).or_insert(0.0) += value;
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_of_all_shards_are_summed() {
        let text = "HTTP/1.1 200 OK\r\n\n# HELP a b\na{shard=\"0\"} 2\na{shard=\"1\"} 3\nb 1.5\n";
        let metrics = parse_metrics(text);
        assert_eq!(metrics.get("a"), Some(&5.0));
        assert_eq!(metrics.get("b"), Some(&1.5));
    }
}
