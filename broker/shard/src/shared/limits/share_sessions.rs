//! The share sessions of a node. A member may use its session on any shard, so they need a lock.
//! They are divided into stripes by member id, so that different members rarely use the same one.

use std::sync::{Mutex, MutexGuard, PoisonError};

use millrace_engine::crc::crc32c;
use millrace_share::Sessions;

const STRIPES: usize = 64;

/// The state that [`ShareSessions`] needs in addition to `SharedState::share_sessions`.
#[derive(Debug)]
pub(crate) struct SessionStripes {
    /// All stripes but the first.
    others: [Mutex<Sessions>; STRIPES - 1],
    /// It is held while a session opens, so that the node's limit is exact.
    opening: Mutex<()>,
}

impl Default for SessionStripes {
    fn default() -> Self {
        Self { others: std::array::from_fn(|_| Mutex::default()), opening: Mutex::default() }
    }
}

/// All share sessions. A caller must not hold two stripes at once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShareSessions<'a> {
    pub(crate) first: &'a Mutex<Sessions>,
    pub(crate) stripes: &'a SessionStripes,
}

impl<'a> ShareSessions<'a> {
    /// Locks the stripe with the sessions of a member.
    pub(crate) fn of_member(self, id: &str) -> MutexGuard<'a, Sessions> {
        let stripe = crc32c(id.as_bytes()) as usize % STRIPES;
        lock(stripe.checked_sub(1).map_or(self.first, |other| &self.stripes.others[other]))
    }

    /// Locks a member's stripe to open a session. It also returns how many sessions that stripe
    /// may have, if the node may have `count_max`.
    pub(crate) fn for_opening(
        self,
        id: &str,
        count_max: usize,
    ) -> (MutexGuard<'a, Sessions>, usize) {
        let _opening = lock(&self.stripes.opening);
        // A session that an earlier caller is still opening is counted, as its stripe is locked.
        let room = count_max.saturating_sub(self.count());
        let sessions = self.of_member(id);
        let stripe_max = sessions.count() + room;
        (sessions, stripe_max)
    }

    /// Locks each stripe in turn.
    pub(crate) fn each(self) -> impl Iterator<Item = MutexGuard<'a, Sessions>> {
        std::iter::once(self.first).chain(&self.stripes.others).map(lock)
    }

    /// The number of open sessions.
    pub(crate) fn count(self) -> usize {
        self.each().map(|sessions| sessions.count()).sum()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use millrace_io::ShardId;
    use millrace_io::slab::Slab;

    use super::{Mutex, SessionStripes, ShareSessions};

    #[test]
    fn members_use_different_locks_and_one_limit() {
        let all = ShareSessions { first: &Mutex::default(), stripes: &SessionStripes::default() };
        let connection = (ShardId(0), Slab::new(1).insert(()));
        let open = |member: usize| {
            let id = format!("member-{member}");
            let (mut sessions, count_max) = all.for_opening(&id, 20);
            sessions.open("group", &id, ShardId(0), connection, count_max).is_ok()
        };

        assert_eq!((0..30).filter(|member| open(*member)).count(), 20);
        assert!(open(0), "a member may replace its session at the limit");
        assert_eq!(all.count(), 20);
        assert!(all.each().all(|sessions| sessions.count() < 5));
    }
}
