//! Bounds the work of a turn, and shares it fairly among connections.
//!
//! A shard reads no clock during a turn, so handlers add estimates to [`Context::work_ns`].
//! Requests run as they arrive until the turn has done [`TURN_NS`] of work. The shard is then
//! *congested*: connections wait in one queue for each [`Class`], each class gets [`TURN_NS`] in
//! every turn, and its connections take slices of that in rotation. Requests of other nodes never
//! wait, so the quorum, heartbeats and replication run first.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_net::ApiKey;

use crate::context::Context;
use crate::metrics::backpressure::Resource;
use crate::network::client::Client;
use crate::network::{Network, Timer};

/// The work after which a turn, or a class in a congested turn, starts no further request.
pub(crate) const TURN_NS: usize = 2_000_000;
/// The work after which a connection yields to the next one of its class.
const SLICE_NS: usize = 100_000;
/// The cost of building and encoding a response.
pub(super) const RESPONSE_NS_PER_BYTE: usize = 8;
/// The rate at which the driver sends a response that is already encoded.
pub(super) const SENT_BYTES_PER_NS: usize = 8;
/// A larger request is not light.
const LIGHT_BYTES_MAX: usize = 4 << 10;
/// The size of a Fetch request with about 64 partitions.
const SMALL_FETCH_BYTES_MAX: usize = 2 << 10;
/// A larger request reserves the memory for its items before it starts.
const SHORT_LIST_BYTES_MAX: usize = 64 << 10;
/// An item of about ten bytes takes several hundred once it is decoded and has a result.
const DECODED_BYTES_PER_BYTE: usize = 64;
/// These requests carry opaque data or wait for other clients, and have other budgets.
const UNLISTED_APIS: [ApiKey; 5] =
    [ApiKey::Produce, ApiKey::Fetch, ApiKey::ShareFetch, ApiKey::JoinGroup, ApiKey::SyncGroup];
/// A longer wait in a queue is reported as backpressure.
const REPORTED_WAIT_NS: u64 = 100_000_000;
/// How soon requests that wait for memory are tried again. Another shard may release it.
const MEMORY_RETRY_MS: u64 = 10;
/// A response that is built in slices counts only when it is complete, so few are built at a time.
const SLICED_REQUESTS_MAX: usize = 2;

/// Requests that wait only behind each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    /// Small requests of producers, consumers and group members.
    Light,
    /// Large requests, and those of a connection whose previous request was expensive.
    Bulk,
    /// Fetches that list many partitions, each of which needs memory while it is read.
    LargeFetch,
    /// Requests that every client needs, and whose responses may be large.
    Lookup,
    /// Administrative requests, whose cost grows with the size of the cluster.
    Admin,
    /// Requests that list thousands of items, of which the whole node runs few at a time.
    LongList,
}

impl Class {
    const ALL: [Self; 6] =
        [Self::Light, Self::Bulk, Self::LargeFetch, Self::Lookup, Self::Admin, Self::LongList];

    #[expect(clippy::wildcard_enum_match_arm, reason = "the cost of other APIs follows their size")]
    #[inline]
    const fn of_api(api: ApiKey) -> Self {
        match api {
            ApiKey::Metadata | ApiKey::OffsetFetch => Self::Lookup,
            ApiKey::ConsumerGroupDescribe
            | ApiKey::CreatePartitions
            | ApiKey::CreateTopics
            | ApiKey::DeleteAcls
            | ApiKey::DeleteTopics
            | ApiKey::DescribeAcls
            | ApiKey::DescribeClientQuotas
            | ApiKey::DescribeConfigs
            | ApiKey::DescribeDelegationToken
            | ApiKey::DescribeGroups
            | ApiKey::DescribeLogDirs
            | ApiKey::DescribeProducers
            | ApiKey::DescribeShareGroupOffsets
            | ApiKey::DescribeTopicPartitions
            | ApiKey::DescribeTransactions
            | ApiKey::DescribeUserScramCredentials
            | ApiKey::ElectLeaders
            | ApiKey::ListConfigResources
            | ApiKey::ListGroups
            | ApiKey::ListPartitionReassignments
            | ApiKey::ListTransactions
            | ApiKey::ShareGroupDescribe
            | ApiKey::StreamsGroupDescribe => Self::Admin,
            _ => Self::Light,
        }
    }

    /// Classifies a request as if its connection's previous requests were cheap.
    #[inline]
    fn of_frame_alone(frame: &[u8]) -> Self {
        let was_expensive = false;
        Self::of_frame(frame, was_expensive)
    }

