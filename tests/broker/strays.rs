//! Directories in a log dir that belong to no partition of the cluster.

use std::os::unix::fs::symlink;
use std::path::Path;

use millrace_engine::ProducerStamp;
use millrace_net::ErrorCode;

use crate::support::{Broker, backends, batch, file_names, wait_until};

/// Returns the name to which `directory` was renamed as a stray.
fn stray_of(dir: &Path, directory: &str) -> Option<String> {
    let prefix = format!("{directory}.");
    file_names(dir).into_iter().find(|name| {
        let unique_id = name.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix("-stray"));
        unique_id.is_some_and(|id| id.len() == 32)
    })
}

#[test]
fn strays_are_renamed_and_leftovers_removed_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let broker = Broker::start(path, &["--io-backend", backend]);
        let mut connection = broker.connect();
        for topic in ["kept", "swapped", "bare"] {
            connection.create_topic(topic, 1, &[]);
            let records = batch(ProducerStamp::default(), [topic]);
            connection.append(topic, 0, records);
        }
        assert!(broker.stop());

        for name in file_names(path).iter().filter(|name| name.ends_with(".checkpoint")) {
            std::fs::remove_file(path.join(name)).unwrap();
        }
        // Directories of an older topic with the same name, of a deleted topic, of a removed partition, of an
        // unfinished deletion, and of a process that died before it stored the topic id.
        let other = "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAGg";
        std::fs::write(path.join("swapped-0/partition.metadata"), other).unwrap();
        std::fs::remove_file(path.join("bare-0/partition.metadata")).unwrap();
        let leftover = format!("gone-0.{:032x}-delete", 7);
        // Two directories that belong to the operator, one of them named like a partition.
        for directory in ["ghost-3", "kept-1", "not a partition", "holiday-2024", &leftover] {
            std::fs::create_dir(path.join(directory)).unwrap();
            let is_operators = matches!(directory, "not a partition" | "holiday-2024");
            let file = if is_operators { "file" } else { "00000000000000000000.log" };
            std::fs::write(path.join(directory).join(file), "x").unwrap();
        }

        let broker = Broker::start(path, &["--io-backend", backend]);
        let mut connection = broker.connect();
        let mut end = |topic: &str| {
            let response = connection.fetch(topic, 0, 0).unwrap();
            (response.error_code, response.high_watermark)
        };
        assert_eq!(end("kept"), (0, 1));
        assert_eq!(end("bare"), (0, 1), "{backend}");
        assert_eq!(end("swapped"), (0, 0), "the topic of that name is empty");

        for directory in ["ghost-3", "kept-1", "swapped-0"] {
            let stray =
                stray_of(path, directory).unwrap_or_else(|| panic!("{directory} is no stray"));
            let count = std::fs::read_dir(path.join(&stray)).unwrap().count();
            assert!(count > 0, "{stray} keeps what it held");
            broker.wait_for_log(&stray);
        }
        for directory in ["not a partition", "holiday-2024", "swapped-0"] {
            assert!(path.join(directory).is_dir(), "{directory}");
        }
        wait_until("the leftover is removed", || !path.join(&leftover).exists());
        assert!(broker.stop());

        let before = file_names(path);
        let broker = Broker::start(path, &["--io-backend", backend]);
        broker.connect().metadata().unwrap();
        assert!(broker.stop());
        assert_eq!(file_names(path), before, "strays stay as they are");
    }
}

/// A new topic's directory name is taken by a directory that cannot be renamed. A start after a clean stop must not
/// give the topic that directory's records.
#[test]
fn a_conflicting_directory_is_renamed_at_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    let broker = Broker::start(path, &[]);
    let mut connection = broker.connect();
    connection.create_topic("old", 1, &[]);
    let records = batch(ProducerStamp::default(), ["of old"]);
    connection.append("old", 0, records);
    wait_until("the topic id is stored", || path.join("old-0/partition.metadata").exists());

    let copied = std::process::Command::new("cp")
        .args(["-r", "old-0", "new-0"])
        .current_dir(path)
        .status()
        .unwrap();
    assert!(copied.success());
    connection.create_topic("new", 1, &[]);
    let records = batch(ProducerStamp::default(), ["of new"]);
    let refused = connection.produce("new", 0, records.clone()).unwrap();
    assert_eq!(refused.error_code, ErrorCode::KafkaStorageError.code());
    assert!(broker.stop());

    let broker = Broker::start(path, &[]);
    let mut connection = broker.connect();
    let produced = connection.produce("new", 0, records).unwrap();
    assert_eq!((produced.error_code, produced.base_offset), (0, 0));
    assert!(stray_of(path, "new-0").is_some());
    assert!(broker.stop());
}

#[test]
fn a_partition_directory_that_was_moved_is_served_through_a_link_or_offline_but_never_empty() {
    const OFFLINE: (i16, i64) = (ErrorCode::KafkaStorageError.code(), -1);
    let dir = tempfile::tempdir().unwrap();
    let disk = tempfile::tempdir().unwrap();
    let link = dir.path().join("t-0");
    let moved = disk.path().join("t-0");
    let broker = Broker::start(dir.path(), &[]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    let record = || batch(ProducerStamp::default(), ["a"]);
    connection.append("t", 0, record());
    assert!(broker.stop());

    // This returns the error code and the offset of a write. An empty text matches any log line.
    let restart_and_write = |logged: &str| {
        let broker = Broker::start(dir.path(), &[]);
        let mut connection = broker.connect();
        let produced = connection.produce("t", 0, record()).unwrap();
        broker.wait_for_log(logged);
        assert!(broker.stop());
        (produced.error_code, produced.base_offset)
    };

    std::fs::rename(&link, &moved).unwrap();
    assert_eq!(restart_and_write("t-0 is missing or empty"), OFFLINE);

    let mount_point = disk.path().join("unmounted");
    symlink(&mount_point, &link).unwrap();
    assert_eq!(restart_and_write("t-0 is a broken link"), OFFLINE);

    std::fs::create_dir(&mount_point).unwrap();
    assert_eq!(restart_and_write("t-0 is missing or empty"), OFFLINE);

    std::fs::rename(&moved, &mount_point).unwrap();
    assert_eq!(restart_and_write(""), (0, 1));

    // A single segment may be a link, too.
    let segment = link.join(format!("{:020}.log", 0));
    std::fs::rename(&segment, &moved).unwrap();
    symlink(&moved, &segment).unwrap();
    assert_eq!(restart_and_write(""), (0, 2));
}
