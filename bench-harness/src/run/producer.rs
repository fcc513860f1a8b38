//! The producers of one thread, which create records on schedule, batch them and send them to the
//! leaders.
//!
//! The schedule does not depend on the broker. While the send buffer is full, no records are
//! created, but their latency still counts from their scheduled time.

mod connections;
mod lane;
mod transaction;
mod transactional;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use millrace_client::error_name;
use millrace_engine::{Codec, ProducerStamp};
use millrace_load::plan::content::{Content, NextLine, Sizes};
use millrace_load::plan::keys::key_text;
use millrace_load::plan::schedule::{Schedule, nanos};
use millrace_load::plan::stamp::Stamp;
use millrace_load::plan::trace::Entry;
use millrace_load::plan::{Pace, Partitioner};
use millrace_load::rng::Rng;
use millrace_net::header::read_response;
use millrace_net::messages::produce::{ProduceRequest, ProduceResponse};
use millrace_uring::sys::{self, Poller};

use super::batch::{OpenBatch, ProduceParams, produce_pieces};
use super::leaders::Map;
use super::ledger::ProducerLedger;
use super::link::{Dialer, Link};
use super::recorder::{Bucket, Recorder};
use super::shared::Shared;
use lane::{Connection, Lane, Request, SentBatch};
use transaction::Transaction;

/// Kafka's default `max.request.size`.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The number of records that are created before the sockets are polled again.
const TURN_RECORDS: usize = 256;
/// How long producers wait for responses after the load has ended.
const TIMEOUT_NS: u64 = 10_000_000_000;
/// The interval at which the time limit of transactions is checked.
const TRANSACTION_CHECK_NS: u64 = 5_000_000;
/// The poller token of a producer's coordinator connection is this plus the producer's index.
const COORDINATOR_TOKENS: u64 = 1 << 32;
/// The longest wait. Neither a request to stop nor a new connection wakes the poller.
const WAIT_NS_MAX: u64 = 100_000_000;
/// The interval at which producers check whether the consumers have caught up.
const BACKLOG_CHECK_NS: u64 = 1_000_000;
/// The last version of Produce that names topics instead of using their IDs.
const PRODUCE_VERSION_MAX: i16 = 12;

struct Producer {
    rng: Rng,
    /// The partition for records without a key, until its batch is sent.
    partition: usize,
    transaction: Option<Transaction>,
    /// The position in a log, whose lines each producer sends in order.
    next_line: Option<NextLine>,
}

/// The time at which an open batch has waited long enough.
struct Linger {
    deadline: u64,
    lane: usize,
    /// The value of [`Lane::opened`] for this batch.
    batch: u64,
}

/// All producers of a thread.
pub(super) struct Worker {
    shared: Arc<Shared>,
    recorder: Recorder,
    poller: Poller,
    /// The number of the first producer here.
    first_producer: usize,
    producers: Vec<Producer>,
    next_producer: usize,
    /// The lanes, indexed by producer and then by partition.
    lanes: Vec<Option<Box<Lane>>>,
    /// The connections, indexed by broker and then by producer.
    connections: Vec<Connection>,
    /// The connections that may have become able to send. A turn visits only these.
    sendable: BTreeSet<usize>,
    map: Arc<Map>,
    lingering: VecDeque<Linger>,
    /// The key and value bytes of the records that were created and have no result yet.
    waiting_bytes: usize,
    waiting_bytes_max: usize,
    schedule: Option<Schedule>,
    records_left: u64,
    created: u64,
    /// The number of initial records that the steady-state latency excludes.
    warmup_records: u64,
    /// The scheduled time from which records count toward the steady-state latency.
    settled_from: u64,
    /// When the broker last stopped blocking this thread. Any later delay is the generator's.
    free_since: u64,
    /// Whether a full send buffer or ending transactions prevent new records.
    is_blocked: bool,
    start_ns: u64,
    correlation_id: i32,
    producer_ledger: ProducerLedger,
    dialer: Dialer,
    key: Vec<u8>,
    /// The buffer for a newly generated line.
    line: String,
    next_line: NextLine,
}

