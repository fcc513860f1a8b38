//! Compressed segments give their original records, whatever happens to the node or its disk.

mod replay;
mod space;

use std::fs;
use std::path::{Path, PathBuf};

use millrace_engine::{BatchIter, Codec, ProducerId, ProducerStamp, RecordIter};
use millrace_net::ErrorCode;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_requests as requests;

use crate::full_disk::occupy;
use crate::log_dirs::Dirs;
use crate::moves::move_request;
use crate::support::{
    Broker, Cluster, Filesystem, NodeConfig, PLACED as TOPIC, Resource, Volume, backends, batch,
    corrupt_middle, file_names, millrace, new_boot, now_ms, run, wait_until, with_settings,
};

const SETTING: &str = "millrace.segment.compression";
const SETTINGS: [&str; 4] = [
    "millrace.segment.compression=zstd",
    "millrace.segment.compression.lag.ms=0",
    "log.segment.bytes=3100000",
    "millrace.shards=2",
];
/// Each batch has one record. Ten make a block, and thirty a segment.
const VALUE_BYTES: usize = 100_000;

/// Returns a value of which a tenth does not compress.
fn value_at(offset: i64) -> Vec<u8> {
    noise(offset, VALUE_BYTES / 10).repeat(10)
}

fn noise(seed: i64, bytes: usize) -> Vec<u8> {
    let mut random = millrace_replication::random::Random::new(seed as u64);
    (0..bytes / 8).flat_map(|_| random.u64().to_be_bytes()).collect()
}

fn start(dir: &Path, arguments: &[&str]) -> Broker {
    Broker::start(dir, &with_settings(arguments, &SETTINGS))
}

/// Describes a member of a cluster that compresses.
fn config(settings: &[&str]) -> NodeConfig {
    NodeConfig::new(&with_settings(&[], &[&SETTINGS, settings].concat()))
}

fn append(broker: &Broker, offsets: std::ops::Range<i64>) {
    let mut connection = broker.connect();
    for offset in offsets {
        connection.append_with_retries(
            TOPIC,
            0,
            &batch(ProducerStamp::default(), [value_at(offset)]),
        );
    }
}

/// Checks the records of one fetch, and returns the next offset or the error code.
fn fetch(broker: &Broker, mut offset: i64) -> Result<i64, i16> {
    let response = broker.connect().fetch(TOPIC, 0, offset).unwrap();
    for view in BatchIter::new(&response.records.unwrap_or_default()) {
        assert!(view.has_valid_crc() && view.header.base_offset.0 == offset, "offset {offset}");
        let record = RecordIter::new(view.records(), 1).next().unwrap().unwrap();
        assert!(record.value.unwrap() == value_at(offset), "offset {offset}");
        offset += 1;
    }
    if response.error_code == 0 { Ok(offset) } else { Err(response.error_code) }
}

/// Checks all records from an offset on, and returns their end.
fn read_from(broker: &Broker, mut offset: i64) -> i64 {
    loop {
        let next = fetch(broker, offset).unwrap();
        if next == offset {
            return offset;
        }
        offset = next;
    }
}

fn files(log_dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let dir = log_dir.join(format!("{TOPIC}-0"));
    let names = if dir.exists() { file_names(&dir) } else { Vec::new() };
    names.iter().filter(|name| name.ends_with(suffix)).map(|name| dir.join(name)).collect()
}

/// Waits until all segments but the active one are compressed, and returns their files.
fn await_compressed(log_dir: &Path) -> Vec<PathBuf> {
    wait_until("the closed segments are compressed", || {
        files(log_dir, ".zstd.log").len() + 1 == files(log_dir, ".log").len()
    });
    files(log_dir, ".zstd.log")
}

/// Starts a broker with three compressed segments, and ten records after them.
fn start_filled(dir: &Path, arguments: &[&str]) -> Broker {
    let broker = start(dir, arguments);
    broker.connect().create_topic(TOPIC, 1, &[]);
    append(&broker, 0..100);
    assert_eq!(await_compressed(dir).len(), 3);
    broker
}

