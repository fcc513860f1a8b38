//! Nodes on volumes that are slower than their producers.

use std::time::Duration;

use bytes::Bytes;
use millrace_engine::ProducerStamp;

use crate::support::{
    Broker, Cluster, Filesystem, Link, Network, NodeConfig, PLACED, PartitionState, Speed, Volume,
    batch, has_io_uring, wait_until,
};

const SLOW: Speed =
    Speed { bytes_per_second: 6_000_000, iops: 500, latency: Duration::from_millis(2) };
/// The kernel throttles writers at three quarters of this.
const DIRTY_MIB: u32 = 24;
const BATCH_BYTES: u64 = 200_000;
const DISK_BACKPRESSURE: &str = r#"millrace_backpressure_total{resource="disk"}"#;

fn records() -> Bytes {
    batch(ProducerStamp::default(), [vec![7; usize::try_from(BATCH_BYTES).unwrap()]])
}

fn volume_with_dirty_limit(filesystem: Filesystem) -> Option<Volume> {
    let volume = Volume::create(filesystem, 1024)?;
    volume.limit_dirty_pages(DIRTY_MIB)?;
    Some(volume)
}

fn producers_are_slowed_down_before_the_kernel_throttles(filesystem: Filesystem) {
    const PARTITIONS: i32 = 8;
    let Some(volume) = volume_with_dirty_limit(filesystem) else { return };
    let broker = Broker::start(&volume.path().join("data"), &["--shards", "2"]);
    let mut connection = broker.connect();
    connection.create_topic("t", PARTITIONS, &[("millrace.durability", "page-cache")]);
    volume.set_speed(SLOW);

    let written_before = volume.counters().written_bytes;
    let mut acknowledged_bytes = 0_u64;
    wait_until("many writes have waited for the disk", || {
        for partition in 0..PARTITIONS {
            connection.append("t", partition, records());
            acknowledged_bytes += BATCH_BYTES;
        }
        let written_bytes = volume.counters().written_bytes - written_before;
        let backlog_bytes = acknowledged_bytes.saturating_sub(written_bytes);
        assert!(backlog_bytes < u64::from(DIRTY_MIB / 3 * 2) << 20, "{backlog_bytes} bytes");
        broker.sample(DISK_BACKPRESSURE) >= 10
    });
    broker.wait_for_log("a disk is slower than its producers");

    let direct_writes = broker.metric("millrace_driver_write_calls_total");
    connection.append("t", 0, records());
    assert_eq!(broker.metric("millrace_driver_write_calls_total"), direct_writes);

    volume.set_speed(Speed::UNLIMITED);
    wait_until("writes no longer need a helper thread", || {
        let helper_writes = broker.metric("millrace_driver_write_helper_total");
        connection.append("t", 0, batch(ProducerStamp::default(), ["small"]));
        broker.metric("millrace_driver_write_helper_total") == helper_writes
    });
}

#[test]
fn producers_are_slowed_down_before_the_kernel_throttles_ext4() {
    producers_are_slowed_down_before_the_kernel_throttles(Filesystem::Ext4);
}

#[test]
fn producers_are_slowed_down_before_the_kernel_throttles_xfs() {
    producers_are_slowed_down_before_the_kernel_throttles(Filesystem::Xfs);
}

#[test]
fn saturated_disks_change_neither_the_leader_nor_the_isr() {
    let volumes: Option<Vec<_>> =
        (0..3).map(|_| volume_with_dirty_limit(Filesystem::Ext4)).collect();
    let Some(volumes) = volumes else { return };
    let Some(network) = Network::create(3, Link::with_delay(Duration::ZERO)) else { return };
    let config =
        |volume: &Volume| NodeConfig::new(&["--shards", "1"]).in_dir(&volume.path().join("data"));
    let cluster = Cluster::on_hosts(&network, volumes.iter().map(config));
    let client = cluster.client();
    client.create_topic_on(PLACED, &[1, 2, 3], &[]);

    for volume in &volumes {
        volume.set_speed(Speed { bytes_per_second: 2_000_000, ..SLOW });
    }
    wait_until("many writes have waited for a disk", || {
        for _ in 0..5 {
            client.append(PLACED, &records());
        }
        assert_eq!(client.state(PLACED, 0), Some(PartitionState { leader: 1, in_sync: 3 }));
        cluster.running().any(|node| node.sample(DISK_BACKPRESSURE) >= 20)
    });

    for volume in &volumes {
        volume.set_speed(Speed::UNLIMITED);
    }
    assert!(!cluster.nodes.iter().any(|node| node.has_logged("is stalled")));
}

#[test]
fn xfs_without_lazytime_is_not_reported_as_inline_on_io_uring() {
    let Some(volume) = Volume::create(Filesystem::Xfs, 320) else { return };
    if !has_io_uring() {
        return;
    }

    let broker = Broker::start(&volume.path().join("data"), &["--io-backend", "uring"]);
    let line = broker.wait_for_log("Xfs: ");
    assert!(line.contains("appends use direct system calls"), "{line}");
}
