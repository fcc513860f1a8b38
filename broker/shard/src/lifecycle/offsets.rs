//! Writes Kafka's checkpoint files for recovery points, log start offsets and high watermarks. Each
//! log directory has one of each, covering the partitions of all shards.
//!
//! At Kafka's configured intervals, shard 0 collects the offsets from all shards and replaces the
//! files that have changed. The files are fsynced only at a clean shutdown. A torn file is ignored
//! as a whole, and recovery then scans more data.
//!
//! Millrace opens logs from its own checkpoints. These files serve Apache Kafka if it takes over
//! the directory, and are the fallback if a Millrace checkpoint is corrupt.

use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::SharedSort as _;
use millrace_engine::Offset;
use millrace_engine::checkpoint_file::{
    HIGH_WATERMARK_FILE, LOG_START_FILE, OffsetEntry, RECOVERY_POINT_FILE, write_offsets,
};
use millrace_io::{Mono, ShardId};

use crate::context::LogOffsets;
use crate::lifecycle::files::job;
use crate::lifecycle::{LifecycleMessage, Supervisor, Timer};
use crate::replicas::Partition;
use crate::setup::Setup;

/// The minimum checkpoint interval, because each round queries every shard.
const INTERVAL_MS_MIN: u64 = 100;

/// One of Kafka's checkpoint files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OffsetFile {
    RecoveryPoints,
    LogStarts,
    HighWatermarks,
}

pub(super) const OFFSET_FILES: [OffsetFile; 3] =
    [OffsetFile::RecoveryPoints, OffsetFile::LogStarts, OffsetFile::HighWatermarks];

impl OffsetFile {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::RecoveryPoints => RECOVERY_POINT_FILE,
            Self::LogStarts => LOG_START_FILE,
            Self::HighWatermarks => HIGH_WATERMARK_FILE,
        }
    }

    fn interval_ms(self, setup: &Setup) -> u64 {
        let configured = match self {
            Self::RecoveryPoints => setup.storage.offset_files.recovery_points_ms,
            Self::LogStarts => setup.storage.offset_files.log_starts_ms,
            Self::HighWatermarks => setup.storage.offset_files.high_watermarks_ms,
        };
        configured.max(INTERVAL_MS_MIN)
    }

    const fn index(self) -> usize {
        match self {
            Self::RecoveryPoints => 0,
            Self::LogStarts => 1,
            Self::HighWatermarks => 2,
        }
    }

    fn offset(self, log: &LogOffsets) -> Offset {
        match self {
            Self::RecoveryPoints => log.recovery_point,
            Self::LogStarts => log.log_start,
            Self::HighWatermarks => log.high_watermark,
        }
    }

    /// Returns the file's contents for one log directory.
    pub(super) fn content(self, dir: usize, logs: &[LogOffsets]) -> Bytes {
        let mut entries: Vec<OffsetEntry> = logs
            .iter()
            .filter(|log| log.log_dir == dir)
            // A log start offset of 0 is implied by the segments and is not listed.
            .filter(|log| self != Self::LogStarts || log.log_start > Offset(0))
            .map(|log| OffsetEntry {
                topic: log.topic.to_string(),
                partition: log.partition,
                offset: self.offset(log),
            })
            .collect();
        entries.sort_shared();
        Bytes::from(write_offsets(entries.iter()))
    }
}

/// Shard 0's state for writing Kafka's checkpoint files.
#[derive(Debug, Default)]
pub(super) struct OffsetFiles {
    /// The latest offsets that each shard has reported.
    by_shard: Vec<Vec<LogOffsets>>,
    /// The number of shards that have not yet reported in the current round.
    shards_left: u16,
    /// The files that the current round writes.
    due: Vec<OffsetFile>,
    /// When each file is next due.
    next: [Mono; OFFSET_FILES.len()],
    /// For each file, whether the offsets are unchanged since it was last generated.
    is_current: [bool; OFFSET_FILES.len()],
    /// The last contents of each file in each log directory.
    contents: Vec<[Bytes; OFFSET_FILES.len()]>,
}

impl OffsetFiles {
    /// Has every file written again when it is next due, because a write did not happen.
    pub(super) fn invalidate(&mut self) {
        self.is_current.fill(false);
        self.contents.fill(Default::default());
    }
}

