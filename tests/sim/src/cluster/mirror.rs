//! Simulates a mirror from a cluster of one or two nodes into one of one or three.
//!
//! One client writes to the source, one request at a time, and reads every batch back into a model.
//! Faults hit both clusters and the links between them. A run ends with a promotion: planned, forced
//! after the source has died, or forced after the source has lost records. `checks.rs` has the rules.

pub mod boundaries;
mod checks;
mod client;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use millrace_mirror::protocol::{Action, Stage};
use millrace_mirror::{Mirror, Settings, SourceSecurity, State};
use millrace_net::Request;
use millrace_replication::Image;
use millrace_world::Rng;

use super::node::Node;
use super::node::leader_index;
use super::script::{Script, Target};
use super::terms::{Control, Scenario};
use super::tier::Checked;
use super::{Cluster, HEALING_NS, MS, Parameters, SECOND};
use crate::outcome::Outcome;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TopicPartition {
    topic: &'static str,
    index: i32,
}

impl fmt::Debug for TopicPartition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.topic, self.index).fmt(formatter)
    }
}

/// The id of the only producer that uses no transactions.
const IDEMPOTENT_PRODUCER: i64 = 0;

/// The topic with transactions, which may get a second partition.
const EVENTS: TopicPartition = TopicPartition { topic: "events", index: 0 };
/// The compacted topic, which may be created at any time.
const KEYED: TopicPartition = TopicPartition { topic: "keyed", index: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Source,
    Destination,
}

/// A partition of the source.
#[derive(Clone, Debug, Default)]
struct Model {
    /// Every batch that was ever written, by base offset.
    batches: BTreeMap<i64, Bytes>,
    start: i64,
    end: i64,
    /// The next sequence number of each producer.
    sequences: BTreeMap<i64, i32>,
    /// The producers with an open transaction.
    open: BTreeSet<i64>,
    /// The group's offset at the source, and the one that it has committed at the destination.
    committed: Option<i64>,
    committed_at_destination: Option<i64>,
    /// Each offset that the group has committed at the source, with all partitions' ends before it.
    commits: Vec<(i64, BTreeMap<TopicPartition, i64>)>,
}

struct Run {
    cluster: Cluster,
    models: BTreeMap<TopicPartition, Model>,
    /// The newest image of the source.
    source_image: Image,
    settings: Settings,
    /// When the faults of the disks end, in ns.
    heals_at: u64,
}

/// Runs the simulation of one seed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let mut run = Run::new(seed, report.is_some());
    let violation = run.play().err();
    let acked_count = run.models.values().map(|model| model.end.unsigned_abs()).sum();
    Outcome { acked_count, ..run.cluster.finish(violation, report) }
}

impl Script for Run {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    fn pause(&mut self, ms: u64) -> Checked {
        self.pass(ms)
    }

    /// Only the pauses count, and not the time that the attempts take.
    fn may_retry(_: u64, attempts: u64) -> bool {
        attempts < HEALING_NS / (100 * MS)
    }

    fn describe(&mut self) -> String {
        format!("{:?}", self.try_request(Action::Describe))
    }

    fn call<R: Request>(
        &mut self,
        target: Target<'_>,
        request: &R,
        version: i16,
    ) -> Checked<Option<R::Response>> {
        let mut node = target.node(&self.cluster);
        if let Target::SourceLeader(topic, index) = target {
            node = leader_index(&self.source_image, topic, index).unwrap_or(node);
        }
        self.call_node(node, request, version)
    }
}

impl Side {
    const fn leader(self, TopicPartition { topic, index }: TopicPartition) -> Target<'static> {
        match self {
            Self::Source => Target::SourceLeader(topic, index),
            Self::Destination => Target::Leader(topic, index),
        }
    }
}

impl Run {
    fn new(seed: u64, is_traced: bool) -> Self {
        let nodes = [1, 3, 3][Rng::new(seed).index(3)];
        let terms = Parameters {
            has_moves: false,
            ..Parameters::scripted(seed, nodes, Scenario::Mirrored)
        };
        let mut cluster = Cluster::new(terms, is_traced);

        // The source cluster has one or two machines, which follow the destination's.
        let sources = nodes..=nodes + cluster.rng.index(2);
        let source_terms = Parameters { control: Control::First, ..terms };
        for index in sources.clone() {
            cluster.nodes.push(Node::new(index, source_terms, cluster.rng.word(), is_traced));
        }

        let bootstrap_servers =
            sources.map(|index| format!("{}:9092", cluster.nodes[index].host)).collect();
        let settings =
            Settings { sync_interval_ms: 400, ..Settings::new(bootstrap_servers, ".*".to_owned()) };
        Self {
            cluster,
            models: BTreeMap::new(),
            source_image: Image::empty(),
            settings,
            heals_at: u64::MAX,
        }
    }

