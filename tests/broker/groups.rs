//! Consumer groups: offsets and members survive a kill, and large and numerous groups become stable.
//!
//! `MILLRACE_MEMBERS` and `MILLRACE_GROUPS` set the sizes.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use millrace_net::messages::offset_commit::{OffsetCommitRequest, OffsetCommitRequestPartition};
use millrace_net::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use millrace_net::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use millrace_requests as requests;

use crate::support::{Broker, Connection, backends, env_or, wait_for, wait_until};

/// A JoinGroup version that needs no extra round trip for the member id.
const JOIN_VERSION: i16 = 3;
pub(crate) const COMMIT_VERSION: i16 = 8;
const HEARTBEAT_VERSION: i16 = 1;
/// With Kafka's backlog of 50, clients that connect together would wait a second to retry.
const BACKLOG: &[&str] = &["--set", "socket.listen.backlog.size=2000"];
/// All members of a group must join within this delay. It restarts while new members arrive.
const DELAY: &str = "group.initial.rebalance.delay.ms=3000";
const INTERVAL: &str = "group.consumer.assignment.interval.ms=200";

fn commit_request(group: &str, offset: i64) -> OffsetCommitRequest {
    requests::commit_offset(group, "t", 0, offset)
}

/// The committed offset of partition 0 of `t`, or `None` while the coordinator loads.
pub(crate) fn committed(connection: &mut Connection, group: &str) -> Option<i64> {
    let topics = vec![OffsetFetchRequestTopics {
        name: "t".to_owned(),
        partition_indexes: vec![0],
        ..OffsetFetchRequestTopics::default()
    }];
    let request = OffsetFetchRequest {
        groups: vec![OffsetFetchRequestGroup {
            group_id: group.to_owned(),
            topics: Some(topics),
            ..OffsetFetchRequestGroup::default()
        }],
        ..OffsetFetchRequest::default()
    };

    let response = connection.request(&request, 8).unwrap();
    let group = &response.groups[0];
    if group.error_code != 0 {
        return None;
    }
    Some(group.topics[0].partitions[0].committed_offset)
}

/// Builds a heartbeat. With epoch 0, it joins the group and subscribes to `t`.
fn heartbeat_request(group: &str, member: &str, epoch: i32) -> ConsumerGroupHeartbeatRequest {
    let mut request = ConsumerGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: member.to_owned(),
        member_epoch: epoch,
        rebalance_timeout_ms: -1,
        subscribed_topic_names: None,
        topic_partitions: None,
        ..ConsumerGroupHeartbeatRequest::default()
    };
    if epoch == 0 {
        request.rebalance_timeout_ms = 60_000;
        request.subscribed_topic_names = Some(vec!["t".to_owned()]);
        request.topic_partitions = Some(Vec::new());
    }
    request
}

/// A commit for many partitions at once.
pub(crate) fn commit_all(group: &str, partitions: i32, offset: i64) -> OffsetCommitRequest {
    let mut request = commit_request(group, offset);
    let offsets = (0..partitions).map(|partition_index| OffsetCommitRequestPartition {
        partition_index,
        committed_offset: offset,
        ..OffsetCommitRequestPartition::default()
    });
    request.topics[0].partitions = offsets.collect();
    request
}

/// Returns the committed offsets of the groups `g0`, `g1` and so on, once the coordinator has loaded.
fn loaded_offsets(connection: &mut Connection, groups: i64) -> Vec<i64> {
    wait_for("the groups are loaded", || {
        (0..groups).map(|number| committed(connection, &format!("g{number}"))).collect()
    })
}

/// KAFKA-13664: a load read the zeros of a preallocated segment. KAFKA-9065: a load never ended
/// when the log had offsets but no records.
#[test]
fn a_coordinator_loads_a_preallocated_log_and_one_with_only_empty_segments() {
    let dir = tempfile::tempdir().unwrap();
    let start = || {
        let arguments =
            ["--set", "offsets.topic.num.partitions=1", "--set", "log.preallocate=true"];
        let broker = Broker::start(dir.path(), &arguments);
        (broker.connect(), broker)
    };
    let store = |connection: &mut Connection, offset| {
        wait_until("a commit", || {
            let response =
                connection.request(&commit_request("g0", offset), COMMIT_VERSION).unwrap();
            response.topics[0].partitions[0].error_code == 0
        });
    };

    let (mut connection, broker) = start();
    connection.create_topic("t", 1, &[("preallocate", "false")]);
    store(&mut connection, 7);
    broker.kill();

    let (mut connection, broker) = start();
    assert_eq!(loaded_offsets(&mut connection, 1), [7]);
    assert!(broker.stop());

    for base in [0, 50] {
        std::fs::write(dir.path().join(format!("__consumer_offsets-0/{base:020}.log")), "")
            .unwrap();
    }
    let (mut connection, broker) = start();
    assert_eq!(loaded_offsets(&mut connection, 1), [-1]);
    store(&mut connection, 8);
    broker.kill();

    let (mut connection, _broker) = start();
    assert_eq!(loaded_offsets(&mut connection, 1), [8]);
}

