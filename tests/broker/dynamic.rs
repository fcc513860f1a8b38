//! Client quotas and dynamic broker configs.

mod roles;

use std::time::{Duration, Instant};

use millrace_engine::ProducerStamp;
use millrace_net::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use millrace_net::messages::describe_client_quotas::DescribeClientQuotasRequest;
use millrace_net::messages::fetch::FetchRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;

use crate::support::{
    Broker, Connection, FETCH_VERSION, PRODUCE_VERSION, Resource, TIMEOUT, admin_get, batch,
    fetch_request, produce_request, wait_until,
};

/// The quota in bytes per second. Kafka's window holds ten seconds of it.
const RATE: f64 = 10_000.0;
const WINDOW_BYTES: usize = 100_000;

fn records(bytes: usize) -> bytes::Bytes {
    batch(ProducerStamp::default(), [vec![b'x'; bytes]])
}

/// Produces and returns the throttle time in milliseconds.
fn produce(connection: &mut Connection, topic: &str, bytes: usize) -> i32 {
    let request = produce_request(topic, 0, records(bytes));
    let response = connection.request::<ProduceRequest>(&request, PRODUCE_VERSION).unwrap();
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    response.throttle_time_ms
}

fn one_partition(name: &str) -> CreatableTopic {
    requests::topic(name, 1, 1, &[])
}

fn millis(ms: i32) -> Duration {
    Duration::from_millis(u64::try_from(ms).unwrap())
}

