//! Keeps the valid batches of a truncated tail in `.discarded` files, for the operator.
//!
//! ```text
//! find a valid batch after the damage ─▶ copy from there ─▶ rename later segments ─▶ truncate
//! ```
//!
//! A file is named `<new log end>.<its first offset>.discarded`. A log keeps those of its latest
//! truncation only. A step that fails is skipped, so a full disk does not keep the log from opening.

use millrace_io::reread::exact;
use millrace_io::{DirEntry, IoError, Now, Op, OpenMode};

use crate::Offset;
use crate::batch::{BatchHeader, HEADER_BYTES};
use crate::in_flight::{Outcome, Pending};
use crate::log::Log;
use crate::log::recovery::changes::logs;
use crate::log::recovery::scan::{SCAN_BYTES, TruncationReason};
use crate::log::recovery::search::{Hit, find_batch};
use crate::log::recovery::state::{
    Discard, DiscardStep, DiscardedFiles, Progress, Recovery, Scan, Stage, Step,
};
use crate::segment::{LOG_SUFFIX, file_name, parse_file_name};

const SUFFIX: &str = ".discarded";
/// The most bytes after the damage that are searched and copied.
const COPIED_BYTES_MAX: u64 = 64 << 20;
/// The most bytes of later segments that are kept.
const RENAMED_BYTES_MAX: u64 = 1 << 30;
/// How long a running broker keeps the files.
const KEPT_MS: u64 = 3 * 24 * 3_600_000;

impl Log {
    /// Records the `.discarded` files of a listing, and removes those before the first segment.
    pub(super) fn find_discarded<M>(
        &mut self,
        now: Now,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) {
        for entry in entries.iter().filter(|entry| entry.name.ends_with(SUFFIX)) {
            let Some((end, _)) = parse_file_name(&entry.name) else { continue };
            if logs(entries).next().is_some_and(|(first, _)| end < first) {
                self.remove_quietly(self.spec.dir.join(&entry.name), ops);
            } else {
                self.add_discarded(now, end, &entry.name, ops);
            }
        }
    }

    /// Records a file of the truncation at `end`, and removes the files of any other.
    fn add_discarded<M>(&mut self, now: Now, end: Offset, name: &str, ops: &mut Vec<Op<M>>) {
        if self.discarded.as_ref().is_some_and(|files| files.end != end) {
            self.remove_discarded(ops);
        }

        let expires_at = now.mono.plus_ms(KEPT_MS);
        let files = self
            .discarded
            .get_or_insert_with(|| Box::new(DiscardedFiles { end, names: Vec::new(), expires_at }));
        if !files.names.iter().any(|other| other == name) {
            files.names.push(name.to_owned());
        }
    }

    /// Removes the `.discarded` files if they are old or retention has passed them.
    pub(in crate::log) fn expire_discarded<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let Some(files) = &self.discarded else { return };
        let is_expired = now.mono >= files.expires_at || files.end < self.local_start_offset();
        if is_expired && self.is_running() {
            self.remove_discarded(ops);
        }
    }

    pub(in crate::log) fn remove_discarded<M>(&mut self, ops: &mut Vec<Op<M>>) {
        for name in self.discarded.take().into_iter().flat_map(|files| files.names) {
            self.remove_quietly(self.spec.dir.join(name), ops);
        }
    }
}

/// Returns the name for the batches from `first` on, of a log that the scan has just ended.
fn discarded_name(log: &Log, first: Offset) -> String {
    file_name(log.offsets.written(), &format!(".{first}{SUFFIX}"))
}

impl Discard {
    fn read_length(&self) -> u32 {
        u32::try_from(self.unread.end - self.unread.start).unwrap_or(u32::MAX).min(SCAN_BYTES)
    }

    /// Returns the search's next read, or the first rename if no batch fits into the rest.
    fn search_or_rename(&mut self, log: &Log) -> Option<DiscardStep> {
        if self.read_length() as usize > HEADER_BYTES {
            Some(DiscardStep::Search)
        } else {
            self.next_rename(log)
        }
    }

    /// The last segment comes first, so that a crash leaves no gap.
    fn next_rename(&mut self, log: &Log) -> Option<DiscardStep> {
        let index = self.later_segments.rfind(|index| log.segments[*index].bytes > 0)?;
        self.name = discarded_name(log, log.segments[index].base_offset);
        Some(DiscardStep::Rename(index))
    }

    fn on_searched(&mut self, log: &Log, bytes: &[u8]) -> Option<DiscardStep> {
        let reaches_end = self.unread.start + bytes.len() as u64 == self.unread.end;
        match find_batch(bytes, 0, log.offsets.written()..Offset(i64::MAX), reaches_end) {
            Hit::None => self.next_rename(log),
            Hit::NeedsMoreData(at) => {
                self.unread.start += at as u64;
                self.search_or_rename(log)
            }
            Hit::Batch(at) => {
                let header = BatchHeader::parse(&bytes[at..]).expect("the batch is valid");
                self.unread.start += at as u64;
                self.name = discarded_name(log, header.base_offset);
                Some(DiscardStep::Create)
            }
        }
    }

