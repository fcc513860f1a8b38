//! One node of the metadata quorum: Kafka's KRaft protocol as a state machine without a clock,
//! files or sockets.
//!
//! ```text
//!  requests, responses, time ──▶ Quorum ──▶ actions: store, append, truncate, send, reply, commit
//!  synced offset ──────────────▶
//! ```
//!
//! - Followers pull records. A Fetch at an offset confirms that all earlier records are synced, so
//!   it is sent only after the fsync. The leader counts its own log by the same rule. A committed
//!   record is therefore on a majority of disks.
//! - A message is sent only after the election state that it depends on is persisted (see
//!   [`Action`]).
//! - The requests to send are derived from the state after every event, so lost requests need no
//!   retry bookkeeping.
//! - The quorum does not hold the log. It knows only the log's offsets and epochs ([`Epochs`]).
//!
//! After every call, the owner executes the actions from [`Quorum::next_action`]. It calls
//! [`Quorum::on_time`] at [`Quorum::next_deadline`]. Source: KIP-595, KIP-630, KIP-853, KIP-996.

#![forbid(unsafe_code)]

mod action;
mod calls;
mod change;
mod describe;
pub mod election;
mod epochs;
mod exchange;
mod follow;
mod lead;
mod message;
pub mod metadata_log;
pub mod placement;
pub mod records;
pub mod recover;
mod role;
pub mod snapshot;
mod vote;
mod voters;
pub mod wire;

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_replication::random::Random;

pub use action::Action;
use action::Outbox;
use calls::Calls;
pub use describe::{Description, ReplicaDescription};
pub use election::ElectionState;
pub use epochs::{EpochStart, Epochs};
use follow::Following;
pub use message::{
    Ack, Address, Batch, Control, Fault, Fetch, LogEnd, Request, Response, ResponseBody,
    ResponseStatus, VoteKind, VoterKey,
};
pub use role::RoleName;
use role::{Cause, Resignation, Role, VoterStatus, Votes};
pub use voters::{History, Voters};

/// The directory of the metadata log within a log directory, named as in Kafka.
pub const METADATA_DIRECTORY: &str = "__cluster_metadata-0";

/// A joining node becomes a voter only while there are fewer voters than this. More would slow the log
/// down and add little safety.
pub const VOTERS_MAX: usize = 5;

/// The ticket of a request from the owner itself, which gets no [`Action::Reply`].
pub const NO_TICKET: u64 = u64::MAX;

/// How far an offline recovery raises the epoch: more than the old voters can reach by elections.
pub(crate) const RECOVERY_EPOCHS: i32 = 1 << 24;

/// Whether a controller that is not a voter joins the voter set automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joining {
    /// The node asks to be added (`controller.quorum.auto.join.enable`).
    Automatic,
    /// The node waits until an operator adds it.
    Manual,
}

/// The quorum's configuration. Times are in ms, and the names follow Kafka's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's identity and controller listeners.
    pub own: Voter,
    /// The addresses to contact to discover the leader.
    pub bootstrap_servers: Vec<Address>,
    /// Whether this node joins the voter set automatically.
    pub joining: Joining,
    /// The minimum election timeout (`controller.quorum.election.timeout.ms`). Random jitter can
    /// double it.
    pub election_timeout_ms: u64,
    /// The maximum delay before an election after the leader resigns
    /// (`controller.quorum.election.backoff.max.ms`).
    pub election_backoff_ms_max: u64,
    /// How long a follower waits for the leader before it starts an election
    /// (`controller.quorum.fetch.timeout.ms`).
    pub fetch_timeout_ms: u64,
    /// How long to wait for a response (`controller.quorum.request.timeout.ms`).
    pub request_timeout_ms: u64,
    /// The initial delay before a failed request is retried (`controller.quorum.retry.backoff.ms`).
    pub retry_backoff_ms: u64,
    /// How long a node follows a leader before it sends UpdateVoter or asks to join. It is also the
    /// retry interval for those requests.
    pub introduction_ms: u64,
    /// Whether the cluster is known to exist, so that this node must not lead with an empty log.
    pub awaits_metadata: bool,
}

impl Config {
    /// Returns a configuration with Kafka's defaults.
    pub const fn new(own: Voter) -> Self {
        Self {
            own,
            bootstrap_servers: Vec::new(),
            joining: Joining::Manual,
            election_timeout_ms: 1000,
            election_backoff_ms_max: 1000,
            fetch_timeout_ms: 2000,
            request_timeout_ms: 2000,
            retry_backoff_ms: 20,
            introduction_ms: 2000,
            awaits_metadata: false,
        }
    }
}

