//! Streams groups (KIP-1071): the coordinator assigns the tasks of a Kafka Streams application.
//!
//! - `validate.rs` checks requests, and `heartbeat.rs` turns them into records.
//! - `topology.rs` derives the task counts and the internal topics from the topology.
//! - `assignor.rs` computes the target assignment.
//! - `tasks.rs` moves one member a step towards its target, and `holders.rs` finds its conflicts.
//! - `describe.rs` describes the group and the endpoints of its members.
//!
//! Invariant (checked by `check_invariants`): a task is active on at most one member.

pub(crate) mod assignor;
mod describe;
mod heartbeat;
mod holders;
pub(crate) mod tasks;
mod topology;
mod validate;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now};
use millrace_net::ErrorCode;
use millrace_net::messages::offset_commit::OffsetCommitRequest;
use millrace_net::messages::streams_group_describe::DescribedGroup;
use millrace_net::messages::streams_group_heartbeat::{StreamsGroupHeartbeatRequest, TaskOffset};

pub(crate) use crate::records::streams_group_current_member_assignment_value::StreamsGroupCurrentMemberAssignmentValue as Current;
pub(crate) use crate::records::streams_group_member_metadata_value::StreamsGroupMemberMetadataValue as Member;
pub(crate) use crate::records::streams_group_metadata_value::StreamsGroupMetadataValue as Metadata;
pub(crate) use crate::records::streams_group_target_assignment_member_value::StreamsGroupTargetAssignmentMemberValue as Target;
pub(crate) use crate::records::streams_group_topology_value::StreamsGroupTopologyValue as Topology;

use crate::context::{Timer, non_negative_ms};
use crate::membership::{MemberTimer, Refusal, Timers};
use crate::queue::Outcome;
use crate::stored::{RecordTypes, Schema, Stored, StoredRecord, with_group_id};
use crate::{GroupCoordinator, GroupRecord, GroupRequest, GroupResponse, Requester};
use holders::Holders;
use tasks::Role;
use topology::Layout;

/// The name of the group type and of its protocol type.
pub(crate) const TYPE: &str = "streams";

/// The conditions that a heartbeat response reports without failing, with their protocol codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamsStatus {
    /// The member's topology epoch is behind the group's.
    StaleTopology = 0,
    /// A source topic does not exist.
    MissingSourceTopics = 1,
    /// The partition count of a topic does not fit the topology.
    IncorrectlyPartitionedTopics = 2,
    /// A repartition topic or a changelog topic does not exist.
    MissingInternalTopics = 3,
    /// A member has requested the shutdown of the whole application.
    ShutdownApplication = 4,
    /// A new assignment is pending.
    AssignmentDelayed = 5,
    /// The member lacks a tag by which standby tasks are placed.
    MissingClientTags = 6,
}

/// The records of streams groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Streams;

pub(crate) type Record = StoredRecord<Streams>;

impl Schema for Streams {
    // Type 20 has the same value as in a consumer group.
    const TYPES: RecordTypes = RecordTypes {
        metadata: Metadata::TYPE,
        topics: Topology::TYPE,
        target_epoch: 20,
        member: Member::TYPE,
        target: Target::TYPE,
        current: Current::TYPE,
    };
    type Metadata = Metadata;
    type Topics = Topology;
    type Member = Member;
    type Target = Target;
    type Current = Current;

    fn epoch(metadata: &Metadata) -> i32 {
        metadata.epoch
    }

    fn with_group_id(group: String, record: Record) -> GroupRecord {
        GroupRecord::Streams(group, Box::new(record))
    }
}

/// A request for a streams group.
#[derive(Clone, Debug, PartialEq)]
pub enum StreamsRequest {
    /// A StreamsGroupHeartbeat request.
    Heartbeat(Box<StreamsGroupHeartbeatRequest>, Requester),
    /// A StreamsGroupDescribe request for the group with this id.
    Describe(String),
}

impl From<StreamsRequest> for GroupRequest {
    fn from(request: StreamsRequest) -> Self {
        Self::Streams(request)
    }
}

impl StreamsRequest {
    pub(crate) fn refuse(&self, error: ErrorCode, message: Option<String>) -> GroupResponse {
        match self {
            Self::Heartbeat(..) => {
                GroupResponse::StreamsHeartbeat(Box::default(), Vec::new()).failed(error, message)
            }
            Self::Describe(id) => GroupResponse::StreamsDescribed(Box::new(DescribedGroup {
                error_code: error.code(),
                error_message: message,
                group_id: id.clone(),
                ..Default::default()
            })),
        }
    }
}

/// The positions of a member's local state in its changelogs, as it last reported them.
#[derive(Clone, Debug, Default)]
struct Progress {
    offsets: Vec<TaskOffset>,
    end_offsets: Vec<TaskOffset>,
}

