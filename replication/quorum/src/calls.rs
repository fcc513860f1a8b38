//! Tracks outgoing requests: at most one in flight per node, with timeouts and retry backoff.

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_replication::BrokerId;

/// How many times the retry backoff can double. By default it grows from 20 ms to 640 ms.
const DOUBLINGS_MAX: u32 = 5;

/// The destination of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Node(BrokerId),
    /// A bootstrap server, by its index in the configuration.
    Server(usize),
}

/// The request and backoff state of one destination.
#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    /// The id and deadline of the request in flight.
    call: Option<(u64, Mono)>,
    /// The earliest time at which the next request may be sent.
    not_before: Mono,
    /// The number of consecutive failures.
    failures: u32,
}

/// The in-flight request and the backoff state of each destination.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    last_id: u64,
    peers: BTreeMap<Target, Peer>,
}

impl Calls {
    /// Whether a request may be sent to the node now.
    pub(crate) fn is_free(&self, now: Mono, target: Target) -> bool {
        let peer = self.peers.get(&target);
        peer.is_none_or(|peer| peer.call.is_none() && peer.not_before <= now)
    }

    /// Registers a request that times out at `until`, and returns its id.
    pub(crate) fn begin(&mut self, target: Target, until: Mono) -> u64 {
        self.last_id += 1;
        self.peers.entry(target).or_default().call = Some((self.last_id, until));
        self.last_id
    }

    /// Completes a request and returns its destination, or `None` if the request was abandoned.
    pub(crate) fn end(&mut self, call: u64) -> Option<Target> {
        let mut peers = self.peers.iter_mut();
        let (target, peer) = peers.find(|(_, peer)| peer.call.is_some_and(|(id, _)| id == call))?;
        peer.call = None;
        Some(*target)
    }

    /// Postpones a request's timeout and returns its destination, or `None` if it was abandoned.
    pub(crate) fn extend(&mut self, call: u64, until: Mono) -> Option<Target> {
        let target = self.end(call)?;
        self.peers.entry(target).or_default().call = Some((call, until));
        Some(target)
    }

    /// Resets the node's backoff after a response.
    pub(crate) fn record_response(&mut self, target: Target) {
        self.peers.entry(target).or_default().failures = 0;
    }

    /// Clears the node's state so that it can be contacted at once. Another process may have its id
    /// now.
    pub(crate) fn forget(&mut self, target: Target) {
        self.peers.remove(&target);
    }

    /// Sends no requests to the node before `until`.
    pub(crate) fn pause(&mut self, target: Target, until: Mono) {
        self.peers.entry(target).or_default().not_before = until;
    }

    /// Applies exponential backoff after a failed request.
    pub(crate) fn back_off(&mut self, now: Mono, target: Target, backoff_ms: u64) {
        let peer = self.peers.entry(target).or_default();
        peer.not_before = now.plus_ms(backoff_ms << peer.failures.min(DOUBLINGS_MAX));
        peer.failures += 1;
    }

    /// Abandons the requests that have timed out.
    pub(crate) fn expire(&mut self, now: Mono, backoff_ms: u64) {
        for peer in self.peers.values_mut() {
            if peer.call.is_some_and(|(_, until)| until <= now) {
                peer.call = None;
                peer.not_before = now.plus_ms(backoff_ms);
            }
        }
    }

    /// Abandons all requests after a role change, because their responses no longer apply.
    pub(crate) fn clear(&mut self) {
        for peer in self.peers.values_mut() {
            peer.call = None;
            // A plain pause ends with the role, but the backoff after failures continues.
            if peer.failures == 0 {
                peer.not_before = Mono(0);
            }
        }
    }

    /// Returns the earliest deadline of a request in flight.
    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.peers.values().filter_map(|peer| peer.call.map(|(_, until)| until)).min()
    }

    /// Returns when the node's backoff ends, or `None` if a request to it is in flight.
    pub(crate) fn free_at(&self, target: Target) -> Option<Mono> {
        let peer = self.peers.get(&target).copied().unwrap_or_default();
        peer.call.is_none().then_some(peer.not_before)
    }
}
