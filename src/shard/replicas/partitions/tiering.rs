//! Hosts the shard's [`Tier`]: it assigns the partitions, lends their logs and acts on the events.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_engine::{
    LeaderEpoch, Offset, ReadError, ReadOutcome, ReadRequest, TierEnd, TimestampOutcome,
};
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Mono, ShardId};
use millrace_net::ErrorCode;
use millrace_net::fetch_response::ReplicaData;
use millrace_replication::controller::tier::store_id;
use millrace_replication::{BrokerId, ImageDelta};
use millrace_tier::format::Prefix;
use millrace_tier::{Assignment, ClusterView, Event, Found, Lookup, PartitionKey, Role, Tier};
use tracing::{info, warn};

use super::Partition;
use crate::config::tier::{broker_defaults, is_secret};
use crate::logging::target;
use crate::shard::context::tokens::TIER_OWNER;
use crate::shard::context::{Context, Control, MessageBatch, OwnerResponse, PartitionId};
use crate::shard::replicas::{ReplicaNotice, Replicas, Timer, leading};

/// After this many checks, a broker logs that the controller has not initialized the store.
const UNINITIALIZED_CHECKS: u32 = 60;

pub(crate) struct Tiering {
    tier: Tier,
    wake_at: Option<Mono>,
    /// The time of the next periodic check, from when the shard serves clients.
    check_at: Option<Mono>,
    checks: u32,
    /// The partitions whose directory was missing at startup, until they have records.
    lost: BTreeSet<PartitionId>,
}

impl Tiering {
    /// Returns `None` if no store is configured.
    pub(crate) fn new(cx: &mut Context) -> Option<Box<Self>> {
        let tier = Tier::new(cx.setup.tier.clone()?, cx.id.0, TIER_OWNER, cx.random.u64());
        Some(Box::new(Self {
            tier,
            wake_at: None,
            check_at: None,
            checks: 0,
            lost: BTreeSet::new(),
        }))
    }
}

const fn key_of(id: PartitionId) -> PartitionKey {
    (id.topic, id.index)
}

const fn id_of((topic, index): PartitionKey) -> PartitionId {
    PartitionId { topic, index }
}

impl Partition {
    pub(in crate::shard::replicas) fn is_open(&self) -> bool {
        self.is_ready && !self.has_failed && self.log.is_running() && !self.log.is_being_truncated()
    }

    /// Returns the replica's assignment, if it is tiered or backed up.
    fn assignment(&self, cx: &mut Context, is_lost: bool) -> Option<Assignment> {
        let config = &self.log.spec().config;
        let is_backed_up = !config.is_copy_disabled
            && millrace_tier::is_backed_up(&self.topic, config.cleanup_compact);
        if !self.is_open() || config.tier.is_none() && !is_backed_up {
            return None;
        }
        let info = cx.topics.by_id(&cx.setup, &cx.image, self.id.topic)?;
        let known = info.topic.partition(self.id.index)?;
        let is_unclean = known.leader_recovery_state != 0;
        let role = if known.leader != BrokerId(cx.setup.node_id) {
            Role::Follower
        } else if is_unclean || is_lost && known.isr.len() == 1 {
            Role::IncompleteLeader
        } else {
            Role::Leader
        };
        Some(Assignment {
            prefix: Prefix { partition: key_of(self.id), tier: config.tier.map(|it| it.id) },
            epoch: LeaderEpoch(known.leader_epoch),
            role,
            allows_loss: is_unclean || info.allows_unclean_election,
            has_group_state: millrace_tier::has_group_state(&self.topic),
            metadata_offset: cx.image.offset(),
        })
    }
}

impl Replicas {
    pub(crate) fn begin_tiering(&mut self, cx: &Context) {
        let Some(tiering) = &mut self.tiering else { return };
        tiering.check_at = Some(cx.now.mono);
        tiering.update_defaults(cx);
        set_quotas(cx);
        self.schedule_tiering(cx);
    }

    /// Records that startup found no directory for a partition.
    pub(crate) fn note_lost_log(&mut self, id: PartitionId) {
        if let Some(tiering) = &mut self.tiering {
            tiering.lost.insert(id);
        }
    }

    /// Updates the tier after any change of a partition's role, configuration, log or existence.
    pub(crate) fn assign_to_tier(&mut self, cx: &mut Context, id: PartitionId) {
        let Some(tiering) = &mut self.tiering else { return };
        let partition = self.partitions.get(id);
        match partition
            .and_then(|it| Some((it.assignment(cx, tiering.lost.contains(&id))?, &it.log)))
        {
            Some((assignment, log)) => {
                if log.log_end_offset() > Offset(0) {
                    tiering.lost.remove(&id);
                }
                tiering.tier.assign(cx.now, assignment, log);
            }
            None => tiering.tier.remove(cx.now, key_of(id)),
        }
        self.update_tier_wait(cx, id);
        self.schedule_tiering(cx);
    }

