//! Splits the bytes of one connection into frames, in one reused buffer.

use std::io::{self, Read as _};
use std::net::TcpStream;
use std::ops::Range;

/// The initial size of the buffer.
const BUFFER_BYTES: usize = 64 * 1024;
/// A read stops after a frame above this size and the next frame's length field, so that
/// `Inbox::compact` has little to move.
const EXACT_BYTES: usize = 16 * 1024;
/// A frame's length field.
const LENGTH_BYTES: usize = 4;
/// A broker's default limit on the size of a request.
const FRAME_BYTES_MAX: usize = 100 * 1024 * 1024;

/// The received bytes of one connection that have not been handled.
#[derive(Debug)]
pub(super) struct Inbox {
    buffer: Vec<u8>,
    filled: usize,
    /// The start of the first frame that has not been taken.
    start: usize,
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self { buffer: vec![0; BUFFER_BYTES], filled: 0, start: 0 }
    }

    /// Returns the size of the next frame, including its length field, once that has arrived.
    fn frame_bytes(&self) -> io::Result<Option<usize>> {
        let Some(field) = self.buffer[self.start..self.filled].first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let body = u32::from_be_bytes(*field) as usize;
        if body > FRAME_BYTES_MAX {
            return Err(io::Error::other(format!("invalid frame size: {body} bytes")));
        }
        Ok(Some(LENGTH_BYTES + body))
    }

    /// Reads once. Returns `false` at the end of the stream.
    pub(super) fn receive(&mut self, mut stream: &TcpStream) -> io::Result<bool> {
        debug_assert_eq!(self.start, 0, "compacted after the last take");
        // A read stops after a large frame and the next length field, so that `compact` has little
        // to move.
        let mut limit = self.buffer.len();
        if let Some(bytes) = self.frame_bytes()?
            && bytes > EXACT_BYTES
        {
            if bytes + LENGTH_BYTES > self.buffer.len() {
                self.buffer.resize(bytes + LENGTH_BYTES, 0);
            }
            limit = bytes + LENGTH_BYTES;
        }

        let count = stream.read(&mut self.buffer[self.filled..limit])?;
        self.filled += count;
        Ok(count > 0)
    }

    /// Returns the next complete frame, as a range of [`Self::bytes`].
    pub(super) fn take(&mut self) -> io::Result<Option<Range<usize>>> {
        match self.frame_bytes()? {
            Some(bytes) if self.start + bytes <= self.filled => {
                let frame = self.start..self.start + bytes;
                self.start += bytes;
                Ok(Some(frame))
            }
            Some(_) | None => Ok(None),
        }
    }

    /// The buffer that ranges of [`Self::take`] point into, until [`Self::compact`].
    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer
    }

    /// Moves what is left to the front.
    pub(super) fn compact(&mut self) {
        self.buffer.copy_within(self.start..self.filled, 0);
        self.filled -= self.start;
        self.start = 0;
    }
}
