//! Overload slows producers down and does nothing else, and memory stays within its budgets.
//!
//! Each node is sized for 128 MiB. `docs/OVERLOAD.md` gives each budget's part of that.

use std::io::Write as _;
use std::net::{Shutdown, SocketAddr, TcpStream};

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec, Codec, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::header::request_frame;
use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, EntityData, EntryData, OpData,
};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::describe_configs::DescribeConfigsRequest;
use millrace_net::messages::describe_groups::DescribeGroupsRequest;
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use millrace_net::messages::leave_group::LeaveGroupRequest;
use millrace_net::messages::list_groups::ListGroupsRequest;
use millrace_net::messages::metadata::MetadataRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use tempfile::TempDir;

use crate::support::{
    ANY_PORT, Broker, Cluster, Connection, FETCH_VERSION, PLACED as TOPIC, PRODUCE_VERSION,
    PartitionState, Resource, batch, fetch_request, millrace, now_ms, produce_request, wait_until,
};

const MIB: u64 = 1 << 20;
const MEMORY: &str = "--set=millrace.memory.bytes=134217728";

/// A node that sizes its buffers for 128 MiB, which gives it 16 MiB for requests.
struct Node {
    broker: Broker,
    _directory: TempDir,
}

impl Node {
    fn start(arguments: &[&str]) -> Self {
        Self::with_environment(&[], arguments)
    }

    /// Starts a node with 16 shards whose peak counts only memory in use. By default, the allocator
    /// returns freed memory after a delay, so the peak would depend on the speed of the machine.
    fn with_exact_peak() -> Self {
        Self::with_environment(&[("MIMALLOC_PURGE_DELAY", "0")], &["--shards", "16"])
    }

    fn with_environment(variables: &[(&str, &str)], arguments: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let arguments = [&[MEMORY], arguments].concat();
        let broker = Broker::try_start(
            millrace().envs(variables.iter().copied()),
            ANY_PORT,
            directory.path(),
            &arguments,
        )
        .unwrap();
        Self { broker, _directory: directory }
    }

    fn with_topic(shards: &str, partitions: i32) -> Self {
        let node = Self::start(&["--shards", shards]);
        node.connect().create_topic(TOPIC, partitions, &[]);
        node
    }

    fn connect(&self) -> Connection {
        self.broker.connect()
    }

    /// Opens a connection and sends a first large request, which admits it to the 6 MiB for fast senders.
    fn fast_sender(&self) -> Connection {
        let mut connection = self.connect();
        connection.append(TOPIC, 0, plain(1_000_000));
        connection
    }

    /// Opens a connection that sends `bytes` and reads nothing.
    fn send_only(&self, bytes: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(self.broker.address).unwrap();
        stream.write_all(bytes).unwrap();
        stream
    }

    /// Returns how often the node has applied backpressure because of this resource.
    fn backpressure(&self, resource: &str) -> u64 {
        self.broker.sample(&format!("millrace_backpressure_total{{resource=\"{resource}\"}}"))
    }

    fn reserved(&self, budget: &str) -> u64 {
        self.broker.sample(&format!("millrace_memory_reserved_bytes{{budget=\"{budget}\"}}"))
    }

    fn await_coordinators(&self) {
        let find = requests::find_coordinator(requests::GROUP_KEY, "0");
        wait_until("the coordinators are loaded", || {
            let mut connection = self.connect();
            connection.request(&find, 0).unwrap().error_code == 0
                && connection.request(&ListGroupsRequest::default(), 0).unwrap().error_code == 0
        });
    }

    fn high_watermark(&self) -> i64 {
        self.connect().fetch(TOPIC, 0, 0).unwrap().high_watermark
    }
}

/// Starts a cluster whose first node leads a replicated partition with one record.
fn three_nodes() -> Cluster {
    let cluster = Cluster::start(3, &[MEMORY, "--shards", "2"]);
    cluster.client().create_topic_on(TOPIC, &[1, 2, 3], &[]);
    cluster.client().append(TOPIC, &plain(1));
    cluster
}

