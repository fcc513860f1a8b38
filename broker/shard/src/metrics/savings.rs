//! The disk space that the compressed segments of each replica save.

use std::collections::BTreeMap;

use millrace_net::messages::api_versions::{BalancerFigure, NodeReport};
use millrace_status::savings::figure_name;
use millrace_status::storage::Stage;
use millrace_wire::{PartitionId, Uuid};

use crate::metrics::counters::Counters;

/// The saved bytes of those replicas of a shard that have any.
pub(crate) type Savings = BTreeMap<PartitionId, u64>;

/// The original bytes of the partitions that a shard leads, by topic and stage of compression.
pub(crate) type StageBytes = BTreeMap<(Uuid, Stage), u64>;

/// Returns the savings and the stages as named figures, because the released fields of a report cannot change.
pub(super) fn figures(shards: &[&Counters]) -> Vec<BalancerFigure> {
    let view = shards.first().map_or_default(|shard| shard.cluster.read());

    let mut by_name = BTreeMap::new();
    for shard in shards {
        for (id, bytes) in shard.savings.read().iter() {
            // The topic may have been deleted since the tally.
            let Some(topic) = view.image.topic_by_id(id.topic) else { continue };
            by_name.insert(figure_name(&topic.name, id.index), *bytes as i64);
        }
        for ((id, stage), bytes) in shard.compression_stages.read().iter() {
            let Some(topic) = view.image.topic_by_id(*id) else { continue };
            *by_name.entry(stage.figure_name(&topic.name)).or_default() += *bytes as i64;
        }
    }
    by_name.into_iter().map(|(name, value)| BalancerFigure { name, value }).collect()
}

/// Returns the saving that a node has reported for one of its replicas.
pub fn reported(report: &NodeReport, topic: &str, index: i32) -> i64 {
    if report.balancer.is_empty() {
        return 0;
    }

    let name = figure_name(topic, index);
    let found = report.balancer.binary_search_by(|figure| figure.name.cmp(&name));
    found.map_or(0, |position| report.balancer[position].value)
}
