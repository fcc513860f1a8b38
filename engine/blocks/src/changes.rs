//! The sequences that change which file holds a segment.
//!
//! The new file is durable before the old one is removed, and that removal is durable before
//! anything else changes the segment. After a crash, two files of one segment therefore agree.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use millrace_engine::SpaceReservation;
use millrace_engine::segment::{file_name, log_name};
use millrace_io::task::{Io, Priority, Request};
use millrace_io::{FileRef, IoError, IoErrorKind};

use crate::file::{CompressedFile, StoredFile};
use crate::listing::DUPLICATE_SUFFIX;
use crate::name::{COMPRESSING_SUFFIX, RESTORING_SUFFIX};
use crate::{CompressedName, block};

pub(crate) const ENOSPC: IoError = IoError { kind: IoErrorKind::NoSpace, errno: 28 };

/// The pause before a directory is synced again, after descriptors have run out.
const RETRY_MS: u64 = 100;

#[derive(Clone, Copy, Debug)]
pub(crate) enum ChangeError {
    /// The segment is as it was.
    Unchanged(IoError),
    /// The segment may have two files, so it must not change before the next startup.
    Undecided(IoError),
}

impl ChangeError {
    /// Classifies the error of a rename or a removal, which a failing device may still have made.
    fn of_first_step(error: IoError) -> Self {
        if error.kind == IoErrorKind::Device {
            Self::Undecided(error)
        } else {
            Self::Unchanged(error)
        }
    }
}

/// Makes the directory entries next to `path` durable.
async fn sync_parent(io: &Io, path: &Path) -> Result<(), IoError> {
    loop {
        match io.sync_dir(path.parent().unwrap_or(path).to_owned()).await {
            Err(error) if error.kind == IoErrorKind::Exhausted => {
                io.submit(Request::Sleep(RETRY_MS)).await?;
            }
            result => return result,
        }
    }
}

/// Removes a file whose replacement has just been named or found.
async fn remove_replaced(io: &Io, path: PathBuf) -> Result<(), IoError> {
    sync_parent(io, &path).await?;
    io.remove(path.clone()).await?;
    sync_parent(io, &path).await
}

/// Removes an obsolete file of a listing. If it is renamed instead, this returns its new path.
pub(crate) async fn remove_obsolete(
    io: &Io,
    path: PathBuf,
    compared: Option<CompressedName>,
) -> Result<Option<PathBuf>, IoError> {
    let is_redundant = match compared {
        Some(name) => {
            agrees_with_log_file(io, &path.with_file_name(log_name(name.base)), name).await
        }
        None => Ok(true),
    };
    match is_redundant {
        Ok(true) => return remove_replaced(io, path).await.map(|()| None),
        Err(error) if error.kind == IoErrorKind::Exhausted => return Err(error),
        Ok(false) | Err(_) => {}
    }

    let mut duplicate = path.clone();
    duplicate.as_mut_os_string().push(DUPLICATE_SUFFIX);
    sync_parent(io, &duplicate).await?;
    io.rename(path, duplicate.clone()).await?;
    sync_parent(io, &duplicate).await?;
    Ok(Some(duplicate))
}

