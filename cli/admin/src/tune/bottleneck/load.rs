//! Turns the samples of a node's counters into rates and shares of the time between them.

use std::collections::BTreeMap;

use indicatif::DecimalBytes;
use millrace_collections::CollectTree as _;
use millrace_status::report::{ConnectionUsage, TopicUsage, UsageReport};

/// What a node did while it was watched.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeLoad {
    pub id: i32,
    pub shards: Vec<ShardLoad>,
    pub disks: Vec<DiskLoad>,
    pub connections: Vec<ConnectionLoad>,
    /// The topics that producers write to, with the busiest first.
    pub topics: Vec<TopicUsage>,
    /// The resources for which clients were slowed down, each with its description.
    pub shortages: BTreeMap<String, String>,
    /// The mean duration of a Produce request.
    pub append_ms: f64,
    /// The mean duration of a round of fsyncs.
    pub sync_ms: f64,
    /// The mean number of such rounds in flight.
    pub syncs_in_flight: f64,
    /// Whether the busiest topic has the default durability contract.
    pub has_default_contract: bool,
    /// The mean number of connections that a quota throttles.
    pub throttled: f64,
}

/// The shares of the time in which a shard ran, and in which it waited for a CPU.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShardLoad {
    pub running: f64,
    pub waiting: f64,
}

impl ShardLoad {
    /// Returns the share of the time in which the shard had work.
    pub(super) fn demand(self) -> f64 {
        self.running + self.waiting
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct DiskLoad {
    pub directory: String,
    /// The share of the time in which the device had a request.
    pub busy: f64,
    /// The mean duration of a request.
    pub operation_ms: f64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionLoad {
    pub host: String,
    /// The bytes per second in both directions.
    pub bytes_rate: f64,
    /// The share of the time in which data was on its way and neither end held it back.
    pub in_transit: f64,
}

impl NodeLoad {
    /// Returns `None` unless the samples span some time.
    pub(super) fn of(id: i32, samples: &[UsageReport]) -> Option<Self> {
        let first = samples.first()?;
        let last = samples.last()?;
        let growth = |counter: fn(&UsageReport) -> i64| increase(counter(first), counter(last));
        let elapsed_ns = growth(|sample| sample.clock_ns);
        if elapsed_ns <= 0.0 {
            return None;
        }

        let shards = first.shards.iter().zip(&last.shards).map(|(before, after)| ShardLoad {
            running: increase(before.running_ns, after.running_ns) / elapsed_ns,
            waiting: increase(before.waiting_ns, after.waiting_ns) / elapsed_ns,
        });
        let disks = first.disks.iter().zip(&last.disks).map(|(before, after)| DiskLoad {
            directory: after.directory.clone(),
            busy: (increase(before.busy_ms, after.busy_ms) * 1e6 / elapsed_ns).min(1.0),
            operation_ms: increase(before.operation_ms, after.operation_ms)
                / increase(before.operations, after.operations).max(1.0),
        });
        let shortages = first.shortages.iter().zip(&last.shortages);
        let shortages = shortages.filter(|(before, after)| after.count > before.count);
        let shortages =
            shortages.map(|(_, after)| (after.resource.clone(), after.description.clone()));

        let sync_ns = growth(|sample| sample.sync_ns);
        Some(Self {
            id,
            shards: shards.collect(),
            disks: disks.collect(),
            connections: connections(samples, elapsed_ns),
            topics: last.traffic.clone(),
            shortages: shortages.collect_tree(),
            append_ms: growth(|sample| sample.append_ns)
                / growth(|sample| sample.append_count).max(1.0)
                / 1e6,
            sync_ms: sync_ns / growth(|sample| sample.sync_count).max(1.0) / 1e6,
            syncs_in_flight: sync_ns / elapsed_ns,
            has_default_contract: false,
            throttled: growth(|sample| sample.throttle_ms) * 1e6 / elapsed_ns,
        })
    }

    pub(super) fn busiest_shard(&self) -> ShardLoad {
        self.shards
            .iter()
            .copied()
            .max_by(|a, b| a.demand().total_cmp(&b.demand()))
            .unwrap_or_default()
    }

    pub(super) fn busiest_disk(&self) -> Option<&DiskLoad> {
        self.disks.iter().max_by(|a, b| a.busy.total_cmp(&b.busy))
    }

    /// Returns the bytes per second that the node appends as a leader.
    pub(super) fn stored_bytes_rate(&self) -> f64 {
        self.topics.iter().fold(0.0, |sum, topic| sum + topic.stored_bytes_rate as f64)
    }
}

fn connections(samples: &[UsageReport], elapsed_ns: f64) -> Vec<ConnectionLoad> {
    let mut by_peer: BTreeMap<_, Vec<&ConnectionUsage>> = BTreeMap::new();
    for connection in samples.iter().flat_map(|sample| &sample.connections) {
        by_peer.entry((&connection.host, connection.port)).or_default().push(connection);
    }

    let loads = by_peer.values().filter_map(|seen| {
        let first = seen.first()?;
        let last = seen.last()?;
        let share = |holds: fn(&ConnectionUsage) -> bool| {
            seen.iter().filter(|sample| holds(sample)).count() as f64 / samples.len() as f64
        };
        let bytes = increase(first.received_bytes, last.received_bytes)
            + increase(first.sent_bytes, last.sent_bytes);

        // Data also stays unsent if the client does not read it, which closes its receive window.
        let window_limited =
            increase(first.window_limited_us, last.window_limited_us) * 1e3 / elapsed_ns;
        let sending = share(|sample| sample.has_unsent) - window_limited;
        Some(ConnectionLoad {
            host: last.host.clone(),
            bytes_rate: bytes * 1e9 / elapsed_ns,
            in_transit: share(|sample| sample.is_receiving).max(sending),
        })
    });
    loads.collect()
}

fn increase(before: i64, after: i64) -> f64 {
    after.saturating_sub(before).max(0) as f64
}

/// Formats bytes per second.
#[expect(clippy::cast_possible_truncation, reason = "a fraction of a byte does not matter")]
pub(super) fn rate(bytes_per_second: f64) -> String {
    format!("{}/s", DecimalBytes(bytes_per_second as u64))
}

#[cfg(test)]
mod tests {
    use millrace_status::report::ShardUsage;

    use super::*;

    #[test]
    fn counters_become_shares_and_a_closed_window_is_not_time_in_transit() {
        let sample = |second: i64| {
            let connection = |port, window_limited_us| ConnectionUsage {
                port,
                sent_bytes: 7_000 + second * 1_000,
                window_limited_us,
                has_unsent: true,
                ..ConnectionUsage::default()
            };
            UsageReport {
                clock_ns: (50 + second) * 1_000_000_000,
                shards: vec![ShardUsage { running_ns: second * 250_000_000, waiting_ns: 9 }],
                connections: vec![connection(1, 0), connection(2, second * 1_000_000)],
                ..UsageReport::default()
            }
        };

        let load = NodeLoad::of(1, &[0, 1, 2].map(sample)).unwrap();
        assert_eq!(format!("{:.2}", load.busiest_shard().demand()), "0.25");
        let connections = load.connections.iter().map(|connection| {
            format!("{} {:.0}", rate(connection.bytes_rate), connection.in_transit)
        });
        assert_eq!(connections.collect::<Vec<_>>(), ["1.00 kB/s 1", "1.00 kB/s 0"]);
        assert!(NodeLoad::of(1, &[sample(0)]).is_none());
    }
}
