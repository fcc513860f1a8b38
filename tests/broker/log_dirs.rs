//! Several log dirs: reordered, missing, copied, moved, or from different brokers.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Broker, Connection, batch, metrics, wait_until};
use millrace_engine::ProducerStamp;
use millrace_engine::partition_metadata::read_meta_properties;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;

/// KAFKA_STORAGE_ERROR.
const STORAGE_ERROR: i16 = 56;
const PARTITIONS: i32 = 6;

/// The directories for a broker's log dirs.
pub(crate) struct Dirs(tempfile::TempDir);

impl Dirs {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The setting that names these, in this order.
    fn setting(&self, names: &[&str]) -> String {
        let paths = names.iter().map(|name| self.path(name).display().to_string());
        format!("log.dirs={}", paths.collect::<Vec<_>>().join(","))
    }

    pub(crate) fn start_with(&self, names: &[&str], more: &[&str]) -> Broker {
        let dirs = self.setting(names);
        let own = ["--shards", "2", "--admin", "127.0.0.1:0", "--set", &dirs];
        let arguments = [&own[..], more].concat();
        Broker::start(self.0.path(), &arguments)
    }

    pub(crate) fn start(&self, names: &[&str]) -> Broker {
        self.start_with(names, &[])
    }

    /// The output of a start that fails.
    fn refused(&self, names: &[&str], more: &[&str]) -> String {
        let ended = Command::new(env!("CARGO_BIN_EXE_millrace"))
            .args(["serve", "--listen", "127.0.0.1:0", "--set", "millrace.admin.listener="])
            .args(["--set", &self.setting(names)])
            .args(more)
            .output()
            .expect("the program runs");
        let said = String::from_utf8_lossy(&ended.stderr).into_owned();
        assert_eq!(ended.status.code(), Some(1), "{said}");
        said
    }

    /// Every file in a directory except the lock.
    pub(crate) fn tree(&self) -> BTreeSet<PathBuf> {
        fn walk(directory: &Path, found: &mut BTreeSet<PathBuf>) {
            for entry in std::fs::read_dir(directory).expect("a directory").flatten() {
                if entry.file_name() != ".lock" {
                    found.insert(entry.path());
                }
                if entry.path().is_dir() {
                    walk(&entry.path(), found);
                }
            }
        }
        let mut found = BTreeSet::new();
        walk(self.0.path(), &mut found);
        found
    }

    pub(crate) fn copy(&self, from: &str, to: &str) {
        let copied = Command::new("cp").arg("-a").args([self.path(from), self.path(to)]).status();
        assert!(copied.expect("cp(1)").success());
    }

    /// The topic's partitions that are stored in a log dir.
    fn partitions_in(&self, name: &str, topic: &str) -> Vec<i32> {
        let is_there = |index: &i32| self.path(name).join(format!("{topic}-{index}")).exists();
        (0..PARTITIONS).filter(is_there).collect()
    }
}

fn connect(broker: &Broker) -> Connection {
    Connection::open(broker.address).expect("the broker is up")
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
    let produced = connection.produce(topic, partition, records).expect("answered");
    assert_eq!(produced.error_code, 0, "{topic}-{partition}");
}

/// The end offset or the error of each partition of a topic.
fn ends(connection: &mut Connection, topic: &str) -> Vec<Result<i64, i16>> {
    let end = |partition| {
        let fetched = connection.fetch(topic, partition, 0).expect("answered");
        if fetched.error_code == 0 { Ok(fetched.high_watermark) } else { Err(fetched.error_code) }
    };
    (0..PARTITIONS).map(end).collect()
}

fn all_there() -> Vec<Result<i64, i16>> {
    (0..PARTITIONS).map(|partition| Ok(i64::from(partition) + 1)).collect()
}

fn end(broker: Broker, cleanly: bool) {
    if cleanly {
        assert!(broker.stop());
    } else {
        broker.kill();
    }
}

#[test]
fn log_dirs_are_found_in_any_order_and_beside_a_new_one() {
    for cleanly in [true, false] {
        let dirs = Dirs::new();
        let broker = dirs.start(&["a", "b"]);
        fill(&mut connect(&broker), "t");
        end(broker, cleanly);
        assert_eq!(dirs.partitions_in("a", "t").len(), 3, "they are spread evenly");
        for order in [&["b", "a"][..], &["new", "a", "b"], &["a", "b", "new"]] {
            let broker = dirs.start(order);
            assert_eq!(ends(&mut connect(&broker), "t"), all_there(), "{order:?}");
            end(broker, cleanly);
        }
        let broker = dirs.start(&["a", "new", "b"]);
        fill(&mut connect(&broker), "u");
        assert_eq!(dirs.partitions_in("new", "u").len(), 4, "what comes goes where the fewest are");
        assert!(broker.stop());
        assert!(dirs.tree().iter().all(|path| !path.to_string_lossy().ends_with("-stray")));
    }
}

