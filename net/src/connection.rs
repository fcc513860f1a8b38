//! The state of one connection: it splits incoming bytes into frames and sends replies in request
//! order.
//!
//! The caller interprets frames and handles timeouts and quotas.
//!
//! Receiving has two modes. Small frames are sliced out of the driver's pooled buffers, without a
//! copy if they are contiguous. An incomplete frame larger than [`BULK_BYTES_MIN`] is received
//! directly into a buffer of its own size plus four bytes. Those bytes hold the next frame's
//! length, so a stream of large frames bypasses the pool entirely.
//!
//! ```text
//!           partial, larger than BULK_BYTES_MIN               admitted
//!  Pooled ──────────────────────────────────────▶ Announced ───────────▶ Bulk
//!     ▲                                               ▲                   │ Filled
//!     │                                               └─ next is large ───┤
//!     └───────────────────── next length unknown, or small ───────────────┘
//! ```
//!
//! The owner of a *metered* connection admits each large frame with a memory reservation. A frame
//! that outgrows its reservation is announced again. Any other connection admits its frames itself
//! unless it is paused.
//!
//! Each request that needs a reply reserves a slot, in order. The longest prefix of ready slots
//! goes out in one send, and only one send is in flight at a time.
//!
//! Frames are delivered in arrival order, and replies are sent in slot order. A partial frame never
//! holds more memory than its length, and one above [`BULK_STEP_BYTES`] without a reservation holds
//! at most twice what has arrived.

mod replies;

use bytes::{Buf as _, Bytes};
use millrace_io::budget::Reservation;
use millrace_io::{BufferPool, Chunk, Op, PooledBuffer, SocketId};
use millrace_wire::Writer;

use self::replies::Replies;
pub use self::replies::ReplySlot;

/// The size of a frame's length prefix in bytes.
const PREFIX_BYTES: usize = 4;

/// A partial frame larger than this gets its own buffer, and following frames are received without
/// a copy. For smaller frames, copying from the pool is cheaper than a receive operation.
pub const BULK_BYTES_MIN: usize = 16 * 1024;

/// A frame larger than this gets memory in steps as data arrives, so a peer cannot claim memory
/// without sending data. Ordinary batches (`max.message.bytes` is 1 MiB) fit in one step.
const BULK_STEP_BYTES: usize = 4 * 1024 * 1024;

/// The step size for a connection that has not completed a large frame yet. With huge pages, a
/// buffer's first byte can cost 2 MiB, so a length prefix alone must get only a small buffer.
const BULK_STEP_BYTES_UNPROVEN: usize = 128 * 1024 - PREFIX_BYTES;

/// The piece size for [`Connection::admit`] that sets no limit.
const WHOLE_FRAME: usize = usize::MAX;

/// A framing error, after which the connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The length is negative.
    Negative(i32),
    /// The length exceeds `socket.request.max.bytes`.
    TooLarge {
        /// The length in the frame's prefix, in bytes.
        length: usize,
        /// The maximum length in bytes.
        length_max: usize,
    },
}

impl std::fmt::Display for FrameError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Negative(length) => write!(f, "frame length {length} is negative"),
            // A TLS handshake record starts with the bytes 22 and 3 (RFC 8446 section 5.1).
            Self::TooLarge { length, .. } if length >> 16 == 0x1603 => {
                f.write_str("the client uses TLS on a listener without TLS")
            }
            Self::TooLarge { length, length_max } => {
                write!(f, "frame of {length} bytes exceeds socket.request.max.bytes = {length_max}")
            }
        }
    }
}

/// The connection's current receive mode.
#[derive(Debug)]
enum Receiving {
    /// Data comes from the pool. The buffer holds the start of an incomplete frame, with its
    /// prefix.
    Pooled(Option<PooledBuffer>),
    /// A large frame has begun with `head`, and has no buffer for the rest yet.
    Announced { frame_bytes: usize, head: Bytes },
    /// Data goes into a dedicated buffer, which the driver holds and returns after each piece.
    Bulk { frame_bytes: usize, piece_bytes: usize },
}

