//! The producers of one thread, which create records on schedule, batch them and send them to the
//! leaders.
//!
//! The schedule does not depend on the broker. While the send buffer is full, no records are
//! created, but their latency still counts from their scheduled time.

mod connections;
mod lane;
mod transaction;
mod transactional;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use millrace_engine::{Codec, ProducerStamp};
use millrace_net::header::read_response;
use millrace_net::messages::produce::{ProduceRequest, ProduceResponse};
use millrace_uring::sys::{self, Poller};

use super::batch::{Address, OpenBatch, produce_pieces};
use super::broker::name_of;
use super::content::{Content, NextLine};
use super::keys::key_text;
use super::leaders::Map;
use super::ledger::Writings;
use super::link::{Dials, Link};
use super::schedule::{Schedule, nanos};
use super::setup::Pace;
use super::shared::Shared;
use super::stamp::Stamp;
use super::tape::{Sheet, Tape};
use super::trace::Entry;
use crate::load::Noise;
use lane::{Connection, Lane, Request, Sent, mark_ready};
use transaction::Transaction;

/// Bytes of a request, at most. Kafka: `max.request.size`.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Records that are made before sockets are looked at again.
const TURN_RECORDS: usize = 256;
/// How long answers are waited for once the load is over, ns.
const TIMEOUT_NS: u64 = 10_000_000_000;
/// How often it is looked at whether the time of a transaction is over, ns.
const TRANSACTIONS_LOOKED_AT_NS: u64 = 5_000_000;
/// From here on the poller's numbers are those of producers, for their connections to coordinators.
const COORDINATORS: u64 = 1 << 32;

struct Producer {
    noise: Noise,
    /// Where records without a key go until the batch there has left.
    partition: usize,
    transaction: Option<Transaction>,
}

/// All producers of a thread.
pub(super) struct Worker {
    shared: Arc<Shared>,
    tape: Tape,
    poller: Poller,
    /// The number of the first producer here.
    first_producer: usize,
    producers: Vec<Producer>,
    next_producer: usize,
    /// By producer and partition.
    lanes: Vec<Option<Box<Lane>>>,
    /// By broker and producer.
    connections: Vec<Connection>,
    map: Arc<Map>,
    /// When batches have waited long enough: time, lane, which batch of it.
    lingering: VecDeque<(u64, usize, u64)>,
    waiting_bytes: usize,
    waiting_bytes_max: usize,
    schedule: Option<Schedule>,
    records_left: u64,
    made: u64,
    /// Records that are not among the settled ones, and when those begin, ns.
    warmup_records: u64,
    settled_from: u64,
    /// Since when nothing but this thread holds records back, ns.
    free_since: u64,
    is_blocked: bool,
    start_ns: u64,
    correlation_id: i32,
    writings: Writings,
    dials: Dials,
    key: Vec<u8>,
    next_line: NextLine,
}

impl Worker {
    /// Connects the producers of thread number `thread` of `threads`.
    pub(super) fn new(shared: Arc<Shared>, thread: usize, sheets: Sender<Sheet>) -> Result<Self> {
        let threads = shared.plan.producing_threads();
        let plan = &shared.plan;
        let share = |count: usize| (count * thread / threads, count * (thread + 1) / threads);
        let (first_producer, end) = share(plan.producers);
        let poller = Poller::new(1024)?;
        let mut connections = Vec::new();
        let map = shared.leaders.map();
        for address in &map.brokers {
            for _ in first_producer..end {
                let link = Link::open(address, &shared.security)?;
                link.watch(&poller, connections.len() as u64)?;
                connections.push(Connection { link: Some(link), ..Connection::default() });
            }
        }
        let mut producers = Vec::new();
        for number in first_producer..end {
            let transaction = if plan.has_transactions() {
                let transaction = Transaction::begin(&shared, number)?;
                transaction.watch(&poller, COORDINATORS + producers.len() as u64)?;
                Some(transaction)
            } else {
                None
            };
            let noise = Noise::new(0x5851_f42d * (number as u64 + 1));
            let partition = number % shared.from.len();
            producers.push(Producer { noise, partition, transaction });
        }
        let lanes = (0..producers.len() * shared.from.len()).map(|_| None).collect();
        let schedule = match &plan.pace {
            Pace::Open(steps) => Some(Schedule::new(steps, plan.arrivals, thread, threads)),
            Pace::Trace { speed, .. } => {
                Some(Schedule::of_trace(Arc::clone(&shared.trace), *speed, thread, threads))
            }
            Pace::Closed => None,
        };
        let waiting_bytes_max = plan.waiting_bytes_max(producers.len());
        let records_left = plan.records_max.map_or(u64::MAX, |all| {
            let (thread, threads) = (thread as u64, threads as u64);
            all * (thread + 1) / threads - all * thread / threads
        });
        let tape = Tape::new(thread, sheets);
        let warmup_records = plan.warmup_records / threads as u64;
        Ok(Self {
            tape,
            made: 0,
            warmup_records,
            settled_from: u64::MAX,
            poller,
            first_producer,
            producers,
            next_producer: 0,
            lanes,
            connections,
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
            writings: Writings::default(),
            dials: Dials::new(),
            key: Vec::new(),
            next_line: NextLine::default(),
            shared,
        })
    }

