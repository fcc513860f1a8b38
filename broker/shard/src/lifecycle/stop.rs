//! Shutdown: sends pending responses, closes the logs, writes the checkpoints, and finally writes
//! the clean shutdown markers.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_engine::ShardCheckpoint;
use millrace_engine::partition_metadata::{CLEAN_SHUTDOWN_FILE, write_clean_shutdown};
use millrace_io::{Completion, Op, ShardId};
use millrace_logging::target;
use tracing::{debug, warn};

use crate::context::{LogOffsets, MARKER_SHARD, MessageBatch, Phase, checkpoint_name};
use crate::lifecycle::offsets::OFFSET_FILES;
use crate::lifecycle::{LifecycleMessage, Supervisor, Timer, token};

/// The token sequence number of a shutdown operation is this plus the log directory's index.
const SEQ_STOP: u32 = 1 << 29;

/// The progress of shutdown.
#[derive(Debug, Default)]
pub(super) struct Stop {
    /// The number of operations in flight.
    pending: u32,
    /// Whether the writes of Kafka's checkpoint files were issued. The markers follow them.
    offsets_written: bool,
    markers_written: bool,
    /// The log directories in which a log or a write failed. They get no clean shutdown marker,
    /// because the next startup would otherwise trust an outdated checkpoint.
    unclean: BTreeSet<usize>,
    metadata_closing: bool,
    is_grace_over: bool,
    /// The offsets of all logs, which shard 0 collects.
    pub(super) offsets: Vec<LogOffsets>,
}

