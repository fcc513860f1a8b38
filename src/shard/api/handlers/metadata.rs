//! Metadata, versions 0 to 13: brokers, topics, partitions and their leaders.
//!
//! When a request auto-creates a topic, the response waits for the creation and then reports
//! LEADER_NOT_AVAILABLE without partitions; the client finds them when it retries. Apache Kafka did
//! the same before 4.0. Newer versions report an unknown topic, which a kafka-go group leader
//! treats as final: it assigns no partitions and never retries.

use std::collections::BTreeSet;

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{Mode, NewTopic, is_internal_topic, topic_name_check};
use millrace_replication::image::{Partition, Topic};
use millrace_transactions::TRANSACTION_TOPIC;
use millrace_wire::{Uuid, WireError};

use crate::config::topic_config;
use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::context::{AdminRequest, AdminResponse, OFFSETS_TOPIC};
use crate::shard::coordinators::{offsets_topic, transactions_topic};
use crate::shard::network::{ReplyTo, Request, Telling};

/// A Metadata request that is waiting for its topics to be created.
#[derive(Debug)]
pub(crate) struct Waiting {
    body: MetadataRequest,
    /// The topics that did not exist when the request arrived.
    missing: BTreeSet<String>,
}

impl Handler<'_> {
    /// Responds from the image. Auto-creates missing topics first if that is enabled.
    pub(crate) fn handle_metadata(&mut self, request: &Request) -> Result<(), WireError> {
        let body: MetadataRequest = request.decode()?;
        let version = request.to.version;
        if let Some(topics) = &body.topics {
            let by_id_too_early =
                version < 12 && topics.iter().any(|topic| topic.topic_id != Uuid::ZERO);
            let nameless = version < 12 && topics.iter().any(|topic| topic.name.is_none());
            if version >= 10 && (by_id_too_early || nameless) {
                self.refuse_metadata(&request.to, topics);
                return Ok(());
            }
        }
        let missing = self.topics_to_create(request.to.client, &body, version);
        self.report_uncreated(self.cx.now.mono, &body, version);
        if missing.is_empty() {
            self.respond_with_metadata(&request.to, &body, &BTreeSet::new());
        } else {
            let names = missing.iter().map(|topic| topic.name.clone()).collect();
            let waiting = Waiting { body, missing: names };
            let query = AdminRequest::CreateTopics(missing, Mode::Apply);
            // In every version, auto-creation is rejected while the client exceeds its mutation
            // quota.
            let charge = Some(self.network.mutation_charge(request, 0));
            self.create_implicitly(&request.to, (query, charge), Then::AutoCreate(waiting));
        }
        Ok(())
    }

    /// Rejects every topic of a request that uses topic ids before version 12.
    fn refuse_metadata(&mut self, to: &ReplyTo, topics: &[MetadataRequestTopic]) {
        let refuse = |topic: &MetadataRequestTopic| MetadataResponseTopic {
            // The name may not be null in these versions.
            name: Some(topic.name.clone().unwrap_or_default()),
            ..unknown(None, topic.topic_id, ErrorCode::InvalidRequest)
        };
        let response = MetadataResponse {
            controller_id: -1,
            topics: topics.iter().map(refuse).collect(),
            ..MetadataResponse::default()
        };
        self.network.reply(self.cx, to, &response);
    }

    /// Returns true if this request may auto-create missing topics.
    fn creates_topics(&self, body: &MetadataRequest, version: i16) -> bool {
        (body.allow_auto_topic_creation || version < 4) && self.cx.setup.auto_create_topics
    }

    fn topics_to_create(&self, client: Key, body: &MetadataRequest, version: i16) -> Vec<NewTopic> {
        if !self.creates_topics(body, version) {
            return Vec::new();
        }
        let names = body.topics.iter().flatten().filter_map(|topic| topic.name.as_deref());
        let mut missing: Vec<&str> = names
            .filter(|name| self.cx.image.topic(name).is_none() && topic_name_check(name).is_ok())
            .filter(|name| {
                let topic = (ResourceKind::Topic, *name);
                self.network.sees(client, Operation::Describe, topic)
                    && self.may_create(client, name)
            })
            .collect();
        missing.sort_unstable();
        missing.dedup();
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        // As in Kafka, the controller's defaults apply only where this broker has none of its own.
        let is_set = |name| self.cx.setup.statics.get(name).is_some();
        let new = |name: &str| match name {
            OFFSETS_TOPIC => offsets_topic::new_topic(&view, &self.cx.image),
            TRANSACTION_TOPIC => transactions_topic::new_topic(&view, &self.cx.image),
            _ => NewTopic {
                name: name.to_owned(),
                id: Uuid::ZERO,
                partitions: if is_set("num.partitions") {
                    self.cx.setup.partitions_default
                } else {
                    -1
                },
                replication_factor: if is_set("default.replication.factor") {
                    self.cx.setup.replication_factor_default
                } else {
                    -1
                },
                assignments: Vec::new(),
                configs: Vec::new(),
            },
        };
        missing.into_iter().map(new).collect()
    }

    /// Responds after auto-creation has succeeded or failed. The new topics have no partitions in
    /// this response either way; a client that deletes a topic and then looks it up relies on that.
    pub(super) fn finish_auto_create(
        &mut self,
        to: &ReplyTo,
        waiting: Waiting,
        response: AdminResponse,
    ) {
        self.report_refused(self.cx.now.mono, waiting.missing.iter(), &response);
        self.respond_with_metadata(to, &waiting.body, &waiting.missing);
    }

    /// Responds from the image. The topics in `missing` are reported without a leader.
    fn respond_with_metadata(
        &mut self,
        to: &ReplyTo,
        body: &MetadataRequest,
        missing: &BTreeSet<String>,
    ) {
        let client = to.client;
        let telling = self.network.telling(self.cx, client);
        let operations = |topic: &str| {
            if body.include_topic_authorized_operations {
                self.network.operations(client, (ResourceKind::Topic, topic))
            } else {
                i32::MIN
            }
        };
        let sees = |topic: &str| {
            self.network.sees(client, Operation::Describe, (ResourceKind::Topic, topic))
        };
        let all = || {
            let seen = self.cx.image.topics().filter(|topic| sees(&topic.name));
            seen.map(|topic| describe(&telling, topic, operations(&topic.name))).collect()
        };
        let mut topics: Vec<MetadataResponseTopic> = match &body.topics {
            None => all(),
            // Version 0 has no null: an empty list means all.
            Some(topics) if topics.is_empty() && to.version == 0 => all(),
            Some(topics) => {
                // A topic named twice is described once.
                let mut seen = BTreeSet::new();
                let mut requested: Vec<&MetadataRequestTopic> = topics.iter().collect();
                requested.retain(|topic| seen.insert((topic.topic_id, topic.name.as_deref())));
                let creates = self.creates_topics(body, to.version);
                let describe = |topic| {
                    let denied = self.denied_topic(client, topic, creates);
                    denied.unwrap_or_else(|| {
                        self.describe_requested(&telling, topic, &operations, missing)
                    })
                };
                requested.into_iter().map(describe).collect()
            }
        };
        let brokers = self.brokers_for(to.client);
        if to.version == 0 {
            for partition in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
                omit_unavailable_replicas(partition, &brokers);
            }
        }
        let response = MetadataResponse {
            brokers,
            cluster_id: Some(self.cx.cluster_id.to_string()),
            controller_id: self.cx.setup.node_id,
            topics,
            cluster_authorized_operations: if body.include_cluster_authorized_operations {
                self.network.cluster_operations(client)
            } else {
                i32::MIN
            },
            ..MetadataResponse::default()
        };
        self.network.reply(self.cx, to, &response);
    }

    /// Returns the unfenced brokers with the addresses that this client can reach.
    fn brokers_for(&self, client: Key) -> Vec<MetadataResponseBroker> {
        let brokers = self.nodes_for(client, Fenced::LeftOut).into_iter();
        brokers
            .map(|node| MetadataResponseBroker {
                node_id: node.id,
                host: node.host,
                port: node.port,
                rack: node.rack,
            })
            .collect()
    }

    /// Returns the brokers with their addresses on the listener that the client connected to.
    pub(super) fn nodes_for(&self, client: Key, fenced: Fenced) -> Vec<Node> {
        let came_through = self.network.client(client).map(|client| {
            let listener = self.cx.setup.listeners.get(usize::from(client.listener));
            (listener, client.local)
        });
        let Some((Some(listener), local)) = came_through else { return Vec::new() };
        let brokers = self.cx.image.brokers();
        let reported = brokers.filter(|broker| fenced == Fenced::Included || !broker.fenced);
        let mut nodes = Vec::new();
        for broker in reported {
            let Some(endpoint) = broker.endpoint(&listener.name) else { continue };
            let is_self = broker.id == BrokerId(self.cx.setup.node_id);
            let (host, port) = if is_self && listener.is_derived {
                // No advertised address is configured, so use the one that the client connected to.
                (local.ip().to_string(), local.port())
            } else {
                (endpoint.host.clone(), endpoint.port)
            };
            let node = Node {
                id: broker.id.0,
                host,
                port: i32::from(port),
                rack: broker.rack.clone(),
                is_fenced: broker.fenced,
            };
            let before = nodes.len();
            if is_self {
                let shards = self.cx.setup.shard_ports(&listener.name);
                nodes.extend(shards.map(|(shard, port)| Node {
                    id: self.cx.setup.reported_id(shard),
                    port: i32::from(port),
                    ..node.clone()
                }));
            }
            if nodes.len() == before {
                nodes.push(node);
            }
        }
        nodes
    }

    fn describe_requested(
        &self,
        telling: &Telling<'_>,
        requested: &MetadataRequestTopic,
        operations: &dyn Fn(&str) -> i32,
        missing: &BTreeSet<String>,
    ) -> MetadataResponseTopic {
        if let Some(name) = requested.name.as_deref().filter(|_| requested.topic_id == Uuid::ZERO) {
            return match self.cx.image.topic(name) {
                Some(topic) if !missing.contains(name) => {
                    describe(telling, topic, operations(name))
                }
                Some(_) => unknown(Some(name), Uuid::ZERO, ErrorCode::LeaderNotAvailable),
                None if topic_name_check(name).is_err() => {
                    unknown(Some(name), Uuid::ZERO, ErrorCode::InvalidTopicException)
                }
                None => unknown(Some(name), Uuid::ZERO, ErrorCode::UnknownTopicOrPartition),
            };
        }
        self.cx.image.topic_by_id(requested.topic_id).map_or_else(
            || unknown(None, requested.topic_id, ErrorCode::UnknownTopicId),
            |topic| describe(telling, topic, operations(&topic.name)),
        )
    }

    /// Returns the error entry for a topic that the client may not describe, or that it would
    /// auto-create without permission.
    fn denied_topic(
        &self,
        client: Key,
        requested: &MetadataRequestTopic,
        creates: bool,
    ) -> Option<MetadataResponseTopic> {
        if !self.network.has_authorizer() {
            return None;
        }
        let by_id = self.cx.image.topic_by_id(requested.topic_id);
        let name: &str = match (&requested.name, by_id) {
            (Some(name), _) if requested.topic_id == Uuid::ZERO => name.as_str(),
            (_, known) => &known?.name,
        };
        let is_new = self.cx.image.topic(name).is_none() && creates;
        let is_granted = self.network.may_topic(client, Operation::Describe, name)
            && (!is_new || topic_name_check(name).is_err() || self.may_create(client, name));
        (!is_granted).then(|| {
            let name = requested.name.as_deref().filter(|_| by_id.is_none());
            unknown(name, requested.topic_id, ErrorCode::TopicAuthorizationFailed)
        })
    }

    /// Returns true if the client has the Create permission on the cluster or on this topic.
    pub(super) fn may_create(&self, client: Key, topic: &str) -> bool {
        let any = (ResourceKind::Cluster, CLUSTER_NAME);
        self.network.sees(client, Operation::Create, any)
            || self.network.may_topic(client, Operation::Create, topic)
    }
}

