//! A connection to a Kafka-protocol broker, with version negotiation and authentication.
//!
//! It blocks, and is used to prepare a run. [`super::link`] takes it over for the load.

use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use millrace_client::{
    Client, Connection, Security, Stragglers, Stream, Versions, error_name, race,
};
use millrace_net::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponseBroker,
};
use millrace_net::{ErrorCode, Request};
use millrace_uring::sys::block_stop_signals;

/// The `client.id` of the benchmark.
pub(crate) const CLIENT_ID: &str = "millrace-bench";
/// The timeout for connecting and for each response.
const TIMEOUT: Duration = Duration::from_secs(30);
/// One request creates at most this many partitions, because a Kafka controller writes at most 10,000
/// records for it, including those for settings.
pub(super) const PARTITIONS_MAX: i32 = 5_000;

/// A blocking client with the topic operations that a run needs.
#[derive(Debug)]
pub struct Broker(Client);

/// The partition leaders of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The address of each partition's leader, if it has one.
    pub leaders: Vec<Option<String>>,
    /// The addresses of all brokers in the cluster.
    pub brokers: Vec<String>,
}

impl Broker {
    /// Connects to the first reachable broker in a comma-separated list of `host:port`.
    pub fn connect(address: &str, security: &Security) -> Result<Self> {
        let candidates = address.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let candidates: Vec<_> = candidates.map(str::to_owned).collect();
        let security = security.clone();
        let connect = move |candidate: &str| {
            Self::begin_handshake(candidate, &security)
                .and_then(|stream| Self::open(stream, &security))
                .with_context(|| format!("broker {candidate}"))
        };

        race(&candidates, Stragglers::Abandon, block_stop_signals, connect).map_err(|mut errors| {
            errors.pop().unwrap_or_else(|| anyhow::anyhow!("no broker address was given"))
        })
    }

