//! The disk cache from which remote reads are served.
//!
//! Each chunk is a file that is unlinked before it is written, so nothing outlives the process. A
//! download belongs to the cache and not to a fetch: a store that is slower than the fetch's wait
//! still gives progress, and one request serves all readers. While the disk is short of space, a few
//! chunks are kept in memory instead.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{BatchIter, DiskUsage, Offset, ReadPlan, ReadRequest};
use millrace_io::{FileRef, Mono};
use millrace_wire::PartitionId;

use crate::format::{Chunk, Entry, Index, Manifest, ObjectId, Prefix, SizedChunk, SizedIndex};
use crate::service::{Env, Output};
use crate::settings::reserve;
use crate::task::{Io, Request, Value};
use crate::{Event, Result, read};

/// The most downloads in flight. Each holds a chunk in memory.
const DOWNLOADS_MAX: usize = 16;
/// Chunks are kept in memory if less than this many bytes are free above the disk's headroom.
const DISK_BYTES_MIN: u64 = 128 << 20;
/// The size of the cache in that case, in chunks.
const MEMORY_CHUNKS: u64 = 2;
/// The most items. Each chunk holds a file descriptor.
const ITEMS_MAX: usize = 512;
/// The number of chunks that are downloaded ahead of a sequential reader.
const READ_AHEAD: usize = 8;
/// For this many milliseconds, an item counts as in use, and a failed download is not repeated.
const RECENT_MS: u64 = 500;
/// An item that no reader has finished is dropped after this many idle milliseconds.
const IDLE_MS: u64 = 60_000;
/// A file is assumed to stay in the page cache for this many milliseconds.
const RESIDENT_MS: u64 = 10_000;

/// Identifies an entry's index or one of its chunks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    entry: ObjectId,
    /// The position of the chunk, or `None` for the index.
    chunk_position: Option<u32>,
}

impl Key {
    fn new(entry: ObjectId, chunk: Option<Chunk>) -> Self {
        Self { entry, chunk_position: chunk.map(|chunk| chunk.position) }
    }

    const fn is_chunk(self) -> bool {
        self.chunk_position.is_some()
    }
}

pub(crate) enum Content {
    Loading,
    Failed,
    Index(Arc<SizedIndex>),
    Chunk(FileRef, Vec<Batch>),
}

/// The location of a batch in a chunk. Offsets count back from the chunk's end, to save memory.
#[derive(Clone, Copy)]
pub(crate) struct Batch {
    base_from_end: u32,
    next_from_end: u32,
    end_position: u32,
}

struct Item {
    partition: PartitionId,
    /// An offset whose read needs the item.
    offset: Offset,
    content: Content,
    /// The size of a chunk on the disk, or of an index in memory.
    bytes: u64,
    loaded_at: Mono,
    used_at: Mono,
    /// Whether the item was downloaded before a reader requested it.
    is_ahead: bool,
    /// Whether a reader has reached the item's end.
    is_finished: bool,
    is_on_disk: bool,
}

impl Item {
    /// A file that is still being sent keeps its space, so it stays and counts.
    fn is_evictable(&self) -> bool {
        match &self.content {
            Content::Loading => false,
            Content::Chunk(file, _) => !file.is_shared(),
            Content::Failed | Content::Index(_) => true,
        }
    }
}

/// Why a read returns no batches.
pub(crate) enum Miss {
    /// A download is needed, and [`Event::Readable`] follows.
    Waiting,
    /// A download has just failed.
    Failed,
    /// The tier has no batch from the offset up to the read's limit.
    NoBatch,
}

/// The partition that is read, and the log directory for its files.
#[derive(Clone, Copy)]
struct Origin<'a> {
    prefix: Prefix,
    directory: &'a Path,
    is_in_memory: bool,
    is_ahead: bool,
}

#[derive(Default)]
pub(crate) struct Cache {
    /// Distinguishes this cache's file names from those of other shards.
    shard: u16,
    items: BTreeMap<Key, Item>,
    /// The downloads in flight. A slot's number is in its file name, so that the next process
    /// reuses and removes a file that a crash has left.
    downloads: [Option<Key>; DOWNLOADS_MAX],
    /// The partitions whose reads found no room.
    starved: BTreeSet<PartitionId>,
}

