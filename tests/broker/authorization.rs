//! The response of each API to a user without ACLs.
//!
//! Apache Kafka 4.3.1 responds in the same way. `MILLRACE_ACL_BROKER=HOST:PORT` runs the checks against a running
//! broker. That broker needs a topic `there` and the PLAIN users `admin` (in `super.users`) and `nobody`, whose
//! passwords are their names.

mod access;
mod admin_port;
mod controller_listener;
mod group_types;
mod reports;
mod shares;

use std::net::SocketAddr;

use millrace_authorizer::{Operation, Permission, ResourceKind};
use millrace_engine::ProducerStamp;
use millrace_net::messages::add_offsets_to_txn::AddOffsetsToTxnRequest;
use millrace_net::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
};
use millrace_net::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use millrace_net::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use millrace_net::messages::create_acls::{AclCreation, CreateAclsRequest};
use millrace_net::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use millrace_net::messages::delete_groups::DeleteGroupsRequest;
use millrace_net::messages::describe_acls::DescribeAclsRequest;
use millrace_net::messages::describe_client_quotas::DescribeClientQuotasRequest;
use millrace_net::messages::describe_cluster::DescribeClusterRequest;
use millrace_net::messages::describe_groups::DescribeGroupsRequest;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_net::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
use millrace_net::messages::end_txn::EndTxnRequest;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::join_group::JoinGroupRequest;
use millrace_net::messages::list_groups::ListGroupsRequest;
use millrace_net::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use millrace_net::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use millrace_requests as requests;

use crate::support::{
    Broker, Connection, PRODUCE_VERSION, Resource, batch, fetch_request, produce_request,
    with_settings,
};

const TOPIC_DENIED: i16 = 29;
const GROUP_DENIED: i16 = 30;
const CLUSTER_DENIED: i16 = 31;
const ID_DENIED: i16 = 53;

fn start(dir: &std::path::Path, extra_settings: &[&str]) -> Broker {
    const JAAS: &str = "listener.name.sasl_plaintext.plain.sasl.jaas.config";
    let jaas = format!(
        "{JAAS}=org.apache.kafka.common.security.plain.PlainLoginModule required \
         user_admin=admin user_nobody=nobody user_some=some;"
    );
    let settings = [
        "sasl.enabled.mechanisms=PLAIN",
        &jaas,
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users=User:admin",
    ];
    let arguments =
        with_settings(&["--shards", "2", "--admin", ""], &[&settings, extra_settings].concat());
    Broker::start_on("SASL_PLAINTEXT://127.0.0.1:0", dir, &arguments)
}

/// Connects and logs in. Each user's password is its name.
fn open(address: SocketAddr, user: &str) -> Connection {
    let mut connection = Connection::open(address).unwrap();
    assert_eq!(connection.log_in("PLAIN", user, user).unwrap().error_code, 0);
    connection
}

/// Grants a permission to the user `some`.
fn allow(admin: &mut Connection, operation: Operation, kind: ResourceKind, name: &str) {
    let entry = AclCreation {
        resource_type: kind.id(),
        resource_name: name.to_owned(),
        principal: "User:some".to_owned(),
        host: "*".to_owned(),
        operation: operation.id(),
        permission_type: Permission::Allow.id(),
        ..AclCreation::default()
    };

    let response = admin.request(&CreateAclsRequest { creations: vec![entry] }, 3).unwrap();
    assert_eq!(response.results[0].error_code, 0, "{:?}", response.results);
}

/// Returns the element of a list that must have exactly one.
#[track_caller]
fn only<T>(list: &[T]) -> &T {
    assert_eq!(list.len(), 1);
    &list[0]
}

fn assert_records_are_denied(client: &mut Connection, topic: &str) {
    let named = MetadataRequestTopic { name: Some(topic.to_owned()), ..Default::default() };
    let request = MetadataRequest { topics: Some(vec![named]), ..Default::default() };
    let topics = client.request(&request, 12).unwrap().topics;
    assert_eq!(only(&topics).error_code, TOPIC_DENIED);
    assert!(topics[0].topic_id.0 == 0 && topics[0].partitions.is_empty());

    let records = batch(ProducerStamp::default(), ["x"]);
    assert_eq!(client.produce(topic, 0, records).unwrap().error_code, TOPIC_DENIED);
    assert_eq!(client.fetch(topic, 0, 0).unwrap().error_code, TOPIC_DENIED);

    // CVE-2018-1288: any client that claimed to be a replica could read.
    let mut request = fetch_request(topic, &[0], 0, 0);
    request.replica_id = 1;
    let response = client.request(&request, 11).unwrap();
    assert_eq!(only(&response.responses[0].partitions).error_code, TOPIC_DENIED);

    let response = client.request(&requests::list_offsets(topic, 0, -1), 5).unwrap();
    assert_eq!(only(&response.topics[0].partitions).error_code, TOPIC_DENIED);
}

