//! Opens the metadata log at startup and replays it into an image.

use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{
    LeaderEpoch, Log, LogEvent, LogSpec, Offset, Opening, ReadOutcome, ReadRequest,
};
use millrace_io::{Completion, IoError, Op};
use millrace_logging::target;
use millrace_quorum::wire::TOPIC_ID;
use millrace_replication::{Image, ImageDraft};
use tracing::warn;

use crate::context::{MessageBatch, TokenOwner};
use crate::lifecycle::membership::StartMode;
use crate::lifecycle::{Supervisor, Timer};
use crate::metadata::{controller, metadata_log_config};
use crate::setup::METADATA_LEADER_EPOCH;

/// The size of one read of the metadata log.
const REPLAY_BYTES: u32 = 4 << 20;

impl Supervisor<'_> {
    /// Starts to open the metadata log. Its replay begins at the end of the loaded snapshot, if
    /// any.
    pub(super) fn open_metadata(&mut self) {
        let spec = LogSpec {
            owner: TokenOwner::Metadata.id(),
            dir: self.cx.metadata_directory(),
            topic_id: TOPIC_ID,
            config: Arc::new(metadata_log_config()),
            leader_epoch: LeaderEpoch(METADATA_LEADER_EPOCH),
        };
        let opening = Opening {
            log_start: Offset(self.lifecycle.start.replay_at),
            high_watermark: Offset(self.lifecycle.start.replay_at),
            ..Opening::default()
        };

        let mut log = Log::open(spec, opening, self.cx.now, &mut self.cx.ops);
        let mut events = Vec::new();
        log.take_events(&mut events);
        self.lifecycle.start.log = Some(log);
        self.on_metadata_events(events);
    }

    /// Handles a completion while the metadata log is being opened and replayed.
    pub(super) fn on_metadata_opening(&mut self, completion: Completion<MessageBatch>) {
        if let Completion::Read { token, result } = &completion
            && token.owner == TokenOwner::Controller.id()
        {
            self.replay_metadata(result.clone());
            return;
        }

        let mut events = Vec::new();
        if let Some(log) = &mut self.lifecycle.start.log {
            log.on_completion(self.cx.now, completion, &mut self.cx.ops, &mut events);
            let deadline = if log.is_running() { None } else { log.next_deadline() };
            // A deadline that is already due would make the timer loop run forever.
            let deadline = deadline.map(|deadline| deadline.max(self.cx.now.mono.plus_ms(1)));
            self.lifecycle.deadlines.reset(
                &mut self.lifecycle.metadata_log_deadline,
                deadline,
                Timer::MetadataLog,
            );
        }
        self.on_metadata_events(events);
    }

    /// Retries opening the metadata log after a shortage of file descriptors or memory.
    pub(super) fn on_metadata_due(&mut self) {
        self.lifecycle.metadata_log_deadline = None;
        if !self.lifecycle.start.is_reading_metadata() {
            return;
        }

        let mut events = Vec::new();
        if let Some(log) = &mut self.lifecycle.start.log {
            log.on_timer(self.cx.now, &mut self.cx.ops);
            log.take_events(&mut events);
        }
        self.on_metadata_events(events);
    }

    fn on_metadata_events(&mut self, events: Vec<LogEvent>) {
        for event in events {
            match event {
                LogEvent::Ready(report) => {
                    if let Some(truncation) = report.truncation {
                        warn!(
                            target: target::QUORUM,
                            reason = ?truncation.reason,
                            kept_in = ?report.discarded_files,
                            "truncated {} bytes from the metadata log during recovery",
                            truncation.bytes
                        );
                    }

                    let start = &mut self.lifecycle.start;
                    if let Some(log) = &mut start.log {
                        keep_epoch(log);
                    }
                    start.draft.get_or_insert_with(|| ImageDraft::new(&Image::empty()));
                    self.read_metadata();
                }
                LogEvent::ReadReady { outcome, .. } => self.on_metadata_plan(outcome),
                LogEvent::Fatal { reason } => {
                    self.cx.fail(format!("the metadata log cannot be opened: {reason}"));
                }
                LogEvent::Corrupt { segment, position, reason } => {
                    self.cx.fail(format!(
                        "the metadata log is damaged in segment {segment} at byte {position}: \
                         {reason}; restore it from a copy"
                    ));
                }
                LogEvent::Exhausted { error, .. } => {
                    warn!(
                        target: target::QUORUM,
                        "cannot open the metadata log: {error}; retrying every second. Raise \
                         LimitNOFILE (ulimit -n)"
                    );
                }
                LogEvent::Appended { .. }
                | LogEvent::AppendFailed { .. }
                | LogEvent::TimestampReady { .. }
                | LogEvent::CommittedAdvanced
                | LogEvent::LogStartAdvanced(_)
                | LogEvent::Compaction(_)
                | LogEvent::DiskFull
                | LogEvent::SpaceAvailable
                | LogEvent::Wrote { .. }
                | LogEvent::Held { .. }
                | LogEvent::Void
                | LogEvent::WalWanted
                | LogEvent::StartStored
                | LogEvent::Closed
                | LogEvent::TxnIndexCorrupt { .. }
                | LogEvent::RemovalFailed { .. }
                | LogEvent::Deleted => {}
            }
        }
    }

    /// Reads the next chunk of the metadata log, or ends the replay at the log's end.
    fn read_metadata(&mut self) {
        let start = &mut self.lifecycle.start;
        let Some(log) = &mut start.log else { return };
        // The replay covers every written record. `end_replay` handles a log with a quorum.
        let committed = log.committed_offset().max(log.written_offset());
        log.set_high_watermark(committed);

        start.replay_at = start.replay_at.max(log.log_start_offset().0);
        if start.replay_at >= log.written_offset().0 {
            self.end_replay();
            return;
        }

        let request = ReadRequest {
            offset: Offset(start.replay_at),
            limit: log.written_offset(),
            bytes_max: REPLAY_BYTES,
            at_least_one_batch: true,
            skips_aborted: false,
            ticket: 0,
        };
        let outcome = log.read(self.cx.now, request, &mut self.cx.ops);
        self.on_metadata_plan(outcome);
    }

    /// Reads the file range in which the log has located the next batches to replay.
    fn on_metadata_plan(&mut self, outcome: ReadOutcome) {
        match outcome {
            ReadOutcome::Ready(plan) => self.cx.ops.push(Op::Read {
                token: TokenOwner::Controller.token(0),
                file: plan.file,
                position: plan.position,
                length: plan.length,
            }),
            ReadOutcome::Pending => {}
            ReadOutcome::Empty | ReadOutcome::OutOfRange | ReadOutcome::Failed(_) => {
                self.cx.fail(format!("the metadata log cannot be read: {outcome:?}"));
            }
        }
    }

    /// Continues startup with the replayed image, or with the quorum if the node belongs to one.
    fn end_replay(&mut self) {
        let Some(draft) = self.lifecycle.start.draft.take() else { return };
        let deleted_topics = draft.deleted_topics().clone();
        let (image, _) = draft.finish();
        let stored = self.stored_state(&image);
        if self.cx.setup.membership().is_some() && !stored.is_joined(&self.cx.setup) {
            // The node was standalone so far. The controllers confirm that the cluster matches.
            self.lifecycle.start.log = None;
            return self.fetch_metadata();
        }

        match stored.start_mode(&self.cx.setup) {
            Err(error) => return self.cx.fail(error.to_string()),
            Ok(StartMode::OwnController) => {
                return self.on_metadata_caught_up(image, deleted_topics);
            }
            Ok(StartMode::ControllerQuorum) => self.enter_controller_quorum(),
            Ok(StartMode::JoinedQuorum) => {}
        }

        // Some of these records may be uncommitted, which only the quorum can determine.
        let log = self.lifecycle.start.log.take();
        let directory = self.plan_directory_id();
        self.metadata().start_in_quorum(directory, &image, log);
    }

    /// Replays a chunk that was read from the metadata log, and reads the next one.
    fn replay_metadata(&mut self, result: Result<Bytes, IoError>) {
        let start = &mut self.lifecycle.start;
        let from = start.replay_at;
        let Some(draft) = &mut start.draft else { return };

        let replayed = result.map_err(|error| error.to_string()).and_then(|bytes| {
            controller::replay(draft, from, &bytes).map_err(|error| error.to_string())
        });
        match replayed {
            Ok(next) if next > from => {
                self.lifecycle.start.replay_at = next;
                self.read_metadata();
            }
            Ok(_) => {
                self.cx.fail("the metadata log has no batch at the expected offset".to_owned());
            }
            Err(error) => {
                self.cx.fail(format!(
                    "the metadata log cannot be replayed after offset {from}: {error}"
                ));
            }
        }
    }
}

/// Continues in the log's latest epoch. A Kafka controller may have written a higher epoch than
/// Millrace's initial one, and epochs must never decrease.
fn keep_epoch(log: &mut Log) {
    if let Some(last) = log.epochs().latest()
        && last.epoch > log.spec().leader_epoch
    {
        log.become_leader(last.epoch);
    }
}
