//! A model of Kafka's controller for the simulated cluster. It is a single node that never fails.
//!
//! It keeps a metadata log, registers, fences and unfences brokers, elects leaders from the ISR,
//! validates ISR changes by their epochs, and handles controlled shutdown. A broker that registers
//! as a new process leaves every ISR except those in which it is the last member.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec, LeaderEpoch, Offset};
use millrace_net::header::{RequestHeader, response_frame};
use millrace_net::messages::allocate_producer_ids::AllocateProducerIdsResponse;
use millrace_net::messages::alter_partition::{
    self, AlterPartitionRequest, AlterPartitionResponse, ResponsePartitionData, ResponseTopicData,
};
use millrace_net::messages::api_versions::{ApiVersion, ApiVersionsResponse};
use millrace_net::messages::assign_replicas_to_dirs::AssignReplicasToDirsResponse;
use millrace_net::messages::broker_heartbeat::{BrokerHeartbeatRequest, BrokerHeartbeatResponse};
use millrace_net::messages::broker_registration::{
    BrokerRegistrationRequest, BrokerRegistrationResponse,
};
use millrace_net::messages::describe_cluster::DescribeClusterResponse;
use millrace_net::messages::fetch::{
    FetchRequest, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch, PartitionData,
};
use millrace_net::{ApiKey, ErrorCode, Message, api_versions};
use millrace_replication::image::{Endpoint, FeatureRange, Image, Partition};
use millrace_replication::record::{
    BrokerRegistrationChangeRecord, ConfigRecord, FeatureLevelRecord, PartitionChangeRecord,
    PartitionRecord, Record, RegisterBrokerRecord, TopicRecord,
};
use millrace_replication::{BrokerId, ImageDraft, ResourceType, directory};
use millrace_wire::{Reader, Uuid};

use super::node::id_of;
use super::{MS, Parameters, Plant, SECOND};
use crate::link::Socket;

/// The topic that the clients write to.
pub(super) const TOPIC: &str = "t";
const TOPIC_ID: Uuid = Uuid(0x7007);
pub(super) const PARTITIONS: i32 = 2;
const METADATA_VERSION: i16 = 30;
pub(super) const SESSION_MS: u64 = 600;
/// How long a fetch of the metadata waits for more, ns.
const WAIT_NS: u64 = SECOND / 2;

/// Returns the partitions of [`TOPIC`].
pub(super) fn partitions_of(image: &Image) -> impl Iterator<Item = &Partition> {
    image.topic(TOPIC).into_iter().flat_map(|topic| topic.partitions())
}

/// Whether all replicas of all topics are in sync, and none is being reassigned.
pub(super) fn is_fully_replicated(image: &Image) -> bool {
    let is_fully_replicated = |partition: &Partition| {
        let is_moving =
            !partition.adding_replicas.is_empty() || !partition.removing_replicas.is_empty();
        partition.isr.len() == partition.replicas.len()
            && !is_moving
            && partition.leader != BrokerId::NONE
    };
    image.topic(TOPIC).is_some()
        && image.topics().all(|topic| topic.partitions().all(is_fully_replicated))
}

pub(super) fn describe(image: &Image) -> String {
    let summary = |partition: &Partition| {
        format!("leader {}, {:?} of {:?}", partition.leader, partition.isr, partition.replicas)
    };
    let live: Vec<BrokerId> = image.live_brokers().map(|broker| broker.id).collect();
    format!(
        "{:?}, live {live:?}",
        image.topics().flat_map(|topic| topic.partitions()).map(summary).collect::<Vec<_>>()
    )
}

/// Where a response goes, and how it is framed.
#[derive(Clone, Copy)]
struct Caller {
    socket: Socket,
    correlation_id: i32,
    version: i16,
}

/// A fetch that waits for new metadata.
struct ParkedFetch {
    caller: Caller,
    offset: i64,
    since: u64,
}

struct DelayedIsrChange {
    due: u64,
    caller: Caller,
    request: AlterPartitionRequest,
}

#[derive(Clone, Copy)]
enum RegistrationChange {
    Fence,
    Unfence,
    BeginShutdown,
}

pub(super) struct Controller {
    /// Batches of records, and where each ends.
    log: Vec<(i64, Bytes)>,
    draft: ImageDraft,
    end: i64,
    last_heartbeats: BTreeMap<BrokerId, u64>,
    parked: Vec<ParkedFetch>,
    responses: Vec<(Socket, Vec<u8>)>,
    next_producer_id: i64,
    terms: Parameters,
    /// How long the controller takes to decide an ISR change, in ns.
    pub(super) isr_delay: u64,
    delayed: Vec<DelayedIsrChange>,
    wake: u64,
}

