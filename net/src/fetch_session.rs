//! Incremental fetch sessions: a client lists its partitions once and then sends only changes.
//!
//! ```text
//! id 0, epoch 0    full fetch; creates a session if there is room → new id, or 0
//! id n, epoch 0    the same, after closing session n
//! any,  epoch -1   full fetch without a session; closes session n
//! id n, epoch e    incremental; e must be the session's next epoch → error 70, 71 or 106 if not
//! ```
//!
//! A broker keeps the ids and epochs in a [`SessionCache`], and each session's partitions in a
//! [`FetchSet`]. A follower uses a [`ClientSession`]. Source: KIP-227, KIP-516.

mod cache;
mod client;
mod set;

pub use cache::{SessionCache, SessionRank};
pub use client::ClientSession;
pub use set::{Entry, FetchSet, TopicKey};

/// Returns the epoch of the fetch that follows the one with `epoch`.
const fn next_epoch(epoch: i32) -> i32 {
    if epoch == i32::MAX { 1 } else { epoch + 1 }
}
