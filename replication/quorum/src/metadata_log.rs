//! One node's metadata log: executes the quorum's actions on a log and emits events to the owner.
//!
//! ```text
//!  requests, responses ─▶ Quorum ─▶ actions ─▶ Log, quorum-state, snapshots
//!                           ▲                    │ synced, truncated, read
//!                           └────────────────────┘
//!  events for the network:        Send, Reply
//!  events for the metadata state: Lead, Follow, Loaded, Committed
//! ```
//!
//! Batches above the high watermark are held in memory and emitted when they commit, so the owner
//! never has to roll state back. Like a partition log, this type consumes completions and emits
//! operations. It does not handle sockets.

mod full_disk;
mod start;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;
use millrace_engine::{
    AppendError, DeletionCause, LeaderEpoch, Log, LogConfig, LogEvent, Offset, ProducerRules,
    ReadOutcome, ReadRequest, ValidatedBatch,
};
use millrace_io::deadlines::earliest;
use millrace_io::{Completion, IoError, Mono, Now, Op, Token};
use millrace_replication::BrokerId;

use self::full_disk::{ElectionWrite, ParkedAppend};
use crate::election::FILE_NAME;
use crate::message::{
    Address, Batch, Fault, LogEnd, Request, Response, ResponseBody, ResponseStatus,
};
use crate::wire::responses::Content;
use crate::{Action, Config, Quorum, Voters, records};

pub(crate) use start::snapshot_name;
pub use start::{StartError, Starting, snapshot_id};

/// The maximum number of log bytes in one response.
const READ_BYTES: u32 = 1 << 20;
/// The maximum size of a snapshot that is accepted from the leader, in bytes.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;
/// The token sequence numbers of this module's file operations. Log reads use `SEQ_READS` and
/// above.
const SEQ_ELECTION: u32 = 1;
const SEQ_SNAPSHOT_MADE: u32 = 2;
const SEQ_SNAPSHOT_LOADED: u32 = 3;
const SEQ_SNAPSHOT_REMOVED: u32 = 4;
const SEQ_READS: u32 = 16;
/// The ticket of every append. The quorum follows the synced offset instead of single appends.
const UNUSED_TICKET: u64 = 0;

/// The parameters for opening a metadata log.
#[derive(Clone, Debug)]
pub struct Spec {
    /// The directory of the metadata log.
    pub directory: PathBuf,
    /// The token owner for the log's operations.
    pub log_owner: u32,
    /// The token owner for operations on the other files in the directory.
    pub files_owner: u32,
    /// The log's configuration. Its durability contract must sync records before they count as
    /// committed.
    pub log: LogConfig,
    /// This node's quorum configuration.
    pub quorum: Config,
    /// The static voters from `controller.quorum.voters`.
    pub configured: Voters,
    /// The seed for random election timeouts.
    pub seed: u64,
}

/// An action or notification for the owner of the metadata log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Send a request to another node; see [`Action::Send`].
    Send {
        /// Identifies the request in [`MetadataLog::on_response`] and [`MetadataLog::on_lost`].
        call: u64,
        /// The destination's node id, if it is known.
        to: Option<BrokerId>,
        /// The destination's address.
        address: Address,
        /// The request to send.
        request: Request,
    },
    /// Send the response to a request.
    Reply {
        /// The ticket that was passed in with the request.
        ticket: u64,
        /// The error, if any, and the leader as far as this node knows.
        status: ResponseStatus,
        /// The response body.
        response: Response,
        /// The records or the snapshot chunk to include.
        content: Content,
    },
    /// Replace the whole state with this snapshot. Later committed batches continue from it.
    Loaded(LogEnd, Bytes),
    /// This batch is committed. Each batch is emitted once, in offset order.
    Committed(Batch),
    /// This node is now the leader; see [`Action::Lead`].
    Lead {
        /// The epoch that this node leads.
        epoch: i32,
        /// The owner must apply all records below this offset before it makes decisions.
        offset: i64,
    },
    /// This node is not the leader; see [`Action::Follow`].
    Follow {
        /// The node's current epoch.
        epoch: i32,
        /// The leader, if one is known.
        leader: Option<BrokerId>,
    },
    /// A fatal error occurred. The process must terminate with this message.
    Fatal(String),
}

/// A response that is waiting for its records to be read.
#[derive(Clone, Debug)]
struct PendingReply {
    ticket: u64,
    status: ResponseStatus,
    response: Response,
}