fn edit(file: &Path, change: fn(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

#[test]
fn sizes_count_stored_bytes_and_retention_counts_original_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let eager = ["log.initial.task.delay.ms=0", "log.retention.check.interval.ms=100"];
    let broker = start_filled(dir.path(), &with_settings(&[], &eager));
    let mut connection = broker.connect();

    let stored: u64 =
        files(dir.path(), ".log").iter().map(|file| file.metadata().unwrap().len()).sum();
    assert!(stored < 2_000_000, "{stored}");
    wait_until("DescribeLogDirs has the size of the files", || {
        let response = connection.request(&DescribeLogDirsRequest { topics: None }, 5).unwrap();
        response.results[0].topics[0].partitions[0].partition_size == stored as i64
    });

    connection.set_configs(Resource::Topic(TOPIC), &[("retention.bytes", Some("4000000"))]);
    wait_until("two segments are deleted", || files(dir.path(), ".log").len() == 2);
    assert_eq!(fetch(&broker, 59), Err(ErrorCode::OffsetOutOfRange.code()));
    assert_eq!(read_from(&broker, 60), 100);
}

#[test]
fn a_recovery_without_checkpoints_or_indexes_expands_no_segment() {
    let dir = tempfile::tempdir().unwrap();
    let durable = ["--set", "millrace.durability=every-batch"];
    start_filled(dir.path(), &durable).kill();

    let compressed = files(dir.path(), ".zstd.log");
    let names = file_names(dir.path()).into_iter().filter(|name| name.contains("checkpoint"));
    for file in names.map(|name| dir.path().join(name)).chain(files(dir.path(), "index")) {
        fs::remove_file(file).unwrap();
    }

    // Without the setting, an expanded segment would stay that way.
    let broker = Broker::start(dir.path(), &durable);
    assert_eq!(read_from(&broker, 0), 100);
    assert_eq!(files(dir.path(), ".zstd.log"), compressed);
}

#[test]
fn incompressible_segments_stay_and_are_remembered() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut connection = broker.connect();
    connection.create_topic(TOPIC, 1, &[]);
    for offset in 0..60 {
        connection.append(TOPIC, 0, batch(ProducerStamp::default(), [noise(offset, VALUE_BYTES)]));
    }
    append(&broker, 60..100);

    broker.await_metric("millrace_segment_compressions_total", 1);
    assert_eq!(files(dir.path(), "0.log").len(), 3);
    assert_eq!(fs::read(&files(dir.path(), "incompressible-offsets")[0]).unwrap(), b"0 60\n");
}

#[test]
fn a_directory_is_not_marked_until_a_segment_shrinks() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut connection = broker.connect();
    connection.create_topic(TOPIC, 1, &[]);
    for offset in 0..31 {
        connection.append(TOPIC, 0, batch(ProducerStamp::default(), [noise(offset, VALUE_BYTES)]));
    }

    wait_until("the segment was tried", || !files(dir.path(), "incompressible-offsets").is_empty());
    assert!(
        !fs::read_to_string(dir.path().join("meta.properties")).unwrap().contains("compressed")
    );
}

#[test]
fn a_finished_topic_compresses_its_open_segment_and_continues_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    broker.connect().create_topic(TOPIC, 1, &[]);
    append(&broker, 0..5);
    assert!(broker.stop());

    let broker = start(dir.path(), &[]);
    broker.connect().set_configs(Resource::Topic(TOPIC), &[("segment.ms", Some("1000"))]);
    wait_until("the segment is compressed", || files(dir.path(), ".zstd.log").len() == 1);
    append(&broker, 5..6);
    broker.kill();

    assert_eq!(read_from(&start(dir.path(), &[]), 0), 6);
}

