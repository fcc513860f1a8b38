//! A partition's manifest, which lists what the tier holds, and its pages of older entries.

use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{EpochEntry, LeaderEpoch, LeaderEpochs, Offset, SegmentTimes};
use millrace_io::WallMs;
use millrace_wire::{Reader, WireError, Writer};

use super::{
    COMPRESSED_VERSION, INDEX, ObjectId, PAGE, PROVISIONAL, Parsed, Prefix, VERSION, decode,
    decode_up_to, encode, encode_as, read_array, read_counter, read_offset, write_array,
};
use crate::{Error, Result};

/// One remote segment. It starts where the previous one ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The id of the `.log` and `.aux` objects.
    pub id: ObjectId,
    /// The offset after the segment.
    pub end: Offset,
    /// The size of the batches, before any compression in blocks.
    pub bytes: u32,
    /// The largest timestamp, or -1. An entry without batches has its [`Gap`] here.
    pub max_timestamp: i64,
    /// The time of the upload in Unix milliseconds. Records without timestamps expire by it.
    pub uploaded_ms: i64,
    /// Whether this is a small upload in a single object, which a larger entry will replace.
    /// Replicas keep its records until then. No ordinary entry follows a provisional one.
    pub is_provisional: bool,
}

/// Why an entry has no batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// No cause is recorded, so reads must not pass the entry.
    Unexplained = -1,
    /// The operator has accepted the loss of the records.
    Lost = -2,
    /// Compaction had removed the records.
    Compacted = -3,
}

impl Entry {
    /// Returns the key of the object that starts with the batches.
    pub fn batches_key(&self, prefix: Prefix) -> String {
        let suffix = if self.is_provisional { PROVISIONAL } else { self.id.batches_suffix() };
        prefix.object(self.id, suffix)
    }

    /// Returns whether that object has compressed chunks, which [`crate::read::entry`] decodes.
    pub const fn is_compressed(&self) -> bool {
        !self.is_provisional && self.id.is_compressed()
    }

    /// Returns the keys of the entry's objects.
    pub fn keys(&self, prefix: Prefix) -> impl Iterator<Item = String> + use<> {
        let index = (!self.is_provisional).then(|| prefix.object(self.id, INDEX));
        [self.batches_key(prefix)].into_iter().chain(index)
    }

    /// Returns whether the entry stands for records whose loss the operator has accepted.
    pub const fn is_lost(&self) -> bool {
        self.bytes == 0 && self.max_timestamp == Gap::Lost as i64
    }

    /// Fails if the entry lacks its records without a cause. A backup is compacted by definition.
    pub(crate) fn check_gap(&self, prefix: Prefix) -> Result<()> {
        if self.bytes > 0 || self.max_timestamp != Gap::Unexplained as i64 || prefix.tier.is_none()
        {
            return Ok(());
        }

        let cause = format!("it skips the offsets {} to {}", self.id.base, self.end.plus(-1));
        Err(Error::corrupt(&prefix.manifest(), cause))
    }

    fn write(&self, writer: &mut Writer) {
        self.id.write(writer);
        writer.i64(self.end.0);
        writer.u32(self.bytes);
        writer.i64(self.max_timestamp);
        writer.i64(self.uploaded_ms);
    }

    fn read(reader: &mut Reader<'_>) -> Parsed<Self> {
        Ok(Self {
            id: ObjectId::read(reader)?,
            end: read_offset(reader)?,
            bytes: reader.u32()?,
            max_timestamp: reader.i64()?,
            uploaded_ms: reader.i64()?,
            is_provisional: false,
        })
    }
}

/// An immutable run of entries. Pages keep the cost of a commit small however long the log is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The id of the `.page` object.
    pub id: ObjectId,
    /// The entries. Those that end at or below the log start are deleted.
    pub entries: Arc<[Entry]>,
    bytes: u64,
    compressed_end: Option<Offset>,
}

impl Page {
    pub(crate) fn new(id: ObjectId, entries: Vec<Entry>) -> Self {
        Self {
            id,
            bytes: bytes_of(&entries),
            compressed_end: compressed_end(&entries),
            entries: entries.into(),
        }
    }

    pub(crate) fn encode(&self, key: &str) -> Bytes {
        encode(key, |writer| write_array(writer, &self.entries, Entry::write))
    }