/// The state of one connection. Its owner passes in received data and submits the resulting
/// operations.
#[derive(Debug)]
pub struct Connection {
    socket: SocketId,
    receiving: Receiving,
    /// Whether the driver is currently delivering data for the socket.
    armed: bool,
    /// Whether the owner has paused receiving.
    paused: bool,
    /// Whether the peer has completed a large frame, so that its length prefixes are credible.
    is_proven: bool,
    /// Whether large frames wait for [`Self::admit`].
    is_metered: bool,
    /// The reservation of the frame that is being received.
    reservation: Option<Reservation>,
    replies: Replies,
    sending: bool,
    /// The in-memory bytes of the send in flight.
    sending_bytes: usize,
    frame_bytes_max: usize,
}

impl Connection {
    /// A new connection on `socket` that accepts frames up to `frame_bytes_max` bytes.
    pub fn new(socket: SocketId, frame_bytes_max: usize) -> Self {
        Self {
            socket,
            receiving: Receiving::Pooled(None),
            armed: false,
            paused: false,
            is_proven: false,
            is_metered: false,
            reservation: None,
            replies: Replies::default(),
            sending: false,
            sending_bytes: 0,
            frame_bytes_max,
        }
    }

    /// Makes each large frame wait for [`Self::admit`].
    #[must_use]
    pub const fn metered(mut self) -> Self {
        self.is_metered = true;
        self
    }

    /// Returns the ID of the connection's socket.
    pub const fn socket(&self) -> SocketId {
        self.socket
    }

    /// Returns the maximum frame size in bytes.
    pub const fn frame_bytes_max(&self) -> usize {
        self.frame_bytes_max
    }

    /// Changes the maximum frame size for subsequent frames.
    pub const fn set_frame_bytes_max(&mut self, frame_bytes_max: usize) {
        self.frame_bytes_max = frame_bytes_max;
    }

    /// Returns the number of requests that are being processed or whose reply is not sent yet.
    #[inline]
    pub fn in_flight(&self) -> usize {
        self.replies.len()
    }

    /// Returns the in-memory size of the replies that have not been sent yet.
    #[inline]
    pub const fn unsent_bytes(&self) -> usize {
        self.replies.bytes() + self.sending_bytes
    }

    /// Returns whether a send is in flight.
    pub const fn is_sending(&self) -> bool {
        self.sending
    }

    /// True when receiving is paused by the owner.
    pub const fn is_paused(&self) -> bool {
        self.paused
    }

    /// Returns whether a frame has begun, and only the peer's bytes are missing to complete it.
    pub fn has_partial_frame(&self) -> bool {
        match &self.receiving {
            Receiving::Pooled(partial) => partial.as_ref().is_some_and(|bytes| !bytes.is_empty()),
            Receiving::Announced { .. } => false,
            Receiving::Bulk { .. } => true,
        }
    }

    /// Starts receiving.
    pub fn start<M>(&mut self, ops: &mut Vec<Op<M>>) {
        assert!(!self.armed, "a connection starts once");
        self.armed = true;
        ops.push(Op::Receive { socket: self.socket });
    }

    /// Handles data from the driver's pool. Complete frames are appended to `frames` without their
    /// prefix.
    pub fn on_received<M>(
        &mut self,
        data: Bytes,
        pool: &BufferPool,
        frames: &mut Vec<Bytes>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), FrameError> {
        let partial = match &mut self.receiving {
            Receiving::Pooled(partial) => partial.take(),
            Receiving::Announced { frame_bytes, head } => {
                // The frame has not been admitted, so its data is put together and parsed again.
                let prefix = u32::try_from(*frame_bytes).expect("it was parsed from four bytes");
                let joined = [&prefix.to_be_bytes()[..], head, &data].concat();
                self.receiving = Receiving::Pooled(None);
                return self.split_frames(joined.into(), pool, frames, ops);
            }
            Receiving::Bulk { .. } => unreachable!("pooled bytes arrive during a bulk receive"),
        };

        let rest = match partial {
            None => data,
            Some(partial) => match self.complete_partial(partial, data, pool, frames, ops)? {
                Some(rest) => rest,
                None => return Ok(()),
            },
        };
        self.split_frames(rest, pool, frames, ops)
    }

