//! Broker liveness: tracks heartbeat sessions and decides each broker's next state.
//!
//! ```text
//! From                 To                   Condition
//! fenced               unfenced             caught up, and no fencing requested
//! fenced               stopped              shutdown requested
//! unfenced             fenced               fencing requested, or session expired
//! unfenced             controlled shutdown  shutdown requested, leads partitions
//! unfenced             stopped              shutdown requested, leads none or requests fencing
//! controlled shutdown  stopped              leads none, and all active brokers know that
//! ```
//!
//! Heartbeat times are not stored in the metadata log, so a new controller restarts all sessions.
//! Expired sessions are fenced one at a time, so that each broker's partitions move to brokers that
//! are still unfenced after the previous step. Source: KIP-631.

use std::collections::BTreeMap;

use millrace_wire::Uuid;

use super::cluster_state::ClusterState;
use super::directories::{cordon, plan_lost_directories};
use super::health::{Trouble, Verdict, plan_verdict};
use super::leaderships::{fence_broker, plan_leave, unchanged, unfence_broker};
use super::leases::{LeaseState, Leases};
use super::{Refusal, RefusalKind};
use crate::image::{BrokerRegistration, Image};
use crate::record::{BrokerRegistrationChangeRecord, Record};
use crate::types::BrokerId;

/// The default of `millrace.broker.reconnect.grace.ms`. A process that ends closes its connections at once, and
/// one that is alive reconnects within this time.
const RECONNECT_MS_MAX: u64 = 500;
/// How long brokers may take to contact a new controller after a failover, in ms. After that, a
/// registration with the id of a silent broker is accepted as that broker's next process.
const FAILOVER_GRACE_MS: u64 = 2_000;

/// The session state of a registered broker.
#[derive(Clone, Copy, Debug)]
struct Session {
    /// The broker epoch.
    epoch: i64,
    is_fenced: bool,
    in_controlled_shutdown: bool,
    /// When the session expires unless another heartbeat arrives, in ms.
    expires_ms: u64,
    /// The last metadata offset that the broker has applied, or -1 if it has not reported one.
    applied_offset: i64,
    /// The offset of the record that moved the broker's last leadership away.
    handover_offset: i64,
    /// Set while the broker has not contacted this controller: the time in ms until which it is
    /// presumed alive.
    presumed_alive_until: Option<u64>,
}

/// The heartbeat sessions of all registered brokers.
#[derive(Clone, Debug)]
pub struct Heartbeats {
    session_ms: u64,
    reconnect_ms: u64,
    sessions: BTreeMap<BrokerId, Session>,
    /// The leases that the heartbeats renew.
    pub leases: Leases,
}

/// The contents of a BrokerHeartbeat request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatRequest {
    /// The broker's id.
    pub broker: BrokerId,
    /// The epoch of the broker's registration.
    pub broker_epoch: i64,
    /// The last metadata offset that the broker has applied.
    pub applied_offset: i64,
    /// Whether the broker asks to be fenced because it is not ready to serve.
    pub want_fence: bool,
    /// Whether the broker asks to shut down.
    pub want_shut_down: bool,
    /// The state of the broker's lease.
    pub lease: LeaseState,
    /// Log directories that have failed.
    pub offline_log_dirs: Vec<Uuid>,
    /// The log directories that must not get new replicas, or `None` if the broker does not report
    /// them.
    pub cordoned_log_dirs: Option<Vec<Uuid>>,
}

/// The contents of a BrokerHeartbeat response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatOutcome {
    /// Whether the broker has applied the metadata log at least up to its own registration.
    pub is_caught_up: bool,
    /// Whether the broker is fenced and therefore not advertised to clients.
    pub is_fenced: bool,
    /// Whether the controlled shutdown is complete, so that the broker may exit.
    pub should_shut_down: bool,
    /// Whether the other brokers report that they cannot reach this one.
    pub is_unreachable: bool,
    /// Whether the broker must treat `acks=1` as `acks=all`, and release its lease.
    pub is_lease_revoked: bool,
}

