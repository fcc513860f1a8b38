//! Chooses which of a connection's partitions are read from compressed segments.
//!
//! A block is larger than most fetches, so it must stay in the cache until its reader returns. A
//! connection therefore replays only as many partitions at a time as its share of the cache holds. The
//! others get no records yet, as when `fetch.max.bytes` is reached, and are admitted in rotation.

use std::collections::BTreeMap;

use millrace_blocks::CacheShare;
use millrace_blocks::block::BLOCK_BYTES;
use millrace_io::Mono;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::Key;

use super::subscription::Subscription;
use crate::api::Handler;
use crate::context::{Context, PartitionId};

/// A partition makes way for another after this many bytes. Each return decodes one block again.
const QUANTUM_BYTES: u64 = 4 * BLOCK_BYTES as u64;
/// A read counts as at least this many bytes, because it returns a whole batch.
const READ_BYTES_MIN: u64 = 16 << 10;
/// The bounds and the first value of [`Pace::grace_ms`].
const GRACE_MS_MIN: u64 = 2 * EMPTY_WAIT_MS;
const GRACE_MS_MAX: u64 = 1_000;
const GRACE_MS_FIRST: u64 = 100;
/// A fetch that gets nothing for that reason waits at most this long, in milliseconds.
const EMPTY_WAIT_MS: u64 = 10;
/// A connection gives up its share after this many milliseconds without a compressed read.
const IDLE_MS: u64 = 5_000;
/// The key of the timer for that. No request has it.
pub(crate) const REPLAY_SWEEP_TIMER: Key = Key { slot: u32::MAX, generation: 2 };

/// A partition whose next records are compressed.
#[derive(Clone, Copy, Debug)]
struct Request {
    id: PartitionId,
    bytes_max: u32,
}

impl Request {
    /// Returns the decoded bytes that its reader needs in the cache.
    fn cached_bytes(self) -> u64 {
        u64::from(BLOCK_BYTES) + u64::from(self.bytes_max)
    }
}

#[derive(Clone, Copy, Debug)]
struct Admission {
    cached_bytes: u64,
    read_bytes: u64,
}

/// Learns how soon a client requests a partition again.
///
/// The Java consumer omits a partition until the application has taken its records. A reader that
/// has reached the end of its range omits it for good, and must not wait long for the next ones.
#[derive(Debug)]
struct Pace {
    /// The recent reads whose partition has not been requested since.
    read_at: BTreeMap<PartitionId, Mono>,
    /// How long an omitted partition keeps its place: twice the longest recent absence.
    grace_ms: u64,
}

impl Default for Pace {
    fn default() -> Self {
        Self { read_at: BTreeMap::new(), grace_ms: GRACE_MS_FIRST }
    }
}

impl Pace {
    fn on_fetch(&mut self, now: Mono, is_requested: impl Fn(PartitionId) -> bool) {
        let returned = self.read_at.extract_if(.., |id, _| is_requested(*id));
        if let Some(earliest) = returned.map(|(_, read_at)| read_at).min() {
            let absent_ms = now.since(earliest) / 1_000_000;
            let decayed_ms = self.grace_ms * 7 / 8;
            self.grace_ms = (2 * absent_ms).max(decayed_ms).clamp(GRACE_MS_MIN, GRACE_MS_MAX);
        }
        self.read_at.retain(|_, read_at| now < read_at.plus_ms(GRACE_MS_MAX));
    }

    fn expects(&self, now: Mono, id: PartitionId) -> bool {
        self.read_at.get(&id).is_some_and(|read_at| now < read_at.plus_ms(self.grace_ms))
    }
}

/// The partitions that one connection is replaying.
#[derive(Debug, Default)]
struct Rotation {
    admitted: BTreeMap<PartitionId, Admission>,
    /// The partition that was admitted last.
    latest: Option<PartitionId>,
    pace: Pace,
}

