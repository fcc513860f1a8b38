//! A cluster whose nodes have hosts and volumes of their own.

mod kinds;

use std::time::Duration;

use super::{NODES, Producer, TOPIC, create_topic, read_back};
use crate::support::{
    Cluster, Filesystem, Link, Network, NodeConfig, Volume, new_boot, with_settings,
};

const LINK: Link = Link { delay: Duration::from_millis(2), bytes_per_second: 10_000_000 };

/// A host without power closes no connections, so its peers only observe silence.
#[test]
fn cluster_on_separate_hosts_survives_the_power_loss_of_a_leader() {
    let Some(network) = Network::create(3, LINK) else { return };
    let volumes = (0..NODES).map(|_| Volume::create(Filesystem::Ext4, 1024));
    let Some(volumes) = volumes.collect::<Option<Vec<_>>>() else { return };

    let settings = ["broker.session.timeout.ms=5000", "broker.heartbeat.interval.ms=500"];
    let arguments = with_settings(&[], &settings);
    let config = |volume: &Volume| NodeConfig::new(&arguments).in_dir(&volume.path().join("data"));
    let mut cluster = Cluster::on_hosts(&network, volumes.iter().map(config));
    let client = cluster.client();

    create_topic(&client);
    let producer = Producer::new(0, cluster.nodes[0].connect().producer_id());
    producer.send_until(&client, 200);

    client.await_replicas(TOPIC);
    let leader = cluster.leader_of(TOPIC, 0).id();
    let index = cluster.nodes.iter().position(|node| node.id() == leader).unwrap();
    let set_outgoing_links = |link| {
        for peer in &network.hosts {
            network.set_link(&network.hosts[index], peer, link);
        }
    };
    set_outgoing_links(Link::DOWN);
    volumes[index].lose_power();
    cluster.node_mut(leader).kill();
    producer.send_until(&client, 400);

    volumes[index].reattach();
    new_boot();
    set_outgoing_links(LINK);
    cluster.node_mut(leader).restart();
    cluster.await_formed();
    assert_eq!(read_back(&client, TOPIC, 0, 400), 400);
}
