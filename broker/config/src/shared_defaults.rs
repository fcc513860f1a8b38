//! Gives the defaults for topics, and every other setting that deletes, one value for the cluster.
//!
//! If each node applied its own file, a partition's retention would change with its leader, and one
//! forgotten or mistyped line would delete records on all replicas. Storing the first value in the
//! metadata would not do either, because editing the files must still work. Each broker therefore
//! declares its values when it registers ([`defaults`]), and every node derives the same result:
//!
//! 1. A broker without the setting has no opinion.
//! 2. Of several values, the one that deletes least applies.
//! 3. A value that deletes more than the built-in default needs an opinion from most brokers. It is
//!    then *established*, and stays when brokers without an opinion are added.

use std::cmp::Reverse;

use millrace_properties::split_list;
use millrace_replication::defaults::{self, Declaration, MinIsr};
use millrace_replication::image::{BrokerRegistration, FeatureRange};
use millrace_replication::record::ConfigRecord;
use millrace_replication::{BrokerId, Image, Record, ResourceType};

use super::view::{LayerValue, Source, View, valid_override};

/// Which of two values of a setting is safer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    /// The setting loses no records. The larger value is chosen only so that all nodes agree.
    Harmless,
    /// The larger limit is safer, and a negative one is no limit.
    Limit,
    /// The larger percentage is safer, and 0 is no limit.
    Percent,
    /// The smaller interval is safer.
    Interval,
    /// A later value of this list is safer.
    Listed(&'static [&'static str]),
    /// The cleanup policies that both lists have are safer than either.
    Policies,
}

/// The shared settings, sorted by name. `log.retention.ms` stands for its synonyms too, and so on.
const SHARED: &[(&str, Order)] = &[
    ("compression.gzip.level", Order::Harmless),
    ("compression.lz4.level", Order::Harmless),
    ("compression.type", Order::Harmless),
    ("compression.zstd.level", Order::Harmless),
    ("default.replication.factor", Order::Harmless),
    ("delete.topic.enable", Order::Listed(&["true", "false"])),
    ("log.cleaner.delete.retention.ms", Order::Limit),
    ("log.cleaner.enable", Order::Listed(&["true", "false"])),
    ("log.cleaner.max.compaction.lag.ms", Order::Limit),
    ("log.cleaner.min.cleanable.ratio", Order::Harmless),
    ("log.cleaner.min.compaction.lag.ms", Order::Limit),
    ("log.cleanup.policy", Order::Policies),
    ("log.flush.interval.messages", Order::Interval),
    ("log.flush.interval.ms", Order::Interval),
    ("log.index.interval.bytes", Order::Harmless),
    ("log.index.size.max.bytes", Order::Harmless),
    ("log.local.retention.bytes", Order::Limit),
    ("log.local.retention.ms", Order::Limit),
    ("log.message.timestamp.after.max.ms", Order::Limit),
    ("log.message.timestamp.before.max.ms", Order::Limit),
    ("log.message.timestamp.type", Order::Harmless),
    ("log.preallocate", Order::Harmless),
    ("log.remote.copy.lag.bytes", Order::Harmless),
    ("log.remote.copy.lag.ms", Order::Harmless),
    ("log.retention.bytes", Order::Limit),
    ("log.retention.ms", Order::Limit),
    ("log.roll.jitter.ms", Order::Harmless),
    ("log.roll.ms", Order::Harmless),
    ("log.segment.bytes", Order::Harmless),
    ("log.segment.delete.delay.ms", Order::Harmless),
    ("max.decompressed.message.bytes", Order::Limit),
    ("message.max.bytes", Order::Limit),
    ("millrace.durability", Order::Listed(&["page-cache", "auto", "group-commit", "every-batch"])),
    ("millrace.merge.ms", Order::Harmless),
    ("millrace.retention.disk.percent", Order::Percent),
    ("millrace.retention.min.ms", Order::Limit),
    ("millrace.segment.compression", Order::Harmless),
    ("millrace.segment.compression.lag.ms", Order::Harmless),
    ("millrace.tier.backup.retention.ms", Order::Limit),
    ("millrace.validation", Order::Listed(&["header", "full"])),
    ("min.insync.replicas", Order::Harmless),
    ("num.partitions", Order::Harmless),
    ("offsets.retention.minutes", Order::Limit),
    ("producer.id.expiration.ms", Order::Limit),
    ("transactional.id.expiration.ms", Order::Limit),
    ("unclean.leader.election.enable", Order::Listed(&["true", "false"])),
];

