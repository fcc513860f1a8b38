//! Tests online upgrades and downgrades between the classic and consumer protocols.

use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::subscription;

use super::consumers::{assigned_partitions, heartbeat_request, joining, owning};
use super::*;

/// A version 3 subscription to `t` that owns its partitions 0 and 1 in generation 1.
const OWNS_TWO: &[u8] = b"\0\x03\0\0\0\x01\0\x01t\xff\xff\xff\xff\0\0\0\x01\0\x01t\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\x01\xff\xff";
/// The same subscription without owned partitions.
const OWNS_NONE: &[u8] = b"\0\x03\0\0\0\x01\0\x01t\xff\xff\xff\xff\0\0\0\0\0\0\0\x01\xff\xff";

impl Bench {
    fn begin_join_as(&mut self, member: &str, metadata: &'static [u8]) -> u32 {
        let mut request = join_request(member, None);
        request.protocols = vec![protocol("cooperative-sticky", metadata)];
        self.request(GroupRequest::Join(Box::new(request), requester(9)))
    }

    fn join_as(&mut self, member: &str, metadata: &'static [u8]) -> JoinGroupResponse {
        let ticket = self.begin_join_as(member, metadata);
        self.joined(ticket).clone()
    }

    /// Sends SyncGroup without assignments, and returns the error and the member's partitions.
    fn sync_as(&mut self, member: &str, generation: i32) -> (ErrorCode, Vec<i32>) {
        let ticket = self.request(GroupRequest::Sync(SyncGroupRequest {
            group_id: "g".to_owned(),
            generation_id: generation,
            member_id: member.to_owned(),
            ..SyncGroupRequest::default()
        }));

        let response = self.synced(ticket);
        let topics = subscription::assigned(&response.assignment).expect("an assignment");
        let partitions = topics.into_iter().flat_map(|(_, partitions)| partitions).collect();
        (code(response.error_code), partitions)
    }

    /// Creates a stable classic group whose only member has both partitions of `t`.
    fn classic(policy: Migration) -> (Self, String) {
        Self::classic_assigned(policy, subscription::write_assignment(3, &[("t", vec![0, 1])]))
    }

    /// Like `classic`, but with the given assignment.
    fn classic_assigned(policy: Migration, assignment: Bytes) -> (Self, String) {
        let consumer = ConsumerConfig { migration: policy, ..ConsumerConfig::default() };
        let config =
            GroupConfig { initial_rebalance_delay_ms: 0, consumer, ..GroupConfig::default() };
        let mut bench = Self::new(config);
        bench.set_topic("t", 2);

        let id = bench.join_as("", OWNS_NONE).member_id;
        let ticket = bench.begin_join_as(&id, OWNS_NONE);
        bench.advance_ms(1);
        assert_eq!(bench.joined(ticket).generation_id, 1);

        bench.request(GroupRequest::Sync(SyncGroupRequest {
            group_id: "g".to_owned(),
            generation_id: 1,
            member_id: id.clone(),
            assignments: vec![SyncGroupRequestAssignment { member_id: id.clone(), assignment }],
            ..SyncGroupRequest::default()
        }));
        assert_eq!(bench.state(), "Stable");
        (bench, id)
    }
}