    /// Produces from `start_ns` until the schedule or the run is over and the answers have come.
    pub(super) fn run(mut self, start_ns: u64) -> Result<Writings> {
        let plan = &self.shared.plan;
        let end_ns = start_ns + nanos(plan.warmup_s + plan.duration_s);
        self.start_ns = start_ns;
        self.tape.begin(start_ns);
        let mut given_up_at = None;
        loop {
            let now = sys::mono().0;
            self.tape.turn(now);
            let is_over = given_up_at.is_some() || self.is_over(now, end_ns);
            let next_due = if is_over {
                if given_up_at.is_none() {
                    self.count_unmade(now.min(end_ns), now)?;
                }
                let until = *given_up_at.get_or_insert(now + TIMEOUT_NS);
                let is_idle =
                    |one: &Producer| one.transaction.as_ref().is_none_or(Transaction::is_idle);
                let has_all = self.waiting_bytes == 0 && self.producers.iter().all(is_idle);
                if has_all || now >= until {
                    break;
                }
                u64::MAX
            } else {
                self.make_due(now, end_ns)?
            };
            self.end_lingering(if is_over { u64::MAX } else { self.schedule_time(now) });
            let linger_ends = self.lingering.front().map_or(u64::MAX, |(time, _, _)| *time);
            self.end_transactions(now, is_over)?;
            self.follow_leaders()?;
            self.send_ready()?;
            let mut until = next_due.min(linger_ends).min(self.tape.sheet_ends());
            if self.shared.plan.transaction_ms > 0.0 {
                until = until.min(now + TRANSACTIONS_LOOKED_AT_NS);
            }
            let wait = until.saturating_sub(sys::mono().0).min(100_000_000);
            let ready: Vec<_> = self.poller.wait_exact(wait)?.collect();
            for event in ready {
                if let Some(producer) = event.data.checked_sub(COORDINATORS) {
                    self.serve_coordinator(usize::try_from(producer)?)?;
                    continue;
                }
                let index = usize::try_from(event.data)?;
                let outcome = self.serve(index, event.readable);
                if let Err(error) = outcome {
                    self.lose(index, &error.to_string())?;
                }
            }
        }
        self.give_up();
        self.tape.finish();
        Ok(self.writings)
    }

    /// Whether no record is to be made any more. What was due before the end is, unless the broker is in the way.
    fn is_over(&self, now: u64, end_ns: u64) -> bool {
        let is_all_made = match &self.schedule {
            Some(schedule) => schedule.due_ns().is_none_or(|due| self.start_ns + due >= end_ns),
            None => true,
        };
        let is_ended = now >= end_ns && (is_all_made || self.is_blocked);
        is_ended || self.records_left == 0 || self.shared.stop.load(Ordering::Relaxed)
    }