#[test]
fn partitions_of_a_missing_log_dir_are_offline_and_return_intact() {
    for (cleanly, is_unmounted) in [(true, false), (true, true), (false, false), (false, true)] {
        let dirs = Dirs::new();
        let broker = dirs.start(&["a", "b"]);
        let mut connection = connect(&broker);
        fill(&mut connection, "t");
        let away = dirs.partitions_in("b", "t");
        if cleanly {
            // A kill would undo the deletion, because log start offsets are checkpointed every few seconds.
            connection.delete_records("t", away[2], 2);
        }
        end(broker, cleanly);

        std::fs::rename(dirs.path("b"), dirs.path("away")).expect("renamed");
        let names: &[&str] = if is_unmounted { &["a", "b"] } else { &["a"] };
        // The second start knows only what the first one has stored.
        for topic in ["u", "v"] {
            let broker = dirs.start(names);
            let mut connection = connect(&broker);
            let is_away = |partition: &i32| away.contains(partition);
            let expected: Vec<_> = (0..PARTITIONS)
                .map(|it| if is_away(&it) { Err(STORAGE_ERROR) } else { Ok(i64::from(it) + 1) })
                .collect();
            assert_eq!(ends(&mut connection, "t"), expected);
            let topics = connection.metadata().expect("answered").topics;
            let reported = topics.iter().find(|topic| topic.name.as_deref() == Some("t"));
            for partition in &reported.expect("there").partitions {
                let offline: &[i32] = if is_away(&partition.partition_index) { &[1] } else { &[] };
                assert_eq!(partition.offline_replicas, offline);
                assert_eq!(partition.leader_id, if offline.is_empty() { 1 } else { -1 });
            }
            let records = batch(ProducerStamp::default(), ["lost?"]);
            let refused = connection.produce("t", away[0], records).expect("answered");
            assert_eq!(refused.error_code, STORAGE_ERROR);
            fill(&mut connection, topic);
            assert_eq!(dirs.partitions_in("a", topic).len(), 6, "all go to the one that is there");
            let requested = DescribeLogDirsRequest { topics: None };
            let reported = connection.request(&requested, 3).expect("answered").results;
            let errors: Vec<i16> = reported.iter().map(|dir| dir.error_code).collect();
            assert_eq!(errors, [0, STORAGE_ERROR][..names.len()]);
            let text = metrics(&broker.admin());
            assert!(text.contains("\nmillrace_partitions_offline 3\n"), "{text}");
            assert!(text.contains("\nmillrace_log_dirs_offline 1\n"), "{text}");
            broker.wait_for_log("3 partitions are offline");
            end(broker, cleanly);
        }

        let _ = std::fs::remove_dir_all(dirs.path("b"));
        std::fs::rename(dirs.path("away"), dirs.path("b")).expect("renamed");
        let broker = dirs.start(&["a", "b"]);
        let mut connection = connect(&broker);
        let mut expected = all_there();
        if cleanly {
            // OFFSET_OUT_OF_RANGE.
            expected[usize::try_from(away[2]).expect("small")] = Err(1);
        }
        assert_eq!(ends(&mut connection, "t"), expected, "what was deleted stays so");
        for topic in ["u", "v"] {
            assert_eq!(ends(&mut connection, topic), all_there());
        }
        produce(&mut connection, "t", away[0], 1);
        assert!(broker.stop());
    }
}

#[test]
fn an_inaccessible_log_dir_does_not_block_the_others() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    fill(&mut connect(&broker), "t");
    assert!(broker.stop());
    std::fs::rename(dirs.path("b"), dirs.path("away")).expect("renamed");
    std::fs::write(dirs.path("b"), "no folder").expect("written");
    let broker = dirs.start(&["b", "a"]);
    let served = ends(&mut connect(&broker), "t").into_iter().flatten().count();
    assert_eq!(served, 3);
    wait_until("it is told", || broker.said().iter().any(|line| line.contains("it is offline")));
    assert!(broker.stop());
}

