//! Writes the objects of a new entry, and adds the entry to a draft of the manifest.
//!
//! An entry starts exactly where the tier ends, wherever the leader's segments roll, and may end
//! inside the active segment. Its producer snapshot is computed from the previous entry's and the
//! batches, which are read anyway to verify them.

use std::path::Path;

use bytes::Bytes;
use millrace_collections::SharedSort as _;
use millrace_engine::crc::crc32c;
use millrace_engine::{AbortedTxn, BatchEnd, BatchIter, Offset, UploadSource};
use millrace_io::budget::Reservation;
use millrace_io::{Condition, Details};

use crate::format::{
    Chunk, Entry, Gap, INDEX, Index, Manifest, ObjectId, PROVISIONAL, SizedIndex, frames,
};
use crate::producers::{self, DEPTH_MAX, Producers, depth_of};
use crate::settings::reserve;
use crate::store::{ObjectWriter, PARTS_MAX};
use crate::task::{Io, Request};
use crate::{Error, PART_BYTES, Result, Settings, manifest, read};

/// How an entry is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Plain,
    Compressed,
    /// The entry is small and will be replaced, so it is never compressed.
    Provisional,
}

/// Uploads the start of `source`. Producers that are idle for `expiration_ms` are left out.
pub(crate) async fn append(
    io: &Io,
    settings: &Settings,
    draft: &mut Manifest,
    source: UploadSource,
    expiration_ms: u64,
    form: Form,
) -> Result<()> {
    let is_provisional = form == Form::Provisional;
    let directory = source.snapshot.parent().unwrap_or(&source.snapshot);
    let mut writer = EntryWriter::new(io, settings.part_bytes, draft, source.end, form);
    let bytes_max = if is_provisional { settings.provisional_bytes } else { settings.object_bytes };

    let mut position = source.position;
    // Without the previous entry's producers, they are replayed from the start of the segment.
    if !writer.load_previous_producers(io, draft).await? {
        let snapshot = read_snapshot(io, &source.snapshot).await?;
        writer.scan.producers = io.compute(vec![snapshot], Producers::merged).await?;
        position = 0;
    }

    let _memory = reserve_buffers(io, settings, source.length - position, form).await;
    let mut read_bytes = settings.chunk_bytes;
    while !writer.scan.is_done && u64::from(writer.scan.bytes) < bytes_max {
        let length = u32::try_from(source.length - position).unwrap_or(u32::MAX).min(read_bytes);
        if length == 0 {
            // Compaction has removed the last offsets of the segment.
            writer.scan.end = source.end;
            break;
        }

        settings.upload_quota.take(io, length).await;
        let bytes = io.read_at(directory, &source.file, position, length).await?;
        match writer.feed(io, bytes).await? {
            FeedOutcome::Batches(count) => {
                position += count as u64;
                read_bytes = settings.chunk_bytes;
            }
            // A batch that is larger than the read is read again in full.
            FeedOutcome::TooShort(needed)
                if needed > read_bytes && position + u64::from(needed) <= source.length =>
            {
                read_bytes = needed;
            }
            FeedOutcome::TooShort(_) => return Err(writer.scan.corrupt("is incomplete")),
        }
    }

    writer.scan.producers.expire(io.now().wall, expiration_ms);
    writer.finish(io, draft, source.aborted).await
}

