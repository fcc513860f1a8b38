//! Several log dirs: reordered, missing, copied, moved, or from different brokers.
//!
//! `fill` creates a topic with six partitions, and `ends` fetches each of them from offset 0.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use millrace_engine::ProducerStamp;
use millrace_engine::partition_metadata::read_meta_properties;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_requests as requests;

use crate::support::{
    Broker, Cluster, Connection, NodeConfig, PLACED, admin_get, batch, millrace, wait_until,
    wait_until_eq,
};

/// KAFKA_STORAGE_ERROR.
const STORAGE_ERROR: i16 = 56;
const PARTITIONS: i32 = 6;

/// The directories for a broker's log dirs.
pub(crate) struct Dirs(tempfile::TempDir);

impl Dirs {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The setting that names these, in this order.
    fn setting(&self, names: &[&str]) -> String {
        let paths = names.iter().map(|name| self.path(name).display().to_string());
        format!("log.dirs={}", paths.collect::<Vec<_>>().join(","))
    }

    pub(crate) fn start_with(&self, names: &[&str], extra_arguments: &[&str]) -> Broker {
        let dirs = self.setting(names);
        let arguments = [&["--shards", "2", "--set", &dirs], extra_arguments].concat();
        Broker::start(self.0.path(), &arguments)
    }

    /// Describes the same broker as a member of a cluster.
    pub(crate) fn config(&self, names: &[&str], extra_arguments: &[&str]) -> NodeConfig {
        let dirs = self.setting(names);
        NodeConfig::new(&[&["--shards", "2", "--set", &dirs], extra_arguments].concat())
            .in_dir(self.0.path())
    }

    pub(crate) fn start(&self, names: &[&str]) -> Broker {
        self.start_with(names, &[])
    }

    /// The output of a start that fails.
    fn failed_start(&self, names: &[&str], extra_arguments: &[&str]) -> String {
        let output = millrace()
            .args(["serve", "--listen", "127.0.0.1:0", "--set", "millrace.admin.listener="])
            .args(["--set", &self.setting(names)])
            .args(extra_arguments)
            .output()
            .unwrap();

        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        stderr
    }

    /// Returns the paths of all files and directories below the root, except lock files.
    pub(crate) fn tree(&self) -> BTreeSet<PathBuf> {
        fn walk(directory: &Path, paths: &mut BTreeSet<PathBuf>) {
            for entry in std::fs::read_dir(directory).unwrap().flatten() {
                if entry.file_name() != ".lock" {
                    paths.insert(entry.path());
                }
                if entry.path().is_dir() {
                    walk(&entry.path(), paths);
                }
            }
        }

        let mut paths = BTreeSet::new();
        walk(self.0.path(), &mut paths);
        paths
    }

    pub(crate) fn copy(&self, from: &str, to: &str) {
        let copied = Command::new("cp").arg("-a").args([self.path(from), self.path(to)]).status();
        assert!(copied.unwrap().success());
    }

    /// The topic's partitions that are stored in a log dir.
    fn partitions_in(&self, name: &str, topic: &str) -> Vec<i32> {
        let exists = |index: &i32| self.path(name).join(format!("{topic}-{index}")).exists();
        (0..PARTITIONS).filter(exists).collect()
    }
}

/// Creates a topic in which partition `n` has `n + 1` records.
fn fill(connection: &mut Connection, topic: &str) {
    connection.create_topic(topic, PARTITIONS, &[]);
    for partition in 0..PARTITIONS {
        produce(connection, topic, partition, partition + 1);
    }
}

fn produce(connection: &mut Connection, topic: &str, partition: i32, count: i32) {
    let records = batch(ProducerStamp::default(), (0..count).map(|_| "value"));
    connection.append(topic, partition, records);
}

/// The end offset or the error of each partition of a topic.
fn ends(connection: &mut Connection, topic: &str) -> Vec<Result<i64, i16>> {
    let end = |partition| {
        let fetched = connection.fetch(topic, partition, 0).unwrap();
        if fetched.error_code == 0 { Ok(fetched.high_watermark) } else { Err(fetched.error_code) }
    };
    (0..PARTITIONS).map(end).collect()
}

/// Returns the [`ends`] of a topic that has all records of [`fill`].
fn filled_ends() -> Vec<Result<i64, i16>> {
    (0..PARTITIONS).map(|partition| Ok(i64::from(partition) + 1)).collect()
}

fn shut_down(broker: Broker, cleanly: bool) {
    if cleanly {
        assert!(broker.stop());
    } else {
        broker.kill();
    }
}

