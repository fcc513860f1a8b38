//! A node's report names all topics and groups, so only other nodes may request all of it.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_status::protocol::{ReportKind, StatusRequest};
use millrace_status::report::NodeReport;

use super::{CLUSTER_DENIED, allow, open, start};
use crate::support::Connection;

fn request(connection: &mut Connection, kind: ReportKind) -> (i16, NodeReport) {
    let greeting = ApiVersionsRequest {
        client_software_name: "test".to_owned(),
        client_software_version: "1".to_owned(),
        ..Default::default()
    };
    let response = connection.request(&StatusRequest::new(kind).within(greeting), 3).unwrap();
    (response.error_code, response.report.unwrap_or_default())
}

#[test]
fn the_failover_checks_need_a_login_and_describe_configs() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut user = open(broker.address, "some");

    for connection in [&mut broker.connect(), &mut user] {
        assert_eq!(request(connection, ReportKind::Failover).0, CLUSTER_DENIED);
    }

    let mut admin = open(broker.address, "admin");
    allow(&mut admin, Operation::DescribeConfigs, ResourceKind::Cluster, CLUSTER_NAME);
    let (_, report) = request(&mut user, ReportKind::Failover);
    assert!(!report.release.is_empty() && report.findings.is_empty(), "{report:?}");
}

#[test]
fn the_requests_of_the_previous_version_need_the_same_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["super.users=User:admin"]);

    for (software, previous_figures) in [("millrace", true), ("millrace-failover-check", false)] {
        let request = ApiVersionsRequest {
            client_software_name: software.to_owned(),
            client_software_version: "1".to_owned(),
            previous_figures,
            ..Default::default()
        };
        let response = |user| open(broker.address, user).request(&request, 3).unwrap();
        assert_eq!(response("some").error_code, CLUSTER_DENIED, "{software}");

        // A report takes the place of the list of APIs.
        let granted = response("admin");
        assert!(granted.error_code == 0 && granted.api_keys.is_empty(), "{software}");
    }
}

#[test]
fn a_report_needs_a_login_and_the_permission_for_its_kind() {
    let dir = tempfile::tempdir().unwrap();
    // Even as a super user, a client that has not logged in must be denied.
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");

    let denied = (CLUSTER_DENIED, NodeReport::default());
    for kind in ReportKind::ALL {
        assert_eq!(request(&mut broker.connect(), kind), denied);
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
fn the_reports_of_users_and_of_common_settings_need_a_login_and_their_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");

    for kind in [ReportKind::Logins, ReportKind::Peer] {
        for connection in [&mut broker.connect(), &mut user] {
            assert_eq!(request(connection, kind).0, CLUSTER_DENIED, "{kind:?}");
        }
    }

    allow(&mut admin, Operation::Describe, ResourceKind::Cluster, CLUSTER_NAME);
    assert!(!request(&mut user, ReportKind::Logins).1.logins.is_empty());
    assert_eq!(request(&mut user, ReportKind::Peer).0, CLUSTER_DENIED);

    allow(&mut admin, Operation::ClusterAction, ResourceKind::Cluster, CLUSTER_NAME);
    assert!(!request(&mut user, ReportKind::Peer).1.peer.unwrap().settings.is_empty());
}
