//! Fetch, versions 4 to 18: reads, long polling and fetch sessions.
//!
//! A fetch reads from each partition's owning shard. It responds when there is enough data, an
//! error occurs or the deadline passes. Until then each owner holds a waiter and wakes the fetch
//! when its partition changes; only that partition is read again.
//!
//! ```text
//! Reading ── all read, not enough ──▶ Waiting ── woken ──▶ Reading (the woken partitions)
//!    │                                   │
//!    └── enough, or an error ──▶ reply ◀─┴── deadline
//! ```

mod cached_read;
mod kept;
mod replay;
mod response;
mod subscription;

use std::cell::Cell;
use std::sync::Arc;

use millrace_authorizer::Operation;
use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_io::ticket::{ITEMS_MAX, REQUESTS_MAX};
use millrace_net::ErrorCode;
use millrace_net::fetch_request::FetchRequestView;
use millrace_net::fetch_response::TOPIC_IDS_FROM;
use millrace_net::fetch_session::{SessionCache, TopicKey};
use millrace_replication::image::Topic;
use millrace_replication::{BrokerId, Image};
use millrace_wire::{Reader, Uuid, WireError};

pub(crate) use self::replay::REPLAY_SWEEP_TIMER;
pub(crate) use self::subscription::Subscription;
use self::subscription::{Fetch, FetchKind, Requester};
use crate::api::Handler;
use crate::api::handlers::fetch_metadata::is_of_metadata;
use crate::api::requests::Pending;
use crate::context::{Context, FetchMessage, OwnerResponse, PartitionId};
use crate::metrics::backpressure::Resource;
use crate::network::Request;

/// The isolation levels of Fetch and ListOffsets.
pub(super) const READ_UNCOMMITTED: i8 = 0;
pub(super) const READ_COMMITTED: i8 = 1;

/// Whether the results of a fetch that ends were sent to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Delivery {
    Sent,
    Discarded,
}

/// The most partitions for which unused subscriptions keep memory, in total.
const SPARE_PARTITIONS_MAX: usize = 8192;
/// While memory is short, a session that holds some is closed after this time without a fetch.
/// A subscription without a session is freed after it in any case.
const UNUSED_SESSION_MS: u64 = 10_000;
/// The interval at which a shard returns the slots of unused sessions to a node that has none left.
const SESSION_SWEEP_MS: u64 = 10_000;
/// The key of the timer for that. No request has it.
pub(crate) const SESSION_SWEEP_TIMER: Key = Key { slot: u32::MAX, generation: 1 };

/// A shard's fetch sessions, and the memory that its fetches reuse.
pub(crate) struct Fetches {
    sessions: SessionCache,
    /// Whether [`SESSION_SWEEP_TIMER`] is set.
    is_sweep_scheduled: bool,
    #[expect(clippy::vec_box, reason = "the boxes are the allocations that are reused")]
    spare: Vec<Box<Subscription>>,
    spare_partitions: usize,
    /// The slots of the partitions in the response that is being built.
    included: Vec<u32>,
    replays: replay::Replays,
}

impl Fetches {
    pub(crate) fn new(cx: &mut Context) -> Self {
        let node_slots = &cx.setup.shared.limits.session_slots;
        node_slots.set_limit(cx.setup.limits.fetch_sessions_max);

        // Sessions of both kinds are stored among the parked requests, and must leave room for those.
        let slots = cx.setup.limits.fetch_sessions_max.min(REQUESTS_MAX as usize / 4);
        let sessions = SessionCache::new(slots, cx.id.0, cx.setup.shards, cx.random.u32());
        Self {
            sessions: sessions.sharing(node_slots.clone()),
            is_sweep_scheduled: false,
            spare: Vec::new(),
            spare_partitions: 0,
            included: Vec::new(),
            replays: replay::Replays::default(),
        }
    }
}

