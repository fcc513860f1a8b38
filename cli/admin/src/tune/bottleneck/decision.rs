//! Decides from the loads of the nodes what limits a cluster. It is a pure function.
//!
//! | Rank | Bottleneck | Evidence |
//! | --- | --- | --- |
//! | 1 | `disk` | Producers wait for the disk, or the device is always busy with slow requests. |
//! | 2 | `cpu` | A shard always has work, and mostly waits for a CPU. |
//! | 3 | `small-batches`, `hot-partition` | A shard always has work, and this traffic explains it. |
//! | 4 | `cpu` | A shard always has work. |
//! | 5 | `network` | The connections with most of the traffic always have data in transit. |
//! | 6 | `limit` | A quota or one of the node's own limits slows clients down. |
//! | 7 | `small-batches`, `hot-partition` | Nothing is saturated, but this traffic will be the first to saturate something. |
//!
//! A saturated shard reads its sockets late, which looks like a thin link, so that is not reported then.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_status::report::TopicUsage;
use millrace_status::rules::BatchRates;

use super::load::{NodeLoad, rate};

/// A shard or a disk is saturated if it has work for this share of the time.
const SATURATED: f64 = 0.85;
/// A disk that takes this long for a request is slow. A faster one can be always busy and have room.
const SLOW_DISK_MS: f64 = 10.0;
/// Under the default contract, a shorter fsync is named too, because Kafka would not wait for it.
const NOTICEABLE_SYNC_MS: f64 = 2.0;
/// A connection is limited by the network if it has data in transit for this share of the time.
const IN_TRANSIT: f64 = 0.7;
/// Less traffic than this, in bytes per second, says nothing about a link or a partition.
const BYTES_RATE_MIN: f64 = 50_000.0;
/// A hot partition has this many times its even share of a topic, or nearly all of it.
const HOT_FACTOR: f64 = 3.0;
const NEARLY_ALL: f64 = 0.9;
/// A finding names at most this many hosts.
const HOSTS_MAX: usize = 3;
/// These shortages have rules of their own.
const OTHER_SHORTAGES: [&str; 2] = ["disk", "cpu"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Disk,
    Cpu,
    SmallBatches,
    HotPartition,
    Network,
    Limit,
}

impl Kind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Cpu => "cpu",
            Self::SmallBatches => "small-batches",
            Self::HotPartition => "hot-partition",
            Self::Network => "network",
            Self::Limit => "limit",
        }
    }

    /// Whether it helps if the broker compresses or merges the batches of the topic. A link from
    /// producers gains nothing from that.
    pub(super) const fn gains_from_fewer_bytes(self) -> bool {
        matches!(self, Self::Disk | Self::SmallBatches)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Bottleneck {
    pub kind: Kind,
    pub node: i32,
    /// The topic that causes it, or else the node's busiest one.
    pub topic: Option<String>,
    pub evidence: String,
    pub changes: Vec<String>,
}

impl Bottleneck {
    fn new(kind: Kind, node: &NodeLoad, evidence: String, change: &str) -> Self {
        let topic = node.topics.first().map(|topic| topic.name.clone());
        Self { kind, node: node.id, topic, evidence, changes: vec![change.to_owned()] }
    }
}

/// Returns what limits the cluster, beginning with the bottleneck. It is empty if nothing does.
pub(super) fn decide(nodes: &[NodeLoad]) -> Vec<Bottleneck> {
    let mut ranked = Vec::new();
    for node in nodes {
        let shard = node.busiest_shard();
        let is_saturated = shard.demand() >= SATURATED;
        let traffic_rank = if is_saturated { 3 } else { 7 };
        let cpu_rank = if shard.waiting > shard.running { 2 } else { 4 };

        let candidates = [
            (1, disk(node)),
            (cpu_rank, is_saturated.then(|| cpu(node))),
            (traffic_rank, small_batches(node)),
            (traffic_rank, hot_partition(node, nodes)),
            (5, network(node).filter(|_| !is_saturated)),
            (6, limit(node)),
        ];
        ranked.extend(candidates.into_iter().filter_map(|(rank, found)| Some((rank, found?))));
    }

    ranked.sort_shared_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, found)| found).collect()
}

