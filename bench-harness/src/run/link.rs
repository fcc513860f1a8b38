//! A non-blocking connection that sends and receives frames during a run.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use anyhow::Result;
use millrace_uring::sys::{self, More, Poller};

use super::broker::{Broker, Versions};
use super::shared::Shared;
use crate::security::{Security, Stream};

/// See the file's head.
#[derive(Debug)]
pub(super) struct Link {
    stream: Stream,
    /// What the broker serves.
    pub(super) versions: Versions,
    /// What is to be sent, and how much of the first piece has been.
    out: VecDeque<Vec<u8>>,
    sent: usize,
    /// Received bytes lie from `start` to `filled`; behind that is room.
    input: Vec<u8>,
    start: usize,
    filled: usize,
    /// Whether the poller watches for room to send, too.
    watches_room: bool,
}

/// Connections that are made while the load goes on, each by a thread of its own.
#[derive(Debug)]
pub(super) struct Dials {
    made: Sender<(usize, Link)>,
    to_take: Receiver<(usize, Link)>,
}

/// How long between two attempts to connect.
const REDIAL: Duration = Duration::from_millis(100);
/// Pieces that go in one call.
const PIECES_MAX: usize = 64;
/// Room for what is received, bytes, as long as no frame needs more.
const INPUT_BYTES: usize = 64 << 10;
/// The longest frame that is taken, bytes.
const FRAME_BYTES_MAX: usize = 512 << 20;

impl Link {
    /// Connects, blocking.
    pub(super) fn open(address: &str, security: &Security) -> Result<Self> {
        let (stream, versions) = Broker::connect(address, security)?.into_parts();
        stream.socket().set_nonblocking(true)?;
        Ok(Self {
            stream,
            versions,
            out: VecDeque::new(),
            sent: 0,
            input: vec![0; INPUT_BYTES],
            start: 0,
            filled: 0,
            watches_room: false,
        })
    }

    /// Watches the connection, which `data` names.
    pub(super) fn watch(&self, poller: &Poller, data: u64) -> io::Result<()> {
        poller.add(self.socket().as_fd(), data)
    }

    /// Stops watching it.
    pub(super) fn unwatch(&self, poller: &Poller) -> io::Result<()> {
        poller.remove(self.socket().as_fd())
    }

    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    /// Whether the socket has taken all there was to send.
    pub(super) fn is_idle(&self) -> bool {
        self.out.is_empty()
    }

    /// Adds bytes to what is to be sent.
    pub(super) fn queue(&mut self, bytes: Vec<u8>) {
        self.out.push_back(bytes);
    }

    /// Sends what the socket takes, and has the poller watch for room if something is left.
    pub(super) fn flush(&mut self, poller: &Poller, data: u64) -> io::Result<()> {
        let all_went = self.send()?;
        if all_went == self.watches_room {
            self.watches_room = !all_went;
            poller.remove(self.socket().as_fd())?;
            if all_went {
                poller.add(self.socket().as_fd(), data)?;
            } else {
                poller.add_both(self.socket().as_fd(), data)?;
            }
        }
        Ok(())
    }

    fn send(&mut self) -> io::Result<bool> {
        while !self.out.is_empty() {
            let sent = match &mut self.stream {
                Stream::Plain(stream) => {
                    let pieces = self.out.iter().take(PIECES_MAX).enumerate();
                    let pieces = pieces.map(|(index, piece)| {
                        IoSlice::new(if index == 0 { &piece[self.sent..] } else { piece })
                    });
                    let pieces: Vec<IoSlice<'_>> = pieces.collect();
                    sys::send_vectored(stream.as_fd(), &pieces, More::Last)
                }
                Stream::Tls(stream) => stream.write(&self.out[0][self.sent..]),
            };
            match sent {
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
            while self.out.front().is_some_and(|piece| piece.len() <= self.sent) {
                self.sent -= self.out.pop_front().map_or(0, |piece| piece.len());
            }
        }
        match self.stream.flush() {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Receives once. `false` if there is nothing right now.
    pub(super) fn receive(&mut self) -> io::Result<bool> {
        if self.start == self.filled {
            (self.start, self.filled) = (0, 0);
        }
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

    /// Bytes of the frame at the front, its length included, once that is known.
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

    /// The next whole frame, without its length.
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

impl Dials {
    pub(super) fn new() -> Self {
        let (made, to_take) = channel();
        Self { made, to_take }
    }

    /// Connects to broker number `broker`, for connection number `index`, until it works or the run is over.
    pub(super) fn dial(&self, shared: &Arc<Shared>, (index, broker): (usize, usize)) {
        let (shared, made) = (Arc::clone(shared), self.made.clone());
        let address = shared.leaders.map().brokers[broker].clone();
        std::thread::spawn(move || {
            while !shared.stop.load(Ordering::Relaxed) {
                if let Ok(link) = Link::open(&address, &shared.security) {
                    // The run may be over.
                    let _sent = made.send((index, link));
                    return;
                }
                shared.leaders.on_unreachable(broker);
                std::thread::sleep(REDIAL);
            }
        });
    }

    /// A connection that has been made, with its number, under which `poller` watches it from now on.
    pub(super) fn take(&self, poller: &Poller) -> io::Result<Option<(usize, Link)>> {
        let Ok((index, link)) = self.to_take.try_recv() else { return Ok(None) };
        link.watch(poller, index as u64)?;
        Ok(Some((index, link)))
    }
}
