//! Share groups (KIP-932): membership, assignment, and the lifecycle of their state at the share
//! coordinators. The delivery of records is up to the partition leaders.
//!
//! - `heartbeat.rs` turns a member's request into records. A member takes its target at once,
//!   because a partition may have many owners.
//! - `assignor.rs` computes the target assignment.
//! - `state.rs` initializes and deletes the state of share partitions.
//! - `admin.rs` resets and deletes offsets, and deletes groups.

mod admin;
pub(crate) mod assignor;
mod heartbeat;
pub(crate) mod state;

use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
};
use millrace_net::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
};
use millrace_net::messages::share_group_describe as describe;
use millrace_net::messages::share_group_heartbeat::{
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
};
use millrace_replication::Image;
use millrace_replication::image::Topic;

pub(crate) use crate::records::share_group_current_member_assignment_value::ShareGroupCurrentMemberAssignmentValue as Current;
pub(crate) use crate::records::share_group_member_metadata_value::ShareGroupMemberMetadataValue as Member;
pub(crate) use crate::records::share_group_metadata_value::ShareGroupMetadataValue as Metadata;
pub(crate) use crate::records::share_group_state_partition_metadata_value::ShareGroupStatePartitionMetadataValue as Topics;

use crate::consumer::record::TargetValue;
use crate::membership::{Refusal, refusal};
use crate::queue::Outcome;
use crate::stored::{RecordTypes, Schema, Stored, StoredRecord};
use crate::{GroupCoordinator, GroupRecord, GroupRequest, GroupResponse, Requester};
use state::{StatePartitions, StateTask};

/// The name of the group type and of its protocol type.
pub(crate) const TYPE: &str = "share";

/// The records of share groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share;

pub(crate) type Record = StoredRecord<Share>;

impl Schema for Share {
    // Types 12 and 13 have the same values as in a consumer group.
    const TYPES: RecordTypes = RecordTypes {
        metadata: Metadata::TYPE,
        topics: Topics::TYPE,
        target_epoch: 12,
        member: Member::TYPE,
        target: 13,
        current: Current::TYPE,
    };
    type Metadata = Metadata;
    type Topics = Topics;
    type Member = Member;
    type Target = TargetValue;
    type Current = Current;

    fn epoch(metadata: &Metadata) -> i32 {
        metadata.epoch
    }

    fn with_group_id(group: String, record: Record) -> GroupRecord {
        GroupRecord::Share(group, Box::new(record))
    }
}

/// A request for a share group.
#[derive(Clone, Debug, PartialEq)]
pub enum ShareRequest {
    /// A ShareGroupHeartbeat request.
    Heartbeat(ShareGroupHeartbeatRequest, Requester),
    /// A ShareGroupDescribe request for the group with this id.
    Describe(String),
    /// Lists the initialized partitions of the group with this id.
    Partitions(String),
    /// An AlterShareGroupOffsets request.
    AlterOffsets(AlterShareGroupOffsetsRequest),
    /// A DeleteShareGroupOffsets request.
    DeleteOffsets(DeleteShareGroupOffsetsRequest),
}

impl From<ShareRequest> for GroupRequest {
    fn from(request: ShareRequest) -> Self {
        Self::Share(Box::new(request))
    }
}

impl ShareRequest {
    pub(crate) fn group_id(&self) -> &str {
        match self {
            Self::Heartbeat(request, _) => &request.group_id,
            Self::Describe(id) | Self::Partitions(id) => id,
            Self::AlterOffsets(request) => &request.group_id,
            Self::DeleteOffsets(request) => &request.group_id,
        }
    }

    /// Whether the request only reads the group.
    pub(crate) const fn is_query(&self) -> bool {
        matches!(self, Self::Describe(_) | Self::Partitions(_))
    }

    /// Builds the error response to this request.
    pub(crate) fn refuse(&self, error: ErrorCode, message: Option<String>) -> GroupResponse {
        let response = match self {
            Self::Heartbeat(..) => {
                GroupResponse::ShareHeartbeat(ShareGroupHeartbeatResponse::default())
            }
            Self::Describe(id) => GroupResponse::ShareDescribed(describe::DescribedGroup {
                error_code: error.code(),
                error_message: message.clone(),
                group_id: id.clone(),
                ..Default::default()
            }),
            Self::Partitions(_) => GroupResponse::SharePartitions(Err(error)),
            Self::AlterOffsets(_) => {
                GroupResponse::ShareOffsetsAltered(AlterShareGroupOffsetsResponse::default())
            }
            Self::DeleteOffsets(_) => {
                GroupResponse::ShareOffsetsDeleted(DeleteShareGroupOffsetsResponse::default())
            }
        };
        // This sets the error in the default responses, and leaves the others unchanged.
        response.failed(error, message)
    }
}

/// One share group.
#[derive(Debug, Default)]
pub(crate) struct ShareGroup {
    pub stored: Stored<Share>,
    /// The offset of an image for which the group needs neither a new epoch nor new state.
    pub image_checked: Option<i64>,
    /// The requests that are in flight to the share coordinators.
    pub task: Option<Box<StateTask>>,
}

