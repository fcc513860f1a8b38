//! On a full disk, produce fails with KAFKA_STORAGE_ERROR and acknowledged records stay readable. Produce resumes
//! without a restart once an operator frees space.
//!
//! The disk is a small filesystem, and mounting it needs root. Without root the tests are skipped, or fail if the
//! variable `CI` is set.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_engine::{BatchIter, ProducerStamp, RecordIter};
use millrace_net::ErrorCode;

use crate::support::{
    Broker, Connection, MILLRACE, backends, batch, replicas, wait_until, with_settings,
};

/// Size of the filesystem, MiB.
const DISK_MIB: u32 = 64;
/// Bytes of a record's value. Its first eight are the record's number.
const VALUE_BYTES: usize = 1000;
/// Records of a batch.
const RECORDS: i64 = 50;
/// Kafka's KAFKA_STORAGE_ERROR.
const STORAGE_ERROR: i16 = 56;

/// How space is freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    /// `retention.bytes` deletes segments.
    Retention,
    /// DeleteRecords on the partition that filled the disk.
    DeleteRecords,
    /// DeleteTopics on the topic that filled the disk. Later records go to another topic.
    DeleteTopics,
}

/// The type of the small filesystem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filesystem {
    Tmpfs,
    /// In a file, through a loop device.
    Ext4,
}

/// A temporary filesystem, unmounted when dropped.
pub(crate) struct Disk {
    dir: tempfile::TempDir,
    /// Holds the image of an ext4.
    _image: tempfile::TempDir,
}

impl Disk {
    /// `None` where mounting is not possible.
    pub(crate) fn mount(filesystem: Filesystem) -> Option<Self> {
        let dir = tempfile::tempdir().ok()?;
        let image = tempfile::tempdir().ok()?;
        let size = format!("size={DISK_MIB}m");
        let succeeds = |program: &str, arguments: &[&str]| {
            Command::new(program)
                .args(arguments)
                .output()
                .is_ok_and(|output| output.status.success())
        };

        let path = dir.path().to_str()?;
        let is_mounted = match filesystem {
            Filesystem::Tmpfs => succeeds("mount", &["-t", "tmpfs", "-o", &size, "tmpfs", path]),
            Filesystem::Ext4 => {
                let file = image.path().join("image");
                let file = file.to_str()?;
                succeeds("truncate", &["-s", &format!("{DISK_MIB}M"), file])
                    && succeeds("mkfs.ext4", &["-q", "-F", "-m", "0", file])
                    && succeeds("mount", &["-o", "loop", file, path])
            }
        };
        if !is_mounted {
            return None;
        }
        Some(Self { dir, _image: image })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The unmount is lazy because a dying broker may still hold files open.
        let _ = Command::new("umount").arg("-l").arg(self.dir.path()).status();
    }
}

/// Builds a batch whose values start with consecutive numbers from `first` on.
fn numbered_batch(first: i64) -> Bytes {
    let value = |number: i64| {
        let mut value = number.to_be_bytes().to_vec();
        value.resize(VALUE_BYTES, 7);
        value
    };
    batch(ProducerStamp::default(), (first..first + RECORDS).map(value))
}

/// A partition that is filled with numbered records.
struct Partition {
    topic: &'static str,
    /// Records below this number are acknowledged.
    acknowledged: i64,
}

impl Partition {
    /// Produces until the disk is full or `records` are acknowledged, and returns the last error code.
    fn fill(&mut self, connection: &mut Connection, records: i64) -> i16 {
        let end = self.acknowledged + records;
        while self.acknowledged < end {
            let produced =
                connection.produce(self.topic, 0, numbered_batch(self.acknowledged)).unwrap();
            if produced.error_code != 0 {
                return produced.error_code;
            }
            assert_eq!(produced.base_offset, self.acknowledged, "numbers and offsets agree");
            self.acknowledged += RECORDS;
        }
        0
    }

