//! With one address per shard, clients see each shard as a broker, and the responses of all shards must be
//! consistent.
//!
//! A shard's broker id is the node id plus 10,000 times the shard's index.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use millrace_engine::ProducerStamp;
use millrace_net::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest,
};
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_requests as requests;

use crate::support::{Broker, Connection, Resource, batch, wait_until};

const SHARDS: i32 = 3;
const PARTITIONS: i32 = 7;

fn start(dir: &Path) -> Broker {
    let listeners = "millrace.shard.listeners=PLAINTEXT://127.0.0.1:0";
    Broker::start(dir, &["--shards", "3", "--set", listeners])
}

/// A connection to each advertised broker, by its id.
fn brokers(connection: &mut Connection) -> BTreeMap<i32, Connection> {
    let advertised = connection.metadata().unwrap().brokers.into_iter();
    let open = |host: &str, port: i32| {
        let port = u16::try_from(port).unwrap();
        Connection::open(SocketAddr::new(host.parse().unwrap(), port)).unwrap()
    };
    advertised.map(|broker| (broker.node_id, open(&broker.host, broker.port))).collect()
}

/// The number of messages between shards so far.
fn messages_between_shards(broker: &Broker) -> u64 {
    broker.sample("millrace_driver_mail_posted_total")
}

#[test]
fn clients_connect_to_the_owning_shard_and_no_request_crosses_shards() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path());
    let mut first = broker.connect();
    // The shards would exchange messages about their shared write-ahead log.
    first.create_topic("t", PARTITIONS, &[("millrace.durability", "page-cache")]);

    let mut shards = brokers(&mut first);
    assert_eq!(shards.keys().copied().collect::<Vec<_>>(), [1, 10_001, 20_001]);
    let metadata = first.metadata().unwrap();
    let topic = &metadata.topics[0];
    let leaders: BTreeMap<i32, i32> = topic
        .partitions
        .iter()
        .map(|partition| (partition.partition_index, partition.leader_id))
        .collect();
    for partition in &topic.partitions {
        assert_eq!(
            (&partition.replica_nodes, &partition.isr_nodes),
            (&vec![partition.leader_id], &vec![partition.leader_id])
        );
    }

    let before = messages_between_shards(&broker);
    for round in 0..20 {
        for (partition, leader) in &leaders {
            let owner = shards.get_mut(leader).expect("the leader is advertised");
            let records = batch(ProducerStamp::default(), ["some text"]);
            let produced = owner.produce("t", *partition, records).unwrap();
            assert_eq!((produced.error_code, produced.base_offset), (0, round));
            assert!(owner.fetch("t", *partition, round).unwrap().records.is_some());
        }
    }
    // Timers cause a few messages between shards, far fewer than 280 forwarded requests would.
    let crossed = messages_between_shards(&broker) - before;
    assert!(crossed < 100, "{crossed} messages");

    // A request to another shard is also served.
    for owner in shards.values_mut() {
        assert!(owner.fetch("t", 0, 0).unwrap().records.is_some());
    }
    assert!(broker.stop());
}

#[test]
fn per_broker_admin_responses_are_consistent() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path());
    let mut first = broker.connect();

    // A manual assignment, as tools create from the list of brokers.
    let assignments = (0..PARTITIONS).map(|index| CreatableReplicaAssignment {
        partition_index: index,
        broker_ids: vec![1 + 10_000 * (index % SHARDS)],
    });
    let topic =
        CreatableTopic { assignments: assignments.collect(), ..requests::topic("t", -1, -1, &[]) };
    let request =
        CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, ..Default::default() };
    assert_eq!(first.request(&request, 5).unwrap().topics[0].error_code, 0);

    let mut partitions = Vec::new();
    let mut coordinators = Vec::new();
    let shards = brokers(&mut first);
    for (id, mut shard) in shards {
        let request = DescribeLogDirsRequest { topics: None };
        for dir in shard.request(&request, 3).unwrap().results {
            let topics = dir.topics.into_iter().filter(|topic| topic.name == "t");
            partitions.extend(
                topics
                    .flat_map(|topic| topic.partitions)
                    .map(|partition| partition.partition_index),
            );
        }

        let request = Resource::Broker(&id.to_string()).describe_request(Some("node.id"));
        let result = shard.request(&request, 4).unwrap().results.remove(0);
        assert_eq!((result.error_code, result.resource_name), (0, id.to_string()));

        let request = requests::find_coordinator(requests::GROUP_KEY, "group");
        wait_until("there is a coordinator", || {
            shard.request(&request, 3).unwrap().error_code == 0
        });
        coordinators.push(shard.request(&request, 3).unwrap().node_id);
    }

    partitions.sort_unstable();
    assert_eq!(partitions, (0..PARTITIONS).collect::<Vec<_>>(), "each partition once");
    assert!(coordinators.iter().all(|id| *id == coordinators[0] && id % 10_000 == 1));
    assert!(broker.stop());
}
