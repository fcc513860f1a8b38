//! IncrementalAlterConfigs and AlterConfigs: validates configuration changes and builds their
//! records.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_properties::split_list;

use super::features::{ELR_VERSION, MIN_ISR};
use super::names::check_topic_name;
use super::{Context, Decision, Mode, Refusal, RefusalKind, count_occurrences, mirror, tier};
use crate::config_key::{ConfigKey, ConfigKind, ConfigTables, UpdateMode, find_key};
use crate::image::{Image, Overrides};
use crate::record::{ConfigRecord, PartitionChangeRecord, Record};
use crate::types::{BrokerId, ConfigResource, ResourceType};

/// The maximum size of a stored value in bytes, which is the limit of a Kafka string.
const VALUE_BYTES_MAX: usize = 32_767;

/// The common prefix of the settings that Apache Kafka does not have.
pub const OWN_PREFIX: &str = "millrace.";

/// An operation of IncrementalAlterConfigs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlterOp {
    /// Sets the value.
    Set,
    /// Removes the override, which restores the default.
    Delete,
    /// Adds items to a list unless it already contains them.
    Append,
    /// Removes items from a list.
    Subtract,
}

impl AlterOp {
    /// The protocol id of [`AlterOp::Set`].
    pub const SET_ID: i8 = 0;
    /// The protocol id of [`AlterOp::Delete`].
    pub const DELETE_ID: i8 = 1;

    /// Returns the operation with this protocol id, if there is one.
    pub const fn from_id(id: i8) -> Option<Self> {
        match id {
            Self::SET_ID => Some(Self::Set),
            Self::DELETE_ID => Some(Self::Delete),
            2 => Some(Self::Append),
            3 => Some(Self::Subtract),
            _ => None,
        }
    }
}

/// A change to one configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterConfig {
    /// The configuration's name.
    pub name: String,
    /// The operation to apply.
    pub op: AlterOp,
    /// The operand. Every operation except [`AlterOp::Delete`] requires one.
    pub value: Option<String>,
}

/// The configuration changes for one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterResource {
    /// The resource to change.
    pub resource: ConfigResource,
    /// The changes, in any order. Each name may appear only once.
    pub changes: Vec<AlterConfig>,
}

/// Handles IncrementalAlterConfigs. Each resource succeeds or fails independently.
pub fn incremental_alter_configs(
    context: &Context<'_>,
    requests: &[AlterResource],
    mode: Mode,
) -> Decision<()> {
    let empty = Overrides::new();
    alter_each(context, requests, mode, |request| {
        let current = context.image.config(&request.resource).unwrap_or(&empty);
        plan_overrides(context, &request.resource, current, &request.changes)
            .map(|(_, records)| records)
    })
}

/// Handles AlterConfigs, which replaces all overrides of a resource: configurations that the
/// request omits revert to their defaults. Every change must be [`AlterOp::Set`].
pub fn alter_configs(
    context: &Context<'_>,
    requests: &[AlterResource],
    mode: Mode,
) -> Decision<()> {
    let empty = Overrides::new();
    alter_each(context, requests, mode, |request| {
        let current = context.image.config(&request.resource).unwrap_or(&empty);
        let mut changes = request.changes.clone();

        for name in replaceable_settings(request.resource.kind, current) {
            if changes.iter().all(|change| change.name != *name) {
                changes.push(AlterConfig { name: name.clone(), op: AlterOp::Delete, value: None });
            }
        }

        plan_overrides(context, &request.resource, current, &changes).map(|(_, records)| records)
    })
}

/// Returns the overrides that AlterConfigs deletes if it omits them.
///
/// A program that was written for Kafka cannot know Millrace's broker settings, among which the
/// cluster keeps state such as its drained nodes, so all of them survive. A topic keeps only what
/// the cluster or a mirror manages, because tools such as Terraform remove a setting by omitting it.
pub fn replaceable_settings(
    kind: ResourceType,
    current: &Overrides,
) -> impl Iterator<Item = &String> {
    let kept: &[&str] = if kind == ResourceType::Broker {
        &[OWN_PREFIX]
    } else {
        &[tier::MANAGED, crate::loss::SETTING, super::automatic_move::SETTING]
    };
    current.keys().filter(move |name| {
        !kept.iter().any(|prefix| name.starts_with(prefix))
            && mirror::check_change(current, name).is_ok()
    })
}

