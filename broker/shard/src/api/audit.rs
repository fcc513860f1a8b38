//! The audit log: each administrative change, with the user and the address that requested it.
//!
//! The lines are derived from the request and its response, so they are the same whether this node,
//! another one or Apache Kafka has made the change. The client is identified when the request
//! begins, so it cannot avoid the log by disconnecting.

mod access;
mod changes;
mod cluster;
mod groups;
mod settings;
mod topics;

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::slab::Key;
use millrace_net::header::decode_response_header;
use millrace_net::messages::expire_delegation_token::ExpireDelegationTokenRequest;
use millrace_net::messages::renew_delegation_token::RenewDelegationTokenRequest;
use millrace_net::{ApiKey, Message as _};
use millrace_wire::{Reader, Writer};

use self::changes::{Actor, Changes};
use crate::api::Handler;
use crate::context::Control;
use crate::network::{ReplyTo, Request};

/// The audited requests in flight, by connection. Each runs alone on its connection.
pub(super) type AuditedRequests = BTreeMap<Key, AuditedRequest>;

/// A request that is logged when its response is known.
pub(super) struct AuditedRequest {
    request: Request,
    changes: Changes,
}

macro_rules! audited_apis {
    ($($key:ident => $describe:path,)*) => {
        /// Whether requests of this API can appear in the audit log.
        pub(super) const fn is_audited(api: ApiKey) -> bool {
            matches!(api, $(ApiKey::$key)|*)
        }

        impl AuditedRequest {
            /// Logs the request. `response` is the body of the response, if there is one.
            fn log(self, response: Option<&[u8]>) {
                match self.request.to.api {
                    $(ApiKey::$key => self.log_with($describe, response),)*
                    api => debug_assert!(false, "{api:?} is not audited"),
                }
            }
        }
    };
}

audited_apis! {
    CreateTopics => topics::create,
    DeleteTopics => topics::delete,
    CreatePartitions => topics::create_partitions,
    DeleteRecords => topics::delete_records,
    WriteTxnMarkers => topics::write_markers,
    InitProducerId => topics::fence_producers,
    AlterConfigs => settings::replace,
    IncrementalAlterConfigs => settings::alter,
    AlterClientQuotas => settings::alter_quotas,
    CreateAcls => access::create_acls,
    DeleteAcls => access::delete_acls,
    AlterUserScramCredentials => access::alter_credentials,
    CreateDelegationToken => access::create_token,
    RenewDelegationToken => access::renew_token,
    ExpireDelegationToken => access::expire_token,
    DeleteGroups => groups::delete,
    LeaveGroup => groups::remove_members,
    OffsetCommit => groups::reset_offsets,
    OffsetDelete => groups::delete_offsets,
    AlterShareGroupOffsets => groups::reset_share_offsets,
    DeleteShareGroupOffsets => groups::delete_share_offsets,
    ElectLeaders => cluster::elect_leaders,
    AlterPartitionReassignments => cluster::reassign,
    AlterReplicaLogDirs => cluster::move_replicas,
    UpdateFeatures => cluster::update_features,
    UnregisterBroker => cluster::unregister_broker,
    UnregisterController => cluster::unregister_controller,
    AddRaftVoter => cluster::add_voter,
    RemoveRaftVoter => cluster::remove_voter,
}

impl AuditedRequest {
    /// Decodes the request and its response body, and logs the changes that `describe` finds.
    fn log_with<R: millrace_net::Request>(
        mut self,
        describe: fn(&mut Changes, R, Option<R::Response>),
        response: Option<&[u8]>,
    ) {
        // A broker forwards requests without decoding them. A malformed one has changed nothing.
        let Ok(body) = self.request.decode() else { return };
        let version = self.request.to.version;
        let response =
            response.and_then(|body| R::Response::decode(&mut Reader::new(body), version).ok());

        describe(&mut self.changes, body, response);
        self.changes.log();
    }
}

