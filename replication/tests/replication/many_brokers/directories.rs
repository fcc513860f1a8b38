//! Tests failed and cordoned log directories, and the assignment of replicas to directories.
//! Each broker has two directories. A partition's state is written as `leader | ISR | ELR`.

use millrace_replication::BrokerId;
use millrace_replication::controller::*;
use millrace_wire::Uuid;

use crate::many_brokers::rig::{Cluster, Elr, directory, new_topic};

#[test]
fn replicas_in_a_failed_directory_lose_their_leadership() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1, 2], &[1, 2]]);
    let lost = cluster.partition("t", 0).directory(BrokerId(1));
    assert_ne!(lost, cluster.partition("t", 1).directory(BrokerId(1)), "they are spread");

    let beat = HeartbeatRequest { offline_log_dirs: vec![lost], ..cluster.heartbeat_request(1) };
    assert!(!cluster.heartbeat(&beat).is_fenced);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ");
    assert_eq!(cluster.partition("t", 1).leader, BrokerId(1));
    assert_eq!(cluster.state.image().offline_replicas(cluster.partition("t", 0)), [BrokerId(1)]);

    let offset = cluster.next_offset();
    cluster.heartbeat(&beat);
    assert_eq!(cluster.next_offset(), offset, "it is known");

    let all = vec![directory(1, 0), directory(1, 1)];
    let beat = HeartbeatRequest { offline_log_dirs: all, ..cluster.heartbeat_request(1) };
    assert!(cluster.heartbeat(&beat).is_fenced, "it has nothing to serve from");
}

#[test]
fn broker_assigns_its_replicas_to_directories() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2], &[2, 3]]);
    let topic = cluster.state.image().topic("t").unwrap().id;
    let other = |id: Uuid| if id == directory(1, 0) { directory(1, 1) } else { directory(1, 0) };
    let target = other(cluster.partition("t", 0).directory(BrokerId(1)));
    let replica = |directory, topic, partition| ReplicaDirectory { directory, topic, partition };
    let replicas = [
        replica(target, topic, 0),
        replica(target, topic, 1),
        replica(target, topic, 9),
        replica(target, Uuid(7), 0),
    ];

    let decision =
        assign_replicas(&cluster.state, BrokerId(1), cluster.epoch(1), &replicas).unwrap();
    let codes: Vec<i16> = decision
        .responses
        .iter()
        .map(|response| response.as_ref().map_or_else(Refusal::code, |()| 0))
        .collect();
    assert_eq!(codes, [0, 6, 3, 100]);

    cluster.apply(&decision.records);
    assert_eq!(cluster.partition("t", 0).directory(BrokerId(1)), target);
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 2 | ");

    let offline = [replica(Uuid(77), topic, 0)];
    let decision =
        assign_replicas(&cluster.state, BrokerId(1), cluster.epoch(1), &offline).unwrap();
    cluster.apply(&decision.records);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ", "that directory is not there");

    let stale = assign_replicas(&cluster.state, BrokerId(1), cluster.epoch(1) - 1, &offline);
    assert_eq!(stale.unwrap_err().code(), 77);
}

#[test]
fn cordoned_directories_get_no_new_replicas() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    let cordoned = vec![directory(1, 0)];
    let beat =
        HeartbeatRequest { cordoned_log_dirs: Some(cordoned), ..cluster.heartbeat_request(1) };
    cluster.heartbeat(&beat);

    cluster.create("t", &[&[1], &[1]]);
    for index in 0..2 {
        assert_eq!(cluster.partition("t", index).directory(BrokerId(1)), directory(1, 1));
    }

    let cordoned = vec![directory(1, 0), directory(1, 1)];
    let beat = HeartbeatRequest { cordoned_log_dirs: Some(cordoned), ..beat };
    cluster.heartbeat(&beat);
    cluster.create_topic(new_topic("u", 4, 1)).unwrap();
    assert_eq!(cluster.leaderships(), [(1, 2), (2, 4)].into());

    let refusal = cluster.create_topic(new_topic("v", 1, 2)).unwrap_err();
    assert_eq!(refusal.code(), 38);
}
