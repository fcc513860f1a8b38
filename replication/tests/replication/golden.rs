//! Tests that records written by Apache Kafka 4.3.1 and 4.4.0 decode, replay into Kafka's state,
//! and encode to the same bytes.

use millrace_replication::controller::{self, METADATA_VERSION, elect_missing_leaders};
use millrace_replication::{BrokerId, ConfigResource, Image, ImageDraft, Record};

/// The records that one release of Apache Kafka wrote.
struct Golden {
    /// The highest `metadata.version`, at which it wrote them.
    metadata_version: i16,
    log: &'static str,
    all_types: &'static str,
    types: usize,
    /// The port of the broker's listener.
    port: u16,
}

const GOLDEN: [Golden; 2] = [
    Golden {
        metadata_version: 30,
        log: include_str!("../../testdata/kafka-4.3.1-records.txt"),
        all_types: include_str!("../../testdata/kafka-4.3.1-all-types.txt"),
        types: 26,
        port: 29092,
    },
    Golden {
        metadata_version: 33,
        log: include_str!("../../testdata/kafka-4.4.0-records.txt"),
        all_types: include_str!("../../testdata/kafka-4.4.0-all-types.txt"),
        types: 27,
        port: 24100,
    },
];

impl Golden {
    fn log(&self) -> Vec<(i64, Vec<u8>)> {
        let lines = self.log.lines().filter(|line| !line.starts_with('#'));
        lines
            .map(|line| {
                let (offset, hex) = line.split_once(' ').expect("offset and value");
                (offset.parse().expect("an offset"), unhex(hex))
            })
            .collect()
    }

    fn replayed(&self) -> Image {
        let mut draft = ImageDraft::new(&Image::empty());
        for (offset, bytes) in self.log() {
            let record = Record::decode(&bytes).expect("Kafka's own record");
            draft.replay(offset, &record).expect("Kafka's own order");
        }
        Image::clone(&draft.finish().0)
    }
}

fn unhex(hex: &str) -> Vec<u8> {
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex");
    (0..hex.len()).step_by(2).map(byte).collect()
}

#[test]
fn kafkas_records_encode_to_the_bytes_they_were_read_from() {
    for golden in GOLDEN {
        for (offset, bytes) in golden.log() {
            let record = Record::decode(&bytes).expect("the golden records are valid and complete");
            let ours = record.encode(golden.metadata_version);
            assert_eq!(ours, bytes, "record at offset {offset}: {record:?}");
        }
    }
}

#[test]
fn every_type_and_version_that_kafkas_classes_write_is_read_and_written_alike() {
    for golden in GOLDEN {
        let mut types = std::collections::BTreeSet::new();
        for line in golden.all_types.lines().filter(|line| !line.starts_with('#')) {
            let (age, hex) =
                line.split_once(' ').expect("the golden records are valid and complete");
            let bytes = unhex(hex);
            let record = Record::decode(&bytes).expect("the golden records are valid and complete");
            types.insert(record.record_type());
            // A record begins with its frame version, type and version, here one byte each.
            let version = u32::from(bytes[2]);
            assert_eq!(version == record.version_max(), age == "full", "{record:?}");
            assert_eq!(record.encode_as(version), bytes, "{record:?}");
        }
        assert_eq!(types.len(), golden.types);
    }
}

#[test]
fn truncated_record_or_trailing_bytes_are_rejected() {
    for (_, bytes) in GOLDEN.iter().flat_map(Golden::log) {
        for end in 0..bytes.len() {
            assert!(Record::decode(&bytes[..end]).is_err(), "{end} of {bytes:02x?}");
        }
        let longer = [bytes.as_slice(), &[0]].concat();
        assert!(Record::decode(&longer).is_err());
    }
}

#[test]
fn records_are_written_for_a_kafka_as_old_as_the_metadata_version() {
    // Kafka's `MetadataVersion` gives these versions for registrations, partitions and their changes.
    for (metadata_version, versions) in [
        (7, [1, 0, 0]),
        (8, [2, 0, 0]),
        (16, [2, 0, 0]),
        (17, [3, 1, 1]),
        (23, [3, 2, 2]),
        (29, [3, 2, 2]),
        (30, [4, 2, 2]),
        (33, [4, 2, 2]),
    ] {
        let log = GOLDEN[0].log();
        // Byte 1 of a record is its type, and byte 2 is its version.
        let written = |kind: u8| {
            let (_, bytes) =
                log.iter().find(|(_, bytes)| bytes[1] == kind).expect("the log has this type");
            let older = Record::decode(bytes)
                .expect("the golden records are valid and complete")
                .encode(metadata_version);
            assert!(Record::decode(&older).is_ok());
            older[2]
        };
        assert_eq!([written(0), written(3), written(5)], versions, "{metadata_version}");
    }
}

