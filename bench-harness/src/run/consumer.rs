//! The consumers of one thread, which follow the partitions and verify every record.
//!
//! Each consumer fetches the partitions that its [`super::group`] assigns to it. If the broker
//! supports fetch sessions (KIP-227), a request lists only the partitions that have advanced, as
//! Kafka's consumer does.

pub(super) mod verify;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use anyhow::{Result, anyhow, bail};
use millrace_client::error_name;
use millrace_engine::BatchIter;
use millrace_load::plan::schedule::nanos;
use millrace_net::ErrorCode;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData,
};
use millrace_uring::sys::{self, Poller};

use super::broker::CLIENT_ID;
use super::group::state::{Assignment, Group};
use super::leaders::Map;
use super::link::{Dialer, Link};
use super::recorder::{Bucket, Recorder};
use super::shared::Shared;
use super::topics::ClientTopic;
use verify::{Fetched, verify_batch};

/// Kafka's default `fetch.max.bytes`.
const FETCH_BYTES_MAX: i32 = 50 << 20;
/// Kafka's default `fetch.max.wait.ms`.
const WAIT_MS: i32 = 500;
/// The maximum wait of a fetch after the last producer has ended.
const DRAIN_WAIT_MS: i32 = 50;
/// How long acknowledged records may be missing after all log ends were reached. The high watermark
/// of a replicated partition can lag its acknowledgements.
const LAG_NS_MAX: u64 = 2_000_000_000;
/// How long consumers may continue after the last producer has ended.
const DRAIN_NS_MAX: u64 = 60_000_000_000;
/// How long all leaders may be unreachable before consumers give up the remaining records. It is
/// longer than a failover with Kafka's default session timeout.
const OUTAGE_NS_MAX: u64 = 15_000_000_000;
/// The minimum time that a run without producers waits for a broker that sends no records.
const STALL_NS_MAX: u64 = 10_000_000_000;
/// The delay before the next fetch after an error.
const RETRY_NS: u64 = 100_000_000;
/// The last version of Fetch that names topics instead of using their IDs.
const FETCH_VERSION_MAX: i16 = 12;

struct Position {
    partition: i32,
    next: i64,
    /// The offset that was last sent in the fetch session, or -1.
    reported: i64,
}

/// The connection of one consumer to one broker.
#[derive(Default)]
struct Connection {
    /// The index in [`Worker::consumers`].
    consumer: usize,
    broker: usize,
    link: Option<Link>,
    /// The positions, sorted by partition.
    positions: Vec<Position>,
    /// Whether a fetch is in flight.
    is_requested: bool,
    /// Whether the latest fetch was sent after the last producer had ended.
    is_last: bool,
    /// The earliest time for the next fetch after an error, in ns.
    request_at: u64,
    session: Session,
}

/// Returns whether there are partitions to read, but none of their leaders is connected.
fn is_disconnected(connections: &[Connection]) -> bool {
    let mut needed =
        connections.iter().filter(|connection| !connection.positions.is_empty()).peekable();
    needed.peek().is_some() && needed.all(|connection| connection.link.is_none())
}

/// The fetch session of a connection.
#[derive(Clone, Copy, Default)]
struct Session {
    /// The session's ID, or 0 without a session.
    id: i32,
    /// The epoch of the next request.
    epoch: i32,
}

/// The epoch of a full fetch that closes its session.
const NO_SESSION: i32 = -1;

struct Consumer {
    group: usize,
    index: usize,
    /// The assignment that the connections fetch, or `None` during a rebalance.
    assignment: Option<Arc<Assignment>>,
}

/// All consumers of a thread.
pub(super) struct Worker {
    shared: Arc<Shared>,
    recorder: Recorder,
    poller: Poller,
    connections: Vec<Connection>,
    consumers: Vec<Consumer>,
    /// When the load starts, or 0 while the consumers are connecting.
    start_ns: u64,
    /// When a record or an assignment last arrived.
    active_ns: u64,
    correlation_id: i32,
    map: Arc<Map>,
    dialer: Dialer,
}

