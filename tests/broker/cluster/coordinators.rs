//! The work of a new coordinator follows the live state, and not the history.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use millrace_groups::partition_of;
use millrace_groups::snapshot_file::{SNAPSHOT_FILE, TRAILER_BYTES, Trailer};
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_requests as requests;

use super::NODES;
use crate::groups::{COMMIT_VERSION, commit_all, committed};
use crate::support::{Cluster, Connection, wait_for, wait_for_value};

/// Repeats a request on all running nodes until one serves it. Returns that node's id and its result.
fn on_coordinator<T>(
    cluster: &Cluster,
    request: impl Fn(&mut Connection) -> Option<T>,
) -> (i32, T) {
    wait_for("a coordinator responds", || {
        cluster.running().find_map(|node| Some((node.id(), request(&mut node.connect())?)))
    })
}

fn create_internal_topic(cluster: &Cluster, key_type: i8) {
    let request = requests::find_coordinator(key_type, "g");
    on_coordinator(cluster, |connection| {
        (connection.request(&request, 2).ok()?.error_code == 0).then_some(())
    });
}

/// Waits until each replica of the partition that coordinates `key` has a snapshot up to `offset`.
fn await_snapshots(cluster: &Cluster, topic: &str, key: &str, offset: i64) {
    let name = format!("{topic}-{}/{SNAPSHOT_FILE}", partition_of(key, 50));
    wait_for_value(
        &format!("each replica has a snapshot up to {offset}"),
        || cluster.running().map(|node| snapshot_end(&node.dir().join(&name))).collect::<Vec<_>>(),
        |ends| ends.iter().all(|end| *end >= Some(offset)),
    );
}

fn snapshot_end(path: &Path) -> Option<i64> {
    let file = std::fs::read(path).ok()?;
    Some(Trailer::decode(file.last_chunk::<{ TRAILER_BYTES as usize }>()?).ok()?.from)
}

#[test]
fn new_group_coordinator_loads_its_own_snapshot() {
    let mut cluster = Cluster::start(NODES, &[]);
    cluster.node(1).connect().create_topic("t", 10, &[]);
    create_internal_topic(&cluster, 0);

    // Each record takes 10 kB, so a snapshot is due after about 50.
    let group = "g".repeat(10_000);
    let mut coordinator = 0;
    for offset in 1..=40 {
        (coordinator, ()) = on_coordinator(&cluster, |connection| {
            let response =
                connection.request(&commit_all(&group, 10, offset), COMMIT_VERSION).ok()?;
            (response.topics[0].partitions[0].error_code == 0).then_some(())
        });
    }
    await_snapshots(&cluster, "__consumer_offsets", &group, 340);
    cluster.node_mut(coordinator).kill();

    let (successor, offset) = on_coordinator(&cluster, |connection| committed(connection, &group));
    assert_eq!(offset, 40);
    assert!(cluster.node(successor).metric("millrace_group_records_loaded_total") < 100);
}

#[test]
fn new_transaction_coordinator_needs_no_record_before_its_snapshot() {
    let mut cluster = Cluster::start(NODES, &[]);
    create_internal_topic(&cluster, 1);
    let init = |cluster: &Cluster, id: &str| {
        let request = InitProducerIdRequest {
            transactional_id: Some(id.to_owned()),
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        on_coordinator(cluster, |connection| {
            connection.request(&request, 1).ok().filter(|response| response.error_code == 0)
        })
    };

    let busy = "t".repeat(20_000);
    let partition = partition_of(&busy, 50);
    let mut ids = (0..10_000).map(|number| format!("idle-{number}"));
    let idle = ids.find(|id| partition_of(id, 50) == partition).unwrap();
    let (coordinator, before) = init(&cluster, &idle);
    for _ in 0..30 {
        init(&cluster, &busy);
    }
    await_snapshots(&cluster, "__transaction_state", &busy, 2);

    // Only the snapshots still have the idle id.
    for node in cluster.running() {
        let path = node.dir().join(format!("__transaction_state-{partition}/{:020}.log", 0));
        let position = std::fs::read(&path).unwrap().windows(4).position(|bytes| bytes == b"idle");
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(b"gone", position.unwrap() as u64).unwrap();
    }
    cluster.node_mut(coordinator).kill();

    let (_, after) = init(&cluster, &idle);
    assert_eq!(after.producer_id, before.producer_id);
    assert!(after.producer_epoch > before.producer_epoch);
}
