//! Runs the servers under test as child processes.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use millrace_load::process::{
    ServerDir, ServerProcess, free_port, loopback, millrace_command, on_cpus,
};
use millrace_load::retry::retry;
use millrace_uring::sys;
use prometheus_parse::{Scrape, Value};

use crate::baseline::{Files, Kind, Loop};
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
    /// Returns a baseline that receives records on an epoll loop.
    pub const fn epoll_baseline(kind: Kind, files: Files) -> Self {
        Self::Baseline { kind, serve: Loop::Epoll, files, fetch_bytes: 0 }
    }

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
                let has_shard_listeners = set.iter().any(|pair| pair.starts_with(SHARD_LISTENERS));
                let listeners = if has_shard_listeners { ", address per shard" } else { "" };
                let wal = if set.iter().any(|pair| pair == NO_WAL) { ", no WAL" } else { "" };
                format!("{build} {backend}{shards}{listeners}{wal}")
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
pub(crate) const SHARD_LISTENERS: &str = "millrace.shard.listeners=";

/// The setting that disables the write-ahead log, so that each log is fsynced separately.
pub const NO_WAL: &str = "millrace.wal.bytes=0";

/// The directory and CPU for the servers.
#[derive(Clone, Debug)]
pub struct Placement {
    /// The parent of each server's directory.
    pub dir: PathBuf,
    /// The CPU for servers. The generator pins itself to another.
    pub server_cpu: Option<usize>,
}

/// The process group of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessGroup {
    /// The terminal's Ctrl-C stops the server together with this program.
    Inherited,
    /// The server keeps serving after Ctrl-C, and a [`Leash`] stops it if this program dies.
    Own,
}

impl ProcessGroup {
    fn apply(self, command: &mut Command) -> &mut Command {
        if self == Self::Own { command.process_group(0) } else { command }
    }

    fn leash(self, process: &ServerProcess) -> Result<Option<Leash>> {
        if self == Self::Own { Leash::on(&process.child).map(Some) } else { Ok(None) }
    }
}

/// A running server.
#[derive(Debug)]
pub struct Server {
    spec: Spec,
    placement: Placement,
    group: ProcessGroup,
    instance: Instance,
    dir: ServerDir,
    startup_time: Duration,
}

/// One process of a server. A restart replaces it.
#[derive(Debug)]
struct Instance {
    process: ServerProcess,
    addr: SocketAddr,
    admin: Option<SocketAddr>,
    _leash: Option<Leash>,
}

impl Server {
    /// Starts a server in an empty directory and waits until it responds.
    pub fn start(spec: &Spec, placement: &Placement) -> Result<Self> {
        Self::start_in(ProcessGroup::Inherited, spec, placement)
    }

    /// Like [`Self::start`], but Ctrl-C does not reach the server, so an interrupted run can finish.
    pub fn start_detached(spec: &Spec, placement: &Placement) -> Result<Self> {
        Self::start_in(ProcessGroup::Own, spec, placement)
    }

    /// Starts a server in a new directory, and records the time until its first response.
    fn start_in(group: ProcessGroup, spec: &Spec, placement: &Placement) -> Result<Self> {
        let dir = ServerDir::create(&placement.dir)?;
        if let Spec::Kafka { script, .. } = spec {
            format_kafka(script, &dir.data())?;
        }

        let started = Instant::now();
        let mut server = Self::launch_in(dir, group, spec, placement, free_port()?, &[])?;
        server.await_response()?;
        server.startup_time = started.elapsed();
        Ok(server)
    }

    /// Starts any Kafka-protocol broker through a script that takes the arguments of Kafka's, but
    /// has no separate formatting step. Ctrl-C does not reach the broker.
    pub fn start_script(script: &Path, set: Vec<String>, placement: &Placement) -> Result<Self> {
        let spec = Spec::Kafka { script: script.to_owned(), set };
        let dir = ServerDir::create(&placement.dir)?;
        let mut server =
            Self::launch_in(dir, ProcessGroup::Own, &spec, placement, free_port()?, &[])?;
        server.await_response()?;
        Ok(server)
    }

    /// Like [`Self::start`], but Apache Kafka is confined to the servers' CPU too.
    pub(crate) fn start_pinned(spec: &Spec, placement: &Placement) -> Result<Self> {
        let inherited = Placement { server_cpu: None, ..placement.clone() };
        on_cpus(placement.server_cpu.as_slice(), || Self::start(spec, &inherited))
    }

