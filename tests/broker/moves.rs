//! Moves between log directories, cordoned log directories, and `millrace cluster drain --log-dir`.
//!
//! A `Node` has the log directories `a`, `b` and `c`. `with_topic` puts ten records into `a`.

use std::assert_matches;
use std::path::Path;
use std::process::Output;

use millrace_engine::ProducerStamp;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use millrace_net::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreateTopicsRequest,
};
use millrace_net::messages::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResult};
use millrace_requests as requests;

use crate::log_dirs::Dirs;
use crate::support::{
    Broker, Cluster, Connection, PLACED, Resource, batch, millrace, now_ms, run, wait_until,
    wait_until_eq, wait_with_backoff,
};

const NAMES: [&str; 3] = ["a", "b", "c"];
const RATE: &str = "replica.alter.log.dirs.io.max.bytes.per.second";
const CORDONED: &str = "cordoned.log.dirs";

pub(crate) fn move_request(
    to: &Path,
    topic: &str,
    partitions: Vec<i32>,
) -> AlterReplicaLogDirsRequest {
    let topics = vec![AlterReplicaLogDirTopic { name: topic.to_owned(), partitions }];
    AlterReplicaLogDirsRequest {
        dirs: vec![AlterReplicaLogDir { path: to.display().to_string(), topics }],
    }
}

/// A broker with three log directories. In a cluster, the fixture owns the process, and `B` is `()`.
struct Node<B = Broker> {
    client: Connection,
    broker: B,
    dirs: Dirs,
}

impl Node {
    fn start(dirs: Dirs, arguments: &[&str]) -> Self {
        let broker = dirs.start_with(&NAMES, arguments);
        Self { client: broker.connect(), broker, dirs }
    }

    /// Starts a broker that has ten records of `topic` in directory `a`.
    fn with_topic(topic: &str) -> Self {
        let mut node = Self::start(Dirs::new(), &[]);
        // The broker remembers the requested directory for a partition that does not exist yet.
        assert_eq!(node.move_to("a", topic), ErrorCode::UnknownTopicOrPartition);

        node.client.create_topic(topic, 1, &[]);
        let records = batch(ProducerStamp::default(), [[7; 1_000]; 10]);
        node.client.append(topic, 0, records);
        node.await_only(&format!("a/{topic}-0"));
        node
    }

    fn drain(&self, dir: &str, options: &[&str]) -> Output {
        let mut command = self.broker.command("cluster drain 1");
        command.arg("--log-dir").arg(self.dirs.path(dir)).args(options).output().unwrap()
    }
}

impl<B> Node<B> {
    /// Requests the move of partition 0 to a log directory.
    fn move_to(&mut self, dir: &str, topic: &str) -> ErrorCode {
        let response = self.client.request(&move_request(&self.dirs.path(dir), topic, vec![0]), 2);
        ErrorCode::from_code(response.unwrap().results[0].partitions[0].error_code).unwrap()
    }

    fn describe(&mut self) -> Vec<DescribeLogDirsResult> {
        self.client.request(&DescribeLogDirsRequest { topics: None }, 5).unwrap().results
    }

    fn throttle(&mut self, rate: Option<&str>) {
        self.client.set_configs(Resource::AllBrokers, &[(RATE, rate)]);
    }

    /// Returns the directories of user topics, including those with a suffix.
    fn directories(&self) -> Vec<String> {
        let subdirectories = |dir| {
            let entries = std::fs::read_dir(self.dirs.path(dir)).unwrap().flatten();
            entries
                .filter(|entry| entry.path().is_dir())
                .map(move |entry| format!("{dir}/{}", entry.file_name().display()))
        };
        NAMES.into_iter().flat_map(subdirectories).filter(|name| !name.contains("/__")).collect()
    }

    /// Waits until this is the only directory of a user topic, so that no copy is left.
    fn await_only(&self, directory: &str) {
        wait_until_eq("the list of directories", vec![directory.to_owned()], || self.directories());
    }

    /// Waits until a move from an earlier log directory has created its copy in `dir`.
    fn await_copy_in(&self, dir: &str) {
        wait_until("one copy exists", || match &self.directories()[..] {
            [_, copy] => copy.starts_with(dir) && copy.ends_with("-future"),
            _ => false,
        });
    }