impl Worker {
    /// Connects the producers of thread number `thread`.
    pub(super) fn new(shared: Arc<Shared>, thread: usize, buckets: Sender<Bucket>) -> Result<Self> {
        let threads = shared.plan.producing_threads();
        let plan = &shared.plan;
        let first_producer = plan.producers * thread / threads;
        let end = plan.producers * (thread + 1) / threads;

        let poller = Poller::new(1024)?;
        let mut connections = Vec::new();
        let map = shared.leaders.map();
        for address in &map.brokers {
            for link in Link::open_many(address, &shared.security, end - first_producer)? {
                link.watch(&poller, connections.len() as u64)?;
                connections.push(Connection { link: Some(link), ..Connection::default() });
            }
        }

        let mut producers = Vec::new();
        for number in first_producer..end {
            let transaction = if plan.has_transactions() {
                let transaction = Transaction::begin(&shared, number)?;
                transaction.watch(&poller, COORDINATOR_TOKENS + producers.len() as u64)?;
                Some(transaction)
            } else {
                None
            };
            let rng = Rng::new(0x5851_f42d * (number as u64 + 1));
            let partition = number / plan.topics % shared.topics.partitions;
            let next_line = shared.pool.first_line(number, plan.producers);
            producers.push(Producer { rng, partition, transaction, next_line });
        }

        let lanes = (0..producers.len() * shared.topics.partitions).map(|_| None).collect();
        let schedule = match &plan.pace {
            Pace::Open(steps) => Some(Schedule::new(steps, plan.arrivals, thread, threads)),
            Pace::Trace { speed, .. } => {
                Some(Schedule::of_trace(Arc::clone(&shared.trace), *speed, thread, threads))
            }
            Pace::Closed => None,
        };

        let waiting_bytes_max = plan.waiting_bytes_max(producers.len());
        // The shares of all threads add up to exactly the total.
        let records_left = plan.records_max.map_or(u64::MAX, |total| {
            let thread = thread as u64;
            let threads = threads as u64;
            total * (thread + 1) / threads - total * thread / threads
        });
        let recorder = Recorder::new(thread, buckets);
        let warmup_records = plan.warmup_records / threads as u64;

        Ok(Self {
            recorder,
            created: 0,
            warmup_records,
            settled_from: u64::MAX,
            poller,
            first_producer,
            producers,
            next_producer: 0,
            lanes,
            connections,
            sendable: BTreeSet::new(),
            map,
            lingering: VecDeque::new(),
            waiting_bytes: 0,
            waiting_bytes_max,
            schedule,
            records_left,
            free_since: 0,
            is_blocked: false,
            start_ns: 0,
            correlation_id: 0,
            producer_ledger: ProducerLedger::default(),
            dialer: Dialer::new(),
            key: Vec::new(),
            line: String::new(),
            next_line: NextLine::default(),
            shared,
        })
    }

