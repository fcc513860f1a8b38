//! The follower side of replication: fetches batches from leaders and appends them unchanged.
//!
//! ```text
//! Fetch (all partitions of one leader)
//!   ├─▶ batches ──────────────▶ append all of them ────────────────────────▶ next Fetch
//!   ├─▶ diverging epoch ──────▶ truncate ──────────────────────────────────▶ next Fetch
//!   └─▶ offset out of range ──▶ ListOffsets ──▶ truncate or reset the log ─▶ next Fetch
//! ```
//!
//! A fetch acknowledges all earlier records, so it is sent only when they are as durable as the
//! topic's durability contract requires. Source: KIP-101, KIP-279, KIP-595.
//!
//! Replicas that lack committed records fetch on a second connection to their leader, so that no
//! producer waits for their large responses. An offset below the leader's high watermark neither
//! commits records nor admits a replica to the ISR, so they fetch while they still append.
//!
//! The other replicas of a shard use a connection that all shards share (`following/shared.rs`),
//! unless the shard needs its own (`following/connection.rs`).

mod connection;
mod exchange;
mod fetcher;
pub(super) mod shared;
mod slow_disks;

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_engine::{
    BatchIter, BatchView, DeletionCause, Log, Offset, ProducerRules, TimestampPlan, ValidatedBatch,
};
use millrace_io::deadlines::{Deadlines, earliest};
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::REQUESTS_MAX;
use millrace_io::{Mono, WallMs};
use millrace_logging::target;
use millrace_net::fetch_response::ReplicaData;
use millrace_net::fetch_session::ClientSession;
use millrace_net::header::read_response;
use millrace_net::messages::fetch::FetchPartition;
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::BrokerId;
use tracing::error;

use self::exchange::{INTERRUPTION, Unusable};
use self::fetcher::{Fetcher, Transport};
use self::shared::{Call, SharedResponse};
use self::slow_disks::has_several_disks;
use crate::context::{Context, NodeCondition, OffsetSpec, PartitionId, Recipient};
use crate::network::{Channel, InFlightRequest, Network};
use crate::replicas::copies::Wait;
use crate::replicas::leading::Role;
use crate::replicas::partitions::{Partition, Partitions};
use crate::replicas::reports::Reports;
use crate::replicas::truncation::{Divergence, Truncation};
use crate::replicas::{LogNotice, Mismatch, ReplicaEvent, Replicas, Timer};

/// How long a fetch may stay parked at a leader while it omits a partition that the leader has just
/// taken over. This is also the first backoff after an error, because a leader often learns of its
/// election slightly later than its followers.
const SOON_MS: u64 = 20;
/// A fetcher without partitions keeps its connection for this long, because one often returns.
const UNUSED_MS: u64 = 10_000;
/// How often the pause after a corrupt batch doubles, starting from `replica.fetch.backoff.ms`.
const BACKOFF_DOUBLINGS_MAX: u32 = 3;
/// The pause between the fetches of a replica that is skipping to the end of the tier.
const TIER_SKIP_BACKOFF_MS: u64 = 100;
/// How often a fetcher checks a condition whose end causes no event, such as a sick node.
const RECHECK_MS: u64 = 100;
/// The pause after ListOffsets has failed for a partition.
const SEEK_BACKOFF_MS: u64 = 1_000;

/// The fetch state of a followed partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The partition is included in the next fetch.
    Fetching,
    /// The log is being truncated.
    Truncating,
    /// The log end offset is out of the leader's range. ListOffsets asks for this offset:
    /// first for the leader's start offset and then for its end offset.
    Seeking(OffsetSpec),
    /// The replica cannot write or is incomplete, so only the leader's start offset is requested.
    Trimming,
    /// The partition backs off until this time.
    BackingOff(Mono),
}

/// Identifies one of the two fetchers that a shard may have for a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FetcherId {
    pub leader: BrokerId,
    /// Whether its replicas are behind their leader's high watermark.
    pub is_catching_up: bool,
}

impl FetcherId {
    pub(super) const fn channel(self) -> Channel {
        if self.is_catching_up {
            Channel::CatchUp(self.leader)
        } else {
            Channel::Leader(self.leader)
        }
    }
}

/// The active partitions of a fetcher that its next fetch omits.
#[derive(Debug, Default)]
struct Examined {
    /// The partitions that need ListOffsets, with the offset to request.
    seeking: Vec<(PartitionId, OffsetSpec)>,
    /// When the first paused partition is due.
    wake_at: Option<Mono>,
}

/// The fetchers of one shard.
#[derive(Debug)]
pub(crate) struct Followers {
    fetchers: BTreeMap<FetcherId, Fetcher>,
    by_partition: BTreeMap<PartitionId, FetcherId>,
    /// The fetcher of each fetch response whose batches are being appended.
    requests: Slab<FetcherId>,
    /// The number of appends in flight of each response for which its fetcher no longer waits.
    slow_responses: BTreeMap<Key, usize>,
    /// An empty vector, kept for decoding responses.
    spare: Vec<ReplicaData>,
}

