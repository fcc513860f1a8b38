//! The stored state of share groups and streams groups, which have the same six kinds of records.
//!
//! The state is the latest value of each key and nothing else. Replay therefore does not depend on
//! the order of different keys, which compaction and snapshots do not preserve.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use millrace_io::Now;
use millrace_wire::{Reader, WireError, Writer};

use crate::config::Settings;
use crate::consumer::EPOCH_FIRST;
use crate::consumer::record::{TargetEpochValue, TargetValue, VERSION, decode_value};
use crate::records::consumer_group_member_metadata_key::ConsumerGroupMemberMetadataKey as MemberKey;
use crate::records::consumer_group_metadata_key::ConsumerGroupMetadataKey as GroupKey;
use crate::{GroupRecord, share, streams};

/// The value of a record.
pub trait Value: Clone + Debug + PartialEq {
    /// Encodes the value.
    fn write(&self, writer: &mut Writer);
    /// Decodes a value.
    fn read(reader: &mut Reader<'_>, version: i16) -> Result<Self, WireError>;
}

macro_rules! values {
    ($($value:ty),*) => {$(
        impl Value for $value {
            fn write(&self, writer: &mut Writer) {
                self.encode(writer, VERSION);
            }

            fn read(reader: &mut Reader<'_>, version: i16) -> Result<Self, WireError> {
                Self::decode(reader, version)
            }
        }
    )*};
}

values!(TargetEpochValue, TargetValue);
values!(share::Metadata, share::Topics, share::Member, share::Current);
values!(streams::Metadata, streams::Topology, streams::Member, streams::Target, streams::Current);

/// The numbers that start the keys of each variant of [`StoredRecord`].
#[derive(Clone, Copy, Debug)]
pub struct RecordTypes {
    pub(crate) metadata: i16,
    pub(crate) topics: i16,
    pub(crate) target_epoch: i16,
    pub(crate) member: i16,
    pub(crate) target: i16,
    pub(crate) current: i16,
}

impl RecordTypes {
    pub(crate) fn contains(self, kind: i16) -> bool {
        let Self { metadata, topics, target_epoch, member, target, current } = self;
        [metadata, topics, target_epoch, member, target, current].contains(&kind)
    }
}

/// The records of a group type.
pub trait Schema: Clone + Debug + PartialEq {
    /// The record types.
    const TYPES: RecordTypes;
    /// The group epoch.
    type Metadata: Value;
    /// The group's topics: the partitions with share state, or the topology.
    type Topics: Value;
    /// A member's metadata.
    type Member: Value;
    /// A member's target assignment.
    type Target: Value;
    /// A member's epoch and current assignment.
    type Current: Value;

    /// Returns the group epoch.
    fn epoch(metadata: &Self::Metadata) -> i32;
    /// Adds the group id to a record.
    fn with_group_id(group: String, record: StoredRecord<Self>) -> GroupRecord;
}

/// A record of a share group or a streams group. A value of `None` is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub enum StoredRecord<S: Schema> {
    /// The group epoch.
    Metadata(Option<S::Metadata>),
    /// The group's topics.
    Topics(Option<S::Topics>),
    /// The epoch of the target assignment.
    TargetEpoch(Option<TargetEpochValue>),
    /// A member's metadata, by member id.
    Member(Arc<str>, Option<S::Member>),
    /// A member's target assignment, by member id.
    Target(Arc<str>, Option<S::Target>),
    /// A member's current assignment, by member id.
    Current(Arc<str>, Option<S::Current>),
}

impl<S: Schema> StoredRecord<S> {
    pub(crate) fn encode_key(&self, group: &str) -> Writer {
        let (kind, member) = match self {
            Self::Metadata(_) => (S::TYPES.metadata, None),
            Self::Topics(_) => (S::TYPES.topics, None),
            Self::TargetEpoch(_) => (S::TYPES.target_epoch, None),
            Self::Member(id, _) => (S::TYPES.member, Some(id)),
            Self::Target(id, _) => (S::TYPES.target, Some(id)),
            Self::Current(id, _) => (S::TYPES.current, Some(id)),
        };

        let mut writer = Writer::new();
        let group_id = group.to_owned();
        writer.i16(kind);
        match member.map(ToString::to_string) {
            Some(member_id) => MemberKey { group_id, member_id }.encode(&mut writer, VERSION),
            None => GroupKey { group_id }.encode(&mut writer, VERSION),
        }
        writer
    }

