//! ElectLeaders, versions 0 to 2. Source: KIP-183, KIP-460.

use millrace_net::ErrorCode;
use millrace_net::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
    TopicPartitions,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::ElectionType;

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure, outcome_of};
use crate::api::slices::TOPIC_WORK;
use crate::context::{AdminResponse, BrokerRequest, TopicPartition};
use crate::network::ReplyTo;

const NOT_NEEDED: i16 = ErrorCode::ElectionNotNeeded.code();

impl Handler<'_> {
    /// Handles an election. A request for all partitions omits those that need none.
    pub(crate) fn elect_leaders(&mut self, to: &ReplyTo, body: ElectLeadersRequest) {
        let kind = match ElectionType::from_id(body.election_type) {
            Some(kind) if self.cx.has_peers => kind,
            // A single node has no other replica to elect, and an unknown type is rejected.
            Some(_) | None => return self.report_leaders(to, body),
        };

        let is_for_all = body.topic_partitions.is_none();
        let pairs = |entry: TopicPartitions| {
            entry.partitions.into_iter().map(move |index| TopicPartition::new(&entry.topic, index))
        };
        let partitions =
            body.topic_partitions.map(|topics| topics.into_iter().flat_map(pairs).collect());
        let query = BrokerRequest::ElectLeaders(kind, partitions);
        self.request_for_broker(to, query, move |handler, to, reply| {
            let (error_code, _) = reply.outcome();
            let mut response = ElectLeadersResponse { error_code, ..Default::default() };
            let elected =
                if let AdminResponse::Elected(elected) = reply { elected } else { Vec::new() };

            let topics = &mut response.replica_election_results;
            for (TopicPartition { topic, index }, outcome) in elected {
                let partition = result(index, outcome_of(outcome));
                if is_for_all && partition.error_code == NOT_NEEDED {
                    continue;
                }
                match topics.last_mut().filter(|last| last.topic == topic) {
                    Some(last) => last.partition_result.push(partition),
                    None => topics
                        .push(ReplicaElectionResult { topic, partition_result: vec![partition] }),
                }
            }
            handler.reply(to, &response);
        });
    }

    /// Responds to a request that can change nothing.
    fn report_leaders(&mut self, to: &ReplyTo, body: ElectLeadersRequest) {
        let is_for_all = body.topic_partitions.is_none();
        let all = self.cx.image.topics().map(|topic| TopicPartitions {
            topic: topic.name.to_string(),
            partitions: (0..).take(topic.partition_count()).collect(),
        });
        let topics = body.topic_partitions.unwrap_or_else(|| all.collect());

        let kind = body.election_type;
        let mut response = ElectLeadersResponse::default();
        if ElectionType::from_id(kind).is_none() {
            response.error_code = ErrorCode::InvalidRequest.code();
        }

        self.in_slices(
            to,
            topics.into_iter(),
            response,
            move |handler, _, response, TopicPartitions { topic, partitions }| {
                let results = partitions
                    .iter()
                    .map(|&index| result(index, handler.elect(&topic, index, kind)));
                let partition_result = results
                    .filter(|partition| !is_for_all || partition.error_code != NOT_NEEDED)
                    .collect();
                response
                    .replica_election_results
                    .push(ReplicaElectionResult { topic, partition_result });
                TOPIC_WORK + partitions.len()
            },
            |handler, to, response| handler.reply(to, &response),
        );
    }

    /// Decides an election from the image. A single node has led every partition that can have a
    /// leader since startup.
    fn elect(&self, name: &str, index: i32, kind: i8) -> Outcome {
        let Some(kind) = ElectionType::from_id(kind) else {
            return failure(ErrorCode::InvalidRequest, format!("Unknown election type {kind}"));
        };
        let Some(partition) = self.cx.image.partition(name, index) else {
            let reason = match self.cx.image.topic(name) {
                Some(_) => format!("No such partition as {name}-{index}"),
                None => format!("No such topic as {name}"),
            };
            return failure(ErrorCode::UnknownTopicOrPartition, reason);
        };

        if kind == ElectionType::Preferred && partition.replicas.first() != Some(&partition.leader)
        {
            let reason = "The preferred leader was not available.";
            failure(ErrorCode::PreferredLeaderNotAvailable, reason)
        } else if partition.leader == BrokerId::NONE {
            let reason = "Eligible topic partition leaders are not available.";
            failure(ErrorCode::EligibleLeadersNotAvailable, reason)
        } else {
            failure(ErrorCode::ElectionNotNeeded, "Leader election not needed for topic partition.")
        }
    }
}

fn result(partition_id: i32, outcome: Outcome) -> PartitionResult {
    let (error_code, error_message) = outcome;
    PartitionResult { partition_id, error_code, error_message }
}
