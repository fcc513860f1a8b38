//! A cluster whose nodes have hosts and volumes of their own.

mod kinds;

use std::net::SocketAddr;
use std::time::Duration;

use super::{NODES, Producer, TOPIC, create_topic, leader_and_isr_size, read_back};
use crate::support::{
    Filesystem, Link, MILLRACE, Network, Volume, admin_get, new_boot, wait_for, wait_until,
    with_settings,
};

const LINK: Link = Link { delay: Duration::from_millis(2), bytes_per_second: 10_000_000 };

/// A host without power closes no connections, so its peers only observe silence.
#[test]
fn cluster_on_separate_hosts_survives_the_power_loss_of_a_leader() {
    let Some(network) = Network::create(3, LINK) else { return };
    let volumes = (0..NODES).map(|_| Volume::create(Filesystem::Ext4, 1024));
    let Some(volumes) = volumes.collect::<Option<Vec<_>>>() else { return };
    let directories: Vec<_> = volumes.iter().map(|volume| volume.path().join("data")).collect();

    let settings = ["broker.session.timeout.ms=5000", "broker.heartbeat.interval.ms=500"];
    let arguments = with_settings(&[], &settings);
    let mut brokers = network.start_cluster(MILLRACE, &directories, &arguments);
    let addresses: Vec<SocketAddr> = brokers.iter().map(|broker| broker.address).collect();
    let await_full_isr = || {
        wait_for("all replicas are in sync", || {
            let (leader, in_sync) = leader_and_isr_size(&addresses, TOPIC, 0)?;
            (in_sync == NODES).then_some(leader)
        })
    };

    create_topic(addresses[0]);
    let producer = Producer::new(0, brokers[0].connect().producer_id());
    producer.send_until(&addresses, 200);

    let leader = await_full_isr();
    let index = addresses.iter().position(|address| *address == leader).unwrap();
    let set_outgoing_links = |link| {
        for peer in &network.hosts {
            network.set_link(&network.hosts[index], peer, link);
        }
    };
    set_outgoing_links(Link::DOWN);
    volumes[index].lose_power();
    brokers.remove(index).kill();
    producer.send_until(&addresses, 400);

    volumes[index].reattach();
    new_boot();
    set_outgoing_links(LINK);
    let returned = network.hosts[index].start_broker(MILLRACE, &directories[index], &arguments);
    wait_until("the node is in sync", || {
        admin_get(&returned.admin(), "/insync").starts_with("HTTP/1.1 200")
    });
    await_full_isr();
    assert_eq!(read_back(&addresses, TOPIC, 0, 400), 400);
}