#[test]
fn kafkas_log_replays_into_the_state_kafka_had() {
    for golden in GOLDEN {
        check_state(&golden, &golden.replayed());
    }
}

fn check_state(golden: &Golden, image: &Image) {
    assert_eq!(image.feature_level(METADATA_VERSION), golden.metadata_version);
    assert_eq!(image.feature_level("transaction.version"), 2);

    let names: Vec<_> = image.topics().map(|topic| topic.name.as_ref()).collect();
    assert_eq!(names, ["alpha"]);
    let alpha = image.topic("alpha").expect("the golden records are valid and complete");
    assert_eq!(alpha.partition_count(), 4);
    assert_eq!(image.topic_by_id(alpha.id).map(|topic| &topic.name), Some(&alpha.name));
    let partition = alpha.partition(3).expect("the golden records are valid and complete");
    assert_eq!(partition.replicas, [BrokerId(1)]);
    // With eligible leader replicas on, a stopped broker leaves the ISR and stays eligible.
    assert_eq!(partition.isr, []);
    assert_eq!(partition.eligible_leader_replicas, [BrokerId(1)]);

    let overrides: Vec<_> = image
        .topic_config("alpha")
        .expect("the golden records are valid and complete")
        .iter()
        .collect();
    assert_eq!(
        overrides.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect::<Vec<_>>(),
        [("cleanup.policy", "compact"), ("max.message.bytes", "2000000")]
    );
    let cluster = image.cluster_config().expect("the golden records are valid and complete");
    assert_eq!(cluster["log.retention.ms"], "86400000");
    assert_eq!(
        image.broker_config(BrokerId(1)).expect("the golden records are valid and complete")["log.cleaner.threads"],
        "2"
    );

    let (entity, limits) =
        image.quotas().next().expect("the golden records are valid and complete");
    assert_eq!(entity["user"].as_deref(), Some("bob"));
    assert_eq!(entity["client-id"].as_deref(), Some("app"));
    assert!((limits["producer_byte_rate"] - 1024.0).abs() < f64::EPSILON);
    assert_eq!(
        image.scram_credential("alice", 1).map(|credential| credential.iterations),
        Some(4096)
    );
    assert!(image.scram_credential("carol", 2).is_some());
    assert_eq!(image.next_producer_id(), 1000);
    assert_eq!(image.controllers().count(), 1);

    let broker = image.broker(BrokerId(1)).expect("the golden records are valid and complete");
    assert_eq!(broker.endpoint("PLAINTEXT").map(|endpoint| endpoint.port), Some(golden.port));
    assert!(broker.fenced, "the broker was stopped");
}

#[test]
fn leaders_that_a_stopped_kafka_left_missing_are_elected_with_the_next_epoch() {
    let image = GOLDEN[0].replayed();
    assert_eq!(image.partition("alpha", 0).map(|partition| partition.leader), Some(BrokerId::NONE));
    let before = image
        .partition("alpha", 0)
        .expect("the golden records are valid and complete")
        .leader_epoch;

    let mut draft = ImageDraft::new(&image);
    for record in elect_missing_leaders(&image, BrokerId(1)) {
        draft
            .replay(image.offset() + 1, &record)
            .expect("the golden records are valid and complete");
    }
    let (after, delta) = draft.finish();

    assert_eq!(delta.changed_partitions.len(), 4);
    let partition = after.partition("alpha", 0).expect("the golden records are valid and complete");
    assert_eq!(partition.leader, BrokerId(1));
    assert_eq!(partition.isr, [BrokerId(1)]);
    assert_eq!(partition.eligible_leader_replicas, []);
    assert_eq!(partition.leader_epoch, before + 1);
}

#[test]
fn a_snapshot_of_kafkas_state_restores_to_the_same_image() {
    for golden in GOLDEN {
        let image = golden.replayed();
        let records = image.snapshot().expect("the golden records are valid and complete");
        assert_eq!(
            *Image::restore(image.offset(), &records)
                .expect("the golden records are valid and complete"),
            image
        );

        let bytes = records.iter().map(|record| record.encode(golden.metadata_version));
        let again: Vec<_> = bytes
            .map(|bytes| Record::decode(&bytes).expect("the golden records are valid and complete"))
            .collect();
        assert_eq!(again, records);
        assert!(controller::bootstrap(&image, None, Some("1")).is_empty());
        assert!(image.config(&ConfigResource::topic("gone")).is_none());
    }
}
