//! Background work stays within a disk that holds more original bytes than its size.

use std::path::Path;

use millrace_engine::ProducerStamp;
use millrace_net::ErrorCode;
use millrace_requests as requests;

use super::{SETTING, TOPIC, append, await_compressed, config, files, read_from, start, value_at};
use crate::full_disk::occupy;
use crate::support::{
    Broker, Cluster, Filesystem, Resource, Volume, batch, corrupt_middle, wait_until, with_settings,
};

/// Returns all output of a command.
fn cli(broker: &Broker, words: &str) -> String {
    let output = broker.command(words).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Writes records with distinct keys, and lets each step be compressed.
fn store(broker: &Broker, dir: &Path, megabytes: i64) {
    let mut connection = broker.connect();
    for offset in 0..10 * megabytes {
        let key = offset.to_be_bytes();
        let records =
            requests::single_record(crate::support::now_ms(), Some(&key), Some(&value_at(offset)));
        connection.append_with_retries(TOPIC, 0, &records);
        if offset % 100 == 99 {
            await_compressed(dir);
        }
    }
}

#[test]
fn a_change_that_ends_compression_is_refused_while_the_originals_exceed_any_disk() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 64) else { return };
    let dir = volume.path().join("data");
    let cluster = Cluster::of([config(&[]), config(&[]).in_dir(&dir)]);
    cluster.client().create_topic_on(TOPIC, &[2], &[]);
    let small = cluster.node(2);
    store(small, &dir, 80);

    // The controller has no replica, and knows the figures from the heartbeats.
    let changes = [
        (Resource::Topic(TOPIC), SETTING, "none"),
        (Resource::Topic(TOPIC), "cleanup.policy", "compact,delete"),
        (Resource::AllBrokers, SETTING, "none"),
    ];
    for broker in [small, cluster.node(1)] {
        for (resource, name, value) in changes {
            let mut request = resource.alter_request(&[(name, Some(value))]);
            request.validate_only = true;
            wait_until("the change is refused with the figures", || {
                let response = broker.connect().request(&request, 1).unwrap().responses.remove(0);
                response.error_code == ErrorCode::PolicyViolation.code()
                    && response.error_message.unwrap().contains("on node 2 has room for")
            });
        }
    }
    small.connect().set_configs(Resource::Topic(TOPIC), &[("retention.ms", Some("-1"))]);
}

#[test]
fn a_compaction_that_would_fill_the_disk_waits_until_there_is_room() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 128) else { return };
    let dir = volume.path().join("data");
    let broker = start(&dir, &[]);
    broker.connect().create_topic(TOPIC, 1, &[]);
    broker.connect().create_topic("orders", 1, &[]);
    store(&broker, &dir, 40);
    assert!(broker.stop());

    // No broker can refuse a change of its configuration file.
    occupy(&volume, "ballast", 30 << 20);
    let compacted = ["log.cleanup.policy=compact", "log.cleaner.backoff.ms=100"];
    let broker = start(&dir, &with_settings(&[], &compacted));
    broker.wait_for_log("the compaction waits for disk space");
    wait_until("doctor reports it", || {
        let report = cli(&broker, "doctor");
        report.contains("work-awaits-room") && report.contains("originals-exceed-disk")
    });
    broker.connect().append(
        "orders",
        0,
        requests::single_record(crate::support::now_ms(), Some(b"k"), None),
    );

    std::fs::remove_file(volume.path().join("ballast")).unwrap();
    broker.wait_for_log("the compaction no longer waits for disk space");
    wait_until("it has run", || broker.metric("millrace_compaction_runs_total") > 0);
    assert!(!broker.has_logged("disk_full"), "{}", broker.log());
}

#[test]
fn compactions_that_fit_only_singly_leave_a_fifth_of_the_disk_free() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 128) else { return };
    let dir = volume.path().join("data");
    let broker = start(&dir, &[]);
    broker.connect().create_topic(TOPIC, 2, &[]);
    let mut connection = broker.connect();
    for offset in 0..400_i64 {
        let key = offset.to_be_bytes();
        let records =
            requests::single_record(crate::support::now_ms(), Some(&key), Some(&value_at(offset)));
        (0..2).for_each(|index| connection.append_with_retries(TOPIC, index, &records));
    }
    wait_until("both partitions are compressed", || {
        broker.metric("millrace_segment_compression_saved_bytes") > 66_000_000
    });
    assert!(broker.stop());

    occupy(&volume, "ballast", 46 << 20);
    let compacted = ["log.cleanup.policy=compact", "log.cleaner.backoff.ms=100"];
    let broker = start(&dir, &with_settings(&[], &compacted));
    wait_until("both compactions wait", || broker.metric("millrace_jobs_awaiting_room") == 2);
    assert_eq!(broker.metric("millrace_compaction_bytes_written_total"), 0);
}

#[test]
fn a_block_is_repaired_without_space_and_a_lost_table_waits_for_it() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 64) else { return };
    let dir = volume.path().join("data");
    let mut cluster =
        Cluster::of([config(&[]), config(&["millrace.scrub.interval.ms=100"]).in_dir(&dir)]);
    cluster.client().create_topic_on(TOPIC, &[1, 2], &[]);
    append(cluster.node(1), 0..100);
    wait_until("the follower has compressed", || files(&dir, ".zstd.log").len() == 3);

    // A running node would see the other file only at its next measurement.
    cluster.node_mut(2).stop();
    occupy(&volume, "ballast", 7 << 20);
    cluster.node_mut(2).restart();
    cluster.await_formed();

    let follower = cluster.node(2);
    let compressed = files(&dir, ".zstd.log");
    let intact = std::fs::read(&compressed[1]).unwrap();
    corrupt_middle(&compressed[1]);
    follower.await_metric("millrace_segment_repairs_total", 1);
    assert!(std::fs::read(&compressed[1]).unwrap() == intact);

    std::fs::write(&compressed[0], [0; 100]).unwrap();
    follower.wait_for_log("the repair waits for disk space");
    std::fs::remove_file(volume.path().join("ballast")).unwrap();
    follower.wait_for_log("segment 00000000000000000000.log is intact again");
    assert!(!follower.has_logged("disk_full"), "{}", follower.log());
}

#[test]
fn a_mirror_stops_before_producers_are_refused_and_fits_once_it_is_compressed() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 64) else { return };
    let roomy = tempfile::tempdir().unwrap();
    let source = start(roomy.path(), &[]);
    source.connect().create_topic(TOPIC, 1, &[]);
    append(&source, 0..900);

    let target = Broker::start(&volume.path().join("data"), &[]);
    target.connect().create_topic("orders", 1, &[]);
    cli(&target, &format!("mirror create --from {} --topics {TOPIC}", source.address));
    target.wait_for_log("the mirror waits for disk space");
    target.connect().append("orders", 0, batch(ProducerStamp::default(), [b"order"]));

    target.connect().set_configs(Resource::AllBrokers, &[(SETTING, Some("zstd"))]);
    wait_until("the copy is complete", || {
        target.connect().fetch(TOPIC, 0, 0).unwrap().high_watermark == 900
    });
    assert_eq!(read_from(&target, 0), 900);
    assert!(!target.has_logged("disk_full"), "{}", target.log());
}
