//! Serves the metadata log to the other nodes of the cluster, which fetch it as observers.
//!
//! Observers read committed records as file ranges, like any other log. One that is below the log
//! start offset is directed to a snapshot, which is built on demand and kept while it is being
//! read. A node that is not the active controller returns the one that is. Source: KIP-595,
//! KIP-630.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_engine::{LeaderEpoch, Log, Offset, ReadOutcome, ReadRequest};
use millrace_io::Mono;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_quorum::{Listener, Node, ReplicaState};
use millrace_quorum::{Ack, Fault, Request, VOTERS_MAX};
use millrace_replication::BrokerId;
use millrace_wire::Uuid;

use crate::shard::context::{
    Context, Follow, Found, MetadataLogRequest, MetadataLogResponse, Piece, Standing,
};
use crate::shard::metadata::controller::{Controller, snapshot};
use crate::shard::metadata::quorum::{QuorumListener, refuse_node};
use crate::shard::metadata::{Metadata, MetadataMut, MetadataReply, Timer};

/// A snapshot that has not been read for this long is dropped.
const SNAPSHOT_MS_MAX: u64 = 60_000;
/// An observer that has not fetched for this long is no longer listed, as in Kafka.
const OBSERVER_MS_MAX: u64 = 300_000;
/// The most observers that are tracked. Any others are still served.
const OBSERVERS_MAX: usize = 4_096;
/// How long a node's request to become a voter stays valid.
const WANTED_MS: u64 = 3_000;

#[derive(Debug)]
struct Kept {
    id: (i64, i32),
    bytes: Bytes,
    used: Mono,
}

/// The controller's state for serving observers.
#[derive(Debug, Default)]
pub(super) struct Observers {
    /// The time of each observer's last fetch, and its progress.
    known: BTreeMap<(i32, Uuid), (Mono, ReplicaState)>,
    /// The parked fetches of observers that have caught up.
    waiting: Vec<(Ticket, Follow)>,
    /// The fetches that wait for a disk read.
    reading: Vec<(Ticket, Follow)>,
    snapshot: Option<Kept>,
    deadline: Option<Mono>,
    /// The high watermark when parked fetches were last woken.
    reported: i64,
    /// The nodes that asked to become voters, and when they last did.
    wanting: BTreeMap<BrokerId, Mono>,
}

impl Metadata {
    /// Whether this node is about to become a voter that the quorum needs before another may stop:
    /// it replaces the voter of its lost disk, or completes a pair.
    pub(super) fn is_vote_due(&self, cx: &Context) -> bool {
        self.quorum_log().filter(|log| log.quorum().wants_vote()).is_some_and(|log| {
            let voters = log.quorum().voters();
            voters.by_id(BrokerId(cx.setup.node_id)).is_some() || adds_voter(voters.all.len(), 1)
        })
    }
}