fn plain(bytes: usize) -> Bytes {
    batch(ProducerStamp::default(), [vec![7; bytes]])
}

/// A batch that decompresses to one record of 1 MiB for each timestamp.
fn compressible(timestamps: std::ops::Range<i64>) -> Bytes {
    let mut builder = BatchBuilder::new(BatchSpec { codec: Codec::Zstd, ..BatchSpec::default() });
    for timestamp in timestamps {
        builder.append(timestamp, Some(b"key"), Some(&vec![0; 1 << 20]), &[]);
    }
    builder.build().unwrap()
}

fn produce(records: Bytes) -> ProduceRequest {
    ProduceRequest { timeout_ms: 60_000, ..produce_request(TOPIC, 0, records) }
}

#[test]
fn producers_that_exceed_every_budget_do_not_stop_replication() {
    let cluster = three_nodes();
    let leader = cluster.node(1);
    let high_watermark = || leader.connect().fetch(TOPIC, 0, 0).unwrap().high_watermark;
    let before = high_watermark();
    let request = produce(plain(1_000_000));

    std::thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(|| {
                let mut connection = leader.connect();
                (0..10).for_each(|_| connection.send(&request, PRODUCE_VERSION).unwrap());
                assert!((0..10).map(|_| connection.acknowledgement().unwrap()).is_sorted());
            });
        }
    });

    assert_eq!(high_watermark(), before + 100);
    assert_eq!(leader.client().state(TOPIC, 0), Some(PartitionState { leader: 1, in_sync: 3 }));
    assert!(leader.sample(r#"millrace_backpressure_total{resource="in_flight_requests"}"#) > 0);
    leader.wait_for_log("applying backpressure: requests arrive faster");
}

#[test]
fn a_default_request_quota_throttles_no_node() {
    let cluster = three_nodes();
    let leader = cluster.node(1);
    let entry = |entity_name: Option<&str>, value| EntryData {
        entity: vec![EntityData {
            entity_type: "client-id".to_owned(),
            entity_name: entity_name.map(str::to_owned),
        }],
        ops: vec![OpData { key: "request_percentage".to_owned(), value, remove: false }],
    };
    // The test's own connections have the client id `test`, which stays unthrottled.
    let entries = vec![entry(Some("test"), 1e6), entry(None, 0.001)];
    leader
        .connect()
        .request(&AlterClientQuotasRequest { entries, validate_only: false }, 1)
        .unwrap();

    let mut other = Connection::open_as(leader.address, "other").unwrap();
    wait_until("a client is throttled", || other.metadata().unwrap().throttle_time_ms > 0);
    for _ in 0..50 {
        leader.client().append(TOPIC, &plain(1));
    }

    // Only the first request, with which a node identifies itself, can be throttled.
    let throttled = leader.metric("millrace_requests_throttled_total");
    assert!(throttled < 25, "{throttled} requests were throttled");
}

#[test]
fn partly_received_batches_stay_within_the_budget_and_are_all_acknowledged() {
    let node = Node::with_topic("2", 1);
    let frame = request_frame(&produce(plain(1_000_000)), PRODUCE_VERSION, 0, None);
    let (head, rest) = frame.split_at(20_000);
    let before = node.broker.peak_bytes();

    // Connecting can take seconds, in which the broker would close the first senders as stalled.
    let streams: Vec<_> = (0..200).map(|_| node.send_only(&[])).collect();
    for mut stream in &streams {
        stream.write_all(head).unwrap();
    }
    wait_until("the budget is used up", || node.backpressure("request_memory") > 0);
    // Incomplete requests may hold half of the 16 MiB for requests, and the 12 MiB of tiered storage.
    wait_until("that part is reserved", || node.reserved("slow_requests") == 20 * MIB);
    std::thread::scope(|scope| {
        for mut stream in &streams {
            scope.spawn(move || stream.write_all(rest).unwrap());
        }
    });

    wait_until("all batches are stored", || node.high_watermark() == 200);
    let growth = node.broker.peak_bytes() - before;
    assert!(growth < 100 * MIB, "the broker grew by {growth} bytes");
}

#[test]
fn slow_senders_reserve_memory_for_the_bytes_that_have_arrived() {
    let node = Node::with_topic("2", 1);
    let frame = request_frame(&produce(plain(1_000_000)), PRODUCE_VERSION, 0, None);
    let (head, rest) = frame.split_at(20_000);

    let streams: Vec<_> = (0..32).map(|_| node.send_only(head)).collect();
    wait_until("each holds 64 KiB", || node.reserved("slow_requests") == 2 * MIB);
    assert_eq!(node.backpressure("request_memory"), 0);

    for mut stream in &streams {
        stream.write_all(rest).unwrap();
    }
    wait_until("all batches are stored", || node.high_watermark() == 32);
    wait_until("idle connections hold nothing", || {
        node.reserved("slow_requests") + node.reserved("socket_receives") == 0
    });
}

/// Fills the memory for slow senders and its queue with requests that never end.
fn stall_senders(node: &Node) -> Vec<TcpStream> {
    let frame = request_frame(&produce(plain(1_000_000)), PRODUCE_VERSION, 0, None);
    let stalled = (0..300).map(|_| node.send_only(&frame[..20_000])).collect();
    // The budget holds the first parts of 160 requests, and 10 whole ones.
    wait_until("the stalled senders wait", || node.backpressure("request_memory") >= 120);
    stalled
}

#[test]
fn stalled_senders_do_not_block_other_producers() {
    let node = Node::with_topic("2", 1);
    let mut running = node.fast_sender();
    let _stalled = stall_senders(&node);

    running.append(TOPIC, 0, plain(1_000_000));
    node.connect().append(TOPIC, 0, plain(16_000));

    let closed = node.broker.metric("millrace_connections_stalled_closed_total");
    assert_eq!(closed, 0, "a producer waited until stalled senders were closed");
}

#[test]
fn first_large_request_of_a_connection_overtakes_queued_stalled_senders() {
    let node = Node::with_topic("2", 1);
    let _stalled = stall_senders(&node);

    // It looks like the others until it is read, so it waits for those that hold the memory.
    let mut connection = node.connect();
    connection.append(TOPIC, 0, plain(1_000_000));
    let closed = node.broker.metric("millrace_connections_stalled_closed_total");
    assert!(closed < 250, "the producer waited for {closed} stalled senders");
    node.broker.wait_for_log("sends a request too slowly");
}

#[test]
fn requests_after_an_unread_response_do_not_block_other_producers() {
    let node = Node::with_topic("2", 1);
    let mut healthy = node.fast_sender();
    let mut frozen: Vec<_> = (0..6).map(|_| node.fast_sender()).collect();

    // These responses fill the sockets, but not the budget of responses.
    let mut describe = Resource::Topic(TOPIC).describe_request(None);
    describe.resources = vec![describe.resources[0].clone(); 100];
    for connection in &mut frozen {
        (0..20).for_each(|_| connection.send(&describe, 4).unwrap());
        connection.send(&produce(plain(600_000)), PRODUCE_VERSION).unwrap();
    }
    wait_until("their requests hold the memory", || {
        node.reserved("fast_requests") + node.reserved("slow_requests") == 6 * MIB
    });

    // A busy machine can make a sender slow, and the producer then need not wait at all.
    healthy.append(TOPIC, 0, plain(1_000_000));
    if node.backpressure("request_memory") > 0 {
        node.broker.wait_for_log("does not read its responses");
    }
}

#[test]
fn requests_after_a_long_poll_do_not_block_other_producers() {
    let node = Node::with_topic("2", 2);
    let mut healthy = node.fast_sender();
    let mut polling: Vec<_> = (0..20).map(|_| node.fast_sender()).collect();

    // Together, these requests need more than all request memory.
    for connection in &mut polling {
        connection.send(&fetch_request(TOPIC, &[1], 0, i32::MAX), FETCH_VERSION).unwrap();
    }
    std::thread::scope(|scope| {
        for connection in &mut polling {
            scope.spawn(|| connection.send(&produce(plain(600_000)), PRODUCE_VERSION).unwrap());
        }
        for _ in 0..20 {
            healthy.append(TOPIC, 0, plain(1_000_000));
        }
        // This record ends the polls.
        healthy.append(TOPIC, 1, plain(1));
    });

    wait_until("the requests that waited are stored", || node.high_watermark() == 61);
}

/// Returns the bytes in the kernel's send queues of the broker's connections.
fn queued_socket_bytes(address: SocketAddr) -> u64 {
    let local = format!(":{:04X}", address.port());
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    // Column 1 is the local address, and column 4 starts with the size of the send queue.
    let broker_rows = rows.filter(|row| row[1].ends_with(&local));
    broker_rows.map(|row| u64::from_str_radix(&row[4][..8], 16).unwrap()).sum()
}

#[test]
fn stalled_consumers_hold_little_socket_memory() {
    let node = Node::with_topic("2", 1);
    for _ in 0..6 {
        node.connect().append_with_retries(TOPIC, 0, &plain(1_000_000));
    }

    let frame = request_frame(&fetch_request(TOPIC, &[0], 0, 0), FETCH_VERSION, 0, None);
    let stalled: Vec<_> = (0..200).map(|_| node.send_only(&frame)).collect();
    // Peeking waits until each response has begun, without reading it.
    for stream in &stalled {
        stream.peek(&mut [0]).unwrap();
    }

    let records = node.connect().fetch(TOPIC, 0, 0).unwrap().records.unwrap();
    assert!(records.len() > 6_000_000, "a consumer that reads gets everything");
    let queued = queued_socket_bytes(node.broker.address);
    assert!((MIB..40 * MIB).contains(&queued), "the sockets hold {queued} bytes");
}

#[test]
fn equal_metadata_requests_share_a_response_until_the_image_changes() {
    let node = Node::with_topic("1", 1_500);
    let all_topics = MetadataRequest { topics: None, ..MetadataRequest::default() };
    let frames = request_frame(&all_topics, 8, 0, None).repeat(10);
    let unread: Vec<_> = (0..300).map(|_| node.send_only(&frames)).collect();
    // Peeking waits until each connection has a response, without reading it.
    for stream in &unread {
        stream.peek(&mut [0]).unwrap();
    }

    let mut connection = node.connect();
    assert_eq!(connection.metadata().unwrap().topics[0].partitions.len(), 1_500);
    assert_eq!(node.backpressure("response_memory"), 0, "300 responses would exceed the budget");

    connection.create_topic("later", 1, &[]);
    assert_eq!(connection.metadata().unwrap().topics.len(), 2);
}

#[test]
fn unread_administrative_responses_are_bounded_and_leave_room_for_other_clients() {
    let node = Node::with_topic("1", 1);
    let request = DescribeConfigsRequest {
        include_synonyms: true,
        include_documentation: true,
        ..Resource::Broker("1").describe_request(None)
    };
    let frames = request_frame(&request, 4, 0, None).repeat(20);
    let _unread: Vec<_> = (0..100).map(|_| node.send_only(&frames)).collect();

    wait_until("the budget is used up", || node.backpressure("response_memory") > 0);
    // The budget is 4 MiB.
    assert!((1..5 * MIB).contains(&node.reserved("admin_responses")));
    assert_eq!(node.reserved("responses"), 0);
    assert_eq!(node.connect().metadata().unwrap().topics.len(), 1);
    node.broker.wait_for_log("does not read its responses");
}

#[test]
fn many_large_administrative_requests_need_little_more_memory_than_one() {
    let node = Node::with_exact_peak();
    node.await_coordinators();

    let groups = (0..40_000).map(|number| format!("{number}")).collect();
    let request = DescribeGroupsRequest { groups, include_authorized_operations: false };
    let describe = || assert_eq!(node.connect().request(&request, 0).unwrap().groups.len(), 40_000);
    // The peak of a single request is the baseline.
    describe();

    let before = node.broker.peak_bytes();
    std::thread::scope(|scope| {
        for _ in 0..30 {
            scope.spawn(describe);
        }
    });
    let growth = node.broker.peak_bytes().saturating_sub(before);
    assert!(growth < 200 * MIB, "the broker grew by {growth} bytes");
}

#[test]
fn shards_do_not_decode_very_large_fetches_at_the_same_time() {
    let node = Node::with_exact_peak();
    node.connect().create_topic(TOPIC, 1, &[]);
    let partitions: Vec<i32> = (0..40_000).collect();
    let request = fetch_request(TOPIC, &partitions, 0, 0);
    let fetch =
        || assert_eq!(node.connect().request(&request, FETCH_VERSION).unwrap().error_code, 0);
    // The peak of a single request is the baseline.
    fetch();

    let before = node.broker.peak_bytes();
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(fetch);
        }
    });
    let growth = node.broker.peak_bytes().saturating_sub(before);
    assert!(growth < 200 * MIB, "the broker grew by {growth} bytes");
}

