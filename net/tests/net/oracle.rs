//! Compares every message in every version with an independent implementation, `kafka-protocol`.
//!
//! Both sides decode random bodies generated from the schema, and must see the same fields and
//! encode the same bytes. The other implementation never gets malformed input, because it trusts
//! every count.

use bytes::{Buf, Bytes};
use kafka_protocol::protocol::{Decodable, Encodable, Message as Foreign};
use millrace_codegen::sample::Sampler;
use millrace_codegen::schema::Schema;
use millrace_net::{Message, messages};
use millrace_wire::{Reader, Writer};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;

/// Bodies per message and version.
const ROUNDS: u64 = 24;

/// The fields that only one side has, with the API and the first version that `kafka-protocol`
/// lacks. It is based on Kafka 4.1, which has an InitProducerId v6 that no broker advertises. These
/// fields are excluded when the other versions are compared.
const ONE_SIDED: [(&str, i16, &[&str]); 11] = [
    ("AddRaftVoter", 1, &["ack_when_committed"]),
    ("BrokerHeartbeat", 2, &["cordoned_log_dirs"]),
    ("ApiVersions", 5, &["cluster_id", "node_id"]),
    ("DeleteGroups", 3, &["error_message"]),
    ("TxnOffsetCommit", 6, &["topic_id", "generation_id", "generation_id_or_member_epoch"]),
    ("WriteTxnMarkers", 2, &["transaction_version"]),
    ("ListOffsets", 11, &[]),
    ("DescribeLogDirs", 5, &["is_cordoned"]),
    ("OffsetCommit", 10, &["topic_id"]),
    ("OffsetFetch", 10, &["topic_id"]),
    ("InitProducerId", 7, &INIT_PRODUCER_ID_6),
];

/// The number of APIs that only `golden.rs` covers: UnregisterController and most APIs of share and
/// streams groups, for several of which `kafka-protocol` lacks the current versions.
const GOLDEN_ONLY_APIS: usize = 11;

const INIT_PRODUCER_ID_6: [&str; 4] =
    ["enable_2_pc", "keep_prepared_txn", "ongoing_txn_producer_id", "ongoing_txn_producer_epoch"];

/// Compares one message in all versions that both sides have.
fn compare<Ours, Theirs>(schemas: &BTreeMap<String, Schema>, module: &str, name: &str)
where
    Ours: Message + Debug + PartialEq,
    Theirs: Foreign + Decodable + Encodable + Debug,
{
    let schema = &schemas[module];
    let message = schema.find(name).unwrap_or_else(|| panic!("{name} is not in {module}"));
    // The foreign crate may lack the versions from `lacks_from` on. The `excluded` fields exist on
    // only one side.
    let one_sided = ONE_SIDED.iter().find(|(api, ..)| *api == schema.name);
    let (_, lacks_from, excluded) = *one_sided.unwrap_or(&("", i16::MAX, &[]));

    for version in Ours::VERSION_MIN..=Ours::VERSION_MAX {
        if version < Theirs::VERSIONS.min || version > Theirs::VERSIONS.max {
            assert!(version >= lacks_from, "the foreign side lacks {name} version {version}");
            continue;
        }
        for seed in 0..ROUNDS {
            let label = format!("{name} version {version} seed {seed}");
            let body = Sampler::new(schema, version, seed).body(message);

            let mut reader = Reader::new(&body);
            let ours = Ours::decode(&mut reader, version);
            let ours = ours.unwrap_or_else(|error| panic!("{label}: {error}"));
            assert_eq!(reader.remaining(), 0, "{label}: bytes are left");

            let mut foreign = Bytes::copy_from_slice(&body);
            let theirs = Theirs::decode(&mut foreign, version);
            let theirs = theirs.unwrap_or_else(|error| panic!("{label}: {error}"));
            assert_eq!(foreign.remaining(), 0, "{label}: the foreign side leaves bytes");
            let theirs_text = fields(&format!("{theirs:?}"), excluded);
            assert_eq!(fields(&format!("{ours:?}"), excluded), theirs_text, "{label}");

            let mut writer = Writer::new();
            ours.encode(&mut writer, version);
            let mut written = Vec::new();
            theirs.encode(&mut written, version).expect("what was read can be written");
            assert_eq!(writer.as_slice(), written, "{label}: {ours:?}");
            let again = Ours::decode(&mut Reader::new(&written), version);
            assert_eq!(again.as_ref(), Ok(&ours), "{label}");
        }
    }
}