impl Followers {
    pub(super) fn new() -> Self {
        Self {
            fetchers: BTreeMap::new(),
            by_partition: BTreeMap::new(),
            requests: Slab::new(REQUESTS_MAX),
            slow_responses: BTreeMap::new(),
            spare: Vec::new(),
        }
    }

    pub(super) fn check_invariants(&self) {
        let mut followed = 0;
        for (from, fetcher) in &self.fetchers {
            followed += fetcher.partitions.len();
            for id in fetcher.partitions.keys() {
                debug_assert_eq!(self.by_partition.get(id), Some(from), "{id:?}");
            }
            fetcher.check_invariants();
        }
        debug_assert_eq!(followed, self.by_partition.len());
    }

    /// Makes the next fetch examine a partition, because its log has changed.
    pub(super) fn activate(&mut self, id: PartitionId) {
        // The lookup adds the partition to its fetcher's active list.
        self.state_mut(id);
    }

    /// Activates a partition, and returns its fetcher and its state.
    fn state_mut(&mut self, id: PartitionId) -> Option<(FetcherId, &mut State)> {
        let from = *self.by_partition.get(&id)?;
        let fetcher = self.fetchers.get_mut(&from)?;
        fetcher.active.push(id);
        Some((from, fetcher.partitions.get_mut(&id)?))
    }

    /// Starts fetching a partition from `leader`.
    pub(super) fn start(
        &mut self,
        cx: &Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        partition: &Partition,
        leader: BrokerId,
    ) {
        let own_id = BrokerId(cx.setup.node_id);
        let metadata = cx.partition_metadata(partition.id);
        let is_catching_up = metadata.is_some_and(|metadata| !metadata.isr.contains(&own_id));
        self.assign(cx, network, deadlines, partition.id, FetcherId { leader, is_catching_up });
    }

    /// Adds a partition to a fetcher.
    fn assign(
        &mut self,
        cx: &Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        id: PartitionId,
        from: FetcherId,
    ) {
        let previous = self.by_partition.insert(id, from);
        debug_assert!(previous.is_none(), "{id:?} is already being followed");

        let fetcher = self.fetchers.entry(from).or_insert_with(|| Fetcher::new(cx, from));
        fetcher.partitions.insert(id, State::Fetching);
        fetcher.active.push(id);
        fetcher.backoff_ms = SOON_MS;
        fetcher.ends_at = None;
        fetcher.is_outdated = fetcher.is_requesting;

        // A timer starts the fetch, because the same image may add thousands more partitions.
        let deadline = cx.now.mono.plus_ms(if fetcher.is_requesting { SOON_MS } else { 0 });
        deadlines.reset(&mut fetcher.wake_at, Some(deadline), Timer::Follow(from));
        if fetcher.connection.is_dedicated() {
            network.open_channel(cx, from.channel());
        }
    }

    /// Takes a member of the ISR from the fetcher that catches up. The leader has added it on that
    /// fetcher's request, but the response may carry seconds of other partitions' backlog.
    pub(super) fn on_in_sync(
        &mut self,
        cx: &Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        id: PartitionId,
    ) {
        if let Some((from, State::Fetching)) = self.state_mut(id)
            && from.is_catching_up
        {
            self.switch_fetcher(cx, network, deadlines, id, from);
        }
    }

    /// Moves a partition that has caught up or fallen behind to its leader's other fetcher.
    #[cold]
    fn switch_fetcher(
        &mut self,
        cx: &Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        id: PartitionId,
        from: FetcherId,
    ) {
        let other = FetcherId { is_catching_up: !from.is_catching_up, ..from };
        self.stop(id);
        self.assign(cx, network, deadlines, id, other);

        if self.fetchers.get_mut(&from).is_some_and(|fetcher| fetcher.trimmed.remove(&id))
            && let Some(fetcher) = self.fetchers.get_mut(&other)
        {
            fetcher.trimmed.insert(id);
        }
    }

    /// Stops fetching a partition that has no leader, is led by this broker, or was removed.
    pub(super) fn stop(&mut self, id: PartitionId) {
        if let Some(from) = self.by_partition.remove(&id)
            && let Some(fetcher) = self.fetchers.get_mut(&from)
        {
            fetcher.partitions.remove(&id);
            // The next fetch examines the partition, and so removes it from the session.
            fetcher.active.push(id);
            // A response in flight belongs to an old leader epoch and must be ignored.
            fetcher.requested.remove(&id);
        }
    }

    /// Rechecks a throttled partition, because its throttle may have changed.
    pub(super) fn wake(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>, id: PartitionId) {
        if let Some(&from) = self.by_partition.get(&id)
            && let Some(fetcher) = self.fetchers.get_mut(&from)
        {
            let deadline = cx.now.mono.plus_ms(SOON_MS);
            deadlines.reset(&mut fetcher.wake_at, Some(deadline), Timer::Follow(from));
        }
    }

