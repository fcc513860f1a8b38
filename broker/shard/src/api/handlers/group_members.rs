//! The requests of group members: JoinGroup, SyncGroup, Heartbeat and LeaveGroup in the classic
//! protocol, ConsumerGroupHeartbeat (KIP-848) and ShareGroupHeartbeat (KIP-932).

use millrace_authorizer::{Operation, ResourceKind};
use millrace_groups::{GroupRequest, GroupResponse, ShareRequest};
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::messages::join_group::JoinGroupRequest;
use millrace_net::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use millrace_net::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use millrace_replication::controller::{GROUP_VERSION, SHARE_VERSION, STREAMS_VERSION};

use crate::api::Handler;
use crate::network::ReplyTo;

/// The first version of SyncGroup that requires the protocol type and protocol name.
const PROTOCOL_FROM: i16 = 5;

/// The first version of LeaveGroup that lists several members, each with its own result.
const BATCH_FROM: i16 = 3;
/// The most protocols of one member. The coordinator compares each with all others.
const PROTOCOLS_MAX: usize = 100;

impl Handler<'_> {
    /// Sends the request to the coordinator, which responds once the other members have joined.
    pub(crate) fn join_group(&mut self, to: &ReplyTo, body: JoinGroupRequest) {
        if body.protocols.len() > PROTOCOLS_MAX {
            return self.refuse_excessive(to);
        }

        let query = GroupRequest::Join(Box::new(body), self.requester(to));
        self.request_from_group(to, query, |result| {
            if let GroupResponse::Joined(response) = result { Some(response) } else { None }
        });
    }

    /// Sends the request to the coordinator, which responds once it has the leader's assignments.
    pub(crate) fn sync_group(&mut self, to: &ReplyTo, body: SyncGroupRequest) {
        let is_nameless = body.protocol_type.is_none() || body.protocol_name.is_none();
        if to.version >= PROTOCOL_FROM && is_nameless {
            let error_code = ErrorCode::InconsistentGroupProtocol.code();
            return self.reply(to, &SyncGroupResponse { error_code, ..Default::default() });
        }

        self.request_from_group(to, GroupRequest::Sync(body), |result| {
            if let GroupResponse::Synced(response) = result { Some(response) } else { None }
        });
    }

    pub(crate) fn heartbeat(&mut self, to: &ReplyTo, body: HeartbeatRequest) {
        self.request_from_group(to, GroupRequest::Heartbeat(body), |result| {
            if let GroupResponse::Heartbeat(response) = result { Some(response) } else { None }
        });
    }

    pub(crate) fn leave_group(&mut self, to: &ReplyTo, mut body: LeaveGroupRequest) {
        let is_single = to.version < BATCH_FROM;
        if is_single {
            let member_id = std::mem::take(&mut body.member_id);
            body.members = vec![MemberIdentity { member_id, ..Default::default() }];
        }

        self.request_from_group(to, GroupRequest::Leave(body), move |result| {
            let GroupResponse::Left(mut response) = result else { return None };
            if is_single && response.error_code == 0 {
                response.error_code =
                    response.members.first().map_or(0, |member| member.error_code);
            }
            Some(response)
        });
    }

    pub(crate) fn consumer_group_heartbeat(
        &mut self,
        to: &ReplyTo,
        body: ConsumerGroupHeartbeatRequest,
    ) {
        let admitted = self.admit_member(
            to,
            self.serves_consumer_groups(),
            &body.group_id,
            body.subscribed_topic_names.iter().flatten(),
        );
        let query = GroupRequest::ConsumerHeartbeat(Box::new(body), self.requester(to));
        self.request_if_admitted(to, admitted, query, |result| {
            if let GroupResponse::ConsumerHeartbeat(response) = result {
                Some(response)
            } else {
                None
            }
        });
    }

    pub(crate) fn share_group_heartbeat(&mut self, to: &ReplyTo, body: ShareGroupHeartbeatRequest) {
        let topics = body.subscribed_topic_names.iter().flatten();
        let admitted = self.admit_member(to, self.serves_share_groups(), &body.group_id, topics);
        let query = ShareRequest::Heartbeat(body, self.requester(to));
        self.request_if_admitted(to, admitted, query.into(), |result| {
            if let GroupResponse::ShareHeartbeat(response) = result { Some(response) } else { None }
        });
    }

    /// Checks that a member's group type is enabled and that it may describe its topics.
    pub(super) fn admit_member<'t>(
        &self,
        to: &ReplyTo,
        is_served: bool,
        group: &str,
        mut topics: impl Iterator<Item = &'t String>,
    ) -> Result<(), ErrorCode> {
        if !is_served {
            return Err(ErrorCode::UnsupportedVersion);
        }
        // A client that is not authorized for the group must not learn anything about the topics.
        if !self.network.may(to.client, Operation::Read, ResourceKind::Group.named(group)) {
            return Err(ErrorCode::GroupAuthorizationFailed);
        }
        let may_describe_all =
            topics.all(|topic| self.network.may_topic(to.client, Operation::Describe, topic));
        if may_describe_all { Ok(()) } else { Err(ErrorCode::TopicAuthorizationFailed) }
    }

    /// True if the cluster's features and this broker's configuration allow consumer groups.
    pub(super) fn serves_consumer_groups(&self) -> bool {
        self.cx.image.feature_level(GROUP_VERSION) > 0 && self.cx.settings.has_consumer_protocol
    }

    pub(super) fn serves_share_groups(&self) -> bool {
        self.cx.image.feature_level(SHARE_VERSION) > 0
    }

    pub(super) fn serves_streams_groups(&self) -> bool {
        self.cx.image.feature_level(STREAMS_VERSION) > 0 && self.cx.settings.has_streams_protocol
    }
}
