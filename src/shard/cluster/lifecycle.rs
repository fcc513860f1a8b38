//! A broker's life in a cluster that others control: registered, let in, and led out again.
//!
//! ```text
//!  Learning ── the metadata is read, the logs are open ──▶ Registering ── epoch ──▶ Fenced
//!                                                              ▲                      │ heartbeats, until the
//!                          the controller forgot us ───────────┤                      ▼ controller lets us in
//!  Left ◀── nothing is led here any more ◀── Leaving ◀── a stop was asked for ──── Serving
//! ```
//!
//! A controller that is no broker goes from Learning to Controlling, and from there to Left.
//!
//! Source: KIP-631, Kafka's `BrokerLifecycleManager`.

use std::sync::Arc;

use bytes::Bytes;
use millrace_io::ShardId;
use millrace_net::header::read_response;
use millrace_net::messages::assign_replicas_to_dirs::{
    AssignReplicasToDirsRequest, DirectoryData, PartitionData, TopicData,
};
use millrace_net::messages::broker_heartbeat::BrokerHeartbeatRequest;
use millrace_net::messages::broker_registration::{BrokerRegistrationRequest, Feature, Listener};
use millrace_net::messages::controller_registration::ControllerRegistrationRequest;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::controller::{feature_level, supported_features};
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;

use super::channels::{Channel, Sent};
use crate::config::View;
use crate::controller::Registration;
use crate::shard::message_batch::{Message, PartitionId};
use crate::shard::{Due, LifecycleMessage, Shard, Turn};

/// How long the controller may take for an answer about this broker, ms. Half a session.
pub(super) const TIMEOUT_MS: u64 = 4_500;
/// The pause before the controller is asked again whether we are let in, ms.
const SOON_MS: u64 = 10;
/// How long a stop waits for the controller to find other leaders, ms. Kafka's own figure.
const LEAVE_MS_MAX: u64 = 300_000;
/// The same for a controller that says nothing at all, ms: it may have stopped, too.
const UNHEARD_MS_MAX: u64 = 10_000;
/// The same where this node votes, and knows that none was elected since, ms.
const LEADERLESS_MS_MAX: u64 = 3_000;

/// Features whose coordinators this broker has not got. Any broker may become one of them.
pub(super) const NOT_SERVED: [&str; 2] = ["share.version", "streams.version"];

/// See the file's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Learning,
    Controlling,
    Registering,
    Fenced,
    Serving,
    Leaving,
    Left,
}

impl Shard {
    /// The logs are open: the controller is told of this broker.
    pub(in crate::shard) fn join_cluster(&mut self, turn: &mut Turn, own: Registration) {
        let claimed = self.setup.membership.as_ref().and_then(|it| it.incarnation);
        let incarnation = claimed.unwrap_or_else(|| self.random.uuid());
        let Some(member) = &mut self.member else { return };
        (member.phase, member.own, member.incarnation) = (Phase::Registering, own, incarnation);
        if !self.setup.has_broker() {
            member.phase = Phase::Controlling;
            self.send_all(|| Message::Lifecycle(LifecycleMessage::Serve));
            self.next_heartbeat(turn, self.heartbeat_ms());
        }
        self.open_channel(turn, Channel::Controller);
        self.open_channel(turn, Channel::Forwarding);
        self.open_channel(turn, Channel::Isr);
        self.publish_metadata();
        self.notify_controller(turn);
    }

    /// Says what there is to say to the controller, if it can be asked and owes no answer.
    pub(super) fn notify_controller(&mut self, turn: &mut Turn) {
        if !self.peers.is_ready(Channel::Controller)
            || !self.peers.is_quiet(Channel::Controller)
            || self.maybe_register_controller(turn)
        {
            return;
        }
        match self.member.as_ref().map(|member| member.phase) {
            Some(Phase::Registering) => self.register_with_controller(turn),
            Some(Phase::Fenced | Phase::Serving | Phase::Leaving) => {
                if !self.assign_directories(turn) {
                    self.send_heartbeat(turn);
                }
            }
            Some(Phase::Learning | Phase::Controlling | Phase::Left) | None => {}
        }
    }

