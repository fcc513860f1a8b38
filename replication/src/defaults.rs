//! The defaults that depend on the cluster, and the values that brokers declare for shared settings.
//!
//! A broker declares the values of its file as features of its registration. They thus change
//! atomically with the broker's process, and every controller stores them, also Apache Kafka's. No
//! such feature is ever finalized.

use crate::controller::ELR_VERSION;
use crate::image::{BrokerRegistration, FeatureRange, Image, Partition};
use crate::placement::{Availability, FullDirs, drained_nodes, nodes};

/// The feature of a broker that applies this module's rules. Each of its declarations is a further
/// feature, `millrace.defaults:NAME=VALUE`.
const FEATURE: &str = "millrace.defaults";
/// The highest level of a declaration's feature if it is established. Otherwise that is 1.
const ESTABLISHED_LEVEL: i16 = 2;

/// The number of replicas with which a partition keeps two copies while any one broker is down.
pub const SAFE_REPLICAS: usize = 3;

/// The value that a broker's file gives to a shared setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Declaration<'a> {
    /// The name of the setting.
    pub name: &'a str,
    /// The value, in the unit of that name.
    pub value: &'a str,
    /// Whether the value applied to the cluster when the broker registered.
    pub is_established: bool,
}

impl<'a> Declaration<'a> {
    /// Returns the feature with which a broker declares the value.
    pub fn to_feature(self) -> FeatureRange {
        let level = if self.is_established { ESTABLISHED_LEVEL } else { 1 };
        feature_up_to(format!("{FEATURE}:{}={}", self.name, self.value), level)
    }

    /// Returns what a broker has declared for a setting.
    pub fn find(broker: &'a BrokerRegistration, name: &'a str) -> Option<Self> {
        broker.features.iter().find_map(|feature| {
            let assignment = feature.name.strip_prefix(FEATURE)?.strip_prefix(':')?;
            let value = assignment.strip_prefix(name)?.strip_prefix('=')?;
            let is_established = feature.max_supported_version == ESTABLISHED_LEVEL;
            Some(Self { name, value, is_established })
        })
    }
}

/// Returns the feature that every broker registers beside its declarations.
pub fn feature() -> FeatureRange {
    feature_up_to(FEATURE.to_owned(), 1)
}

const fn feature_up_to(name: String, level: i16) -> FeatureRange {
    FeatureRange { name, min_supported_version: 0, max_supported_version: level }
}

/// Whether a broker declares its values. Apache Kafka and earlier versions use their own files.
pub fn is_declaring(broker: &BrokerRegistration) -> bool {
    broker.features.iter().any(|feature| feature.name == FEATURE)
}

/// Whether every broker declares its values. One without listeners has only reserved its id.
pub fn are_all_declaring(image: &Image) -> bool {
    image.brokers().all(|broker| broker.endpoints.is_empty() || is_declaring(broker))
}

/// Whether two images may give a topic different defaults, apart from their dynamic settings.
pub fn have_changed(old: &Image, new: &Image) -> bool {
    fn declarations(image: &Image) -> impl Iterator<Item = (i32, &FeatureRange)> {
        image.brokers().flat_map(|broker| {
            let own = broker.features.iter().filter(|feature| feature.name.starts_with(FEATURE));
            own.map(|feature| (broker.id.0, feature))
        })
    }

    MinIsr::default_in(old) != MinIsr::default_in(new) || !declarations(old).eq(declarations(new))
}

/// Returns the replication factor of a new topic if no setting gives one.
pub fn replication_factor(image: &Image) -> usize {
    let drained = drained_nodes(image);
    // A broker without listeners has only reserved its id, and may never start.
    let brokers = image.brokers().filter(|broker| !broker.endpoints.is_empty());
    if brokers.filter(|broker| !drained.contains(&broker.id)).count() < SAFE_REPLICAS {
        return 1;
    }

    // A broker whose directories are all cordoned takes no replica.
    let nodes = nodes(image, &FullDirs::new());
    let usable = nodes.iter().filter(|node| node.availability != Availability::Closed);
    usable.count().clamp(1, SAFE_REPLICAS)
}

/// The `min.insync.replicas` of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MinIsr {
    /// Every partition has this value.
    Fixed(usize),
    /// A partition needs two in-sync replicas if it can spare a third, and otherwise one.
    ByReplicas,
}

impl MinIsr {
    /// Returns the rule that applies if no setting gives a value.
    ///
    /// Leaders and the controller must agree on it, so it needs brokers that all know it. A cluster
    /// without eligible leader replicas is older than the rule, and its topics keep their minimum.
    pub fn default_in(image: &Image) -> Self {
        if image.feature_level(ELR_VERSION) > 0 && are_all_declaring(image) {
            Self::ByReplicas
        } else {
            Self::Fixed(1)
        }
    }

    /// Returns the value for a partition with this number of replicas.
    pub const fn with_replicas(self, replicas: usize) -> usize {
        match self {
            Self::Fixed(count) => count,
            Self::ByReplicas if replicas >= SAFE_REPLICAS => 2,
            Self::ByReplicas => 1,
        }
    }

    /// Returns the value for a partition. The replicas that a move still adds do not count.
    pub const fn of(self, partition: &Partition) -> usize {
        self.with_replicas(partition.settled_replica_count())
    }
}
