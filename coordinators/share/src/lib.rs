//! The data path of share groups (KIP-932) as state machines without I/O.
//!
//! A *share partition* is one group's view of one partition.
//!
//! - [`Window`] holds its in-flight records at the partition's leader.
//! - [`ShareCoordinator`] stores its state in a partition of `__share_group_state`.
//! - [`StateApi`] translates between state requests and the five APIs that carry them.
//! - [`Sessions`] holds the share sessions of a broker.
//!
//! Membership and assignment belong to the group coordinator.

#![forbid(unsafe_code)]

mod coordinator;
mod record;
pub mod records;
mod rewind;
mod sessions;
mod state;
mod window;
mod wire;

pub use coordinator::{CoordinatorConfig, Effect, ShareCoordinator};
pub use rewind::{Rewind, Rewound};
pub use sessions::{ClosedSession, ConnectionId, Member, Session, Sessions};
pub(crate) use state::DeliveryState;
pub use state::{
    ShareError, ShareKey, ShareState, StateBatch, StateOperation, StateRequest, StateResult,
};
pub use window::{
    DeadLetter, Demand, LogBatch, OutcomeCounts, Window, WindowConfig, check_acknowledgements,
};
pub use wire::StateApi;

/// The internal topic that stores the state of share partitions.
pub const SHARE_STATE_TOPIC: &str = "__share_group_state";
