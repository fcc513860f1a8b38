//! Checks that this node's directories are usable now. Its open files hide their loss until it has to
//! create one, as it does to vote.

#![expect(clippy::disallowed_methods, reason = "these threads run no shard")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use millrace_engine::partition_metadata::META_PROPERTIES_FILE;
use millrace_quorum::METADATA_DIRECTORY;
use millrace_shard::setup::Setup;
use millrace_status::Check;
use millrace_status::report::FindingReport;

use super::{connections, finding};

const TIMEOUT: Duration = Duration::from_secs(3);
/// This file exists only during the check.
const PROBE_FILE: &str = ".failover-check";

/// Why a directory is unusable.
#[derive(Debug, thiserror::Error)]
enum DirectoryError {
    #[error("{} cannot be found: {}", .0.display(), .1)]
    Missing(PathBuf, io::Error),
    #[error("a file cannot be written in {}: {}", .0.display(), .1)]
    Unwritable(PathBuf, io::Error),
    #[error("no directory holds its metadata log, so it cannot vote")]
    NoMetadataLog,
}

/// Runs the check on a thread of its own, because a stalled disk blocks it.
#[derive(Default)]
pub(super) struct DirectoryProbe {
    /// The running thread holds a clone.
    thread: Arc<()>,
}

/// A check in progress.
pub(super) struct PendingProbe {
    result: Receiver<Vec<DirectoryError>>,
    deadline: Instant,
}

impl DirectoryProbe {
    pub(super) fn start(&self, setup: &Setup) -> PendingProbe {
        let usable = setup.dirs().filter(|dir| dir.failure.is_none());
        let paths: Vec<_> = usable.map(|dir| dir.path.clone()).collect();
        let view = connections::cluster_view(setup);
        let is_voter = view.voters.iter().any(|voter| voter.id.0 == setup.node_id);

        // Without a new thread, the sender is dropped, and `PendingProbe::wait` reports that.
        let (sender, result) = sync_channel(1);
        if Arc::strong_count(&self.thread) == 1 {
            let running = Arc::clone(&self.thread);
            let run = move || {
                let errors = check_all(&paths, is_voter);
                drop(running);
                let _ = sender.send(errors);
            };
            let _ = thread::Builder::new().name("failover-dirs".to_owned()).spawn(run);
        }
        PendingProbe { result, deadline: Instant::now() + TIMEOUT }
    }
}

impl PendingProbe {
    pub(super) fn wait(self) -> Vec<FindingReport> {
        match self.result.recv_timeout(self.deadline.saturating_duration_since(Instant::now())) {
            Ok(errors) => errors.iter().map(|error| finding(Check::LogDirOffline, error)).collect(),
            Err(_) => {
                vec![finding(Check::Incomplete, "a test write to its disks has not finished")]
            }
        }
    }
}

fn check_all(paths: &[PathBuf], is_voter: bool) -> Vec<DirectoryError> {
    let mut errors: Vec<_> = paths.iter().filter_map(|path| check(path).err()).collect();
    if is_voter && !paths.iter().any(|path| path.join(METADATA_DIRECTORY).is_dir()) {
        errors.push(DirectoryError::NoMetadataLog);
    }
    errors
}

fn check(directory: &Path) -> Result<(), DirectoryError> {
    let properties = directory.join(META_PROPERTIES_FILE);
    fs::metadata(&properties).map_err(|error| DirectoryError::Missing(properties, error))?;

    let probe = directory.join(PROBE_FILE);
    let written = fs::write(&probe, b"\n");
    let removed = fs::remove_file(&probe);

    // A full disk has a check of its own.
    let full = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded];
    match written.and(removed) {
        Err(error) if !full.contains(&error.kind()) => {
            Err(DirectoryError::Unwritable(directory.to_owned(), error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn directory_that_has_lost_its_files_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let paths = [dir.path().to_owned()];
        let properties = dir.path().join(META_PROPERTIES_FILE);
        let metadata_log = dir.path().join(METADATA_DIRECTORY);
        fs::write(&properties, "").unwrap();
        fs::create_dir(&metadata_log).unwrap();

        assert!(check_all(&paths, true).is_empty());
        assert!(!dir.path().join(PROBE_FILE).exists());

        fs::remove_dir(metadata_log).unwrap();
        assert_matches!(check_all(&paths, true)[..], [DirectoryError::NoMetadataLog]);
        assert!(check_all(&paths, false).is_empty());

        fs::remove_file(properties).unwrap();
        assert_matches!(check_all(&paths, false)[..], [DirectoryError::Missing(..)]);
    }

    #[test]
    fn directory_that_refuses_the_probe_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(META_PROPERTIES_FILE), "").unwrap();
        // Permissions would not stop root.
        fs::create_dir(dir.path().join(PROBE_FILE)).unwrap();

        assert_matches!(check(dir.path()), Err(DirectoryError::Unwritable(..)));
    }
}
