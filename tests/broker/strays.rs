//! Directories in a log dir that belong to no partition of the cluster.

use std::path::Path;

use crate::support::{Broker, Connection, backends, batch, wait_until};
use millrace_engine::ProducerStamp;

fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).expect("the log dir");
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// The new name of `directory`.
fn stray_of(dir: &Path, directory: &str) -> Option<String> {
    let is_it = |name: &String| {
        let unique = name.strip_prefix(directory)?.strip_prefix('.')?.strip_suffix("-stray")?;
        (unique.len() == 32).then_some(())
    };
    names(dir).into_iter().find(|name| is_it(name).is_some())
}

#[test]
fn strays_are_renamed_and_leftovers_removed_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path();
        let broker = Broker::start(path, &["--io-backend", backend]);
        let mut connection = Connection::open(broker.address).expect("the broker is up");
        for topic in ["kept", "swapped", "bare"] {
            connection.create_topic(topic, 1, &[]);
            let records = batch(ProducerStamp::default(), [topic]);
            assert_eq!(connection.produce(topic, 0, records).expect("served").error_code, 0);
        }
        assert!(broker.stop());
        for name in names(path).iter().filter(|name| name.ends_with(".checkpoint")) {
            std::fs::remove_file(path.join(name)).expect("a checkpoint");
        }
        // Directories of an older topic with the same name, of a deleted topic, of a removed partition, of an
        // unfinished deletion, and of a process that died before it stored the topic id.
        let other = "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAGg";
        std::fs::write(path.join("swapped-0/partition.metadata"), other).expect("written");
        std::fs::remove_file(path.join("bare-0/partition.metadata")).expect("it was there");
        let leftover = format!("gone-0.{:032x}-delete", 7);
        // Two directories that belong to the operator, one of them named like a partition.
        for directory in ["ghost-3", "kept-1", "not a partition", "holiday-2024", &leftover] {
            std::fs::create_dir(path.join(directory)).expect("a directory");
            let is_own = matches!(directory, "not a partition" | "holiday-2024");
            let file = if is_own { "file" } else { "00000000000000000000.log" };
            std::fs::write(path.join(directory).join(file), "x").expect("written");
        }
        let broker = Broker::start(path, &["--io-backend", backend]);
        let mut connection = Connection::open(broker.address).expect("the broker is up");
        let mut end = |topic: &str| {
            let response = connection.fetch(topic, 0, 0).expect("a response");
            (response.error_code, response.high_watermark)
        };
        assert_eq!(end("kept"), (0, 1));
        assert_eq!(end("bare"), (0, 1), "{backend}");
        assert_eq!(end("swapped"), (0, 0), "the topic of that name starts anew");
        for directory in ["ghost-3", "kept-1", "swapped-0"] {
            let stray =
                stray_of(path, directory).unwrap_or_else(|| panic!("{directory} is no stray"));
            let count = std::fs::read_dir(path.join(&stray)).expect("a directory").count();
            assert!(count > 0, "{stray} keeps what it held");
            broker.wait_for_log(&stray);
        }
        for directory in ["not a partition", "holiday-2024", "swapped-0"] {
            assert!(path.join(directory).is_dir(), "{directory}");
        }
        wait_until("the leftover is removed", || !path.join(&leftover).exists());
        assert!(broker.stop());
        let before = names(path);
        let broker = Broker::start(path, &["--io-backend", backend]);
        Connection::open(broker.address).expect("the broker is up").metadata().expect("served");
        assert!(broker.stop());
        assert_eq!(names(path), before, "strays stay as they are");
    }
}

/// A new topic's directory name is taken by a directory that cannot be renamed. A start after a clean stop must not
/// give the topic that directory's records.
#[test]
fn a_conflicting_directory_is_renamed_at_the_next_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path();
    let broker = Broker::start(path, &[]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    connection.create_topic("old", 1, &[]);
    let records = batch(ProducerStamp::default(), ["of old"]);
    assert_eq!(connection.produce("old", 0, records).expect("served").error_code, 0);
    wait_until("it says whose it is", || path.join("old-0/partition.metadata").exists());
    let copied = std::process::Command::new("cp")
        .args(["-r", "old-0", "new-0"])
        .current_dir(path)
        .status()
        .expect("cp(1)");
    assert!(copied.success());
    connection.create_topic("new", 1, &[]);
    let records = batch(ProducerStamp::default(), ["of new"]);
    let refused = connection.produce("new", 0, records.clone()).expect("answered");
    assert_eq!(refused.error_code, 56, "KAFKA_STORAGE_ERROR");
    assert!(broker.stop());
    let broker = Broker::start(path, &[]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    let produced = connection.produce("new", 0, records).expect("served");
    assert_eq!((produced.error_code, produced.base_offset), (0, 0));
    assert!(stray_of(path, "new-0").is_some());
    assert!(broker.stop());
}

#[test]
fn a_partition_directory_that_was_moved_is_served_through_a_link_or_offline_but_never_empty() {
    use std::os::unix::fs::symlink;
    const OFFLINE: (i16, i64) = (56, -1);
    let (dir, disk) = (tempfile::tempdir().expect("made"), tempfile::tempdir().expect("made"));
    let (link, moved) = (dir.path().join("t-0"), disk.path().join("t-0"));
    let broker = Broker::start(dir.path(), &[]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    connection.create_topic("t", 1, &[]);
    let record = || batch(ProducerStamp::default(), ["a"]);
    assert_eq!(connection.produce("t", 0, record()).expect("served").error_code, 0);
    assert!(broker.stop());
    let restart_and_write = |logged: &str| {
        let broker = Broker::start(dir.path(), &[]);
        let mut connection = Connection::open(broker.address).expect("the broker is up");
        let produced = connection.produce("t", 0, record()).expect("served");
        wait_until(logged, || broker.said().iter().any(|line| line.contains(logged)));
        assert!(broker.stop());
        (produced.error_code, produced.base_offset)
    };
    std::fs::rename(&link, &moved).expect("moved");
    assert_eq!(restart_and_write("t-0 is missing or empty"), OFFLINE);
    let mount_point = disk.path().join("unmounted");
    symlink(&mount_point, &link).expect("linked");
    assert_eq!(restart_and_write("t-0 is a broken link"), OFFLINE);
    std::fs::create_dir(&mount_point).expect("made");
    assert_eq!(restart_and_write("t-0 is missing or empty"), OFFLINE);
    std::fs::rename(&moved, &mount_point).expect("mounted");
    assert_eq!(restart_and_write(""), (0, 1));
    // A single segment may be a link, too.
    let segment = link.join(format!("{:020}.log", 0));
    std::fs::rename(&segment, &moved).expect("moved");
    symlink(&moved, &segment).expect("linked");
    assert_eq!(restart_and_write(""), (0, 2));
}
