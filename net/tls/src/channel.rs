//! One secured connection: a driver to what is above it, a user of the driver below it.
//!
//! Whoever owns the connection gives it the operations that it has for the socket ([`Channel::request`]) and the
//! completions of those that come of it, and takes what happens to the plain bytes ([`Channel::next`]): the
//! same as a driver would tell of a plain socket. So what cuts frames and orders replies knows nothing of TLS.
//!
//! ```text
//!  Received ─▶ incoming ─▶ (handshake: beside the shard, Op::ComputeAside) ─▶ plain ─▶ Event::Received, Filled
//!  Op::Send ─▶ outgoing ─▶ window (ranges of files are read) ─▶ records ─▶ Op::Send ─▶ Event::Sent
//! ```
//!
//! The records of a large frame are received into the frame's own buffer (`Op::ReceiveInto`), a piece at a time, and
//! decrypted where they lie: there are more of them to come than the frame lacks bytes, so nobody is woken for each.
//!
//! Where the kernel has TLS, it gets the key with the first large range of a file, and from then on all that is to
//! be sent as it is (`records/kernel.rs`).
//!
//! Invariants: one send is under way at a time; of what is to be sent at most [`WINDOW_BYTES`] lie here
//! decrypted or encrypted, whatever the length of the answer; of what arrives at most a piece of the driver's
//! and a record, and during the handshake [`ARRIVED_BYTES_MAX`] more.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_io::slab::{Key, Slab};
use millrace_io::{BufferPool, Chunk, Computed, IoError, Op, PooledBuffer, SocketId, Token, Work};

use crate::records::Records;
use crate::session::{Failure, Phase, Session};

/// So much of an answer is read, encrypted and sent at a time. Small enough to stay in a processor's cache
/// from the one to the other.
const WINDOW_BYTES: usize = 128 * 1024;
/// So much of a large frame is received and decrypted at a time; it stays in a processor's cache, too.
const PIECE_BYTES: usize = 256 * 1024;
/// A record's plain bytes.
const RECORD_BYTES: usize = 16 * 1024;
/// Of a client that goes on sending while its handshake is worked on, so much is taken.
const ARRIVED_BYTES_MAX: usize = 64 * 1024;
/// Operations of one shard's connections that can be under way: each has a few at most.
const OPERATIONS_MAX: u32 = 1 << 24;

/// What happens to the plain side of the connection.
#[derive(Debug)]
pub enum Event {
    /// The handshake is over; [`Channel::session`] tells with whom.
    Opened,
    /// As [`millrace_io::Completion::Received`].
    Received(Bytes),
    /// As [`millrace_io::Completion::Filled`].
    Filled(PooledBuffer),
    /// As [`millrace_io::Completion::Sent`].
    Sent,
    /// The peer has said that it sends no more.
    Closed,
    /// The connection cannot go on; the peer has been told. It is to be closed.
    Failed(Failure),
}

/// Names of operations, by which their completions find the connection again. One for each shard.
#[derive(Debug)]
pub struct Names {
    owner: u32,
    in_flight: Slab<(SocketId, Part)>,
}

/// What an operation is for.
#[derive(Clone, Copy, Debug)]
enum Part {
    Handshake,
    /// The range of a file at this place of the window.
    File(usize),
}

/// An operation of a connection has ended.
#[derive(Clone, Copy, Debug)]
pub struct Ended {
    /// Of which.
    pub socket: SocketId,
    part: Part,
}

impl Names {
    /// Names whose tokens all have this owner.
    pub const fn new(owner: u32) -> Self {
        Self { owner, in_flight: Slab::new(OPERATIONS_MAX) }
    }

    fn name(&mut self, socket: SocketId, part: Part) -> Token {
        let Key { slot, .. } = self.in_flight.insert((socket, part));
        Token { owner: self.owner, seq: slot }
    }

    /// Whose operation has ended. The connection may be gone.
    pub fn ended(&mut self, token: Token) -> Option<Ended> {
        let key = self.in_flight.key_at(token.seq)?;
        self.in_flight.remove(key).map(|(socket, part)| Ended { socket, part })
    }
}