/// Validates each resource of a request, and collects the records that `plan` returns for it.
fn alter_each(
    context: &Context<'_>,
    requests: &[AlterResource],
    mode: Mode,
    plan: impl Fn(&AlterResource) -> Result<Vec<Record>, Refusal>,
) -> Decision<()> {
    let counts = count_occurrences(requests.iter().map(|request| &request.resource));
    let mut decision = Decision::with_capacity(requests.len());
    for request in requests {
        let response = if counts[&request.resource] > 1 {
            Err(invalid_request("Each resource must appear at most once."))
        } else {
            check_resource(context, &request.resource)
                .and_then(|()| check_min_isr(context.image, request))
                .and_then(|()| plan(request))
        };
        decision.responses.push(response.map(|records| decision.records.extend(records)));
    }

    let cleared = clear_eligible_leaders(context.image, &decision.records);
    decision.records.extend(cleared);
    decision.in_mode(mode)
}

/// Rejects a per-broker `min.insync.replicas` while ELR is enabled, because ELR is safe only if
/// all brokers use the same value. A single broker cannot disagree. Source: KAFKA-16540.
fn check_min_isr(image: &Image, request: &AlterResource) -> Result<(), Refusal> {
    let ConfigResource { kind, name } = &request.resource;
    let is_set =
        request.changes.iter().any(|change| change.name == MIN_ISR && change.op != AlterOp::Delete);
    let is_of_one_broker = *kind == ResourceType::Broker && !name.is_empty();
    if is_set
        && is_of_one_broker
        && image.feature_level(ELR_VERSION) > 0
        && image.brokers().count() > 1
    {
        return Err(invalid_config(
            "min.insync.replicas cannot be set for one broker while eligible leader replicas are enabled; \
             set it for all brokers or for a topic",
        ));
    }
    Ok(())
}

/// Clears the ELR of partitions that have a leader when their `min.insync.replicas` changes.
///
/// ELR members have all committed records only because nothing is committed while the ISR is below
/// the minimum. With a different minimum, records may be committed without them. Source: KIP-966,
/// whose ClearElr record also clears leaderless partitions that are waiting for an ELR member.
pub(super) fn clear_eligible_leaders(image: &Image, records: &[Record]) -> Vec<Record> {
    let is_min_isr = |record: &&ConfigRecord| record.name == MIN_ISR;
    let changed = records
        .iter()
        .filter_map(|record| if let Record::Config(config) = record { Some(config) } else { None });
    let changed: Vec<&ConfigRecord> = changed.filter(is_min_isr).collect();
    if changed.is_empty() || image.feature_level(ELR_VERSION) == 0 {
        return Vec::new();
    }

    let is_for_all = changed.iter().any(|record| record.resource_type != ResourceType::Topic.id());
    let topics: Vec<_> = if is_for_all {
        image.topics().collect()
    } else {
        let names: BTreeSet<_> = changed.iter().map(|record| &record.resource_name).collect_tree();
        names.into_iter().filter_map(|name| image.topic(name)).collect()
    };

    let mut changes = Vec::new();
    for topic in topics {
        for partition in topic.partitions() {
            if !partition.eligible_leader_replicas.is_empty() && partition.leader != BrokerId::NONE
            {
                let mut change = PartitionChangeRecord::none(topic.id, partition.index);
                change.eligible_leader_replicas = Some(Vec::new());
                changes.push(change.into());
            }
        }
    }
    changes
}

fn invalid_request(message: impl Into<String>) -> Refusal {
    Refusal::new(RefusalKind::InvalidRequest, message)
}

pub(super) fn invalid_config(message: impl Into<String>) -> Refusal {
    Refusal::new(RefusalKind::InvalidConfig, message)
}

