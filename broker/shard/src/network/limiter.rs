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

pub(crate) use crate::shared::restrictions::ConnectionId;

/// How long a connection waits if the rate limit is 0, in ms.
const NEVER_MS: u64 = 3_600_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The broker-wide limits.
    pub broker: Limit,
    /// The most connections that may wait; further ones are closed. Kafka leaves them in the
    /// kernel's backlog.
    pub waiting_max: usize,
    /// The limits of each listener, by queue index. A missing entry means no limits.
    pub listeners: Vec<Limit>,
    /// The queue index for each listener id; a missing entry means the id itself. All addresses of
    /// one listener share a queue.
    pub queues: Vec<usize>,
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
    fn queue_of(&self, listener: ListenerId) -> usize {
        let index = usize::from(listener.0);
        self.queues.get(index).copied().unwrap_or(index)
    }
}

/// The connection limits of the broker or of one listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit {
    /// `max.connections`.
    pub count_max: u32,
    /// `max.connection.creation.rate` in connections per second, or `None` if it is unlimited.
    pub rate_max: Option<u32>,
}

impl Limit {
    /// No limits.
    pub(crate) const UNLIMITED: Self = Self { count_max: u32::MAX, rate_max: None };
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

/// The limiter's decision on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The connection is admitted and counts until [`ConnectionLimiter::on_gone`] is called.
    Admitted(Arrival),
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
    queues: Vec<Queue>,
    /// The queue that is served first. It rotates, so that no listener starves the others.
    first: usize,
}

/// The connection count and the waiting connections of one listener.
#[derive(Debug, Default)]
struct Queue {
    count: u32,
    creations: Samples,
    waiting: VecDeque<Arrival>,
    /// When the rate limits admit the first waiting connection. `None` until it has been counted.
    head_admitted_at: Option<Mono>,
}

impl ConnectionLimiter {
    pub(crate) const fn new(limits: Limits) -> Self {
        Self {
            limits,
            count: 0,
            creations: Samples(VecDeque::new()),
            by_ip: BTreeMap::new(),
            queues: Vec::new(),
            first: 0,
        }
    }

    /// Replaces the limits. Connections that are already admitted stay open.
    pub(crate) fn set_limits(&mut self, limits: Limits) {
        if self.limits != limits {
            self.limits = limits;
            for queue in &mut self.queues {
                queue.head_admitted_at = None;
            }
        }
    }

    /// Returns the number of admitted connections.
    pub(crate) const fn count(&self) -> u32 {
        self.count
    }

    /// Asserts that the counts by listener and by address add up to the total.
    #[cfg(test)]
    fn check_invariants(&self) {
        assert_eq!(self.queues.iter().map(|queue| queue.count).sum::<u32>(), self.count);
        assert_eq!(self.by_ip.values().sum::<u32>(), self.count);
        assert!(self.by_ip.values().all(|count| *count > 0));
        assert!(
            self.queues
                .iter()
                .all(|queue| queue.head_admitted_at.is_none() || !queue.waiting.is_empty())
        );
    }

    /// Returns the number of waiting connections.
    pub(crate) fn waiting(&self) -> usize {
        self.queues.iter().map(|queue| queue.waiting.len()).sum()
    }

    /// Queues a new connection. Returns false if the queue is full and it must be closed.
    pub(crate) fn arrive(&mut self, arrival: Arrival) -> bool {
        let index = self.limits.queue_of(arrival.listener);
        if self.queues.len() <= index {
            self.queues.resize_with(index + 1, Queue::default);
        }

        // The queues of other listeners must not lock this one out.
        let has_room =
            self.queues[index].waiting.is_empty() || self.waiting() < self.limits.waiting_max;
        if has_room {
            self.queues[index].waiting.push_back(arrival);
        }
        has_room
    }