fn disk(node: &NodeLoad) -> Option<Bottleneck> {
    let id = node.id;
    let slow =
        node.disks.iter().find(|disk| disk.busy >= SATURATED && disk.operation_ms >= SLOW_DISK_MS);
    let sync_ms_min = if node.has_default_contract { NOTICEABLE_SYNC_MS } else { SLOW_DISK_MS };
    // Checkpoints also sync, but no producer waits for them.
    let waits_for_syncs = node.sync_ms >= sync_ms_min
        && node.syncs_in_flight >= 0.5
        && node.append_ms >= node.sync_ms / 2.0;
    // A shard without CPU time also sees the end of an fsync late.
    let has_cpu = node.busiest_shard().demand() < SATURATED;

    let evidence = if node.shortages.contains_key("disk") {
        format!(
            "Node {id} slows its producers down, because a disk cannot write as fast as they send."
        )
    } else if waits_for_syncs && has_cpu {
        format!(
            "Producers of node {id} wait for fsyncs, which take {:.0} ms on average.",
            node.sync_ms
        )
    } else {
        let disk = slow?;
        format!(
            "The disk of {} on node {id} is busy {:.0}% of the time, and takes {:.0} ms for a request.",
            disk.directory,
            disk.busy * 100.0,
            disk.operation_ms
        )
    };
    let change = "Use a faster disk, add a disk to log.dirs, or add a node. `millrace tune check \
                  --bootstrap` shows whether a cgroup limits the disk.";
    let mut found = Bottleneck::new(Kind::Disk, node, evidence, change);

    if node.has_default_contract && waits_for_syncs && has_cpu {
        found.changes.push(
            "By default, acks=all waits for an fsync while a partition has one in-sync replica. A \
             second one removes the wait. millrace.durability=page-cache gives Kafka's behavior, \
             in which a power loss takes acknowledged records."
                .to_owned(),
        );
    }
    Some(found)
}

fn cpu(node: &NodeLoad) -> Bottleneck {
    let shard = node.busiest_shard();
    let evidence = format!(
        "A shard of node {} runs {:.0}% of the time, and waits for a CPU {:.0}% of the time.",
        node.id,
        shard.running * 100.0,
        shard.waiting * 100.0
    );

    let change = if shard.waiting > shard.running / 4.0 {
        "Give the broker more CPU: raise or remove its CPU quota, or move other processes off its CPUs."
    } else if node.shards.iter().any(|other| other.demand() < SATURATED / 2.0) {
        "Other shards have room. Spread the load over more partitions and more producer connections."
    } else {
        "Add CPUs and raise --shards, or add a node and run `millrace cluster balance --execute`."
    };
    Bottleneck::new(Kind::Cpu, node, evidence, change)
}

/// Finds a topic with many small batches, if it has a large part of the node's batches.
fn small_batches(node: &NodeLoad) -> Option<Bottleneck> {
    let is_costly = |topic: &&TopicUsage| {
        let rates = BatchRates {
            received_bytes: topic.received_bytes_rate.unsigned_abs(),
            stored_bytes: topic.stored_bytes_rate.unsigned_abs(),
            stored_batches: topic.stored_batches_rate.unsigned_abs(),
        };
        rates.is_costly()
    };
    let batches = |topic: &TopicUsage| topic.stored_batches_rate as f64;
    let costly = || node.topics.iter().filter(is_costly);
    if costly().map(batches).sum::<f64>() < node.topics.iter().map(batches).sum::<f64>() / 2.0 {
        return None;
    }

    let topic = costly().max_by_key(|topic| topic.stored_batches_rate)?;
    let evidence = format!(
        "Node {} stores {} batches of topic {} per second, of {} bytes on average.",
        node.id,
        topic.stored_batches_rate,
        topic.name,
        topic.stored_bytes_rate / topic.stored_batches_rate
    );
    let change = "Raise linger.ms and batch.size in its producers, which `millrace doctor` names.";
    let found = Bottleneck::new(Kind::SmallBatches, node, evidence, change);
    Some(Bottleneck { topic: Some(topic.name.clone()), ..found })
}

/// Finds a partition that has most of a node's traffic, and much more than its share of its topic.
fn hot_partition(node: &NodeLoad, nodes: &[NodeLoad]) -> Option<Bottleneck> {
    let topic = node.topics.iter().max_by_key(|topic| topic.busiest_bytes_rate)?;
    let bytes_rate = topic.busiest_bytes_rate as f64;
    if bytes_rate < BYTES_RATE_MIN.max(node.stored_bytes_rate() / 2.0) {
        return None;
    }

    let parts = nodes.iter().flat_map(|node| &node.topics).filter(|other| other.name == topic.name);
    let share =
        bytes_rate / parts.map(|part| part.stored_bytes_rate as f64).sum::<f64>().max(bytes_rate);
    let is_skewed =
        topic.partitions > 1 && share >= (HOT_FACTOR / f64::from(topic.partitions)).min(NEARLY_ALL);

    // A topic's only partition is hot if it saturates its shard while another shard has room.
    let owner = usize::try_from(topic.busiest_shard).ok().and_then(|index| node.shards.get(index));
    let has_room =
        nodes.iter().flat_map(|node| &node.shards).any(|shard| shard.demand() < SATURATED / 2.0);
    let is_alone =
        topic.partitions == 1 && has_room && owner.is_some_and(|shard| shard.demand() >= SATURATED);

    let name = &topic.name;
    let change = if is_skewed {
        "Send records without a key or with more varied keys, and let the producer choose the \
         partition. More partitions do not spread a single key."
            .to_owned()
    } else if is_alone {
        format!("Add partitions with `millrace topic alter {name} --partitions N`.")
    } else {
        return None;
    };
    let evidence = format!(
        "Partition {name}:{} on node {} receives {}, which is {:.0}% of a topic with {} partitions.",
        topic.busiest_index,
        node.id,
        rate(bytes_rate),
        share * 100.0,
        topic.partitions
    );
    let found = Bottleneck::new(Kind::HotPartition, node, evidence, &change);
    Some(Bottleneck { topic: Some(name.clone()), ..found })
}

