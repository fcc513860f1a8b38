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
use millrace_quorum::{Ack, Fault, Request, VOTERS_MAX, VoterKey};
use millrace_replication::BrokerId;
use millrace_wire::Uuid;

use crate::context::{
    Context, MetadataFetch, MetadataLogPayload, MetadataLogRequest, MetadataLogResponse,
    QuorumStatus, SnapshotFetch,
};
use crate::metadata::controller::snapshot;
use crate::metadata::quorum::{QuorumListener, refuse_node};
use crate::metadata::{Metadata, MetadataMut, MetadataReply, Timer};

/// A snapshot that has not been read for this long is dropped.
const SNAPSHOT_MS_MAX: u64 = 60_000;
/// An observer that has not fetched for this long is no longer listed, as in Kafka.
const OBSERVER_MS_MAX: u64 = 300_000;
/// The most observers that are tracked. Any others are still served.
const OBSERVERS_MAX: usize = 4_096;
/// How long a node's request to become a voter stays valid.
const CANDIDACY_MS: u64 = 3_000;

/// A snapshot that observers are reading.
#[derive(Debug)]
struct CachedSnapshot {
    /// The end offset and the epoch.
    id: (i64, i32),
    bytes: Bytes,
    used_at: Mono,
}

/// An observer's last fetch.
#[derive(Debug)]
struct Progress {
    fetched_at: Mono,
    state: ReplicaState,
}

impl Progress {
    fn is_recent(&self, now: Mono) -> bool {
        now < self.fetched_at.plus_ms(OBSERVER_MS_MAX)
    }
}

/// The controller's state for serving observers.
#[derive(Debug, Default)]
pub(super) struct LogServer {
    /// The progress of each observer, by node id and metadata directory id.
    progress: BTreeMap<VoterKey, Progress>,
    /// The parked fetches of observers that have caught up.
    waiting: Vec<(Ticket, MetadataFetch)>,
    /// The fetches that wait for a disk read.
    reading: Vec<(Ticket, MetadataFetch)>,
    snapshot: Option<CachedSnapshot>,
    deadline: Option<Mono>,
    /// The high watermark when parked fetches were last woken.
    reported: i64,
    /// The nodes that asked to become voters, and when they last did.
    candidates: BTreeMap<BrokerId, Mono>,
}

impl Metadata {
    /// Whether this node is about to become a voter that the quorum needs before another may stop:
    /// it replaces the voter of its lost disk, or completes a pair.
    pub(super) fn is_vote_due(&self, cx: &Context) -> bool {
        self.quorum_log().filter(|log| log.quorum().wants_vote()).is_some_and(|log| {
            let voters = log.quorum().voters();
            let candidates = 1;
            voters.by_id(BrokerId(cx.setup.node_id)).is_some()
                || adds_voter(voters.all.len(), candidates)
        })
    }
}

