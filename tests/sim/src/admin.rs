//! A model administrator that creates and deletes topics, deletes records, lists offsets, and
//! checks which records survived a failure.

use std::collections::VecDeque;

use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use millrace_net::messages::delete_records::DeleteRecordsRequest;
use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_net::messages::list_offsets::{ListOffsetsRequest, ListOffsetsResponse};
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use millrace_net::{ApiKey, ErrorCode};
use millrace_requests as requests;
use millrace_world::{Rng, World};

use crate::consumer::{EARLIEST, LATEST, list_offsets, listed_offset};
use crate::link::{Link, error_of};
use crate::oracle::{Contract, Oracle, TopicPartition};

/// A topic to create.
#[derive(Clone, Debug)]
pub struct TopicSpec {
    /// The topic's name.
    pub name: String,
    /// The number of partitions.
    pub partitions: usize,
    /// The topic's durability contract.
    pub contract: Contract,
    /// The topic's configuration overrides.
    pub configs: Vec<(String, String)>,
}

/// A task for the administrator. It is retried until it gets a response.
#[derive(Clone, Debug)]
pub enum Task {
    /// Create a topic.
    Create(TopicSpec),
    /// Fetch the APIs that the broker supports.
    Versions,
    /// Look up the id of a newly created topic.
    Identify(TopicSpec),
    /// Delete the topic with this index in the oracle.
    Delete(usize),
    /// Check that a deleted topic no longer exists.
    SeeDeleted(usize),
    /// Delete the records below an offset.
    DeleteRecords(TopicPartition, i64),
    /// Check that the latest offsets cover all acknowledged records.
    ListEnds,
    /// Check that the earliest offsets reflect all acknowledged deletions.
    ListStarts,
    /// Check that all expected topics exist.
    ListTopics,
    /// Find out which records survived a power loss.
    Inspect,
}

/// The result of a task that other clients must learn about.
#[derive(Debug, PartialEq, Eq)]
pub enum AdminResult {
    /// The topic with this index in the oracle has been created.
    Created(usize),
    /// The log end offsets after a power loss.
    Inspected(Vec<(TopicPartition, i64)>),
}

/// A model admin client that executes a queue of tasks.
#[derive(Debug)]
pub struct Admin {
    rng: Rng,
    link: Option<Link>,
    tasks: VecDeque<Task>,
    /// Set while the first task is in flight. It holds the offsets to check the response against.
    in_flight: Option<Vec<(TopicPartition, i64)>>,
    wake: u64,
    /// Whether the task was sent before.
    is_repeat: bool,
}

impl Admin {
    /// Creates an administrator with its initial tasks.
    pub fn new(tasks: Vec<Task>, rng: Rng) -> Self {
        Self { rng, link: None, tasks: tasks.into(), in_flight: None, wake: 0, is_repeat: false }
    }

    /// Returns when the client is next due to act.
    pub const fn wake(&self) -> u64 {
        self.wake
    }

    /// Returns the client's connection, if it has one.
    pub const fn link(&self) -> Option<&Link> {
        self.link.as_ref()
    }

    /// Queues a task if the broker supports its API.
    pub fn add(&mut self, oracle: &Oracle, task: Task) {
        let api = match task {
            Task::Delete(_) => ApiKey::DeleteTopics,
            Task::DeleteRecords(..) => ApiKey::DeleteRecords,
            // These tasks need no optional API.
            Task::Versions
            | Task::Create(_)
            | Task::Identify(_)
            | Task::SeeDeleted(_)
            | Task::ListEnds
            | Task::ListStarts
            | Task::ListTopics
            | Task::Inspect => ApiKey::ApiVersions,
        };

        if oracle.apis.contains(&api.code()) {
            self.tasks.push_back(task);
        }
    }

    /// Returns the current task, for diagnostics.
    pub fn task(&self) -> Option<&Task> {
        self.tasks.front()
    }

