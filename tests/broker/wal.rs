//! The write-ahead log. To simulate a power failure, a test kills the broker and removes the unsynced data from its
//! logs.

use std::fs;
use std::path::{Path, PathBuf};

use millrace_engine::ProducerStamp;
use millrace_engine::wal::{format, scan};
use millrace_net::ErrorCode;

use crate::support::{
    ANY_PORT, Broker, Connection, Filesystem, Resource, Volume, backends, batch, millrace,
    wait_until,
};

const SYNCED: &[(&str, &str)] = &[("millrace.durability", "group-commit")];
const SMALL_WAL: [&str; 2] = ["--set", "millrace.wal.bytes=1048576"];

fn start(dir: &Path, arguments: &[&str]) -> (Broker, Connection) {
    let broker = Broker::start(dir, &[&SMALL_WAL, arguments].concat());
    let connection = broker.connect();
    (broker, connection)
}

fn wals(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "wal")).collect()
}

fn segment(dir: &Path, partition: i32) -> PathBuf {
    dir.join(format!("t-{partition}/00000000000000000000.log"))
}

fn produce(connection: &mut Connection, partition: i32, value: &str) {
    let records = batch(ProducerStamp::default(), [value.repeat(100)]);
    connection.append("t", partition, records);
}

fn read(connection: &mut Connection, partition: i32) -> Vec<u8> {
    let response = connection.fetch("t", partition, 0).unwrap();
    assert_eq!(response.error_code, 0, "partition {partition}");
    response.records.unwrap_or_default().to_vec()
}

fn wal_writes(broker: &Broker) -> u64 {
    broker.metric("millrace_wal_writes_total")
}

/// Writes to each partition until the write-ahead log holds a batch, then simulates a power failure. Returns what
/// each partition acknowledged.
fn lose_power(dir: &Path, partitions: i32, arguments: &[&str]) -> Vec<Vec<u8>> {
    let (broker, mut connection) = start(dir, arguments);
    connection.create_topic("t", partitions, SYNCED);

    let mut logs = Vec::new();
    for partition in 0..partitions {
        let before = wal_writes(&broker);
        let mut synced = Vec::new();
        wait_until("the write-ahead log takes a batch", || {
            synced = read(&mut connection, partition);
            produce(&mut connection, partition, "acknowledged");
            wal_writes(&broker) > before
        });
        logs.push((synced, read(&mut connection, partition)));
    }

    broker.kill();
    // Each segment loses its last batch, which then exists only in the write-ahead log.
    for (partition, (synced, acknowledged)) in (0..).zip(&mut logs) {
        if partition % 2 == 1 {
            // The file length reached the disk, but the pages did not.
            synced.resize(acknowledged.len(), 0);
        }
        fs::write(segment(dir, partition), synced).unwrap();
    }

    // These files would claim that the page cache of this boot still holds the data.
    for shard in 0..3 {
        fs::remove_file(dir.join(format!("millrace-shard-{shard}.checkpoint"))).ok();
    }
    logs.into_iter().map(|(_, acknowledged)| acknowledged).collect()
}

#[test]
fn lost_writes_are_replayed_after_a_change_of_shards_settings_and_path_on_each_driver() {
    for backend in backends() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        let moved = root.path().join("moved");
        let logs = lose_power(&dir, 6, &["--io-backend", backend, "--shards", "3"]);
        assert_eq!(wals(&dir).len(), 1);

        fs::rename(&dir, &moved).unwrap();
        let changed = ["--io-backend", backend, "--shards", "2", "--set", "millrace.wal.bytes=0"];
        let (broker, mut connection) = start(&moved, &changed);

        for (partition, log) in (0..).zip(&logs) {
            assert_eq!(&read(&mut connection, partition), log, "{backend}, {partition}");
            produce(&mut connection, partition, "more");
        }
        // Each of the two shards restores one batch for each of its three partitions.
        broker.wait_for_log("restored 3 batches from the write-ahead log");
        assert!(wals(&moved).is_empty());
    }
}

