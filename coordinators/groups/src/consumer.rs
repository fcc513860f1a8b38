//! The state of a consumer group (KIP-848): its members and their target and current assignments.
//!
//! The state changes only by replaying records. The submodules turn requests into those records. A
//! change of subscriptions or topics bumps the group epoch. The assignor then computes a target
//! assignment for that epoch, at most once per interval, and each member reconciles to it
//! separately.
//!
//! - `heartbeat.rs` turns a member's request into records.
//! - `reconcile.rs` moves one member a step towards its target.
//! - `assignor.rs` computes the target assignment.
//! - `pattern.rs` matches regular expression subscriptions.
//! - `classic.rs` supports members that use the classic protocol.
//! - `convert.rs` converts whole groups between the protocols.
//! - `handlers.rs` runs these steps from the group's queue.
//!
//! Invariant (checked by `check_invariants`): a partition has at most one owner.

pub(crate) mod assignor;
mod classic;
mod convert;
mod describe;
mod handlers;
mod heartbeat;
mod leave;
mod member;
pub(crate) mod pattern;
mod reconcile;
pub(crate) mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::Mono;
use millrace_replication::Image;
use millrace_wire::{PartitionId, Uuid};

pub(crate) use member::{
    ConsumerMember, EPOCH_AWAY, EPOCH_LEFT, HeldPartitions, MemberState, Target, target_of,
    target_value,
};
pub use pattern::is_valid as is_valid_pattern;

use member::target_record;
use record::{ConsumerRecord, EpochValue, RegexValue, TargetEpochValue, TopicsValue};

/// The initial epoch of a group. No partitions are assigned in it.
pub(crate) const EPOCH_FIRST: i32 = 1;

/// The name of the group type and of its protocol type.
pub(crate) const TYPE: &str = "consumer";
/// The initial state of the 64-bit FNV-1a hash.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;

/// The state of a consumer group, with Kafka's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerState {
    /// The group has no members.
    Empty,
    /// The target assignment is older than the group epoch.
    Assigning,
    /// Some members have not reached their target assignment.
    Reconciling,
    /// All members own exactly their target assignment.
    Stable,
}

impl ConsumerState {
    /// Returns the state's name in the Kafka protocol.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Assigning => "Assigning",
            Self::Reconciling => "Reconciling",
            Self::Stable => "Stable",
        }
    }
}

/// The replayed state of one consumer group.
#[derive(Clone, Debug)]
pub(crate) struct ConsumerGroup {
    pub epoch: i32,
    /// The hash of the subscribed topics' metadata as of the group epoch.
    pub hash: i64,
    pub target_epoch: i32,
    /// When the target assignment was computed, or became empty because the last member left. It is
    /// in ms since the Unix epoch, or 0 if there was none.
    pub target_at: i64,
    pub members: BTreeMap<Arc<str>, ConsumerMember>,
    pub targets: BTreeMap<Arc<str>, Target>,
    /// Maps the instance id of each static member to its member id.
    pub statics: BTreeMap<String, Arc<str>>,
    /// The topics that each subscribed regular expression matches.
    pub regexes: BTreeMap<String, BTreeSet<String>>,
    /// The member that owns each partition or is still revoking it.
    holders: BTreeMap<PartitionId, Arc<str>>,
    /// Whether the log has a partition metadata record, which only older Kafka versions write.
    has_old_topics: bool,

    // The remaining fields are not persisted.
    /// The offset of the last image that is known to leave the topic hash unchanged.
    pub image_checked: Option<i64>,
    /// The time and image offset at which the regular expressions were last resolved.
    pub regexes_resolved: Option<(Mono, i64)>,
}

impl Default for ConsumerGroup {
    fn default() -> Self {
        Self {
            epoch: EPOCH_FIRST,
            hash: 0,
            target_epoch: EPOCH_FIRST,
            target_at: 0,
            members: BTreeMap::new(),
            targets: BTreeMap::new(),
            statics: BTreeMap::new(),
            regexes: BTreeMap::new(),
            holders: BTreeMap::new(),
            has_old_topics: false,
            image_checked: None,
            regexes_resolved: None,
        }
    }
}