impl Controller {
    pub(super) fn new(terms: Parameters) -> Self {
        let mut controller = Self {
            log: Vec::new(),
            draft: ImageDraft::new(&Image::empty()),
            end: 0,
            last_heartbeats: BTreeMap::new(),
            parked: Vec::new(),
            responses: Vec::new(),
            next_producer_id: 0,
            terms,
            isr_delay: 0,
            delayed: Vec::new(),
            wake: u64::MAX,
        };

        let level = FeatureLevelRecord {
            name: "metadata.version".to_owned(),
            feature_level: METADATA_VERSION,
        };
        controller.append(vec![Record::FeatureLevel(level)]);
        controller
    }

    pub(super) fn image(&self) -> &Image {
        self.draft.image()
    }

    /// Appends records as one batch.
    fn append(&mut self, records: Vec<Record>) {
        if records.is_empty() {
            return;
        }

        let base_offset = Offset(self.end);
        let leader_epoch = LeaderEpoch(1);
        let mut builder =
            BatchBuilder::new(BatchSpec { base_offset, leader_epoch, ..BatchSpec::default() });
        for record in &records {
            builder.append(1, None, Some(&record.encode(METADATA_VERSION)), &[]);
            self.draft.replay(self.end, record).expect("it was decided from this very image");
            self.end += 1;
        }
        self.log.push((self.end, builder.build().expect("not packed")));
    }

    /// Expires sessions, decides delayed ISR changes and completes parked fetches.
    pub(super) fn on_time(&mut self, now: u64) {
        let expired: Vec<BrokerId> = self
            .image()
            .brokers()
            .filter(|broker| !broker.fenced)
            .filter(|broker| {
                self.last_heartbeats.get(&broker.id).is_none_or(|at| at + SESSION_MS * MS < now)
            })
            .map(|broker| broker.id)
            .collect();
        for id in expired {
            self.fence(id);
        }

        for change in self.delayed.extract_if(.., |change| change.due <= now).collect::<Vec<_>>() {
            let response = self.alter_partitions(&change.request);
            self.respond(change.caller, &response);
        }

        self.wake = now + 50 * MS;
        let end = self.end;
        let is_due = |fetch: &mut ParkedFetch| fetch.offset < end || fetch.since + WAIT_NS < now;
        for parked in self.parked.extract_if(.., is_due).collect::<Vec<_>>() {
            self.respond_to_fetch(&parked);
        }
    }

    /// Returns when [`Self::on_time`] is next due.
    pub(super) const fn wake(&self) -> u64 {
        self.wake
    }

    pub(super) fn take_responses(&mut self) -> Vec<(Socket, Vec<u8>)> {
        std::mem::take(&mut self.responses)
    }

    pub(super) fn on_lost(&mut self, socket: Socket) {
        self.parked.retain(|parked| parked.caller.socket != socket);
    }

    fn epoch_of(&self, id: BrokerId) -> i64 {
        self.image().broker(id).map_or(-1, |broker| broker.epoch)
    }

    /// Fences a broker, which loses its partitions.
    fn fence(&mut self, id: BrokerId) {
        let mut records = self.removal_records(id);
        records.push(change_record(id, self.epoch_of(id), RegistrationChange::Fence));
        self.append(records);
    }

    /// Returns the records that end a broker's leaderships and remove it from each ISR with other members.
    fn removal_records(&self, id: BrokerId) -> Vec<Record> {
        let mut records = Vec::new();
        for partition in partitions_of(self.image()) {
            if !partition.isr.contains(&id) {
                continue;
            }

            let others: Vec<BrokerId> =
                partition.isr.iter().copied().filter(|other| *other != id).collect();
            let mut record = PartitionChangeRecord::none(TOPIC_ID, partition.index);
            if !others.is_empty() {
                record.isr = Some(others.clone());
            }
            if partition.leader == id {
                let next = others.into_iter().find(|other| self.may_lead(*other));
                record.leader = next.unwrap_or(BrokerId::NONE);
            }
            records.push(Record::PartitionChange(record));
        }
        records
    }

    fn may_lead(&self, id: BrokerId) -> bool {
        self.image().live_brokers().any(|broker| broker.id == id)
    }