impl Cache {
    pub(crate) fn new(shard: u16) -> Self {
        Self { shard, ..Self::default() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.items.values().map(|item| item.bytes).sum()
    }

    /// Asserts in debug builds that every download has an item to receive its result.
    pub(crate) fn check_invariants(&self) {
        debug_assert!(self.items.len() <= ITEMS_MAX);
        for key in self.downloads.iter().flatten() {
            let content = self.items.get(key).map(|item| &item.content);
            debug_assert!(
                matches!(content, Some(Content::Loading)),
                "{:?} is not loading",
                key.entry
            );
        }
    }

    /// Returns the first batches at or after the request's offset, and reads ahead.
    pub(crate) fn read(
        &mut self,
        env: &mut Env,
        manifest: &Manifest,
        directory: &Path,
        disk: DiskUsage,
        request: ReadRequest,
    ) -> std::result::Result<ReadPlan, Miss> {
        let is_in_memory = disk.is_scarce()
            || disk.total_bytes > 0 && disk.free_bytes < disk.headroom_bytes() + DISK_BYTES_MIN;
        let origin = Origin { prefix: manifest.prefix, directory, is_in_memory, is_ahead: false };
        let entries = manifest.entries_from(request.offset);
        for entry in entries.take_while(|entry| entry.id.base < request.limit) {
            if entry.bytes == 0 {
                entry.check_gap(manifest.prefix).map_err(|_| Miss::Failed)?;
                continue;
            }

            let index = self.index(env, origin, *entry)?;
            // Compaction may have removed the entry's last offsets.
            let Some(sized) = index.chunks_after(request.offset).next() else { continue };

            let item = self.item(env, origin, *entry, Some(sized))?;
            // A reader that has reached a chunk that was read ahead counts as sequential.
            let depth = if item.is_ahead { READ_AHEAD } else { 1 };
            let plan = item.plan(env, entry.id, sized.chunk, &index.index, request);

            let ahead = Origin { is_ahead: true, ..origin };
            self.read_ahead(env, ahead, manifest, sized.chunk.end..request.limit, depth);
            return plan;
        }
        Err(Miss::NoBatch)
    }

    /// Starts to download the first `depth` chunks within `offsets`. A missing index counts as one.
    fn read_ahead(
        &mut self,
        env: &mut Env,
        origin: Origin<'_>,
        manifest: &Manifest,
        offsets: std::ops::Range<Offset>,
        mut depth: usize,
    ) {
        for entry in manifest.entries_from(offsets.start) {
            if depth == 0 || entry.id.base >= offsets.end {
                return;
            }

            let Ok(index) = self.index(env, origin, *entry) else {
                depth -= 1;
                continue;
            };
            for sized in index.chunks_after(offsets.start).take(depth) {
                if self.item(env, origin, *entry, Some(sized)).is_err() {
                    return;
                }
                depth -= 1;
            }
        }
    }

    /// Returns an entry's index if it is cached, and otherwise tries to start its download.
    fn index(
        &mut self,
        env: &mut Env,
        origin: Origin<'_>,
        entry: Entry,
    ) -> std::result::Result<Arc<SizedIndex>, Miss> {
        let item = self.item(env, origin, entry, None)?;
        let Content::Index(index) = &item.content else { return Err(Miss::Waiting) };
        // An index is cheap to read again, so it never keeps a chunk out.
        item.is_finished |= !origin.is_ahead;
        Ok(Arc::clone(index))
    }

    /// Returns an item, and starts its download if necessary.
    fn item(
        &mut self,
        env: &mut Env,
        origin: Origin<'_>,
        entry: Entry,
        sized: Option<SizedChunk>,
    ) -> std::result::Result<&mut Item, Miss> {
        let key = Key::new(entry.id, sized.map(|sized| sized.chunk));
        if !self.items.contains_key(&key) {
            self.start_download(env, origin, entry, sized)?;
        }

        match self.items.get_mut(&key) {
            None | Some(Item { content: Content::Failed, .. }) => Err(Miss::Failed),
            Some(item) => {
                item.used_at = env.now.mono;
                Ok(item)
            }
        }
    }

    /// Adds the item for a chunk, or else for the entry's index, unless there is no room for it.
    fn start_download(
        &mut self,
        env: &mut Env,
        origin: Origin<'_>,
        entry: Entry,
        sized: Option<SizedChunk>,
    ) -> std::result::Result<(), Miss> {
        let Origin { prefix, directory, is_in_memory, is_ahead } = origin;
        let chunk = sized.map(|sized| sized.chunk);
        let bytes = sized.map_or(0, |sized| sized.original_bytes.into());

        // Reading ahead leaves some slots to the readers that are waiting.
        let slots = if is_ahead { DOWNLOADS_MAX * 3 / 4 } else { DOWNLOADS_MAX };
        let slot = match self.downloads[..slots].iter().position(Option::is_none) {
            Some(slot) if self.make_room(env, bytes, origin) => slot,
            _ => {
                if !is_ahead {
                    self.starved.insert(prefix.partition);
                }
                return Err(Miss::Waiting);
            }
        };

        let key = Key::new(entry.id, chunk);
        let item = Item {
            partition: prefix.partition,
            offset: chunk.map_or(entry.end, |chunk| chunk.end).plus(-1),
            content: Content::Loading,
            bytes,
            loaded_at: env.now.mono,
            used_at: env.now.mono,
            is_ahead,
            is_finished: false,
            is_on_disk: chunk.is_some() && !is_in_memory,
        };
        self.downloads[slot] = Some(key);
        self.items.insert(key, item);

        let path = directory.join(format!("millrace-tier-{}-{slot}.tmp", self.shard));
        let quota = env.settings.fetch_quota.clone();
        let memory = env.settings.download_memory.clone();
        let task = |io: Io| async move {
            let Some(sized @ SizedChunk { chunk, .. }) = sized else {
                // Reads do not need the producer snapshot.
                let mut sized = read::sized_index(&io, prefix, entry).await?;
                sized.index.producers = Bytes::new();
                return Ok(Content::Index(Arc::new(sized)));
            };

            quota.take(&io, chunk.length).await;
            let _memory = reserve(&io, &memory, read::memory_bytes(entry, sized)).await;
            let batches = read::chunk(&io, prefix, entry, chunk).await?;
            store(&io, path, is_in_memory, chunk, batches).await
        };
        env.spawn(task, move |result| Output::Cached(key, result));
        Ok(())
    }

    /// Evicts items until `bytes` fit. Returns false if that would take items from other readers,
    /// who would then do the same. One chunk always fits.
    fn make_room(&mut self, env: &Env, bytes: u64, origin: Origin<'_>) -> bool {
        let Origin { is_ahead, is_in_memory, .. } = origin;
        let mut capacity = env.settings.cache_bytes;
        if is_in_memory {
            capacity = capacity.min(MEMORY_CHUNKS * u64::from(env.settings.chunk_bytes));
        }

        // Reading ahead may fill only half of the cache.
        let limit = capacity / if is_ahead { 2 } else { 1 };
        loop {
            let has_too_many = self.items.len() >= ITEMS_MAX;
            let is_only_chunk = !is_ahead && !self.items.keys().any(|key| key.is_chunk());
            if !has_too_many && (self.bytes() + bytes <= limit || is_only_chunk) {
                return true;
            }

            let candidates = self.items.iter().filter(|(key, item)| {
                let is_unused = !is_ahead && item.used_at.plus_ms(RECENT_MS) <= env.now.mono;
                let is_consumed = item.is_finished && (has_too_many || key.is_chunk());
                item.is_evictable() && (is_unused || is_consumed)
            });
            // Finished items are evicted first, and then the least recently used.
            let victim = candidates.min_by_key(|(_, item)| (!item.is_finished, item.used_at));
            let Some((&key, _)) = victim else { return false };
            self.items.remove(&key);
        }
    }

    /// Handles the end of a download. If it failed, returns the partition and an affected offset.
    pub(crate) fn on_loaded(
        &mut self,
        env: &mut Env,
        key: Key,
        result: Result<Content>,
    ) -> Option<(PartitionId, Offset)> {
        // A prefetch also ends here, and has no slot.
        if let Some(slot) = self.downloads.iter_mut().find(|slot| **slot == Some(key)) {
            *slot = None;
        }
        self.wake_starved(env);

        let item = self.items.get_mut(&key)?;
        env.events.push_back(Event::Readable(item.partition));
        item.loaded_at = env.now.mono;
        item.used_at = env.now.mono;
        item.content = result.unwrap_or_else(|error| {
            env.report_failure(item.partition, error);
            Content::Failed
        });

        item.bytes = match &item.content {
            Content::Loading | Content::Failed => 0,
            Content::Index(index) => index.memory_bytes(),
            Content::Chunk(_, batches) => {
                batches.last().map_or(0, |last| last.end_position as usize)
            }
        } as u64;

        matches!(item.content, Content::Failed).then_some((item.partition, item.offset))
    }

    /// Drops idle items, or all on the disk if a log needs the disk space. Dropping a chunk soon
    /// after its reader has passed frees its pages, usually before they are written to the disk.
    pub(crate) fn expire(&mut self, env: &mut Env, is_disk_full: bool) {
        self.items.retain(|key, item| {
            let is_consumed = item.is_finished && key.is_chunk();
            let has_failed = matches!(item.content, Content::Failed);
            let idle_ms = if is_consumed || has_failed { RECENT_MS } else { IDLE_MS };
            let is_expired =
                is_disk_full && item.is_on_disk || item.used_at.plus_ms(idle_ms) <= env.now.mono;
            !(is_expired && item.is_evictable())
        });
        self.wake_starved(env);
    }

    /// Makes the reads that found no room try again.
    fn wake_starved(&mut self, env: &mut Env) {
        env.events.extend(std::mem::take(&mut self.starved).into_iter().map(Event::Readable));
    }
}

impl Item {
    /// Returns the whole batches of this chunk that the request allows, and at least one.
    fn plan(
        &mut self,
        env: &mut Env,
        id: ObjectId,
        chunk: Chunk,
        index: &Index,
        request: ReadRequest,
    ) -> std::result::Result<ReadPlan, Miss> {
        let Content::Chunk(file, batches) = &self.content else { return Err(Miss::Waiting) };
        let file = file.clone();

        // A batch stores its offsets as distances from the chunk's end.
        let offset = |from_end: u32| chunk.end.plus(-i64::from(from_end));
        let first = batches.partition_point(|batch| offset(batch.next_from_end) <= request.offset);
        let (before, rest) = batches.split_at(first);
        let below_limit = rest.partition_point(|batch| offset(batch.base_from_end) < request.limit);
        let rest = &rest[..below_limit];
        let base_offset = offset(rest.first().ok_or(Miss::NoBatch)?.base_from_end);

        let position = before.last().map_or(0, |batch| batch.end_position);
        let fitting =
            rest.partition_point(|batch| batch.end_position - position <= request.bytes_max);
        let last = rest[fitting.max(1) - 1];
        let end = offset(last.next_from_end);

        // `sendfile` would block the shard on pages that were evicted.
        if self.loaded_at.plus_ms(RESIDENT_MS) <= env.now.mono {
            let content = std::mem::replace(&mut self.content, Content::Loading);
            let prefetch = Request::Prefetch(file, self.bytes);
            let task = |io: Io| async move {
                io.file(Path::new("the cache"), prefetch).await.map(|_| content)
            };
            env.spawn(task, move |result| Output::Cached(Key::new(id, Some(chunk)), result));
            return Err(Miss::Waiting);
        }

        self.is_finished = end == chunk.end;
        let mut aborted = Vec::new();
        if request.skips_aborted {
            // A marker before the first batch may be lost. A consumer that never sees it would also
            // skip the producer's next transaction.
            aborted.extend(
                index
                    .aborted
                    .iter()
                    .filter(|txn| txn.first_offset < end && txn.last_offset >= base_offset),
            );
        }

        Ok(ReadPlan {
            file,
            position: position.into(),
            length: last.end_position - position,
            base_offset,
            readable: u64::MAX,
            aborted,
        })
    }
}

/// Writes a verified chunk to a file without a name.
async fn store(
    io: &Io,
    path: PathBuf,
    is_in_memory: bool,
    chunk: Chunk,
    bytes: Bytes,
) -> Result<Content> {
    // A seccomp profile may forbid files in memory.
    let opened = if is_in_memory
        && let Ok(opened) = io.file(&path, Request::CreateInMemory(path.clone())).await
    {
        opened
    } else {
        let opened = io.file(&path, Request::Create(path.clone())).await?;
        io.file(&path, Request::Remove(path.clone())).await?;
        opened
    };
    let Value::File(file, _) = opened else { unreachable!("opening returns a file") };
    io.file(&path, Request::WriteBulk(file.clone(), bytes.clone())).await?;

    let batches =
        io.compute((bytes, chunk.end), |(bytes, end)| locate_batches(&bytes, end)).await?;
    Ok(Content::Chunk(file, batches))
}

fn locate_batches(bytes: &[u8], end: Offset) -> Vec<Batch> {
    // A chunk comes from one segment, whose offsets and positions span less than 32 bits.
    let from_end = |offset: Offset| u32::try_from(end.0 - offset.0).unwrap_or(u32::MAX);
    let batches = BatchIter::new(bytes).map(|batch| Batch {
        base_from_end: from_end(batch.header.base_offset),
        next_from_end: from_end(batch.header.next_offset()),
        end_position: u32::try_from(batch.position + batch.bytes.len()).unwrap_or(u32::MAX),
    });
    batches.collect()
}
