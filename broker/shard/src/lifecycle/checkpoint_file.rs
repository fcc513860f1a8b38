//! The file operations of periodic checkpoints: replacing a file, and appending an increment.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_engine::ShardCheckpoint;
use millrace_io::task::Io;

use crate::lifecycle::load::ARCHIVE_BYTES_MAX;

/// Increments are merged into their checkpoint when they exceed both its size and this one.
const INCREMENTS_BYTES_MIN: u64 = 16 << 10;

/// A file that this process has written. The operations return `None` if they fail, as on a full
/// disk. The file then still reads as it did before, or as it should after.
#[derive(Clone, Copy, Debug)]
pub(super) struct CheckpointFile {
    /// The length without the increments.
    pub base_bytes: u64,
    bytes: u64,
    /// Whether the file's name survives a power failure.
    is_name_durable: bool,
}

impl CheckpointFile {
    /// Writes a temporary file, and renames it to `path`.
    pub(super) async fn replace(
        io: Io,
        path: PathBuf,
        content: Bytes,
        must_sync: bool,
    ) -> Option<Self> {
        let bytes = content.len() as u64;
        if must_sync {
            io.write_whole(path, content).await.ok()?;
        } else {
            let mut temporary = path.clone();
            temporary.as_mut_os_string().push(".tmp");

            let file = io.create(temporary.clone()).await.ok()?;
            io.truncate(&file, 0).await.ok()?;
            io.write(&file, content).await.ok()?;
            io.rename(temporary, path).await.ok()?;
        }
        Some(Self { base_bytes: bytes, bytes, is_name_durable: must_sync })
    }

    /// Whether the file may remain as it is if nothing has changed.
    pub(super) const fn is_durable_enough(self, must_sync: bool) -> bool {
        self.is_name_durable || !must_sync
    }

    /// Appends an increment to a shard checkpoint, and merges the increments if that is due.
    pub(super) async fn append(
        mut self,
        io: Io,
        path: PathBuf,
        increment: Bytes,
        must_sync: bool,
    ) -> Option<Self> {
        let (file, length) = io.open_for_writing(path.clone()).await.ok()?;
        if length != self.bytes {
            // Another program has changed or removed the file.
            return None;
        }

        self.bytes += increment.len() as u64;
        if !increment.is_empty() {
            io.write_at(&file, length, increment).await.ok()?;
        }
        if must_sync {
            io.sync(&file).await.ok()?;
        }
        drop(file);

        if !self.is_durable_enough(must_sync) {
            io.sync_dir(path.parent()?.to_owned()).await.ok()?;
            self.is_name_durable = true;
        }
        if self.bytes - self.base_bytes <= self.base_bytes.max(INCREMENTS_BYTES_MIN) {
            return Some(self);
        }

        // Merging the file on another thread spares the shard a visit of all its producers.
        let content = io.read_whole(path.clone(), ARCHIVE_BYTES_MAX).await.ok()?;
        let merged = io.offload(content, ShardCheckpoint::merge).await.ok()?.ok()?;
        Self::replace(io, path, merged.into(), must_sync).await
    }
}
