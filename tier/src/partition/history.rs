//! Compares a log with its tier where leader epochs cannot.
//!
//! A single node keeps its epoch across restarts. If it has run on an old copy of its disk while
//! the store was unreachable, it has assigned uploaded offsets to other records of the same epoch.

use millrace_engine::{BatchIter, Offset, UploadSource};

use crate::format::Manifest;
use crate::task::Io;
use crate::{Result, Settings, read};

/// The bytes that are read from the log at a time, unless a batch is larger.
const READ_BYTES: u32 = 16 << 10;

/// Returns whether the log and the tier have different batches at `offset`. Damage proves nothing.
pub(super) async fn differs(
    io: &Io,
    settings: &Settings,
    manifest: &Manifest,
    source: UploadSource,
    offset: Offset,
) -> Result<bool> {
    let Some(entry) = manifest.entries_from(offset).next().copied() else { return Ok(false) };
    let stored = match read::chunk_at(io, settings, manifest.prefix, entry, offset).await {
        Err(error) if error.is_damage() => None,
        result => result?.and_then(|chunk| checksum_at(&chunk, offset)),
    };
    if stored.is_none() {
        return Ok(false);
    }

    // The read grows until it includes the whole batch with `offset`.
    let available = u32::try_from(source.length - source.position).unwrap_or(u32::MAX);
    let mut length = READ_BYTES.min(available);
    loop {
        let bytes = io.read_at("the log".as_ref(), &source.file, source.position, length).await?;
        let local = checksum_at(&bytes, offset);
        let has_passed = BatchIter::new(&bytes).any(|batch| batch.header.next_offset() > offset);
        if has_passed || length == available || u64::from(length) > settings.object_bytes {
            return Ok(local.is_some() && local != stored);
        }
        length = length.saturating_mul(4).min(available);
    }
}

/// Returns the checksum of the batch with this offset, if it is intact and has all its records.
fn checksum_at(batches: &[u8], offset: Offset) -> Option<u32> {
    let batch = BatchIter::new(batches).find(|batch| batch.header.next_offset() > offset)?;
    let header = batch.header;
    let is_whole = header.base_offset <= offset && header.record_count > header.last_offset_delta;
    (is_whole && batch.has_valid_crc()).then_some(header.crc)
}