    /// Starts a server without waiting for it. A node of a cluster may not respond before the
    /// others have started.
    pub(crate) fn launch_at(
        spec: &Spec,
        placement: &Placement,
        port: u16,
        extra_args: &[String],
    ) -> Result<Self> {
        let dir = ServerDir::create(&placement.dir)?;
        Self::launch_in(dir, ProcessGroup::Inherited, spec, placement, port, extra_args)
    }

    /// Starts a server's process in `dir`, without waiting for its first response.
    fn launch_in(
        dir: ServerDir,
        group: ProcessGroup,
        spec: &Spec,
        placement: &Placement,
        port: u16,
        extra_args: &[String],
    ) -> Result<Self> {
        let instance = launch(spec, placement, &dir, group, port, extra_args)?;
        Ok(Self {
            spec: spec.clone(),
            placement: placement.clone(),
            group,
            instance,
            dir,
            startup_time: Duration::ZERO,
        })
    }

    pub(crate) fn await_response(&mut self) -> Result<()> {
        // A baseline is ready once it has reported its address.
        if self.spec.is_baseline() {
            return Ok(());
        }
        self.instance.process.await_response(self.instance.addr, &self.dir)
    }

    /// Restarts the server on the same directory and port, and returns the time to its first
    /// response.
    pub fn restart(&mut self) -> Result<Duration> {
        ensure!(self.has_exited()?, "the server is still running");

        let started = Instant::now();
        self.instance =
            launch(&self.spec, &self.placement, &self.dir, self.group, self.addr().port(), &[])?;
        self.await_response()?;
        Ok(started.elapsed())
    }

    /// Returns the time from the first start to the first response. It excludes Kafka's separate
    /// formatting step.
    pub(crate) const fn startup_time(&self) -> Duration {
        self.startup_time
    }

    /// Stops the process gracefully and returns how long that took.
    pub(crate) fn terminate(&mut self) -> Result<Duration> {
        self.instance.process.terminate()
    }

    /// Stops the process gracefully, or kills it if it does not exit, and removes its data.
    pub fn stop(mut self) -> Result<()> {
        self.terminate().map(drop)
    }

    /// Kills the process (SIGKILL).
    pub fn kill(&mut self) -> Result<()> {
        self.instance.process.kill()
    }

    /// Pauses the process for `time`.
    pub(crate) fn halt(&mut self, time: Duration) -> Result<()> {
        ensure!(!self.has_exited()?, "the server has exited");

        let child = &self.instance.process.child;
        sys::suspend(child)?;
        std::thread::sleep(time);
        Ok(sys::resume(child)?)
    }

    /// Returns whether the process has exited.
    pub(crate) fn has_exited(&mut self) -> Result<bool> {
        self.instance.process.has_exited()
    }

    /// Returns the server's configuration.
    pub(crate) const fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns the server's directory and CPU.
    pub const fn placement(&self) -> &Placement {
        &self.placement
    }

    /// Returns the server's address.
    pub const fn addr(&self) -> SocketAddr {
        self.instance.addr
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.instance.process.pid()
    }

    /// Returns the log directory.
    pub(crate) fn log_dir(&self) -> PathBuf {
        let data = self.dir.data();
        if matches!(self.spec, Spec::Kafka { .. }) { data.join("logs") } else { data }
    }

    /// Returns the last lines that the server has logged.
    pub(crate) fn log_tail(&self) -> String {
        self.dir.log_tail()
    }

    /// Waits until the cleaner's checkpoint lists partition 0 of a topic.
    pub(crate) fn await_compacted(&self, topic: &str, limit: Duration) -> Result<()> {
        let path = self.log_dir().join("cleaner-offset-checkpoint");
        let entry = format!("{topic} 0 ");
        retry(Duration::from_millis(10), limit, || {
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let is_listed = text.lines().any(|line| line.starts_with(&entry));
            ensure!(is_listed, "{} does not report {topic} as compacted", path.display());
            Ok(())
        })
    }

    /// Returns one metric, or 0 if the server does not report it.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        self.metrics().get(name).copied().unwrap_or(0.0)
    }

    /// Returns the broker's metrics by name, summed over labels. The map is empty for a server
    /// without metrics.
    pub(crate) fn metrics(&self) -> BTreeMap<String, f64> {
        self.instance.admin.and_then(|addr| scrape(addr).ok()).unwrap_or_default()
    }
}

