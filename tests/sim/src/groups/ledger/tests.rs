//! Tests that the ledger rejects invalid histories and accepts similar valid ones.

use std::collections::BTreeSet;

use millrace_net::ErrorCode;

use super::{
    Assigner, Assignments, Epoch, GroupSpec, Heartbeat, Identity, Ledger, Mark, ProtocolKind,
    TopicPartition,
};
use crate::plan::MS;

const PARTITION: TopicPartition = TopicPartition { topic: 0, partition: 0 };

fn ledger() -> Ledger {
    let mut ledger = Ledger::new(GroupSpec {
        name: "g".to_owned(),
        is_durable: true,
        session_ms: 500,
        rebalance_ms: 500,
        is_mixed: false,
        retention_ms: 60_000,
    });
    ledger.observe_wall_clock(0, 0);
    ledger
}

const fn dynamic(id: &str) -> Identity<'_> {
    Identity { id, instance: None }
}

/// Lets a member's first heartbeat assign it the partition.
fn join(ledger: &mut Ledger, mark: Mark, id: &str, epoch: i32, at_ms: u64) {
    join_as(ledger, mark, dynamic(id), epoch, at_ms);
}

fn join_as(ledger: &mut Ledger, mark: Mark, member: Identity<'_>, epoch: i32, at_ms: u64) {
    let assigned = BTreeSet::from([PARTITION]);
    let owned = BTreeSet::new();
    let heartbeat =
        Heartbeat { member, epoch, is_join: true, assigned: Some(&assigned), owned: &owned };
    ledger.on_heartbeat(mark, heartbeat, at_ms * MS);
}

/// Lets a member commit offset 0 successfully.
fn commit(ledger: &mut Ledger, id: &str, epoch: Epoch, at_ms: u64) {
    let number = ledger.on_commit_sent(PARTITION, 0, dynamic(id), epoch, at_ms * MS);
    ledger.on_commit_response(number, ErrorCode::None, at_ms * MS);
}

/// Lets a fetch return no offset.
fn fetch_no_offset(ledger: &mut Ledger, at_ms: u64) {
    let mark = ledger.mark(at_ms * MS);
    ledger.on_offset(PARTITION, -1, "", mark, at_ms * MS);
}

#[test]
fn an_offset_does_not_expire_while_a_member_subscribes_to_its_topic() {
    for subscribes in [false, true] {
        let mut ledger = ledger();
        let mark = ledger.mark(0);
        join(&mut ledger, mark, "m", 2, 1);
        if subscribes {
            ledger.on_subscribed(mark, "m", &BTreeSet::from([0]), MS);
        }
        commit(&mut ledger, "m", Epoch::Modern(2), 2);

        // The clock jumps 100 s ahead, which exceeds the retention of 60 s.
        ledger.observe_wall_clock(3 * MS, 100_000);
        fetch_no_offset(&mut ledger, 4);

        assert_eq!(ledger.violation().is_some(), subscribes);
        assert_eq!(ledger.forgotten_count, u64::from(!subscribes));
    }
}

#[test]
fn rejoining_after_the_session_timeout_interrupts_the_subscription() {
    // The session timeout is 500 ms. The clock's jump of 100 s exceeds the retention of 60 s.
    for (silent_ms, may_be_out) in [(300, false), (700, true)] {
        let mut ledger = ledger();
        let topics = BTreeSet::from([0]);
        let join = |ledger: &mut Ledger, generation: i32, at_ms: u64| {
            let mark = ledger.mark(at_ms * MS);
            ledger.on_joined(mark, generation, dynamic("m"), Assigner::Broker, at_ms * MS);
            let topic_partitions = BTreeSet::from([PARTITION]);
            ledger.on_synced(
                mark,
                generation,
                dynamic("m"),
                &topic_partitions,
                Assigner::Broker,
                at_ms * MS,
            );
            ledger.on_subscribed(mark, "m", &topics, at_ms * MS);
        };

        join(&mut ledger, 2, 1);
        commit(&mut ledger, "m", Epoch::Classic(2), 2);
        ledger.observe_wall_clock(3 * MS, 100_000);

        ledger.on_classic_sent("m", Some(&BTreeSet::new()), silent_ms * MS);
        join(&mut ledger, 4, silent_ms + 1);
        fetch_no_offset(&mut ledger, silent_ms + 2);

        assert_eq!(ledger.violation().is_none(), may_be_out, "{:?}", ledger.violation());
    }
}

