//! Removes a broker from the voters of the metadata quorum, and adds it again, without losing the
//! majority.

use std::time::Duration;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::outage::{every, retry_while};
use millrace_cli_base::output::{self, Output};
use millrace_net::ErrorCode;
use millrace_net::messages::add_raft_voter::AddRaftVoterRequest;
use millrace_net::messages::describe_quorum::{ReplicaState, ResponsePartitionData};
use millrace_net::messages::remove_raft_voter::RemoveRaftVoterRequest;
use millrace_quorum::VOTERS_MAX;
use millrace_wire::Uuid;

use crate::placement::drained;

/// How long a reply from the controller may take. A broker holds the request while there is no controller.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a change of the voters is retried.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The planned removal of a voter.
#[derive(Debug)]
pub(super) struct Removal {
    voter: i32,
    /// The broker that is added as a voter first, because `voter` is the only one.
    successor: Option<ReplicaState>,
}

/// Plans to remove a broker's vote. Returns `None` if it has none, and an error if no majority would be left.
pub(super) fn plan_removal(cluster: &mut Cluster, voter: i32) -> Result<Option<Removal>, CliError> {
    let Some(quorum) = quorum(cluster)? else { return Ok(None) };
    let Some(leaving) = quorum.current_voters.iter().find(|node| node.replica_id == voter) else {
        return Ok(None);
    };

    let brokers = cluster.bootstrap.describe_cluster()?.brokers;
    // This returns `None` for a node that is not a registered broker.
    let is_fenced =
        |id| brokers.iter().find(|broker| broker.broker_id == id).map(|broker| broker.is_fenced);
    let others: Vec<_> = quorum
        .current_voters
        .iter()
        .map(|node| node.replica_id)
        .filter(|id| *id != voter)
        .collect();

    // The only voter needs a successor: the running observer that has fetched most recently.
    if others.is_empty() {
        let running = quorum.observers.into_iter().filter(|observer| {
            observer.replica_id != voter && is_fenced(observer.replica_id) == Some(false)
        });
        let successor =
            running.max_by_key(|observer| observer.last_fetch_timestamp).ok_or_else(|| {
                CliError::refused(format!(
                    "broker {voter} is the only voter, and no other broker is running"
                ))
            })?;
        return Ok(Some(Removal { voter, successor: Some(successor) }));
    }

    if leaving.replica_directory_id == Uuid::ZERO {
        // The voters are fixed by controller.quorum.voters.
        return Ok(None);
    }

    let down: Vec<_> = others.iter().filter(|id| is_fenced(**id) == Some(true)).collect();
    if down.len() * 2 >= others.len() {
        let message = format!(
            "without broker {voter}, too few voters would be running to elect a controller"
        );
        return Err(CliError::refused(message)
            .hint(format!("start or remove these voters first: {down:?}")));
    }
    Ok(Some(Removal { voter, successor: None }))
}

impl Removal {
    /// Shows the change, and makes it if `execute` is set.
    pub(super) fn show_or_apply(
        &self,
        common: &Common,
        cluster: &mut Cluster,
        execute: bool,
    ) -> Result<(), CliError> {
        let is_removed = execute && self.apply(cluster)?;
        // If the vote could not be removed, `apply` has printed a warning.
        if common.output().is_json() || execute && !is_removed {
            return Ok(());
        }

        let verb = if execute { "is no longer a voter" } else { "will no longer be a voter" };
        output::line(&format!("broker {} {verb} in the metadata quorum", self.voter))
    }

    /// Makes the change. Returns false if the cluster's voters cannot be handed to a broker.
    pub(super) fn apply(&self, cluster: &mut Cluster) -> Result<bool, CliError> {
        if let Some(successor) = &self.successor
            && !add(cluster, successor)?
        {
            output::warn(&format!(
                "broker {} stays the only controller and must keep running",
                self.voter
            ));
            return Ok(false);
        }

        retry(cluster, self.voter, |cluster, quorum| {
            let voter = quorum.current_voters.iter().find(|node| node.replica_id == self.voter);
            // An earlier attempt may have succeeded already. Code 0 means no error.
            let Some(voter) = voter else { return Ok(0) };
            let request = RemoveRaftVoterRequest {
                cluster_id: None,
                voter_id: self.voter,
                voter_directory_id: voter.replica_directory_id,
            };
            Ok(cluster.bootstrap.call(&request)?.error_code)
        })?;
        Ok(true)
    }
}

