//! Lists the members of all types of groups with their assignments, for the admin page.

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

/// A member of a group of any type.
#[derive(Clone, Debug, Default)]
pub struct ListedMember {
    /// The name of its group.
    pub group: String,
    /// The id that the group has given it.
    pub member_id: String,
    /// Its `group.instance.id`, if it is a static member.
    pub instance_id: Option<String>,
    /// The id of its client.
    pub client_id: String,
    /// The address of its client.
    pub client_host: String,
    /// Whether the assignment has the tasks of subtopologies instead of the partitions of topics.
    pub has_tasks: bool,
    /// What it owns.
    pub assignment: Vec<AssignedPart>,
}

/// The partitions of one topic, or the tasks of one subtopology, that a member owns.
#[derive(Clone, Debug)]
pub struct AssignedPart {
    /// The name of the topic or the subtopology.
    pub name: String,
    /// The indexes of the partitions or tasks.
    pub indexes: Vec<i32>,
}

/// A list of members. Clients choose their number and size, so it has a limit in bytes.
#[derive(Debug)]
pub struct MemberList {
    reports: Vec<ListedMember>,
    bytes_left: usize,
}

impl MemberList {
    /// Returns an empty list, which ends with the member that reaches the limit.
    pub const fn new(bytes_max: usize) -> Self {
        Self { reports: Vec::new(), bytes_left: bytes_max }
    }

    /// Returns the members.
    pub fn into_reports(self) -> Vec<ListedMember> {
        self.reports
    }

    /// Adds a group's members while the list has room, and subtracts their sizes in memory.
    fn extend(&mut self, group: &str, mut members: impl Iterator<Item = ListedMember>) {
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
            self.reports.push(ListedMember { group: group.to_owned(), ..member });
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

fn identity(id: &str, client_id: &str, client_host: &str) -> ListedMember {
    ListedMember {
        member_id: id.to_owned(),
        instance_id: None,
        client_id: client_id.to_owned(),
        client_host: client_host.to_owned(),
        ..ListedMember::default()
    }
}

/// Returns `None` if the topic has been deleted.
fn of_topic(image: &Image, topic: Uuid, indexes: Vec<i32>) -> Option<AssignedPart> {
    Some(AssignedPart { name: image.topic_by_id(topic)?.name.to_string(), indexes })
}

fn classic_members(group: &Group) -> impl Iterator<Item = ListedMember> {
    let has_consumers = group.protocol_type.as_deref() == Some("consumer");
    group.members.values().map(move |member| {
        let topics = if has_consumers && member.assignment.len() <= ASSIGNMENT_BYTES_MAX {
            subscription::assigned_partitions(&member.assignment).unwrap_or_default()
        } else {
            Vec::new()
        };

        ListedMember {
            instance_id: member.instance.as_deref().map(str::to_owned),
            assignment: topics
                .into_iter()
                .map(|(name, indexes)| AssignedPart { name, indexes })
                .collect(),
            ..identity(&member.id, &member.client_id, &member.client_host)
        }
    })
}

fn consumer_members(group: &ConsumerGroup, image: &Image) -> impl Iterator<Item = ListedMember> {
    group.members.values().map(|member| {
        // A member still owns the partitions that it is revoking.
        let held = member.assigned.iter().chain(&member.pending);
        let topics =
            held.filter_map(|(id, epochs)| of_topic(image, *id, epochs.keys().copied().collect()));
        ListedMember {
            instance_id: member.instance.clone(),
            assignment: topics.collect(),
            ..identity(&member.id, &member.client_id, &member.client_host)
        }
    })
}

fn share_members(group: &ShareGroup, image: &Image) -> impl Iterator<Item = ListedMember> {
    group.stored.members.iter().map(|(id, member)| {
        let current = group.stored.currents.get(id).into_iter();
        let topics = current.flat_map(|current| &current.assigned_partitions);
        let topics =
            topics.filter_map(|topic| of_topic(image, topic.topic_id, topic.partitions.clone()));
        ListedMember {
            assignment: topics.collect(),
            ..identity(id, &member.client_id, &member.client_host)
        }
    })
}

fn streams_members(group: &StreamsGroup) -> impl Iterator<Item = ListedMember> {
    group.stored.members.iter().map(|(id, member)| {
        let current = group.stored.currents.get(id).into_iter();
        let tasks = current.flat_map(|current| &current.active_tasks).map(|tasks| AssignedPart {
            name: tasks.subtopology_id.clone(),
            indexes: tasks.partitions.clone(),
        });
        ListedMember {
            instance_id: member.instance_id.clone(),
            has_tasks: true,
            assignment: tasks.collect(),
            ..identity(id, &member.client_id, &member.client_host)
        }
    })
}
