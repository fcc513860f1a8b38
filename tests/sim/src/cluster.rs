//! Simulates a cluster of three to five nodes, each on its own simulated machine.
//!
//! The controller is a model of Kafka's (`controller.rs`), the first node, or a quorum of the nodes
//! (`terms.rs`). `network.rs` carries the bytes between the machines. The clients are idempotent
//! producers with `acks=all`, consumers that read up to the high watermark, an operator and
//! transactional producers.
//!
//! All machines share one clock, which advances from event to event. `faults.rs` injects faults,
//! and the invariants in `rules.rs` are checked after every turn of every shard. Once the faults
//! stop, every replica must return to the ISR and every acknowledged record must be read.

pub mod balance;
pub mod boundaries;
mod client;
mod command;
mod controller;
pub mod cost;
pub mod disaster;
mod disks;
pub mod divergence;
pub mod exhaustion;
mod faults;
pub mod gaps;
pub mod links;
mod losses;
pub mod mirror;
mod network;
mod node;
mod nodes;
mod operator;
mod overload;
mod plant;
pub mod resumption;
mod rules;
mod script;
pub mod service;
mod share;
mod shipper;
mod sickness;
mod terms;
pub mod tier;
mod topics;
mod watchdog;

use std::collections::BTreeSet;

use millrace_replication::Image;
use millrace_world::{Next, Rng};

use crate::link::Socket;
use crate::oracle::Contract;
use crate::outcome::Outcome;
use crate::plan;
use crate::transactional::{Profile, Transactional};
use client::Client;
use controller::Controller;
use network::Network;
use node::Node;
use nodes::Nodes;
use overload::Overload;
pub use plant::Plant;
use rules::Rules;
use share::ShareGroup;
pub use terms::Parameters;
use terms::{Control, Scenario};

/// The number of replicas of each partition.
const REPLICAS: usize = 3;
const MS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MS;
/// How long the cluster may take to become healthy, at the start and after the faults.
const HEALING_NS: u64 = 90 * SECOND;
/// The transactional producers act at most this often, or they would be most of a run's work.
const TRANSACTIONS_PACE_NS: u64 = 5 * MS;

struct Cluster {
    terms: Parameters,
    now: u64,
    nodes: Vec<Node>,
    network: Network,
    controller: Controller,
    client: Client,
    transactional: Option<Transactional>,
    /// The transactional clients wait until this time, in ns. A new leader's high watermark lags until
    /// its followers have fetched, and a reader would mistake it for the end of the log.
    transactions_from: u64,
    share_group: Option<ShareGroup>,
    overload: Option<Overload>,
    /// The connection whose responses a scripted client reads itself.
    scripted: Option<Socket>,
    /// The connections of a measured load, which also reads its responses itself.
    load_sockets: BTreeSet<Socket>,
    /// It changes the responses of a mirror's source.
    source_proxy: Option<boundaries::source::SourceProxy>,
    /// Whether a fault has moved a node's wall clock by an hour.
    has_clock_jump: bool,
    rules: Rules,
    rng: Rng,
}

/// Runs one cluster simulation. If `report` is given, it receives each machine's event log at the
/// end.
pub fn play(terms: Parameters, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let mut cluster = Cluster::new(terms, report.is_some());
    let violation = cluster.play().err();
    cluster.finish(violation, report)
}

impl Cluster {
    fn new(terms: Parameters, is_traced: bool) -> Self {
        // The constant makes these draws differ from those that chose the parameters.
        let mut rng = Rng::new(terms.seed ^ 0x636C_7573_7465_7221);
        let node = |index| Node::new(index, terms, rng.word(), is_traced);
        Self {
            nodes: (0..terms.nodes).map(node).collect(),
            terms,
            now: 0,
            network: Network::new(&mut rng),
            controller: Controller::new(terms),
            client: Client::new(&mut rng, terms),
            transactional: None,
            transactions_from: 0,
            share_group: None,
            overload: None,
            scripted: None,
            load_sockets: BTreeSet::new(),
            source_proxy: None,
            has_clock_jump: false,
            rules: Rules::default(),
            rng,
        }
    }

