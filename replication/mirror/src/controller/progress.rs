//! Combines the brokers' reports on one mirror into its status, the shares of its throttle and the
//! conditions for its promotion.

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_replication::image::{Partition, Topic};
use millrace_replication::{BrokerId, Image};
use millrace_wire::{PartitionId, Uuid};

use crate::protocol::{
    Copied, Discovery, Ends, GroupSync, Health, Progress, Report, Stage, Status,
};
use crate::visibility::OFFSETS_TOPIC;
use crate::{Mirror, MirroredTopic, State};

/// A report on a partition is discarded at about this age.
const REPORT_MS_MAX: u64 = 10_000;
/// An older report no longer shows that a partition has no lag. Reports are a second apart at most.
const CURRENT_MS_MAX: u64 = 3_000;

/// A broker's id and the number of one of its shards.
type Sender = (i32, u16);

#[derive(Debug)]
struct Entry {
    sender: Sender,
    received_ms: u64,
    progress: Progress,
}

impl Entry {
    /// Returns the progress, without a claim to have caught up that is too old to trust.
    fn progress_at(&self, now_ms: u64) -> Progress {
        let mut progress = self.progress.clone();
        if self.received_ms + CURRENT_MS_MAX < now_ms && progress.lag == Some(0) {
            progress.lag = None;
            progress.stage = Stage::Waiting;
        }
        progress
    }

    /// Returns how much the mirror has. Offsets that the source has compacted away count as copied.
    const fn copied(&self) -> Copied {
        let end = self.progress.end.saturating_add_unsigned(self.progress.gap);
        match (self.progress.stage, &self.progress.error) {
            // The source may have other records at the copied offsets.
            (Stage::Failed, _) => Copied { end: 0, health: Health::Failed },
            (_, Some(_)) => Copied { end, health: Health::Stalled },
            _ if end < 0 => Copied { end: 0, health: Health::Stalled },
            _ => Copied { end, health: Health::Working },
        }
    }
}

/// How a set of partitions uses the throttle.
#[derive(Default)]
struct Demand {
    /// The bytes per second of the partitions that have caught up or have an error.
    used: u128,
    /// The number of the other partitions.
    lagging: u128,
}

/// The reports on one version of a mirror.
#[derive(Debug, Default)]
pub(super) struct Reports {
    version: i64,
    now_ms: u64,
    partitions: BTreeMap<PartitionId, Entry>,
    discovery: Option<Discovery>,
    groups: BTreeMap<BrokerId, GroupSync>,
    /// Since when a draining mirror has had all topics and records of the source.
    drained_since: Option<u64>,
}

impl Reports {
    /// Discards the reports that are outdated.
    pub(super) fn advance(&mut self, mirror: &Mirror, now_ms: u64) {
        if self.version != mirror.version {
            *self = Self { version: mirror.version, ..Self::default() };
        }

        let is_new_second = self.now_ms / 1_000 != now_ms / 1_000;
        self.now_ms = now_ms;
        if is_new_second {
            self.partitions.retain(|_, entry| entry.received_ms + REPORT_MS_MAX > now_ms);
        }
    }

    /// Merges a shard's report, ignoring superseded leaders, and updates `drained_since`.
    pub(super) fn add(&mut self, image: &Image, mirror: &Mirror, report: Report) {
        let Report { sender, partitions, discovery, groups, .. } = report;
        for (topic, index, progress) in partitions {
            let before = self.partitions.get(&PartitionId::new(Uuid(topic), index));
            if before.is_none_or(|entry| entry.progress.leader_epoch <= progress.leader_epoch) {
                let entry = Entry { sender, received_ms: self.now_ms, progress };
                self.partitions.insert(PartitionId::new(Uuid(topic), index), entry);
            }
        }

        if discovery.is_some() {
            self.discovery = discovery;
        }
        if let Some(round) = groups {
            let (broker, _) = sender;
            self.groups.insert(BrokerId(broker), round);
        }
        self.groups.retain(|id, _| image.broker(*id).is_some_and(|broker| !broker.fenced));

        let is_drained = mirror.state == State::Draining && self.missing(image, mirror).is_none();
        if !is_drained {
            self.drained_since = None;
        } else if self.drained_since.is_none() {
            self.drained_since = Some(self.now_ms);
        }
    }

