//! Simulates a cluster of three to five nodes, each on its own simulated machine.
//!
//! The controller is a model of Kafka's (`controller.rs`), the first node, or a quorum of the nodes
//! (`terms.rs`). `network.rs` carries the bytes between the machines. The clients are idempotent
//! producers with `acks=all`, consumers that read up to the high watermark, an operator and
//! transactional producers.
//!
//! All machines share one clock, which advances from event to event. `troubles.rs` injects faults,
//! and the invariants in `rules.rs` are checked after every turn of every shard. Once the faults
//! stop, every replica must return to the ISR and every acknowledged record must be read.

pub mod boundaries;
mod client;
mod command;
mod controller;
pub mod cost;
pub mod disaster;
mod disks;
pub mod exhaustion;
pub mod gaps;
pub mod mirror;
mod network;
mod node;
mod nodes;
mod operator;
mod overload;
mod plant;
mod rules;
mod script;
mod share;
mod sickness;
mod terms;
pub mod tier;
mod troubles;
mod watchdog;

use millrace_replication::Image;
use millrace_world::{Next, Rng};

use crate::outcome::Outcome;
use crate::plan;
use crate::transactional::{Habits, Transactional};
use client::Client;
use controller::Controller;
use network::Network;
use node::Node;
use nodes::Nodes;
use overload::Overload;
pub use plant::Plant;
use rules::Rules;
use share::ShareGroup;
pub use terms::Terms;
use terms::{Control, Scenario};

/// Of each partition.
const REPLICAS: usize = 3;
const MS: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MS;
/// How long all may take to be well, at first and in the end, ns.
const HEALING_NS: u64 = 90 * SECOND;

struct Cluster {
    terms: Terms,
    now: u64,
    nodes: Vec<Node>,
    network: Network,
    controller: Controller,
    client: Client,
    transactional: Option<Transactional>,
    /// They wait until then, ns: a new leader's high watermark lags until its followers have fetched, and
    /// whoever reads everything would take it for the end.
    transactions_from: u64,
    share_group: Option<ShareGroup>,
    overload: Option<Overload>,
    /// The connection whose responses a scripted client reads itself.
    scripted: Option<network::Link>,
    /// It changes the responses of a mirror's source.
    source_proxy: Option<boundaries::source::SourceProxy>,
    /// Whether a trouble has moved a node's wall clock by an hour.
    has_clock_jump: bool,
    rules: Rules,
    rng: Rng,
}

/// Runs one cluster simulation. If `report` is given, it receives each machine's event log at the
/// end.
pub fn play(terms: Terms, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let mut cluster = Cluster::new(terms, report.is_some());
    let violation = cluster.play().err();
    cluster.finish(violation, report)
}