impl MetadataMut<'_> {
    /// Handles another node's request for the metadata log on shard 0.
    pub(super) fn on_metadata_request(&mut self, ticket: Ticket, request: MetadataLogRequest) {
        if let MetadataLogRequest::Quorum(request) = request {
            return self.on_vote_request(ticket, *request);
        }
        if self.state.has_quorum() {
            return match request.for_quorum(self.cx.now.mono) {
                Some(request) => self.on_node_request(ticket, request),
                None => self.describe_quorum_to(ticket),
            };
        }
        if self.state.controller.is_none() {
            return self.refer_to_controller(ticket);
        }

        match request {
            MetadataLogRequest::Log(fetch) if self.needs_controller_quorum(&fetch) => {
                if self.begin_quorum(QuorumListener::Controller) {
                    self.release_observers();
                }
                // The node retries.
                refuse_node(self.cx, ticket, Fault::BrokerNotAvailable);
            }
            MetadataLogRequest::Log(fetch) => self.serve_observer(ticket, fetch),
            MetadataLogRequest::Snapshot(fetch) => {
                let response = self.snapshot_chunk(fetch);
                respond_to_observer(self.cx, ticket, response);
            }
            MetadataLogRequest::Observers => {
                let payload = MetadataLogPayload::Quorum(Box::new(
                    self.state.log_server.quorum_status(self.cx),
                ));
                respond_to_observer(self.cx, ticket, Ok(payload));
            }
            MetadataLogRequest::Quorum(_) => {}
        }

        self.set_observers_deadline();
    }

    /// Whether a fetch shows that this node is the first controller of a cluster with Kafka's
    /// settings. A quorum at the controller listener would exclude nodes that have used `--join`.
    fn needs_controller_quorum(&self, fetch: &MetadataFetch) -> bool {
        // No node may have fetched before. Fetches with a negative id do not come from nodes.
        fetch.is_on_controller_listener
            && fetch.node.id.0 >= 0
            && self.cx.setup.controller_quorum.membership.is_ok()
            && self.state.log_server.progress.keys().all(|node| node.id.0 < 0)
    }

    /// Handles a Raft request about the voter set or the leadership.
    fn on_vote_request(&mut self, ticket: Ticket, mut request: Request) {
        self.record_manual_vote(&request);

        let is_controller = self.state.controller.is_some();
        // In a cluster formed with `--join`, the first accepted voter starts the quorum.
        if let Request::AddVoter { voter, ack } = &mut request
            && is_controller
            && self.cx.setup.controller_role().is_none()
        {
            let id = voter.id;
            // An operator's request waits for the commit, and that of a joining node does not.
            let is_explicit = *ack == Ack::Committed;

            // A client cannot see the inter-broker address, so `millrace cluster` sends none.
            let registered =
                if voter.endpoints.is_empty() { self.cx.image.broker(id) } else { None };
            let endpoint =
                registered.and_then(|broker| broker.endpoint(self.cx.setup.quorum_listener()));
            voter.endpoints.extend(
                endpoint
                    .map(|endpoint| (endpoint.name.clone(), endpoint.host.clone(), endpoint.port)),
            );
            if is_explicit && !self.state.has_quorum() && endpoint.is_none() {
                return refuse_node(self.cx, ticket, Fault::UnsupportedVersion);
            }

            let is_accepted = is_explicit || self.accepts_voter(self.cx.now.mono, id);
            if !self.state.has_quorum()
                && is_accepted
                && self.begin_quorum(QuorumListener::InterBroker)
            {
                self.release_observers();
            } else if self.state.has_quorum() && is_accepted {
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

    /// Records a joining node as a candidate, and returns whether it may become a voter now.
    fn accepts_voter(&mut self, now: Mono, id: BrokerId) -> bool {
        let voters = self.state.quorum_log().map_or_default(|log| log.quorum().voters().clone());

        let candidates = &mut self.state.log_server.candidates;
        candidates.insert(id, now);
        candidates.retain(|id, at| at.plus_ms(CANDIDACY_MS) > now && voters.by_id(*id).is_none());
        adds_voter(voters.all.len(), candidates.len()) && self.racks_allow_vote(id)
    }

    /// Fails all pending fetches, so that the observers retry and the quorum serves them.
    fn release_observers(&mut self) {
        let waiting = std::mem::take(&mut self.state.log_server.waiting);
        let reading = std::mem::take(&mut self.state.log_server.reading);
        for (ticket, _) in waiting.into_iter().chain(reading) {
            respond_to_observer(self.cx, ticket, Err(ErrorCode::BrokerNotAvailable));
        }
        self.set_observers_deadline();
    }

    fn refer_to_controller(&mut self, ticket: Ticket) {
        let ((leader_id, leader_epoch), address) = self.known_controller();
        let error = ErrorCode::NotLeaderOrFollower;
        let response = MetadataLogResponse {
            error,
            leader_id,
            leader_epoch,
            address,
            payload: MetadataLogPayload::Nothing,
        };
        self.cx.send(ticket.origin, MetadataReply::Log(ticket, response));
    }

    /// Responds with the quorum's status, or names the controller if this node cannot describe it.
    fn describe_quorum_to(&mut self, ticket: Ticket) {
        let mono = self.cx.now.mono;
        let wall = self.cx.now.wall.0;
        let Some(log) = self.state.quorum_log() else { return self.refer_to_controller(ticket) };
        let Ok(described) = log.quorum().describe(mono) else {
            return self.refer_to_controller(ticket);
        };

        let timestamp = |at: Option<Mono>| {
            let age_ms = at.map(|at| i64::try_from(mono.since(at) / 1_000_000).unwrap_or(0));
            age_ms.map_or(-1, |age_ms| wall - age_ms)
        };
        let replica_state = |replica: millrace_quorum::ReplicaDescription| ReplicaState {
            replica_id: replica.key.id.0,
            replica_directory_id: replica.key.directory_id,
            log_end_offset: replica.log_end_offset,
            last_fetch_timestamp: timestamp(replica.last_fetch),
            last_caught_up_timestamp: timestamp(replica.last_caught_up),
        };
        let listener = |(name, host, port)| Listener { name, host, port };
        let nodes = log.quorum().voters().all.iter().cloned().map(|voter| Node {
            node_id: voter.id.0,
            listeners: voter.endpoints.into_iter().map(listener).collect(),
        });

        let status = QuorumStatus {
            high_watermark: described.high_watermark,
            voters: described.voters.into_iter().map(replica_state).collect(),
            observers: described.observers.into_iter().map(replica_state).collect(),
            nodes: nodes.collect(),
        };
        let leader_id = described.leader.0;
        let leader_epoch = described.epoch;
        let payload = MetadataLogPayload::Quorum(Box::new(status));
        let response =
            MetadataLogResponse { leader_id, leader_epoch, ..MetadataLogResponse::of(payload) };
        self.cx.send(ticket.origin, MetadataReply::Log(ticket, response));
    }

    /// Serves a fetch from a standalone controller's log, or parks it if there is nothing new.
    fn serve_observer(&mut self, ticket: Ticket, fetch: MetadataFetch) {
        if let Err(error) = check_epoch(self.cx, fetch.epoch) {
            return respond_to_observer(self.cx, ticket, Err(error));
        }

        let Some(controller) = &mut self.state.controller else { return };
        let Some(log) = controller.log() else { return };
        let log_start = log.log_start_offset().0;
        let high_watermark = log.high_watermark().0;
        self.state.log_server.record_fetch(self.cx, &fetch, high_watermark);

        if fetch.offset < log_start {
            let payload = self
                .snapshot_to_read()
                .map(|(end, epoch)| MetadataLogPayload::InSnapshot(end, epoch));
            return respond_to_observer(self.cx, ticket, payload);
        }
        if let Some((epoch, end)) = divergence(log, &fetch) {
            return respond_to_observer(
                self.cx,
                ticket,
                Ok(MetadataLogPayload::Diverging(epoch, end)),
            );
        }

        if fetch.offset >= high_watermark {
            let has_advanced = fetch.high_watermark < high_watermark;
            if !has_advanced && self.cx.now.mono < fetch.until && !self.cx.is_stopping() {
                return self.state.log_server.waiting.push((ticket, fetch));
            }
            let payload = MetadataLogPayload::Log { plan: None, high_watermark, log_start };
            return respond_to_observer(self.cx, ticket, Ok(payload));
        }

        let request = ReadRequest {
            offset: Offset(fetch.offset),
            limit: Offset(high_watermark),
            bytes_max: fetch.bytes_max,
            at_least_one_batch: true,
            skips_aborted: false,
            ticket: ticket.pack(),
        };
        match controller.read_log(self.cx.now, &mut self.cx.ops, request) {
            Some(ReadOutcome::Pending) => self.state.log_server.reading.push((ticket, fetch)),
            Some(outcome) => self.respond_to_metadata_read(ticket, outcome),
            None => debug_assert!(false, "the controller owns the log"),
        }
    }

    fn respond_to_metadata_read(&mut self, ticket: Ticket, outcome: ReadOutcome) {
        let Some(log) = self.state.standalone_log() else { return };
        let log_start = log.log_start_offset().0;
        let high_watermark = log.high_watermark().0;

        let plan = match outcome {
            ReadOutcome::Ready(plan) => Some(plan),
            ReadOutcome::Empty => None,
            ReadOutcome::Pending | ReadOutcome::OutOfRange | ReadOutcome::Failed(_) => {
                return respond_to_observer(self.cx, ticket, Err(ErrorCode::KafkaStorageError));
            }
        };
        respond_to_observer(
            self.cx,
            ticket,
            Ok(MetadataLogPayload::Log { plan, high_watermark, log_start }),
        );
    }

    /// Responds to the fetch whose disk read has completed.
    pub(super) fn on_observer_read_ready(&mut self, ticket: u64, outcome: ReadOutcome) {
        let ticket = Ticket::unpack(ticket);
        let reading = &mut self.state.log_server.reading;
        if let Some(index) = reading.iter().position(|(waiting, _)| *waiting == ticket) {
            reading.swap_remove(index);
            self.respond_to_metadata_read(ticket, outcome);
        }
    }

    /// Wakes the parked fetches if the high watermark has advanced.
    pub(super) fn serve_observers(&mut self) {
        if self.state.log_server.waiting.is_empty() {
            return;
        }

        let high_watermark = self.state.standalone_log().map_or(0, |log| log.high_watermark().0);
        if self.state.log_server.reported != high_watermark {
            self.state.log_server.reported = high_watermark;
            self.retry_observer_requests(|_| true);
        }
    }

    fn retry_observer_requests(&mut self, is_due: impl Fn(&MetadataFetch) -> bool) {
        let due: Vec<_> =
            self.state.log_server.waiting.extract_if(.., |(_, fetch)| is_due(fetch)).collect();
        for (ticket, fetch) in due {
            self.serve_observer(ticket, fetch);
        }
        self.set_observers_deadline();
    }

    /// Responds to the fetches that have timed out, and drops an unused snapshot.
    pub(super) fn on_observers_due(&mut self) {
        self.state.log_server.deadline = None;
        let now = self.cx.now.mono;
        self.state
            .log_server
            .snapshot
            .take_if(|snapshot| snapshot.used_at.plus_ms(SNAPSHOT_MS_MAX) <= now);
        self.retry_observer_requests(|fetch| fetch.until <= now);
    }

    fn set_observers_deadline(&mut self) {
        let waiting = self.state.log_server.waiting.iter().map(|(_, fetch)| fetch.until);
        let cached = self
            .state
            .log_server
            .snapshot
            .iter()
            .map(|snapshot| snapshot.used_at.plus_ms(SNAPSHOT_MS_MAX));
        let deadline = waiting.chain(cached).min();
        self.state.deadlines.reset(&mut self.state.log_server.deadline, deadline, Timer::LogServer);
    }

    /// Returns the id of the snapshot for a lagging observer, and builds one if necessary.
    fn snapshot_to_read(&mut self) -> Result<(i64, i32), ErrorCode> {
        let now = self.cx.now.mono;
        let Some(controller) = &self.state.controller else {
            return Err(ErrorCode::NotLeaderOrFollower);
        };
        let image = &controller.image;
        let Some(log) = controller.log() else { return Err(ErrorCode::BrokerNotAvailable) };

        if let Some(cached) = &mut self.state.log_server.snapshot
            && let (end_offset, _) = cached.id
            && end_offset >= log.log_start_offset().0
        {
            cached.used_at = now;
            return Ok(cached.id);
        }

        let epoch = log.epochs().latest().map_or(0, |latest| latest.epoch.0);
        let id = (image.offset() + 1, epoch);
        // No snapshot is possible during a metadata transaction. The observer retries.
        let bytes =
            snapshot::write(image, self.cx.now.wall).ok_or(ErrorCode::BrokerNotAvailable)?;
        self.state.log_server.snapshot = Some(CachedSnapshot { id, bytes, used_at: now });
        Ok(id)
    }

    fn snapshot_chunk(&mut self, fetch: SnapshotFetch) -> Result<MetadataLogPayload, ErrorCode> {
        check_epoch(self.cx, fetch.epoch)?;
        let cached = self
            .state
            .log_server
            .snapshot
            .as_mut()
            .filter(|cached| cached.id == (fetch.id.offset, fetch.id.epoch));
        let cached = cached.ok_or(ErrorCode::SnapshotNotFound)?;
        cached.used_at = self.cx.now.mono;

        let from = usize::try_from(fetch.position).ok().filter(|from| *from < cached.bytes.len());
        let from = from.ok_or(ErrorCode::PositionOutOfRange)?;
        let length = fetch.bytes_max as usize;
        let to = from.saturating_add(length.max(1)).min(cached.bytes.len());
        let size = i64::try_from(cached.bytes.len()).unwrap_or(i64::MAX);
        Ok(MetadataLogPayload::SnapshotChunk(cached.bytes.slice(from..to), size))
    }
}

impl LogServer {
    /// Records an observer's fetch offset.
    fn record_fetch(&mut self, cx: &Context, fetch: &MetadataFetch, high_watermark: i64) {
        if self.progress.len() >= OBSERVERS_MAX {
            self.progress.retain(|_, progress| progress.is_recent(cx.now.mono));
        }
        if self.progress.len() >= OBSERVERS_MAX && !self.progress.contains_key(&fetch.node) {
            return;
        }

        let now_ms = cx.now.wall.0;
        let caught_up_ms = self
            .progress
            .get(&fetch.node)
            .map_or(-1, |progress| progress.state.last_caught_up_timestamp);
        let state = ReplicaState {
            replica_id: fetch.node.id.0,
            replica_directory_id: fetch.node.directory_id,
            log_end_offset: fetch.offset,
            last_fetch_timestamp: now_ms,
            last_caught_up_timestamp: if fetch.offset >= high_watermark {
                now_ms
            } else {
                caught_up_ms
            },
        };
        self.progress.insert(fetch.node, Progress { fetched_at: cx.now.mono, state });
    }

    /// Describes a single node as a quorum. Its image holds only committed records.
    fn quorum_status(&self, cx: &Context) -> QuorumStatus {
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

        let recent = self.progress.values().filter(|progress| progress.is_recent(cx.now.mono));
        QuorumStatus {
            high_watermark: voter.log_end_offset,
            voters: vec![voter],
            observers: recent.map(|progress| progress.state.clone()).collect(),
            nodes: vec![Node { node_id: cx.setup.node_id, listeners: listeners.collect() }],
        }
    }
}

/// Returns the epoch and its end offset at which an observer's log diverges, if it does.
fn divergence(log: &Log, fetch: &MetadataFetch) -> Option<(i32, i64)> {
    if fetch.offset == 0 || fetch.last_epoch < 0 {
        return None;
    }
    // A log that starts after a snapshot has no epochs before its first record.
    let end = log.epoch_end(LeaderEpoch(fetch.last_epoch))?;
    let has_diverged = end.epoch.0 < fetch.last_epoch || end.end_offset.0 < fetch.offset;
    has_diverged.then_some((end.epoch.0, end.end_offset.0))
}

fn respond_to_observer(
    cx: &mut Context,
    ticket: Ticket,
    result: Result<MetadataLogPayload, ErrorCode>,
) {
    let leader_id = cx.setup.node_id;
    let leader_epoch = cx.metadata_epoch.0;
    let (error, payload) = match result {
        Ok(payload) => (ErrorCode::None, payload),
        Err(error) => (error, MetadataLogPayload::Nothing),
    };
    let response = MetadataLogResponse { error, leader_id, leader_epoch, address: None, payload };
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