impl ShareGroup {
    pub(crate) fn state(&self) -> &'static str {
        if self.stored.members.is_empty() { "Empty" } else { "Stable" }
    }

    fn partitions(&self, image: &Image) -> StatePartitions {
        StatePartitions::of(self.stored.topics.as_ref(), image)
    }

    /// Returns the partitions that have state at the share coordinators.
    pub(crate) fn initialized<'a>(
        &'a self,
        image: &'a Image,
    ) -> impl Iterator<Item = (&'a Arc<Topic>, i32)> {
        let topics = self.stored.topics.iter().flat_map(|topics| &topics.initialized_topics);
        let topics = topics
            .filter_map(|topic| Some((image.topic_by_id(topic.topic_id)?, &topic.partitions)));
        topics.flat_map(|(topic, indexes)| indexes.iter().map(move |index| (topic, *index)))
    }

    fn describe(&self, name: &str, image: &Image) -> describe::DescribedGroup {
        let members = self.stored.members.iter().map(|(id, member)| {
            let current = self.stored.currents.get(id).cloned().unwrap_or_default();
            let topics = current.assigned_partitions.into_iter().filter_map(|topic| {
                Some(describe::TopicPartitions {
                    topic_id: topic.topic_id,
                    topic_name: image.topic_by_id(topic.topic_id)?.name.to_string(),
                    partitions: topic.partitions,
                })
            });

            let Member { rack_id, client_id, client_host, subscribed_topic_names } = member.clone();
            describe::Member {
                member_id: id.to_string(),
                rack_id,
                member_epoch: current.member_epoch,
                client_id,
                client_host,
                subscribed_topic_names,
                assignment: describe::Assignment { topic_partitions: topics.collect() },
            }
        });

        describe::DescribedGroup {
            group_id: name.to_owned(),
            group_state: self.state().to_owned(),
            group_epoch: self.stored.epoch(),
            assignment_epoch: self.stored.target_epoch(),
            assignor_name: assignor::NAME.to_owned(),
            members: members.collect(),
            ..Default::default()
        }
    }
}

impl GroupCoordinator {
    /// Applies a record to a share group. The first record creates it, and the last tombstone ends
    /// it.
    pub(crate) fn apply_share(&mut self, name: &str, record: &Record) {
        let group = self.group_mut(name);
        group.share.get_or_insert_default().stored.replay(record.clone());
        if group.share.as_ref().is_some_and(|share| share.stored.is_deleted()) {
            group.share = None;
        }

        if let Record::Member(id, None) = record {
            self.cancel_member_timers(name, id);
        }
        self.drop_if_vacant(name);
    }

    fn share_group(&self, name: &str) -> Result<&ShareGroup, Refusal> {
        let share = self.groups.get(name).and_then(|group| group.share.as_deref());
        share.ok_or_else(|| self.not_found(name, TYPE))
    }

    /// Handles a request for a share group. A change of offsets waits for a running state task.
    pub(crate) fn run_share(&mut self, ticket: Ticket, request: ShareRequest) {
        let name: Arc<str> = Arc::from(request.group_id());
        if matches!(request, ShareRequest::AlterOffsets(_) | ShareRequest::DeleteOffsets(_))
            && self.waits_for_state_task(&name, ticket, || request.clone().into())
        {
            return;
        }

        let planned = self.plan_share(&name, ticket, &request);
        let refused = |refusal: Refusal| {
            Outcome::reply(ticket, request.refuse(refusal.error, Some(refusal.message)))
        };
        self.submit(&name, planned.unwrap_or_else(refused));
    }

    /// Plans the records and the response for a request. A join or an offset reset may create the
    /// group.
    fn plan_share(
        &self,
        name: &str,
        ticket: Ticket,
        request: &ShareRequest,
    ) -> Result<Outcome, Refusal> {
        let cx = &self.cx;
        let empty_group = ShareGroup::default();
        let is_name_free = self.groups.get(name).is_none_or(crate::Group::has_no_state);
        let find_group = |may_create: bool| {
            if may_create && is_name_free { Ok(&empty_group) } else { self.share_group(name) }
        };

        match request {
            ShareRequest::Heartbeat(request, requester) => {
                heartbeat::check(request)?;
                self.check_exists(name, "Share", request.member_epoch)?;
                find_group(request.member_epoch == 0)?.heartbeat(cx, ticket, request, requester)
            }
            ShareRequest::Describe(_) => {
                let described = self.share_group(name)?.describe(name, &cx.image);
                Ok(Outcome::reply(ticket, GroupResponse::ShareDescribed(described)))
            }
            ShareRequest::Partitions(_) => {
                let initialized = self
                    .share_group(name)
                    .unwrap_or(&empty_group)
                    .partitions(&cx.image)
                    .initialized;
                Ok(Outcome::reply(ticket, GroupResponse::SharePartitions(Ok(initialized))))
            }
            _ if name.is_empty() => {
                Err(refusal(ErrorCode::InvalidGroupId, "The group id is invalid."))
            }
            ShareRequest::AlterOffsets(request) => {
                let may_create = true;
                find_group(may_create)?.alter_offsets(&cx.image, ticket, request)
            }
            ShareRequest::DeleteOffsets(request) => {
                self.share_group(name)?.delete_offsets(&cx.image, ticket, request)
            }
        }
    }
}
