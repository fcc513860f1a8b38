//! A fetch session reads only the partitions that changed, and misses no change of an idle one.

use millrace_authorizer::{Operation, Permission, ResourceKind};
use millrace_engine::ProducerStamp;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, EntityData, EntryData, OpData,
};
use millrace_net::messages::create_acls::{AclCreation, CreateAclsRequest};
use millrace_net::messages::fetch::{FetchRequest, FetchResponse, ForgottenTopic, PartitionData};

use crate::support::{
    Broker, Cluster, Connection, NodeConfig, PLACED as TOPIC, batch, fetch_request, wait_until,
};

const VERSION: i16 = 12;
/// Longer than the client's read timeout, so a fetch that waits this long fails the test.
const FOREVER_MS: i32 = 600_000;
const READS: &str = "millrace_fetch_partition_reads_total";

/// A consumer of [`TOPIC`] with a fetch session.
struct Session {
    connection: Connection,
    request: FetchRequest,
}

impl Session {
    /// Opens a session on the first `partitions` partitions, and fetches until nothing is returned.
    fn open(broker: &Broker, partitions: i32) -> Self {
        let request = fetch_request(TOPIC, &(0..partitions).collect::<Vec<_>>(), 0, 0);
        let connection = broker.connect();
        let mut session =
            Self { connection, request: FetchRequest { session_epoch: 0, ..request } };
        wait_until("the session is idle", || session.fetch(0).is_empty());
        session
    }

    /// Makes the next request set the fetch offset of a partition.
    fn seek(&mut self, partition: i32, offset: i64) -> &mut Self {
        self.request.topics.extend(fetch_request(TOPIC, &[partition], offset, 0).topics);
        self
    }

    /// Makes the next request remove partitions from the session.
    fn forget(&mut self, partitions: &[i32]) -> &mut Self {
        self.request.forgotten_topics_data.push(ForgottenTopic {
            topic: TOPIC.to_owned(),
            partitions: partitions.to_vec(),
            ..Default::default()
        });
        self
    }

    /// Sends the prepared request, and resets it to the next epoch without any changes.
    fn send(&mut self, wait_ms: i32) {
        self.request.max_wait_ms = wait_ms;
        self.connection.send(&self.request, VERSION).unwrap();

        self.request.session_epoch += 1;
        self.request.topics.clear();
        self.request.forgotten_topics_data.clear();
    }

    fn response(&mut self) -> FetchResponse {
        self.connection.receive::<FetchRequest>(VERSION).unwrap()
    }

    /// Receives a response that must keep the session, and returns its partitions.
    fn receive(&mut self) -> Vec<PartitionData> {
        let response = self.response();
        assert!(response.error_code == 0 && response.session_id != 0, "{response:?}");
        self.request.session_id = response.session_id;
        response.responses.into_iter().flat_map(|topic| topic.partitions).collect()
    }

    fn fetch(&mut self, wait_ms: i32) -> Vec<PartitionData> {
        self.send(wait_ms);
        self.receive()
    }

    /// Sends a long poll and returns once the broker has begun it.
    fn park(&mut self, broker: &Broker) {
        let before = broker.metric(READS);
        // The seek forces a read of partition 0, which shows in the metric.
        self.seek(0, 0).send(FOREVER_MS);
        wait_until("the fetch has begun", || broker.metric(READS) > before);
    }
}

fn create(broker: &Broker, partitions: i32) -> Connection {
    let mut admin = broker.connect();
    admin.create_topic(TOPIC, partitions, &[]);
    admin
}

fn produce(connection: &mut Connection, partition: i32) {
    let records = batch(ProducerStamp::default(), [[7; 200]]);
    connection.append(TOPIC, partition, records);
}

/// Returns the indexes of the partitions that have records.
fn served(partitions: &[PartitionData]) -> Vec<i32> {
    partitions
        .iter()
        .filter(|partition| partition.records.as_ref().is_some_and(|records| !records.is_empty()))
        .map(|partition| partition.partition_index)
        .collect()
}