/// Removes the fields that only one side can have from `Debug` output.
fn without_extensions(text: &str) -> String {
    // The other crate spells KRaft as two words.
    let mut text = text.replace("unknown_tagged_fields: {}", "").replace("k_raft", "kraft");

    // Millrace's own tagged fields are never sampled, and the foreign side lacks them.
    for extension in [
        "load_report: b\"\"",
        "replica_states: []",
        "mirror: b\"\"",
        "previous_figures: false",
        "lists_node_status: false",
        "previous_health: false",
        "is_witness: false",
        "padding: \"\"",
        "has_all_deletions: false",
        "is_sick: false",
        "clock_ms: 0",
        "unreachable_brokers: []",
        "nearly_full_log_dirs: []",
        "is_unreachable: false",
        "slow_followers: []",
        "lease_state: 0",
        "lagging_followers: []",
        "is_lease_revoked: false",
    ] {
        text = text.replace(extension, "");
    }
    // A nested structure is removed before the one that contains it.
    for extension in [
        "caller: Caller {",
        "disk_report: DiskReport {",
        "responder: Responder {",
        "host: HostReport {",
        "usage: UsageReport {",
        "report: NodeReport {",
    ] {
        if let Some((before, after)) = text.split_once(extension) {
            text = format!("{before}{}", after.split_once('}').map_or("", |(_, rest)| rest));
        }
    }

    text
}

/// Extracts field names and values from `Debug` output. It drops what the two sides print
/// differently: type names, newtypes, `Some` and the format of UUIDs.
fn fields(text: &str, excluded: &[&str]) -> Vec<String> {
    let text = without_extensions(text);
    let mut tokens = Vec::new();
    let mut rest = text.as_str();
    while let Some(first) = rest.chars().next() {
        if first == '"' {
            let end = quoted_length(rest);
            tokens.push(rest[..end].to_owned());
            rest = &rest[end..];
            continue;
        }

        let end = rest
            .find(|c: char| !(c.is_alphanumeric() || "_-+.#".contains(c)))
            .unwrap_or(rest.len());
        if end == 0 {
            // Array brackets are kept, to mark where one array ends and the next begins.
            if first == '[' || first == ']' {
                tokens.push(first.to_string());
            }
            rest = &rest[first.len_utf8()..];
            continue;
        }

        let (word, after) = rest.split_at(end);
        rest = after;
        if excluded.contains(&word) {
            rest = rest.find(['}', ',']).map_or("", |end| &rest[end..]);
        } else if rest.starts_with(':') {
            tokens.push(word.trim_start_matches('_').to_owned());
        } else if word.len() == 36 && word.matches('-').count() == 4 {
            // The other side prints a UUID in hex, and ours as a number.
            let digits = word.replace('-', "");
            tokens.push(u128::from_str_radix(&digits, 16).map_or(digits, |id| id.to_string()));
        } else if word.starts_with(|c: char| c.is_ascii_digit() || c == '-')
            || ["true", "false", "None"].contains(&word)
        {
            tokens.push(word.to_owned());
        }
    }
    tokens
}

/// The length of the quoted text at the front of `rest`, quotes included.
fn quoted_length(rest: &str) -> usize {
    let mut escaped = false;
    for (index, c) in rest.char_indices().skip(1) {
        match c {
            '"' if !escaped => return index + 1,
            '\\' => escaped = !escaped,
            _ => escaped = false,
        }
    }
    rest.len()
}

