//! The `source` baseline, which sends a canned Fetch header and then cached file data with
//! `sendfile`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use millrace_net::ApiKey;
use millrace_net::header::{RequestHeader, response_frame};
use millrace_net::messages::fetch::{
    FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData,
};
use millrace_uring::sys::{self, More, Poller};
use millrace_wire::Reader;

use super::Options;
use super::frames::Inbox;

/// The configuration of a `source` baseline.
#[derive(Clone, Debug)]
pub(crate) struct SourceOptions {
    /// The directory for its file.
    pub dir: std::path::PathBuf,
    /// The record bytes in each `source` response.
    pub fetch_bytes: u32,
}

impl SourceOptions {
    pub(super) fn of(options: &Options) -> Self {
        Self { dir: options.dir.clone(), fetch_bytes: options.fetch_bytes }
    }
}

/// The size of the file that is served, all of which is in the page cache.
const FILE_BYTES: u64 = 256 << 20;
/// The size of each write that creates the file. It determines the size of the page cache's folios,
/// so it resembles a batch.
const CHUNK_BYTES: usize = 64 << 10;
/// Connections start this far apart in the file, as if each read its own partition.
const STRIDE_BYTES: u64 = FILE_BYTES / 4;

/// Creates the file that is served. Writing it leaves it in the page cache.
fn cached_file(dir: &Path) -> io::Result<File> {
    std::fs::create_dir_all(dir)?;
    let path = dir.join("source.log");
    let mut file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    let chunk = vec![0x5a; CHUNK_BYTES];
    for _ in 0..FILE_BYTES / CHUNK_BYTES as u64 {
        file.write_all(&chunk)?;
    }
    Ok(file)
}

/// The bytes before and after the records of a response.
struct Envelope {
    head: Vec<u8>,
    tail: Vec<u8>,
}

/// The position of the correlation ID in a response.
const RESPONSE_CORRELATION: std::ops::Range<usize> = 4..8;
/// The position of the correlation ID in a request.
const REQUEST_CORRELATION: std::ops::Range<usize> = 8..12;

/// Builds the envelope of a response to the Fetch request in `frame`.
fn envelope(frame: &[u8], fetch_bytes: u32) -> Result<Envelope> {
    let mut reader = Reader::new(&frame[4..]);
    let header = RequestHeader::decode(&mut reader).context("invalid request header")?;
    ensure!(
        header.key == ApiKey::Fetch,
        "the source baseline supports only Fetch, not {:?}",
        header.key
    );

    let request = FetchRequest::decode(&mut reader, header.version)?;
    let topic = request.topics.first().context("the fetch request has no topic")?;
    let partition = topic.partitions.first().context("the fetch request has no partition")?;

    // The marker byte shows where the records end in the encoded response.
    let records = Bytes::from(vec![0xa5; fetch_bytes as usize]);
    let data = PartitionData {
        partition_index: partition.partition,
        high_watermark: i64::MAX,
        records: Some(records),
        ..PartitionData::default()
    };
    let response = FetchResponse {
        responses: vec![FetchableTopicResponse {
            topic: topic.topic.clone(),
            topic_id: topic.topic_id,
            partitions: vec![data],
        }],
        ..FetchResponse::default()
    };

    let whole = response_frame(&response, header.version, 0);
    let end = whole.iter().rposition(|byte| *byte == 0xa5).context("records")? + 1;
    let head = whole[..end - fetch_bytes as usize].to_vec();
    Ok(Envelope { head, tail: whole[end..].to_vec() })
}

/// One connection, with its requests and the unsent part of its response.
struct Feed {
    stream: TcpStream,
    inbox: Inbox,
    envelope: Option<Envelope>,
    /// The file position of the next response.
    next: u64,
    /// The file position and the remaining bytes of the response in flight.
    in_flight: Option<(u64, usize)>,
}

/// How much of a response was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    All,
    /// The socket is full.
    Part,
}