fn errors(partitions: &[PartitionData]) -> Vec<ErrorCode> {
    partitions.iter().filter_map(|partition| ErrorCode::from_code(partition.error_code)).collect()
}

/// Waits for this number of waiters. An idle session has one on each of its partitions.
fn await_waiters(broker: &Broker, count: u64) {
    wait_until(&format!("{count} waiters"), || broker.metric("millrace_fetch_waiters") == count);
}

#[test]
fn a_fetch_reads_only_the_partitions_that_changed() {
    for shards in ["1", "3"] {
        let broker = Broker::temporary(&["--shards", shards]);
        let mut admin = create(&broker, 200);
        let mut session = Session::open(&broker, 200);

        let before = broker.metric(READS);
        assert!(session.fetch(0).is_empty() && session.fetch(1).is_empty());
        assert_eq!(broker.metric(READS), before);

        for partition in 0..12 {
            // The record arrives during a long poll for even partitions, else before the fetch.
            if partition % 2 == 0 {
                session.send(FOREVER_MS);
                produce(&mut admin, partition);
            } else {
                produce(&mut admin, partition);
                session.send(0);
            }
            assert_eq!(served(&session.receive()), [partition]);
            assert_eq!(session.seek(partition, 1).fetch(0), []);
        }

        // Each changed partition is read once for its record and once after the seek.
        assert_eq!(broker.metric(READS), before + 2 * 12);
        await_waiters(&broker, 200);
    }
}

/// The first part covers platformatic/kafka#321, where a client does not advance its offset.
#[test]
fn records_are_sent_again_until_the_client_advances_or_forgets_the_partition() {
    let broker = Broker::temporary(&["--shards", "2"]);
    let mut admin = create(&broker, 3);
    let mut session = Session::open(&broker, 3);

    produce(&mut admin, 1);
    for min_bytes in [1, 2, 2, 1] {
        session.request.min_bytes = min_bytes;
        assert_eq!(served(&session.fetch(FOREVER_MS)), [1]);
    }

    assert_eq!(session.forget(&[1, 2]).fetch(0), []);
    // A forgotten partition of another shard keeps its waiter until it changes.
    produce(&mut admin, 1);
    produce(&mut admin, 2);
    await_waiters(&broker, 1);
    assert_eq!(session.fetch(0), []);
    assert_eq!(served(&session.seek(2, 0).seek(1, 2).fetch(0)), [2]);

    // An idle partition can be rewound.
    assert_eq!(served(&session.seek(2, 1).seek(1, 0).fetch(0)), [1]);
}

#[test]
fn partitions_take_turns_when_a_response_holds_only_one() {
    let broker = Broker::temporary(&["--shards", "2"]);
    let mut admin = create(&broker, 5);
    let mut session = Session::open(&broker, 5);
    for partition in [4, 1, 2] {
        produce(&mut admin, partition);
    }

    // Each batch has a value of 200 bytes, so only one fits.
    session.request.max_bytes = 300;
    assert_eq!([(); 5].map(|()| served(&session.fetch(0))), [[1], [2], [4], [1], [2]]);
}

#[test]
fn an_idle_session_sees_deleted_records_and_a_recreated_topic() {
    let broker = Broker::temporary(&["--shards", "2"]);
    let mut admin = create(&broker, 2);
    let mut session = Session::open(&broker, 2);
    produce(&mut admin, 0);
    assert_eq!(session.seek(0, 1).fetch(0)[0].high_watermark, 1);
    assert_eq!(session.fetch(0), []);

    admin.delete_records(TOPIC, 0, 1);
    assert_eq!(session.fetch(0)[0].log_start_offset, 1);

    admin.delete_topic(TOPIC);
    for _ in 0..2 {
        assert_eq!(errors(&session.fetch(0)), [ErrorCode::UnknownTopicOrPartition; 2]);
    }

    admin.create_topic(TOPIC, 2, &[]);
    // The session is still at offset 1 of partition 0, which is now empty.
    assert_eq!(errors(&session.fetch(0)), [ErrorCode::OffsetOutOfRange, ErrorCode::None]);
    admin.append_with_retries(TOPIC, 1, &batch(ProducerStamp::default(), ["new"]));
    assert_eq!(served(&session.seek(0, 0).fetch(FOREVER_MS)), [1]);
}

