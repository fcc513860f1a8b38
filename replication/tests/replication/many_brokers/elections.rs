//! Tests leader elections when brokers stop and return. `start` restarts a broker after a crash,
//! and a partition's state is written as `leader | ISR | ELR`.

use millrace_replication::BrokerId;
use millrace_replication::controller::*;
use millrace_wire::TopicPartition;

use crate::many_brokers::rig::{Cluster, Elr, ids, new_topic};

/// The expected states are those of Apache Kafka 4.3.1 after the same steps.
#[test]
fn eligible_leaders_are_kept_below_the_minimal_isr() {
    let mut cluster = Cluster::of(Elr::On, &[4, 5, 6]);
    cluster.create("t", &[&[4, 5, 6]]);
    cluster.configure("t", "min.insync.replicas", "2");
    assert_eq!(cluster.leader_isr_elr("t"), "4 | 4 5 6 | ");

    cluster.fence(5);
    assert_eq!(cluster.leader_isr_elr("t"), "4 | 4 6 | ");
    cluster.fence(6);
    assert_eq!(cluster.leader_isr_elr("t"), "4 | 4 | 6");
    cluster.stop(4);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | 4 6");
    assert_eq!(cluster.partition("t", 0).last_known_elr, ids(&[4]));

    cluster.start(5);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | 4 6", "5 was not eligible");
    cluster.start_after_stop(4);
    assert_eq!(cluster.leader_isr_elr("t"), "4 | 4 | 6");
    assert_eq!(cluster.partition("t", 0).last_known_elr, ids(&[]));
    cluster.set_isr("t", &[4, 5]);
    assert_eq!(cluster.leader_isr_elr("t"), "4 | 4 5 | ");
}

#[test]
fn without_eligible_leaders_the_last_member_stays_in_the_isr() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1, 2]]);
    cluster.fence(1);
    cluster.fence(2);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 | 2 | ");

    cluster.start(1);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 | 2 | ", "1 may lack what 2 took alone");
    cluster.start_after_stop(2);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ");
}

#[test]
fn a_new_process_does_not_keep_the_leaderships_of_the_one_before() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1, 2]]);
    let epoch = cluster.partition("t", 0).leader_epoch;

    cluster.heartbeats.expire_session(BrokerId(1));
    cluster.start(1);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ");
    assert_eq!(cluster.partition("t", 0).leader_epoch, epoch + 1);
}

#[test]
fn a_replica_that_was_not_stopped_cleanly_is_not_eligible_any_more() {
    let mut cluster = Cluster::of(Elr::On, &[1, 2]);
    cluster.create("t", &[&[1, 2]]);
    cluster.configure("t", "min.insync.replicas", "2");
    cluster.fence(2);
    cluster.fence(1);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | 1 2");

    cluster.start(2);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | 1", "a crash may have cost it records");
    cluster.start_after_stop(1);
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 | ");
}

#[test]
fn automatic_unclean_election_needs_the_topic_setting() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("careful", &[&[1, 2]]);
    cluster.create("careless", &[&[1, 2]]);
    cluster.configure("careless", "unclean.leader.election.enable", "true");

    cluster.fence(2);
    cluster.fence(1);
    cluster.start(2);
    assert_eq!(cluster.leader_isr_elr("careful"), "-1 | 1 | ");
    assert_eq!(cluster.leader_isr_elr("careless"), "2 | 2 | ");
    assert_eq!(cluster.partition("careless", 0).leader_recovery_state, 1);

    assert!(plan_unclean_elections(&cluster.state).is_empty());
    cluster.configure("careful", "unclean.leader.election.enable", "true");
    let records = plan_unclean_elections(&cluster.state);
    cluster.apply(&records);
    assert_eq!(cluster.leader_isr_elr("careful"), "2 | 2 | ");
}

/// With a lower minimum, the leader may commit records that the eligible replicas lack.
#[test]
fn changing_min_isr_clears_the_elr_of_partitions_with_a_leader() {
    let mut cluster = Cluster::of(Elr::On, &[1, 2, 3]);
    for name in ["led", "waiting"] {
        cluster.create(name, &[&[1, 2]]);
        cluster.configure(name, "min.insync.replicas", "2");
    }
    cluster.create("other", &[&[3, 2]]);
    cluster.configure("other", "min.insync.replicas", "2");
    cluster.fence(2);

    cluster.alter_config("led", "min.insync.replicas", "1");
    assert_eq!(cluster.leader_isr_elr("led"), "1 | 1 | ");
    assert_eq!(cluster.leader_isr_elr("other"), "3 | 3 | 2");

    cluster.fence(1);
    cluster.alter_config("waiting", "min.insync.replicas", "1");
    assert_eq!(
        cluster.leader_isr_elr("waiting"),
        "-1 |  | 1 2",
        "nothing is committed without a leader"
    );
}

