//! Planted bugs at the I/O boundary. They alter the broker's operations or the files that it finds
//! after a restart. The checkers must find each one, which shows that they can fail.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use millrace_engine::batch::{ATTRIBUTES_AT, CRC_AT};
use millrace_engine::crc::crc32c;
use millrace_engine::{BatchIter, TxnOutcome, end_txn_of};
use millrace_io::{Op, ShardId};
use millrace_shard::{Shard, TokenOwner};
use millrace_world::{Rng, World};

use crate::plan::Plant;

/// Reports some of a shard's operations as complete before they are, if that is the planted bug.
pub fn complete_early<M>(plant: Plant, world: &mut World<M>, shard: ShardId, ops: &mut Vec<Op<M>>) {
    let is_hit = |op: &Op<M>| match plant {
        Plant::AckBeforeWrite => matches!(op, Op::Write { .. }),
        Plant::LazySync => matches!(op, Op::Sync { .. }),
        Plant::EarlyCommit => matches!(op, Op::Write { chunks, .. } if has_commit(chunks)),
        Plant::AckBeforeWalSync => {
            matches!(op, Op::Sync { token, .. } if token.owner == TokenOwner::Wal.id())
        }
        // These bugs are planted elsewhere.
        Plant::None
        | Plant::CorruptedByte
        | Plant::ShortRecovery
        | Plant::SkippedCrc
        | Plant::SkippedCrcUnminded
        | Plant::OldGeneration
        | Plant::StaleShare
        | Plant::LostDeletion
        | Plant::HastyExpiry
        | Plant::NewerSnapshot
        | Plant::HastyTombstones
        | Plant::DroppedBatch
        | Plant::TornTransaction
        | Plant::ZombieWrite
        | Plant::LooseOffset
        | Plant::HastyHead
        | Plant::TornGroup
        | Plant::UnsyncedBlocks
        | Plant::UnsyncedReplacement
        | Plant::UnverifiedBlocks
        | Plant::UnsyncedDefault
        | Plant::TurnedMarker => false,
    };
    if !ops.iter().any(is_hit) {
        return;
    }

    for op in std::mem::take(ops) {
        if is_hit(&op) {
            world.submit_lying(shard, op);
        } else {
            ops.push(op);
        }
    }
}

/// Alters write-ahead log headers or groups as they are written, and recomputes their CRCs.
pub fn alter_wal<M>(plant: Plant, ops: &mut [Op<M>]) {
    for op in ops {
        let Op::Write { token, chunks, .. } = op else { continue };
        // Writes of zeros only prepare the file for later groups.
        if token.owner != TokenOwner::Wal.id() || chunks[0].iter().all(|byte| *byte == 0) {
            continue;
        }

        let mut bytes = chunks[0].to_vec();
        let end = bytes.len();
        let is_head = bytes.starts_with(b"MILLRWAL");
        if is_head && plant == Plant::HastyHead {
            // The header ends with the oldest generation and a CRC of four bytes.
            bytes[end - 5] = bytes[end - 5].saturating_add(1);
            let crc = crc32c(&bytes[..end - 4]);
            bytes[end - 4..].copy_from_slice(&crc.to_be_bytes());
        } else if !is_head && plant == Plant::TornGroup {
            // The group loses its last bytes, but its leading CRC stays valid.
            bytes[end - 4..].fill(0);
            let crc = crc32c(&bytes[4..]);
            bytes[..4].copy_from_slice(&crc.to_be_bytes());
        }
        chunks[0] = Bytes::from(bytes);
    }
}

/// The length of a batch's front, which a log stamps and writes as a chunk of its own.
const REST_AT: usize = 16;

/// Splits each batch of a small append into its front and its rest, as a log does for large ones.
/// The checkers recognize appends by their several chunks, and the planted bugs alter one batch.
pub fn split_appends<M>(shard: &Shard, ops: &mut [Op<M>]) {
    for op in ops {
        if let Op::Write { token, chunks, .. } = op
            && let [whole] = &chunks[..]
            && shard.logs().any(|(_, _, log)| log.is_append(*token))
        {
            let parts = BatchIter::new(whole)
                .flat_map(|batch| [&batch.bytes[..REST_AT], &batch.bytes[REST_AT..]]);
            let parts: Vec<Bytes> = parts.map(|part| whole.slice_ref(part)).collect();
            assert_eq!(
                parts.iter().map(Bytes::len).sum::<usize>(),
                whole.len(),
                "an append has whole batches"
            );
            *chunks = parts;
        }
    }
}

/// Writes corrupt batches with their original CRCs, as a broker without CRC checks would; see
/// [`crate::producer::Producer::plant`].
///
/// `original_crcs` maps the CRC that a corrupt batch was sent with to its original CRC.
pub fn skip_crcs<M>(original_crcs: &BTreeMap<u32, u32>, ops: &mut [Op<M>]) {
    for op in ops {
        let Op::Write { chunks, .. } = op else { continue };
        for chunk in chunks {
            let crc_range = CRC_AT - REST_AT..ATTRIBUTES_AT - REST_AT;
            let crc = chunk.get(crc_range.clone()).and_then(|crc| crc.try_into().ok());
            if let Some(original) = crc.and_then(|crc| original_crcs.get(&u32::from_be_bytes(crc)))
            {
                let mut bytes = chunk.to_vec();
                bytes[crc_range].copy_from_slice(&original.to_be_bytes());
                *chunk = Bytes::from(bytes);
            }
        }
    }
}

