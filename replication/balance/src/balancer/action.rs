//! The changes that a round asks of the controller, and their records.

use std::fmt;
use std::sync::Arc;

use millrace_replication::controller::{
    ClusterState, ElectionType, FactorChange, Reassignment, alter_reassignments,
    assign_directories, automatic_move, elect_leaders,
};
use millrace_replication::image::{Partition, Topic};
use millrace_replication::{BrokerId, Record, directory};
use millrace_wire::{PartitionId, TopicPartition, Uuid};

use crate::planner::Reason;

/// A change of one partition.
#[derive(Clone, Debug)]
pub struct Action {
    /// The topic's name.
    pub topic: Arc<str>,
    topic_id: Uuid,
    /// The partition as the round saw it.
    pub partition: Partition,
    /// The change.
    pub change: Change,
}

/// What an [`Action`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Starts a move, or only changes the preferred leader.
    Move {
        /// The new replicas.
        to: Vec<BrokerId>,
        /// The bytes to copy.
        bytes: u64,
        /// Why the partition moves.
        reason: Reason,
    },
    /// Cancels one of the balancer's moves.
    Cancel(Cancellation),
    /// Elects the preferred leader.
    Elect,
    /// Removes the mark of a move that has ended.
    Unmark,
    /// Releases the replica of this node from its failed disk, so that the node copies it to another.
    Rebuild(BrokerId),
}

/// Why a move is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cancellation {
    /// The mode is no longer `on`.
    Disabled,
    /// This destination is drained, cordoned or nearly full, or stays down.
    Destination(BrokerId),
    /// The new replicas do not grow.
    Stuck,
}

impl fmt::Display for Cancellation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disabled => f.write_str("millrace.balancer.mode is no longer on"),
            Self::Destination(id) => {
                write!(f, "broker {id} is down, drained, cordoned or nearly full")
            }
            Self::Stuck => f.write_str("it makes no progress"),
        }
    }
}

impl Action {
    pub(super) fn new(topic: &Topic, partition: &Partition, change: Change) -> Self {
        Self {
            topic: Arc::clone(&topic.name),
            topic_id: topic.id,
            partition: partition.clone(),
            change,
        }
    }

    pub(super) fn is_for(&self, topic: &Topic, partition: &Partition) -> bool {
        self.topic_id == topic.id && self.partition.index == partition.index
    }

    /// Returns the action's records. There are none if the partition has changed since the round, or
    /// if the controller would refuse an operator the same change.
    pub fn records(&self, state: &ClusterState) -> Vec<Record> {
        let index = self.partition.index;
        let topic = state.image().topic_by_id(self.topic_id);
        if topic.and_then(|topic| topic.partition(index)) != Some(&self.partition) {
            return Vec::new();
        }

        let reassign = |replicas| {
            let request =
                Reassignment { topic: self.topic.to_string(), partition: index, replicas };
            alter_reassignments(state, &[request], FactorChange::Refused).records
        };
        match &self.change {
            Change::Move { to, .. } => {
                let mut records = reassign(Some(to.clone()));
                // Only a move that adds a replica stays in flight, and so needs a mark.
                if !records.is_empty() && to.iter().any(|id| !self.partition.replicas.contains(id))
                {
                    records.insert(0, automatic_move::mark(&self.topic, index, Some(to)));
                }
                records
            }
            Change::Cancel(_) => reassign(None),
            Change::Elect => {
                let partitions = [TopicPartition::new(self.topic.to_string(), index)];
                elect_leaders(state, ElectionType::Preferred, Some(&partitions)).records
            }
            Change::Rebuild(node) => {
                let replica = (PartitionId::new(self.topic_id, index), directory::UNASSIGNED);
                assign_directories(state.image(), *node, [replica])
            }
            Change::Unmark => vec![automatic_move::mark(&self.topic, index, None)],
        }
    }
}