    pub(crate) fn decode(id: ObjectId, key: &str, bytes: &[u8]) -> Result<Self> {
        decode(key, bytes, |reader| Ok(Self::new(id, read_array(reader, Entry::read)?)))
    }

    fn ends_after(&self, offset: Offset) -> bool {
        self.entries.last().is_some_and(|last| last.end > offset)
    }
}

/// The content of one partition's tier. The entries cover all offsets from `start` to `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// Where the partition's objects are.
    pub prefix: Prefix,
    /// The store's version of the object, or `None` if there is no object yet.
    pub version: Option<String>,
    /// The number of commits so far.
    pub sequence: i64,
    /// The generation of the writer's cluster, which every restore increases.
    pub generation: i32,
    /// The writer's leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// A random number of the writer, because a single node keeps its epoch across restarts.
    pub writer: u64,
    /// The log start offset.
    pub start: Offset,
    /// The first offset that is not uploaded.
    pub end: Offset,
    /// The leader epochs of the records.
    pub epochs: LeaderEpochs,
    /// The older entries.
    pub pages: Vec<Page>,
    /// The entries after those of the pages.
    pub recent: Vec<Entry>,
}

impl Manifest {
    /// The `writer` of a manifest that a repair has built from the objects.
    pub(crate) const UNKNOWN_WRITER: u64 = 0;

    /// Returns the state of a partition that has no manifest yet.
    pub(crate) fn absent(prefix: Prefix) -> Self {
        Self {
            prefix,
            version: None,
            sequence: 0,
            generation: 0,
            leader_epoch: LeaderEpoch::NONE,
            writer: 0,
            start: Offset(0),
            end: Offset(0),
            epochs: LeaderEpochs::new(),
            pages: Vec::new(),
            recent: Vec::new(),
        }
    }

