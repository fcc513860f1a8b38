//! Starts, limits and measures the nodes of a cluster through their agents.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Deployment;
use super::agent::{Request, Setup};
use crate::machine::hardware::Hardware;
use crate::machine::usage::Usage;
use crate::membership::{cluster_metadata, has_nodes};
use crate::run::Target;
use crate::targets::node::{Endpoint, Node, Product};
use crate::targets::settings::{NodeSize, Settings, owned_by};

const START_TIMEOUT: Duration = Duration::from_mins(3);
/// The variables that configure the brokers' scripts on every host.
const FORWARDED: [&str; 5] =
    ["KAFKA_VERSION", "KAFKA_HEAP", "PULSAR_VERSION", "PULSAR_MEM", "RABBITMQ_MEMORY"];

/// A cluster. Dropping it stops the nodes and removes their data.
pub(crate) struct Cluster {
    agents: Vec<Connection>,
    /// The configuration of the first node.
    first: Node,
    /// The machine of each node.
    pub(crate) hardware: Vec<Hardware>,
    /// The share of the smallest machine that a node has.
    pub(crate) node_size: NodeSize,
    /// The settings that the nodes get, as `key=value`.
    pub(crate) settings: Vec<String>,
    /// Whether the nodes run on the generator's machine.
    pub(crate) is_local: bool,
}

impl Cluster {
    /// Starts the agents, but not yet the nodes.
    pub(crate) fn connect(deployment: &Deployment, product: Product, nodes: usize) -> Result<Self> {
        let mut agents = Vec::new();
        let mut hardware = Vec::<Hardware>::new();
        let mut peers = Vec::<Endpoint>::new();
        for node in 0..nodes {
            let agent = agents.push_mut(Connection::open(deployment, node)?);
            let taken = peers.iter().flat_map(|peer| peer.ports).collect();
            let (endpoint, machine) = agent.call(&Setup {
                dir: deployment.dir.clone(),
                ip: agent.ip,
                taken,
                memory: deployment.memory,
                link_bytes_per_s: deployment.link_bytes_per_s,
            })?;
            peers.push(endpoint);
            hardware.push(machine);
        }

        let nodes_per_host = nodes.div_ceil(deployment.hosts.len().max(1));
        let cores = hardware.iter().map(|machine| machine.cores).min().unwrap_or(1);
        let memory = hardware.iter().map(|machine| machine.memory).min().unwrap_or(0);
        let node_size = NodeSize {
            cores: cores / nodes_per_host,
            memory: deployment.memory.unwrap_or(u64::MAX).min(memory / nodes_per_host as u64),
        };
        let settings = match deployment.launcher {
            Some(_) => {
                Settings { properties: owned_by("script", &deployment.set), ..Settings::default() }
            }
            None => Settings::of(product, deployment.sizing, node_size, &deployment.set),
        };

        let variable = |name: &str| Some((name.to_owned(), std::env::var(name).ok()?));
        let first = Node {
            product,
            peers,
            index: 0,
            secret: std::fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned(),
            // A remote agent uses the uploaded copy, which is next to its own program.
            millrace: if deployment.hosts.is_empty() { deployment.millrace.clone() } else { None },
            set: settings.properties.clone(),
            launcher: deployment.launcher.clone(),
            keystore: None,
            environment: FORWARDED
                .into_iter()
                .filter_map(variable)
                .chain(settings.environment.iter().cloned())
                .collect(),
        };
        let is_local = deployment.hosts.is_empty();
        Ok(Self { agents, first, hardware, node_size, settings: settings.listed(), is_local })
    }

    /// Returns a description of each node's machine.
    pub(crate) fn machines(&self) -> Vec<String> {
        self.hardware.iter().map(|machine| machine.description.clone()).collect()
    }

    /// Installs the broker where it is missing, and returns its version.
    /// If the hosts have different versions, they are separated by slashes.
    pub(crate) fn install(&mut self) -> Result<String> {
        let request = Request::Install(self.first.clone());
        let versions = self.agents.iter_mut().map(|agent| agent.call(&request));
        let mut versions = versions.collect::<Result<Vec<String>>>()?;
        versions.dedup();
        Ok(versions.join("/"))
    }

    /// Starts the nodes, and waits until they have formed a cluster.
    pub(crate) fn start(&mut self, stop: &AtomicBool) -> Result<Target> {
        let product = self.first.product;
        let count = self.agents.len();
        let Endpoint { ip, ports: [port, ..] } = self.first.peers[0];
        let exists = |file: &str| Request::Exists(file.to_owned());

        for index in 0..count {
            // Pulsar's other nodes start only once the first node's script creates this file.
            if product == Product::Pulsar && index == 1 {
                wait(stop, || self.agents[0].call(&exists("joinable")))?;
            }
            self.agents[index].call::<()>(&Request::Start(Node { index, ..self.first.clone() }))?;
        }

        // The "ready" file matters only for Pulsar and RabbitMQ, but the request also fails if a
        // node has exited.
        wait(stop, || {
            let ready: Vec<bool> = self.call_all(&exists("ready"))?;
            Ok(match product.protocol() {
                Some(_) => !ready.contains(&false),
                // Another broker may have no KRaft quorum to describe.
                None if self.first.launcher.is_some() => cluster_metadata((ip, port).into())
                    .is_ok_and(|metadata| metadata.brokers.len() == count),
                None => has_nodes((ip, port).into(), count).unwrap_or(false),
            })
        })
        .with_context(|| format!("cannot start the cluster at {ip}:{port}"))?;

        let prefix = match product {
            Product::Millrace | Product::Kafka => String::new(),
            Product::Pulsar => "pulsar://".to_owned(),
            Product::RabbitmqStream => format!("rabbitmq-stream://bench:{}@", self.first.secret),
        };
        Ok(Target { bootstrap: format!("{prefix}{ip}:{port}"), ..Target::default() })
    }

