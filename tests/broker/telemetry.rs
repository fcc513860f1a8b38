//! Client telemetry: subscriptions, the validation of pushes, and their series at `/metrics`.

use millrace_engine::Codec;
use millrace_engine::compression::compress;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::get_telemetry_subscriptions::{
    GetTelemetrySubscriptionsRequest, GetTelemetrySubscriptionsResponse,
};
use millrace_net::messages::push_telemetry::PushTelemetryRequest;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::random::Random;
use millrace_wire::{Uuid, Writer};

use crate::support::{Broker, Connection, Resource, admin_get};

/// The encoded field `aggregation_temporality` with the value `DELTA`.
const DELTA_TEMPORALITY: [u8; 2] = [2 << 3, 1];
/// The encoded field `is_monotonic` with the value `true`.
const MONOTONIC: [u8; 2] = [3 << 3, 1];

// These are the field numbers of the metric types in OTLP.
const SUM: u8 = 7;
const HISTOGRAM: u8 = 9;
const EXPONENTIAL_HISTOGRAM: u8 = 10;
const SUMMARY: u8 = 11;

/// A broker and one connection to it.
struct Fixture {
    client: Connection,
    broker: Broker,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn start(client_id: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let broker = Broker::start(dir.path(), &[]);
        Self { client: Connection::open_as(broker.address, client_id).unwrap(), broker, _dir: dir }
    }

    fn subscribe(&mut self, name: &str, metrics: &str, interval_ms: &str, selectors: &str) {
        let configs = [
            ("metrics", Some(metrics)),
            ("interval.ms", Some(interval_ms)),
            ("match", Some(selectors)),
        ];
        self.client.set_configs(Resource::ClientMetrics(name), &configs);
    }

    fn get_subscription(&mut self, client_instance_id: Uuid) -> GetTelemetrySubscriptionsResponse {
        self.client.request(&GetTelemetrySubscriptionsRequest { client_instance_id }, 0).unwrap()
    }

    /// Registers a new client instance and builds its first push, without sending it.
    fn first_push(&mut self, codec: Codec, data: &[u8]) -> PushTelemetryRequest {
        let subscription = self.get_subscription(Uuid::ZERO);
        PushTelemetryRequest {
            client_instance_id: subscription.client_instance_id,
            subscription_id: subscription.subscription_id,
            terminating: false,
            compression_type: i8::try_from(codec.id()).unwrap(),
            metrics: compress(codec, data, None).unwrap().into(),
        }
    }

    fn push(&mut self, request: &PushTelemetryRequest) -> ErrorCode {
        ErrorCode::from_code(self.client.request(request, 0).unwrap().error_code).unwrap()
    }

    /// Pushes `data` as a new client instance, which the push interval cannot throttle.
    fn push_new(&mut self, codec: Codec, data: &[u8]) -> ErrorCode {
        let request = self.first_push(codec, data);
        self.push(&request)
    }

    fn is_advertised(&mut self) -> bool {
        let apis = self.client.request(&ApiVersionsRequest::default(), 0).unwrap().api_keys;
        apis.iter().any(|api| api.api_key == ApiKey::PushTelemetry.code())
    }

    fn series(&self) -> Vec<String> {
        admin_get(&self.broker.admin(), "/metrics")
            .lines()
            .filter(|line| line.starts_with("kafka_client_"))
            .map(str::to_owned)
            .collect()
    }
}

/// Encodes a length-delimited protobuf field.
fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut length = Writer::new();
    length.uvarint(u32::try_from(content.as_ref().len()).unwrap());
    [&[number << 3 | 2], length.as_slice(), content.as_ref()].concat()
}

/// Encodes a 64-bit protobuf field.
fn fixed(number: u8, bits: u64) -> Vec<u8> {
    [&[number << 3 | 1][..], &bits.to_le_bytes()].concat()
}

/// Encodes a `KeyValue` with a string value.
fn attribute(number: u8, key: &str, value: &str) -> Vec<u8> {
    field(number, [field(1, key), field(2, field(1, value))].concat())
}

