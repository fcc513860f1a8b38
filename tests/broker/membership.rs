//! Every combination of roles, stored state and settings either keeps a node in its cluster or
//! refuses to start. `docs/CLUSTER.md` has the same table.
//!
//! In `check_table`, each row has one outcome for each entry of `NAMINGS`.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use millrace_engine::ProducerStamp;
use millrace_net::messages::describe_cluster::DescribeClusterRequest;
use millrace_replication::BrokerId;
use millrace_replication::control::{Voter, kraft_version, kraft_voters};
use tempfile::TempDir;

use self::Outcome::{Leads, Refuses, Waits};
use crate::metadata_log::Release::{V4_3, V4_4};
use crate::metadata_log::{CLUSTER_ID, Release, directory_id, format_node, level};
use crate::support::{Connection, Process, batch, millrace, wait_for, wait_until};

const BOTH: &str = "broker,controller";

/// How a node's settings name the controllers.
#[derive(Clone, Copy, Debug)]
enum Naming {
    Nothing,
    Voters(&'static [u16]),
    Servers(&'static [u16]),
    Join,
}

/// What a node's directory holds.
#[derive(Clone, Copy, Debug)]
enum Stored {
    Empty,
    /// It was formatted with these initial voters.
    Formatted(Release, &'static [u16]),
    /// These nodes have run as a static quorum.
    StaticVoter(&'static [u16]),
    /// It has run as a broker of a separate controller.
    BrokerOnly,
}

/// What a node does while no other node is up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Leads,
    Waits,
    Refuses,
}

/// The directories and addresses of nodes that may or may not form a cluster, which the fixture would assume.
struct Site {
    root: TempDir,
    /// A loopback address of its own, so that the ports stay free between restarts.
    host: Ipv4Addr,
}

/// A process that may refuse to start. It is killed when dropped.
struct Node<'a> {
    site: &'a Site,
    id: u16,
    process: Process,
}

impl Site {
    fn new() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let host = Ipv4Addr::new(127, NEXT.fetch_add(1, Ordering::Relaxed), high, low);
        Self { root: tempfile::tempdir().unwrap(), host }
    }

    fn broker_address(&self, id: u16) -> SocketAddr {
        (self.host, 9_370 + id).into()
    }

    fn controller_address(&self, id: u16) -> SocketAddr {
        (self.host, 9_380 + id).into()
    }

    /// Formats a node's directory as `kafka-storage format` of this release would.
    fn format(&self, id: u16, release: Release, voters: &[u16]) {
        let voter = |id: &u16| Voter {
            id: BrokerId((*id).into()),
            directory_id: directory_id(*id),
            endpoints: vec![(
                "CONTROLLER".to_owned(),
                self.host.to_string(),
                self.controller_address(*id).port(),
            )],
            kraft_versions: (0, 1),
        };
        let voters: Vec<_> = voters.iter().map(voter).collect();
        let controls =
            if voters.is_empty() { vec![] } else { vec![kraft_version(1), kraft_voters(&voters)] };

        let directory = self.root.path().join(id.to_string());
        fs::create_dir(&directory).unwrap();
        format_node(&directory, id, release, &controls, &[level("metadata.version", 25)]);
    }

    fn start(&self, id: u16, roles: &str, naming: Naming) -> Node<'_> {
        let listeners = roles.split(',').map(|role| match role {
            "broker" => format!("PLAINTEXT://{}", self.broker_address(id)),
            _ => format!("CONTROLLER://{}", self.controller_address(id)),
        });

        let mut command = millrace();
        command
            .args(["--admin", "", "--shards", "2"])
            .env("CLUSTER_ID", CLUSTER_ID)
            .env("KAFKA_NODE_ID", id.to_string())
            .env("KAFKA_PROCESS_ROLES", roles)
            .env("KAFKA_LISTENERS", joined(listeners))
            .env("KAFKA_CONTROLLER_LISTENER_NAMES", "CONTROLLER")
            .env("KAFKA_CONTROLLER_QUORUM_AUTO_JOIN_ENABLE", "true")
            .env("KAFKA_LOG_DIRS", self.root.path().join(id.to_string()))
            .stderr(File::create(self.root.path().join(format!("{id}.log"))).unwrap());

        match naming {
            Naming::Nothing => {}
            Naming::Voters(ids) => {
                let voters = ids.iter().map(|id| format!("{id}@{}", self.controller_address(*id)));
                command.env("KAFKA_CONTROLLER_QUORUM_VOTERS", joined(voters));
            }
            Naming::Servers(ids) => {
                let servers = ids.iter().map(|id| self.controller_address(*id).to_string());
                command.env("KAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS", joined(servers));
            }
            Naming::Join => {
                command.args(["--join", &self.broker_address(1).to_string()]);
            }
        }
        Node { site: self, id, process: Process::spawn(&mut command) }
    }