/// A broker and the address that a client uses to reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub id: i32,
    pub host: String,
    pub port: i32,
    pub rack: Option<String>,
    /// True if the broker is registered but not serving.
    pub is_fenced: bool,
}

/// Whether fenced brokers are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fenced {
    Included,
    LeftOut,
}

impl From<bool> for Fenced {
    fn from(is_included: bool) -> Self {
        if is_included { Self::Included } else { Self::LeftOut }
    }
}

fn unknown(name: Option<&str>, topic_id: Uuid, error: ErrorCode) -> MetadataResponseTopic {
    MetadataResponseTopic {
        error_code: error.code(),
        name: name.map(str::to_owned),
        topic_id,
        is_internal: name.is_some_and(is_internal_topic),
        ..MetadataResponseTopic::default()
    }
}

fn describe(telling: &Telling<'_>, topic: &Topic, operations: i32) -> MetadataResponseTopic {
    MetadataResponseTopic {
        error_code: 0,
        name: Some(topic.name.to_string()),
        topic_id: topic.id,
        is_internal: is_internal_topic(&topic.name),
        partitions: topic.partitions().map(|it| describe_partition(telling, topic, it)).collect(),
        topic_authorized_operations: operations,
    }
}

fn describe_partition(
    telling: &Telling<'_>,
    topic: &Topic,
    partition: &Partition,
) -> MetadataResponsePartition {
    let holders = telling.holders(topic, partition);
    let has_leader = holders.leader != BrokerId::NONE.0;
    MetadataResponsePartition {
        error_code: if has_leader { 0 } else { ErrorCode::LeaderNotAvailable.code() },
        partition_index: partition.index,
        leader_id: holders.leader,
        leader_epoch: partition.leader_epoch,
        replica_nodes: holders.ids(&partition.replicas),
        isr_nodes: holders.ids(&partition.isr),
        offline_replicas: holders.offline,
    }
}

/// Omits replicas that are down and reports REPLICA_NOT_AVAILABLE, because version 0 clients look
/// up every replica in the broker list.
fn omit_unavailable_replicas(
    partition: &mut MetadataResponsePartition,
    brokers: &[MetadataResponseBroker],
) {
    let is_available = |id: &i32| brokers.iter().any(|broker| broker.node_id == *id);
    if partition.error_code == 0 && !partition.replica_nodes.iter().all(is_available) {
        partition.error_code = ErrorCode::ReplicaNotAvailable.code();
    }
    partition.replica_nodes.retain(is_available);
    partition.isr_nodes.retain(is_available);
}
