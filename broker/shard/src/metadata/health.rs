//! Gives up the work of a sick node: one with a stalled disk or shard, or one that the other brokers
//! cannot reach.
//!
//! Shard 0 resigns as the quorum's leader and reports the sickness in every heartbeat, so that the
//! controller moves the partitions. If shard 0 itself is stalled, the heartbeats stop instead.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use millrace_io::{Mono, ShardId};
use millrace_logging::target;
use millrace_quorum::RoleName;
use millrace_replication::BrokerId;
use millrace_replication::controller::{HealthReport, depends_on};
use millrace_replication::isr::slow::SlowFollower;
use tracing::{error, info, warn};

use crate::context::{Context, NodeCondition};
use crate::health::{Progress, StallTimeout, Tracker};
use crate::metadata::registration::Phase;
use crate::metadata::witness::{REDIAL_MS, Witness};
use crate::metadata::{MetadataMessage, MetadataMut, Timer};
use crate::network::PeerEvent;

/// The most images that are queued for a stalled shard. Then all shards wait for it.
const QUEUED_IMAGES_MAX: u64 = 1_000;

/// The number of images that one shard has applied, and the number that count as applied.
#[derive(Clone, Copy, Debug, Default)]
struct AppliedImages {
    actual: u64,
    counted: u64,
}

#[derive(Debug)]
pub(super) struct Health {
    /// This is `None` if the checks are disabled, and on all shards but shard 0.
    timeout: Option<StallTimeout>,
    deadline: Option<Mono>,
    pub(super) witness: Witness,
    /// When this node last responded to the check of a witness.
    pub(super) witnessed_at: Option<Mono>,
    reachability: Tracker,
    /// When an error is logged if this node is still unreachable.
    unreachable_error_at: Option<Mono>,
    report: HealthReport,
    /// The report in the last heartbeat.
    sent: HealthReport,
    /// Whether the controller has responded to a heartbeat that reported the sickness.
    is_relieved: bool,
    /// Whether all stalled resources work again, and a partition cannot wait for their hold-down.
    is_needed: bool,
    /// Whether the last heartbeat response reported this broker as fenced.
    pub(super) is_fenced: bool,
    /// The number of stalls when another node last succeeded this one. It hands over once for each, so
    /// that a quorum of sick voters keeps a leader.
    resigned_stalls: usize,
    /// Whether this node has resigned, and no other has led since. It may win the election itself.
    awaits_successor: bool,
    /// A node that could not resign when it stalled does not do so before this time. If it has since
    /// won an election or reached the other voters, a shared fault has probably just ended.
    resigns_from: Mono,
    applied: Vec<AppliedImages>,
}

impl Health {
    pub(super) fn new(cx: &Context) -> Self {
        Self {
            timeout: if cx.id == ShardId(0) { StallTimeout::of(&cx.setup) } else { None },
            deadline: None,
            witness: Witness::default(),
            witnessed_at: None,
            reachability: Tracker::default(),
            unreachable_error_at: None,
            report: HealthReport::default(),
            sent: HealthReport::default(),
            is_relieved: false,
            is_needed: false,
            is_fenced: false,
            resigned_stalls: 0,
            awaits_successor: false,
            resigns_from: Mono(0),
            applied: vec![AppliedImages::default(); cx.setup.shards.into()],
        }
    }

    pub(super) const fn is_sick(&self) -> bool {
        self.report.is_sick
    }

    /// Returns the report for the heartbeat that is being sent.
    pub(super) fn for_heartbeat(&mut self) -> HealthReport {
        self.sent.clone_from(&self.report);
        self.report.clone()
    }

    fn has_news(&self) -> bool {
        self.report != self.sent
    }
}

/// Whether fencing this broker could leave a partition without a leader.
pub(super) fn is_last_replica(cx: &Context) -> bool {
    let mut partitions = cx.image.topics().flat_map(|topic| topic.partitions());
    partitions.any(|partition| depends_on(partition, BrokerId(cx.setup.node_id), |_| true))
}

