//! Finds the records that a partition directory has lost.
//!
//! The directory is compared with the broker's checkpoints, as at startup. Without any sign of
//! compaction, a gap in the offsets is a loss too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use millrace_cli_base::segments::{CorruptBlocks, Listing};
use millrace_collections::CollectTree as _;
use millrace_engine::checkpoint_file::{CLEANER_FILE, read_offsets};
use millrace_engine::inventory::{Inventory, SegmentFiles, StartRule};
use millrace_engine::partition_metadata::{
    CLEAN_SHUTDOWN_FILE, PARTITION_METADATA_FILE, read_clean_shutdown, read_partition_metadata,
};
use millrace_engine::segment::{LOG_SUFFIX, SKIP_SUFFIX, SWAP_SUFFIX};
use millrace_engine::{BatchHeader, Offset, ShardCheckpoint};

use super::files::{Directory, entries};

/// The state of the partitions according to a log directory's checkpoints.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// The inventories by partition directory name and topic id.
    inventories: BTreeMap<(String, u128), Inventory>,
    /// The names of the partition directories that have been compacted.
    compacted: BTreeSet<String>,
}

/// The gaps between a directory's batches.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    end: Option<Offset>,
    between_segments: Vec<Range<Offset>>,
    /// Whether a batch or a gap within a segment shows that the log was compacted.
    is_compacted: bool,
}

impl Gaps {
    /// Continues after corrupt blocks, which are reported by themselves.
    pub(super) fn on_corrupt(&mut self, blocks: &CorruptBlocks) {
        if let Some(end) = self.end
            && end < blocks.start
        {
            self.between_segments.push(end..blocks.start);
        }
        self.end = self.end.max(blocks.end);
    }

    /// Records the next batch of the segment that starts at `base`.
    pub(super) fn on_batch(&mut self, base: Offset, header: &BatchHeader) {
        let end = self.end.replace(header.next_offset()).unwrap_or(base);
        if end < base {
            self.between_segments.push(end..base);
        }
        // Compaction leaves gaps within a segment, batches with missing records, or a delete
        // horizon.
        self.is_compacted |= header.base_offset > end.max(base)
            || header.record_count <= header.last_offset_delta
            || header.has_delete_horizon();
    }
}

impl Checkpoints {
    /// Reads the checkpoints. Like the broker, it ignores those that are missing or invalid.
    pub(super) fn read(log_dir: &Path) -> Self {
        let read = |path: &Path| std::fs::read(path).unwrap_or_default();
        let mut checkpoints = Self::default();
        for entry in read_offsets(&read(&log_dir.join(CLEANER_FILE))).unwrap_or_default() {
            checkpoints.compacted.insert(format!("{}-{}", entry.topic, entry.partition));
        }

        let marker = std::fs::read(log_dir.join(CLEAN_SHUTDOWN_FILE)).ok();
        let stopped_epoch = marker.and_then(|bytes| read_clean_shutdown(&bytes));
        let mut paths = entries(log_dir).unwrap_or_default();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "checkpoint"));
        for shard in paths.iter().filter_map(|path| ShardCheckpoint::decode(&read(path)).ok()) {
            if stopped_epoch.is_some() && shard.broker_epoch != stopped_epoch {
                // Another program has used the directory since.
                continue;
            }
            for (name, topic_id, partition) in shard.partitions {
                let inventory = Inventory::new(&partition, stopped_epoch.is_some());
                checkpoints.inventories.insert((name, topic_id), inventory);
            }
        }
        checkpoints
    }

    /// Returns the inventory for the directory `name` and the topic id that is stored under `path`.
    fn inventory(&self, name: &str, path: &Path) -> Option<&Inventory> {
        let metadata = std::fs::read(path.join(PARTITION_METADATA_FILE)).ok()?;
        self.inventories.get(&(name.to_owned(), read_partition_metadata(&metadata).ok()?.0))
    }

    /// Returns the offset ranges in which a directory lacks records.
    pub(super) fn missing(&self, directory: &Directory, gaps: &Gaps) -> Vec<Range<Offset>> {
        let name = format!("{}-{}", directory.topic, directory.partition);
        let lengths = file_lengths(&directory.path);
        if lengths.keys().any(|name| name.ends_with(SWAP_SUFFIX)) {
            // Startup completes the compaction first.
            return Vec::new();
        }

        let files = SegmentFiles::new(lengths.iter().map(|(name, length)| (&**name, *length)));
        let is_compacted = gaps.is_compacted || self.compacted.contains(&name);
        let unknown = Inventory::default();
        let inventory = self.inventory(&name, &directory.path).unwrap_or(&unknown);

        let losses = inventory.losses(&files, is_compacted, StartRule::Guarded);
        let mut missing: Vec<_> = losses.iter().map(|loss| loss.base..loss.end).collect();
        // Without compaction, a gap between segments is a loss even if no checkpoint shows it.
        if missing.is_empty() && !is_compacted {
            // With a `.skip` file, the operator has accepted the loss.
            let is_given_up = |gap: &Range<Offset>| {
                files.list(SKIP_SUFFIX, gap.start).any(|(base, _)| base < gap.end)
            };
            missing.extend(gaps.between_segments.iter().filter(|gap| !is_given_up(gap)).cloned());
        }

        // The checkpoint may also show that the log once extended beyond its present end.
        let last_base = files.list(LOG_SUFFIX, Offset(0)).next_back().map(|(base, _)| base);
        let end = gaps.end.max(last_base).unwrap_or_default();
        missing.extend(inventory.missing_after(end));
        missing
    }
}

fn file_lengths(directory: &Path) -> BTreeMap<String, u64> {
    let entries = Listing::read(directory).map_or_default(|listing| listing.entries);
    entries.into_iter().map(|entry| (entry.name, entry.length)).collect_tree()
}
