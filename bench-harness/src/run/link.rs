//! A non-blocking connection that sends and receives frames during a run.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use anyhow::{Result, anyhow};
use millrace_client::{Security, Stream, Versions};
use millrace_uring::sys::{self, More, Poller};

use super::broker::Broker;
use super::shared::Shared;

/// A connection with its send queue and receive buffer.
#[derive(Debug)]
pub(super) struct Link {
    stream: Stream,
    /// The request versions that the broker supports.
    pub(super) versions: Versions,
    /// The pieces that wait to be sent.
    output: VecDeque<Vec<u8>>,
    /// The number of bytes of the first piece that have been sent.
    sent: usize,
    /// The receive buffer. Its unconsumed bytes are `start..filled`.
    input: Vec<u8>,
    start: usize,
    filled: usize,
    /// Whether the poller also reports when the socket is writable.
    watches_writable: bool,
}

/// Opens connections during the load, each on its own thread.
#[derive(Debug)]
pub(super) struct Dialer {
    sender: Sender<(usize, Link)>,
    receiver: Receiver<(usize, Link)>,
}

/// The time between two attempts to connect.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// The most connections that are opened at once. Kafka's listen backlog is 50.
const OPENING_MAX: usize = 32;
/// The maximum number of pieces in one system call.
const PIECES_MAX: usize = 64;
/// The size of the receive buffer, unless a frame needs more.
const INPUT_BYTES: usize = 64 << 10;
/// The maximum size of a response.
const FRAME_BYTES_MAX: usize = 512 << 20;

impl Link {
    /// Connects, and blocks until the connection is authenticated.
    pub(super) fn open(address: &str, security: &Security) -> Result<Self> {
        let (stream, versions) = Broker::connect(address, security)?.into_parts();
        stream.socket().set_nonblocking(true)?;
        Ok(Self {
            stream,
            versions,
            output: VecDeque::new(),
            sent: 0,
            input: vec![0; INPUT_BYTES],
            start: 0,
            filled: 0,
            watches_writable: false,
        })
    }

    /// Opens `count` connections. Several threads share a large number, so that handshakes overlap.
    pub(super) fn open_many(address: &str, security: &Security, count: usize) -> Result<Vec<Self>> {
        let threads = (count / 64).clamp(1, OPENING_MAX);
        std::thread::scope(|scope| -> Result<Vec<Self>> {
            let mut openers = Vec::new();
            for thread in 0..threads {
                openers.push(scope.spawn(move || -> Result<Vec<Self>> {
                    (thread..count)
                        .step_by(threads)
                        .map(|_| Self::open(address, security))
                        .collect()
                }));
            }

            let mut links = Vec::new();
            for opener in openers {
                links.extend(opener.join().map_err(|_| anyhow!("a connecting thread panicked"))??);
            }
            Ok(links)
        })
    }

    /// Registers the connection with the poller.
    pub(super) fn watch(&self, poller: &Poller, token: u64) -> io::Result<()> {
        poller.add(self.socket().as_fd(), token)
    }

    /// Removes the connection from the poller.
    pub(super) fn unwatch(&self, poller: &Poller) -> io::Result<()> {
        poller.remove(self.socket().as_fd())
    }

    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    /// Returns whether the send queue is empty.
    pub(super) fn is_idle(&self) -> bool {
        self.output.is_empty()
    }

    /// Adds bytes to the send queue.
    pub(super) fn queue(&mut self, bytes: Vec<u8>) {
        self.output.push_back(bytes);
    }

    /// Sends as much as the socket accepts. The poller reports writability while anything is left.
    pub(super) fn flush(&mut self, poller: &Poller, token: u64) -> io::Result<()> {
        let is_drained = self.send()?;
        let needs_writable = !is_drained;
        if needs_writable != self.watches_writable {
            self.watches_writable = needs_writable;
            poller.remove(self.socket().as_fd())?;
            if is_drained {
                poller.add(self.socket().as_fd(), token)?;
            } else {
                poller.add_both(self.socket().as_fd(), token)?;
            }
        }
        Ok(())
    }

