//! Requests under way: one to each node at a time, given up when it takes too long.

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_replication::BrokerId;

/// How often the pause after a failure doubles: from 20 ms to 640 ms.
const DOUBLINGS_MAX: u32 = 5;

/// Who is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Node(BrokerId),
    /// One of the configured addresses, by its place.
    Server(usize),
}

#[derive(Clone, Copy, Debug, Default)]
struct Line {
    /// The request, and when it is given up.
    call: Option<(u64, Mono)>,
    /// No request before that.
    not_before: Mono,
    /// In a row.
    failures: u32,
}

/// See the file's head.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    last: u64,
    lines: BTreeMap<Target, Line>,
}

impl Calls {
    /// Whether a node can be asked.
    pub(crate) fn is_free(&self, now: Mono, target: Target) -> bool {
        let line = self.lines.get(&target);
        line.is_none_or(|line| line.call.is_none() && line.not_before <= now)
    }

    pub(crate) fn begin(&mut self, target: Target, until: Mono) -> u64 {
        self.last += 1;
        self.lines.entry(target).or_default().call = Some((self.last, until));
        self.last
    }

    /// A request has ended. `None` if nobody waits for it any more.
    pub(crate) fn end(&mut self, call: u64) -> Option<Target> {
        let mut lines = self.lines.iter_mut();
        let (target, line) = lines.find(|(_, line)| line.call.is_some_and(|it| it.0 == call))?;
        line.call = None;
        Some(*target)
    }

    /// A node has answered.
    pub(crate) fn note_response(&mut self, target: Target) {
        self.lines.entry(target).or_default().failures = 0;
    }

    /// Another process may have that id now: it can be asked at once.
    pub(crate) fn forget(&mut self, target: Target) {
        self.lines.remove(&target);
    }

    /// A node is left alone for a while.
    pub(crate) fn pause(&mut self, target: Target, until: Mono) {
        self.lines.entry(target).or_default().not_before = until;
    }

    /// A node did not answer: it is left alone for longer each time.
    pub(crate) fn back_off(&mut self, now: Mono, target: Target, backoff_ms: u64) {
        let line = self.lines.entry(target).or_default();
        line.not_before = now.plus_ms(backoff_ms << line.failures.min(DOUBLINGS_MAX));
        line.failures += 1;
    }

    /// Ends requests that take too long.
    pub(crate) fn give_up(&mut self, now: Mono, backoff_ms: u64) {
        for line in self.lines.values_mut() {
            if line.call.is_some_and(|(_, until)| until <= now) {
                line.call = None;
                line.not_before = now.plus_ms(backoff_ms);
            }
        }
    }

    /// The role has changed: answers to what it asked mean nothing any more, and it asks other things.
    pub(crate) fn clear(&mut self) {
        for line in self.lines.values_mut() {
            line.call = None;
            if line.failures == 0 {
                line.not_before = Mono(0);
            }
        }
    }

    /// When a request is to be given up.
    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.lines.values().filter_map(|line| line.call.map(|(_, until)| until)).min()
    }

    /// When a node can be asked, if only time is in the way.
    pub(crate) fn free_at(&self, target: Target) -> Option<Mono> {
        let line = self.lines.get(&target).copied().unwrap_or_default();
        line.call.is_none().then_some(line.not_before)
    }
}
