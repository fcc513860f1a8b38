//! Segment compression: which seeds use it, and how the checkers read its files.

mod monitor;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use millrace_blocks::table::Table;
use millrace_blocks::{CompressedName, block};
use millrace_engine::Offset;
use millrace_engine::segment::{LOG_SUFFIX, parse_file_name};
use millrace_world::Disk;

pub use monitor::{Counts, Monitor};

/// The setting of topics and brokers that switches compression on.
pub const CODEC: &str = "millrace.segment.compression";
/// The setting for the age at which a segment is compressed.
pub const LAG_MS: &str = "millrace.segment.compression.lag.ms";

/// Returns whether a seed compresses segments, as about a third do.
///
/// Like [`crate::plan::many_shards`], this takes no random number and avoids the seeds that tests name.
pub const fn is_enabled(seed: u64) -> bool {
    matches!(seed % 41, 7 | 10..=13 | 17 | 23 | 24 | 29 | 32 | 33 | 35 | 38 | 39)
}

/// Returns the seeds that compress segments, in order.
pub fn seeds() -> impl Iterator<Item = u64> {
    (0..u64::MAX).filter(|seed| is_enabled(*seed))
}

/// Returns the file of each segment of a partition. Of two forms, it returns the `.log` file.
pub fn segment_files(disk: &Disk, dir: &Path) -> BTreeMap<Offset, PathBuf> {
    let mut files = BTreeMap::new();
    for entry in disk.list(dir).unwrap_or_default() {
        if let Some(name) = CompressedName::parse(&entry.name) {
            files.entry(name.base).or_insert_with(|| dir.join(&entry.name));
        } else if let Some((base, LOG_SUFFIX)) = parse_file_name(&entry.name) {
            files.insert(base, dir.join(&entry.name));
        }
    }
    files
}

/// Returns the batches in a segment's file of either form, up to the first corrupt block.
pub fn original_bytes<'a>(disk: &'a Disk, path: &Path) -> Cow<'a, [u8]> {
    decode(path, disk.content(path).unwrap_or_default())
}

/// Returns the batches in all segments of a partition.
pub fn log_bytes(disk: &Disk, dir: &Path) -> Vec<u8> {
    let files = segment_files(disk, dir);
    files.values().map(|path| original_bytes(disk, path)).collect::<Vec<_>>().concat()
}

/// Parses the name of a file, if it is that of a compressed segment.
pub fn compressed_name(path: &Path) -> Option<CompressedName> {
    CompressedName::parse(path.file_name()?.to_str()?)
}

fn decode<'a>(path: &Path, content: &'a [u8]) -> Cow<'a, [u8]> {
    let Some(name) = compressed_name(path) else { return content.into() };

    let table = Table::parse(content, name.original_bytes).unwrap_or_default();
    let blocks = table.entries().iter().map_while(|entry| {
        let stored = content.get(usize::try_from(entry.stored_position).ok()?..)?;
        block::decode(entry.header, stored).ok()
    });
    blocks.collect::<Vec<_>>().concat().into()
}
