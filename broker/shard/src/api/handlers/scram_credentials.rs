//! AlterUserScramCredentials and DescribeUserScramCredentials. Source: KIP-554.
//!
//! The client sends a salted password. The broker derives the stored key and the server key from it
//! and then discards it.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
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

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure, outcome_of};
use crate::api::handlers::counts;
use crate::context::{AdminRequest, AdminResponse};
use crate::network::{ReplyTo, scram_id};

/// Builds the metadata record for a credential. If the mechanism is unknown or the iteration count
/// is negative, the keys stay empty and the controller rejects the record.
fn record(upsertion: ScramCredentialUpsertion) -> UserScramCredentialRecord {
    let hash = [Hash::Sha256, Hash::Sha512]
        .into_iter()
        .find(|hash| scram_id(*hash) == upsertion.mechanism);
    let credential =
        hash.zip(u32::try_from(upsertion.iterations).ok()).map(|(hash, iterations)| {
            Credential::of_salted(
                hash,
                &upsertion.salted_password,
                upsertion.salt.to_vec(),
                iterations,
            )
        });
    let (stored_key, server_key) =
        credential.map_or_else(Default::default, |keys| (keys.stored_key, keys.server_key));

    UserScramCredentialRecord {
        name: upsertion.name,
        mechanism: upsertion.mechanism,
        salt: upsertion.salt,
        stored_key: Bytes::from(stored_key),
        server_key: Bytes::from(server_key),
        iterations: upsertion.iterations,
    }
}

impl Handler<'_> {
    pub(crate) fn alter_user_scram_credentials(
        &mut self,
        to: &ReplyTo,
        body: AlterUserScramCredentialsRequest,
    ) {
        // This response is sent if the controller returns no results for the users.
        let failed = users_refused(&body, ErrorCode::KafkaStorageError.code());
        let deletions = body
            .deletions
            .into_iter()
            .map(|deletion| (deletion.name, deletion.mechanism))
            .collect();
        let upsertions = body.upsertions.into_iter().map(record).collect();
        let query = AdminRequest::AlterScramCredentials(deletions, upsertions);

        self.change_metadata(to, query, move |handler, to, result| {
            let AdminResponse::AlteredScramCredentials(results) = result else {
                return handler.reply(to, &failed);
            };

            for (user, _) in results.iter().filter(|(_, result)| result.is_ok()) {
                let action = format!("changed the SCRAM credentials of {user:?}");
                handler.network.audit_change(handler.cx.now.mono, to.client, &action);
            }
            let outcomes = results.into_iter().map(|(user, result)| (user, outcome_of(result)));
            handler.reply(to, &altered(outcomes));
        });
    }

    pub(crate) fn describe_user_scram_credentials(
        &mut self,
        to: &ReplyTo,
        body: DescribeUserScramCredentialsRequest,
    ) {
        let mut users = counts(body.users.into_iter().flatten().map(|user| user.name));
        // A request that names no user describes all of them.
        if users.is_empty() {
            users = self
                .cx
                .image
                .scram_credentials()
                .map(|record| (record.name.clone(), 1))
                .collect_tree();
        }

        let results =
            users.into_iter().map(|(user, count)| self.describe_user(user, count)).collect();
        self.reply(to, &DescribeUserScramCredentialsResponse { results, ..Default::default() });
    }

    /// Describes a user whom the request names `count` times.
    fn describe_user(&self, user: String, count: u32) -> DescribeUserScramCredentialsResult {
        let mut credential_infos = Vec::new();
        if count == 1 {
            let records = self.cx.image.scram_credentials().filter(|record| record.name == user);
            credential_infos.extend(records.map(|record| CredentialInfo {
                mechanism: record.mechanism,
                iterations: record.iterations,
            }));
        }

        let (error_code, error_message) = if count > 1 {
            let reason =
                "Cannot describe SCRAM credentials for the same user twice in a single request";
            failure(ErrorCode::DuplicateResource, format!("{reason}: {user}"))
        } else if credential_infos.is_empty() {
            let reason = "Attempt to describe a user credential that does not exist";
            failure(ErrorCode::ResourceNotFound, format!("{reason}: {user}"))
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
    let deleted = body.deletions.iter().map(|deletion| &deletion.name);
    let users: BTreeSet<_> =
        deleted.chain(body.upsertions.iter().map(|upsertion| &upsertion.name)).collect_tree();
    altered(users.into_iter().map(|user| (user.clone(), (error_code, None))))
}
