//! The table at the end of a compressed segment, which locates its blocks.
//!
//! ```text
//! │ block │ block │ … │ a copy of each block's header │ CRC-32C of the copies │ their number │
//! ```
//!
//! If the table is corrupt or cut off, the headers of the blocks themselves give the same result.

use std::ops::Range;

use bytes::BufMut as _;
use millrace_engine::crc::crc32c;

use crate::block::{BLOCK_BYTES, Header};

/// A block with its positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The block's header.
    pub header: Header,
    /// The position of the block's first batch in the original file.
    pub original_position: u64,
    /// The position of the block in the compressed file.
    pub stored_position: u64,
}

impl Entry {
    /// Returns the position after the block's last batch in the original file.
    pub const fn original_end(&self) -> u64 {
        self.original_position + self.header.original_bytes() as u64
    }

    /// Returns the part of the decoded block that lies in a range of the original file.
    pub fn range_of(&self, range: &Range<u64>) -> Range<usize> {
        let index = |position: u64| {
            let position = position.clamp(self.original_position, self.original_end());
            usize::try_from(position - self.original_position).expect("a block fits in memory")
        };
        index(range.start)..index(range.end)
    }

    /// Returns the position after the block in the compressed file.
    pub(crate) const fn stored_end(&self) -> u64 {
        self.stored_position + self.header.stored_bytes() as u64
    }
}

/// The blocks of a compressed segment, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table(Vec<Entry>);

/// Two adjacent blocks hold more than [`BLOCK_BYTES`], or they would be one.
const fn blocks_max(original_bytes: u32) -> u32 {
    original_bytes / BLOCK_BYTES * 2 + 1
}

impl Table {
    /// Returns how much of the end of a file certainly includes its table.
    pub const fn bytes_max(original_bytes: u32) -> u32 {
        blocks_max(original_bytes) * Header::BYTES + 8
    }

    /// Parses the table with which `tail` ends. It must cover exactly `original_bytes`.
    pub fn parse(tail: &[u8], original_bytes: u32) -> Option<Self> {
        let (rest, count) = tail.split_last_chunk()?;
        let (rest, crc) = rest.split_last_chunk()?;
        let length = u32::from_be_bytes(*count).checked_mul(Header::BYTES)?;
        let headers = &rest[rest.len().checked_sub(length as usize)?..];
        if crc32c(headers) != u32::from_be_bytes(*crc) {
            return None;
        }

        let mut table = Self::default();
        let is_valid = headers
            .chunks(Header::BYTES as usize)
            .all(|header| table.try_push(header, original_bytes));
        (is_valid && table.original_bytes() == u64::from(original_bytes)).then_some(table)
    }

    /// Returns the bytes that follow the last block.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for entry in &self.0 {
            entry.header.write(&mut bytes);
        }

        bytes.put_u32(crc32c(&bytes));
        bytes.put_u32(u32::try_from(self.0.len()).expect("a segment has few blocks"));
        bytes
    }

    /// Adds the next block.
    pub fn push(&mut self, header: Header) {
        let original_position = self.original_bytes();
        let stored_position = self.stored_bytes();
        self.0.push(Entry { header, original_position, stored_position });
    }

    /// Adds the block whose header is at the start of `bytes`. Returns false if it cannot be the
    /// next one of a segment of `original_bytes`.
    pub fn try_push(&mut self, bytes: &[u8], original_bytes: u32) -> bool {
        let Ok(header) = Header::parse(bytes) else { return false };

        let end = self.original_bytes() + u64::from(header.original_bytes());
        let fits =
            end <= u64::from(original_bytes) && self.0.len() < blocks_max(original_bytes) as usize;
        if fits {
            self.push(header);
        }
        fits
    }

    /// Covers the rest of a segment with blocks that are corrupt.
    pub fn fill_missing(&mut self, original_bytes: u32) {
        let covered = u32::try_from(self.original_bytes()).unwrap_or(u32::MAX);
        for start in (covered..original_bytes).step_by(BLOCK_BYTES as usize) {
            self.push(Header::missing(BLOCK_BYTES.min(original_bytes - start)));
        }
    }

    /// Returns all blocks.
    pub fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Returns the block that holds a position of the original file.
    pub fn find(&self, position: u64) -> Option<Entry> {
        self.0.get(self.0.partition_point(|entry| entry.original_end() <= position)).copied()
    }

    /// Returns the length of the batches in all blocks.
    pub fn original_bytes(&self) -> u64 {
        self.0.last().map_or(0, Entry::original_end)
    }

    /// Returns the length of all blocks.
    pub fn stored_bytes(&self) -> u64 {
        self.0.last().map_or(0, Entry::stored_end)
    }
}
