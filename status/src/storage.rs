//! How far a topic is compressed and how long it is kept, from the reports of its nodes.

use std::collections::BTreeMap;
use std::fmt;

use crate::report::{NodeReport, TopicStorageReport};

/// Where records stand on their way into a compressed segment. The discriminants are used on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// They are in a compressed segment.
    Compressed = 0,
    /// Their segment has not closed yet.
    Open = 1,
    /// They wait for `millrace.segment.compression.lag.ms`.
    Lagging = 2,
    /// They wait for the compressor.
    Queued = 3,
    /// The disk has no room for the temporary file.
    NoRoom = 4,
    /// An error, a move or an uncommitted record holds them up.
    Blocked = 5,
    /// Their segment does not shrink enough.
    Incompressible = 6,
}

impl Stage {
    const ALL: [Self; 7] = [
        Self::Compressed,
        Self::Open,
        Self::Lagging,
        Self::Queued,
        Self::NoRoom,
        Self::Blocked,
        Self::Incompressible,
    ];

    /// Returns the name in JSON.
    pub const fn name(self) -> &'static str {
        self.texts().0
    }

    const fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Compressed => ("compressed", "compressed"),
            Self::Open => ("open", "in open segments"),
            Self::Lagging => ("lagging", "waiting for millrace.segment.compression.lag.ms"),
            Self::Queued => ("queued", "waiting for CPU time"),
            Self::NoRoom => ("no_room", "waiting for disk space"),
            Self::Blocked => ("blocked", "waiting for replication, a move or a repair"),
            Self::Incompressible => ("incompressible", "incompressible"),
        }
    }
}

/// What ends the growth of a topic. The discriminants are used on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// No retention applies before the disk is full.
    FullDisk = 0,
    /// `retention.ms`.
    Time = 1,
    /// `retention.bytes`.
    Size = 2,
    /// `millrace.retention.disk.percent`.
    DiskPercent = 3,
}

impl Limit {
    const ALL: [Self; 4] = [Self::FullDisk, Self::Time, Self::Size, Self::DiskPercent];

    /// Returns the name in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::FullDisk => "full-disk",
            Self::Time => "retention.ms",
            Self::Size => "retention.bytes",
            Self::DiskPercent => "millrace.retention.disk.percent",
        }
    }

    /// Returns the key by which the first of several limits decides. A full disk precedes all others.
    pub fn urgency(self, seconds: u64) -> (bool, u64) {
        (self != Self::FullDisk, seconds)
    }
}

/// How long a topic is kept at its present rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The limit that is reached first.
    pub limit: Limit,
    /// The age of the oldest records then. For a full disk, it is the time from now on.
    pub seconds: u64,
    /// The node on which the limit is reached.
    pub node: i32,
}

impl fmt::Display for Retention {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { limit, seconds, node } = *self;
        let time = duration(seconds);
        let name = limit.name();
        match limit {
            Limit::FullDisk => write!(
                formatter,
                "no limit applies before a disk of node {node} is full, in about {time} at the \
                 present rate"
            ),
            Limit::Time => write!(formatter, "{time}; {name} decides"),
            Limit::Size => write!(
                formatter,
                "about {time} at the present rate; {name} decides, and counts original bytes"
            ),
            Limit::DiskPercent => {
                write!(formatter, "about {time} at the present rate; {name} on node {node} decides")
            }
        }
    }
}

/// A disk that moves the start of a topic's partitions when its logs reach their limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiskLimit {
    /// How much of their limit the disk's logs take.
    pub used_permille: i64,
    /// The id of its node.
    pub node: i32,
    /// The first log directory on it.
    pub dir: String,
}

impl fmt::Display for DiskLimit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { used_permille, node, dir } = self;
        let percent = used_permille / 10;
        write!(formatter, "the disk of {dir} on node {node} (logs at {percent}% of their limit)")
    }
}

impl NodeReport {
    fn storage_of(&self, topic: &str) -> Option<&TopicStorageReport> {
        let topics = &self.storage.as_ref()?.topics;
        topics.get(topics.binary_search_by(|other| other.name.as_str().cmp(topic)).ok()?)
    }

    /// Returns what the compressed segments of one of the node's replicas save, if that is known.
    pub fn saved_bytes(&self, topic: &str, index: i32) -> Option<u64> {
        self.storage.as_ref()?;

        let savings = self.storage_of(topic).map_or(&[][..], |topic| &topic.savings);
        let position = savings.binary_search_by_key(&index, |saving| saving.index);
        Some(position.map_or(0, |position| unsigned(savings[position].bytes)))
    }
}

/// What the nodes report about one topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicStorage {
    /// The original bytes in each stage. It is empty if the topic does not use compression.
    pub compression: BTreeMap<Stage, u64>,
    /// This is `None` if the topic is only compacted, or if it has no limit and does not grow.
    pub retention: Option<Retention>,
    /// The fullest disk, if retention by disk applies to the topic.
    pub disk_limit: Option<DiskLimit>,
}

impl TopicStorage {
    /// Combines the parts of a topic. It omits the stages and limits that only a newer node knows.
    pub fn of(topic: &str, reports: &[&NodeReport]) -> Self {
        let mut storage = Self::default();
        for report in reports {
            if let Some(part) = report.storage_of(topic) {
                storage.add(report.node_id, part);
            }
        }
        storage
    }

