//! A node whose file system is frozen.

use millrace_engine::ProducerStamp;

use crate::support::{
    Cluster, Filesystem, NodeConfig, PLACED, PartitionState, Volume, admin_get, batch, wait_until,
};

#[test]
fn node_with_frozen_disk_gives_up_its_partitions_and_returns() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 1024) else { return };

    let on_volume = NodeConfig::new(&[]).in_dir(&volume.path().join("data"));
    let cluster = Cluster::of([NodeConfig::new(&[]), NodeConfig::new(&[]), on_volume]);
    let healthy = cluster.node(1);
    let stalled = cluster.node(3);
    cluster.client().create_topic_on(PLACED, &[3, 1, 2], &[]);

    let records = batch(ProducerStamp::default(), ["record"]);
    cluster.client().append(PLACED, &records);

    let freeze = volume.freeze();
    healthy.client().await_state(PLACED, 1, 2);
    healthy.client().append(PLACED, &records);

    stalled.wait_for_log("data is stalled");
    wait_until("readiness fails", || {
        admin_get(&stalled.admin(), "/readyz").contains("a disk is stalled")
    });
    assert!(admin_get(&stalled.admin(), "/healthz").starts_with("HTTP/1.1 200"));
    assert_eq!(stalled.metric("millrace_log_dirs_stalled"), 1);
    wait_until("no outdated metadata is served", || {
        stalled.client().state(PLACED, 0) != Some(PartitionState { leader: 3, in_sync: 3 })
    });

    let doctor = healthy
        .command(&format!("doctor --admin {} --timeout 60", stalled.admin()))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("disk-stalled"), "{doctor:?}");

    drop(freeze);
    cluster.client().await_replicas(PLACED);
    cluster.await_formed();
}
