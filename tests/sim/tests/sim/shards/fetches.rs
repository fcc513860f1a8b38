//! The cost of fetches, and the slots of their sessions.

use millrace_io::ShardId;
use millrace_net::ErrorCode;
use millrace_net::messages::fetch::{
    FetchPartition, FetchRequest, FetchTopic, ForgottenTopic, PartitionData,
};
use millrace_net::messages::produce::PartitionProduceData;
use millrace_requests as requests;
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::plan::MS;

use super::{MANY_SHARDS, call, connect, receive, start};
use crate::single_broker::{create_topic, produce_request, run_for};

const TOPIC: &str = "logs";
const VERSION: i16 = 12;
/// The simulated node has this many slots.
const SESSION_SLOTS: usize = 16;

/// Returns a fetch without a session of the given partitions and offsets.
fn full_fetch(positions: impl IntoIterator<Item = (i32, i64)>, max_wait_ms: i32) -> FetchRequest {
    let partitions = positions.into_iter().map(|(partition, fetch_offset)| FetchPartition {
        partition,
        fetch_offset,
        // These are the epochs of a new partition, as kafka-python sends them.
        current_leader_epoch: 0,
        last_fetched_epoch: if fetch_offset > 0 { 0 } else { -1 },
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

const PARTITIONS: i32 = 64;
const CONSUMER_SHARD: ShardId = ShardId(5);

/// Reads all partitions. Without a session it rotates their order, as librdkafka does.
struct Consumer {
    link: Link,
    positions: Vec<i64>,
    /// The id and the next epoch of the session, if the consumer uses one.
    session: Option<(i32, i32)>,
    /// The partitions whose positions have changed since the latest request.
    changed: Vec<i32>,
    /// The partitions that the next request removes from the session.
    forgotten: Vec<i32>,
    fetches: i32,
}

impl Consumer {
    fn new(machine: &mut Machine, has_session: bool) -> Self {
        Self {
            link: connect(machine, CONSUMER_SHARD.0),
            positions: vec![0; PARTITIONS as usize],
            session: has_session.then_some((0, 0)),
            changed: (0..PARTITIONS).collect(),
            forgotten: Vec::new(),
            fetches: 0,
        }
    }

    fn send(&mut self, machine: &mut Machine, max_wait_ms: i32) {
        let mut listed = std::mem::take(&mut self.changed);
        if self.session.is_none() {
            listed = (0..PARTITIONS).map(|index| (index + self.fetches) % PARTITIONS).collect();
        }

        let positions = listed.into_iter().map(|index| (index, self.positions[index as usize]));
        let (session_id, session_epoch) = self.session.unwrap_or((0, -1));
        let partitions = std::mem::take(&mut self.forgotten);
        let forgotten =
            ForgottenTopic { topic: TOPIC.to_owned(), partitions, ..Default::default() };
        let request = FetchRequest {
            session_id,
            session_epoch,
            forgotten_topics_data: vec![forgotten],
            ..full_fetch(positions, max_wait_ms)
        };
        self.link.send(&mut machine.world, &request, VERSION);
    }

    /// Receives a response, and takes the records of each partition to be all that it has.
    fn receive(&mut self, machine: &mut Machine) -> Vec<PartitionData> {
        let response = receive::<FetchRequest>(machine, &mut self.link);
        assert_eq!(response.error_code, 0);
        let partitions: Vec<_> =
            response.responses.into_iter().flat_map(|topic| topic.partitions).collect();

        if let Some((id, epoch)) = &mut self.session {
            *id = response.session_id;
            *epoch += 1;
        } else {
            let requested = (0..PARTITIONS).map(|index| (index + self.fetches) % PARTITIONS);
            assert!(partitions.iter().map(|data| data.partition_index).eq(requested));
        }
        self.fetches += 1;

        for data in &partitions {
            if data.records.as_ref().is_some_and(|records| !records.is_empty()) {
                self.positions[data.partition_index as usize] = data.high_watermark;
                self.changed.push(data.partition_index);
            }
        }
        partitions
    }

    fn poll(&mut self, machine: &mut Machine) -> Vec<PartitionData> {
        self.send(machine, 0);
        self.receive(machine)
    }

    /// Polls a session with only the last partition, and lists the others again in the next request.
    fn poll_without_most(&mut self, machine: &mut Machine) -> Vec<PartitionData> {
        self.forgotten = (0..PARTITIONS - 1).collect();
        let partitions = self.poll(machine);
        self.changed = (0..PARTITIONS).collect();
        partitions
    }
}

/// Writes one record to each of the partitions in one request.
fn produce(machine: &mut Machine, link: &mut Link, partitions: &[i32]) {
    let records = requests::single_record(0, None, Some(b"line"));

    let mut request = produce_request(TOPIC, 0, records.clone());
    let data = |&index| PartitionProduceData { index, records: Some(records.clone()) };
    request.topic_data[0].partition_data = partitions.iter().map(data).collect();
    let response = call(machine, link, &request, 9);
    assert!(response.responses[0].partition_responses.iter().all(|result| result.error_code == 0));
}

/// Returns the mean number of message batches for a write and for the fetches that receive it. The
/// steps never overlap, which is the worst case for batching.
fn messages_per_step(has_session: bool, partitions_of: impl Fn(i32) -> Vec<i32>) -> u64 {
    const WARM_UP: i32 = 3;
    const STEPS: i32 = 12;
    let mut machine = start(MANY_SHARDS, &[]);
    create_topic(&mut machine, TOPIC, PARTITIONS);
    let mut producer = connect(&mut machine, 9);
    let mut consumer = Consumer::new(&mut machine, has_session);
    consumer.send(&mut machine, 600_000);

    let mut written = 0;
    let mut before = 0;
    for step in 0..WARM_UP + STEPS {
        run_for(&mut machine, 5);
        if step == WARM_UP {
            before = machine.message_batches;
        }

        let partitions = partitions_of(step);
        produce(&mut machine, &mut producer, &partitions);
        written += partitions.len() as i64;
        while consumer.positions.iter().sum::<i64>() < written {
            consumer.receive(&mut machine);
            consumer.send(&mut machine, 600_000);
        }
    }

    run_for(&mut machine, 5);
    let messages = (machine.message_batches - before) / STEPS as u64;
    println!("{messages} messages for each step, with a session: {has_session}");
    messages
}

#[test]
fn a_small_write_and_its_fetch_cost_at_most_16_messages() {
    for has_session in [false, true] {
        assert!(messages_per_step(has_session, |step| vec![step * 7 % PARTITIONS]) <= 16);
    }
}

#[test]
fn a_write_to_all_partitions_and_its_fetches_cost_at_most_256_messages() {
    for has_session in [false, true] {
        assert!(messages_per_step(has_session, |_| (0..PARTITIONS).collect()) <= 256);
    }
}

#[test]
fn unchanged_partitions_leave_a_session_and_return_without_messages() {
    let mut machine = start(MANY_SHARDS, &[]);
    create_topic(&mut machine, TOPIC, PARTITIONS);
    let mut consumer = Consumer::new(&mut machine, true);
    consumer.poll(&mut machine);

    // The minimum leaves out periodic work.
    let costs = (0..5).map(|_| {
        let before = machine.message_batches;
        assert_eq!(consumer.poll_without_most(&mut machine), []);
        // As in Kafka, the client receives the offsets of each partition that it adds.
        assert_eq!(consumer.poll(&mut machine).len(), PARTITIONS as usize - 1);
        machine.message_batches - before
    });
    assert_eq!(costs.min(), Some(0));
}

/// Starts eight shards with the topic, and connects a producer and a consumer.
fn start_with_clients(has_session: bool) -> (Machine, Link, Consumer) {
    let mut machine = start(8, &[]);
    create_topic(&mut machine, TOPIC, PARTITIONS);
    let producer = connect(&mut machine, 1);
    let consumer = Consumer::new(&mut machine, has_session);
    (machine, producer, consumer)
}

#[test]
fn partition_that_changes_outside_its_session_returns_with_the_new_records() {
    for delay_ms in [0, 100] {
        let (mut machine, mut producer, mut consumer) = start_with_clients(true);
        consumer.poll(&mut machine);

        for step in 0..32 {
            consumer.poll_without_most(&mut machine);
            let until = machine.world.time() + delay_ms * MS;
            for owner in (0..8).map(ShardId) {
                machine.world.delay_messages(owner, CONSUMER_SHARD, until);
            }

            produce(&mut machine, &mut producer, &[step / 4]);
            consumer.poll(&mut machine);
            assert_eq!(consumer.positions.iter().sum::<i64>(), i64::from(step) + 1);
        }
    }
}

#[test]
fn forgotten_partitions_are_not_served_and_their_waiters_end() {
    let (mut machine, mut producer, mut consumer) = start_with_clients(true);
    consumer.poll(&mut machine);
    consumer.poll_without_most(&mut machine);
    let waiters = |machine: &mut Machine| {
        run_for(machine, 10);
        machine.total(|counters| counters.fetch_waiters.get())
    };

    // Each shard has 8 partitions, so 7 of the first 8 belong to other shards.
    let before = waiters(&mut machine);
    produce(&mut machine, &mut producer, &(0..8).collect::<Vec<_>>());
    assert_eq!(waiters(&mut machine), before - 7);
    consumer.changed.clear();
    assert_eq!(consumer.poll(&mut machine), []);

    let (session_id, _) = consumer.session.unwrap();
    let close = FetchRequest { session_id, ..full_fetch([], 0) };
    call(&mut machine, &mut consumer.link, &close, VERSION);
    assert_eq!(waiters(&mut machine), 0);
}

#[test]
fn a_consumer_that_stops_fetching_causes_a_bounded_number_of_messages() {
    let (mut machine, mut producer, mut consumer) = start_with_clients(false);
    consumer.poll(&mut machine);
    consumer.poll(&mut machine);

    let all: Vec<i32> = (0..PARTITIONS).collect();
    let waiters = [(); 3].map(|()| {
        produce(&mut machine, &mut producer, &all);
        machine.total(|counters| counters.fetch_waiters.get())
    });
    assert_eq!(waiters, [56, 56, 0]);
}

#[test]
fn a_fetch_does_not_take_pushed_records_that_start_after_its_offset() {
    let (mut machine, mut producer, mut consumer) = start_with_clients(false);
    consumer.poll(&mut machine);
    consumer.poll(&mut machine);

    // The second write's result replaces the first one's.
    let all: Vec<i32> = (0..PARTITIONS).collect();
    produce(&mut machine, &mut producer, &all);
    produce(&mut machine, &mut producer, &all);
    let starts_at_0 = |data: &PartitionData| data.records.as_ref().unwrap()[..8] == [0; 8];
    assert!(consumer.poll(&mut machine).iter().all(starts_at_0));
}

#[test]
fn a_fetch_sees_each_acknowledged_record_although_its_wakeup_is_late() {
    for has_session in [false, true] {
        let (mut machine, mut producer, mut consumer) = start_with_clients(has_session);

        // Each partition is written four times in a row, so its cached read is at its end.
        for step in 0..32 {
            let until = machine.world.time() + 100 * MS;
            for owner in (0..8).map(ShardId) {
                machine.world.delay_messages(owner, CONSUMER_SHARD, until);
            }

            produce(&mut machine, &mut producer, &[step / 4]);
            consumer.poll(&mut machine);
            assert_eq!(consumer.positions.iter().sum::<i64>(), i64::from(step) + 1);
        }
    }
}

#[test]
fn a_fetch_without_a_session_notices_that_an_unchanged_partition_is_deleted() {
    let mut machine = start(8, &[]);
    create_topic(&mut machine, TOPIC, PARTITIONS);
    let mut consumer = Consumer::new(&mut machine, false);
    consumer.poll(&mut machine);

    let request = requests::delete_topic(TOPIC, 30_000);
    let mut admin = connect(&mut machine, 0);
    call(&mut machine, &mut admin, &request, 5);
    let unknown = ErrorCode::UnknownTopicOrPartition.code();
    assert!(consumer.poll(&mut machine).iter().all(|data| data.error_code == unknown));
}

#[test]
fn a_fetch_at_the_end_is_checked_again_if_its_epochs_change() {
    let mut machine = start(8, &[]);
    create_topic(&mut machine, TOPIC, PARTITIONS);
    let mut link = connect(&mut machine, 5);
    let request = full_fetch((0..PARTITIONS).map(|index| (index, 0)), 0);

    for (epochs, error) in
        [((7, -1), ErrorCode::UnknownLeaderEpoch), ((0, 7), ErrorCode::OffsetOutOfRange)]
    {
        call(&mut machine, &mut link, &request, VERSION);
        let mut changed = request.clone();
        for partition in &mut changed.topics[0].partitions {
            partition.current_leader_epoch = epochs.0;
            partition.last_fetched_epoch = epochs.1;
        }

        let response = call(&mut machine, &mut link, &changed, VERSION);
        assert!(
            response.responses[0].partitions.iter().all(|data| data.error_code == error.code())
        );
    }
}

#[test]
fn kept_waiters_end_when_they_are_not_listed_not_used_or_their_connection_closes() {
    let mut machine = start(8, &[]);
    create_topic(&mut machine, TOPIC, PARTITIONS);
    let waiters_after = |machine: &mut Machine, ms| {
        run_for(machine, ms);
        machine.total(|counters| counters.fetch_waiters.get())
    };

    // The consumer's own shard has 8 of the partitions, which need no waiter.
    let mut consumer = Consumer::new(&mut machine, false);
    consumer.poll(&mut machine);
    assert_eq!(waiters_after(&mut machine, 10), 56);
    call(&mut machine, &mut consumer.link, &full_fetch([], 0), VERSION);
    assert_eq!(waiters_after(&mut machine, 10), 0);

    consumer.poll(&mut machine);
    assert_eq!(waiters_after(&mut machine, 9_000), 56);
    assert_eq!(waiters_after(&mut machine, 2_000), 0);

    consumer.poll(&mut machine);
    machine.world.client_close(consumer.link.client());
    assert_eq!(waiters_after(&mut machine, 10), 0);
}
