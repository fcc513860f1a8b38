//! One consumer's side of the classic group protocol, with eager rebalancing and the range assignor.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use millrace_coordinator::subscription;
use millrace_net::ErrorCode;
use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::messages::join_group::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponseMember,
};
use millrace_net::messages::leave_group::LeaveGroupRequest;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use millrace_wire::Writer;

use super::JOIN_TIMEOUT;
use super::coordinator::{self, Rejected, check};
use super::state::{Assignment, Group};
use crate::run::broker::Broker;
use crate::run::leaders::{EARLIEST, LATEST};
use crate::run::shared::Shared;

/// Kafka's default `session.timeout.ms`.
const SESSION_TIMEOUT_MS: i32 = 45_000;
/// This is below the timeout of a request, so that a JoinGroup normally gets its response.
const REBALANCE_TIMEOUT_MS: i32 = 20_000;
/// This is shorter than Kafka's 3 s, so that a rebalance mostly measures the coordinator.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Kafka's default `auto.commit.interval.ms`.
const COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// Kafka's default `retry.backoff.ms`.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// How often a closing member tries to commit and leave.
const LEAVE_ATTEMPTS: usize = 10;

pub(super) struct Member<'a> {
    shared: &'a Shared,
    group: &'a Group,
    consumer: usize,
    coordinator: Option<Broker>,
    /// The ID that the coordinator has assigned. It is empty outside the group.
    id: String,
    committed_at: Instant,
}

impl<'a> Member<'a> {
    pub(super) fn new(shared: &'a Shared, group: &'a Group, consumer: usize) -> Self {
        let (coordinator, id, committed_at) = (None, String::new(), Instant::now());
        Self { shared, group, consumer, coordinator, id, committed_at }
    }

    /// Takes part in the group until `is_closing` is set or an error is final.
    pub(super) fn run(mut self, is_closing: &AtomicBool) {
        let mut assigned_at = Instant::now();
        while !is_closing.load(Ordering::Relaxed) {
            let result = self.step();
            if self.group.assignment(self.consumer).is_some() {
                assigned_at = Instant::now();
            }
            let Err(error) = result else {
                std::thread::park_timeout(HEARTBEAT_INTERVAL);
                continue;
            };
            if !self.recover(&error) || assigned_at.elapsed() > JOIN_TIMEOUT {
                self.group.failure.get_or_init(|| format!("{error:#}"));
                break;
            }
        }
        for _ in 0..LEAVE_ATTEMPTS {
            if !self.leave().is_err_and(|error| self.recover(&error)) {
                break;
            }
        }
    }

    fn step(&mut self) -> Result<()> {
        if self.consumer == 0 && self.group.is_first_absent.load(Ordering::Relaxed) {
            // Fetching continues during the commit, so the next owner may repeat a few records.
            return self.leave();
        }
        let Some(assignment) = self.group.assignment(self.consumer).filter(|_| !self.id.is_empty())
        else {
            return self.join();
        };
        if self.committed_at.elapsed() >= COMMIT_INTERVAL {
            self.commit(&assignment)?;
        }
        let request = HeartbeatRequest {
            group_id: self.group.id.clone(),
            generation_id: assignment.generation,
            member_id: self.id.clone(),
            group_instance_id: None,
        };
        check(self.coordinator()?.call(&request, 4)?.error_code)
    }

    /// Prepares the next attempt after an error. Returns `false` if a retry cannot help.
    fn recover(&mut self, error: &anyhow::Error) -> bool {
        use ErrorCode as E;
        let code = error.downcast_ref::<Rejected>().map(|it| it.0);
        let is = |any: &[E]| any.iter().any(|it| Some(it.code()) == code);
        if is(&[E::RebalanceInProgress, E::IllegalGeneration, E::MemberIdRequired]) {
            if let Some(revoked) = self.group.assign(self.consumer, None) {
                // If this fails, the next owner repeats the records since the previous commit.
                let _committed = self.commit(&revoked);
            }
        } else if is(&[E::UnknownMemberId]) {
            self.group.assign(self.consumer, None);
            self.id.clear();
        } else if code.is_none()
            || is(&[E::NotCoordinator, E::CoordinatorNotAvailable, E::CoordinatorLoadInProgress])
            || is(&[E::RequestTimedOut, E::UnknownTopicOrPartition, E::UnknownServerError])
        {
            self.coordinator = None;
            std::thread::sleep(RETRY_BACKOFF);
        } else {
            return false;
        }
        true
    }

    fn coordinator(&mut self) -> Result<&mut Broker> {
        Ok(match &mut self.coordinator {
            Some(broker) => broker,
            none => none.insert(coordinator::connect(self.shared, &self.group.id)?),
        })
    }

