//! The data path of share groups on a running broker. `tests/oracle` compares its responses with
//! Kafka's, and the simulator covers failover.
//!
//! `produce` takes a partition, a record count and a value size. `Worker::fetch` returns the first
//! offset, the last offset and the delivery count of each acquired range.

use std::assert_matches;
use std::ops::Range;
use std::path::Path;

use millrace_client::share::{ShareOutcome, ShareSession};
use millrace_config::offset_reset::OffsetReset;
use millrace_engine::{BatchBuilder, BatchIter, BatchSpec, OpenBatch, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition,
    AlterShareGroupOffsetsRequestTopic,
};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::initialize_share_group_state::{
    InitializeShareGroupStateRequest, PartitionData, TopicData,
};
use millrace_net::messages::metadata::MetadataRequest;
use millrace_net::messages::read_share_group_state::{self as read, ReadShareGroupStateRequest};
use millrace_net::messages::share_fetch::ShareFetchRequest;
use millrace_net::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use millrace_net::share_fetch::Acknowledgement::{self, Accept, Reject, Release};
use millrace_requests as requests;
use millrace_wire::{PartitionId, Uuid};

use crate::support::{
    Broker, Cluster, Connection, NodeConfig, PLACED, Resource, batch, now_ms, wait_until,
    with_settings,
};

pub(crate) const GROUP: &str = "workers";
const GROUP_CONFIG: Resource<'_> = Resource::Group(GROUP);
const TOPIC: &str = "jobs";
const ARGUMENTS: [&str; 2] = ["--shards=2", "--set=share.coordinator.state.topic.num.partitions=1"];

pub(crate) fn initialization(
    topic_id: Uuid,
    partition: i32,
    start_offset: i64,
) -> InitializeShareGroupStateRequest {
    let partitions = vec![PartitionData { partition, state_epoch: 1, start_offset }];
    InitializeShareGroupStateRequest {
        group_id: GROUP.to_owned(),
        topics: vec![TopicData { topic_id, partitions }],
    }
}

/// Creates the topic, initializes the group's state in it and returns the topic's id. With a
/// `start_offset` of -1, `share.auto.offset.reset` decides where the group starts.
pub(crate) fn create_queue(admin: &mut Connection, partitions: i32, start_offset: i64) -> Uuid {
    admin.create_topic(TOPIC, partitions, &[("segment.bytes", "1048576")]);
    initialize(admin, TOPIC, partitions, start_offset)
}

/// Initializes the group's state in an existing topic, and returns the topic's id.
fn initialize(admin: &mut Connection, topic: &str, partitions: i32, start_offset: i64) -> Uuid {
    let metadata =
        admin.request(&MetadataRequest { topics: None, ..Default::default() }, 12).unwrap();
    let id = metadata
        .topics
        .iter()
        .find(|candidate| candidate.name.as_deref() == Some(topic))
        .unwrap()
        .topic_id;

    // The lookup creates the share coordinator's topic.
    let coordinator_keys = vec![format!("{GROUP}:{id}:0")];
    let find = FindCoordinatorRequest { key_type: 2, coordinator_keys, ..Default::default() };
    admin.request(&find, 6).unwrap();

    for partition in 0..partitions {
        wait_until("the state is initialized", || {
            let response = admin.request(&initialization(id, partition, start_offset), 0).unwrap();
            response.results[0].partitions[0].error_code == 0
        });
    }
    id
}

fn start(dir: &Path, settings: &[&str]) -> (Broker, Connection) {
    let broker = Broker::start(dir, &with_settings(&ARGUMENTS, settings));
    let admin = broker.connect();
    (broker, admin)
}

fn produce(admin: &mut Connection, partition: i32, count: usize, size: usize) {
    let records = batch(ProducerStamp::default(), vec![vec![b'x'; size]; count]);
    admin.append(TOPIC, partition, records);
}

/// A member of the share group.
struct Worker {
    connection: Connection,
    session: ShareSession,
    topic: Uuid,
}