#[test]
fn log_dirs_are_found_in_any_order_and_with_a_new_one() {
    for cleanly in [true, false] {
        let dirs = Dirs::new();
        let broker = dirs.start(&["a", "b"]);
        fill(&mut broker.connect(), "t");
        shut_down(broker, cleanly);
        assert_eq!(dirs.partitions_in("a", "t").len(), 3, "they are spread evenly");

        for order in [&["b", "a"][..], &["new", "a", "b"], &["a", "b", "new"]] {
            let broker = dirs.start(order);
            assert_eq!(ends(&mut broker.connect(), "t"), filled_ends(), "{order:?}");
            shut_down(broker, cleanly);
        }

        let broker = dirs.start(&["a", "new", "b"]);
        let mut connection = broker.connect();
        connection.create_topic("u", 4, &[]);
        (0..4).for_each(|partition| produce(&mut connection, "u", partition, 1));
        assert_eq!(dirs.partitions_in("new", "u").len(), 2, "the emptiest log dir gets the most");
        assert!(broker.stop());
        // No start has mistaken a partition for a stray.
        assert!(dirs.tree().iter().all(|path| !path.to_string_lossy().ends_with("-stray")));
    }
}

#[test]
fn a_removed_log_dir_is_offline_only_while_it_has_partitions() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    fill(&mut broker.connect(), "t");
    assert!(broker.stop());

    let broker = dirs.start(&["a"]);
    let mut connection = broker.connect();
    connection.create_topic("u", 1, &[]);
    assert_eq!(broker.sample("millrace_log_dirs_offline"), 1);

    connection.delete_topic("t");
    wait_until("no log dir is offline", || broker.sample("millrace_log_dirs_offline") == 0);
}

#[test]
fn a_wiped_member_with_a_separate_metadata_dir_copies_its_replicas() {
    let mut cluster = Cluster::start(1, &["--shards", "2"]);

    for dirs in [Dirs::new(), Dirs::new()] {
        let metadata_dir = format!("metadata.log.dir={}", dirs.path("metadata").display());
        cluster.add(dirs.config(&["a"], &["--set", "node.id=2", "--set", &metadata_dir]));
        cluster.client().create_topic_on(PLACED, &[1, 2], &[]);
        cluster.client().produce(PLACED, 1);

        assert_eq!(dirs.partitions_in("a", PLACED), [0]);
        cluster.nodes.pop().unwrap().stop();
        cluster.client().await_state(PLACED, 1, 1);
    }
}

#[test]
fn a_reassigned_replica_stops_counting_as_offline_but_its_failed_log_dir_does_not() {
    let dirs = Dirs::new();
    let metadata_dir = format!("metadata.log.dir={}", dirs.path("metadata").display());
    let second = dirs.config(&["a", "b"], &["--set", &metadata_dir]);
    let mut cluster = Cluster::of([NodeConfig::new(&["--shards", "2"]), second]);
    cluster.client().create_topic_on(PLACED, &[1, 2], &[]);
    cluster.client().produce(PLACED, 1);
    cluster.node_mut(2).stop();
    assert!(dirs.path("metadata/__cluster_metadata-0").is_dir());

    let failed = if dirs.partitions_in("a", PLACED).is_empty() { "b" } else { "a" };
    std::fs::remove_dir_all(dirs.path(failed)).unwrap();
    std::fs::write(dirs.path(failed), "not a directory").unwrap();
    cluster.node_mut(2).restart();
    let second = cluster.node(2);
    wait_until_eq("the number of offline replicas", 1, || {
        second.sample("millrace_partitions_offline")
    });

    let request = requests::reassign(PLACED, Some(vec![1]));
    let response = cluster.node(1).connect().request(&request, 0).unwrap();
    assert_eq!(response.responses[0].partitions[0].error_code, 0);

    wait_until_eq("the number of offline replicas", 0, || {
        second.sample("millrace_partitions_offline")
    });
    assert_eq!(second.sample("millrace_log_dirs_offline"), 1);
}