    /// Ends the backoff of all partitions, because the disks are writable again.
    pub(super) fn resume(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>) {
        for (&from, fetcher) in &mut self.fetchers {
            for (&id, state) in &mut fetcher.partitions {
                if matches!(state, State::BackingOff(_) | State::Trimming) {
                    *state = State::Fetching;
                    fetcher.active.push(id);
                    fetcher.is_outdated |= fetcher.is_requesting;
                }
            }
            deadlines.reset(&mut fetcher.wake_at, Some(cx.now.mono), Timer::Follow(from));
        }
    }

    /// Ends a fetcher once it has had no partitions for [`UNUSED_MS`].
    fn end_unused(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        from: FetcherId,
    ) {
        let Some(fetcher) = self.fetchers.get_mut(&from) else { return };
        if fetcher.connection.awaits_shared_response() {
            // That response calls this again.
            return;
        }

        let ends_at = *fetcher.ends_at.get_or_insert(cx.now.mono.plus_ms(UNUSED_MS));
        if ends_at > cx.now.mono {
            return deadlines.reset(&mut fetcher.wake_at, Some(ends_at), Timer::Follow(from));
        }

        self.fetchers.remove(&from);
        network.close_channel(cx, from.channel());
    }

    /// Resets a fetcher whose own connection was lost.
    pub(super) fn on_leader_lost(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        from: FetcherId,
    ) {
        let Some(fetcher) = self.fetchers.get_mut(&from) else { return };
        fetcher.session = ClientSession::default();
        if fetcher.connection.is_sharing() {
            return;
        }

        fetcher.is_requesting = false;
        fetcher.early_response = None;
        let is_unused = fetcher.partitions.is_empty() && fetcher.appending == 0;
        if is_unused && !fetcher.connection.awaits_shared_response() {
            self.fetchers.remove(&from);
            network.close_channel(cx, from.channel());
        }
    }
}

impl Replicas {
    /// Starts fetching once this broker is unfenced. Before that, another process may hold the
    /// broker id, and a fetch would be attributed to it.
    pub(super) fn begin_following(&mut self, cx: &mut Context, network: &mut Network) {
        for from in self.followers.fetchers.keys().copied().collect::<Vec<_>>() {
            self.follow(cx, network, from);
        }
        self.shared_fetchers.begin(cx, network, &mut self.deadlines);

        // The election for a partition without a leader waits for this replica's report.
        let is_leaderless = |partition: &Partition| {
            let metadata = cx.partition_metadata(partition.id);
            metadata.is_some_and(|metadata| metadata.leader == BrokerId::NONE)
        };
        if self.partitions.iter().any(is_leaderless) {
            self.reports.check_soon(cx, &mut self.deadlines);
        }
    }

    /// Sends the next request to a leader, unless one is in flight or must wait for an append.
    pub(crate) fn follow(&mut self, cx: &mut Context, network: &mut Network, from: FetcherId) {
        if !cx.is_serving() {
            return;
        }
        if has_several_disks(cx) && !from.is_catching_up {
            self.followers.avoid_slow_disks(cx, &self.partitions, &mut self.deadlines, from);
        }

        let Some(fetcher) = self.followers.fetchers.get_mut(&from) else { return };
        if let Some(due_at) = fetcher.connection.shared_due_at() {
            fetcher.avoid_blocked_host(cx, network, &mut self.deadlines, from, due_at);
        }
        let may_overlap = from.is_catching_up && !fetcher.partitions.is_empty();
        let is_free = !fetcher.is_requesting && (fetcher.appending == 0 || may_overlap);
        if !is_free {
            return;
        }

        // The channel calls this again when it is ready.
        let Some(transport) = fetcher.choose_transport(cx, network, from) else { return };

        let is_healthy = cx.health.condition == NodeCondition::Healthy;
        let is_own = matches!(transport, Transport::Own(_));
        if is_own || fetcher.partitions.is_empty() || !is_healthy {
            fetcher.leave_shared(cx, from);
        }
        if fetcher.partitions.is_empty() {
            return self.followers.end_unused(cx, network, &mut self.deadlines, from);
        }
        if !is_healthy {
            // A fetch would make the leader add this replica to the ISR that it is leaving.
            let later = cx.now.mono.plus_ms(RECHECK_MS);
            return self.deadlines.reset(&mut fetcher.wake_at, Some(later), Timer::Follow(from));
        }

        let is_full_fetch = match transport {
            Transport::Own(_) => fetcher.session.needs_full_fetch(),
            Transport::Shared => !fetcher.connection.is_sharing(),
        };
        if is_full_fetch || self.reports.has_unwritable() {
            fetcher.active.extend(fetcher.partitions.keys());
        }
        let Examined { seeking, mut wake_at } = self.examine_active(cx, from, may_overlap);

        let Some(fetcher) = self.followers.fetchers.get_mut(&from) else { return };
        if seeking.is_empty() {
            fetcher.trimmed.retain(|id| {
                fetcher.partitions.contains_key(id) && !fetcher.requested.contains_key(id)
            });
        } else if !fetcher.connection.is_dedicated() {
            // The shared connection carries only fetches.
            fetcher.connection.require_own(cx.now.mono);
            network.open_channel(cx, from.channel());
            wake_at = earliest([wake_at, Some(cx.now.mono.plus_ms(RECHECK_MS))]);
        }

        let has_requested = match transport {
            Transport::Shared => fetcher.fetch_shared(cx, &self.partitions, from, wake_at),
            Transport::Own(_) if !seeking.is_empty() => seek(cx, network, from, &seeking),
            Transport::Own(size) => {
                if size.has_grown() {
                    fetcher.enlarge(cx, &self.partitions, &self.throttles, from, size);
                }
                fetcher.fetch(cx, network, &self.partitions, from.channel(), size, wake_at)
            }
        };
        fetcher.is_requesting = has_requested;
        fetcher.is_outdated = false;
        if !has_requested {
            self.deadlines.reset(&mut fetcher.wake_at, wake_at, Timer::Follow(from));
        } else if let Some(due_at) = fetcher.connection.shared_due_at() {
            self.deadlines.reset(&mut fetcher.wake_at, Some(due_at), Timer::Follow(from));
        }
    }

