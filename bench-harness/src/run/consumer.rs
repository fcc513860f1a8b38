//! The consumers of one thread, which follow the partitions and verify every record.
//!
//! Partitions are assigned in advance, without the group protocol, because a rebalance would
//! distort the measurement and some brokers have no groups. If the broker supports fetch sessions
//! (KIP-227), a request lists only the partitions that have advanced, as Kafka's consumer does.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use anyhow::{Result, anyhow, bail};
use millrace_engine::{BatchIter, BatchView, OpenBatch};
use millrace_net::ErrorCode;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData,
};
use millrace_uring::sys::{self, Poller};

use super::broker::{CLIENT_ID, name_of};
use super::leaders::Map;
use super::ledger::Readings;
use super::link::{Dials, Link};
use super::schedule::nanos;
use super::shared::Shared;
use super::stamp::Stamp;
use super::tape::{Sheet, Tape};

/// Kafka: `fetch.max.bytes`.
const FETCH_BYTES_MAX: i32 = 50 << 20;
/// How long the broker may wait for records, ms. Kafka: `fetch.max.wait.ms`.
const WAIT_MS: i32 = 500;
/// The same once nobody produces any more.
const WAIT_MS_IN_THE_END: i32 = 50;
/// What a batch may unpack to, bytes.
const BODY_BYTES_MAX: usize = 256 << 20;
/// How long acknowledged records may stay out once all ends were reached, ns: a replicated partition's high
/// watermark follows its acknowledgements.
const BEHIND_NS_MAX: u64 = 2_000_000_000;
/// How long reading may go on once nobody produces, ns.
const DRAIN_NS_MAX: u64 = 60_000_000_000;
/// How long nothing is asked after an answer that was an error, ns.
const RETRY_NS: u64 = 100_000_000;

struct Position {
    partition: i32,
    next: i64,
    /// The offset that was last sent in the fetch session, or -1.
    reported: i64,
    /// Whether the last answer had nothing more behind it.
    is_at_end: bool,
}

/// Of one consumer to one broker.
#[derive(Default)]
struct Connection {
    group: usize,
    consumer: usize,
    broker: usize,
    link: Option<Link>,
    /// In the order of their partitions.
    positions: Vec<Position>,
    /// Whether an answer is due, and whether it was asked for after the last producer had ended.
    is_requested: bool,
    is_last: bool,
    /// Not before this time, ns: an answer was an error, or the group begins late.
    request_at: u64,
    session: Session,
}

/// What the broker remembers of a connection's last request.
#[derive(Clone, Copy, Default)]
struct Session {
    /// 0 for none.
    id: i32,
    /// The next request's.
    epoch: i32,
}

/// The epoch of a request that stands alone, and ends the session that it names.
const NO_SESSION: i32 = -1;

/// What the consumers of a thread found.
pub(super) struct Read {
    /// By group.
    pub(super) groups: Vec<Readings>,
    /// Whether they reached the end of all partitions.
    pub(super) is_whole: bool,
}

/// All consumers of a thread.
pub(super) struct Worker {
    shared: Arc<Shared>,
    tape: Tape,
    poller: Poller,
    connections: Vec<Connection>,
    /// By group.
    readings: Vec<Readings>,
    correlation_id: i32,
    map: Arc<Map>,
    dials: Dials,
}

impl Worker {
    /// Connects the consumers of thread number `thread` of as many as produce.
    pub(super) fn new(shared: Arc<Shared>, thread: usize, sheets: Sender<Sheet>) -> Result<Self> {
        let (plan, threads) = (&shared.plan, shared.plan.threads);
        let poller = Poller::new(1024)?;
        let mut connections = Vec::new();
        let map = shared.leaders.map();
        let members = (0..plan.groups)
            .flat_map(|group| (0..plan.consumers).map(move |consumer| (group, consumer)));
        for (_, (group, consumer)) in
            members.enumerate().filter(|(index, _)| index % threads == thread)
        {
            for (broker, address) in map.brokers.iter().enumerate() {
                let own = (consumer..map.leaders.len()).step_by(plan.consumers);
                let own = own.filter(|index| map.leaders[*index] == broker);
                let positions = own.map(|index| Position {
                    partition: i32::try_from(index).unwrap_or(i32::MAX),
                    next: shared.from[index],
                    reported: -1,
                    is_at_end: false,
                });
                let positions: Vec<Position> = positions.collect();
                if positions.is_empty() {
                    continue;
                }
                let link = Link::open(address, &shared.security)?;
                link.watch(&poller, connections.len() as u64)?;
                connections.push(Connection {
                    group,
                    consumer,
                    broker,
                    link: Some(link),
                    positions,
                    ..Connection::default()
                });
            }
        }
        let tape = Tape::new(plan.threads + thread, sheets);
        let readings = vec![Readings::default(); plan.groups];
        let (correlation_id, dials) = (0, Dials::new());
        Ok(Self { shared, tape, poller, connections, readings, correlation_id, map, dials })
    }