    /// Returns whether the whole queue was sent.
    fn send(&mut self) -> io::Result<bool> {
        while !self.output.is_empty() {
            let sent = match &mut self.stream {
                Stream::Plain(stream) => {
                    let pieces = self.output.iter().take(PIECES_MAX).enumerate();
                    let pieces = pieces.map(|(index, piece)| {
                        IoSlice::new(if index == 0 { &piece[self.sent..] } else { piece })
                    });
                    let pieces: Vec<IoSlice<'_>> = pieces.collect();
                    sys::send_vectored(stream.as_fd(), &pieces, More::Last)
                }
                Stream::Tls(stream) => stream.write(&self.output[0][self.sent..]),
            };
            match sent {
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }

            while self.output.front().is_some_and(|piece| piece.len() <= self.sent) {
                self.sent -= self.output.pop_front().map_or(0, |piece| piece.len());
            }
        }

        // TLS may still hold bytes that the socket has not accepted.
        match self.stream.flush() {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reads from the socket once, and returns whether there was any data.
    pub(super) fn receive(&mut self) -> io::Result<bool> {
        if self.start == self.filled {
            self.start = 0;
            self.filled = 0;
        }

        // The buffer must have room for the whole next frame.
        let wanted = self.frame_bytes()?.unwrap_or(0).max(INPUT_BYTES);
        if self.input.len() - self.start < wanted {
            self.input.copy_within(self.start..self.filled, 0);
            self.filled -= self.start;
            self.start = 0;
            if self.input.len() < wanted {
                self.input.resize(wanted, 0);
            }
        }

        match self.stream.read(&mut self.input[self.filled..]) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                self.filled += count;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the size of the next frame, including its length prefix, once that has arrived.
    fn frame_bytes(&self) -> io::Result<Option<usize>> {
        let Some(length) = self.input[self.start..self.filled].first_chunk() else {
            return Ok(None);
        };

        let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
        if length > FRAME_BYTES_MAX {
            return Err(io::Error::other(format!("invalid response size: {length} bytes")));
        }
        Ok(Some(length + 4))
    }

    /// Returns the next complete frame, without its length prefix.
    pub(super) fn frame(&mut self) -> io::Result<Option<&[u8]>> {
        let Some(bytes) = self.frame_bytes()? else { return Ok(None) };
        if self.filled - self.start < bytes {
            return Ok(None);
        }

        let frame = self.start + 4..self.start + bytes;
        self.start += bytes;
        Ok(Some(&self.input[frame]))
    }
}

impl Dialer {
    pub(super) fn new() -> Self {
        let (sender, receiver) = channel();
        Self { sender, receiver }
    }

    /// Opens connection number `index` to a broker, and retries until the run is over.
    pub(super) fn dial(&self, shared: &Arc<Shared>, index: usize, broker: usize) {
        let shared = Arc::clone(shared);
        let sender = self.sender.clone();
        let address = shared.leaders.map().brokers[broker].clone();
        std::thread::spawn(move || {
            while !shared.stop.load(Ordering::Relaxed) {
                if let Ok(link) = Link::open(&address, &shared.security) {
                    // The run may be over.
                    let _sent = sender.send((index, link));
                    return;
                }
                shared.leaders.on_unreachable(broker);
                std::thread::sleep(RECONNECT_INTERVAL);
            }
        });
    }

    /// Returns a newly opened connection and its number, which is also its token in `poller`.
    pub(super) fn take(&self, poller: &Poller) -> io::Result<Option<(usize, Link)>> {
        let Ok((index, link)) = self.receiver.try_recv() else { return Ok(None) };
        link.watch(poller, index as u64)?;
        Ok(Some((index, link)))
    }
}
