//! Scans the write-ahead logs (WALs) at startup, to find the entries of each log.
//!
//! Each log replays its entries when it is opened, and `renewal.rs` then removes the WALs.

use std::path::PathBuf;

use millrace_engine::wal::format::FormatError;
use millrace_engine::wal::is_wal_name;
use millrace_engine::wal::replay::Tail;
use millrace_engine::wal::scan::Scanner;
use millrace_io::{Completion, FileRef, IoError, Op, OpenMode, Token};
use tracing::error;

use crate::logging::target;
use crate::shard::context::{MessageBatch, TokenOwner};
use crate::shard::lifecycle::Supervisor;
use crate::shard::lifecycle::start::advice_for;

const TOKEN: Token = TokenOwner::Replay.token(0);

/// The reason why a WAL cannot be scanned.
#[derive(Debug, thiserror::Error)]
enum ScanError {
    #[error("{}", with_advice(*.0))]
    Io(IoError),
    #[error(
        "{0}. To start without it, move it away; the latest records of group-commit topics may \
         then be lost"
    )]
    Format(FormatError),
}

/// The progress of the scans.
#[derive(Debug, Default)]
pub(super) struct Replays {
    /// The WALs that remain. The last one is being scanned.
    files: Vec<PathBuf>,
    scan: Option<(FileRef, Scanner)>,
}

impl Supervisor<'_> {
    pub(super) fn begin_replays(&mut self) {
        let start = &mut self.lifecycle.start;
        for dir in start.on_disk.used_dirs() {
            let names = start.on_disk.names[dir].iter().filter(|name| is_wal_name(name));
            let path = &self.cx.setup.log_dirs[dir].path;
            start.replays.files.extend(names.map(|name| path.join(name)));
        }
        self.open_next_wal();
    }

    fn open_next_wal(&mut self) {
        match self.lifecycle.start.replays.files.last().cloned() {
            Some(path) => self.cx.ops.push(Op::Open { token: TOKEN, path, mode: OpenMode::Read }),
            None => self.next_stage(),
        }
    }

    /// Continues the scan of the current WAL. At its end, the entries are recorded by log.
    pub(crate) fn on_replay_completion(&mut self, completion: Completion<MessageBatch>) {
        let start = &mut self.lifecycle.start;
        let Some(path) = start.replays.files.pop() else { return };
        if self.cx.is_stopping() {
            return;
        }

        let (file, scanner) = match advance(start.replays.scan.take(), completion) {
            Ok(scan) => scan,
            Err(reason) => {
                let path = path.display();
                let reason = format!("{path}: this write-ahead log cannot be replayed: {reason}");
                return self.cx.fail(reason);
            }
        };

        if let Some((position, length)) = scanner.next_read() {
            self.cx.ops.push(Op::Read { token: TOKEN, file: file.clone(), position, length });
            start.replays.scan = Some((file, scanner));
            return start.replays.files.push(path);
        }

        if scanner.damaged_groups > 0 {
            self.cx.counters.corruptions.add(u64::from(scanner.damaged_groups));
            error!(
                target: target::STORAGE,
                "{}: the write-ahead log is damaged in {} places; acknowledged records may be \
                 missing",
                path.display(),
                scanner.damaged_groups
            );
        }

        self.lifecycle.renewal.wals.push((path, scanner.entries.keys().copied().collect()));
        for (log, entries) in scanner.entries {
            let tail = Tail { file: file.clone(), entries: entries.into() };
            start.on_disk.tails.entry(log).or_default().push(tail);
        }
        self.open_next_wal();
    }
}

/// Starts a scan with the opened file, or passes it the data that it requested.
fn advance(
    scan: Option<(FileRef, Scanner)>,
    completion: Completion<MessageBatch>,
) -> Result<(FileRef, Scanner), ScanError> {
    match (scan, completion) {
        (None, Completion::Opened { result, .. }) => {
            result.map(|(file, length)| (file, Scanner::new(length))).map_err(ScanError::Io)
        }
        (Some((file, mut scanner)), Completion::Read { result, .. }) => {
            scanner.feed(&result.map_err(ScanError::Io)?).map_err(ScanError::Format)?;
            Ok((file, scanner))
        }
        _ => unreachable!("a scan opens its file and then only reads it"),
    }
}

pub(super) fn with_advice(error: IoError) -> String {
    format!("{error}{}", advice_for(error).unwrap_or_default())
}
