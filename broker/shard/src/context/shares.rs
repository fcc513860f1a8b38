//! Requests from a share session to the shard that owns a partition, and their responses.

use std::sync::Arc;

use millrace_io::Chunk;
use millrace_net::messages::share_fetch::{AcknowledgementBatch, AcquiredRecords};
use millrace_share::{Demand, Member, ShareError};

use crate::context::OwnerResponse;
use crate::setup::Setup;
use crate::shared::limits::ShareSessions;

/// A member's request for one share partition.
#[derive(Debug)]
pub(crate) struct ShareRequest {
    pub member: Arc<Member>,
    pub action: ShareAction,
}

#[derive(Debug)]
pub(crate) enum ShareAction {
    /// Applies acknowledgements. The response follows when they are stored.
    Acknowledge(Vec<AcknowledgementBatch>),
    /// Acquires records, or registers a waiter if there are none.
    Acquire(AcquireLimits),
    /// Reports whether there are records, and registers a waiter if there are none.
    Watch { min_bytes: u64 },
    /// Removes the waiter with this number, or passes its wake-up on. There is no response.
    Unwatch(u64),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct AcquireLimits {
    pub demand: Demand,
    pub min_bytes: u64,
    pub max_bytes: u32,
    /// The response has no records yet, so the first batch may exceed `max_bytes`.
    pub is_first: bool,
    /// The number of the fetch's waiter, which this request replaces.
    pub waiter: Option<u64>,
}

#[derive(Debug)]
pub(crate) enum ShareResponse {
    Acknowledged(Result<(), ShareError>),
    /// The acquired offsets, and the whole batches that contain them.
    Acquired(Vec<AcquiredRecords>, Chunk),
    /// The partition has records.
    Ready,
    /// A waiter was registered. Without `is_at_end`, the partition is loading or its window is full.
    Waiting {
        waiter: u64,
        is_at_end: bool,
    },
    /// A second response after `Waiting`. The fetch must acquire or unwatch, because no other
    /// waiter is woken until it does.
    Woken,
    /// A second response after `Waiting`: the share partition was unloaded.
    Unloaded(ShareError),
    /// The fetch gets no records from this partition, and does not wait for it.
    Ended(Option<ShareError>),
}

impl ShareAction {
    /// Builds the error response.
    pub(crate) fn refuse(&self, error: ShareError) -> ShareResponse {
        match self {
            Self::Acknowledge(_) => ShareResponse::Acknowledged(Err(error)),
            Self::Acquire(_) | Self::Watch { .. } => ShareResponse::Ended(Some(error)),
            Self::Unwatch(_) => ShareResponse::Unloaded(error),
        }
    }
}

impl From<ShareResponse> for OwnerResponse {
    fn from(response: ShareResponse) -> Self {
        Self::Share(Box::new(response))
    }
}

/// Returns the broker's share sessions. A lock must be released before any other component runs.
pub(crate) fn share_sessions(setup: &Setup) -> ShareSessions<'_> {
    ShareSessions {
        first: &setup.shared.share_sessions,
        stripes: &setup.shared.limits.share_sessions,
    }
}
