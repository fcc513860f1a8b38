//! `cordoned.log.dirs`: the log directories that keep their replicas and take no new ones.
//! Source: KIP-1066.

use std::path::Path;

use millrace_replication::Image;
use millrace_replication::controller::can_cordon;

use super::broker::log_dirs;
use super::key::ListKey;
use super::{LogDir, View};
use crate::setting;

/// The setting that lists the cordoned directories.
pub const CORDONED: ListKey = setting!("cordoned.log.dirs");
const ALL: &str = "*";

/// Returns the indexes of the cordoned log directories.
pub fn cordoned(view: &View<'_>, dirs: &[LogDir], image: &Image) -> Vec<usize> {
    if !can_cordon(image) {
        return Vec::new();
    }

    let entries = view.list(CORDONED);
    let is_cordoned = |dir: &usize| {
        entries.iter().any(|entry| entry == ALL || find(view, dirs, entry) == Some(*dir))
    };
    (0..dirs.len()).filter(is_cordoned).collect()
}

/// An entry is not a log directory. The text completes the phrase "must be".
#[derive(Debug, thiserror::Error)]
#[error("* alone, or a list of entries of log.dirs, which '{0}' is not")]
pub struct UnknownLogDir(String);

/// Checks that the entries are `*` alone, or log directories. The error describes the valid values.
pub fn check(view: &View<'_>, dirs: &[LogDir], entries: &[String]) -> Result<(), UnknownLogDir> {
    match entries.iter().find(|entry| find(view, dirs, entry).is_none()) {
        Some(entry) if entries != [ALL] => Err(UnknownLogDir(entry.clone())),
        Some(_) | None => Ok(()),
    }
}

/// Finds a log directory by the path that DescribeLogDirs reports, or by its entry in `log.dirs`.
fn find(view: &View<'_>, dirs: &[LogDir], entry: &str) -> Option<usize> {
    let is_same_path = |name: &String| Path::new(name) == Path::new(entry);
    dirs.iter()
        .position(|dir| is_same_path(&dir.name))
        .or_else(|| log_dirs(view).ok()?.iter().position(is_same_path))
}
