//! Checks partitions, reassignments, transactions and groups.

use std::collections::BTreeSet;

use millrace_text::format_timestamp;

use super::report::{Check, Report, error, warning};
use super::snapshot::ClusterState;
use crate::brokers::throttle::REPLICAS;
use crate::config::min_isr;
use crate::transaction::producers::OpenTransaction;

const OFFLINE: Check = error(
    "partition-offline",
    "Partitions have no leader that clients can reach.",
    "Bring back a broker that was in sync. Only if all of those are permanently lost, run \
     `millrace partition elect TOPIC:P --unclean`, which loses records.",
);
const UNDER_MIN_ISR: Check = error(
    "under-min-isr",
    "Partitions have fewer in-sync replicas than min.insync.replicas, so they reject acks=all.",
    "Bring back the missing replicas. To accept writes with less redundancy meanwhile, lower the topic's min.insync.replicas.",
);
const UNDER_REPLICATED: Check = error(
    "under-replicated",
    "Replicas are out of sync.",
    "Start their brokers, or wait for them to catch up with `millrace doctor --wait 600`. If they do not, check \
     their disks, their network and the replication throttles.",
);
const SINGLE_REPLICA: Check = warning(
    "single-replica",
    "Topics have only one replica, so the loss of one disk loses their records.",
    "Run `millrace topic alter TOPIC --replication-factor N --execute`.",
);
const NO_SPARE: Check = warning(
    "no-spare-replica",
    "Topics need all their replicas for min.insync.replicas, so any restart stops acks=all.",
    "Raise the replication factor or lower min.insync.replicas with `millrace topic alter`.",
);
const ONE_RACK: Check = warning(
    "single-rack",
    "Partitions have all their replicas in one rack, although the cluster has several.",
    "Move a replica to another rack with `millrace partition move`.",
);
const NOT_PREFERRED: Check = warning(
    "leader-not-preferred",
    "Partitions are not led by their preferred replica, so the load may be uneven.",
    "Run `millrace partition elect --all`.",
);
const MOVE_BLOCKED: Check = error(
    "move-blocked",
    "A move cannot end, because a new replica's broker is down.",
    "Start the broker, or run `millrace partition cancel TOPIC:P`.",
);
const THROTTLED: Check = warning(
    "throttle-left",
    "Topics have a replication throttle but no move, which slows the recovery of their replicas.",
    "Unless this is intended, run `millrace partition throttle --off`.",
);
const HANGING: Check = error(
    "hanging-transaction",
    "A transaction is open in a partition but at no coordinator. It blocks read_committed consumers and compaction.",
    "Confirm this as a user who may describe all transactional ids. Then run \
     `millrace transaction abort-hanging TOPIC:P --start-offset OFFSET`.",
);
const LONG_TRANSACTION: Check = warning(
    "long-transaction",
    "A transaction has been open for a long time, and read_committed consumers wait for it.",
    "Check its producer. If that will not return, run `millrace transaction abort ID`.",
);
const REBALANCING: Check = warning(
    "group-rebalancing",
    "Groups are rebalancing.",
    "If this lasts, use `millrace group describe` to find a member that restarts or exceeds max.poll.interval.ms.",
);

/// Reports each partition's worst problem with its leader or ISR, and any lack of redundancy.
pub(super) fn partitions(report: &mut Report, cluster: &ClusterState) {
    let settings = report.require("topic settings", &cluster.settings);
    let rack = |id: &i32| cluster.brokers.get(id)?.rack.as_ref();
    let has_racks = cluster.brokers.keys().filter_map(rack).collect::<BTreeSet<_>>().len() > 1;
    let has_several_nodes = cluster.has_several_nodes();
    let mut reported = BTreeSet::new();

    for (key @ (topic, index), partition) in &cluster.partitions {
        // The replicas that a move adds are expected to lag.
        let moving = cluster.moves.as_ref().ok().and_then(|moves| moves.get(key));
        let replicas = moving.map_or(&partition.replica_nodes, |moving| &moving.from.replicas);
        let isr = &partition.isr_nodes;
        let minimum = settings
            .and_then(|settings| min_isr(settings.get(topic)?))
            .unwrap_or(1)
            .min(replicas.len());
        let subject = format_args!(
            "{topic}:{index} has leader {}, replicas {replicas:?}, in sync {isr:?}",
            partition.leader_id
        );

        let leader = cluster.brokers.get(&partition.leader_id);
        // Without a controller, the metadata keeps naming a dead leader.
        if leader.is_none_or(|broker| cluster.moves.is_err() && !cluster.reaches(broker)) {
            report.add(OFFLINE, subject);
        } else if isr.len() < minimum {
            report.add(UNDER_MIN_ISR, subject);
        } else if isr.len() < replicas.len() {
            report.add(UNDER_REPLICATED, subject);
        } else if moving.is_none() && replicas.first() != Some(&partition.leader_id) {
            report.add(NOT_PREFERRED, subject);
        }

        if has_several_nodes && minimum == replicas.len() && reported.insert(topic) {
            report.add(if minimum == 1 { SINGLE_REPLICA } else { NO_SPARE }, topic);
        }
        if has_racks
            && replicas.len() > 1
            && replicas.iter().all(|id| rack(id).is_some() && rack(id) == rack(&replicas[0]))
        {
            report.add(ONE_RACK, subject);
        }
    }
}

pub(super) fn moves(report: &mut Report, cluster: &ClusterState) {
    let Some(moves) = report.require("moves", &cluster.moves) else { return };
    for ((topic, index), reassignment) in moves {
        for id in reassignment.added().filter(|id| !cluster.brokers.contains_key(id)) {
            report.add(MOVE_BLOCKED, format_args!("{topic}:{index} waits for broker {id}"));
        }
    }

    // A throttle is expected while there are moves.
    if !moves.is_empty() {
        return;
    }
    for (topic, entries) in cluster.settings.iter().flatten() {
        let lists = entries.iter().filter(|entry| REPLICAS.contains(&entry.name.as_str()));
        if lists.filter_map(|entry| entry.value.as_ref()).any(|list| !list.is_empty()) {
            report.add(THROTTLED, topic);
        }
    }
}

/// Reports the transactions that were already open at `before_ms`.
pub(super) fn transactions(report: &mut Report, cluster: &ClusterState, before_ms: i64) {
    for transaction in report.require("transactions", &cluster.transactions).into_iter().flatten() {
        let OpenTransaction { partition: (topic, index), producer, tracked } = transaction;
        let (check, owner, since) = match tracked {
            Some((id, since)) => (LONG_TRANSACTION, format!("transactional id {id}"), *since),
            None => {
                (HANGING, format!("producer {}", producer.producer_id), producer.last_timestamp)
            }
        };
        if since <= before_ms {
            let offset = producer.current_txn_start_offset;
            let since = format_timestamp(since);
            report.add(
                check,
                format_args!("{topic}:{index} from offset {offset}, {owner}, since {since}"),
            );
        }
    }
}

pub(super) fn groups(report: &mut Report, cluster: &ClusterState) {
    for (id, broker) in cluster.brokers.iter().filter(|(_, broker)| cluster.reaches(broker)) {
        let groups =
            report.require(format!("groups of broker {id}"), &broker.groups).into_iter().flatten();
        for group in groups {
            if group.group_state.ends_with("Rebalance") || group.group_state == "Reconciling" {
                report.add(REBALANCING, &group.group_id);
            }
        }
    }
}