    fn register_with_controller(&mut self, turn: &mut Turn) {
        let Some(member) = &self.member else { return };
        // A Millrace controller disables these features for the first broker of a cluster.
        let image = member.observer.image();
        let has_brokers = image.brokers().next().is_some();
        if let Some(reason) = feature_in_the_way(image).filter(|_| has_brokers) {
            return self.fail_start(reason);
        }
        let features = supported_features().into_iter().map(|feature| {
            let is_served = !NOT_SERVED.contains(&feature.name.as_str());
            Feature {
                min_supported_version: feature.min_supported_version,
                max_supported_version: if is_served { feature.max_supported_version } else { 0 },
                name: feature.name,
            }
        });
        let listeners = self.setup.endpoints.iter().map(|endpoint| Listener {
            name: endpoint.name.clone(),
            host: endpoint.host.clone(),
            port: endpoint.port,
            security_protocol: endpoint.security_protocol,
        });
        let request = BrokerRegistrationRequest {
            broker_id: self.setup.node_id,
            cluster_id: self.cluster_id().to_string(),
            incarnation_id: member.incarnation,
            listeners: listeners.collect(),
            features: features.filter(|it| it.max_supported_version > 0).collect(),
            rack: self.setup.rack.clone(),
            is_migrating_zk_broker: false,
            log_dirs: member.own.log_dirs.clone(),
            previous_broker_epoch: member.own.previous_epoch,
        };
        self.call(turn, Channel::Controller, &request, (0, TIMEOUT_MS));
    }

    /// Tells in which log dirs partitions lie that the metadata has elsewhere. True if there were any.
    fn assign_directories(&mut self, turn: &mut Turn) -> bool {
        let Some(member) = &mut self.member else { return false };
        if member.own.assigned.is_empty() || !member.is_assigning.is_empty() {
            return false;
        }
        member.is_assigning = std::mem::take(&mut member.own.assigned);
        let mut directories: Vec<DirectoryData> = Vec::new();
        for (PartitionId { topic, index }, id) in &member.is_assigning {
            let at = directories.iter().position(|directory| directory.id == *id);
            let at = at.unwrap_or_else(|| {
                directories.push(DirectoryData { id: *id, topics: Vec::new() });
                directories.len() - 1
            });
            let partition = PartitionData { partition_index: *index };
            directories[at]
                .topics
                .push(TopicData { topic_id: *topic, partitions: vec![partition] });
        }
        let request = AssignReplicasToDirsRequest {
            broker_id: self.setup.node_id,
            broker_epoch: member.epoch,
            directories,
        };
        self.call(turn, Channel::Controller, &request, (0, TIMEOUT_MS))
    }

    fn send_heartbeat(&mut self, turn: &mut Turn) {
        let Some(member) = &self.member else { return };
        let request = BrokerHeartbeatRequest {
            broker_id: self.setup.node_id,
            broker_epoch: member.epoch,
            current_metadata_offset: member.applied,
            want_fence: member.steps_aside,
            want_shut_down: member.phase == Phase::Leaving,
            offline_log_dirs: member.lost_dirs.clone(),
            cordoned_log_dirs: None,
            replica_states: self.reports.for_heartbeat(),
        };
        self.call(turn, Channel::Controller, &request, (0, TIMEOUT_MS));
    }

    /// A log dir is served from no more: the next heartbeat says so, and others lead what was in it. With the
    /// last one goes the process, as Kafka's does.
    pub(in crate::shard) fn report_of_lost_dir(&mut self, id: Uuid) {
        let Some(member) = &mut self.member else { return };
        member.lost_dirs.push(id);
        if self.partitions.log_dirs().next().is_none() {
            self.send_all(|| Message::Lifecycle(LifecycleMessage::Exit));
            self.fail_start("no log dir is left to serve from".to_owned());
        }
    }

