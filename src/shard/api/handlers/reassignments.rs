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

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{Outcome, failure};
use crate::shard::context::BrokerRequest;
use crate::shard::network::ReplyTo;

impl Handler<'_> {
    /// Responds from the image on a single node, and otherwise sends the request to the controller.
    pub(crate) fn alter_partition_reassignments(
        &mut self,
        to: &ReplyTo,
        body: AlterPartitionReassignmentsRequest,
    ) {
        let wanted = body.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|wanted| Reassignment {
                topic: topic.name.clone(),
                partition: wanted.partition_index,
                replicas: wanted.replicas.as_ref().map(|ids| self.meant_brokers(ids)),
            })
        });
        let wanted: Vec<_> = wanted.collect();
        if !self.cx.has_peers {
            let mut outcomes = wanted.iter().map(|it| self.check_reassignment(it));
            let response = response(body, 0, || outcomes.next().unwrap_or_default());
            return self.reply(to, &response);
        }
        let may_change = to.version == 0 || body.allow_replication_factor_change;
        let factor = if may_change { FactorChange::Allowed } else { FactorChange::Refused };
        let query = BrokerRequest::Reassign(wanted, factor);
        self.request_for_broker(to, query, |handler, to, result| {
            handler.reply(to, &response(body, result.outcome().0, result.outcomes()));
        });
    }

    fn check_reassignment(&self, wanted: &Reassignment) -> Outcome {
        let Some(partition) = self.cx.image.partition(&wanted.topic, wanted.partition) else {
            return failure(ErrorCode::UnknownTopicOrPartition, "there is no such partition");
        };
        let Some(replicas) = &wanted.replicas else {
            return (ErrorCode::NoReassignmentInProgress.code(), None);
        };
        let why = if replicas.is_empty() {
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
        failure(ErrorCode::InvalidReplicaAssignment, why)
    }

    /// Converts the node ids that a client knows, which may be those of shards, to broker ids.
    pub(super) fn meant_brokers(&self, ids: &[i32]) -> Vec<BrokerId> {
        ids.iter().map(|id| BrokerId(self.cx.setup.meant_id(*id))).collect()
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

fn response(
    body: AlterPartitionReassignmentsRequest,
    error_code: i16,
    mut outcome: impl FnMut() -> Outcome,
) -> AlterPartitionReassignmentsResponse {
    let topics = body.topics.iter().filter(|_| error_code == 0).map(|topic| {
        let partitions = topic.partitions.iter().map(|it| {
            let (partition_index, (error_code, error_message)) = (it.partition_index, outcome());
            ReassignablePartitionResponse { partition_index, error_code, error_message }
        });
        ReassignableTopicResponse { partitions: partitions.collect(), name: topic.name.clone() }
    });
    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change: body.allow_replication_factor_change,
        error_code,
        // For an empty request, Kafka returns an empty error message instead of null.
        error_message: body.topics.is_empty().then(String::new),
        responses: topics.collect(),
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
        .filter(|it| !it.adding_replicas.is_empty() || !it.removing_replicas.is_empty())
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
