//! The planner's input: nodes, their disks, and partitions with their sizes and traffic.

use std::collections::BTreeMap;
use std::ops::Range;

use millrace_collections::CollectTree as _;
use millrace_replication::BrokerId;
use millrace_replication::placement::{Availability, is_nearly_full};

/// An optional move leaves its destination below this, so that the replica need not move again.
pub(crate) const ROOMY_PERCENT: u64 = 75;

/// A cluster as it is once the moves in flight have ended.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// The registered nodes.
    pub nodes: Vec<Node>,
    /// All partitions. Those of one topic must be adjacent.
    pub partitions: Vec<Partition>,
}

/// A broker. A plan for the disks of one broker describes each disk as a node.
#[derive(Clone, Debug)]
pub struct Node {
    /// The node's id.
    pub id: BrokerId,
    /// The node's rack. A node without one counts as part of the smallest rack.
    pub rack: Option<String>,
    /// Whether the cluster has a registration of the node. Without one, its rack is unknown.
    pub is_registered: bool,
    /// Whether the placement rule lets the node receive replicas.
    pub availability: Availability,
    /// Whether the node is to hold replicas.
    pub role: Role,
    /// The online disks whose capacity is known. A node without any may get its share, but
    /// relieves no other.
    pub disks: Vec<Disk>,
    /// The bytes that moves in flight have yet to copy to the node.
    pub arriving: u64,
}

/// What a plan does with the replicas of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node holds its share. While it is down, it keeps what it has.
    Member,
    /// The node was drained earlier, and the plan disregards it.
    Drained,
    /// The plan moves all replicas off the node.
    Leaving,
}

/// A log directory.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The size of its file system, in bytes.
    pub total: u64,
    /// The usable space, in bytes.
    pub free: u64,
    /// The bytes of earlier moves that `free` may not include yet.
    pub leaving: u64,
    /// Whether it takes no new replicas.
    pub is_cordoned: bool,
    /// Its replicas, as indexes into [`Cluster::partitions`].
    pub partitions: Vec<usize>,
}

/// A partition and its load. An unknown figure is estimated from other partitions.
#[derive(Clone, Debug, Default)]
pub struct Partition {
    /// A number that identifies the topic.
    pub topic: usize,
    /// The replicas, with the preferred leader first.
    pub replicas: Vec<BrokerId>,
    /// The local size of one replica.
    pub bytes: Option<u64>,
    /// The bytes per second that clients write and read.
    pub traffic: Option<u64>,
    /// Whether the plan must leave the partition as it is.
    pub is_pinned: bool,
}

/// The totals of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of its replicas.
    pub replicas: usize,
    /// The number of partitions of which it is the preferred leader.
    pub leaders: usize,
    /// The size of its replicas.
    pub bytes: u64,
    /// The traffic of the partitions that it leads, in bytes per second.
    pub traffic: u64,
}

impl Cluster {
    /// Returns the load of each node.
    pub fn loads(&self) -> BTreeMap<BrokerId, Load> {
        let bytes = self.estimate(|partition| partition.bytes);
        let traffic = self.estimate(|partition| partition.traffic);

        let mut loads: BTreeMap<_, _> =
            self.nodes.iter().map(|node| (node.id, Load::default())).collect_tree();
        for (index, partition) in self.partitions.iter().enumerate() {
            for (position, id) in partition.replicas.iter().enumerate() {
                let load = loads.entry(*id).or_default();
                load.replicas += 1;
                load.bytes += bytes[index];
                if position == 0 {
                    load.leaders += 1;
                    load.traffic += traffic[index];
                }
            }
        }
        loads
    }

    /// Returns the indexes of each topic's partitions.
    pub(crate) fn topics(&self) -> Vec<Range<usize>> {
        let mut end = 0;
        let ranges = self.partitions.chunk_by(|a, b| a.topic == b.topic).map(|partitions| {
            end += partitions.len();
            end - partitions.len()..end
        });
        ranges.collect()
    }

    /// Returns a figure for each partition. An unknown one is the mean of its topic, or else of all.
    pub(crate) fn estimate(&self, figure: fn(&Partition) -> Option<u64>) -> Vec<u64> {
        // The figures come from other nodes. With this limit, no sum of them overflows.
        let limit = (1 << 60) / (self.partitions.len() * self.nodes.len().max(1)).max(1) as u64;
        let known = |partition: &Partition| Some(figure(partition)?.min(limit));
        let mean = |partitions: &[Partition]| {
            let figures = partitions.iter().filter_map(known);
            figures.clone().sum::<u64>().checked_div(figures.count() as u64)
        };

        let overall = mean(&self.partitions).unwrap_or(0);
        let mut figures = Vec::with_capacity(self.partitions.len());
        for range in self.topics() {
            let partitions = &self.partitions[range];
            let typical = mean(partitions).unwrap_or(overall);
            figures.extend(partitions.iter().map(|partition| known(partition).unwrap_or(typical)));
        }
        figures
    }
}

impl Node {
    /// Returns a running member without a rack or known disks.
    pub const fn new(id: BrokerId) -> Self {
        Self {
            id,
            rack: None,
            is_registered: true,
            availability: Availability::Open,
            role: Role::Member,
            disks: Vec::new(),
            arriving: 0,
        }
    }

    /// Returns a node that is known only from the replicas that are assigned to it.
    pub(crate) fn unregistered(id: BrokerId) -> Self {
        Self { is_registered: false, availability: Availability::Down, ..Self::new(id) }
    }

    /// Returns the disks among which the node chooses for a new replica. It prefers roomy disks,
    /// and then those that are not nearly full.
    pub(crate) fn receiving_disks(&self) -> impl Iterator<Item = &Disk> {
        let open = self.disks.iter().filter(|disk| !disk.is_cordoned);
        let rank = |disk: &Disk| (disk.has_room(0), disk.is_roomy(0));
        let best = open.clone().map(rank).max();
        open.filter(move |disk| Some(rank(disk)) == best)
    }

    /// Whether no disk becomes nearly full, even if it gets `bytes` and all that is arriving.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        self.receiving_disks().all(|disk| disk.has_room(bytes.saturating_add(self.arriving)))
    }
}

impl Disk {
    /// Whether the disk is not nearly full with `bytes` more.
    pub const fn has_room(&self, bytes: u64) -> bool {
        !is_nearly_full(self.total, self.free.saturating_sub(bytes))
    }

    /// Whether the disk stays below the limit for optional moves with `bytes` more.
    pub fn is_roomy(&self, bytes: u64) -> bool {
        self.percent(self.used().saturating_add(bytes)) < ROOMY_PERCENT
    }

    pub(crate) const fn used(&self) -> u64 {
        self.total.saturating_sub(self.free)
    }

    /// Returns `bytes` as a percentage of the capacity, rounded down.
    pub(crate) fn percent(&self, bytes: u64) -> u64 {
        bytes / (self.total / 100).max(1)
    }
}
