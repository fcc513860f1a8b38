//! A cache of each topic's resolved configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_engine::{LogConfig, ValidationRules};
use millrace_replication::controller::is_internal_topic;
use millrace_replication::defaults::MinIsr;
use millrace_replication::image::Topic;
use millrace_replication::{Image, ImageDelta};
use millrace_wire::Uuid;

use crate::context::received::TopicCounts;
use crate::settings::topic_config;
use crate::setup::Setup;
use crate::shared::clock::Uncertainty;

/// A topic and its resolved configuration.
#[derive(Debug)]
pub(crate) struct TopicInfo {
    pub topic: Arc<Topic>,
    /// True for Kafka's internal topics, which clients may not write to.
    pub is_internal: bool,
    /// The rules for validating produced batches.
    pub rules: ValidationRules,
    /// `millrace.merge.ms`, or 0 if batches are not merged.
    pub merge_ms: u64,
    /// `millrace.segment.compression.lag.ms`, if closed segments are compressed.
    pub compression_lag_ms: Option<u64>,
    /// Whether compression may close a segment before `segment.ms`.
    pub closes_early: bool,
    /// `min.insync.replicas`.
    pub min_isr: MinIsr,
    /// `unclean.leader.election.enable`.
    pub allows_unclean_election: bool,
    pub log_config: Arc<LogConfig>,
    /// What producers have sent to this shard. Other shards must not add to it.
    pub received: Arc<TopicCounts>,
}

/// The topics that have been looked up since they last changed.
#[derive(Debug, Default)]
pub(crate) struct Topics {
    by_id: BTreeMap<Uuid, Arc<TopicInfo>>,
    by_name: BTreeMap<Arc<[u8]>, Arc<TopicInfo>>,
    uncertainty: Uncertainty,
}

impl Topics {
    /// Makes validation accept the timestamps that fit any credible time.
    pub(super) fn set_uncertainty(&mut self, uncertainty: Uncertainty) {
        if std::mem::replace(&mut self.uncertainty, uncertainty) != uncertainty {
            self.clear();
        }
    }

    /// Removes the topics that a new image has changed.
    pub(crate) fn invalidate(&mut self, delta: &ImageDelta) {
        if delta.broker_settings_changed {
            return self.clear();
        }

        let partitions = delta.created_partitions.iter().chain(&delta.changed_partitions);
        let topics = partitions.map(|(topic, _)| topic).chain(&delta.deleted_topics);
        for name in topics.map(|topic| &*topic.name).chain(delta.reconfigured_topics()) {
            if let Some(info) = self.by_name.remove(name.as_bytes()) {
                self.by_id.remove(&info.topic.id);
            }
        }
    }

    /// Empties the cache.
    pub(crate) fn clear(&mut self) {
        self.by_id.clear();
        self.by_name.clear();
    }

    pub(crate) fn by_name(
        &mut self,
        setup: &Setup,
        image: &Image,
        name: &(impl AsRef<[u8]> + ?Sized),
    ) -> Option<Arc<TopicInfo>> {
        if let Some(info) = self.by_name.get(name.as_ref()) {
            return Some(Arc::clone(info));
        }

        let topic = image.topic(str::from_utf8(name.as_ref()).ok()?)?;
        Some(self.resolve(setup, image, topic))
    }

    pub(crate) fn by_id(
        &mut self,
        setup: &Setup,
        image: &Image,
        id: Uuid,
    ) -> Option<Arc<TopicInfo>> {
        if let Some(info) = self.by_id.get(&id) {
            return Some(Arc::clone(info));
        }
        Some(self.resolve(setup, image, image.topic_by_id(id)?))
    }

    fn resolve(&mut self, setup: &Setup, image: &Image, topic: &Arc<Topic>) -> Arc<TopicInfo> {
        let config = topic_config::resolve(setup, image, &topic.name);
        let Uncertainty { before_ms, after_ms } = self.uncertainty;
        let rules = ValidationRules {
            timestamp_before_max_ms: config.rules.timestamp_before_max_ms.saturating_add(before_ms),
            timestamp_after_max_ms: config.rules.timestamp_after_max_ms.saturating_add(after_ms),
            ..config.rules
        };

        let info = Arc::new(TopicInfo {
            topic: Arc::clone(topic),
            is_internal: is_internal_topic(&topic.name),
            rules,
            merge_ms: config.merge_ms,
            compression_lag_ms: config.compression_lag_ms,
            closes_early: config.closes_early,
            min_isr: config.min_isr,
            allows_unclean_election: config.allows_unclean_election,
            log_config: Arc::new(config.log),
            received: Arc::default(),
        });

        self.by_id.insert(topic.id, Arc::clone(&info));
        self.by_name.insert(Arc::clone(&topic.name).into(), Arc::clone(&info));
        info
    }
}

/// The topic of the group coordinator.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