/// The state of a group that no record holds. A new coordinator starts without it.
#[derive(Clone, Debug, Default)]
struct Volatile {
    layout: Option<Arc<Layout>>,
    /// The member that requested the shutdown of the application.
    shutdown_by: Option<Arc<str>>,
    /// The end of the initial rebalance delay.
    delayed_until: Option<Mono>,
    /// The epoch of the mapping from endpoints to partitions.
    endpoint_epoch: i32,
}

/// What a heartbeat changes in memory once its records are committed.
#[derive(Debug)]
pub(crate) struct VolatileChange {
    volatile: Volatile,
    progress: Option<(Arc<str>, Progress)>,
}

/// One streams group.
#[derive(Debug, Default)]
pub(crate) struct StreamsGroup {
    pub stored: Stored<Streams>,
    holders: Holders,
    volatile: Volatile,
    /// Has an entry for each member that has sent this coordinator a heartbeat.
    progress: BTreeMap<Arc<str>, Progress>,
}

impl StreamsGroup {
    /// Returns Kafka's name for the state. A group is not ready until its topics fit its topology.
    pub(crate) fn state(&self) -> &'static str {
        let stored = &self.stored;
        let validated = stored.metadata.as_ref().map(|metadata| metadata.validated_topology_epoch);

        if stored.members.is_empty() {
            "Empty"
        } else if stored.topics.as_ref().is_none_or(|topology| Some(topology.epoch) != validated) {
            "NotReady"
        } else if stored.epoch() > stored.target_epoch() {
            "Assigning"
        } else if stored
            .currents
            .values()
            .all(|current| current.is_reconciled_to(stored.target_epoch()))
        {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// Returns the id of the subtopology that reads a topic.
    fn reader_of(&self, topic: &str) -> Option<&str> {
        self.stored
            .topics
            .as_ref()?
            .subtopologies
            .iter()
            .find(|subtopology| subtopology.inputs().any(|input| input == topic))
            .map(|subtopology| subtopology.subtopology_id.as_str())
    }

    pub(crate) fn subscribes_to(&self, topic: &str) -> bool {
        !self.stored.members.is_empty() && self.reader_of(topic).is_some()
    }

    /// Validates a member's commit. With an older epoch, it may commit only for the active tasks
    /// that it already had in that epoch. Source: KIP-1251.
    pub(crate) fn check_commit(&self, request: &OffsetCommitRequest) -> Result<(), ErrorCode> {
        let current = self.stored.currents.get(request.member_id.as_str());
        let current = current.ok_or(ErrorCode::UnknownMemberId)?;

        let epoch = request.generation_id_or_member_epoch;
        let is_valid = match epoch.cmp(&current.member_epoch) {
            Ordering::Equal => true,
            Ordering::Greater => false,
            Ordering::Less => {
                let held: tasks::Tasks<'_> = current.held().collect_tree();
                request.topics.iter().all(|topic| {
                    let subtopology = self.reader_of(&topic.name);
                    let since = |index| held.get(&(Role::Active, (subtopology?, index)));
                    let mut indexes =
                        topic.partitions.iter().map(|partition| partition.partition_index);
                    indexes.all(|index| since(index).is_some_and(|since| *since <= epoch))
                })
            }
        };
        if is_valid { Ok(()) } else { Err(ErrorCode::StaleMemberEpoch) }
    }

    /// Returns the records that remove a member.
    pub(crate) fn removal(&self, id: &Arc<str>, now: Now) -> Vec<Record> {
        let metadata = self.stored.metadata.clone().unwrap_or_default();
        self.stored.removal(id, Metadata { epoch: self.stored.next_epoch(), ..metadata }, now)
    }

    /// Returns the timers that the members get when the group has been loaded.
    pub(crate) fn sessions(&self, timeout_ms: u64) -> Timers {
        let members = self.stored.members.iter();
        members
            .flat_map(|(id, member)| timers(id, member, self.stored.currents.get(id), timeout_ms))
            .collect()
    }

    /// Checks the group's invariant. A violation is a bug and panics.
    pub(crate) fn check_invariants(&self, name: &str) {
        let mut holders = Holders::default();
        for (id, current) in &self.stored.currents {
            holders.replace(id, None, Some(current));
        }
        assert_eq!(self.holders, holders, "{name}: the index of tasks is outdated");

        let mut active = BTreeSet::new();
        for ((role, task), _) in self.stored.currents.values().flat_map(Current::held) {
            if role == Role::Active {
                assert!(active.insert(task), "{name}: {task:?} is active twice");
            }
        }
    }
}

/// Renews a member's session, and runs its rebalance timer while it has tasks to revoke.
fn timers(id: &Arc<str>, member: &Member, current: Option<&Current>, session_ms: u64) -> Timers {
    let rebalance = if current.is_some_and(Current::is_revoking) {
        MemberTimer::Rebalance.set_once(id, non_negative_ms(member.rebalance_timeout_ms))
    } else {
        MemberTimer::Rebalance.cancel(id)
    };
    vec![MemberTimer::Session.set(id, session_ms), rebalance]
}

impl GroupCoordinator {
    /// Applies a record to a streams group. The first record creates it, and the last tombstone
    /// ends it.
    pub(crate) fn apply_streams(&mut self, name: &str, record: &Record) {
        // A removed member also has timers and unpersisted state, except while the log is loading.
        if let Record::Member(id, None) = record
            && self.is_loaded
            && let Some(streams) =
                self.groups.get_mut(name).and_then(|group| group.streams.as_mut())
        {
            streams.progress.remove(id);
            streams.volatile = streams.volatile_without(id);
            self.cancel_member_timers(name, id);
        }

        let group = self.group_mut(name);
        let streams = group.streams.get_or_insert_default();
        if let Record::Current(id, current) = record {
            streams.holders.replace(id, streams.stored.currents.get(id), current.as_ref());
        }
        streams.stored.replay(record.clone());

        if streams.stored.is_deleted() {
            group.streams = None;
        }
        self.drop_if_vacant(name);
    }

