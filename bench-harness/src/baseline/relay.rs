//! The `relay` baseline, which receives, writes, wakes and sends at the pace of its clients.
//!
//! It sleeps in `epoll_wait` between requests. Each iteration makes one read per ready connection,
//! one write per changed partition and one send per connection with responses. It validates
//! nothing, holds one topic at a time, and supports only the load generator's own clients.

mod admin;
mod fetch;
mod partition;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use millrace_net::ApiKey;
use millrace_net::header::{RequestHeader, begin_response, finish_frame};
use millrace_net::produce::ProduceRequestView;
use millrace_uring::sys::{self, Poller};
use millrace_wire::Reader;

use super::frames::Inbox;
use fetch::Session;
use partition::Topic;

/// The poller's number for the listener.
const LISTENER: u64 = 0;
/// The longest sleep, which bounds how late a fetch times out.
const SLEEP_NS_MAX: u64 = 50_000_000;

struct Connection {
    /// The socket blocks. It is read only when it is readable, and the generator always reads.
    stream: TcpStream,
    inbox: Inbox,
    responses: Vec<u8>,
}

struct Relay {
    address: SocketAddr,
    topic: Topic,
    /// The fetch session of each consumer connection.
    sessions: BTreeMap<u64, Session>,
}

/// Serves until the process is killed.
pub(super) fn run(listener: &TcpListener, dir: &Path) -> Result<()> {
    let mut poller = Poller::new(256)?;
    poller.add(listener.as_fd(), LISTENER)?;

    let address = listener.local_addr()?;
    let topic = Topic::new(dir)?;
    let mut relay = Relay { address, topic, sessions: BTreeMap::new() };
    let mut connections = BTreeMap::new();
    let mut last_number = LISTENER;
    let mut ready = Vec::new();
    let mut closed = Vec::new();

    loop {
        // The wait is bounded while there are sessions, because a parked fetch can time out.
        let timeout = (!relay.sessions.is_empty()).then_some(SLEEP_NS_MAX);
        ready.extend(poller.wait(timeout)?.map(|event| event.data));
        let now = sys::mono().0;

        for &number in &ready {
            if let Some(connection) = connections.get_mut(&number) {
                if !relay.receive(number, connection, now).unwrap_or(false) {
                    closed.push(number);
                }
            } else if number == LISTENER {
                let (stream, _) = listener.accept()?;
                stream.set_nodelay(true)?;
                last_number += 1;
                poller.add(stream.as_fd(), last_number)?;
                let inbox = Inbox::new();
                let responses = Vec::new();
                connections.insert(last_number, Connection { stream, inbox, responses });
            }
        }

        // The batches are written before they are acknowledged or sent to consumers.
        relay
            .topic
            .write(|index| relay.sessions.values_mut().for_each(|session| session.wake(index)))?;
        for number in ready.drain(..) {
            if let Some(Connection { stream, responses, .. }) = connections.get_mut(&number) {
                if stream.write_all(responses).is_err() {
                    closed.push(number);
                }
                responses.clear();
            }
        }

        for (number, session) in
            relay.sessions.iter_mut().filter(|(_, session)| session.is_due(now))
        {
            if session.respond(&relay.topic, &connections[number].stream).is_err() {
                closed.push(*number);
            }
        }

        for number in closed.drain(..) {
            connections.remove(&number);
            relay.sessions.remove(&number);
        }
    }
}

impl Relay {
    /// Reads once and handles the complete requests. Returns `false` at the end of the stream.
    fn receive(&mut self, number: u64, connection: &mut Connection, now: u64) -> Result<bool> {
        let Connection { stream, inbox, responses } = connection;
        let is_open = inbox.receive(stream)?;
        while let Some(range) = inbox.take()? {
            let frame = &inbox.bytes()[range][4..];
            let mut reader = Reader::new(frame);
            let header = RequestHeader::decode(&mut reader)?;
            if header.key == ApiKey::Produce {
                responses.extend(self.produce(&header, reader, frame)?);
            } else if header.key == ApiKey::Fetch {
                let session = self.sessions.entry(number).or_default();
                session.request(&header, reader, &self.topic, now)?;
            } else {
                responses.extend(admin::respond(&header, reader, &mut self.topic, self.address)?);
            }
        }

        inbox.compact();
        Ok(is_open)
    }

    /// Appends the batches and returns a version 3 response, which is empty for `acks=0`.
    fn produce(
        &mut self,
        header: &RequestHeader<'_>,
        mut reader: Reader<'_>,
        frame: &[u8],
    ) -> Result<Vec<u8>> {
        let request = ProduceRequestView::decode(&mut reader, header.version)?;

        let mut out = begin_response(header.key, header.version, header.correlation_id);
        out.array_count(Some(request.topic_count));
        for topic in request.topics() {
            out.nullable_string(Some(&self.topic.name));
            out.array_count(Some(topic.partition_count));
            for partition in topic.partitions() {
                let batch = &frame[partition.records.context("the request has no records")?];
                out.i32(partition.index);
                out.i16(0); // error_code
                out.i64(self.topic.append(partition.index, batch)?);
                out.i64(-1); // log_append_time_ms
            }
        }

        out.i32(0); // throttle_time_ms
        Ok(if request.acks == 0 { Vec::new() } else { finish_frame(out) })
    }
}
