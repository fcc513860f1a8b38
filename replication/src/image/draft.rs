//! Builds a new image by replaying records into a draft. This is the only way to change an image.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_wire::{PartitionId, Uuid};

use super::delta::{ImageDelta, Touched};
use super::{BrokerRegistration, ControllerRegistration, Image, Partition, SharedMap, Topic};
use crate::controller::tier;
use crate::record::{
    BrokerRegistrationChangeRecord, ClientQuotaRecord, ConfigRecord, FeatureLevelRecord,
    PartitionChangeRecord, PartitionRecord, ProducerIdsRecord, Record, RegisterBrokerRecord,
    RegisterControllerRecord, TopicRecord,
};
use crate::types::{BrokerId, ConfigResource, ResourceType};

/// A record is inconsistent with the image. The log is corrupt or mixes records of different logs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// A record names a topic id that does not exist.
    #[error("no topic has id {0}")]
    UnknownTopic(Uuid),
    /// A topic record reuses a name or an id that exists.
    #[error("topic {0} or its id already exists")]
    TopicExists(String),
    /// A record names a partition that does not exist.
    #[error("topic {topic} has no partition {index}")]
    UnknownPartition {
        /// The topic's name.
        topic: String,
        /// The partition's index.
        index: i32,
    },
    /// A record names a broker that is not registered, or is registered with another epoch.
    #[error("broker {broker} is not registered with epoch {epoch}")]
    UnknownBroker {
        /// The broker's id.
        broker: BrokerId,
        /// The broker epoch in the record.
        epoch: i64,
    },
    /// A configuration record names a resource type that does not exist.
    #[error("unknown resource type {0}")]
    UnknownResourceType(i8),
    /// A record would decrease the next producer id.
    #[error("the next producer id decreases from {next} to {record}")]
    ProducerIds {
        /// The next producer id in the image.
        next: i64,
        /// The next producer id in the record.
        record: i64,
    },
    /// A transaction begins inside another one, or ends when none is open.
    #[error("{0}")]
    Transaction(&'static str),
}

/// A mutable image into which records are replayed.
#[derive(Clone, Debug)]
pub struct ImageDraft {
    base: Image,
    pub(super) image: Image,
    touched: Touched,
    deleted_topics: BTreeSet<Uuid>,
}

impl ImageDraft {
    /// Creates a draft from `base`.
    pub fn new(base: &Image) -> Self {
        Self {
            base: base.clone(),
            image: base.clone(),
            touched: Touched::default(),
            deleted_topics: BTreeSet::new(),
        }
    }

    /// Returns the current state, for decisions that are made before the draft is finished.
    pub const fn image(&self) -> &Image {
        &self.image
    }

    /// Returns the ids of the topics whose deletion this draft has replayed.
    pub const fn deleted_topics(&self) -> &BTreeSet<Uuid> {
        &self.deleted_topics
    }

    /// Applies the record at `offset` of the metadata log. For the records of a snapshot, `offset`
    /// is the last offset that the snapshot covers.
    ///
    /// After an error the draft is partly modified and must be dropped.
    pub fn replay(&mut self, offset: i64, record: &Record) -> Result<(), ReplayError> {
        self.image.offset = offset;

        match (record, self.image.transaction.take()) {
            (Record::BeginTransaction(_), None) => {
                self.image.transaction = Some(Arc::default());
            }
            (Record::BeginTransaction(_), Some(_)) => {
                return Err(ReplayError::Transaction(
                    "a metadata transaction begins inside another one",
                ));
            }
            (Record::EndTransaction(_), Some(records)) => {
                for record in records.iter() {
                    self.apply(record)?;
                }
            }
            (Record::AbortTransaction(_), Some(_)) => {}
            (Record::EndTransaction(_) | Record::AbortTransaction(_), None) => {
                return Err(ReplayError::Transaction(
                    "a metadata transaction ends, but none is open",
                ));
            }
            (record, Some(mut records)) => {
                Arc::make_mut(&mut records).push(record.clone());
                self.image.transaction = Some(records);
            }
            (record, None) => self.apply(record)?,
        }
        Ok(())
    }

