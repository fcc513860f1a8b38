//! Tests the placement of new partitions.

use std::collections::{BTreeMap, BTreeSet};

use millrace_replication::controller::*;
use millrace_replication::placement::{DRAINED_NODES, FullDirs, running_nodes};
use millrace_replication::record::ConfigRecord;
use millrace_replication::{BrokerId, ResourceType};

use crate::many_brokers::rig::{Cluster, Elr, directory, new_topic};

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
    assert!((1..=6).all(|id| replicas[&id] == 30), "{replicas:?}");
}

#[test]
fn topics_of_one_partition_do_not_all_begin_at_one_broker() {
    let mut cluster = three_racks();
    for topic in 0..60 {
        cluster.create_topic(new_topic(&format!("t{topic}"), 1, 1)).unwrap();
    }
    let led = cluster.leaderships();
    assert!(led.len() == 6 && led.values().all(|count| *count == 10), "{led:?}");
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

/// Counts a topic's replicas on brokers 1 to `brokers`, among the first `positions` of each list.
fn counts(cluster: &Cluster, topic: &str, brokers: i32, positions: usize) -> Vec<usize> {
    let topic = cluster.state.image().topic(topic).unwrap();
    let replicas =
        || topic.partitions().flat_map(|partition| partition.replicas.iter().take(positions));
    (1..=brokers).map(|id| replicas().filter(|replica| replica.0 == id).count()).collect()
}

fn grow(cluster: &mut Cluster, topic: &str, total: i32) {
    let requests = [NewPartitions { topic: topic.to_owned(), total, assignments: None }];
    let full = cluster.state.full_dirs();
    let decision =
        create_partitions(&cluster.context(&full), &requests, Mode::Apply, &mut |_| true);
    cluster.apply(&decision.records);
}

fn report_full(cluster: &mut Cluster, broker: i32, directory_numbers: &[u128]) {
    let full_dirs = directory_numbers.iter().map(|number| directory(broker, *number)).collect();
    let report = HealthReport { full_dirs, ..HealthReport::default() };
    cluster.state.set_health(BrokerId(broker), cluster.epoch(broker), report);
}

#[test]
fn the_replicas_and_leaders_of_a_new_topic_differ_by_at_most_one() {
    for brokers in 1..=7 {
        for factor in 1..=brokers.min(5) {
            let mut cluster = Cluster::of(Elr::Off, &(1..=brokers).collect::<Vec<_>>());
            for partitions in 1..=2 * brokers + 1 {
                let name = format!("t{partitions}");
                cluster
                    .create_topic(new_topic(&name, partitions, factor.try_into().unwrap()))
                    .unwrap();

                for counts in
                    [1, usize::MAX].map(|positions| counts(&cluster, &name, brokers, positions))
                {
                    let spread = counts.iter().max().unwrap() - counts.iter().min().unwrap();
                    assert!(spread <= 1, "{partitions} partitions of {factor}: {counts:?}");
                }
            }
        }
    }
}

#[test]
fn the_leaderships_of_a_failed_broker_spread_over_the_others() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
    cluster.create("uneven", &[&[2], &[3], &[3]]);
    cluster.create_topic(new_topic("t", 240, 3)).unwrap();

    cluster.fence(1);
    let led = cluster.leaderships();
    assert!(led.values().all(|count| (70..=92).contains(count)), "{led:?}");
}

#[test]
fn the_topics_of_one_request_are_spread_whatever_the_internal_topics_occupy() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("__consumer_offsets", &[&[1][..]; 50]);

    let topics: Vec<_> = (0..30).map(|number| new_topic(&format!("t{number}"), 1, 1)).collect();
    let decision =
        create_topics(&cluster.context(&FullDirs::new()), &topics, Mode::Apply, &mut |_| true);
    cluster.apply(&decision.records);
    assert_eq!(cluster.leaderships(), [(1, 60), (2, 10), (3, 10)].into());
}

#[test]
fn added_partitions_go_to_the_brokers_that_lack_the_topic() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("other", &[&[3][..]; 9]);
    cluster.create("t", &[&[1], &[1], &[2]]);

    grow(&mut cluster, "t", 6);
    assert_eq!(counts(&cluster, "t", 3, 1), [2, 2, 2]);
}

#[test]
fn a_drained_broker_gets_only_the_replicas_that_name_it() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    let setting = ConfigRecord {
        resource_type: ResourceType::Broker.id(),
        resource_name: String::new(),
        name: DRAINED_NODES.to_owned(),
        value: Some("9, 3,x".to_owned()),
    };
    cluster.apply(&[setting.into()]);
    assert_eq!(running_nodes(cluster.state.image()), 2);

    cluster.create_topic(new_topic("t", 3, 2)).unwrap();
    grow(&mut cluster, "t", 6);
    assert_eq!(counts(&cluster, "t", 3, 2), [6, 6, 0]);

    let refusal = cluster.create_topic(new_topic("three", 1, 3)).unwrap_err();
    assert!(refusal.code() == 38 && refusal.message.contains("drained.nodes=3)"), "{refusal}");
    cluster.create("named", &[&[3]]);
}

#[test]
fn a_nearly_full_broker_is_used_only_for_a_missing_replica_or_rack() {
    let mut cluster = three_racks();
    // Brokers 1 and 4 are a whole rack. Broker 3 has another disk.
    for broker in [1, 2, 4] {
        report_full(&mut cluster, broker, &[0, 1]);
    }
    report_full(&mut cluster, 3, &[0]);

    for (factor, expected) in [(2, [0, 0, 3, 0, 6, 3]), (3, [3, 0, 3, 3, 6, 3]), (6, [6; 6])] {
        let name = format!("t{factor}");
        cluster.create_topic(new_topic(&name, 6, factor)).unwrap();
        assert_eq!(counts(&cluster, &name, 6, 6), expected);
    }
    assert_eq!(cluster.state.image().replica_count(BrokerId(3), directory(3, 0)), 0);
}

#[test]
fn a_broker_without_a_rack_gets_only_its_share() {
    let mut cluster = Cluster::empty(Elr::Off);
    for (id, rack) in (1..).zip([Some("a"), Some("a"), Some("a"), Some("b"), Some("b"), None]) {
        let mut request = cluster.registration(id);
        request.broker.rack = rack.map(str::to_owned);
        cluster.register(&request).unwrap();
        let beat = cluster.heartbeat_request(id);
        cluster.heartbeat(&beat);
    }
    cluster.create_topic(new_topic("t", 60, 3)).unwrap();

    let partitions = cluster.state.image().topic("t").unwrap().partitions();
    let held = partitions.filter(|partition| partition.replicas.iter().any(|id| id.0 == 6)).count();
    assert!((29..=31).contains(&held), "{held}");
}
