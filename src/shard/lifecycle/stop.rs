//! The stop: replies leave, logs close, what the next start needs is written, and then the marker
//! that says so.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_engine::partition_metadata::{CLEAN_SHUTDOWN_FILE, write_clean_shutdown};
use millrace_io::slab::Key;
use millrace_io::{Completion, Op, ShardId};

use super::files::checkpoint_name;
use super::offsets::{OFFSET_FILES, Standing};
use super::{Due, LifecycleMessage, Phase, Shard, Turn, token};
use crate::controller::Controller;
use crate::shard::Pending;
use crate::shard::client::Busy;
use crate::shard::message_batch::{Message, MessageBatch};

/// Token numbers of the stop's ops: this and the log dir.
const SEQ_STOP: u32 = 1 << 29;

/// What is under way in a stop.
#[derive(Debug, Default)]
pub(super) struct Stop {
    /// Ops under way.
    pending: u32,
    /// The offsets are written; the markers are next.
    offsets_written: bool,
    markers_written: bool,
    /// Log dirs in which a log failed, or something could not be written: they get no marker that says
    /// that all is well, or the next start would open logs by what an older checkpoint tells of them.
    unclean: BTreeSet<usize>,
    metadata_closing: bool,
    /// Where all logs stand (shard 0 gathers them).
    pub(super) offsets: Vec<Standing>,
}

impl Shard {
    /// The process is asked to stop.
    pub(in crate::shard) fn begin_stop(&mut self, turn: &mut Turn) {
        if self.is_stopping() || self.request_shutdown(turn) {
            return;
        }
        let was_serving = self.lifecycle.phase == Phase::Serving;
        self.lifecycle.phase = Phase::Draining;
        self.counters.serving.set(0);
        if !was_serving {
            // Nothing was served and nothing written that recovery does not find. Shards that serve
            // already end with it, as if killed: no word that they may will ever come.
            self.lifecycle.phase = Phase::Closed;
            self.send_all(|| Message::Lifecycle(LifecycleMessage::Exit));
            return;
        }
        let connections = self.clients.iter().filter(|(_, client)| client.envelope.is_none());
        let keys: Vec<Key> = connections.map(|(key, _)| key).collect();
        for key in keys {
            let parked = match self.clients.get(key).map(|client| client.busy) {
                Some(Busy::Exclusive(Some(request))) => Some(request),
                _ => None,
            };
            if let Some(request) = parked
                && let Some(Pending::Fetch(_)) = self.requests.get(request)
            {
                self.on_fetch_due(turn, request);
            }
            self.close_client_after_replies(key);
        }
        self.resign_all_groups(turn);
        self.resign_all_transactions(turn);
        let deadline = turn.now.mono.plus_ms(self.setup.stop_grace_ms);
        self.deadlines.add(deadline, Due::Stop);
    }

