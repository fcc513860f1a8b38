//! AlterClientQuotas: validates quota changes and builds their records.
//!
//! Source: KIP-546, KIP-612 (IP quotas).

use std::collections::BTreeSet;
use std::net::IpAddr;

use millrace_collections::CollectTree as _;

use super::{Decision, Mode, Refusal, RefusalKind, count_occurrences};
use crate::image::{Image, QuotaEntity};
use crate::record::{ClientQuotaRecord, EntityField, Record};

/// Entity type of users.
pub const USER: &str = "user";
/// Entity type of client ids.
pub const CLIENT_ID: &str = "client-id";
/// Entity type of IP addresses.
pub const IP: &str = "ip";

/// The valid values of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueKind {
    /// Any number above zero.
    Double,
    /// A positive integer that fits in 64 bits.
    Long,
    /// A positive integer that fits in 32 bits.
    Int,
}

/// The quota keys that are valid for users and client ids.
const CLIENT_KEYS: [(&str, ValueKind); 4] = [
    ("consumer_byte_rate", ValueKind::Long),
    ("controller_mutation_rate", ValueKind::Double),
    ("producer_byte_rate", ValueKind::Long),
    ("request_percentage", ValueKind::Double),
];
/// The quota keys that are valid for IP addresses.
const IP_KEYS: [(&str, ValueKind); 1] = [("connection_creation_rate", ValueKind::Int)];

/// The tolerance within which a value counts as an integer. Kafka uses the same tolerance.
const EPSILON: f64 = 1e-6;

/// The quota changes for one entity.
#[derive(Clone, Debug, PartialEq)]
pub struct AlterQuota {
    /// The entity's types and names, in request order. `None` is the default entity of a type.
    pub entity: Vec<(String, Option<String>)>,
    /// The quota keys and their new values. `None` removes the quota.
    pub changes: Vec<(String, Option<f64>)>,
}

/// Handles AlterClientQuotas. Each entity succeeds or fails independently.
pub fn alter_client_quotas(image: &Image, requests: &[AlterQuota], mode: Mode) -> Decision<()> {
    let entity_of =
        |request: &AlterQuota| request.entity.iter().cloned().collect_tree::<QuotaEntity>();
    let counts = count_occurrences(requests.iter().map(entity_of));

    let mut decision = Decision::with_capacity(requests.len());
    for request in requests {
        let entity = entity_of(request);
        let response = if counts[&entity] > 1 {
            Err(refuse("each entity may appear only once"))
        } else {
            plan(image, &entity, request)
        };
        decision.responses.push(response.map(|records| decision.records.extend(records)));
    }
    decision.in_mode(mode)
}

fn refuse(message: impl Into<String>) -> Refusal {
    Refusal::new(RefusalKind::InvalidRequest, message)
}

/// Returns the records for one entity's quota changes. A value of `None` removes a quota.
fn plan(image: &Image, entity: &QuotaEntity, request: &AlterQuota) -> Result<Vec<Record>, Refusal> {
    // `entity` is a map built from the request's list, so a repeated type makes it shorter.
    if entity.len() != request.entity.len() {
        return Err(refuse("each entity type may appear only once"));
    }

    let keys = check_entity(entity)?;
    let current = image.quota(entity);
    let mut records = Vec::new();
    let mut changed = BTreeSet::new();
    for (key, value) in &request.changes {
        if !changed.insert(key) {
            return Err(refuse(format!("quota '{key}' is given more than once")));
        }
        let is_set = current.is_some_and(|current| current.contains_key(key));
        match value {
            Some(value) => check_value(keys, key, *value)?,
            None if !is_set => continue,
            None => {}
        }

        let fields = entity.iter().map(|(kind, name)| EntityField {
            entity_type: kind.clone(),
            entity_name: name.clone(),
        });
        records.push(Record::ClientQuota(ClientQuotaRecord {
            entity: fields.collect(),
            key: key.clone(),
            value: value.unwrap_or(0.0),
            remove: value.is_none(),
        }));
    }
    Ok(records)
}

/// Validates an entity and returns the quota keys that apply to it.
fn check_entity(entity: &QuotaEntity) -> Result<&'static [(&'static str, ValueKind)], Refusal> {
    if entity.is_empty() {
        return Err(refuse("a quota entity must specify a user, a client id or an IP address"));
    }
    for (kind, name) in entity {
        if ![USER, CLIENT_ID, IP].contains(&kind.as_str()) {
            return Err(refuse(format!("entity type '{kind}' must be user, client-id or ip")));
        }
        if name.as_deref() == Some("") {
            return Err(refuse(format!("the name of a {kind} may not be empty")));
        }
    }

    let Some(address) = entity.get(IP) else { return Ok(&CLIENT_KEYS) };
    if entity.len() > 1 {
        return Err(refuse("an ip entity cannot be combined with a user or a client id"));
    }
    match address {
        Some(address) if !is_ip_address(address) => {
            Err(refuse(format!("'{address}' is not an IP address")))
        }
        Some(_) | None => Ok(&IP_KEYS),
    }
}

/// Whether the text is an IP address. Kafka also accepts resolvable host names, but this crate does
/// no I/O and cannot resolve them.
fn is_ip_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok()
}

fn check_value(keys: &[(&str, ValueKind)], key: &str, value: f64) -> Result<(), Refusal> {
    let Some((_, kind)) = keys.iter().find(|(name, _)| *name == key) else {
        return Err(refuse(format!("'{key}' is not a valid quota for this entity type")));
    };
    if value.is_nan() || value <= 0.0 {
        return Err(refuse(format!("quota '{key}' is {value}, must be above 0")));
    }

    // The limits are `i64::MAX` and `i32::MAX`.
    let (max, bits) = match kind {
        ValueKind::Double => return Ok(()),
        ValueKind::Long => (9.223_372_036_854_776e18, 64),
        ValueKind::Int => (2_147_483_647.0, 32),
    };
    let has_fraction = ((value + EPSILON).floor() - value).abs() > EPSILON;
    if value > max || has_fraction {
        let message = format!("quota '{key}' is {value}, must be a {bits}-bit integer");
        return Err(refuse(message));
    }
    Ok(())
}
