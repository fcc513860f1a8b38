//! More shards must not make a node worse. These tests count the work of a node with many shards.

mod compaction;
mod fetches;
mod group_commit;
mod producers;
mod replication;
mod saturation;

use millrace_io::ListenerId;
use millrace_net::Request;
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan};
use millrace_world::Faults;

use crate::single_broker::run_for;

const MANY_SHARDS: u16 = 64;

fn start(shards: u16, settings: &[(&'static str, &str)]) -> Machine {
    let settings = settings.iter().map(|&(name, value)| (name, value.to_owned()));
    let mut machine = Machine::new(&Plan {
        shards,
        faults: Faults::none(),
        settings: settings.collect(),
        wal_bytes: 0,
        transactions: None,
        uses_tls: false,
        ..Plan::of_seed(0)
    });

    run_while(&mut machine, |machine| !machine.is_serving());
    machine
}

/// Runs the broker while the condition holds, for at most a simulated minute.
fn run_while(machine: &mut Machine, mut condition: impl FnMut(&mut Machine) -> bool) {
    let end = machine.world.time() + 60_000 * MS;
    while condition(machine) {
        assert!(machine.world.time() < end, "the condition still holds after a minute");
        run_for(machine, 1);
    }
}

/// Connects to the address of one shard.
fn connect(machine: &mut Machine, shard: u16) -> Link {
    Link::to(&mut machine.world, ListenerId(1 + shard))
}

fn receive<R: Request>(machine: &mut Machine, link: &mut Link) -> R::Response {
    let mut frame = None;
    run_while(machine, |machine| {
        frame = link.receive(&mut machine.world);
        frame.is_none()
    });
    link.take::<R>(&frame.expect("it has arrived")).expect("the response is valid")
}

fn call<R: Request>(
    machine: &mut Machine,
    link: &mut Link,
    request: &R,
    version: i16,
) -> R::Response {
    link.send(&mut machine.world, request, version);
    receive::<R>(machine, link)
}
