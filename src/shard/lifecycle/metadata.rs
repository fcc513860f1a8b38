//! The metadata log at a start: opened, and replayed into the cluster's image.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{
    Durability, LeaderEpoch, Log, LogConfig, LogEvent, LogSpec, Offset, Opening, ReadOutcome,
    ReadRequest,
};
use millrace_io::{Completion, IoError, Op, Token};
use millrace_quorum::wire::TOPIC;
use millrace_replication::{Image, ImageDraft, Record};

use super::super::{CONTROLLER_OWNER, METADATA_OWNER, Shard, Turn};
use super::start::{TEXT_BYTES_MAX, What};
use crate::controller::{self, snapshot};
use crate::setup::{METADATA_DIRECTORY, METADATA_LEADER_EPOCH};
use crate::shard::cluster::has_quorum;
use crate::shard::message_batch::MessageBatch;

/// What the metadata log has reserved ahead of its end, bytes: thousands of small records.
const METADATA_RESERVE_BYTES: u64 = 256 << 10;
/// Bytes of the metadata log that are read at once.
const REPLAY_BYTES: u32 = 4 << 20;

impl Shard {
    /// The metadata log's folder in the dir that has it.
    pub(in crate::shard) fn metadata_directory(&self) -> PathBuf {
        self.setup.dir(self.lifecycle.start.metadata).path.join(METADATA_DIRECTORY)
    }

    /// Reads what a new cluster begins with, should this controller be the first to lead it.
    pub(super) fn read_formatted(&mut self, turn: &mut Turn) {
        if self.setup.controller_role().is_none() {
            return;
        }
        let directory = self.metadata_directory();
        for path in [
            directory.join(snapshot::name(0, 0)),
            directory.with_file_name(snapshot::BOOTSTRAP_FILE),
        ] {
            let read = |token| Op::ReadWhole { token, path, length_max: TEXT_BYTES_MAX };
            self.start_op(turn, What::Bootstrap, self.lifecycle.start.metadata, read);
        }
    }

    /// What was read there.
    pub(in crate::shard) fn formatted(&self) -> Option<Vec<Record>> {
        self.lifecycle.start.formatted.clone()
    }

    pub(super) fn open_metadata(&mut self, turn: &mut Turn) {
        let spec = LogSpec {
            owner: METADATA_OWNER,
            dir: self.metadata_directory(),
            topic_id: TOPIC.1,
            config: Arc::new(metadata_log_config()),
            leader_epoch: LeaderEpoch(METADATA_LEADER_EPOCH),
        };
        let opening = Opening {
            log_start: Offset(self.lifecycle.start.replay_at),
            high_watermark: Offset(self.lifecycle.start.replay_at),
            ..Opening::default()
        };
        let mut log = Log::open(spec, opening, turn.now, turn.ops);
        let mut events = Vec::new();
        log.take_events(&mut events);
        self.lifecycle.start.log = Some(log);
        self.on_metadata_events(turn, events);
    }

    /// Completions while the metadata log opens and is read.
    pub(super) fn on_metadata_opening(
        &mut self,
        turn: &mut Turn,
        completion: Completion<MessageBatch>,
    ) {
        if let Completion::Read { token, result } = &completion
            && token.owner == CONTROLLER_OWNER
        {
            self.replay_metadata(turn, result.clone());
            return;
        }
        let mut events = Vec::new();
        if let Some(log) = &mut self.lifecycle.start.log {
            log.on_completion(turn.now, completion, turn.ops, &mut events);
            let deadline = log.next_deadline().filter(|_| !log.is_running());
            self.set_controller_deadline(turn, deadline);
        }
        self.on_metadata_events(turn, events);
    }

    /// The metadata log waited for descriptors or memory to open.
    pub(super) fn on_metadata_due(&mut self, turn: &mut Turn) {
        let mut events = Vec::new();
        if let Some(log) = &mut self.lifecycle.start.log {
            log.on_timer(turn.now, turn.ops);
            log.take_events(&mut events);
        }
        self.on_metadata_events(turn, events);
    }