/// How the connection above wants its bytes.
#[derive(Debug)]
enum Receiving {
    /// Not now.
    Stopped,
    /// As they come.
    Pooled,
    /// In this buffer, until it has `full` bytes, and no more than `full_max`.
    Into { buffer: PooledBuffer, full: usize, full_max: usize },
    /// The same, while the driver has the buffer and puts records behind its `plain` bytes.
    Lent { plain: usize, full: usize, full_max: usize },
}

/// A part of what is about to be encrypted.
#[derive(Debug)]
enum Ready {
    Bytes(Bytes),
    /// It is being read, so many bytes.
    Reading(usize),
}

/// What the handshake's thread is given and gives back.
struct Flight {
    session: Session,
    incoming: PooledBuffer,
    plain: PooledBuffer,
    records: Vec<u8>,
    result: Result<Phase, Failure>,
}

/// One connection's TLS between a driver and its user.
#[derive(Debug)]
pub struct Channel {
    socket: SocketId,
    /// None while the handshake is worked on elsewhere.
    session: Option<Session>,
    /// Records of the peer that are not taken yet.
    incoming: Option<PooledBuffer>,
    /// There are new ones since they were last looked at.
    has_arrived: bool,
    /// Plain bytes that the connection above has not asked for yet.
    rest: Option<PooledBuffer>,
    receiving: Receiving,
    /// The driver delivers.
    is_armed: bool,
    /// What the connection above wants sent, in order, and whether it waits to hear that it was.
    outgoing: VecDeque<Chunk>,
    is_requested: bool,
    window: Vec<Ready>,
    /// Records to send; `is_sending` while others are with the driver.
    records: Option<PooledBuffer>,
    is_sending: bool,
    /// The shortest range of a file for which sending goes over to the kernel, bytes.
    offload_bytes: Option<u32>,
    is_opened: bool,
    /// The peer's last record has come.
    is_closed: bool,
    failure: Option<Failure>,
}

impl Channel {
    /// The channel of a connection of which nothing was received yet.
    pub const fn new(socket: SocketId, session: Session) -> Self {
        Self {
            socket,
            session: Some(session),
            incoming: None,
            has_arrived: false,
            rest: None,
            receiving: Receiving::Stopped,
            is_armed: false,
            outgoing: VecDeque::new(),
            is_requested: false,
            window: Vec::new(),
            records: None,
            is_sending: false,
            offload_bytes: None,
            is_opened: false,
            is_closed: false,
            failure: None,
        }
    }

    /// The same, which has the kernel encrypt from the first range of a file on that has so many bytes.
    #[must_use]
    pub const fn offloading(mut self, bytes: Option<u32>) -> Self {
        self.offload_bytes = bytes;
        self
    }

    /// The channel to a server: this side speaks first, when [`Self::next`] is called.
    pub fn dialing(socket: SocketId, session: Session, pool: &BufferPool) -> Self {
        let mut channel = Self::new(socket, session);
        channel.incoming = Some(pool.take(0));
        channel.has_arrived = true;
        channel
    }

    /// What is to be sent before the socket is closed, so that the peer can tell the end from a cut; none where
    /// it would not get it.
    pub fn part(mut self) -> Option<Vec<Chunk>> {
        if self.is_sending || self.failure.is_some() || !self.is_opened {
            return None;
        }
        let mut records = self.records.take().map(|records| records.to_vec()).unwrap_or_default();
        self.session.as_mut()?.part(&mut records).ok()?;
        Some([vec![Chunk::Bytes(records.into())], self.take_offloaded()].concat())
    }

    /// The session, once the handshake is over.
    pub fn session(&self) -> Option<&Session> {
        self.session.as_ref().filter(|session| session.phase() != Phase::Opening)
    }

    /// True until the handshake is over.
    pub const fn is_opening(&self) -> bool {
        !self.is_opened
    }