    /// Applies the unpersisted part of a heartbeat, and reschedules the initial delay if it
    /// changed.
    pub(crate) fn apply_volatile(&mut self, name: &Arc<str>, change: VolatileChange) {
        let Some(group) = self.groups.get_mut(name).and_then(|group| group.streams.as_mut()) else {
            return;
        };

        let deadline = &mut group.volatile.delayed_until;
        let new_deadline = change.volatile.delayed_until;
        if *deadline != new_deadline {
            self.cx.set_timer(deadline, new_deadline, Timer::InitialDelay(Arc::clone(name)));
        }

        group.volatile = change.volatile;
        group.progress.extend(change.progress);
    }

    fn streams_group(&self, name: &str) -> Result<&StreamsGroup, Refusal> {
        let streams = self.groups.get(name).and_then(|group| group.streams.as_deref());
        streams.ok_or_else(|| self.not_found(name, TYPE))
    }

    pub(crate) fn run_streams(&mut self, ticket: Ticket, request: &StreamsRequest) {
        let (name, planned) = match request {
            StreamsRequest::Heartbeat(request, requester) => {
                (&request.group_id, self.plan_streams(ticket, request, requester))
            }
            StreamsRequest::Describe(name) => (name, self.describe_streams(ticket, name)),
        };

        let refused = |refusal: Refusal| {
            Outcome::reply(ticket, request.refuse(refusal.error, Some(refusal.message)))
        };
        self.submit(&Arc::from(name.as_str()), planned.unwrap_or_else(refused));
    }

    fn describe_streams(&self, ticket: Ticket, name: &str) -> Result<Outcome, Refusal> {
        let described = self.streams_group(name)?.describe(name, &self.cx.image);
        Ok(Outcome::reply(ticket, GroupResponse::StreamsDescribed(Box::new(described))))
    }

    /// Plans a heartbeat. A join (epoch 0) creates the group if it is missing or empty and classic.
    fn plan_streams(
        &self,
        ticket: Ticket,
        request: &StreamsGroupHeartbeatRequest,
        requester: &Requester,
    ) -> Result<Outcome, Refusal> {
        validate::check(request)?;
        let name = &request.group_id;
        self.check_exists(name, "Streams", request.member_epoch)?;

        let existing = self.groups.get(name.as_str());
        let is_name_taken =
            existing.is_some_and(|group| !group.is_classic() || !group.has_no_members());
        if request.member_epoch != 0 || is_name_taken {
            return self.streams_group(name)?.heartbeat(&self.cx, ticket, request, requester);
        }

        // The new group takes over the offsets of an empty classic group.
        let mut outcome =
            StreamsGroup::default().heartbeat(&self.cx, ticket, request, requester)?;
        if existing.is_some() {
            outcome.records.insert(0, GroupRecord::Group(name.clone(), None));
        }
        Ok(outcome)
    }

    /// Computes the first assignment at the end of the initial delay. If it cannot be stored, the
    /// next heartbeat computes it again.
    pub(crate) fn end_initial_delay(&mut self, name: &Arc<str>) {
        // The group may have been deleted or replaced during the delay.
        let Ok(group) = self.streams_group(name) else { return };
        let records = with_group_id(name, group.delayed_assignment(&self.cx, name));
        self.submit(name, Outcome { records, ..Outcome::default() });
    }
}
