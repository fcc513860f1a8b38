//! Reports the topics that store many small batches, with the clients that send them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use millrace_collections::SharedSort as _;
use millrace_replication::Image;
use millrace_status::rules::BatchRates;
use millrace_wire::Uuid;

use crate::metrics::counters::Counters;
use crate::metrics::topics::SenderSample;
use crate::settings::topic_config;
use crate::setup::Setup;

/// A node names at most this many topics, client ids of a topic, and hosts of a client id.
const TOPICS_MAX: usize = 5;
const CLIENTS_MAX: usize = 3;
const HOSTS_MAX: usize = 3;

/// Returns a summary of each costly topic, beginning with the one that stores the most batches.
pub(crate) fn topics(setup: &Setup, image: &Image, shards: &[&Counters]) -> Vec<String> {
    let tallies: Vec<_> = shards.iter().map(|shard| shard.topics.read()).collect();
    let mut by_id: BTreeMap<Uuid, BatchRates> = BTreeMap::new();
    for (id, share) in tallies.iter().flat_map(|tally| &tally.topics) {
        let sum = by_id.entry(*id).or_default();
        sum.received_bytes += share.rates.received_bytes;
        sum.stored_bytes += share.rates.stored_bytes;
        sum.stored_batches += share.rates.stored_batches;
    }

    let mut costly: Vec<_> = by_id.into_iter().filter(|(_, rates)| rates.is_costly()).collect();
    costly.sort_shared_by_key(|(_, rates)| Reverse(rates.stored_batches));

    let summaries = costly.iter().filter_map(|(id, rates)| {
        // Small batches take little more space than large ones once their segment is compressed.
        let name = &image.topic_by_id(*id)?.name;
        if topic_config::resolve(setup, image, name).compression_lag_ms.is_some() {
            return None;
        }

        let shares = tallies.iter().filter_map(|tally| tally.topics.get(id));
        Some(format!(
            "small batches in topic {name}: it stores {} per second, of {} bytes on average{}",
            rates.stored_batches,
            rates.stored_bytes / rates.stored_batches,
            clients(shares.flat_map(|share| &share.senders))
        ))
    });
    summaries.take(TOPICS_MAX).collect()
}

/// Describes the client ids with the most batches. All shippers of a kind often share one id.
fn clients<'a>(samples: impl Iterator<Item = &'a SenderSample>) -> String {
    let mut by_id: BTreeMap<&str, (u64, BTreeSet<IpAddr>)> = BTreeMap::new();
    for sample in samples {
        let (batches, hosts) = by_id.entry(&sample.client_id).or_default();
        *batches += sample.batches;
        hosts.insert(sample.host.to_canonical());
    }

    let mut ranked: Vec<_> = by_id.into_iter().collect();
    ranked.sort_shared_by_key(|(_, (batches, _))| Reverse(*batches));
    let named = ranked.iter().map(|(id, (_, hosts))| {
        format!("{id:?} (at {})", first_of(hosts.iter().map(IpAddr::to_string), HOSTS_MAX))
    });
    if ranked.is_empty() {
        return String::new();
    }
    format!("; they come from {}", first_of(named, CLIENTS_MAX))
}

fn first_of(mut names: impl Iterator<Item = String>, count: usize) -> String {
    let list = names.by_ref().take(count).collect::<Vec<_>>().join(", ");
    if names.next().is_some() { list + " and others" } else { list }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_are_ranked_by_client_id_with_a_few_hosts() {
        let sample = |id: &str, host, batches| SenderSample {
            client_id: id.into(),
            host: [10, 0, 0, host].into(),
            batches,
        };
        let mut samples = vec![sample("app", 9, 30)];
        samples.extend((1..=4).map(|host| sample("beats", host, 10)));

        assert_eq!(
            clients(samples.iter()),
            r#"; they come from "beats" (at 10.0.0.1, 10.0.0.2, 10.0.0.3 and others), "app" (at 10.0.0.9)"#
        );
    }
}