impl Worker {
    /// The worker's fetches outlast its read timeout, so a missed wake-up fails the test.
    fn new(broker: &Broker, id: &str, topic: Uuid, partitions: i32) -> Self {
        let mut session = ShareSession::new(GROUP, id);
        session.assign((0..partitions).map(|index| PartitionId { topic, index }));
        session.max_wait_ms = 600_000;
        Self { connection: broker.connect(), session, topic }
    }

    fn send(&mut self) {
        self.connection.send(&self.session.fetch_request(), 2).unwrap();
    }

    fn receive(&mut self) -> ShareOutcome {
        self.session.on_fetch(self.connection.receive::<ShareFetchRequest>(2).unwrap())
    }

    /// Returns the first offset, the last offset and the delivery count of each acquired range.
    fn fetch(&mut self) -> Vec<(i64, i64, i16)> {
        self.send();
        ranges(&self.receive())
    }

    /// Fetches once from the loaded share partitions, without waiting for records.
    fn poll(&mut self) -> ShareOutcome {
        let request = ShareFetchRequest { min_bytes: 0, ..self.session.fetch_request() };
        self.connection.send(&request, 2).unwrap();
        self.receive()
    }

    /// Acknowledges offsets of partition 0, and asserts that the broker confirms all of them.
    fn ack(&mut self, offsets: Range<i64>, kind: Acknowledgement) {
        self.session.acknowledge(
            PartitionId::new(self.topic, 0),
            offsets.start..=offsets.end - 1,
            kind,
        );
        let response =
            self.connection.request(&self.session.acknowledge_request(false), 2).unwrap();
        assert_eq!(self.session.on_acknowledge(response).confirmed, offsets.count() as u64);
    }
}

/// Returns the acquired ranges, and checks that the response has exactly the batches that they need.
/// Each range is a first offset, a last offset and a delivery count.
fn ranges(outcome: &ShareOutcome) -> Vec<(i64, i64, i16)> {
    assert_eq!(outcome.errors, []);
    for delivery in &outcome.deliveries {
        let batches: Vec<_> = BatchIter::new(&delivery.records)
            .map(|batch| batch.header.base_offset.0..batch.header.next_offset().0)
            .collect();
        assert!(batches[0].contains(&delivery.acquired[0].first_offset));
        assert!(batches.last().unwrap().contains(&delivery.acquired.last().unwrap().last_offset));
    }

    let acquired = outcome.deliveries.iter().flat_map(|delivery| &delivery.acquired);
    acquired.map(|range| (range.first_offset, range.last_offset, range.delivery_count)).collect()
}

#[test]
fn a_record_wakes_one_of_many_waiting_workers() {
    const WORKERS: u64 = 300;
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &[]);
    let topic = create_queue(&mut admin, 1, 0);

    let mut workers: Vec<_> =
        (0..WORKERS).map(|id| Worker::new(&broker, &id.to_string(), topic, 1)).collect();
    for worker in &mut workers {
        worker.session.max_records = 1;
        worker.session.is_record_limit = true;
        // The first fetch opens the session, and the second one waits for a record.
        worker.poll();
        worker.send();
    }
    // All workers share one waiter on the log.
    broker.await_metric("millrace_fetch_waiters", 1);

    for _ in 0..WORKERS / 3 {
        produce(&mut admin, 0, 3, 10);
    }
    let mut offsets: Vec<_> =
        workers.iter_mut().flat_map(|worker| ranges(&worker.receive())).collect();
    offsets.sort_unstable();
    assert!(offsets.into_iter().eq((0..WORKERS as i64).map(|offset| (offset, offset, 1))));
    let woken = broker.metric("millrace_share_fetches_woken_total");
    assert!((WORKERS / 2..2 * WORKERS).contains(&woken), "{woken} wake-ups");

    drop(workers);
    wait_until("the group's memory is freed", || {
        ["sessions", "partitions"]
            .iter()
            .all(|gauge| broker.metric(&format!("millrace_share_{gauge}")) == 0)
    });
}

