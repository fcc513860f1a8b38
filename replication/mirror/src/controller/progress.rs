//! Combines the brokers' reports on one mirror into its status, the shares of its throttle and the
//! conditions for its promotion.

use std::collections::BTreeMap;

use millrace_replication::image::{Partition, Topic};
use millrace_replication::{BrokerId, Image};

use crate::protocol::{
    Copied, Discovery, Ends, GroupSync, Health, Progress, Report, Stage, Status,
};
use crate::visibility::OFFSETS_TOPIC;
use crate::{Mirror, MirroredTopic, State};

/// A report on a partition is discarded at about this age.
const REPORT_MS_MAX: u64 = 10_000;
/// An older report no longer shows that a partition has no lag. Reports are a second apart at most.
const CURRENT_MS_MAX: u64 = 3_000;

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

/// The reports on one version of a mirror.
#[derive(Debug, Default)]
pub(super) struct Reports {
    version: i64,
    now_ms: u64,
    partitions: BTreeMap<(u128, i32), Entry>,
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
        if std::mem::replace(&mut self.now_ms, now_ms) / 1_000 != now_ms / 1_000 {
            self.partitions.retain(|_, it| it.received_ms + REPORT_MS_MAX > now_ms);
        }
    }

    pub(super) fn add(&mut self, image: &Image, mirror: &Mirror, report: Report) {
        let Report { sender, partitions, discovery, groups, .. } = report;
        for (topic, index, progress) in partitions {
            let before = self.partitions.get(&(topic, index));
            if before.is_none_or(|it| it.progress.leader_epoch <= progress.leader_epoch) {
                let entry = Entry { sender, received_ms: self.now_ms, progress };
                self.partitions.insert((topic, index), entry);
            }
        }
        self.discovery = discovery.or(self.discovery.take());
        self.groups.extend(groups.map(|it| (BrokerId(sender.0), it)));
        self.groups.retain(|id, _| image.broker(*id).is_some_and(|it| !it.fenced));
        let is_drained = mirror.state == State::Draining && self.missing(image, mirror).is_none();
        self.drained_since = self.drained_since.or(Some(self.now_ms)).filter(|_| is_drained);
    }

    /// Returns the report of a partition's current leader.
    fn entry(&self, topic: &Topic, partition: &Partition) -> Option<&Entry> {
        let entry = self.partitions.get(&(topic.id.0, partition.index));
        entry.filter(|it| it.progress.leader_epoch == partition.leader_epoch)
    }

    fn each<'a>(
        &'a self,
        image: &'a Image,
        mirror: &'a Mirror,
    ) -> impl Iterator<Item = (MirroredTopic<'a>, &'a Partition, Option<&'a Entry>)> {
        MirroredTopic::all(image, &mirror.name).flat_map(move |own| {
            own.topic.partitions().map(move |it| (own, it, self.entry(own.topic, it)))
        })
    }

    pub(super) fn topic_errors(&self) -> &[String] {
        self.discovery.as_ref().map_or(&[], |it| &it.errors)
    }

    /// Returns a shard's part of the throttle. Partitions without lag get what they use, and the
    /// others share the rest equally.
    pub(super) fn throttle_of(&self, image: &Image, mirror: &Mirror, sender: Sender) -> u64 {
        let limit = u128::from(mirror.settings.throttle);
        if limit == 0 {
            return 0;
        }
        // The second element is the sender's.
        let (mut used, mut lagging) = ([0; 2], [0; 2]);
        for (_, _, entry) in self.each(image, mirror) {
            let side = usize::from(entry.is_some_and(|it| it.sender == sender));
            match entry.map(|it| &it.progress) {
                Some(it) if it.lag == Some(0) || it.error.is_some() => {
                    used[side] += u128::from(it.rate);
                }
                _ => lagging[side] += 1,
            }
        }
        let (all_used, weight) = (used[0] + used[1], lagging[1].max(1));
        let kept = used[1].saturating_mul(limit) / all_used.max(limit);
        let share = kept + limit.saturating_sub(all_used) * weight / (lagging[0] + weight);
        u64::try_from(share).unwrap_or(u64::MAX)
    }

    pub(super) fn ends(&self, image: &Image, mirror: &Mirror) -> Ends {
        let mut ends = Ends { drained_since: self.drained_since, ..Ends::default() };
        for (own, partition, entry) in self.each(image, mirror) {
            if let Some(entry) = entry {
                let topic = ends.copied.entry(own.topic.name.to_string()).or_default();
                topic.insert(partition.index, entry.copied());
            }
            if let Some(Entry { progress, .. }) = entry
                && matches!(progress.stage, Stage::Copying | Stage::Idle)
            {
                let topic = ends.offsets.entry(own.topic.name.to_string()).or_default();
                topic.insert(partition.index, progress.end);
            }
        }
        ends
    }

    /// Describes a topic or a record that the mirror may still lack.
    fn missing(&self, image: &Image, mirror: &Mirror) -> Option<String> {
        if let Some(error) = self.topic_errors().first() {
            return Some(error.clone());
        }
        if self.discovery.as_ref().is_none_or(|it| !it.topics.is_empty()) {
            return Some("the topics are being compared with the source's".to_owned());
        }
        self.each(image, mirror).find_map(|(own, partition, entry)| {
            let why = match entry.map(|it| &it.progress) {
                None => "its leader has not reported",
                Some(Progress { error: Some(error), .. }) => error,
                Some(it) if it.stage == Stage::Waiting => "it is connecting to the source",
                Some(it) if it.lag != Some(0) => "it lags behind the source",
                Some(it) if it.stage != Stage::Idle => "the source may still be receiving records",
                Some(it) if it.in_transaction => "a transaction is open at the source",
                Some(_) => return None,
            };
            Some(format!("{}-{}: {why}", own.topic.name, partition.index))
        })
    }

    /// Describes what keeps a draining mirror from being promoted.
    pub(super) fn drain_obstacle(&self, image: &Image, mirror: &Mirror) -> Option<String> {
        let is_copied = |partition: &Partition| {
            self.groups.get(&partition.leader).is_some_and(|it| {
                it.error.is_none()
                    && it.drained_since == self.drained_since
                    && it.partitions.contains(&partition.index)
            })
        };
        self.missing(image, mirror).or_else(|| {
            let is_done =
                image.topic(OFFSETS_TOPIC).is_some_and(|it| it.partitions().all(is_copied));
            let error = self.groups.values().find_map(|it| it.error.as_deref());
            (!is_done).then(|| error.unwrap_or("the group offsets are being copied").to_owned())
        })
    }

    fn is_compared(&self, image: &Image) -> bool {
        let is_checked = |partition: &Partition| {
            let round = self.groups.get(&partition.leader);
            round.is_some_and(|it| it.warnings.is_some() && it.error.is_none())
        };
        self.discovery.is_some()
            && image.topic(OFFSETS_TOPIC).is_some_and(|it| it.partitions().all(is_checked))
    }

    pub(super) fn is_sealed(&self, topic: &Topic) -> bool {
        let stage = |partition| self.entry(topic, partition).map(|it| it.progress.stage);
        topic.partitions().all(|it| stage(it) == Some(Stage::Sealed))
    }

    pub(super) fn status(&self, image: &Image, mirror: Mirror) -> Status {
        let partitions = self.each(image, &mirror).map(|(own, partition, entry)| {
            let unknown = || Progress { end: -1, ..Progress::default() };
            let mut progress = entry.map_or_else(unknown, |it| it.progress_at(self.now_ms));
            if partition.leader == BrokerId::NONE {
                progress.error = Some("it has no leader in this cluster".to_owned());
            } else if let Some(why) = own.failure(partition.index) {
                (progress.stage, progress.error) = (Stage::Failed, Some(why.clone()));
            }
            (own.topic.name.to_string(), partition.index, progress)
        });
        let group_errors = self.groups.values().filter_map(|it| it.error.as_ref());
        let mut errors: Vec<_> = self.topic_errors().iter().chain(group_errors).cloned().collect();
        errors.dedup();
        let waiting_for = match mirror.state {
            State::Draining => self.drain_obstacle(image, &mirror),
            State::Promoting => MirroredTopic::all(image, &mirror.name).next().map(|it| {
                format!("the in-sync replicas of {} must confirm its end", it.topic.name)
            }),
            State::Mirroring | State::Paused | State::Promoted => None,
        };

        let topic_warnings = self.discovery.iter().flat_map(|it| &it.warnings);
        let group_warnings = self.groups.values().flat_map(|it| it.warnings.iter().flatten());
        Status {
            warnings: topic_warnings.chain(group_warnings).cloned().collect(),
            is_compared: self.is_compared(image),
            partitions: partitions.collect(),
            groups_copied: self.groups.values().map(|it| it.copied).fold(0, u64::saturating_add),
            groups_skipped: self.groups.values().flat_map(|it| it.skipped.clone()).collect(),
            errors,
            waiting_for,
            mirror,
        }
    }
}