    /// Produces from `start_ns` until the schedule or the run is over and all responses have arrived.
    pub(super) fn run(mut self, start_ns: u64) -> Result<ProducerLedger> {
        let plan = &self.shared.plan;
        let end_ns = start_ns + nanos(plan.warmup_s + plan.duration_s);
        self.start_ns = start_ns;
        self.recorder.begin(start_ns);

        let mut drain_deadline = None;
        loop {
            let now = sys::mono().0;
            self.recorder.advance(now);

            let is_over = drain_deadline.is_some() || self.is_over(now, end_ns);
            let next_due = if is_over {
                if drain_deadline.is_none() {
                    self.count_uncreated(now.min(end_ns), now)?;
                }
                let until = *drain_deadline.get_or_insert(now + TIMEOUT_NS);
                let is_idle = |producer: &Producer| {
                    producer.transaction.as_ref().is_none_or(Transaction::is_idle)
                };
                let has_all = self.waiting_bytes == 0 && self.producers.iter().all(is_idle);
                if has_all || now >= until {
                    break;
                }
                u64::MAX
            } else {
                self.create_due_records(now, end_ns)?
            };

            // Once the load is over, no batch waits for more records.
            self.end_lingering(if is_over { u64::MAX } else { self.schedule_time(now) });
            let linger_ends = self.lingering.front().map_or(u64::MAX, |linger| linger.deadline);
            self.end_transactions(now, is_over)?;
            self.follow_leaders()?;
            self.send_ready()?;

            let mut until = next_due.min(linger_ends).min(self.recorder.bucket_end());
            if self.shared.plan.transaction_ms > 0.0 {
                until = until.min(now + TRANSACTION_CHECK_NS);
            }
            let wait = until.saturating_sub(sys::mono().0).min(WAIT_NS_MAX);
            let ready: Vec<_> = self.poller.wait_exact(wait)?.collect();

            for event in ready {
                if let Some(producer) = event.data.checked_sub(COORDINATOR_TOKENS) {
                    self.serve_coordinator(usize::try_from(producer)?)?;
                    continue;
                }
                let index = usize::try_from(event.data)?;
                self.sendable.insert(index);
                let outcome = self.serve(index, event.readable);
                if let Err(error) = outcome {
                    self.on_disconnect(index, &error.to_string())?;
                }
            }
        }

        self.abandon();
        self.recorder.finish();
        Ok(self.producer_ledger)
    }

    /// Returns whether no more records are created. Those that were due before the end still are,
    /// unless the broker blocks them.
    fn is_over(&self, now: u64, end_ns: u64) -> bool {
        let is_all_made = match &self.schedule {
            Some(schedule) => schedule.due_ns().is_none_or(|due| self.start_ns + due >= end_ns),
            None => true,
        };
        let is_ended = now >= end_ns && (is_all_made || self.is_blocked);
        is_ended || self.records_left == 0 || self.shared.stop.load(Ordering::Relaxed)
    }

    /// Creates the records that are due, and returns when to call this again.
    fn create_due_records(&mut self, now: u64, end_ns: u64) -> Result<u64> {
        if now < self.start_ns {
            return Ok(self.start_ns);
        }
        if self.has_backlog() {
            return Ok(now + BACKLOG_CHECK_NS);
        }

        for _ in 0..TURN_RECORDS {
            if self.records_left == 0 {
                return Ok(now);
            }
            if self.waiting_bytes >= self.waiting_bytes_max || !self.select_producer() {
                // The thread now waits for a response instead of a deadline.
                self.is_blocked = true;
                return Ok(u64::MAX);
            }
            if self.is_blocked {
                self.is_blocked = false;
                self.free_since = now;
            }

            let (due, shape) = match &mut self.schedule {
                Some(schedule) => {
                    let Some(due) = schedule.due_ns() else { return Ok(end_ns) };
                    let due = self.start_ns + due;
                    if due > now || due >= end_ns {
                        return Ok(due);
                    }
                    let shape = schedule.shape();
                    schedule.step();
                    // Time during which the broker blocked this thread is not the generator's
                    // delay.
                    let late = now - due.max(self.free_since);
                    self.recorder.bucket.lateness.record(late.max(1))?;
                    (due, shape)
                }
                // In a closed loop, a record is due whenever there is room for it.
                None => (now, None),
            };
            self.create_record(due, shape)?;
        }
        Ok(now)
    }

    /// Returns whether a closed loop must wait for its consumers.
    fn has_backlog(&self) -> bool {
        let Shared { plan, pool, groups, acknowledged, from, .. } = &*self.shared;
        let Some(bytes_max) = plan.backlog_bytes_max else { return false };

        let received = groups.iter().map(|group| group.received.load(Ordering::Relaxed)).min();
        let unread = acknowledged.load(Ordering::Relaxed).saturating_sub(received.unwrap_or(0));
        unread as f64 * pool.mean_bytes(plan.stamp_bytes()) > bytes_max as f64 * from.len() as f64
    }

