//! The stop: replies leave, logs close, what the next start needs is written, and then the marker
//! that says so.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_engine::partition_metadata::{CLEAN_SHUTDOWN_FILE, write_clean_shutdown};
use millrace_io::{Completion, Op, ShardId};

use crate::shard::context::Phase;
use crate::shard::context::known::Standing;
use crate::shard::context::messages::{LifecycleMessage, MessageBatch};
use crate::shard::lifecycle::files::checkpoint_name;
use crate::shard::lifecycle::offsets::OFFSET_FILES;
use crate::shard::lifecycle::{Supervisor, Timer, token};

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

impl Supervisor<'_> {
    /// The process is asked to stop.
    pub(crate) fn begin_stop(&mut self) {
        if self.cx.is_stopping() || self.metadata.request_shutdown(self.cx, self.network) {
            return;
        }
        let was_serving = self.cx.phase == Phase::Serving;
        self.cx.phase = Phase::Draining;
        self.cx.counters.serving.set(0);
        if !was_serving {
            // Nothing was served and nothing written that recovery does not find. Shards that serve
            // already end with it, as if killed: no word that they may will ever come.
            self.cx.phase = Phase::Closed;
            self.cx.send_all(|| LifecycleMessage::Exit);
            return;
        }
        self.network.drain_clients();
        self.coordinators.resign_all(self.cx, self.network, self.replicas);
        let deadline = self.cx.now.mono.plus_ms(self.cx.setup.stop_grace_ms);
        self.lifecycle.deadlines.add(deadline, Timer::Stop);
    }

    /// Requests under way had their time.
    pub(super) fn on_stop_due(&mut self) {
        self.network.close_all_clients(self.cx);
        self.maybe_close_logs();
    }

    /// Once no client is left, the logs close. True if that went on.
    pub(super) fn maybe_close_logs(&mut self) -> bool {
        let before = self.cx.phase;
        if before == Phase::Draining
            && !self.network.has_clients()
            && !self.replicas.has_deferred_logs()
        {
            self.cx.phase = Phase::Closing;
            self.replicas.close_logs(self.cx);
        } else if before == Phase::Closing && self.replicas.close_more(self.cx) {
            return true;
        }
        if self.cx.phase == Phase::Closing
            && self.replicas.partitions().closing == 0
            && self.replicas.partitions().unclosed.is_empty()
            && self.lifecycle.writes.is_empty()
            && let Some(with_wal) = self.replicas.close_wals(self.cx, self.network)
        {
            self.lifecycle.stop.unclean.extend(with_wal);
            self.cx.phase = Phase::Closed;
            self.write_last_checkpoints();
        }
        self.cx.phase != before
    }

    /// The shard's logs are closed: the next start opens them by these.
    fn write_last_checkpoints(&mut self) {
        for dir in self.cx.used_log_dirs() {
            let content = self.shard_checkpoint(dir);
            self.write_at_stop(dir, &checkpoint_name(self.cx.id.0), content);
        }
    }

    pub(super) fn on_stop_completion(&mut self, completion: Completion<MessageBatch>) {
        let Completion::Done { token, result } = completion else { return };
        if token.seq < SEQ_STOP || self.lifecycle.stop.pending == 0 {
            return;
        }
        let dir = usize::try_from(token.seq - SEQ_STOP).unwrap_or(usize::MAX);
        if let Err(error) = result
            && self.lifecycle.stop.unclean.insert(dir)
        {
            let path = self.cx.setup.log_dirs[dir].path.display();
            let note = format!("{path}: the stop is not clean, the next start recovers: {error}");
            self.cx.note(note);
        }
        self.lifecycle.stop.pending -= 1;
        if self.lifecycle.stop.pending > 0 {
            return;
        }
        if self.lifecycle.stop.offsets_written || self.lifecycle.stop.metadata_closing {
            self.maybe_end_stop();
        } else {
            let logs = self.standings();
            let unclean = self.lifecycle.stop.unclean.clone();
            self.cx.send(ShardId(0), LifecycleMessage::Stopped { logs, unclean });
        }
    }

    /// Shard 0: another shard's logs are closed.
    pub(super) fn on_shard_stopped(&mut self, logs: Vec<Standing>, unclean: BTreeSet<usize>) {
        self.lifecycle.stop.offsets.extend(logs);
        self.lifecycle.stop.unclean.extend(unclean);
        self.lifecycle.shards_left -= 1;
        if self.lifecycle.shards_left > 0 {
            return;
        }
        self.lifecycle.stop.metadata_closing = true;
        self.metadata.close_metadata_log(self.cx);
        self.maybe_end_stop();
    }

    /// Shard 0: writes the offsets, then the markers, then ends all shards.
    pub(super) fn maybe_end_stop(&mut self) {
        let stop = &self.lifecycle.stop;
        if !stop.metadata_closing || stop.pending > 0 {
            return;
        }
        if self.metadata.is_closing_metadata_log() {
            return;
        }
        if !self.lifecycle.stop.offsets_written {
            self.lifecycle.stop.offsets_written = true;
            self.write_offset_files();
        } else if !self.lifecycle.stop.markers_written {
            self.lifecycle.stop.markers_written = true;
            self.write_markers();
        } else {
            self.cx.send_all(|| LifecycleMessage::Exit);
            self.lifecycle.stop.pending = u32::MAX;
        }
    }

    fn write_offset_files(&mut self) {
        let logs = std::mem::take(&mut self.lifecycle.stop.offsets);
        let failed = logs.iter().filter(|log| log.is_failed).map(Standing::log_dir);
        self.lifecycle.stop.unclean.extend(failed);
        for dir in self.cx.used_log_dirs() {
            for file in OFFSET_FILES {
                self.write_at_stop(dir, file.name(), file.content(dir, &logs));
            }
        }
    }

    fn write_markers(&mut self) {
        let epoch = self.cx.broker_epoch();
        for dir in self.cx.used_log_dirs() {
            if self.lifecycle.stop.unclean.contains(&dir) {
                // What lies there is not as a clean stop leaves it: the next start recovers it.
                continue;
            }
            let content = Bytes::from(write_clean_shutdown(epoch));
            self.write_at_stop(dir, CLEAN_SHUTDOWN_FILE, content);
        }
        self.maybe_end_stop();
    }

    fn write_at_stop(&mut self, dir: usize, file: &str, content: Bytes) {
        let path = self.cx.setup.log_dirs[dir].path.join(file);
        self.lifecycle.stop.pending += 1;
        let seq = SEQ_STOP + u32::try_from(dir).unwrap_or(0);
        self.cx.ops.push(Op::WriteWhole { token: token(seq), path, content });
    }
}
