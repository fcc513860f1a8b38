//! A transactional client's connection to the brokers. It sends one request at a time to the
//! relevant leader, with pauses in between.

use bytes::Bytes;
use millrace_net::Request;
use millrace_shard::MessageBatch;
use millrace_world::{Rng, World};

use crate::link::{Link, Socket};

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

/// A connection that follows a partition's leader. `A` describes the request in flight.
#[derive(Debug)]
pub(super) struct Connection<A> {
    /// The connection, if there is one, and where it goes.
    link: Option<Link>,
    node: usize,
    /// The request in flight.
    pub(super) in_flight: Option<A>,
    /// When the client next acts, in ns.
    pub(super) wake: u64,
}

impl<A> Connection<A> {
    pub(super) const fn new() -> Self {
        Self { link: None, node: 0, in_flight: None, wake: 0 }
    }

    /// Whether a connection is this one.
    pub(super) fn has(&self, socket: Socket) -> bool {
        self.node == socket.node
            && self.link.as_ref().is_some_and(|link| link.client() == socket.client)
    }

    /// Directs the next requests to the leader of a partition.
    pub(super) fn route_to(&mut self, machines: &mut dyn Machines, topic: &str, index: i32) {
        let leader = machines.leader(topic, index);
        if leader != self.node
            && let Some(link) = self.link.take()
        {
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

    /// Returns the next response, with its link and its request.
    pub(super) fn receive(&mut self, machines: &mut dyn Machines) -> Option<(Bytes, &mut Link, A)> {
        let link = self.link.as_mut()?;
        let frame = link.receive(machines.world(self.node))?;
        Some((frame, link, self.in_flight.take()?))
    }

    /// Drops the connection without closing it, so that requests in flight may still arrive.
    pub(super) fn abandon(&mut self) {
        self.link = None;
        self.in_flight = None;
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss(&mut self, machines: &mut dyn Machines, rng: &mut Rng) {
        if let Some(link) = &self.link {
            machines.world(self.node).client_reset(link.client());
        }
        self.abandon();
        self.back_off(machines.time(), rng);
    }

    /// Forgets a connection that has ended.
    pub(super) fn drop_if_closed(&mut self, machines: &mut dyn Machines, rng: &mut Rng) {
        if self.link.as_ref().is_some_and(|link| link.has_ended(machines.world(self.node))) {
            self.abandon();
            self.back_off(machines.time(), rng);
        }
    }

    /// Delays the next request by a random time, which is usually short.
    pub(super) fn back_off(&mut self, time: u64, rng: &mut Rng) {
        let longest = if rng.chance_per_mille(200) { 100_000_000 } else { 10_000_000 };
        self.wake = time + rng.between(100_000, longest);
    }
}
