//! Checks and counts a machine's operations on compressed segments, and corrupts some of their writes.
//!
//! - One of a segment's two files is removed only if the other has a durable name and durable,
//!   equal batches.
//! - A segment is compressed only in a log directory that other programs refuse.

use std::collections::BTreeSet;
use std::ops::AddAssign;
use std::path::{Path, PathBuf};

use millrace_engine::partition_metadata::{COMPRESSED_VERSION, META_PROPERTIES_FILE};
use millrace_engine::segment::{LOG_SUFFIX, log_name, parse_file_name};
use millrace_io::{Op, OpenMode, ShardId};
use millrace_shard::TokenOwner;
use millrace_world::{Disk, World};

use super::{compressed_name, decode, original_bytes};
use crate::plan::Plant;

const COMPRESSING_SUFFIX: &str = ".zstd.cleaned.tmp";
const RESTORING_SUFFIX: &str = ".restored.cleaned.tmp";
/// One in this many writes of compressed bytes reaches the disk with a flipped bit.
const CORRUPTED_EVERY: u64 = 23;

/// How often a run has done each thing with a compressed segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Segments that were compressed.
    pub compressed: u64,
    /// Compressed files that were opened to read their batches.
    pub read: u64,
    /// Compressed files that were copied to another log directory.
    pub moved: u64,
    /// Segments that were restored in part.
    pub truncated: u64,
    /// Segments that were restored whole, for a repair or an append.
    pub restored: u64,
    /// Writes that were corrupted, which only reading back can detect.
    pub corrupted: u64,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.compressed += other.compressed;
        self.read += other.read;
        self.moved += other.moved;
        self.truncated += other.truncated;
        self.restored += other.restored;
        self.corrupted += other.corrupted;
    }
}

/// The observations of one machine, over all its processes.
#[derive(Debug, Default)]
pub struct Monitor {
    /// What has happened so far.
    pub counts: Counts,
    /// Whether the creation of a restored file has been submitted.
    pub has_begun_restore: bool,
    /// The owner of the tokens that write compressed files, once it has opened one.
    writer: Option<u32>,
    writes: u64,
    /// The new files of segments whose directory has not been synced since their rename.
    unsynced_names: BTreeSet<PathBuf>,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "no other operation changes a segment's form")]
impl Monitor {
    /// Examines the operations that a shard is about to submit.
    pub fn observe<M>(&mut self, disk: &Disk, ops: &mut [Op<M>]) -> Result<(), String> {
        for op in ops {
            match op {
                Op::Open { token, path, mode } => self.on_open(token.owner, path, *mode),
                Op::Write { token, chunks, .. } | Op::WriteBackground { token, chunks, .. }
                    if Some(token.owner) == self.writer =>
                {
                    self.writes += 1;
                    if self.writes.is_multiple_of(CORRUPTED_EVERY) {
                        let mut bytes = chunks[0].to_vec();
                        bytes[chunks[0].len() / 2] ^= 1;
                        chunks[0] = bytes.into();
                        self.counts.corrupted += 1;
                    }
                }
                Op::Rename { from, to, .. } => self.on_rename(disk, from, to)?,
                Op::SyncDir { path, .. } => {
                    self.unsynced_names.retain(|file| file.parent() != Some(path));
                }
                // The copy of a move is incomplete until its last pass.
                Op::Remove { token, path }
                    if self.writer.is_some() && token.owner != TokenOwner::Move.id() =>
                {
                    self.check_removal(disk, path)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn on_open(&mut self, owner: u32, path: &Path, mode: OpenMode) {
        if has_suffix(path, COMPRESSING_SUFFIX) {
            self.writer = Some(owner);
        } else if has_suffix(path, RESTORING_SUFFIX) {
            self.has_begun_restore = true;
        } else if compressed_name(path).is_some() {
            if owner != TokenOwner::Move.id() {
                self.counts.read += 1;
            } else if mode == OpenMode::Create {
                self.counts.moved += 1;
            }
        }
    }

    fn on_rename(&mut self, disk: &Disk, from: &Path, to: &Path) -> Result<(), String> {
        if has_suffix(from, COMPRESSING_SUFFIX) {
            self.counts.compressed += 1;
            self.unsynced_names.insert(to.to_owned());

            let log_dir = to.ancestors().nth(2).expect("a segment is in a log directory");
            let properties = disk.content(log_dir.join(META_PROPERTIES_FILE)).unwrap_or_default();
            if !String::from_utf8_lossy(properties).contains(COMPRESSED_VERSION) {
                return Err(format!("{} is in a log directory without the mark", to.display()));
            }
        } else if has_suffix(from, RESTORING_SUFFIX) {
            self.unsynced_names.insert(to.to_owned());

            let name = other_form(disk, to).and_then(|path| compressed_name(&path));
            if disk.content(from).map(<[u8]>::len) < name.map(|name| name.original_bytes as usize) {
                self.counts.truncated += 1;
            } else {
                self.counts.restored += 1;
            }
        }
        Ok(())
    }

    fn check_removal(&self, disk: &Disk, path: &Path) -> Result<(), String> {
        let Some(other) = other_form(disk, path) else { return Ok(()) };
        let Some(content) = disk.content(&other) else { return Ok(()) };

        let kept = decode(&other, content);
        let removed = original_bytes(disk, path);
        let is_truncation = compressed_name(path).is_some() && removed.starts_with(&kept);
        let problem = if self.unsynced_names.contains(&other) {
            "has no durable name"
        } else if disk.durable_content(&other) != Some(content) {
            "is not synced"
        } else if !kept.starts_with(&removed) && !is_truncation {
            "has other batches"
        } else {
            return Ok(());
        };
        Err(format!("{} is removed, but its replacement {problem}", path.display()))
    }

    /// Applies a planted bug in the replacement of a segment.
    pub fn plant<M>(
        &self,
        plant: Plant,
        world: &mut World<M>,
        shard: ShardId,
        ops: &mut Vec<Op<M>>,
    ) {
        if plant == Plant::UnsyncedBlocks {
            let is_hit = |op: &mut Op<M>| matches!(op, Op::Sync { token, .. } if Some(token.owner) == self.writer);
            ops.extract_if(.., is_hit).for_each(|op| world.submit_lying(shard, op));
        }

        for op in ops {
            match (plant, op) {
                (Plant::UnsyncedReplacement, Op::SyncDir { path, .. })
                    if self.unsynced_names.iter().any(|file| file.parent() == Some(path)) =>
                {
                    path.set_file_name("lost+found");
                }
                (Plant::UnverifiedBlocks, Op::Rename { from, .. })
                    if has_suffix(from, COMPRESSING_SUFFIX) =>
                {
                    let length = world.disk().content(&*from).map_or(0, <[u8]>::len);
                    world.disk_mut().flip_bit(from, length / 2);
                }
                _ => {}
            }
        }
    }
}

fn has_suffix(path: &Path, suffix: &str) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(suffix.as_bytes())
}

/// Returns the `.log` path of a compressed file, or the existing compressed file of a `.log` path.
fn other_form(disk: &Disk, path: &Path) -> Option<PathBuf> {
    if let Some(name) = compressed_name(path) {
        return Some(path.with_file_name(log_name(name.base)));
    }

    let (base, LOG_SUFFIX) = parse_file_name(path.file_name()?.to_str()?)? else { return None };
    let mut files =
        disk.list(path.parent()?)?.into_iter().map(|entry| path.with_file_name(entry.name));
    files.find(|file| compressed_name(file).is_some_and(|name| name.base == base))
}
