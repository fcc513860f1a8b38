//! One connection to a leader for all shards that fetch little from it (decision 35).
//!
//! To the fetcher of a shard, a shared fetcher behaves like a leader with a fetch session. The shard
//! sends the positions that have changed, and then waits for exactly one response. Its positions
//! stay the same meanwhile, so the response belongs to them however many fetches it has taken.
//!
//! ```text
//!            Request                    records, an error, a deadline or Interrupt
//! (absent) ──────────▶ Waiting ───────────────────────────────────────────────────▶ Applying
//!     ▲                   ▲──────────────────────── Request ───────────────────────────┤
//!     └──────────────────────────────────────────── Leave ─────────────────────────────┘
//! ```
//!
//! No fetch is sent while a shard applies a response, because the leader would repeat its records.
//! On a node with several log directories, the partitions of a shard that takes too long leave the
//! session until its next request.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millrace_io::deadlines::Deadlines;
use millrace_io::{Mono, ShardId, WallMs};
use millrace_net::fetch_response::ReplicaData;
use millrace_net::fetch_session::ClientSession;
use millrace_net::messages::fetch::FetchPartition;
use millrace_replication::BrokerId;

use super::RECHECK_MS;
use super::connection::SLOW_MS;
use super::exchange::{self, INTERRUPTION, Unusable};
use super::slow_disks::has_several_disks;
use crate::context::{Context, NodeCondition, PartitionId};
use crate::network::{Channel, InFlightRequest, Network, PeerEvent};
use crate::replicas::{ReplicaMessage, Timer};

/// The new position of a partition, or `None` if it is no longer fetched.
pub(super) type Change = (PartitionId, Option<FetchPartition>);

/// What a shard sends to the shared fetcher of a leader.
#[derive(Debug)]
pub(super) enum Call {
    /// The shard waits for a response, which it needs by `until` at the latest.
    Request { changes: Vec<Change>, until: Option<Mono> },
    /// The shard needs its response at once, because it has more to request.
    Interrupt,
    /// The shard has applied its response, and fetches nothing more on this connection.
    Leave,
}

/// A call with its sender, and the leader whose shared fetcher it is for.
#[derive(Debug)]
pub(crate) struct SharedCall {
    leader: BrokerId,
    shard: ShardId,
    call: Call,
}

/// A shard's part of a leader's response.
#[derive(Debug)]
pub(crate) struct SharedResponse {
    pub(super) leader: BrokerId,
    /// When the fetch was sent.
    pub(super) requested_at: WallMs,
    /// Whether the whole response took more than half of the size limit.
    pub(super) is_large: bool,
    pub(super) partitions: Vec<ReplicaData>,
}

/// Sends a call to the shard that runs the shared fetcher of `leader`.
pub(super) fn send(cx: &mut Context, leader: BrokerId, call: Call) {
    // Shard 0 is left out, because it also accepts connections and runs the controller.
    let number = leader.0.unsigned_abs() % u32::from(cx.setup.shards - 1);
    let host = ShardId(u16::try_from(number + 1).expect("it is below the number of shards"));
    cx.send(host, ReplicaMessage::SharedCall(SharedCall { leader, shard: cx.id, call }));
}

/// A shard that waits for its response.
#[derive(Debug)]
struct Waiting {
    /// The time by which the shard needs the response.
    until: Option<Mono>,
    /// From this time on, the end of any fetch makes the shard examine its partitions again.
    refresh_at: Mono,
    /// The changes that arrived during a fetch. They apply when it has ended.
    changes: Vec<Change>,
}

impl Waiting {
    fn due_at(&self) -> Mono {
        self.until.map_or(self.refresh_at, |until| until.min(self.refresh_at))
    }
}

/// The fetch that is in flight.
#[derive(Clone, Copy, Debug)]
struct InFlightFetch {
    is_interrupted: bool,
}

