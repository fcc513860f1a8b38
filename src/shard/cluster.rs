//! A broker that is one of several: what it has to do with the others.
//!
//! Shard 0 knows the controllers: it reads the metadata log (`observer.rs`), leads this broker's life in the
//! cluster (`lifecycle.rs`) and passes on what clients want changed (`forward.rs`). Every shard follows the leaders
//! of its partitions (`following.rs`), or leads and is followed (`leading.rs`). All of them speak through
//! `channels.rs`. Replicas may be held to a rate (`throttles.rs`). Where nodes like this one vote who controls
//! them, `quorum.rs` has this one's part in it, and `controller_role.rs` what Kafka's way adds to that.
//!
//! A node that decides alone has none of this: no member, no channel, no replica state in a partition.

mod channels;
mod controller_role;
mod deletions;
mod following;
mod forward;
mod home;
mod identity;
mod leading;
mod lifecycle;
mod observer;
mod probes;
mod proposals;
mod quorum;
mod remote;
mod repair;
mod reports;
mod restart;
mod security;
mod session;
mod throttles;
mod truncation;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::Mono;
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::ApiVersion;
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;

use crate::controller::Registration;
use crate::setup::Setup;
use crate::shard::message_batch::{Message, PartitionId};
use crate::shard::{LifecycleMessage, Shard, Turn};

pub(crate) use channels::{Channel, Channels, greeting};
pub(in crate::shard) use following::Followers;
pub(crate) use forward::{FORWARDED, Forwarded};
pub(in crate::shard) use home::Location;
pub(crate) use home::Own;
pub(crate) use identity::Identity;
pub(crate) use leading::Acks;
pub(in crate::shard) use leading::Instead;
pub(crate) use leading::Replica;
pub(in crate::shard) use probes::Probes;
pub(crate) use proposals::Decided;
pub(in crate::shard) use quorum::{QuorumNode, has_quorum};
pub(in crate::shard) use remote::Remotes;
pub(in crate::shard) use reports::Reports;
pub use throttles::ReplicationUse;
pub(in crate::shard) use throttles::Throttles;

use channels::Sent;
use lifecycle::Phase;
use observer::Observer;
use probes::Route;

/// Who controls the cluster, as a shard knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    /// This node, as the only one that may.
    Own,
    /// This node, which was elected: even its own broker asks through a connection.
    Elected,
    /// Another node, or none.
    Elsewhere,
}

/// What shard 0 knows of the cluster that this broker is in.
#[derive(Debug)]
pub(crate) struct Member {
    observer: Observer,
    phase: Phase,
    /// The start has got its image.
    has_begun: bool,
    /// The active controller knows of this process as a controller.
    is_controller_registered: bool,
    /// It wants to be fenced, once.
    steps_aside: bool,
    /// Random for each process.
    incarnation: Uuid,
    /// The id of the folder that would have the metadata log.
    directory: Uuid,
    own: Registration,
    /// What the controller was told of where partitions lie, until it answers.
    is_assigning: Vec<(PartitionId, Uuid)>,
    /// Log dirs that were lost since the start.
    lost_dirs: Vec<Uuid>,
    /// The registration's epoch, -1 before the first.
    epoch: i64,
    heartbeat: Option<Mono>,
    /// When a stop no longer waits for the controller.
    leave_by: Option<Mono>,
    /// When the controller answered a heartbeat last.
    heard: Mono,
    /// Shards that do not work by the last image yet, and the offset it goes to.
    shards_left: u16,
    applying: i64,
    /// The offset up to which all shards know the metadata.
    applied: i64,
    refused_for: Option<ErrorCode>,
    requests: BTreeMap<u64, forward::ForwardedRequest>,
    requests_begun: u64,
    proposals: proposals::Proposals,
}

impl Member {
    pub(in crate::shard) fn new() -> Self {
        Self {
            observer: Observer::new(),
            phase: Phase::Learning,
            has_begun: false,
            is_controller_registered: false,
            steps_aside: false,
            incarnation: Uuid::ZERO,
            directory: Uuid::ZERO,
            own: Registration::default(),
            is_assigning: Vec::new(),
            lost_dirs: Vec::new(),
            epoch: -1,
            heartbeat: None,
            leave_by: None,
            heard: Mono(0),
            shards_left: 0,
            applying: -1,
            applied: -1,
            refused_for: None,
            requests: BTreeMap::new(),
            requests_begun: 0,
            proposals: proposals::Proposals::default(),
        }
    }

    /// A broker that serves, and was the controller's own until now.
    ///
    /// - `directories`: the id of the folder with the metadata log, and those of the log dirs.
    fn serving(
        setup: &Setup,
        image: &Arc<Image>,
        (directory, log_dirs): (Uuid, Vec<Uuid>),
    ) -> Self {
        let registered = image.broker(BrokerId(setup.node_id));
        let own = Registration {
            log_dirs,
            metadata: directory,
            assigned: Vec::new(),
            previous_epoch: -1,
        };
        let offset = image.offset();
        Self {
            observer: Observer::of(image),
            phase: Phase::Serving,
            has_begun: true,
            incarnation: registered.map_or(Uuid::ZERO, |it| it.incarnation_id),
            directory,
            own,
            epoch: registered.map_or(-1, |it| it.epoch),
            applying: offset,
            applied: offset,
            ..Self::new()
        }
    }

