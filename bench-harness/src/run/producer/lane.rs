//! The queues that a producer's batches pass through: lanes, requests and connections.

use std::collections::VecDeque;

use crate::run::batch::OpenBatch;
use crate::run::link::Link;

/// One producer's records for one partition.
pub(super) struct Lane {
    pub(super) producer: usize,
    pub(super) partition: i32,
    pub(super) next_number: u64,
    pub(super) open: Option<OpenBatch>,
    /// Full ones, oldest first.
    pub(super) full: VecDeque<OpenBatch>,
    /// Batches of a transaction that were refused and go again, oldest first.
    pub(super) again: VecDeque<Sent>,
    /// Batches whose answers are due.
    pub(super) in_flight: usize,
    /// Whether its connection knows that it has something to send.
    pub(super) is_ready: bool,
    /// Whether the open batch has waited long enough.
    pub(super) is_due: bool,
    /// Counts batches, so that a linger that ends is known to be the present batch's.
    pub(super) opened: u64,
}

impl Lane {
    pub(super) fn new(producer: usize, partition: usize) -> Box<Self> {
        Box::new(Self {
            producer,
            partition: i32::try_from(partition).unwrap_or(i32::MAX),
            next_number: 0,
            open: None,
            full: VecDeque::new(),
            again: VecDeque::new(),
            in_flight: 0,
            is_ready: false,
            is_due: false,
            opened: 0,
        })
    }
}

/// A batch whose answer is due.
pub(super) struct Sent {
    pub(super) lane: usize,
    pub(super) first_number: u64,
    pub(super) dues: Vec<u64>,
    pub(super) payload_bytes: u64,
    pub(super) batch_bytes: u64,
    /// The batch itself, if it may have to go again.
    pub(super) packed: Vec<u8>,
}

pub(super) struct Request {
    pub(super) correlation_id: i32,
    pub(super) sent_ns: u64,
    pub(super) batches: Vec<Sent>,
}

/// Of one producer to one broker.
#[derive(Default)]
pub(super) struct Connection {
    /// `None` while it is made.
    pub(super) link: Option<Link>,
    /// Lanes that have something to send.
    pub(super) ready: VecDeque<usize>,
    pub(super) in_flight: VecDeque<Request>,
}

/// Has a lane's connection look at it.
pub(super) fn mark_ready(
    lanes: &mut [Option<Box<Lane>>],
    connection: &mut Connection,
    index: usize,
) {
    if let Some(lane) = &mut lanes[index]
        && !lane.is_ready
    {
        lane.is_ready = true;
        connection.ready.push_back(index);
    }
}