#[test]
fn a_clock_that_was_set_back_does_not_shorten_retention() {
    let mut ledger = ledger();
    commit(&mut ledger, "m", Epoch::Classic(1), 1);

    // The retention is 60 s. The clock ends 70 s after its lowest value, but only about 20 s after
    // the commit.
    ledger.observe_wall_clock(1_000 * MS, -50_000);
    ledger.observe_wall_clock(2_000 * MS, 20_000);
    fetch_no_offset(&mut ledger, 3_000);

    assert!(ledger.violation().is_some());
}

#[test]
fn a_clock_jump_before_the_commit_does_not_expire_the_offset() {
    let mut ledger = ledger();
    // The jump of 100 s exceeds the retention of 60 s.
    ledger.observe_wall_clock(MS, 100_000);
    commit(&mut ledger, "m", Epoch::Classic(1), 2);

    ledger.observe_wall_clock(1_000 * MS, 0);
    fetch_no_offset(&mut ledger, 2_000);

    assert!(ledger.violation().is_some());
}

#[test]
fn an_offset_may_expire_during_a_deletion_that_is_refused() {
    let mut ledger = ledger();
    commit(&mut ledger, "m", Epoch::Modern(2), 1);
    // The jump of 100 s exceeds the retention of 60 s.
    ledger.observe_wall_clock(2 * MS, 100_000);

    let mark = ledger.mark(3 * MS);
    let deletion = ledger.on_deletion_sent(PARTITION, 4 * MS);
    ledger.on_offset(PARTITION, -1, "", mark, 5 * MS);
    ledger.on_external_response(deletion, ErrorCode::GroupSubscribedToTopic, 6 * MS);
    fetch_no_offset(&mut ledger, 7);

    assert_eq!(ledger.violation(), None);
}

#[test]
fn a_deleted_group_restarts_its_epochs_and_must_be_empty() {
    let mut ledger = ledger();
    let late = ledger.mark(0);
    ledger.on_group_deleted(true, 600 * MS);

    let mark = ledger.mark(700 * MS);
    join(&mut ledger, mark, "b", 2, 701);
    // This delayed response comes from the deleted group.
    join(&mut ledger, late, "a", 2, 702);
    assert_eq!(ledger.violation(), None);

    let mark = ledger.mark(703 * MS);
    join(&mut ledger, mark, "c", 2, 704);
    assert!(
        ledger.violation().is_some_and(|violation| violation.contains("is told to c and to b"))
    );

    // A deletion within a member's session of 500 ms is a violation.
    let mut ledger = self::ledger();
    let mark = ledger.mark(0);
    join(&mut ledger, mark, "a", 2, 1);
    ledger.on_group_deleted(true, 400 * MS);
    assert!(
        ledger.violation().is_some_and(|violation| violation.contains("it ends, and a is in it"))
    );
}

#[test]
fn a_static_member_may_be_evicted_once_its_instance_id_is_claimed() {
    for claims in [false, true] {
        let mut ledger = ledger();
        if claims {
            ledger.on_claim_sent("i", ProtocolKind::Classic);
        }
        let mark = ledger.mark(0);
        join_as(&mut ledger, mark, Identity { id: "m", instance: Some("i") }, 2, 1);

        let mark = ledger.mark(2 * MS);
        ledger.on_heartbeat_refused(mark, "m", ErrorCode::GroupIdNotFound, 3 * MS);

        assert_eq!(ledger.violation().is_none(), claims);
    }
}

#[test]
fn a_generation_may_decrease_only_after_the_group_was_empty() {
    for ends in [false, true] {
        let mut ledger = ledger();
        let mark = ledger.mark(0);
        let topic_partitions = BTreeSet::from([PARTITION]);
        ledger.on_joined(mark, 2, dynamic("a"), Assigner::Member, MS);
        ledger.on_synced(mark, 2, dynamic("a"), &topic_partitions, Assigner::Broker, MS);
        if ends {
            ledger.on_gone("a");
            ledger.on_group_deleted(false, 2 * MS);
        }

        let mark = ledger.mark(3 * MS);
        ledger.on_joined(mark, 1, dynamic("b"), Assigner::Member, 4 * MS);

        assert_eq!(ledger.violation().is_none(), ends, "{:?}", ledger.violation());
    }
}

#[test]
fn an_owner_from_before_a_state_loss_may_commit_until_it_revokes() {
    for (is_lost, gives_up) in [(false, false), (true, false), (true, true)] {
        let mut ledger = ledger();
        ledger.spec.is_durable = !is_lost;
        let mark = ledger.mark(0);
        join(&mut ledger, mark, "m", 4, 1);
        ledger.on_new_incarnation(true, 2 * MS);
        if gives_up {
            ledger.on_heartbeat_sent("m", Some(&BTreeSet::new()), 3 * MS);
        }

        // The first member's session has long expired.
        let mark = ledger.mark(2_000 * MS);
        join(&mut ledger, mark, "n", 6, 2_001);
        commit(&mut ledger, "m", Epoch::Modern(6), 2_002);

        let is_right = is_lost && !gives_up;
        assert_eq!(ledger.violation().is_none(), is_right, "{:?}", ledger.violation());
    }
}

