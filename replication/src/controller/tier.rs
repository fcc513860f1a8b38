//! The tiered storage state in the metadata, and the controller's rules for it. Source: KIP-405,
//! KIP-950, KIP-1241.
//!
//! The controller keeps its state in configuration records, so the log stays readable for Kafka.

use millrace_properties::split_list;
use millrace_wire::{PartitionId, Uuid};

use super::configs::invalid_config;
use super::partition_plan::RECOVERING;
use super::{AlterResource, ClusterState, Context, Decision, Mode, Refusal, RefusalKind};
use crate::config_key::parse_bool;
use crate::image::{FeatureRange, Image, Overrides};
use crate::loss;
use crate::random::Random;
use crate::record::{ConfigRecord, PartitionChangeRecord, Record};
use crate::types::{ConfigResource, ResourceType};

/// The common prefix of the settings that the controller manages.
pub const MANAGED: &str = "millrace.tier.";
/// The cluster-wide setting with the id of the object store that the cluster uses.
pub const STORE_ID: &str = "millrace.tier.store.id";
/// The prefix of the cluster-wide settings that name deleted data, until the store has none of it.
pub const DELETED: &str = "millrace.tier.deleted.";
/// The cluster-wide setting that holds the [history](super::history).
pub(crate) const HISTORY: &str = "millrace.tier.history";
/// The cluster-wide setting with which the operator chooses the metadata over the newest backup.
pub const SUPERSEDED: &str = "millrace.tier.superseded.backup";
/// The cluster-wide setting that marks a rehearsal.
pub const REHEARSAL: &str = "millrace.tier.rehearsal";
/// The cluster-wide setting with the periods whose offset commits restores have discarded.
pub const DISCARDED_COMMITS: &str = "millrace.tier.discarded.commits";
/// The hidden topic setting that gets a new value whenever tiering is enabled. Data from before
/// tiering was disabled can therefore never be taken for current data.
const TIER_ID: &str = "millrace.tier.id";
/// The topic setting that enables tiering.
pub const ENABLE: &str = "remote.storage.enable";
/// The topic setting that makes the tier read-only.
pub const COPY_DISABLE: &str = "remote.log.copy.disable";

/// The topic settings whose defaults matter to the validation of a tiered topic.
pub const VALIDATED: [&str; 7] = [
    "cleanup.policy",
    "retention.bytes",
    "local.retention.bytes",
    "remote.copy.lag.bytes",
    "retention.ms",
    "local.retention.ms",
    "remote.copy.lag.ms",
];

/// Returns the feature that a broker registers if it has an object store. It is never finalized.
pub fn feature() -> FeatureRange {
    FeatureRange {
        name: "millrace.tier".to_owned(),
        min_supported_version: 0,
        max_supported_version: 1,
    }
}

/// Returns the feature of a broker that knows provisional remote segments. It is never finalized.
pub fn provisional_feature() -> FeatureRange {
    FeatureRange { name: "millrace.tier.provisional".to_owned(), ..feature() }
}

/// Returns the feature of a broker that reads compressed remote segments. It is never finalized.
pub fn compression_feature() -> FeatureRange {
    FeatureRange { name: "millrace.tier.compression".to_owned(), ..feature() }
}

/// Returns the id of the cluster's object store, once the controller has initialized it.
pub fn store_id(image: &Image) -> Option<Uuid> {
    image.cluster_config()?.get(STORE_ID)?.parse().ok()
}

/// Returns the id of a topic's tier, if Millrace tiers the topic.
pub fn tier_id(image: &Image, topic: &str) -> Option<u64> {
    let overrides = image.topic_config(topic).filter(|overrides| is_set(overrides, ENABLE))?;
    u64::from_str_radix(overrides.get(TIER_ID)?, 16).ok()
}

/// Returns the name of a tiered topic, if there is one.
pub fn any_tiered_topic(image: &Image) -> Option<&str> {
    image.topics().map(|topic| &*topic.name).find(|name| tier_id(image, name).is_some())
}

