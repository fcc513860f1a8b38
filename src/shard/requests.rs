//! Requests that wait: for partitions' answers, for the controller, for more records, for time.
//!
//! A waiting request lives in one slab; its parts come back with tickets. A ticket of a request
//! that is gone finds nothing, so late answers are harmless.

use std::sync::Arc;

use bytes::Bytes;
use millrace_coordinator::AppendId;
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Chunk, Mono};
use millrace_net::header::{begin_response, finish_frame};
use millrace_net::{ApiKey, ReplySlot};
use millrace_replication::BrokerId;
use millrace_wire::Writer;

use super::cluster::Own;
use super::logins::Refusal;
use super::quotas::report_wait;
use super::token_logins::TokenLogin;
use super::transactions::TxnPending;
use super::{Due, Shard, Turn};
use crate::controller::{AdminRequest, AdminResponse, Charge};
use crate::handlers;
use crate::metrics::slowest::{CLIENT_ID_CHARS_MAX, SLOW_NS_MIN, SlowRequest, Slowest};
use crate::shard::client::Busy;
use crate::shard::message_batch::{Message, OwnerRequest, OwnerResponse, PartitionId};

/// Where the reply to a request goes, and how it is written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    /// The connection.
    pub client: Key,
    /// The reply's place; none for Produce with acks=0.
    pub slot: Option<ReplySlot>,
    /// Echoed.
    pub correlation_id: i32,
    /// The API.
    pub api: ApiKey,
    /// The request's version, and the reply's.
    pub version: i16,
    /// Bytes of the request's frame, given back when it is over.
    pub frame_bytes: usize,
    /// When the request was taken up.
    pub began: Mono,
    /// How long the client has to wait for what its requests before took, ms.
    pub throttle_ms: i32,
    /// From being received to being taken up, ns.
    pub queue_ns: u64,
    /// How long it waited for records, ns.
    pub park_ns: u64,
}

/// The version of what has none: a token of a login without a request around it.
const BARE: i16 = -1;

impl ReplyTo {
    /// The answer to such a token.
    pub(super) const fn bare(client: Key, slot: ReplySlot, frame_bytes: usize, now: Mono) -> Self {
        Self {
            client,
            slot: Some(slot),
            correlation_id: 0,
            api: ApiKey::SaslAuthenticate,
            version: BARE,
            frame_bytes,
            began: now,
            throttle_ms: 0,
            queue_ns: 0,
            park_ns: 0,
        }
    }

    /// True if the answer has no header either.
    pub(super) const fn is_bare(&self) -> bool {
        self.version == BARE
    }
}

/// A request that waits.
#[derive(Debug)]
pub(crate) enum Pending {
    /// For appends.
    Produce(Box<handlers::produce::Waiting>),
    /// For reads, or for more to read.
    Fetch(Box<handlers::fetch::Waiting>),
    /// For answers of several partitions.
    Gather(Box<handlers::gather::Waiting>),
    /// For the controller.
    Admin(Box<handlers::admin::Waiting>),
    /// For group coordinators.
    Groups(Box<handlers::groups::Waiting>),
    /// A coordinator of this shard waits for an append of its own.
    GroupAppend(PartitionId, AppendId),
    /// A coordinator of this shard is being loaded.
    GroupLoad(PartitionId),
    /// A snapshot of a coordinator of this shard is being written.
    GroupSnapshot(PartitionId),
    /// It is being computed what the expressions of a group of this shard stand for.
    GroupResolve(PartitionId, Arc<str>),
    /// A transaction coordinator of this shard waits, or a marker does.
    Transaction(Box<TxnPending>),
    /// The broker itself waits for the controller of its node.
    Own(Box<Own>),
    /// A request about the metadata log waits for whoever has it.
    Metadata(Box<handlers::fetch_metadata::Waiting>),
    /// For the controller's answer to a request that was handed on.
    Forwarded(Box<ReplyTo>),
    /// Batches of a leader are on their way into logs of this shard.
    Replicating(BrokerId),
    /// Offsets of a transaction wait, for its coordinator or the group's.
    TxnCommit(Box<handlers::txn_offset_commit::Waiting>),
    /// A failed login waits to be told.
    Refusal(Box<Refusal>),
    /// What a login with a token is checked by is being hashed.
    TokenLogin(Box<TokenLogin>),
}

