//! Authorization of share fetches and of the share coordinator's APIs.

use millrace_authorizer::{Operation, ResourceKind};
use millrace_client::share::ShareSession;
use millrace_net::ErrorCode;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_wire::PartitionId;

use super::{CLUSTER_DENIED, allow, open, start};
use crate::share_fetch::{GROUP, create_queue, initialization};

#[test]
fn a_share_fetch_needs_the_group_and_the_topic_and_the_state_needs_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");
    let topic = create_queue(&mut admin, 1, 0);
    let mut session = ShareSession::new(GROUP, "m");
    session.assign([PartitionId::new(topic, 0)]);
    session.max_wait_ms = 0;
    let mut errors = || {
        let response = user.request(&session.fetch_request(), 2).unwrap();
        session.on_fetch(response).errors
    };

    assert_eq!(errors(), [ErrorCode::GroupAuthorizationFailed]);
    allow(&mut admin, Operation::Read, ResourceKind::Group, GROUP);
    assert_eq!(errors(), [ErrorCode::TopicAuthorizationFailed]);
    allow(&mut admin, Operation::Read, ResourceKind::Topic, "jobs");
    assert_eq!(errors(), []);

    let response = user.request(&initialization(topic, 0, 0), 0).unwrap();
    assert_eq!(response.results[0].partitions[0].error_code, CLUSTER_DENIED);

    let find = FindCoordinatorRequest {
        key_type: 2,
        coordinator_keys: vec![format!("{GROUP}:{topic}:0")],
        ..Default::default()
    };
    assert_eq!(user.request(&find, 6).unwrap().coordinators[0].error_code, CLUSTER_DENIED);
}