impl Feed {
    fn new(stream: TcpStream, number: u64) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let next = number * STRIDE_BYTES % FILE_BYTES;
        Ok(Self { stream, inbox: Inbox::new(), envelope: None, next, in_flight: None })
    }

    /// Starts the response to the next complete request, and returns whether there was one.
    fn begin(&mut self, fetch_bytes: u32) -> Result<bool> {
        let Some(frame) = self.inbox.take()? else {
            self.inbox.compact();
            return Ok(false);
        };

        let frame = &self.inbox.bytes()[frame];
        let envelope = match &mut self.envelope {
            Some(existing) => existing,
            none => none.insert(envelope(frame, fetch_bytes)?),
        };
        envelope.head[RESPONSE_CORRELATION].copy_from_slice(&frame[REQUEST_CORRELATION]);

        let head = [IoSlice::new(&envelope.head)];
        let sent = sys::send_vectored(self.stream.as_fd(), &head, More::Follows)?;
        ensure!(sent == envelope.head.len(), "only {sent} bytes of the response header were sent");

        // The records are the next range of the file, which is read in a cycle.
        if self.next + u64::from(fetch_bytes) > FILE_BYTES {
            self.next = 0;
        }
        self.in_flight = Some((self.next, fetch_bytes as usize));
        self.next += u64::from(fetch_bytes);
        Ok(true)
    }

    /// Continues the response until it is complete or a non-blocking socket is full.
    fn send(&mut self, file: &File) -> Result<Sent> {
        let Some((mut position, mut left)) = self.in_flight else { return Ok(Sent::All) };
        while left > 0 {
            match sys::sendfile(self.stream.as_fd(), file.as_fd(), position, left) {
                Ok(count) => {
                    ensure!(count > 0, "the file ends at {position}");
                    position += count as u64;
                    left -= count;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.in_flight = Some((position, left));
                    return Ok(Sent::Part);
                }
                Err(error) => return Err(error.into()),
            }
        }

        self.in_flight = None;
        let tail = self.envelope.as_ref().map_or(&[][..], |envelope| &envelope.tail);
        (&self.stream).write_all(tail)?;
        Ok(Sent::All)
    }
}

/// Runs one thread per connection, with blocking sends.
pub(super) fn run_threads(listener: &TcpListener, options: &SourceOptions) -> Result<()> {
    let file = cached_file(&options.dir)?;
    std::thread::scope(|scope| {
        for number in 0.. {
            let (stream, _) = listener.accept()?;
            let file = &file;
            let bytes = options.fetch_bytes;
            scope.spawn(move || -> Result<()> {
                let mut feed = Feed::new(stream, number)?;
                while feed.inbox.receive(&feed.stream)? {
                    while feed.begin(bytes)? {
                        feed.send(file)?;
                    }
                }
                Ok(())
            });
        }
        Ok(())
    })
}

/// Runs on one thread, with epoll and non-blocking sends.
pub(super) fn run_epoll(listener: &TcpListener, options: &SourceOptions) -> Result<()> {
    let file = cached_file(&options.dir)?;
    let mut poller = Poller::new(256)?;
    listener.set_nonblocking(true)?;
    poller.add(listener.as_fd(), 0)?;

    let mut feeds: BTreeMap<u64, Feed> = BTreeMap::new();
    let mut ready = Vec::new();
    let mut last_number = 0;
    loop {
        ready.clear();
        ready.extend(poller.wait(None)?);
        for event in &ready {
            // Number 0 is the listener.
            if event.data == 0 {
                if let Ok((stream, _)) = listener.accept() {
                    stream.set_nonblocking(true)?;
                    last_number += 1;
                    poller.add(stream.as_fd(), last_number)?;
                    feeds.insert(last_number, Feed::new(stream, last_number)?);
                }
                continue;
            }

            let Some(feed) = feeds.get_mut(&event.data) else { continue };
            // A failed connection is dropped, which the generator reports.
            if !on_event(feed, &file, options.fetch_bytes, &poller, event.data).unwrap_or(false) {
                feeds.remove(&event.data);
            }
        }
    }
}

/// Serves one connection until it would block. Returns `false` at the end of the stream.
fn on_event(
    feed: &mut Feed,
    file: &File,
    fetch_bytes: u32,
    poller: &Poller,
    number: u64,
) -> Result<bool> {
    let was_blocked = feed.in_flight.is_some();
    if !was_blocked && !feed.inbox.receive(&feed.stream)? {
        return Ok(false);
    }

    let mut sent = feed.send(file)?;
    while sent == Sent::All && feed.begin(fetch_bytes)? {
        sent = feed.send(file)?;
    }

    // The poller reports writability only while a response is incomplete.
    let is_blocked = sent == Sent::Part;
    if is_blocked != was_blocked {
        poller.remove(feed.stream.as_fd())?;
        if is_blocked {
            poller.add_both(feed.stream.as_fd(), number)?;
        } else {
            poller.add(feed.stream.as_fd(), number)?;
        }
    }
    Ok(true)
}
