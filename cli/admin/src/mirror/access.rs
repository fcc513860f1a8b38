//! Checks that a source offers the APIs and grants the permissions that a mirror needs.

use std::collections::BTreeSet;

use millrace_cli_base::error::CliError;
use millrace_cli_base::output;
use millrace_client::Client;
use millrace_mirror::visibility::{self, HIDDEN_GROUPS, OFFSETS_TOPIC, PROBE};
use millrace_mirror::{Settings, literal_names};
use millrace_net::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::list_groups::ListGroupsRequest;
use millrace_net::messages::list_offsets::ListOffsetsRequest;
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use millrace_net::messages::offset_fetch::OffsetFetchRequest;
use millrace_net::{ErrorCode, Request};
use millrace_replication::ResourceType;

/// The last version of Fetch that names topics.
const FETCH_VERSION: i16 = 12;
/// The last version of OffsetFetch for a single group.
const OFFSET_FETCH_VERSION: i16 = 7;
/// The most topics in one request.
const TOPICS_MAX: usize = 200;

/// Fails if the mirror could not copy `topics` or a named group, and warns of what it cannot see.
/// One broker is enough, because it checks permissions before it checks leadership.
pub(super) fn check(
    client: &mut Client,
    settings: &Settings,
    topics: &BTreeSet<String>,
) -> Result<(), CliError> {
    require::<FetchRequest>(client)?;
    require::<ListOffsetsRequest>(client)?;
    require::<DescribeConfigsRequest>(client)?;
    require::<ListGroupsRequest>(client)?;
    require::<OffsetFetchRequest>(client)?;

    let mut lacking = Vec::new();
    for chunk in topics.iter().cloned().collect::<Vec<_>>().chunks(TOPICS_MAX) {
        lacking.extend(lacking_read(client, chunk)?);
        lacking.extend(lacking_describe_configs(client, chunk)?);
    }
    for group in literal_names(&settings.groups) {
        if is_group_hidden(client, &group)? {
            lacking.push(format!("Describe on group {group}"));
        }
    }
    if !lacking.is_empty() {
        let message = format!("at the source, the mirror's user lacks {}", lacking.join(", "));
        return Err(CliError::refused(message)
            .hint("grant that there, or change --topics, --exclude or --groups"));
    }

    warn_of_hidden(client, settings)
}

fn require<R: Request>(client: &Client) -> Result<(), CliError> {
    if client.supports::<R>() {
        return Ok(());
    }
    Err(CliError::refused(format!(
        "the source does not support {}, which a mirror needs",
        R::KEY.name()
    )))
}

/// Describes the missing Read permission of each topic that the user may not fetch.
fn lacking_read(client: &mut Client, names: &[String]) -> Result<Vec<String>, CliError> {
    let topics = names.iter().map(|name| FetchTopic {
        topic: name.clone(),
        // No record is needed, so the offset is out of range.
        partitions: vec![FetchPartition { fetch_offset: i64::MAX, ..Default::default() }],
        ..Default::default()
    });
    let request = FetchRequest { topics: topics.collect(), ..Default::default() };

    let responses = client.call_up_to(&request, FETCH_VERSION)?.responses;
    let denied = responses
        .iter()
        .filter(|topic| topic.partitions.iter().any(|partition| is_denied(partition.error_code)));
    Ok(denied.map(|topic| format!("Read on topic {}", topic.topic)).collect())
}

/// Describes the missing DescribeConfigs permission of each topic that has this problem.
fn lacking_describe_configs(
    client: &mut Client,
    names: &[String],
) -> Result<Vec<String>, CliError> {
    let resources = names.iter().map(|name| DescribeConfigsResource {
        resource_type: ResourceType::Topic.id(),
        resource_name: name.clone(),
        // Only the error code matters, so one setting is enough.
        configuration_keys: Some(vec!["cleanup.policy".to_owned()]),
    });
    let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };

    let results = client.call(&request)?.results;
    let denied = results.iter().filter(|result| is_denied(result.error_code));
    Ok(denied.map(|result| format!("DescribeConfigs on topic {}", result.resource_name)).collect())
}

fn is_denied(code: i16) -> bool {
    code == ErrorCode::TopicAuthorizationFailed.code()
}

fn is_group_hidden(client: &mut Client, group: &str) -> Result<bool, CliError> {
    let request =
        OffsetFetchRequest { group_id: group.to_owned(), topics: None, ..Default::default() };
    let response = client.call_up_to(&request, OFFSET_FETCH_VERSION)?;
    Ok(response.error_code == ErrorCode::GroupAuthorizationFailed.code())
}

/// Warns if the source's ACLs may hide groups or topics that the mirror's patterns would match.
fn warn_of_hidden(client: &mut Client, settings: &Settings) -> Result<(), CliError> {
    // Only a permission for all names covers the name `PROBE`.
    if settings.has_unnamed_groups() && is_group_hidden(client, PROBE)? {
        output::warn(HIDDEN_GROUPS);
    }

    let topic =
        |name: &str| MetadataRequestTopic { name: Some(name.to_owned()), ..Default::default() };
    let request = MetadataRequest {
        topics: Some(vec![topic(OFFSETS_TOPIC), topic(PROBE)]),
        allow_auto_topic_creation: false,
        ..Default::default()
    };
    let topics = client.call(&request)?.topics;
    topics
        .iter()
        .filter_map(|topic| visibility::hidden_topics(settings, topic))
        .for_each(output::warn);
    Ok(())
}
