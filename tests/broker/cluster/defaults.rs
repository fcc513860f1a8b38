//! What a cluster does without settings, and with files that differ.

use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_requests as requests;

use crate::support::{
    Broker, Cluster, Connection, NodeConfig, Resource, concurrently, reserve_address,
    wait_for_value, wait_until_eq,
};

const MIN_ISR: &str = "min.insync.replicas";
const MONTH_MS: &str = "2592000000";

/// Creates a topic with the default number of replicas, and returns that number.
fn create_with_defaults(connection: &mut Connection, name: &str) -> i16 {
    let topic = requests::topic(name, -1, -1, &[]);
    let request = CreateTopicsRequest { timeout_ms: 30_000, ..requests::create_topic(topic) };

    let created = wait_for_value(
        "the topic is created",
        || connection.request(&request, 5).unwrap().topics.remove(0),
        |created| created.error_code == 0,
    );
    created.replication_factor
}

/// Waits until every running node describes this value for a topic.
#[track_caller]
fn await_value(cluster: &Cluster, topic: &str, name: &str, value: &str) {
    for node in cluster.running() {
        wait_until_eq(&format!("{name} on node {}", node.id()), Some(value.to_owned()), || {
            let request = Resource::Topic(topic).describe_request(Some(name));
            let mut response = Connection::open(node.address).ok()?.request(&request, 4).ok()?;
            response.results.pop()?.configs.pop()?.value
        });
    }
}

#[test]
fn three_brokers_give_a_topic_three_replicas_while_one_is_stopped() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.node_mut(3).stop();

    assert_eq!(create_with_defaults(&mut cluster.node(1).connect(), "logs"), 3);
    await_value(&cluster, "logs", MIN_ISR, "2");
    cluster.client().produce("logs", 10);
}

#[test]
fn a_drained_broker_does_not_count_toward_three_replicas() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.node(1).connect();
    connection.set_configs(Resource::AllBrokers, &[("millrace.drained.nodes", Some("3"))]);

    assert_eq!(create_with_defaults(&mut connection, "logs"), 1);
}

#[test]
fn a_topic_that_is_created_while_the_cluster_forms_gets_three_replicas() {
    let addresses = [(); 3].map(|()| reserve_address());
    let join = addresses.map(|address| address.to_string()).join(",");

    // The nodes must outlive all requests.
    let nodes = concurrently(addresses, |address| {
        let dir = tempfile::tempdir().unwrap();
        let broker = Broker::start_on(&address.to_string(), dir.path(), &["--join", &join]);
        let replicas = create_with_defaults(&mut broker.connect(), &format!("t{}", address.port()));
        (replicas, broker, dir)
    });

    assert_eq!(Vec::from_iter(nodes.iter().map(|(replicas, ..)| *replicas)), [3; 3]);
}

#[test]
fn only_a_topic_with_three_replicas_needs_two_in_sync() {
    let mut cluster = Cluster::start(5, &[]);
    cluster.client().create_topic_on("three", &[1, 4, 5], &[]);
    cluster.client().create_topic_on("two", &[1, 4], &[]);
    await_value(&cluster, "three", MIN_ISR, "2");
    await_value(&cluster, "two", MIN_ISR, "1");

    for id in [4, 5] {
        cluster.node_mut(id).kill();
    }
    cluster.client().await_state("three", 1, 1);
    cluster.client().await_state("two", 1, 1);

    let error_of = |topic| {
        let record = requests::single_record(0, None, Some(b"line"));
        cluster.node(1).connect().produce(topic, 0, record).unwrap().error_code
    };
    assert_eq!(error_of("three"), ErrorCode::NotEnoughReplicas.code());
    assert_eq!(error_of("two"), 0);
}

#[test]
fn retention_follows_the_files_only_when_they_agree() {
    let month = ["--set", "log.retention.hours=720"];
    let hour = ["--set", "log.retention.hours=1"];
    let mut cluster = Cluster::start(3, &month);
    cluster.client().create_topic("logs", 1, &[]);

    cluster.add(NodeConfig::new(&[]));
    await_value(&cluster, "logs", "retention.ms", MONTH_MS);

    for id in 1..=3 {
        await_value(&cluster, "logs", "retention.ms", MONTH_MS);
        let node = cluster.node_mut(id);
        node.stop();
        node.config.arguments = hour.iter().map(ToString::to_string).collect();
        node.restart();
        cluster.await_formed();
    }
    await_value(&cluster, "logs", "retention.ms", "3600000");
    cluster.node(4).wait_for_log("log.retention.ms: '3600000' on node 1, '2592000000' on node 2");
}

#[test]
fn a_timestamp_from_the_future_is_rejected_only_by_an_explicit_limit() {
    let broker = Broker::temporary(&[]);
    let mut connection = broker.connect();
    connection.create_topic("default", 1, &[]);
    connection.create_topic("limited", 1, &[("message.timestamp.after.max.ms", "3600000")]);

    let errors = ["default", "limited"].map(|topic| {
        let record = requests::single_record(i64::MAX, None, Some(b"line"));
        connection.produce(topic, 0, record).unwrap().error_code
    });
    assert_eq!(errors, [0, ErrorCode::InvalidTimestamp.code()]);
}