    fn play(&mut self) -> Checked {
        self.begin()?;
        // A producer id that the destination issues before the mirror exists collides with an id
        // of the source.
        let early_id =
            if self.rng().chance_per_mille(400) { Some(self.producer_id()?) } else { None };
        for _ in 0..self.rng().below(5) {
            self.change_source()?;
        }

        self.request(Action::Create(self.settings.clone(), SourceSecurity::default()))?;
        self.wait("the topic is created", |run| run.cluster.image().topic(EVENTS.topic).is_some())?;
        // Some of the source's batches exceed this size.
        self.set_segment_bytes(Side::Destination, 400)?;

        for _ in 0..self.rng().between(6, 20) {
            self.step()?;
            self.check_replicas()?;
        }

        let is_planned = self.rng().chance_per_mille(500);
        if is_planned {
            self.promote()?;
        } else {
            let has_diverged = self.source_nodes().len() == 1 && self.rng().chance_per_mille(400);
            if has_diverged {
                self.lose_records()?;
            } else if self.rng().chance_per_mille(300) {
                self.fall_behind()?;
            }
            self.fail_over(has_diverged)?;
        }
        self.wait("the mirror is promoted", |run| run.state() == Some(State::Promoted))?;

        self.inject_fault_per_mille(300);
        let id = match early_id {
            Some(id) => id,
            None => self.producer_id()?,
        };
        self.check_promoted(is_planned, id)
    }

    /// Takes one random action: a change at the source, a fault or an operator request.
    fn step(&mut self) -> Checked {
        match self.rng().below(20) {
            0..=10 => return self.change_source(),
            11..=13 => self.inject_fault_per_mille(1_000),
            14 | 15 => self.inject_source_fault(),
            16 => {
                let is_paused = self.state() == Some(State::Paused);
                self.request(if is_paused { Action::Resume } else { Action::Pause })?;
            }
            17 => {
                // This switches the throttle on or off.
                self.settings.throttle = 1_000 - self.settings.throttle;
                self.request(Action::Alter(self.settings.clone(), None))?;
            }
            18 => self.expect_read_only()?,
            _ if self.rng().chance_per_mille(300) => self.commit(Side::Destination, EVENTS, 0)?,
            _ => self.pass(1_000)?,
        }

        let pause_ms = self.rng().below(400);
        self.pass(pause_ms)
    }

    fn change_source(&mut self) -> Checked {
        let index = self.cluster.rng.index(self.models.len());
        let (&partition, model) = self.models.iter().nth(index).expect("it is in range");
        // About a third of the draws give the end offset.
        let offset = self.cluster.rng.between(0, model.end.unsigned_abs() * 3 / 2);
        let offset = offset.cast_signed().min(model.end);

        match self.rng().below(14) {
            0 => self.create_topic(KEYED),
            1 => self.add_partition(),
            2 if partition != KEYED => self.delete_records(partition, offset),
            3 if self.source_nodes().len() > 1 => self.elect_often(),
            4..=6 => self.commit(Side::Source, partition, offset),
            _ => (0..4).try_for_each(|_| self.write(partition)),
        }
    }

    fn inject_fault_per_mille(&mut self, per_mille: u32) {
        if self.rng().chance_per_mille(per_mille) {
            self.heals_at = self.cluster.now + self.rng().below(2 * SECOND);
            self.cluster.inject_random_fault(self.heals_at);
        }
    }

    fn inject_source_fault(&mut self) {
        let sources = self.source_nodes();
        let until = self.cluster.now + self.rng().below(2 * SECOND);
        let index = sources.start + self.rng().index(sources.len());
        match self.rng().below(4) {
            0 => self.cluster.nodes[index].stop(),
            1 => self.cluster.nodes[index].pause_until(until),
            2 => self.cluster.nodes[index].kill(until),
            _ => (0..sources.start).for_each(|to| self.cluster.network.partition(index, to, until)),
        }
    }

