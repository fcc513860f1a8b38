//! Lists the members of all types of groups with their assignments, for the admin page.

use millrace_net::messages::api_versions::{AssignmentReport, MemberReport};
use millrace_net::subscription;
use millrace_replication::Image;
use millrace_wire::Uuid;

use crate::GroupCoordinator;
use crate::consumer::ConsumerGroup;
use crate::group::Group;
use crate::share::ShareGroup;
use crate::streams::StreamsGroup;

/// A larger assignment of a classic member is not parsed.
const ASSIGNMENT_BYTES_MAX: usize = 64 << 10;

/// A list of members. Clients choose their number and size, so it has a limit in bytes.
#[derive(Debug)]
pub struct MemberList {
    reports: Vec<MemberReport>,
    bytes_left: usize,
}

impl MemberList {
    /// Returns an empty list, which ends with the member that reaches the limit.
    pub const fn new(bytes_max: usize) -> Self {
        Self { reports: Vec::new(), bytes_left: bytes_max }
    }

    /// Returns the members.
    pub fn into_reports(self) -> Vec<MemberReport> {
        self.reports
    }

    /// Adds a group's members while the list has room, and subtracts their sizes in memory.
    fn extend(&mut self, group: &str, mut members: impl Iterator<Item = MemberReport>) {
        while self.bytes_left > 0
            && let Some(member) = members.next()
        {
            let instance = member.instance_id.as_deref().unwrap_or_default();
            let texts =
                [group, instance, &member.member_id, &member.client_id, &member.client_host];
            let assigned = member
                .assignment
                .iter()
                .map(|part| size_of_val(part) + part.name.len() + size_of_val(&*part.indexes));
            let bytes = size_of_val(&member) + assigned.chain(texts.map(str::len)).sum::<usize>();

            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.reports.push(MemberReport { group: group.to_owned(), ..member });
        }
    }
}

impl GroupCoordinator {
    /// Adds the members of this coordinator's groups, as far as the list has room.
    pub fn list_members(&self, list: &mut MemberList) {
        for (name, group) in &self.groups {
            if let Some(consumer) = &group.consumer {
                list.extend(name, consumer_members(consumer, &self.cx.image));
            } else if let Some(share) = &group.share {
                list.extend(name, share_members(share, &self.cx.image));
            } else if let Some(streams) = &group.streams {
                list.extend(name, streams_members(streams));
            } else {
                list.extend(name, classic_members(group));
            }
        }
    }
}

fn identity(id: &str, client_id: &str, client_host: &str) -> MemberReport {
    MemberReport {
        member_id: id.to_owned(),
        instance_id: None,
        client_id: client_id.to_owned(),
        client_host: client_host.to_owned(),
        ..MemberReport::default()
    }
}

/// Returns `None` if the topic has been deleted.
fn of_topic(image: &Image, topic: Uuid, indexes: Vec<i32>) -> Option<AssignmentReport> {
    Some(AssignmentReport { name: image.topic_by_id(topic)?.name.to_string(), indexes })
}

fn classic_members(group: &Group) -> impl Iterator<Item = MemberReport> {
    let has_consumers = group.protocol_type.as_deref() == Some("consumer");
    group.members.values().map(move |member| {
        let topics = if has_consumers && member.assignment.len() <= ASSIGNMENT_BYTES_MAX {
            subscription::assigned_partitions(&member.assignment).unwrap_or_default()
        } else {
            Vec::new()
        };

        MemberReport {
            instance_id: member.instance.as_deref().map(str::to_owned),
            assignment: topics
                .into_iter()
                .map(|(name, indexes)| AssignmentReport { name, indexes })
                .collect(),
            ..identity(&member.id, &member.client_id, &member.client_host)
        }
    })
}

fn consumer_members(group: &ConsumerGroup, image: &Image) -> impl Iterator<Item = MemberReport> {
    group.members.values().map(|member| {
        // A member still owns the partitions that it is revoking.
        let held = member.assigned.iter().chain(&member.pending);
        let topics =
            held.filter_map(|(id, epochs)| of_topic(image, *id, epochs.keys().copied().collect()));
        MemberReport {
            instance_id: member.instance.clone(),
            assignment: topics.collect(),
            ..identity(&member.id, &member.client_id, &member.client_host)
        }
    })
}

fn share_members(group: &ShareGroup, image: &Image) -> impl Iterator<Item = MemberReport> {
    group.stored.members.iter().map(|(id, member)| {
        let current = group.stored.currents.get(id).into_iter();
        let topics = current.flat_map(|current| &current.assigned_partitions);
        let topics =
            topics.filter_map(|topic| of_topic(image, topic.topic_id, topic.partitions.clone()));
        MemberReport {
            assignment: topics.collect(),
            ..identity(id, &member.client_id, &member.client_host)
        }
    })
}

fn streams_members(group: &StreamsGroup) -> impl Iterator<Item = MemberReport> {
    group.stored.members.iter().map(|(id, member)| {
        let current = group.stored.currents.get(id).into_iter();
        let tasks =
            current.flat_map(|current| &current.active_tasks).map(|tasks| AssignmentReport {
                name: tasks.subtopology_id.clone(),
                indexes: tasks.partitions.clone(),
            });
        MemberReport {
            instance_id: member.instance_id.clone(),
            has_tasks: true,
            assignment: tasks.collect(),
            ..identity(id, &member.client_id, &member.client_host)
        }
    })
}
