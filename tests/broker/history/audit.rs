//! The audit log tells who changed what.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;

use millrace_mirror::protocol;
use millrace_net::Request;
use millrace_net::api_versions::advertised;
use millrace_net::messages::create_delegation_token::CreateDelegationTokenRequest;
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use millrace_net::messages::expire_delegation_token::ExpireDelegationTokenRequest;
use millrace_net::messages::renew_delegation_token::RenewDelegationTokenRequest;
use millrace_requests as requests;
use socket2::{Domain, Socket, Type};

use super::{await_line, lines_with, start_cluster};
use crate::support::{ANY_PORT, Broker, Connection, Resource, wait_until, with_settings};

const LISTENERS: &str = "SASL_PLAINTEXT://127.0.0.1:0";
/// Every secret in these tests contains this text.
const SECRET: &str = "hunter2";
const JAAS: &str = "listener.name.sasl_plaintext.plain.sasl.jaas.config=\
    org.apache.kafka.common.security.plain.PlainLoginModule required \
    username=node password=hunter2 user_node=hunter2 user_alice=hunter2;";
const SETTINGS: [&str; 9] = [
    JAAS,
    "sasl.enabled.mechanisms=PLAIN",
    "sasl.mechanism.inter.broker.protocol=PLAIN",
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users=User:node;User:alice",
    "delegation.token.secret.key=hunter2",
    "offsets.topic.num.partitions=1",
    "log.cleaner.backoff.ms=200",
    "millrace.logging.repeats.max=1",
];
/// The identity of [`alice`].
const ALICE: &str = "user=User:alice address=127.0.0.9 ";

fn start(dir: &Path) -> Broker {
    Broker::start_on(LISTENERS, dir, &with_settings(&[], &SETTINGS))
}

/// Logs in through a relay, so that the client's address differs from those of the nodes.
fn alice(broker: &Broker) -> Connection {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 9], 0)).into()).unwrap();
    socket.connect(&broker.address.into()).unwrap();
    let server = TcpStream::from(socket);

    let listener = TcpListener::bind(ANY_PORT).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let (client, _) = listener.accept().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| std::io::copy(&mut &client, &mut &server));
            scope.spawn(|| std::io::copy(&mut &server, &mut &client));
        });
    });

    let mut connection = Connection::open(address).unwrap();
    assert_eq!(connection.log_in("PLAIN", "alice", SECRET).unwrap().error_code, 0);
    connection
}

#[test]
fn a_single_node_tells_who_deleted_a_topic_however_often() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path());
    let mut alice = alice(&broker);

    for validate_only in [true, false, false, false] {
        let topic = requests::topic("t", 2, -1, &[]);
        let request = CreateTopicsRequest { validate_only, ..requests::create_topic(topic) };
        let topic_id = alice.request(&request, 7).unwrap().topics[0].topic_id;
        let topics = vec![DeleteTopicState { name: None, topic_id }];
        alice.request(&DeleteTopicsRequest { topics, ..Default::default() }, 6).unwrap();
    }

    alice.set_configs(Resource::Loggers("1"), &[("millrace.audit", Some("OFF"))]);
    await_line(&broker, &["level OFF for logger millrace.audit", ALICE]);
    for change in ["created topic t, partitions 2, replication factor 1", "deleted topic t"] {
        assert_eq!(lines_with(&broker, &[change, ALICE, "topic=t"]).len(), 3, "{change}");
    }
    assert_eq!(lines_with(&broker, &["millrace.audit:"]).len(), 7, "{}", broker.log());
}

#[test]
fn a_cluster_tells_who_deleted_a_topic_through_any_node() {
    let nodes = start_cluster(LISTENERS, &SETTINGS).nodes;

    for (index, node) in nodes.iter().enumerate() {
        let name = format!("t{index}");
        let mut alice = alice(node);
        alice.create_topic(&name, 1, &[]);
        alice.delete_topic(&name);
        alice.create_topic(&format!("after-{name}"), 1, &[]);
        await_line(node, &[&format!("after-{name}")]);

        let message = format!("millrace.audit: deleted topic {name} {ALICE}");
        assert_eq!(lines_with(node, &[&message]).len(), 1);
        wait_until("the controller names the client", || {
            nodes
                .iter()
                .any(|node| !lines_with(node, &[&message, "forwarded_by=127.0.0.1"]).is_empty())
        });
    }
    await_line(&nodes[0], &["audit: added voter 3 user=User:node"]);
}

