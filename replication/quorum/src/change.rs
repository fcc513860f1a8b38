//! Changes to the voter set. Source: KIP-853.
//!
//! Only one voter changes at a time, so every majority of the old set overlaps every majority of
//! the new set. The new set takes effect as soon as the leader appends it. A change has these
//! steps:
//!
//! 1. The leader checks that no other change is in progress.
//! 2. For AddVoter, it checks that the node is reachable, supports the KRaft version and has caught
//!    up.
//! 3. It appends the new set, and responds when the record is committed.

use millrace_collections::SharedSort as _;
use millrace_io::Mono;
use millrace_replication::control::Voter;

use crate::calls::Target;
use crate::lead::Leading;
use crate::message::{Ack, Address, Control, Fault, Request, Response, VoterKey};
use crate::role::{Cause, Role};
use crate::voters::key_of;
use crate::{Joining, Quorum};

/// How long a change may take before the requester gets a timeout with an unknown outcome, in ms.
const CHANGE_TIMEOUT_MS: u64 = 10_000;
/// A new voter must have been fully caught up within this time, in ms.
const CAUGHT_UP_MS: u64 = 3_600_000;
/// The `kraft.version` at which the voters come from the configuration.
const STATIC_VOTERS_LEVEL: i16 = 0;
/// The `kraft.version` from which the voters are in the log.
const DYNAMIC_VOTERS_LEVEL: i16 = 1;

/// A voter set change in progress.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// The leader is asking the new voter which KRaft versions it supports.
    Requesting { ticket: u64, voter: Voter, ack: Ack, until: Mono },
    /// The change has been appended, ends at offset `end`, and is waiting to be committed.
    Committing { ticket: Option<u64>, end: i64, until: Mono },
}

impl Change {
    pub(crate) const fn until(&self) -> Mono {
        match self {
            Self::Requesting { until, .. } | Self::Committing { until, .. } => *until,
        }
    }

    pub(crate) const fn ticket(&self) -> Option<u64> {
        match self {
            Self::Requesting { ticket, .. } => Some(*ticket),
            Self::Committing { ticket, .. } => *ticket,
        }
    }
}

impl Quorum {
    /// Returns the error that prevents a voter change now, if any. `level` is the minimum
    /// `kraft.version` that the change needs.
    fn voter_change_fault(&self, level: i16) -> Option<Fault> {
        let Role::Leader(leading) = &self.role else { return Some(Fault::NotLeaderOrFollower) };
        let committed = self.high_watermark.unwrap_or(0);
        // Changes are serial, and wait until a record of this leader's epoch is committed.
        if leading.change.is_some() || committed <= leading.epoch_start {
            return Some(Fault::RequestTimedOut);
        }
        if self.voters().kraft_version < level {
            return Some(Fault::UnsupportedVersion);
        }
        // A change that has timed out may still be uncommitted in the log.
        (self.voters.changed_at() > committed).then_some(Fault::RequestTimedOut)
    }

    fn set_change(&mut self, change: Option<Change>) {
        if let Role::Leader(leading) = &mut self.role {
            leading.change = change;
        }
    }

    /// Appends a new voter set, and responds when it is appended or committed, as `ack` selects.
    fn append_voters(&mut self, now: Mono, ticket: u64, ack: Ack, mut voters: Vec<Voter>) {
        voters.sort_shared_by_key(|voter| voter.id);
        let end = self.append_controls(now, vec![Control::Voters(voters)]);

        let ticket = match ack {
            Ack::Appended => {
                self.reply(ticket, None, Response::Nothing);
                None
            }
            Ack::Committed => Some(ticket),
        };
        let until = now.plus_ms(CHANGE_TIMEOUT_MS);
        self.set_change(Some(Change::Committing { ticket, end, until }));
        self.advance_high_watermark(now);
    }

    /// Handles AddVoter by sending ApiVersions to the node. `on_versions` continues the change.
    pub(crate) fn add_voter(&mut self, now: Mono, ticket: u64, voter: Voter, ack: Ack) {
        if let Some(fault) = self.voter_change_fault(DYNAMIC_VOTERS_LEVEL) {
            return self.refuse(ticket, fault);
        }
        if self.voters().by_id(voter.id).is_some() {
            return self.refuse(ticket, Fault::DuplicateVoter);
        }

        // The new voter must have a listener with the same name as this node's first one.
        let listener = self.config.own.endpoints.first().map(|(name, ..)| name);
        let endpoint = voter.endpoints.iter().find(|(name, ..)| Some(name) == listener);
        let Some((_, host, port)) = endpoint else {
            return self.refuse(ticket, Fault::InvalidRequest);
        };

        self.addresses.insert(voter.id, Address { host: host.clone(), port: *port });
        let target = Target::Node(voter.id);
        // An earlier backoff is discarded, because another process may have this id now.
        self.calls.forget(target);
        if !self.request(now, target, Request::Versions) {
            return self.refuse(ticket, Fault::RequestTimedOut);
        }

        let until = now.plus_ms(self.config.request_timeout_ms);
        self.set_change(Some(Change::Requesting { ticket, voter, ack, until }));
    }

