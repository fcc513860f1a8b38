//! Who is alive: when each broker was last heard from, and what it may do next.
//!
//! ```text
//!                 not fenced wanted, caught up
//!        fenced ──────────────────────────────▶ unfenced
//!          │  ◀──────────────────────────────      │ │
//!          │     fence wanted, or session over     │ │ stop wanted, leads something
//!          │ stop wanted                           │ ▼
//!          ▼                 stop wanted, leads    │ controlled shutdown
//!        stopped ◀─────────────────────────────────┘ │
//!          ▲   leads nothing, and all others know it │
//!          └─────────────────────────────────────────┘
//! ```
//!
//! None of the times is in the metadata log: a new controller begins all sessions anew. Sessions that are
//! over end one at a time, so that each broker's partitions go to who is still there after the last.
//! Source: KIP-631.

use std::collections::BTreeMap;

use millrace_wire::Uuid;

use super::cluster_state::ClusterState;
use super::directories::{cordon, plan_lost_directories};
use super::leaderships::{fence_broker, plan_leave, unchanged, unfence_broker};
use super::{Refusal, RefusalKind};
use crate::image::{BrokerRegistration, Image};
use crate::record::{BrokerRegistrationChangeRecord, Record};
use crate::types::BrokerId;

/// The default of `millrace.broker.reconnect.grace.ms`. A process that ends closes its connections at once, and
/// one that is alive reconnects within this time.
const RECONNECT_MS_MAX: u64 = 500;
/// How long the brokers of another controller may take to speak to this one, ms. Who registers after that by the id
/// of one that has not is its next process.
const UNHEARD_MS_MAX: u64 = 2_000;

/// What is known of a registered broker.
#[derive(Clone, Copy, Debug)]
struct Contact {
    /// Its registration's epoch.
    epoch: i64,
    is_fenced: bool,
    is_leaving: bool,
    /// When its session is over unless it is heard from, ms.
    expires_ms: u64,
    /// The last metadata record that it works by; -1 if it has not said.
    applied_offset: i64,
    /// The record with which it led nothing any more.
    left_offset: i64,
    /// It has not been heard from by this controller, and counts as alive for that reason only until then, ms.
    unheard_until: Option<u64>,
}

/// See the file's head.
#[derive(Clone, Debug)]
pub struct Heartbeats {
    session_ms: u64,
    reconnect_ms: u64,
    contacts: BTreeMap<BrokerId, Contact>,
}

/// What a broker says with its heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatRequest {
    /// Who.
    pub broker: BrokerId,
    /// Its registration.
    pub broker_epoch: i64,
    /// The last metadata record that it works by.
    pub applied_offset: i64,
    /// It does not want to serve yet.
    pub want_fence: bool,
    /// It wants to stop.
    pub want_shut_down: bool,
    /// Log directories that have failed.
    pub offline_log_dirs: Vec<Uuid>,
    /// Log directories that are to get no new replicas; none if it does not say.
    pub cordoned_log_dirs: Option<Vec<Uuid>>,
}

/// What it is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatOutcome {
    /// It works by its own registration, at least.
    pub is_caught_up: bool,
    /// Clients are not told of it.
    pub is_fenced: bool,
    /// Nobody needs it: it may end.
    pub should_shut_down: bool,
}

/// Where a broker stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Fenced,
    Unfenced,
    ControlledShutdown,
    Stopped,
}

/// What decides on the next standing.
#[derive(Clone, Copy, Debug)]
struct Wants {
    fence: bool,
    shut_down: bool,
    is_caught_up: bool,
    /// It leads something.
    leads: bool,
    /// Everybody else knows that it leads nothing.
    is_let_go: bool,
}

impl Standing {
    /// The transitions of the file's head.
    const fn next(self, actions: Wants) -> Self {
        let Wants { fence, shut_down, is_caught_up, leads, is_let_go } = actions;
        match self {
            Self::Fenced if shut_down => Self::Stopped,
            Self::Fenced if !fence && is_caught_up => Self::Unfenced,
            Self::Fenced => Self::Fenced,
            Self::Unfenced if shut_down && (fence || !leads) => Self::Stopped,
            Self::Unfenced if shut_down => Self::ControlledShutdown,
            Self::Unfenced if fence => Self::Fenced,
            Self::Unfenced => Self::Unfenced,
            Self::ControlledShutdown if !leads && is_let_go => Self::Stopped,
            Self::ControlledShutdown => Self::ControlledShutdown,
            Self::Stopped => Self::Stopped,
        }
    }
}

