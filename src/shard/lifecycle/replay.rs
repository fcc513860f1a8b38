//! Replays the write-ahead logs (WALs) one after another at startup, and then removes them.
//!
//! A log whose acknowledged writes cannot be restored stays failed until the next startup, and its
//! entries are kept in the WAL. The entries of all other logs are removed, because those logs
//! continue and may be truncated or compacted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use millrace_engine::wal::format::{self, LogId, Tails, Write};
use millrace_engine::wal::is_wal_name;
use millrace_engine::wal::replay::{Replay, Replayed};
use millrace_io::{Completion, IoError, IoErrorKind, Op, Token};
use tracing::{error, info, warn};

use crate::logging::target;
use crate::shard::context::{Location, MessageBatch, REPLAY_OWNER};
use crate::shard::lifecycle::Supervisor;
use crate::shard::lifecycle::start::advice_for;

/// The most logs that are replayed concurrently. Each one holds a file descriptor.
const LOGS_MAX: usize = 16;
/// Startup fails after this many consecutive replays have run out of file descriptors. Retries can
/// succeed because files are closed in the background.
const SHORTAGES_MAX: u32 = 1_000;
/// The token sequence numbers of operations on the WAL itself. Logs use higher numbers.
const SEQ_READ: u32 = 0;
const SEQ_REPLACE: u32 = 1;
const SEQ_SYNC_DIR: u32 = 2;

/// The progress of the replay.
#[derive(Debug, Default)]
pub(super) struct Replays {
    /// The WALs that remain. The last one is being replayed.
    files: Vec<PathBuf>,
    waiting: Tails,
    running: BTreeMap<u32, (LogId, Vec<Write>, Replay)>,
    kept: Tails,
    begun: u32,
    shortages: u32,
    /// The number of batches from the current WAL that were missing from their logs.
    restored: u64,
}

