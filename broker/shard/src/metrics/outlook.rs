//! Estimates how long each topic is kept at its present rate, and which limit decides that.

use std::collections::BTreeMap;

use millrace_config::setting;
use millrace_engine::DiskUsage;
use millrace_replication::controller::is_internal_topic;
use millrace_status::storage::Limit;
use millrace_wire::{PartitionId, Uuid};

use crate::metrics::cluster::ClusterView;
use crate::metrics::counters::Counters;
use crate::settings::topic_config;
use crate::setup::Setup;
use crate::shared::limits::OwnLimit;

const HOUR_S: u64 = 3_600;
/// A disk that lasts longer than a century counts as never full.
const HORIZON_S: u64 = 100 * 365 * 24 * HOUR_S;

/// The original bytes per hour of those replicas of a shard that have recently grown.
pub(crate) type GrowthRates = BTreeMap<PartitionId, u64>;

/// The limit that decides how long each topic is kept on this node, after its time in seconds.
pub(crate) type Outlook = BTreeMap<Uuid, (u64, Limit)>;

/// The replicas of one topic on one disk. The sizes are bytes on the disk.
#[derive(Clone, Copy, Debug, Default)]
struct Demand {
    bytes: u64,
    bytes_per_hour: u64,
    /// The first of the topic's own limits that a replica reaches, with the age in seconds.
    own_limit: Option<(u64, Limit)>,
    /// The size at which its own limits keep it.
    bytes_max: u64,
    /// Whether retention by disk may delete its records.
    is_deletable: bool,
}

impl Demand {
    fn bytes_after(&self, seconds: u64) -> u64 {
        self.bytes.saturating_add(written(self.bytes_per_hour, seconds)).min(self.bytes_max)
    }
}

fn written(bytes_per_hour: u64, seconds: u64) -> u64 {
    scale(bytes_per_hour, seconds, HOUR_S)
}

fn scale(value: u64, factor: u64, divisor: u64) -> u64 {
    let scaled = (u128::from(value) * u128::from(factor)).checked_div(divisor.into());
    scaled.and_then(|scaled| u64::try_from(scaled).ok()).unwrap_or(u64::MAX)
}

