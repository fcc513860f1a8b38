//! After a crash: what a write-ahead log has of one log is written there once more, before that is opened.
//!
//! ```text
//!  list the folder ─▶ open the segment ─▶ read a range ─▶ write it ─▶ sync
//!                                            ▲               │
//!                                            └───────────────┘
//! ```
//!
//! The same bytes go to the same places, so it may be done any number of times. They are written also where
//! they seem to be there: after a failed sync the page cache shows what the disk does not have.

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

/// What a replay came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replayed {
    /// Batches that the segment had lost, wholly or in part.
    pub restored: u64,
    /// From this offset on the segment has other batches, and was left as it is: another program has served
    /// the folder since the crash.
    pub foreign_from: Option<Offset>,
    /// Neither the segment is there nor a later one: somebody has removed it.
    pub is_segment_gone: bool,
}

/// See the file's head.
#[derive(Debug)]
pub struct Replay {
    token: Token,
    dir: PathBuf,
    segment: Offset,
    /// Positions and bytes that are still to be written, ascending.
    ranges: VecDeque<(u64, Vec<u8>)>,
    /// The segment's file and its length.
    file: Option<(FileRef, u64)>,
    outcome: Replayed,
}

impl Replay {
    /// Begins. Completions with `token` come to [`Self::on_completion`].
    ///
    /// - `dir`: the partition's folder. `writes`: to one segment, ascending, at least one.
    pub fn begin<M>(token: Token, dir: PathBuf, writes: &[Write], ops: &mut Vec<Op<M>>) -> Self {
        let mut ranges: VecDeque<(u64, Vec<u8>)> = VecDeque::new();
        for write in writes {
            match ranges.back_mut() {
                Some((position, bytes)) if *position + bytes.len() as u64 == write.position => {
                    write.chunks.iter().for_each(|chunk| bytes.extend_from_slice(chunk));
                }
                Some(_) | None => ranges.push_back((write.position, write.chunks.concat())),
            }
        }
        ops.push(Op::List { token, path: dir.clone(), details: Details::None });
        let segment = writes[0].segment;
        Self { token, dir, segment, ranges, file: None, outcome: Replayed::default() }
    }

    /// Takes the next step. `Ok(None)`: another operation is under way; else none is.
    pub fn on_completion<M>(
        &mut self,
        completion: Completion<M>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<Option<Replayed>, IoError> {
        let (token, outcome) = Outcome::of(completion).expect("it is of a file");
        let next = match outcome {
            // A segment with another behind it was synced, and may have been compacted or removed since.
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

    /// A range beyond the file's end follows a write that was lost, so nobody was told of it.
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

/// A power loss leaves a batch's own bytes or zeros, and a bad disk one wrong byte; another batch has another
/// CRC at least.
fn is_foreign(there: &[u8], ours: &[u8]) -> bool {
    let header = there.iter().zip(ours).take(HEADER_BYTES);
    header.filter(|(there, ours)| **there != 0 && there != ours).count() > 1
}
