//! The fixture of all tests with several nodes. Each step returns only when its result holds:
//!
//! | Step | It returns when |
//! | --- | --- |
//! | Starting a cluster, adding a node | Every node is in sync, knows all others, and the quorum has all its voters. |
//! | Creating a topic | Its replicas are open, and every node reports them as in sync. |
//! | A request of the [`Client`] | The current leader has accepted it. |

mod client;
mod node;

use std::net::SocketAddr;

use millrace_net::messages::describe_quorum::{self as quorum, DescribeQuorumRequest};

pub(crate) use self::client::{Client, PartitionState, has_open_replica};
pub(crate) use self::node::{Node, NodeConfig};
use super::{Broker, Connection, Network, admin_get, wait_for_value};

/// The usual name of a topic whose replicas a test assigns.
pub(crate) const PLACED: &str = "placed";

/// Nodes, some of which may be down. A failing test prints the end of each node's log.
#[derive(Default)]
pub(crate) struct Cluster {
    /// The ids are 1, 2, 3, … in this order, except with [`Self::on_hosts`].
    pub(crate) nodes: Vec<Node>,
}

impl Cluster {
    /// Starts nodes that all have these arguments.
    pub(crate) fn start(count: usize, arguments: &[&str]) -> Self {
        let cluster = Self::of((0..count).map(|_| NodeConfig::new(arguments)));

        // The quorum grows on from three voters, and with four it would not survive two failures.
        if count >= 5 {
            wait_for_value(
                "every node knows five voters",
                || cluster.running().map(|node| node.metric("millrace_quorum_voters")).min(),
                |voters| *voters == Some(5),
            );
        }
        cluster
    }

    /// Starts the first node alone, and the others with only its address.
    pub(crate) fn of(configs: impl IntoIterator<Item = NodeConfig>) -> Self {
        let mut cluster = Self::default();
        for config in configs {
            cluster.launch(config);
        }
        cluster.await_formed();
        cluster
    }

    /// Starts a node on each host at the same time, all with the same `--join` list, as in the README.
    pub(crate) fn on_hosts(
        network: &Network,
        configs: impl IntoIterator<Item = NodeConfig>,
    ) -> Self {
        let bootstrap = network.bootstrap();
        let configs = std::iter::zip(configs, &network.hosts);
        let configs = configs.map(|(config, host)| config.on_host(host));
        let nodes = concurrently(configs, |config| Node::start(config, -1, Some(&bootstrap)));

        let mut cluster = Self { nodes };
        cluster.await_formed();
        for node in &mut cluster.nodes {
            node.id = node.metric("millrace_node_id").try_into().unwrap();
        }
        cluster
    }

    /// Lets a further node join.
    pub(crate) fn add(&mut self, config: NodeConfig) {
        self.launch(config);
        self.await_formed();
    }

    /// Starts a further node, and returns as soon as it listens.
    pub(crate) fn launch(&mut self, config: NodeConfig) {
        let seed = self.running().next().map(|first| first.address.to_string());
        let id = i32::try_from(self.nodes.len() + 1).unwrap();
        self.nodes.push(Node::start(config, id, seed.as_deref()));
    }

    /// Waits until the running nodes form a healthy cluster, for example after a restart.
    #[track_caller]
    pub(crate) fn await_formed(&self) {
        await_formed(self.running().map(|node| &**node));
    }

    /// Kills all nodes, and starts them again at the same time.
    pub(crate) fn crash_and_restart(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
        concurrently(&mut self.nodes, Node::restart);
    }

    #[track_caller]
    pub(crate) fn node(&self, id: i32) -> &Node {
        self.nodes.iter().find(|node| node.id() == id).expect("a node has this id")
    }

    #[track_caller]
    pub(crate) fn node_mut(&mut self, id: i32) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.id() == id).expect("a node has this id")
    }

    /// Returns the nodes that are neither down nor paused.
    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running)
    }

    /// Returns a client that knows the nodes that are running now.
    pub(crate) fn client(&self) -> Client {
        Client::new(self.running().map(|node| node.address))
    }

    /// Waits until a running node leads the partition.
    #[track_caller]
    pub(crate) fn leader_of(&mut self, topic: &str, partition: i32) -> &mut Node {
        let client = self.client();
        let is_running = |id| self.running().any(|node| node.id() == id);
        let state = wait_for_value(
            &format!("a running node leads {topic}-{partition}"),
            || client.state(topic, partition),
            |state| state.is_some_and(|state| is_running(state.leader)),
        );
        self.node_mut(state.unwrap().leader)
    }

    /// Returns the ids of the active controller and of the voters, according to the first node that knows them.
    pub(crate) fn quorum(&self) -> Option<(i32, Vec<i32>)> {
        self.running().find_map(|node| describe_quorum(node.address))
    }
}

/// What a node reports about its cluster.
#[derive(Debug)]
struct View {
    in_sync_reply: String,
    live_brokers: usize,
    voters: u64,
}

impl View {
    fn of(broker: &Broker) -> Self {
        let admin = broker.admin();
        let is_live =
            |line: &&str| line.starts_with("millrace_broker_fenced{") && line.ends_with(" 0");
        Self {
            live_brokers: admin_get(&admin, "/metrics").lines().filter(is_live).count(),
            voters: broker.metric("millrace_quorum_voters"),
            in_sync_reply: admin_get(&admin, "/insync"),
        }
    }

    fn is_healthy(&self, brokers: usize) -> bool {
        // An even number of voters would tolerate no more failures, and a single node has no quorum.
        let voters = if brokers < 3 { 0 } else { 3 };
        let knows_all = brokers == 1 || self.live_brokers >= brokers;
        knows_all && self.voters >= voters && self.in_sync_reply.starts_with("HTTP/1.1 200")
    }
}

/// Waits until these brokers form a healthy cluster. It uses their admin ports, so it needs no login.
#[track_caller]
pub(crate) fn await_formed<'a>(brokers: impl IntoIterator<Item = &'a Broker>) {
    let brokers: Vec<_> = brokers.into_iter().collect();
    wait_for_value(
        "all nodes are in sync, know each other and vote",
        || brokers.iter().map(|broker| View::of(broker)).collect::<Vec<_>>(),
        |views| views.iter().all(|view| view.is_healthy(brokers.len())),
    );
}

fn describe_quorum(address: SocketAddr) -> Option<(i32, Vec<i32>)> {
    let topic = quorum::TopicData {
        topic_name: "__cluster_metadata".to_owned(),
        partitions: vec![quorum::PartitionData { partition_index: 0 }],
    };
    let request = DescribeQuorumRequest { topics: vec![topic] };

    let mut response = Connection::open(address).ok()?.request(&request, 2).ok()?;
    let partition = response.topics.pop()?.partitions.pop()?;
    let voters = partition.current_voters.iter().map(|voter| voter.replica_id).collect();
    (partition.error_code == 0 && partition.leader_id > 0).then_some((partition.leader_id, voters))
}

/// Runs each start in its own thread, because a node may wait for the others before it listens.
pub(crate) fn concurrently<I: Send, T: Send>(
    inputs: impl IntoIterator<Item = I>,
    start: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    std::thread::scope(|scope| {
        let start = &start;
        let threads: Vec<_> =
            inputs.into_iter().map(|input| scope.spawn(move || start(input))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

#[test]
fn records_survive_the_loss_of_their_leader() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.client().create_topic("logs", 1, &[]);
    let sent = cluster.client().produce("logs", 100);

    cluster.leader_of("logs", 0).kill();

    assert_eq!(cluster.client().consume("logs", 0, sent.len()), sent);
}
