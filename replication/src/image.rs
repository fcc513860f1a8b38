//! The metadata image: the immutable cluster state at one offset of the metadata log.
//!
//! The parts that clients can grow are persistent trees, so a change copies only one path of each.
//! Only an [`ImageDraft`] creates new images. Lookups are O(log n). Iteration is always in key
//! order, so that two replays of the same log give byte-identical results.

mod acls;
mod delta;
mod draft;
mod parts;
mod quorum;
mod quotas;
mod snapshot;
mod topics;

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_wire::Uuid;

pub use delta::ImageDelta;
pub use draft::{ImageDraft, ReplayError};
pub(crate) use parts::ScramCredential;
pub use parts::{
    AccessControlEntry, BrokerRegistration, ControllerRegistration, DelegationToken, Endpoint,
    FeatureRange, Partition, QuotaEntity, Topic,
};
pub use quorum::Quorum;
pub use quotas::QuotaMatch;
pub use snapshot::{InTransaction, SNAPSHOT_BATCH_RECORDS_MAX};

use self::acls::Acls;
use self::topics::{BrokerCounts, Topics};
use crate::record::Record;
use crate::types::{BrokerId, ConfigResource};
use crate::visits;

/// The configuration overrides of one resource, by name.
pub type Overrides = BTreeMap<String, String>;

/// An ordered map whose clones share all entries that neither has changed.
type SharedMap<K, V> = rpds::RedBlackTreeMapSync<K, V>;

/// The cluster's state. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Image {
    /// The offset of the last record in the image, or -1 if there is none.
    offset: i64,
    topics: Topics,
    configs: SharedMap<ConfigResource, Overrides>,
    brokers: Arc<BTreeMap<BrokerId, BrokerRegistration>>,
    controllers: Arc<BTreeMap<BrokerId, ControllerRegistration>>,
    features: Arc<BTreeMap<String, i16>>,
    next_producer_id: i64,
    quotas: SharedMap<QuotaEntity, BTreeMap<String, f64>>,
    scram: SharedMap<(String, i8), ScramCredential>,
    acls: Acls,
    tokens: SharedMap<String, DelegationToken>,
    /// The records of an open metadata transaction. They have not taken effect yet.
    transaction: Option<Arc<Vec<Record>>>,
    quorum: Quorum,
}

impl Image {
    /// Returns the image of an empty metadata log.
    pub fn empty() -> Self {
        Self { offset: -1, ..Self::default() }
    }

    /// Returns the offset of the last record in the image, or -1 if there is none.
    pub const fn offset(&self) -> i64 {
        self.offset
    }

    /// Looks up a topic by name.
    pub fn topic(&self, name: &str) -> Option<&Arc<Topic>> {
        self.topics.by_name(name)
    }

    /// Looks up a topic by id.
    pub fn topic_by_id(&self, id: Uuid) -> Option<&Arc<Topic>> {
        self.topics.by_id(id)
    }

    /// Looks up a partition by topic name and index.
    pub fn partition(&self, topic: &str, index: i32) -> Option<&Partition> {
        self.topic(topic)?.partition(index)
    }

    /// Returns all topics in name order.
    pub fn topics(&self) -> impl DoubleEndedIterator<Item = &Arc<Topic>> {
        self.topics.iter()
    }

