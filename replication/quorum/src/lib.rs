//! The metadata quorum of one node: Kafka's KRaft protocol as a state machine without clock, files or sockets.
//!
//! ```text
//!  requests, answers, time ──▶ Quorum ──▶ actions: store, append, cut, send, reply, "committed up to here"
//!  "synced up to here" ───────▶
//! ```
//!
//! - Followers pull. A Fetch at an offset says that all below it is synced, so it leaves no earlier, and a leader
//!   counts its own log by the same rule. A committed record is on a majority of disks.
//! - Whatever leaves the node stands behind the store of the election that it follows from ([`Action`]).
//! - What is to be asked of whom follows from the state alone and is looked at after every event, so nothing
//!   that is lost has to be remembered.
//! - The log itself is not here: the quorum knows where it ends and which epochs it has ([`Epochs`]).
//!
//! After every call the owner carries out what [`Quorum::next_action`] gives, and calls [`Quorum::on_time`] at
//! [`Quorum::next_deadline`]. Source: KIP-595, KIP-630, KIP-853, KIP-996.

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
pub mod records;
mod role;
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
    Ack, Address, Batch, Control, Fault, Fetch, Known, LogEnd, Request, Response, ResponseBody,
    VoteKind, VoterKey,
};
pub use role::RoleName;
use role::{Cause, Farewell, Role, Standing, Votes};
pub use voters::{History, Voters};

/// How far an offline recovery raises the epoch: more than the old voters can reach by elections.
pub const RECOVERY_EPOCHS: i32 = 1 << 24;

/// Whether a controller that has no vote asks for one by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joining {
    /// `controller.quorum.auto.join.enable`.
    ByItself,
    /// Somebody adds it.
    WhenAdded,
}

/// What a quorum is configured with. Times in ms; the names are those of Kafka's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node, with its listeners for controllers.
    pub own: Voter,
    /// Where somebody may know the leader.
    pub bootstrap_servers: Vec<Address>,
    /// See [`Joining`].
    pub joining: Joining,
    /// `controller.quorum.election.timeout.ms`; up to as much again is added by chance.
    pub election_timeout_ms: u64,
    /// `controller.quorum.election.backoff.max.ms`.
    pub election_backoff_ms_max: u64,
    /// `controller.quorum.fetch.timeout.ms`.
    pub fetch_timeout_ms: u64,
    /// `controller.quorum.request.timeout.ms`.
    pub request_timeout_ms: u64,
    /// `controller.quorum.retry.backoff.ms`.
    pub retry_backoff_ms: u64,
    /// How long it follows a leader before it says what it is, or that it wants a vote; and how long it waits
    /// before it says so again.
    pub introduction_ms: u64,
}

impl Config {
    /// Kafka's defaults for this node.
    pub const fn new(own: Voter) -> Self {
        Self {
            own,
            bootstrap_servers: Vec::new(),
            joining: Joining::WhenAdded,
            election_timeout_ms: 1000,
            election_backoff_ms_max: 1000,
            fetch_timeout_ms: 2000,
            request_timeout_ms: 2000,
            retry_backoff_ms: 20,
            introduction_ms: 2000,
        }
    }
}

/// What a start finds on the disk.
#[derive(Clone, Debug)]
pub struct Found {
    /// The file [`election::FILE_NAME`]; `None` if there is none.
    pub election: Option<ElectionState>,
    /// The log, all of it synced.
    pub log: Epochs,
    /// The newest snapshot that is whole.
    pub snapshot: Option<LogEnd>,
    /// Who votes.
    pub voters: History,
}

/// See the file's head.
#[derive(Debug)]
pub struct Quorum {
    config: Config,
    me: VoterKey,
    epoch: i32,
    /// Who leads the epoch, even if it cannot be reached or has resigned.
    leader: Option<BrokerId>,
    voted: Option<VoterKey>,
    role: Role,
    /// What the last [`Action::Store`] has.
    stored: ElectionState,
    log: Epochs,
    snapshot: Option<LogEnd>,
    voters: History,
    high_watermark: Option<i64>,
    /// Where nodes listen that told so themselves.
    addresses: BTreeMap<BrokerId, Address>,
    calls: Calls,
    outbox: Outbox,
    random: Random,
    is_stopping: bool,
    /// What the owner was told last: the epoch, and who leads it.
    reported: (i32, Option<BrokerId>),
    wake: Option<Mono>,
}