    fn add(&mut self, node: i32, part: &TopicStorageReport) {
        for reported in &part.stages {
            if let Some(stage) = Stage::ALL.into_iter().find(|stage| *stage as i8 == reported.stage)
            {
                let bytes = self.compression.entry(stage).or_default();
                *bytes = bytes.saturating_add(unsigned(reported.bytes));
            }
        }

        if let Some(reported) = &part.retention
            && let Some(limit) = Limit::ALL.into_iter().find(|limit| *limit as i8 == reported.limit)
        {
            let seconds = unsigned(reported.seconds);
            let urgency = limit.urgency(seconds);
            if self.retention.is_none_or(|other| urgency < other.limit.urgency(other.seconds)) {
                self.retention = Some(Retention { limit, seconds, node });
            }
        }

        if let Some(disk) = &part.disk_limit
            && self.disk_limit.as_ref().is_none_or(|other| other.used_permille < disk.used_permille)
        {
            let dir = disk.dir.clone();
            self.disk_limit = Some(DiskLimit { used_permille: disk.used_permille, node, dir });
        }
    }

    /// Lists the stages that have records, with sizes that `format` writes.
    pub fn describe_compression(&self, format: impl Fn(u64) -> String) -> Option<String> {
        let stages = self.compression.iter();
        let shown = stages.filter(|(stage, bytes)| **bytes > 0 || **stage == Stage::Compressed);
        let parts: Vec<_> =
            shown.map(|(stage, bytes)| format!("{} {}", format(*bytes), stage.texts().1)).collect();
        (!parts.is_empty()).then(|| parts.join(", "))
    }
}

fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

fn duration(seconds: u64) -> String {
    let (unit_seconds, unit) = match seconds {
        ..120 => (1, "seconds"),
        120..7_200 => (60, "minutes"),
        7_200..172_800 => (3_600, "hours"),
        172_800.. => (86_400, "days"),
    };
    format!("{} {unit}", seconds.saturating_add(unit_seconds / 2) / unit_seconds)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{
        DiskLimitReport, ReplicaSaving, RetentionReport, StageReport, StorageReport,
    };

    fn topic(
        name: &str,
        stages: &[(Stage, i64)],
        limit: Limit,
        seconds: i64,
    ) -> TopicStorageReport {
        let stages = stages.iter().map(|&(stage, bytes)| StageReport { stage: stage as i8, bytes });
        TopicStorageReport {
            name: name.to_owned(),
            stages: stages.collect(),
            retention: Some(RetentionReport { limit: limit as i8, seconds }),
            ..TopicStorageReport::default()
        }
    }

    fn node(node_id: i32, topics: Vec<TopicStorageReport>) -> NodeReport {
        NodeReport { node_id, storage: Some(StorageReport { topics }), ..NodeReport::default() }
    }

    #[test]
    fn the_nodes_add_their_bytes_and_the_earliest_limit_decides() {
        let first = node(
            1,
            vec![
                topic("logs", &[(Stage::Compressed, 700)], Limit::Time, 7 * 86_400),
                topic("logs2", &[], Limit::Size, 60),
            ],
        );
        let stages = [(Stage::Compressed, 300), (Stage::Open, 0), (Stage::NoRoom, 50)];
        let second = node(
            3,
            vec![
                topic("logs", &stages, Limit::DiskPercent, 3 * 86_400 - 60),
                topic("logs2", &[(Stage::Queued, 9)], Limit::FullDisk, 9_000),
            ],
        );
        let of = |topic| TopicStorage::of(topic, &[&first, &second]);

        let logs = of("logs");
        assert_eq!(
            logs.describe_compression(|bytes| format!("{bytes} B")).unwrap(),
            "1000 B compressed, 50 B waiting for disk space"
        );
        assert_eq!(
            logs.retention.unwrap().to_string(),
            "about 3 days at the present rate; millrace.retention.disk.percent on node 3 decides"
        );
        assert_eq!(of("logs2").retention.unwrap().limit, Limit::FullDisk);
        assert_eq!(of("log"), TopicStorage::default());
    }

    #[test]
    fn the_fullest_disk_of_a_topic_decides() {
        let [first, second, third] = [(1, 250), (2, 995), (3, 10)].map(|(id, used_permille)| {
            let disk_limit = Some(DiskLimitReport { dir: "/data".to_owned(), used_permille });
            node(id, vec![TopicStorageReport { disk_limit, ..topic("logs", &[], Limit::Time, 0) }])
        });

        assert_eq!(
            TopicStorage::of("logs", &[&first, &second, &third]).disk_limit.unwrap().to_string(),
            "the disk of /data on node 2 (logs at 99% of their limit)"
        );
    }

    #[test]
    fn a_saving_is_zero_only_if_the_node_reports_its_storage() {
        let savings = vec![ReplicaSaving { index: 1, bytes: 7_000 }];
        let report =
            node(1, vec![TopicStorageReport { savings, ..topic("logs", &[], Limit::Time, 0) }]);

        assert_eq!(report.saved_bytes("logs", 1), Some(7_000));
        assert_eq!(report.saved_bytes("logs", 0), Some(0));
        assert_eq!(report.saved_bytes("audit", 0), Some(0));
        assert_eq!(NodeReport::default().saved_bytes("logs", 1), None);
    }
}