    /// Completes a partial frame from the start of `data`. Returns the remaining data, or `None` if
    /// the frame is still incomplete.
    fn complete_partial<M>(
        &mut self,
        mut partial: PooledBuffer,
        mut data: Bytes,
        pool: &BufferPool,
        frames: &mut Vec<Bytes>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<Option<Bytes>, FrameError> {
        if partial.len() < PREFIX_BYTES {
            let missing = (PREFIX_BYTES - partial.len()).min(data.len());
            partial.as_mut_vec().extend_from_slice(&data.split_to(missing));
        }

        if let Some(length) = self.frame_length(&partial)? {
            let total_bytes = PREFIX_BYTES + length;
            if partial.len() == PREFIX_BYTES && length > BULK_BYTES_MIN {
                // The prefix is now complete, but the length that it claims is not trusted yet.
                if data.len() >= length {
                    frames.push(data.split_to(length));
                    return Ok(Some(data));
                }
                self.announce(data, length, pool, ops);
                return Ok(None);
            }

            if partial.as_mut_vec().capacity() < total_bytes {
                let mut larger = pool.take(total_bytes);
                larger.as_mut_vec().extend_from_slice(&partial);
                partial = larger;
            }

            let missing = (total_bytes - partial.len()).min(data.len());
            partial.as_mut_vec().extend_from_slice(&data.split_to(missing));
            if partial.len() == total_bytes {
                frames.push(partial.freeze().slice(PREFIX_BYTES..));
                return Ok(Some(data));
            }
        }

        debug_assert!(data.is_empty(), "a partial frame takes all there is");
        self.receiving = Receiving::Pooled(Some(partial));
        Ok(None)
    }

    /// Splits complete frames off `data`. The remainder is buffered or starts a bulk receive.
    fn split_frames<M>(
        &mut self,
        mut data: Bytes,
        pool: &BufferPool,
        frames: &mut Vec<Bytes>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), FrameError> {
        while let Some(length) = self.frame_length(&data)? {
            if data.len() < PREFIX_BYTES + length {
                break;
            }
            data.advance(PREFIX_BYTES);
            frames.push(data.split_to(length));
        }
        if data.is_empty() {
            return Ok(());
        }

        let length = self.frame_length(&data)?;
        if let Some(length) = length
            && length > BULK_BYTES_MIN
        {
            data.advance(PREFIX_BYTES);
            self.announce(data, length, pool, ops);
            return Ok(());
        }

        // Allocate for the whole frame if its size is known, so that the rest needs no
        // reallocation.
        let mut partial = pool.take(length.map_or(data.len(), |length| PREFIX_BYTES + length));
        partial.as_mut_vec().extend_from_slice(&data);
        self.receiving = Receiving::Pooled(Some(partial));
        Ok(())
    }

    /// Handles a filled bulk buffer, and appends the frame to `frames` if it is complete.
    pub fn on_filled<M>(
        &mut self,
        mut buffer: PooledBuffer,
        pool: &BufferPool,
        frames: &mut Vec<Bytes>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), FrameError> {
        let Receiving::Bulk { frame_bytes, piece_bytes } = self.receiving else {
            unreachable!("a bulk buffer arrives without a bulk receive")
        };
        if buffer.len() < frame_bytes {
            if buffer.len() == buffer.as_mut_vec().capacity() {
                if let Some(reservation) = self.reservation.take() {
                    self.announce(reservation.attach(buffer), frame_bytes, pool, ops);
                    return Ok(());
                }

                // A very large frame's buffer grows to twice the data that has arrived.
                let mut larger = pool.take((buffer.len() * 2).min(frame_bytes + PREFIX_BYTES));
                larger.as_mut_vec().extend_from_slice(&buffer);
                buffer = larger;
            }
            self.receive_piece(buffer, frame_bytes, piece_bytes, ops);
            return Ok(());
        }

        self.is_proven = true;
        let received = match self.reservation.take() {
            Some(reservation) => reservation.attach(buffer),
            None => buffer.freeze(),
        };
        let next_prefix = received.slice(frame_bytes..);
        frames.push(received.slice(..frame_bytes));

        self.receiving = Receiving::Pooled(None);
        // The buffer may also hold the next frame's length prefix, or a part of it. Another large
        // frame is again received in bulk. Otherwise pooled receives continue after these bytes.
        match self.frame_length(&next_prefix)? {
            Some(length) if length > BULK_BYTES_MIN => {
                self.announce(Bytes::new(), length, pool, ops);
            }
            Some(0) => {
                frames.push(Bytes::new());
                self.rearm(ops);
            }
            _ => {
                if !next_prefix.is_empty() {
                    let mut partial = pool.take(PREFIX_BYTES);
                    partial.as_mut_vec().extend_from_slice(&next_prefix);
                    self.receiving = Receiving::Pooled(Some(partial));
                }
                self.rearm(ops);
            }
        }
        Ok(())
    }

    /// Begins a large frame, of which `head` has arrived.
    fn announce<M>(
        &mut self,
        head: Bytes,
        frame_bytes: usize,
        pool: &BufferPool,
        ops: &mut Vec<Op<M>>,
    ) {
        self.receiving = Receiving::Announced { frame_bytes, head };
        // A metered connection waits until its owner calls `admit`, and a paused one until
        // `resume`.
        if !self.is_metered && !self.paused {
            self.admit(None, WHOLE_FRAME, pool, ops);
        }
    }

    /// Returns the size of the buffer for the frame that waits for [`Self::admit`]. The owner must
    /// then admit the frame or pause the connection.
    ///
    /// A peer's first large frame waits only once a part of it has arrived, so that a length prefix
    /// alone reserves nothing.
    #[inline]
    pub fn bytes_to_reserve(&self) -> Option<usize> {
        let Receiving::Announced { frame_bytes, head } = &self.receiving else { return None };
        let is_credible = self.is_proven || head.len() >= BULK_BYTES_MIN;
        if !is_credible {
            return None;
        }
        // The pool's buffers have sizes that are powers of two.
        Some((frame_bytes + PREFIX_BYTES).next_power_of_two())
    }

    /// Returns the size of a buffer for twice the part of the announced frame that has arrived. It
    /// can be reserved instead of [`Self::bytes_to_reserve`].
    pub fn bytes_to_continue(&self) -> Option<usize> {
        let Receiving::Announced { head, .. } = &self.receiving else { return None };
        let doubled = (2 * head.len().max(BULK_BYTES_MIN)).next_power_of_two();
        Some(doubled.min(self.bytes_to_reserve()?))
    }

    /// Returns the reservation of the frame that is being received.
    pub const fn reservation(&self) -> Option<&Reservation> {
        self.reservation.as_ref()
    }

    /// Starts receiving the announced frame into its own buffer, which keeps `reservation` until the
    /// frame's last slice is dropped. The driver reports progress about every `piece_bytes`.
    pub fn admit<M>(
        &mut self,
        reservation: Option<Reservation>,
        piece_bytes: usize,
        pool: &BufferPool,
        ops: &mut Vec<Op<M>>,
    ) {
        let Receiving::Announced { frame_bytes, ref head } = self.receiving else {
            unreachable!("a frame is admitted before it is announced")
        };

        // Without a reservation, the buffer starts at one step and grows as data arrives. The step
        // is small until the peer has completed a large frame.
        let step = match &reservation {
            Some(reservation) => reservation.bytes().saturating_sub(PREFIX_BYTES).max(head.len()),
            None if self.is_proven => BULK_STEP_BYTES.max(2 * head.len()),
            None => BULK_STEP_BYTES_UNPROVEN.max(2 * head.len()),
        };
        let mut buffer = pool.take(frame_bytes.min(step) + PREFIX_BYTES);
        buffer.as_mut_vec().extend_from_slice(head);

        self.reservation = reservation;
        self.receive_piece(buffer, frame_bytes, piece_bytes, ops);
    }

    /// Continues receiving a frame into `buffer`, up to the buffer's capacity or the frame's end.
    fn receive_piece<M>(
        &mut self,
        mut buffer: PooledBuffer,
        frame_bytes: usize,
        piece_bytes: usize,
        ops: &mut Vec<Op<M>>,
    ) {
        self.receiving = Receiving::Bulk { frame_bytes, piece_bytes };
        self.armed = false;

        let arrived = buffer.len();
        let room = buffer.as_mut_vec().capacity() - arrived;
        let missing = frame_bytes - arrived;
        let bytes_min = missing.min(room).min(piece_bytes);
        // The receive may also take the next frame's length prefix.
        let bytes_max = (missing + PREFIX_BYTES).min(room);
        ops.push(Op::ReceiveInto { socket: self.socket, buffer, bytes_min, bytes_max });
    }

    /// Starts the driver's pooled deliveries again, unless the connection is paused.
    fn rearm<M>(&mut self, ops: &mut Vec<Op<M>>) {
        self.armed = !self.paused;
        if self.armed {
            ops.push(Op::Receive { socket: self.socket });
        }
    }

    /// Pauses receiving. Data that is already in flight may still arrive, and an admitted frame is
    /// received to its end.
    pub fn pause<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if self.paused {
            return;
        }

        self.paused = true;
        if self.armed {
            self.armed = false;
            ops.push(Op::ReceiveStop { socket: self.socket });
        }
    }