impl Quorum {
    /// A node that starts.
    ///
    /// - `seed`: decides how long it waits before it wants to be elected.
    pub fn start(now: Mono, config: Config, seed: u64, found: Found) -> Self {
        let election = found.election.unwrap_or_default();
        let me = VoterKey { id: config.own.id, directory_id: config.own.directory_id };
        let mut quorum = Self {
            me,
            epoch: election.epoch,
            leader: election.leader,
            voted: election.voted,
            role: Role::Unattached { until: now },
            stored: election,
            high_watermark: found.snapshot.map(|it| it.offset).filter(|offset| *offset > 0),
            log: found.log,
            snapshot: found.snapshot,
            voters: found.voters,
            addresses: BTreeMap::new(),
            calls: Calls::default(),
            outbox: Outbox::default(),
            random: Random::new(seed),
            is_stopping: false,
            reported: (-1, None),
            wake: None,
            config,
        };
        quorum.take_role_up(now);
        quorum.settle(now);
        quorum
    }

    /// Goes on where the last process ended, but never as a leader: what that had promised is not known.
    fn take_role_up(&mut self, now: Mono) {
        let log_epoch = self.log.end().epoch;
        let until = self.election_time(now);
        if self.epoch < log_epoch {
            (self.epoch, self.leader, self.voted) = (log_epoch, None, None);
        }
        let has_voted_for_itself =
            self.voted.is_some_and(|key| is_same_voter(key, self.me)) && self.is_voter();
        self.role = if self.is_alone() {
            // Nobody else has to be waited for.
            Role::Unattached { until: now }
        } else if self.leader == Some(self.me.id) {
            Role::Resigned { until, farewell: Farewell::default() }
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

    /// The next thing to do; `None` until something happens.
    pub fn next_action(&mut self) -> Option<Action> {
        self.outbox.take()
    }

    /// When [`Self::on_time`] is to be called, whatever else happens.
    pub const fn next_deadline(&self) -> Option<Mono> {
        self.wake
    }

    /// Time has passed.
    pub fn on_time(&mut self, now: Mono) {
        self.settle(now);
    }

    /// The last [`Action::Store`] or [`Action::TruncateTo`] is done, and on disk.
    pub fn on_done(&mut self, now: Mono) {
        let done = self.outbox.pass();
        assert!(
            matches!(done, Some(Action::Store(_) | Action::TruncateTo(_))),
            "something is done that was not asked for: {done:?}"
        );
        self.settle(now);
    }

    /// All of the log below `offset` is synced.
    pub fn on_synced(&mut self, now: Mono, offset: i64) {
        // While the log is about to be cut, this may be about what goes.
        if !self.outbox.changes_log() {
            self.log.sync(offset);
            self.advance(now);
        }
        self.settle(now);
    }

    /// Stops taking part: a leader says farewell first. The process may end when [`Self::may_stop`].
    pub fn stop(&mut self, now: Mono) {
        self.is_stopping = true;
        match self.role.name() {
            RoleName::Leader => self.turn(now, Cause::Resigns),
            RoleName::Prospective | RoleName::Candidate => self.turn(now, Cause::TimedOut),
            RoleName::Unattached | RoleName::Resigned | RoleName::Follower => {}
        }
        self.settle(now);
    }

    /// Nobody waits for a word from this node.
    pub fn may_stop(&self) -> bool {
        let is_quiet = match &self.role {
            Role::Leader(_) => false,
            Role::Resigned { farewell, .. } => {
                self.others().all(|voter| farewell.reported.contains(&voter.id))
            }
            Role::Unattached { .. }
            | Role::Prospective { .. }
            | Role::Candidate { .. }
            | Role::Follower(_) => true,
        };
        is_quiet && self.outbox.is_clear()
    }

    /// What this node is.
    pub const fn role(&self) -> RoleName {
        self.role.name()
    }

    /// The epoch that it is in.
    pub const fn epoch(&self) -> i32 {
        self.epoch
    }

    /// Offset below which records are there for good; `None` if this process has not heard of one.
    pub const fn high_watermark(&self) -> Option<i64> {
        self.high_watermark
    }

    /// The log as it will be when all actions are done.
    pub const fn log(&self) -> &Epochs {
        &self.log
    }

    /// Who votes.
    pub fn voters(&self) -> &Voters {
        self.voters.latest()
    }

    /// Who leads, as far as is known, and not if it has resigned.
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

    /// The same with its address, if that is known.
    pub fn known_leader(&self) -> Option<(BrokerId, Address)> {
        let leader = self.leader()?;
        Some((leader, self.address_of(leader)?))
    }

    /// Whether this node knows all that was committed when its leader last answered.
    ///
    /// A new leader learns what is committed with the first record of its own epoch, so one of that epoch has to
    /// be among it: before, the leader itself may know less than this node's last process did.
    pub fn is_caught_up(&self) -> bool {
        let committed = self.high_watermark.unwrap_or(0);
        let mark = match &self.role {
            Role::Leader(_) => committed,
            Role::Follower(following) => following.mark(),
            Role::Unattached { .. }
            | Role::Prospective { .. }
            | Role::Candidate { .. }
            | Role::Resigned { .. } => return false,
        };
        mark > 0 && committed >= mark && self.log.position(committed).epoch == self.epoch
    }

    /// Whether this node has a vote.
    pub fn is_voter(&self) -> bool {
        // A gap this large means that a survivor was made the only voter. The voters in this log are obsolete.
        let is_superseded = self.epoch - self.log.end().epoch >= RECOVERY_EPOCHS / 2;
        self.voters().find(self.me).is_some() && !is_superseded
    }

    fn is_alone(&self) -> bool {
        self.is_voter() && self.voters().all.len() == 1
    }

    /// The voters without this node.
    fn others(&self) -> impl Iterator<Item = &Voter> {
        let me = self.voters().find(self.me).map(|voter| voter.id);
        self.voters().all.iter().filter(move |voter| Some(voter.id) != me)
    }

    /// Where a node listens for others of the quorum.
    fn address_of(&self, id: BrokerId) -> Option<Address> {
        if let Some(address) = self.addresses.get(&id) {
            return Some(address.clone());
        }
        let own = Some(&self.config.own).filter(|own| own.id == id);
        let listener = self.config.own.endpoints.first().map(|(name, ..)| name);
        let endpoints = &own.or_else(|| self.voters().by_id(id))?.endpoints;
        let same = endpoints.iter().find(|(name, ..)| Some(name) == listener);
        let (_, host, port) = same.or_else(|| endpoints.first())?;
        Some(Address { host: host.clone(), port: *port })
    }

    fn leader_address(&self) -> Option<Address> {
        self.address_of(self.leader?)
    }

    /// What every answer says.
    fn known(&self, fault: Option<Fault>) -> Known {
        let leader = self.leader();
        let address = leader.and_then(|id| self.address_of(id));
        Known { fault, epoch: self.epoch, leader, address }
    }

    fn standing(&self) -> Standing {
        if !self.is_voter() || self.is_stopping {
            Standing::Observer
        } else if self.leader.is_some_and(|id| id != self.me.id) && self.leader_address().is_some()
        {
            Standing::VoterWithLeader
        } else {
            Standing::Voter
        }
    }

    /// When it is time to want to be elected: not the same for all.
    fn election_time(&mut self, now: Mono) -> Mono {
        let least = self.config.election_timeout_ms;
        now.plus_ms(least + self.random.u64() % least.max(1))
    }

    /// Asks for something to be done, behind the store of what it follows from.
    fn emit(&mut self, action: Action) {
        let election = ElectionState { epoch: self.epoch, leader: self.leader, voted: self.voted };
        if election != self.stored {
            self.stored = election;
            self.outbox.push(Action::Store(election));
        }
        self.outbox.push(action);
    }

    fn reply(&mut self, ticket: u64, fault: Option<Fault>, response: Response) {
        let known = self.known(fault);
        self.emit(Action::Reply { ticket, known, response });
    }

    fn refuse(&mut self, ticket: u64, fault: Fault) {
        self.reply(ticket, Some(fault), Response::Nothing);
    }

    /// Somebody is in a higher epoch.
    fn enter_epoch(&mut self, now: Mono, epoch: i32) {
        assert!(epoch > self.epoch, "from epoch {} to {epoch}", self.epoch);
        (self.epoch, self.leader, self.voted) = (epoch, None, None);
        self.turn(now, Cause::NewEpoch);
    }

    /// Somebody says who leads an epoch. Returns false if that epoch is over.
    fn hear(&mut self, now: Mono, epoch: i32, leader: Option<BrokerId>) -> bool {
        if epoch < self.epoch {
            return false;
        }
        if epoch > self.epoch {
            self.enter_epoch(now, epoch);
        }
        // Nobody else knows better whether this node leads.
        let Some(leader) = leader.filter(|id| *id != self.me.id) else { return true };
        let known = self.leader.replace(leader);
        if let Some(other) = known.filter(|known| *known != leader) {
            self.leader = known;
            self.emit(Action::End(format!(
                "epoch {epoch} of the metadata quorum has two leaders: {} and {}",
                other.0, leader.0
            )));
            return true;
        }
        let turns = match self.role.name() {
            RoleName::Unattached | RoleName::Candidate => true,
            // It asks because it does not hear from the leader that it knows.
            RoleName::Prospective => known.is_none(),
            RoleName::Leader | RoleName::Resigned | RoleName::Follower => false,
        };
        if turns && self.leader_address().is_some() {
            self.turn(now, Cause::LeaderFound);
        }
        true
    }

    /// The one place where a role changes; see [`role`] for the table.
    fn turn(&mut self, now: Mono, cause: Cause) {
        let before = self.role.name();
        let next = role::next(before, cause, self.standing());
        let next = next.unwrap_or_else(|| panic!("{before:?} cannot meet {cause:?}"));
        if before == next && cause == Cause::Refused {
            return;
        }
        let successors = self.stop_leading();
        self.calls.clear();
        let until = self.election_time(now);
        match next {
            RoleName::Unattached => {
                if before == RoleName::Resigned && cause == Cause::TimedOut {
                    // It cannot vote in the epoch that it has led.
                    (self.epoch, self.leader, self.voted) = (self.epoch + 1, None, None);
                }
                let until = if self.is_alone() { now } else { until };
                self.role = Role::Unattached { until };
            }
            RoleName::Prospective => {
                self.role = Role::Prospective { until, votes: Votes::default() };
                self.count_vote(now, self.me.id, true);
            }
            RoleName::Candidate => {
                (self.epoch, self.leader, self.voted) = (self.epoch + 1, None, Some(self.me));
                self.role = Role::Candidate { until, votes: Votes::default() };
                self.count_vote(now, self.me.id, true);
            }
            RoleName::Leader => self.begin_leading(now),
            RoleName::Resigned => {
                let farewell = Farewell { successors, ..Farewell::default() };
                self.role = Role::Resigned { until, farewell };
            }
            RoleName::Follower => {
                let until = now.plus_ms(self.config.fetch_timeout_ms);
                self.role = Role::Follower(Following::new(until, now));
            }
        }
    }

    /// Brings everything that follows from the state up to date: roles whose time is over, what is to be asked
    /// of others, what the owner does not know yet.
    fn settle(&mut self, now: Mono) {
        self.wake = None;
        if let Some(until) = self.role_deadline() {
            if until <= now {
                self.turn(now, Cause::TimedOut);
            }
            if let Some(until) = self.role_deadline() {
                self.wake_at(until);
            }
        }
        self.calls.give_up(now, self.config.retry_backoff_ms);
        match self.role.name() {
            RoleName::Unattached => self.look_for_leader(now),
            RoleName::Prospective | RoleName::Candidate => self.request_votes(now),
            RoleName::Leader => self.lead(now),
            RoleName::Resigned => self.say_farewell(now),
            RoleName::Follower => self.follow(now),
        }
        if let Some(deadline) = self.calls.next_deadline() {
            self.wake_at(deadline);
        }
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

    fn wake_at(&mut self, at: Mono) {
        self.wake = Some(self.wake.map_or(at, |wake| wake.min(at)));
    }

    /// When the role ends by itself. Not while a snapshot takes the log's place.
    fn role_deadline(&self) -> Option<Mono> {
        match &self.role {
            Role::Prospective { until, .. }
            | Role::Candidate { until, .. }
            | Role::Resigned { until, .. } => Some(*until).filter(|_| !self.is_stopping),
            Role::Unattached { until } => {
                Some(*until).filter(|_| self.is_voter() && !self.is_stopping)
            }
            Role::Leader(leading) => self.quorum_deadline(leading),
            Role::Follower(following) => {
                Some(following.until()).filter(|_| !self.outbox.changes_log())
            }
        }
    }
}

/// Whether a vote was given to this voter. Version 0 of the file does not remember directories.
fn is_same_voter(voted: VoterKey, key: VoterKey) -> bool {
    let is_known = voted.directory_id != millrace_wire::Uuid::ZERO;
    voted.id == key.id && (!is_known || voted.directory_id == key.directory_id)
}
