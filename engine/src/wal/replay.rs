//! Replays a write-ahead log's writes into one partition log after a crash, before it is opened.
//!
//! ```text
//! list the directory ─▶ open the segment ─▶ read and rewrite each range ─▶ sync
//! ```
//!
//! Replay is idempotent, because it writes the same bytes to the same positions. It also rewrites
//! data that appears to be present, because after a failed fsync the page cache may hold data that
//! the disk lacks.

use std::collections::VecDeque;
use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{Completion, Details, DirEntry, FileRef, IoError, Op, OpenMode, Token};

use crate::Offset;
use crate::batch::HEADER_BYTES;
use crate::batch::walk::BatchIter;
use crate::segment::{LOG_SUFFIX, log_name, parse_file_name};
use crate::wal::format::Write;
use crate::wires::Outcome;

/// The result of a replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replayed {
    /// The number of batches that the segment had lost in whole or in part.
    pub restored: u64,
    /// The offset from which the segment holds different batches and was left unchanged. Another
    /// program has used the directory since the crash.
    pub foreign_from: Option<Offset>,
    /// Whether the segment was removed externally, so that neither it nor a later one exists.
    pub is_segment_gone: bool,
}

/// The state of replaying one log's writes.
#[derive(Debug)]
pub struct Replay {
    token: Token,
    dir: PathBuf,
    segment: Offset,
    /// The positions and data that remain to be written, in ascending order.
    ranges: VecDeque<(u64, Vec<u8>)>,
    /// The segment's file and its length.
    file: Option<(FileRef, u64)>,
    outcome: Replayed,
}

impl Replay {
    /// Starts a replay. Completions with `token` must go to [`Self::on_completion`].
    ///
    /// `dir` is the partition directory. `writes` must be non-empty, ascending and all for one
    /// segment.
    pub fn begin<M>(token: Token, dir: PathBuf, writes: &[Write], ops: &mut Vec<Op<M>>) -> Self {
        let mut ranges: VecDeque<(u64, Vec<u8>)> = VecDeque::new();
        for write in writes {
            match ranges.back_mut() {
                Some((position, bytes))
                    if *position + bytes.len() as u64 == write.place.position =>
                {
                    write.chunks.iter().for_each(|chunk| bytes.extend_from_slice(chunk));
                }
                Some(_) | None => ranges.push_back((write.place.position, write.chunks.concat())),
            }
        }
        ops.push(Op::List { token, path: dir.clone(), details: Details::None });
        let segment = writes[0].place.segment;
        Self { token, dir, segment, ranges, file: None, outcome: Replayed::default() }
    }

    /// Takes the next step. It returns `Ok(None)` exactly if another operation is in flight.
    pub fn on_completion<M>(
        &mut self,
        completion: Completion<M>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<Option<Replayed>, IoError> {
        let (token, outcome) = Outcome::of(completion).expect("it is of a file");
        let next = match outcome {
            // A segment with a successor was synced, and may since have been compacted or deleted.
            Outcome::Listed(entries) => {
                let last = last_segment(&entries?);
                self.outcome.is_segment_gone = last < Some(self.segment);
                (last == Some(self.segment)).then(|| {
                    let path = self.dir.join(log_name(self.segment));
                    Op::Open { token, path, mode: OpenMode::ReadWrite }
                })
            }
            Outcome::Opened(file) => {
                self.file = Some(file?);
                self.read_or_sync()
            }
            Outcome::Read(found) => self.write_over(&found?),
            Outcome::Wrote(_, result) => result.map(|()| self.read_or_sync())?,
            synced @ (Outcome::Done(_) | Outcome::Computed(_)) => synced.done().map(|()| None)?,
        };
        let ended = next.is_none().then_some(self.outcome);
        ops.extend(next);
        Ok(ended)
    }

    /// Returns the next read, or the final sync. A range beyond the end of the file follows a lost
    /// write, so it was never acknowledged and is skipped.
    fn read_or_sync<M>(&self) -> Option<Op<M>> {
        let (token, (file, end)) = (self.token, self.file.clone()?);
        Some(match self.ranges.front().filter(|(position, _)| *position <= end) {
            Some((position, bytes)) => {
                let length = u32::try_from(bytes.len()).expect("a write-ahead log is below 4 GiB");
                Op::Read { token, file, position: *position, length }
            }
            None => Op::Sync { token, file },
        })
    }

    fn write_over<M>(&mut self, found: &[u8]) -> Option<Op<M>> {
        let (position, bytes) = self.ranges.pop_front()?;
        let (mut rest, mut restored) = (found, 0);
        for batch in BatchIter::new(&bytes) {
            let there;
            (there, rest) = rest.split_at(batch.bytes.len().min(rest.len()));
            if is_foreign(there, batch.bytes) {
                self.outcome.foreign_from = Some(batch.header.base_offset);
                self.ranges.clear();
                return self.read_or_sync();
            }
            restored += u64::from(there != batch.bytes);
        }
        self.outcome.restored += restored;
        let (file, end) = self.file.as_mut()?;
        *end = (*end).max(position + bytes.len() as u64);
        let chunks = vec![Bytes::from(bytes)];
        Some(Op::Write { token: self.token, file: file.clone(), position, chunks })
    }
}

fn last_segment(entries: &[DirEntry]) -> Option<Offset> {
    let names = entries.iter().filter_map(|entry| parse_file_name(&entry.name));
    names.filter(|(_, suffix)| *suffix == LOG_SUFFIX).map(|(base, _)| base).max()
}

/// Returns whether the segment holds a different batch. A power loss leaves the original bytes or
/// zeros, and a bad disk one wrong byte, whereas another batch differs at least in its CRC.
fn is_foreign(there: &[u8], ours: &[u8]) -> bool {
    let header = there.iter().zip(ours).take(HEADER_BYTES);
    header.filter(|(there, ours)| **there != 0 && there != ours).count() > 1
}
