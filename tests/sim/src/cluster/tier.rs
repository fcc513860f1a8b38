//! Simulates tiered storage on one or three nodes that share a faulty object store.
//!
//! One client sends one request at a time, and compares every response with a model of an untiered
//! log (`model.rs`). Meanwhile the nodes upload and delete, and `store.rs` checks the store after
//! every change. [`play`] picks the steps from a seed, and tests use [`Run`] to script them.

pub mod backups;
pub mod boundaries;
mod client;
mod damage;
mod disasters;
mod model;
mod store;

use millrace_engine::Log;
use millrace_io::budget::Budget;
use millrace_tier::{Quota, Settings};
use millrace_world::{Rng, Store, StoreFaults};

pub(super) use self::model::EARLY_MS;
use self::model::Model;
use super::controller::SESSION_MS;
use super::node::Node;
use super::script::Script;
use super::terms::{Control, Scenario};
use super::{Cluster, MS, Parameters, SECOND};
use crate::moves;
use crate::outcome::Outcome;

/// Makes [`Run::fetch`] use the isolation level `read_committed`.
pub const READ_COMMITTED: bool = true;
/// Makes [`Run::fetch`] use the isolation level `read_uncommitted`.
pub const READ_UNCOMMITTED: bool = false;

/// The tiered topic. It has one partition.
pub const TIERED: &str = "tiered";
/// The compacted topic. It has one partition.
pub const COMPACTED: &str = "compacted";
const CACHE_BYTES: u64 = 3_000;
const AUDIT_INTERVAL_MS: u64 = 40_000;
const SWEEP_DELAY_MS: u64 = 2_000;

/// A value, or the description of a violation.
pub type Checked<T = ()> = Result<T, String>;

/// Returns limits so small that a few kilobytes reach all of them.
pub(super) fn settings(rng: &mut Rng) -> Settings {
    Settings {
        chunk_bytes: 128 << rng.index(4),
        part_bytes: 300 << rng.index(3),
        object_bytes: 400 << rng.index(3),
        provisional_bytes: 400,
        provisional_max: 4,
        audit_interval_ms: AUDIT_INTERVAL_MS,
        page_entries: 2 + rng.index(4),
        uploads_max: 1 + rng.index(2),
        cache_bytes: CACHE_BYTES,
        upload_interval_ms: 300,
        task_interval_ms: 200,
        backoff_ms: (50, 400),
        sweep_delay_ms: SWEEP_DELAY_MS,
        backup_retention_ms: 86_400_000,
        lookup_timeout_ms: 5_000,
        upload_quota: Quota::default(),
        fetch_quota: Quota::default(),
        upload_memory: Budget::new(4096),
        download_memory: Budget::new(2048),
    }
}

/// A value for each of the two topics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PerTopic<T> {
    /// The value for [`TIERED`].
    pub tiered: T,
    /// The value for [`COMPACTED`].
    pub compacted: T,
}

/// A cluster, its store and its client.
pub struct Run {
    cluster: Cluster,
    /// The object store.
    pub store: Store,
    model: Model,
    /// What the checks of the store remember.
    checks: store::StoreChecks,
    /// When the faults of the store and of the disks end, in ns.
    heals_at: u64,
}

/// Runs the simulation of one seed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let nodes = [1, 3, 3][Rng::new(seed).index(3)];
    let mut run = Run::new(seed, nodes, report.is_some());
    let violation = run.play().err();
    Outcome { acked_count: run.end().unsigned_abs(), ..run.cluster.finish(violation, report) }
}

impl Script for Run {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn pause(&mut self, ms: u64) -> Checked {
        self.pass(ms)
    }
}

impl Run {
    /// Creates the machines.
    pub fn new(seed: u64, nodes: usize, is_traced: bool) -> Self {
        let terms = Parameters::scripted(seed, nodes, Scenario::Tiered);
        let mut cluster = Cluster::new(terms, is_traced);
        let store = Store::default();
        cluster.nodes.iter_mut().for_each(|node| node.world.set_store(store.clone()));

        Self {
            cluster,
            store,
            model: Model::default(),
            checks: store::StoreChecks::default(),
            heals_at: u64::MAX,
        }
    }

    fn play(&mut self) -> Checked {
        // The election stops two nodes, which a quorum that is still forming may not survive.
        let Parameters { nodes, control, .. } = self.cluster.terms;
        let has_unclean =
            nodes > 1 && self.rng().chance_per_mille(300) && control == Control::First;
        let replicas = if has_unclean { 2 } else { 3 };
        self.begin(replicas)?;
        if self.rng().chance_per_mille(200) {
            self.configure(&[("retention.bytes", "2500")])?;
        }

        for _ in 0..self.rng().between(8, 24) {
            self.step()?;
        }

        if has_unclean {
            let is_store_down = self.rng().chance_per_mille(500);
            self.elect_uncleanly(is_store_down)?;
        } else if self.rng().chance_per_mille(350) {
            self.restore()?;
        }

        self.produce(2)?;
        self.settle()?;
        self.read_all()?;

        match self.rng().below(12) {
            0 => self.disable_and_enable(),
            1 => self.delete_topics(),
            2..=4 => self.damage_and_repair(),
            _ => Ok(()),
        }
    }

