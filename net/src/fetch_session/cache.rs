//! Assigns session ids, checks epochs, and chooses the session to evict.
//!
//! Each shard has its own cache, because a connection stays on one shard. A client that reconnects
//! to another shard gets FETCH_SESSION_ID_NOT_FOUND and starts a new session, as after a restart.
//!
//! The sessions of consumers take their slots from a budget that the caches of a node share. Those
//! of followers take none: their number follows from the size of the cluster, and they neither evict
//! a consumer nor depend on what consumers leave.

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_io::budget::{Budget, Reservation};
use millrace_io::slab::Key;

use super::next_epoch;
use crate::ErrorCode;

/// Kafka's `MIN_INCREMENTAL_FETCH_SESSION_EVICTION_MS`.
const EVICTION_MS: u64 = 120_000;

/// Orders sessions by their claim to a cache slot: among those of one kind, larger ones rank higher.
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
    /// A consumer's slot in the node's budget.
    slot: Option<Reservation>,
}

impl Session {
    fn is_unused(&self, now: Mono) -> bool {
        self.last_used.plus_ms(EVICTION_MS) < now
    }
}

/// Maps session ids to the keys under which the caller stores their partitions.
#[derive(Debug)]
pub struct SessionCache {
    sessions: BTreeMap<i32, Session>,
    /// The most sessions of consumers in this cache, and also the most of followers.
    slots_max: usize,
    consumer_slots: Budget,
    followers: usize,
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
        Self {
            sessions: BTreeMap::new(),
            slots_max,
            consumer_slots: Budget::new(slots_max),
            followers: 0,
            id_next,
            id_step: step,
        }
    }

    /// Makes the sessions of consumers take their slots from a budget that other caches share.
    #[must_use]
    pub fn sharing(self, consumer_slots: Budget) -> Self {
        Self { consumer_slots, ..self }
    }

    /// Returns whether a consumer has a session in this cache.
    pub fn has_consumers(&self) -> bool {
        self.sessions.len() > self.followers
    }

    /// Returns the ids of the consumers' unused sessions if the budget has no slot left. The caller
    /// should close them, because another cache cannot evict them.
    pub fn surplus(&self, now: Mono) -> Vec<i32> {
        if self.has_free_slot() {
            return Vec::new();
        }
        let unused = self.of_kind(false).filter(|(_, session)| session.is_unused(now));
        unused.map(|(id, _)| *id).collect()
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
        self.remove(id).map(|session| session.key)
    }

    fn remove(&mut self, id: i32) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        self.followers -= usize::from(session.rank.is_follower);
        Some(session)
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
        let mut slot = None;
        let has_room = if rank.is_follower {
            self.followers < self.slots_max
        } else {
            slot = self.take_slot();
            slot.is_some()
        };

        let mut evicted = None;
        if !has_room {
            let session = self.evictable(now, rank).and_then(|id| self.remove(id));
            let Some(session) = session else { return (0, None) };
            slot = session.slot;
            evicted = Some(session.key);
        } else if rank.is_follower {
            // A follower leaves its session behind whenever it reconnects to another shard.
            evicted = self.longest_unused(now, rank).and_then(|id| self.close(id));
        }
        self.followers += usize::from(rank.is_follower);

        loop {
            let id = self.id_next;
            let step = self.id_step;
            // An id modulo `step` is the shard. The wrap-around preserves that, and skips id 0.
            self.id_next = id.checked_add(step).unwrap_or(id % step + step);
            // After the ids have wrapped around, an old session may still have this one.
            if let std::collections::btree_map::Entry::Vacant(entry) = self.sessions.entry(id) {
                entry.insert(Session {
                    key,
                    next_epoch: 1,
                    uses_topic_ids,
                    rank,
                    created: now,
                    last_used: now,
                    slot,
                });
                return (id, evicted);
            }
        }
    }

    /// This takes no lock, because a client without a session requests one in every fetch.
    fn has_free_slot(&self) -> bool {
        self.consumer_slots.used() < self.consumer_slots.limit()
    }

    fn take_slot(&self) -> Option<Reservation> {
        let has_room =
            self.sessions.len() - self.followers < self.slots_max && self.has_free_slot();
        if has_room { self.consumer_slots.try_reserve(1, 0) } else { None }
    }

    fn of_kind(&self, is_follower: bool) -> impl Iterator<Item = (&i32, &Session)> {
        self.sessions.iter().filter(move |(_, session)| session.rank.is_follower == is_follower)
    }

    /// Chooses among the sessions of the same kind as `rank` that are unused for [`EVICTION_MS`].
    fn longest_unused(&self, now: Mono, rank: SessionRank) -> Option<i32> {
        let unused = self.of_kind(rank.is_follower).filter(|(_, session)| session.is_unused(now));
        unused.min_by_key(|(_, session)| session.last_used).map(|(id, _)| *id)
    }

    /// Chooses an unused session of the same kind, or else the lowest one below `rank` that is older
    /// than [`EVICTION_MS`].
    fn evictable(&self, now: Mono, rank: SessionRank) -> Option<i32> {
        self.longest_unused(now, rank).or_else(|| {
            let lower = self.of_kind(rank.is_follower).filter(|(_, session)| {
                session.rank < rank && session.created.plus_ms(EVICTION_MS) < now
            });
            lower.min_by_key(|(_, session)| session.rank).map(|(id, _)| *id)
        })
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
    fn a_larger_session_evicts_a_smaller_one_only_after_a_time() {
        let (mut cache, id) = full_cache();
        assert_eq!(cache.create(Mono(0), KEY, LARGE, false), (0, None));
        // The session stays in use, so only its age lets the larger one evict it.
        assert!(cache.resume(LATER, id, 1, false).is_ok());
        assert_eq!(cache.create(LATER, KEY, LARGE, false).1, Some(KEY));
    }

    #[test]
    fn followers_and_consumers_never_take_each_others_slots() {
        let (mut cache, consumer) = full_cache();
        let (follower, evicted) = cache.create(LATER, KEY, FOLLOWER, false);
        assert!(follower != 0 && evicted.is_none());
        assert_eq!(cache.create(LATER, KEY, FOLLOWER, false), (0, None), "followers are bounded");

        assert_eq!(cache.close(consumer), Some(KEY));
        assert_ne!(cache.create(LATER, KEY, SMALL, false).0, 0);
    }

    #[test]
    fn a_new_follower_session_replaces_an_unused_one_although_there_is_room() {
        let mut cache = SessionCache::new(10, 0, 1, 77);
        cache.create(Mono(0), KEY, FOLLOWER, false);
        assert_eq!(cache.create(Mono(0), KEY, FOLLOWER, false).1, None);
        assert_eq!(cache.create(LATER, KEY, FOLLOWER, false).1, Some(KEY));
    }

    #[test]
    fn one_cache_may_take_all_shared_slots_and_returns_the_unused_ones() {
        let slots = Budget::new(2);
        let [mut first, mut second] =
            [0, 1].map(|shard| SessionCache::new(2, shard, 2, 77).sharing(slots.clone()));
        let (unused, _) = first.create(Mono(0), KEY, SMALL, false);
        assert!(first.surplus(LATER).is_empty(), "a slot is still free");

        assert_ne!(first.create(LATER, KEY, SMALL, false).0, 0);
        assert_eq!(second.create(LATER, KEY, SMALL, false), (0, None));
        assert_eq!(first.surplus(LATER), [unused]);

        first.close(unused);
        assert_ne!(second.create(LATER, KEY, SMALL, false).0, 0);
    }
}