/// A broker's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BrokerState {
    Fenced,
    Unfenced,
    ControlledShutdown,
    Stopped,
}

/// The inputs that determine a broker's next state.
#[derive(Clone, Copy, Debug)]
struct TransitionInputs {
    fence: bool,
    shut_down: bool,
    is_caught_up: bool,
    /// Whether the broker leads any partition.
    leads: bool,
    /// Whether all other active brokers have applied the records that moved its leaderships away.
    is_handover_applied: bool,
}

impl BrokerState {
    /// Returns the next state. The module documentation lists the transitions.
    const fn next(self, inputs: TransitionInputs) -> Self {
        let TransitionInputs { fence, shut_down, is_caught_up, leads, is_handover_applied } =
            inputs;
        match self {
            Self::Fenced if shut_down => Self::Stopped,
            Self::Fenced if !fence && is_caught_up => Self::Unfenced,
            Self::Fenced => Self::Fenced,
            Self::Unfenced if shut_down && (fence || !leads) => Self::Stopped,
            Self::Unfenced if shut_down => Self::ControlledShutdown,
            Self::Unfenced if fence => Self::Fenced,
            Self::Unfenced => Self::Unfenced,
            Self::ControlledShutdown if !leads && is_handover_applied => Self::Stopped,
            Self::ControlledShutdown => Self::ControlledShutdown,
            Self::Stopped => Self::Stopped,
        }
    }
}

impl Heartbeats {
    /// Creates an empty session table. `session_ms` is `broker.session.timeout.ms`.
    pub fn new(session_ms: u64) -> Self {
        Self {
            session_ms,
            reconnect_ms: RECONNECT_MS_MAX,
            sessions: BTreeMap::new(),
            leases: Leases::default(),
        }
    }

    /// Sets how long a broker may take to reconnect after its connection closed.
    #[must_use]
    pub const fn with_reconnect_grace(mut self, reconnect_ms: u64) -> Self {
        self.reconnect_ms = reconnect_ms;
        self
    }

    /// Updates the sessions from the image and starts one for each new registration. Call it when
    /// registrations change or this node becomes the active controller.
    pub fn follow(&mut self, image: &Image, now_ms: u64) {
        self.sessions.retain(|id, _| image.broker(*id).is_some());
        for broker in image.brokers() {
            let existing = self
                .sessions
                .get(&broker.id)
                .filter(|session| session.epoch == broker.epoch)
                .copied();
            let session = existing.unwrap_or(Session {
                epoch: broker.epoch,
                is_fenced: true,
                in_controlled_shutdown: false,
                expires_ms: now_ms.saturating_add(self.session_ms),
                applied_offset: -1,
                // If a shutdown began under an earlier controller, the other brokers must apply
                // everything up to the current offset.
                handover_offset: image.offset(),
                presumed_alive_until: None,
            });

            let session = Session {
                is_fenced: broker.fenced,
                in_controlled_shutdown: broker.in_controlled_shutdown,
                ..session
            };
            self.sessions.insert(broker.id, session);
        }
    }

    /// Renews a broker's session. The broker in the controller's own process uses this instead of
    /// heartbeats.
    pub fn touch(&mut self, broker: BrokerId, applied_offset: i64, now_ms: u64) {
        if let Some(session) = self.sessions.get_mut(&broker) {
            session.expires_ms = now_ms.saturating_add(self.session_ms);
            session.applied_offset = applied_offset;
            session.presumed_alive_until = None;
        }
    }

    /// Records that this node has replaced another active controller, which received the heartbeats
    /// until now.
    pub fn take_over(&mut self, now_ms: u64) {
        for session in self.sessions.values_mut() {
            session.presumed_alive_until = Some(now_ms.saturating_add(FAILOVER_GRACE_MS));
        }
    }

    /// Shortens a broker's session after its heartbeat connection closed, because its process has
    /// probably exited.
    pub fn on_disconnect(&mut self, broker: BrokerId, now_ms: u64) {
        if let Some(session) = self.sessions.get_mut(&broker) {
            session.expires_ms = session.expires_ms.min(now_ms.saturating_add(self.reconnect_ms));
        }
    }

