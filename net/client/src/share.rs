//! The protocol state of a share consumer. The caller sends the requests and passes the responses
//! back, so one thread can run many consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_net::ErrorCode;
use millrace_net::messages::share_acknowledge::{
    self, AcknowledgePartition, AcknowledgeTopic, ShareAcknowledgeRequest, ShareAcknowledgeResponse,
};
use millrace_net::messages::share_fetch::{
    AcquiredRecords, ForgottenTopic, ShareFetchRequest, ShareFetchResponse,
};
use millrace_net::messages::share_group_heartbeat::{
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
};
use millrace_net::share_fetch::{Acknowledgement, CLOSING_EPOCH, OPENING_EPOCH, next_epoch};
use millrace_wire::{PartitionId, Uuid};

fn error_of(code: i16) -> Option<ErrorCode> {
    if code == ErrorCode::None.code() {
        return None;
    }
    Some(ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError))
}

/// A member of a share group, as its coordinator sees it.
#[derive(Clone, Debug)]
pub struct ShareMember {
    /// The member's random id.
    pub id: String,
    /// The partitions from which the member should fetch.
    pub assignment: Vec<PartitionId>,
    /// The time between heartbeats.
    pub interval: Duration,
    group: String,
    topics: Vec<String>,
    epoch: i32,
}

impl ShareMember {
    /// Creates a member that joins with its first heartbeat.
    pub fn new(group: &str, topics: Vec<String>) -> Self {
        let random_half = || u128::from(RandomState::new().hash_one(0));
        let id = Uuid(random_half() << 64 | random_half()).to_string();
        Self {
            id,
            assignment: Vec::new(),
            interval: Duration::ZERO,
            group: group.to_owned(),
            topics,
            epoch: 0,
        }
    }

    /// Returns the next heartbeat. It repeats the subscription, so that the response repeats the
    /// assignment, in case an earlier one was lost.
    pub fn heartbeat_request(&self) -> ShareGroupHeartbeatRequest {
        let subscribed_topic_names = Some(self.topics.clone());
        ShareGroupHeartbeatRequest {
            member_epoch: self.epoch,
            subscribed_topic_names,
            ..self.leave_request()
        }
    }

    /// Returns the heartbeat that leaves the group.
    pub fn leave_request(&self) -> ShareGroupHeartbeatRequest {
        let group_id = self.group.clone();
        let member_id = self.id.clone();
        ShareGroupHeartbeatRequest { group_id, member_id, member_epoch: -1, ..Default::default() }
    }

    /// Takes the response to a heartbeat. A member that was removed joins again with the next one.
    pub fn on_heartbeat(&mut self, response: ShareGroupHeartbeatResponse) -> Result<(), ErrorCode> {
        match error_of(response.error_code) {
            None => {
                self.epoch = response.member_epoch;
                self.interval =
                    Duration::from_millis(response.heartbeat_interval_ms.unsigned_abs().into());
            }
            Some(ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch) => {
                self.epoch = 0;
                self.interval = Duration::ZERO;
            }
            Some(error) => return Err(error),
        }

        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.iter();
            self.assignment = topics
                .flat_map(|topic| {
                    topic.partitions.iter().map(|index| PartitionId::new(topic.topic_id, *index))
                })
                .collect();
        }
        Ok(())
    }
}

/// The records that a fetch has acquired from one partition.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The records' partition.
    pub partition: PartitionId,
    /// Whole batches, which may also have records that were not acquired.
    pub records: Bytes,
    /// The acquired offsets in ascending order. Each must be acknowledged, even without a record.
    pub acquired: Vec<AcquiredRecords>,
}

/// The content of a response.
#[derive(Clone, Debug, Default)]
pub struct ShareOutcome {
    /// The acquired records.
    pub deliveries: Vec<Delivery>,
    /// The number of offsets whose acknowledgement has succeeded.
    pub confirmed: u64,
    /// The errors of the request, of its partitions and of their acknowledgements.
    pub errors: Vec<ErrorCode>,
}

/// A member's share session at one broker. It has at most one request in flight.
#[derive(Clone, Debug)]
pub struct ShareSession {
    /// How long a fetch waits for records.
    pub max_wait_ms: i32,
    /// The number of records that a fetch asks for.
    pub max_records: i32,
    /// The size limit of a response.
    pub max_bytes: i32,
    /// `max_records` is a strict limit. Otherwise the broker rounds it up to whole batches.
    pub is_record_limit: bool,
    group: String,
    member_id: String,
    epoch: i32,
    assigned: BTreeSet<PartitionId>,
    /// The partitions that the broker has in the session.
    in_session: BTreeSet<PartitionId>,
    queued: BTreeMap<PartitionId, Vec<share_acknowledge::AcknowledgementBatch>>,
    /// The number of offsets that the request in flight acknowledges in each partition.
    unconfirmed: BTreeMap<PartitionId, u64>,
}

impl ShareSession {
    /// Creates a session with the limits of Kafka's consumer. Its first fetch opens it.
    pub fn new(group: &str, member_id: &str) -> Self {
        Self {
            max_wait_ms: 500,
            max_records: 500,
            max_bytes: 50 << 20,
            is_record_limit: false,
            group: group.to_owned(),
            member_id: member_id.to_owned(),
            epoch: OPENING_EPOCH,
            assigned: BTreeSet::new(),
            in_session: BTreeSet::new(),
            queued: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
        }
    }