/// Encodes `MetricsData` with one metric. `kind` is the field number of its type.
fn metric(name: &str, kind: u8, data: &[u8]) -> Vec<u8> {
    field(1, field(2, field(2, [field(1, name), field(kind, data)].concat())))
}

/// Encodes `MetricsData` with one monotonic sum that has grown by 2.5.
fn delta(name: &str, attributes: &[(&str, &str)]) -> Vec<u8> {
    // In a data point, field 4 is the value and field 7 an attribute.
    let mut point = fixed(4, 2.5_f64.to_bits());
    for (key, value) in attributes {
        point.extend(attribute(7, key, value));
    }
    let sum = [&field(1, point)[..], &DELTA_TEMPORALITY, &MONOTONIC].concat();
    metric(name, SUM, &sum)
}

/// Encodes a histogram, an exponential histogram and a summary of six values that add up to 7.5.
fn distributions() -> Vec<u8> {
    // Fields 4 and 5 are the count and the sum. The field of the attributes depends on the type.
    let point = |attributes_field, rest: &[Vec<u8>]| {
        let totals = [fixed(4, 6), fixed(5, 7.5_f64.to_bits())];
        field(1, [totals.concat(), attribute(attributes_field, "a", "b"), rest.concat()].concat())
    };
    let as_delta = |point| [point, DELTA_TEMPORALITY.to_vec()].concat();

    // A histogram has bucket counts in field 6 and bounds in 7. A summary has quantiles in 6.
    let counts = field(6, [1, 2, 3].map(u64::to_le_bytes).concat());
    let buckets = [counts, fixed(7, 0.5_f64.to_bits()), fixed(7, 1_f64.to_bits())];
    let median = field(6, [fixed(1, 0.5_f64.to_bits()), fixed(2, 1_f64.to_bits())].concat());

    [
        metric("h", HISTOGRAM, &as_delta(point(9, &buckets))),
        metric("e", EXPONENTIAL_HISTOGRAM, &as_delta(point(1, &[]))),
        metric("s", SUMMARY, &point(7, &[median])),
    ]
    .concat()
}

#[test]
fn a_client_gets_the_union_of_the_subscriptions_that_match_it() {
    let mut fixture = Fixture::start("app-1");
    assert!(!fixture.is_advertised());
    let unmatched = fixture.get_subscription(Uuid(7));
    assert_eq!(
        (
            unmatched.client_instance_id,
            unmatched.push_interval_ms,
            unmatched.requested_metrics.len()
        ),
        (Uuid(7), 300_000, 0)
    );

    fixture.subscribe("all", "b,a", "3600000", "");
    fixture.subscribe("apps", "c,b", "200000", r"client_id=app-\d+,client_source_address=127\..*");
    // These two do not apply: a pattern must match the whole value, and all selectors must match.
    fixture.subscribe("prefix", "d", "100", "client_id=app");
    fixture.subscribe("half", "e", "100", "client_id=app-1,client_software_name=other");
    assert!(fixture.is_advertised());
    let matched = fixture.get_subscription(Uuid(7));
    assert_eq!(
        (matched.push_interval_ms, matched.requested_metrics.join(",")),
        (200_000, "a,b,c".to_owned())
    );
    assert_ne!(matched.subscription_id, unmatched.subscription_id);
    // A repeated request within the push interval is throttled.
    assert_eq!(
        fixture.get_subscription(Uuid(7)).error_code,
        ErrorCode::ThrottlingQuotaExceeded.code()
    );

    fixture.subscribe("one", "*", "300000", &format!("client_instance_id={}", Uuid(7)));
    assert_eq!(fixture.get_subscription(Uuid(7)).requested_metrics, ["*"]);

    fixture
        .client
        .set_configs(Resource::AllBrokers, &[("millrace.telemetry.advertise", Some("never"))]);
    assert!(!fixture.is_advertised());
}