    /// Whether all tasks are complete.
    pub fn is_done(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Handles a power loss by first inspecting which records survived.
    pub fn on_power_loss<M>(&mut self, world: &mut World<M>) {
        if let Some(link) = &self.link {
            world.client_reset(link.client());
        }
        self.on_disconnected(world);

        if !matches!(self.tasks.front(), Some(Task::Inspect)) {
            // The interrupted task is repeated afterwards.
            self.tasks.push_front(Task::Inspect);
        }
    }

    /// Runs the client when its wake-up time is reached.
    pub fn on_wake<M>(&mut self, world: &mut World<M>, oracle: &mut Oracle) {
        // The client wakes again in a second, unless a response sets an earlier time.
        self.wake = world.time() + 1_000_000_000;
        if self.link.is_none() {
            self.link = Some(Link::connect(world));
        }

        // A deleted topic has no records, and a new topic of the same name must keep its own.
        let is_obsolete = |task: &Task| matches!(task, Task::DeleteRecords(tp, _) if oracle.topics[tp.topic].is_being_deleted);
        while self.in_flight.is_none() && self.tasks.front().is_some_and(is_obsolete) {
            self.tasks.pop_front();
        }

        if self.in_flight.is_none()
            && let Some(task) = self.tasks.front().cloned()
        {
            let expected = self.send(world, oracle, &task);
            self.in_flight = Some(expected);
        }
    }

    /// Handles incoming data or a closed connection.
    pub fn on_readable<M>(
        &mut self,
        world: &mut World<M>,
        oracle: &mut Oracle,
    ) -> Option<AdminResult> {
        let mut outcome = None;
        if let Some(link) = &mut self.link
            && let Some(frame) = link.receive(world)
        {
            self.wake = world.time() + self.rng.between(1_000, 50_000_000);
            match self.on_response(oracle, &frame) {
                Ok(reported) => outcome = reported,
                Err(violation) => oracle.fail(format!("admin: {violation}")),
            }
        }

        if self.link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.on_disconnected(world);
        }
        outcome
    }

    fn on_disconnected<M>(&mut self, world: &World<M>) {
        self.link = None;
        self.is_repeat |= self.in_flight.take().is_some();
        self.wake = world.time() + self.rng.between(5_000_000, 100_000_000);
    }

    /// Sends a task's request. Returns the offsets to check the response against.
    fn send<M>(
        &mut self,
        world: &mut World<M>,
        oracle: &mut Oracle,
        task: &Task,
    ) -> Vec<(TopicPartition, i64)> {
        let Some(link) = &mut self.link else { return Vec::new() };
        match task {
            Task::Versions => link.send(world, &ApiVersionsRequest::default(), 2),
            Task::Create(spec) => link.send(world, &create_request(spec), 7),
            Task::Identify(spec) => link.send(world, &metadata_request(Some(&spec.name)), 12),
            Task::SeeDeleted(topic) => {
                let name = &oracle.topics[*topic].name;
                link.send(world, &metadata_request(Some(name)), 12);
            }
            Task::ListTopics => link.send(world, &metadata_request(None), 12),
            Task::Delete(topic) => {
                let topic = &mut oracle.topics[*topic];
                topic.is_being_deleted = true;
                let request = requests::delete_topic(&topic.name, 10_000);
                link.send(world, &request, 5);
            }
            Task::DeleteRecords(tp, offset) => {
                oracle.on_delete_requested(*tp, *offset);
                link.send(world, &delete_records_request(oracle, *tp, *offset), 2);
                // Producers may write more while the response is in flight.
                return vec![(*tp, oracle.visible_end(*tp))];
            }
            Task::ListEnds => {
                let topic_partitions = oracle.topic_partitions();
                let expected =
                    topic_partitions.iter().map(|&tp| (tp, oracle.visible_end(tp))).collect();
                link.send(world, &list_offsets(oracle, &topic_partitions, LATEST), 5);
                return expected;
            }
            Task::ListStarts => {
                let topic_partitions = oracle.topic_partitions();
                let expected = topic_partitions
                    .iter()
                    .map(|&tp| (tp, oracle.partition(tp).log_start()))
                    .collect();
                link.send(world, &list_offsets(oracle, &topic_partitions, EARLIEST), 5);
                return expected;
            }
            Task::Inspect => {
                let topic_partitions = oracle.topic_partitions();
                link.send(world, &list_offsets(oracle, &topic_partitions, LATEST), 5);
                return topic_partitions.into_iter().map(|tp| (tp, 0)).collect();
            }
        }
        Vec::new()
    }

