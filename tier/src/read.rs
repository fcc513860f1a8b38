//! Downloads and verifies the objects of an entry.

use bytes::Bytes;
use millrace_engine::crc::crc32c;
use millrace_engine::{
    BatchIter, Offset, ProducerState, TierEnd, TimestampedOffset, find_timestamp, producer_snapshot,
};
use millrace_io::StoreAction;

use crate::format::{Chunk, Entry, INDEX, Index, Manifest, Prefix, SizedChunk, SizedIndex, frames};
use crate::producers::{Producers, complete, depth_of};
use crate::settings::reserve;
use crate::store::PARALLEL_MAX;
use crate::task::Io;
use crate::{Error, Result, Settings};

/// Reads the index of an entry.
pub async fn index(io: &Io, prefix: Prefix, entry: Entry) -> Result<Index> {
    Ok(sized_index(io, prefix, entry).await?.index)
}

pub(crate) async fn sized_index(io: &Io, prefix: Prefix, entry: Entry) -> Result<SizedIndex> {
    if entry.is_provisional {
        let key = entry.batches_key(prefix);
        let object = io.get(&key).await?;
        return SizedIndex::decode(&key, object.get(entry.bytes as usize..).unwrap_or_default());
    }

    let key = prefix.object(entry.id, INDEX);
    SizedIndex::decode(&key, &io.get(&key).await?)
}

/// Returns the memory that [`chunk`] needs.
pub(crate) fn memory_bytes(entry: Entry, sized: SizedChunk) -> usize {
    let original_bytes = sized.original_bytes as usize;
    if !entry.is_compressed() {
        return original_bytes;
    }
    sized.chunk.length as usize + original_bytes + frames::working_bytes(original_bytes)
}

/// Starts to download a chunk at once. The future returns its batches only if its checksum is right.
pub(crate) fn chunk(
    io: &Io,
    prefix: Prefix,
    entry: Entry,
    chunk: Chunk,
) -> impl Future<Output = Result<Bytes>> + use<> {
    let io = io.clone();
    let key = entry.batches_key(prefix);
    let start = u64::from(chunk.position);
    let call = io.call(&key, StoreAction::Get(Some(start..start + u64::from(chunk.length))));

    async move {
        let (mut bytes, _) = call.object().await?;
        let crc = io.compute(bytes.clone(), |bytes| crc32c(&bytes)).await?;
        if bytes.len() != chunk.length as usize || crc != chunk.crc {
            let cause =
                format!("the {} bytes at position {start} fail their checksum", chunk.length);
            return Err(Error::corrupt(&key, cause));
        }

        if entry.is_compressed() {
            let Some(batches) = io.compute(bytes, |bytes| frames::decode(&bytes)).await? else {
                let cause = format!("the chunk at position {start} cannot be decompressed");
                return Err(Error::corrupt(&key, cause));
            };
            bytes = batches.into();
        }
        io.count_batches(&bytes);
        Ok(bytes)
    }
}

/// Reads as much of an entry as is possible without its index. The caller must verify the batches.
pub(crate) async fn unindexed(io: &Io, key: &str, entry: Entry) -> Result<Bytes> {
    let object = io.get(key).await?;
    if !entry.is_compressed() {
        return Ok(object);
    }

    let decode = |object: Bytes| {
        let mut batches = Vec::new();
        frames::append_intact(&object, &mut batches);
        Bytes::from(batches)
    };
    io.compute(object, decode).await
}

/// Reads the index and all batches of an entry.
pub async fn entry(io: &Io, prefix: Prefix, entry: Entry) -> Result<(Index, Vec<u8>)> {
    entry.check_gap(prefix)?;
    let index = index(io, prefix, entry).await?;

    let mut batches = Vec::with_capacity(entry.bytes as usize);
    for group in index.chunks.chunks(PARALLEL_MAX) {
        let downloads: Vec<_> =
            group.iter().map(|range| chunk(io, prefix, entry, *range)).collect();
        for download in downloads {
            batches.extend_from_slice(&download.await?);
        }
    }
    Ok((index, batches))
}

/// Reads the first chunk of an entry that ends after `offset`. Compaction may have left none.
pub(crate) async fn chunk_at(
    io: &Io,
    settings: &Settings,
    prefix: Prefix,
    entry: Entry,
    offset: Offset,
) -> Result<Option<Bytes>> {
    entry.check_gap(prefix)?;
    let wanted = sized_index(io, prefix, entry).await?.chunks_after(offset).next();
    let Some(wanted) = wanted else { return Ok(None) };

    let _memory = reserve(io, &settings.download_memory, memory_bytes(entry, wanted)).await;
    chunk(io, prefix, entry, wanted.chunk).await.map(Some)
}

/// Reads the index of the last entry. Its snapshot is completed from the earlier entries.
pub(crate) async fn last_index(io: &Io, manifest: &Manifest) -> Result<Index> {
    let last = manifest.entries().next_back().copied();
    if let Some(last) = last {
        let mut index = index(io, manifest.prefix, last).await?;
        if depth_of(&index.producers) > 0 {
            let producers = complete(io, manifest, index.producers).await?;
            index.producers = io.compute(producers, Producers::encode).await?;
        }
        return Ok(index);
    }

    let producers = producer_snapshot::encode(&ProducerState::default()).into();
    Ok(Index { producers, ..Index::default() })
}

/// Reads the state with which a replica continues at the end of the tier.
pub(crate) async fn tier_end(io: &Io, manifest: &Manifest) -> Result<TierEnd> {
    let producers = last_index(io, manifest).await?.producers;
    Ok(TierEnd {
        offset: manifest.end,
        log_start: manifest.start,
        epochs: manifest.epochs.clone(),
        producers,
    })
}

/// Finds the first record within `offsets` whose timestamp is at least `target`.
pub(crate) async fn search(
    io: &Io,
    manifest: &Manifest,
    offsets: std::ops::Range<Offset>,
    target: i64,
) -> Result<Option<TimestampedOffset>> {
    let prefix = manifest.prefix;
    let mut from = offsets.start;
    loop {
        // An unexplained gap may have held the record, so it fails the search.
        let may_have =
            |entry: &&Entry| entry.max_timestamp >= target || entry.check_gap(prefix).is_err();
        let candidate = manifest.entries_from(from).find(may_have).copied();
        let Some(entry) = candidate.filter(|entry| entry.id.base < offsets.end) else {
            return Ok(None);
        };
        entry.check_gap(prefix)?;

        for range in index(io, prefix, entry).await?.chunks {
            if range.max_timestamp < target || range.end <= from {
                continue;
            }

            let input = (chunk(io, prefix, entry, range).await?, from, target);
            let search =
                io.compute(input, |(bytes, from, target)| search_chunk(&bytes, from, target));
            if let Some(record) = search.await? {
                return Ok((record.offset < offsets.end).then_some(record));
            }
        }
        from = entry.end;
    }
}

fn search_chunk(bytes: &[u8], from: Offset, target: i64) -> Option<TimestampedOffset> {
    BatchIter::new(bytes)
        .filter(|batch| batch.header.max_timestamp >= target && batch.header.next_offset() > from)
        .find_map(|batch| find_timestamp(&batch.header, batch.bytes, target, from))
}