    /// A log has no room. If others in sync wait for it, or could lead in its place, this broker has itself fenced for
    /// a moment: that takes it out of every ISR, and it gets back into those in which it keeps up.
    pub(in crate::shard) fn step_aside_for(&mut self, id: PartitionId) {
        let known = self.image.topic_by_id(id.topic).and_then(|it| it.partition(id.index));
        if known
            .is_some_and(|it| it.isr.len() > 1 && it.isr.contains(&BrokerId(self.setup.node_id)))
        {
            self.send(ShardId(0), Message::Lifecycle(LifecycleMessage::StepAside));
        }
    }

    /// Shard 0: the next heartbeat asks for that.
    pub(in crate::shard) fn on_step_aside(&mut self, turn: &Turn) {
        let Some(member) = self.member.as_mut().filter(|it| it.phase == Phase::Serving) else {
            return;
        };
        if !std::mem::replace(&mut member.steps_aside, true) {
            self.note("a disk is full: others take over".to_owned());
            self.next_heartbeat(turn, 0);
        }
    }

    pub(super) fn next_heartbeat(&mut self, turn: &Turn, after_ms: u64) {
        let Some(member) = &mut self.member else { return };
        let at = turn.now.mono.plus_ms(after_ms);
        self.deadlines.reset(&mut member.heartbeat, Some(at), Due::Heartbeat);
    }

    pub(in crate::shard) fn on_heartbeat_due(&mut self, turn: &mut Turn) {
        let Some(member) = &mut self.member else { return };
        member.heartbeat = None;
        let is_leaderless = self.quorum.is_some() && member.observer.leader.is_none();
        let unheard_ms = if is_leaderless { LEADERLESS_MS_MAX } else { UNHEARD_MS_MAX };
        let is_unheard = member.heard.plus_ms(unheard_ms) <= turn.now.mono;
        if member.phase == Phase::Leaving
            && (is_unheard || member.leave_by.is_some_and(|leave_by| leave_by <= turn.now.mono))
        {
            self.note(
                "the controller found no other leaders in time; stopping all the same".into(),
            );
            return self.leave(turn);
        }
        self.notify_controller(turn);
        self.next_heartbeat(turn, self.heartbeat_ms());
    }

    fn heartbeat_ms(&self) -> u64 {
        let configured = || {
            let number = View::of(&self.setup.statics).number("broker.heartbeat.interval.ms");
            u64::try_from(number).unwrap_or(0)
        };
        let membership = self.setup.membership.as_ref();
        membership.map_or_else(configured, |membership| membership.heartbeat_ms)
    }

    /// The controller has answered about this broker.
    pub(super) fn on_controller_response(&mut self, turn: &mut Turn, sent: Sent, frame: &Bytes) {
        let error = if sent.key == ApiKey::BrokerRegistration {
            let response = read_response::<BrokerRegistrationRequest>(frame, sent.version);
            response.map(|(_, response)| {
                if response.error_code == 0 {
                    self.on_registered(turn, response.broker_epoch);
                }
                response.error_code
            })
        } else if sent.key == ApiKey::ControllerRegistration {
            let response = read_response::<ControllerRegistrationRequest>(frame, sent.version);
            response.map(|(_, response)| {
                if let Some(member) = self.member.as_mut().filter(|_| response.error_code == 0) {
                    member.is_controller_registered = true;
                    self.notify_controller(turn);
                }
                response.error_code
            })
        } else if sent.key == ApiKey::AssignReplicasToDirs {
            let response = read_response::<AssignReplicasToDirsRequest>(frame, sent.version);
            response.map(|(_, response)| {
                self.on_directories_assigned(response.error_code);
                response.error_code
            })
        } else {
            let response = read_response::<BrokerHeartbeatRequest>(frame, sent.version);
            response.map(|(_, response)| {
                if response.error_code == 0 {
                    self.on_heartbeat(turn, response.is_fenced, response.should_shut_down);
                }
                response.error_code
            })
        };
        match error.map(ErrorCode::from_code) {
            Ok(Some(ErrorCode::None)) => {}
            Ok(Some(error)) => self.on_controller_refusal(turn, sent.key, error),
            Ok(None) | Err(_) => self.lose_channel(turn, Channel::Controller),
        }
    }

