//! A model client that deletes offsets and whole groups, including active ones.
//!
//! The broker must reject deletions of anything in use, and the ledger detects if such an offset
//! disappears. The client also commits offset 0 in one group without members, so that many offsets
//! are deleted or expire and must not reappear.

use millrace_net::ErrorCode;
use millrace_net::messages::delete_groups::DeleteGroupsRequest;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use millrace_world::{Rng, World};

use super::SharedState;
use super::ledger::TopicPartition;
use super::writer::is_transient;
use crate::link::{Link, error_of};
use crate::plan::MS;

/// The request in flight.
#[derive(Debug)]
enum Call {
    /// OffsetDelete: numbers of the deletions, of partitions of one topic.
    Offsets(Vec<usize>),
    /// DeleteGroups: numbers of the deletions, of all partitions.
    Group(Vec<usize>),
    /// OffsetCommit: numbers of the commits.
    Commit(Vec<usize>),
}

/// The client that deletes offsets and groups.
#[derive(Debug)]
pub(super) struct Eraser {
    rng: Rng,
    link: Option<Link>,
    /// The request in flight, with the index of its group.
    in_flight: Option<(usize, Call)>,
    wake: u64,
    is_draining: bool,
}

impl Eraser {
    pub(super) const fn new(rng: Rng) -> Self {
        Self { rng, link: None, in_flight: None, wake: 0, is_draining: false }
    }

    /// Returns when the client is next due to act.
    pub(super) const fn wake(&self) -> u64 {
        self.wake
    }

    /// Returns the client's connection, if it has one.
    pub(super) const fn link(&self) -> Option<&Link> {
        self.link.as_ref()
    }

    /// Stops sending requests.
    pub(super) const fn drain(&mut self) {
        self.is_draining = true;
        self.wake = u64::MAX;
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss<M>(&mut self, world: &mut World<M>) {
        if let Some(link) = self.link.take() {
            world.client_reset(link.client());
        }
        self.in_flight = None;
    }

    /// Deletes a random group or some of its offsets, or commits for the group without members.
    pub(super) fn on_wake<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        if self.is_draining {
            return;
        }

        let time = world.time();
        self.wake = time + self.rng.between(1, 300) * MS;
        let topic_partitions = shared.topic_partitions();
        if self.in_flight.is_some() || topic_partitions.is_empty() {
            return;
        }

        // The plan adds a last group without members for this client.
        let memberless = shared.ledgers.len() - 1;
        let group = if self.rng.chance_per_mille(600) {
            memberless
        } else {
            self.rng.index(shared.ledgers.len())
        };
        let request = match self.rng.below(10) {
            0..=4 if group == memberless => {
                Some(self.commit(world, shared, group, &topic_partitions))
            }
            0..=1 => Some(self.delete_group(world, shared, group, &topic_partitions)),
            _ => self.delete_offsets(world, shared, group, &topic_partitions),
        };
        self.in_flight = request.map(|request| (group, request));
    }

    fn send<M, R: millrace_net::Request>(
        &mut self,
        world: &mut World<M>,
        request: &R,
        version: i16,
    ) {
        let link = self.link.get_or_insert_with(|| Link::connect(world));
        link.send(world, request, version);
    }

