//! AlterUserScramCredentials: adds and removes SCRAM credentials. Source: KIP-554.
//!
//! The caller derives the keys from the salted password, so no password reaches this module.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::{Refusal, RefusalKind};
use crate::image::Image;
use crate::record::{Record, RemoveUserScramCredentialRecord, UserScramCredentialRecord};

/// The valid range of the SCRAM iteration count.
pub const SCRAM_ITERATIONS: RangeInclusive<i32> = 4096..=16_384;
/// The protocol ids of SCRAM-SHA-256 and SCRAM-SHA-512.
const MECHANISMS: RangeInclusive<i8> = 1..=2;

/// The result for each user, by user name.
pub type UserResponses = Vec<(String, Result<(), Refusal>)>;

/// Handles AlterUserScramCredentials. Returns the records and one result per user. If one change is
/// rejected, no change for that user is applied.
///
/// `gone` lists the user and mechanism of each credential to delete.
pub fn alter_scram_credentials(
    image: &Image,
    gone: &[(String, i8)],
    set: Vec<UserScramCredentialRecord>,
) -> (Vec<Record>, UserResponses) {
    let mut seen = BTreeSet::new();
    let mut responses: BTreeMap<String, Result<(), Refusal>> = BTreeMap::new();
    let changes = gone
        .iter()
        .map(|(name, mechanism)| (name, *mechanism, None))
        .chain(set.iter().map(|it| (&it.name, it.mechanism, Some(it.iterations))));
    for (name, mechanism, iterations) in changes {
        let is_first = seen.insert((name, mechanism));
        let response = responses.entry(name.clone()).or_insert(Ok(()));
        if response.is_err() {
            continue;
        }
        *response = if is_first {
            check(image, name, mechanism, iterations)
        } else {
            let why = "A user credential cannot be altered twice in the same request";
            Err(Refusal::new(RefusalKind::DuplicateResource, why))
        };
    }
    let is_granted = |name: &str| responses.get(name).is_some_and(Result::is_ok);
    let gone = gone.iter().filter(|(name, _)| is_granted(name)).map(|(name, mechanism)| {
        let (name, mechanism) = (name.clone(), *mechanism);
        Record::RemoveUserScramCredential(RemoveUserScramCredentialRecord { name, mechanism })
    });
    let mut records: Vec<Record> = gone.collect();
    records
        .extend(set.into_iter().filter(|it| is_granted(&it.name)).map(Record::UserScramCredential));
    (records, responses.into_iter().collect())
}

/// Validates one change. `iterations` is `Some` for an upsert and `None` for a deletion.
fn check(image: &Image, name: &str, mechanism: i8, iterations: Option<i32>) -> Result<(), Refusal> {
    let refuse = |kind, why: &str| Err(Refusal::new(kind, why));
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