    /// Replaces the draft's state with an image that was loaded from a snapshot.
    pub fn reset_to(&mut self, image: &Image) {
        // Anything may differ now, so the delta must compare everything.
        for version in [&self.base, &self.image, image] {
            self.touched.add_all(version);
        }
        self.image = image.clone();
    }

    /// Returns the finished image and its difference from the base image.
    pub fn finish(self) -> (Arc<Image>, ImageDelta) {
        let delta = ImageDelta::between(&self.base, &self.image, &self.touched);
        (Arc::new(self.image), delta)
    }

    fn apply(&mut self, record: &Record) -> Result<(), ReplayError> {
        match record {
            Record::RegisterBroker(record) => self.register_broker(record),
            Record::UnregisterBroker(record) => {
                // This only verifies that the broker is registered with that epoch.
                self.registered(record.broker_id, record.broker_epoch)?;
                Arc::make_mut(&mut self.image.brokers).remove(&record.broker_id);
            }
            Record::Topic(record) => return self.create_topic(record),
            Record::Partition(record) => return self.set_partition(record),
            Record::Config(record) => return self.set_config(record),
            Record::PartitionChange(record) => return self.change_partition(record),
            Record::FenceBroker(record) => {
                self.registered(record.id, record.epoch)?.fenced = true;
            }
            Record::UnfenceBroker(record) => {
                self.registered(record.id, record.epoch)?.fenced = false;
            }
            Record::RemoveTopic(record) => return self.remove_topic(record.topic_id),
            Record::FeatureLevel(record) => self.set_feature(record),
            Record::ClientQuota(record) => self.set_quota(record),
            Record::ProducerIds(record) => return self.set_producer_ids(record),
            Record::BrokerRegistrationChange(record) => return self.change_broker(record),
            Record::RegisterController(record) => self.register_controller(record),
            Record::UnregisterController(record) => {
                Arc::make_mut(&mut self.image.controllers).remove(&record.controller_id);
            }
            Record::ClearElr(record) => return self.clear_elr(&record.topic_name),
            Record::DelegationToken(_)
            | Record::UserScramCredential(_)
            | Record::AccessControlEntry(_)
            | Record::RemoveAccessControlEntry(_)
            | Record::RemoveUserScramCredential(_)
            | Record::RemoveDelegationToken(_) => self.apply_security(record),
            // These records do not change the state. `replay` has already handled transactions.
            Record::NoOp(_)
            | Record::ZkMigrationState(_)
            | Record::BeginTransaction(_)
            | Record::EndTransaction(_)
            | Record::AbortTransaction(_) => {}
        }

        Ok(())
    }

    fn apply_security(&mut self, record: &Record) {
        let image = &mut self.image;
        if let Record::DelegationToken(token) = record {
            image.tokens.insert_mut(token.token_id.clone(), token.clone());
        } else if let Record::RemoveDelegationToken(token) = record {
            image.tokens.remove_mut(&token.token_id);
        } else if let Record::UserScramCredential(credential) = record {
            let key = (credential.name.clone(), credential.mechanism);
            image.scram.insert_mut(key, credential.clone());
        } else if let Record::RemoveUserScramCredential(removed) = record {
            let key = (removed.name.clone(), removed.mechanism);
            image.scram.remove_mut(&key);
            self.touched.deleted_credentials.insert(key);
        } else if let Record::AccessControlEntry(entry) = record {
            image.acls.insert(entry);
            self.touched.acls.insert(entry.id);
        } else if let Record::RemoveAccessControlEntry(entry) = record {
            image.acls.remove(entry.id);
            self.touched.acls.insert(entry.id);
        }
    }