    /// Resumes receiving after [`Self::pause`].
    pub fn resume<M>(&mut self, pool: &BufferPool, ops: &mut Vec<Op<M>>) {
        if !self.paused {
            return;
        }

        self.paused = false;
        match self.receiving {
            Receiving::Announced { .. } if !self.is_metered => {
                self.admit(None, WHOLE_FRAME, pool, ops);
            }
            Receiving::Announced { .. } | Receiving::Pooled(_) => self.rearm(ops),
            Receiving::Bulk { .. } => {}
        }
    }

    /// Parses the length prefix at the start of `data`, if all four bytes are present.
    #[inline]
    fn frame_length(&self, data: &[u8]) -> Result<Option<usize>, FrameError> {
        let Some(prefix) = data.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let claimed = i32::from_be_bytes(*prefix);
        let Ok(length) = usize::try_from(claimed) else {
            return Err(FrameError::Negative(claimed));
        };
        if length > self.frame_bytes_max {
            return Err(FrameError::TooLarge { length, length_max: self.frame_bytes_max });
        }
        Ok(Some(length))
    }

    /// Reserves the next slot in the reply order.
    #[inline]
    pub const fn expect_reply(&mut self) -> ReplySlot {
        self.replies.reserve()
    }

    /// Stores a reply, including its length prefix, in its slot. An empty reply only frees the
    /// slot.
    #[inline]
    pub fn reply(&mut self, slot: ReplySlot, chunks: Vec<Chunk>) {
        self.replies.put_chunks(slot, chunks);
    }

