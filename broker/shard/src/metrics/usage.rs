//! Builds one sample of the counters that show how busy this node's CPUs, disks and connections are.
//!
//! `millrace tune bottleneck` takes several samples and compares them. Nothing is measured otherwise.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_host::{Disk, Host, Process};
use millrace_status::report::{
    ConnectionUsage, DiskUsage, ShardUsage, ShortageUsage, TopicUsage, UsageReport,
};
use millrace_uring::sys;
use millrace_wire::Uuid;

use crate::metrics::backpressure::Resource;
use crate::metrics::counters::{Counters, Stage};
use crate::metrics::host;
use crate::setup::Setup;

/// A sample has at most this many connections and topics, those with the most traffic.
const CONNECTIONS_MAX: usize = 256;
const TOPICS_MAX: usize = 32;
/// A connection without data for this long is omitted.
const IDLE_MS: u32 = 5_000;
/// The kernel truncates the name of a shard's thread to this.
const SHARD_THREAD: &str = "millrace-shard-";

pub(crate) fn report(setup: &Setup, shards: &[&Counters]) -> UsageReport {
    let sum = |value: &dyn Fn(&Counters) -> u64| {
        signed(shards.iter().map(|shard| value(shard)).fold(0, u64::wrapping_add))
    };
    let count = |stage| sum(&|shard| shard.stage(stage).counts_by_power_of_two().iter().sum());
    let shortages = Resource::ALL.into_iter().map(|resource| ShortageUsage {
        resource: resource.name().to_owned(),
        description: resource.shortage().to_owned(),
        count: sum(&|shard| shard.backpressure[resource as usize].get()),
    });

    let host = Host::here();
    let mut threads = Process::own().threads();
    threads.retain(|(_, thread)| thread.name().as_deref() == Some(SHARD_THREAD));
    let threads = threads.iter().filter_map(|(_, thread)| thread.times()).map(|times| ShardUsage {
        running_ns: signed(times.running_ns),
        waiting_ns: signed(times.waiting_ns),
    });
    let disks = host::directories(setup).into_iter().filter_map(|directory| {
        let activity = Disk::of(&host, &directory.canonicalize().ok()?)?.activity(&host)?;
        Some(DiskUsage {
            directory: directory.display().to_string(),
            busy_ms: signed(activity.busy_ms),
            operations: signed(activity.operations),
            operation_ms: signed(activity.operation_ms),
        })
    });

    UsageReport {
        clock_ns: signed(sys::mono().0),
        append_count: count(Stage::Append),
        append_ns: sum(&|shard| shard.stage(Stage::Append).sum_ns()),
        sync_count: count(Stage::Sync),
        sync_ns: sum(&|shard| shard.stage(Stage::Sync).sum_ns()),
        throttle_ms: sum(&|shard| shard.throttle_ms.get()),
        shards: threads.collect(),
        shortages: shortages.collect(),
        disks: disks.collect(),
        connections: connections(shards),
        traffic: traffic(shards),
    }
}

fn connections(shards: &[&Counters]) -> Vec<ConnectionUsage> {
    let receiving: BTreeSet<_> =
        shards.iter().flat_map(|shard| shard.receiving_from.read().to_vec()).collect_tree();
    let receiving: BTreeSet<_> =
        receiving.iter().map(|peer| (peer.ip().to_canonical(), peer.port())).collect_tree();

    let mut active = sys::tcp_connections();
    active.retain(|connection| connection.idle_ms < IDLE_MS);
    active.sort_shared_by_key(|connection| {
        Reverse(connection.received_bytes + connection.acked_bytes)
    });

    let listed = active.iter().take(CONNECTIONS_MAX).map(|connection| {
        let host = connection.peer.ip().to_canonical();
        let port = connection.peer.port();
        ConnectionUsage {
            host: host.to_string(),
            port,
            received_bytes: signed(connection.received_bytes),
            sent_bytes: signed(connection.acked_bytes),
            window_limited_us: signed(connection.window_limited_us),
            is_receiving: receiving.contains(&(host, port)),
            has_unsent: connection.unsent_bytes > 0,
        }
    });
    listed.collect()
}

/// Returns what producers send to the busiest topics, as of the latest tallies.
fn traffic(shards: &[&Counters]) -> Vec<TopicUsage> {
    let mut by_id: BTreeMap<Uuid, TopicUsage> = BTreeMap::new();
    for (number, shard) in (0..).zip(shards) {
        for (id, share) in &shard.topics.read().topics {
            let sum = by_id.entry(*id).or_default();
            sum.received_bytes_rate += signed(share.rates.received_bytes);
            sum.stored_bytes_rate += signed(share.rates.stored_bytes);
            sum.stored_batches_rate += signed(share.rates.stored_batches);

            for replica in &share.replicas {
                if replica.bytes_in_rate > sum.busiest_bytes_rate {
                    sum.busiest_index = replica.index;
                    sum.busiest_shard = number;
                    sum.busiest_bytes_rate = replica.bytes_in_rate;
                }
            }
        }
    }

    let mut ranked: Vec<_> = by_id.into_iter().collect();
    ranked.retain(|(_, usage)| usage.received_bytes_rate > 0);
    ranked.sort_shared_by_key(|(_, usage)| Reverse(usage.stored_bytes_rate));

    let view = shards.first().map_or_default(|shard| shard.cluster.read());
    let named = ranked.into_iter().filter_map(|(id, usage)| {
        let topic = view.image.topic_by_id(id)?;
        let partitions = i32::try_from(topic.partitions().count()).unwrap_or(i32::MAX);
        Some(TopicUsage { name: topic.name.to_string(), partitions, ..usage })
    });
    named.take(TOPICS_MAX).collect()
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
