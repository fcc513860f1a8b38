//! The limits that apply to producers are those of the node.

use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, EntityData, EntryData, OpData,
};
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_sim::machine::Machine;
use millrace_world::Faults;

use super::{MANY_SHARDS, call, connect, receive, start};
use crate::single_broker::{create_topic, produce_request, run_for};

const TOPIC: &str = "logs";
const VERSION: i16 = 9;

fn request_of(index: i32, value_bytes: usize) -> ProduceRequest {
    produce_request(TOPIC, index, requests::single_record(0, None, Some(&vec![7; value_bytes])))
}

/// The simulated node allows 2 MiB in flight, of which a shard's part is 32 KiB.
#[test]
fn a_producer_may_have_more_in_flight_than_the_part_of_its_shard() {
    const REQUESTS: usize = 60;
    let mut machine = start(MANY_SHARDS, &[]);
    create_topic(&mut machine, TOPIC, 1);
    machine.world.set_faults(Faults { spike: 1_000, spike_ms_max: 20, ..Faults::none() });

    let mut link = connect(&mut machine, 5);
    for _ in 0..REQUESTS {
        link.send(&mut machine.world, &request_of(0, 8_000), VERSION);
    }
    for _ in 0..REQUESTS {
        receive::<ProduceRequest>(&mut machine, &mut link);
    }
    assert_eq!(machine.total(|counters| counters.connections_paused.get()), 0);
}

/// Returns a node on which each client id may produce 10,000 bytes per second.
fn start_with_quota() -> Machine {
    let mut machine = start(MANY_SHARDS, &[]);
    create_topic(&mut machine, TOPIC, 1);

    let entity = vec![EntityData { entity_type: "client-id".to_owned(), entity_name: None }];
    let ops = vec![OpData { key: "producer_byte_rate".to_owned(), value: 1e4, remove: false }];
    let request =
        AlterClientQuotasRequest { entries: vec![EntryData { entity, ops }], validate_only: false };
    let mut link = connect(&mut machine, 0);
    assert_eq!(call(&mut machine, &mut link, &request, 1).entries[0].error_code, 0);
    machine
}

#[test]
fn a_request_under_a_quota_costs_at_most_three_messages() {
    const REQUESTS: u64 = 20;
    let mut machine = start_with_quota();
    let mut link = connect(&mut machine, 5);

    let before = machine.message_batches;
    run_for(&mut machine, 3_000);
    let idle = machine.message_batches - before;

    let before = machine.message_batches;
    for _ in 0..REQUESTS {
        call(&mut machine, &mut link, &request_of(0, 10), VERSION);
        run_for(&mut machine, 3_000 / REQUESTS);
    }
    let messages = machine.message_batches - before - idle;
    assert!(messages <= 3 * REQUESTS, "{messages} messages for {REQUESTS} requests");
}

#[test]
fn usage_on_one_shard_throttles_the_next_request_on_another() {
    let mut machine = start_with_quota();
    // The first window allows 100,000 bytes.
    let is_throttled = [5, 6].map(|shard| {
        let mut link = connect(&mut machine, shard);
        call(&mut machine, &mut link, &request_of(0, 60_000), VERSION).throttle_time_ms > 0
    });
    assert_eq!(is_throttled, [false, true]);
}