/// The persistent state that was found on disk at startup.
#[derive(Clone, Debug)]
pub struct StartupState {
    /// The contents of the file [`election::FILE_NAME`], or `None` if it does not exist.
    pub election: Option<ElectionState>,
    /// The log, which must be fully synced.
    pub log: Epochs,
    /// The latest complete snapshot.
    pub snapshot: Option<LogEnd>,
    /// The voter sets from the configuration, the snapshot and the log.
    pub voters: History,
}

/// The KRaft state machine of one node. The crate documentation describes how to drive it.
#[derive(Debug)]
pub struct Quorum {
    config: Config,
    me: VoterKey,
    epoch: i32,
    /// The leader of the epoch, even if it is unreachable or has resigned.
    leader: Option<BrokerId>,
    voted: Option<VoterKey>,
    role: Role,
    /// The election state in the last [`Action::Store`].
    stored: ElectionState,
    log: Epochs,
    snapshot: Option<LogEnd>,
    voters: History,
    high_watermark: Option<i64>,
    /// The addresses that were learned from requests and responses.
    addresses: BTreeMap<BrokerId, Address>,
    calls: Calls,
    outbox: Outbox,
    random: Random,
    is_stopping: bool,
    /// The epoch and leader that were last reported to the owner.
    reported: (i32, Option<BrokerId>),
    wake: Option<Mono>,
}

impl Quorum {
    /// Starts a node from its persistent state. `seed` determines its random election timeouts.
    pub fn start(now: Mono, config: Config, seed: u64, state: StartupState) -> Self {
        let election = state.election.unwrap_or_default();
        let me = VoterKey { id: config.own.id, directory_id: config.own.directory_id };
        let mut quorum = Self {
            me,
            epoch: election.epoch,
            leader: election.leader,
            voted: election.voted,
            role: Role::Unattached { until: now },
            stored: election,
            high_watermark: state.snapshot.map(|id| id.offset).filter(|offset| *offset > 0),
            log: state.log,
            snapshot: state.snapshot,
            voters: state.voters,
            addresses: BTreeMap::new(),
            calls: Calls::default(),
            outbox: Outbox::default(),
            random: Random::new(seed),
            is_stopping: false,
            reported: (-1, None),
            wake: None,
            config,
        };

        quorum.restore_role(now);
        quorum.settle(now);
        quorum
    }

    /// Restores the role of the previous process. A former leader restarts as resigned, because its
    /// leader state was not persisted.
    fn restore_role(&mut self, now: Mono) {
        let log_epoch = self.log.end().epoch;
        let until = self.election_deadline(now);
        if self.epoch < log_epoch {
            self.set_epoch(log_epoch);
        }

        let has_voted_for_itself =
            self.voted.is_some_and(|key| is_same_voter(key, self.me)) && self.is_voter();
        self.role = if self.is_only_voter() {
            // The only voter does not need to wait for an election timeout.
            Role::Unattached { until: now }
        } else if self.leader == Some(self.me.id) {
            Role::Resigned { until, resignation: Resignation::default() }
        } else if self.leader.is_none() && has_voted_for_itself {
            let mut votes = Votes::default();
            votes.granted.insert(self.me.id);
            Role::Candidate { until, votes }
        } else if self.leader_address().is_some() {
            Role::Follower(Following::new(now.plus_ms(self.config.fetch_timeout_ms), now))
        } else {
            Role::Unattached { until }
        };
    }

    /// Returns the next action to execute, or `None` if there is none until the next event.
    pub fn next_action(&mut self) -> Option<Action> {
        self.outbox.take()
    }

    /// Returns when [`Self::on_time`] must be called next.
    pub const fn next_deadline(&self) -> Option<Mono> {
        self.wake
    }

    /// Processes the timeouts that have expired.
    pub fn on_time(&mut self, now: Mono) {
        self.settle(now);
    }

    /// Reports that the last [`Action::Store`] or [`Action::TruncateTo`] is complete and durable.
    pub fn on_done(&mut self, now: Mono) {
        let done = self.outbox.complete_barrier();
        assert!(
            matches!(done, Some(Action::Store(_) | Action::TruncateTo(_))),
            "something is done that was not asked for: {done:?}"
        );
        self.settle(now);
    }