    /// Connects to one `host:port` and starts the TLS handshake, without waiting for a reply.
    pub(crate) fn begin_handshake(address: &str, security: &Security) -> Result<Connection> {
        let mut last_error = None;
        // Kafka's clients read an address without a host as localhost.
        let local = format!("localhost{address}");
        let address = if address.starts_with(':') { local.as_str() } else { address };

        for addr in address.to_socket_addrs().context("the address must be HOST:PORT")? {
            match TcpStream::connect_timeout(&addr, TIMEOUT) {
                Ok(socket) => {
                    let connection = Connection::new(socket, address, security, CLIENT_ID)?;
                    connection.socket().set_read_timeout(Some(TIMEOUT))?;
                    return Ok(connection);
                }
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.map_or_else(|| anyhow::anyhow!("cannot resolve the host name"), Into::into))
    }

    /// Completes the handshake that [`Self::begin_handshake`] started, negotiates versions and authenticates.
    pub(crate) fn open(connection: Connection, security: &Security) -> Result<Self> {
        Ok(Self(Client::new(connection, security)?))
    }

    /// Sends a request in the newest common version up to `limit`, and waits for the response.
    pub(crate) fn call<R: Request>(&mut self, request: &R, limit: i16) -> Result<R::Response> {
        Ok(self.0.call_up_to(request, limit)?)
    }

    pub(crate) const fn client(&mut self) -> &mut Client {
        &mut self.0
    }

    /// Returns a topic's metadata, or `None` if it does not exist.
    pub(crate) fn topic(&mut self, name: &str) -> Result<Option<Topic>> {
        self.topics(&[name.to_owned()])
    }

    /// Returns the leaders of the partitions of all topics in order, or `None` if one is missing.
    pub(super) fn topics(&mut self, names: &[String]) -> Result<Option<Topic>> {
        let requested = names.iter().map(|name| MetadataRequestTopic {
            name: Some(name.clone()),
            ..MetadataRequestTopic::default()
        });
        let request = MetadataRequest {
            topics: Some(requested.collect()),
            allow_auto_topic_creation: false,
            ..MetadataRequest::default()
        };

        let response = self.call(&request, 9)?;
        // The response may have another order.
        let topics: BTreeMap<_, _> =
            response.topics.iter().map(|topic| (topic.name.as_ref(), topic)).collect();

        let mut leaders = Vec::new();
        for name in names {
            let topic = topics.get(&Some(name)).context("the response has no topic")?;
            if topic.error_code == ErrorCode::UnknownTopicOrPartition.code() {
                return Ok(None);
            }

            let first = leaders.len();
            leaders.resize(first + topic.partitions.len(), None);
            for partition in &topic.partitions {
                let leader =
                    response.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
                let slot = leaders.get_mut(first + usize::try_from(partition.partition_index)?);
                *slot.context("the metadata has invalid partition numbers")? =
                    leader.map(address_of);
            }
        }
        Ok(Some(Topic { leaders, brokers: response.brokers.iter().map(address_of).collect() }))
    }

    /// Creates a topic. `replicas` of -1 is the broker's default.
    pub fn create_topic(
        &mut self,
        name: &str,
        partitions: i32,
        replicas: i16,
        configs: &[(String, String)],
    ) -> Result<()> {
        self.create_topics(&[name.to_owned()], partitions, replicas, configs)
    }

    /// Creates topics that have `partitions` each.
    pub(super) fn create_topics(
        &mut self,
        names: &[String],
        partitions: i32,
        replicas: i16,
        configs: &[(String, String)],
    ) -> Result<()> {
        let config = |(name, value): &(String, String)| CreatableTopicConfig {
            name: name.clone(),
            value: Some(value.clone()),
        };
        let topic = |name: &String| CreatableTopic {
            name: name.clone(),
            num_partitions: partitions.min(PARTITIONS_MAX),
            replication_factor: replicas,
            configs: configs.iter().map(config).collect(),
            ..CreatableTopic::default()
        };

        // A controller writes a record for each topic, partition and setting.
        let records_per_topic = 1 + partitions.unsigned_abs() as usize + configs.len();
        for names in names.chunks((PARTITIONS_MAX as usize / records_per_topic).max(1)) {
            let request = CreateTopicsRequest {
                topics: names.iter().map(topic).collect(),
                timeout_ms: 30_000,
                ..CreateTopicsRequest::default()
            };
            let response = self.call(&request, 5)?;
            ensure!(response.topics.len() == names.len(), "the response has no result");
            for result in &response.topics {
                check_created(&result.name, result.error_code, result.error_message.as_deref())?;
            }
        }
        names.iter().try_for_each(|name| self.add_remaining_partitions(name, partitions))
    }

    fn add_remaining_partitions(&mut self, name: &str, partitions: i32) -> Result<()> {
        // One request creates at most `PARTITIONS_MAX` partitions, so the rest are added in steps.
        let mut count = PARTITIONS_MAX;
        while count < partitions {
            count = count.saturating_add(PARTITIONS_MAX).min(partitions);
            let topic = CreatePartitionsTopic { name: name.to_owned(), count, assignments: None };
            let request = CreatePartitionsRequest {
                topics: vec![topic],
                timeout_ms: 30_000,
                validate_only: false,
            };
            let response = self.call(&request, i16::MAX)?;
            let result = response.results.first().context("the response has no result")?;
            check_created(name, result.error_code, result.error_message.as_deref())?;
        }
        Ok(())
    }

    /// Waits until every partition of a topic has a leader, and returns the leaders.
    pub(crate) fn await_topic(&mut self, name: &str) -> Result<Topic> {
        self.await_partitions(name, 1)
    }

    /// Like [`Self::await_topic`], and also waits for a minimum partition count. A broker learns of
    /// new partitions only after the controller has responded.
    pub(crate) fn await_partitions(&mut self, name: &str, partitions_min: usize) -> Result<Topic> {
        self.await_topics(&[name.to_owned()], partitions_min)
    }

    /// Like [`Self::await_partitions`], for the partitions of several topics together.
    pub(super) fn await_topics(
        &mut self,
        names: &[String],
        partitions_min: usize,
    ) -> Result<Topic> {
        let started = Instant::now();
        loop {
            if let Some(topic) = self.topics(names)?
                && topic.leaders.len() >= partitions_min
                && topic.leaders.iter().all(Option::is_some)
            {
                return Ok(topic);
            }
            ensure!(
                started.elapsed() < TIMEOUT,
                "topic {} has partitions without a leader",
                names[0]
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Deletes a topic.
    pub fn delete_topic(&mut self, name: &str) -> Result<()> {
        self.delete_topics(&[name.to_owned()])
    }

    /// Deletes topics. The failure to delete one does not keep the others.
    pub(super) fn delete_topics(&mut self, names: &[String]) -> Result<()> {
        let state =
            |name: &String| DeleteTopicState { name: Some(name.clone()), ..Default::default() };
        let mut codes = Vec::new();
        for names in names.chunks(PARTITIONS_MAX as usize) {
            let request = DeleteTopicsRequest {
                topics: names.iter().map(state).collect(),
                topic_names: names.to_vec(),
                timeout_ms: 30_000,
            };
            let response = self.call(&request, i16::MAX)?;
            ensure!(!response.responses.is_empty(), "the response has no result");
            codes.extend(response.responses.iter().map(|result| result.error_code));
        }

        let Some(code) = codes.into_iter().find(|code| *code != 0) else { return Ok(()) };
        bail!("cannot delete topic {}: {}", names[0], error_name(code))
    }

    /// Returns the log end offsets (`timestamp` -1) or log start offsets (-2) of partitions that
    /// this broker leads.
    /// Any other timestamp is a time to search for. Each offset is paired with its partition.
    pub(crate) fn offsets(
        &mut self,
        topic: &str,
        partitions: &[i32],
        timestamp: i64,
    ) -> Result<Vec<(i32, i64)>> {
        let started = Instant::now();
        loop {
            let requested = partitions.iter().map(|partition_index| ListOffsetsPartition {
                partition_index: *partition_index,
                current_leader_epoch: -1,
                timestamp,
            });
            let name = topic.to_owned();
            let request = ListOffsetsRequest {
                replica_id: -1,
                topics: vec![ListOffsetsTopic { name, partitions: requested.collect() }],
                ..ListOffsetsRequest::default()
            };

            let version_max = 6;
            let response = self.call(&request, version_max)?;
            let results: Vec<_> =
                response.topics.iter().flat_map(|topic| &topic.partitions).collect();
            let Some(failed) = results.iter().find(|partition| partition.error_code != 0) else {
                return Ok(results
                    .iter()
                    .map(|partition| (partition.partition_index, partition.offset))
                    .collect());
            };
            // Metadata may name a leader before that broker has applied the change.
            ensure!(
                started.elapsed() < TIMEOUT,
                "cannot list the offsets of {topic}-{}: {}",
                failed.partition_index,
                error_name(failed.error_code)
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Fetches batches from an offset. The result is empty if nothing arrives within half a second.
    pub fn fetch(&mut self, topic: &str, partition: i32, from: i64) -> Result<Bytes> {
        let requested = FetchPartition {
            partition,
            current_leader_epoch: -1,
            fetch_offset: from,
            last_fetched_epoch: -1,
            log_start_offset: -1,
            partition_max_bytes: 1 << 20,
            ..FetchPartition::default()
        };
        let topic = FetchTopic {
            topic: topic.to_owned(),
            partitions: vec![requested],
            ..Default::default()
        };
        let request = FetchRequest {
            max_wait_ms: 500,
            min_bytes: 1,
            topics: vec![topic],
            ..FetchRequest::default()
        };

        let response = self.call(&request, 12)?;
        ensure!(response.error_code == 0, "fetch failed: {}", error_name(response.error_code));
        let part = response.responses.into_iter().flat_map(|topic| topic.partitions).next();
        let part = part.context("the response does not include the partition")?;
        ensure!(part.error_code == 0, "fetch failed: {}", error_name(part.error_code));
        Ok(part.records.unwrap_or_default())
    }

    /// Returns the stream and the versions that the broker supports.
    pub(crate) fn into_parts(self) -> (Stream, Versions) {
        self.0.into_parts()
    }
}

fn check_created(topic: &str, code: i16, message: Option<&str>) -> Result<()> {
    ensure!(
        code == 0,
        "cannot create topic {topic}: {} {}",
        error_name(code),
        message.unwrap_or_default()
    );
    Ok(())
}

fn address_of(broker: &MetadataResponseBroker) -> String {
    millrace_text::host_and_port(&broker.host, broker.port)
}