    fn respond<M: Message>(&mut self, caller: Caller, message: &M) {
        let frame = response_frame(message, caller.version, caller.correlation_id);
        self.responses.push((caller.socket, frame));
    }

    pub(super) fn on_request(&mut self, socket: Socket, frame: &Bytes, now: u64) {
        let reader = &mut Reader::new(frame);
        let Ok(header) = RequestHeader::decode(reader) else { return };
        let version = header.version;
        let caller = Caller { socket, correlation_id: header.correlation_id, version };

        #[expect(clippy::wildcard_enum_match_arm, reason = "brokers ask nothing else of it here")]
        match header.key {
            ApiKey::ApiVersions => {
                let api_keys: Vec<ApiVersion> = api_versions::list(|_| true);
                let response = ApiVersionsResponse { api_keys, ..ApiVersionsResponse::default() };
                self.respond(caller, &response);
            }
            ApiKey::DescribeCluster => {
                let cluster_id = "simulated".to_owned();
                let response = DescribeClusterResponse { cluster_id, ..Default::default() };
                self.respond(caller, &response);
            }
            ApiKey::Fetch => {
                let Ok(request) = FetchRequest::decode(reader, version) else { return };
                let offset = request.topics[0].partitions[0].fetch_offset;
                let parked = ParkedFetch { caller, offset, since: now };
                if offset < self.end {
                    self.respond_to_fetch(&parked);
                } else {
                    self.parked.push(parked);
                }
            }
            ApiKey::BrokerRegistration => {
                let Ok(request) = BrokerRegistrationRequest::decode(reader, version) else {
                    return;
                };
                let response = self.register(&request, now);
                self.respond(caller, &response);
            }
            ApiKey::BrokerHeartbeat => {
                let Ok(request) = BrokerHeartbeatRequest::decode(reader, version) else { return };
                let response = self.on_heartbeat(&request, now);
                self.respond(caller, &response);
            }
            ApiKey::AlterPartition => {
                let Ok(request) = AlterPartitionRequest::decode(reader, version) else { return };
                self.delayed.push(DelayedIsrChange { due: now + self.isr_delay, caller, request });
            }
            ApiKey::AssignReplicasToDirs => {
                self.respond(caller, &AssignReplicasToDirsResponse::default());
            }
            ApiKey::AllocateProducerIds => {
                let producer_id_start = self.next_producer_id;
                self.next_producer_id += 1_000;
                let response = AllocateProducerIdsResponse {
                    producer_id_start,
                    producer_id_len: 1_000,
                    ..Default::default()
                };
                self.respond(caller, &response);
            }
            other => panic!("a broker asks the controller for {other:?}"),
        }
    }

    fn respond_to_fetch(&mut self, parked: &ParkedFetch) {
        let batches = self.log.iter().filter(|(end, _)| *end > parked.offset);
        let records: Vec<u8> = batches.flat_map(|(_, batch)| batch.to_vec()).collect();

        let data = PartitionData {
            high_watermark: self.end,
            current_leader: LeaderIdAndEpoch { leader_id: 100, leader_epoch: 1 },
            records: Some(Bytes::from(records)),
            ..PartitionData::default()
        };
        let topic = FetchableTopicResponse {
            topic: "__cluster_metadata".to_owned(),
            topic_id: Uuid(1),
            partitions: vec![data],
        };
        let response = FetchResponse { responses: vec![topic], ..FetchResponse::default() };
        self.respond(parked.caller, &response);
    }