    /// Consumes until the last producer has ended and all it wrote was read, or the time for that is over.
    pub(super) fn run(mut self, start_ns: u64) -> Result<Read> {
        self.tape.begin(start_ns);
        let shared = Arc::clone(&self.shared);
        let plan = &shared.plan;
        for connection in self.connections.iter_mut().filter(|one| plan.is_late(one.group)) {
            connection.request_at = start_ns + nanos(plan.late * plan.load_s());
        }
        let is_alone = plan.producers == 0;
        for connection in self.connections.iter_mut().filter(|_| is_alone) {
            connection.request_at = start_ns;
        }
        let timeout = if is_alone { nanos(plan.patience_s) } else { BEHIND_NS_MAX };
        let (mut over_at, mut ended_at) = (None, None);
        let mut is_whole = true;
        while !self.connections.is_empty() {
            let now = sys::mono().0;
            self.tape.turn(now);
            let is_over = shared.producing.load(Ordering::Acquire) == 0;
            let is_at_end = |one: &Connection| one.positions.iter().all(|place| place.is_at_end);
            if is_over && self.connections.iter().all(is_at_end) {
                let since = *ended_at.get_or_insert(now);
                if (!is_alone && self.has_all()) || now - since >= timeout {
                    break;
                }
            } else {
                ended_at = None;
            }
            let is_stopped = shared.stop.load(Ordering::Relaxed);
            if is_alone && (is_stopped || self.has_enough()) {
                break;
            }
            let most = if is_stopped { BEHIND_NS_MAX } else { DRAIN_NS_MAX };
            if is_over && !is_alone && now - *over_at.get_or_insert(now) > most {
                is_whole = false;
                break;
            }
            self.follow_leaders()?;
            self.request(now, is_over)?;
            let wait = self.tape.sheet_ends().saturating_sub(now).min(20_000_000);
            let ready: Vec<_> = self.poller.wait_exact(wait)?.collect();
            for event in ready {
                let index = usize::try_from(event.data)?;
                if let Err(error) = self.serve(index) {
                    self.lose(index, &error)?;
                }
            }
        }
        self.tape.finish();
        Ok(Read { groups: self.readings, is_whole })
    }

    /// Whether every group has as many records as were acknowledged.
    fn has_all(&self) -> bool {
        let acknowledged = self.shared.acknowledged.load(Ordering::Relaxed);
        self.shared.received.iter().all(|count| count.load(Ordering::Relaxed) >= acknowledged)
    }

    /// Whether those who only read have all the records that they were to read.
    fn has_enough(&self) -> bool {
        let wanted = self.shared.plan.records_max.unwrap_or(u64::MAX);
        self.shared.received.iter().all(|count| count.load(Ordering::Relaxed) >= wanted)
    }

    fn request(&mut self, now: u64, is_over: bool) -> Result<()> {
        for index in 0..self.connections.len() {
            let connection = &mut self.connections[index];
            let Some(link) = &mut connection.link else { continue };
            if connection.is_requested
                || now < connection.request_at
                || connection.positions.is_empty()
            {
                continue;
            }
            // In the end all partitions have to be heard of, and a session leaves out those without news.
            let Session { id: session_id, epoch } = connection.session;
            let session_epoch = if is_over { NO_SESSION } else { epoch };
            let is_known = session_epoch > 0;
            let mut partitions = Vec::new();
            for position in &mut connection.positions {
                if is_known && position.reported == position.next {
                    continue;
                }
                position.reported = position.next;
                partitions.push(FetchPartition {
                    partition: position.partition,
                    current_leader_epoch: -1,
                    fetch_offset: position.next,
                    last_fetched_epoch: -1,
                    log_start_offset: -1,
                    partition_max_bytes: self.shared.plan.partition_fetch_bytes,
                    ..FetchPartition::default()
                });
            }
            let topic = FetchTopic {
                topic: self.shared.topic.clone(),
                partitions,
                ..FetchTopic::default()
            };
            let request = FetchRequest {
                max_wait_ms: if is_over { WAIT_MS_IN_THE_END } else { WAIT_MS },
                min_bytes: 1,
                max_bytes: FETCH_BYTES_MAX,
                isolation_level: i8::from(self.shared.plan.has_transactions()),
                session_id,
                session_epoch,
                topics: Some(topic)
                    .filter(|topic| !topic.partitions.is_empty())
                    .into_iter()
                    .collect(),
                ..FetchRequest::default()
            };
            self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
            let version = link.versions.of::<FetchRequest>(12)?;
            let frame = request_frame(&request, version, self.correlation_id, Some(CLIENT_ID));
            link.queue(frame);
            (connection.is_requested, connection.is_last) = (true, is_over);
            if let Err(error) = link.flush(&self.poller, index as u64) {
                self.lose(index, &error.into())?;
            }
        }
        Ok(())
    }

