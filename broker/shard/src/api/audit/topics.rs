//! Describes the requests that change topics, their records and their transactions.

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_net::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse,
};
use millrace_net::messages::create_topics::{CreateTopicsRequest, CreateTopicsResponse};
use millrace_net::messages::delete_records::{DeleteRecordsRequest, DeleteRecordsResponse};
use millrace_net::messages::delete_topics::{DeleteTopicsRequest, DeleteTopicsResponse};
use millrace_net::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use millrace_net::messages::write_txn_markers::{WriteTxnMarkersRequest, WriteTxnMarkersResponse};
use millrace_replication::ResourceType;

use super::changes::{Changes, Outcome, Outcomes, Subject, shortened, topic_name};
use super::settings::shown_value;

pub(super) fn create(
    changes: &mut Changes,
    request: CreateTopicsRequest,
    response: Option<CreateTopicsResponse>,
) {
    if request.validate_only {
        return;
    }

    let response = response.unwrap_or_default();
    let results: BTreeMap<_, _> =
        response.topics.iter().map(|result| (&result.name, result)).collect_tree();

    for topic in &request.topics {
        let name = &topic.name;
        let result = results.get(name);

        // Not every response has the counts, and a request may leave them to the defaults.
        let (partitions, factor) = match result {
            Some(result) if result.num_partitions > 0 => {
                (result.num_partitions, result.replication_factor)
            }
            _ => (topic.num_partitions, topic.replication_factor),
        };
        let counts = [("partitions", partitions), ("replication factor", factor.into())];
        let counts = counts
            .iter()
            .filter(|(_, count)| *count > 0)
            .map(|(label, count)| format!(", {label} {count}"));

        // If a setting is repeated, the last value wins.
        let settings: BTreeMap<_, _> = topic
            .configs
            .iter()
            .map(|config| (&config.name, config.value.as_deref()))
            .collect_tree();
        let settings = settings.into_iter().map(|(name, value)| {
            format!(", {name}={}", shown_value(ResourceType::Topic, name, value))
        });
        let details: String = counts.chain(settings).collect();

        let outcome = Outcome::of(result.map(|result| result.error_code));
        changes.add(outcome, Subject::Topic(name), format_args!("created topic {name}{details}"));
    }
}

pub(super) fn delete(
    changes: &mut Changes,
    request: DeleteTopicsRequest,
    response: Option<DeleteTopicsResponse>,
) {
    let mut add = |name: Option<String>, id, code| {
        let known = || changes.image.topic_by_id(id).map(|topic| topic.name.to_string());
        let name = name.or_else(known).unwrap_or_else(|| format!("{id}"));
        changes.add(Outcome::of(code), Subject::Topic(&name), format_args!("deleted topic {name}"));
    };

    if let Some(response) = response {
        for result in response.responses {
            add(result.name, result.topic_id, Some(result.error_code));
        }
        return;
    }

    // Without a response, any of the requested topics may have been deleted.
    for topic in request.topics {
        add(topic.name, topic.topic_id, None);
    }
    for name in request.topic_names {
        add(Some(name), millrace_wire::Uuid::ZERO, None);
    }
}

pub(super) fn create_partitions(
    changes: &mut Changes,
    request: CreatePartitionsRequest,
    response: Option<CreatePartitionsResponse>,
) {
    if request.validate_only {
        return;
    }

    let response = response.unwrap_or_default();
    let outcomes =
        Outcomes::new(response.results.iter().map(|result| (&result.name, result.error_code)));

    for topic in &request.topics {
        let text = format_args!("extended topic {} to {} partitions", topic.name, topic.count);
        changes.add(outcomes.of(&&topic.name), Subject::Topic(&topic.name), text);
    }
}

pub(super) fn delete_records(
    changes: &mut Changes,
    request: DeleteRecordsRequest,
    response: Option<DeleteRecordsResponse>,
) {
    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(response.topics.iter().flat_map(|topic| {
        let name = topic_name(&topic.name);
        let results = topic.partitions.iter();
        results.map(move |result| ((name, result.partition_index), result.error_code))
    }));

    for topic in &request.topics {
        let name = topic_name(&topic.name);
        for partition in &topic.partitions {
            let index = partition.partition_index;
            let end = match partition.offset {
                -1 => "the high watermark".to_owned(),
                offset => format!("offset {offset}"),
            };
            let text = format_args!("deleted the records of {name}-{index} below {end}");
            changes.add(outcomes.of(&(name, index)), Subject::Topic(name), text);
        }
    }
}

pub(super) fn write_markers(
    changes: &mut Changes,
    request: WriteTxnMarkersRequest,
    response: Option<WriteTxnMarkersResponse>,
) {
    let mut results = response.unwrap_or_default().markers.into_iter();
    for marker in &request.markers {
        let response = results.next().unwrap_or_default();
        let outcomes = Outcomes::new(response.topics.iter().flat_map(|topic| {
            let name = topic_name(&topic.name);
            let results = topic.partitions.iter();
            results.map(move |result| ((name, result.partition_index), result.error_code))
        }));

        let verb = if marker.transaction_result { "committed" } else { "aborted" };
        let id = marker.producer_id;
        for topic in &marker.topics {
            let name = topic_name(&topic.name);
            for &index in &topic.partition_indexes {
                let text =
                    format_args!("{verb} the transaction of producer {id} in {name}-{index}");
                changes.add(outcomes.of(&(name, index)), Subject::Topic(name), text);
            }
        }
    }
}

pub(super) fn fence_producers(
    changes: &mut Changes,
    request: InitProducerIdRequest,
    response: Option<InitProducerIdResponse>,
) {
    if let Some(id) = request.transactional_id.as_deref().map(shortened) {
        let outcome = Outcome::of(response.map(|response| response.error_code));
        let text = format_args!("fenced the producers of transactional id {id:?}");
        changes.add(outcome, Subject::Other, text);
    }
}
