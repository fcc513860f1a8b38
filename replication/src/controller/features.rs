//! Supported feature levels and UpdateFeatures. Source: KIP-584, KIP-778, KIP-1022.
//!
//! A feature level determines which records may appear in the cluster's logs. Millrace therefore
//! supports every level whose records it preserves, even if it does not serve the related APIs.
//! Supported APIs are advertised separately.

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;

use super::{Mode, Refusal, RefusalKind};
use crate::image::{FeatureRange, Image};
use crate::record::{ConfigRecord, FeatureLevelRecord, Record};
use crate::types::ResourceType;

/// The feature that determines the format of metadata records.
pub const METADATA_VERSION: &str = "metadata.version";

/// The metadata version that new clusters start at: 4.3-IV0.
pub const METADATA_VERSION_LEVEL: i16 = 30;

/// The feature that allows the consumer group protocol of KIP-848.
pub const GROUP_VERSION: &str = "group.version";

/// The feature that allows share groups (level 1) and their dead-letter topics (level 2).
pub const SHARE_VERSION: &str = "share.version";

/// The feature that allows the streams groups of KIP-1071.
pub const STREAMS_VERSION: &str = "streams.version";

/// The feature that determines whether voters are configured statically (0) or stored in the
/// metadata log (1). Source: KIP-853.
pub const KRAFT_VERSION: &str = "kraft.version";

/// The feature that lets replicas outside the ISR be elected without loss. KIP-966.
pub const ELR_VERSION: &str = "eligible.leader.replicas.version";

/// The configuration that eligible leader replicas need to be the same on all brokers.
pub(super) const MIN_ISR: &str = "min.insync.replicas";

/// A feature that this broker knows.
struct Feature {
    name: &'static str,
    min: i16,
    max: i16,
    /// The level in a new cluster that was not formatted explicitly. Level 0 disables the feature.
    initial: i16,
    /// The minimum `metadata.version` level that is required to enable the feature.
    needs: i16,
}

/// Every feature of Apache Kafka 4.4 with its levels.
const FEATURES: [Feature; 7] = [
    Feature { name: ELR_VERSION, min: 0, max: 1, initial: 1, needs: 23 },
    Feature { name: GROUP_VERSION, min: 0, max: 1, initial: 1, needs: 0 },
    Feature { name: KRAFT_VERSION, min: 0, max: 1, initial: 0, needs: 0 },
    // These levels are 3.3-IV3 to 4.4-IV2.
    Feature { name: METADATA_VERSION, min: 7, max: 33, initial: METADATA_VERSION_LEVEL, needs: 0 },
    Feature { name: SHARE_VERSION, min: 0, max: 2, initial: 1, needs: 0 },
    Feature { name: STREAMS_VERSION, min: 0, max: 1, initial: 1, needs: 0 },
    Feature { name: "transaction.version", min: 0, max: 2, initial: 2, needs: 0 },
];

/// The metadata versions that added record types or fields. A downgrade past one of them is
/// rejected.
const CHANGED_RECORDS: [i16; 11] = [7, 8, 11, 13, 14, 15, 17, 23, 30, 32, 33];

/// Returns the features and level ranges that this node supports.
pub fn supported_features() -> Vec<FeatureRange> {
    let range = |feature: &Feature| FeatureRange {
        name: feature.name.to_owned(),
        min_supported_version: feature.min,
        max_supported_version: feature.max,
    };
    FEATURES.iter().map(range).collect()
}

/// Returns the cluster's level of a feature, including [`KRAFT_VERSION`], or 0 if it has none.
pub fn feature_level(image: &Image, name: &str) -> i16 {
    if name == KRAFT_VERSION { image.quorum().kraft_version } else { image.feature_level(name) }
}

/// Returns the first records of a new cluster, or nothing if the image already has a metadata
/// version.
///
/// - `formatted`: the bootstrap records from `kafka-storage format`. Without them, Millrace's
///   default levels are used.
/// - `min_isr`: this broker's `min.insync.replicas`, if it is set.
pub fn bootstrap(
    image: &Image,
    formatted: Option<Vec<Record>>,
    min_isr: Option<&str>,
) -> Vec<Record> {
    if image.feature_level(METADATA_VERSION) > 0 {
        return Vec::new();
    }

    let Some(mut records) = formatted else {
        // The metadata version comes first because Kafka needs it to interpret the other records.
        let (version, others): (Vec<_>, Vec<_>) = FEATURES
            .iter()
            .filter(|feature| feature.initial > 0)
            .partition(|feature| feature.name == METADATA_VERSION);
        let level = |feature: &Feature| level_record(feature.name, feature.initial);
        return version.into_iter().chain(others).map(level).collect();
    };

    let has_elr = records.iter().any(|record| {
        matches!(record, Record::FeatureLevel(feature) if feature.name == ELR_VERSION && feature.feature_level > 0)
    });
    if has_elr && let Some(min_isr) = min_isr {
        records.extend(elr_records(image, min_isr));
    }
    records
}

