//! Simulates disasters, and the steps with which an operator repairs them, in random order.
//!
//! A cluster of one or three nodes has a tiered topic, a compacted topic and often a mirror. Its
//! clients are an idempotent and a transactional producer, and a group of each type. They send one
//! request at a time. After every step:
//!
//! - Each acknowledged record is readable, or the product has reported its loss (`ledger.rs`).
//! - No group has skipped a record (`groups.rs` and `share.rs`).
//! - A node that is restored from a copy of the bucket passes the checks of the records and the
//!   committed offsets too, and has all that the previous such node had (`restore.rs`).

mod admin;
mod disks;
mod drain;
mod groups;
pub mod late_loss;
mod ledger;
mod mirror;
mod producer;
mod reader;
mod recover;
mod restore;
mod share;
mod site;

use std::collections::BTreeMap;

use millrace_tier::Settings;
use millrace_world::Rng;

use self::disks::DiskCopy;
use self::groups::{Group, Protocol};
use self::ledger::Ledger;
use self::mirror::Source;
use self::producer::Producers;
use self::share::ShareWorker;
use self::site::{Side, Site};
use super::Plant;
use super::script::Script as _;
use super::tier::Checked;
use crate::outcome::Outcome;

/// The name of a topic. Each topic has one partition.
type Topic = &'static str;

const TIERED: Topic = "tiered";
const COMPACTED: Topic = "compacted";
/// The seed decides whether this topic is tiered, compacted or neither.
const MIRRORED: Topic = "mirrored";

/// The settings of all nodes.
pub(super) const SETTINGS: [(&str, &str); 9] = [
    ("offsets.topic.num.partitions", "1"),
    ("transaction.state.log.num.partitions", "1"),
    ("share.coordinator.state.topic.num.partitions", "1"),
    ("transaction.max.timeout.ms", "15000"),
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.streams.initial.rebalance.delay.ms", "0"),
    ("group.share.assignment.interval.ms", "0"),
    ("group.share.record.lock.duration.ms", "1000"),
    ("log.cleaner.backoff.ms", "300"),
];

/// Returns the tier's settings. `--tier` covers the small chunks, which cost many turns.
pub(super) fn tier_settings(rng: &mut Rng) -> Settings {
    Settings {
        chunk_bytes: 2_048,
        part_bytes: 2_048,
        object_bytes: 2_048,
        cache_bytes: 1 << 20,
        ..super::tier::settings(rng)
    }
}

/// A disaster with its repair, or a planned change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// A node gets an empty disk.
    Wipe,
    /// A node gets an earlier copy of its disk.
    OldDisk,
    /// A replica loses a file or its directory.
    MissingFile,
    /// All disks are lost, and `millrace tier restore` creates a new cluster.
    Restore,
    /// Two of three nodes are lost, and `millrace cluster recover` runs on the third.
    Recover,
    /// `millrace mirror promote` runs after the source's clients have stopped.
    Promote,
    /// The source is lost, and `millrace mirror promote --force` runs.
    ForcePromote,
    /// `millrace cluster drain` empties a node, and `millrace cluster balance` takes it back.
    Drain,
}

impl Step {
    /// All steps.
    pub const ALL: [Self; 8] = [
        Self::Wipe,
        Self::OldDisk,
        Self::MissingFile,
        Self::Restore,
        Self::Recover,
        Self::Promote,
        Self::ForcePromote,
        Self::Drain,
    ];
}

/// What a run has exercised.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    /// The steps, in order.
    pub steps: Vec<Step>,
    /// The number of acknowledged records that were lost as reported.
    pub lost_records: usize,
    /// The number of records that nodes have served after a restore from a copy of the bucket.
    pub rehearsed_records: usize,
}

struct Run {
    site: Site,
    ledger: Ledger,
    producers: Producers,
    groups: Vec<Group>,
    share_worker: ShareWorker,
    /// The source of the mirror, until the promotion.
    source: Option<Source>,
    /// The offset up to which each topic is known to be in the bucket.
    backed_up: BTreeMap<Topic, i64>,
    /// A copy of one disk from before the latest steps.
    old_disk: Option<DiskCopy>,
    coverage: Coverage,
}

/// Runs the simulation of one seed.
pub fn play(seed: u64, plant: Plant, report: Option<&mut dyn FnMut(&str)>) -> (Outcome, Coverage) {
    let mut run = Run::new(seed, plant, report.is_some());
    let result = run.play();
    let violation =
        result.err().map(|violation| format!("{violation}; after {:?}", run.coverage.steps));

    let outcome = Outcome {
        acked_count: run.ledger.acknowledged_count(),
        compacted_count: run.ledger.compacted_count(),
        transaction_count: run.producers.committed_count(),
        commit_count: run.groups.iter().map(Group::commit_count).sum(),
        read_count: run.share_worker.delivered_count(),
        ..run.site.cluster.finish(violation, report)
    };
    (outcome, Coverage { lost_records: run.ledger.lost_count(), ..run.coverage })
}

