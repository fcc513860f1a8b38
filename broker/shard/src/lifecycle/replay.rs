//! Scans the write-ahead logs (WALs) at startup, to find the entries of each log.
//!
//! Each log replays its entries when it is opened, and `renewal.rs` then removes the WALs.

use std::path::PathBuf;

use millrace_collections::CollectTree as _;
use millrace_engine::wal::is_wal_name;
use millrace_engine::wal::replay::Tail;
use millrace_engine::wal::scan::Scanner;
use millrace_io::FileRef;
use millrace_io::reread::exact;
use millrace_io::task::Io;
use millrace_logging::target;
use tracing::{error, info};

use crate::lifecycle::Supervisor;
use crate::lifecycle::errors::{StartError, WalError};
use crate::replicas::RECOVERY_PROGRESS_MS;

/// A WAL that has been scanned to its end.
pub(super) struct ScannedWal {
    path: PathBuf,
    file: FileRef,
    scanner: Scanner,
}

/// Scans the WALs one at a time, starting with the last.
pub(super) async fn scan_wals(io: &Io, paths: Vec<PathBuf>) -> Result<Vec<ScannedWal>, StartError> {
    let mut wals = Vec::new();
    for path in paths.into_iter().rev() {
        let file = path.display().to_string();
        wals.push(scan_wal(io, path).await.map_err(|error| StartError::Wal { file, error })?);
    }
    Ok(wals)
}

async fn scan_wal(io: &Io, path: PathBuf) -> Result<ScannedWal, WalError> {
    let (file, file_bytes) = io.open(path.clone()).await.map_err(WalError::Io)?;
    let mut scanner = Scanner::new(file_bytes);
    let mut logged_at = io.now().mono;
    while let Some((position, length)) = scanner.next_read() {
        let bytes = exact(io.read(&file, position, length).await, length).map_err(WalError::Io)?;
        scanner.feed(&bytes).map_err(WalError::Format)?;

        if io.now().mono >= logged_at.plus_ms(RECOVERY_PROGRESS_MS) {
            logged_at = io.now().mono;
            info!(
                target: target::STORAGE,
                "{}: recovery is scanning the write-ahead log, at byte {position} of {file_bytes}",
                path.display()
            );
        }
    }

    if scanner.damaged_groups > 0 {
        error!(
            target: target::STORAGE,
            "{}: the write-ahead log is damaged in {} places; acknowledged records may be missing",
            path.display(),
            scanner.damaged_groups
        );
    }
    Ok(ScannedWal { path, file, scanner })
}

impl Supervisor<'_> {
    /// Returns the WALs of the log directories that are in use.
    pub(super) fn wal_paths(&self) -> Vec<PathBuf> {
        let on_disk = &self.lifecycle.start.on_disk;
        let mut paths = Vec::new();
        for dir in on_disk.used_dirs() {
            let names = on_disk.names[dir].iter().filter(|name| is_wal_name(name));
            paths.extend(names.map(|name| self.cx.setup.log_dirs[dir].path.join(name)));
        }
        paths
    }

    /// Records the entries of a WAL by log.
    pub(super) fn record_wal(&mut self, wal: ScannedWal) {
        let ScannedWal { path, file, scanner } = wal;
        self.cx.counters.corruptions.add(u64::from(scanner.damaged_groups));
        self.lifecycle.renewal.wals.push((path, scanner.entries.keys().copied().collect_tree()));

        for (log, entries) in scanner.entries {
            let tail = Tail { file: file.clone(), entries: entries.into() };
            self.lifecycle.start.on_disk.tails.entry(log).or_default().push(tail);
        }
    }
}
