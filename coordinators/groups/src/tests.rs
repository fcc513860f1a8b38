//! The test fixture, a group coordinator with an in-memory log, and scripted tests that use it.

mod consumers;
mod consumers_random;
mod events;
mod joins;
mod kafka_logs;
mod migration;
mod offsets;
mod random;
mod schemas;
mod shares;
mod snapshots;
mod statics;
mod streams_groups;
mod txn_offsets;

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_io::slab::Key;
use millrace_io::{Mono, Now, ShardId, WallMs};
use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::messages::join_group::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse,
};
use millrace_net::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use millrace_net::messages::sync_group::{
    SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse,
};
use millrace_replication::record::{PartitionRecord, TopicRecord};
use millrace_replication::{BrokerId, Image, ImageDraft, Record};
use millrace_wire::{PartitionId, Uuid};

use super::*;

/// A coordinator whose appends are committed at once, unless they are held back.
pub(super) struct Bench {
    pub coordinator: GroupCoordinator,
    pub now_ms: u64,
    pub log: Vec<GroupRecord>,
    /// The encoded keys and values that were in the log before the test, with each key once.
    pub loaded: Vec<(Vec<u8>, Vec<u8>)>,
    /// The appends that have neither committed nor failed.
    pub held: Vec<(AppendId, Arc<[GroupRecord]>)>,
    pub holds_appends: bool,
    pub responses: BTreeMap<u32, GroupResponse>,
    /// The requests to share coordinators that have no response yet.
    state_changes: Vec<(PartitionId, StateChange)>,
    /// The events that no test has taken yet.
    events: Vec<GroupEvent>,
    next_ticket: u32,
    /// The number of processes so far. Each has its own seed, as real ones do.
    starts: u64,
    config: GroupConfig,
    /// The topics of the cluster with their partition counts.
    topics: BTreeMap<String, i32>,
    image: Arc<Image>,
    snapshotter: snapshots::Snapshotter,
}

pub(super) const WALL: i64 = 1_700_000_000_000;
const DAY_MS: u64 = 24 * 3_600_000;

impl Bench {
    pub(super) fn new(config: GroupConfig) -> Self {
        let mut bench = Self {
            coordinator: GroupCoordinator::new(config.clone(), 1),
            now_ms: 0,
            log: Vec::new(),
            loaded: Vec::new(),
            held: Vec::new(),
            holds_appends: false,
            responses: BTreeMap::new(),
            state_changes: Vec::new(),
            events: Vec::new(),
            next_ticket: 0,
            starts: 1,
            config,
            topics: BTreeMap::new(),
            image: Arc::new(Image::empty()),
            snapshotter: snapshots::Snapshotter::default(),
        };
        bench.coordinator.on_loaded(bench.now());
        bench
    }

    /// Creates a fixture whose groups begin their first generation as soon as a member joins.
    pub(super) fn without_delay() -> Self {
        Self::new(GroupConfig { initial_rebalance_delay_ms: 0, ..GroupConfig::default() })
    }

    pub(super) fn now(&self) -> Now {
        let wall = WALL + i64::try_from(self.now_ms).expect("small");
        Now { mono: Mono(0).plus_ms(self.now_ms), wall: WallMs(wall) }
    }

    /// Sends a request and returns its key in `responses`.
    pub(super) fn request(&mut self, request: GroupRequest) -> u32 {
        let item = self.next_ticket;
        self.next_ticket += 1;
        let ticket = Ticket { origin: ShardId(0), request: Key { slot: 0, generation: 0 }, item };

        self.coordinator.on_request(self.now(), ticket, request);
        self.pump();
        item
    }

    /// Handles the coordinator's outputs until there are none, and then checks its invariants.
    pub(super) fn pump(&mut self) {
        loop {
            let outputs = self.coordinator.take_outputs();
            if outputs.is_empty() {
                break;
            }

            for output in outputs {
                match output {
                    Output::Append { id, records, .. } => {
                        self.held.push((id, records));
                        if !self.holds_appends {
                            self.commit_held();
                        }
                    }
                    Output::Resolve { group, job } => {
                        let resolved = resolve(job);
                        self.coordinator.on_resolved(self.now(), &group, Some(&resolved));
                    }
                    Output::ShareState { partition, change, .. } => {
                        self.state_changes.push((partition, change));
                    }
                    Output::Event(event) => self.events.push(*event),
                    Output::Reply { ticket, response } => {
                        let before = self.responses.insert(ticket.item, response);
                        assert_eq!(before, None, "request {} got two responses", ticket.item);
                    }
                }
            }
        }

        self.coordinator.check_invariants();
        self.advance_snapshot();
    }