#[derive(Debug)]
struct SharedFetcher {
    leader: BrokerId,
    /// A replica that was recreated on another shard may have two entries for a moment.
    positions: BTreeMap<(PartitionId, ShardId), FetchPartition>,
    /// The partitions whose entries have changed since the latest fetch.
    changed: BTreeSet<PartitionId>,
    waiting: BTreeMap<ShardId, Waiting>,
    /// The shards that apply a response, with the time at which each counts as slow.
    applying: BTreeMap<ShardId, Mono>,
    /// The slow shards that still apply a response, with the positions that were taken out.
    suspended: BTreeMap<ShardId, Vec<Change>>,
    in_flight: Option<InFlightFetch>,
    /// When the latest fetch was sent.
    requested_at: WallMs,
    session: ClientSession,
    wake_at: Option<Mono>,
}

/// The shared fetchers that one shard runs.
#[derive(Debug, Default)]
pub(crate) struct SharedFetchers {
    fetchers: BTreeMap<BrokerId, SharedFetcher>,
}

impl SharedFetchers {
    pub(in crate::replicas) fn check_invariants(&self) {
        for (leader, fetcher) in &self.fetchers {
            debug_assert_eq!(*leader, fetcher.leader);
            fetcher.check_invariants();
        }
    }

    /// Starts the fetchers that other shards have called before this one was serving.
    pub(super) fn begin(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
    ) {
        for leader in self.fetchers.keys().copied().collect::<Vec<_>>() {
            self.advance(cx, network, deadlines, leader);
        }
    }

    pub(in crate::replicas) fn on_call(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        SharedCall { leader, shard, call }: SharedCall,
    ) {
        let fetcher = self.fetchers.entry(leader).or_insert_with(|| SharedFetcher::new(leader));
        match call {
            Call::Request { changes, until } => {
                fetcher.on_request(cx, network, shard, changes, until);
            }
            Call::Interrupt => fetcher.on_interrupt(cx, network, shard),
            Call::Leave => fetcher.on_leave(shard),
        }
        self.advance(cx, network, deadlines, leader);
    }

    pub(in crate::replicas) fn on_peer_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        leader: BrokerId,
        event: PeerEvent,
    ) {
        let Some(fetcher) = self.fetchers.get_mut(&leader) else { return };
        match event {
            PeerEvent::Response(sent, _) if sent.number == INTERRUPTION => return,
            PeerEvent::Response(sent, frame) => fetcher.on_response(cx, network, sent, &frame),
            PeerEvent::Ready => {}
            // An unused connection stays open until it fails, so a shard can always return to it.
            PeerEvent::Lost | PeerEvent::NeedsRoute
                if fetcher.waiting.is_empty()
                    && fetcher.applying.is_empty()
                    && fetcher.suspended.is_empty() =>
            {
                deadlines.reset(&mut fetcher.wake_at, None, Timer::SharedFetch(leader));
                network.close_channel(cx, fetcher.channel());
                self.fetchers.remove(&leader);
                return;
            }
            PeerEvent::NeedsRoute => return network.dial_broker(cx, fetcher.channel(), leader),
            PeerEvent::Lost => {
                fetcher.session = ClientSession::default();
                fetcher.end_fetch(cx);
            }
        }
        self.advance(cx, network, deadlines, leader);
    }

    pub(in crate::replicas) fn on_timer(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        leader: BrokerId,
    ) {
        let Some(fetcher) = self.fetchers.get_mut(&leader) else { return };
        fetcher.wake_at = None;
        if fetcher.in_flight.is_none() {
            if has_several_disks(cx) {
                fetcher.suspend_slow(cx.now.mono);
            }
            fetcher.release_due(cx);
        }
        self.advance(cx, network, deadlines, leader);
    }

    /// Sends the next fetch if it can.
    fn advance(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        leader: BrokerId,
    ) {
        let Some(fetcher) = self.fetchers.get_mut(&leader) else { return };
        if !cx.is_serving() || fetcher.in_flight.is_some() || fetcher.waiting.is_empty() {
            return;
        }
        if !fetcher.applying.is_empty() {
            if has_several_disks(cx) {
                let slow_at = fetcher.applying.values().min().copied();
                deadlines.reset(&mut fetcher.wake_at, slow_at, Timer::SharedFetch(leader));
            }
            return;
        }

        fetcher.fetch(cx, network);
        let wake_at = fetcher.in_flight.is_none().then(|| cx.now.mono.plus_ms(RECHECK_MS));
        deadlines.reset(&mut fetcher.wake_at, wake_at, Timer::SharedFetch(leader));
    }
}

