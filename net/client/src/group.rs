//! One consumer's side of the classic group protocol. The member gives up all its partitions before it rejoins.
//!
//! The caller finds the coordinator, schedules the requests and retries them.

mod assignor;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_net::ErrorCode;
use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::messages::join_group::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse,
};
use millrace_net::messages::leave_group::LeaveGroupRequest;
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use millrace_net::subscription::{self, PartitionsByTopic, Subscription, assigned_partitions};
use millrace_wire::Writer;

use crate::{Client, Error, ErrorKind};

/// The newest versions of JoinGroup, SyncGroup and Heartbeat that a member sends.
const JOIN_VERSION_MAX: i16 = 7;
const SYNC_VERSION_MAX: i16 = 5;
const HEARTBEAT_VERSION_MAX: i16 = 4;

/// Offsets by topic and partition.
pub type Offsets = BTreeMap<String, BTreeMap<i32, i64>>;
/// The number of partitions of each topic.
pub type PartitionCounts = BTreeMap<String, usize>;

/// A consumer's membership of a group. Before it joins, it can commit offsets for a group without members.
#[derive(Debug)]
pub struct GroupMember {
    group: String,
    /// The id that the coordinator has assigned. It is empty outside the group.
    id: String,
    generation: i32,
    /// The partition counts on which the assignment is based. Only the group's leader has them.
    assigned_counts: PartitionCounts,
    /// `session.timeout.ms`, initially Kafka's default.
    pub session_timeout_ms: i32,
    /// How long a rebalance waits for this member, initially Kafka's default `max.poll.interval.ms`.
    pub rebalance_timeout_ms: i32,
}

impl GroupMember {
    /// Creates a member that has not joined yet.
    pub fn new(group: &str) -> Self {
        Self {
            group: group.to_owned(),
            id: String::new(),
            generation: -1,
            assigned_counts: PartitionCounts::new(),
            session_timeout_ms: 45_000,
            rebalance_timeout_ms: 300_000,
        }
    }

    /// Whether the coordinator knows this member, according to its last response.
    pub const fn is_known(&self) -> bool {
        !self.id.is_empty()
    }

    /// Returns the generation of the last assignment.
    pub const fn generation(&self) -> i32 {
        self.generation
    }

    /// Turns an error code into an error, and forgets a member id that the coordinator has dropped.
    fn check(&mut self, code: i16) -> Result<(), Error> {
        if code == ErrorCode::UnknownMemberId.code() {
            self.id.clear();
        }
        Error::check(format_args!("group {}", self.group), code, None)
    }

    /// Subscribes to `topics`, waits for the rebalance and returns the member's partitions. The counts are
    /// lower bounds, for a coordinator that has not learned of a new topic yet.
    pub fn join(
        &mut self,
        coordinator: &mut Client,
        topics: &PartitionCounts,
    ) -> Result<PartitionsByTopic, Error> {
        let metadata = encode_subscription(topics);

        let protocol = |name: &str| JoinGroupRequestProtocol {
            name: name.to_owned(),
            metadata: metadata.clone(),
        };
        let request = JoinGroupRequest {
            group_id: self.group.clone(),
            session_timeout_ms: self.session_timeout_ms,
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            member_id: self.id.clone(),
            protocol_type: subscription::CONSUMER.to_owned(),
            protocols: assignor::NAMES.map(protocol).to_vec(),
            ..Default::default()
        };

        let joined = coordinator.call_up_to(&request, JOIN_VERSION_MAX)?;
        // `MEMBER_ID_REQUIRED` also carries an id, which the caller's retry needs.
        if !joined.member_id.is_empty() {
            self.id.clone_from(&joined.member_id);
        }
        self.check(joined.error_code)?;

        let request = SyncGroupRequest {
            assignments: self.assign(coordinator, &joined, topics)?,
            group_id: request.group_id,
            generation_id: joined.generation_id,
            member_id: self.id.clone(),
            group_instance_id: None,
            protocol_type: Some(request.protocol_type),
            protocol_name: joined.protocol_name,
        };

        let synced = coordinator.call_up_to(&request, SYNC_VERSION_MAX)?;
        self.check(synced.error_code)?;

        self.generation = joined.generation_id;
        assigned_partitions(&synced.assignment).ok_or_else(|| {
            Error::new(
                ErrorKind::Protocol,
                format!("group {}: the assignment is malformed", self.group),
            )
        })
    }

    /// Computes the assignments of all members. Only the leader's response lists any.
    fn assign(
        &mut self,
        client: &mut Client,
        joined: &JoinGroupResponse,
        minimum_counts: &PartitionCounts,
    ) -> Result<Vec<SyncGroupRequestAssignment>, Error> {
        // Some clients declare a version whose later fields they do not write.
        let parse = |bytes: &[u8]| {
            subscription::parse(bytes).unwrap_or_else(|| Subscription {
                topics: subscription::topics(bytes).unwrap_or_default(),
                ..Subscription::default()
            })
        };
        let members: BTreeMap<_, _> = joined
            .members
            .iter()
            .map(|member| (member.member_id.as_str(), parse(&member.metadata)))
            .collect_tree();

        self.assigned_counts = partition_counts(
            client,
            members.values().flat_map(|member| &member.topics).collect_tree(),
        )?;
        for (topic, count) in &mut self.assigned_counts {
            *count = minimum_counts.get(topic).copied().unwrap_or(0).max(*count);
        }

        let name = joined.protocol_name.as_deref().unwrap_or_default();
        let assigned = assignor::assign(name, &members, &self.assigned_counts);
        let version = 0;
        let encoded = assigned.iter().map(|(id, topics)| SyncGroupRequestAssignment {
            member_id: (*id).to_owned(),
            assignment: subscription::write_assignment(version, topics),
        });
        Ok(encoded.collect())
    }

