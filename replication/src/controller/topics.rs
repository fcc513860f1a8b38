//! CreateTopics and DeleteTopics.

use std::collections::{BTreeMap, BTreeSet};

use millrace_wire::{CLUSTER_METADATA_TOPIC, Uuid};

use super::configs::{AlterConfig, AlterOp, plan_overrides};
use super::directories::choose_directories;
use super::names::{check_topic_name, collision_key};
use super::partitions::partition_records;
use super::placement::{Placement, place};
use super::{
    Context, Decision, Meter, Mode, RECORDS_PER_REQUEST_MAX, Refusal, RefusalKind,
    check_mutation_quota, count_occurrences,
};
use crate::image::Image;
use crate::placement::Placer;
use crate::record::{Record, RemoveTopicRecord, TopicRecord};
use crate::types::{BrokerId, ConfigResource};

/// A topic to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTopic {
    /// The topic's name.
    pub name: String,
    /// The random id that the topic gets if it is created. The caller generates it.
    pub id: Uuid,
    /// The partition count, or -1 for the default. It must be -1 if `assignments` is given.
    pub partitions: i32,
    /// The replication factor, or -1 for the default. It must be -1 if `assignments` is given.
    pub replication_factor: i16,
    /// The replicas of each partition, if the client assigns them manually.
    pub assignments: Vec<(i32, Vec<BrokerId>)>,
    /// The configuration overrides by name. A value of `None` is rejected.
    pub configs: Vec<(String, Option<String>)>,
}

/// A topic that was created, or that would be created if the request were not `validate_only`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedTopic {
    /// The topic's name.
    pub name: String,
    /// The topic's id.
    pub id: Uuid,
    /// The number of partitions.
    pub partitions: i32,
    /// The number of replicas of each partition.
    pub replication_factor: i16,
    /// The configuration overrides as they were stored.
    pub configs: BTreeMap<String, String>,
}

/// Handles CreateTopics.
///
/// Each topic succeeds or fails independently. If a name appears twice, both entries are rejected.
pub fn create_topics(
    context: &Context<'_>,
    topics: &[NewTopic],
    mode: Mode,
    meter: Meter<'_>,
) -> Decision<CreatedTopic> {
    let counts = count_occurrences(topics.iter().map(|topic| topic.name.as_str()));
    // The topics of this request, by their collision keys.
    let mut taken: BTreeMap<String, String> = BTreeMap::new();
    let mut decision = Decision::with_capacity(topics.len());
    let mut placer = context.placer();

    for topic in topics {
        let response = if counts[topic.name.as_str()] > 1 {
            Err(Refusal::new(RefusalKind::InvalidRequest, "Duplicate topic name."))
        } else {
            create_topic(context, &mut placer, topic, &taken, decision.records.len(), &mut *meter)
        };
        decision.responses.push(response.map(|(created, records)| {
            taken.insert(collision_key(&created.name), created.name.clone());
            decision.records.extend(records);
            created
        }));
    }

    choose_directories(context.image, context.full_dirs, &mut decision.records);
    decision.in_mode(mode)
}

/// Plans one topic. The earlier topics of the request have the names in `taken`, by collision key,
/// and have produced `records_before` records.
fn create_topic(
    context: &Context<'_>,
    placer: &mut Placer,
    topic: &NewTopic,
    taken: &BTreeMap<String, String>,
    records_before: usize,
    meter: Meter<'_>,
) -> Result<(CreatedTopic, Vec<Record>), Refusal> {
    check_name(context.image, &topic.name, taken)?;
    let (overrides, config_records) = new_topic_configs(context, topic)?;
    let placement = if topic.assignments.is_empty() {
        default_placement(context, placer, topic)?
    } else {
        manual_placement(context.image, topic)?
    };

    let record_count = 1 + config_records.len() + placement.len();
    if records_before + record_count > RECORDS_PER_REQUEST_MAX {
        return Err(Refusal::new(
            RefusalKind::PolicyViolation,
            "Excessively large number of partitions per request.",
        ));
    }
    check_mutation_quota(meter, placement.len())?;

    let created = CreatedTopic {
        name: topic.name.clone(),
        id: topic.id,
        // The record limit and the number of brokers keep both counts in range.
        partitions: i32::try_from(placement.len()).unwrap_or(i32::MAX),
        replication_factor: i16::try_from(placement[0].len()).unwrap_or(i16::MAX),
        configs: overrides,
    };
    let mut records =
        vec![Record::Topic(TopicRecord { name: topic.name.clone(), topic_id: topic.id })];
    records.extend(config_records);
    records.extend(partition_records(context.image, topic.id, 0, placement));
    Ok((created, records))
}

/// Checks that a name is valid and free. `taken` has the request's earlier topics by collision key.
fn check_name(image: &Image, name: &str, taken: &BTreeMap<String, String>) -> Result<(), Refusal> {
    check_topic_name(name)
        .map_err(|error| Refusal::new(RefusalKind::InvalidTopic, error.to_string()))?;
    if name == CLUSTER_METADATA_TOPIC {
        return Err(Refusal::new(
            RefusalKind::InvalidRequest,
            format!("{CLUSTER_METADATA_TOPIC} is the metadata log and cannot be created"),
        ));
    }
    if image.topic(name).is_some() {
        return Err(Refusal::new(
            RefusalKind::TopicAlreadyExists,
            // Scripts match this message of Kafka's, so it must not change.
            format!("Topic '{name}' already exists."),
        ));
    }

    let key = collision_key(name);
    match taken.get(&key).map(String::as_str).or_else(|| image.topic_with_collision_key(&key)) {
        Some(other) if name.contains(['.', '_']) => Err(Refusal::new(
            RefusalKind::InvalidTopic,
            format!("Topic '{name}' collides with existing topic: {other}"),
        )),
        Some(_) | None => Ok(()),
    }
}

