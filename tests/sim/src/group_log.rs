//! Compares each group coordinator's state with its log, which is read directly from the simulated
//! disk. They must match whether or not the coordinator loaded a snapshot or a compacted log.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use millrace_engine::crc::crc32c;
use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, BatchView, OpenBatch, TxnOutcome, end_txn_of,
};
use millrace_groups::{ConsumerRecord, GroupConfig, GroupCoordinator, GroupRecord, SnapshotWalk};
use millrace_io::{Now, Op};
use millrace_shard::GroupState;
use millrace_world::{Disk, World};

use crate::held::Appended;

/// The largest decompressed size of a batch.
const BODY_BYTES_MAX: usize = 1 << 20;

/// Values by key, as a log without history would have them.
type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// Replays a directory's log below the offset `until`, and returns the state and the log's start.
/// Returns `None` while compaction swaps the files, or if a record cannot be read.
///
/// `held` has the batches at the log's end that the files may not have yet.
fn replay(disk: &Disk, directory: &Path, held: &[u8], until: i64) -> Option<(Records, i64)> {
    let mut batches: BTreeMap<_, _> =
        BatchIter::new(held).map(|batch| (batch.header.base_offset, batch.bytes)).collect();
    for entry in disk.list(directory).unwrap_or_default() {
        let path = &directory.join(entry.name);
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("cleaned" | "swap") => return None,
            Some("log") => {
                let content = disk.content(path).unwrap_or_default();
                for batch in BatchIter::new(content) {
                    batches.insert(batch.header.base_offset, batch.bytes);
                }
            }
            Some(_) | None => {}
        }
    }
    let start = batches.first_key_value().map_or(0, |(base, _)| base.0);

    let mut coordinator = GroupCoordinator::new(GroupConfig::default(), 0);
    for bytes in batches.values() {
        for batch in BatchIter::new(bytes) {
            let header = &batch.header;
            let producer_id = header.producer_id.0;
            if header.is_control() {
                if let Some(marker) = end_txn_of(&batch).ok()?
                    && header.base_offset.0 < until
                {
                    let is_committed = marker.outcome == TxnOutcome::Committed;
                    coordinator.on_transaction_ended(Now::default(), producer_id, is_committed);
                }
                continue;
            }

            let open = OpenBatch::open(&batch, BODY_BYTES_MAX).ok()?;
            for record in open.records() {
                let record = record.ok()?;
                if record.offset.0 >= until {
                    break;
                }
                let key = record.record.key.unwrap_or_default();
                let value = record.record.value;
                if header.is_transactional() {
                    coordinator.replay_transactional(producer_id, key, value).ok()?;
                } else {
                    coordinator.replay_bytes(key, value).ok()?;
                }
            }
        }
    }

    let mut records = Records::new();
    coordinator.snapshot_piece(&mut SnapshotWalk::default(), usize::MAX, |key, value| {
        records.insert(key.to_vec(), value.to_vec());
    });
    Some((records, start))
}

/// Compares a coordinator's state with the result of replaying its whole log. Returns `false` if
/// that is not possible now. An error describes the difference.
pub fn compare(disk: &Disk, held: &[u8], state: &GroupState) -> Result<bool, String> {
    let Some((replayed, _)) = replay(disk, &state.directory, held, state.next_offset) else {
        return Ok(false);
    };

    let directory = state.directory.display();
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
    for key in replayed.keys().chain(state.records.keys()) {
        let log = replayed.get(key);
        let loaded = state.records.get(key);
        if log != loaded {
            let log = log.map(|value| text(value));
            let loaded = loaded.map(|value| text(value));
            let key = text(key);
            let end = state.next_offset;
            return Err(format!(
                "{directory} below {end}: of {key} the log tells {log:?}, its coordinator {loaded:?}"
            ));
        }
    }
    Ok(true)
}

/// The deletion of a group. The next member to join recreates it with the first epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeletedGroup {
    /// The group id.
    pub group: String,
    /// Whether it was a consumer group, which no member can have joined since the deletion was
    /// decided.
    pub was_consumer: bool,
}

/// The prefix of every group id in the workload, and so a part of each key in the offsets topic.
const GROUP_ID_PREFIX: &[u8] = b"group-";

