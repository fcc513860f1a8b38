//! Replicas lose segments, have them corrupted, or fall behind compaction.
//!
//! A consumer that reaches the end of any in-sync replica must have every key's last value and no
//! deleted key. All replicas must become readable and rejoin the ISR, and no old copy may remain.

pub mod restores;

use std::collections::BTreeMap;
use std::path::PathBuf;

use millrace_engine::segment::file_name;
use millrace_engine::{BatchIter, BatchView, Offset, OpenBatch};
use millrace_requests as requests;

use super::node::{Node, id_of, leader_index};
use super::script::{Script, Target};
use super::terms::Scenario;
use super::{Cluster, Parameters, Plant, REPLICAS, SECOND};
use crate::{compression, moves};

const TOPIC: &str = "gaps";

/// The last value of each key.
type Table = BTreeMap<u8, u8>;

/// What happens to the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A stopped or crashed node loses a segment or its end.
    LostSegment,
    /// A node loses power, and then all files of a compacted log's first segment.
    LostStart,
    /// All nodes crash, and each loses another segment.
    LostEverywhere,
    /// The oldest segments are removed from all nodes. The one that keeps the most returns late.
    RemovedStarts,
    /// A node of a log without compaction reboots, and has lost all files of its first segment.
    RemovedStartOfOne,
    /// A node crashes just after a new log has rolled, and loses all files of its first segments.
    RemovedNewStart,
    /// A bit flips in any segment of the running leader.
    FlippedBit,
    /// A bit flips in a segment that only the other replicas go on to compact.
    FlippedBeforeCompaction,
    /// A node is down while a tombstone is written and removed.
    BehindCompaction,
    /// A node is down for as long, but keys are only overwritten.
    BehindOverwrites,
    /// A node misses a tombstone, and its disk has no room for a second copy.
    BehindWithoutRoom,
}

impl Fault {
    /// Every fault.
    pub const ALL: [Self; 11] = [
        Self::LostSegment,
        Self::LostStart,
        Self::LostEverywhere,
        Self::RemovedStarts,
        Self::RemovedStartOfOne,
        Self::RemovedNewStart,
        Self::FlippedBit,
        Self::FlippedBeforeCompaction,
        Self::BehindCompaction,
        Self::BehindOverwrites,
        Self::BehindWithoutRoom,
    ];
}

struct Run {
    cluster: Cluster,
    expected: Table,
    /// The offset at which every log must start.
    start: i64,
    end: i64,
}

/// Runs the scenario, and returns the number of rebuilds or the rule that was broken. If `report`
/// is given, it receives each machine's event log at the end.
pub fn play(
    seed: u64,
    fault: Fault,
    plant: Plant,
    report: Option<&mut dyn FnMut(&str)>,
) -> Result<u64, String> {
    let terms = Parameters {
        plant,
        has_moves: false,
        ..Parameters::scripted(seed, REPLICAS, Scenario::Mixed)
    };
    let mut run = Run {
        cluster: Cluster::new(terms, report.is_some()),
        expected: Table::new(),
        start: 0,
        end: 0,
    };
    run.cluster.await_health()?;

    let is_compacted = match fault {
        Fault::LostSegment | Fault::FlippedBit => run.cluster.rng.chance_per_mille(500),
        Fault::LostEverywhere
        | Fault::RemovedStarts
        | Fault::RemovedStartOfOne
        | Fault::RemovedNewStart => false,
        Fault::FlippedBeforeCompaction
        | Fault::BehindCompaction
        | Fault::BehindOverwrites
        | Fault::BehindWithoutRoom
        | Fault::LostStart => true,
    };
    run.create_topic(is_compacted)?;
    (0..22).try_for_each(|key| run.write(key, Some(0)))?;
    run.cluster.pause(if fault == Fault::RemovedNewStart { 200 } else { 5_000 })?;

    let injected = run.inject(fault, is_compacted);
    let result = injected.and_then(|()| {
        run.until("all replicas are complete", |run| Ok(run.is_complete()?.then_some(())))
    });

    let counters = run.cluster.nodes.iter().flat_map(Node::counters);
    let rebuilds = counters.map(|counters| counters.replica_rebuilds.get()).sum();
    run.cluster.finish(result.err(), report).violation.map_or(Ok(rebuilds), Err)
}

