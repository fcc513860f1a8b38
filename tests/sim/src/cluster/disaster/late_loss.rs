//! A directed scenario in which a share coordinator learns of a possible loss after the leader.

use std::collections::BTreeSet;

use millrace_net::messages::create_topics::CreatableTopic;
use millrace_replication::loss::Losses;
use millrace_requests as requests;

use super::share::{self, ShareWorker};
use super::site::{Side, Site};
use super::{Checked, TIERED, Topic};
use crate::cluster::script::Script as _;
use crate::cluster::topics::assigned_topic;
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
    let configs = requests::topic_configs(&[("min.insync.replicas", "1")]);
    site.ensure_topic(
        Side::Main.leader(topic),
        CreatableTopic { configs, ..assigned_topic(topic, [[node]]) },
    )
}

fn write(site: &mut Site) -> Checked {
    let batch =
        requests::single_record(site.cluster.nodes[0].world.now().wall.0, None, Some(b"value"));
    site.execute(Side::Main.leader(TIERED), &requests::produce(TIERED, 0, batch, 500), 9).map(drop)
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
