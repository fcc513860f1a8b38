//! Removes the files that an earlier process had no more use for.

use millrace_io::{DirEntry, Op};

use crate::log::Log;
use crate::segment::{CLEANED_SUFFIX, DELETED_SUFFIX, parse_file_name};

/// The suffix of the temporary file that is used to replace a file atomically.
const TEMPORARY_SUFFIX: &str = ".tmp";

/// Removes the files left by an interrupted deletion or compaction, or by a shutdown before a
/// delayed deletion. Returns their number.
pub(super) fn remove_leftovers<M>(
    log: &mut Log,
    entries: &[DirEntry],
    ops: &mut Vec<Op<M>>,
) -> u32 {
    let mut count = 0;
    for entry in entries.iter().filter(|entry| !entry.is_dir) {
        let Some((_, suffix)) = parse_file_name(&entry.name) else { continue };
        // Incomplete compaction output never replaced a segment, so it is safe to remove.
        let is_temporary = suffix.strip_suffix(TEMPORARY_SUFFIX).is_some_and(is_cleaned);
        if suffix.ends_with(DELETED_SUFFIX) || is_cleaned(suffix) || is_temporary {
            count += 1;
            log.remove_quietly(log.spec.dir.join(&entry.name), ops);
        }
    }
    count
}

fn is_cleaned(suffix: &str) -> bool {
    suffix.ends_with(CLEANED_SUFFIX)
}
