//! ElectLeaders, versions 0 to 2. Source: KIP-183, KIP-460.

use millrace_net::ErrorCode;
use millrace_net::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
    TopicPartitions,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::ElectionType;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{Outcome, failure, outcome_of};
use crate::shard::api::slices::TOPIC_WORK;
use crate::shard::context::{AdminResponse, BrokerRequest};
use crate::shard::network::ReplyTo;

const NOT_NEEDED: i16 = ErrorCode::ElectionNotNeeded.code();

impl Handler<'_> {
    /// Handles an election. A request for all partitions omits those that need none.
    pub(crate) fn elect_leaders(&mut self, to: &ReplyTo, body: ElectLeadersRequest) {
        let is_for_all = body.topic_partitions.is_none();
        let is_listed = move |it: &PartitionResult| !is_for_all || it.error_code != NOT_NEEDED;
        let mut response = ElectLeadersResponse::default();
        let kind = ElectionType::from_id(body.election_type);
        let Some(kind) = kind.filter(|_| self.cx.has_peers) else {
            return self.report_leaders(to, body);
        };
        let pairs = |it: TopicPartitions| std::iter::repeat(it.topic).zip(it.partitions);
        let partitions = body.topic_partitions.map(|it| it.into_iter().flat_map(pairs).collect());
        let query = BrokerRequest::ElectLeaders(kind, partitions);
        self.request_for_broker(to, query, move |handler, to, reply| {
            response.error_code = reply.outcome().0;
            let elected = if let AdminResponse::Elected(it) = reply { it } else { Vec::new() };
            let all = &mut response.replica_election_results;
            for ((topic, index), outcome) in elected {
                let it = result(index, outcome_of(outcome));
                match all.last_mut().filter(|last| last.topic == topic) {
                    _ if !is_listed(&it) => {}
                    Some(last) => last.partition_result.push(it),
                    None => all.push(ReplicaElectionResult { topic, partition_result: vec![it] }),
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
                let partition_result =
                    results.filter(|it| !is_for_all || it.error_code != NOT_NEEDED).collect();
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
        let Some(it) = self.cx.image.partition(name, index) else {
            let why = match self.cx.image.topic(name) {
                Some(_) => format!("No such partition as {name}-{index}"),
                None => format!("No such topic as {name}"),
            };
            return failure(ErrorCode::UnknownTopicOrPartition, why);
        };
        if kind == ElectionType::Preferred && it.replicas.first() != Some(&it.leader) {
            let why = "The preferred leader was not available.";
            failure(ErrorCode::PreferredLeaderNotAvailable, why)
        } else if it.leader == BrokerId::NONE {
            let why = "Eligible topic partition leaders are not available.";
            failure(ErrorCode::EligibleLeadersNotAvailable, why)
        } else {
            failure(ErrorCode::ElectionNotNeeded, "Leader election not needed for topic partition.")
        }
    }
}

fn result(partition_id: i32, (error_code, error_message): Outcome) -> PartitionResult {
    PartitionResult { partition_id, error_code, error_message }
}