impl Order {
    /// Returns the safer of two values, and the first if they are equally safe.
    fn safer<'a>(self, first: &'a str, second: &'a str) -> &'a str {
        fn prefers<K: Ord>(first: K, second: K) -> bool {
            first >= second
        }
        let number = |value: &str| value.parse::<i64>().ok();
        let limit = |value: &str, least| number(value).filter(|n| *n >= least).unwrap_or(i64::MAX);

        let is_first = match self {
            Self::Harmless => prefers((number(first), first), (number(second), second)),
            Self::Limit => prefers(limit(first, 0), limit(second, 0)),
            Self::Percent => prefers(limit(first, 1), limit(second, 1)),
            Self::Interval => prefers(Reverse(limit(first, 0)), Reverse(limit(second, 0))),
            Self::Listed(values) => {
                let rank = |value| values.iter().position(|listed| *listed == value);
                prefers(rank(first), rank(second))
            }
            Self::Policies => {
                let has_all = |list, other| {
                    split_list(other).iter().all(|policy| split_list(list).contains(policy))
                };
                if !has_all(second, first) && !has_all(first, second) {
                    // There are only two policies, so the lists have none in common.
                    return "";
                }
                has_all(second, first)
            }
        };
        if is_first { first } else { second }
    }

    /// Whether `value` deletes nothing that `other` keeps.
    fn is_as_safe(self, value: &str, other: &str) -> bool {
        self == Self::Harmless || self.safer(value, other) == value
    }
}

/// The cluster of which a node's view is part.
#[derive(Clone, Copy, Debug)]
pub struct Members<'a> {
    /// The metadata, with the brokers' declarations.
    pub image: &'a Image,
    /// The node's own id. Its settings count instead of what an earlier process has declared.
    pub own_id: BrokerId,
    /// Whether the node is a broker, and not only a controller.
    pub is_broker: bool,
    /// A broker that is about to be unregistered, and does not count.
    pub removed: Option<BrokerId>,
}

impl<'a> Members<'a> {
    /// Returns the other brokers that take part.
    fn others(self) -> impl Iterator<Item = &'a BrokerRegistration> {
        self.image.brokers().filter(move |broker| {
            broker.id != self.own_id
                && Some(broker.id) != self.removed
                && defaults::is_declaring(broker)
        })
    }
}

/// The value that one node has for a setting.
#[derive(Clone, Copy, Debug)]
struct Opinion<'a> {
    node: BrokerId,
    value: &'a str,
    source: Source,
    is_established: bool,
}

/// What the nodes have set for one shared setting.
struct Opinions<'a> {
    order: Order,
    default: &'a str,
    all: Vec<Opinion<'a>>,
    broker_count: usize,
}

impl<'a> Opinions<'a> {
    /// Collects the opinions. `own_layers` are this node's values, starting with the effective one.
    fn collect(
        view: &View<'a>,
        members: Members<'a>,
        (name, order): (&'static str, Order),
        own_layers: &'a [LayerValue<'a>],
    ) -> Self {
        let mut all = Vec::new();
        if let Some(own) = own_layers.first().filter(|layer| layer.source != Source::Default) {
            let registered = members.image.broker(members.own_id);
            let earlier = registered.and_then(|broker| Declaration::find(broker, name));
            let is_established = !members.is_broker
                || earlier.is_some_and(|earlier| {
                    earlier.is_established && order.is_as_safe(&own.value, earlier.value)
                });
            let LayerValue { value, source, .. } = own;
            all.push(Opinion { node: members.own_id, value, source: *source, is_established });
        }

        let for_all = view.cluster.and_then(|settings| valid_override(settings, name));
        let mut broker_count = usize::from(members.is_broker);
        for broker in members.others() {
            broker_count += 1;
            // As in Kafka, a dynamic value that loses no records may differ between brokers.
            let for_one = if order == Order::Harmless {
                None
            } else {
                members.image.broker_config(broker.id).and_then(|own| valid_override(own, name))
            };
            let declared = Declaration::find(broker, name);

            let (value, source) = match (for_one, for_all, declared) {
                (Some(value), _, _) => (value.trim(), Source::DynamicBroker),
                (None, Some(value), _) => (value.trim(), Source::DynamicDefaultBroker),
                (None, None, Some(declared)) if super::tables::is_valid(name, declared.value) => {
                    (declared.value, Source::StaticBroker)
                }
                (None, None, _) => continue,
            };
            let is_established = source == Source::StaticBroker
                && declared.is_some_and(|declared| declared.is_established);
            all.push(Opinion { node: broker.id, value, source, is_established });
        }

        let built_in = own_layers.iter().find(|layer| layer.source == Source::Default);
        Self { order, default: built_in.map_or("", |layer| &layer.value), all, broker_count }
    }

    /// Returns the cluster's value with its source, unless no node has an opinion.
    fn decide(&self) -> Option<(&'a str, Source)> {
        let values = self.all.iter().map(|opinion| opinion.value);
        let safest = values.reduce(|first, second| self.order.safer(first, second))?;

        let is_supported = 2 * self.all.len() > self.broker_count
            || self.all.iter().any(|opinion| opinion.is_established);
        if !is_supported && !self.order.is_as_safe(safest, self.default) {
            return Some((self.default, Source::Default));
        }

        let chosen = self.all.iter().find(|opinion| opinion.value == safest);
        Some((safest, chosen.map_or(Source::StaticBroker, |opinion| opinion.source)))
    }
}

