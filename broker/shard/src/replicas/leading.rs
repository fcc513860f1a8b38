//! The role of each replica (leader, follower or neither) and the leader side of replication.
//!
//! The metadata image determines the role. A leader accepts writes, serves its followers, and
//! exposes records to consumers once the ISR has them. `millrace-replication` decides which
//! followers are in sync. Shard 0 sends ISR changes to the controller (`metadata/proposals.rs`).

use std::collections::VecDeque;

use millrace_engine::catch_up::CatchUp;
use millrace_engine::{LeaderEpoch, Log, Offset};
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, ShardId};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_replication::controller::ELR_VERSION;
use millrace_replication::image::Partition;
use millrace_replication::isr::{FollowerFetch, LagCheck, Leading};
use millrace_replication::{BrokerId, Image};
use tracing::{debug, warn};

use crate::context::{
    Acks, Appended, Context, FetchMessage, IsrDecision, OwnerRequest, OwnerResponse, PartitionId,
    PartitionRead,
};
use crate::metrics::counters::Stage;
use crate::network::Network;
use crate::replicas::copies::{Wait, publish_waiting_copies};
use crate::replicas::incoming::Incoming;
use crate::replicas::inherited::InheritedBatches;
use crate::replicas::throttles::{Backlog, ThrottledSides};
use crate::replicas::{LogNotice, ReplicaEvent, ReplicaNotice, Replicas};

/// How often per `replica.lag.time.max.ms` the shards learn that a follower is still fetching.
const ANNOUNCEMENTS_PER_LAG: u64 = 32;

/// This broker's role for a partition that it replicates.
#[derive(Debug)]
pub(crate) enum Role {
    Leading(Box<Leading>),
    /// This broker follows. `high_watermark` is the latest one that the leader sent.
    Following {
        epoch: i32,
        high_watermark: i64,
        /// When this replica found that the leader lacks some of its committed records (`truncation.rs`).
        ahead_since: Option<Mono>,
        /// The epoch before `epoch`, if this process led the partition in it.
        led_epoch: Option<i32>,
        /// How many fetches in a row began with a batch that could not be appended.
        rejected_fetches: u32,
        /// When the leader last reported its start to this replica, which does not fetch.
        listed_at: Option<Mono>,
    },
    /// The partition has no leader, or the role has not been assigned yet.
    Waiting,
}

/// An append that is written locally and waits for the ISR.
#[derive(Debug)]
struct HeldAppend {
    ticket: Ticket,
    acks: Acks,
    /// The high watermark at which it is acknowledged.
    end: i64,
    appended: Appended,
    since: Mono,
}

/// The replication state of a partition.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) role: Role,
    /// The appends that need the ISR and are not yet written locally, with end offsets, in log order.
    queued: VecDeque<(Ticket, Acks, i64)>,
    /// The appends that wait for the ISR, in log order.
    held: VecDeque<HeldAppend>,
    /// The effective `min.insync.replicas`.
    pub(crate) min_isr: usize,
    /// Whether the high watermark has reached `epoch_start`. A coordinator may load only then.
    pub(crate) is_settled: bool,
    pub(super) epoch_start: i64,
    /// This is set at the first change of the leader.
    pub(super) inherited: Option<InheritedBatches>,
    /// Whether this broker leads as the only member of the ISR, under the contract `auto`.
    pub(super) syncs_acks_all: bool,
    pub(super) throttled_sides: ThrottledSides,
    /// Whether this replica has been in the ISR since its broker was last fenced, and can be excluded as slow.
    pub(super) was_in_sync: bool,
    /// This is set while the balancer adds the replica.
    pub(super) backlog: Option<Box<Backlog>>,
    pub(super) catch_up: CatchUp,
    /// This may be set while a reassignment adds the replica.
    pub(super) incoming: Option<Box<Incoming>>,
    /// The latest two times from a write until the ISR had it.
    pub(super) replication_ns: [u64; 2],
    /// Whether the partition is in the list of those that the next periodic check examines.
    pub(super) is_listed: bool,
}