    /// Reports that the log is synced up to `offset`, exclusive.
    pub fn on_synced(&mut self, now: Mono, offset: i64) {
        // While a truncation is pending, the offset may refer to records that are being removed.
        if !self.outbox.changes_log() {
            self.log.sync(offset);
            self.advance_high_watermark(now);
        }
        self.settle(now);
    }

    /// Begins a graceful shutdown, in which a leader resigns first.
    pub fn stop(&mut self, now: Mono) {
        self.is_stopping = true;
        match self.role.name() {
            RoleName::Leader => self.transition(now, Cause::Resigns),
            RoleName::Prospective | RoleName::Candidate => self.transition(now, Cause::TimedOut),
            RoleName::Unattached | RoleName::Resigned | RoleName::Follower => {}
        }
        self.settle(now);
    }

    /// Returns the node's current role.
    pub const fn role(&self) -> RoleName {
        self.role.name()
    }

    /// Returns the node's current epoch.
    pub const fn epoch(&self) -> i32 {
        self.epoch
    }

    /// Returns the offset below which all records are committed, or `None` if this process has not
    /// learned one.
    pub const fn high_watermark(&self) -> Option<i64> {
        self.high_watermark
    }

    /// Returns the log's state as it will be once all pending actions are complete.
    pub const fn log(&self) -> &Epochs {
        &self.log
    }

    /// Returns the latest voter set.
    pub fn voters(&self) -> &Voters {
        self.voters.latest()
    }

    /// Returns the current leader, if one is known. A resigned leader returns `None`.
    pub fn leader(&self) -> Option<BrokerId> {
        match self.role {
            Role::Resigned { .. } => None,
            Role::Unattached { .. }
            | Role::Prospective { .. }
            | Role::Candidate { .. }
            | Role::Leader(_)
            | Role::Follower(_) => self.leader,
        }
    }

    /// Returns the current leader and its address, if both are known.
    pub fn known_leader(&self) -> Option<(BrokerId, Address)> {
        let leader = self.leader()?;
        Some((leader, self.address_of(leader)?))
    }

    /// Whether this node has all records that were committed when the leader last responded.
    ///
    /// The committed records must include one of the current epoch. A new leader learns the high
    /// watermark only when such a record commits, and until then may know less than this node's
    /// previous process did.
    pub fn is_caught_up(&self) -> bool {
        let committed = self.high_watermark.unwrap_or(0);
        let leader_high_watermark = match &self.role {
            Role::Leader(_) => committed,
            Role::Follower(following) => following.leader_high_watermark(),
            Role::Unattached { .. }
            | Role::Prospective { .. }
            | Role::Candidate { .. }
            | Role::Resigned { .. } => return false,
        };
        leader_high_watermark > 0
            && committed >= leader_high_watermark
            && self.log.position(committed).epoch == self.epoch
    }

    /// Whether this node acts as a voter: it is in the voter set, and its log qualifies it.
    pub fn is_voter(&self) -> bool {
        // A gap this large means that an offline recovery has made another node the only voter.
        let is_superseded = self.epoch - self.log.end().epoch >= RECOVERY_EPOCHS / 2;
        // A node with an empty log must not lead a cluster that is known to exist.
        let is_waiting = self.config.awaits_metadata && self.log.end().offset == 0;
        self.voters().find(self.me).is_some() && !is_superseded && !is_waiting
    }

    /// Asserts that the role agrees with the election state, and that the log's offsets are in order.
    /// It does nothing in a release build.
    pub fn check_invariants(&self) {
        self.log.check_invariants();

        match self.role.name() {
            RoleName::Leader | RoleName::Resigned => {
                debug_assert_eq!(self.leader, Some(self.me.id));
            }
            RoleName::Candidate => {
                debug_assert!(self.voted.is_some_and(|key| is_same_voter(key, self.me)));
            }
            RoleName::Follower => debug_assert!(self.leader.is_some()),
            RoleName::Unattached | RoleName::Prospective => {}
        }
    }

    fn is_only_voter(&self) -> bool {
        self.is_voter() && self.voters().all.len() == 1
    }

    /// Returns the voters other than this node.
    fn other_voters(&self) -> impl Iterator<Item = &Voter> {
        let me = self.voters().find(self.me).map(|voter| voter.id);
        self.voters().all.iter().filter(move |voter| Some(voter.id) != me)
    }

