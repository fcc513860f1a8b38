//! Tests sick brokers, which send heartbeats but cannot do their work.
//! A partition's state is written as `leader | ISR | ELR`.

use millrace_replication::BrokerId;
use millrace_replication::controller::{HealthReport, HeartbeatOutcome};
use millrace_replication::placement::FullDirs;

use super::rig::{Cluster, Elr, ids};

const SICK: HealthReport =
    HealthReport { is_sick: true, unreachable: Vec::new(), full_dirs: FullDirs::new() };

fn cluster() -> Cluster {
    let mut cluster = Cluster::of(Elr::On, &[1, 2, 3]);
    cluster.create("replicated", &[&[1, 2, 3]]);
    cluster
}

fn report(cluster: &mut Cluster, broker: i32, report: HealthReport) -> HeartbeatOutcome {
    cluster.state.set_health(BrokerId(broker), cluster.epoch(broker), report);
    cluster.heartbeat(&cluster.heartbeat_request(broker))
}

#[test]
fn sick_broker_is_fenced_until_it_recovers() {
    let mut cluster = cluster();
    for _ in 0..2 {
        assert!(report(&mut cluster, 1, SICK).is_fenced);
        assert_eq!(cluster.leader_isr_elr("replicated"), "2 | 2 3 | ");
    }
    assert!(!report(&mut cluster, 1, HealthReport::default()).is_fenced);
}

#[test]
fn sick_broker_keeps_only_the_partitions_that_have_no_other_replica() {
    let mut cluster = cluster();
    cluster.create("single", &[&[1]]);

    assert!(!report(&mut cluster, 1, SICK).is_fenced);
    assert_eq!(cluster.leader_isr_elr("replicated"), "2 | 2 3 | ");
    assert_eq!(cluster.leader_isr_elr("single"), "1 | 1 | ");
}

#[test]
fn partition_keeps_a_leader_when_all_brokers_are_sick() {
    let mut cluster = cluster();
    for broker in [1, 2, 3, 1, 2, 3] {
        report(&mut cluster, broker, SICK);
        assert_ne!(cluster.partition("replicated", 0).leader, BrokerId::NONE);
    }
}

#[test]
fn broker_is_unreachable_only_if_all_witnesses_agree() {
    let mut cluster = cluster();
    for (witness, is_unreachable) in [(2, false), (3, true)] {
        report(
            &mut cluster,
            witness,
            HealthReport { unreachable: ids(&[1]), ..HealthReport::default() },
        );
        assert_eq!(report(&mut cluster, 1, HealthReport::default()).is_unreachable, is_unreachable);
    }
}

#[test]
fn sick_broker_stays_unreachable_until_a_witness_reports_that_it_is_not() {
    let mut cluster = cluster();
    assert!(report(&mut cluster, 1, SICK).is_unreachable);

    report(&mut cluster, 2, HealthReport::default());
    assert!(!report(&mut cluster, 1, SICK).is_unreachable);
}