#[test]
fn large_group_members_are_bounded_and_leave_room_for_others() {
    let node = Node::start(&["--shards", "2", "--set", "group.initial.rebalance.delay.ms=0"]);
    let join = |group: usize, member_id: &str, bytes: usize| {
        let metadata = vec![0; bytes].into();
        let request = JoinGroupRequest {
            group_id: group.to_string(),
            member_id: member_id.to_owned(),
            session_timeout_ms: 600_000,
            rebalance_timeout_ms: 600_000,
            protocol_type: "connect".to_owned(),
            protocols: vec![JoinGroupRequestProtocol { name: "default".to_owned(), metadata }],
            ..Default::default()
        };
        node.connect().request(&request, 2).unwrap()
    };
    node.await_coordinators();

    // A member counts as three times its metadata, and large ones may use 6 MiB, so two fit.
    let members: Vec<_> = (0..20).map(|group| join(group, "", 900_000)).collect();
    let errors: Vec<_> = members.iter().map(|member| member.error_code).collect();
    assert_eq!(errors[..2], [0, 0]);
    assert_eq!(errors[2..], [ErrorCode::CoordinatorNotAvailable.code(); 18]);
    assert_eq!(node.backpressure("group_memory"), 18);

    let member_id = members[0].member_id.clone();
    assert_eq!(join(0, &member_id, 900_000).error_code, 0, "a member can rejoin");
    assert_eq!(join(20, "", 100).error_code, 0, "a small member can join");

    let leave = LeaveGroupRequest { group_id: "0".to_owned(), member_id, ..Default::default() };
    assert_eq!(node.connect().request(&leave, 0).unwrap().error_code, 0);
    wait_until("the memory is released", || join(21, "", 900_000).error_code == 0);
}

