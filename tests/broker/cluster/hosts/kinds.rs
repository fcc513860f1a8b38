//! Forms each documented kind of cluster on three hosts, with listeners on all interfaces.
//!
//! The settings name the hosts `node1` to `node3`. Their own host names are `host1` to `host3`.

use std::net::SocketAddr;
use std::path::Path;

use millrace_io::WallMs;
use millrace_quorum::{METADATA_DIRECTORY, snapshot};
use millrace_replication::control::{Voter, kraft_version, kraft_voters};
use millrace_replication::{BrokerId, Image, ImageDraft};
use millrace_requests as requests;
use millrace_wire::Uuid;
use tempfile::TempDir;

use super::LINK;
use crate::support::{
    Broker, Client, Connection, MILLRACE, Network, PLACED, await_formed, concurrently, millrace,
    now_ms, run, with_settings,
};

const CLUSTER_ID: &str = "c2VwYXJhdGUtaG9zdHMtMQ";
const BROKER: &str = "PLAINTEXT://:9092";
const CONTROLLER: &str = "CONTROLLER://:9093";
const BOTH: &str = "PLAINTEXT://:9092,CONTROLLER://:9093";

const JOIN: &str = "millrace.join=node1:9092,node2:9092,node3:9092";
const VOTERS: &str = "controller.quorum.voters=1@node1:9093,2@node2:9093,3@node3:9093";
const CONTROLLER_NAME: &str = "controller.listener.names=CONTROLLER";
const COMBINED: &str = "process.roles=broker,controller";
const ADVERTISED: &str = "advertised.listeners=PLAINTEXT://node{host}:9092";

struct Site {
    network: Network,
    directory: TempDir,
}

impl Site {
    /// Creates the hosts. Only the names with these prefixes resolve.
    fn create(prefixes: &[&str]) -> Option<Self> {
        let network = Network::create(3, LINK)?;
        network.set_names(prefixes);
        Some(Self { network, directory: tempfile::tempdir().unwrap() })
    }

    /// Starts nodes at the same time. The last digit of an id is the number of the node's host, which
    /// replaces `{host}` in the settings.
    fn start(&self, ids: &[usize], listeners: &str, settings: &[&str]) -> Vec<Broker> {
        let start = |id: usize| {
            let host = id % 10;
            let mut command = self.network.hosts[host - 1].command(MILLRACE);
            if listeners.contains(CONTROLLER) {
                command.env("CLUSTER_ID", CLUSTER_ID);
            }

            let node_id = format!("node.id={id}");
            let arguments = with_settings(&["--shards", "1", "--set", &node_id], settings);
            command.args(arguments.iter().map(|text| text.replace("{host}", &host.to_string())));
            let directory = self.directory.path().join(id.to_string());
            let admin = format!("{}:0", self.network.hosts[host - 1].ip);
            Broker::try_start(&mut command, listeners, &directory, &["--admin", &admin])
                .expect("the node starts")
        };

        concurrently(ids.iter().copied(), start)
    }

    fn address(&self, host: usize) -> SocketAddr {
        (self.network.hosts[host - 1].ip, 9092).into()
    }

    /// Returns a client that relies on the metadata of the broker on a host.
    fn client(&self, host: usize) -> Client {
        Client::new([self.address(host)])
    }

    /// Waits until the broker on a host has a record acknowledged by so many replicas. Its name may not resolve.
    fn write(&self, host: usize, in_sync: usize) {
        let mut leader = Connection::open(self.address(host)).unwrap();
        leader.append_with_retries(
            PLACED,
            0,
            &requests::single_record(now_ms(), None, Some(b"value")),
        );
        assert_eq!(self.client(host).state(PLACED, 0).unwrap().in_sync, in_sync);
    }

    /// Checks that the brokers replicate a partition, which the first host leads.
    fn check_replication(&self, ids: [i32; 3]) {
        self.client(1).create_topic_on(PLACED, &ids, &[]);
        self.write(1, 3);
    }

    /// Checks that the partition moves to the second host when the first one's node dies.
    fn check_failover(&self, mut nodes: Vec<Broker>) {
        nodes.remove(0).kill();
        self.client(2).await_state(PLACED, 2, 2);
        self.write(2, 2);
    }
}

#[test]
fn nodes_with_one_join_list_form_a_cluster_that_outlasts_their_names() {
    let Some(site) = Site::create(&["node"]) else { return };
    let nodes = site.start(&[1, 2, 3], BROKER, &[JOIN, ADVERTISED]);
    await_formed(&nodes);
    site.check_replication([1, 2, 3]);

    site.network.set_names(&[]);
    site.check_failover(nodes);
}

#[test]
fn nodes_that_advertise_their_host_names_join_a_running_node() {
    let Some(site) = Site::create(&["node", "host"]) else { return };
    let _first = site.start(&[1], BROKER, &[]);
    let _others = site.start(&[2, 3], BROKER, &["millrace.join=node1:9092"]);
    site.check_replication([1, 2, 3]);
}

