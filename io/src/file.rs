//! Opaque file handles for code that performs no I/O itself.

use std::any::Any;
use std::fmt;
use std::sync::{Arc, Weak};

/// A handle to an open file. Clones share the file, also across shards, and dropping the last clone
/// closes it.
///
/// Only the driver that opened the file uses the inner handle. Other code sees only the ID, which
/// is unique within the process and never reused.
#[derive(Clone)]
pub struct FileRef {
    id: u64,
    handle: Arc<dyn Any + Send + Sync>,
}

impl FileRef {
    /// Wraps a driver's handle. Dropping `handle` must close the file.
    pub fn new(id: u64, handle: Arc<dyn Any + Send + Sync>) -> Self {
        Self { id, handle }
    }

    /// Returns the ID, which is unique within the process.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// Returns whether another clone exists, so that dropping this one would not close the file.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.handle) > 1
    }

    /// Returns a reference that does not keep the file open.
    pub fn downgrade(&self) -> WeakFileRef {
        WeakFileRef(Arc::downgrade(&self.handle))
    }

    /// Returns the driver's handle if it has type `T`.
    pub fn handle<T: Any>(&self) -> Option<&T> {
        self.handle.downcast_ref()
    }
}

impl fmt::Debug for FileRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FileRef({})", self.id)
    }
}

impl PartialEq for FileRef {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for FileRef {}

/// Observes whether a file is open, without keeping it open.
#[derive(Debug)]
pub struct WeakFileRef(Weak<dyn Any + Send + Sync>);

impl WeakFileRef {
    /// Returns whether any [`FileRef`] to the file is left.
    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Opens a file for reading and writing, and creates it if needed. It is never truncated.
    Create,
    /// Creates a nameless file in memory. The path only selects the threads that serve it.
    Memory,
}
