//! The errors of startup's file operations, and the remedies that their messages give.

use millrace_config::LogDir;
use millrace_engine::partition_metadata::META_PROPERTIES_FILE;
use millrace_engine::wal::format::FormatError;
use millrace_io::{IoError, IoErrorKind};
use millrace_quorum::METADATA_DIRECTORY;

use crate::lifecycle::membership::MembershipError;
use crate::metadata::snapshot;

/// A failure that ends startup. `path` is the log directory.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartError {
    #[error("{path}: {operation} failed: {}{}", describe(*.error), advice_for(*.error).unwrap_or_default())]
    Io { path: String, operation: String, error: IoError },
    #[error("{path}/{META_PROPERTIES_FILE}: {error}")]
    Properties { path: String, error: millrace_engine::TextError },
    #[error("{path}/{METADATA_DIRECTORY}/{name}: {error}")]
    Snapshot { path: String, name: String, error: snapshot::ReadError },
    #[error("{path}: cannot read the bootstrap metadata: {error}")]
    Bootstrap { path: String, error: snapshot::ReadError },
    #[error("{0}")]
    Membership(MembershipError),
    #[error("{file}: this write-ahead log cannot be replayed: {error}")]
    Wal { file: String, error: WalError },
}

impl StartError {
    /// Reports a failed operation in `dir`. `operation` is its name in the message.
    pub(super) fn io(dir: &LogDir, operation: &str, error: IoError) -> Self {
        Self::Io { path: dir.path.display().to_string(), operation: operation.to_owned(), error }
    }

    /// Reports a failed write, rename or fsync in `dir`.
    pub(super) fn directory(dir: &LogDir, error: IoError) -> Self {
        Self::io(dir, "Directory", error)
    }
}

/// The reason why a WAL cannot be scanned.
#[derive(Debug, thiserror::Error)]
pub(super) enum WalError {
    #[error("{}", with_advice(*.0))]
    Io(IoError),
    #[error(
        "{0}. To start without it, move it away; the latest records of group-commit topics may \
         then be lost"
    )]
    Format(FormatError),
}

/// Checks the result of an operation on a file that need not exist. Returns `None` if it does not.
pub(super) fn optional<T>(
    result: Result<T, IoError>,
    dir: &LogDir,
    operation: &str,
) -> Result<Option<T>, StartError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind == IoErrorKind::NotFound => Ok(None),
        Err(error) => Err(StartError::io(dir, operation, error)),
    }
}

/// Describes an error in the operating system's words, if it came from there.
pub(super) fn describe(error: IoError) -> String {
    match error.errno {
        0 => error.to_string(),
        errno => failure_text(&std::io::Error::from_raw_os_error(errno)),
    }
}

pub(super) fn with_advice(error: IoError) -> String {
    format!("{error}{}", advice_for(error).unwrap_or_default())
}

/// Returns the remedy to append to the message of an error caused by a resource shortage.
pub(super) const fn advice_for(error: IoError) -> Option<&'static str> {
    match error.kind {
        IoErrorKind::NoSpace => Some("; free space on its disk and restart"),
        IoErrorKind::Exhausted => Some("; raise LimitNOFILE (ulimit -n) and restart"),
        IoErrorKind::NotFound
        | IoErrorKind::Exists
        | IoErrorKind::Device
        | IoErrorKind::Disconnected
        | IoErrorKind::Other => None,
    }
}

/// Describes why a directory is unusable, with a remedy if one is known.
pub fn failure_text(error: &std::io::Error) -> String {
    let advice = if error.kind() == std::io::ErrorKind::PermissionDenied {
        ": the directory or a file in it belongs to another user (chown -R USER: DIRECTORY)"
    } else {
        ""
    };
    format!("{error}{advice}")
}
