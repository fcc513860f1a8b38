//! Startup: builds the quorum and its log from the metadata log directory.
//!
//! 1. Read `quorum-state` and list the directory.
//! 2. Read the latest snapshot.
//! 3. Open the log and sync all of it.
//! 4. Read the records after the snapshot, and start the quorum.
//!
//! No record in the log is assumed to be committed until the leader says so.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{
    LeaderEpoch, Log, LogEvent, LogSpec, Offset, Opening, ReadOutcome, ReadRequest,
};
use millrace_io::{Completion, Details, IoError, IoErrorKind, Now, Op, Token};

use super::{Event, MetadataLog, Spec};
use crate::election::{ElectionState, FILE_NAME, ParseError};
use crate::message::{Batch, LogEnd};
use crate::wire::TOPIC_ID;
use crate::{EpochStart, Epochs, History, Quorum, StartupState, records};

const SEQ_ELECTION: u32 = 1;
const SEQ_NAMES: u32 = 2;
const SEQ_SNAPSHOT: u32 = 3;
const SEQ_RECORDS: u32 = 4;
/// The maximum sizes of the files that are read whole, in bytes.
const ELECTION_BYTES_MAX: u32 = 64 << 10;
const SNAPSHOT_BYTES_MAX: u32 = 1 << 30;
/// The maximum number of log bytes in one read.
const READ_BYTES: u32 = 4 << 20;
/// The file name suffix of snapshots.
const SNAPSHOT_SUFFIX: &str = ".checkpoint";

/// Returns a snapshot's file name, in Kafka's format.
pub(crate) fn snapshot_name(id: LogEnd) -> String {
    crate::snapshot::name(id.offset, id.epoch)
}

/// Parses a snapshot's id from its file name.
pub fn snapshot_id(name: &str) -> Option<LogEnd> {
    let (offset, epoch) = name.strip_suffix(SNAPSHOT_SUFFIX)?.split_once('-')?;
    Some(LogEnd { offset: offset.parse().ok()?, epoch: epoch.parse().ok()? })
}

/// Why a node cannot join the quorum with its metadata log directory.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has its message")]
pub enum StartError {
    #[error("{FILE_NAME}: {0}")]
    InvalidElection(ParseError),
    #[error("{name} cannot be read: {error}")]
    UnreadableFile { name: String, error: IoError },
    #[error("{0} is corrupt; restore it, or use an empty directory")]
    CorruptSnapshot(String),
    #[error("the metadata log cannot be opened: {0}")]
    Open(String),
    #[error("the metadata log is corrupt in segment {segment} at byte {position}: {reason}")]
    CorruptLog { segment: Offset, position: u64, reason: &'static str },
    #[error("the metadata log cannot be read: {0:?}")]
    NoRecords(ReadOutcome),
    #[error("the metadata log cannot be read: {0}")]
    UnreadableLog(IoError),
    #[error("the metadata log has no valid batch at offset {0}")]
    NoValidBatch(i64),
}

/// A metadata log that is being opened.
#[derive(Debug)]
pub struct Starting {
    spec: Spec,
    /// The number of file operations in flight.
    pending: u32,
    election: Option<ElectionState>,
    snapshot: Option<LogEnd>,
    /// The snapshot's content.
    content: Bytes,
    log: Option<Log>,
    is_reading: bool,
    held: VecDeque<Batch>,
    /// The offset after the last record that was read.
    next_offset: i64,
}

impl Starting {
    /// Starts from a log that is already open and idle, when a single node becomes part of a
    /// quorum.
    pub fn adopt<M>(spec: Spec, log: Log, ops: &mut Vec<Op<M>>) -> Self {
        Self { log: Some(log), ..Self::open(spec, ops) }
    }

    /// Starts reading the metadata log directory.
    pub fn open<M>(spec: Spec, ops: &mut Vec<Op<M>>) -> Self {
        let token = |seq| Token { owner: spec.files_owner, seq };
        ops.push(Op::ReadWhole {
            token: token(SEQ_ELECTION),
            path: spec.directory.join(FILE_NAME),
            length_max: ELECTION_BYTES_MAX,
        });
        ops.push(Op::List {
            token: token(SEQ_NAMES),
            path: spec.directory.clone(),
            details: Details::None,
        });

        Self {
            spec,
            // These are the two operations above.
            pending: 2,
            election: None,
            snapshot: None,
            content: Bytes::new(),
            log: None,
            is_reading: false,
            held: VecDeque::new(),
            next_offset: 0,
        }
    }

