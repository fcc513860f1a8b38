//! Share groups: their state at the share coordinators, the assignor, and random histories.

use std::collections::BTreeSet;

use millrace_net::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition,
    AlterShareGroupOffsetsRequestTopic,
};
use millrace_net::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequestTopic,
};
use millrace_net::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;
use millrace_replication::random::Random;
use millrace_wire::PartitionId;

use super::*;
use crate::consumer::Target;
use crate::consumer::assignor::Subscriber;

fn heartbeat(member: &str, member_epoch: i32) -> GroupRequest {
    let request = ShareGroupHeartbeatRequest {
        group_id: "g".to_owned(),
        member_id: member.to_owned(),
        member_epoch,
        rack_id: None,
        subscribed_topic_names: Some(vec!["t".to_owned(), "u".to_owned()]),
    };
    ShareRequest::Heartbeat(request, requester(1)).into()
}

fn reset(start_offset: i64) -> GroupRequest {
    let partitions =
        vec![AlterShareGroupOffsetsRequestPartition { partition_index: 0, start_offset }];
    let topics =
        vec![AlterShareGroupOffsetsRequestTopic { topic_name: "t".to_owned(), partitions }];
    ShareRequest::AlterOffsets(AlterShareGroupOffsetsRequest { group_id: "g".to_owned(), topics })
        .into()
}

fn delete_offsets() -> GroupRequest {
    let topics = vec![DeleteShareGroupOffsetsRequestTopic { topic_name: "t".to_owned() }];
    ShareRequest::DeleteOffsets(DeleteShareGroupOffsetsRequest { group_id: "g".to_owned(), topics })
        .into()
}

fn delete() -> GroupRequest {
    GroupRequest::Delete { group_id: "g".to_owned() }
}

const fn initialize(state_epoch: i32, start_offset: i64) -> StateChange {
    StateChange::Initialize { state_epoch, start_offset }
}

impl Bench {
    /// Completes the pending share coordinator request at `index` with `error`, and returns it.
    fn complete_state_change(&mut self, index: usize, error: ErrorCode) -> StateChange {
        let (partition, change) = self.state_changes.remove(index);
        self.coordinator.on_share_state(self.now(), &Arc::from("g"), partition, error);
        self.pump();
        change
    }

    fn complete_state_changes(&mut self, error: ErrorCode) -> Vec<StateChange> {
        (0..self.state_changes.len()).map(|_| self.complete_state_change(0, error)).collect()
    }

    fn assigned_share_partitions(&self) -> BTreeSet<PartitionId> {
        let share = self.coordinator.groups.get("g").and_then(|group| group.share.as_ref());
        let topics = share
            .into_iter()
            .flat_map(|share| share.stored.currents.values())
            .flat_map(|current| &current.assigned_partitions);
        topics
            .flat_map(|topic| {
                topic.partitions.iter().map(|index| PartitionId::new(topic.topic_id, *index))
            })
            .collect()
    }
}

/// Creates `t` and a group with member `a` in epoch 2. The state's initialization is still pending.
fn with_member(partitions: i32) -> Bench {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", partitions);
    bench.request(heartbeat("a", 0));
    bench
}

/// KAFKA-19204 and KAFKA-20742.
#[test]
fn state_is_initialized_once_and_added_partitions_start_at_zero() {
    let mut bench = with_member(1);
    bench.request(heartbeat("b", 0));
    assert_eq!(bench.complete_state_changes(ErrorCode::None), [initialize(2, -1)]);

    // The two joins led to epochs 2 and 3, and the new partition leads to epoch 4.
    bench.set_topic("t", 2);
    bench.request(heartbeat("a", 0));
    assert_eq!(bench.complete_state_changes(ErrorCode::None), [initialize(4, 0)]);
}

#[test]
fn an_interrupted_initialization_is_repeated_for_the_whole_topic() {
    let mut bench = with_member(2);
    bench.complete_state_change(0, ErrorCode::None);
    bench.complete_state_change(0, ErrorCode::CoordinatorNotAvailable);

    bench.request(heartbeat("a", 2));
    assert_eq!(bench.state_changes.len(), 2);

    bench.restart();
    bench.request(heartbeat("a", 2));
    assert_eq!(bench.complete_state_changes(ErrorCode::None), [initialize(2, -1); 2]);
}

/// KAFKA-20910.
#[test]
fn each_reset_has_a_new_state_epoch_and_holds_back_joins() {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", 1);

    let tickets = [reset(7), reset(8), heartbeat("a", 0)].map(|request| bench.request(request));
    assert_eq!(bench.complete_state_changes(ErrorCode::None), [initialize(2, 7)]);
    assert_eq!(tickets.map(|ticket| bench.is_pending(ticket)), [false, true, true]);

    assert_eq!(bench.complete_state_changes(ErrorCode::None), [initialize(3, 8)]);
    assert_eq!((bench.assigned_share_partitions().len(), bench.state_changes.len()), (1, 0));
}

#[test]
fn a_deletion_waits_for_the_initialization_and_can_be_repeated() {
    let mut bench = with_member(1);
    bench.request(heartbeat("a", -1));

    let tickets = [delete(), delete(), delete()].map(|request| bench.request(request));
    assert_eq!(bench.complete_state_changes(ErrorCode::None), [initialize(2, -1)]);

    // The first deletion fails, the second succeeds, and the third finds no group.
    let errors = [ErrorCode::CoordinatorNotAvailable, ErrorCode::None, ErrorCode::GroupIdNotFound];
    for error in &errors[..2] {
        assert_eq!(bench.complete_state_changes(*error), [StateChange::Delete]);
    }

    assert_eq!(
        tickets.map(|ticket| bench.responses[&ticket].clone()),
        errors.map(GroupResponse::Deleted)
    );
    assert_eq!(bench.coordinator.group_count(), 0);
}