#[test]
fn a_coordinator_loads_its_snapshot_and_ignores_a_corrupt_one() {
    const PARTITIONS: i32 = 1_000;
    let dir = tempfile::tempdir().unwrap();
    let arguments = [
        "--set",
        "offsets.topic.num.partitions=1",
        "--set",
        "log.flush.interval.ms=50",
        "--set",
        "log.flush.scheduler.interval.ms=50",
    ];
    let path = dir.path().join("__consumer_offsets-0/coordinator.state");
    let broker = Broker::start(dir.path(), &arguments);
    let mut connection = broker.connect();
    connection.create_topic("t", PARTITIONS, &[]);
    let commit = |connection: &mut Connection, group: i64, offset: i64| {
        let request = commit_all(&format!("g{group}"), PARTITIONS, offset);
        wait_until("a commit", || {
            let response = connection.request(&request, COMMIT_VERSION).unwrap();
            let parts = &response.topics[0].partitions;
            parts.iter().all(|part| part.error_code == 0)
        });
    };

    // About 5 MB of log: a snapshot is due.
    for round in 0..10 {
        for group in 0..8 {
            commit(&mut connection, group, 100 * round + group);
        }
    }
    wait_until("a snapshot", || path.exists());
    commit(&mut connection, 3, 5_000);
    let expected: Vec<i64> =
        (0..8).map(|group| if group == 3 { 5_000 } else { 900 + group }).collect();
    broker.kill();

    let broker = Broker::start(dir.path(), &arguments);
    let mut connection = broker.connect();
    assert_eq!(loaded_offsets(&mut connection, 8), expected);
    let log = broker.log_lines();
    assert!(!log.iter().any(|line| line.contains("ignoring the group snapshot")), "{log:?}");
    broker.kill();

    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let broker = Broker::start(dir.path(), &arguments);
    let mut connection = broker.connect();
    assert_eq!(loaded_offsets(&mut connection, 8), expected);
    broker.wait_for_log("a batch has a wrong CRC");
    let log = broker.log_lines();
    let warnings: Vec<_> =
        log.iter().filter(|line| line.contains("ignoring the group snapshot")).collect();
    assert_eq!(warnings.len(), 1, "{log:?}");
    assert!(warnings[0].contains("a batch has a wrong CRC"), "{warnings:?}");
    assert!(broker.stop());
}

#[test]
fn committed_offsets_and_members_survive_a_kill_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let arguments = ["--io-backend", backend];
        let broker = Broker::start(dir.path(), &arguments);
        let mut connection = broker.connect();
        connection.create_topic("t", 2, &[]);

        // No client has sent FindCoordinator, so the first commit creates the offsets topic.
        let offsets: BTreeMap<String, i64> =
            (0..20).map(|number| (format!("g{number}"), 1_000 + number)).collect();
        for (group, offset) in &offsets {
            for offset in [*offset - 1, *offset] {
                let mut code = -1;
                wait_until("a commit", || {
                    let response =
                        connection.request(&commit_request(group, offset), COMMIT_VERSION);
                    code = response.unwrap().topics[0].partitions[0].error_code;
                    code != ErrorCode::CoordinatorLoadInProgress.code()
                });
                assert_eq!(code, 0, "{backend}: commit of {group}");
            }
        }

        let joined =
            connection.request(&heartbeat_request("c", "member", 0), HEARTBEAT_VERSION).unwrap();
        // As in Kafka, the first member of a group gets epoch 2.
        assert_eq!((joined.error_code, joined.member_epoch), (0, 2), "{joined:?}");
        broker.kill();

        let broker = Broker::start(dir.path(), &arguments);
        let mut connection = broker.connect();
        for (group, offset) in &offsets {
            let restored =
                wait_for("the coordinator has loaded", || committed(&mut connection, group));
            assert_eq!(restored, *offset, "{backend}: {group}");
        }

        let mut response = ConsumerGroupHeartbeatResponse::default();
        wait_until("the coordinator has loaded", || {
            response = connection
                .request(&heartbeat_request("c", "member", 2), HEARTBEAT_VERSION)
                .unwrap();
            response.error_code != ErrorCode::CoordinatorLoadInProgress.code()
        });
        assert_eq!((response.error_code, response.member_epoch), (0, 2), "{backend}: {response:?}");
    }
}