    /// Handles the completion of a startup operation, and returns the log once it is open.
    ///
    /// An error is a message for the operator: the node cannot join the quorum with this directory.
    pub fn on_completion<M>(
        &mut self,
        now: Now,
        ops: &mut Vec<Op<M>>,
        completion: Completion<M>,
    ) -> Result<Option<MetadataLog>, StartError> {
        let files_owner = self.spec.files_owner;
        if let Completion::Read { token, result } = &completion
            && token.owner == files_owner
        {
            match token.seq {
                SEQ_ELECTION => self.on_election(result.clone())?,
                SEQ_SNAPSHOT => self.on_snapshot(result.clone())?,
                _ => self.on_records(result.clone())?,
            }
        } else if let Completion::Listed { token, result } = &completion
            && token.owner == files_owner
        {
            let names = result.iter().flatten().map(|entry| entry.name.as_str());
            self.snapshot = names.filter_map(snapshot_id).max_by_key(|id| id.offset);
            self.pending -= 1;
            self.read_snapshot(ops);
        } else {
            let mut events = Vec::new();
            if let Some(log) = &mut self.log {
                log.on_completion(now, completion, ops, &mut events);
            }
            self.on_log_events(ops, events)?;
        }

        self.advance(now, ops)
    }

    /// Processes the timeouts that have expired; see [`Log::on_timer`].
    pub fn on_time<M>(
        &mut self,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Result<Option<MetadataLog>, StartError> {
        let mut events = Vec::new();
        if let Some(log) = &mut self.log {
            log.on_timer(now, ops);
            log.take_events(&mut events);
        }

        self.on_log_events(ops, events)?;
        self.advance(now, ops)
    }

    /// Returns when [`Self::on_time`] must be called next.
    pub fn next_deadline(&self) -> Option<millrace_io::Mono> {
        self.log.as_ref().and_then(Log::next_deadline)
    }

    /// Parses the election state file. A node that has never stored that state has no such file.
    fn on_election(&mut self, result: Result<Bytes, IoError>) -> Result<(), StartError> {
        self.pending -= 1;
        match result {
            Ok(bytes) => {
                let text = String::from_utf8_lossy(&bytes);
                let election = ElectionState::from_json(&text);
                self.election = Some(election.map_err(StartError::InvalidElection)?);
                Ok(())
            }
            Err(error) if error.kind == IoErrorKind::NotFound => Ok(()),
            Err(error) => Err(StartError::UnreadableFile { name: FILE_NAME.to_owned(), error }),
        }
    }

    fn read_snapshot<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if let Some(id) = self.snapshot {
            let path = self.spec.directory.join(snapshot_name(id));
            let token = Token { owner: self.spec.files_owner, seq: SEQ_SNAPSHOT };
            ops.push(Op::ReadWhole { token, path, length_max: SNAPSHOT_BYTES_MAX });
            self.pending += 1;
        }
    }

    fn on_snapshot(&mut self, result: Result<Bytes, IoError>) -> Result<(), StartError> {
        self.pending -= 1;
        let name = self.snapshot.map_or_default(snapshot_name);
        self.content =
            result.map_err(|error| StartError::UnreadableFile { name: name.clone(), error })?;
        if super::is_complete(&self.content) {
            Ok(())
        } else {
            Err(StartError::CorruptSnapshot(name))
        }
    }

    fn on_log_events<M>(
        &mut self,
        ops: &mut Vec<Op<M>>,
        events: Vec<LogEvent>,
    ) -> Result<(), StartError> {
        for event in events {
            match event {
                LogEvent::ReadReady { outcome, .. } => self.on_read_outcome(ops, outcome)?,
                LogEvent::Fatal { reason } => {
                    return Err(StartError::Open(reason));
                }
                LogEvent::Corrupt { segment, position, reason } => {
                    return Err(StartError::CorruptLog { segment, position, reason });
                }
                LogEvent::Ready(_)
                | LogEvent::Appended { .. }
                | LogEvent::AppendFailed { .. }
                | LogEvent::TimestampReady { .. }
                | LogEvent::CommittedAdvanced
                | LogEvent::LogStartAdvanced(_)
                | LogEvent::DiskFull
                | LogEvent::SpaceAvailable
                | LogEvent::Wrote { .. }
                | LogEvent::Held { .. }
                | LogEvent::Void
                | LogEvent::WalWanted
                | LogEvent::StartStored
                | LogEvent::Exhausted { .. }
                | LogEvent::Compaction(_)
                | LogEvent::Closed
                | LogEvent::TxnIndexCorrupt { .. }
                | LogEvent::RemovalFailed { .. }
                | LogEvent::Deleted => {}
            }
        }

        Ok(())
    }

    /// Reads the file range that the log has located. At startup, missing records are an error.
    fn on_read_outcome<M>(
        &mut self,
        ops: &mut Vec<Op<M>>,
        outcome: ReadOutcome,
    ) -> Result<(), StartError> {
        match outcome {
            ReadOutcome::Pending => Ok(()),
            ReadOutcome::Ready(plan) => {
                ops.push(Op::Read {
                    token: Token { owner: self.spec.files_owner, seq: SEQ_RECORDS },
                    file: plan.file,
                    position: plan.position,
                    length: plan.length,
                });
                Ok(())
            }
            ReadOutcome::Empty | ReadOutcome::OutOfRange | ReadOutcome::Failed(_) => {
                Err(StartError::NoRecords(outcome))
            }
        }
    }

