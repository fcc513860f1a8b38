//! The rule that chooses the node and the disk of every new replica (decision 30).
//!
//! [`Placer`] chooses nodes, and [`DiskPlacer`] a log directory of one node. Both spread each topic
//! first and the totals second, because the partitions of one topic usually carry similar loads.

mod disks;
mod placer;

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_wire::Uuid;

pub use disks::{Disk, DiskPlacer};
pub use placer::Placer;

use crate::image::{BrokerRegistration, Image};
use crate::types::BrokerId;

/// The cluster-wide setting that lists the nodes that get no new replicas.
pub const DRAINED_NODES: &str = "millrace.drained.nodes";

/// The ids of the log directories that are nearly full.
pub type FullDirs = BTreeSet<Uuid>;

/// Whether a node or a disk takes new replicas. The variants are in the order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// It takes new replicas.
    Open,
    /// It is used only if a partition would otherwise lack a replica or a rack.
    NearlyFull,
    /// The node is fenced or shutting down. It can only be a follower of a new partition, which has
    /// nothing to copy.
    Down,
    /// It is drained or cordoned.
    Closed,
}

/// A broker and its occupancy. The counts omit the internal topics, which are mostly idle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The broker's id.
    pub id: BrokerId,
    /// The broker's rack. See [`assumed_racks`] for a broker without one.
    pub rack: Option<String>,
    /// Whether the broker takes new replicas.
    pub availability: Availability,
    /// The number of its replicas.
    pub replicas: usize,
    /// The number of partitions whose preferred leader it is.
    pub leaders: usize,
}

/// Whether less than a tenth of a file system is usable.
pub const fn is_nearly_full(bytes_total: u64, bytes_usable: u64) -> bool {
    bytes_usable < bytes_total / 10
}

/// Returns the rack in which each node counts for placement. It is empty if no node has a rack.
///
/// In the order of the ids, a node without a rack joins the rack with the fewest nodes. As a rack of
/// its own, it would attract a replica of every partition without protecting any.
pub fn assumed_racks<'a>(
    nodes: impl IntoIterator<Item = (BrokerId, Option<&'a str>)>,
) -> BTreeMap<BrokerId, &'a str> {
    let mut racks = BTreeMap::new();
    let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
    let mut unknown = BTreeSet::new();
    for (id, rack) in nodes {
        if let Some(rack) = rack.filter(|name| !name.is_empty()) {
            racks.insert(id, rack);
            *sizes.entry(rack).or_default() += 1;
        } else {
            unknown.insert(id);
        }
    }

    for id in unknown {
        let Some((rack, size)) = sizes.iter_mut().min_by_key(|(_, size)| **size) else { break };
        racks.insert(id, *rack);
        *size += 1;
    }
    racks
}

/// Returns the ids in [`DRAINED_NODES`].
pub fn drained_nodes(image: &Image) -> BTreeSet<BrokerId> {
    let list = image.cluster_config().and_then(|settings| settings.get(DRAINED_NODES));
    let entries = list.into_iter().flat_map(|list| list.split(','));
    entries.filter_map(|id| id.trim().parse().ok().map(BrokerId)).collect_tree()
}

/// Describes every registered broker.
pub fn nodes(image: &Image, full: &FullDirs) -> Vec<Node> {
    let drained = drained_nodes(image);
    let node = |broker: &BrokerRegistration| {
        let best_disk = disks(image, broker, full).map(|disk| disk.availability).min();
        let availability = if broker.is_cordoned() || drained.contains(&broker.id) {
            Availability::Closed
        } else if !broker.is_live() {
            Availability::Down
        } else {
            best_disk.unwrap_or(Availability::Open)
        };

        let counts = image.broker_counts(broker.id);
        Node {
            id: broker.id,
            rack: broker.rack.clone(),
            availability,
            replicas: counts.replicas,
            leaders: counts.leaders,
        }
    };
    image.brokers().map(node).collect()
}

/// Returns the number of running brokers that take new replicas.
pub fn running_nodes(image: &Image) -> usize {
    let nodes = nodes(image, &FullDirs::new());
    nodes.iter().filter(|node| node.availability < Availability::Down).count()
}

/// Describes the log directories that a broker has registered.
pub(crate) fn disks(
    image: &Image,
    broker: &BrokerRegistration,
    full: &FullDirs,
) -> impl Iterator<Item = Disk> {
    let cordoned = broker.cordoned_log_dirs.as_deref().unwrap_or_default();
    broker.log_dirs.iter().map(move |id| {
        let availability = if cordoned.contains(id) {
            Availability::Closed
        } else if full.contains(id) {
            Availability::NearlyFull
        } else {
            Availability::Open
        };
        Disk { id: *id, availability, replicas: image.replica_count(broker.id, *id) }
    })
}
