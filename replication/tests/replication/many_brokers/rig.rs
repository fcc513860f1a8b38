//! The test fixture: a cluster without a network. The test drives the brokers, each decision is
//! replayed immediately, and the invariants are checked after it.

use std::collections::BTreeMap;

use millrace_replication::config_key::{
    ConfigKey, ConfigKind, ConfigTables, Rule, Status, UpdateMode,
};
use millrace_replication::controller::*;
use millrace_replication::defaults::MinIsr;
use millrace_replication::image::{Endpoint, Partition};
use millrace_replication::placement::FullDirs;
use millrace_replication::record::{ConfigRecord, FeatureLevelRecord};
use millrace_replication::{BrokerId, ConfigResource, Image, Record, ResourceType};
use millrace_wire::Uuid;

/// `broker.session.timeout.ms`.
pub(crate) const SESSION_MS: u64 = 9000;
const MIN_ISR: ConfigKey = ConfigKey {
    name: "min.insync.replicas",
    kind: ConfigKind::Int,
    default: Some("1"),
    rule: Rule::AtLeast(1),
    update: UpdateMode::ClusterWide,
    status: Status::Used,
    doc: ".",
};
const TABLES: ConfigTables =
    ConfigTables { topic: &[MIN_ISR], broker: &[], group: &[], client_metrics: &[] };

/// Whether the cluster tracks eligible leader replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Elr {
    On,
    Off,
}

pub(crate) struct Cluster {
    pub(crate) state: ClusterState,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) now_ms: u64,
    processes: u128,
}

pub(crate) fn ids(ids: &[i32]) -> Vec<BrokerId> {
    ids.iter().map(|id| BrokerId(*id)).collect()
}

/// The log directories of a broker, by number.
pub(crate) const fn directory(broker: i32, number: u128) -> Uuid {
    Uuid(((broker as u128) << 64) + 100 + number)
}

impl Cluster {
    pub(crate) fn empty(elr: Elr) -> Self {
        let rules = ReplicaRules { min_isr: MinIsr::Fixed(1), unclean_election: false };
        let image = std::sync::Arc::new(Image::empty());
        let mut cluster = Self {
            state: ClusterState::new(image, rules),
            heartbeats: Heartbeats::new(SESSION_MS),
            now_ms: 1_000_000,
            processes: 0,
        };

        let mut records = bootstrap(cluster.state.image(), None, Some("1"));
        if elr == Elr::Off {
            let name = "eligible.leader.replicas.version".to_owned();
            records.push(FeatureLevelRecord { name, feature_level: 0 }.into());
        }
        cluster.apply(&records);
        cluster
    }

    /// A cluster in which these brokers serve.
    pub(crate) fn of(elr: Elr, brokers: &[i32]) -> Self {
        let mut cluster = Self::empty(elr);
        for id in brokers {
            cluster.start(*id);
        }
        cluster
    }

    pub(crate) fn next_offset(&self) -> i64 {
        self.state.image().offset() + 1
    }

    pub(crate) fn apply(&mut self, records: &[Record]) {
        self.state.replay(self.next_offset(), records).unwrap();
        self.heartbeats.follow(self.state.image(), self.now_ms);
        self.state.check_invariants();
    }

    /// Returns the registration of a broker's new process after a crash.
    pub(crate) fn registration(&mut self, id: i32) -> RegistrationRequest {
        self.processes += 1;
        RegistrationRequest {
            broker: BrokerRegistrationRequest {
                id: BrokerId(id),
                incarnation_id: Uuid(self.processes),
                endpoints: vec![Endpoint {
                    name: "PLAINTEXT".to_owned(),
                    host: format!("host-{id}"),
                    port: 9092,
                    security_protocol: 0,
                }],
                rack: None,
                log_dirs: vec![directory(id, 0), directory(id, 1)],
            },
            features: supported_features(),
            cordoned_log_dirs: None,
            previous_epoch: -1,
        }
    }

