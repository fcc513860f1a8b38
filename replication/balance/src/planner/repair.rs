//! Plans the moves that do not depend on balance: off leaving nodes and failed or filling disks, up
//! to the replication factor, and into unused racks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::layer::Layer;
use super::layout::FILLING_PERCENT;
use super::{Obstacle, Reason, Scope, Shortage};
use crate::cluster::{Disk, ROOMY_PERCENT, Role};

/// A replica can relieve a disk that is less than this many times larger.
const RELIEF_RATIO: u64 = 10_000;

/// Makes the repairs in a layer of replicas, and returns those that are impossible.
pub(super) fn run(layer: &mut Layer<'_, '_>) -> Vec<Obstacle> {
    let goal = layer.layout().goal;
    let cluster = layer.layout().cluster;

    // Large partitions are placed first, so that the small ones can fill the gaps.
    let mut partitions: Vec<_> = (0..cluster.partitions.len()).collect();
    partitions.sort_by_key(|partition| Reverse(layer.weights[*partition]));

    let mut remaining = BTreeMap::new();
    let mut leaving = Vec::new();
    for partition in partitions {
        let with_reason = |&node| Some((node, layer.layout().reason_to_leave(partition, node)?));
        leaving.extend(layer.holders(partition).iter().filter_map(with_reason));
        for (node, reason) in leaving.drain(..) {
            if let Err(shortage) = evacuate(layer, partition, node, reason) {
                *remaining.entry((layer.layout().nodes[node].id, shortage)).or_default() += 1;
            }
        }

        if goal.scope == Scope::Balance && !layer.layout().is_pinned(partition) {
            raise_factor(layer, partition);
            while use_another_rack(layer, partition) {}
        }
    }

    let mut obstacles: Vec<_> = remaining
        .into_iter()
        .map(|((node, shortage), count)| Obstacle::Replicas { node, count, shortage })
        .collect();
    if goal.scope != Scope::Drain {
        for (index, node) in cluster.nodes.iter().enumerate() {
            for disk in &node.disks {
                if !relieve(layer, index, disk) {
                    obstacles.push(Obstacle::FillingDisk(node.id));
                }
            }
        }
    }
    obstacles.dedup();
    obstacles
}

/// Chooses the node for a replica that is new, or that replaces the one on `from`.
fn destination(
    layer: &Layer<'_, '_>,
    partition: usize,
    from: Option<usize>,
    is_allowed: impl Fn(usize) -> bool,
) -> Option<usize> {
    let layout = layer.layout();
    let vacated_rack = from.map(|from| layout.racks[from]);
    let rank = |&node: &usize| {
        let in_rack = layout.replicas_in_rack(partition, node)
            - usize::from(vacated_rack == Some(layout.racks[node]));
        let of_topic = layer.topic_count(layer.topic_of[partition], node);
        let load = if layer.weights[partition] > 0 { layer.load(node) } else { 0 };
        (in_rack, of_topic, load, layer.count(node))
    };

    let free = layer.nodes.iter().copied().filter(|node| !layer.holders(partition).contains(node));
    free.filter(|node| is_allowed(*node) && !layout.has_failed(partition, *node)).min_by_key(rank)
}

/// Like [`destination`], for a replica that the partition needs.
fn required_destination(
    layer: &Layer<'_, '_>,
    partition: usize,
    from: Option<usize>,
) -> Option<usize> {
    let layout = layer.layout();
    let size = layout.sizes[partition];
    let open = destination(layer, partition, from, |node| layout.is_open(node, size));
    let adds_rack = |&to: &usize| {
        let is_vacated = from.is_some_and(|from| layout.racks[from] == layout.racks[to]);
        layout.replicas_in_rack(partition, to) == usize::from(is_vacated)
    };
    if !layout.goal.is_manual || open.as_ref().is_some_and(adds_rack) {
        return open;
    }

    // As for a new partition, a nearly full disk is better than a missing replica or rack.
    let is_last_resort =
        |to| (open.is_none() || adds_rack(&to)) && layout.stays_below(to, size, 100);
    destination(layer, partition, from, is_last_resort).or(open)
}

