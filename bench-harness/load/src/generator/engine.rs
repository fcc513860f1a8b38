//! The loop that drives a [`Plan`] over many connections.

use std::collections::VecDeque;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hdrhistogram::Histogram;
use millrace_uring::sys::{self, Poller};

use super::{Leader, Plan};

/// When requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// A request is sent as soon as a response frees a slot.
    Closed,
    /// Like `Closed`, but each connection sends an equal share. Otherwise the fastest would send
    /// nearly all requests.
    Shared,
    /// Requests are evenly spaced at this rate per second.
    Open(f64),
}

/// The parameters of one run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RunOptions {
    /// The number of connections.
    pub connections: usize,
    /// The maximum number of requests in flight per connection.
    pub depth: usize,
    /// The total number of requests.
    pub requests: u64,
    /// When requests are sent.
    pub pace: Pace,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The number of completed requests.
    pub requests: u64,
    /// The record bytes transferred.
    pub record_bytes: u64,
    /// The time from the first request to the last response.
    pub wall_ns: u64,
    /// The CPU time of the generator.
    pub client_cpu_ns: u64,
    /// The time from each request's scheduled send to its response, in ns.
    pub latency: Histogram<u64>,
    /// How late requests were sent, in ns. It is empty in a closed loop.
    pub lateness: Histogram<u64>,
}

impl Outcome {
    /// Adds a later run of the same load.
    pub fn extend(&mut self, next: &Self) -> Result<()> {
        self.requests += next.requests;
        self.record_bytes += next.record_bytes;
        self.wall_ns += next.wall_ns;
        self.client_cpu_ns += next.client_cpu_ns;
        self.latency.add(&next.latency)?;
        Ok(self.lateness.add(&next.lateness)?)
    }
}

/// The longest latency that the histogram distinguishes, ns.
const LATENCY_NS_MAX: u64 = 120 * 1_000_000_000;
/// How late a wait may end, because epoll rounds its timeout up to milliseconds.
const SPIN_NS: u64 = 2_000_000;
/// A run fails after this long without a response.
const SILENCE_NS_MAX: u64 = 30 * 1_000_000_000;
/// The shortest timeout in a run of fixed duration, whose CPU time must show the generator's work.
const TIMED_WAIT_NS_MIN: u64 = 1_000_000;

/// When a run ends.
#[derive(Clone, Copy)]
enum End {
    /// The run ends after this many responses.
    Responses(u64),
    /// The run ends at this monotonic time, in ns.
    Time(u64),
}

struct Link<C> {
    stream: TcpStream,
    plan: C,
    /// When each request in flight was due, oldest first.
    in_flight: VecDeque<u64>,
    /// Requests that are due and found no room.
    backlog: VecDeque<u64>,
    /// Whether the link waits for its socket to become writable.
    blocked: bool,
    /// The number of requests that the link may still send in a closed loop.
    share: u64,
}

struct Engine<'a, P: Plan> {
    plan: &'a mut P,
    options: RunOptions,
    links: &'a mut [Link<P::Connection>],
    poller: &'a mut Poller,
    issued: u64,
    responded: u64,
    latency: Histogram<u64>,
    lateness: Histogram<u64>,
}

/// Runs `plan` against a server until the last response. It fails on an incorrect response, a
/// broken connection or 30 s without progress.
pub fn run<P: Plan>(addr: SocketAddr, plan: &mut P, options: RunOptions) -> Result<Outcome> {
    run_at(&Leader::of_all(addr, 1), plan, options)
}

/// Like [`run`], but each connection goes to the leader that the plan selects.
pub fn run_at<P: Plan>(leaders: &[Leader], plan: &mut P, options: RunOptions) -> Result<Outcome> {
    Connected::open(leaders, plan, options.connections)?.run(plan, options)
}

/// The connections of a plan, which can be reused for several runs.
pub struct Connected<P: Plan> {
    links: Vec<Link<P::Connection>>,
    poller: Poller,
}

