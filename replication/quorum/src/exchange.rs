//! Sends requests, and routes incoming requests and responses to the module of the current role.

use millrace_io::Mono;
use millrace_replication::BrokerId;

use crate::calls::Target;
use crate::message::{Fault, Request, Response, ResponseBody, ResponseStatus};
use crate::role::{Role, RoleName};
use crate::vote::VoteRequest;
use crate::{Action, Quorum};

/// How often to poll a node that does not know the leader either, in ms.
const LEADERLESS_MS: u64 = 100;

impl Quorum {
    /// Handles a request. The response is an [`Action::Reply`] with the same ticket, now or later.
    pub fn on_request(&mut self, now: Mono, ticket: u64, request: Request) {
        match request {
            Request::Vote { epoch, .. } if self.exhausts_epochs(epoch) => {
                self.reply(ticket, Some(Fault::InvalidRequest), Response::Vote { granted: false });
            }
            Request::BeginEpoch { leader, epoch, .. } | Request::EndEpoch { leader, epoch, .. }
                if self.exhausts_epochs(epoch) || self.is_impossible_leader(leader, epoch) =>
            {
                self.refuse(ticket, Fault::InvalidRequest);
            }
            Request::Vote { receiver, candidate, epoch, last, kind } => {
                self.on_vote(now, ticket, VoteRequest { receiver, candidate, epoch, last, kind });
            }
            Request::BeginEpoch { epoch, .. } | Request::EndEpoch { epoch, .. }
                if epoch < self.epoch =>
            {
                self.refuse(ticket, Fault::FencedLeaderEpoch);
            }
            Request::BeginEpoch { receiver, leader, epoch, address } => {
                if let Some(address) = address {
                    self.addresses.insert(leader, address);
                }
                self.observe_leader(now, epoch, Some(leader));
                self.on_begin_epoch(now);

                let fault = if self.is_me(receiver) { None } else { Some(Fault::InvalidVoterKey) };
                self.reply(ticket, fault, Response::Nothing);
            }
            Request::EndEpoch { leader, epoch, successors } => {
                self.observe_leader(now, epoch, Some(leader));
                self.on_end_epoch(now, &successors);
                self.reply(ticket, None, Response::Nothing);
            }
            Request::Fetch(fetch) => self.on_fetch(now, ticket, fetch),
            Request::FetchSnapshot { replica, epoch, snapshot, position, bytes_max } => {
                if let Some(fault) = self.leadership_fault(epoch) {
                    self.refuse(ticket, fault);
                } else {
                    self.record_contact(now, replica);
                    // The bootstrap snapshot at offset 0 is local to this node and is never served.
                    if self.snapshot == Some(snapshot) && snapshot.offset > 0 {
                        self.reply(ticket, None, Response::Chunk { snapshot, position, bytes_max });
                    } else {
                        self.refuse(ticket, Fault::SnapshotNotFound);
                    }
                }
            }
            Request::AddVoter { voter, ack } => self.add_voter(now, ticket, voter, ack),
            Request::RemoveVoter(key) => self.remove_voter(now, ticket, key),
            Request::UpdateVoter { epoch, voter } => self.update_voter(now, ticket, epoch, voter),
            // The network layer responds to ApiVersions itself.
            Request::Versions => self.refuse(ticket, Fault::InvalidRequest),
        }

        self.settle(now);
    }

    /// Sends a request if the node's address is known and no request or backoff is pending. Returns
    /// whether it was sent.
    pub(crate) fn request(&mut self, now: Mono, target: Target, request: Request) -> bool {
        if !self.calls.is_free(now, target) {
            if let Some(at) = self.calls.free_at(target) {
                self.wake_at(at);
            }
            return false;
        }

        let (to, address) = match target {
            Target::Node(id) => (Some(id), self.address_of(id)),
            Target::Server(index) => (None, self.config.bootstrap_servers.get(index).cloned()),
        };
        let Some(address) = address else { return false };

        let call = self.calls.begin(target, now.plus_ms(self.config.request_timeout_ms));
        self.emit(Action::Send { call, to, address, request });
        true
    }

