//! Tests consumer groups (KIP-848) one request at a time.
//!
//! Results are compared as pairs of the member epoch and the assigned partitions of `t`, which are
//! `None` if the response omits them. The first join leads to epoch 2.

use millrace_net::messages::consumer_group_describe::DescribedGroup;
use millrace_net::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};

use super::*;

/// The partitions of `t` in a response, or `None` if the response has no assignment.
pub(super) type AssignedPartitions = Option<Vec<i32>>;

pub(super) fn heartbeat_request(member: &str, epoch: i32) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        group_id: "g".to_owned(),
        member_id: member.to_owned(),
        member_epoch: epoch,
        ..ConsumerGroupHeartbeatRequest::default()
    }
}

/// Builds the heartbeat with which a member joins `g`.
pub(super) fn joining(member: &str, topics: &[&str]) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest {
        rebalance_timeout_ms: 30_000,
        subscribed_topic_names: Some(topics.iter().map(|name| (*name).to_owned()).collect()),
        topic_partitions: Some(Vec::new()),
        ..heartbeat_request(member, 0)
    }
}

/// Builds a heartbeat that reports owning these partitions of `t`.
pub(super) fn owning(
    member: &str,
    epoch: i32,
    partitions: &[i32],
) -> ConsumerGroupHeartbeatRequest {
    let topic_id = topic_id("t");
    let owned = TopicPartitions { topic_id, partitions: partitions.to_vec() };
    let owned = if partitions.is_empty() { Vec::new() } else { vec![owned] };
    ConsumerGroupHeartbeatRequest {
        topic_partitions: Some(owned),
        ..heartbeat_request(member, epoch)
    }
}

impl Bench {
    pub(super) fn consumer_heartbeat(
        &mut self,
        request: ConsumerGroupHeartbeatRequest,
    ) -> ConsumerGroupHeartbeatResponse {
        let ticket = self.request(GroupRequest::ConsumerHeartbeat(Box::new(request), requester(1)));
        self.heartbeat_response(ticket)
    }

    pub(super) fn heartbeat_response(&self, ticket: u32) -> ConsumerGroupHeartbeatResponse {
        let Some(GroupResponse::ConsumerHeartbeat(response)) = self.responses.get(&ticket) else {
            panic!("no heartbeat was answered: {:?}", self.responses.get(&ticket))
        };
        response.clone()
    }

    /// Sends a heartbeat that must succeed. Returns the member's epoch and its assignment.
    fn heartbeat_ok(
        &mut self,
        request: ConsumerGroupHeartbeatRequest,
    ) -> (i32, AssignedPartitions) {
        let response = self.consumer_heartbeat(request);
        assert_eq!(response.error_code, 0, "{:?}", response.error_message);
        (response.member_epoch, assigned_partitions(&response))
    }

    pub(super) fn described(&mut self) -> DescribedGroup {
        let ticket = self.request(GroupRequest::ConsumerDescribe { group_id: "g".to_owned() });
        let Some(GroupResponse::ConsumerDescribed(described)) = self.responses.get(&ticket) else {
            panic!("described at once")
        };
        described.clone()
    }

    /// Returns the state, the group epoch and the assignment epoch of `g`.
    pub(super) fn consumer_state(&mut self) -> (String, i32, i32) {
        let group = self.described();
        (group.group_state, group.group_epoch, group.assignment_epoch)
    }
}

pub(super) fn assigned_partitions(response: &ConsumerGroupHeartbeatResponse) -> AssignedPartitions {
    let assignment = response.assignment.as_ref()?;
    let topic = assignment.topic_partitions.iter().find(|topic| topic.topic_id == topic_id("t"));
    Some(topic.map_or_default(|topic| topic.partitions.clone()))
}

fn error(response: &ConsumerGroupHeartbeatResponse) -> ErrorCode {
    code(response.error_code)
}

/// Creates the topic `t` and a group whose only member `a` has all its partitions in epoch 2.
fn with_member_a(partitions: i32) -> Bench {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", partitions);
    let all: Vec<i32> = (0..partitions).collect();
    assert_eq!(bench.heartbeat_ok(joining("a", &["t"])), (2, Some(all)));
    // The assignment interval of 1 s passes, so that the next change is assigned at once.
    bench.advance_ms(2_000);
    bench
}