    /// Decides for each active partition whether it is fetched, needs ListOffsets first, or waits.
    #[inline]
    fn examine_active(&mut self, cx: &Context, from: FetcherId, may_overlap: bool) -> Examined {
        let Some(fetcher) = self.followers.fetchers.get_mut(&from) else {
            return Examined::default();
        };
        fetcher.active.sort_unstable();
        fetcher.active.dedup();

        let now = cx.now.mono;
        let mut seeking = Vec::new();
        let mut wake_at = None;
        let mut wake_by = |deadline| wake_at = earliest([wake_at, Some(deadline)]);
        for &id in &fetcher.active {
            let Some(state) = fetcher.partitions.get_mut(&id) else { continue };
            if matches!(*state, State::BackingOff(until) if until <= now) {
                *state = State::Fetching;
            }
            let is_unwritable = self.reports.has_unwritable()
                && stays_out_of_isr(cx, &self.partitions, &self.reports, id)
                && !fetcher.trimmed.contains(&id);
            // A replica that must stay out of the ISR only follows the leader's log start offset.
            let awaits_room = from.is_catching_up
                && *state == State::Fetching
                && self.partitions.get_mut(id).is_some_and(|partition| {
                    partition.is_below_high_watermark() && partition.reserve_room(cx).is_some()
                });
            let partition = self.partitions.get(id);
            let is_withdrawn = partition.is_some_and(Partition::is_withdrawn);
            if *state == State::Fetching && (is_unwritable || is_withdrawn) {
                *state = State::Trimming;
            }

            match (*state, partition.filter(|partition| !partition.has_failed())) {
                (State::Fetching, Some(partition))
                    if partition.is_throttled()
                        && let throttle_ms @ 1.. =
                            self.throttles.follower_delay_ms(cx, partition.replica.as_deref()) =>
                {
                    wake_by(now.plus_ms(throttle_ms));
                }
                (State::Fetching, Some(partition))
                    if from.is_catching_up && self.copy_credits.must_wait(cx, partition) =>
                {
                    wake_by(now.plus_ms(SOON_MS));
                }
                (State::Fetching, Some(_)) if awaits_room => {
                    // The leader may delete what has been copied so far, which makes room.
                    *state = State::Trimming;
                    seeking.push((id, OffsetSpec::Earliest));
                }
                // Records from the previous leader or from clients may still wait for the disk.
                (State::Fetching, Some(partition @ Partition { log, .. }))
                    if log.is_running()
                        && log.committed_offset() < log.log_end_offset()
                        && !(may_overlap && partition.is_below_high_watermark()) =>
                {
                    wake_by(now.plus_ms(SOON_MS));
                }
                (State::Fetching, Some(partition))
                    if fetcher.slow_disks.is_paused(partition.log_dir) =>
                {
                    wake_by(now.plus_ms(SOON_MS));
                }
                (State::Fetching, Some(partition)) => {
                    fetcher.requested.insert(id, position_of(cx, id, &partition.log));
                    continue;
                }
                (State::BackingOff(until), _) => wake_by(until),
                (State::Seeking(spec), _) => seeking.push((id, spec)),
                (State::Trimming, _) => seeking.push((id, OffsetSpec::Earliest)),
                (State::Truncating | State::Fetching, _) => {}
            }
            fetcher.requested.remove(&id);
        }

        Examined { seeking, wake_at }
    }

    /// Resumes fetching from a leader after a backoff.
    pub(super) fn on_follow_due(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        from: FetcherId,
    ) {
        if let Some(fetcher) = self.followers.fetchers.get_mut(&from) {
            fetcher.wake_at = None;
            if std::mem::take(&mut fetcher.is_outdated) && fetcher.is_requesting {
                if fetcher.connection.is_sharing() {
                    shared::send(cx, from.leader, Call::Interrupt);
                } else {
                    exchange::interrupt(cx, network, from.channel());
                }
            }
        }
        self.follow(cx, network, from);
    }

