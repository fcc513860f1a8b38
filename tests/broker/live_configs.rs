//! Changes every topic config on a running broker, both on the topic and as the cluster-wide default. Each must
//! take effect without a restart or be known to have no effect. Changes to static configs are rejected.
//!
//! [`EFFECTS`] has one row per config. A test fails if a config that is marked as used has no row.
//! A check runs on a new topic, and `Case::change` applies the value from its row.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use millrace_config::tables::{BROKER as BROKER_TABLE, TOPIC as TOPIC_TABLE, topic_synonym};
use millrace_engine::{BatchBuilder, BatchSpec, Codec, OpenBatch, ProducerStamp};
use millrace_net::messages::produce::PartitionProduceResponse;
use millrace_replication::config_key::{Status, UpdateMode};
use millrace_requests as requests;

use crate::support::{
    Broker, Connection, HEADER_BYTES, Resource, batch, batch_with_body, file_names, now_ms,
    wait_until, wait_with_backoff, with_settings,
};

/// The default record timestamp. It is far in the past, so that tests can choose later ones.
const TIMESTAMP: i64 = 1_700_000_000_000;
const OFFSET_OUT_OF_RANGE: i16 = 1;
const MESSAGE_TOO_LARGE: i16 = 10;
const INVALID_REQUEST: i16 = 42;
const INVALID_TIMESTAMP: i16 = 32;
const INVALID_RECORD: i16 = 87;

