//! Writes reports, and checks before a run that they can be written.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use serde::Serialize;

use crate::print_line;

/// The files that receive a report.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct FileArgs {
    /// Write the report as a self-contained HTML page.
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
}

impl FileArgs {
    pub(crate) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.json.iter().chain(&self.html)
    }

    pub(crate) fn write(
        &self,
        results: &impl Serialize,
        page: impl FnOnce() -> String,
    ) -> Result<()> {
        if let Some(path) = &self.json {
            write(path, &serde_json::to_string_pretty(results)?)?;
        }
        self.html.as_ref().map_or(Ok(()), |path| write(path, &page()))
    }

    /// Prints the path of the HTML page, if there is one.
    pub(crate) fn announce(&self) -> Result<()> {
        self.html.iter().try_for_each(|path| print_line(&format!("report: {}", path.display())))
    }
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// Identifies a regular file, however its path is spelled.
#[derive(PartialEq, Eq)]
enum FileId {
    Existing {
        device: u64,
        inode: u64,
    },
    /// The canonical path of a file that does not exist yet.
    New(PathBuf),
}

impl FileId {
    fn existing(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        Some(Self::Existing { device: metadata.dev(), inode: metadata.ino() })
    }
}

/// Checks that each output can be written without replacing an input or another output.
pub(crate) fn check_outputs<'a>(
    outputs: impl IntoIterator<Item = &'a PathBuf>,
    inputs: &[PathBuf],
) -> Result<()> {
    let inputs: Vec<_> = inputs.iter().filter_map(|path| FileId::existing(path)).collect();
    let mut earlier = Vec::new();
    for path in outputs {
        let Some(id) = probe(path)? else { continue };
        ensure!(!inputs.contains(&id), "cannot write {}: it is also an input", path.display());
        ensure!(!earlier.contains(&id), "cannot write {}: two outputs name it", path.display());
        earlier.push(id);
    }
    Ok(())
}

/// Checks that a file can be written. It leaves no new file, and does not change an existing one.
pub(crate) fn check_writable(path: &Path) -> Result<()> {
    probe(path).map(drop)
}

/// Tries to open an output and identifies it. Returns `None` for a pipe or a device.
fn probe(path: &Path) -> Result<Option<FileId>> {
    let check = || {
        ensure!(!path.is_dir(), "it is a directory");
        let existed = path.exists();
        if existed && !path.is_file() {
            // Opening and closing a pipe would end its reader.
            return Ok(None);
        }

        File::options().append(true).create(true).open(path)?;
        if existed {
            return Ok(FileId::existing(path));
        }

        // The path may be a symbolic link, which must stay.
        let created = fs::canonicalize(path)?;
        fs::remove_file(&created)?;
        Ok(Some(FileId::New(created)))
    };
    check().with_context(|| format!("cannot write {}", path.display()))
}
