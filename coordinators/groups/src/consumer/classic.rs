//! Classic protocol members of a consumer group.
//!
//! JoinGroup acts as a full heartbeat, SyncGroup returns the resulting assignment, and Heartbeat
//! signals when to rejoin. No classic member is the leader, because the broker computes the
//! assignment. A member's generation is its member epoch. Source: KIP-848, "Supporting Online
//! Consumer Group Upgrade".

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::TopicPartitions;
use millrace_net::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use millrace_net::messages::leave_group::{
    LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse,
};
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use millrace_net::subscription::{self, CONSUMER, PartitionsByTopic, Subscription};
use millrace_replication::Image;

use super::heartbeat::{Change, Planner, Sender, replacing};
use super::member::target_partitions;
use super::record::{ClassicMemberMetadata, ClassicProtocol};
use super::{ConsumerGroup, ConsumerMember, HeldPartitions, MemberState};
use crate::context::non_negative_ms;
use crate::join::MEMBER_ID_REQUIRED_FROM;
use crate::membership::{MemberTimer, TimerUpdate, Timers};
use crate::request::{Requester, refuse_join, refuse_sync};

impl Planner<'_> {
    /// Plans the change for a JoinGroup request. An error holds the response to send. `new_id` is
    /// the member id for a sender that has none.
    pub(crate) fn join(
        &self,
        request: &JoinGroupRequest,
        requester: &Requester,
        new_id: &str,
    ) -> Result<(Change, JoinGroupResponse), Box<JoinGroupResponse>> {
        let is_newcomer = request.member_id.is_empty();
        let id = if is_newcomer { new_id } else { &request.member_id };
        let refuse = |error| Box::new(refuse_join(&request.member_id, error));

        self.check_room(id).map_err(|refusal| refuse(refusal.error))?;
        if !self.supports(request) {
            return Err(refuse(ErrorCode::InconsistentGroupProtocol));
        }
        let is_static = request.group_instance_id.is_some();
        if is_newcomer && !is_static && requester.version >= MEMBER_ID_REQUIRED_FROM {
            return Err(Box::new(refuse_join(id, ErrorCode::MemberIdRequired)));
        }

        let sender = self.find_classic(request, id).map_err(refuse)?;
        let metadata =
            request.protocols.first().map_or_default(|protocol| protocol.metadata.clone());
        let Some(subscription) = subscription::parse(&metadata) else {
            // Kafka leaves the member id empty in this response.
            return Err(Box::new(refuse_join("", ErrorCode::InconsistentGroupProtocol)));
        };

        let updated = updated_by_join(&sender.member, request, requester, &subscription);
        let owned = with_topic_ids(&subscription.owned, self.image);
        let planned = self.change(&sender, updated, Some(&owned));
        let mut change = planned.map_err(|refusal| refuse(refusal.error))?;

        let member = &change.member;
        change.timers.extend([
            MemberTimer::Join.cancel(&member.id),
            MemberTimer::Session.set(&member.id, non_negative_ms(request.session_timeout_ms)),
            MemberTimer::Sync.set(&member.id, non_negative_ms(member.rebalance_timeout_ms)),
        ]);

        let response = JoinGroupResponse {
            generation_id: member.epoch,
            protocol_type: Some(CONSUMER.to_owned()),
            protocol_name: protocol_of(member).map(str::to_owned),
            member_id: member.id.to_string(),
            ..JoinGroupResponse::default()
        };
        Ok((change, response))
    }

    /// Whether the protocol type is `consumer` and all classic members support one of the request's
    /// protocols.
    fn supports(&self, request: &JoinGroupRequest) -> bool {
        let is_supported_by_all = |name: &str| {
            let mut classic = self.group.members.values().filter(|member| member.classic.is_some());
            classic.all(|member| member.classic_protocol(name).is_some())
        };

        request.protocol_type == CONSUMER
            && request.protocols.iter().any(|protocol| is_supported_by_all(&protocol.name))
    }

    /// Returns the member that a JoinGroup request refers to. A new member gets `id`.
    fn find_classic(&self, request: &JoinGroupRequest, id: &str) -> Result<Sender, ErrorCode> {
        let Some(instance) = &request.group_instance_id else {
            let joins = true;
            let member = self.member(id, joins).map_err(|refusal| refusal.error)?;
            return Ok(Sender { member, replaced: None });
        };

        let owner = self.group.static_member(instance);
        if request.member_id.is_empty() {
            return Ok(match owner {
                Some(owner) => replacing(owner, id),
                None => Sender { member: ConsumerMember::new(Arc::from(id)), replaced: None },
            });
        }

        match owner {
            None => Err(ErrorCode::UnknownMemberId),
            Some(owner) if *owner.id != *id => Err(ErrorCode::FencedInstanceId),
            Some(owner) => Ok(Sender { member: owner.clone(), replaced: None }),
        }
    }

    /// Handles a SyncGroup request.
    pub(crate) fn sync(&self, request: &SyncGroupRequest) -> (SyncGroupResponse, Timers) {
        let instance = request.group_instance_id.as_deref();
        let member = self.classic_member(&request.member_id, instance, request.generation_id);
        let member = match member.and_then(|member| check_protocol(member, request)) {
            Ok(member) => member,
            Err(error) => return (refuse_sync(error), Timers::new()),
        };

        // The group epoch is not compared: it runs ahead while the next assignment is delayed, and
        // a rejoin would then change nothing.
        if self.group.target_epoch > member.epoch && member.state != MemberState::Unrevoked {
            let refused = refuse_sync(ErrorCode::RebalanceInProgress);
            return (refused, vec![join_timer(member)]);
        }

        let response = SyncGroupResponse {
            protocol_type: Some(CONSUMER.to_owned()),
            protocol_name: protocol_of(member).map(str::to_owned),
            assignment: assignment(member, self.image),
            ..SyncGroupResponse::default()
        };
        (response, vec![MemberTimer::Sync.cancel(&member.id), session_timer(member)])
    }

    /// Handles a Heartbeat request.
    pub(crate) fn classic_heartbeat(
        &self,
        request: &HeartbeatRequest,
    ) -> (HeartbeatResponse, Timers) {
        let instance = request.group_instance_id.as_deref();
        let response = |error: ErrorCode| HeartbeatResponse {
            error_code: error.code(),
            ..HeartbeatResponse::default()
        };

        match self.classic_member(&request.member_id, instance, request.generation_id) {
            Err(error) => (response(error), Timers::new()),
            Ok(member) if self.must_rejoin(member) => (
                response(ErrorCode::RebalanceInProgress),
                vec![session_timer(member), join_timer(member)],
            ),
            Ok(member) => (response(ErrorCode::None), vec![session_timer(member)]),
        }
    }

    /// Whether the member must rejoin: its epoch is behind the group's, it has partitions to
    /// revoke, or the partitions that it waits for have been released.
    fn must_rejoin(&self, member: &ConsumerMember) -> bool {
        let group = self.group;
        match member.state {
            MemberState::Unrevoked => true,
            MemberState::Unreleased if member.epoch >= group.epoch => {
                let target = group.targets.get(&member.id).into_iter().flat_map(target_partitions);
                target
                    .filter(|id| member.held_since(id.topic, id.index).is_none())
                    .all(|id| group.holder(id.topic, id.index).is_none())
            }
            MemberState::Stable | MemberState::Unreleased | MemberState::Unknown => {
                member.epoch < group.epoch
            }
        }
    }

    /// Returns the sender of a request, which must be a classic member whose epoch is `generation`.
    fn classic_member(
        &self,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<&ConsumerMember, ErrorCode> {
        let member = self.find_member(id, instance)?;
        if member.classic.is_none() {
            return Err(ErrorCode::UnknownMemberId);
        }
        if member.epoch != generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        Ok(member)
    }

    fn find_member(&self, id: &str, instance: Option<&str>) -> Result<&ConsumerMember, ErrorCode> {
        let Some(instance) = instance else {
            return self.group.members.get(id).ok_or(ErrorCode::UnknownMemberId);
        };
        match self.group.static_member(instance) {
            None => Err(ErrorCode::UnknownMemberId),
            Some(owner) if *owner.id != *id => Err(ErrorCode::FencedInstanceId),
            Some(owner) => Ok(owner),
        }
    }

    /// Handles a LeaveGroup request. Returns the response and the members to remove.
    pub(crate) fn leave_classic(
        &self,
        request: &LeaveGroupRequest,
    ) -> (LeaveGroupResponse, BTreeSet<Arc<str>>) {
        let mut removed = BTreeSet::new();
        let members = request.members.iter().map(|member| {
            let error = match self.leaving_classic(member) {
                Ok(id) => {
                    removed.insert(Arc::clone(id));
                    ErrorCode::None
                }
                Err(error) => error,
            };
            MemberResponse {
                member_id: member.member_id.clone(),
                group_instance_id: member.group_instance_id.clone(),
                error_code: error.code(),
            }
        });
        let members = members.collect();
        (LeaveGroupResponse { members, ..LeaveGroupResponse::default() }, removed)
    }

    /// Finds the leaving member. An administrator may identify a static member by its instance id
    /// alone.
    fn leaving_classic(&self, member: &MemberIdentity) -> Result<&Arc<str>, ErrorCode> {
        let instance = member.group_instance_id.as_deref();
        let leaving = match instance {
            Some(instance) if member.member_id.is_empty() => {
                self.group.static_member(instance).ok_or(ErrorCode::UnknownMemberId)
            }
            _ => self.find_member(&member.member_id, instance),
        };
        leaving.map(|member| &member.id)
    }
}