impl MetadataMut<'_> {
    /// Handles another node's request for the metadata log on shard 0.
    pub(super) fn on_metadata_request(&mut self, ticket: Ticket, query: MetadataLogRequest) {
        if let MetadataLogRequest::Quorum(request) = query {
            return self.on_vote_request(ticket, *request);
        }
        if self.state.has_quorum() {
            return match query.for_quorum(self.cx.now.mono) {
                Some(request) => self.on_node_request(ticket, request),
                None => self.describe_quorum_to(ticket),
            };
        }
        if self.state.controller.is_none() {
            return self.refer_to_controller(ticket);
        }
        match query {
            MetadataLogRequest::Log(follow) if self.needs_controller_quorum(&follow) => {
                if self.begin_quorum(QuorumListener::Controller) {
                    self.release_observers();
                }
                // The node retries.
                refuse_node(self.cx, ticket, Fault::BrokerNotAvailable);
            }
            MetadataLogRequest::Log(follow) => self.serve_observer(ticket, follow),
            MetadataLogRequest::Snapshot(piece) => {
                let response = self.snapshot_piece(piece);
                respond_to_observer(self.cx, ticket, response);
            }
            MetadataLogRequest::Observers => {
                let found = Found::Quorum(Box::new(self.state.observers.standing(self.cx)));
                respond_to_observer(self.cx, ticket, Ok(found));
            }
            MetadataLogRequest::Quorum(_) => {}
        }
        self.set_observers_deadline();
    }

    /// Whether a fetch shows that this node is the first controller of a cluster with Kafka's
    /// settings. A quorum at the controller listener would exclude nodes that have used `--join`.
    fn needs_controller_quorum(&self, follow: &Follow) -> bool {
        follow.is_at_controller
            && follow.node.0 >= 0
            && self.cx.setup.controller_quorum.membership.is_ok()
            && self.state.observers.known.keys().all(|(id, _)| *id < 0)
    }

    /// Handles a Raft request about the voter set or the leadership.
    fn on_vote_request(&mut self, ticket: Ticket, mut request: Request) {
        let is_controller = self.state.controller.is_some();
        if let Request::AddVoter { voter, ack } = &mut request
            && is_controller
            && self.cx.setup.controller_role().is_none()
        {
            let (id, is_wanted) = (voter.id, *ack == Ack::Committed);
            // A client cannot see the inter-broker address, so `millrace cluster` sends none.
            let registered = self.cx.image.broker(id).filter(|_| voter.endpoints.is_empty());
            let endpoint = registered.and_then(|it| it.endpoint(self.cx.setup.quorum_listener()));
            voter.endpoints.extend(endpoint.map(|it| (it.name.clone(), it.host.clone(), it.port)));
            if is_wanted && !self.state.has_quorum() && endpoint.is_none() {
                return refuse_node(self.cx, ticket, Fault::UnsupportedVersion);
            }
            let is_welcome = is_wanted || self.takes_voter(self.cx.now.mono, id);
            if !self.state.has_quorum()
                && is_welcome
                && self.begin_quorum(QuorumListener::InterBroker)
            {
                self.release_observers();
            } else if self.state.has_quorum() && is_welcome {
                return self.on_node_request(ticket, request);
            }
            // The joining node retries.
            return refuse_node(self.cx, ticket, Fault::RequestTimedOut);
        }
        if self.state.has_quorum() {
            return self.on_node_request(ticket, request);
        }
        // This node is the only voter, and only joining nodes change that. An explicit change gets
        // the error that Kafka returns for a static voter set.
        let is_change = matches!(request, Request::RemoveVoter(_) | Request::UpdateVoter { .. });
        let fault = match (is_controller, is_change) {
            (true, true) => Fault::UnsupportedVersion,
            (true, false) => Fault::InvalidRequest,
            (false, _) => Fault::NotLeaderOrFollower,
        };
        refuse_node(self.cx, ticket, fault);
    }

    /// Whether a joining node may become a voter now.
    fn takes_voter(&mut self, now: Mono, id: BrokerId) -> bool {
        let voters =
            self.state.quorum_log().map(|log| log.quorum().voters().clone()).unwrap_or_default();
        let wanting = &mut self.state.observers.wanting;
        wanting.insert(id, now);
        wanting.retain(|id, at| at.plus_ms(WANTED_MS) > now && voters.by_id(*id).is_none());
        adds_voter(voters.all.len(), wanting.len())
    }

    /// Fails all pending fetches, so that the observers retry and the quorum serves them.
    fn release_observers(&mut self) {
        let waiting = std::mem::take(&mut self.state.observers.waiting);
        let reading = std::mem::take(&mut self.state.observers.reading);
        for (ticket, _) in waiting.into_iter().chain(reading) {
            respond_to_observer(self.cx, ticket, Err(ErrorCode::BrokerNotAvailable));
        }
        self.set_observers_deadline();
    }

    fn refer_to_controller(&mut self, ticket: Ticket) {
        let (leader, address) = self.known_controller();
        let error = ErrorCode::NotLeaderOrFollower;
        let response = MetadataLogResponse { error, leader, address, found: Found::Nothing };
        self.cx.send(ticket.origin, MetadataReply::Log(ticket, response));
    }

    fn describe_quorum_to(&mut self, ticket: Ticket) {
        let (mono, wall) = (self.cx.now.mono, self.cx.now.wall.0);
        let described = self.state.quorum_log().map(|log| {
            let voters = log.quorum().voters().all.clone();
            log.quorum().describe(mono).map(|it| (it, voters))
        });
        let Some(Ok((described, nodes))) = described else {
            return self.refer_to_controller(ticket);
        };
        let since = |at: Option<Mono>| {
            let age_ms = at.map(|at| i64::try_from(mono.since(at) / 1_000_000).unwrap_or(0));
            age_ms.map_or(-1, |age_ms| wall - age_ms)
        };
        let observer = |it: millrace_quorum::ReplicaDescription| ReplicaState {
            replica_id: it.key.id.0,
            replica_directory_id: it.key.directory_id,
            log_end_offset: it.log_end_offset,
            last_fetch_timestamp: since(it.last_fetch),
            last_caught_up_timestamp: since(it.last_caught_up),
        };
        let listener = |(name, host, port)| Listener { name, host, port };
        let nodes = nodes.into_iter().map(|voter| Node {
            node_id: voter.id.0,
            listeners: voter.endpoints.into_iter().map(listener).collect(),
        });
        let standing = Standing {
            high_watermark: described.high_watermark,
            voters: described.voters.into_iter().map(observer).collect(),
            observers: described.observers.into_iter().map(observer).collect(),
            nodes: nodes.collect(),
        };
        let leader = (described.leader.0, described.epoch);
        let found = Found::Quorum(Box::new(standing));
        let response = MetadataLogResponse { leader, ..MetadataLogResponse::of(found) };
        self.cx.send(ticket.origin, MetadataReply::Log(ticket, response));
    }

    fn serve_observer(&mut self, ticket: Ticket, follow: Follow) {
        if let Err(error) = check_epoch(self.cx, follow.epoch) {
            return respond_to_observer(self.cx, ticket, Err(error));
        }
        let Some(log) = self.state.controller.as_mut().and_then(Controller::log_mut) else {
            return;
        };
        let (start, mark) = (log.log_start_offset().0, log.high_watermark().0);
        self.state.observers.note(self.cx, &follow, mark);
        if follow.offset < start {
            let found = self.snapshot_to_read().map(|id| Found::InSnapshot(id.0, id.1));
            return respond_to_observer(self.cx, ticket, found);
        }
        if let Some((epoch, end)) = parted(log, &follow) {
            return respond_to_observer(self.cx, ticket, Ok(Found::Diverging(epoch, end)));
        }
        if follow.offset >= mark {
            let is_news = follow.high_watermark < mark;
            if !is_news && self.cx.now.mono < follow.until && !self.cx.is_stopping() {
                return self.state.observers.waiting.push((ticket, follow));
            }
            let found = Found::Log { plan: None, high_watermark: mark, log_start: start };
            return respond_to_observer(self.cx, ticket, Ok(found));
        }
        let request = ReadRequest {
            offset: Offset(follow.offset),
            limit: Offset(mark),
            bytes_max: follow.bytes_max,
            at_least_one_batch: true,
            skips_aborted: false,
            ticket: ticket.pack(),
        };
        let outcome = log.read(self.cx.now, request, &mut self.cx.ops);
        if matches!(outcome, ReadOutcome::Pending) {
            return self.state.observers.reading.push((ticket, follow));
        }
        self.respond_to_metadata_read(ticket, outcome);
    }

    fn respond_to_metadata_read(&mut self, ticket: Ticket, outcome: ReadOutcome) {
        let Some(log) = self.state.controller.as_mut().and_then(Controller::log_mut) else {
            return;
        };
        let (log_start, high_watermark) = (log.log_start_offset().0, log.high_watermark().0);
        let plan = match outcome {
            ReadOutcome::Ready(plan) => Some(plan),
            ReadOutcome::Empty => None,
            ReadOutcome::Pending | ReadOutcome::OutOfRange | ReadOutcome::Failed(_) => {
                return respond_to_observer(self.cx, ticket, Err(ErrorCode::KafkaStorageError));
            }
        };
        respond_to_observer(self.cx, ticket, Ok(Found::Log { plan, high_watermark, log_start }));
    }

    /// Responds to the fetch whose disk read has completed.
    pub(super) fn on_metadata_found(&mut self, ticket: u64, outcome: ReadOutcome) {
        let ticket = Ticket::unpack(ticket);
        let reading = &mut self.state.observers.reading;
        if let Some(at) = reading.iter().position(|(waiting, _)| *waiting == ticket) {
            reading.swap_remove(at);
            self.respond_to_metadata_read(ticket, outcome);
        }
    }

    /// Wakes the parked fetches if the high watermark has advanced.
    pub(super) fn serve_observers(&mut self) {
        if self.state.observers.waiting.is_empty() {
            return;
        }
        let log = self.state.controller.as_mut().and_then(Controller::log_mut);
        let mark = log.map_or(0, |log| log.high_watermark().0);
        if std::mem::replace(&mut self.state.observers.reported, mark) != mark {
            self.retry_observer_requests(|_| true);
        }
    }

    fn retry_observer_requests(&mut self, is_meant: impl Fn(&Follow) -> bool) {
        let meant: Vec<_> =
            self.state.observers.waiting.extract_if(.., |it| is_meant(&it.1)).collect();
        for (ticket, follow) in meant {
            self.serve_observer(ticket, follow);
        }
        self.set_observers_deadline();
    }

    /// Responds to the fetches that have timed out, and drops an unused snapshot.
    pub(super) fn on_observers_due(&mut self) {
        self.state.observers.deadline = None;
        let now = self.cx.now.mono;
        self.state.observers.snapshot.take_if(|it| it.used.plus_ms(SNAPSHOT_MS_MAX) <= now);
        self.retry_observer_requests(|follow| follow.until <= now);
    }

    fn set_observers_deadline(&mut self) {
        let waiting = self.state.observers.waiting.iter().map(|(_, follow)| follow.until);
        let kept = self.state.observers.snapshot.iter().map(|it| it.used.plus_ms(SNAPSHOT_MS_MAX));
        let deadline = waiting.chain(kept).min();
        self.state.deadlines.reset(&mut self.state.observers.deadline, deadline, Timer::Observers);
    }

    /// Returns the id of the snapshot for a lagging observer, and builds one if necessary.
    fn snapshot_to_read(&mut self) -> Result<(i64, i32), ErrorCode> {
        let now = self.cx.now.mono;
        let Some(controller) = &mut self.state.controller else {
            return Err(ErrorCode::NotLeaderOrFollower);
        };
        let image = std::sync::Arc::clone(&controller.image);
        let Some(log) = controller.log_mut() else { return Err(ErrorCode::BrokerNotAvailable) };
        if let Some(kept) = &mut self.state.observers.snapshot
            && kept.id.0 >= log.log_start_offset().0
        {
            kept.used = now;
            return Ok(kept.id);
        }
        let epoch = log.epochs().latest().map_or(0, |latest| latest.epoch.0);
        let id = (image.offset() + 1, epoch);
        // No snapshot is possible during a metadata transaction. The observer retries.
        let bytes =
            snapshot::write(&image, self.cx.now.wall).ok_or(ErrorCode::BrokerNotAvailable)?;
        self.state.observers.snapshot = Some(Kept { id, bytes, used: now });
        Ok(id)
    }

    fn snapshot_piece(&mut self, piece: Piece) -> Result<Found, ErrorCode> {
        check_epoch(self.cx, piece.epoch)?;
        let kept = self.state.observers.snapshot.as_mut().filter(|kept| kept.id == piece.id);
        let kept = kept.ok_or(ErrorCode::SnapshotNotFound)?;
        kept.used = self.cx.now.mono;
        let from = usize::try_from(piece.position).ok().filter(|from| *from < kept.bytes.len());
        let from = from.ok_or(ErrorCode::PositionOutOfRange)?;
        let length = usize::try_from(piece.bytes_max).unwrap_or(usize::MAX);
        let to = from.saturating_add(length.max(1)).min(kept.bytes.len());
        let size = i64::try_from(kept.bytes.len()).unwrap_or(i64::MAX);
        Ok(Found::Piece(kept.bytes.slice(from..to), size))
    }
}

