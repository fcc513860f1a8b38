//! Tests the verdicts on sick, silent and slow brokers, and their leases.
//! A partition's state is written as `leader | ISR | ELR`.

use millrace_replication::BrokerId;
use millrace_replication::controller::{
    HealthReport, HeartbeatOutcome, HeartbeatRequest, LeaseState, Trouble, Verdict, fence_broker,
};
use millrace_replication::isr::slow::SlowFollower;
use millrace_replication::placement::FullDirs;

use super::rig::{Cluster, Elr, ids};

const SICK: HealthReport = HealthReport {
    is_sick: true,
    unreachable: Vec::new(),
    slow_followers: Vec::new(),
    full_dirs: FullDirs::new(),
};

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

#[test]
fn verdict_needs_two_leaders_and_either_repeated_delays_or_an_overdue_heartbeat() {
    let cases = [
        (&[3][..], true, Verdict::Keep),
        (&[3, 2], false, Verdict::Keep),
        (&[3, 3], false, Verdict::MoveLeaderships(Trouble::Slow)),
        (&[0, 0], true, Verdict::Fence),
    ];
    for (delays, is_overdue, expected) in cases {
        let mut cluster = cluster();
        for (leader, delays) in (2..).zip(delays) {
            let slow_followers = vec![SlowFollower { id: BrokerId(1), delays: *delays }];
            report(
                &mut cluster,
                leader,
                HealthReport { slow_followers, ..HealthReport::default() },
            );
        }

        let trouble = cluster.state.trouble(BrokerId(1), is_overdue);
        assert_eq!(cluster.state.verdict(BrokerId(1), trouble), expected, "{delays:?}");
    }
}

#[test]
fn silent_broker_is_not_fenced_early_if_an_isr_needs_it() {
    let mut cluster = cluster();
    cluster.create("pair", &[&[2, 1]]);

    let verdict = cluster.state.verdict(BrokerId(1), Some(Trouble::Silent));
    assert_eq!(verdict, Verdict::MoveLeaderships(Trouble::Silent));
}

#[test]
fn leader_is_replaced_only_after_it_has_released_its_lease() {
    let mut cluster = cluster();
    let beat = |cluster: &mut Cluster, lease| {
        cluster.heartbeat(&HeartbeatRequest { lease, ..cluster.heartbeat_request(1) })
    };
    let records = fence_broker(&cluster.state, BrokerId(1));
    let is_admitted = |cluster: &mut Cluster| {
        cluster.heartbeats.leases.admit(&cluster.state, &records, cluster.now_ms)
    };
    assert!(is_admitted(&mut cluster), "the lease is unused");

    assert!(!beat(&mut cluster, LeaseState::Held).is_lease_revoked);
    assert!(!is_admitted(&mut cluster));
    assert!(beat(&mut cluster, LeaseState::Held).is_lease_revoked);
    assert!(!is_admitted(&mut cluster));

    beat(&mut cluster, LeaseState::Released(ids(&[2])));
    assert!(!is_admitted(&mut cluster), "the successor lacks records");
    assert!(beat(&mut cluster, LeaseState::Released(ids(&[3]))).is_lease_revoked);
    assert!(is_admitted(&mut cluster));

    let offset = cluster.next_offset();
    cluster.heartbeats.leases.on_change(&cluster.state, &records, offset);
    assert!(
        beat(&mut cluster, LeaseState::Released(Vec::new())).is_lease_revoked,
        "it has not applied the change"
    );
}

#[test]
fn controlled_shutdown_begins_after_the_release_of_the_lease() {
    let mut cluster = cluster();
    for (lease, state) in
        [(LeaseState::Held, "1 | 1 2 3 | "), (LeaseState::Released(Vec::new()), "2 | 2 3 | ")]
    {
        let request =
            HeartbeatRequest { want_shut_down: true, lease, ..cluster.heartbeat_request(1) };
        assert!(cluster.heartbeat(&request).is_lease_revoked);
        assert_eq!(cluster.leader_isr_elr("replicated"), state);
    }
}
