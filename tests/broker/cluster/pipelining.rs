//! An idempotent producer has several batches in flight when the cause of a retriable error ends.

use std::net::SocketAddr;

use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::ErrorCode::{
    self, NotEnoughReplicas, NotLeaderOrFollower, OutOfOrderSequenceNumber,
};

use super::{NODES, Nodes, TOPIC, create_topic, leader_and_isr_size};
use crate::support::{Connection, Resource, batch, wait_for, wait_until};

/// The producer under test.
const PIPELINING: i64 = 1;
/// A producer that repeats one batch to learn the partition's state.
const PROBE: i64 = 2;

fn send(node: SocketAddr, producer: i64, base_sequence: i32) -> i16 {
    let stamp = ProducerStamp { id: ProducerId(producer), epoch: 0, base_sequence };
    let response = Connection::open(node).unwrap().produce(TOPIC, 0, batch(stamp, ["record"]));
    response.unwrap().error_code
}

fn await_response(node: SocketAddr, error: ErrorCode) {
    wait_until(error.name(), || send(node, PROBE, 0) == error.code());
}

/// Starts a cluster that has stored sequence 0, and returns it with the index of the leader.
fn start() -> (Nodes, usize) {
    let nodes = Nodes::start(NODES);
    nodes.await_voters(NODES);
    create_topic(nodes.addresses[0]);

    let (leader, _) = wait_for("a leader", || leader_and_isr_size(&nodes.addresses, TOPIC, 0));
    await_response(leader, ErrorCode::None);
    assert_eq!(send(leader, PIPELINING, 0), 0);

    let index = nodes.addresses.iter().position(|address| *address == leader).unwrap();
    (nodes, index)
}

/// Checks the responses of a working leader that has rejected sequence 1 with `error`.
fn assert_later_batches_are_retried(leader: SocketAddr, error: ErrorCode) {
    let gap = OutOfOrderSequenceNumber.code();
    assert_eq!(send(leader, PIPELINING, 9), gap, "the rejection does not explain this gap");
    assert_eq!(send(leader, PIPELINING, 2), error.code());
    assert_eq!(send(leader, PIPELINING, 3), error.code());
    assert_eq!(send(leader, PIPELINING, 2), gap, "the producer has skipped the rejected batch");

    for sequence in 1..=4 {
        assert_eq!(send(leader, PIPELINING, sequence), 0);
    }
}

#[test]
fn batches_in_flight_are_retried_when_a_follower_becomes_the_leader() {
    let (mut nodes, leader) = start();
    let mut followers = nodes.addresses.clone();
    followers.remove(leader);
    for follower in &followers {
        assert_eq!(send(*follower, PIPELINING, 1), NotLeaderOrFollower.code());
    }

    nodes.take(leader).kill();
    let successor = wait_for("a new leader", || {
        followers.iter().copied().find(|follower| send(*follower, PROBE, 0) == 0)
    });

    assert_later_batches_are_retried(successor, NotLeaderOrFollower);
}

#[test]
fn batches_in_flight_are_retried_when_the_isr_is_large_enough_again() {
    let (mut nodes, leader) = start();
    let follower = (leader + 1) % NODES;
    let leader = nodes.addresses[leader];
    let mut admin = Connection::open(leader).unwrap();
    admin.set_configs(Resource::Topic(TOPIC), &[("min.insync.replicas", Some("3"))]);

    assert!(nodes.take(follower).stop());
    await_response(leader, NotEnoughReplicas);
    assert_eq!(send(leader, PIPELINING, 1), NotEnoughReplicas.code());

    nodes.start_again(follower);
    await_response(leader, ErrorCode::None);

    assert_later_batches_are_retried(leader, NotEnoughReplicas);
}