    pub(crate) fn encode_value(&self) -> Option<Writer> {
        let mut writer = Writer::new();
        writer.i16(VERSION);
        match self {
            Self::Metadata(value) => value.as_ref()?.write(&mut writer),
            Self::Topics(value) => value.as_ref()?.write(&mut writer),
            Self::TargetEpoch(value) => value.as_ref()?.write(&mut writer),
            Self::Member(_, value) => value.as_ref()?.write(&mut writer),
            Self::Target(_, value) => value.as_ref()?.write(&mut writer),
            Self::Current(_, value) => value.as_ref()?.write(&mut writer),
        }
        Some(writer)
    }

    /// Decodes a record whose type is one of [`Schema::TYPES`]. `key` is positioned after the type.
    pub(crate) fn decode(
        kind: i16,
        key: &mut Reader<'_>,
        value: Option<&[u8]>,
    ) -> Result<GroupRecord, WireError> {
        let group = GroupKey::decode(key, VERSION)?.group_id;
        let mut member = || key.nullable_string().map(|id| Arc::from(id.unwrap_or_default()));

        let record = if kind == S::TYPES.metadata {
            Self::Metadata(decode_value(value, Value::read)?)
        } else if kind == S::TYPES.topics {
            Self::Topics(decode_value(value, Value::read)?)
        } else if kind == S::TYPES.target_epoch {
            Self::TargetEpoch(decode_value(value, Value::read)?)
        } else if kind == S::TYPES.member {
            Self::Member(member()?, decode_value(value, Value::read)?)
        } else if kind == S::TYPES.target {
            Self::Target(member()?, decode_value(value, Value::read)?)
        } else {
            debug_assert_eq!(kind, S::TYPES.current);
            Self::Current(member()?, decode_value(value, Value::read)?)
        };
        Ok(S::with_group_id(group, record))
    }

    fn target_epoch(assignment_epoch: i32, assignment_timestamp: i64) -> Self {
        Self::TargetEpoch(Some(TargetEpochValue { assignment_epoch, assignment_timestamp }))
    }

    /// Returns the tombstones of a member, in the order that Kafka's replay requires.
    pub(crate) fn member_tombstones(id: &Arc<str>) -> Vec<Self> {
        let id = || Arc::clone(id);
        vec![Self::Current(id(), None), Self::Target(id(), None), Self::Member(id(), None)]
    }
}

/// Adds the group id to records.
pub(crate) fn with_group_id<S: Schema>(
    group: &str,
    records: Vec<StoredRecord<S>>,
) -> Vec<GroupRecord> {
    records.into_iter().map(|record| S::with_group_id(group.to_owned(), record)).collect()
}

/// The latest value of each of a group's keys.
#[derive(Debug)]
pub(crate) struct Stored<S: Schema> {
    pub metadata: Option<S::Metadata>,
    pub topics: Option<S::Topics>,
    target_epoch: Option<TargetEpochValue>,
    pub members: BTreeMap<Arc<str>, S::Member>,
    pub targets: BTreeMap<Arc<str>, S::Target>,
    pub currents: BTreeMap<Arc<str>, S::Current>,
}

impl<S: Schema> Default for Stored<S> {
    fn default() -> Self {
        Self {
            metadata: None,
            topics: None,
            target_epoch: None,
            members: BTreeMap::new(),
            targets: BTreeMap::new(),
            currents: BTreeMap::new(),
        }
    }
}

impl<S: Schema> Stored<S> {
    pub(crate) fn replay(&mut self, record: StoredRecord<S>) {
        fn set<V>(map: &mut BTreeMap<Arc<str>, V>, id: Arc<str>, value: Option<V>) {
            match value {
                Some(value) => map.insert(id, value),
                None => map.remove(&id),
            };
        }

        match record {
            StoredRecord::Metadata(value) => self.metadata = value,
            StoredRecord::Topics(value) => self.topics = value,
            StoredRecord::TargetEpoch(value) => self.target_epoch = value,
            StoredRecord::Member(id, value) => set(&mut self.members, id, value),
            StoredRecord::Target(id, value) => set(&mut self.targets, id, value),
            StoredRecord::Current(id, value) => set(&mut self.currents, id, value),
        }
    }

