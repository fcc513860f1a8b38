//! The consumer group workload: dedicated topics with a producer, members of both protocols with
//! injected faults, an observer that fetches committed offsets, and a client that deletes them.
//!
//! `ledger.rs` has the invariants. After the faults stop, every subscribed partition must have
//! exactly one owner within a bounded time, all its records must be processed and committed, and
//! the observer must see those commits.

mod classic;
mod eraser;
mod ledger;
mod member;
mod modern;
mod offsets;
mod plan;
pub(crate) mod wire;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use millrace_engine::BatchIter;
use millrace_net::messages::offset_fetch::OffsetFetchRequest;
use millrace_wire::Uuid;
use millrace_world::{ClientId, Disk, Rng, World};

use crate::group_log::DeletedGroup;
use crate::link::Link;
use crate::machine::Incarnation;
use crate::plan::{MS, Plant};
use eraser::Eraser;
use ledger::{Ledger, Mark, TopicPartition};
use member::Member;
pub use plan::Profile;
use writer::{Topic, Writer};

/// How long the groups may take to settle after the faults.
const SETTLE_NS_MAX: u64 = 120_000 * MS;

/// The topic that stores the groups' state.
const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The state that all clients of the workload share.
#[derive(Debug)]
struct SharedState {
    topics: Vec<Topic>,
    /// The checker of each group.
    ledgers: Vec<Ledger>,
    plant: Plant,
}

impl SharedState {
    /// Finds a topic by its id. If that is zero, finds the topic with this name that is not deleted.
    fn topic(&self, name: &str, id: Uuid) -> Option<usize> {
        if id.is_zero() {
            self.topics.iter().position(|topic| topic.name == name && !topic.is_gone)
        } else {
            self.topics.iter().position(|topic| topic.id == id)
        }
    }

    /// Whether two topics have, or will have, the same name.
    fn reuses_topic_name(&self) -> bool {
        let names: BTreeSet<&str> = self.topics.iter().map(|topic| topic.name.as_str()).collect();
        names.len() < self.topics.len()
    }

    /// Returns all partitions that exist.
    fn topic_partitions(&self) -> Vec<TopicPartition> {
        writer::existing_partitions(&self.topics)
    }

    /// Permits all groups to lose their offsets of a topic that is about to be deleted.
    fn forget_topic(&mut self, topic: usize, time: u64) {
        for ledger in &mut self.ledgers {
            for partition in 0..self.topics[topic].ends.len() {
                ledger.on_deletion_sent(TopicPartition { topic, partition }, time);
            }
        }
    }
}

/// A client that fetches the groups' committed offsets without being a member.
#[derive(Debug)]
struct Observer {
    rng: Rng,
    link: Option<Link>,
    /// The group whose offsets are being fetched, and when the request was sent.
    in_flight: Option<(usize, Mark)>,
    next_group: usize,
    wake: u64,
    /// The number of successful fetches since the groups have settled.
    confirmations: usize,
}

/// All clients and checkers of the consumer group workload.
#[derive(Debug)]
pub struct Groups {
    shared: SharedState,
    writer: Writer,
    members: Vec<Member>,
    observer: Observer,
    eraser: Option<Eraser>,
    /// The partition count of the offsets topic.
    offsets_partitions: u64,
    /// Whether a failed fsync may have lost records of the offsets topic, which the next process sees.
    has_lost: bool,
    incarnation: Incarnation,
    /// When the faults ended, in ns.
    faults_ended_at: Option<u64>,
    violation: Option<String>,
}

impl Groups {
    /// Creates the workload for a broker that currently runs as `incarnation`.
    pub fn new(profile: Profile, incarnation: Incarnation, plant: Plant, mut rng: Rng) -> Self {
        let Profile { topics, tasks, specs, members, erases, partitions, pause_max, .. } = profile;
        let topic = |name| Topic { name, id: Uuid::ZERO, ends: Vec::new(), is_gone: false };
        let topics = topics.into_iter().map(topic).collect();

        let ledgers = specs.into_iter().map(|mut spec| {
            if plant == Plant::HastyExpiry {
                // The ledger expects a week, so the broker appears to expire offsets too early.
                spec.retention_ms = 7 * 24 * 3_600_000;
            }
            Ledger::new(spec)
        });
        let ledgers = ledgers.collect();

        let members = members.into_iter().map(|plan| Member::new(plan, rng.fork()));
        Self {
            shared: SharedState { topics, ledgers, plant },
            members: members.collect(),
            writer: Writer::new(tasks, profile.durability, pause_max, rng.fork()),
            observer: Observer {
                rng: rng.fork(),
                link: None,
                in_flight: None,
                next_group: 0,
                wake: 0,
                confirmations: 0,
            },
            eraser: if erases { Some(Eraser::new(rng.fork())) } else { None },
            incarnation,
            offsets_partitions: partitions,
            has_lost: false,
            faults_ended_at: None,
            violation: None,
        }
    }

