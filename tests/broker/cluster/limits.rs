//! Nodes connect to each other while clients exhaust a limit of the listener that they share.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use millrace_engine::ProducerStamp;
use millrace_net::messages::metadata::MetadataRequest;

use super::{Nodes, PARTITIONS, TOPIC, create_topic};
use crate::support::{Broker, Connection, Resource, batch, wait_until};

const FILES_MAX: u32 = 256;
/// How long a test waits for a response that must not arrive.
const SILENCE: Duration = Duration::from_millis(300);

/// Opens connections that stay silent.
fn idle_clients(address: SocketAddr, count: u32) -> Vec<TcpStream> {
    (0..count).map(|_| TcpStream::connect(address).unwrap()).collect()
}

fn await_isr_size(connection: &mut Connection, size: usize) {
    wait_until("all ISRs have the size", || {
        let topics = connection.metadata().expect("an admitted client is served").topics;
        let topic = topics.iter().find(|topic| topic.name.as_deref() == Some(TOPIC));
        topic.is_some_and(|topic| {
            topic.partitions.iter().all(|partition| partition.isr_nodes.len() == size)
        })
    });
}

/// Restarts the last two nodes in turn while every node has `clients` idle connections. The second
/// restart needs the vote of the node that was restarted first.
fn restart_under_limit(mut nodes: Nodes, settings: &[(&str, Option<&str>)], clients: u32) {
    nodes.await_voters(3);
    create_topic(nodes.addresses[0]);
    let mut admitted = Connection::open(nodes.addresses[0]).unwrap();
    await_isr_size(&mut admitted, 3);
    admitted.set_configs(Resource::AllBrokers, settings);

    let mut idle: Vec<_> =
        nodes.addresses.iter().map(|address| idle_clients(*address, clients)).collect();
    for index in [1, 2] {
        nodes.take(index).kill();
        await_isr_size(&mut admitted, 2);
        nodes.start_again(index);
        idle[index] = idle_clients(nodes.addresses[index], clients);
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
    idle.push(idle_clients(nodes.addresses[0], clients));
    let mut excess = Connection::open(nodes.addresses[0]).unwrap();
    excess.socket().set_read_timeout(Some(SILENCE)).unwrap();
    excess.metadata().expect_err("the limit holds for clients");
    nodes.up[0].as_ref().unwrap().wait_for_log("applying backpressure");
}

#[test]
fn nodes_rejoin_above_max_connections() {
    restart_under_limit(Nodes::start(3), &[("max.connections", Some("2"))], 10);
}

#[test]
fn nodes_rejoin_above_the_limit_of_their_address() {
    restart_under_limit(Nodes::start(3), &[("max.connections.per.ip", Some("2"))], 10);
}

#[test]
fn nodes_rejoin_above_the_creation_rate() {
    restart_under_limit(Nodes::start(3), &[("max.connection.creation.rate", Some("1"))], 200);
}

#[test]
fn nodes_rejoin_when_clients_have_used_up_their_descriptors() {
    let directory = tempfile::tempdir().unwrap();
    let first = Broker::start_with_files(FILES_MAX, directory.path(), &["--shards", "2"]);
    let mut nodes = Nodes {
        directories: vec![directory],
        addresses: vec![first.address],
        up: vec![Some(first)],
    };
    nodes.add();
    nodes.add();
    wait_until("all nodes serve", || nodes.advertised_brokers(0) == 3);

    restart_under_limit(nodes, &[], FILES_MAX);
}

#[test]
fn a_waiting_client_is_served_when_the_limit_rises() {
    let nodes = Nodes::start(2);
    let mut admitted = Connection::open(nodes.addresses[0]).unwrap();
    admitted.set_configs(Resource::AllBrokers, &[("max.connections", Some("1"))]);

    let mut waiting = Connection::open(nodes.addresses[0]).unwrap();
    waiting.socket().set_read_timeout(Some(SILENCE)).unwrap();
    waiting.metadata().expect_err("it waits");

    // The other node's connections do not count.
    admitted.set_configs(Resource::AllBrokers, &[("max.connections", Some("2"))]);
    waiting.socket().set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    waiting.receive::<MetadataRequest>(8).expect("its request was kept");
    waiting.metadata().expect("it is read again");
}
