//! Removes the files that an earlier process had no more use for.

use millrace_io::{DirEntry, Now, Op};

use crate::inventory::{DELETED_LOG_SUFFIX, Inventory};
use crate::log::Log;
use crate::segment::{CLEANED_SUFFIX, DELETED_SUFFIX, parse_file_name};

/// The suffix of the temporary file that is used to replace a file atomically.
const TEMPORARY_SUFFIX: &str = ".tmp";

/// Removes the files left by an interrupted deletion or compaction, or by a shutdown before a
/// delayed deletion. Returns their number.
pub(super) fn remove_leftovers<M>(
    log: &mut Log,
    now: Now,
    inventory: &Inventory,
    entries: &[DirEntry],
    ops: &mut Vec<Op<M>>,
) -> u32 {
    let mut count = 0;
    for entry in entries.iter().filter(|entry| !entry.is_dir) {
        let Some((base, suffix)) = parse_file_name(&entry.name) else { continue };
        // Incomplete compaction output never replaced a segment, so it is safe to remove.
        let is_temporary = suffix.strip_suffix(TEMPORARY_SUFFIX).is_some_and(is_cleaned);
        if !(suffix.ends_with(DELETED_SUFFIX) || is_cleaned(suffix) || is_temporary) {
            continue;
        }

        count += 1;
        let path = log.spec.dir.join(&entry.name);
        let is_listed = !inventory.is_exact && inventory.segment(base).is_some();
        if suffix == DELETED_LOG_SUFFIX && is_listed {
            // After another crash, the same checkpoint would make the segment look lost.
            log.deletions.keep_name(now.mono, path);
        } else {
            log.remove_quietly(path, ops);
        }
    }
    count
}

fn is_cleaned(suffix: &str) -> bool {
    suffix.ends_with(CLEANED_SUFFIX)
}