impl Handler<'_> {
    /// Identifies the sender of a request. In an Envelope, that is the original client.
    pub(super) fn actor(&self, to: &ReplyTo) -> Actor {
        let client = self.network.client(to.client);
        let envelope = client.and_then(|client| client.envelope.as_ref());
        let forwarder = envelope.and_then(|envelope| self.network.client(envelope.client));

        Actor {
            api: to.api,
            user: client.map(|client| client.principal.clone()),
            address: client.map(|client| client.peer.ip()),
            client_id: client.and_then(|client| client.client_id()).map(changes::shortened),
            forwarded_by: forwarder.map(|broker| broker.peer.ip()),
        }
    }

    /// Remembers an administrative request. One of the functions below must end its audit.
    pub(super) fn begin_audit(&mut self, request: &Request) {
        let to = &request.to;
        if !self.is_administrative(to) {
            return;
        }

        let image = Arc::clone(&self.cx.image);
        let changes = Changes::new(self.actor(to), image, self.token_id_in(request));
        self.api.audited.insert(to.client, AuditedRequest { request: request.clone(), changes });
    }

    /// Forgets a request that has not run.
    pub(super) fn cancel_audit(&mut self, to: &ReplyTo) {
        self.api.audited.remove(&to.client);
    }

    /// Logs a request, if it is audited, with the response that `encode` writes.
    pub(super) fn end_audit(&mut self, to: &ReplyTo, encode: impl FnOnce(&mut Writer, i16)) {
        if let Some(audited) = self.api.audited.remove(&to.client) {
            let mut body = Writer::new();
            encode(&mut body, to.version);
            audited.log(body.finish().ok().as_deref());
        }
    }

    /// Logs a request that may or may not have taken effect.
    pub(super) fn end_audit_in_doubt(&mut self, to: &ReplyTo) {
        if let Some(audited) = self.api.audited.remove(&to.client) {
            audited.log(None);
        }
    }

    /// Logs a request with the controller's response, which includes its header.
    pub(super) fn end_forwarded_audit(&mut self, to: &ReplyTo, frame: Option<&[u8]>) {
        let Some(audited) = self.api.audited.remove(&to.client) else { return };
        // The active controller forwards requests to itself, and has logged this one already.
        if frame.is_some() && self.cx.control == Control::Elected {
            return;
        }

        audited.log(frame.and_then(|frame| {
            let mut reader = Reader::new(frame);
            decode_response_header(&mut reader, to.api, to.version).ok()?;
            frame.get(reader.position()..)
        }));
    }

    /// Applications and nodes use some of the audited APIs for their regular work. Only the sender
    /// distinguishes an operator's request from theirs.
    fn is_administrative(&self, to: &ReplyTo) -> bool {
        let client = self.network.client(to.client);
        let client_id = client.and_then(|client| client.client_id()).unwrap_or_default();

        #[expect(clippy::wildcard_enum_match_arm, reason = "the others have only one use")]
        match to.api {
            ApiKey::OffsetCommit | ApiKey::InitProducerId => {
                client_id.starts_with("adminclient") || client_id == "millrace-cli"
            }
            // The suffix is that of a transaction coordinator of Apache Kafka.
            ApiKey::WriteTxnMarkers => {
                !self.network.is_node(to.client) && !client_id.ends_with("-txn-marker-sender")
            }
            api => is_audited(api),
        }
    }

    /// Returns the id of the delegation token that a request names by its secret.
    fn token_id_in(&self, request: &Request) -> Option<String> {
        let secret = if request.to.api == ApiKey::RenewDelegationToken {
            request.decode::<RenewDelegationTokenRequest>().ok()?.hmac
        } else if request.to.api == ApiKey::ExpireDelegationToken {
            request.decode::<ExpireDelegationTokenRequest>().ok()?.hmac
        } else {
            return None;
        };
        self.find_token_id(&secret)
    }
}
