//! ConsumerGroupDescribe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_net::messages::consumer_group_describe::{
    Assignment, DescribedGroup, Member, TopicPartitions,
};
use millrace_replication::Image;
use millrace_wire::Uuid;

use super::heartbeat::preferred_assignor;
use super::{ConsumerGroup, ConsumerMember};
use crate::config::GroupConfig;

/// The member type ids in ConsumerGroupDescribe.
const MEMBER_CLASSIC: i8 = 0;
const MEMBER_CONSUMER: i8 = 1;

impl ConsumerGroup {
    pub(crate) fn describe(
        &self,
        name: &Arc<str>,
        config: &GroupConfig,
        image: &Image,
    ) -> DescribedGroup {
        let assignor = preferred_assignor(self.members.values(), config);
        DescribedGroup {
            group_id: name.to_string(),
            group_state: self.state().name().to_owned(),
            group_epoch: self.epoch,
            // Without members there is nothing left to assign.
            assignment_epoch: if self.members.is_empty() { self.epoch } else { self.target_epoch },
            assignor_name: assignor.name().to_owned(),
            members: self
                .members
                .values()
                .map(|member| self.describe_member(member, image))
                .collect(),
            ..DescribedGroup::default()
        }
    }

    fn describe_member(&self, member: &ConsumerMember, image: &Image) -> Member {
        // A member still owns the partitions that it is revoking.
        let mut held: BTreeMap<Uuid, BTreeSet<i32>> = BTreeMap::new();
        for (topic, partitions) in member.assigned.iter().chain(&member.pending) {
            held.entry(*topic).or_default().extend(partitions.keys());
        }
        let held = held.into_iter().map(|(id, partitions)| (id, partitions.into_iter().collect()));

        let target = self.targets.get(&member.id).into_iter().flatten();
        let target = target.map(|(id, partitions)| (*id, partitions.iter().copied().collect()));

        Member {
            member_id: member.id.to_string(),
            instance_id: member.instance.clone(),
            rack_id: member.rack.clone(),
            member_epoch: member.epoch,
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            subscribed_topic_names: member.topics.iter().cloned().collect(),
            subscribed_topic_regex: Some(member.regex.clone()),
            assignment: with_topic_names(held, image),
            target_assignment: with_topic_names(target, image),
            member_type: if member.classic.is_some() { MEMBER_CLASSIC } else { MEMBER_CONSUMER },
        }
    }
}

/// Adds topic names to an assignment, skipping topics that no longer exist.
fn with_topic_names(topics: impl Iterator<Item = (Uuid, Vec<i32>)>, image: &Image) -> Assignment {
    let topics = topics.filter_map(|(topic_id, partitions)| {
        let topic_name = image.topic_by_id(topic_id)?.name.to_string();
        Some(TopicPartitions { topic_id, topic_name, partitions })
    });
    Assignment { topic_partitions: topics.collect() }
}