/// The features that a new cluster has and that brokers of earlier Millrace versions do not implement.
const OPTIONAL: [&str; 2] = [SHARE_VERSION, STREAMS_VERSION];

/// The optional features to disable so that a broker with these `features` can register. Only the first
/// broker of a cluster disables any: until then, no client can have used them.
pub(super) fn disabled_by_first_broker(
    image: &Image,
    features: &[FeatureRange],
) -> Vec<&'static str> {
    let is_supported = |name: &str| {
        features.iter().any(|feature| feature.name == name && feature.max_supported_version > 0)
    };
    let is_first = image.brokers().next().is_none() && image.topics().next().is_none();
    let is_disabled =
        |name: &&str| is_first && image.feature_level(name) > 0 && !is_supported(name);
    OPTIONAL.into_iter().filter(is_disabled).collect()
}

/// A metadata version that is newer than this broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster's metadata.version is {level}, but this Millrace supports levels up to \
     {max}: a newer Apache Kafka wrote the metadata; upgrade Millrace"
)]
pub struct UnsupportedMetadataVersion {
    level: i16,
    max: i16,
}

/// Checks that this broker supports a metadata version.
pub fn check_metadata_version(level: i16) -> Result<(), UnsupportedMetadataVersion> {
    let max = FEATURES
        .iter()
        .find(|feature| feature.name == METADATA_VERSION)
        .map_or(0, |feature| feature.max);
    if level <= max {
        return Ok(());
    }
    Err(UnsupportedMetadataVersion { level, max })
}

/// The direction in which an UpdateFeatures request may change a level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeType {
    /// The protocol id is not one that Kafka defines.
    Unknown,
    /// The level may only increase.
    Upgrade,
    /// The level may decrease if no metadata is lost.
    SafeDowngrade,
    /// The level may decrease even if metadata is lost.
    UnsafeDowngrade,
}

impl UpgradeType {
    /// Returns the upgrade type with this protocol id.
    pub const fn of(code: i8) -> Self {
        match code {
            1 => Self::Upgrade,
            2 => Self::SafeDowngrade,
            3 => Self::UnsafeDowngrade,
            _ => Self::Unknown,
        }
    }
}

/// A requested change of one feature's level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureUpdate {
    /// The feature's name.
    pub name: String,
    /// The new level. Level 0 disables the feature.
    pub level: i16,
    /// Whether the change is an upgrade or a downgrade.
    pub upgrade_type: UpgradeType,
}

/// The result of an UpdateFeatures request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FeatureDecision {
    /// The records to append in one atomic batch.
    pub records: Vec<Record>,
    /// The new level of [`KRAFT_VERSION`], if it changes. The quorum stores this level itself, so
    /// it has no metadata record.
    pub kraft_version: Option<i16>,
}

/// Handles UpdateFeatures. Either all updates are applied or the whole request is rejected.
///
/// - `node`: this controller's id, used in error messages.
/// - `min_isr`: this broker's `min.insync.replicas`.
///
/// If a feature is listed twice, the last entry wins, as in Kafka.
pub fn update_features(
    image: &Image,
    node: i32,
    min_isr: &str,
    updates: &[FeatureUpdate],
    mode: Mode,
) -> Result<FeatureDecision, Refusal> {
    let by_name: BTreeMap<&str, &FeatureUpdate> =
        updates.iter().map(|update| (update.name.as_str(), update)).collect_tree();
    let metadata_version = by_name
        .get(METADATA_VERSION)
        .map_or_else(|| image.feature_level(METADATA_VERSION), |update| update.level);

    let mut decision = FeatureDecision::default();
    for update in by_name.values() {
        let FeatureUpdate { name, level, .. } = update;
        check(image, node, metadata_version, update)?;

        if *level == feature_level(image, name) {
            continue;
        }
        if name == KRAFT_VERSION {
            decision.kraft_version = Some(*level);
        } else {
            decision.records.push(level_record(name, *level));
        }
        if name == ELR_VERSION && *level > 0 {
            decision.records.extend(elr_records(image, min_isr));
        }
    }

    Ok(if mode == Mode::Validate { FeatureDecision::default() } else { decision })
}

pub(super) fn level_record(name: &str, feature_level: i16) -> Record {
    Record::FeatureLevel(FeatureLevelRecord { name: name.to_owned(), feature_level })
}

/// Returns the records that store a `min.insync.replicas` for all brokers, if several of them use
/// eligible leader replicas and could otherwise apply different values. `min_isr` returns the
/// value of the brokers' settings, unless the default rule applies to all of them.
pub fn plan_common_min_isr(image: &Image, min_isr: impl FnOnce() -> Option<usize>) -> Vec<Record> {
    let is_stored = image.cluster_config().is_some_and(|overrides| overrides.contains_key(MIN_ISR));
    if is_stored || image.feature_level(ELR_VERSION) == 0 || image.brokers().nth(1).is_none() {
        return Vec::new();
    }
    let Some(min_isr) = min_isr() else { return Vec::new() };

    let mut records = elr_records(image, &min_isr.to_string());
    records.extend(super::configs::clear_eligible_leaders(image, &records));
    records
}