    /// Returns the step that follows a completed one, if any.
    fn next_step(
        &mut self,
        log: &Log,
        step: &DiscardStep,
        outcome: Outcome,
    ) -> Result<Option<DiscardStep>, IoError> {
        Ok(match step {
            DiscardStep::Search => {
                self.on_searched(log, &exact(outcome.read(), self.read_length())?)
            }
            DiscardStep::Create => Some(DiscardStep::Read(outcome.opened()?.0)),
            DiscardStep::Read(copy) => {
                Some(DiscardStep::Write(copy.clone(), exact(outcome.read(), self.read_length())?))
            }
            DiscardStep::Write(copy, bytes) => {
                outcome.done()?;
                self.unread.start += bytes.len() as u64;
                self.copied_bytes += bytes.len() as u64;
                let copy = copy.clone();
                Some(if self.unread.is_empty() {
                    DiscardStep::Sync(copy)
                } else {
                    DiscardStep::Read(copy)
                })
            }
            DiscardStep::Sync(_) | DiscardStep::Remove | DiscardStep::Rename(_) => {
                outcome.done()?;
                self.next_rename(log)
            }
        })
    }

    fn submit<M>(&self, log: &mut Log, step: DiscardStep, ops: &mut Vec<Op<M>>) {
        let token = log.in_flight_ops.register(Pending::Recovery(Step::Discard));
        let path = log.spec.dir.join(&self.name);
        ops.push(match step {
            DiscardStep::Search | DiscardStep::Read(_) => {
                let file = self.scan.file.clone().expect("a damaged segment is open");
                Op::Read { token, file, position: self.unread.start, length: self.read_length() }
            }
            DiscardStep::Create => Op::Open { token, path, mode: OpenMode::Create },
            DiscardStep::Write(file, bytes) => {
                Op::Write { token, file, position: self.copied_bytes, chunks: vec![bytes] }
            }
            DiscardStep::Sync(file) => Op::Sync { token, file },
            DiscardStep::Remove => Op::Remove { token, path },
            DiscardStep::Rename(index) => {
                let from = log.segments[index].path(&log.spec.dir, LOG_SUFFIX);
                Op::Rename { token, from, to: path }
            }
        });
    }
}

impl Recovery {
    /// Keeps the valid batches after `position` of the scanned segment, and then truncates the log.
    pub(super) fn discard_tail<M>(
        &mut self,
        log: &mut Log,
        scan: Scan,
        position: u64,
        reason: TruncationReason,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // At a gap, the segment itself is kept whole.
        let end = if reason == TruncationReason::Gap { position } else { scan.scanner.end() };

        let next = scan.index + 1;
        let mut renamed_bytes = 0;
        let renamed = log.segments[next..].iter().take_while(|segment| {
            renamed_bytes += segment.bytes;
            renamed_bytes <= RENAMED_BYTES_MAX
        });

        let mut discard = Box::new(Discard {
            scan,
            position,
            reason,
            unread: position..end.min(position + COPIED_BYTES_MAX),
            copied_bytes: 0,
            later_segments: next..next + renamed.count(),
            name: String::new(),
        });
        let step = discard.search_or_rename(log);
        self.continue_discard(log, discard, step, ops)
    }

    pub(super) fn on_discard_step<M>(
        &mut self,
        log: &mut Log,
        mut discard: Box<Discard>,
        step: &DiscardStep,
        now: Now,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let completes_file = matches!(step, DiscardStep::Sync(_) | DiscardStep::Rename(_));
        if completes_file && matches!(outcome, Outcome::Done(Ok(()))) {
            log.add_discarded(now, log.offsets.written(), &discard.name, ops);
            log.sync.mark_directory_dirty();
            self.report.discarded_files.push(discard.name.clone());
        }

        let next = discard.next_step(log, step, outcome).unwrap_or_else(|error| {
            self.report.discard_error = Some(error);
            match step {
                // The log needs the space of an incomplete copy.
                DiscardStep::Read(_) | DiscardStep::Write(..) | DiscardStep::Sync(_) => {
                    Some(DiscardStep::Remove)
                }
                DiscardStep::Search
                | DiscardStep::Create
                | DiscardStep::Remove
                | DiscardStep::Rename(_) => discard.next_rename(log),
            }
        });
        self.continue_discard(log, discard, next, ops)
    }

    fn continue_discard<M>(
        &mut self,
        log: &mut Log,
        discard: Box<Discard>,
        step: Option<DiscardStep>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Some(step) = step else {
            return self.truncate_tail(log, discard.scan, discard.position, discard.reason, ops);
        };
        discard.submit(log, step.clone(), ops);
        Ok(Stage::Discarding(discard, step))
    }
}
