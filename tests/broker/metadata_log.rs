//! Starts on metadata logs and bootstrap files that Apache Kafka wrote.

use std::io::Write as _;
use std::path::Path;

use crate::support::{Broker, Connection, FETCH_VERSION, batch, fetch_request, wait_until};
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

pub(crate) const CLUSTER_ID: &str = "bWlsbHJhY2Utb3JhY2xlMQ";
const LOG: &str = "__cluster_metadata-0/00000000000000000000.log";

/// The records as one batch.
fn encoded(spec: BatchSpec, records: &[Record]) -> Bytes {
    let mut builder = BatchBuilder::new(spec);
    for record in records {
        builder.append(0, None, Some(&record.encode(30)), &[]);
    }
    builder.build().expect("no codec")
}

/// Appends records as a controller would, in the log's current epoch.
fn append(dir: &Path, records: &[Record]) {
    let path = dir.join(LOG);
    let bytes = Bytes::from(std::fs::read(&path).expect("the metadata log"));
    let last = BatchIter::new(&bytes).last().expect("a batch");
    let (offset, epoch) = (last.header.next_offset(), last.header.leader_epoch);
    let file = std::fs::OpenOptions::new().append(true).open(&path);
    let spec = BatchSpec { base_offset: offset, leader_epoch: epoch, ..BatchSpec::default() };
    file.expect("the metadata log").write_all(&encoded(spec, records)).expect("written");
}