impl Worker {
    /// Connects the consumers of thread number `thread`.
    pub(super) fn new(shared: Arc<Shared>, thread: usize, buckets: Sender<Bucket>) -> Result<Self> {
        let members = shared.plan.members().skip(thread).step_by(shared.plan.threads);
        let consumers = members.map(|(group, index)| Consumer { group, index, assignment: None });
        let mut worker = Self {
            // Consumer threads are numbered after the producer threads.
            recorder: Recorder::new(shared.plan.threads + thread, buckets),
            poller: Poller::new(1024)?,
            connections: Vec::new(),
            consumers: consumers.collect(),
            start_ns: 0,
            active_ns: 0,
            correlation_id: 0,
            map: shared.leaders.map(),
            dialer: Dialer::new(),
            shared,
        };
        worker.follow_assignments(0)?;
        Ok(worker)
    }

    /// Consumes until the last producer has ended and all of its records are read. Returns `false` if
    /// the time for that ran out.
    pub(super) fn run(mut self, start_ns: u64) -> Result<bool> {
        self.recorder.begin(start_ns);
        self.start_ns = start_ns;
        self.active_ns = start_ns;

        let shared = Arc::clone(&self.shared);
        let plan = &shared.plan;
        let is_consume_only = plan.producers == 0;
        let timeout = if is_consume_only { nanos(plan.idle_timeout_s) } else { LAG_NS_MAX };
        let mut producers_ended_at = None;
        let mut log_ends_reached_at = None;
        let mut reached_end = true;
        let mut assignments_checked_at = start_ns;
        let mut connected_ns = start_ns;

        while !self.consumers.is_empty() {
            let now = sys::mono().0;
            if plan.joins_groups() {
                let checked = shared.groups.iter().try_for_each(Group::check);
                checked.inspect_err(|_| shared.stop.store(true, Ordering::Relaxed))?;
                self.follow_assignments(now.saturating_sub(assignments_checked_at))?;
                assignments_checked_at = assignments_checked_at.max(now);
            }
            self.recorder.advance(now);

            // Once the producers have ended and the log ends are reached, missing records get
            // `timeout` to appear.
            let is_over = shared.producing.load(Ordering::Acquire) == 0;
            if is_over && self.is_at_end() {
                let since = *log_ends_reached_at.get_or_insert(now);
                // Without producers, the timeout runs from the last activity instead.
                let since = if is_consume_only { self.active_ns } else { since };
                let has_all = !is_consume_only
                    && self.have_all_received(shared.acknowledged.load(Ordering::Relaxed));
                if has_all || now.saturating_sub(since) >= timeout {
                    break;
                }
            } else {
                log_ends_reached_at = None;
            }

            // A long outage after the load stops the run, unless it is due to an injected fault.
            if plan.fault.is_some() || !is_disconnected(&self.connections) {
                connected_ns = now;
            }
            if is_over && !is_consume_only && now.saturating_sub(connected_ns) > OUTAGE_NS_MAX {
                shared.stop.store(true, Ordering::Relaxed);
            }

            let is_stopped = shared.stop.load(Ordering::Relaxed);
            let is_stalled = now.saturating_sub(self.active_ns) > timeout.max(STALL_NS_MAX);
            if is_consume_only
                && (is_stopped
                    || is_stalled
                    || self.have_all_received(plan.records_max.unwrap_or(u64::MAX)))
            {
                break;
            }

            let drain_max = if is_stopped { LAG_NS_MAX } else { DRAIN_NS_MAX };
            if is_over
                && !is_consume_only
                && now - *producers_ended_at.get_or_insert(now) > drain_max
            {
                reached_end = false;
                break;
            }

            self.follow_leaders()?;
            self.request(now, is_over)?;

            // Assignments and new connections arrive from other threads, which do not wake this one.
            let is_waiting = self.consumers.iter().any(|consumer| consumer.assignment.is_none())
                || self.connections.iter().any(|connection| {
                    connection.link.is_none() && !connection.positions.is_empty()
                });
            let wait_ns_max = if is_waiting { 1_000_000 } else { 20_000_000 };
            let wait = self.recorder.bucket_end().saturating_sub(now).min(wait_ns_max);
            let ready: Vec<_> = self.poller.wait_exact(wait)?.collect();
            for event in ready {
                let index = usize::try_from(event.data)?;
                if let Err(error) = self.serve(index) {
                    self.on_disconnect(index, &error)?;
                }
            }
        }

        self.recorder.finish();
        Ok(reached_end)
    }

