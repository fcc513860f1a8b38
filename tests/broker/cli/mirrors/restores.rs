//! Mirrors from a restored node, and a mirror that is restored itself.

use std::path::Path;

use super::*;
use crate::cli::broker::run;
use crate::support::wait_until;

fn start_with_store(store: &Path) -> CliBroker {
    start(&format!(
        "--set millrace.tier.url=file://{} --set millrace.tier.upload.interval.ms=1000 \
         --set remote.log.manager.task.interval.ms=100",
        store.display()
    ))
}

fn await_upload(store: &Path, partition: i32, end: i64) {
    wait_until("the records are uploaded", || {
        let output =
            run(&words(&format!("tier status t --json --url file://{}", store.display())), b"");
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let mut rows = status["partitions"].as_array().into_iter().flatten();
        rows.any(|row| row["partition"] == partition && row["end_offset"] == end)
    });
}

/// Replaces the directory of a stopped broker with a restore, and starts the broker.
fn restore(broker: &mut CliBroker, store: &Path, options: &str) {
    let data = broker.data.path();
    std::fs::remove_dir_all(data).unwrap();

    let line = format!(
        "tier restore --url file://{} --data-dir {} {options}",
        store.display(),
        data.display()
    );
    let output = run(&words(&line), b"");
    assert!(output.status.success(), "{output:?}");
    broker.start_again();
}

#[test]
fn one_topic_is_restored_from_a_store_into_a_running_cluster() {
    let store = tempfile::tempdir().unwrap();
    let mut node = start_with_store(store.path());
    node.connect().create_topic("t", 1, &[("remote.storage.enable", "true")]);
    write(&node, "t", &["a", "b", "c"]);
    await_upload(store.path(), 0, 3);
    node.end("KILL");

    let cluster = start("");
    restore(&mut node, store.path(), "--rehearse --topic t");
    follow(&cluster, &node.listen, "");
    ok(&cluster, "mirror promote");
    node.end("KILL");

    write(&cluster, "t", &["d"]);
    assert_eq!(ok(&cluster, "consume t --format {offset}{value}"), "0a1b2c3d");
}

#[test]
fn a_mirror_that_is_restored_inside_a_transaction_continues() {
    let store = tempfile::tempdir().unwrap();
    let source = source_with_records("");
    let mut copy = start_with_store(store.path());
    let mut producers = ["first", "second"].map(|name| {
        let mut producer = Producer::new(&source, name);
        producer.begin();
        producer.send(name);
        producer
    });
    producers[0].end(true);

    follow(&copy, &source.listen, "");
    await_ends(&copy, &[3, 3]);
    // The second transaction is open from offset 1 on, so only offset 0 is stable.
    ok(&copy, "topic alter t --set remote.storage.enable=true");
    await_upload(store.path(), 1, 1);
    copy.end("KILL");

    producers[1].end(true);
    restore(&mut copy, store.path(), "--take-over");
    ok(&copy, "mirror promote");
    assert_eq!(ok(&copy, "consume t --partition 1 --isolation read_committed"), "first\nsecond\n");
}

#[test]
fn a_source_whose_batches_have_newer_epochs_than_its_leader_is_mirrored() {
    const EPOCH_AT: usize = 12;
    let mut source = source_with_records("");
    let copy = start("");
    source.end("TERM");

    let segment = source.data.path().join("t-0/00000000000000000000.log");
    let mut batches = std::fs::read(&segment).unwrap();
    // This raises the leader epoch of the last of the three equally large batches.
    let last = batches.len() / 3 * 2;
    batches[last + EPOCH_AT..][..4].copy_from_slice(&7_i32.to_be_bytes());
    std::fs::write(segment, batches).unwrap();
    source.start_again();

    follow(&copy, &source.listen, "");
    await_ends(&copy, &[3, 0]);
    ok(&copy, "mirror promote --timeout 50");
}