impl Handler<'_> {
    pub(crate) fn handle_fetch(&mut self, request: &Request) -> Result<(), WireError> {
        let mut reader = Reader::new(&request.frame);
        reader.raw(request.body_at)?;
        let body = FetchRequestView::decode(&mut reader, request.to.version)?;

        if body.partition_count >= ITEMS_MAX as usize {
            return Err(WireError::Invalid("the request has too many partitions"));
        }
        if !(READ_UNCOMMITTED..=READ_COMMITTED).contains(&body.isolation_level) {
            self.refuse_isolation(&request.to, &body);
            return Ok(());
        }

        if body.replica.replica_id >= 0 && is_of_metadata(&body) {
            return self.fetch_metadata_log(request);
        }
        match self.subscribe(request.to.client, &body, request.to.version >= TOPIC_IDS_FROM) {
            Ok((key, kind)) => self.begin_fetch(key, self.fetch_of(request, &body, kind)),
            Err(error) => self.refuse_fetch(&request.to, error),
        }
        Ok(())
    }

    /// Creates the subscription of a full fetch, or updates that of a session.
    /// Returns its key among the parked requests. `by_id` means that the request has topic ids.
    fn subscribe(
        &mut self,
        client: Key,
        body: &FetchRequestView<'_>,
        by_id: bool,
    ) -> Result<(Key, FetchKind), ErrorCode> {
        let id = body.session_id;
        let epoch = body.session_epoch;
        // Epoch 0 requests a new session, and epoch -1 none. Both close the previous one.
        if (-1..=0).contains(&epoch) {
            self.close_session(id);
            let kind = if epoch == 0 { FetchKind::Full } else { FetchKind::Sessionless };
            if self.cx.setup.shards > 1
                && let Some(key) = self.refill_subscription(client, body, by_id)
            {
                return Ok((key, kind));
            }

            let mut subscription = self.api.fetches.spare.pop().unwrap_or_default();
            self.api.fetches.spare_partitions -= subscription.parts.capacity();
            subscription.parts.fill(body, topic_key(&self.cx.image, by_id));
            return Ok((self.api.requests.insert(Pending::Fetch(subscription)), kind));
        }

        let (key, rank) = self.api.fetches.sessions.resume(self.cx.now.mono, id, epoch, by_id)?;
        let subscription = match self.api.requests.get_mut(key) {
            Some(Pending::Fetch(subscription))
                if subscription.used_slots() + body.partition_count < ITEMS_MAX as usize =>
            {
                subscription
            }
            // A session that could grow beyond the limit on partitions is closed.
            _ => {
                self.close_session(id);
                return Err(ErrorCode::FetchSessionIdNotFound);
            }
        };
        subscription.unused_at = None;

        let image = Arc::clone(&self.cx.image);
        subscription.parts.update(body, topic_key(&image, by_id), |part| {
            let waiter = part.waiter;
            let suspended = part.suspend();
            if suspended.is_none() {
                self.replicas.unwatch(self.cx, waiter);
            }
            suspended
        });
        rank.partitions = subscription.parts.count();

        // A session that has no partitions left ends with this fetch.
        let mut kind = FetchKind::Incremental(id);
        if rank.partitions == 0 {
            self.api.fetches.sessions.close(id);
            subscription.session_id = None;
            kind = FetchKind::Sessionless;
        }

        // The session's previous fetch may still be waiting on another connection.
        if let Some(previous) = subscription.fetch.take() {
            self.refuse_fetch(&previous.to, ErrorCode::InvalidFetchSessionEpoch);
        }
        Ok((key, kind))
    }

    fn fetch_of(&self, request: &Request, body: &FetchRequestView<'_>, kind: FetchKind) -> Fetch {
        let client = request.to.client;
        // Every negative id is authorized as a consumer, so it must be served as one.
        let replica = BrokerId(body.replica.replica_id.max(BrokerId::NONE.0));
        // Quotas and reading from a nearby replica apply only to consumers.
        let (bytes_max, nearby_broker) = if replica.0 < 0 {
            (self.network.fetch_bytes_max(self.cx, request), self.broker_in(body.rack_id))
        } else {
            (self.cx.setup.limits.fetch_bytes_max, BrokerId::NONE)
        };

        // Negative limits count as 0.
        let max_bytes = u32::try_from(body.max_bytes).unwrap_or(0).min(bytes_max);
        // `min_bytes` is capped at the response size limit. Source: Kafka's KafkaApis.
        let min_bytes = u64::try_from(body.min_bytes).unwrap_or(0).min(max_bytes.into());
        let wait_ms = u64::try_from(body.max_wait_ms).unwrap_or(0);
        let may_wait = wait_ms > 0 && min_bytes > 0;
        let may_replicate = || self.network.may_cluster(client, Operation::ClusterAction);

        Fetch {
            to: request.to,
            kind,
            requester: Requester {
                client,
                replica,
                replica_epoch: body.replica.replica_epoch,
                nearby_broker,
                read_committed: body.isolation_level == READ_COMMITTED,
                access_version: self.cx.access_version,
            },
            is_follower: replica.0 >= 0 && may_replicate(),
            // A follower must report its position, and a redirect depends on other replicas.
            caches_reads: self.cx.setup.shards > 1
                && replica.0 < 0
                && nearby_broker == BrokerId::NONE,
            min_bytes,
            max_bytes,
            has_negative_limit: body.max_bytes < 0,
            deadline: if may_wait { Some(self.cx.now.mono.plus_ms(wait_ms)) } else { None },
            has_read: false,
            parked: None,
            has_deferred: Cell::new(false),
        }
    }

    /// Looks up and authorizes the active partitions, and starts to read them.
    fn begin_fetch(&mut self, key: Key, mut fetch: Fetch) {
        self.network.attach_request(fetch.to.client, key);
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else {
            debug_assert!(false, "subscribe returned a stale key");
            return;
        };

        // Without memory nothing is kept: the fetch does not wait, and it has no session.
        self.network.release_decoded(fetch.to.client);
        let budget = &self.cx.setup.shared.memory.fetches;
        if !fetch.is_follower && !subscription.reserve(budget, fetch.caches_reads) {
            self.cx.report_backpressure(Resource::FetchMemory);
            if let Some(id) = subscription.session_id.take() {
                self.api.fetches.sessions.close(id);
            }
            fetch.kind = FetchKind::Sessionless;
            fetch.caches_reads = false;
            fetch.deadline = None;
        }

        let Requester { client, replica, .. } = fetch.requester;
        // Another requester may get other results, so the idle partitions are read again.
        if subscription.requester.replace(fetch.requester) != Some(fetch.requester) {
            subscription.parts.clear_suspended(|part| self.replicas.unwatch(self.cx, part.waiter));
            subscription.parts.activate_all();
            if fetch.caches_reads {
                subscription.drop_cached_reads();
            }
        }

        let may_read = |name: &str| {
            if replica.0 >= 0 {
                fetch.is_follower
            } else {
                !self.network.has_authorizer()
                    || self.network.may_topic(client, Operation::Read, name)
            }
        };
        // Consecutive partitions of a topic share one lookup and one authorization check.
        let mut topic = Err(ErrorCode::UnknownTopicId);
        let mut previous = None;
        subscription.parts.for_each_active(|_, entry| {
            if previous.as_ref() != Some(&entry.topic) {
                topic = find_topic(&self.cx.image, previous.insert(entry.topic.clone()), may_read);
            }
            let id = topic
                .and_then(|topic| find_partition(self.cx, topic, entry.request.partition, replica));
            let part = &mut entry.state;
            part.id = id.ok();
            part.result = id.err().map(Err);
            part.is_stale = true;
            part.was_woken = false;
            part.may_decode = false;
        });

        if fetch.is_follower {
            if self.cx.has_peers && fetch.kind == FetchKind::Full {
                self.network.recognize_node(self.cx, client);
            }
            self.replicas.announce_follower_fetch(self.cx, replica);
        }

        // A fetch that does not wait must not skip an idle partition that has new records.
        if fetch.deadline.is_none()
            && subscription.parts.active().len() < subscription.parts.count()
        {
            // The wake-up for an acknowledged record may still be on its way from another shard.
            let origin = self.cx.id;
            for shard in (0..self.cx.setup.shards).map(ShardId).filter(|shard| *shard != origin) {
                if self.cx.awaits_wakeups_from(shard) {
                    subscription.in_flight += 1;
                    self.cx.send(shard, FetchMessage::Barrier(origin, key));
                }
            }
        }

        subscription.fetch = Some(fetch);
        self.advance_fetch(key);
    }

    /// Reads what has changed. It then responds if there is enough data, and otherwise waits.
    fn advance_fetch(&mut self, key: Key) {
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else { return };
        // A session has no fetch between requests.
        let Some(fetch) = &mut subscription.fetch else { return };
        // The last outstanding read or `Resume` message calls this again.
        if subscription.in_flight > 0 {
            return;
        }

        let now = self.cx.now.mono;
        if let Some(parked) = fetch.parked.take() {
            fetch.to.park_ns += now.since(parked);
        }
        if !fetch.has_read || subscription.is_woken && !subscription.is_enough() {
            subscription.read(self.cx, self.replicas, key);
        }

        if subscription.in_flight == 0
            && subscription.fetch.as_ref().is_some_and(|fetch| fetch.has_deferred.take())
        {
            self.api.fetches.replays.admit(self.cx, &mut self.api.deadlines, subscription);
            subscription.read(self.cx, self.replicas, key);
        }

        if subscription.in_flight == 0 && subscription.is_enough() {
            self.respond_to_fetch(key);
        } else if let Some(fetch) = &mut subscription.fetch {
            fetch.parked = if subscription.in_flight == 0 { Some(now) } else { None };
            subscription.set_timer(&mut self.api.deadlines, key);
        }
    }

    /// Handles the result of one partition read.
    pub(crate) fn on_fetch_response(&mut self, key: Key, slot: u32, response: OwnerResponse) {
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else {
            debug_assert!(false, "the caller has found the subscription");
            return;
        };
        let OwnerResponse::Read(result) = response else { return };

        self.replicas.unwatch(self.cx, subscription.on_read(slot, result));
        self.advance_fetch(key);
    }

    pub(crate) fn on_fetch_message(&mut self, message: FetchMessage) {
        match message {
            FetchMessage::Wake(ticket, waiter) => {
                if let Some(Pending::Fetch(subscription)) =
                    self.api.requests.get_mut(ticket.request)
                {
                    subscription.on_woken(self.cx, ticket.request, ticket.item, waiter);
                }
            }
            FetchMessage::Pushed(pushed) => self.on_pushed(*pushed),
            FetchMessage::SetStandingRead(message) => {
                let (waiter, read) = *message;
                self.replicas.set_standing_read(waiter, read);
            }
            FetchMessage::RunStandingRead(woken) => {
                self.replicas.run_standing_read(self.cx, *woken);
            }
            FetchMessage::Unwatch(waiter) => self.replicas.unwatch_remote(self.cx, waiter),
            FetchMessage::Barrier(origin, key) => self.cx.send(origin, FetchMessage::Resume(key)),
            FetchMessage::Resume(key) => {
                if let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) {
                    subscription.in_flight -= 1;
                    self.advance_fetch(key);
                }
            }
            FetchMessage::FollowerFetched(id) => self.replicas.on_follower_fetch(self.cx, id),
        }
    }

    /// Handles the deadline of a long poll or of an unused session, whose consumer may have ended.
    pub(crate) fn on_fetch_due(&mut self, key: Key) {
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else { return };
        subscription.timer = None;
        // The timer may have been set for an earlier fetch of the session.
        if subscription.deadline().is_none_or(|deadline| deadline > self.cx.now.mono) {
            return subscription.set_timer(&mut self.api.deadlines, key);
        }

        // `unused_at` is set only between fetches. Without it, the deadline is a long poll's.
        if subscription.unused_at.take().is_none() {
            return self.expire_fetch(key);
        }
        let Some(id) = subscription.session_id else { return self.free_kept_subscription(key) };

        // Records that were pushed since the latest fetch keep their files open.
        subscription.drop_cached_reads();
        if subscription.reservation.is_none() {
            return;
        }

        // An unused session is closed only while memory is short, and else checked again later.
        let budget = &self.cx.setup.shared.memory.fetches;
        let is_memory_short = budget.used() > budget.limit() / 4;
        if is_memory_short {
            self.close_session(id);
        } else {
            subscription.unused_at = Some(self.cx.now.mono.plus_ms(UNUSED_SESSION_MS));
            subscription.set_timer(&mut self.api.deadlines, key);
        }
    }

    /// Completes a long-polling fetch with the data that it has.
    pub(crate) fn expire_fetch(&mut self, key: Key) {
        if let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key)
            && let Some(fetch) = &mut subscription.fetch
        {
            fetch.deadline = None;
            self.advance_fetch(key);
        }
    }

    /// Cancels a fetch whose client has disconnected, or frees the subscription that it has kept.
    pub(crate) fn abandon_fetch(&mut self, key: Key) {
        let Some(Pending::Fetch(subscription)) = self.api.requests.get(key) else { return };
        if let Some(fetch) = &subscription.fetch {
            self.network.finish_request(fetch.to.client, fetch.to.frame_bytes);
            self.end_fetch(key, Delivery::Discarded);
        } else if subscription.session_id.is_none() {
            self.free_kept_subscription(key);
        }
    }

    /// Sets the timer that frees slots for other shards. A single shard evicts when it needs one.
    fn schedule_session_sweep(&mut self) {
        let fetches = &mut self.api.fetches;
        if self.cx.setup.shards > 1
            && !fetches.is_sweep_scheduled
            && fetches.sessions.has_consumers()
        {
            fetches.is_sweep_scheduled = true;
            self.set_deadline(self.cx.now.mono.plus_ms(SESSION_SWEEP_MS), SESSION_SWEEP_TIMER);
        }
    }

    pub(crate) fn sweep_sessions(&mut self) {
        self.api.fetches.is_sweep_scheduled = false;
        for id in self.api.fetches.sessions.surplus(self.cx.now.mono) {
            self.close_session(id);
        }
        self.schedule_session_sweep();
    }

    fn close_session(&mut self, id: i32) {
        if let Some(key) = self.api.fetches.sessions.close(id) {
            self.release_session(key);
        }
    }

    /// Frees a session that has left the cache. A fetch that it is serving completes first.
    fn release_session(&mut self, key: Key) {
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else { return };
        subscription.session_id = None;
        if subscription.fetch.is_none() {
            self.end_fetch(key, Delivery::Discarded);
        }
    }

    /// Ends a subscription's fetch, and frees the subscription unless it belongs to a session or
    /// is kept for its connection.
    fn end_fetch(&mut self, key: Key, delivery: Delivery) {
        let Some(Pending::Fetch(subscription)) = self.api.requests.get_mut(key) else { return };
        let caching = subscription.fetch.as_ref().filter(|fetch| fetch.caches_reads);
        let caching_client = caching.map(|fetch| fetch.to.client);
        subscription.fetch = None;

        if subscription.session_id.is_some() {
            // A session that stays unused may have to give up reserved memory or pushed records.
            if subscription.reservation.is_some() || caching_client.is_some() {
                subscription.unused_at = Some(self.cx.now.mono.plus_ms(UNUSED_SESSION_MS));
                subscription.set_timer(&mut self.api.deadlines, key);
            }
            return subscription.drop_results(delivery);
        }

        if let Some(client) = caching_client
            && delivery == Delivery::Sent
            && self.keep_subscription(key, client)
        {
            return;
        }

        let Some(Pending::Fetch(mut subscription)) = self.api.requests.remove(key) else { return };
        subscription.parts.clear(|part| self.replicas.unwatch(self.cx, part.waiter));
        self.api.deadlines.reset(&mut subscription.timer, None, key);
        subscription.unused_at = None;
        subscription.in_flight = 0;
        subscription.reservation = None;

        // The allocation is kept for a later fetch if it fits within the limit for spares.
        let fetches = &mut self.api.fetches;
        if (1..=SPARE_PARTITIONS_MAX - fetches.spare_partitions)
            .contains(&subscription.parts.capacity())
        {
            fetches.spare_partitions += subscription.parts.capacity();
            fetches.spare.push(subscription);
        }
    }

    /// Returns a broker in `rack`, if rack-aware replica selection is on and this broker is in a
    /// different rack.
    fn broker_in(&self, rack: &str) -> BrokerId {
        let is_rack_aware = self.cx.has_peers && self.cx.setup.replicas.is_rack_aware;
        if !is_rack_aware || rack.is_empty() || self.cx.setup.rack.as_deref() == Some(rack) {
            return BrokerId::NONE;
        }

        let nearby_broker =
            self.cx.image.brokers().find(|broker| broker.rack.as_deref() == Some(rack));
        nearby_broker.map_or(BrokerId::NONE, |broker| broker.id)
    }
}

