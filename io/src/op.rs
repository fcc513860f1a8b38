//! Operations: the I/O requests that a shard submits to its driver.

use std::path::PathBuf;

use bytes::Bytes;

use crate::{Details, FileRef, OpenMode, PooledBuffer, ShardId, SocketId, Token, Work};

/// An I/O operation. `M` is the type of inter-shard messages.
///
/// A file operation with a [`Token`] gets one completion, and one without is a hint. Paths are used
/// unchanged. A driver may run an operation inline, on a ring or on a helper thread, but slow
/// operations (`Sync`, open, rename and directory operations) never block the shard.
#[derive(Debug)]
pub enum Op<M> {
    /// Opens a file. Completes with [`crate::Completion::Opened`].
    Open {
        /// The token to return in the completion.
        token: Token,
        /// The file to open.
        path: PathBuf,
        /// The access mode, and whether to create the file.
        mode: OpenMode,
    },
    /// Reads `length` bytes at `position`. The read is short only at the end of the file. Completes
    /// with [`crate::Completion::Read`].
    Read {
        /// The token to return in the completion.
        token: Token,
        /// The file to read.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The number of bytes to read.
        length: u32,
    },
    /// Writes `chunks` contiguously at `position`. The driver continues a short write. Completes
    /// with [`crate::Completion::Wrote`]. After an error, any prefix of the data may have been
    /// written.
    Write {
        /// The token to return in the completion.
        token: Token,
        /// The file to write to.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The data to write. The completion returns the vector for reuse.
        chunks: Vec<Bytes>,
    },
    /// Like [`Op::Read`], for megabytes on their way to the object store. It never runs on the
    /// shard's thread, and unlike [`Op::ReadBackground`] it keeps pace on a machine without idle
    /// time.
    ReadBulk {
        /// The token to return in the completion.
        token: Token,
        /// The file to read.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The number of bytes to read.
        length: u32,
    },
    /// Like [`Op::Write`], for data from the object store. It runs like [`Op::ReadBulk`].
    WriteBulk {
        /// The token to return in the completion.
        token: Token,
        /// The file to write to.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The data to write.
        chunks: Vec<Bytes>,
    },
    /// Like [`Op::Compute`], for data to or from the object store. It runs like [`Op::ReadBulk`].
    ComputeBulk {
        /// The token to return in the completion.
        token: Token,
        /// The function to run, with its input.
        work: Work,
    },
    /// Like [`Op::Read`], but runs in the background at low priority. [`Op::DropCache`] later
    /// evicts the pages that this read loaded, and leaves those that were already cached. Completes
    /// with [`crate::Completion::Read`].
    ReadBackground {
        /// The token to return in the completion.
        token: Token,
        /// The file to read.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The number of bytes to read.
        length: u32,
    },
    /// Like [`Op::Write`], but runs in the background at low priority. Completes with
    /// [`crate::Completion::Wrote`].
    WriteBackground {
        /// The token to return in the completion.
        token: Token,
        /// The file to write to.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The data to write.
        chunks: Vec<Bytes>,
    },
    /// Makes all data written to the file durable (`fdatasync`). Completes with
    /// [`crate::Completion::Done`].
    ///
    /// A failure is permanent for the file: the kernel may have dropped the dirty pages, so a
    /// successful retry proves nothing. At most one sync per file may be in flight, because the
    /// kernel may report a failure to only one of two concurrent calls.
    Sync {
        /// The token to return in the completion.
        token: Token,
        /// The file to sync.
        file: FileRef,
    },
    /// Starts writeback of a range (`sync_file_range`). This is a hint and has no completion.
    Writeback {
        /// The file that contains the range.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The length of the range in bytes.
        length: u64,
    },
    /// Evicts a range from the page cache. This is a hint and has no completion.
    DropCache {
        /// The file that contains the range.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The length of the range in bytes.
        length: u64,
    },
    /// Loads a range into the page cache without blocking the shard or evicting more than
    /// necessary. Completes with [`crate::Completion::Done`] once the range has been loaded.
    Prefetch {
        /// The token to return in the completion.
        token: Token,
        /// The file to read.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The length of the range in bytes.
        length: u64,
    },
    /// Preallocates disk blocks for a range without changing the file's length. Completes with
    /// [`crate::Completion::Done`], and succeeds on a file system that cannot preallocate.
    Allocate {
        /// The token to return in the completion.
        token: Token,
        /// The file to preallocate blocks for.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The length of the range in bytes.
        length: u64,
    },
    /// Sets the file's length and frees the blocks preallocated beyond it. Completes with
    /// [`crate::Completion::Done`].
    Truncate {
        /// The token to return in the completion.
        token: Token,
        /// The file to truncate.
        file: FileRef,
        /// The new length in bytes.
        length: u64,
    },
    /// Reads a whole file of at most `length_max` bytes. A longer file causes an error of kind
    /// `Other`. Completes with [`crate::Completion::Read`].
    ReadWhole {
        /// The token to return in the completion.
        token: Token,
        /// The file to read.
        path: PathBuf,
        /// The maximum file length in bytes.
        length_max: u32,
    },
    /// Replaces a file atomically: writes and syncs a temporary file, renames it and syncs the
    /// directory. After a crash the file has either its old or its new content. Completes with
    /// [`crate::Completion::Done`].
    WriteWhole {
        /// The token to return in the completion.
        token: Token,
        /// The file to create or replace.
        path: PathBuf,
        /// The new content.
        content: Bytes,
    },
    /// Renames a file or directory. Completes with [`crate::Completion::Done`].
    Rename {
        /// The token to return in the completion.
        token: Token,
        /// The current path.
        from: PathBuf,
        /// The new path. An existing file there is replaced.
        to: PathBuf,
    },
    /// Removes a file, or a directory recursively. A missing path is not an error. Completes with
    /// [`crate::Completion::Done`].
    Remove {
        /// The token to return in the completion.
        token: Token,
        /// The file or directory to remove.
        path: PathBuf,
    },
    /// Creates an empty file if none exists, without keeping it open. Completes with
    /// [`crate::Completion::Done`].
    Touch {
        /// The token to return in the completion.
        token: Token,
        /// The file to create.
        path: PathBuf,
    },
    /// Creates a directory and any missing parents. Completes with [`crate::Completion::Done`].
    MakeDir {
        /// The token to return in the completion.
        token: Token,
        /// The directory to create.
        path: PathBuf,
        /// Whether to fail with [`crate::IoErrorKind::Exists`] if the directory already exists.
        is_new: bool,
    },
    /// Makes a directory's entries durable (`fsync`). Completes with [`crate::Completion::Done`].
    SyncDir {
        /// The token to return in the completion.
        token: Token,
        /// The directory to sync.
        path: PathBuf,
    },
    /// Lists a directory, sorted by name. Completes with [`crate::Completion::Listed`].
    List {
        /// The token to return in the completion.
        token: Token,
        /// The directory to list.
        path: PathBuf,
        /// The entries for which length and modification time are reported.
        details: Details,
    },