    /// Returns the high watermark of partition 0, which must contain offset 5.
    fn high_watermark(&mut self, topic: &str) -> i64 {
        self.client.fetch(topic, 0, 5).unwrap().high_watermark
    }

    /// Validates the creation of a topic with this replication factor, or on this broker.
    fn try_create(&mut self, factor: i16, broker: Option<i32>) -> i16 {
        let assignment =
            |id| CreatableReplicaAssignment { partition_index: 0, broker_ids: vec![id] };
        let topic = CreatableTopic {
            assignments: broker.map(assignment).into_iter().collect(),
            ..requests::topic("new", -1, factor, &[])
        };
        let request =
            CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, validate_only: true };
        self.client.request(&request, 5).unwrap().topics[0].error_code
    }
}

/// Lets a further node with three log directories join.
fn add_node(cluster: &mut Cluster, arguments: &[&str]) -> Node<()> {
    let dirs = Dirs::new();
    cluster.add(dirs.config(&NAMES, arguments));
    Node { client: cluster.nodes.last().unwrap().connect(), broker: (), dirs }
}

#[test]
fn balance_spreads_a_topic_over_the_disks_of_a_single_node() {
    let mut node = Node::start(Dirs::new(), &[]);
    node.client.request(&move_request(&node.dirs.path("a"), "t", (0..6).collect()), 2).unwrap();
    node.client.create_topic("t", 6, &[]);

    let plan = "cluster balance --disks";
    wait_until("the plan has all replicas", || {
        run(&mut node.broker.command(plan)).contains("6 -> 2")
    });
    run(node.broker.command(plan).arg("--execute"));

    assert!(node.describe().iter().all(|dir| dir.topics[0].partitions.len() == 2));
    assert!(run(&mut node.broker.command(plan)).contains("nothing to move"));
}

/// opensource4you/astraea#1325: a redirected move stayed a future replica forever.
#[test]
fn a_throttled_move_is_described_redirected_cancelled_and_finished() {
    let mut node = Node::with_topic("t");
    std::fs::write(node.dirs.path("a/t-0/unknown"), "kept").unwrap();
    let records = node.client.fetch("t", 0, 5).unwrap().records;
    assert_eq!(node.move_to("d", "t"), ErrorCode::LogDirNotFound);

    node.throttle(Some("1"));
    for (index, dir) in [(1, "b"), (2, "c")] {
        assert_eq!(node.move_to(dir, "t"), ErrorCode::None);
        let described = node.describe();
        let [current, future] =
            [0, index].map(|dir_index| &described[dir_index].topics[0].partitions[0]);
        assert_eq!(
            (current.is_future_key, future.is_future_key, future.offset_lag),
            (false, true, 10)
        );
        node.await_copy_in(dir);
    }

    // A move to the current directory cancels the one in progress.
    assert_eq!(node.move_to("a", "t"), ErrorCode::None);
    node.await_only("a/t-0");

    node.move_to("b", "t");
    node.client.delete_records("t", 0, 5);
    node.throttle(None);
    node.await_only("b/t-0");
    assert_eq!(std::fs::read(node.dirs.path("b/t-0/unknown")).unwrap(), b"kept");

    assert!(node.broker.stop());
    let fetched = Node::start(node.dirs, &[]).client.fetch("t", 0, 5).unwrap();
    assert_eq!((fetched.log_start_offset, fetched.records), (5, records));
}

#[test]
fn the_move_of_a_topic_with_the_longest_name_continues_after_a_crash() {
    let topic = "t".repeat(249);
    let mut node = Node::with_topic(&topic);
    node.throttle(Some("0"));
    node.move_to("b", &topic);
    node.await_copy_in("b");

    node.broker.kill();
    let mut node = Node::start(node.dirs, &[]);
    node.throttle(None);
    node.await_only(&format!("b/{topic}-0"));
    assert_eq!(node.high_watermark(&topic), 10);
}

#[test]
fn a_response_lists_each_topic_and_partition_once() {
    let mut node = Node::with_topic("t");
    let moves = [("d", 2), ("b", 0), ("b", 1), ("c", 0)];
    let dirs = moves
        .iter()
        .flat_map(|(dir, index)| move_request(&node.dirs.path(dir), "t", vec![*index]).dirs);
    let request = AlterReplicaLogDirsRequest { dirs: dirs.collect() };

    let results = node.client.request(&request, 2).unwrap().results;

    let [topic] = &results[..] else { panic!("{results:?}") };
    let codes: Vec<_> = topic.partitions.iter().map(|partition| partition.error_code).collect();
    assert_eq!(
        codes,
        [0, ErrorCode::UnknownTopicOrPartition.code(), ErrorCode::LogDirNotFound.code()]
    );
    node.await_only("c/t-0");
}