    /// Reads the whole log and checks that it holds exactly the acknowledged records, at their offsets.
    fn read_back(&self, connection: &mut Connection) {
        let start = connection.fetch(self.topic, 0, self.acknowledged).unwrap();
        assert_eq!(start.error_code, 0);
        assert_eq!(start.high_watermark, self.acknowledged, "nothing beyond what was acknowledged");

        let mut offset = start.log_start_offset;
        while offset < self.acknowledged {
            let response = connection.fetch(self.topic, 0, offset).unwrap();
            if response.error_code == ErrorCode::OffsetOutOfRange.code() {
                let end = connection.fetch(self.topic, 0, self.acknowledged).unwrap();
                assert!(end.log_start_offset > offset, "only retention may remove offset {offset}");
                offset = end.log_start_offset;
                continue;
            }
            assert_eq!(response.error_code, 0, "{} at offset {offset}", self.topic);

            let records = response.records.unwrap_or_default();
            let before = offset;
            for view in BatchIter::new(&records) {
                assert!(view.has_valid_crc(), "wrong CRC at {offset}");
                for record in RecordIter::new(view.records(), view.header.record_count) {
                    let record = record.unwrap();
                    let record_offset = view.header.base_offset.0 + i64::from(record.offset_delta);
                    let number = record.value.unwrap()[..8].try_into().unwrap();
                    assert_eq!(
                        i64::from_be_bytes(number),
                        record_offset,
                        "a gap or a repeat at {record_offset}"
                    );
                    offset = offset.max(record_offset + 1);
                }
            }
            assert!(offset > before, "nothing at offset {offset}, acknowledged");
        }
    }
}

fn make_room(connection: &mut Connection, remedy: Remedy, partition: &Partition) {
    match remedy {
        // The topic's `retention.bytes` takes effect at the next periodic check.
        Remedy::Retention => {}
        Remedy::DeleteRecords => {
            connection.delete_records(partition.topic, 0, partition.acknowledged / 2);
        }
        Remedy::DeleteTopics => {
            connection.delete_topic(partition.topic);
        }
    }
}

/// Produces until a batch is accepted again, and returns how long that took.
fn wait_for_room(connection: &mut Connection, partition: &mut Partition) -> Duration {
    let started = Instant::now();
    wait_until("the disk has room", || match partition.fill(connection, RECORDS) {
        0 => true,
        STORAGE_ERROR => false,
        other => panic!("error {other} while the disk is full"),
    });
    started.elapsed()
}

fn mount_or_skip(filesystem: Filesystem) -> Option<Disk> {
    let disk = Disk::mount(filesystem);
    if disk.is_none() {
        let reason = format!("cannot mount a {filesystem:?} of {DISK_MIB} MiB (this needs root)");
        assert!(std::env::var_os("CI").is_none(), "{reason}");
        println!("skipped: {reason}");
    }
    disk
}

/// Checks that a full disk rejects writes but loses no acknowledged record, and that writes resume
/// after `remedy` has freed space.
fn fill_disk_and_recover(filesystem: Filesystem, remedy: Remedy, backend: &str, contract: &str) {
    let Some(disk) = mount_or_skip(filesystem) else { return };
    let common = ["--io-backend", backend, "--set", "millrace.wal.bytes=1048576"];
    let arguments = with_settings(
        &common,
        &["log.initial.task.delay.ms=1000", "log.retention.check.interval.ms=1000"],
    );

    // Retention begins only after the restart, so that the disk fills however slow the producer is.
    let without_retention = with_settings(
        &common,
        &["log.initial.task.delay.ms=3600000", "log.retention.check.interval.ms=3600000"],
    );
    let mut broker = Broker::start(disk.path(), &without_retention);
    let mut connection = broker.connect();

    let retention = if remedy == Remedy::Retention { "33554432" } else { "-1" };
    let configs = [
        ("segment.bytes", "4194304"),
        ("millrace.durability", contract),
        ("retention.ms", "-1"),
        ("retention.bytes", retention),
        ("file.delete.delay.ms", "1000"),
    ];
    connection.create_topic("big", 1, &configs);
    connection.create_topic("small", 1, &configs);

    let mut small = Partition { topic: "small", acknowledged: 0 };
    assert_eq!(small.fill(&mut connection, 10 * RECORDS), 0);
    let mut big = Partition { topic: "big", acknowledged: 0 };
    let error = big.fill(&mut connection, 10_000 * RECORDS);
    assert_eq!(error, STORAGE_ERROR, "the disk ends before the records do");
    let full_at = big.acknowledged;

    // The disk is full. Both partitions serve their records over old and new connections.
    for _ in 0..2 {
        big.read_back(&mut connection);
        small.read_back(&mut connection);
        connection = broker.connect();
        connection.metadata().unwrap();
    }

    // A broker that starts on the full disk also serves all records and rejects produce.
    drop(connection);
    broker.kill();
    broker = Broker::start(disk.path(), &arguments);
    connection = Connection::open(broker.address).expect("the broker starts on a full disk");
    big.read_back(&mut connection);
    small.read_back(&mut connection);
    if remedy != Remedy::Retention {
        assert_eq!(big.fill(&mut connection, 10_000 * RECORDS), STORAGE_ERROR, "still full");
        big.read_back(&mut connection);
    }

    make_room(&mut connection, remedy, &big);
    let refilled = if remedy == Remedy::DeleteTopics { &mut small } else { &mut big };
    let waited = wait_for_room(&mut connection, refilled);
    // More than one batch must succeed. The first may have fitted into allocated space, and the test cannot see
    // when the files are deleted.
    let end = refilled.acknowledged + 100 * RECORDS;
    while refilled.acknowledged < end {
        wait_for_room(&mut connection, refilled);
    }

    let mut remaining = vec![&small];
    if remedy != Remedy::DeleteTopics {
        remaining.push(&big);
    }
    for partition in &remaining {
        partition.read_back(&mut connection);
    }
    assert!(broker.is_up());
    println!(
        "{filesystem:?}, {remedy:?}, {backend}, {contract}: full after {full_at} records of {VALUE_BYTES} bytes, \
         produce goes on {waited:?} after room was asked for"
    );

    // Acknowledged records also survive a kill.
    drop(connection);
    broker.kill();
    let broker = Broker::start(disk.path(), &arguments);
    let mut connection = broker.connect();
    for partition in &remaining {
        partition.read_back(&mut connection);
    }
    assert!(broker.stop(), "it stops cleanly");
}