#[test]
fn a_partition_goes_to_a_newcomer_only_after_its_holder_gave_it_up() {
    let mut bench = with_member_a(4);

    assert_eq!(bench.heartbeat_ok(joining("b", &["t"])), (3, Some(vec![])), "nothing is free yet");
    assert_eq!(bench.consumer_state(), ("Reconciling".to_owned(), 3, 3));
    assert_eq!(
        bench.heartbeat_ok(heartbeat_request("a", 2)),
        (2, Some(vec![0, 1])),
        "its epoch waits for it"
    );
    assert_eq!(
        bench.heartbeat_ok(heartbeat_request("b", 3)),
        (3, None),
        "a may still work on them"
    );
    assert_eq!(
        bench.heartbeat_ok(owning("a", 2, &[0, 1, 2, 3])),
        (2, None),
        "it says that it does"
    );

    assert_eq!(bench.heartbeat_ok(owning("a", 2, &[0, 1])), (3, None));
    assert_eq!(bench.heartbeat_ok(heartbeat_request("b", 3)), (3, Some(vec![2, 3])));
    assert_eq!(bench.consumer_state(), ("Stable".to_owned(), 3, 3));
    assert_eq!(
        bench.heartbeat_ok(heartbeat_request("b", 3)),
        (3, None),
        "nothing new is not sent again"
    );
}

#[test]
fn a_target_is_made_at_most_once_per_interval() {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", 2);
    bench.heartbeat_ok(joining("a", &["t"]));

    assert_eq!(bench.heartbeat_ok(joining("b", &["t"])), (2, Some(vec![])), "of the target so far");
    assert_eq!(bench.consumer_state(), ("Assigning".to_owned(), 3, 2));

    // The default assignment interval is 1 s.
    bench.advance_ms(999);
    assert_eq!(bench.heartbeat_ok(heartbeat_request("b", 2)), (2, None));

    bench.advance_ms(1);
    assert_eq!(bench.heartbeat_ok(heartbeat_request("b", 2)), (3, None));
    assert_eq!(bench.consumer_state(), ("Reconciling".to_owned(), 3, 3));
}

#[test]
fn wrong_epoch_is_fenced_unless_a_response_was_lost() {
    let mut bench = with_member_a(2);
    assert_eq!(
        error(&bench.consumer_heartbeat(heartbeat_request("a", 3))),
        ErrorCode::FencedMemberEpoch
    );
    assert_eq!(
        error(&bench.consumer_heartbeat(heartbeat_request("a", 1))),
        ErrorCode::FencedMemberEpoch
    );
    assert_eq!(
        error(&bench.consumer_heartbeat(heartbeat_request("x", 2))),
        ErrorCode::UnknownMemberId
    );

    bench.set_topic("t", 3);
    assert_eq!(bench.heartbeat_ok(heartbeat_request("a", 2)), (3, Some(vec![0, 1, 2])));
    // The response was lost, so the member repeats its previous epoch and partitions.
    assert_eq!(bench.heartbeat_ok(owning("a", 2, &[0, 1])).0, 3);
    assert_eq!(
        error(&bench.consumer_heartbeat(heartbeat_request("a", 2))),
        ErrorCode::FencedMemberEpoch,
        "it says nothing"
    );

    // A member that lost its state rejoins under the same id.
    assert_eq!(bench.heartbeat_ok(joining("a", &["t"])), (3, Some(vec![0, 1, 2])));
}

#[test]
fn session_and_rebalance_timeouts_remove_members() {
    let mut bench = with_member_a(4);
    bench.heartbeat_ok(joining("b", &["t"]));

    // The session timeout is 45 s, and the fixture has already let 2 s pass since `a` joined.
    bench.advance_ms(30_000);
    assert_eq!(bench.heartbeat_ok(heartbeat_request("b", 3)), (3, None));
    bench.advance_ms(12_999);
    assert_eq!(bench.heartbeat_ok(heartbeat_request("b", 3)), (3, None));

    bench.advance_ms(1);
    // The last heartbeat of `a` was 45 s ago.
    assert_eq!(
        error(&bench.consumer_heartbeat(heartbeat_request("a", 2))),
        ErrorCode::UnknownMemberId
    );
    assert_eq!(bench.heartbeat_ok(heartbeat_request("b", 3)), (4, Some(vec![0, 1, 2, 3])));

    bench.advance_ms(2_000);
    bench.heartbeat_ok(joining("c", &["t"]));
    assert_eq!(bench.heartbeat_ok(heartbeat_request("b", 4)), (4, Some(vec![0, 1])));

    // `b` keeps sending heartbeats but revokes nothing. Its rebalance timeout is 30 s.
    for _ in 0..3 {
        bench.advance_ms(9_999);
        assert_eq!(bench.heartbeat_ok(owning("b", 4, &[0, 1, 2, 3])), (4, None));
    }

    bench.advance_ms(10);
    assert_eq!(
        error(&bench.consumer_heartbeat(heartbeat_request("b", 4))),
        ErrorCode::UnknownMemberId
    );
}

