//! Reports the disks that will be full soon, except those whose growth retention will end in time.

use millrace_config::setting;
use millrace_engine::{DiskUsage, LogConfig};
use millrace_status::forecast::{Forecast, HORIZON_S};
use millrace_status::report::ReplicaReport;
use millrace_wire::PartitionId;

use crate::metrics::cluster::ClusterView;
use crate::metrics::counters::Counters;
use crate::settings::topic_config;
use crate::setup::Setup;

/// How fast some replicas grow, and by how much more their retention lets them.
#[derive(Debug, Default, PartialEq, Eq)]
struct Growth {
    bytes_per_s: u64,
    bytes_max: u64,
}

/// The compression of a replica's segments.
#[derive(Clone, Copy, Debug, Default)]
struct Compression {
    saved_bytes: u64,
    /// How long a closed segment stays as it is, if further ones are compressed.
    lag_ms: Option<u64>,
}

/// Returns a summary of each disk that is filling.
pub(super) fn disks(setup: &Setup, view: &ClusterView, shards: &[&Counters]) -> Vec<String> {
    let settings = topic_config::view(setup, &view.image);
    let percent_max = settings.unsigned(setting!("millrace.retention.disk.percent"));

    let mut summaries = Vec::new();
    for (index, (dir, forecast)) in view.log_dirs.iter().zip(&view.disk_forecasts).enumerate() {
        let Some(Forecast { bytes_per_s, full_in_s }) = *forecast else { continue };

        // Producers are refused already, which another check reports.
        let usage = DiskUsage { total_bytes: unsigned(dir.size), ..DiskUsage::default() };
        if unsigned(dir.free) <= usage.headroom_bytes() {
            continue;
        }

        // Below its percentage, retention by disk has yet to act.
        let used = unsigned(dir.size).saturating_sub(unsigned(dir.free));
        if used < unsigned(dir.size) / 100 * percent_max {
            continue;
        }

        // Retention does not limit what other programs write to the disk.
        let (stored, logs) = growth_on_disk(setup, view, shards, index);
        let is_bounded = logs.bytes_max < unsigned(dir.free)
            || stored < (stored + unsigned(dir.free)) / 100 * percent_max;
        if logs.bytes_per_s >= bytes_per_s / 2 && is_bounded {
            continue;
        }

        let time = match full_in_s {
            ..120 => format!("{full_in_s} seconds"),
            120..7_200 => format!("{} minutes", full_in_s / 60),
            7_200.. => format!("{} hours", full_in_s / 3_600),
        };
        summaries.push(format!(
            "a disk that will be full in about {time}: that of {} fills by {} MB per minute",
            dir.path,
            bytes_per_s.saturating_mul(60).div_ceil(1_000_000)
        ));
    }
    summaries
}

/// Sums the size and the growth of the replicas that share the file system of log directory `dir`.
fn growth_on_disk(
    setup: &Setup,
    view: &ClusterView,
    shards: &[&Counters],
    dir: usize,
) -> (u64, Growth) {
    let device = |dir: usize| Some(setup.log_dirs.get(dir)?.identity?.0);
    let is_on_disk = |replica: &&ReplicaReport| {
        usize::try_from(replica.log_dir_index).is_ok_and(|other| device(other) == device(dir))
    };

    let mut stored = 0;
    let mut sum = Growth::default();
    let tallies: Vec<_> = shards.iter().map(|shard| shard.topics.read()).collect();
    let savings: Vec<_> = shards.iter().map(|shard| shard.savings.read()).collect();
    for (id, share) in tallies.iter().flat_map(|tally| &tally.topics) {
        // The topic may have been deleted since the tally.
        let Some(topic) = view.image.topic_by_id(*id) else { continue };
        let config = topic_config::resolve(setup, &view.image, &topic.name);
        for replica in share.replicas.iter().filter(is_on_disk) {
            stored += unsigned(replica.size);
            let partition = PartitionId::new(*id, replica.index);
            let compression = Compression {
                saved_bytes: savings.iter().filter_map(|shard| shard.get(&partition)).sum(),
                lag_ms: config.compression_lag_ms,
            };

            let growth =
                growth_of(replica, &config.log, compression, setup.storage.retention_check_ms);
            sum.bytes_per_s = sum.bytes_per_s.saturating_add(growth.bytes_per_s);
            sum.bytes_max = sum.bytes_max.saturating_add(growth.bytes_max);
        }
    }
    (stored, sum)
}