#[test]
fn partitions_and_the_metadata_log_may_be_moved_from_one_log_dir_to_another() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    let mut connection = connect(&broker);
    fill(&mut connection, "t");
    let moved = dirs.partitions_in("a", "t");
    connection.delete_records("t", moved[2], 2);
    assert!(broker.stop());
    let directories = moved.iter().map(|index| format!("t-{index}"));
    for directory in directories.chain(["__cluster_metadata-0".to_owned()]) {
        let (from, to) = (dirs.path("a").join(&directory), dirs.path("b").join(&directory));
        std::fs::rename(from, to).expect("renamed");
    }
    let mut expected = all_there();
    // OFFSET_OUT_OF_RANGE.
    expected[usize::try_from(moved[2]).expect("small")] = Err(1);
    // First with the emptied log dir, then without it.
    for names in [&["a", "b"][..], &["b"]] {
        let broker = dirs.start(names);
        assert_eq!(ends(&mut connect(&broker), "t"), expected, "{names:?}");
        assert!(!broker.said().iter().any(|line| line.contains("offline")));
        assert!(broker.stop());
    }
}

/// Writes to the path of an unmounted disk would land in the mount point, where the disk would later hide them.
#[test]
fn a_log_dir_that_disappears_at_run_time_gets_no_more_writes() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    let mut connection = connect(&broker);
    fill(&mut connection, "t");
    let away = dirs.partitions_in("b", "t");
    std::fs::rename(dirs.path("b"), dirs.path("away")).expect("renamed");
    std::fs::create_dir(dirs.path("b")).expect("a mount point");
    let is_refused = |seen: &Vec<Result<i64, i16>>| {
        seen.iter().filter(|end| **end == Err(STORAGE_ERROR)).count() == away.len()
    };
    wait_until("it is found out", || is_refused(&ends(&mut connection, "t")));
    // The placement of new partitions is the last to learn of the failure.
    wait_until("it is told", || {
        broker.said().iter().any(|line| line.contains("the log directory has disappeared"))
    });
    fill(&mut connection, "u");
    assert_eq!(dirs.partitions_in("a", "u").len(), 6, "new partitions go elsewhere");
    drop(connection);
    assert!(broker.stop());
    assert_eq!(std::fs::read_dir(dirs.path("b")).expect("a directory").count(), 0);
    std::fs::remove_dir(dirs.path("b")).expect("empty");
    std::fs::rename(dirs.path("away"), dirs.path("b")).expect("renamed");
    let broker = dirs.start(&["a", "b"]);
    for topic in ["t", "u"] {
        assert_eq!(ends(&mut connect(&broker), topic), all_there());
    }
    assert!(broker.stop());
}

#[test]
fn mismatched_log_dirs_stop_startup_and_are_left_unchanged() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a", "b"]);
    fill(&mut connect(&broker), "t");
    assert!(broker.stop());
    let broker = dirs.start(&["other"]);
    fill(&mut connect(&broker), "t");
    assert!(broker.stop());
    dirs.copy("b", "copy");
    dirs.copy("a", "second");
    let second = std::fs::read_to_string(dirs.path("second/meta.properties")).expect("text");
    let lines = second.lines().filter(|line| !line.starts_with("directory.id"));
    let second = lines.collect::<Vec<_>>().join("\n") + "\n";
    std::fs::write(dirs.path("second/meta.properties"), &second).expect("written");
    dirs.copy("second", "twice");
    std::fs::remove_dir_all(dirs.path("twice/__cluster_metadata-0")).expect("there");
    std::os::unix::fs::symlink(dirs.path("a"), dirs.path("link")).expect("a link");
    dirs.copy("other", "nameless");
    std::fs::remove_file(dirs.path("nameless/meta.properties")).expect("there");
    dirs.copy("other", "emptied");
    std::fs::write(dirs.path("emptied/meta.properties"), "").expect("written");
    let before = dirs.tree();
    let node = ["--set", "node.id=7"];
    for (names, more, cause) in [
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
        let said = dirs.refused(names, more);
        assert!(said.contains(cause), "{names:?}: {said}");
        let _ = std::fs::remove_dir_all(dirs.path("new"));
        assert_eq!(dirs.tree(), before, "{names:?}");
    }
    let broker = dirs.start(&["a", "b"]);
    assert_eq!(ends(&mut connect(&broker), "t"), all_there());
    assert!(broker.stop());
}

