//! Applies changes and rolls them back.
//!
//! The old values are written to a journal on disk before anything changes, so [`rollback`] works
//! after a crash at any point. Changes last until the next reboot, after which the journal is
//! obsolete and is removed.
//!
//! A rollback writes what the journal says with the privileges of root. `file` therefore keeps other
//! users from supplying a journal, and `targets` limits what any journal can change.

mod file;
mod targets;

use std::io;
use std::path::{Path, PathBuf};

use millrace_host::Host;
use millrace_host_checks::{CONGESTION_CONTROL, Change};
use serde::{Deserialize, Serialize};

use crate::journal::file::JournalFile;

/// The kernel adds each new default to this list, and never removes it.
const CONGESTION_CONTROLS_ALLOWED: &str = "/proc/sys/net/ipv4/tcp_allowed_congestion_control";

/// The original values of the kernel's files.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Journal {
    /// The entries are in the order of the changes.
    before: Vec<Before>,
}

impl Journal {
    /// Records the values of a file and its twin, unless an earlier change has recorded the file.
    fn record(&mut self, host: &Host, path: &str, twin: Option<&str>) {
        let files = std::iter::once(path).chain(twin);
        let files = files.filter_map(|path| Some((path.to_owned(), host.choice(path)?)));
        let before = Before { files: files.collect() };
        let mut recorded = self.before.iter().flat_map(|entry| &entry.files);
        let is_recorded = recorded.any(|(other, _)| other == path);
        if !before.files.is_empty() && !is_recorded {
            self.before.push(before);
        }
    }
}

/// The path and the original value of one file, or of two that change together.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Before {
    files: Vec<(String, String)>,
}

/// The result of one change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The path of the kernel file.
    pub path: String,
    /// The current value.
    pub value: String,
    /// The error, if the kernel rejected the change.
    pub refused: Option<String>,
}

/// The journal cannot be read or written, so nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The journal file or its directory is inaccessible.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The journal's contents are invalid.
    #[error("the journal is corrupt: {0}")]
    Damaged(String),
    /// The journal may not be the one that the tuner wrote.
    #[error("the journal is a link or a special file, or a user other than root can write it")]
    Untrusted,
    /// Another user could replace a journal below this path.
    #[error("a user other than root can change {}", .0.display())]
    Exposed(PathBuf),
}

/// Applies the changes to kernel files. Changes to systemd units are left to the operator.
///
/// The old values are recorded in `journal`. An existing journal keeps its entries.
pub fn apply(
    host: &Host,
    changes: &[Change],
    journal: &Path,
) -> Result<Vec<Applied>, JournalError> {
    let file = JournalFile::prepare(journal)?;
    let mut originals = file.read()?;
    let mut writes = Vec::new();
    for change in changes {
        let Change::Write { path, value, twin } = change else { continue };
        // Setting the default also extends the allowed list, which a rollback must restore too.
        if path == CONGESTION_CONTROL {
            originals.record(host, CONGESTION_CONTROLS_ALLOWED, None);
        }
        if targets::is_allowed(host, path, value) {
            originals.record(host, path, twin.as_deref());
        }
        writes.push((path, value));
    }

    file.write(&originals)?;
    let applied = writes.into_iter().map(|(path, value)| {
        let refused = targets::write(host, path, value).err().map(|error| error.to_string());
        Applied { path: path.clone(), value: host.choice(path).unwrap_or_default(), refused }
    });
    Ok(applied.collect())
}

/// Restores the old values in reverse order, and removes the journal once all are restored.
pub fn rollback(host: &Host, journal: &Path) -> Result<Vec<Applied>, JournalError> {
    let Some(file) = JournalFile::locate(journal)? else { return Ok(Vec::new()) };
    let originals = file.read()?;
    let mut undone: Vec<Applied> = Vec::new();

    // There are two passes, because restoring one value may change another that was restored before.
    for Before { files } in originals.before.iter().rev().chain(originals.before.iter().rev()) {
        for (path, before) in files {
            // If two files hold one setting in different units, writing the active one clears the other.
            let is_cleared = files.len() > 1 && before == "0";
            // A disk or an interrupt may no longer exist, especially after a reboot.
            if is_cleared || !host.has(path) || host.choice(path).as_ref() == Some(before) {
                continue;
            }
            let refused = targets::write(host, path, before).err().map(|error| error.to_string());
            undone.retain(|applied| applied.path != *path);
            undone.push(Applied { path: path.clone(), value: before.clone(), refused });
        }
    }

    if undone.iter().all(|applied| applied.refused.is_none()) {
        file.remove()?;
    }
    Ok(undone)
}