    /// Takes an operation that the connection above has for its socket. Those that are not about bytes are
    /// none of its business. [`Self::next`] does what comes of it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "what is not about bytes goes on as it is")]
    pub fn request<M>(&mut self, op: Op<M>, ops: &mut Vec<Op<M>>) {
        let is_lent = matches!(self.receiving, Receiving::Lent { .. });
        match op {
            // As with the driver, a bulk receive ends by being filled or with the connection.
            Op::Receive { .. } | Op::ReceiveStop { .. } if is_lent => {}
            Op::Receive { .. } => self.receiving = Receiving::Pooled,
            Op::ReceiveStop { .. } => self.receiving = Receiving::Stopped,
            Op::ReceiveInto { buffer, bytes_min, bytes_max, .. } => {
                let (full, full_max) = (buffer.len() + bytes_min, buffer.len() + bytes_max);
                self.receiving = Receiving::Into { buffer, full, full_max };
            }
            Op::Send { chunks, .. } => {
                assert!(!self.is_requested, "one send at a time");
                self.outgoing.extend(chunks);
                self.is_requested = true;
            }
            other => ops.push(other),
        }
    }

    /// Bytes of the peer arrived.
    pub fn on_received(&mut self, data: &[u8], pool: &BufferPool) {
        let incoming = self.incoming.get_or_insert_with(|| pool.take(data.len()));
        append(incoming, data, pool);
        self.has_arrived = true;
    }

    /// The driver has filled the buffer that it was lent.
    pub fn on_filled(&mut self, mut buffer: PooledBuffer, pool: &BufferPool) {
        let (Receiving::Lent { plain, full, full_max }, Some(session)) =
            (&self.receiving, &mut self.session)
        else {
            unreachable!("a buffer is filled that nobody gave")
        };
        let (bytes, mut records) = (buffer.as_mut_vec(), Vec::new());
        let (gap, result) = session.take_in_place(&mut bytes[*plain..], &mut records);
        let begun = &bytes[plain + gap.end..];
        if !begun.is_empty() {
            append(self.incoming.insert(pool.take(begun.len())), begun, pool);
        }
        bytes.truncate(plain + gap.start);
        self.receiving = Receiving::Into { buffer, full: *full, full_max: *full_max };
        self.after_taking(&records, result, pool);
    }

    /// The driver has sent what it was given.
    pub fn on_sent(&mut self) {
        assert!(self.is_sending, "a send ends that never began");
        self.is_sending = false;
    }

    /// A range of a file was read.
    pub fn on_read(&mut self, ended: Ended, result: Result<Bytes, IoError>) {
        let Part::File(place) = ended.part else { return };
        let Some(ready) = self.window.get_mut(place) else { return };
        match (&*ready, result) {
            (Ready::Reading(length), Ok(bytes)) if bytes.len() == *length => {
                *ready = Ready::Bytes(bytes);
            }
            // The length was promised already.
            _ => self.fail("a range of a log could not be read"),
        }
    }

    /// The handshake's next step was worked out.
    pub fn on_computed(&mut self, result: Result<Computed, IoError>, pool: &BufferPool) {
        let Some(flight) = result.ok().and_then(Computed::take::<Flight>) else {
            return self.fail("the handshake could not be worked on");
        };
        let Flight { session, incoming, plain, records, result } = flight;
        self.session = Some(session);
        // What came meanwhile follows what was left.
        let later = self.incoming.take();
        if !incoming.is_empty() || later.is_some() {
            let mut incoming = incoming;
            if let Some(later) = later {
                append(&mut incoming, &later, pool);
            }
            self.incoming = Some(incoming);
        }
        if !plain.is_empty() {
            self.rest = Some(plain);
        }
        self.after_taking(&records, result, pool);
    }

    fn after_taking(&mut self, records: &[u8], result: Result<Phase, Failure>, pool: &BufferPool) {
        self.add_records(records, pool);
        match result {
            Ok(phase) => self.is_closed |= phase == Phase::Closed,
            Err(failure) => self.failure = Some(failure),
        }
    }

    fn fail(&mut self, why: &str) {
        self.failure.get_or_insert_with(|| Failure(rustls::Error::General(why.to_owned())));
    }

    fn add_records(&mut self, records: &[u8], pool: &BufferPool) {
        if !records.is_empty() {
            append(self.records.get_or_insert_with(|| pool.take(records.len())), records, pool);
        }
    }

