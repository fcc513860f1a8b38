//! Applies changes and rolls them back.
//!
//! The old values are written to a journal on disk before anything changes, so [`rollback`] works
//! after a crash at any point. Changes last until the next reboot, after which the journal is
//! obsolete and is removed.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::finding::Change;
use crate::host::{CONGESTION_CONTROL, Host};

/// The kernel adds each default to these, and leaves it there.
const CONGESTION_CONTROLS_ALLOWED: &str = "/proc/sys/net/ipv4/tcp_allowed_congestion_control";

/// What was in the kernel's files.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Journal {
    /// In the order of the changes.
    before: Vec<Before>,
}

impl Journal {
    /// Writes down what a file says, unless that is known from before another change.
    fn note(&mut self, host: &Host, path: &str, twin: Option<&str>) {
        let files = std::iter::once(path).chain(twin);
        let files = files.filter_map(|path| Some((path.to_owned(), host.choice(path)?)));
        let before = Before { files: files.collect() };
        let is_known = self.before.iter().any(|it| it.files.iter().any(|(has, _)| has == path));
        if !before.files.is_empty() && !is_known {
            self.before.push(before);
        }
    }
}

/// One file, or two that change together.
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
#[derive(Debug)]
pub enum JournalError {
    /// The journal file or its directory is inaccessible.
    Io(io::Error),
    /// The journal's contents are invalid.
    Damaged(String),
}

impl fmt::Display for JournalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => write!(f, "{error}"),
            Self::Damaged(why) => write!(f, "the journal is corrupt: {why}"),
        }
    }
}

impl std::error::Error for JournalError {}

impl From<io::Error> for JournalError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Applies the changes to kernel files. Changes to systemd units are left to the operator.
///
/// The old values are recorded in `journal`. An existing journal keeps its entries.
pub fn apply(
    host: &Host,
    changes: &[Change],
    journal: &Path,
) -> Result<Vec<Applied>, JournalError> {
    let mut known = read(journal)?;
    let mut writes = Vec::new();
    for change in changes {
        let Change::Write { path, value, twin } = change else { continue };
        if path == CONGESTION_CONTROL {
            known.note(host, CONGESTION_CONTROLS_ALLOWED, None);
        }
        known.note(host, path, twin.as_deref());
        writes.push((path, value));
    }
    write(journal, &known)?;
    let applied = writes.into_iter().map(|(path, value)| {
        let refused = host.write(path, value).err().map(|error| error.to_string());
        Applied { path: path.clone(), value: host.choice(path).unwrap_or_default(), refused }
    });
    Ok(applied.collect())
}

/// Restores the old values in reverse order, and removes the journal once all are restored.
pub fn rollback(host: &Host, journal: &Path) -> Result<Vec<Applied>, JournalError> {
    let known = read(journal)?;
    let mut undone: Vec<Applied> = Vec::new();
    // Twice: what is put back last may have changed what was put back first.
    for Before { files } in known.before.iter().rev().chain(known.before.iter().rev()) {
        for (path, before) in files {
            // Of two that say the same, the one that counts clears the other.
            let is_cleared = files.len() > 1 && before == "0";
            // A disk or an interrupt may have gone, with a restart above all.
            if is_cleared || !host.has(path) || host.choice(path).as_ref() == Some(before) {
                continue;
            }
            let refused = host.write(path, before).err().map(|error| error.to_string());
            undone.retain(|it| it.path != *path);
            undone.push(Applied { path: path.clone(), value: before.clone(), refused });
        }
    }
    if undone.iter().all(|it| it.refused.is_none()) && journal.exists() {
        fs::remove_file(journal)?;
    }
    Ok(undone)
}

fn read(path: &Path) -> Result<Journal, JournalError> {
    match fs::read(path) {
        Ok(bytes) => {
            serde_json::from_slice(&bytes).map_err(|error| JournalError::Damaged(error.to_string()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Journal::default()),
        Err(error) => Err(error.into()),
    }
}

/// Whole or not at all, and on the disk when this returns.
fn write(path: &Path, journal: &Journal) -> Result<(), JournalError> {
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    fs::create_dir_all(directory)?;
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    let text = serde_json::to_vec_pretty(journal);
    file.write_all(&text.map_err(|error| JournalError::Damaged(error.to_string()))?)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    File::open(directory)?.sync_all()?;
    Ok(())
}
