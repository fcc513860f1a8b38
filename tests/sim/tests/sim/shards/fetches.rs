//! The cost of fetches, and the slots of their sessions.

use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_sim::machine::Machine;

use super::{MANY_SHARDS, call, connect, start};
use crate::single_broker::{create_topic, run_for};

const TOPIC: &str = "logs";
const VERSION: i16 = 12;
/// The simulated node has this many slots.
const SESSION_SLOTS: usize = 16;

/// Returns a fetch without a session of the given partitions and offsets.
fn full_fetch(positions: impl IntoIterator<Item = (i32, i64)>, max_wait_ms: i32) -> FetchRequest {
    let partitions = positions.into_iter().map(|(partition, fetch_offset)| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    });
    let topic = FetchTopic {
        topic: TOPIC.to_owned(),
        partitions: partitions.collect(),
        ..FetchTopic::default()
    };
    FetchRequest {
        max_wait_ms,
        min_bytes: 1,
        max_bytes: 1 << 20,
        session_epoch: -1,
        topics: vec![topic],
        ..FetchRequest::default()
    }
}

/// Requests this many sessions from a shard, and returns how many it gets.
fn open_sessions(machine: &mut Machine, shard: u16, count: usize) -> usize {
    let mut link = connect(machine, shard);
    let request = FetchRequest { session_epoch: 0, ..full_fetch([(0, 0)], 0) };
    (0..count).filter(|_| call(machine, &mut link, &request, VERSION).session_id != 0).count()
}

#[test]
fn one_shard_may_use_all_session_slots_until_its_sessions_are_abandoned() {
    let mut machine = start(MANY_SHARDS, &[("log.cleaner.backoff.ms", "60000")]);
    create_topic(&mut machine, TOPIC, 1);
    assert_eq!(open_sessions(&mut machine, 5, SESSION_SLOTS + 1), SESSION_SLOTS);
    assert_eq!(open_sessions(&mut machine, 6, 1), 0);

    run_for(&mut machine, 135_000);
    assert_eq!(machine.total(|counters| counters.fetch_waiters.get()), 0);
    assert_eq!(open_sessions(&mut machine, 6, SESSION_SLOTS + 1), SESSION_SLOTS);
}

#[test]
fn polling_an_idle_session_sends_no_messages() {
    let mut machine = start(MANY_SHARDS, &[]);
    create_topic(&mut machine, TOPIC, 64);
    let mut link = connect(&mut machine, 5);
    let full = full_fetch((0..64).map(|partition| (partition, 0)), 0);
    let full = FetchRequest { session_epoch: 0, ..full };
    let session_id = call(&mut machine, &mut link, &full, VERSION).session_id;

    // The minimum leaves out periodic work.
    let costs = (1..10).map(|session_epoch| {
        let before = machine.message_batches;
        let poll = FetchRequest { session_id, session_epoch, topics: Vec::new(), ..full.clone() };
        assert_eq!(call(&mut machine, &mut link, &poll, VERSION).error_code, 0);
        machine.message_batches - before
    });
    assert_eq!(costs.min(), Some(0));
}