#[test]
fn only_a_large_segment_closes_after_six_hours_and_the_described_limits_apply() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &with_settings(&[], &SETTINGS[..2]));
    let mut connection = broker.connect();
    for (topic, bytes) in [("quiet", 100), (TOPIC, VALUE_BYTES)] {
        connection.create_topic(topic, 1, &[]);
        for hours in (0..14).rev() {
            let timestamp = now_ms() - hours * 3_600_000;
            connection.append(
                topic,
                0,
                requests::single_record(timestamp, None, Some(&vec![7; bytes])),
            );
        }
    }

    // After a restart, the first timestamp stands for the time of the first append.
    assert!(broker.stop());
    let broker = Broker::start(dir.path(), &with_settings(&[], &SETTINGS[..2]));
    let mut connection = broker.connect();

    wait_until("the large segment is compressed", || !files(dir.path(), ".zstd.log").is_empty());
    let quiet = file_names(&dir.path().join("quiet-0"));
    assert_eq!(quiet.iter().filter(|name| name.contains(".log")).count(), 1);
    for (name, value) in [("segment.bytes", 128 << 20), ("segment.ms", 604_800_000)] {
        assert_eq!(connection.config_value(Resource::Topic(TOPIC), name), Some(value.to_string()));
    }
}

#[test]
fn the_scrub_counts_stored_bytes() {
    let dir = tempfile::tempdir().unwrap();
    assert!(start_filled(dir.path(), &[]).stop());
    let stored: u64 =
        files(dir.path(), ".log").iter().map(|file| file.metadata().unwrap().len()).sum();

    let broker = start(dir.path(), &with_settings(&[], &["millrace.scrub.interval.ms=200"]));
    wait_until("a pass ends", || broker.metric("millrace_scrub_passes_total") > 0);
    let scrubbed = broker.metric("millrace_scrub_bytes_total");
    let passes_begun = broker.metric("millrace_scrub_passes_total") + 1;
    assert!(
        (stored / 2..passes_begun * stored * 3 / 2).contains(&scrubbed),
        "{scrubbed} of {stored}"
    );
}

#[test]
fn a_merging_topic_leaves_tiny_batches_to_segment_compression() {
    let dir = tempfile::tempdir().unwrap();
    let broker =
        start(dir.path(), &with_settings(&[], &["millrace.merge.ms=1", "compression.type=zstd"]));
    let mut connection = broker.connect();
    let id = ProducerId(connection.producer_id());
    let idempotent = |base_sequence| ProducerStamp { id, epoch: 0, base_sequence };
    let plain = ProducerStamp::default();

    for (topic, tiny_codec) in [("zstd", Codec::None), ("none", Codec::Zstd)] {
        connection.create_topic(topic, 1, &[(SETTING, topic)]);
        for (stamp, bytes) in
            [(plain, 200), (idempotent(0), 200), (plain, 2000), (idempotent(1), 2000)]
        {
            connection.append(topic, 0, batch(stamp, [vec![7; bytes]]));
        }

        let records = connection.fetch(topic, 0, 0).unwrap().records.unwrap();
        let codecs: Vec<_> =
            BatchIter::new(&records).flat_map(|view| view.header.codec()).collect();
        assert_eq!(codecs, [tiny_codec, tiny_codec, Codec::Zstd, Codec::Zstd]);
    }
}

#[test]
fn a_corrupt_block_fails_only_its_own_offsets() {
    let dir = tempfile::tempdir().unwrap();
    assert!(start_filled(dir.path(), &[]).stop());
    let compressed = files(dir.path(), ".zstd.log");
    corrupt_middle(&compressed[0]);
    // These lose only their table, and their last block too.
    edit(&compressed[1], |bytes| bytes.truncate(bytes.len() - 10));
    edit(&compressed[2], |bytes| bytes.truncate(bytes.len() - 1000));

    let broker = start(dir.path(), &[]);
    for offset in 0..100 {
        let is_lost = matches!(offset, 10..20 | 80..90);
        let expected = if is_lost { Err(ErrorCode::CorruptMessage.code()) } else { Ok(true) };
        assert_eq!(fetch(&broker, offset).map(|next| next > offset), expected, "offset {offset}");
    }
    broker.await_metric("millrace_segments_corrupt", 2);
}

