//! A TLS layer between a connection and the driver, which looks like a driver to the connection.
//!
//! The owner passes the connection's socket operations to [`Channel::submit`], and passes in the
//! completions of the channel's own operations. [`Channel::next`] then yields the same events that
//! a driver would deliver for a plaintext socket, so framing and reply ordering are unaware of TLS.
//!
//! ```text
//! Received ─▶ incoming ─▶ (handshake: ComputeOffloaded) ─▶ decrypt ─▶ Event::Received, Filled
//! Op::Send ─▶ outgoing ─▶ window (file ranges are read) ─▶ encrypt ─▶ Op::Send ─▶ Event::Sent
//! ```
//!
//! The records of a large frame are received in pieces directly into the frame's buffer
//! (`Op::ReceiveInto`) and decrypted in place. The remaining ciphertext is always longer than the
//! missing plaintext, so the shard need not wake for each record.
//!
//! If the kernel supports TLS, it gets the sending key with the first large file range, and
//! encrypts all later output (`records/kernel.rs`).
//!
//! One send is in flight at a time. At most [`WINDOW_BYTES`] of output are buffered, whatever the
//! size of the response. Buffered input is limited to one driver buffer and one record, plus
//! [`ARRIVED_BYTES_MAX`] during the handshake.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_io::slab::{Key, Slab};
use millrace_io::{
    BufferPool, Chunk, Computed, IoError, Op, PooledBuffer, SocketId, Token, Work, WorkClass,
    recycle,
};

use crate::records::Records;
use crate::session::{Failure, Phase, Session};

/// The number of response bytes that are read, encrypted and sent at a time. It is small enough to
/// stay in the CPU cache between those steps.
const WINDOW_BYTES: usize = 128 * 1024;
/// The number of bytes of a large frame that are received and decrypted at a time, which also fits
/// in the CPU cache.
const PIECE_BYTES: usize = 256 * 1024;
/// The maximum plaintext size of a record.
const RECORD_BYTES: usize = 16 * 1024;
/// The maximum input that is buffered while a handshake step runs on a worker thread.
const ARRIVED_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of in-flight operations per shard. Each connection has at most a few.
const OPERATIONS_MAX: u32 = 1 << 24;

/// An event on the plaintext side of the connection.
#[derive(Debug)]
pub enum Event {
    /// The handshake is complete. [`Channel::session`] identifies the peer.
    Opened,
    /// Plaintext arrived, as in [`millrace_io::Completion::Received`].
    Received(Bytes),
    /// A buffer was filled with plaintext, as in [`millrace_io::Completion::Filled`].
    Filled(PooledBuffer),
    /// A send finished, as in [`millrace_io::Completion::Sent`].
    Sent,
    /// The peer sent `close_notify`, so no more data will arrive.
    Closed,
    /// The session failed and the peer was notified. The owner must close the connection.
    Failed(Failure),
}

/// Maps the tokens of in-flight operations to their connections. Each shard has one.
#[derive(Debug)]
pub struct ChannelOps {
    owner: u32,
    in_flight: Slab<(SocketId, Purpose)>,
}

/// What an operation is for.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    Handshake,
    /// Reading the file range at this index of the window.
    File(usize),
}

/// Identifies the connection and purpose of a completed operation.
#[derive(Clone, Copy, Debug)]
pub struct CompletedOp {
    /// The connection that submitted the operation.
    pub socket: SocketId,
    purpose: Purpose,
}

impl ChannelOps {
    /// Creates an empty table whose tokens all have this owner.
    pub const fn new(owner: u32) -> Self {
        Self { owner, in_flight: Slab::new(OPERATIONS_MAX) }
    }

    fn register(&mut self, socket: SocketId, purpose: Purpose) -> Token {
        let Key { slot, .. } = self.in_flight.insert((socket, purpose));
        Token { owner: self.owner, seq: slot }
    }

    /// Resolves and releases a completed operation's token. The connection may have closed since.
    pub fn complete(&mut self, token: Token) -> Option<CompletedOp> {
        let key = self.in_flight.key_at(token.seq)?;
        self.in_flight.remove(key).map(|(socket, purpose)| CompletedOp { socket, purpose })
    }
}

