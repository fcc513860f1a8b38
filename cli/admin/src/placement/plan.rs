//! Translates between what the brokers report and the planner in [`millrace_balance`], without I/O.

use std::collections::{BTreeMap, BTreeSet};

use millrace_balance::{
    Cluster, Disk, FailedReplicas, Goal, Load, Node, Obstacle, Partition, Role, Scope,
};
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_net::messages::describe_log_dirs::DescribeLogDirsResult;
use millrace_replication::BrokerId;
use millrace_replication::placement::Availability;
use millrace_wire::TopicPartition;

pub(crate) use super::load::Measurements;
use super::usage::{current_replicas, future_replicas};

/// A broker that may hold replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    /// The broker's id.
    pub id: i32,
    /// The broker's rack.
    pub rack: Option<String>,
    /// A broker that is down gets no new replicas, but keeps its own because it may only be
    /// restarting.
    pub is_up: bool,
}

/// A partition and its replicas, with the preferred leader first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The ids of the brokers.
    pub replicas: Vec<i32>,
}

/// A change to the set or the order of a partition's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    /// The partition with its current replicas.
    pub from: Assignment,
    /// The new replicas.
    pub to: Vec<i32>,
}

impl Move {
    pub(crate) fn key(&self) -> TopicPartition {
        TopicPartition::new(self.from.topic.clone(), self.from.partition)
    }

    /// Returns the brokers that get a new replica.
    pub(crate) fn added(&self) -> impl Iterator<Item = i32> {
        self.to.iter().copied().filter(|id| !self.from.replicas.contains(id))
    }
}

/// A plan and its effect.
#[derive(Debug)]
pub(crate) struct Proposal {
    /// The moves, by topic and partition.
    pub moves: Vec<Move>,
    /// The bytes that they copy.
    pub(crate) bytes: u64,
    /// The load of each broker before and after them.
    pub(crate) loads: BTreeMap<i32, (Load, Load)>,
    pub(crate) obstacles: Vec<Obstacle>,
    /// The brokers that would get more if their disks had room.
    pub(crate) short_of_space: Vec<i32>,
}

/// Evens out replicas and leaders. Each partition gets at least `replicas_min` replicas if there
/// are enough hosts.
pub(crate) fn balance(
    hosts: &[Host],
    assignments: &[Assignment],
    measurements: &Measurements,
    replicas_min: usize,
) -> Proposal {
    Model::new(hosts, assignments, measurements).propose(Scope::Balance, replicas_min)
}

/// Moves the replicas of `broker` to the hosts that are not `drained`.
pub(crate) fn drain(
    hosts: &[Host],
    assignments: &[Assignment],
    measurements: &Measurements,
    drained: &BTreeSet<i32>,
    broker: i32,
) -> Proposal {
    let mut model = Model::new(hosts, assignments, measurements);
    if hosts.iter().all(|host| host.id != broker) {
        model.cluster.nodes.push(Node::new(BrokerId(broker)));
    }

    for node in &mut model.cluster.nodes {
        if node.id.0 == broker {
            node.role = Role::Leaving;
        } else if drained.contains(&node.id.0) {
            node.role = Role::Drained;
        }
    }
    let replicas_min = 1;
    model.propose(Scope::Drain, replicas_min)
}

/// Evens out the log directories of one broker. Each acts as a broker whose id is its index.
pub(crate) fn balance_disks(dirs: &[DescribeLogDirsResult]) -> Proposal {
    let mut hosts = Vec::new();
    let mut measurements = Measurements::default();
    let mut assignments = Vec::new();
    for (dir, id) in dirs.iter().zip(0..) {
        hosts.push(Host { id, rack: None, is_up: true });
        measurements.dirs.insert(id, vec![dir.clone()]);
        for TopicPartition { topic, index: partition } in current_replicas(dir).into_keys() {
            assignments.push(Assignment { topic, partition, replicas: vec![id] });
        }
    }

    // A replica that is already moving counts for its destination.
    let mut model = Model::new(&hosts, &assignments, &measurements);
    for (position, dir) in dirs.iter().enumerate() {
        for (TopicPartition { topic, index }, copied) in future_replicas(dir) {
            let Some(index) = model.index_of(&topic, index) else { continue };
            let node = &mut model.cluster.nodes[position];
            let partition = &mut model.cluster.partitions[index];
            partition.replicas = vec![node.id];
            partition.is_pinned = true;

            let missing = partition.bytes.unwrap_or(0).saturating_sub(copied);
            node.arriving = node.arriving.saturating_add(missing);
        }
    }
    let replicas_min = 1;
    model.propose(Scope::Balance, replicas_min)
}

/// The planner's input, with the assignment behind each of its partitions.
struct Model<'a> {
    cluster: Cluster,
    /// These are sorted by topic and partition.
    assignments: Vec<&'a Assignment>,
    failed: FailedReplicas,
}