/// Builds a JoinGroup request whose metadata is a version 0 subscription to topic `t`.
fn join_request(group: &str, member: &str) -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: group.to_owned(),
        session_timeout_ms: 60_000,
        rebalance_timeout_ms: 60_000,
        member_id: member.to_owned(),
        protocol_type: "consumer".to_owned(),
        protocols: vec![JoinGroupRequestProtocol {
            name: "range".to_owned(),
            metadata: Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t\xff\xff\xff\xff"),
        }],
        ..JoinGroupRequest::default()
    }
}

/// Forms a stable classic group of the given size, with one connection per member.
fn classic_group(broker: &Broker, group: &str, members: u64) -> Vec<Connection> {
    let mut connections: Vec<Connection> = (0..members).map(|_| broker.connect()).collect();
    for connection in &mut connections {
        connection.send(&join_request(group, ""), JOIN_VERSION).unwrap();
    }
    let joined: Vec<_> = connections
        .iter_mut()
        .map(|connection| connection.receive::<JoinGroupRequest>(JOIN_VERSION).unwrap())
        .collect();

    let assignments: Vec<_> = joined
        .iter()
        .map(|member| SyncGroupRequestAssignment {
            member_id: member.member_id.clone(),
            assignment: Bytes::from(member.member_id.clone()),
        })
        .collect();
    for (connection, response) in connections.iter_mut().zip(&joined) {
        assert_eq!((response.error_code, response.generation_id), (0, 1), "{group}");
        let is_leader = response.leader == response.member_id;
        let request = SyncGroupRequest {
            group_id: group.to_owned(),
            generation_id: 1,
            member_id: response.member_id.clone(),
            assignments: if is_leader { assignments.clone() } else { Vec::new() },
            ..SyncGroupRequest::default()
        };
        connection.send(&request, 3).unwrap();
    }

    for (connection, response) in connections.iter_mut().zip(&joined) {
        let synced = connection.receive::<SyncGroupRequest>(3).unwrap();
        assert_eq!(synced.error_code, 0);
        assert_eq!(synced.assignment, response.member_id.as_bytes(), "each gets its own");
    }
    connections
}

#[test]
fn a_large_classic_group_and_many_groups_become_stable() {
    let members = env_or("MILLRACE_MEMBERS", 60);
    let groups = env_or("MILLRACE_GROUPS", 20);
    let broker = Broker::temporary(&[BACKLOG, &["--set", DELAY]].concat());
    let mut connection = broker.connect();
    connection.create_topic("t", 4, &[]);
    // This commit creates the offsets topic before the measurement.
    connection.request(&commit_request("warm", 1), COMMIT_VERSION).unwrap();

    let started = Instant::now();
    let cpu = broker.cpu_time();
    let large = classic_group(&broker, "large", members);
    println!(
        "{members} members stable after {:?}, {:?} of CPU; 6 s of it are the delay for newcomers",
        started.elapsed(),
        broker.cpu_time().saturating_sub(cpu)
    );

    let started = Instant::now();
    let cpu = broker.cpu_time();
    std::thread::scope(|scope| {
        for thread in 0..20 {
            let broker = &broker;
            scope.spawn(move || {
                for number in (thread..groups).step_by(20) {
                    classic_group(broker, &format!("group{number}"), 2);
                }
            });
        }
    });
    println!(
        "{groups} groups of two, twenty at a time, stable after {:?}, {:?} of CPU",
        started.elapsed(),
        broker.cpu_time().saturating_sub(cpu)
    );
    drop(large);
}

/// A member of a consumer group that revokes partitions immediately.
struct Member {
    connection: Connection,
    id: String,
    epoch: i32,
    assigned: Vec<TopicPartitions>,
}

