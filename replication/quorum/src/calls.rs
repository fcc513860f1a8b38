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

#[derive(Clone, Copy, Debug, Default)]
struct Line {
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
    last: u64,
    lines: BTreeMap<Target, Line>,
}

impl Calls {
    /// Whether a request may be sent to the node now.
    pub(crate) fn is_free(&self, now: Mono, target: Target) -> bool {
        let line = self.lines.get(&target);
        line.is_none_or(|line| line.call.is_none() && line.not_before <= now)
    }

    pub(crate) fn begin(&mut self, target: Target, until: Mono) -> u64 {
        self.last += 1;
        self.lines.entry(target).or_default().call = Some((self.last, until));
        self.last
    }

    /// Completes a request and returns its destination, or `None` if the request was abandoned.
    pub(crate) fn end(&mut self, call: u64) -> Option<Target> {
        let mut lines = self.lines.iter_mut();
        let (target, line) = lines.find(|(_, line)| line.call.is_some_and(|it| it.0 == call))?;
        line.call = None;
        Some(*target)
    }

    /// Resets the node's backoff after a response.
    pub(crate) fn note_response(&mut self, target: Target) {
        self.lines.entry(target).or_default().failures = 0;
    }

    /// Clears the node's state so that it can be contacted at once. Another process may have its id
    /// now.
    pub(crate) fn forget(&mut self, target: Target) {
        self.lines.remove(&target);
    }

    /// Sends no requests to the node before `until`.
    pub(crate) fn pause(&mut self, target: Target, until: Mono) {
        self.lines.entry(target).or_default().not_before = until;
    }

    /// Applies exponential backoff after a failed request.
    pub(crate) fn back_off(&mut self, now: Mono, target: Target, backoff_ms: u64) {
        let line = self.lines.entry(target).or_default();
        line.not_before = now.plus_ms(backoff_ms << line.failures.min(DOUBLINGS_MAX));
        line.failures += 1;
    }

    /// Abandons the requests that have timed out.
    pub(crate) fn give_up(&mut self, now: Mono, backoff_ms: u64) {
        for line in self.lines.values_mut() {
            if line.call.is_some_and(|(_, until)| until <= now) {
                line.call = None;
                line.not_before = now.plus_ms(backoff_ms);
            }
        }
    }

    /// Abandons all requests after a role change, because their responses no longer apply.
    pub(crate) fn clear(&mut self) {
        for line in self.lines.values_mut() {
            line.call = None;
            if line.failures == 0 {
                line.not_before = Mono(0);
            }
        }
    }

    /// Returns the earliest deadline of a request in flight.
    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.lines.values().filter_map(|line| line.call.map(|(_, until)| until)).min()
    }

    /// Returns when the node's backoff ends, or `None` if a request to it is in flight.
    pub(crate) fn free_at(&self, target: Target) -> Option<Mono> {
        let line = self.lines.get(&target).copied().unwrap_or_default();
        line.call.is_none().then_some(line.not_before)
    }
}