impl Heartbeats {
    /// - `session_ms`: `broker.session.timeout.ms`.
    pub const fn new(session_ms: u64) -> Self {
        Self { session_ms, reconnect_ms: RECONNECT_MS_MAX, contacts: BTreeMap::new() }
    }

    /// Sets how long a broker may take to reconnect after its connection closed.
    #[must_use]
    pub const fn with_reconnect_grace(mut self, reconnect_ms: u64) -> Self {
        self.reconnect_ms = reconnect_ms;
        self
    }

    /// Registrations have changed, or this node has become the controller: sessions of brokers that are
    /// new to it begin.
    pub fn follow(&mut self, image: &Image, now_ms: u64) {
        self.contacts.retain(|id, _| image.broker(*id).is_some());
        for broker in image.brokers() {
            let known =
                self.contacts.get(&broker.id).filter(|it| it.epoch == broker.epoch).copied();
            let contact = known.unwrap_or(Contact {
                epoch: broker.epoch,
                is_fenced: true,
                is_leaving: false,
                expires_ms: now_ms.saturating_add(self.session_ms),
                applied_offset: -1,
                // If it was leaving under another controller, all this one knows has to be known.
                left_offset: image.offset(),
                unheard_until: None,
            });
            let contact = Contact {
                is_fenced: broker.fenced,
                is_leaving: broker.in_controlled_shutdown,
                ..contact
            };
            self.contacts.insert(broker.id, contact);
        }
    }

    /// A broker is heard from in another way than by a heartbeat: the one of the controller's own process.
    pub fn touch(&mut self, broker: BrokerId, applied_offset: i64, now_ms: u64) {
        if let Some(contact) = self.contacts.get_mut(&broker) {
            contact.expires_ms = now_ms.saturating_add(self.session_ms);
            contact.applied_offset = applied_offset;
            contact.unheard_until = None;
        }
    }

    /// This node has become the controller in the place of another one, which heard the brokers until now.
    pub fn take_over(&mut self, now_ms: u64) {
        for contact in self.contacts.values_mut() {
            contact.unheard_until = Some(now_ms.saturating_add(UNHEARD_MS_MAX));
        }
    }

    /// The connection over which a broker last sent a heartbeat is gone: most likely its process is, too.
    pub fn on_disconnect(&mut self, broker: BrokerId, now_ms: u64) {
        if let Some(contact) = self.contacts.get_mut(&broker) {
            contact.expires_ms = contact.expires_ms.min(now_ms.saturating_add(self.reconnect_ms));
        }
    }

    /// A broker's process is known to be gone: that of the controller's own last life.
    pub fn forget(&mut self, broker: BrokerId) {
        if let Some(contact) = self.contacts.get_mut(&broker) {
            contact.expires_ms = 0;
        }
    }

    /// When the next session may be over, ms; none while nobody serves.
    pub fn next_deadline(&self) -> Option<u64> {
        self.unfenced().map(|(_, contact)| contact.expires_ms.saturating_add(1)).min()
    }

    /// The one broker to fence next. The one after it is known once the image says that it is fenced.
    pub fn stale(&self, now_ms: u64) -> Option<BrokerId> {
        let over = self.unfenced().filter(|(_, contact)| contact.expires_ms < now_ms);
        over.min_by_key(|(_, contact)| contact.expires_ms).map(|(id, _)| id)
    }

    /// Whether a registration's process must be taken to live.
    pub(super) fn has_session(&self, broker: &BrokerRegistration, now_ms: u64) -> bool {
        let contact = self.contacts.get(&broker.id);
        contact.is_some_and(|it| {
            let may_live = it.unheard_until.is_none_or(|until| until >= now_ms);
            it.epoch == broker.epoch && it.expires_ms >= now_ms && may_live
        })
    }

    fn unfenced(&self) -> impl Iterator<Item = (BrokerId, &Contact)> {
        self.contacts.iter().filter(|(_, it)| !it.is_fenced).map(|(id, it)| (*id, it))
    }

    /// The last record that all brokers which take part work by, but for one.
    fn offset_known_beside(&self, broker: BrokerId) -> i64 {
        let others = self.unfenced().filter(|(id, it)| *id != broker && !it.is_leaving);
        others.map(|(_, contact)| contact.applied_offset).min().unwrap_or(i64::MAX)
    }
}