/// Makes a drained broker a voter again if the number of voters is even.
pub(super) fn restore(cluster: &mut Cluster, broker: i32) -> Result<(), CliError> {
    let Some(quorum) = quorum(cluster)? else { return Ok(()) };
    let count = quorum.current_voters.len();
    let candidates = quorum.observers.iter().filter(|observer| observer.replica_id == broker);
    match candidates.max_by_key(|observer| observer.last_fetch_timestamp) {
        Some(observer) if count.is_multiple_of(2) && count < VOTERS_MAX => {
            add(cluster, observer).map(drop)
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns a running broker that is not drained and can vote, if two voters remain without `leaving`.
pub(super) fn plan_third(cluster: &mut Cluster, leaving: Option<i32>) -> Option<ReplicaState> {
    let quorum = quorum(cluster).ok()??;
    let drained = drained::read(cluster).ok()?;
    let brokers = cluster.bootstrap.describe_cluster().ok()?.brokers;
    let running = brokers.iter().filter(|broker| !broker.is_fenced).map(|broker| broker.broker_id);
    let eligible: Vec<_> = running.filter(|id| !drained.contains(id)).collect();
    choose_third(quorum, &eligible, leaving)
}

/// Returns the `eligible` observer that has fetched most recently, if exactly two voters remain
/// without `leaving`.
fn choose_third(
    quorum: ResponsePartitionData,
    eligible: &[i32],
    leaving: Option<i32>,
) -> Option<ReplicaState> {
    let stays = |node: &ReplicaState| {
        Some(node.replica_id) != leaving && eligible.contains(&node.replica_id)
    };
    let mut voters = quorum.current_voters;
    voters.retain(|voter| Some(voter.replica_id) != leaving);

    // A broker may be added only if a voter is an eligible broker too, and has a directory id. The
    // voters that controller.quorum.voters fixes have none.
    let accepts_brokers =
        voters.iter().any(|voter| stays(voter) && voter.replica_directory_id != Uuid::ZERO);
    if voters.len() != 2 || !accepts_brokers {
        return None;
    }
    let candidates = quorum.observers.into_iter().filter(|observer| {
        stays(observer) && voters.iter().all(|voter| voter.replica_id != observer.replica_id)
    });
    candidates.max_by_key(|observer| observer.last_fetch_timestamp)
}

/// Adds the third voter. A failure is only a warning, because the replicas have moved.
pub(super) fn add_third(
    output: Output,
    cluster: &mut Cluster,
    third: &ReplicaState,
) -> Result<(), CliError> {
    let id = third.replica_id;
    match add(cluster, third) {
        Ok(true) => output.note(&format!("broker {id} is now a voter in the metadata quorum"))?,
        Ok(false) => {}
        Err(error) => output::warn(&format!("only two nodes vote: {}", error.message())),
    }
    Ok(())
}

/// Adds a broker as a voter. Returns false if only controllers may vote in this cluster.
fn add(cluster: &mut Cluster, observer: &ReplicaState) -> Result<bool, CliError> {
    let request = AddRaftVoterRequest {
        cluster_id: None,
        timeout_ms: 10_000,
        voter_id: observer.replica_id,
        voter_directory_id: observer.replica_directory_id,
        ..AddRaftVoterRequest::default()
    };

    let added = retry(cluster, observer.replica_id, |cluster, quorum| {
        let is_voter =
            quorum.current_voters.iter().any(|voter| voter.replica_id == request.voter_id);
        // An earlier attempt may have succeeded already. Code 0 means no error.
        Ok(if is_voter { 0 } else { cluster.bootstrap.call(&request)?.error_code })
    });
    match added {
        Err(error)
            if matches!(
                error.code,
                Some(ErrorCode::UnsupportedVersion | ErrorCode::InvalidRequest)
            ) =>
        {
            Ok(false)
        }
        other => other.map(|()| true),
    }
}

/// Repeats a change, which returns an error code, while another change or an election is in progress.
fn retry(
    cluster: &mut Cluster,
    broker: i32,
    change: impl Fn(&mut Cluster, &ResponsePartitionData) -> Result<i16, CliError>,
) -> Result<(), CliError> {
    let transient = [
        ErrorCode::RequestTimedOut,
        ErrorCode::NotLeaderOrFollower,
        ErrorCode::NotController,
        // A leader that removes its own vote resigns, and the request is repeated at its successor.
        ErrorCode::VoterNotFound,
        // The node has requested its vote at the same time.
        ErrorCode::DuplicateVoter,
    ];

    let attempt = || match quorum(cluster)? {
        Some(quorum) if quorum.error_code == 0 => change(cluster, &quorum),
        // There is no controller at the moment.
        Some(_) | None => Ok(ErrorCode::RequestTimedOut.code()),
    };
    let code = retry_while(
        every(RETRY_PAUSE, CHANGE_TIMEOUT),
        attempt,
        |result| matches!(result, Ok(code) if transient.map(ErrorCode::code).contains(code)),
    )?;
    check(format_args!("voter change for broker {broker}"), code, None)
}

/// Returns the state of the quorum. Fails quickly if there is no controller.
fn quorum(cluster: &mut Cluster) -> Result<Option<ResponsePartitionData>, CliError> {
    cluster.bootstrap.set_timeout(CONTROLLER_TIMEOUT)?;
    let quorum = cluster.bootstrap.describe_quorum();
    if cluster.bootstrap.is_lost() {
        return Err(CliError::refused("the cluster has no active controller").hint(
            "start a majority of the voters; if they are permanently lost, see `millrace \
             cluster recover --help`",
        ));
    }

    cluster.bootstrap.set_timeout(Duration::from_mins(1))?;
    Ok(quorum?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_remaining_voters_get_an_eligible_third() {
        let node = |replica_id: i32| ReplicaState {
            replica_id,
            replica_directory_id: Uuid(7),
            ..ReplicaState::default()
        };
        let third = |voters: &[i32], eligible: &[i32], leaving: Option<i32>| {
            let quorum = ResponsePartitionData {
                current_voters: voters.iter().copied().map(node).collect(),
                observers: vec![node(4)],
                ..ResponsePartitionData::default()
            };
            choose_third(quorum, eligible, leaving).map(|chosen| chosen.replica_id)
        };

        assert_eq!(third(&[1, 3], &[1, 3, 4], None), Some(4));
        assert_eq!(third(&[1, 2, 3], &[1, 3, 4], Some(2)), Some(4));
        assert_eq!(third(&[1, 2, 3], &[1, 2, 3, 4], None), None);
        assert_eq!(third(&[1, 3], &[1, 3, 4], Some(4)), None);
        assert_eq!(third(&[1, 3], &[1, 3], None), None);
        assert_eq!(third(&[1, 3], &[4], None), None);
    }
}