/// Removes the offsets from `end` on, and merges the provisional entries that remain. The records
/// are copied from the store, because no replica may have them any more.
pub(crate) async fn seal_at(
    io: &Io,
    settings: &Settings,
    draft: &mut Manifest,
    end: Offset,
) -> Result<()> {
    let from = draft.sealed_end().min(end);
    let old: Vec<Entry> =
        draft.entries_from(from).take_while(|entry| entry.id.base < end).copied().collect();
    if draft.truncate(from).is_none() || end <= draft.end {
        return Ok(());
    }

    let mut writer = EntryWriter::new(io, settings.part_bytes, draft, end, Form::Plain);
    writer.load_previous_producers(io, draft).await?;
    let bytes = old.iter().map(|entry| u64::from(entry.bytes)).sum();
    let _memory = reserve_buffers(io, settings, bytes, Form::Plain).await;

    let mut aborted = Vec::new();
    let mut batches = Vec::new();
    let mut snapshots = Vec::new();
    let ends_with_entry = old.last().is_some_and(|entry| entry.end == end);
    for entry in old {
        entry.check_gap(draft.prefix)?;
        if entry.is_lost() {
            writer.gap = Gap::Lost;
        }

        let index = read::index(io, draft.prefix, entry).await?;
        for chunk in index.chunks {
            batches.extend_from_slice(&read::chunk(io, draft.prefix, entry, chunk).await?);
            if batches.len() >= settings.chunk_bytes as usize {
                writer.feed_whole(io, std::mem::take(&mut batches).into()).await?;
            }
        }
        aborted.extend(index.aborted);

        if depth_of(&index.producers) == 0 {
            snapshots.clear();
        }
        snapshots.push(index.producers);
    }
    writer.feed_whole(io, batches.into()).await?;

    // A transaction that spans several entries is in the index of each.
    aborted.sort_shared_by_key(|txn| txn.last_offset);
    aborted.dedup_by_key(|txn| txn.last_offset);
    writer.finish_copy(io, draft, aborted, ends_with_entry.then_some(snapshots)).await
}

/// Adds an entry up to `end` with these batches. If there are none, it records a loss. `producers`
/// is the snapshot at `end`, if it is known.
pub(crate) async fn copy(
    io: &Io,
    draft: &mut Manifest,
    end: Offset,
    batches: Bytes,
    aborted: Vec<AbortedTxn>,
    producers: Option<Bytes>,
) -> Result<()> {
    let mut writer = EntryWriter::new(io, PART_BYTES, draft, end, Form::Plain);
    writer.gap = Gap::Lost;
    if !batches.is_empty() {
        writer.load_previous_producers(io, draft).await?;
    }
    writer.feed_whole(io, batches).await?;
    writer.finish_copy(io, draft, aborted, producers.map(|snapshot| vec![snapshot])).await
}

/// Records the loss of the offsets below `end`, which neither the tier nor the leader has.
/// `snapshot` is the leader's producer snapshot at that offset.
pub(crate) async fn skip_to(
    io: &Io,
    draft: &mut Manifest,
    end: Offset,
    snapshot: &Path,
) -> Result<()> {
    let producers = read_snapshot(io, snapshot).await?;
    copy(io, draft, end, Bytes::new(), Vec::new(), Some(producers)).await
}

/// Reserves the memory for an upload of up to `bytes`: its parts, and the chunk that is being read.
async fn reserve_buffers(io: &Io, settings: &Settings, bytes: u64, form: Form) -> Reservation {
    let buffered_max = PARTS_MAX * settings.part_bytes + settings.chunk_bytes as usize;
    let mut bytes = usize::try_from(bytes).unwrap_or(usize::MAX).min(buffered_max);

    if form == Form::Compressed {
        let chunk_bytes = bytes.min(settings.chunk_bytes as usize);
        bytes += chunk_bytes + frames::working_bytes(chunk_bytes);
    }
    reserve(io, &settings.upload_memory, bytes).await
}

/// Reads a producer snapshot, which is empty if the log has none. It fails if the whole directory
/// is gone, because the log was then moved and its snapshot is elsewhere.
async fn read_snapshot(io: &Io, path: &Path) -> Result<Bytes> {
    let snapshot = io.read_file(path).await?;
    if snapshot.is_empty()
        && let Some(directory) = path.parent()
    {
        io.file(directory, Request::List(directory.to_owned(), Details::None)).await?;
    }
    Ok(snapshot)
}

/// Writes the objects of one entry, which begins at the end of a draft of the manifest.
struct EntryWriter {
    id: ObjectId,
    is_provisional: bool,
    /// The cause to record if the entry gets no batches.
    gap: Gap,
    object: ObjectWriter,
    scan: Scan,
}

/// The result of feeding bytes to a [`Scan`].
enum FeedOutcome {
    /// This many bytes were whole batches.
    Batches(usize),
    /// The first batch is incomplete, and has this length.
    TooShort(u32),
}

