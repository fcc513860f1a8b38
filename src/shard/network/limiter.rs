//! Connection limits: per broker, per listener, per IP address and per second.
//!
//! As in Kafka's acceptors, new connections wait in order while a count or rate limit is exceeded,
//! and are closed if their address has too many. A waiting connection is accepted but not served.
//! Shard 0 runs the limiter for all shards, which notify it when a connection closes.
//!
//! This module does no I/O and takes the time as an argument, so it is deterministic.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};

use millrace_io::{ListenerId, Mono, SocketId};

/// How long a connection waits if the rate limit is 0, in ms.
const NEVER_MS: u64 = 3_600_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The broker-wide limits.
    pub broker: Share,
    /// The most connections that may wait; further ones are closed. Kafka leaves them in the
    /// kernel's backlog.
    pub waiting_max: usize,
    /// The limits of each listener, by queue index. A missing entry means no limits.
    pub listeners: Vec<Share>,
    /// The queue index for each listener id; a missing entry means the id itself. All addresses of
    /// one listener share a queue.
    pub lines: Vec<usize>,
    /// `max.connections.per.ip`.
    pub per_ip_max: u32,
    /// `max.connections.per.ip.overrides`.
    pub per_ip_overrides: BTreeMap<IpAddr, u32>,
    /// `quota.window.num`.
    pub samples: u32,
    /// `quota.window.size.seconds`.
    pub sample_seconds: u32,
}

impl Limits {
    fn line_of(&self, listener: ListenerId) -> usize {
        let number = usize::from(listener.0);
        self.lines.get(number).copied().unwrap_or(number)
    }
}

/// The connection limits of the broker or of one listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    /// `max.connections`.
    pub count_max: u32,
    /// `max.connection.creation.rate` in connections per second, or `None` if it is unlimited.
    pub rate_max: Option<u32>,
}

impl Share {
    /// No limits.
    pub(crate) const ALL: Self = Self { count_max: u32::MAX, rate_max: None };
}

/// A connection that is waiting for admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Arrival {
    pub socket: SocketId,
    pub listener: ListenerId,
    pub peer: SocketAddr,
    /// The local address that the client connected to.
    pub local: SocketAddr,
}

impl Arrival {
    pub(crate) const fn id(&self) -> ConnectionId {
        ConnectionId { peer: self.peer, local: self.local }
    }
}

/// Identifies an open connection on all shards. Its socket id changes when it is handed over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId {
    pub peer: SocketAddr,
    pub local: SocketAddr,
}

/// The limiter's decision on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The connection is admitted and counts until [`ConnectionLimiter::on_gone`] is called.
    In(Arrival),
    /// The connection must be closed because its address has too many.
    Refused(Arrival),
}

/// Queues new connections and admits them within the limits.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    limits: Limits,
    count: u32,
    creations: Samples,
    by_ip: BTreeMap<IpAddr, u32>,
    /// The queue of each listener.
    lines: Vec<Line>,
    /// The queue that is served first. It rotates, so that no listener starves the others.
    first: usize,
}

/// The connection count and the waiting connections of one listener.
#[derive(Debug, Default)]
struct Line {
    count: u32,
    creations: Samples,
    waiting: VecDeque<Arrival>,
    /// When the rate limits admit the first waiting connection. `None` until it has been counted.
    head_from: Option<Mono>,
}

impl ConnectionLimiter {
    pub(crate) const fn new(limits: Limits) -> Self {
        Self {
            limits,
            count: 0,
            creations: Samples(VecDeque::new()),
            by_ip: BTreeMap::new(),
            lines: Vec::new(),
            first: 0,
        }
    }

    /// Replaces the limits. Connections that are already admitted stay open.
    pub(crate) fn set_limits(&mut self, limits: Limits) {
        if self.limits != limits {
            self.limits = limits;
            for line in &mut self.lines {
                line.head_from = None;
            }
        }
    }

    /// Returns the number of admitted connections.
    pub(crate) const fn count(&self) -> u32 {
        self.count
    }

    /// Returns the number of waiting connections.
    pub(crate) fn waiting(&self) -> usize {
        self.lines.iter().map(|line| line.waiting.len()).sum()
    }