/// Returns whether a boolean override is true.
pub fn is_set(overrides: &Overrides, name: &str) -> bool {
    overrides.get(name).and_then(|value| parse_bool(value.trim())).unwrap_or(false)
}

/// Data that must be removed from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deletion {
    /// The topic that the data belongs to.
    pub topic: Uuid,
    /// The tier that was disabled, or `None` if the topic was deleted.
    pub tier: Option<u64>,
}

impl Deletion {
    /// Returns the cluster-wide setting that records this deletion.
    pub fn setting(self) -> String {
        let tier = self.tier.map_or_default(|id| format!(".{id:016x}"));
        format!("{DELETED}{}{tier}", self.topic)
    }

    /// Returns the recorded deletions. A setting that names data in use is ignored.
    pub fn all(image: &Image) -> impl Iterator<Item = Self> {
        let names = image.cluster_config().into_iter().flat_map(Overrides::keys);
        names.filter_map(|name| {
            // The prefix is followed by a topic id, and optionally a dot and a hexadecimal tier id.
            let mut parts = name.strip_prefix(DELETED)?.split('.');
            let topic = parts.next()?.parse().ok()?;
            let tier = parts.next().map(|id| u64::from_str_radix(id, 16)).transpose().ok()?;
            let is_used = image
                .topic_by_id(topic)
                .is_some_and(|topic| tier.is_none() || tier == tier_id(image, &topic.name));
            (!is_used).then_some(Self { topic, tier })
        })
    }
}

/// Adds to a decision the records that give new tiers their ids and that mark deleted data.
pub fn annotate(image: &Image, records: &mut Vec<Record>, random: &mut Random) {
    let set = |resource: ConfigResource, name: String, value| {
        let resource_type = resource.kind.id();
        let resource_name = resource.name;
        Record::Config(ConfigRecord { resource_type, resource_name, name, value })
    };

    // Only this function assigns tier ids.
    records.retain(|record| !matches!(record, Record::Config(config) if config.name == TIER_ID));
    let mut added = Vec::new();
    let mut deletions = Vec::new();
    for record in records.iter() {
        if let Record::RemoveTopic(removal) = record {
            deletions.push(Deletion { topic: removal.topic_id, tier: None });
        } else if let Record::Config(config) = record
            && config.name == ENABLE
            && config.resource_type == ResourceType::Topic.id()
        {
            let is_enabled = config.value.as_deref().and_then(parse_bool) == Some(true);
            let tier = tier_id(image, &config.resource_name);
            // The record does not switch tiering on or off.
            if is_enabled == tier.is_some() {
                continue;
            }

            let id = if is_enabled { Some(format!("{:016x}", random.u64())) } else { None };
            added.push(set(ConfigResource::topic(&config.resource_name), TIER_ID.to_owned(), id));
            if !is_enabled && let Some(topic) = image.topic(&config.resource_name) {
                deletions.push(Deletion { topic: topic.id, tier });
            }
        }
    }

    records.append(&mut added);
    if store_id(image).is_some() {
        let mark = |deletion: Deletion| {
            set(ConfigResource::cluster_default(), deletion.setting(), Some("true".to_owned()))
        };
        records.extend(deletions.into_iter().map(mark));
    }
}

/// Returns the records for a partition's change. In a cluster with a store, an unclean election
/// also marks a loss as suspected, so that the leader reads the store before it takes any record.
pub(super) fn with_suspected_loss(
    image: &Image,
    change: PartitionChangeRecord,
) -> impl Iterator<Item = Record> {
    suspected_loss(image, &change).into_iter().chain([Record::PartitionChange(change)])
}