    fn register(
        &mut self,
        request: &BrokerRegistrationRequest,
        now: u64,
    ) -> BrokerRegistrationResponse {
        let id = BrokerId(request.broker_id);
        let is_same_process = self
            .image()
            .broker(id)
            .is_some_and(|broker| broker.incarnation_id == request.incarnation_id);
        let has_session = self.image().broker(id).is_some_and(|broker| !broker.fenced);
        if has_session && !is_same_process {
            let error_code = ErrorCode::DuplicateBrokerRegistration.code();
            return BrokerRegistrationResponse { error_code, ..Default::default() };
        }

        // A new registration ends the leaderships and ISR memberships of the previous one.
        let mut records = self.removal_records(id);
        // A broker's epoch is the offset of its registration record.
        let broker_epoch = self.end + i64::try_from(records.len()).unwrap_or(0);
        records.push(Record::RegisterBroker(RegisterBrokerRecord {
            broker_id: id,
            is_migrating_zk_broker: false,
            incarnation_id: request.incarnation_id,
            broker_epoch,
            end_points: request
                .listeners
                .iter()
                .map(|listener| Endpoint {
                    name: listener.name.clone(),
                    host: listener.host.clone(),
                    port: listener.port,
                    security_protocol: listener.security_protocol,
                })
                .collect(),
            features: request
                .features
                .iter()
                .map(|feature| FeatureRange {
                    name: feature.name.clone(),
                    min_supported_version: feature.min_supported_version,
                    max_supported_version: feature.max_supported_version,
                })
                .collect(),
            rack: None,
            fenced: true,
            in_controlled_shutdown: false,
            log_dirs: request.log_dirs.clone(),
            cordoned_log_dirs: None,
        }));
        self.append(records);

        self.last_heartbeats.insert(id, now);
        BrokerRegistrationResponse { broker_epoch, ..Default::default() }
    }

    fn on_heartbeat(
        &mut self,
        request: &BrokerHeartbeatRequest,
        now: u64,
    ) -> BrokerHeartbeatResponse {
        let id = BrokerId(request.broker_id);
        let Some(broker) =
            self.image().broker(id).filter(|broker| broker.epoch == request.broker_epoch)
        else {
            let error_code = ErrorCode::StaleBrokerEpoch.code();
            return BrokerHeartbeatResponse { error_code, ..Default::default() };
        };
        let is_fenced = broker.fenced;
        let is_leaving = broker.in_controlled_shutdown;
        let epoch = broker.epoch;
        self.last_heartbeats.insert(id, now);

        if request.want_shut_down && is_fenced {
            return BrokerHeartbeatResponse { should_shut_down: true, ..Default::default() };
        }
        if request.want_shut_down {
            if !is_leaving {
                let mut records = vec![change_record(id, epoch, RegistrationChange::BeginShutdown)];
                records.extend(self.removal_records(id));
                self.append(records);
            }

            // The broker may stop only when it leads nothing.
            let should_shut_down =
                partitions_of(self.image()).all(|partition| partition.leader != id);
            if should_shut_down {
                self.append(vec![change_record(id, epoch, RegistrationChange::Fence)]);
            }
            return BrokerHeartbeatResponse {
                is_caught_up: true,
                is_fenced: false,
                should_shut_down,
                ..Default::default()
            };
        }

        // The epoch is the offset of the registration, which the broker must have replayed.
        let is_caught_up = request.current_metadata_offset >= epoch;
        if is_fenced && is_caught_up && !request.want_fence {
            self.unfence(id, epoch);
        } else if !is_fenced && request.want_fence {
            self.fence(id);
        }

        let is_fenced = self.image().broker(id).is_some_and(|broker| broker.fenced);
        BrokerHeartbeatResponse { is_caught_up, is_fenced, ..Default::default() }
    }

    /// Unfences a broker, and elects it where there is no leader. The topic is created once all
    /// brokers are live.
    fn unfence(&mut self, id: BrokerId, epoch: i64) {
        let mut records = vec![change_record(id, epoch, RegistrationChange::Unfence)];
        for partition in partitions_of(self.image()) {
            if partition.leader == BrokerId::NONE && partition.isr.contains(&id) {
                let mut record = PartitionChangeRecord::none(TOPIC_ID, partition.index);
                record.leader = id;
                records.push(Record::PartitionChange(record));
            }
        }
        self.append(records);

        if self.image().topic(TOPIC).is_none()
            && self.image().live_brokers().count() == self.terms.nodes
        {
            self.create_topic();
        }
    }

    fn create_topic(&mut self) {
        let mut records =
            vec![Record::Topic(TopicRecord { name: TOPIC.to_owned(), topic_id: TOPIC_ID })];

        records.extend(self.terms.topic_configs().map(|(name, value)| {
            Record::Config(ConfigRecord {
                resource_type: ResourceType::Topic.id(),
                resource_name: TOPIC.to_owned(),
                name: name.to_owned(),
                value: Some(value.to_owned()),
            })
        }));

        // Each partition's replicas start two nodes after those of the previous one.
        records.extend((0..PARTITIONS).zip((0..).step_by(2)).map(|(index, first)| {
            let replicas: Vec<BrokerId> = (first..first + self.terms.replicas())
                .map(|node| id_of(node % self.terms.nodes))
                .collect();
            Record::Partition(PartitionRecord {
                partition_id: index,
                topic_id: TOPIC_ID,
                isr: replicas.clone(),
                removing_replicas: Vec::new(),
                adding_replicas: Vec::new(),
                leader: replicas[0],
                leader_epoch: 0,
                partition_epoch: 0,
                directories: vec![directory::UNASSIGNED; replicas.len()],
                replicas,
                leader_recovery_state: 0,
                eligible_leader_replicas: None,
                last_known_elr: None,
            })
        }));

        self.append(records);
    }