#[test]
fn confirmed_acknowledgements_and_the_latest_offset_survive_kills_and_pruning() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &[]);
    // Without a start offset, the group begins at the end of the log and skips these two records.
    let topic = create_queue(&mut admin, 1, -1);
    produce(&mut admin, 0, 2, 10);

    let mut worker = Worker::new(&broker, "a", topic, 1);
    assert_eq!(ranges(&worker.poll()), []);
    produce(&mut admin, 0, 6, 10);
    assert_eq!(worker.fetch(), [(2, 7, 1)]);

    broker.kill();
    let (broker, mut admin) =
        start(dir.path(), &["share.coordinator.state.topic.prune.interval.ms=20"]);
    let mut worker = Worker::new(&broker, "a", topic, 1);
    assert_eq!(worker.fetch(), [(2, 7, 1)]);

    worker.ack(3..5, Accept);
    worker.ack(6..8, Release);
    wait_until("the state is pruned", || {
        admin.fetch("__share_group_state", 0, 4).unwrap().error_code
            == ErrorCode::OffsetOutOfRange.code()
    });

    broker.kill();
    let (broker, _) = start(dir.path(), &[]);
    // Only acknowledgements are stored, so only the released records have a higher count.
    assert_eq!(Worker::new(&broker, "a", topic, 1).fetch(), [(2, 2, 1), (5, 5, 1), (6, 7, 2)]);
}

#[test]
fn a_backlog_of_small_and_large_batches_in_several_segments_is_delivered_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &[]);
    let topic = create_queue(&mut admin, 1, 0);
    for index in 0..400 {
        let size = if index % 50 < 4 { 30_000 } else { 200 };
        produce(&mut admin, 0, 3, size);
    }

    let mut worker = Worker::new(&broker, "a", topic, 1);
    let mut next = 0;
    worker.session.max_records = 70;
    worker.session.max_bytes = 300_000;
    while next < 1200 {
        worker.session.is_record_limit = !worker.session.is_record_limit;
        for (first, last, count) in worker.fetch() {
            assert_eq!((first, count), (next, 1));
            worker.session.acknowledge(PartitionId::new(topic, 0), first..=last, Accept);
            next = last + 1;
        }
    }
}

/// confluentinc/librdkafka#5393: partitions starved, and a forgotten one lost its acknowledgements.
#[test]
fn partitions_take_turns_and_a_forgotten_one_still_takes_acknowledgements() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &[]);
    let topic = create_queue(&mut admin, 3, 0);
    let mut worker = Worker::new(&broker, "a", topic, 3);
    for partition in 0..3 {
        produce(&mut admin, partition, 1, 10);
        assert_eq!(worker.fetch(), [(0, 0, 1)]);
    }

    for partition in 0..3 {
        produce(&mut admin, partition, 9, 10);
    }
    worker.session.max_records = 1;
    worker.session.is_record_limit = true;
    let served: Vec<_> = (0..3)
        .flat_map(|_| worker.poll().deliveries)
        .map(|delivery| delivery.partition.index)
        .collect();
    assert_eq!(served, [0, 1, 2]);

    worker.session.assign([]);
    worker.session.acknowledge(PartitionId::new(topic, 1), 0..=1, Accept);
    let outcome = worker.poll();
    assert_eq!((outcome.confirmed, ranges(&outcome)), (2, vec![]));
}

/// confluentinc/librdkafka#5414: the acknowledgement of deleted records failed.
#[test]
fn the_group_follows_deleted_records_and_a_deleted_topic_ends_its_fetches() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &["group.share.partition.max.record.locks=100"]);
    let topic = create_queue(&mut admin, 1, 0);
    for _ in 0..2 {
        produce(&mut admin, 0, 100, 1);
    }
    let [mut one, mut other] = ["a", "b"].map(|id| Worker::new(&broker, id, topic, 1));
    assert_eq!(one.fetch(), [(0, 99, 1)]);

    // The first worker holds all 100 locks, so this fetch waits until the log start moves.
    other.send();
    admin.delete_records(TOPIC, 0, 150);
    assert_eq!(ranges(&other.receive()), [(150, 199, 1)]);
    one.ack(0..100, Accept);

    one.send();
    admin.delete_topic(TOPIC);
    assert_matches!(
        one.receive().errors[..],
        [ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId]
    );
}

