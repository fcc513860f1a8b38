//! Moves replicas, leaders and votes with the plans and the requests of the command line.

use std::collections::BTreeSet;

use millrace_cli::plan::{self, Assignment, Host, Measurements, Move};
use millrace_net::ErrorCode;
use millrace_net::messages::add_raft_voter::AddRaftVoterRequest;
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use millrace_net::messages::elect_leaders::ElectLeadersRequest;
use millrace_net::messages::remove_raft_voter::RemoveRaftVoterRequest;
use millrace_replication::ResourceType;

use super::admin::unless;
use super::site::{Side, Site};
use super::{Checked, Run, TIERED};
use crate::cluster::node::id_of;

const DRAINED_NODES: &str = "millrace.drained.nodes";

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

        let host = |index| Host { id: id_of(index).0, rack: None, is_up: true };
        let hosts: Vec<_> = (0..self.site.node_count()).map(host).collect();
        let unmeasured = Measurements::default();

        self.site.maybe_inject_fault();
        self.site.configure(ResourceType::Broker, "", &[(DRAINED_NODES, &id.to_string())])?;
        let proposal =
            plan::drain(&hosts, &self.site.placements(), &unmeasured, &BTreeSet::new(), id.0);
        self.site.reassign(&proposal.moves)?;

        let request =
            RemoveRaftVoterRequest { cluster_id: None, voter_id: id.0, voter_directory_id };
        self.site.retry(Side::Main, TIERED, &request, 0, |response| {
            unless(ErrorCode::VoterNotFound, response.error_code)
        })?;

        self.work()?;

        let proposal = plan::balance(&hosts, &self.site.placements(), &unmeasured, hosts.len());
        self.site.reassign(&proposal.moves)?;
        self.site.configure(ResourceType::Broker, "", &[(DRAINED_NODES, "")])?;
        let request = AddRaftVoterRequest {
            cluster_id: None,
            timeout_ms: 2_000,
            voter_id: id.0,
            voter_directory_id,
            ..Default::default()
        };
        self.site.retry(Side::Main, TIERED, &request, 0, |response| {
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

        let request = ElectLeadersRequest { topic_partitions: None, ..Default::default() };
        self.call(Side::Main, TIERED, &request, 2).map(drop)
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
        self.retry(Side::Main, TIERED, &request, 0, |response| response.error_code)?;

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