#[test]
fn group_upgrades_when_a_consumer_joins_and_downgrades_when_it_leaves() {
    let (mut bench, old) = Bench::classic(Migration::Bidirectional);
    let response = bench.consumer_heartbeat(joining("new", &["t"]));
    assert_eq!((response.error_code, response.member_epoch), (0, 2));
    assert_eq!(assigned_partitions(&response), Some(vec![]));
    assert_eq!(bench.described().members.len(), 2);

    // The classic member rejoins with both partitions, revokes one, and rejoins again.
    assert_eq!(bench.heartbeat(&old, 1), ErrorCode::RebalanceInProgress);
    let joined = bench.join_as(&old, OWNS_TWO);
    assert_eq!((joined.error_code, joined.generation_id), (0, 1));
    assert_eq!(joined.leader, "", "the broker assigns");
    let (error, kept) = bench.sync_as(&old, 1);
    assert_eq!((error, kept.len()), (ErrorCode::None, 1));
    assert_eq!(bench.heartbeat(&old, 1), ErrorCode::RebalanceInProgress, "it is to give one up");

    let joined = bench.join_as(&old, OWNS_NONE);
    assert_eq!((joined.error_code, joined.generation_id), (0, 2));
    assert_eq!(bench.sync_as(&old, 2), (ErrorCode::None, kept.clone()));
    assert_eq!(bench.heartbeat(&old, 2), ErrorCode::None);

    let other: Vec<i32> = (0..2).filter(|partition| !kept.contains(partition)).collect();
    assert_eq!(
        assigned_partitions(&bench.consumer_heartbeat(heartbeat_request("new", 2))),
        Some(other)
    );

    bench.restart();
    assert_eq!(bench.heartbeat(&old, 2), ErrorCode::None, "it survives a restart");

    // The last member of the new protocol leaves: the group is classic again and rebalances.
    bench.consumer_heartbeat(heartbeat_request("new", -1));
    assert_eq!(bench.heartbeat(&old, 2), ErrorCode::RebalanceInProgress);
    assert_eq!(bench.state(), "PreparingRebalance");
    assert_eq!(bench.join_as(&old, OWNS_NONE).generation_id, 3);

    bench.restart();
    // The log has the downgraded group, in which one partition has no owner.
    assert_eq!(bench.heartbeat(&old, 2), ErrorCode::RebalanceInProgress);
    assert_eq!(bench.join_as(&old, OWNS_NONE).generation_id, 3);

    bench.sync(&old, 3, std::slice::from_ref(&old));
    bench.restart();
    assert_eq!(bench.state(), "Stable");
}

#[test]
fn a_policy_of_disabled_keeps_a_group_as_it_is() {
    let (mut bench, old) = Bench::classic(Migration::Disabled);

    let response = bench.consumer_heartbeat(joining("new", &["t"]));
    assert_eq!(code(response.error_code), ErrorCode::GroupIdNotFound);
    assert_eq!(bench.heartbeat(&old, 1), ErrorCode::None);
    assert_eq!(bench.state(), "Stable");
}

/// librdkafka's cooperative-sticky assignor adds such data. The responses are those of Kafka 4.3.1.
#[test]
fn a_group_whose_assignor_put_user_data_into_assignments_stays_classic() {
    // Version 3, partitions 0 and 1 of `t`, and four bytes of user data, none, or no field for it.
    let partitions = b"\0\x03\0\0\0\x01\0\x01t\0\0\0\x02\0\0\0\0\0\0\0\x01";
    let tails: [(&[u8], bool); 4] = [
        (b"\0\0\0\x04\0\0\0\x07", false),
        (b"\0\0\0\0", true),
        (b"\xff\xff\xff\xff", true),
        (b"", false),
    ];

    for (tail, upgrades) in tails {
        let assignment = [partitions, tail].concat().into();
        let (mut bench, old) = Bench::classic_assigned(Migration::Bidirectional, assignment);
        let response = bench.consumer_heartbeat(joining("new", &["t"]));

        let expected = if upgrades { ErrorCode::None } else { ErrorCode::GroupIdNotFound };
        assert_eq!(code(response.error_code), expected, "user data {tail:?}");
        let expected = if upgrades { ErrorCode::RebalanceInProgress } else { ErrorCode::None };
        assert_eq!(bench.heartbeat(&old, 1), expected, "user data {tail:?}");
    }
}

#[test]
fn a_classic_member_that_joins_within_the_assignment_interval_can_sync() {
    let consumer = ConsumerConfig::default();
    let mut bench = Bench::new(GroupConfig { consumer, ..GroupConfig::default() });
    bench.set_topic("t", 2);
    bench.consumer_heartbeat(joining("new", &["t"]));

    let id = bench.join_as("", OWNS_NONE).member_id;
    let generation = bench.join_as(&id, OWNS_NONE).generation_id;

    assert!(bench.described().group_epoch > generation, "the assignment is delayed");
    assert_eq!(bench.sync_as(&id, generation), (ErrorCode::None, vec![]));
    assert_eq!(bench.heartbeat(&id, generation), ErrorCode::RebalanceInProgress);
}