#[test]
fn a_session_serves_any_connection_and_ends_with_the_one_that_opened_it() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &["group.share.max.share.sessions=2"]);
    let topic = create_queue(&mut admin, 1, 0);
    produce(&mut admin, 0, 6, 10);

    let [mut one, mut other, mut third] =
        ["a", "b", "c"].map(|id| Worker::new(&broker, id, topic, 1));
    // These fetches take both sessions, and the first one acquires all six records.
    one.fetch();
    other.poll();
    third.session.max_wait_ms = 1;
    assert_eq!(third.poll().errors, [ErrorCode::ShareSessionLimitReached]);

    let mut earlier = Vec::new();
    for offset in 0..4 {
        earlier.push(std::mem::replace(&mut one.connection, broker.connect()));
        one.ack(offset..offset + 1, Accept);
    }

    // Closing the session's first connection releases its two unacknowledged records.
    drop(earlier);
    assert_eq!(other.fetch(), [(4, 5, 2)]);
    assert_eq!(one.poll().errors, [ErrorCode::ShareSessionNotFound]);
    assert_eq!(third.poll().errors, []);

    // A waiting fetch must not prevent a clean stop.
    other.send();
    assert!(broker.stop());
}

#[test]
fn a_state_that_is_ahead_of_the_log_does_not_hide_new_records() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &[]);
    // The group's start offset is 50, but the log ends at 2.
    let topic = create_queue(&mut admin, 1, 50);
    produce(&mut admin, 0, 2, 10);

    let mut worker = Worker::new(&broker, "a", topic, 1);
    worker.send();
    broker.wait_for_log("the group continues at offset 2");

    produce(&mut admin, 0, 2, 10);
    assert_eq!(ranges(&worker.receive()), [(2, 3, 1)]);
}

#[test]
fn a_fenced_leader_stops_delivering_although_nothing_is_acknowledged() {
    let mut cluster = Cluster::start(1, &ARGUMENTS);
    let mut admin = cluster.node(1).connect();
    // This puts the share coordinator on the first broker.
    create_queue(&mut admin, 1, 0);
    cluster.add(NodeConfig::new(&["--shards=1"]));
    cluster.client().create_topic_on(PLACED, &[1, 2], &[]);
    let broker = cluster.node(1);
    let topic_id = initialize(&mut admin, PLACED, 1, 0);

    let records = batch(ProducerStamp::default(), vec![vec![b'x']; 2_000]);
    admin.produce(PLACED, 0, records).unwrap();
    let mut worker = Worker::new(broker, "a", topic_id, 1);
    worker.session.max_records = 1;
    worker.session.is_record_limit = true;
    assert_eq!(worker.fetch(), [(0, 0, 1)]);

    // A successor loads the state, and the leader does not learn of an election.
    let partitions = vec![read::PartitionData { partition: 0, leader_epoch: 100 }];
    let topics = vec![read::TopicData { topic_id, partitions }];
    admin.request(&ReadShareGroupStateRequest { group_id: GROUP.to_owned(), topics }, 0).unwrap();
    wait_until("the leader refuses fetches", || {
        worker.poll().errors == [ErrorCode::NotLeaderOrFollower]
    });
    assert_eq!(broker.metric("millrace_share_records_expired_total"), 0, "a lock timed out first");
}

#[test]
fn the_lag_metric_counts_unfinished_records() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &["millrace.group.metrics.interval.ms=100"]);
    let topic = create_queue(&mut admin, 1, 0);

    // The lookup creates the offsets topic, and the reset creates the group.
    let find = requests::find_coordinator(requests::GROUP_KEY, GROUP);
    admin.request(&find, 0).unwrap();
    let partitions = vec![AlterShareGroupOffsetsRequestPartition::default()];
    let topics =
        vec![AlterShareGroupOffsetsRequestTopic { topic_name: TOPIC.to_owned(), partitions }];
    let reset = AlterShareGroupOffsetsRequest { group_id: GROUP.to_owned(), topics };
    wait_until("the group exists", || admin.request(&reset, 0).unwrap().error_code == 0);

    let await_lag = |lag| {
        wait_until(&format!("the lag is {lag}"), || {
            broker.metric("millrace_consumer_group_lag") == lag
        });
    };
    produce(&mut admin, 0, 10, 1);
    await_lag(10);

    let mut worker = Worker::new(&broker, "a", topic, 1);
    worker.fetch();
    worker.ack(0..2, Accept);
    worker.ack(5..8, Reject);
    await_lag(5);

    admin.delete_topic(TOPIC);
    await_lag(0);
}

