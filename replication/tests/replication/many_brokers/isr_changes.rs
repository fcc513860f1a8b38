//! Tests which AlterPartition requests the controller accepts.

use millrace_replication::BrokerId;
use millrace_replication::controller::*;
use millrace_wire::Uuid;

use crate::many_brokers::rig::{Cluster, Elr, ids};

fn code<T>(result: Result<T, Refusal>) -> i16 {
    result.map_or_else(|refusal| refusal.code(), |_| 0)
}

#[test]
fn response_has_the_new_partition_state() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);

    let change = cluster.isr_change("t", &[1, 3]);
    let response = cluster.alter(1, change.clone()).unwrap();
    assert_eq!(&response, cluster.partition("t", 0));
    assert_eq!(
        (response.isr, response.partition_epoch, response.leader_epoch),
        (ids(&[1, 3]), 1, 0)
    );
    assert_eq!(code(cluster.alter(1, change)), 95, "the partition has changed since");
}

#[test]
fn an_isr_that_is_there_already_is_no_change() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1, 2]]);
    let change = cluster.isr_change("t", &[1, 2]);
    assert_eq!(cluster.alter(1, change).unwrap().partition_epoch, 0);
}

#[test]
fn change_based_on_another_partition_state_is_rejected() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);
    cluster.fence(1);
    cluster.start(1);

    let valid = cluster.isr_change("t", &[2, 1]);
    let leader_epoch = valid.leader_epoch;
    let partition_epoch = valid.partition_epoch;
    let cases = [
        (IsrChange { topic: Uuid(7), ..valid.clone() }, 100),
        (IsrChange { partition: 7, ..valid.clone() }, 3),
        (IsrChange { leader_epoch: leader_epoch + 1, ..valid.clone() }, 41),
        (IsrChange { partition_epoch: partition_epoch + 1, ..valid.clone() }, 41),
        (IsrChange { leader_epoch: leader_epoch - 1, ..valid.clone() }, 74),
        (IsrChange { partition_epoch: partition_epoch - 1, ..valid.clone() }, 95),
        (IsrChange { leader_recovery_state: 1, ..valid.clone() }, 42),
    ];

    for (change, expected) in cases {
        assert_eq!(code(cluster.alter(2, change.clone())), expected, "{change:?}");
    }
    assert_eq!(code(cluster.alter(3, valid.clone())), 42, "3 does not lead");
    assert_eq!(code(cluster.alter(2, valid)), 0);
    let stale = alter_partitions(&cluster.state, BrokerId(2), cluster.epoch(2) - 1, &[]);
    assert_eq!(code(stale), 77);
}

#[test]
fn only_eligible_replicas_join_the_isr() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
    cluster.create("t", &[&[1, 2, 3]]);
    let whole = cluster.isr_change("t", &[1, 2, 3]);
    let with = |isr: &[(i32, i64)]| IsrChange {
        isr: isr.iter().map(|(id, epoch)| (BrokerId(*id), *epoch)).collect(),
        ..whole.clone()
    };

    assert_eq!(code(cluster.alter(1, with(&[(2, -1), (3, -1)]))), 42, "the leader is missing");
    assert_eq!(code(cluster.alter(1, with(&[(1, -1), (4, -1)]))), 42, "4 is no replica");
    assert_eq!(code(cluster.alter(1, with(&[(1, -1), (2, -1), (2, -1)]))), 42, "2 is there twice");
    // KIP-903: the process that caught up is not the registered one.
    let epoch = cluster.epoch(2);
    assert_eq!(code(cluster.alter(1, with(&[(1, -1), (2, epoch - 1)]))), 107);

    cluster.fence(3);
    let fenced = cluster.isr_change("t", &[1, 2, 3]);
    assert_eq!(code(cluster.alter(1, fenced)), 107);

    cluster.start(3);
    let change = cluster.isr_change("t", &[1, 2, 3]);
    // Broker 3 needs a leadership to enter controlled shutdown instead of stopping at once.
    cluster.create("own", &[&[3]]);
    let stopping = HeartbeatRequest { want_shut_down: true, ..cluster.heartbeat_request(3) };
    assert!(!cluster.heartbeat(&stopping).should_shut_down);
    assert_eq!(code(cluster.alter(1, change)), 107, "3 is on its way out");
}

#[test]
fn isr_cannot_grow_while_the_leader_recovers() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1, 2]]);
    cluster.configure("t", "unclean.leader.election.enable", "true");
    cluster.fence(2);
    cluster.fence(1);
    cluster.start(2);
    cluster.start(1);

    let both = IsrChange { leader_recovery_state: 1, ..cluster.isr_change("t", &[2, 1]) };
    assert_eq!(code(cluster.alter(2, both)), 42);
    let recovered = cluster.isr_change("t", &[2, 1]);
    assert_eq!(cluster.alter(2, recovered).unwrap().leader_recovery_state, 0);
}

#[test]
fn a_partition_named_twice_changes_once() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);

    let changes = [cluster.isr_change("t", &[1, 2]), cluster.isr_change("t", &[1, 3])];
    let decision =
        alter_partitions(&cluster.state, BrokerId(1), cluster.epoch(1), &changes).unwrap();
    let codes: Vec<i16> = decision.responses.into_iter().map(code).collect();
    assert_eq!((decision.records.len(), codes), (1, vec![0, 42]));
}