/// The receive mode that the connection has requested.
#[derive(Debug)]
enum Receiving {
    /// Receiving is paused.
    Stopped,
    /// Plaintext is delivered as it arrives.
    Pooled,
    /// Plaintext goes into this buffer until it has at least `length_min` and at most `length_max` bytes.
    Into { buffer: PooledBuffer, length_min: usize, length_max: usize },
    /// Like `Into`, while the driver holds the buffer and appends records after its `plain` bytes.
    Lent { plain: usize, length_min: usize, length_max: usize },
}

/// A part of the output that is about to be encrypted.
#[derive(Debug)]
enum WindowPart {
    Bytes(Bytes),
    /// A read of this many bytes is in flight.
    Reading(usize),
}

/// The state that moves to a worker thread and back for one handshake step.
struct HandshakeStep {
    session: Session,
    incoming: PooledBuffer,
    plain: PooledBuffer,
    records: Vec<u8>,
    result: Result<Phase, Failure>,
}

/// The TLS layer of one connection, between the connection and the driver.
#[derive(Debug)]
pub struct Channel {
    socket: SocketId,
    /// The session, or `None` while a worker thread runs a handshake step.
    session: Option<Session>,
    /// The received records that have not been processed yet.
    incoming: Option<PooledBuffer>,
    /// Whether data arrived since `incoming` was last processed.
    has_arrived: bool,
    /// Decrypted data that the connection has not requested yet.
    undelivered: Option<PooledBuffer>,
    receiving: Receiving,
    /// Whether the driver is delivering data for the socket.
    is_armed: bool,
    /// The plaintext chunks to send, in order.
    outgoing: VecDeque<Chunk>,
    /// Whether the connection has submitted a send whose `Sent` event is outstanding.
    owes_sent_event: bool,
    /// The part of the output that is encrypted next, once its file ranges have been read.
    window: Vec<WindowPart>,
    window_bytes: usize,
    /// The encrypted records to send next.
    records: Option<PooledBuffer>,
    /// Whether a send is in flight.
    is_sending: bool,
    /// The size in bytes of the smallest file range that switches sending to kernel TLS.
    offload_bytes: Option<u32>,
    /// Whether a handshake step has completed, so that the peer may have seen this side's certificate.
    has_greeted: bool,
    /// Whether the socket has closed, and only the handshake input that preceded that is processed.
    is_peer_gone: bool,
    /// Whether `Opened` has been reported.
    is_opened: bool,
    /// Whether the peer has sent `close_notify`, and `Closed` has not been reported yet.
    is_closed: bool,
    failure: Option<Failure>,
}

impl Channel {
    /// Creates the channel of a connection on which nothing has been received yet.
    pub const fn new(socket: SocketId, session: Session) -> Self {
        Self {
            socket,
            session: Some(session),
            incoming: None,
            has_arrived: false,
            undelivered: None,
            receiving: Receiving::Stopped,
            is_armed: false,
            outgoing: VecDeque::new(),
            owes_sent_event: false,
            window: Vec::new(),
            window_bytes: WINDOW_BYTES,
            records: None,
            is_sending: false,
            offload_bytes: None,
            has_greeted: false,
            is_peer_gone: false,
            is_opened: false,
            is_closed: false,
            failure: None,
        }
    }

    /// Enables kernel TLS from the first file range of at least `bytes`. `None` disables it.
    #[must_use]
    pub const fn offloading(mut self, bytes: Option<u32>) -> Self {
        self.offload_bytes = bytes;
        self
    }

    /// Limits the encrypted output that waits for a slow peer to about `bytes`, or one record.
    pub fn limit_output(&mut self, bytes: usize) {
        self.window_bytes = (bytes / RECORD_BYTES * RECORD_BYTES).clamp(RECORD_BYTES, WINDOW_BYTES);
    }

    /// Creates a client channel, which sends its ClientHello on the first call of [`Self::next`].
    pub fn dialing(socket: SocketId, session: Session, pool: &BufferPool) -> Self {
        let mut channel = Self::new(socket, session);
        channel.incoming = Some(pool.take(0));
        channel.has_arrived = true;
        channel
    }

