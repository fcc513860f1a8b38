//! The I/O interface between Millrace's state machines and the operating system, as plain data.
//!
//! State machines consume [`Completion`] values and emit [`Op`] values. A driver (io_uring, epoll
//! or the simulator) executes the operations. This crate has no driver trait, callbacks, I/O or
//! clock, and depends on no other Millrace crate. It also provides the containers that track
//! pending work (slabs, tickets, deadlines and budgets), and [`task`], which runs an `async fn` as
//! such a state machine.
//!
//! A *turn* is one iteration of a shard's event loop:
//!
//! ```text
//!        completions, now                      ops
//!  driver ───────────────▶ Shard::step ───────────────▶ driver
//!     ▲                                                   │ runs them, inline or in the kernel
//!     └───────────────────────────────────────────────────┘
//! ```
//!
//! Every driver guarantees the following, as tested in `io/uring` and `tests/sim`:
//! - Every operation that carries a [`Token`] gets exactly one completion with that token.
//! - Operations complete in any order, even two on the same file. Where order matters, the caller
//!   waits for the first before it submits the second.
//! - A socket's data is delivered in order, and sent in the order of its [`Op::Send`]s.
//! - A turn delivers at most one [`Completion::Received`] per socket, so the shard can respond with
//!   [`Op::ReceiveInto`] before more data arrives.
//! - Nothing is delivered for a socket after [`Op::Close`].
//! - Messages from one shard to another arrive in the order in which they were sent.

#![forbid(unsafe_code)]

pub mod budget;
mod buffer;
mod completion;
pub mod deadlines;
mod file;
mod op;
pub mod rate;
pub mod recycle;
pub mod reread;
pub mod slab;
pub mod spare;
mod store;
pub mod task;
pub mod ticket;
mod time;
mod tls;
mod work;

pub use buffer::{BufferPool, PooledBuffer};
pub use completion::{CloseReason, Completion, Details, DirEntry, IoError, IoErrorKind};
pub use file::{FileRef, OpenMode, WeakFileRef};
pub use op::{Chunk, Op, SocketLimit};
pub use store::{
    Condition, StoreAction, StoreError, StoreErrorKind, StoreRequest, StoreResponse, StoreResult,
};
pub use time::{Mono, Now, WallMs};
pub use tls::{TlsKey, TlsStep};
pub use work::{Computed, Work, WorkClass};

/// Identifies an operation to the component that submitted it. The driver returns the token in the
/// completion and does not interpret it.
///
/// The shard assigns each component (such as a partition log or the metadata log) an `owner` slot.
/// The component chooses `seq`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token {
    /// The component that submitted the operation. The shard routes the completion by it.
    pub owner: u32,
    /// The number that the component assigned to the operation.
    pub seq: u32,
}

/// The ID of a shard: a thread with its own ring, partitions and connections. IDs count from 0
/// without gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

/// Identifies a connection within its shard. The generation keeps a late completion from being
/// attributed to a newer connection in the same slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SocketId {
    /// The index in the driver's socket table.
    pub slot: u32,
    /// A counter that increases each time the slot is reused.
    pub generation: u32,
}

/// The index of a listening socket, in the order in which the listeners were added to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListenerId(pub u16);
