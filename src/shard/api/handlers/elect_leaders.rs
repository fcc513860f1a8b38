//! ElectLeaders, versions 0 to 2. Source: KIP-183, KIP-460.

use millrace_net::ErrorCode;
use millrace_net::messages::elect_leaders::{
    ElectLeadersRequest, ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
    TopicPartitions,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{ElectionType, Refusal};
use millrace_replication::image::Topic;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::ForBroker;
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

/// The election type that elects the first replica.
const PREFERRED: i8 = 0;
/// The election type that may elect an out-of-sync replica.
const UNCLEAN: i8 = 1;

/// A requested topic name, and the topic if it exists.
type Requested<'a> = (&'a str, Option<&'a Topic>);

impl Handler<'_> {
    /// Handles an election. A single node responds from the image, because it has led every
    /// partition that can have a leader since startup.
    pub(crate) fn handle_elect_leaders(&mut self, request: &Request) -> Result<(), WireError> {
        let body: ElectLeadersRequest = request.decode()?;
        let kind = if request.to.version == 0 { PREFERRED } else { body.election_type };
        if self.cx.has_peers
            && let Some(kind) = ElectionType::from_id(kind)
        {
            self.have_leaders_elected(request, kind, body.topic_partitions);
            return Ok(());
        }
        let results: Vec<ReplicaElectionResult> = match body.topic_partitions {
            // A request for all partitions omits those that need no election.
            None => self
                .cx
                .image
                .topics()
                .map(|topic| {
                    let requested = (&*topic.name, Some(&**topic));
                    let each = topic.partitions().map(|it| elect(requested, it.index, kind));
                    let needed = ErrorCode::ElectionNotNeeded.code();
                    ReplicaElectionResult {
                        topic: topic.name.to_string(),
                        partition_result: each.filter(|it| it.error_code != needed).collect(),
                    }
                })
                .collect(),
            Some(topics) => topics
                .into_iter()
                .map(|requested| {
                    let topic = self.cx.image.topic(&requested.topic).map(|topic| &**topic);
                    let indexes = requested.partitions.iter().copied();
                    let each = indexes.map(|index| elect((&requested.topic, topic), index, kind));
                    let partition_result = each.collect();
                    ReplicaElectionResult { partition_result, topic: requested.topic }
                })
                .collect(),
        };
        let is_known = matches!(kind, PREFERRED | UNCLEAN);
        let error = if is_known { ErrorCode::None } else { ErrorCode::InvalidRequest };
        let response = ElectLeadersResponse {
            error_code: error.code(),
            replica_election_results: results,
            ..ElectLeadersResponse::default()
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }
}

/// Whether the request listed partitions. If not, the response omits those that need no election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Named {
    Some,
    All,
}

impl Handler<'_> {
    /// Sends the election to the controller. Used in a multi-broker cluster.
    fn have_leaders_elected(
        &mut self,
        request: &Request,
        kind: ElectionType,
        topics: Option<Vec<TopicPartitions>>,
    ) {
        let named = if topics.is_some() { Named::Some } else { Named::All };
        let partitions = topics.map(|topics| {
            let each = topics.into_iter().flat_map(|topic| {
                let name = topic.topic;
                topic.partitions.into_iter().map(move |index| (name.clone(), index))
            });
            each.collect::<Vec<_>>()
        });
        let query = BrokerRequest::ElectLeaders(kind, partitions);
        self.request_for_broker(&request.to, query, ForBroker::ElectLeaders(named));
    }

    pub(super) fn finish_elect_leaders(
        &mut self,
        to: &ReplyTo,
        named: Named,
        reply: Option<BrokerResponse>,
    ) {
        let mut response = ElectLeadersResponse::default();
        let Some(BrokerResponse::Elected(responses)) = reply else {
            response.error_code = ErrorCode::NotController.code();
            return self.network.reply(self.cx, to, &response);
        };
        for ((topic, partition_id), result) in responses {
            let refusal = result.err();
            let error_code = refusal.as_ref().map_or(0, Refusal::code);
            if named == Named::All && error_code == ErrorCode::ElectionNotNeeded.code() {
                continue;
            }
            let error_message = refusal.map(|refusal| refusal.message);
            let partition = PartitionResult { partition_id, error_code, error_message };
            let results = &mut response.replica_election_results;
            match results.last_mut().filter(|last| last.topic == topic) {
                Some(last) => last.partition_result.push(partition),
                None => {
                    results
                        .push(ReplicaElectionResult { topic, partition_result: vec![partition] });
                }
            }
        }
        self.network.reply(self.cx, to, &response);
    }
}

fn elect(topic: Requested<'_>, index: i32, kind: i8) -> PartitionResult {
    let (name, topic) = topic;
    let partition = topic.and_then(|topic| topic.partition(index));
    let (error, message) = match partition {
        _ if !matches!(kind, PREFERRED | UNCLEAN) => {
            (ErrorCode::InvalidRequest, format!("Unknown election type {kind}"))
        }
        None => {
            let why = match topic {
                Some(_) => format!("No such partition as {name}-{index}"),
                None => format!("No such topic as {name}"),
            };
            (ErrorCode::UnknownTopicOrPartition, why)
        }
        Some(it) if it.leader == BrokerId::NONE && kind == PREFERRED => (
            ErrorCode::PreferredLeaderNotAvailable,
            "The preferred leader was not available.".to_owned(),
        ),
        Some(it) if it.leader == BrokerId::NONE => (
            ErrorCode::EligibleLeadersNotAvailable,
            "Eligible topic partition leaders are not available.".to_owned(),
        ),
        Some(it) if kind == PREFERRED && it.replicas.first() != Some(&it.leader) => (
            ErrorCode::PreferredLeaderNotAvailable,
            "The preferred leader was not available.".to_owned(),
        ),
        Some(_) => {
            let why = "Leader election not needed for topic partition.";
            (ErrorCode::ElectionNotNeeded, why.to_owned())
        }
    };
    PartitionResult { partition_id: index, error_code: error.code(), error_message: Some(message) }
}
