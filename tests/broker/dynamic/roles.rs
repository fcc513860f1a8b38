//! Requests whose result depends on the role of the node: two brokers and a separate controller.

use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
use millrace_net::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponsePartition,
};
use millrace_net::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use millrace_requests as requests;
use millrace_status::protocol::{ReportKind, StatusResponse};

use crate::support::{Broker, Connection, Resource, fetch_request, reserve_address, wait_until};

/// The partitions of topic `t`, which is created if it does not exist.
fn partitions(connection: &mut Connection, version: i16) -> Vec<MetadataResponsePartition> {
    let topic = MetadataRequestTopic { name: Some("t".to_owned()), ..Default::default() };
    let request = MetadataRequest { topics: Some(vec![topic]), ..Default::default() };
    connection.request(&request, version).unwrap().topics.remove(0).partitions
}

fn max_connections(connection: &mut Connection, node: &str) -> Option<String> {
    connection.config_value(Resource::Broker(node), "max.connections")
}

/// Returns the findings of the node's failover checks, one per line.
fn failover_findings(connection: &mut Connection) -> String {
    let response = connection.request(&ReportKind::Failover.request(), 0).unwrap();
    let findings = StatusResponse::from(response).report.unwrap_or_default().findings;
    findings.into_iter().map(|finding| finding.summary + "\n").collect()
}

#[test]
fn brokers_beside_a_separate_controller_respond_as_in_kafka() {
    let dir = tempfile::tempdir().unwrap();
    let quorum = reserve_address();
    let start = |id: u8, listener: &str, settings: &str| {
        let file = dir.path().join(format!("{id}.properties"));
        let common = format!(
            "node.id={id}\ncontroller.listener.names=CONTROLLER\ncontroller.quorum.voters=1@{quorum}"
        );
        std::fs::write(&file, format!("{common}\nlisteners={listener}\n{settings}")).unwrap();
        let arguments = ["--config", file.to_str().unwrap(), "--admin", "", "--shards", "1"];
        Broker::start_on(listener, &dir.path().join(id.to_string()), &arguments)
    };

    std::fs::create_dir(dir.path().join("1")).unwrap();
    let identity = "version=1\ncluster.id=bWlsbHJhY2Utb3JhY2xlMQ\nnode.id=1\ndirectory.id=AAAAAAAAAAAAAAAAAAAFBQ\n";
    std::fs::write(dir.path().join("1/meta.properties"), identity).unwrap();
    let controller = start(1, &format!("CONTROLLER://{quorum}"), "process.roles=controller");

    let settings = "process.roles=broker\nnum.partitions=3\ndefault.replication.factor=2";
    let [first, second] = [2, 3].map(|id| start(id, "PLAINTEXT://127.0.0.1:0", settings));
    let mut client = first.connect();
    // A broker that is still fenced would get replicas too, but version 0 would omit them.
    wait_until("both brokers are unfenced", || client.metadata().unwrap().brokers.len() == 2);

    // An auto-created topic has the broker's defaults.
    wait_until("the topic exists", || !partitions(&mut client, 1).is_empty());
    let created = partitions(&mut client, 0);
    assert_eq!((created.len(), created[0].replica_nodes.len(), created[0].error_code), (3, 2, 0));

    // Broker 2 follows at least one of the partitions.
    let topic = TopicRequest { name: "t".to_owned(), partition_indexes: vec![0, 1, 2] };
    let request = DescribeProducersRequest { topics: vec![topic] };
    wait_until("every replica describes its producers", || {
        let response = client.request(&request, 0).unwrap();
        response.topics[0].partitions.iter().all(|partition| partition.error_code == 0)
    });

    // The controller listener serves the metadata log to an observer.
    let mut fetch = fetch_request("__cluster_metadata", &[0], 0, 0);
    fetch.replica_id = 99;
    let mut admin = Connection::open(quorum).unwrap();
    assert_eq!(admin.request(&fetch, 12).unwrap().error_code, 0);

    // The controller listener accepts settings for the controller and for brokers.
    admin.set_configs(Resource::Broker("1"), &[("max.connections", Some("501"))]);
    admin.set_configs(Resource::Broker("2"), &[("max.connections", Some("502"))]);
    wait_until("both settings apply", || {
        max_connections(&mut admin, "1").as_deref() == Some("501")
            && max_connections(&mut client, "2").as_deref() == Some("502")
    });

    // KAFKA-16540: with eligible leader replicas, one broker cannot have a minimum of its own.
    let feature = "eligible.leader.replicas.version".to_owned();
    let update = FeatureUpdateKey { feature, max_version_level: 1, ..Default::default() };
    let request = UpdateFeaturesRequest { feature_updates: vec![update], ..Default::default() };
    assert_eq!(admin.request(&request, 0).unwrap().error_code, 0);
    let refused =
        client.alter_configs(Resource::Broker("2"), &[("min.insync.replicas", Some("2"))]);
    assert_eq!(refused.error_code, ErrorCode::InvalidConfig.code());

    // The controller can keep or remove the cordons of a stopped broker, and cannot add any.
    let log_dir = dir.path().join("3").display().to_string();
    let both = format!("{log_dir},{log_dir}/");
    second.connect().set_configs(Resource::Broker("3"), &[("cordoned.log.dirs", Some(&both))]);
    assert!(second.stop());
    let codes = [&both, &log_dir, &both, ""].map(|value| {
        admin.alter_configs(Resource::Broker("3"), &[("cordoned.log.dirs", Some(value))]).error_code
    });
    assert_eq!(codes, [0, 0, ErrorCode::InvalidConfig.code(), 0]);

    wait_until("version 0 reports the replica that is down", || {
        let is_reported = |partition: &MetadataResponsePartition| {
            partition.error_code == ErrorCode::ReplicaNotAvailable.code()
                && partition.replica_nodes == [2]
        };
        partitions(&mut client, 0).iter().all(is_reported)
    });
    assert!(
        partitions(&mut client, 1)
            .iter()
            .all(|partition| partition.error_code == 0 && partition.replica_nodes.len() == 2)
    );

    wait_until("new connections work", || failover_findings(&mut client).is_empty());

    // Without a controller the offsets topic cannot be created, and the connection stays usable.
    controller.kill();
    let request = requests::find_coordinator(requests::GROUP_KEY, "g");
    let response = client.request(&request, 3).unwrap();
    assert_eq!(response.error_code, ErrorCode::CoordinatorNotAvailable.code());
    assert_eq!(partitions(&mut client, 1).len(), 3);
    assert!(failover_findings(&mut client).contains(&format!("CONTROLLER://{quorum}")));
}
