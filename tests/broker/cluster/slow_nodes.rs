//! What an operator sees of a follower that stops. The simulator checks the times and the traps.

use std::process::Command;
use std::time::Duration;

use millrace_engine::ProducerStamp;

use crate::support::{Cluster, MILLRACE, PLACED, batch, metrics, wait_until};

#[test]
fn paused_follower_leaves_the_isr_early_is_reported_and_returns() {
    // An explicit session keeps the controller from fencing the silent follower.
    let mut cluster = Cluster::start_with(3, &["--set", "broker.session.timeout.ms=600000"]);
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
        metrics(&leader.admin()).contains("millrace_follower_slow_delay_seconds{follower=\"3\"}")
    });
    let doctor = ["doctor", "-b", &leader.address.to_string(), "--admin", &leader.admin()];
    wait_until("doctor names the follower", || {
        let output = Command::new(MILLRACE).args(doctor).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("broker 3 has been slow for")
    });

    cluster.node_mut(3).resume();
    cluster.node(1).wait_for_log("broker 3 keeps up again");
    cluster.client().await_replicas(PLACED);
}