    fn on_metadata_events(&mut self, turn: &mut Turn, events: Vec<LogEvent>) {
        for event in events {
            match event {
                LogEvent::Ready(report) => {
                    if let Some(truncation) = report.truncation {
                        let note = format!(
                            "metadata log: cut {} bytes: {:?}",
                            truncation.bytes, truncation.reason
                        );
                        self.lifecycle.notes.push(note);
                    }
                    let start = &mut self.lifecycle.start;
                    if let Some(log) = &mut start.log {
                        keep_epoch(log);
                    }
                    start.draft.get_or_insert_with(|| ImageDraft::new(&Image::empty()));
                    self.read_metadata(turn);
                }
                LogEvent::ReadReady { outcome, .. } => self.on_metadata_plan(turn, outcome),
                LogEvent::Fatal { reason } => {
                    self.fail_start(format!("the metadata log cannot be opened: {reason}"));
                }
                LogEvent::Corrupt { segment, position, reason } => {
                    self.fail_start(format!(
                        "the metadata log is damaged in segment {segment} at byte {position}: \
                         {reason}; restore it from a copy"
                    ));
                }
                LogEvent::Exhausted { error, .. } => {
                    self.note(format!(
                        "the metadata log cannot be opened yet: {error}; raise LimitNOFILE \
                         (ulimit -n); it is tried again every second"
                    ));
                }
                LogEvent::Appended { .. }
                | LogEvent::AppendFailed { .. }
                | LogEvent::TimestampReady { .. }
                | LogEvent::CommittedAdvanced
                | LogEvent::LogStartAdvanced
                | LogEvent::Compaction(_)
                | LogEvent::SpaceGone
                | LogEvent::SpaceBack
                | LogEvent::Wrote { .. }
                | LogEvent::Held { .. }
                | LogEvent::Void
                | LogEvent::Closed
                | LogEvent::Remains { .. }
                | LogEvent::Deleted => {}
            }
        }
    }

    /// Reads the next piece of the metadata log, or goes on to the partitions at its end.
    fn read_metadata(&mut self, turn: &mut Turn) {
        let start = &mut self.lifecycle.start;
        let Some(log) = &mut start.log else { return };
        let committed = log.committed_offset().max(log.written_offset());
        log.set_high_watermark(committed);
        start.replay_at = start.replay_at.max(log.log_start_offset().0);
        if start.replay_at >= log.written_offset().0 {
            self.end_replay(turn);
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
        let outcome = log.read(turn.now, request, turn.ops);
        self.on_metadata_plan(turn, outcome);
    }

    fn on_metadata_plan(&mut self, turn: &mut Turn, outcome: ReadOutcome) {
        match outcome {
            ReadOutcome::Ready(plan) => turn.ops.push(Op::Read {
                token: Token { owner: CONTROLLER_OWNER, seq: 0 },
                file: plan.file,
                position: plan.position,
                length: plan.length,
            }),
            ReadOutcome::Pending => {}
            ReadOutcome::Empty | ReadOutcome::OutOfRange | ReadOutcome::Failed(_) => {
                self.fail_start(format!("the metadata log cannot be read: {outcome:?}"));
            }
        }
    }

    /// The image is known: what the log dirs hold is compared with it.
    fn end_replay(&mut self, turn: &mut Turn) {
        let start = &mut self.lifecycle.start;
        let Some(draft) = start.draft.take() else { return };
        let image = draft.finish().0;
        let follows = start.is_led && image.quorum().voters.is_none();
        if follows || has_quorum(&self.setup, &image) {
            // Not all of this may be committed: the others have to say so.
            let log = start.log.take();
            return self.start_in_quorum(turn, &image, log);
        }
        if self.setup.membership.is_some() {
            // It was alone until now. Whether the others are of its cluster, they will say.
            start.log = None;
            return self.learn(turn);
        }
        start.image = Some(image);
        self.next_stage(turn);
    }

    fn replay_metadata(&mut self, turn: &mut Turn, result: Result<Bytes, IoError>) {
        let start = &mut self.lifecycle.start;
        let from = start.replay_at;
        let Some(draft) = &mut start.draft else { return };
        let replayed = result.map_err(|error| error.to_string()).and_then(|bytes| {
            controller::replay(draft, from, &bytes).map_err(|error| error.to_string())
        });
        match replayed {
            Ok(next) if next > from => {
                self.lifecycle.start.replay_at = next;
                self.read_metadata(turn);
            }
            Ok(_) => self.fail_start("the metadata log holds no batch where one is due".to_owned()),
            Err(error) => {
                self.fail_start(format!(
                    "the metadata log cannot be replayed behind offset {from}: {error}"
                ));
            }
        }
    }
}

/// How the metadata log is kept, whoever controls the cluster.
pub(in crate::shard) fn metadata_log_config() -> LogConfig {
    LogConfig {
        // What the controller has answered must survive the machine, not only the process.
        durability: Durability::GroupCommit,
        segment_bytes: 64 << 20,
        retention_ms: None,
        preallocate: false,
        // Topics are deleted to make room: that has to be written down on a full disk, too.
        reserve_bytes: METADATA_RESERVE_BYTES,
        ..LogConfig::default()
    }
}

/// Goes on in the epoch the log has reached: one that a Kafka controller wrote is beyond our first,
/// and epochs of a log never fall.
fn keep_epoch(log: &mut Log) {
    if let Some(last) = log.epochs().latest()
        && last.epoch > log.spec().leader_epoch
    {
        log.become_leader(last.epoch);
    }
}
