//! Places the new partitions of a request, or explains why there are too few brokers.

use millrace_wire::Uuid;

use super::{Context, RECORDS_PER_REQUEST_MAX, Refusal, RefusalKind};
use crate::image::{BrokerRegistration, Image};
use crate::placement::{Availability, DRAINED_NODES, Placer, drained_nodes, nodes};
use crate::random::Random;
use crate::types::BrokerId;

/// The replica lists of consecutive partitions. Each list starts with the preferred leader.
pub(super) type Placement = Vec<Vec<BrokerId>>;

impl Context<'_> {
    /// Returns the placer for one request, so that each of its topics takes the earlier ones into account.
    pub(super) fn placer(&self) -> Placer {
        Placer::new(nodes(self.image, self.full_dirs))
    }
}

/// Places `count` more partitions of the topic with this id, which need not exist yet.
pub(super) fn place(
    image: &Image,
    placer: &mut Placer,
    topic: Uuid,
    count: usize,
    replication_factor: i16,
) -> Result<Placement, Refusal> {
    // Callers have replaced -1 by the default, and rejected other negative factors.
    let factor = usize::try_from(replication_factor).unwrap_or(0);
    // Each count includes the nodes with a better availability. A fenced node can be a follower.
    let usable = placer.count(Availability::Down);

    let running = placer.count(Availability::NearlyFull);
    if running == 0 {
        let has_cordoned = image.brokers().any(BrokerRegistration::is_cordoned);
        let detail = if has_cordoned { ", or have all their log directories cordoned" } else { "" };
        return Err(too_few_brokers(image, &format!("All brokers are currently fenced{detail}.")));
    }
    if factor > usable {
        let message = format!(
            "Unable to replicate the partition {replication_factor} time(s): The target \
             replication factor of {replication_factor} cannot be reached because only {usable} \
             broker(s) are registered or some brokers have all their log directories cordoned."
        );
        return Err(too_few_brokers(image, &message));
    }
    if count > RECORDS_PER_REQUEST_MAX {
        return Err(Refusal::new(
            RefusalKind::PolicyViolation,
            "Excessively large number of partitions per request.",
        ));
    }

    let existing = image.topic_by_id(topic);
    let partitions = existing.into_iter().flat_map(|topic| topic.partitions());
    placer.begin_topic(partitions.map(|partition| partition.replicas.as_slice()));

    #[expect(clippy::cast_possible_truncation, reason = "half of the id is enough for a seed")]
    let seed = topic.0 as u64 ^ existing.map_or(0, |topic| topic.partition_count()) as u64;
    Ok(placer.add_partitions(count, factor, &mut Random::new(seed)))
}

/// Adds the drained brokers, if there are any, to Kafka's message.
fn too_few_brokers(image: &Image, message: &str) -> Refusal {
    let drained = drained_nodes(image).into_iter().filter(|id| image.broker(*id).is_some());
    let drained: Vec<String> = drained.map(|id| id.to_string()).collect();
    let detail = if drained.is_empty() {
        String::new()
    } else {
        format!(" Drained brokers do not count ({DRAINED_NODES}={}).", drained.join(","))
    };
    Refusal::new(RefusalKind::InvalidReplicationFactor, format!("{message}{detail}"))
}
