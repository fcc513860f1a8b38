//! Stores a disk's history in its first log directory (shard 0 only).
//!
//! A missing or invalid file makes the disk a new one, which deletes nothing until its replicas are in sync.

use std::fmt::Write as _;
use std::path::PathBuf;

use millrace_io::{Completion, IoError, IoErrorKind, Mono, Op};
use millrace_logging::target;
use millrace_replication::BrokerId;
use tracing::warn;

use crate::context::{Context, MessageBatch, PartitionId, TokenOwner};
use crate::shared::limits::DiskHistory;

pub(super) const FILE_NAME: &str = "millrace-disk.checkpoint";
const VERSION: &str = "0";
const FILE_BYTES_MAX: u32 = 64 << 20;
/// The pause after a write or a failure, in milliseconds.
const PAUSE_MS: u64 = 1_000;

fn encode(history: &DiskHistory) -> String {
    let mut text = format!("{VERSION}\n{}\n", history.size_bytes);
    for PartitionId { topic, index } in &history.partitions {
        writeln!(text, "{topic} {index}").expect("a string takes any text");
    }
    text
}

fn decode(bytes: &[u8]) -> Option<DiskHistory> {
    let mut lines = str::from_utf8(bytes).ok()?.lines();
    if lines.next()? != VERSION {
        return None;
    }

    let size_bytes = lines.next()?.parse().ok()?;
    let partition = |line: &str| {
        let (topic, index) = line.split_once(' ')?;
        Some(PartitionId::new(topic.parse().ok()?, index.parse().ok()?))
    };
    Some(DiskHistory { size_bytes, partitions: lines.map(partition).collect::<Option<_>>()? })
}

/// The file of one disk, which has at most one operation in flight.
#[derive(Debug, Default)]
pub(super) struct HistoryFile {
    is_read: bool,
    is_busy: bool,
    has_failed: bool,
    next_at: Mono,
}

impl HistoryFile {
    pub(super) const fn is_read(&self) -> bool {
        self.is_read
    }

    /// Reads the file once, and then writes it whenever the history has changed.
    pub(super) fn advance(&mut self, cx: &mut Context, dir: usize, size_bytes: u64) {
        if self.is_busy || cx.now.mono < self.next_at || cx.directory_ids[dir].is_none() {
            return;
        }

        let token = TokenOwner::Space.token(u32::try_from(dir).expect("there are few"));
        if !self.is_read {
            self.is_busy = true;
            cx.ops.push(Op::ReadWhole { token, path: path(cx, dir), length_max: FILE_BYTES_MAX });
        } else if let Some(history) = take_changed(cx, dir, size_bytes) {
            self.is_busy = true;
            self.next_at = cx.now.mono.plus_ms(PAUSE_MS);
            let content = encode(&history).into();
            cx.ops.push(Op::WriteWhole { token, path: path(cx, dir), content });
        }
    }

    pub(super) fn on_completion(
        &mut self,
        cx: &Context,
        dir: usize,
        completion: Completion<MessageBatch>,
    ) {
        self.is_busy = false;
        if let Completion::Read { result, .. } = completion {
            match result {
                Ok(bytes) => self.on_read(cx, dir, &bytes),
                Err(error) if error.kind == IoErrorKind::NotFound => self.is_read = true,
                Err(error) => self.on_failure(cx, dir, error),
            }
        } else if let Completion::Done { result: Err(error), .. } = completion {
            self.on_failure(cx, dir, error);
        }
    }

    fn on_read(&mut self, cx: &Context, dir: usize, bytes: &[u8]) {
        self.is_read = true;
        let Some(stored) = decode(bytes) else {
            let path = path(cx, dir);
            return warn!(target: target::STORAGE, "{} is invalid, so it is replaced", path.display());
        };

        cx.setup.shared.limits.disks.with(dir, |disk| {
            disk.history.size_bytes = stored.size_bytes;
            disk.history.partitions.extend(stored.partitions);
        });
    }

    fn on_failure(&mut self, cx: &Context, dir: usize, error: IoError) {
        self.next_at = cx.now.mono.plus_ms(PAUSE_MS);
        cx.setup.shared.limits.disks.with(dir, |disk| disk.is_changed = true);

        if !std::mem::replace(&mut self.has_failed, true) {
            let action = if self.is_read { "write" } else { "read" };
            warn!(target: target::STORAGE, "cannot {action} {} yet: {error}", path(cx, dir).display());
        }
    }
}

/// Records the disk's size, and returns the history if it has changed.
fn take_changed(cx: &Context, dir: usize, size_bytes: u64) -> Option<DiskHistory> {
    let own_id = BrokerId(cx.setup.node_id);
    let is_assigned = |id: &PartitionId| {
        cx.partition_metadata(*id).is_some_and(|metadata| metadata.replicas.contains(&own_id))
    };

    cx.setup.shared.limits.disks.with(dir, |disk| {
        if !std::mem::take(&mut disk.is_changed) && size_bytes <= disk.history.size_bytes {
            return None;
        }

        disk.history.size_bytes = disk.history.size_bytes.max(size_bytes);
        disk.history.partitions.retain(is_assigned);
        Some(disk.history.clone())
    })
}

fn path(cx: &Context, dir: usize) -> PathBuf {
    cx.setup.log_dirs[dir].path.join(FILE_NAME)
}

#[cfg(test)]
mod tests {
    use millrace_wire::Uuid;

    use super::*;

    #[test]
    fn only_a_valid_file_is_decoded() {
        let partitions = [PartitionId::new(Uuid(7), 0), PartitionId::new(Uuid(9), 12)].into();
        let history = DiskHistory { size_bytes: 1 << 40, partitions };
        let text = encode(&history);
        assert_eq!(decode(text.as_bytes()), Some(history));

        for invalid in ["", "1\n5\n", "0\n", "0\n5\nlogs 0\n", &text[..text.len() - 4]] {
            assert_eq!(decode(invalid.as_bytes()), None, "{invalid:?}");
        }
    }
}