/// A topic config and the check that it took effect.
struct Effect {
    name: &'static str,
    /// The configs with which the topic is created.
    base: &'static [(&'static str, &'static str)],
    /// The initial value, if it is not the default.
    before: Option<&'static str>,
    value: &'static str,
    /// Checks the effect, and calls [`Case::change`] midway.
    check: fn(&mut Case<'_>),
}

const fn effect(
    name: &'static str,
    value: &'static str,
    base: &'static [(&'static str, &'static str)],
    check: fn(&mut Case<'_>),
) -> Effect {
    Effect { name, base, before: None, value, check }
}

const COMPACT: (&str, &str) = ("cleanup.policy", "compact");
/// Each batch is a segment.
const SEGMENT_PER_BATCH: (&str, &str) = ("segment.ms", "1");
const ALWAYS_CLEAN: (&str, &str) = ("min.cleanable.dirty.ratio", "0");
const NEVER_CLEAN: (&str, &str) = ("min.cleanable.dirty.ratio", "1");

const EFFECTS: &[Effect] = &[
    effect("cleanup.policy", "compact", &[], cleanup_policy),
    effect("compression.gzip.level", "1", &[("compression.type", "gzip")], compression_level),
    effect("compression.type", "gzip", &[], compression_type),
    effect("compression.zstd.level", "19", &[("compression.type", "zstd")], compression_level),
    effect(
        "delete.retention.ms",
        "0",
        &[COMPACT, SEGMENT_PER_BATCH, ALWAYS_CLEAN],
        delete_retention,
    ),
    effect("file.delete.delay.ms", "0", &[SEGMENT_PER_BATCH], file_delete_delay),
    effect("flush.messages", "1", &[], syncs_often),
    effect("flush.ms", "1", &[], syncs_often),
    effect("index.interval.bytes", "0", &[("segment.index.bytes", "80")], index_fills),
    Effect {
        before: Some("86400000"),
        ..effect("max.compaction.lag.ms", "1", &[COMPACT, SEGMENT_PER_BATCH, NEVER_CLEAN], compacts)
    },
    effect("max.decompressed.message.bytes", "2000", &[], max_decompressed_message_bytes),
    effect("max.message.bytes", "2000", &[], max_message_bytes),
    effect("message.timestamp.after.max.ms", "1000", &[], timestamp_after_max),
    effect("message.timestamp.before.max.ms", "1000", &[], timestamp_before_max),
    effect("message.timestamp.type", "LogAppendTime", &[], timestamp_type),
    effect("millrace.durability", "group-commit", &[], syncs_often),
    effect("millrace.validation", "header", &[], validation),
    Effect {
        before: Some("1"),
        ..effect("min.cleanable.dirty.ratio", "0", &[COMPACT, SEGMENT_PER_BATCH], compacts)
    },
    Effect {
        before: Some("86400000"),
        ..effect(
            "min.compaction.lag.ms",
            "0",
            &[COMPACT, SEGMENT_PER_BATCH, ALWAYS_CLEAN],
            compacts,
        )
    },
    effect("retention.bytes", "1", &[SEGMENT_PER_BATCH], retention),
    effect("retention.ms", "1000", &[SEGMENT_PER_BATCH], retention),
    effect("segment.bytes", "1048576", &[], segment_bytes),
    effect("segment.index.bytes", "80", &[("index.interval.bytes", "0")], index_fills),
    effect("segment.jitter.ms", "500000000", &[("segment.ms", "500000000")], segment_jitter),
    effect("segment.ms", "1000", &[], segment_ms),
];

/// Kafka can change these at run time. Millrace rejects the change and gives the reason.
const REFUSED: &[&str] = &["config.providers", "listener.security.protocol.map", "listeners"];

/// Dynamic broker configs, and where their effect is tested.
const TESTED_ELSEWHERE: &[(&str, &str)] = &[
    ("cordoned.log.dirs", "tests/broker/moves.rs"),
    ("errors.deadletterqueue.auto.create.topics.enable", "tests/broker/share_fetch.rs"),
    ("errors.deadletterqueue.group.enable", "tests/broker/share_fetch.rs"),
    ("errors.deadletterqueue.topic.name.prefix", "tests/broker/share_fetch.rs"),
    ("follower.replication.throttled.replicas", "of a cluster: tests/interop/operators.sh"),
    ("group.consumer.assignment.interval.ms", "the coordinator's own tests"),
    ("group.share.assignment.interval.ms", "the default of a group's setting"),
    ("group.streams.assignment.interval.ms", "the default of a group's setting"),
    ("leader.replication.throttled.replicas", "of a cluster: tests/interop/operators.sh"),
    ("local.retention.bytes", "tests/sim/tests/sim/tier.rs"),
    ("local.retention.ms", "tests/sim/tests/sim/tier.rs"),
    ("log.cleaner.backoff.ms", "tests/broker/compaction.rs, and compaction here"),
    ("log.cleaner.dedupe.buffer.size", "bounds memory; read again for each compaction"),
    ("log.cleaner.io.buffer.load.factor", "bounds memory; read again for each compaction"),
    ("log.cleaner.io.buffer.size", "bounds memory; read again for each compaction"),
    ("log.cleaner.io.max.bytes.per.second", "tests/broker/compaction.rs"),
    ("log.cleaner.threads", "turns compaction on or off at startup; the count is ignored"),
    ("max.connection.creation.rate", "tests/broker/connections.rs"),
    ("max.connections", "tests/broker/connections.rs"),
    ("max.connections.per.ip", "tests/broker/connections.rs"),
    ("max.connections.per.ip.overrides", "tests/broker/connections.rs"),
    ("millrace.balancer.bytes.per.second", "tests/sim/src/cluster/balance.rs"),
    ("millrace.balancer.down.timeout.ms", "tests/sim/src/cluster/balance.rs"),
    ("millrace.balancer.interval.ms", "tests/sim/src/cluster/balance.rs"),
    ("millrace.balancer.mode", "tests/sim/src/cluster/balance.rs"),
    ("millrace.coalesce.max.ms", "tests/sim/tests/sim/shards/saturation.rs"),
    ("millrace.drained.nodes", "of a cluster: tests/interop/python/quorums.py"),
    ("millrace.group.metrics.interval.ms", "tests/broker/cli/groups.rs"),
    ("millrace.group.metrics.max", "tests/broker/cli/groups.rs"),
    ("millrace.merge.ms", "tests/sim/tests/sim/merging.rs"),
    ("millrace.quorum.manual.nodes", "tests/sim/src/cluster/balance/zones.rs"),
    ("millrace.retention.disk.percent", "tests/sim/tests/sim/disk_space.rs"),
    ("millrace.retention.min.ms", "tests/sim/tests/sim/disk_space.rs"),
    ("millrace.topic.metrics.max", "tests/broker/monitoring.rs"),
    ("millrace.producer.ids.max", "tests/broker/restart.rs"),
    ("millrace.scrub.bytes.per.second", "tests/broker/corrupt.rs"),
    ("millrace.scrub.interval.ms", "tests/broker/corrupt.rs"),
    ("millrace.segment.compression", "tests/broker/compressed_segments.rs"),
    ("millrace.segment.compression.lag.ms", "tests/broker/compressed_segments.rs"),
    ("millrace.telemetry.advertise", "tests/broker/telemetry.rs"),
    ("millrace.telemetry.series.max", "tests/broker/telemetry.rs"),
    ("min.insync.replicas", "of a cluster: tests/broker/cluster.rs"),
    ("producer.id.expiration.ms", "a test below"),
    ("remote.copy.lag.bytes", "tests/sim/tests/sim/tier.rs"),
    ("remote.copy.lag.ms", "tests/sim/tests/sim/tier.rs"),
    ("remote.list.offsets.request.timeout.ms", "read at startup"),
    ("remote.log.copy.disable", "tests/sim/tests/sim/tier.rs"),
    ("remote.log.delete.on.disable", "tests/interop/python/tiered.py"),
    ("remote.log.manager.copier.thread.pool.size", "read at startup"),
    ("remote.log.manager.copy.max.bytes.per.second", "read again with each metadata change"),
    ("remote.log.manager.fetch.max.bytes.per.second", "read again with each metadata change"),
    ("remote.log.reader.threads", "read at startup"),
    ("remote.storage.enable", "tests/interop/python/tiered.py"),
    ("sasl.enabled.mechanisms", "tests/broker/logins.rs"),
    ("sasl.jaas.config", "tests/broker/logins.rs"),
    ("sasl.mechanism.inter.broker.protocol", "how it reaches others, from the next start on"),
    ("ssl.cipher.suites", "read again with the keystore"),
    ("ssl.client.auth", "read again with the keystore"),
    ("ssl.enabled.protocols", "read again with the keystore"),
    ("ssl.endpoint.identification.algorithm", "how it reaches others, from the next start on"),
    ("ssl.key.password", "read again with the keystore"),
    ("ssl.keystore.certificate.chain", "read again with the keystore"),
    ("ssl.keystore.key", "read again with the keystore"),
    ("ssl.keystore.location", "tests/broker/tls.rs"),
    ("ssl.keystore.password", "read again with the keystore"),
    ("ssl.keystore.type", "read again with the keystore"),
    ("ssl.truststore.certificates", "read again with the keystore"),
    ("ssl.truststore.location", "read again with the keystore"),
    ("ssl.truststore.password", "read again with the keystore"),
    ("ssl.truststore.type", "read again with the keystore"),
    ("transaction.partition.verification.enable", "tests/broker/transactions.rs"),
    ("unclean.leader.election.enable", "the controller's own tests"),
];

/// One topic of one broker, before and after a change.
struct Case<'a> {
    connection: Connection,
    broker: &'a Broker,
    directory: PathBuf,
    topic: &'a str,
    /// The resource on which [`Self::change`] sets `config` to `value`.
    resource: Resource<'a>,
    config: &'static str,
    value: &'static str,
    /// The number of batches produced so far.
    batches: i64,
}

impl Case<'_> {
    fn change(&mut self) {
        self.connection.set_configs(self.resource, &[(self.config, Some(self.value))]);
    }

