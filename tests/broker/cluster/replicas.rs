//! Followers that know more than their leader, and followers that are throttled.

use std::path::Path;

use millrace_engine::ProducerStamp;
use millrace_requests as requests;

use crate::support::{
    Cluster, Connection, PLACED, PartitionState, Resource, batch, wait_until, wait_until_eq,
};

const COMMITTED: &str = "committed by the first leader";

fn segment(dir: &Path) -> Vec<u8> {
    std::fs::read(dir.join("00000000000000000000.log")).unwrap_or_default()
}

fn has_committed(dir: &Path) -> bool {
    segment(dir).windows(COMMITTED.len()).any(|window| window == COMMITTED.as_bytes())
}

/// Starts a broker that is outside the ISR, and elects it.
fn elect_uncleanly(cluster: &mut Cluster, broker: i32) {
    cluster.node_mut(broker).restart();

    let first = cluster.node(1);
    let unclean = requests::elect_uncleanly();
    wait_until_eq("the state", Some(PartitionState { leader: broker, in_sync: 1 }), || {
        let _ = Connection::open(first.address)
            .and_then(|mut connection| connection.request(&unclean, 2));
        first.client().state(PLACED, 0)
    });
}

fn produce(cluster: &Cluster, value: impl AsRef<[u8]>) {
    cluster.client().append(PLACED, &batch(ProducerStamp::default(), [value]));
}

/// Broker 2 commits a record alone and stops. Broker 3, which lacks it, is elected uncleanly.
fn elect_a_stale_leader() -> Cluster {
    let mut cluster = Cluster::start(3, &[]);
    cluster.client().create_topic_on(PLACED, &[2, 3], &[]);

    cluster.node_mut(3).stop();
    cluster.client().await_state(PLACED, 2, 1);
    produce(&cluster, COMMITTED);
    cluster.node_mut(2).stop();

    elect_uncleanly(&mut cluster, 3);
    let elected = cluster.node(3);
    wait_until("it is counted", || elected.metric("millrace_unclean_leader_elections_total") > 0);
    cluster
}

/// Removes what tells broker 2 that its record was committed, as a crash soon after the commit does.
fn forget_high_watermark(cluster: &Cluster) {
    for entry in std::fs::read_dir(cluster.node(2).dir()).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        if name.ends_with("checkpoint") || name == ".kafka_cleanshutdown" {
            std::fs::remove_file(&path).unwrap();
        }
    }

    cluster.node(3).wait_for_log("may have lost their latest");
}

#[test]
fn a_stale_leader_that_has_committed_nothing_is_replaced() {
    assert_leader_is_replaced(elect_a_stale_leader());
}

#[test]
fn a_stale_leader_is_replaced_by_a_replica_with_an_outdated_high_watermark() {
    let cluster = elect_a_stale_leader();
    forget_high_watermark(&cluster);
    assert_leader_is_replaced(cluster);
}

fn assert_leader_is_replaced(mut cluster: Cluster) {
    cluster.node_mut(2).restart();
    cluster.client().await_state(PLACED, 2, 2);
    assert!(has_committed(&cluster.node(3).dir().join(format!("{PLACED}-0"))));
}

#[test]
fn committed_records_that_a_leader_has_replaced_are_kept_in_a_stray_directory() {
    assert_replaced_record_is_kept(elect_a_stale_leader());
}

#[test]
fn replaced_records_above_an_outdated_high_watermark_are_kept_in_a_stray_directory() {
    let cluster = elect_a_stale_leader();
    forget_high_watermark(&cluster);
    assert_replaced_record_is_kept(cluster);
}

#[test]
fn records_above_an_outdated_high_watermark_are_kept_if_the_leader_has_older_ones_there() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.client().create_topic_on(PLACED, &[3, 2], &[]);

    cluster.node_mut(2).stop();
    cluster.client().await_state(PLACED, 3, 1);
    produce(&cluster, "an older history");
    cluster.node_mut(3).stop();

    elect_uncleanly(&mut cluster, 2);
    produce(&cluster, COMMITTED);
    cluster.node_mut(2).stop();

    elect_uncleanly(&mut cluster, 3);
    forget_high_watermark(&cluster);
    assert_replaced_record_is_kept(cluster);
}

fn assert_replaced_record_is_kept(mut cluster: Cluster) {
    produce(&cluster, "another history");

    cluster.node_mut(2).restart();
    cluster.client().await_state(PLACED, 3, 2);

    let entries = std::fs::read_dir(cluster.node(2).dir()).unwrap();
    let dirs = entries.map(|entry| entry.unwrap().path());
    let kept: Vec<_> = dirs.filter(|dir| has_committed(dir)).collect();
    assert!(matches!(&kept[..], [dir] if dir.to_string_lossy().ends_with("-stray")), "{kept:?}");
}

#[test]
fn removing_a_throttle_wakes_the_follower() {
    const RATE: &str = "follower.replication.throttled.rate";
    let mut cluster = Cluster::start(2, &[]);
    cluster.client().create_topic_on(PLACED, &[1, 2], &[]);
    let mut admin = cluster.node(1).connect();
    admin.set_configs(
        Resource::Topic(PLACED),
        &[("follower.replication.throttled.replicas", Some("*"))],
    );
    admin.set_configs(Resource::AllBrokers, &[(RATE, Some("1"))]);

    cluster.node_mut(2).stop();
    for _ in 0..8 {
        produce(&cluster, vec![7; 500_000]);
    }

    cluster.node_mut(2).restart();
    let replica = cluster.node(2).dir().join(format!("{PLACED}-0"));
    wait_until("the first fetch has used up the rate", || !segment(&replica).is_empty());
    assert_eq!(cluster.client().state(PLACED, 0), Some(PartitionState { leader: 1, in_sync: 1 }));

    admin.set_configs(Resource::AllBrokers, &[(RATE, None)]);
    cluster.client().await_state(PLACED, 1, 2);
}
