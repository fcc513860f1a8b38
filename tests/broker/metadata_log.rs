//! Starts on metadata logs and bootstrap files that Apache Kafka wrote.

use std::io::Write as _;
use std::path::Path;

use bytes::Bytes;
use millrace_engine::{
    BatchBuilder, BatchFlags, BatchIter, BatchSpec, Offset, ProducerStamp, RecordIter,
};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use millrace_replication::control::{
    ControlRecord, Voter, kraft_version, kraft_voters, snapshot_footer, snapshot_header,
};
use millrace_replication::record::{
    FeatureLevelRecord, PartitionChangeRecord, UserScramCredentialRecord,
};
use millrace_replication::{BrokerId, Record};
use millrace_wire::Uuid;

use crate::support::{
    Broker, FETCH_VERSION, batch, fetch_request, file_names, millrace, wait_until,
};

pub(crate) const CLUSTER_ID: &str = "bWlsbHJhY2Utb3JhY2xlMQ";
const LOG: &str = "__cluster_metadata-0/00000000000000000000.log";

/// Encodes the records as one batch, for metadata version 30.
fn encoded(spec: BatchSpec, records: &[Record]) -> Bytes {
    let mut builder = BatchBuilder::new(spec);
    for record in records {
        builder.append(0, None, Some(&record.encode(30)), &[]);
    }
    builder.build().unwrap()
}

/// Appends records as a controller would, in the log's current epoch.
fn append(dir: &Path, records: &[Record]) {
    let path = dir.join(LOG);
    let bytes = Bytes::from(std::fs::read(&path).unwrap());
    let last = BatchIter::new(&bytes).last().unwrap();
    let spec = BatchSpec {
        base_offset: last.header.next_offset(),
        leader_epoch: last.header.leader_epoch,
        ..BatchSpec::default()
    };

    let mut file = std::fs::OpenOptions::new().append(true).open(&path).unwrap();
    file.write_all(&encoded(spec, records)).unwrap();
}

/// A stopped Kafka leaves partitions without leaders. Startup elects leaders in a new epoch after it has opened the
/// logs, which must then accept clients that use that epoch.
#[test]
fn a_partition_without_a_leader_is_served_in_its_new_epoch_at_the_first_start() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &[]);
    let mut connection = broker.connect();
    connection.create_topic("left", 1, &[]);
    let records = batch(ProducerStamp::default(), ["a"]);
    connection.append("left", 0, records);
    assert!(broker.stop());

    let text = std::fs::read(dir.path().join("left-0/partition.metadata")).unwrap();
    let topic = millrace_engine::partition_metadata::read_partition_metadata(&text).unwrap();
    let mut change = PartitionChangeRecord::none(topic, 0);
    change.leader = BrokerId::NONE;
    append(dir.path(), &[change.into()]);

    let broker = Broker::start(dir.path(), &[]);
    let mut connection = broker.connect();
    let metadata = connection.metadata().unwrap();
    let epoch = metadata.topics[0].partitions[0].leader_epoch;
    assert_eq!(epoch, 2, "one for the leader that left, one for the election");

    let mut request = fetch_request("left", &[0], 0, 0);
    request.topics[0].partitions[0].current_leader_epoch = epoch;
    let response = connection.request(&request, FETCH_VERSION).unwrap();
    let fetched = &response.responses[0].partitions[0];
    assert_eq!((fetched.error_code, fetched.high_watermark), (0, 1));
    assert!(broker.stop());
}

fn control_batch(base_offset: i64, records: &[ControlRecord]) -> Bytes {
    let flags = BatchFlags { control: true, ..BatchFlags::default() };
    let spec = BatchSpec { base_offset: Offset(base_offset), flags, ..BatchSpec::default() };
    let mut builder = BatchBuilder::new(spec);
    for ControlRecord { key, value } in records {
        builder.append(0, Some(key), Some(value), &[]);
    }
    builder.build().unwrap()
}

/// Where a Kafka release stores the bootstrap records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// In a file of its own.
    V4_3,
    /// In the first snapshot, after the voters.
    V4_4,
}

pub(crate) fn directory_id(node: u16) -> Uuid {
    Uuid(1_000 + u128::from(node))
}

/// Encodes a snapshot: the header and `controls`, then `records`, then the footer.
fn snapshot(controls: &[ControlRecord], records: &[Record]) -> Vec<u8> {
    let header: Vec<_> = [snapshot_header(0)].iter().chain(controls).cloned().collect();
    let records_offset = i64::try_from(header.len()).unwrap();
    let footer_offset = records_offset + i64::try_from(records.len()).unwrap();

    let spec = BatchSpec { base_offset: Offset(records_offset), ..BatchSpec::default() };
    let records = if records.is_empty() { Bytes::new() } else { encoded(spec, records) };
    [control_batch(0, &header), records, control_batch(footer_offset, &[snapshot_footer()])]
        .concat()
}