impl<P: Plan> Connected<P> {
    /// Opens the connections, each to the leader that the plan selects.
    pub fn open(leaders: &[Leader], plan: &P, connections: usize) -> Result<Self> {
        ensure!(connections > 0, "at least one connection is required");

        let poller = Poller::new(connections)?;
        let mut links = Vec::with_capacity(connections);
        for index in 0..connections {
            let leader = leaders.get(plan.server(index)).context("a connection has no leader")?;
            let addr = leader.addr;
            let stream =
                TcpStream::connect(addr).with_context(|| format!("cannot connect to {addr}"))?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            poller.add(stream.as_fd(), index as u64)?;

            let plan = plan.connect(index);
            let in_flight = VecDeque::new();
            let backlog = VecDeque::new();
            links.push(Link { stream, plan, in_flight, backlog, blocked: false, share: 0 });
        }
        Ok(Self { links, poller })
    }

    /// Like [`run`], over the first `options.connections` connections. They are unusable after an
    /// error.
    pub fn run(&mut self, plan: &mut P, options: RunOptions) -> Result<Outcome> {
        self.run_until(plan, options, End::Responses(options.requests))
    }

    /// Like [`Self::run`], but ends with the first response after `duration`, and leaves the other
    /// requests in flight. The generator does not spin, so a request may be a millisecond late.
    pub fn run_for(
        &mut self,
        plan: &mut P,
        options: RunOptions,
        duration: Duration,
    ) -> Result<Outcome> {
        let end = sys::mono().0 + u64::try_from(duration.as_nanos())?;
        self.run_until(plan, options, End::Time(end))
    }

    /// Drops the requests that found no room, waits for those in flight, and returns their number.
    pub fn drain(&mut self, plan: &mut P) -> Result<usize> {
        let mut in_flight = 0;
        for link in &mut self.links {
            link.backlog.clear();
            in_flight += link.in_flight.len();
        }

        let connections = self.links.len();
        // A run without requests only collects the outstanding responses.
        let options = RunOptions { connections, depth: 1, requests: 0, pace: Pace::Closed };
        self.run_until(plan, options, End::Responses(in_flight as u64))?;
        Ok(in_flight)
    }

    /// Runs the load on the first `options.connections` links, and measures it.
    fn run_until(&mut self, plan: &mut P, options: RunOptions, until: End) -> Result<Outcome> {
        ensure!(
            options.connections > 0 && options.depth > 0,
            "at least one request must be allowed in flight"
        );

        let links =
            self.links.get_mut(..options.connections).context("too few connections are open")?;
        let empty = || Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).context("histogram");
        let latency = empty()?;
        let lateness = empty()?;
        let poller = &mut self.poller;
        let bytes_before = plan.record_bytes();
        let mut engine =
            Engine { plan, options, links, poller, issued: 0, responded: 0, latency, lateness };

        let before = sys::usage();
        let start = sys::mono().0;
        engine.run(start, until)?;
        let Engine { responded, latency, lateness, .. } = engine;
        let end = sys::mono().0;
        let after = sys::usage();

        Ok(Outcome {
            requests: responded,
            record_bytes: plan.record_bytes() - bytes_before,
            wall_ns: end - start,
            client_cpu_ns: after.user_ns + after.system_ns - before.user_ns - before.system_ns,
            latency,
            lateness,
        })
    }
}

