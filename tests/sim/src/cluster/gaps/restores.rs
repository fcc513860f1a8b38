//! Interrupts a replica while it turns a compressed segment back into a `.log` file.

use millrace_requests as requests;
use millrace_world::Faults;

use super::{Run, TOPIC, Table};
use crate::cluster::node::{Node, id_of};
use crate::cluster::script::Script as _;
use crate::cluster::terms::{Control, Scenario};
use crate::cluster::{Cluster, MS, Parameters, REPLICAS, SECOND};
use crate::compression::{self, CODEC, LAG_MS};
use crate::oracle::Contract;
use crate::outcome::Outcome;

/// The machines with a replica. The first machine is the controller.
const VICTIM: usize = 1;
const OTHER: usize = 2;

/// Why the segment is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// An unclean election truncates the log within the segment.
    Truncation,
    /// The log is truncated at the segment's base offset, which leaves the segment empty.
    TruncationAtBase,
    /// A block header and the table are corrupt, so the block cannot be repaired in place.
    Repair,
}

/// What happens during the restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The process is killed.
    Kill,
    /// The machine loses its power.
    PowerLoss,
    /// The process shuts down.
    Stop,
    /// The disk is full for a while.
    FullDisk,
    /// No file can be opened for a while.
    NoDescriptors,
}

/// Interrupts a restore after `turns` turns of its node. Both replicas must then become equal and
/// readable. Also returns whether the compressed file had already been removed.
pub fn play(
    cause: Cause,
    interruption: Interruption,
    turns: u64,
    report: Option<&mut dyn FnMut(&str)>,
) -> (Outcome, bool) {
    let terms = Parameters {
        control: Control::First,
        has_moves: false,
        contract: if interruption == Interruption::PowerLoss {
            Contract::Durable
        } else {
            Contract::PageCache
        },
        ..Parameters::scripted(0, REPLICAS, Scenario::Mixed)
    };
    let cluster = Cluster::new(terms, report.is_some());
    let mut run = Run { cluster, expected: Table::new(), start: 0, end: 0 };

    let result =
        run.prepare_restore(cause).and_then(|()| run.interrupt_restore(interruption, turns));
    let had_ended = result == Ok(true);
    (run.cluster.finish(result.err(), report), had_ended)
}

impl Run {
    fn configure(&mut self, settings: &[(&str, &str)]) -> Result<(), String> {
        self.cluster.call_node(0, &requests::alter_topic(TOPIC, settings), 1).map(drop)
    }

    fn has_isr(&self, nodes: &[usize]) -> bool {
        self.cluster.image().partition(TOPIC, 0).is_some_and(|partition| {
            partition.isr.len() == nodes.len()
                && nodes.iter().all(|node| partition.isr.contains(&id_of(*node)))
        })
    }

    /// Leaves the victim about to restore its second segment. A segment holds four batches.
    fn prepare_restore(&mut self, cause: Cause) -> Result<(), String> {
        self.cluster.nodes[VICTIM]
            .overrides
            .push(("millrace.scrub.interval.ms", "1000".to_owned()));
        self.cluster.await_health()?;
        let is_compacted = false;
        self.create_topic(is_compacted)?;
        self.configure(&[(CODEC, "zstd"), (LAG_MS, "0"), ("min.insync.replicas", "1")])?;

        let replicas = Some(vec![id_of(VICTIM).0, id_of(OTHER).0]);
        self.cluster.call_node(0, &requests::reassign(TOPIC, replicas), 0)?;
        self.wait("two replicas remain", |run| run.has_isr(&[VICTIM, OTHER]))?;

        let common_end = if cause == Cause::TruncationAtBase { 4 } else { 6 };
        (0..common_end).try_for_each(|key| self.write(key, Some(0)))?;
        if cause != Cause::Repair {
            self.cluster.nodes[OTHER].kill(u64::MAX);
        }
        (common_end..14).try_for_each(|key| self.write(key, Some(0)))?;
        self.wait("three segments are compressed", |run| {
            compression::compressed_name(&run.segments(VICTIM)[2].1).is_some()
        })?;

        if cause == Cause::Repair {
            let (_, path) = self.segments(VICTIM).remove(1);
            let disk = self.cluster.nodes[VICTIM].world.disk_mut();
            let length = disk.content(&path).map_or(0, <[u8]>::len);
            disk.flip_bit(&path, 0);
            disk.flip_bit(&path, length - 5);
            return Ok(());
        }
        self.expected.retain(|key, _| *key < common_end);
        self.elect_shorter_replica()
    }

    fn elect_shorter_replica(&mut self) -> Result<(), String> {
        self.configure(&[("unclean.leader.election.enable", "true")])?;
        self.cluster.nodes[VICTIM].kill(u64::MAX);
        self.cluster.nodes[OTHER].resume();
        self.until("the shorter replica leads", |run| {
            run.cluster.call_node(0, &requests::elect_uncleanly(), 2)?;
            Ok((run.leader() == OTHER).then_some(()))
        })?;

        self.write(0, Some(1))?;
        self.cluster.nodes[VICTIM].resume();
        Ok(())
    }

    /// Runs the cluster one event at a time, until the victim satisfies a condition.
    fn step_until(&mut self, is_reached: impl Fn(&Node) -> bool) -> Result<(), String> {
        let deadline = self.cluster.now + 30 * SECOND;
        while !is_reached(&self.cluster.nodes[VICTIM]) {
            if self.cluster.now > deadline {
                return Err("the segment is never restored".to_owned());
            }
            let wakes = self.cluster.nodes.iter().map(Node::wake);
            let next = wakes.fold(self.cluster.models_wake(), u64::min);
            self.cluster.run(next.saturating_sub(self.cluster.now) + 1)?;
        }
        Ok(())
    }

    fn interrupt_restore(
        &mut self,
        interruption: Interruption,
        turns: u64,
    ) -> Result<bool, String> {
        let (_, compressed) = self.segments(VICTIM).remove(1);
        self.step_until(|node| node.compression.has_begun_restore)?;
        let last_turn = self.cluster.nodes[VICTIM].turns + turns;
        self.step_until(|node| node.turns >= last_turn)?;

        let node = &mut self.cluster.nodes[VICTIM];
        let had_ended = node.world.disk().content(compressed).is_none();
        match interruption {
            Interruption::Kill => node.kill(self.cluster.now),
            Interruption::PowerLoss => node.lose_power(self.cluster.now),
            Interruption::Stop => node.stop(),
            Interruption::FullDisk => {
                node.world.set_faults(Faults { disk_bytes_max: 0, ..Faults::none() });
            }
            Interruption::NoDescriptors => {
                node.world.set_faults(Faults { open_exhausted: 1_000, ..Faults::none() });
            }
        }
        self.cluster.run(300 * MS)?;
        self.cluster.nodes[VICTIM].world.set_faults(Faults::none());

        self.until("the replicas are equal", |run| {
            let is_readable =
                run.has_isr(&[VICTIM, OTHER]) && run.read(VICTIM)?.as_ref() == Some(&run.expected);
            let log = |node: usize| run.cluster.nodes[node].log_of(TOPIC, 0);
            Ok((is_readable && log(VICTIM) == log(OTHER)).then_some(()))
        })?;
        Ok(had_ended)
    }
}