/// Refuses what comes from another process than the one that is registered.
pub(super) fn check_epoch(
    image: &Image,
    broker: BrokerId,
    epoch: i64,
) -> Result<&BrokerRegistration, Refusal> {
    let refuse = |why: String| Refusal::new(RefusalKind::StaleBrokerEpoch, why);
    let registration = image
        .broker(broker)
        .ok_or_else(|| refuse(format!("No broker registration found for broker id {broker}")))?;
    if registration.epoch == epoch {
        return Ok(registration);
    }
    let expected = registration.epoch;
    Err(refuse(format!("Expected broker epoch {expected}, but got broker epoch {epoch}")))
}

/// Takes a heartbeat, and decides what it changes: mostly nothing.
///
/// - `next_offset`: of the decision's first record in the metadata log.
pub fn heartbeat(
    state: &ClusterState,
    heartbeats: &mut Heartbeats,
    request: &HeartbeatRequest,
    next_offset: i64,
    now_ms: u64,
) -> Result<(HeartbeatOutcome, Vec<Record>), Refusal> {
    let broker = check_epoch(state.image(), request.broker, request.broker_epoch)?;
    heartbeats.follow(state.image(), now_ms);
    heartbeats.touch(broker.id, request.applied_offset, now_ms);
    let is_caught_up = request.applied_offset >= broker.epoch;
    let before = standing(broker);
    let response = |after: Standing| HeartbeatOutcome {
        is_caught_up,
        is_fenced: matches!(after, Standing::Fenced | Standing::Stopped),
        should_shut_down: after == Standing::Stopped,
    };
    // What has failed is taken out of service first; the next heartbeat has the same wishes.
    let remaining = online(broker, &request.offline_log_dirs);
    if !remaining.is_empty() && remaining.len() < broker.log_dirs.len() {
        return Ok((response(before), plan_lost_directories(state, broker, remaining)));
    }
    // All its log directories have failed, or it has only taken its id yet.
    let has_failed = remaining.is_empty() && !broker.log_dirs.is_empty();
    let can_serve = !has_failed && !broker.endpoints.is_empty();
    let left_offset = heartbeats.contacts.get(&broker.id).map_or(-1, |it| it.left_offset);
    let after = before.next(Wants {
        fence: request.want_fence || !can_serve,
        shut_down: request.want_shut_down,
        is_caught_up,
        leads: state.replicas.leads(broker.id),
        is_let_go: left_offset <= heartbeats.offset_known_beside(broker.id),
    });
    let mut records = match (before, after) {
        (Standing::Fenced, Standing::Unfenced) => unfence_broker(state, broker.id, broker.epoch),
        (Standing::Unfenced, Standing::ControlledShutdown) => {
            let change = unchanged(broker.id, broker.epoch);
            let change = BrokerRegistrationChangeRecord { in_controlled_shutdown: 1, ..change };
            let moved = plan_leave(state, broker.id);
            std::iter::once(change.into()).chain(moved).collect()
        }
        (_, Standing::Fenced | Standing::Stopped) => fence_broker(state, broker.id),
        (_, Standing::Unfenced | Standing::ControlledShutdown) => Vec::new(),
    };
    if let Some(contact) = heartbeats.contacts.get_mut(&broker.id) {
        if before != after && after == Standing::ControlledShutdown {
            contact.left_offset = next_offset + records.len() as i64 - 1;
        }
        if after == Standing::Stopped {
            // Whoever registers by its id from here on is its next process.
            contact.expires_ms = now_ms.saturating_sub(1);
        }
    }
    if records.is_empty() {
        records.extend(cordon(state.image(), broker, request.cordoned_log_dirs.as_ref()));
    }
    Ok((response(after), records))
}

const fn standing(broker: &BrokerRegistration) -> Standing {
    match (broker.fenced, broker.in_controlled_shutdown) {
        (true, _) => Standing::Fenced,
        (false, true) => Standing::ControlledShutdown,
        (false, false) => Standing::Unfenced,
    }
}

/// The log directories that a broker has left.
fn online(broker: &BrokerRegistration, offline: &[Uuid]) -> Vec<Uuid> {
    broker.log_dirs.iter().copied().filter(|id| !offline.contains(id)).collect()
}