#[test]
fn silent_members_expire_but_the_group_does_not() {
    let mut bench = with_member(1);
    bench.restart();
    bench.advance_ms(8 * 24 * 3_600_000);
    assert_eq!(bench.coordinator.groups["g"].summary().state, "Empty");
}

#[test]
fn a_full_group_refuses_only_new_members() {
    let mut bench = with_member(1);
    bench.coordinator.cx.config.share.size_max = 1;

    for (member, error) in [("b", ErrorCode::GroupMaxSizeReached), ("a", ErrorCode::None)] {
        let ticket = bench.request(heartbeat(member, 0));
        let GroupResponse::ShareHeartbeat(response) = &bench.responses[&ticket] else { panic!() };
        assert_eq!(code(response.error_code), error);
    }
}

#[test]
fn a_long_queue_is_served_without_recursion() {
    let mut bench = with_member(1);
    bench.holds_appends = true;
    // The append of this join blocks the group, so the heartbeats queue up.
    bench.request(heartbeat("b", 0));
    let tickets: Vec<u32> = (0..5_000).map(|_| bench.request(heartbeat("a", 2))).collect();

    bench.commit_first_held();
    assert!(!tickets.iter().any(|ticket| bench.is_pending(*ticket)));
}

#[test]
fn assignments_cover_all_partitions_and_are_even_and_stable() {
    let mut random = Random::new(1);
    let mut before: BTreeMap<Arc<str>, Target> = BTreeMap::new();
    for round in 0..1_000 {
        let count = 1 + random.u32() % 9;
        let partitions = Target::from([(Uuid(1), (0..count as i32).collect())]);
        let ids: Vec<_> =
            (0..=round % 25).filter(|id| *id == 0 || !random.u32().is_multiple_of(4)).collect();
        let assign = |before: &BTreeMap<Arc<str>, Target>| {
            let members = ids.iter().map(|id| {
                let id: Arc<str> = Arc::from(format!("m{id}"));
                let target = before.get(&id);
                (id, Subscriber { instance: None, topics: [Uuid(1)].into(), target })
            });
            share::assignor::assign(&members.collect(), &partitions)
        };

        before = assign(&before);
        let held = || before.values().map(|target| &target[&Uuid(1)]);
        assert_eq!(held().flatten().copied().collect::<BTreeSet<_>>(), partitions[&Uuid(1)]);
        let loads: BTreeSet<usize> = held().map(BTreeSet::len).collect();
        assert!(loads.last().unwrap() - loads.first().unwrap() <= 1, "round {round}");
        assert_eq!(assign(&before), before, "round {round}");
    }
}

/// Assigned partitions always have state, a deleted group has none, and every request is answered.
#[test]
fn random_histories_keep_the_group_and_its_state_consistent() {
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let mut bench = with_member(1);
        let mut count = 1;
        let mut states = BTreeSet::new();
        bench.set_topic("u", 2);

        for step in 0..400 {
            // The last steps have no faults, so that the group settles.
            bench.holds_appends = step < 300;
            let member = ["a", "b"][random.u32() as usize % 2];
            let action = random.u32() % 24;
            match action {
                0..6 if !bench.held.is_empty() => bench.commit_first_held(),
                6.. if !bench.state_changes.is_empty() && (action < 14 || !bench.holds_appends) => {
                    let index = random.u32() as usize % bench.state_changes.len();
                    // A request that fails may have taken effect.
                    match bench.state_changes[index] {
                        (partition, StateChange::Delete) => states.remove(&partition),
                        (partition, StateChange::Initialize { .. }) => states.insert(partition),
                    };
                    let fails = bench.holds_appends && action == 6;
                    bench.complete_state_change(
                        index,
                        if fails { ErrorCode::RequestTimedOut } else { ErrorCode::None },
                    );
                }
                _ if !bench.holds_appends => {
                    bench.advance_ms(1_000);
                    bench.request(heartbeat(member, 0));
                }
                14..18 => _ = bench.request(heartbeat(member, if action == 14 { 0 } else { -1 })),
                18 => _ = bench.request([reset(1), delete_offsets(), delete()][step % 3].clone()),
                19 => bench.fail_held(ErrorCode::NotEnoughReplicas),
                20 if step % 3 == 0 => bench.fail_over(),
                21 if count < 4 => {
                    count += 1;
                    bench.set_topic("t", count);
                }
                _ => bench.advance_ms(1_500),
            }

            assert!(bench.assigned_share_partitions().is_subset(&states), "seed {seed}");
            assert!(bench.coordinator.group_count() > 0 || states.is_empty(), "seed {seed}");
        }

        assert_eq!(bench.assigned_share_partitions().len(), count as usize + 2, "seed {seed}");
        assert_eq!(bench.responses.len(), bench.next_ticket as usize, "seed {seed}");
    }
}

/// KAFKA-20291.
#[test]
fn a_delayed_assignment_raises_the_epoch_once() {
    let mut bench = with_member(1);
    bench.complete_state_changes(ErrorCode::None);

    // The initialized partition raises the epoch from 2 to 3. No time passes, so the assignment
    // stays delayed, and further images must not raise the epoch again.
    for count in 1..4 {
        bench.set_topic("unrelated", count);
        bench.request(heartbeat("a", 2));
        assert_eq!(bench.coordinator.groups["g"].share.as_ref().unwrap().stored.epoch(), 3);
    }
}
