//! A small blocking client that prepares topics before a run.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use millrace_net::header::{read_response, request_frame};
use millrace_net::message::Request;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};

use crate::load::Leader;

/// A blocking connection to a broker.
#[derive(Debug)]
pub struct Client {
    stream: TcpStream,
    correlation_id: i32,
}

/// The resource that a configuration belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigOf<'a> {
    /// The topic with this name.
    Topic(&'a str),
    /// The broker with this ID, or all brokers if it is empty.
    Broker(&'a str),
}

/// How long an answer may take.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The largest answer that is read, bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

impl Client {
    /// Connects to the broker at `addr`.
    pub fn connect(addr: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(addr)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { stream, correlation_id: 0 })
    }

    /// Sends a request and reads its response.
    pub fn call<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response> {
        let sent = self.send(request, version)?;
        self.receive::<R>(sent, version)
    }

    /// Sends a request and returns its correlation ID. [`Self::receive`] reads the responses in
    /// order.
    pub fn send<R: Request>(&mut self, request: &R, version: i16) -> Result<i32> {
        self.correlation_id += 1;
        let frame = request_frame(request, version, self.correlation_id, Some("bench"));
        self.stream.write_all(&frame)?;
        Ok(self.correlation_id)
    }

    /// Reads the response to the oldest outstanding request.
    pub fn receive<R: Request>(&mut self, sent: i32, version: i16) -> Result<R::Response> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length) as usize;
        ensure!(length <= RESPONSE_BYTES_MAX, "invalid response size: {length} bytes");
        let mut reply = vec![0; length];
        self.stream.read_exact(&mut reply)?;
        let (correlation_id, response) = read_response::<R>(&reply, version)?;
        ensure!(correlation_id == sent, "the response has an unexpected correlation ID");
        Ok(response)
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
            let led = topic.partitions.iter().filter(|one| one.leader_id == broker.node_id);
            let partitions: Vec<i32> = led.map(|one| one.partition_index).collect();
            if !partitions.is_empty() {
                let host = broker.host.parse().context("invalid broker address")?;
                let addr = SocketAddr::new(host, u16::try_from(broker.port)?);
                leaders.push(Leader { addr, partitions });
            }
        }
        ensure!(!leaders.is_empty(), "topic {name} has no leaders");
        Ok(leaders)
    }

    /// Waits until every partition of a topic has a leader that responds.
    pub fn await_leaders(&mut self, name: &str, partitions: i32) -> Result<()> {
        let begun = Instant::now();
        let request = metadata_of(name);
        loop {
            let response = self.call(&request, 9)?;
            let topic = response.topics.first().context("the response has no topic")?;
            let led = topic.partitions.iter().filter(|one| one.leader_id >= 0).count();
            let ready = topic.error_code == 0 && i32::try_from(led) == Ok(partitions);
            // A leader may be named before it has taken over.
            if ready && self.leaders_response(name, partitions)? {
                return Ok(());
            }
            ensure!(
                begun.elapsed() < TIMEOUT,
                "only {led} of the {partitions} partitions of topic {name} have a leader"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn leaders_response(&mut self, name: &str, partitions: i32) -> Result<bool> {
        let partitions = (0..partitions).map(|partition_index| ListOffsetsPartition {
            partition_index,
            current_leader_epoch: -1,
            timestamp: -1,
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
        let mut responses = response.topics.iter().flat_map(|topic| &topic.partitions);
        Ok(responses.all(|partition| partition.error_code == 0))
    }

    /// Changes the configuration of a topic or a running broker.
    pub fn set_configs(&mut self, of: ConfigOf<'_>, configs: &[(&str, &str)]) -> Result<()> {
        let (resource_type, name) = match of {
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
    let begun = Instant::now();
    loop {
        let response = Client::connect(addr)
            .and_then(|mut client| client.call(&ApiVersionsRequest::default(), 0));
        match response {
            Ok(_) => return Ok(begun.elapsed()),
            Err(error) if begun.elapsed() > timeout => {
                return Err(error).context(format!("no response from {addr}"));
            }
            Err(_) => std::thread::sleep(Duration::from_micros(500)),
        }
    }
}