    /// Returns the address of a node's controller listener. An address from a message takes
    /// precedence over the voter set.
    fn address_of(&self, id: BrokerId) -> Option<Address> {
        if let Some(address) = self.addresses.get(&id) {
            return Some(address.clone());
        }

        let node =
            if self.config.own.id == id { &self.config.own } else { self.voters().by_id(id)? };
        let listener = self.config.own.endpoints.first().map(|(name, ..)| name);
        let endpoints = &node.endpoints;
        let on_own_listener = endpoints.iter().find(|(name, ..)| Some(name) == listener);
        let (_, host, port) = on_own_listener.or_else(|| endpoints.first())?;
        Some(Address { host: host.clone(), port: *port })
    }

    fn leader_address(&self) -> Option<Address> {
        self.address_of(self.leader?)
    }

    /// Builds the error and leader information that every response carries.
    fn status(&self, fault: Option<Fault>) -> ResponseStatus {
        let leader = self.leader();
        let address = leader.and_then(|id| self.address_of(id));
        ResponseStatus { fault, epoch: self.epoch, leader, address }
    }

    /// Returns the status for role transitions. A stopping node must not stand for election.
    fn voter_status(&self) -> VoterStatus {
        if !self.is_voter() || self.is_stopping {
            VoterStatus::Observer
        } else if self.leader.is_some_and(|id| id != self.me.id) && self.leader_address().is_some()
        {
            VoterStatus::VoterWithLeader
        } else {
            VoterStatus::Voter
        }
    }

    /// Returns a randomized election deadline, so that voters do not time out together.
    fn election_deadline(&mut self, now: Mono) -> Mono {
        let min_ms = self.config.election_timeout_ms;
        now.plus_ms(min_ms + self.random.u64() % min_ms.max(1))
    }

    /// Queues an action, preceded by a store of the election state if that has changed.
    fn emit(&mut self, action: Action) {
        let election = ElectionState { epoch: self.epoch, leader: self.leader, voted: self.voted };
        if election != self.stored {
            self.stored = election;
            self.outbox.push(Action::Store(election));
        }
        self.outbox.push(action);
    }

    fn reply(&mut self, ticket: u64, fault: Option<Fault>, response: Response) {
        if ticket == NO_TICKET {
            return;
        }

        let status = self.status(fault);
        self.emit(Action::Reply { ticket, status, response });
    }

    fn refuse(&mut self, ticket: u64, fault: Fault) {
        self.reply(ticket, Some(fault), Response::Nothing);
    }

    /// Sets a new epoch, in which this node knows no leader and has not voted.
    const fn set_epoch(&mut self, epoch: i32) {
        self.epoch = epoch;
        self.leader = None;
        self.voted = None;
    }

    /// Moves to a higher epoch that another node has reported.
    fn enter_epoch(&mut self, now: Mono, epoch: i32) {
        assert!(epoch > self.epoch, "from epoch {} to {epoch}", self.epoch);
        self.set_epoch(epoch);
        self.transition(now, Cause::NewEpoch);
    }

    /// Processes the epoch and leader from a message. Returns `false` if the epoch is stale.
    fn observe_leader(&mut self, now: Mono, epoch: i32, leader: Option<BrokerId>) -> bool {
        if epoch < self.epoch {
            return false;
        }
        if epoch > self.epoch {
            self.enter_epoch(now, epoch);
        }

        // Ignore claims that this node is the leader: it knows its own role.
        let Some(leader) = leader.filter(|id| *id != self.me.id) else { return true };
        // An epoch has only one leader, so a second one is fatal and the first stays recorded.
        let previous = self.leader.replace(leader);
        if let Some(other) = previous.filter(|previous| *previous != leader) {
            self.leader = previous;
            self.emit(Action::Fatal(format!(
                "epoch {epoch} of the metadata quorum has two leaders: {} and {}",
                other.0, leader.0
            )));
            return true;
        }

        let becomes_follower = match self.role.name() {
            RoleName::Unattached | RoleName::Candidate => true,
            // A prospective node has lost contact with the leader it knows, so only a new leader
            // counts.
            RoleName::Prospective => previous.is_none(),
            RoleName::Leader | RoleName::Resigned | RoleName::Follower => false,
        };
        if becomes_follower && self.leader_address().is_some() {
            self.transition(now, Cause::LeaderFound);
        }
        true
    }

