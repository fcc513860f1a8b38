//! Resolves a path to partition directories and their segments.

use std::path::{Path, PathBuf};

use millrace_cli_base::error::CliError;
use millrace_cli_base::segments::{Listing, locate};
use millrace_collections::SharedSort as _;
use millrace_engine::wal::is_wal_name;

/// A partition directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// The topic, taken from the directory name.
    pub(super) topic: String,
    /// The partition index, or 0 if the directory name has none.
    pub(super) partition: i32,
    /// The files that hold the segments, in ascending order.
    pub(super) segments: Vec<PathBuf>,
}

impl Directory {
    /// Returns the directory that contains `file`, with that file as its only segment.
    pub(super) fn of(file: &Path) -> Self {
        let path = file.parent().unwrap_or(Path::new("."));
        Self::named(path, vec![file.to_path_buf()])
    }

    /// Returns a write-ahead log in the enclosing log directory, if there is one.
    pub(super) fn wal(&self) -> Option<PathBuf> {
        let log_dir = self.path.join("..").canonicalize().ok()?;
        let mut paths = entries(&log_dir).ok()?.into_iter();
        paths.find(|path| path.file_name().is_some_and(|name| is_wal_name(&name.to_string_lossy())))
    }

    fn named(path: &Path, segments: Vec<PathBuf>) -> Self {
        let name = path.file_name().map_or_else(String::new, |name| name.to_string_lossy().into());
        let split = name.rsplit_once('-');
        let parsed = split.and_then(|(topic, index)| Some((topic.to_owned(), index.parse().ok()?)));
        let (topic, partition) = parsed.unwrap_or((name, 0));
        Self { path: path.to_path_buf(), topic, partition, segments }
    }
}

/// Returns the partition directories for a segment file, a partition directory or a data directory.
pub(super) fn directories(path: &Path) -> Result<Vec<Directory>, CliError> {
    if let Some(file) = locate(path) {
        return Ok(vec![Directory::of(&file)]);
    }

    let segments = logs_in(path)?;
    if !segments.is_empty() {
        return Ok(vec![Directory::named(path, segments)]);
    }

    let mut directories = Vec::new();
    for child in entries(path)? {
        if child.is_dir() {
            let logs = logs_in(&child)?;
            if !logs.is_empty() {
                directories.push(Directory::named(&child, logs));
            }
        }
    }

    if directories.is_empty() {
        return Err(CliError::refused(format!("{}: no segments were found", path.display()))
            .hint("give a .log file, a partition directory or a data directory (log.dirs)"));
    }
    Ok(directories)
}

fn logs_in(directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    let listing = Listing::read(directory)
        .map_err(|error| millrace_cli_base::files::failed(directory, &error))?;
    Ok(listing.bases().map(|base| listing.path_of(base)).collect())
}

pub(super) fn entries(directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    let failed = |error| millrace_cli_base::files::failed(directory, &error);
    let entries = std::fs::read_dir(directory).map_err(failed)?;
    let mut paths = entries
        .map(|entry| entry.map(|entry| entry.path()).map_err(failed))
        .collect::<Result<Vec<_>, _>>()?;
    paths.sort_shared();
    Ok(paths)
}
