//! A node whose file system is frozen.
//!
//! A partition's state is its leader's id and the size of its ISR.

use std::process::Command;

use millrace_engine::ProducerStamp;

use super::Nodes;
use crate::support::replicas::{create, produce, state};
use crate::support::{Broker, Filesystem, MILLRACE, Volume, admin_get, batch, wait_until};

#[test]
fn node_with_frozen_disk_gives_up_its_partitions_and_returns() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 1024) else { return };

    let nodes = Nodes::start(2);
    let healthy = nodes.addresses[0];
    let arguments = ["--join", &healthy.to_string()];
    let stalled = Broker::start(&volume.path().join("data"), &arguments);
    nodes.await_voters(3);
    create(healthy, &[3, 1, 2]);

    let records = batch(ProducerStamp::default(), ["record"]);
    produce(stalled.address, &records);

    let freeze = volume.freeze();
    wait_until("the first node leads", || state(healthy) == Some((1, 2)));
    produce(healthy, &records);

    stalled.wait_for_log("data is stalled");
    wait_until("readiness fails", || {
        admin_get(&stalled.admin(), "/readyz").contains("a disk is stalled")
    });
    assert!(admin_get(&stalled.admin(), "/healthz").starts_with("HTTP/1.1 200"));
    assert_eq!(stalled.metric("millrace_log_dirs_stalled"), 1);
    wait_until("no outdated metadata is served", || state(stalled.address) != Some((3, 3)));

    let doctor = Command::new(MILLRACE)
        .args([
            "doctor",
            "-b",
            &healthy.to_string(),
            "--admin",
            &stalled.admin(),
            "--timeout",
            "60",
        ])
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("disk-stalled"), "{doctor:?}");

    drop(freeze);
    wait_until("the node is in sync", || state(healthy).is_some_and(|(_, in_sync)| in_sync == 3));
    wait_until("it is ready", || {
        admin_get(&stalled.admin(), "/readyz").starts_with("HTTP/1.1 200")
    });
}
