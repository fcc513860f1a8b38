//! StreamsGroupDescribe, and the mapping from endpoints to partitions for interactive queries.

use std::collections::{BTreeMap, BTreeSet};

use millrace_net::messages::streams_group_describe as describe;
use millrace_net::messages::streams_group_heartbeat::{
    Endpoint, EndpointToPartitions, TaskOffset, TopicPartition,
};
use millrace_replication::Image;

use super::tasks::{self, Role, Tasks};
use super::topology::Layout;
use super::{Current, Member, StreamsGroup, Target, Topology, assignor};
use crate::records::streams_group_topology_value::TopicInfo;

impl StreamsGroup {
    pub(super) fn describe(&self, name: &str, image: &Image) -> describe::DescribedGroup {
        let stored = &self.stored;
        describe::DescribedGroup {
            group_id: name.to_owned(),
            group_state: self.state().to_owned(),
            group_epoch: stored.epoch(),
            assignment_epoch: stored.target_epoch(),
            topology: stored.topics.as_ref().map(|it| describe_topology(it, image)),
            members: stored
                .members
                .iter()
                .map(|(id, it)| self.describe_member(id, it.clone()))
                .collect(),
            assignor_name: Some(assignor::NAME.to_owned()),
            ..Default::default()
        }
    }

    fn describe_member(&self, id: &str, member: Member) -> describe::Member {
        let assignment = |tasks: Option<Tasks<'_>>| {
            let [active_tasks, standby_tasks, warmup_tasks] =
                tasks::write(&tasks.unwrap_or_default());
            describe::Assignment { active_tasks, standby_tasks, warmup_tasks }
        };
        let offset = |TaskOffset { subtopology_id, partition, offset }| describe::TaskOffset {
            subtopology_id,
            partition,
            offset,
        };
        let current = self.stored.currents.get(id);
        let progress = self.progress.get(id).cloned().unwrap_or_default();
        let tags = member.client_tags.into_iter();
        describe::Member {
            member_id: id.to_owned(),
            member_epoch: current.map_or(0, |it| it.member_epoch),
            instance_id: member.instance_id,
            rack_id: member.rack_id,
            client_id: member.client_id,
            client_host: member.client_host,
            topology_epoch: member.topology_epoch,
            process_id: member.process_id,
            user_endpoint: member
                .user_endpoint
                .map(|it| describe::Endpoint { host: it.host, port: it.port }),
            client_tags: tags
                .map(|it| describe::KeyValue { key: it.key, value: it.value })
                .collect(),
            task_offsets: progress.offsets.into_iter().map(offset).collect(),
            task_end_offsets: progress.end_offsets.into_iter().map(offset).collect(),
            assignment: assignment(current.map(Current::assigned)),
            target_assignment: assignment(self.stored.targets.get(id).map(Target::tasks)),
            is_classic: false,
        }
    }
}

fn describe_topology(topology: &Topology, image: &Image) -> describe::Topology {
    let layout = Layout::of(topology, image).unwrap_or_default();
    let topics = |topics: &[TopicInfo]| {
        let mut topics = topics.to_vec();
        topics.sort_by(|one, other| one.name.cmp(&other.name));
        let topics = topics.into_iter().map(|it| {
            let configs = it.topic_configs.into_iter();
            describe::TopicInfo {
                partitions: layout.partitions.get(&it.name).copied().unwrap_or(it.partitions),
                name: it.name,
                replication_factor: it.replication_factor,
                topic_configs: configs
                    .map(|it| describe::KeyValue { key: it.key, value: it.value })
                    .collect(),
            }
        });
        topics.collect()
    };
    let sorted = |names: &[String]| BTreeSet::from_iter(names).into_iter().cloned().collect();
    let subtopologies = topology.by_id().into_values().map(|it| describe::Subtopology {
        subtopology_id: it.subtopology_id.clone(),
        source_topics: sorted(&it.source_topics),
        repartition_sink_topics: sorted(&it.repartition_sink_topics),
        state_changelog_topics: topics(&it.state_changelog_topics),
        repartition_source_topics: topics(&it.repartition_source_topics),
    });
    describe::Topology { epoch: topology.epoch, subtopologies: Some(subtopologies.collect()) }
}

/// Returns the input partitions of the active and standby tasks at each endpoint.
pub(super) fn endpoints<'a>(
    members: impl Iterator<Item = (&'a Member, &'a Current)>,
    topology: &Topology,
    image: &Image,
) -> Vec<EndpointToPartitions> {
    type Partitions<'a> = BTreeMap<&'a str, BTreeSet<i32>>;
    let subtopologies = topology.by_id();
    let mut all: BTreeMap<(&str, u16), [Partitions<'_>; 2]> = BTreeMap::new();
    for (member, current) in members {
        let Some(endpoint) = &member.user_endpoint else { continue };
        let roles = all.entry((&endpoint.host, endpoint.port)).or_default();
        for (role, (id, index)) in current.assigned().into_keys() {
            for topic in subtopologies.get(id).into_iter().flat_map(|it| it.inputs()) {
                // The inputs of a subtopology may differ in their partition counts.
                if image.topic(topic).is_some_and(|it| it.partition(index).is_some()) {
                    roles[usize::from(role != Role::Active)]
                        .entry(topic)
                        .or_default()
                        .insert(index);
                }
            }
        }
    }
    let topic = |(topic, it): (&str, BTreeSet<i32>)| TopicPartition {
        topic: topic.to_owned(),
        partitions: it.into_iter().collect(),
    };
    let all = all.into_iter().map(|((host, port), [active, standby])| EndpointToPartitions {
        user_endpoint: Endpoint { host: host.to_owned(), port },
        active_partitions: active.into_iter().map(topic).collect(),
        standby_partitions: standby.into_iter().map(topic).collect(),
    });
    all.collect()
}
