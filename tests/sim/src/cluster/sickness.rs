//! Stalled disks, stalled shards and unreachable brokers.
//!
//! The mixed scenario injects them among its other faults. [`Scenario::Sickness`] injects one into a
//! healthy cluster that has the default timeouts, and checks these rules:
//!
//! - After 15 s, the sick node is in no ISR and does not lead the quorum, until it recovers.
//! - Producers then get acknowledgements, and no healthy broker is fenced.
//! - While shard 0 runs, the node keeps the partition of which it has the only replica.

use millrace_io::ShardId;
use millrace_quorum::RoleName;
use millrace_requests as requests;
use millrace_shard::setup::Setup;
use millrace_world::DiskStall;

use super::controller::partitions_of;
use super::node::id_of;
use super::script::Script as _;
use super::terms::{Control, Parameters, Scenario};
use super::topics::assigned_topic;
use super::{Cluster, MS, SECOND};
use crate::moves::LOG_DIRS;

const HANDOVER_NS: u64 = 15 * SECOND;
/// How long the rules are checked after that.
const OBSERVATION_NS: u64 = 5 * SECOND;
const UNREPLICATED_TOPIC: &str = "unreplicated";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Disk { blocks_shards: bool },
    Shard(ShardId),
    Unreachable,
}

/// Restores the default session for the checked scenario. Elsewhere, some seeds get a timeout that
/// short stalls exceed.
pub(super) fn adjust_settings(terms: Parameters, settings: &mut Vec<(&'static str, String)>) {
    if terms.scenario == Scenario::Sickness {
        settings.retain(|(name, _)| !name.starts_with("broker."));
    } else if terms.scenario == Scenario::Mixed && terms.seed.is_multiple_of(3) {
        settings.push(("millrace.stall.timeout.ms", "700".to_owned()));
    }
}

/// Gives the sickness scenario the default timeouts instead of the short ones of other runs.
pub(super) fn adjust_setup(terms: Parameters, setup: &mut Setup) {
    if terms.scenario != Scenario::Sickness {
        return;
    }
    setup.replicas.lag_ms_max = 30_000;

    // The model of Kafka's controller has a fixed, short session.
    if terms.control != Control::Played
        && let Some(membership) = &mut setup.membership
    {
        membership.heartbeat_ms = 2_000;
    }
}

impl Cluster {
    pub(super) fn stall_any_node(&mut self, until: u64) {
        let index = self.rng.index(self.terms.nodes);
        self.inject_sickness(index, until);
    }

    /// Makes a node unreachable, or stalls one of its shards or disks, up to the time `until`.
    fn inject_sickness(&mut self, index: usize, until: u64) -> Fault {
        let node = &mut self.nodes[index];
        node.stalled_until = node.stalled_until.max(until);

        match self.rng.below(4) {
            // The model controller, like Kafka's, ignores reports that a broker is unreachable.
            0 if self.terms.control != Control::Played && index < self.terms.brokers() => {
                if self.terms.scenario == Scenario::Sickness && self.rng.chance_per_mille(500) {
                    self.network.drop_large_responses(index, until);
                } else {
                    self.block_listener(index, until);
                }
                Fault::Unreachable
            }
            1 => {
                let shard = ShardId(node.world.shard_count() - 1);
                node.world.stall_shard(shard, until);
                Fault::Shard(shard)
            }
            _ => {
                let dir = LOG_DIRS
                    [usize::from(self.terms.has_moves && self.rng.chance_per_mille(500))]
                .into();
                let blocks_shards = self.rng.chance_per_mille(400);
                node.world.stall_disk(DiskStall { dir, until, blocks_shards });
                Fault::Disk { blocks_shards }
            }
        }
    }

    /// Stalls one node or makes it unreachable, and checks that the others take over its work.
    pub(super) fn play_sickness(&mut self) -> Result<(), String> {
        // The first node is spared if it is the only controller.
        let first = usize::from(self.terms.control == Control::First);
        let any = first + self.rng.index(self.terms.brokers() - first);
        let victim = match self.quorum_leader() {
            Some(leader) if self.rng.chance_per_mille(400) && leader >= first => leader,
            _ => any,
        };
        if self.terms.control != Control::Played && self.rng.chance_per_mille(500) {
            self.create_unreplicated_topic(victim)?;
        }

        let until = self.now + HANDOVER_NS + OBSERVATION_NS;
        let fault = self.inject_sickness(victim, until);
        let describe =
            |violation| format!("sick node {} with {fault:?}: {violation}", id_of(victim));
        self.run(HANDOVER_NS)?;

        let acknowledged = self.client.acknowledged();
        while self.now < until {
            self.check_handover(victim, fault).map_err(describe)?;
            self.run(50 * MS)?;
        }
        if self.client.acknowledged() == acknowledged {
            return Err(describe("producers make no progress"));
        }
        Ok(())
    }

    /// Checks that healthy nodes have taken over from the `victim`, wherever that is possible.
    fn check_handover(&self, victim: usize, fault: Fault) -> Result<(), &'static str> {
        let id = id_of(victim);
        if partitions_of(self.image()).any(|partition| partition.isr.contains(&id)) {
            return Err("it is still in an ISR");
        }
        if self.image().brokers().any(|broker| broker.fenced && broker.id != id) {
            return Err("a healthy broker is fenced");
        }

        // A controller listener is reachable although the broker's listener is not.
        let may_control = fault == Fault::Unreachable && self.terms.control == Control::Configured;
        let others = self.nodes.iter().filter(|node| node.index != victim || may_control);
        let has_leader =
            others.filter_map(|node| node.quorum()).any(|quorum| quorum.role() == RoleName::Leader);
        if matches!(self.terms.control, Control::Joined | Control::Configured) && !has_leader {
            return Err("no healthy node leads the quorum");
        }

        // While its shard 0 runs, the node must keep leading a partition with no other replica.
        let may_be_silent =
            matches!(fault, Fault::Shard(ShardId(0)) | Fault::Disk { blocks_shards: true });
        let unreplicated =
            self.image().topic(UNREPLICATED_TOPIC).and_then(|topic| topic.partition(0));
        if unreplicated.is_some_and(|partition| partition.leader != id) && !may_be_silent {
            return Err("its last replica is offline");
        }
        Ok(())
    }

    fn create_unreplicated_topic(&mut self, index: usize) -> Result<(), String> {
        let topic = assigned_topic(UNREPLICATED_TOPIC, [[index]]);
        self.call_node(0, &requests::create_topic(topic), 5).map(drop)
    }
}
