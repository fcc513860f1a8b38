//! FindCoordinator, versions 0 to 6: finds the coordinator of a group or a transactional id.
//!
//! The first request creates the coordinators' topic and waits briefly for it. If that times out,
//! the response is COORDINATOR_NOT_AVAILABLE, which clients retry.

use millrace_authorizer::{Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::find_coordinator::{
    Coordinator, FindCoordinatorRequest, FindCoordinatorResponse,
};
use millrace_replication::controller::Mode;
use millrace_transactions::TRANSACTION_TOPIC;
use millrace_wire::WireError;

use crate::config::topic_config;
use crate::shard::api::Handler;
use crate::shard::api::handlers::MALFORMED;
use crate::shard::api::handlers::admin::Then;
use crate::shard::api::handlers::metadata::{Fenced, Node};
use crate::shard::context::{AdminRequest, OFFSETS_TOPIC, PartitionId};
use crate::shard::coordinators::{
    coordinator_of, offsets_topic, transaction_coordinator_of, transactions_topic,
};
use crate::shard::network::{ReplyTo, Request};

const KEY_GROUP: i8 = 0;
const KEY_TRANSACTION: i8 = 1;
/// The first version that batches several keys in one request.
const BATCH_FROM: i16 = 4;

/// A request that is waiting for the coordinators' topic to be created.
#[derive(Debug)]
pub(crate) struct Waiting {
    body: FindCoordinatorRequest,
}

impl Handler<'_> {
    /// Responds from the image. Creates the coordinators' topic first if needed.
    pub(crate) fn handle_find_coordinator(&mut self, request: &Request) -> Result<(), WireError> {
        let body: FindCoordinatorRequest = request.decode()?;
        let is_single = request.to.version < BATCH_FROM;
        let keys =
            if is_single { std::slice::from_ref(&body.key) } else { &body.coordinator_keys[..] };
        // A client that may not describe any of the keys must not trigger topic creation.
        let may_request = kind_of(body.key_type).is_none_or(|(kind, _)| {
            let client = request.to.client;
            keys.iter()
                .any(|key| self.network.sees(client, Operation::Describe, (kind, key.as_str())))
        });
        let query = match body.key_type {
            _ if !may_request => {
                self.respond_to_find_coordinator(&request.to, body);
                return Ok(());
            }
            KEY_GROUP if self.cx.image.topic(OFFSETS_TOPIC).is_none() => self.new_offsets_topic(),
            KEY_TRANSACTION if self.cx.image.topic(TRANSACTION_TOPIC).is_none() => {
                let view = topic_config::view(&self.cx.setup, &self.cx.image);
                let topic = transactions_topic::new_topic(&view, &self.cx.image);
                AdminRequest::CreateTopics(vec![topic], Mode::Apply)
            }
            _ => {
                self.respond_to_find_coordinator(&request.to, body);
                return Ok(());
            }
        };
        self.create_implicitly(&request.to, (query, None), Then::FindCoordinator(Waiting { body }));
        Ok(())
    }

    /// Builds the controller request that creates the offsets topic.
    pub(super) fn new_offsets_topic(&self) -> AdminRequest {
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let topic = offsets_topic::new_topic(&view, &self.cx.image);
        AdminRequest::CreateTopics(vec![topic], Mode::Apply)
    }

    /// Responds from the image after the topic creation has finished, failed or timed out.
    pub(super) fn finish_find_coordinator(&mut self, to: &ReplyTo, waiting: Waiting) {
        self.respond_to_find_coordinator(to, waiting.body);
    }

    fn respond_to_find_coordinator(&mut self, to: &ReplyTo, body: FindCoordinatorRequest) {
        let nodes = self.nodes_for(to.client, Fenced::LeftOut);
        let response = if to.version < BATCH_FROM {
            let found = self.find_coordinator(to.client, &nodes, (body.key_type, body.key));
            FindCoordinatorResponse {
                error_code: found.error_code,
                // In the single-key versions, the error message of a success is "NONE".
                error_message: found.error_message.map(|text| match found.error_code {
                    0 => ErrorCode::None.name().to_owned(),
                    _ => text,
                }),
                node_id: found.node_id,
                host: found.host,
                port: found.port,
                ..FindCoordinatorResponse::default()
            }
        } else {
            let keys = body.coordinator_keys.into_iter();
            let found =
                keys.map(|key| self.find_coordinator(to.client, &nodes, (body.key_type, key)));
            FindCoordinatorResponse {
                coordinators: found.collect(),
                ..FindCoordinatorResponse::default()
            }
        };
        self.network.reply(self.cx, to, &response);
    }

    fn find_coordinator(
        &self,
        client: Key,
        nodes: &[Node],
        (key_type, key): (i8, String),
    ) -> Coordinator {
        let denied = kind_of(key_type)
            .filter(|(kind, _)| !self.network.may(client, Operation::Describe, (*kind, &key)))
            .map(|(_, error)| error);
        let coordinator = match (denied, key_type) {
            (Some(error), _) => Err(error),
            (None, KEY_GROUP) => Ok(coordinator_of(self.cx, &key)),
            (None, KEY_TRANSACTION) => Ok(transaction_coordinator_of(self.cx, &key)),
            (None, _) => Err(ErrorCode::InvalidRequest),
        };
        let leader = coordinator.and_then(|coordinator| {
            let leader = coordinator.and_then(|partition| self.leader_of(client, partition));
            leader.ok_or(ErrorCode::CoordinatorNotAvailable)
        });
        let node = leader.and_then(|leader| {
            let node = nodes.iter().find(|node| node.id == leader);
            node.ok_or(ErrorCode::CoordinatorNotAvailable)
        });
        match node {
            Ok(node) => Coordinator {
                key,
                node_id: node.id,
                host: node.host.clone(),
                port: node.port,
                error_code: 0,
                error_message: Some(String::new()),
            },
            Err(error) => Coordinator {
                key,
                node_id: -1,
                host: String::new(),
                port: -1,
                error_code: error.code(),
                error_message: Some(words(error).to_owned()),
            },
        }
    }

    fn leader_of(&self, client: Key, partition: PartitionId) -> Option<i32> {
        let topic = self.cx.image.topic_by_id(partition.topic)?;
        let partition = topic.partition(partition.index)?;
        Some(self.network.telling(self.cx, client).holders(topic, partition).leader)
    }
}

/// Returns the resource type and the authorization error for a key type.
const fn kind_of(key_type: i8) -> Option<(ResourceKind, ErrorCode)> {
    match key_type {
        KEY_GROUP => Some((ResourceKind::Group, ErrorCode::GroupAuthorizationFailed)),
        KEY_TRANSACTION => {
            Some((ResourceKind::TransactionalId, ErrorCode::TransactionalIdAuthorizationFailed))
        }
        _ => None,
    }
}

fn words(error: ErrorCode) -> &'static str {
    if error == ErrorCode::InvalidRequest {
        MALFORMED
    } else if error == ErrorCode::GroupAuthorizationFailed {
        "Group authorization failed."
    } else if error == ErrorCode::TransactionalIdAuthorizationFailed {
        "Transactional Id authorization failed."
    } else {
        "The coordinator is not available."
    }
}