/// Returns the function that identifies a request's topics. A name shares the image's allocation.
fn topic_key(image: &Image, by_id: bool) -> impl Fn(&str, Uuid) -> TopicKey {
    move |name, id| {
        if by_id {
            return TopicKey::Id(id);
        }
        TopicKey::Name(
            image.topic(name).map_or_else(|| Arc::from(name), |topic| Arc::clone(&topic.name)),
        )
    }
}

/// Looks up a topic. A client that may not read a name does not learn whether it exists.
fn find_topic<'a>(
    image: &'a Image,
    key: &TopicKey,
    may_read: impl Fn(&str) -> bool,
) -> Result<&'a Arc<Topic>, ErrorCode> {
    let (topic, name) = match key {
        TopicKey::Name(name) => (image.topic(name), name),
        TopicKey::Id(id) => {
            let topic = image.topic_by_id(*id).ok_or(ErrorCode::UnknownTopicId)?;
            (Some(topic), &topic.name)
        }
    };

    if !may_read(name) {
        return Err(ErrorCode::TopicAuthorizationFailed);
    }
    topic.ok_or(ErrorCode::UnknownTopicOrPartition)
}

/// Looks up a partition. A follower must be another broker that holds a replica of it.
fn find_partition(
    cx: &Context,
    topic: &Topic,
    index: i32,
    replica: BrokerId,
) -> Result<PartitionId, ErrorCode> {
    let partition = topic.partition(index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    if replica.0 >= 0 && (replica.0 == cx.setup.node_id || !partition.replicas.contains(&replica)) {
        return Err(ErrorCode::NotLeaderOrFollower);
    }
    Ok(PartitionId { topic: topic.id, index })
}
