//! A directed scenario in which a share coordinator learns of a possible loss after the leader.

use std::collections::BTreeSet;

use millrace_engine::{BatchBuilder, BatchSpec};
use millrace_net::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_replication::loss::Losses;

use super::share::{self, ShareWorker};
use super::site::{Side, Site};
use super::{Checked, TIERED, Topic};
use crate::cluster::node::id_of;
use crate::cluster::{MS, Plant, SECOND};

const STATE_TOPIC: Topic = "__share_group_state";

/// Runs the scenario. It is a violation if a confirmed record is delivered again.
pub fn play(seed: u64) -> Checked {
    let mut site = Site::new(seed, 3, Plant::None, false);
    site.nodes_mut().iter_mut().for_each(|node| node.has_default_timeouts = true);
    site.await_health()?;

    let controller = site.cluster.quorum_leader().ok_or("the quorum has no leader")?;
    let leader = (controller + 1) % 3;
    let coordinator = (controller + 2) % 3;
    create_topic_on(&mut site, TIERED, leader)?;
    create_topic_on(&mut site, STATE_TOPIC, coordinator)?;

    ShareWorker::configure(&mut site)?;
    site.until("the group has a state", |site| {
        share::join(site)?;
        Ok(share::fetch(site, 0, Vec::new())?.filter(|data| data.error_code == 0))
    })?;
    site.await_health()?;

    // The only replica reboots, so its disk may be an old copy.
    let now = site.cluster.now;
    site.cluster.nodes[leader].lose_power(now + 10 * MS);
    site.cluster.network.partition(controller, coordinator, now + 5 * SECOND);
    write(&mut site)?;
    site.wait("the leader knows the loss", |site| knows_loss(site, leader))?;
    if knows_loss(&site, coordinator) {
        return Err("the coordinator is not late".to_owned());
    }

    let mut confirmed = BTreeSet::new();
    accept_until(&mut site, 0, &mut confirmed)?;

    site.wait("the coordinator knows the loss", |site| knows_loss(site, coordinator))?;
    write(&mut site)?;
    accept_until(&mut site, 1, &mut confirmed)
}

fn knows_loss(site: &Site, node: usize) -> bool {
    let image = site.cluster.nodes[node].image();
    image.is_some_and(|image| Losses::of(image, TIERED, 0) != Losses::default())
}

/// Creates a topic with one partition and one replica.
fn create_topic_on(site: &mut Site, topic: Topic, node: usize) -> Checked {
    let assignment =
        CreatableReplicaAssignment { partition_index: 0, broker_ids: vec![id_of(node).0] };
    let name = "min.insync.replicas".to_owned();
    let topics = vec![CreatableTopic {
        name: topic.to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: vec![assignment],
        configs: vec![CreatableTopicConfig { name, value: Some("1".to_owned()) }],
    }];

    let request = CreateTopicsRequest { topics, ..Default::default() };
    site.retry(Side::Main, topic, &request, 5, |response| response.topics[0].error_code).map(drop)
}

fn write(site: &mut Site) -> Checked {
    let mut batch = BatchBuilder::new(BatchSpec::default());
    batch.append(site.cluster.nodes[0].world.now().wall.0, None, Some(b"value"), &[]);
    let partition_data = vec![PartitionProduceData { index: 0, records: batch.build().ok() }];
    let topic_data =
        vec![TopicProduceData { name: TIERED.to_owned(), partition_data, ..Default::default() }];

    let request = ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 500, topic_data };
    site.retry(Side::Main, TIERED, &request, 9, |response| {
        response.responses[0].partition_responses[0].error_code
    })
    .map(drop)
}

/// Accepts records until the one at `offset` is confirmed.
fn accept_until(site: &mut Site, offset: i64, confirmed: &mut BTreeSet<i64>) -> Checked {
    site.until(&format!("offset {offset} is confirmed"), |site| {
        let acquired = share::fetch(site, 0, Vec::new())?.unwrap_or_default().acquired_records;
        let offsets: BTreeSet<i64> =
            acquired.iter().flat_map(|range| range.first_offset..=range.last_offset).collect();
        if let Some(repeated) = offsets.intersection(confirmed).next() {
            return Err(format!("offset {repeated} is delivered after it was confirmed"));
        }

        if share::accept(site, &acquired)? {
            confirmed.extend(offsets);
        }
        Ok(confirmed.contains(&offset).then_some(()))
    })
}