impl Replica {
    pub(crate) fn new(min_isr: usize) -> Self {
        Self {
            role: Role::Waiting,
            queued: VecDeque::new(),
            held: VecDeque::new(),
            min_isr,
            is_settled: false,
            epoch_start: 0,
            inherited: None,
            incoming: None,
            syncs_acks_all: false,
            throttled_sides: ThrottledSides::default(),
            was_in_sync: false,
            backlog: None,
            catch_up: CatchUp::default(),
            replication_ns: [0; 2],
            is_listed: false,
        }
    }

    /// Creates the state of a partition that this broker has so far led as the only replica. `end`
    /// is the log end offset, and `now_ms` is monotonic time.
    pub(super) fn leading(own_id: BrokerId, metadata: &Partition, end: i64, now_ms: u64) -> Self {
        let leading = Leading::new(own_id, metadata, end, now_ms);
        Self { role: Role::Leading(Box::new(leading)), is_settled: true, ..Self::new(1) }
    }

    /// Starts a leader epoch at the log end offset `end`.
    fn lead(&mut self, leading: Leading, end: i64) {
        self.role = Role::Leading(Box::new(leading));
        self.is_settled = false;
        self.syncs_acks_all = false;
        self.epoch_start = end;
        self.catch_up = CatchUp::default();
    }

