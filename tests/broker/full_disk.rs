//! On a full disk, produce fails with KAFKA_STORAGE_ERROR and acknowledged records stay readable. Produce resumes
//! without a restart once an operator frees space.

use std::io::{Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_engine::{BatchIter, ProducerStamp, RecordIter};
use millrace_net::ErrorCode;
use millrace_uring::sys;

use crate::support::{
    Broker, Cluster, Connection, Filesystem, NodeConfig, PLACED, PartitionState, Resource, Volume,
    backends, batch, wait_until, with_settings,
};

/// The free space of a new volume, MiB.
const FREE_MIB: u64 = 32;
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

/// Creates a volume with about [`FREE_MIB`] of space. Returns `None` if the test must be skipped.
fn small_volume(filesystem: Filesystem) -> Option<Volume> {
    let volume = Volume::create(filesystem, if filesystem == Filesystem::Xfs { 320 } else { 64 })?;
    occupy(&volume, "ballast", FREE_MIB << 20);
    Some(volume)
}

fn free_bytes(volume: &Volume) -> u64 {
    sys::fs_info_at(volume.path()).unwrap().bytes_free
}

/// Creates a file that leaves this much space, as another program would.
pub(crate) fn occupy(volume: &Volume, name: &str, remaining_bytes: u64) {
    let mut file = std::fs::File::create(volume.path().join(name)).unwrap();
    let bytes = free_bytes(volume).saturating_sub(remaining_bytes.max(2 << 20)).max(1);
    sys::allocate(file.as_fd(), 0, bytes).unwrap();

    if remaining_bytes == 0 {
        file.seek(SeekFrom::Start(bytes)).unwrap();
        while file.write_all(&[0; 4096]).is_ok() {}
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

/// Checks that a full disk rejects writes but loses no acknowledged record, and that writes resume
/// after `remedy` has freed space.
fn fill_disk_and_recover(filesystem: Filesystem, remedy: Remedy, backend: &str, contract: &str) {
    let Some(disk) = small_volume(filesystem) else { return };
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

    let retention = if remedy == Remedy::Retention { "8388608" } else { "-1" };
    let configs =
        [("millrace.durability", contract), ("retention.ms", "-1"), ("retention.bytes", retention)];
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
    // The remedies pair the drivers with different filesystems.
    let filesystems = Filesystem::ALL.into_iter().cycle().skip(remedy as usize);
    for (backend, filesystem) in backends().into_iter().zip(filesystems) {
        fill_disk_and_recover(filesystem, remedy, backend, "page-cache");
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
    let Some(disk) = small_volume(Filesystem::Ext4) else { return };
    let cluster = Cluster::of([NodeConfig::new(&[]).in_dir(disk.path()), NodeConfig::new(&[])]);
    cluster.client().create_topic_on(PLACED, &[1, 2], &[]);
    cluster.client().append(PLACED, &numbered_batch(0));

    occupy(&disk, "filler", 0);
    let client = cluster.node(2).client();
    client.await_state(PLACED, 2, 1);
    for round in 1..20 {
        client.append(PLACED, &numbered_batch(round * RECORDS));
        assert_eq!(client.state(PLACED, 0), Some(PartitionState { leader: 2, in_sync: 1 }));
    }

    std::fs::remove_file(disk.path().join("filler")).unwrap();
    client.await_state(PLACED, 2, 2);
}

#[test]
fn doctor_names_the_topic_that_filled_the_disk_and_trim_frees_it() {
    let Some(disk) = small_volume(Filesystem::Ext4) else { return };
    let broker = Broker::start(disk.path(), &["--set", "millrace.wal.bytes=1048576"]);
    let mut connection = broker.connect();
    connection.create_topic("big", 1, &[]);
    assert_eq!(
        Partition { topic: "big", acknowledged: 0 }.fill(&mut connection, 10_000 * RECORDS),
        STORAGE_ERROR
    );

    let run = |line| broker.command(line).output().unwrap();
    wait_until("the disk is reported", || {
        let report = String::from_utf8(run("doctor").stdout).unwrap();
        report.contains("[disk-full]") && report.contains("largest topic is big")
    });

    for line in ["topic trim big --before -100 --execute", "doctor --wait 60"] {
        let output = run(line);
        assert!(output.status.success(), "{output:?}");
    }
}

fn await_success(broker: &Broker, line: &str) {
    wait_until(line, || broker.command(line).output().unwrap().status.success());
}

/// Starts three voters, each on a volume of its own, with [`PLACED`] on these brokers.
fn start_on_volumes(replicas: &[i32]) -> Option<([Volume; 3], Cluster)> {
    let volumes = [
        small_volume(Filesystem::Ext4)?,
        small_volume(Filesystem::Xfs)?,
        small_volume(Filesystem::Ext4)?,
    ];
    let settings = ["offsets.topic.num.partitions=3", "millrace.group.metrics.interval.ms=100"];
    let arguments = with_settings(&["--shards", "2"], &settings);

    let cluster =
        Cluster::of(volumes.iter().map(|volume| NodeConfig::new(&arguments).in_dir(volume.path())));
    cluster.client().create_topic_on(PLACED, replicas, &[]);
    Some((volumes, cluster))
}

#[test]
fn a_cluster_whose_disks_fill_together_serves_groups_and_trims() {
    let Some((volumes, cluster)) = start_on_volumes(&[1, 2, 3]) else { return };
    let first = cluster.node(1);
    await_success(first, "topic alter placed --set min.insync.replicas=2");
    cluster.client().append(PLACED, &numbered_batch(0));

    for (node, volume) in cluster.nodes.iter().zip(&volumes) {
        occupy(volume, "filler", 3 << 20);
        node.wait_for_log("the disk is full, so producers are refused");
    }
    for node in &cluster.nodes {
        assert_ne!(node.connect().produce(PLACED, 0, numbered_batch(0)).unwrap().error_code, 0);
    }

    await_success(first, "consume placed --group readers");
    assert_eq!(
        first.command("consume placed --group readers").output().unwrap().stdout,
        b"",
        "the offset was committed"
    );
    assert!(first.client().state(PLACED, 0).is_some_and(|state| state.in_sync >= 2));
    await_success(first, "topic trim placed --before end --execute");
}

#[test]
fn trim_frees_all_disks_of_a_full_cluster_that_has_crashed() {
    let Some((volumes, mut cluster)) = start_on_volumes(&[1, 2, 3]) else { return };
    for round in 0..200 {
        cluster.client().append(PLACED, &numbered_batch(round * RECORDS));
    }
    for volume in &volumes {
        occupy(volume, "filler", 3 << 20);
    }

    cluster.crash_and_restart();
    wait_until("all disks have space", || {
        // Until two replicas are in sync, the end is the checkpointed high watermark.
        await_success(cluster.node(1), "topic trim placed --before end --execute");
        volumes.iter().all(|volume| free_bytes(volume) > 8 << 20)
    });
}

#[test]
fn retention_by_disk_does_not_delete_records_for_preallocated_blocks() {
    const PARTITIONS: i32 = 30;
    let Some(volume) = Volume::create(Filesystem::Ext4, 64) else { return };
    let broker = Broker::start(volume.path(), &["--set", "millrace.retention.disk.percent=50"]);
    let mut connection = broker.connect();
    connection.create_topic("wide", PARTITIONS, &[]);
    let free_before = free_bytes(&volume);

    // These are 12 MB. Each partition would also preallocate 1 MiB.
    for round in 0..8 {
        for partition in 0..PARTITIONS {
            connection.append("wide", partition, numbered_batch(round * RECORDS));
        }
    }
    assert!(free_before - free_bytes(&volume) < 16 << 20);
    assert_eq!(broker.metric("millrace_retention_disk_deleted_bytes_total"), 0);
}

#[test]
fn voters_without_a_free_block_restart_elect_a_leader_and_delete_a_topic() {
    let Some((volumes, mut cluster)) = start_on_volumes(&[1, 2, 3]) else { return };
    for round in 0..200 {
        cluster.client().append(PLACED, &numbered_batch(round * RECORDS));
    }
    for volume in &volumes {
        occupy(volume, "filler", 0);
    }

    cluster.crash_and_restart();
    await_success(cluster.node(1), "topic delete placed");
    wait_until("all disks have space", || {
        volumes.iter().all(|volume| free_bytes(volume) > 8 << 20)
    });
    assert!(cluster.nodes.iter_mut().all(|node| node.is_up()));
}

#[test]
fn retention_by_disk_names_the_fullest_disk_and_the_groups_that_missed_records() {
    // Node 3 coordinates one of the groups, and has no replica. The follower's disk is the fuller one.
    let Some((_volumes, cluster)) = start_on_volumes(&[1, 2]) else { return };
    let first = cluster.node(1);
    cluster.client().append(PLACED, &numbered_batch(0));
    let groups = ["a", "b", "c"];
    for group in groups {
        await_success(first, &format!("consume placed --group {group}"));
    }

    first
        .connect()
        .set_configs(Resource::AllBrokers, &[("millrace.retention.disk.percent", Some("95"))]);
    for round in 1..800 {
        cluster.client().append(PLACED, &numbered_batch(round * RECORDS));
    }

    first.wait_for_log("deleted records because the disk has reached");
    assert!(first.metric("millrace_retention_disk_deleted_bytes_total") > 0);
    cluster.node(2).wait_for_log("deleted records because the leader has deleted them");
    for command in ["doctor", "topic describe placed"] {
        let output = String::from_utf8(first.command(command).output().unwrap().stdout).unwrap();
        assert!(output.contains("retention by disk: the disk of"), "{output}");
    }
    for group in groups {
        let line = format!("records were deleted before group {group} had read them");
        wait_until(&line, || cluster.nodes.iter().any(|node| node.has_logged(&line)));
    }
}

#[test]
fn retention_by_disk_drops_tiered_copies_first_and_they_are_read_without_a_free_block() {
    let Some(disk) = small_volume(Filesystem::Ext4) else { return };
    let store = tempfile::tempdir().unwrap();
    let url = format!("millrace.tier.url=file://{}", store.path().display());
    let broker = Broker::start(disk.path(), &with_settings(&[], &[&url]));
    let mut connection = broker.connect();
    connection.create_topic(
        "tiered",
        1,
        &[("remote.storage.enable", "true"), ("retention.ms", "-1")],
    );
    connection.create_topic("plain", 1, &[("retention.ms", "-1")]);

    let mut partitions = ["plain", "tiered"].map(|topic| Partition { topic, acknowledged: 0 });
    for partition in &mut partitions {
        assert_eq!(partition.fill(&mut connection, 230 * RECORDS), 0);
    }
    connection
        .set_configs(Resource::AllBrokers, &[("millrace.retention.disk.percent", Some("80"))]);
    broker.wait_for_log("dropped local copies of tiered records");
    connection.set_configs(Resource::AllBrokers, &[("millrace.retention.disk.percent", None)]);
    assert_eq!(broker.metric("millrace_retention_disk_deletions_total"), 0);

    occupy(&disk, "filler", 0);
    wait_until("the first records are downloaded", || {
        connection.fetch("tiered", 0, 0).unwrap().records.is_some_and(|records| !records.is_empty())
    });
}