/// Validates a new topic's settings, and returns its overrides and the records that store them.
fn new_topic_configs(
    context: &Context<'_>,
    topic: &NewTopic,
) -> Result<(BTreeMap<String, String>, Vec<Record>), Refusal> {
    let mut seen = BTreeSet::new();
    let mut changes = Vec::with_capacity(topic.configs.len());
    for (name, value) in &topic.configs {
        if !seen.insert(name) {
            return Err(Refusal::new(
                RefusalKind::InvalidRequest,
                format!("configuration '{name}' is given more than once"),
            ));
        }
        if value.is_none() {
            return Err(Refusal::new(
                RefusalKind::InvalidConfig,
                format!("Null value not supported for topic configs: {name}"),
            ));
        }
        changes.push(AlterConfig { name: name.clone(), op: AlterOp::Set, value: value.clone() });
    }

    let resource = ConfigResource::topic(&topic.name);
    plan_overrides(context, &resource, &BTreeMap::new(), &changes)
}

fn default_placement(
    context: &Context<'_>,
    placer: &mut Placer,
    topic: &NewTopic,
) -> Result<Placement, Refusal> {
    let replication_factor = match topic.replication_factor {
        -1 => context.replication_factor_default,
        given if given > 0 => given,
        _ => {
            return Err(Refusal::new(
                RefusalKind::InvalidReplicationFactor,
                "Replication factor must be larger than 0, or -1 to use the default value.",
            ));
        }
    };
    let partitions = match topic.partitions {
        -1 => context.partitions_default,
        given if given > 0 => given,
        _ => {
            return Err(Refusal::new(
                RefusalKind::InvalidPartitions,
                "Number of partitions was set to an invalid non-positive value.",
            ));
        }
    };

    // The configured default is validated to be positive, too.
    let partitions = usize::try_from(partitions).unwrap_or(0);
    place(context.image, placer, topic.id, partitions, replication_factor)
}

fn manual_placement(image: &Image, topic: &NewTopic) -> Result<Placement, Refusal> {
    if topic.replication_factor != -1 || topic.partitions != -1 {
        let is_factor = topic.replication_factor != -1;
        let field = if is_factor { "replication factor" } else { "numPartitions" };
        let message =
            format!("A manual partition assignment was specified, but {field} was not set to -1.");
        return Err(Refusal::new(RefusalKind::InvalidRequest, message));
    }

    let invalid = |message: String| Refusal::new(RefusalKind::InvalidReplicaAssignment, message);
    let mut by_index = BTreeMap::new();
    for (index, replicas) in &topic.assignments {
        if by_index.insert(*index, replicas.clone()).is_some() {
            return Err(invalid(format!(
                "Found multiple manual partition assignments for partition {index}"
            )));
        }
    }

    let consecutive = by_index.keys().zip(0..).all(|(index, expected)| *index == expected);
    if !consecutive {
        return Err(invalid(
            "partitions should be a consecutive 0-based integer sequence".to_owned(),
        ));
    }

    let placement: Placement = by_index.into_values().collect();
    super::partitions::check_manual(image, &placement, placement[0].len())?;
    Ok(placement)
}

/// A topic by name or by id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicRef {
    /// Identifies the topic by its name.
    Name(String),
    /// Identifies the topic by its id.
    Id(Uuid),
}

/// Handles DeleteTopics. Each result is the name and id of the deleted topic.
///
/// The caller must check `delete.topic.enable`, because that error code depends on the request
/// version.
pub fn delete_topics(
    image: &Image,
    topics: &[TopicRef],
    meter: Meter<'_>,
) -> Decision<(String, Uuid)> {
    let mut decision = Decision::with_capacity(topics.len());
    // As in Kafka, a topic that is listed twice, by name or by id, is rejected both times.
    let existing = topics.iter().filter_map(|topic| resolve(image, topic).ok());
    let counts = count_occurrences(existing.map(|(_, id)| id));

    for topic in topics {
        let response = resolve(image, topic).and_then(|(name, id)| {
            if counts.get(&id).is_some_and(|count| *count > 1) {
                return Err(Refusal::new(
                    RefusalKind::InvalidRequest,
                    "The provided topic name maps to an ID that was already supplied.",
                ));
            }
            let count = image.topic_by_id(id).map_or(0, |topic| topic.partition_count());
            check_mutation_quota(&mut *meter, count)?;
            Ok((name, id))
        });

        if let Ok((_, id)) = response {
            let record = RemoveTopicRecord { topic_id: id };
            decision.records.push(Record::RemoveTopic(record));
        }
        decision.responses.push(response);
    }
    decision
}

fn resolve(image: &Image, topic: &TopicRef) -> Result<(String, Uuid), Refusal> {
    let resolved = match topic {
        TopicRef::Name(name) => image.topic(name).ok_or_else(|| {
            Refusal::new(
                RefusalKind::UnknownTopicOrPartition,
                "This server does not host this topic-partition.",
            )
        }),
        TopicRef::Id(id) => image.topic_by_id(*id).ok_or_else(|| {
            Refusal::new(RefusalKind::UnknownTopicId, "This server does not host this topic ID.")
        }),
    }?;
    Ok((resolved.name.to_string(), resolved.id))
}
