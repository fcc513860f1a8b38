//! A cluster with its store, and the connections over which the clients reach it.

use std::collections::BTreeMap;

use millrace_io::ListenerId;
use millrace_net::Request;
use millrace_world::{Rng, Store, StoreFaults};

use super::{Checked, Topic};
use crate::cluster::node::{Node, id_of, leader_index};
use crate::cluster::script::{Script, Target};
use crate::cluster::terms::{Control, Scenario};
use crate::cluster::{Cluster, MS, Parameters, Plant, SECOND};
use crate::link::Link;

/// The longest wait for anything. It exceeds the time after which a hanging transaction is aborted.
const WAIT_NS_MAX: u64 = 40 * SECOND;

/// The cluster that a request goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Main,
    /// The single node that the main cluster mirrors.
    Source,
}

impl Side {
    pub(super) const fn leader(self, topic: Topic) -> Target<'static> {
        match self {
            Self::Main => Target::Leader(topic, 0),
            Self::Source => Target::SourceLeader(topic, 0),
        }
    }
}

pub(super) struct Site {
    pub cluster: Cluster,
    pub store: Store,
    /// The open connection to each node, and the incarnation of the process that accepted it.
    links: BTreeMap<usize, (u64, Link)>,
    /// When the injected faults end, in ns.
    heals_at: Option<u64>,
}

impl Script for Site {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn pause(&mut self, ms: u64) -> Checked {
        self.cluster.run(ms * MS)?;
        self.store.lock().advance_to(self.cluster.now);

        if self.heals_at.take_if(|at| *at <= self.cluster.now).is_some() {
            self.store.lock().faults = StoreFaults::default();
            self.cluster.nodes.iter_mut().for_each(Node::heal);
        }
        Ok(())
    }

    fn may_retry(waited_ns: u64, _: u64) -> bool {
        waited_ns < WAIT_NS_MAX
    }

    fn retry_pause_ms(waited_ms: u64) -> u64 {
        10 + waited_ms / 8
    }

    /// A request for a partition without a leader goes to any node. Connections stay open.
    fn call<R: Request>(
        &mut self,
        target: Target<'_>,
        request: &R,
        version: i16,
    ) -> Checked<Option<R::Response>> {
        let index = if let Target::Leader(topic, index) = target {
            leader_index(self.cluster.image(), topic, index).unwrap_or_else(|| self.any_node())
        } else {
            target.node(&self.cluster)
        };
        let node = &mut self.cluster.nodes[index];
        if !node.is_serving() {
            return Ok(None);
        }

        let incarnation = node.incarnations;
        let mut link = match self.links.remove(&index) {
            Some((owner, link)) if owner == incarnation && !link.has_ended(&node.world) => link,
            _ => Link::to(&mut node.world, ListenerId(0)),
        };
        let response = self.call_link(index, &mut link, request, version)?;
        if response.is_some() {
            self.links.insert(index, (incarnation, link));
        }
        Ok(response)
    }
}

impl Site {
    pub(super) fn new(seed: u64, nodes: usize, plant: Plant, is_traced: bool) -> Self {
        let terms = Parameters {
            plant,
            control: if nodes > 1 { Control::Joined } else { Control::First },
            has_moves: false,
            has_transactions: true,
            ..Parameters::scripted(seed, nodes, Scenario::Disaster)
        };
        let mut cluster = Cluster::new(terms, is_traced);

        let store = Store::default();
        for node in &mut cluster.nodes {
            node.world.set_store(store.clone());
            node.world.coarsen();
        }
        Self { cluster, store, links: BTreeMap::new(), heals_at: None }
    }

    pub(super) const fn rng(&mut self) -> &mut Rng {
        &mut self.cluster.rng
    }

    /// Returns the number of nodes without the mirror's source, which is also the source's index.
    pub(super) const fn node_count(&self) -> usize {
        self.cluster.terms.nodes
    }

    pub(super) fn nodes_mut(&mut self) -> &mut [Node] {
        &mut self.cluster.nodes[..self.cluster.terms.nodes]
    }

    pub(super) fn any_node(&mut self) -> usize {
        self.cluster.rng.index(self.cluster.terms.nodes)
    }

    pub(super) fn has_plant(&self, plant: Plant) -> bool {
        self.cluster.terms.plant == plant
    }

    pub(super) fn is_traced(&self) -> bool {
        self.cluster.nodes[0].world.trace().is_logging()
    }

    /// Sometimes starts a short fault of a node, the network or the store.
    pub(super) fn maybe_inject_fault(&mut self) {
        let until = self.cluster.now + self.rng().below(SECOND);
        match self.rng().below(8) {
            0 => self.cluster.inject_random_fault(until),
            1 => {
                self.store.lock().faults = StoreFaults {
                    unavailable: 300,
                    lost_response: 200,
                    late: 200,
                    ..StoreFaults::default()
                };
            }
            _ => return,
        }

        self.trace(format_args!("a fault lasts until {until}"));
        self.heals_at = self.heals_at.max(Some(until));
    }

    /// Waits until the faults have ended, all nodes vote and all replicas are in sync.
    pub(super) fn await_health(&mut self) -> Checked {
        self.wait("the cluster is healthy", |site| {
            let image = site.cluster.image();
            let mut partitions = image.topics().flat_map(|topic| topic.partitions());
            site.heals_at.is_none()
                && (0..site.node_count()).all(|index| site.is_full_member(index))
                && partitions.all(|partition| partition.isr.len() == partition.replicas.len())
        })?;

        // The cluster exists now, so a node that restarts on an empty disk must join it.
        for node in self.nodes_mut() {
            node.joins_all = true;
        }
        Ok(())
    }

    /// Whether a node serves clients, is live, votes in a complete quorum and has current metadata.
    fn is_full_member(&self, index: usize) -> bool {
        let node = &self.cluster.nodes[index];
        let image = self.cluster.image();
        let has_vote = node.quorum().is_some_and(|quorum| {
            quorum.is_voter() && quorum.voters().all.len() == self.node_count()
        });

        node.is_serving()
            && (has_vote || self.node_count() == 1)
            && node.image().is_some_and(|own| {
                own.brokers().eq(image.brokers()) && own.topics().eq(image.topics())
            })
            && image.live_brokers().any(|broker| broker.id == id_of(index))
    }
}