impl SharedFetcher {
    fn new(leader: BrokerId) -> Self {
        Self {
            leader,
            positions: BTreeMap::new(),
            changed: BTreeSet::new(),
            waiting: BTreeMap::new(),
            applying: BTreeMap::new(),
            suspended: BTreeMap::new(),
            in_flight: None,
            requested_at: WallMs(0),
            session: ClientSession::default(),
            wake_at: None,
        }
    }

    fn check_invariants(&self) {
        let is_active =
            |shard| self.waiting.contains_key(shard) || self.applying.contains_key(shard);
        debug_assert!(self.waiting.keys().all(|shard| !self.applying.contains_key(shard)));
        debug_assert!(!self.suspended.keys().any(is_active), "a shard is in one state");
        debug_assert!(self.positions.keys().map(|(_, shard)| shard).all(is_active), "{self:?}");

        if self.in_flight.is_some() {
            debug_assert!(self.applying.is_empty(), "the leader would repeat records");
        } else {
            debug_assert!(self.waiting.values().all(|waiting| waiting.changes.is_empty()));
        }
    }

    const fn channel(&self) -> Channel {
        Channel::SharedLeader(self.leader)
    }

    fn on_request(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        shard: ShardId,
        mut changes: Vec<Change>,
        until: Option<Mono>,
    ) {
        self.applying.remove(&shard);
        if let Some(positions) = self.suspended.remove(&shard) {
            changes.splice(..0, positions);
        }

        if self.in_flight.is_some() {
            self.interrupt_fetch(cx, network);
        } else {
            self.apply_changes(shard, std::mem::take(&mut changes));
        }

        // A fetch that times out must count as a whole wait, although the leader's clock ends it.
        let wait_ms = u64::from(cx.setup.replicas.wait_ms_max.unsigned_abs());
        let refresh_at = cx.now.mono.plus_ms(wait_ms - wait_ms / 8);
        let previous = self.waiting.insert(shard, Waiting { until, refresh_at, changes });
        debug_assert!(previous.is_none(), "{shard:?} has two requests in flight");
    }

    fn on_interrupt(&mut self, cx: &mut Context, network: &mut Network, shard: ShardId) {
        // The shard's response may be on its way.
        let Some(waiting) = self.waiting.get_mut(&shard) else { return };
        waiting.until = Some(cx.now.mono);

        if self.in_flight.is_some() {
            self.interrupt_fetch(cx, network);
        } else {
            self.respond(cx, shard, Vec::new(), false);
        }
    }

    fn on_leave(&mut self, shard: ShardId) {
        if self.suspended.remove(&shard).is_some() {
            return;
        }

        let was_applying = self.applying.remove(&shard).is_some();
        debug_assert!(was_applying && self.in_flight.is_none(), "{shard:?} leaves during a fetch");
        self.take_positions(shard);
    }

    /// Stops waiting for the slow shards, which may be blocked by a disk that others do not use.
    fn suspend_slow(&mut self, now: Mono) {
        let slow: Vec<_> = self.applying.extract_if(.., |_, slow_at| *slow_at <= now).collect();
        for (shard, _) in slow {
            let positions = self.take_positions(shard);
            self.suspended.insert(shard, positions);
        }
    }

    /// Removes a shard's partitions from the next fetch, and returns the changes that restore them.
    fn take_positions(&mut self, shard: ShardId) -> Vec<Change> {
        let removed = self.positions.extract_if(.., |(_, owner), _| *owner == shard);
        let removed: Vec<_> = removed.map(|((id, _), position)| (id, Some(position))).collect();
        self.changed.extend(removed.iter().map(|(id, _)| *id));
        self.forget_changes_without_session();
        removed
    }

    fn apply_changes(&mut self, shard: ShardId, changes: Vec<Change>) {
        for (id, position) in changes {
            self.changed.insert(id);
            match position {
                Some(position) => self.positions.insert((id, shard), position),
                None => self.positions.remove(&(id, shard)),
            };
        }
        self.forget_changes_without_session();
    }

    /// Keeps `changed` from growing while the leader is unreachable.
    fn forget_changes_without_session(&mut self) {
        if self.session.needs_full_fetch() {
            self.changed.clear();
        }
    }