    /// Returns when the next client is due to act.
    pub fn wake(&self) -> u64 {
        let members = self.members.iter().map(Member::wake);
        let eraser = self.eraser.iter().map(Eraser::wake);
        let others = [self.writer.wake(), self.observer.wake];
        members.chain(others).chain(eraser).min().unwrap_or(u64::MAX)
    }

    /// Records that the broker's wall clock is `lead_ms` ahead of the simulated time.
    pub fn observe_wall_clock(&mut self, time: u64, lead_ms: i64) {
        for ledger in &mut self.shared.ledgers {
            ledger.observe_wall_clock(time, lead_ms);
        }
    }

    /// Records that the broker is writing the deletion of these groups.
    pub fn on_groups_deleted(&mut self, deleted: &[DeletedGroup], time: u64) {
        for DeletedGroup { group, was_consumer } in deleted {
            if let Some(ledger) =
                self.shared.ledgers.iter_mut().find(|ledger| ledger.name() == group)
            {
                ledger.on_group_deleted(*was_consumer, time);
            }
        }
    }

    /// Returns the directories of the groups' topic partitions and of the offsets topic's
    /// partitions.
    pub fn directories(&self) -> Vec<String> {
        let topics = &self.shared.topics;
        let topic_partitions = self.shared.topic_partitions().into_iter();
        let own = topic_partitions.map(|tp| format!("{}-{}", topics[tp.topic].name, tp.partition));
        // The offsets topic is repeated, so that it is chosen more often.
        let offsets = (0..self.offsets_partitions).cycle().take(8);
        own.chain(offsets.map(|index| format!("{OFFSETS_TOPIC}-{index}"))).collect()
    }

    /// Records a failed fsync in a directory. Data that was only in the page cache may be lost.
    pub fn on_sync_failed(&mut self, directory: &str) {
        self.has_lost |=
            directory.strip_prefix(OFFSETS_TOPIC).is_some_and(|suffix| suffix.starts_with('-'));
    }

    /// Whether a connection belongs to one of these clients.
    pub fn has(&self, client: ClientId) -> bool {
        let eraser = self.eraser.as_ref().and_then(Eraser::link);
        let links = [self.writer.link(), self.observer.link.as_ref(), eraser];
        links.into_iter().flatten().any(|link| link.client() == client)
            || self.members.iter().any(|member| member.has(client))
    }

    /// Returns the first violation that was found, if any.
    pub fn violation(&self) -> Option<&str> {
        let ledgers = self.shared.ledgers.iter().find_map(Ledger::violation);
        self.violation.as_deref().or(ledgers)
    }

    /// Returns the number of acknowledged commits.
    pub fn commit_count(&self) -> u64 {
        self.shared.ledgers.iter().map(|ledger| ledger.acked_count).sum()
    }

    /// Returns the number of commits that were correctly fenced.
    pub fn fenced_count(&self) -> u64 {
        self.shared.ledgers.iter().map(|ledger| ledger.fenced_count).sum()
    }

    /// Returns the number of offsets that were legitimately deleted or expired.
    pub fn forgotten(&self) -> u64 {
        self.shared.ledgers.iter().map(|ledger| ledger.forgotten_count).sum()
    }

    /// Detects a restart of the broker process or a reboot of the machine.
    pub fn observe_incarnation<M>(&mut self, world: &mut World<M>, incarnation: Incarnation) {
        if incarnation == self.incarnation {
            return;
        }

        let has_lost_power = incarnation.boot_id != self.incarnation.boot_id;
        self.incarnation = incarnation;
        let has_lost = std::mem::take(&mut self.has_lost) || has_lost_power;
        for ledger in &mut self.shared.ledgers {
            ledger.on_new_incarnation(has_lost, world.time());
        }
        self.observer.confirmations = 0;

        if has_lost_power {
            self.writer.on_power_loss(world);
            for member in &mut self.members {
                member.on_power_loss(world);
            }
            if let Some(link) = self.observer.link.take() {
                world.client_reset(link.client());
            }
            self.observer.in_flight = None;
            if let Some(eraser) = &mut self.eraser {
                eraser.on_power_loss(world);
            }
        }
    }

