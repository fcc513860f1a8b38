//! The fetches and connections that replication needs on three nodes with 64 shards each.

use bytes::Bytes;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest};
use millrace_requests as requests;
use millrace_sim::cluster::cost::MeasuredCluster;

use crate::single_broker::produce_request;

const NODES: usize = 3;
const TOPIC: &str = "logs";

fn start(partitions: i32) -> MeasuredCluster {
    let mut cluster = MeasuredCluster::start_large(NODES);
    let request = requests::create_topic(requests::topic(TOPIC, partitions, 3, &[]));
    assert_eq!(cluster.call(&request, 4).topics[0].error_code, 0);

    cluster.pause(2_000);
    cluster
}

fn batch(value: &[u8]) -> Bytes {
    requests::single_record(0, None, Some(value))
}

/// Creates partitions that the first node leads, with a record in each.
fn create_on_first_node(cluster: &mut MeasuredCluster, partitions: i32) {
    cluster.create_assigned_topic(TOPIC, (0..partitions).map(|_| vec![0, 1, 2]));
    write(cluster, partitions, b"line");
}

/// Writes a record on the first node, and returns the error code.
fn produce_within(cluster: &mut MeasuredCluster, index: i32, acks: i16, timeout_ms: i32) -> i16 {
    let request =
        ProduceRequest { acks, timeout_ms, ..produce_request(TOPIC, index, batch(b"line")) };
    cluster.call(&request, 9).responses[0].partition_responses[0].error_code
}

/// Writes a record to each partition with `acks=all`. Each node accepts those that it leads.
fn write(cluster: &mut MeasuredCluster, partitions: i32, value: &[u8]) {
    let records = batch(value);
    let mut request = produce_request(TOPIC, 0, records.clone());
    let data = |index| PartitionProduceData { index, records: Some(records.clone()) };
    request.topic_data[0].partition_data = (0..partitions).map(data).collect();

    let mut accepted = 0;
    for node in 0..NODES {
        for result in &cluster.call_node(node, &request, 9).responses[0].partition_responses {
            assert!([0, ErrorCode::NotLeaderOrFollower.code()].contains(&result.error_code));
            accepted += i32::from(result.error_code == 0);
        }
    }
    assert_eq!(accepted, partitions);
}

#[test]
fn a_keyed_write_is_replicated_with_few_fetches() {
    const STEPS: u64 = 8;
    let mut cluster = start(64);
    write(&mut cluster, 64, b"line");

    let before = cluster.fetches();
    for _ in 0..STEPS {
        write(&mut cluster, 64, b"line");
    }
    let per_write = (cluster.fetches() - before) / STEPS;
    assert!((6..=24).contains(&per_write), "{per_write} fetches");
}

#[test]
fn a_shard_has_its_own_connection_only_while_it_is_busy() {
    let connections = |cluster: &mut MeasuredCluster| {
        cluster.pause(1_000);
        cluster.total(|counters| counters.connections.get())
    };
    let mut cluster = start(1);
    write(&mut cluster, 1, b"line");
    // This ends the connections that the nodes needed only to start.
    cluster.pause(12_000);
    let quiet = connections(&mut cluster);

    for _ in 0..8 {
        write(&mut cluster, 1, &vec![7; 400_000]);
    }
    assert_eq!(connections(&mut cluster), quiet + 2);

    cluster.pause(12_000);
    assert_eq!(connections(&mut cluster), quiet);
    write(&mut cluster, 1, b"line");
}

#[test]
fn a_followers_frozen_disk_delays_no_partition_on_its_other_disk() {
    const PARTITIONS: i32 = 8;
    let produce =
        |cluster: &mut MeasuredCluster, index, acks| produce_within(cluster, index, acks, 500);

    // With few shards, one has partitions on both disks. With many, they only share a connection.
    for mut cluster in
        [MeasuredCluster::start(NODES, |turn| turn()), MeasuredCluster::start_large(NODES)]
    {
        // With a third replica, the follower would leave the ISRs as slow.
        cluster.create_assigned_topic(TOPIC, (0..PARTITIONS).map(|_| vec![0, 1]));
        write(&mut cluster, PARTITIONS, b"line");
        let dirs = cluster.call_node(1, &DescribeLogDirsRequest { topics: None }, 4).results;
        let [healthy, frozen] = [0, 1].map(|dir| &dirs[dir].topics[0].partitions);
        cluster.freeze_disk(1, &dirs[1].log_dir, 3_000);
        for (healthy, frozen) in healthy.iter().zip(frozen) {
            assert_eq!(produce(&mut cluster, frozen.partition_index, 1), 0);
            cluster.pause(10);
            assert_eq!(produce(&mut cluster, healthy.partition_index, -1), 0);
        }
        let timed_out = ErrorCode::RequestTimedOut.code();
        assert_eq!(produce(&mut cluster, frozen[0].partition_index, -1), timed_out);

        cluster.pause(3_000);
        for index in 0..PARTITIONS {
            assert_eq!(produce(&mut cluster, index, -1), 0);
        }
    }
}

#[test]
fn a_shard_fetches_by_itself_while_the_shard_with_the_shared_connection_is_blocked() {
    let mut cluster = MeasuredCluster::start_large(NODES);
    create_on_first_node(&mut cluster, 1);

    // Shard 2 runs the connection to broker 1.
    cluster.block_shard(1, 2, 3_000);
    assert_eq!(produce_within(&mut cluster, 0, -1, 200), ErrorCode::RequestTimedOut.code());
    assert_eq!(produce_within(&mut cluster, 0, -1, 1_200), 0);

    for _ in 0..8 {
        assert_eq!(produce_within(&mut cluster, 0, -1, 200), 0);
        cluster.pause(2_000);
    }
}