fn assert_topic_administration_is_denied(client: &mut Connection, topic: &str) {
    let request = Resource::Topic(topic).describe_request(None);
    assert_eq!(only(&client.request(&request, 4).unwrap().results).error_code, TOPIC_DENIED);

    let response = client.request(&requests::delete_records(topic, 0, -1, 1000), 2).unwrap();
    assert_eq!(only(&response.topics[0].partitions).error_code, TOPIC_DENIED);

    let topics = vec![TopicRequest { name: topic.to_owned(), partition_indexes: vec![0] }];
    let response = client.request(&DescribeProducersRequest { topics }, 0).unwrap();
    assert_eq!(only(&response.topics[0].partitions).error_code, TOPIC_DENIED);

    let topics =
        vec![CreatePartitionsTopic { name: topic.to_owned(), count: 9, assignments: None }];
    let request = CreatePartitionsRequest { topics, timeout_ms: 1000, validate_only: false };
    assert_eq!(only(&client.request(&request, 3).unwrap().results).error_code, TOPIC_DENIED);

    let request = requests::create_topic(requests::topic(topic, 1, 1, &[]));
    assert_eq!(only(&client.request(&request, 5).unwrap().topics).error_code, TOPIC_DENIED);

    let request = requests::delete_topic(topic, 30_000);
    assert_eq!(only(&client.request(&request, 5).unwrap().responses).error_code, TOPIC_DENIED);
}

/// Checks the requests that name a topic, but are denied for their transactional id or group first.
fn assert_coordinators_deny_the_topic(client: &mut Connection, topic: &str) {
    let request = AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: "id".to_owned(),
        v3_and_below_topics: vec![AddPartitionsToTxnTopic {
            name: topic.to_owned(),
            partitions: vec![0],
        }],
        ..Default::default()
    };
    let topics = client.request(&request, 3).unwrap().results_by_topic_v3_and_below;
    assert_eq!(only(&only(&topics).results_by_partition).partition_error_code, ID_DENIED);

    let response = client.request(&requests::commit_offset("g", topic, 0, 0), 8).unwrap();
    assert_eq!(only(&response.topics[0].partitions).error_code, GROUP_DENIED);

    let topics = Some(vec![OffsetFetchRequestTopics {
        name: topic.to_owned(),
        partition_indexes: vec![0],
        ..Default::default()
    }]);
    let group = OffsetFetchRequestGroup { group_id: "g".to_owned(), topics, ..Default::default() };
    let request = OffsetFetchRequest { groups: vec![group], ..Default::default() };
    assert_eq!(only(&client.request(&request, 8).unwrap().groups).error_code, GROUP_DENIED);
}

fn find_coordinator_error(client: &mut Connection, key_type: i8) -> i16 {
    let coordinator_keys = vec!["x".to_owned()];
    let request = FindCoordinatorRequest { key_type, coordinator_keys, ..Default::default() };
    only(&client.request(&request, 4).unwrap().coordinators).error_code
}

