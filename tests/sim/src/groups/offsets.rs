//! The OffsetCommit and OffsetFetch requests of model members, in all versions.

use millrace_net::ErrorCode;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetCommitResponse,
};
use millrace_net::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
    OffsetFetchResponse,
};
use millrace_wire::Uuid;
use millrace_world::World;

use super::SharedState;
use super::ledger::{Epoch, Identity, Mark, TopicPartition};
use super::member::{Call, Member, Protocol};
use super::writer::is_transient;
use crate::link::error_of;
use crate::plan::Plant;

/// From this version of OffsetFetch on a request names many groups.
const GROUPS_FROM: i16 = 8;

/// The first version of OffsetCommit with an instance id.
const STATIC_FROM: i16 = 7;
/// The first version of both requests that supports the consumer protocol.
const EPOCHS_FROM: i16 = 9;

/// One partition of an OffsetFetch response, in any version.
#[derive(Clone, Debug)]
pub(super) struct FetchedOffset {
    pub(super) tp: TopicPartition,
    /// The committed offset, or -1.
    pub(super) offset: i64,
    pub(super) metadata: String,
}

/// Builds an OffsetFetch request. A `member` of the consumer protocol adds its id and epoch.
pub(super) fn fetch_request(
    shared: &SharedState,
    group_id: &str,
    member: Option<(&str, i32)>,
    topic_partitions: &[TopicPartition],
    version: i16,
) -> OffsetFetchRequest {
    let mut topics: Vec<(usize, Vec<i32>)> = Vec::new();
    for tp in topic_partitions {
        let index = i32::try_from(tp.partition).expect("few partitions");
        match topics.iter_mut().find(|(topic, _)| *topic == tp.topic) {
            Some((_, indexes)) => indexes.push(index),
            None => topics.push((tp.topic, vec![index])),
        }
    }

    if version < GROUPS_FROM {
        let topic = |(topic, partition_indexes): (usize, Vec<i32>)| OffsetFetchRequestTopic {
            name: shared.topics[topic].name.clone(),
            partition_indexes,
        };
        return OffsetFetchRequest {
            group_id: group_id.to_owned(),
            topics: Some(topics.into_iter().map(topic).collect()),
            ..OffsetFetchRequest::default()
        };
    }

    let topic = |(topic, partition_indexes): (usize, Vec<i32>)| OffsetFetchRequestTopics {
        name: shared.topics[topic].name.clone(),
        topic_id: shared.topics[topic].id,
        partition_indexes,
    };
    let group = OffsetFetchRequestGroup {
        group_id: group_id.to_owned(),
        member_id: member.map(|(id, _)| id.to_owned()),
        member_epoch: member.map_or(-1, |(_, epoch)| epoch),
        topics: Some(topics.into_iter().map(topic).collect()),
    };
    OffsetFetchRequest { groups: vec![group], ..OffsetFetchRequest::default() }
}

/// Returns the offsets in a response, or the error of the whole group.
pub(super) fn fetched_offsets(
    shared: &SharedState,
    response: &OffsetFetchResponse,
) -> Result<Vec<FetchedOffset>, ErrorCode> {
    let check_group = |code| match ErrorCode::from_code(code) {
        Some(error) if error.is_none() => Ok(()),
        error => Err(error.unwrap_or(ErrorCode::UnknownServerError)),
    };

    let mut offsets = Vec::new();
    // Partitions with an error, and those of unknown topics, are left out.
    let mut add = |topic: Option<usize>, index: i32, offset, metadata: &Option<String>, code| {
        if let (Some(topic), Ok(partition), 0) = (topic, usize::try_from(index), code) {
            let tp = TopicPartition { topic, partition };
            offsets.push(FetchedOffset {
                tp,
                offset,
                metadata: metadata.clone().unwrap_or_default(),
            });
        }
    };

    check_group(response.error_code)?;
    for topic in &response.topics {
        let index = shared.topic(&topic.name, Uuid::ZERO);
        for part in &topic.partitions {
            add(
                index,
                part.partition_index,
                part.committed_offset,
                &part.metadata,
                part.error_code,
            );
        }
    }

    for group in &response.groups {
        check_group(group.error_code)?;
        for topic in &group.topics {
            let index = shared.topic(&topic.name, topic.topic_id);
            for part in &topic.partitions {
                add(
                    index,
                    part.partition_index,
                    part.committed_offset,
                    &part.metadata,
                    part.error_code,
                );
            }
        }
    }
    Ok(offsets)
}

