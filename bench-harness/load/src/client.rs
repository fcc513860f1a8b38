//! A small blocking client that prepares topics before a run.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use millrace_client::{Connection, Security, Sent};
use millrace_net::message::Request;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};

use crate::generator::Leader;
use crate::retry::retry;

/// A plaintext connection that sends requests in fixed versions, without negotiation.
#[derive(Debug)]
pub struct Client(Connection);

/// The resource that a configuration belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigOf<'a> {
    /// The topic with this name.
    Topic(&'a str),
    /// The broker with this ID, or all brokers if it is empty.
    Broker(&'a str),
}

/// How long a new topic may be without leaders.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The ListOffsets timestamp of a log's end.
const LATEST: i64 = -1;

impl Client {
    /// Connects to a broker.
    pub fn connect(addr: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(addr)?;
        Ok(Self(Connection::new(socket, &addr.to_string(), &Security::default(), "bench")?))
    }

    /// Sends a request and waits for its response.
    pub fn call<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response> {
        Ok(self.0.call(request, version)?)
    }

    /// Sends a request without waiting for its response.
    pub fn send<R: Request>(&mut self, request: &R, version: i16) -> Result<Sent> {
        Ok(self.0.send(request, version)?)
    }

    /// Waits for the response to `sent`, which must be the oldest request without one.
    pub fn receive<R: Request>(&mut self, sent: Sent) -> Result<R::Response> {
        Ok(self.0.receive::<R>(sent)?)
    }

    /// Creates a topic and waits until all its partitions have a leader.
    pub fn create_topic(
        &mut self,
        name: &str,
        partitions: i32,
        configs: &[(String, String)],
    ) -> Result<()> {
        let configs = configs.iter().map(|(name, value)| CreatableTopicConfig {
            name: name.clone(),
            value: Some(value.clone()),
        });
        let request = CreateTopicsRequest {
            topics: vec![CreatableTopic {
                name: name.to_owned(),
                num_partitions: partitions,
                replication_factor: 1,
                configs: configs.collect(),
                ..CreatableTopic::default()
            }],
            ..CreateTopicsRequest::default()
        };

        let response = self.call(&request, 5)?;
        let result = response.topics.first().context("the response has no result")?;
        if result.error_code != 0 {
            let message = result.error_message.as_deref().unwrap_or("");
            bail!("cannot create topic {name}: error code {} {message}", result.error_code);
        }
        self.await_leaders(name, partitions)
    }

    /// Returns the brokers that lead a topic's partitions.
    pub fn leaders(&mut self, name: &str) -> Result<Vec<Leader>> {
        let response = self.call(&metadata_of(name), 9)?;
        let topic = response.topics.first().context("the response has no topic")?;

        let mut leaders = Vec::new();
        for broker in &response.brokers {
            let led =
                topic.partitions.iter().filter(|partition| partition.leader_id == broker.node_id);
            let partitions: Vec<i32> = led.map(|partition| partition.partition_index).collect();
            if !partitions.is_empty() {
                let host = broker.host.parse().context("invalid broker address")?;
                let addr = SocketAddr::new(host, u16::try_from(broker.port)?);
                leaders.push(Leader { addr, partitions });
            }
        }
        ensure!(!leaders.is_empty(), "topic {name} has no leaders");
        Ok(leaders)
    }

    /// Waits for a group's coordinator. The first request creates the offsets topic.
    pub fn await_coordinator(&mut self, group: &str) -> Result<SocketAddr> {
        let started = Instant::now();
        let request = FindCoordinatorRequest { key: group.to_owned(), ..Default::default() };
        loop {
            let response = self.call(&request, 2)?;
            let code = response.error_code;
            if code == 0 {
                return Ok(SocketAddr::new(response.host.parse()?, u16::try_from(response.port)?));
            }
            ensure!(started.elapsed() < TIMEOUT, "group {group} has no coordinator: error {code}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until every partition of a topic has a leader that responds.
    pub fn await_leaders(&mut self, name: &str, partitions: i32) -> Result<()> {
        let started = Instant::now();
        let request = metadata_of(name);
        loop {
            let response = self.call(&request, 9)?;
            let topic = response.topics.first().context("the response has no topic")?;
            let led = topic.partitions.iter().filter(|partition| partition.leader_id >= 0).count();
            let ready = topic.error_code == 0 && i32::try_from(led) == Ok(partitions);
            // Metadata may name a leader before that broker has applied the change.
            if ready && self.end_offsets(name, partitions)?.is_some() {
                return Ok(());
            }

            ensure!(
                started.elapsed() < TIMEOUT,
                "only {led} of the {partitions} partitions of topic {name} have a leader"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the sum of a topic's end offsets, or `None` if a partition has an error.
    pub fn end_offsets(&mut self, name: &str, partitions: i32) -> Result<Option<i64>> {
        let partitions = (0..partitions).map(|partition_index| ListOffsetsPartition {
            partition_index,
            current_leader_epoch: -1,
            timestamp: LATEST,
        });
        let request = ListOffsetsRequest {
            replica_id: -1,
            topics: vec![ListOffsetsTopic {
                name: name.to_owned(),
                partitions: partitions.collect(),
            }],
            ..ListOffsetsRequest::default()
        };

        let response = self.call(&request, 5)?;
        let responses = response.topics.iter().flat_map(|topic| &topic.partitions);
        Ok(responses.map(|partition| (partition.error_code == 0).then_some(partition.offset)).sum())
    }

    /// Changes the configuration of a topic or a running broker.
    pub fn set_configs(&mut self, resource: ConfigOf<'_>, configs: &[(&str, &str)]) -> Result<()> {
        // These are the protocol's resource types TOPIC and BROKER. Operation 0 is SET.
        let (resource_type, name) = match resource {
            ConfigOf::Topic(name) => (2, name),
            ConfigOf::Broker(id) => (4, id),
        };
        let configs = configs.iter().map(|(name, value)| AlterableConfig {
            name: (*name).to_owned(),
            config_operation: 0,
            value: Some((*value).to_owned()),
        });
        let request = IncrementalAlterConfigsRequest {
            resources: vec![AlterConfigsResource {
                resource_type,
                resource_name: name.to_owned(),
                configs: configs.collect(),
            }],
            validate_only: false,
        };

        let response = self.call(&request, 1)?;
        let result = response.responses.first().context("the response has no result")?;
        let message = result.error_message.as_deref().unwrap_or("");
        ensure!(result.error_code == 0, "{name}: error code {} {message}", result.error_code);
        Ok(())
    }

    /// Deletes a topic.
    pub fn delete_topic(&mut self, name: &str) -> Result<()> {
        let request = DeleteTopicsRequest {
            topic_names: vec![name.to_owned()],
            timeout_ms: 30_000,
            ..DeleteTopicsRequest::default()
        };

        let response = self.call(&request, 5)?;
        let result = response.responses.first().context("the response has no result")?;
        ensure!(
            result.error_code == 0,
            "cannot delete topic {name}: error code {}",
            result.error_code
        );
        Ok(())
    }
}

fn metadata_of(topic: &str) -> MetadataRequest {
    let name = Some(topic.to_owned());
    let topics = vec![MetadataRequestTopic { name, ..MetadataRequestTopic::default() }];
    MetadataRequest {
        topics: Some(topics),
        allow_auto_topic_creation: false,
        ..MetadataRequest::default()
    }
}

/// Waits until a server responds to ApiVersions, and returns how long that took.
pub fn await_response(addr: SocketAddr, timeout: Duration) -> Result<Duration> {
    let started = Instant::now();
    let greet = || Client::connect(addr)?.call(&ApiVersionsRequest::default(), 0);
    retry(Duration::from_micros(500), timeout, greet)
        .context(format!("no response from {addr}"))?;
    Ok(started.elapsed())
}
