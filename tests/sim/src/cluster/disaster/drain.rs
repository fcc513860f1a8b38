//! Moves replicas, leaders and votes with the planner and the requests of the command line.

use millrace_balance::{Cluster, Goal, Node, Partition, Role, Scope};
use millrace_net::ErrorCode;
use millrace_net::messages::add_raft_voter::AddRaftVoterRequest;
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use millrace_net::messages::remove_raft_voter::RemoveRaftVoterRequest;
use millrace_replication::{BrokerId, ResourceType};
use millrace_requests as requests;

use super::site::{Side, Site};
use super::{Checked, Run, TIERED};
use crate::cluster::node::id_of;
use crate::cluster::script::{Script as _, unless};

const DRAINED_NODES: &str = "millrace.drained.nodes";

/// A partition and its replicas, with the preferred leader first.
#[derive(Clone)]
struct Assignment {
    topic: String,
    partition: i32,
    replicas: Vec<i32>,
}

struct Move {
    from: Assignment,
    to: Vec<i32>,
}

impl Run {
    /// Removes a random node's replicas and vote, lets the clients work, and gives both back.
    pub(super) fn drain(&mut self) -> Checked {
        self.site.await_health()?;
        let node = self.site.any_node();
        let id = id_of(node);
        let quorum = self.site.cluster.nodes[node].quorum();
        let voter =
            quorum.and_then(|quorum| quorum.voters().all.iter().find(|voter| voter.id == id));
        let voter_directory_id = voter.expect("all nodes of a healthy cluster vote").directory_id;

        self.site.maybe_inject_fault();
        self.site.configure(ResourceType::Broker, "", &[(DRAINED_NODES, &id.to_string())])?;
        self.site.reassign(&self.site.plan(Some(node)))?;

        let request =
            RemoveRaftVoterRequest { cluster_id: None, voter_id: id.0, voter_directory_id };
        self.site.retry(Side::Main.leader(TIERED), &request, 0, |response| {
            unless(ErrorCode::VoterNotFound, response.error_code)
        })?;

        self.work()?;

        self.site.reassign(&self.site.plan(None))?;
        self.site.configure(ResourceType::Broker, "", &[(DRAINED_NODES, "")])?;
        let request = AddRaftVoterRequest {
            cluster_id: None,
            timeout_ms: 2_000,
            voter_id: id.0,
            voter_directory_id,
            ..Default::default()
        };
        self.site.retry(Side::Main.leader(TIERED), &request, 0, |response| {
            unless(ErrorCode::DuplicateVoter, response.error_code)
        })?;

        self.site.await_health()?;
        self.site.make_leader(node)
    }
}

impl Site {
    /// Makes a node the leader of all partitions, each of which gets a replica on every node.
    pub(super) fn make_leader(&mut self, node: usize) -> Checked {
        let mut replicas: Vec<_> = (0..self.node_count()).map(|index| id_of(index).0).collect();
        replicas.rotate_left(node);
        let misplaced = self.placements().into_iter().filter(|from| from.replicas != replicas);
        let moves: Vec<_> = misplaced.map(|from| Move { from, to: replicas.clone() }).collect();
        self.reassign(&moves)?;

        self.call(Side::Main.leader(TIERED), &requests::elect_preferred(), 2).map(drop)
    }

    /// Plans to drain the node that is `leaving`, or else to give every node a replica of everything.
    fn plan(&self, leaving: Option<usize>) -> Vec<Move> {
        let mut placements = self.placements();
        placements.sort_by(|a, b| a.topic.cmp(&b.topic));

        let mut cluster = Cluster::default();
        cluster.nodes.extend((0..self.node_count()).map(|index| Node::new(id_of(index))));
        for (topic, of_topic) in placements.chunk_by(|a, b| a.topic == b.topic).enumerate() {
            for assignment in of_topic {
                let replicas = assignment.replicas.iter().copied().map(BrokerId).collect();
                cluster.partitions.push(Partition { topic, replicas, ..Partition::default() });
            }
        }

        let goal = match leaving {
            Some(node) => {
                cluster.nodes[node].role = Role::Leaving;
                Goal { scope: Scope::Drain, replicas_min: 1, is_manual: true }
            }
            None => {
                Goal { scope: Scope::Balance, replicas_min: self.node_count(), is_manual: true }
            }
        };
        let plan = millrace_balance::plan(&cluster, goal);
        let moves = plan.moves.iter().map(|planned| Move {
            from: placements[planned.partition].clone(),
            to: planned.to.iter().map(|id| id.0).collect(),
        });
        moves.collect()
    }

    fn placements(&self) -> Vec<Assignment> {
        let placements = self.cluster.image().topics().flat_map(|topic| {
            topic.partitions().map(|partition| Assignment {
                topic: topic.name.to_string(),
                partition: partition.index,
                replicas: partition.replicas.iter().map(|id| id.0).collect(),
            })
        });
        placements.collect()
    }

    /// Submits moves, and waits until they have ended.
    fn reassign(&mut self, moves: &[Move]) -> Checked {
        let topics = moves.iter().map(|planned| ReassignableTopic {
            name: planned.from.topic.clone(),
            partitions: vec![ReassignablePartition {
                partition_index: planned.from.partition,
                replicas: Some(planned.to.clone()),
            }],
        });
        let request =
            AlterPartitionReassignmentsRequest { topics: topics.collect(), ..Default::default() };
        self.execute(Side::Main.leader(TIERED), &request, 0)?;

        self.wait("the replicas have moved", |site| {
            moves.iter().all(|Move { from, to }| {
                let partition = site.cluster.image().partition(&from.topic, from.partition);
                partition.is_some_and(|partition| {
                    partition.adding_replicas.is_empty()
                        && partition.replicas.iter().map(|id| &id.0).eq(to)
                })
            })
        })
    }
}