/// Takes a replica off the node `from`, or returns why it must stay.
fn evacuate(
    layer: &mut Layer<'_, '_>,
    partition: usize,
    from: usize,
    reason: Reason,
) -> Result<(), Shortage> {
    let layout = layer.layout();
    // A failed disk can be replaced, so no rack or replica is given up for it.
    let may_degrade = layout.goal.is_manual && layout.nodes[from].role == Role::Leaving;
    if layout.is_pinned(partition) {
        return Err(Shortage::Pinned);
    }

    if let Some(to) = required_destination(layer, partition, Some(from)) {
        if !may_degrade && layout.loses_rack(partition, from, to) {
            return Err(Shortage::Racks);
        }
        layer.add_replica(partition, to, reason);
    } else {
        // The factor falls only if the cluster is too small, and never because a node is down.
        let shortage = shortage(layer, partition);
        if shortage != Shortage::Nodes || !may_degrade || layer.holders(partition).len() == 1 {
            return Err(shortage);
        }
    }

    layer.remove_replica(partition, from, reason);
    Ok(())
}

/// Returns why no node can take another replica of the partition.
fn shortage(layer: &Layer<'_, '_>, partition: usize) -> Shortage {
    let is_free = |node: &usize| !layer.holders(partition).contains(node);
    if layer.nodes.iter().any(is_free) {
        return Shortage::Room;
    }

    let nodes = &layer.layout().nodes;
    let member = (0..nodes.len()).filter(is_free).find(|node| nodes[*node].role == Role::Member);
    member.map_or(Shortage::Nodes, |node| Shortage::Unavailable(nodes[node].id))
}

fn raise_factor(layer: &mut Layer<'_, '_>, partition: usize) {
    while layer.holders(partition).len() < layer.layout().goal.replicas_min
        && let Some(to) = required_destination(layer, partition, None)
    {
        layer.add_replica(partition, to, Reason::Factor);
    }
}

/// Moves a replica that shares its rack into one that has none. Returns whether it did.
fn use_another_rack(layer: &mut Layer<'_, '_>, partition: usize) -> bool {
    let layout = layer.layout();
    let is_unused = |node: usize| layout.replicas_in_rack(partition, node) == 0;
    if !layer.racks.iter().copied().any(is_unused) {
        return false;
    }

    let is_movable =
        |node: &usize| layout.replicas_in_rack(partition, *node) > 1 && layer.nodes.contains(node);
    let rank =
        |&node: &usize| (layer.topic_count(layer.topic_of[partition], node), layer.load(node));
    let sources = layer.holders(partition).iter().copied().filter(is_movable);
    let Some(from) = sources.max_by_key(rank) else { return false };

    let is_allowed = |to| is_unused(to) && layout.can_move(partition, from, to);
    let Some(to) = destination(layer, partition, Some(from), is_allowed) else { return false };
    layer.shift(partition, from, to, Reason::Racks);
    true
}

/// Moves replicas off a disk that is filling. Returns false if it stays so and has any data left.
fn relieve(layer: &mut Layer<'_, '_>, node: usize, disk: &Disk) -> bool {
    let mut used = disk.used().saturating_sub(disk.leaving);
    if disk.percent(used) < FILLING_PERCENT {
        return true;
    }

    let mut replicas = BTreeSet::new();
    for &partition in &disk.partitions {
        let size = layer.layout().sizes[partition];
        // Replicas that are negligible in the cluster can still fill a small disk.
        let is_useful = layer.weights[partition] > 0 || size > disk.total / RELIEF_RATIO;
        if !layer.holders(partition).contains(&node) {
            // The plan has already moved this replica away.
            used = used.saturating_sub(size);
        } else if is_useful && !layer.layout().is_pinned(partition) {
            replicas.insert((size, partition));
        }
    }

    let target = disk.total / 100 * ROOMY_PERCENT;
    let reason = Reason::FillingDisk(layer.layout().nodes[node].id);
    let has_receiver = layer.nodes.iter().any(|to| layer.layout().is_roomy(*to, 0));
    let mut keeps_data = !has_receiver && !replicas.is_empty();
    while has_receiver && used > target {
        // The smallest replica that suffices is the cheapest. Without one, the largest helps most.
        let next = replicas.range((used - target, 0)..).next().or(replicas.last());
        let Some(&(size, partition)) = next else { break };
        replicas.remove(&(size, partition));

        let layout = layer.layout();
        let is_allowed = |to| {
            layout.keeps_racks(partition, node, to)
                && !layout.had_replica(partition, to)
                && layout.is_open(to, size)
                && layout.is_roomy(to, size)
        };
        if let Some(to) = destination(layer, partition, Some(node), is_allowed) {
            layer.shift(partition, node, to, reason);
            used = used.saturating_sub(size);
        } else {
            keeps_data = true;
        }
    }
    !keeps_data || disk.percent(used) < FILLING_PERCENT
}
