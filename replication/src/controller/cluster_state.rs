//! The active controller's state in a multi-broker cluster: the image including all decisions so
//! far, and an index from brokers to their partitions.
//!
//! The image may be ahead of the committed metadata, because several decisions can share one batch
//! and each builds on the previous ones. If the batch is lost, the state is rebuilt from the
//! committed image.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_wire::PartitionId;

use super::METADATA_VERSION;
use super::features::{ELR_VERSION, MIN_ISR};
use super::health::HealthReports;
use super::recovery::Reports;
use super::replica_index::ReplicaIndex;
use crate::defaults::MinIsr;
use crate::image::{
    BrokerRegistration, Image, ImageDelta, ImageDraft, Partition, ReplayError, Topic,
};
use crate::record::Record;
use crate::types::BrokerId;

/// The defaults of the brokers' files, used when neither the topic nor the cluster overrides them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaRules {
    /// The default for `min.insync.replicas`.
    pub min_isr: MinIsr,
    /// The default for `unclean.leader.election.enable`.
    pub unclean_election: bool,
}

/// The state from which the active controller makes decisions, including uncommitted changes.
#[derive(Clone, Debug)]
pub struct ClusterState {
    image: Arc<Image>,
    rules: ReplicaRules,
    pub(super) replicas: ReplicaIndex,
    pub(super) reports: Reports,
    pub(super) health: HealthReports,
}

impl ClusterState {
    /// Builds the state when a node becomes the active controller. O(partitions).
    pub fn new(image: Arc<Image>, rules: ReplicaRules) -> Self {
        let replicas = ReplicaIndex::of(&image);
        Self { image, rules, replicas, reports: Reports::default(), health: HealthReports::new() }
    }

    /// Returns the image as of the last decision.
    pub const fn image(&self) -> &Arc<Image> {
        &self.image
    }

    /// Applies the records of a decision, so that the next decision builds on them.
    ///
    /// `next_offset` is the offset of the first record in the metadata log. An error means that the
    /// records were not derived from this state, which is then left unchanged.
    pub fn replay(
        &mut self,
        next_offset: i64,
        records: &[Record],
    ) -> Result<ImageDelta, ReplayError> {
        let mut draft = ImageDraft::new(&self.image);
        for (record, offset) in records.iter().zip(next_offset..) {
            draft.replay(offset, record)?;
        }

        let (image, delta) = draft.finish();
        self.replicas.follow(&self.image, &delta);
        self.image = image;
        Ok(delta)
    }

    /// Resets the state to the committed image and discards uncommitted decisions. O(partitions).
    pub fn reset_to(&mut self, image: Arc<Image>) {
        self.replicas = ReplicaIndex::of(&image);
        self.image = image;
    }