    /// Gives the clients of a cluster that has not started their own listeners. Returns a
    /// bootstrap address without TLS, and one with it.
    pub(crate) fn add_client_listeners(&mut self, keystore: PathBuf) -> [String; 2] {
        self.first.keystore = Some(keystore);
        let Endpoint { ip, ports: [_, plain, tls] } = self.first.peers[0];
        [plain, tls].map(|port| format!("{ip}:{port}"))
    }

    /// Counts the traffic of each node's inter-broker listener, and limits it.
    pub(crate) fn set_link_limit(&mut self, bytes_per_s: Option<u32>) -> Result<()> {
        self.call_all::<()>(&Request::LinkLimit(bytes_per_s)).map(drop)
    }

    /// Limits each node's writes to its disk.
    pub(crate) fn set_disk_limit(&mut self, bytes_per_s: Option<u32>) -> Result<()> {
        self.call_all::<()>(&Request::DiskLimit(bytes_per_s)).map(drop)
    }

    /// Waits until the segments of all nodes are on their disks.
    pub(crate) fn sync_segments(&mut self) -> Result<()> {
        self.call_all::<()>(&Request::SyncSegments).map(drop)
    }

    /// Limits each node to this many cores.
    pub(crate) fn set_quota(&mut self, cores: Option<f64>) -> Result<()> {
        self.call_all::<()>(&Request::Quota(cores)).map(drop)
    }

    /// Sets the nice value of the JVMs' compiler threads.
    pub(crate) fn set_compiler_nice(&mut self, nice: i8) -> Result<()> {
        self.call_all::<()>(&Request::CompilerNice(nice)).map(drop)
    }

    /// Returns what each node has used since the previous call.
    pub(crate) fn usage(&mut self) -> Result<Vec<Usage>> {
        self.call_all(&Request::Usage)
    }

    /// Returns the memory of all nodes in bytes.
    pub(crate) fn memory(&mut self) -> Result<u64> {
        Ok(self.call_all::<u64>(&Request::Memory)?.iter().sum())
    }

    /// Sends all requests first, so that the agents act at the same time.
    fn call_all<T: DeserializeOwned>(&mut self, request: &Request) -> Result<Vec<T>> {
        self.agents.iter_mut().for_each(|agent| agent.send(request));
        // Every response must be read, even after an error.
        let responses: Vec<_> = self.agents.iter_mut().map(Connection::receive).collect();
        responses.into_iter().collect()
    }
}

fn wait(stop: &AtomicBool, mut is_ready: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !is_ready()? {
        ensure!(!stop.load(Ordering::Relaxed), "interrupted");
        ensure!(started.elapsed() < START_TIMEOUT, "it was not ready within {START_TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// The pipes to an agent.
struct Connection {
    ip: Ipv4Addr,
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Connection {
    fn open(deployment: &Deployment, node: usize) -> Result<Self> {
        let (mut command, ip) = deployment.agent(node)?;
        // The agent has its own process group, so that Ctrl-C does not prevent its cleanup.
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn()?;
        let output = BufReader::new(child.stdout.take().context("the agent has no output")?);
        Ok(Self { ip, child, output })
    }

    fn call<T: DeserializeOwned>(&mut self, request: &impl Serialize) -> Result<T> {
        self.send(request);
        self.receive()
    }

    /// Closes the pipe on failure. The agent then exits, which [`Self::receive`] reports.
    fn send(&mut self, request: &impl Serialize) {
        let Some(pipe) = &mut self.child.stdin else { return };
        let is_sent =
            serde_json::to_string(request).is_ok_and(|line| writeln!(pipe, "{line}").is_ok());
        if !is_sent {
            self.child.stdin = None;
        }
    }

    /// Skips lines that are not responses, such as a login shell's greeting.
    fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        for line in (&mut self.output).split(b'\n') {
            if let Ok(response) =
                serde_json::from_slice::<Result<serde_json::Value, String>>(&line?)
            {
                let value = response.map_err(|error| anyhow!("host {}: {error}", self.ip))?;
                return Ok(serde_json::from_value(value)?);
            }
        }
        bail!("the connection to the agent on host {} was lost", self.ip)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // `wait` closes the agent's input first.
        let _reaped = self.child.wait();
    }
}
