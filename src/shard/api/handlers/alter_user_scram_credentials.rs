//! AlterUserScramCredentials, version 0. Source: KIP-554.
//!
//! The client sends a salted password. The broker derives the stored key and the server key from it
//! and then discards it.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
    AlterUserScramCredentialsResult, ScramCredentialUpsertion,
};
use millrace_replication::record::UserScramCredentialRecord;
use millrace_sasl::scram::{Credential, Hash};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::context::{AdminRequest, AdminResponse, SecurityRequest};
use crate::shard::network::{ReplyTo, Request, scram_id};

/// Builds the metadata record for a credential. If the mechanism is unknown or the iteration count
/// is negative, the keys stay empty and the controller rejects the record.
fn record(set: ScramCredentialUpsertion) -> UserScramCredentialRecord {
    let hash = [Hash::Sha256, Hash::Sha512].into_iter().find(|it| scram_id(*it) == set.mechanism);
    let credential = hash.zip(u32::try_from(set.iterations).ok()).map(|(hash, iterations)| {
        Credential::of_salted(hash, &set.salted_password, set.salt.to_vec(), iterations)
    });
    let (stored_key, server_key) =
        credential.map_or_else(Default::default, |it| (it.stored_key, it.server_key));
    UserScramCredentialRecord {
        name: set.name,
        mechanism: set.mechanism,
        salt: set.salt,
        stored_key: Bytes::from(stored_key),
        server_key: Bytes::from(server_key),
        iterations: set.iterations,
    }
}

impl Handler<'_> {
    pub(crate) fn handle_alter_user_scram_credentials(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: AlterUserScramCredentialsRequest = request.decode()?;
        let gone: Vec<_> = body.deletions.into_iter().map(|it| (it.name, it.mechanism)).collect();
        let set: Vec<_> = body.upsertions.into_iter().map(record).collect();
        let users = gone.iter().map(|(name, _)| name).chain(set.iter().map(|it| &it.name));
        let users: BTreeSet<String> = users.cloned().collect();
        let query = AdminRequest::Security(SecurityRequest::AlterScramCredentials(gone, set));
        self.request_and_wait(&request.to, query, Then::AlterScramCredentials(users));
        Ok(())
    }

    pub(super) fn finish_alter_user_scram_credentials(
        &mut self,
        to: &ReplyTo,
        users: BTreeSet<String>,
        reply: AdminResponse,
    ) {
        let result = |user, (error_code, error_message)| AlterUserScramCredentialsResult {
            user,
            error_code,
            error_message,
        };
        let results = if let AdminResponse::AlteredScramCredentials(responses) = reply {
            for (user, _) in responses.iter().filter(|(_, reply)| reply.is_ok()) {
                let did = format!("changed the SCRAM credentials of {user:?}");
                self.network.audit_change(self.cx.now.mono, to.client, &did);
            }
            let responses = responses.into_iter().map(|(user, reply)| {
                let reported = reply
                    .map_or_else(|refusal| (refusal.code(), Some(refusal.message)), |()| (0, None));
                result(user, reported)
            });
            responses.collect()
        } else {
            let failed = ErrorCode::KafkaStorageError.code();
            users.into_iter().map(|user| result(user, (failed, None))).collect()
        };
        let response = AlterUserScramCredentialsResponse { results, ..Default::default() };
        self.network.reply(self.cx, to, &response);
    }
}
