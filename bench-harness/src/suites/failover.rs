//! Measures how fast three nodes create topics, and how long the topics are leaderless after a node
//! is killed.

use std::time::Instant;

use anyhow::Result;

use super::trio::{Trio, wait_for};
use crate::figures::Figures;
use crate::server::{Placement, Spec};

const TOPICS_PER_REQUEST: usize = 100;

/// Measures a new cluster for each count of topics and each victim. All topics have one partition with two
/// replicas, and the victim leads them all.
pub fn failover(spec: &Spec, counts: &[usize], placement: &Placement) -> Result<Figures> {
    let mut rows = Vec::new();
    let progress = indicatif::ProgressBar::new(counts.len() as u64 * 2);
    for count in counts {
        for (victim, distance) in [("the controller", 0), ("another node", 1)] {
            let mut row = vec![count.to_string(), victim.to_owned()];
            row.extend(measure(Trio::start(spec, placement)?, *count, distance)?);
            rows.push(row);
            progress.inc(1);
        }
    }

    progress.finish_and_clear();
    let columns = [
        "topics",
        "killed",
        "topics created/s",
        "all written, s",
        "kill to all elected, s",
        "kill to all written, s",
    ];
    let title = format!("{}: three nodes, kill -9 of the leader of all topics", spec.name());
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Kills the node whose ID is `distance` above the controller's, and returns the cells of its row.
fn measure(mut trio: Trio, count: usize, distance: i32) -> Result<[String; 4]> {
    // The node IDs are 1 to 3, and wrap around.
    let victim = (trio.controller()? - 1 + distance) % 3 + 1;
    let names: Vec<String> = (0..count).map(|number| format!("bench-{number}")).collect();

    let started = Instant::now();
    // The second replica alternates between the two other nodes.
    for (chunk, successor) in names.chunks(TOPICS_PER_REQUEST).zip([0, 1].iter().cycle()) {
        trio.create(chunk, &[vec![victim, (victim + successor) % 3 + 1]])?;
    }
    let rate = count as f64 / started.elapsed().as_secs_f64();
    trio.await_written(&names)?;
    let usable = started.elapsed();

    wait_for("all replicas in sync", || {
        Ok(trio.partitions(&names)?.iter().all(|(_, partition)| partition.isr_nodes.len() == 2))
    })?;

    let killed = Instant::now();
    // The server is dropped only at the end, because deleting its directory would disturb the others.
    let mut dead = trio.nodes.remove(usize::try_from(victim - 1)?);
    dead.kill()?;
    wait_for("new leaders", || {
        Ok(trio
            .partitions(&names)?
            .iter()
            .all(|(_, partition)| partition.leader_id > 0 && partition.leader_id != victim))
    })?;
    let elected = killed.elapsed();
    trio.await_written(&names)?;

    let [usable, elected, written] =
        [usable, elected, killed.elapsed()].map(|time| format!("{:.2}", time.as_secs_f64()));
    Ok([format!("{rate:.0}"), usable, elected, written])
}
