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
    /// The full batches, oldest first.
    pub(super) full: VecDeque<OpenBatch>,
    /// The rejected batches of a transaction that will be retried, oldest first.
    pub(super) retries: VecDeque<SentBatch>,
    /// The number of batches that await a response.
    pub(super) in_flight: usize,
    /// Whether the lane is in its connection's `ready` queue.
    pub(super) is_ready: bool,
    /// Whether the open batch has waited long enough.
    pub(super) is_due: bool,
    /// The number of batches opened so far, which identifies the open one.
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
            retries: VecDeque::new(),
            in_flight: 0,
            is_ready: false,
            is_due: false,
            opened: 0,
        })
    }
}

/// A sealed batch that awaits its response.
pub(super) struct SentBatch {
    pub(super) lane: usize,
    pub(super) first_number: u64,
    pub(super) due_times: Vec<u64>,
    pub(super) payload_bytes: u64,
    pub(super) batch_bytes: u64,
    /// The encoded batch, if it may have to be retried.
    pub(super) encoded: Vec<u8>,
}

pub(super) struct Request {
    pub(super) correlation_id: i32,
    pub(super) sent_ns: u64,
    pub(super) batches: Vec<SentBatch>,
}

/// The connection of one producer to one broker.
#[derive(Default)]
pub(super) struct Connection {
    /// The link, or `None` while it is being opened.
    pub(super) link: Option<Link>,
    /// Lanes that have something to send.
    pub(super) ready: VecDeque<usize>,
    pub(super) in_flight: VecDeque<Request>,
}
