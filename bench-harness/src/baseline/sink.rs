//! The `sink`, `crcsink`, `sink-co`, `syncsink`, `tee` and `echo` baselines.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, Write as _};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context as _, Result, ensure};
use millrace_net::ApiKey;
use millrace_net::header::{RequestHeader, response_frame};
use millrace_net::messages::produce::{
    PartitionProduceResponse, ProduceResponse, TopicProduceResponse,
};
use millrace_net::produce::ProduceRequestView;
use millrace_uring::sys::Poller;
use millrace_wire::Reader;

use super::frames::Inbox;
use super::store::Store;
use super::{Kind, Options};

/// The position of the correlation ID in a request, after the length, the key and the version.
const REQUEST_CORRELATION: Range<usize> = 8..12;
/// The position of the correlation ID in a response, after the length.
const RESPONSE_CORRELATION: Range<usize> = 4..8;
/// The position of a batch's CRC, which covers everything after it.
const BATCH_CRC: Range<usize> = 17..21;
const BATCH_BYTES_MIN: usize = 61;

/// The response to one connection's requests. It is encoded once, and only its correlation ID changes.
#[derive(Debug, Default)]
struct Canned(Vec<u8>);

impl Canned {
    /// Returns the response to the connection's first request, with the correlation ID of `frame`.
    fn response_to(&mut self, frame: &[u8]) -> Result<&[u8]> {
        ensure!(
            frame.len() >= REQUEST_CORRELATION.end,
            "invalid request size: {} bytes",
            frame.len()
        );

        if self.0.is_empty() {
            self.0 = canned_response(&frame[4..])?;
        }
        self.0[RESPONSE_CORRELATION].copy_from_slice(&frame[REQUEST_CORRELATION]);
        Ok(&self.0)
    }
}

struct Peer {
    stream: TcpStream,
    inbox: Inbox,
    canned: Canned,
}

impl Peer {
    fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self { stream, inbox: Inbox::new(), canned: Canned::default() })
    }
}

/// Encodes a successful response to a Produce request.
fn canned_response(request: &[u8]) -> Result<Vec<u8>> {
    let mut reader = Reader::new(request);
    let header = RequestHeader::decode(&mut reader).context("invalid request header")?;
    ensure!(
        header.key == ApiKey::Produce,
        "the sink baseline supports only Produce, not {:?}",
        header.key
    );

    let view = ProduceRequestView::decode(&mut reader, header.version)?;
    let responses = view.topics().map(|topic| TopicProduceResponse {
        name: String::from_utf8_lossy(topic.name).into_owned(),
        topic_id: topic.topic_id,
        partition_responses: topic
            .partitions()
            .map(|partition| PartitionProduceResponse {
                index: partition.index,
                ..PartitionProduceResponse::default()
            })
            .collect(),
    });
    let response = ProduceResponse { responses: responses.collect(), ..ProduceResponse::default() };
    Ok(response_frame(&response, header.version, header.correlation_id))
}

/// Checks the CRC-32C of every batch in a Produce request, as a broker has to.
fn check_batches(frame: &[u8]) -> Result<()> {
    let mut reader = Reader::new(frame);
    // The frame's length is skipped.
    reader.i32()?;
    let header = RequestHeader::decode(&mut reader)?;
    let view = ProduceRequestView::decode(&mut reader, header.version)?;

    for topic in view.topics() {
        for partition in topic.partitions() {
            let batch = &frame[partition.records.context("the request has no records")?];
            ensure!(batch.len() >= BATCH_BYTES_MIN, "invalid batch size: {} bytes", batch.len());
            let stored = u32::from_be_bytes(*batch[BATCH_CRC].first_chunk().context("CRC")?);
            let computed =
                crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &batch[BATCH_CRC.end..]);
            ensure!(
                u64::from(stored) == computed,
                "CRC-32C mismatch: computed {computed:#x}, but the batch has {stored:#x}"
            );
        }
    }
    Ok(())
}

/// Reads once and serves each complete frame separately. Returns `false` at the end of the stream.
fn serve(
    peer: &mut Peer,
    kind: Kind,
    mut append: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<bool> {
    if !peer.inbox.receive(&peer.stream)? {
        return Ok(false);
    }

    while let Some(frame) = peer.inbox.take()? {
        let frame = &peer.inbox.bytes()[frame];
        if kind == Kind::Echo {
            (&peer.stream).write_all(frame)?;
            continue;
        }
        if kind == Kind::Crcsink {
            check_batches(frame)?;
        }
        append(frame)?;
        (&peer.stream).write_all(peer.canned.response_to(frame)?)?;
    }

    peer.inbox.compact();
    Ok(true)
}

/// Runs one thread per connection. They share the file, as connections share a broker's partition.
pub(super) fn run_threads(listener: &TcpListener, options: &Options) -> Result<()> {
    let store = Mutex::new(Store::open(&options.dir, options.files)?);
    std::thread::scope(|scope| {
        loop {
            let (stream, _) = listener.accept()?;
            let store = &store;
            scope.spawn(move || -> Result<()> {
                let mut peer = Peer::new(stream)?;
                let append = |frame: &[u8]| {
                    store.lock().unwrap_or_else(PoisonError::into_inner).append(frame)
                };
                while serve(&mut peer, options.kind, append)? {}
                Ok(())
            });
        }
    })
}

/// The peers of an epoll loop, by the number their events carry.
struct Peers<'a> {
    listener: &'a TcpListener,
    poller: Poller,
    by_number: BTreeMap<u64, Peer>,
    /// The number of the most recently accepted peer.
    last: u64,
}