#[test]
fn elect_leaders_returns_kafkas_error_codes() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("moved", &[&[1, 2]]);
    cluster.create("right", &[&[2, 1]]);
    cluster.create("stuck", &[&[1]]);
    cluster.fence(1);

    let named = |name: &str| TopicPartition::new(name, 0);
    let all = [named("moved"), named("right"), named("stuck"), named("none")];
    let codes = |decision: &ElectionDecision| -> Vec<(String, i16)> {
        let code =
            |response: &Result<(), Refusal>| response.as_ref().map_or_else(Refusal::code, |()| 0);
        decision
            .responses
            .iter()
            .map(|(partition, response)| (partition.topic.clone(), code(response)))
            .collect()
    };
    let expect = |codes: &[(&str, i16)]| -> Vec<(String, i16)> {
        codes.iter().map(|(name, code)| ((*name).to_owned(), *code)).collect()
    };

    let decision = elect_leaders(&cluster.state, ElectionType::Preferred, Some(&all));
    let expected = expect(&[("moved", 80), ("right", 84), ("stuck", 80), ("none", 3)]);
    assert_eq!(codes(&decision), expected);

    let decision = elect_leaders(&cluster.state, ElectionType::Unclean, Some(&all));
    let expected = expect(&[("moved", 84), ("right", 84), ("stuck", 83), ("none", 3)]);
    assert_eq!(codes(&decision), expected);

    cluster.start(1);
    cluster.set_isr("moved", &[1, 2]);
    let decision = elect_leaders(&cluster.state, ElectionType::Preferred, None);
    assert_eq!(codes(&decision), expect(&[("moved", 0)]), "those that need none are left out");
    cluster.apply(&decision.records);
    assert_eq!(cluster.leader_isr_elr("moved"), "1 | 1 2 | ");
}

#[test]
fn requested_unclean_election_ignores_the_topic_setting() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1, 2]]);
    cluster.fence(2);
    cluster.fence(1);
    cluster.start(2);

    let decision = elect_leaders(&cluster.state, ElectionType::Unclean, None);
    cluster.apply(&decision.records);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ");
}

#[test]
fn leaderships_go_back_to_the_first_replicas() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1, 2], &[2, 1], &[1, 2]]);
    cluster.fence(1);
    cluster.start(1);
    assert_eq!(cluster.leaderships(), [(2, 3)].into());
    assert!(plan_leader_balance(&cluster.state).is_empty(), "1 is not in sync");

    // Broker 1 rejoins the ISR of partition 0 only.
    cluster.set_isr("t", &[2, 1]);
    let records = plan_leader_balance(&cluster.state);
    assert_eq!(records.len(), 1);
    cluster.apply(&records);
    assert_eq!(cluster.leaderships(), [(1, 1), (2, 2)].into());
}

#[test]
fn ten_thousand_partitions_change_hands_in_one_decision() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    for topic in 0..10 {
        cluster.create_topic(new_topic(&format!("t{topic}"), 999, 3)).unwrap();
    }
    let led = cluster.leaderships()[&1];

    let records = fence_broker(&cluster.state, BrokerId(1));
    assert_eq!(records.len(), 9991, "each partition once, and the broker");
    cluster.apply(&records);
    let after = cluster.leaderships();
    assert_eq!(after.values().sum::<usize>(), 9990);
    // Each broker led a third of the 9,990 partitions before.
    for id in [2, 3] {
        assert!(after[&id] > 3330 + led / 3, "what it led goes to both others: {after:?}");
    }
}

#[test]
fn fencing_changes_only_the_brokers_own_partitions() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
    cluster.create("far", &[&[1, 2], &[2, 3]]);
    cluster.create("near", &[&[3, 4], &[4, 1]]);

    let records = fence_broker(&cluster.state, BrokerId(4));
    // Two records change the partitions of `near`, and one fences the broker.
    assert_eq!(records.len(), 3);
    cluster.apply(&records);
    assert!(fence_broker(&cluster.state, BrokerId(4)).is_empty(), "it is fenced already");
}