/// Checks that a SyncGroup request names the protocol from the JoinGroup response.
fn check_protocol<'a>(
    member: &'a ConsumerMember,
    request: &SyncGroupRequest,
) -> Result<&'a ConsumerMember, ErrorCode> {
    let differs = |sent: &Option<String>, expected: Option<&str>| {
        sent.is_some() && sent.as_deref() != expected
    };
    if differs(&request.protocol_type, Some(CONSUMER))
        || differs(&request.protocol_name, protocol_of(member))
    {
        return Err(ErrorCode::InconsistentGroupProtocol);
    }
    Ok(member)
}

/// Returns the member updated with the fields of its JoinGroup request.
fn updated_by_join(
    before: &ConsumerMember,
    request: &JoinGroupRequest,
    requester: &Requester,
    subscription: &Subscription,
) -> ConsumerMember {
    let protocols = request.protocols.iter().map(|protocol| ClassicProtocol {
        name: protocol.name.clone(),
        metadata: Bytes::copy_from_slice(&protocol.metadata),
    });

    let mut member = before.clone();
    if let Some(instance) = &request.group_instance_id {
        member.instance = Some(instance.clone());
    }
    if let Some(rack) = &subscription.rack {
        member.rack = Some(rack.clone());
    }

    // Version 0 has no rebalance timeout and uses the session timeout instead.
    member.rebalance_timeout_ms = if request.rebalance_timeout_ms < 0 {
        request.session_timeout_ms
    } else {
        request.rebalance_timeout_ms
    };

    member.topics = subscription.topics.iter().cloned().collect_tree();
    member.regex.clear();
    member.client_id.clone_from(&requester.client_id);
    member.client_host.clone_from(&requester.client_host);
    member.classic = Some(ClassicMemberMetadata {
        session_timeout_ms: request.session_timeout_ms,
        supported_protocols: protocols.collect(),
    });
    member
}