/// A log operation that must finish before the quorum can continue.
#[derive(Debug)]
enum LogChange {
    /// The log is being truncated.
    Truncating,
    /// The leader's snapshot is being written, after which it replaces the log.
    Writing(LogEnd, Bytes),
    /// The log is being truncated and restarted at the end of that snapshot.
    Restarting(LogEnd, Bytes),
}

/// A [`Quorum`] together with the log, snapshots and election file that it runs on.
#[derive(Debug)]
pub struct MetadataLog {
    spec: Spec,
    log: Log,
    quorum: Quorum,
    /// The batches that are appended but not yet known to be committed.
    held: VecDeque<Batch>,
    /// The offset below which all records are committed.
    committed: i64,
    change: Option<LogChange>,
    /// The snapshot that is served to followers.
    snapshot: Option<(LogEnd, Bytes)>,
    /// This node's own snapshot while it is being written.
    pending_snapshot: Option<(LogEnd, Bytes)>,
    /// The received part of the leader's snapshot.
    receiving: Vec<u8>,
    /// The responses whose records are being read, by read number.
    reading: BTreeMap<u32, PendingReply>,
    /// The responses whose records are not in the file yet, each with its first offset.
    unwritten: Vec<(i64, PendingReply)>,
    last_read: u32,
    election_write: Option<ElectionWrite>,
    parked_append: Option<ParkedAppend>,
    events: Vec<Event>,
}

impl MetadataLog {
    /// Returns and clears the pending events.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Returns the quorum's state for inspection.
    pub const fn quorum(&self) -> &Quorum {
        &self.quorum
    }

    /// Returns the underlying log for inspection.
    pub const fn log(&self) -> &Log {
        &self.log
    }

    /// Returns when [`Self::on_time`] must be called next.
    pub fn next_deadline(&self) -> Option<Mono> {
        let election = self.election_write.as_ref().and_then(ElectionWrite::retry_at);
        let append = self.parked_append.as_ref().map(|append| append.retry_at);
        earliest([self.quorum.next_deadline(), self.log.next_deadline(), election, append])
    }

    /// Processes the timeouts that have expired.
    pub fn on_time<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if let Some(write) = &mut self.election_write {
            write.on_time(now.mono, ops);
        }
        if let Some(append) = self.parked_append.take_if(|append| append.retry_at <= now.mono) {
            ops.push(append.into_op());
        }

        self.log.on_timer(now, ops);
        let mut events = Vec::new();
        self.log.take_events(&mut events);
        self.on_log_events(now, ops, events);

