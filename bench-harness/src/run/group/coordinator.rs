//! Finds a group's coordinator, and sends it the requests that need no membership.

use std::fmt;

use anyhow::Result;
use millrace_client::error_name;
use millrace_net::messages::delete_groups::DeleteGroupsRequest;
use millrace_net::messages::describe_groups::DescribeGroupsRequest;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;

use crate::run::broker::Broker;
use crate::run::shared::Shared;

/// An error code in a coordinator's response.
#[derive(Debug)]
pub(in crate::run) struct Rejected(pub(in crate::run) i16);

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&error_name(self.0))
    }
}

impl std::error::Error for Rejected {}

pub(in crate::run) fn check(code: i16) -> Result<()> {
    if code == 0 { Ok(()) } else { Err(Rejected(code).into()) }
}

/// Connects to the group's current coordinator.
pub(in crate::run) fn connect(shared: &Shared, group: &str) -> Result<Broker> {
    let request = FindCoordinatorRequest { key: group.to_owned(), ..Default::default() };
    let map = shared.leaders.map();
    // A broker that still leads a partition is more likely to respond than a former leader.
    let leader = map.leaders.first().map(|index| &map.brokers[*index]);
    let brokers: Vec<&str> = leader.into_iter().chain(&map.brokers).map(String::as_str).collect();

    let response = Broker::connect(&brokers.join(","), &shared.security)?.call(&request, 3)?;
    check(response.error_code)?;
    Broker::connect(&millrace_text::host_and_port(&response.host, response.port), &shared.security)
}

/// Returns whether the group is stable and has all consumers of the plan.
pub(in crate::run) fn is_complete(shared: &Shared, group: &str) -> Result<bool> {
    let request = DescribeGroupsRequest { groups: vec![group.to_owned()], ..Default::default() };
    let groups = connect(shared, group)?.call(&request, 5)?.groups;
    let consumers = shared.plan.consumers;
    Ok(groups.iter().any(|group| group.group_state == "Stable" && group.members.len() == consumers))
}

pub(in crate::run) fn delete(shared: &Shared, group: &str) -> Result<()> {
    let request = DeleteGroupsRequest { groups_names: vec![group.to_owned()] };
    connect(shared, group)?
        .call(&request, 2)?
        .results
        .iter()
        .try_for_each(|result| check(result.error_code))
}