    fn produce(&mut self, records: Bytes) -> PartitionProduceResponse {
        self.connection.produce(self.topic, 0, records).unwrap()
    }

    /// Produces batches of one record each, the given number of milliseconds apart.
    fn fill(&mut self, count: i64, step_ms: i64, value_bytes: usize) {
        for _ in 0..count {
            let value = vec![b'x'; value_bytes];
            let records = requests::single_record(
                TIMESTAMP + self.batches * step_ms,
                Some(b"k"),
                Some(&value),
            );
            self.connection.append(self.topic, 0, records);
            self.batches += 1;
        }
    }

    /// The names of the partition's files with this suffix.
    fn files(&self, suffix: &str) -> Vec<String> {
        file_names(&self.directory).into_iter().filter(|name| name.ends_with(suffix)).collect()
    }

    fn segments(&self) -> usize {
        self.files(".log").len()
    }

    /// Whether the first record is there.
    fn has_first_record(&mut self) -> bool {
        let response = self.connection.fetch(self.topic, 0, 0).unwrap();
        assert!(matches!(response.error_code, 0 | OFFSET_OUT_OF_RANGE), "{}", response.error_code);
        response.error_code == 0
    }

    /// Reads the whole log.
    fn stored_batches(&mut self) -> Vec<StoredBatch> {
        let mut batches = Vec::new();
        self.connection.read_batches(self.topic, 0, 0, |view| {
            let open = OpenBatch::open(view, 1 << 24).unwrap();
            let bytes = |field: Option<&[u8]>| field.map(Bytes::copy_from_slice);
            let records = open.records().map(|record| {
                let record = record.unwrap().record;
                StoredRecord { key: bytes(record.key), value: bytes(record.value) }
            });
            batches.push(StoredBatch {
                codec: view.header.codec().unwrap(),
                size: view.header.bytes_total(),
                records: records.collect(),
            });
        });
        batches
    }

