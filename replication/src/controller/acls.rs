//! CreateAcls and DeleteAcls: decides which access control entries are stored.
//!
//! This module does not authorize requests. The numeric constants are the ids of the Kafka
//! protocol. Source: KIP-140, KIP-290, KIP-801.

use std::collections::BTreeSet;

use millrace_collections::SharedSort as _;

use super::{Refusal, RefusalKind};
use crate::image::{AccessControlEntry, Image};
use crate::principal::Principal;
use crate::record::{Record, RemoveAccessControlEntryRecord};

/// The filter value that matches every type.
const ANY: i8 = 1;
/// The filter pattern type that matches every entry that applies to a name.
const MATCH: i8 = 2;
/// The pattern type of an entry that applies to one name, or to all names if it is the wildcard.
const LITERAL: i8 = 3;
/// The pattern type of an entry that applies to all names with a prefix.
const PREFIXED: i8 = 4;
/// The resource type of the cluster, and its only valid resource name.
const CLUSTER: i8 = 4;
const CLUSTER_NAME: &str = "kafka-cluster";
/// The resource name that matches all resources.
const WILDCARD: &str = "*";

/// Selects access control entries. A field that is [`None`] or 1 (`ANY`) matches every entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclFilter {
    /// The resource type: 2 topic, 3 group, 4 cluster, 5 transactional id, 6 delegation token, 7
    /// user.
    pub resource_type: i8,
    /// The resource's name.
    pub resource_name: Option<String>,
    /// The pattern type: 3 literal, 4 prefixed, or 2 to match every entry that applies to the name.
    pub pattern_type: i8,
    /// The principal that the entry applies to.
    pub principal: Option<String>,
    /// The client host that the entry applies to.
    pub host: Option<String>,
    /// The operation's id in the Kafka protocol.
    pub operation: i8,
    /// The permission type: 2 deny, 3 allow.
    pub permission_type: i8,
}

impl AclFilter {
    /// Whether the filter matches an entry.
    pub fn matches(&self, entry: &AccessControlEntry) -> bool {
        let is_kind = |wanted: i8, kind: i8| wanted == ANY || wanted == kind;
        let is_text = |wanted: &Option<String>, text: &str| {
            wanted.as_ref().is_none_or(|wanted| wanted == text)
        };

        is_kind(self.resource_type, entry.resource_type)
            && is_kind(self.operation, entry.operation)
            && is_kind(self.permission_type, entry.permission_type)
            && is_text(&self.principal, &entry.principal)
            && is_text(&self.host, &entry.host)
            && self.matches_resource(entry)
    }

    /// Returns the entries of an image that the filter matches, in id order.
    pub fn select<'a>(&self, image: &'a Image) -> impl Iterator<Item = &'a AccessControlEntry> {
        let mut candidates: Vec<_> = match &self.resource_name {
            Some(name) if self.pattern_type != MATCH => {
                image.acls_named(name, self.principal.as_deref()).collect()
            }
            Some(_) | None => image.acls().collect(),
        };
        candidates.sort_shared_by_key(|entry| entry.id);
        candidates.into_iter().filter(|entry| self.matches(entry))
    }

    fn matches_resource(&self, entry: &AccessControlEntry) -> bool {
        let pattern_name = entry.resource_name.as_str();
        match (self.resource_name.as_deref(), self.pattern_type) {
            (None, ANY | MATCH) => true,
            (Some(name), ANY) => name == pattern_name,
            (Some(name), MATCH) if entry.pattern_type == LITERAL => {
                name == pattern_name || pattern_name == WILDCARD
            }
            (Some(name), MATCH) => name.starts_with(pattern_name),
            (name, pattern) => {
                pattern == entry.pattern_type && name.is_none_or(|name| name == pattern_name)
            }
        }
    }
}

/// Handles CreateAcls. The entries must already have ids. A duplicate of an existing entry succeeds
/// and produces no record.
pub fn create_acls(
    image: &Image,
    entries: Vec<AccessControlEntry>,
) -> (Vec<Record>, Vec<Result<(), Refusal>>) {
    let mut records = Vec::new();
    let mut added = BTreeSet::new();
    let responses = entries.into_iter().map(|entry| {
        check(&entry)?;
        let new_key = key(&entry);
        let exists = image.acls_like(&entry).any(|stored| key(stored) == new_key);
        if !exists && added.insert(new_key) {
            records.push(Record::AccessControlEntry(entry));
        }
        Ok(())
    });

    let responses = responses.collect();
    (records, responses)
}

/// An entry without its id. Entries that differ only in their ids are duplicates.
type EntryKey = ([i8; 4], String, String, String);

fn key(entry: &AccessControlEntry) -> EntryKey {
    let numbers = [entry.resource_type, entry.pattern_type, entry.operation, entry.permission_type];
    (numbers, entry.resource_name.clone(), entry.principal.clone(), entry.host.clone())
}

fn check(entry: &AccessControlEntry) -> Result<(), Refusal> {
    let refuse = |message: String| Err(Refusal::new(RefusalKind::InvalidRequest, message));
    let name = entry.resource_name.as_str();
    if entry.resource_type == CLUSTER && name != CLUSTER_NAME {
        return refuse(format!("The only valid name for the CLUSTER resource is {CLUSTER_NAME}"));
    }
    if name.is_empty() {
        return refuse("Invalid empty resource name".to_owned());
    }

    // The ranges omit the ids for unknown values and those that only a filter may use.
    for (field, number, valid) in [
        ("resourceType", entry.resource_type, 2..=7),
        ("patternType", entry.pattern_type, LITERAL..=PREFIXED),
        ("operation", entry.operation, 2..=15),
        ("permissionType", entry.permission_type, 2..=3),
    ] {
        if !valid.contains(&number) {
            return refuse(format!("Invalid {field} {number}"));
        }
    }

    if Principal::parse(&entry.principal).is_none() {
        let principal = &entry.principal;
        return refuse(format!(
            "Could not parse principal from `{principal}` (no colon is present separating the \
             principal type from the principal name)"
        ));
    }
    Ok(())
}