    /// Whether adopting `epoch` would leave too few epochs for later elections.
    const fn exhausts_epochs(&self, epoch: i32) -> bool {
        /// The upper half of the epochs is reached only in steps of at most this size.
        const STEP_MAX: i32 = 1_000;
        epoch > i32::MAX / 2 && epoch - STEP_MAX > self.epoch
    }

    /// Whether a request names no node, or a second leader of the current epoch. If the sender is
    /// such a leader, it finds the conflict in the response and stops.
    fn is_impossible_leader(&self, leader: BrokerId, epoch: i32) -> bool {
        leader.0 < 0 || epoch == self.epoch && self.leader.is_some_and(|current| current != leader)
    }

    /// Handles the response to the request `call`. The response to an abandoned request is ignored.
    pub fn on_response(
        &mut self,
        now: Mono,
        call: u64,
        status: ResponseStatus,
        response: ResponseBody,
    ) {
        if let Some(target) = self.calls.end(call) {
            self.calls.record_response(target);
            if let (Some(leader), Some(address)) = (status.leader, status.address.clone())
                && status.epoch >= self.epoch
                && leader != self.me.id
            {
                self.addresses.insert(leader, address);
            }

            let before = (self.role.name(), self.epoch);
            if status.epoch < 0 {
                // Some response types carry no epoch.
                self.dispatch_response(now, target, status.fault, response);
            } else if !self.observe_leader(now, status.epoch, status.leader) {
                // The sender's epoch is stale, so its response is ignored.
                self.pause(now, target);
            } else if before == (self.role.name(), self.epoch) {
                // After a change of role or epoch, the body would belong to the previous role.
                self.dispatch_response(now, target, status.fault, response);
            }
        }

        self.settle(now);
    }

    /// Passes the body of a response to the current role.
    fn dispatch_response(
        &mut self,
        now: Mono,
        target: Target,
        fault: Option<Fault>,
        response: ResponseBody,
    ) {
        match self.role.name() {
            RoleName::Prospective | RoleName::Candidate => {
                // Votes are requested only from voters, never from bootstrap servers.
                let Target::Node(id) = target else { return };
                if fault == Some(Fault::UnsupportedVersion) {
                    // This voter does not support pre-votes.
                    self.skip_pre_vote(now);
                } else {
                    self.count_vote(now, id, response == ResponseBody::Vote { granted: true });
                }
            }
            RoleName::Leader => self.on_response_as_leader(now, target, fault, response),
            RoleName::Resigned => {
                if let (Role::Resigned { resignation, .. }, Target::Node(id)) =
                    (&mut self.role, target)
                {
                    resignation.acknowledged.insert(id);
                }
                self.calls.pause(target, now.plus_ms(LEADERLESS_MS));
            }
            // The response has led to no leader, so the node is polled again after a pause.
            RoleName::Unattached => self.calls.pause(target, now.plus_ms(LEADERLESS_MS)),
            RoleName::Follower => self.on_response_as_follower(now, target, fault, response),
        }
    }

    /// Delays the next request to a node by the retry backoff.
    pub(crate) fn pause(&mut self, now: Mono, target: Target) {
        self.calls.pause(target, now.plus_ms(self.config.retry_backoff_ms));
    }

    /// Handles a request that failed because its connection closed or could not be established.
    pub fn on_lost(&mut self, now: Mono, call: u64) {
        if let Some(target) = self.calls.end(call) {
            self.calls.back_off(now, target, self.config.retry_backoff_ms);
            let is_leader = self.leader.is_some_and(|id| target == Target::Node(id));
            if is_leader && matches!(self.role, Role::Follower(_)) {
                self.on_leader_disconnected(now);
            }
            self.on_lost_as_leader(target);
        }
        self.settle(now);
    }
}