    fn register_broker(&mut self, record: &RegisterBrokerRecord) {
        let registration = BrokerRegistration {
            id: record.broker_id,
            epoch: record.broker_epoch,
            incarnation_id: record.incarnation_id,
            endpoints: record.end_points.clone(),
            features: record.features.clone(),
            rack: record.rack.clone(),
            fenced: record.fenced,
            in_controlled_shutdown: record.in_controlled_shutdown,
            log_dirs: record.log_dirs.clone(),
            cordoned_log_dirs: record.cordoned_log_dirs.clone(),
        };
        Arc::make_mut(&mut self.image.brokers).insert(record.broker_id, registration);
    }

    fn register_controller(&mut self, record: &RegisterControllerRecord) {
        let registration = ControllerRegistration {
            id: record.controller_id,
            incarnation_id: record.incarnation_id,
            zk_migration_ready: record.zk_migration_ready,
            endpoints: record.end_points.clone(),
            features: record.features.clone(),
        };
        Arc::make_mut(&mut self.image.controllers).insert(record.controller_id, registration);
    }

    fn registered(
        &mut self,
        broker: BrokerId,
        epoch: i64,
    ) -> Result<&mut BrokerRegistration, ReplayError> {
        Arc::make_mut(&mut self.image.brokers)
            .get_mut(&broker)
            .filter(|registration| registration.epoch == epoch)
            .ok_or(ReplayError::UnknownBroker { broker, epoch })
    }

    fn change_broker(
        &mut self,
        record: &BrokerRegistrationChangeRecord,
    ) -> Result<(), ReplayError> {
        let registration = self.registered(record.broker_id, record.broker_epoch)?;

        // Zero and empty fields mean no change. `fenced` is 1 to fence and -1 to unfence.
        if record.fenced != 0 {
            registration.fenced = record.fenced > 0;
        }
        if record.in_controlled_shutdown > 0 {
            registration.in_controlled_shutdown = true;
        }
        if !record.log_dirs.is_empty() {
            registration.log_dirs.clone_from(&record.log_dirs);
        }
        if record.cordoned_log_dirs.is_some() {
            registration.cordoned_log_dirs.clone_from(&record.cordoned_log_dirs);
        }
        Ok(())
    }

    fn create_topic(&mut self, record: &TopicRecord) -> Result<(), ReplayError> {
        self.touched.topics.insert(record.topic_id);
        self.image.topics.create(&record.name, record.topic_id)
    }

    fn store_partition(&mut self, topic: Uuid, partition: Partition) -> Result<(), ReplayError> {
        // The partitions of a new topic are reported with the topic.
        if self.base.topic_by_id(topic).is_some() {
            self.touched.partitions.insert(PartitionId::new(topic, partition.index));
        }
        self.image.topics.set_partition(topic, partition)
    }

    fn set_partition(&mut self, record: &PartitionRecord) -> Result<(), ReplayError> {
        let partition = Partition {
            index: record.partition_id,
            replicas: record.replicas.clone(),
            directories: record.directories.clone(),
            isr: record.isr.clone(),
            removing_replicas: record.removing_replicas.clone(),
            adding_replicas: record.adding_replicas.clone(),
            eligible_leader_replicas: record.eligible_leader_replicas.clone().unwrap_or_default(),
            last_known_elr: record.last_known_elr.clone().unwrap_or_default(),
            leader: record.leader,
            leader_recovery_state: record.leader_recovery_state,
            leader_epoch: record.leader_epoch,
            partition_epoch: record.partition_epoch,
        };
        self.store_partition(record.topic_id, partition)
    }

    fn change_partition(&mut self, record: &PartitionChangeRecord) -> Result<(), ReplayError> {
        let id = record.topic_id;
        let topic = self.image.topic_by_id(id).ok_or(ReplayError::UnknownTopic(id))?;
        let mut partition = topic.partition(record.partition_id).cloned().ok_or_else(|| {
            ReplayError::UnknownPartition {
                topic: topic.name.to_string(),
                index: record.partition_id,
            }
        })?;

        partition.apply(record);
        self.store_partition(id, partition)
    }