    /// Checks the current task's response, updates the oracle, and queues a follow-up or retry.
    fn on_response(
        &mut self,
        oracle: &mut Oracle,
        frame: &[u8],
    ) -> Result<Option<AdminResult>, String> {
        let (Some(link), Some(expected), Some(task)) =
            (&mut self.link, self.in_flight.take(), self.tasks.pop_front())
        else {
            return Err("a response that nobody asked for".to_owned());
        };

        // An inspection may run between a task and its retry, so it leaves the retry flag set.
        let is_repeat = self.is_repeat;
        self.is_repeat &= matches!(task, Task::Inspect);

        let mut next_task = None;
        let mut outcome = None;
        match &task {
            Task::Versions => {
                let response = link.take::<ApiVersionsRequest>(frame)?;
                oracle.apis = response.api_keys.iter().map(|api| api.api_key).collect();
            }
            Task::Create(spec) => {
                let response = link.take::<CreateTopicsRequest>(frame)?;
                let result = response.topics.first().ok_or("no topic in the answer")?;
                let error = error_of(result.error_code)?;
                let was_created = error == ErrorCode::TopicAlreadyExists && is_repeat;
                if error.is_none() || was_created {
                    next_task = Some(Task::Identify(spec.clone()));
                } else if is_transient(error) {
                    next_task = Some(task.clone());
                } else {
                    let message = &result.error_message;
                    return Err(format!("creating {}: {} {message:?}", spec.name, error.name()));
                }
            }
            Task::Identify(spec) => {
                let response = link.take::<MetadataRequest>(frame)?;
                match register_topic(spec, &response, oracle)? {
                    Some(number) => outcome = Some(AdminResult::Created(number)),
                    None => next_task = Some(task.clone()),
                }
            }
            Task::SeeDeleted(number) => {
                let response = link.take::<MetadataRequest>(frame)?;
                check_deleted(oracle, *number, &response)?;
            }
            Task::ListTopics => {
                let response = link.take::<MetadataRequest>(frame)?;
                check_topics(oracle, &response)?;
            }
            Task::Delete(number) => {
                let response = link.take::<DeleteTopicsRequest>(frame)?;
                let result = response.responses.first().ok_or("no topic in the answer")?;
                let error = error_of(result.error_code)?;
                let was_deleted = error == ErrorCode::UnknownTopicOrPartition && is_repeat;
                if error.is_none() || was_deleted {
                    next_task = Some(Task::SeeDeleted(*number));
                } else if is_transient(error) {
                    next_task = Some(task.clone());
                } else {
                    return Err(format!("deleting topic {number}: {}", error.name()));
                }
            }
            Task::DeleteRecords(tp, offset) => {
                let response = link.take::<DeleteRecordsRequest>(frame)?;
                let result = response.topics.first().and_then(|topic| topic.partitions.first());
                let result = result.ok_or("no partition in the answer")?;
                let error = error_of(result.error_code)?;
                if error.is_none() {
                    if result.low_watermark < *offset {
                        let low = result.low_watermark;
                        return Err(format!("{tp:?}: deleted to {low}, not {offset}"));
                    }
                    oracle.on_deleted(*tp, result.low_watermark);
                } else if is_transient(error) {
                    next_task = Some(task.clone());
                } else if error == ErrorCode::OffsetOutOfRange
                    && expected.iter().any(|(_, acked_end)| *offset > *acked_end)
                {
                    // A power loss took those records meanwhile, or they are not visible yet.
                } else if !oracle.topics[tp.topic].is_being_deleted {
                    return Err(format!("{tp:?}: deleting to {offset}: {}", error.name()));
                }
            }
            Task::ListEnds | Task::ListStarts => {
                let response = link.take::<ListOffsetsRequest>(frame)?;
                check_offsets(oracle, &expected, &response)?;
            }
            Task::Inspect => {
                let response = link.take::<ListOffsetsRequest>(frame)?;
                outcome = apply_inspection(oracle, &expected, &response)?;
                if outcome.is_none() {
                    next_task = Some(Task::Inspect);
                }
            }
        }

        if let Some(task) = next_task {
            // A creation or deletion that failed may have taken effect all the same.
            self.is_repeat = is_repeat || matches!(task, Task::Create(_) | Task::Delete(_));
            self.tasks.push_front(task);
        }
        Ok(outcome)
    }
}

/// Whether the error comes from an injected fault and not from an invalid request.
fn is_transient(error: ErrorCode) -> bool {
    error.is_retriable()
        || error == ErrorCode::KafkaStorageError
        || error == ErrorCode::UnknownServerError
}

