//! Tests partition reassignments. A partition's state is written as `leader | ISR | ELR`.

use millrace_replication::BrokerId;
use millrace_replication::controller::*;
use millrace_replication::report::{Condition, LogSummary, ReplicaReport};

use crate::many_brokers::rig::{Cluster, Elr, ids};

fn to(replicas: &[i32]) -> Reassignment {
    Reassignment { topic: "t".to_owned(), partition: 0, replicas: Some(ids(replicas)) }
}

const fn unknown_topic() -> Reassignment {
    Reassignment { topic: String::new(), partition: 0, replicas: None }
}

fn cancel() -> Reassignment {
    Reassignment { topic: "t".to_owned(), ..unknown_topic() }
}

/// Applies a reassignment, and returns its error code, which is 0 on success.
fn reassign(cluster: &mut Cluster, request: Reassignment) -> i16 {
    let mut decision = alter_reassignments(&cluster.state, &[request], FactorChange::Allowed);
    cluster.apply(&decision.records);
    decision.responses.remove(0).map_or_else(|refusal| refusal.code(), |()| 0)
}

/// Returns the partition's replicas, adding replicas and removing replicas.
fn replica_sets(cluster: &Cluster) -> (Vec<i32>, Vec<i32>, Vec<i32>) {
    let partition = cluster.partition("t", 0);
    let numbers = |ids: &[BrokerId]| ids.iter().map(|id| id.0).collect();
    (
        numbers(&partition.replicas),
        numbers(&partition.adding_replicas),
        numbers(&partition.removing_replicas),
    )
}

#[test]
fn removed_replicas_stay_until_added_ones_are_in_sync() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
    cluster.create("t", &[&[1, 2]]);
    assert_eq!(reassign(&mut cluster, to(&[3, 4])), 0);
    assert_eq!(replica_sets(&cluster), (vec![3, 4, 1, 2], vec![3, 4], vec![1, 2]));
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 2 | ");

    cluster.set_isr("t", &[1, 2, 3]);
    assert_eq!(replica_sets(&cluster).1, [3, 4], "4 is missing");

    let epoch = cluster.partition("t", 0).leader_epoch;
    let change = cluster.isr_change("t", &[1, 2, 3, 4]);
    let refusal = cluster.alter(1, change).unwrap_err();
    assert_eq!(refusal.code(), 108, "done, and 1 does not lead any more");
    assert_eq!(replica_sets(&cluster), (vec![3, 4], vec![], vec![]));
    assert_eq!(cluster.leader_isr_elr("t"), "3 | 3 4 | ");
    assert_eq!(cluster.partition("t", 0).leader_epoch, epoch + 1);
}

#[test]
fn removing_a_replica_bumps_the_leader_epoch() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2]]);
    reassign(&mut cluster, to(&[1, 3]));
    let epoch = cluster.partition("t", 0).leader_epoch;

    cluster.set_isr("t", &[1, 2, 3]);
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 3 | ");
    assert_eq!(cluster.partition("t", 0).leader_epoch, epoch + 1);
}

#[test]
fn another_order_or_fewer_replicas_need_no_waiting() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);
    reassign(&mut cluster, to(&[3, 1, 2]));
    assert_eq!(replica_sets(&cluster), (vec![3, 1, 2], vec![], vec![]));
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 2 3 | ", "the leader is unchanged");

    reassign(&mut cluster, to(&[3]));
    assert_eq!(replica_sets(&cluster), (vec![3], vec![], vec![]));
    assert_eq!(cluster.leader_isr_elr("t"), "3 | 3 | ");
}

#[test]
fn fewer_replicas_wait_for_all_that_stay() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);
    cluster.set_isr("t", &[1, 2]);
    reassign(&mut cluster, to(&[2, 3]));
    assert_eq!(replica_sets(&cluster), (vec![2, 3, 1], vec![], vec![1]), "3 is not in sync");

    let change = cluster.isr_change("t", &[1, 2, 3]);
    assert_eq!(cluster.alter(1, change).unwrap_err().code(), 108);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 3 | ");
}

/// Replaces a broker's reports with one in `condition`, or with none.
fn report(cluster: &mut Cluster, id: i32, condition: Option<Condition>) {
    let report = condition.map(|condition| ReplicaReport {
        topic: cluster.state.image().topic("t").unwrap().id,
        partition: 0,
        leader_epoch: cluster.partition("t", 0).leader_epoch,
        condition,
        log: LogSummary::default(),
    });
    cluster.state.set_reports(BrokerId(id), cluster.epoch(id), report.into_iter().collect());
}

