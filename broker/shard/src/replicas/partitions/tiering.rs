//! Hosts the shard's [`Tier`]: it assigns the partitions, lends their logs and acts on the events.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_config::{View, drill, setting};
use millrace_engine::{
    BatchBuilder, BatchSpec, LeaderEpoch, Log, LogConfig, NO_TIMESTAMP, Offset, Opening,
    OtherReplicas, ReadError, ReadOutcome, ReadRequest, TimestampOutcome,
};
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Mono, ShardId};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_net::fetch_response::ReplicaData;
use millrace_replication::controller::tier::store_id;
use millrace_replication::loss::Losses;
use millrace_replication::{BrokerId, ImageDelta};
use millrace_tier::format::Prefix;
use millrace_tier::{
    Assignment, ClusterView, Event, LogChange, Lookup, LookupResult, Role, Tier, TieredSize,
};
use tracing::{info, warn};

use super::Partition;
use crate::context::{
    Context, Control, ListedOffset, MessageBatch, OwnerResponse, PartitionId, Phase, Recipient,
    TokenOwner,
};
use crate::replicas::following::valid_batches;
use crate::replicas::mirrored::NO_REQUEST;
use crate::replicas::{ReplicaEvent, ReplicaNotice, Replicas, Timer, leading};
use crate::settings::tier::{broker_defaults, is_secret};

/// After this many checks, a broker reports that the controller has not initialized the store.
const UNINITIALIZED_CHECKS: u32 = 60;

pub(crate) struct Tiering {
    tier: Tier,
    wake_at: Option<Mono>,
    /// The time of the next periodic check, from when the shard serves clients.
    check_at: Option<Mono>,
    checks: u32,
    /// The logs that may lack records of the store, until they have led or followed.
    unchecked: BTreeMap<PartitionId, Origin>,
    /// Where those of them that have no other replica ended before the restart.
    former_ends: BTreeMap<PartitionId, Offset>,
}

/// Where an unchecked log comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// Startup has found its directory.
    Found,
    /// Startup has found no directory, or fewer records than the log had.
    Missing,
    /// It is being brought back from the store.
    Store,
}

impl Tiering {
    /// Returns `None` if no store is configured.
    pub(crate) fn new(cx: &mut Context) -> Option<Box<Self>> {
        let mut tier =
            Tier::new(cx.setup.tier.clone()?, cx.id.0, TokenOwner::Tier.id(), cx.random.u64());
        if drill::is_enabled(&View::of(&cx.setup.statics)) {
            tier.forbid_writes();
        }

        Some(Box::new(Self {
            tier,
            wake_at: None,
            check_at: None,
            checks: 0,
            unchecked: BTreeMap::new(),
            former_ends: BTreeMap::new(),
        }))
    }

    pub(crate) fn size(&self, id: PartitionId, log: &Log) -> Option<TieredSize> {
        self.tier.size(id, log)
    }

    /// Returns the failing partitions, each with whether it has unreadable records.
    pub(crate) fn failing(&self) -> impl Iterator<Item = (PartitionId, bool)> {
        self.tier.failing()
    }
}

/// Returns whether a topic is tiered or backed up.
fn is_stored(topic: &str, config: &LogConfig) -> bool {
    config.tier.is_some()
        || (!config.is_copy_disabled && millrace_tier::is_backed_up(topic, config.cleanup_compact))
}

/// Appends batches unchanged, as far as the log takes them.
fn append_unchanged(cx: &mut Context, log: &mut Log, records: &bytes::Bytes) {
    let ticket = cx.ticket(NO_REQUEST, Recipient::Followers.item()).pack();
    for batch in valid_batches(records) {
        if !log.can_append_replica(&batch.header)
            || log.append_replica(cx.now, &batch, ticket, &mut cx.ops).is_err()
        {
            return;
        }
    }
}