    fn update_tier_wait(&mut self, cx: &Context, id: PartitionId) {
        if let (Some(tiering), Some(partition)) = (&self.tiering, self.partitions.get_mut(id)) {
            partition.waits_for_tier = tiering.tier.is_skipping(cx.now, key_of(id));
        }
    }

    pub(crate) fn apply_delta_to_tier(&mut self, cx: &Context, delta: &ImageDelta) {
        if let Some(tiering) = self.tiering.as_mut().filter(|_| !delta.is_empty()) {
            tiering.tier.on_metadata_changed(cx.image.offset());
            if delta.brokers_changed || delta.broker_settings_changed {
                tiering.update_defaults(cx);
            }
            set_quotas(cx);
        }
    }

    pub(crate) fn on_tier_completion(
        &mut self,
        cx: &Context,
        completion: Completion<MessageBatch>,
    ) {
        if let Some(tiering) = &mut self.tiering {
            tiering.tier.on_completion(completion);
        }
        self.schedule_tiering(cx);
    }

    fn schedule_tiering(&mut self, cx: &Context) {
        let Some(Tiering { tier, wake_at, check_at, .. }) = self.tiering.as_deref_mut() else {
            return;
        };
        let at = check_at
            .map(|at| tier.next_deadline().map_or(at, |next| next.min(at)).max(cx.now.mono));
        self.deadlines.reset(wake_at, at.filter(|_| !cx.is_stopping()), Timer::Tier);
    }

    /// Takes one step. The timer is due again at once while there is more to do.
    pub(crate) fn on_tier_due(&mut self, cx: &mut Context) {
        let (Some(tiering), Some(settings)) = (&mut self.tiering, &cx.setup.tier) else { return };
        tiering.wake_at = None;
        let cluster_id = Arc::clone(&cx.cluster_id);
        let image = Arc::clone(&cx.image);
        let view = ClusterView {
            cluster_id: &cluster_id,
            image: &image,
            node: BrokerId(cx.setup.node_id),
            shard: cx.id.0,
            shards: cx.setup.shards,
            is_controller: cx.id == ShardId(0) && cx.control != Control::Elsewhere,
            is_secret,
        };
        if tiering.check_at <= Some(cx.now.mono) {
            tiering.check_at = Some(cx.now.mono.plus_ms(settings.check_interval_ms()));
            tiering.tier.check(cx.now, view, self.partitions.full > 0);
            tiering.publish(cx);
        }
        tiering.tier.run(cx.now, view, &mut cx.ops);
        self.handle_tier_events(cx);
        if let Some(tiering) = &mut self.tiering
            && let Some(key) = tiering.tier.next_due()
        {
            match self.partitions.touch_id(id_of(key)).filter(|it| it.is_open()) {
                Some(partition) => tiering.tier.advance(key, &mut partition.log, &mut cx.ops),
                None => tiering.tier.remove(cx.now, key),
            }
            self.update_tier_wait(cx, id_of(key));
            self.handle_tier_events(cx);
        }
        if let Some(tiering) = &mut self.tiering {
            tiering.tier.report_progress(view);
        }
        self.schedule_tiering(cx);
    }

    fn handle_tier_events(&mut self, cx: &mut Context) {
        while let Some(event) = self.tiering.as_mut().and_then(|it| it.tier.next_event()) {
            match event {
                Event::Readable(key) => self.wake_partition(cx, id_of(key)),
                Event::Found(key, ticket, found) => {
                    self.on_found(cx, id_of(key), Ticket::unpack(ticket), found);
                }
                Event::Rebase(key, end) => self.rebase(cx, id_of(key), end),
                Event::Configure(name, value) => {
                    cx.send(ShardId(0), ReplicaNotice::Configure(name, value));
                }
                Event::Problem(key, message) => {
                    let partition = key.and_then(|key| self.partitions.get(id_of(key)));
                    let partition = partition.map(|it| format!("{}-{}", it.topic, it.id.index));
                    warn!(target: target::STORAGE, partition, "tiered storage: {message}");
                }
            }
        }
    }

    fn rebase(&mut self, cx: &mut Context, id: PartitionId, end: TierEnd) {
        let Some(partition) = self.partitions.touch_id(id) else { return };
        let name = format!("{}-{}", partition.topic, id.index);
        info!(target: target::STORAGE, partition = name, "the log continues at offset {}, where the tier ends", end.offset);
        partition.begin_truncation();
        partition.log.rebase_on(end, &mut cx.ops);
        // The replica takes its role again, from the new end, once the log is open.
        if let Some(replica) = &mut partition.replica {
            replica.role = leading::Role::Waiting;
        }
        self.stop_following(id);
        self.assign_to_tier(cx, id);
    }