    /// Makes the records that are due, and tells when the next one is, ns.
    fn make_due(&mut self, now: u64, end_ns: u64) -> Result<u64> {
        if now < self.start_ns {
            return Ok(self.start_ns);
        }
        for _ in 0..TURN_RECORDS {
            if self.records_left == 0 {
                return Ok(now);
            }
            if self.waiting_bytes >= self.waiting_bytes_max || !self.finds_taker() {
                self.is_blocked = true;
                return Ok(u64::MAX);
            }
            if self.is_blocked {
                (self.is_blocked, self.free_since) = (false, now);
            }
            let (due, shape) = match &mut self.schedule {
                Some(schedule) => {
                    let Some(due) = schedule.due_ns() else { return Ok(now) };
                    let due = self.start_ns + due;
                    if due > now || due >= end_ns {
                        return Ok(due);
                    }
                    let shape = schedule.shape();
                    schedule.step();
                    let late = now - due.max(self.free_since);
                    self.tape.sheet.lateness.record(late.max(1))?;
                    (due, shape)
                }
                None => (now, None),
            };
            self.make(due, shape)?;
        }
        Ok(now)
    }

    /// Tells of records that were due before `end` and never made, because the broker had not taken others. They
    /// have waited at least until `now`, and that counts: without them a broker that stands still would look fast.
    fn count_unmade(&mut self, end: u64, now: u64) -> Result<()> {
        let Some(schedule) = &mut self.schedule else { return Ok(()) };
        while let Some(due) = schedule.due_ns().map(|due| self.start_ns + due)
            && due < end
            && self.records_left > 0
        {
            schedule.step();
            self.records_left -= 1;
            let sheet = &mut self.tape.sheet;
            sheet.counts.unmade += 1;
            sheet.publish.record((now - due).max(1))?;
            if !self.is_blocked {
                sheet.lateness.record((now - due.max(self.free_since)).max(1))?;
            }
        }
        Ok(())
    }

