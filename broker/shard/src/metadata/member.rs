//! This broker as a member of a cluster that a quorum controls: its state on shard 0, and the
//! routing of the channels to the controllers.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::Mono;
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::ApiVersion;
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;

use crate::context::PartitionId;
use crate::metadata::controller::Registration;
use crate::metadata::identity::own_route;
use crate::metadata::log_fetcher::LogFetcher;
use crate::metadata::registration::Phase;
use crate::metadata::relocation::PREVIOUS_ADDRESS;
use crate::metadata::{Metadata, MetadataMessage, MetadataMut, forward, proposals};
use crate::network::{Channel, PeerEvent, Route, can_dial};
use crate::setup::Setup;

/// The channels from a broker to the active controller.
pub(super) const CONTROLLER_CHANNELS: [Channel; 3] =
    [Channel::Controller, Channel::Forwarding, Channel::Isr];

/// This broker's cluster membership, which shard 0 keeps.
#[derive(Debug, Default)]
pub(crate) struct Member {
    pub(super) observer: LogFetcher,
    pub(super) phase: Phase,
    /// Whether startup has received its first image.
    pub(super) has_begun: bool,
    /// Whether this process has registered as a controller with the active one.
    pub(super) is_controller_registered: bool,
    /// Whether the broker asks to be fenced. The flag is cleared once it is fenced.
    pub(super) wants_fencing: bool,
    /// The incarnation id, which is random for each process.
    pub(super) incarnation: Uuid,
    /// The id of the metadata directory.
    pub(super) directory: Uuid,
    pub(super) own: Registration,
    /// The directory assignments of the AssignReplicasToDirs request in flight.
    pub(super) assigning: Vec<(PartitionId, Uuid)>,
    /// The log directories that have failed since startup.
    pub(super) lost_dirs: Vec<Uuid>,
    /// The broker epoch, or -1 before the first registration.
    pub(super) epoch: i64,
    /// When the next heartbeat is due.
    pub(super) heartbeat: Option<Mono>,
    /// The deadline of the controlled shutdown.
    pub(super) leave_by: Option<Mono>,
    /// When the last heartbeat response arrived.
    pub(super) responded_at: Mono,
    /// The number of shards that have not yet applied the image at offset `applying`.
    pub(super) shards_left: u16,
    pub(super) applying: i64,
    /// The offset up to which all shards have applied the metadata.
    pub(super) applied: i64,
    /// The controller's error since the last successful heartbeat.
    pub(super) last_error: Option<ErrorCode>,
    /// The requests to the active controller, by their number.
    pub(super) requests: BTreeMap<u64, forward::ForwardedRequest>,
    pub(super) requests_begun: u64,
    /// When the oldest of the requests times out.
    pub(super) requests_due: Option<Mono>,
    pub(super) proposals: proposals::Proposals,
}

impl Member {
    pub(crate) fn new() -> Self {
        Self { epoch: -1, applying: -1, applied: -1, ..Self::default() }
    }

    /// Creates the state of a running broker that used the local controller until now. `directory`
    /// is the id of the metadata directory.
    pub(super) fn serving(
        setup: &Setup,
        image: &Arc<Image>,
        directory: Uuid,
        log_dirs: Vec<Uuid>,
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
            observer: LogFetcher::of(image),
            phase: Phase::Serving,
            has_begun: true,
            incarnation: registered.map_or(Uuid::ZERO, |broker| broker.incarnation_id),
            directory,
            own,
            epoch: registered.map_or(-1, |broker| broker.epoch),
            applying: offset,
            applied: offset,
            ..Self::new()
        }
    }

    /// Whether new images are sent to the shards.
    pub(super) fn is_publishing(&self) -> bool {
        self.phase != Phase::CatchingUp && self.phase != Phase::Left
    }
}

impl Metadata {
    /// The committed metadata known to shard 0. The shards may not have applied it yet.
    pub(crate) fn committed_image(&self) -> Option<&Image> {
        let observed = self.member.as_ref().map(|member| member.observer.image());
        observed.or_else(|| self.controller.as_ref().map(|controller| &*controller.image))
    }
}

