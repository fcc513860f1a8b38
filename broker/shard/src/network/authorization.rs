//! Authorization of client requests.
//!
//! The API table gives the permission that each request needs as a whole ([`Need`]), and dispatch
//! checks it before the handler runs. If a request names topics, groups or transactional ids, its
//! handler checks each with [`Network::may`], because each has its own error code. Without an
//! authorizer, a check costs one branch.
//!
//! An unauthorized client gets the same response whether or not the resource exists.

mod anonymous;
pub(crate) mod nodes;

use std::cell::RefCell;

use millrace_authorizer::{
    Authorizer, AuthorizerConfig, CLUSTER_NAME, Operation, Requester, Resource, ResourceKind,
};
use millrace_groups::{GroupRequest, ShareRequest, StreamsRequest};
use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_logging::target;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::{ImageDelta, Principal};
use millrace_transactions::TxnRequest;
use tracing::{debug, info};

use crate::context::Context;
use crate::metrics::slowest::CLIENT_ID_CHARS_MAX;
use crate::network::Network;
use crate::network::audit::AuditKind;

/// The result of a check on a node that has no authorizer.
const ALLOW_WITHOUT_AUTHORIZER: bool = true;
const DENY_WITHOUT_AUTHORIZER: bool = false;

/// The most denials that are buffered until they are logged.
const DENIALS_MAX: usize = 4;

/// This shard's authorizer and its buffered denials.
#[derive(Debug)]
pub(crate) struct Authorization {
    authorizer: Authorizer,
    /// The denials of the current request, for the audit log.
    denied: RefCell<Vec<Denial>>,
}

#[derive(Debug)]
struct Denial {
    line: String,
    client_id: Option<String>,
}

impl Authorization {
    /// Creates an authorizer without ACLs, which admits only super users until the ACLs are loaded.
    pub(super) fn new(config: AuthorizerConfig) -> Self {
        let authorizer = Authorizer::new(config, std::iter::empty());
        Self { authorizer, denied: RefCell::default() }
    }
}

/// The permission that a request needs before its handler runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// None is needed: the API is open to all clients, or its handler authorizes each resource.
    Own,
    /// The request needs this operation on the cluster.
    Cluster(Operation),
    /// The request needs one of these two operations on the cluster.
    Either(Operation, Operation),
}

/// Returns the group operation that a request needs. A listing needs none; its result is filtered.
const fn need_of_group(request: &GroupRequest) -> Option<Operation> {
    match request {
        GroupRequest::Join(..)
        | GroupRequest::Sync(_)
        | GroupRequest::Heartbeat(_)
        | GroupRequest::Leave(_)
        | GroupRequest::Commit(..)
        | GroupRequest::CommitInTransaction { .. }
        | GroupRequest::ConsumerHeartbeat(..) => Some(Operation::Read),
        GroupRequest::Describe { .. }
        | GroupRequest::Fetch(_)
        | GroupRequest::FetchStable(_)
        | GroupRequest::ConsumerDescribe { .. } => Some(Operation::Describe),
        GroupRequest::Delete { .. } | GroupRequest::DeleteOffsets(_) => Some(Operation::Delete),
        GroupRequest::Share(request) => Some(match **request {
            ShareRequest::Heartbeat(..) | ShareRequest::AlterOffsets(_) => Operation::Read,
            ShareRequest::Describe(_) | ShareRequest::Partitions(_) => Operation::Describe,
            ShareRequest::DeleteOffsets(_) => Operation::Delete,
        }),
        GroupRequest::Streams(StreamsRequest::Heartbeat(..)) => Some(Operation::Read),
        GroupRequest::Streams(StreamsRequest::Describe(_)) => Some(Operation::Describe),
        GroupRequest::List { .. } => None,
    }
}