    /// Sets the partitions to fetch from.
    pub fn assign(&mut self, partitions: impl IntoIterator<Item = PartitionId>) {
        self.assigned = partitions.into_iter().collect_tree();
    }

    /// Queues an acknowledgement for the next request. It is dropped if the session has ended.
    pub fn acknowledge(
        &mut self,
        partition: PartitionId,
        offsets: RangeInclusive<i64>,
        kind: Acknowledgement,
    ) {
        if self.epoch == OPENING_EPOCH || offsets.is_empty() {
            return;
        }

        let batches = self.queued.entry(partition).or_default();
        let (first_offset, last_offset) = offsets.into_inner();
        match batches.last_mut() {
            Some(last)
                if last.last_offset + 1 == first_offset
                    && last.acknowledge_types == [kind as i8] =>
            {
                last.last_offset = last_offset;
            }
            _ => batches.push(share_acknowledge::AcknowledgementBatch {
                first_offset,
                last_offset,
                acknowledge_types: vec![kind as i8],
            }),
        }
    }

    /// Moves the queued acknowledgements into a request, and advances the session's epoch. With
    /// `close`, the request also ends the session.
    pub fn acknowledge_request(&mut self, close: bool) -> ShareAcknowledgeRequest {
        let mut request = ShareAcknowledgeRequest {
            group_id: Some(self.group.clone()),
            member_id: Some(self.member_id.clone()),
            share_session_epoch: if close { CLOSING_EPOCH } else { self.epoch },
            ..Default::default()
        };

        for (key, mut batches) in std::mem::take(&mut self.queued) {
            let PartitionId { topic: topic_id, index: partition_index } = key;
            batches.sort_shared_by_key(|batch| batch.first_offset);
            // `on_acknowledge` counts this many offsets as confirmed if the partition succeeds.
            self.unconfirmed.insert(
                key,
                batches
                    .iter()
                    .map(|batch| batch.last_offset.abs_diff(batch.first_offset) + 1)
                    .sum(),
            );
            request.is_renew_ack |= batches
                .iter()
                .any(|batch| batch.acknowledge_types == [Acknowledgement::Renew as i8]);

            let partition =
                AcknowledgePartition { partition_index, acknowledgement_batches: batches };
            match request.topics.last_mut() {
                Some(topic) if topic.topic_id == topic_id => topic.partitions.push(partition),
                _ => {
                    request.topics.push(AcknowledgeTopic { topic_id, partitions: vec![partition] });
                }
            }
        }

        self.epoch = next_epoch(request.share_session_epoch);
        request
    }

    /// Returns a fetch with the queued acknowledgements. If one is a renewal, it fetches nothing.
    pub fn fetch_request(&mut self) -> ShareFetchRequest {
        if self.epoch == OPENING_EPOCH {
            self.in_session.clear();
        }

        // A partition joins the session by being named, even without acknowledgements.
        for added in self.assigned.difference(&self.in_session) {
            self.queued.entry(*added).or_default();
        }
        self.in_session.extend(self.queued.keys());
        let closes_session = false;
        let mut request = ShareFetchRequest::from(self.acknowledge_request(closes_session));

        let forgotten =
            self.in_session.extract_if(.., |partition| !self.assigned.contains(partition));
        let forgotten =
            forgotten.map(|id| ForgottenTopic { topic_id: id.topic, partitions: vec![id.index] });
        request.forgotten_topics_data = forgotten.collect();

        if request.is_renew_ack {
            return request;
        }
        ShareFetchRequest {
            max_wait_ms: self.max_wait_ms,
            min_bytes: 1,
            max_bytes: self.max_bytes,
            max_records: self.max_records,
            batch_size: self.max_records,
            share_acquire_mode: self.is_record_limit.into(),
            ..request
        }
    }

    /// Processes the response to [`Self::fetch_request`].
    pub fn on_fetch(&mut self, mut response: ShareFetchResponse) -> ShareOutcome {
        let mut deliveries = Vec::new();
        let mut errors = Vec::new();
        for topic in &mut response.responses {
            for data in &mut topic.partitions {
                errors.extend(error_of(data.error_code));
                if !data.acquired_records.is_empty() {
                    deliveries.push(Delivery {
                        partition: PartitionId::new(topic.topic_id, data.partition_index),
                        records: data.records.take().unwrap_or_default(),
                        acquired: std::mem::take(&mut data.acquired_records),
                    });
                }
            }
        }

        let mut outcome = ShareOutcome { deliveries, ..self.on_acknowledge(response.into()) };
        outcome.errors.append(&mut errors);
        outcome
    }

    /// Processes the response to [`Self::acknowledge_request`]. A top-level error ends the session.
    pub fn on_acknowledge(&mut self, response: ShareAcknowledgeResponse) -> ShareOutcome {
        let mut outcome = ShareOutcome::default();
        let unconfirmed = std::mem::take(&mut self.unconfirmed);
        if let Some(error) = error_of(response.error_code) {
            outcome.errors.push(error);
            self.reset();
        }

        for topic in &response.responses {
            for data in &topic.partitions {
                match error_of(data.error_code) {
                    Some(error) => outcome.errors.push(error),
                    None => {
                        outcome.confirmed += unconfirmed
                            .get(&PartitionId::new(topic.topic_id, data.partition_index))
                            .unwrap_or(&0);
                    }
                }
            }
        }
        outcome
    }

    /// Forgets the session after its connection was lost. The next fetch opens a new one.
    pub fn reset(&mut self) {
        self.epoch = OPENING_EPOCH;
        self.queued.clear();
        self.unconfirmed.clear();
    }
}