impl Run {
    fn new(seed: u64, plant: Plant, is_traced: bool) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = if rng.chance_per_mille(300) { 1 } else { 3 };
        let mut site = Site::new(seed, nodes, plant, is_traced);
        let source = if rng.chance_per_mille(600) { Some(Source::new(&mut site)) } else { None };

        Self {
            site,
            ledger: Ledger::default(),
            producers: Producers::new(Side::Main),
            groups: [Protocol::Classic, Protocol::Consumer, Protocol::Streams]
                .map(Group::new)
                .into(),
            share_worker: ShareWorker::default(),
            source,
            backed_up: BTreeMap::new(),
            old_disk: None,
            coverage: Coverage::default(),
        }
    }

    fn play(&mut self) -> Checked {
        self.begin()?;

        let step_count = if self.rng().chance_per_mille(50) { 6 } else { 2 };
        for _ in 0..step_count {
            let step = self.choose_step();
            self.coverage.steps.push(step);
            self.site.trace(format_args!("step {step:?}"));

            self.maybe_copy_disk();
            self.take(step)?;
            self.site.await_health()?;
            self.check()?;
            self.rehearse_restore()?;
        }
        self.await_complete_backup()
    }

    fn begin(&mut self) -> Checked {
        self.site.await_health()?;
        ShareWorker::configure(&mut self.site)?;
        self.create_topics()?;
        self.create_mirror()?;

        self.work()?;
        self.await_metadata_backup()
    }

    fn choose_step(&mut self) -> Step {
        let mut possible = Step::ALL.to_vec();
        possible.retain(|step| match step {
            Step::Restore | Step::MissingFile => true,
            Step::Wipe | Step::OldDisk | Step::Recover | Step::Drain => self.site.node_count() > 1,
            Step::Promote | Step::ForcePromote => self.source.is_some(),
        });
        possible[self.rng().index(possible.len())]
    }

    fn take(&mut self, step: Step) -> Checked {
        match step {
            Step::Wipe => self.wipe(),
            Step::OldDisk => self.insert_old_disk(),
            Step::MissingFile => self.remove_file(),
            Step::Restore => self.restore(),
            Step::Recover => self.recover(),
            Step::Promote => self.promote(),
            Step::ForcePromote => self.force_promote(),
            Step::Drain => self.drain(),
        }
    }

    /// Produces and consumes, so that the next step has something to lose.
    fn work(&mut self) -> Checked {
        self.work_at_source()?;
        let writable = self.writable_topics();
        self.producers.write(&mut self.site, &mut self.ledger, &writable)?;

        let topics = self.ledger.topics();
        let positions = groups::poll(&mut self.site, Side::Main, &self.ledger, &topics)?;
        for group in &mut self.groups {
            if self.site.rng().chance_per_mille(700) {
                group.consume(&mut self.site, Side::Main, &self.ledger, &positions)?;
            }
        }
        if self.rng().chance_per_mille(700) {
            self.share_worker.consume(&mut self.site, &self.ledger)?;
        }

        if self.rng().chance_per_mille(300) {
            self.producers.abandon_transaction(&mut self.site, &mut self.ledger, &writable)?;
        }
        let pause_ms = [0, 20, 400][self.rng().index(3)];
        self.site.pause(pause_ms)
    }

    /// Audits all topics and groups after a step. The producers write first, so that lost offsets
    /// are reused before any group returns.
    fn check(&mut self) -> Checked {
        self.site.trace(format_args!("check"));
        let writable = self.writable_topics();
        self.producers.resume(&mut self.site, &mut self.ledger, &writable)?;
        self.await_mirror()?;

        let ends = self.site.latest_offsets(&self.ledger)?;
        self.site.audit(&mut self.ledger, &ends)?;
        for group in &mut self.groups {
            group.check(&mut self.site, &self.ledger, &ends)?;
        }
        self.share_worker.consume(&mut self.site, &self.ledger)
    }

    /// Restarts the clients after a step that has reported a loss.
    fn restart_clients(&mut self) -> Checked {
        self.producers.restart();
        for group in &mut self.groups {
            group.restart(&mut self.site)?;
        }
        self.share_worker.restart();
        Ok(())
    }

    /// Returns all topics but the mirrored one, which is read-only until its promotion.
    fn writable_topics(&self) -> Vec<Topic> {
        let mut topics = self.ledger.topics();
        topics.retain(|topic| *topic != MIRRORED || self.source.is_none());
        topics
    }

    const fn rng(&mut self) -> &mut Rng {
        self.site.rng()
    }
}