#[test]
fn an_idle_session_loses_access_when_an_acl_denies_it() {
    let broker = Broker::temporary(&[
        "--set=authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "--set=allow.everyone.if.no.acl.found=true",
    ]);
    let mut admin = create(&broker, 2);
    let mut session = Session::open(&broker, 2);

    let creations = vec![AclCreation {
        resource_type: ResourceKind::Topic.id(),
        resource_name: TOPIC.to_owned(),
        principal: "User:*".to_owned(),
        host: "*".to_owned(),
        operation: Operation::Read.id(),
        permission_type: Permission::Deny.id(),
        ..AclCreation::default()
    }];
    admin.request(&CreateAclsRequest { creations }, 3).unwrap();

    assert_eq!(errors(&session.fetch(FOREVER_MS)), [ErrorCode::TopicAuthorizationFailed; 2]);
}

/// This covers the scenario of KAFKA-6946.
#[test]
fn a_throttled_fetch_keeps_its_session_and_its_records() {
    let broker = Broker::temporary(&["--shards", "1"]);
    let mut admin = create(&broker, 2);
    let mut session = Session::open(&broker, 2);
    produce(&mut admin, 1);
    let mut alter_quota = |remove| {
        let entity = vec![EntityData { entity_type: "client-id".to_owned(), entity_name: None }];
        // A window of ten seconds then allows 250 bytes, which is less than the response.
        let ops = vec![OpData { key: "consumer_byte_rate".to_owned(), value: 25.0, remove }];
        let entries = vec![EntryData { entity, ops }];
        admin.request(&AlterClientQuotasRequest { entries, validate_only: false }, 1).unwrap();
    };

    alter_quota(false);
    session.send(0);
    let throttled = session.response();
    assert!(throttled.throttle_time_ms > 0 && throttled.responses.is_empty(), "{throttled:?}");
    assert_eq!(throttled.session_id, session.request.session_id);

    alter_quota(true);
    assert_eq!(served(&session.fetch(0)), [1]);
}

#[test]
fn a_session_continues_on_another_connection_and_leaves_no_waiter_when_it_is_closed() {
    let broker = Broker::temporary(&["--shards", "1"]);
    let mut admin = create(&broker, 4);
    let mut session = Session::open(&broker, 4);
    let reconnect = |session: &mut Session| {
        session.park(&broker);
        std::mem::replace(&mut session.connection, broker.connect())
    };

    drop(reconnect(&mut session));
    let mut superseded = reconnect(&mut session);
    assert_eq!(session.fetch(0), []);
    let response = superseded.receive::<FetchRequest>(VERSION).unwrap();
    assert_eq!(response.error_code, ErrorCode::InvalidFetchSessionEpoch.code());

    // A fetch whose session is closed still completes.
    session.park(&broker);
    admin.request(&FetchRequest { session_epoch: -1, ..session.request.clone() }, VERSION).unwrap();
    produce(&mut admin, 3);
    assert_eq!(served(&session.receive()), [3]);
    await_waiters(&broker, 0);

    // A session without partitions ends.
    let mut session = Session::open(&broker, 2);
    session.forget(&[0, 1]).send(FOREVER_MS);
    assert_eq!(session.response().session_id, 0);
    await_waiters(&broker, 0);
}

