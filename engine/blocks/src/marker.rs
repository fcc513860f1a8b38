//! Marks a log directory, so that programs that do not know compressed segments refuse it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use millrace_engine::TextError;
use millrace_engine::partition_metadata::{
    COMPRESSED_VERSION, META_PROPERTIES_FILE, read_meta_properties, write_meta_properties,
};
use millrace_io::IoError;
use millrace_io::task::Io;

const PROPERTIES_BYTES_MAX: u32 = 1 << 20;
/// In the metadata directory, a comment with this start names each other marked directory.
const DIRECTORY_COMMENT: &str = "# Compressed segments are also in ";

/// Why a log directory cannot be marked.
#[derive(Debug, thiserror::Error)]
pub enum MarkError {
    /// The file cannot be read or replaced.
    #[error("{META_PROPERTIES_FILE}: {0}")]
    Io(#[from] IoError),
    /// The file has become invalid since startup.
    #[error("{META_PROPERTIES_FILE}: {0}")]
    Invalid(#[from] TextError),
}

/// Marks a log directory, and before it the node's metadata directory. Returns whether the log
/// directory was unmarked.
///
/// Only a marked metadata directory stops Kafka. It takes any other for a failed disk, and may
/// create empty logs for its partitions elsewhere.
pub async fn mark(
    io: &Io,
    log_dir: PathBuf,
    metadata_dir: Option<PathBuf>,
) -> Result<bool, MarkError> {
    if let Some(metadata_dir) = metadata_dir
        && metadata_dir != log_dir
    {
        set_version(io, metadata_dir, Some(&log_dir)).await?;
    }
    set_version(io, log_dir, None).await
}

/// Returns the directories that must be decompressed before this `meta.properties` loses its mark.
pub fn dependent_dirs(properties: &[u8]) -> BTreeSet<PathBuf> {
    let text = String::from_utf8_lossy(properties);
    text.lines()
        .filter_map(|line| line.strip_prefix(DIRECTORY_COMMENT))
        .map(PathBuf::from)
        .collect()
}

/// Durably sets the version in `meta.properties`. Returns whether the file has changed.
async fn set_version(
    io: &Io,
    log_dir: PathBuf,
    dependent: Option<&Path>,
) -> Result<bool, MarkError> {
    let path = log_dir.join(META_PROPERTIES_FILE);
    let content = io.read_whole(path.clone(), PROPERTIES_BYTES_MAX).await?;
    let unmarked = write_meta_properties(&read_meta_properties(&content)?);
    let mut marked = unmarked.replacen("version=1", &format!("version={COMPRESSED_VERSION}"), 1);

    let mut dirs = dependent_dirs(&content);
    dirs.extend(dependent.map(Path::to_owned));
    for dir in dirs.iter().filter_map(|dir| dir.to_str()).filter(|dir| !dir.contains(['\n', '\r']))
    {
        marked.extend([DIRECTORY_COMMENT, dir, "\n"]);
    }

    if content == marked {
        // The previous process may have been killed right after its rename.
        io.sync_dir(log_dir).await?;
        return Ok(false);
    }
    io.write_whole(path, marked.into()).await?;
    Ok(true)
}
