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
    AlterPartitionRequest, AlterPartitionResponse, ResponsePartitionData, ResponseTopicData,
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
use millrace_replication::{BrokerId, ImageDraft, directory};
use millrace_wire::{Reader, Uuid};

use super::network::Link;
use super::node::id_of;
use super::{MS, Plant, REPLICAS, SECOND, Terms};

/// The topic that all write to.
pub(super) const TOPIC: &str = "t";
const TOPIC_ID: Uuid = Uuid(0x7007);
pub(super) const PARTITIONS: i32 = 2;
/// Its segments roll within a run.
pub(super) const CONFIGS: [(&str, &str); 2] =
    [("min.insync.replicas", "2"), ("segment.ms", "1500")];
const METADATA_VERSION: i16 = 30;
pub(super) const SESSION_MS: u64 = 600;
/// How long a fetch of the metadata waits for more, ns.
const WAIT_NS: u64 = SECOND / 2;

/// Those of [`TOPIC`].
pub(super) fn partitions_of(image: &Image) -> impl Iterator<Item = &Partition> {
    image.topic(TOPIC).into_iter().flat_map(|topic| topic.partitions())
}

/// All replicas of all topics are in sync, and none is on its way.
pub(super) fn is_whole(image: &Image) -> bool {
    let is_whole = |it: &Partition| {
        let is_moving = !it.adding_replicas.is_empty() || !it.removing_replicas.is_empty();
        it.isr.len() == it.replicas.len() && !is_moving && it.leader != BrokerId::NONE
    };
    image.topic(TOPIC).is_some() && image.topics().all(|topic| topic.partitions().all(is_whole))
}

pub(super) fn describe(image: &Image) -> String {
    let one = |it: &Partition| format!("leader {}, {:?} of {:?}", it.leader, it.isr, it.replicas);
    let live: Vec<BrokerId> = image.live_brokers().map(|it| it.id).collect();
    format!(
        "{:?}, live {live:?}",
        image.topics().flat_map(|it| it.partitions()).map(one).collect::<Vec<_>>()
    )
}

struct Parked {
    link: Link,
    correlation_id: i32,
    version: i16,
    offset: i64,
    since: u64,
}

pub(super) struct Controller {
    /// Batches of records, and where each ends.
    log: Vec<(i64, Bytes)>,
    draft: ImageDraft,
    end: i64,
    heard: BTreeMap<BrokerId, u64>,
    parked: Vec<Parked>,
    responses: Vec<(Link, Vec<u8>)>,
    next_producer_id: i64,
    terms: Terms,
    /// How long changes of ISRs take to be decided, ns, and those that wait.
    pub(super) isr_delay: u64,
    delayed: Vec<(u64, Link, (i16, i32), AlterPartitionRequest)>,
    wake: u64,
}