    /// Promotes after the last records. A transaction may end only while the promotion waits.
    fn promote(&mut self) -> Checked {
        self.change_source()?;
        self.request(Action::Promote)?;

        self.inject_fault_per_mille(400);
        if self.rng().chance_per_mille(300) {
            self.inject_source_fault();
        }

        let pause_ms = self.rng().below(3_000);
        self.pass(pause_ms)?;
        self.end_transactions()
    }

    /// Lets the group write and commit while a throttle holds the mirror back.
    fn fall_behind(&mut self) -> Checked {
        self.settings.throttle = 1_000;
        self.request(Action::Alter(self.settings.clone(), None))?;
        self.set_segment_bytes(Side::Source, 30_000)?;
        self.pass(1_500)?;
        // This batch uses up the throttle for about ten seconds.
        self.produce_batch(EVENTS, IDEMPOTENT_PRODUCER, 110)?;
        self.pass(1_000)?;

        // The group's output precedes its commit, so the mirror must not copy the commit first.
        let input_end = self.models[&EVENTS].end;
        let output = *self.models.keys().next_back().expect("the first topic exists");
        (0..4).try_for_each(|_| self.produce(output, IDEMPOTENT_PRODUCER))?;
        self.commit(Side::Source, EVENTS, input_end)?;

        self.pass(6_000)?;
        self.check_lag()
    }

    /// Ends the source for good, while the destination may be behind or may change its leader.
    fn fail_over(&mut self, has_diverged: bool) -> Checked {
        if self.rng().chance_per_mille(400) && self.models[&EVENTS].committed.is_some() {
            self.pass(1_000)?;
        }

        // The model does not describe a source that has lost records, so nothing is written there.
        if self.rng().chance_per_mille(300) && !has_diverged {
            // A consumer moves early, with an offset that may never be copied.
            self.produce(EVENTS, IDEMPOTENT_PRODUCER)?;
            self.commit(Side::Destination, EVENTS, self.models[&EVENTS].end)?;
        }

        self.inject_fault_per_mille(500);
        self.source_nodes().for_each(|index| self.cluster.nodes[index].kill(u64::MAX));
        self.request(Action::ForcePromote)?;
        self.inject_fault_per_mille(400);
        Ok(())
    }

    /// Puts an older disk into the source, which then reuses its offsets or stays short of them.
    fn lose_records(&mut self) -> Checked {
        self.request(Action::Resume)?;
        self.produce(EVENTS, IDEMPOTENT_PRODUCER)?;
        let index = self.source_nodes().start;
        let disk = self.cluster.nodes[index].copy_disk();
        let older = self.models.clone();

        (0..2).try_for_each(|_| self.produce(EVENTS, IDEMPOTENT_PRODUCER))?;
        self.wait_for_replicas(EVENTS, self.models[&EVENTS].end)?;
        self.request(Action::Pause)?;
        self.pass(2_500)?;

        self.cluster.nodes[index].kill(self.cluster.now);
        self.cluster.nodes[index].restore_disk(&disk);
        let copied = std::mem::replace(&mut self.models, older);
        // In half of the runs, new batches reuse the lost offsets. Afterwards the model again
        // describes what the mirror has copied.
        for _ in 0..6 * self.rng().below(2) {
            self.produce(EVENTS, IDEMPOTENT_PRODUCER)?;
        }
        self.models = copied;

        self.request(Action::Resume)?;
        self.until("the truncated partition fails", |run| {
            run.check_replicas()?;
            let statuses = run.request(Action::Describe)?;
            let (_, _, progress) = &statuses[0].partitions[0];
            Ok((progress.stage == Stage::Failed).then_some(()))
        })
    }

    const fn rng(&mut self) -> &mut Rng {
        &mut self.cluster.rng
    }

    const fn source_nodes(&self) -> std::ops::Range<usize> {
        self.cluster.terms.nodes..self.cluster.nodes.len()
    }

    fn state(&self) -> Option<State> {
        Mirror::all(self.cluster.image()).next().map(|mirror| mirror.state)
    }

    /// Runs both clusters for `ms`, ends the faults that are due, and updates the source's image.
    fn pass(&mut self, ms: u64) -> Checked {
        self.cluster.run(ms * MS)?;
        if self.heals_at <= self.cluster.now {
            self.heals_at = u64::MAX;
            self.cluster.nodes.iter_mut().for_each(Node::heal);
        }

        let controller = &self.cluster.nodes[self.cluster.terms.nodes];
        if let Some(image) =
            controller.image().filter(|image| image.offset() > self.source_image.offset())
        {
            self.source_image = image.clone();
        }
        Ok(())
    }
}
