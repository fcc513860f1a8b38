//! The error of all work on the tier.

use std::fmt;

use millrace_io::StoreErrorKind;

/// The result of work on the tier.
pub type Result<T> = std::result::Result<T, Error>;

/// A failure, with a message for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The category, which decides how the caller reacts.
    pub kind: ErrorKind,
    /// The object or file concerned, and the cause.
    pub message: String,
}

/// The categories of [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A request to the store failed.
    Store(StoreErrorKind),
    /// Data fails a checksum or cannot be parsed.
    Corrupt,
    /// The store's content belongs to another writer, history or format version.
    Conflict,
    /// The store has a later generation than the cluster knows.
    Replaced,
    /// A local file operation failed.
    Local,
}

impl Error {
    pub(crate) fn corrupt(key: &str, cause: impl fmt::Display) -> Self {
        Self { kind: ErrorKind::Corrupt, message: format!("{key} is corrupt: {cause}") }
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Conflict, message: message.into() }
    }

    pub(crate) fn local(subject: impl fmt::Display, cause: impl fmt::Display) -> Self {
        Self { kind: ErrorKind::Local, message: format!("{subject}: {cause}") }
    }

    pub(crate) fn is(&self, kind: StoreErrorKind) -> bool {
        self.kind == ErrorKind::Store(kind)
    }

    /// Returns whether an object is corrupt or missing, as opposed to unreachable.
    pub fn is_damage(&self) -> bool {
        self.kind == ErrorKind::Corrupt || self.is(StoreErrorKind::NotFound)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