/// Returns the largest value up to `max` at which the increasing `total` stays within `capacity`.
fn largest_within(max: u64, capacity: u64, total: impl Fn(u64) -> u64) -> u64 {
    let mut low = 0;
    let mut high = max;
    while low < high {
        let middle = high - (high - low) / 2;
        if total(middle) <= capacity {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

/// Returns the deciding limit of each topic on a disk, with its time in seconds.
fn limits_on_disk(demands: &[Demand], usage: DiskUsage) -> Vec<Option<(u64, Limit)>> {
    let sum =
        |bytes: &dyn Fn(&Demand) -> u64| demands.iter().map(bytes).fold(0, u64::saturating_add);
    let stored = sum(&|demand| demand.bytes);
    let is_limited = |demand: &Demand| usage.percent_max.is_some() && demand.is_deletable;

    // Retention by disk takes from the largest topic, so those that it reaches end with equal sizes.
    let usable = stored.saturating_add(usage.free_bytes.saturating_sub(usage.headroom_bytes()));
    let allowed = OwnLimit::new(usage, stored, 0).bytes.min(usable);
    let equal_bytes = largest_within(u64::MAX / 2, allowed, |bytes| {
        sum(&|demand| if is_limited(demand) { demand.bytes_max.min(bytes) } else { demand.bytes })
    });
    let full_in_s = largest_within(HORIZON_S, usable, |seconds| {
        sum(&|demand| if is_limited(demand) { 0 } else { demand.bytes_after(seconds) })
    });

    let limit_of = |demand: &Demand| {
        if usage.total_bytes == 0 || demand.bytes_per_hour == 0 {
            demand.own_limit
        } else if is_limited(demand) && demand.bytes_max > equal_bytes {
            Some((scale(equal_bytes, HOUR_S, demand.bytes_per_hour), Limit::DiskPercent))
        } else if full_in_s < HORIZON_S && demand.bytes_after(full_in_s) < demand.bytes_max {
            Some((full_in_s, Limit::FullDisk))
        } else {
            demand.own_limit
        }
    };
    demands.iter().map(limit_of).collect()
}

/// Sums the replicas of each topic, by the first log directory on their disk.
fn demands(
    setup: &Setup,
    view: &ClusterView,
    shards: &[&Counters],
) -> BTreeMap<usize, BTreeMap<Uuid, Demand>> {
    let device = |dir: usize| Some(setup.log_dirs.get(dir)?.identity?.0);
    let first_dir =
        |dir| (0..dir).find(|other| device(dir).is_some() && device(*other) == device(dir));

    let mut disks: BTreeMap<usize, BTreeMap<Uuid, Demand>> = BTreeMap::new();
    for shard in shards {
        let savings = shard.savings.read();
        let rates = shard.growth.read();
        for (id, share) in &shard.topics.read().topics {
            // The topic may have been deleted since the tally.
            let Some(topic) = view.image.topic_by_id(*id) else { continue };
            let config = topic_config::resolve(setup, &view.image, &topic.name);
            let log = &config.log;

            for replica in &share.replicas {
                let partition = PartitionId::new(*id, replica.index);
                let bytes = replica.size.unsigned_abs();
                let rate = rates.get(&partition).copied().unwrap_or(0);
                let by_time = log.retention_ms.map(|ms| (ms / 1_000, Limit::Time));
                let by_size =
                    log.retention_bytes.map(|max| (scale(max, HOUR_S, rate), Limit::Size));
                let limits = by_time.into_iter().chain(by_size.filter(|(age, _)| *age < HORIZON_S));
                let own_limit = if log.cleanup_delete { limits.min() } else { None };

                // New records shrink like those so far. A compacted or a tiered log keeps its size.
                let saved = config.compression_lag_ms.and(savings.get(&partition).copied());
                let stored_rate = saved.map_or(rate, |saved| scale(rate, bytes, bytes + saved));
                let grows = rate > 0 && !log.cleanup_compact && log.tier.is_none();
                let bytes_max = match own_limit {
                    _ if !grows => bytes,
                    Some((seconds, _)) => written(stored_rate, seconds),
                    None => u64::MAX,
                };

                let dir = usize::try_from(replica.log_dir_index).unwrap_or(0);
                let disk = disks.entry(first_dir(dir).unwrap_or(dir)).or_default();
                let demand = disk.entry(*id).or_default();
                demand.bytes += bytes;
                demand.bytes_per_hour += if grows { stored_rate } else { 0 };
                demand.bytes_max = demand.bytes_max.saturating_add(bytes_max);
                demand.own_limit = demand.own_limit.into_iter().chain(own_limit).min();
                demand.is_deletable = log.cleanup_delete && log.retention_min_ms.is_some();
            }
        }
    }
    disks
}

/// Returns the most urgent limit of each topic on any of the node's disks.
pub(super) fn of_topics(setup: &Setup, view: &ClusterView, shards: &[&Counters]) -> Outlook {
    let settings = topic_config::view(setup, &view.image);
    let percent = settings.unsigned(setting!("millrace.retention.disk.percent"));

    let mut outlook = Outlook::new();
    for (dir, topics) in demands(setup, view, shards) {
        let space = view.log_dirs.get(dir);
        let usage = DiskUsage {
            total_bytes: space.and_then(|dir| u64::try_from(dir.size).ok()).unwrap_or(0),
            free_bytes: space.and_then(|dir| u64::try_from(dir.free).ok()).unwrap_or(0),
            percent_max: (percent > 0).then_some(percent),
            ..DiskUsage::default()
        };

        let demands: Vec<_> = topics.values().copied().collect();
        for (id, limit) in topics.keys().zip(limits_on_disk(&demands, usage)) {
            if let Some((seconds, limit)) = limit
                && let Some(topic) = view.image.topic_by_id(*id)
                && !is_internal_topic(&topic.name)
            {
                let first = outlook.entry(*id).or_insert((seconds, limit));
                if limit.urgency(seconds) < first.1.urgency(first.0) {
                    *first = (seconds, limit);
                }
            }
        }
    }
    outlook
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;
    const DAY_S: u64 = 24 * HOUR_S;

    /// Returns the days and the limit of empty topics, which keep a week and write these GB a day.
    fn outlook<const N: usize>(percent_max: Option<u64>, rates: [u64; N]) -> Vec<(u64, Limit)> {
        let demands = rates.map(|rate| Demand {
            bytes: 0,
            bytes_per_hour: rate * GB / 24,
            own_limit: Some((7 * DAY_S, Limit::Time)),
            bytes_max: 7 * rate * GB,
            is_deletable: true,
        });
        let usage = DiskUsage {
            total_bytes: 1_000 * GB,
            free_bytes: 1_000 * GB,
            percent_max,
            ..DiskUsage::default()
        };

        let limits = limits_on_disk(&demands, usage).into_iter().flatten();
        limits.map(|(seconds, limit)| ((seconds + HOUR_S) / DAY_S, limit)).collect()
    }

    #[test]
    fn the_disk_decides_only_for_topics_that_exceed_their_share() {
        let week = (7, Limit::Time);
        assert_eq!(outlook(Some(80), [10, 100]), [week, week]);
        assert_eq!(outlook(Some(80), [0, 10, 240]), [week, week, (3, Limit::DiskPercent)]);
        assert_eq!(outlook(Some(80), [99, 199]), [4, 2].map(|days| (days, Limit::DiskPercent)));
    }

    #[test]
    fn without_retention_by_disk_the_growing_topics_fill_it() {
        let full = (2, Limit::FullDisk);
        assert_eq!(outlook(None, [0, 100, 400]), [(7, Limit::Time), full, full]);
    }
}
