//! The broker lifecycle under a quorum: registration, unfencing and controlled shutdown.
//!
//! ```text
//! CatchingUp ─ caught up, logs open ─▶ Registering ── broker epoch ──▶ Fenced
//!                                           ▲                            │ unfenced by
//!                                           └── stale epoch ──┐          ▼ a heartbeat
//! Left ◀── leaderships moved ── Leaving ◀── stop requested ───┴────── Serving
//! ```
//!
//! A controller-only node goes from `CatchingUp` to `Controlling` and then to `Left`.
//!
//! Source: KIP-631, Kafka's `BrokerLifecycleManager`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_config::{View, setting};
use millrace_logging::target;
use millrace_net::messages::assign_replicas_to_dirs::{
    AssignReplicasToDirsRequest, DirectoryData, PartitionData, TopicData,
};
use millrace_net::messages::broker_heartbeat::{BrokerHeartbeatRequest, SlowFollower};
use millrace_net::messages::broker_registration::{BrokerRegistrationRequest, Feature, Listener};
use millrace_net::messages::controller_registration::ControllerRegistrationRequest;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::BrokerId;
use millrace_replication::controller::{can_cordon, supported_features};
use millrace_wire::Uuid;
use tracing::{debug, warn};

use crate::context::{Context, PartitionId};
use crate::metadata::controller::Registration;
use crate::metadata::health::is_last_replica;
use crate::metadata::{MetadataMut, MetadataNotice, Timer};
use crate::network::{Channel, InFlightRequest};

/// The timeout of registration and heartbeat requests, which is half of a session.
pub(super) const TIMEOUT_MS: u64 = 4_500;
/// The delay of a heartbeat that should not wait for the regular interval.
const SOON_MS: u64 = 10;
/// The heartbeat interval while the broker waits for the controller to change its state.
const STATE_POLL_MS: u64 = 100;
/// The most partitions in one AssignReplicasToDirs request. Kafka uses the same value.
const ASSIGNMENTS_MAX: usize = 2_250;
/// How long a controlled shutdown waits for leaderships to move. Kafka uses the same value.
pub(super) const LEAVE_MS_MAX: u64 = 300_000;
/// How long a controlled shutdown waits for a silent controller, which may have stopped too.
const SILENCE_MS_MAX: u64 = 10_000;
/// How long a controlled shutdown waits if this node is in the quorum and knows it has no leader.
const LEADERLESS_MS_MAX: u64 = 3_000;

/// The lifecycle state, as shown in the module's diagram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    CatchingUp,
    Controlling,
    Registering,
    Fenced,
    Serving,
    Leaving,
    Left,
}