#[test]
fn a_static_member_inherits_the_assignment_of_an_id_whose_response_was_lost() {
    // A generated member id is the instance id and a UUID, so only instance "i" matches this one.
    let given = "i-9232c594-3061-4603-8051-4809d058e400";
    for (instance, is_right) in [("i", true), ("i-9232c594", false), ("k", false)] {
        let mut ledger = ledger();
        let mark = ledger.mark(0);
        let topic_partitions = BTreeSet::from([PARTITION]);
        ledger.on_joined(mark, 1, dynamic("leader"), Assigner::Member, MS);
        ledger.on_assignments_sent(
            1,
            Assignments::from([(given.to_owned(), topic_partitions.clone())]),
        );

        let id = format!("{instance}-6cac1e0c-ee58-4471-b1e6-f6383e94424b");
        let mark = ledger.mark(2 * MS);
        let member = Identity { id: &id, instance: Some(instance) };
        ledger.on_joined(mark, 1, member, Assigner::Member, 3 * MS);
        ledger.on_synced(mark, 1, member, &topic_partitions, Assigner::Member, 4 * MS);

        assert_eq!(ledger.violation().is_none(), is_right, "{:?}", ledger.violation());
    }
}

#[test]
fn the_revocation_timeout_starts_with_the_broker_after_a_state_loss() {
    for is_lost in [false, true] {
        let mut ledger = ledger();
        ledger.spec.is_durable = !is_lost;
        let mark = ledger.mark(0);
        join(&mut ledger, mark, "m", 4, 1);
        ledger.on_new_incarnation(true, 100 * MS);

        let none = BTreeSet::new();
        let owned = BTreeSet::from([PARTITION]);
        for (at_ms, assigned) in [(200, Some(&none)), (550, None)] {
            let mark = ledger.mark(at_ms * MS);
            let heartbeat = Heartbeat {
                member: dynamic("m"),
                epoch: 4,
                is_join: false,
                assigned,
                owned: &owned,
            };
            ledger.on_heartbeat(mark, heartbeat, at_ms * MS);
        }

        // The timeout of 500 ms ends at 600 ms if it began at the restart, or else at 700 ms.
        let mark = ledger.mark(600 * MS);
        ledger.on_heartbeat_refused(mark, "m", ErrorCode::UnknownMemberId, 610 * MS);
        assert_eq!(ledger.violation().is_none(), is_lost, "{:?}", ledger.violation());
    }
}

/// In seed 700000000000203, the member has revoked the partition but not reported that yet.
#[test]
fn the_revocation_timeout_runs_until_the_revocation_is_reported() {
    for reported_ms in [300, 700] {
        let mut ledger = ledger();
        let tp = BTreeSet::from([PARTITION]);
        let none = BTreeSet::new();
        let mark = ledger.mark(0);
        join(&mut ledger, mark, "m", 2, 1);

        let mut exchange = |at_ms: u64,
                            reported: Option<&BTreeSet<TopicPartition>>,
                            assigned: Option<&BTreeSet<TopicPartition>>,
                            owned: &BTreeSet<TopicPartition>| {
            let mark = ledger.mark(at_ms * MS);
            ledger.on_heartbeat_sent("m", reported, at_ms * MS);
            let heartbeat =
                Heartbeat { member: dynamic("m"), epoch: 2, is_join: false, assigned, owned };
            ledger.on_heartbeat(mark, heartbeat, (at_ms + 1) * MS);
        };

        // The revocation starts at 100 ms, so it times out at 600 ms unless it is reported.
        exchange(100, None, Some(&none), &tp);
        exchange(250, Some(&tp), Some(&none), &none);
        if reported_ms == 300 {
            exchange(reported_ms, Some(&none), None, &none);
        }

        let mark = ledger.mark(590 * MS);
        ledger.on_heartbeat_sent("m", Some(&none), 690 * MS);
        ledger.on_heartbeat_refused(mark, "m", ErrorCode::UnknownMemberId, 700 * MS);

        let is_too_early = reported_ms == 300;
        assert_eq!(ledger.violation().is_some(), is_too_early, "{:?}", ledger.violation());
    }
}