impl Cluster {
    fn new(terms: Terms, reports: bool) -> Self {
        let mut rng = Rng::new(terms.seed ^ 0x636C_7573_7465_7221);
        let node = |index| Node::new(index, terms, rng.word(), reports);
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
            source_proxy: None,
            has_clock_jump: false,
            rules: Rules::default(),
            rng,
        }
    }

    fn finish(
        mut self,
        violation: Option<String>,
        report: Option<&mut dyn FnMut(&str)>,
    ) -> Outcome {
        let terms = self.terms;
        let violation = violation.map(|what| format!("{what}; at {} ns of {terms:?}", self.now));
        if let Some(report) = report {
            for (node, number) in self.nodes.iter_mut().zip(1..) {
                for line in node.world.trace_mut().take_story() {
                    report(&format!("{number}: {line}"));
                }
            }
        }
        self.outcome(violation)
    }

    fn play(&mut self) -> Result<(), String> {
        if self.terms.scenario != Scenario::TroubledStart {
            self.become_whole()?;
        }
        if self.terms.has_overload() {
            self.begin_overload()?;
        }
        if self.terms.has_transactions {
            let habits = Habits::of_cluster(&mut self.rng, i16::try_from(REPLICAS).expect("few"));
            self.transactional =
                Some(Transactional::new(habits, plan::Plant::None, self.rng.fork()));
        }
        if self.terms.has_share_group {
            self.share_group = Some(ShareGroup::new(self.terms, self.rules.image(), &mut self.rng));
            self.become_whole()?;
        }
        self.client.begin_writing();
        self.suffer()?;
        self.nodes.iter_mut().for_each(Node::heal);
        self.controller.isr_delay = 0;
        self.client.stop_writing();
        self.transactions_from = self.now + 2 * SECOND;
        self.with_transactional(|clients, nodes| clients.drain(nodes.now))?;
        self.become_whole()?;
        if let Some(group) = &mut self.share_group {
            group.drain(self.client.ends());
            self.become_whole()?;
        }
        self.end_overload()?;
        self.client.judge(self.rules.image())
    }

    /// The cluster as far as it is committed.
    fn image(&self) -> &Image {
        self.rules.image()
    }

    fn become_whole(&mut self) -> Result<(), String> {
        let end = self.now + HEALING_NS;
        while let Some(lack) = self.lack() {
            if self.now > end {
                return Err(format!("not whole: {lack}: {}", controller::describe(self.image())));
            }
            if !controller::is_whole(self.image()) {
                self.transactions_from = self.now + 2 * SECOND;
            }
            self.run(50 * MS)?;
        }
        Ok(())
    }

    /// What is not well yet.
    fn lack(&self) -> Option<&'static str> {
        let has_voters = |node: &Node| {
            node.quorum().is_some_and(|it| it.voters().all.len() == self.terms.voters())
        };
        if !self.nodes.iter().all(Node::is_serving) {
            Some("a node does not serve")
        } else if self.terms.control == Control::Joined && !self.nodes.iter().all(has_voters) {
            Some("voters are missing")
        } else if !controller::is_whole(self.image()) {
            Some("replicas are missing")
        } else if !self.client.has_read_all() {
            Some("clients are not done")
        } else if self.transactional.as_ref().is_some_and(|it| !it.is_done()) {
            Some("transactions are not done")
        } else if self.share_group.as_ref().is_some_and(|it| !it.is_settled()) {
            Some("the share group is not done")
        } else {
            (!rules::are_equal(self.image(), &self.nodes)).then_some("replicas differ")
        }
    }

    /// Lets so much time pass, ns.
    fn run(&mut self, span: u64) -> Result<(), String> {
        let end = self.now + span;
        while self.now < end {
            let others = [
                self.network.wake(),
                self.controller.wake(),
                self.client.wake(),
                self.transactions_wake(),
                self.share_group.as_ref().map_or(u64::MAX, ShareGroup::wake),
                self.overload.as_ref().map_or(u64::MAX, Overload::wake),
            ];
            // A machine goes on until anybody else has something to do.
            let (mut first, mut second) = ((others.into_iter().fold(end, u64::min), None), end);
            for (index, node) in self.nodes.iter().enumerate() {
                let wake = node.wake();
                second = second.min(wake.max(first.0));
                first = first.min((wake, Some(index)));
            }
            self.set_time(first.0);
            match first.1 {
                Some(index) => self.move_node(index, second.max(self.now))?,
                None => self.act()?,
            }
        }
        Ok(())
    }

    fn set_time(&mut self, time: u64) {
        self.now = self.now.max(time);
        for node in &mut self.nodes {
            node.world.pass_to(self.now);
        }
    }

    fn move_node(&mut self, index: usize, until: u64) -> Result<(), String> {
        let next = self.nodes[index].advance(until);
        self.set_time(self.nodes[index].world.time());
        self.connect_dialled(index);
        match next {
            Next::Shard(id) => {
                self.nodes[index].step(id);
                // The machines after the cluster's own are the source of a mirror.
                if index < self.terms.nodes && self.terms.scenario != Scenario::Measured {
                    self.rules.after_turn(&self.nodes, index)?;
                }
                if self.overload.is_some() {
                    overload::check_buffers(&self.nodes[index])?;
                }
                self.nodes[index].maybe_end()
            }
            Next::Client(client) => self.carry((index, client)),
            Next::Nobody => Ok(()),
        }
    }

    /// What the network, the played controller and the clients do by themselves.
    fn act(&mut self) -> Result<(), String> {
        self.deliver();
        if self.terms.control == Control::Played {
            self.controller.on_time(self.now);
            self.rules.on_image(self.controller.image())?;
            self.send_controllers_responses();
        }
        if self.client.wake() <= self.now {
            self.send_clients_requests();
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
        self.transactional.as_ref().map_or(u64::MAX, |it| it.wake().max(self.transactions_from))
    }

    fn with_transactional(
        &mut self,
        act: impl FnOnce(&mut Transactional, &mut Nodes<'_>),
    ) -> Result<(), String> {
        let Some(clients) = &mut self.transactional else { return Ok(()) };
        act(clients, &mut Nodes { all: &mut self.nodes, image: self.rules.image(), now: self.now });
        clients.violation().map_or(Ok(()), |what| Err(what.to_owned()))
    }

    fn outcome(self, violation: Option<String>) -> Outcome {
        let traces = self.nodes.iter().map(|node| node.world.trace().hash());
        Outcome {
            violation,
            acked_count: self.client.acknowledged(),
            turns: self.nodes.iter().map(|node| node.turns).sum(),
            trace: traces.fold(0, |all: u64, one| all.rotate_left(7) ^ one),
            read_count: self.share_group.as_ref().map_or(0, ShareGroup::confirmed),
            compacted_count: 0,
            commit_count: 0,
            fenced_count: 0,
            transaction_count: self.transactional.as_ref().map_or(0, Transactional::committed),
            forgotten_count: 0,
            offsets_removed: 0,
            states_compared: 0,
            snapshots_compared: 0,
        }
    }
}

/// Producers of transactions move no oftener, or they would be most of a run's work.
const TRANSACTIONS_PACE_NS: u64 = 5 * MS;
