//! The work of a new coordinator follows the live state, and not the history.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use millrace_coordinator::partition_of;
use millrace_coordinator::snapshot_file::{SNAPSHOT_FILE, TRAILER_BYTES, Trailer};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;

use super::{NODES, Nodes};
use crate::groups::{COMMIT_VERSION, commit_all, committed};
use crate::support::{Connection, wait_for, wait_until};

impl Nodes {
    /// Repeats a request on all running nodes until one serves it. Returns that node and its result.
    fn on_coordinator<T>(&self, request: impl Fn(&mut Connection) -> Option<T>) -> (usize, T) {
        wait_for("a coordinator responds", || {
            (0..NODES)
                .find_map(|index| Some((index, request(&mut self.up[index].as_ref()?.connect())?)))
        })
    }

    fn create_internal_topic(&self, key_type: i8) {
        let request =
            FindCoordinatorRequest { key: "g".to_owned(), key_type, ..Default::default() };
        self.on_coordinator(|connection| {
            (connection.request(&request, 2).ok()?.error_code == 0).then_some(())
        });
    }

    /// Waits until each replica of the partition that coordinates `key` has a snapshot up to `offset`.
    fn await_snapshots(&self, topic: &str, key: &str, offset: i64) {
        let name = format!("{topic}-{}/{SNAPSHOT_FILE}", partition_of(key, 50));
        wait_until("each replica has a snapshot", || {
            self.directories.iter().all(|dir| snapshot_end(&dir.path().join(&name)) >= Some(offset))
        });
    }
}

fn snapshot_end(path: &Path) -> Option<i64> {
    let file = std::fs::read(path).ok()?;
    Some(Trailer::decode(file.last_chunk::<{ TRAILER_BYTES as usize }>()?).ok()?.from)
}

#[test]
fn new_group_coordinator_loads_its_own_snapshot() {
    let mut nodes = Nodes::start(NODES);
    nodes.await_voters(NODES);
    Connection::open(nodes.addresses[0]).unwrap().create_topic("t", 10, &[]);
    nodes.create_internal_topic(0);

    // Each record takes 10 kB, so a snapshot is due after about 50.
    let group = "g".repeat(10_000);
    let mut coordinator = 0;
    for offset in 1..=40 {
        (coordinator, ()) = nodes.on_coordinator(|connection| {
            let response =
                connection.request(&commit_all(&group, 10, offset), COMMIT_VERSION).ok()?;
            (response.topics[0].partitions[0].error_code == 0).then_some(())
        });
    }
    nodes.await_snapshots("__consumer_offsets", &group, 340);
    nodes.take(coordinator).kill();

    let (successor, offset) = nodes.on_coordinator(|connection| committed(connection, &group));
    assert_eq!(offset, 40);
    assert!(nodes.take(successor).metric("millrace_group_records_loaded_total") < 100);
}

#[test]
fn new_transaction_coordinator_needs_no_record_before_its_snapshot() {
    let mut nodes = Nodes::start(NODES);
    nodes.await_voters(NODES);
    nodes.create_internal_topic(1);
    let init = |nodes: &Nodes, id: &str| {
        let request = InitProducerIdRequest {
            transactional_id: Some(id.to_owned()),
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        nodes.on_coordinator(|connection| {
            connection.request(&request, 1).ok().filter(|response| response.error_code == 0)
        })
    };

    let busy = "t".repeat(20_000);
    let partition = partition_of(&busy, 50);
    let mut ids = (0..10_000).map(|number| format!("idle-{number}"));
    let idle = ids.find(|id| partition_of(id, 50) == partition).unwrap();
    let (coordinator, before) = init(&nodes, &idle);
    for _ in 0..30 {
        init(&nodes, &busy);
    }
    nodes.await_snapshots("__transaction_state", &busy, 2);

    // Only the snapshots still have the idle id.
    for dir in &nodes.directories {
        let path = dir.path().join(format!("__transaction_state-{partition}/{:020}.log", 0));
        let position = std::fs::read(&path).unwrap().windows(4).position(|bytes| bytes == b"idle");
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(b"gone", position.unwrap() as u64).unwrap();
    }
    nodes.take(coordinator).kill();

    let (_, after) = init(&nodes, &idle);
    assert_eq!(after.producer_id, before.producer_id);
    assert!(after.producer_epoch > before.producer_epoch);
}