impl Observers {
    /// Records an observer's fetch offset.
    fn note(&mut self, cx: &Context, follow: &Follow, mark: i64) {
        if self.known.len() >= OBSERVERS_MAX {
            self.known.retain(|_, it| cx.now.mono < it.0.plus_ms(OBSERVER_MS_MAX));
        }
        if self.known.len() >= OBSERVERS_MAX && !self.known.contains_key(&follow.node) {
            return;
        }
        let now_ms = cx.now.wall.0;
        let before = self.known.get(&follow.node).map_or(-1, |it| it.1.last_caught_up_timestamp);
        let state = ReplicaState {
            replica_id: follow.node.0,
            replica_directory_id: follow.node.1,
            log_end_offset: follow.offset,
            last_fetch_timestamp: now_ms,
            last_caught_up_timestamp: if follow.offset >= mark { now_ms } else { before },
        };
        self.known.insert(follow.node, (cx.now.mono, state));
    }

    /// Describes a single node as a quorum. Its image holds only committed records.
    fn standing(&self, cx: &Context) -> Standing {
        let voter = ReplicaState {
            replica_id: cx.setup.node_id,
            // A static quorum does not identify its voters by directory id.
            replica_directory_id: Uuid::ZERO,
            log_end_offset: cx.image.offset() + 1,
            last_fetch_timestamp: cx.now.wall.0,
            last_caught_up_timestamp: cx.now.wall.0,
        };
        let listeners = cx.setup.controller_endpoints.iter().map(|endpoint| Listener {
            name: endpoint.name.clone(),
            host: endpoint.host.clone(),
            port: endpoint.port,
        });
        let recent = self.known.values().filter(|it| cx.now.mono < it.0.plus_ms(OBSERVER_MS_MAX));
        Standing {
            high_watermark: voter.log_end_offset,
            voters: vec![voter],
            observers: recent.map(|it| it.1.clone()).collect(),
            nodes: vec![Node { node_id: cx.setup.node_id, listeners: listeners.collect() }],
        }
    }
}

