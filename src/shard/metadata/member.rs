//! This broker as a member of a cluster that a quorum controls: its state on shard 0, and the
//! routing of the channels to the controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::Mono;
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::ApiVersion;
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;

use crate::setup::Setup;
use crate::shard::context::{Context, PartitionId};
use crate::shard::metadata::controller::Registration;
use crate::shard::metadata::identity::own_route;
use crate::shard::metadata::observer::Observer;
use crate::shard::metadata::registration::Phase;
use crate::shard::metadata::{Metadata, MetadataMessage, forward, proposals};
use crate::shard::network::{Channel, Network, Route, Sent, can_dial};

/// This broker's cluster membership, which shard 0 keeps.
#[derive(Debug)]
pub(crate) struct Member {
    pub(super) observer: Observer,
    pub(super) phase: Phase,
    /// Whether startup has received its first image.
    pub(super) has_begun: bool,
    /// Whether this process has registered as a controller with the active one.
    pub(super) is_controller_registered: bool,
    /// Whether the broker asks to be fenced. The flag is cleared once it is fenced.
    pub(super) steps_aside: bool,
    /// The incarnation id, which is random for each process.
    pub(super) incarnation: Uuid,
    /// The id of the metadata directory.
    pub(super) directory: Uuid,
    pub(super) own: Registration,
    /// The directory assignments of the AssignReplicasToDirs request in flight.
    pub(super) is_assigning: Vec<(PartitionId, Uuid)>,
    /// The log directories that have failed since startup.
    pub(super) lost_dirs: Vec<Uuid>,
    /// The broker epoch, or -1 before the first registration.
    pub(super) epoch: i64,
    pub(super) heartbeat: Option<Mono>,
    /// The deadline of the controlled shutdown.
    pub(super) leave_by: Option<Mono>,
    /// When the last heartbeat response arrived.
    pub(super) heard: Mono,
    /// The number of shards that have not yet applied the image at offset `applying`.
    pub(super) shards_left: u16,
    pub(super) applying: i64,
    /// The offset up to which all shards have applied the metadata.
    pub(super) applied: i64,
    pub(super) refused_for: Option<ErrorCode>,
    pub(super) requests: BTreeMap<u64, forward::ForwardedRequest>,
    pub(super) requests_begun: u64,
    pub(super) proposals: proposals::Proposals,
}

impl Member {
    pub(crate) fn new() -> Self {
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

    /// Creates the state of a running broker that used the local controller until now. `directory`
    /// is the id of the metadata directory.
    pub(super) fn serving(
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

    /// Whether new images are sent to the shards.
    pub(super) fn is_publishing(&self) -> bool {
        self.phase != Phase::Learning && self.phase != Phase::Left
    }
}

impl Metadata {
    /// The committed metadata known to shard 0. The shards may not have applied it yet.
    pub(crate) fn committed_image(&self) -> Option<&Image> {
        let observed = self.member.as_ref().map(|member| member.observer.image());
        observed.or_else(|| self.controller.as_ref().map(|controller| &*controller.image))
    }

    /// Starts fetching the cluster's metadata. Startup continues once it has caught up. `directory`
    /// is the id of the metadata directory, if it has one.
    pub(crate) fn learn_cluster(
        &mut self,
        cx: &Context,
        network: &mut Network,
        directory: Option<Uuid>,
    ) {
        if let Some(member) = &mut self.member {
            member.directory = directory.unwrap_or(Uuid::ZERO);
            network.open_channel(cx, Channel::Metadata);
        }
    }

    /// Returns the address to dial for a channel, if it is known.
    pub(super) fn route_of(&mut self, cx: &Context, channel: Channel) -> Option<Route> {
        let (node, (host, port)) = match channel {
            Channel::Probe(number) => return self.probes.target(number),
            Channel::Metadata => (None, self.metadata_address(cx)?),
            Channel::Server(_) => (None, self.quorum_address(channel)?),
            Channel::Voter(id) => (Some(id), self.quorum_address(channel)?),
            Channel::Controller | Channel::Forwarding | Channel::Isr => {
                let (id, host, port) = self.member.as_ref()?.observer.leader.as_ref()?;
                (Some(*id), (host.clone(), *port))
            }
            Channel::Leader(_) | Channel::Transactions(_) | Channel::Repair(_) => return None,
        };
        // The recorded address of this node may be one that it no longer has.
        let is_own = node == Some(BrokerId(cx.setup.node_id));
        let reported = own_route(cx).filter(|_| is_own);
        let reported = reported.or_else(|| self.probes.route_to(node?, (&host, port)));
        let listener = cx.setup.quorum_listener().to_owned();
        Some(reported.filter(|it| can_dial(cx, &it.listener)).unwrap_or(Route {
            listener,
            host,
            port,
        }))
    }

    pub(super) fn on_channel_ready(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        channel: Channel,
    ) {
        match channel {
            Channel::Metadata => self.begin_metadata(cx, network),
            Channel::Probe(number) => self.send_probe(cx, network, number),
            Channel::Voter(_) | Channel::Server(_) => self.send_requested(cx, network, channel),
            Channel::Controller => self.notify_controller(cx, network),
            Channel::Forwarding => {
                let apis: Arc<[ApiVersion]> = network.peers().versions(channel).into();
                cx.send_all(|| MetadataMessage::Controls(Arc::clone(&apis)));
                self.forward_all(cx, network);
            }
            Channel::Isr => self.propose_all(cx, network),
            Channel::Leader(_) | Channel::Transactions(_) | Channel::Repair(_) => {}
        }
    }

    pub(super) fn on_channel_response(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        channel: Channel,
        sent: Sent,
        frame: Bytes,
    ) {
        match channel {
            Channel::Metadata => self.on_metadata_response(cx, network, sent, &frame),
            Channel::Probe(number) => self.on_probe_reply(cx, network, number, sent, &frame),
            Channel::Voter(_) | Channel::Server(_) => {
                self.on_node_response(cx, network, channel, (sent, &frame));
            }
            Channel::Controller => self.on_controller_response(cx, network, sent, &frame),
            Channel::Forwarding => self.on_forwarded(cx, network, sent, &frame),
            Channel::Isr => self.on_proposals_response(cx, network, sent, &frame),
            Channel::Leader(_) | Channel::Transactions(_) | Channel::Repair(_) => {}
        }
    }

    /// Handles the loss of a channel and of the requests in flight on it.
    pub(super) fn on_channel_lost(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        channel: Channel,
    ) {
        match channel {
            Channel::Metadata => {
                if let Some(member) = &mut self.member {
                    member.observer.on_lost();
                }
            }
            Channel::Voter(_) | Channel::Server(_) => self.on_node_lost(cx, network, channel),
            Channel::Controller => {
                if let Some(member) = &mut self.member {
                    let assigned = std::mem::take(&mut member.is_assigning);
                    member.own.assigned.extend(assigned);
                }
            }
            Channel::Forwarding => {}
            Channel::Probe(number) => self.set_probe_outcome(cx, network, number, None),
            Channel::Isr => self.propose_again(),
            Channel::Leader(_) | Channel::Transactions(_) | Channel::Repair(_) => {}
        }
    }
}