/// A stopped Kafka leaves partitions without leaders. Startup elects leaders in a new epoch after it has opened the
/// logs, which must then accept clients that use that epoch.
#[test]
fn a_partition_without_a_leader_is_served_in_its_new_epoch_at_the_first_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = Broker::start(dir.path(), &[]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    connection.create_topic("left", 1, &[]);
    let records = batch(ProducerStamp::default(), ["a"]);
    assert_eq!(connection.produce("left", 0, records).expect("served").error_code, 0);
    assert!(broker.stop());
    let text = std::fs::read(dir.path().join("left-0/partition.metadata")).expect("written");
    let topic = millrace_engine::partition_metadata::read_partition_metadata(&text).expect("whole");
    let mut change = PartitionChangeRecord::none(topic, 0);
    change.leader = BrokerId::NONE;
    append(dir.path(), &[change.into()]);

    let broker = Broker::start(dir.path(), &[]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    let metadata = connection.metadata().expect("served");
    let epoch = metadata.topics[0].partitions[0].leader_epoch;
    assert_eq!(epoch, 2, "one for the leader that left, one for the election");
    let mut request = fetch_request("left", &[0], 0, 0);
    request.topics[0].partitions[0].current_leader_epoch = epoch;
    let response = connection.request(&request, FETCH_VERSION).expect("served");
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
    builder.build().expect("no codec")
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

/// Writes what `kafka-storage format` writes: `meta.properties`, any voters and the bootstrap records.
pub(crate) fn format_node(
    dir: &Path,
    node: u16,
    release: Release,
    voters: &[ControlRecord],
    first: &[Record],
) {
    let id = directory_id(node);
    let text = format!("version=1\ncluster.id={CLUSTER_ID}\nnode.id={node}\ndirectory.id={id}\n");
    std::fs::write(dir.join("meta.properties"), text).expect("written");
    std::fs::create_dir(dir.join("__cluster_metadata-0")).expect("made");
    let snapshot = |controls: &[ControlRecord], records: &[Record]| {
        let header: Vec<_> = [snapshot_header(0)].iter().chain(controls).cloned().collect();
        let records_at = i64::try_from(header.len()).expect("few");
        let footer_at = records_at + i64::try_from(records.len()).expect("few");
        let spec = BatchSpec { base_offset: Offset(records_at), ..BatchSpec::default() };
        let records = if records.is_empty() { Bytes::new() } else { encoded(spec, records) };
        [control_batch(0, &header), records, control_batch(footer_at, &[snapshot_footer()])]
            .concat()
    };
    let behind_voters = if release == Release::V4_4 { first } else { &[] };
    let name = "__cluster_metadata-0/00000000000000000000-0000000000.checkpoint";
    if release == Release::V4_4 || !voters.is_empty() {
        std::fs::write(dir.join(name), snapshot(voters, behind_voters)).expect("written");
    }
    if release == Release::V4_3 {
        let path = dir.join("bootstrap.checkpoint");
        std::fs::write(path, snapshot(&[], first)).expect("written");
    }
}

pub(crate) fn level(name: &str, feature_level: i16) -> Record {
    FeatureLevelRecord { name: name.to_owned(), feature_level }.into()
}

#[test]
fn a_formatted_directory_starts_with_its_bootstrap_records_and_keeps_its_voters() {
    for release in [Release::V4_3, Release::V4_4] {
        begin_formatted(release);
    }
}

fn begin_formatted(release: Release) {
    let dir = tempfile::tempdir().expect("a directory");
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
    let first = [level("metadata.version", 25), level("group.version", 1), user.into()];
    format_node(dir.path(), 1, release, &voters, &first);
    let broker = Broker::start(
        dir.path(),
        &["--set", "metadata.log.max.record.bytes.between.snapshots=500"],
    );
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    let versions = connection.request(&ApiVersionsRequest::default(), 0);
    assert_eq!(versions.expect("served").error_code, 0);
    let reported = ApiVersionsRequest {
        client_software_name: "test".to_owned(),
        client_software_version: "1".to_owned(),
        ..ApiVersionsRequest::default()
    };
    let versions = connection.request(&reported, 4).expect("served");
    let levels: Vec<_> = versions
        .finalized_features
        .iter()
        .map(|it| (it.name.as_str(), it.max_version_level))
        .collect();
    assert_eq!(levels, [("group.version", 1), ("kraft.version", 1), ("metadata.version", 25)]);
    let requested = DescribeUserScramCredentialsRequest { users: None };
    let users = connection.request(&requested, 0).expect("served").results;
    assert_eq!(users.iter().map(|it| it.user.as_str()).collect::<Vec<_>>(), ["alice"]);
    // Enough for a snapshot.
    connection.create_topic("t", 20, &[]);
    let directory = dir.path().join("__cluster_metadata-0");
    let newest = || {
        let entries = std::fs::read_dir(&directory).expect("the directory").filter_map(Result::ok);
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| name.ends_with(".checkpoint")).max().expect("the first one")
    };
    wait_until("a snapshot is written", || !newest().starts_with("00000000000000000000"));
    assert!(broker.stop());
    // Kafka's controllers read the records in the log, not the bootstrap file.
    let log = Bytes::from(std::fs::read(dir.path().join(LOG)).expect("the metadata log"));
    let batch = BatchIter::new(&log).next().expect("a batch");
    let begun = RecordIter::new(batch.records(), batch.header.record_count).next();
    let begun = begun.expect("a record").expect("whole").value.map(Record::decode);
    assert_eq!(begun, Some(Ok(first[0].clone())), "{release:?}");
    let state = std::fs::read_to_string(directory.join("quorum-state")).expect("written");
    assert!(
        state.contains(r#""leaderEpoch":1,"#) && state.contains(r#""data_version":1"#),
        "{state}"
    );
    let bytes = Bytes::from(std::fs::read(directory.join(newest())).expect("the snapshot"));
    let first = BatchIter::new(&bytes).next().expect("a batch");
    assert!(first.header.is_control());
    let records: Vec<_> = RecordIter::new(first.records(), first.header.record_count)
        .map(|record| record.expect("whole"))
        .map(|record| (record.key.map(<[u8]>::to_vec), record.value.map(<[u8]>::to_vec)))
        .skip(1)
        .collect();
    let wanted = voters.map(|it| (Some(it.key), Some(it.value)));
    assert_eq!(records, wanted, "behind the header stand the quorum's version and its voters");
}

#[test]
fn a_cluster_of_a_newer_kafka_is_refused_with_the_reason() {
    let dir = tempfile::tempdir().expect("a directory");
    format_node(dir.path(), 1, Release::V4_3, &[], &[level("metadata.version", 99)]);
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_millrace"))
        .args(["--listen", "127.0.0.1:0", "--data-dir"])
        .arg(dir.path())
        .output()
        .expect("it ends");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("newer Apache Kafka"), "{said}");
}
