//! Replication between two nodes neither runs far ahead of a follower nor waits for a long poll.

use std::io::Write as _;
use std::time::Duration;

use millrace_engine::ProducerStamp;
use millrace_net::header::request_frame;
use millrace_net::messages::create_partitions::{
    CreatePartitionsAssignment, CreatePartitionsRequest, CreatePartitionsTopic,
};
use millrace_net::messages::produce::ProduceRequest;

use crate::support::{
    Cluster, Link, Network, NodeConfig, PLACED, PRODUCE_VERSION, batch, produce_request,
    with_settings,
};

#[test]
fn leader_stays_a_few_seconds_ahead_of_a_slow_follower() {
    let Some(network) = Network::create(2, Link::with_delay(Duration::ZERO)) else { return };
    let cluster = Cluster::of(network.hosts.iter().map(|host| NodeConfig::new(&[]).on_host(host)));
    cluster.client().create_topic_on(PLACED, &[1, 2], &[]);
    let leader = cluster.node(1);

    let thin = Link { delay: Duration::from_millis(5), bytes_per_second: 1_000_000 };
    network.set_link(&network.hosts[0], &network.hosts[1], thin);
    let request = produce_request(PLACED, 0, batch(ProducerStamp::default(), [vec![7; 500_000]]));
    let frames = request_frame(&request, PRODUCE_VERSION, 0, None).repeat(60);

    let mut connection = leader.connect();
    let mut stream = connection.socket().try_clone().unwrap();
    std::thread::spawn(move || stream.write_all(&frames));
    for _ in 0..4 {
        connection.receive::<ProduceRequest>(PRODUCE_VERSION).unwrap();
    }

    let accepted = leader.metric("millrace_bytes_in_total");
    assert!(accepted < 15_000_000, "the leader has accepted {accepted} bytes");

    // The timeouts of the requests in the kernel run too. `ss` prints the unread bytes second.
    let output = network.hosts[0].command("ss").arg("-Htn").output().unwrap();
    let sockets = String::from_utf8(output.stdout).unwrap();
    let unread =
        sockets.lines().filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    let is_limited = millrace_uring::sys::can_enlarge_receive_buffers();
    assert!(unread.max().unwrap() < 400_000 || !is_limited, "{sockets}");
}

#[test]
fn follower_ends_its_long_poll_for_a_further_partition() {
    let settings = [
        "replica.fetch.wait.max.ms=600000",
        "replica.lag.time.max.ms=1200000",
        "replica.socket.timeout.ms=600000",
        "millrace.shards=1",
    ];
    let cluster = Cluster::start(2, &with_settings(&[], &settings));

    let records = batch(ProducerStamp::default(), ["record"]);
    cluster.client().create_topic_on(PLACED, &[1, 2], &[]);
    cluster.client().append(PLACED, &records);

    let assignments = Some(vec![CreatePartitionsAssignment { broker_ids: vec![1, 2] }]);
    let topics = vec![CreatePartitionsTopic { name: PLACED.to_owned(), count: 2, assignments }];
    let mut connection = cluster.node(1).connect();
    let request = CreatePartitionsRequest { topics, timeout_ms: 30_000, validate_only: false };
    assert_eq!(connection.request(&request, 2).unwrap().results[0].error_code, 0);

    connection.append_with_retries(PLACED, 1, &records);
}

#[test]
fn connection_of_a_distant_client_is_paced() {
    let link = Link::with_delay(Duration::from_millis(5));
    let Some(network) = Network::create(1, link) else { return };
    let cluster = Cluster::of([NodeConfig::new(&[]).on_host(&network.hosts[0])]);
    let mut connection = cluster.node(1).connect();
    connection.metadata().unwrap();

    // `ss` appends the maximum pacing rate to the current one only if it is set.
    let output = network.hosts[0].command("ss").arg("-tin").output().unwrap();
    let sockets = String::from_utf8(output.stdout).unwrap();
    assert!(sockets.contains("bps/"), "{sockets}");
}