    fn record_count(&mut self) -> usize {
        self.stored_batches().iter().map(|batch| batch.records.len()).sum()
    }

    fn tombstone_keys(&mut self) -> Vec<Bytes> {
        let records = self.stored_batches().into_iter().flat_map(|batch| batch.records);
        records.filter(|record| record.value.is_none()).filter_map(|record| record.key).collect()
    }

    /// The number of fsyncs that the broker has issued.
    fn syncs(&self) -> u64 {
        self.broker.sample("millrace_driver_syncs_total")
    }
}

struct StoredBatch {
    codec: Codec,
    size: usize,
    records: Vec<StoredRecord>,
}

struct StoredRecord {
    key: Option<Bytes>,
    value: Option<Bytes>,
}

fn cleanup_policy(case: &mut Case<'_>) {
    assert_eq!(case.produce(requests::single_record(TIMESTAMP, None, Some(b"v"))).error_code, 0);
    case.change();
    assert_eq!(
        case.produce(requests::single_record(TIMESTAMP, None, Some(b"v"))).error_code,
        INVALID_RECORD
    );
}

fn compression_type(case: &mut Case<'_>) {
    case.fill(1, 1, 1000);
    case.change();
    case.fill(1, 1, 1000);
    let codecs: Vec<Codec> = case.stored_batches().iter().map(|batch| batch.codec).collect();
    assert_eq!(codecs, [Codec::None, Codec::Gzip]);
}

/// Checks that the same records are stored with a different size.
fn compression_level(case: &mut Case<'_>) {
    let mut random = millrace_replication::random::Random::new(7);
    let words = ["some ", "words ", "come ", "again ", "others "];
    let word = |number: u64| words[usize::try_from(number % 5).unwrap()];
    let text: String = (0..8_000).map(|_| word(random.u64() >> 8)).collect();
    let records = requests::single_record(TIMESTAMP, None, Some(text.as_bytes()));

    assert_eq!(case.produce(records.clone()).error_code, 0);
    case.change();
    assert_eq!(case.produce(records).error_code, 0);

    let sizes: Vec<usize> = case.stored_batches().iter().map(|batch| batch.size).collect();
    assert!(sizes[0] < text.len() / 2 && sizes[0] != sizes[1], "{sizes:?}");
}

/// Lowers `delete.retention.ms` to 0. A tombstone that was compacted earlier keeps its horizon.
fn delete_retention(case: &mut Case<'_>) {
    let put = |case: &mut Case<'_>, key: &str, value: Option<&[u8]>| {
        case.batches += 1;
        let time = TIMESTAMP + case.batches * 10;
        assert_eq!(
            case.produce(requests::single_record(time, Some(key.as_bytes()), value)).error_code,
            0
        );
    };

    for (key, value) in [("old", Some(&b"v"[..])), ("old", None), ("x", Some(b"y"))] {
        put(case, key, value);
    }
    wait_with_backoff("the tombstone is compacted", || {
        put(case, "x", Some(b"y"));
        case.tombstone_keys().contains(&Bytes::from_static(b"old"))
            && case.record_count() < usize::try_from(case.batches).unwrap()
    });

    case.change();
    put(case, "new", Some(b"v"));
    put(case, "new", None);
    wait_with_backoff("only the new tombstone has expired", || {
        put(case, "x", Some(b"y"));
        case.tombstone_keys() == [Bytes::from_static(b"old")]
    });
}

