//! Reads a segment file batch by batch, with one batch in memory at a time.

use std::io::Read;
use std::path::{Path, PathBuf};

use millrace_cli_base::error::CliError;
use millrace_cli_base::files;
use millrace_cli_base::segments::{self, CorruptBlocks, READ_BYTES, SegmentFile};
use millrace_engine::batch::HEADER_BYTES;
use millrace_engine::legacy::stored_header;
use millrace_engine::recovery::{Hit, find_batch};
use millrace_engine::{BatchEnd, BatchIter, BatchView, Offset};

/// After a corrupt range, the next batch is searched for in windows of this size. A larger batch is
/// not found.
const SEARCH_BYTES: u64 = 32 << 20;

#[derive(Debug)]
pub(super) struct SegmentReader {
    file: SegmentFile,
    path: PathBuf,
    /// The original length of the file.
    pub(super) bytes: u64,
    /// The byte position of the next batch.
    pub(super) position: u64,
    batch: Vec<u8>,
    /// The base offset in the file name.
    base: Offset,
}

/// The next item in a segment.
#[derive(Debug)]
pub(super) enum Step<'a> {
    /// A whole batch.
    Batch {
        /// The byte position of the batch.
        position: u64,
        /// The batch, whose CRC has not been checked.
        view: BatchView<'a>,
    },
    /// The end of the file, or only zeros up to it.
    End,
    /// Blocks of a compressed segment. The reader continues after them.
    CorruptBlocks(CorruptBlocks),
    /// Bytes that are not a valid batch.
    Damage {
        /// The byte position of the corrupt range.
        position: u64,
        /// A description of the problem.
        problem: String,
        /// The record count in the batch header at this position, if there is one.
        records: u64,
    },
}

/// Returns the base offset in a segment's file name, or 0 if it has none.
pub(super) fn base_of(path: &Path) -> i64 {
    segments::base_of(path).map_or(0, |base| base.0)
}

impl SegmentReader {
    /// Opens the file of a segment.
    pub(super) fn open(path: &Path) -> Result<Self, CliError> {
        let (file, bytes) = SegmentFile::open(path).map_err(|error| files::failed(path, &error))?;
        Ok(Self {
            file,
            path: path.to_path_buf(),
            bytes,
            position: 0,
            batch: Vec::new(),
            base: Offset(base_of(path)),
        })
    }

    pub(super) const fn has_corrupt_table(&self) -> bool {
        matches!(&self.file, SegmentFile::Compressed(file) if file.has_corrupt_table)
    }

    /// Seeks to the next valid batch after the corruption at byte `position`. Returns false if there is
    /// none.
    pub(super) fn skip_damage(&mut self, position: u64) -> Result<bool, CliError> {
        let mut from = position + 1;
        while from < self.bytes {
            self.seek_to(from)?;
            self.batch.clear();
            self.fill(SEARCH_BYTES)?;

            let reaches_end = from + self.batch.len() as u64 >= self.bytes;
            let offsets = self.base..Offset(i64::MAX);
            match find_batch(&self.batch, 0, offsets, reaches_end) {
                Hit::None => break,
                Hit::NeedsMoreData(distance) => from += distance as u64,
                Hit::Batch(distance) => {
                    self.seek_to(from + distance as u64)?;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn seek_to(&mut self, position: u64) -> Result<(), CliError> {
        self.position = position;
        self.file.seek_to(position).map_err(|error| files::failed(&self.path, &error))
    }

    /// Reads the next batch. After [`Step::Damage`], the caller must stop or call [`Self::skip_damage`].
    pub(super) fn next(&mut self) -> Result<Step<'_>, CliError> {
        if let SegmentFile::Compressed(file) = &mut self.file
            && let Some(blocks) =
                file.skip_corrupt().map_err(|error| files::failed(&self.path, &error))?
        {
            self.position = blocks.positions.end;
            return Ok(Step::CorruptBlocks(blocks));
        }

        let position = self.position;
        let remaining = self.bytes.saturating_sub(position);
        let header_bytes = remaining.min(HEADER_BYTES as u64);
        self.batch.clear();
        self.fill(header_bytes)?;
        if let Ok(header) = stored_header(&self.batch) {
            // A length beyond the end of the file must not cause a larger allocation.
            let total = remaining.min(header.bytes_total() as u64);
            self.fill(total.saturating_sub(header_bytes))?;
            // A message in an old format may be shorter than a batch header.
            if total < self.batch.len() as u64 {
                self.batch.truncate(usize::try_from(total).unwrap_or(0));
                self.seek_to(position + total)?;
                self.position = position;
            }
        }
        self.position += self.batch.len() as u64;

        let mut batches = BatchIter::new(&self.batch);
        if batches.next().is_some() {
            return Ok(self.buffered_batch(position));
        }
        let problem = match batches.end() {
            None | Some(BatchEnd::Clean) => return Ok(Step::End),
            Some(BatchEnd::Blank { .. }) => return self.check_zeros(position),
            // Preallocated space at the end of the file can be shorter than a header.
            _ if self.batch.iter().all(|byte| *byte == 0) => return self.check_zeros(position),
            Some(BatchEnd::Torn { batch_bytes: Some(bytes), .. }) => {
                format!("truncated batch: {remaining} of {bytes} bytes are present")
            }
            Some(BatchEnd::Torn { batch_bytes: None, .. }) => {
                format!("truncated batch: {remaining} bytes are less than a batch header")
            }
            Some(BatchEnd::Corrupt { error, .. }) => format!("not a batch: {error}"),
        };

        // A corrupt header may have a negative count.
        let records = stored_header(&self.batch).map_or(0, |header| header.record_count);
        Ok(Step::Damage { position, problem, records: u64::try_from(records).unwrap_or(0) })
    }

    /// Parses the batch in the buffer again, to return a view that borrows from it.
    fn buffered_batch(&self, position: u64) -> Step<'_> {
        BatchIter::new(&self.batch).next().map_or(Step::End, |view| Step::Batch { position, view })
    }

    /// Appends up to `bytes` bytes of the file to the buffer, without changing `position`.
    fn fill(&mut self, bytes: u64) -> Result<(), CliError> {
        let read = (&mut self.file).take(bytes).read_to_end(&mut self.batch);
        read.map(drop).map_err(|error| files::failed(&self.path, &error))
    }

    /// Checks a run of zeros. It is preallocated space if it extends to the end of the file.
    fn check_zeros(&mut self, position: u64) -> Result<Step<'_>, CliError> {
        loop {
            self.batch.clear();
            self.fill(READ_BYTES as u64)?;
            if self.batch.is_empty() {
                return Ok(Step::End);
            }
            if self.batch.iter().any(|byte| *byte != 0) {
                let problem = "a run of zeros is followed by data".to_owned();
                return Ok(Step::Damage { position, problem, records: 0 });
            }
        }
    }
}