impl EntryWriter {
    fn new(io: &Io, part_bytes: usize, draft: &Manifest, limit: Offset, form: Form) -> Self {
        let is_provisional = form == Form::Provisional;
        let mut id = manifest::new_id(io, draft, draft.end);
        if form == Form::Compressed {
            id = id.compressed();
        }

        let is_compressed = !is_provisional && id.is_compressed();
        let is_first = draft.entries().next().is_none();
        let suffix = if is_provisional { PROVISIONAL } else { id.batches_suffix() };
        Self {
            id,
            is_provisional,
            gap: Gap::Compacted,
            object: ObjectWriter::new(draft.prefix.object(id, suffix), part_bytes),
            scan: Scan { end: draft.end, limit, is_first, is_compressed, ..Scan::default() },
        }
    }

    /// Loads the producer state with which the last entry of `draft` ends, so that this entry's
    /// batches are applied on top of it. Returns false if that state is not available.
    async fn load_previous_producers(&mut self, io: &Io, draft: &Manifest) -> Result<bool> {
        let Some(&previous) = draft.entries().next_back() else { return Ok(false) };
        if previous.is_lost() {
            return Ok(false);
        }

        let index = match read::index(io, draft.prefix, previous).await {
            Ok(index) => index,
            // A damaged index must not stop all further uploads.
            Err(error) if error.is_damage() => return Ok(false),
            Err(error) => return Err(error),
        };

        self.scan.producers = if depth_of(&index.producers) >= DEPTH_MAX && !self.is_provisional {
            producers::complete(io, draft, index.producers).await?
        } else {
            io.compute(index.producers, Producers::after).await?
        };
        self.scan.producers_offset = draft.end;
        Ok(true)
    }

    /// Uploads the wanted batches in `bytes` as one chunk.
    async fn feed(&mut self, io: &Io, bytes: Bytes) -> Result<FeedOutcome> {
        let input = (std::mem::take(&mut self.scan), bytes);
        let (result, scan) =
            io.compute(input, |(mut scan, bytes)| (scan.feed(&bytes), scan)).await?;
        self.scan = scan;

        let (chunk, outcome) = result?;
        self.object.write(io, chunk).await?;
        Ok(outcome)
    }

    /// Uploads batches that were read from the store, and are therefore whole.
    async fn feed_whole(&mut self, io: &Io, batches: Bytes) -> Result<()> {
        if !self.scan.is_done && !batches.is_empty() {
            self.feed(io, batches).await?;
        }
        Ok(())
    }

    /// Ends the entry at its limit. The snapshots of the copied entries replace the computed one.
    async fn finish_copy(
        mut self,
        io: &Io,
        draft: &mut Manifest,
        aborted: Vec<AbortedTxn>,
        snapshots: Option<Vec<Bytes>>,
    ) -> Result<()> {
        if let Some(snapshots) = snapshots {
            self.scan.producers = io.compute(snapshots, Producers::merged).await?;
        }
        self.scan.end = self.scan.limit;
        self.finish(io, draft, aborted).await
    }

    /// Completes the upload of the batches, writes the index, and adds the entry to `draft`.
    async fn finish(
        mut self,
        io: &Io,
        draft: &mut Manifest,
        mut aborted: Vec<AbortedTxn>,
    ) -> Result<()> {
        if self.scan.end <= draft.end {
            return Err(self.scan.corrupt("is out of order"));
        }

        let Scan { end, bytes, chunks, original_lengths, producers, .. } = self.scan;
        aborted.retain(|txn| txn.first_offset < end);
        let max_timestamp =
            chunks.iter().map(|chunk| chunk.max_timestamp).max().unwrap_or(self.gap as i64);
        let producers = io.compute(producers, Producers::encode).await?;
        let index = SizedIndex { index: Index { chunks, aborted, producers }, original_lengths };

        // A provisional entry has its index after its batches, in the same object.
        if self.is_provisional {
            self.object.write(io, index.encode(&draft.prefix.object(self.id, PROVISIONAL))).await?;
            self.object.finish(io).await?;
        } else {
            self.object.finish(io).await?;
            let key = draft.prefix.object(self.id, INDEX);
            io.put(&key, index.encode(&key), Condition::None).await?;
        }

        draft.recent.push(Entry {
            id: self.id,
            end,
            bytes,
            max_timestamp,
            uploaded_ms: io.now().wall.0,
            is_provisional: self.is_provisional,
        });
        draft.end = end;
        Ok(())
    }
}

