//! AlterUserScramCredentials: adds and removes SCRAM credentials. Source: KIP-554.
//!
//! The caller derives the keys from the salted password, so no password reaches this module.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use millrace_collections::CollectTree as _;

use super::{Refusal, RefusalKind};
use crate::Principal;
use crate::image::Image;
use crate::record::{
    Record, RemoveDelegationTokenRecord, RemoveUserScramCredentialRecord, UserScramCredentialRecord,
};

/// The valid range of the SCRAM iteration count.
pub(crate) const SCRAM_ITERATIONS: RangeInclusive<i32> = 4096..=16_384;
/// The protocol ids of SCRAM-SHA-256 and SCRAM-SHA-512.
const MECHANISMS: RangeInclusive<i8> = 1..=2;

/// The result for each user, by user name.
pub type UserResponses = Vec<(String, Result<(), Refusal>)>;

/// Handles AlterUserScramCredentials. Returns the records and one result per user. If one change is
/// rejected, no change for that user is applied.
///
/// `deletions` lists the user and mechanism of each credential to delete. A user that is left
/// without credentials also loses its delegation tokens.
pub fn alter_scram_credentials(
    image: &Image,
    deletions: &[(String, i8)],
    upserts: Vec<UserScramCredentialRecord>,
) -> (Vec<Record>, UserResponses) {
    let mut seen = BTreeSet::new();
    let mut responses: BTreeMap<String, Result<(), Refusal>> = BTreeMap::new();
    let changes = deletions.iter().map(|(name, mechanism)| (name, *mechanism, None)).chain(
        upserts.iter().map(|upsert| (&upsert.name, upsert.mechanism, Some(upsert.iterations))),
    );

    for (name, mechanism, iterations) in changes {
        let is_first = seen.insert((name, mechanism));
        let response = responses.entry(name.clone()).or_insert(Ok(()));
        if response.is_err() {
            continue;
        }
        *response = if is_first {
            check(image, name, mechanism, iterations)
        } else {
            let message = "A user credential cannot be altered twice in the same request";
            Err(Refusal::new(RefusalKind::DuplicateResource, message))
        };
    }

    let is_accepted = |name: &str| responses.get(name).is_some_and(Result::is_ok);
    let deletions =
        deletions.iter().filter(|(name, _)| is_accepted(name)).map(|(name, mechanism)| {
            let name = name.clone();
            let mechanism = *mechanism;
            Record::RemoveUserScramCredential(RemoveUserScramCredentialRecord { name, mechanism })
        });
    let mut records: Vec<Record> = deletions.collect();
    records.extend(
        upserts
            .into_iter()
            .filter(|upsert| is_accepted(&upsert.name))
            .map(Record::UserScramCredential),
    );
    records.extend(remove_orphaned_tokens(image, &records));
    (records, responses.into_iter().collect())
}

/// Returns the records that remove the tokens of the users whose last credential `changes` delete.
fn remove_orphaned_tokens(image: &Image, changes: &[Record]) -> Vec<Record> {
    let mut deleted = BTreeSet::new();
    let mut upserted = BTreeSet::new();
    for change in changes {
        if let Record::RemoveUserScramCredential(credential) = change {
            deleted.insert((credential.name.as_str(), credential.mechanism));
        } else if let Record::UserScramCredential(credential) = change {
            upserted.insert(credential.name.as_str());
        }
    }

    let keeps_credential = |user: &str| {
        upserted.contains(user)
            || MECHANISMS.into_iter().any(|mechanism| {
                image.scram_credential(user, mechanism).is_some()
                    && !deleted.contains(&(user, mechanism))
            })
    };
    let owners: BTreeSet<String> = deleted
        .iter()
        .filter(|(user, _)| !keeps_credential(user))
        .map(|(user, _)| Principal::user(user).as_str().to_owned())
        .collect_tree();

    let tokens = image.delegation_tokens().filter(|token| owners.contains(&token.owner));
    tokens
        .map(|token| RemoveDelegationTokenRecord { token_id: token.token_id.clone() })
        .map(Record::RemoveDelegationToken)
        .collect()
}

/// Validates one change. `iterations` is `Some` for an upsert and `None` for a deletion.
fn check(image: &Image, name: &str, mechanism: i8, iterations: Option<i32>) -> Result<(), Refusal> {
    let refuse = |kind, message: &str| Err(Refusal::new(kind, message));
    if name.is_empty() {
        return refuse(RefusalKind::UnacceptableCredential, "Username must not be empty");
    }
    if !MECHANISMS.contains(&mechanism) {
        return refuse(RefusalKind::UnsupportedSaslMechanism, "Unknown SCRAM mechanism");
    }
    match iterations {
        None if image.scram_credential(name, mechanism).is_none() => refuse(
            RefusalKind::ResourceNotFound,
            "Attempt to delete a user credential that does not exist",
        ),
        Some(iterations) if iterations < *SCRAM_ITERATIONS.start() => {
            refuse(RefusalKind::UnacceptableCredential, "Too few iterations")
        }
        Some(iterations) if iterations > *SCRAM_ITERATIONS.end() => {
            refuse(RefusalKind::UnacceptableCredential, "Too many iterations")
        }
        None | Some(_) => Ok(()),
    }
}
