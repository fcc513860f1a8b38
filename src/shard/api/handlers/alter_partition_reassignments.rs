//! AlterPartitionReassignments, versions 0 and 1. Source: KIP-455.
//!
//! A single node has nowhere to move a partition, so a request either matches the current
//! assignment or names brokers that do not exist. In a cluster the controller decides.

use std::collections::BTreeSet;

use millrace_net::ErrorCode;
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartition,
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{FactorChange, Reassignment, Refusal};
use millrace_replication::image::Partition;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::ForBroker;
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

type Refused = (ErrorCode, Option<&'static str>);

impl Handler<'_> {
    /// Responds from the image on a single node, and otherwise sends the request to the controller.
    pub(crate) fn handle_alter_partition_reassignments(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: AlterPartitionReassignmentsRequest = request.decode()?;
        if self.cx.has_peers {
            self.have_replicas_moved(request, body);
            return Ok(());
        }
        // For an empty request, Kafka returns an empty error message instead of null.
        let error_message = body.topics.is_empty().then(String::new);
        let responses = body.topics.into_iter().map(|requested| {
            let topic = self.cx.image.topic(&requested.name);
            let partitions = requested.partitions.iter().map(|wanted| {
                let partition = topic.and_then(|topic| topic.partition(wanted.partition_index));
                let refused = self.check_reassignment(partition, wanted).err();
                ReassignablePartitionResponse {
                    partition_index: wanted.partition_index,
                    error_code: refused.map_or(0, |(error, _)| error.code()),
                    error_message: refused.and_then(|(_, message)| message).map(str::to_owned),
                }
            });
            ReassignableTopicResponse { partitions: partitions.collect(), name: requested.name }
        });
        let response = AlterPartitionReassignmentsResponse {
            allow_replication_factor_change: body.allow_replication_factor_change,
            error_message,
            responses: responses.collect(),
            ..AlterPartitionReassignmentsResponse::default()
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    fn have_replicas_moved(&mut self, request: &Request, body: AlterPartitionReassignmentsRequest) {
        let each = body.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|wanted| Reassignment {
                topic: topic.name.clone(),
                partition: wanted.partition_index,
                replicas: wanted.replicas.as_ref().map(|ids| {
                    ids.iter().map(|id| BrokerId(self.cx.setup.meant_id(*id))).collect()
                }),
            })
        });
        let factor = if request.to.version == 0 || body.allow_replication_factor_change {
            FactorChange::Allowed
        } else {
            FactorChange::Refused
        };
        let query = BrokerRequest::Reassign(each.collect(), factor);
        self.request_for_broker(&request.to, query, ForBroker::Reassign(Box::new(body)));
    }

    pub(super) fn finish_alter_partition_reassignments(
        &mut self,
        to: &ReplyTo,
        requested: AlterPartitionReassignmentsRequest,
        reply: Option<BrokerResponse>,
    ) {
        let mut response = AlterPartitionReassignmentsResponse {
            allow_replication_factor_change: requested.allow_replication_factor_change,
            error_message: requested.topics.is_empty().then(String::new),
            ..AlterPartitionReassignmentsResponse::default()
        };
        if let Some(BrokerResponse::Reassigned(responses)) = reply {
            let mut responses = responses.into_iter();
            let mut partition = |partition_index| {
                let refusal = responses.next().and_then(Result::err);
                ReassignablePartitionResponse {
                    partition_index,
                    error_code: refusal.as_ref().map_or(0, Refusal::code),
                    error_message: refusal.map(|refusal| refusal.message),
                }
            };
            let topics = requested.topics.into_iter().map(|topic| ReassignableTopicResponse {
                partitions: topic
                    .partitions
                    .iter()
                    .map(|it| partition(it.partition_index))
                    .collect(),
                name: topic.name,
            });
            response.responses = topics.collect();
        } else {
            response.error_code = ErrorCode::NotController.code();
        }
        self.network.reply(self.cx, to, &response);
    }

    fn check_reassignment(
        &self,
        partition: Option<&Partition>,
        wanted: &ReassignablePartition,
    ) -> Result<(), Refused> {
        let partition = partition
            .ok_or((ErrorCode::UnknownTopicOrPartition, Some("there is no such partition")))?;
        let Some(replicas) = &wanted.replicas else {
            return Err((ErrorCode::NoReassignmentInProgress, None));
        };
        let invalid = |why| Err((ErrorCode::InvalidReplicaAssignment, Some(why)));
        if replicas.is_empty() {
            return invalid("The manual partition assignment includes an empty replica list.");
        }
        let meant = replicas.iter().map(|id| self.cx.setup.meant_id(*id));
        let set: BTreeSet<i32> = meant.collect();
        if set.len() < replicas.len() {
            return invalid("the replica list contains a duplicate broker");
        }
        if set.iter().any(|id| self.cx.image.broker(BrokerId(*id)).is_none()) {
            return invalid("a replica is on an unregistered broker");
        }
        if set.iter().any(|id| !partition.replicas.contains(&BrokerId(*id))) {
            return invalid("a single node cannot reassign partitions");
        }
        Ok(())
    }
}