    /// Brings the directory of node 1 into a state.
    fn prepare(&self, stored: Stored) {
        match stored {
            Stored::Empty => fs::create_dir(self.root.path().join("1")).unwrap(),
            Stored::Formatted(release, voters) => self.format(1, release, voters),
            Stored::StaticVoter(ids) => {
                let nodes: Vec<_> =
                    ids.iter().map(|id| self.start(*id, BOTH, Naming::Voters(ids))).collect();
                nodes[0].await_brokers(ids.len());
            }
            Stored::BrokerOnly => {
                let _controller = self.start(2, "controller", Naming::Voters(&[2]));
                let broker = self.start(1, "broker", Naming::Voters(&[2]));
                broker.await_brokers(1);
                broker.connect().create_topic("t", 1, &[]);
                let marker = self.root.path().join("1/t-0/partition.metadata");
                broker.produce("t");
                wait_until("the partition is on disk", || marker.exists());
            }
        }
    }

    /// Replaces a directory with a copy of another.
    fn copy(&self, from: &str, to: &str) {
        let _ = fs::remove_dir_all(self.root.path().join(to));
        let status = Command::new("cp").current_dir(&self.root).args(["-r", from, to]).status();
        assert!(status.unwrap().success());
    }
}

fn joined(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().join(",")
}

impl Node<'_> {
    fn log(&self) -> String {
        fs::read_to_string(self.site.root.path().join(format!("{}.log", self.id))).unwrap()
    }

    fn connect(&self) -> Connection {
        Connection::open(self.site.broker_address(self.id)).unwrap()
    }

    /// Returns the number of live brokers, if the node serves clients.
    fn brokers(&self) -> Option<usize> {
        let mut connection = Connection::open(self.site.broker_address(self.id)).ok()?;
        connection.socket().set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        Some(connection.metadata().ok()?.brokers.len())
    }

    fn await_brokers(&self, count: usize) {
        wait_until("the node knows all brokers", || self.brokers() == Some(count));
    }

    fn produce(&self, topic: &str) {
        wait_until("a record is acknowledged", || {
            let records = batch(ProducerStamp::default(), ["a"]);
            self.connect().produce(topic, 0, records).unwrap().error_code == 0
        });
    }

    /// Returns the outcome so far. A waiting node is one that has tried to reach another node.
    fn outcome(&mut self, naming: Naming) -> Option<Outcome> {
        if !self.process.is_up() {
            let status = self.process.wait();
            assert!(status.code().is_some_and(|code| code > 0), "{status}");
            return Some(Outcome::Refuses);
        }

        let log = self.log();
        // A node without another node's address has no connection that could be refused.
        let knows_no_other = matches!(naming, Naming::Servers([1]) | Naming::Nothing);
        if log.contains("is now the active controller") {
            Some(Outcome::Leads)
        } else if log.contains("Connection refused")
            || knows_no_other && log.contains("looking for the quorum")
        {
            Some(Outcome::Waits)
        } else if self.brokers().is_some() {
            Some(Outcome::Leads)
        } else {
            None
        }
    }

    fn await_outcome(&mut self, naming: Naming, expected: Outcome) {
        let outcome = wait_for("the node leads, waits or exits", || {
            // A sole voter also waits for a moment.
            self.outcome(naming).filter(|outcome| *outcome == expected || *outcome != Waits)
        });
        assert_eq!(outcome, expected, "{naming:?}");
    }
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the log of node {}:\n{}", self.id, self.log());
        }
    }
}

/// The columns of the tables.
const NAMINGS: [Naming; 6] = [
    Naming::Nothing,
    Naming::Voters(&[1]),
    Naming::Voters(&[1, 2, 3]),
    Naming::Servers(&[1]),
    Naming::Servers(&[2]),
    Naming::Servers(&[1, 2, 3]),
];

/// Starts node 1 with each stored state and each of the [`NAMINGS`]. The rows run concurrently.
fn check_table(roles: &str, table: &[(Stored, [Outcome; 6])]) {
    let check_row = |stored: Stored, outcomes: [Outcome; 6]| {
        let site = Site::new();
        site.prepare(stored);
        site.copy("1", "prepared");

        for (naming, expected) in NAMINGS.into_iter().zip(outcomes) {
            println!("{roles}, {stored:?}, {naming:?}: {expected:?}");
            site.copy("prepared", "1");
            let mut node = site.start(1, roles, naming);
            node.await_outcome(naming, expected);

            let is_bound = TcpStream::connect(site.controller_address(1)).is_ok();
            assert!(is_bound || expected == Outcome::Refuses || roles == "broker");
        }
    };

    std::thread::scope(|scope| {
        for (stored, outcomes) in table {
            let thread = std::thread::Builder::new().name(format!("{stored:?}"));
            thread.spawn_scoped(scope, || check_row(*stored, *outcomes)).unwrap();
        }
    });
}

