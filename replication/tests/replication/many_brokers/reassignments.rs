//! Tests partition reassignments.

use millrace_replication::controller::*;

use crate::many_brokers::rig::{Cluster, Elr, ids};

fn to(replicas: &[i32]) -> Reassignment {
    Reassignment { topic: "t".to_owned(), partition: 0, replicas: Some(ids(replicas)) }
}

const fn nowhere() -> Reassignment {
    Reassignment { topic: String::new(), partition: 0, replicas: None }
}

fn cancel() -> Reassignment {
    Reassignment { topic: "t".to_owned(), ..nowhere() }
}

fn reassign(cluster: &mut Cluster, request: Reassignment) -> i16 {
    let mut decision = alter_reassignments(&cluster.state, &[request], FactorChange::Allowed);
    cluster.apply(&decision.records);
    decision.responses.remove(0).map_or_else(|refusal| refusal.code(), |()| 0)
}

/// Replicas, those to come, those to go.
fn plan(cluster: &Cluster) -> (Vec<i32>, Vec<i32>, Vec<i32>) {
    let partition = cluster.partition("t", 0);
    let numbers = |ids: &[millrace_replication::BrokerId]| ids.iter().map(|id| id.0).collect();
    (
        numbers(&partition.replicas),
        numbers(&partition.adding_replicas),
        numbers(&partition.removing_replicas),
    )
}

#[test]
fn who_goes_stays_until_who_comes_has_everything() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
    cluster.create("t", &[&[1, 2]]);
    assert_eq!(reassign(&mut cluster, to(&[3, 4])), 0);
    assert_eq!(plan(&cluster), (vec![3, 4, 1, 2], vec![3, 4], vec![1, 2]));
    assert_eq!(cluster.line("t"), "1 | 1 2 | ");
    let listed = list_reassignments(cluster.state.image(), None);
    assert_eq!(listed.len(), 1);
    assert_eq!((&listed[0].adding, &listed[0].removing), (&ids(&[3, 4]), &ids(&[1, 2])));

    cluster.set_isr("t", &[1, 2, 3]);
    assert_eq!(plan(&cluster).1, [3, 4], "4 is missing");
    let epoch = cluster.partition("t", 0).leader_epoch;
    let change = cluster.action("t", &[1, 2, 3, 4]);
    let refusal = cluster.alter(1, change).unwrap_err();
    assert_eq!(refusal.code(), 108, "done, and 1 does not lead any more");
    assert_eq!(plan(&cluster), (vec![3, 4], vec![], vec![]));
    assert_eq!(cluster.line("t"), "3 | 3 4 | ");
    assert_eq!(cluster.partition("t", 0).leader_epoch, epoch + 1);
    assert!(list_reassignments(cluster.state.image(), None).is_empty());
}

#[test]
fn a_leader_that_stays_gets_another_epoch_when_somebody_leaves() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2]]);
    reassign(&mut cluster, to(&[1, 3]));
    let epoch = cluster.partition("t", 0).leader_epoch;
    cluster.set_isr("t", &[1, 2, 3]);
    assert_eq!(cluster.line("t"), "1 | 1 3 | ");
    assert_eq!(cluster.partition("t", 0).leader_epoch, epoch + 1);
}

#[test]
fn another_order_or_fewer_replicas_need_no_waiting() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);
    reassign(&mut cluster, to(&[3, 1, 2]));
    assert_eq!(plan(&cluster), (vec![3, 1, 2], vec![], vec![]));
    assert_eq!(cluster.line("t"), "1 | 1 2 3 | ", "whoever leads goes on");
    reassign(&mut cluster, to(&[3]));
    assert_eq!(plan(&cluster), (vec![3], vec![], vec![]));
    assert_eq!(cluster.line("t"), "3 | 3 | ");
}

#[test]
fn fewer_replicas_wait_for_all_that_stay() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);
    cluster.set_isr("t", &[1, 2]);
    reassign(&mut cluster, to(&[2, 3]));
    assert_eq!(plan(&cluster), (vec![2, 3, 1], vec![], vec![1]), "3 is not in sync");
    let change = cluster.action("t", &[1, 2, 3]);
    assert_eq!(cluster.alter(1, change).unwrap_err().code(), 108);
    assert_eq!(cluster.line("t"), "2 | 2 3 | ");
}

#[test]
fn a_second_wish_takes_the_place_of_the_first() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
    cluster.create("t", &[&[1, 2]]);
    reassign(&mut cluster, to(&[1, 3]));
    reassign(&mut cluster, to(&[3, 4]));
    assert_eq!(plan(&cluster), (vec![3, 4, 1, 2], vec![3, 4], vec![1, 2]), "3 still has to come");
}

#[test]
fn a_cancelled_one_leaves_the_old_replicas() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2]]);
    assert_eq!(reassign(&mut cluster, cancel()), 85);
    reassign(&mut cluster, to(&[3]));
    assert_eq!(reassign(&mut cluster, cancel()), 0);
    assert_eq!(plan(&cluster), (vec![1, 2], vec![], vec![]));
}

#[test]
fn going_back_to_replicas_that_lack_records_needs_the_topics_leave() {
    for (unclean, expected) in [("false", 39), ("true", 0)] {
        let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3, 4]);
        cluster.create("t", &[&[1, 2]]);
        cluster.configure("t", "unclean.leader.election.enable", unclean);
        reassign(&mut cluster, to(&[3, 4]));
        cluster.set_isr("t", &[1, 2, 3]);
        cluster.fence(1);
        cluster.fence(2);
        assert_eq!(cluster.line("t"), "3 | 3 | ");
        cluster.start(2);
        assert_eq!(reassign(&mut cluster, cancel()), expected);
        let line = if expected == 0 { "2 | 2 | " } else { "3 | 3 | " };
        assert_eq!(cluster.line("t"), line);
    }
}

#[test]
fn wishes_are_refused_as_by_kafka() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2]]);
    assert_eq!(reassign(&mut cluster, nowhere()), 3);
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
