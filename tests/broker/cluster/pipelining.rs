//! An idempotent producer has several batches in flight while the leader or the ISR changes.

use std::net::SocketAddr;

use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::ErrorCode::{
    self, NotEnoughReplicas, NotLeaderOrFollower, OutOfOrderSequenceNumber,
};

use super::{TOPIC, start_with_topic};
use crate::support::{Cluster, Connection, Resource, batch, wait_until_eq};

/// The producer under test.
const PIPELINING: i64 = 1;
/// A producer that repeats one batch to learn the partition's state.
const PROBE: i64 = 2;

/// Sends a batch of one record, and returns the response's error code and offset.
fn produce(node: SocketAddr, producer: i64, base_sequence: i32) -> (i16, i64) {
    let stamp = ProducerStamp { id: ProducerId(producer), epoch: 0, base_sequence };
    let response = Connection::open(node).unwrap().produce(TOPIC, 0, batch(stamp, ["record"]));
    let response = response.unwrap();
    (response.error_code, response.base_offset)
}

fn send(node: SocketAddr, producer: i64, base_sequence: i32) -> i16 {
    produce(node, producer, base_sequence).0
}

/// Kills the leader, and returns its successor once that accepts writes.
pub(super) fn fail_over(cluster: &mut Cluster) -> SocketAddr {
    cluster.leader_of(TOPIC, 0).kill();
    let successor = cluster.leader_of(TOPIC, 0).address;
    await_response(successor, ErrorCode::None);
    successor
}

fn await_response(node: SocketAddr, error: ErrorCode) {
    wait_until_eq("the error code of a write", error.code(), || send(node, PROBE, 0));
}

/// Starts a cluster that has stored sequence 0, and returns it with the id of the leader.
pub(super) fn start() -> (Cluster, i32) {
    let mut cluster = start_with_topic();
    let leader = cluster.leader_of(TOPIC, 0);
    await_response(leader.address, ErrorCode::None);
    assert_eq!(send(leader.address, PIPELINING, 0), 0);

    let id = leader.id();
    (cluster, id)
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
    let (mut cluster, leader) = start();
    for follower in cluster.running().filter(|node| node.id() != leader) {
        assert_eq!(send(follower.address, PIPELINING, 1), NotLeaderOrFollower.code());
    }

    let successor = fail_over(&mut cluster);

    assert_later_batches_are_retried(successor, NotLeaderOrFollower);
}

#[test]
fn batches_in_flight_are_retried_when_the_isr_is_large_enough_again() {
    let (mut cluster, leader) = start();
    let follower = leader % 3 + 1;
    let leader = cluster.node(leader).address;
    let mut admin = Connection::open(leader).unwrap();
    admin.set_configs(Resource::Topic(TOPIC), &[("min.insync.replicas", Some("3"))]);

    cluster.node_mut(follower).stop();
    await_response(leader, NotEnoughReplicas);
    assert_eq!(send(leader, PIPELINING, 1), NotEnoughReplicas.code());

    cluster.node_mut(follower).restart();
    await_response(leader, ErrorCode::None);

    assert_later_batches_are_retried(leader, NotEnoughReplicas);
}

#[test]
fn a_new_leader_recognizes_the_last_batches_of_the_old_one_after_many_others() {
    let (mut cluster, leader) = start();
    let send_five = |node| [1, 2, 3, 4, 5].map(|sequence| produce(node, PIPELINING, sequence));
    let originals = send_five(cluster.node(leader).address);
    assert_eq!(originals, [2, 3, 4, 5, 6].map(|offset| (0, offset)));

    let successor = fail_over(&mut cluster);
    for sequence in 6..20 {
        assert_eq!(send(successor, PIPELINING, sequence), 0);
    }

    assert_eq!(send_five(successor), originals);
    for untracked in [0, 6] {
        assert_eq!(send(successor, PIPELINING, untracked), OutOfOrderSequenceNumber.code());
    }
    assert_eq!(produce(successor, PIPELINING, 20), (0, 21), "no retry was appended");
}