    fn on_controller_refusal(&mut self, turn: &mut Turn, key: ApiKey, error: ErrorCode) {
        let Some(member) = &mut self.member else { return };
        let is_first = member.refused_for.replace(error) != Some(error);
        let retry_ms = self.heartbeat_ms();
        #[expect(clippy::wildcard_enum_match_arm, reason = "the others end the process alike")]
        match error {
            ErrorCode::NotController => {
                self.forget_controller();
                self.lose_channel(turn, Channel::Controller);
            }
            // Our last life's session has not ended yet.
            ErrorCode::DuplicateBrokerRegistration => {
                if is_first {
                    self.note(format!(
                        "another broker {} is registered, perhaps this one before it was killed; \
                         waiting for its session to end",
                        self.setup.node_id
                    ));
                }
                self.next_heartbeat(turn, retry_ms);
            }
            ErrorCode::StaleBrokerEpoch => {
                if let Some(member) = &mut self.member
                    && member.phase != Phase::Leaving
                {
                    member.phase = Phase::Registering;
                }
                self.next_heartbeat(turn, retry_ms);
            }
            _ if key == ApiKey::BrokerRegistration => {
                let member =
                    self.member.as_ref().filter(|_| error == ErrorCode::UnsupportedVersion);
                let reason = member.and_then(|it| feature_in_the_way(it.observer.image()));
                self.fail_start(reason.unwrap_or_else(|| {
                    format!(
                        "the controller refuses this broker: {}; its log says why",
                        error.name()
                    )
                }));
            }
            _ => self.next_heartbeat(turn, retry_ms),
        }
    }

    fn on_registered(&mut self, turn: &mut Turn, epoch: i64) {
        let Some(member) = &mut self.member else { return };
        member.epoch = epoch;
        let is_serving = self.is_serving();
        if let Some(member) = &mut self.member {
            member.phase = if is_serving { Phase::Serving } else { Phase::Fenced };
        }
        self.next_heartbeat(turn, SOON_MS);
    }

    fn on_heartbeat(&mut self, turn: &mut Turn, is_fenced: bool, should_shut_down: bool) {
        let regular_ms = self.heartbeat_ms();
        let Some(member) = &mut self.member else { return };
        (member.refused_for, member.heard) = (None, turn.now.mono);
        member.steps_aside &= !is_fenced;
        match member.phase {
            Phase::Leaving if should_shut_down => self.leave(turn),
            Phase::Fenced if !is_fenced => {
                member.phase = Phase::Serving;
                self.send_all(|| Message::Lifecycle(LifecycleMessage::Serve));
                self.next_heartbeat(turn, regular_ms);
            }
            Phase::Fenced | Phase::Leaving => self.next_heartbeat(turn, SOON_MS * 10),
            Phase::Serving if is_fenced || member.steps_aside => {
                self.next_heartbeat(turn, SOON_MS * 10);
            }
            Phase::Serving
            | Phase::Registering
            | Phase::Learning
            | Phase::Controlling
            | Phase::Left => {
                let is_waiting = !member.own.assigned.is_empty() || self.reports.is_unsent();
                let wait_ms = if is_waiting { SOON_MS } else { regular_ms };
                self.next_heartbeat(turn, wait_ms);
            }
        }
    }

    fn on_directories_assigned(&mut self, error: i16) {
        let Some(member) = &mut self.member else { return };
        let assigned = std::mem::take(&mut member.is_assigning);
        if error != 0 {
            member.own.assigned.extend(assigned);
        }
    }

    /// A partition was made in a log dir that the metadata does not name yet.
    pub(in crate::shard) fn on_directory_chosen(
        &mut self,
        turn: &Turn,
        chosen: (PartitionId, Uuid),
    ) {
        if let Some(member) = &mut self.member {
            member.own.assigned.push(chosen);
            if member.phase == Phase::Serving {
                self.next_heartbeat(turn, SOON_MS);
            }
        } else {
            self.assign_here(chosen.0, chosen.1);
        }
    }