impl Network {
    /// Rebuilds the authorizer from the ACLs in the image.
    pub(crate) fn update_authorizer(&mut self, cx: &Context) {
        let Some(config) = &cx.setup.security.authorizer else { return };
        let authorizer = Authorizer::new(config.clone(), cx.image.acls());
        debug!(target: target::AUTHORIZER, acls = cx.image.acls().count(), "loaded the ACLs");
        self.authorization =
            Some(Box::new(Authorization { authorizer, denied: RefCell::default() }));
    }

    /// Adds and removes the ACLs that a new image has changed.
    pub(crate) fn apply_acl_changes(&mut self, delta: &ImageDelta) {
        if let Some(authorization) = &mut self.authorization {
            authorization.authorizer.apply(delta);
            for (change, entries) in
                [("added", &delta.created_acls), ("removed", &delta.deleted_acls)]
            {
                for entry in entries {
                    debug!(target: target::AUTHORIZER, change, "applied an ACL: {}", Authorizer::describe(entry));
                }
            }
        }
    }

    /// Returns true if an authorizer is configured.
    pub(crate) const fn has_authorizer(&self) -> bool {
        self.authorization.is_some()
    }

    /// Returns true if the client may perform the operation. A denial is recorded for the audit
    /// log.
    pub(crate) fn may(&self, client: Key, operation: Operation, resource: Resource<'_>) -> bool {
        let is_granted = self.may_quietly(client, operation, resource);
        if !is_granted
            && let Some(authorization) = &self.authorization
            && let Some(client) = self.clients.get(client)
        {
            let mut denied = authorization.denied.borrow_mut();
            if denied.len() < DENIALS_MAX {
                let Resource { kind, name } = resource;
                let line = format!(
                    "{} is denied {} on {} {name:?} from {}",
                    client.principal,
                    operation.name(),
                    kind.name(),
                    client.peer.ip()
                );
                let client_id =
                    client.client_id().map(|id| id.chars().take(CLIENT_ID_CHARS_MAX).collect());
                denied.push(Denial { line, client_id });
            }
        }

        is_granted
    }

    /// Like [`Self::may`], but does not log a denial. Use it to filter responses.
    pub(crate) fn may_quietly(
        &self,
        client: Key,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        self.with_requester(client, ALLOW_WITHOUT_AUTHORIZER, |authorizer, requester| {
            authorizer.allows(requester, operation, resource)
        })
    }

    /// Whether the client may describe a topic. A denial is not logged.
    pub(crate) fn can_see_topic(&self, client: Key, topic: &str) -> bool {
        self.may_quietly(client, Operation::Describe, ResourceKind::Topic.named(topic))
    }

    /// [`Self::may_quietly`], for the cluster.
    pub(crate) fn may_cluster_quietly(&self, client: Key, operation: Operation) -> bool {
        self.may_quietly(client, operation, ResourceKind::Cluster.named(CLUSTER_NAME))
    }

    /// [`Self::may`], for a topic.
    pub(crate) fn may_topic(&self, client: Key, operation: Operation, topic: &str) -> bool {
        self.may(client, operation, ResourceKind::Topic.named(topic))
    }

    /// [`Self::may`], for the cluster.
    pub(crate) fn may_cluster(&self, client: Key, operation: Operation) -> bool {
        self.may(client, operation, ResourceKind::Cluster.named(CLUSTER_NAME))
    }

    /// [`Self::may`], for a transactional id.
    pub(crate) fn may_transaction(&self, client: Key, operation: Operation, id: &str) -> bool {
        self.may(client, operation, ResourceKind::TransactionalId.named(id))
    }

    /// Returns the authorization error for committing a group's offsets in a transaction, if any.
    pub(crate) fn denied_in_transaction(
        &self,
        client: Key,
        transactional_id: &str,
        group_id: &str,
    ) -> Option<ErrorCode> {
        if !self.may_transaction(client, Operation::Write, transactional_id) {
            Some(ErrorCode::TransactionalIdAuthorizationFailed)
        } else if !self.may(client, Operation::Read, ResourceKind::Group.named(group_id)) {
            Some(ErrorCode::GroupAuthorizationFailed)
        } else {
            None
        }
    }

