//! A minimal blocking client, and builders for its requests.

use std::io::Read;
use std::net::{SocketAddr, TcpStream};

use bytes::Bytes;
use millrace_client::{Credentials, ErrorKind, Security};
use millrace_engine::{BatchIter, BatchView};
use millrace_net::Request;
use millrace_net::header::read_response;
use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, EntityData, EntryData, OpData,
};
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterConfigsResourceResponse, AlterableConfig,
    IncrementalAlterConfigsRequest,
};
use millrace_net::messages::metadata::{MetadataRequest, MetadataResponse};
use millrace_net::messages::produce::{PartitionProduceResponse, ProduceRequest};
use millrace_net::messages::sasl_authenticate::SaslAuthenticateResponse;
use millrace_requests as requests;
use millrace_sasl::{Mechanism, Secret};

use super::wait_until_eq;

/// A version of Produce that identifies topics by name.
pub(crate) const PRODUCE_VERSION: i16 = 9;
/// A version of Fetch that identifies topics by name.
pub(crate) const FETCH_VERSION: i16 = 11;

/// The owner of a set of configs.
#[derive(Clone, Copy)]
pub(crate) enum Resource<'a> {
    Topic(&'a str),
    Broker(&'a str),
    /// The defaults of the whole cluster.
    AllBrokers,
    /// The log levels of a broker.
    Loggers(&'a str),
    ClientMetrics(&'a str),
    Group(&'a str),
}

impl Resource<'_> {
    /// Returns the resource type and the name as the protocol encodes them.
    pub(crate) fn type_and_name(self) -> (i8, String) {
        let (resource_type, name) = match self {
            Self::Topic(name) => (2, name),
            Self::Broker(id) => (4, id),
            Self::AllBrokers => (4, ""),
            Self::Loggers(id) => (8, id),
            Self::ClientMetrics(name) => (16, name),
            Self::Group(id) => (32, id),
        };
        (resource_type, name.to_owned())
    }

    /// Builds a request for one config, or with `None` for all of them.
    pub(crate) fn describe_request(self, config: Option<&str>) -> DescribeConfigsRequest {
        let (resource_type, resource_name) = self.type_and_name();
        let configuration_keys = config.map(|name| vec![name.to_owned()]);
        let resource = DescribeConfigsResource { resource_type, resource_name, configuration_keys };
        DescribeConfigsRequest { resources: vec![resource], ..Default::default() }
    }

    /// Builds a request that sets configs, and deletes those without a value.
    pub(crate) fn alter_request(
        self,
        configs: &[(&str, Option<&str>)],
    ) -> IncrementalAlterConfigsRequest {
        const SET: i8 = 0;
        const DELETE: i8 = 1;
        let configs = configs.iter().map(|&(name, value)| AlterableConfig {
            name: name.to_owned(),
            config_operation: if value.is_some() { SET } else { DELETE },
            value: value.map(str::to_owned),
        });

        let (resource_type, resource_name) = self.type_and_name();
        let resource =
            AlterConfigsResource { resource_type, resource_name, configs: configs.collect() };
        IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false }
    }
}

/// A blocking connection. Any error means that the broker closed it or is gone.
pub(crate) struct Connection(millrace_client::Connection);

impl Connection {
    pub(crate) fn open(address: SocketAddr) -> std::io::Result<Self> {
        Self::open_as(address, "test")
    }

    /// A connection of the client with this id.
    pub(crate) fn open_as(address: SocketAddr, client_id: &'static str) -> std::io::Result<Self> {
        millrace_client::Connection::open(&address.to_string(), &Security::default(), client_id)
            .map(Self)
            .map_err(io_error)
    }

    /// Returns the socket, for tests that change its timeout or write raw bytes.
    pub(crate) fn socket(&self) -> &TcpStream {
        self.0.socket()
    }

    pub(crate) fn send<R: Request>(&mut self, request: &R, version: i16) -> std::io::Result<()> {
        self.0.send(request, version).map(drop).map_err(io_error)
    }

    pub(crate) fn receive<R: Request>(&mut self, version: i16) -> std::io::Result<R::Response> {
        let frame = self.0.read_frame().map_err(io_error)?;
        Ok(read_response::<R>(&frame, version).unwrap().1)
    }

    pub(crate) fn request<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> std::io::Result<R::Response> {
        self.send(request, version)?;
        self.receive::<R>(version)
    }

    /// Logs in and returns the last response, which holds the error if the login failed.
    pub(crate) fn log_in(
        &mut self,
        mechanism: &str,
        user: &str,
        password: &str,
    ) -> std::io::Result<SaslAuthenticateResponse> {
        let mechanism = Mechanism::from_name(mechanism).unwrap();
        let credentials =
            Credentials { mechanism, user: user.to_owned(), password: Secret::new(password) };
        self.0.authenticate(&credentials, 2).map_err(io_error)
    }

    /// Creates a topic; `configs` are names and values.
    pub(crate) fn create_topic(&mut self, name: &str, partitions: i32, configs: &[(&str, &str)]) {
        let topic = requests::topic(name, partitions, 1, configs);
        let request = CreateTopicsRequest { timeout_ms: 30_000, ..requests::create_topic(topic) };
        let created = self.request(&request, 5).unwrap();
        assert_eq!(created.topics[0].error_code, 0, "{:?}", created.topics[0].error_message);
    }

    /// Deletes a topic.
    pub(crate) fn delete_topic(&mut self, name: &str) {
        let deleted = self.request(&requests::delete_topic(name, 30_000), 5).unwrap();
        assert_eq!(deleted.responses[0].error_code, 0, "{:?}", deleted.responses[0].error_message);
    }

    /// Moves a partition's log start.
    pub(crate) fn delete_records(&mut self, topic: &str, partition_index: i32, offset: i64) {
        let request = requests::delete_records(topic, partition_index, offset, 30_000);
        assert_eq!(self.request(&request, 1).unwrap().topics[0].partitions[0].error_code, 0);
    }

    /// The id of a new idempotent producer.
    pub(crate) fn producer_id(&mut self) -> i64 {
        let response = self.request(&requests::init_producer_id(), 2).unwrap();
        assert_eq!(response.error_code, 0);
        response.producer_id
    }

    /// Sets configs, and deletes those without a value.
    pub(crate) fn alter_configs(
        &mut self,
        resource: Resource<'_>,
        configs: &[(&str, Option<&str>)],
    ) -> AlterConfigsResourceResponse {
        self.request(&resource.alter_request(configs), 1).unwrap().responses.remove(0)
    }

    /// Alters configs and asserts that the change is accepted.
    #[track_caller]
    pub(crate) fn set_configs(&mut self, resource: Resource<'_>, configs: &[(&str, Option<&str>)]) {
        let response = self.alter_configs(resource, configs);
        assert_eq!(response.error_code, 0, "{configs:?}: {:?}", response.error_message);
    }

    /// Returns the value of a config that must exist.
    pub(crate) fn config_value(&mut self, resource: Resource<'_>, name: &str) -> Option<String> {
        let request = resource.describe_request(Some(name));
        let mut configs = self.request(&request, 4).unwrap().results.remove(0).configs;
        assert_eq!(configs.len(), 1, "{name}");
        configs.remove(0).value
    }

    /// Sets a quota. Without a name, it sets the default of the entity type.
    pub(crate) fn set_quota(
        &mut self,
        entity_type: &str,
        name: Option<&str>,
        key: &str,
        value: f64,
    ) {
        let entity = vec![EntityData {
            entity_type: entity_type.to_owned(),
            entity_name: name.map(str::to_owned),
        }];
        let ops = vec![OpData { key: key.to_owned(), value, remove: false }];
        let request = AlterClientQuotasRequest {
            entries: vec![EntryData { entity, ops }],
            validate_only: false,
        };

        let response = self.request(&request, 1).unwrap();
        assert_eq!(response.entries[0].error_code, 0, "{:?}", response.entries[0].error_message);
    }

    /// The metadata of all topics.
    pub(crate) fn metadata(&mut self) -> std::io::Result<MetadataResponse> {
        self.request(&MetadataRequest { topics: None, ..MetadataRequest::default() }, 8)
    }

    /// Produces one batch to one partition, acks=all.
    pub(crate) fn produce(
        &mut self,
        topic: &str,
        partition: i32,
        records: Bytes,
    ) -> std::io::Result<PartitionProduceResponse> {
        let request = produce_request(topic, partition, records);
        let mut response = self.request(&request, PRODUCE_VERSION)?;
        Ok(response.responses.remove(0).partition_responses.remove(0))
    }

    /// Produces a batch and asserts that it is acknowledged.
    #[track_caller]
    pub(crate) fn append(&mut self, topic: &str, partition: i32, records: Bytes) {
        let response = self.produce(topic, partition, records).unwrap();
        assert_eq!(response.error_code, 0, "{topic}-{partition}: {:?}", response.error_message);
    }

    /// Produces a batch until it is acknowledged. For example, a recreated topic refuses records
    /// until the directory of its predecessor has been renamed.
    #[track_caller]
    pub(crate) fn append_with_retries(&mut self, topic: &str, partition: i32, records: &Bytes) {
        wait_until_eq("the error code of the write", 0, || {
            self.produce(topic, partition, records.clone()).unwrap().error_code
        });
    }

    /// Receives the response to a produce request that was sent earlier, and asserts that it has no error.
    /// Returns the base offset of its first partition.
    #[track_caller]
    pub(crate) fn acknowledgement(&mut self) -> std::io::Result<i64> {
        let response = self.receive::<ProduceRequest>(PRODUCE_VERSION)?;
        for result in response.responses.iter().flat_map(|topic| &topic.partition_responses) {
            assert_eq!(result.error_code, 0, "{:?}", result.error_message);
        }
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    /// Reads a partition from `offset` to its high watermark, and returns the offset that follows. Every fetch
    /// must make progress, and every batch must have a valid CRC.
    #[track_caller]
    pub(crate) fn read_batches(
        &mut self,
        topic: &str,
        partition: i32,
        mut offset: i64,
        mut on_batch: impl FnMut(&BatchView<'_>),
    ) -> i64 {
        loop {
            let response = self.fetch(topic, partition, offset).unwrap();
            assert_eq!(response.error_code, 0, "{topic}-{partition} at offset {offset}");
            if offset >= response.high_watermark {
                return offset;
            }

            let start = offset;
            for view in BatchIter::new(&response.records.unwrap_or_default()) {
                assert!(view.has_valid_crc(), "{topic}-{partition}: wrong CRC at {offset}");
                on_batch(&view);
                offset = view.header.next_offset().0;
            }
            assert!(offset > start, "{topic}-{partition} has no record at {start}");
        }
    }

    /// Fetches from one partition, without waiting.
    pub(crate) fn fetch(
        &mut self,
        topic: &str,
        partition: i32,
        offset: i64,
    ) -> std::io::Result<PartitionData> {
        let request = fetch_request(topic, &[partition], offset, 0);
        let mut response = self.request(&request, FETCH_VERSION)?;
        Ok(response.responses.remove(0).partitions.remove(0))
    }
}

/// Reads a frame, including its length prefix.
pub(crate) fn read_frame(stream: &mut impl Read) -> std::io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body)?;
    Ok([&length[..], &body].concat())
}

/// Converts a failure of the socket. Any other failure is a protocol violation and fails the test.
fn io_error(error: millrace_client::Error) -> std::io::Error {
    let (ErrorKind::Connect(kind) | ErrorKind::Closed(kind) | ErrorKind::Io(kind)) = error.kind
    else {
        panic!("{error}")
    };
    std::io::Error::new(kind, error)
}

/// A request that produces one batch to one partition, acks=all.
pub(crate) fn produce_request(topic: &str, partition: i32, records: Bytes) -> ProduceRequest {
    requests::produce(topic, partition, records, 30_000)
}

/// A fetch without a session, of up to 8 MiB, from the same offset of each partition. It waits up
/// to `max_wait_ms` for one byte; with 0 it does not.
pub(crate) fn fetch_request(
    topic: &str,
    partitions: &[i32],
    offset: i64,
    max_wait_ms: i32,
) -> FetchRequest {
    let partition = |partition: &i32| FetchPartition {
        partition: *partition,
        fetch_offset: offset,
        partition_max_bytes: 8 << 20,
        ..FetchPartition::default()
    };
    FetchRequest {
        max_wait_ms,
        min_bytes: 1,
        max_bytes: 8 << 20,
        session_epoch: -1,
        topics: vec![FetchTopic {
            topic: topic.to_owned(),
            partitions: partitions.iter().map(partition).collect(),
            ..FetchTopic::default()
        }],
        ..FetchRequest::default()
    }
}
