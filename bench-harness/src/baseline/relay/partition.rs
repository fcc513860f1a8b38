//! The topic of the `relay` baseline: one file per partition, with its latest bytes in memory.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

/// A partition's buffer is reused once it holds this many written bytes.
const TAIL_BYTES: usize = 16 << 10;
/// The position of a batch's last offset delta.
const LAST_OFFSET_DELTA: Range<usize> = 23..27;

pub(super) struct Topic {
    dir: PathBuf,
    pub(super) name: String,
    pub(super) partitions: Vec<Partition>,
    /// The partitions with unwritten batches.
    dirty: Vec<i32>,
}

pub(super) struct Partition {
    pub(super) file: File,
    pub(super) end_offset: i64,
    /// The base offset and the file position of each batch.
    batches: Vec<(i64, usize)>,
    /// The bytes from file position `tail_start` on.
    tail: Vec<u8>,
    tail_start: usize,
    /// The length of the file.
    written: usize,
}

impl Topic {
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let dir = dir.to_owned();
        Ok(Self { dir, name: String::new(), partitions: Vec::new(), dirty: Vec::new() })
    }

    /// Replaces the topic with an empty one.
    pub(super) fn reset(&mut self, name: &str, partitions: i32) -> io::Result<()> {
        *self = Self { name: name.to_owned(), ..Self::new(&self.dir)? };
        for _ in 0..partitions {
            self.partitions.push(Partition {
                file: tempfile::tempfile_in(&self.dir)?,
                end_offset: 0,
                batches: Vec::new(),
                tail: Vec::new(),
                tail_start: 0,
                written: 0,
            });
        }
        Ok(())
    }

    pub(super) fn partition(&self, index: i32) -> Result<&Partition> {
        self.partitions.get(index as usize).context("unknown partition")
    }

    /// Queues a batch for [`Self::write`] and returns its base offset.
    pub(super) fn append(&mut self, index: i32, batch: &[u8]) -> Result<i64> {
        let log = self.partitions.get_mut(index as usize).context("unknown partition")?;
        let delta = batch.get(LAST_OFFSET_DELTA).context("the batch is truncated")?;
        let offset = log.end_offset;
        let position = log.tail_start + log.tail.len();
        // Nothing is queued for this partition yet, so its buffer holds only written bytes.
        if position == log.written {
            self.dirty.push(index);
            if log.tail.len() >= TAIL_BYTES {
                log.tail.clear();
                log.tail_start = position;
            }
        }

        log.batches.push((offset, position));
        // The assigned offset replaces the batch's base offset.
        log.tail.extend_from_slice(&offset.to_be_bytes());
        log.tail.extend_from_slice(&batch[8..]);
        log.end_offset += i64::from(i32::from_be_bytes(delta.try_into()?)) + 1;
        Ok(offset)
    }

    /// Writes the queued batches, and calls `on_written` for each of their partitions.
    pub(super) fn write(&mut self, mut on_written: impl FnMut(i32)) -> io::Result<()> {
        for index in self.dirty.drain(..) {
            let log = &mut self.partitions[index as usize];
            log.file.write_all_at(&log.tail[log.written - log.tail_start..], log.written as u64)?;
            log.written = log.tail_start + log.tail.len();
            on_written(index);
        }
        Ok(())
    }
}

impl Partition {
    /// Returns the file range from the batch that starts at `offset`. It has at least one batch if
    /// there is any, and may end within a later one.
    pub(super) fn range(&self, offset: i64, bytes_max: usize) -> Range<usize> {
        // A consumer at the tail requests the last batch, which needs no search.
        let first = match self.batches.last() {
            Some((last, _)) if *last == offset => self.batches.len() - 1,
            Some(_) | None => self.batches.partition_point(|(base, _)| *base < offset),
        };
        let position =
            |index: usize| self.batches.get(index).map_or(self.written, |&(_, start)| start);
        let start = position(first);
        let first_batch_end = position(first + 1);
        start..start.saturating_add(bytes_max).max(first_batch_end).min(self.written)
    }

    /// Returns a file range if it is in memory and small enough that a copy beats `sendfile`.
    pub(super) fn cached(&self, range: &Range<usize>) -> Option<&[u8]> {
        let start = range.start.checked_sub(self.tail_start)?;
        (range.len() <= TAIL_BYTES).then(|| &self.tail[start..start + range.len()])
    }
}