#[test]
fn the_subscription_id_is_the_one_that_kafka_returns() {
    let mut fixture = Fixture::start("app");
    fixture.subscribe(
        "x",
        "org.apache.kafka.producer.,zz,org.apache.kafka.consumer.,a",
        "60000",
        "",
    );
    let id =
        fixture.get_subscription(Uuid(0x0304_0506_0708_090a_0b0c_0d0e_0f10_1112)).subscription_id;
    assert_eq!(id.cast_unsigned(), 0xea42_077f);
}

#[test]
fn pushes_get_kafkas_errors() {
    let mut fixture = Fixture::start("app");
    fixture.subscribe("all", "*", "300000", "");
    let data = delta("m", &[]);
    let valid = fixture.first_push(Codec::None, &data);

    // Kafka reserves the UUID 1.
    let reserved = PushTelemetryRequest { client_instance_id: Uuid(1), ..valid.clone() };
    assert_eq!(fixture.push(&reserved), ErrorCode::InvalidRequest);

    let stale = PushTelemetryRequest { client_instance_id: Uuid(7), ..valid.clone() };
    let unknown =
        PushTelemetryRequest { compression_type: 9, ..fixture.first_push(Codec::None, &data) };
    for (push, error) in [
        (stale, ErrorCode::UnknownSubscriptionId),
        (unknown, ErrorCode::UnsupportedCompressionType),
    ] {
        assert_eq!(fixture.push(&push), error);
        assert_eq!(fixture.get_subscription(push.client_instance_id).error_code, 0);
        assert_eq!(fixture.push(&push), ErrorCode::ThrottlingQuotaExceeded);
    }

    assert_eq!(fixture.push(&valid), ErrorCode::None);
    assert_eq!(fixture.push(&valid), ErrorCode::ThrottlingQuotaExceeded);
    // A terminating push is exempt from the interval, but no push may follow it.
    assert_eq!(
        fixture.push(&PushTelemetryRequest { terminating: true, ..valid.clone() }),
        ErrorCode::None
    );
    assert_eq!(fixture.push(&valid), ErrorCode::InvalidRequest);

    for length in 1..data.len() {
        assert_eq!(fixture.push_new(Codec::None, &data[..length]), ErrorCode::InvalidRecord);
    }
}

/// CVE-2026-111073: client telemetry was decompressed without a size limit. KAFKA-21076: the limit
/// then caused an error after which clients never push again.
#[test]
fn every_codec_is_decompressed_up_to_the_limit() {
    let mut fixture = Fixture::start("app");
    fixture.subscribe("all", "*", "300000", "");

    for codec in [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        assert_eq!(fixture.push_new(codec, &delta("m", &[])), ErrorCode::None);
        assert_eq!(fixture.push_new(codec, &[]), ErrorCode::None, "{codec:?}");
        assert_eq!(fixture.push_new(codec, &vec![0; (1 << 20) + 1]), ErrorCode::TelemetryTooLarge);
    }
    // Each codec has added the series of one client instance.
    assert_eq!(fixture.series().len(), 5);
}

