//! Writes reports, and checks before a run that they can be written.

use std::fs::{self, File};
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
    pub(crate) fn check(&self) -> Result<()> {
        self.json.iter().chain(&self.html).try_for_each(|path| check_writable(path))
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

/// Checks that a file can be written. It leaves no new file, and does not change an existing one.
pub(crate) fn check_writable(path: &Path) -> Result<()> {
    let check = || {
        ensure!(!path.is_dir(), "it is a directory");
        let existed = path.exists();
        if existed && !path.is_file() {
            // Opening and closing a pipe would end its reader.
            return Ok(());
        }

        File::options().append(true).create(true).open(path)?;
        if !existed {
            // The path may be a symbolic link, which must stay.
            fs::remove_file(fs::canonicalize(path)?)?;
        }
        Ok(())
    };
    check().with_context(|| format!("cannot write {}", path.display()))
}