/// Returns the cluster's value of a broker setting, if it is not the first of this node's own layers.
pub(super) fn cluster_layer<'a>(
    view: &View<'a>,
    name: &'a str,
    own_layers: &[LayerValue<'a>],
) -> Option<LayerValue<'a>> {
    let members = view.members?;
    let setting = SHARED[SHARED.binary_search_by_key(&name, |(name, _)| name).ok()?];
    let own = own_layers.first()?;
    let is_dynamic = matches!(own.source, Source::DynamicBroker | Source::DynamicDefaultBroker);
    if (is_dynamic && setting.1 == Order::Harmless) || members.others().next().is_none() {
        return None;
    }

    let (value, source) = Opinions::collect(view, members, setting, own_layers).decide()?;
    let is_own = value == own.value && (own.source != Source::Default || source == Source::Default);
    (!is_own).then(|| LayerValue {
        name,
        written: value.to_owned().into(),
        value: value.to_owned(),
        source,
    })
}

/// Returns the built-in default of a broker setting, if it depends on the cluster. That of
/// `min.insync.replicas` is for a new topic with the default number of replicas.
pub(super) fn derived_default(view: &View<'_>, name: &str) -> Option<usize> {
    let image = view.members?.image;
    match name {
        "default.replication.factor" => Some(defaults::replication_factor(image)),
        "min.insync.replicas" => {
            let replicas = view.unsigned(super::setting!("default.replication.factor"));
            Some(MinIsr::default_in(image).with_replicas(usize::try_from(replicas).ok()?))
        }
        _ => None,
    }
}

/// Returns the features with which this broker declares the values of its file.
pub fn declarations(view: &View<'_>) -> Vec<FeatureRange> {
    let files = View { broker: None, cluster: None, ..*view };
    let declare = |&(name, order): &(&'static str, Order)| {
        let layers = files.own_layers(name);
        let own = layers.first().filter(|layer| layer.source == Source::StaticBroker)?;
        let opinions = Opinions::collect(&files, files.members?, (name, order), &layers);
        let is_established = opinions.decide().is_some_and(|(value, _)| value == own.value);
        Some(Declaration { name, value: &own.value, is_established }.to_feature())
    };
    std::iter::once(defaults::feature()).chain(SHARED.iter().filter_map(declare)).collect()
}

/// Describes each setting for which some node's own value does not apply.
pub fn disagreements(view: &View<'_>) -> Vec<String> {
    let describe = |&(name, order): &(&'static str, Order)| {
        let layers = view.own_layers(name);
        let is_dynamic = layers.iter().any(|layer| {
            matches!(layer.source, Source::DynamicBroker | Source::DynamicDefaultBroker)
        });
        if is_dynamic && order == Order::Harmless {
            return None;
        }

        let mut opinions = Opinions::collect(view, view.members?, (name, order), &layers);
        let (value, source) = opinions.decide()?;
        if opinions.all.iter().all(|opinion| order.safer(opinion.value, value) == opinion.value)
            && source != Source::Default
        {
            return None;
        }

        opinions.all.sort_unstable_by_key(|opinion| opinion.node);
        let values = opinions.all.iter().map(|own| format!("'{}' on node {}", own.value, own.node));
        let reason = match (source, order) {
            (Source::Default, _) => "until most brokers set it",
            (_, Order::Harmless) => "as the largest",
            _ => "because it loses least",
        };
        Some(format!("{name}: {}; '{value}' applies {reason}", Vec::from_iter(values).join(", ")))
    };
    SHARED.iter().filter_map(describe).collect()
}

/// Returns the records that keep the values which only `broker` has, and without which the cluster
/// would delete more. They belong to its unregistration.
pub fn keep_values_of(view: &View<'_>, broker: BrokerId) -> Vec<Record> {
    let members = view.members.map(|members| Members { removed: Some(broker), ..members });
    let without = View { members, ..*view };

    let keep = |&(name, order): &(&'static str, Order)| {
        let before = view.all(name).into_iter().next()?;
        let after = without.all(name).into_iter().next()?;
        let is_lost =
            after.source == Source::Default && !order.is_as_safe(&after.value, &before.value);
        is_lost.then(|| {
            Record::Config(ConfigRecord {
                resource_type: ResourceType::Broker.id(),
                resource_name: String::new(),
                name: name.to_owned(),
                value: Some(before.value),
            })
        })
    };
    SHARED.iter().filter_map(keep).collect()
}

#[cfg(test)]
mod tests;
