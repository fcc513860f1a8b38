//! Writes the compressed form of a segment to a temporary file, and reads it back.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use millrace_engine::scrub::SegmentExtent;
use millrace_engine::segment::{file_name, log_name};
use millrace_engine::{DiskBudget, Offset, Shortfall, SpaceReservation, SpaceUse};
use millrace_io::reread::exact;
use millrace_io::task::{Io, Priority};
use millrace_io::{FileRef, IoError, ShardId};

use crate::CompressedName;
use crate::block::{self, BLOCK_BYTES, EncodeError, Header};
use crate::name::COMPRESSING_SUFFIX;
use crate::table::Table;

/// This file of a partition has the offsets of its latest segments that did not compress, so that a
/// restart does not sample them again.
pub const INCOMPRESSIBLE_FILE: &str = "incompressible-offsets";

/// A temporary file that is durable, and has been read back to the bytes of its segment.
#[derive(Clone, Copy, Debug)]
pub struct Compressed {
    /// The name that the file will get.
    pub name: CompressedName,
    /// The length of the file.
    pub stored_bytes: u64,
}

/// Why a segment stays as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompressError {
    /// The segments up to this offset do not shrink enough, or have unsupported batches.
    #[error("it does not compress")]
    Incompressible(Offset),
    /// A batch is invalid.
    #[error(transparent)]
    Encode(EncodeError),
    /// The compressed file does not give the original bytes.
    #[error("the compressed file was read back to other bytes")]
    Mismatch,
    /// A file operation has failed.
    #[error(transparent)]
    Io(#[from] IoError),
    /// The caller has cancelled the job.
    #[error("it has changed")]
    Cancelled,
    /// The disk's budget has no room for the temporary file.
    #[error(transparent)]
    NoRoom(#[from] Shortfall),
}

/// The compression of one segment. The caller keeps a reference, with which it controls the task.
#[derive(Debug)]
pub struct Job {
    dir: PathBuf,
    extent: SegmentExtent,
    modified_ms: i64,
    budget: Option<(Arc<DiskBudget>, ShardId)>,
    /// The space of the temporary file, which lasts as long as the job.
    space: Mutex<SpaceReservation>,
    is_urgent: AtomicBool,
    is_cancelled: AtomicBool,
}

impl Job {
    /// Describes a job. Its writes count in the budget of its disk, as those of a shard.
    pub fn new(
        dir: PathBuf,
        extent: SegmentExtent,
        modified_ms: i64,
        budget: Option<(Arc<DiskBudget>, ShardId)>,
    ) -> Self {
        Self {
            dir,
            extent,
            modified_ms,
            budget,
            space: Mutex::new(SpaceReservation::UNLIMITED),
            is_urgent: false.into(),
            is_cancelled: false.into(),
        }
    }

    /// Returns the partition's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the segment.
    pub const fn extent(&self) -> SegmentExtent {
        self.extent
    }

    /// Chooses whether the next blocks wait for idle time.
    pub fn set_urgent(&self, is_urgent: bool) {
        self.is_urgent.store(is_urgent, Ordering::Relaxed);
    }

    /// Makes the task end after its current block.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::cancel`] was called.
    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }

    /// Runs the job. Its result goes to [`crate::SegmentFiles::replace`] or [`Self::discard`].
    pub async fn run(&self, io: &Io) -> Result<Compressed, CompressError> {
        let SegmentExtent { base, end, .. } = self.extent;
        let path = self.dir.join(INCOMPRESSIBLE_FILE);
        let content = io.read_whole(path.clone(), 64).await.unwrap_or_default();
        let known = parse_range(&content).unwrap_or(base..base);
        if known.start <= base && end <= known.end {
            return Err(CompressError::Incompressible(known.end));
        }

        let result = self.write_and_verify(io).await;
        if result.is_err() {
            self.discard(io).await;
        }
        if matches!(result, Err(CompressError::Incompressible(_))) && end > known.end {
            // The file is only a hint.
            let start = if known.end == base { known.start } else { base };
            let _ = io.write_whole(path, format!("{start} {end}\n").into()).await;
        }
        result
    }

    /// Removes the temporary file. If that fails, the next startup removes it.
    pub async fn discard(&self, io: &Io) {
        let _ = io.remove(self.temporary()).await;
    }

    fn space(&self) -> MutexGuard<'_, SpaceReservation> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn temporary(&self) -> PathBuf {
        self.dir.join(file_name(self.extent.base, COMPRESSING_SUFFIX))
    }

    /// Returns the priority of the next step, if there is to be one.
    fn priority(&self) -> Result<Priority, CompressError> {
        if self.is_cancelled() {
            Err(CompressError::Cancelled)
        } else if self.is_urgent.load(Ordering::Relaxed) {
            Ok(Priority::Foreground)
        } else {
            Ok(Priority::Background)
        }
    }

    async fn write_and_verify(&self, io: &Io) -> Result<Compressed, CompressError> {
        let incompressible = CompressError::Incompressible(self.extent.end);
        let Ok(original_bytes @ 1..) = u32::try_from(self.extent.bytes) else {
            return Err(incompressible);
        };
        if let Some((budget, shard)) = &self.budget {
            let bytes_max = self.extent.bytes - self.extent.bytes / 8;
            *self.space() = budget.reserve(*shard, SpaceUse::Temporary, bytes_max)?;
        }

        let (source, _) = io.open(self.dir.join(log_name(self.extent.base))).await?;
        let target = io.create(self.temporary()).await?;
        io.truncate(&target, 0).await?;

        let mut table = Table::default();
        while table.original_bytes() < self.extent.bytes {
            let (header, block) = self.encode_at(io, &source, table.original_bytes()).await?;
            let position = table.stored_bytes();
            table.push(header);

            // The first block is the sample, unless a large batch has cut it short.
            let is_sampled = table.original_bytes() >= original_bytes.min(BLOCK_BYTES / 2).into();
            if is_sampled && !block::is_worthwhile(table.original_bytes(), table.stored_bytes()) {
                return Err(incompressible);
            }
            self.write(io, &target, position, block).await?;
        }

        let encoded = table.encode();
        let stored_bytes = table.stored_bytes() + encoded.len() as u64;
        self.write(io, &target, table.stored_bytes(), encoded).await?;
        io.sync(&target).await?;

        io.drop_cache(&target, 0, stored_bytes);
        self.verify(io, &source, &target, &table).await?;
        let name = CompressedName::new(self.extent.base, original_bytes, self.modified_ms);
        Ok(Compressed { name, stored_bytes })
    }

    async fn encode_at(
        &self,
        io: &Io,
        source: &FileRef,
        position: u64,
    ) -> Result<(Header, Vec<u8>), CompressError> {
        let left = u32::try_from(self.extent.bytes - position).unwrap_or(u32::MAX);
        let mut length = left.min(BLOCK_BYTES);
        loop {
            let input = self.read(io, source, position, length).await?;
            match io.compute_with(self.priority()?, input, |input| block::encode(&input)).await? {
                Err(EncodeError::Incomplete(bytes)) if bytes <= left => length = bytes,
                Err(EncodeError::Unsupported) => {
                    return Err(CompressError::Incompressible(self.extent.end));
                }
                result => return result.map_err(CompressError::Encode),
            }
        }
    }

    async fn verify(
        &self,
        io: &Io,
        source: &FileRef,
        target: &FileRef,
        table: &Table,
    ) -> Result<(), CompressError> {
        let matches = |(header, stored, original): (Header, Bytes, Bytes)| {
            Header::parse(&stored) == Ok(header)
                && block::decode(header, &stored).is_ok_and(|decoded| decoded == original)
        };

        for entry in table.entries() {
            let header = entry.header;
            let stored =
                self.read(io, target, entry.stored_position, header.stored_bytes()).await?;
            let original =
                self.read(io, source, entry.original_position, header.original_bytes()).await?;
            if !io.compute_with(self.priority()?, (header, stored, original), matches).await? {
                return Err(CompressError::Mismatch);
            }
        }

        let encoded = table.encode();
        let length = u32::try_from(encoded.len()).expect("a segment has few blocks");
        let stored = self.read(io, target, table.stored_bytes(), length).await?;
        if stored == encoded { Ok(()) } else { Err(CompressError::Mismatch) }
    }

    async fn read(
        &self,
        io: &Io,
        file: &FileRef,
        position: u64,
        length: u32,
    ) -> Result<Bytes, CompressError> {
        Ok(exact(io.read_with(self.priority()?, file, position, length).await, length)?)
    }

    async fn write(
        &self,
        io: &Io,
        file: &FileRef,
        position: u64,
        bytes: Vec<u8>,
    ) -> Result<(), CompressError> {
        self.space().check(bytes.len() as u64)?;
        self.space().record_written(bytes.len() as u64);
        Ok(io.write_with(self.priority()?, file, position, bytes.into()).await?)
    }
}

fn parse_range(content: &[u8]) -> Option<Range<Offset>> {
    let (start, end) = str::from_utf8(content).ok()?.trim().split_once(' ')?;
    Some(Offset(start.parse().ok()?)..Offset(end.parse().ok()?))
}
