//! Tests when a leader holds small batches to merge them, in simulated time.

use bytes::Bytes;
use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, Codec, OpenBatch, ProducerId, ProducerStamp,
};
use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan};
use millrace_world::Faults;

use crate::single_broker::{call, create_topic_with, fetch, produce_request, run_for};

const TOPIC: &str = "logs";

struct Fleet {
    machine: Machine,
    links: Vec<Link>,
}

impl Fleet {
    fn start(senders: usize, window_ms: &str, settings: &[(&str, &str)]) -> Self {
        let plan = Plan { faults: Faults::none(), shards: 3, wal_bytes: 0, ..Plan::of_seed(0) };
        let mut machine = Machine::new(&plan);
        run_for(&mut machine, 2_000);

        let merging = [
            ("millrace.merge.ms", window_ms),
            ("compression.type", "zstd"),
            ("retention.ms", "-1"),
        ];
        create_topic_with(&mut machine, TOPIC, 8, &[&merging, settings].concat());
        let links = (0..senders).map(|_| Link::connect(&mut machine.world)).collect();
        run_for(&mut machine, 500);
        Self { machine, links }
    }

    fn send(&mut self, sender: usize, partition: i32, records: Bytes) {
        let request = produce_request(TOPIC, partition, records);
        self.links[sender].send(&mut self.machine.world, &request, 9);
    }

    /// Returns the offset or the error code of a sender's next response, if that has arrived.
    fn poll(&mut self, sender: usize) -> Option<Result<i64, i16>> {
        let frame = self.links[sender].receive(&mut self.machine.world)?;
        let response = self.links[sender].take::<ProduceRequest>(&frame).expect("it is readable");
        let result = &response.responses[0].partition_responses[0];
        Some(if result.error_code == 0 { Ok(result.base_offset) } else { Err(result.error_code) })
    }

    /// Returns the numbers of the lines in each batch of partition 0.
    fn stored(&mut self) -> Vec<Vec<usize>> {
        let records = fetch(&mut self.machine, TOPIC, 0, 1 << 20).records.expect("it has records");
        let numbers = BatchIter::new(&records).map(|view| {
            assert_eq!(view.header.codec(), Ok(Codec::Zstd));
            let batch = OpenBatch::open(&view, 1 << 20).expect("it is valid");
            let values =
                batch.records().map(|found| found.ok()?.record.value?.first_chunk().copied());
            values.map(|value| usize::from_be_bytes(value.expect("it has a number"))).collect()
        });
        numbers.collect()
    }
}

fn line_of(producer: ProducerStamp, number: usize) -> Bytes {
    let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
    builder.append(0, None, Some(&number.to_be_bytes().repeat(40)), &[]);
    builder.build().expect("it has no codec")
}

fn line(number: usize) -> Bytes {
    line_of(ProducerStamp::default(), number)
}

#[test]
fn steady_senders_share_batches_and_wait_for_one_window_at_most() {
    let mut fleet = Fleet::start(5, "100", &[]);
    let mut acknowledged = [0; 5];

    // Line n is sent after 2n ms.
    for tick in 0..560 {
        if tick < 500 {
            fleet.send(tick % 5, 0, line(tick));
        }
        run_for(&mut fleet.machine, 2);

        for (sender, count) in acknowledged.iter_mut().enumerate() {
            while let Some(result) = fleet.poll(sender) {
                let number = *count * 5 + sender;
                assert_eq!(result, Ok(number as i64));
                assert!((tick - number) * 2 <= 104, "line {number} waited until tick {tick}");
                *count += 1;
            }
        }
    }

    assert_eq!(acknowledged, [100; 5]);
    let batches = fleet.stored();
    assert_eq!(batches.concat(), (0..500).collect::<Vec<_>>());
    assert!(batches.len() <= 12, "{} batches", batches.len());
}

#[test]
fn senders_that_wait_for_their_responses_keep_most_of_their_rate() {
    for (senders, in_flight, partitions) in [(1, 1, 8), (1, 5, 1), (3, 1, 1), (2, 1, 8), (20, 1, 1)]
    {
        let [plain, merged] = ["0", "20"].map(|window_ms| {
            let mut fleet = Fleet::start(senders, window_ms, &[]);
            let mut sent = 0;
            for _ in 0..400 {
                for sender in 0..senders {
                    while fleet.poll(sender).is_some() {}
                    while fleet.links[sender].waiting() < in_flight {
                        fleet.send(sender, sent % partitions, line(0));
                        sent += 1;
                    }
                }
                run_for(&mut fleet.machine, 2);
            }
            sent
        });

        // Many senders still wait for each other's burst.
        let tenths = if senders < 16 { 9 } else { 7 };
        assert!(merged * 10 >= plain * tenths, "{senders} x {in_flight}: {merged} of {plain}");
    }
}

#[test]
fn an_idempotent_batch_keeps_its_place_and_a_corrupt_one_fails_alone() {
    // The worker thread compresses at level 19.
    for level in ["3", "19"] {
        let mut fleet = Fleet::start(1, "100", &[("compression.zstd.level", level)]);
        let producer = ProducerStamp { id: ProducerId(7), epoch: 0, base_sequence: 0 };
        let mut corrupt = line(0).to_vec();
        corrupt[100] ^= 1;

        let mut batches: Vec<_> = (0..40).map(line).collect();
        batches[20] = line_of(producer, 20);
        batches.insert(30, corrupt.into());
        for batch in batches {
            fleet.send(0, 0, batch);
        }
        run_for(&mut fleet.machine, 500);

        let mut expected: Vec<_> = (0..40).map(Ok).collect();
        expected.insert(30, Err(2));
        assert_eq!(std::iter::from_fn(|| fleet.poll(0)).collect::<Vec<_>>(), expected);

        let stored = fleet.stored();
        assert_eq!(stored.concat(), (0..40).collect::<Vec<_>>());
        assert!(stored.len() <= 6 && stored.contains(&vec![20]), "{stored:?}");
    }
}

#[test]
fn a_shutdown_stores_pending_records_without_waiting_for_their_window() {
    let mut fleet = Fleet::start(1, "5000", &[]);
    for number in 0..5 {
        let request = ProduceRequest { acks: 0, ..produce_request(TOPIC, 0, line(number)) };
        fleet.links[0].send_only(&mut fleet.machine.world, &request, 9);
    }
    run_for(&mut fleet.machine, 20);
    assert_eq!(fleet.stored(), [[0]]);

    let began = fleet.machine.world.time();
    fleet.machine.stop();
    run_for(&mut fleet.machine, 10_000);
    assert!(fleet.machine.world.time() - began < 2_000 * MS);

    fleet.machine.restart();
    run_for(&mut fleet.machine, 2_000);
    assert_eq!(fleet.stored().concat(), [0, 1, 2, 3, 4]);
}

#[test]
fn deleting_a_topic_fails_every_pending_request() {
    let mut fleet = Fleet::start(3, "5000", &[]);
    for sender in 0..3 {
        fleet.send(sender, 0, line(sender));
        run_for(&mut fleet.machine, 5);
    }

    let request = DeleteTopicsRequest {
        topic_names: vec![TOPIC.to_owned()],
        timeout_ms: 1_000,
        ..Default::default()
    };
    assert_eq!(call(&mut fleet.machine, &request, 4).responses[0].error_code, 0);
    run_for(&mut fleet.machine, 100);
    assert_eq!([0, 1, 2].map(|sender| fleet.poll(sender)), [Ok(0), Err(3), Err(3)].map(Some));
}