#[test]
fn a_node_with_both_roles_leads_alone_only_as_the_sole_voter() {
    check_table(
        BOTH,
        &[
            (Stored::Empty, [Leads, Leads, Waits, Leads, Waits, Waits]),
            (Stored::Formatted(V4_3, &[]), [Leads, Leads, Waits, Waits, Waits, Waits]),
            (Stored::Formatted(V4_4, &[]), [Leads, Leads, Waits, Waits, Waits, Waits]),
            (Stored::Formatted(V4_4, &[1]), [Leads; 6]),
            (Stored::Formatted(V4_3, &[1, 2, 3]), [Waits; 6]),
            (Stored::StaticVoter(&[1]), [Leads, Leads, Waits, Leads, Leads, Waits]),
            (Stored::StaticVoter(&[1, 2, 3]), [Refuses, Refuses, Waits, Waits, Waits, Waits]),
            (Stored::BrokerOnly, [Refuses, Refuses, Waits, Refuses, Waits, Waits]),
        ],
    );
}

#[test]
fn a_controller_leads_alone_only_as_the_sole_voter() {
    check_table(
        "controller",
        &[
            (Stored::Empty, [Refuses, Leads, Waits, Waits, Waits, Waits]),
            (Stored::Formatted(V4_3, &[]), [Refuses, Leads, Waits, Waits, Waits, Waits]),
            (Stored::Formatted(V4_3, &[1]), [Refuses, Leads, Leads, Leads, Leads, Leads]),
            (Stored::Formatted(V4_4, &[1, 2, 3]), [Refuses, Waits, Waits, Waits, Waits, Waits]),
            (Stored::StaticVoter(&[1, 2, 3]), [Refuses, Refuses, Waits, Waits, Waits, Waits]),
        ],
    );
}

#[test]
fn a_broker_runs_alone_only_if_it_has_never_had_a_controller() {
    let member = [Refuses, Waits, Waits, Waits, Waits, Waits];
    check_table(
        "broker",
        &[
            (Stored::Empty, [Leads, Waits, Waits, Waits, Waits, Waits]),
            (Stored::Formatted(V4_3, &[1, 2, 3]), member),
            (Stored::StaticVoter(&[1, 2, 3]), member),
            (Stored::BrokerOnly, member),
        ],
    );
}

#[test]
fn formatted_voters_form_one_cluster_with_one_bootstrap_server_and_return_without_any() {
    let site = Site::new();
    let [first, second, third] = [1, 2, 3].map(|id| {
        site.format(id, V4_3, &[1, 2, 3]);
        site.start(id, BOTH, Naming::Servers(&[1]))
    });
    for node in [&first, &second, &third] {
        node.await_brokers(3);
    }

    drop(third);
    first.await_brokers(2);
    let _third = site.start(3, BOTH, Naming::Nothing);
    first.await_brokers(3);
}

#[test]
fn a_single_node_grows_through_its_controller_listener() {
    let site = Site::new();
    let first = site.start(1, BOTH, Naming::Servers(&[1]));
    first.await_brokers(1);
    first.connect().create_topic("t", 1, &[]);
    first.produce("t");

    // Endpoint type 2 selects the controllers.
    let request = DescribeClusterRequest { endpoint_type: 2, ..Default::default() };
    let mut admin = Connection::open(site.controller_address(1)).unwrap();
    let described = admin.request(&request, 1).unwrap();
    assert_eq!(described.controller_id, 1);
    assert_eq!(described.brokers[0].port, i32::from(site.controller_address(1).port()));

    let others = [2, 3].map(|id| site.start(id, BOTH, Naming::Servers(&[1])));
    for node in &others {
        node.await_brokers(3);
        wait_until("all nodes vote", || {
            node.log().contains("voters: 1, 2, 3") || node.log().contains("voters: 1, 3, 2")
        });
    }
    first.produce("t");

    drop(first);
    others[0].await_brokers(2);
    let first = site.start(1, BOTH, Naming::Servers(&[1]));
    others[0].await_brokers(3);
    first.produce("t");
    assert!(first.connect().fetch("t", 0, 0).unwrap().high_watermark >= 3);
}

#[test]
fn a_joined_node_stays_in_its_cluster_without_join() {
    let site = Site::new();
    let first = site.start(1, BOTH, Naming::Servers(&[1]));
    first.await_brokers(1);

    for naming in [Naming::Join, Naming::Nothing, Naming::Voters(&[2])] {
        let second = site.start(2, BOTH, naming);
        first.await_brokers(2);
        second.await_brokers(2);
        TcpStream::connect(site.controller_address(2)).expect("the controller listener is bound");

        drop(second);
        first.await_brokers(1);
    }
    assert!(!first.log().contains("knows this address"), "the first node has restarted itself");
}