    /// Returns true if a follower must ignore its leader's response, because it continues at the
    /// end of the tier. A replica does that if it is empty or the leader lacks its next offset.
    pub(crate) fn skips_to_tier_end(
        &mut self,
        cx: &Context,
        id: PartitionId,
        data: &ReplicaData,
    ) -> bool {
        let Some(tiering) = &mut self.tiering else { return false };
        let Some(log) =
            self.partitions.get(id).map(|it| &it.log).filter(|it| it.spec().config.tier.is_some())
        else {
            return false;
        };
        let is_required = data.error_code == ErrorCode::OffsetMovedToTieredStorage.code();
        // Producers do not wait for a replica that is behind the high watermark.
        let end = log.log_end_offset();
        if is_required || log.local_start_offset() == end && end.0 < data.high_watermark {
            tiering.tier.skip(cx.now, key_of(id), is_required);
        }
        let is_skipping = tiering.tier.is_skipping(cx.now, key_of(id));
        self.schedule_tiering(cx);
        is_skipping
    }

    /// Reads from an offset that is only in the tier.
    pub(super) fn read_tier(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        request: ReadRequest,
    ) -> ReadOutcome {
        let (Some(tiering), Some(partition)) = (&mut self.tiering, self.partitions.touch_id(id))
        else {
            return ReadOutcome::Failed(ReadError::NotReady);
        };
        let outcome =
            tiering.tier.read(cx.now, key_of(id), &mut partition.log, request, &mut cx.ops);
        self.schedule_tiering(cx);
        outcome
    }

    /// Starts a query of ListOffsets that needs the tier.
    pub(super) fn look_up_in_tier(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        lookup: Lookup,
    ) {
        let Some(tiering) = &mut self.tiering else {
            return self.on_found(cx, id, ticket, Found::Unavailable);
        };
        tiering.tier.look_up(cx.now, key_of(id), lookup, ticket.pack());
        self.schedule_tiering(cx);
    }

    fn on_found(&mut self, cx: &mut Context, id: PartitionId, ticket: Ticket, found: Found) {
        let Some(partition) = self.partitions.touch_id(id) else {
            return cx.respond(ticket, OwnerResponse::Offset(Err(ErrorCode::NotLeaderOrFollower)));
        };
        let read_committed =
            partition.committed_searches.extract_if(.., |it| *it == ticket).count() > 0;
        let (log, number) = (&mut partition.log, ticket.pack());
        let outcome = match found {
            Found::Boundary(offset) => {
                let leader_epoch = log.epoch_of(offset).map_or(-1, |epoch| epoch.0);
                let found = crate::shard::context::FoundOffset {
                    offset: offset.0,
                    timestamp: -1,
                    leader_epoch,
                };
                return cx.respond(ticket, OwnerResponse::Offset(Ok(found)));
            }
            Found::Record(record) => TimestampOutcome::Found(record),
            Found::Nothing => TimestampOutcome::None,
            Found::Local(Lookup::Timestamp(ms)) => {
                log.offset_for_timestamp(cx.now, ms, number, &mut cx.ops)
            }
            Found::Local(_) => log.offset_of_max_timestamp(cx.now, number, &mut cx.ops),
            Found::Unavailable => TimestampOutcome::Failed(ReadError::NotReady),
        };
        if let Some(response) = partition.timestamp_response(outcome, read_committed, ticket) {
            cx.respond(ticket, response);
        }
    }
}

impl Tiering {
    fn update_defaults(&mut self, cx: &Context) {
        if cx.id == ShardId(0) {
            self.tier.set_defaults(broker_defaults(&cx.setup, &cx.image));
        }
    }

    fn publish(&mut self, cx: &Context) {
        self.checks = self.checks.saturating_add(1);
        if self.checks == UNINITIALIZED_CHECKS
            && cx.id == ShardId(0)
            && store_id(&cx.image).is_none()
        {
            warn!(
                target: target::STORAGE,
                "tiered storage: nothing is uploaded until the active controller has initialized \
                 the store; it must be a Millrace node with the same millrace.tier.url"
            );
        }
        let (gauges, counters) = (self.tier.gauges(), &cx.counters);
        counters.tier_requests.set(gauges.traffic.requests);
        counters.tier_request_errors.set(gauges.traffic.errors);
        counters.tier_uploaded_bytes.set(gauges.traffic.bytes_written);
        counters.tier_downloaded_bytes.set(gauges.traffic.bytes_read);
        counters.tier_corruptions.set(gauges.corruptions);
        counters.tier_failing.set(gauges.failing);
        counters.tier_replaced.set(gauges.is_replaced.into());
        counters.tier_segments.set(gauges.segments);
        counters.tier_bytes.set(gauges.bytes);
        counters.tier_manifest_bytes.set(gauges.memory_bytes);
        counters.tier_cache_bytes.set(gauges.cache_bytes);
        counters.tier_upload_lag_bytes.set(gauges.lag_bytes);
        counters.tier_upload_lag_seconds.set(gauges.lag_ms / 1_000);
    }
}

fn set_quotas(cx: &Context) {
    let (Some(settings), view) = (&cx.setup.tier, cx.view()) else { return };
    settings.upload_quota.set_rate(view.unsigned("remote.log.manager.copy.max.bytes.per.second"));
    settings.fetch_quota.set_rate(view.unsigned("remote.log.manager.fetch.max.bytes.per.second"));
}
