//! Completions: the I/O results and events that a driver delivers to a shard.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::{Computed, FileRef, ListenerId, PooledBuffer, ShardId, SocketId, Token};

/// The result of an operation, or an external event. `M` is the type of inter-shard messages.
#[derive(Debug)]
pub enum Completion<M> {
    /// An open operation finished.
    Opened {
        /// The token of the operation that completed.
        token: Token,
        /// The open file and its length in bytes, or the error.
        result: Result<(FileRef, u64), IoError>,
    },
    /// A file read finished.
    Read {
        /// The token of the operation that completed.
        token: Token,
        /// The bytes read. The read is short only at the end of the file.
        result: Result<Bytes, IoError>,
    },
    /// A file write finished.
    Wrote {
        /// The token of the operation that completed.
        token: Token,
        /// The chunks of the operation, returned so that the vector can be reused.
        chunks: Vec<Bytes>,
        /// `Ok` only if every chunk was written in full.
        result: Result<(), IoError>,
    },
    /// An operation that returns no value finished.
    Done {
        /// The token of the operation that completed.
        token: Token,
        /// Whether the operation succeeded.
        result: Result<(), IoError>,
    },
    /// A directory listing finished.
    Listed {
        /// The token of the operation that completed.
        token: Token,
        /// The directory's entries, sorted by name.
        result: Result<Vec<DirEntry>, IoError>,
    },

    /// An [`crate::Op::Compute`] operation, or a variant of it, finished.
    Computed {
        /// The token of the operation that completed.
        token: Token,
        /// The function's return value, or an error if the worker thread panicked.
        result: Result<Computed, IoError>,
    },

    /// An [`crate::Op::Store`] operation finished.
    Stored {
        /// The token of the operation that completed.
        token: Token,
        /// The store's response, or the error.
        result: Box<crate::StoreResult>,
    },
    /// An [`crate::Op::Connect`] operation finished.
    Connected {
        /// The token of the operation that completed.
        token: Token,
        /// The new connection, or the reason that connecting failed.
        result: Result<SocketId, IoError>,
    },
    /// A client connected, or another shard transferred a connection to this one. No data is
    /// delivered until the shard submits [`crate::Op::Receive`].
    Accepted {
        /// The new connection.
        socket: SocketId,
        /// The listener that accepted the connection.
        listener: ListenerId,
        /// The client's address.
        peer: SocketAddr,
        /// The address the client connected to.
        local: SocketAddr,
    },
    /// Data arrived on a socket. It occupies a driver buffer until its last slice is dropped, so it
    /// should not be kept for long.
    Received {
        /// The connection that the data arrived on.
        socket: SocketId,
        /// The received data, which is never empty.
        data: Bytes,
    },
    /// An [`crate::Op::ReceiveInto`] operation received the requested bytes.
    Filled {
        /// The connection that the data arrived on.
        socket: SocketId,
        /// The operation's buffer, with at least `bytes_min` bytes appended.
        buffer: PooledBuffer,
    },
    /// The kernel accepted all data of an [`crate::Op::Send`].
    Sent {
        /// The connection that the data was sent on.
        socket: SocketId,
    },
    /// The peer closed the connection, or it failed. The shard must still release the socket with
    /// [`crate::Op::Close`].
    Closed {
        /// The connection that ended.
        socket: SocketId,
        /// Why the connection ended.
        reason: CloseReason,
    },

    /// A batch of messages arrived from a shard.
    MessageBatch {
        /// The sending shard.
        from: ShardId,
        /// The messages, in the order in which they were sent.
        message_batch: M,
    },
    /// The process received SIGTERM or SIGINT. Every shard gets this completion.
    Stop,
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The peer closed its sending side.
    Eof,
    /// The connection failed, for example through a reset or a timeout.
    Error(IoError),
}

/// An entry of a directory listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirEntry {
    /// The file name. Listings omit names that are not UTF-8, which the broker never creates.
    pub name: String,
    /// The length in bytes, if the entry is a file that [`Details`] selects. Otherwise 0.
    pub length: u64,
    /// The modification time in Unix milliseconds, if [`Details`] selects the entry. Otherwise 0.
    pub modified_ms: i64,
    /// Whether the entry is a directory.
    pub is_dir: bool,
}

/// Selects the directory entries whose length and modification time are reported. Each one costs a
/// `stat` call, and startup lists every partition directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Details {
    /// Reports details for every entry.
    All,
    /// Reports details for entries whose names end with this suffix.
    WithSuffix(&'static str),
    /// Reports names only.
    None,
}

impl Details {
    /// Returns whether details are reported for an entry with this name.
    #[must_use]
    pub fn covers(self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::WithSuffix(suffix) => name.ends_with(suffix),
            Self::None => false,
        }
    }
}

/// The error of a failed I/O operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IoError {
    /// The error category, which decides how the caller reacts.
    pub kind: IoErrorKind,
    /// The OS error number for log messages, or 0 if there is none.
    pub errno: i32,
}

/// The categories of I/O error that callers handle differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoErrorKind {
    /// The disk is full or the disk quota is exceeded.
    NoSpace,
    /// The file or directory does not exist.
    NotFound,
    /// The file or directory already exists.
    Exists,
    /// File descriptors or memory are exhausted. This may be temporary.
    Exhausted,
    /// The device failed, for example with `EIO`.
    Device,
    /// The peer reset the connection or became unreachable.
    Disconnected,
    /// Any other error. `errno` identifies it.
    Other,
}

impl IoError {
    /// A host name has no address. The resolver sets no errno, so this value has one that no system
    /// call returns.
    pub const UNRESOLVED: Self = Self { kind: IoErrorKind::Other, errno: -2 };
    /// A read has ended before the known length of its file.
    pub const SHORT_READ: Self = Self { kind: IoErrorKind::Device, errno: -3 };
}

impl std::fmt::Display for IoError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.errno {
            0 => write!(f, "{:?}", self.kind),
            _ if *self == Self::UNRESOLVED => f.write_str("the host name cannot be resolved"),
            _ if *self == Self::SHORT_READ => {
                f.write_str("a read ended before the end of the file")
            }
            errno => std::io::Error::from_raw_os_error(errno).fmt(f),
        }
    }
}

impl std::error::Error for IoError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_error_displays_os_message_or_kind() {
        let text = |errno| IoError { kind: IoErrorKind::Other, errno }.to_string();
        assert_eq!(text(13), "Permission denied (os error 13)");
        assert_eq!(text(0), "Other");
    }
}