    /// Applies a leader's `Fetch` or `ListOffsets` response, and sends the next request if it can.
    pub(super) fn on_leader_response(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        from: FetcherId,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        if sent.number == INTERRUPTION {
            return;
        }
        if let Some(fetcher) = self.followers.fetchers.get_mut(&from) {
            if fetcher.appending > 0 {
                fetcher.early_response = Some((sent, frame.clone()));
                return;
            }
            fetcher.is_requesting = false;
        }
        if sent.key == ApiKey::ListOffsets {
            self.on_offsets_listed(cx, network, from, sent, frame);
            return self.follow(cx, network, from);
        }

        let Some(fetcher) = self.followers.fetchers.get_mut(&from) else { return };
        let spare = std::mem::take(&mut self.followers.spare);
        match exchange::read_response(&mut fetcher.session, spare, sent, frame) {
            Ok(partitions) => self.apply_response(cx, network, from, partitions),
            Err(Unusable::SessionLost) => self.follow(cx, network, from),
            Err(Unusable::Invalid) => network.reset_channel(cx, from.channel()),
        }
    }

    /// Applies this shard's part of a response on the shared connection.
    pub(super) fn on_shared_response(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        response: SharedResponse,
    ) {
        // A shard that stops has closed its own connections, and its logs may be closing.
        if !cx.is_serving() {
            return;
        }
        let from = FetcherId { leader: response.leader, is_catching_up: false };
        let Some(fetcher) = self.followers.fetchers.get_mut(&from) else {
            debug_assert!(false, "{from:?} has ended without leaving the shared fetcher");
            return;
        };
        if !fetcher.connection.on_shared_response(cx.now.mono) {
            shared::send(cx, from.leader, Call::Leave);
            return self.follow(cx, network, from);
        }

        debug_assert!(fetcher.is_requesting && fetcher.appending == 0);
        fetcher.is_requesting = false;
        fetcher.requested_at = response.requested_at;
        if response.is_large {
            fetcher.connection.require_own(cx.now.mono);
        }
        self.apply_response(cx, network, from, response.partitions);
    }

    /// Applies the partitions of a fetch response, and sends the next request if it can.
    fn apply_response(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        from: FetcherId,
        mut partitions: Vec<ReplicaData>,
    ) {
        let is_refused = partitions.iter().any(|data| data.error_code != 0);
        let mut bytes = 0;
        // The appends find their fetcher through this entry, so it stays while any is in flight.
        let key = self.followers.requests.insert(from);
        for data in partitions.drain(..) {
            let id = PartitionId { topic: data.topic_id, index: data.index };
            bytes += data.records.len();
            self.apply_fetched_partition(cx, network, key, from, id, &data);
        }
        self.followers.spare = partitions;

        let Some(fetcher) = self.followers.fetchers.get_mut(&from) else {
            debug_assert!(false, "only `follow` and a lost connection end a fetcher");
            return;
        };
        if is_refused {
            fetcher.backoff_ms = fetcher.backoff_ms.saturating_mul(2);
        }
        fetcher.on_records(cx, bytes);
        if fetcher.appending == 0 {
            self.followers.requests.remove(key);
        } else {
            fetcher.slow_disks.on_response(cx.now.mono, key);
        }
        self.follow(cx, network, from);
    }