fn suspected_loss(image: &Image, change: &PartitionChangeRecord) -> Option<Record> {
    store_id(image)?;
    let topic = image.topic_by_id(change.topic_id)?;
    let old = topic.partition(change.partition_id)?;

    // The change omits the state if the previous leader was still recovering.
    let is_recovering =
        change.leader_recovery_state == RECOVERING || old.leader_recovery_state == RECOVERING;
    let is_unclean = is_recovering && old.replicas.contains(&change.leader);
    is_unclean.then(|| loss::suspect(image, &topic.name, old.index))
}

/// Alters configurations with `alter`, but refuses to delete a read-only tier until every replica
/// has downloaded it. One that has not would make all others delete their copies once it leads.
///
/// A single broker reports nothing, and is not checked.
pub fn alter_checking_downloads(
    context: &Context<'_>,
    state: Option<&ClusterState>,
    requests: &[AlterResource],
    mode: Mode,
    alter: fn(&Context<'_>, &[AlterResource], Mode) -> Decision<()>,
) -> Decision<()> {
    let Some(state) = state.filter(|_| context.image.brokers().nth(1).is_some()) else {
        return alter(context, requests, mode);
    };

    let mut decision = alter(context, requests, Mode::Apply);
    for (request, response) in requests.iter().zip(&mut decision.responses) {
        let topic = &request.resource.name;
        if request.resource.kind == ResourceType::Topic
            && deletes_read_only_tier(context.image, topic, &decision.records)
            && let Err(refusal) = check_downloads(state, topic)
        {
            decision.records.retain(|record| setting_of(topic, record).is_none());
            *response = Err(refusal);
        }
    }
    decision.in_mode(mode)
}

/// Returns the record if it changes a setting of this topic.
fn setting_of<'a>(topic: &str, record: &'a Record) -> Option<&'a ConfigRecord> {
    let Record::Config(config) = record else { return None };
    (config.resource_type == ResourceType::Topic.id() && config.resource_name == topic)
        .then_some(config)
}

/// Whether `records` delete a tier that is or becomes read-only, unless they end that state.
fn deletes_read_only_tier(image: &Image, topic: &str, records: &[Record]) -> bool {
    let change = |name: &str| {
        let mut settings = records.iter().filter_map(|record| setting_of(topic, record));
        settings.find(|config| config.name == name)
    };
    let value = |config: &ConfigRecord| parse_bool(config.value.as_deref()?.trim());

    let was_read_only =
        image.topic_config(topic).is_some_and(|overrides| is_set(overrides, COPY_DISABLE));

    tier_id(image, topic).is_some()
        && change(ENABLE).is_some_and(|config| value(config) != Some(true))
        && change(COPY_DISABLE).and_then(value).unwrap_or(was_read_only)
}

fn check_downloads(state: &ClusterState, name: &str) -> Result<(), Refusal> {
    let Some(topic) = state.image().topic(name) else { return Ok(()) };
    for partition in topic.partitions() {
        let key = PartitionId::new(topic.id, partition.index);
        if let Some(broker) = partition.replicas.iter().find(|id| !state.has_downloaded(key, **id))
        {
            let message = format!(
                "Broker {broker} has not reported a complete local copy of {name}-{}. Run `millrace \
                 tier download` there and start it. To delete the tiered records instead, also set \
                 {COPY_DISABLE}=false.",
                partition.index
            );
            return Err(Refusal::new(RefusalKind::PolicyViolation, message));
        }
    }
    Ok(())
}

/// Rejects a broker that could neither serve nor follow the cluster's tiered topics.
pub(super) fn check_broker(image: &Image, features: &[FeatureRange]) -> Result<(), Refusal> {
    if let Some(topic) = any_tiered_topic(image)
        && !features.contains(&feature())
    {
        let message = format!("topic {topic} is tiered, so every broker needs millrace.tier.url");
        return Err(Refusal::new(RefusalKind::UnsupportedVersion, message));
    }
    Ok(())
}