impl ConsumerGroup {
    // Replay.

    /// Applies one of the group's records. The caller handles the epoch tombstone, which deletes
    /// the group.
    pub(crate) fn replay(&mut self, record: &ConsumerRecord) {
        match record {
            ConsumerRecord::Epoch(Some(value)) => {
                self.epoch = value.epoch;
                self.hash = value.metadata_hash;
            }
            ConsumerRecord::Epoch(None) => {}
            ConsumerRecord::Topics(value) => self.has_old_topics = value.is_some(),
            ConsumerRecord::Member(id, Some(value)) => {
                let member = self.member_mut(id);
                let id = Arc::clone(&member.id);
                let old_instance = member.instance.clone();
                member.set_metadata(value);

                if let Some(old_instance) = old_instance {
                    self.forget_static(&old_instance, &id);
                }
                if let Some(instance) = &value.instance_id {
                    self.statics.insert(instance.clone(), id);
                }
            }
            ConsumerRecord::Member(id, None) => self.remove(id),
            ConsumerRecord::TargetEpoch(value) => {
                self.target_epoch =
                    value.as_ref().map_or(EPOCH_FIRST, |value| value.assignment_epoch);
                self.target_at = value.as_ref().map_or(0, |value| value.assignment_timestamp);
            }
            ConsumerRecord::Target(id, Some(value)) => {
                self.targets.insert(Arc::from(id.as_str()), target_of(value));
            }
            ConsumerRecord::Target(id, None) => {
                self.targets.remove(id.as_str());
            }
            ConsumerRecord::Current(id, Some(value)) => {
                self.unindex_partitions(id);
                let member = self.member_mut(id);
                member.set_current(value);
                let id = Arc::clone(&member.id);
                self.index_partitions(&id);
            }
            ConsumerRecord::Current(id, None) => {
                self.unindex_partitions(id);
                if let Some(member) = self.members.get_mut(id.as_str()) {
                    member.epoch = EPOCH_LEFT;
                    member.previous_epoch = EPOCH_LEFT;
                    member.state = MemberState::Stable;
                    member.assigned.clear();
                    member.pending.clear();
                }
            }
            ConsumerRecord::Regex(regex, value) => self.replay_regex(regex, value.as_ref()),
        }
    }

    fn replay_regex(&mut self, regex: &str, value: Option<&RegexValue>) {
        match value {
            Some(value) => {
                self.regexes.insert(regex.to_owned(), value.topics.iter().cloned().collect_tree());
            }
            None => {
                self.regexes.remove(regex);
            }
        }
    }

    /// Returns a member, which is created if it is missing.
    fn member_mut(&mut self, id: &str) -> &mut ConsumerMember {
        let id: Arc<str> = match self.members.get_key_value(id) {
            Some((id, _)) => Arc::clone(id),
            None => Arc::from(id),
        };
        self.members.entry(Arc::clone(&id)).or_insert_with(|| ConsumerMember::new(id))
    }

    fn remove(&mut self, id: &str) {
        self.unindex_partitions(id);
        if let Some(member) = self.members.remove(id)
            && let Some(instance) = &member.instance
        {
            self.forget_static(instance, &member.id);
        }
    }

    /// Releases an instance id, unless a member other than `id` has taken it over.
    fn forget_static(&mut self, instance: &str, id: &Arc<str>) {
        if self.statics.get(instance) == Some(id) {
            self.statics.remove(instance);
        }
    }

    /// Removes a member's partitions from `holders`, unless another member has taken them over.
    fn unindex_partitions(&mut self, id: &str) {
        // In a compacted log, the member's earlier records may be missing.
        let Some(member) = self.members.get(id) else { return };
        for partition in partitions(&member.assigned).chain(partitions(&member.pending)) {
            if self.holders.get(&partition) == Some(&member.id) {
                self.holders.remove(&partition);
            }
        }
    }

