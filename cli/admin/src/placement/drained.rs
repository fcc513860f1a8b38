//! The cluster's list of drained brokers, `millrace.drained.nodes`. The controller adds no replicas to them.

use std::collections::BTreeSet;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::output;
use millrace_client::Client;
use millrace_collections::CollectTree as _;
use millrace_net::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use millrace_replication::ResourceType;

use super::plan::Host;

const SETTING: &str = "millrace.drained.nodes";

/// Changes the list and returns it as it was. A failure is only a warning: an older controller does not know the
/// setting, and does not add replicas either.
pub(crate) fn update(
    cluster: &mut Cluster,
    change: impl FnOnce(&mut BTreeSet<i32>),
) -> BTreeSet<i32> {
    let before = read(cluster).unwrap_or_default();
    let mut after = before.clone();
    change(&mut after);

    if after != before
        && let Err(error) = write(cluster, &after)
    {
        output::warn(&format!("{SETTING} was not updated: {}", error.message()));
    }
    before
}

/// Makes a plan treat the drained hosts as down, so that they get no new replicas.
pub(crate) fn exclude(cluster: &mut Cluster, hosts: &mut [Host]) {
    let drained = read(cluster).unwrap_or_default();
    for host in hosts {
        host.is_up &= !drained.contains(&host.id);
    }
}

/// Returns the ids of the brokers that the cluster-wide setting marks as drained.
pub(crate) fn read(cluster: &mut Cluster) -> Result<BTreeSet<i32>, CliError> {
    let resource = DescribeConfigsResource {
        resource_type: ResourceType::Broker.id(),
        resource_name: String::new(),
        configuration_keys: Some(vec![SETTING.to_owned()]),
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let configs =
        cluster.bootstrap.call(&request)?.results.into_iter().flat_map(|result| result.configs);

    let value = configs
        .filter(|config| config.name == SETTING)
        .find_map(|config| config.value)
        .unwrap_or_default();
    Ok(value.split(',').filter_map(|id| id.trim().parse().ok()).collect_tree())
}

fn write(cluster: &mut Cluster, ids: &BTreeSet<i32>) -> Result<(), CliError> {
    let ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
    set_list(&mut cluster.bootstrap, None, SETTING, &ids)
}

/// Sets a list setting of one broker or of the cluster. An empty list deletes the setting.
pub(crate) fn set_list(
    client: &mut Client,
    broker: Option<i32>,
    name: &str,
    list: &[String],
) -> Result<(), CliError> {
    const SET: i8 = 0;
    const DELETE: i8 = 1;
    let config = AlterableConfig {
        name: name.to_owned(),
        config_operation: if list.is_empty() { DELETE } else { SET },
        value: if list.is_empty() { None } else { Some(list.join(",")) },
    };
    let resource = AlterConfigsResource {
        resource_type: ResourceType::Broker.id(),
        resource_name: broker.map_or_default(|id| id.to_string()),
        configs: vec![config],
    };
    let request =
        IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };

    let subject = broker.map_or_else(|| "the cluster".to_owned(), |id| format!("broker {id}"));
    let responses = client.call(&request)?.responses;
    responses.iter().try_for_each(|response| {
        check(&subject, response.error_code, response.error_message.as_deref())
    })
}