#[test]
fn without_downgrades_a_group_stays_when_its_last_new_member_leaves() {
    let (mut bench, old) = Bench::classic(Migration::Upgrade);

    bench.consumer_heartbeat(joining("new", &["t"]));
    bench.consumer_heartbeat(heartbeat_request("new", -1));
    assert_eq!(bench.described().members.len(), 1);
    assert_eq!(bench.heartbeat(&old, 1), ErrorCode::RebalanceInProgress);
}

#[test]
fn empty_groups_convert_in_both_directions() {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", 2);
    let members = bench.stable(1);
    let ticket = bench.commit(&members[0], bench.generation(), 7);
    assert_eq!(bench.committed(ticket), ErrorCode::None);
    bench.leave(&members[0], None);

    let response = bench.consumer_heartbeat(joining("new", &["t"]));
    assert_eq!(assigned_partitions(&response), Some(vec![0, 1]));
    assert_eq!(bench.fetch(), 7, "what was committed stays");

    bench.restart();
    assert_eq!(bench.described().members.len(), 1);

    bench.consumer_heartbeat(heartbeat_request("new", -1));
    let (ticket, _) = bench.join_new_member();
    bench.advance_ms(1);
    assert_eq!(bench.joined(ticket).generation_id, 1);
    assert_eq!(bench.fetch(), 7);
    assert_eq!(bench.described().error_code, ErrorCode::GroupIdNotFound.code());
}

#[test]
fn classic_members_are_checked_for_epoch_session_and_protocol() {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", 2);
    bench.consumer_heartbeat(joining("new", &["t"]));
    // The assignment interval passes, so the next join moves the target from epoch 2 to 3.
    bench.advance_ms(2_000);

    let id = bench.join_as("", OWNS_NONE).member_id;
    let joined = bench.join_as(&id, OWNS_NONE);
    assert_eq!((joined.error_code, joined.generation_id), (0, 3));
    assert_eq!(bench.sync_as(&id, 2).0, ErrorCode::IllegalGeneration);
    assert_eq!(bench.sync_as(&id, 3), (ErrorCode::None, vec![]));

    let request = HeartbeatRequest {
        group_id: "g".to_owned(),
        generation_id: 2,
        member_id: "new".to_owned(),
        group_instance_id: None,
    };
    let ticket = bench.request(GroupRequest::Heartbeat(request));
    let Some(GroupResponse::Heartbeat(response)) = bench.responses.get(&ticket) else {
        panic!("answered at once")
    };
    assert_eq!(code(response.error_code), ErrorCode::UnknownMemberId, "it is not classic");

    let mut connect = join_request("", None);
    connect.protocol_type = "connect".to_owned();
    let ticket = bench.request(GroupRequest::Join(Box::new(connect), requester(9)));
    let error = code(bench.joined(ticket).error_code);
    assert_eq!(error, ErrorCode::InconsistentGroupProtocol);

    // The other member learns of its revocation and releases partition 1.
    bench.consumer_heartbeat(heartbeat_request("new", 2));
    bench.consumer_heartbeat(owning("new", 2, &[0]));
    assert_eq!(
        bench.heartbeat(&id, 3),
        ErrorCode::RebalanceInProgress,
        "what it waits for is free"
    );

    // The classic member keeps its own session timeout of 10 s.
    bench.advance_ms(10_000);
    assert_eq!(bench.heartbeat(&id, 3), ErrorCode::UnknownMemberId);
}

#[test]
fn upgrade_fails_pending_joins_with_rebalance_in_progress() {
    let (mut bench, old) = Bench::classic(Migration::Bidirectional);
    let id = bench.join_as("", OWNS_NONE).member_id;
    let second = bench.begin_join_as(&id, OWNS_NONE);
    assert!(bench.is_pending(second), "the first member has not joined again");

    bench.consumer_heartbeat(joining("new", &["t"]));
    assert_eq!(code(bench.joined(second).error_code), ErrorCode::RebalanceInProgress);
    assert_eq!(bench.described().members.len(), 3);
    assert_eq!(bench.heartbeat(&old, 1), ErrorCode::RebalanceInProgress);
}
