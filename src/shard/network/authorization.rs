//! Rights on a shard: whether the client of a connection may do what it asks for.
//!
//! One gate stands before the handlers, [`Shard::handle_if_authorized`]: it knows for every API which right the
//! request as a whole needs, and what it does not know, only other brokers may do. Where a request names
//! topics, groups or ids, its handler asks for each of them ([`Shard::may`]), since each has an answer of
//! its own. Without an authorizer there is nothing here but one branch.
//!
//! Whoever may not see a thing is told the same whether it exists or not.

pub(crate) mod nodes;

use std::cell::RefCell;

use millrace_authorizer::{
    Authorizer, AuthorizerConfig, CLUSTER_NAME, Operation, Requester, ResourceKind,
};
use millrace_coordinator::GroupRequest;
use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::Principal;
use millrace_transactions::TxnRequest;

use crate::shard::context::Context;
use crate::shard::network::Network;
use crate::shard::network::audit::Audited;

/// Denials that are remembered until they are told.
const DENIALS_MAX: usize = 4;

/// What decides on this shard.
#[derive(Debug)]
pub(crate) struct Authorization {
    authorizer: Authorizer,
    /// What was denied in the request that runs, for the log.
    denied: RefCell<Vec<String>>,
}

impl Authorization {
    /// Before the entries are known: super users alone may do something.
    pub(super) fn new(config: AuthorizerConfig) -> Self {
        let authorizer = Authorizer::new(config, std::iter::empty());
        Self { authorizer, denied: RefCell::default() }
    }
}

/// The right that a request needs before its handler sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// None: it is answered to everybody, or its handler asks for each thing that is named.
    Own,
    /// A right to the cluster.
    Cluster(Operation),
    /// One of two.
    Either(Operation, Operation),
}

/// The right to a group that an ask needs; none for a listing, of which what may be seen is told.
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
        GroupRequest::List { .. } => None,
    }
}

impl Network {
    /// The entries in the metadata have changed, or are there for the first time.
    pub(crate) fn update_authorizer(&mut self, cx: &Context) {
        let Some(config) = &cx.setup.authorizer else { return };
        let authorizer = Authorizer::new(config.clone(), cx.image.acls());
        self.authorization =
            Some(Box::new(Authorization { authorizer, denied: RefCell::default() }));
    }

    /// True if somebody decides what clients may do.
    pub(crate) const fn has_authorizer(&self) -> bool {
        self.authorization.is_some()
    }

    /// Whether the client of a connection may do something; if not, the log says so.
    pub(crate) fn may(
        &self,
        client: Key,
        operation: Operation,
        resource: (ResourceKind, &str),
    ) -> bool {
        let is_granted = self.sees(client, operation, resource);
        if !is_granted
            && let Some((authorization, client)) =
                self.authorization.as_ref().zip(self.clients.get(client))
        {
            let mut denied = authorization.denied.borrow_mut();
            if denied.len() < DENIALS_MAX {
                let (kind, name) = resource;
                denied.push(format!(
                    "{} is denied {} on {} {name:?} from {}",
                    client.principal,
                    operation.name(),
                    kind.name(),
                    client.peer.ip()
                ));
            }
        }
        is_granted
    }

    /// The same without a word in the log: for what is left out of answers.
    pub(crate) fn sees(
        &self,
        client: Key,
        operation: Operation,
        resource: (ResourceKind, &str),
    ) -> bool {
        self.with_requester(client, true, |authorization, requester| {
            authorization.allows(requester, operation, resource)
        })
    }

    /// [`Self::may`], for a topic.
    pub(crate) fn may_topic(&self, client: Key, operation: Operation, topic: &str) -> bool {
        self.may(client, operation, (ResourceKind::Topic, topic))
    }

    /// [`Self::may`], for the cluster.
    pub(crate) fn may_cluster(&self, client: Key, operation: Operation) -> bool {
        self.may(client, operation, (ResourceKind::Cluster, CLUSTER_NAME))
    }

