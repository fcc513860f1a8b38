//! Responses of a cluster that Apache Kafka's integration tests also check.

use std::process::Command;

use millrace_engine::ProducerStamp;
use millrace_net::ErrorCode::{self, FencedLeaderEpoch, NotLeaderOrFollower, UnknownLeaderEpoch};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};

use super::Nodes;
use crate::support::replicas::{TOPIC, await_state, create, produce};
use crate::support::{
    Broker, Connection, MILLRACE, Resource, batch, fetch_request, wait_for, wait_until,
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
    let topics = vec![ListOffsetsTopic { name: TOPIC.to_owned(), partitions: vec![partition] }];
    let request = ListOffsetsRequest { replica_id, topics, ..Default::default() };

    let listed = node.request(&request, 8).unwrap().topics.remove(0).partitions.remove(0);
    match listed.error_code {
        0 => Ok((listed.offset, listed.leader_epoch)),
        code => Err(ErrorCode::from_code(code).unwrap()),
    }
}

#[test]
fn list_offsets_reports_and_checks_epochs_on_leaders_and_followers() {
    let mut nodes = Nodes::start(3);
    nodes.await_voters(3);
    create(nodes.addresses[0], &[3, 2, 1]);
    produce(nodes.addresses[2], &batch(ProducerStamp::default(), ["first epoch"]));
    assert!(nodes.take(2).stop());
    await_state(nodes.addresses[0], 2, 2);

    let leader = &mut Connection::open(nodes.addresses[1]).unwrap();
    let follower = &mut Connection::open(nodes.addresses[0]).unwrap();
    let (end, epoch) = wait_for("the leader serves", || list(leader, CONSUMER, LATEST, -1).ok());
    assert!(end == 1 && epoch > 0);
    wait_until("the follower serves", || list(follower, DEBUGGER, LATEST, -1) == Ok((1, epoch)));

    for timestamp in [0, EARLIEST, EARLIEST_LOCAL, MAX_TIMESTAMP] {
        assert_eq!(list(leader, CONSUMER, timestamp, epoch), Ok((0, 0)), "{timestamp}");
        wait_until("the follower agrees", || {
            list(follower, DEBUGGER, timestamp, epoch) == Ok((0, 0))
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
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = Broker::start(dirs[0].path(), &["--set", "min.insync.replicas=2"]);
    let address = first.address.to_string();
    let second =
        Broker::start(dirs[1].path(), &["--join", &address, "--set", "min.insync.replicas=1"]);
    let run = |line: &str| {
        let mut command = Command::new(MILLRACE);
        let output = command.args(line.split(' ')).args(["-b", &address]).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };

    wait_until("both serve", || first.connect().metadata().unwrap().brokers.len() == 2);
    create(first.address, &[2, 1]);
    await_state(second.address, 2, 2);
    let mut client = second.connect();
    assert_eq!(client.config_value(Resource::Topic(TOPIC), MIN_ISR).as_deref(), Some("2"));
    second.wait_for_log("min.insync.replicas is overridden");

    let produce = format!("produce auto -f {}/meta.properties", dirs[0].path().display());
    assert!(run(&produce).contains("one replica"));
    assert_eq!(run(&produce), "");
    assert!(run("topic create default").contains("one replica"));
    assert_eq!(run("topic create chosen --replication-factor 1"), "");

    client.set_configs(Resource::Broker("2"), &[("cordoned.log.dirs", Some("*"))]);
    assert!(second.stop());
    wait_until("broker 2 is fenced", || first.connect().metadata().unwrap().brokers.len() == 1);
    assert_eq!(run("config set --broker 2 cordoned.log.dirs=*"), "");
    assert_eq!(run("config delete --broker 2 cordoned.log.dirs"), "");
    assert!(run("config set --broker 2 cordoned.log.dirs=*").contains("INVALID_CONFIG"));
}

#[test]
fn negative_replica_ids_read_only_committed_records() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let leader = Broker::start(dirs[0].path(), &["--set", "min.insync.replicas=2"]);
    let address = leader.address.to_string();
    let follower = Broker::start(dirs[1].path(), &["--join", &address]);
    wait_until("both serve", || leader.connect().metadata().unwrap().brokers.len() == 2);
    create(leader.address, &[1, 2]);
    assert!(follower.stop());
    await_state(leader.address, 1, 1);

    // The high watermark does not advance while the ISR is too small.
    let mut producer = Command::new(MILLRACE);
    producer.args(["produce", TOPIC, "--acks", "1", "-b", &address, "-f"]);
    assert!(producer.arg(dirs[0].path().join("meta.properties")).status().unwrap().success());

    for replica_id in [CONSUMER, DEBUGGER, i32::MIN] {
        let mut request = fetch_request(TOPIC, &[0], 0, 0);
        request.replica_id = replica_id;
        let response = leader.connect().request(&request, 12).unwrap();
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.error_code, 0, "{replica_id}");
        assert!(partition.records.clone().unwrap_or_default().is_empty(), "{replica_id}");
    }
}