    /// Passes each machine's event log to `report`, and builds the run's outcome.
    fn finish(
        mut self,
        violation: Option<String>,
        report: Option<&mut dyn FnMut(&str)>,
    ) -> Outcome {
        let terms = self.terms;
        let violation =
            violation.map(|violation| format!("{violation}; at {} ns of {terms:?}", self.now));

        if let Some(report) = report {
            for (node, number) in self.nodes.iter_mut().zip(1..) {
                for line in node.world.trace_mut().take_log() {
                    report(&format!("{number}: {line}"));
                }
            }
        }

        self.outcome(violation)
    }

    /// Runs the workloads under faults, and then requires the cluster to heal and finish them.
    fn play(&mut self) -> Result<(), String> {
        if self.terms.scenario != Scenario::TroubledStart {
            self.await_health()?;
        }

        if self.terms.has_overload() {
            self.begin_overload()?;
        }
        if self.terms.has_transactions {
            let replicas = i16::try_from(self.terms.replicas()).expect("few");
            let mut profile = Profile::of_cluster(&mut self.rng, replicas);
            if self.terms.contract == Contract::Auto {
                profile = profile.with_default_durability();
            }
            self.transactional =
                Some(Transactional::new(profile, plan::Plant::None, self.rng.fork()));
        }
        if self.terms.has_share_group {
            self.share_group = Some(ShareGroup::new(self.terms, self.rules.image(), &mut self.rng));
            self.await_health()?;
        }

        self.client.begin_writing();
        self.inject_faults()?;

        self.nodes.iter_mut().for_each(Node::heal);
        self.controller.isr_delay = 0;
        self.client.stop_writing();
        // A new leader's high watermark must catch up before the transactions are audited.
        self.transactions_from = self.now + 2 * SECOND;
        self.with_transactional(|clients, nodes| clients.drain(nodes.now))?;
        self.await_health()?;

        if let Some(group) = &mut self.share_group {
            group.drain(self.client.ends());
            self.await_health()?;
        }

        self.end_overload()?;
        self.client.check_created_topics(self.rules.image())
    }

    /// Returns the committed metadata.
    fn image(&self) -> &Image {
        self.rules.image()
    }

    /// Runs the cluster until it is healthy. It is a violation if that takes too long.
    fn await_health(&mut self) -> Result<(), String> {
        let end = self.now + HEALING_NS;
        while let Some(problem) = self.health_problem() {
            if self.now > end {
                return Err(format!(
                    "not whole: {problem}: {}",
                    controller::describe(self.image())
                ));
            }
            if !controller::is_fully_replicated(self.image()) {
                // The transactional clients would mistake a lagging high watermark for the log end.
                self.transactions_from = self.now + 2 * SECOND;
            }
            self.run(50 * MS)?;
        }
        Ok(())
    }

    /// Returns why the cluster is not healthy yet.
    fn health_problem(&self) -> Option<&'static str> {
        let has_voters = |node: &Node| {
            node.quorum().is_some_and(|quorum| quorum.voters().all.len() == self.terms.voters())
        };