    /// What happened above, one after the other; its operations for the driver go to `ops`. To be called until
    /// there is nothing, after anything that was told to the channel; what an event makes the connection ask
    /// for is to be asked before the next.
    pub fn next<M>(
        &mut self,
        pool: &BufferPool,
        names: &mut Names,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Event> {
        if self.failure.is_none()
            && let Some(event) = self.advance(pool, names, ops)
        {
            return Some(event);
        }
        self.send(ops);
        if !self.is_sending
            && let Some(failure) = self.failure.take()
        {
            return Some(Event::Failed(failure));
        }
        self.arm(ops);
        None
    }

    fn advance<M>(
        &mut self,
        pool: &BufferPool,
        names: &mut Names,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Event> {
        // Nothing happens while the session is away.
        let phase = self.session.as_ref()?.phase();
        if phase == Phase::Opening {
            self.shake_hands(pool, names, ops);
            return None;
        }
        if !self.is_opened {
            self.is_opened = true;
            return Some(Event::Opened);
        }
        if let Some(event) = self.deliver(pool) {
            return Some(event);
        }
        if self.is_closed && self.rest.is_none() {
            self.is_closed = false;
            return Some(Event::Closed);
        }
        if self.maybe_offload() {
            self.send(ops);
        }
        self.seal(pool, names, ops);
        let is_out = !self.is_sending && self.records.is_none() && self.failure.is_none();
        if self.is_requested && is_out && self.is_all_sealed() {
            self.is_requested = false;
            return Some(Event::Sent);
        }
        None
    }

    /// Sends the session away with what arrived: the next step may cost a signature.
    fn shake_hands<M>(&mut self, pool: &BufferPool, names: &mut Names, ops: &mut Vec<Op<M>>) {
        if !std::mem::take(&mut self.has_arrived) {
            return;
        }
        let (Some(session), Some(incoming)) = (self.session.take(), self.incoming.take()) else {
            return;
        };
        let flight = Flight {
            session,
            incoming,
            plain: pool.take(0),
            records: Vec::new(),
            result: Ok(Phase::Opening),
        };
        let token = names.name(self.socket, Part::Handshake);
        ops.push(Op::ComputeAside { token, work: Work::new(flight, Flight::step) });
    }

    /// Decrypts what arrived, in the way that the connection above wants it.
    fn deliver(&mut self, pool: &BufferPool) -> Option<Event> {
        match &mut self.receiving {
            Receiving::Stopped | Receiving::Lent { .. } => None,
            Receiving::Pooled => {
                if self.rest.is_none() {
                    self.decrypt(None, pool);
                }
                self.rest.take().map(|plain| Event::Received(plain.freeze()))
            }
            Receiving::Into { buffer, full, full_max } => {
                if let Some(mut rest) = self.rest.take() {
                    let fits = rest.len().min(*full_max - buffer.len());
                    buffer.as_mut_vec().extend_from_slice(&rest[..fits]);
                    if fits < rest.len() {
                        rest.as_mut_vec().drain(..fits);
                        self.rest = Some(rest);
                    }
                }
                if buffer.len() < *full {
                    let Receiving::Into { mut buffer, full, full_max } =
                        std::mem::replace(&mut self.receiving, Receiving::Stopped)
                    else {
                        return None;
                    };
                    self.decrypt(Some((buffer.as_mut_vec(), full_max)), pool);
                    self.receiving = Receiving::Into { buffer, full, full_max };
                }
                let Receiving::Into { buffer, full, .. } = &self.receiving else { return None };
                if buffer.len() < *full {
                    return None;
                }
                match std::mem::replace(&mut self.receiving, Receiving::Stopped) {
                    Receiving::Into { buffer, .. } => Some(Event::Filled(buffer)),
                    Receiving::Stopped | Receiving::Pooled | Receiving::Lent { .. } => None,
                }
            }
        }
    }

    /// Decrypts all whole records into `target`, up to its length, and what does not fit into `rest`.
    fn decrypt(&mut self, mut target: Option<(&mut Vec<u8>, usize)>, pool: &BufferPool) {
        if !std::mem::take(&mut self.has_arrived) {
            return;
        }
        let (Some(session), Some(incoming)) = (&mut self.session, &mut self.incoming) else {
            return;
        };
        let bytes = incoming.len();
        let rest = &mut self.rest;
        // Hardly ever is there anything to say while receiving.
        let mut records = Vec::new();
        let mut plain = |mut payload: &[u8]| {
            if let Some((buffer, length_max)) = &mut target {
                let (fits, behind) =
                    payload.split_at(payload.len().min(*length_max - buffer.len()));
                buffer.extend_from_slice(fits);
                payload = behind;
            }
            if !payload.is_empty() {
                let rest = rest.get_or_insert_with(|| pool.take(bytes));
                rest.as_mut_vec().extend_from_slice(payload);
            }
        };
        let result = session.take(incoming.as_mut_vec(), &mut plain, &mut records);
        if incoming.is_empty() {
            self.incoming = None;
        }
        self.after_taking(&records, result, pool);
    }

    fn is_all_sealed(&self) -> bool {
        self.outgoing.is_empty() && self.window.is_empty()
    }

    /// Queues all that is to be sent for the kernel, if that encrypts it or is to from now on. True if it did.
    fn maybe_offload(&mut self) -> bool {
        let records = self.session.as_mut().and_then(Session::records);
        let Some((records, least)) = records.zip(self.offload_bytes) else { return false };
        let is_large = |it: &Chunk| matches!(it, Chunk::File { length, .. } if *length >= least);
        let is_due = self.window.is_empty()
            && !self.is_sending
            && (records.is_offloaded() || self.outgoing.iter().any(is_large) && records.offload());
        if is_due {
            // The kernel would keep a record open for an empty one.
            let mut chunks = self.outgoing.drain(..).filter(|chunk| !chunk.is_empty());
            if let Err(error) = chunks.try_for_each(|chunk| records.pass(chunk)) {
                self.failure = Some(Failure(error));
            }
        }
        is_due
    }

    fn take_offloaded(&mut self) -> Vec<Chunk> {
        let records = self.session.as_mut().and_then(Session::records);
        records.map(Records::take_offloaded).unwrap_or_default()
    }

    /// Encrypts the next piece of what is to be sent, once the last one is with the kernel.
    fn seal<M>(&mut self, pool: &BufferPool, names: &mut Names, ops: &mut Vec<Op<M>>) {
        if self.is_sending || self.is_all_sealed() {
            return;
        }
        if self.window.is_empty() {
            self.fill_window(names, ops);
        }
        let mut parts = Vec::with_capacity(self.window.len());
        for ready in &self.window {
            let Ready::Bytes(bytes) = ready else { return };
            parts.push(bytes.clone());
        }
        self.window.clear();
        let Some(session) = &mut self.session else { return };
        let plain_bytes: usize = parts.iter().map(Bytes::len).sum();
        if plain_bytes == 0 {
            return;
        }
        let records = self.records.get_or_insert_with(|| pool.take(sealed_bytes(plain_bytes)));
        let mut seal = |plain: &[u8]| session.seal(plain, records.as_mut_vec());
        if let Err(failure) = in_whole_records(parts, &mut seal) {
            self.failure = Some(failure);
        }
    }

    /// Takes the next piece off what is to be sent; ranges of files begin to be read.
    fn fill_window<M>(&mut self, names: &mut Names, ops: &mut Vec<Op<M>>) {
        let mut room = WINDOW_BYTES;
        while room > 0
            && let Some(chunk) = self.outgoing.pop_front()
        {
            if chunk.is_empty() {
                continue;
            }
            let taken = chunk.len().min(room);
            room -= taken;
            match chunk {
                Chunk::Tls(_) => unreachable!("what is above a channel knows nothing of TLS"),
                Chunk::Bytes(mut bytes) => {
                    self.window.push(Ready::Bytes(bytes.split_to(taken)));
                    if !bytes.is_empty() {
                        self.outgoing.push_front(Chunk::Bytes(bytes));
                    }
                }
                Chunk::File { file, position, length } => {
                    let part = u32::try_from(taken).unwrap_or(length);
                    let token = names.name(self.socket, Part::File(self.window.len()));
                    ops.push(Op::Read { token, file: file.clone(), position, length: part });
                    self.window.push(Ready::Reading(taken));
                    if part < length {
                        let (position, length) = (position + u64::from(part), length - part);
                        self.outgoing.push_front(Chunk::File { file, position, length });
                    }
                }
            }
        }
    }

    /// Gives the driver what is encrypted, and behind it what the kernel is to encrypt.
    fn send<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if self.is_sending {
            return;
        }
        let sealed = self.records.take().map(|records| Chunk::Bytes(records.freeze()));
        let chunks: Vec<Chunk> = sealed.into_iter().chain(self.take_offloaded()).collect();
        if !chunks.is_empty() {
            self.is_sending = true;
            ops.push(Op::Send { socket: self.socket, chunks });
        }
    }

    /// Tells the driver whether to deliver.
    fn arm<M>(&mut self, ops: &mut Vec<Op<M>>) {
        self.maybe_lend(ops);
        let is_wanted = match self.receiving {
            Receiving::Lent { .. } => return,
            _ if self.failure.is_some() => false,
            Receiving::Stopped => false,
            Receiving::Pooled | Receiving::Into { .. } => {
                let arrived = self.incoming.as_ref().map_or(0, |incoming| incoming.len());
                self.session.is_some() || arrived <= ARRIVED_BYTES_MAX
            }
        };
        if is_wanted != self.is_armed {
            self.is_armed = is_wanted;
            let socket = self.socket;
            ops.push(if is_wanted { Op::Receive { socket } } else { Op::ReceiveStop { socket } });
        }
    }

    /// Has the driver receive the next piece of a large frame, if one is under way and much of it is missing.
    fn maybe_lend<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let Receiving::Into { buffer, full, full_max } = &self.receiving else { return };
        let (plain, full, full_max) = (buffer.len(), *full, *full_max);
        // All whole records are decrypted: this is the beginning of one.
        let begun = self.incoming.as_deref().unwrap_or_default();
        let piece = full.saturating_sub(plain).min(PIECE_BYTES);
        if piece < begun.len() + RECORD_BYTES || self.failure.is_some() || !self.is_opened {
            return;
        }
        let (lent, bytes) = (Receiving::Lent { plain, full, full_max }, piece - begun.len());
        if let Receiving::Into { mut buffer, .. } = std::mem::replace(&mut self.receiving, lent) {
            buffer.as_mut_vec().extend_from_slice(begun);
            (self.incoming, self.is_armed) = (None, false);
            let socket = self.socket;
            ops.push(Op::ReceiveInto { socket, buffer, bytes_min: bytes, bytes_max: bytes });
        }
    }
}

