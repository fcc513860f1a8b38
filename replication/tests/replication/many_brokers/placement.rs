//! Tests the placement of new partitions.

use std::collections::{BTreeMap, BTreeSet};

use millrace_replication::controller::*;

use crate::many_brokers::rig::{Cluster, Elr, new_topic};

/// Brokers 1 to 6, two in each of three racks.
fn three_racks() -> Cluster {
    let mut cluster = Cluster::empty(Elr::Off);
    for id in 1..=6 {
        let mut request = cluster.registration(id);
        request.broker.rack = Some(["a", "b", "c"][usize::try_from(id % 3).unwrap()].to_owned());
        cluster.register(&request).unwrap();
        let beat = cluster.heartbeat_request(id);
        cluster.heartbeat(&beat);
    }
    cluster
}

#[test]
fn replicas_of_a_partition_are_in_different_racks_and_leaders_even_out() {
    let mut cluster = three_racks();
    cluster.create_topic(new_topic("t", 60, 3)).unwrap();

    let mut replicas = BTreeMap::new();
    for partition in cluster.state.image().topic("t").unwrap().partitions() {
        let racks: BTreeSet<i32> = partition.replicas.iter().map(|id| id.0 % 3).collect();
        assert_eq!(racks.len(), 3, "{partition:?}");
        for id in &partition.replicas {
            *replicas.entry(id.0).or_insert(0) += 1;
        }
    }

    let led = cluster.leaderships();
    assert!((1..=6).all(|id| led[&id] == 10), "{led:?}");
    assert!((1..=6).all(|id| (25..=35).contains(&replicas[&id])), "{replicas:?}");
}

#[test]
fn topics_of_one_partition_do_not_all_begin_at_one_broker() {
    let mut cluster = three_racks();
    for topic in 0..60 {
        cluster.create_topic(new_topic(&format!("t{topic}"), 1, 1)).unwrap();
    }
    let led = cluster.leaderships();
    assert!(led.len() == 6 && led.values().all(|count| *count < 25), "{led:?}");
}

#[test]
fn fenced_brokers_get_replicas_where_others_are_too_few() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.fence(3);
    cluster.create_topic(new_topic("two", 8, 2)).unwrap();
    assert!(!cluster.leaderships().contains_key(&3));
    let two = cluster.state.image().topic("two").unwrap();
    assert!(two.partitions().all(|partition| partition.replicas.iter().all(|id| id.0 != 3)));

    cluster.create_topic(new_topic("three", 8, 3)).unwrap();
    for partition in cluster.state.image().topic("three").unwrap().partitions() {
        assert_eq!((partition.replicas.len(), partition.isr.len()), (3, 2));
        assert_eq!(partition.replicas[0], partition.leader);
    }

    let refusal = cluster.create_topic(new_topic("four", 1, 4)).unwrap_err();
    assert_eq!(refusal.code(), 38);
    assert!(refusal.message.contains("cannot be reached because only 3 broker(s)"), "{refusal}");
}

#[test]
fn placement_fails_if_all_brokers_are_fenced() {
    let mut cluster = Cluster::of(Elr::Off, &[1]);
    cluster.fence(1);
    let refusal = cluster.create_topic(new_topic("t", 1, 1)).unwrap_err();
    assert_eq!(
        (refusal.code(), refusal.message.as_str()),
        (38, "All brokers are currently fenced.")
    );

    let assigned = NewTopic {
        assignments: vec![(0, crate::many_brokers::rig::ids(&[1]))],
        ..new_topic("t", -1, -1)
    };
    assert_eq!(cluster.create_topic(assigned).unwrap_err().code(), 39);
}