/// Returns the groups that a shard's pending appends delete.
pub fn deleted_groups<M>(ops: &[Op<M>], held: &[Appended]) -> Vec<DeletedGroup> {
    let held = held.iter().filter(|append| append.topic == "__consumer_offsets");
    let batches = held.flat_map(|append| BatchIter::new(&append.bytes));
    let mut deleted: Vec<DeletedGroup> =
        batches.filter_map(|batch| group_deleted_by(&batch)).collect();

    for op in ops {
        let Op::Write { chunks, .. } = op else { continue };
        // An append has its batch header in a chunk of its own. A write with a single chunk repeats
        // old batches during startup.
        let is_append = chunks.len() > 1;
        let names_group = |chunk: &Bytes| memchr::memmem::find(chunk, GROUP_ID_PREFIX).is_some();
        if is_append && chunks.iter().any(names_group) {
            let bytes = chunks.concat();
            deleted.extend(BatchIter::new(&bytes).filter_map(|batch| group_deleted_by(&batch)));
        }
    }
    deleted
}

/// Returns the group that a batch deletes. A group with members that changes its protocol is deleted
/// and created again within one batch, which does not count.
fn group_deleted_by(batch: &BatchView<'_>) -> Option<DeletedGroup> {
    let open = OpenBatch::open(batch, BODY_BYTES_MAX).ok()?;

    let mut end = None;
    let mut continues = false;
    for record in open.records() {
        let record = record.ok()?.record;
        let decoded = GroupRecord::decode(record.key.unwrap_or_default(), record.value).ok()?;
        match decoded {
            Some(GroupRecord::Group(group, None)) => {
                end = Some(DeletedGroup { group, was_consumer: false });
            }
            Some(GroupRecord::Consumer(group, ConsumerRecord::Epoch(None))) => {
                end = Some(DeletedGroup { group, was_consumer: true });
            }
            Some(GroupRecord::Group(_, Some(_))) => continues = true,
            Some(GroupRecord::Consumer(_, ConsumerRecord::Member(_, Some(member)))) => {
                continues |= member.classic_member_metadata.is_some();
            }
            Some(
                GroupRecord::Offset(..)
                | GroupRecord::Consumer(..)
                | GroupRecord::Share(..)
                | GroupRecord::Streams(..),
            )
            | None => {}
        }
    }

    if continues { None } else { end }
}

/// Builds a snapshot of each log's current state that falsely claims to be from the log's start.
/// Returns paths and contents.
pub fn snapshots<M>(world: &World<M>) -> Vec<(PathBuf, Vec<u8>)> {
    let disk = world.disk();
    let files = disk.files().into_iter();
    let directories: std::collections::BTreeSet<PathBuf> = files
        .filter_map(|(name, _)| Path::new(&name).parent().map(Path::to_path_buf))
        .filter(|directory| directory.to_string_lossy().contains("__consumer_offsets-"))
        .collect();

    let at_ms = world.wall_offset_ms() + i64::try_from(world.time() / 1_000_000).unwrap_or(0);
    let snapshot = |directory: PathBuf| {
        let (records, start) = replay(disk, &directory, &[], i64::MAX)?;
        Some((directory.join("coordinator.state"), encode(&records, start, at_ms)?))
    };
    directories.into_iter().filter_map(snapshot).collect()
}

/// Encodes a snapshot in the format of docs/FORMAT.md, after which the replay begins at `log_start`.
fn encode(records: &Records, log_start: i64, at_ms: i64) -> Option<Vec<u8>> {
    if records.is_empty() {
        return None;
    }

    let mut builder = BatchBuilder::new(BatchSpec::default());
    for (key, value) in records {
        builder.append(at_ms, Some(key), Some(value), &[]);
    }
    let batch = builder.build().ok()?;

    let count = i64::try_from(records.len()).ok()?;
    let mut trailer = b"MILLRGRP".to_vec();
    // This is version 1, followed by four bytes of zeros.
    trailer.extend(1_u64.wrapping_shl(32).to_be_bytes());
    // The replay's start, the snapshot's end and the log's start are all the same offset.
    for field in [log_start, log_start, log_start, at_ms, count] {
        trailer.extend(field.to_be_bytes());
    }
    trailer.extend([0; 4]);
    trailer.extend(crc32c(&trailer).to_be_bytes());

    Some([&batch[..], &trailer].concat())
}
