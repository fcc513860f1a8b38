//! Three hosts with passwords and ACLs, and the operations that their clients perform.

use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, fs};

use serde_json::Value;
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use super::faults::Fault;
use crate::support::{
    Cluster, Link, MILLRACE, Network, NodeConfig, PacketFilter, isolated, wait_for_value,
};

pub(super) const NODES: usize = 3;
pub(super) const MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";

/// Each user's password is its name.
const CONFIG: &str = "\
sasl.enabled.mechanisms=PLAIN
sasl.mechanism.inter.broker.protocol=PLAIN
sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
    username=node password=node user_admin=admin user_node=node user_shipper=shipper;
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:admin;User:node;User:shipper
default.replication.factor=3
min.insync.replicas=2
group.initial.rebalance.delay.ms=0
offsets.topic.num.partitions=1
";

/// Something that a client does, and that must keep working after the loss of a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    /// The shipper sends the records of this file to a partition.
    Produce {
        partition: usize,
        file: &'static str,
    },
    ConsumeInNewGroup,
    ProduceToNewTopic,
}

/// What `doctor` has reported.
pub(super) struct Report {
    pub survives: Option<bool>,
    checks: Vec<String>,
    pub text: String,
}

impl Report {
    pub(super) fn has(&self, check: &str) -> bool {
        self.checks.iter().any(|failed| failed == check)
    }
}

impl fmt::Debug for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "survives: {:?}, findings: {:?}", self.survives, self.checks)
    }
}

pub(super) struct Site {
    pub cluster: Cluster,
    network: Network,
    dir: TempDir,
    /// The number of commands that have needed a new name.
    names: Cell<u32>,
}

impl Site {
    /// Starts the cluster with a topic and these faults. Returns `None` if the test must be skipped.
    pub(super) fn start(faults: &[Fault]) -> Option<Self> {
        let network =
            Network::create(u8::try_from(NODES).unwrap(), Link::with_delay(Duration::ZERO))?;
        let dir = tempfile::tempdir().unwrap();
        let mut site = Self { cluster: Cluster::default(), network, dir, names: Cell::new(0) };

        site.write_records();
        for index in 0..NODES {
            let lines = faults.iter().filter_map(|fault| match *fault {
                Fault::Setting { node, line } => (node == index).then_some(line),
                Fault::CommonSetting { line } => Some(line),
                Fault::Edit { .. }
                | Fault::EditAndRestart { .. }
                | Fault::Firewall { .. }
                | Fault::SmallMtu { .. } => None,
            });
            site.write_config(index, &lines.collect::<Vec<_>>());
        }

        let configs = (0..NODES).map(|index| {
            let file = format!("--config={}", site.config_path(index).display());
            let protocol = "--set=listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT";
            NodeConfig::new(&[&file, "--shards=1", protocol])
        });
        site.cluster = Cluster::on_hosts(&site.network, configs);

        let create = || site.run("admin", &["topic", "create", "logs", "-p=3", "--if-not-exists"]);
        wait_for_value("the topic is created", create, Result::is_ok).unwrap();

        // A node may need working links to restart.
        let (restarts, others): (Vec<&Fault>, Vec<_>) =
            faults.iter().partition(|fault| matches!(fault, Fault::EditAndRestart { .. }));
        for fault in restarts.into_iter().chain(others) {
            site.inject(fault);
            if let Fault::EditAndRestart { node, .. } = *fault {
                site.cluster.nodes[node].kill();
                site.cluster.nodes[node].restart();
            }
        }
        Some(site)
    }

