//! A topic with one partition on chosen brokers.

use std::net::SocketAddr;

use bytes::Bytes;
use millrace_net::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest,
};

use super::{Connection, wait_until};

pub(crate) const TOPIC: &str = "placed";

/// Creates [`TOPIC`] as soon as the brokers are there, and waits until the first of them leads.
pub(crate) fn create(address: SocketAddr, replicas: &[i32]) {
    let assignment =
        CreatableReplicaAssignment { partition_index: 0, broker_ids: replicas.to_vec() };
    let topic = CreatableTopic {
        name: TOPIC.to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: vec![assignment],
        configs: Vec::new(),
    };

    let request = CreateTopicsRequest { topics: vec![topic], ..CreateTopicsRequest::default() };
    wait_until("the topic exists", || {
        // The request fails until all brokers have registered, so the metadata decides.
        let _ =
            Connection::open(address).and_then(|mut connection| connection.request(&request, 5));
        state(address).is_some()
    });
    await_state(address, replicas[0], replicas.len());
}

/// The leader and the size of the ISR.
pub(crate) fn state(address: SocketAddr) -> Option<(i32, usize)> {
    let metadata = Connection::open(address).ok()?.metadata().ok()?;
    let topic = metadata.topics.iter().find(|topic| topic.name.as_deref() == Some(TOPIC))?;
    topic.partitions.first().map(|partition| (partition.leader_id, partition.isr_nodes.len()))
}

pub(crate) fn await_state(address: SocketAddr, leader: i32, in_sync: usize) {
    let description = format!("broker {leader} leads with {in_sync} in sync");
    wait_until(&description, || state(address) == Some((leader, in_sync)));
}

/// Produces a batch until the broker acknowledges it.
pub(crate) fn produce(address: SocketAddr, records: &Bytes) {
    wait_until("the batch is acknowledged", || {
        let produced = Connection::open(address)
            .and_then(|mut connection| connection.produce(TOPIC, 0, records.clone()));
        produced.is_ok_and(|response| response.error_code == 0)
    });
}