    fn partition(&self, index: i32) -> Option<Partition> {
        partitions_of(self.image()).find(|partition| partition.index == index).cloned()
    }

    fn alter_partitions(&mut self, request: &AlterPartitionRequest) -> AlterPartitionResponse {
        let id = BrokerId(request.broker_id);
        if self.epoch_of(id) != request.broker_epoch {
            let error_code = ErrorCode::StaleBrokerEpoch.code();
            return AlterPartitionResponse { error_code, ..Default::default() };
        }

        let mut topics = Vec::new();
        for topic in &request.topics {
            let partitions = topic
                .partitions
                .iter()
                .filter_map(|requested| self.alter_partition(id, requested))
                .collect();
            topics.push(ResponseTopicData { topic_id: topic.topic_id, partitions });
        }
        AlterPartitionResponse { topics, ..AlterPartitionResponse::default() }
    }

    /// Decides one ISR change. Returns `None` if the partition does not exist.
    fn alter_partition(
        &mut self,
        sender: BrokerId,
        requested: &alter_partition::PartitionData,
    ) -> Option<ResponsePartitionData> {
        let current = self.partition(requested.partition_index)?;
        let members = &requested.new_isr_with_epochs;
        let isr: Vec<BrokerId> = members.iter().map(|member| BrokerId(member.broker_id)).collect();
        let is_eligible = members.iter().all(|member| {
            let id = BrokerId(member.broker_id);
            let has_valid_epoch = member.broker_epoch < 0
                || member.broker_epoch == self.epoch_of(id)
                || self.terms.plant == Plant::AnyBrokerEpoch;
            self.may_lead(id) && has_valid_epoch
        });

        let error = if requested.leader_epoch < current.leader_epoch {
            ErrorCode::FencedLeaderEpoch
        } else if current.leader != sender || requested.leader_epoch > current.leader_epoch {
            ErrorCode::InvalidRequest
        } else if requested.partition_epoch < current.partition_epoch {
            ErrorCode::InvalidUpdateVersion
        } else if !is_eligible {
            ErrorCode::IneligibleReplica
        } else {
            ErrorCode::None
        };
        if error != ErrorCode::None {
            return Some(partition_response(&current, error));
        }

        if self.terms.plant == Plant::HastyShrink && isr.len() < current.isr.len() {
            // The leader gets a success, but the change is never committed.
            return Some(ResponsePartitionData {
                isr: isr.iter().map(|id| id.0).collect(),
                partition_epoch: current.partition_epoch + 1,
                ..partition_response(&current, error)
            });
        }

        let mut record = PartitionChangeRecord::none(TOPIC_ID, current.index);
        record.isr = Some(isr);
        self.append(vec![Record::PartitionChange(record)]);
        Some(partition_response(&self.partition(current.index)?, error))
    }
}

fn partition_response(partition: &Partition, error: ErrorCode) -> ResponsePartitionData {
    ResponsePartitionData {
        partition_index: partition.index,
        error_code: error.code(),
        leader_id: partition.leader.0,
        leader_epoch: partition.leader_epoch,
        isr: partition.isr.iter().map(|id| id.0).collect(),
        leader_recovery_state: 0,
        partition_epoch: partition.partition_epoch,
    }
}

fn change_record(broker_id: BrokerId, epoch: i64, change: RegistrationChange) -> Record {
    // In Kafka's record, 1 sets a flag, -1 clears it and 0 leaves it unchanged.
    let (fenced, in_controlled_shutdown) = match change {
        RegistrationChange::Fence => (1, 0),
        RegistrationChange::Unfence => (-1, 0),
        RegistrationChange::BeginShutdown => (0, 1),
    };
    Record::BrokerRegistrationChange(BrokerRegistrationChangeRecord {
        broker_id,
        broker_epoch: epoch,
        fenced,
        in_controlled_shutdown,
        log_dirs: Vec::new(),
        cordoned_log_dirs: None,
    })
}