async fn agrees_with_log_file(
    io: &Io,
    segment: &Path,
    name: CompressedName,
) -> Result<bool, IoError> {
    let (original, length) = io.open(segment.to_owned()).await?;
    let stored = StoredFile::open(io, segment, name).await?;

    for entry in stored.table.entries().iter().filter(|entry| entry.original_position < length) {
        let block = stored.load(io, *entry, Priority::Foreground).await?;
        let bytes =
            io.read(&original, entry.original_position, entry.header.original_bytes()).await?;
        if bytes != block[entry.range_of(&(0..length))] {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Gives a synced temporary file the name `new`, and removes `old`.
async fn swap(io: &Io, temporary: PathBuf, new: PathBuf, old: PathBuf) -> Result<(), ChangeError> {
    if let Err(error) = io.rename(temporary.clone(), new).await {
        // If this fails too, the next startup removes the file.
        let _ = io.remove(temporary).await;
        return Err(ChangeError::of_first_step(error));
    }
    remove_replaced(io, old).await.map_err(ChangeError::Undecided)
}

/// Replaces a `.log` file by the output of its compression.
pub(crate) async fn replace(
    io: &Io,
    segment: &Path,
    name: CompressedName,
) -> Result<(), ChangeError> {
    let temporary = segment.with_file_name(file_name(name.base, COMPRESSING_SUFFIX));
    swap(io, temporary, segment.with_file_name(name.to_string()), segment.to_owned()).await
}

/// Removes a compressed file, or renames it to `deleted`.
pub(crate) async fn delete(
    io: &Io,
    segment: &Path,
    name: CompressedName,
    deleted: Option<PathBuf>,
) -> Result<(), ChangeError> {
    let path = segment.with_file_name(name.to_string());
    let deletion = match deleted {
        Some(deleted) => io.rename(path, deleted),
        None => io.remove(path),
    };

    deletion.await.map_err(ChangeError::of_first_step)?;
    sync_parent(io, segment).await.map_err(ChangeError::Undecided)
}

/// Replaces a compressed file by a `.log` file of at most `bytes_max`, and returns that.
pub(crate) async fn restore(
    io: &Io,
    segment: &Path,
    name: CompressedName,
    bytes_max: u64,
    mut space: SpaceReservation,
) -> Result<FileRef, ChangeError> {
    let source = StoredFile::open(io, segment, name).await.map_err(ChangeError::Unchanged)?;
    let temporary = segment.with_file_name(file_name(name.base, RESTORING_SUFFIX));
    let target = io.create(temporary.clone()).await.map_err(ChangeError::Unchanged)?;

    if let Err(error) = decompress(io, &source, &target, bytes_max, &mut space).await {
        let _ = io.remove(temporary).await;
        return Err(ChangeError::Unchanged(error));
    }
    swap(io, temporary, segment.to_owned(), segment.with_file_name(name.to_string())).await?;
    Ok(target)
}

async fn decompress(
    io: &Io,
    source: &StoredFile,
    target: &FileRef,
    bytes_max: u64,
    space: &mut SpaceReservation,
) -> Result<(), IoError> {
    io.truncate(target, 0).await?;
    for entry in source.table.entries().iter().filter(|entry| entry.original_position < bytes_max) {
        let mut block = source.load(io, *entry, Priority::Foreground).await?;
        block.truncate(usize::try_from(bytes_max - entry.original_position).unwrap_or(usize::MAX));
        space.check(block.len() as u64).map_err(|_| ENOSPC)?;
        space.record_written(block.len() as u64);
        io.write_at(target, entry.original_position, block).await?;
    }
    io.sync(target).await
}

/// Makes a compressed segment hold `bytes` at `position`, if that needs no space. Returns false if
/// the segment must be restored first.
///
/// A recovery without a checkpoint writes the bytes that are present already. A repair writes whole
/// blocks, whose encoding has the size and the CRC that the table lists, and is written over the damage.
pub(crate) async fn write_in_place(
    io: &Io,
    file: &CompressedFile,
    mut position: u64,
    mut bytes: Bytes,
) -> Result<bool, IoError> {
    let mut repaired = Vec::new();
    while !bytes.is_empty() {
        let Some(entry) = file.stored.table.find(position) else { return Ok(false) };
        let range = entry.range_of(&(position..position + bytes.len() as u64));
        let part = bytes.split_to(range.len());
        position = entry.original_end();

        if file.stored.load(io, entry, Priority::Foreground).await?[range] == part {
            continue;
        }
        match io.compute_with(Priority::Foreground, part, |part| block::encode(&part)).await? {
            Ok((header, block)) if header == entry.header => {
                repaired.push((entry.stored_position, block));
            }
            Ok(_) | Err(_) => return Ok(false),
        }
    }
    if repaired.is_empty() {
        return Ok(true);
    }

    let path = file.segment.with_file_name(file.name.to_string());
    let (target, _) = io.open_for_writing(path).await?;
    for (stored_position, block) in repaired {
        io.write_at(&target, stored_position, block.into()).await?;
    }
    io.sync(&target).await.map(|()| true)
}
