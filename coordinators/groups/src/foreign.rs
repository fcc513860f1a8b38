//! Preserves groups of unknown types that a newer broker wrote.
//!
//! Their records are kept byte for byte, in memory and in snapshots, and are never rewritten, so
//! the groups are intact if Kafka serves the partition again. Until then their offsets do not
//! expire, and no other group may use their names, because Kafka could then not load the partition.
//! Requests get the errors that Kafka returns for a non-empty group of another type.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use millrace_net::ErrorCode;
use millrace_net::messages::list_groups::ListedGroup;
use millrace_wire::{Reader, WireError};

use super::group_types::Summary;
use super::request::{GroupRequest, GroupResponse, refuse_consumer_heartbeat};

/// The records of one group, by key.
type Records = BTreeMap<Box<[u8]>, Box<[u8]>>;

/// All groups of unsupported types in one coordinator, by group id.
#[derive(Debug, Default)]
pub(super) struct ForeignGroups {
    groups: BTreeMap<Arc<str>, Records>,
}

impl ForeignGroups {
    /// Applies a raw record. A value of `None` is a tombstone. Every key type starts with the group
    /// id.
    pub(super) fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), WireError> {
        let mut reader = Reader::new(key);
        // The record type is skipped.
        reader.i16()?;
        let name = reader.nullable_string()?.unwrap_or_default();

        if let Some(value) = value {
            self.groups.entry(Arc::from(name)).or_default().insert(key.into(), value.into());
        } else if let Some(records) = self.groups.get_mut(name) {
            records.remove(key);
            if records.is_empty() {
                self.groups.remove(name);
            }
        }
        Ok(())
    }

    /// Whether a group of an unsupported type has this id.
    pub(super) fn contains(&self, group_id: &str) -> bool {
        self.groups.contains_key(group_id)
    }

    /// Returns the group ids.
    pub(super) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.groups.keys()
    }

    /// Returns the id and records of the first group that sorts after `after`.
    pub(super) fn next_after(&self, after: Option<&Arc<str>>) -> Option<(&Arc<str>, &Records)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.groups.range::<Arc<str>, _>((start, Bound::Unbounded)).next()
    }

    /// Returns the error response for a request to such a group, or `None` if the request is
    /// handled normally.
    pub(super) fn refuse(&self, request: &GroupRequest) -> Option<GroupResponse> {
        let name = request.group_id()?;
        if !self.contains(name) {
            return None;
        }

        let error = match request {
            GroupRequest::Join(..) => ErrorCode::InconsistentGroupProtocol,
            GroupRequest::Sync(_)
            | GroupRequest::Heartbeat(_)
            | GroupRequest::Leave(_)
            | GroupRequest::DeleteOffsets(_) => ErrorCode::UnknownMemberId,
            GroupRequest::Share(_) | GroupRequest::Streams(_) => ErrorCode::GroupIdNotFound,
            GroupRequest::Commit(..) | GroupRequest::CommitInTransaction { .. } => {
                ErrorCode::UnknownMemberId
            }
            GroupRequest::Delete { .. } => ErrorCode::NonEmptyGroup,
            GroupRequest::ConsumerHeartbeat(..) => {
                let message = format!("Group {name} is not a consumer group.");
                let response = refuse_consumer_heartbeat(ErrorCode::GroupIdNotFound, Some(message));
                return Some(GroupResponse::ConsumerHeartbeat(response));
            }
            GroupRequest::Describe { .. }
            | GroupRequest::List { .. }
            | GroupRequest::Fetch(_)
            | GroupRequest::FetchStable(_)
            | GroupRequest::ConsumerDescribe { .. } => return None,
        };
        Some(request.refuse(error))
    }

    /// Returns the ListGroups entries of the groups that match the filters.
    pub(super) fn list(&self, states: &[String], types: &[String]) -> Vec<ListedGroup> {
        let summary =
            Summary { kind: "unknown", protocol_type: "unknown", state: "Unknown", members: 0 };
        self.groups.keys().filter_map(|name| summary.list_entry(name, states, types)).collect()
    }
}