    pub(crate) fn register(&mut self, request: &RegistrationRequest) -> Result<i64, Refusal> {
        let next_offset = self.next_offset();
        let (epoch, records) =
            register(&mut self.state, &self.heartbeats, request, next_offset, self.now_ms)?;
        self.apply(&records);
        assert_eq!(self.state.image().broker(request.broker.id).unwrap().epoch, epoch);
        Ok(epoch)
    }

    /// Returns a heartbeat of the registered process, which has applied all metadata.
    pub(crate) fn heartbeat_request(&self, id: i32) -> HeartbeatRequest {
        HeartbeatRequest {
            broker: BrokerId(id),
            broker_epoch: self.epoch(id),
            applied_offset: self.state.image().offset(),
            want_fence: false,
            want_shut_down: false,
            lease: LeaseState::Unused,
            offline_log_dirs: Vec::new(),
            cordoned_log_dirs: None,
        }
    }

    pub(crate) fn heartbeat(&mut self, request: &HeartbeatRequest) -> HeartbeatOutcome {
        let next_offset = self.next_offset();
        let (response, records) =
            heartbeat(&self.state, &mut self.heartbeats, request, next_offset, self.now_ms)
                .unwrap();
        self.apply(&records);
        response
    }

    /// Registers and unfences a broker's new process after a crash.
    pub(crate) fn start(&mut self, id: i32) {
        let request = self.registration(id);
        self.register(&request).unwrap();
        let beat = self.heartbeat_request(id);
        assert!(!self.heartbeat(&beat).is_fenced);
    }

    /// Registers and unfences a broker's new process after a clean shutdown.
    pub(crate) fn start_after_stop(&mut self, id: i32) {
        let request =
            RegistrationRequest { previous_epoch: self.epoch(id), ..self.registration(id) };
        self.register(&request).unwrap();
        let beat = self.heartbeat_request(id);
        assert!(!self.heartbeat(&beat).is_fenced);
    }

    /// Performs a controlled shutdown, during which the other brokers keep up with the metadata.
    pub(crate) fn stop(&mut self, id: i32) {
        for _ in 0..3 {
            let beat = HeartbeatRequest { want_shut_down: true, ..self.heartbeat_request(id) };
            if self.heartbeat(&beat).should_shut_down {
                return;
            }
            self.heartbeat_all_except(id);
        }
        panic!("broker {id} may not stop");
    }

    /// Expires a broker's session and fences it.
    pub(crate) fn fence(&mut self, id: i32) {
        self.heartbeats.expire_session(BrokerId(id));
        let records = fence_broker(&self.state, BrokerId(id));
        self.apply(&records);
    }

    /// Sends a heartbeat for every live broker except `id`.
    pub(crate) fn heartbeat_all_except(&mut self, id: i32) {
        let others: Vec<i32> =
            self.state.image().live_brokers().map(|broker| broker.id.0).collect();
        for other in others.into_iter().filter(|other| *other != id) {
            let beat = self.heartbeat_request(other);
            self.heartbeat(&beat);
        }
    }

    pub(crate) fn epoch(&self, id: i32) -> i64 {
        self.state.image().broker(BrokerId(id)).unwrap().epoch
    }

    pub(crate) fn create(&mut self, name: &str, assignments: &[&[i32]]) {
        let all = (0..).zip(assignments).map(|(index, replicas)| (index, ids(replicas)));
        let topic = NewTopic { assignments: all.collect(), ..new_topic(name, -1, -1) };
        self.create_topic(topic).unwrap();
    }

    pub(crate) fn create_topic(&mut self, topic: NewTopic) -> Result<CreatedTopic, Refusal> {
        let mut decision = create_topics(
            &self.context(&self.state.full_dirs()),
            &[topic],
            Mode::Apply,
            &mut |_| true,
        );
        self.apply(&decision.records);
        decision.responses.remove(0)
    }

