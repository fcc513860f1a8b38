//! Assigns session ids, checks epochs, and chooses the session to evict.
//!
//! Each shard has its own cache, because a connection stays on one shard. A client that reconnects
//! to another shard gets FETCH_SESSION_ID_NOT_FOUND and starts a new session, as after a restart.

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_io::slab::Key;

use super::next_epoch;
use crate::ErrorCode;

/// Kafka's `MIN_INCREMENTAL_FETCH_SESSION_EVICTION_MS`.
const EVICTION_MS: u64 = 120_000;

/// Orders sessions by their claim to a cache slot: followers rank higher, and then larger sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionRank {
    /// Whether the session belongs to a follower.
    pub is_follower: bool,
    /// The number of partitions in the session.
    pub partitions: usize,
}

#[derive(Debug)]
struct Session {
    key: Key,
    next_epoch: i32,
    uses_topic_ids: bool,
    rank: SessionRank,
    created: Mono,
    last_used: Mono,
}

/// Maps session ids to the keys under which the caller stores their partitions.
#[derive(Debug)]
pub struct SessionCache {
    sessions: BTreeMap<i32, Session>,
    slots_max: usize,
    /// A shard's session ids are `id_step` apart, so no two shards assign the same id.
    id_next: i32,
    id_step: i32,
}

impl SessionCache {
    /// Creates one shard's cache for `slots_max` sessions. `start` is random, so that a session id
    /// from an earlier process is not mistaken for a current one.
    pub fn new(slots_max: usize, shard: u16, shards: u16, start: u32) -> Self {
        let step = i32::from(shards.max(1));
        // 30 bits keep the first id positive.
        let start = (start >> 2).cast_signed();
        // Each id modulo `step` is the shard. The added step avoids id 0, which means no session.
        let id_next = start - start % step + i32::from(shard) + step;
        Self { sessions: BTreeMap::new(), slots_max, id_next, id_step: step }
    }

    /// Checks an incremental fetch and advances the epoch. Returns the session's key, and its rank
    /// for the caller to update.
    #[inline]
    pub fn resume(
        &mut self,
        now: Mono,
        id: i32,
        epoch: i32,
        uses_topic_ids: bool,
    ) -> Result<(Key, &mut SessionRank), ErrorCode> {
        let session = self.sessions.get_mut(&id).ok_or(ErrorCode::FetchSessionIdNotFound)?;
        if session.next_epoch != epoch {
            return Err(ErrorCode::InvalidFetchSessionEpoch);
        }
        if session.uses_topic_ids != uses_topic_ids {
            return Err(ErrorCode::FetchSessionTopicIdError);
        }

        session.next_epoch = next_epoch(epoch);
        session.last_used = now;
        Ok((session.key, &mut session.rank))
    }

    /// Closes a session and returns its key.
    pub fn close(&mut self, id: i32) -> Option<Key> {
        self.sessions.remove(&id).map(|session| session.key)
    }

    /// Creates a session. Returns its id, which is 0 if there is no room, and the key of the session
    /// that it evicted.
    pub fn create(
        &mut self,
        now: Mono,
        key: Key,
        rank: SessionRank,
        uses_topic_ids: bool,
    ) -> (i32, Option<Key>) {
        let mut evicted = None;
        if self.sessions.len() >= self.slots_max {
            let Some(id) = self.evictable(now, rank) else { return (0, None) };
            evicted = self.close(id);
        }

        loop {
            let id = self.id_next;
            let step = self.id_step;
            // An id modulo `step` is the shard. The wrap-around preserves that, and skips id 0.
            self.id_next = id.checked_add(step).unwrap_or(id % step + step);
            // After the ids have wrapped around, an old session may still have this one.
            if let std::collections::btree_map::Entry::Vacant(slot) = self.sessions.entry(id) {
                slot.insert(Session {
                    key,
                    next_epoch: 1,
                    uses_topic_ids,
                    rank,
                    created: now,
                    last_used: now,
                });
                return (id, evicted);
            }
        }
    }

    /// Chooses a session that has been unused for [`EVICTION_MS`], or else the lowest one below
    /// `rank`. A session younger than that time is evicted only from a consumer for a follower.
    fn evictable(&self, now: Mono, rank: SessionRank) -> Option<i32> {
        let is_old = |time: Mono| time.plus_ms(EVICTION_MS) < now;
        let unused = self.sessions.iter().filter(|(_, session)| is_old(session.last_used));
        let lower = self.sessions.iter().filter(|(_, session)| {
            session.rank < rank
                && (is_old(session.created) || session.rank.is_follower != rank.is_follower)
        });

        let chosen = unused.min_by_key(|(_, session)| session.last_used);
        chosen.or_else(|| lower.min_by_key(|(_, session)| session.rank)).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key { slot: 7, generation: 0 };
    const SMALL: SessionRank = SessionRank { is_follower: false, partitions: 1 };
    const LARGE: SessionRank = SessionRank { partitions: 2, ..SMALL };
    const FOLLOWER: SessionRank = SessionRank { is_follower: true, ..SMALL };
    const LATER: Mono = Mono((EVICTION_MS + 1) * 1_000_000);

    /// Returns the cache of shard 1 of 2, whose ids are odd, and the `SMALL` session that fills it.
    fn full_cache() -> (SessionCache, i32) {
        let mut cache = SessionCache::new(1, 1, 2, 77);
        let (id, _) = cache.create(Mono(0), KEY, SMALL, false);
        (cache, id)
    }

    #[test]
    fn an_incremental_fetch_needs_the_id_the_epoch_and_the_same_kind_of_topic_key() {
        let (mut cache, id) = full_cache();
        // The cache belongs to shard 1 of 2, so its ids are odd.
        assert!(id > 0 && id % 2 == 1);
        let mut resume =
            |id, epoch, by_id| cache.resume(Mono(0), id, epoch, by_id).map(|(key, _)| key);
        assert_eq!(resume(id, 1, false), Ok(KEY));
        assert_eq!(resume(id, 1, false), Err(ErrorCode::InvalidFetchSessionEpoch));
        assert_eq!(resume(id, 2, true), Err(ErrorCode::FetchSessionTopicIdError));
        assert_eq!(resume(id + 2, 2, false), Err(ErrorCode::FetchSessionIdNotFound));
    }

    /// This covers the scenario of KAFKA-9137.
    #[test]
    fn a_session_in_use_is_not_evicted_as_unused() {
        let (mut cache, id) = full_cache();
        assert!(cache.resume(LATER, id, 1, false).is_ok());
        assert_eq!(cache.create(LATER, KEY, SMALL, false), (0, None));
        assert_eq!(cache.create(Mono(2 * LATER.0), KEY, SMALL, false).1, Some(KEY));
    }

    #[test]
    fn a_follower_evicts_a_consumer_at_once_and_a_larger_session_does_so_later() {
        let (mut cache, id) = full_cache();
        assert_eq!(cache.create(Mono(0), KEY, LARGE, false), (0, None));
        // The session stays in use, so only its age lets the larger one evict it.
        assert!(cache.resume(LATER, id, 1, false).is_ok());
        assert_eq!(cache.create(LATER, KEY, LARGE, false).1, Some(KEY));
        assert_eq!(cache.create(LATER, KEY, FOLLOWER, false).1, Some(KEY));
        for rank in [LARGE, SessionRank { partitions: 2, ..FOLLOWER }] {
            assert_eq!(cache.create(LATER, KEY, rank, false), (0, None));
        }
    }
}