impl<'a> Model<'a> {
    /// Builds the planner's view of the cluster. Its partitions have the same indexes as the sorted
    /// assignments, and its topics are numbered in that order.
    fn new(hosts: &[Host], assignments: &'a [Assignment], measurements: &Measurements) -> Self {
        let mut assignments: Vec<_> = assignments.iter().collect();
        assignments.sort_shared_by_key(|assignment| (&assignment.topic, assignment.partition));

        let mut cluster = Cluster::default();
        for (topic, of_topic) in assignments.chunk_by(|a, b| a.topic == b.topic).enumerate() {
            cluster.partitions.extend(of_topic.iter().map(|assignment| Partition {
                topic,
                replicas: assignment.replicas.iter().copied().map(BrokerId).collect(),
                ..Partition::default()
            }));
        }

        let mut model = Self { cluster, assignments, failed: FailedReplicas::new() };
        for (TopicPartition { topic, index }, id) in &measurements.failed {
            model.failed.extend(model.index_of(topic, *index).map(|index| (index, BrokerId(*id))));
        }
        for (TopicPartition { topic, index }, traffic) in &measurements.traffic {
            if let Some(index) = model.index_of(topic, *index) {
                model.cluster.partitions[index].traffic = Some(*traffic);
            }
        }
        let stored: Vec<_> = hosts
            .iter()
            .map(|host| {
                model.add_node(host, measurements.dirs.get(&host.id).map_or(&[], Vec::as_slice))
            })
            .collect();

        // What a node lacks of its replicas is still being copied.
        let loads = model.cluster.loads();
        for (node, stored) in model.cluster.nodes.iter_mut().zip(stored) {
            node.arriving = loads[&node.id].bytes.saturating_sub(stored);
        }
        model
    }

    /// Returns a partition's position in both `assignments` and `cluster.partitions`.
    fn index_of(&self, topic: &str, partition: i32) -> Option<usize> {
        let key = |assignment: &&'a Assignment| (assignment.topic.as_str(), assignment.partition);
        self.assignments
            .binary_search_by(|assignment| key(assignment).cmp(&(topic, partition)))
            .ok()
    }

    /// Adds a node and the sizes of its replicas. Returns the total size of those that stay there.
    fn add_node(&mut self, host: &Host, dirs: &[DescribeLogDirsResult]) -> u64 {
        let mut node = Node { rack: host.rack.clone(), ..Node::new(BrokerId(host.id)) };
        let mut stored: u64 = 0;
        for dir in dirs {
            let mut partitions = Vec::new();
            for (TopicPartition { topic, index }, bytes) in current_replicas(dir) {
                let Some(index) = self.index_of(&topic, index) else { continue };
                partitions.push(index);

                let partition = &mut self.cluster.partitions[index];
                partition.bytes = partition.bytes.max(Some(bytes));
                if partition.replicas.contains(&node.id) {
                    stored = stored.saturating_add(bytes);
                }
            }

            // The figures are negative if the broker does not know them.
            if let (Ok(total), Ok(free)) = (dir.total_bytes.try_into(), dir.usable_bytes.try_into())
            {
                let is_cordoned = dir.is_cordoned;
                node.disks.push(Disk { total, free, leaving: 0, is_cordoned, partitions });
            }
        }

        // The planner finds nearly full disks from their figures.
        if !host.is_up {
            node.availability = Availability::Down;
        } else if !dirs.is_empty() && dirs.iter().all(|dir| dir.is_cordoned) {
            node.availability = Availability::Closed;
        }
        self.cluster.nodes.push(node);
        stored
    }

    /// Runs the planner, and returns its moves with each broker's load before and after them.
    fn propose(mut self, scope: Scope, replicas_min: usize) -> Proposal {
        let goal = Goal { scope, replicas_min, is_manual: true };
        let plan = millrace_balance::plan_with_failures(&self.cluster, &self.failed, goal);
        let before = self.cluster.loads();
        plan.apply(&mut self.cluster);
        let mut after = self.cluster.loads();
        let short_of_space = short_of_space(&self.cluster, goal, &before);

        let loads = before
            .into_iter()
            .map(|(id, load)| (id.0, (load, after.remove(&id).unwrap_or_default())));
        let moves = plan.moves.iter().map(|planned| Move {
            from: self.assignments[planned.partition].clone(),
            to: planned.to.iter().map(|id| id.0).collect(),
        });
        Proposal {
            moves: moves.collect(),
            bytes: plan.bytes(),
            loads: loads.collect_tree(),
            obstacles: plan.obstacles,
            short_of_space,
        }
    }
}

/// Returns the nodes of a planned cluster that would get more if disks had no limit. The figures of
/// the disks belong to the loads `before` the plan.
fn short_of_space(planned: &Cluster, goal: Goal, before: &BTreeMap<BrokerId, Load>) -> Vec<i32> {
    if goal.scope != Scope::Balance {
        return Vec::new();
    }

    let mut unlimited = planned.clone();
    for node in &mut unlimited.nodes {
        node.disks.clear();
    }
    millrace_balance::plan(&unlimited, goal).apply(&mut unlimited);

    let shares = unlimited.loads();
    let after = planned.loads();
    let limited = planned.nodes.iter().filter(|node| {
        let share = shares[&node.id];
        let load = after[&node.id];
        let added = share.bytes.saturating_sub(before[&node.id].bytes);
        (share.bytes, share.replicas) > (load.bytes, load.replicas)
            && node.disks.iter().any(|disk| !disk.is_roomy(added))
    });
    limited.map(|node| node.id.0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_without_room_for_its_share_is_named() {
        let hosts = [1, 2].map(|id| Host { id, rack: None, is_up: true });
        let assignments = [0, 1, 2, 3].map(|partition| Assignment {
            topic: "t".to_owned(),
            partition,
            replicas: vec![1],
        });

        for (free, expected) in [(22 << 30, vec![2]), (90 << 30, Vec::new())] {
            let mut model = Model::new(&hosts, &assignments, &Measurements::default());
            model.cluster.nodes[1].disks.push(Disk { total: 100 << 30, free, ..Disk::default() });
            assert_eq!(model.propose(Scope::Balance, 1).short_of_space, expected);
        }
    }
}