impl Rotation {
    /// Returns the partitions to read now. `requests` must be sorted by id.
    fn choose(&mut self, now: Mono, requests: &[Request], share_bytes: u64) -> Vec<PartitionId> {
        let is_requested = |id| requests.binary_search_by_key(&id, |request| request.id).is_ok();
        self.pace.on_fetch(now, is_requested);
        self.admitted.retain(|id, admission| {
            admission.read_bytes < QUANTUM_BYTES
                && (is_requested(*id) || self.pace.expects(now, *id))
        });

        let mut used: u64 = self.admitted.values().map(|admission| admission.cached_bytes).sum();
        // The share shrinks when further connections begin to replay.
        while used > share_bytes
            && self.admitted.len() > 1
            && let Some((_, admission)) = self.admitted.pop_last()
        {
            used -= admission.cached_bytes;
        }

        let (earlier, later) =
            requests.split_at(requests.partition_point(|request| Some(request.id) <= self.latest));
        for request in later.iter().chain(earlier) {
            if self.admitted.contains_key(&request.id) {
                continue;
            }
            let cached_bytes = request.cached_bytes();
            if used > 0 && used + cached_bytes > share_bytes {
                break;
            }

            used += cached_bytes;
            self.latest = Some(request.id);
            self.admitted.insert(request.id, Admission { cached_bytes, read_bytes: 0 });
        }

        let mut chosen = Vec::new();
        for (id, admission) in &mut self.admitted {
            if let Ok(index) = requests.binary_search_by_key(id, |request| request.id) {
                admission.read_bytes += u64::from(requests[index].bytes_max).max(READ_BYTES_MIN);
                self.pace.read_at.insert(*id, now);
                chosen.push(*id);
            }
        }
        chosen
    }
}

#[derive(Debug)]
struct Replay {
    rotation: Rotation,
    share: CacheShare,
    used_at: Mono,
}

/// The connections of a shard that replay compressed segments.
#[derive(Debug, Default)]
pub(super) struct Replays {
    by_client: BTreeMap<Key, Replay>,
    sweep_at: Option<Mono>,
}

impl Replays {
    /// Marks those deferred partitions of a fetch that are to be read again, and decoded.
    #[cold]
    pub(super) fn admit(
        &mut self,
        cx: &mut Context,
        deadlines: &mut Deadlines<Key>,
        subscription: &mut Subscription,
    ) {
        let Some(fetch) = &mut subscription.fetch else { return };
        let now = cx.now.mono;
        let deferred = subscription.parts.active().filter_map(|(_, entry)| {
            let is_deferred = entry.state.done()?.is_deferred;
            is_deferred
                .then_some(Request { id: entry.state.id?, bytes_max: fetch.bytes_max(entry) })
        });
        let mut requests: Vec<_> = deferred.collect();
        requests.sort_unstable_by_key(|request| request.id);
        if requests.is_empty() {
            return;
        }

        let replay = self.by_client.entry(fetch.to.client).or_insert_with(|| {
            // A client that rarely fetches would otherwise always get the same partitions.
            let start = usize::try_from(cx.random.u32()).unwrap_or(0) % requests.len();
            let rotation = Rotation { latest: Some(requests[start].id), ..Rotation::default() };
            Replay { rotation, share: cx.segment_files.cache().share(), used_at: now }
        });
        replay.used_at = now;

        // A partition that has passed its compressed segments makes way at once.
        for (_, entry) in subscription.parts.active() {
            let part = &entry.state;
            let is_replayed = part.may_decode || part.done().is_some_and(|done| done.is_deferred);
            if !is_replayed && let Some(id) = part.id {
                replay.rotation.admitted.remove(&id);
            }
        }

        let chosen = replay.rotation.choose(now, &requests, replay.share.bytes() as u64);
        cx.counters.replay_reads_deferred.add((requests.len() - chosen.len()) as u64);

        subscription.parts.for_each_active(|_, entry| {
            let part = &mut entry.state;
            if part.id.is_some_and(|id| chosen.binary_search(&id).is_ok()) {
                part.may_decode = true;
                part.is_stale = true;
            }
        });
        // No append would end a wait for the others.
        fetch.deadline = fetch.deadline.map(|deadline| deadline.min(now.plus_ms(EMPTY_WAIT_MS)));
        self.schedule_sweep(now, deadlines);
    }