    /// Enters a member as the holder of its partitions.
    fn index_partitions(&mut self, id: &Arc<str>) {
        let Some(member) = self.members.get(id) else {
            debug_assert!(false, "{id} is not a member");
            return;
        };

        for partition in partitions(&member.assigned).chain(partitions(&member.pending)) {
            self.holders.insert(partition, Arc::clone(id));
        }
    }

    // Queries.

    pub(crate) fn state(&self) -> ConsumerState {
        if self.members.is_empty() {
            ConsumerState::Empty
        } else if self.epoch > self.target_epoch {
            ConsumerState::Assigning
        } else if self.members.values().all(|member| member.is_reconciled_to(self.target_epoch)) {
            ConsumerState::Stable
        } else {
            ConsumerState::Reconciling
        }
    }

    /// Returns the member that owns a partition, even if it is still revoking it.
    pub(crate) fn holder(&self, topic: Uuid, partition: i32) -> Option<&Arc<str>> {
        self.holders.get(&PartitionId { topic, index: partition })
    }

    /// Returns the static member with this instance id.
    pub(crate) fn static_member(&self, instance: &str) -> Option<&ConsumerMember> {
        self.members.get(self.statics.get(instance)?)
    }

    /// Returns the number of members that subscribe to a regular expression.
    pub(crate) fn regex_count(&self, regex: &str) -> usize {
        self.members.values().filter(|member| member.regex == regex).count()
    }

    /// Whether any member subscribes to a topic, by name or by regular expression.
    pub(crate) fn subscribes_to(&self, topic: &str) -> bool {
        self.members.values().any(|member| {
            // An expression that is not resolved yet may match any topic.
            let may_match = !member.regex.is_empty()
                && self.regexes.get(&member.regex).is_none_or(|topics| topics.contains(topic));
            may_match || member.topics.contains(topic)
        })
    }

