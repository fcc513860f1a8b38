//! Shard 0 writes the `cleaner-offset-checkpoint` of each log directory for all shards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::Offset;
use millrace_engine::checkpoint_file::{CLEANER_FILE, OffsetEntry, write_offsets};
use millrace_io::{Completion, Op};
use millrace_logging::target;
use millrace_replication::Image;
use tracing::warn;

use crate::context::{Context, MessageBatch, StartupState, TokenOwner};
use crate::replicas::Partition;

/// The key of a checkpoint entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CleanerKey {
    log_dir: usize,
    topic: Arc<str>,
    index: i32,
}

impl CleanerKey {
    pub(crate) fn of(partition: &Partition) -> Self {
        Self {
            log_dir: partition.log_dir,
            topic: Arc::clone(&partition.topic),
            index: partition.id.index,
        }
    }
}

/// The contents of the files. They are empty on all shards but shard 0.
#[derive(Debug, Default)]
pub(crate) struct CleanerCheckpoints {
    /// The offset up to which each log is compacted.
    cleaned: BTreeMap<CleanerKey, Offset>,
    /// The log directories whose file is outdated.
    unwritten: BTreeSet<usize>,
    is_writing: bool,
}

impl CleanerCheckpoints {
    /// Takes the entries that startup has read, for the partitions that exist in `image`.
    pub(crate) fn load(&mut self, on_disk: &StartupState, image: &Image) {
        for (&(log_dir, ref topic, index), offset) in &on_disk.cleaned {
            if image.partition(topic, index).is_some() {
                let key = CleanerKey { log_dir, topic: Arc::from(topic.as_str()), index };
                self.cleaned.insert(key, *offset);
            }
        }
    }

    /// Records that a log is compacted up to `offset`.
    pub(crate) fn record(&mut self, cx: &mut Context, key: CleanerKey, offset: Offset) {
        // A log that was moved has an entry in another log directory.
        for log_dir in cx.online_log_dirs() {
            if self.cleaned.remove(&CleanerKey { log_dir, ..key.clone() }).is_some() {
                self.unwritten.insert(log_dir);
            }
        }

        self.unwritten.insert(key.log_dir);
        self.cleaned.insert(key, offset);
        self.write_next(cx);
    }

    /// Drops a deleted topic's offsets, so that a recreated topic starts as dirty.
    pub(crate) fn remove_topic(&mut self, cx: &mut Context, topic: &Arc<str>) {
        for log_dir in 0..cx.setup.log_dirs.len() {
            let key = |index| CleanerKey { log_dir, topic: Arc::clone(topic), index };
            let removed = self.cleaned.extract_if(key(0)..=key(i32::MAX), |_, _| true).count();
            if removed > 0 {
                self.unwritten.insert(log_dir);
                self.write_next(cx);
            }
        }
    }

    /// Writes one outdated file, unless a write is in flight.
    fn write_next(&mut self, cx: &mut Context) {
        if self.is_writing {
            return;
        }
        let Some(log_dir) = self.unwritten.pop_first() else { return };

        let entries: Vec<OffsetEntry> = self
            .cleaned
            .iter()
            .filter(|(key, _)| key.log_dir == log_dir)
            .map(|(key, offset)| OffsetEntry {
                topic: key.topic.to_string(),
                partition: key.index,
                offset: *offset,
            })
            .collect();

        self.is_writing = true;
        cx.ops.push(Op::WriteWhole {
            token: TokenOwner::Compaction.token(0),
            path: cx.setup.log_dirs[log_dir].path.join(CLEANER_FILE),
            content: Bytes::from(write_offsets(entries.iter())),
        });
    }

    pub(crate) fn on_completion(&mut self, cx: &mut Context, completion: Completion<MessageBatch>) {
        let Completion::Done { result, .. } = completion else {
            debug_assert!(false, "the only operation is the write of a whole file");
            return;
        };

        self.is_writing = false;
        if let Err(error) = result {
            // The old file stays valid. After a restart, some records are compacted twice.
            warn!(target: target::CLEANER, "cannot write {CLEANER_FILE}: {error}");
        }
        if !cx.is_stopping() {
            self.write_next(cx);
        }
    }
}