/// Returns a partition that cannot take all writes while this broker is sick. One that still has the
/// broker in its ISR counts only if `is_kept`: the controller has left the sick broker unfenced.
fn waiting_partition(cx: &mut Context, is_kept: bool) -> Option<String> {
    let own_id = BrokerId(cx.setup.node_id);
    let image = Arc::clone(&cx.image);
    for topic in image.topics() {
        let info = cx.topics.by_id(&cx.setup, &image, topic.id);
        for (index, partition) in topic.partitions().enumerate() {
            let min_isr = info.as_ref().map_or(1, |info| info.min_isr.of(partition));
            let replicas = &partition.replicas;
            let is_waiting = partition.leader == BrokerId::NONE
                || partition.isr.len() < min_isr.min(replicas.len())
                || is_kept && replicas.len() > 1 && partition.isr.contains(&own_id);
            if is_waiting && replicas.contains(&own_id) {
                return Some(format!("{}-{index}", topic.name));
            }
        }
    }
    None
}

impl MetadataMut<'_> {
    /// Schedules a check, which then repeats. A single node has no other to give its work to.
    pub(crate) fn check_health_soon(&mut self) {
        let health = &mut self.state.health;
        if self.cx.has_peers && health.timeout.is_some() {
            self.state.deadlines.reset(&mut health.deadline, Some(self.cx.now.mono), Timer::Health);
        }
    }

    pub(super) fn on_health_due(&mut self) {
        let health = &mut self.state.health;
        let timeout = health.timeout.expect("the timer is set only if the checks are enabled");
        health.deadline = None;
        let has_left = self.state.member.as_ref().is_some_and(|member| member.phase == Phase::Left);
        if has_left || self.cx.is_stopping() {
            return;
        }

        let next = self.cx.now.mono.plus_ms(timeout.probe_ms());
        self.state.deadlines.reset(&mut health.deadline, Some(next), Timer::Health);
        if self.cx.is_serving() {
            health.report.unreachable = health.witness.check(self.cx, self.network, timeout);
        }

        self.update_condition();
        self.skip_unresponsive_shards();
        self.resign_if_stalled(timeout);
        self.report_health(timeout);
    }

    /// Names the followers that this node keeps out of its ISRs to the controller.
    pub(crate) fn report_slow_followers(&mut self, followers: Vec<SlowFollower>) {
        self.state.health.report.slow_followers = followers;
        self.check_health_soon();
    }

    /// Handles an event of a witness's channel. A broker that responds again is reported at once.
    pub(super) fn on_witness_event(&mut self, broker: BrokerId, event: &PeerEvent) {
        let health = &mut self.state.health;
        health.witness.on_event(self.cx, self.network, broker, event);

        let has_responded = health.witness.responded_at(broker) == Some(self.cx.now.mono);
        if has_responded && health.report.unreachable.contains(&broker) {
            self.check_health_soon();
        }
    }

    /// Passes the health report to the local controller, or sends a heartbeat if it has changed.
    fn report_health(&mut self, timeout: StallTimeout) {
        let health = &self.state.health;
        if self.state.member.is_some() {
            if health.has_news() {
                self.heartbeat_within(0);
            }
        } else if self.cx.is_serving()
            && let Some(controller) = &mut self.state.controller
        {
            let report = HealthReport { full_dirs: self.cx.full_dirs(), ..health.report.clone() };
            let is_unreachable = controller.on_own_health(self.cx.now, &mut self.cx.ops, report);
            self.execute_actions();
            self.observe_reachability(timeout, is_unreachable);
        }
    }

    /// Handles the response to a heartbeat.
    pub(super) fn on_health_acknowledged(&mut self, is_unreachable: bool) {
        let health = &mut self.state.health;
        let Some(timeout) = health.timeout else { return };
        health.is_relieved = health.sent.is_sick;
        self.observe_reachability(timeout, is_unreachable);

        // The report may have changed while the heartbeat was in flight.
        if self.state.health.has_news() {
            self.heartbeat_within(0);
        } else if is_unreachable || self.state.health.is_sick() {
            self.heartbeat_within(timeout.sample_ms());
        }
    }

    /// Brings the next heartbeat forward if it is due in more than `ms`.
    fn heartbeat_within(&mut self, ms: u64) {
        let due = self.state.member.as_ref().and_then(|member| member.heartbeat);
        if due.is_none_or(|due| due > self.cx.now.mono.plus_ms(ms)) {
            self.schedule_heartbeat(ms);
        }
    }

    /// Updates the node's condition with the controller's finding on whether brokers can reach it.
    fn observe_reachability(&mut self, timeout: StallTimeout, is_unreachable: bool) {
        let now = self.cx.now.mono;
        let fetched_at = self.cx.health.follower_fetched_at;
        let has_follower =
            fetched_at.is_some_and(|time| time.plus_ms(timeout.unresponsive_ms()) > now);
        let witnessed_at = self.state.health.witnessed_at;
        // A witness whose large checks fail still gets a small one through after each redial.
        let is_responding = witnessed_at.is_some_and(|time| time.plus_ms(REDIAL_MS * 3 / 2) > now);

        // A broker that serves a follower may only be slow to accept or to respond. If it does
        // respond, then the network drops large packets and only empty fetches succeed.
        let is_only_slow = has_follower && !is_responding;
        let is_failing = is_unreachable && !is_only_slow && self.cx.is_serving();
        let progress = if is_failing { Progress::None } else { Progress::Completed };

        let Health { reachability: tracker, is_needed, .. } = &mut self.state.health;
        let has_changed =
            tracker.observe(timeout, now, progress) || *is_needed && tracker.end_hold_down();
        if has_changed {
            let is_confirmed = tracker.status().is_stalled;
            self.cx.counters.broker_unreachable.set(is_confirmed.into());
            if is_confirmed {
                self.schedule_unreachable_error(timeout);
                // The quorum's leader resigns first, because it may be unable to commit the handover.
                self.check_health_soon();
            } else {
                self.state.health.unreachable_error_at = None;
            }
        }

        let error_at = &mut self.state.health.unreachable_error_at;
        if is_failing && error_at.take_if(|due| *due <= now).is_some() {
            error!(
                target: target::CLUSTER,
                "the other brokers cannot reach listener {}; check advertised.listeners, its \
                 certificate, the firewall and the MTU",
                self.cx.setup.inter_broker
            );
        }
        self.update_condition();
    }

    /// Decides when it becomes an error that this node is unreachable. After a restart, as of a pod,
    /// name servers may return its previous address for a while.
    fn schedule_unreachable_error(&mut self, timeout: StallTimeout) {
        let mut due = self.cx.now.mono;
        if self.state.health.witnessed_at.is_none() {
            due = due.plus_ms(timeout.name_cache_ms());
            warn!(
                target: target::CLUSTER,
                "the other brokers cannot reach listener {} yet; either a name server has cached \
                 this node's previous address, or advertised.listeners, its certificate or the \
                 firewall is wrong",
                self.cx.setup.inter_broker
            );
        }
        self.state.health.unreachable_error_at = Some(due);
    }

    fn stall_count(&self) -> usize {
        let stalls = &self.cx.health.stalls;
        let is_unreachable = self.state.health.reachability.status().is_stalled;
        stalls.stalled_dirs() + stalls.stalled_shards() + usize::from(is_unreachable)
    }

    /// Whether a stalled resource has yet to work again.
    fn is_failing(&self) -> bool {
        let stalls = &self.cx.health.stalls;
        self.state.health.reachability.status().is_failing()
            || stalls.dirs.iter().chain(&stalls.shards).any(|status| status.is_failing())
    }

    /// Ends the hold-down of resources that work again, once a partition waits for this node.
    fn check_hold_down(&mut self) {
        let health = &self.state.health;
        // The image of a node whose metadata log was stalled may not show the handover yet.
        let is_kept = self.state.member.is_none() || health.is_relieved && !health.is_fenced;

        if self.is_failing() || self.stall_count() == 0 {
            self.state.health.is_needed = false;
        } else if !health.is_needed
            && let Some(partition) = waiting_partition(self.cx, is_kept)
        {
            info!(target: target::CLUSTER, partition, "this node works again, and returns at once because a partition needs it");
            self.state.health.is_needed = true;
        }
        self.cx
            .setup
            .shared
            .allows_hold_down
            .store(!self.state.health.is_needed, Ordering::Relaxed);
    }

    /// Derives the node's condition from its stalls, and sends a change to all shards.
    fn update_condition(&mut self) {
        self.check_hold_down();
        let is_sick = self.stall_count() > 0 && !self.state.health.is_needed;
        let was_sick = std::mem::replace(&mut self.state.health.report.is_sick, is_sick);
        if is_sick && !was_sick {
            warn!(
                target: target::CLUSTER,
                "this node gives up its leaderships and leaves the ISRs that have a healthy replica"
            );
        } else if was_sick && !is_sick {
            info!(target: target::CLUSTER, "this node is healthy again and rejoins its ISRs");
        }

        let condition = if !is_sick {
            NodeCondition::Healthy
        } else if self.state.health.is_relieved && self.is_image_stuck() {
            NodeCondition::Outdated
        } else {
            NodeCondition::Sick
        };
        if std::mem::replace(&mut self.cx.health.condition, condition) != condition {
            self.cx.send_all(|| MetadataMessage::Condition(condition));
        }
    }

    /// Whether the shards cannot learn what the controller on another node decides.
    fn is_image_stuck(&self) -> bool {
        let disk = self.cx.health.stalls.dirs.get(self.cx.metadata_dir);
        let is_log_stalled = self.state.has_quorum() && disk.is_some_and(|disk| disk.is_failing());
        let is_queue_full = self
            .state
            .health
            .applied
            .iter()
            .any(|images| images.counted >= images.actual + QUEUED_IMAGES_MAX);
        (is_log_stalled || is_queue_full) && !self.state.has_controller()
    }

    /// Resigns as the quorum's leader if the other voters can elect one without this node.
    fn resign_if_stalled(&mut self, timeout: StallTimeout) {
        let stalls = self.stall_count();
        let Some(log) = self.state.quorum_log() else { return };

        let follows = log.quorum().role() == RoleName::Follower;
        let has_successor = self.state.health.awaits_successor && follows;
        if has_successor || stalls <= self.state.health.resigned_stalls {
            self.state.health.resigned_stalls = stalls;
            self.state.health.awaits_successor = false;
            return;
        }

        let voters = log.quorum().voters();
        let others = voters.all.iter().filter(|voter| {
            voter.id.0 != self.cx.setup.node_id
                && self.state.probes.reaches(self.network, voter.id, voter.directory_id)
        });
        let can_resign =
            log.quorum().role() == RoleName::Leader && others.count() >= voters.majority();

        let now = self.cx.now.mono;
        if !can_resign {
            self.state.health.resigns_from = now.plus_ms(timeout.unresponsive_ms());
        } else if self.is_failing() && now >= self.state.health.resigns_from {
            warn!(target: target::QUORUM, "resigning as the quorum's leader because of a stall");
            self.state.health.awaits_successor = true;
            self.state.health.resigns_from = now.plus_ms(timeout.unresponsive_ms());
            self.resign_quorum();
            self.settle_quorum();
        }
    }

    /// Handles a shard's notice that it has applied an image.
    pub(crate) fn on_shard_applied(&mut self, shard: ShardId) {
        let applied = &mut self.state.health.applied[usize::from(shard.0)];
        applied.actual += 1;
        // An image that was counted while the shard was unresponsive must not count twice.
        if applied.actual > applied.counted {
            applied.counted = applied.actual;
            self.on_applied();
        }
        self.skip_unresponsive_shards();

        // The checks begin with the first image in which this node has peers. A later image may
        // show that a partition needs this node.
        if self.state.health.deadline.is_none()
            || shard == ShardId(0) && self.state.health.is_sick()
        {
            self.check_health_soon();
        }
    }

    /// Counts the image that shard 0 has applied as applied by the unresponsive shards of a sick node.
    /// The other shards would otherwise get no more images, and would not learn of the new leaders.
    fn skip_unresponsive_shards(&mut self) {
        if !self.state.health.is_sick() {
            return;
        }

        let images = self.state.health.applied[0].actual;
        for shard in 1..self.state.health.applied.len() {
            let applied = &mut self.state.health.applied[shard];
            if applied.counted < images.min(applied.actual + QUEUED_IMAGES_MAX)
                && self.cx.health.stalls.is_shard_unresponsive(shard)
            {
                applied.counted += 1;
                self.on_applied();
            }
        }
    }
}
