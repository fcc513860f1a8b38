//! Runs one node in a cgroup, and responds to each request with one line of JSON.
//!
//! When its input ends, the agent kills the node and removes its data and its cgroup. A lost
//! connection or a killed benchmark therefore leaves nothing running.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{BufRead, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use millrace_load::meter;
use millrace_load::process::{ServerDir, ServerProcess, free_port};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::links::Link;
use crate::cgroup::{Cgroup, CpuUsage, DiskLimit};
use crate::machine::hardware::{DeviceCounters, Devices};
use crate::machine::usage::Usage;
use crate::run::TOPIC_PREFIX;
use crate::run::watch::threads_of;
use crate::targets::node::{Endpoint, Node};

/// The first request. The response is the node's [`Endpoint`] and its machine's hardware.
#[derive(Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) dir: PathBuf,
    pub(super) ip: Ipv4Addr,
    /// The ports that other nodes have chosen but not yet opened.
    pub(super) taken: Vec<u16>,
    /// The limit on the node's memory in bytes.
    pub(super) memory: Option<u64>,
    pub(super) link_bytes_per_s: Option<u64>,
}

/// Any later request. It fails if the node has exited.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Installs the broker, and returns its version.
    Install(Node),
    Start(Node),
    /// Returns whether the node's script has created this file.
    Exists(String),
    Quota(Option<f64>),
    /// Starts to count the traffic of the node's [`Link`], and sets its limit in bytes per second.
    LinkLimit(Option<u32>),
    /// Sets the limit on writes to the disk in bytes per second.
    DiskLimit(Option<u32>),
    /// Writes the node's segments to the disk, within that limit.
    SyncSegments,
    /// Sets the nice value of the JIT compiler threads, if that is permitted.
    CompilerNice(i8),
    /// Returns the [`Usage`] since the previous such request.
    Usage,
    /// Returns the node's memory in bytes.
    Memory,
}

/// Handles requests until `input` ends.
pub fn serve(input: impl BufRead, mut output: impl Write) -> Result<()> {
    let mut agent: Option<Agent> = None;
    for line in input.lines() {
        let response = match &mut agent {
            Some(agent) => agent.handle(serde_json::from_str(&line?)?),
            // The first line is the `Setup`.
            None => Agent::new(&serde_json::from_str(&line?)?).map(|new| {
                let agent = agent.insert(new);
                json!((agent.endpoint, agent.devices.hardware()))
            }),
        };
        // The first line break ends any text that the login shell has printed.
        writeln!(output, "\n{}", json!(response.map_err(|error| format!("{error:#}"))))?;
        output.flush()?;
    }
    Ok(())
}

struct Agent {
    endpoint: Endpoint,
    cgroup: Cgroup,
    dir: ServerDir,
    has_memory_limit: bool,
    /// The separate group that a memory limit needs with cgroup v1.
    memory_group: Option<Cgroup>,
    devices: Devices,
    process: Option<ServerProcess>,
    link: Option<Link>,
    disk_limit: Option<DiskLimit>,
    counters: Counters,
}

impl Agent {
    /// Chooses a node's ports, and creates its cgroup and directory.
    fn new(setup: &Setup) -> Result<Self> {
        let Setup { dir, ip, taken, memory, link_bytes_per_s } = setup;
        TcpListener::bind((*ip, 0))
            .with_context(|| format!("{ip} is not an address of this host"))?;

        let mut ports = [0; 3];
        for port in &mut ports {
            while *port == 0 || taken.contains(port) {
                *port = free_port()?;
            }
        }

        let cgroup = Cgroup::cpu()?;
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = ServerDir::create(dir)?;
        let memory_group = memory.map(|bytes| cgroup.limit_memory(bytes)).transpose()?.flatten();
        let devices = Devices::find(Some(dir.path()), *ip, *link_bytes_per_s);
        let counters = Counters::read(&cgroup, &devices, dir.path(), None)?;
        Ok(Self {
            endpoint: Endpoint { ip: *ip, ports },
            cgroup,
            dir,
            has_memory_limit: memory.is_some(),
            memory_group,
            devices,
            process: None,
            link: None,
            disk_limit: None,
            counters,
        })
    }