impl Supervisor<'_> {
    pub(super) fn begin_replays(&mut self) {
        let start = &mut self.lifecycle.start;
        for dir in start.known.used_dirs() {
            let names = start.known.names[dir].iter().filter(|name| is_wal_name(name));
            let path = &self.cx.setup.log_dirs[dir].path;
            start.replays.files.extend(names.map(|name| path.join(name)));
        }
        self.read_next_wal();
    }

    fn read_next_wal(&mut self) {
        let Some(path) = self.lifecycle.start.replays.files.last().cloned() else {
            return self.next_stage();
        };
        self.cx.ops.push(Op::ReadWhole { token: token(SEQ_READ), path, length_max: u32::MAX / 2 });
    }

    pub(crate) fn on_replay_completion(
        &mut self,
        done: Token,
        completion: Completion<MessageBatch>,
    ) {
        let file = self.lifecycle.start.replays.files.last().filter(|_| !self.cx.is_stopping());
        let Some(path) = file.cloned() else { return };
        let result = match (done.seq, completion) {
            (SEQ_READ, Completion::Read { result, .. }) => {
                result.map_err(with_advice).and_then(|bytes| self.on_wal_read(&path, &bytes))
            }
            (SEQ_REPLACE, Completion::Done { result, .. }) => {
                result.map_err(with_advice).map(|()| {
                    let path = path.parent().map(PathBuf::from).unwrap_or_default();
                    self.cx.ops.push(Op::SyncDir { token: token(SEQ_SYNC_DIR), path });
                })
            }
            (SEQ_SYNC_DIR, Completion::Done { result, .. }) => {
                result.map_err(with_advice).map(|()| {
                    self.lifecycle.start.replays.files.pop();
                    self.read_next_wal();
                })
            }
            (seq, completion) => self.on_log_replayed(seq, completion).map_err(with_advice),
        };
        if let Err(reason) = result {
            let path = path.display();
            self.cx.fail(format!("{path}: this write-ahead log cannot be replayed: {reason}"));
        }
    }

    fn on_wal_read(&mut self, path: &Path, bytes: &Bytes) -> Result<(), String> {
        let content = format::decode(bytes).map_err(|error| {
            format!(
                "{error}. To start without it, move it away; the latest records of group-commit \
                 topics may then be lost"
            )
        })?;
        if content.damaged_groups > 0 {
            self.cx.counters.corruptions.add(u64::from(content.damaged_groups));
            error!(
                target: target::STORAGE,
                "{}: the write-ahead log is damaged in {} places; acknowledged records may be \
                 missing",
                path.display(),
                content.damaged_groups
            );
        }
        self.lifecycle.start.replays.waiting = content.tails;
        self.replay_more();
        Ok(())
    }

    /// Starts replaying more logs. When all are done, it removes or rewrites the WAL.
    fn replay_more(&mut self) {
        while self.lifecycle.start.replays.running.len() < LOGS_MAX
            && let Some((log, writes)) = self.lifecycle.start.replays.waiting.pop_first()
        {
            let directory = self.directory_of(log);
            let start = &mut self.lifecycle.start;
            match start.known.home(log.into()) {
                Some(Location::Found(dir)) => {
                    start.replays.begun += 1;
                    let seq = SEQ_SYNC_DIR + start.replays.begun;
                    let dir = self.cx.setup.log_dirs[dir].path.join(directory);
                    let replay = Replay::begin(token(seq), dir, &writes, &mut self.cx.ops);
                    start.replays.running.insert(seq, (log, writes, replay));
                }
                Some(Location::Offline) => drop(start.replays.kept.insert(log, writes)),
                // The partition or its directory was deleted.
                Some(Location::New(_)) | None => {}
            }
        }
        let replays = &mut self.lifecycle.start.replays;
        let Some(path) = replays.files.last().filter(|_| replays.running.is_empty()).cloned()
        else {
            return;
        };
        let (kept, restored) =
            (std::mem::take(&mut replays.kept), std::mem::take(&mut replays.restored));
        if restored > 0 {
            let path = path.display();
            info!(
                target: target::STORAGE,
                "{path}: restored {restored} batches from the write-ahead log"
            );
        }
        let token = token(SEQ_REPLACE);
        self.cx.ops.push(if kept.is_empty() {
            Op::Remove { token, path }
        } else {
            Op::WriteWhole { token, path, content: format::encode(&kept) }
        });
    }

    fn on_log_replayed(
        &mut self,
        seq: u32,
        completion: Completion<MessageBatch>,
    ) -> Result<(), IoError> {
        let replays = &mut self.lifecycle.start.replays;
        let Some((log, writes, mut replay)) = replays.running.remove(&seq) else { return Ok(()) };
        match replay.on_completion(completion, &mut self.cx.ops) {
            Ok(None) => drop(replays.running.insert(seq, (log, writes, replay))),
            Ok(Some(Replayed { restored, foreign_from, is_segment_gone })) => {
                replays.shortages = 0;
                replays.restored += restored;
                if is_segment_gone {
                    error!(
                        target: target::STORAGE,
                        partition = %self.directory_of(log),
                        "its last segment is missing; acknowledged records from offset {} on are \
                         lost",
                        writes[0].place.segment
                    );
                }
                if let Some(offset) = foreign_from {
                    warn!(
                        target: target::STORAGE,
                        partition = %self.directory_of(log),
                        "the log differs from the write-ahead log from offset {offset} on and \
                         keeps its own records; another program may have written to it since the \
                         crash"
                    );
                }
            }
            Err(error)
                if error.kind == IoErrorKind::Exhausted && replays.shortages < SHORTAGES_MAX =>
            {
                replays.shortages += 1;
                replays.waiting.insert(log, writes);
                if !replays.running.is_empty() {
                    return Ok(());
                }
            }
            Err(error) if advice_for(error).is_some() => return Err(error),
            Err(error) => {
                replays.kept.insert(log, writes);
                self.lifecycle.start.known.replay_errors.insert(log.into(), error);
            }
        }
        self.replay_more();
        Ok(())
    }

    pub(crate) fn directory_of(&self, log: LogId) -> String {
        let topic =
            self.lifecycle.start.image.as_ref().and_then(|image| image.topic_by_id(log.topic));
        format!("{}-{}", topic.map_or("", |topic| &topic.name), log.index)
    }
}

fn with_advice(error: IoError) -> String {
    format!("{error}{}", advice_for(error).unwrap_or_default())
}

const fn token(seq: u32) -> Token {
    Token { owner: REPLAY_OWNER, seq }
}
