//! Elections: granting votes and counting them.
//!
//! A candidate advertises the end of its synced log instead of its log end offset. Its claim must
//! still hold after a power loss, because it may then ask the same voters again.

use millrace_io::Mono;
use millrace_replication::BrokerId;

use crate::calls::Target;
use crate::message::{Fault, LogEnd, Request, Response, VoteKind, VoterKey};
use crate::role::{Cause, Role, RoleName};
use crate::{Quorum, is_same_voter};

impl Quorum {
    /// Handles a Vote request.
    pub(crate) fn on_vote(&mut self, now: Mono, ticket: u64, vote: VoteRequest) {
        // A pre-vote carries the candidate's current epoch. A binding vote carries a new epoch,
        // which has no records yet.
        let is_valid = vote.last.offset >= 0
            && vote.last.epoch >= 0
            && match vote.kind {
                VoteKind::Pre => vote.last.epoch <= vote.epoch,
                VoteKind::Standard => vote.last.epoch < vote.epoch,
            };
        let rejection = Response::Vote { granted: false };
        if !is_valid {
            return self.reply(ticket, Some(Fault::InvalidRequest), rejection);
        }

        if vote.epoch < self.epoch {
            return self.reply(ticket, Some(Fault::FencedLeaderEpoch), rejection);
        }
        if vote.epoch > self.epoch {
            self.enter_epoch(now, vote.epoch);
        }
        if !self.is_me(vote.receiver) {
            return self.reply(ticket, Some(Fault::InvalidVoterKey), rejection);
        }

        // Voter status is not checked: the candidate's newer log may list this node as a voter.
        let is_up_to_date = vote.last >= self.log.end();
        let granted = match vote.kind {
            VoteKind::Pre => is_up_to_date && self.would_vote(),
            VoteKind::Standard => is_up_to_date && self.may_vote_for(vote.candidate),
        };

        if granted && vote.kind == VoteKind::Standard {
            self.voted = Some(vote.candidate);
            self.transition(now, Cause::Voted);
        }
        self.reply(ticket, None, Response::Vote { granted });
    }

    /// Whether this node would grant a pre-vote. It does not while it is in contact with a leader.
    const fn would_vote(&self) -> bool {
        match &self.role {
            Role::Unattached { .. }
            | Role::Prospective { .. }
            | Role::Candidate { .. }
            | Role::Resigned { .. } => true,
            Role::Leader(_) => false,
            Role::Follower(following) => !following.has_leader_contact(),
        }
    }

    /// Whether this epoch's binding vote is still free, or has already gone to `candidate`.
    fn may_vote_for(&self, candidate: VoterKey) -> bool {
        match self.role.name() {
            RoleName::Unattached | RoleName::Prospective => match self.voted {
                Some(voted) => is_same_voter(voted, candidate),
                None => self.leader.is_none(),
            },
            RoleName::Candidate | RoleName::Leader | RoleName::Resigned | RoleName::Follower => {
                false
            }
        }
    }

    /// Whether a request is addressed to this node. A request without a recipient always is.
    pub(crate) fn is_me(&self, receiver: Option<VoterKey>) -> bool {
        receiver.is_none_or(|key| is_same_voter(key, self.me))
    }

    /// Sends a Vote request to every voter that has not responded.
    pub(crate) fn request_votes(&mut self, now: Mono) {
        let (kind, votes) = match &self.role {
            Role::Prospective { votes, .. } => (VoteKind::Pre, votes),
            Role::Candidate { votes, .. } => (VoteKind::Standard, votes),
            Role::Unattached { .. }
            | Role::Leader(_)
            | Role::Resigned { .. }
            | Role::Follower(_) => return,
        };

        let undecided = self.other_voters().filter(|voter| !votes.has_responded(voter.id));
        let undecided: Vec<VoterKey> = undecided.map(crate::voters::key_of).collect();
        let last = self.log.synced();
        for voter in undecided {
            let request = Request::Vote {
                receiver: Some(voter),
                candidate: self.me,
                epoch: self.epoch,
                last,
                kind,
            };
            self.request(now, Target::Node(voter.id), request);
        }
    }

    /// Counts a vote or pre-vote, and changes role if the election is decided.
    pub(crate) fn count_vote(&mut self, now: Mono, from: BrokerId, granted: bool) {
        let voters = self.voters();
        let majority = voters.majority();
        let count = voters.all.len();
        let ids: Vec<BrokerId> = voters.all.iter().map(|voter| voter.id).collect();
        let (Role::Prospective { votes, .. } | Role::Candidate { votes, .. }) = &mut self.role
        else {
            return;
        };

        if granted {
            votes.refused.remove(&from);
            votes.granted.insert(from);
        } else if !votes.granted.contains(&from) {
            votes.refused.insert(from);
        }

        if ids.iter().filter(|id| votes.granted.contains(id)).count() >= majority {
            self.transition(now, Cause::Won);
        } else if ids.iter().filter(|id| votes.refused.contains(id)).count() > count - majority {
            self.transition(now, Cause::Refused);
        }
    }

    /// Starts a real election at once because a voter does not support pre-votes.
    pub(crate) fn skip_pre_vote(&mut self, now: Mono) {
        if matches!(self.role, Role::Prospective { .. }) {
            self.transition(now, Cause::Won);
        }
    }
}

/// The fields of a [`Request::Vote`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct VoteRequest {
    pub(crate) receiver: Option<VoterKey>,
    pub(crate) candidate: VoterKey,
    pub(crate) epoch: i32,
    pub(crate) last: LogEnd,
    pub(crate) kind: VoteKind,
}