fn check_resource(context: &Context<'_>, resource: &ConfigResource) -> Result<(), Refusal> {
    match resource.kind {
        ResourceType::Topic => {
            if resource.name.is_empty() {
                return Err(invalid_request("a topic configuration requires a topic name"));
            }
            check_topic_name(&resource.name)
                .map_err(|error| Refusal::new(RefusalKind::InvalidTopic, error.to_string()))?;

            if context.image.topic(&resource.name).is_none() {
                return Err(Refusal::new(
                    RefusalKind::UnknownTopicOrPartition,
                    format!("The topic '{}' does not exist.", resource.name),
                ));
            }
            Ok(())
        }
        // The empty name stands for the cluster-wide default.
        ResourceType::Broker if resource.name.is_empty() => Ok(()),
        ResourceType::Broker => {
            let id = resource.name.parse::<i32>().map_err(|_| {
                invalid_request(format!("Node id must be an integer, but it is: {}", resource.name))
            })?;

            let is_controller = context.image.controllers().any(|controller| controller.id.0 == id);
            if context.image.broker(BrokerId(id)).is_none() && !is_controller {
                return Err(Refusal::new(
                    RefusalKind::BrokerIdNotRegistered,
                    format!("no broker {id} is registered"),
                ));
            }
            Ok(())
        }
        ResourceType::Group if resource.name.is_empty() => {
            Err(invalid_request("Default group resources are not allowed."))
        }
        ResourceType::ClientMetrics if resource.name.is_empty() => {
            Err(invalid_request("Subscription name can't be empty"))
        }
        ResourceType::Group | ResourceType::ClientMetrics => Ok(()),
        ResourceType::BrokerLogger => Err(invalid_request(
            "log levels are set on each broker and are not stored in the metadata",
        )),
    }
}

/// Applies changes to the current overrides. Returns the new overrides and the records for the
/// changes.
///
/// A broker configuration produces a record even if its value is unchanged, because that is how an
/// operator makes a broker reload a file.
pub(super) fn plan_overrides(
    context: &Context<'_>,
    resource: &ConfigResource,
    current: &Overrides,
    changes: &[AlterConfig],
) -> Result<(Overrides, Vec<Record>), Refusal> {
    let tables = context.tables;
    let mut after = current.clone();
    let mut records = Vec::new();
    let mut names = BTreeSet::new();

    for change in changes {
        if !names.insert(&change.name) {
            return Err(invalid_request(format!(
                "configuration '{}' is given more than once",
                change.name
            )));
        }

        let key = find_key(table(tables, resource.kind), &change.name);
        let value = new_value(resource, current, change, key)?;
        // A broker setting is checked even if it is unchanged, because accepting the current value
        // of a stored secret would confirm a guess.
        let needs_record =
            current.get(&change.name) != value.as_ref() || resource.kind == ResourceType::Broker;
        if needs_record {
            mirror::check_change(current, &change.name)?;
        }

        match &value {
            Some(value) => after.insert(change.name.clone(), value.clone()),
            None => after.remove(&change.name),
        };
        if needs_record {
            records.push(Record::Config(ConfigRecord {
                resource_type: resource.kind.id(),
                resource_name: resource.name.clone(),
                name: change.name.clone(),
                value,
            }));
        }
    }

    check_combination(tables, resource, &after)?;
    if resource.kind == ResourceType::Topic {
        tier::check_topic(context, current, &after)?;
    }
    Ok((after, records))
}

fn table(tables: &ConfigTables, kind: ResourceType) -> &'static [ConfigKey] {
    match kind {
        ResourceType::Topic => tables.topic,
        ResourceType::Broker | ResourceType::BrokerLogger => tables.broker,
        ResourceType::Group => tables.group,
        ResourceType::ClientMetrics => tables.client_metrics,
    }
}

/// Returns the value after a change. `None` removes the override.
fn new_value(
    resource: &ConfigResource,
    current: &Overrides,
    change: &AlterConfig,
    key: Option<&ConfigKey>,
) -> Result<Option<String>, Refusal> {
    let name = &change.name;
    let value = match (change.op, &change.value) {
        (AlterOp::Delete, _) => return Ok(None),
        (_, None) => {
            return Err(invalid_request(format!("Null value not supported for : {name}")));
        }
        (AlterOp::Set, Some(value)) => value.clone(),
        (op @ (AlterOp::Append | AlterOp::Subtract), Some(value)) => {
            // Kafka does not know which client metrics configurations are lists.
            let has_lists = resource.kind != ResourceType::ClientMetrics;
            let Some(key) = key.filter(|key| has_lists && key.kind == ConfigKind::List) else {
                let op = if op == AlterOp::Append { "APPEND" } else { "SUBTRACT" };
                let message = format!("Can't {op} to key {name} because its type is not LIST.");
                return Err(invalid_config(message));
            };

            let before = current.get(name).map_or(key.default.unwrap_or(""), String::as_str);
            edit_list(op, before, value)
        }
    };

    if value.len() > VALUE_BYTES_MAX {
        return Err(invalid_config(format!(
            "the value of '{name}' has {} bytes, the limit is {VALUE_BYTES_MAX}",
            value.len()
        )));
    }
    check_value(resource, name, &value, key)?;
    Ok(Some(value))
}

