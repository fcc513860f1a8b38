//! Estimates the memory of group members, whose size the clients choose.

use millrace_net::Message;
use millrace_net::messages::join_group::JoinGroupRequest;
use millrace_net::messages::sync_group::SyncGroupRequest;
use millrace_wire::Writer;

use crate::group::Group;
use crate::member::Member;
use crate::queue::Work;
use crate::{GroupCoordinator, GroupRequest, Requester, ShareRequest, StreamsRequest};

/// The memory of a member without its strings, including its timers and index entries.
const MEMBER_BYTES: usize = 1 << 10;
/// A rebalance copies a member's data into a record and into a response.
const COPIES: usize = 3;

/// The memory that a request may add to its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// The estimated size.
    pub bytes: usize,
    /// Whether the request asks to become a member.
    pub is_new_member: bool,
}

impl GroupCoordinator {
    /// Estimates the memory of all members and of their queued requests. This visits every member.
    pub fn member_bytes(&self) -> usize {
        self.groups.values().map(|group| stored_bytes(group) + self.queued_bytes(group)).sum()
    }

    /// Estimates what a request adds to [`Self::member_bytes`].
    #[expect(clippy::wildcard_enum_match_arm, reason = "other requests store nothing in a member")]
    pub fn growth(&self, request: &GroupRequest) -> Growth {
        match request {
            GroupRequest::Join(join, requester) => self.join_growth(join, requester),
            GroupRequest::Sync(sync) => self.sync_growth(sync),
            GroupRequest::ConsumerHeartbeat(heartbeat, requester)
                if heartbeat.subscribed_topic_names.is_some()
                    || heartbeat.subscribed_topic_regex.is_some() =>
            {
                heartbeat_growth(&**heartbeat, heartbeat.member_epoch, requester)
            }
            GroupRequest::Share(share)
                if let ShareRequest::Heartbeat(heartbeat, requester) = &**share
                    && heartbeat.subscribed_topic_names.is_some() =>
            {
                heartbeat_growth(heartbeat, heartbeat.member_epoch, requester)
            }
            GroupRequest::Streams(StreamsRequest::Heartbeat(heartbeat, requester))
                if heartbeat.topology.is_some() || heartbeat.client_tags.is_some() =>
            {
                heartbeat_growth(&**heartbeat, heartbeat.member_epoch, requester)
            }
            _ => Growth::default(),
        }
    }

    /// Estimates a JoinGroup request. An existing member adds only the growth of its protocols.
    fn join_growth(&self, join: &JoinGroupRequest, requester: &Requester) -> Growth {
        let group = self.groups.get(join.group_id.as_str());
        let member = group.and_then(|group| group.members.get(&group.number_of(&join.member_id)?));
        let Some(member) = member else {
            let bytes = MEMBER_BYTES + request_bytes(join, requester);
            return Growth { bytes, is_new_member: join.member_id.is_empty() };
        };

        let protocols = join.protocols.iter();
        let replacement_bytes: usize =
            protocols.map(|protocol| protocol.name.len() + protocol.metadata.len()).sum();
        let bytes = COPIES * replacement_bytes.saturating_sub(protocol_bytes(member));
        Growth { bytes, is_new_member: false }
    }

    /// Estimates by how much the new assignments exceed the group's last committed record.
    fn sync_growth(&self, sync: &SyncGroupRequest) -> Growth {
        let group = self.groups.get(sync.group_id.as_str());
        let replaced_bytes = group.map_or(0, logged_bytes);
        let assigned_bytes: usize =
            sync.assignments.iter().map(|entry| entry.assignment.len()).sum();

        let bytes = COPIES * assigned_bytes.saturating_sub(replaced_bytes);
        Growth { bytes, is_new_member: false }
    }

    fn queued_bytes(&self, group: &Group) -> usize {
        let sizes = group.queue.waiting.iter().map(|work| match work {
            Work::Request(_, request) => self.growth(request).bytes,
            Work::Timer(_) | Work::FollowUp(_) => 0,
        });
        sizes.sum()
    }
}

/// A heartbeat with epoch 0 joins the group, and one with a negative epoch leaves it.
fn heartbeat_growth(heartbeat: &impl Message, member_epoch: i32, requester: &Requester) -> Growth {
    if member_epoch < 0 {
        return Growth::default();
    }
    let bytes = MEMBER_BYTES + request_bytes(heartbeat, requester);
    Growth { bytes, is_new_member: member_epoch == 0 }
}

fn request_bytes<M: Message>(request: &M, requester: &Requester) -> usize {
    let mut encoded = Writer::new();
    request.encode(&mut encoded, M::VERSION_MAX);
    COPIES * (encoded.len() + requester.client_id.len())
}

/// Estimates the memory that a group's members and pending member ids use.
fn stored_bytes(group: &Group) -> usize {
    // Empty groups stay for days with their offsets, and must not keep new members out.
    if group.summary().members == 0 && group.pending.is_empty() {
        return 0;
    }

    let mut bytes = group.name.len();
    for member in group.members.values() {
        let ids = member.id.len() + member.client_id.len();
        bytes += MEMBER_BYTES + COPIES * (ids + protocol_bytes(member) + member.assignment.len());
    }
    for id in group.pending.keys() {
        bytes += MEMBER_BYTES + id.len();
    }

    // A member of any other type has three records.
    for record in group.membership_records() {
        let value_bytes = record.encode_value().map_or(0, |value| value.len());
        bytes += MEMBER_BYTES / 3 + COPIES * (record.encode_key().len() + value_bytes);
    }
    bytes
}

fn protocol_bytes(member: &Member) -> usize {
    member.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum()
}

fn logged_bytes(group: &Group) -> usize {
    group.logged.as_ref().map_or(0, |record| record.len())
}
