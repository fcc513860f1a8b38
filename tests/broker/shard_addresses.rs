//! With one address per shard, clients see each shard as a broker, and the responses of all shards must be
//! consistent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use crate::support::{BROKER, Broker, Connection, batch, metrics};
use millrace_engine::ProducerStamp;
use millrace_net::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest,
};
use millrace_net::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;

const SHARDS: i32 = 3;
const PARTITIONS: i32 = 7;

fn start(dir: &Path) -> Broker {
    let own = "millrace.shard.listeners=PLAINTEXT://127.0.0.1:0";
    Broker::start(dir, &["--shards", "3", "--admin", "127.0.0.1:0", "--set", own])
}

/// A connection to each advertised broker, by its id.
fn brokers(connection: &mut Connection) -> BTreeMap<i32, Connection> {
    let reported = connection.metadata().unwrap().brokers.into_iter();
    let open = |host: &str, port: i32| {
        let port = u16::try_from(port).expect("a port");
        Connection::open(SocketAddr::new(host.parse().expect("an address"), port)).unwrap()
    };
    reported.map(|broker| (broker.node_id, open(&broker.host, broker.port))).collect()
}

/// The number of messages between shards so far.
fn messages(broker: &Broker) -> u64 {
    let text = metrics(&broker.admin());
    let mut lines =
        text.lines().filter_map(|line| line.strip_prefix("millrace_driver_mail_posted_total "));
    lines.next().expect("it is told").parse().expect("a count")
}

#[test]
fn clients_connect_to_the_owning_shard_and_no_request_crosses_shards() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path());
    let mut first = Connection::open(broker.address).unwrap();
    first.create_topic("t", PARTITIONS, &[]);
    let mut shards = brokers(&mut first);
    assert_eq!(shards.keys().copied().collect::<Vec<_>>(), [1, 10_001, 20_001]);
    let metadata = first.metadata().unwrap();
    let topic = &metadata.topics[0];
    let leaders: BTreeMap<i32, i32> =
        topic.partitions.iter().map(|it| (it.partition_index, it.leader_id)).collect();
    for it in &topic.partitions {
        assert_eq!((&it.replica_nodes, &it.isr_nodes), (&vec![it.leader_id], &vec![it.leader_id]));
    }
    let before = messages(&broker);
    for round in 0..20 {
        for (partition, leader) in &leaders {
            let owner = shards.get_mut(leader).expect("a broker that is told");
            let records = batch(ProducerStamp::default(), ["some text"]);
            let produced = owner.produce("t", *partition, records).unwrap();
            assert_eq!((produced.error_code, produced.base_offset), (0, round));
            assert!(owner.fetch("t", *partition, round).unwrap().records.is_some());
        }
    }
    // Timers cause a few messages between shards, far fewer than 280 forwarded requests would.
    let crossed = messages(&broker) - before;
    assert!(crossed < 100, "{crossed} letters");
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
    let mut first = Connection::open(broker.address).unwrap();
    // A manual assignment, as tools create from the list of brokers.
    let assignments = (0..PARTITIONS).map(|index| CreatableReplicaAssignment {
        partition_index: index,
        broker_ids: vec![1 + 10_000 * (index % SHARDS)],
    });
    let topic = CreatableTopic {
        name: "t".to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: assignments.collect(),
        ..CreatableTopic::default()
    };
    let request =
        CreateTopicsRequest { topics: vec![topic], timeout_ms: 1000, ..Default::default() };
    assert_eq!(first.request(&request, 5).unwrap().topics[0].error_code, 0);
    let mut reported = Vec::new();
    let mut coordinators = Vec::new();
    let shards = brokers(&mut first);
    for (id, mut shard) in shards {
        let requested = DescribeLogDirsRequest { topics: None };
        for dir in shard.request(&requested, 3).unwrap().results {
            let topics = dir.topics.into_iter().filter(|topic| topic.name == "t");
            reported.extend(topics.flat_map(|topic| topic.partitions).map(|it| it.partition_index));
        }
        let resource = DescribeConfigsResource {
            resource_type: BROKER,
            resource_name: id.to_string(),
            configuration_keys: Some(vec!["node.id".to_owned()]),
        };
        let requested = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        let result = shard.request(&requested, 4).unwrap().results.remove(0);
        assert_eq!((result.error_code, result.resource_name), (0, id.to_string()));
        let requested = FindCoordinatorRequest { key: "group".to_owned(), ..Default::default() };
        crate::support::wait_until("there is a coordinator", || {
            shard.request(&requested, 3).unwrap().error_code == 0
        });
        coordinators.push(shard.request(&requested, 3).unwrap().node_id);
    }
    reported.sort_unstable();
    assert_eq!(reported, (0..PARTITIONS).collect::<Vec<_>>(), "each partition once");
    assert!(coordinators.iter().all(|id| *id == coordinators[0] && id % 10_000 == 1));
    assert!(broker.stop());
}
