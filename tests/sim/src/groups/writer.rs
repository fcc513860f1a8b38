//! The only producer of the groups' topics. It creates them, adds partitions, and appends
//! self-numbering records exactly once and in order.
//!
//! The topics have a durable contract, so no record may be lost in a kill or a power loss.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec, ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_wire::Uuid;
use millrace_world::{Rng, World};

use super::ledger::TopicPartition;
use crate::link::{Link, error_of};
use crate::plan::MS;

/// The timestamp of all records. It is in the past even after the wall clock is set back.
const TIMESTAMP_MS: i64 = 1_767_139_200_000;

/// A topic of the groups.
#[derive(Clone, Debug)]
pub(super) struct Topic {
    pub(super) name: String,
    /// Its id; zero until it is known to exist.
    pub(super) id: Uuid,
    /// The acknowledged end of each partition that is known to exist.
    pub(super) ends: Vec<i64>,
    /// It is being deleted, or was.
    pub(super) is_gone: bool,
}

impl Topic {
    /// Returns the number of partitions that are known to exist, which is 0 once a deletion has begun.
    pub(super) const fn partitions(&self) -> usize {
        if self.is_gone { 0 } else { self.ends.len() }
    }
}

/// Returns all partitions that are known to exist.
pub(super) fn existing_partitions(topics: &[Topic]) -> Vec<TopicPartition> {
    let mut topic_partitions = Vec::new();
    for (index, topic) in topics.iter().enumerate() {
        topic_partitions.extend(
            (0..topic.partitions()).map(|partition| TopicPartition { topic: index, partition }),
        );
    }
    topic_partitions
}

/// A change to the topic with the given index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    /// Create it with this many partitions.
    Create(usize, usize),
    /// Wait until it has this many partitions, and learn its id.
    Identify(usize, usize),
    /// Increase its partition count to this number.
    Grow(usize, usize),
    /// Delete it.
    Delete(usize),
}

#[derive(Debug)]
enum Call {
    Task(Task),
    Identity,
    Produce(Batch),
}

#[derive(Clone, Debug)]
struct Batch {
    tp: TopicPartition,
    count: i64,
    bytes: Bytes,
}

/// The client that creates the groups' topics and writes to them.
#[derive(Debug)]
pub(super) struct Writer {
    rng: Rng,
    link: Option<Link>,
    in_flight: Option<Call>,
    wake: u64,
    /// The tasks with their times in ns, in order.
    tasks: VecDeque<(u64, Task)>,
    /// The task was sent before.
    is_repeat: bool,
    identity: Option<(ProducerId, i16)>,
    /// The batch that is not acknowledged.
    current: Option<Batch>,
    /// The durability setting of the topics, unless they have the default.
    durability: Option<&'static str>,
    pause_max: u64,
    is_draining: bool,
}

impl Writer {
    /// Creates a writer. `tasks` must be sorted by time.
    pub(super) fn new(
        tasks: Vec<(u64, Task)>,
        durability: Option<&'static str>,
        pause_max: u64,
        rng: Rng,
    ) -> Self {
        Self {
            rng,
            link: None,
            in_flight: None,
            wake: 0,
            tasks: tasks.into(),
            durability,
            is_repeat: false,
            identity: None,
            current: None,
            pause_max,
            is_draining: false,
        }
    }

    /// Returns when the client is next due to act.
    pub(super) const fn wake(&self) -> u64 {
        self.wake
    }

    /// Returns the client's connection, if it has one.
    pub(super) const fn link(&self) -> Option<&Link> {
        self.link.as_ref()
    }

    /// Makes the remaining tasks due at once, and starts no new batch.
    pub(super) fn drain(&mut self) {
        self.is_draining = true;
        for (at, _) in &mut self.tasks {
            *at = 0;
        }
        self.wake = 0;
    }