#[test]
fn each_command_that_changes_something_is_logged() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(&dir.path().join("data"));
    let client = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username=alice";
    std::fs::write(dir.path().join("client"), format!("{client}\nsasl.password={SECRET}")).unwrap();
    std::fs::write(dir.path().join("password"), SECRET).unwrap();

    for (command, change) in [
        ("topic create t --config retention.ms=60000", "replication factor 1, retention.ms=60000"),
        ("topic alter t --set retention.ms=70000", "set retention.ms=70000 on topic t (was 60000)"),
        ("topic alter t --partitions 2", "extended topic t to 2 partitions"),
        ("user create bob --password-file password", "credential of user \"bob\""),
        ("acl allow bob --operation Read --topic t", "added an ACL: User:bob is allowed Read"),
        ("acl remove bob --all", "removed an ACL: User:bob is allowed Read"),
        ("quota set --user bob producer_byte_rate=9", "producer_byte_rate=9 of user \"bob\""),
        ("produce new -f client", "created topic new"),
        ("consume new --group g", "created topic __consumer_offsets automatically"),
        ("group reset g --to-earliest --topic new --execute", "group \"g\" to offset 0 of new-0"),
        ("group delete-offsets g --topic new", "deleted the offset of group \"g\" for new-0"),
        ("group delete g", "deleted group \"g\""),
    ] {
        let output = broker
            .command(command)
            .env("MILLRACE_COMMAND_CONFIG", "client")
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        await_line(&broker, &["millrace.audit", change, "user=User:alice"]);
    }

    assert!(!broker.has_logged("may have") && !broker.has_logged(SECRET), "{}", broker.log());
}

/// Sends a request in its latest version, and waits for the line with `change`.
fn check<R: Request>(broker: &Broker, request: R, change: &str) {
    let mut connection = Connection::open_as(broker.address, "adminclient-1").unwrap();
    wait_until(change, || {
        // A coordinator may still be loading.
        connection.request(&request, advertised(R::KEY).unwrap().max).unwrap();
        broker.has_logged(&format!("millrace.audit: {change}"))
    });
}

#[test]
fn requests_about_nodes_and_replicas_are_logged_with_their_outcomes() {
    use millrace_net::messages::{
        alter_configs as configs, alter_replica_log_dirs as dirs, remove_raft_voter,
        unregister_broker, unregister_controller, update_features as features,
    };

    let dir = tempfile::tempdir().unwrap();
    let broker =
        &Broker::start(dir.path(), &["--set", "millrace.logging.level=millrace.audit=debug"]);
    broker.connect().create_topic("t", 1, &[("retention.ms", "-1")]);
    let name = || "t".to_owned();

    let resources = vec![configs::AlterConfigsResource {
        resource_type: 2,
        resource_name: name(),
        configs: Vec::new(),
    }];
    let request = configs::AlterConfigsRequest { resources, ..Default::default() };
    check(broker, request, "unset retention.ms on topic t (was -1)");

    let request = protocol::Request { name: "m".to_owned(), action: protocol::Action::Pause };
    check(broker, request.encode(), "has not paused mirror m");

    let request = requests::reassign(&name(), Some(vec![1]));
    check(broker, request, "reassigned t-0 to the brokers [1]");

    let topics = vec![dirs::AlterReplicaLogDirTopic { name: name(), partitions: vec![0] }];
    let dirs = vec![dirs::AlterReplicaLogDir { path: dir.path().display().to_string(), topics }];
    check(broker, dirs::AlterReplicaLogDirsRequest { dirs }, "assigned t-0 to the log directory");

    let feature = "group.version".to_owned();
    let feature_updates =
        vec![features::FeatureUpdateKey { feature, max_version_level: 1, ..Default::default() }];
    let request = features::UpdateFeaturesRequest { feature_updates, ..Default::default() };
    check(broker, request, "set feature group.version to level 1");

    let request = unregister_broker::UnregisterBrokerRequest { broker_id: 9 };
    check(broker, request, "has not unregistered broker 9");
    let request = unregister_controller::UnregisterControllerRequest { controller_id: 9 };
    check(broker, request, "has not unregistered controller 9");
    let cluster_id = Some("other".to_owned());
    let request =
        remove_raft_voter::RemoveRaftVoterRequest { cluster_id, voter_id: 9, ..Default::default() };
    check(broker, request, "has not removed voter 9");
}