    /// Makes a record that was due then, of this shape if it is played back.
    fn make(&mut self, due: u64, shape: Option<Entry>) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let producer = self.next_producer;
        self.next_producer = (producer + 1) % self.producers.len();
        let noise = &mut self.producers[producer].noise;
        let (stamp_bytes, line) = (shared.plan.stamp_bytes(), &mut self.next_line);
        let number = (shared.plan.content == Content::Numbers).then(|| self.made.to_string());
        let content = match (&number, shape) {
            (Some(number), _) => number.as_bytes(),
            (None, Some(shape)) => shared.pool.cut(shape.bytes.saturating_sub(stamp_bytes), line),
            (None, None) => shared.pool.draw(stamp_bytes, noise, line),
        };
        let key = match shape {
            Some(shape) => Some(shape.key).filter(|key| *key > 0),
            None => shared.plan.keys.draw(noise),
        };
        let mut key_bytes = std::mem::take(&mut self.key);
        key_bytes.clear();
        if let Some(number) = key {
            key_text(number, &mut key_bytes);
        }
        let key = key.map(|_| key_bytes.as_slice());
        let bytes = key_bytes.len() + stamp_bytes + content.len();
        let index = self.lane_with_room(producer, key, bytes + shared.headers.len() - 1);
        let now_ms = wall_ms();
        let lane = self.lanes[index].as_mut().expect("a lane with room is there");
        let number = lane.next_number;
        if let Some(transaction) = &mut self.producers[producer].transaction {
            transaction.add(due, usize::from(lane.open.is_none()));
        }
        let open = lane.open.get_or_insert_with(|| {
            lane.opened += 1;
            lane.is_due = false;
            let linger_ends = due + nanos(shared.plan.linger_ms / 1000.0);
            self.lingering.push_back((linger_ends, index, lane.opened));
            OpenBatch::new(number, now_ms, shared.plan.batch_bytes.min(1 << 20))
        });
        let producer = u32::try_from(self.first_producer + producer)?;
        let stamp = Stamp { run: shared.run, producer, number, due_ns: due };
        let stamp = stamp.encode(key.unwrap_or_default(), content);
        open.append(key, [&stamp[..stamp_bytes], content], &shared.headers, due, now_ms);
        lane.next_number += 1;
        self.key = key_bytes;
        self.waiting_bytes += bytes;
        self.records_left -= 1;
        self.tape.sheet.counts.made += 1;
        self.made += 1;
        if self.made == self.warmup_records {
            self.settled_from = due + 1;
            self.tape.sheet.settled_ns = due.saturating_sub(self.start_ns);
        }
        Ok(())
    }

    /// The lane of a producer's next record. A batch there that has no room for it is closed.
    fn lane_with_room(&mut self, producer: usize, key: Option<&[u8]>, bytes: usize) -> usize {
        let partitions = self.shared.from.len();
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
            let connection = self.connection_of(index);
            mark_ready(&mut self.lanes, &mut self.connections[connection], index);
            if keyed.is_none() && !self.shared.plan.pins_producers {
                // A full batch sends its producer on to the next partition. Kafka: KIP-480.
                self.producers[producer].partition = (partition + 1) % partitions;
            }
        }
    }

    /// Returns the time up to which the records have been created. If batches lingered by the clock,
    /// a thread that is behind would send them nearly empty, and fall further behind.
    fn schedule_time(&self, now: u64) -> u64 {
        let next = self.schedule.as_ref().filter(|_| !self.is_blocked).and_then(Schedule::due_ns);
        next.map_or(now, |due| now.min(self.start_ns + due))
    }

    /// Marks batches that have waited long enough.
    fn end_lingering(&mut self, now: u64) {
        while let Some((time, index, batch)) = self.lingering.front().copied()
            && time <= now
        {
            self.lingering.pop_front();
            let connection = self.connection_of(index);
            if let Some(lane) = &mut self.lanes[index]
                && lane.open.is_some()
                && lane.opened == batch
            {
                lane.is_due = true;
                mark_ready(&mut self.lanes, &mut self.connections[connection], index);
            }
        }
    }

    fn send_ready(&mut self) -> Result<()> {
        for index in 0..self.connections.len() {
            let outcome = self.send(index);
            if let Err(error) = outcome {
                self.lose(index, &error.to_string())?;
            }
        }
        Ok(())
    }

    /// Puts as many requests on their way as the connection may have.
    fn send(&mut self, index: usize) -> Result<()> {
        loop {
            let mut has_more = false;
            while self.connections[index].in_flight.len() < self.shared.plan.in_flight
                && self.send_one(index)?
            {
                has_more = true;
            }
            let Some(link) = &mut self.connections[index].link else { return Ok(()) };
            if !has_more {
                return Ok(());
            }
            link.flush(&self.poller, index as u64)?;
            if self.shared.plan.acks != 0 || !link.is_idle() {
                return Ok(());
            }
            self.assume(index)?;
        }
    }

    /// Queues a request with what is ready for this connection. `false` if nothing is.
    fn send_one(&mut self, index: usize) -> Result<bool> {
        let Connection { link, ready, in_flight, .. } = &mut self.connections[index];
        let Some(link) = link else { return Ok(false) };
        let producer = index % self.producers.len();
        let state = &mut self.producers[producer];
        let (mut batches, mut sent, mut bytes) = (Vec::new(), Vec::new(), 0);
        // Each partition once: a request has one batch for each.
        for _ in 0..ready.len() {
            let Some(lane_index) = ready.front().copied() else { break };
            let lane = self.lanes[lane_index].as_mut().expect("a ready lane is there");
            if lane.in_flight > 0 && !lane.again.is_empty() {
                // What goes again goes alone, so that sequences stay in order; the last answer has it looked at.
                ready.pop_front();
                lane.is_ready = false;
                continue;
            }
            let next = lane.full.front().or(lane.open.as_ref()).map_or(0, OpenBatch::len);
            if bytes > 0 && bytes + next > REQUEST_BYTES_MAX {
                break;
            }
            ready.pop_front();
            let again = lane.again.pop_front();
            let taken = if again.is_none() { lane.full.pop_front() } else { None };
            let is_open = again.is_none() && taken.is_none() && lane.is_due;
            let taken = if is_open { lane.open.take() } else { taken };
            lane.is_ready = !lane.again.is_empty()
                || !lane.full.is_empty()
                || (lane.is_due && lane.open.is_some());
            if lane.is_ready {
                ready.push_back(lane_index);
            }
            let may_rotate = is_open && !self.shared.plan.pins_producers;
            if may_rotate && i32::try_from(state.partition) == Ok(lane.partition) {
                state.partition = (state.partition + 1) % self.shared.from.len();
            }
            let mut batch = match (again, taken) {
                (Some(sent), _) => sent,
                (None, Some(batch)) => {
                    let partition = usize::try_from(lane.partition)?;
                    let transaction = state.transaction.as_mut();
                    let stamp = transaction.map(|one| one.stamp(partition, batch.dues.len()));
                    Sent::seal(batch, lane_index, self.shared.codec, stamp)?
                }
                (None, None) => continue,
            };
            lane.in_flight += 1;
            bytes += batch.packed.len();
            let packed = match &state.transaction {
                Some(_) => batch.packed.clone(),
                None => std::mem::take(&mut batch.packed),
            };
            batches.push((lane.partition, packed));
            sent.push(batch);
        }
        if batches.is_empty() {
            return Ok(false);
        }
        self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
        let correlation_id = self.correlation_id;
        let version = link.versions.of::<ProduceRequest>(12)?;
        let address = Address {
            topic: &self.shared.topic,
            acks: self.shared.plan.acks,
            transactional_id: state.transaction.as_ref().map(|one| one.id.as_str()),
        };
        for piece in produce_pieces(version, correlation_id, address, batches) {
            link.queue(piece);
        }
        in_flight.push_back(Request { correlation_id, sent_ns: sys::mono().0, batches: sent });
        Ok(true)
    }

    /// Without acknowledgements, a record is done when the socket has taken it.
    fn assume(&mut self, index: usize) -> Result<()> {
        let now = sys::mono().0;
        while let Some(request) = self.connections[index].in_flight.pop_front() {
            self.tape.sheet.counts.requests += 1;
            for batch in request.batches {
                self.came_back(batch.lane);
                self.acknowledge(now, batch)?;
            }
        }
        Ok(())
    }

    fn serve(&mut self, index: usize, is_readable: bool) -> Result<()> {
        let data = index as u64;
        let Some(link) = &mut self.connections[index].link else { return Ok(()) };
        link.flush(&self.poller, data)?;
        if self.shared.plan.acks == 0 && link.is_idle() {
            self.assume(index)?;
        }
        if !is_readable {
            return Ok(());
        }
        loop {
            let Connection { link: Some(link), in_flight, .. } = &mut self.connections[index]
            else {
                return Ok(());
            };
            let version = link.versions.of::<ProduceRequest>(12)?;
            if let Some(frame) = link.frame()? {
                let (correlation_id, response) = read_response::<ProduceRequest>(frame, version)
                    .map_err(|error| anyhow::anyhow!("cannot decode a response: {error}"))?;
                let request = in_flight.pop_front();
                let request = request.filter(|sent| sent.correlation_id == correlation_id);
                let request = request
                    .ok_or_else(|| anyhow::anyhow!("received a response without a request"))?;
                self.take_response(request, &response)?;
            } else if !link.receive()? {
                return Ok(());
            }
        }
    }

    fn take_response(&mut self, request: Request, response: &ProduceResponse) -> Result<()> {
        let now = sys::mono().0;
        self.tape.sheet.service.record(now.saturating_sub(request.sent_ns).max(1))?;
        self.tape.sheet.counts.requests += 1;
        for batch in request.batches {
            self.came_back(batch.lane);
            let partition = self.lanes[batch.lane].as_ref().map(|lane| lane.partition);
            let mut parts = response.responses.iter().flat_map(|topic| &topic.partition_responses);
            match parts.find(|part| Some(part.index) == partition).map(|part| part.error_code) {
                Some(0) => self.acknowledge(now, batch)?,
                Some(code) if self.goes_again(&batch, code) => self.send_again(batch),
                Some(code) => {
                    // It does not go again: a leader that says so may have passed it on, and it would count as doubled.
                    self.shared.leaders.on_error(code);
                    self.refuse(&batch, &name_of(code));
                }
                None => self.refuse(&batch, "the response does not include the partition"),
            }
        }
        Ok(())
    }

    /// A batch's answer came, or never will.
    fn came_back(&mut self, lane: usize) {
        let connection = self.connection_of(lane);
        if let Some(state) = &mut self.lanes[lane] {
            state.in_flight -= 1;
            if state.in_flight == 0 && !state.again.is_empty() {
                mark_ready(&mut self.lanes, &mut self.connections[connection], lane);
            }
        }
    }

    fn acknowledge(&mut self, now: u64, batch: Sent) -> Result<()> {
        self.waiting_bytes -= usize::try_from(batch.payload_bytes).unwrap_or(0);
        match self.transaction_of(&batch) {
            // Nobody may rely on it before it is committed.
            Some(transaction) => transaction.wrote(batch),
            None => self.count_acknowledged(now, &batch)?,
        }
        Ok(())
    }

    fn count_acknowledged(&mut self, now: u64, batch: &Sent) -> Result<()> {
        self.tape.moved(now);
        let sheet = &mut self.tape.sheet;
        for due in &batch.dues {
            let took = now.saturating_sub(*due).max(1);
            sheet.publish.record(took)?;
            if self.warmup_records > 0 && *due >= self.settled_from {
                sheet.settled.record(took)?;
            }
        }
        let records = batch.dues.len() as u64;
        sheet.counts.acknowledged += records;
        sheet.counts.acknowledged_bytes += batch.payload_bytes;
        sheet.counts.batches += 1;
        sheet.counts.batch_bytes += batch.batch_bytes;
        self.shared.acknowledged.fetch_add(records, Ordering::Relaxed);
        self.settle(batch);
        Ok(())
    }

    /// Records that a batch is answered, or never will be.
    fn settle(&mut self, batch: &Sent) {
        let lane = self.lane_name(batch.lane);
        self.writings.sent(lane, batch.first_number + batch.dues.len() as u64);
    }

    fn refuse(&mut self, batch: &Sent, reason: &str) {
        self.waiting_bytes -= usize::try_from(batch.payload_bytes).unwrap_or(0);
        if let Some(transaction) = self.transaction_of(batch) {
            transaction.corrupt();
        }
        self.count_refused(batch, reason);
    }

    fn count_refused(&mut self, batch: &Sent, reason: &str) {
        let records = batch.dues.len() as u64;
        *self.tape.sheet.errors.entry(reason.to_owned()).or_default() += records;
        let lane = self.lane_name(batch.lane);
        self.writings.unacknowledged(lane, batch.first_number, batch.first_number + records);
        self.settle(batch);
    }

    fn lane_name(&self, lane: usize) -> (i32, u32) {
        let partitions = self.shared.from.len();
        let producer = self.first_producer + lane / partitions;
        let partition = i32::try_from(lane % partitions).unwrap_or(i32::MAX);
        (partition, u32::try_from(producer).unwrap_or(u32::MAX))
    }

    /// Writes down what was never answered or never left.
    fn give_up(&mut self) {
        for index in 0..self.connections.len() {
            let left = std::mem::take(&mut self.connections[index].in_flight);
            for batch in left.into_iter().flat_map(|request| request.batches) {
                self.refuse(&batch, "no response within 10 s");
            }
        }
        for producer in 0..self.producers.len() {
            let transaction = self.producers[producer].transaction.as_mut();
            for batch in transaction.map(Transaction::give_up).unwrap_or_default() {
                self.count_refused(&batch, "never committed");
            }
        }
        for index in 0..self.lanes.len() {
            let Some(lane) = &mut self.lanes[index] else { continue };
            let mut left: Vec<Sent> = lane.again.drain(..).collect();
            let open = lane.full.drain(..).chain(lane.open.take());
            left.extend(open.map(|batch| Sent::of(batch, index, Vec::new())));
            for batch in left {
                self.refuse(&batch, "never sent");
            }
        }
    }
}

impl Sent {
    fn of(batch: OpenBatch, lane: usize, packed: Vec<u8>) -> Self {
        let OpenBatch { first_number, dues, payload_bytes, .. } = batch;
        Self { lane, first_number, dues, payload_bytes, batch_bytes: packed.len() as u64, packed }
    }

    fn seal(
        mut batch: OpenBatch,
        lane: usize,
        codec: Codec,
        stamp: Option<ProducerStamp>,
    ) -> Result<Self> {
        let packed = batch.seal(codec, stamp)?;
        Ok(Self::of(batch, lane, packed))
    }
}

/// The wall clock, ms since 1970.
pub(super) fn wall_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}