#[test]
fn a_compressed_file_is_kept_if_the_log_file_beside_it_differs() {
    let dir = tempfile::tempdir().unwrap();
    assert!(start_filled(dir.path(), &[]).stop());
    let compressed = files(dir.path(), ".zstd.log");
    let contents: Vec<_> = compressed.iter().flat_map(fs::read).collect();
    let decompress = || {
        let mut command = millrace();
        assert!(command.args(["log", "decompress"]).arg(dir.path()).status().unwrap().success());
    };
    decompress();
    corrupt_middle(&files(dir.path(), ".log")[1]);

    let restart = || assert_eq!(read_from(&Broker::start(dir.path(), &[]), 60), 100);
    for resolve in [&decompress as &dyn Fn(), &restart] {
        for (path, content) in compressed.iter().zip(&contents) {
            fs::write(path, content).unwrap();
        }
        resolve();

        assert!(files(dir.path(), ".zstd.log").is_empty());
        let duplicate = compressed[1].with_extension("log.duplicate");
        assert_eq!(files(dir.path(), ".duplicate"), [duplicate.as_path()]);
        fs::remove_file(duplicate).unwrap();
    }
}

#[test]
fn corrupt_and_removed_files_are_repaired_from_a_replica_and_compressed_again() {
    let cluster = Cluster::of([(); 2].map(|()| config(&["millrace.scrub.interval.ms=100"])));
    cluster.client().create_topic_on(TOPIC, &[1, 2], &[]);
    append(cluster.node(1), 0..100);

    let dirs = [1, 2].map(|id| cluster.node(id).dir());
    let [on_leader, on_follower] = dirs.map(await_compressed);
    let contents =
        |dir: &Path| -> Vec<_> { files(dir, ".zstd.log").iter().flat_map(fs::read).collect() };
    let intact = contents(dirs[0]);
    corrupt_middle(&on_leader[1]);
    fs::remove_file(&on_follower[2]).unwrap();
    // The last byte belongs to the table of blocks. The first of these files also has a corrupt block.
    for path in [&on_leader[1], &on_follower[0]] {
        let file = fs::File::options().write(true).open(path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(
            &file,
            &[0xff],
            file.metadata().unwrap().len() - 1,
        )
        .unwrap();
    }

    for dir in dirs {
        wait_until("the files are as before", || contents(dir) == intact);
    }

    // A leader steps down if its repair is slow.
    wait_until("the repaired block is served", || {
        cluster.running().any(|node| fetch(node, 40).is_ok_and(|next| next > 40))
    });
}

#[test]
fn a_move_copies_the_compressed_files_and_marks_their_destination() {
    let dirs = Dirs::new();
    let broker = dirs.start_with(&["a", "b"], &with_settings(&[], &SETTINGS));
    let mut connection = broker.connect();
    connection.request(&move_request(&dirs.path("a"), TOPIC, vec![0]), 2).unwrap();
    connection.create_topic(TOPIC, 1, &[]);
    append(&broker, 0..100);
    await_compressed(&dirs.path("a"));

    connection.set_configs(Resource::Topic(TOPIC), &[(SETTING, Some("none"))]);
    connection.request(&move_request(&dirs.path("b"), TOPIC, vec![0]), 2).unwrap();
    broker.await_metric("millrace_log_dir_moves_total", 1);

    assert_eq!(files(&dirs.path("b"), ".zstd.log").len(), 3);
    assert_eq!(read_from(&broker, 0), 100);
    wait_until("the destination is marked", || {
        fs::read_to_string(dirs.path("b").join("meta.properties")).unwrap().contains("compressed")
    });

    assert!(broker.stop());
    let decompress = |names: &[&str]| {
        let paths = names.iter().map(|name| dirs.path(name));
        millrace().args(["log", "decompress"]).args(paths).output().unwrap()
    };
    let refusal = decompress(&["a"]);
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("/b has compressed"), "{refusal:?}");
    assert!(decompress(&["a", "b"]).status.success());
}

#[test]
fn records_survive_kills_and_power_losses_during_compression_on_each_driver() {
    for (filesystem, backend) in Filesystem::ALL.into_iter().zip(backends().into_iter().cycle()) {
        let Some(volume) = Volume::create(filesystem, 1024) else { return };
        let dir = volume.path().join("data");
        let arguments = ["--io-backend", backend, "--set", "millrace.durability=every-batch"];
        let mut broker = start(&dir, &arguments);
        broker.connect().create_topic(TOPIC, 1, &[]);

        for round in 0..4 {
            let compressed = files(&dir, ".zstd.log").len();
            append(&broker, round * 100..(round + 1) * 100);
            wait_until("compression is at work", || files(&dir, ".zstd.log").len() > compressed);

            if round % 2 == 0 {
                volume.lose_power();
                broker.kill();
                volume.reattach();
                new_boot();
            } else {
                broker.kill();
            }
            broker = start(&dir, &arguments);
            assert_eq!(read_from(&broker, 0), (round + 1) * 100, "{filesystem:?}, {backend}");
        }
        assert_eq!(await_compressed(&dir).len(), 13);
    }
}