impl Supervisor<'_> {
    /// Starts the periodic writing of the files on shard 0.
    pub(super) fn begin_offset_files(&mut self) {
        let files = &mut self.lifecycle.offset_files;
        files.by_shard = (0..self.cx.setup.shards).map(|_| Vec::new()).collect();
        files.contents = vec![Default::default(); self.cx.setup.log_dirs.len()];

        let now = self.cx.now.mono;
        files.next = OFFSET_FILES.map(|file| now.plus_ms(file.interval_ms(&self.cx.setup)));
        self.schedule_offset_files();
    }

    fn schedule_offset_files(&mut self) {
        if let Some(next) = self.lifecycle.offset_files.next.iter().min() {
            self.lifecycle.deadlines.add(*next, Timer::OffsetFiles);
        }
    }

    /// Requests the offsets from all shards.
    pub(super) fn on_offset_files_due(&mut self) {
        if self.cx.is_stopping() {
            return;
        }

        let files = &mut self.lifecycle.offset_files;
        let now = self.cx.now.mono;
        for file in OFFSET_FILES {
            if files.next[file.index()] <= now {
                let ms = file.interval_ms(&self.cx.setup);
                files.next[file.index()] = now.plus_ms(ms);
                files.due.push(file);
            }
        }

        // If a round is still in progress, it also writes the files that have just become due.
        if files.shards_left == 0 {
            files.shards_left = self.cx.setup.shards;
            self.cx.send_all(|| LifecycleMessage::ReportOffsets);
        }
        self.schedule_offset_files();
    }

    /// Sends this shard's offsets to shard 0, or `None` if they have not changed.
    pub(super) fn report_offsets(&mut self) {
        let has_moved = self.replicas.take_offsets_changed();
        let offsets = has_moved.then(|| self.log_offsets());
        self.cx.send(ShardId(0), LifecycleMessage::Offsets(offsets));
    }

    /// Returns the offsets of this shard's logs.
    pub(super) fn log_offsets(&self) -> Vec<LogOffsets> {
        self.replicas.partitions().iter().map(offsets_of).collect()
    }

    /// Stores a shard's offsets, and writes the files that are due after the last shard reports.
    pub(super) fn on_offsets(&mut self, from: ShardId, offsets: Option<Vec<LogOffsets>>) {
        let files = &mut self.lifecycle.offset_files;
        if let (Some(offsets), Some(stored)) =
            (offsets, files.by_shard.get_mut(usize::from(from.0)))
        {
            *stored = offsets;
            files.is_current.fill(false);
        }

        files.shards_left = files.shards_left.saturating_sub(1);
        if files.shards_left > 0 || self.cx.is_stopping() {
            return;
        }

        let mut due = std::mem::take(&mut files.due);
        // This drops the files whose offsets have not changed, and those that are listed twice.
        due.retain(|file| !std::mem::replace(&mut files.is_current[file.index()], true));
        if due.is_empty() {
            return;
        }

        let logs = files.by_shard.concat();
        for dir in self.cx.online_log_dirs() {
            for file in &due {
                let content = file.content(dir, &logs);
                let previous = &mut self.lifecycle.offset_files.contents[dir][file.index()];
                if *previous != content {
                    previous.clone_from(&content);
                    let path = self.cx.setup.log_dirs[dir].path.join(file.name());
                    // File 0 of a log directory is the shard's checkpoint.
                    self.begin_checkpoint_write(job(dir, 1 + file.index()), path, content);
                }
            }
        }
    }
}

fn offsets_of(partition: &Partition) -> LogOffsets {
    let log = &partition.log;
    let (recovery_point, log_start, high_watermark) = match &partition.opening {
        // The log is still opening or failed to open, so the previous process's offsets are kept.
        Some(opening) => (opening.recovery_point, opening.log_start, opening.high_watermark),
        None => (log.durable_offset(), log.log_start_offset(), log.high_watermark()),
    };

    LogOffsets {
        log_dir: partition.log_dir,
        topic: Arc::clone(&partition.topic),
        partition: partition.id.index,
        recovery_point,
        log_start,
        high_watermark,
        is_failed: partition.has_failed() || log.has_failed(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_list_their_dirs_partitions_in_order_and_omit_zero_log_starts() {
        let log = |log_dir, topic: &str, partition, log_start| LogOffsets {
            log_dir,
            topic: Arc::from(topic),
            partition,
            recovery_point: Offset(7),
            log_start: Offset(log_start),
            high_watermark: Offset(9),
            is_failed: false,
        };
        let all = [log(0, "b", 1, 0), log(1, "a", 0, 4), log(0, "a", 2, 3)];
        let text = |file: OffsetFile, dir| {
            String::from_utf8(file.content(dir, &all).to_vec()).expect("text")
        };

        // A file has its version, its number of entries, and a line `topic partition offset` each.
        assert_eq!(text(OffsetFile::RecoveryPoints, 0), "0\n2\na 2 7\nb 1 7\n");
        assert_eq!(text(OffsetFile::HighWatermarks, 1), "0\n1\na 0 9\n");
        assert_eq!(text(OffsetFile::LogStarts, 0), "0\n1\na 2 3\n");
        assert_eq!(text(OffsetFile::LogStarts, 2), "0\n0\n");
    }
}