impl Script for Run {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn pause(&mut self, ms: u64) -> Result<(), String> {
        self.cluster.pause(ms)
    }

    fn may_retry(waited_ns: u64, _: u64) -> bool {
        waited_ns < 50 * SECOND
    }
}

impl Run {
    fn leader(&self) -> usize {
        leader_index(self.cluster.image(), TOPIC, 0).unwrap_or(0)
    }

    fn create_topic(&mut self, is_compacted: bool) -> Result<(), String> {
        // A compacted log cannot tell missing first segments from deleted ones with a short delay.
        let is_delay_short = !is_compacted && self.cluster.rng.chance_per_mille(500);
        let settings = [
            ("cleanup.policy", if is_compacted { "compact" } else { "delete" }),
            ("delete.retention.ms", "2000"),
            ("file.delete.delay.ms", if is_delay_short { "0" } else { "60000" }),
            ("internal.segment.bytes", "300"),
            ("min.cleanable.dirty.ratio", "0.01"),
            ("retention.ms", "-1"),
        ];
        let request = requests::create_topic(requests::topic(TOPIC, 1, 3, &settings));
        self.cluster.call_node(0, &request, 5)?;
        self.cluster.run(SECOND)
    }

    /// Writes a value or a tombstone until it is acknowledged, and updates the expected state.
    fn write(&mut self, key: u8, value: Option<u8>) -> Result<(), String> {
        let batch =
            requests::single_record(1, Some(&[key]), value.as_ref().map(std::slice::from_ref));
        let request = requests::produce(TOPIC, 0, batch, 5_000);

        apply(&mut self.expected, key, value);
        let response = self.execute(Target::Leader(TOPIC, 0), &request, 9)?;
        self.end = response.responses[0].partition_responses[0].base_offset + 1;
        Ok(())
    }

    fn segments(&self, node: usize) -> Vec<(Offset, PathBuf)> {
        let disk = self.cluster.nodes[node].world.disk();
        let directory = moves::directory(disk, &format!("{TOPIC}-0"));
        compression::segment_files(disk, &directory).into_iter().collect()
    }

    fn inject(&mut self, fault: Fault, is_compacted: bool) -> Result<(), String> {
        let leader = self.leader();
        let count = self.segments(leader).len();
        match fault {
            Fault::LostSegment => {
                let is_crash = self.cluster.rng.chance_per_mille(500);
                if !is_crash {
                    self.cluster.nodes[leader].stop();
                    while self.cluster.nodes[leader].is_up() {
                        self.cluster.pause(1)?;
                    }
                }

                // The lost segment is never the active one.
                let index = self.cluster.rng.index(count - 1);
                // After a crash, recovery cannot tell a shortened segment from a compacted one.
                let may_shorten = !(is_crash && is_compacted);
                self.lose_segment(leader, index, may_shorten);
            }
            Fault::LostStart => self.lose_start(),
            Fault::RemovedStarts => self.remove_starts()?,
            Fault::RemovedStartOfOne => self.remove_start_of_one()?,
            Fault::RemovedNewStart => {
                // The first node may be the only controller.
                self.cluster.nodes[1].kill(self.cluster.now + SECOND);
                let sealed = self.segments(1).len().saturating_sub(1);
                self.remove_first_segments(1, sealed);
            }
            Fault::LostEverywhere => {
                let may_shorten = true;
                // Each node loses a different segment, so that every record survives somewhere.
                (0..REPLICAS).for_each(|node| self.lose_segment(node, node + 1, may_shorten));
            }
            Fault::FlippedBit => {
                let index = self.cluster.rng.index(count);
                self.flip_bit(leader, index);
            }
            Fault::FlippedBeforeCompaction => {
                self.flip_bit(leader, 0);
                // New values for the first keys make the other replicas compact that segment.
                (0..8).try_for_each(|key| self.write(key, Some(1)))?;
            }
            Fault::BehindCompaction => _ = self.fall_behind_compaction(None)?,
            Fault::BehindOverwrites => _ = self.fall_behind_compaction(Some(1))?,
            Fault::BehindWithoutRoom => self.fall_behind_without_room()?,
        }
        Ok(())
    }

