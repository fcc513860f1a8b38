//! A client that finds the leader of a partition, and repeats a request until that leader accepts it.

use std::net::SocketAddr;

use bytes::Bytes;
use millrace_engine::{BatchIter, ProducerStamp, RecordIter};
use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest,
};
use millrace_net::messages::list_offsets::ListOffsetsRequest;
use millrace_net::messages::metadata::{MetadataResponse, MetadataResponsePartition};
use millrace_requests as requests;

use crate::support::{Connection, batch, wait_for_value, wait_until_eq};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionState {
    pub(crate) leader: i32,
    /// The size of the ISR.
    pub(crate) in_sync: usize,
}

#[derive(Clone)]
pub(crate) struct Client {
    bootstrap: Vec<SocketAddr>,
}

impl Client {
    pub(crate) fn new(bootstrap: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self { bootstrap: bootstrap.into_iter().collect() }
    }

    /// Creates a topic with three replicas.
    #[track_caller]
    pub(crate) fn create_topic(&self, name: &str, partitions: i32, configs: &[(&str, &str)]) {
        self.create(requests::topic(name, partitions, 3, configs));
    }

    /// Creates a topic with one partition on these brokers, the first of which leads.
    #[track_caller]
    pub(crate) fn create_topic_on(&self, name: &str, replicas: &[i32], configs: &[(&str, &str)]) {
        let broker_ids = replicas.to_vec();
        self.create(CreatableTopic {
            assignments: vec![CreatableReplicaAssignment { partition_index: 0, broker_ids }],
            ..requests::topic(name, -1, -1, configs)
        });
        self.await_state(name, replicas[0], replicas.len());
    }

    #[track_caller]
    fn create(&self, topic: CreatableTopic) {
        let name = topic.name.clone();
        let request =
            CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, validate_only: false };

        // An attempt that an election interrupts may still create the topic.
        let accepted = [0, ErrorCode::TopicAlreadyExists.code()];
        wait_for_value(
            &format!("{name} is created"),
            || Connection::open(self.bootstrap[0])?.request(&request, 5),
            |response| {
                response.as_ref().is_ok_and(|ok| accepted.contains(&ok.topics[0].error_code))
            },
        )
        .unwrap();
        self.await_replicas(&name);
    }

    /// Waits until all replicas of a topic are open, and every known node reports them as in sync.
    #[track_caller]
    pub(crate) fn await_replicas(&self, topic: &str) {
        let is_complete = |partition: &MetadataResponsePartition| {
            partition.leader_id >= 0 && partition.isr_nodes.len() == partition.replica_nodes.len()
        };
        let is_ready = |metadata: &MetadataResponse| {
            let is_open = |partition: &MetadataResponsePartition| {
                let mut replicas =
                    partition.replica_nodes.iter().map(|id| address_of(metadata, *id));
                replicas.all(|node| {
                    node.is_some_and(|node| {
                        has_open_replica(node, topic, partition.partition_index)
                    })
                })
            };
            let partitions = partitions_of(metadata, topic);
            !partitions.is_empty()
                && partitions.iter().all(is_complete)
                && partitions.iter().all(is_open)
        };

        for address in &self.bootstrap {
            wait_for_value(
                &format!("the replicas of {topic} are open, and in sync according to {address}"),
                || metadata_of(*address),
                |metadata| metadata.as_ref().is_some_and(is_ready),
            );
        }
    }

    fn metadata(&self) -> Option<MetadataResponse> {
        self.bootstrap.iter().find_map(|address| metadata_of(*address))
    }

    /// Returns the state of a partition, according to the first node that responds.
    pub(crate) fn state(&self, topic: &str, partition: i32) -> Option<PartitionState> {
        state_in(&self.metadata()?, topic, partition)
    }

    /// Waits until every known node reports this leader and this size of the ISR for partition 0.
    #[track_caller]
    pub(crate) fn await_state(&self, topic: &str, leader: i32, in_sync: usize) {
        for address in &self.bootstrap {
            wait_until_eq(
                &format!("the state of {topic}-0 according to {address}"),
                Some(PartitionState { leader, in_sync }),
                || state_in(&metadata_of(*address)?, topic, 0),
            );
        }
    }

    pub(crate) fn connect_to_leader(&self, topic: &str, partition: i32) -> Option<Connection> {
        let metadata = self.metadata()?;
        let leader = state_in(&metadata, topic, partition)?.leader;
        Connection::open(address_of(&metadata, leader)?).ok()
    }

    /// Produces a batch to partition 0 with acks=all, until it is acknowledged.
    #[track_caller]
    pub(crate) fn append(&self, topic: &str, records: &Bytes) {
        wait_until_eq(&format!("the error code of a write to {topic}-0"), Some(0), || {
            let mut leader = self.connect_to_leader(topic, 0)?;
            Some(leader.produce(topic, 0, records.clone()).ok()?.error_code)
        });
    }

    /// Writes the numbers below `count` to partition 0, and returns the records' values.
    #[track_caller]
    pub(crate) fn produce(&self, topic: &str, count: i64) -> Vec<Vec<u8>> {
        let values: Vec<_> = (0..count).map(|number| number.to_be_bytes().to_vec()).collect();
        self.append(topic, &batch(ProducerStamp::default(), &values));
        values
    }

    /// Returns all values of a partition, once it has at least `count`. A new leader serves them only after its
    /// followers have fetched.
    #[track_caller]
    pub(crate) fn consume(&self, topic: &str, partition: i32, count: usize) -> Vec<Vec<u8>> {
        let mut values = Vec::new();
        let read = || {
            if let Some(mut leader) = self.connect_to_leader(topic, partition) {
                while fetch_values(&mut leader, topic, partition, &mut values) {}
            }
            values.len()
        };

        let description = format!("{count} records of {topic}-{partition} are read");
        wait_for_value(&description, read, |read_count| *read_count >= count);
        values
    }
}