    /// Returns the entries that are not deleted, in order.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries_from(self.start)
    }

    /// Returns the entry that contains `offset`, and all later ones.
    pub(crate) fn entries_from(&self, offset: Offset) -> impl DoubleEndedIterator<Item = &Entry> {
        let offset = offset.max(self.start);
        let pages = &self.pages[self.pages.partition_point(|page| !page.ends_after(offset))..];
        let runs = pages.iter().map(|page| &*page.entries).chain([&*self.recent]);
        runs.flat_map(move |run| &run[run.partition_point(|entry| entry.end <= offset)..])
    }

    /// Returns the provisional entries, which are the last ones.
    pub fn provisional(&self) -> &[Entry] {
        &self.recent[self.recent.partition_point(|entry| !entry.is_provisional)..]
    }

    /// Returns the offset at which the provisional entries begin, or else the end.
    pub(crate) fn sealed_end(&self) -> Offset {
        self.provisional().first().map_or(self.end, |entry| entry.id.base.max(self.start))
    }

    /// Returns the manifest without its provisional entries.
    pub(crate) fn sealed(&self) -> Self {
        let mut sealed = self.clone();
        if sealed.truncate(self.sealed_end()).is_some() {
            sealed.epochs.truncate_from_end(sealed.end);
        }
        sealed
    }

    /// Returns the number and the total size of the entries, without visiting each.
    pub fn size(&self) -> (usize, u64) {
        // Pages are immutable, so the first one may still list entries below the log start.
        let first = self.pages.first().map_or(&[][..], |page| &page.entries);
        let deleted = &first[..first.partition_point(|entry| entry.end <= self.start)];
        let count: usize = self.pages.iter().map(|page| page.entries.len()).sum();
        let bytes: u64 = self.pages.iter().map(|page| page.bytes).sum();
        (
            count + self.recent.len() - deleted.len(),
            bytes + bytes_of(&self.recent) - bytes_of(deleted),
        )
    }

    /// Returns the heap memory of the entries and the pages, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let paged: usize = self.pages.iter().map(|page| size_of_val(&*page.entries)).sum();
        paged
            + self.pages.capacity() * size_of::<Page>()
            + self.recent.capacity() * size_of::<Entry>()
    }

    /// Returns whether an entry or a page has this id.
    pub fn names(&self, id: ObjectId) -> bool {
        // The first entry may start below the log start.
        self.entries_from(id.base).next().is_some_and(|entry| entry.id == id)
            || self.pages.binary_search_by_key(&id, |page| page.id).is_ok()
    }

    /// Returns whether neither this manifest nor any later one names the object with this key.
    ///
    /// Only the commit with the object's sequence number can add it. This holds even for an
    /// outdated manifest, so no clock and no lease is needed to delete safely.
    pub fn is_garbage(&self, key: &str) -> bool {
        ObjectId::of_key(key).is_some_and(|id| id.sequence <= self.sequence && !self.names(id))
    }

    /// Returns the keys of the objects that this manifest names and its successor does not.
    pub(crate) fn dropped_by(&self, next: &Self) -> Vec<String> {
        // A commit removes entries only at either end.
        let is_dropped = |entry: &&Entry| !next.names(entry.id);
        let mut entries = self.entries();
        let mut dropped: Vec<&Entry> = entries.by_ref().take_while(is_dropped).collect();
        dropped.extend(entries.rev().take_while(is_dropped));

        let pages = self.pages.iter().filter(|page| !next.names(page.id));
        let pages = pages.map(|page| self.prefix.object(page.id, PAGE));
        dropped.iter().flat_map(|entry| entry.keys(self.prefix)).chain(pages).collect()
    }

    /// Returns the offset up to which a log with these epochs and this end has the tier's history.
    /// The rule is that by which a follower finds where it diverges. Source: KIP-101, KIP-279.
    pub(crate) fn common_end(&self, local: &LeaderEpochs, log_end: Offset) -> Offset {
        let mut end = self.end;
        let epochs = if local.latest().is_some() { self.epochs.entries() } else { &[] };
        // Search for the tier's latest epoch that the log has too.
        for entry in epochs.iter().rev() {
            match local.end_offset_for(entry.epoch, log_end) {
                Some(local_end) if local_end.epoch == entry.epoch => {
                    end = end.min(local_end.end_offset);
                    break;
                }
                _ => end = entry.start_offset,
            }
        }

        // The records of a later leader cannot be in this manifest.
        let later = local.entries().iter().find(|entry| entry.epoch > self.leader_epoch);
        end.min(later.map_or(log_end, |entry| entry.start_offset.min(log_end)))
    }

    /// Returns the end of the first entries that are older than `retention_ms` or fit into
    /// `excess_bytes`.
    pub(crate) fn expired_end(
        &self,
        now: WallMs,
        retention_ms: Option<u64>,
        mut excess_bytes: u64,
    ) -> Offset {
        let expired = self.entries().take_while(|entry| {
            let times =
                SegmentTimes { max_timestamp: entry.max_timestamp, written_ms: entry.uploaded_ms };
            let is_excess = excess_bytes >= u64::from(entry.bytes).max(1);
            excess_bytes = excess_bytes.saturating_sub(entry.bytes.into());
            is_excess || retention_ms.is_some_and(|ms| times.is_expired(now, ms))
        });
        expired.last().map_or(self.start, |entry| entry.end)
    }

    /// Advances the log start, and the end too if it lies before that.
    pub(crate) fn trim(&mut self, start: Offset) {
        self.start = self.start.max(start);
        self.end = self.end.max(start);
        self.pages.retain(|page| page.ends_after(start));
        self.recent.retain(|entry| entry.end > start);
    }

    /// Removes all entries, and starts again at `start`.
    pub(crate) fn reset(&mut self, start: Offset) {
        self.start = start;
        self.end = start;
        self.pages = Vec::new();
        self.recent = Vec::new();
    }

    /// Removes the entries that end after `offset`, and returns the first of them.
    pub(crate) fn truncate(&mut self, offset: Offset) -> Option<Entry> {
        let first = *self.entries_from(offset).next()?;
        // Pages are immutable, so the entries of the page that contains `offset` become the recent
        // ones.
        while let Some(page) = self.pages.pop_if(|page| page.ends_after(offset)) {
            self.recent = page.entries.to_vec();
        }
        self.recent.retain(|entry| self.start < entry.end && entry.end <= offset);
        self.end = first.id.base.max(self.start);
        Some(first)
    }

    /// Returns the lowest version that describes the entries. Earlier releases can therefore read
    /// the manifest again once the last compressed entry has expired.
    fn format_version(&self) -> u32 {
        let paged = self.pages.iter().rev().find_map(|page| page.compressed_end);
        let end = compressed_end(&self.recent).or(paged);
        if end > Some(self.start) { COMPRESSED_VERSION } else { VERSION }
    }

    /// Encodes the manifest. Provisional entries come last, so that an older reader ignores them.
    pub(crate) fn encode(&self) -> Bytes {
        let sealed = self.sealed();
        encode_as(self.format_version(), &self.prefix.manifest(), |writer| {
            writer.i64(self.sequence);
            writer.i32(self.generation);
            writer.i32(self.leader_epoch.0);
            writer.i64(self.writer.cast_signed());
            writer.i64(self.start.0);
            writer.i64(sealed.end.0);
            write_epochs(writer, &sealed.epochs);
            write_array(writer, &self.pages, |page, writer| page.id.write(writer));
            write_array(writer, &sealed.recent, Entry::write);

            if !self.provisional().is_empty() {
                writer.i64(self.end.0);
                write_epochs(writer, &self.epochs);
                write_array(writer, self.provisional(), Entry::write);
            }
        })
    }

    /// Returns whether the offsets are in order, which every search in the manifest relies on.
    pub(crate) fn is_ordered(&self) -> bool {
        let entries = self.pages.iter().flat_map(|page| &*page.entries).chain(&self.recent);
        let bounds = entries.flat_map(|entry| [entry.id.base, entry.end]).chain([self.end]);

        self.start <= self.end
            && bounds.is_sorted()
            && self.pages.iter().all(|page| !page.entries.is_empty())
            && self.epochs.entries().iter().all(|epoch| epoch.start_offset <= self.end)
    }

    /// Returns whether the entries, which must be in order, cover every offset.
    pub(crate) fn is_contiguous(&self) -> bool {
        let follow = |end, entry: &Entry| (entry.id.base <= end).then_some(entry.end);
        self.entries().try_fold(self.start, follow) == Some(self.end)
    }

    /// Decodes a manifest. Its pages are empty until the caller has read them.
    pub(crate) fn decode(prefix: Prefix, bytes: &[u8], version: String) -> Result<Self> {
        decode_up_to(COMPRESSED_VERSION, &prefix.manifest(), bytes, |_, reader| {
            let mut manifest = Self {
                prefix,
                version: Some(version),
                sequence: read_counter(reader)?,
                generation: reader.i32()?,
                leader_epoch: LeaderEpoch(reader.i32()?),
                writer: reader.i64()?.cast_unsigned(),
                start: read_offset(reader)?,
                end: read_offset(reader)?,
                epochs: read_epochs(reader)?,
                pages: read_array(reader, |reader| {
                    Ok(Page::new(ObjectId::read(reader)?, Vec::new()))
                })?,
                recent: read_array(reader, Entry::read)?,
            };

            // An optional last section has the provisional entries.
            if reader.remaining() > 0 {
                manifest.end = read_offset(reader)?;
                manifest.epochs = read_epochs(reader)?;
                let entries = read_array(reader, Entry::read)?.into_iter();
                manifest
                    .recent
                    .extend(entries.map(|entry| Entry { is_provisional: true, ..entry }));
            }
            Ok(manifest)
        })
    }
}

fn write_epochs(writer: &mut Writer, epochs: &LeaderEpochs) {
    write_array(writer, epochs.entries(), |entry, writer| {
        writer.i32(entry.epoch.0);
        writer.i64(entry.start_offset.0);
    });
}

fn read_epochs(reader: &mut Reader<'_>) -> Parsed<LeaderEpochs> {
    let mut epochs = LeaderEpochs::new();
    for (epoch, start) in read_array(reader, |reader| Ok((reader.i32()?, reader.i64()?)))? {
        if epoch < 0 || start < 0 {
            return Err(WireError::Invalid("a leader epoch is negative"));
        }
        epochs.assign(EpochEntry { epoch: LeaderEpoch(epoch), start_offset: Offset(start) });
    }
    Ok(epochs)
}

/// Returns the end of the last compressed entry.
fn compressed_end(entries: &[Entry]) -> Option<Offset> {
    entries.iter().rfind(|entry| entry.is_compressed()).map(|entry| entry.end)
}

fn bytes_of(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| u64::from(entry.bytes)).sum()
}