#[test]
fn a_group_can_start_at_an_age() {
    for (text, ms) in [
        ("PT1H", Some(3_600_000)),
        ("p1dt1m0.25s", Some(86_460_250)),
        ("P1M", None),
        ("PT", None),
        ("PT-1S", None),
    ] {
        assert_eq!(
            OffsetReset::parse(&format!("by_duration:{text}")),
            ms.map(OffsetReset::ByDuration)
        );
    }

    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &[]);
    let topic = create_queue(&mut admin, 1, -1);
    admin.set_configs(GROUP_CONFIG, &[("share.auto.offset.reset", Some("by_duration:PT1H"))]);

    let mut builder = BatchBuilder::new(BatchSpec::default());
    for minutes in [120, 30, 0] {
        builder.append(now_ms() - minutes * 60_000, None, None, &[]);
    }
    admin.produce(TOPIC, 0, builder.build().unwrap()).unwrap();

    assert_eq!(Worker::new(&broker, "a", topic, 1).fetch(), [(1, 2, 1)]);
}

#[test]
fn a_throttled_fetch_keeps_its_records() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &[]);
    let topic = create_queue(&mut admin, 1, 0);
    admin.set_quota("client-id", None, "consumer_byte_rate", 1000.0);
    produce(&mut admin, 0, 1, 100_000);

    let mut worker = Worker::new(&broker, "a", topic, 1);
    let response = worker.connection.request(&worker.session.fetch_request(), 2).unwrap();
    assert!(response.throttle_time_ms > 0);
    assert_eq!(ranges(&worker.session.on_fetch(response)), [(0, 0, 1)]);
}

#[test]
fn rejected_and_exhausted_records_go_to_a_dead_letter_topic_that_permits_it() {
    let dir = tempfile::tempdir().unwrap();
    let (broker, mut admin) = start(dir.path(), &["group.share.delivery.count.limit=2"]);
    let topic = create_queue(&mut admin, 1, 0);
    enable_dead_letters(&mut admin);
    admin.create_topic("dlq.closed", 1, &[]);
    admin.set_configs(GROUP_CONFIG, &[("errors.deadletterqueue.topic.name", Some("dlq.closed"))]);

    for size in 1..=4 {
        produce(&mut admin, 0, 1, size);
    }
    let mut worker = Worker::new(&broker, "a", topic, 1);
    worker.fetch();
    worker.ack(0..1, Reject);
    broker.wait_for_log("dlq.closed needs errors.deadletterqueue.group.enable=true");

    admin.set_configs(
        Resource::AllBrokers,
        &[("errors.deadletterqueue.auto.create.topics.enable", Some("true"))],
    );
    admin.set_configs(GROUP_CONFIG, &[("errors.deadletterqueue.topic.name", Some("dlq.jobs"))]);
    admin.set_configs(GROUP_CONFIG, &[("errors.deadletterqueue.copy.record.enable", Some("true"))]);
    worker.ack(1..3, Reject);
    worker.ack(3..4, Release);
    assert_eq!(worker.fetch(), [(3, 3, 2)]);
    // Closing the session releases offset 3 again, which reaches the delivery limit.
    drop(worker);

    wait_until("the dead letters are written", || {
        broker.metric("millrace_share_dead_letters_total") == 3
    });
    let expected = [
        "xx jobs 0 1 workers 1 Offset rejected by client.",
        "xxx jobs 0 2 workers 1 Offset rejected by client.",
        "xxxx jobs 0 3 workers 2 Offset delivery count exceeded the threshold.",
    ];
    assert_eq!(dead_letters(&mut admin), expected);
}

