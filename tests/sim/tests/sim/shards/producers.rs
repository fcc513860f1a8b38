//! The limits that apply to producers are those of the node.

use millrace_engine::{BatchBuilder, BatchSpec};
use millrace_net::messages::produce::ProduceRequest;
use millrace_world::Faults;

use super::{MANY_SHARDS, connect, receive, start};
use crate::single_broker::{create_topic, produce_request};

const TOPIC: &str = "logs";
const VERSION: i16 = 9;

fn request_of(index: i32, value_bytes: usize) -> ProduceRequest {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(0, None, Some(&vec![7; value_bytes]), &[]);
    produce_request(TOPIC, index, builder.build().expect("no codec"))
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