impl MetadataMut<'_> {
    /// Starts the registration with the controller, once the logs are open.
    pub(super) fn join_cluster(&mut self, own: Registration) {
        let claimed = self.cx.setup.membership().and_then(|membership| membership.incarnation);
        let incarnation = claimed.unwrap_or_else(|| self.cx.random.uuid());
        let Some(member) = &mut self.state.member else { return };
        member.phase = Phase::Registering;
        member.own = own;
        member.incarnation = incarnation;

        // A controller-only node has no broker to register, so it serves at once.
        if !self.cx.setup.has_broker() {
            member.phase = Phase::Controlling;
            self.cx.send_all(|| MetadataNotice::Serve);
            self.schedule_heartbeat(heartbeat_ms(self.cx));
        }

        self.open_controller_channels();
        self.publish_metadata();
        self.notify_controller();
    }

    /// Sends the next registration, directory assignment or heartbeat, if the channel is idle.
    pub(super) fn notify_controller(&mut self) {
        if !self.network.peers().is_ready(Channel::Controller)
            || !self.network.peers().is_idle(Channel::Controller)
            || self.maybe_register_controller()
        {
            return;
        }

        match self.state.member.as_ref().map(|member| member.phase) {
            Some(Phase::Registering) => self.register_with_controller(),
            Some(Phase::Fenced | Phase::Serving | Phase::Leaving) => {
                if !self.assign_directories() {
                    self.send_heartbeat();
                }
            }
            Some(Phase::CatchingUp | Phase::Controlling | Phase::Left) | None => {}
        }
    }

    fn register_with_controller(&mut self) {
        let Some(member) = &self.state.member else { return };
        let features =
            supported_features().into_iter().chain(self.cx.setup.own_features(&self.cx.image));
        let features = features.map(|feature| Feature {
            min_supported_version: feature.min_supported_version,
            max_supported_version: feature.max_supported_version,
            name: feature.name,
        });
        let listeners = self.cx.setup.endpoints.iter().map(|endpoint| Listener {
            name: endpoint.name.clone(),
            host: endpoint.host.clone(),
            port: endpoint.port,
            security_protocol: endpoint.security_protocol,
        });

        let request = BrokerRegistrationRequest {
            broker_id: self.cx.setup.node_id,
            cluster_id: self.cx.cluster_id.to_string(),
            incarnation_id: member.incarnation,
            listeners: listeners.collect(),
            features: features.collect(),
            rack: self.cx.setup.rack.clone(),
            is_migrating_zk_broker: false,
            log_dirs: member.own.log_dirs.clone(),
            previous_broker_epoch: member.own.previous_epoch,
        };
        self.network.call(self.cx, Channel::Controller, &request, 0, TIMEOUT_MS);
    }

    /// Reports partitions whose log directory differs from the metadata. Returns true if sent.
    pub(super) fn assign_directories(&mut self) -> bool {
        let Some(member) = &mut self.state.member else { return false };
        if member.own.assigned.is_empty() || !member.assigning.is_empty() {
            return false;
        }

        // Only the last directory of a partition that was moved several times counts.
        let count = member.own.assigned.len().min(ASSIGNMENTS_MAX);
        let latest: BTreeMap<_, _> = member.own.assigned.drain(..count).collect_tree();
        member.assigning = latest.into_iter().collect();

        let mut directories: Vec<DirectoryData> = Vec::new();
        for (PartitionId { topic, index }, id) in &member.assigning {
            let position = directories.iter().position(|directory| directory.id == *id);
            let position = position.unwrap_or_else(|| {
                directories.push(DirectoryData { id: *id, topics: Vec::new() });
                directories.len() - 1
            });
            let partition = PartitionData { partition_index: *index };
            directories[position]
                .topics
                .push(TopicData { topic_id: *topic, partitions: vec![partition] });
        }

        let request = AssignReplicasToDirsRequest {
            broker_id: self.cx.setup.node_id,
            broker_epoch: member.epoch,
            directories,
        };
        self.network.call(self.cx, Channel::Controller, &request, 0, TIMEOUT_MS)
    }

    fn send_heartbeat(&mut self) {
        let Some(applied) = self.state.member.as_ref().map(|member| member.applied) else { return };
        let (lease_state, lagging_followers) = self.request_lease(applied).to_wire();
        let Some(member) = &self.state.member else { return };
        let health = self.state.health.for_heartbeat();
        let slow_followers = health
            .slow_followers
            .iter()
            .map(|slow| SlowFollower { broker_id: slow.id.0, delays: slow.delays });
        // Apache Kafka and earlier versions ignore `is_sick`, and need the request to be fenced.
        let is_dispensable = health.is_sick && !is_last_replica(self.cx);

        let request = BrokerHeartbeatRequest {
            broker_id: self.cx.setup.node_id,
            broker_epoch: member.epoch,
            current_metadata_offset: member.applied,
            want_fence: member.wants_fencing || is_dispensable,
            want_shut_down: member.phase == Phase::Leaving,
            offline_log_dirs: member.lost_dirs.clone(),
            cordoned_log_dirs: cordoned_ids(self.cx),
            load_report: self.state.balancing.for_heartbeat(self.cx),
            replica_states: self.state.collected.for_heartbeat(),
            slow_followers: slow_followers.collect(),
            lease_state,
            lagging_followers,
            is_sick: health.is_sick,
            unreachable_brokers: health.unreachable.iter().map(|broker| broker.0).collect(),
            nearly_full_log_dirs: self.cx.full_dirs().into_iter().collect(),
        };
        self.network.call(self.cx, Channel::Controller, &request, 0, TIMEOUT_MS);
    }

    /// Reports a failed log directory in the next heartbeat, so that its leaderships move. As in
    /// Kafka, the process exits when the last directory fails.
    pub(crate) fn report_lost_dir(&mut self, id: Uuid) {
        if let Some(member) = &mut self.state.member {
            member.lost_dirs.push(id);
        }
        if self.cx.online_log_dirs().next().is_none() {
            self.cx.fail_all("all log directories are offline".to_owned());
        }
    }

    /// Asks to be fenced in the next heartbeat, because a disk is full.
    pub(crate) fn request_fencing(&mut self) {
        let Some(member) =
            self.state.member.as_mut().filter(|member| member.phase == Phase::Serving)
        else {
            return;
        };

        if !std::mem::replace(&mut member.wants_fencing, true) {
            warn!(
                target: target::CLUSTER,
                "a disk is full; moving partition leadership to other brokers"
            );
            self.schedule_heartbeat(0);
        }
    }

    pub(super) fn schedule_heartbeat(&mut self, after_ms: u64) {
        let Some(member) = &mut self.state.member else { return };
        let deadline = self.cx.now.mono.plus_ms(after_ms);
        self.state.deadlines.reset(&mut member.heartbeat, Some(deadline), Timer::Heartbeat);
    }

    /// Sends the next request to the controller, or ends a controlled shutdown that has timed out.
    pub(super) fn on_heartbeat_due(&mut self) {
        let Some(member) = &mut self.state.member else { return };
        member.heartbeat = None;

        let is_leaderless = self.state.quorum.is_some() && member.observer.leader.is_none();
        let silence_ms = if is_leaderless { LEADERLESS_MS_MAX } else { SILENCE_MS_MAX };
        let is_silent = member.responded_at.plus_ms(silence_ms) <= self.cx.now.mono;
        if member.phase == Phase::Leaving
            && (is_silent || member.leave_by.is_some_and(|leave_by| leave_by <= self.cx.now.mono))
        {
            warn!(
                target: target::CLUSTER,
                "controlled shutdown timed out before the controller elected other leaders; \
                 stopping anyway"
            );
            return self.leave();
        }

        let overdue_at = member.responded_at.plus_ms(TIMEOUT_MS.max(2 * heartbeat_ms(self.cx)));
        if matches!(member.phase, Phase::Serving | Phase::Leaving) && overdue_at <= self.cx.now.mono
        {
            self.cx.send_all(|| MetadataNotice::Isolated);
        }

        self.log_lease_expiry();
        self.notify_controller();
        self.schedule_heartbeat(self.heartbeat_interval_ms());
    }

    /// Handles the response to a registration, directory assignment or heartbeat.
    pub(super) fn on_controller_response(&mut self, sent: InFlightRequest, frame: &Bytes) {
        let error = self.apply_controller_response(sent, frame);

        match error.and_then(ErrorCode::from_code) {
            Some(ErrorCode::None) => {}
            Some(error) => self.on_controller_refusal(sent.key, error),
            None => self.network.reset_channel(self.cx, Channel::Controller),
        }
    }

    /// Applies a response and returns its error code, or `None` if it cannot be decoded.
    fn apply_controller_response(&mut self, sent: InFlightRequest, frame: &Bytes) -> Option<i16> {
        if sent.key == ApiKey::BrokerRegistration {
            let response = sent.response::<BrokerRegistrationRequest>(frame)?;
            if response.error_code == 0 {
                self.on_registered(response.broker_epoch);
            }
            Some(response.error_code)
        } else if sent.key == ApiKey::ControllerRegistration {
            let response = sent.response::<ControllerRegistrationRequest>(frame)?;
            if response.error_code == 0
                && let Some(member) = &mut self.state.member
            {
                member.is_controller_registered = true;
                self.notify_controller();
            }
            Some(response.error_code)
        } else if sent.key == ApiKey::AssignReplicasToDirs {
            let response = sent.response::<AssignReplicasToDirsRequest>(frame)?;
            self.on_directories_assigned(response.error_code == 0);
            Some(response.error_code)
        } else {
            let response = sent.response::<BrokerHeartbeatRequest>(frame)?;
            if response.error_code == 0 {
                self.on_heartbeat(response.is_fenced, response.should_shut_down);
                self.on_health_acknowledged(response.is_unreachable);
                // Apache Kafka and earlier versions revoke no lease.
                let is_serving =
                    self.state.member.as_ref().is_some_and(|member| member.phase == Phase::Serving);
                self.on_lease_decided(
                    is_serving && !response.is_fenced && !response.is_lease_revoked,
                );
                self.report_lease();
            }
            Some(response.error_code)
        }
    }

    fn on_controller_refusal(&mut self, key: ApiKey, error: ErrorCode) {
        let Some(member) = &mut self.state.member else { return };
        let is_new_error = member.last_error.replace(error) != Some(error);
        let retry_ms = heartbeat_ms(self.cx);

        #[expect(clippy::wildcard_enum_match_arm, reason = "other errors are handled alike")]
        match error {
            ErrorCode::NotController => {
                self.forget_controller();
                self.network.reset_channel(self.cx, Channel::Controller);
            }
            // The session of this broker's previous incarnation has not expired yet.
            ErrorCode::DuplicateBrokerRegistration => {
                if is_new_error {
                    warn!(
                        target: target::CLUSTER,
                        "broker {} is already registered, possibly by an earlier process of this \
                         node; waiting for its session to expire",
                        self.cx.setup.node_id
                    );
                }
                self.schedule_heartbeat(retry_ms.min(STATE_POLL_MS));
            }
            ErrorCode::StaleBrokerEpoch => {
                if member.phase != Phase::Leaving {
                    member.phase = Phase::Registering;
                }
                self.schedule_heartbeat(retry_ms);
            }
            _ if key == ApiKey::BrokerRegistration => {
                self.cx.fail(format!(
                    "the controller refuses this broker: {}; see the controller's log for the \
                     reason",
                    error.name()
                ));
            }
            _ => self.schedule_heartbeat(retry_ms),
        }
    }

    fn on_registered(&mut self, epoch: i64) {
        let Some(member) = &mut self.state.member else { return };
        member.epoch = epoch;
        member.phase = if self.cx.is_serving() { Phase::Serving } else { Phase::Fenced };
        self.schedule_heartbeat(SOON_MS);
    }

    /// Applies a heartbeat response. The next heartbeat is early while a state change is awaited.
    fn on_heartbeat(&mut self, is_fenced: bool, should_shut_down: bool) {
        debug!(target: target::CLUSTER, is_fenced, should_shut_down, "the controller has accepted a heartbeat");

        self.state.health.is_fenced = is_fenced;
        let regular_ms = self.heartbeat_interval_ms();
        let Some(member) = &mut self.state.member else { return };
        member.last_error = None;
        member.responded_at = self.cx.now.mono;
        member.wants_fencing &= !is_fenced;

        match member.phase {
            Phase::Leaving if should_shut_down => self.leave(),
            Phase::Fenced if !is_fenced => {
                member.phase = Phase::Serving;
                self.cx.send_all(|| MetadataNotice::Serve);
                self.schedule_heartbeat(regular_ms);
            }
            Phase::Fenced | Phase::Leaving => self.schedule_heartbeat(STATE_POLL_MS),
            // A healthy broker waits to be unfenced, or the broker has asked to be fenced.
            Phase::Serving
                if (is_fenced && !self.state.health.is_sick()) || member.wants_fencing =>
            {
                self.schedule_heartbeat(STATE_POLL_MS);
            }
            Phase::Serving
            | Phase::Registering
            | Phase::CatchingUp
            | Phase::Controlling
            | Phase::Left => {
                let has_news = !member.own.assigned.is_empty() || self.state.collected.is_unsent();
                let wait_ms = if has_news { SOON_MS } else { regular_ms };
                self.schedule_heartbeat(wait_ms);
            }
        }
    }

    /// Ends the directory assignment in flight. One that has not succeeded is sent again.
    pub(super) fn on_directories_assigned(&mut self, has_succeeded: bool) {
        let Some(member) = &mut self.state.member else { return };
        let assigned = std::mem::take(&mut member.assigning);
        if !has_succeeded {
            member.own.assigned.splice(..0, assigned);
        } else if matches!(member.phase, Phase::Serving | Phase::Leaving) {
            // Assignments take the place of heartbeats, so a long series would end the session.
            self.send_heartbeat();
        }
    }

    /// Reports the cordoned log directories to the controller, if the metadata has others.
    pub(crate) fn report_cordoned(&mut self) {
        if !self.cx.is_serving() {
            return;
        }
        let Some(ids) = cordoned_ids(self.cx) else { return };
        self.cx.counters.log_dirs_cordoned.set(ids.len() as u64);

        let Some(own) = self.cx.image.broker(BrokerId(self.cx.setup.node_id)) else { return };
        let recorded = own.cordoned_log_dirs.as_deref().unwrap_or_default();
        if recorded.len() == ids.len() && ids.iter().all(|id| recorded.contains(id)) {
            return;
        }

        if self.state.member.is_some() {
            self.schedule_heartbeat(0);
        } else {
            self.cordon_locally(ids);
        }
    }

    /// Reports the log directory of a new or moved partition to the controller.
    pub(crate) fn on_directory_chosen(&mut self, id: PartitionId, directory: Uuid) {
        if let Some(member) = &mut self.state.member {
            member.own.assigned.push((id, directory));
            // Only the first queued assignment sets the timer, so later ones cannot postpone it.
            if member.phase == Phase::Serving && member.own.assigned.len() == 1 {
                self.schedule_heartbeat(SOON_MS);
            }
        } else {
            self.assign_locally(id, directory);
        }
    }

    /// Starts a controlled shutdown, which moves this broker's leaderships elsewhere. Returns false
    /// if none is needed or one was already requested. The process then stops immediately.
    pub(crate) fn request_shutdown(&mut self) -> bool {
        if !self.cx.has_peers || !self.cx.is_serving() {
            return false;
        }
        if self.state.controller.is_some() && self.state.member.is_none() {
            return self.request_local_shutdown();
        }
        let Some(member) = &mut self.state.member else {
            // The other shards keep serving until shard 0 sends `MetadataNotice::Leave`.
            return !std::mem::replace(&mut self.state.is_leaving, true);
        };

        let hands_over =
            View::of(&self.cx.setup.statics).flag(setting!("controlled.shutdown.enable"));
        if member.phase == Phase::Controlling || (member.phase == Phase::Serving && !hands_over) {
            self.leave();
            return true;
        }
        if member.phase != Phase::Serving {
            return false;
        }

        member.phase = Phase::Leaving;
        member.leave_by = Some(self.cx.now.mono.plus_ms(LEAVE_MS_MAX));
        member.responded_at = self.cx.now.mono;
        self.revoke_lease();
        self.schedule_heartbeat(0);
        true
    }

    /// Ends the controlled shutdown: the node leaves the quorum, and all shards stop.
    pub(super) fn leave(&mut self) {
        if let Some(member) = &mut self.state.member {
            member.phase = Phase::Left;
        }

        self.leave_quorum();
        self.network.close_all_channels(self.cx);
        self.cx.send_all(|| MetadataNotice::Leave);
    }

    /// Sends the latest image to all shards, unless they are still applying the previous one.
    pub(super) fn publish_metadata(&mut self) {
        let shards = self.cx.setup.shards;
        let Some(member) = &mut self.state.member else { return };
        if !member.is_publishing() || !member.observer.is_ahead || member.shards_left > 0 {
            return;
        }

        let registered = member.observer.image().broker(BrokerId(self.cx.setup.node_id));
        if member.epoch >= 0
            && registered.is_some_and(|broker| {
                broker.epoch > member.epoch && broker.incarnation_id != member.incarnation
            })
        {
            // From here on, the metadata for this id describes the other process and its logs.
            return self.cx.fail_all("another process has taken this broker's node.id".to_owned());
        }

        member.applying = member.observer.offset();
        member.shards_left = shards;
        let (image, delta) = member.observer.take_image();
        let delta = Arc::new(delta);
        self.cx.send_all(|| MetadataNotice::Image(Arc::clone(&image), Arc::clone(&delta)));
    }

    /// Counts a shard that has applied the published image.
    pub(super) fn on_metadata_applied(&mut self) {
        let Some(member) = &mut self.state.member else { return };
        member.shards_left -= 1;
        if member.shards_left > 0 {
            return;
        }

        member.applied = member.applying;
        // The controller unfences a broker when a heartbeat shows that it has caught up.
        let is_awaited = member.phase == Phase::Fenced;
        self.publish_metadata();
        if is_awaited {
            self.notify_controller();
        }
        self.settle_controller_requests();
        self.settle_quorum();
    }
}

/// Returns the ids of the cordoned log directories, or `None` if the cluster cannot record them.
fn cordoned_ids(cx: &Context) -> Option<Vec<Uuid>> {
    if !can_cordon(&cx.image) {
        return None;
    }
    Some(cx.cordoned_log_dirs().into_iter().filter_map(|dir| *cx.directory_ids.get(dir)?).collect())
}

pub(super) fn heartbeat_ms(cx: &Context) -> u64 {
    match cx.setup.membership() {
        Some(membership) => membership.heartbeat_ms,
        None => View::of(&cx.setup.statics).unsigned(setting!("broker.heartbeat.interval.ms")),
    }
}