/// Returns the records that set a cluster-wide `min.insync.replicas` and remove per-broker values.
/// Eligible leader replicas require all brokers to use the same value.
fn elr_records(image: &Image, min_isr: &str) -> Vec<Record> {
    let record = |resource_name: &str, value: Option<&str>| {
        Record::Config(ConfigRecord {
            resource_type: ResourceType::Broker.id(),
            resource_name: resource_name.to_owned(),
            name: MIN_ISR.to_owned(),
            value: value.map(str::to_owned),
        })
    };
    let is_set = |overrides: &crate::image::Overrides| overrides.contains_key(MIN_ISR);

    let mut records = Vec::new();
    if !image.cluster_config().is_some_and(is_set) {
        // The empty broker name stands for the cluster-wide default.
        records.push(record("", Some(min_isr)));
    }
    for (resource, overrides) in image.configs() {
        let is_per_broker = resource.kind == ResourceType::Broker && !resource.name.is_empty();
        if is_per_broker && is_set(overrides) {
            records.push(record(&resource.name, None));
        }
    }
    records
}

/// Returns the refusal of a whole UpdateFeatures request because of one update.
fn invalid_update(reason: &str) -> Refusal {
    let message = format!(
        "The update failed for all features since the following feature had an error: {reason}"
    );
    Refusal::new(RefusalKind::InvalidUpdateVersion, message)
}

/// Validates a feature update, with Kafka's checks, in Kafka's order and with Kafka's messages.
/// `metadata_version` is the level after the whole request, and `node` is this controller's id.
fn check(
    image: &Image,
    node: i32,
    metadata_version: i16,
    update: &FeatureUpdate,
) -> Result<(), Refusal> {
    let FeatureUpdate { name, level, upgrade_type } = update;
    let refuse = |message: &str| {
        Err(invalid_update(&format!(
            "Invalid update version {level} for feature {name}. {message}"
        )))
    };
    if *upgrade_type == UpgradeType::Unknown {
        return refuse("The controller does not support the given upgrade type.");
    }
    if *level < 0 {
        return refuse("A feature version cannot be less than 0.");
    }

    let Some(feature) = FEATURES.iter().find(|feature| feature.name == *name) else {
        return refuse(&format!("Local controller {node} does not support this feature."));
    };
    let Feature { min, max, needs, .. } = *feature;
    if !(min..=max).contains(level) {
        return refuse(&format!("Local controller {node} only supports versions {min}-{max}"));
    }
    if let Some(message) = find_unsupporting_node(image, node, name, *level) {
        return refuse(&message);
    }

    let current = feature_level(image, name);
    let is_upgrade = *upgrade_type == UpgradeType::Upgrade;
    if *level > current && !is_upgrade {
        return refuse("Can't downgrade to a newer version.");
    }
    if *level < current && name == KRAFT_VERSION {
        return refuse("Can't downgrade the version of this feature.");
    }
    if *level < current && is_upgrade {
        return refuse(
            "Can't downgrade the version of this feature without setting the upgrade type to \
             either safe or unsafe downgrade.",
        );
    }

    let is_lossy = CHANGED_RECORDS.iter().any(|changed| (level + 1..=current).contains(changed));
    if name == METADATA_VERSION && is_lossy {
        let message = if *upgrade_type == UpgradeType::UnsafeDowngrade {
            "Unsafe metadata downgrade is not supported in this version."
        } else {
            "Refusing to perform the requested downgrade because it might delete metadata information."
        };
        return Err(invalid_update(&format!(
            "Unsupported metadata.version downgrade from {current} to {level}. {message}"
        )));
    }

    if *level > 0 && metadata_version < needs {
        return refuse(&format!(
            "{name} could not be set to {level} because it depends on metadata.version level {needs}"
        ));
    }
    Ok(())
}

/// Returns an error message for the first other node that does not support the level. Fenced
/// brokers are included because they may return.
fn find_unsupporting_node(image: &Image, node: i32, name: &str, level: i16) -> Option<String> {
    // Every node supports level 0, even if it does not know the feature.
    if level <= 0 {
        return None;
    }

    let brokers = image.brokers().map(|broker| ("Broker", broker.id, &broker.features));
    let controllers = image.controllers().filter(|controller| controller.id.0 != node);
    let controllers =
        controllers.map(|controller| ("Controller", controller.id, &controller.features));
    brokers.chain(controllers).find_map(|(kind, id, features)| {
        let (min, max) = supported_levels(features, name);
        if (min..=max).contains(&level) {
            None
        } else if max == 0 {
            Some(format!("{kind} {id} does not support this feature."))
        } else {
            Some(format!("{kind} {id} only supports versions {min}-{max}"))
        }
    })
}

/// Returns the lowest and highest level of a feature that a node with these `features` supports.
pub(super) fn supported_levels(features: &[FeatureRange], name: &str) -> (i16, i16) {
    let range = features.iter().find(|feature| feature.name == name);
    range.map_or((0, 0), |range| (range.min_supported_version, range.max_supported_version))
}
