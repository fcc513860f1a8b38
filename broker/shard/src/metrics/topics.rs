//! The size and traffic of topics and their replicas. Each shard tallies its own logs and the
//! responses of its own connections, and readers combine the tallies.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::AddAssign;
use std::sync::Arc;

use millrace_status::report::ReplicaReport;
use millrace_status::rules::BatchRates;
use millrace_wire::Uuid;

use crate::metrics::counters::Counters;

/// An amount of batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// The number of batches.
    pub batches: u64,
    /// The number of their records.
    pub records: u64,
    /// Their size.
    pub bytes: u64,
}

impl AddAssign for Volume {
    fn add_assign(&mut self, other: Self) {
        self.batches += other.batches;
        // A header can claim any number of records, so their sum can overflow.
        self.records = self.records.wrapping_add(other.records);
        self.bytes += other.bytes;
    }
}

/// The sender of a sampled small batch.
#[derive(Clone, Debug)]
pub struct SenderSample {
    /// The beginning of its client id.
    pub client_id: Box<str>,
    /// Its address.
    pub host: IpAddr,
    /// The number of batches that the sample represents.
    pub batches: u64,
}

/// One shard's share of a topic.
#[derive(Clone, Debug, Default)]
pub struct TopicShare {
    /// The bytes appended as the leader since startup.
    pub bytes_in: u64,
    /// The bytes sent to consumers since startup.
    pub bytes_out: u64,
    /// The replicas that the shard owns, by index. Their `bytes_out_rate` is not set.
    pub replicas: Vec<ReplicaReport>,
    /// The bytes per second that the shard has sent, by partition index. Any shard may own these.
    pub sent: Vec<(i32, i64)>,
    /// The batches appended as the leader since startup.
    pub batches_in: u64,
    /// What producers have sent since startup.
    pub received: Volume,
    /// The rates since the previous tally.
    pub rates: BatchRates,
    /// The senders that were sampled in that time.
    pub senders: Vec<SenderSample>,
}

impl TopicShare {
    /// Returns a share that has only the totals since startup.
    pub(crate) fn carried_over(&self) -> Self {
        let Self { bytes_in, bytes_out, batches_in, received, .. } = *self;
        let replicas = Vec::with_capacity(self.replicas.len());
        Self { bytes_in, bytes_out, replicas, batches_in, received, ..Self::default() }
    }
}

/// The topics of one shard at one time.
#[derive(Clone, Debug, Default)]
pub struct TopicTally {
    /// The shares, by topic id.
    pub topics: BTreeMap<Uuid, TopicShare>,
    /// Whether any rate is above zero. Otherwise the tally stays valid until a log changes.
    pub has_traffic: bool,
}

impl TopicTally {
    /// Returns the size of the local segments of the shard's replicas.
    pub fn log_bytes(&self) -> i64 {
        self.topics.values().flat_map(|share| &share.replicas).map(|replica| replica.size).sum()
    }
}

/// The totals of a topic's replicas on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicTotals {
    /// The number of replicas.
    pub partitions: usize,
    /// The total size of their segments.
    pub bytes: u64,
    /// The number of offsets appended per second.
    pub records_per_s: u64,
    /// The bytes appended as the leader since startup.
    pub bytes_in: u64,
    /// The bytes sent to consumers since startup.
    pub bytes_out: u64,
    /// The batches appended as the leader since startup.
    pub batches_in: u64,
    /// What producers have sent since startup.
    pub received: Volume,
}

/// Returns the name and the totals of each topic that has a replica on this node.
pub fn totals(shards: &[&Counters]) -> Vec<(Arc<str>, TopicTotals)> {
    let Some(cluster) = shards.first().map(|shard| shard.cluster.read()) else { return Vec::new() };

    let mut by_id: BTreeMap<Uuid, TopicTotals> = BTreeMap::new();
    for shard in shards {
        for (id, share) in &shard.topics.read().topics {
            let sum = by_id.entry(*id).or_default();
            sum.partitions += share.replicas.len();
            sum.bytes_in += share.bytes_in;
            sum.bytes_out += share.bytes_out;
            sum.batches_in += share.batches_in;
            sum.received += share.received;
            for replica in &share.replicas {
                sum.bytes += replica.size as u64;
                // Disk size does not bound offsets, so their sum can overflow.
                sum.records_per_s = sum.records_per_s.saturating_add(replica.records_rate as u64);
            }
        }
    }

    let named = cluster
        .image
        .topics()
        .filter_map(|topic| Some((Arc::clone(&topic.name), *by_id.get(&topic.id)?)));
    named.filter(|(_, totals)| totals.partitions > 0).collect()
}

/// Finds a replica in a list that is sorted by index.
pub fn find_replica(replicas: &[ReplicaReport], index: i32) -> Option<&ReplicaReport> {
    replicas
        .binary_search_by_key(&index, |replica| replica.index)
        .ok()
        .map(|position| &replicas[position])
}
