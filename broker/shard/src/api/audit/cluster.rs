//! Describes the requests that change leaders, replicas, features and the set of nodes.

use millrace_net::messages::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
};
use millrace_net::messages::alter_replica_log_dirs::{
    AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse,
};
use millrace_net::messages::elect_leaders::{ElectLeadersRequest, ElectLeadersResponse};
use millrace_net::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use millrace_net::messages::unregister_broker::{
    UnregisterBrokerRequest, UnregisterBrokerResponse,
};
use millrace_net::messages::unregister_controller::{
    UnregisterControllerRequest, UnregisterControllerResponse,
};
use millrace_net::messages::update_features::{UpdateFeaturesRequest, UpdateFeaturesResponse};

use super::changes::{Changes, Outcome, Outcomes, Subject, shortened, topic_name};

pub(super) fn elect_leaders(
    changes: &mut Changes,
    request: ElectLeadersRequest,
    response: Option<ElectLeadersResponse>,
) {
    const PREFERRED: i8 = 0;
    let kind = if request.election_type == PREFERRED { "a preferred" } else { "an unclean" };
    let outcome = Outcome::of(response.as_ref().map(|response| response.error_code));
    if outcome != Outcome::Done {
        return changes.add(outcome, Subject::Other, format_args!("run {kind} leader election"));
    }

    for topic in response.unwrap_or_default().replica_election_results {
        let name = topic_name(&topic.topic);
        for result in &topic.partition_result {
            let text = format_args!("elected {kind} leader for {name}-{}", result.partition_id);
            changes.add(Outcome::of(Some(result.error_code)), Subject::Topic(name), text);
        }
    }
}

pub(super) fn reassign(
    changes: &mut Changes,
    request: AlterPartitionReassignmentsRequest,
    response: Option<AlterPartitionReassignmentsResponse>,
) {
    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(response.responses.iter().flat_map(|topic| {
        let name = topic_name(&topic.name);
        let results = topic.partitions.iter();
        results.map(move |result| ((name, result.partition_index), result.error_code))
    }));
    let outcomes = outcomes.with_error(response.error_code);

    for topic in &request.topics {
        let name = topic_name(&topic.name);
        for partition in &topic.partitions {
            let index = partition.partition_index;
            let text = match &partition.replicas {
                Some(replicas) => format!("reassigned {name}-{index} to the brokers {replicas:?}"),
                None => format!("cancelled the reassignment of {name}-{index}"),
            };
            changes.add(outcomes.of(&(name, index)), Subject::Topic(name), format_args!("{text}"));
        }
    }
}

pub(super) fn move_replicas(
    changes: &mut Changes,
    request: AlterReplicaLogDirsRequest,
    response: Option<AlterReplicaLogDirsResponse>,
) {
    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(response.results.iter().flat_map(|topic| {
        let name = topic_name(&topic.topic_name);
        let results = topic.partitions.iter();
        results.map(move |result| ((name, result.partition_index), result.error_code))
    }));

    for dir in &request.dirs {
        let path = shortened(&dir.path);
        for topic in &dir.topics {
            let name = topic_name(&topic.name);
            for &index in &topic.partitions {
                let text = format_args!("assigned {name}-{index} to the log directory {path}");
                changes.add(outcomes.of(&(name, index)), Subject::Topic(name), text);
            }
        }
    }
}

pub(super) fn update_features(
    changes: &mut Changes,
    request: UpdateFeaturesRequest,
    response: Option<UpdateFeaturesResponse>,
) {
    if request.validate_only {
        return;
    }

    // The updates succeed or fail together.
    let outcome = Outcome::of(response.map(|response| response.error_code));
    for update in &request.feature_updates {
        let text =
            format_args!("set feature {} to level {}", update.feature, update.max_version_level);
        changes.add(outcome, Subject::Other, text);
    }
}

pub(super) fn unregister_broker(
    changes: &mut Changes,
    request: UnregisterBrokerRequest,
    response: Option<UnregisterBrokerResponse>,
) {
    let outcome = Outcome::of(response.map(|response| response.error_code));
    changes.add(outcome, Subject::Other, format_args!("unregistered broker {}", request.broker_id));
}

pub(super) fn unregister_controller(
    changes: &mut Changes,
    request: UnregisterControllerRequest,
    response: Option<UnregisterControllerResponse>,
) {
    let outcome = Outcome::of(response.map(|response| response.error_code));
    changes.add(
        outcome,
        Subject::Other,
        format_args!("unregistered controller {}", request.controller_id),
    );
}

pub(super) fn add_voter(
    changes: &mut Changes,
    request: AddRaftVoterRequest,
    response: Option<AddRaftVoterResponse>,
) {
    let outcome = Outcome::of(response.map(|response| response.error_code));
    // A joining node repeats its request, which times out until the node has caught up.
    if outcome != Outcome::Done && changes.has_client_id(&format!("broker-{}", request.voter_id)) {
        return;
    }
    changes.add(outcome, Subject::Other, format_args!("added voter {}", request.voter_id));
}

pub(super) fn remove_voter(
    changes: &mut Changes,
    request: RemoveRaftVoterRequest,
    response: Option<RemoveRaftVoterResponse>,
) {
    let outcome = Outcome::of(response.map(|response| response.error_code));
    changes.add(outcome, Subject::Other, format_args!("removed voter {}", request.voter_id));
}