/// Returns the epoch and its end offset at which an observer's log diverges, if it does.
fn parted(log: &Log, follow: &Follow) -> Option<(i32, i64)> {
    if follow.offset == 0 || follow.last_epoch < 0 {
        return None;
    }
    // A log that starts after a snapshot has no epochs before its first record.
    let end = log.epoch_end(LeaderEpoch(follow.last_epoch))?;
    let is_parted = end.epoch.0 < follow.last_epoch || end.end_offset.0 < follow.offset;
    is_parted.then_some((end.epoch.0, end.end_offset.0))
}

fn respond_to_observer(cx: &mut Context, ticket: Ticket, found: Result<Found, ErrorCode>) {
    let leader = (cx.setup.node_id, cx.metadata_epoch.0);
    let (error, found) = match found {
        Ok(found) => (ErrorCode::None, found),
        Err(error) => (error, Found::Nothing),
    };
    let response = MetadataLogResponse { error, leader, address: None, found };
    cx.send(ticket.origin, MetadataReply::Log(ticket, response));
}

/// Checks a request's epoch against the controller's.
pub(crate) fn check_epoch(cx: &Context, epoch: i32) -> Result<(), ErrorCode> {
    match epoch.cmp(&cx.metadata_epoch.0) {
        Ordering::Less => Err(ErrorCode::FencedLeaderEpoch),
        Ordering::Equal => Ok(()),
        Ordering::Greater => Err(ErrorCode::UnknownLeaderEpoch),
    }
}

/// Whether a quorum adds one of `candidates` nodes. Voters are added in pairs, because an even number
/// tolerates no more failures than one voter fewer, and two tolerate none.
fn adds_voter(voters: usize, candidates: usize) -> bool {
    // A first node that is the sole controller is not in any voter set.
    let voters = voters.max(1);
    voters < VOTERS_MAX && (voters.is_multiple_of(2) || candidates > 1)
}