    fn serve(&mut self, index: usize) -> Result<()> {
        loop {
            let Some(link) = &mut self.connections[index].link else { return Ok(()) };
            link.flush(&self.poller, index as u64)?;
            let version = link.versions.of::<FetchRequest>(12)?;
            if let Some(frame) = link.frame()? {
                let (_, response) = read_response::<FetchRequest>(frame, version)
                    .map_err(|error| anyhow!("cannot decode a response: {error}"))?;
                self.connections[index].is_requested = false;
                self.take_response(index, &response)?;
            } else if !link.receive()? {
                return Ok(());
            }
        }
    }

    fn take_response(&mut self, index: usize, response: &FetchResponse) -> Result<()> {
        let session = &mut self.connections[index].session;
        let lost = [ErrorCode::FetchSessionIdNotFound, ErrorCode::InvalidFetchSessionEpoch];
        if lost.iter().any(|code| code.code() == response.error_code) {
            // The broker has given its place to another one.
            *session = Session::default();
            return Ok(());
        }
        if response.error_code != 0 {
            bail!("fetch failed: {}", name_of(response.error_code));
        }
        *session = match response.session_id {
            0 => Session::default(),
            id if id == session.id => Session { id, epoch: (session.epoch % i32::MAX) + 1 },
            id => Session { id, epoch: 1 },
        };
        let now = sys::mono().0;
        let mut has_records = false;
        for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
            if data.error_code != 0 {
                self.refuse(index, data, now);
                continue;
            }
            has_records |= data.records.as_ref().is_some_and(|records| !records.is_empty());
            self.take_records(index, data, now)?;
        }
        if has_records {
            self.tape.sheet.counts.fetches += 1;
            self.tape.moved(now);
        }
        Ok(())
    }

    /// Reports a partition's error. The partition is fetched again a little later.
    fn refuse(&mut self, index: usize, data: &PartitionData, now: u64) {
        self.shared.leaders.on_error(data.error_code);
        let reason = format!("fetch failed: {}", name_of(data.error_code));
        *self.tape.sheet.errors.entry(reason).or_default() += 1;
        let connection = &mut self.connections[index];
        connection.request_at = now + RETRY_NS;
        // Records that retention took before they were read are lost to this reader.
        if data.error_code == ErrorCode::OffsetOutOfRange.code()
            && data.log_start_offset >= 0
            && let Some(position) = position_of(connection, data.partition_index)
        {
            position.next = position.next.max(data.log_start_offset);
        }
    }

    fn take_records(&mut self, index: usize, data: &PartitionData, now: u64) -> Result<()> {
        let bytes = data.records.as_deref().unwrap_or_default();
        let connection = &mut self.connections[index];
        let (group, is_last) = (connection.group, connection.is_last);
        let Some(position) = position_of(connection, data.partition_index) else {
            bail!("the response includes a partition that was not requested");
        };
        let from = position.next;
        for view in BatchIter::new(bytes) {
            position.next = position.next.max(view.header.next_offset().0);
            if !view.header.is_control() {
                let found = Found { partition: data.partition_index, from, now };
                take_batch(
                    &self.shared,
                    &mut self.readings[group],
                    &mut self.tape,
                    &view,
                    found,
                    group,
                );
            }
        }
        position.is_at_end = is_last && position.next >= data.high_watermark;
        Ok(())
    }

    /// Drops a broken connection and has it opened again.
    fn lose(&mut self, index: usize, error: &anyhow::Error) -> Result<()> {
        let reason = format!("consumer connection lost: {error}");
        *self.tape.sheet.errors.entry(reason).or_default() += 1;
        self.renew(index)
    }

    /// Forgets a connection's session and what it has asked for, with the connection itself.
    fn renew(&mut self, index: usize) -> Result<()> {
        let connection = &mut self.connections[index];
        (connection.is_requested, connection.session) = (false, Session::default());
        let Some(link) = connection.link.take() else { return Ok(()) };
        link.unwatch(&self.poller)?;
        self.dials.dial(&self.shared, (index, connection.broker));
        Ok(())
    }

    /// Takes connections that were made, and gives each partition to that of its leader.
    fn follow_leaders(&mut self) -> Result<()> {
        while let Some((index, link)) = self.dials.take(&self.poller)? {
            self.connections[index].link = Some(link);
        }
        let Some(map) = self.shared.leaders.newer_than(&self.map) else { return Ok(()) };
        let leader = |it: &Position| usize::try_from(it.partition).map_or(0, |at| map.leaders[at]);
        for from in 0..self.connections.len() {
            let Connection { broker, positions, .. } = &mut self.connections[from];
            let moved: Vec<_> = positions.extract_if(.., |it| leader(it) != *broker).collect();
            for position in moved {
                let to = self.connection_beside(from, leader(&position));
                self.renew(from)?;
                self.renew(to)?;
                let positions = &mut self.connections[to].positions;
                let at = positions.partition_point(|it| it.partition < position.partition);
                positions.insert(at, position);
            }
        }
        self.map = map;
        Ok(())
    }

    /// The connection to `broker` of the consumer that has connection number `index`; a new one if there is none.
    fn connection_beside(&mut self, index: usize, broker: usize) -> usize {
        let Connection { group, consumer, request_at, .. } = self.connections[index];
        let is_it =
            |it: &Connection| (it.group, it.consumer, it.broker) == (group, consumer, broker);
        self.connections.iter().position(is_it).unwrap_or_else(|| {
            let index = self.connections.len();
            self.connections.push(Connection {
                group,
                consumer,
                broker,
                request_at,
                ..Connection::default()
            });
            self.dials.dial(&self.shared, (index, broker));
            index
        })
    }
}