#[test]
fn partitions_of_a_missing_log_dir_are_offline_and_return_intact() {
    for (cleanly, is_unmounted) in [(true, false), (true, true), (false, false), (false, true)] {
        let dirs = Dirs::new();
        let broker = dirs.start(&["a", "b"]);
        let mut connection = broker.connect();
        fill(&mut connection, "t");
        let missing = dirs.partitions_in("b", "t");
        if cleanly {
            // A kill would undo the deletion, because log start offsets are checkpointed every few seconds.
            connection.delete_records("t", missing[2], 2);
        }
        shut_down(broker, cleanly);

        std::fs::rename(dirs.path("b"), dirs.path("away")).unwrap();
        // An unmounted disk is still listed in `log.dirs`, and a removed one is not.
        let names: &[&str] = if is_unmounted { &["a", "b"] } else { &["a"] };
        // The second start knows only what the first one has stored.
        for topic in ["u", "v"] {
            let broker = dirs.start(names);
            let mut connection = broker.connect();
            let is_missing = |partition: &i32| missing.contains(partition);
            let expected: Vec<_> =
                (0..PARTITIONS)
                    .map(|index| {
                        if is_missing(&index) {
                            Err(STORAGE_ERROR)
                        } else {
                            Ok(i64::from(index) + 1)
                        }
                    })
                    .collect();
            assert_eq!(ends(&mut connection, "t"), expected);

            let topics = connection.metadata().unwrap().topics;
            let described = topics.iter().find(|topic| topic.name.as_deref() == Some("t"));
            for partition in &described.unwrap().partitions {
                let offline: &[i32] =
                    if is_missing(&partition.partition_index) { &[1] } else { &[] };
                assert_eq!(partition.offline_replicas, offline);
                assert_eq!(partition.leader_id, if offline.is_empty() { 1 } else { -1 });
            }

            let records = batch(ProducerStamp::default(), ["lost?"]);
            let refused = connection.produce("t", missing[0], records).unwrap();
            assert_eq!(refused.error_code, STORAGE_ERROR);
            fill(&mut connection, topic);
            assert_eq!(dirs.partitions_in("a", topic).len(), 6, "only the online log dir is used");

            let request = DescribeLogDirsRequest { topics: None };
            let log_dirs = connection.request(&request, 3).unwrap().results;
            let errors: Vec<i16> = log_dirs.iter().map(|dir| dir.error_code).collect();
            assert_eq!(errors, [0, STORAGE_ERROR][..names.len()]);

            let text = admin_get(&broker.admin(), "/metrics");
            assert!(text.contains("\nmillrace_partitions_offline 3\n"), "{text}");
            assert!(text.contains("\nmillrace_log_dirs_offline 1\n"), "{text}");
            broker.wait_for_log("3 partitions are offline");
            shut_down(broker, cleanly);
        }

        let _ = std::fs::remove_dir_all(dirs.path("b"));
        std::fs::rename(dirs.path("away"), dirs.path("b")).unwrap();
        let broker = dirs.start(&["a", "b"]);
        let mut connection = broker.connect();
        let mut expected = filled_ends();
        if cleanly {
            expected[usize::try_from(missing[2]).unwrap()] =
                Err(ErrorCode::OffsetOutOfRange.code());
        }
        assert_eq!(ends(&mut connection, "t"), expected, "deleted records stay deleted");
        for topic in ["u", "v"] {
            assert_eq!(ends(&mut connection, topic), filled_ends());
        }

        produce(&mut connection, "t", missing[0], 1);
        assert!(broker.stop());
    }
}

#[test]
fn an_inaccessible_log_dir_does_not_block_the_others() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    fill(&mut broker.connect(), "t");
    assert!(broker.stop());

    std::fs::rename(dirs.path("b"), dirs.path("away")).unwrap();
    std::fs::write(dirs.path("b"), "not a directory").unwrap();

    let broker = dirs.start(&["b", "a"]);
    let served = ends(&mut broker.connect(), "t").into_iter().flatten().count();
    assert_eq!(served, 3);
    broker.wait_for_log("it is offline");
    assert!(broker.stop());
}

#[test]
fn partitions_and_the_metadata_log_may_be_moved_from_one_log_dir_to_another() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    let mut connection = broker.connect();
    fill(&mut connection, "t");
    let moved = dirs.partitions_in("a", "t");
    connection.delete_records("t", moved[2], 2);
    assert!(broker.stop());

    let directories = moved.iter().map(|index| format!("t-{index}"));
    for directory in directories.chain(["__cluster_metadata-0".to_owned()]) {
        let from = dirs.path("a").join(&directory);
        let to = dirs.path("b").join(&directory);
        std::fs::rename(from, to).unwrap();
    }

    let mut expected = filled_ends();
    expected[usize::try_from(moved[2]).unwrap()] = Err(ErrorCode::OffsetOutOfRange.code());
    // First with the emptied log dir, then without it.
    for names in [&["a", "b"][..], &["b"]] {
        let broker = dirs.start(names);
        assert_eq!(ends(&mut broker.connect(), "t"), expected, "{names:?}");
        assert!(!broker.has_logged("offline"));
        assert!(broker.stop());
    }
}