    /// Expires a broker's session at once. Tests use this to fence one broker while the others stay.
    pub fn expire_session(&mut self, broker: BrokerId) {
        if let Some(session) = self.sessions.get_mut(&broker) {
            session.expires_ms = 0;
        }
    }

    /// Returns when the next session can expire, in ms, or `None` if no broker is unfenced.
    pub fn next_deadline(&self) -> Option<u64> {
        self.unfenced().map(|(_, session)| session.expires_ms.saturating_add(1)).min()
    }

    /// Returns the next broker to fence. The following one is returned only after the image shows
    /// that this one is fenced.
    pub fn stale(&self, now_ms: u64) -> Option<BrokerId> {
        let expired = self.unfenced().filter(|(_, session)| session.expires_ms < now_ms);
        expired.min_by_key(|(_, session)| session.expires_ms).map(|(id, _)| id)
    }

    /// Returns the unfenced brokers with the time of their last heartbeat, in ms. A closed connection
    /// makes that earlier, because it shortens the session.
    pub fn last_heartbeats(&self) -> impl Iterator<Item = (BrokerId, u64)> {
        self.unfenced()
            .map(|(id, session)| (id, session.expires_ms.saturating_sub(self.session_ms)))
    }

    /// Whether the registered process must be presumed alive.
    pub(super) fn has_session(&self, broker: &BrokerRegistration, now_ms: u64) -> bool {
        let session = self.sessions.get(&broker.id);
        session.is_some_and(|session| {
            let may_be_alive = session.presumed_alive_until.is_none_or(|until| until >= now_ms);
            session.epoch == broker.epoch && session.expires_ms >= now_ms && may_be_alive
        })
    }

    fn unfenced(&self) -> impl Iterator<Item = (BrokerId, &Session)> {
        self.sessions
            .iter()
            .filter(|(_, session)| !session.is_fenced)
            .map(|(id, session)| (*id, session))
    }

    /// Returns the last metadata offset that all active brokers other than `broker` have applied.
    fn offset_applied_by_others(&self, broker: BrokerId) -> i64 {
        let others = self
            .unfenced()
            .filter(|(id, session)| *id != broker && !session.in_controlled_shutdown);
        others.map(|(_, session)| session.applied_offset).min().unwrap_or(i64::MAX)
    }
}

/// Rejects a request whose broker epoch does not match the current registration.
pub(super) fn check_epoch(
    image: &Image,
    broker: BrokerId,
    epoch: i64,
) -> Result<&BrokerRegistration, Refusal> {
    let refuse = |message: String| Refusal::new(RefusalKind::StaleBrokerEpoch, message);
    let registration = image
        .broker(broker)
        .ok_or_else(|| refuse(format!("No broker registration found for broker id {broker}")))?;

    if registration.epoch == epoch {
        return Ok(registration);
    }
    let expected = registration.epoch;
    Err(refuse(format!("Expected broker epoch {expected}, but got broker epoch {epoch}")))
}