    fn join(&mut self) -> Result<()> {
        self.group.assign(self.consumer, None);
        let mut metadata = Writer::new();
        metadata.i16(0); // version
        metadata.array_count(Some(1));
        metadata.nullable_string(Some(&self.shared.topic));
        metadata.nullable_bytes(None); // user_data
        let (name, metadata) = ("range".to_owned(), metadata.into_vec().into());
        let request = JoinGroupRequest {
            group_id: self.group.id.clone(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            member_id: self.id.clone(),
            protocol_type: subscription::CONSUMER.to_owned(),
            protocols: vec![JoinGroupRequestProtocol { name, metadata }],
            ..Default::default()
        };
        let joined = self.coordinator()?.call(&request, 7)?;
        if !joined.member_id.is_empty() {
            self.id = joined.member_id;
        }
        check(joined.error_code)?;
        let request = SyncGroupRequest {
            group_id: request.group_id,
            generation_id: joined.generation_id,
            member_id: self.id.clone(),
            group_instance_id: None,
            protocol_type: joined.protocol_type,
            protocol_name: joined.protocol_name,
            assignments: self.assign_ranges(&joined.members)?,
        };
        let synced = self.coordinator()?.call(&request, 5)?;
        check(synced.error_code)?;
        let topics = subscription::assigned(&synced.assignment).context("invalid assignment")?;
        let own = topics.into_iter().filter(|it| it.0 == self.shared.topic).flat_map(|it| it.1);
        // Partitions that were added during the run are not part of it.
        let own = own.filter(|index| (*index as usize) < self.shared.from.len());
        let partitions = self.start_offsets(own.collect())?;
        let generation = joined.generation_id;
        self.group.assign(self.consumer, Some(Assignment { generation, partitions }));
        Ok(())
    }

    /// Divides each subscribed topic among its subscribers. Only the leader receives `members`.
    fn assign_ranges(
        &mut self,
        members: &[JoinGroupResponseMember],
    ) -> Result<Vec<SyncGroupRequestAssignment>> {
        let mut subscribers: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let mut assigned = BTreeMap::new();
        for member in members {
            assigned.insert(member.member_id.as_str(), Vec::new());
            for topic in subscription::topics(&member.metadata).unwrap_or_default() {
                subscribers.entry(topic).or_default().push(&member.member_id);
            }
        }
        for (topic, ids) in &mut subscribers {
            let known = if *topic == self.shared.topic { self.shared.from.len() } else { 0 };
            // The coordinator may not have learned of a new topic yet.
            let count =
                self.coordinator()?.topic(topic)?.map_or(0, |it| it.leaders.len()).max(known);
            let mut partitions = 0..;
            ids.sort_unstable();
            for (index, id) in ids.iter().enumerate() {
                let share = count / ids.len() + usize::from(index < count % ids.len());
                let range = partitions.by_ref().take(share).collect();
                assigned.entry(*id).or_default().push((topic.as_str(), range));
            }
        }
        let encoded = assigned.iter().map(|(id, topics)| SyncGroupRequestAssignment {
            member_id: (*id).to_owned(),
            assignment: subscription::write_assignment(0, topics),
        });
        Ok(encoded.collect())
    }

    /// Returns each partition with its committed offset, or with the run's first one.
    fn start_offsets(&mut self, mut partitions: Vec<i32>) -> Result<Vec<(i32, i64)>> {
        let (shared, group) = (self.shared, self.group);
        partitions.sort_unstable();
        let acknowledged: Vec<i64> =
            partitions.iter().map(|index| group.partition(*index).committed).collect();
        let (name, partition_indexes) = (shared.topic.clone(), partitions.clone());
        let topics = Some(vec![OffsetFetchRequestTopic { name, partition_indexes }]);
        let request =
            OffsetFetchRequest { group_id: group.id.clone(), topics, ..Default::default() };
        let response = self.coordinator()?.call(&request, 7)?;
        check(response.error_code)?;
        let mut committed = BTreeMap::new();
        for it in response.topics.iter().flat_map(|topic| &topic.partitions) {
            check(it.error_code)?;
            committed.insert(it.partition_index as usize, it.committed_offset);
        }
        committed.retain(|index, offset| *index < shared.from.len() && *offset >= 0);
        if shared.plan.group_id.is_some() && !committed.is_empty() {
            // The offsets of an existing group may be outside the log by now.
            let offsets = |at| shared.leaders.map().offsets(&shared.topic, at, &shared.security);
            let (starts, ends) = (offsets(EARLIEST)?, offsets(LATEST)?);
            committed.retain(|index, offset| (starts[*index]..=ends[*index]).contains(offset));
        }
        let start = |(index, acknowledged): (i32, i64)| {
            let offset = *committed.get(&(index as usize)).unwrap_or(&shared.from[index as usize]);
            group.partition(index).resume(offset, acknowledged);
            (index, offset)
        };
        Ok(partitions.into_iter().zip(acknowledged).map(start).collect())
    }

    fn commit(&mut self, assignment: &Assignment) -> Result<()> {
        self.committed_at = Instant::now();
        if assignment.partitions.is_empty() {
            return Ok(());
        }
        let offset = |&(partition_index, start): &(i32, i64)| OffsetCommitRequestPartition {
            partition_index,
            committed_offset: self.group.partition(partition_index).verified.max(start),
            ..Default::default()
        };
        let request = OffsetCommitRequest {
            group_id: self.group.id.clone(),
            generation_id_or_member_epoch: assignment.generation,
            member_id: self.id.clone(),
            topics: vec![OffsetCommitRequestTopic {
                name: self.shared.topic.clone(),
                partitions: assignment.partitions.iter().map(offset).collect(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let response = self.coordinator()?.call(&request, 8)?;
        let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
        results.try_for_each(|it| check(it.error_code))?;
        for it in &request.topics[0].partitions {
            self.group.partition(it.partition_index).committed = it.committed_offset;
        }
        Ok(())
    }

    fn leave(&mut self) -> Result<()> {
        if let Some(assignment) = self.group.assignment(self.consumer) {
            self.commit(&assignment)?;
        }
        self.group.assign(self.consumer, Some(Assignment::default()));
        if !self.id.is_empty() {
            let (group_id, member_id) = (self.group.id.clone(), self.id.clone());
            let request = LeaveGroupRequest { group_id, member_id, members: Vec::new() };
            check(self.coordinator()?.call(&request, 2)?.error_code)?;
            self.id.clear();
        }
        Ok(())
    }
}
