//! Tests the commit, fetch, deletion and expiry of offsets.
//!
//! A commit with an empty member id and generation -1 comes from outside the group, and a fetch
//! returns -1 if there is no offset. Retention is a week and is checked every 600,000 ms.

use std::assert_matches;

use millrace_net::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};

use super::*;

impl Bench {
    fn begin_delete_offset(&mut self) -> u32 {
        self.request(GroupRequest::DeleteOffsets(OffsetDeleteRequest {
            group_id: "g".to_owned(),
            topics: vec![OffsetDeleteRequestTopic {
                name: "t".to_owned(),
                partitions: vec![OffsetDeleteRequestPartition { partition_index: 0 }],
            }],
        }))
    }

    fn delete_offset(&mut self) -> (ErrorCode, ErrorCode) {
        let ticket = self.begin_delete_offset();
        self.offset_deleted(ticket)
    }

    /// Returns the errors of the request and of its first partition.
    fn offset_deleted(&self, ticket: u32) -> (ErrorCode, ErrorCode) {
        let Some(GroupResponse::DeletedOffsets(response)) = self.responses.get(&ticket) else {
            panic!("no deletion was answered")
        };
        let partition = response.topics.first().map_or(0, |topic| topic.partitions[0].error_code);
        (code(response.error_code), code(partition))
    }
}

#[test]
fn a_commit_is_read_once_it_is_committed_and_survives_a_restart() {
    let mut bench = Bench::without_delay();
    assert_eq!(bench.fetch(), -1);

    bench.holds_appends = true;
    let ticket = bench.commit("", -1, 7);
    assert!(bench.is_pending(ticket));
    assert_eq!(bench.fetch(), -1);

    bench.commit_held();
    bench.pump();
    assert_eq!(bench.committed(ticket), ErrorCode::None);
    assert_eq!(bench.fetch(), 7);

    bench.restart();
    assert_eq!(bench.fetch(), 7);
    assert_eq!(bench.state(), "Empty");
}

#[test]
fn a_commit_that_the_log_refuses_changes_nothing() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 7);

    bench.holds_appends = true;
    let ticket = bench.commit("", -1, 8);
    bench.fail_held(ErrorCode::KafkaStorageError);

    assert_eq!(bench.committed(ticket), ErrorCode::NotCoordinator);
    assert_eq!(bench.fetch(), 7);
}

#[test]
fn only_members_of_the_generation_commit_to_a_group_that_has_members() {
    let mut bench = Bench::without_delay();
    let members = bench.stable(1);
    let generation = bench.generation();

    for (member, generation, expected) in [
        (members[0].as_str(), generation, ErrorCode::None),
        (members[0].as_str(), generation - 1, ErrorCode::IllegalGeneration),
        (members[0].as_str(), -1, ErrorCode::IllegalGeneration),
        ("nobody", generation, ErrorCode::UnknownMemberId),
        ("", -1, ErrorCode::UnknownMemberId),
    ] {
        let ticket = bench.commit(member, generation, 5);
        assert_eq!(bench.committed(ticket), expected, "{member} {generation}");
    }

    bench.join_new_member();
    let ticket = bench.commit(&members[0], generation, 6);
    assert_eq!(bench.committed(ticket), ErrorCode::None, "before it joins again");

    bench.join(&members[0]);
    let ticket = bench.commit(&members[0], generation + 1, 7);
    assert_eq!(bench.committed(ticket), ErrorCode::RebalanceInProgress);
}

#[test]
fn a_generation_of_a_group_that_does_not_exist_is_refused() {
    let mut bench = Bench::without_delay();
    let ticket = bench.commit("m", 1, 5);
    assert_eq!(bench.committed(ticket), ErrorCode::GroupIdNotFound);

    // Versions before 9 get another error code.
    let request = GroupRequest::Commit(commit_request("m", 1, 5), requester(8));
    let ticket = bench.request(request);
    assert_eq!(bench.committed(ticket), ErrorCode::IllegalGeneration);
    assert_eq!(bench.coordinator.group_count(), 0);
}