/// Writes to the path of an unmounted disk would land in the mount point, where the disk would later hide them.
#[test]
fn a_log_dir_that_disappears_at_run_time_gets_no_more_writes() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    let mut connection = broker.connect();
    fill(&mut connection, "t");
    let missing = dirs.partitions_in("b", "t");

    std::fs::rename(dirs.path("b"), dirs.path("away")).unwrap();
    std::fs::create_dir(dirs.path("b")).unwrap();
    let is_refused = |ends: &Vec<Result<i64, i16>>| {
        ends.iter().filter(|end| **end == Err(STORAGE_ERROR)).count() == missing.len()
    };
    wait_until("the partitions are offline", || is_refused(&ends(&mut connection, "t")));
    broker.await_metric("millrace_partitions_offline", missing.len() as u64);

    // The placement of new partitions is the last to learn of the failure.
    broker.wait_for_log("the log directory has disappeared");
    fill(&mut connection, "u");
    assert_eq!(dirs.partitions_in("a", "u").len(), 6, "new partitions go elsewhere");
    drop(connection);
    assert!(broker.stop());
    assert_eq!(std::fs::read_dir(dirs.path("b")).unwrap().count(), 0);

    std::fs::remove_dir(dirs.path("b")).unwrap();
    std::fs::rename(dirs.path("away"), dirs.path("b")).unwrap();
    let broker = dirs.start(&["a", "b"]);
    for topic in ["t", "u"] {
        assert_eq!(ends(&mut broker.connect(), topic), filled_ends());
    }
    assert!(broker.stop());
}

#[test]
fn mismatched_log_dirs_stop_startup_and_are_left_unchanged() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    fill(&mut broker.connect(), "t");
    assert!(broker.stop());
    let broker = dirs.start(&["other"]);
    fill(&mut broker.connect(), "t");
    assert!(broker.stop());

    // Each of these directories conflicts with `a` and `b`, or is incomplete.
    dirs.copy("b", "copy");
    dirs.copy("a", "second");
    let second = std::fs::read_to_string(dirs.path("second/meta.properties")).unwrap();
    let lines = second.lines().filter(|line| !line.starts_with("directory.id"));
    let second = lines.collect::<Vec<_>>().join("\n") + "\n";
    std::fs::write(dirs.path("second/meta.properties"), &second).unwrap();
    dirs.copy("second", "twice");
    std::fs::remove_dir_all(dirs.path("twice/__cluster_metadata-0")).unwrap();
    std::os::unix::fs::symlink(dirs.path("a"), dirs.path("link")).unwrap();
    dirs.copy("other", "nameless");
    std::fs::remove_file(dirs.path("nameless/meta.properties")).unwrap();
    dirs.copy("other", "emptied");
    std::fs::write(dirs.path("emptied/meta.properties"), "").unwrap();

    let before = dirs.tree();
    let node = ["--set", "node.id=7"];
    for (names, arguments, cause) in [
        (&["b"][..], &[][..], "the metadata log, __cluster_metadata-0, is not in"),
        (&["new", "b"], &[], "Check that all disks are mounted"),
        (&["a", "b", "other"], &[], "belongs to cluster"),
        (&["a", "b"], &node, "belongs to node 1"),
        (&["a", "b", "copy"], &[], "have the same directory.id"),
        (&["a", "b", "second"], &[], "both have a metadata log"),
        (&["a", "b", "twice"], &[], "are the same partition"),
        (&["a", "link"], &[], "are the same directory"),
        (&["emptied"], &[], "restore it, or remove it"),
        (&["nameless"], &[], "no log directory has a meta.properties"),
    ] {
        let stderr = dirs.failed_start(names, arguments);
        assert!(stderr.contains(cause), "{names:?}: {stderr}");
        let _ = std::fs::remove_dir_all(dirs.path("new"));
        assert_eq!(dirs.tree(), before, "{names:?}");
    }

    let broker = dirs.start(&["a", "b"]);
    assert_eq!(ends(&mut broker.connect(), "t"), filled_ends());
    assert!(broker.stop());
}