    /// Applies one partition of a fetch response. `key` identifies the response in its appends.
    fn apply_fetched_partition(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        key: Key,
        from: FetcherId,
        id: PartitionId,
        data: &ReplicaData,
    ) {
        let backoff_ms = cx.setup.replicas.backoff_ms;
        let is_skipping = self.tiering.is_some() && self.skips_to_tier_end(cx, id, data);
        let ticket = cx.ticket(key, Recipient::Followers.item());

        // The partition may have been deleted since the request was sent.
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let end = partition.log.log_end_offset();
        let Some(fetcher) = self.followers.fetchers.get_mut(&from) else { return };
        // The partition's leader may have changed since the request was sent.
        let Some(state) = fetcher.partitions.get_mut(&id) else { return };
        fetcher.active.push(id);

        let pause_ms = fetcher.backoff_ms.min(backoff_ms);
        // Records that were requested for another log end offset would leave a gap.
        let is_expected =
            fetcher.requested.get(&id).is_some_and(|position| position.fetch_offset == end.0);
        if *state != State::Fetching || partition.has_failed() || !is_expected {
            return;
        }

        if is_skipping {
            *state = State::BackingOff(cx.now.mono.plus_ms(TIER_SKIP_BACKOFF_MS));
            return;
        }
        let out_of_range = data.error_code == ErrorCode::OffsetOutOfRange.code();
        if data.error_code != 0 {
            let until = cx.now.mono.plus_ms(pause_ms);
            *state = if out_of_range {
                State::Seeking(OffsetSpec::Earliest)
            } else {
                State::BackingOff(until)
            };
            return;
        }
        if let Some(divergence) = Divergence::of(&partition.log, data) {
            return self.truncate(cx, id, divergence);
        }

        // A compacted log is rebuilt if it may have missed a deletion or lacks its first offsets.
        let is_compacted = partition.log.spec().config.cleanup_compact;
        if is_compacted && !partition.may_continue(cx, fetcher.requested_at, data) {
            return self.on_mismatch(id, Mismatch::BehindCompaction);
        }
        if is_compacted && partition.lacks_start(data.log_start_offset) {
            return self.on_mismatch(id, Mismatch::MissingStart);
        }

        // Only a follower outside the ISR can be below the high watermark.
        let is_behind = end.0 < data.high_watermark;
        let room = if is_behind { partition.room_up_to(cx, data.high_watermark) } else { u64::MAX };
        let mut appended = 0;
        let mut appended_bytes = 0;
        for batch in valid_batches(&data.records) {
            if appended_bytes >= room {
                *state = State::BackingOff(cx.now.mono.plus_ms(SOON_MS));
                break;
            }
            let is_next = partition.log.can_append_replica(&batch.header);
            // A batch from a later epoch than the request's is another leader's. It is refetched.
            let is_from_leader = batch.header.leader_epoch <= partition.log.spec().leader_epoch;
            if !is_next || !is_from_leader {
                break;
            }
            if !is_compacted && batch.header.base_offset > partition.log.log_end_offset() {
                self.events.push_back(LogNotice::GapCopied(id).into());
            }
            partition.inherit_before(cx.now.mono, &batch.header);
            if partition.log.append_replica(cx.now, &batch, ticket.pack(), &mut cx.ops).is_err() {
                *state = State::BackingOff(cx.now.mono.plus_ms(backoff_ms));
                break;
            }
            appended += 1;
            appended_bytes += batch.bytes.len() as u64;
        }
        if is_behind && self.copy_credits.spend(partition, appended_bytes) {
            self.events.push_back(LogNotice::CreditUsedUp.into());
        }
        fetcher.appending += appended;
        if partition.is_at_headroom() && data.log_start_offset > partition.log.log_start_offset().0
        {
            fetcher.trimmed.insert(id);
        }

        let is_rejected = appended == 0 && !data.records.is_empty() && *state == State::Fetching;
        if let Some(replica) = &mut partition.replica
            && let Role::Following { high_watermark, ahead_since, rejected_fetches, .. } =
                &mut replica.role
        {
            *high_watermark = data.high_watermark;
            *ahead_since = None;
            if appended > 0 {
                *rejected_fetches = 0;
            }
            if replica.throttled_sides.as_follower {
                self.throttles.charge_received(cx, replica, data, partition.log.log_end_offset().0);
            }
        }

        let is_catching_up = partition.log.log_end_offset().0 < data.high_watermark;
        if is_catching_up != from.is_catching_up && *state == State::Fetching {
            self.followers.switch_fetcher(cx, network, &mut self.deadlines, id, from);
        }

        self.partitions.touch_id(id);
        self.advance_replica(cx, id);
        self.follow_log_start(cx, id, data.log_start_offset);
        if is_rejected {
            self.on_fetch_rejected(cx, from.leader, id);
        }
    }

    /// Backs off after a fetch with an invalid first batch, which a retry would return again.
    fn on_fetch_rejected(&mut self, cx: &mut Context, leader: BrokerId, id: PartitionId) {
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let role = partition.replica.as_mut().map(|replica| &mut replica.role);
        let Some(Role::Following { rejected_fetches, .. }) = role else { return };

        let earlier_rejections = *rejected_fetches;
        *rejected_fetches = earlier_rejections.saturating_add(1);
        let pause_ms = cx.setup.replicas.backoff_ms.max(SOON_MS)
            << earlier_rejections.min(BACKOFF_DOUBLINGS_MAX);
        if let Some((_, state)) = self.followers.state_mut(id) {
            *state = State::BackingOff(cx.now.mono.plus_ms(pause_ms));
        }

        // A single rejection may be due to a leader epoch that this broker has yet to learn.
        cx.counters.replica_corrupt_fetches.add(u64::from(earlier_rejections > 0));
        if earlier_rejections == 1 {
            let topic = &partition.topic;
            let offset = partition.log.log_end_offset();
            error!(
                target: target::REPLICATION,
                partition = %format_args!("{topic}-{}", id.index),
                "broker {leader} sends a corrupt batch at offset {offset}. This replica cannot \
                 pass it and keeps retrying; run `millrace log verify` on broker {leader}"
            );
        }
    }

    /// Truncates a log where the leader's differs, unless that would delete committed records.
    fn truncate(&mut self, cx: &mut Context, id: PartitionId, divergence: Divergence) {
        let decision = self.decide_truncation(cx, id, divergence);
        let Some((_, state)) = self.followers.state_mut(id) else { return };
        if decision == Truncation::Refused {
            *state = State::BackingOff(backoff_deadline(cx));
        } else if decision == Truncation::Postponed {
            *state = State::BackingOff(cx.now.mono.plus_ms(RECHECK_MS));
        } else if let Some(partition) = self.partitions.touch_id(id) {
            partition.log_truncation(divergence.offset);
            let log = &partition.log;
            if log.spec().config.tier.is_some() && divergence.offset < log.local_start_offset().0 {
                // No local record remains, so the replica is created again and starts from the tier.
                return self.delete_partition(cx, id);
            }
            *state = State::Truncating;
            partition.begin_truncation();
            partition.log.truncate_to(Offset(divergence.offset), &mut cx.ops);
            self.assign_to_tier(cx, id);
        }
    }