    /// Requests under way had their time.
    pub(in crate::shard) fn on_stop_due(&mut self, turn: &mut Turn) {
        let keys: Vec<Key> = self.clients.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.close_client(turn, key);
        }
        self.maybe_close_logs(turn);
    }

    /// Once no client is left, the logs close. True if that went on.
    pub(in crate::shard) fn maybe_close_logs(&mut self, turn: &mut Turn) -> bool {
        let before = self.lifecycle.phase;
        if before == Phase::Draining && self.clients.is_empty() && self.lifecycle.deferred.is_none()
        {
            self.lifecycle.phase = Phase::Closing;
            self.close_logs(turn);
        } else if before == Phase::Closing && self.close_more(turn) {
            return true;
        }
        if self.lifecycle.phase == Phase::Closing
            && self.partitions.closing == 0
            && self.partitions.unclosed.is_empty()
            && self.lifecycle.writes.is_empty()
            && let Some(with_wal) = self.close_wals(turn)
        {
            self.lifecycle.stop.unclean.extend(with_wal);
            self.lifecycle.phase = Phase::Closed;
            self.write_last_checkpoints(turn);
        }
        self.lifecycle.phase != before
    }

    /// The shard's logs are closed: the next start opens them by these.
    fn write_last_checkpoints(&mut self, turn: &mut Turn) {
        for dir in self.partitions.log_dirs() {
            let content = self.shard_checkpoint(dir);
            self.write_at_stop(turn, dir, &checkpoint_name(self.id.0), content);
        }
    }

    pub(super) fn on_stop_completion(
        &mut self,
        turn: &mut Turn,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Done { token, result } = completion else { return };
        if token.seq < SEQ_STOP || self.lifecycle.stop.pending == 0 {
            return;
        }
        let dir = usize::try_from(token.seq - SEQ_STOP).unwrap_or(usize::MAX);
        if let Err(error) = result
            && self.lifecycle.stop.unclean.insert(dir)
        {
            let path = self.setup.log_dirs[dir].path.display();
            let note = format!("{path}: the stop is not clean, the next start recovers: {error}");
            self.lifecycle.notes.push(note);
        }
        self.lifecycle.stop.pending -= 1;
        if self.lifecycle.stop.pending > 0 {
            return;
        }
        if self.lifecycle.stop.offsets_written || self.lifecycle.stop.metadata_closing {
            self.maybe_end_stop(turn);
        } else {
            let logs = self.standings();
            let unclean = self.lifecycle.stop.unclean.clone();
            self.send(ShardId(0), Message::Lifecycle(LifecycleMessage::Stopped { logs, unclean }));
        }
    }

    /// Shard 0: another shard's logs are closed.
    pub(super) fn on_shard_stopped(
        &mut self,
        turn: &mut Turn,
        logs: Vec<Standing>,
        unclean: BTreeSet<usize>,
    ) {
        self.lifecycle.stop.offsets.extend(logs);
        self.lifecycle.stop.unclean.extend(unclean);
        self.lifecycle.shards_left -= 1;
        if self.lifecycle.shards_left > 0 {
            return;
        }
        self.lifecycle.stop.metadata_closing = true;
        if let Some(log) = self.controller.as_mut().and_then(Controller::log_mut) {
            log.close(turn.now, turn.ops);
        }
        self.maybe_end_stop(turn);
    }

    /// Shard 0: writes the offsets, then the markers, then ends all shards.
    pub(super) fn maybe_end_stop(&mut self, turn: &mut Turn) {
        let stop = &self.lifecycle.stop;
        if !stop.metadata_closing || stop.pending > 0 {
            return;
        }
        // A quorum's log stays open: others may need what it has until the process ends.
        if self.controller.as_ref().is_some_and(|it| !it.is_elected() && !it.is_closed()) {
            return;
        }
        if !self.lifecycle.stop.offsets_written {
            self.lifecycle.stop.offsets_written = true;
            self.write_offset_files(turn);
        } else if !self.lifecycle.stop.markers_written {
            self.lifecycle.stop.markers_written = true;
            self.write_markers(turn);
        } else {
            self.send_all(|| Message::Lifecycle(LifecycleMessage::Exit));
            self.lifecycle.stop.pending = u32::MAX;
        }
    }

    fn write_offset_files(&mut self, turn: &mut Turn) {
        let logs = std::mem::take(&mut self.lifecycle.stop.offsets);
        let failed = logs.iter().filter(|log| log.is_failed).map(Standing::log_dir);
        self.lifecycle.stop.unclean.extend(failed);
        for dir in self.partitions.log_dirs() {
            for file in OFFSET_FILES {
                self.write_at_stop(turn, dir, file.name(), file.content(dir, &logs));
            }
        }
    }

    fn write_markers(&mut self, turn: &mut Turn) {
        let epoch = self.broker_epoch();
        for dir in self.partitions.log_dirs() {
            if self.lifecycle.stop.unclean.contains(&dir) {
                // What lies there is not as a clean stop leaves it: the next start recovers it.
                continue;
            }
            let content = Bytes::from(write_clean_shutdown(epoch));
            self.write_at_stop(turn, dir, CLEAN_SHUTDOWN_FILE, content);
        }
        self.maybe_end_stop(turn);
    }

    fn write_at_stop(&mut self, turn: &mut Turn, dir: usize, file: &str, content: Bytes) {
        let path = self.setup.log_dirs[dir].path.join(file);
        self.lifecycle.stop.pending += 1;
        let seq = SEQ_STOP + u32::try_from(dir).unwrap_or(0);
        turn.ops.push(Op::WriteWhole { token: token(seq), path, content });
    }
}
