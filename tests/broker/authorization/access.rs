//! Checks `docs/ACCESS.md` against running nodes: the metadata log, the controller APIs and the admin port.

use std::collections::BTreeSet;
use std::path::Path;

use millrace_net::api_versions::TABLE;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::{
    allocate_producer_ids, alter_partition, assign_replicas_to_dirs, begin_quorum_epoch,
    broker_heartbeat, broker_registration, end_quorum_epoch, envelope, fetch_snapshot,
    update_raft_voter, vote,
};
use millrace_net::{ApiKey, Request};

use super::{CLUSTER_DENIED, open};
use crate::support::{
    Broker, Connection, admin_get, fetch_request, millrace, reserve_address, wait_until,
    with_settings,
};

pub(super) const AUTHORIZER: &str =
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
pub(super) const LOGIN: [&str; 3] = [
    "sasl.enabled.mechanisms=PLAIN",
    "sasl.mechanism.inter.broker.protocol=PLAIN",
    "sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
     username=node password=node user_node=node user_app=app user_peer=peer;",
];

/// A row of the table in the document.
struct Row {
    /// The name of an API, or a route of the admin port.
    request: &'static str,
    listener: &'static str,
    callers: &'static str,
}

fn rows() -> impl Iterator<Item = Row> {
    let lines = include_str!("../../../docs/ACCESS.md").lines();
    lines.skip_while(|line| !line.starts_with("| Request |")).skip(2).map(|line| {
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        Row { request: cells[1], listener: cells[2], callers: cells[3] }
    })
}

fn start(dir: &Path, listeners: &str, settings: &[&str], extra_arguments: &[&str]) -> Broker {
    let mut arguments = with_settings(&["--shards", "1", "--admin", ""], settings);
    arguments.extend(extra_arguments);
    Broker::start_on(listeners, dir, &arguments)
}

/// Whether the node responds to an empty request instead of closing the connection.
pub(super) fn responds<R: Request + Default>(
    connect: &dyn Fn() -> Connection,
    version: i16,
) -> bool {
    connect().request(&R::default(), version).is_ok()
}

/// Asserts that connections from `connect` get the inter-node APIs exactly if `is_node` is true.
#[track_caller]
fn assert_access(connect: &dyn Fn() -> Connection, is_node: bool) {
    let versions = connect().request(&ApiVersionsRequest::default(), 0).unwrap();
    let offered = TABLE
        .iter()
        .filter(|row| versions.api_keys.iter().any(|api| api.api_key == row.key.code()));
    let offered: BTreeSet<_> = offered.map(|row| format!("{:?}", row.key)).collect();
    let expected = rows().filter(|Row { request: name, listener, .. }| match *listener {
        // These nodes bind no controller listener.
        "node" => {
            is_node
                && !name.contains(' ')
                && *name != format!("{:?}", ApiKey::ControllerRegistration)
        }
        // The telemetry APIs are advertised only while a subscription exists, and NodeStatus on request.
        other => other != "admin" && !name.contains("Telemetry") && *name != "NodeStatus",
    });
    assert_eq!(offered, expected.map(|row| row.request.to_owned()).collect());

    let mut fetch = fetch_request("__cluster_metadata", &[0], 0, 0);
    fetch.replica_id = 99;
    let fetched = connect().request(&fetch, 12).unwrap();
    assert_eq!(fetched.error_code, if is_node { 0 } else { CLUSTER_DENIED });
    assert_eq!(fetched.responses.is_empty(), !is_node);

    let registration = broker_registration::BrokerRegistrationRequest::default();
    let registered = connect().request(&registration, 0).unwrap();
    assert_eq!(registered.error_code == CLUSTER_DENIED, !is_node);

    let responded = [
        responds::<vote::VoteRequest>(connect, 0),
        responds::<begin_quorum_epoch::BeginQuorumEpochRequest>(connect, 0),
        responds::<end_quorum_epoch::EndQuorumEpochRequest>(connect, 0),
        responds::<alter_partition::AlterPartitionRequest>(connect, 2),
        responds::<envelope::EnvelopeRequest>(connect, 0),
        responds::<fetch_snapshot::FetchSnapshotRequest>(connect, 0),
        responds::<broker_heartbeat::BrokerHeartbeatRequest>(connect, 0),
        responds::<allocate_producer_ids::AllocateProducerIdsRequest>(connect, 0),
        responds::<assign_replicas_to_dirs::AssignReplicasToDirsRequest>(connect, 0),
        responds::<update_raft_voter::UpdateRaftVoterRequest>(connect, 0),
    ];
    assert_eq!(responded, [is_node; 10]);
}

