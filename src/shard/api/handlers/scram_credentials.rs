//! AlterUserScramCredentials and DescribeUserScramCredentials. Source: KIP-554.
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
use millrace_net::messages::describe_user_scram_credentials::{
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
};
use millrace_replication::record::UserScramCredentialRecord;
use millrace_sasl::scram::{Credential, Hash};

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{Outcome, failure, outcome_of};
use crate::shard::api::handlers::counts;
use crate::shard::context::{AdminRequest, AdminResponse};
use crate::shard::network::{ReplyTo, scram_id};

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
    pub(crate) fn alter_user_scram_credentials(
        &mut self,
        to: &ReplyTo,
        body: AlterUserScramCredentialsRequest,
    ) {
        let failed = users_refused(&body, ErrorCode::KafkaStorageError.code());
        let gone = body.deletions.into_iter().map(|it| (it.name, it.mechanism)).collect();
        let set = body.upsertions.into_iter().map(record).collect();
        let query = AdminRequest::AlterScramCredentials(gone, set);
        self.change_metadata(to, query, move |handler, to, result| {
            let AdminResponse::AlteredScramCredentials(results) = result else {
                return handler.reply(to, &failed);
            };
            for (user, _) in results.iter().filter(|(_, result)| result.is_ok()) {
                let did = format!("changed the SCRAM credentials of {user:?}");
                handler.network.audit_change(handler.cx.now.mono, to.client, &did);
            }
            handler.reply(to, &altered(results.into_iter().map(|it| (it.0, outcome_of(it.1)))));
        });
    }

    pub(crate) fn describe_user_scram_credentials(
        &mut self,
        to: &ReplyTo,
        body: DescribeUserScramCredentialsRequest,
    ) {
        let mut users = counts(body.users.into_iter().flatten().map(|user| user.name));
        if users.is_empty() {
            users = self.cx.image.scram_credentials().map(|it| (it.name.clone(), 1)).collect();
        }
        let results = users.into_iter().map(|it| self.describe_user(it.0, it.1)).collect();
        self.reply(to, &DescribeUserScramCredentialsResponse { results, ..Default::default() });
    }

    fn describe_user(&self, user: String, count: u32) -> DescribeUserScramCredentialsResult {
        let own = self.cx.image.scram_credentials().filter(|it| it.name == user && count == 1);
        let infos =
            own.map(|it| CredentialInfo { mechanism: it.mechanism, iterations: it.iterations });
        let credential_infos: Vec<_> = infos.collect();
        let (error_code, error_message) = if count > 1 {
            let why =
                "Cannot describe SCRAM credentials for the same user twice in a single request";
            failure(ErrorCode::DuplicateResource, format!("{why}: {user}"))
        } else if credential_infos.is_empty() {
            let why = "Attempt to describe a user credential that does not exist";
            failure(ErrorCode::ResourceNotFound, format!("{why}: {user}"))
        } else {
            (0, None)
        };
        DescribeUserScramCredentialsResult { user, error_code, error_message, credential_infos }
    }
}

fn altered(users: impl Iterator<Item = (String, Outcome)>) -> AlterUserScramCredentialsResponse {
    let results = users.map(|(user, (error_code, error_message))| {
        AlterUserScramCredentialsResult { user, error_code, error_message }
    });
    AlterUserScramCredentialsResponse { results: results.collect(), ..Default::default() }
}

pub(super) fn users_refused(
    body: &AlterUserScramCredentialsRequest,
    error_code: i16,
) -> AlterUserScramCredentialsResponse {
    let gone = body.deletions.iter().map(|it| &it.name);
    let users: BTreeSet<_> = gone.chain(body.upsertions.iter().map(|it| &it.name)).collect();
    altered(users.into_iter().map(|user| (user.clone(), (error_code, None))))
}