impl<P: Plan> Engine<'_, P> {
    /// Sends requests and handles responses until `end`. `start` is the monotonic time in ns.
    fn run(&mut self, start: u64, end: End) -> Result<()> {
        if !matches!(self.options.pace, Pace::Open(_)) {
            // Unless the links share equally, any of them may send all requests.
            let sharing = if self.options.pace == Pace::Shared { self.links.len() } else { 1 };
            for index in 0..self.links.len() {
                self.links[index].share = self.options.requests.div_ceil(sharing as u64);
                self.fill(index, start)?;
            }
        }

        let mut ready = Vec::new();
        let mut last_event_ns = start;
        while !self.has_reached(end, last_event_ns) {
            let wait = self.issue_due(start)?;
            // A late wakeup would add to every latency, so the end of a wait is spent spinning.
            let timeout = match end {
                End::Responses(_) => wait.saturating_sub(SPIN_NS),
                // A timed run does not spin, because its CPU time must show the generator's work.
                End::Time(_) => wait.max(TIMED_WAIT_NS_MIN),
            };

            ready.clear();
            ready.extend(self.poller.wait(Some(timeout))?);
            let now = sys::mono().0;
            ensure!(now - last_event_ns < SILENCE_NS_MAX, "no response for 30 s");

            for event in &ready {
                last_event_ns = now;
                let index = usize::try_from(event.data).context("link")?;
                if event.readable {
                    self.on_readable(index, now)?;
                }
                if event.writable && self.links[index].blocked {
                    self.send(index)?;
                }
            }
        }
        Ok(())
    }

    const fn has_reached(&self, end: End, last_event_ns: u64) -> bool {
        match end {
            End::Responses(count) => self.responded >= count,
            End::Time(end_ns) => last_event_ns >= end_ns && self.responded > 0,
        }
    }

    /// Issues the requests that are due, and returns the ns until the next one. If none is
    /// scheduled, it returns one second, which only bounds the wait for responses.
    fn issue_due(&mut self, start: u64) -> Result<u64> {
        let Pace::Open(rate) = self.options.pace else { return Ok(1_000_000_000) };
        loop {
            if self.issued >= self.options.requests {
                return Ok(1_000_000_000);
            }

            let due = start + duration_ns(self.issued as f64 / rate);
            let now = sys::mono().0;
            if due > now {
                return Ok(due - now);
            }

            self.lateness.saturating_record(now - due);
            let links = self.links.len() as u64;
            let index = usize::try_from(self.issued % links).context("link")?;
            self.issued += 1;
            let link = &mut self.links[index];
            if link.in_flight.len() >= self.options.depth {
                link.backlog.push_back(due);
            } else {
                link.in_flight.push_back(due);
                self.plan.queue(&mut link.plan);
                self.send(index)?;
            }
        }
    }

    /// Fills a link's free slots, from its backlog in an open loop and with new requests otherwise.
    fn fill(&mut self, index: usize, now: u64) -> Result<()> {
        let link = &mut self.links[index];
        let before = link.in_flight.len();
        if let Pace::Open(_) = self.options.pace {
            while link.in_flight.len() < self.options.depth
                && let Some(due) = link.backlog.pop_front()
            {
                link.in_flight.push_back(due);
                self.plan.queue(&mut link.plan);
            }
        } else {
            while link.in_flight.len() < self.options.depth
                && self.issued < self.options.requests
                && link.share > 0
            {
                self.issued += 1;
                link.share -= 1;
                link.in_flight.push_back(now);
                self.plan.queue(&mut link.plan);
            }
        }

        if link.in_flight.len() > before { self.send(index) } else { Ok(()) }
    }

    /// Sends a link's queued requests, and polls for writability only while its socket is full.
    fn send(&mut self, index: usize) -> Result<()> {
        let link = &mut self.links[index];
        let is_blocked = !self.plan.send(&mut link.plan, &link.stream)?;

        if is_blocked != link.blocked {
            link.blocked = is_blocked;
            self.poller.remove(link.stream.as_fd())?;
            if is_blocked {
                self.poller.add_both(link.stream.as_fd(), index as u64)?;
            } else {
                self.poller.add(link.stream.as_fd(), index as u64)?;
            }
        }
        Ok(())
    }

    /// Reads until responses are complete, records their latency and refills the link's slots.
    fn on_readable(&mut self, index: usize, now: u64) -> Result<()> {
        loop {
            let link = &mut self.links[index];
            match self.plan.receive(&mut link.plan, &link.stream)? {
                None => return Ok(()),
                // Only part of a response has arrived.
                Some(0) => {}
                Some(responses) => {
                    for _ in 0..responses {
                        let due = link
                            .in_flight
                            .pop_front()
                            .context("received a response without a request")?;
                        self.latency.saturating_record(now.saturating_sub(due).max(1));
                    }
                    self.responded += responses as u64;
                    return self.fill(index, now);
                }
            }
        }
    }
}

/// Converts seconds to nanoseconds.
#[allow(clippy::cast_possible_truncation, reason = "runs last minutes, not centuries")]
fn duration_ns(seconds: f64) -> u64 {
    (seconds * 1e9) as u64
}