impl Partition {
    /// Continues at the end that the log had before its files were removed. Consumers may have
    /// passed the offsets that the store lacks, and would skip new records that got them again.
    fn continue_at(&mut self, cx: &mut Context, former_end: Offset) {
        let base_offset = self.log.log_end_offset();
        if former_end <= base_offset || self.log.spec().config.is_mirrored {
            return;
        }
        warn!(
            target: target::STORAGE,
            partition = %format_args!("{}-{}", self.topic, self.id.index),
            "the offsets {base_offset} to {} are lost: their files were removed before their upload",
            former_end.plus(-1)
        );

        // One batch without records spans the lost offsets.
        let leader_epoch = self.log.spec().leader_epoch;
        let mut empty =
            BatchBuilder::new(BatchSpec { base_offset, leader_epoch, ..BatchSpec::default() });
        empty.keep_last_offset_delta(
            i32::try_from(former_end.0 - base_offset.0).unwrap_or(i32::MAX) - 1,
        );
        empty.keep_max_timestamp(cx.now.wall.0);
        append_unchanged(
            cx,
            &mut self.log,
            &empty.build().expect("an uncompressed batch always builds"),
        );
    }

    /// Returns the replica's assignment, if it is tiered or backed up.
    fn assignment(&self, cx: &mut Context, origin: Option<Origin>) -> Option<Assignment> {
        let config = &self.log.spec().config;
        if !self.is_open() || !is_stored(&self.topic, config) {
            return None;
        }

        let info = cx.topics.by_id(&cx.setup, &cx.image, self.id.topic)?;
        let metadata = info.topic.partition(self.id.index)?;
        // The election after a crash of all replicas is unclean too. If it has compared this log
        // with the last leader's, the controller suspects no loss.
        let is_unclean = metadata.leader_recovery_state != 0
            && (origin != Some(Origin::Found)
                || Losses::of(&cx.image, &self.topic, self.id.index).is_suspected());
        // A leader's role says whether its log may lack records of the store. `origin` is set until
        // the log has been checked against the store.
        let role = if metadata.leader != BrokerId(cx.setup.node_id) {
            Role::Follower
        } else if store_id(&cx.image).is_none() {
            Role::Leader
        } else if origin == Some(Origin::Store) {
            Role::RefillingLeader
        } else if is_unclean || (origin == Some(Origin::Missing) && metadata.isr.len() == 1) {
            Role::IncompleteLeader
        } else if origin.is_some() {
            Role::RestartedLeader
        } else {
            Role::Leader
        };

        Some(Assignment {
            prefix: Prefix { partition: self.id, tier: config.tier.map(|tier| tier.id) },
            epoch: LeaderEpoch(metadata.leader_epoch),
            role,
            allows_loss: is_unclean || info.allows_unclean_election,
            has_group_state: millrace_tier::has_group_state(&self.topic),
            is_only_replica: metadata.replicas.len() == 1,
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

    /// Records that startup opens a partition, whose directory or last records may be missing.
    pub(crate) fn record_log_at_startup(&mut self, id: PartitionId, is_missing: bool) {
        if let Some(tiering) = &mut self.tiering {
            tiering.unchecked.insert(id, if is_missing { Origin::Missing } else { Origin::Found });
        }
    }

    /// Lets a log without another replica open with the files that remain, if the store has a copy.
    pub(crate) fn rely_on_store(
        &mut self,
        cx: &Context,
        id: PartitionId,
        topic: &str,
        config: &LogConfig,
        opening: &mut Opening,
    ) {
        if let Some(tiering) = &mut self.tiering
            && opening.other_replicas == OtherReplicas::None
            && is_stored(topic, config)
            && store_id(&cx.image).is_some()
        {
            opening.has_stored_copy = true;
            tiering.former_ends.insert(id, opening.expected_end());
        }
    }

    /// Returns whether a partition rejects requests, because the store may still add to its log.
    pub(crate) fn waits_for_tier(&self, id: PartitionId) -> bool {
        self.partitions.get(id).is_some_and(|partition| partition.waits_for_tier)
    }

    /// Updates the tier after any change of a partition's role, configuration, log or existence.
    pub(crate) fn assign_to_tier(&mut self, cx: &mut Context, id: PartitionId) {
        let Some(tiering) = &mut self.tiering else { return };
        let partition = self.partitions.get(id);
        // A log that is shorter than before the restart is refilled from the store.
        if let Some((partition, former_end)) = partition.zip(tiering.former_ends.get(&id))
            && partition.is_open()
            && partition.log.log_end_offset() < *former_end
        {
            tiering.unchecked.insert(id, Origin::Store);
        }

        let origin = tiering.unchecked.get(&id).copied();
        match partition
            .and_then(|partition| Some((partition.assignment(cx, origin)?, &partition.log)))
        {
            Some((assignment, log)) => tiering.tier.assign(cx.now, assignment, log),
            None => {
                tiering.tier.remove(cx.now, id);
                // A log that is still opening needs these entries for its later assignment.
                if partition.is_none_or(Partition::is_open) {
                    tiering.unchecked.remove(&id);
                    tiering.former_ends.remove(&id);
                }
            }
        }

        self.update_tier_wait(cx, id);
        self.schedule_tiering(cx);
    }

    /// Updates whether a partition rejects requests for the tier, and resumes it when the wait ends.
    fn update_tier_wait(&mut self, cx: &mut Context, id: PartitionId) {
        let (Some(tiering), Some(partition)) = (&mut self.tiering, self.partitions.get_mut(id))
        else {
            return;
        };

        let is_reopening =
            !partition.is_open() && tiering.unchecked.get(&id) == Some(&Origin::Store);
        let waits = is_reopening || tiering.tier.is_skipping(cx.now, id);
        let has_waited = std::mem::replace(&mut partition.waits_for_tier, waits);
        if waits || !partition.is_open() {
            return;
        }

        // The replica may have become independent of its read-only tier.
        if partition.log.spec().config.is_copy_disabled {
            self.reports.request_full_check();
        }

        let metadata = cx.partition_metadata(id);
        let own_id = BrokerId(cx.setup.node_id);
        let is_leader = metadata.is_some_and(|metadata| metadata.leader == own_id);
        let is_in_sync = metadata
            .is_some_and(|metadata| metadata.isr.len() > 1 && metadata.isr.contains(&own_id));
        // A log that leads, or is in sync with another replica, no longer needs the store's check.
        // The origin of an intact log still decides what its unclean election allows.
        let is_origin_needed = tiering.unchecked.get(&id) == Some(&Origin::Found)
            && metadata.is_some_and(|metadata| metadata.leader_recovery_state != 0);
        if (is_leader && !is_origin_needed) || (is_in_sync && cx.phase >= Phase::Serving) {
            tiering.unchecked.remove(&id);
        }
        if has_waited
            && is_leader
            && partition.replica.as_ref().is_none_or(|replica| replica.is_settled)
        {
            self.events.push_back(ReplicaEvent::Readable(id));
        }
        if is_leader
            && let Some(former_end) = tiering.former_ends.remove(&id)
            && let Some(partition) = self.partitions.touch_id(id)
        {
            partition.continue_at(cx, former_end);
        }
    }

    pub(crate) fn apply_delta_to_tier(&mut self, cx: &Context, delta: &ImageDelta) {
        if let Some(tiering) = &mut self.tiering
            && !delta.is_empty()
        {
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

    /// Sets the timer to the tier's next deadline or periodic check. There is no timer before the
    /// shard serves clients, or during shutdown.
    fn schedule_tiering(&mut self, cx: &Context) {
        let Some(Tiering { tier, wake_at, check_at, .. }) = self.tiering.as_deref_mut() else {
            return;
        };

        let deadline = match *check_at {
            Some(check_at) if !cx.is_stopping() => {
                let next = tier.next_deadline().map_or(check_at, |next| next.min(check_at));
                Some(next.max(cx.now.mono))
            }
            Some(_) | None => None,
        };
        self.deadlines.reset(wake_at, deadline, Timer::Tier);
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

        tiering.tier.pause_expiry(!cx.may_expire());
        let retention_ms = cx.settings.backup_retention_ms.unwrap_or(settings.backup_retention_ms);
        tiering.tier.set_backup_retention(retention_ms);
        if tiering.check_at <= Some(cx.now.mono) {
            tiering.check_at = Some(cx.now.mono.plus_ms(settings.check_interval_ms()));
            let has_full_disk = self.partitions.full > 0;
            tiering.tier.check(cx.now, view, has_full_disk);
            tiering.publish(cx);
        }
        tiering.tier.run(cx.now, view, &mut cx.ops);
        self.handle_tier_events(cx);

        if let Some(tiering) = &mut self.tiering
            && let Some(key) = tiering.tier.next_due()
        {
            match self.partitions.touch_id(key).filter(|partition| partition.is_open()) {
                Some(partition) => {
                    let topic = cx.topics.by_id(&cx.setup, &cx.image, key.topic);
                    let compresses = topic.is_some_and(|topic| topic.compression_lag_ms.is_some());
                    tiering.tier.set_compression(key, compresses);

                    let bytes = partition.log.is_evicting().then(|| partition.log.size_bytes());
                    tiering.tier.advance(key, &mut partition.log, &mut cx.ops);
                    if let Some(bytes) = bytes {
                        partition.log_offload(cx, bytes);
                    }
                }
                None => tiering.tier.remove(cx.now, key),
            }
            self.update_tier_wait(cx, key);
            self.handle_tier_events(cx);
        }

        if let Some(tiering) = &mut self.tiering {
            tiering.tier.report_progress(view);
        }
        self.schedule_tiering(cx);
    }

    fn handle_tier_events(&mut self, cx: &mut Context) {
        while let Some(event) = self.tiering.as_mut().and_then(|tiering| tiering.tier.next_event())
        {
            match event {
                Event::Readable(key) => self.wake_partition(cx, key),
                Event::LookedUp(key, ticket, found) => {
                    self.on_tier_lookup(cx, key, Ticket::unpack(ticket), found);
                }
                Event::Change(key, change) => self.change_log(cx, key, change),
                Event::Diverged { key, from, uploaded_ms } => {
                    self.losses.report_past_loss(cx, &mut self.deadlines, key, from, uploaded_ms);
                }
                Event::Configure(name, value) => {
                    cx.send(ShardId(0), ReplicaNotice::Configure(name, value));
                }
                Event::Problem(key, message) => {
                    let partition = key.and_then(|key| self.partitions.get(key));
                    let partition = partition.map(Partition::name);
                    warn!(target: target::STORAGE, partition, "tiered storage: {message}");
                }
            }
        }
    }

    /// Applies a change that brings a log in line with the store.
    fn change_log(&mut self, cx: &mut Context, id: PartitionId, change: LogChange) {
        let (Some(tiering), Some(partition)) = (&mut self.tiering, self.partitions.touch_id(id))
        else {
            return;
        };

        let name = partition.name();
        let log = &mut partition.log;
        match change {
            // The tier continues from the log's end, so it notices a batch that is rejected.
            LogChange::Append(records) => return append_unchanged(cx, log, &records),
            LogChange::Rebase(end) => {
                info!(target: target::STORAGE, partition = name, "the log continues at offset {}, where the tier ends", end.offset);
                log.rebase_on(end, &mut cx.ops);
            }
            LogChange::RestartAt(offset) => {
                info!(target: target::STORAGE, partition = name, "the log restarts at offset {offset}, where its backup begins");
                log.restart_at(offset, &mut cx.ops);
            }
            LogChange::TruncateTo(offset) => {
                info!(target: target::STORAGE, partition = name, "the log is brought back from the store, and now ends at offset {offset}");
                log.truncate_to(offset, &mut cx.ops);
            }
        }

        partition.begin_truncation();
        match &partition.replica {
            Some(replica) if !replica.is_leading() => {}
            replica => {
                tiering.unchecked.insert(id, Origin::Store);
                // A coordinator must load the changed log.
                self.events.push_back(match replica {
                    Some(_) => ReplicaEvent::Resigned(id),
                    None => ReplicaEvent::BecameLeader { id, is_new: false },
                });
            }
        }
        // The replica takes its role again, from the new end, once the log is open.
        if let Some(replica) = &mut partition.replica {
            replica.role = leading::Role::Waiting;
        }
        self.followers.stop(id);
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
        let Some(Partition { log, .. }) = self.partitions.get(id) else { return false };
        if log.spec().config.tier.is_none() {
            return false;
        }

        let is_required = data.error_code == ErrorCode::OffsetMovedToTieredStorage.code();
        // Producers do not wait for a replica that is behind the high watermark.
        let end = log.log_end_offset();
        if is_required || (log.local_start_offset() == end && end.0 < data.high_watermark) {
            tiering.tier.skip(cx.now, id, is_required);
        }

        let is_skipping = tiering.tier.is_skipping(cx.now, id);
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
        let outcome = tiering.tier.read(cx.now, id, &mut partition.log, request, &mut cx.ops);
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
            return self.on_tier_lookup(cx, id, ticket, LookupResult::Unavailable);
        };
        tiering.tier.look_up(cx.now, id, lookup, ticket.pack());
        self.schedule_tiering(cx);
    }

    /// Completes a query of ListOffsets with the tier's result, or continues it in the local log.
    fn on_tier_lookup(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        result: LookupResult,
    ) {
        let Some(partition) = self.partitions.touch_id(id) else {
            return cx.respond(ticket, OwnerResponse::Offset(Err(ErrorCode::NotLeaderOrFollower)));
        };
        let read_committed =
            partition.committed_searches.extract_if(.., |search| *search == ticket).count() > 0;

        let log = &mut partition.log;
        let packed_ticket = ticket.pack();
        let outcome = match result {
            LookupResult::Boundary(offset) => {
                let leader_epoch = log.epoch_of(offset).unwrap_or(LeaderEpoch::NONE).0;
                let boundary =
                    ListedOffset { offset: offset.0, timestamp: NO_TIMESTAMP, leader_epoch };
                return cx.respond(ticket, OwnerResponse::Offset(Ok(boundary)));
            }
            LookupResult::Record(record) => TimestampOutcome::Found(record),
            LookupResult::Nothing => TimestampOutcome::None,
            LookupResult::Local(Lookup::Timestamp(ms)) => {
                log.offset_for_timestamp(cx.now, ms, packed_ticket, &mut cx.ops)
            }
            LookupResult::Local(_) => {
                log.offset_of_max_timestamp(cx.now, packed_ticket, &mut cx.ops)
            }
            LookupResult::Unavailable => TimestampOutcome::Failed(ReadError::NotReady),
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

    /// Updates the tier's gauges, and warns once if the store stays uninitialized.
    fn publish(&mut self, cx: &Context) {
        self.checks = self.checks.saturating_add(1);
        let stays_uninitialized =
            self.checks >= UNINITIALIZED_CHECKS && store_id(&cx.image).is_none();
        if stays_uninitialized && self.checks == UNINITIALIZED_CHECKS && cx.id == ShardId(0) {
            warn!(
                target: target::STORAGE,
                "tiered storage: nothing is uploaded until the active controller has initialized \
                 the store; it must be a Millrace node with the same millrace.tier.url"
            );
        }

        let gauges = self.tier.gauges();
        let counters = &cx.counters;
        counters.tier_requests.set(gauges.traffic.requests);
        counters.tier_request_errors.set(gauges.traffic.errors);
        counters.tier_uploaded_bytes.set(gauges.traffic.bytes_written);
        counters.tier_downloaded_bytes.set(gauges.traffic.bytes_read);
        counters.tier_corruptions.set(gauges.corruptions);
        counters.tier_failing.set(gauges.failing.max(stays_uninitialized.into()));
        counters.tier_replaced.set(gauges.is_replaced.into());
        counters.tier_unreadable_partitions.set(gauges.unreadable);
        counters.tier_segments.set(gauges.segments);
        counters.tier_bytes.set(gauges.bytes);
        counters.tier_manifest_bytes.set(gauges.memory_bytes);
        counters.tier_cache_bytes.set(gauges.cache_bytes);
        counters.tier_upload_lag_bytes.set(gauges.lag_bytes);
        counters.tier_upload_lag_seconds.set(gauges.lag_ms / 1_000);
    }
}

fn set_quotas(cx: &Context) {
    let Some(settings) = &cx.setup.tier else { return };
    let view = cx.view();
    settings
        .upload_quota
        .set_rate(view.unsigned(setting!("remote.log.manager.copy.max.bytes.per.second")));
    settings
        .fetch_quota
        .set_rate(view.unsigned(setting!("remote.log.manager.fetch.max.bytes.per.second")));
}