    /// Sends DeleteGroups, which the ledger records as one deletion for each partition.
    fn delete_group<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        group: usize,
        topic_partitions: &[TopicPartition],
    ) -> Call {
        let ledger = &mut shared.ledgers[group];
        let time = world.time();
        let numbers =
            topic_partitions.iter().map(|&tp| ledger.on_deletion_sent(tp, time)).collect();

        let request = DeleteGroupsRequest { groups_names: vec![ledger.name().to_owned()] };
        self.send(world, &request, 2);
        Call::Group(numbers)
    }

    /// Deletes some offsets of a random topic. Sends nothing if the topic's name is ambiguous.
    fn delete_offsets<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        group: usize,
        topic_partitions: &[TopicPartition],
    ) -> Option<Call> {
        let topic = topic_partitions[self.rng.index(topic_partitions.len())].topic;
        let name = shared.topics[topic].name.clone();
        if shared.topics.iter().filter(|other| other.name == name).count() > 1 {
            return None;
        }

        let chosen = |tp: &&TopicPartition| tp.topic == topic && self.rng.chance_per_mille(700);
        let topic_partitions: Vec<TopicPartition> =
            topic_partitions.iter().filter(chosen).copied().collect();
        let ledger = &mut shared.ledgers[group];
        let time = world.time();
        let numbers =
            topic_partitions.iter().map(|&tp| ledger.on_deletion_sent(tp, time)).collect();

        let partitions = topic_partitions.iter().map(|tp| OffsetDeleteRequestPartition {
            partition_index: i32::try_from(tp.partition).expect("few partitions"),
        });
        let topic = OffsetDeleteRequestTopic { name, partitions: partitions.collect() };
        let group_id = ledger.name().to_owned();
        let request = OffsetDeleteRequest { group_id, topics: vec![topic] };
        self.send(world, &request, 0);
        Some(Call::Offsets(numbers))
    }

    /// Commits offset 0 for all partitions of a random topic.
    fn commit<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        group: usize,
        topic_partitions: &[TopicPartition],
    ) -> Call {
        let topic = topic_partitions[self.rng.index(topic_partitions.len())].topic;
        let ledger = &mut shared.ledgers[group];
        let time = world.time();

        let mut numbers = Vec::new();
        let mut partitions = Vec::new();
        for &tp in topic_partitions.iter().filter(|tp| tp.topic == topic) {
            let number = ledger.on_external_commit_sent(tp, time);
            numbers.push(number);
            partitions.push(OffsetCommitRequestPartition {
                partition_index: i32::try_from(tp.partition).expect("few partitions"),
                committed_offset: 0,
                // The metadata lets the ledger identify the commit when it is fetched.
                committed_metadata: Some(number.to_string()),
                ..OffsetCommitRequestPartition::default()
            });
        }

        let name = shared.topics[topic].name.clone();
        let topic_id = shared.topics[topic].id;
        let request = OffsetCommitRequest {
            group_id: ledger.name().to_owned(),
            generation_id_or_member_epoch: -1,
            topics: vec![OffsetCommitRequestTopic { name, topic_id, partitions }],
            ..OffsetCommitRequest::default()
        };

        // If a topic is recreated, only version 10 can identify it, by its id.
        let lowest = if shared.reuses_topic_name() { 10 } else { 2 };
        let version = i16::try_from(self.rng.between(lowest, 10)).expect("small");
        self.send(world, &request, version);
        Call::Commit(numbers)
    }

    /// Handles incoming data or a closed connection.
    pub(super) fn on_readable<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
    ) -> Result<(), String> {
        while let Some(link) = &mut self.link
            && let Some(frame) = link.receive(world)
        {
            let Some((group, request)) = self.in_flight.take() else {
                return Err("nobody deleted anything".to_owned());
            };
            let (numbers, errors) = responses(link, request, &frame)?;
            if errors.len() != numbers.len() {
                return Err(format!("{} answers to {numbers:?}", errors.len()));
            }

            for (number, error) in numbers.into_iter().zip(errors) {
                shared.ledgers[group].on_external_response(number, error, world.time());
                if !error.is_none() && !is_transient(error) && !is_refusal(error) {
                    return Err(format!("a deletion is answered with {}", error.name()));
                }
            }
        }

        if self.link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.link = None;
            self.in_flight = None;
        }
        Ok(())
    }
}

/// Decodes a response. Returns the ledger's numbers of the commits or deletions, and their errors.
fn responses(
    link: &mut Link,
    request: Call,
    frame: &[u8],
) -> Result<(Vec<usize>, Vec<ErrorCode>), String> {
    match request {
        Call::Group(numbers) => {
            let response = link.take::<DeleteGroupsRequest>(frame)?;
            let result = response.results.first().ok_or("no group in the answer")?;
            let errors = vec![error_of(result.error_code)?; numbers.len()];
            Ok((numbers, errors))
        }
        Call::Offsets(numbers) => {
            let response = link.take::<OffsetDeleteRequest>(frame)?;
            let group_error = error_of(response.error_code)?;
            if !group_error.is_none() {
                let errors = vec![group_error; numbers.len()];
                return Ok((numbers, errors));
            }

            let parts = response.topics.iter().flat_map(|topic| &topic.partitions);
            let errors: Result<_, _> = parts.map(|part| error_of(part.error_code)).collect();
            Ok((numbers, errors?))
        }
        Call::Commit(numbers) => {
            let response = link.take::<OffsetCommitRequest>(frame)?;
            let parts = response.topics.iter().flat_map(|topic| &topic.partitions);
            let errors: Result<_, _> = parts.map(|part| error_of(part.error_code)).collect();
            Ok((numbers, errors?))
        }
    }
}

fn is_refusal(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::NonEmptyGroup
            | ErrorCode::GroupSubscribedToTopic
            | ErrorCode::GroupIdNotFound
            | ErrorCode::UnknownTopicOrPartition
    )
}