    /// Handles incoming data or a closed connection for one of the clients.
    pub fn on_readable<M>(&mut self, world: &mut World<M>, client: ClientId) {
        let is_client = |link: Option<&Link>| link.is_some_and(|link| link.client() == client);
        if is_client(self.writer.link()) {
            let result = self.writer.on_readable(world, &mut self.shared.topics);
            self.record_result(result);
        } else if is_client(self.observer.link.as_ref()) {
            let result = self.observer.on_readable(world, &mut self.shared);
            self.record_result(result);
        } else if let Some(eraser) = &mut self.eraser
            && is_client(eraser.link())
        {
            let result = eraser.on_readable(world, &mut self.shared);
            self.record_result(result);
        } else if let Some(index) = self.members.iter().position(|member| member.has(client)) {
            let result = self.members[index].on_readable(world, &mut self.shared);
            self.record_member_result(index, result);
        }

        self.flush_logs(world);
    }

    /// Runs the clients that are due.
    pub fn on_wake<M>(&mut self, world: &mut World<M>) {
        let time = world.time();
        if self.writer.wake() <= time
            && let Some(deleted) = self.writer.on_wake(world, &mut self.shared.topics)
        {
            self.shared.forget_topic(deleted, time);
        }
        for index in 0..self.members.len() {
            if self.members[index].wake() <= time {
                let result = self.members[index].on_wake(world, &mut self.shared);
                self.record_member_result(index, result);
            }
        }
        if let Some(eraser) = &mut self.eraser
            && eraser.wake() <= time
        {
            eraser.on_wake(world, &mut self.shared);
        }
        self.flush_logs(world);

        // The observer's fetches count towards the run's end only once the groups have settled.
        if self.faults_ended_at.is_none() || !self.is_settled() {
            self.observer.confirmations = 0;
        }
        if self.observer.wake <= time {
            self.observer.on_wake(world, &mut self.shared);
        }

        if let Some(since) = self.faults_ended_at
            && time > since + SETTLE_NS_MAX
            && !self.is_done()
        {
            let unfinished = self.unfinished();
            self.violation
                .get_or_insert(format!("groups do not settle once it is calm: {unfinished}"));
        }
    }

    /// Copies the ledgers' log lines to the trace, if that is enabled.
    fn flush_logs<M>(&mut self, world: &mut World<M>) {
        if !world.trace().is_logging() {
            return;
        }

        let time = world.time();
        for ledger in &mut self.shared.ledgers {
            for line in ledger.take_log_lines() {
                world.trace_mut().line(format_args!("{time} {line}"));
            }
        }
    }

    fn record_result(&mut self, result: Result<(), String>) {
        if let Err(violation) = result {
            self.violation.get_or_insert(violation);
        }
    }

    fn record_member_result(&mut self, member: usize, result: Result<(), String>) {
        let group = self.shared.ledgers[self.members[member].group].name();
        let result = result.map_err(|violation| format!("member {member} of {group}: {violation}"));
        self.record_result(result);
    }

    /// Stops injecting faults and starts the time limit for the groups to settle.
    pub fn drain(&mut self, time: u64) {
        self.faults_ended_at = Some(time);
        self.observer.confirmations = 0;
        self.writer.drain();
        if let Some(eraser) = &mut self.eraser {
            eraser.drain();
        }
        for member in &mut self.members {
            member.drain(time);
        }

        let mut names: BTreeMap<(usize, String), usize> = BTreeMap::new();
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let Some(name) = member.exclusive_instance_id() else { continue };
            // If two members with one instance id wait for each other, the second gives up.
            if names.insert((member.group, name), index).is_some() {
                member.become_fenced(&mut self.shared);
            }
        }