fn check_remedy(remedy: Remedy) {
    for backend in backends() {
        for filesystem in [Filesystem::Tmpfs, Filesystem::Ext4] {
            fill_disk_and_recover(filesystem, remedy, backend, "page-cache");
        }
    }
}

#[test]
fn a_full_disk_rejects_produce_until_retention_frees_space_on_each_driver() {
    check_remedy(Remedy::Retention);
}

#[test]
fn a_full_disk_rejects_produce_until_records_are_deleted_on_each_driver() {
    check_remedy(Remedy::DeleteRecords);
}

#[test]
fn a_full_disk_rejects_produce_until_a_topic_is_deleted_on_each_driver() {
    check_remedy(Remedy::DeleteTopics);
}

#[test]
fn a_full_disk_rejects_produce_to_synced_topics_on_each_driver() {
    for backend in backends() {
        fill_disk_and_recover(Filesystem::Ext4, Remedy::DeleteRecords, backend, "group-commit");
    }
}

#[test]
fn the_controller_of_two_nodes_stops_leading_on_a_full_disk_and_rejoins_with_room() {
    let Some(disk) = mount_or_skip(Filesystem::Tmpfs) else { return };
    let other = tempfile::tempdir().unwrap();
    let first = Broker::start(disk.path(), &[]);
    let second = Broker::start(other.path(), &["--join", &first.address.to_string()]);
    replicas::create(first.address, &[1, 2]);
    replicas::produce(first.address, &numbered_batch(0));

    let filler = disk.path().join("filler");
    std::fs::write(&filler, vec![0; (DISK_MIB as usize) << 20]).expect_err("it fills the disk");
    // Broker 2 becomes the leader, and is the only replica in sync.
    replicas::await_state(second.address, 2, 1);
    for round in 1..20 {
        replicas::produce(second.address, &numbered_batch(round * RECORDS));
        assert_eq!(replicas::state(second.address), Some((2, 1)));
    }

    std::fs::remove_file(filler).unwrap();
    replicas::await_state(second.address, 2, 2);
}

#[test]
fn doctor_names_the_topic_that_filled_the_disk_and_trim_frees_it() {
    let Some(disk) = mount_or_skip(Filesystem::Tmpfs) else { return };
    let broker = Broker::start(disk.path(), &["--set", "millrace.wal.bytes=1048576"]);
    let mut connection = broker.connect();
    connection.create_topic(
        "big",
        1,
        &[("segment.bytes", "4194304"), ("file.delete.delay.ms", "0")],
    );
    assert_eq!(
        Partition { topic: "big", acknowledged: 0 }.fill(&mut connection, 10_000 * RECORDS),
        STORAGE_ERROR
    );

    let run = |line: &str| {
        let mut command = Command::new(MILLRACE);
        command.args(line.split(' ')).arg(format!("-b{}", broker.address)).output().unwrap()
    };
    wait_until("the disk is reported", || {
        let report = String::from_utf8(run("doctor").stdout).unwrap();
        report.contains("[disk-full]") && report.contains("largest topic is big")
    });

    for line in ["topic trim big --before -100 --execute", "doctor --wait 60"] {
        let output = run(line);
        assert!(output.status.success(), "{output:?}");
    }
}
