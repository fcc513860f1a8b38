//! Gives the restored topics the settings that applied to them, whatever the new nodes' files say.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::WallMs;
use millrace_properties::split_list;
use millrace_replication::image::{Overrides, Topic};
use millrace_replication::{BrokerId, Image};

use super::{Options, Survey};
use crate::Result;
use crate::defaults::{DELETING, Defaults};
use crate::inspect::Catalog;
use crate::task::Io;

const POLICY: &str = "cleanup.policy";
const RETENTION_MS: &str = "retention.ms";
const RETENTION_BYTES: &str = "retention.bytes";
/// The value that turns a retention limit off.
const UNLIMITED: &str = "-1";

/// The settings that a restore adds to those of the backup.
#[derive(Clone, Debug, Default)]
pub(super) struct AddedSettings {
    pub topics: BTreeMap<Arc<str>, Overrides>,
    pub cluster: Overrides,
}

/// The defaults of the backup's brokers.
pub(super) struct BrokerDefaults<'a> {
    image: &'a Image,
    by_broker: BTreeMap<BrokerId, Defaults>,
}

impl<'a> BrokerDefaults<'a> {
    pub(super) async fn read(io: &Io, catalog: &'a Catalog) -> Result<Self> {
        let mut by_broker = BTreeMap::new();
        for id in catalog.broker_ids() {
            let defaults = Defaults::read(io, catalog.backup.generation, id).await?;
            by_broker.extend(defaults.map(|defaults| (id, defaults)));
        }
        Ok(Self { image: &catalog.image, by_broker })
    }

    /// Returns the settings to add so that the new cluster keeps the data that the old one kept.
    /// `partitions` must be ordered by topic. Unknown settings, and records that retention will
    /// delete at once, are reported in `warnings`.
    pub(super) fn apply(
        &self,
        partitions: &[Survey],
        options: &Options,
        now: WallMs,
        warnings: &mut Vec<String>,
    ) -> AddedSettings {
        let mut added = AddedSettings::default();
        for defaults in self.by_broker.values() {
            merge(&mut added.cluster, &defaults.broker);
        }
        if self.by_broker.is_empty() {
            warnings.push(
                "the store does not have the settings of the old brokers' files; give the new nodes \
                 the same ones, above all offsets.retention.minutes"
                    .to_owned(),
            );
        }

        for surveys in partitions.chunk_by(|one, other| one.topic == other.topic) {
            let topic_name = &surveys[0].topic;
            let topic =
                self.image.topic(topic_name).expect("only the backup's topics are surveyed");
            let mut settings = self.effective(topic, surveys, warnings);
            if options.keeps_expired {
                settings.extend(
                    [RETENTION_MS, RETENTION_BYTES].map(|name| (name.into(), UNLIMITED.into())),
                );
            }
            warnings.extend(surveys.iter().filter_map(|survey| expiry(survey, &settings, now)));

            // Only the values that the backup does not already give the topic are added.
            let overrides = self.image.topic_config(topic_name);
            settings.retain(|name, value| {
                let backed_up = overrides
                    .and_then(|overrides| overrides.get(name))
                    .or_else(|| self.cluster_value(name));
                backed_up != Some(value)
            });
            added.topics.insert(Arc::clone(topic_name), settings);
        }
        added
    }

    /// Returns the cluster-wide default of a topic setting that decides what is deleted.
    fn cluster_value(&self, name: &str) -> Option<&String> {
        let (_, synonym) = DELETING.iter().find(|(topic_setting, _)| *topic_setting == name)?;
        self.image.cluster_config()?.get(*synonym)
    }

    /// Returns a topic's settings. Where its brokers differed, the value that deletes least applies.
    fn effective(
        &self,
        topic: &Topic,
        surveys: &[Survey],
        warnings: &mut Vec<String>,
    ) -> Overrides {
        let replicas: BTreeSet<BrokerId> = topic
            .partitions()
            .flat_map(|partition| partition.replicas.iter().copied())
            .collect_tree();
        let mut settings = Overrides::new();
        let mut is_known = false;
        for (id, defaults) in self.by_broker.iter().filter(|(id, _)| replicas.contains(id)) {
            merge(&mut settings, &defaults.topic);
            // The broker may since have restarted with another file and an earlier version.
            is_known |=
                self.image.broker(*id).is_some_and(|broker| broker.epoch <= defaults.broker_epoch);
        }
        if !is_known {
            settings.remove(RETENTION_MS);
            settings.remove(RETENTION_BYTES);
        }

        let cluster_wide = DELETING
            .iter()
            .filter_map(|(name, _)| Some(((*name).to_owned(), self.cluster_value(name)?.clone())));
        merge(&mut settings, &cluster_wide.collect_tree());

        let is_tiered = surveys[0].manifest.prefix.tier.is_some();
        if is_tiered && let Some(policy) = settings.get_mut(POLICY) {
            // A tiered topic is not compacted, whatever the default has become.
            *policy = String::from(if deletes(policy) { "delete" } else { "" });
        }
        settings.extend(self.image.topic_config(&topic.name).cloned().unwrap_or_default());

        // Stored records must not be deleted under the defaults of the new nodes.
        if surveys.iter().any(|survey| survey.manifest.entries().next().is_some()) {
            if !is_tiered {
                settings.entry(POLICY.to_owned()).or_insert_with(|| "compact".to_owned());
            }
            for name in [RETENTION_MS, RETENTION_BYTES] {
                if !settings.contains_key(name)
                    && settings.get(POLICY).is_none_or(|policy| deletes(policy))
                {
                    settings.insert(name.to_owned(), UNLIMITED.to_owned());
                    warnings.push(format!("{}: its {name} is unknown, and becomes -1", topic.name));
                }
            }
        }
        settings
    }
}

fn deletes(policy: &str) -> bool {
    split_list(policy).contains(&"delete")
}

/// Adds settings. Of two values, it keeps the one that deletes less.
fn merge(settings: &mut Overrides, added: &Overrides) {
    // A negative limit means that there is none, and the cast makes it larger than all others. Of
    // other values, a policy with `delete` and a switch that is `true` rank lowest.
    let leniency = |value: &str| match value.trim().parse::<i64>() {
        Ok(limit) => limit.cast_unsigned(),
        Err(_) => u64::from(!deletes(value) && value != "true"),
    };

    for (name, value) in added {
        if settings.get(name).is_none_or(|current| leniency(current) < leniency(value)) {
            settings.insert(name.clone(), value.clone());
        }
    }
}

/// Describes the records that retention deletes as soon as the cluster runs.
fn expiry(survey: &Survey, settings: &Overrides, now: WallMs) -> Option<String> {
    if settings.get(POLICY).is_some_and(|policy| !deletes(policy)) {
        return None;
    }

    let limit = |name: &str| settings.get(name)?.trim().parse::<u64>().ok();
    let manifest = &survey.manifest;
    let (_, bytes) = manifest.size();
    let excess = limit(RETENTION_BYTES).map_or(0, |bytes_max| bytes.saturating_sub(bytes_max));
    let end = manifest.expired_end(now, limit(RETENTION_MS), excess);

    (end > manifest.start).then(|| {
        format!(
            "{}: the offsets {} to {} exceed the topic's retention, so the restored cluster deletes \
             them when it starts; --keep-expired prevents that",
            survey.name(),
            manifest.start,
            end.0 - 1,
        )
    })
}
