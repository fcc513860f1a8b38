//! Groups of protocols that are not served here: what Apache Kafka, or a newer broker, wrote of them.
//!
//! Share groups (KIP-932) and streams groups (KIP-1071) live in the same partitions as the others. Their
//! records are kept to the byte, in memory and in snapshots, and never written anew, so that the groups
//! are as they were when Kafka serves the partition again. Meanwhile nobody may make another group of
//! such a name, which would stop Kafka from loading the partition, and what it has committed does not
//! expire. Requests hear what Kafka says of a group that is of another kind and has members.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use millrace_net::ErrorCode;
use millrace_net::messages::list_groups::ListedGroup;
use millrace_wire::{Reader, WireError};

use super::request::{GroupRequest, GroupResponse, refuse_consumer_heartbeat};

/// Types of keys that tell of share groups; all behind them, up to the last known, of streams groups.
const SHARE: std::ops::RangeInclusive<i16> = 10..=15;
const STREAMS: std::ops::RangeInclusive<i16> = 17..=23;

/// The records of one group, by key.
type Records = BTreeMap<Box<[u8]>, Box<[u8]>>;

/// All such groups of a coordinator, by name.
#[derive(Debug, Default)]
pub(super) struct Foreign {
    groups: BTreeMap<Arc<str>, Records>,
}

impl Foreign {
    /// Takes in a record as it lies in the log; no value for a tombstone. Every kind of key names its
    /// group first.
    pub(super) fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), WireError> {
        let mut reader = Reader::new(key);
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

    /// True for the name of such a group.
    pub(super) fn contains(&self, group_id: &str) -> bool {
        self.groups.contains_key(group_id)
    }

    /// The names.
    pub(super) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.groups.keys()
    }

    /// The name and the records of the first group behind `after`.
    pub(super) fn next_after(&self, after: Option<&Arc<str>>) -> Option<(&Arc<str>, &Records)> {
        let behind = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.groups.range::<Arc<str>, _>((behind, Bound::Unbounded)).next()
    }

    /// What is answered to an ask for such a group; none if it goes its usual way.
    pub(super) fn refuse(&self, request: &GroupRequest) -> Option<GroupResponse> {
        let name = request.group_id()?;
        let kind = Kind::of(self.groups.get(name)?);
        let error = match request {
            GroupRequest::Join(..) => ErrorCode::InconsistentGroupProtocol,
            GroupRequest::Sync(_)
            | GroupRequest::Heartbeat(_)
            | GroupRequest::Leave(_)
            | GroupRequest::DeleteOffsets(_) => ErrorCode::UnknownMemberId,
            GroupRequest::Commit(..) | GroupRequest::CommitInTransaction { .. }
                if kind == Kind::Share =>
            {
                ErrorCode::GroupIdNotFound
            }
            GroupRequest::Commit(..) | GroupRequest::CommitInTransaction { .. } => {
                ErrorCode::UnknownMemberId
            }
            GroupRequest::Delete { .. } => ErrorCode::NonEmptyGroup,
            GroupRequest::ConsumerHeartbeat(..) => {
                let words = format!("Group {name} is not a consumer group.");
                let response = refuse_consumer_heartbeat(ErrorCode::GroupIdNotFound, Some(words));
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

    /// The groups' lines of a listing, as far as the filters let them through.
    pub(super) fn list(&self, states: &[String], types: &[String]) -> Vec<ListedGroup> {
        let passes = |filter: &[String], value: &str| {
            filter.is_empty() || filter.iter().any(|it| it.eq_ignore_ascii_case(value))
        };
        let listed = self.groups.iter().filter_map(|(name, records)| {
            let kind = Kind::of(records).name();
            (passes(states, STATE) && passes(types, kind)).then(|| ListedGroup {
                group_id: name.to_string(),
                protocol_type: kind.to_owned(),
                group_state: STATE.to_owned(),
                group_type: kind.to_owned(),
            })
        });
        listed.collect()
    }
}

/// The state that such a group is told to be in: whether its members live, nobody looks.
const STATE: &str = "Unknown";

/// What a group is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Share,
    Streams,
    /// Of a broker that is newer than this one.
    Newer,
}

impl Kind {
    fn of(records: &Records) -> Self {
        let first = records.keys().next().and_then(|key| Reader::new(key).i16().ok());
        match first {
            Some(kind) if SHARE.contains(&kind) => Self::Share,
            Some(kind) if STREAMS.contains(&kind) => Self::Streams,
            Some(_) | None => Self::Newer,
        }
    }

    /// Kafka's name, of the group's type and of its protocol alike.
    const fn name(self) -> &'static str {
        match self {
            Self::Share => "share",
            Self::Streams => "streams",
            Self::Newer => "unknown",
        }
    }
}