    fn schedule_sweep(&mut self, now: Mono, deadlines: &mut Deadlines<Key>) {
        if self.sweep_at.is_none() && !self.by_client.is_empty() {
            deadlines.reset(&mut self.sweep_at, Some(now.plus_ms(IDLE_MS / 5)), REPLAY_SWEEP_TIMER);
        }
    }
}

impl Handler<'_> {
    pub(crate) fn sweep_replays(&mut self) {
        let now = self.cx.now.mono;
        let replays = &mut self.api.fetches.replays;
        replays.sweep_at = None;
        replays.by_client.retain(|_, replay| now < replay.used_at.plus_ms(IDLE_MS));
        replays.schedule_sweep(now, &mut self.api.deadlines);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use millrace_wire::Uuid;

    use super::*;

    const SHARE_BYTES: u64 = 6 * BLOCK_BYTES as u64;

    fn choose(rotation: &mut Rotation, ms: u64, indexes: Range<i32>, share_bytes: u64) -> Vec<i32> {
        let request =
            |index| Request { id: PartitionId::new(Uuid(1), index), bytes_max: BLOCK_BYTES };
        let requests: Vec<_> = indexes.map(request).collect();
        let chosen = rotation.choose(Mono(0).plus_ms(ms), &requests, share_bytes);
        chosen.iter().map(|id| id.index).collect()
    }

    #[test]
    fn partitions_that_exceed_the_share_are_replayed_in_rotation() {
        let mut rotation = Rotation::default();
        let rounds: Vec<_> =
            (0..12).map(|ms| choose(&mut rotation, ms, 0..7, SHARE_BYTES)).collect();

        let expected = [[0, 1, 2], [3, 4, 5], [0, 1, 6]].map(|indexes| [indexes; 4]);
        assert_eq!(rounds, expected.concat());
    }

    #[test]
    fn partitions_that_fit_are_always_read_and_one_fits_any_share() {
        let mut rotation = Rotation::default();
        assert!((0..9).all(|ms| choose(&mut rotation, ms, 0..3, SHARE_BYTES) == [0, 1, 2]));
        assert_eq!(choose(&mut rotation, 9, 0..3, 1), [0]);
    }

    #[test]
    fn an_omitted_partition_keeps_its_place_for_twice_the_clients_usual_absence() {
        for (absent_ms, grace_ms) in [(0, GRACE_MS_MIN), (150, 300), (900, GRACE_MS_MAX)] {
            let mut rotation = Rotation::default();
            for round in 0..=21 {
                choose(&mut rotation, round * absent_ms, 0..3, SHARE_BYTES);
            }

            let ends_ms = 21 * absent_ms + grace_ms;
            assert!(choose(&mut rotation, ends_ms - 1, 3..7, SHARE_BYTES).is_empty());
            assert_eq!(choose(&mut rotation, ends_ms, 3..7, SHARE_BYTES), [3, 4, 5]);
        }
    }

    #[test]
    fn a_partition_that_returns_after_losing_its_place_extends_the_grace() {
        let mut rotation = Rotation::default();
        choose(&mut rotation, 0, 0..7, SHARE_BYTES);
        assert_eq!(choose(&mut rotation, GRACE_MS_FIRST, 3..7, SHARE_BYTES), [3, 4, 5]);

        assert!(choose(&mut rotation, 400, 0..3, SHARE_BYTES).is_empty());
        assert_eq!(rotation.pace.grace_ms, 800);
    }
}