/// Appends the next values, and returns whether there were any.
fn fetch_values(
    leader: &mut Connection,
    topic: &str,
    partition: i32,
    values: &mut Vec<Vec<u8>>,
) -> bool {
    let start = values.len();
    // The socket of a killed leader may still accept a connection.
    let Ok(response) = leader.fetch(topic, partition, start as i64) else { return false };
    if response.error_code == ErrorCode::NotLeaderOrFollower.code() {
        return false;
    }
    assert_eq!(response.error_code, 0, "{topic}-{partition} at offset {start}");

    for view in BatchIter::new(&response.records.unwrap_or_default()) {
        assert!(view.has_valid_crc(), "{topic}-{partition}: wrong CRC at {}", values.len());
        assert_eq!(view.header.base_offset.0, values.len() as i64, "{topic}-{partition}");
        let records = RecordIter::new(view.records(), view.header.record_count);
        values.extend(records.map(|record| record.unwrap().value.unwrap().to_vec()));
    }
    values.len() > start
}

/// Returns whether a node has opened its replica. With this replica id, a follower lists its offsets too.
pub(crate) fn has_open_replica(node: SocketAddr, topic: &str, partition_index: i32) -> bool {
    const DEBUGGER: i32 = -2;
    const EARLIEST: i64 = -2;
    let request = ListOffsetsRequest {
        replica_id: DEBUGGER,
        ..requests::list_offsets(topic, partition_index, EARLIEST)
    };

    let response =
        Connection::open(node).and_then(|mut connection| connection.request(&request, 8));
    response.is_ok_and(|response| response.topics[0].partitions[0].error_code == 0)
}

fn metadata_of(node: SocketAddr) -> Option<MetadataResponse> {
    Connection::open(node).ok()?.metadata().ok()
}

fn partitions_of<'a>(
    metadata: &'a MetadataResponse,
    topic: &str,
) -> &'a [MetadataResponsePartition] {
    let found = metadata.topics.iter().find(|candidate| candidate.name.as_deref() == Some(topic));
    found.map_or(&[], |topic| &topic.partitions)
}

fn state_in(metadata: &MetadataResponse, topic: &str, index: i32) -> Option<PartitionState> {
    let mut partitions = partitions_of(metadata, topic).iter();
    let partition = partitions.find(|partition| partition.partition_index == index)?;
    Some(PartitionState { leader: partition.leader_id, in_sync: partition.isr_nodes.len() })
}

fn address_of(metadata: &MetadataResponse, id: i32) -> Option<SocketAddr> {
    let broker = metadata.brokers.iter().find(|broker| broker.node_id == id)?;
    let port = u16::try_from(broker.port).ok()?;
    std::net::ToSocketAddrs::to_socket_addrs(&(broker.host.as_str(), port)).ok()?.next()
}