    /// Whether no key has a value, which means that the group does not exist.
    pub(crate) fn is_deleted(&self) -> bool {
        self.metadata.is_none() && self.records().next().is_none()
    }

    pub(crate) fn epoch(&self) -> i32 {
        self.metadata.as_ref().map_or(EPOCH_FIRST, S::epoch)
    }

    pub(crate) fn next_epoch(&self) -> i32 {
        self.epoch().saturating_add(1)
    }

    pub(crate) fn target_epoch(&self) -> i32 {
        self.target_epoch.as_ref().map_or(EPOCH_FIRST, |value| value.assignment_epoch)
    }

    /// When the target assignment was computed, or became empty because the last member left. It is
    /// in ms since the Unix epoch, or 0.
    pub(crate) fn target_at(&self) -> i64 {
        self.target_epoch.as_ref().map_or(0, |value| value.assignment_timestamp)
    }

    /// Whether the assignment interval allows a new target. The first one need not wait for it.
    pub(crate) fn may_assign(&self, settings: &Settings, now: Now) -> bool {
        self.targets.is_empty() || settings.may_assign(now, self.target_at())
    }

    /// Returns all members except one.
    pub(crate) fn others(&self, id: &str) -> impl Iterator<Item = (&Arc<str>, &S::Member)> {
        self.members.iter().filter(move |(other, _)| ***other != *id)
    }

    /// Returns the records that replace the target assignment. Unchanged targets are not written.
    pub(crate) fn assignment_records(
        &self,
        targets: &BTreeMap<Arc<str>, S::Target>,
        epoch: i32,
        timestamp: i64,
    ) -> Vec<StoredRecord<S>> {
        let changed = targets.iter().filter(|(id, target)| self.targets.get(*id) != Some(target));
        let changed =
            changed.map(|(id, target)| StoredRecord::Target(Arc::clone(id), Some(target.clone())));
        changed.chain([StoredRecord::target_epoch(epoch, timestamp)]).collect()
    }

    /// Returns the records that remove a member. `metadata` has the next group epoch.
    pub(crate) fn removal(
        &self,
        id: &Arc<str>,
        metadata: S::Metadata,
        now: Now,
    ) -> Vec<StoredRecord<S>> {
        let mut records = StoredRecord::member_tombstones(id);
        records.push(StoredRecord::Metadata(Some(metadata)));
        if self.members.len() == 1 {
            // An empty group has nothing to assign. The retention period of its offsets starts now.
            records.push(StoredRecord::target_epoch(self.next_epoch(), now.wall.0));
        }
        records
    }

    /// Returns the whole state as records.
    pub(crate) fn records(&self) -> impl Iterator<Item = StoredRecord<S>> {
        fn member_records<V: Clone, R>(
            map: &BTreeMap<Arc<str>, V>,
            record: fn(Arc<str>, Option<V>) -> R,
        ) -> impl Iterator<Item = R> {
            map.iter().map(move |(id, value)| record(Arc::clone(id), Some(value.clone())))
        }

        member_records(&self.members, StoredRecord::Member)
            .chain(self.topics.iter().cloned().map(Some).map(StoredRecord::Topics))
            .chain(self.metadata.iter().cloned().map(Some).map(StoredRecord::Metadata))
            .chain(member_records(&self.targets, StoredRecord::Target))
            .chain(self.target_epoch.iter().cloned().map(Some).map(StoredRecord::TargetEpoch))
            .chain(member_records(&self.currents, StoredRecord::Current))
    }

    /// Returns the tombstones of a group without members. `last` has those of the metadata and the
    /// topics, whose order depends on the group type.
    pub(crate) fn tombstones(&self, last: [StoredRecord<S>; 2]) -> Vec<StoredRecord<S>> {
        // Any assignment that remains has no member, and must be deleted too.
        let ids = self.currents.keys().chain(self.targets.keys());
        let orphans = ids.flat_map(StoredRecord::member_tombstones);
        orphans.chain([StoredRecord::TargetEpoch(None)]).chain(last).collect()
    }
}
