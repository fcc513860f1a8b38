//! What an operator sees of a follower or a controller that stops. The simulator checks the times and the traps.

use std::time::Duration;

use millrace_engine::ProducerStamp;
use millrace_net::messages::produce::ProduceRequest;

use crate::support::{Cluster, PLACED, admin_get, batch, produce_request, wait_until};

#[test]
fn paused_follower_leaves_the_isr_early_is_reported_and_returns() {
    // An explicit session keeps the controller from fencing the silent follower.
    let mut cluster = Cluster::start(3, &["--set", "broker.session.timeout.ms=600000"]);
    cluster.client().create_topic_on(PLACED, &[1, 2, 3], &[("min.insync.replicas", "2")]);
    let client = cluster.node(1).client();
    let records = batch(ProducerStamp::default(), ["record"]);

    // The leader learns the usual delay from writes in many ticks, so this load is paced.
    for _ in 0..120 {
        client.append(PLACED, &records);
        std::thread::sleep(Duration::from_millis(30));
    }

    cluster.node_mut(3).pause();
    client.append(PLACED, &records);

    let leader = cluster.node(1);
    leader.wait_for_log("broker 3 is slow");
    client.await_state(PLACED, 1, 2);
    wait_until("the metrics name the follower", || {
        admin_get(&leader.admin(), "/metrics")
            .contains("millrace_follower_slow_delay_seconds{follower=\"3\"}")
    });
    let doctor = format!("doctor --admin {}", leader.admin());
    wait_until("doctor names the follower", || {
        let output = leader.command(&doctor).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("broker 3 has been slow for")
    });

    cluster.node_mut(3).resume();
    cluster.node(1).wait_for_log("broker 3 keeps up again");
    cluster.client().await_replicas(PLACED);
}

#[test]
fn leader_without_a_controller_acknowledges_only_what_its_follower_has() {
    let mut cluster = Cluster::start(5, &[]);
    let (controller, _) = cluster.quorum().unwrap();
    let replicas: Vec<i32> = (1..=5).filter(|id| *id != controller).take(2).collect();
    cluster.client().create_topic_on(PLACED, &replicas, &[]);
    let mut connection = cluster.node(replicas[0]).connect();
    let mut write = |timeout_ms| {
        let records = batch(ProducerStamp::default(), ["record"]);
        let request = ProduceRequest { acks: 1, timeout_ms, ..produce_request(PLACED, 0, records) };
        connection.request(&request, 9).unwrap().responses[0].partition_responses[0].error_code
    };
    assert_eq!(write(30_000), 0);

    for id in (1..=5).filter(|id| !replicas.contains(id)) {
        cluster.node_mut(id).pause();
    }
    cluster.node(replicas[0]).wait_for_log("event=lease_expired");
    assert_eq!(write(30_000), 0);

    cluster.node_mut(replicas[1]).pause();
    assert_eq!(write(100), millrace_net::ErrorCode::RequestTimedOut.code());
}

#[test]
fn topic_describe_shows_the_isr_after_its_wait_for_a_paused_follower() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.client().create_topic_on(PLACED, &[1, 2, 3], &[]);
    cluster.client().await_state(PLACED, 1, 3);
    let paused = if cluster.quorum().unwrap().0 == 3 { 2 } else { 3 };

    cluster.node_mut(paused).pause();
    let output =
        cluster.node(1).command(&format!("topic describe {PLACED} --json")).output().unwrap();

    let topics: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let isr = topics[0]["partitions"][0]["isr"].as_array().unwrap();
    assert!(!isr.contains(&paused.into()), "{isr:?}");
}
