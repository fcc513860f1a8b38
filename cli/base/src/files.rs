//! Reads the text files that users name, writes private files, and locks log directories.

use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;
use std::time::Duration;

use millrace_text::decode::decode;
use millrace_uring::{DirectoryLock, LOCK_FILE, lock_directory};
use tempfile::NamedTempFile;

use crate::error::CliError;

/// Reads a file, or standard input for `-`. The text is UTF-8, or UTF-16 with a byte-order mark.
/// Lines may end in CR or CR LF, and are returned with LF.
pub fn read_text(path: &Path) -> Result<String, CliError> {
    let bytes = if path.as_os_str() == "-" {
        let mut bytes = Vec::new();
        io::stdin().read_to_end(&mut bytes).map(|_| bytes)
    } else {
        std::fs::read(path)
    };

    let unreadable = |reason: String| CliError::usage(format!("{}: {reason}", path.display()));
    let bytes = bytes.map_err(|error| unreadable(error.to_string()))?;
    let text = decode(&bytes).map_err(|error| unreadable(error.to_string()))?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Returns the first line of a password file.
pub fn read_password(path: &Path) -> Result<String, CliError> {
    let text = read_text(path)?;
    let line = text.lines().next().filter(|line| !line.is_empty()).map(str::to_owned);
    line.ok_or_else(|| CliError::usage(format!("{}: the first line is empty", path.display())))
}

/// Atomically creates or replaces a file, with mode 0600. A symbolic link is followed.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), CliError> {
    let write = || {
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let directory = path.parent().unwrap_or(&path);
        let mut file = NamedTempFile::new_in(directory)?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        std::fs::File::open(directory)?.sync_all()
    };
    write().map_err(|error| failed(path, &error))
}

/// Locks the log directory of a stopped node.
pub fn lock(directory: &Path) -> Result<DirectoryLock, CliError> {
    let path = directory.join(LOCK_FILE);
    let is_new = !path.exists();
    let lock =
        lock_directory(directory, Duration::ZERO).map_err(|error| failed(directory, &error))?;

    // The broker must be able to open a file that root has created. Other users cannot give it away.
    if is_new && let Ok(owner) = directory.metadata() {
        let _ = lchown(path, Some(owner.uid()), Some(owner.gid()));
    }

    lock.ok_or_else(|| {
        let name = directory.display();
        CliError::refused(format!("{name}: a broker is using the directory; stop it first"))
    })
}

/// Describes a failed file operation.
pub fn failed(path: &Path, error: &io::Error) -> CliError {
    CliError::refused(format!("{}: {error}", path.display()))
}