    /// Queues a connection that [`Self::arrive`] had no room for, and returns the oldest one of its
    /// listener, which must be closed instead.
    pub(crate) fn replace_oldest(&mut self, arrival: Arrival) -> Arrival {
        let waiting = &mut self.queues[self.limits.queue_of(arrival.listener)].waiting;
        waiting.push_back(arrival);
        waiting.pop_front().expect("a connection was just queued")
    }

    /// Returns the decision on the next connection that may proceed, if there is one.
    pub(crate) fn next(&mut self, now: Mono) -> Option<Verdict> {
        let first = self.first;
        let queue_count = self.queues.len();
        let mut queues = (0..queue_count).map(|step| (first + step) % queue_count);
        let (index, arrival) = queues.find_map(|index| Some((index, self.next_of(index, now)?)))?;
        self.first = (index + 1) % queue_count;

        let ip = arrival.peer.ip();
        let limit = self.limits.per_ip_overrides.get(&ip).copied();
        let count = self.by_ip.entry(ip).or_default();
        if *count >= limit.unwrap_or(self.limits.per_ip_max) {
            // With a limit of 0, the lookup above has created an entry that must not remain.
            if *count == 0 {
                self.by_ip.remove(&ip);
            }
            return Some(Verdict::Refused(arrival));
        }

        *count += 1;
        self.count += 1;
        self.queues[index].count += 1;
        Some(Verdict::Admitted(arrival))
    }

    /// Dequeues a listener's first connection if the rate and count limits allow it.
    fn next_of(&mut self, index: usize, now: Mono) -> Option<Arrival> {
        let has_room = self.has_room(index);
        let queue = &mut self.queues[index];
        if queue.waiting.is_empty() {
            return None;
        }

        // A connection counts against the rates once, when it reaches the head of its queue.
        let admitted_at = match queue.head_admitted_at {
            Some(admitted_at) => admitted_at,
            None => {
                let limits = &self.limits;
                let own = limits.listeners.get(index).unwrap_or(&Limit::UNLIMITED);
                let broker_wait_ms = self.creations.record(now, limits.broker.rate_max, limits);
                let listener_wait_ms = queue.creations.record(now, own.rate_max, limits);
                now.plus_ms(broker_wait_ms.max(listener_wait_ms))
            }
        };
        queue.head_admitted_at = Some(admitted_at);

        if now < admitted_at || !has_room {
            return None;
        }
        queue.head_admitted_at = None;
        queue.waiting.pop_front()
    }

    fn has_room(&self, index: usize) -> bool {
        let own = self.limits.listeners.get(index).unwrap_or(&Limit::UNLIMITED);
        self.count < self.limits.broker.count_max && self.queues[index].count < own.count_max
    }

    /// Returns when [`Self::next`] may yield a connection even if none closes.
    pub(crate) fn deadline(&self) -> Option<Mono> {
        let queues = self.queues.iter().enumerate().filter(|(index, _)| self.has_room(*index));
        queues.filter_map(|(_, queue)| queue.head_admitted_at).min()
    }

    /// Records that an admitted connection has closed.
    pub(crate) fn on_gone(&mut self, listener: ListenerId, ip: IpAddr) {
        assert!(self.count > 0, "a connection closed that was never admitted");

        self.count -= 1;
        self.queues[self.limits.queue_of(listener)].count -= 1;
        if let Some(count) = self.by_ip.get_mut(&ip) {
            *count -= 1;
            if *count == 0 {
                self.by_ip.remove(&ip);
            }
        }
    }

    /// Returns the waiting connection that has this socket.
    pub(crate) fn find(&self, socket: SocketId) -> Option<&Arrival> {
        self.queues.iter().flat_map(|queue| &queue.waiting).find(|arrival| arrival.socket == socket)
    }

