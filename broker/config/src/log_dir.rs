//! A log directory as the server found it at startup.

use std::path::PathBuf;

/// A directory that holds partitions or the metadata log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogDir {
    /// The name that is reported to clients.
    pub name: String,
    /// The path of the directory.
    pub path: PathBuf,
    /// Identifies this directory during this boot of the machine. While the id is unchanged, the
    /// page cache holds everything that was written there. A copy of the directory has a different
    /// id, even at the same path.
    pub cache_id: u128,
    /// Whether the directory is a mount point. If it is and it is empty, it is a new disk and not
    /// the mount point of a missing disk.
    pub is_mount: bool,
    /// Whether a write to preallocated blocks succeeds even when the disk is full.
    pub keeps_reservations: bool,
    /// The reason why the directory is unusable, if it is known to be.
    pub failure: Option<String>,
    /// The device and inode of the directory at startup.
    pub identity: Option<(u64, u64)>,
}

impl LogDir {
    /// Describes a usable directory.
    pub fn at(path: impl Into<PathBuf>, cache_id: u128) -> Self {
        let path = path.into();
        let name = path.display().to_string();
        Self {
            name,
            path,
            cache_id,
            is_mount: false,
            keeps_reservations: true,
            failure: None,
            identity: None,
        }
    }
}