    /// Returns the topic names that a member subscribes to. An unresolved regular expression adds
    /// none.
    pub(crate) fn subscribed_names<'a>(
        &'a self,
        member: &'a ConsumerMember,
    ) -> impl Iterator<Item = &'a str> {
        let resolved = self.regexes.get(&member.regex);
        let by_regex = resolved.into_iter().flatten();
        member.topics.iter().chain(by_regex).map(String::as_str)
    }

    /// Returns the ids of the existing topics that a member subscribes to.
    pub(crate) fn subscribed_ids(&self, member: &ConsumerMember, image: &Image) -> BTreeSet<Uuid> {
        let names = self.subscribed_names(member);
        names.filter_map(|name| image.topic(name)).map(|topic| topic.id).collect_tree()
    }

    /// Hashes the members' subscribed topics. The hash changes when one is created, deleted or gets
    /// more partitions, and is 0 if none exist.
    pub(crate) fn subscription_hash<'a>(
        &'a self,
        members: impl Iterator<Item = &'a ConsumerMember>,
        image: &Image,
    ) -> i64 {
        let names: BTreeSet<&str> =
            members.flat_map(|member| self.subscribed_names(member)).collect_tree();
        topics_hash(names.into_iter(), image)
    }

    // Records.

    /// Builds the record that sets the group epoch.
    pub(crate) fn epoch_record(epoch: i32, hash: i64) -> ConsumerRecord {
        ConsumerRecord::Epoch(Some(EpochValue { epoch, metadata_hash: hash }))
    }

    pub(crate) fn target_epoch_record(epoch: i32, timestamp: i64) -> ConsumerRecord {
        let value = TargetEpochValue { assignment_epoch: epoch, assignment_timestamp: timestamp };
        ConsumerRecord::TargetEpoch(Some(value))
    }

    /// Returns the group's complete state as records, for a snapshot. A former holder of an
    /// instance id is written before its current holder, so that replay ends with the current one.
    pub(crate) fn snapshot_records(&self) -> Vec<ConsumerRecord> {
        let holds_instance = |member: &&ConsumerMember| {
            let instance = member.instance.as_ref();
            instance.is_some_and(|instance| self.statics.get(instance) == Some(&member.id))
        };
        let members = || self.members.values();
        let others = members().filter(|member| !holds_instance(member));
        let instance_holders = members().filter(holds_instance);

        let mut records = Vec::new();
        records.extend(others.chain(instance_holders).map(ConsumerMember::metadata_record));
        records.push(Self::epoch_record(self.epoch, self.hash));
        records.extend(self.targets.iter().map(|(id, target)| target_record(id, target)));
        records.push(Self::target_epoch_record(self.target_epoch, self.target_at));
        records.extend(members().map(ConsumerMember::current_record));

        records.extend(self.regexes.iter().map(|(regex, topics)| {
            let topics = topics.iter().cloned().collect();
            let value = RegexValue { topics, ..RegexValue::default() };
            ConsumerRecord::Regex(regex.clone(), Some(value))
        }));
        if self.has_old_topics {
            records.push(ConsumerRecord::Topics(Some(TopicsValue::default())));
        }
        records
    }

    /// Returns the tombstone for the obsolete partition metadata record, if the log has one.
    pub(crate) fn old_topics_tombstone(&self) -> Option<ConsumerRecord> {
        self.has_old_topics.then_some(ConsumerRecord::Topics(None))
    }

    /// Returns tombstones for all of the group's records, with the epoch record last.
    pub(crate) fn tombstones(&self) -> Vec<ConsumerRecord> {
        let member_ids = || self.members.keys().map(ToString::to_string);
        let target_ids = self.targets.keys().map(ToString::to_string);
        let regexes = self.regexes.keys().cloned();

        let mut records = Vec::new();
        records.extend(member_ids().map(|id| ConsumerRecord::Current(id, None)));
        records.extend(target_ids.map(|id| ConsumerRecord::Target(id, None)));
        records.push(ConsumerRecord::TargetEpoch(None));
        records.extend(member_ids().map(|id| ConsumerRecord::Member(id, None)));
        records.extend(regexes.map(|regex| ConsumerRecord::Regex(regex, None)));
        records.extend(self.old_topics_tombstone());
        records.push(ConsumerRecord::Epoch(None));
        records
    }

    /// Checks the group's invariants. A violation is a bug and panics.
    pub(crate) fn check_invariants(&self, name: &str) {
        let mut seen = BTreeMap::new();
        for (id, member) in &self.members {
            for partition in partitions(&member.assigned).chain(partitions(&member.pending)) {
                let other_holder = seen.insert(partition, id);
                assert!(
                    other_holder.is_none(),
                    "{name}: {partition:?} is held by {other_holder:?} and {id}"
                );
                assert_eq!(
                    self.holders.get(&partition),
                    Some(id),
                    "{name}: holder of {partition:?}"
                );
            }
        }
        assert_eq!(seen.len(), self.holders.len(), "{name}: holders without members");

        for (instance, id) in &self.statics {
            let member_instance = self.members.get(id).and_then(|member| member.instance.as_ref());
            assert_eq!(member_instance, Some(instance), "{name}: instance map");
        }
    }
}

fn partitions(held: &HeldPartitions) -> impl Iterator<Item = PartitionId> {
    held.iter().flat_map(|(topic, partitions)| {
        partitions.keys().map(|index| PartitionId::new(*topic, *index))
    })
}

/// Computes the hash for [`ConsumerGroup::subscription_hash`]: FNV-1a over the name, id and
/// partition count of each existing topic. The names must be sorted.
pub(crate) fn topics_hash<'a>(names: impl Iterator<Item = &'a str>, image: &Image) -> i64 {
    let mut hasher = Fnv(FNV_OFFSET_BASIS);
    let mut count = 0;
    for topic in names.filter_map(|name| image.topic(name)) {
        count += 1;
        hasher.write(topic.name.as_bytes());
        hasher.write(&[0]);
        hasher.write(&topic.id.0.to_be_bytes());
        hasher.write(&topic.partition_count().to_be_bytes());
    }

    if count == 0 { 0 } else { i64::from_be_bytes(hasher.finish().to_be_bytes()) }
}

struct Fnv(u64);

// This is the 64-bit FNV-1a hash. Its result is stored, so it must be the same in every build.
impl Hasher for Fnv {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