#[test]
fn a_fetch_whose_state_does_not_fit_neither_waits_nor_gets_a_session() {
    let node = Node::with_topic("2", 1);
    let mut request = fetch_request(TOPIC, &vec![0; 10_000], 0, i32::MAX);
    request.session_epoch = 0;

    // The fetches that fit wait until the broker ends.
    let (sender, responses) = std::sync::mpsc::channel();
    for _ in 0..12 {
        let mut connection = node.connect();
        let request = request.clone();
        let sender = sender.clone();
        std::thread::spawn(move || drop(sender.send(connection.request(&request, FETCH_VERSION))));
    }

    let response = responses.recv().unwrap().unwrap();
    assert_eq!((response.error_code, response.session_id), (0, 0));
    assert!(node.backpressure("fetch_memory") > 0);
    wait_until("the waiting fetches fit", || node.reserved("fetches") < 8 * MIB);

    request.max_wait_ms = 0;
    request.topics[0].partitions.truncate(1);
    // A small fetch still gets a session.
    assert_ne!(node.connect().request(&request, FETCH_VERSION).unwrap().session_id, 0);
}

#[test]
fn the_sessions_of_consumers_that_have_ended_release_their_memory() {
    let node = Node::with_topic("2", 1);
    let mut request = fetch_request(TOPIC, &vec![0; 5_000], 0, 0);
    request.session_epoch = 0;
    let gets_session = || node.connect().request(&request, FETCH_VERSION).unwrap().session_id != 0;
    wait_until("the budget is used up", || !gets_session());

    // Idle sessions are closed while more than a quarter of the 8 MiB is in use.
    wait_until("the sessions are closed", || node.reserved("fetches") <= 2 * MIB);
    assert!(gets_session());
}

