//! Requests leader elections.

use std::collections::BTreeSet;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::selector::group_by_topic;
use millrace_net::messages::elect_leaders::{
    ElectLeadersRequest, ReplicaElectionResult, TopicPartitions,
};
use millrace_wire::TopicPartition;

/// One request names at most this many partitions, because a controller limits the records of one change.
const ELECTIONS_MAX: usize = 1_000;

/// Requests a preferred or an unclean election for some or all partitions.
pub(crate) fn request(
    cluster: &mut Cluster,
    partitions: Option<BTreeSet<TopicPartition>>,
    is_unclean: bool,
) -> Result<Vec<ReplicaElectionResult>, CliError> {
    let by_topic = |chunk: &[TopicPartition]| {
        let topics = group_by_topic(chunk.to_vec());
        Some(topics.map(|(topic, partitions)| TopicPartitions { topic, partitions }).collect())
    };
    let selections = match partitions {
        Some(partitions) => {
            Vec::from_iter(partitions).chunks(ELECTIONS_MAX).map(by_topic).collect()
        }
        // A request without a list applies to all partitions.
        None => vec![None],
    };

    let mut results = Vec::new();
    for topic_partitions in selections {
        let request = ElectLeadersRequest {
            election_type: is_unclean.into(),
            topic_partitions,
            timeout_ms: 30_000,
        };
        let response = cluster.bootstrap.call(&request)?;
        check("leader election", response.error_code, None)?;
        results.extend(response.replica_election_results);
    }
    Ok(results)
}