/// Converts topic names to ids, skipping topics that no longer exist.
fn with_topic_ids(by_name: &PartitionsByTopic, image: &Image) -> Vec<TopicPartitions> {
    let topics = by_name.iter().filter_map(|(name, partitions)| {
        let topic_id = image.topic(name)?.id;
        Some(TopicPartitions { topic_id, partitions: partitions.clone() })
    });
    topics.collect()
}

/// Returns the protocol to report to a classic member. It is the member's first choice, since no
/// other member depends on it.
fn protocol_of(member: &ConsumerMember) -> Option<&str> {
    member.classic_protocols().first().map(|protocol| protocol.name.as_str())
}

/// Renews the session of a classic member, which chooses its own timeout.
pub(super) fn session_timer(member: &ConsumerMember) -> TimerUpdate {
    let timeout_ms = member.classic.as_ref().map_or(0, |classic| classic.session_timeout_ms);
    MemberTimer::Session.set(&member.id, non_negative_ms(timeout_ms))
}

/// Starts the deadline for rejoining. Further heartbeats do not extend it.
fn join_timer(member: &ConsumerMember) -> TimerUpdate {
    MemberTimer::Join.set_once(&member.id, non_negative_ms(member.rebalance_timeout_ms))
}

/// Encodes a classic member's assignment in the version of its subscription.
pub(crate) fn assignment(member: &ConsumerMember, image: &Image) -> Bytes {
    let version = member
        .classic_protocols()
        .first()
        .and_then(|protocol| subscription::parse(&protocol.metadata))
        .map_or(0, |subscription| subscription.version);

    let by_name: Vec<(&str, Vec<i32>)> = member
        .assigned
        .iter()
        .filter_map(|(topic, partitions)| {
            let topic = image.topic_by_id(*topic)?;
            Some((topic.name.as_ref(), partitions.keys().copied().collect()))
        })
        .collect();
    subscription::write_assignment(version, &by_name)
}

/// Converts a classic assignment to topic ids with assignment epoch `epoch`, skipping partitions
/// that another member owns.
pub(crate) fn held(
    group: &ConsumerGroup,
    by_name: &PartitionsByTopic,
    epoch: i32,
    image: &Image,
) -> HeldPartitions {
    let mut held = HeldPartitions::new();
    for (name, partitions) in by_name {
        let Some(topic) = image.topic(name) else { continue };
        for partition in partitions {
            if group.holder(topic.id, *partition).is_none() {
                held.entry(topic.id).or_default().insert(*partition, epoch);
            }
        }
    }
    held
}
