//! A node's report names all topics and groups, so only other nodes may request it.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_net::messages::api_versions::{ApiVersionsRequest, NodeReport};

use super::{CLUSTER_DENIED, allow, open, start};
use crate::support::Connection;

/// Requests the node's report, which is a Millrace extension of ApiVersions.
fn request(connection: &mut Connection) -> (i16, NodeReport) {
    let request = ApiVersionsRequest {
        client_software_name: "test".to_owned(),
        client_software_version: "1".to_owned(),
        wants_report: true,
        ..Default::default()
    };
    let response = connection.request(&request, 3).unwrap();
    (response.error_code, response.report)
}

#[test]
fn a_report_needs_a_login_and_cluster_action() {
    let dir = tempfile::tempdir().unwrap();
    // Even as a super user, a client that has not logged in must be denied.
    let broker = start(dir.path(), &["super.users=User:admin;User:ANONYMOUS"]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");

    let denied = (CLUSTER_DENIED, NodeReport::default());
    assert_eq!(request(&mut broker.connect()), denied);
    assert_eq!(request(&mut user), denied);

    allow(&mut admin, Operation::ClusterAction, ResourceKind::Cluster, CLUSTER_NAME);
    assert_eq!(request(&mut user).1.log_dirs.len(), 1);
}
