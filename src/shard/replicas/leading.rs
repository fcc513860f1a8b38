//! The role of each replica (leader, follower or neither) and the leader side of replication.
//!
//! The metadata image determines the role. A leader accepts writes, serves its followers, and
//! exposes records to consumers once the ISR has them. `millrace-replication` decides which
//! followers are in sync. Shard 0 sends ISR changes to the controller (`metadata/proposals.rs`).

use std::collections::VecDeque;

use millrace_engine::catch_up::CatchUp;
use millrace_engine::{LeaderEpoch, Offset};
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, ShardId};
use millrace_net::ErrorCode;
use millrace_replication::controller::ELR_VERSION;
use millrace_replication::image::Partition;
use millrace_replication::isr::{Fetched, Leading};
use millrace_replication::{BrokerId, Image};

use crate::metrics::counters::Stage;
use crate::shard::context::{
    Acks, AppendFailure, Appended, Context, Decided, FetchMessage, OwnerRequest, OwnerResponse,
    PartitionId, PartitionRead,
};
use crate::shard::network::Network;
use crate::shard::replicas::deletions::Deletion;
use crate::shard::replicas::throttles::Held;
use crate::shard::replicas::{ReplicaEvent, ReplicaNotice, Replicas, Timer};

/// Followers are checked this many times per `replica.lag.time.max.ms`, and at least every
/// `LOOK_MS_MAX`, so that the replication metrics stay current.
const LAG_LOOKS: u64 = 2;
const LOOK_MS_MAX: u64 = 1_000;
/// How often per `replica.lag.time.max.ms` the shards learn that a follower is still fetching.
const ANNOUNCEMENTS_PER_LAG: u64 = 32;
/// The delay of a check that an event asks for, ms. One check then covers many partitions.
const SOON_MS: u64 = 20;

/// This broker's role for a partition that it replicates.
#[derive(Debug)]
pub(crate) enum Role {
    Leading(Box<Leading>),
    /// This broker follows. `high_watermark` is the latest one that the leader sent.
    Following {
        epoch: i32,
        high_watermark: i64,
        /// This replica has committed records that the leader lacks (`truncation.rs`).
        is_ahead: bool,
        /// How many fetches in a row began with a batch that could not be appended.
        rejected_fetches: u32,
    },
    /// The partition has no leader, or the role has not been assigned yet.
    Waiting,
}

