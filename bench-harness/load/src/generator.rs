//! A lightweight load generator that sends prebuilt requests over many connections from one thread.
//!
//! On two CPUs the client is half of the machine, so it does as little as possible. Produce frames
//! are built in advance, and large ones are sent from a memory file with `sendfile`. Fetched bytes
//! are discarded in the kernel unless a copy is requested. Only the variable fields of a response
//! are checked.
//!
//! - In a closed loop, each connection keeps `depth` requests in flight until the run is complete.
//! - In an open loop, requests follow a fixed schedule, and latency is measured from the scheduled
//!   time. Otherwise a stall would hide the requests that it delayed (coordinated omission).

mod batch;
mod chatter;
mod engine;
mod fetch;
mod produce;

pub use batch::{BatchShape, build_batch, build_keyed_batch, stamp_batch};
pub use chatter::{Chatter, ChatterPlan};
pub use engine::{Connected, Outcome, Pace, RunOptions, run, run_at};
pub use fetch::{Consume, FetchPlan, FetchShape};
pub use produce::{ProducePlan, ProduceShape};

use std::io;
use std::net::{SocketAddr, TcpStream};

use anyhow::Result;

/// A server and the partitions that it leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The server's address.
    pub addr: SocketAddr,
    /// The partition indices. There is at least one.
    pub partitions: Vec<i32>,
}

impl Leader {
    /// Describes a single server that leads all partitions.
    pub fn of_all(addr: SocketAddr, partitions: i32) -> Vec<Self> {
        vec![Self { addr, partitions: (0..partitions.max(1)).collect() }]
    }
}

/// Defines what a connection sends and how it reads the responses.
pub trait Plan {
    /// The state of one connection.
    type Connection;

    /// Creates the state of connection number `index`.
    fn connect(&self, index: usize) -> Self::Connection;

    /// Returns the server that connection number `index` connects to.
    fn server(&self, index: usize) -> usize;

    /// Queues one more request.
    fn queue(&mut self, connection: &mut Self::Connection);

    /// Sends as much of the queue as the socket accepts. Returns whether all of it was sent.
    fn send(&mut self, connection: &mut Self::Connection, stream: &TcpStream) -> io::Result<bool>;

    /// Receives once and returns the number of completed responses, or `None` if no data is
    /// available. An incorrect response is an error.
    fn receive(
        &mut self,
        connection: &mut Self::Connection,
        stream: &TcpStream,
    ) -> Result<Option<usize>>;

    /// Returns the record bytes transferred by all completed requests.
    fn record_bytes(&self) -> u64;
}
