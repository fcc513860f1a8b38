//! One member of a consumer group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_wire::{PartitionId, Uuid};

use super::record::{
    ClassicMemberMetadata, ClassicProtocol, ConsumerRecord, CurrentValue, HeldTopic, MemberValue,
    TargetPartitions, TargetValue,
};

/// Partitions by topic, each with the epoch in which it was assigned to its owner.
pub(crate) type HeldPartitions = BTreeMap<Uuid, BTreeMap<i32, i32>>;

/// Partitions by topic.
pub(crate) type Target = BTreeMap<Uuid, BTreeSet<i32>>;

/// The member epoch that a leaving member sends.
pub(crate) const EPOCH_LEFT: i32 = -1;

/// The member epoch of a static member that has left temporarily.
pub(crate) const EPOCH_AWAY: i32 = -2;

/// A member's reconciliation state, with Kafka's names and ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberState {
    /// The member owns its full assignment for its epoch.
    Stable,
    /// The member must revoke partitions before its epoch can advance.
    Unrevoked,
    /// The member is at the target epoch and is waiting for other members to release partitions.
    Unreleased,
    /// A newer broker wrote a state that this version does not know.
    Unknown,
}

impl MemberState {
    const fn code(self) -> i8 {
        match self {
            Self::Stable => 0,
            Self::Unrevoked => 1,
            Self::Unreleased => 2,
            Self::Unknown => 127,
        }
    }

    const fn from_code(code: i8) -> Self {
        match code {
            0 => Self::Stable,
            1 => Self::Unrevoked,
            2 => Self::Unreleased,
            _ => Self::Unknown,
        }
    }
}

/// The subscription and current assignment of a consumer group member.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ConsumerMember {
    pub id: Arc<str>,
    pub epoch: i32,
    /// The previous member epoch, which the member still sends if it missed the last response.
    pub previous_epoch: i32,
    pub state: MemberState,
    /// The instance id of a static member.
    pub instance: Option<String>,
    pub rack: Option<String>,
    pub client_id: String,
    pub client_host: String,
    /// The topics that the member subscribes to by name.
    pub topics: BTreeSet<String>,
    /// The regular expression that the member subscribes to, or an empty string.
    pub regex: String,
    pub rebalance_timeout_ms: i32,
    pub assignor: Option<String>,
    /// The classic protocol metadata, if the member uses that protocol.
    pub classic: Option<ClassicMemberMetadata>,
    pub assigned: HeldPartitions,
    /// The partitions that the member must still revoke.
    pub pending: HeldPartitions,
}

impl ConsumerMember {
    pub(crate) fn new(id: Arc<str>) -> Self {
        Self {
            id,
            epoch: 0,
            previous_epoch: -1,
            state: MemberState::Stable,
            instance: None,
            rack: None,
            client_id: String::new(),
            client_host: String::new(),
            topics: BTreeSet::new(),
            regex: String::new(),
            rebalance_timeout_ms: -1,
            assignor: None,
            classic: None,
            assigned: HeldPartitions::new(),
            pending: HeldPartitions::new(),
        }
    }

    /// Whether the member has fully reached its target for `epoch`.
    pub(crate) fn is_reconciled_to(&self, epoch: i32) -> bool {
        self.state == MemberState::Stable && self.epoch == epoch
    }

    /// Sets the member epoch and remembers the previous one.
    pub(crate) const fn enter_epoch(&mut self, epoch: i32) {
        self.previous_epoch = self.epoch;
        self.epoch = epoch;
    }

    /// Returns the epoch in which an owned or revoking partition was assigned to the member.
    pub(crate) fn held_since(&self, topic: Uuid, partition: i32) -> Option<i32> {
        let find = |held: &HeldPartitions| held.get(&topic)?.get(&partition).copied();
        find(&self.assigned).or_else(|| find(&self.pending))
    }

    /// Returns a classic member's protocols in order of preference. Other members have none.
    pub(crate) fn classic_protocols(&self) -> &[ClassicProtocol] {
        self.classic.as_ref().map_or(&[], |classic| &classic.supported_protocols)
    }

    pub(crate) fn classic_protocol(&self, name: &str) -> Option<&ClassicProtocol> {
        self.classic_protocols().iter().find(|protocol| protocol.name == name)
    }

