//! Replaces files in the broker's order: the new one is durable before the old one is removed.

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use millrace_blocks::compress::INCOMPRESSIBLE_FILE;
use millrace_blocks::listing::DUPLICATE_SUFFIX;
use millrace_blocks::{COMPRESSING_SUFFIX, CompressedName, RESTORING_SUFFIX};
use millrace_cli_base::output;
use millrace_cli_base::segments::{CompressedFile, CorruptBlocks, Listing, SegmentFile};
use millrace_engine::partition_metadata::META_PROPERTIES_FILE;
use millrace_engine::segment::{
    OFFSET_INDEX_SUFFIX, SKIP_SUFFIX, TIME_INDEX_SUFFIX, file_name, log_name,
};
use tempfile::NamedTempFile;

/// Removes the files of compression that hold no segment.
pub(super) fn remove_leftovers(partition: &Listing) -> io::Result<()> {
    // A killed process may have renamed or removed a file without syncing its directory.
    let directory = &partition.directory;
    sync(directory)?;

    let names = partition.entries.iter().map(|entry| &entry.name);
    let unused =
        names.filter(|name| name.ends_with(COMPRESSING_SUFFIX) || *name == INCOMPRESSIBLE_FILE);
    for name in unused.chain(&partition.hidden.obsolete) {
        let compared = partition.hidden.compared_for(name);
        if compared.is_none_or(|name| agrees_with_log_file(directory, name).unwrap_or(false)) {
            fs::remove_file(directory.join(name))?;
        } else {
            let duplicate = directory.join(format!("{name}{DUPLICATE_SUFFIX}"));
            fs::rename(directory.join(name), &duplicate)?;
            output::warn(&format!(
                "{} differs from the other file of its segment, which is used instead",
                duplicate.display()
            ));
        }
        sync(directory)?;
    }
    Ok(())
}

/// Returns whether the two files of a segment have the same bytes, as far as both reach.
fn agrees_with_log_file(directory: &Path, name: CompressedName) -> io::Result<bool> {
    let original = BufReader::new(File::open(directory.join(log_name(name.base)))?);
    let (decoded, _) = SegmentFile::open(&directory.join(name.to_string()))?;

    for (expected, found) in original.bytes().zip(BufReader::new(decoded).bytes()) {
        if expected? != found? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Replaces a compressed segment by its `.log` file, and returns its corrupt blocks. If it has
/// any, it is replaced only with `skips_corrupt`.
pub(super) fn segment(
    directory: &Path,
    name: CompressedName,
    skips_corrupt: bool,
) -> io::Result<Vec<CorruptBlocks>> {
    let source = directory.join(name.to_string());
    let mut target = create_like(&source, directory, &file_name(name.base, RESTORING_SUFFIX))?;
    let corrupt = CompressedFile::open(&source, name)?.copy_to(&mut target)?;

    if !corrupt.is_empty() {
        if !skips_corrupt {
            return Ok(corrupt);
        }

        // Kafka would truncate the log at any filler, so the later batches have moved up. Every
        // broker rebuilds missing indexes.
        for suffix in [OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX] {
            remove_if_present(&directory.join(file_name(name.base, suffix)))?;
        }
        create_like(&source, directory, &file_name(name.base, SKIP_SUFFIX))?.keep()?;
        sync(directory)?;
    }

    let modified = Duration::from_millis(name.modified_ms.max(0).unsigned_abs());
    target.as_file().set_modified(UNIX_EPOCH + modified)?;
    persist(target, directory, &log_name(name.base))?;

    if corrupt.is_empty() {
        fs::remove_file(source)?;
    } else {
        fs::rename(source, directory.join(format!("{name}.corrupt")))?;
    }
    sync(directory)?;
    Ok(corrupt)
}

/// Replaces `meta.properties`.
pub(super) fn properties(log_dir: &Path, content: &str) -> io::Result<()> {
    let old = log_dir.join(META_PROPERTIES_FILE);
    let mut new = create_like(&old, log_dir, &format!("{META_PROPERTIES_FILE}.tmp"))?;

    new.write_all(content.as_bytes())?;
    persist(new, log_dir, META_PROPERTIES_FILE)
}

/// Creates a file with the owner and the mode of `model`. It is removed when it is dropped.
fn create_like(model: &Path, directory: &Path, name: &str) -> io::Result<NamedTempFile> {
    remove_if_present(&directory.join(name))?;
    let file = tempfile::Builder::new().prefix(name).rand_bytes(0).tempfile_in(directory)?;

    let model = model.metadata()?;
    let is_owner = file.as_file().metadata()?.uid() == model.uid();
    // The owner may not be a member of the file's group, and can use the file without it.
    if let Err(error) = fchown(&file, Some(model.uid()), Some(model.gid()))
        && !is_owner
    {
        let message = format!("cannot keep the owner, so run as that user or as root: {error}");
        return Err(io::Error::new(error.kind(), message));
    }

    file.as_file().set_permissions(model.permissions())?;
    Ok(file)
}

fn persist(file: NamedTempFile, directory: &Path, name: &str) -> io::Result<()> {
    file.as_file().sync_all()?;
    file.persist(directory.join(name))?;
    sync(directory)
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