fn network(node: &NodeLoad) -> Option<Bottleneck> {
    let mut by_host: BTreeMap<&str, f64> = BTreeMap::new();
    for connection in
        node.connections.iter().filter(|connection| connection.in_transit >= IN_TRANSIT)
    {
        *by_host.entry(&connection.host).or_default() += connection.bytes_rate;
    }

    // Each produced byte is also sent to followers and consumers, whose links may have room.
    let limited: f64 = by_host.values().sum();
    let total: f64 = node.connections.iter().map(|connection| connection.bytes_rate).sum();
    if limited < BYTES_RATE_MIN.max(total / 5.0) {
        return None;
    }

    let mut hosts: Vec<_> = by_host.into_iter().collect();
    hosts.sort_shared_by(|a, b| b.1.total_cmp(&a.1));
    let named: Vec<_> = hosts.iter().take(HOSTS_MAX).map(|(host, _)| *host).collect();
    let evidence = format!(
        "Node {} nearly always waits for data in transit to or from {}{}. Those connections carry {}.",
        node.id,
        named.join(", "),
        if hosts.len() > HOSTS_MAX { " and others" } else { "" },
        rate(limited)
    );
    let change = "Set compression.type=zstd and a higher linger.ms in the producers, or use a faster \
                  link. If the link is long but has room, `millrace tune check` shows whether TCP's \
                  buffers limit it.";
    Some(Bottleneck::new(Kind::Network, node, evidence, change))
}

fn limit(node: &NodeLoad) -> Option<Bottleneck> {
    let id = node.id;
    if node.throttled >= 0.5 {
        let evidence =
            format!("Quotas throttle {:.1} connections of node {id} on average.", node.throttled);
        let change = "Raise the quota that `millrace quota list` shows, unless this is intended.";
        return Some(Bottleneck::new(Kind::Limit, node, evidence, change));
    }

    let shortages =
        node.shortages.iter().filter(|(name, _)| !OTHER_SHORTAGES.contains(&name.as_str()));
    let descriptions: BTreeSet<_> =
        shortages.map(|(_, description)| description.as_str()).collect_tree();
    if descriptions.is_empty() {
        return None;
    }
    let evidence =
        format!("Node {id} slows clients down: {}.", Vec::from_iter(descriptions).join("; "));
    let change = "Remove any other bottleneck first. Then raise the named limit, or add a node.";
    Some(Bottleneck::new(Kind::Limit, node, evidence, change))
}

#[cfg(test)]
mod tests {
    use super::super::load::{ConnectionLoad, DiskLoad, ShardLoad};
    use super::*;

    const IDLE: ShardLoad = ShardLoad { running: 0.1, waiting: 0.05 };
    const BUSY: ShardLoad = ShardLoad { running: 0.95, waiting: 0.02 };
    const STARVED: ShardLoad = ShardLoad { running: 0.1, waiting: 0.85 };

    /// Returns a node that receives 1 MB/s in large batches, evenly for four partitions.
    fn healthy() -> NodeLoad {
        NodeLoad {
            id: 1,
            shards: vec![IDLE; 2],
            disks: vec![DiskLoad { directory: "/data".to_owned(), busy: 0.1, operation_ms: 30.0 }],
            connections: vec![connection(1e6, 0.05)],
            topics: vec![TopicUsage {
                name: "logs".to_owned(),
                partitions: 4,
                received_bytes_rate: 1_000_000,
                stored_bytes_rate: 1_000_000,
                stored_batches_rate: 60,
                busiest_bytes_rate: 260_000,
                ..TopicUsage::default()
            }],
            append_ms: 0.2,
            ..NodeLoad::default()
        }
    }

    fn connection(bytes_rate: f64, in_transit: f64) -> ConnectionLoad {
        ConnectionLoad { host: "10.0.0.7".to_owned(), bytes_rate, in_transit }
    }

