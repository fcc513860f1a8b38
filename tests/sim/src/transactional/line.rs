//! A transactional client's connection to the brokers. It sends one request at a time to the
//! relevant leader, with pauses in between.

use bytes::Bytes;
use millrace::shard::MessageBatch;
use millrace_net::Request;
use millrace_world::{ClientId, Rng, World};

use crate::link::Link;

/// The machines that the brokers run on: a single one or a cluster.
pub trait Machines {
    /// Returns the simulated world of one machine.
    fn world(&mut self, node: usize) -> &mut World<MessageBatch>;
    /// Returns the clients' current time in ns.
    fn time(&self) -> u64;
    /// Returns the machine that leads a partition according to the metadata.
    fn leader(&self, topic: &str, index: i32) -> usize;
    /// Opens a connection to a machine.
    fn link(&mut self, node: usize) -> Link;
}

impl Machines for World<MessageBatch> {
    fn world(&mut self, _: usize) -> &mut Self {
        self
    }

    fn time(&self) -> u64 {
        Self::time(self)
    }

    fn leader(&self, _: &str, _: i32) -> usize {
        0
    }

    fn link(&mut self, _: usize) -> Link {
        Link::connect(self)
    }
}

/// - `A`: what was asked for.
#[derive(Debug)]
pub(super) struct Line<A> {
    /// The connection, if there is one, and where it goes.
    link: Option<Link>,
    node: usize,
    /// What was asked for and not answered.
    pub(super) requested: Option<A>,
    /// When the client wants to move by itself.
    pub(super) wake: u64,
}

impl<A> Line<A> {
    /// Without a connection.
    pub(super) const fn new() -> Self {
        Self { link: None, node: 0, requested: None, wake: 0 }
    }

    /// Whether a connection is this one.
    pub(super) fn has(&self, (node, client): (usize, ClientId)) -> bool {
        self.node == node && self.link.as_ref().is_some_and(|link| link.client() == client)
    }

    /// What is sent next goes to the leader of a partition.
    pub(super) fn turn_to(&mut self, machines: &mut dyn Machines, (topic, index): (&str, i32)) {
        let leader = machines.leader(topic, index);
        if let Some(link) = self.link.take_if(|_| leader != self.node) {
            machines.world(self.node).client_close(link.client());
        }
        self.node = leader;
    }

    /// Sends a request, on a new connection if there is none.
    pub(super) fn send(
        &mut self,
        machines: &mut dyn Machines,
        request: &impl Request,
        version: i16,
    ) {
        let link = self.link.get_or_insert_with(|| machines.link(self.node));
        link.send(machines.world(self.node), request, version);
    }

    /// The next answer, with the connection on which it came and what had been asked.
    pub(super) fn receive(&mut self, machines: &mut dyn Machines) -> Option<(Bytes, &mut Link, A)> {
        let link = self.link.as_mut()?;
        let frame = link.receive(machines.world(self.node))?;
        Some((frame, link, self.requested.take()?))
    }

    /// The client is gone, and its connection is left as it is: what is under way on it may arrive.
    pub(super) fn abandon(&mut self) {
        self.link = None;
        self.requested = None;
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss(&mut self, machines: &mut dyn Machines, rng: &mut Rng) {
        if let Some(link) = &self.link {
            machines.world(self.node).client_reset(link.client());
        }
        self.abandon();
        self.rest(machines.time(), rng);
    }

    /// Forgets a connection that has ended.
    pub(super) fn see_end(&mut self, machines: &mut dyn Machines, rng: &mut Rng) {
        if self.link.as_ref().is_some_and(|link| link.has_ended(machines.world(self.node))) {
            self.abandon();
            self.rest(machines.time(), rng);
        }
    }

    /// Waits a while, mostly a short one.
    pub(super) fn rest(&mut self, time: u64, rng: &mut Rng) {
        let longest = if rng.chance(200) { 100_000_000 } else { 10_000_000 };
        self.wake = time + rng.between(100_000, longest);
    }
}