    fn interrupt_fetch(&mut self, cx: &mut Context, network: &mut Network) {
        if let Some(fetch) = &mut self.in_flight
            && !std::mem::replace(&mut fetch.is_interrupted, true)
        {
            exchange::interrupt(cx, network, self.channel());
        }
    }

    /// Sends a fetch for all waiting shards, unless the connection is down or this node is sick.
    fn fetch(&mut self, cx: &mut Context, network: &mut Network) {
        let channel = self.channel();
        network.open_channel(cx, channel);
        if cx.health.condition != NodeCondition::Healthy {
            return;
        }
        let Some(size) = network.peers().fetch_size(cx, channel) else { return };

        if self.session.needs_full_fetch() {
            self.changed.extend(self.positions.keys().map(|(id, _)| *id));
        }
        let changes = std::mem::take(&mut self.changed).into_iter().map(|id| {
            (id.topic, id.index, entry_of(&self.positions, id).map(|(_, position)| position))
        });
        let request = self.session.request(changes);

        let until = self.waiting.values().filter_map(|waiting| waiting.until).min();
        if exchange::send_fetch(cx, network, channel, request, size, until) {
            self.in_flight = Some(InFlightFetch { is_interrupted: false });
            self.requested_at = cx.now.wall;
        }
    }

    /// Gives each shard its partitions of a response.
    fn on_response(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        let partitions = match exchange::read_response(&mut self.session, Vec::new(), sent, frame) {
            Ok(partitions) => partitions,
            Err(Unusable::SessionLost) => Vec::new(),
            // The loss of the connection ends the fetch.
            Err(Unusable::Invalid) => return network.reset_channel(cx, self.channel()),
        };

        let mut parts: BTreeMap<ShardId, Vec<ReplicaData>> = BTreeMap::new();
        for data in partitions {
            let id = PartitionId { topic: data.topic_id, index: data.index };
            if let Some((shard, _)) = entry_of(&self.positions, id) {
                parts.entry(shard).or_default().push(data);
            }
        }

        // The next limit counts, because that of a new connection grows with its first responses.
        let size = network.peers().fetch_size(cx, self.channel());
        let is_large =
            size.is_some_and(|size| frame.len() > size.response_bytes.unsigned_abs() as usize / 2);
        for (shard, part) in parts {
            self.respond(cx, shard, part, is_large);
        }
        self.end_fetch(cx);
    }

    fn end_fetch(&mut self, cx: &mut Context) {
        self.in_flight = None;

        let joined = self.waiting.iter_mut().filter(|(_, waiting)| !waiting.changes.is_empty());
        let joined: Vec<_> =
            joined.map(|(shard, waiting)| (*shard, std::mem::take(&mut waiting.changes))).collect();
        for (shard, changes) in joined {
            self.apply_changes(shard, changes);
        }
        self.release_due(cx);
    }

    /// Gives an empty response to the shards that have waited long enough.
    fn release_due(&mut self, cx: &mut Context) {
        let due = self.waiting.iter().filter(|(_, waiting)| waiting.due_at() <= cx.now.mono);
        for shard in due.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            self.respond(cx, shard, Vec::new(), false);
        }
    }

    fn respond(
        &mut self,
        cx: &mut Context,
        shard: ShardId,
        partitions: Vec<ReplicaData>,
        is_large: bool,
    ) {
        let waiting = self.waiting.remove(&shard);
        debug_assert!(waiting.is_some_and(|waiting| waiting.changes.is_empty()), "{shard:?}");
        self.applying.insert(shard, cx.now.mono.plus_ms(SLOW_MS));

        let Self { leader, requested_at, .. } = *self;
        let response = SharedResponse { leader, requested_at, is_large, partitions };
        cx.send(shard, ReplicaMessage::SharedResponse(response));
    }
}

/// Returns the shard that a partition is fetched for, and its position.
fn entry_of(
    positions: &BTreeMap<(PartitionId, ShardId), FetchPartition>,
    id: PartitionId,
) -> Option<(ShardId, &FetchPartition)> {
    let mut entries = positions.range((id, ShardId(0))..=(id, ShardId(u16::MAX)));
    entries.next().map(|((_, shard), position)| (*shard, position))
}
