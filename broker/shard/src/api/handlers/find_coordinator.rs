//! FindCoordinator, versions 0 to 6: finds the coordinator of a group, a transactional id or a
//! share partition.
//!
//! The first request creates the coordinators' topic and waits briefly for it. If that times out,
//! the response is COORDINATOR_NOT_AVAILABLE, which clients retry.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_net::ErrorCode;
use millrace_net::messages::find_coordinator::{
    Coordinator, FindCoordinatorRequest, FindCoordinatorResponse,
};
use millrace_share::{SHARE_STATE_TOPIC, ShareKey};
use millrace_transactions::TRANSACTION_TOPIC;

use crate::api::Handler;
use crate::api::handlers::MALFORMED;
use crate::api::handlers::admin::{Outcome, failure};
use crate::context::OFFSETS_TOPIC;
use crate::coordinators::offsets_topic;
use crate::network::ReplyTo;

const KEY_GROUP: i8 = 0;
const KEY_TRANSACTION: i8 = 1;
const KEY_SHARE: i8 = 2;
/// The first version that has share keys.
const SHARE_FROM: i16 = 6;
/// The first version that batches several keys in one request.
const BATCH_FROM: i16 = 4;

impl Handler<'_> {
    /// Responds from the image. Creates the coordinators' topic first if needed.
    pub(crate) fn find_coordinator(&mut self, to: &ReplyTo, mut body: FindCoordinatorRequest) {
        if to.version < BATCH_FROM {
            body.coordinator_keys = vec![std::mem::take(&mut body.key)];
        }

        // A client that may not describe any of the keys must not trigger topic creation.
        let may_describe = |kind, key: &str| {
            let (operation, name) = permission(kind, key);
            self.network.may_quietly(to.client, operation, kind.named(name))
        };
        match kind_of(body.key_type, to.version) {
            Some((kind, topic))
                if body.coordinator_keys.iter().any(|key| may_describe(kind, key)) =>
            {
                self.with_topic(to, topic, |handler, to, ()| handler.reply_coordinators(to, body));
            }
            _ => self.reply_coordinators(to, body),
        }
    }

    fn reply_coordinators(&mut self, to: &ReplyTo, body: FindCoordinatorRequest) {
        let nodes = self.unfenced_nodes_for(to.client);
        let mut response = FindCoordinatorResponse::default();
        for key in body.coordinator_keys {
            let node = self.coordinator_id(to, body.key_type, &key).and_then(|id| {
                let reason = "The coordinator is not available.";
                let node = nodes.iter().find(|node| Some(node.broker_id) == id);
                node.ok_or_else(|| failure(ErrorCode::CoordinatorNotAvailable, reason))
            });

            // In the single-key versions, the error message of a success is "NONE".
            let success = if to.version < BATCH_FROM { ErrorCode::None.name() } else { "" };
            let coordinator = match node {
                Ok(node) => Coordinator {
                    key,
                    node_id: node.broker_id,
                    host: node.host.clone(),
                    port: node.port,
                    error_code: 0,
                    error_message: Some(success.to_owned()),
                },
                Err((error_code, error_message)) => Coordinator {
                    key,
                    node_id: -1,
                    host: String::new(),
                    port: -1,
                    error_code,
                    error_message,
                },
            };

            if to.version < BATCH_FROM {
                response.node_id = coordinator.node_id;
                response.host = coordinator.host;
                response.port = coordinator.port;
                response.error_code = coordinator.error_code;
                response.error_message = coordinator.error_message;
            } else {
                response.coordinators.push(coordinator);
            }
        }
        self.reply(to, &response);
    }

    /// Returns the node that leads a key's partition, or `None` if the topic does not exist.
    fn coordinator_id(
        &self,
        to: &ReplyTo,
        key_type: i8,
        key: &str,
    ) -> Result<Option<i32>, Outcome> {
        let (kind, topic) = kind_of(key_type, to.version)
            .ok_or_else(|| failure(ErrorCode::InvalidRequest, MALFORMED))?;

        let (operation, name) = permission(kind, key);
        if !self.network.may(to.client, operation, kind.named(name)) {
            return Err(if key_type == KEY_GROUP {
                failure(ErrorCode::GroupAuthorizationFailed, "Group authorization failed.")
            } else if key_type == KEY_SHARE {
                failure(ErrorCode::ClusterAuthorizationFailed, "Cluster authorization failed.")
            } else {
                let reason = "Transactional Id authorization failed.";
                failure(ErrorCode::TransactionalIdAuthorizationFailed, reason)
            });
        }
        if key_type == KEY_SHARE && ShareKey::parse(key).is_none() {
            return Err(failure(ErrorCode::InvalidRequest, MALFORMED));
        }

        let id = offsets_topic::coordinator_partition_of(&self.cx.image, topic, key);
        Ok(self.cx.image.topic(topic).and_then(|topic| {
            let partition = topic.partition(id?.index)?;
            Some(self.network.listener_view(self.cx, to.client).advertised(topic, partition).leader)
        }))
    }
}

/// Returns the operation and the resource name that a look-up needs. Only brokers use share keys.
fn permission(kind: ResourceKind, key: &str) -> (Operation, &str) {
    if kind == ResourceKind::Cluster {
        (Operation::ClusterAction, CLUSTER_NAME)
    } else {
        (Operation::Describe, key)
    }
}

/// Returns the resource type and the coordinators' topic for a key type.
const fn kind_of(key_type: i8, version: i16) -> Option<(ResourceKind, &'static str)> {
    match key_type {
        KEY_GROUP => Some((ResourceKind::Group, OFFSETS_TOPIC)),
        KEY_TRANSACTION => Some((ResourceKind::TransactionalId, TRANSACTION_TOPIC)),
        KEY_SHARE if version >= SHARE_FROM => Some((ResourceKind::Cluster, SHARE_STATE_TOPIC)),
        _ => None,
    }
}