impl Member {
    /// Sends a heartbeat that acknowledges the last assignment.
    fn send(&mut self) {
        let mut request = heartbeat_request("large", &self.id, self.epoch);
        if self.epoch > 0 {
            request.topic_partitions = Some(self.assigned.clone());
        }
        self.connection.send(&request, HEARTBEAT_VERSION).unwrap();
    }

    fn receive(&mut self) {
        let response = self.connection.receive::<ConsumerGroupHeartbeatRequest>(HEARTBEAT_VERSION);
        let response = response.unwrap();
        assert_eq!(response.error_code, 0, "{:?}", response.error_message);
        self.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            self.assigned = assignment.topic_partitions;
        }
    }
}

#[test]
fn a_large_group_of_the_consumer_protocol_gets_a_balanced_assignment() {
    let count = env_or("MILLRACE_MEMBERS", 40);
    let partitions = i32::try_from(count * 2).unwrap();
    let broker = Broker::temporary(&[BACKLOG, &["--set", INTERVAL]].concat());
    let mut connection = broker.connect();
    connection.create_topic("t", partitions, &[]);
    // This commit creates the offsets topic before the measurement.
    connection.request(&commit_request("warm", 1), COMMIT_VERSION).unwrap();

    let started = Instant::now();
    let cpu = broker.cpu_time();
    let mut members: Vec<Member> = (0..count)
        .map(|number| Member {
            connection: broker.connect(),
            id: format!("member-{number}"),
            epoch: 0,
            assigned: Vec::new(),
        })
        .collect();

    let mut rounds = 0;
    wait_until("every member has two partitions", || {
        members.iter_mut().for_each(Member::send);
        members.iter_mut().for_each(Member::receive);
        rounds += 1;
        let partition_count = |member: &Member| {
            member.assigned.iter().map(|topic| topic.partitions.len()).sum::<usize>()
        };
        members.iter().all(|member| partition_count(member) == 2)
    });
    println!(
        "{count} members have {partitions} partitions after {:?}, {rounds} rounds of heartbeats, \
         {:?} of CPU",
        started.elapsed(),
        broker.cpu_time().saturating_sub(cpu)
    );

    let mut owners = BTreeMap::new();
    for member in &members {
        for index in member.assigned.iter().flat_map(|topic| &topic.partitions) {
            assert!(owners.insert(*index, &member.id).is_none(), "partition {index} is held twice");
        }
    }
    assert_eq!(owners.len(), usize::try_from(partitions).unwrap());

    let started = Instant::now();
    let cpu = broker.cpu_time();
    members.iter_mut().for_each(Member::send);
    members.iter_mut().for_each(Member::receive);
    println!(
        "a round of quiet heartbeats: {:?}, {:?} of CPU",
        started.elapsed(),
        broker.cpu_time().saturating_sub(cpu)
    );
}

#[test]
fn groups_have_a_coordinator_even_if_the_configured_segments_are_too_small() {
    let broker = Broker::temporary(&["--set", "offsets.topic.segment.bytes=2048"]);
    let mut connection = broker.connect();

    let request = requests::find_coordinator(requests::GROUP_KEY, "g");
    wait_until("the group has a coordinator", || {
        connection.request(&request, 3).unwrap().error_code == 0
    });
}

#[test]
fn the_setting_and_the_feature_each_disable_the_consumer_protocol() {
    const SAFE_DOWNGRADE: i8 = 2;
    let heartbeat = ConsumerGroupHeartbeatRequest::default();
    let is_disabled = |connection: &mut Connection| {
        let response = connection.request(&heartbeat, HEARTBEAT_VERSION).unwrap();
        response.error_code == ErrorCode::UnsupportedVersion.code()
    };

    let dir = tempfile::tempdir().unwrap();
    let broker =
        Broker::start(dir.path(), &["--set", "group.coordinator.rebalance.protocols=classic"]);
    assert!(is_disabled(&mut broker.connect()));
    assert!(broker.stop());

    let broker = Broker::start(dir.path(), &[]);
    let mut connection = broker.connect();
    assert!(!is_disabled(&mut connection));

    let update = FeatureUpdateKey {
        feature: "group.version".to_owned(),
        upgrade_type: SAFE_DOWNGRADE,
        ..FeatureUpdateKey::default()
    };
    let request = UpdateFeaturesRequest { feature_updates: vec![update], ..Default::default() };
    assert_eq!(connection.request(&request, 1).unwrap().error_code, 0);
    assert!(is_disabled(&mut connection));
}