/// Appends the items of `value` to the comma-separated list `before`, or subtracts them.
pub fn edit_list(op: AlterOp, before: &str, value: &str) -> String {
    let mut list: Vec<&str> = split_list(before);
    for item in split_list(value) {
        if op == AlterOp::Append {
            if !list.contains(&item) {
                list.push(item);
            }
        } else {
            list.retain(|kept| *kept != item);
        }
    }
    list.join(",")
}

/// Checks that a setting may be changed to `value`. `key` is `None` if `name` is unknown.
fn check_value(
    resource: &ConfigResource,
    name: &str,
    value: &str,
    key: Option<&ConfigKey>,
) -> Result<(), Refusal> {
    let kind = refusal_kind(resource.kind);
    let refuse = |message: String| Refusal::new(kind, message);
    let Some(key) = key else {
        // Unknown broker configurations are accepted: plugins and listener prefixes add their own.
        return match resource.kind {
            ResourceType::Broker | ResourceType::BrokerLogger => Ok(()),
            ResourceType::Topic => Err(refuse(format!("Unknown topic config name: {name}"))),
            ResourceType::Group => Err(refuse(format!("Unknown group config name: {name}"))),
            ResourceType::ClientMetrics => {
                Err(refuse(format!("Unknown client metrics configuration: {name}")))
            }
        };
    };

    if resource.kind == ResourceType::Broker {
        match key.update {
            UpdateMode::ReadOnly => {
                return Err(refuse(format!("Cannot update these configs dynamically: [{name}]")));
            }
            UpdateMode::PerBroker if name.starts_with("ssl.") => {
                return Err(refuse(format!(
                    "configuration '{name}' can only be updated per listener; use \
                     listener.name.NAME.{name}"
                )));
            }
            UpdateMode::PerBroker if resource.name.is_empty() => {
                return Err(refuse(format!(
                    "configuration '{name}' can only be updated per broker; specify a broker id"
                )));
            }
            UpdateMode::PerBroker | UpdateMode::ClusterWide => {}
        }
    }

    let Err(expected) = key.check(value) else { return Ok(()) };
    // For client metrics, a value out of range is INVALID_REQUEST and a non-number is
    // INVALID_CONFIG.
    let is_metrics = resource.kind == ResourceType::ClientMetrics;
    Err(match value.trim().parse::<i32>() {
        Ok(ms) if is_metrics && name == "interval.ms" => refuse(format!(
            "Invalid value {ms} for interval.ms, interval must be between 100 and 3600000 (1 hour)"
        )),
        Err(_) if is_metrics && key.kind == ConfigKind::Int => {
            invalid_config(key.complaint(value, &expected))
        }
        Ok(_) | Err(_) => refuse(key.complaint(value, &expected)),
    })
}

/// Returns Kafka's error for an invalid value: INVALID_REQUEST for brokers and client metrics,
/// otherwise INVALID_CONFIG.
const fn refusal_kind(kind: ResourceType) -> RefusalKind {
    match kind {
        ResourceType::Broker | ResourceType::BrokerLogger | ResourceType::ClientMetrics => {
            RefusalKind::InvalidRequest
        }
        ResourceType::Topic | ResourceType::Group => RefusalKind::InvalidConfig,
    }
}

/// Checks the constraints that involve several configurations of a topic.
fn check_combination(
    tables: &ConfigTables,
    resource: &ConfigResource,
    after: &Overrides,
) -> Result<(), Refusal> {
    if resource.kind != ResourceType::Topic {
        return Ok(());
    }

    let number = |name: &str| -> Option<i64> {
        let default = find_key(tables.topic, name)?.default;
        after.get(name).map(String::as_str).or(default)?.trim().parse().ok()
    };
    let min = number("min.compaction.lag.ms");
    let max = number("max.compaction.lag.ms");
    if let (Some(min), Some(max)) = (min, max)
        && min > max
    {
        return Err(invalid_config(format!(
            "min.compaction.lag.ms {min} must not exceed max.compaction.lag.ms {max}"
        )));
    }
    Ok(())
}
