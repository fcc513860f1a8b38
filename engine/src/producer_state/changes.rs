//! Tracks which producers have changed since a checkpoint, so that the next one visits only those.

use crate::ids::{Offset, ProducerId};

/// This value of [`Changes::since`] means that any producer may have changed.
const UNTRACKED: Offset = Offset(i64::MIN);
/// The list may be this much longer than the number of producers.
const SURPLUS_MAX: usize = 64;

/// The producers that were added, updated or removed.
#[derive(Debug)]
pub(super) struct Changes {
    /// A producer that was last seen at or after this offset is already listed.
    since: Offset,
    ids: Vec<ProducerId>,
}

impl Changes {
    /// Lists a producer that gets a new batch, unless an earlier batch has listed it.
    #[inline]
    pub(super) fn on_batch(&mut self, id: ProducerId, last_seen: Offset) {
        if last_seen < self.since {
            self.add(id);
        }
    }

    #[cold]
    pub(super) fn add(&mut self, id: ProducerId) {
        if self.since != UNTRACKED {
            self.ids.push(id);
        }
    }

    /// Ends the tracking if listing all `producer_count` producers would cost less.
    pub(super) fn limit(&mut self, producer_count: usize) {
        if self.ids.len() > producer_count + SURPLUS_MAX {
            *self = Self::default();
        }
    }

    /// Returns the ids in ascending order if they are known, and starts again at `since`. `later`
    /// has the producers of the batches from there on.
    pub(super) fn take(
        &mut self,
        since: Offset,
        later: Vec<ProducerId>,
    ) -> Option<Vec<ProducerId>> {
        let mut taken = std::mem::replace(self, Self { since, ids: later });
        taken.ids.sort_unstable();
        taken.ids.dedup();
        (taken.since != UNTRACKED).then_some(taken.ids)
    }
}

impl Default for Changes {
    fn default() -> Self {
        Self { since: UNTRACKED, ids: Vec::new() }
    }
}

/// A copy of the producer state is in no checkpoint.
impl Clone for Changes {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// The changes are no part of the producer state's value.
impl PartialEq for Changes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Changes {}
