//! Runs the other modes on machines with two disks, while an operator moves partitions between them.

use std::path::{Path, PathBuf};

use millrace_io::Op;
use millrace_net::messages::alter_replica_log_dirs::{
    AlterReplicaLogDir, AlterReplicaLogDirTopic, AlterReplicaLogDirsRequest,
};
use millrace_world::{Disk, Rng};

use crate::cluster::{self, Parameters};
use crate::outcome::Outcome;
use crate::plan::{Event, Plan};
use crate::{compression, run, setup};

/// The log directories. The second is on a filesystem of its own.
pub const LOG_DIRS: [&str; 2] = [setup::LOG_DIR, "/disk2"];

/// Runs a seed of one of the other modes with moves.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let rng = &mut Rng::new(seed ^ 0x6D_6F76_6573);
    let inner_seed = inner_seed(seed, rng);
    let plant = cluster::Plant::default();
    let mut plan = match seed % 16 {
        0 => Plan { uses_tls: false, ..Plan::of_seed(inner_seed) },
        1..=3 => {
            return cluster::play(Parameters::of_brokers(inner_seed, plant).with_moves(), report);
        }
        4 => return cluster::play(Parameters::of_quorum(inner_seed, plant).with_moves(), report),
        5..=9 => Plan::of_transactions(inner_seed),
        _ => Plan::of_power_losses(inner_seed),
    };

    for _ in 0..rng.between(4, 12) {
        plan.events.push((rng.below(plan.faults_end), Event::Move));
    }
    plan.events.sort_by_key(|&(at, _)| at);
    run::run_traced(plan, report)
}

/// Draws the seed of the other mode, which compresses segments exactly if `seed` does.
fn inner_seed(seed: u64, rng: &mut Rng) -> u64 {
    loop {
        let inner = rng.word();
        if compression::is_enabled(inner) == compression::is_enabled(seed) {
            return inner;
        }
    }
}

/// Returns the request that moves these partitions to a log directory.
pub fn request<'a>(
    path: &str,
    partitions: impl IntoIterator<Item = (&'a str, i32)>,
) -> AlterReplicaLogDirsRequest {
    let topic = |(name, index): (&str, i32)| AlterReplicaLogDirTopic {
        name: name.to_owned(),
        partitions: vec![index],
    };
    let topics = partitions.into_iter().map(topic).collect();
    AlterReplicaLogDirsRequest { dirs: vec![AlterReplicaLogDir { path: path.to_owned(), topics }] }
}

/// Whether an operation gives a copy the name of its partition.
pub fn is_promotion<M>(op: &Op<M>) -> bool {
    matches!(op, Op::Rename { from, .. } if from.to_string_lossy().ends_with("-future"))
}

/// Returns the entries of both log directories whose names satisfy `is_wanted`.
pub fn entries(disk: &Disk, is_wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries_of = |dir| {
        let wanted =
            disk.list(dir).unwrap_or_default().into_iter().filter(|entry| is_wanted(&entry.name));
        wanted.map(move |entry| Path::new(dir).join(entry.name))
    };
    LOG_DIRS.into_iter().flat_map(entries_of).collect()
}

/// Returns the directory that holds a partition, also between the two renames of a move.
pub fn directory(disk: &Disk, name: &str) -> PathBuf {
    let is_copy =
        |entry: &str| entry.starts_with(&format!("{name}.")) && entry.ends_with("-future");
    let existing =
        entries(disk, |entry| entry == name).pop().or_else(|| entries(disk, is_copy).pop());
    existing.unwrap_or_else(|| Path::new(setup::LOG_DIR).join(name))
}