    /// Handles the ApiVersions response of the node being added. `versions` is its lowest and
    /// highest `kraft.version`, if it has reported them.
    pub(crate) fn on_versions(&mut self, now: Mono, from: Target, versions: Option<(i16, i16)>) {
        let level = self.voters().kraft_version;
        let Role::Leader(leading) = &mut self.role else { return };
        // A response is ignored if its change has timed out in the meantime.
        let Some(Change::Requesting { ticket, voter, ack, .. }) = leading.change.clone() else {
            return;
        };
        if from != Target::Node(voter.id) {
            return;
        }

        leading.change = None;
        let has_caught_up = has_caught_up(leading, now, key_of(&voter));
        if !versions.is_some_and(|(min, max)| (min..=max).contains(&level)) {
            self.refuse(ticket, Fault::InvalidRequest);
        } else if !has_caught_up {
            self.refuse(ticket, Fault::RequestTimedOut);
        } else {
            let mut voters = self.voters().all.clone();
            voters.push(voter);
            self.append_voters(now, ticket, ack, voters);
        }
    }

    /// Fails the change in progress if the node being added is unreachable.
    pub(crate) fn on_unreachable(&mut self, target: Target) {
        let Role::Leader(leading) = &mut self.role else { return };
        if let Some(Change::Requesting { ticket, voter, .. }) = &leading.change
            && target == Target::Node(voter.id)
        {
            let ticket = *ticket;
            leading.change = None;
            self.refuse(ticket, Fault::RequestTimedOut);
        }
    }

    pub(crate) fn remove_voter(&mut self, now: Mono, ticket: u64, key: VoterKey) {
        if let Some(fault) = self.voter_change_fault(DYNAMIC_VOTERS_LEVEL) {
            return self.refuse(ticket, fault);
        }
        let is_voter = self.voters().by_id(key.id).is_some_and(|voter| key_of(voter) == key);
        // The last voter cannot be removed.
        if !is_voter || self.voters().all.len() == 1 {
            return self.refuse(ticket, Fault::VoterNotFound);
        }
        // A second process with the same node id must not displace a voter that is still alive.
        if self.has_live_duplicate(now, key) {
            return self.refuse(ticket, Fault::RequestTimedOut);
        }

        let remaining = self.voters().without(key.id);
        self.append_voters(now, ticket, Ack::Committed, remaining);
    }

    /// Whether a voter is alive while another process uses its id. That process assumes that it is
    /// the voter with a replaced disk, and asks to replace it in the voter set.
    fn has_live_duplicate(&self, now: Mono, key: VoterKey) -> bool {
        let Role::Leader(leading) = &self.role else { return false };
        let is_recent = |at: Mono| at.plus_ms(self.config.fetch_timeout_ms) > now;
        let contact = leading.replicas.get(&key).and_then(|progress| progress.contact);
        let is_alive = key == self.me || is_recent(contact.unwrap_or(leading.since));

        let mut duplicates =
            leading.replicas.iter().filter(|(other, _)| other.id == key.id && **other != key);
        is_alive && duplicates.any(|(_, progress)| progress.contact.is_some_and(is_recent))
    }

    /// Handles UpdateVoter, and appends a new voter set if the voter's entry has changed.
    pub(crate) fn update_voter(&mut self, now: Mono, ticket: u64, epoch: i32, voter: Voter) {
        if let Some(fault) = self.leadership_fault(epoch) {
            return self.refuse(ticket, fault);
        }
        let key = key_of(&voter);
        let Some(recorded) = self.voters().find(key).cloned() else {
            return self.refuse(ticket, Fault::VoterNotFound);
        };

        if self.voters().kraft_version == STATIC_VOTERS_LEVEL {
            // Static voters are not in the log. An upgrade of `kraft.version` writes these entries.
            if let Role::Leader(leading) = &mut self.role {
                leading.voter_updates.insert(voter.id, voter);
            }
            return self.reply(ticket, None, Response::Nothing);
        }
        if recorded == voter {
            return self.reply(ticket, None, Response::Nothing);
        }

        if let Some(fault) = self.voter_change_fault(DYNAMIC_VOTERS_LEVEL) {
            return self.refuse(ticket, fault);
        }

        let mut voters = self.voters().without(voter.id);
        voters.push(voter);
        self.append_voters(now, ticket, Ack::Committed, voters);
    }