#[test]
fn long_metadata_is_refused_partition_by_partition() {
    let mut bench = Bench::without_delay();
    let mut request = commit_request("", -1, 5);
    let mut long = request.topics[0].partitions[0].clone();
    long.partition_index = 1;
    // The default limit is 4,096 UTF-16 code units, although each of these takes two bytes.
    long.committed_metadata = Some("é".repeat(4_097));
    request.topics[0].partitions[0].committed_metadata = Some("é".repeat(4_096));
    request.topics[0].partitions.push(long);

    let ticket = bench.request(GroupRequest::Commit(request, requester(9)));

    let Some(GroupResponse::Committed(response)) = bench.responses.get(&ticket) else { panic!() };
    let codes: Vec<_> =
        response.topics[0].partitions.iter().map(|partition| code(partition.error_code)).collect();
    assert_eq!(codes, [ErrorCode::None, ErrorCode::OffsetMetadataTooLarge]);
    assert_eq!(bench.fetch(), 5);
}

#[test]
fn deleting_a_group_removes_committed_and_in_flight_offsets() {
    let mut bench = Bench::without_delay();
    assert_eq!(bench.delete_group(), ErrorCode::GroupIdNotFound);

    let members = bench.stable(1);
    let generation = bench.generation();
    bench.commit(&members[0], generation, 5);
    assert_eq!(bench.delete_group(), ErrorCode::NonEmptyGroup);
    bench.leave(&members[0], None);

    bench.holds_appends = true;
    let late = bench.commit("", -1, 6);
    let delete = bench.request(GroupRequest::Delete { group_id: "g".to_owned() });
    bench.commit_held();
    bench.pump();

    assert_eq!(bench.committed(late), ErrorCode::None);
    assert_eq!(bench.responses[&delete], GroupResponse::Deleted(ErrorCode::None));
    assert_eq!(bench.fetch(), -1);
    assert_eq!(bench.coordinator.group_count(), 0);

    bench.restart();
    assert_eq!(bench.coordinator.group_count(), 0);
}

/// A fetch must not observe a deletion that a crash would undo.
#[test]
fn deleted_group_keeps_its_offsets_until_the_tombstones_are_committed() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);

    bench.holds_appends = true;
    let late = bench.commit("", -1, 6);
    let delete = bench.request(GroupRequest::Delete { group_id: "g".to_owned() });
    assert_eq!(bench.fetch(), 5);

    bench.commit_first_held();
    assert_eq!(bench.committed(late), ErrorCode::None);
    assert_eq!(bench.fetch(), 6);

    bench.commit_held();
    bench.pump();
    assert_eq!(bench.responses[&delete], GroupResponse::Deleted(ErrorCode::None));
    assert_eq!(bench.fetch(), -1);
}

/// An offset must not be reported as deleted while fetches return it and a crash restores it.
#[test]
fn offset_deletion_waits_for_an_in_flight_group_deletion() {
    for is_recreated in [false, true] {
        let mut bench = Bench::without_delay();
        bench.commit("", -1, 5);
        bench.holds_appends = true;
        bench.request(GroupRequest::Delete { group_id: "g".to_owned() });
        if is_recreated {
            bench.commit("", -1, 6);
        }

        let offset = bench.begin_delete_offset();
        assert!(!bench.responses.contains_key(&offset));
        assert_eq!(bench.fetch(), 5);

        bench.commit_first_held();
        assert_eq!(bench.fetch(), -1);
        let expected = if is_recreated { ErrorCode::None } else { ErrorCode::GroupIdNotFound };
        assert_eq!(bench.offset_deleted(offset).0, expected);
    }
}

#[test]
fn a_deleted_offset_is_gone_while_a_later_deletion_of_its_group_is_in_flight() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);
    bench.holds_appends = true;
    let offset = bench.begin_delete_offset();
    bench.request(GroupRequest::Delete { group_id: "g".to_owned() });

    bench.commit_first_held();
    assert_eq!(bench.offset_deleted(offset), (ErrorCode::None, ErrorCode::None));
    assert_eq!(bench.fetch(), -1);
}