    /// Classifies a request. `was_expensive` means that its connection filled its latest slice.
    fn of_frame(frame: &[u8], was_expensive: bool) -> Self {
        let api = frame.first_chunk().and_then(|code| ApiKey::from_code(i16::from_be_bytes(*code)));
        if frame.len() > SHORT_LIST_BYTES_MAX
            && api.is_some_and(|api| !UNLISTED_APIS.contains(&api))
        {
            return Self::LongList;
        }
        if frame.len() > SMALL_FETCH_BYTES_MAX && api == Some(ApiKey::Fetch) {
            return Self::LargeFetch;
        }

        let class = api.map_or(Self::Light, Self::of_api);
        let is_bulk = was_expensive || frame.len() > LIGHT_BYTES_MAX;
        if class == Self::Light && is_bulk { Self::Bulk } else { class }
    }

    /// Returns whether the class must wait for memory.
    #[inline]
    fn lacks_memory(self, cx: &Context) -> bool {
        let memory = &cx.setup.shared.memory;
        match self {
            Self::Light | Self::Bulk => false,
            Self::LargeFetch => memory.fetches.used() >= memory.fetches.limit(),
            Self::Lookup => memory.responses.used() >= memory.responses.limit(),
            Self::Admin => {
                memory.admin_responses.used() >= memory.admin_responses.limit()
                    || cx.sliced_requests >= SLICED_REQUESTS_MAX
            }
            Self::LongList => {
                let budgets =
                    [&memory.decoded_requests, &memory.responses, &memory.admin_responses];
                budgets.iter().any(|budget| budget.used() >= budget.limit())
            }
        }
    }
}

/// Reserves memory for the next request of a connection if it lists many items and can start.
/// Returns false if the request must wait for memory.
fn reserve_decoded(cx: &Context, client: &mut Client) -> bool {
    let Some(frame) = client.next_unstarted() else { return true };
    if frame.len() <= SHORT_LIST_BYTES_MAX || client.is_node || !client.can_start_alone() {
        return true;
    }

    let class = Class::of_frame_alone(frame);
    let budget = match class {
        Class::LongList => &cx.setup.shared.memory.decoded_requests,
        Class::LargeFetch => &cx.setup.shared.memory.fetches,
        Class::Light | Class::Bulk | Class::Lookup | Class::Admin => return true,
    };
    if class.lacks_memory(cx) {
        return false;
    }

    // Another shard may have passed the same check, so the budget is checked again.
    let reservation = budget.charge(frame.len() * DECODED_BYTES_PER_BYTE);
    if budget.used() - reservation.bytes() >= budget.limit() {
        return false;
    }
    client.decoded = Some(Box::new(reservation));
    true
}

pub(super) fn is_administrative(api: ApiKey) -> bool {
    Class::of_api(api) == Class::Admin
}

/// Estimates the work of a request, without its response and without decompression.
#[inline]
pub(crate) const fn request_work_ns(api: ApiKey, frame_bytes: usize) -> usize {
    const PRODUCE_FIXED_NS: usize = 2_000;
    const PRODUCE_BYTES_PER_NS: usize = 2;
    const OTHER_FIXED_NS: usize = 4_000;
    const OTHER_NS_PER_BYTE: usize = 32;

    if matches!(api, ApiKey::Produce) {
        return PRODUCE_FIXED_NS + frame_bytes / PRODUCE_BYTES_PER_NS;
    }
    match Class::of_api(api) {
        // A filter may visit everything and return nothing, so a turn runs only one of these.
        Class::Admin => TURN_NS,
        Class::Light | Class::Bulk | Class::LargeFetch | Class::Lookup | Class::LongList => {
            OTHER_FIXED_NS + frame_bytes * OTHER_NS_PER_BYTE
        }
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// The waiting connections, and when each began to wait.
    clients: VecDeque<(Key, Mono)>,
    /// The work of the class in this turn.
    spent_ns: usize,
    /// When the class last waited for memory, and not for the CPU.
    blocked_at: Mono,
}

/// The connections whose requests wait for a later slice.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    queues: [Queue; Class::ALL.len()],
    is_congested: bool,
    /// A client's request starts only while the turn's work is below this.
    slice_end_ns: usize,
    /// The connection that has the current slice of a congested turn.
    running: Option<(Key, Class)>,
    /// When the next turn is due for the waiting connections.
    timer: Option<Mono>,
}

impl Network {
    /// Resets the work of a turn.
    #[inline]
    pub(crate) fn begin_turn(&mut self, cx: &mut Context) {
        cx.work_ns = 0;
        if self.scheduler.is_congested {
            self.begin_congested_turn();
        }

        // A slice that ends at 0 sends every client through the queues, which check for memory.
        let must_queue = self.scheduler.is_congested
            || Class::LargeFetch.lacks_memory(cx)
            || Class::Lookup.lacks_memory(cx)
            || Class::Admin.lacks_memory(cx);
        self.scheduler.slice_end_ns = if must_queue { 0 } else { TURN_NS };
    }