    /// Whether the shards are given images.
    fn is_publishing(&self) -> bool {
        self.phase != Phase::Learning && self.phase != Phase::Left
    }
}

impl Shard {
    /// Shard 0: the cluster as far as this node knows it to be committed; shards may not work by it yet.
    pub fn committed_image(&self) -> Option<&Image> {
        let observed = self.member.as_ref().map(|member| member.observer.image());
        observed.or_else(|| self.controller.as_ref().map(|controller| &*controller.image))
    }

    /// Begins to read the cluster's metadata; the start goes on once it is known.
    ///
    /// - `directory`: the id of the folder that would have the metadata log, if it has one.
    pub(in crate::shard) fn learn_cluster(&mut self, turn: &Turn, directory: Option<Uuid>) {
        if let Some(member) = &mut self.member {
            member.directory = directory.unwrap_or(Uuid::ZERO);
            self.open_channel(turn, Channel::Metadata);
        }
    }

    /// Where a channel leads, if that is known.
    fn route_of(&mut self, channel: Channel) -> Option<Route> {
        let (node, (host, port)) = match channel {
            Channel::Probe(number) => return self.probes.target(number),
            Channel::Metadata => (None, self.metadata_address()?),
            Channel::Server(_) => (None, self.quorum_address(channel)?),
            Channel::Voter(id) => (Some(id), self.quorum_address(channel)?),
            Channel::Controller | Channel::Forwarding | Channel::Isr => {
                let (id, host, port) = self.member.as_ref()?.observer.leader.as_ref()?;
                (Some(*id), (host.clone(), *port))
            }
            Channel::Leader(broker) | Channel::Transactions(broker) | Channel::Repair(broker) => {
                let endpoint = self.image.broker(broker)?.endpoint(&self.setup.inter_broker)?;
                let (listener, host) = (endpoint.name.clone(), endpoint.host.clone());
                return Some(Route { listener, host, port: endpoint.port });
            }
        };
        // The recorded address of this node may be one that it no longer has.
        let is_own = node == Some(BrokerId(self.setup.node_id));
        let reported = self.own_route().filter(|_| is_own);
        let reported = reported.or_else(|| self.probes.route_to(node?, (&host, port)));
        let listener = self.setup.quorum_listener().to_owned();
        Some(reported.filter(|it| self.can_dial(&it.listener)).unwrap_or(Route {
            listener,
            host,
            port,
        }))
    }

    fn on_channel_ready(&mut self, turn: &mut Turn, channel: Channel) {
        match channel {
            Channel::Metadata => self.begin_metadata(turn),
            Channel::Probe(number) => self.send_probe(turn, number),
            Channel::Voter(_) | Channel::Server(_) => self.send_requested(turn, channel),
            Channel::Controller => self.notify_controller(turn),
            Channel::Forwarding => {
                let apis: Arc<[ApiVersion]> = self.peers.versions(channel).into();
                self.send_all(|| Message::Lifecycle(LifecycleMessage::Controls(Arc::clone(&apis))));
                self.forward_all(turn);
            }
            Channel::Isr => self.propose_all(turn),
            Channel::Leader(broker) => self.follow(turn, broker),
            Channel::Transactions(broker) => self.request_from_broker(turn, broker),
            Channel::Repair(broker) => self.send_repair_fetch(turn, broker),
        }
    }

    fn on_channel_response(&mut self, turn: &mut Turn, channel: Channel, sent: Sent, frame: Bytes) {
        match channel {
            Channel::Metadata => self.on_metadata_response(turn, sent, &frame),
            Channel::Probe(number) => self.on_probe_reply(turn, number, sent, &frame),
            Channel::Voter(_) | Channel::Server(_) => {
                self.on_node_response(turn, channel, (sent, &frame));
            }
            Channel::Controller => self.on_controller_response(turn, sent, &frame),
            Channel::Forwarding => self.on_forwarded(turn, sent, &frame),
            Channel::Isr => self.on_proposals_response(turn, sent, &frame),
            Channel::Leader(broker) => self.on_leader_response(turn, broker, sent, &frame),
            Channel::Transactions(broker) => self.on_broker_response(broker, sent, &frame),
            Channel::Repair(broker) => self.on_repair_response(turn, broker, sent, &frame),
        }
    }

    /// A channel is lost, and with it what was asked through it.
    fn on_channel_lost(&mut self, turn: &mut Turn, channel: Channel, _sent: Vec<Sent>) {
        match channel {
            Channel::Metadata => {
                if let Some(member) = &mut self.member {
                    member.observer.on_lost();
                }
            }
            Channel::Voter(_) | Channel::Server(_) => self.on_node_lost(turn, channel),
            Channel::Controller => {
                if let Some(member) = &mut self.member {
                    let assigned = std::mem::take(&mut member.is_assigning);
                    member.own.assigned.extend(assigned);
                }
            }
            Channel::Forwarding => {}
            Channel::Probe(number) => self.set_probe_outcome(turn, number, None),
            Channel::Isr => self.propose_again(),
            Channel::Leader(broker) => self.on_leader_lost(turn, broker),
            Channel::Transactions(broker) => self.on_broker_lost(turn, broker),
            Channel::Repair(broker) => self.on_repair_fetched(turn, broker, Bytes::new()),
        }
    }
}
