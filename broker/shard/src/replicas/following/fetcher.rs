//! One fetcher: its partitions' positions, and the requests that it sends on its connections.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millrace_io::deadlines::Deadlines;
use millrace_io::{Mono, WallMs};
use millrace_net::fetch_session::ClientSession;
use millrace_net::messages::fetch::FetchPartition;

use super::connection::{Choice, Connection, KEPT_MS, NodeState, SLOW_MS};
use super::shared::{self, Call};
use super::slow_disks::{SlowDisks, has_several_disks};
use super::{FetcherId, State, exchange};
use crate::context::{Context, PartitionId};
use crate::network::{Channel, FetchSize, InFlightRequest, Network};
use crate::replicas::Timer;
use crate::replicas::partitions::{Partition, Partitions};
use crate::replicas::throttles::{ThrottledSides, Throttles};

/// The connection that carries a fetcher's next request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Transport {
    /// The fetcher's own connection, which has these limits.
    Own(FetchSize),
    Shared,
}

/// The state of fetching some of a shard's partitions from one leader.
#[derive(Debug)]
pub(super) struct Fetcher {
    pub partitions: BTreeMap<PartitionId, State>,
    /// The partitions that the next fetch examines. All others are fetched from unchanged offsets.
    pub active: Vec<PartitionId>,
    /// The partitions that are being fetched. A response for another offset would leave a gap.
    pub requested: BTreeMap<PartitionId, FetchPartition>,
    /// The replicas outside the ISR that fetch once, because DeleteRecords waits for their new start.
    pub trimmed: BTreeSet<PartitionId>,
    /// The number of batches of the last response that are still being appended.
    pub appending: usize,
    pub is_requesting: bool,
    /// A response that waits for those appends. Its request still counts as in flight.
    pub early_response: Option<(InFlightRequest, Bytes)>,
    /// When the latest fetch was sent.
    pub requested_at: WallMs,
    /// The request in flight omits a partition whose producers wait for this broker.
    pub is_outdated: bool,
    /// The backoff after a partition error. It grows up to `replica.fetch.backoff.ms`.
    pub backoff_ms: u64,
    pub wake_at: Option<Mono>,
    /// When the fetcher ends, if it has no partitions.
    pub ends_at: Option<Mono>,
    /// The session on the fetcher's own connection.
    pub session: ClientSession,
    pub connection: Connection,
    pub slow_disks: SlowDisks,
}

impl Fetcher {
    pub(super) fn new(cx: &Context, from: FetcherId) -> Self {
        Self {
            partitions: BTreeMap::new(),
            active: Vec::new(),
            requested: BTreeMap::new(),
            trimmed: BTreeSet::new(),
            appending: 0,
            is_requesting: false,
            early_response: None,
            requested_at: WallMs(0),
            is_outdated: false,
            backoff_ms: 0,
            wake_at: None,
            ends_at: None,
            session: ClientSession::default(),
            connection: Connection::new(from.is_catching_up || cx.setup.shards == 1),
            slow_disks: SlowDisks::default(),
        }
    }

    pub(super) fn check_invariants(&self) {
        debug_assert!(self.requested.keys().all(|id| self.partitions.contains_key(id)));
        if self.connection.is_sharing() {
            debug_assert_eq!(self.is_requesting, self.connection.awaits_shared_response());
        }
    }

    /// Opens or closes the fetcher's own connection. Returns `None` if it must wait for that one.
    #[inline]
    pub(super) fn choose_transport(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        from: FetcherId,
    ) -> Option<Transport> {
        let channel = from.channel();
        // A node with one shard need not collect its state for each fetch.
        let is_dedicated = self.connection.is_dedicated();
        let choice =
            if is_dedicated { Choice::OnlyOwn } else { self.connection.choose(node_state(cx)) };

        match choice {
            Choice::OnlyOwn => network.peers().fetch_size(cx, channel).map(Transport::Own),
            Choice::PreferOwn => {
                network.open_channel(cx, channel);
                let size = network.peers().fetch_size(cx, channel);
                Some(size.map_or(Transport::Shared, Transport::Own))
            }
            Choice::CloseOwn => {
                network.close_channel(cx, channel);
                self.session = ClientSession::default();
                Some(Transport::Shared)
            }
            Choice::Shared => Some(Transport::Shared),
        }
    }

    /// Records a response with this many bytes of records.
    #[inline]
    pub(super) fn on_records(&mut self, cx: &Context, bytes: usize) {
        if bytes > 0 && !self.connection.is_dedicated() {
            self.connection.on_records(node_state(cx), bytes);
        }
    }

