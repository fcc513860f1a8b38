//! Finds the segments of a log that differ from those in its checkpoint, without visiting all.
//!
//! Appends, truncations and retention change only the list's ends and the working set. Any other
//! change of the segments' number or total length causes a full comparison. What remains, such as
//! the length of a rebuilt index, is found by comparing a few further segments each time. Recovery
//! allows for that, because any checkpoint is outdated after a crash.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::SegmentCheckpoint;
use crate::{Log, Offset};

/// The number of further segments that each update compares.
const SWEPT_SEGMENTS: usize = 64;

/// As much of a checkpointed segment as it takes to notice a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Digest {
    base_offset: i64,
    bytes: u64,
    hash: u64,
}

impl Digest {
    fn of(segment: &SegmentCheckpoint) -> Self {
        let mut hasher = DefaultHasher::new();
        segment.hash(&mut hasher);
        Self { base_offset: segment.base_offset, bytes: segment.bytes, hash: hasher.finish() }
    }
}

/// A log's segments as its checkpoint has them.
#[derive(Debug)]
pub(super) struct StoredSegments {
    segments: Vec<Digest>,
    total_bytes: u64,
    /// The base offsets of the sealed segments that were in the working set at the latest update.
    working: Vec<Offset>,
    /// The index of the next segment to sweep.
    sweep_at: usize,
}

/// The segments that are new or have changed, and the base offsets of those that are gone.
type Difference = (Vec<SegmentCheckpoint>, Vec<i64>);

impl StoredSegments {
    pub(super) fn of(log: &Log) -> Self {
        let segments: Vec<_> =
            log.segment_checkpoints().map(|segment| Digest::of(&segment)).collect();
        let total_bytes = segments.iter().map(|segment| segment.bytes).sum();
        Self { segments, total_bytes, working: sealed_working_set(log), sweep_at: 0 }
    }

    /// Adopts the log's segments, and returns what that has changed.
    pub(super) fn update(&mut self, log: &Log) -> Difference {
        if log.is_running()
            && self.segments.len() > SWEPT_SEGMENTS
            && let Some(difference) = self.update_some(log)
        {
            return difference;
        }

        let mut earlier = std::mem::replace(self, Self::of(log)).segments.into_iter().peekable();
        let (mut changed, mut removed) = Difference::default();
        for (index, segment) in self.segments.iter().enumerate() {
            let base = segment.base_offset;
            while let Some(gone) = earlier.next_if(|old| old.base_offset < base) {
                removed.push(gone.base_offset);
            }
            if earlier.next_if(|old| old.base_offset == base).as_ref() != Some(segment) {
                changed.push(log.segment_checkpoint(index));
            }
        }

        removed.extend(earlier.map(|gone| gone.base_offset));
        (changed, removed)
    }

    /// Compares the segments that may have changed. Returns `None`, and changes nothing, if they do
    /// not account for the log.
    fn update_some(&mut self, log: &Log) -> Option<Difference> {
        let list = log.segments();
        let first_base = list.base_at(0)?.0;
        let deleted_count = self.segments.partition_point(|old| old.base_offset < first_base);
        let (deleted, kept) = self.segments.split_at(deleted_count);
        let active_base = list.active().base_offset.0;
        let kept_count = kept.partition_point(|old| old.base_offset <= active_base);
        let (kept, truncated) = kept.split_at(kept_count);
        let gone = || deleted.iter().chain(truncated);
        let former_active = kept.len().checked_sub(1).filter(|index| *index < list.len())?;

        let mut indexes: Vec<_> = list.working_indexes().chain(former_active..list.len()).collect();
        indexes.extend(self.working.iter().filter_map(|base| list.position(*base)));
        indexes.extend((0..SWEPT_SEGMENTS).map(|step| (self.sweep_at + step) % list.len()));
        indexes.sort_unstable();
        indexes.dedup();

        let mut total_bytes = self.total_bytes - gone().map(|old| old.bytes).sum::<u64>();
        let mut changed = Vec::new();
        for index in indexes {
            let segment = log.segment_checkpoint(index);
            let old = kept.get(index);
            if old.is_some_and(|old| old.base_offset != segment.base_offset) {
                return None;
            }
            if old != Some(&Digest::of(&segment)) {
                total_bytes = total_bytes + segment.bytes - old.map_or(0, |old| old.bytes);
                changed.push((index, segment));
            }
        }
        if total_bytes != log.size_bytes() {
            return None;
        }

        let removed = gone().map(|old| old.base_offset).collect();
        self.segments.drain(..deleted_count);
        self.segments.truncate(kept_count);
        self.segments.reserve_exact(list.len() - self.segments.len());
        for (index, segment) in &changed {
            match self.segments.get_mut(*index) {
                Some(old) => *old = Digest::of(segment),
                None => self.segments.push(Digest::of(segment)),
            }
        }

        self.total_bytes = total_bytes;
        self.working = sealed_working_set(log);
        self.sweep_at = (self.sweep_at + SWEPT_SEGMENTS) % list.len();
        Some((changed.into_iter().map(|(_, segment)| segment).collect(), removed))
    }
}

fn sealed_working_set(log: &Log) -> Vec<Offset> {
    let bases = log.segments().working_set().map(|segment| segment.base_offset);
    bases.filter(|base| !log.segments().is_active_base(*base)).collect()
}