#[test]
fn compression_frees_a_full_disk_without_waiting_for_its_lag() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 64) else { return };
    let broker = start(&volume.path().join("data"), &[]);
    let mut connection = broker.connect();
    let configs = [(SETTING, "none"), ("millrace.segment.compression.lag.ms", "3600000")];
    connection.create_topic(TOPIC, 1, &configs);
    occupy(&volume, "ballast", 24 << 20);

    let is_refused = |offset: &i64| {
        let records = batch(ProducerStamp::default(), [value_at(*offset)]);
        connection.produce(TOPIC, 0, records).unwrap().error_code != 0
    };
    let end = (0..1000).find(is_refused).unwrap();

    connection.set_configs(Resource::Topic(TOPIC), &[(SETTING, Some("zstd"))]);
    append(&broker, end..2 * end);
    assert_eq!(read_from(&broker, 0), 2 * end);
}

#[test]
fn small_segments_make_room_for_an_older_one_that_does_not_fit() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 768) else { return };
    let dir = volume.path().join("data");
    let broker = start(&dir, &[]);
    let mut connection = broker.connect();
    connection.create_topic(TOPIC, 1, &[(SETTING, "none"), ("segment.bytes", "100000000")]);
    append(&broker, 0..500);
    connection.set_configs(Resource::Topic(TOPIC), &[("segment.bytes", None)]);
    append(&broker, 500..600);

    // The shutdown frees the preallocated blocks.
    assert!(broker.stop());
    let broker = start(&dir, &[]);
    occupy(&volume, "ballast", 3 << 20);
    broker.wait_for_log("event=disk_full");
    broker.connect().set_configs(Resource::Topic(TOPIC), &[(SETTING, None)]);

    assert_eq!(await_compressed(&dir).len(), 4);
    broker.wait_for_log("the compression waits for disk space");
}

#[test]
fn a_flood_is_compressed_before_its_lag_is_over() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 128) else { return };
    let dir = volume.path().join("data");
    let broker = start(&dir, &[]);
    broker.connect().create_topic(TOPIC, 1, &[("millrace.segment.compression.lag.ms", "3600000")]);

    append(&broker, 0..300);
    wait_until("a segment is compressed", || !files(&dir, ".zstd.log").is_empty());
}

#[test]
fn retention_by_disk_deletes_nothing_that_fits_once_it_is_compressed() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 128) else { return };
    let broker = start(&volume.path().join("data"), &[]);
    let mut connection = broker.connect();
    connection.set_configs(Resource::AllBrokers, &[(SETTING, Some("none"))]);
    connection.create_topic(TOPIC, 1, &[]);
    append(&broker, 0..700);

    let changes = [(SETTING, None), ("millrace.retention.disk.percent", Some("50"))];
    connection.set_configs(Resource::AllBrokers, &changes);
    wait_until("the disk is below its limit", || {
        let usage = millrace_uring::sys::fs_info_at(volume.path()).unwrap();
        usage.bytes_free > usage.bytes_total / 2
    });
    assert_eq!(read_from(&broker, 0), 700);
}

#[test]
fn a_new_replica_fits_a_disk_that_is_smaller_than_its_original_bytes() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 64) else { return };
    let mut cluster = Cluster::of([config(&[])]);
    cluster.client().create_topic_on(TOPIC, &[1], &[]);
    append(cluster.node(1), 0..1000);

    cluster.add(config(&[]).in_dir(&volume.path().join("data")));
    let follower = cluster.node(2);
    run(&mut cluster
        .node(1)
        .command(&format!("topic alter {TOPIC} --replication-factor 2 --execute")));
    cluster.client().await_state(TOPIC, 1, 2);
    assert!(!follower.has_logged("is full"), "{}", follower.log());
}