    fn kinds(change: impl FnOnce(&mut NodeLoad)) -> Vec<Kind> {
        let mut node = healthy();
        change(&mut node);
        decide(&[node]).iter().map(|found| found.kind).collect()
    }

    fn wait_for_syncs(node: &mut NodeLoad) {
        node.sync_ms = 80.0;
        node.syncs_in_flight = 0.9;
        node.append_ms = 120.0;
    }

    #[test]
    fn a_healthy_or_idle_node_has_no_bottleneck() {
        assert_eq!(kinds(|_| {}), []);
        assert_eq!(kinds(|node| *node = NodeLoad::default()), []);
    }

    #[test]
    fn a_disk_is_the_bottleneck_only_if_it_is_slow_and_in_the_way() {
        assert_eq!(kinds(wait_for_syncs), [Kind::Disk]);
        assert_eq!(kinds(|node| node.disks[0].busy = 0.99), [Kind::Disk]);
        assert_eq!(
            kinds(|node| node.shortages = [("disk".to_owned(), String::new())].into()),
            [Kind::Disk]
        );

        let fast = DiskLoad { busy: 1.0, operation_ms: 0.2, ..DiskLoad::default() };
        assert_eq!(kinds(|node| node.disks = vec![fast]), []);
        let background_syncs = kinds(|node| {
            wait_for_syncs(node);
            node.append_ms = 0.2;
        });
        assert_eq!(background_syncs, []);
    }

    #[test]
    fn the_fsync_of_the_default_contract_is_named_with_the_setting_for_kafkas_behavior() {
        let mut node = healthy();
        wait_for_syncs(&mut node);
        let advice = |node: &NodeLoad| decide(std::slice::from_ref(node))[0].changes.join(" ");
        assert!(!advice(&node).contains("page-cache"));

        node.sync_ms = 3.0;
        assert!(decide(std::slice::from_ref(&node)).is_empty());

        node.has_default_contract = true;
        assert!(decide(std::slice::from_ref(&node))[0].evidence.contains("wait for fsyncs"));
        for part in ["millrace.durability=page-cache", "Kafka's behavior", "a power loss"] {
            assert!(advice(&node).contains(part), "{part}");
        }
    }

    #[test]
    fn a_link_is_the_bottleneck_only_if_it_holds_up_much_of_the_traffic() {
        assert_eq!(kinds(|node| node.connections[0].in_transit = 0.95), [Kind::Network]);
        assert_eq!(kinds(|node| node.connections.push(connection(1e5, 1.0))), []);
    }

    #[test]
    fn a_starved_shard_is_not_taken_for_a_slow_disk_or_link() {
        let found = kinds(|node| {
            node.shards[0] = STARVED;
            node.connections[0].in_transit = 1.0;
            node.topics[0].stored_batches_rate = 5_000;
            wait_for_syncs(node);
        });
        assert_eq!(found, [Kind::Cpu, Kind::SmallBatches]);
    }

    #[test]
    fn traffic_that_explains_a_busy_shard_precedes_the_cpu() {
        assert_eq!(kinds(|node| node.shards = vec![BUSY; 2]), [Kind::Cpu]);

        let small = kinds(|node| {
            node.shards = vec![BUSY; 2];
            node.topics[0].stored_batches_rate = 5_000;
        });
        assert_eq!(small, [Kind::SmallBatches, Kind::Cpu]);

        let only_partition = kinds(|node| {
            node.shards[0] = BUSY;
            node.topics[0].partitions = 1;
            node.topics[0].busiest_bytes_rate = 1_000_000;
        });
        assert_eq!(only_partition, [Kind::HotPartition, Kind::Cpu]);
    }

    #[test]
    fn costly_traffic_is_named_after_whatever_is_saturated() {
        assert_eq!(kinds(|node| node.topics[0].stored_batches_rate = 5_000), [Kind::SmallBatches]);

        let found = kinds(|node| {
            node.topics[0].busiest_bytes_rate = 950_000;
            node.connections[0].in_transit = 1.0;
        });
        assert_eq!(found, [Kind::Network, Kind::HotPartition]);
    }

    #[test]
    fn a_partition_is_compared_with_its_whole_topic() {
        let mut node = healthy();
        node.topics[0].busiest_bytes_rate = 1_000_000;
        assert_eq!(decide(std::slice::from_ref(&node))[0].kind, Kind::HotPartition);

        // Each of four nodes leads one partition.
        assert!(decide(&vec![node.clone(); 4]).is_empty());
        node.topics[0].partitions = 1;
        assert!(decide(&[node]).is_empty());
    }

    #[test]
    fn a_quota_is_named_as_a_limit() {
        assert_eq!(kinds(|node| node.throttled = 0.9), [Kind::Limit]);
    }
}