    /// Counts the records that were due before `end` but never created. Their wait until `now`
    /// counts as latency, because a stalled broker would otherwise appear fast.
    fn count_uncreated(&mut self, end: u64, now: u64) -> Result<()> {
        let Some(schedule) = &mut self.schedule else { return Ok(()) };
        while let Some(due) = schedule.due_ns().map(|due| self.start_ns + due)
            && due < end
            && self.records_left > 0
        {
            schedule.step();
            self.records_left -= 1;
            let bucket = &mut self.recorder.bucket;
            bucket.counts.uncreated += 1;
            bucket.publish.record((now - due).max(1))?;
            // The delay is the generator's only if the broker is not blocking it.
            if !self.is_blocked {
                bucket.lateness.record((now - due.max(self.free_since)).max(1))?;
            }
        }
        Ok(())
    }

    /// Creates a record that was scheduled for `due`. During playback, `shape` has its size and key.
    fn create_record(&mut self, due: u64, shape: Option<Entry>) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let producer = self.next_producer;
        if (self.created + 1).is_multiple_of(shared.plan.records_per_flush()) {
            self.next_producer = (producer + 1) % self.producers.len();
        }

        let Producer { rng, partition, next_line, .. } = &mut self.producers[producer];
        if shared.plan.shippers == Some(Partitioner::Random) && !shared.plan.pins_producers {
            *partition = usize::try_from(rng.below(shared.topics.partitions as u64))?;
        }

        let mut new_line = std::mem::take(&mut self.line);
        new_line.clear();
        if shared.plan.shippers.is_some() && shared.plan.sizes == Sizes::Lines {
            shared.plan.content.write_line(&mut new_line, due / 1000, rng);
        }

        let stamp_bytes = shared.plan.stamp_bytes();
        let line = next_line.as_mut().unwrap_or(&mut self.next_line);
        let digits = (shared.plan.content == Content::Numbers).then(|| self.created.to_string());
        let content = match (&digits, shape) {
            (Some(digits), _) => digits.as_bytes(),
            (None, Some(shape)) => shared.pool.slice(shape.bytes.saturating_sub(stamp_bytes), line),
            (None, None) if !new_line.is_empty() => new_line.as_bytes(),
            (None, None) => shared.pool.draw(stamp_bytes, rng, line),
        };

        let key = match shape {
            // In a trace, 0 stands for a record without a key.
            Some(Entry { key: 0, .. }) => None,
            Some(shape) => Some(shape.key),
            None => shared.plan.keys.draw(rng),
        };
        let mut key_bytes = std::mem::take(&mut self.key);
        key_bytes.clear();
        if let Some(number) = key {
            key_text(number, &mut key_bytes);
        }
        let key = key.map(|_| key_bytes.as_slice());

        let bytes = key_bytes.len() + stamp_bytes + content.len();
        // The batch's estimate of a record's overhead already has one byte for the header count.
        let index = self.lane_with_room(producer, key, bytes + shared.headers.len() - 1);
        let now_ms = wall_ms();
        let lane = self.lanes[index].as_mut().expect("a lane with room is there");
        let number = lane.next_number;

        if let Some(transaction) = &mut self.producers[producer].transaction {
            let opens_batch = lane.open.is_none();
            transaction.add(due, usize::from(opens_batch));
        }
        let open = lane.open.get_or_insert_with(|| {
            lane.opened += 1;
            lane.is_due = false;
            let linger_ends = due + nanos(shared.plan.linger_ms / 1000.0);
            self.lingering.push_back(Linger {
                deadline: linger_ends,
                lane: index,
                batch: lane.opened,
            });
            OpenBatch::new(number, now_ms, shared.plan.batch_bytes.min(1 << 20))
        });