#[test]
fn nodes_join_with_tls_and_sasl() {
    let Some(site) = Site::create(&["node"]) else { return };
    let certificates = site.directory.path().join("certs");
    let hosts = ["--host", "node1", "--host", "node2", "--host", "node3"];
    run(millrace().args(["certs", "make"]).arg(&certificates).args(hosts));

    let settings = [
        "millrace.join=node1:9093,node2:9093,node3:9093",
        "advertised.listeners=PLAINTEXT://node{host}:9092,SASL_SSL://node{host}:9093",
        "inter.broker.listener.name=SASL_SSL",
        "ssl.keystore.type=PEM",
        &format!("ssl.keystore.location={}/broker.pem", certificates.display()),
        "ssl.truststore.type=PEM",
        &format!("ssl.truststore.location={}/ca.pem", certificates.display()),
        "sasl.mechanism.inter.broker.protocol=PLAIN",
        "sasl.enabled.mechanisms=PLAIN",
        "listener.name.sasl_ssl.plain.sasl.jaas.config=\
         org.apache.kafka.common.security.plain.PlainLoginModule required \
         username=\"node\" password=\"secret\" user_node=\"secret\";",
    ];
    let _nodes = site.start(&[1, 2, 3], "PLAINTEXT://:9092,SASL_SSL://:9093", &settings);
    site.check_replication([1, 2, 3]);
}

#[test]
fn static_voters_ignore_a_name_that_works_only_on_its_own_host() {
    let Some(site) = Site::create(&["node"]) else { return };
    let advertised = format!("{ADVERTISED},CONTROLLER://localhost:9093");
    let nodes = site.start(&[1, 2, 3], BOTH, &[COMBINED, CONTROLLER_NAME, VOTERS, &advertised]);
    site.check_replication([1, 2, 3]);
    site.check_failover(nodes);
}

#[test]
fn brokers_find_dedicated_controllers_through_any_one_of_them() {
    let Some(site) = Site::create(&["node"]) else { return };
    let settings = ["process.roles=controller", CONTROLLER_NAME, VOTERS];
    let _controllers = site.start(&[1, 2, 3], CONTROLLER, &settings);

    let server = "controller.quorum.bootstrap.servers=node{host}:9093";
    let settings = ["process.roles=broker", CONTROLLER_NAME, server, ADVERTISED];
    let _brokers = site.start(&[11, 12, 13], BROKER, &settings);
    site.check_replication([11, 12, 13]);
}

#[test]
fn brokers_use_the_controller_listener_of_a_single_node() {
    let Some(site) = Site::create(&["node", "host"]) else { return };
    let voter = "controller.quorum.voters=1@node1:9093";
    let _first = site.start(&[1], BOTH, &[COMBINED, CONTROLLER_NAME, voter]);
    let _brokers = site.start(&[2, 3], BROKER, &["process.roles=broker", CONTROLLER_NAME, voter]);
    site.check_replication([1, 2, 3]);
}

#[test]
fn formatted_nodes_form_a_dynamic_quorum() {
    let Some(site) = Site::create(&["node", "host"]) else { return };
    format_directories(site.directory.path());

    let servers = "controller.quorum.bootstrap.servers=node1:9093,node2:9093,node3:9093";
    let nodes = site.start(&[1, 2, 3], BOTH, &[COMBINED, CONTROLLER_NAME, servers]);
    site.check_replication([1, 2, 3]);
    site.check_failover(nodes);
}

/// Writes the files of `kafka-storage.sh format --initial-controllers` for three nodes.
fn format_directories(parent: &Path) {
    let voters = [1_u8, 2, 3].map(|id| Voter {
        id: BrokerId(id.into()),
        directory_id: Uuid(1_000 + u128::from(id)),
        endpoints: vec![("CONTROLLER".to_owned(), format!("node{id}"), 9093)],
        kraft_versions: (0, 1),
    });
    let mut draft = ImageDraft::new(&Image::empty());
    for record in [kraft_version(1), kraft_voters(&voters)] {
        draft.replay_control(&record.key, &record.value).unwrap();
    }
    let content = snapshot::write(draft.image(), WallMs(0)).unwrap();

    for Voter { id, directory_id, .. } in voters {
        let log = parent.join(id.to_string()).join(METADATA_DIRECTORY);
        std::fs::create_dir_all(&log).unwrap();
        std::fs::write(log.join(snapshot::name(0, 0)), &content).unwrap();

        let properties = format!(
            "version=1\ncluster.id={CLUSTER_ID}\nnode.id={id}\ndirectory.id={directory_id}\n"
        );
        std::fs::write(log.with_file_name("meta.properties"), properties).unwrap();
    }
}

#[test]
fn a_node_reports_an_address_at_which_another_node_responds() {
    let Some(site) = Site::create(&["node"]) else { return };
    let first = site.start(&[1], BROKER, &[ADVERTISED]);
    let settings = ["millrace.join=node1:9092", "advertised.listeners=PLAINTEXT://localhost:9092"];
    let _second = site.start(&[2], BROKER, &settings);

    first[0].wait_for_log("the process there is not node 2 of this cluster");
}

#[test]
fn the_ipv4_wildcard_accepts_ipv6_and_keeps_ipv4_addresses_unmapped() {
    let Some(site) = Site::create(&[]) else { return };
    let broker = Broker::start_on("0.0.0.0:9092", site.directory.path(), &[]);
    assert_eq!(broker.address.to_string(), "0.0.0.0:9092");

    let advertised = |address: &str| {
        let mut connection = Connection::open(address.parse().unwrap()).unwrap();
        connection.metadata().unwrap().brokers.remove(0).host
    };
    assert_eq!(advertised("127.0.0.1:9092"), "127.0.0.1");
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        assert_eq!(advertised("[::1]:9092"), "::1");
    }
}