    /// Authorizes a group request.
    pub(crate) fn may_access_group(&self, client: Key, request: &GroupRequest) -> bool {
        need_of_group(request).zip(request.group_id()).is_none_or(|(operation, group)| {
            self.may(client, operation, ResourceKind::Group.named(group))
        })
    }

    /// Authorizes a transaction request for its id. The handlers authorize `Verify` and `List`.
    pub(crate) fn may_access_transaction(&self, client: Key, request: &TxnRequest) -> bool {
        let operation = match request {
            TxnRequest::Init { .. } | TxnRequest::Add { .. } | TxnRequest::End { .. } => {
                Operation::Write
            }
            TxnRequest::Describe { .. } => Operation::Describe,
            TxnRequest::Verify { .. } | TxnRequest::List { .. } => return true,
        };
        request.transactional_id().is_none_or(|id| self.may_transaction(client, operation, id))
    }

    /// Returns true if the client may obtain a producer id without a transactional id.
    pub(crate) fn may_write_any_topic(&self, client: Key) -> bool {
        let cluster = ResourceKind::Cluster.named(CLUSTER_NAME);
        // The last check repeats the first, only to record the denial for the audit log.
        self.may_quietly(client, Operation::IdempotentWrite, cluster)
            || self.with_requester(client, ALLOW_WITHOUT_AUTHORIZER, |authorizer, requester| {
                authorizer.allows_some(requester, Operation::Write, ResourceKind::Topic)
            })
            || self.may(client, Operation::IdempotentWrite, cluster)
    }

    /// Returns the authorized operations on a resource as a bit field; all without an authorizer.
    pub(crate) fn operations(&self, client: Key, resource: Resource<'_>) -> i32 {
        let all =
            resource.kind.operations().iter().fold(0, |bits, operation| bits | 1 << operation.id());
        self.with_requester(client, all, |authorizer, requester| {
            authorizer.operations(requester, resource)
        })
    }

    /// Returns the authorized operations on the cluster. As in Kafka, this needs Describe.
    pub(crate) fn cluster_operations(&self, client: Key) -> i32 {
        let cluster = ResourceKind::Cluster.named(CLUSTER_NAME);
        if self.may_quietly(client, Operation::Describe, cluster) {
            self.operations(client, cluster)
        } else {
            0
        }
    }

    /// Runs `check` with the authorizer, if there is one. A disconnected client is denied.
    fn with_requester<T: Default>(
        &self,
        client: Key,
        without_authorizer: T,
        check: impl FnOnce(&Authorizer, Requester<'_>) -> T,
    ) -> T {
        let Some(authorization) = &self.authorization else { return without_authorizer };
        let Some(client) = self.clients.get(client) else { return T::default() };
        let principal: &Principal = &client.principal;
        check(&authorization.authorizer, Requester { principal, host: client.peer.ip() })
    }

    /// Logs the buffered denials, subject to the rate limit.
    pub(crate) fn report_denied(&mut self, now: Mono, api: ApiKey) {
        let Some(authorization) = &self.authorization else { return };

        for Denial { line, client_id } in authorization.denied.take() {
            if let Some(omitted) = self.audit.admit(now, AuditKind::Refusal) {
                info!(target: target::AUTHORIZER, ?api, client_id, omitted, "{line}");
            }
        }
    }

    /// Whether a client has the permission that a request needs as a whole.
    pub(crate) fn is_granted(&self, client: Key, need: Need) -> bool {
        match need {
            Need::Own => true,
            Need::Cluster(operation) => self.may_cluster(client, operation),
            Need::Either(one, other) => {
                self.may_cluster_quietly(client, one) || self.may_cluster(client, other)
            }
        }
    }
}