    /// Performs a role transition. All role changes go through here; [`role`] has the table.
    fn transition(&mut self, now: Mono, cause: Cause) {
        let before = self.role.name();
        let next = role::next(before, cause, self.voter_status());
        let next = next.unwrap_or_else(|| panic!("{before:?} cannot meet {cause:?}"));
        // A rejected candidate keeps its state and waits for its election timeout.
        if before == next && cause == Cause::Refused {
            return;
        }

        let successors = self.stop_leading();
        self.calls.clear();
        let until = self.election_deadline(now);

        match next {
            RoleName::Unattached => {
                if before == RoleName::Resigned && cause == Cause::TimedOut {
                    // A former leader cannot vote in the epoch that it led.
                    self.set_epoch(self.epoch + 1);
                }
                let until = if self.is_only_voter() { now } else { until };
                self.role = Role::Unattached { until };
            }
            RoleName::Prospective => {
                self.role = Role::Prospective { until, votes: Votes::default() };
                let granted = true;
                self.count_vote(now, self.me.id, granted);
            }
            RoleName::Candidate => {
                self.set_epoch(self.epoch + 1);
                self.voted = Some(self.me);
                self.role = Role::Candidate { until, votes: Votes::default() };
                let granted = true;
                self.count_vote(now, self.me.id, granted);
            }
            RoleName::Leader => self.begin_leading(now),
            RoleName::Resigned => {
                let resignation = Resignation { successors, ..Resignation::default() };
                self.role = Role::Resigned { until, resignation };
            }
            RoleName::Follower => {
                let until = now.plus_ms(self.config.fetch_timeout_ms);
                self.role = Role::Follower(Following::new(until, now));
            }
        }
    }

    /// Runs after every event: applies role timeouts, sends the requests that are due, and reports
    /// leader changes to the owner.
    fn settle(&mut self, now: Mono) {
        self.wake = None;
        if let Some(until) = self.role_deadline() {
            if until <= now {
                self.transition(now, Cause::TimedOut);
            }
            if let Some(until) = self.role_deadline() {
                self.wake_at(until);
            }
        }

        self.calls.expire(now, self.config.retry_backoff_ms);
        match self.role.name() {
            RoleName::Unattached => self.discover_leader(now),
            RoleName::Prospective | RoleName::Candidate => self.request_votes(now),
            RoleName::Leader => self.lead(now),
            RoleName::Resigned => {
                self.announce_resignation(now);
                // The next leader announces itself only to voters. It fences this node's broker
                // unless a heartbeat arrives well before the election timeout.
                if !self.is_voter() {
                    self.discover_leader(now);
                }
            }
            RoleName::Follower => self.follow(now),
        }
        if let Some(deadline) = self.calls.next_deadline() {
            self.wake_at(deadline);
        }

        self.report_leader_change();
    }

    /// Notifies the owner if the epoch or its leader has changed since the last notification.
    fn report_leader_change(&mut self) {
        let leader = self.leader();
        if self.reported != (self.epoch, leader) {
            self.reported = (self.epoch, leader);
            let epoch = self.epoch;
            if let Role::Leader(leading) = &self.role {
                let offset = leading.epoch_start;
                self.emit(Action::Lead { epoch, offset });
            } else {
                self.emit(Action::Follow { epoch, leader });
            }
        }
    }

    /// Brings the next deadline forward to `at`, unless it is already earlier.
    fn wake_at(&mut self, at: Mono) {
        self.wake = Some(self.wake.map_or(at, |wake| wake.min(at)));
    }

    /// Returns when the current role times out. A follower does not time out while its log is being
    /// truncated or replaced by a snapshot.
    fn role_deadline(&self) -> Option<Mono> {
        match &self.role {
            Role::Leader(leading) => self.quorum_deadline(leading),
            Role::Follower(_) if self.outbox.changes_log() => None,
            Role::Follower(following) => Some(following.until()),
            _ if self.is_stopping => None,
            Role::Unattached { .. } if !self.is_voter() => None,
            Role::Unattached { until }
            | Role::Prospective { until, .. }
            | Role::Candidate { until, .. }
            | Role::Resigned { until, .. } => Some(*until),
        }
    }
}

/// Whether `voted` identifies the voter `key`. Version 0 of `quorum-state` has no directory ids, so
/// a zero id matches any directory.
fn is_same_voter(voted: VoterKey, key: VoterKey) -> bool {
    let is_known = voted.directory_id != millrace_wire::Uuid::ZERO;
    voted.id == key.id && (!is_known || voted.directory_id == key.directory_id)
}