    fn write_records(&self) {
        for (file, record) in [
            ("small", r#"{"value": "line"}"#.to_owned()),
            ("old", r#"{"value": "line", "timestamp": 1700000000000}"#.to_owned()),
            ("large", format!(r#"{{"value": "{}"}}"#, "x".repeat(800_000))),
            ("huge", format!(r#"{{"value": "{}"}}"#, "x".repeat(2_000_000))),
        ] {
            fs::write(self.dir.path().join(file), record).unwrap();
        }
    }

    fn config_path(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("{node}.properties"))
    }

    /// Writes a node's file. The lines override the usual ones.
    pub(super) fn write_config(&self, node: usize, lines: &[&str]) {
        fs::write(self.config_path(node), format!("{CONFIG}{}\n", lines.join("\n"))).unwrap();
    }

    /// Requests a path of a node's admin port from loopback, because other hosts are refused.
    pub(super) fn get_on_loopback(&self, node: usize, path: &str) -> String {
        let admin: SocketAddr = self.cluster.nodes[node].admin().parse().unwrap();
        let open = || Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let mut socket = self.network.hosts[node].within(open);
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();
        socket.connect(&admin.into()).unwrap();
        write!(socket, "GET {path} HTTP/1.1\r\n\r\n").unwrap();

        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response
    }

    /// Changes a file or a link of the running cluster.
    pub(super) fn inject(&self, fault: &Fault) {
        let hosts = &self.network.hosts;
        match *fault {
            Fault::Setting { .. } | Fault::CommonSetting { .. } => {}
            Fault::Edit { node, line } | Fault::EditAndRestart { node, line } => {
                let text = fs::read_to_string(self.config_path(node)).unwrap();
                fs::write(self.config_path(node), format!("{text}{line}\n")).unwrap();
            }
            Fault::Firewall { from, to } => {
                self.network.set_filter(&hosts[from], &hosts[to], PacketFilter::NewConnections);
            }
            Fault::SmallMtu { from, to, bytes } => {
                self.network.set_filter(&hosts[from], &hosts[to], PacketFilter::LargerThan(bytes));
            }
        }
    }

    /// Runs a command against the running nodes. An error has its standard error after its output.
    pub(super) fn run(&self, user: &str, arguments: &[&str]) -> Result<String, String> {
        let addresses: Vec<_> =
            self.cluster.running().map(|node| node.address.to_string()).collect();
        let mut command = isolated("timeout");
        command
            .args(["--signal=KILL", "30", MILLRACE])
            .args(arguments)
            .current_dir(self.dir.path());
        command.args(["--bootstrap", &addresses.join(",")]);
        command.args([
            "--property=security.protocol=SASL_PLAINTEXT",
            "--property=sasl.mechanism=PLAIN",
        ]);
        command.args(["username", "password"].map(|name| format!("--property=sasl.{name}={user}")));

        let output = command.output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&[output.stdout, output.stderr].concat()))
        }
    }

    pub(super) fn doctor(&self) -> Report {
        let (Ok(text) | Err(text)) = self.run("admin", &["doctor", "--json", "--timeout=10"]);
        let mut values = serde_json::Deserializer::from_str(&text).into_iter::<Value>();
        let report = values.next().and_then(Result::ok).unwrap_or_default();

        let findings = report["findings"].as_array().into_iter().flatten();
        let checks =
            findings.map(|finding| finding["check"].as_str().unwrap().to_owned()).collect();
        Report { survives: report["survives_node_loss"].as_bool(), checks, text }
    }

    /// Returns the operations that succeed now.
    pub(super) fn working_operations(&self) -> Vec<Operation> {
        let mut operations = Vec::new();
        for partition in 0..NODES {
            let files = ["small", "old", "large", "huge"];
            operations.extend(files.map(|file| Operation::Produce { partition, file }));
        }
        operations.extend([Operation::ConsumeInNewGroup, Operation::ProduceToNewTopic]);

        operations.retain(|operation| self.succeeds(*operation));
        operations
    }

    pub(super) fn succeeds(&self, operation: Operation) -> bool {
        const PRODUCE: &str =
            "produce --acks=all --input-format=json --compression=none --delivery-timeout=5s";
        let name = self.names.get();
        self.names.set(name + 1);

        let line = match operation {
            Operation::Produce { partition, file } => {
                format!("{PRODUCE} logs -p={partition} -f={file}")
            }
            Operation::ConsumeInNewGroup => {
                format!("consume logs --group=g{name} --max=1 --format=line")
            }
            Operation::ProduceToNewTopic => format!("{PRODUCE} t{name} -f=small"),
        };
        self.run("shipper", &line.split(' ').collect::<Vec<_>>()).is_ok()
    }
}
