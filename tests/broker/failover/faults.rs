//! The changes to a cluster's settings, credentials and links from which a seed chooses.

use millrace_replication::random::Random;

use super::site::NODES;

pub(super) const HARMFUL_KINDS: u64 = 10;

pub(super) const WITHOUT_NODE_USER: &str = "sasl.jaas.config=\
    org.apache.kafka.common.security.plain.PlainLoginModule required username=node password=node \
    user_admin=admin user_shipper=shipper;";
const OTHER_SHIPPER_PASSWORD: &str = "sasl.jaas.config=\
    org.apache.kafka.common.security.plain.PlainLoginModule required username=node password=node \
    user_admin=admin user_node=node user_shipper=other;";

/// A node is named by its position in the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// One node starts with this further line in its file.
    Setting { node: usize, line: &'static str },
    /// All nodes start with this further line.
    CommonSetting { line: &'static str },
    /// The file of a running node gets this further line.
    Edit { node: usize, line: &'static str },
    /// The same, and the node then restarts.
    EditAndRestart { node: usize, line: &'static str },
    /// New connections from one node to another fail.
    Firewall { from: usize, to: usize },
    /// Large packets from one node to another are lost.
    SmallMtu { from: usize, to: usize, bytes: usize },
}

impl Fault {
    /// Returns a change after which the cluster still survives.
    pub(super) fn harmless(random: &mut Random) -> Self {
        let node = any_node(random);
        let choices = [
            Self::Setting { node, line: "num.partitions=2" },
            Self::Setting { node, line: "log.retention.ms=604800000" },
            Self::Setting { node, line: "super.users=User:shipper;User:node;User:admin" },
            Self::Setting { node, line: "message.max.bytes=3000000" },
            Self::Edit { node, line: "log.segment.bytes=50000000" },
        ];
        pick(random, &choices)
    }

    /// Returns a fault of this kind, or `None` from [`HARMFUL_KINDS`] on.
    pub(super) fn harmful(kind: u64, random: &mut Random) -> Option<Self> {
        let node = any_node(random);
        let to = (node + pick(random, &[1, 2])) % NODES;
        let sizes = ["message.max.bytes=500000", "socket.request.max.bytes=500000"];
        let rules = [
            "log.message.timestamp.before.max.ms=60000",
            "auto.create.topics.enable=false",
            "group.max.session.timeout.ms=7000",
        ];
        let lockouts = ["super.users=User:admin;User:shipper", WITHOUT_NODE_USER];
        let spareless =
            ["offsets.topic.replication.factor=1", "offsets.topic.replication.factor=2"];

        let faults = [
            Self::Setting { node, line: pick(random, &sizes) },
            Self::Setting { node, line: pick(random, &rules) },
            Self::Setting { node, line: "super.users=User:admin;User:node" },
            Self::Setting { node, line: OTHER_SHIPPER_PASSWORD },
            Self::CommonSetting { line: pick(random, &spareless) },
            Self::Edit { node, line: pick(random, &lockouts) },
            Self::EditAndRestart { node, line: pick(random, &lockouts) },
            Self::Firewall { from: node, to },
            Self::SmallMtu { from: node, to, bytes: 1_400 },
            Self::SmallMtu { from: node, to, bytes: 4_000 },
        ];
        faults.get(usize::try_from(kind).unwrap()).copied()
    }
}

pub(super) fn any_node(random: &mut Random) -> usize {
    random.u32() as usize % NODES
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.u32() as usize % choices.len()]
}