fn position_of(connection: &mut Connection, partition: i32) -> Option<&mut Position> {
    // Partitions are in order, and mostly asked for from the first.
    let at = connection.positions.binary_search_by_key(&partition, |one| one.partition).ok()?;
    connection.positions.get_mut(at)
}

/// Where records were found.
#[derive(Clone, Copy)]
struct Found {
    partition: i32,
    /// The offset that was asked for: a batch may begin before it.
    from: i64,
    now: u64,
}

/// Looks at every record of a batch.
fn take_batch(
    shared: &Shared,
    readings: &mut Readings,
    tape: &mut Tape,
    view: &BatchView<'_>,
    Found { partition, from, now }: Found,
    group: usize,
) {
    let open = OpenBatch::open(view, BODY_BYTES_MAX);
    let Some(open) = open.ok().filter(|_| view.is_crc_right()) else {
        for index in 0..view.header.record_count.max(1) {
            readings.take_changed(partition, view.header.base_offset.0 + i64::from(index));
        }
        return;
    };
    let counts = &mut tape.sheet.counts;
    let is_late = shared.plan.is_late(group);
    let mut new = 0;
    for record in open.records() {
        let Ok(record) = record else {
            readings.take_changed(partition, view.header.base_offset.0);
            break;
        };
        if record.offset.0 < from {
            continue;
        }
        let key = record.record.key.unwrap_or_default();
        let value = record.record.value.unwrap_or_default();
        if shared.plan.producers == 0 {
            new += 1;
            counts.received += 1;
            counts.received_bytes += (key.len() + value.len()) as u64;
            continue;
        }
        match Stamp::decode(key, value) {
            Ok(stamp)
                if stamp.run == shared.run && !shared.plan.headers.are(record.record.headers) =>
            {
                readings.take_changed(partition, record.offset.0);
            }
            Ok(stamp) if stamp.run == shared.run => {
                new += u64::from(readings.take(partition, record.offset.0, &stamp));
                counts.received += 1;
                counts.received_bytes += (key.len() + value.len()) as u64;
                if !is_late {
                    let took = now.saturating_sub(stamp.due_ns).max(1);
                    tape.sheet.end_to_end.record(took).expect("a histogram that grows takes all");
                }
            }
            Err(_) if shared.is_own_topic || value.starts_with(&shared.run.to_be_bytes()) => {
                readings.take_changed(partition, record.offset.0);
            }
            Ok(_) | Err(_) => readings.foreign += 1,
        }
    }
    shared.received[group].fetch_add(new, Ordering::Relaxed);
}
