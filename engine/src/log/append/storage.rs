//! The states of a log whose disk is full. `append/space.rs` has the transitions.

use millrace_io::Mono;

/// Whether the disk accepts writes, or the current step of recovering from a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    Healthy,
    /// The segment is being truncated to the written end, and the next segment's file removed.
    Truncating {
        retry_at: Mono,
    },
    /// The log is waiting to probe for free space.
    Full {
        retry_at: Mono,
    },
    /// The log is probing for free space by preallocating blocks.
    Probing {
        retry_at: Mono,
    },
}

/// Where a batch comes from, which decides how much of a disk's headroom it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Producer,
    Leader,
}
