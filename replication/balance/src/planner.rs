//! Plans moves with a greedy search. The goals are, in the order of priority:
//!
//! 1. Each partition has its replicas, on members and in as many racks as possible (`repair.rs`).
//! 2. No disk is filling (`repair.rs`).
//! 3. Each topic is spread evenly (`topics.rs`).
//! 4. The nodes have equal loads, and then equal counts (`totals.rs`).
//!
//! The last two are pursued for replicas by size, and then for leaders by traffic. A step never
//! harms an earlier goal, so the search ends. A plan is the difference between the first layout
//! and the last, so it moves a partition at most once.

mod layer;
mod layout;
mod repair;
mod topics;
mod totals;

use std::collections::BTreeSet;
use std::fmt;

use millrace_replication::BrokerId;

use crate::cluster::Cluster;
use layer::{Layer, Unit};
use layout::Layout;

/// A limit on the passes over a layer. Ordinary clusters need two to four.
const PASSES_MAX: usize = 16;

/// The replicas on failed disks, each as an index into [`Cluster::partitions`] and a node.
pub type FailedReplicas = BTreeSet<(usize, BrokerId)>;

/// Which partitions a plan may move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Only the replicas of leaving nodes move.
    Drain,
    /// The replicas on failed and filling disks move too.
    Repair,
    /// Any replica and any leadership may move.
    Balance,
}

/// What a plan is for.
#[derive(Clone, Copy, Debug)]
pub struct Goal {
    /// The partitions that may move.
    pub scope: Scope,
    /// Each partition gets this many replicas, if enough nodes can take one.
    pub replicas_min: usize,
    /// Whether an operator has asked for the plan. It may then use nearly full disks. To empty a
    /// leaving node, it may also give up a rack, or lower the factor to the number of members.
    pub is_manual: bool,
}

/// Why a partition moves. The most urgent reason comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// This node is being drained, or has been down for too long.
    Leaving(BrokerId),
    /// The replica was on a disk of this node that has failed.
    FailedDisk(BrokerId),
    /// A disk of this node is filling.
    FillingDisk(BrokerId),
    /// The partition has fewer than [`Goal::replicas_min`] replicas.
    Factor,
    /// The replicas or the topic's leaders use too few racks.
    Racks,
    /// This node has too many replicas of the topic.
    TopicReplicas(BrokerId),
    /// The nodes store unequal amounts.
    Bytes,
    /// This node has too many replicas.
    Replicas(BrokerId),
    /// This node leads too many partitions of the topic.
    TopicLeaders(BrokerId),
    /// The nodes have unequal traffic.
    Traffic,
    /// This node leads too many partitions.
    Leaders(BrokerId),
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leaving(id) => write!(f, "broker {id} is gone"),
            Self::FailedDisk(id) => write!(f, "a disk of broker {id} has failed"),
            Self::FillingDisk(id) => write!(f, "a disk of broker {id} is filling"),
            Self::Factor => f.write_str("the partition has too few replicas"),
            Self::Racks => f.write_str("a rack is unused"),
            Self::TopicReplicas(id) => write!(f, "broker {id} has too many replicas of the topic"),
            Self::Bytes => f.write_str("the brokers store unequal amounts"),
            Self::Replicas(id) => write!(f, "broker {id} has too many replicas"),
            Self::TopicLeaders(id) => write!(f, "broker {id} leads too much of the topic"),
            Self::Traffic => f.write_str("the brokers have unequal traffic"),
            Self::Leaders(id) => write!(f, "broker {id} leads too many partitions"),
        }
    }
}

/// A change to the set or the order of a partition's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The index into [`Cluster::partitions`].
    pub partition: usize,
    /// The new replicas, with the preferred leader first.
    pub to: Vec<BrokerId>,
    /// The bytes that all new replicas together must copy.
    pub bytes: u64,
    /// The most urgent reason.
    pub reason: Reason,
}

/// A necessary move that is impossible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// A leaving node, or a failed disk, keeps replicas.
    Replicas {
        /// The node.
        node: BrokerId,
        /// The number of those replicas.
        count: usize,
        /// What they lack.
        shortage: Shortage,
    },
    /// A disk of this node stays above the threshold.
    FillingDisk(BrokerId),
}

/// Why a replica has no destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    /// The partition is pinned.
    Pinned,
    /// Every member has a replica already.
    Nodes,
    /// This node could take it, but is down or cordoned.
    Unavailable(BrokerId),
    /// The disks of the possible nodes are too full.
    Room,
    /// The partition would be in fewer racks.
    Racks,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replicas { node, count, shortage } => {
                write!(f, "{count} replicas cannot leave broker {node}: {shortage}")
            }
            Self::FillingDisk(id) => {
                write!(f, "a disk of broker {id} is filling, and no move can free enough of it")
            }
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pinned => f.write_str("their partitions have no leader or are being moved"),
            Self::Nodes => f.write_str("every other broker has a replica already"),
            Self::Unavailable(id) => write!(f, "they need broker {id}, which is down or cordoned"),
            Self::Room => f.write_str("no other broker has room"),
            Self::Racks => f.write_str("their partitions would be in fewer racks"),
        }
    }
}

/// The result of [`plan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The moves, in the order of the partitions. Each is safe without the others.
    pub moves: Vec<Move>,
    /// What the plan cannot achieve.
    pub obstacles: Vec<Obstacle>,
}

impl Plan {
    /// Gives the partitions their new replicas.
    pub fn apply(&self, cluster: &mut Cluster) {
        for planned in &self.moves {
            cluster.partitions[planned.partition].replicas.clone_from(&planned.to);
        }
    }

    /// Returns the bytes that the moves copy.
    pub fn bytes(&self) -> u64 {
        self.moves.iter().map(|planned| planned.bytes).sum()
    }
}

/// Plans the moves that reach `goal`.
pub fn plan(cluster: &Cluster, goal: Goal) -> Plan {
    plan_with_failures(cluster, &FailedReplicas::new(), goal)
}

/// Like [`plan`], and also replaces the `failed` replicas on other nodes, unless the goal is a drain.
pub fn plan_with_failures(cluster: &Cluster, failed: &FailedReplicas, goal: Goal) -> Plan {
    plan_with_margin(cluster, failed, goal, 0)
}

/// Like [`plan_with_failures`], for sizes whose total on a node may be wrong by `margin_bytes`.
pub(crate) fn plan_with_margin(
    cluster: &Cluster,
    failed: &FailedReplicas,
    goal: Goal,
    margin_bytes: u64,
) -> Plan {
    let mut layout = Layout::new(cluster, failed, goal);
    let mut replicas = Layer::new(&mut layout, Unit::Replica);
    let obstacles = repair::run(&mut replicas);
    // The other scopes plan nothing unless a repair has changed a replica.
    if goal.scope != Scope::Balance && replicas.steps() == 0 {
        return Plan { moves: Vec::new(), obstacles };
    }
    even_out(replicas, margin_bytes);

    layout.restore_leaders();
    even_out(Layer::new(&mut layout, Unit::Leader), 0);
    Plan { moves: layout.moves(), obstacles }
}

/// Balances a layer until a pass changes nothing.
fn even_out(mut layer: Layer<'_, '_>, load_error: u64) {
    for _ in 0..PASSES_MAX {
        let steps = layer.steps();
        topics::spread(&mut layer);
        totals::even_out(&mut layer, load_error);
        if layer.steps() == steps {
            break;
        }
    }
}