fn assert_groups_are_denied(client: &mut Connection) {
    assert_eq!(find_coordinator_error(client, requests::GROUP_KEY), GROUP_DENIED);

    let request = JoinGroupRequest {
        group_id: "g".to_owned(),
        session_timeout_ms: 10_000,
        protocol_type: "consumer".to_owned(),
        ..Default::default()
    };
    assert_eq!(client.request(&request, 5).unwrap().error_code, GROUP_DENIED);

    let request = HeartbeatRequest { group_id: "g".to_owned(), ..Default::default() };
    assert_eq!(client.request(&request, 4).unwrap().error_code, GROUP_DENIED);

    let request = ConsumerGroupHeartbeatRequest {
        group_id: "g".to_owned(),
        member_id: "m".to_owned(),
        rebalance_timeout_ms: 1000,
        subscribed_topic_names: Some(vec!["there".to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    assert_eq!(client.request(&request, 0).unwrap().error_code, GROUP_DENIED);

    let request = DescribeGroupsRequest { groups: vec!["g".to_owned()], ..Default::default() };
    assert_eq!(only(&client.request(&request, 5).unwrap().groups).error_code, GROUP_DENIED);

    let request = DeleteGroupsRequest { groups_names: vec!["g".to_owned()] };
    assert_eq!(only(&client.request(&request, 2).unwrap().results).error_code, GROUP_DENIED);
}

fn assert_transactions_are_denied(client: &mut Connection) {
    assert_eq!(find_coordinator_error(client, requests::TRANSACTION_KEY), ID_DENIED);

    for (transactional_id, denied) in [(None, CLUSTER_DENIED), (Some("id".to_owned()), ID_DENIED)] {
        let request = InitProducerIdRequest {
            transactional_id,
            transaction_timeout_ms: 1000,
            producer_id: -1,
            producer_epoch: -1,
        };
        assert_eq!(client.request(&request, 4).unwrap().error_code, denied);
    }

    let request =
        AddOffsetsToTxnRequest { transactional_id: "id".to_owned(), ..Default::default() };
    assert_eq!(client.request(&request, 3).unwrap().error_code, ID_DENIED);

    let request = EndTxnRequest { transactional_id: "id".to_owned(), ..Default::default() };
    assert_eq!(client.request(&request, 3).unwrap().error_code, ID_DENIED);
}

fn assert_cluster_administration_is_denied(client: &mut Connection) {
    const ANY: i8 = 1;

    let response = client.alter_configs(Resource::Broker("1"), &[("num.io.threads", Some("9"))]);
    assert_eq!(response.error_code, CLUSTER_DENIED);

    let request = Resource::Broker("1").describe_request(None);
    assert_eq!(only(&client.request(&request, 4).unwrap().results).error_code, CLUSTER_DENIED);

    let request = DescribeAclsRequest {
        resource_type_filter: ANY,
        pattern_type_filter: ANY,
        operation: ANY,
        permission_type: ANY,
        ..Default::default()
    };
    assert_eq!(client.request(&request, 3).unwrap().error_code, CLUSTER_DENIED);

    let creations = vec![AclCreation {
        resource_type: ResourceKind::Topic.id(),
        resource_name: "t".to_owned(),
        principal: "User:nobody".to_owned(),
        host: "*".to_owned(),
        operation: Operation::All.id(),
        permission_type: Permission::Allow.id(),
        ..Default::default()
    }];
    let response = client.request(&CreateAclsRequest { creations }, 3).unwrap();
    assert_eq!(only(&response.results).error_code, CLUSTER_DENIED);

    let request = DescribeLogDirsRequest { topics: None };
    assert_eq!(client.request(&request, 3).unwrap().error_code, CLUSTER_DENIED);

    let request = DescribeClientQuotasRequest::default();
    assert_eq!(client.request(&request, 1).unwrap().error_code, CLUSTER_DENIED);
}

#[test]
fn a_user_without_acls_gets_only_authorization_errors() {
    let dir = tempfile::tempdir().unwrap();
    let (_broker, address) = match std::env::var("MILLRACE_ACL_BROKER") {
        Ok(address) => (None, address.parse().expect("HOST:PORT")),
        Err(_) => {
            let broker = start(dir.path(), &[]);
            open(broker.address, "admin").create_topic("there", 1, &[]);
            let address = broker.address;
            (Some(broker), address)
        }
    };
    let mut client = open(address, "nobody");

    // The responses do not reveal whether a topic exists.
    for topic in ["there", "missing"] {
        println!("topic {topic}");
        assert_records_are_denied(&mut client, topic);
        assert_topic_administration_is_denied(&mut client, topic);
        assert_coordinators_deny_the_topic(&mut client, topic);
    }
    assert_groups_are_denied(&mut client);
    assert_transactions_are_denied(&mut client);
    assert_cluster_administration_is_denied(&mut client);

    // Listings succeed, but omit what the user may not see.
    let metadata = client.metadata().unwrap();
    assert!(metadata.topics.is_empty() && metadata.brokers.len() == 1);
    let groups = client.request(&ListGroupsRequest::default(), 4).unwrap();
    assert_eq!((groups.error_code, groups.groups.len()), (0, 0));
    let cluster = DescribeClusterRequest {
        include_cluster_authorized_operations: true,
        ..DescribeClusterRequest::default()
    };
    let cluster = client.request(&cluster, 1).unwrap();
    assert_eq!((cluster.error_code, cluster.cluster_authorized_operations), (0, 0));
}

/// CVE-2026-112375: a value was validated before the request was authorized, and the error contained the value.
/// Apache Kafka 4.3.1 does this.
#[test]
fn a_config_change_is_authorized_before_its_value_is_validated() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut client = open(broker.address, "nobody");

    // The controller validates one value, and the broker the other.
    for name in ["num.io.threads", "listener.name.a.plain.sasl.jaas.config"] {
        let altered = client.alter_configs(Resource::Broker("1"), &[(name, Some("${env:HOME}"))]);
        assert_eq!((altered.error_code, altered.error_message), (CLUSTER_DENIED, None));
    }
}

/// CVE-2018-17196: a batch with a transactional id or a producer id skipped the topic's ACL check.
#[test]
fn a_transactional_batch_needs_both_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = open(broker.address, "admin");
    admin.create_topic("t", 1, &[]);
    let mut user = open(broker.address, "some");
    let mut code = |name: Option<&str>| {
        let stamp = ProducerStamp::default();
        let mut request = produce_request("t", 0, batch(stamp, ["x"]));
        request.transactional_id = name.map(str::to_owned);
        let response = user.request(&request, PRODUCE_VERSION).unwrap();
        response.responses[0].partition_responses[0].error_code
    };

    assert_eq!((code(None), code(Some("id"))), (TOPIC_DENIED, ID_DENIED));
    allow(&mut admin, Operation::Write, ResourceKind::TransactionalId, "id");
    assert_eq!(code(Some("id")), TOPIC_DENIED);
    allow(&mut admin, Operation::Write, ResourceKind::Topic, "t");
    assert_eq!(code(None), 0);
}

/// CVE-2026-41115: the documented permission for ConsumerGroupDescribe was not the one that was checked, so
/// operators granted too much or left groups exposed.
#[test]
fn describing_a_group_needs_only_the_describe_permission() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");
    let mut code = |group: &str| {
        let request = ConsumerGroupDescribeRequest {
            group_ids: vec![group.to_owned()],
            ..ConsumerGroupDescribeRequest::default()
        };
        user.request(&request, 0).unwrap().groups[0].error_code
    };

    assert_eq!(code("described"), GROUP_DENIED);
    allow(&mut admin, Operation::Describe, ResourceKind::Group, "described");
    allow(&mut admin, Operation::DescribeConfigs, ResourceKind::Group, "other");
    // An authorized user learns that neither the group nor its coordinator exists.
    assert_ne!(code("described"), GROUP_DENIED);
    assert_eq!(code("other"), GROUP_DENIED);
}