    /// Asks the controller to lead elsewhere what is led here, before the process stops. False if nobody
    /// has to be asked, or was asked already: then it stops at once.
    pub(in crate::shard) fn request_shutdown(&mut self, turn: &mut Turn) -> bool {
        if !self.has_peers || !self.is_serving() {
            return false;
        }
        if self.controller.is_some() && self.member.is_none() {
            return self.request_local_shutdown(turn);
        }
        let Some(member) = &mut self.member else {
            return !std::mem::replace(&mut self.is_leaving, true);
        };
        let hands_over = View::of(&self.setup.statics).flag("controlled.shutdown.enable");
        if member.phase == Phase::Controlling || member.phase == Phase::Serving && !hands_over {
            self.leave(turn);
            return true;
        }
        if member.phase != Phase::Serving {
            return false;
        }
        member.phase = Phase::Leaving;
        member.leave_by = Some(turn.now.mono.plus_ms(LEAVE_MS_MAX));
        member.heard = turn.now.mono;
        self.next_heartbeat(turn, 0);
        true
    }

    pub(in crate::shard) fn leave(&mut self, turn: &mut Turn) {
        if let Some(member) = &mut self.member {
            member.phase = Phase::Left;
        }
        self.leave_quorum(turn);
        self.close_all_channels(turn);
        self.send_all(|| Message::Lifecycle(LifecycleMessage::Leave));
    }

    /// The newest image goes to all shards, unless they still work on the last one.
    pub(super) fn publish_metadata(&mut self) {
        let shards = self.setup.shards;
        let Some(member) = &mut self.member else { return };
        if !member.is_publishing() || !member.observer.is_ahead || member.shards_left > 0 {
            return;
        }
        let registered = member.observer.image().broker(BrokerId(self.setup.node_id));
        if member.epoch >= 0
            && registered.is_some_and(|it| {
                it.epoch > member.epoch && it.incarnation_id != member.incarnation
            })
        {
            // What the metadata says of this id from here on is meant for that one, and its logs.
            self.send_all(|| Message::Lifecycle(LifecycleMessage::Exit));
            return self.fail_start("another process has taken this broker's node.id".to_owned());
        }
        member.applying = member.observer.offset();
        member.shards_left = shards;
        let (image, delta) = member.observer.take_image();
        let delta = Arc::new(delta);
        self.send_all(|| {
            Message::Lifecycle(LifecycleMessage::Image(Arc::clone(&image), Arc::clone(&delta)))
        });
    }

    /// A shard works by the image that was given out.
    pub(in crate::shard) fn on_metadata_applied(&mut self, turn: &mut Turn) {
        let Some(member) = &mut self.member else { return };
        member.shards_left -= 1;
        if member.shards_left > 0 {
            return;
        }
        member.applied = member.applying;
        let is_awaited = member.phase == Phase::Fenced;
        self.publish_metadata();
        if is_awaited {
            self.notify_controller(turn);
        }
        self.settle_controller_requests(turn);
        self.settle_quorum(turn);
    }
}

/// What the cluster has switched on and this broker cannot do, with the way out.
fn feature_in_the_way(image: &Image) -> Option<String> {
    let is_on = |name: &&str| feature_level(image, name) > 0;
    let on: Vec<&str> = NOT_SERVED.into_iter().filter(is_on).collect();
    if on.is_empty() {
        return None;
    }
    let options: Vec<String> = on.iter().map(|name| format!("--feature {name}=0")).collect();
    Some(format!(
        "the cluster has {} switched on, which this broker cannot do, and each of its brokers must; \
         switch it off where nobody uses it and start again: kafka-features.sh --bootstrap-server \
         HOST:PORT downgrade {} (with no broker up: --bootstrap-controller)",
        on.join(" and "),
        options.join(" ")
    ))
}
