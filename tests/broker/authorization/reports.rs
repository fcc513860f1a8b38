//! A node's report names all topics and groups, so only other nodes may request all of it.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_net::ApiKey;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_status::previous::PreviousRequest;
use millrace_status::protocol::{ReportKind, StatusResponse};
use millrace_status::report::NodeReport;

use super::{CLUSTER_DENIED, allow, open, start};
use crate::support::Connection;

fn greeting() -> ApiVersionsRequest {
    ApiVersionsRequest {
        client_software_name: "test".to_owned(),
        client_software_version: "1".to_owned(),
        ..Default::default()
    }
}

fn request(connection: &mut Connection, kind: ReportKind) -> (i16, NodeReport) {
    let response = StatusResponse::from(connection.request(&kind.request(), 0).unwrap());
    (response.error_code, response.report.unwrap_or_default())
}

#[test]
fn the_failover_checks_need_describe_configs() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut user = open(broker.address, "some");

    assert_eq!(request(&mut user, ReportKind::Failover).0, CLUSTER_DENIED);

    let mut admin = open(broker.address, "admin");
    allow(&mut admin, Operation::DescribeConfigs, ResourceKind::Cluster, CLUSTER_NAME);
    let (_, report) = request(&mut user, ReportKind::Failover);
    assert!(!report.release.is_empty() && report.findings.is_empty(), "{report:?}");
}

#[test]
fn the_requests_of_the_previous_version_need_the_same_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);

    for kind in [ReportKind::Health, ReportKind::Figures, ReportKind::Failover] {
        let request = PreviousRequest::new(&kind.request(), greeting()).unwrap();
        for mut connection in [broker.connect(), open(broker.address, "some")] {
            assert_eq!(
                connection.request(&request, 3).unwrap().error_code,
                CLUSTER_DENIED,
                "{kind:?}"
            );
        }
        assert!(
            open(broker.address, "admin").request(&request, 3).unwrap().report.is_some(),
            "{kind:?}"
        );
    }
}

#[test]
fn node_status_is_listed_only_for_a_client_that_knows_it() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);

    for lists_node_status in [false, true] {
        let request = ApiVersionsRequest { lists_node_status, ..greeting() };
        let apis = broker.connect().request(&request, 3).unwrap().api_keys;
        assert_eq!(
            apis.iter().any(|api| api.api_key == ApiKey::NodeStatus.code()),
            lists_node_status
        );
    }
}

#[test]
fn a_report_needs_a_login_and_the_permission_for_its_kind() {
    let dir = tempfile::tempdir().unwrap();
    // Even as a super user, a client that has not logged in loses its connection.
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");

    let denied = (CLUSTER_DENIED, NodeReport::default());
    for kind in ReportKind::ALL {
        assert!(broker.connect().request(&kind.request(), 0).is_err(), "{kind:?}");
        assert_eq!(request(&mut user, kind), denied);
    }

    allow(&mut admin, Operation::Describe, ResourceKind::Cluster, CLUSTER_NAME);
    let (_, health) = request(&mut user, ReportKind::Health);
    assert!(health.is_serving && health.log_dirs.is_empty() && health.settings.is_empty());
    assert!(request(&mut user, ReportKind::Storage).1.storage.is_some());
    assert_eq!(request(&mut user, ReportKind::Figures), denied);
    assert_eq!(request(&mut user, ReportKind::Details), denied);
    assert_eq!(request(&mut user, ReportKind::Host), denied);
    assert_eq!(request(&mut user, ReportKind::Usage), denied);

    allow(&mut admin, Operation::DescribeConfigs, ResourceKind::Cluster, CLUSTER_NAME);
    assert_eq!(request(&mut user, ReportKind::Host).1.host.directories.len(), 1);
    assert!(!request(&mut user, ReportKind::Usage).1.usage.shards.is_empty());

    allow(&mut admin, Operation::ClusterAction, ResourceKind::Cluster, CLUSTER_NAME);
    assert!(!request(&mut user, ReportKind::Details).1.settings.is_empty());
    assert_eq!(request(&mut user, ReportKind::Figures).1.log_dirs.len(), 1);
}

#[test]
fn the_reports_of_users_and_of_common_settings_need_their_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");

    for kind in [ReportKind::Logins, ReportKind::Peer] {
        assert_eq!(request(&mut user, kind).0, CLUSTER_DENIED, "{kind:?}");
    }

    allow(&mut admin, Operation::Describe, ResourceKind::Cluster, CLUSTER_NAME);
    assert!(!request(&mut user, ReportKind::Logins).1.logins.is_empty());
    assert_eq!(request(&mut user, ReportKind::Peer).0, CLUSTER_DENIED);

    allow(&mut admin, Operation::ClusterAction, ResourceKind::Cluster, CLUSTER_NAME);
    assert!(!request(&mut user, ReportKind::Peer).1.peer.unwrap().settings.is_empty());
}
