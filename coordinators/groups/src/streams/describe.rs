//! StreamsGroupDescribe, and the mapping from endpoints to partitions for interactive queries.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::SharedSort as _;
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
            topology: stored.topics.as_ref().map(|topology| describe_topology(topology, image)),
            members: stored
                .members
                .iter()
                .map(|(id, member)| self.describe_member(id, member.clone()))
                .collect(),
            assignor_name: Some(assignor::NAME.to_owned()),
            ..Default::default()
        }
    }

    fn describe_member(&self, id: &str, member: Member) -> describe::Member {
        let assignment = |tasks: Option<Tasks<'_>>| {
            let lists = tasks::write(&tasks.unwrap_or_default());
            describe::Assignment {
                active_tasks: lists.active,
                standby_tasks: lists.standby,
                warmup_tasks: lists.warmup,
            }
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
            member_epoch: current.map_or(0, |current| current.member_epoch),
            instance_id: member.instance_id,
            rack_id: member.rack_id,
            client_id: member.client_id,
            client_host: member.client_host,
            topology_epoch: member.topology_epoch,
            process_id: member.process_id,
            user_endpoint: member
                .user_endpoint
                .map(|endpoint| describe::Endpoint { host: endpoint.host, port: endpoint.port }),
            client_tags: tags
                .map(|tag| describe::KeyValue { key: tag.key, value: tag.value })
                .collect(),
            task_offsets: progress.offsets.into_iter().map(offset).collect(),
            task_end_offsets: progress.end_offsets.into_iter().map(offset).collect(),
            assignment: assignment(current.map(Current::assigned)),
            target_assignment: assignment(self.stored.targets.get(id).map(Target::tasks)),
            is_classic: false,
        }
    }
}

/// Describes a topology, with the derived partition counts of its internal topics if they are
/// known.
fn describe_topology(topology: &Topology, image: &Image) -> describe::Topology {
    let layout = Layout::of(topology, image).unwrap_or_default();

    let topics = |topics: &[TopicInfo]| {
        let mut topics = topics.to_vec();
        topics.sort_shared_by(|one, other| one.name.cmp(&other.name));
        let topics = topics.into_iter().map(|topic| {
            let configs = topic.topic_configs.into_iter();
            describe::TopicInfo {
                partitions: layout.partitions.get(&topic.name).copied().unwrap_or(topic.partitions),
                name: topic.name,
                replication_factor: topic.replication_factor,
                topic_configs: configs
                    .map(|config| describe::KeyValue { key: config.key, value: config.value })
                    .collect(),
            }
        });
        topics.collect()
    };
    let sorted = |names: &[String]| BTreeSet::from_iter(names).into_iter().cloned().collect();

    let subtopologies = topology.by_id().into_values().map(|subtopology| describe::Subtopology {
        subtopology_id: subtopology.subtopology_id.clone(),
        source_topics: sorted(&subtopology.source_topics),
        repartition_sink_topics: sorted(&subtopology.repartition_sink_topics),
        state_changelog_topics: topics(&subtopology.state_changelog_topics),
        repartition_source_topics: topics(&subtopology.repartition_source_topics),
    });
    describe::Topology { epoch: topology.epoch, subtopologies: Some(subtopologies.collect()) }
}

/// Partition indexes by topic name.
type Partitions<'a> = BTreeMap<&'a str, BTreeSet<i32>>;

#[derive(Default)]
struct EndpointPartitions<'a> {
    active: Partitions<'a>,
    standby: Partitions<'a>,
}

/// Returns the input partitions of the active and standby tasks at each endpoint.
pub(super) fn endpoints<'a>(
    members: impl Iterator<Item = (&'a Member, &'a Current)>,
    topology: &Topology,
    image: &Image,
) -> Vec<EndpointToPartitions> {
    let subtopologies = topology.by_id();
    let mut endpoints: BTreeMap<(&str, u16), EndpointPartitions<'_>> = BTreeMap::new();
    for (member, current) in members {
        let Some(endpoint) = &member.user_endpoint else { continue };
        let EndpointPartitions { active, standby } =
            endpoints.entry((&endpoint.host, endpoint.port)).or_default();

        for (role, (id, index)) in current.assigned().into_keys() {
            let Some(subtopology) = subtopologies.get(id) else { continue };
            let partitions = if role == Role::Active { &mut *active } else { &mut *standby };
            for topic in subtopology.inputs() {
                // The inputs of a subtopology may differ in their partition counts.
                if image.topic(topic).is_some_and(|topic| topic.partition(index).is_some()) {
                    partitions.entry(topic).or_default().insert(index);
                }
            }
        }
    }

    let endpoints = endpoints.into_iter().map(|((host, port), partitions)| EndpointToPartitions {
        user_endpoint: Endpoint { host: host.to_owned(), port },
        active_partitions: response_partitions(partitions.active),
        standby_partitions: response_partitions(partitions.standby),
    });
    endpoints.collect()
}

fn response_partitions(partitions: Partitions<'_>) -> Vec<TopicPartition> {
    let topics = partitions.into_iter().map(|(topic, indexes)| TopicPartition {
        topic: topic.to_owned(),
        partitions: indexes.into_iter().collect(),
    });
    topics.collect()
}