    /// Returns the report of a partition's current leader.
    fn entry(&self, topic: &Topic, partition: &Partition) -> Option<&Entry> {
        let entry = self.partitions.get(&PartitionId::new(topic.id, partition.index));
        entry.filter(|entry| entry.progress.leader_epoch == partition.leader_epoch)
    }

    /// Returns each partition of the mirror, with its current leader's report if there is one.
    fn partition_entries<'a>(
        &'a self,
        image: &'a Image,
        mirror: &'a Mirror,
    ) -> impl Iterator<Item = (MirroredTopic<'a>, &'a Partition, Option<&'a Entry>)> {
        MirroredTopic::all(image, &mirror.name).flat_map(move |mirrored| {
            mirrored
                .topic
                .partitions()
                .map(move |partition| (mirrored, partition, self.entry(mirrored.topic, partition)))
        })
    }

    pub(super) fn topic_errors(&self) -> &[String] {
        self.discovery.as_ref().map_or(&[], |discovery| &discovery.errors)
    }

    /// Returns a shard's part of the throttle. Partitions without lag get what they use, and the
    /// others share the rest equally. The result is in bytes per second, and is 0 if the mirror has
    /// no throttle.
    pub(super) fn throttle_of(&self, image: &Image, mirror: &Mirror, sender: Sender) -> u64 {
        let limit = u128::from(mirror.settings.throttle);
        if limit == 0 {
            return 0;
        }

        let mut own = Demand::default();
        let mut others = Demand::default();
        for (_, _, entry) in self.partition_entries(image, mirror) {
            let is_own = entry.is_some_and(|entry| entry.sender == sender);
            let demand = if is_own { &mut own } else { &mut others };
            match entry.map(|entry| &entry.progress) {
                Some(progress) if progress.lag == Some(0) || progress.error.is_some() => {
                    demand.used += u128::from(progress.rate);
                }
                _ => demand.lagging += 1,
            }
        }

        // The used rates are scaled down if they exceed the limit together.
        let all_used = own.used + others.used;
        let kept = own.used.saturating_mul(limit) / all_used.max(limit);
        // A shard without lag counts as one partition, so that its rate can grow.
        let weight = own.lagging.max(1);
        let share = kept + limit.saturating_sub(all_used) * weight / (others.lagging + weight);
        debug_assert!(share <= limit);
        u64::try_from(share).unwrap_or(u64::MAX)
    }

    /// Returns how far each reported partition is copied, which limits the group offsets to copy.
    pub(super) fn ends(&self, image: &Image, mirror: &Mirror) -> Ends {
        let mut ends = Ends { drained_since: self.drained_since, ..Ends::default() };
        for (mirrored, partition, entry) in self.partition_entries(image, mirror) {
            let Some(entry) = entry else { continue };
            let copied = ends.copied.entry(mirrored.topic.name.to_string()).or_default();
            copied.insert(partition.index, entry.copied());

            if matches!(entry.progress.stage, Stage::Copying | Stage::Idle) {
                let offsets = ends.offsets.entry(mirrored.topic.name.to_string()).or_default();
                offsets.insert(partition.index, entry.progress.end);
            }
        }
        ends
    }

    /// Describes a topic or a record that the mirror may still lack.
    fn missing(&self, image: &Image, mirror: &Mirror) -> Option<String> {
        if let Some(error) = self.topic_errors().first() {
            return Some(error.clone());
        }
        if self.discovery.as_ref().is_none_or(|discovery| !discovery.topics.is_empty()) {
            return Some("the topics are being compared with the source's".to_owned());
        }

        self.partition_entries(image, mirror).find_map(|(mirrored, partition, entry)| {
            let reason = match entry.map(|entry| &entry.progress) {
                None => "its leader has not reported",
                Some(Progress { error: Some(error), .. }) => error,
                Some(progress) if progress.stage == Stage::Waiting => {
                    "it is connecting to the source"
                }
                Some(progress) if progress.lag != Some(0) => "it lags behind the source",
                Some(progress) if progress.stage != Stage::Idle => {
                    "the source may still be receiving records"
                }
                Some(progress) if progress.in_transaction => "a transaction is open at the source",
                Some(_) => return None,
            };
            Some(format!("{}-{}: {reason}", mirrored.topic.name, partition.index))
        })
    }

    /// Describes what keeps a draining mirror from being promoted.
    pub(super) fn drain_obstacle(&self, image: &Image, mirror: &Mirror) -> Option<String> {
        if let Some(missing) = self.missing(image, mirror) {
            return Some(missing);
        }

        // A coordinator's round counts only if it began after all records had been copied.
        let is_copied = |partition: &Partition| {
            self.groups.get(&partition.leader).is_some_and(|round| {
                round.error.is_none()
                    && round.drained_since == self.drained_since
                    && round.partitions.contains(&partition.index)
            })
        };
        if image.topic(OFFSETS_TOPIC).is_some_and(|topic| topic.partitions().all(is_copied)) {
            return None;
        }

        let error = self.groups.values().find_map(|round| round.error.as_deref());
        Some(error.unwrap_or("the group offsets are being copied").to_owned())
    }

    /// Whether the topics and the groups of every coordinator have been compared with the source's.
    fn is_compared(&self, image: &Image) -> bool {
        let is_checked = |partition: &Partition| {
            let round = self.groups.get(&partition.leader);
            round.is_some_and(|round| round.error.is_none())
        };
        self.discovery.is_some()
            && image.topic(OFFSETS_TOPIC).is_some_and(|topic| topic.partitions().all(is_checked))
    }

    /// Whether every leader of the topic has reported that its log is ready for local producers.
    pub(super) fn is_sealed(&self, topic: &Topic) -> bool {
        let stage = |partition| self.entry(topic, partition).map(|entry| entry.progress.stage);
        topic.partitions().all(|partition| stage(partition) == Some(Stage::Sealed))
    }

    /// Describes a mirror's progress, errors and warnings from the latest reports.
    pub(super) fn status(&self, image: &Image, mirror: Mirror) -> Status {
        let partitions =
            self.partition_entries(image, &mirror).map(|(mirrored, partition, entry)| {
                let unknown = || Progress { end: -1, ..Progress::default() };
                let mut progress =
                    entry.map_or_else(unknown, |entry| entry.progress_at(self.now_ms));
                if partition.leader == BrokerId::NONE {
                    progress.error = Some("it has no leader in this cluster".to_owned());
                } else if let Some(reason) = mirrored.failure(partition.index) {
                    progress.stage = Stage::Failed;
                    progress.error = Some(reason.clone());
                }
                (mirrored.topic.name.to_string(), partition.index, progress)
            });

        let group_errors = self.groups.values().filter_map(|round| round.error.as_ref());
        let mut errors: Vec<_> = self.topic_errors().iter().chain(group_errors).cloned().collect();
        errors.dedup();

        let waiting_for = match mirror.state {
            State::Draining => self.drain_obstacle(image, &mirror),
            State::Promoting => MirroredTopic::all(image, &mirror.name).next().map(|mirrored| {
                format!("the in-sync replicas of {} must confirm its end", mirrored.topic.name)
            }),
            State::Mirroring | State::Paused | State::Promoted => None,
        };

        let topic_warnings = self.discovery.iter().flat_map(|discovery| &discovery.warnings);
        let group_warnings = self.groups.values().flat_map(|round| &round.warnings);
        Status {
            warnings: topic_warnings.chain(group_warnings).cloned().collect_tree(),
            is_compared: self.is_compared(image),
            partitions: partitions.collect(),
            groups_copied: self
                .groups
                .values()
                .map(|round| round.copied)
                .fold(0, u64::saturating_add),
            groups_skipped: self.groups.values().flat_map(|round| round.skipped.clone()).collect(),
            errors,
            waiting_for,
            mirror,
        }
    }
}
