//! Parked requests, which wait for partitions, the controller, new records or a timeout.
//!
//! All parked requests live in one slab, and results find them by ticket. The ticket of a completed
//! request matches nothing, so late results are harmless.

use std::sync::Arc;

use bytes::Bytes;
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Chunk, Mono, ShardId};

use crate::api::audit::is_audited;
use crate::api::handlers::fetch::{REPLAY_SWEEP_TIMER, SESSION_SWEEP_TIMER};
use crate::api::handlers::produce::deferred::VALIDATION_TIMER;
use crate::api::{Handler, handlers};
use crate::context::{
    AdminResponse, Forwarded, MetadataLogResponse, OwnerRequest, OwnerResponse, PartitionId,
};
use crate::coordinators::CoordinatorsMut;
use crate::metadata::{MetadataMessage, MetadataReply};
use crate::network::{ReplyTo, Request};
use crate::shared::failover::FailoverJob;

/// The rest of a handler, which runs when the result that the request waits for has arrived.
pub(crate) trait Then<T>: FnOnce(&mut Handler<'_>, &ReplyTo, T) + Send + 'static {}

impl<T, F: FnOnce(&mut Handler<'_>, &ReplyTo, T) + Send + 'static> Then<T> for F {}

/// A parked client request.
pub(crate) enum Pending {
    /// The request waits for appends.
    Produce(Box<handlers::produce::Waiting>),
    /// The request waits for reads or for new records. A fetch session stays here between fetches.
    Fetch(Box<handlers::fetch::Subscription>),
    /// The request waits for share partitions or for new records.
    ShareFetch(Box<handlers::share_fetch::ShareFetch>),
    /// The request found no room for its share session, and is refused at this time.
    ShareLimit(Box<(ReplyTo, Mono)>),
    /// The request waits for one response from each of several partitions.
    Gather(Box<handlers::gather::Waiting>),
    /// The request waits for the turn in which its work continues.
    Slice(Box<ReplyTo>, Box<dyn Then<()>>),
    /// The request waits for this node's controller.
    Admin(Box<handlers::admin::Waiting>),
    /// The request was forwarded to the active controller.
    Forwarded(Box<ReplyTo>),
    /// The request waits for certificates to be loaded.
    Certificates(Box<handlers::alter_configs::Altering>),
    /// The request waits for the transaction coordinator or the group coordinator.
    TxnCommit(Box<handlers::txn_offset_commit::Waiting>),
    /// The request waits for the metadata log on shard 0.
    Metadata(Box<ReplyTo>, Box<dyn Then<MetadataLogResponse>>),
    /// The request waits for this node's failover checks.
    Failover(Box<ReplyTo>, Arc<FailoverJob>),
}

impl Handler<'_> {
    /// Sends a request to the owner of a partition. The response arrives with the ticket.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would copy the request")]
    pub(crate) fn request(
        &mut self,
        partition: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        if request.is_for_coordinator() {
            self.request_by_coordinators(partition, ticket, request);
        } else {
            self.replicas.request(self.cx, partition, ticket, request);
        }
    }

    /// Like [`Self::request`], but the owner may be a coordinator or another broker.
    pub(super) fn request_by_coordinators(
        &mut self,
        partition: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        let Self { coordinators: state, cx, network, replicas, .. } = self;
        CoordinatorsMut { state, cx, network, replicas }.request(partition, ticket, request);
    }

    pub(crate) fn on_response(&mut self, ticket: Ticket, response: OwnerResponse) {
        let key = ticket.request;
        match self.api.requests.get(key) {
            Some(Pending::Produce(_)) => self.on_produce_response(key, ticket.item, response),
            Some(Pending::Fetch(_)) => self.on_fetch_response(key, ticket.item, response),
            Some(Pending::ShareFetch(_)) => self.on_share_response(key, ticket.item, response),
            Some(Pending::Gather(_)) => self.on_gather_response(key, ticket.item, response),
            Some(Pending::TxnCommit(_)) => self.on_txn_commit_response(key, response),
            _ => self.on_stray_response(response),
        }
    }

    /// Completes a request with a response.
    pub(super) fn reply<M: millrace_net::Message>(&mut self, to: &ReplyTo, response: &M) {
        if const { is_audited(M::KEY) } {
            self.end_audit(to, |writer, version| response.encode(writer, version));
        }
        self.network.reply(self.cx, to, response);
    }

    /// Continues an AlterConfigs request whose certificates were loaded or rejected.
    pub(crate) fn on_certificates_reloaded(&mut self, key: Key, error: Option<&str>) {
        if let Some(Pending::Certificates(altering)) = self.api.requests.remove(key) {
            self.alter(*altering, error);
        }
    }

    pub(crate) fn on_metadata_reply(&mut self, reply: MetadataReply) {
        match reply {
            MetadataReply::Forwarded(ticket, response) => self.finish_forwarded(ticket, response),
            MetadataReply::Log(ticket, response) => self.finish_metadata(ticket, response),
        }
    }

    /// Times out the request with the earliest deadline, which must be due.
    pub(crate) fn on_timer(&mut self) {
        let Some(key) = self.api.deadlines.pop_due(self.cx.now.mono) else { return };
        match self.api.requests.get(key) {
            Some(Pending::Slice(..) | Pending::Gather(_)) => self.on_slice_due(key),
            Some(Pending::Fetch(_)) => self.on_fetch_due(key),
            Some(Pending::ShareFetch(_) | Pending::ShareLimit(_)) => self.expire_share_fetch(key),
            Some(Pending::Produce(_)) => self.on_produce_due(key),
            Some(Pending::Failover(..)) => self.on_failover_due(key),
            // The request continues without a result. The controller may still make the change.
            Some(Pending::Admin(_)) => {
                let throttle_ms = 0;
                self.on_admin_response(key, AdminResponse::Done, throttle_ms);
            }
            None if key == VALIDATION_TIMER => self.validate_deferred(),
            None if key == SESSION_SWEEP_TIMER => self.sweep_sessions(),
            None if key == REPLAY_SWEEP_TIMER => self.sweep_replays(),
            _ => {}
        }
    }

    /// Ends the wait of a request for new records. Other requests are not affected.
    pub(crate) fn end_long_poll(&mut self, key: Key) {
        self.expire_fetch(key);
        self.expire_share_fetch(key);
    }

    /// Handles the disconnection of a parked request's client. A fetch is cancelled, a share fetch
    /// only completes its acknowledgements, and all other requests continue.
    pub(crate) fn abandon_request(&mut self, key: Key) {
        self.abandon_fetch(key);
        self.expire_share_fetch(key);
    }

    /// Stores a request until its result arrives, and returns the key for its tickets and
    /// deadlines.
    pub(super) fn park(&mut self, reply_to: &ReplyTo, pending: Pending) -> Key {
        let key = self.api.requests.insert(pending);
        self.network.attach_request(reply_to.client, key);
        key
    }

    /// Discards a response whose request has completed, and removes any waiter that it registered.
    fn on_stray_response(&mut self, response: OwnerResponse) {
        if let OwnerResponse::Read(Ok(done)) = response {
            self.replicas.unwatch(self.cx, done.waiter);
        }
    }

    pub(super) fn set_deadline(&mut self, at: Mono, request: Key) {
        self.api.deadlines.add(at, request);
    }

    pub(super) fn clear_deadline(&mut self, at: Mono, request: Key) {
        self.api.deadlines.remove(at, request);
    }

    /// Forwards a client's request to the active controller.
    pub(super) fn forward(&mut self, request: &Request) {
        let Some(client) = self.network.client(request.to.client) else {
            // The client has disconnected while the request waited for startup or certificates.
            self.cancel_audit(&request.to);
            return self.network.finish_request(request.to.client, request.to.frame_bytes);
        };
        let principal = client.principal.clone();
        let peer = client.peer.ip();
        self.begin_audit(request);

        let key = self.park(&request.to, Pending::Forwarded(Box::new(request.to)));
        let ticket = self.cx.ticket(key, 0);
        let request = Forwarded { frame: request.frame.clone(), principal, peer };
        self.cx.send(ShardId(0), MetadataMessage::Forward { ticket, request });
    }

    /// Relays the controller's response to the client. `None` means that no controller responded.
    fn finish_forwarded(&mut self, ticket: Ticket, response: Option<Bytes>) {
        let Some(Pending::Forwarded(to)) = self.api.requests.remove(ticket.request) else { return };
        self.end_forwarded_audit(&to, response.as_deref());

        if let Some(response) = response {
            let length = i32::try_from(response.len()).unwrap_or(0).to_be_bytes();
            let prefix = Chunk::Bytes(Bytes::copy_from_slice(&length));
            self.network.reply_chunks(self.cx, &to, vec![prefix, Chunk::Bytes(response)]);
        } else {
            // Closing the connection makes the client choose a broker and retry.
            self.network.close_client_after_replies(to.client);
            self.network.finish_silently(self.cx, &to);
        }
    }
}