    /// Stores the reply that `encode` appends to a writer, including its length prefix, in its slot.
    #[inline]
    pub fn reply_with(&mut self, slot: ReplySlot, encode: impl FnOnce(&mut Writer)) {
        self.replies.encode(slot, encode);
    }

    /// Sends the longest prefix of ready replies, unless a send is in flight. Returns whether it
    /// sent.
    pub fn flush<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        if self.sending {
            return false;
        }
        let Some((chunks, bytes)) = self.replies.take_ready() else { return false };

        self.sending_bytes = bytes;
        self.sending = true;
        ops.push(Op::Send { socket: self.socket, chunks });
        true
    }

    /// Handles a completed send, after which [`Self::flush`] can send again.
    #[inline]
    pub fn on_sent(&mut self) {
        assert!(self.sending, "a send ends that never began");
        self.sending = false;
        self.sending_bytes = 0;
    }

    /// Asserts, in debug builds, what must hold between any two calls.
    pub fn check_invariants(&self) {
        let is_bulk = matches!(self.receiving, Receiving::Bulk { .. });
        debug_assert!(!(is_bulk && self.armed), "pooled and bulk receives overlap");
        debug_assert!(is_bulk || self.reservation.is_none(), "a reservation has no frame");
        debug_assert!(self.sending || self.sending_bytes == 0, "bytes are counted without a send");
        if let Receiving::Announced { frame_bytes, head } = &self.receiving {
            debug_assert!(head.len() < *frame_bytes, "a complete frame waits for admission");
        }
        self.replies.check_invariants();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const SOCKET: SocketId = SocketId { slot: 1, generation: 1 };

    fn frame(length: usize, fill: u8) -> Vec<u8> {
        let mut bytes = i32::try_from(length).unwrap().to_be_bytes().to_vec();
        bytes.extend(std::iter::repeat_n(fill, length));
        bytes
    }

    /// Simulates the driver: delivers `stream` in `piece`-byte parts, pooled or in bulk as
    /// requested.
    fn receive_all(stream: &[u8], piece: usize) -> Vec<Bytes> {
        let pool = BufferPool::new(1 << 24);
        let mut connection = Connection::new(SOCKET, 100 << 20);
        let mut ops: Vec<Op<()>> = Vec::new();
        let mut frames = Vec::new();
        let mut position = 0;

        connection.start(&mut ops);
        while position < stream.len() {
            match ops.pop() {
                Some(Op::ReceiveInto { mut buffer, bytes_min, bytes_max, .. }) => {
                    let target = buffer.len() + bytes_min;
                    let take = bytes_max.min(stream.len() - position);
                    assert!(take >= bytes_min, "the stream ends inside a frame");
                    buffer.as_mut_vec().extend_from_slice(&stream[position..position + take]);
                    position += take;
                    assert!(buffer.len() >= target);
                    connection.on_filled(buffer, &pool, &mut frames, &mut ops).unwrap();
                }
                _ => {
                    let end = stream.len().min(position + piece);
                    let data = Bytes::copy_from_slice(&stream[position..end]);
                    position = end;
                    connection.on_received(data, &pool, &mut frames, &mut ops).unwrap();
                }
            }
            connection.check_invariants();
        }
        frames
    }

    #[test]
    fn frames_arrive_complete_and_in_order_however_the_stream_is_split() {
        let lengths = [0, 1, 3, 200, 70_000, 5, 17_000, 20_000, 9_000_000, 100_000, 100_000, 4];
        let stream: Vec<u8> =
            lengths.iter().zip(0..).flat_map(|(length, fill)| frame(*length, fill)).collect();

        for piece in [1, 2, 3, 5, 7, 100, 4096, 16_384, 65_536, 1 << 20, 20 << 20] {
            let frames = receive_all(&stream, piece);
            assert_eq!(frames.iter().map(Bytes::len).collect::<Vec<_>>(), lengths, "piece {piece}");
            for (frame, fill) in frames.iter().zip(0_u8..) {
                assert!(frame.iter().all(|byte| *byte == fill), "piece {piece}, frame {fill}");
            }
        }
    }

    #[test]
    fn a_frame_in_one_piece_is_not_copied() {
        let pool = BufferPool::new(1 << 20);
        let mut connection = Connection::new(SOCKET, 1 << 20);
        let mut frames = Vec::new();
        let data = Bytes::from(frame(100, 7));

        connection.on_received::<()>(data.clone(), &pool, &mut frames, &mut Vec::new()).unwrap();
        assert_eq!(frames[0].as_ptr(), data[PREFIX_BYTES..].as_ptr());
    }

    #[test]
    fn invalid_frame_lengths_are_rejected() {
        let pool = BufferPool::new(1 << 20);
        for (prefix, expected) in [
            (-1, FrameError::Negative(-1)),
            (1001, FrameError::TooLarge { length: 1001, length_max: 1000 }),
        ] {
            let mut connection = Connection::new(SOCKET, 1000);
            let data = Bytes::copy_from_slice(&i32::to_be_bytes(prefix));
            let result =
                connection.on_received::<()>(data, &pool, &mut Vec::new(), &mut Vec::new());
            assert_eq!(result, Err(expected));
        }
    }

    #[test]
    fn length_prefix_alone_allocates_only_a_small_buffer() {
        for pieces in [&[4][..], &[1, 3], &[3, 1], &[2, 10], &[20]] {
            let pool = BufferPool::new(1 << 20);
            let mut connection = Connection::new(SOCKET, 100 << 20);
            let mut ops: Vec<Op<()>> = Vec::new();
            let mut claim = i32::to_be_bytes(100 << 20).to_vec();
            claim.resize(20, 0);

            for piece in pieces {
                let data = Bytes::from(claim.drain(..*piece).collect::<Vec<u8>>());
                connection.on_received(data, &pool, &mut Vec::new(), &mut ops).unwrap();
            }

            let Some(Op::ReceiveInto { mut buffer, .. }) = ops.pop() else {
                panic!("no bulk receive after {pieces:?}")
            };
            let capacity = buffer.as_mut_vec().capacity();
            assert_eq!(capacity, BULK_STEP_BYTES_UNPROVEN + PREFIX_BYTES, "after {pieces:?}");
        }
    }

    #[test]
    fn a_metered_frame_is_received_only_with_a_reservation_and_keeps_it() {
        let pool = BufferPool::new(1 << 20);
        let budget = millrace_io::budget::Budget::new(1 << 20);
        let mut connection = Connection::new(SOCKET, 1 << 20).metered();
        let mut ops: Vec<Op<()>> = Vec::new();
        let mut frames = Vec::new();
        let mut stream = Bytes::from([frame(100_000, 1), frame(50_000, 2)].concat());

        // Memory is requested once 16 KiB have arrived, and is rounded up to a power of two.
        for wanted in [None, Some(131_072), Some(131_072)] {
            connection.on_received(stream.split_to(10_000), &pool, &mut frames, &mut ops).unwrap();
            connection.check_invariants();
            assert_eq!(connection.bytes_to_reserve(), wanted);
            assert!(ops.is_empty());
        }

        connection.admit(Some(budget.reserve(131_072, None)), 40_000, &pool, &mut ops);
        // After 29,996 bytes and one piece, 30,004 are missing. The next prefix arrives with them.
        for (expected, delivered) in [(40_000, 40_000), (30_004, 30_008)] {
            let Some(Op::ReceiveInto { mut buffer, bytes_min, .. }) = ops.pop() else {
                panic!("no bulk receive")
            };
            assert_eq!(bytes_min, expected);
            buffer.as_mut_vec().extend_from_slice(&stream.split_to(delivered));
            connection.on_filled(buffer, &pool, &mut frames, &mut ops).unwrap();
            connection.check_invariants();
        }
        assert_eq!(frames, [vec![1; 100_000]]);
        assert_eq!((connection.bytes_to_reserve(), budget.used()), (Some(65_536), 131_072));

        frames.clear();
        assert_eq!(budget.used(), 0, "the next frame must not keep the previous one's buffer");
    }

    #[test]
    fn a_metered_frame_can_reserve_its_memory_in_steps() {
        let pool = BufferPool::new(1 << 20);
        let budget = millrace_io::budget::Budget::new(1 << 20);
        let mut connection = Connection::new(SOCKET, 1 << 20).metered();
        let mut ops: Vec<Op<()>> = Vec::new();
        let mut frames = Vec::new();
        let mut stream = Bytes::from(frame(200_000, 1));
        connection.on_received(stream.split_to(20_000), &pool, &mut frames, &mut ops).unwrap();

        for step in [64 << 10, 128 << 10, 256 << 10] {
            assert_eq!(connection.bytes_to_continue(), Some(step));
            connection.admit(Some(budget.reserve(step, None)), WHOLE_FRAME, &pool, &mut ops);
            let Some(Op::ReceiveInto { mut buffer, bytes_min, .. }) = ops.pop() else {
                panic!("no bulk receive")
            };

            buffer.as_mut_vec().extend_from_slice(&stream.split_to(bytes_min));
            connection.on_filled(buffer, &pool, &mut frames, &mut ops).unwrap();
            connection.check_invariants();
            assert_eq!((budget.used(), pool.bytes_in_use()), (step, step));
        }
        assert_eq!(frames, [vec![1; 200_000]]);
    }

    fn text(text: &'static str) -> Vec<Chunk> {
        vec![Chunk::Bytes(Bytes::from_static(text.as_bytes()))]
    }

    fn sent(ops: &mut Vec<Op<()>>) -> Vec<u8> {
        match ops.pop() {
            Some(Op::Send { chunks, .. }) => chunks
                .iter()
                .flat_map(|chunk| match chunk {
                    Chunk::Bytes(bytes) => bytes.to_vec(),
                    Chunk::File { .. } | Chunk::Tls(_) => Vec::new(),
                })
                .collect(),
            _ => Vec::new(),
        }
    }

    #[test]
    fn replies_leave_in_request_order_and_the_ready_prefix_leaves_in_one_send() {
        let mut connection = Connection::new(SOCKET, 1000);
        let mut ops: Vec<Op<()>> = Vec::new();
        let slots: Vec<_> = (0..4).map(|_| connection.expect_reply()).collect();

        connection.reply(slots[1], text("b"));
        assert!(!connection.flush(&mut ops), "the first is still waiting");
        connection.reply(slots[0], text("a"));
        assert!(connection.flush(&mut ops));
        assert_eq!(sent(&mut ops), b"ab");

        connection.reply(slots[2], text("c"));
        assert!(!connection.flush(&mut ops), "a send is in flight");
        connection.on_sent();
        connection.reply(slots[3], Vec::new());
        assert!(connection.flush(&mut ops));
        assert_eq!(sent(&mut ops), b"c");
        assert_eq!(connection.in_flight(), 0);
    }

    #[test]
    fn encoded_replies_stay_in_order_and_only_small_ones_are_coalesced() {
        let mut connection = Connection::new(SOCKET, 1000);
        let mut ops: Vec<Op<()>> = Vec::new();
        let slots: Vec<_> = (0..6).map(|_| connection.expect_reply()).collect();
        let large = vec![b'e'; replies::COALESCE_BYTES_MAX];

        connection.reply(slots[2], text("c"));
        for (index, frame) in [(4, &large[..]), (3, b"d"), (1, b"b"), (0, b"a")] {
            connection.reply_with(slots[index], |writer| writer.raw(frame));
        }

        assert!(connection.flush(&mut ops));
        let Some(Op::Send { chunks, .. }) = ops.last() else { panic!("no send") };
        // Only "a" and "b" share a buffer: "c" is a chunk, and the large reply does not fit with
        // "d".
        assert_eq!(chunks.iter().map(Chunk::len).collect::<Vec<_>>(), [2, 1, 1, large.len()]);
        assert_eq!(sent(&mut ops), [b"abcd", &large[..]].concat());
        connection.on_sent();
        assert_eq!((connection.in_flight(), connection.unsent_bytes()), (1, 0));
    }

    #[test]
    fn paused_connection_defers_its_receive_until_resumed() {
        let pool = BufferPool::new(1 << 24);
        let mut connection = Connection::new(SOCKET, 1 << 20);
        let mut ops: Vec<Op<()>> = Vec::new();

        connection.start(&mut ops);
        connection.pause(&mut ops);
        assert_matches!(ops.pop(), Some(Op::ReceiveStop { .. }));

        // Data that was already in flight starts a bulk frame, whose receive is deferred.
        ops.clear();
        let head = Bytes::copy_from_slice(&frame(100_000, 1)[..1000]);
        connection.on_received(head, &pool, &mut Vec::new(), &mut ops).unwrap();
        assert!(ops.is_empty());

        connection.resume(&pool, &mut ops);
        // The 1,000 bytes were the prefix and 996 bytes of the frame.
        assert_matches!(ops.pop(), Some(Op::ReceiveInto { bytes_min: 99_004, .. }));
    }
}
