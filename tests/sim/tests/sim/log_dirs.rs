//! Tests startup with reordered or missing log directories. No acknowledged record may be lost, and
//! no partition may be recreated empty.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec};
use millrace_net::Request;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan};
use millrace_world::{Faults, Next, Rng};

const SEEDS: u64 = 60;
const LIVES: u64 = 8;
const PARTITIONS: i32 = 6;
/// The first is where the metadata log is.
const DIRS: [&str; 3] = ["/data", "/b", "/c"];
/// KAFKA_STORAGE_ERROR.
const STORAGE_ERROR: i16 = 56;

pub(crate) fn run(machine: &mut Machine, until: u64) {
    while machine.world.time() < until && !machine.has_finished() {
        if let Next::Shard(shard) = machine.advance(until) {
            machine.step(shard);
        }
    }
}

pub(crate) fn call<R: Request>(machine: &mut Machine, request: &R, version: i16) -> R::Response {
    let mut link = Link::connect(&mut machine.world);
    link.send(&mut machine.world, request, version);
    let end = machine.world.time() + 30_000 * MS;
    loop {
        let until = machine.world.time() + MS;
        run(machine, until);
        if let Some(frame) = link.receive(&mut machine.world) {
            return link.take::<R>(&frame).expect("readable");
        }
        assert!(!machine.has_finished(), "the broker has exited: {:?}", machine.failure());
        assert!(machine.world.time() < end, "no response within half a minute");
    }
}

fn create(machine: &mut Machine, name: &str) {
    create_with(machine, name, PARTITIONS);
}

pub(crate) fn create_with(machine: &mut Machine, name: &str, num_partitions: i32) {
    let config =
        CreatableTopicConfig { name: "flush.messages".to_owned(), value: Some("1".to_owned()) };
    let topic = CreatableTopic {
        name: name.to_owned(),
        num_partitions,
        replication_factor: 1,
        configs: vec![config],
        ..CreatableTopic::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], ..CreateTopicsRequest::default() };
    assert_eq!(call(machine, &request, 5).topics[0].error_code, 0);
}

/// The error code of producing one record.
pub(crate) fn produce(machine: &mut Machine, topic: &str, index: i32) -> i16 {
    produce_value(machine, topic, index, b"value")
}

pub(crate) fn produce_value(machine: &mut Machine, topic: &str, index: i32, value: &[u8]) -> i16 {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(0, None, Some(value), &[]);
    let records: Option<Bytes> = Some(builder.build().expect("no codec"));
    let topic = TopicProduceData {
        name: topic.to_owned(),
        partition_data: vec![PartitionProduceData { index, records }],
        ..TopicProduceData::default()
    };
    let topic_data = vec![topic];
    let request =
        ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data, ..ProduceRequest::default() };
    call(machine, &request, 9).responses[0].partition_responses[0].error_code
}

/// Where a partition ends, or why that is not told.
pub(crate) fn end(machine: &mut Machine, topic: &str, partition: i32) -> Result<i64, i16> {
    let partition =
        FetchPartition { partition, partition_max_bytes: 1, ..FetchPartition::default() };
    let topic = FetchTopic {
        topic: topic.to_owned(),
        partitions: vec![partition],
        ..FetchTopic::default()
    };
    let request = FetchRequest {
        max_bytes: 1,
        session_epoch: -1,
        topics: vec![topic],
        ..FetchRequest::default()
    };
    let found = call(machine, &request, 11).responses.remove(0).partitions.remove(0);
    if found.error_code == 0 { Ok(found.high_watermark) } else { Err(found.error_code) }
}

/// The log dirs of the next life: some, in some order.
fn choose(rng: &mut Rng) -> Vec<&'static str> {
    let mut left = DIRS.to_vec();
    let mut chosen = Vec::new();
    while !left.is_empty() {
        let dir = left.swap_remove(rng.index(left.len()));
        if rng.chance(700) {
            chosen.push(dir);
        }
    }
    chosen
}