#[test]
fn only_the_inter_broker_listener_serves_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = reserve_address();
    let clients = reserve_address();
    let listeners = format!("SASL_PLAINTEXT://{clients},PLAINTEXT://{nodes}");
    let _broker = start(dir.path(), &listeners, &LOGIN, &[]);

    assert_access(&|| Connection::open(nodes).unwrap(), true);
    assert_access(&|| open(clients, "node"), false);
}

#[test]
fn a_client_listener_without_authentication_does_not_serve_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = reserve_address();
    let clients = reserve_address();
    let settings = [
        "listener.security.protocol.map=CLIENTS:PLAINTEXT,NODES:PLAINTEXT",
        "inter.broker.listener.name=NODES",
    ];
    let listeners = format!("CLIENTS://{clients},NODES://{nodes}");
    let _broker = start(dir.path(), &listeners, &settings, &[]);

    assert_access(&|| Connection::open(nodes).unwrap(), true);
    assert_access(&|| Connection::open(clients).unwrap(), false);
}

#[test]
fn a_shared_listener_serves_only_the_principals_of_nodes() {
    let permissive = [AUTHORIZER, "allow.everyone.if.no.acl.found=true", "super.users=User:peer"];
    for settings in [&["millrace.node.principals=User:other; User:peer"][..], &permissive] {
        let dir = tempfile::tempdir().unwrap();
        let settings = [&LOGIN, settings].concat();
        let broker = start(dir.path(), "SASL_PLAINTEXT://127.0.0.1:0", &settings, &[]);

        for (user, is_node) in [("app", false), ("node", true), ("peer", true)] {
            assert_access(&|| open(broker.address, user), is_node);
        }
        wait_until("the refusal is logged", || {
            broker
                .log_lines()
                .iter()
                .any(|line| line.contains("User:app") && line.contains("millrace.node.principals"))
        });
    }
}

#[test]
fn a_node_joins_a_shared_tls_listener_only_with_the_certificate_of_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs");
    let mut make = millrace();
    assert!(make.args(["certs", "make"]).arg(&certs).output().unwrap().status.success());

    let node = |id: u8, certificate: &str, arguments: &[&str]| {
        let settings = [
            &format!("node.id={id}"),
            "ssl.client.auth=required",
            "ssl.keystore.type=PEM",
            "ssl.truststore.type=PEM",
            &format!("ssl.keystore.location={}/{certificate}.pem", certs.display()),
            &format!("ssl.truststore.location={}/ca.pem", certs.display()),
        ];
        start(&dir.path().join(id.to_string()), "SSL://127.0.0.1:0", &settings, arguments)
    };

    let first = node(1, "broker", &[]);
    let join = ["--join", &first.address.to_string()];
    let _second = node(2, "broker", &join);
    let client = node(3, "client", &join);

    client.wait_for_log("millrace.node.principals");
    wait_until("the second node has joined", || dir.path().join("2/meta.properties").exists());
}

#[test]
fn the_admin_routes_require_the_password_as_stated() {
    let dir = tempfile::tempdir().unwrap();
    let admin = ["--shards", "1"];
    let unprotected = Broker::start(&dir.path().join("1"), &admin);
    let password = [&admin[..], &["--set", "millrace.admin.password=secret"]].concat();
    let protected = Broker::start(&dir.path().join("2"), &password);

    let mut documented = BTreeSet::new();
    for Row { request, callers, .. } in rows().filter(|row| row.listener == "admin") {
        let route = request.trim_matches('`');
        let is_refused =
            |broker: &Broker| admin_get(&broker.admin(), route).starts_with("HTTP/1.1 401");
        assert_eq!(
            (is_refused(&unprotected), is_refused(&protected)),
            (false, callers == "password"),
            "{route}"
        );
        documented.insert(route);
    }

    let index = admin_get(&unprotected.admin(), "/");
    let listed = index.lines().filter(|line| line.starts_with('/')).chain(["/"]);
    assert_eq!(documented, listed.collect());
}