#[test]
fn a_compacted_topic_refuses_a_batch_that_compaction_could_not_rewrite() {
    let node = Node::start(&[]);
    let mut connection = node.connect();
    connection.create_topic(TOPIC, 1, &[("cleanup.policy", "compact")]);

    let now = now_ms();
    // A batch of a compacted topic may decompress to an eighth of the memory, which is 16 MiB.
    let errors = [15, 17].map(|mebibytes| {
        connection.produce(TOPIC, 0, compressible(now..now + mebibytes)).unwrap().error_code
    });
    assert_eq!(errors, [0, ErrorCode::MessageTooLarge.code()]);
}

#[test]
fn a_light_request_overtakes_expensive_ones() {
    let node = Node::with_topic("1", 1);
    let now = now_ms();
    let frames =
        request_frame(&produce(compressible(now..now + 3)), PRODUCE_VERSION, 0, None).repeat(20);
    let mut connections: Vec<_> = (0..21).map(|_| node.connect()).collect();
    // A first request ensures that the broker has accepted every connection.
    for connection in &mut connections {
        connection.request(&ApiVersionsRequest::default(), 0).unwrap();
    }

    // All requests are waiting when the broker continues, and the light one is the last.
    let mut light = connections.pop().unwrap();
    node.broker.signal("STOP");
    for connection in &connections {
        connection.socket().write_all(&frames).unwrap();
    }
    light.send(&produce(plain(1)), PRODUCE_VERSION).unwrap();
    node.broker.signal("CONT");

    // Each expensive batch takes three offsets.
    let earlier_batches = light.acknowledgement().unwrap() / 3;
    assert!(earlier_batches < 100, "it waited for {earlier_batches} of 400 batches");
}