#[test]
fn a_static_member_keeps_its_partitions_while_it_is_away() {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", 4);
    let with_instance =
        |request| ConsumerGroupHeartbeatRequest { instance_id: Some("i".to_owned()), ..request };

    assert_eq!(
        bench.heartbeat_ok(with_instance(joining("a", &["t"]))),
        (2, Some(vec![0, 1, 2, 3]))
    );
    let stolen = bench.consumer_heartbeat(with_instance(joining("b", &["t"])));
    assert_eq!(error(&stolen), ErrorCode::UnreleasedInstanceId);
    assert_eq!(
        error(&bench.consumer_heartbeat(with_instance(heartbeat_request("b", 2)))),
        ErrorCode::FencedInstanceId
    );

    // Epoch -2 is a temporary leave.
    assert_eq!(bench.heartbeat_ok(with_instance(heartbeat_request("a", -2))), (-2, None));
    bench.advance_ms(20_000);
    assert_eq!(
        bench.heartbeat_ok(with_instance(joining("b", &["t"]))),
        (2, Some(vec![0, 1, 2, 3]))
    );
    assert_eq!(
        error(&bench.consumer_heartbeat(heartbeat_request("a", 2))),
        ErrorCode::UnknownMemberId
    );
    assert_eq!(bench.consumer_state(), ("Stable".to_owned(), 2, 2), "nothing was reassigned");

    bench.heartbeat_ok(with_instance(heartbeat_request("b", -2)));
    bench.restart();
    // The member does not return within its session timeout.
    bench.advance_ms(45_000);
    assert_eq!(bench.consumer_state(), ("Empty".to_owned(), 3, 3));
}

#[test]
fn grown_deleted_and_created_topics_are_reassigned() {
    let mut bench = with_member_a(1);
    bench.set_topic("t", 3);
    assert_eq!(bench.heartbeat_ok(heartbeat_request("a", 2)), (3, Some(vec![0, 1, 2])));

    bench.advance_ms(2_000);
    // A partition count of 0 deletes the topic.
    bench.set_topic("t", 0);
    assert_eq!(
        bench.heartbeat_ok(heartbeat_request("a", 3)),
        (3, Some(vec![])),
        "it is to give up what is gone"
    );
    assert_eq!(bench.heartbeat_ok(owning("a", 3, &[])), (4, None));

    bench.advance_ms(2_000);
    bench.set_topic("t", 2);
    assert_eq!(bench.heartbeat_ok(heartbeat_request("a", 4)), (5, Some(vec![0, 1])));

    bench.advance_ms(2_000);
    bench.set_topic("unrelated", 2);
    assert_eq!(bench.heartbeat_ok(heartbeat_request("a", 5)), (5, None));
}

#[test]
fn regex_subscription_includes_existing_and_later_topics() {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", 2);
    bench.set_topic("other", 2);
    let by_regex = |regex: &str| ConsumerGroupHeartbeatRequest {
        subscribed_topic_names: None,
        subscribed_topic_regex: Some(regex.to_owned()),
        ..joining("a", &[])
    };

    assert_eq!(
        error(&bench.consumer_heartbeat(by_regex("("))),
        ErrorCode::InvalidRegularExpression
    );
    assert_eq!(bench.described().error_code, ErrorCode::GroupIdNotFound.code(), "nothing is left");

    assert_eq!(
        bench.heartbeat_ok(by_regex("t.*")),
        (1, Some(vec![])),
        "it is looked at afterwards"
    );
    assert_eq!(bench.heartbeat_ok(heartbeat_request("a", 1)), (2, Some(vec![0, 1])));

    bench.set_topic("t2", 1);
    assert_eq!(
        bench.heartbeat_ok(heartbeat_request("a", 2)),
        (2, None),
        "not twice within ten seconds"
    );
    bench.advance_ms(10_000);
    // This heartbeat triggers the resolution, and the next one gets the new topic.
    assert_eq!(bench.heartbeat_ok(heartbeat_request("a", 2)), (2, None));
    let response = bench.consumer_heartbeat(heartbeat_request("a", 2));
    let topics = response.assignment.expect("something new").topic_partitions;
    assert_eq!(topics.len(), 2, "{topics:?}");

    bench.restart();
    assert_eq!(
        bench.heartbeat_ok(heartbeat_request("a", 3)),
        (3, None),
        "the topics are in the log"
    );

    bench.heartbeat_ok(heartbeat_request("a", -1));
    let last_regex_record = bench.log.iter().rev().find_map(|record| match record {
        GroupRecord::Consumer(_, ConsumerRecord::Regex(regex, value)) => Some((regex, value)),
        GroupRecord::Consumer(..)
        | GroupRecord::Offset(..)
        | GroupRecord::Group(..)
        | GroupRecord::Share(..)
        | GroupRecord::Streams(..) => None,
    });
    assert_eq!(
        last_regex_record,
        Some((&"t.*".to_owned(), &None)),
        "nobody subscribes to it any more"
    );
}