    /// Returns whether every group has received this many records.
    fn have_all_received(&self, records: u64) -> bool {
        self.shared.groups.iter().all(|group| group.has_received(records))
    }

    /// Returns whether nothing is left to read. In a temporary group that includes the partitions of
    /// other threads, because a rebalance may move them here. A named group may have other members.
    fn is_at_end(&self) -> bool {
        if self.shared.plan.group_id.is_none() {
            return self.shared.groups.iter().all(Group::is_at_end);
        }

        self.consumers.iter().all(|Consumer { group, assignment, .. }| {
            let is_read = |&(partition, _): &(i32, i64)| {
                self.shared.groups[*group].partition(partition).is_at_end
            };
            assignment.as_ref().is_some_and(|assignment| assignment.partitions.iter().all(is_read))
        })
    }

    /// Applies changed assignments. `elapsed_ns` is the time since the previous call.
    fn follow_assignments(&mut self, elapsed_ns: u64) -> Result<()> {
        for consumer in 0..self.consumers.len() {
            let Consumer { group, index, assignment } = &mut self.consumers[consumer];
            // A consumer without an assignment is rebalancing, which does not count as a stall.
            if assignment.is_none() {
                self.recorder.bucket.counts.rebalance_ns += elapsed_ns;
                self.active_ns = sys::mono().0;
            }

            let new = self.shared.groups[*group].assignment(*index);
            let is_unchanged =
                new.as_ref().map(Arc::as_ptr) == assignment.as_ref().map(Arc::as_ptr);
            if is_unchanged {
                continue;
            }

            assignment.clone_from(&new);
            for index in 0..self.connections.len() {
                let connection = &mut self.connections[index];
                if connection.consumer == consumer && !connection.positions.is_empty() {
                    connection.positions.clear();
                    // This discards a fetch in flight, whose offsets are no longer valid.
                    self.reconnect(index)?;
                }
            }

            let Some(new) = new.filter(|assignment| !assignment.partitions.is_empty()) else {
                continue;
            };
            // Assignments from before the start of the load do not count as rebalances.
            self.recorder.bucket.counts.assignments += u64::from(self.start_ns > 0);
            for &(partition, next) in &new.partitions {
                let index = self.connection(consumer, self.map.leaders[partition as usize])?;
                self.connections[index].positions.push(Position { partition, next, reported: -1 });
            }
        }
        Ok(())
    }

    /// Sends a fetch on every connection that is ready for one. `is_over` is whether the last
    /// producer has ended.
    fn request(&mut self, now: u64, is_over: bool) -> Result<()> {
        for index in 0..self.connections.len() {
            let connection = &mut self.connections[index];
            let Some(link) = &mut connection.link else { continue };

            // A late group waits for its share of the run. Without producers, nothing may be read
            // before the measurement starts.
            let plan = &self.shared.plan;
            let is_late =
                plan.producers > 0 && plan.is_late(self.consumers[connection.consumer].group);
            let delay_ns = if is_late { nanos(plan.late * plan.load_s()) } else { 0 };
            let is_early = (is_late || plan.producers == 0) && now < self.start_ns + delay_ns;
            if connection.is_requested
                || is_early
                || now < connection.request_at
                || connection.positions.is_empty()
            {
                continue;
            }

            // The end of a run needs every partition's high watermark, but an incremental
            // response omits unchanged partitions.
            let Session { id: session_id, epoch } = connection.session;
            let session_epoch = if is_over { NO_SESSION } else { epoch };
            let is_incremental = session_epoch > 0;
            let ClientTopic { name, first } =
                self.shared.topics.of_client(self.consumers[connection.consumer].index);
            let mut partitions = Vec::new();
            for position in &mut connection.positions {
                if is_incremental && position.reported == position.next {
                    continue;
                }
                position.reported = position.next;
                partitions.push(FetchPartition {
                    partition: position.partition - first,
                    current_leader_epoch: -1,
                    fetch_offset: position.next,
                    last_fetched_epoch: -1,
                    log_start_offset: -1,
                    partition_max_bytes: self.shared.plan.partition_fetch_bytes,
                    ..FetchPartition::default()
                });
            }

            let topic = FetchTopic { topic: name.to_owned(), partitions, ..FetchTopic::default() };
            let request = FetchRequest {
                max_wait_ms: if is_over { DRAIN_WAIT_MS } else { WAIT_MS },
                min_bytes: 1,
                max_bytes: FETCH_BYTES_MAX,
                // Level 1 is `read_committed`.
                isolation_level: i8::from(self.shared.plan.has_transactions()),
                session_id,
                session_epoch,
                topics: if topic.partitions.is_empty() { Vec::new() } else { vec![topic] },
                ..FetchRequest::default()
            };

            self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
            let version = link.versions.of::<FetchRequest>(FETCH_VERSION_MAX)?;
            let frame = request_frame(&request, version, self.correlation_id, Some(CLIENT_ID));
            link.queue(frame);
            connection.is_requested = true;
            connection.is_last = is_over;
            if let Err(error) = link.flush(&self.poller, index as u64) {
                self.on_disconnect(index, &error.into())?;
            }
        }
        Ok(())
    }