    /// [`Self::may`], for a transactional id.
    pub(crate) fn may_transaction(&self, client: Key, operation: Operation, id: &str) -> bool {
        self.may(client, operation, (ResourceKind::TransactionalId, id))
    }

    /// Why a client may not commit a group's offsets in a transaction, if it may not.
    pub(crate) fn denied_in_transaction(
        &self,
        client: Key,
        transactional_id: &str,
        group_id: &str,
    ) -> Option<ErrorCode> {
        if !self.may_transaction(client, Operation::Write, transactional_id) {
            Some(ErrorCode::TransactionalIdAuthorizationFailed)
        } else if !self.may(client, Operation::Read, (ResourceKind::Group, group_id)) {
            Some(ErrorCode::GroupAuthorizationFailed)
        } else {
            None
        }
    }

    /// Whether the client may do with a group what is asked.
    pub(crate) fn may_access_group(&self, client: Key, request: &GroupRequest) -> bool {
        need_of_group(request).zip(request.group_id()).is_none_or(|(operation, group)| {
            self.may(client, operation, (ResourceKind::Group, group))
        })
    }

    /// Whether the client may do with a transactional id what is asked. What brokers ask for each other is
    /// judged by the handler.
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

    /// Whether the client may have a producer id without a transactional id.
    pub(crate) fn may_write_somewhere(&self, client: Key) -> bool {
        let cluster = (ResourceKind::Cluster, CLUSTER_NAME);
        self.sees(client, Operation::IdempotentWrite, cluster)
            || self.with_requester(client, true, |authorization, requester| {
                authorization.allows_some(requester, Operation::Write, ResourceKind::Topic)
            })
            || self.may(client, Operation::IdempotentWrite, cluster)
    }

    /// The operations that the client may do with something, one bit each: all without an authorizer.
    pub(crate) fn operations(&self, client: Key, (kind, name): (ResourceKind, &str)) -> i32 {
        let all = kind.operations().iter().fold(0, |bits, operation| bits | 1 << operation.id());
        self.with_requester(client, all, |authorization, requester| {
            authorization.operations(requester, (kind, name))
        })
    }

    /// The operations on the cluster; none for who may not describe it, as in Kafka.
    pub(crate) fn cluster_operations(&self, client: Key) -> i32 {
        let cluster = (ResourceKind::Cluster, CLUSTER_NAME);
        if self.sees(client, Operation::Describe, cluster) {
            self.operations(client, cluster)
        } else {
            0
        }
    }

    /// Asks the authorizer, if there is one. A client that is gone may do nothing more.
    fn with_requester<T: Default>(
        &self,
        client: Key,
        unguarded: T,
        request: impl FnOnce(&Authorizer, Requester<'_>) -> T,
    ) -> T {
        let Some(authorization) = &self.authorization else { return unguarded };
        let Some(client) = self.clients.get(client) else { return T::default() };
        let principal: &Principal = &client.principal;
        request(&authorization.authorizer, Requester { principal, host: client.peer.ip() })
    }

    /// Tells what was denied.
    pub(crate) fn report_denied(&mut self, cx: &mut Context, now: Mono, api: ApiKey) {
        let denied = self
            .authorization
            .as_ref()
            .map(|authorization| authorization.denied.take())
            .unwrap_or_default();
        for line in denied {
            self.audit(cx, now, Audited::Refusal, format!("{line} ({api:?})"));
        }
    }

    /// Whether a client has the permission that a request needs as a whole.
    pub(crate) fn is_granted(&self, client: Key, need: Need) -> bool {
        match need {
            Need::Own => true,
            Need::Cluster(operation) => self.may_cluster(client, operation),
            Need::Either(one, other) => {
                self.sees(client, one, (ResourceKind::Cluster, CLUSTER_NAME))
                    || self.may_cluster(client, other)
            }
        }
    }
}

/// The code of whoever may not do something with a topic.
pub(crate) const fn unless_denied(is_granted: bool, otherwise: ErrorCode) -> ErrorCode {
    if is_granted { otherwise } else { ErrorCode::TopicAuthorizationFailed }
}
