//! AlterPartitionReassignments and ListPartitionReassignments. Source: KIP-455.
//!
//! A single node has nowhere to move a partition, so a request either matches the current
//! assignment or names brokers that do not exist. In a cluster the controller decides.

use std::collections::BTreeSet;

use millrace_net::ErrorCode;
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use millrace_net::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{FactorChange, Reassignment};
use millrace_replication::image::{Partition, Topic};

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure};
use crate::context::BrokerRequest;
use crate::network::ReplyTo;

impl Handler<'_> {
    /// Responds from the image on a single node, and otherwise sends the request to the controller.
    pub(crate) fn alter_partition_reassignments(
        &mut self,
        to: &ReplyTo,
        body: AlterPartitionReassignmentsRequest,
    ) {
        let requested = body.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|requested| Reassignment {
                topic: topic.name.clone(),
                partition: requested.partition_index,
                replicas: requested.replicas.as_ref().map(|ids| self.resolve_broker_ids(ids)),
            })
        });
        let requested: Vec<_> = requested.collect();

        if !self.cx.has_peers {
            let mut outcomes =
                requested.iter().map(|reassignment| self.check_reassignment(reassignment));
            let response = response(body, 0, || outcomes.next().unwrap_or_default());
            return self.reply(to, &response);
        }

        let may_change = to.version == 0 || body.allow_replication_factor_change;
        let factor = if may_change { FactorChange::Allowed } else { FactorChange::Refused };
        let query = BrokerRequest::Reassign(requested, factor);
        self.request_for_broker(to, query, |handler, to, result| {
            let (error_code, _) = result.outcome();
            handler.reply(to, &response(body, error_code, result.outcomes()));
        });
    }

    /// Decides a reassignment on a single node, where only the current replicas are acceptable.
    fn check_reassignment(&self, requested: &Reassignment) -> Outcome {
        let Some(partition) = self.cx.image.partition(&requested.topic, requested.partition) else {
            return failure(ErrorCode::UnknownTopicOrPartition, "there is no such partition");
        };
        let Some(replicas) = &requested.replicas else {
            return (ErrorCode::NoReassignmentInProgress.code(), None);
        };

        let reason = if replicas.is_empty() {
            "The manual partition assignment includes an empty replica list."
        } else if BTreeSet::from_iter(replicas).len() < replicas.len() {
            "the replica list contains a duplicate broker"
        } else if replicas.iter().any(|id| self.cx.image.broker(*id).is_none()) {
            "a replica is on an unregistered broker"
        } else if replicas.iter().any(|id| !partition.replicas.contains(id)) {
            "a single node cannot reassign partitions"
        } else {
            return (0, None);
        };
        failure(ErrorCode::InvalidReplicaAssignment, reason)
    }

    /// Converts the node ids that a client knows, which may be those of shards, to broker ids.
    pub(super) fn resolve_broker_ids(&self, ids: &[i32]) -> Vec<BrokerId> {
        ids.iter().map(|id| BrokerId(self.cx.setup.node_id_of(*id))).collect()
    }

    /// Responds from the image. Even on a single node, a metadata log written by a larger cluster
    /// may contain reassignments.
    pub(crate) fn list_partition_reassignments(
        &mut self,
        to: &ReplyTo,
        body: ListPartitionReassignmentsRequest,
    ) {
        let all = |topic: &Topic| ongoing(topic, topic.partitions());
        let topics: Vec<OngoingTopicReassignment> = match &body.topics {
            None => self.cx.image.topics().filter_map(|topic| all(topic)).collect(),
            Some(topics) => topics
                .iter()
                .filter_map(|requested| {
                    let topic = self.cx.image.topic(&requested.name)?;
                    let indexes = requested.partition_indexes.iter();
                    ongoing(topic, indexes.filter_map(|index| topic.partition(*index)))
                })
                .collect(),
        };

        let response = ListPartitionReassignmentsResponse {
            error_message: None,
            topics,
            ..Default::default()
        };
        self.reply(to, &response);
    }
}

/// Builds the response. Unless `error_code` fails the whole request, `outcome` is called once for
/// each of its partitions, in order.
fn response(
    body: AlterPartitionReassignmentsRequest,
    error_code: i16,
    mut outcome: impl FnMut() -> Outcome,
) -> AlterPartitionReassignmentsResponse {
    let topics = body.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let partition_index = partition.partition_index;
            let (error_code, error_message) = outcome();
            ReassignablePartitionResponse { partition_index, error_code, error_message }
        });
        ReassignableTopicResponse { partitions: partitions.collect(), name: topic.name.clone() }
    });

    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change: body.allow_replication_factor_change,
        error_code,
        // For an empty request, Kafka returns an empty error message instead of null.
        error_message: body.topics.is_empty().then(String::new),
        responses: if error_code == 0 { topics.collect() } else { Vec::new() },
        ..Default::default()
    }
}

/// Returns the topic's partitions that are being reassigned, or `None` if there are none.
fn ongoing<'a>(
    topic: &Topic,
    partitions: impl Iterator<Item = &'a Partition>,
) -> Option<OngoingTopicReassignment> {
    let ids = |brokers: &[BrokerId]| brokers.iter().map(|broker| broker.0).collect();
    let partitions: Vec<OngoingPartitionReassignment> = partitions
        .filter(|partition| {
            !partition.adding_replicas.is_empty() || !partition.removing_replicas.is_empty()
        })
        .map(|partition| OngoingPartitionReassignment {
            partition_index: partition.index,
            replicas: ids(&partition.replicas),
            adding_replicas: ids(&partition.adding_replicas),
            removing_replicas: ids(&partition.removing_replicas),
        })
        .collect();
    let name = topic.name.to_string();
    (!partitions.is_empty()).then_some(OngoingTopicReassignment { name, partitions })
}