#[test]
fn requests_about_groups_and_transactions_are_logged_with_their_outcomes() {
    use millrace_net::messages::{
        alter_share_group_offsets as alter, delete_share_group_offsets as delete,
        init_producer_id as init, leave_group as leave, write_txn_markers as markers,
    };

    let dir = tempfile::tempdir().unwrap();
    let broker =
        &Broker::start(dir.path(), &["--set", "millrace.logging.level=millrace.audit=debug"]);
    broker.connect().create_topic("t", 1, &[]);
    let name = || "t".to_owned();

    let partitions = vec![alter::AlterShareGroupOffsetsRequestPartition::default()];
    let topics = vec![alter::AlterShareGroupOffsetsRequestTopic { topic_name: name(), partitions }];
    let request = alter::AlterShareGroupOffsetsRequest { group_id: "s".to_owned(), topics };
    check(broker, request, "reset group \"s\" to offset 0 of t-0");

    let topics = vec![delete::DeleteShareGroupOffsetsRequestTopic { topic_name: name() }];
    let request = delete::DeleteShareGroupOffsetsRequest { group_id: "s".to_owned(), topics };
    check(broker, request, "deleted the offsets of group \"s\" for topic t");

    let members = vec![leave::MemberIdentity {
        group_instance_id: Some("i".to_owned()),
        ..Default::default()
    }];
    let request =
        leave::LeaveGroupRequest { group_id: "g".to_owned(), members, ..Default::default() };
    check(broker, request, "has not removed member \"i\" from group \"g\"");

    let lookup = requests::find_coordinator(requests::TRANSACTION_KEY, "x");
    broker.connect().request(&lookup, 3).unwrap();
    let request = init::InitProducerIdRequest {
        transactional_id: Some("x".to_owned()),
        transaction_timeout_ms: 1000,
        ..Default::default()
    };
    check(broker, request, "fenced the producers of transactional id \"x\"");

    let topics = vec![markers::WritableTxnMarkerTopic { name: name(), partition_indexes: vec![0] }];
    let markers = vec![markers::WritableTxnMarker { producer_id: 7, topics, ..Default::default() }];
    check(
        broker,
        markers::WriteTxnMarkersRequest { markers },
        "aborted the transaction of producer 7 in t-0",
    );
}

#[test]
fn every_logger_has_debug_lines_and_none_has_a_secret() {
    let settings = [&SETTINGS[..], &["millrace.logging.level=trace"]].concat();
    let nodes = start_cluster(LISTENERS, &settings).nodes;
    let node = &nodes[1];
    let mut alice = alice(node);

    let (name, value) = JAAS.split_once('=').unwrap();
    alice.set_configs(Resource::Broker("2"), &[(name, Some(value))]);
    await_line(node, &["sasl.jaas.config=(hidden) on broker 2", ALICE]);
    alice.alter_configs(Resource::Topic("missing"), &[("misspelled", Some(SECRET))]);
    await_line(node, &["DEBUG millrace.audit: has not set misspelled=(hidden)", ALICE]);

    let request = CreateDelegationTokenRequest {
        owner_principal_type: None,
        owner_principal_name: None,
        ..Default::default()
    };
    let token = alice.request(&request, 3).unwrap();
    let hmac = token.hmac;
    alice
        .request(&RenewDelegationTokenRequest { hmac: hmac.clone(), renew_period_ms: -1 }, 2)
        .unwrap();
    alice.request(&ExpireDelegationTokenRequest { hmac, expiry_time_period_ms: -1 }, 2).unwrap();
    for verb in ["created", "renewed", "expired"] {
        let message = format!("audit: {verb} delegation token {}", token.token_id);
        wait_until(&message, || nodes.iter().any(|node| node.has_logged(&message)));
    }

    alice.request(&requests::find_coordinator(requests::GROUP_KEY, "g"), 3).unwrap();
    for logger in millrace_logging::target::ALL {
        wait_until(logger, || {
            nodes.iter().any(|node| node.has_logged(&format!("DEBUG {logger}:")))
        });
    }
    for node in &nodes {
        assert_eq!(lines_with(node, &[SECRET]), [""; 0]);
    }
}
