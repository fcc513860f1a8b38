//! Changes settings, replaces disks and corrupts segments at random, on disks that hold more original
//! bytes than their size.
//!
//! The invariant is that background work never causes a refused write. Producers always have room here,
//! so no disk may become full.

use millrace_net::messages::create_topics::CreatableTopic;
use millrace_requests as requests;
use millrace_world::Faults;

use super::Run;
use super::client::batch;
use super::retention::{MIB, OTHER_TOPIC, TOPIC, gauge, is_in_sync, require};
use crate::cluster::node::Node;
use crate::cluster::script::{Script as _, Target};
use crate::cluster::terms::{Control, Scenario, contract};
use crate::cluster::tier::Checked;
use crate::cluster::topics::assigned_topic;
use crate::cluster::{Cluster, Parameters, REPLICAS};
use crate::compression::{CODEC, LAG_MS};
use crate::outcome::Outcome;

/// Such a disk has a headroom of 1.5 MiB.
const DISK_BYTES: u64 = 24 * MIB;
/// Another file leaves at least this much free.
const FREE_BYTES_MIN: u64 = 3 * MIB;
const RECORD_BYTES: usize = 64 << 10;
const STEPS: usize = 10;

/// Runs the simulation of one seed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let terms = Parameters {
        control: Control::Joined,
        contract: contract(seed, false),
        has_moves: false,
        ..Parameters::scripted(seed, REPLICAS, Scenario::Service)
    };
    let mut run = Run::of(Cluster::new(terms, report.is_some()));
    for node in &mut run.cluster.nodes {
        node.set_disk_size(DISK_BYTES);
        node.overrides.extend(
            [
                (CODEC, "zstd"),
                ("log.cleaner.backoff.ms", "3000"),
                ("millrace.scrub.interval.ms", "5000"),
            ]
            .map(|(name, value)| (name, value.to_owned())),
        );
    }

    let result = run.store_originals().and_then(|()| run.disturb_upkeep());
    run.cluster.finish(result.err(), report)
}

impl Run {
    /// Writes 12 to 36 MiB of records with distinct keys, which compress to an eighth.
    fn store_originals(&mut self) -> Checked {
        let has_voters =
            |node: &Node| node.quorum().is_some_and(|quorum| quorum.voters().all.len() == REPLICAS);
        self.await_cluster("the cluster forms", |cluster| {
            cluster.nodes.iter().all(|node| node.is_serving() && has_voters(node))
        })?;

        let count = 1 + self.cluster.rng.index(8);
        let segment_bytes = (self.cluster.rng.between(MIB, 8 * MIB) / count as u64).to_string();
        let lag_ms = ["0", "300000"][self.cluster.rng.index(2)];
        let nodes_of = |leader| (0..REPLICAS).map(move |step| (leader + step) % REPLICAS);
        let configs = [
            ("internal.segment.bytes", &*segment_bytes),
            (LAG_MS, lag_ms),
            ("millrace.merge.ms", "0"),
        ];
        let topic = CreatableTopic {
            configs: requests::topic_configs(&configs),
            ..assigned_topic(TOPIC, (0..count).map(nodes_of))
        };
        self.ensure_topic(Target::Node(0), topic)?;
        self.create_on(OTHER_TOPIC, 0, REPLICAS)?;

        let records = self.cluster.rng.between(12 * MIB, 36 * MIB) / RECORD_BYTES as u64;
        for key in 0..records {
            let words = (0..RECORD_BYTES / 64).map(|_| self.cluster.rng.word().to_be_bytes());
            let value = words.collect::<Vec<_>>().as_flattened().repeat(8);
            let now_ms = self.cluster.nodes[0].world.now().wall.0;
            let batch = requests::single_record(now_ms, Some(&key.to_be_bytes()), Some(&value));

            let index = i32::try_from(key % count as u64).expect("there are few");
            self.write(Target::Leader(TOPIC, index), TOPIC, index, batch)?;
            self.pause(40)?;
        }
        self.produce_for(3)
    }

    fn disturb_upkeep(&mut self) -> Checked {
        for _ in 0..STEPS {
            let node = self.cluster.rng.index(REPLICAS);
            match self.cluster.rng.index(7) {
                0 => self.configure(("cleanup.policy", "compact,delete"))?,
                1 => self.configure((CODEC, "none"))?,
                2 => self.turn_compression_on()?,
                3 => self.add_ballast(node),
                4 => self.cluster.nodes[node].heal(),
                // Only the first node loses records, so that the others can always repair it.
                5 => self.corrupt_segment(0),
                _ => {
                    self.replace_disk(0, DISK_BYTES)?;
                    self.cluster.nodes[0].heal();
                }
            }
            let seconds = self.cluster.rng.between(1, 12);
            self.produce_for(seconds)?;
        }

        self.cluster.nodes.iter_mut().for_each(Node::heal);
        self.turn_compression_on()?;
        self.produce_for(20)?;
        self.await_cluster("all replicas are repaired and in sync", |cluster| {
            let corrupt = |node| gauge(node, |counters| &counters.segments_corrupt);
            is_in_sync(cluster) && cluster.nodes.iter().all(|node| corrupt(node) == 0)
        })
    }

    /// Requests a change, which the brokers may refuse.
    fn configure(&mut self, setting: (&str, &str)) -> Checked {
        self.trace(format_args!("set {setting:?}"));
        self.call_node(1, &requests::alter_topic(TOPIC, &[setting]), 1).map(drop)
    }

    fn turn_compression_on(&mut self) -> Checked {
        let request =
            requests::alter_topic(TOPIC, &[("cleanup.policy", "delete"), (CODEC, "zstd")]);
        self.execute(Target::Node(1), &request, 1).map(drop)
    }

    fn add_ballast(&mut self, node: usize) {
        let free_bytes = self.cluster.rng.between(FREE_BYTES_MIN, 2 * FREE_BYTES_MIN);
        let world = &mut self.cluster.nodes[node].world;
        let disk_bytes_max = world.disk().used_bytes() + free_bytes;
        world.set_faults(Faults { disk_bytes_max, ..Faults::none() });
    }

    /// Flips a bit in a compressed segment, and sometimes in its first header and its table too.
    fn corrupt_segment(&mut self, node: usize) {
        let files = self.cluster.nodes[node].copy_disk();
        let compressed: Vec<_> =
            files.iter().filter(|(path, _)| path.ends_with(".zstd.log")).collect();
        if compressed.is_empty() {
            return;
        }

        let (path, content) = compressed[self.cluster.rng.index(compressed.len())];
        let position = self.cluster.rng.index(content.len());
        let loses_table = self.cluster.rng.chance_per_mille(300);
        let disk = self.cluster.nodes[node].world.disk_mut();
        disk.flip_bit(path, position);
        if loses_table {
            disk.flip_bit(path, 0);
            disk.flip_bit(path, content.len() - 5);
        }
    }

    /// Writes to the other topic, and requires that no disk becomes full meanwhile.
    fn produce_for(&mut self, seconds: u64) -> Checked {
        for step in 0..50 * seconds {
            if step.is_multiple_of(5) {
                let target = Target::Leader(OTHER_TOPIC, 1);
                self.write(target, OTHER_TOPIC, 1, batch(0, b"order"))?;
            }
            self.pause(20)?;

            let is_full = |node| gauge(node, |counters| &counters.disk_full) > 0;
            require(!self.cluster.nodes.iter().any(is_full), "no disk becomes full")?;
        }
        Ok(())
    }
}