    /// Takes one random action: a client request, a loss of local data, or a store or node fault.
    fn step(&mut self) -> Checked {
        let until = self.cluster.now + self.rng().below(2 * SECOND);
        let nodes = self.cluster.terms.nodes;
        let end = self.end();
        let node = self.rng().index(nodes);
        let offset = self.rng().between(0, end.unsigned_abs()).cast_signed();

        if self.cluster.terms.has_moves {
            let directory = moves::LOG_DIRS[self.rng().index(2)];
            self.call_node(node, &moves::request(directory, [(TIERED, 0), (COMPACTED, 0)]), 2)?;
        }

        match self.rng().below(24) {
            0..=9 => self.produce(5)?,
            10 | 11 => self.produce_keyed(5)?,
            12..=14 => drop(self.read(offset)?),
            15 => self.check_timestamp_search(self.model.timestamp_near(offset))?,
            16 if self.rng().chance_per_mille(400) => self.delete_records(offset)?,
            17 if nodes > 1 => self.wipe(node)?,
            17 if self.rng().chance_per_mille(500) => self.lose_only_replica()?,
            17 => self.lose_unsynced()?,
            18..=20 => {
                let rng = self.rng();
                // Each kind of store fault is either off or has the given value.
                let mut pick = |value: u32| if rng.chance_per_mille(400) { value } else { 0 };
                let faults = StoreFaults {
                    unavailable: pick(300) + pick(700),
                    rejected: pick(150),
                    lost_response: pick(400),
                    late: pick(400),
                    corrupt_read: pick(300),
                    latency_ms_max: pick(80).into(),
                    ignores_conditions: false,
                };
                self.store.lock().faults = faults;
                self.heals_at = until + SECOND;
            }
            _ => {
                self.cluster.inject_random_fault(until);
                self.heals_at = until;
            }
        }

        let pause_ms = self.rng().below(250);
        self.pass(pause_ms)
    }

    const fn rng(&mut self) -> &mut Rng {
        &mut self.cluster.rng
    }

    /// Returns the end offset of the tiered topic.
    pub fn end(&self) -> i64 {
        self.model.end()
    }

    /// Lets time pass, and checks the store meanwhile.
    pub fn pass(&mut self, ms: u64) -> Checked {
        let end = self.cluster.now + ms * MS;
        while self.cluster.now < end {
            self.cluster.run((end - self.cluster.now).min(20 * MS))?;
            if self.heals_at <= self.cluster.now {
                self.heal();
            }
            self.store.lock().advance_to(self.cluster.now);
            self.check_store()?;
        }
        Ok(())
    }

    /// Returns the time of a node's wall clock.
    pub fn clock_ms(&self, node: usize) -> i64 {
        self.cluster.nodes[node].world.now().wall.0
    }

    /// Moves a node's wall clock forward.
    pub fn advance_clock(&mut self, node: usize, ms: i64) {
        self.cluster.nodes[node].world.jump_wall(ms);
    }

    /// Holds back the packets from one node to another for some time.
    pub fn partition(&mut self, from: usize, to: usize, ms: u64) {
        self.cluster.network.partition(from, to, self.cluster.now + ms * MS);
    }

    fn heal(&mut self) {
        self.store.lock().faults = StoreFaults::default();
        self.heals_at = u64::MAX;
        self.cluster.nodes.iter_mut().for_each(Node::heal);
    }

    /// Waits until `condition` holds.
    pub fn wait(&mut self, goal: &str, condition: impl Fn(&Self) -> bool) -> Checked {
        Script::wait(self, goal, condition)
    }

    /// Returns the open logs of the tiered topic.
    pub fn logs(&self) -> impl Iterator<Item = &Log> {
        self.cluster.nodes.iter().flat_map(|node| node.logs_of(TIERED)).map(|(_, log)| log)
    }

    fn wait_for_replicas(&mut self) -> Checked {
        self.wait("all replicas are in sync", |run| {
            let image = run.cluster.image();
            let nodes = &run.cluster.nodes;
            let mut partitions = image.topics().flat_map(|topic| topic.partitions());
            nodes.iter().all(|node| node.is_serving() && node.runs_since() <= run.cluster.now)
                && image.live_brokers().count() == nodes.len()
                && partitions.all(|partition| partition.isr.len() == partition.replicas.len())
                && run.logs().all(|log| log.high_watermark().0 >= run.end())
        })
    }

    /// Waits until all replicas are in sync, and no earlier fault can still get a broker fenced.
    fn wait_for_stable_replicas(&mut self) -> Checked {
        self.wait("the network heals", |run| run.cluster.network.heals_at() <= run.cluster.now)?;
        self.wait_for_replicas()?;
        self.pass(SESSION_MS)?;
        self.wait_for_replicas()
    }

    /// Ends all faults and transactions. Everything must then be uploaded, local retention must
    /// hold, orphans must disappear, and the requests must stop.
    pub fn settle(&mut self) -> Checked {
        self.heal();
        self.end_transactions()?;
        self.wait_for_replicas()?;

        self.wait("everything is uploaded", |run| run.tier_end() >= run.end())?;
        self.wait("local retention holds", |run| run.logs().all(|log| log.size_bytes() <= 1_500))?;
        self.until("an idle cluster makes no request", |run| {
            let before = run.store.lock().requests;
            run.pass(SWEEP_DELAY_MS + 400)?;
            Ok((run.store.lock().requests == before).then_some(()))
        })?;

        self.catch_up()?;
        self.check_content()?;
        self.logs().try_for_each(|log| self.model.check_replica(log))
    }
}
