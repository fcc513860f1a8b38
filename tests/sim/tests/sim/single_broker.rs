//! Runs a single simulated broker, and sends it one request at a time.

use bytes::Bytes;
use millrace_net::Request;
use millrace_net::messages::fetch::{FetchRequest, PartitionData};
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::plan::MS;
use millrace_world::Next;

/// KAFKA_STORAGE_ERROR.
pub(crate) const STORAGE_ERROR: i16 = 56;

/// Runs the broker until a time in ns, or until it has stopped.
pub(crate) fn run_until(machine: &mut Machine, until: u64) {
    while machine.world.time() < until && !machine.has_finished() {
        if let Next::Shard(shard) = machine.advance(until) {
            machine.step(shard);
        }
    }
}

pub(crate) fn run_for(machine: &mut Machine, ms: u64) {
    run_until(machine, machine.world.time() + ms * MS);
}

/// Sends a request on a new connection, and runs the broker until it responds.
pub(crate) fn call<R: Request>(machine: &mut Machine, request: &R, version: i16) -> R::Response {
    let mut link = Link::connect(&mut machine.world);
    link.send(&mut machine.world, request, version);

    let end = machine.world.time() + 30_000 * MS;
    loop {
        run_for(machine, 1);
        if let Some(frame) = link.receive(&mut machine.world) {
            machine.world.client_close(link.client());
            return link.take::<R>(&frame).expect("readable");
        }
        assert!(!machine.has_finished(), "the broker has exited: {:?}", machine.failure());
        assert!(machine.world.time() < end, "no response within half a minute");
    }
}

/// Creates a topic that syncs every record.
pub(crate) fn create_topic(machine: &mut Machine, name: &str, num_partitions: i32) {
    create_topic_with(machine, name, num_partitions, &[("flush.messages", "1")]);
}

pub(crate) fn create_topic_with(
    machine: &mut Machine,
    name: &str,
    num_partitions: i32,
    settings: &[(&str, &str)],
) {
    let request = requests::create_topic(requests::topic(name, num_partitions, 1, settings));
    assert_eq!(call(machine, &request, 5).topics[0].error_code, 0);
}

/// Produces one record, and returns the error code.
pub(crate) fn produce(machine: &mut Machine, topic: &str, index: i32) -> i16 {
    produce_value(machine, topic, index, b"value")
}

/// Writes one record with this value, and returns the error code.
pub(crate) fn produce_value(machine: &mut Machine, topic: &str, index: i32, value: &[u8]) -> i16 {
    let request = produce_request(topic, index, requests::single_record(0, None, Some(value)));
    call(machine, &request, 9).responses[0].partition_responses[0].error_code
}

pub(crate) fn produce_request(topic: &str, index: i32, records: Bytes) -> ProduceRequest {
    requests::produce(topic, index, records, 10_000)
}

/// Returns a partition's high watermark, or the error code of the fetch.
pub(crate) fn high_watermark(
    machine: &mut Machine,
    topic: &str,
    partition: i32,
) -> Result<i64, i16> {
    let data = fetch(machine, topic, partition, 1);
    if data.error_code == 0 { Ok(data.high_watermark) } else { Err(data.error_code) }
}

/// Fetches a partition from offset 0.
pub(crate) fn fetch(
    machine: &mut Machine,
    topic: &str,
    partition: i32,
    max_bytes: i32,
) -> PartitionData {
    let request = FetchRequest { max_bytes, ..requests::fetch(topic, partition, 0, max_bytes) };
    call(machine, &request, 11).responses.remove(0).partitions.remove(0)
}