#[test]
fn acls_survive_a_restart_and_apply_from_the_first_request() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["allow.everyone.if.no.acl.found=true"]);
    let mut admin = open(broker.address, "admin");
    admin.create_topic("t", 1, &[]);
    assert_eq!(open(broker.address, "some").fetch("t", 0, 0).unwrap().error_code, 0);

    let deny = AclCreation {
        resource_type: ResourceKind::Topic.id(),
        resource_name: "t".to_owned(),
        principal: "User:*".to_owned(),
        host: "127.0.0.1".to_owned(),
        operation: Operation::Read.id(),
        permission_type: Permission::Deny.id(),
        ..AclCreation::default()
    };
    admin.request(&CreateAclsRequest { creations: vec![deny] }, 3).unwrap();
    assert_eq!(open(broker.address, "some").fetch("t", 0, 0).unwrap().error_code, TOPIC_DENIED);

    assert!(broker.stop());
    let broker = start(dir.path(), &["allow.everyone.if.no.acl.found=true"]);
    assert_eq!(open(broker.address, "some").fetch("t", 0, 0).unwrap().error_code, TOPIC_DENIED);
    assert_eq!(open(broker.address, "admin").fetch("t", 0, 0).unwrap().error_code, 0);
}

#[test]
fn broker_needs_only_cluster_action_to_add_partitions_to_a_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = open(broker.address, "admin");
    admin.create_topic("t", 1, &[]);
    let transaction = AddPartitionsToTxnTransaction {
        transactional_id: "id".to_owned(),
        topics: vec![AddPartitionsToTxnTopic { name: "t".to_owned(), partitions: vec![0] }],
        ..Default::default()
    };
    let request =
        AddPartitionsToTxnRequest { transactions: vec![transaction], ..Default::default() };

    let mut peer = open(broker.address, "some");
    assert_eq!(peer.request(&request, 4).unwrap().error_code, CLUSTER_DENIED);

    allow(&mut admin, Operation::ClusterAction, ResourceKind::Cluster, "kafka-cluster");
    assert_eq!(peer.request(&request, 4).unwrap(), admin.request(&request, 4).unwrap());
}