    /// Whether this member leads the group and must rejoin, because a partition count has changed.
    pub fn is_assignment_outdated(&self, client: &mut Client) -> Result<bool, Error> {
        Ok(partition_counts(client, self.assigned_counts.keys().collect_tree())?
            != self.assigned_counts)
    }

    /// Renews the session. The error `REBALANCE_IN_PROGRESS` requests a commit and another [`Self::join`].
    pub fn heartbeat(&mut self, coordinator: &mut Client) -> Result<(), Error> {
        let request = HeartbeatRequest {
            group_id: self.group.clone(),
            generation_id: self.generation,
            member_id: self.id.clone(),
            group_instance_id: None,
        };
        self.check(coordinator.call_up_to(&request, HEARTBEAT_VERSION_MAX)?.error_code)
    }

    /// Returns the committed offsets of those partitions that have one. Fails with `UNSTABLE_OFFSET_COMMIT`
    /// while a transaction may still change them.
    pub fn committed(
        &mut self,
        coordinator: &mut Client,
        partitions: &PartitionsByTopic,
    ) -> Result<Offsets, Error> {
        let topics = partitions.iter().cloned();
        let topics = topics
            .map(|(name, partition_indexes)| OffsetFetchRequestTopic { name, partition_indexes });
        let request = OffsetFetchRequest {
            group_id: self.group.clone(),
            topics: Some(topics.collect()),
            require_stable: true,
            ..Default::default()
        };

        // From version 8 on, the request has a list of groups instead of these fields.
        let response = coordinator.call_up_to(&request, 7)?;
        self.check(response.error_code)?;

        let mut offsets = Offsets::new();
        for topic in response.topics {
            let topic_offsets = offsets.entry(topic.name).or_default();
            for partition in topic.partitions {
                self.check(partition.error_code)?;
                if partition.committed_offset >= 0 {
                    topic_offsets.insert(partition.partition_index, partition.committed_offset);
                }
            }
        }
        Ok(offsets)
    }

    /// Commits offsets in the generation of the last assignment.
    pub fn commit(&mut self, coordinator: &mut Client, offsets: &Offsets) -> Result<(), Error> {
        let partition = |(&partition_index, &committed_offset)| OffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            committed_leader_epoch: -1,
            committed_metadata: Some(String::new()),
        };
        let topics = offsets.iter().map(|(name, partitions)| OffsetCommitRequestTopic {
            name: name.clone(),
            partitions: partitions.iter().map(partition).collect(),
            ..Default::default()
        });

        let request = OffsetCommitRequest {
            group_id: self.group.clone(),
            generation_id_or_member_epoch: self.generation,
            member_id: self.id.clone(),
            topics: topics.collect(),
            ..Default::default()
        };

        // From version 10 on, topics are identified by id.
        let response = coordinator.call_up_to(&request, 9)?;
        response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .try_for_each(|partition| self.check(partition.error_code))
    }

    /// Leaves the group, so that the others need not wait for the session to expire.
    pub fn leave(&mut self, coordinator: &mut Client) -> Result<(), Error> {
        let group_id = self.group.clone();
        let member_id = self.id.clone();
        let request = LeaveGroupRequest { group_id, member_id, members: Vec::new() };
        // From version 3 on, `members` replaces `member_id`.
        self.check(coordinator.call_up_to(&request, 2)?.error_code)?;

        self.id.clear();
        Ok(())
    }
}

/// Encodes the consumer protocol's subscription to `topics`.
fn encode_subscription(topics: &PartitionCounts) -> Bytes {
    // Version 0 has no list of owned partitions, and crashes a librdkafka consumer that leads a
    // cooperative group.
    const VERSION: i16 = 3;

    let mut writer = Writer::new();
    writer.i16(VERSION);
    writer.array_count(Some(topics.len()));
    for topic in topics.keys() {
        writer.nullable_string(Some(topic));
    }
    writer.nullable_bytes(None); // user_data
    writer.array_count(Some(0)); // owned_partitions
    writer.i32(-1); // generation_id
    writer.nullable_string(None); // rack_id
    writer.into_vec().into()
}

/// Fetches the partition count of each topic, which is 0 for a topic that does not exist.
fn partition_counts(
    client: &mut Client,
    topics: BTreeSet<&String>,
) -> Result<PartitionCounts, Error> {
    let mut counts = PartitionCounts::new();
    if topics.is_empty() {
        return Ok(counts);
    }

    let topic =
        |name: &String| MetadataRequestTopic { name: Some(name.clone()), ..Default::default() };
    let topics = Some(topics.into_iter().map(topic).collect());
    let request =
        MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };

    for topic in client.call(&request)?.topics {
        let name = topic.name.unwrap_or_default();
        // Assigning none of its partitions would silently stop the members that may read the topic.
        if topic.error_code == ErrorCode::TopicAuthorizationFailed.code() {
            return Err(Error::broker(format_args!("topic {name}"), topic.error_code, None));
        }
        counts.insert(name, topic.partitions.len());
    }
    Ok(counts)
}