#[test]
fn a_producer_over_its_quota_gets_a_response_and_is_then_muted() {
    let broker = Broker::temporary(&["--shards", "1"]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    assert_eq!(produce(&mut connection, "t", WINDOW_BYTES + 10_000), 0, "without a quota");

    connection.set_quota("client-id", Some("test"), "producer_byte_rate", RATE);
    let started = Instant::now();
    let wait = produce(&mut connection, "t", WINDOW_BYTES + 10_000);

    // The excess of 10,000 bytes takes one second at this rate.
    assert!((1_000..1_100).contains(&wait), "{wait} ms");

    connection.metadata().unwrap();
    let unmuted = started.elapsed();
    assert!(unmuted >= millis(wait), "muted for {unmuted:?} instead of {wait} ms");

    // With its own quota raised, the client is not throttled by the quota of another client.
    connection.set_quota("client-id", Some("test"), "producer_byte_rate", 1e9);
    connection.set_quota("client-id", Some("other"), "producer_byte_rate", 1.0);
    assert_eq!(produce(&mut connection, "t", WINDOW_BYTES), 0);

    // A response that waited for the end of this throttle time would exceed the socket's timeout.
    let mut other = Connection::open_as(broker.address, "other").unwrap();
    assert!(millis(produce(&mut other, "t", 1_000)) > TIMEOUT);
}

#[test]
fn a_consumer_over_its_quota_gets_no_records_until_it_has_waited() {
    let broker = Broker::temporary(&["--shards", "1"]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    // These 110,000 bytes slightly exceed what one window allows.
    for _ in 0..22 {
        produce(&mut connection, "t", 5_000);
    }

    connection.set_quota("user", None, "consumer_byte_rate", RATE);
    let mut offset = 0;
    let mut fetch = |offset: i64| {
        let request = fetch_request("t", &[0], offset, 0);
        let response = connection.request::<FetchRequest>(&request, FETCH_VERSION).unwrap();
        let bytes =
            response.responses.first().and_then(|topic| topic.partitions[0].records.clone());
        (response.throttle_time_ms, bytes.unwrap_or_default().len())
    };

    let (wait, bytes) = fetch(offset);
    assert_eq!(wait, 0);
    assert!(bytes > WINDOW_BYTES / 2 && bytes <= WINDOW_BYTES, "{bytes} bytes at once");
    offset += i64::try_from(bytes / 5_000).unwrap();

    let started = Instant::now();
    let (wait, bytes) = fetch(offset);
    assert!(wait > 0 && bytes == 0, "{wait} ms, {bytes} bytes");

    let mut waited = wait;
    wait_until("records come again", || {
        let (wait, bytes) = fetch(offset);
        assert!(bytes == 0 || wait == 0, "{bytes} bytes and {wait} ms to wait");
        assert!(started.elapsed() >= millis(waited), "muted for less than {waited} ms");
        waited += wait;
        bytes > 0
    });
}

#[test]
fn connections_on_two_shards_share_a_quota() {
    let broker = Broker::temporary(&["--shards", "2"]);
    // The shard with fewer connections takes the next one.
    let mut one = broker.connect();
    one.create_topic("t", 1, &[]);
    let mut two = broker.connect();
    two.set_quota("client-id", None, "producer_byte_rate", RATE);

    assert_eq!(produce(&mut one, "t", WINDOW_BYTES - 2_000), 0, "within the quota");

    // The second connection alone stays far below the quota: 3,000 requests at 20 ms take a minute.
    // `used` estimates its traffic, with 200 bytes of overhead for each request.
    let mut used = 0;
    wait_until("the other shard throttles too", || {
        used += 100 + 200;
        produce(&mut two, "t", 100) > 0 && used < WINDOW_BYTES
    });
}

#[test]
fn the_request_quota_throttles_for_at_most_one_sample() {
    let broker = Broker::temporary(&["--shards", "1"]);
    let mut connection = broker.connect();
    connection.set_quota("user", Some("ANONYMOUS"), "request_percentage", 0.001);

    let mut wait = 0;
    let mut started = Instant::now();
    wait_until("requests are throttled", || {
        started = Instant::now();
        wait = connection.metadata().unwrap().throttle_time_ms;
        wait > 0
    });
    assert!(wait <= 1_000, "{wait} ms");

    connection.metadata().unwrap();
    assert!(started.elapsed() >= millis(wait / 2), "the connection is muted");
}

#[test]
fn the_connection_rate_of_an_address_is_limited() {
    let broker = Broker::temporary(&["--shards", "2"]);
    let mut connection = broker.connect();
    connection.set_quota("ip", None, "connection_creation_rate", 1.0);

    // A window admits ten connections. The broker closes later ones without reading from them.
    let served = (0..14)
        .filter(|_| {
            Connection::open(broker.address).is_ok_and(|mut client| client.metadata().is_ok())
        })
        .count();
    assert!((10..14).contains(&served), "{served} of 14 served");
    assert!(connection.metadata().is_ok(), "existing connections stay open");
}

#[test]
fn the_partition_creation_rate_of_a_client_is_limited() {
    const THROTTLING_QUOTA_EXCEEDED: i16 = 89;
    let broker = Broker::temporary(&["--shards", "2"]);
    let mut connection = broker.connect();
    connection.set_quota("user", None, "controller_mutation_rate", 1.0);

    let create = |topics: &[(&str, i32)], version: i16| {
        let topic = |(name, partitions): &(&str, i32)| CreatableTopic {
            num_partitions: *partitions,
            ..one_partition(name)
        };
        let request = CreateTopicsRequest {
            topics: topics.iter().map(topic).collect(),
            timeout_ms: 30_000,
            ..CreateTopicsRequest::default()
        };

        // The same client on another connection, which may be on another shard.
        let mut connection = broker.connect();
        let response = connection.request(&request, version).unwrap();
        let codes: Vec<i16> = response.topics.iter().map(|topic| topic.error_code).collect();
        (codes, response.throttle_time_ms)
    };

    // The debt shrinks while the test runs. One second allows for rounding.
    let started = Instant::now();
    let assert_rest_of = |debt_ms: i32, wait: i32| {
        let is_long_enough = millis(wait + 1_000) + started.elapsed() >= millis(debt_ms);
        assert!(wait <= debt_ms && is_long_enough, "{wait} of {debt_ms} ms");
    };

    // The bucket holds eleven. The request that overdraws it succeeds, and the next one fails.
    let (codes, wait) = create(&[("first", 11), ("second", 20), ("third", 1)], 6);
    assert_eq!(codes, [0, 0, THROTTLING_QUOTA_EXCEEDED]);
    assert_rest_of(20_000, wait);

    let (codes, wait) = create(&[("third", 1)], 6);
    assert_eq!(codes, [THROTTLING_QUOTA_EXCEEDED]);
    assert_rest_of(20_000, wait);

    let (codes, wait) = create(&[("fourth", 3)], 5);
    assert_eq!(codes, [0], "a version that does not know the error");
    assert_rest_of(23_000, wait);
    connection.metadata().expect("other connections are not muted");
}

/// The labels and value of each sample of a metric.
fn samples(text: &str, name: &str) -> Vec<(String, f64)> {
    let sample = |line: &str| {
        let (labels, value) = line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once("} ")?;
        Some((labels.to_owned(), value.parse().ok()?))
    };
    text.lines().filter_map(sample).collect()
}

#[test]
fn metrics_show_the_throttled_clients_and_their_throttle_time() {
    let broker = Broker::temporary(&["--shards", "2"]);
    let admin = broker.admin();
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    produce(&mut connection, "t", 1_000);

    // Quotas for an unused name that needs escaping in labels, and for the client's own name.
    connection.set_quota("client-id", Some("a\"b\\\n"), "producer_byte_rate", RATE);
    connection.set_quota("client-id", Some("test"), "producer_byte_rate", RATE);
    connection.set_quota("user", None, "controller_mutation_rate", 0.1);

    let wait = produce(&mut connection, "t", WINDOW_BYTES + 10_000);
    assert!(wait > 0);

    let create = |topics: Vec<CreatableTopic>| {
        let request =
            CreateTopicsRequest { topics, timeout_ms: 30_000, ..CreateTopicsRequest::default() };
        let mut connection = broker.connect();
        connection.request(&request, 6).unwrap().throttle_time_ms
    };
    // Twelve partitions overdraw the bucket for over 100 s, so the next request is throttled.
    assert_eq!(create(vec![CreatableTopic { num_partitions: 12, ..one_partition("more") }]), 0);
    let mutation_wait = create(["x", "y"].map(one_partition).to_vec());
    let mut escaped = Connection::open_as(broker.address, "a\"b\\\n").unwrap();
    produce(&mut escaped, "t", 500);

    let test = r#"user="",client_id="test""#;
    let escaped = r#"user="",client_id="a\"b\\\n""#;
    let user = r#"user="ANONYMOUS",client_id="""#;
    let mut text = String::new();
    wait_until("all series are exported", || {
        text = admin_get(&admin, "/metrics");
        let throttled = samples(&text, "millrace_quota_throttled_total");
        samples(&text, "millrace_quota_bytes_total").len() == 2
            && throttled.len() == 3
            && throttled
                .iter()
                .any(|(labels, count)| labels.contains("ControllerMutation") && *count > 0.0)
    });

    let seconds = |ms: i32| f64::from(ms) / 1000.0;
    let produced = |client: &str| format!("type=\"Produce\",{client}");
    let mutated = format!("type=\"ControllerMutation\",{user}");
    let throttled = samples(&text, "millrace_quota_throttled_total");
    assert_eq!(
        throttled,
        [(produced(escaped), 0.0), (produced(test), 1.0), (mutated.clone(), 1.0)],
        "two refused topics count as one response"
    );
    assert_eq!(
        samples(&text, "millrace_quota_throttle_seconds_total"),
        [
            (produced(escaped), 0.0),
            (produced(test), seconds(wait)),
            (mutated, seconds(mutation_wait))
        ]
    );

    let bytes = samples(&text, "millrace_quota_bytes_total");
    assert!(bytes[1].1 > 110_000.0 && bytes[1].1 < 111_000.0, "earlier bytes do not count");
    assert!(bytes[0].1 > 500.0 && bytes[0].1 < 1_000.0, "{bytes:?}");
    assert_eq!(samples(&text, "millrace_quota_mutations_total"), [(user.to_owned(), 12.0)]);
    assert!(text.contains("\nmillrace_quota_holders_left_out 0\n"));
}

#[test]
fn quotas_survive_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &["--shards", "1"]);
    let mut connection = broker.connect();
    connection.set_quota("user", None, "consumer_byte_rate", RATE);

    broker.kill();
    let broker = Broker::start(dir.path(), &["--shards", "1"]);
    let mut connection = broker.connect();

    let response = connection.request(&DescribeClientQuotasRequest::default(), 1).unwrap();
    let entries = response.entries.unwrap();
    assert_eq!(entries.len(), 1);
    assert_eq!(entries[0].entity[0].entity_name, None);
    assert_eq!(
        (entries[0].values[0].key.as_str(), entries[0].values[0].value),
        ("consumer_byte_rate", RATE)
    );
}

#[test]
fn a_dynamic_broker_config_takes_effect_immediately_and_survives_a_restart() {
    const TOO_LARGE: i16 = 10;
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &["--shards", "2"]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    let code = |connection: &mut Connection| {
        connection.produce("t", 0, records(3_000)).unwrap().error_code
    };
    assert_eq!(code(&mut connection), 0);

    connection.set_configs(Resource::AllBrokers, &[("message.max.bytes", Some("2000"))]);
    assert_eq!(code(&mut connection), TOO_LARGE);

    connection.set_configs(Resource::Broker("1"), &[("message.max.bytes", Some("4000"))]);
    assert_eq!(code(&mut connection), 0, "the broker's own wins");

    connection.set_configs(Resource::Broker("1"), &[("message.max.bytes", None)]);
    broker.kill();
    let broker = Broker::start(dir.path(), &["--shards", "2"]);
    let mut connection = broker.connect();
    assert_eq!(code(&mut connection), TOO_LARGE);

    connection.set_configs(Resource::AllBrokers, &[("message.max.bytes", None)]);
    assert_eq!(code(&mut connection), 0);
}