/// Completes the reassignments that the reports no longer delay.
fn check_reports(cluster: &mut Cluster) {
    let records = plan_delayed_reassignments(&mut cluster.state);
    cluster.apply(&records);
}

/// Returns a cluster in which the damaged broker 1 leads, and broker 2 is in sync.
fn with_damaged_leader() -> Cluster {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2]]);
    report(&mut cluster, 1, Some(Condition::Damaged));
    cluster
}

#[test]
fn intact_replica_stays_until_the_remaining_one_is_repaired() {
    let mut cluster = with_damaged_leader();
    assert_eq!(reassign(&mut cluster, to(&[1])), 0);
    check_reports(&mut cluster);
    assert_eq!(replica_sets(&cluster), (vec![1, 2], vec![], vec![2]));

    report(&mut cluster, 1, None);
    check_reports(&mut cluster);
    assert_eq!(replica_sets(&cluster), (vec![1], vec![], vec![]));
}

#[test]
fn intact_replica_stays_while_its_broker_is_down() {
    let mut cluster = with_damaged_leader();
    cluster.fence(2);

    reassign(&mut cluster, to(&[1]));
    check_reports(&mut cluster);
    assert_eq!(replica_sets(&cluster), (vec![1, 2], vec![], vec![2]));
}

#[test]
fn reassignment_does_not_wait_for_a_replica_that_is_damaged_too() {
    let mut cluster = with_damaged_leader();
    reassign(&mut cluster, to(&[1]));

    report(&mut cluster, 2, Some(Condition::Damaged));
    check_reports(&mut cluster);
    assert_eq!(replica_sets(&cluster), (vec![1], vec![], vec![]));
}

#[test]
fn reassignment_does_not_wait_for_a_replica_that_has_never_caught_up() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1]]);
    report(&mut cluster, 1, Some(Condition::Damaged));
    reassign(&mut cluster, to(&[1, 2]));

    reassign(&mut cluster, to(&[1]));
    assert_eq!(replica_sets(&cluster), (vec![1], vec![], vec![]));
}

#[test]
fn second_reassignment_replaces_the_first() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
    cluster.create("t", &[&[1, 2]]);
    reassign(&mut cluster, to(&[1, 3]));
    reassign(&mut cluster, to(&[3, 4]));
    assert_eq!(
        replica_sets(&cluster),
        (vec![3, 4, 1, 2], vec![3, 4], vec![1, 2]),
        "3 still has to come"
    );
}

#[test]
fn cancellation_restores_the_old_replicas() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2]]);
    assert_eq!(reassign(&mut cluster, cancel()), 85);
    reassign(&mut cluster, to(&[3]));
    assert_eq!(reassign(&mut cluster, cancel()), 0);
    assert_eq!(replica_sets(&cluster), (vec![1, 2], vec![], vec![]));
}

#[test]
fn cancellation_to_out_of_sync_replicas_needs_unclean_elections() {
    for (unclean, expected) in [("false", 39), ("true", 0)] {
        let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
        cluster.create("t", &[&[1, 2]]);
        cluster.configure("t", "unclean.leader.election.enable", unclean);
        reassign(&mut cluster, to(&[3, 4]));
        cluster.set_isr("t", &[1, 2, 3]);
        cluster.fence(1);
        cluster.fence(2);
        assert_eq!(cluster.leader_isr_elr("t"), "3 | 3 | ");

        cluster.start(2);
        assert_eq!(reassign(&mut cluster, cancel()), expected);
        let leader_isr_elr = if expected == 0 { "2 | 2 | " } else { "3 | 3 | " };
        assert_eq!(cluster.leader_isr_elr("t"), leader_isr_elr);
    }
}

#[test]
fn invalid_reassignments_get_kafkas_error_codes() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2]]);
    assert_eq!(reassign(&mut cluster, unknown_topic()), 3);
    assert_eq!(reassign(&mut cluster, Reassignment { partition: 7, ..to(&[1]) }), 3);
    for wrong in [&[][..], &[1, 1], &[1, 7]] {
        assert_eq!(reassign(&mut cluster, to(wrong)), 39, "{wrong:?}");
    }

    let request = [to(&[1, 2, 3]), to(&[2, 3])];
    let decision = alter_reassignments(&cluster.state, &request[..1], FactorChange::Refused);
    assert_eq!(decision.responses[0].as_ref().unwrap_err().code(), 38);
    let decision = alter_reassignments(&cluster.state, &request, FactorChange::Allowed);
    assert_eq!(decision.responses[1].as_ref().unwrap_err().code(), 42, "named twice");
}