/// As in KAFKA-9137, consumers' sessions fill the cache.
#[test]
fn a_follower_gets_a_session_in_a_full_cache_and_evicts_no_consumer() {
    let arguments = ["--shards", "1", "--set=max.incremental.fetch.session.cache.slots=1"];
    let mut cluster = Cluster::start(1, &arguments);
    let mut consumer = cluster.node(1).connect();
    consumer.create_topic("other", 5, &[]);

    let full = FetchRequest { session_epoch: 0, ..fetch_request("other", &[0, 1, 2, 3, 4], 0, 0) };
    let session_id = consumer.request(&full, VERSION).unwrap().session_id;
    assert_eq!(consumer.request(&full, VERSION).unwrap().session_id, 0);
    // A session has one waiter for each partition: five here, and one for the follower.
    await_waiters(cluster.node(1), 5);

    cluster.add(NodeConfig::new(&arguments));
    cluster.client().create_topic_on(TOPIC, &[1, 2], &[]);
    await_waiters(cluster.node(1), 6);
    let next = consumer.request(&FetchRequest { session_id, session_epoch: 1, ..full }, VERSION);
    assert_eq!(next.unwrap().error_code, 0);
}

/// This covers the scenario of KAFKA-9338.
#[test]
fn an_idle_session_is_fenced_by_a_new_leader_epoch() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.client().create_topic_on(TOPIC, &[2, 1], &[]);
    let mut session = Session::open(cluster.node(1), 1);
    session.seek(0, 0).request.topics[0].partitions[0].current_leader_epoch = 0;
    assert_eq!(session.fetch(0), []);

    session.send(FOREVER_MS);
    // The second broker leads, so its stop causes an election.
    cluster.node_mut(2).stop();
    assert_eq!(errors(&session.receive()), [ErrorCode::FencedLeaderEpoch]);
}

#[test]
fn every_fetch_of_a_session_names_the_preferred_read_replica() {
    let selector =
        "--set=replica.selector.class=org.apache.kafka.common.replica.RackAwareReplicaSelector";
    let cluster = Cluster::of([
        NodeConfig::new(&[selector, "--set=broker.rack=a"]),
        NodeConfig::new(&["--set=broker.rack=b"]),
    ]);
    cluster.client().create_topic_on(TOPIC, &[1, 2], &[]);
    let mut session = Session::open(cluster.node(1), 1);
    cluster.client().produce(TOPIC, 1);
    wait_until("the session is idle", || session.seek(0, 1).fetch(0).is_empty());

    session.request.rack_id = "b".to_owned();
    for _ in 0..2 {
        assert_eq!(session.fetch(FOREVER_MS)[0].preferred_read_replica, 2);
    }
}

#[test]
fn an_idle_follower_stays_in_the_isr_and_a_stalled_one_leaves_it() {
    let arguments = [
        "--shards",
        "2",
        "--set=replica.lag.time.max.ms=5000",
        "--set=replica.fetch.wait.max.ms=20",
        "--set=broker.session.timeout.ms=600000",
    ];
    let cluster = Cluster::start(2, &arguments);
    cluster.client().create_topic_on(TOPIC, &[1, 2], &[]);
    let leader = cluster.node(1);
    let follower = cluster.node(2);
    let mut producer = leader.connect();
    produce(&mut producer, 0);

    let before = leader.metric(READS);
    std::thread::sleep(std::time::Duration::from_millis(5_500));
    assert!(leader.metric(READS) <= before + 3, "the follower's idle partition is read");

    produce(&mut producer, 0);
    // If that record had caused a shrink, it must complete now, or it would pass for the next one.
    std::thread::sleep(std::time::Duration::from_millis(500));
    leader.client().await_state(TOPIC, 1, 2);

    follower.signal("STOP");
    produce(&mut producer, 0);
    leader.client().await_state(TOPIC, 1, 1);

    follower.signal("CONT");
    leader.client().await_state(TOPIC, 1, 2);
    leader.await_metric("millrace_isr_shrinks_total", 1);
}