/// Writes what `kafka-storage format` writes: `meta.properties`, any voters and the bootstrap records.
pub(crate) fn format_node(
    dir: &Path,
    node: u16,
    release: Release,
    voters: &[ControlRecord],
    bootstrap: &[Record],
) {
    let id = directory_id(node);
    let text = format!("version=1\ncluster.id={CLUSTER_ID}\nnode.id={node}\ndirectory.id={id}\n");
    std::fs::write(dir.join("meta.properties"), text).unwrap();
    std::fs::create_dir(dir.join("__cluster_metadata-0")).unwrap();

    let first_snapshot =
        dir.join("__cluster_metadata-0/00000000000000000000-0000000000.checkpoint");
    match release {
        Release::V4_3 => {
            if !voters.is_empty() {
                std::fs::write(first_snapshot, snapshot(voters, &[])).unwrap();
            }
            std::fs::write(dir.join("bootstrap.checkpoint"), snapshot(&[], bootstrap)).unwrap();
        }
        Release::V4_4 => std::fs::write(first_snapshot, snapshot(voters, bootstrap)).unwrap(),
    }
}

pub(crate) fn level(name: &str, feature_level: i16) -> Record {
    FeatureLevelRecord { name: name.to_owned(), feature_level }.into()
}

#[test]
fn a_formatted_directory_starts_with_its_bootstrap_records_and_keeps_its_voters() {
    for release in [Release::V4_3, Release::V4_4] {
        check_formatted_start(release);
    }
}

/// Checks that a broker adopts the features, users and voters of a directory that Kafka formatted,
/// and stores them where Kafka reads them.
fn check_formatted_start(release: Release) {
    let dir = tempfile::tempdir().unwrap();
    let voter = Voter {
        id: BrokerId(1),
        directory_id: directory_id(1),
        endpoints: vec![("CONTROLLER".to_owned(), "localhost".to_owned(), 9093)],
        kraft_versions: (0, 1),
    };
    let voters = [kraft_version(1), kraft_voters(&[voter])];
    let user = UserScramCredentialRecord {
        name: "alice".to_owned(),
        mechanism: 1,
        salt: Bytes::from_static(b"salt"),
        stored_key: Bytes::from_static(&[1; 32]),
        server_key: Bytes::from_static(&[2; 32]),
        iterations: 4096,
    };
    let bootstrap = [level("metadata.version", 25), level("group.version", 1), user.into()];
    format_node(dir.path(), 1, release, &voters, &bootstrap);

    let broker = Broker::start(
        dir.path(),
        &["--set", "metadata.log.max.record.bytes.between.snapshots=500"],
    );
    let mut connection = broker.connect();
    let versions = connection.request(&ApiVersionsRequest::default(), 0);
    assert_eq!(versions.unwrap().error_code, 0);

    let request = ApiVersionsRequest {
        client_software_name: "test".to_owned(),
        client_software_version: "1".to_owned(),
        ..ApiVersionsRequest::default()
    };
    let versions = connection.request(&request, 4).unwrap();
    let levels: Vec<_> = versions
        .finalized_features
        .iter()
        .map(|feature| (feature.name.as_str(), feature.max_version_level))
        .collect();
    assert_eq!(levels, [("group.version", 1), ("kraft.version", 1), ("metadata.version", 25)]);

    let request = DescribeUserScramCredentialsRequest { users: None };
    let users = connection.request(&request, 0).unwrap().results;
    assert_eq!(users.iter().map(|result| result.user.as_str()).collect::<Vec<_>>(), ["alice"]);

    // The records of this topic are enough to trigger a snapshot.
    connection.create_topic("t", 20, &[]);
    let directory = dir.path().join("__cluster_metadata-0");
    let newest = || {
        let names = file_names(&directory).into_iter();
        names.filter(|name| name.ends_with(".checkpoint")).max().unwrap()
    };
    wait_until("a snapshot is written", || !newest().starts_with("00000000000000000000"));
    assert!(broker.stop());

    // Kafka's controllers read the records in the log, not the bootstrap file.
    let log = Bytes::from(std::fs::read(dir.path().join(LOG)).unwrap());
    let batch = BatchIter::new(&log).next().unwrap();
    let first_record = RecordIter::new(batch.records(), batch.header.record_count).next();
    let first_record = first_record.unwrap().unwrap().value.map(Record::decode);
    assert_eq!(first_record, Some(Ok(bootstrap[0].clone())), "{release:?}");

    let state = std::fs::read_to_string(directory.join("quorum-state")).unwrap();
    assert!(
        state.contains(r#""leaderEpoch":1,"#) && state.contains(r#""data_version":1"#),
        "{state}"
    );

    let bytes = Bytes::from(std::fs::read(directory.join(newest())).unwrap());
    let first = BatchIter::new(&bytes).next().unwrap();
    assert!(first.header.is_control());
    let records: Vec<_> = RecordIter::new(first.records(), first.header.record_count)
        .map(|record| record.unwrap())
        .map(|record| (record.key.map(<[u8]>::to_vec), record.value.map(<[u8]>::to_vec)))
        .skip(1)
        .collect();
    let expected = voters.map(|record| (Some(record.key), Some(record.value)));
    assert_eq!(records, expected, "the quorum's version and voters follow the header");
}

#[test]
fn a_cluster_of_a_newer_kafka_is_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    format_node(dir.path(), 1, Release::V4_3, &[], &[level("metadata.version", 99)]);
    let output = millrace()
        .args(["--listen", "127.0.0.1:0", "--data-dir"])
        .arg(dir.path())
        .output()
        .unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("newer Apache Kafka"), "{stderr}");
}