impl Shard {
    /// Asks a partition's owner; the answer comes with the ticket, perhaps at once.
    pub(crate) fn request(
        &mut self,
        turn: &mut Turn,
        partition: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        let request = if self.has_peers {
            let Some(request) = self.request_elsewhere(turn, partition, ticket, request) else {
                return;
            };
            request
        } else {
            request
        };
        let owner = super::owner_of(partition, self.setup.shards);
        if owner == self.id {
            self.request_locally(turn, partition, ticket, request);
        } else {
            self.send(owner, Message::OwnerRequest { partition, ticket, request });
        }
    }

    /// Asks the controller to change the cluster's state.
    pub(crate) fn request_from_controller(
        &mut self,
        request: Key,
        query: AdminRequest,
        charge: Option<Charge>,
    ) {
        let ticket = self.ticket(request, 0);
        self.send(millrace_io::ShardId(0), Message::Admin { ticket, request: query, charge });
    }

    /// A ticket for an item of one of this shard's requests.
    pub(crate) const fn ticket(&self, request: Key, item: u32) -> Ticket {
        Ticket { origin: self.id, request, item }
    }

    /// Sends an answer to the shard where its request waits.
    pub(crate) fn respond(&mut self, ticket: Ticket, response: OwnerResponse) {
        if ticket.origin == self.id {
            self.responses.push_back((ticket, response));
        } else {
            self.send(ticket.origin, Message::OwnerResponse { ticket, response });
        }
    }

    /// Makes a request wait. The connection remembers it, to drop it if the client goes.
    pub(crate) fn park(&mut self, reply_to: &ReplyTo, pending: Pending) -> Key {
        let key = self.requests.insert(pending);
        if let Some(client) = self.clients.get_mut(reply_to.client)
            && client.busy == Busy::Exclusive(None)
        {
            client.busy = Busy::Exclusive(Some(key));
        }
        key
    }

    pub(super) fn on_response(&mut self, turn: &mut Turn, ticket: Ticket, response: OwnerResponse) {
        let key = ticket.request;
        match self.requests.get(key) {
            Some(Pending::Produce(_)) => self.on_produce_response(turn, key, ticket.item, response),
            Some(Pending::Fetch(_)) => self.on_fetch_response(turn, key, ticket.item, response),
            Some(Pending::Gather(_)) => self.on_gather_response(turn, key, ticket.item, response),
            Some(Pending::Groups(_)) => self.on_groups_response(turn, key, ticket.item, response),
            Some(Pending::GroupAppend(..)) => self.on_group_append_response(turn, key, response),
            Some(Pending::GroupLoad(_)) => self.on_group_load_response(turn, key, response),
            Some(Pending::Transaction(_)) => self.on_transaction_response(turn, key, response),
            Some(Pending::TxnCommit(_)) => self.on_txn_commit_response(turn, key, response),
            Some(Pending::Replicating(_)) => self.on_replicated(turn, key, response),
            Some(
                Pending::Admin(_)
                | Pending::Own(_)
                | Pending::Metadata(_)
                | Pending::Forwarded(_)
                | Pending::GroupSnapshot(_)
                | Pending::GroupResolve(..)
                | Pending::Refusal(_)
                | Pending::TokenLogin(_),
            )
            | None => {
                self.on_stray_response(response);
            }
        }
    }

    /// An answer whose request is gone. A waiter it set up is taken down again.
    fn on_stray_response(&mut self, response: OwnerResponse) {
        if let OwnerResponse::Read(Ok(done)) = response
            && let Some(waiter) = done.waiter
        {
            self.send(waiter.shard, Message::Unwatch(waiter.key));
        }
    }

    pub(super) fn on_wake(&mut self, turn: &mut Turn, ticket: Ticket) {
        if ticket.origin != self.id {
            self.send(ticket.origin, Message::Wake(ticket));
        } else if let Some(Pending::Fetch(_)) = self.requests.get(ticket.request) {
            self.on_fetch_woken(turn, ticket.request, ticket.item);
        }
    }

    pub(super) fn on_admin_response(
        &mut self,
        turn: &mut Turn,
        ticket: Ticket,
        response: AdminResponse,
        wait_ms: u64,
    ) {
        if let Some(Pending::Transaction(_)) = self.requests.get(ticket.request) {
            self.requests.remove(ticket.request);
            self.on_transaction_ids(turn, &response);
        } else if let Some(Pending::Admin(_)) = self.requests.get(ticket.request)
            && let Some(Pending::Admin(waiting)) = self.requests.remove(ticket.request)
        {
            self.finish_admin(turn, *waiting, response, wait_ms);
        } else if let Some(Pending::Own(_)) = self.requests.get(ticket.request)
            && let Some(Pending::Own(own)) = self.requests.remove(ticket.request)
        {
            self.on_own_response(*own, response);
        }
    }