    /// Runs a function in the background at low priority, a few at a time per process. It is meant
    /// for work that takes milliseconds and is not urgent. Completes with
    /// [`crate::Completion::Computed`].
    Compute {
        /// The token to return in the completion.
        token: Token,
        /// The function to run, with its input.
        work: Work,
    },

    /// Runs a function on a worker thread, for work that a client waits for but that is too slow
    /// for the event loop, such as a TLS handshake signature. It uses the CPU time that the shards
    /// leave idle and never queues behind low-priority work. Completes with
    /// [`crate::Completion::Computed`].
    ComputeOffloaded {
        /// The token to return in the completion.
        token: Token,
        /// The function to run, with its input.
        work: Work,
    },

    /// Makes one attempt at a request to the object store, on a thread that may wait for the
    /// network. Completes with [`crate::Completion::Stored`].
    Store {
        /// The token to return in the completion.
        token: Token,
        /// The request to send.
        request: Box<crate::StoreRequest>,
    },
    /// Connects to a peer. Completes with [`crate::Completion::Connected`], and no data is
    /// delivered before [`Op::Receive`]. The driver resolves the name and tries each address
    /// without blocking the shard, and applies its own timeout.
    Connect {
        /// The token to return in the completion.
        token: Token,
        /// The peer's host name or IP address.
        host: String,
        /// The peer's TCP port.
        port: u16,
    },
    /// Starts delivering incoming data as [`crate::Completion::Received`], until `ReceiveStop`,
    /// `ReceiveInto` or the end of the connection. It may be submitted at any time and need not be
    /// repeated.
    Receive {
        /// The connection to receive from.
        socket: SocketId,
    },
    /// Pauses delivery to apply backpressure. Data that was already read may still be delivered.
    ReceiveStop {
        /// The connection to pause.
        socket: SocketId,
    },
    /// Appends between `bytes_min` and `bytes_max` received bytes directly to `buffer`, then
    /// completes once with [`crate::Completion::Filled`]. Data that the driver has already read
    /// from the socket comes first. Afterwards delivery is paused until the next receive operation.
    ReceiveInto {
        /// The connection to receive from.
        socket: SocketId,
        /// The destination, which must have spare capacity for `bytes_max` bytes.
        buffer: PooledBuffer,
        /// The operation completes once this many bytes have been appended.
        bytes_min: usize,
        /// The maximum number of bytes to append.
        bytes_max: usize,
    },
    /// Sends `chunks` in order. Only one send per socket may be in flight, so the next must wait
    /// for [`crate::Completion::Sent`].
    Send {
        /// The connection to send on.
        socket: SocketId,
        /// The data to send: bytes in memory, and file ranges that are sent with `sendfile`.
        chunks: Vec<Chunk>,
    },
    /// Limits the kernel memory of a connection. This is a hint and has no completion.
    LimitSocket {
        /// The connection to limit.
        socket: SocketId,
        /// The new limit.
        limit: SocketLimit,
    },
    /// Closes the socket immediately and cancels its pending operations. Nothing more is delivered
    /// for it.
    Close {
        /// The connection to close.
        socket: SocketId,
    },
    /// Transfers a connection to another shard, which sees it as [`crate::Completion::Accepted`].
    /// No data may have been received on it yet.
    HandOver {
        /// The connection to transfer.
        socket: SocketId,
        /// The destination shard.
        to: ShardId,
    },