/// Handles DeleteAcls. An entry that matches several filters is returned for each of them but
/// removed only once.
pub fn delete_acls(
    image: &Image,
    filters: &[AclFilter],
) -> Result<(Vec<Record>, Vec<Vec<AccessControlEntry>>), Refusal> {
    /// The limit on the copies of ACLs that an earlier filter of the request has matched too.
    const REPEATED_BYTES_MAX: usize = 16 << 20;
    let mut removed = BTreeSet::new();
    let mut responses = Vec::new();
    let mut repeated_bytes = 0;

    for filter in filters {
        let matching: Vec<_> = filter.select(image).cloned().collect();
        for entry in &matching {
            if !removed.insert(entry.id) {
                let text_bytes =
                    entry.resource_name.len() + entry.principal.len() + entry.host.len();
                repeated_bytes += size_of_val(entry) + text_bytes;
            }
        }
        if repeated_bytes > REPEATED_BYTES_MAX {
            let message = "too many filters match the same ACLs";
            return Err(Refusal::new(RefusalKind::InvalidRequest, message));
        }
        responses.push(matching);
    }

    let remove = |id| Record::RemoveAccessControlEntry(RemoveAccessControlEntryRecord { id });
    Ok((removed.into_iter().map(remove).collect(), responses))
}

#[cfg(test)]
mod tests {
    use millrace_wire::Uuid;

    use super::*;
    use crate::ImageDraft;

    /// Returns an entry that allows Read on a topic. Pattern type 3 is literal, and 4 is prefixed.
    fn entry(id: u128, principal: &str, pattern_type: i8, name: &str) -> AccessControlEntry {
        AccessControlEntry {
            id: Uuid(id),
            resource_type: 2,
            resource_name: name.to_owned(),
            pattern_type,
            principal: principal.to_owned(),
            host: "*".to_owned(),
            operation: 3,
            permission_type: 3,
        }
    }

    fn filter(pattern_type: i8, name: Option<&str>, principal: Option<&str>) -> AclFilter {
        AclFilter {
            resource_type: 2,
            resource_name: name.map(str::to_owned),
            pattern_type,
            principal: principal.map(str::to_owned),
            host: None,
            operation: 1,
            permission_type: 1,
        }
    }

    fn image(records: &[Record]) -> std::sync::Arc<Image> {
        let mut draft = ImageDraft::new(&Image::empty());
        for (record, offset) in records.iter().zip(0..) {
            draft.replay(offset, record).unwrap();
        }
        draft.finish().0
    }

    #[test]
    fn the_same_entry_twice_is_one_record() {
        let entries = vec![entry(1, "User:a", 3, "t"), entry(2, "User:a", 3, "t")];
        let (records, responses) = create_acls(&Image::empty(), entries.clone());
        assert_eq!((records.len(), responses), (1, vec![Ok(()), Ok(())]));
        assert!(create_acls(&image(&records), entries).0.is_empty());
    }

    #[test]
    fn invalid_entries_are_rejected() {
        let valid = entry(1, "User:a", 3, "t");
        // Resource type 4 is the cluster, whose name is fixed. The other ids are only for filters.
        let invalid = [
            AccessControlEntry { resource_name: String::new(), ..valid.clone() },
            AccessControlEntry { resource_type: 4, ..valid.clone() },
            AccessControlEntry { resource_type: 1, ..valid.clone() },
            AccessControlEntry { pattern_type: 2, ..valid.clone() },
            AccessControlEntry { operation: 1, ..valid.clone() },
            AccessControlEntry { permission_type: 1, ..valid.clone() },
            AccessControlEntry { principal: "a".to_owned(), ..valid },
        ];

        let (records, responses) = create_acls(&Image::empty(), invalid.to_vec());
        assert!(records.is_empty() && responses.iter().all(Result::is_err), "{responses:?}");
    }

    #[test]
    fn filters_match_by_pattern_type_name_and_principal() {
        let entries = vec![
            entry(1, "User:a", 3, "abc"),
            entry(2, "User:b", 4, "ab"),
            entry(3, "User:a", 3, "*"),
        ];
        let image = image(&create_acls(&Image::empty(), entries).0);
        let matching_ids = |filter| {
            let (records, responses) = delete_acls(&image, &[filter]).unwrap();
            assert_eq!(records.len(), responses[0].len());
            responses[0].iter().map(|entry| entry.id.0).collect::<Vec<_>>()
        };

        assert_eq!(matching_ids(filter(2, Some("abc"), None)), [1, 2, 3], "match");
        assert_eq!(matching_ids(filter(2, Some("b"), None)), [3]);
        assert_eq!(matching_ids(filter(1, Some("ab"), None)), [2], "any");
        assert_eq!(matching_ids(filter(3, Some("ab"), None)), [0_u128; 0], "literal");
        assert_eq!(matching_ids(filter(4, None, None)), [2], "prefixed");
        assert_eq!(matching_ids(filter(1, None, Some("User:a"))), [1, 3]);
    }

    #[test]
    fn entry_that_matches_two_filters_is_removed_once_and_returned_for_both() {
        let image = image(&create_acls(&Image::empty(), vec![entry(1, "User:a", 3, "t")]).0);
        let (records, responses) =
            delete_acls(&image, &[filter(1, None, None), filter(3, Some("t"), None)]).unwrap();
        assert_eq!((records.len(), responses[0].len(), responses[1].len()), (1, 1, 1));
    }
}
