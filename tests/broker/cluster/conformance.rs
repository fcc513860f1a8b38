//! Responses of a cluster that Apache Kafka's integration tests also check.

use millrace_engine::ProducerStamp;
use millrace_net::ErrorCode::{self, FencedLeaderEpoch, NotLeaderOrFollower, UnknownLeaderEpoch};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};

use crate::support::{
    Cluster, Connection, NodeConfig, PLACED, Resource, batch, fetch_request, millrace, wait_for,
    wait_until_eq,
};

const CONSUMER: i32 = -1;
const DEBUGGER: i32 = -2;
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;

/// Returns an offset and its leader epoch.
fn list(
    node: &mut Connection,
    replica_id: i32,
    timestamp: i64,
    current_leader_epoch: i32,
) -> Result<(i64, i32), ErrorCode> {
    let partition = ListOffsetsPartition { partition_index: 0, current_leader_epoch, timestamp };
    let topics = vec![ListOffsetsTopic { name: PLACED.to_owned(), partitions: vec![partition] }];
    let request = ListOffsetsRequest { replica_id, topics, ..Default::default() };

    let listed = node.request(&request, 8).unwrap().topics.remove(0).partitions.remove(0);
    match listed.error_code {
        0 => Ok((listed.offset, listed.leader_epoch)),
        code => Err(ErrorCode::from_code(code).unwrap()),
    }
}

#[test]
fn list_offsets_reports_and_checks_epochs_on_leaders_and_followers() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.client().create_topic_on(PLACED, &[3, 2, 1], &[]);
    cluster.client().append(PLACED, &batch(ProducerStamp::default(), ["first epoch"]));
    cluster.node_mut(3).stop();
    cluster.client().await_state(PLACED, 2, 2);

    let leader = &mut cluster.node(2).connect();
    let follower = &mut cluster.node(1).connect();
    let (end, epoch) = wait_for("the leader serves", || list(leader, CONSUMER, LATEST, -1).ok());
    assert!(end == 1 && epoch > 0);
    wait_until_eq("the follower's end", Ok((1, epoch)), || list(follower, DEBUGGER, LATEST, -1));

    for timestamp in [0, EARLIEST, EARLIEST_LOCAL, MAX_TIMESTAMP] {
        assert_eq!(list(leader, CONSUMER, timestamp, epoch), Ok((0, 0)), "{timestamp}");
        wait_until_eq("the follower's offset", Ok((0, 0)), || {
            list(follower, DEBUGGER, timestamp, epoch)
        });
    }
    for sender in [CONSUMER, 3] {
        assert_eq!(list(follower, sender, EARLIEST, -1), Err(NotLeaderOrFollower));
        assert_eq!(list(follower, sender, EARLIEST, epoch), Err(NotLeaderOrFollower));
    }
    for node in [leader, follower] {
        for sender in [CONSUMER, DEBUGGER] {
            assert_eq!(list(node, sender, EARLIEST, epoch - 1), Err(FencedLeaderEpoch));
            assert_eq!(list(node, sender, EARLIEST, epoch + 1), Err(UnknownLeaderEpoch));
        }
    }
}

#[test]
fn joined_nodes_share_min_isr_and_uncordon_each_other() {
    const MIN_ISR: &str = "min.insync.replicas";
    let settings = ["--set=min.insync.replicas=2", "--set=min.insync.replicas=1"];
    let mut cluster = Cluster::of(settings.map(|setting| NodeConfig::new(&[setting])));
    let address = cluster.node(1).address.to_string();
    let run = |line: &str| {
        let mut command = millrace();
        let output = command.args(line.split(' ')).args(["-b", &address]).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };

    cluster.client().create_topic_on(PLACED, &[2, 1], &[]);
    let mut client = cluster.node(2).connect();
    assert_eq!(client.config_value(Resource::Topic(PLACED), MIN_ISR).as_deref(), Some("2"));
    cluster.node(2).wait_for_log("min.insync.replicas is overridden");

    let produce = format!("produce auto -f {}/meta.properties", cluster.node(1).dir().display());
    assert!(run(&produce).contains("one replica"));
    assert_eq!(run(&produce), "");
    assert!(run("topic create default").contains("one replica"));
    assert_eq!(run("topic create chosen --replication-factor 1"), "");

    client.set_configs(Resource::Broker("2"), &[("cordoned.log.dirs", Some("*"))]);
    cluster.node_mut(2).stop();
    wait_until_eq("the number of live brokers", 1, || {
        cluster.node(1).connect().metadata().unwrap().brokers.len()
    });
    assert_eq!(run("config set --broker 2 cordoned.log.dirs=*"), "");
    assert_eq!(run("config delete --broker 2 cordoned.log.dirs"), "");
    assert!(run("config set --broker 2 cordoned.log.dirs=*").contains("INVALID_CONFIG"));
}

#[test]
fn negative_replica_ids_read_only_committed_records() {
    let mut cluster = Cluster::start(2, &["--set", "min.insync.replicas=2"]);
    cluster.client().create_topic_on(PLACED, &[1, 2], &[]);
    cluster.node_mut(2).stop();
    cluster.client().await_state(PLACED, 1, 1);
    let leader = cluster.node(1);
    let address = leader.address.to_string();

    // The high watermark does not advance while the ISR is too small.
    let mut producer = millrace();
    producer.args(["produce", PLACED, "--acks", "1", "-b", &address, "-f"]);
    assert!(producer.arg(leader.dir().join("meta.properties")).status().unwrap().success());

    for replica_id in [CONSUMER, DEBUGGER, i32::MIN] {
        let mut request = fetch_request(PLACED, &[0], 0, 0);
        request.replica_id = replica_id;
        let response = leader.connect().request(&request, 12).unwrap();
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.error_code, 0, "{replica_id}");
        assert!(partition.records.clone().unwrap_or_default().is_empty(), "{replica_id}");
    }
}