/// Lowers `file.delete.delay.ms` to 0 on a topic with one segment for each batch.
fn file_delete_delay(case: &mut Case<'_>) {
    case.fill(10, 10_000, 10);
    case.connection.delete_records(case.topic, 0, 4);
    wait_until("segments are marked as deleted", || case.files(".log.deleted").len() == 4);

    case.change();
    case.connection.delete_records(case.topic, 0, 8);
    wait_until("only the segments deleted after the change are removed", || {
        case.segments() == 2 && case.files(".log.deleted").len() == 4
    });
}

/// Checks a change that makes the broker sync after about every batch.
fn syncs_often(case: &mut Case<'_>) {
    const SYNCS: u64 = 20;
    const BASELINE_BATCHES: i64 = 20;
    const FURTHER_BATCHES_MAX: i64 = 400;

    let before = case.syncs();
    case.fill(BASELINE_BATCHES, 1, 10);
    let baseline = case.syncs() - before;

    case.change();
    let before = case.syncs();
    wait_until("syncs follow what is produced", || {
        case.fill(1, 1, 10);
        case.syncs() >= before + baseline + SYNCS
    });
    assert!(
        case.batches < BASELINE_BATCHES + FURTHER_BATCHES_MAX,
        "{} batches for {SYNCS} syncs",
        case.batches
    );
}

/// After the change, each batch gets an index entry, and the index has room for only ten.
fn index_fills(case: &mut Case<'_>) {
    case.fill(40, 1, 10);
    assert_eq!(case.segments(), 1);

    case.change();
    case.fill(40, 1, 10);
    assert!(case.segments() > 1, "an index that is full ends a segment");
}

/// Checks a change that lets the cleaner compact a log that it had to skip before.
fn compacts(case: &mut Case<'_>) {
    // The batches are recent enough for a compaction lag, and each fills a segment.
    let first = now_ms() - 1_000;
    let put = |case: &mut Case<'_>| {
        let record = requests::single_record(first + 10 * case.batches, Some(b"k"), Some(b"v"));
        assert_eq!(case.produce(record).error_code, 0);
        case.batches += 1;
    };
    for _ in 0..12 {
        put(case);
    }

    // The cleaner gets many rounds in which it must not compact.
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert_eq!(case.record_count(), 12, "not yet");

    case.change();
    wait_until("older records of the key are gone", || case.record_count() <= 2);
}

/// Lowers `max.message.bytes` to 2,000.
fn max_message_bytes(case: &mut Case<'_>) {
    let large = || requests::single_record(TIMESTAMP, None, Some(&[7; 3000]));
    assert_eq!(case.produce(large()).error_code, 0);
    case.change();
    assert_eq!(case.produce(large()).error_code, MESSAGE_TOO_LARGE);
}

/// Lowers `max.decompressed.message.bytes` to 2,000.
fn max_decompressed_message_bytes(case: &mut Case<'_>) {
    let large = || {
        let mut builder =
            BatchBuilder::new(BatchSpec { codec: Codec::Gzip, ..BatchSpec::default() });
        builder.append(TIMESTAMP, None, Some(&[7; 3000]), &[]);
        builder.build().unwrap()
    };

    assert_eq!(case.produce(large()).error_code, 0);
    case.change();
    assert_eq!(case.produce(large()).error_code, INVALID_RECORD);
}

/// Limits future timestamps to one second.
fn timestamp_after_max(case: &mut Case<'_>) {
    let ahead = || requests::single_record(now_ms() + 1_800_000, None, Some(b"v"));
    assert_eq!(case.produce(ahead()).error_code, 0);
    case.change();
    assert_eq!(case.produce(ahead()).error_code, INVALID_TIMESTAMP);
}

/// Limits the age of timestamps to one second. `TIMESTAMP` is years old.
fn timestamp_before_max(case: &mut Case<'_>) {
    assert_eq!(case.produce(requests::single_record(TIMESTAMP, None, Some(b"v"))).error_code, 0);
    case.change();
    assert_eq!(
        case.produce(requests::single_record(TIMESTAMP, None, Some(b"v"))).error_code,
        INVALID_TIMESTAMP
    );
}

