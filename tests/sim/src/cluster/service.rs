//! Checks that a fault costs no more than its duration, and that a thin link only slows copying.
//!
//! The nodes have racks, measured disks and the default timeouts. A seed plays one of two parts:
//!
//! - `outages.rs` hits many nodes at once. Service must return within two seconds of the fault's end.
//! - `copying.rs` moves a backlog over a thin link. The bytes that a node receives must be stored.
//!
//! The clients and the invariants of the other cluster runs are active too.

mod client;
mod copying;
pub mod durability;
mod outages;
pub mod retention;
pub mod slow_nodes;
pub mod space;

use millrace_quorum::RoleName;
use millrace_world::Rng;

use super::controller::{self, TOPIC};
use super::node::Node;
use super::script::Script;
use super::terms::{Control, Scenario, contract};
use super::tier::Checked;
use super::{Cluster, MS, Parameters, Plant, REPLICAS, SECOND};
use crate::outcome::Outcome;
pub use copying::Transfer;
pub use outages::Fault;

/// How long clients may wait for service, apart from elections.
const SERVICE_NS: u64 = 2 * SECOND;
/// How long the quorum may be without a leader meanwhile, which allows for several split votes.
const ELECTIONS_NS: u64 = 15 * SECOND;
/// A new controller waits this long for a broker's old process before it registers a new one.
const FAILOVER_GRACE_NS: u64 = 2 * SECOND;
/// The pause before a client repeats a request.
const RETRY_MS: u64 = 50;
const RACKS: usize = 3;
const DISK_BYTES: u64 = 1 << 30;

/// What a seed plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// This fault comes first, and others may follow.
    Outage(Fault),
    /// A backlog crosses a thin link.
    Copying(Transfer),
}

impl Part {
    /// Returns all parts. Consecutive seeds play them in turn.
    pub fn all() -> Vec<Self> {
        Fault::ALL.map(Self::Outage).into_iter().chain(Transfer::ALL.map(Self::Copying)).collect()
    }

    /// Returns the part that a seed plays.
    pub fn of(seed: u64) -> Self {
        let all = Self::all();
        all[usize::try_from(seed % all.len() as u64).expect("it is an index")]
    }
}

/// The time for which the clients have waited, in ns.
#[derive(Clone, Copy, Debug, Default)]
struct Wait {
    with_controller: u64,
    in_elections: u64,
}

struct Run {
    cluster: Cluster,
    wait: Wait,
    /// The last quorum epoch in which a controller was active and all nodes served.
    settled_epoch: Option<i32>,
    /// The number of requests that the scripted client has repeated.
    retries: u64,
    guard: Option<retention::Guard>,
}

/// Runs the simulation of one seed.
pub fn play(seed: u64, plant: Plant, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let part = Part::of(seed);
    let mut run = Run::new(seed, plant, report.is_some());
    let result = match part {
        Part::Outage(fault) => run.play_outages(fault),
        Part::Copying(transfer) => run.play_copying(transfer),
    };
    run.cluster.finish(result.err().map(|violation| format!("{part:?}: {violation}")), report)
}

impl Script for Run {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn pause(&mut self, ms: u64) -> Checked {
        self.cluster.run(ms * MS)?;
        if let Some(guard) = self.guard {
            guard.check(&self.cluster)?;
        }

        if self.is_electing() {
            self.wait.in_elections += ms * MS;
        } else {
            self.wait.with_controller += ms * MS;
            if self.cluster.nodes.iter().all(Node::is_serving) {
                self.settled_epoch = self.cluster.quorum_epoch();
            }
        }
        Ok(())
    }

    fn retry_pause_ms(_: u64) -> u64 {
        RETRY_MS
    }

    fn on_retry(&mut self) {
        self.retries += 1;
    }
}

impl Run {
    fn new(seed: u64, plant: Plant, is_traced: bool) -> Self {
        let mut rng = Rng::new(seed);
        let is_mirror = Part::of(seed) == Part::Copying(Transfer::Mirror);
        // Eight clusters in ten have three nodes, one has four and one has five.
        let nodes = if is_mirror { 1 } else { REPLICAS + rng.index(10).saturating_sub(7) };
        let control = if is_mirror {
            Control::First
        } else {
            [Control::Joined, Control::Configured][rng.index(2)]
        };
        let terms = Parameters {
            plant,
            control,
            contract: contract(seed, rng.chance_per_mille(250)),
            has_moves: false,
            ..Parameters::scripted(seed, nodes, Scenario::Service)
        };

        let mut cluster = Cluster::new(terms, is_traced);
        if is_mirror {
            cluster.nodes.push(Node::new(nodes, terms, rng.word(), is_traced));
        }
        Self::of(cluster)
    }

    fn of(mut cluster: Cluster) -> Self {
        for node in &mut cluster.nodes {
            node.world.coarsen();
            node.set_disk_size(DISK_BYTES);
            node.rack = Some(format!("rack{}", node.index % RACKS));
            node.has_default_timeouts = true;
            node.overrides = vec![("offsets.topic.num.partitions", "1".to_owned())];
        }
        Self { cluster, wait: Wait::default(), settled_epoch: None, retries: 0, guard: None }
    }

    /// Forms the cluster, creates the topics and starts the clients.
    fn begin(&mut self) -> Checked {
        self.await_cluster("the cluster forms", |cluster| {
            cluster.image().live_brokers().count() == cluster.terms.brokers()
        })?;
        self.create_replicated_topic(TOPIC, controller::PARTITIONS)?;
        self.prepare_probes()?;
        self.cluster.await_health()?;

        self.cluster.client.begin_writing();
        self.probe()
    }

    /// Requires all replicas to get in sync, and all acknowledged records to be read.
    fn end(&mut self) -> Checked {
        self.cluster.client.stop_writing();
        self.cluster.await_health()
    }

    /// Requires writes, reads and an offset commit to succeed within [`SERVICE_NS`].
    fn expect_service(&mut self) -> Checked {
        let is_starting = !self.cluster.nodes.iter().all(Node::is_serving);
        let settled_epoch = self.settled_epoch;
        self.wait = Wait::default();
        self.probe()?;

        let epoch = self.cluster.quorum_epoch();
        let may_await_old_process = is_starting && epoch != settled_epoch;
        let limit = SERVICE_NS + if may_await_old_process { FAILOVER_GRACE_NS } else { 0 };

        let Wait { with_controller, in_elections } = self.wait;
        if with_controller > limit || in_elections > ELECTIONS_NS {
            return Err(format!(
                "there is no service for {} ms and {} ms of elections",
                with_controller / MS,
                in_elections / MS
            ));
        }
        Ok(())
    }

    /// Whether the quorum lacks a leader that a majority follows and that has committed its epoch.
    fn is_electing(&self) -> bool {
        let quorums = || self.cluster.nodes.iter().filter_map(Node::quorum);
        !quorums().filter(|quorum| quorum.role() == RoleName::Leader).any(|leader| {
            let supporters = quorums().filter(|other| {
                other.is_voter()
                    && other.epoch() == leader.epoch()
                    && other.leader() == leader.leader()
            });
            leader.high_watermark().is_some() && supporters.count() >= leader.voters().majority()
        })
    }

    const fn rng(&mut self) -> &mut Rng {
        &mut self.cluster.rng
    }
}
