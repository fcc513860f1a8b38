//! Measures how long a plan for 100,000 partitions takes after a cluster has grown by a third.
//!
//! ```text
//! cargo run --release -p millrace-balance --example plan
//! ```

use std::time::Instant;

use millrace_balance::{Cluster, Disk, Goal, Node, Partition, Scope, plan};
use millrace_replication::BrokerId;
use millrace_replication::random::Random;

const PARTITIONS: usize = 100_000;
const GOAL: Goal = Goal { scope: Scope::Balance, replicas_min: 1, is_manual: false };

/// Returns a cluster with three racks, or none. With 20 or 100 nodes, the racks are unequal. Only
/// the first three quarters of the nodes have replicas.
fn cluster(nodes: i32, has_racks: bool, topics: usize) -> Cluster {
    let node = |id| Node {
        rack: has_racks.then(|| format!("rack-{}", id % 3)),
        disks: vec![Disk { total: 1 << 56, free: 1 << 55, ..Disk::default() }],
        ..Node::new(BrokerId(id))
    };
    let mut cluster = Cluster { nodes: (0..nodes).map(node).collect(), partitions: Vec::new() };

    let mut random = Random::new(1);
    for topic in 0..topics {
        // Each topic has its own least partition size, from 1 MiB to 2 GiB.
        let scale = 1 << (20 + random.u32() % 12);
        for _ in 0..PARTITIONS / topics {
            let first = (random.u32() >> 2).cast_signed();
            let replicas = (first..first + 3).map(|id| BrokerId(id % (nodes / 4 * 3))).collect();
            let bytes = Some(scale + random.u64() % scale);
            let traffic = Some(random.u64() % scale / 1_000);
            cluster.partitions.push(Partition {
                topic,
                replicas,
                bytes,
                traffic,
                is_pinned: false,
            });
        }
    }
    cluster
}

#[expect(clippy::disallowed_methods, reason = "the example measures time")]
fn main() {
    println!("nodes  racks  topics    ms   moves  bytes moved  moves of a second plan");
    for (nodes, has_racks) in [(4, false), (20, true), (100, false), (100, true)] {
        for topics in [1, 1_000, 25_000, PARTITIONS] {
            let mut cluster = cluster(nodes, has_racks, topics);
            let started = Instant::now();
            let first = plan(&cluster, GOAL);
            let ms = started.elapsed().as_millis();

            first.apply(&mut cluster);
            let total: u64 = cluster.loads().values().map(|load| load.bytes).sum();
            let percent = first.bytes() * 100 / total;
            let moves = first.moves.len();
            let further = plan(&cluster, GOAL).moves.len();
            println!(
                "{nodes:5}  {has_racks:5} {topics:7} {ms:5} {moves:7} {percent:11}% {further:6}"
            );
        }
    }
}
