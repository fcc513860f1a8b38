//! Nodes connect to each other while clients exhaust a limit of the listener that they share.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use millrace_engine::ProducerStamp;
use millrace_net::messages::metadata::MetadataRequest;

use super::{PARTITIONS, TOPIC, create_topic};
use crate::support::{
    Cluster, Connection, NodeConfig, Resource, batch, wait_for_value, wait_until,
};

const FILES_MAX: u32 = 256;
/// How long a test waits for a response that must not arrive.
const SILENCE: Duration = Duration::from_millis(300);

/// Opens connections that stay silent.
fn idle_clients(address: SocketAddr, count: u32) -> Vec<TcpStream> {
    (0..count).map(|_| TcpStream::connect(address).unwrap()).collect()
}

/// Uses a connection that is open already, because a new one would exceed the limit.
fn await_isr_size(connection: &mut Connection, size: usize) {
    let sizes = || {
        let topics = connection.metadata().expect("an admitted client is served").topics;
        let partitions = topics.into_iter().flat_map(|topic| topic.partitions);
        partitions.map(|partition| partition.isr_nodes.len()).collect::<Vec<_>>()
    };
    wait_for_value(&format!("all ISRs have {size} members"), sizes, |sizes| *sizes == [size; 3]);
}

/// Restarts the last two nodes in turn while every node has `clients` idle connections. The second
/// restart needs the vote of the node that was restarted first.
fn restart_under_limit(mut cluster: Cluster, settings: &[(&str, Option<&str>)], clients: u32) {
    create_topic(&cluster.client());
    let mut admitted = cluster.node(1).connect();
    await_isr_size(&mut admitted, 3);
    admitted.set_configs(Resource::AllBrokers, settings);

    let mut idle: Vec<_> =
        cluster.running().map(|node| idle_clients(node.address, clients)).collect();
    for (node, idle) in std::iter::zip(&mut cluster.nodes, &mut idle).skip(1) {
        node.kill();
        await_isr_size(&mut admitted, 2);
        node.restart();
        *idle = idle_clients(node.address, clients);
        await_isr_size(&mut admitted, 3);
    }

    wait_until("a write is replicated", || {
        (0..PARTITIONS).any(|partition| {
            let records = batch(ProducerStamp::default(), ["value"]);
            admitted.produce(TOPIC, partition, records).unwrap().error_code == 0
        })
    });

    // The first node may have applied the settings after its idle clients had connected.
    idle.truncate(1);
    idle.push(idle_clients(cluster.node(1).address, clients));
    let mut excess = cluster.node(1).connect();
    excess.socket().set_read_timeout(Some(SILENCE)).unwrap();
    excess.metadata().expect_err("the limit holds for clients");
    cluster.node(1).wait_for_log("applying backpressure");
}

#[test]
fn nodes_rejoin_above_max_connections() {
    restart_under_limit(Cluster::start(3, &[]), &[("max.connections", Some("2"))], 10);
}

#[test]
fn nodes_rejoin_above_the_limit_of_their_address() {
    restart_under_limit(Cluster::start(3, &[]), &[("max.connections.per.ip", Some("2"))], 10);
}

#[test]
fn nodes_rejoin_above_the_creation_rate() {
    restart_under_limit(
        Cluster::start(3, &[]),
        &[("max.connection.creation.rate", Some("1"))],
        200,
    );
}

#[test]
fn nodes_rejoin_when_clients_have_used_up_their_descriptors() {
    let limited = NodeConfig::new(&["--shards", "2"]).with_files(FILES_MAX);
    let cluster = Cluster::of([limited, NodeConfig::new(&[]), NodeConfig::new(&[])]);

    restart_under_limit(cluster, &[], FILES_MAX);
}

#[test]
fn a_waiting_client_is_served_when_the_limit_rises() {
    let cluster = Cluster::start(2, &[]);
    let mut admitted = cluster.node(1).connect();
    admitted.set_configs(Resource::AllBrokers, &[("max.connections", Some("1"))]);

    let mut waiting = cluster.node(1).connect();
    waiting.socket().set_read_timeout(Some(SILENCE)).unwrap();
    waiting.metadata().expect_err("it waits");

    // The other node's connections do not count.
    admitted.set_configs(Resource::AllBrokers, &[("max.connections", Some("2"))]);
    waiting.socket().set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    waiting.receive::<MetadataRequest>(8).expect("its request was kept");
    waiting.metadata().expect("it is read again");
}