    /// Sends a batch of messages to a shard, which may be the sender itself.
    MessageBatch {
        /// The destination shard.
        to: ShardId,
        /// The messages, in the order in which they were sent.
        message_batch: M,
    },
}

impl<M> Op<M> {
    /// Converts a background read or write into a normal one, for drivers that ignore priorities.
    #[must_use]
    pub fn into_foreground(self) -> Self {
        if let Self::ReadBackground { token, file, position, length }
        | Self::ReadBulk { token, file, position, length } = self
        {
            return Self::Read { token, file, position, length };
        }
        if let Self::WriteBackground { token, file, position, chunks }
        | Self::WriteBulk { token, file, position, chunks } = self
        {
            return Self::Write { token, file, position, chunks };
        }
        self
    }
}

/// A limit on one direction of a socket, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketLimit {
    /// The size of the receive buffer, which the kernel then no longer enlarges (`SO_RCVBUF`).
    Receive(usize),
    /// The most data that waits for the peer's window (`TCP_NOTSENT_LOWAT`). Unlike a smaller send
    /// buffer, this does not limit the data in flight to a distant peer.
    Unsent(usize),
    /// The size of the receive buffer, from which Linux 5.14 and later resume their autotuning
    /// (`SO_BUF_LOCK`).
    ReceiveAutotuned(usize),
}

/// One piece of the data in a send operation.
#[derive(Clone, Debug)]
pub enum Chunk {
    /// Bytes held in memory.
    Bytes(Bytes),
    /// A file range, sent from the page cache without a copy to user space. If the file is too
    /// short the connection is closed, because the peer already expects this length.
    File {
        /// The file that contains the range.
        file: FileRef,
        /// The start position, in bytes from the beginning of the file.
        position: u64,
        /// The length of the range in bytes.
        length: u32,
    },
    /// A kernel TLS instruction. It may be used only if the kernel supports TLS.
    Tls(Box<crate::TlsStep>),
}

impl Chunk {
    /// Returns the chunk's length in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::File { length, .. } => *length as usize,
            Self::Tls(step) => step.bytes(),
        }
    }

    /// True if the chunk sends nothing.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