impl Flight {
    fn step(mut self) -> Self {
        let plain = self.plain.as_mut_vec();
        self.result = self.session.take(
            self.incoming.as_mut_vec(),
            &mut |payload| plain.extend_from_slice(payload),
            &mut self.records,
        );
        self
    }
}

/// Appends to a buffer of the pool; a larger one takes its place where it is too small.
fn append(buffer: &mut PooledBuffer, data: &[u8], pool: &BufferPool) {
    let bytes = buffer.len() + data.len();
    if buffer.as_mut_vec().capacity() < bytes {
        let mut larger = pool.take(bytes);
        larger.as_mut_vec().extend_from_slice(buffer);
        *buffer = larger;
    }
    buffer.as_mut_vec().extend_from_slice(data);
}

/// What so many plain bytes take at most once they are encrypted.
const fn sealed_bytes(plain_bytes: usize) -> usize {
    plain_bytes + (plain_bytes / RECORD_BYTES + 2) * 64
}

/// Seals `parts` one behind the other in records that are full, apart from the last. What lies in one piece is
/// not copied for it.
fn in_whole_records(
    parts: Vec<Bytes>,
    seal: &mut impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut begun: Vec<u8> = Vec::new();
    for mut part in parts {
        if !begun.is_empty() {
            begun.extend_from_slice(&part.split_to(part.len().min(RECORD_BYTES - begun.len())));
            if begun.len() == RECORD_BYTES {
                seal(&begun)?;
                begun.clear();
            }
        }
        let whole = part.split_to(part.len() / RECORD_BYTES * RECORD_BYTES);
        if !whole.is_empty() {
            seal(&whole)?;
        }
        begun.extend_from_slice(&part);
    }
    if begun.is_empty() { Ok(()) } else { seal(&begun) }
}