    /// Checks that this replica may serve a read, and returns the preferred read replica, if any.
    pub(super) fn read_replica(
        &self,
        image: &Image,
        read: &PartitionRead,
    ) -> Result<Option<BrokerId>, ErrorCode> {
        match &self.role {
            Role::Leading(_) if read.nearby_broker == BrokerId::NONE => Ok(None),
            Role::Leading(leading) => {
                Ok(leading.preferred_read_replica(image, read.nearby_broker, read.offset))
            }
            // Consumers may read from a follower, up to the high watermark that it knows.
            Role::Following { .. } if read.follower.is_none() => Ok(None),
            Role::Following { .. } | Role::Waiting => Err(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Returns the error if this replica must not serve a request. One that does not lead admits
    /// only the requests that leave the records unchanged.
    pub(super) fn refusal(&self, request: &OwnerRequest) -> Option<ErrorCode> {
        let needs_isr = matches!(
            request,
            OwnerRequest::Append { acks: Acks::All, .. } | OwnerRequest::AppendInTransaction { .. }
        ) || matches!(request, OwnerRequest::Merge(merge) if merge.acks == Acks::All);
        match &self.role {
            Role::Leading(leading) => {
                let lacks_replicas = needs_isr && leading.is_under_min_isr(self.min_isr);
                lacks_replicas.then_some(ErrorCode::NotEnoughReplicas)
            }
            Role::Following { .. } | Role::Waiting
                if matches!(
                    request,
                    OwnerRequest::Read(_)
                        | OwnerRequest::Offset { .. }
                        | OwnerRequest::EpochEnd { .. }
                        | OwnerRequest::Size
                        | OwnerRequest::Move(_)
                        | OwnerRequest::Producers
                ) =>
            {
                None
            }
            Role::Following { .. } | Role::Waiting => Some(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Registers an append that must wait for the ISR.
    pub(crate) fn await_isr(&mut self, ticket: Ticket, acks: Acks, end: i64) {
        self.queued.push_back((ticket, acks, end));
    }

    /// Handles a locally written append. Returns true if its response must wait for the ISR.
    pub(crate) fn hold(&mut self, now: Mono, ticket: Ticket, appended: Appended) -> bool {
        let index = self.queued.iter().position(|(queued, ..)| *queued == ticket);
        let Some((_, acks, end)) = index.and_then(|index| self.queued.remove(index)) else {
            return false;
        };

        let append = HeldAppend { ticket, acks, end, appended, since: now };
        if self.held.back().is_none_or(|last| last.end <= end) {
            self.held.push_back(append);
        } else {
            // A duplicate can end before appends that already wait.
            let index = self.held.partition_point(|held| held.end <= end);
            self.held.insert(index, append);
        }
        true
    }

    /// Stops waiting for the ISR for the appends with `acks=1`, because the node has its lease again.
    pub(super) fn release_unleased(&mut self, cx: &mut Context) {
        self.queued.retain(|(_, acks, _)| *acks != Acks::Unleased);
        for held in std::mem::take(&mut self.held) {
            if held.acks == Acks::Unleased {
                cx.respond(held.ticket, OwnerResponse::Appended(Ok(held.appended)));
            } else {
                self.held.push_back(held);
            }
        }
    }

    /// Fails all appends that wait for the ISR.
    pub(super) fn fail_held_appends(&mut self, cx: &mut Context) {
        for held in std::mem::take(&mut self.held) {
            let failure = ErrorCode::NotLeaderOrFollower.into();
            cx.respond(held.ticket, OwnerResponse::Appended(Err(failure)));
        }
    }

    /// Follows the ISR with the contract `auto`. Returns true if the leader has just become its only
    /// member, so that the log has begun to sync what other replicas were to protect.
    #[inline]
    fn follow_contract(&mut self, log: &mut Log) -> bool {
        let is_alone = matches!(&self.role, Role::Leading(leading) if leading.isr().len() == 1);
        let syncs = is_alone && log.spec().config.syncs_only_copy;
        let has_begun = syncs && !self.syncs_acks_all;

        self.syncs_acks_all = syncs;
        if has_begun {
            log.sync_only_copy();
        }
        has_begun
    }

    pub(crate) const fn is_leading(&self) -> bool {
        matches!(self.role, Role::Leading(_))
    }

    /// Handles a failed append, which may predate the election. The log now ends at `end`.
    pub(crate) fn on_append_failed(&mut self, ticket: Ticket, end: i64) {
        self.queued.retain(|(queued, ..)| *queued != ticket);
        self.epoch_start = self.epoch_start.min(end);
        if let Role::Leading(leading) = &mut self.role {
            leading.on_log_end_rewound(end);
        }
    }
}

/// The lowest `min.insync.replicas` that the controller can be applying. It lists eligible leader
/// replicas only below its minimum, and they stay complete only if the leader commits nothing, even
/// if this broker's own setting is lower.
fn implied_min_isr(image: &Image, partition: &Partition) -> usize {
    let has_eligible = !partition.eligible_leader_replicas.is_empty();
    if has_eligible && image.feature_level(ELR_VERSION) > 0 { partition.isr.len() + 1 } else { 1 }
}

impl Replicas {
    /// Applies the role that the image assigns to a partition, after its log has opened or its
    /// metadata has changed.
    pub(super) fn take_role(&mut self, cx: &mut Context, network: &mut Network, id: PartitionId) {
        self.assign_to_tier(cx, id);
        self.events.push_back(LogNotice::Assigned(id).into());

        let own_id = BrokerId(cx.setup.node_id);
        let now_ms = lag_check(cx).now_ms;
        let image = std::sync::Arc::clone(&cx.image);
        let topic = image.topic_by_id(id.topic);
        let Some((topic, metadata)) =
            topic.and_then(|topic| Some((topic, topic.partition(id.index)?)))
        else {
            return;
        };
        let min_isr = min_isr_of(cx, id, metadata).max(implied_min_isr(&image, metadata));

        let Some(partition) = self.partitions.get_mut(id) else { return };
        partition.log.set_following(partition.replica.is_some() && metadata.leader != own_id);
        if !partition.is_ready() || partition.log.is_being_truncated() {
            // This function is called again when the log is open.
            return;
        }
        if cx.settings.retention_disk_percent.is_some() {
            // The node may stop before the next survey records this.
            partition.has_been_in_sync(cx);
        }
        if !metadata.isr.contains(&own_id) {
            partition.growth_marks.set(None);
        }
        let Some(replica) = &mut partition.replica else { return };
        if !metadata.adding_replicas.contains(&own_id) || metadata.isr.contains(&own_id) {
            replica.incoming = None;
        }
        partition.log.set_replicated(metadata.replicas.len() > 1);

        debug!(
            target: target::REPLICATION,
            partition = %format_args!("{}-{}", topic.name, id.index),
            leader = metadata.leader.0,
            leader_epoch = metadata.leader_epoch,
            in_sync = metadata.isr.len(),
            "updating the replica's role"
        );

        replica.min_isr = min_isr;
        self.reports.request_full_check();
        let was_throttled = replica.update_throttles(&image, &topic.name, metadata, own_id);
        replica.was_in_sync = self.slow_followers.is_enabled()
            && image.broker(own_id).is_some_and(|broker| !broker.fenced)
            && (replica.was_in_sync || metadata.isr.contains(&own_id));

        if metadata.leader == own_id {
            if let Role::Leading(leading) = &mut replica.role
                && leading.leader_epoch() == metadata.leader_epoch
            {
                // Only the ISR or the settings have changed.
                let before = leading.isr().len();
                leading.on_partition(metadata, now_ms);
                leading.exclude(&self.slow_followers.slow, min_isr, now_ms);
                let after = leading.isr().len();
                cx.counters.isr_shrinks.add(before.saturating_sub(after) as u64);
                cx.counters.isr_expansions.add(after.saturating_sub(before) as u64);
                if was_throttled.as_leader {
                    // The throttle may have been raised or removed.
                    self.wake_partition(cx, id);
                }
                return self.advance_replica(cx, id);
            }

            let end = partition.log.log_end_offset().0;
            partition.log.begin_epoch(LeaderEpoch(metadata.leader_epoch), &mut cx.ops);
            if !replica.is_leading() {
                replica.inherited.get_or_insert_default().record(cx.now.mono, &partition.log);
            }
            let mut leading = Leading::new(own_id, metadata, end, now_ms);
            leading.exclude(&self.slow_followers.slow, min_isr, now_ms);
            replica.lead(leading, end);
            cx.counters.leader_elections.add(1);
            cx.counters
                .unclean_leader_elections
                .add(u64::from(metadata.leader_recovery_state != 0));

            self.followers.stop(id);
            self.losses.check_new_leader(cx, &mut self.deadlines, id);
            self.events.push_back(ReplicaEvent::BecameLeader { id, is_new: false });
            self.wake_partition(cx, id);
            return self.advance_replica(cx, id);
        }

        let was_leading = replica.is_leading();
        let leader = metadata.leader;
        if leader == BrokerId::NONE {
            replica.role = Role::Waiting;
        } else if matches!(replica.role, Role::Following { epoch, .. } if epoch == metadata.leader_epoch)
        {
            if metadata.isr.contains(&own_id) {
                self.followers.on_in_sync(cx, network, &mut self.deadlines, id);
            }
            if was_throttled.as_follower {
                self.followers.wake(cx, &mut self.deadlines, id);
            }
            return;
        } else {
            if LeaderEpoch(metadata.leader_epoch) > partition.log.spec().leader_epoch {
                // Despite its name, this call only adopts the epoch, which fetches then carry.
                partition.log.become_leader(LeaderEpoch(metadata.leader_epoch));
            }
            let high_watermark = partition.log.high_watermark().0;
            let epoch = metadata.leader_epoch;
            let led_epoch = match &replica.role {
                Role::Leading(leading) if leading.leader_epoch() == epoch - 1 => Some(epoch - 1),
                Role::Leading(_) | Role::Following { .. } | Role::Waiting => None,
            };
            replica.role = Role::Following {
                epoch,
                high_watermark,
                ahead_since: None,
                led_epoch,
                rejected_fetches: 0,
                listed_at: None,
            };
        }

        if was_leading {
            self.events.push_back(ReplicaEvent::Resigned(id));
        }
        partition.fail_waiting_requests(cx);
        self.switch_leader(cx, network, id, leader);
    }

    /// Wakes the fetches that wait for a partition, and follows `leader` if there is one.
    fn switch_leader(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        id: PartitionId,
        leader: BrokerId,
    ) {
        self.wake_partition(cx, id);

        self.followers.stop(id);
        if leader == BrokerId::NONE {
            self.reports.check_soon(cx, &mut self.deadlines);
        } else if let Some(partition) = self.partitions.get(id) {
            self.followers.start(cx, network, &mut self.deadlines, partition, leader);
        }
    }

    /// Recomputes the high watermark, responds to replicated appends and proposes ISR changes.
    pub(super) fn advance_replica(&mut self, cx: &mut Context, id: PartitionId) {
        let lag = lag_check(cx);
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(replica) = &mut partition.replica else { return };

        let has_begun_sync = replica.follow_contract(&mut partition.log);
        let previous = partition.log.high_watermark();
        let committed = partition.log.committed_offset().0;
        let mut proposal = None;
        match &mut replica.role {
            Role::Leading(leading) => {
                // A fetch session omits idle partitions, so a follower's latest fetch counts for
                // them.
                leading.on_idle_fetches(committed, |follower| {
                    self.fetched_ms.get(&follower).map_or(0, |ms| *ms)
                });
                leading.pace_excluded(committed, lag);
                let high_watermark =
                    leading.high_watermark(&cx.image, committed, replica.min_isr, lag);
                if let Some(high_watermark) = high_watermark {
                    partition.log.set_high_watermark(Offset(high_watermark));
                }
                let high_watermark = partition.log.high_watermark().0;
                // The next periodic check must examine a partition whose followers lack records.
                if !replica.is_listed && !leading.is_replicated_to(committed) {
                    replica.is_listed = true;
                    self.reports.add_lagging(id);
                    leading.exclude(&self.slow_followers.slow, replica.min_isr, lag.now_ms);
                    self.slow_followers.watch(cx, &mut self.deadlines);
                }
                if !self.losses.delays_isr_change(cx.now.mono, id) {
                    proposal = leading.propose(&cx.image, committed, high_watermark, lag);
                }
            }
            Role::Following { high_watermark, .. } => {
                partition.log.set_high_watermark(Offset(*high_watermark));
            }
            Role::Waiting => {}
        }

        let high_watermark = partition.log.high_watermark();
        // A new leader knows all committed records once the high watermark reaches its epoch.
        let has_settled =
            !replica.is_settled && replica.is_leading() && high_watermark.0 >= replica.epoch_start;
        replica.is_settled |= has_settled;

        if let Some(oldest) = replica.held.front()
            && oldest.end <= high_watermark.0
        {
            let duration_ns = cx.now.mono.since(oldest.since);
            replica.replication_ns = [duration_ns, replica.replication_ns[0]];
            self.coalescing.on_replicated(duration_ns);
        }
        while let Some(HeldAppend { ticket, appended, since, .. }) =
            replica.held.pop_front_if(|held| held.end <= high_watermark.0)
        {
            cx.counters.stage(Stage::Replicate).observe(cx.now.mono.since(since));
            cx.respond(ticket, OwnerResponse::Appended(Ok(appended)));
        }

        if high_watermark > previous {
            // After a crash, the checkpointed value protects records from a stale leader.
            self.partitions.mark_changed();
            self.wake_partition(cx, id);
        }
        if has_begun_sync {
            self.partitions.touch_id(id);
        }
        if has_settled {
            self.events.push_back(ReplicaEvent::Readable(id));
        }
        if let Some(proposal) = proposal {
            cx.send(ShardId(0), ReplicaNotice::Propose(id, proposal));
        }
    }

    /// Runs the periodic check, which removes lagging followers from the ISR. While all replicas are
    /// healthy, it skips the partitions whose followers have all records.
    pub(super) fn on_replicas_due(&mut self, cx: &mut Context) {
        self.reports.on_check_due();
        self.events.push_back(LogNotice::Checked.into());
        let is_full_check = self.reports.needs_full_check(cx);
        let mut ids = self.reports.take_lagging();
        if is_full_check {
            ids = self.partitions.iter().map(|partition| partition.id).collect();
        }

        let mut lag = 0;
        let mut is_deleting = false;
        for id in ids {
            let Some(partition) = self.partitions.get_mut(id) else { continue };
            let Some(replica) = &mut partition.replica else { continue };
            let log = &partition.log;
            replica.is_listed = false;
            is_deleting |= !partition.deletions.is_empty();
            if let Role::Leading(leading) = &replica.role {
                lag = lag.max(leading.lag(log.log_start_offset().0..log.written_offset().0));
                self.advance_replica(cx, id);
                if let Some(partition) = self.partitions.get_mut(id) {
                    partition.settle_deletions(cx);
                }
            }
        }
        cx.counters.replica_lag_records_max.set(lag);

        if is_full_check {
            self.reports.begin_full_check();
            // Only a full check is sure to time out a waiting DeleteRecords request.
            if is_deleting {
                self.reports.request_full_check();
            }
            self.count_replicas(cx);

            let had_unwritable = self.reports.has_unwritable();
            self.reports.send(cx, &self.partitions, self.opener.has_new_disks());
            if had_unwritable && !self.reports.has_unwritable() {
                self.followers.resume(cx, &mut self.deadlines);
            }
        } else {
            // A replica outside its ISR would have caused a full check.
            self.events.push_back(ReplicaEvent::OutOfSync(0));
        }
        self.schedule_replica_check(cx);
    }

    /// Counts the replicas by their health. It updates the gauges, reports those outside their ISR
    /// as an event, and requests a full check if any is unhealthy.
    pub(crate) fn count_replicas(&mut self, cx: &Context) {
        // A follower does not track the ISR, so this count comes from the metadata.
        let out_of_sync = self
            .partitions
            .iter()
            .filter(|partition| partition.replica.is_some())
            .filter_map(|partition| cx.partition_metadata(partition.id))
            .filter(|metadata| !metadata.isr.contains(&BrokerId(cx.setup.node_id)))
            .count() as u64;
        self.events.push_back(ReplicaEvent::OutOfSync(out_of_sync));

        let mut under_replicated = 0;
        let mut under_min_isr = 0;
        let mut followed = 0;
        let mut ahead = 0;
        let mut waiting = 0;
        let mut without_room = 0;
        let mut needed_bytes = 0_u64;
        let mut waiting_copies = Vec::new();
        for partition in self.partitions.iter() {
            let Some(replica) = &partition.replica else { continue };
            match &replica.role {
                Role::Leading(leading) => {
                    under_replicated += u64::from(!leading.is_fully_in_sync());
                    under_min_isr += u64::from(leading.is_under_min_isr(replica.min_isr));
                }
                Role::Following { ahead_since, .. } => {
                    followed += 1;
                    ahead += u64::from(ahead_since.is_some());
                    if out_of_sync > 0 {
                        if partition.awaited_room(cx) == Some(Wait::Move) {
                            without_room += 1;
                            needed_bytes = needed_bytes.saturating_add(partition.move_bytes(cx));
                        }
                        waiting_copies.extend(partition.waiting_copy(cx));
                    }
                }
                Role::Waiting => waiting += 1,
            }
        }

        if without_room > cx.counters.replicas_awaiting_room.get() {
            warn!(
                target: target::REPLICATION,
                event = "move_awaits_room", needed_bytes,
                "{without_room} replicas that are moving to this broker wait for room on its disk"
            );
        }
        cx.counters.replicas_awaiting_room.set(without_room);
        publish_waiting_copies(cx, waiting_copies);
        cx.counters.partitions_under_replicated.set(under_replicated);
        cx.counters.partitions_under_min_isr.set(under_min_isr);
        cx.counters.partitions_followed.set(followed);
        cx.counters.replicas_ahead_of_leader.set(ahead);
        // The periodic check visits all partitions for as long as any replica is unhealthy.
        if out_of_sync + under_replicated + ahead + waiting > 0 {
            self.reports.request_full_check();
        }
    }

    /// Reports to all shards that a follower is fetching, which keeps it caught up on the idle
    /// partitions of its sessions.
    pub(crate) fn announce_follower_fetch(&self, cx: &mut Context, follower: BrokerId) {
        let LagCheck { now_ms, lag_ms_max } = lag_check(cx);
        let interval_ms = lag_ms_max / ANNOUNCEMENTS_PER_LAG;
        if self.fetched_ms.get(&follower).is_none_or(|ms| ms + interval_ms < now_ms)
            && cx.image.broker(follower).is_some()
        {
            cx.send_all(|| FetchMessage::FollowerFetched(follower));
        }
    }

    pub(crate) fn on_follower_fetch(&mut self, cx: &mut Context, follower: BrokerId) {
        cx.health.follower_fetched_at = Some(cx.now.mono);
        self.fetched_ms.insert(follower, lag_check(cx).now_ms);
    }

    /// Records a follower's fetch, which acknowledges all records below the fetch offset.
    pub(super) fn record_follower_fetch(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        fetched: FollowerFetch,
    ) {
        let now_ms = lag_check(cx).now_ms;
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let end = partition.log.written_offset().0;
        let role = partition.replica.as_mut().map(|replica| &mut replica.role);
        let Some(Role::Leading(leading)) = role else { return };
        let is_regression = leading.is_regression(fetched);
        if !leading.on_fetch(fetched, end, now_ms) {
            return;
        }

        if is_regression {
            // TCP may deliver a fetch late on a connection that the follower has replaced. The new
            // session reports the true position again only if the partition is woken.
            self.wake_partition(cx, id);
        }
        self.advance_replica(cx, id);
        if let Some(partition) = self.partitions.get_mut(id) {
            partition.settle_deletions(cx);
        }
    }

    /// Handles the controller's response to an ISR change that this shard proposed.
    pub(crate) fn on_isr_decision(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        decision: IsrDecision,
    ) {
        let now_ms = lag_check(cx).now_ms;
        // The partition may have been deleted, or may have another leader, since the proposal.
        let Some(mut metadata) = cx.partition_metadata(id).cloned() else { return };
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(Role::Leading(leading)) =
            partition.replica.as_mut().map(|replica| &mut replica.role)
        else {
            return;
        };

        let requested = decision.requested_epoch;
        match decision.error {
            None if decision.leader_epoch == leading.leader_epoch() => {
                metadata.isr = decision.isr;
                metadata.partition_epoch = decision.partition_epoch;
                metadata.leader_recovery_state = decision.recovery_state;
                leading.on_partition(&metadata, now_ms);
            }
            // The partition state was valid, or the controller lags. The next fetch may retry.
            Some(
                ErrorCode::IneligibleReplica
                | ErrorCode::OperationNotAttempted
                | ErrorCode::NotController,
            ) => {
                let is_final = false;
                leading.on_refused(requested, is_final);
            }
            // The partition's state may have changed, so the leader waits for new metadata.
            None | Some(_) => {
                let is_final = true;
                leading.on_refused(requested, is_final);
            }
        }
        self.advance_replica(cx, id);
    }
}

/// Returns the current time and the limit by which followers are evaluated.
pub(super) fn lag_check(cx: &Context) -> LagCheck {
    // The time starts at 1, because 0 stands for a follower that has never fetched.
    LagCheck { now_ms: cx.now.mono.0 / 1_000_000 + 1, lag_ms_max: cx.setup.replicas.lag_ms_max }
}

fn min_isr_of(cx: &mut Context, id: PartitionId, metadata: &Partition) -> usize {
    let info = cx.topics.by_id(&cx.setup, &cx.image, id.topic);
    info.map_or(1, |info| info.min_isr.of(metadata))
}