    /// Kills a node, and deletes, empties or (if `may_shorten`) truncates its segment at `index`.
    fn lose_segment(&mut self, node: usize, index: usize, may_shorten: bool) {
        self.cluster.nodes[node].kill(self.cluster.now + SECOND);
        let (base, path) = self.segments(node).remove(index);
        let disk = self.cluster.nodes[node].world.disk_mut();
        let mut content = disk.content(&path).expect("it was listed").to_vec();

        // A `.skip` file gives up the records, as if startup had not noticed their loss.
        if self.cluster.terms.plant == Plant::ForgottenSegments {
            disk.put(path.with_file_name(file_name(base, ".skip")), Vec::new());
        }
        match self.cluster.rng.below(if may_shorten { 3 } else { 2 }) {
            0 => return disk.erase(path),
            1 => content.clear(),
            _ => content.truncate(self.cluster.rng.index(content.len())),
        }
        disk.put(path, content);
    }

    fn lose_start(&mut self) {
        // The first node may be the only controller.
        let node = 1 + self.cluster.rng.index(REPLICAS - 1);
        self.cluster.nodes[node].lose_power(self.cluster.now + SECOND);
        self.remove_first_segments(node, 1);
        // Only the leader's first response shows the node what it has lost.
        self.cluster.rules.set_stale(Some(node));
    }

    fn remove_first_segments(&mut self, node: usize, count: usize) {
        for (base, path) in self.segments(node).into_iter().take(count) {
            let disk = self.cluster.nodes[node].world.disk_mut();
            disk.erase(&path);
            for suffix in [".index", ".timeindex"] {
                disk.erase(path.with_file_name(file_name(base, suffix)));
            }
        }
    }

    fn remove_starts(&mut self) -> Result<(), String> {
        let (start, _) = self.segments(2).remove(1);
        self.start = start.0;
        // Each key was written at the offset of its number.
        self.expected.retain(|key, _| i64::from(*key) >= start.0);

        // Machine 2 leaves the ISR first, so that the others elect a leader without it.
        self.cluster.nodes[2].kill(u64::MAX);
        self.remove_first_segments(2, 1);
        self.cluster.run(3 * SECOND)?;
        for node in [0, 1] {
            self.cluster.nodes[node].kill(self.cluster.now + SECOND);
            self.remove_first_segments(node, 3);
        }
        self.cluster.run(10 * SECOND)?;

        self.cluster.nodes[2].resume();
        self.wait("all logs start at the oldest remaining record", |run| {
            let logs = run.cluster.nodes.iter().flat_map(|node| node.logs_of(TOPIC));
            logs.filter(|(_, log)| log.log_start_offset() == start).count() == REPLICAS
        })
    }

    fn remove_start_of_one(&mut self) -> Result<(), String> {
        // A clean stop syncs the segments. The first node may be the only controller.
        self.cluster.nodes[1].stop();
        self.cluster.run(5 * SECOND)?;

        // All other files survive the power failure.
        let files = self.cluster.nodes[1].copy_disk();
        self.cluster.nodes[1].lose_power(self.cluster.now + SECOND);
        for (path, content) in files {
            self.cluster.nodes[1].world.disk_mut().put(path, content);
        }
        self.remove_first_segments(1, 1);
        Ok(())
    }

    fn flip_bit(&mut self, node: usize, index: usize) {
        let (_, path) = self.segments(node).remove(index);
        // These are in the first zstd frame, or the first batch's length, magic byte and record.
        let is_compressed = compression::compressed_name(&path).is_some();
        let positions = if is_compressed { [20, 25, 35] } else { [9, 16, 65] };
        let position = positions[self.cluster.rng.index(3)];
        self.cluster.nodes[node].world.disk_mut().flip_bit(path, position);
    }

