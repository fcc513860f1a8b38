//! Online conversion between classic groups and consumer groups.
//!
//! A classic group is upgraded when a member joins with the consumer protocol, and its members keep
//! their assignments. A consumer group is downgraded when its last member with the consumer
//! protocol leaves. Each conversion is one batch, with tombstones for the old group type and
//! records for the new one. Source: KIP-848.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_net::subscription::{self, CONSUMER};
use millrace_replication::Image;

use super::classic::{assignment, held};
use super::heartbeat::Planner;
use super::member::target_record;
use super::record::{ClassicMemberMetadata, ClassicProtocol, ConsumerRecord};
use super::{ConsumerGroup, ConsumerMember};
use crate::config::GroupConfig;
use crate::group::Group;
use crate::record::{GroupRecord, GroupValue, MemberValue};

/// Converts a non-empty classic group to a consumer group.
///
/// Returns `None` if the configuration forbids it, if the members' metadata is not in the consumer
/// format, or if an assignment has assignor user data, which would be lost.
pub(crate) fn upgraded(
    group: &Group,
    config: &GroupConfig,
    image: &Image,
) -> Option<ConsumerGroup> {
    let is_allowed = config.consumer.migration.upgrades()
        && group.protocol_type.as_deref() == Some(CONSUMER)
        && group.members.len() <= config.consumer.size_max;
    if !is_allowed {
        return None;
    }

    let generation = group.generation.max(super::EPOCH_FIRST);
    let mut upgraded = ConsumerGroup::default();
    for classic in group.members.values() {
        let protocol = group.protocol_name.as_deref().filter(|name| !name.is_empty());
        let protocol =
            protocol.or_else(|| classic.protocols.first().map(|(name, _)| name.as_str()))?;
        let subscription = subscription::parse(&classic.metadata(protocol))?;
        let assigned_by_name = subscription::assigned(&classic.assignment)?;

        let mut member = ConsumerMember::new(Arc::clone(&classic.id));
        member.epoch = generation;
        member.previous_epoch = generation;
        member.instance = classic.instance.as_deref().map(str::to_owned);
        member.rack = subscription.rack;
        member.client_id.clone_from(&classic.client_id);
        member.client_host.clone_from(&classic.client_host);
        member.topics = subscription.topics.into_iter().collect_tree();
        member.rebalance_timeout_ms = classic.rebalance_timeout_ms;
        member.assigned = held(&upgraded, &assigned_by_name, generation, image);

        let protocols = classic.protocols.iter().map(|(name, metadata)| ClassicProtocol {
            name: name.clone(),
            metadata: metadata.clone(),
        });
        member.classic = Some(ClassicMemberMetadata {
            session_timeout_ms: classic.session_timeout_ms,
            supported_protocols: protocols.collect(),
        });

        let assigned = member.assigned.iter();
        let target = assigned
            .map(|(topic, partitions)| (*topic, partitions.keys().copied().collect_tree()))
            .collect_tree();
        let target = target_record(&member.id, &target);
        for record in [member.metadata_record(), target, member.current_record()] {
            upgraded.replay(&record);
        }
    }

    // The topic hash and the time of the assignment are 0, because neither has been computed.
    upgraded.replay(&ConsumerGroup::epoch_record(generation, 0));
    upgraded.replay(&ConsumerGroup::target_epoch_record(generation, 0));
    Some(upgraded)
}

impl ConsumerGroup {
    /// Returns the records that create the group after an upgrade.
    pub(crate) fn records(&self) -> Vec<ConsumerRecord> {
        let mut records = Vec::new();
        records.extend(self.members.values().map(ConsumerMember::metadata_record));
        records.push(Self::epoch_record(self.epoch, self.hash));
        records.extend(self.targets.iter().map(|(id, target)| target_record(id, target)));
        records.push(Self::target_epoch_record(self.target_epoch, self.target_at));
        records.extend(self.members.values().map(ConsumerMember::current_record));
        records
    }
}

impl Planner<'_> {
    /// Returns the records that convert this group to a classic group once the members in `removed`
    /// have left.
    ///
    /// Returns `None` if no member remains, if one still uses the consumer protocol, or if the
    /// downgrade is not allowed.
    pub(crate) fn downgrade(&self, removed: &BTreeSet<Arc<str>>) -> Option<Vec<GroupRecord>> {
        let remaining: Vec<&ConsumerMember> =
            self.group.members.values().filter(|member| !removed.contains(&member.id)).collect();
        let is_due = !remaining.is_empty()
            && remaining.iter().all(|member| member.classic.is_some())
            && self.config.consumer.migration.downgrades()
            && remaining.len() <= self.config.size_max;
        if !is_due {
            return None;
        }

        let protocol = common_protocol(&remaining)?;
        let members =
            remaining.iter().map(|member| self.classic_record(member, &protocol)).collect();
        let value = GroupValue {
            protocol_type: CONSUMER.to_owned(),
            generation: self.group.epoch,
            protocol: Some(protocol),
            // No leader has assigned yet, and the departed members' partitions have no owner. A
            // missing leader makes the loader start a rebalance. Kafka treats the first member as
            // the leader.
            leader: None,
            current_state_timestamp: self.now.wall.0,
            members,
        };

        let name = self.name.to_string();
        let tombstones = self.group.tombstones().into_iter();
        let tombstones = tombstones.map(|record| GroupRecord::Consumer(name.clone(), record));
        let classic = GroupRecord::Group(name.clone(), Some(value));
        Some(tombstones.chain(std::iter::once(classic)).collect())
    }

    fn classic_record(&self, member: &ConsumerMember, protocol: &str) -> MemberValue {
        let classic = member.classic.as_ref();
        let selected = member.classic_protocol(protocol);
        MemberValue {
            member_id: member.id.to_string(),
            group_instance_id: member.instance.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            rebalance_timeout: member.rebalance_timeout_ms,
            session_timeout: classic.map_or(0, |classic| classic.session_timeout_ms),
            subscription: selected.map_or_default(|protocol| protocol.metadata.clone()),
            assignment: assignment(member, self.image),
        }
    }
}

/// Returns the first member's most preferred protocol that all members support.
fn common_protocol(members: &[&ConsumerMember]) -> Option<String> {
    let mut names = members.first()?.classic_protocols().iter().map(|protocol| &protocol.name);
    names.find(|name| members.iter().all(|member| member.classic_protocol(name).is_some())).cloned()
}
