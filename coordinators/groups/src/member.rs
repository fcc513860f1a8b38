//! One member of a classic group.

use std::sync::Arc;

use bytes::Bytes;
use millrace_io::Mono;
use millrace_io::ticket::Ticket;
use millrace_net::messages::join_group::JoinGroupRequest;

use super::record::MemberValue;
use super::request::Requester;

/// Identifies a member within its group. Numbers increase with each new member. A static member
/// keeps its number when it returns under a new member id.
pub(super) type MemberNumber = u32;

/// The identity, protocols, assignment and pending requests of a classic group member.
#[derive(Debug)]
pub(super) struct Member {
    pub id: Arc<str>,
    /// The instance id of a static member.
    pub instance: Option<Arc<str>>,
    pub client_id: String,
    pub client_host: String,
    pub session_timeout_ms: i32,
    pub rebalance_timeout_ms: i32,
    /// The supported protocols with their metadata, in order of preference.
    pub protocols: Vec<(String, Bytes)>,
    pub assignment: Bytes,
    /// Whether the member's first JoinGroup is still pending, so that it cannot heartbeat yet.
    pub is_new: bool,
    /// The member's JoinGroup request that is waiting for the join phase to end.
    pub awaiting_join: Option<Ticket>,
    /// The member's SyncGroup request that is waiting for the leader's assignments.
    pub awaiting_sync: Option<Ticket>,
    /// When the member's session expires.
    pub deadline: Option<Mono>,
}

impl Member {
    pub(super) fn new(id: Arc<str>, request: &JoinGroupRequest, requester: &Requester) -> Self {
        let mut member = Self {
            id,
            instance: request.group_instance_id.as_deref().map(Arc::from),
            client_id: requester.client_id.clone(),
            client_host: requester.client_host.clone(),
            session_timeout_ms: 0,
            rebalance_timeout_ms: 0,
            protocols: Vec::new(),
            assignment: Bytes::new(),
            is_new: true,
            awaiting_join: None,
            awaiting_sync: None,
            deadline: None,
        };
        member.set_protocols_of(request);
        member
    }

    /// Restores a member from a group record. Only the selected protocol is known until the member
    /// rejoins.
    pub(super) fn from_record(value: &MemberValue, protocol: &str) -> Self {
        Self {
            id: Arc::from(value.member_id.as_str()),
            instance: value.group_instance_id.as_deref().map(Arc::from),
            client_id: value.client_id.clone(),
            client_host: value.client_host.clone(),
            session_timeout_ms: value.session_timeout,
            rebalance_timeout_ms: value.rebalance_timeout,
            protocols: vec![(protocol.to_owned(), value.subscription.clone())],
            assignment: value.assignment.clone(),
            is_new: false,
            awaiting_join: None,
            awaiting_sync: None,
            deadline: None,
        }
    }

    /// Builds the member's entry in a group record. `assignment` may be newer than the member's
    /// own.
    pub(super) fn to_record(&self, protocol: &str, assignment: Bytes) -> MemberValue {
        MemberValue {
            member_id: self.id.to_string(),
            group_instance_id: self.instance.as_deref().map(str::to_owned),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            rebalance_timeout: self.rebalance_timeout_ms,
            session_timeout: self.session_timeout_ms,
            subscription: self.metadata(protocol),
            assignment,
        }
    }

    /// Updates the protocols and timeouts from a JoinGroup request.
    pub(super) fn set_protocols_of(&mut self, request: &JoinGroupRequest) {
        self.protocols = protocols_of(request);
        self.session_timeout_ms = request.session_timeout_ms;

        // Version 0 has no rebalance timeout and uses the session timeout instead.
        self.rebalance_timeout_ms = if request.rebalance_timeout_ms < 0 {
            request.session_timeout_ms
        } else {
            request.rebalance_timeout_ms
        };
    }

    /// Returns the member's metadata for a protocol, or empty bytes if it does not support it.
    pub(super) fn metadata(&self, protocol: &str) -> Bytes {
        let supported = self.protocols.iter().find(|(name, _)| name == protocol);
        supported.map_or_default(|(_, metadata)| metadata.clone())
    }

    /// Whether a JoinGroup request has the same protocols and metadata as the member.
    pub(super) fn matches(&self, request: &JoinGroupRequest) -> bool {
        self.protocols.len() == request.protocols.len()
            && self
                .protocols
                .iter()
                .zip(&request.protocols)
                .all(|((name, metadata), new)| *name == new.name && *metadata == new.metadata)
    }

    /// Whether the member has a pending request, which keeps it alive without heartbeats.
    pub(super) const fn is_waiting(&self) -> bool {
        self.awaiting_join.is_some() || self.awaiting_sync.is_some()
    }
}

/// Returns the protocols of a JoinGroup request as names and metadata.
fn protocols_of(request: &JoinGroupRequest) -> Vec<(String, Bytes)> {
    let protocols = request.protocols.iter();
    protocols.map(|protocol| (protocol.name.clone(), protocol.metadata.clone())).collect()
}