    /// Upgrades to `kraft.version` 1, which moves the voter set from the configuration into the
    /// log. The upgrade cannot be undone.
    ///
    /// Returns the offset after the appended records.
    pub fn raise_kraft_version(&mut self, now: Mono) -> Result<i64, Fault> {
        if let Some(fault) = self.voter_change_fault(STATIC_VOTERS_LEVEL) {
            return Err(fault);
        }
        let Role::Leader(leading) = &self.role else { return Err(Fault::NotLeaderOrFollower) };
        if self.voters().kraft_version > 0 {
            return Err(Fault::InvalidRequest);
        }

        let mut voters = vec![self.config.own.clone()];
        for voter in self.other_voters() {
            // Each voter must have reported that its highest version allows the upgrade.
            match leading.voter_updates.get(&voter.id) {
                Some(update) if update.kraft_versions.1 >= DYNAMIC_VOTERS_LEVEL => {
                    voters.push(update.clone());
                }
                _ => return Err(Fault::UnsupportedVersion),
            }
        }
        voters.sort_shared_by_key(|voter| voter.id);

        // Voter keys include the directory id from now on, so move each voter's progress to its new
        // key.
        if let Role::Leader(leading) = &mut self.role {
            for new_key in voters.iter().map(key_of) {
                let old_key = self.voters.latest().key_of(new_key);
                if let Some(progress) = leading.replicas.remove(&old_key) {
                    leading.replicas.insert(new_key, progress);
                }
            }
        }

        let end = self.append_controls(
            now,
            vec![Control::KraftVersion(DYNAMIC_VOTERS_LEVEL), Control::Voters(voters)],
        );
        let until = now.plus_ms(CHANGE_TIMEOUT_MS);
        self.set_change(Some(Change::Committing { ticket: None, end, until }));
        self.advance_high_watermark(now);
        self.settle(now);
        Ok(end)
    }

    /// Completes the change in progress if the high watermark has passed it.
    pub(crate) fn complete_change(&mut self, now: Mono) {
        let committed = self.high_watermark.unwrap_or(0);
        let Role::Leader(leading) = &mut self.role else { return };
        if let Some(Change::Committing { ticket, end, .. }) = leading.change
            && end <= committed
        {
            leading.change = None;
            if let Some(ticket) = ticket {
                self.reply(ticket, None, Response::Nothing);
            }
        }

        // A leader that removed itself resigns once the removal is committed.
        if !self.is_voter() && self.voters.changed_at() <= committed {
            self.transition(now, Cause::Resigns);
        }
    }

    /// Responds with a timeout to an overdue change. Its record stays in the log and may still be
    /// committed.
    pub(crate) fn expire_change(&mut self, now: Mono) {
        let Role::Leader(leading) = &mut self.role else { return };
        let overdue = leading.change.take_if(|change| change.until() <= now);
        if let Some(ticket) = overdue.and_then(|change| change.ticket()) {
            self.refuse(ticket, Fault::RequestTimedOut);
        }
    }

    /// Whether this node is not a voter and is asking to become one.
    pub fn wants_vote(&self) -> bool {
        matches!(self.introduction(), Some(Request::AddVoter { .. } | Request::RemoveVoter(_)))
    }

    /// Returns the request, if any, with which this follower updates its voter record or joins the
    /// voter set.
    pub(crate) fn introduction(&self) -> Option<Request> {
        let voters = self.voters();
        let own = &self.config.own;
        if let Some(recorded) = voters.find(self.me) {
            // A static voter always reports itself, because an upgrade needs its directory id.
            if voters.kraft_version != 0 && recorded == own {
                return None;
            }
            return Some(Request::UpdateVoter { epoch: self.epoch, voter: own.clone() });
        }

        // A former voter does not rejoin automatically, because it was removed deliberately. One
        // that another disk has replaced meanwhile takes the place of that disk.
        let joins = self.config.joining == Joining::Automatic
            && voters.kraft_version > 0
            && !self.voters.was_last(self.me)
            && !self.is_stopping;
        if !joins {
            return None;
        }

        Some(match voters.by_id(self.me.id) {
            Some(replaced) => Request::RemoveVoter(key_of(replaced)),
            None => Request::AddVoter { voter: own.clone(), ack: Ack::Appended },
        })
    }
}

fn has_caught_up(leading: &Leading, now: Mono, key: VoterKey) -> bool {
    let caught_up = leading.replicas.get(&key).and_then(|progress| progress.caught_up);
    caught_up.is_some_and(|at| at.plus_ms(CAUGHT_UP_MS) > now)
}