fn create_request(spec: &TopicSpec) -> CreateTopicsRequest {
    let partitions = i32::try_from(spec.partitions).expect("few partitions");
    let topic = CreatableTopic {
        configs: requests::topic_configs(&spec.configs),
        ..requests::topic(&spec.name, partitions, 1, &[])
    };
    CreateTopicsRequest { timeout_ms: 10_000, ..requests::create_topic(topic) }
}

fn metadata_request(name: Option<&str>) -> MetadataRequest {
    let topic = |name: &str| MetadataRequestTopic {
        name: Some(name.to_owned()),
        ..MetadataRequestTopic::default()
    };
    MetadataRequest {
        topics: name.map(|name| vec![topic(name)]),
        allow_auto_topic_creation: false,
        ..MetadataRequest::default()
    }
}

fn delete_records_request(
    oracle: &Oracle,
    tp: TopicPartition,
    offset: i64,
) -> DeleteRecordsRequest {
    let index = i32::try_from(tp.partition).expect("few partitions");
    requests::delete_records(&oracle.topics[tp.topic].name, index, offset, 10_000)
}

/// Adds a created topic to the oracle and returns its index, or `None` if it is not visible yet.
fn register_topic(
    spec: &TopicSpec,
    response: &MetadataResponse,
    oracle: &mut Oracle,
) -> Result<Option<usize>, String> {
    let topic = response.topics.first().ok_or("no topic in the answer")?;
    if !error_of(topic.error_code)?.is_none() {
        return Ok(None);
    }
    if topic.partitions.len() != spec.partitions {
        let count = topic.partitions.len();
        return Err(format!("{} has {count} partitions, not {}", spec.name, spec.partitions));
    }
    if topic.partitions.iter().any(|partition| partition.leader_id < 0) {
        return Ok(None);
    }
    if oracle.topics.iter().any(|other| other.id == topic.topic_id) {
        return Err(format!("{} has the id of another topic", spec.name));
    }

    let number = oracle.add_topic(&spec.name, topic.topic_id, spec.contract, spec.partitions);
    Ok(Some(number))
}

fn check_deleted(
    oracle: &Oracle,
    number: usize,
    response: &MetadataResponse,
) -> Result<(), String> {
    let deleted = &oracle.topics[number];
    match response.topics.iter().find(|topic| topic.topic_id == deleted.id) {
        Some(topic) if topic.error_code == 0 => Err(format!("{} is still there", deleted.name)),
        Some(_) | None => Ok(()),
    }
}

fn check_topics(oracle: &Oracle, response: &MetadataResponse) -> Result<(), String> {
    for topic in oracle.topics.iter().filter(|topic| !topic.is_being_deleted) {
        let listed = response.topics.iter().find(|other| other.topic_id == topic.id);
        let listed = listed.ok_or_else(|| format!("{} is not there", topic.name))?;
        if listed.name.as_deref() != Some(&topic.name) || listed.error_code != 0 {
            return Err(format!(
                "{} is {:?}, error {}",
                topic.name, listed.name, listed.error_code
            ));
        }
        if listed.partitions.len() != topic.partitions.len() {
            return Err(format!("{} has {} partitions", topic.name, listed.partitions.len()));
        }
    }
    Ok(())
}

/// Checks that no listed offset is below the expected one.
fn check_offsets(
    oracle: &Oracle,
    expected: &[(TopicPartition, i64)],
    response: &ListOffsetsResponse,
) -> Result<(), String> {
    for &(tp, offset_min) in expected {
        if oracle.topics[tp.topic].is_being_deleted {
            continue;
        }
        if let Some(offset) = listed_offset(response, oracle, tp)?
            && offset < offset_min
        {
            return Err(format!("{tp:?}: {offset} is listed, at least {offset_min} is due"));
        }
    }
    Ok(())
}

/// Reports the log ends after a power loss to the oracle, and returns those of the
/// topics that may have lost records. Returns `None` if an end is not available yet.
fn apply_inspection(
    oracle: &mut Oracle,
    expected: &[(TopicPartition, i64)],
    response: &ListOffsetsResponse,
) -> Result<Option<AdminResult>, String> {
    let mut ends = Vec::new();
    for &(tp, _) in expected {
        match listed_offset(response, oracle, tp)? {
            Some(end) => ends.push((tp, end)),
            None => return Ok(None),
        }
    }

    ends.retain(|&(tp, end)| oracle.on_power_loss(tp, end));
    Ok(Some(AdminResult::Inspected(ends)))
}
