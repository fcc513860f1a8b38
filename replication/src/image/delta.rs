//! The difference between the image that a draft started from and the finished image.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_wire::{PartitionId, Uuid};

use super::{AccessControlEntry, Image, QuotaEntity, Topic};
use crate::types::{ConfigResource, ResourceType};

/// The net change of one draft. A topic that was created and deleted within the draft is omitted.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ImageDelta {
    /// The new topics, with all their partitions.
    pub created_topics: Vec<Arc<Topic>>,
    /// The deleted topics, in their last state.
    pub deleted_topics: Vec<Arc<Topic>>,
    /// The partitions that were added to existing topics, as the updated topic and the index.
    pub created_partitions: Vec<(Arc<Topic>, i32)>,
    /// The existing partitions that changed, as the updated topic and the index.
    pub changed_partitions: Vec<(Arc<Topic>, i32)>,
    /// Resources whose overrides changed, those of deleted topics included.
    pub configs: Vec<ConfigResource>,
    /// Whether a dynamic broker setting changed, or a default that the brokers share. The marks of
    /// deleted tier data do not count.
    pub broker_settings_changed: bool,
    /// Whether any broker registration changed.
    pub brokers_changed: bool,
    /// Whether any finalized feature level changed.
    pub features_changed: bool,
    /// The entities whose quotas changed.
    pub quotas: Vec<QuotaEntity>,
    /// The access control entries that were added.
    pub created_acls: Vec<AccessControlEntry>,
    /// The access control entries that were removed.
    pub deleted_acls: Vec<AccessControlEntry>,
    /// The user and the mechanism of each SCRAM credential that a record deleted, even if a later
    /// one created it again. A snapshot does not show deletions.
    pub deleted_credentials: BTreeSet<(String, i8)>,
    /// Whether any SCRAM credential, access control entry or delegation token may have changed.
    pub security_changed: bool,
    /// Whether a block of producer ids was allocated.
    pub producer_ids_changed: bool,
}

/// The topics and resources that a draft's records referred to. No others can have changed.
#[derive(Clone, Debug, Default)]
pub(super) struct Touched {
    pub(super) topics: BTreeSet<Uuid>,
    pub(super) configs: BTreeSet<ConfigResource>,
    pub(super) partitions: BTreeSet<PartitionId>,
    pub(super) quotas: BTreeSet<QuotaEntity>,
    pub(super) acls: BTreeSet<Uuid>,
    pub(super) deleted_credentials: BTreeSet<(String, i8)>,
    pub(super) has_broker_setting: bool,
}

impl Touched {
    /// Adds everything that an image contains.
    pub(super) fn add_all(&mut self, image: &Image) {
        for topic in image.topics() {
            self.topics.insert(topic.id);
            self.partitions.extend(
                topic.partitions().map(|partition| PartitionId::new(topic.id, partition.index)),
            );
        }
        self.configs.extend(image.configs().map(|(resource, _)| resource.clone()));
        self.quotas.extend(image.quotas().map(|(entity, _)| entity.clone()));
        self.acls.extend(image.acls().map(|entry| entry.id));
        self.has_broker_setting = true;
    }
}

impl ImageDelta {
    /// True when nothing differs.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Computes the changes from `old` to `new`. Topics, partitions, settings, quotas and ACLs are
    /// compared only if `touched` lists them.
    pub(super) fn between(old: &Image, new: &Image, touched: &Touched) -> Self {
        let mut delta = Self {
            configs: touched
                .configs
                .iter()
                .filter(|resource| old.config(resource) != new.config(resource))
                .cloned()
                .collect(),
            brokers_changed: old.brokers != new.brokers,
            features_changed: old.features != new.features,
            quotas: touched
                .quotas
                .iter()
                .filter(|entity| old.quota(entity) != new.quota(entity))
                .cloned()
                .collect(),
            deleted_credentials: touched.deleted_credentials.clone(),
            security_changed: !old.scram.ptr_eq(&new.scram) || !old.tokens.ptr_eq(&new.tokens),
            producer_ids_changed: old.next_producer_id != new.next_producer_id,
            ..Self::default()
        };
        delta.broker_settings_changed = touched.has_broker_setting
            && delta.configs.iter().any(|resource| resource.kind == ResourceType::Broker);
        delta.broker_settings_changed |= (delta.brokers_changed || delta.features_changed)
            && crate::defaults::have_changed(old, new);

        for &id in touched.acls.iter().filter(|id| old.acls.get(**id) != new.acls.get(**id)) {
            delta.deleted_acls.extend(old.acls.get(id).cloned());
            delta.created_acls.extend(new.acls.get(id).cloned());
            delta.security_changed = true;
        }

        for id in &touched.topics {
            match (old.topic_by_id(*id), new.topic_by_id(*id)) {
                (None, Some(topic)) => delta.created_topics.push(Arc::clone(topic)),
                (Some(topic), None) => delta.deleted_topics.push(Arc::clone(topic)),
                (Some(_), Some(_)) | (None, None) => {}
            }
        }

        for &PartitionId { topic: id, index } in &touched.partitions {
            if let Some((before, after)) = old.topic_by_id(id).zip(new.topic_by_id(id)) {
                delta.compare_partition(before, after, index);
            }
        }
        delta
    }

    fn compare_partition(&mut self, before: &Topic, after: &Arc<Topic>, index: i32) {
        let entry = (Arc::clone(after), index);
        match (before.partition(index), after.partition(index)) {
            (None, Some(_)) => self.created_partitions.push(entry),
            (Some(old), Some(new)) if old != new => self.changed_partitions.push(entry),
            _ => {}
        }
    }

    /// Returns the names of the topics whose overrides changed.
    pub fn reconfigured_topics(&self) -> impl Iterator<Item = &str> {
        let topics = self.configs.iter().filter(|resource| resource.kind == ResourceType::Topic);
        topics.map(|resource| resource.name.as_str())
    }
}