#[test]
fn deleting_a_topic_removes_its_copy() {
    let mut node = Node::with_topic("t");
    node.throttle(Some("1"));
    node.move_to("b", "t");
    node.await_copy_in("b");

    node.client.delete_topic("t");
    wait_until("both directories are gone", || node.directories().is_empty());
}

/// KAFKA-14824 and KAFKA-9654: after a failed move, compaction stayed paused and no retry worked.
#[test]
fn a_failed_move_resumes_compaction_and_can_be_repeated() {
    let mut node = Node::start(Dirs::new(), &["--set", "log.cleaner.backoff.ms=20"]);
    // The request fails, but the broker remembers the directory for the new partition.
    node.move_to("a", "t");
    let configs =
        [("cleanup.policy", "compact"), ("segment.ms", "1"), ("min.cleanable.dirty.ratio", "0")];
    node.client.create_topic("t", 1, &configs);

    let mut timestamp = now_ms();
    let mut await_compaction = |node: &mut Node| {
        let removed = || node.broker.metric("millrace_compaction_records_removed_total");
        let before = removed();
        wait_with_backoff("records are compacted", || {
            timestamp += 10;
            node.client.append(
                "t",
                0,
                requests::single_record(timestamp, Some(b"key"), Some(b"value")),
            );
            removed() > before
        });
    };

    await_compaction(&mut node);
    node.await_only("a/t-0");

    // A subdirectory cannot be copied, so the move fails.
    let obstacle = node.dirs.path("a/t-0/subdirectory");
    std::fs::create_dir(&obstacle).unwrap();
    node.move_to("b", "t");
    node.broker.wait_for_log("the partition stays where it is");
    node.await_only("a/t-0");
    await_compaction(&mut node);

    std::fs::remove_dir(obstacle).unwrap();
    node.move_to("b", "t");
    node.await_only("b/t-0");
    await_compaction(&mut node);

    // KAFKA-19458: it also stayed paused after a move was redirected or cancelled.
    node.throttle(Some("100"));
    for dir in ["a", "c"] {
        let before = node.broker.metric("millrace_log_dir_move_bytes_total");
        node.move_to(dir, "t");
        wait_until("the copy begins", || {
            node.broker.metric("millrace_log_dir_move_bytes_total") > before
        });
    }
    node.move_to("b", "t");
    await_compaction(&mut node);
}

/// KAFKA-15082 and KAFKA-16424: a move stopped retention, and deleted segments were left behind.
#[test]
fn retention_continues_during_a_move() {
    let settings =
        ["--set", "log.retention.check.interval.ms=20", "--set", "log.initial.task.delay.ms=0"];
    let mut node = Node::with_topic("t");
    assert!(node.broker.stop());
    node = Node::start(node.dirs, &settings);

    node.throttle(Some("100"));
    node.move_to("b", "t");
    wait_until("the copy begins", || node.broker.metric("millrace_log_dir_move_bytes_total") > 0);

    node.client.set_configs(Resource::Topic("t"), &[("retention.ms", Some("1"))]);
    wait_until("the segment is deleted", || {
        !node.dirs.path("a/t-0/00000000000000000000.log").exists()
    });

    node.throttle(None);
    node.await_only("b/t-0");
    let is_deleted_segment =
        |path: &Path| path.to_string_lossy().contains("t-0/00000000000000000000");
    assert!(!node.dirs.tree().iter().any(|path| is_deleted_segment(path)));
    let produced = node.client.produce("t", 0, batch(ProducerStamp::default(), ["x"])).unwrap();
    assert_eq!(produced.base_offset, 10);
}

