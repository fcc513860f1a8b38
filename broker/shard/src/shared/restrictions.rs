//! The connections that exceed a connection limit (`shard/network/screening.rs`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Identifies an open connection on all shards. Its socket id changes when it is handed over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId {
    pub peer: SocketAddr,
    pub local: SocketAddr,
}

/// Why a connection is not admitted as a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restriction {
    /// It waits for its turn.
    Waiting,
    /// It exceeds the rate of its address. A client is closed after a delay.
    Throttled,
    /// A client is closed at once.
    Refused,
    /// It is closed at once, because a newer connection needs its descriptor.
    Evicted,
}

/// The connections that are not admitted. Shard 0 writes them and the other shards read them,
/// because a message could arrive later than the socket that it describes.
#[derive(Debug, Default)]
pub struct Restrictions(Mutex<BTreeMap<ConnectionId, Restriction>>);

impl Restrictions {
    pub(crate) fn set(&self, id: ConnectionId, restriction: Option<Restriction>) {
        match restriction {
            Some(restriction) => self.lock().insert(id, restriction),
            None => self.lock().remove(&id),
        };
    }

    pub(crate) fn get(&self, id: ConnectionId) -> Option<Restriction> {
        self.lock().get(&id).copied()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ConnectionId, Restriction>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