#[test]
fn waiting_deletions_run_after_a_failed_group_deletion() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);
    bench.holds_appends = true;
    bench.request(GroupRequest::Delete { group_id: "g".to_owned() });
    let offset = bench.begin_delete_offset();
    let group = bench.request(GroupRequest::Delete { group_id: "g".to_owned() });

    bench.fail_held(ErrorCode::NotEnoughReplicas);
    assert_eq!(bench.fetch(), 5);
    assert!(!bench.responses.contains_key(&offset));

    bench.commit_held();
    bench.pump();
    assert_eq!(bench.offset_deleted(offset), (ErrorCode::None, ErrorCode::None));
    assert_eq!(bench.responses[&group], GroupResponse::Deleted(ErrorCode::None));
    assert_eq!(bench.fetch(), -1);
}

#[test]
fn a_group_whose_deletion_fails_is_still_there() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);

    bench.holds_appends = true;
    let delete = bench.request(GroupRequest::Delete { group_id: "g".to_owned() });
    bench.fail_held(ErrorCode::NotEnoughReplicas);

    let expected = GroupResponse::Deleted(ErrorCode::CoordinatorNotAvailable);
    assert_eq!(bench.responses[&delete], expected);
    assert_eq!(bench.fetch(), 5);
}

#[test]
fn offset_expires_after_a_commit_and_the_groups_deletion_have_failed() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);

    bench.holds_appends = true;
    bench.commit("", -1, 6);
    bench.request(GroupRequest::Delete { group_id: "g".to_owned() });
    bench.fail_held(ErrorCode::NotEnoughReplicas);
    bench.holds_appends = false;
    assert_eq!(bench.fetch(), 5);

    bench.advance_ms(8 * DAY_MS);
    assert_eq!(bench.fetch(), -1);
}

#[test]
fn offsets_of_a_subscribed_topic_cannot_be_deleted() {
    let mut bench = Bench::without_delay();
    assert_eq!(bench.delete_offset().0, ErrorCode::GroupIdNotFound);

    let members = bench.stable(1);
    let generation = bench.generation();
    bench.commit(&members[0], generation, 5);
    assert_eq!(bench.delete_offset(), (ErrorCode::None, ErrorCode::GroupSubscribedToTopic));

    bench.leave(&members[0], None);
    assert_eq!(bench.delete_offset(), (ErrorCode::None, ErrorCode::None));
    assert_eq!(bench.fetch(), -1);
    assert_eq!(bench.delete_offset(), (ErrorCode::None, ErrorCode::None), "nothing to delete");
}

#[test]
fn deleting_a_topic_deletes_its_offsets() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);

    bench.coordinator.on_topics_deleted(bench.now(), &[("other", Uuid::ZERO)]);
    assert_eq!(bench.fetch(), 5);

    bench.coordinator.on_topics_deleted(bench.now(), &[("t", Uuid::ZERO)]);
    bench.pump();
    assert_eq!(bench.fetch(), -1);
}

/// If the tombstones were appended during the load, the loader would skip the records before them,
/// including acknowledged offsets of other topics.
#[test]
fn topic_deletion_during_the_load_is_applied_after_it() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);
    bench.drop_snapshot();

    let mut coordinator = GroupCoordinator::new(GroupConfig::default(), 9);
    coordinator.set_image(Arc::clone(&bench.image));
    for record in &bench.log {
        coordinator.replay(record);
    }

    coordinator.on_topics_deleted(bench.now(), &[("t", Uuid::ZERO)]);
    assert!(coordinator.take_outputs().is_empty(), "nothing is written into a log that is read");

    coordinator.on_loaded(bench.now());
    bench.coordinator = coordinator;
    bench.pump();
    assert_eq!(bench.fetch(), -1);
}

