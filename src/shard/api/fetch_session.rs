//! Incremental fetch sessions: a client lists its partitions once and then sends only changes.
//!
//! This module holds only the session state; the Fetch handler reads logs and writes responses.
//! Each shard has its own cache, because a connection stays on one shard. A client that reconnects
//! to another shard gets FETCH_SESSION_ID_NOT_FOUND and starts a new session, as after a restart.
//!
//! ```text
//! id 0, epoch 0    full fetch; creates a session if there is room → new id, or 0
//! id n, epoch 0    the same, after dropping session n
//! any,  epoch -1   full fetch without a session; drops session n
//! id n, epoch e    incremental; e must be the session's next epoch → error 70, 71 or 106 if not
//! ```
//!
//! Source: KIP-227, KIP-516.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_io::Mono;
use millrace_wire::Uuid;

/// Sessions unused for longer than this may be evicted for new ones, ms
/// (Kafka: `MIN_INCREMENTAL_FETCH_SESSION_EVICTION_MS`).
const EVICTION_MS: u64 = 120_000;

/// Identifies a topic in a session: by id from Fetch version 13, and by name before that.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TopicKey {
    /// Shares the metadata image's allocation of the name if the topic exists.
    Name(Arc<str>),
    Id(Uuid),
}

/// The fetch parameters of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SessionPartition {
    pub topic: TopicKey,
    pub partition: i32,
    /// The leader epoch known to the client, or -1.
    pub current_leader_epoch: i32,
    pub fetch_offset: i64,
    /// The epoch of the last record that the client fetched, or -1.
    pub last_fetched_epoch: i32,
    /// The most bytes to return for this partition.
    pub partition_max_bytes: i32,
    /// The follower's log start offset, or -1 for a consumer.
    pub log_start_offset: i64,
}

/// The offsets last returned for a partition. Responses omit partitions that have not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reported {
    high_watermark: i64,
    log_start_offset: i64,
}

const NOTHING_REPORTED: Reported = Reported { high_watermark: -1, log_start_offset: -1 };

#[derive(Debug)]
struct Cached {
    partition: SessionPartition,
    reported: Reported,
}

#[derive(Debug)]
struct Session {
    /// The epoch that the next incremental fetch must carry. It wraps from 2^31 - 1 to 1.
    next_epoch: i32,
    uses_topic_ids: bool,
    last_used: Mono,
    /// The partitions in read order. A partition that returned records moves to the end.
    turns: BTreeMap<u64, Cached>,
    turn_of: BTreeMap<(TopicKey, i32), u64>,
    turn_next: u64,
}

impl Session {
    fn put(&mut self, partition: SessionPartition) {
        let key = (partition.topic.clone(), partition.partition);
        if let Some(cached) = self.turn_of.get(&key).and_then(|turn| self.turns.get_mut(turn)) {
            cached.partition = partition;
            return;
        }
        self.turn_of.insert(key, self.turn_next);
        self.turns.insert(self.turn_next, Cached { partition, reported: NOTHING_REPORTED });
        self.turn_next += 1;
    }

    fn forget(&mut self, topic: &TopicKey, partition: i32) {
        if let Some(turn) = self.turn_of.remove(&(topic.clone(), partition)) {
            self.turns.remove(&turn);
        }
    }
}

/// How a fetch relates to a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchKind {
    /// The request and the response list all partitions, and no session is created.
    Sessionless,
    /// Like `Sessionless`, but a session is created if the cache has room.
    Full,
    /// The session supplies the partitions, and the response lists only those that changed.
    Incremental {
        /// The id of the existing session.
        session_id: i32,
    },
}

/// The reason an incremental fetch is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionError {
    /// 70 FETCH_SESSION_ID_NOT_FOUND.
    NotFound,
    /// 71 INVALID_FETCH_SESSION_EPOCH.
    Epoch,
    /// 106 FETCH_SESSION_TOPIC_ID_ERROR: the request and the session disagree on using topic ids.
    TopicIds,
}

/// The parts of a Fetch request that concern sessions.
#[derive(Debug)]
pub(crate) struct SessionRequest {
    /// The session id, or 0 for none.
    pub session_id: i32,
    /// 0 creates a session and -1 uses none. Other values number the fetches within a session.
    pub session_epoch: i32,
    /// True if the request identifies topics by id.
    pub uses_topic_ids: bool,
    pub partitions: Vec<SessionPartition>,
    /// The partitions to remove from the session.
    pub forgotten: Vec<(TopicKey, i32)>,
}