        if !self.nodes.iter().all(Node::is_serving) {
            Some("a node does not serve")
        } else if self.terms.control == Control::Joined && !self.nodes.iter().all(has_voters) {
            Some("voters are missing")
        } else if !controller::is_fully_replicated(self.image()) {
            Some("replicas are missing")
        } else if !self.client.has_read_all() {
            Some("clients are not done")
        } else if self.transactional.as_ref().is_some_and(|clients| !clients.is_done()) {
            Some("transactions are not done")
        } else if self.share_group.as_ref().is_some_and(|group| !group.is_settled()) {
            Some("the share group is not done")
        } else if !rules::are_replicas_equal(self.image(), &self.nodes) {
            Some("replicas differ")
        } else {
            None
        }
    }

    /// Lets `span` nanoseconds pass.
    fn run(&mut self, span: u64) -> Result<(), String> {
        let end = self.now + span;
        while self.now < end {
            // The earliest node runs until anything else is due. The models win a tie.
            let mut earliest_node = None;
            let mut earliest_wake = self.models_wake().min(end);
            let mut second_wake = end;
            for (index, node) in self.nodes.iter().enumerate() {
                let wake = node.wake();
                second_wake = second_wake.min(wake.max(earliest_wake));
                if wake < earliest_wake {
                    earliest_node = Some(index);
                    earliest_wake = wake;
                }
            }

            self.set_time(earliest_wake);
            match earliest_node {
                Some(index) => self.run_node(index, second_wake.max(self.now))?,
                None => self.run_models()?,
            }
        }
        Ok(())
    }

    /// Returns when the network, the model controller or a client is next due.
    fn models_wake(&self) -> u64 {
        let wakes = [
            self.network.wake(),
            self.controller.wake(),
            self.client.wake(),
            self.transactions_wake(),
            self.share_group.as_ref().map_or(u64::MAX, ShareGroup::wake),
            self.overload.as_ref().map_or(u64::MAX, Overload::wake),
        ];
        wakes.into_iter().fold(u64::MAX, u64::min)
    }

    fn set_time(&mut self, time: u64) {
        self.now = self.now.max(time);
        for node in &mut self.nodes {
            node.world.advance_to(self.now);
        }
    }

    /// Advances one machine, at most to the time `until`, and serves the shard or the socket that
    /// becomes ready.
    fn run_node(&mut self, index: usize, until: u64) -> Result<(), String> {
        let next = self.nodes[index].advance(until);
        self.set_time(self.nodes[index].world.time());
        self.connect_dialled(index);

        match next {
            Next::Shard(id) => {
                self.nodes[index].step(id)?;
                // The machines after the cluster's own are the source of a mirror.
                if index < self.terms.nodes && self.terms.scenario != Scenario::Measured {
                    self.rules.after_turn(&self.nodes, index)?;
                }
                if self.overload.is_some() {
                    overload::check_buffers(&self.nodes[index])?;
                }
                self.nodes[index].maybe_end()
            }
            Next::Client(client) => self.on_socket_ready(Socket { node: index, client }),
            Next::Idle => Ok(()),
        }
    }

    /// Runs the network, the model controller and the clients, as far as they are due.
    fn run_models(&mut self) -> Result<(), String> {
        self.transmit()?;
        self.deliver();
        if self.terms.control == Control::Played {
            self.controller.on_time(self.now);
            self.rules.on_image(self.controller.image())?;
            self.send_controller_responses();
        }

        if self.client.wake() <= self.now {
            self.send_client_requests();
        }
        self.with_share_group(ShareGroup::on_wake);
        self.step_overload()?;
        if self.transactions_wake() <= self.now {
            self.with_transactional(|clients, nodes| clients.on_wake(nodes))?;
            self.transactions_from = self.now + TRANSACTIONS_PACE_NS;
        }
        Ok(())
    }

    fn with_share_group<T>(
        &mut self,
        act: impl FnOnce(&mut ShareGroup, &mut Nodes<'_>) -> T,
    ) -> Option<T> {
        let mut nodes = Nodes { all: &mut self.nodes, image: self.rules.image(), now: self.now };
        self.share_group.as_mut().map(|group| act(group, &mut nodes))
    }

    fn transactions_wake(&self) -> u64 {
        self.transactional
            .as_ref()
            .map_or(u64::MAX, |clients| clients.wake().max(self.transactions_from))
    }

    /// Calls `act` if the run has transactional clients. Their violation becomes the error.
    fn with_transactional(
        &mut self,
        act: impl FnOnce(&mut Transactional, &mut Nodes<'_>),
    ) -> Result<(), String> {
        let Some(clients) = &mut self.transactional else { return Ok(()) };
        act(clients, &mut Nodes { all: &mut self.nodes, image: self.rules.image(), now: self.now });
        clients.violation().map_or(Ok(()), |violation| Err(violation.to_owned()))
    }

    fn outcome(self, violation: Option<String>) -> Outcome {
        let traces = self.nodes.iter().map(|node| node.world.trace().hash());
        let mut compression = crate::compression::Counts::default();
        for node in &self.nodes {
            compression += node.compression.counts;
        }

        Outcome {
            compression,
            violation,
            acked_count: self.client.acknowledged(),
            turns: self.nodes.iter().map(|node| node.turns).sum(),
            trace: traces.fold(0, |combined: u64, hash| combined.rotate_left(7) ^ hash),
            read_count: self.share_group.as_ref().map_or(0, ShareGroup::confirmed),
            transaction_count: self.transactional.as_ref().map_or(0, Transactional::committed),
            ..Outcome::default()
        }
    }
}