macro_rules! pairs {
    ($($module:ident: $request:ident, $response:ident;)*) => {
        #[test]
        fn every_message_matches_the_independent_implementation() {
            let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("schema");
            let schemas = millrace_codegen::load(&directory).unwrap();
            let mut compared = 0;
            $(
                compare::<messages::$module::$request, kafka_protocol::messages::$request>(
                    &schemas, stringify!($module), stringify!($request));
                compare::<messages::$module::$response, kafka_protocol::messages::$response>(
                    &schemas, stringify!($module), stringify!($response));
                compared += 1;
            )*
            let of_kafka = messages::CATALOGUE.iter().filter(|entry| entry.key != millrace_net::ApiKey::NodeStatus);
            assert_eq!(compared + GOLDEN_ONLY_APIS, of_kafka.count(), "an API is not compared");
        }
    };
}

pairs! {
    add_offsets_to_txn: AddOffsetsToTxnRequest, AddOffsetsToTxnResponse;
    add_partitions_to_txn: AddPartitionsToTxnRequest, AddPartitionsToTxnResponse;
    add_raft_voter: AddRaftVoterRequest, AddRaftVoterResponse;
    alter_client_quotas: AlterClientQuotasRequest, AlterClientQuotasResponse;
    allocate_producer_ids: AllocateProducerIdsRequest, AllocateProducerIdsResponse;
    alter_configs: AlterConfigsRequest, AlterConfigsResponse;
    alter_partition: AlterPartitionRequest, AlterPartitionResponse;
    alter_partition_reassignments: AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse;
    alter_replica_log_dirs: AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse;
    alter_share_group_offsets: AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse;
    alter_user_scram_credentials: AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse;
    api_versions: ApiVersionsRequest, ApiVersionsResponse;
    assign_replicas_to_dirs: AssignReplicasToDirsRequest, AssignReplicasToDirsResponse;
    begin_quorum_epoch: BeginQuorumEpochRequest, BeginQuorumEpochResponse;
    broker_heartbeat: BrokerHeartbeatRequest, BrokerHeartbeatResponse;
    controller_registration: ControllerRegistrationRequest, ControllerRegistrationResponse;
    broker_registration: BrokerRegistrationRequest, BrokerRegistrationResponse;
    consumer_group_describe: ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse;
    consumer_group_heartbeat: ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse;
    create_acls: CreateAclsRequest, CreateAclsResponse;
    create_delegation_token: CreateDelegationTokenRequest, CreateDelegationTokenResponse;
    create_partitions: CreatePartitionsRequest, CreatePartitionsResponse;
    create_topics: CreateTopicsRequest, CreateTopicsResponse;
    delete_acls: DeleteAclsRequest, DeleteAclsResponse;
    delete_groups: DeleteGroupsRequest, DeleteGroupsResponse;
    delete_records: DeleteRecordsRequest, DeleteRecordsResponse;
    delete_share_group_offsets: DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse;
    delete_topics: DeleteTopicsRequest, DeleteTopicsResponse;
    describe_acls: DescribeAclsRequest, DescribeAclsResponse;
    describe_client_quotas: DescribeClientQuotasRequest, DescribeClientQuotasResponse;
    describe_cluster: DescribeClusterRequest, DescribeClusterResponse;
    describe_configs: DescribeConfigsRequest, DescribeConfigsResponse;
    describe_delegation_token: DescribeDelegationTokenRequest, DescribeDelegationTokenResponse;
    describe_groups: DescribeGroupsRequest, DescribeGroupsResponse;
    describe_log_dirs: DescribeLogDirsRequest, DescribeLogDirsResponse;
    describe_producers: DescribeProducersRequest, DescribeProducersResponse;
    describe_quorum: DescribeQuorumRequest, DescribeQuorumResponse;
    describe_topic_partitions: DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse;
    describe_transactions: DescribeTransactionsRequest, DescribeTransactionsResponse;
    describe_user_scram_credentials: DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse;
    elect_leaders: ElectLeadersRequest, ElectLeadersResponse;
    end_quorum_epoch: EndQuorumEpochRequest, EndQuorumEpochResponse;
    end_txn: EndTxnRequest, EndTxnResponse;
    envelope: EnvelopeRequest, EnvelopeResponse;
    expire_delegation_token: ExpireDelegationTokenRequest, ExpireDelegationTokenResponse;
    fetch: FetchRequest, FetchResponse;
    fetch_snapshot: FetchSnapshotRequest, FetchSnapshotResponse;
    find_coordinator: FindCoordinatorRequest, FindCoordinatorResponse;
    get_telemetry_subscriptions: GetTelemetrySubscriptionsRequest, GetTelemetrySubscriptionsResponse;
    heartbeat: HeartbeatRequest, HeartbeatResponse;
    incremental_alter_configs: IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse;
    init_producer_id: InitProducerIdRequest, InitProducerIdResponse;
    join_group: JoinGroupRequest, JoinGroupResponse;
    leave_group: LeaveGroupRequest, LeaveGroupResponse;
    list_config_resources: ListConfigResourcesRequest, ListConfigResourcesResponse;
    list_groups: ListGroupsRequest, ListGroupsResponse;
    list_offsets: ListOffsetsRequest, ListOffsetsResponse;
    list_partition_reassignments: ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse;
    list_transactions: ListTransactionsRequest, ListTransactionsResponse;
    metadata: MetadataRequest, MetadataResponse;
    offset_commit: OffsetCommitRequest, OffsetCommitResponse;
    offset_delete: OffsetDeleteRequest, OffsetDeleteResponse;
    offset_fetch: OffsetFetchRequest, OffsetFetchResponse;
    offset_for_leader_epoch: OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse;
    produce: ProduceRequest, ProduceResponse;
    push_telemetry: PushTelemetryRequest, PushTelemetryResponse;
    remove_raft_voter: RemoveRaftVoterRequest, RemoveRaftVoterResponse;
    renew_delegation_token: RenewDelegationTokenRequest, RenewDelegationTokenResponse;
    sasl_authenticate: SaslAuthenticateRequest, SaslAuthenticateResponse;
    sasl_handshake: SaslHandshakeRequest, SaslHandshakeResponse;
    share_group_describe: ShareGroupDescribeRequest, ShareGroupDescribeResponse;
    share_group_heartbeat: ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse;
    sync_group: SyncGroupRequest, SyncGroupResponse;
    txn_offset_commit: TxnOffsetCommitRequest, TxnOffsetCommitResponse;
    unregister_broker: UnregisterBrokerRequest, UnregisterBrokerResponse;
    update_features: UpdateFeaturesRequest, UpdateFeaturesResponse;
    update_raft_voter: UpdateRaftVoterRequest, UpdateRaftVoterResponse;
    vote: VoteRequest, VoteResponse;
    write_txn_markers: WriteTxnMarkersRequest, WriteTxnMarkersResponse;
}

#[test]
fn field_comparison_detects_swapped_fields() {
    assert_ne!(fields("A { x: 1, y: 2 }", &[]), fields("A { y: 1, x: 2 }", &[]));
    assert_ne!(fields("A { x: [1], y: [2] }", &[]), fields("A { x: [1, 2], y: [] }", &[]));
    assert_eq!(fields("A { x: Some(\"a\") }", &[]), fields("B { _x: Some(Name(\"a\")) }", &[]));
    let ours = fields("A { id: Uuid(17) }", &[]);
    assert_eq!(ours, fields("A { id: 00000000-0000-0000-0000-000000000011 }", &[]));
}
