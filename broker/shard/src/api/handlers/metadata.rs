//! Metadata, versions 0 to 13: brokers, topics, partitions and their leaders.
//!
//! When a request auto-creates a topic, the response waits for the creation and then reports
//! LEADER_NOT_AVAILABLE without partitions; the client finds them when it retries. Apache Kafka did
//! the same before 4.0. Newer versions report an unknown topic, which a kafka-go group leader
//! treats as final: it assigns no partitions and never retries.

use std::collections::BTreeSet;

use millrace_authorizer::{Operation, ResourceKind};
use millrace_collections::CollectTree as _;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_cluster::DescribeClusterBroker as Node;
use millrace_net::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{check_topic_name, is_internal_topic};
use millrace_replication::image::{Partition, Topic};
use millrace_wire::Uuid;

use crate::api::Handler;
use crate::api::table::Handled;
use crate::network::{ListenerView, ReplyTo, Request};

/// The authorized operations in the response to a client that has not requested them.
const OPERATIONS_OMITTED: i32 = i32::MIN;

/// The estimated work of authorizing one topic.
const AUTHORIZATION_NS: usize = 200;

/// Returns whether the client allows auto-creation, which it cannot decline before version 4.
const fn allows_creation(body: &MetadataRequest, version: i16) -> bool {
    body.allow_auto_topic_creation || version < 4
}