/// The number of the listener's events.
const LISTENER: u64 = 0;
/// The maximum number of events from one wait.
const EVENTS_MAX: usize = 256;

impl<'a> Peers<'a> {
    fn new(listener: &'a TcpListener) -> io::Result<Self> {
        let poller = Poller::new(EVENTS_MAX)?;
        listener.set_nonblocking(true)?;
        poller.add(listener.as_fd(), LISTENER)?;
        Ok(Self { listener, poller, by_number: BTreeMap::new(), last: LISTENER })
    }

    /// Waits, accepts new connections, and fills `ready` with the peers that are readable.
    fn wait(&mut self, ready: &mut Vec<u64>) -> io::Result<()> {
        ready.clear();
        ready.extend(self.poller.wait(None)?.map(|event| event.data));
        if !ready.contains(&LISTENER) {
            return Ok(());
        }

        ready.retain(|peer| *peer != LISTENER);
        loop {
            match self.listener.accept() {
                Ok((stream, _)) => {
                    stream.set_nonblocking(true)?;
                    self.last += 1;
                    self.poller.add(stream.as_fd(), self.last)?;
                    self.by_number.insert(self.last, Peer::new(stream)?);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Runs on one thread, and serves each frame separately.
pub(super) fn run_epoll(listener: &TcpListener, options: &Options) -> Result<()> {
    let mut store = Store::open(&options.dir, options.files)?;
    let mut peers = Peers::new(listener)?;
    let mut ready = Vec::new();
    let follower = |port: &u16| Peer::new(TcpStream::connect(("127.0.0.1", *port))?);
    let mut followers = options.to.iter().map(follower).collect::<io::Result<Vec<_>>>()?;

    loop {
        peers.wait(&mut ready)?;
        for number in &ready {
            let Some(peer) = peers.by_number.get_mut(number) else { continue };
            // A failed connection is dropped, which the generator reports.
            let is_open =
                serve(peer, options.kind, |frame| forward(&mut followers, &mut store, frame))
                    .unwrap_or(false);
            if !is_open {
                peers.by_number.remove(number);
            }
        }
    }
}

/// Writes a frame while any followers do the same, and waits for their responses.
fn forward(followers: &mut [Peer], store: &mut Store, frame: &[u8]) -> io::Result<()> {
    followers.iter().try_for_each(|follower| (&follower.stream).write_all(frame))?;
    store.append(frame)?;
    for Peer { stream, inbox, .. } in followers {
        while inbox.take()?.is_none() {
            if !inbox.receive(stream)? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        inbox.compact();
    }
    Ok(())
}

/// Runs on one thread, with one write per turn and one send per connection and turn.
pub(super) fn run_coalesced(listener: &TcpListener, options: &Options) -> Result<()> {
    let mut store = Store::open(&options.dir, options.files)?;
    let mut peers = Peers::new(listener)?;
    let mut ready = Vec::new();
    let mut frames: Vec<(u64, Range<usize>)> = Vec::new();
    let mut responses = Vec::new();

    loop {
        peers.wait(&mut ready)?;
        frames.clear();
        for number in &ready {
            let Some(peer) = peers.by_number.get_mut(number) else { continue };
            if !peer.inbox.receive(&peer.stream).unwrap_or(false) {
                peers.by_number.remove(number);
                continue;
            }
            while let Some(frame) = peer.inbox.take()? {
                frames.push((*number, frame));
            }
        }

        let mut parts: Vec<IoSlice<'_>> = Vec::with_capacity(frames.len());
        for (number, frame) in &frames {
            if let Some(peer) = peers.by_number.get(number) {
                parts.push(IoSlice::new(&peer.inbox.bytes()[frame.clone()]));
            }
        }
        store.append_all(&mut parts)?;
        if options.kind == Kind::Syncsink && !frames.is_empty() {
            store.sync()?;
        }

        for of_peer in frames.chunk_by(|(a, _), (b, _)| a == b) {
            let (number, _) = &of_peer[0];
            let Some(peer) = peers.by_number.get_mut(number) else { continue };
            responses.clear();
            for (_, frame) in of_peer {
                let frame = &peer.inbox.bytes()[frame.clone()];
                responses.extend_from_slice(peer.canned.response_to(frame)?);
            }
            if (&peer.stream).write_all(&responses).is_err() {
                peers.by_number.remove(number);
            }
        }

        // Compacting invalidates the ranges in `frames`, so it comes last.
        for number in &ready {
            if let Some(peer) = peers.by_number.get_mut(number) {
                peer.inbox.compact();
            }
        }
    }
}