/// The replication state of a partition.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) role: Role,
    /// The `acks=all` appends that are not yet written locally, with end offsets, in log order.
    queued: VecDeque<(Ticket, i64)>,
    /// The `acks=all` appends that are written locally and wait for the ISR, and since when.
    held: VecDeque<(Ticket, i64, Appended, Mono)>,
    /// The effective `min.insync.replicas`.
    pub(crate) min_isr: usize,
    /// Whether the high watermark has reached `epoch_start`. A coordinator may load only then.
    pub(crate) is_settled: bool,
    epoch_start: i64,
    /// The DeleteRecords requests that wait for the followers.
    pub(super) deletions: Vec<Deletion>,
    pub(super) held_sides: Held,
    pub(super) catch_up: CatchUp,
    /// Whether the partition is in the list of those that the next periodic check examines.
    is_listed: bool,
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
            deletions: Vec::new(),
            held_sides: Held::default(),
            catch_up: CatchUp::default(),
            is_listed: false,
        }
    }

    /// Creates the state of a partition that this broker has so far led as the only replica. `end`
    /// is the log end offset, and `now_ms` is monotonic time.
    pub(super) fn leading(me: BrokerId, known: &Partition, end: i64, now_ms: u64) -> Self {
        let leading = Leading::new(me, known, end, now_ms);
        Self { role: Role::Leading(Box::new(leading)), is_settled: true, ..Self::new(1) }
    }

    /// Starts a leader epoch at the log end offset `end`.
    fn lead(&mut self, leading: Leading, end: i64) {
        self.role = Role::Leading(Box::new(leading));
        self.is_settled = false;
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
            Role::Leading(_) if read.near == BrokerId::NONE => Ok(None),
            Role::Leading(leading) => Ok(leading.replica_near(image, read.near, read.offset)),
            // Consumers may read from a follower, up to the high watermark that it knows.
            Role::Following { .. } if read.fetched.is_none() => Ok(None),
            Role::Following { .. } | Role::Waiting => Err(ErrorCode::NotLeaderOrFollower),
        }
    }

    /// Returns the error if this replica must not serve a request other than a read.
    pub(super) fn refusal(&self, request: &OwnerRequest) -> Option<ErrorCode> {
        let is_all = matches!(
            request,
            OwnerRequest::Append { acks: Acks::All, .. } | OwnerRequest::AppendInTransaction { .. }
        );
        match &self.role {
            Role::Leading(leading) => {
                let is_thin = is_all && leading.is_under_min_isr(self.min_isr);
                is_thin.then_some(ErrorCode::NotEnoughReplicas)
            }
            Role::Following { .. } | Role::Waiting
                if matches!(
                    request,
                    OwnerRequest::Read(_)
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
    pub(crate) fn note_queued(&mut self, ticket: Ticket, end: i64) {
        self.queued.push_back((ticket, end));
    }

    /// Handles a locally written append. Returns true if its response must wait for the ISR.
    pub(crate) fn hold(&mut self, now: Mono, ticket: Ticket, appended: Appended) -> bool {
        let Some(at) = self.queued.iter().position(|(queued, _)| *queued == ticket) else {
            return false;
        };
        if let Some((ticket, end)) = self.queued.remove(at) {
            let at = self.held.partition_point(|(_, held, ..)| *held <= end);
            self.held.insert(at, (ticket, end, appended, now));
        }
        true
    }

    pub(crate) const fn is_leading(&self) -> bool {
        matches!(self.role, Role::Leading(_))
    }

    /// Handles a failed append, which may predate the election. The log now ends at `end`.
    pub(crate) fn on_append_failed(&mut self, ticket: Ticket, end: i64) {
        self.queued.retain(|(queued, _)| *queued != ticket);
        self.epoch_start = self.epoch_start.min(end);
        if let Role::Leading(leading) = &mut self.role {
            leading.on_end_fallen(end);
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
        self.update_rebuild_stage(cx, id);
        let me = BrokerId(cx.setup.node_id);
        let (now_ms, _) = lag_time(cx);
        let image = std::sync::Arc::clone(&cx.image);
        let topic = image.topic_by_id(id.topic);
        let Some((topic, known)) = topic.and_then(|it| Some((it, it.partition(id.index)?))) else {
            return;
        };
        let min_isr = min_isr_of(cx, id).max(implied_min_isr(&image, known));
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(replica) = &mut partition.replica else { return };
        if !partition.is_ready || partition.log.is_being_truncated() {
            // This function is called again when the log is open.
            return;
        }
        replica.min_isr = min_isr;
        self.reports.is_healthy = false;
        let held_sides = Held::of(&image, &topic.name, id.index, me);
        let was_held = std::mem::replace(&mut replica.held_sides, held_sides);
        if known.leader == me {
            if let Role::Leading(leading) = &mut replica.role
                && leading.leader_epoch() == known.leader_epoch
            {
                let before = leading.isr().len();
                leading.on_partition(known, now_ms);
                let after = leading.isr().len();
                cx.counters.isr_shrinks.add(before.saturating_sub(after) as u64);
                cx.counters.isr_expansions.add(after.saturating_sub(before) as u64);
                if was_held.as_leader {
                    // The throttle may have been raised or removed.
                    self.wake_partition(cx, id);
                }
                return self.advance_replica(cx, id);
            }
            let end = partition.log.log_end_offset().0;
            partition.log.begin_epoch(LeaderEpoch(known.leader_epoch), &mut cx.ops);
            replica.lead(Leading::new(me, known, end, now_ms), end);
            cx.counters.leader_elections.add(1);
            cx.counters.unclean_leader_elections.add(u64::from(known.leader_recovery_state != 0));

            self.stop_following(id);
            self.check_new_leader(cx, id);
            self.events.push_back(ReplicaEvent::BecameLeader { id, is_new: false });
            self.wake_partition(cx, id);
            return self.advance_replica(cx, id);
        }
        let was_leading = replica.is_leading();
        let leader = known.leader;
        if leader == BrokerId::NONE {
            replica.role = Role::Waiting;
        } else if !matches!(replica.role, Role::Following { epoch, .. } if epoch == known.leader_epoch)
        {
            if LeaderEpoch(known.leader_epoch) > partition.log.spec().leader_epoch {
                partition.log.become_leader(LeaderEpoch(known.leader_epoch));
            }
            let high_watermark = partition.log.high_watermark().0;
            let epoch = known.leader_epoch;
            replica.role =
                Role::Following { epoch, high_watermark, is_ahead: false, rejected_fetches: 0 };
        } else {
            if was_held.as_follower {
                self.wake_fetcher(cx, leader);
            }
            return;
        }
        if was_leading {
            self.events.push_back(ReplicaEvent::Resigned(id));
        }
        self.release_held(cx, id, ErrorCode::NotLeaderOrFollower);
        self.settle_deletions(cx, id);
        self.wake_partition(cx, id);
        self.stop_following(id);
        if leader == BrokerId::NONE {
            self.look_at_replicas_soon(cx);
        } else {
            self.start_following(cx, network, id, leader);
        }
    }

    /// Recomputes the high watermark, responds to replicated appends and proposes ISR changes.
    pub(super) fn advance_replica(&mut self, cx: &mut Context, id: PartitionId) {
        let times = lag_time(cx);
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(replica) = &mut partition.replica else { return };
        let before = partition.log.high_watermark();
        let committed = partition.log.committed_offset().0;
        let mut proposal = None;
        match &mut replica.role {
            Role::Leading(leading) => {
                leading
                    .on_idle_fetches(committed, |id| self.fetched_ms.get(&id).map_or(0, |ms| *ms));
                let mark = leading.high_watermark(&cx.image, committed, replica.min_isr, times);
                if let Some(mark) = mark {
                    partition.log.set_high_watermark(Offset(mark));
                }
                let mark = partition.log.high_watermark().0;
                if !self.losses.delays_isr_change(cx.now.mono, id) {
                    proposal = leading.propose(&cx.image, (committed, mark), times);
                }
                if !replica.is_listed && !leading.is_replicated_to(committed) {
                    replica.is_listed = true;
                    self.reports.lagging.push(id);
                }
            }
            Role::Following { high_watermark, .. } => {
                partition.log.set_high_watermark(Offset(*high_watermark));
            }
            Role::Waiting => {}
        }
        let mark = partition.log.high_watermark();
        let settles = !replica.is_settled && replica.is_leading() && mark.0 >= replica.epoch_start;
        replica.is_settled |= settles;
        while let Some((ticket, _, appended, since)) =
            replica.held.pop_front_if(|(_, end, ..)| *end <= mark.0)
        {
            cx.counters.stage(Stage::Replicate).observe(cx.now.mono.since(since));
            cx.respond(ticket, OwnerResponse::Appended(Ok(appended)));
        }
        if mark > before {
            // After a crash, the checkpointed value protects records from a stale leader.
            self.partitions.is_changed = true;
            self.wake_partition(cx, id);
        }
        if settles {
            self.events.push_back(ReplicaEvent::Readable(id));
        }
        if let Some(proposal) = proposal {
            cx.send(ShardId(0), ReplicaNotice::Propose(id, proposal));
        }
    }

    /// Fails all appends that wait for the ISR.
    pub(super) fn release_held(&mut self, cx: &mut Context, id: PartitionId, error: ErrorCode) {
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(replica) = &mut partition.replica else { return };
        let held = std::mem::take(&mut replica.held).into_iter().map(|(ticket, ..)| ticket);
        for ticket in held.collect::<Vec<_>>() {
            let failure =
                AppendFailure { error, message: None, records: Vec::new(), log_start_offset: -1 };
            cx.respond(ticket, OwnerResponse::Appended(Err(failure)));
        }
    }

    /// Runs the periodic check, which removes lagging followers from the ISR. While all replicas are
    /// healthy, it skips the partitions whose followers have all records.
    pub(super) fn on_replicas_due(&mut self, cx: &mut Context) {
        self.reports.check_at = None;
        self.check_rebuilds(cx);
        let is_full = self.reports.needs_full_check(cx);
        let mut ids = std::mem::take(&mut self.reports.lagging);
        if is_full {
            ids = self.partitions.iter().map(|partition| partition.id).collect();
        }
        let (mut lag, mut is_deleting) = (0, false);
        for id in ids {
            let Some(partition) = self.partitions.get_mut(id) else { continue };
            let (Some(replica), log) = (&mut partition.replica, &partition.log) else { continue };
            replica.is_listed = false;
            is_deleting |= !replica.deletions.is_empty();
            if let Role::Leading(leading) = &replica.role {
                lag = lag.max(leading.lag(log.log_start_offset().0..log.written_offset().0));
                self.advance_replica(cx, id);
                self.settle_deletions(cx, id);
            }
        }
        cx.counters.replica_lag_records_max.set(lag);
        if is_full {
            self.reports.is_healthy = !is_deleting;
            self.count_replicas(cx);
            self.report_replicas(cx);
        } else {
            self.events.push_back(ReplicaEvent::OutOfSync(0));
        }
        self.look_at_replicas_later(cx);
    }

    /// Updates the replication gauges.
    pub(crate) fn count_replicas(&mut self, cx: &Context) {
        let shared = self.partitions.iter().filter(|it| it.replica.is_some());
        let known =
            shared.filter_map(|it| cx.image.topic_by_id(it.id.topic)?.partition(it.id.index));
        let behind = known.filter(|it| !it.isr.contains(&BrokerId(cx.setup.node_id)));
        let behind = behind.count() as u64;
        self.events.push_back(ReplicaEvent::OutOfSync(behind));
        let (mut thin, mut refusing, mut followed, mut ahead, mut waiting) = (0, 0, 0, 0, 0);
        for partition in self.partitions.iter() {
            let Some(replica) = &partition.replica else { continue };
            match &replica.role {
                Role::Leading(leading) => {
                    thin += u64::from(!leading.is_whole());
                    refusing += u64::from(leading.is_under_min_isr(replica.min_isr));
                }
                Role::Following { is_ahead, .. } => {
                    followed += 1;
                    ahead += u64::from(*is_ahead);
                }
                Role::Waiting => waiting += 1,
            }
        }
        cx.counters.partitions_under_replicated.set(thin);
        cx.counters.partitions_under_min_isr.set(refusing);
        cx.counters.partitions_followed.set(followed);
        cx.counters.replicas_ahead_of_leader.set(ahead);
        self.reports.is_healthy &= behind + thin + ahead + waiting == 0;
    }

    /// Schedules the next periodic check.
    pub(crate) fn look_at_replicas_later(&mut self, cx: &Context) {
        let wait_ms = (cx.setup.replicas.lag_ms_max / LAG_LOOKS).clamp(1, LOOK_MS_MAX);
        self.look_at_replicas_by(cx, cx.now.mono.plus_ms(wait_ms));
    }

    /// Moves the next check forward, because there is something to report to the controller.
    pub(super) fn look_at_replicas_soon(&mut self, cx: &Context) {
        self.reports.is_healthy = false;
        if cx.is_serving() {
            self.look_at_replicas_by(cx, cx.now.mono.plus_ms(SOON_MS));
        }
    }

    fn look_at_replicas_by(&mut self, cx: &Context, at: Mono) {
        if cx.has_peers && self.reports.check_at.is_none_or(|set| at < set) {
            self.deadlines.reset(&mut self.reports.check_at, Some(at), Timer::Replicas);
        }
    }

    /// Reports to all shards that a follower is fetching, which keeps it caught up on the idle
    /// partitions of its sessions.
    pub(crate) fn announce_follower_fetch(&self, cx: &mut Context, follower: BrokerId) {
        let (now_ms, lag_ms_max) = lag_time(cx);
        let interval_ms = lag_ms_max / ANNOUNCEMENTS_PER_LAG;
        if self.fetched_ms.get(&follower).is_none_or(|ms| ms + interval_ms < now_ms)
            && cx.image.broker(follower).is_some()
        {
            cx.send_all(|| FetchMessage::FollowerFetched(follower));
        }
    }

    pub(crate) fn on_follower_fetch(&mut self, cx: &mut Context, follower: BrokerId) {
        cx.health.follower_fetched_at = Some(cx.now.mono);
        self.fetched_ms.insert(follower, lag_time(cx).0);
    }

    /// Records a follower's fetch, which acknowledges all records below the fetch offset.
    pub(super) fn note_fetched(&mut self, cx: &mut Context, id: PartitionId, fetched: Fetched) {
        let (now_ms, _) = lag_time(cx);
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let end = partition.log.written_offset().0;
        if let Some(Role::Leading(leading)) = partition.replica.as_mut().map(|it| &mut it.role)
            && leading.on_fetch(fetched, end, now_ms)
        {
            self.advance_replica(cx, id);
            self.settle_deletions(cx, id);
        }
    }

    /// Handles the controller's response to an ISR change that this shard proposed.
    pub(crate) fn on_decided(&mut self, cx: &mut Context, id: PartitionId, decided: Decided) {
        let now_ms = cx.now.mono.0 / 1_000_000 + 1;
        let known = cx.image.topic_by_id(id.topic).and_then(|topic| topic.partition(id.index));
        let Some(mut known) = known.cloned() else { return };
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(Role::Leading(leading)) = partition.replica.as_mut().map(|it| &mut it.role) else {
            return;
        };
        let requested = decided.requested_epoch;
        match decided.error {
            None if decided.leader_epoch == leading.leader_epoch() => {
                known.isr = decided.isr;
                known.partition_epoch = decided.partition_epoch;
                known.leader_recovery_state = decided.recovery_state;
                leading.on_partition(&known, now_ms);
            }
            // The partition state was valid, or the controller lags. The next fetch may retry.
            Some(
                ErrorCode::IneligibleReplica
                | ErrorCode::OperationNotAttempted
                | ErrorCode::NotController,
            ) => leading.on_refused(requested, false),
            None | Some(_) => leading.on_refused(requested, true),
        }
        self.advance_replica(cx, id);
    }
}

/// Returns the monotonic time, which is never 0, and `replica.lag.time.max.ms`, both in ms.
pub(super) fn lag_time(cx: &Context) -> (u64, u64) {
    (cx.now.mono.0 / 1_000_000 + 1, cx.setup.replicas.lag_ms_max)
}

fn min_isr_of(cx: &mut Context, id: PartitionId) -> usize {
    let info = cx.topics.by_id(&cx.setup, &cx.image, id.topic);
    info.map_or(1, |info| info.min_isr)
}
