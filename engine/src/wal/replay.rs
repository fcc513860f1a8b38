//! Replays a write-ahead log's writes into one partition log, as the first step of its recovery.
//!
//! ```text
//! open the segment ─▶ for each chunk: read it ─▶ read the entries that differ ─▶ write it
//! ```
//!
//! Replay is idempotent, because it writes the same bytes to the same positions. It also rewrites
//! data that appears to be present, because after a failed fsync the page cache may hold data that
//! the disk lacks. Recovery syncs the segment before the log opens.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::{FileRef, IoError, IoErrorKind, Op, Token};

use crate::Offset;
use crate::batch::HEADER_BYTES;
use crate::batch::walk::BatchIter;
use crate::crc::crc32c;
use crate::wal::scan::Entry;

/// A chunk takes no further entry once it has this many bytes.
const CHUNK_BYTES: u64 = 256 << 10;

/// The entries of one log in one write-ahead log.
#[derive(Clone, Debug)]
pub struct Tail {
    /// The write-ahead log.
    pub file: FileRef,
    /// At least one entry. All are for the same segment, in ascending order.
    pub entries: Arc<[Entry]>,
}

/// The result of a replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replayed {
    /// The number of batches that the segment had lost in whole or in part.
    pub restored: u64,
    /// The base offset of the first of those batches.
    pub restored_from: Option<Offset>,
    /// The offset from which the segment holds different batches and was left unchanged. Another
    /// program has used the directory since the crash.
    pub foreign_from: Option<Offset>,
    /// The segment, if it was removed externally, so that neither it nor a later one exists.
    pub missing_segment: Option<Offset>,
    /// Whether the write-ahead log has entries that did not become part of the log.
    pub is_partial: bool,
}

/// The state of replaying one log's writes.
#[derive(Debug)]
pub(crate) struct Replay {
    tail: Tail,
    segment: FileRef,
    /// The current length of the segment's file.
    segment_bytes: u64,
    /// The entries of the current chunk that are not yet known to be in `bytes`. The entries of a
    /// chunk are adjacent in the segment.
    chunk: Range<usize>,
    /// The position of the chunk in the segment.
    position: u64,
    /// The length of the part of the chunk that lies within the file.
    stored_bytes: u32,
    /// The content of the chunk, once the segment has been read.
    bytes: Option<Vec<u8>>,
}

/// The next operation of a replay.
pub(crate) enum Request {
    Read { file: FileRef, position: u64, length: u32 },
    Write { file: FileRef, position: u64, bytes: Bytes },
}

impl Request {
    pub(crate) fn into_op<M>(self, token: Token) -> Op<M> {
        match self {
            Self::Read { file, position, length } => Op::Read { token, file, position, length },
            Self::Write { file, position, bytes } => {
                Op::Write { token, file, position, chunks: vec![bytes] }
            }
        }
    }
}

impl Replay {
    /// Creates a replay of the entries that end after the first `synced` bytes of the segment.
    pub(crate) fn new(tail: Tail, segment: FileRef, segment_bytes: u64, synced: u64) -> Self {
        let first = tail.entries.partition_point(|entry| entry.end() <= synced.min(segment_bytes));
        Self {
            tail,
            segment,
            segment_bytes,
            chunk: first..first,
            position: 0,
            stored_bytes: 0,
            bytes: None,
        }
    }

    /// Starts the next chunk. Returns `None` if the replay is complete.
    pub(crate) fn next_chunk(&mut self, outcome: &mut Replayed) -> Option<Request> {
        self.position = self.tail.entries.get(self.chunk.end)?.target.position;
        if self.position > self.segment_bytes {
            // The entry follows a lost write, so it was never acknowledged.
            outcome.is_partial = true;
            return None;
        }

        let mut length = 0;
        while let Some(entry) = self.tail.entries.get(self.chunk.end)
            && entry.target.position == self.position + u64::from(length)
            && u64::from(length) < CHUNK_BYTES
        {
            length = entry.length.saturating_add(length);
            self.chunk.end += 1;
        }

        // The segment may have lost the end of the chunk.
        self.stored_bytes =
            length.min(u32::try_from(self.segment_bytes - self.position).unwrap_or(u32::MAX));
        let length = self.stored_bytes;
        Some(Request::Read { file: self.segment.clone(), position: self.position, length })
    }

    /// Handles the data of the last read. Returns `None` if the replay ends early.
    pub(crate) fn on_read(
        &mut self,
        read: &[u8],
        outcome: &mut Replayed,
    ) -> Result<Option<Request>, IoError> {
        // The first read is from the segment. Each later one fetches an entry that differs there.
        let (mut bytes, mut fetched) = match self.bytes.take() {
            Some(bytes) => (bytes, Some(read)),
            None if read.len() < self.stored_bytes as usize => return Err(IoError::SHORT_READ),
            None => (read.to_vec(), None),
        };

        for entry in &self.tail.entries[self.chunk.clone()] {
            let start = usize::try_from(entry.target.position - self.position).expect("in memory");
            let end = start + entry.length as usize;
            if let Some(batches) = fetched.take() {
                if batches.len() != end - start || crc32c(batches) != entry.crc {
                    // The write-ahead log had other bytes here when it was scanned.
                    return Err(IoError { kind: IoErrorKind::Device, errno: 0 });
                }
                if !outcome.compare(&bytes[start..], batches) {
                    return Ok(None);
                }
                bytes.resize(bytes.len().max(end), 0);
                bytes[start..end].copy_from_slice(batches);
            } else if bytes.get(start..end).is_none_or(|stored| crc32c(stored) != entry.crc) {
                self.bytes = Some(bytes);
                return Ok(Some(Request::Read {
                    file: self.tail.file.clone(),
                    position: entry.source,
                    length: entry.length,
                }));
            }
            self.chunk.start += 1;
        }

        self.segment_bytes = self.segment_bytes.max(self.position + bytes.len() as u64);
        Ok(Some(Request::Write {
            file: self.segment.clone(),
            position: self.position,
            bytes: Bytes::from(bytes),
        }))
    }
}

impl Replayed {
    /// Counts the batches that the segment lacks. Returns false if it holds others in their place.
    fn compare(&mut self, mut segment: &[u8], batches: &[u8]) -> bool {
        for batch in BatchIter::new(batches) {
            let (stored, rest) = segment.split_at(batch.bytes.len().min(segment.len()));
            segment = rest;

            if is_foreign(stored, batch.bytes) {
                self.foreign_from = Some(batch.header.base_offset);
                self.is_partial = true;
                return false;
            }
            if stored != batch.bytes {
                self.restored += 1;
                self.restored_from.get_or_insert(batch.header.base_offset);
            }
        }
        true
    }
}

/// Returns whether the segment holds a different batch. A power loss leaves the original bytes or
/// zeros, and a bad disk one wrong byte, whereas another batch differs at least in its CRC.
fn is_foreign(stored: &[u8], expected: &[u8]) -> bool {
    let header = stored.iter().zip(expected).take(HEADER_BYTES);
    header.filter(|(stored, expected)| **stored != 0 && stored != expected).count() > 1
}
