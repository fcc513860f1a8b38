//! A node's report names all topics and groups, so only other nodes may request all of it.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_net::messages::api_versions::{ApiVersionsRequest, NodeReport};
use millrace_shard::metrics::report::ReportKind;

use super::{CLUSTER_DENIED, allow, open, start};
use crate::support::Connection;

/// Requests the node's report, which is a Millrace extension of ApiVersions.
fn request(connection: &mut Connection, kind: ReportKind) -> (i16, NodeReport) {
    let request = ApiVersionsRequest {
        client_software_name: "test".to_owned(),
        client_software_version: "1".to_owned(),
        wants_report: kind == ReportKind::Figures,
        wants_health: kind == ReportKind::Health,
        wants_details: kind == ReportKind::Details,
        wants_host: kind == ReportKind::Host,
        wants_usage: kind == ReportKind::Usage,
        ..Default::default()
    };
    let response = connection.request(&request, 3).unwrap();
    (response.error_code, response.report)
}

#[test]
fn the_failover_checks_need_a_login_and_describe_configs() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut user = open(broker.address, "some");
    let request = ApiVersionsRequest {
        client_software_name: "millrace-failover-check".to_owned(),
        client_software_version: "1".to_owned(),
        ..Default::default()
    };

    for connection in [&mut broker.connect(), &mut user] {
        assert_eq!(connection.request(&request, 3).unwrap().error_code, CLUSTER_DENIED);
    }

    let mut admin = open(broker.address, "admin");
    allow(&mut admin, Operation::DescribeConfigs, ResourceKind::Cluster, CLUSTER_NAME);
    let report = user.request(&request, 3).unwrap().report;
    assert!(!report.release.is_empty() && report.findings.is_empty(), "{report:?}");
}

#[test]
fn a_report_needs_a_login_and_the_permission_for_its_kind() {
    let dir = tempfile::tempdir().unwrap();
    // Even as a super user, a client that has not logged in must be denied.
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");

    let denied = (CLUSTER_DENIED, NodeReport::default());
    for kind in [ReportKind::Health, ReportKind::Figures, ReportKind::Details] {
        assert_eq!(request(&mut broker.connect(), kind), denied);
        assert_eq!(request(&mut user, kind), denied);
    }

    allow(&mut admin, Operation::Describe, ResourceKind::Cluster, CLUSTER_NAME);
    let (_, health) = request(&mut user, ReportKind::Health);
    assert!(health.is_serving && health.log_dirs.is_empty() && health.settings.is_empty());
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

    for (name, operation) in [
        ("millrace-logins", Operation::Describe),
        ("millrace-peer-check", Operation::ClusterAction),
    ] {
        let request = ApiVersionsRequest {
            client_software_name: name.to_owned(),
            client_software_version: "1".to_owned(),
            ..Default::default()
        };
        for connection in [&mut broker.connect(), &mut user] {
            assert_eq!(
                connection.request(&request, 3).unwrap().error_code,
                CLUSTER_DENIED,
                "{name}"
            );
        }

        allow(&mut admin, operation, ResourceKind::Cluster, CLUSTER_NAME);
        assert!(!user.request(&request, 3).unwrap().report.settings.is_empty(), "{name}");
    }
}