/// Formats Kafka's log directory, as an administrator does once.
fn format_kafka(script: &Path, data: &Path) -> Result<()> {
    let mut command = Command::new(script);
    command.args([OsStr::new("0"), data.as_os_str()]).env("KAFKA_FORMAT_ONLY", "1");
    ensure!(command.stdin(Stdio::null()).status()?.success(), "cannot format the log directory");
    Ok(())
}

/// Starts a server's process. Only for a baseline does this wait until it listens.
fn launch(
    spec: &Spec,
    placement: &Placement,
    dir: &ServerDir,
    group: ProcessGroup,
    port: u16,
    extra_args: &[String],
) -> Result<Instance> {
    let addr = loopback(port);
    let cpus = placement.server_cpu.as_slice();

    match spec {
        Spec::Baseline { kind, serve, files, fetch_bytes } => {
            let mut command = Command::new(own_program()?);
            command.args(["serve", kind.name(), "--dir"]).arg(dir.data());
            command.args(["--fetch-bytes", &fetch_bytes.to_string()]);
            command.args(["--loop", &value_name(serve)]);
            command.args(["--files", &value_name(files), "--port", &port.to_string()]);
            command.args(extra_args).stdout(Stdio::piped()).stderr(dir.open_log()?);

            let mut process = ServerProcess::spawn(group.apply(&mut command), cpus)?;
            let leash = group.leash(&process)?;
            let addr = read_baseline_address(&mut process)?;
            Ok(Instance { process, addr, admin: None, _leash: leash })
        }
        Spec::Millrace { program, backend, shards, set } => {
            let admin = loopback(free_port()?);
            let mut command = millrace_command(program, addr, admin, dir);
            command.args(["--io-backend", backend, "--shards", &shards.to_string()]);
            command.args(extra_args);
            for pair in set {
                command.args(["--set", pair]);
            }

            let process = dir.spawn(group.apply(&mut command), cpus)?;
            Ok(Instance { _leash: group.leash(&process)?, process, addr, admin: Some(admin) })
        }
        Spec::Kafka { script, set } => {
            let mut command = Command::new(script);
            command.arg(port.to_string()).arg(dir.data()).args(set).args(extra_args);

            // Kafka is not pinned, so it must not inherit the CPU of a pinned generator.
            let cpus = if cpus.is_empty() {
                Vec::new()
            } else {
                millrace_host::Host::here().online_cpus()
            };
            let process = dir.spawn(group.apply(&mut command), &cpus)?;
            Ok(Instance { _leash: group.leash(&process)?, process, addr, admin: None })
        }
    }
}

/// Waits for the line in which a baseline reports its address.
fn read_baseline_address(process: &mut ServerProcess) -> Result<SocketAddr> {
    let stdout = process.child.stdout.take().context("stdout")?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;

    let addr = line.trim().strip_prefix("listening ");
    Ok(addr.context("the baseline did not report its address")?.parse()?)
}

/// Returns the name of a value on the command line.
pub(crate) fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map_or_default(|value| value.get_name().to_owned())
}

/// Returns this program's path, which users may rename. A test runs from another binary, and gets
/// the path from Cargo.
fn own_program() -> Result<PathBuf> {
    match std::env::var_os("CARGO_BIN_EXE_millrace-bench") {
        Some(program) => Ok(program.into()),
        None => Ok(std::env::current_exe()?),
    }
}

fn scrape(addr: SocketAddr) -> Result<BTreeMap<String, f64>> {
    let mut stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: bench\r\nConnection: close\r\n\r\n")?;
    sum_metrics(BufReader::new(stream))
}

/// Sums the series of each name, except for the buckets of histograms.
fn sum_metrics(response: impl BufRead) -> Result<BTreeMap<String, f64>> {
    let mut sums = BTreeMap::new();
    // The parser skips the lines of the response's head, because they are not samples.
    for sample in Scrape::parse(response.lines())?.samples {
        if let Value::Counter(value) | Value::Gauge(value) | Value::Untyped(value) = sample.value {
            *sums.entry(sample.metric).or_default() += value;
        }
    }
    Ok(sums)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_of_all_shards_are_summed() {
        let text = "HTTP/1.1 200 OK\r\n\n# HELP a b\na{shard=\"0\"} 2\na{shard=\"1\"} 3\nb 1.5\n";
        let metrics = sum_metrics(text.as_bytes()).expect("a slice can be read");
        assert_eq!(metrics.get("a"), Some(&5.0));
        assert_eq!(metrics.get("b"), Some(&1.5));
    }
}