impl Member {
    /// Commits offsets, all in one request.
    pub(super) fn send_commit<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        due: &[(TopicPartition, i64)],
    ) {
        let (id, protocol_epoch) = match &self.protocol {
            Protocol::Classic(classic) => {
                (classic.id().to_owned(), Epoch::Classic(classic.assigned_generation()))
            }
            Protocol::Modern(modern) => (modern.id().to_owned(), Epoch::Modern(modern.epoch())),
        };
        let (Epoch::Classic(epoch) | Epoch::Modern(epoch)) = protocol_epoch;

        let mut version = self.profile.offset_versions.commit;
        let mut instance = None;
        if matches!(self.protocol, Protocol::Modern(_)) {
            version = version.max(EPOCHS_FROM);
        } else if self.profile.instance.is_some() {
            version = version.max(STATIC_FROM);
            instance.clone_from(&self.profile.instance);
        }

        // The numbers must have the order of the response, which is grouped by topic.
        let mut due = due.to_vec();
        due.sort_by_key(|(tp, _)| tp.topic);
        let mut numbers = Vec::new();
        let mut topics: Vec<OffsetCommitRequestTopic> = Vec::new();
        for (tp, offset) in due {
            let ledger = &mut shared.ledgers[self.group];
            let member = Identity { id: &id, instance: instance.as_deref() };
            let number = ledger.on_commit_sent(tp, offset, member, protocol_epoch, world.time());
            numbers.push(number);

            let part = OffsetCommitRequestPartition {
                partition_index: i32::try_from(tp.partition).expect("few partitions"),
                committed_offset: offset,
                committed_metadata: Some(number.to_string()),
                ..OffsetCommitRequestPartition::default()
            };
            let name = &shared.topics[tp.topic].name;
            let topic_id = shared.topics[tp.topic].id;
            match topics.iter_mut().find(|topic| topic.name == *name) {
                Some(topic) => topic.partitions.push(part),
                None => topics.push(OffsetCommitRequestTopic {
                    name: name.clone(),
                    topic_id,
                    partitions: vec![part],
                }),
            }
        }

        let mut request = OffsetCommitRequest {
            group_id: self.profile.group_id.clone(),
            generation_id_or_member_epoch: epoch,
            member_id: id,
            group_instance_id: instance,
            topics,
            ..OffsetCommitRequest::default()
        };
        if shared.plant == Plant::OldGeneration {
            shared.ledgers[self.group].forge(&mut request);
        }
        self.send(world, shared, Call::Commit(numbers), &request, version);
    }

    /// Reports each result to the ledger. `numbers` has the ledger's numbers of the commits, in the
    /// order of the response.
    pub(super) fn on_committed(
        &mut self,
        time: u64,
        shared: &mut SharedState,
        numbers: &[usize],
        response: &OffsetCommitResponse,
    ) -> Result<(), String> {
        let mut remaining = numbers.iter();
        for part in response.topics.iter().flat_map(|topic| &topic.partitions) {
            let number = *remaining.next().ok_or("more partitions than were committed")?;
            let error = error_of(part.error_code)?;
            let ledger = &mut shared.ledgers[self.group];
            let (tp, offset) = ledger.commit(number);
            ledger.on_commit_response(number, error, time);

            if error.is_none() {
                self.on_commit_done(tp, offset);
            } else if !is_transient(error) && !is_about_membership(error) {
                return Err(format!("{tp:?}: a commit is answered with {}", error.name()));
            } else if error == ErrorCode::FencedInstanceId {
                self.become_fenced(shared);
                return Ok(());
            }
        }

        if remaining.next().is_some() {
            return Err("fewer partitions than were committed".to_owned());
        }
        Ok(())
    }

    pub(super) fn send_offset_fetch<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        topic_partitions: &[TopicPartition],
    ) {
        let version = self.profile.offset_versions.fetch;
        let member = match &self.protocol {
            Protocol::Classic(_) => None,
            Protocol::Modern(modern) if modern.is_member() => Some((modern.id(), modern.epoch())),
            Protocol::Modern(_) => return,
        };
        let version = if member.is_some() { version.max(EPOCHS_FROM) } else { version };

        let request =
            fetch_request(shared, &self.profile.group_id, member, topic_partitions, version);
        self.send(world, shared, Call::Offsets, &request, version);
    }

    pub(super) fn on_offsets(
        &mut self,
        time: u64,
        shared: &mut SharedState,
        mark: Mark,
        response: &OffsetFetchResponse,
    ) -> Result<(), String> {
        match fetched_offsets(shared, response) {
            Ok(offsets) => {
                for FetchedOffset { tp, offset, metadata } in offsets {
                    let ledger = &mut shared.ledgers[self.group];
                    ledger.on_offset(tp, offset, &metadata, mark, time);
                    self.on_offset(tp, offset);
                }
                Ok(())
            }
            // The next heartbeat reports a membership error too.
            Err(error) if is_transient(error) || is_about_membership(error) => Ok(()),
            Err(error) => Err(format!("a look-up is answered with {}", error.name())),
        }
    }
}

fn is_about_membership(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::IllegalGeneration
            | ErrorCode::UnknownMemberId
            | ErrorCode::FencedInstanceId
            | ErrorCode::FencedMemberEpoch
            | ErrorCode::StaleMemberEpoch
            | ErrorCode::RebalanceInProgress
            | ErrorCode::GroupIdNotFound
    )
}