impl Handler<'_> {
    /// Responds from the image. Auto-creates missing topics first if that is enabled.
    pub(crate) fn handle_metadata(&mut self, request: &Request) -> Handled {
        // A large response to an equal request is reused until the image changes.
        if !self.network.reply_if_shared(self.cx, request) {
            self.metadata(request, request.decode()?);
        }
        Ok(())
    }

    fn metadata(&mut self, request: &Request, body: MetadataRequest) {
        let to = &request.to;
        let topics = body.topics.as_deref().unwrap_or_default();
        let uses_ids =
            topics.iter().any(|topic| topic.topic_id != Uuid::ZERO || topic.name.is_none());
        // Versions 10 and 11 have a field for topic ids, but do not support it.
        if (10..12).contains(&to.version) && uses_ids {
            return self.refuse_metadata(to, topics);
        }

        let missing = self.topics_to_create(to, &body);
        // A client that declines auto-creation may only be checking whether a topic exists.
        let needs_topics = !topics.is_empty() && allows_creation(&body, to.version);
        if needs_topics {
            self.report_uncreated(to, &body);
        }

        if missing.is_empty() {
            let response = self.metadata_response(to, &body, &missing);
            if needs_topics {
                self.report_refused_topics(to, &response);
            }
            return self.network.reply_and_share(self.cx, request, &response);
        }

        // The new topics have no partitions in this response, whether or not they were created. A
        // client that deletes a topic and then looks it up relies on that.
        self.create_implicitly(to, &Vec::from_iter(missing.clone()), move |handler, to, result| {
            handler.report_failed_creations(to, missing.iter(), &result);
            let response = handler.metadata_response(to, &body, &missing);
            handler.report_refused_topics(to, &response);
            handler.reply(to, &response);
        });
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
            ..Default::default()
        };
        self.reply(to, &response);
    }

    /// Returns true if this request may auto-create missing topics.
    fn creates_topics(&self, body: &MetadataRequest, version: i16) -> bool {
        allows_creation(body, version) && self.cx.setup.topics.auto_create_topics
    }

    fn topics_to_create(&self, to: &ReplyTo, body: &MetadataRequest) -> BTreeSet<String> {
        if !self.creates_topics(body, to.version) {
            return BTreeSet::new();
        }

        body.topics
            .iter()
            .flatten()
            .filter_map(|topic| topic.name.as_ref())
            .filter(|name| self.cx.image.topic(name).is_none() && check_topic_name(name).is_ok())
            .filter(|name| {
                self.network.can_see_topic(to.client, name) && self.may_create(to.client, name)
            })
            .cloned()
            .collect_tree()
    }

    /// Describes the image. The topics in `missing` are reported without a leader.
    fn metadata_response(
        &mut self,
        to: &ReplyTo,
        body: &MetadataRequest,
        missing: &BTreeSet<String>,
    ) -> MetadataResponse {
        if body.topics.is_none() && self.network.has_authorizer() {
            // Every topic is authorized, however few the response has.
            self.cx.work_ns += self.cx.image.topics().count() * AUTHORIZATION_NS;
        }

        let client = to.client;
        let listener_view = self.network.listener_view(self.cx, client);
        let operations = |topic: &str| {
            if body.include_topic_authorized_operations {
                self.network.operations(client, ResourceKind::Topic.named(topic))
            } else {
                OPERATIONS_OMITTED
            }
        };
        let is_visible = |topic: &str| self.network.can_see_topic(client, topic);
        let all = || {
            let visible = self.cx.image.topics().filter(|topic| is_visible(&topic.name));
            visible.map(|topic| describe(&listener_view, topic, operations(&topic.name))).collect()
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
                let auto_creates = self.creates_topics(body, to.version);
                let describe = |topic| {
                    let denied = self.denied_topic(client, topic, auto_creates);
                    denied.unwrap_or_else(|| {
                        self.describe_requested(&listener_view, topic, &operations, missing)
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

        MetadataResponse {
            brokers,
            cluster_id: Some(self.cx.cluster_id.to_string()),
            // A broker names itself, because it forwards requests to the active controller.
            controller_id: self.cx.setup.node_id,
            topics,
            cluster_authorized_operations: if body.include_cluster_authorized_operations {
                self.network.cluster_operations(client)
            } else {
                OPERATIONS_OMITTED
            },
            ..Default::default()
        }
    }

    /// Returns the unfenced brokers with the addresses that this client can reach.
    fn brokers_for(&self, client: Key) -> Vec<MetadataResponseBroker> {
        let broker = |Node { broker_id, host, port, rack, .. }| MetadataResponseBroker {
            node_id: broker_id,
            host,
            port,
            rack,
        };
        self.unfenced_nodes_for(client).into_iter().map(broker).collect()
    }

    /// Like [`Self::nodes_for`], without the fenced brokers.
    pub(super) fn unfenced_nodes_for(&self, client: Key) -> Vec<Node> {
        let with_fenced = false;
        self.nodes_for(client, with_fenced)
    }

    /// Returns the brokers with their addresses on the listener that the client connected to.
    pub(super) fn nodes_for(&self, client: Key, with_fenced: bool) -> Vec<Node> {
        // A client that has disconnected gets no response.
        let Some(client) = self.network.client(client) else { return Vec::new() };
        let Some(listener) = self.cx.setup.listeners.get(usize::from(client.listener)) else {
            return Vec::new();
        };

        let brokers = self.cx.image.brokers();
        let reported = brokers.filter(|broker| with_fenced || !broker.fenced);
        let mut nodes = Vec::new();
        for broker in reported {
            let Some(endpoint) = broker.endpoint(&listener.name) else { continue };
            let is_self = broker.id == BrokerId(self.cx.setup.node_id);
            let (host, port) = if is_self && listener.is_derived {
                // No advertised address is configured, so use the one that the client connected to.
                (client.local.ip().to_string(), client.local.port())
            } else {
                (endpoint.host.clone(), endpoint.port)
            };
            let node = Node {
                broker_id: broker.id.0,
                host,
                port: i32::from(port),
                rack: broker.rack.clone(),
                is_fenced: broker.fenced,
            };

            // If the shards have their own addresses, those replace the address of this node.
            let before = nodes.len();
            if is_self {
                let shards = self.cx.setup.shard_ports(&listener.name);
                nodes.extend(shards.map(|(shard, port)| Node {
                    broker_id: self.cx.setup.advertised_id(shard),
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

    /// Describes a requested topic. `missing` has the topics that this request tried to create.
    fn describe_requested(
        &self,
        listener_view: &ListenerView<'_>,
        requested: &MetadataRequestTopic,
        operations: &dyn Fn(&str) -> i32,
        missing: &BTreeSet<String>,
    ) -> MetadataResponseTopic {
        if requested.topic_id == Uuid::ZERO
            && let Some(name) = requested.name.as_deref()
        {
            return match self.cx.image.topic(name) {
                Some(topic) if !missing.contains(name) => {
                    describe(listener_view, topic, operations(name))
                }
                Some(_) => unknown(Some(name), Uuid::ZERO, ErrorCode::LeaderNotAvailable),
                None if check_topic_name(name).is_err() => {
                    unknown(Some(name), Uuid::ZERO, ErrorCode::InvalidTopicException)
                }
                None => unknown(Some(name), Uuid::ZERO, ErrorCode::UnknownTopicOrPartition),
            };
        }

        self.cx.image.topic_by_id(requested.topic_id).map_or_else(
            || unknown(None, requested.topic_id, ErrorCode::UnknownTopicId),
            |topic| describe(listener_view, topic, operations(&topic.name)),
        )
    }

    /// Returns the error entry for a topic that the client may not describe, or that it would
    /// auto-create without permission.
    fn denied_topic(
        &self,
        client: Key,
        requested: &MetadataRequestTopic,
        auto_creates: bool,
    ) -> Option<MetadataResponseTopic> {
        if !self.network.has_authorizer() {
            return None;
        }

        let by_id = self.cx.image.topic_by_id(requested.topic_id);
        let name: &str = match (&requested.name, by_id) {
            (Some(name), _) if requested.topic_id == Uuid::ZERO => name.as_str(),
            (_, topic) => &topic?.name,
        };

        let is_new = self.cx.image.topic(name).is_none() && auto_creates;
        // An invalid name is never created, so it needs no permission to create.
        let is_granted = self.network.may_topic(client, Operation::Describe, name)
            && (!is_new || check_topic_name(name).is_err() || self.may_create(client, name));
        if is_granted {
            return None;
        }

        // The response must not reveal the name of a topic that was requested by id.
        let name = if by_id.is_none() { requested.name.as_deref() } else { None };
        Some(unknown(name, requested.topic_id, ErrorCode::TopicAuthorizationFailed))
    }

    /// Returns true if the client has the Create permission on the cluster or on this topic.
    pub(super) fn may_create(&self, client: Key, topic: &str) -> bool {
        self.network.may_cluster_quietly(client, Operation::Create)
            || self.network.may_topic(client, Operation::Create, topic)
    }
}

fn unknown(name: Option<&str>, topic_id: Uuid, error: ErrorCode) -> MetadataResponseTopic {
    MetadataResponseTopic {
        error_code: error.code(),
        name: name.map(str::to_owned),
        topic_id,
        is_internal: name.is_some_and(is_internal_topic),
        ..Default::default()
    }
}

fn describe(
    listener_view: &ListenerView<'_>,
    topic: &Topic,
    operations: i32,
) -> MetadataResponseTopic {
    MetadataResponseTopic {
        error_code: 0,
        name: Some(topic.name.to_string()),
        topic_id: topic.id,
        is_internal: is_internal_topic(&topic.name),
        partitions: topic
            .partitions()
            .map(|partition| describe_partition(listener_view, topic, partition))
            .collect(),
        topic_authorized_operations: operations,
    }
}

fn describe_partition(
    listener_view: &ListenerView<'_>,
    topic: &Topic,
    partition: &Partition,
) -> MetadataResponsePartition {
    let advertised = listener_view.advertised(topic, partition);
    let has_leader = advertised.leader != BrokerId::NONE.0;
    MetadataResponsePartition {
        error_code: if has_leader { 0 } else { ErrorCode::LeaderNotAvailable.code() },
        partition_index: partition.index,
        leader_id: advertised.leader,
        leader_epoch: partition.leader_epoch,
        replica_nodes: advertised.ids(&partition.replicas),
        isr_nodes: advertised.ids(&partition.isr),
        offline_replicas: advertised.offline,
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
