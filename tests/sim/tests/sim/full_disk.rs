//! Tests startup on a full disk when files must first be renamed and written, and startup without
//! free file descriptors.

use millrace_sim::machine::Machine;
use millrace_sim::plan::Plan;
use millrace_world::{Faults, Next};

use crate::single_broker::run_for;

const PROPERTIES: &str = "/data/meta.properties";

fn directories(machine: &Machine) -> Vec<String> {
    let entries = machine.world.disk().list("/data").expect("the log dir");
    entries.into_iter().filter(|entry| entry.is_dir).map(|entry| entry.name).collect()
}

fn properties(machine: &Machine) -> String {
    let content = machine.world.disk().content(PROPERTIES).expect("the file");
    String::from_utf8(content.to_vec()).expect("text")
}

#[test]
fn startup_on_a_full_disk_serves_and_defers_its_writes() {
    for seed in 0..20 {
        let plan = Plan { faults: Faults::none(), shards: 2, ..Plan::of_seed(seed) };
        let mut machine = Machine::new(&plan);
        run_for(&mut machine, 2_000);
        assert!(machine.is_serving(), "seed {seed}: {:?}", machine.failure());

        // The directory belongs to no partition, and the properties lack an id, as in an older Kafka.
        let old: Vec<String> = properties(&machine)
            .lines()
            .filter(|line| !line.starts_with("directory.id"))
            .map(|line| format!("{line}\n"))
            .collect();
        let disk = machine.world.disk_mut();
        disk.put("/data/ghost-0/00000000000000000000.log", b"of somebody".to_vec());
        disk.put(PROPERTIES, old.concat().into_bytes());

        machine.world.set_faults(Faults { disk_bytes_max: 0, ..Faults::none() });
        machine.kill();
        run_for(&mut machine, 20_000);
        assert!(machine.is_serving(), "seed {seed}: {:?}", machine.failure());
        assert!(directories(&machine).contains(&"ghost-0".to_owned()), "seed {seed}");
        assert!(!properties(&machine).contains("directory.id"), "seed {seed}");

        machine.world.set_faults(Faults::none());
        run_for(&mut machine, 20_000);
        assert!(machine.is_serving(), "seed {seed}");
        assert!(properties(&machine).contains("directory.id"), "seed {seed}");
        let directories = directories(&machine);
        let is_stray = |name: &String| name.starts_with("ghost-0.") && name.ends_with("-stray");
        assert!(directories.iter().any(is_stray), "seed {seed}: {directories:?}");
        assert!(!directories.contains(&"ghost-0".to_owned()), "seed {seed}");
    }
}

#[test]
fn a_start_whose_logs_have_taken_all_descriptors_waits_for_one() {
    let plan = Plan { faults: Faults::none(), shards: 2, ..Plan::of_seed(0) };
    let mut waited = 0;
    // The descriptors run out at each turn of the startup, on a new machine each time.
    for turns in 0.. {
        let mut machine = Machine::new(&plan);
        run_for(&mut machine, 2_000);
        // The broker has two shards, so this checkpoint is a leftover that startup must handle.
        machine.world.disk_mut().put("/data/millrace-shard-7.checkpoint", Vec::new());
        machine.kill();

        for _ in 0..turns {
            if let Next::Shard(shard) = machine.advance(u64::MAX) {
                machine.step(shard);
            }
        }
        if machine.is_serving() {
            break;
        }

        machine.world.set_faults(Faults { open_exhausted: 1_000, ..Faults::none() });
        run_for(&mut machine, 500);
        waited += u32::from(machine.failure().is_none() && !machine.is_serving());

        machine.world.set_faults(Faults::none());
        run_for(&mut machine, 3_000);

        // Before any log is open, no descriptor can be freed.
        let is_early = machine.failure().is_some_and(|reason| reason.contains("raise LimitNOFILE"));
        assert!(machine.is_serving() || is_early, "from turn {turns}: {:?}", machine.failure());
    }
    assert!(waited > 0, "no start had to wait");
}