#[test]
fn commits_are_validated_against_the_assignment_epoch() {
    let mut bench = with_member_a(4);
    // `a` gives up partitions 2 and 3, and moves from epoch 2 to epoch 3.
    bench.heartbeat_ok(joining("b", &["t"]));
    bench.heartbeat_ok(heartbeat_request("a", 2));
    bench.heartbeat_ok(owning("a", 2, &[0, 1]));

    let mut commit = |member: &str, epoch: i32, partition: i32, version: i16| {
        let mut request = commit_request(member, epoch, 5);
        request.topics[0].topic_id = topic_id("t");
        request.topics[0].partitions[0].partition_index = partition;
        let ticket = bench.request(GroupRequest::Commit(request, requester(version)));
        bench.committed(ticket)
    };

    assert_eq!(commit("a", 3, 0, 9), ErrorCode::None);
    assert_eq!(commit("a", 2, 0, 9), ErrorCode::None, "it has had it since epoch 2");
    assert_eq!(commit("a", 1, 0, 9), ErrorCode::StaleMemberEpoch);
    assert_eq!(commit("a", 2, 3, 9), ErrorCode::StaleMemberEpoch, "it gave that one up");
    assert_eq!(commit("a", 4, 0, 9), ErrorCode::StaleMemberEpoch);
    assert_eq!(commit("x", 3, 0, 9), ErrorCode::UnknownMemberId);
    assert_eq!(commit("a", 3, 0, 8), ErrorCode::UnsupportedVersion);
    assert_eq!(commit("", -1, 0, 9), ErrorCode::UnknownMemberId, "the group is not empty");
}

#[test]
fn offset_fetch_needs_the_current_epoch_or_no_member_id() {
    let mut bench = with_member_a(1);
    let mut fetch = |member: Option<&str>, epoch: i32| {
        let ticket = bench.request(GroupRequest::Fetch(OffsetFetchRequestGroup {
            group_id: "g".to_owned(),
            member_id: member.map(str::to_owned),
            member_epoch: epoch,
            ..OffsetFetchRequestGroup::default()
        }));
        let Some(GroupResponse::Fetched(response)) = bench.responses.get(&ticket) else {
            panic!("fetched at once")
        };
        code(response.error_code)
    };

    assert_eq!(fetch(None, -1), ErrorCode::None);
    assert_eq!(fetch(Some("a"), 2), ErrorCode::None);
    assert_eq!(fetch(Some("a"), 1), ErrorCode::StaleMemberEpoch);
    assert_eq!(fetch(Some("x"), 2), ErrorCode::UnknownMemberId);
}

#[test]
fn changes_take_effect_only_when_committed() {
    let mut bench = with_member_a(2);
    bench.holds_appends = true;

    let join = bench
        .request(GroupRequest::ConsumerHeartbeat(Box::new(joining("b", &["t"])), requester(1)));
    let other = bench.request(GroupRequest::ConsumerHeartbeat(
        Box::new(heartbeat_request("a", 2)),
        requester(1),
    ));
    assert!(bench.is_pending(join) && bench.is_pending(other));
    assert_eq!(bench.consumer_state(), ("Stable".to_owned(), 2, 2));

    bench.holds_appends = false;
    bench.fail_held(ErrorCode::NotEnoughReplicas);
    assert_eq!(error(&bench.heartbeat_response(join)), ErrorCode::CoordinatorNotAvailable);
    assert_eq!(
        bench.heartbeat_response(other).member_epoch,
        2,
        "it waited, and nothing has changed for it"
    );
    assert_eq!(bench.consumer_state(), ("Stable".to_owned(), 2, 2));
}