    /// Whether all work is finished.
    pub(super) fn is_done(&self) -> bool {
        self.is_draining
            && self.tasks.is_empty()
            && self.current.is_none()
            && self.in_flight.is_none()
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss<M>(&mut self, world: &mut World<M>) {
        if let Some(link) = &self.link {
            world.client_reset(link.client());
        }
        self.on_disconnected(world);
    }

    /// Sends the next request. Returns the topic that it deletes, if any.
    pub(super) fn on_wake<M>(
        &mut self,
        world: &mut World<M>,
        topics: &mut [Topic],
    ) -> Option<usize> {
        self.wake = world.time() + 1 + self.rng.below(self.pause_max.max(1));
        if self.in_flight.is_some() || self.is_done() {
            return None;
        }

        let mut link = self.link.take().unwrap_or_else(|| Link::connect(world));
        self.in_flight = self.request(world, &mut link, topics);
        self.link = Some(link);

        let Some(Call::Task(Task::Delete(topic))) = self.in_flight else { return None };
        topics[topic].is_gone = true;
        Some(topic)
    }

    /// Sends a due task, else InitProducerId, else a batch. A task waits for the pending batch.
    fn request<M>(
        &mut self,
        world: &mut World<M>,
        link: &mut Link,
        topics: &[Topic],
    ) -> Option<Call> {
        if let Some(&(at, task)) = self.tasks.front()
            && at <= world.time()
            && self.current.is_none()
        {
            send_task(world, link, topics, task, self.durability);
            return Some(Call::Task(task));
        }

        let Some((id, epoch)) = self.identity else {
            let request = requests::init_producer_id();
            link.send(world, &request, 4);
            return Some(Call::Identity);
        };

        if self.current.is_none() && !self.is_draining {
            self.current = self.batch(topics, id, epoch);
        }
        let batch = self.current.clone()?;

        let index = i32::try_from(batch.tp.partition).expect("few partitions");
        let request =
            requests::produce(&topics[batch.tp.topic].name, index, batch.bytes.clone(), 30_000);
        link.send(world, &request, 9);
        Some(Call::Produce(batch))
    }

    /// Builds the next batch of a random partition, if any exists.
    fn batch(&mut self, topics: &[Topic], id: ProducerId, epoch: i16) -> Option<Batch> {
        let topic_partitions = existing_partitions(topics);
        if topic_partitions.is_empty() {
            return None;
        }

        let tp = topic_partitions[self.rng.index(topic_partitions.len())];
        let end = topics[tp.topic].ends[tp.partition];
        let count = i64::try_from(self.rng.between(1, 6)).expect("few");

        // This is the partition's only producer, so sequence numbers and values equal offsets.
        let base_sequence = i32::try_from(end).expect("few records");
        let producer = ProducerStamp { id, epoch, base_sequence };
        let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
        for number in end..end + count {
            builder.append(TIMESTAMP_MS, None, Some(&number.to_be_bytes()), &[]);
        }
        let bytes = builder.build().expect("no codec can fail");
        Some(Batch { tp, count, bytes })
    }

    /// Handles incoming data or a closed connection.
    pub(super) fn on_readable<M>(
        &mut self,
        world: &mut World<M>,
        topics: &mut [Topic],
    ) -> Result<(), String> {
        while let Some(link) = &mut self.link
            && let Some(frame) = link.receive(world)
        {
            self.on_response(world, topics, &frame)
                .map_err(|violation| format!("writer: {violation}"))?;
        }

        if self.link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.on_disconnected(world);
        }
        Ok(())
    }

    fn on_disconnected<M>(&mut self, world: &World<M>) {
        self.link = None;
        self.is_repeat |= matches!(self.in_flight.take(), Some(Call::Task(_)));
        self.back_off(world);
    }

    fn back_off<M>(&mut self, world: &World<M>) {
        self.wake = world.time() + self.rng.between(5, 100) * MS;
    }

    fn on_response<M>(
        &mut self,
        world: &World<M>,
        topics: &mut [Topic],
        frame: &[u8],
    ) -> Result<(), String> {
        let Some(link) = &mut self.link else { return Ok(()) };
        match self.in_flight.take() {
            None => Err("a response that nobody asked for".to_owned()),
            Some(Call::Identity) => {
                let response = link.take::<InitProducerIdRequest>(frame)?;
                if response.error_code == 0 {
                    let id = ProducerId(response.producer_id);
                    self.identity = Some((id, response.producer_epoch));
                } else {
                    self.back_off(world);
                }
                Ok(())
            }
            Some(Call::Produce(batch)) => {
                let response = link.take::<ProduceRequest>(frame)?;
                let topic = response.responses.first().ok_or("no topic in the answer")?;
                let part = topic.partition_responses.first().ok_or("no partition")?;
                let error = error_of(part.error_code)?;
                if is_transient(error) || error == ErrorCode::UnknownTopicOrPartition {
                    self.back_off(world);
                    return Ok(());
                }

                let end = &mut topics[batch.tp.topic].ends[batch.tp.partition];
                let is_right = error.is_none() && part.base_offset == *end;
                if !is_right && error != ErrorCode::DuplicateSequenceNumber {
                    let base = part.base_offset;
                    let name = error.name();
                    return Err(format!("{:?}: {name}, offset {base}, not {end}", batch.tp));
                }

                *end += batch.count;
                self.current = None;
                Ok(())
            }
            Some(Call::Task(task)) => self.on_task(world, topics, task, frame),
        }
    }

