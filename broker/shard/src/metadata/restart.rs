//! Decides whether the next node may be restarted. `/insync` and `/caughtup` report the result.

use std::sync::Arc;

use millrace_io::ShardId;
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

use crate::context::Context;
use crate::metadata::Metadata;

impl Metadata {
    /// Publishes for the admin port what blocks a restart. Only shard 0 of a cluster node does so.
    pub(crate) fn publish_restart_blocker(&self, cx: &Context) {
        if cx.id != ShardId(0) || !cx.has_peers {
            return;
        }

        let blocker = partition_blocker(cx)
            .or_else(|| self.quorum_blocker(cx))
            .or_else(|| self.pending_vote_blocker(cx));
        cx.counters.restart_blocker.publish(Arc::new(blocker));
    }

    /// Returns the reason why the quorum cannot spare a voter now, if there is one.
    fn quorum_blocker(&self, cx: &Context) -> Option<String> {
        let quorum = self.quorum_log()?.quorum();
        if quorum.leader().is_none() {
            return Some("the cluster has no active controller".to_owned());
        }

        let voters = &quorum.voters().all;
        let down: Vec<_> = voters.iter().filter(|voter| !self.is_voting(cx, voter)).collect();
        let first = down.first()?.id;
        let has_spare = voters.len() - down.len() > quorum.voters().majority();
        if has_spare {
            return None;
        }
        Some(format!("voter {first} is down, and the quorum cannot spare another voter"))
    }

    /// Nodes that use `--join` become voters a few seconds after they register. Until there are
    /// three voters, the controller must not be restarted.
    fn pending_vote_blocker(&self, cx: &Context) -> Option<String> {
        let drained = &cx.settings.drained_nodes;
        let nodes =
            cx.image.live_brokers().filter(|broker| !drained.contains(&broker.id.to_string()));
        // A node serves as soon as a heartbeat response unfences it. Until its image shows that,
        // the count lacks this node, and perhaps others.
        let own = cx.image.broker(BrokerId(cx.setup.node_id));
        let may_have_three_nodes = nodes.count() >= 3 || own.is_some_and(|broker| broker.fenced);

        let voters = self.quorum_log().map_or(0, |log| log.quorum().voters().all.len());
        let is_pending = cx.setup.manages_own_quorum() && voters < 3 && may_have_three_nodes;
        if !is_pending {
            return None;
        }
        Some("the quorum has fewer than three voters".to_owned())
    }

    /// Whether a voter is running with the metadata directory that the voter set records.
    fn is_voting(&self, cx: &Context, voter: &Voter) -> bool {
        let is_unfenced = cx.image.broker(voter.id).map(|broker| !broker.fenced);
        match self.probes.directory_of(voter.id) {
            Some(directory) => voter.directory_id == Uuid::ZERO || voter.directory_id == directory,
            // Apache Kafka and older versions do not identify themselves.
            // A voter that is no registered broker counts as running in a quorum of controllers.
            None => is_unfenced.unwrap_or_else(|| cx.setup.controller_role().is_some()),
        }
    }

    /// Whether this node is in the ISRs of its partitions, and no longer waits to become a voter.
    /// It ignores partitions without a leader, which may never get one, and replicas that are being
    /// added, which were not in sync before the restart.
    fn is_caught_up(&self, cx: &Context) -> bool {
        let own_id = BrokerId(cx.setup.node_id);
        let wants_vote = self.quorum_log().is_some_and(|log| log.quorum().wants_vote());
        if self.is_vote_due(cx) || (wants_vote && self.pending_vote_blocker(cx).is_some()) {
            return false;
        }

        let partitions = cx.image.topics().flat_map(|topic| topic.partitions());
        partitions
            .filter(|partition| {
                partition.leader != BrokerId::NONE && partition.replicas.contains(&own_id)
            })
            .all(|partition| {
                partition.isr.contains(&own_id) || partition.adding_replicas.contains(&own_id)
            })
    }

    /// Updates the gauges of the health checks, after a check of this shard's replicas.
    pub(crate) fn on_replicas_counted(&self, cx: &Context, out_of_sync: u64) {
        // A vote that the quorum awaits from this node counts as a replica that is out of sync.
        cx.counters.replicas_out_of_sync.set(out_of_sync + u64::from(self.is_vote_due(cx)));
        // The gauge stays at 1 once the node has caught up after its start.
        if cx.id == ShardId(0) && cx.is_serving() && cx.counters.caught_up.get() == 0 {
            cx.counters.caught_up.set(u64::from(!cx.has_peers || self.is_caught_up(cx)));
        }

        if cx.id == ShardId(0) && cx.has_peers {
            let partitions = cx.image.topics().flat_map(|topic| topic.partitions());
            let leaderless = partitions.filter(|partition| partition.leader == BrokerId::NONE);
            cx.counters.partitions_leaderless.set(leaderless.count() as u64);
            self.publish_restart_blocker(cx);
        }
    }
}

/// Returns the reason why the cluster's partitions cannot spare a broker now, if there is one.
fn partition_blocker(cx: &Context) -> Option<String> {
    let partitions = cx.image.topics().flat_map(|topic| topic.partitions());
    let count = partitions
        .filter(|partition| {
            partition.leader == BrokerId::NONE || partition.isr.len() < partition.replicas.len()
        })
        .count();
    if count == 0 {
        return None;
    }
    Some(format!("{count} partitions of the cluster are under-replicated or offline"))
}