    /// Holds the batches of one log read. A read that makes no progress is an error.
    fn on_records(&mut self, result: Result<Bytes, IoError>) -> Result<(), StartError> {
        self.is_reading = false;
        let bytes = result.map_err(StartError::UnreadableLog)?;

        let before = self.next_offset;
        for batch in records::read(&bytes) {
            if batch.base_offset >= self.next_offset {
                self.next_offset = batch.next_offset;
                self.held.push_back(batch);
            }
        }

        if self.next_offset > before { Ok(()) } else { Err(StartError::NoValidBatch(before)) }
    }

    /// Performs the next startup step if no earlier one is still in flight. Returns the log after
    /// the last step.
    fn advance<M>(
        &mut self,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Result<Option<MetadataLog>, StartError> {
        if self.pending > 0 || self.is_reading {
            return Ok(None);
        }

        let start = self.snapshot.unwrap_or_default().offset;
        let Some(log) = &mut self.log else {
            self.open_log(now, ops, start);
            return Ok(None);
        };

        self.next_offset = self.next_offset.max(start);
        // The quorum needs a log that is open and fully synced.
        if !log.is_running()
            || log.is_being_truncated()
            || log.committed_offset() < log.written_offset()
        {
            log.end_turn(now, ops);
            return Ok(None);
        }

        let last_epoch = log.epochs().epoch_of(log.written_offset().plus(-1));
        // A snapshot can be a leader's only if this node has reached that snapshot's epoch.
        let fetched = self
            .snapshot
            .filter(|id| self.election.is_some_and(|election| election.epoch >= id.epoch));
        if log.written_offset().0 > start
            && last_epoch.zip(fetched).is_some_and(|(last, id)| last.0 < id.epoch)
        {
            // The process stopped while the leader's snapshot was replacing a diverged log.
            log.truncate_to(Offset(start), ops);
            return Ok(None);
        }
        if log.written_offset().0 < start {
            // The process stopped after writing a snapshot and before restarting the log at its
            // end.
            log.restart_at(Offset(start), ops);
            return Ok(None);
        }

        if self.next_offset < log.written_offset().0 {
            let request = ReadRequest {
                offset: Offset(self.next_offset),
                limit: log.written_offset(),
                bytes_max: READ_BYTES,
                at_least_one_batch: true,
                skips_aborted: false,
                ticket: 0,
            };
            self.is_reading = true;
            let outcome = log.read(now, request, ops);
            self.on_read_outcome(ops, outcome)?;
            return Ok(None);
        }

        Ok(self.finish(now, ops))
    }

    fn open_log<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, start: i64) {
        let spec = LogSpec {
            owner: self.spec.log_owner,
            dir: self.spec.directory.clone(),
            topic_id: TOPIC_ID,
            config: Arc::new(self.spec.log.clone()),
            leader_epoch: LeaderEpoch(self.election.map_or(0, |state| state.epoch)),
        };
        let opening = Opening {
            log_start: Offset(start),
            high_watermark: Offset(start),
            ..Opening::default()
        };

        self.next_offset = start;
        self.log = Some(Log::open(spec, opening, now, ops));
    }

    /// Starts the quorum from everything that has been read.
    fn finish<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> Option<MetadataLog> {
        let log = self.log.take()?;
        let start = self.snapshot.unwrap_or_default();

        let mut epochs: BTreeMap<i32, i64> = BTreeMap::new();
        let mut voters = History::new(self.spec.configured.clone());
        voters.restart(start.offset, &records::controls(&self.content));
        for batch in &self.held {
            epochs.entry(batch.epoch).or_insert(batch.base_offset);
            voters.read(batch.base_offset, batch.next_offset, &batch.controls);
        }
        let starts = epochs.into_iter();
        let starts =
            starts.map(|(epoch, start_offset)| EpochStart { epoch, start_offset }).collect();

        // The bootstrap snapshot from formatting is local to this node and is never served to
        // others.
        let snapshot = Some(start).filter(|id| id.offset > 0);
        let state = StartupState {
            election: self.election,
            log: Epochs::new(start, starts, self.next_offset),
            snapshot,
            voters,
        };
        let quorum = Quorum::start(now.mono, self.spec.quorum.clone(), self.spec.seed, state);

        let content = std::mem::take(&mut self.content);
        let mut log = MetadataLog {
            spec: self.spec.clone(),
            log,
            quorum,
            held: std::mem::take(&mut self.held),
            committed: start.offset,
            change: None,
            snapshot: snapshot.map(|id| (id, content.clone())),
            pending_snapshot: None,
            receiving: Vec::new(),
            reading: BTreeMap::new(),
            unwritten: Vec::new(),
            last_read: 0,
            election_write: None,
            parked_append: None,
            events: self.snapshot.map(|id| Event::Loaded(id, content)).into_iter().collect(),
        };
        log.execute_actions(now, ops);
        Some(log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_have_kafkas_names() {
        let id = LogEnd { epoch: 7, offset: 12 };
        assert_eq!(snapshot_name(id), "00000000000000000012-0000000007.checkpoint");
        assert_eq!(snapshot_id(&snapshot_name(id)), Some(id));
        assert_eq!(snapshot_id("quorum-state"), None);
    }
}