    /// Queues a new connection. Returns false if the queue is full and it must be closed.
    pub(crate) fn arrive(&mut self, arrival: Arrival) -> bool {
        let number = self.limits.line_of(arrival.listener);
        if self.lines.len() <= number {
            self.lines.resize_with(number + 1, Line::default);
        }

        // The queues of other listeners must not lock this one out.
        let has_room =
            self.lines[number].waiting.is_empty() || self.waiting() < self.limits.waiting_max;
        if has_room {
            self.lines[number].waiting.push_back(arrival);
        }
        has_room
    }

    /// Queues a connection that [`Self::arrive`] had no room for, and returns the oldest one of its
    /// listener, which must be closed instead.
    pub(crate) fn replace_oldest(&mut self, arrival: Arrival) -> Arrival {
        let waiting = &mut self.lines[self.limits.line_of(arrival.listener)].waiting;
        waiting.push_back(arrival);
        waiting.pop_front().expect("a connection was just queued")
    }

    /// Returns the decision on the next connection that may proceed, if there is one.
    pub(crate) fn next(&mut self, now: Mono) -> Option<Verdict> {
        let (first, count) = (self.first, self.lines.len());
        let mut lines = (0..count).map(|step| (first + step) % count);
        let (number, arrival) =
            lines.find_map(|number| Some((number, self.next_of(number, now)?)))?;
        self.first = (number + 1) % count;
        let ip = arrival.peer.ip();
        let limit = self.limits.per_ip_overrides.get(&ip).copied();
        let count = self.by_ip.entry(ip).or_default();
        if *count >= limit.unwrap_or(self.limits.per_ip_max) {
            if *count == 0 {
                self.by_ip.remove(&ip);
            }
            return Some(Verdict::Refused(arrival));
        }
        *count += 1;
        self.count += 1;
        self.lines[number].count += 1;
        Some(Verdict::In(arrival))
    }

    /// Dequeues a listener's first connection if the rate and count limits allow it.
    fn next_of(&mut self, number: usize, now: Mono) -> Option<Arrival> {
        let has_room = self.has_room(number);
        let line = &mut self.lines[number];
        line.waiting.front()?;
        let from = match line.head_from {
            Some(from) => from,
            None => {
                let limits = &self.limits;
                let own = limits.listeners.get(number).unwrap_or(&Share::ALL);
                let wait_ms = self.creations.note(now, limits.broker.rate_max, limits);
                now.plus_ms(wait_ms.max(line.creations.note(now, own.rate_max, limits)))
            }
        };
        line.head_from = Some(from);
        if now < from || !has_room {
            return None;
        }
        line.head_from = None;
        line.waiting.pop_front()
    }

    fn has_room(&self, number: usize) -> bool {
        let own = self.limits.listeners.get(number).unwrap_or(&Share::ALL);
        self.count < self.limits.broker.count_max && self.lines[number].count < own.count_max
    }

    /// Returns when [`Self::next`] may yield a connection even if none closes.
    pub(crate) fn deadline(&self) -> Option<Mono> {
        let lines = self.lines.iter().enumerate().filter(|(number, _)| self.has_room(*number));
        lines.filter_map(|(_, line)| line.head_from).min()
    }

    /// Records that an admitted connection has closed.
    pub(crate) fn on_gone(&mut self, listener: ListenerId, ip: IpAddr) {
        assert!(self.count > 0, "a connection closed that was never admitted");
        self.count -= 1;
        self.lines[self.limits.line_of(listener)].count -= 1;
        if let Some(count) = self.by_ip.get_mut(&ip) {
            *count -= 1;
            if *count == 0 {
                self.by_ip.remove(&ip);
            }
        }
    }

    /// Returns the waiting connection that has this socket.
    pub(crate) fn find(&self, socket: SocketId) -> Option<&Arrival> {
        self.lines.iter().flat_map(|line| &line.waiting).find(|arrival| arrival.socket == socket)
    }

    /// Removes a waiting connection that has closed. Returns false if it was not waiting.
    pub(crate) fn forget(&mut self, socket: SocketId) -> bool {
        for line in &mut self.lines {
            if let Some(index) = line.waiting.iter().position(|arrival| arrival.socket == socket) {
                line.waiting.remove(index);
                if index == 0 {
                    line.head_from = None;
                }
                return true;
            }
        }
        false
    }
}