    /// Keeps a node away while key 0 gets `value`. Writes of key 1 roll the segments meanwhile, so
    /// that compaction can remove a tombstone. Returns the node.
    fn fall_behind_compaction(&mut self, value: Option<u8>) -> Result<usize, String> {
        // The first node may be the only controller.
        let node = 1 + self.cluster.rng.index(REPLICAS - 1);
        let until = self.cluster.now + 10 * SECOND;
        if self.cluster.rng.chance_per_mille(500) {
            self.cluster.nodes[node].kill(until);
        } else {
            self.cluster.nodes[node].pause_until(until);
        }

        // The planted bug sets the clock back, so that the node underestimates its absence.
        if self.cluster.terms.plant == Plant::ForgottenAbsence {
            self.cluster.nodes[node].world.jump_wall(-60_000);
        }
        self.cluster.run(2 * SECOND)?;

        self.write(0, value)?;
        while self.cluster.now < until {
            self.write(1, Some(1))?;
            self.cluster.pause(200)?;
        }
        Ok(node)
    }

    fn fall_behind_without_room(&mut self) -> Result<(), String> {
        let index = self.fall_behind_compaction(None)?;
        let node = &mut self.cluster.nodes[index];
        node.kill(self.cluster.now + SECOND);

        // The headroom is a sixteenth of the disk, and a second copy must leave twice that.
        node.world.disk_mut().put(PathBuf::from("/ballast"), vec![0; 16 << 20]);
        node.set_disk_size(node.world.disk().used_bytes() / 9 * 10);
        self.cluster.run(5 * SECOND)?;

        let mut counters = self.cluster.nodes[index].counters();
        if counters.any(|counters| counters.replica_rebuilds.get() > 0) {
            return Err("a replica is copied again without waiting for room".to_owned());
        }
        Ok(())
    }

    /// Reads a replica like a consumer that retries. Returns `None` if it does not reach the end.
    fn read(&mut self, node: usize) -> Result<Option<Table>, String> {
        let mut table = Table::new();
        let mut offset = self.start;
        let mut failures = 0;
        while offset < self.end {
            let request = requests::fetch(TOPIC, 0, offset, 1 << 16);
            let response = self.cluster.call_node(node, &request, 12)?;
            let records = response
                .and_then(|mut response| response.responses.pop()?.partitions.pop()?.records);

            let before = offset;
            for batch in
                BatchIter::new(&records.unwrap_or_default()).take_while(BatchView::has_valid_crc)
            {
                let open = OpenBatch::open(&batch, 1 << 16).expect("its CRC is right");
                for entry in open.records().flatten() {
                    let key = entry.record.key.expect("all records have keys")[0];
                    apply(&mut table, key, entry.record.value.map(|value| value[0]));
                }
                offset = batch.header.next_offset().0;
            }

            if offset == before {
                failures += 1;
                if failures > 8 {
                    return Ok(None);
                }
                self.cluster.pause(400)?;
            }
        }
        Ok(Some(table))
    }

    /// Whether all replicas are in sync and readable, without old copies. Wrong data is an error.
    fn is_complete(&mut self) -> Result<bool, String> {
        for node in 0..REPLICAS {
            let id = id_of(node);
            let partition = self.cluster.image().partition(TOPIC, 0);
            if !partition.is_some_and(|partition| partition.isr.contains(&id)) {
                return Ok(false);
            }

            let Some(table) = self.read(node)? else { return Ok(false) };
            if table != self.expected {
                return Err(format!("node {id} serves {table:?} instead of {:?}", self.expected));
            }

            let files = self.cluster.nodes[node].world.disk().files();
            if files.iter().any(|(path, _)| path.contains("-stray") || path.contains(".lost")) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn apply(table: &mut Table, key: u8, value: Option<u8>) {
    match value {
        Some(value) => table.insert(key, value),
        None => table.remove(&key),
    };
}