    /// Removes a waiting connection that has closed. Returns false if it was not waiting.
    pub(crate) fn forget(&mut self, socket: SocketId) -> bool {
        for queue in &mut self.queues {
            if let Some(index) = queue.waiting.iter().position(|arrival| arrival.socket == socket) {
                queue.waiting.remove(index);
                if index == 0 {
                    queue.head_admitted_at = None;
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
    fn record(&mut self, now: Mono, rate_max: Option<u32>, limits: &Limits) -> u64 {
        let Some(rate_max) = rate_max else { return 0 };
        let sample_ms = u64::from(limits.sample_seconds.max(1)) * 1000;
        let now_ms = now.0 / 1_000_000;
        let sample = now_ms / sample_ms;
        let samples_max = u64::from(limits.samples.max(1));

        while self.0.front().is_some_and(|(number, _)| number + samples_max <= sample) {
            self.0.pop_front();
        }
        match self.0.back_mut() {
            Some((number, count)) if *number == sample => *count += 1,
            Some(_) | None => self.0.push_back((sample, 1)),
        }

        let oldest = self.0.front().map_or(sample, |(number, _)| *number);
        let elapsed_ms = (now_ms - oldest * sample_ms).max((samples_max - 1) * sample_ms);
        let count: u64 = self.0.iter().map(|(_, count)| count).sum();
        // At the limit, this many connections would have taken `due_ms`.
        match (count * 1000).checked_div(u64::from(rate_max)) {
            Some(due_ms) => due_ms.saturating_sub(elapsed_ms),
            None => NEVER_MS,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const WAITING_MAX: usize = 1024;

    fn limits() -> Limits {
        Limits {
            broker: Limit::UNLIMITED,
            waiting_max: WAITING_MAX,
            listeners: Vec::new(),
            queues: Vec::new(),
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

    const fn at_rate(rate_max: u32) -> Limit {
        Limit { rate_max: Some(rate_max), ..Limit::UNLIMITED }
    }

    const fn at(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    #[test]
    fn full_broker_queues_connections_until_one_closes() {
        let mut limiter = ConnectionLimiter::new(Limits {
            broker: Limit { count_max: 2, ..Limit::UNLIMITED },
            ..limits()
        });
        for slot in 0..4 {
            assert!(limiter.arrive(arrival(slot, 1)));
        }

        assert_eq!(limiter.next(at(0)), Some(Verdict::Admitted(arrival(0, 1))));
        assert_eq!(limiter.next(at(0)), Some(Verdict::Admitted(arrival(1, 1))));
        assert_eq!(
            (limiter.next(at(0)), limiter.deadline()),
            (None, None),
            "nothing but a leave helps"
        );

        assert!(limiter.forget(arrival(2, 1).socket) && !limiter.forget(arrival(0, 1).socket));
        limiter.on_gone(ListenerId(0), arrival(0, 1).peer.ip());
        assert_eq!(limiter.next(at(9)), Some(Verdict::Admitted(arrival(3, 1))));
        assert_eq!((limiter.count(), limiter.waiting()), (2, 0));
        limiter.check_invariants();
    }

    #[test]
    fn full_listener_does_not_block_other_listeners() {
        let one = Limit { count_max: 1, ..Limit::UNLIMITED };
        let mut limiter =
            ConnectionLimiter::new(Limits { listeners: vec![one, Limit::UNLIMITED], ..limits() });
        let on_listener =
            |slot, listener| Arrival { listener: ListenerId(listener), ..arrival(slot, 1) };
        for (slot, listener) in [(0, 0), (1, 0), (2, 1), (3, 1), (4, 2)] {
            assert!(limiter.arrive(on_listener(slot, listener)));
        }

        let mut admitted = Vec::new();
        while let Some(Verdict::Admitted(arrival)) = limiter.next(at(0)) {
            admitted.push(arrival.socket.slot);
        }
        assert_eq!(admitted, [0, 2, 4, 3], "each listener in turn");
        assert_eq!((limiter.waiting(), limiter.deadline()), (1, None));

        limiter.on_gone(ListenerId(1), on_listener(2, 1).peer.ip());
        assert_eq!(limiter.next(at(1)), None, "another client's place");
        limiter.on_gone(ListenerId(0), on_listener(0, 0).peer.ip());
        assert_eq!(limiter.next(at(1)), Some(Verdict::Admitted(on_listener(1, 0))));
        limiter.check_invariants();
    }

    #[test]
    fn listener_rate_limit_applies_only_to_that_listener() {
        // With a single sample there is no burst, so even the first connection waits a second.
        let limits =
            Limits { listeners: vec![at_rate(1), Limit::UNLIMITED], samples: 1, ..limits() };
        let mut limiter = ConnectionLimiter::new(limits);
        let on_listener =
            |slot, listener| Arrival { listener: ListenerId(listener), ..arrival(slot, 1) };
        for slot in 0..4 {
            limiter.arrive(on_listener(slot, u16::from(slot % 2 == 1)));
        }

        assert_eq!(limiter.next(at(0)), Some(Verdict::Admitted(on_listener(1, 1))));
        assert_eq!(limiter.next(at(0)), Some(Verdict::Admitted(on_listener(3, 1))));
        assert_eq!((limiter.next(at(0)), limiter.deadline()), (None, Some(at(1000))));
        assert_eq!(limiter.next(at(1000)), Some(Verdict::Admitted(on_listener(0, 0))));
    }

    #[test]
    fn per_ip_limit_refuses_only_the_address_that_exceeds_it() {
        let overrides =
            BTreeMap::from([(arrival(0, 2).peer.ip(), 0), (arrival(0, 3).peer.ip(), 2)]);
        let mut limiter = ConnectionLimiter::new(Limits {
            per_ip_max: 1,
            per_ip_overrides: overrides,
            ..limits()
        });

        for (slot, host, is_admitted) in
            [(0, 1, true), (1, 1, false), (2, 2, false), (3, 3, true), (4, 3, true), (5, 3, false)]
        {
            limiter.arrive(arrival(slot, host));
            let arrival = arrival(slot, host);
            let expected =
                if is_admitted { Verdict::Admitted(arrival) } else { Verdict::Refused(arrival) };
            assert_eq!(limiter.next(at(0)), Some(expected));
            limiter.check_invariants();
        }

        limiter.on_gone(ListenerId(0), arrival(0, 1).peer.ip());
        limiter.arrive(arrival(6, 1));
        assert_eq!(limiter.next(at(0)), Some(Verdict::Admitted(arrival(6, 1))));
    }

    #[test]
    fn rate_limit_admits_a_burst_and_then_delays() {
        let mut limiter = ConnectionLimiter::new(Limits { broker: at_rate(2), ..limits() });
        let mut admitted = Vec::new();
        for slot in 0..60 {
            limiter.arrive(arrival(slot, 1));
        }

        let mut now = 5_000;
        while limiter.waiting() > 0 {
            match limiter.next(at(now)) {
                Some(Verdict::Admitted(_)) => admitted.push(now),
                Some(Verdict::Refused(_)) => panic!("a rate refuses nobody"),
                None => now += 10,
            }
        }

        // The 11 samples of one second allow a burst of ten seconds at 2 connections per second.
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
    fn zero_rate_admits_nothing_and_full_queue_refuses() {
        let mut limiter = ConnectionLimiter::new(Limits { broker: at_rate(0), ..limits() });
        let count = u32::try_from(WAITING_MAX).expect("few");
        assert!((0..count).all(|slot| limiter.arrive(arrival(slot, 1))));
        assert!(!limiter.arrive(arrival(count, 1)));

        assert_eq!(limiter.next(at(10)), None);
        assert_eq!(limiter.deadline(), Some(at(10).plus_ms(NEVER_MS)));

        limiter.set_limits(limits());
        assert_matches!(limiter.next(at(11)), Some(Verdict::Admitted(_)));
    }
}