    /// Completes a task, replaces it with its follow-up, or schedules a retry. On a retry, an error
    /// that shows the effect of an earlier attempt counts as success.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the codes are Kafka's, most stand as is")]
    fn on_task<M>(
        &mut self,
        world: &World<M>,
        topics: &mut [Topic],
        task: Task,
        frame: &[u8],
    ) -> Result<(), String> {
        let Some(link) = &mut self.link else { return Ok(()) };
        let (error, next) = match task {
            Task::Create(topic, count) => {
                let response = link.take::<CreateTopicsRequest>(frame)?;
                let result = response.topics.first().ok_or("no topic in the answer")?;
                let next = Some(Task::Identify(topic, count));
                match error_of(result.error_code)? {
                    ErrorCode::TopicAlreadyExists if self.is_repeat => (ErrorCode::None, next),
                    error => (error, next),
                }
            }
            Task::Identify(topic, count) => {
                let response = link.take::<MetadataRequest>(frame)?;
                let listed = response.topics.first().ok_or("no topic in the answer")?;
                let error = error_of(listed.error_code)?;

                // The metadata may still show a deleted topic of the same name.
                let is_old =
                    topics.iter().any(|other| other.is_gone && other.id == listed.topic_id);
                let has_all = !is_old
                    && listed.partitions.len() == count
                    && listed.partitions.iter().all(|partition| partition.leader_id >= 0);
                if error.is_none() && has_all {
                    topics[topic].id = listed.topic_id;
                    topics[topic].ends.resize(count, 0);
                }
                let error = if has_all { error } else { ErrorCode::LeaderNotAvailable };
                (error, None)
            }
            Task::Grow(topic, count) => {
                let response = link.take::<CreatePartitionsRequest>(frame)?;
                let result = response.results.first().ok_or("no topic in the answer")?;
                let next = Some(Task::Identify(topic, count));
                match error_of(result.error_code)? {
                    ErrorCode::InvalidPartitions if self.is_repeat => (ErrorCode::None, next),
                    error => (error, next),
                }
            }
            Task::Delete(_) => {
                let response = link.take::<DeleteTopicsRequest>(frame)?;
                let result = response.responses.first().ok_or("no topic in the answer")?;
                match error_of(result.error_code)? {
                    ErrorCode::UnknownTopicId if self.is_repeat => (ErrorCode::None, None),
                    error => (error, None),
                }
            }
        };

        if error.is_none() {
            self.is_repeat = false;
            if let Some((_, current)) = self.tasks.front_mut()
                && let Some(next) = next
            {
                *current = next;
            } else {
                self.tasks.pop_front();
            }
            return Ok(());
        }

        self.is_repeat |= !matches!(task, Task::Identify(..));
        self.back_off(world);
        if is_transient(error) || error == ErrorCode::UnknownTopicOrPartition {
            return Ok(());
        }
        Err(format!("{task:?}: {}", error.name()))
    }
}

fn send_task<M>(
    world: &mut World<M>,
    link: &mut Link,
    topics: &[Topic],
    task: Task,
    durability: Option<&str>,
) {
    match task {
        Task::Create(topic, count) => {
            let partitions = i32::try_from(count).expect("few partitions");
            let setting = durability.map(|contract| ("millrace.durability", contract));
            let topic = requests::topic(&topics[topic].name, partitions, 1, setting.as_slice());
            let request =
                CreateTopicsRequest { timeout_ms: 10_000, ..requests::create_topic(topic) };
            link.send(world, &request, 7);
        }
        Task::Identify(topic, _) => {
            let name = Some(topics[topic].name.clone());
            let topic = MetadataRequestTopic { name, ..MetadataRequestTopic::default() };
            let request = MetadataRequest {
                topics: Some(vec![topic]),
                allow_auto_topic_creation: false,
                ..MetadataRequest::default()
            };
            link.send(world, &request, 12);
        }
        Task::Delete(topic) => {
            let topic_id = topics[topic].id;
            let topic = DeleteTopicState { name: None, topic_id };
            let request = DeleteTopicsRequest {
                topics: vec![topic],
                timeout_ms: 10_000,
                ..DeleteTopicsRequest::default()
            };
            link.send(world, &request, 6);
        }
        Task::Grow(topic, count) => {
            let topic = CreatePartitionsTopic {
                name: topics[topic].name.clone(),
                count: i32::try_from(count).expect("few partitions"),
                assignments: None,
            };
            let request = CreatePartitionsRequest {
                topics: vec![topic],
                timeout_ms: 10_000,
                ..CreatePartitionsRequest::default()
            };
            link.send(world, &request, 3);
        }
    }
}

/// Whether the error comes from an injected fault and not from an invalid request.
pub(super) fn is_transient(error: ErrorCode) -> bool {
    let is_corrupt = error == ErrorCode::CorruptMessage;
    !is_corrupt && error.is_retriable() || error == ErrorCode::KafkaStorageError
}