/// The fetch session cache of one shard.
#[derive(Debug)]
pub(crate) struct FetchSessions {
    sessions: BTreeMap<i32, Session>,
    slots_max: usize,
    /// A shard's session ids are `id_step` apart, so no two shards assign the same id.
    id_next: i32,
    id_step: i32,
}

impl FetchSessions {
    /// Creates a cache for `slots_max` sessions, which is this shard's share of
    /// `max.incremental.fetch.session.cache.slots`. `start` is random, so that a session id from an
    /// earlier process is not mistaken for a current one.
    pub(crate) fn new(slots_max: usize, shard: u16, shards: u16, start: u32) -> Self {
        let step = i32::from(shards.max(1));
        let start = i32::try_from(start >> 2).unwrap_or(1);
        let id_next = start - start % step + i32::from(shard) + step;
        Self { sessions: BTreeMap::new(), slots_max, id_next, id_step: step }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Begins a fetch: checks and updates the session, and returns the partitions to read.
    pub(crate) fn begin(
        &mut self,
        now: Mono,
        request: SessionRequest,
    ) -> Result<(FetchKind, Vec<SessionPartition>), SessionError> {
        let SessionRequest { session_id, session_epoch, uses_topic_ids, partitions, forgotten } =
            request;
        if (-1..=0).contains(&session_epoch) {
            self.sessions.remove(&session_id);
            let kind = if session_epoch == 0 { FetchKind::Full } else { FetchKind::Sessionless };
            return Ok((kind, once_each(partitions)));
        }
        let session = self.sessions.get_mut(&session_id).ok_or(SessionError::NotFound)?;
        if session.next_epoch != session_epoch {
            return Err(SessionError::Epoch);
        }
        if session.uses_topic_ids != uses_topic_ids {
            return Err(SessionError::TopicIds);
        }
        for partition in partitions {
            session.put(partition);
        }
        for (topic, partition) in &forgotten {
            session.forget(topic, *partition);
        }
        if session.turns.is_empty() {
            self.sessions.remove(&session_id);
            return Ok((FetchKind::Sessionless, Vec::new()));
        }
        session.next_epoch = next_epoch(session_epoch);
        session.last_used = now;
        let partitions = session.turns.values().map(|cached| cached.partition.clone()).collect();
        Ok((FetchKind::Incremental { session_id }, partitions))
    }

    /// Creates a session from a completed full fetch. Returns its id, or 0 if the cache is full.
    pub(crate) fn create(
        &mut self,
        now: Mono,
        uses_topic_ids: bool,
        responded: impl Iterator<Item = (SessionPartition, i64, i64)>,
    ) -> i32 {
        if self.sessions.len() >= self.slots_max && !self.evict(now) {
            return 0;
        }
        let id = self.id_next;
        self.id_next = id.checked_add(self.id_step).unwrap_or(id % self.id_step + self.id_step);
        let mut session = Session {
            next_epoch: 1,
            uses_topic_ids,
            last_used: now,
            turns: BTreeMap::new(),
            turn_of: BTreeMap::new(),
            turn_next: 0,
        };
        for (partition, high_watermark, log_start_offset) in responded {
            let key = (partition.topic.clone(), partition.partition);
            session.put(partition);
            if let Some(cached) =
                session.turn_of.get(&key).and_then(|turn| session.turns.get_mut(turn))
            {
                cached.reported = Reported { high_watermark, log_start_offset };
            }
        }
        self.sessions.insert(id, session);
        id
    }

    /// Evicts the least recently used session if it has been idle for longer than [`EVICTION_MS`].
    fn evict(&mut self, now: Mono) -> bool {
        let oldest = self.sessions.iter().min_by_key(|(_, session)| session.last_used);
        let Some((id, session)) = oldest else { return false };
        if now.since(session.last_used) <= EVICTION_MS * 1_000_000 {
            return false;
        }
        let id = *id;
        self.sessions.remove(&id).is_some()
    }

    /// Returns each partition of a session with the high watermark and log start offset last sent
    /// to the client, in the order of [`Self::begin`]. Returns nothing for an unknown session.
    pub(crate) fn known(
        &self,
        session_id: i32,
    ) -> impl Iterator<Item = (&SessionPartition, (i64, i64))> {
        let all = self.sessions.get(&session_id).into_iter().flat_map(|it| it.turns.values());
        all.map(|Cached { partition, reported }| {
            (partition, (reported.high_watermark, reported.log_start_offset))
        })
    }

    /// Records a partition's result and returns true if it belongs in the incremental response.
    ///
    /// A partition with records moves to the end of the read order, for fairness. A partition with
    /// an error is included in every response until the error clears.
    pub(crate) fn note_response(
        &mut self,
        session_id: i32,
        topic: &TopicKey,
        partition: i32,
        response: Returned,
    ) -> bool {
        let Some(session) = self.sessions.get_mut(&session_id) else { return true };
        let key = (topic.clone(), partition);
        let Some(turn) = session.turn_of.get_mut(&key) else { return true };
        let Some(cached) = session.turns.get_mut(turn) else { return true };
        let reported = Reported {
            high_watermark: response.high_watermark,
            log_start_offset: response.log_start_offset,
        };
        let include = response.has_records || response.failed || cached.reported != reported;
        // Once the error clears, the client must receive the offsets again.
        cached.reported = if response.failed { NOTHING_REPORTED } else { reported };
        if response.has_records
            && let Some(cached) = session.turns.remove(turn)
        {
            *turn = session.turn_next;
            session.turn_next += 1;
            session.turns.insert(*turn, cached);
        }
        include
    }
}

/// Deduplicates partitions as Kafka does: each keeps its first position and its last parameters.
///
/// Real clients send no duplicates, so the common case is only a scan of each topic.
fn once_each(partitions: Vec<SessionPartition>) -> Vec<SessionPartition> {
    let mut topics = BTreeSet::new();
    let repeats = partitions.chunk_by(|a, b| a.topic == b.topic).any(|of_topic| {
        let mut indexes: Vec<i32> = of_topic.iter().map(|partition| partition.partition).collect();
        indexes.sort_unstable();
        !topics.insert(&of_topic[0].topic) || indexes.windows(2).any(|two| two[0] == two[1])
    });
    if !repeats {
        return partitions;
    }
    let mut place_of: BTreeMap<(TopicKey, i32), usize> = BTreeMap::new();
    let mut once: Vec<SessionPartition> = Vec::with_capacity(partitions.len());
    for partition in partitions {
        let place =
            *place_of.entry((partition.topic.clone(), partition.partition)).or_insert(once.len());
        match once.get_mut(place) {
            Some(before) => *before = partition,
            None => once.push(partition),
        }
    }
    once
}

/// A summary of one partition's response entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Returned {
    /// The high watermark, or -1.
    pub high_watermark: i64,
    /// The log start offset, or -1.
    pub log_start_offset: i64,
    pub has_records: bool,
    /// True if the entry has an error or a diverging epoch.
    pub failed: bool,
}