impl MetadataMut<'_> {
    /// Starts fetching the cluster's metadata. Startup continues once it has caught up. `directory`
    /// is the id of the metadata directory, if it has one.
    pub(crate) fn start_fetching_metadata(&mut self, directory: Option<Uuid>) {
        if let Some(member) = &mut self.state.member {
            member.directory = directory.unwrap_or(Uuid::ZERO);
            self.network.open_channel(self.cx, Channel::Metadata);
        }
    }

    /// Returns the node that a channel to a controller must reach, if it is known.
    fn node_of(&self, channel: Channel) -> Option<BrokerId> {
        if let Channel::Voter(id) = channel {
            return Some(id);
        }
        let (id, ..) = self.state.member.as_ref()?.observer.leader.as_ref()?;
        CONTROLLER_CHANNELS.contains(&channel).then_some(*id)
    }

    /// Returns the address of a voter in `controller.quorum.voters`, while that setting applies.
    fn static_address(&self, id: BrokerId) -> Option<(String, u16)> {
        let voters = self.state.quorum_log()?.quorum().voters();
        let (_, host, port) = voters.by_id(id)?.endpoints.first()?;
        (voters.kraft_version == 0).then(|| (host.clone(), *port))
    }

    /// Connects this node's broker to a new active controller, without a backoff.
    pub(super) fn redial_controller(&mut self) {
        for channel in CONTROLLER_CHANNELS {
            self.network.reset_channel(self.cx, channel);
            self.network.set_channel_deadline(channel, Some(self.cx.now.mono));
        }
    }

    /// Returns the address to dial for a channel, if it is known.
    pub(super) fn route_of(&mut self, channel: Channel) -> Option<Route> {
        let address = match channel {
            Channel::Probe(number) => return self.state.probes.target(number),
            Channel::Metadata => self.metadata_address()?,
            Channel::Server(_) | Channel::Voter(_) => self.quorum_address(channel)?,
            Channel::Controller | Channel::Forwarding | Channel::Isr => {
                let (_, host, port) = self.state.member.as_ref()?.observer.leader.as_ref()?;
                (host.clone(), *port)
            }
            Channel::Leader(_)
            | Channel::CatchUp(_)
            | Channel::SharedLeader(_)
            | Channel::Transactions(_)
            | Channel::Shares(_)
            | Channel::Repair(_)
            | Channel::Disks(_)
            | Channel::Witness(_)
            | Channel::Source(..) => return None,
        };

        // A leader may announce a name that only its own host resolves.
        let node = self.node_of(channel);
        let (host, port) = node.and_then(|id| self.static_address(id)).unwrap_or(address);

        // The recorded address of this node may be one that it no longer has.
        let is_own = node == Some(BrokerId(self.cx.setup.node_id));
        let own = if is_own { own_route(self.cx) } else { None };
        let reported =
            own.or_else(|| self.state.probes.route_to(&self.cx.setup, node?, &host, port));

        let listener = self.cx.setup.quorum_listener().to_owned();
        let recorded = Route { listener, host, port };
        Some(reported.filter(|route| can_dial(self.cx, &route.listener)).unwrap_or(recorded))
    }

    /// Handles an event of a channel to a controller or to a probed node.
    pub(crate) fn on_peer_event(&mut self, channel: Channel, event: PeerEvent) {
        use Channel::{Controller, Forwarding, Isr, Probe, Server, Voter};
        use PeerEvent::{Lost, NeedsRoute, Ready, Response};

        match (channel, event) {
            (Channel::Witness(broker), event) => {
                self.on_witness_event(broker, &event);
            }
            (PREVIOUS_ADDRESS, event) => self.on_previous_address_event(event),
            (_, NeedsRoute) => {
                let route = self.route_of(channel);
                let node = self.node_of(channel);
                self.network.dial(self.cx, channel, route, node);
            }
            (Channel::Metadata, Ready) => self.begin_metadata(),
            (Channel::Metadata, Response(sent, frame)) => self.on_metadata_response(sent, &frame),
            (Channel::Metadata, Lost) => {
                if let Some(member) = &mut self.state.member {
                    member.observer.on_lost();
                }
            }
            (Probe(number), Ready) => self.send_probe(number),
            (Probe(number), Response(sent, frame)) => self.on_probe_reply(number, sent, &frame),
            (Probe(number), Lost) => self.set_probe_outcome(number, None),
            (Voter(_) | Server(_), Ready) => self.send_requested(channel),
            (Voter(_) | Server(_), Response(sent, frame)) => {
                self.on_node_response(channel, sent, &frame);
            }
            (Voter(_) | Server(_), Lost) => self.on_node_lost(channel),
            (Controller, Ready) => self.notify_controller(),
            (Controller, Response(sent, frame)) => self.on_controller_response(sent, &frame),
            (Controller, Lost) => {
                let has_succeeded = false;
                self.on_directories_assigned(has_succeeded);
                // The controller fences a broker soon after its connection has closed.
                self.revoke_lease();
            }
            (Forwarding, Ready) => {
                let apis: Arc<[ApiVersion]> = self.network.peers().versions(channel).into();
                self.cx.send_all(|| MetadataMessage::Controls(Arc::clone(&apis)));
                self.forward_all();
            }
            (Forwarding, Response(sent, frame)) => self.on_forwarded(sent, &frame),
            (Isr, Ready) => self.propose_all(),
            (Isr, Response(sent, frame)) => self.on_proposals_response(sent, &frame),
            (Isr, Lost) => self.propose_again(),
            (Forwarding, Lost) => {}
            (
                Channel::Leader(_)
                | Channel::CatchUp(_)
                | Channel::SharedLeader(_)
                | Channel::Transactions(_)
                | Channel::Shares(_)
                | Channel::Repair(_)
                | Channel::Disks(_)
                | Channel::Source(..),
                _,
            ) => {}
        }
    }
}