    fn remove_topic(&mut self, id: Uuid) -> Result<(), ReplayError> {
        let topic = self.image.topics.remove(id)?;
        self.deleted_topics.insert(id);
        self.touched.topics.insert(id);

        let resource = ConfigResource::topic(&topic.name);
        if self.image.configs.remove_mut(&resource) {
            self.touched.configs.insert(resource);
        }
        Ok(())
    }

    /// Clears the ELR and the last known ELR of one topic, or of all topics if `name` is empty.
    fn clear_elr(&mut self, name: &str) -> Result<(), ReplayError> {
        let topics: Vec<Arc<Topic>> = if name.is_empty() {
            self.image.topics().cloned().collect()
        } else {
            self.image.topic(name).cloned().into_iter().collect()
        };

        for topic in topics {
            for partition in topic.partitions() {
                let Partition { eligible_leader_replicas, last_known_elr, .. } = partition;
                if eligible_leader_replicas.is_empty() && last_known_elr.is_empty() {
                    continue;
                }
                // Like any change, this bumps the partition epoch that leaders are checked against.
                self.change_partition(&PartitionChangeRecord {
                    eligible_leader_replicas: Some(Vec::new()),
                    last_known_elr: Some(Vec::new()),
                    ..PartitionChangeRecord::none(topic.id, partition.index)
                })?;
            }
        }
        Ok(())
    }

    fn set_config(&mut self, record: &ConfigRecord) -> Result<(), ReplayError> {
        let kind = ResourceType::from_id(record.resource_type)
            .ok_or(ReplayError::UnknownResourceType(record.resource_type))?;
        let resource = ConfigResource { kind, name: record.resource_name.clone() };
        self.touched.configs.insert(resource.clone());
        // The tier's bookkeeping is stored as broker settings, but configures nothing.
        self.touched.has_broker_setting |= kind == ResourceType::Broker
            && !record.name.starts_with(tier::DELETED)
            && record.name != tier::HISTORY;

        set_nested(&mut self.image.configs, resource, &record.name, record.value.clone());
        Ok(())
    }

    fn set_feature(&mut self, record: &FeatureLevelRecord) {
        let features = Arc::make_mut(&mut self.image.features);
        match record.feature_level {
            0 => features.remove(&record.name),
            level => features.insert(record.name.clone(), level),
        };
    }

    fn set_quota(&mut self, record: &ClientQuotaRecord) {
        let entity: super::QuotaEntity = record
            .entity
            .iter()
            .map(|part| (part.entity_type.clone(), part.entity_name.clone()))
            .collect_tree();
        self.touched.quotas.insert(entity.clone());

        let value = if record.remove { None } else { Some(record.value) };
        set_nested(&mut self.image.quotas, entity, &record.key, value);
    }

    fn set_producer_ids(&mut self, record: &ProducerIdsRecord) -> Result<(), ReplayError> {
        let next = self.image.next_producer_id;
        if record.next_producer_id < next {
            return Err(ReplayError::ProducerIds { next, record: record.next_producer_id });
        }
        self.image.next_producer_id = record.next_producer_id;
        Ok(())
    }
}

/// Sets or removes one value of `owner`. An owner without values has no entry.
fn set_nested<K: Clone + Ord, V: Clone>(
    map: &mut SharedMap<K, BTreeMap<String, V>>,
    owner: K,
    name: &str,
    value: Option<V>,
) {
    match (map.get_mut(&owner), value) {
        (Some(values), Some(value)) => {
            values.insert(name.to_owned(), value);
        }
        (Some(values), None) => {
            values.remove(name);
            if values.is_empty() {
                map.remove_mut(&owner);
            }
        }
        (None, Some(value)) => map.insert_mut(owner, BTreeMap::from([(name.to_owned(), value)])),
        (None, None) => {}
    }
}
