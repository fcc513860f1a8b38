//! Plans a change of a topic's replication factor with the controller's placement rule.

use std::collections::BTreeMap;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::CliError;
use millrace_cli_base::selector::Partitions;
use millrace_replication::BrokerId;
use millrace_replication::controller::is_internal_topic;
use millrace_replication::placement::{Availability, Node, Placer, is_nearly_full};
use millrace_wire::TopicPartition;

use crate::placement::moves::replicas_of;
use crate::placement::plan::{Assignment, Move};
use crate::placement::{drained, usage};

/// Returns the moves that give each of one topic's partitions `factor` replicas.
pub(super) fn plan(
    cluster: &mut Cluster,
    partitions: &Partitions,
    factor: usize,
) -> Result<Vec<Move>, CliError> {
    let mut placer = Placer::new(nodes(cluster)?);
    moves(&mut placer, partitions, factor).ok_or_else(|| {
        // This counts the brokers that are open or nearly full.
        let count = placer.count(Availability::NearlyFull);
        CliError::refused(format!(
            "{factor} replicas need {factor} brokers, but the number available is {count}"
        ))
    })
}

/// Describes the brokers for the placer. Their replica counts leave out internal topics.
fn nodes(cluster: &mut Cluster) -> Result<Vec<Node>, CliError> {
    let (mut hosts, assignments) = replicas_of(cluster)?;
    drained::exclude(cluster, &mut hosts);

    let mut counts: BTreeMap<i32, usize> = BTreeMap::new();
    let of_users = assignments.iter().filter(|assignment| !is_internal_topic(&assignment.topic));
    for id in of_users.flat_map(|assignment| &assignment.replicas) {
        *counts.entry(*id).or_default() += 1;
    }

    let nodes = hosts.into_iter().map(|host| Node {
        id: BrokerId(host.id),
        rack: host.rack,
        availability: if host.is_up { best_disk(cluster, host.id) } else { Availability::Closed },
        replicas: counts.get(&host.id).copied().unwrap_or(0),
        // The plan chooses no leaders.
        leaders: 0,
    });
    Ok(nodes.collect())
}

/// Returns the availability of a broker's best log directory. It is open if none is described.
fn best_disk(cluster: &mut Cluster, id: i32) -> Availability {
    let dirs = cluster.node(id).and_then(|broker| usage::log_dirs(broker, Some(Vec::new())));
    // An unknown size is -1.
    let bytes = |size: i64| u64::try_from(size).unwrap_or(0);

    let disks = dirs.iter().flatten().map(|dir| {
        if dir.error_code != 0 || dir.is_cordoned {
            Availability::Closed
        } else if is_nearly_full(bytes(dir.total_bytes), bytes(dir.usable_bytes)) {
            Availability::NearlyFull
        } else {
            Availability::Open
        }
    });
    disks.min().unwrap_or(Availability::Open)
}

/// Returns `None` if there are too few nodes.
///
/// A leader is never removed. Out-of-sync replicas are removed first, then those that add no rack.
fn moves(placer: &mut Placer, partitions: &Partitions, factor: usize) -> Option<Vec<Move>> {
    let lists: Vec<Vec<BrokerId>> = partitions
        .values()
        .map(|state| state.replica_nodes.iter().copied().map(BrokerId).collect())
        .collect();
    placer.begin_topic(lists.iter().map(Vec::as_slice));

    let mut moves = Vec::new();
    for ((TopicPartition { topic, index }, state), mut replicas) in partitions.iter().zip(lists) {
        if replicas.len() == factor {
            continue;
        }

        while replicas.len() < factor {
            replicas.push(placer.add_replica(&replicas)?);
        }
        while replicas.len() > factor {
            let followers = replicas.iter().copied().filter(|id| id.0 != state.leader_id);
            let removed = followers.max_by_key(|id| {
                (!state.isr_nodes.contains(&id.0), placer.removal_rank(&replicas, *id))
            })?;
            placer.remove_replica(removed);
            replicas.retain(|id| *id != removed);
        }

        let from = Assignment {
            topic: topic.clone(),
            partition: *index,
            replicas: state.replica_nodes.clone(),
        };
        moves.push(Move { from, to: replicas.iter().map(|id| id.0).collect() });
    }
    Some(moves)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_replication_factor_keeps_the_leader_the_isr_and_the_racks() {
        let nodes = [(1, "a"), (2, "a"), (3, "b")].map(|(id, rack)| Node {
            id: BrokerId(id),
            rack: Some(rack.to_owned()),
            availability: Availability::Open,
            replicas: id as usize,
            leaders: 0,
        });
        let target = |replicas: &[i32], isr: &[i32], factor| {
            let mut partitions = Partitions::new();
            let state = partitions.entry(TopicPartition::new("t", 0)).or_default();
            state.leader_id = isr[0];
            state.replica_nodes = replicas.to_vec();
            state.isr_nodes = isr.to_vec();
            Some(moves(&mut Placer::new(nodes.to_vec()), &partitions, factor)?.remove(0).to)
        };

        assert_eq!(target(&[1], &[1], 2), Some(vec![1, 3]));
        assert_eq!(target(&[1], &[1], 4), None);
        assert_eq!(target(&[1, 2, 3], &[2, 1, 3], 2), Some(vec![2, 3]));
        assert_eq!(target(&[1, 2, 3], &[2, 1], 2), Some(vec![1, 2]));
    }
}