    /// Abandons an overdue request to the shared fetcher, once the own connection is ready. A direct
    /// write to a disk that has just stopped may block the shard that runs the shared one.
    pub(super) fn avoid_blocked_host(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        deadlines: &mut Deadlines<Timer>,
        from: FetcherId,
        due_at: Mono,
    ) {
        if cx.now.mono < due_at {
            return self.wake_by(deadlines, from, due_at);
        }

        self.connection.require_own(cx.now.mono);
        network.open_channel(cx, from.channel());
        if network.peers().is_ready(from.channel()) {
            self.connection.abandon_shared_request();
            self.is_requesting = false;
            shared::send(cx, from.leader, Call::Interrupt);
        }
    }

    /// Makes the fetcher's timer run at `deadline`, unless it runs earlier.
    pub(super) fn wake_by(
        &mut self,
        deadlines: &mut Deadlines<Timer>,
        from: FetcherId,
        deadline: Mono,
    ) {
        if self.wake_at.is_none_or(|wake_at| wake_at > deadline) {
            deadlines.reset(&mut self.wake_at, Some(deadline), Timer::Follow(from));
        }
    }

    /// Raises the limits of the active partitions to what the link to a distant leader needs.
    pub(super) fn enlarge(
        &mut self,
        cx: &Context,
        partitions: &Partitions,
        throttles: &Throttles,
        from: FetcherId,
        size: FetchSize,
    ) {
        // The records that an in-sync replica lacks are cached, so an unused limit costs nothing.
        let lagging_count = if from.is_catching_up { self.requested.len() } else { 1 };
        for id in &self.active {
            if let Some(position) = self.requested.get_mut(id)
                && let Some(Partition { topic, replica: Some(replica), .. }) = partitions.get(*id)
            {
                let at_leader = ThrottledSides::of(&cx.image, topic, id.index, from.leader);
                let size = size.limit_growth(throttles.burst_bytes(replica, at_leader));
                position.partition_max_bytes = size.partition_bytes(lagging_count);
            }
        }
    }

    /// Sends a fetch and returns true on success. The fetch waits no longer than `until`, when
    /// other partitions become due.
    pub(super) fn fetch(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        partitions: &Partitions,
        channel: Channel,
        size: FetchSize,
        until: Option<Mono>,
    ) -> bool {
        if self.requested.is_empty() {
            return false;
        }

        self.requested_at = cx.now.wall;
        let changes = self.active.iter().map(|id| (id.topic, id.index, self.requested.get(id)));
        let request = self.session.request(changes);
        let is_sent = exchange::send_fetch(cx, network, channel, request, size, until);

        self.retain_unsettled(partitions);
        is_sent
    }

    /// Like [`Self::fetch`], on the shared connection.
    pub(super) fn fetch_shared(
        &mut self,
        cx: &mut Context,
        partitions: &Partitions,
        from: FetcherId,
        until: Option<Mono>,
    ) -> bool {
        if self.requested.is_empty() {
            self.leave_shared(cx, from);
            return false;
        }

        let changes = self.active.iter().map(|id| (*id, self.requested.get(id).cloned())).collect();
        shared::send(cx, from.leader, Call::Request { changes, until });

        // The shared fetcher responds within two fetches, unless a write blocks its shard.
        let wait_ms = u64::from(cx.setup.replicas.wait_ms_max.unsigned_abs());
        let due_at = cx.now.mono.plus_ms(2 * wait_ms + SLOW_MS);
        self.connection.on_shared_request(has_several_disks(cx).then_some(due_at));

        self.retain_unsettled(partitions);
        true
    }

    /// Keeps the partitions active that are paused, or that the throttle may pause.
    #[inline]
    fn retain_unsettled(&mut self, partitions: &Partitions) {
        self.active.retain(|id| {
            if self.requested.contains_key(id) {
                partitions.get(*id).is_some_and(Partition::is_throttled)
            } else {
                self.partitions.contains_key(id)
            }
        });
    }

    #[inline]
    pub(super) fn leave_shared(&mut self, cx: &mut Context, from: FetcherId) {
        if self.connection.leave_shared() {
            shared::send(cx, from.leader, Call::Leave);
        }
    }
}

fn node_state(cx: &Context) -> NodeState {
    NodeState {
        now: cx.now.mono,
        shards: cx.setup.shards.into(),
        has_several_disks: has_several_disks(cx),
        is_saturated: cx.setup.shared.limits.cpu.was_saturated_within(cx.now.mono, KEPT_MS),
        partition_bytes_max: cx.setup.replicas.bytes_max.unsigned_abs() as usize,
    }
}
