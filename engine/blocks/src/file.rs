//! An open compressed segment, which components hold like any other file.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use millrace_io::task::{Io, Priority};
use millrace_io::{FileRef, IoError};

use crate::block::{self, Header};
use crate::table::{Entry, Table};
use crate::{BlockCache, CompressedName};

/// Every write and send tests this bit of a file's id, which is cheaper than a downcast.
const COMPRESSED_ID_BIT: u64 = 1 << 63;

/// How often the decoding of a block is attempted, if its worker thread panics.
const DECODE_ATTEMPTS: u32 = 4;

/// The driver's handle of a compressed file, with its table.
#[derive(Debug)]
pub(crate) struct StoredFile {
    pub(crate) file: FileRef,
    pub(crate) table: Table,
}

impl StoredFile {
    /// Opens the compressed form of the segment whose `.log` file had the path `segment`.
    pub(crate) async fn open(
        io: &Io,
        segment: &Path,
        name: CompressedName,
    ) -> Result<Self, IoError> {
        let path = segment.with_file_name(name.to_string());
        let (file, length) = io.open(path.clone()).await?;
        let original_bytes = name.original_bytes;

        let tail_bytes = Table::bytes_max(original_bytes);
        let tail = io.read(&file, length.saturating_sub(tail_bytes.into()), tail_bytes).await;
        if let Some(table) = tail.as_ref().ok().and_then(|tail| Table::parse(tail, original_bytes))
        {
            return Ok(Self { file, table });
        }

        let mut table = Table::default();
        while table.original_bytes() < u64::from(original_bytes) {
            let position = table.stored_bytes();
            let header = io.read_with(Priority::Background, &file, position, Header::BYTES).await?;
            if !table.try_push(&header, original_bytes) {
                table.fill_missing(original_bytes);
                return Ok(Self { file, table });
            }
        }

        let stored = Self { file, table };
        if tail.is_ok() {
            // The file is readable either way, and the next scrub opens it again.
            let _ = stored.rewrite_table(io, path, length).await;
        }
        Ok(stored)
    }

    /// Replaces the corrupt table of a file of `length` bytes by the one that its blocks' headers give.
    async fn rewrite_table(&self, io: &Io, path: PathBuf, length: u64) -> Result<(), IoError> {
        let position = self.table.stored_bytes();
        let encoded = self.table.encode();
        let end = position + encoded.len() as u64;

        // With a wrong length in the last header, the table would overwrite a part of that block.
        if end != length
            && let Some(last) = self.table.entries().last()
            && self.try_load(io, *last, Priority::Background).await?.is_none()
        {
            return Ok(());
        }

        let (target, _) = io.open_for_writing(path).await?;
        io.write_at(&target, position, encoded.into()).await?;
        // No fsync follows, because a repair may be running its own, and a lost write is repeated.
        io.truncate(&target, end).await
    }

    /// Returns the original bytes of a block, or its placeholder if it is corrupt.
    pub(crate) async fn load(
        &self,
        io: &Io,
        entry: Entry,
        priority: Priority,
    ) -> Result<Bytes, IoError> {
        let original = self.try_load(io, entry, priority).await?;
        Ok(original.unwrap_or_else(|| block::placeholder(entry.header)).into())
    }

    /// Returns the original bytes of a block, or `None` if it is corrupt.
    async fn try_load(
        &self,
        io: &Io,
        entry: Entry,
        priority: Priority,
    ) -> Result<Option<Vec<u8>>, IoError> {
        // Some kernels end a foreground read early, so a blocking read confirms the corruption.
        for read_priority in [priority, Priority::Background] {
            let length = entry.header.stored_bytes();
            let stored =
                io.read_with(read_priority, &self.file, entry.stored_position, length).await?;
            if let Some(original) = decode(io, priority, entry.header, stored).await? {
                return Ok(Some(original));
            }
        }
        Ok(None)
    }

    /// Returns the position and length of the blocks that hold a range of the original file.
    pub(crate) fn stored_range(&self, position: u64, length: u64) -> Option<(u64, u64)> {
        let start = self.table.find(position)?.stored_position;
        let last = self.table.find(position.saturating_add(length.checked_sub(1)?));
        let end = last.map_or(self.table.stored_bytes(), |last| last.stored_end());
        Some((start, end - start))
    }
}

/// Decodes a block on a worker thread. Returns `None` if the block is corrupt.
///
/// A worker that panics is replaced, and the block is decoded again, because the log would take that
/// error for a failure of its disk.
async fn decode(
    io: &Io,
    priority: Priority,
    header: Header,
    stored: Bytes,
) -> Result<Option<Vec<u8>>, IoError> {
    let run = |(header, stored): (Header, Bytes)| block::decode(header, &stored).ok();

    let mut attempts = 0;
    loop {
        let result = io.compute_with(priority, (header, stored.clone()), run).await;
        attempts += 1;
        if result.is_ok() || attempts == DECODE_ATTEMPTS {
            return result;
        }
    }
}

/// The content of a [`FileRef`] that no driver may see.
#[derive(Debug)]
pub(crate) struct CompressedFile {
    /// The path that the segment's `.log` file had.
    pub(crate) segment: PathBuf,
    pub(crate) name: CompressedName,
    pub(crate) stored: StoredFile,
    /// The restored `.log` file, to which all operations go once it exists.
    pub(crate) restored: OnceLock<FileRef>,
    pub(crate) cache: Arc<BlockCache>,
}

impl CompressedFile {
    /// Returns the handle that components hold.
    pub(crate) fn into_ref(self: Arc<Self>) -> FileRef {
        FileRef::new(self.id() | COMPRESSED_ID_BIT, Arc::new(self))
    }

    #[inline]
    pub(crate) const fn is_compressed(file: &FileRef) -> bool {
        file.id() & COMPRESSED_ID_BIT != 0
    }

    pub(crate) fn of(file: &FileRef) -> Option<&Arc<Self>> {
        file.handle()
    }

    /// Replaces the handle of a restored segment. Returns the segment if it is still compressed.
    pub(crate) fn resolve(file: &mut FileRef) -> Option<Arc<Self>> {
        let compressed = Arc::clone(Self::of(file)?);
        let Some(restored) = compressed.restored.get() else { return Some(compressed) };
        *file = restored.clone();
        None
    }

    pub(crate) const fn id(&self) -> u64 {
        self.stored.file.id()
    }

    pub(crate) fn log_dir(&self) -> &Path {
        self.segment.ancestors().nth(2).unwrap_or(&self.segment)
    }
}

impl Drop for CompressedFile {
    fn drop(&mut self) {
        self.cache.remove_file(self.id());
    }
}