    // Records.

    /// Applies a member metadata record.
    pub(crate) fn set_metadata(&mut self, value: &MemberValue) {
        self.instance.clone_from(&value.instance_id);
        self.rack.clone_from(&value.rack_id);
        self.client_id.clone_from(&value.client_id);
        self.client_host.clone_from(&value.client_host);
        self.topics = value.subscribed_topic_names.iter().cloned().collect_tree();
        self.regex = value.subscribed_topic_regex.clone().unwrap_or_default();
        self.rebalance_timeout_ms = value.rebalance_timeout_ms;
        self.assignor.clone_from(&value.server_assignor);
        self.classic.clone_from(&value.classic_member_metadata);
    }

    /// Applies a current assignment record.
    pub(crate) fn set_current(&mut self, value: &CurrentValue) {
        self.epoch = value.member_epoch;
        self.previous_epoch = value.previous_member_epoch;
        self.state = MemberState::from_code(value.state);
        self.assigned = held_of(&value.assigned_partitions, value.member_epoch);
        self.pending = held_of(&value.partitions_pending_revocation, value.member_epoch);
    }

    /// Builds the member's metadata record.
    pub(crate) fn metadata_record(&self) -> ConsumerRecord {
        let value = MemberValue {
            instance_id: self.instance.clone(),
            rack_id: self.rack.clone(),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            subscribed_topic_names: self.topics.iter().cloned().collect(),
            subscribed_topic_regex: Some(self.regex.clone()),
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            server_assignor: self.assignor.clone(),
            classic_member_metadata: self.classic.clone(),
        };
        ConsumerRecord::Member(self.id.to_string(), Some(value))
    }

    /// Builds the member's current assignment record.
    pub(crate) fn current_record(&self) -> ConsumerRecord {
        let value = CurrentValue {
            member_epoch: self.epoch,
            previous_member_epoch: self.previous_epoch,
            state: self.state.code(),
            assigned_partitions: held_record(&self.assigned),
            partitions_pending_revocation: held_record(&self.pending),
        };
        ConsumerRecord::Current(self.id.to_string(), Some(value))
    }
}

/// Reads the partitions of a record. One without an assignment epoch gets `default_epoch`.
fn held_of(topics: &[HeldTopic], default_epoch: i32) -> HeldPartitions {
    let mut held = HeldPartitions::new();
    for topic in topics {
        let epochs = topic.assignment_epochs.as_deref().unwrap_or_default();
        let partitions = held.entry(topic.topic_id).or_default();
        for (index, partition) in topic.partitions.iter().enumerate() {
            partitions.insert(*partition, epochs.get(index).copied().unwrap_or(default_epoch));
        }
    }
    held
}

fn held_record(held: &HeldPartitions) -> Vec<HeldTopic> {
    let topics = held.iter().map(|(topic_id, partitions)| HeldTopic {
        topic_id: *topic_id,
        partitions: partitions.keys().copied().collect(),
        assignment_epochs: Some(partitions.values().copied().collect()),
    });
    topics.collect()
}

/// Returns the topic id and index of each partition in a target.
pub(crate) fn target_partitions(target: &Target) -> impl Iterator<Item = PartitionId> {
    target.iter().flat_map(|(topic, partitions)| {
        partitions.iter().map(|index| PartitionId::new(*topic, *index))
    })
}

/// Builds a member's target assignment record.
pub(crate) fn target_record(member: &str, target: &Target) -> ConsumerRecord {
    ConsumerRecord::Target(member.to_owned(), Some(target_value(target)))
}

pub(crate) fn target_value(target: &Target) -> TargetValue {
    let topics = target.iter().map(|(topic_id, partitions)| TargetPartitions {
        topic_id: *topic_id,
        partitions: partitions.iter().copied().collect(),
    });
    TargetValue { topic_partitions: topics.collect() }
}

/// Reads the target assignment from a record's value.
pub(crate) fn target_of(value: &TargetValue) -> Target {
    let topics = value.topic_partitions.iter();
    topics
        .map(|topic| (topic.topic_id, topic.partitions.iter().copied().collect_tree()))
        .collect_tree()
}