    /// Executes a request. Every request fails once the broker has exited.
    fn handle(&mut self, request: Request) -> Result<Value> {
        let root = self.dir.path();
        if let Some(process) = &mut self.process
            && let Some(status) = process.child.try_wait()?
        {
            bail!("the broker ended with {status}:\n{}", self.dir.log_tail());
        }

        Ok(match request {
            Request::Install(node) => {
                let output = node.install_command(&self.dir)?.stderr(Stdio::inherit()).output()?;
                let text = String::from_utf8_lossy(&output.stdout);
                ensure!(output.status.success(), "cannot install the broker\n{text}");
                // The version is the first word with a dot in the last line.
                let mut words = text.lines().last().unwrap_or_default().split_whitespace();
                json!(words.find(|word| word.contains('.')).unwrap_or_default())
            }
            Request::Start(node) => {
                let mut command = node.command(&self.dir)?;
                if self.has_memory_limit {
                    command = self.memory_group.as_ref().unwrap_or(&self.cgroup).enclose(&command);
                }
                let process = self.dir.spawn(&mut command, &[])?;
                let pid = process.pid();
                self.process = Some(process);
                self.cgroup.add(pid)?;
                Value::Null
            }
            Request::Exists(file) => json!(root.join(file).exists()),
            Request::Quota(cores) => {
                self.cgroup.set_quota(cores)?;
                Value::Null
            }
            Request::LinkLimit(bytes_per_s) => {
                let link = match self.link {
                    Some(link) => link,
                    None => *self.link.insert(Link::create(self.endpoint.ports[0])?),
                };
                link.set_limit(bytes_per_s)?;
                Value::Null
            }
            Request::DiskLimit(bytes_per_s) => {
                self.disk_limit = None;
                if let Some(bytes_per_s) = bytes_per_s {
                    self.disk_limit = Some(DiskLimit::apply(&self.cgroup, root, bytes_per_s)?);
                }
                Value::Null
            }
            Request::SyncSegments => {
                // A segment of an earlier topic may have been deleted meanwhile.
                for file in segments(root).filter_map(|path| fs::File::open(path).ok()) {
                    file.sync_data()?;
                }
                Value::Null
            }
            Request::CompilerNice(nice) => {
                let threads =
                    self.cgroup.processes()?.into_iter().flat_map(meter::compiler_threads);
                let ids = threads.map(|(id, _)| id.to_string());
                let _set =
                    Command::new("renice").arg(nice.to_string()).arg("-p").args(ids).output();
                Value::Null
            }
            Request::Usage => {
                let now = Counters::read(&self.cgroup, &self.devices, root, self.link)?;
                let earlier = std::mem::replace(&mut self.counters, now);
                json!(self.counters.since(&earlier, &self.devices))
            }
            Request::Memory => {
                json!(self.cgroup.processes()?.into_iter().map(meter::own_memory).sum::<u64>())
            }
        })
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let Some(process) = self.process.take() else { return };

        // A throttled process is slow to exit. Other errors mean that a process has already exited.
        let _released = self.cgroup.set_quota(None);
        self.disk_limit = None;
        drop(process);

        // The node's descendants can outlive it, so the group is emptied, for at most 10 s.
        for _ in 0..200 {
            let processes = self.cgroup.processes().unwrap_or_default();
            if processes.is_empty() {
                break;
            }
            let pids = processes.iter().map(u32::to_string);
            let _killed =
                Command::new("sh").args(["-c", "kill -9 \"$@\"", "sh"]).args(pids).output();
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

struct Counters {
    read_at: Instant,
    cpu: CpuUsage,
    devices: DeviceCounters,
    /// The CPU time in ns by thread, and the sizes by inode. Entries can disappear.
    compilers: BTreeMap<u64, u64>,
    threads: BTreeMap<usize, u64>,
    lengths: BTreeMap<u64, u64>,
    allocated: BTreeMap<u64, u64>,
    /// The lengths by path, because a new topic can reuse the inodes of a deleted one.
    segments: BTreeMap<PathBuf, u64>,
    link_bytes: u64,
}

impl Counters {
    fn read(cgroup: &Cgroup, devices: &Devices, root: &Path, link: Option<Link>) -> Result<Self> {
        let with_length = |path: PathBuf| path.metadata().ok().map(|file| (path, file.len()));
        Ok(Self {
            read_at: Instant::now(),
            cpu: cgroup.usage()?,
            devices: devices.counters()?,
            threads: cgroup.processes()?.into_iter().flat_map(threads_of).collect(),
            segments: segments(root).filter_map(with_length).collect(),
            link_bytes: link.map_or(Ok(0), Link::bytes)?,
            lengths: file_sizes(root, Metadata::len),
            allocated: file_sizes(root, |file| file.blocks() * 512),
            compilers: cgroup.processes()?.into_iter().flat_map(meter::compiler_threads).collect(),
        })
    }

    fn since(&self, earlier: &Self, devices: &Devices) -> Usage {
        // A new entry counts in full, and one that has shrunk or disappeared counts as zero.
        fn growth<K: Ord>(now: &BTreeMap<K, u64>, then: &BTreeMap<K, u64>) -> u64 {
            now.iter().map(|(key, value)| value.saturating_sub(*then.get(key).unwrap_or(&0))).sum()
        }

        let seconds = (self.read_at - earlier.read_at).as_secs_f64();
        let (host, steal) = devices.use_between(&earlier.devices, &self.devices, seconds);
        // A busy compiler thread does not delay requests.
        let threads =
            self.threads.iter().filter(|(id, _)| !self.compilers.contains_key(&(**id as u64)));
        let busiest_ns =
            threads.map(|(id, ns)| ns.saturating_sub(*earlier.threads.get(id).unwrap_or(&0))).max();

        Usage {
            seconds,
            host,
            thread_busy: busiest_ns.unwrap_or(0) as f64 / 1e7 / seconds,
            cpu: self.cpu.since(earlier.cpu),
            compiler_s: growth(&self.compilers, &earlier.compilers) as f64 / 1e9,
            // The length misses writes into a sparse file, and compression reduces the allocation.
            stored: growth(&self.lengths, &earlier.lengths)
                .max(growth(&self.allocated, &earlier.allocated)),
            appended: growth(&self.segments, &earlier.segments),
            link_bytes: self.link_bytes.saturating_sub(earlier.link_bytes),
            steal,
        }
    }
}

/// Returns the segments of the benchmark's topics, whose log directory is directly below `root`.
fn segments(root: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = |directory: PathBuf| {
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let is_measured = |partition: &PathBuf| {
        let name = partition.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(TOPIC_PREFIX) && !name.ends_with("-delete")
    };
    let files = entries(root.to_owned()).flat_map(entries).filter(is_measured).flat_map(entries);
    files.filter(|path| path.extension().is_some_and(|extension| extension == "log"))
}

/// Returns the size of each file below `directory`, by inode.
fn file_sizes(directory: &Path, size: fn(&Metadata) -> u64) -> BTreeMap<u64, u64> {
    let mut sizes = BTreeMap::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            sizes.extend(file_sizes(&entry.path(), size));
        } else {
            sizes.insert(metadata.ino(), size(&metadata));
        }
    }
    sizes
}