fn timestamp_type(case: &mut Case<'_>) {
    let before = case.produce(requests::single_record(TIMESTAMP, None, Some(b"v")));
    assert_eq!((before.error_code, before.log_append_time_ms), (0, -1));

    case.change();
    let after = case.produce(requests::single_record(TIMESTAMP, None, Some(b"v")));
    assert!(after.error_code == 0 && after.log_append_time_ms > TIMESTAMP, "{after:?}");
}

/// Limits validation to the batch header, so that a wrong record length goes unnoticed.
fn validation(case: &mut Case<'_>) {
    let bad = || {
        let mut body = batch(ProducerStamp::default(), ["value"])[HEADER_BYTES..].to_vec();
        // A record starts with its length.
        body[0] = 2;
        batch_with_body(Codec::None, &body)
    };

    assert_eq!(case.produce(bad()).error_code, INVALID_RECORD);
    case.change();
    assert_eq!(case.produce(bad()).error_code, 0);
}

fn retention(case: &mut Case<'_>) {
    case.fill(5, 10_000, 10);
    assert!(case.has_first_record());

    case.change();
    wait_until("old segments are deleted", || !case.has_first_record());
}

/// Lowers `segment.bytes` to 1 MiB.
fn segment_bytes(case: &mut Case<'_>) {
    case.fill(5, 1, 300_000);
    assert_eq!(case.segments(), 1);

    case.change();
    case.fill(5, 1, 300_000);
    assert!(case.segments() > 1);
}

/// The batches are a tenth of `segment.ms` apart. The change adds jitter, which rolls earlier.
/// They are large, because timestamps roll few small segments.
fn segment_jitter(case: &mut Case<'_>) {
    case.fill(200, 50_000_000, 300_000);
    let before = case.segments();

    case.change();
    case.fill(200, 50_000_000, 300_000);
    let after = case.segments() - before;
    assert!(after > before + 3, "{after} segments where there were {before} without");
}

/// Lowers `segment.ms` to one second, with batches that are ten seconds apart.
fn segment_ms(case: &mut Case<'_>) {
    case.fill(3, 10_000, 10);
    assert_eq!(case.segments(), 1);

    case.change();
    case.fill(3, 10_000, 10);
    assert!(case.segments() > 1);
}

/// Starts a broker with short log check intervals.
fn start(dir: &Path) -> Broker {
    let settings = [
        "log.retention.check.interval.ms=100",
        "log.initial.task.delay.ms=100",
        "producer.id.expiration.check.interval.ms=100",
        "log.retention.ms=-1",
        "log.cleaner.backoff.ms=20",
        // With the default contract, a write would be fsynced before a test sets `flush.*`.
        "millrace.durability=page-cache",
    ];
    Broker::start(dir, &with_settings(&["--shards", "2"], &settings))
}

/// Where a topic config is changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Topic,
    /// The cluster-wide default, which has the name of a broker config.
    Cluster,
}

/// Changes each setting of `EFFECTS` on a running broker, for one topic or as the cluster's
/// default, and checks that it takes effect.
fn check_all_effects(scope: Scope) {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path());

    for Effect { name, base, before, value, check } in EFFECTS {
        let topic = name.replace('.', "-");
        let mut connection = broker.connect();
        let configs: Vec<_> = base.iter().filter(|(config, _)| config != name).copied().collect();
        connection.create_topic(&topic, 1, &configs);

        let (resource, config) = match (scope, topic_synonym(name)) {
            (Scope::Topic, _) => (Resource::Topic(&topic), *name),
            (Scope::Cluster, Some(synonym)) => (Resource::AllBrokers, synonym),
            (Scope::Cluster, None) => continue,
        };
        if let Some(before) = before {
            connection.set_configs(resource, &[(config, Some(before))]);
        }

        println!("{config}");
        let mut case = Case {
            connection,
            broker: &broker,
            directory: dir.path().join(format!("{topic}-0")),
            topic: &topic,
            resource,
            config,
            value,
            batches: 0,
        };
        check(&mut case);

        if scope == Scope::Cluster {
            case.connection.set_configs(resource, &[(config, None)]);
        }
    }
    assert!(broker.stop());
}

#[test]
fn a_topics_configuration_takes_effect_at_once() {
    check_all_effects(Scope::Topic);
}