        self.quorum.on_time(now.mono);
        self.execute_actions(now, ops);
    }

    /// Handles a request. The response is an [`Event::Reply`] with the same ticket.
    pub fn on_request<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, ticket: u64, request: Request) {
        self.quorum.on_request(now.mono, ticket, request);
        self.execute_actions(now, ops);
    }

    /// Handles the response to a request that this node sent.
    pub fn on_response<M>(
        &mut self,
        now: Now,
        ops: &mut Vec<Op<M>>,
        call: u64,
        status: ResponseStatus,
        response: ResponseBody,
    ) {
        self.quorum.on_response(now.mono, call, status, response);
        self.execute_actions(now, ops);
    }

    /// Handles a part of a response; see [`Quorum::on_progress`].
    pub fn on_progress(&mut self, now: Now, call: u64) {
        self.quorum.on_progress(now.mono, call);
    }

    /// Handles a request that failed without a response.
    pub fn on_lost<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, call: u64) {
        self.quorum.on_lost(now.mono, call);
        self.execute_actions(now, ops);
    }

    /// Reports that a node does not respond; see [`Quorum::suspect`].
    pub fn suspect<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, id: BrokerId) -> bool {
        let is_news = self.quorum.suspect(now.mono, id);
        self.execute_actions(now, ops);
        is_news
    }

    /// Resigns as leader; see [`Quorum::resign`].
    pub fn resign<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.quorum.resign(now.mono);
        self.execute_actions(now, ops);
    }

    /// Upgrades to `kraft.version` 1; see [`Quorum::raise_kraft_version`].
    pub fn raise_kraft_version<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> Result<i64, Fault> {
        let raised = self.quorum.raise_kraft_version(now.mono);
        self.execute_actions(now, ops);
        raised
    }

    /// Begins a graceful shutdown, in which a leader resigns first.
    pub fn stop<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.quorum.stop(now.mono);
        self.execute_actions(now, ops);
    }

    /// Appends a batch of metadata records as the leader of `epoch`, and returns its first offset.
    ///
    /// [`AppendError::Closed`] means that this node does not lead `epoch`. Other errors come from
    /// the log.
    pub fn append<M>(
        &mut self,
        now: Now,
        ops: &mut Vec<Op<M>>,
        epoch: i32,
        batch: &ValidatedBatch,
    ) -> Result<i64, AppendError> {
        if !self.quorum.may_propose(epoch) {
            return Err(AppendError::Closed);
        }

        self.log.append(now, batch, UNUSED_TICKET)?;
        // Validation has rejected a negative count.
        let count = u32::try_from(batch.header.record_count).unwrap_or(0);
        let base_offset = self.quorum.propose(now.mono, epoch, count);
        let base_offset = base_offset.expect("may_propose was checked above");

        self.hold_own(now, base_offset, epoch, batch);
        self.execute_actions(now, ops);
        Ok(base_offset)
    }

    /// Writes a snapshot of the state at a committed offset, so that the log before it can be
    /// deleted. It does nothing while an earlier snapshot is still being written.
    pub fn write_snapshot<M>(&mut self, ops: &mut Vec<Op<M>>, id: LogEnd, bytes: Bytes) {
        if self.pending_snapshot.is_none() {
            let path = self.spec.directory.join(snapshot_name(id));
            ops.push(self.write_whole(SEQ_SNAPSHOT_MADE, path, bytes.clone()));
            self.pending_snapshot = Some((id, bytes));
        }
    }

    fn write_whole<M>(&self, seq: u32, path: PathBuf, content: Bytes) -> Op<M> {
        Op::WriteWhole { token: Token { owner: self.spec.files_owner, seq }, path, content }
    }

    /// Handles the completion of one of this log's operations. No other completions may be passed.
    pub fn on_completion<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, completion: Completion<M>) {
        let files_owner = self.spec.files_owner;
        if let Completion::Done { token, .. }
        | Completion::Opened { token, .. }
        | Completion::Wrote { token, .. } = &completion
            && token.owner == files_owner
            && token.seq == SEQ_ELECTION
        {
            let write = self.election_write.as_mut().expect("the write has started the operation");
            if let Some(result) = write.on_completion(now.mono, completion, ops) {
                self.election_write = None;
                self.on_file_done(now, ops, SEQ_ELECTION, result);
            }
        } else if let Completion::Done { token, result } = &completion
            && token.owner == files_owner
        {
            self.on_file_done(now, ops, token.seq, *result);
        } else if let Completion::Read { token, result } = &completion
            && token.owner == files_owner
        {
            // A failed read yields a response without records, and the follower fetches again.
            self.respond_to_read(token.seq, result.clone().unwrap_or_default());
        } else if let Some(append) = ParkedAppend::of(now.mono, &self.log, &completion) {
            self.parked_append = Some(append);
        } else {
            let mut events = Vec::new();
            self.log.on_completion(now, completion, ops, &mut events);
            self.on_log_events(now, ops, events);
        }

        self.execute_actions(now, ops);
    }

    /// Handles the result of an operation on the election file or a snapshot, as `seq` selects.
    fn on_file_done<M>(
        &mut self,
        now: Now,
        ops: &mut Vec<Op<M>>,
        seq: u32,
        result: Result<(), IoError>,
    ) {
        match (seq, result) {
            (SEQ_ELECTION, Ok(())) => self.quorum.on_done(now.mono),
            (SEQ_ELECTION, Err(error)) => {
                // This is fatal, because a node that forgets its vote could vote twice.
                self.events.push(Event::Fatal(format!("{FILE_NAME} cannot be written: {error}")));
            }
            (SEQ_SNAPSHOT_MADE, result) => {
                // After a failed write, the previous snapshot and the log remain valid.
                if let Some((id, bytes)) = self.pending_snapshot.take()
                    && result.is_ok()
                {
                    self.on_snapshot_written(now, ops, id, bytes);
                }
            }
            (SEQ_SNAPSHOT_LOADED, Ok(())) => {
                if let Some(LogChange::Writing(id, bytes)) = self.change.take() {
                    self.change = Some(LogChange::Restarting(id, bytes));
                    self.restart(ops);
                }
            }
            (SEQ_SNAPSHOT_LOADED, Err(_)) => {
                self.change = None;
                self.quorum.on_loaded(now.mono, None);
            }
            // The removal of an old snapshot needs no follow-up, even if it has failed.
            _ => {}
        }
    }

    /// Serves this node's new snapshot and deletes what it supersedes, unless a later one was loaded.
    fn on_snapshot_written<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, id: LogEnd, bytes: Bytes) {
        if self.snapshot.as_ref().is_some_and(|(last, _)| *last >= id) {
            return;
        }

        self.quorum.on_snapshot_made(id);
        if let Some((last, _)) = self.snapshot.replace((id, bytes)) {
            self.remove_snapshot(ops, last);
        }

        // Only whole segments are deleted. The remainder is deleted after the next snapshot.
        let _ = self.log.delete_records(now, Offset(id.offset), DeletionCause::Snapshot, ops);
        // Earlier offsets are no longer served, so followers that fetch them need the snapshot.
        self.quorum.on_log_start(id);
    }

    /// Deletes a superseded snapshot. A failure only wastes disk space.
    fn remove_snapshot<M>(&self, ops: &mut Vec<Op<M>>, id: LogEnd) {
        let token = Token { owner: self.spec.files_owner, seq: SEQ_SNAPSHOT_REMOVED };
        ops.push(Op::Remove { token, path: self.spec.directory.join(snapshot_name(id)) });
    }

    /// Restarts the log at the end of a snapshot. Records beyond that offset are truncated first.
    fn restart<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let Some(LogChange::Restarting(id, _)) = &self.change else {
            debug_assert!(false, "no snapshot is replacing the log");
            return;
        };

        let offset = Offset(id.offset);
        if self.log.log_end_offset() > offset {
            self.log.truncate_to(offset.max(self.log.log_start_offset()), ops);
        } else {
            self.log.restart_at(offset, ops);
        }
    }

    fn on_log_events<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, events: Vec<LogEvent>) {
        for event in events {
            match event {
                LogEvent::Ready(_) => self.on_log_changed(now, ops),
                LogEvent::CommittedAdvanced => {
                    self.quorum.on_synced(now.mono, self.log.committed_offset().0);
                }
                LogEvent::AppendFailed { error, .. } => {
                    self.fail(format!("cannot append to the metadata log: {error:?}"));
                }
                LogEvent::ReadReady { ticket, outcome } => {
                    // The ticket is a read number from `read_written`, so it fits.
                    let number = u32::try_from(ticket).unwrap_or(0);
                    self.on_read_outcome(ops, number, outcome);
                }
                LogEvent::Corrupt { segment, position, reason } => self.fail(format!(
                    "the metadata log is corrupt in segment {segment} at byte {position}: \
                     {reason}"
                )),
                LogEvent::Fatal { reason } => {
                    self.fail(format!("the metadata log failed: {reason}"));
                }
                LogEvent::Appended { .. }
                | LogEvent::TimestampReady { .. }
                | LogEvent::LogStartAdvanced(_)
                | LogEvent::Compaction(_)
                | LogEvent::DiskFull
                | LogEvent::SpaceAvailable
                | LogEvent::Wrote { .. }
                | LogEvent::Held { .. }
                | LogEvent::Void
                | LogEvent::WalWanted
                | LogEvent::StartStored
                | LogEvent::Exhausted { .. }
                | LogEvent::Closed
                | LogEvent::TxnIndexCorrupt { .. }
                | LogEvent::RemovalFailed { .. }
                | LogEvent::Deleted => {}
            }
        }

        self.advance_high_watermark();
        self.read_written(now, ops);
    }

    /// Reports a fatal error to the owner.
    fn fail(&mut self, reason: String) {
        self.events.push(Event::Fatal(reason));
    }

    /// Continues after the log was truncated or restarted.
    fn on_log_changed<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        match self.change.take() {
            None => {}
            Some(LogChange::Truncating) => {
                self.quorum.on_done(now.mono);
                self.quorum.on_synced(now.mono, self.log.committed_offset().0);
            }
            // The snapshot is still being written, so the change stays pending.
            Some(LogChange::Writing(id, bytes)) => {
                self.change = Some(LogChange::Writing(id, bytes));
            }
            Some(LogChange::Restarting(id, bytes)) => {
                // Only the truncation has finished, and the restart comes next.
                if self.log.log_start_offset().0 != id.offset {
                    self.change = Some(LogChange::Restarting(id, bytes));
                    return self.restart(ops);
                }

                let controls = records::controls(&bytes);
                self.held.clear();
                if let Some((last, _)) = self.snapshot.replace((id, bytes.clone()))
                    && last != id
                {
                    self.remove_snapshot(ops, last);
                }

                self.events.push(Event::Loaded(id, bytes));
                self.quorum.on_loaded(now.mono, Some(&controls));
            }
        }
    }

    /// Executes the quorum's pending actions.
    fn execute_actions<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        while let Some(action) = self.quorum.next_action() {
            self.execute(now, ops, action);
        }
        self.log.end_turn(now, ops);
    }

    fn execute<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, action: Action) {
        match action {
            Action::Store(election) => {
                let text = election.to_json(self.quorum.voters());
                let path = self.spec.directory.join(FILE_NAME);
                let token = Token { owner: self.spec.files_owner, seq: SEQ_ELECTION };
                debug_assert!(self.election_write.is_none(), "the quorum awaits each write");
                self.election_write = Some(ElectionWrite::begin(token, path, text.into(), ops));
            }
            Action::TruncateTo(end) => {
                self.held.retain(|batch| batch.base_offset < end);
                self.change = Some(LogChange::Truncating);
                self.log.truncate_to(Offset(end), ops);
            }
            Action::LoadSnapshot(id) => {
                let bytes = Bytes::from(std::mem::take(&mut self.receiving));
                if is_complete(&bytes) {
                    let path = self.spec.directory.join(snapshot_name(id));
                    ops.push(self.write_whole(SEQ_SNAPSHOT_LOADED, path, bytes.clone()));
                    self.change = Some(LogChange::Writing(id, bytes));
                } else {
                    self.quorum.on_loaded(now.mono, None);
                }
            }
            Action::StoreChunk { position, bytes, .. } => {
                if position == 0 {
                    self.receiving.clear();
                }
                if self.receiving.len() as u64 + bytes.len() as u64 > SNAPSHOT_BYTES_MAX {
                    return self.fail("the metadata snapshot exceeds 1 GiB".to_owned());
                }
                self.receiving.extend_from_slice(&bytes);
            }
            Action::Append(batch) => self.append_replicated(now, batch, ops),
            Action::AppendControls { base_offset, epoch, controls } => {
                self.log.begin_epoch(LeaderEpoch(epoch), ops);
                let batch = records::write(now.wall, &controls);
                if let Err(error) = self.log.append(now, &batch, UNUSED_TICKET) {
                    return self.fail(format!("cannot append to the metadata log: {error:?}"));
                }
                self.hold_own(now, base_offset, epoch, &batch);
            }
            Action::Send { call, to, address, request } => {
                self.events.push(Event::Send { call, to, address, request });
            }
            Action::Reply { ticket, status, response } => {
                self.reply(now, ops, PendingReply { ticket, status, response });
            }
            Action::Committed(offset) => self.commit(offset),
            Action::Lead { epoch, offset } => self.events.push(Event::Lead { epoch, offset }),
            Action::Follow { epoch, leader } => self.events.push(Event::Follow { epoch, leader }),
            Action::Fatal(reason) => self.fail(reason),
        }
    }

    /// Appends a batch from the leader, and holds it until it is committed.
    fn append_replicated<M>(&mut self, now: Now, batch: Batch, ops: &mut Vec<Op<M>>) {
        let validated = ValidatedBatch::trusted(batch.bytes.clone(), ProducerRules::Sequenced);
        match self.log.append_replica(now, &validated, UNUSED_TICKET, ops) {
            Ok(()) => self.held.push_back(batch),
            Err(error) => self.fail(format!("cannot append to the metadata log: {error:?}")),
        }
    }

    /// Holds a batch that this node appended, with its header as it will be stored in the log.
    fn hold_own(&mut self, now: Now, base_offset: i64, epoch: i32, batch: &ValidatedBatch) {
        let stamped = batch.stamp(Offset(base_offset), LeaderEpoch(epoch), now.wall);
        let rest = batch.bytes.get(stamped.resume_at()..).unwrap_or_default();
        let bytes = Bytes::from([stamped.as_slice(), rest].concat());
        self.held.extend(records::read(&bytes));
    }

    /// Emits the held batches below `offset` as committed.
    fn commit(&mut self, offset: i64) {
        self.committed = self.committed.max(offset);
        while let Some(batch) = self.held.pop_front_if(|batch| batch.next_offset <= offset) {
            self.events.push(Event::Committed(batch));
        }
        self.advance_high_watermark();
    }

    /// Advances the log's high watermark, capped at the written offset. A majority may have
    /// committed records that this node has not written yet.
    fn advance_high_watermark(&mut self) {
        let mark = Offset(self.committed).min(self.log.written_offset());
        if self.log.is_running() && mark > self.log.high_watermark() {
            self.log.set_high_watermark(mark);
        }
    }

    /// Responds to a request once the records or snapshot bytes for the response are available.
    fn reply<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>, reply: PendingReply) {
        let mut content = Content::default();
        let PendingReply { ticket, mut status, response } = reply;
        match response {
            Response::Records { from, .. } if from < self.log.log_end_offset().0 => {
                self.unwritten.push((from, PendingReply { ticket, status, response }));
                return self.read_written(now, ops);
            }
            Response::Chunk { snapshot, position, bytes_max } => {
                let bytes = self.snapshot.as_ref().filter(|(id, _)| *id == snapshot);
                let bytes = bytes.map_or_default(|(_, bytes)| bytes.clone());
                // The peer chooses these values. One that does not fit is beyond the snapshot's end.
                let from = usize::try_from(position).unwrap_or(usize::MAX);
                let length = usize::try_from(bytes_max).unwrap_or(usize::MAX);
                if from >= bytes.len() {
                    status.fault = Some(Fault::PositionOutOfRange);
                } else {
                    let to = from.saturating_add(length.max(1)).min(bytes.len());
                    content = Content { size: bytes.len() as u64, bytes: bytes.slice(from..to) };
                }
            }
            Response::Records { .. }
            | Response::Vote { .. }
            | Response::Diverging(_)
            | Response::Snapshot(_)
            | Response::Nothing => {}
        }

        self.events.push(Event::Reply { ticket, status, response, content });
    }

    /// Starts the reads for waiting responses whose records have been written to the file.
    fn read_written<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let written = self.log.written_offset();
        let waiting = std::mem::take(&mut self.unwritten);
        for (from, reply) in waiting {
            if from >= written.0 && from < self.log.log_end_offset().0 {
                self.unwritten.push((from, reply));
                continue;
            }

            // The numbers below `SEQ_READS` are reserved for the election file and the snapshots.
            self.last_read = self.last_read.wrapping_add(1).max(SEQ_READS);
            let number = self.last_read;
            self.reading.insert(number, reply);

            let request = ReadRequest {
                offset: Offset(from),
                limit: written,
                bytes_max: READ_BYTES,
                at_least_one_batch: true,
                skips_aborted: false,
                ticket: u64::from(number),
            };
            let outcome = self.log.read(now, request, ops);
            self.on_read_outcome(ops, number, outcome);
        }
    }

    /// Reads the file range that the log has located for the pending response `number`.
    fn on_read_outcome<M>(&mut self, ops: &mut Vec<Op<M>>, number: u32, outcome: ReadOutcome) {
        match outcome {
            ReadOutcome::Pending => {}
            ReadOutcome::Ready(plan) => ops.push(Op::Read {
                token: Token { owner: self.spec.files_owner, seq: number },
                file: plan.file,
                position: plan.position,
                length: plan.length,
            }),
            // The log was truncated in the meantime. Respond without records; the follower fetches
            // again.
            ReadOutcome::Empty | ReadOutcome::OutOfRange | ReadOutcome::Failed(_) => {
                self.respond_to_read(number, Bytes::new());
            }
        }
    }

    fn respond_to_read(&mut self, number: u32, bytes: Bytes) {
        if let Some(PendingReply { ticket, status, response }) = self.reading.remove(&number) {
            let content = Content { bytes, size: 0 };
            self.events.push(Event::Reply { ticket, status, response, content });
        }
    }
}

/// Whether a snapshot is complete: it consists entirely of valid batches, and has more than one.
fn is_complete(bytes: &Bytes) -> bool {
    let batches = records::read(bytes);
    let length: usize = batches.iter().map(|batch| batch.bytes.len()).sum();
    length == bytes.len() && batches.len() > 1
}