    #[cold]
    fn begin_congested_turn(&mut self) {
        let scheduler = &mut self.scheduler;
        self.deadlines.reset(&mut scheduler.timer, None, Timer::Congestion);
        scheduler.is_congested = scheduler.queues.iter().any(|queue| !queue.clients.is_empty());
        for queue in &mut scheduler.queues {
            queue.spent_ns = 0;
        }
    }

    /// Whether requests wait for a later slice.
    pub(crate) const fn is_congested(&self) -> bool {
        self.scheduler.is_congested
    }

    /// The next connection that may have requests to run.
    #[inline]
    pub(crate) fn next_runnable(&mut self, cx: &mut Context) -> Option<Key> {
        if self.scheduler.is_congested {
            self.end_slice(cx);
            return self.runnable.pop_front().or_else(|| self.begin_slice(cx));
        }
        self.runnable.pop_front()
    }

    /// The next request of a connection that may run now, and when it was received. Frames that
    /// belong to a login without request headers are handled here.
    #[inline]
    pub(crate) fn next_frame(&mut self, cx: &mut Context, key: Key) -> Option<(Bytes, Mono)> {
        loop {
            let client = self.clients.get_mut(key)?;
            let lacks_memory = |frame: &Bytes| Class::of_frame_alone(frame).lacks_memory(cx);
            let is_slice_over = cx.work_ns >= self.scheduler.slice_end_ns;
            // The last condition reserves memory, so it runs only if nothing else forces a wait.
            let must_wait = is_slice_over
                || self.scheduler.is_congested && client.next_unstarted().is_some_and(lacks_memory)
                || client.bytes_in_flight() > SHORT_LIST_BYTES_MAX && !reserve_decoded(cx, client);
            if must_wait && !client.is_node {
                self.defer(cx, key);
                return None;
            }

            let (received, frame) = client.next_runnable()?;
            if client.login.is_none() {
                return Some((frame, received));
            }
            if let Some(frame) = self.filter_sasl_frame(cx, key, frame) {
                return Some((frame, received));
            }
        }
    }

    /// Ends the reservation of a decoded request whose handler counts the memory from now on.
    #[inline]
    pub(crate) fn release_decoded(&mut self, key: Key) {
        if let Some(client) = self.clients.get_mut(key) {
            client.decoded = None;
        }
    }

    /// Queues a connection that has a request to start.
    #[cold]
    fn defer(&mut self, cx: &Context, key: Key) {
        self.end_slice(cx);
        let Some(client) = self.clients.get_mut(key).filter(|client| !client.is_deferred) else {
            return;
        };
        let Some(frame) = client.next_unstarted() else { return };

        let class = Class::of_frame(frame, client.was_expensive);
        client.is_deferred = true;
        self.scheduler.queues[class as usize].clients.push_back((key, cx.now.mono));
        self.scheduler.is_congested = true;
    }

    /// Charges the current slice, if there is one, to its class.
    fn end_slice(&mut self, cx: &Context) {
        let slice_end_ns = std::mem::take(&mut self.scheduler.slice_end_ns);
        let Some((key, class)) = self.scheduler.running.take() else { return };

        // The slice started when the turn's work was `slice_end_ns - SLICE_NS`.
        let spent_ns = cx.work_ns + SLICE_NS - slice_end_ns;
        self.scheduler.queues[class as usize].spent_ns += spent_ns;
        if let Some(client) = self.clients.get_mut(key) {
            client.was_expensive = spent_ns >= SLICE_NS;
        }
    }

    /// Gives a slice to the next waiting connection, or else schedules the next turn.
    fn begin_slice(&mut self, cx: &mut Context) -> Option<Key> {
        let now = cx.now.mono;
        let mut next_turn = None;
        for class in Class::ALL {
            let queue = &mut self.scheduler.queues[class as usize];
            let Some(&(key, since)) = queue.clients.front() else { continue };
            if class.lacks_memory(cx) {
                queue.blocked_at = now;
                let resource = if class == Class::LargeFetch {
                    Resource::FetchMemory
                } else {
                    Resource::ResponseMemory
                };
                cx.report_backpressure(resource);
                next_turn.get_or_insert(now.plus_ms(MEMORY_RETRY_MS));
                continue;
            }
            if queue.spent_ns >= TURN_NS {
                next_turn = Some(now.next_turn());
                continue;
            }

            queue.clients.pop_front();
            if let Some(client) = self.clients.get_mut(key) {
                client.is_deferred = false;
            }
            let cpu_wait_ns = now.since(since.max(queue.blocked_at));
            if cpu_wait_ns > REPORTED_WAIT_NS {
                cx.report_backpressure(Resource::Cpu);
            }
            self.scheduler.running = Some((key, class));
            self.scheduler.slice_end_ns = cx.work_ns + SLICE_NS;
            return Some(key);
        }

        self.deadlines.reset(&mut self.scheduler.timer, next_turn, Timer::Congestion);
        None
    }
}