    pub(super) fn commit_held(&mut self) {
        for (id, records) in std::mem::take(&mut self.held) {
            self.log.extend(records.iter().cloned());
            self.coordinator.on_committed(self.now(), id);
        }
    }

    pub(super) fn commit_first_held(&mut self) {
        let (id, records) = self.held.remove(0);
        self.log.extend(records.iter().cloned());
        self.coordinator.on_committed(self.now(), id);
        self.pump();
    }

    pub(super) fn fail_held(&mut self, error: ErrorCode) {
        for (id, _) in std::mem::take(&mut self.held) {
            self.coordinator.on_append_failed(self.now(), id, error);
        }
        self.pump();
    }

    /// Creates or resizes a topic, or deletes it if `partitions` is 0.
    pub(super) fn set_topic(&mut self, name: &str, partitions: i32) {
        if partitions == 0 {
            self.topics.remove(name);
        } else {
            self.topics.insert(name.to_owned(), partitions);
        }

        self.image = image_of(self.image.offset() + 1, &self.topics);
        self.coordinator.set_image(Arc::clone(&self.image));
    }

    /// Advances the clock, and fires each timer at its deadline.
    pub(super) fn advance_ms(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        while let Some(next) = self.coordinator.next_deadline()
            && next <= Mono(0).plus_ms(end)
        {
            self.now_ms = self.now_ms.max(next.0.div_ceil(1_000_000));
            self.coordinator.on_timer(self.now());
            self.pump();
        }
        self.now_ms = end;
    }

    /// Asserts that the offset stays for a week from now, also across a restart, and that it then
    /// expires with its group.
    fn assert_expires_in_a_week(&mut self, offset: i64) {
        self.advance_ms(3 * DAY_MS);
        self.restart();
        self.advance_ms(4 * DAY_MS - 1);
        assert_eq!(self.fetch(), offset);

        // Expired offsets are removed every ten minutes.
        self.advance_ms(600_001);
        assert_eq!(self.fetch(), -1);
        assert_eq!(self.coordinator.group_count(), 0);
    }

    /// The coordinator resigns, and another one loads the log.
    pub(super) fn fail_over(&mut self) {
        self.coordinator.resign(self.now());
        self.fail_held(ErrorCode::NotLeaderOrFollower);
        self.restart();
    }

    /// The process dies; a new one loads the log.
    pub(super) fn restart(&mut self) {
        self.starts += 1;
        self.drop_snapshot();

        let mut coordinator = GroupCoordinator::new(self.config.clone(), self.starts);
        for record in &self.log {
            let key = record.encode_key();
            let value = record.encode_value();
            let read = GroupRecord::decode(&key, value.as_deref()).expect("our own record");
            coordinator.replay(&read.expect("of a known kind"));
        }
        coordinator.set_image(Arc::clone(&self.image));
        coordinator.on_loaded(self.now());

        self.coordinator = coordinator;
        self.held.clear();
        self.state_changes.clear();
        self.pump();
    }

    pub(super) fn joined(&self, ticket: u32) -> &JoinGroupResponse {
        let Some(GroupResponse::Joined(response)) = self.responses.get(&ticket) else {
            panic!("no join was answered: {:?}", self.responses.get(&ticket))
        };
        response
    }

    pub(super) fn synced(&self, ticket: u32) -> &SyncGroupResponse {
        let Some(GroupResponse::Synced(response)) = self.responses.get(&ticket) else {
            panic!("no sync was answered: {:?}", self.responses.get(&ticket))
        };
        response
    }

    pub(super) fn is_pending(&self, ticket: u32) -> bool {
        !self.responses.contains_key(&ticket)
    }

    // Shorthands for requests to the group `g`.

    pub(super) fn join(&mut self, member_id: &str) -> u32 {
        self.request(GroupRequest::Join(Box::new(join_request(member_id, None)), requester(9)))
    }

    /// Joins with both steps of a dynamic member. Returns the second ticket and the member id.
    pub(super) fn join_new_member(&mut self) -> (u32, String) {
        let first = self.join("");
        let id = self.joined(first).member_id.clone();
        (self.join(&id), id)
    }