#[test]
fn batches_that_are_validated_later_keep_their_order_and_can_be_searched() {
    let node = Node::with_topic("2", 1);
    let now = now_ms();
    let mut connection = node.connect();
    // Batches of 30 records of 1 MiB each are too large for a shard and go to the worker thread.
    for records in [compressible(now..now + 30), plain(1), compressible(now..now + 30), plain(1)] {
        connection.send(&produce(records), PRODUCE_VERSION).unwrap();
    }
    assert_eq!([(); 4].map(|()| connection.acknowledgement().unwrap()), [0, 30, 31, 61]);

    let request = requests::list_offsets(TOPIC, 0, now + 17);
    let before = node.broker.peak_bytes();
    for _ in 0..20 {
        assert_eq!(connection.request(&request, 4).unwrap().topics[0].partitions[0].offset, 17);
    }
    let growth = node.broker.peak_bytes().saturating_sub(before);
    assert!(growth < 60 * MIB, "the lookups added {growth} bytes");

    // The limit for decompression is a quarter of the memory, which is 32 MiB.
    let too_large = connection.produce(TOPIC, 0, compressible(now..now + 33)).unwrap();
    assert_eq!(too_large.error_code, ErrorCode::MessageTooLarge.code());
}

#[test]
fn waiting_requests_without_acks_are_stored_after_their_producer_has_closed() {
    let node = Node::with_topic("1", 1);
    let now = now_ms();
    let request = ProduceRequest { acks: 0, ..produce(compressible(now..now + 5)) };

    let stream = node.send_only(&request_frame(&request, PRODUCE_VERSION, 0, None).repeat(20));
    stream.shutdown(Shutdown::Write).unwrap();

    // Each of the 20 batches has five records.
    wait_until("all batches are stored", || node.high_watermark() == 100);
    assert_eq!(stream.peek(&mut [0]).unwrap(), 0, "the broker closes the connection afterwards");
}