    /// Sends a connection's queued bytes, and handles the responses that have arrived.
    fn serve(&mut self, index: usize) -> Result<()> {
        loop {
            let Some(link) = &mut self.connections[index].link else { return Ok(()) };
            link.flush(&self.poller, index as u64)?;
            let version = link.versions.of::<FetchRequest>(FETCH_VERSION_MAX)?;
            if let Some(frame) = link.frame()? {
                let (_, response) = read_response::<FetchRequest>(frame, version)
                    .map_err(|error| anyhow!("cannot decode a response: {error}"))?;
                self.connections[index].is_requested = false;
                self.on_response(index, &response)?;
            } else if !link.receive()? {
                return Ok(());
            }
        }
    }

    /// Advances the fetch session of connection `index`, and handles each partition of the
    /// response.
    fn on_response(&mut self, index: usize, response: &FetchResponse) -> Result<()> {
        let session = &mut self.connections[index].session;
        let lost = [ErrorCode::FetchSessionIdNotFound, ErrorCode::InvalidFetchSessionEpoch];
        if lost.iter().any(|code| code.code() == response.error_code) {
            // The broker has evicted the session.
            *session = Session::default();
            return Ok(());
        }
        if response.error_code != 0 {
            bail!("fetch failed: {}", error_name(response.error_code));
        }

        // ID 0 means that there is no session. The epoch wraps around to 1, because 0 starts a new
        // one.
        *session = match response.session_id {
            0 => Session::default(),
            id if id == session.id => Session { id, epoch: (session.epoch % i32::MAX) + 1 },
            id => Session { id, epoch: 1 },
        };

        let now = sys::mono().0;
        let mut has_records = false;
        for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
            if data.error_code != 0 {
                self.on_partition_error(index, data, now);
                continue;
            }
            has_records |= data.records.as_ref().is_some_and(|records| !records.is_empty());
            self.on_records(index, data, now)?;
        }