    /// Creates a stable group of `count` members and returns their ids, with the leader first.
    pub(super) fn stable(&mut self, count: usize) -> Vec<String> {
        let entered: Vec<(u32, String)> = (0..count).map(|_| self.join_new_member()).collect();
        // The first generation may have begun without the later members, so all of them rejoin.
        let delay = self.config.initial_rebalance_delay_ms;
        self.advance_ms(delay * 2 + 1);

        let members: Vec<String> = entered.into_iter().map(|(_, id)| id).collect();
        let tickets: Vec<u32> = members.iter().map(|id| self.join(id)).collect();
        let generation = self.generation();
        for (ticket, member) in tickets.iter().zip(&members) {
            assert_eq!(self.joined(*ticket).error_code, 0, "{member}");
        }

        let leader = self.joined(tickets[0]).leader.clone();
        for member in &members {
            let assigned = if *member == leader { members.clone() } else { Vec::new() };
            self.sync(member, generation, &assigned);
        }

        assert_eq!(self.state(), "Stable");
        members
    }

    /// Sends SyncGroup. Each member in `assigned` gets the assignment "for" followed by its id.
    pub(super) fn sync(&mut self, member_id: &str, generation: i32, assigned: &[String]) -> u32 {
        let assignments = assigned.iter().map(|member| SyncGroupRequestAssignment {
            member_id: member.clone(),
            assignment: Bytes::from(format!("for {member}")),
        });
        self.request(GroupRequest::Sync(SyncGroupRequest {
            group_id: "g".to_owned(),
            generation_id: generation,
            member_id: member_id.to_owned(),
            assignments: assignments.collect(),
            ..SyncGroupRequest::default()
        }))
    }

    pub(super) fn heartbeat(&mut self, member_id: &str, generation: i32) -> ErrorCode {
        let ticket = self.request(GroupRequest::Heartbeat(HeartbeatRequest {
            group_id: "g".to_owned(),
            generation_id: generation,
            member_id: member_id.to_owned(),
            group_instance_id: None,
        }));
        let Some(GroupResponse::Heartbeat(response)) = self.responses.get(&ticket) else {
            panic!("a heartbeat is answered at once")
        };
        code(response.error_code)
    }

    pub(super) fn leave(&mut self, member_id: &str, instance: Option<&str>) -> ErrorCode {
        let ticket = self.request(GroupRequest::Leave(LeaveGroupRequest {
            group_id: "g".to_owned(),
            members: vec![MemberIdentity {
                member_id: member_id.to_owned(),
                group_instance_id: instance.map(str::to_owned),
                reason: None,
            }],
            ..LeaveGroupRequest::default()
        }));
        let Some(GroupResponse::Left(response)) = self.responses.get(&ticket) else {
            panic!("a leave is answered at once")
        };
        code(response.members[0].error_code)
    }

    pub(super) fn state(&mut self) -> String {
        let request = GroupRequest::Describe { group_id: "g".to_owned(), version: 5 };
        let ticket = self.request(request);
        let Some(GroupResponse::Described(described)) = self.responses.get(&ticket) else {
            panic!("described at once")
        };
        described.group_state.clone()
    }

    pub(super) fn generation(&self) -> i32 {
        self.coordinator.groups.get("g").map_or(-1, |group| group.generation)
    }

    /// Commits an offset for partition 0 of `t`, and returns the key of the response.
    pub(super) fn commit(&mut self, member_id: &str, generation: i32, offset: i64) -> u32 {
        let request = commit_request(member_id, generation, offset);
        self.request(GroupRequest::Commit(request, requester(9)))
    }

    pub(super) fn committed(&self, ticket: u32) -> ErrorCode {
        let Some(GroupResponse::Committed(response)) = self.responses.get(&ticket) else {
            panic!("no commit was answered: {:?}", self.responses.get(&ticket))
        };
        code(response.topics[0].partitions[0].error_code)
    }

    /// Returns the group's offset for partition 0 of `t`, or -1.
    pub(super) fn fetch(&mut self) -> i64 {
        self.fetch_with(GroupRequest::Fetch, Uuid::ZERO).0
    }

