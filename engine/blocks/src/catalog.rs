//! Which segments of a shard's partitions are compressed, and what they occupy.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};

use millrace_engine::Offset;
use millrace_engine::segment::{LOG_SUFFIX, parse_file_name};

use crate::CompressedName;

/// The size of compressed segments before and after their compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// The length of the original files.
    pub original: u64,
    /// The length of the compressed files.
    pub stored: u64,
}

impl Sizes {
    /// Returns the disk space that compression saves.
    pub const fn saved(self) -> u64 {
        self.original.saturating_sub(self.stored)
    }
}

#[derive(Clone, Copy, Debug)]
struct Segment {
    original_bytes: u32,
    stored_bytes: u32,
    modified_ms: i64,
}

#[derive(Debug, Default)]
struct Directory {
    segments: BTreeMap<Offset, Segment>,
    total: Sizes,
}

/// The compressed segments of each partition directory that has any.
#[derive(Debug, Default)]
pub struct Catalog(BTreeMap<PathBuf, Directory>);

/// Returns the directory and the base offset, if the path is that of a segment's `.log` file.
pub(crate) fn parse_path(path: &Path) -> Option<(&Path, Offset)> {
    let (base, LOG_SUFFIX) = parse_file_name(path.file_name()?.to_str()?)? else { return None };
    Some((path.parent()?, base))
}

impl Catalog {
    /// Returns the total sizes of a partition's compressed segments.
    pub fn sizes(&self, dir: &Path) -> Sizes {
        self.0.get(dir).map_or_else(Sizes::default, |directory| directory.total)
    }

    /// Returns the sizes of each compressed segment whose base offset is in `bases`, in order.
    pub fn segments(
        &self,
        dir: &Path,
        bases: impl RangeBounds<Offset>,
    ) -> impl Iterator<Item = Sizes> {
        let segments = self.0.get(dir).map(|directory| directory.segments.range(bases));
        segments.into_iter().flatten().map(|(_, segment)| Sizes {
            original: segment.original_bytes.into(),
            stored: segment.stored_bytes.into(),
        })
    }

    /// Returns the base offset of a partition's newest compressed segment.
    pub fn last_base(&self, dir: &Path) -> Option<Offset> {
        self.0.get(dir)?.segments.keys().next_back().copied()
    }

    /// Returns whether a segment is compressed.
    pub fn contains(&self, dir: &Path, base: Offset) -> bool {
        self.segments(dir, base..=base).next().is_some()
    }

    /// Returns the name of the file that stands for the `.log` file at `path`, if any does.
    pub(crate) fn find(&self, path: &Path) -> Option<CompressedName> {
        let (dir, base) = parse_path(path)?;
        let segment = self.0.get(dir)?.segments.get(&base)?;
        Some(CompressedName::new(base, segment.original_bytes, segment.modified_ms))
    }

    pub(crate) fn insert(&mut self, dir: &Path, name: CompressedName, stored_bytes: u64) {
        let CompressedName { base, original_bytes, modified_ms } = name;
        let stored_bytes = u32::try_from(stored_bytes).unwrap_or(u32::MAX);

        let directory = self.0.entry(dir.to_owned()).or_default();
        let replaced =
            directory.segments.insert(base, Segment { original_bytes, stored_bytes, modified_ms });
        debug_assert!(replaced.is_none(), "segment {base} is compressed twice");
        directory.total.original += u64::from(original_bytes);
        directory.total.stored += u64::from(stored_bytes);
    }

    /// Forgets the segment whose `.log` file had this path.
    pub(crate) fn remove(&mut self, path: &Path) {
        if let Some((dir, base)) = parse_path(path)
            && let Some(directory) = self.0.get_mut(dir)
            && let Some(segment) = directory.segments.remove(&base)
        {
            directory.total.original -= u64::from(segment.original_bytes);
            directory.total.stored -= u64::from(segment.stored_bytes);
        }
    }

    pub(crate) fn remove_directory(&mut self, dir: &Path) {
        self.0.remove(dir);
    }

    pub(crate) fn rename_directory(&mut self, from: &Path, to: &Path) {
        self.0.remove(to);
        if let Some(directory) = self.0.remove(from) {
            self.0.insert(to.to_owned(), directory);
        }
    }
}