        // Each group with members keeps at least one that is not fenced.
        for group in 0..self.shared.ledgers.len() {
            let mut members = self.members.iter_mut().filter(|member| member.group == group);
            if members.all(|member| member.is_fenced())
                && let Some(member) = self.members.iter_mut().find(|member| member.group == group)
            {
                member.revive(time);
            }
        }
    }

    /// Whether all groups have settled and the observer has confirmed it.
    pub fn is_done(&self) -> bool {
        // The observer fetches the groups in turn, and one fetch may predate their settling.
        self.observer.confirmations > self.shared.ledgers.len() && self.is_settled()
    }

    fn is_settled(&self) -> bool {
        self.writer.is_done()
            && self.unsettled_member().is_none()
            && self.misassigned_partition().is_none()
    }

    fn unsettled_member(&self) -> Option<usize> {
        let since = self.faults_ended_at.unwrap_or(u64::MAX);
        let is_unsettled = |member: &Member| {
            let is_settled = member.is_up() && member.is_settled(&self.shared, since);
            !is_settled && !member.is_fenced()
        };
        self.members.iter().position(is_unsettled)
    }

    /// Returns a group and a partition that has too few or too many owners in it.
    fn misassigned_partition(&self) -> Option<(usize, TopicPartition)> {
        for group in 0..self.shared.ledgers.len() {
            let members = || {
                self.members.iter().filter(move |member| member.group == group && member.is_up())
            };
            for tp in self.shared.topic_partitions() {
                let subscribes = |member: &Member| member.subscribes_to(&self.shared, tp.topic);
                let owners = members().filter(|member| member.owns(tp)).count();

                // The group may not know the new subscription of a static member that has returned.
                let current = || members().filter(|member| !member.has_inherited_assignment());
                let is_right = owners == usize::from(members().any(subscribes))
                    || owners == 1 && !current().any(|member| member.owns(tp))
                    || owners == 0 && !current().any(subscribes);
                if !is_right {
                    return Some((group, tp));
                }
            }
        }
        None
    }

    /// Describes what has not settled yet, for diagnostics.
    pub fn unfinished(&self) -> String {
        let members: Vec<String> = self.members.iter().map(Member::describe).collect();
        format!(
            "writer {}, member {:?}, partition {:?}, seen {}; topics {:?}; members {members:#?}",
            self.writer.is_done(),
            self.unsettled_member(),
            self.misassigned_partition(),
            self.observer.confirmations,
            self.shared.topics,
        )
    }
}

/// Counts the records that compaction has removed from the offsets topic on disk.
pub fn offsets_removed(disk: &Disk) -> u64 {
    let mut ends: BTreeMap<String, i64> = BTreeMap::new();
    let mut remaining = 0;
    for (path, _) in disk.files() {
        let Some((directory, name)) = path.rsplit_once('/') else { continue };
        if !directory.contains(OFFSETS_TOPIC) || Path::new(name).extension() != Some("log".as_ref())
        {
            continue;
        }

        for batch in BatchIter::new(disk.content(&path).unwrap_or_default()) {
            let end = ends.entry(directory.to_owned()).or_default();
            *end = (*end).max(batch.header.next_offset().0);
            remaining += i64::from(batch.header.record_count);
        }
    }

    u64::try_from(ends.values().sum::<i64>() - remaining).unwrap_or(0)
}

impl Observer {
    /// Fetches the committed offsets of the next group, so that its ledger can check them.
    fn on_wake<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let time = world.time();
        self.wake = time + self.rng.between(1, 400) * MS;
        let topic_partitions = shared.topic_partitions();
        if self.in_flight.is_some() || topic_partitions.is_empty() {
            return;
        }

        let link = self.link.get_or_insert_with(|| Link::connect(world));
        let group = self.next_group % shared.ledgers.len();
        self.next_group += 1;
        let mark = shared.ledgers[group].mark(time);
        let name = shared.ledgers[group].name().to_owned();

        // If a topic is recreated, only version 10 can identify it, by its id.
        let lowest = if shared.reuses_topic_name() { 10 } else { 2 };
        let version = i16::try_from(self.rng.between(lowest, 10)).expect("small");
        let request = offsets::fetch_request(shared, &name, None, &topic_partitions, version);
        link.send(world, &request, version);
        self.in_flight = Some((group, mark));
    }

    fn on_readable<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
    ) -> Result<(), String> {
        while let Some(link) = &mut self.link
            && let Some(frame) = link.receive(world)
        {
            let response = link.take::<OffsetFetchRequest>(&frame)?;
            let Some((group, mark)) = self.in_flight.take() else {
                return Err("the observer did not ask".to_owned());
            };
            if let Ok(offsets) = offsets::fetched_offsets(shared, &response) {
                self.confirmations += 1;
                for fetched in offsets {
                    let ledger = &mut shared.ledgers[group];
                    ledger.on_offset(
                        fetched.tp,
                        fetched.offset,
                        &fetched.metadata,
                        mark,
                        world.time(),
                    );
                }
            }
        }

        if self.link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.link = None;
            self.in_flight = None;
        }
        Ok(())
    }
}