    /// Returns the offset and the error for partition 0 of `t`. Id 0 is a fetch by name.
    pub(super) fn fetch_with(
        &mut self,
        kind: fn(OffsetFetchRequestGroup) -> GroupRequest,
        topic_id: Uuid,
    ) -> (i64, ErrorCode) {
        let topic =
            OffsetFetchRequestTopics { name: "t".to_owned(), topic_id, partition_indexes: vec![0] };
        let ticket = self.request(kind(OffsetFetchRequestGroup {
            group_id: "g".to_owned(),
            topics: Some(vec![topic]),
            ..OffsetFetchRequestGroup::default()
        }));

        let Some(GroupResponse::Fetched(response)) = self.responses.get(&ticket) else {
            panic!("fetched at once")
        };
        let partition = &response.topics[0].partitions[0];
        (partition.committed_offset, code(partition.error_code))
    }

    pub(super) fn delete_group(&mut self) -> ErrorCode {
        let ticket = self.request(GroupRequest::Delete { group_id: "g".to_owned() });
        let Some(GroupResponse::Deleted(error)) = self.responses.get(&ticket) else {
            panic!("no deletion was answered")
        };
        *error
    }
}

/// Builds an image that has only topics. A topic's id is derived from its name.
fn image_of(offset: i64, topics: &BTreeMap<String, i32>) -> Arc<Image> {
    let mut draft = ImageDraft::new(&Image::empty());
    for (name, count) in topics {
        let topic_id = topic_id(name);
        let topic = TopicRecord { name: name.clone(), topic_id };
        draft.replay(offset, &Record::Topic(topic)).expect("a topic");
        for partition_id in 0..*count {
            let partition = PartitionRecord {
                partition_id,
                topic_id,
                replicas: vec![BrokerId(1)],
                isr: vec![BrokerId(1)],
                removing_replicas: Vec::new(),
                adding_replicas: Vec::new(),
                leader: BrokerId(1),
                leader_epoch: 0,
                partition_epoch: 0,
                directories: Vec::new(),
                leader_recovery_state: 0,
                eligible_leader_replicas: None,
                last_known_elr: None,
            };
            draft.replay(offset, &Record::Partition(partition)).expect("a partition");
        }
    }
    draft.finish().0
}

pub(super) fn topic_id(name: &str) -> Uuid {
    let bytes = name.bytes().fold(1, |id, byte| (id << 8) | u128::from(byte));
    Uuid(bytes)
}

pub(super) fn code(code: i16) -> ErrorCode {
    ErrorCode::from_code(code).expect("a code of Kafka's")
}

pub(super) fn requester(version: i16) -> Requester {
    Requester { client_id: "c".to_owned(), client_host: "/127.0.0.1".to_owned(), version }
}

/// Builds a consumer's request to join `g` with a subscription to `t`.
pub(super) fn join_request(member_id: &str, instance: Option<&str>) -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: "g".to_owned(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 60_000,
        member_id: member_id.to_owned(),
        group_instance_id: instance.map(str::to_owned),
        protocol_type: "consumer".to_owned(),
        protocols: vec![protocol("range", b"\0\0\0\0\0\x01\0\x01t\xff\xff\xff\xff")],
        reason: None,
    }
}

pub(super) fn protocol(name: &str, metadata: &'static [u8]) -> JoinGroupRequestProtocol {
    JoinGroupRequestProtocol { name: name.to_owned(), metadata: Bytes::from_static(metadata) }
}

pub(super) fn commit_request(member_id: &str, generation: i32, offset: i64) -> OffsetCommitRequest {
    OffsetCommitRequest {
        group_id: "g".to_owned(),
        generation_id_or_member_epoch: generation,
        member_id: member_id.to_owned(),
        topics: vec![OffsetCommitRequestTopic {
            name: "t".to_owned(),
            partitions: vec![OffsetCommitRequestPartition {
                committed_offset: offset,
                ..OffsetCommitRequestPartition::default()
            }],
            ..OffsetCommitRequestTopic::default()
        }],
        ..OffsetCommitRequest::default()
    }
}

#[test]
fn a_group_belongs_to_the_partition_that_java_computes() {
    // Kafka stored these groups in these partitions of a real `__consumer_offsets`.
    assert_eq!(partition_of("gold-group", 4), 2);
    assert_eq!(partition_of("gold-simple", 4), 3);
    assert_eq!(partition_of("", 50), 0);
    // "polygenelubricants" hashes to the smallest integer, whose abs Kafka takes to be 0.
    assert_eq!(partition_of("polygenelubricants", 50), 0);
}