#[test]
fn a_dead_letter_reaches_a_topic_on_another_broker() {
    let arguments = with_settings(&ARGUMENTS, &["errors.deadletterqueue.topic.name.prefix="]);
    let mut cluster = Cluster::start(1, &arguments);
    let mut admin = cluster.node(1).connect();
    let topic = create_queue(&mut admin, 1, 0);
    enable_dead_letters(&mut admin);

    cluster.add(NodeConfig::new(&["--shards=1"]));
    cluster.client().create_topic_on(PLACED, &[2], &[]);
    let broker = cluster.node(1);
    admin.set_configs(
        Resource::Topic(PLACED),
        &[("errors.deadletterqueue.group.enable", Some("true"))],
    );
    admin.set_configs(GROUP_CONFIG, &[("errors.deadletterqueue.topic.name", Some(PLACED))]);

    produce(&mut admin, 0, 5, 10);
    let mut worker = Worker::new(broker, "a", topic, 1);
    worker.fetch();
    worker.ack(0..5, Reject);

    broker.await_metric("millrace_share_dead_letters_total", 5);
    assert_eq!(cluster.node(2).connect().fetch(PLACED, 0, 0).unwrap().high_watermark, 5);
}

#[test]
fn a_dead_letter_copies_a_remote_record_and_omits_one_that_is_too_large() {
    let [dir, store] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let url = format!("millrace.tier.url=file://{}", store.path().display());
    let (broker, mut admin) = start(dir.path(), &[&url, "remote.log.manager.task.interval.ms=100"]);
    let topic = create_queue(&mut admin, 1, 0);
    enable_dead_letters(&mut admin);
    let configs = [("errors.deadletterqueue.group.enable", "true"), ("max.message.bytes", "1000")];
    admin.create_topic("dlq.jobs", 1, &configs);
    admin.set_configs(GROUP_CONFIG, &[("errors.deadletterqueue.topic.name", Some("dlq.jobs"))]);
    admin.set_configs(GROUP_CONFIG, &[("errors.deadletterqueue.copy.record.enable", Some("true"))]);

    for size in [1, 1_000, 3] {
        produce(&mut admin, 0, 1, size);
    }
    let mut worker = Worker::new(&broker, "a", topic, 1);
    assert_eq!(worker.fetch(), [(0, 2, 1)]);

    let segment = dir.path().join(format!("{TOPIC}-0/{:020}.log", 0));
    assert!(segment.exists());
    let tiered = [("remote.storage.enable", Some("true")), ("local.retention.ms", Some("1"))];
    admin.set_configs(Resource::Topic(TOPIC), &tiered);
    wait_until("only the tier has the records", || !segment.exists());

    worker.ack(0..3, Reject);
    wait_until("the dead letters are written", || {
        broker.metric("millrace_share_dead_letters_total") == 3
    });
    // Each line has the value, if copied, and then the topic, partition, offset, group, delivery
    // count and cause.
    let expected = ["x jobs 0 0", "jobs 0 1", "xxx jobs 0 2"]
        .map(|prefix| format!("{prefix} workers 1 Offset rejected by client."));
    assert_eq!(dead_letters(&mut admin), expected);
}

/// Returns the value and the header values of each record in `dlq.jobs`.
fn dead_letters(admin: &mut Connection) -> Vec<String> {
    let mut dead_letters = Vec::new();
    for batch in BatchIter::new(&admin.fetch("dlq.jobs", 0, 0).unwrap().records.unwrap()) {
        let batch = OpenBatch::open(&batch, usize::MAX).unwrap();
        for entry in batch.records() {
            let record = entry.unwrap().record;
            let headers = record.headers.iter().filter_map(|header| header.value);
            let fields: Vec<_> = record.value.into_iter().chain(headers).collect();
            dead_letters.push(String::from_utf8(fields.join(&b' ')).unwrap());
        }
    }
    dead_letters
}

fn enable_dead_letters(admin: &mut Connection) {
    let update = FeatureUpdateKey {
        feature: "share.version".to_owned(),
        max_version_level: 2,
        upgrade_type: 1,
        ..Default::default()
    };
    let request = UpdateFeaturesRequest { feature_updates: vec![update], ..Default::default() };
    assert_eq!(admin.request(&request, 2).unwrap().error_code, 0);
}
