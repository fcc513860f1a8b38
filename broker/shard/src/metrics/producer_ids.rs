//! Counts the new producer ids of each client, to name one that creates a producer for each request.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use millrace_collections::SharedSort as _;
use millrace_io::Mono;
use millrace_status::rules::{PRODUCER_IDS_MINUTES, creates_many_producers};

use crate::metrics::counters::Counters;
use crate::metrics::published::Published;
use crate::metrics::slowest::CLIENT_ID_CHARS_MAX;

/// A shard tracks this many clients. A further one replaces the client with the fewest ids.
const CLIENTS_MAX: usize = 256;
/// A node names at most this many clients.
const FINDINGS_MAX: usize = 5;
const MINUTE_MS: u64 = 60_000;

/// An address, and a client id without its hexadecimal digits. Libraries give each producer its own
/// number or UUID, as in `producer-17`.
type ClientKey = (IpAddr, String);

#[derive(Clone, Debug, Default)]
struct Client {
    latest_id: String,
    /// The new producer ids of each minute, beginning with the current one.
    counts: [u64; PRODUCER_IDS_MINUTES],
}

impl Client {
    fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

/// The producer ids that one shard has recently given to clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct NewProducerIds {
    clients: BTreeMap<ClientKey, Client>,
    minute_end: Mono,
    /// Whether the counts differ from the published ones.
    is_changed: bool,
}

impl NewProducerIds {
    pub(crate) fn add(&mut self, client_id: &str, host: IpAddr) {
        let client_id = &client_id[..client_id.floor_char_boundary(CLIENT_ID_CHARS_MAX)];
        let stem = client_id.replace(|character: char| character.is_ascii_hexdigit(), "");
        let key = (host.to_canonical(), stem);
        if self.clients.len() >= CLIENTS_MAX
            && !self.clients.contains_key(&key)
            && let Some((rarest, _)) = self.clients.iter().min_by_key(|(_, client)| client.count())
        {
            self.clients.remove(&rarest.clone());
        }

        let client = self.clients.entry(key).or_default();
        client_id.clone_into(&mut client.latest_id);
        client.counts[0] += 1;
        self.is_changed = true;
    }

    /// Forgets the oldest minute when a new one begins, and publishes the counts.
    pub(crate) fn publish(&mut self, now: Mono, published: &Published<Self>) {
        if now >= self.minute_end {
            self.minute_end = now.plus_ms(MINUTE_MS);
            self.is_changed |= !self.clients.is_empty();
            self.clients.retain(|_, client| {
                client.counts.rotate_right(1);
                client.counts[0] = 0;
                client.count() > 0
            });
        }

        if self.is_changed {
            self.is_changed = !published.publish(Arc::new(self.clone()));
        }
    }
}

/// Returns a summary of each client with many new producer ids, beginning with the most.
pub(super) fn summaries(shards: &[&Counters]) -> Vec<String> {
    let tables: Vec<_> = shards.iter().map(|shard| shard.new_producer_ids.read()).collect();
    let mut totals = BTreeMap::new();
    for (key, client) in tables.iter().flat_map(|table| &table.clients) {
        let (count, _) = totals.entry(key).or_insert((0, &client.latest_id));
        *count += client.count();
    }

    let mut ranked: Vec<_> = totals.into_iter().collect();
    ranked.retain(|(_, (count, _))| creates_many_producers(*count));
    ranked.sort_shared_by_key(|(_, (count, _))| Reverse(*count));

    let summaries = ranked.iter().take(FINDINGS_MAX).map(|((host, _), (count, client_id))| {
        format!(
            "new producer ids ({count} within {PRODUCER_IDS_MINUTES} minutes) for client \
             {client_id:?} at {host}"
        )
    });
    summaries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_is_named_among_a_fleet_until_its_ids_are_old() {
        let counters = Counters::default();
        let mut table = NewProducerIds::default();
        for number in 0..1_000_u32 {
            table.add(&format!("producer-{number}"), [10, 0, 0, 1].into());
            table.add("shipper", number.to_be_bytes().into());
        }
        assert_eq!(table.clients.len(), CLIENTS_MAX);

        table.publish(Mono(0), &counters.new_producer_ids);
        assert_eq!(
            summaries(&[&counters]),
            [r#"new producer ids (1000 within 10 minutes) for client "producer-999" at 10.0.0.1"#]
        );

        for minute in 1..=10 {
            table.publish(Mono(0).plus_ms(minute * MINUTE_MS), &counters.new_producer_ids);
        }
        assert!(summaries(&[&counters]).is_empty());
    }
}