    /// Returns the topics in name order, starting at `from`. Paginated responses use this.
    pub fn topics_from<'a>(&'a self, from: &str) -> impl Iterator<Item = &'a Arc<Topic>> {
        self.topics.iter_from(from)
    }

    /// Returns the number of topics.
    pub fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Returns the total number of partitions of all topics.
    pub const fn partition_count(&self) -> usize {
        self.topics.partition_count()
    }

    /// Returns the number of replicas that are assigned to a log directory of a broker.
    pub fn replica_count(&self, broker: BrokerId, directory: Uuid) -> usize {
        self.topics.replica_count(broker, directory)
    }

    /// Returns a broker's share of the topics that are not internal.
    pub(crate) fn broker_counts(&self, broker: BrokerId) -> BrokerCounts {
        self.topics.broker_counts(broker)
    }

    /// Returns the name of a topic that appears as `key` in metrics.
    pub(crate) fn topic_with_collision_key(&self, key: &str) -> Option<&str> {
        self.topics.name_with_collision_key(key)
    }

    /// Returns the configuration overrides of a resource, or `None` if it has none.
    pub fn config(&self, resource: &ConfigResource) -> Option<&Overrides> {
        self.configs.get(resource)
    }

    /// Returns the configuration overrides of a topic.
    pub fn topic_config(&self, topic: &str) -> Option<&Overrides> {
        self.config(&ConfigResource::topic(topic))
    }

    /// The dynamic configuration of one broker.
    pub fn broker_config(&self, broker: BrokerId) -> Option<&Overrides> {
        self.config(&ConfigResource::broker(broker))
    }

    /// Returns the dynamic cluster-wide defaults for all brokers.
    pub fn cluster_config(&self) -> Option<&Overrides> {
        self.config(&ConfigResource::cluster_default())
    }

    /// Every resource that has overrides.
    pub fn configs(&self) -> impl Iterator<Item = (&ConfigResource, &Overrides)> {
        self.configs.iter().inspect(visits::record)
    }

    /// A broker's registration.
    pub fn broker(&self, id: BrokerId) -> Option<&BrokerRegistration> {
        self.brokers.get(&id)
    }

    /// Returns the replicas whose broker is fenced or unregistered, or whose log directory is
    /// offline.
    pub fn offline_replicas(&self, partition: &Partition) -> Vec<BrokerId> {
        let is_online = |id: BrokerId| {
            let broker = self.broker(id).filter(|broker| !broker.fenced);
            broker.is_some_and(|broker| broker.is_online(partition.directory(id)))
        };
        partition.replicas.iter().copied().filter(|id| !is_online(*id)).collect()
    }

    /// Returns all broker registrations in id order, including fenced brokers.
    pub fn brokers(&self) -> impl DoubleEndedIterator<Item = &BrokerRegistration> {
        self.brokers.values()
    }

    /// Returns the registrations of brokers that are neither fenced nor shutting down.
    pub fn live_brokers(&self) -> impl DoubleEndedIterator<Item = &BrokerRegistration> {
        self.brokers().filter(|broker| broker.is_live())
    }

    /// All controllers' registrations, by id.
    pub fn controllers(&self) -> impl Iterator<Item = &ControllerRegistration> {
        self.controllers.values()
    }

    /// The finalized level of a feature; 0 when it has none.
    pub fn feature_level(&self, name: &str) -> i16 {
        self.features.get(name).copied().unwrap_or(0)
    }

    /// All finalized features, by name.
    pub(crate) fn features(&self) -> impl Iterator<Item = (&str, i16)> {
        self.features.iter().map(|(name, level)| (name.as_str(), *level))
    }

    /// Returns the first producer id that has not been allocated to a block.
    pub const fn next_producer_id(&self) -> i64 {
        self.next_producer_id
    }

    /// Every client quota: the entity and its limits by key.
    pub fn quotas(&self) -> impl Iterator<Item = (&QuotaEntity, &BTreeMap<String, f64>)> {
        self.quotas.iter().inspect(visits::record)
    }

    /// Returns the quotas that are set for exactly this entity.
    pub fn quota(&self, entity: &QuotaEntity) -> Option<&BTreeMap<String, f64>> {
        self.quotas.get(entity)
    }

    /// A user's SCRAM credential for a mechanism (1 SHA-256, 2 SHA-512).
    pub fn scram_credential(&self, user: &str, mechanism: i8) -> Option<&ScramCredential> {
        self.scram.get(&(user.to_owned(), mechanism))
    }

    /// All SCRAM credentials, by user and mechanism.
    pub fn scram_credentials(&self) -> impl Iterator<Item = &ScramCredential> {
        self.scram.values().inspect(visits::record)
    }

    /// All access control entries, by id.
    pub fn acls(&self) -> impl Iterator<Item = &AccessControlEntry> {
        self.acls.iter()
    }

    /// Returns the entries with exactly this resource name and, if one is given, this principal.
    pub(crate) fn acls_named<'a>(
        &'a self,
        resource: &str,
        principal: Option<&str>,
    ) -> impl Iterator<Item = &'a AccessControlEntry> {
        self.acls.named(resource, principal)
    }

    /// Returns the entries with the resource name, the principal and the host of `entry`.
    pub(crate) fn acls_like(
        &self,
        entry: &AccessControlEntry,
    ) -> impl Iterator<Item = &AccessControlEntry> {
        self.acls.like(entry)
    }

    /// All delegation tokens, by id.
    pub fn delegation_tokens(&self) -> impl Iterator<Item = &DelegationToken> {
        self.tokens.values().inspect(visits::record)
    }

    /// The delegation token with this id.
    pub fn delegation_token(&self, id: &str) -> Option<&DelegationToken> {
        self.tokens.get(id)
    }

    /// Returns the KRaft version and the voter set from the quorum's control records.
    pub const fn quorum(&self) -> &Quorum {
        &self.quorum
    }

    /// Whether a metadata transaction is open. No snapshot may be taken while one is.
    pub const fn in_transaction(&self) -> bool {
        self.transaction.is_some()
    }
}
