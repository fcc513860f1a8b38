//! Builds a manifest from the objects of a partition.
//!
//! Only committed records are ever uploaded, so an object is valid even if no manifest named it.
//! Of several objects at one offset, that of the latest commit is used.

use std::cmp::Reverse;

use millrace_collections::SharedSort as _;
use millrace_engine::{EpochEntry, Offset};

use super::salvage::intact_batches;
use crate::format::{Entry, Gap, Manifest, ObjectId, PAGE, PROVISIONAL, Prefix};
use crate::task::Io;
use crate::{Result, read};

/// Returns a manifest for these keys. It has an unexplained gap wherever an object is missing.
pub(super) async fn manifest(io: &Io, prefix: Prefix, keys: &[String]) -> Result<Manifest> {
    let mut objects: Vec<_> =
        keys.iter().filter_map(|key| Some((ObjectId::of_key(key)?, key))).collect();
    // Of the objects with one base offset, the newest comes first and is preferred.
    objects.sort_shared_by_key(|(id, _)| (id.base, Reverse(id.sequence)));

    let mut manifest = Manifest { writer: Manifest::UNKNOWN_WRITER, ..Manifest::absent(prefix) };
    // Commits without an object leave no trace, so the lost manifest had a higher number.
    let sequence = objects.iter().map(|(id, _)| id.sequence).max().unwrap_or(0);
    manifest.sequence = sequence.saturating_add(1 << 20);
    // A page may begin with entries that retention has deleted.
    objects.retain(|(_, key)| !key.ends_with(PAGE));
    manifest.reset(objects.first().map_or(Offset(0), |(id, _)| id.base));

    for (id, key) in objects {
        let is_provisional = key.ends_with(PROVISIONAL);
        // Entries are built from the objects with batches, unless their offsets are covered.
        let has_batches = is_provisional || key.ends_with(id.batches_suffix());
        if id.base < manifest.end || !has_batches {
            continue;
        }
        if id.base > manifest.end {
            push_gap(&mut manifest, id.base);
        }

        let uploaded_ms = io.now().wall.0;
        let mut entry =
            Entry { id, end: id.base, bytes: 0, max_timestamp: -1, uploaded_ms, is_provisional };
        let object = read::unindexed(io, key, entry).await?;
        for batch in intact_batches(&object, id.base) {
            let header = batch.header;
            entry.end = header.next_offset();
            entry.bytes = u32::try_from(batch.position + batch.bytes.len()).unwrap_or(u32::MAX);
            entry.max_timestamp = entry.max_timestamp.max(header.max_timestamp);
            if header.leader_epoch > manifest.leader_epoch {
                manifest.leader_epoch = header.leader_epoch;
                let start_offset = header.base_offset.max(id.base);
                manifest.epochs.assign(EpochEntry { epoch: header.leader_epoch, start_offset });
            }
        }

        if entry.bytes > 0 {
            manifest.recent.push(entry);
            manifest.end = entry.end;
        }
    }
    Ok(manifest)
}

/// Extends a manifest to `end` by an entry that has no objects, and therefore fails verification.
pub(super) fn push_gap(manifest: &mut Manifest, end: Offset) {
    let uploaded_ms = manifest.entries().next_back().map_or(0, |entry| entry.uploaded_ms);
    manifest.recent.push(Entry {
        id: ObjectId { base: manifest.end, sequence: 0, nonce: 0 },
        end,
        bytes: 0,
        max_timestamp: Gap::Unexplained as i64,
        uploaded_ms,
        is_provisional: false,
    });
    manifest.end = end;
}