#[test]
fn what_was_acknowledged_outlives_any_order_and_any_absence_of_log_dirs() {
    let (mut refused_starts, mut offline, mut served) = (0, 0, 0);
    for seed in 0..SEEDS {
        let plan = Plan { faults: Faults::none(), shards: 2, ..Plan::of_seed(seed) };
        let mut rng = Rng::new(seed);
        let mut machine = Machine::new(&plan);
        machine.set_log_dirs(&DIRS);
        machine.kill();
        run(&mut machine, 2_000 * MS);
        create(&mut machine, "first");
        (0..PARTITIONS).for_each(|index| assert_eq!(produce(&mut machine, "first", index), 0));
        // By topic: how many records each partition has.
        let count = usize::try_from(PARTITIONS).expect("small");
        let mut topics: Vec<(String, Vec<i64>)> = vec![("first".to_owned(), vec![1; count])];
        for incarnation in 0..=LIVES {
            let dirs = if incarnation == LIVES { DIRS.to_vec() } else { choose(&mut rng) };
            machine.set_log_dirs(&dirs);
            match rng.index(3) {
                0 => machine.kill(),
                1 => machine.lose_power(),
                _ => {
                    machine.stop();
                    let until = machine.world.time() + 20_000 * MS;
                    run(&mut machine, until);
                    machine.restart();
                }
            }
            let until = machine.world.time() + 5_000 * MS;
            run(&mut machine, until);
            if !dirs.contains(&DIRS[0]) {
                assert!(!machine.is_serving(), "seed {seed}: served without the metadata log");
                refused_starts += 1;
                continue;
            }
            let failure = machine.failure();
            assert!(machine.is_serving(), "seed {seed}, life {incarnation}, {dirs:?}: {failure:?}");
            for (topic, counts) in &mut topics {
                for (index, count) in (0..).zip(counts) {
                    let found = end(&mut machine, topic, index);
                    let place =
                        format!("seed {seed}, life {incarnation}, {dirs:?}: {topic}-{index}");
                    if found == Err(STORAGE_ERROR) {
                        assert!(dirs.len() < DIRS.len(), "{place} is offline");
                        assert_eq!(produce(&mut machine, topic, index), STORAGE_ERROR);
                        offline += 1;
                    } else {
                        assert_eq!(found, Ok(*count), "{place}");
                        assert_eq!(produce(&mut machine, topic, index), 0, "{place}");
                        *count += 1;
                        served += 1;
                    }
                }
            }
            let topic = format!("topic{incarnation}");
            create(&mut machine, &topic);
            topics.push((topic, vec![0; count]));
        }
        let names = machine.world.disk().files();
        let directories: BTreeSet<&str> =
            names.iter().filter_map(|(path, _)| path.rsplit('/').nth(1)).collect();
        assert!(directories.iter().all(|directory| !directory.ends_with("-stray")), "seed {seed}");
    }
    println!(
        "{refused_starts} starts refused; partitions {offline} times offline, {served} served"
    );
    assert!(refused_starts > 50 && offline > 500 && served > 1000, "too little was played");
}

/// Stops cleanly, and returns in the moment in which the next process serves; its disk is slow.
fn start_again(machine: &mut Machine) {
    machine.stop();
    run(machine, machine.world.time() + 60_000 * MS);
    machine.world.set_faults(Faults { spike: 1000, spike_ms_max: 400, ..Faults::none() });
    machine.restart();
    while !machine.is_serving() {
        assert_eq!(machine.failure(), None);
        run(machine, machine.world.time() + MS);
    }
}

#[test]
fn a_clean_start_serves_before_all_logs_are_open_and_whatever_comes_then_loses_nothing() {
    let topics: Vec<String> = (0..30).map(|number| format!("topic{number}")).collect();
    let all = topics.len() * usize::try_from(PARTITIONS).expect("small");
    for seed in 0..20 {
        let plan = Plan { faults: Faults::none(), shards: 2, ..Plan::of_seed(seed) };
        let mut machine = Machine::new(&plan);
        run(&mut machine, 2_000 * MS);
        for topic in &topics {
            create(&mut machine, topic);
            assert_eq!(produce(&mut machine, topic, 5), 0);
        }
        start_again(&mut machine);
        assert!(machine.open_logs() < all / 2, "seed {seed}: the start has waited for them");
        match seed % 5 {
            0 => machine.kill(),
            1 => machine.lose_power(),
            2 => start_again(&mut machine),
            3 => {
                let topic_names = vec![topics[0].clone()];
                let request =
                    DeleteTopicsRequest { topic_names, timeout_ms: 30_000, ..Default::default() };
                assert_eq!(call(&mut machine, &request, 5).responses[0].error_code, 0);
                machine.world.set_faults(Faults::none());
                let until = machine.world.time() + 5_000 * MS;
                run(&mut machine, until);
                create(&mut machine, &topics[0]);
                assert_eq!(produce(&mut machine, &topics[0], 5), 0);
            }
            _ => {
                assert_eq!(end(&mut machine, &topics[29], 0), Ok(0));
                assert!(machine.open_logs() < all, "seed {seed}: who asks waits for all");
            }
        }
        machine.world.set_faults(Faults::none());
        for topic in &topics {
            assert_eq!(produce(&mut machine, topic, 5), 0, "seed {seed}: {topic}");
            assert_eq!(end(&mut machine, topic, 5), Ok(2), "seed {seed}: {topic}");
        }
        let until = machine.world.time() + 5_000 * MS;
        run(&mut machine, until);
        assert_eq!(machine.open_logs(), all, "seed {seed}");
    }
}