/// Earlier versions have one file for each shard, in the same format. There are more than ten here
/// because of <https://github.com/sbtourist/Journal.IO/issues/15>.
#[test]
fn the_files_of_each_shard_of_an_earlier_version_are_replayed_and_removed() {
    const SHARDS: i32 = 12;
    let dir = tempfile::tempdir().unwrap();
    let logs = lose_power(dir.path(), 2 * SHARDS, &["--shards", "3"]);

    let shared = wals(dir.path()).remove(0);
    let content = scan::decode(&fs::read(&shared).unwrap().into()).unwrap();
    fs::remove_file(shared).unwrap();
    for shard in 0..SHARDS {
        let mut tails = content.tails.clone();
        tails.retain(|log, _| log.index % SHARDS == shard);
        let path = dir.path().join(format!("millrace-{shard:016x}.wal"));
        fs::write(path, format::encode(&tails)).unwrap();
    }

    let (broker, mut connection) = start(dir.path(), &["--shards", "3"]);
    for (partition, log) in (0..).zip(&logs) {
        assert_eq!(&read(&mut connection, partition), log, "partition {partition}");
    }

    wait_until("a new write-ahead log takes batches", || {
        (0..2 * SHARDS).for_each(|partition| produce(&mut connection, partition, "more"));
        wal_writes(&broker) > 0
    });
    assert_eq!(wals(dir.path()).len(), 1);
}

#[test]
fn the_wal_grows_with_the_partitions_of_all_shards() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &["--shards", "3"]);
    // Each partition counts 512 KiB, so those of one or two shards would fit in 64 MiB.
    broker.connect().create_topic("t", 129, SYNCED);

    wait_until("there is one write-ahead log of 128 MiB", || {
        let lengths = wals(dir.path()).into_iter().filter_map(|path| fs::metadata(path).ok());
        lengths.map(|metadata| metadata.len() >> 20).eq([128])
    });
    assert!(broker.stop());
    assert!(wals(dir.path()).is_empty());
    assert!(dir.path().join(".kafka_cleanshutdown").exists());
}

#[test]
fn no_wal_exists_without_synced_topics_or_after_a_clean_stop() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut connection) = start(dir.path(), &[]);
    connection.create_topic("t", 1, &[]);
    produce(&mut connection, 0, "cached");
    assert!(wals(dir.path()).is_empty());

    connection.set_configs(Resource::Topic("t"), &[("flush.messages", Some("1"))]);
    // Each batch has 50 kB, so about 20 of them fill the write-ahead log of 1 MiB.
    wait_until("the write-ahead log has wrapped three times", || {
        produce(&mut connection, 0, &"x".repeat(500));
        wal_writes(&broker) > 60
    });
    // The file has not grown beyond its capacity and its two header pages.
    assert_eq!(fs::metadata(&wals(dir.path())[0]).unwrap().len(), (1 << 20) + 8192);

    assert!(broker.stop());
    assert!(wals(dir.path()).is_empty());
    assert!(dir.path().join(".kafka_cleanshutdown").exists());
}

#[test]
fn a_failed_replay_affects_only_its_log_and_completes_later() {
    let dir = tempfile::tempdir().unwrap();
    let logs = lose_power(dir.path(), 2, &[]);
    let file = segment(dir.path(), 0);
    let hidden = dir.path().join("hidden");
    fs::rename(&file, &hidden).unwrap();
    // A directory in the segment's place makes the replay of partition 0 fail.
    fs::create_dir(&file).unwrap();

    let (broker, mut connection) = start(dir.path(), &[]);
    assert_eq!(
        connection.fetch("t", 0, 0).unwrap().error_code,
        ErrorCode::KafkaStorageError.code()
    );
    assert_eq!(read(&mut connection, 1), logs[1]);
    broker.wait_for_log("is kept for the next start");
    assert!(broker.stop());

    fs::remove_dir(&file).unwrap();
    fs::rename(&hidden, &file).unwrap();
    let (_broker, mut connection) = start(dir.path(), &[]);
    assert_eq!(read(&mut connection, 0), logs[0]);
}