/// Changes the keys of offset tombstones, so that they delete nothing.
pub fn lose_deletions<M>(ops: &mut [Op<M>]) {
    // The rest of the key ends with the partition. The last byte is the value's length, -1 as a varint.
    const BYTES_AFTER_KEY: usize = 6;

    for op in ops {
        let Op::Write { chunks, .. } = op else { continue };
        for chunk in chunks {
            let end = chunk.len().saturating_sub(OFFSET_KEY.len() + BYTES_AFTER_KEY - 1);
            let is_tombstone = |position: &usize| {
                is_offset_key(&chunk[*position..])
                    && chunk[position + OFFSET_KEY.len() + BYTES_AFTER_KEY - 1] == 1
            };
            let tombstones: Vec<usize> = (0..end).filter(is_tombstone).collect();
            if tombstones.is_empty() {
                continue;
            }

            let mut bytes = chunk.to_vec();
            for position in tombstones {
                // This changes the group id's first letter.
                bytes[position] = b'G';
            }
            *chunk = with_new_crc(bytes);
        }
    }
}

/// Recomputes the CRC in the rest of a batch.
fn with_new_crc(mut rest: Vec<u8>) -> Bytes {
    let attributes_at = ATTRIBUTES_AT - REST_AT;
    let crc = crc32c(&rest[attributes_at..]);
    rest[CRC_AT - REST_AT..attributes_at].copy_from_slice(&crc.to_be_bytes());
    rest.into()
}

/// Turns abort markers into commit markers as they are written to the offsets topic.
pub fn turn_markers<M>(world: &World<M>, ops: &mut [Op<M>]) {
    /// The length of a marker's key, the key of an abort, and the length of its value.
    const ABORT: [u8; 6] = [8, 0, 0, 0, 0, 12];

    for op in ops {
        let Op::Write { file, chunks, .. } = op else { continue };
        if !world
            .path_of(file)
            .is_some_and(|path| path.to_string_lossy().contains("__consumer_offsets"))
        {
            continue;
        }

        let bytes = Bytes::from(chunks.concat());
        let is_abort = BatchIter::new(&bytes).any(|batch| {
            let marker = if batch.header.is_control() { end_txn_of(&batch) } else { Ok(None) };
            matches!(marker, Ok(Some(marker)) if marker.outcome == TxnOutcome::Aborted)
        });
        if !is_abort {
            continue;
        }

        for chunk in chunks {
            let Some(position) = memchr::memmem::find(chunk, &ABORT[..]) else {
                continue;
            };
            let mut bytes = chunk.to_vec();
            // The key's last byte is the marker's type, and 1 means commit.
            bytes[position + 4] = 1;
            *chunk = with_new_crc(bytes);
        }
    }
}

/// A part of the key of a group's offset: the group id and the start of the topic. `?` is any byte.
const OFFSET_KEY: &[u8] = b"group-?\0\x0Dgroup-topic-";

fn is_offset_key(bytes: &[u8]) -> bool {
    bytes.len() >= OFFSET_KEY.len()
        && bytes
            .iter()
            .zip(OFFSET_KEY)
            .all(|(actual, expected)| actual == expected || *expected == b'?')
}

/// Whether a write contains the key of a group's offset.
fn has_commit(chunks: &[Bytes]) -> bool {
    chunks.iter().any(|chunk| chunk.windows(OFFSET_KEY.len()).any(is_offset_key))
}

/// Applies the planted bug to the files that the next process will find: it drops batches, or
/// alters or removes the last byte of a random segment's records. Very short segments are skipped.
pub fn corrupt<M>(plant: Plant, world: &mut World<M>, rng: &mut Rng) {
    if plant == Plant::DroppedBatch {
        drop_batches(world);
    }
    if !matches!(plant, Plant::CorruptedByte | Plant::ShortRecovery) {
        return;
    }

    let logs = world.disk().files().into_iter().filter(|(path, length)| {
        let is_log = Path::new(path).extension().is_some_and(|extension| extension == "log");
        is_log && !path.contains("__cluster_metadata") && *length > 200
    });
    let logs: Vec<_> = logs.collect();
    if logs.is_empty() {
        return;
    }

    let (path, _) = &logs[rng.index(logs.len())];
    let mut content = world.disk().content(path).unwrap_or_default().to_vec();
    // Segments are reserved ahead, so the end of the records is not the end of the file.
    let end = content.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
    if end < 100 {
        return;
    }

    if plant == Plant::CorruptedByte {
        content[end - 1] ^= 0x20;
    } else {
        content.truncate(end - 1);
    }
    world.disk_mut().put(path, content);
}

/// Takes the last batch from all segments of the compacted topic but the last one.
fn drop_batches<M>(world: &mut World<M>) {
    let files = world.disk().files().into_iter();
    let mut logs: Vec<String> = files
        .map(|(path, _)| path)
        .filter(|path| path.contains("/keyed-0/"))
        .filter(|path| Path::new(path).extension() == Some("log".as_ref()))
        .collect();
    logs.sort();
    logs.pop();

    for path in logs {
        let content = world.disk().content(&path).unwrap_or_default().to_vec();
        let ends: Vec<usize> = BatchIter::new(&content)
            .scan(0, |end, batch| {
                *end += batch.bytes.len();
                Some(*end)
            })
            .collect();
        if let [.., before, _] = ends[..] {
            world.disk_mut().put(&path, content[..before].to_vec());
        }
    }
}
