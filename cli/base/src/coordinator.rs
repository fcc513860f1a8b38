//! Finds the coordinator of a group.

use millrace_net::ErrorCode;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;

use crate::cluster::Cluster;
use crate::error::{CliError, check};

/// Returns the node that coordinates a group. While the offsets topic is being created, the broker
/// delays each response briefly and then reports that there is no coordinator.
pub fn coordinator(cluster: &mut Cluster, group: &str) -> Result<i32, CliError> {
    const ATTEMPTS: usize = 20;
    for _ in 1..ATTEMPTS {
        match find_coordinator(cluster, group) {
            Err(error) if error.code == Some(ErrorCode::CoordinatorNotAvailable) => {}
            result => return result,
        }
    }
    find_coordinator(cluster, group)
}

fn find_coordinator(cluster: &mut Cluster, group: &str) -> Result<i32, CliError> {
    // This reconnects if necessary, and loads the address of the node that is returned.
    cluster.metadata(Some(&[]))?;
    let request = FindCoordinatorRequest {
        key: group.to_owned(),
        coordinator_keys: vec![group.to_owned()],
        ..FindCoordinatorRequest::default()
    };
    let response = cluster.bootstrap.call(&request)?;

    let subject = format_args!("coordinator of group {group}");
    // From version 4 on, the results are in an array.
    if let Some(coordinator) = response.coordinators.first() {
        check(subject, coordinator.error_code, coordinator.error_message.as_deref())?;
        return Ok(coordinator.node_id);
    }
    check(subject, response.error_code, response.error_message.as_deref())?;
    Ok(response.node_id)
}