#[test]
fn full_group_accepts_only_existing_members() {
    let consumer = ConsumerConfig { size_max: 1, ..ConsumerConfig::default() };
    let mut bench = Bench::new(GroupConfig { consumer, ..GroupConfig::default() });
    bench.set_topic("t", 1);
    bench.heartbeat_ok(joining("a", &["t"]));

    assert_eq!(
        error(&bench.consumer_heartbeat(joining("b", &["t"]))),
        ErrorCode::GroupMaxSizeReached
    );
    bench.heartbeat_ok(joining("a", &["t"]));
}

#[test]
fn deleting_an_empty_group_tombstones_all_its_records() {
    let mut bench = with_member_a(2);
    assert_eq!(bench.delete_group(), ErrorCode::NonEmptyGroup);

    bench.heartbeat_ok(heartbeat_request("a", -1));
    let ticket = bench.commit("", -1, 7);
    assert_eq!(bench.committed(ticket), ErrorCode::None);

    assert_eq!(bench.delete_group(), ErrorCode::None);
    assert_eq!(bench.fetch(), -1);
    assert_eq!(bench.delete_group(), ErrorCode::GroupIdNotFound);

    let mut last: BTreeMap<Vec<u8>, bool> = BTreeMap::new();
    for record in &bench.log {
        last.insert(record.encode_key(), record.encode_value().is_some());
    }
    assert!(
        last.values().all(|has_value| !has_value),
        "every key ends in a tombstone: {:?}",
        bench.log
    );

    bench.restart();
    assert_eq!(bench.coordinator.group_count(), 0);
}

/// Creates a group whose member `a` committed offset 5 eight days ago.
fn with_old_commit() -> Bench {
    let mut bench = with_member_a(1);
    let mut request = commit_request("a", 2, 5);
    request.topics[0].topic_id = topic_id("t");
    let ticket = bench.request(GroupRequest::Commit(request, requester(9)));
    assert_eq!(bench.committed(ticket), ErrorCode::None);

    for _ in 0..8 * 24 * 120 {
        bench.advance_ms(30_000);
        bench.heartbeat_ok(heartbeat_request("a", 2));
    }
    assert_eq!(bench.fetch(), 5, "the offset of a subscribed topic does not expire");
    bench
}

#[test]
fn old_offset_expires_a_week_after_the_last_member_has_left() {
    let mut bench = with_old_commit();
    bench.heartbeat_ok(heartbeat_request("a", -1));
    bench.assert_expires_in_a_week(5);
}

#[test]
fn old_offset_expires_a_week_after_the_last_session() {
    let mut bench = with_old_commit();
    bench.advance_ms(45_000);
    assert_eq!(bench.consumer_state().0, "Empty");
    bench.assert_expires_in_a_week(5);
}

#[test]
fn old_offset_expires_only_when_no_regular_expression_may_match_its_topic() {
    let mut bench = with_old_commit();
    let by_regex = |member: &str, regex: &str| ConsumerGroupHeartbeatRequest {
        subscribed_topic_regex: Some(regex.to_owned()),
        ..joining(member, &[])
    };
    let fetch_after_check = |bench: &mut Bench| {
        bench.coordinator.expire();
        bench.pump();
        bench.fetch()
    };

    // The second expression must wait for ten seconds before it is resolved.
    bench.heartbeat_ok(by_regex("b", "other.*"));
    bench.heartbeat_ok(by_regex("c", "t.*"));
    bench.heartbeat_ok(heartbeat_request("a", -1));
    assert_eq!(fetch_after_check(&mut bench), 5);

    bench.heartbeat_ok(heartbeat_request("c", -1));
    assert_eq!(fetch_after_check(&mut bench), -1);
}

#[test]
fn first_member_after_an_empty_group_does_not_wait_for_the_assignment_interval() {
    let mut bench = with_member_a(1);
    bench.heartbeat_ok(heartbeat_request("a", -1));
    assert_eq!(bench.heartbeat_ok(joining("b", &["t"])), (4, Some(vec![0])));
}

#[test]
fn group_state_survives_a_restart() {
    let mut bench = with_member_a(4);
    // The restart interrupts a rebalance in which `a` must give partitions 2 and 3 to `b`.
    bench.heartbeat_ok(joining("b", &["t"]));
    bench.heartbeat_ok(heartbeat_request("a", 2));
    let before = bench.described();

    bench.restart();
    assert_eq!(bench.described(), before);
    assert_eq!(bench.heartbeat_ok(owning("a", 2, &[0, 1])), (3, None));
    assert_eq!(bench.heartbeat_ok(heartbeat_request("b", 3)), (3, Some(vec![2, 3])));
}
