//! Checks that each file system has room for the original segments.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use indicatif::HumanBytes;
use millrace_cli_base::error::CliError;
use millrace_cli_base::files::failed;
use millrace_cli_base::segments::Listing;
use millrace_uring::sys::fs_info_at;

/// The assumed unit of allocation.
const PAGE_BYTES: u64 = 4096;
/// The room for the file system's own records and for `meta.properties`.
const SPARE_BYTES: u64 = 1 << 20;

/// The additional bytes on one file system.
struct Demand<'a> {
    directory: &'a Path,
    growth: u64,
    /// The largest growth at any time. A segment briefly has both files.
    peak: u64,
}

/// Fails unless the segments can be replaced in the order of `partitions`.
pub(super) fn check(partitions: &[&Listing]) -> Result<(), CliError> {
    let mut by_device = BTreeMap::new();
    for partition in partitions {
        for (name, stored_bytes) in &partition.hidden.compressed {
            let path = partition.path_of(name.base);
            let file = path.metadata().map_err(|error| failed(&path, &error))?;
            let unused = Demand { directory: &partition.directory, growth: 0, peak: 0 };
            let demand = by_device.entry(file.dev()).or_insert(unused);

            demand.growth += u64::from(name.original_bytes).next_multiple_of(PAGE_BYTES);
            demand.peak = demand.peak.max(demand.growth);
            // A backup's hard link keeps the compressed file on the disk.
            if file.nlink() == 1 {
                demand.growth = demand.growth.saturating_sub(*stored_bytes);
            }
        }
    }

    for Demand { directory, peak, .. } in by_device.into_values() {
        let disk = fs_info_at(directory).map_err(|error| failed(directory, &error))?;
        let needed = peak + SPARE_BYTES;

        // Some file systems report no size.
        if disk.bytes_total > 0 && disk.bytes_free < needed {
            return Err(CliError::refused(format!(
                "the disk of {} needs {} free, but has {}; no segment was changed",
                directory.display(),
                HumanBytes(needed),
                HumanBytes(disk.bytes_free)
            ))
            .hint("enlarge the disk, or start the node and trim topics or move partitions away"));
        }
    }
    Ok(())
}
