//! The increments that follow a shard checkpoint in its file. Each has what changed since the last.
//!
//! ```text
//! magic, 8 B │ length u32 │ CRC-32C u32 │ a checkpoint of the changes │ rkyv archive of `Edits`
//! ```
//!
//! The length and the CRC cover the last two parts. A crash can tear the last increment, which is
//! then ignored. Damage before that invalidates the file, whose remaining state could be very old.

use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize, rancor};

use super::{CheckpointError, PartitionCheckpoint, SegmentCheckpoint, ShardCheckpoint};
use crate::{crc, producer_snapshot};

/// The first byte keeps a topic's name from looking like the start of an increment.
const MAGIC: &[u8] = b"\xffMILLINC";

/// A partition's directory name and topic ID.
pub(super) type PartitionKey = (String, u128);

/// The changes between two checkpoints.
#[derive(Debug, Default)]
pub(super) struct Increment {
    /// The partitions that were added or have changed.
    pub changed: ShardCheckpoint,
    pub edits: Edits,
}

#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub(super) struct Edits {
    /// One element for each changed partition. With `None`, its entry is complete.
    pub patches: Vec<Option<Patch>>,
    pub removed: Vec<PartitionKey>,
}

/// Accompanies an entry that has only the segments and producers that were added or have changed.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub(super) struct Patch {
    /// The base offsets of the segments that are gone.
    pub removed_segments: Vec<i64>,
    pub removed_producers: Vec<i64>,
    /// Whether the entry omits the leader epochs, because they are unchanged.
    pub keeps_epochs: bool,
}

impl Increment {
    pub(super) fn encode(&self) -> Vec<u8> {
        let edits =
            rkyv::to_bytes::<rancor::Error>(&self.edits).expect("plain values always archive");
        let mut body = self.changed.encode();
        body.extend_from_slice(&edits);

        let length = u32::try_from(body.len()).expect("an archive has 32-bit offsets");
        [MAGIC, &length.to_le_bytes(), &crc::crc32c(&body).to_le_bytes(), &body].concat()
    }

    /// Decodes the first increment if it is intact, and returns the bytes after it.
    fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (stored_crc, rest) = rest.split_first_chunk()?;
        let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        if crc::crc32c(body).to_le_bytes() != *stored_crc {
            return None;
        }

        let (changed, edits) = ShardCheckpoint::decode_first(body).ok()?;
        let edits = rkyv::from_bytes::<Edits, rancor::Error>(edits).ok()?;
        (edits.patches.len() == changed.partitions.len()).then_some((Self { changed, edits }, rest))
    }
}

/// A partition's entry with its patches so far. They are applied together, so that each costs only
/// its own size.
struct Patched {
    state: PartitionCheckpoint,
    /// The latest state of each segment that has changed, or `None` if it is gone.
    segments: BTreeMap<i64, Option<SegmentCheckpoint>>,
    /// The latest entries of each producer that has changed.
    producers: BTreeMap<i64, Vec<u8>>,
}

impl Patched {
    const fn new(state: PartitionCheckpoint) -> Self {
        Self { state, segments: BTreeMap::new(), producers: BTreeMap::new() }
    }

    fn add(&mut self, changed: PartitionCheckpoint, patch: Patch) {
        self.segments.extend(patch.removed_segments.into_iter().map(|base| (base, None)));
        for segment in changed.segments {
            self.segments.insert(segment.base_offset, Some(segment));
        }

        self.producers.extend(patch.removed_producers.into_iter().map(|id| (id, Vec::new())));
        for (id, entries) in producer_snapshot::split(&changed.producers) {
            self.producers.insert(id, entries.to_vec());
        }

        let epochs = std::mem::take(&mut self.state.epochs);
        self.state = PartitionCheckpoint {
            segments: std::mem::take(&mut self.state.segments),
            producers: std::mem::take(&mut self.state.producers),
            epochs: if patch.keeps_epochs { epochs } else { changed.epochs },
            ..changed
        };
    }

    fn finish(self) -> PartitionCheckpoint {
        let Self { mut state, mut segments, producers } = self;
        for segment in state.segments {
            segments.entry(segment.base_offset).or_insert(Some(segment));
        }
        state.segments = segments.into_values().flatten().collect();

        if !producers.is_empty() {
            state.producers = producer_snapshot::replace(&state.producers, &producers);
        }
        state
    }
}

/// Applies the encoded increments to the checkpoint that they follow. Also returns a torn last one.
pub(super) fn apply_all(
    mut checkpoint: ShardCheckpoint,
    mut bytes: &[u8],
) -> Result<(ShardCheckpoint, &[u8]), CheckpointError> {
    if bytes.is_empty() {
        return Ok((checkpoint, bytes));
    }

    let mut partitions = BTreeMap::new();
    for (name, topic, state) in checkpoint.partitions.drain(..) {
        partitions.insert((name, topic), Patched::new(state));
    }

    while let Some((Increment { changed, edits }, rest)) = Increment::decode(bytes) {
        bytes = rest;
        checkpoint.cache_id = changed.cache_id;
        checkpoint.broker_epoch = changed.broker_epoch;

        for key in &edits.removed {
            partitions.remove(key);
        }
        for ((name, topic, state), patch) in changed.partitions.into_iter().zip(edits.patches) {
            let key = (name, topic);
            if let Some(patch) = patch {
                partitions.get_mut(&key).ok_or(CheckpointError::Archive)?.add(state, patch);
            } else {
                partitions.insert(key, Patched::new(state));
            }
        }
    }

    let has_later_increment = bytes.windows(MAGIC.len()).skip(1).any(|window| window == MAGIC);
    if has_later_increment {
        return Err(CheckpointError::Crc);
    }

    for ((name, topic), patched) in partitions {
        checkpoint.partitions.push((name, topic, patched.finish()));
    }
    Ok((checkpoint, bytes))
}