#[test]
fn the_metadata_resolves_a_move_that_kafka_left_unfinished() {
    const FUTURE: &str = "t-0.0123456789abcdef0123456789abcdef-future";
    let restart = |node: Node, change: &dyn Fn(&Dirs)| {
        assert!(node.broker.stop());
        change(&node.dirs);
        let mut node = Node::start(node.dirs, &[]);
        assert_eq!(node.high_watermark("t"), 10);
        node
    };

    let node = restart(Node::with_topic("t"), &|dirs| {
        std::fs::create_dir(dirs.path("b").join(FUTURE)).unwrap();
    });
    node.await_only("b/t-0");

    // KAFKA-16082: the copy is in the partition's own log directory.
    let node = restart(node, &|dirs| std::fs::create_dir(dirs.path("b").join(FUTURE)).unwrap());
    node.await_only("b/t-0");

    // The controller has accepted the new directory, and the old one is gone.
    let node = restart(node, &|dirs| {
        std::fs::rename(dirs.path("b/t-0"), dirs.path("b").join(FUTURE)).unwrap();
    });
    node.await_only("b/t-0");

    // Kafka has crashed between its two renames.
    let node = restart(node, &|dirs| {
        dirs.copy("b/t-0", "a/t-0");
        let is_shutdown_state =
            |path: &str| path.contains("millrace-shard") || path.ends_with("cleanshutdown");
        for path in dirs.tree().iter().filter(|path| is_shutdown_state(&path.to_string_lossy())) {
            std::fs::remove_file(path).unwrap();
        }
    });
    assert!(
        matches!(&node.directories()[..], [old, new] if old.ends_with("-stray") && new == "b/t-0")
    );
}

#[test]
fn cordoned_directories_take_no_replicas() {
    let file = |cordoned| format!("log.dirs=a,b\ncordoned.log.dirs={cordoned}");
    // A configuration is valid only if it cordons one of its own log directories.
    assert_eq!(
        ["b", "typo"].map(|cordoned| millrace_config::load(&millrace_config::Inputs {
            file: Some(&file(cordoned)),
            ..Default::default()
        })
        .is_ok()),
        [true, false]
    );

    let mut node = Node::start(Dirs::new(), &["--set", "cordoned.log.dirs=*"]);
    assert_eq!(node.try_create(1, None), ErrorCode::InvalidReplicationFactor.code());
    assert_eq!(node.try_create(-1, Some(1)), ErrorCode::InvalidReplicaAssignment.code());

    let a_and_b = format!("{},{}/", node.dirs.path("a").display(), node.dirs.path("b").display());
    for wrong in ["/typo", &format!("*,{a_and_b}")] {
        let response = node.client.alter_configs(Resource::Broker("1"), &[(CORDONED, Some(wrong))]);
        assert_eq!(response.error_code, ErrorCode::InvalidRequest.code());
    }

    node.client.set_configs(Resource::Broker("1"), &[(CORDONED, Some(&a_and_b))]);
    node.client.create_topic("t", 6, &[]);
    let described: Vec<_> =
        node.describe().iter().map(|dir| (dir.is_cordoned, dir.topics.len())).collect();
    assert_eq!(described, [(true, 0), (true, 0), (false, 1)]);
    assert_eq!(node.move_to("a", "t"), ErrorCode::InvalidReplicaAssignment);
}

#[test]
fn drain_empties_a_log_directory_that_can_then_be_removed() {
    let mut node = Node::with_topic("t");
    node.move_to("c", "t");
    node.await_only("c/t-0");
    // Each of the three directories then has four partitions.
    node.client.create_topic("many", 11, &[]);

    assert!(
        String::from_utf8_lossy(&node.drain("d", &[]).stderr).contains("its log directories are")
    );
    // Without `--execute`, the command changes nothing.
    assert!(node.drain("c", &[]).status.success());
    assert!(!node.describe()[2].is_cordoned);

    let output = node.drain("c", &["--execute"]);
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("4 of 4 partitions moved"),
        "{output:?}"
    );
    assert_matches!(&node.describe()[2], dir if dir.is_cordoned && dir.topics.is_empty());

    assert!(node.broker.stop());
    let broker = node.dirs.start(&NAMES[..2]);
    assert_eq!(broker.connect().fetch("t", 0, 0).unwrap().high_watermark, 10);
    assert_eq!(broker.metric("millrace_partitions_offline"), 0);
}

