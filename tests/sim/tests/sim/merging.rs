//! Tests when a leader holds small batches to merge them, in simulated time.

use bytes::Bytes;
use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, Codec, OpenBatch, ProducerId, ProducerStamp,
};
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan};
use millrace_world::Faults;

use crate::single_broker::{call, create_topic_with, fetch, produce_request, run_for};

const TOPIC: &str = "logs";
/// The first senders are hosts, which do not wait for responses.
const HOSTS: usize = 200;
/// The number in all their lines.
const HOST_LINE: usize = usize::MAX;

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

    /// Lets the next host send a line to each of two partitions, and runs for 4 ms.
    fn tick(&mut self, tick: usize) {
        let host = tick % HOSTS;
        while self.poll(host).is_some() {}
        self.send(host, 0, line(HOST_LINE));
        // The partitions' windows end at different times.
        if tick >= 10 {
            self.send(host, 1, line(HOST_LINE));
        }
        run_for(&mut self.machine, 4);
    }

    /// Sends a line to the topic `orders`.
    fn order(&mut self, sender: usize) {
        self.links[sender].send(&mut self.machine.world, &produce_request("orders", 0, line(0)), 9);
    }

    /// Lets a sender repeat a line beside the hosts for four windows of 100 ms. Returns the number
    /// of batches that have it.
    fn batches_of_repeated_line(&mut self, sender: usize, number: usize) -> usize {
        for tick in 0..100 {
            while self.poll(sender).is_some() {}
            self.send(sender, 0, line(number));
            self.tick(tick);
        }

        run_for(&mut self.machine, 200);
        self.stored().iter().filter(|batch| batch.contains(&number)).count()
    }

    /// Returns the number of batches in partition 0 that have lines of the hosts.
    fn host_batches(&mut self) -> usize {
        self.stored().iter().filter(|batch| batch.contains(&HOST_LINE)).count()
    }

    /// Returns the numbers of the lines in each batch of partition 0.
    fn stored(&mut self) -> Vec<Vec<usize>> {
        let records = fetch(&mut self.machine, TOPIC, 0, 16 << 20).records.expect("it has records");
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

        assert!(merged * 10 >= plain * 9, "{senders} x {in_flight}: {merged} of {plain}");
    }
}

/// Returns a batch that is too large to merge.
fn large_line(number: usize) -> Bytes {
    requests::single_record(0, None, Some(&number.to_be_bytes().repeat(2_000)))
}

#[test]
fn waiting_senders_keep_their_rate_beside_a_fleet_that_keeps_its_batches() {
    // These ticks last for 20 windows.
    const TICKS: usize = 500;

    for (senders, in_flight) in [(1, 1), (1, 5), (48, 1), (48, 5)] {
        let mut fleet = Fleet::start(HOSTS + senders, "100", &[]);
        let mut sent = vec![0; senders];
        for tick in 0..TICKS {
            for (sender, count) in (HOSTS..).zip(&mut sent) {
                while let Some(result) = fleet.poll(sender) {
                    assert!(result.is_ok(), "{result:?}");
                }
                while fleet.links[sender].waiting() < in_flight {
                    fleet.send(sender, i32::from(*count % 2 == 1), line(sender));
                    *count += 1;
                }
            }
            fleet.tick(tick);
        }

        // Without merging, at best every request is acknowledged within its tick.
        let unmerged = TICKS * in_flight;
        assert!(sent.iter().all(|count| count * 10 >= unmerged * 8), "{sent:?} of {unmerged}");
        let batches = fleet.host_batches();
        assert!(batches <= 25, "{senders} x {in_flight}: {batches} batches");
    }
}

#[test]
fn idempotent_and_large_batches_pass_the_window_of_other_connections() {
    let mut fleet = Fleet::start(HOSTS + 2, "100", &[]);
    for (tick, base_sequence) in (0..100).zip(0..) {
        let producer = ProducerStamp { id: ProducerId(7), epoch: 0, base_sequence };
        fleet.send(HOSTS, 0, line_of(producer, tick));
        fleet.send(HOSTS + 1, 0, large_line(tick));
        fleet.tick(tick);

        for sender in [HOSTS, HOSTS + 1] {
            assert!(matches!(fleet.poll(sender), Some(Ok(_))), "tick {tick}");
        }
    }
    assert!((4..=5).contains(&fleet.host_batches()));
}

#[test]
fn connection_passes_while_its_other_topic_has_no_merging() {
    let mut fleet = Fleet::start(HOSTS + 1, "100", &[]);
    create_topic_with(&mut fleet.machine, "orders", 1, &[]);
    run_for(&mut fleet.machine, 500);

    for tick in 0..100 {
        if tick % 10 == 0 {
            fleet.order(HOSTS);
        }
        fleet.send(HOSTS, 0, line(0));
        fleet.tick(tick);

        while fleet.poll(HOSTS).is_some() {}
        assert_eq!(fleet.links[HOSTS].waiting(), 0, "tick {tick}");
    }
    assert!((4..=5).contains(&fleet.host_batches()));

    let request = requests::alter_topic("orders", &[("millrace.merge.ms", "100")]);
    assert_eq!(call(&mut fleet.machine, &request, 1).responses[0].error_code, 0);
    run_for(&mut fleet.machine, 500);

    let batches = fleet.batches_of_repeated_line(HOSTS, 1);
    assert!((3..=5).contains(&batches), "{batches} batches");
}

#[test]
fn connection_merges_once_it_has_left_its_other_topic() {
    let mut fleet = Fleet::start(HOSTS + 1, "100", &[]);
    create_topic_with(&mut fleet.machine, "orders", 1, &[]);
    run_for(&mut fleet.machine, 500);

    // Only the first order precedes all lines of its connection.
    for (number, pause_ms, expected) in
        [(1, 1_100, 3..=5), (2, 55_000, 100..=100), (3, 61_000, 3..=5)]
    {
        fleet.order(HOSTS);
        run_for(&mut fleet.machine, pause_ms);

        let batches = fleet.batches_of_repeated_line(HOSTS, number);
        assert!(expected.contains(&batches), "{batches} batches after {pause_ms} ms");
    }
}

#[test]
fn connection_keeps_its_order_as_it_starts_to_pass() {
    // The worker thread compresses at level 19, so the closed window stays in the queue.
    for (level, later) in [("3", line(1)), ("19", line(1)), ("19", large_line(1))] {
        let mut fleet = Fleet::start(HOSTS + 1, "1000", &[("compression.zstd.level", level)]);
        create_topic_with(&mut fleet.machine, "orders", 1, &[]);
        for tick in 0..100 {
            fleet.tick(tick);
        }

        fleet.send(HOSTS, 0, line(0));
        fleet.order(HOSTS);
        fleet.send(HOSTS, 0, later);
        fleet.send(HOSTS, 0, line(2));
        fleet.send(HOSTS, 0, large_line(3));
        run_for(&mut fleet.machine, 2_000);

        assert_eq!(fleet.stored().concat()[100..], [0, 1, 2, 3], "level {level}");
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

    let request = requests::delete_topic(TOPIC, 1_000);
    assert_eq!(call(&mut fleet.machine, &request, 4).responses[0].error_code, 0);
    run_for(&mut fleet.machine, 100);
    assert_eq!([0, 1, 2].map(|sender| fleet.poll(sender)), [Ok(0), Err(3), Err(3)].map(Some));
}