    /// Returns the final chunks with `close_notify`, which lets the peer distinguish a clean close
    /// from truncation. Returns `None` if they cannot be sent.
    pub fn close(mut self) -> Option<Vec<Chunk>> {
        if self.is_sending || self.failure.is_some() || !self.is_opened {
            return None;
        }

        let mut records = self.records.take().map_or_default(|records| records.to_vec());
        self.session.as_mut()?.send_close_notify(&mut records).ok()?;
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

    /// Returns whether received bytes wait for the rest of their record.
    pub fn has_partial_input(&self) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| !incoming.is_empty())
    }

    /// Handles a socket operation from the connection. Operations other than sends and receives are
    /// passed through. [`Self::next`] does the resulting work.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other operations are passed through")]
    pub fn submit<M>(&mut self, op: Op<M>, ops: &mut Vec<Op<M>>) {
        let is_lent = matches!(self.receiving, Receiving::Lent { .. });
        match op {
            // As in the driver, a bulk receive ends only when it is filled or the connection
            // closes.
            Op::Receive { .. } | Op::ReceiveStop { .. } if is_lent => {}
            Op::Receive { .. } => self.receiving = Receiving::Pooled,
            Op::ReceiveStop { .. } => self.receiving = Receiving::Stopped,
            Op::ReceiveInto { buffer, bytes_min, bytes_max, .. } => {
                let length_min = buffer.len() + bytes_min;
                let length_max = buffer.len() + bytes_max;
                self.receiving = Receiving::Into { buffer, length_min, length_max };
            }
            Op::Send { mut chunks, .. } => {
                assert!(!self.owes_sent_event, "one send at a time");
                self.outgoing.extend(chunks.drain(..));
                recycle::put(chunks);
                self.owes_sent_event = true;
            }
            other => ops.push(other),
        }
    }

    /// Buffers ciphertext that arrived from the peer.
    pub fn on_received(&mut self, data: &[u8], pool: &BufferPool) {
        let incoming = self.incoming.get_or_insert_with(|| pool.take(data.len()));
        append(incoming, data, pool);
        self.has_arrived = true;
    }

    /// Decrypts the records that the driver received into the connection's buffer.
    pub fn on_filled(&mut self, mut buffer: PooledBuffer, pool: &BufferPool) {
        let Receiving::Lent { plain, length_min, length_max } = self.receiving else {
            unreachable!("the channel requested no bulk receive")
        };
        self.decrypt(buffer.as_mut_vec(), plain, pool);
        self.receiving = Receiving::Into { buffer, length_min, length_max };
    }

    /// Handles the end of the socket, and returns whether [`Self::next`] still has to be called. It
    /// then sends nothing more, and ends with [`Event::Failed`] or [`Event::Closed`].
    ///
    /// A peer that rejects a certificate closes right after its alert, which has the reason.
    pub const fn on_socket_closed(&mut self) -> bool {
        self.is_peer_gone = self.has_greeted && !self.is_opened;
        self.is_peer_gone
    }

    /// Handles the completion of the channel's send.
    pub fn on_sent(&mut self) {
        assert!(self.is_sending, "a send ends that never began");
        self.is_sending = false;
    }

    /// Handles the completed read of a file range that is to be sent.
    pub fn on_read(&mut self, ended: CompletedOp, result: Result<Bytes, IoError>) {
        let Purpose::File(index) = ended.purpose else {
            debug_assert!(false, "a handshake step completed as a read");
            return;
        };
        let Some(part) = self.window.get_mut(index) else {
            debug_assert!(false, "the window was cleared during a read");
            return;
        };

        match (&*part, result) {
            (WindowPart::Reading(length), Ok(bytes)) if bytes.len() == *length => {
                *part = WindowPart::Bytes(bytes);
            }
            // The peer already expects this length, so a short read is fatal.
            _ => self.fail("cannot read a range of a log segment"),
        }
    }

    /// Handles the result of a handshake step from the worker thread.
    pub fn on_computed(&mut self, result: Result<Computed, IoError>, pool: &BufferPool) {
        let Some(step) = result.ok().and_then(Computed::take::<HandshakeStep>) else {
            return self.fail("the TLS handshake worker failed");
        };

        let HandshakeStep { session, mut incoming, plain, records, result } = step;
        self.session = Some(session);
        self.has_greeted = true;

        // Data that arrived in the meantime goes after the unprocessed remainder.
        let later = self.incoming.take();
        if !incoming.is_empty() || later.is_some() {
            if let Some(later) = later {
                append(&mut incoming, &later, pool);
            }
            self.incoming = Some(incoming);
        }

        if !plain.is_empty() {
            self.undelivered = Some(plain);
        }
        self.on_input_processed(&records, result, pool);
    }

    /// Queues the records with which the session replied to input, and applies its result.
    fn on_input_processed(
        &mut self,
        records: &[u8],
        result: Result<Phase, Failure>,
        pool: &BufferPool,
    ) {
        self.add_records(records, pool);
        match result {
            Ok(phase) => self.is_closed |= phase == Phase::Closed,
            Err(failure) => self.failure = Some(failure),
        }
    }

    fn fail(&mut self, message: &str) {
        self.failure.get_or_insert_with(|| Failure(rustls::Error::General(message.to_owned())));
    }

    fn add_records(&mut self, records: &[u8], pool: &BufferPool) {
        if !records.is_empty() {
            append(self.records.get_or_insert_with(|| pool.take(records.len())), records, pool);
        }
    }

    /// Returns the next plaintext event, and appends driver operations to `ops`.
    ///
    /// After any input to the channel, call it until it returns `None`. Operations that the
    /// connection submits in response to an event must be passed in before the next call.
    pub fn next<M>(
        &mut self,
        pool: &BufferPool,
        channel_ops: &mut ChannelOps,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Event> {
        if self.is_peer_gone {
            return self.end_handshake(pool, channel_ops, ops);
        }
        if self.failure.is_none()
            && let Some(event) = self.advance(pool, channel_ops, ops)
        {
            return Some(event);
        }

        self.send(ops);
        // A failure is reported only after its alert has been sent.
        if !self.is_sending
            && let Some(failure) = self.failure.take()
        {
            return Some(Event::Failed(failure));
        }

        self.arm(ops);
        None
    }

    /// Processes the last input of a peer that has closed during the handshake.
    #[cold]
    fn end_handshake<M>(
        &mut self,
        pool: &BufferPool,
        channel_ops: &mut ChannelOps,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Event> {
        if let Some(failure) = self.failure.take() {
            return Some(Event::Failed(failure));
        }
        if self.session.as_ref()?.phase() != Phase::Opening || !self.has_arrived {
            return Some(Event::Closed);
        }

        self.advance_handshake(pool, channel_ops, ops);
        None
    }

    /// Advances the handshake, or else the input and then the output, until an event results.
    fn advance<M>(
        &mut self,
        pool: &BufferPool,
        channel_ops: &mut ChannelOps,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Event> {
        // No progress is possible while a worker thread has the session.
        let phase = self.session.as_ref()?.phase();
        if phase == Phase::Opening {
            self.advance_handshake(pool, channel_ops, ops);
            return None;
        }
        if !self.is_opened {
            self.is_opened = true;
            return Some(Event::Opened);
        }

        if let Some(event) = self.deliver(pool) {
            return Some(event);
        }
        if self.is_closed && self.undelivered.is_none() {
            // The flag is cleared so that the event is reported only once.
            self.is_closed = false;
            return Some(Event::Closed);
        }

        if self.maybe_offload() {
            self.send(ops);
        }
        self.seal(pool, channel_ops, ops);
        let is_flushed = !self.is_sending && self.records.is_none() && self.failure.is_none();
        if self.owes_sent_event && is_flushed && self.is_all_sealed() {
            self.owes_sent_event = false;
            return Some(Event::Sent);
        }
        None
    }

    /// Runs the next handshake step on a worker thread, because it may compute a signature.
    fn advance_handshake<M>(
        &mut self,
        pool: &BufferPool,
        channel_ops: &mut ChannelOps,
        ops: &mut Vec<Op<M>>,
    ) {
        if !std::mem::take(&mut self.has_arrived) {
            return;
        }
        let (Some(session), Some(incoming)) = (self.session.take(), self.incoming.take()) else {
            debug_assert!(false, "data has arrived, but it or the session is missing");
            return;
        };

        let class = if session.is_dialing() {
            WorkClass::OutgoingHandshake
        } else {
            WorkClass::IncomingHandshake
        };
        let step = HandshakeStep {
            session,
            incoming,
            plain: pool.take(0),
            records: Vec::new(),
            result: Ok(Phase::Opening),
        };

        let token = channel_ops.register(self.socket, Purpose::Handshake);
        ops.push(Op::ComputeOffloaded {
            token,
            work: Work::new(step, HandshakeStep::run).with_class(class),
        });
    }

    /// Decrypts the received data and delivers it in the connection's receive mode.
    fn deliver(&mut self, pool: &BufferPool) -> Option<Event> {
        if matches!(self.receiving, Receiving::Pooled | Receiving::Into { .. })
            && std::mem::take(&mut self.has_arrived)
            && let Some(mut buffer) =
                self.incoming.take_if(|incoming| !Records::is_partial(incoming))
        {
            self.decrypt(buffer.as_mut_vec(), 0, pool);
            match &mut self.undelivered {
                Some(undelivered) => append(undelivered, &buffer, pool),
                None if buffer.is_empty() => {}
                None => self.undelivered = Some(buffer),
            }
        }

        match &mut self.receiving {
            Receiving::Stopped | Receiving::Lent { .. } => None,
            Receiving::Pooled => {
                self.undelivered.take().map(|plain| Event::Received(plain.freeze()))
            }
            Receiving::Into { buffer, length_min, length_max } => {
                if let Some(mut undelivered) = self.undelivered.take() {
                    let fits = undelivered.len().min(*length_max - buffer.len());
                    buffer.as_mut_vec().extend_from_slice(&undelivered[..fits]);
                    if fits < undelivered.len() {
                        undelivered.as_mut_vec().drain(..fits);
                        self.undelivered = Some(undelivered);
                    }
                }

                if buffer.len() < *length_min {
                    return None;
                }
                match std::mem::replace(&mut self.receiving, Receiving::Stopped) {
                    Receiving::Into { buffer, .. } => Some(Event::Filled(buffer)),
                    Receiving::Stopped | Receiving::Pooled | Receiving::Lent { .. } => None,
                }
            }
        }
    }

    /// Replaces the records that start at `start` with their plaintext, and keeps a partial last record.
    fn decrypt(&mut self, bytes: &mut Vec<u8>, start: usize, pool: &BufferPool) {
        let session = self.session.as_mut().expect("the handshake is over");
        // Receiving rarely produces records to send, so this vector rarely allocates.
        let mut records = Vec::new();
        let (gap, result) = session.process_in_place(&mut bytes[start..], &mut records);

        // The plaintext now precedes `gap`, and any partial record follows it.
        let partial = &bytes[start + gap.end..];
        if !partial.is_empty() {
            append(self.incoming.insert(pool.take(partial.len())), partial, pool);
        }
        bytes.truncate(start + gap.start);
        self.on_input_processed(&records, result, pool);
    }

    /// Returns whether no plaintext is waiting for its encryption.
    fn is_all_sealed(&self) -> bool {
        self.outgoing.is_empty() && self.window.is_empty()
    }

    /// Queues all output for the kernel if kernel TLS is active or should start now. Returns
    /// whether it did.
    fn maybe_offload(&mut self) -> bool {
        let Some(bytes_min) = self.offload_bytes else { return false };
        let Some(records) = self.session.as_mut().and_then(Session::records) else { return false };
        // Output that is already being encrypted or sent must go first.
        if !self.window.is_empty() || self.is_sending {
            return false;
        }

        if !records.is_offloaded() {
            let is_large =
                |chunk: &Chunk| matches!(chunk, Chunk::File { length, .. } if *length >= bytes_min);
            if !self.outgoing.iter().any(is_large) || !records.offload() {
                return false;
            }
        }

        // An empty chunk would make the kernel keep a record open.
        let mut chunks = self.outgoing.drain(..).filter(|chunk| !chunk.is_empty());
        if let Err(error) = chunks.try_for_each(|chunk| records.queue_for_kernel(chunk)) {
            self.failure = Some(Failure(error));
        }
        true
    }

    fn take_offloaded(&mut self) -> Vec<Chunk> {
        let records = self.session.as_mut().and_then(Session::records);
        records.map_or_default(Records::take_offloaded)
    }

    /// Encrypts the next window of output, once the previous one has been sent.
    fn seal<M>(&mut self, pool: &BufferPool, channel_ops: &mut ChannelOps, ops: &mut Vec<Op<M>>) {
        if self.is_sending || self.is_all_sealed() {
            return;
        }
        if self.window.is_empty() {
            self.fill_window(channel_ops, ops);
        }

        let Some(session) = &mut self.session else {
            debug_assert!(false, "output is encrypted during a handshake step");
            return;
        };
        let mut plain_bytes = 0;
        for part in &self.window {
            // The window waits for all its reads.
            let WindowPart::Bytes(bytes) = part else { return };
            plain_bytes += bytes.len();
        }
        if plain_bytes == 0 {
            return;
        }

        let records = self.records.get_or_insert_with(|| pool.take(sealed_bytes(plain_bytes)));
        let mut seal = |plain: &[u8]| session.seal(plain, records.as_mut_vec());
        if let Err(failure) = seal_full_records(&self.window, pool, &mut seal) {
            self.failure = Some(failure);
        }
        self.window.clear();
    }

    /// Moves the next window's worth of output from the queue, and starts reading its file ranges.
    fn fill_window<M>(&mut self, channel_ops: &mut ChannelOps, ops: &mut Vec<Op<M>>) {
        let mut room = self.window_bytes;
        while room > 0
            && let Some(chunk) = self.outgoing.pop_front()
        {
            if chunk.is_empty() {
                continue;
            }

            let taken = chunk.len().min(room);
            room -= taken;
            match chunk {
                Chunk::Tls(_) => unreachable!("only the channel creates kernel TLS chunks"),
                Chunk::Bytes(mut bytes) => {
                    self.window.push(WindowPart::Bytes(bytes.split_to(taken)));
                    if !bytes.is_empty() {
                        self.outgoing.push_front(Chunk::Bytes(bytes));
                    }
                }
                Chunk::File { file, position, length } => {
                    // `taken` is at most `length`, so it fits.
                    let read_length = u32::try_from(taken).unwrap_or(length);
                    let token = channel_ops.register(self.socket, Purpose::File(self.window.len()));
                    ops.push(Op::Read { token, file: file.clone(), position, length: read_length });
                    self.window.push(WindowPart::Reading(taken));
                    if read_length < length {
                        let position = position + u64::from(read_length);
                        let length = length - read_length;
                        self.outgoing.push_front(Chunk::File { file, position, length });
                    }
                }
            }
        }
    }

    /// Sends the encrypted records, followed by the chunks that the kernel encrypts.
    fn send<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if self.is_sending {
            return;
        }
        let offloaded = self.take_offloaded();
        if self.records.is_none() && offloaded.is_empty() {
            return;
        }

        let mut chunks = recycle::take();
        chunks.extend(self.records.take().map(|records| Chunk::Bytes(records.freeze())));
        chunks.extend(offloaded);
        self.is_sending = true;
        ops.push(Op::Send { socket: self.socket, chunks });
    }

    /// Starts or stops the driver's delivery of data as needed.
    fn arm<M>(&mut self, ops: &mut Vec<Op<M>>) {
        self.maybe_lend(ops);
        let should_receive = match self.receiving {
            // The driver is filling a bulk buffer, and a pooled receive must not overlap with that.
            Receiving::Lent { .. } => return,
            _ if self.failure.is_some() => false,
            Receiving::Stopped => false,
            // While a worker thread has the session, input is only buffered, and must be limited.
            Receiving::Pooled | Receiving::Into { .. } => {
                let arrived = self.incoming.as_ref().map_or(0, |incoming| incoming.len());
                self.session.is_some() || arrived <= ARRIVED_BYTES_MAX
            }
        };

        if should_receive != self.is_armed {
            self.is_armed = should_receive;
            let socket = self.socket;
            ops.push(if should_receive {
                Op::Receive { socket }
            } else {
                Op::ReceiveStop { socket }
            });
        }
    }

    /// Makes the driver receive the next piece of a large frame directly, if much of it is missing.
    fn maybe_lend<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let Receiving::Into { buffer, length_min, length_max } = &self.receiving else { return };
        let plain = buffer.len();
        let length_min = *length_min;
        let length_max = *length_max;
        // All complete records are decrypted, so this is the start of a partial one.
        let partial = self.incoming.as_deref().unwrap_or_default();
        let piece = length_min.saturating_sub(plain).min(PIECE_BYTES);
        if piece < partial.len() + RECORD_BYTES || self.failure.is_some() || !self.is_opened {
            return;
        }

        // The driver gets the connection's buffer, with the partial record after the plaintext. It
        // appends further records, which are later decrypted in place.
        let lent = Receiving::Lent { plain, length_min, length_max };
        let bytes = piece - partial.len();
        if let Receiving::Into { mut buffer, .. } = std::mem::replace(&mut self.receiving, lent) {
            buffer.as_mut_vec().extend_from_slice(partial);
            self.incoming = None;
            self.is_armed = false;
            let socket = self.socket;
            ops.push(Op::ReceiveInto { socket, buffer, bytes_min: bytes, bytes_max: bytes });
        }
    }

    /// Asserts, in debug builds, what must hold between any two calls.
    pub fn check_invariants(&self) {
        debug_assert!(self.owes_sent_event || self.is_all_sealed(), "output belongs to no send");
        debug_assert!(self.session.is_some() || !self.is_opened, "an open channel has no session");
        debug_assert!(self.undelivered.as_ref().is_none_or(|plain| !plain.is_empty()));

        let is_lent = matches!(self.receiving, Receiving::Lent { .. });
        debug_assert!(!(is_lent && self.is_armed), "pooled and bulk receives overlap");

        let window_bytes = self.window.iter().map(|part| match part {
            WindowPart::Bytes(bytes) => bytes.len(),
            WindowPart::Reading(length) => *length,
        });
        debug_assert!(window_bytes.sum::<usize>() <= WINDOW_BYTES);
    }
}