/// The number of new connections in each sample window, oldest first.
#[derive(Debug, Default)]
struct Samples(VecDeque<(u64, u64)>);

impl Samples {
    /// Counts a new connection and returns how long the rate limit delays it, in ms.
    ///
    /// The rate covers all samples including the current one. The elapsed time counts as at least
    /// all but one of the windows, so a short burst passes. Source: Kafka's `Rate`, KIP-612.
    fn note(&mut self, now: Mono, rate_max: Option<u32>, limits: &Limits) -> u64 {
        let Some(rate_max) = rate_max else { return 0 };
        let sample_ms = u64::from(limits.sample_seconds.max(1)) * 1000;
        let now_ms = now.0 / 1_000_000;
        let sample = now_ms / sample_ms;
        let held = u64::from(limits.samples.max(1));
        while self.0.front().is_some_and(|(number, _)| number + held <= sample) {
            self.0.pop_front();
        }
        match self.0.back_mut() {
            Some((number, count)) if *number == sample => *count += 1,
            Some(_) | None => self.0.push_back((sample, 1)),
        }
        let oldest = self.0.front().map_or(sample, |(number, _)| *number);
        let elapsed_ms = (now_ms - oldest * sample_ms).max((held - 1) * sample_ms);
        let count: u64 = self.0.iter().map(|(_, count)| count).sum();
        match (count * 1000).checked_div(u64::from(rate_max)) {
            Some(due_ms) => due_ms.saturating_sub(elapsed_ms),
            None => NEVER_MS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAITING_MAX: usize = 1024;

    fn limits() -> Limits {
        Limits {
            broker: Share::ALL,
            waiting_max: WAITING_MAX,
            listeners: Vec::new(),
            lines: Vec::new(),
            per_ip_max: u32::MAX,
            per_ip_overrides: BTreeMap::new(),
            samples: 11,
            sample_seconds: 1,
        }
    }

    fn arrival(slot: u32, host: u8) -> Arrival {
        let address = SocketAddr::from(([10, 0, 0, host], 9092));
        let socket = SocketId { slot, generation: 0 };
        Arrival { socket, listener: ListenerId(0), peer: address, local: address }
    }

    const fn at_rate(rate_max: u32) -> Share {
        Share { rate_max: Some(rate_max), ..Share::ALL }
    }

    const fn at(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    #[test]
    fn a_full_broker_lets_the_next_wait_until_one_goes() {
        let mut limiter = ConnectionLimiter::new(Limits {
            broker: Share { count_max: 2, ..Share::ALL },
            ..limits()
        });
        for slot in 0..4 {
            assert!(limiter.arrive(arrival(slot, 1)));
        }
        assert_eq!(limiter.next(at(0)), Some(Verdict::In(arrival(0, 1))));
        assert_eq!(limiter.next(at(0)), Some(Verdict::In(arrival(1, 1))));
        assert_eq!(
            (limiter.next(at(0)), limiter.deadline()),
            (None, None),
            "nothing but a leave helps"
        );
        assert!(limiter.forget(arrival(2, 1).socket) && !limiter.forget(arrival(0, 1).socket));
        limiter.on_gone(ListenerId(0), arrival(0, 1).peer.ip());
        assert_eq!(limiter.next(at(9)), Some(Verdict::In(arrival(3, 1))));
        assert_eq!((limiter.count(), limiter.waiting()), (2, 0));
    }

    #[test]
    fn a_full_listener_keeps_nobody_else_waiting() {
        let one = Share { count_max: 1, ..Share::ALL };
        let mut limiter =
            ConnectionLimiter::new(Limits { listeners: vec![one, Share::ALL], ..limits() });
        let by = |slot, listener| Arrival { listener: ListenerId(listener), ..arrival(slot, 1) };
        for (slot, listener) in [(0, 0), (1, 0), (2, 1), (3, 1), (4, 2)] {
            assert!(limiter.arrive(by(slot, listener)));
        }
        let mut admitted = Vec::new();
        while let Some(Verdict::In(arrival)) = limiter.next(at(0)) {
            admitted.push(arrival.socket.slot);
        }
        assert_eq!(admitted, [0, 2, 4, 3], "each listener in turn");
        assert_eq!((limiter.waiting(), limiter.deadline()), (1, None));
        limiter.on_gone(ListenerId(1), by(2, 1).peer.ip());
        assert_eq!(limiter.next(at(1)), None, "another client's place");
        limiter.on_gone(ListenerId(0), by(0, 0).peer.ip());
        assert_eq!(limiter.next(at(1)), Some(Verdict::In(by(1, 0))));
    }

    #[test]
    fn a_listeners_rate_is_its_own() {
        let limits = Limits { listeners: vec![at_rate(1), Share::ALL], samples: 1, ..limits() };
        let mut limiter = ConnectionLimiter::new(limits);
        let by = |slot, listener| Arrival { listener: ListenerId(listener), ..arrival(slot, 1) };
        for slot in 0..4 {
            limiter.arrive(by(slot, u16::from(slot % 2 == 1)));
        }
        assert_eq!(limiter.next(at(0)), Some(Verdict::In(by(1, 1))));
        assert_eq!(limiter.next(at(0)), Some(Verdict::In(by(3, 1))));
        assert_eq!((limiter.next(at(0)), limiter.deadline()), (None, Some(at(1000))));
        assert_eq!(limiter.next(at(1000)), Some(Verdict::In(by(0, 0))));
    }

    #[test]
    fn an_address_with_too_many_is_refused_and_others_are_not() {
        let overrides =
            BTreeMap::from([(arrival(0, 2).peer.ip(), 0), (arrival(0, 3).peer.ip(), 2)]);
        let mut limiter = ConnectionLimiter::new(Limits {
            per_ip_max: 1,
            per_ip_overrides: overrides,
            ..limits()
        });
        for (slot, host, is_in) in
            [(0, 1, true), (1, 1, false), (2, 2, false), (3, 3, true), (4, 3, true), (5, 3, false)]
        {
            limiter.arrive(arrival(slot, host));
            let arrival = arrival(slot, host);
            let expected = if is_in { Verdict::In(arrival) } else { Verdict::Refused(arrival) };
            assert_eq!(limiter.next(at(0)), Some(expected));
        }
        limiter.on_gone(ListenerId(0), arrival(0, 1).peer.ip());
        limiter.arrive(arrival(6, 1));
        assert_eq!(limiter.next(at(0)), Some(Verdict::In(arrival(6, 1))));
    }

    #[test]
    fn a_rate_lets_a_burst_pass_and_then_holds() {
        let mut limiter = ConnectionLimiter::new(Limits { broker: at_rate(2), ..limits() });
        let mut admitted = Vec::new();
        for slot in 0..60 {
            limiter.arrive(arrival(slot, 1));
        }
        let mut now = 5_000;
        while limiter.waiting() > 0 {
            match limiter.next(at(now)) {
                Some(Verdict::In(_)) => admitted.push(now),
                Some(Verdict::Refused(_)) => panic!("a rate refuses nobody"),
                None => now += 10,
            }
        }
        let within = |ms: u64| admitted.iter().filter(|at| **at <= 5_000 + ms).count();
        assert_eq!(within(0), 20, "ten seconds' worth at once");
        for second in 1..15 {
            let count = within(second * 1000);
            assert!(
                count <= 22 + 2 * usize::try_from(second).expect("few"),
                "{count} in {second} s"
            );
        }
        let last = admitted.last().expect("all are in");
        assert!((15_000..40_000).contains(last), "the last at {last} ms");
    }

    #[test]
    fn no_rate_at_all_lets_nobody_in_and_too_many_who_wait_are_closed() {
        let mut limiter = ConnectionLimiter::new(Limits { broker: at_rate(0), ..limits() });
        let count = u32::try_from(WAITING_MAX).expect("few");
        assert!((0..count).all(|slot| limiter.arrive(arrival(slot, 1))));
        assert!(!limiter.arrive(arrival(count, 1)));
        assert_eq!(limiter.next(at(10)), None);
        assert_eq!(limiter.deadline(), Some(at(10).plus_ms(NEVER_MS)));
        limiter.set_limits(limits());
        assert!(matches!(limiter.next(at(11)), Some(Verdict::In(_))));
    }
}