/// A crash between a topic's deletion and the tombstones leaves offsets that must not apply to the
/// next topic with that name. A deletion that is observed late must not remove that topic's
/// offsets.
#[test]
fn offsets_belong_to_a_topic_id() {
    let mut bench = Bench::without_delay();
    let fetched = |bench: &mut Bench, id| bench.fetch_with(GroupRequest::Fetch, Uuid(id)).0;

    let mut request = commit_request("", -1, 5);
    request.topics[0].topic_id = Uuid(1);
    bench.request(GroupRequest::Commit(request.clone(), requester(10)));
    // Id 0 is a fetch by name.
    assert_eq!([0, 1, 2].map(|id| fetched(&mut bench, id)), [5, 5, -1]);

    request.topics[0].topic_id = Uuid(2);
    bench.request(GroupRequest::Commit(request.clone(), requester(10)));
    bench.coordinator.on_topics_deleted(bench.now(), &[("t", Uuid(1))]);
    bench.pump();
    assert_eq!([1, 2].map(|id| fetched(&mut bench, id)), [-1, 5]);

    // The commit for a third topic is in flight when the deletion of the second is observed.
    bench.holds_appends = true;
    request.topics[0].topic_id = Uuid(3);
    bench.request(GroupRequest::Commit(request, requester(10)));
    bench.coordinator.on_topics_deleted(bench.now(), &[("t", Uuid(2))]);
    bench.commit_held();
    bench.pump();
    assert_eq!(fetched(&mut bench, 3), 5);
}

#[test]
fn offsets_without_members_expire_a_week_after_the_commit() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);
    bench.advance_ms(6 * DAY_MS);
    bench.commit("", -1, 6);
    bench.advance_ms(6 * DAY_MS);
    assert_eq!(bench.fetch(), 6);

    bench.advance_ms(DAY_MS + 600_000);
    assert_eq!(bench.fetch(), -1);
    assert_eq!(bench.coordinator.group_count(), 0);
    assert_matches!(bench.log.last(), Some(GroupRecord::Group(_, None)));
}

#[test]
fn offsets_of_a_group_expire_a_week_after_its_last_member_left() {
    let mut bench = Bench::without_delay();
    let members = bench.stable(1);
    let generation = bench.generation();
    bench.commit(&members[0], generation, 5);

    for _ in 0..(8 * DAY_MS / 9_000) {
        bench.advance_ms(9_000);
        bench.heartbeat(&members[0], generation);
    }
    assert_eq!(bench.fetch(), 5, "members use it");

    bench.leave(&members[0], None);
    bench.assert_expires_in_a_week(5);
}

#[test]
fn offset_that_is_reset_in_an_empty_group_stays_for_a_whole_week() {
    let mut bench = Bench::without_delay();
    let members = bench.stable(1);
    bench.commit(&members[0], bench.generation(), 5);
    bench.leave(&members[0], None);

    bench.advance_ms(6 * DAY_MS);
    bench.commit("", -1, 0);
    bench.assert_expires_in_a_week(0);
}

#[test]
fn a_client_can_choose_when_its_offset_expires() {
    let mut bench = Bench::without_delay();
    let mut request = commit_request("", -1, 5);
    request.retention_time_ms = 1_000;
    bench.request(GroupRequest::Commit(request, requester(2)));

    bench.restart();
    assert_eq!(bench.fetch(), 5);

    bench.advance_ms(600_001);
    assert_eq!(bench.fetch(), -1);
}

#[test]
fn all_offsets_of_a_group_are_fetched_without_naming_them() {
    let mut bench = Bench::without_delay();
    bench.commit("", -1, 5);

    let ticket = bench.request(GroupRequest::Fetch(OffsetFetchRequestGroup {
        group_id: "g".to_owned(),
        topics: None,
        ..OffsetFetchRequestGroup::default()
    }));

    let Some(GroupResponse::Fetched(response)) = bench.responses.get(&ticket) else { panic!() };
    assert_eq!(response.topics.len(), 1);
    assert_eq!(response.topics[0].name, "t");
    assert_eq!(response.topics[0].partitions[0].committed_offset, 5);
}
