//! Reads a compressed segment, with one block in memory at a time.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use millrace_blocks::CompressedName;
use millrace_blocks::block::{self, Header};
use millrace_blocks::table::{Entry, Table};
use millrace_engine::{BatchIter, Offset};

use super::Listing;

/// A reader of the original bytes of a compressed segment.
#[derive(Debug)]
pub struct CompressedFile {
    file: File,
    path: PathBuf,
    base: Offset,
    table: Table,
    /// Whether the blocks had to be found by their own headers.
    pub has_corrupt_table: bool,
    /// The position of the next read in the original file.
    pub position: u64,
    /// The block that was last read.
    loaded: Option<Entry>,
    /// Its original bytes, unless it is corrupt.
    original: Option<Vec<u8>>,
}

/// A run of blocks that do not decode.
#[derive(Clone, Debug)]
pub struct CorruptBlocks {
    /// Their range in the original file.
    pub positions: Range<u64>,
    /// The offset after the batches before them.
    pub start: Offset,
    /// The offset of the next intact batch or segment, if there is one.
    pub end: Option<Offset>,
}

impl fmt::Display for CorruptBlocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "corrupt compressed block: the offsets ")?;
        match self.end {
            Some(end) => write!(f, "{} to {} are unreadable", self.start, end.plus(-1)),
            None => write!(f, "from {} on are unreadable", self.start),
        }
    }
}

impl CompressedFile {
    /// Opens a compressed segment.
    pub fn open(path: &Path, name: CompressedName) -> io::Result<Self> {
        let file = File::open(path)?;
        let original_bytes = name.original_bytes;
        let tail_bytes = Table::bytes_max(original_bytes);
        let tail_start = file.metadata()?.len().saturating_sub(tail_bytes.into());
        let parsed = Table::parse(&read_at(&file, tail_start, tail_bytes)?, original_bytes);

        let has_corrupt_table = parsed.is_none();
        let mut table = parsed.unwrap_or_default();
        while table.original_bytes() < u64::from(original_bytes) {
            let header = read_at(&file, table.stored_bytes(), Header::BYTES)?;
            if !table.try_push(&header, original_bytes) {
                table.fill_missing(original_bytes);
            }
        }

        Ok(Self {
            file,
            path: path.to_owned(),
            base: name.base,
            table,
            has_corrupt_table,
            position: 0,
            loaded: None,
            original: None,
        })
    }

    /// Returns the original bytes of a block, unless it is corrupt.
    fn load(&mut self, entry: Entry) -> io::Result<Option<&[u8]>> {
        if self.loaded != Some(entry) {
            let stored = read_at(&self.file, entry.stored_position, entry.header.stored_bytes())?;
            self.original = block::decode(entry.header, &stored).ok();
            self.loaded = Some(entry);
        }
        Ok(self.original.as_deref())
    }

    /// Returns the bytes from the position to the end of its block, which must be intact.
    pub(super) fn rest_of_block(&mut self) -> io::Result<&[u8]> {
        let Some(entry) = self.table.find(self.position) else { return Ok(&[]) };
        let range = entry.range_of(&(self.position..u64::MAX));

        let original = self.load(entry)?.ok_or(io::ErrorKind::InvalidData)?;
        Ok(&original[range])
    }

    /// Moves past the corrupt blocks at the position, if there are any.
    pub fn skip_corrupt(&mut self) -> io::Result<Option<CorruptBlocks>> {
        let from = self.position;
        while let Some(entry) = self.table.find(self.position)
            && self.load(entry)?.is_none()
        {
            self.position = entry.original_end();
        }
        if self.position == from {
            return Ok(None);
        }

        // A corrupt block's own offsets are unreadable, so its neighbors supply them.
        let mut start = self.base;
        if let Some(previous) = from.checked_sub(1).and_then(|last| self.table.find(last))
            && let Some(batch) = BatchIter::new(self.load(previous)?.unwrap_or_default()).last()
        {
            start = batch.header.next_offset();
        }
        let end = match BatchIter::new(self.rest_of_block()?).next() {
            Some(batch) => Some(batch.header.base_offset),
            None => Listing::around(&self.path)?.bases().find(|base| *base > self.base),
        };
        Ok(Some(CorruptBlocks { positions: from..self.position, start, end }))
    }

    /// Writes the batches of all intact blocks, and returns the other blocks.
    pub fn copy_to(&mut self, target: &mut impl Write) -> io::Result<Vec<CorruptBlocks>> {
        let mut corrupt = Vec::new();
        while self.position < self.table.original_bytes() {
            corrupt.extend(self.skip_corrupt()?);

            let batches = self.rest_of_block()?;
            target.write_all(batches)?;
            self.position += batches.len() as u64;
        }
        Ok(corrupt)
    }
}

/// Reads `length` bytes, or fewer at the end of the file.
fn read_at(mut file: &File, position: u64, length: u32) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(SeekFrom::Start(position))?;
    file.take(length.into()).read_to_end(&mut bytes)?;
    Ok(bytes)
}