impl HandshakeStep {
    fn run(mut self) -> Self {
        let plain = self.plain.as_mut_vec();
        self.result = self.session.process(
            self.incoming.as_mut_vec(),
            &mut |payload| plain.extend_from_slice(payload),
            &mut self.records,
        );
        self
    }
}

/// Appends to a pooled buffer, and replaces it with a larger one if necessary.
fn append(buffer: &mut PooledBuffer, data: &[u8], pool: &BufferPool) {
    let bytes = buffer.len() + data.len();
    if buffer.as_mut_vec().capacity() < bytes {
        let mut larger = pool.take(bytes);
        larger.as_mut_vec().extend_from_slice(buffer);
        *buffer = larger;
    }
    buffer.as_mut_vec().extend_from_slice(data);
}

/// Returns an upper bound on the encrypted size of `plain_bytes` of data.
const fn sealed_bytes(plain_bytes: usize) -> usize {
    // Each record adds less than 64 bytes, and the count is rounded up with one to spare.
    plain_bytes + (plain_bytes / RECORD_BYTES + 2) * 64
}

/// Encrypts `parts` as consecutive records, all full except the last. Data that is contiguous
/// within a record is not copied first.
fn seal_full_records(
    parts: &[WindowPart],
    pool: &BufferPool,
    seal: &mut impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if let [WindowPart::Bytes(only)] = parts {
        return seal(only);
    }

    let mut partial = pool.take(RECORD_BYTES);
    let partial = partial.as_mut_vec();
    for part in parts {
        let WindowPart::Bytes(part) = part else { unreachable!("all reads have completed") };
        let mut part = part.clone();
        if !partial.is_empty() {
            partial.extend_from_slice(&part.split_to(part.len().min(RECORD_BYTES - partial.len())));
            if partial.len() == RECORD_BYTES {
                seal(partial)?;
                partial.clear();
            }
        }

        let whole = part.split_to(part.len() / RECORD_BYTES * RECORD_BYTES);
        if !whole.is_empty() {
            seal(&whole)?;
        }
        partial.extend_from_slice(&part);
    }

    if partial.is_empty() { Ok(()) } else { seal(partial) }
}