impl Supervisor<'_> {
    /// Handles a request to stop the process.
    pub(crate) fn begin_stop(&mut self) {
        // A controlled shutdown moves the leaderships first, and then calls this again.
        if self.cx.is_stopping() || self.metadata().request_shutdown() {
            return;
        }

        let was_serving = self.cx.phase == Phase::Serving;
        self.cx.phase = Phase::Draining;
        debug!(target: target::SERVER, shard = self.cx.id.0, "the shard completes its last requests");
        self.cx.counters.serving.set(0);
        if !was_serving {
            // This shard has served nothing, and recovery finds all that it wrote. Shards that
            // already serve exit as if killed, because no orderly shutdown can follow.
            self.cx.phase = Phase::Closed;
            self.cx.exit_all();
            return;
        }

        self.replicas.flush_merges(self.cx);
        self.network.drain_clients();
        self.coordinators().resign_all();
        let deadline = self.cx.now.mono.plus_ms(self.cx.setup.stop_grace_ms);
        self.lifecycle.deadlines.add(deadline, Timer::Stop);
    }

    /// Closes the remaining connections when the grace period for requests ends.
    pub(super) fn on_stop_due(&mut self) {
        self.lifecycle.stop.is_grace_over = true;
        self.network.close_all_clients(self.cx);
        self.maybe_close_logs();
    }

    /// Returns whether a log is being truncated, as is common after its leadership has moved. If
    /// it were closed now, it would have no checkpoint, and the next startup might scan all of it.
    fn awaits_truncation(&self) -> bool {
        let mut partitions = self.replicas.partitions().iter();
        !self.lifecycle.stop.is_grace_over
            && partitions
                .any(|partition| partition.is_half_truncated() && !partition.log.has_failed())
    }

    /// Closes the logs once no client is connected. Returns true on progress.
    #[cold]
    pub(super) fn maybe_close_logs(&mut self) -> bool {
        let initial_phase = self.cx.phase;
        if initial_phase == Phase::Draining
            && !self.network.has_clients()
            && !self.replicas.has_deferred_logs()
            && !self.upkeep.moves().is_moving()
            && !self.awaits_truncation()
        {
            self.cx.phase = Phase::Closing;
            debug!(target: target::SERVER, shard = self.cx.id.0, "the shard closes its logs");
            self.replicas.close_logs(self.cx);
        } else if initial_phase == Phase::Closing && self.replicas.close_more(self.cx) {
            return true;
        }

        if self.cx.phase == Phase::Closing
            && !self.replicas.partitions().is_closing()
            && self.lifecycle.writes.is_empty()
            && let Some(dirs_with_wal) = self.replicas.close_wals(self.cx, self.network)
        {
            self.lifecycle.stop.unclean.extend(dirs_with_wal);
            self.cx.phase = Phase::Closed;
            self.write_last_checkpoints();
        }

        self.cx.phase != initial_phase
    }

    /// Writes the final checkpoints of the closed logs, for the next startup.
    fn write_last_checkpoints(&mut self) {
        for dir in self.cx.online_log_dirs() {
            let content = self.shard_checkpoint(dir);
            self.write_at_stop(dir, &checkpoint_name(self.cx.id.0), content);

            // Only a node with a second shard has a choice of owners, and needs the marker that
            // `MARKER_SHARD` describes.
            if self.cx.id == ShardId(1) {
                let marker =
                    ShardCheckpoint { broker_epoch: Some(-1), ..ShardCheckpoint::default() };
                self.write_at_stop(dir, &checkpoint_name(MARKER_SHARD), marker.encode().into());
            }
        }
    }

    /// Counts a completed shutdown write, and takes the next step after the last one.
    pub(super) fn on_stop_completion(&mut self, completion: Completion<MessageBatch>) {
        let Completion::Done { token, result } = completion else { return };
        // A lower sequence number belongs to another lifecycle operation that completes late.
        if token.seq < SEQ_STOP || self.lifecycle.stop.pending == 0 {
            return;
        }

        let dir = (token.seq - SEQ_STOP) as usize;
        if let Err(error) = result
            && self.lifecycle.stop.unclean.insert(dir)
        {
            let path = self.cx.setup.log_dirs[dir].path.display();
            warn!(
                target: target::STORAGE,
                "{path}: the shutdown is not clean, so the next start runs recovery: {error}"
            );
        }

        self.lifecycle.stop.pending -= 1;
        if self.lifecycle.stop.pending > 0 {
            return;
        }

        // Shard 0's final writes end the shutdown. Earlier ones are a shard's own checkpoints.
        if self.lifecycle.stop.offsets_written || self.lifecycle.stop.metadata_closing {
            self.maybe_end_stop();
        } else {
            let logs = self.log_offsets();
            let unclean = self.lifecycle.stop.unclean.clone();
            self.cx.send(ShardId(0), LifecycleMessage::Stopped { logs, unclean });
        }
    }

    /// Counts a shard whose logs are closed, and closes the metadata log after the last one.
    pub(super) fn on_shard_stopped(&mut self, logs: Vec<LogOffsets>, unclean: BTreeSet<usize>) {
        self.lifecycle.stop.offsets.extend(logs);
        self.lifecycle.stop.unclean.extend(unclean);
        self.lifecycle.shards_left -= 1;
        if self.lifecycle.shards_left > 0 {
            return;
        }

        self.lifecycle.stop.metadata_closing = true;
        self.metadata().close_metadata_log();
        self.maybe_end_stop();
    }

    /// Writes Kafka's checkpoint files, then the markers, and then ends all shards (shard 0 only).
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
            self.cx.exit_all();
            // This keeps later calls from ending the shards a second time.
            self.lifecycle.stop.pending = u32::MAX;
        }
    }

    fn write_offset_files(&mut self) {
        let logs = std::mem::take(&mut self.lifecycle.stop.offsets);
        let failed = logs.iter().filter(|log| log.is_failed).map(|log| log.log_dir);
        self.lifecycle.stop.unclean.extend(failed);

        for dir in self.cx.online_log_dirs() {
            for file in OFFSET_FILES {
                self.write_at_stop(dir, file.name(), file.content(dir, &logs));
            }
        }
    }

    /// Writes the clean shutdown marker of each log directory that was closed without an error.
    fn write_markers(&mut self) {
        let epoch = self.cx.broker_epoch();
        for dir in self.cx.online_log_dirs() {
            if self.lifecycle.stop.unclean.contains(&dir) {
                // Without a marker, the next startup recovers this directory.
                continue;
            }
            let content = Bytes::from(write_clean_shutdown(epoch));
            self.write_at_stop(dir, CLEAN_SHUTDOWN_FILE, content);
        }

        self.maybe_end_stop();
    }

    /// Starts writing a file in log directory `dir`, and makes the shutdown wait for it.
    fn write_at_stop(&mut self, dir: usize, file: &str, content: Bytes) {
        let path = self.cx.setup.log_dirs[dir].path.join(file);
        self.lifecycle.stop.pending += 1;
        let seq = SEQ_STOP + u32::try_from(dir).unwrap_or(0);
        self.cx.ops.push(Op::WriteWhole { token: token(seq), path, content });
    }
}