#[test]
fn replay_does_not_overwrite_what_another_program_wrote_after_the_crash() {
    let dir = tempfile::tempdir().unwrap();
    lose_power(dir.path(), 1, &[]);
    let wal = wals(dir.path()).remove(0);
    let hidden = dir.path().join("hidden");
    // Without the write-ahead log, the next broker acts like a program that does not know it.
    fs::rename(&wal, &hidden).unwrap();

    let (broker, mut connection) = start(dir.path(), &[]);
    produce(&mut connection, 0, "of the other");
    let foreign_log = read(&mut connection, 0);
    assert!(broker.stop());

    fs::rename(&hidden, &wal).unwrap();
    let (broker, mut connection) = start(dir.path(), &[]);
    assert_eq!(read(&mut connection, 0), foreign_log);
    broker.wait_for_log("the log differs from the write-ahead log");
}

#[test]
fn records_of_a_deleted_topic_are_not_replayed_into_its_successor() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut connection) = start(dir.path(), &[]);
    connection.create_topic("t", 1, SYNCED);
    produce(&mut connection, 0, "deleted");

    connection.delete_topic("t");
    wait_until("the partition's directory is removed", || !dir.path().join("t-0").exists());
    connection.create_topic("t", 1, SYNCED);
    broker.kill();

    let (_broker, mut connection) = start(dir.path(), &[]);
    assert_eq!(read(&mut connection, 0), b"");
}

#[test]
fn more_logs_than_descriptors_are_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let logs = lose_power(dir.path(), 100, &["--shards", "1"]);

    let broker = Broker::start_with_files(80, dir.path(), &["--shards", "1"]);
    wait_until("the write-ahead log is replayed", || wals(dir.path()).is_empty());
    broker.kill();

    for (partition, log) in (0..).zip(&logs) {
        assert_eq!(&fs::read(segment(dir.path(), partition)).unwrap(), log);
    }
}

#[test]
fn a_corrupt_wal_stops_startup_and_an_empty_one_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let logs = lose_power(dir.path(), 1, &[]);
    let wal = wals(dir.path()).remove(0);
    let intact = fs::read(&wal).unwrap();
    // This overwrites both header pages.
    fs::write(&wal, [&[0xff; 8192], &intact[8192..]].concat()).unwrap();

    let mut command = millrace();
    command
        .args(SMALL_WAL)
        .args(["--listen", ANY_PORT, "--admin", "", "--data-dir"])
        .arg(dir.path());
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("header is corrupt. To start without it"),
        "{stderr}"
    );

    fs::write(&wal, intact).unwrap();
    fs::write(dir.path().join("millrace-0.wal"), b"").unwrap();
    fs::write(dir.path().join("millrace-1.wal"), vec![0; 50_000]).unwrap();
    let (_broker, mut connection) = start(dir.path(), &[]);
    assert_eq!(read(&mut connection, 0), logs[0]);
    assert!(wals(dir.path()).is_empty());
}

#[test]
fn log_verify_reports_the_wal() {
    let dir = tempfile::tempdir().unwrap();
    lose_power(dir.path(), 1, &[]);
    for path in [dir.path().to_owned(), segment(dir.path(), 0)] {
        let mut verify = millrace();
        let stderr = verify.args(["log", "verify"]).arg(path).output().unwrap().stderr;
        assert!(
            String::from_utf8_lossy(&stderr)
                .contains(".wal is a write-ahead log and is not checked")
        );
    }
}

#[test]
fn a_disk_without_room_for_a_write_ahead_log_is_logged() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 300) else { return };
    let broker = Broker::start(&volume.path().join("data"), &[]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, SYNCED);

    wait_until("the lack of space is logged", || {
        produce(&mut connection, 0, "line");
        broker.log().contains("no room for a write-ahead log, which needs 512 MiB")
    });
}