#[test]
fn deltas_are_summed_and_the_text_of_clients_is_escaped() {
    let mut fixture = Fixture::start("a\"b\n");
    fixture.subscribe("all", "*", "300000", "");

    let attributes = [("user", "admin"), ("a.b", "first"), ("a-b", "\\\"}\n"), ("__name__", "é")];
    // The delta of 2.5 is pushed twice. Only a terminating push may follow within the interval.
    let push = fixture.first_push(Codec::None, &delta("x.y{\n", &attributes));
    fixture.push(&push);
    let id = push.client_instance_id;
    fixture.push(&PushTelemetryRequest { terminating: true, ..push });

    let client_labels = format!(
        r#"client_id="a\"b\n",client_instance_id="{id}",client_software_name="unknown",user="ANONYMOUS""#
    );
    assert_eq!(
        fixture.series(),
        [format!(r#"kafka_client_x_y__{{{client_labels},a_b="\\\"}}\n",key___name__="é"}} 5"#)]
    );
}

#[test]
fn series_beyond_the_limits_are_dropped_and_counted() {
    let mut fixture = Fixture::start("app");
    // The first name exceeds the limit of 1,024 bytes for a series, so it is always dropped.
    let mut data = delta(&"m".repeat(1_025), &[]);
    data.extend((0..2_100).flat_map(|index| delta(&format!("m{index}"), &[])));
    assert_eq!(fixture.push_new(Codec::None, &data), ErrorCode::None);
    assert_eq!(fixture.series().len(), 0, "nothing was requested");

    fixture.subscribe("all", "*", "300000", "");
    fixture
        .client
        .set_configs(Resource::AllBrokers, &[("millrace.telemetry.series.max", Some("2500"))]);
    // One client may have 2,000 series, so 101 of its 2,101 points are dropped. The second client
    // gets the remaining 500 series and loses 1,601 points.
    for expected in [(2_000, 101), (2_500, 1_702)] {
        assert_eq!(fixture.push_new(Codec::None, &data), ErrorCode::None);
        assert_eq!(
            (
                fixture.series().len(),
                fixture.broker.metric("millrace_telemetry_points_dropped_total")
            ),
            expected
        );
    }
}

#[test]
fn histograms_and_summaries_become_series() {
    let mut fixture = Fixture::start("app");
    fixture.subscribe("all", "*", "300000", "");

    // Each metric has six values with a sum of 7.5, and is pushed twice. The histograms are deltas
    // and add up, whereas the summary is replaced.
    let push = fixture.first_push(Codec::None, &distributions());
    fixture.push(&push);
    fixture.push(&PushTelemetryRequest { terminating: true, ..push });

    let common = regex::Regex::new(r#"kafka_client_|client_id=.*a="b",?"#).unwrap();
    let series: Vec<_> =
        fixture.series().iter().map(|line| common.replace_all(line, "").into_owned()).collect();
    let expected = [
        "e_count{} 12",
        "e_sum{} 15",
        r#"h_bucket{le="+Inf"} 12"#,
        r#"h_bucket{le="0.5"} 2"#,
        r#"h_bucket{le="1"} 6"#,
        "h_count{} 12",
        "h_sum{} 15",
        r#"s{quantile="0.5"} 1"#,
        "s_count{} 6",
        "s_sum{} 7.5",
    ];
    assert_eq!(series, expected);
}

/// Makes one random change to `data`.
fn mutate(data: &mut Vec<u8>, random: &mut Random) {
    let position = random.u32() as usize % data.len();
    let [byte, ..] = random.u32().to_le_bytes();
    match random.u32() % 8 {
        0 => data.insert(position, byte),
        1 => {
            let end = data.len().min(position + 10);
            data[position..end].fill(0xff);
        }
        2..5 => data[position] ^= 1 << (byte % 8),
        _ => data[position] = byte,
    }
}

#[test]
fn a_mutated_push_is_rejected_or_yields_valid_series() {
    let mut fixture = Fixture::start("app");
    fixture.subscribe("all", "*", "300000", "");

    let mut accepted = 0;
    for seed in 0..1_000 {
        let mut random = Random::new(seed);
        let mut data = distributions();
        data.extend(delta("m", &[("key", "value")]));
        for _ in 0..=seed % 3 {
            mutate(&mut data, &mut random);
        }

        let error = fixture.push_new(Codec::None, &data);
        assert!(
            matches!(error, ErrorCode::None | ErrorCode::InvalidRecord),
            "seed {seed}: {error:?}"
        );
        accepted += u32::from(error.is_none());
    }
    assert!((100..900).contains(&accepted), "{accepted} pushes were accepted");

    let syntax = r#"^[[:word:]]+\{([[:alpha:]][[:word:]]*="([^"\\]|\\["\\n])*",?)+\} \S+$"#;
    let syntax = regex::Regex::new(syntax).unwrap();
    for line in fixture.series() {
        assert!(syntax.is_match(&line), "{line}");
    }
}