/// Handles BrokerHeartbeat. Most heartbeats produce no records.
///
/// `next_offset` is the offset that the first record will have in the metadata log.
pub fn heartbeat(
    state: &ClusterState,
    heartbeats: &mut Heartbeats,
    request: &HeartbeatRequest,
    next_offset: i64,
    now_ms: u64,
) -> Result<(HeartbeatOutcome, Vec<Record>), Refusal> {
    let broker = check_epoch(state.image(), request.broker, request.broker_epoch)?;
    heartbeats.follow(state.image(), now_ms);
    let is_sick = state.is_sick(broker.id);
    // A sick broker may apply no metadata, and the shutdown of another must not wait for that.
    let applied_offset = if is_sick { i64::MAX } else { request.applied_offset };
    heartbeats.touch(broker.id, applied_offset, now_ms);

    // The broker epoch is the offset of the broker's registration record.
    let is_caught_up = request.applied_offset >= broker.epoch;
    let before = broker_state(broker);
    let leads = state.replicas.leads(broker.id);

    // A healthy broker that requests a fence or a shutdown releases its lease first.
    let is_planned = leads && !is_sick && (request.want_fence || request.want_shut_down);
    if is_planned {
        heartbeats.leases.revoke(state, broker.id, now_ms);
    }
    let awaits_release = is_planned && request.lease.is_at_risk(|_| true);
    let is_leased =
        heartbeats.leases.renew(state, broker.id, &request.lease, request.applied_offset, now_ms);

    let response = |after: BrokerState| HeartbeatOutcome {
        is_caught_up,
        is_fenced: matches!(after, BrokerState::Fenced | BrokerState::Stopped),
        should_shut_down: after == BrokerState::Stopped,
        is_unreachable: state.is_unreachable(broker.id),
        is_lease_revoked: !is_leased,
    };

    // Failed directories are handled first. The next heartbeat repeats any requested state change.
    let remaining = online(broker, &request.offline_log_dirs);
    if !remaining.is_empty() && remaining.len() < broker.log_dirs.len() {
        return Ok((response(before), plan_lost_directories(state, broker, remaining)));
    }

    // A broker cannot serve if all its log directories have failed or it has only reserved its id.
    let has_failed = remaining.is_empty() && !broker.log_dirs.is_empty();
    let can_serve = !has_failed && !broker.endpoints.is_empty();
    let handover_offset =
        heartbeats.sessions.get(&broker.id).map_or(-1, |session| session.handover_offset);
    // The request of a sick broker may be based on outdated metadata.
    let verdict = state.verdict(broker.id, is_sick.then_some(Trouble::Sick));
    let want_fence =
        if is_sick { verdict == Verdict::Fence } else { request.want_fence && !awaits_release };
    let after = before.next(TransitionInputs {
        fence: want_fence || !can_serve,
        shut_down: request.want_shut_down && !awaits_release,
        is_caught_up,
        leads,
        is_handover_applied: handover_offset <= heartbeats.offset_applied_by_others(broker.id),
    });

    let mut records = match (before, after) {
        (BrokerState::Fenced, BrokerState::Unfenced) => {
            unfence_broker(state, broker.id, broker.epoch)
        }
        (BrokerState::Unfenced, BrokerState::ControlledShutdown) => {
            let change = unchanged(broker.id, broker.epoch);
            let change = BrokerRegistrationChangeRecord { in_controlled_shutdown: 1, ..change };
            let moved = plan_leave(state, broker.id);
            std::iter::once(change.into()).chain(moved).collect()
        }
        (_, BrokerState::Fenced | BrokerState::Stopped) => fence_broker(state, broker.id),
        (_, BrokerState::Unfenced) => plan_verdict(state, broker.id, verdict),
        (_, BrokerState::ControlledShutdown) => Vec::new(),
    };

    if let Some(session) = heartbeats.sessions.get_mut(&broker.id) {
        if before != after && after == BrokerState::ControlledShutdown {
            session.handover_offset = next_offset + records.len() as i64 - 1;
        }
        if after == BrokerState::Stopped {
            // Expire the session so that the broker's next process can register at once.
            session.expires_ms = now_ms.saturating_sub(1);
        }
    }

    // A change of the cordoned directories waits for a heartbeat that changes nothing else.
    if records.is_empty() {
        records.extend(cordon(state.image(), broker, request.cordoned_log_dirs.as_ref()));
    }
    Ok((response(after), records))
}

const fn broker_state(broker: &BrokerRegistration) -> BrokerState {
    match (broker.fenced, broker.in_controlled_shutdown) {
        (true, _) => BrokerState::Fenced,
        (false, true) => BrokerState::ControlledShutdown,
        (false, false) => BrokerState::Unfenced,
    }
}

/// Returns the broker's log directories that have not failed.
fn online(broker: &BrokerRegistration, offline: &[Uuid]) -> Vec<Uuid> {
    broker.log_dirs.iter().copied().filter(|id| !offline.contains(id)).collect()
}