impl Controller {
    pub(super) fn new(terms: Terms) -> Self {
        let mut controller = Self {
            log: Vec::new(),
            draft: ImageDraft::new(&Image::empty()),
            end: 0,
            heard: BTreeMap::new(),
            parked: Vec::new(),
            responses: Vec::new(),
            next_producer_id: 0,
            terms,
            isr_delay: 0,
            delayed: Vec::new(),
            wake: u64::MAX,
        };
        let level = |name: &str, feature_level| {
            Record::FeatureLevel(FeatureLevelRecord { name: name.to_owned(), feature_level })
        };
        controller.append(vec![level("metadata.version", METADATA_VERSION)]);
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

    /// Sessions end, and fetches have waited long enough.
    pub(super) fn on_time(&mut self, now: u64) {
        let late: Vec<BrokerId> = self
            .image()
            .brokers()
            .filter(|broker| !broker.fenced)
            .filter(|broker| self.heard.get(&broker.id).is_none_or(|at| at + SESSION_MS * MS < now))
            .map(|broker| broker.id)
            .collect();
        for id in late {
            self.fence(id);
        }
        for (_, link, to, request) in
            self.delayed.extract_if(.., |it| it.0 <= now).collect::<Vec<_>>()
        {
            let response = self.alter(&request);
            self.response(link, &response, to);
        }
        self.wake = now + 50 * MS;
        let end = self.end;
        let is_due = |it: &mut Parked| it.offset < end || it.since + WAIT_NS < now;
        for parked in self.parked.extract_if(.., is_due).collect::<Vec<_>>() {
            self.respond_to_fetch(&parked);
        }
    }

    /// When it wants to be told the time.
    pub(super) const fn wake(&self) -> u64 {
        self.wake
    }

    pub(super) fn take_responses(&mut self) -> Vec<(Link, Vec<u8>)> {
        std::mem::take(&mut self.responses)
    }

    pub(super) fn on_lost(&mut self, link: Link) {
        self.parked.retain(|parked| parked.link != link);
    }

    fn epoch_of(&self, id: BrokerId) -> i64 {
        self.image().broker(id).map_or(-1, |broker| broker.epoch)
    }

    /// A broker serves no more: it leaves the ISRs that others are in, and leads nothing.
    fn fence(&mut self, id: BrokerId) {
        let mut records = self.without(id);
        records.push(change(id, self.epoch_of(id), 1, 0));
        self.append(records);
    }

    fn without(&self, id: BrokerId) -> Vec<Record> {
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

    fn response<M: Message>(&mut self, link: Link, message: &M, (version, id): (i16, i32)) {
        self.responses.push((link, response_frame(message, version, id)));
    }

    pub(super) fn on_request(&mut self, link: Link, frame: &Bytes, now: u64) {
        let mut reader = Reader::new(frame);
        let reader = &mut reader;
        let Ok(header) = RequestHeader::decode(reader) else { return };
        let (version, to) = (header.version, (header.version, header.correlation_id));
        #[expect(clippy::wildcard_enum_match_arm, reason = "brokers ask nothing else of it here")]
        match header.key {
            ApiKey::ApiVersions => {
                let api_keys: Vec<ApiVersion> = api_versions::list(|_| true);
                let response = ApiVersionsResponse { api_keys, ..ApiVersionsResponse::default() };
                self.response(link, &response, to);
            }
            ApiKey::DescribeCluster => {
                let cluster_id = "simulated".to_owned();
                let response = DescribeClusterResponse { cluster_id, ..Default::default() };
                self.response(link, &response, to);
            }
            ApiKey::Fetch => {
                let Ok(request) = FetchRequest::decode(reader, version) else { return };
                let offset = request.topics[0].partitions[0].fetch_offset;
                let correlation_id = header.correlation_id;
                let parked = Parked { link, correlation_id, version, offset, since: now };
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
                self.response(link, &response, to);
            }
            ApiKey::BrokerHeartbeat => {
                let Ok(request) = BrokerHeartbeatRequest::decode(reader, version) else { return };
                let response = self.hear(&request, now);
                self.response(link, &response, to);
            }
            ApiKey::AlterPartition => {
                let Ok(request) = AlterPartitionRequest::decode(reader, version) else { return };
                self.delayed.push((now + self.isr_delay, link, to, request));
            }
            ApiKey::AssignReplicasToDirs => {
                self.response(link, &AssignReplicasToDirsResponse::default(), to);
            }
            ApiKey::AllocateProducerIds => {
                let producer_id_start = self.next_producer_id;
                self.next_producer_id += 1_000;
                let response = AllocateProducerIdsResponse {
                    producer_id_start,
                    producer_id_len: 1_000,
                    ..Default::default()
                };
                self.response(link, &response, to);
            }
            other => panic!("a broker asks the controller for {other:?}"),
        }
    }

    fn respond_to_fetch(&mut self, parked: &Parked) {
        let behind = self.log.iter().filter(|(end, _)| *end > parked.offset);
        let records: Vec<u8> = behind.flat_map(|(_, batch)| batch.to_vec()).collect();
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
        self.response(parked.link, &response, (parked.version, parked.correlation_id));
    }

    fn register(
        &mut self,
        request: &BrokerRegistrationRequest,
        now: u64,
    ) -> BrokerRegistrationResponse {
        let id = BrokerId(request.broker_id);
        let is_same =
            self.image().broker(id).is_some_and(|it| it.incarnation_id == request.incarnation_id);
        let has_session = self.image().broker(id).is_some_and(|broker| !broker.fenced);
        if has_session && !is_same {
            let error_code = ErrorCode::DuplicateBrokerRegistration.code();
            return BrokerRegistrationResponse { error_code, ..Default::default() };
        }
        let mut records = self.without(id);
        let broker_epoch = self.end + i64::try_from(records.len()).unwrap_or(0);
        records.push(Record::RegisterBroker(RegisterBrokerRecord {
            broker_id: id,
            is_migrating_zk_broker: false,
            incarnation_id: request.incarnation_id,
            broker_epoch,
            end_points: request
                .listeners
                .iter()
                .map(|it| Endpoint {
                    name: it.name.clone(),
                    host: it.host.clone(),
                    port: it.port,
                    security_protocol: it.security_protocol,
                })
                .collect(),
            features: request
                .features
                .iter()
                .map(|it| FeatureRange {
                    name: it.name.clone(),
                    min_supported_version: it.min_supported_version,
                    max_supported_version: it.max_supported_version,
                })
                .collect(),
            rack: None,
            fenced: true,
            in_controlled_shutdown: false,
            log_dirs: request.log_dirs.clone(),
            cordoned_log_dirs: None,
        }));
        self.append(records);
        self.heard.insert(id, now);
        BrokerRegistrationResponse { broker_epoch, ..Default::default() }
    }

    fn hear(&mut self, request: &BrokerHeartbeatRequest, now: u64) -> BrokerHeartbeatResponse {
        let id = BrokerId(request.broker_id);
        let Some(broker) = self.image().broker(id).filter(|it| it.epoch == request.broker_epoch)
        else {
            let error_code = ErrorCode::StaleBrokerEpoch.code();
            return BrokerHeartbeatResponse { error_code, ..Default::default() };
        };
        let (is_fenced, is_leaving) = (broker.fenced, broker.in_controlled_shutdown);
        let epoch = broker.epoch;
        self.heard.insert(id, now);
        if request.want_shut_down && is_fenced {
            return BrokerHeartbeatResponse { should_shut_down: true, ..Default::default() };
        }
        if request.want_shut_down {
            if !is_leaving {
                let mut records = vec![change(id, epoch, 0, 1)];
                records.extend(self.without(id));
                self.append(records);
            }
            // The others must know who leads before this one goes.
            let should_shut_down = partitions_of(self.image()).all(|it| it.leader != id);
            if should_shut_down {
                self.append(vec![change(id, epoch, 1, 0)]);
            }
            return BrokerHeartbeatResponse {
                is_caught_up: true,
                is_fenced: false,
                should_shut_down,
                ..Default::default()
            };
        }
        let is_caught_up = request.current_metadata_offset >= epoch;
        if is_fenced && is_caught_up && !request.want_fence {
            self.unfenced(id, epoch);
        } else if !is_fenced && request.want_fence {
            self.fence(id);
        }
        let is_fenced = self.image().broker(id).is_some_and(|broker| broker.fenced);
        BrokerHeartbeatResponse { is_caught_up, is_fenced, ..Default::default() }
    }

    /// A broker serves: it leads what has no leader, where it may. The last to come brings the topic.
    fn unfenced(&mut self, id: BrokerId, epoch: i64) {
        let mut records = vec![change(id, epoch, -1, 0)];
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
        records.extend(CONFIGS.map(|(name, value)| {
            Record::Config(ConfigRecord {
                resource_type: 2,
                resource_name: TOPIC.to_owned(),
                name: name.to_owned(),
                value: Some(value.to_owned()),
            })
        }));
        records.extend((0..PARTITIONS).zip((0..).step_by(2)).map(|(index, first)| {
            let replicas: Vec<BrokerId> =
                (first..first + REPLICAS).map(|place| id_of(place % self.terms.nodes)).collect();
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
        partitions_of(self.image()).find(|it| it.index == index).cloned()
    }

    fn alter(&mut self, request: &AlterPartitionRequest) -> AlterPartitionResponse {
        let id = BrokerId(request.broker_id);
        if self.epoch_of(id) != request.broker_epoch {
            let error_code = ErrorCode::StaleBrokerEpoch.code();
            return AlterPartitionResponse { error_code, ..Default::default() };
        }
        let mut topics = Vec::new();
        for topic in &request.topics {
            let mut partitions = Vec::new();
            for requested in &topic.partitions {
                let Some(known) = self.partition(requested.partition_index) else { continue };
                let isr: Vec<BrokerId> =
                    requested.new_isr_with_epochs.iter().map(|it| BrokerId(it.broker_id)).collect();
                let is_eligible = requested.new_isr_with_epochs.iter().all(|it| {
                    let id = BrokerId(it.broker_id);
                    let is_known = it.broker_epoch < 0
                        || it.broker_epoch == self.epoch_of(id)
                        || self.terms.plant == Plant::AnyBrokerEpoch;
                    self.may_lead(id) && is_known
                });
                let error = if requested.leader_epoch < known.leader_epoch {
                    ErrorCode::FencedLeaderEpoch
                } else if known.leader != id || requested.leader_epoch > known.leader_epoch {
                    ErrorCode::InvalidRequest
                } else if requested.partition_epoch < known.partition_epoch {
                    ErrorCode::InvalidUpdateVersion
                } else if !is_eligible {
                    ErrorCode::IneligibleReplica
                } else if self.terms.plant == Plant::HastyShrink && isr.len() < known.isr.len() {
                    // The leader is told that it is so, and nobody else.
                    partitions.push(ResponsePartitionData {
                        partition_index: requested.partition_index,
                        error_code: 0,
                        leader_id: known.leader.0,
                        leader_epoch: known.leader_epoch,
                        isr: isr.iter().map(|id| id.0).collect(),
                        leader_recovery_state: 0,
                        partition_epoch: known.partition_epoch + 1,
                    });
                    continue;
                } else {
                    let mut record = PartitionChangeRecord::none(TOPIC_ID, known.index);
                    record.isr = Some(isr);
                    self.append(vec![Record::PartitionChange(record)]);
                    ErrorCode::None
                };
                let known = self.partition(known.index).unwrap_or(known);
                partitions.push(ResponsePartitionData {
                    partition_index: requested.partition_index,
                    error_code: error.code(),
                    leader_id: known.leader.0,
                    leader_epoch: known.leader_epoch,
                    isr: known.isr.iter().map(|id| id.0).collect(),
                    leader_recovery_state: 0,
                    partition_epoch: known.partition_epoch,
                });
            }
            topics.push(ResponseTopicData { topic_id: topic.topic_id, partitions });
        }
        AlterPartitionResponse { topics, ..AlterPartitionResponse::default() }
    }
}

fn change(broker_id: BrokerId, epoch: i64, fenced: i8, in_controlled_shutdown: i8) -> Record {
    Record::BrokerRegistrationChange(BrokerRegistrationChangeRecord {
        broker_id,
        broker_epoch: epoch,
        fenced,
        in_controlled_shutdown,
        log_dirs: Vec::new(),
        cordoned_log_dirs: None,
    })
}