    /// Advances the log start offset to the leader's.
    pub(super) fn follow_log_start(&mut self, cx: &mut Context, id: PartitionId, log_start: i64) {
        if let Some(partition) = self.partitions.get_mut(id)
            && Offset(log_start) > partition.log.log_start_offset()
            && Offset(log_start) <= partition.log.high_watermark()
        {
            // A start offset above the high watermark is applied after a later response.
            let _ = partition.log.delete_records(
                cx.now,
                Offset(log_start),
                DeletionCause::Leader,
                &mut cx.ops,
            );
        }
    }

    /// Handles the successful or failed append of a replicated batch.
    pub(crate) fn on_replicated(&mut self, cx: &mut Context, network: &mut Network, key: Key) {
        if !self.followers.slow_responses.is_empty() && self.followers.end_slow_append(key) {
            return;
        }

        // The appends of the tier have no request.
        let Some(&from) = self.followers.requests.get(key) else { return };
        let Some(fetcher) = self.followers.fetchers.get_mut(&from) else { return };
        fetcher.appending = fetcher.appending.saturating_sub(1);
        if fetcher.appending == 0 {
            let early_response = fetcher.early_response.take();
            self.followers.requests.remove(key);
            match early_response {
                Some((sent, frame)) => self.on_leader_response(cx, network, from, sent, &frame),
                None => self.follow(cx, network, from),
            }
        }
    }

    /// Handles the ListOffsets response for partitions whose fetch offset was out of range.
    fn on_offsets_listed(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        from: FetcherId,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        let Ok((_, response)) = read_response::<ListOffsetsRequest>(frame, sent.version) else {
            return network.reset_channel(cx, from.channel());
        };
        for topic in response.topics {
            let Some(topic_id) = cx.image.topic(&topic.name).map(|topic| topic.id) else {
                continue;
            };
            for listed in topic.partitions {
                let id = PartitionId { topic: topic_id, index: listed.partition_index };
                let Some(partition) = self.partitions.get_mut(id) else { continue };
                let followed = self.followers.state_mut(id).filter(|(current, _)| *current == from);
                let Some((_, state @ (State::Seeking(_) | State::Trimming))) = followed else {
                    continue;
                };

                let end = partition.log.log_end_offset();
                let offset = Offset(listed.offset);
                if listed.error_code != 0 || listed.offset < 0 {
                    *state = State::BackingOff(cx.now.mono.plus_ms(SEEK_BACKOFF_MS));
                } else if *state == State::Trimming && partition.should_undo_move(cx, offset) {
                    *state = State::Truncating;
                    partition.begin_truncation();
                    partition.log.truncate_to(Offset(0), &mut cx.ops);
                } else if *state == State::Trimming {
                    partition.record_listing(cx.now.mono);
                    // Records that were deleted on the leader free space here, too.
                    let awaits_retention = partition.awaited_room(cx) == Some(Wait::Retention);
                    let soon = cx.now.mono.plus_ms(SOON_MS);
                    *state = State::BackingOff(if awaits_retention {
                        soon
                    } else {
                        backoff_deadline(cx)
                    });
                    let log_start = offset.min(partition.log.high_watermark());
                    // After a restart, only a fetch can bring the high watermark up to that start.
                    if partition.is_at_headroom()
                        && offset > partition.log.log_start_offset()
                        && let Some(fetcher) = self.followers.fetchers.get_mut(&from)
                    {
                        fetcher.trimmed.insert(id);
                    }
                    self.follow_log_start(cx, id, log_start.0);
                } else if *state == State::Seeking(OffsetSpec::Earliest) && offset > end {
                    *state = State::Truncating;
                    partition.log_restart(offset.0, "the leader");
                    partition.begin_truncation();
                    partition.log.restart_at(offset, &mut cx.ops);
                    self.assign_to_tier(cx, id);
                } else if *state == State::Seeking(OffsetSpec::Earliest) {
                    // This log does not end below the leader's start, so it may exceed its end.
                    *state = State::Seeking(OffsetSpec::Latest);
                } else if offset < end {
                    self.truncate(cx, id, Divergence::at_leader_end(offset.0));
                } else {
                    *state = State::Fetching;
                }
                self.partitions.touch_id(id);
            }
        }
    }

    /// Returns a truncated log to service, once a checkpoint with its new end is durable.
    pub(crate) fn on_truncated(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        id: PartitionId,
    ) {
        // The partition may have been deleted or recreated during the checkpoint write.
        let Some(partition) = self.partitions.get_mut(id) else { return };
        if !partition.end_truncation() {
            return;
        }

        // An unreplicated partition has no role to take, and is readable at once.
        if partition.replica.is_none() {
            self.events.push_back(ReplicaEvent::Readable(id));
            self.wake_partition(cx, id);
        }
        self.take_role(cx, network, id);
        if let Some((from, state)) = self.followers.state_mut(id)
            && *state == State::Truncating
        {
            *state = State::Fetching;
            self.follow(cx, network, from);
        }
    }
}