/// Validates a change of a topic's overrides. Clients match Kafka's messages, so they are kept.
pub(super) fn check_topic(
    context: &Context<'_>,
    before: &Overrides,
    after: &Overrides,
) -> Result<(), Refusal> {
    if !is_set(after, ENABLE) {
        let has_tier = is_set(before, ENABLE) && before.contains_key(TIER_ID);
        if has_tier && !is_set(after, "remote.log.delete.on.disable") {
            return Err(invalid_config(
                "It is invalid to disable remote storage without deleting remote data. If \
                you want to keep the remote data and turn to read only, please set \
                `remote.storage.enable=true,remote.log.copy.disable=true`. If you want to disable \
                remote storage and delete all remote data, please set \
                `remote.storage.enable=false,remote.log.delete.on.disable=true`.",
            ));
        }
        return Ok(());
    }

    let (with_store, without_store): (Vec<_>, Vec<_>) =
        context.image.brokers().partition(|broker| broker.features.contains(&feature()));
    if !is_set(before, ENABLE) {
        if with_store.is_empty() {
            return Err(invalid_config(
                "Tiered Storage functionality is disabled in the broker. Topic cannot be \
                 configured with remote log storage.",
            ));
        }
        // A broker without endpoints has only reserved its id, and does not count.
        if let Some(broker) = without_store.iter().find(|broker| !broker.endpoints.is_empty()) {
            return Err(invalid_config(format!(
                "Tiered storage needs millrace.tier.url on every broker, but broker {} has none.",
                broker.id
            )));
        }
    }

    let effective = |name: &str| {
        let default =
            context.topic_defaults.iter().find(|(key, _)| *key == name).map(|(_, value)| value);
        after.get(name).or(default).map_or("", String::as_str)
    };
    if split_list(effective("cleanup.policy")).contains(&"compact") {
        return Err(invalid_config(
            "Remote log storage only supports topics with cleanup.policy=delete or \
             cleanup.policy being an empty list.",
        ));
    }

    let is_read_only = is_set(after, COPY_DISABLE);
    let limit =
        |name| Limit { name, value: effective(name).trim().parse().unwrap_or(Limit::UNLIMITED) };
    check_limits(
        limit("retention.bytes"),
        limit("local.retention.bytes"),
        limit("remote.copy.lag.bytes"),
        is_read_only,
    )?;
    check_limits(
        limit("retention.ms"),
        limit("local.retention.ms"),
        limit("remote.copy.lag.ms"),
        is_read_only,
    )
}

/// A size or time setting with its effective value.
struct Limit {
    name: &'static str,
    value: i64,
}

impl Limit {
    const UNLIMITED: i64 = -1;
    /// The local retention that stands for the total retention.
    const SAME_AS_TOTAL: i64 = -2;
}

/// Checks that the copy lag is within local retention, and local retention within total retention.
fn check_limits(total: Limit, local: Limit, lag: Limit, is_read_only: bool) -> Result<(), Refusal> {
    let Limit { name: total_name, value: total } = total;
    let Limit { name: local_name, value: local } = local;
    let Limit { name: lag_name, value: lag } = lag;
    let local = if local == Limit::SAME_AS_TOTAL { total } else { local };

    let invalid =
        format!("Invalid value {local} for configuration {local_name}: Value must not be");
    let message = if total >= 0 && local == Limit::UNLIMITED {
        format!("{invalid} -1 as {total_name} value is set as {total}.")
    } else if total >= 0 && local > total {
        format!("{invalid} more than {total_name} property value: {total}")
    } else if is_read_only && local != total {
        format!(
            "When `{COPY_DISABLE}` is set to true, the `{local_name}` and `{total_name}` must be \
             set to the identical value because there will be no more logs copied to the remote \
             storage."
        )
    } else if local >= 0 && lag > local {
        format!(
            "Invalid value {lag} for configuration {lag_name}: Value must not exceed {local_name} \
             (effective value: {local})"
        )
    } else {
        return Ok(());
    };
    Err(invalid_config(message))
}