const fn next_epoch(epoch: i32) -> i32 {
    if epoch == i32::MAX { 1 } else { epoch + 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition(partition: i32, fetch_offset: i64) -> SessionPartition {
        SessionPartition {
            topic: TopicKey::Name("t".into()),
            partition,
            current_leader_epoch: -1,
            fetch_offset,
            last_fetched_epoch: -1,
            partition_max_bytes: 1 << 20,
            log_start_offset: -1,
        }
    }

    fn request(
        session_id: i32,
        session_epoch: i32,
        partitions: Vec<SessionPartition>,
    ) -> SessionRequest {
        SessionRequest {
            session_id,
            session_epoch,
            uses_topic_ids: false,
            partitions,
            forgotten: Vec::new(),
        }
    }

    fn session_of(sessions: &mut FetchSessions, partitions: &[SessionPartition]) -> i32 {
        let (kind, _) = sessions.begin(Mono(0), request(0, 0, partitions.to_vec())).expect("full");
        assert_eq!(kind, FetchKind::Full);
        sessions.create(
            Mono(0),
            false,
            partitions.iter().map(|partition| (partition.clone(), 10, 0)),
        )
    }

    #[test]
    fn an_incremental_fetch_reads_what_the_session_remembers() {
        let mut sessions = FetchSessions::new(10, 1, 2, 77);
        let id = session_of(&mut sessions, &[partition(0, 5), partition(1, 6)]);
        assert!(id > 0 && id % 2 == 1);
        let (kind, partitions) =
            sessions.begin(Mono(0), request(id, 1, vec![partition(1, 9)])).expect("known");
        assert_eq!(kind, FetchKind::Incremental { session_id: id });
        assert_eq!(partitions, [partition(0, 5), partition(1, 9)]);
        assert_eq!(sessions.begin(Mono(0), request(id, 1, vec![])), Err(SessionError::Epoch));
        assert_eq!(
            sessions.begin(Mono(0), request(id + 2, 1, vec![])),
            Err(SessionError::NotFound)
        );
    }

    #[test]
    fn unchanged_partitions_stay_out_of_the_answer_and_served_ones_go_last() {
        let mut sessions = FetchSessions::new(10, 0, 1, 0);
        let id = session_of(&mut sessions, &[partition(0, 0), partition(1, 0)]);
        let topic = TopicKey::Name("t".into());
        let same =
            Returned { high_watermark: 10, log_start_offset: 0, has_records: false, failed: false };
        assert!(!sessions.note_response(id, &topic, 0, same));
        assert!(sessions.note_response(id, &topic, 1, Returned { high_watermark: 11, ..same }));
        assert!(sessions.note_response(id, &topic, 0, Returned { has_records: true, ..same }));
        let (_, partitions) = sessions.begin(Mono(0), request(id, 1, vec![])).expect("known");
        assert_eq!(
            partitions.iter().map(|partition| partition.partition).collect::<Vec<_>>(),
            [1, 0]
        );
        assert!(sessions.note_response(id, &topic, 0, Returned { failed: true, ..same }));
        assert!(
            sessions.note_response(id, &topic, 0, same),
            "sent again once the error has passed"
        );
    }

    #[test]
    fn a_partition_that_is_named_twice_is_asked_once() {
        let mut sessions = FetchSessions::new(10, 0, 1, 0);
        let other = SessionPartition { topic: TopicKey::Name("u".into()), ..partition(0, 1) };
        let partitions =
            vec![partition(1, 5), other.clone(), partition(0, 6), partition(1, 7), other.clone()];
        let (_, once) = sessions.begin(Mono(0), request(0, 0, partitions)).expect("no session");
        assert_eq!(once, [partition(1, 7), other.clone(), partition(0, 6)]);
        let partitions = vec![partition(1, 5), partition(0, 6), other];
        let (_, once) = sessions.begin(Mono(0), request(0, -1, partitions.clone())).expect("none");
        assert_eq!(once, partitions, "nothing changes where nothing is repeated");
    }

    #[test]
    fn a_session_without_partitions_ends() {
        let mut sessions = FetchSessions::new(10, 0, 1, 0);
        let id = session_of(&mut sessions, &[partition(0, 0)]);
        let forget = SessionRequest {
            forgotten: vec![(TopicKey::Name("t".into()), 0)],
            ..request(id, 1, vec![])
        };
        assert_eq!(sessions.begin(Mono(0), forget), Ok((FetchKind::Sessionless, vec![])));
        assert!(sessions.is_empty());
    }

    #[test]
    fn a_full_cache_evicts_only_what_was_unused_long_enough() {
        let mut sessions = FetchSessions::new(1, 0, 1, 0);
        assert_ne!(session_of(&mut sessions, &[partition(0, 0)]), 0);
        assert_eq!(session_of(&mut sessions, &[partition(0, 0)]), 0, "no room, no session");
        let later = Mono(0).plus_ms(EVICTION_MS + 1);
        assert_ne!(sessions.create(later, false, std::iter::empty()), 0);
        assert_eq!(sessions.len(), 1);
    }

    #[test]
    fn naming_topics_the_other_way_is_refused() {
        let mut sessions = FetchSessions::new(1, 0, 1, 0);
        let id = session_of(&mut sessions, &[partition(0, 0)]);
        let by_id =
            SessionRequest { uses_topic_ids: true, ..request(id, 1, vec![partition(1, 0)]) };
        assert_eq!(sessions.begin(Mono(0), by_id), Err(SessionError::TopicIds));
    }
}
