//! A leader tells a fetcher where their logs diverge (KIP-595).

use std::fs;

use millrace_engine::ProducerStamp;

use super::TOPIC;
use super::pipelining::{fail_over, start};
use crate::support::{
    Cluster, Connection, Filesystem, NodeConfig, PLACED, Volume, batch, fetch_request,
    has_open_replica, wait_until, with_settings,
};

/// The first version of Fetch with the last fetched epoch.
const FETCH_VERSION: i16 = 12;

/// This covers the scenario of KAFKA-6361.
#[test]
fn an_epoch_that_the_leader_lacks_diverges_even_below_the_end_of_the_previous_one() {
    // The log gets two records in epoch 0, and none in the two epochs that follow.
    let (mut cluster, first) = start();
    fail_over(&mut cluster);
    cluster.node_mut(first).restart();
    cluster.client().await_replicas(TOPIC);
    let mut leader = Connection::open(fail_over(&mut cluster)).unwrap();

    let mut divergence = |last_fetched_epoch| {
        let mut request = fetch_request(TOPIC, &[0], 1, 0);
        request.topics[0].partitions[0].last_fetched_epoch = last_fetched_epoch;
        let response = leader.request(&request, FETCH_VERSION).unwrap();
        let diverging = &response.responses[0].partitions[0].diverging_epoch;
        (diverging.epoch, diverging.end_offset)
    };

    assert_eq!(divergence(0), (-1, -1));
    assert_eq!(divergence(1), (0, 2));
}

#[test]
fn a_stop_during_a_truncation_is_clean() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 256) else { return };
    let metadata = tempfile::tempdir().unwrap();
    let metadata_dir = format!("metadata.log.dir={}", metadata.path().display());
    let common = ["--shards=1", "--set=broker.session.timeout.ms=600000"];
    let arguments = with_settings(&common, &[&metadata_dir, "millrace.logging.level=debug"]);
    let data = volume.path().join("data");
    let mut cluster = Cluster::of([
        NodeConfig::new(&common),
        NodeConfig::new(&common),
        NodeConfig::new(&arguments).in_dir(&data),
    ]);
    cluster.client().create_topic_on(PLACED, &[2, 3], &[]);
    cluster.client().produce(PLACED, 2);
    cluster.node_mut(3).stop();

    // The follower gets a batch at offset 2, which the leader lacks.
    let segment = data.join(format!("{PLACED}-0/{:020}.log", 0));
    let mut extra = batch(ProducerStamp::default(), ["extra"]).to_vec();
    extra[..8].copy_from_slice(&2_i64.to_be_bytes());
    extra[12..16].fill(0);
    fs::write(&segment, [fs::read(&segment).unwrap(), extra].concat()).unwrap();

    // The follower learns of that only once its log's file system is frozen, which holds the truncation.
    cluster.node_mut(2).pause();
    cluster.node_mut(3).restart();
    wait_until("the replica is open", || has_open_replica(cluster.node(3).address, PLACED, 0));
    let freeze = volume.freeze();
    cluster.node_mut(2).resume();

    let follower = cluster.node_mut(3);
    follower.wait_for_log("event=log_truncated");
    follower.signal("TERM");
    follower.wait_for_log("the shard completes its last requests");
    drop(freeze);

    assert!(follower.wait());
    assert!(data.join(".kafka_cleanshutdown").exists());
}