#[test]
fn the_shards_spread_reassigned_replicas_over_the_open_directories() {
    let mut cluster = Cluster::default();
    let mut first = add_node(&mut cluster, &[]);
    first.client.create_topic("t", 8, &[]);
    let address = cluster.node(1).address.to_string();
    let mut second = add_node(&mut cluster, &[]);
    let cordoned = second.dirs.path("a").display().to_string();
    second.client.set_configs(Resource::Broker("2"), &[(CORDONED, Some(&cordoned))]);

    let alter =
        ["topic", "alter", "t", "--replication-factor", "2", "--execute", "--bootstrap", &address];
    let output = millrace().args(alter).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let count = |dir| second.directories().iter().filter(|name| name.starts_with(dir)).count();
    wait_until_eq("the number of replicas in each directory", [0, 4, 4], || NAMES.map(count));
    let owned =
        |shard| cluster.node(2).sample(&format!("millrace_shard_partitions{{shard=\"{shard}\"}}"));
    assert_eq!([0, 1].map(owned), [4, 4]);
}

#[test]
fn the_controller_of_a_cluster_learns_of_moves_and_cordons() {
    let mut cluster = Cluster::default();
    let [mut first, mut second, mut third] = [(); 3].map(|()| add_node(&mut cluster, &[]));

    cluster.client().create_topic_on(PLACED, &[2, 1], &[]);
    assert_eq!(third.move_to("b", PLACED), ErrorCode::ReplicaNotAvailable);

    for dir in ["b", "c"] {
        cluster.client().append(PLACED, &batch(ProducerStamp::default(), ["x"; 5]));
        for node in [&mut first, &mut second] {
            assert_eq!(node.move_to(dir, PLACED), ErrorCode::None);
            node.await_only(&format!("{dir}/placed-0"));
        }
    }

    third.client.set_configs(Resource::Broker("3"), &[(CORDONED, Some("*"))]);
    wait_until("broker 3 takes no replicas", || {
        first.try_create(-1, Some(3)) == ErrorCode::InvalidReplicaAssignment.code()
    });
    assert_eq!(first.try_create(3, None), ErrorCode::InvalidReplicationFactor.code());

    first.throttle(Some("0"));
    assert_eq!(first.move_to("a", PLACED), ErrorCode::None);
    // The leader changes only if the controller knows that the replica is in the lost directory.
    std::fs::rename(second.dirs.path("c"), second.dirs.path("unmounted")).unwrap();
    cluster.client().await_state(PLACED, 1, 1);
    wait_until_eq("the new leader's high watermark", 10, || first.high_watermark(PLACED));

    // KAFKA-8001 and KAFKA-20961: an election stalled a move, and an epoch without records was lost.
    first.throttle(None);
    first.await_only("a/placed-0");
    let epochs =
        std::fs::read_to_string(first.dirs.path("a/placed-0/leader-epoch-checkpoint")).unwrap();
    assert!(epochs.ends_with(" 10\n"), "{epochs}");
}

#[test]
fn a_copy_drops_what_the_replica_truncates_during_the_move() {
    let settings = [
        "--set=broker.session.timeout.ms=5000",
        "--set=broker.heartbeat.interval.ms=300",
        "--set=unclean.leader.election.enable=true",
    ];
    let mut cluster = Cluster::default();
    let [mut first, mut mover, _other] = [(); 3].map(|()| add_node(&mut cluster, &settings));

    // The broker remembers the directory for the partition that is created next.
    mover.move_to("a", PLACED);
    cluster.client().create_topic_on(PLACED, &[2, 3], &[]);
    first.throttle(Some("10000"));
    cluster.node_mut(3).pause();
    cluster.client().await_state(PLACED, 2, 1);
    cluster.client().append(PLACED, &batch(ProducerStamp::default(), ["lost"]));

    // This file is copied last, and keeps the first pass from ending.
    std::fs::write(mover.dirs.path("a/placed-0/zeros"), vec![0; 2_000_000]).unwrap();
    assert_eq!(mover.move_to("b", PLACED), ErrorCode::None);
    mover.await_copy_in("b");
    let copy = mover.dirs.path(&mover.directories()[1]);
    wait_until("the segment is copied", || copy.join("zeros").exists());

    cluster.node_mut(2).pause();
    cluster.node_mut(3).resume();
    cluster.client().await_state(PLACED, 3, 1);
    cluster.client().append(PLACED, &batch(ProducerStamp::default(), ["kept"]));
    cluster.node_mut(2).resume();
    cluster.client().await_state(PLACED, 3, 2);

    first.throttle(None);
    mover.await_only("b/placed-0");
    let segment = std::fs::read(mover.dirs.path("b/placed-0/00000000000000000000.log")).unwrap();
    assert!(segment.ends_with(b"kept\0"), "{}", segment.escape_ascii());
}