    /// Checks the invariants that hold after every decision. It is O(partitions) and meant for
    /// tests.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        assert_eq!(self.replicas, ReplicaIndex::of(&self.image), "the index follows the image");
        for topic in self.image.topics() {
            let rules = self.topic_rules(&topic.name);
            for partition in topic.partitions() {
                self.check_partition_invariants(
                    rules,
                    partition,
                    self.is_suspect(topic, partition),
                );
            }
        }
    }

    /// Asserts one partition's invariants. A suspect one may lack a leader until logs are compared.
    fn check_partition_invariants(
        &self,
        rules: TopicRules,
        partition: &Partition,
        is_suspect: bool,
    ) {
        let Partition { replicas, isr, eligible_leader_replicas: elr, leader, .. } = partition;
        let are_replicas = |ids: &[BrokerId]| ids.iter().all(|id| replicas.contains(id));
        let are_distinct =
            |ids: &[BrokerId]| ids.iter().collect_tree::<BTreeSet<_>>().len() == ids.len();

        assert!(!replicas.is_empty() && are_distinct(replicas), "replicas: {partition:?}");
        assert!(
            are_distinct(isr) && are_replicas(isr),
            "the ISR is made of replicas: {partition:?}"
        );
        assert!(
            are_distinct(elr) && are_replicas(elr),
            "the ELR is made of replicas: {partition:?}"
        );
        assert!(!elr.iter().any(|id| isr.contains(id)), "ISR and ELR are disjoint: {partition:?}");
        assert!(rules.has_elr || !isr.is_empty(), "the ISR is never empty: {partition:?}");

        let adding = &partition.adding_replicas;
        let removing = &partition.removing_replicas;
        assert!(
            are_replicas(adding) && are_replicas(removing),
            "a reassignment is of replicas: {partition:?}"
        );

        let can_lead = |id: &BrokerId| self.can_lead(partition, *id);
        if *leader == BrokerId::NONE {
            let candidates = if isr.is_empty() { elr } else { isr };
            assert!(
                is_suspect || !candidates.iter().any(can_lead),
                "a partition with an electable replica has a leader: {partition:?}"
            );
        } else {
            assert!(isr.contains(leader) && can_lead(leader), "the leader serves: {partition:?}");
        }
    }

    /// Replaces the defaults, because the brokers have declared others.
    pub const fn set_rules(&mut self, rules: ReplicaRules) {
        self.rules = rules;
    }

    /// Returns the effective ISR and election settings of a topic.
    pub(super) fn topic_rules(&self, topic: &str) -> TopicRules {
        let setting = |name: &str| {
            let of_topic = self.image.topic_config(topic).and_then(|overrides| overrides.get(name));
            of_topic
                .or_else(|| self.image.cluster_config().and_then(|overrides| overrides.get(name)))
        };

        let min_isr = setting(MIN_ISR).and_then(|value| value.parse().ok());
        let unclean = setting("unclean.leader.election.enable");
        TopicRules {
            min_isr: min_isr.map_or(self.rules.min_isr, MinIsr::Fixed),
            unclean_election: unclean
                .map_or(self.rules.unclean_election, |value| value.eq_ignore_ascii_case("true")),
            has_elr: self.image.feature_level(ELR_VERSION) > 0,
            metadata_version: self.image.feature_level(METADATA_VERSION),
        }
    }

    pub(super) fn partition(&self, key: PartitionId) -> Option<(&Topic, &Partition)> {
        let PartitionId { topic: topic_id, index } = key;
        let topic = self.image.topic_by_id(topic_id)?;
        Some((topic, topic.partition(index)?))
    }

    /// Returns the partitions of which `broker` has a replica and that `is_selected` accepts.
    pub(super) fn partitions_of(
        &self,
        broker: BrokerId,
        is_selected: impl Fn(&Partition) -> bool,
    ) -> impl Iterator<Item = PartitionId> {
        self.replicas.replicas_of(broker).filter(move |key| {
            self.partition(*key).is_some_and(|(_, partition)| is_selected(partition))
        })
    }

    /// Whether a broker is live and has a replica of the partition in a log directory that is online.
    pub(super) fn can_lead(&self, partition: &Partition, id: BrokerId) -> bool {
        let is_online =
            self.image.broker(id).is_some_and(|broker| broker.is_online(partition.directory(id)));
        is_online && self.is_live(id) && partition.replicas.contains(&id)
    }

    /// Whether a broker is active, that is, neither fenced nor in controlled shutdown.
    pub(super) fn is_live(&self, broker: BrokerId) -> bool {
        self.image.broker(broker).is_some_and(BrokerRegistration::is_live)
    }
}

/// The effective ISR and election settings of one topic.
#[derive(Clone, Copy, Debug)]
pub(super) struct TopicRules {
    /// The topic's `min.insync.replicas`. It is capped at a partition's replica count when used.
    pub(super) min_isr: MinIsr,
    /// Whether a replica that lacks committed records may be elected instead of waiting for one
    /// that has them.
    pub(super) unclean_election: bool,
    /// Whether eligible leader replicas (ELR) are tracked outside the ISR (KIP-966).
    pub(super) has_elr: bool,
    pub(super) metadata_version: i16,
}
