//! The tuner on a cluster that lacks a node.

use crate::support::{Cluster, wait_until};

#[test]
fn the_tuner_names_a_node_that_is_down() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.node_mut(3).stop();

    wait_until("the node is named", || {
        let output = cluster.node(1).command("tune check").output();
        String::from_utf8_lossy(&output.unwrap().stderr).contains("broker 3 is left out: it is not")
    });
}