#[test]
fn an_outdated_metadata_log_does_not_turn_directories_into_strays() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a"]);
    fill(&mut broker.connect(), "t");
    assert!(broker.stop());

    dirs.copy("a/__cluster_metadata-0", "older");
    let broker = dirs.start(&["a"]);
    fill(&mut broker.connect(), "u");
    assert!(broker.stop());

    std::fs::rename(dirs.path("a/__cluster_metadata-0"), dirs.path("newest")).unwrap();
    std::fs::rename(dirs.path("older"), dirs.path("a/__cluster_metadata-0")).unwrap();

    let stderr = dirs.failed_start(&["a"], &[]);
    assert!(
        stderr.contains("restore the metadata log that belongs to these log directories"),
        "{stderr}"
    );
    assert_eq!(dirs.partitions_in("a", "u").len(), 6);
}

#[test]
fn the_metadata_log_has_a_dir_of_its_own_where_one_is_set() {
    let dirs = Dirs::new();
    let metadata = format!("metadata.log.dir={}", dirs.path("m").display());
    let set = ["--set", &metadata];
    let broker = dirs.start_with(&["a", "b"], &set);
    fill(&mut broker.connect(), "t");
    let locked = dirs.failed_start(&["c"], &set);
    assert!(locked.contains("metadata.log.dir") && locked.contains("has it locked"), "{locked}");
    assert!(broker.stop());

    let has_metadata_log = |name: &str| dirs.path(name).join("__cluster_metadata-0").exists();
    assert_eq!(["m", "a", "b"].map(has_metadata_log), [true, false, false]);
    assert!(dirs.path("m/meta.properties").exists());
    assert!(dirs.partitions_in("m", "t").is_empty());
    let stderr = dirs.failed_start(&["a", "b"], &[]);
    assert!(stderr.contains("log.dirs and metadata.log.dir list every directory"), "{stderr}");

    // The metadata log is also found among the log dirs, and stays there when another directory is set.
    let broker = dirs.start(&["a", "m", "b"]);
    assert_eq!(ends(&mut broker.connect(), "t"), filled_ends());
    assert!(broker.stop());

    let other = format!("metadata.log.dir={}", dirs.path("a").display());
    let broker = dirs.start_with(&["a", "m", "b"], &["--set", &other]);
    assert_eq!(ends(&mut broker.connect(), "t"), filled_ends());
    assert!(broker.stop());
    assert_eq!(["m", "a", "b"].map(has_metadata_log), [true, false, false]);
}

/// A copy must keep its checkpoints. Otherwise one corrupt byte would truncate the log, and deleted records would
/// return.
#[test]
fn a_copy_of_a_killed_brokers_directory_keeps_the_durable_records() {
    let dirs = Dirs::new();
    let broker = dirs.start_with(&["a"], &["--set", "millrace.shards=1"]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[("flush.messages", "1")]);
    for _ in 0..10 {
        produce(&mut connection, "t", 0, 10);
    }
    connection.delete_records("t", 0, 30);

    let started = std::time::SystemTime::now();
    let checkpoint = dirs.path("a/millrace-shard-0.checkpoint");
    wait_until("a checkpoint is written", || {
        let written = std::fs::metadata(&checkpoint).and_then(|metadata| metadata.modified());
        written.is_ok_and(|time| time > started)
    });
    broker.kill();

    dirs.copy("a", "copied");
    let path = dirs.path("copied/t-0/00000000000000000000.log");
    let mut log = std::fs::read(&path).unwrap();
    // This position is among the records of a batch in the middle.
    let middle = log.len() / 2 + 100;
    log[middle] ^= 1;
    std::fs::write(&path, log).unwrap();
    std::os::unix::fs::symlink(dirs.path("copied"), dirs.path("link")).unwrap();

    for name in ["copied", "link"] {
        let broker = dirs.start(&[name]);
        let fetched = broker.connect().fetch("t", 0, 30).unwrap();
        let state = (fetched.error_code, fetched.log_start_offset, fetched.high_watermark);
        assert_eq!(state, (0, 30, 100), "{name}: {:#?}", broker.log_lines());
        broker.kill();
    }

    let bytes = std::fs::read(dirs.path("copied/meta.properties")).unwrap();
    assert!(read_meta_properties(&bytes).unwrap().directory_id.is_some());
}

#[test]
fn single_node_exits_when_its_last_log_dir_disappears() {
    let dirs = Dirs::new();
    let metadata_dir = format!("metadata.log.dir={}", dirs.path("metadata").display());
    let mut broker = dirs.start_with(&["a"], &["--set", &metadata_dir]);
    fill(&mut broker.connect(), "t");

    std::fs::rename(dirs.path("a"), dirs.path("unmounted")).unwrap();

    broker.wait_for_log("all log directories are offline");
    assert!(!broker.wait().success());
}