#[test]
fn a_default_for_all_topics_takes_effect_at_once() {
    check_all_effects(Scope::Cluster);
}

#[test]
fn every_configuration_that_is_used_has_an_effect() {
    for key in TOPIC_TABLE {
        let is_tested = EFFECTS.iter().any(|effect| effect.name == key.name)
            || TESTED_ELSEWHERE.iter().any(|(name, _)| *name == key.name);
        assert_eq!(is_tested, key.status == Status::Used, "{}: {:?}", key.name, key.status);
    }

    for key in BROKER_TABLE {
        let is_live = key.update != UpdateMode::ReadOnly && key.status == Status::Used;
        let is_topic_default =
            TOPIC_TABLE.iter().any(|topic| topic_synonym(topic.name) == Some(key.name));
        let is_elsewhere = TESTED_ELSEWHERE.iter().any(|(name, _)| *name == key.name);
        let is_refused = REFUSED.contains(&key.name);
        let is_covered = is_topic_default && is_live || is_elsewhere || is_refused;
        assert_eq!(is_live, is_covered, "{}", key.name);
    }
}

/// Configs without an effect are accepted and reported, or rejected, as in Kafka.
#[test]
fn unused_configs_are_reported_as_set_and_static_ones_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path());
    let mut connection = broker.connect();

    for key in BROKER_TABLE.iter().filter(|key| key.update == UpdateMode::ReadOnly) {
        for resource in [Resource::AllBrokers, Resource::Broker("1")] {
            let value = key.default.unwrap_or("1");
            let response = connection.alter_configs(resource, &[(key.name, Some(value))]);
            assert_ne!(response.error_code, 0, "{} may only be set at a start", key.name);
        }
    }

    for key in BROKER_TABLE.iter().filter(|key| key.update == UpdateMode::PerBroker) {
        let value = key.default.unwrap_or("1");
        let response = connection.alter_configs(Resource::AllBrokers, &[(key.name, Some(value))]);
        assert_ne!(response.error_code, 0, "{} is one broker's own", key.name);
    }

    // Kafka 4.3.1 refuses each of these with the same code.
    for (name, value) in [
        ("num.io.threads", "1000"),
        ("num.io.threads", "1"),
        ("num.network.threads", "7"),
        ("log.cleaner.threads", "0"),
        ("log.cleaner.threads", "9"),
        ("num.replica.fetchers", "5"),
        ("num.recovery.threads.per.data.dir", "100"),
        ("background.threads", "3"),
        ("log.cleaner.dedupe.buffer.size", "1"),
        ("log.retention.ms", "0"),
        ("log.roll.ms", "0"),
    ] {
        for resource in [Resource::AllBrokers, Resource::Broker("1")] {
            let response = connection.alter_configs(resource, &[(name, Some(value))]);
            assert_eq!(response.error_code, INVALID_REQUEST, "{name}={value}");
        }
    }

    // Kafka accepts these.
    connection.set_configs(Resource::AllBrokers, &[("num.network.threads", Some("6"))]);
    connection.set_configs(Resource::Broker("1"), &[("log.cleaner.io.buffer.size", Some("1"))]);

    for name in REFUSED {
        let response =
            connection.alter_configs(Resource::Broker("1"), &[(name, Some("PLAINTEXT:PLAINTEXT"))]);
        assert_eq!(response.error_code, INVALID_REQUEST, "{name}");
        assert!(response.error_message.is_some_and(|reason| reason.contains("start")), "{name}");
    }
    assert!(broker.stop());
}

/// An idempotent producer that was idle for too long becomes unknown.
#[test]
fn a_shorter_producer_id_expiration_takes_effect() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path());
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    let stamp = |base_sequence| ProducerStamp {
        id: millrace_engine::ProducerId(77),
        epoch: 0,
        base_sequence,
    };

    connection.append("t", 0, batch(stamp(0), ["a"]));
    let gap = || batch(stamp(5), ["a"]);
    assert_ne!(connection.produce("t", 0, gap()).unwrap().error_code, 0, "out of order");

    connection.set_configs(Resource::AllBrokers, &[("producer.id.expiration.ms", Some("1"))]);
    wait_until("the producer is forgotten", || {
        connection.produce("t", 0, gap()).unwrap().error_code == 0
    });
    assert!(broker.stop());
}