    pub(super) fn on_request_due(&mut self, turn: &mut Turn, key: Key) {
        match self.requests.get(key) {
            Some(Pending::Fetch(_)) => self.on_fetch_due(turn, key),
            Some(Pending::Refusal(_)) => {
                if let Some(Pending::Refusal(refusal)) = self.requests.remove(key) {
                    self.on_refusal_due(turn, *refusal);
                }
            }
            Some(Pending::Produce(_)) => self.on_produce_due(turn, key),
            Some(Pending::Admin(_)) => self.on_creation_due(turn, key),
            Some(
                Pending::Forwarded(_)
                | Pending::Own(_)
                | Pending::Metadata(_)
                | Pending::Replicating(_)
                | Pending::Gather(_)
                | Pending::Groups(_)
                | Pending::GroupAppend(..)
                | Pending::GroupLoad(_)
                | Pending::GroupSnapshot(_)
                | Pending::GroupResolve(..)
                | Pending::Transaction(_)
                | Pending::TokenLogin(_)
                | Pending::TxnCommit(_),
            )
            | None => {}
        }
    }

    /// The client of a waiting request is gone.
    pub(super) fn abandon_request(&mut self, turn: &mut Turn, key: Key) {
        if let Some(Pending::Fetch(_)) = self.requests.get(key) {
            self.abandon_fetch(turn, key);
        }
    }

    /// Sets or moves a request's deadline.
    pub(crate) fn set_deadline(&mut self, at: Mono, request: Key) {
        self.deadlines.add(at, Due::Request(request));
    }

    /// Takes a request's deadline back.
    pub(crate) fn clear_deadline(&mut self, at: Mono, request: Key) {
        self.deadlines.remove(at, Due::Request(request));
    }

    /// Replies with a body, and ends the request.
    pub(crate) fn reply(
        &mut self,
        turn: &mut Turn,
        to: &ReplyTo,
        body: impl FnOnce(&mut Writer, i16),
    ) {
        let mut writer = begin_response(to.api, to.version, to.correlation_id);
        let header_bytes = writer.as_slice().len();
        body(&mut writer, to.version);
        let mut frame = finish_frame(writer);
        if to.throttle_ms > 0 {
            report_wait(&mut frame, to, header_bytes);
        }
        if let Some(slot) = to.slot
            && let Some(client) = self.clients.get_mut(to.client)
        {
            client.connection.reply_frame(slot, frame);
            self.end_request(turn, to);
        } else {
            self.reply_chunks(turn, to, vec![Chunk::Bytes(Bytes::from(frame))]);
        }
    }

    /// Replies with finished chunks, prefix and header included, and ends the request.
    pub(crate) fn reply_chunks(&mut self, turn: &mut Turn, to: &ReplyTo, chunks: Vec<Chunk>) {
        if let Some(slot) = to.slot
            && let Some(client) = self.clients.get_mut(to.client)
        {
            client.connection.reply(slot, chunks);
        } else {
            self.reply_in_envelope(turn, to, &chunks);
        }
        self.end_request(turn, to);
    }

    fn end_request(&mut self, turn: &mut Turn, to: &ReplyTo) {
        let took_ns = turn.now.mono.since(to.began);
        self.counters.api(to.api).observe(took_ns);
        self.note_if_slow(turn, to, took_ns);
        self.finish_request(turn, to.client, to.frame_bytes);
    }

    /// Hands a request to the recorder of slow ones, unless it is faster than all in there.
    fn note_if_slow(&mut self, turn: &Turn, to: &ReplyTo, took_ns: u64) {
        let work_ns = took_ns.saturating_sub(to.park_ns);
        let period = Slowest::period_of(turn.now.mono);
        if period != self.slow_period {
            (self.slow_period, self.slow_ns_min) = (period, SLOW_NS_MIN);
        }
        if to.queue_ns + work_ns <= self.slow_ns_min {
            return;
        }
        let Some(client) = self.clients.get(to.client) else { return };
        let name = client.client_id().unwrap_or_default();
        self.slow_ns_min = self.counters.slowest.note(SlowRequest {
            api: to.api,
            client_id: name.chars().take(CLIENT_ID_CHARS_MAX).collect(),
            peer: client.peer,
            ended: turn.now.mono,
            queue_ns: to.queue_ns,
            work_ns,
            park_ns: to.park_ns,
        });
    }

    /// Ends a request that owes no reply.
    pub(crate) fn finish_silently(&mut self, turn: &mut Turn, to: &ReplyTo) {
        self.reply_chunks(turn, to, Vec::new());
    }
}