#[test]
fn an_outdated_metadata_log_does_not_turn_directories_into_strays() {
    let dirs = Dirs::new();
    let broker = dirs.start(&["a"]);
    fill(&mut connect(&broker), "t");
    assert!(broker.stop());
    dirs.copy("a/__cluster_metadata-0", "older");
    let broker = dirs.start(&["a"]);
    fill(&mut connect(&broker), "u");
    assert!(broker.stop());
    std::fs::rename(dirs.path("a/__cluster_metadata-0"), dirs.path("newest")).expect("renamed");
    std::fs::rename(dirs.path("older"), dirs.path("a/__cluster_metadata-0")).expect("renamed");
    let said = dirs.refused(&["a"], &[]);
    assert!(
        said.contains("restore the metadata log that belongs to these log directories"),
        "{said}"
    );
    assert_eq!(dirs.partitions_in("a", "u").len(), 6);
}

#[test]
fn the_metadata_log_has_a_dir_of_its_own_where_one_is_set() {
    let dirs = Dirs::new();
    let metadata = format!("metadata.log.dir={}", dirs.path("m").display());
    let set = ["--set", &metadata];
    let broker = dirs.start_with(&["a", "b"], &set);
    fill(&mut connect(&broker), "t");
    let locked = dirs.refused(&["c"], &set);
    assert!(locked.contains("metadata.log.dir") && locked.contains("has it locked"), "{locked}");
    assert!(broker.stop());
    let is_there = |name: &str| dirs.path(name).join("__cluster_metadata-0").exists();
    assert_eq!(["m", "a", "b"].map(is_there), [true, false, false]);
    assert!(dirs.path("m/meta.properties").exists());
    assert!(dirs.partitions_in("m", "t").is_empty());
    let said = dirs.refused(&["a", "b"], &[]);
    assert!(said.contains("log.dirs and metadata.log.dir list every directory"), "{said}");
    // The metadata log is also found among the log dirs, and stays there when another directory is set.
    let broker = dirs.start(&["a", "m", "b"]);
    assert_eq!(ends(&mut connect(&broker), "t"), all_there());
    assert!(broker.stop());
    let other = format!("metadata.log.dir={}", dirs.path("a").display());
    let broker = dirs.start_with(&["a", "m", "b"], &["--set", &other]);
    assert_eq!(ends(&mut connect(&broker), "t"), all_there());
    assert!(broker.stop());
    assert_eq!(["m", "a", "b"].map(is_there), [true, false, false]);
}

/// A copy must keep its checkpoints. Otherwise one corrupt byte would truncate the log, and deleted records would
/// return.
#[test]
fn a_copy_of_a_killed_brokers_directory_keeps_the_durable_records() {
    let dirs = Dirs::new();
    let broker = dirs.start_with(&["a"], &["--set", "millrace.shards=1"]);
    let mut connection = connect(&broker);
    connection.create_topic("t", 1, &[("flush.messages", "1")]);
    for _ in 0..10 {
        produce(&mut connection, "t", 0, 10);
    }
    connection.delete_records("t", 0, 30);
    let began = std::time::SystemTime::now();
    let checkpoint = dirs.path("a/millrace-shard-0.checkpoint");
    wait_until("a checkpoint is written", || {
        let written = std::fs::metadata(&checkpoint).and_then(|it| it.modified());
        written.is_ok_and(|at| at > began)
    });
    broker.kill();
    dirs.copy("a", "copied");
    let path = dirs.path("copied/t-0/00000000000000000000.log");
    let mut log = std::fs::read(&path).expect("the log");
    // Among the records of a batch in the middle.
    let middle = log.len() / 2 + 100;
    log[middle] ^= 1;
    std::fs::write(&path, log).expect("written");
    std::os::unix::fs::symlink(dirs.path("copied"), dirs.path("link")).expect("a link");
    for name in ["copied", "link"] {
        let broker = dirs.start(&[name]);
        let fetched = connect(&broker).fetch("t", 0, 30).expect("answered");
        let seen = (fetched.error_code, fetched.log_start_offset, fetched.high_watermark);
        assert_eq!(seen, (0, 30, 100), "{name}: {:#?}", broker.said());
        broker.kill();
    }
    let bytes = std::fs::read(dirs.path("copied/meta.properties")).expect("there");
    assert!(read_meta_properties(&bytes).expect("whole").directory_id.is_some());
}