        let producer = u32::try_from(self.first_producer + producer)?;
        let stamp = Stamp { run: shared.run, producer, number, due_ns: due };
        if shared.plan.stamps_batches() {
            open.append_unstamped(key, stamp, content, &shared.headers, now_ms);
        } else {
            let stamp = stamp.encode(key.unwrap_or_default(), content);
            open.append(key, &stamp[..stamp_bytes], content, &shared.headers, due, now_ms);
        }
        lane.next_number += 1;

        self.key = key_bytes;
        self.line = new_line;
        self.waiting_bytes += bytes;
        self.records_left -= 1;
        self.recorder.bucket.counts.created += 1;
        self.created += 1;
        // The warm-up records end here, and later ones count toward the steady-state latency.
        if self.created == self.warmup_records {
            self.settled_from = due + 1;
            self.recorder.bucket.settled_ns = due.saturating_sub(self.start_ns);
        }
        Ok(())
    }

    /// Returns the lane for a producer's next record, and closes any batch that has no room for it.
    fn lane_with_room(&mut self, producer: usize, key: Option<&[u8]>, bytes: usize) -> usize {
        let partitions = self.shared.topics.partitions;
        let keyed = key.map(|key| millrace_client::partition_of(key, partitions));
        loop {
            let partition = keyed.unwrap_or(self.producers[producer].partition);
            let index = producer * partitions + partition;
            let lane = self.lanes[index].get_or_insert_with(|| Lane::new(producer, partition));
            let is_full = |open: &OpenBatch| !open.has_room(bytes, self.shared.plan.batch_bytes);
            if !lane.open.as_ref().is_some_and(is_full) {
                return index;
            }

            lane.full.extend(lane.open.take());
            self.mark_ready(index);
            if keyed.is_none() && !self.shared.plan.pins_producers {
                // The producer moves on after a full batch, like Kafka's sticky partitioner (KIP-480).
                self.producers[producer].partition = (partition + 1) % partitions;
            }
        }
    }

    /// Returns the time up to which the records have been created. If batches lingered by the clock,
    /// a lagging thread would send them nearly empty, and lag even more.
    fn schedule_time(&self, now: u64) -> u64 {
        if self.is_blocked {
            return now;
        }

        let next = self.schedule.as_ref().and_then(Schedule::due_ns);
        next.map_or(now, |due| now.min(self.start_ns + due))
    }

    /// Marks batches that have waited long enough.
    fn end_lingering(&mut self, now: u64) {
        while let Some(Linger { lane: index, batch, .. }) =
            self.lingering.pop_front_if(|linger| linger.deadline <= now)
        {
            // The deadline is stale if its batch has filled up or been sent meanwhile.
            if let Some(lane) = &mut self.lanes[index]
                && lane.open.is_some()
                && lane.opened == batch
            {
                lane.is_due = true;
                self.mark_ready(index);
            }
        }
    }

    fn send_ready(&mut self) -> Result<()> {
        while let Some(index) = self.sendable.pop_first() {
            let outcome = self.send(index);
            if let Err(error) = outcome {
                self.on_disconnect(index, &error.to_string())?;
            }
        }
        Ok(())
    }

    /// Sends requests until the connection has its maximum in flight or nothing is ready.
    fn send(&mut self, index: usize) -> Result<()> {
        loop {
            let mut has_queued = false;
            while self.connections[index].in_flight.len() < self.shared.plan.in_flight
                && self.send_one(index)?
            {
                has_queued = true;
            }

            let Some(link) = &mut self.connections[index].link else { return Ok(()) };
            if !has_queued {
                return Ok(());
            }
            link.flush(&self.poller, index as u64)?;
            // With acks=0, written requests are complete, which frees their slots for more.
            if self.shared.plan.acks != 0 || !link.is_idle() {
                return Ok(());
            }
            self.complete_without_acks(index)?;
        }
    }

    /// Queues one request with the batches that are ready, and returns whether there were any.
    fn send_one(&mut self, index: usize) -> Result<bool> {
        let Connection { link, ready, in_flight, .. } = &mut self.connections[index];
        let Some(link) = link else { return Ok(false) };
        let producer = index % self.producers.len();
        let state = &mut self.producers[producer];
        let mut batches = Vec::new();
        let mut sent = Vec::new();
        let mut bytes = 0;

        // Each lane is visited once, because a request has at most one batch per partition.
        for _ in 0..ready.len() {
            let Some(lane_index) = ready.front().copied() else { break };
            let lane = self.lanes[lane_index].as_mut().expect("a ready lane is there");
            if lane.in_flight > 0 && !lane.retries.is_empty() {
                // A retry waits for the batches in flight, to keep the sequences in order. Their
                // last response makes the lane ready again.
                ready.pop_front();
                lane.is_ready = false;
                continue;
            }

            let next_bytes = lane.full.front().or(lane.open.as_ref()).map_or(0, OpenBatch::len);
            if bytes > 0 && bytes + next_bytes > REQUEST_BYTES_MAX {
                break;
            }

            ready.pop_front();
            // A retry goes first, then a full batch, and then the open batch if it is due.
            let retry = lane.retries.pop_front();
            let taken = if retry.is_none() { lane.full.pop_front() } else { None };
            let takes_open = retry.is_none() && taken.is_none() && lane.is_due;
            let taken = if takes_open { lane.open.take() } else { taken };
            lane.is_ready = !lane.retries.is_empty()
                || !lane.full.is_empty()
                || (lane.is_due && lane.open.is_some());
            if lane.is_ready {
                ready.push_back(lane_index);
            }

            // The sticky partition also changes when its batch is sent before it is full.
            let may_rotate = takes_open && !self.shared.plan.pins_producers;
            if may_rotate && i32::try_from(state.partition) == Ok(lane.partition) {
                state.partition = (state.partition + 1) % self.shared.topics.partitions;
            }

            let mut batch = match (retry, taken) {
                (Some(sent), _) => sent,
                (None, Some(batch)) => {
                    let partition = usize::try_from(lane.partition)?;
                    let transaction = state.transaction.as_mut();
                    let stamp = transaction
                        .map(|transaction| transaction.stamp(partition, batch.due_times.len()));
                    SentBatch::seal(batch, lane_index, self.shared.codec, stamp)?
                }
                (None, None) => continue,
            };

            lane.in_flight += 1;
            bytes += batch.encoded.len();
            // Only a transactional batch can be retried, so only it keeps its bytes.
            let encoded = match &state.transaction {
                Some(_) => batch.encoded.clone(),
                None => std::mem::take(&mut batch.encoded),
            };
            batches.push((lane.partition, encoded));
            sent.push(batch);
        }
        if batches.is_empty() {
            return Ok(false);
        }

        self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
        let correlation_id = self.correlation_id;
        let version = link.versions.of::<ProduceRequest>(PRODUCE_VERSION_MAX)?;
        let params = ProduceParams {
            topic: self.shared.topics.of_client(self.first_producer + producer).name,
            acks: self.shared.plan.acks,
            transactional_id: state.transaction.as_ref().map(|transaction| transaction.id.as_str()),
        };

        let mut pieces = produce_pieces(version, correlation_id, params, batches);
        if self.shared.plan.shippers.is_some() {
            // Each piece of a small request would otherwise be a TLS record and a packet.
            pieces = vec![pieces.concat()];
        }
        for piece in pieces {
            link.queue(piece);
        }
        in_flight.push_back(Request { correlation_id, sent_ns: sys::mono().0, batches: sent });
        Ok(true)
    }

    /// Without acknowledgements, a record is done when the socket has taken it.
    fn complete_without_acks(&mut self, index: usize) -> Result<()> {
        let now = sys::mono().0;
        while let Some(request) = self.connections[index].in_flight.pop_front() {
            self.recorder.bucket.counts.requests += 1;
            for batch in request.batches {
                self.end_flight(batch.lane);
                self.acknowledge(now, batch)?;
            }
        }
        Ok(())
    }

    /// Sends a connection's queued bytes, and handles the responses that have arrived.
    fn serve(&mut self, index: usize, is_readable: bool) -> Result<()> {
        let token = index as u64;
        let Some(link) = &mut self.connections[index].link else { return Ok(()) };
        link.flush(&self.poller, token)?;
        if self.shared.plan.acks == 0 && link.is_idle() {
            self.complete_without_acks(index)?;
        }
        if !is_readable {
            return Ok(());
        }

        loop {
            let Connection { link: Some(link), in_flight, .. } = &mut self.connections[index]
            else {
                return Ok(());
            };
            let version = link.versions.of::<ProduceRequest>(PRODUCE_VERSION_MAX)?;
            if let Some(frame) = link.frame()? {
                let (correlation_id, response) = read_response::<ProduceRequest>(frame, version)
                    .map_err(|error| anyhow::anyhow!("cannot decode a response: {error}"))?;
                // After a mismatch the request stays in flight, and is lost with the connection.
                let is_expected =
                    in_flight.front().is_some_and(|sent| sent.correlation_id == correlation_id);
                let request = if is_expected { in_flight.pop_front() } else { None };
                let request = request
                    .ok_or_else(|| anyhow::anyhow!("received a response without a request"))?;
                self.on_response(request, &response)?;
            } else if !link.receive()? {
                return Ok(());
            }
        }
    }

    /// Acknowledges, retries or fails each batch of `request`, according to its partition's result.
    fn on_response(&mut self, request: Request, response: &ProduceResponse) -> Result<()> {
        let now = sys::mono().0;
        self.recorder.bucket.service.record(now.saturating_sub(request.sent_ns).max(1))?;
        self.recorder.bucket.counts.requests += 1;

        for batch in request.batches {
            self.end_flight(batch.lane);
            let partition = self.lanes[batch.lane].as_ref().map(|lane| lane.partition);
            let mut parts = response.responses.iter().flat_map(|topic| &topic.partition_responses);
            match parts.find(|part| Some(part.index) == partition).map(|part| part.error_code) {
                Some(0) => self.acknowledge(now, batch)?,
                Some(code) if self.is_retriable(&batch, code) => self.queue_retry(batch),
                Some(code) => {
                    // There is no retry: a former leader may have replicated the batch, which would
                    // then count as a duplicate.
                    self.shared.leaders.on_error(code);
                    self.fail_batch(&batch, &error_name(code));
                }
                None => self.fail_batch(&batch, "the response does not include the partition"),
            }
        }
        Ok(())
    }

    /// Records that a batch is no longer in flight, which may let its lane's retries be sent.
    fn end_flight(&mut self, lane: usize) {
        if let Some(state) = &mut self.lanes[lane] {
            state.in_flight -= 1;
            if state.in_flight == 0 && !state.retries.is_empty() {
                self.mark_ready(lane);
            }
        }
    }

    /// Releases the buffer space of a written batch, and counts it unless it awaits a commit.
    fn acknowledge(&mut self, now: u64, batch: SentBatch) -> Result<()> {
        self.waiting_bytes -= usize::try_from(batch.payload_bytes).unwrap_or(0);
        match self.transaction_of(&batch) {
            // The batch counts as acknowledged only once it is committed.
            Some(transaction) => transaction.on_written(batch),
            None => self.count_acknowledged(now, &batch)?,
        }
        Ok(())
    }

    /// Records the latency and size of an acknowledged batch, and enters it in the ledger.
    fn count_acknowledged(&mut self, now: u64, batch: &SentBatch) -> Result<()> {
        self.recorder.record_activity(now);
        let bucket = &mut self.recorder.bucket;
        for due in &batch.due_times {
            let elapsed = now.saturating_sub(*due).max(1);
            bucket.publish.record(elapsed)?;
            // The `settled` histogram excludes the warm-up records.
            if self.warmup_records > 0 && *due >= self.settled_from {
                bucket.settled.record(elapsed)?;
            }
        }

        let records = batch.due_times.len() as u64;
        bucket.counts.acknowledged += records;
        bucket.counts.acknowledged_bytes += batch.payload_bytes;
        bucket.counts.batches += 1;
        bucket.counts.batch_bytes += batch.batch_bytes;
        self.shared.acknowledged.fetch_add(records, Ordering::Relaxed);
        self.add_to_ledger(batch);
        Ok(())
    }

    /// Adds a completed or failed batch to the ledger.
    fn add_to_ledger(&mut self, batch: &SentBatch) {
        let lane = self.ledger_key(batch.lane);
        self.producer_ledger.sent(lane, batch.first_number + batch.due_times.len() as u64);
    }

    /// Releases a batch's buffer space, counts its records as failed, and makes any transaction
    /// abort.
    fn fail_batch(&mut self, batch: &SentBatch, reason: &str) {
        self.waiting_bytes -= usize::try_from(batch.payload_bytes).unwrap_or(0);
        if let Some(transaction) = self.transaction_of(batch) {
            transaction.on_rejected();
        }
        self.count_failed(batch, reason);
    }

    fn count_failed(&mut self, batch: &SentBatch, reason: &str) {
        let records = batch.due_times.len() as u64;
        *self.recorder.bucket.errors.entry(reason.to_owned()).or_default() += records;
        let lane = self.ledger_key(batch.lane);
        self.producer_ledger.unacknowledged(lane, batch.first_number, batch.first_number + records);
        self.add_to_ledger(batch);
    }

    /// Returns a lane's partition, and its producer's number among those of all threads.
    fn ledger_key(&self, lane: usize) -> (i32, u32) {
        let producer = self.first_producer + lane / self.shared.topics.partitions;
        let partition = i32::try_from(self.partition_of(lane)).unwrap_or(i32::MAX);
        (partition, u32::try_from(producer).unwrap_or(u32::MAX))
    }

    /// Returns the number of a lane's partition among those of all topics.
    fn partition_of(&self, lane: usize) -> usize {
        let topics = &self.shared.topics;
        let producer = self.first_producer + lane / topics.partitions;
        topics.partitions_of_client(producer).start + lane % topics.partitions
    }

    /// Counts the batches that got no response, were not committed or were never sent.
    fn abandon(&mut self) {
        for index in 0..self.connections.len() {
            let remaining = std::mem::take(&mut self.connections[index].in_flight);
            for batch in remaining.into_iter().flat_map(|request| request.batches) {
                self.fail_batch(&batch, "no response within 10 s");
            }
        }

        for producer in 0..self.producers.len() {
            let transaction = self.producers[producer].transaction.as_mut();
            for batch in transaction.map_or_default(Transaction::abandon) {
                self.count_failed(&batch, "never committed");
            }
        }

        for index in 0..self.lanes.len() {
            let Some(lane) = &mut self.lanes[index] else { continue };
            let mut remaining: Vec<SentBatch> = lane.retries.drain(..).collect();
            let open = lane.full.drain(..).chain(lane.open.take());
            remaining.extend(open.map(|batch| SentBatch::of(batch, index, Vec::new())));
            for batch in remaining {
                self.fail_batch(&batch, "never sent");
            }
        }
    }
}

impl SentBatch {
    fn of(batch: OpenBatch, lane: usize, encoded: Vec<u8>) -> Self {
        let OpenBatch { first_number, due_times, payload_bytes, .. } = batch;
        Self {
            lane,
            first_number,
            due_times,
            payload_bytes,
            batch_bytes: encoded.len() as u64,
            encoded,
        }
    }

    fn seal(
        mut batch: OpenBatch,
        lane: usize,
        codec: Codec,
        stamp: Option<ProducerStamp>,
    ) -> Result<Self> {
        let encoded = batch.seal(codec, stamp)?;
        Ok(Self::of(batch, lane, encoded))
    }
}

/// Returns the wall-clock time in ms since the Unix epoch.
pub(super) fn wall_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}