    pub(crate) fn context<'a>(&'a self, full_dirs: &'a FullDirs) -> Context<'a> {
        Context {
            image: self.state.image(),
            full_dirs,
            tables: &TABLES,
            topic_defaults: &[],
            partitions_default: 1,
            replication_factor_default: 1,
        }
    }

    /// Changes a topic setting with IncrementalAlterConfigs.
    pub(crate) fn alter_config(&mut self, topic: &str, name: &str, value: &str) {
        let change =
            AlterConfig { name: name.to_owned(), op: AlterOp::Set, value: Some(value.to_owned()) };
        let resource = ConfigResource::topic(topic);
        let requests = [AlterResource { resource, changes: vec![change] }];

        let decision =
            incremental_alter_configs(&self.context(&FullDirs::new()), &requests, Mode::Apply);
        assert_eq!(decision.responses, [Ok(())]);
        self.apply(&decision.records);
    }

    /// Writes a topic setting directly, without the controller's validation and follow-up records.
    pub(crate) fn configure(&mut self, topic: &str, name: &str, value: &str) {
        let record = ConfigRecord {
            resource_type: ResourceType::Topic.id(),
            resource_name: topic.to_owned(),
            name: name.to_owned(),
            value: Some(value.to_owned()),
        };
        self.apply(&[record.into()]);
    }

    pub(crate) fn partition(&self, name: &str, index: i32) -> &Partition {
        self.state.image().partition(name, index).unwrap()
    }

    /// Leader, ISR and ELR of a topic's first partition, as in `4 | 4 6 | 5`.
    pub(crate) fn leader_isr_elr(&self, name: &str) -> String {
        let partition = self.partition(name, 0);
        let list = |ids: &[BrokerId]| {
            let mut ids: Vec<i32> = ids.iter().map(|id| id.0).collect();
            ids.sort_unstable();
            ids.iter().map(i32::to_string).collect::<Vec<_>>().join(" ")
        };
        let elr = list(&partition.eligible_leader_replicas);
        format!("{} | {} | {elr}", partition.leader, list(&partition.isr))
    }

    /// Returns the request to change the ISR of a topic's first partition.
    pub(crate) fn isr_change(&self, name: &str, isr: &[i32]) -> IsrChange {
        let partition = self.partition(name, 0);
        IsrChange {
            topic: self.state.image().topic(name).unwrap().id,
            partition: 0,
            leader_epoch: partition.leader_epoch,
            partition_epoch: partition.partition_epoch,
            isr: isr.iter().map(|id| (BrokerId(*id), self.epoch(*id))).collect(),
            leader_recovery_state: 0,
        }
    }

    /// Sends AlterPartition as the broker `leader`, and applies the result.
    pub(crate) fn alter(&mut self, leader: i32, change: IsrChange) -> Result<Partition, Refusal> {
        let epoch = self.epoch(leader);
        let mut decision =
            alter_partitions(&self.state, BrokerId(leader), epoch, &[change]).unwrap();
        self.apply(&decision.records);
        decision.responses.remove(0)
    }

    pub(crate) fn set_isr(&mut self, name: &str, isr: &[i32]) {
        let change = self.isr_change(name, isr);
        let leader = self.partition(name, 0).leader;
        self.alter(leader.0, change).unwrap();
    }

    /// How many partitions each broker leads.
    pub(crate) fn leaderships(&self) -> BTreeMap<i32, usize> {
        let mut counts = BTreeMap::new();
        for partition in self.state.image().topics().flat_map(|topic| topic.partitions()) {
            *counts.entry(partition.leader.0).or_default() += 1;
        }
        counts
    }
}

pub(crate) fn new_topic(name: &str, partitions: i32, replication_factor: i16) -> NewTopic {
    let id = name.bytes().fold(1_u128, |id, byte| id.wrapping_mul(31) ^ u128::from(byte));
    NewTopic {
        name: name.to_owned(),
        id: Uuid(id + 1000),
        partitions,
        replication_factor,
        assignments: Vec::new(),
        configs: Vec::new(),
    }
}
