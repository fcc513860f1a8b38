//! Measures how fast three nodes create topics, and how long the topics are leaderless after a node
//! is killed.

use std::time::Instant;

use anyhow::Result;

use super::trio::{Trio, wait_for};
use crate::figures::Figures;
use crate::server::{Place, Spec};

/// Measures a new cluster for each count of topics and each victim. All topics have one partition with two
/// replicas, and the victim leads them all.
pub fn failover(spec: &Spec, counts: &[usize], place: &Place) -> Result<Figures> {
    let mut rows = Vec::new();
    let progress = indicatif::ProgressBar::new(counts.len() as u64 * 2);
    for count in counts {
        for (whom, distance) in [("the controller", 0), ("another node", 1)] {
            let mut row = vec![count.to_string(), whom.to_owned()];
            row.extend(measure(Trio::start(spec, place)?, *count, distance)?);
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

/// - `distance`: of the victim from the controller.
fn measure(mut trio: Trio, count: usize, distance: i32) -> Result<[String; 4]> {
    let victim = (trio.controller()? - 1 + distance) % 3 + 1;
    let names: Vec<String> = (0..count).map(|number| format!("bench-{number}")).collect();
    let begun = Instant::now();
    for (some, successor) in names.chunks(TOPICS_A_REQUEST).zip([0, 1].iter().cycle()) {
        trio.create(some, &[vec![victim, (victim + successor) % 3 + 1]])?;
    }
    let rate = count as f64 / begun.elapsed().as_secs_f64();
    trio.await_written(&names)?;
    let usable = begun.elapsed();
    wait_for("all replicas in sync", || {
        Ok(trio.partitions(&names)?.iter().all(|(_, it)| it.isr_nodes.len() == 2))
    })?;
    let killed = Instant::now();
    // Its folder goes later: that is work, too.
    let mut dead = trio.nodes.remove(usize::try_from(victim - 1)?);
    dead.kill()?;
    wait_for("new leaders", || {
        Ok(trio
            .partitions(&names)?
            .iter()
            .all(|(_, it)| it.leader_id > 0 && it.leader_id != victim))
    })?;
    let led = killed.elapsed();
    trio.await_written(&names)?;
    let [usable, led, written] =
        [usable, led, killed.elapsed()].map(|it| format!("{:.2}", it.as_secs_f64()));
    Ok([format!("{rate:.0}"), usable, led, written])
}

const TOPICS_A_REQUEST: usize = 100;