/// Verifies, compresses and indexes the batches of an entry, away from the shard's thread.
#[derive(Default)]
struct Scan {
    /// The offset after the batches so far.
    end: Offset,
    /// No batch may end after this offset.
    limit: Offset,
    /// Whether the entry starts at the log start, which may lie inside a batch.
    is_first: bool,
    is_done: bool,
    is_compressed: bool,
    /// The original size of the batches so far.
    bytes: u32,
    chunks: Vec<Chunk>,
    original_lengths: Vec<u32>,
    producers: Producers,
    /// The offset below which `producers` reflected all batches when the scan began.
    producers_offset: Offset,
}

impl Scan {
    /// Verifies the batches in `bytes`, and indexes those of the entry as one chunk. Returns
    /// that chunk, and how to continue.
    fn feed(&mut self, bytes: &Bytes) -> Result<(Bytes, FeedOutcome)> {
        let mut batches = BatchIter::new(bytes);
        let mut wanted = 0..0;
        let mut max_timestamp = -1;
        while !self.is_done
            && let Some(batch) = batches.next()
        {
            let header = batch.header;
            self.is_done = header.next_offset() >= self.limit;
            if header.next_offset() > self.limit {
                break;
            }

            let has_begun = self.bytes > 0 || !wanted.is_empty();
            wanted.end = batches.position();
            // Recovery replaces removed segments by an empty batch, which may overlap the tier.
            let is_overlapping = header.base_offset < self.end;
            let is_empty_overlap = is_overlapping && header.record_count == 0;
            if !has_begun && (header.next_offset() <= self.end || is_empty_overlap) {
                // The batch precedes the entry, so it is not uploaded.
                wanted.start = wanted.end;
            } else if is_overlapping && (has_begun || !self.is_first) {
                return Err(self.corrupt("is out of order"));
            } else if !batch.has_valid_crc() {
                return Err(self.corrupt("fails its checksum"));
            } else if header.record_count > 0 {
                max_timestamp = header.max_timestamp.max(max_timestamp);
            }

            self.end = self.end.max(header.next_offset());
            if header.base_offset >= self.producers_offset {
                self.producers.record(&batch);
            }
        }
        self.producers.state.on_high_watermark(self.end);

        let chunk = self.push_chunk(bytes.slice(wanted), max_timestamp);

        // If no batch was complete, either the read was too short or the first header is invalid.
        match (batches.position(), batches.end()) {
            (0, Some(BatchEnd::Torn { batch_bytes: Some(needed), .. })) => {
                Ok((chunk, FeedOutcome::TooShort(u32::try_from(needed).unwrap_or(u32::MAX))))
            }
            (0, _) => Err(self.corrupt("has an invalid header")),
            (count, _) => Ok((chunk, FeedOutcome::Batches(count))),
        }
    }

    /// Indexes the batches that end at the current offset, and returns their stored form.
    fn push_chunk(&mut self, batches: Bytes, max_timestamp: i64) -> Bytes {
        let Ok(original_bytes @ 1..) = u32::try_from(batches.len()) else { return Bytes::new() };
        self.bytes += original_bytes;

        let mut stored = batches;
        if self.is_compressed {
            stored = frames::encode(&stored).into();
            self.original_lengths.push(original_bytes);
        }

        self.chunks.push(Chunk {
            position: self.chunks.last().map_or(0, |last| last.position + last.length),
            length: u32::try_from(stored.len()).expect("a chunk comes from one segment"),
            crc: crc32c(&stored),
            end: self.end,
            max_timestamp,
        });
        stored
    }

    fn corrupt(&self, problem: &str) -> Error {
        Error::corrupt(
            "the local log",
            format!("the batch at offset {} {problem}; run `millrace log verify`", self.end),
        )
    }
}