        if has_records {
            self.recorder.bucket.counts.fetches += 1;
            self.recorder.record_activity(now);
            self.active_ns = now;
        }
        Ok(())
    }

    /// Returns the run's number of a partition in a response on connection `index`.
    fn partition_of(&self, index: usize, data: &PartitionData) -> i32 {
        let consumer = &self.consumers[self.connections[index].consumer];
        self.shared.topics.of_client(consumer.index).first.saturating_add(data.partition_index)
    }

    /// Reports a partition's error. The partition is fetched again a little later.
    fn on_partition_error(&mut self, index: usize, data: &PartitionData, now: u64) {
        self.shared.leaders.on_error(data.error_code);
        let reason = format!("fetch failed: {}", error_name(data.error_code));
        *self.recorder.bucket.errors.entry(reason).or_default() += 1;

        let partition = self.partition_of(index, data);
        let connection = &mut self.connections[index];
        connection.request_at = now + RETRY_NS;
        // The consumer skips the records that retention has deleted.
        if data.error_code == ErrorCode::OffsetOutOfRange.code()
            && data.log_start_offset >= 0
            && let Some(position) = position_of(connection, partition)
        {
            position.next = position.next.max(data.log_start_offset);
        }
    }

    /// Verifies one partition's records from a response, and advances its position.
    fn on_records(&mut self, index: usize, data: &PartitionData, now: u64) -> Result<()> {
        let bytes = data.records.as_deref().unwrap_or_default();
        self.recorder.bucket.counts.fetched_bytes += bytes.len() as u64;
        let partition = self.partition_of(index, data);
        let connection = &mut self.connections[index];
        let group = self.consumers[connection.consumer].group;
        let is_last = connection.is_last;
        let Some(position) = position_of(connection, partition) else {
            bail!("the response includes a partition that was not requested");
        };

        let fetched = Fetched {
            group,
            partition: position.partition,
            from: position.next,
            last: i64::MAX,
            now,
        };
        let mut consumed = self.shared.groups[group].partition(position.partition);
        for view in BatchIter::new(bytes) {
            position.next = position.next.max(view.header.next_offset().0);
            if !view.header.is_control() {
                verify_batch(&self.shared, &mut consumed, &mut self.recorder, &view, fetched);
            }
        }

        consumed.verified = consumed.verified.max(position.next);
        // The high watermark marks the end only for a fetch sent after the last producer had ended.
        consumed.is_at_end = is_last && position.next >= data.high_watermark;
        Ok(())
    }

    /// Counts the error of a broken connection, and reconnects.
    fn on_disconnect(&mut self, index: usize, error: &anyhow::Error) -> Result<()> {
        let reason = format!("consumer connection lost: {error}");
        *self.recorder.bucket.errors.entry(reason).or_default() += 1;
        self.reconnect(index)
    }

    /// Replaces a connection, which discards its session and any fetch in flight.
    fn reconnect(&mut self, index: usize) -> Result<()> {
        let connection = &mut self.connections[index];
        connection.is_requested = false;
        connection.session = Session::default();
        let Some(link) = connection.link.take() else { return Ok(()) };
        link.unwatch(&self.poller)?;
        self.dialer.dial(&self.shared, index, connection.broker);
        Ok(())
    }

    /// Adopts new connections, and moves each partition to the connection to its current leader.
    fn follow_leaders(&mut self) -> Result<()> {
        while let Some((index, link)) = self.dialer.take(&self.poller)? {
            self.connections[index].link = Some(link);
        }

        let Some(map) = self.shared.leaders.newer_than(&self.map) else { return Ok(()) };
        let leader = |position: &Position| {
            usize::try_from(position.partition).map_or(0, |partition| map.leaders[partition])
        };
        for from in 0..self.connections.len() {
            let Connection { broker, positions, .. } = &mut self.connections[from];
            let moved: Vec<_> =
                positions.extract_if(.., |position| leader(position) != *broker).collect();
            for position in moved {
                let to = self.connection(self.connections[from].consumer, leader(&position))?;
                // Both fetch sessions now list the wrong partitions, so they are discarded.
                self.reconnect(from)?;
                self.reconnect(to)?;
                let positions = &mut self.connections[to].positions;
                let index = positions.partition_point(|other| other.partition < position.partition);
                positions.insert(index, position);
            }
        }
        self.map = map;
        Ok(())
    }

    /// Returns the index of a consumer's connection to a broker, which is opened if necessary.
    fn connection(&mut self, consumer: usize, broker: usize) -> Result<usize> {
        let is_match = |other: &Connection| other.consumer == consumer && other.broker == broker;
        if let Some(index) = self.connections.iter().rposition(is_match) {
            return Ok(index);
        }

        let index = self.connections.len();
        let mut connection = Connection { consumer, broker, ..Connection::default() };
        // Connecting may block only before the load starts.
        if self.start_ns == 0 {
            let link = Link::open(&self.map.brokers[broker], &self.shared.security)?;
            connection.link.insert(link).watch(&self.poller, index as u64)?;
        } else {
            self.dialer.dial(&self.shared, index, broker);
        }
        self.connections.push(connection);
        Ok(index)
    }
}

fn position_of(connection: &mut Connection, partition: i32) -> Option<&mut Position> {
    let index = connection
        .positions
        .binary_search_by_key(&partition, |position| position.partition)
        .ok()?;
    connection.positions.get_mut(index)
}