impl Partition {
    /// Whether the follower throttle can delay the partition. A caught-up replica is never delayed,
    /// and neither is one that its leader may have excluded as slow.
    fn is_throttled(&self) -> bool {
        let replica = self.replica.as_ref();
        replica.is_some_and(|replica| replica.throttled_sides.as_follower && !replica.was_in_sync)
            && self.is_below_high_watermark()
    }

    /// Whether the log ends below the high watermark that its current leader has sent.
    pub(super) fn is_below_high_watermark(&self) -> bool {
        let role = self.replica.as_ref().map(|replica| &replica.role);
        let end = self.log.log_end_offset().0;
        matches!(role, Some(Role::Following { high_watermark, .. }) if *high_watermark > end)
    }

    /// Whether a compacted log can take the leader's batches without having missed a deletion.
    fn may_continue(&mut self, cx: &Context, requested_at: WallMs, data: &ReplicaData) -> bool {
        let catch_up = &mut self.replica.as_mut().expect("a follower is a replica").catch_up;
        catch_up.on_request(requested_at);
        catch_up.on_response(data.has_all_deletions);
        catch_up.admits(cx.now.wall, &self.log, &data.records, Offset(data.high_watermark))
    }
}

/// Returns the end of a pause of `replica.fetch.backoff.ms`.
fn backoff_deadline(cx: &Context) -> Mono {
    cx.now.mono.plus_ms(cx.setup.replicas.backoff_ms.max(SOON_MS))
}

/// Whether a replica cannot write and is outside the ISR. It does not fetch, because that would
/// make the leader add it.
fn stays_out_of_isr(
    cx: &Context,
    partitions: &Partitions,
    reports: &Reports,
    id: PartitionId,
) -> bool {
    let own_id = BrokerId(cx.setup.node_id);
    partitions
        .get(id)
        .is_some_and(|partition| !partition.has_failed() && reports.is_unwritable(cx, partition))
        && cx.partition_metadata(id).is_some_and(|metadata| !metadata.isr.contains(&own_id))
}

/// Returns the entry that fetches the records after the end of `log`.
fn position_of(cx: &Context, id: PartitionId, log: &Log) -> FetchPartition {
    // A former leader may list a later, empty epoch that the last record is not in.
    let last_epoch = log.epochs().epoch_of(log.log_end_offset().plus(-1));
    let last_epoch = last_epoch.or_else(|| Some(log.epochs().latest()?.epoch));
    FetchPartition {
        partition: id.index,
        current_leader_epoch: log.spec().leader_epoch.0,
        fetch_offset: log.log_end_offset().0,
        last_fetched_epoch: last_epoch.map_or(-1, |epoch| epoch.0),
        log_start_offset: reported_start(log).0,
        partition_max_bytes: cx.setup.replicas.bytes_max,
        ..FetchPartition::default()
    }
}

/// Returns the start that the leader learns. It acknowledges a deletion, which must be durable first.
fn reported_start(log: &Log) -> Offset {
    let stored = log.stored_start_offset();
    if stored < log.log_start_offset() { stored } else { log.remaining_start_offset() }
}

/// Returns the longest prefix of `records` that consists of complete, valid batches.
pub(crate) fn valid_batches(records: &Bytes) -> impl Iterator<Item = ValidatedBatch> {
    let mut valid = BatchIter::new(records).take_while(BatchView::has_valid_crc).peekable();
    std::iter::from_fn(move || {
        let BatchView { header, position, .. } = valid.next()?;
        // The checksum does not cover the base offset.
        let is_ordered =
            valid.peek().is_none_or(|next| header.next_offset() <= next.header.base_offset);
        if !is_ordered {
            return None;
        }

        Some(ValidatedBatch {
            header,
            bytes: records.slice(position..position + header.bytes_total()),
            timestamps: TimestampPlan::Keep,
            producer_rules: ProducerRules::Sequenced,
        })
    })
}

/// Sends ListOffsets for the start or end offsets of partitions. Returns true if it was sent.
fn seek(
    cx: &mut Context,
    network: &mut Network,
    from: FetcherId,
    ids: &[(PartitionId, OffsetSpec)],
) -> bool {
    let mut topics = Vec::new();
    for (id, spec) in ids {
        let Some(topic) = cx.image.topic_by_id(id.topic) else { continue };
        let epoch = topic.partition(id.index).map_or(-1, |partition| partition.leader_epoch);
        topics.push(ListOffsetsTopic {
            name: topic.name.to_string(),
            partitions: vec![ListOffsetsPartition {
                partition_index: id.index,
                current_leader_epoch: epoch,
                timestamp: spec.to_wire(),
            }],
        });
    }

    let request = ListOffsetsRequest {
        replica_id: cx.setup.node_id,
        isolation_level: 0,
        topics,
        ..ListOffsetsRequest::default()
    };
    network.call(cx, from.channel(), &request, 0, cx.setup.replicas.timeout_ms)
}