/// Estimates a replica's growth within the time that a forecast covers.
fn growth_of(
    replica: &ReplicaReport,
    config: &LogConfig,
    compression: Compression,
    check_ms: u64,
) -> Growth {
    // A follower counts only its records, so their mean size gives its rate.
    let size = unsigned(replica.size);
    let original = size.saturating_add(compression.saved_bytes);
    let records = unsigned(replica.log_end.saturating_sub(replica.log_start)).max(1);
    let record_bytes = original.saturating_add(unsigned(replica.offloaded_size)) / records;
    let bytes_per_s = match unsigned(replica.bytes_in_rate) {
        0 => unsigned(replica.records_rate).saturating_mul(record_bytes),
        rate => rate,
    };
    let written_in = |ms: u64| bytes_per_s.saturating_mul(ms) / 1_000;

    // Rates and retention count original bytes. All but the latest shrink as the log has so far.
    let segment_bytes = written_in(config.segment_ms).min(config.segment_bytes.into());
    let on_disk = |bytes: u64| {
        let Some(lag_ms) = compression.lag_ms else { return bytes };
        let latest = segment_bytes.saturating_add(written_in(lag_ms)).min(bytes);
        let older = (u128::from(bytes - latest) * u128::from(size)).checked_div(original.into());
        older.and_then(|older| u64::try_from(older).ok()).map_or(bytes, |older| older + latest)
    };

    // Local retention is left out, because it deletes nothing while uploads fail.
    let limits = config.retention_bytes.into_iter().chain(config.retention_ms.map(written_in));
    let retained = if config.cleanup_delete { limits.min() } else { None };
    // Retention deletes whole segments, at intervals and after a delay.
    let size_max = retained
        .unwrap_or(u64::MAX)
        .saturating_add(segment_bytes)
        .saturating_add(written_in(check_ms.saturating_add(config.file_delete_delay_ms)));

    let bytes_max =
        on_disk(size_max).saturating_sub(size).min(on_disk(written_in(HORIZON_S * 1_000)));
    Growth { bytes_per_s, bytes_max }
}

fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_bounds_the_growth_of_a_follower() {
        let replica =
            ReplicaReport { size: 1_000, log_end: 100, records_rate: 1, ..Default::default() };
        for (retention_bytes, retention_ms, cleanup_delete, bytes_max) in [
            (Some(5_000), None, true, 4_520),
            (Some(5_000), Some(200_000), true, 1_520),
            (Some(5_000), None, false, 864_000),
            (None, None, true, 864_000),
        ] {
            let config = LogConfig {
                segment_bytes: 500,
                retention_ms,
                retention_bytes,
                cleanup_delete,
                file_delete_delay_ms: 1_000,
                ..LogConfig::default()
            };
            let growth = growth_of(&replica, &config, Compression::default(), 1_000);
            assert_eq!(growth, Growth { bytes_per_s: 10, bytes_max });
        }
    }

    #[test]
    fn retained_bytes_shrink_only_while_segments_are_compressed() {
        let replica =
            ReplicaReport { size: 1_000, log_end: 100, records_rate: 1, ..Default::default() };
        let config = LogConfig {
            segment_bytes: 500,
            retention_bytes: Some(50_000),
            file_delete_delay_ms: 0,
            ..LogConfig::default()
        };

        for (lag_ms, bytes_max) in [(Some(0), 4_500), (Some(10_000), 5_400), (None, 49_500)] {
            let growth =
                growth_of(&replica, &config, Compression { saved_bytes: 9_000, lag_ms }, 0);
            assert_eq!(growth, Growth { bytes_per_s: 100, bytes_max });
        }
    }
}
