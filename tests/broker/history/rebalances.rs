//! The default log tells why a group of any type rebalances.

use millrace_net::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use millrace_net::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;
use millrace_net::messages::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest, Subtopology, Topology,
};

use super::{await_line, flush_log, lines_with, start_cluster, stop};
use crate::support::{ANY_PORT, Broker, Connection, wait_for, wait_until, with_settings};

const TYPES: [&str; 4] = ["classic", "consumer", "share", "streams"];

/// Returns the settings with which a silent member is soon removed.
fn settings() -> Vec<String> {
    let common = [
        "group.min.session.timeout.ms=1",
        "group.initial.rebalance.delay.ms=0",
        "offsets.topic.num.partitions=1",
        "share.coordinator.state.topic.num.partitions=1",
    ];
    let times = [
        "min.heartbeat.interval.ms=50",
        "heartbeat.interval.ms=50",
        "min.session.timeout.ms=200",
        "session.timeout.ms=200",
    ];
    let [_classic, newer_types @ ..] = TYPES;
    let times =
        newer_types.iter().flat_map(|kind| times.map(|time| format!("group.{kind}.{time}")));
    times.chain(common.map(str::to_owned)).collect()
}

/// Joins the group that is named after its type, and returns the error code.
fn join(broker: &Broker, kind: &str) -> i16 {
    let mut connection = Connection::open_as(broker.address, "worker").unwrap();
    let group_id = kind.to_owned();
    let member_id = "m".to_owned();
    let topics = vec!["t".to_owned()];
    let rebalance_timeout_ms = 60_000;

    match kind {
        "classic" => {
            let request = JoinGroupRequest {
                group_id,
                group_instance_id: Some(member_id),
                session_timeout_ms: 200,
                rebalance_timeout_ms,
                protocol_type: "test".to_owned(),
                protocols: vec![JoinGroupRequestProtocol {
                    name: "p".to_owned(),
                    ..Default::default()
                }],
                reason: Some("just started".to_owned()),
                ..Default::default()
            };
            connection.request(&request, 9).unwrap().error_code
        }
        "consumer" => {
            let request = ConsumerGroupHeartbeatRequest {
                group_id,
                member_id,
                rebalance_timeout_ms,
                subscribed_topic_names: Some(topics),
                topic_partitions: Some(Vec::new()),
                ..Default::default()
            };
            connection.request(&request, 1).unwrap().error_code
        }
        "share" => {
            let request = ShareGroupHeartbeatRequest {
                group_id,
                member_id,
                subscribed_topic_names: Some(topics),
                ..Default::default()
            };
            connection.request(&request, 1).unwrap().error_code
        }
        _ => {
            let subtopology = Subtopology {
                subtopology_id: "0".to_owned(),
                source_topics: topics,
                ..Default::default()
            };
            let request = StreamsGroupHeartbeatRequest {
                group_id,
                member_id,
                rebalance_timeout_ms,
                topology: Some(Topology { epoch: 0, subtopologies: vec![subtopology] }),
                process_id: Some("p".to_owned()),
                active_tasks: Some(Vec::new()),
                standby_tasks: Some(Vec::new()),
                warmup_tasks: Some(Vec::new()),
                ..Default::default()
            };
            connection.request(&request, 0).unwrap().error_code
        }
    }
}

/// Lets a member of each type join and fall silent.
fn check_rebalances(nodes: &[&Broker]) {
    nodes[0].connect().create_topic("t", 1, &[]);
    let coordinators =
        TYPES.map(|kind| wait_for(kind, || nodes.iter().find(|node| join(node, kind) == 0)));

    for (kind, node) in TYPES.into_iter().zip(coordinators) {
        let group = format!("group={kind} group_type={kind}");
        for message in [
            "rebalances because a member joined",
            "lost a member because a member sent no heartbeat",
            "rebalances because a member sent no heartbeat",
        ] {
            await_line(node, &[message, &group, "member=m", "client_id=worker address=127.0.0.1"]);
        }
        let series = format!(r#"millrace_group_rebalances_total{{type="{kind}"}}"#);
        wait_until(&series, || node.sample(&series) == 2);
    }
    await_line(coordinators[0], &[r#"client_reason="just started""#]);
}

#[test]
fn a_single_node_tells_why_a_group_rebalances_and_repeats_nothing_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let settings = settings();
    let arguments = with_settings(&[], &settings.iter().map(String::as_str).collect::<Vec<_>>());
    let mut broker = Broker::start(dir.path(), &arguments);
    check_rebalances(&[&broker]);
    stop(&mut broker);

    let broker = Broker::start(dir.path(), &arguments);
    wait_for("the groups are loaded", || (join(&broker, "classic") == 0).then_some(()));
    flush_log(&broker);
    let mut events = lines_with(&broker, &["event="]);
    events.retain(|line| !line.contains("group=classic"));
    assert_eq!(events, [""; 0]);
}

#[test]
fn a_cluster_tells_why_a_group_rebalances() {
    let settings = settings();
    let settings: Vec<_> = settings.iter().map(String::as_str).collect();
    let cluster = start_cluster(ANY_PORT, &settings);
    check_rebalances(&cluster.running().map(|node| &**node).collect::<Vec<_>>());
}
