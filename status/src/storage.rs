//! How far a topic is compressed and how long it is kept, from the named figures of its nodes.

use std::collections::BTreeMap;
use std::fmt;

const COMPRESSION_PREFIX: &str = "compression_bytes:";
const RETENTION_PREFIX: &str = "kept_seconds:";

/// Where records stand on their way into a compressed segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Stage {
    /// They are in a compressed segment.
    Compressed,
    /// Their segment has not closed yet.
    Open,
    /// They wait for `millrace.segment.compression.lag.ms`.
    Lagging,
    /// They wait for the compressor.
    Queued,
    /// The disk has no room for the temporary file.
    NoRoom,
    /// An error, a move or an uncommitted record holds them up.
    Blocked,
    /// Their segment does not shrink enough.
    Incompressible,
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

    /// Returns the name in figures and in JSON.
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

    /// Returns the name under which a node reports the original bytes of the partitions that it leads.
    pub fn figure_name(self, topic: &str) -> String {
        format!("{COMPRESSION_PREFIX}{topic}:{}", self.name())
    }
}

/// What ends the growth of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Limit {
    /// No retention applies before the disk is full.
    FullDisk,
    /// `retention.ms`.
    Time,
    /// `retention.bytes`.
    Size,
    /// `millrace.retention.disk.percent`.
    DiskPercent,
}

impl Limit {
    const ALL: [Self; 4] = [Self::FullDisk, Self::Time, Self::Size, Self::DiskPercent];

    /// Returns the name in figures and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::FullDisk => "full-disk",
            Self::Time => "retention.ms",
            Self::Size => "retention.bytes",
            Self::DiskPercent => "millrace.retention.disk.percent",
        }
    }

    /// Returns the name under which a node reports [`Retention::seconds`].
    pub fn figure_name(self, topic: &str) -> String {
        format!("{RETENTION_PREFIX}{topic}:{}", self.name())
    }
}

/// How long a topic is kept at its present rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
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

/// What the nodes report about one topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicStorage {
    /// The original bytes in each stage. It is empty if the topic does not use compression.
    pub compression: BTreeMap<Stage, u64>,
    /// This is `None` if the topic is only compacted, or if it has no limit and does not grow.
    pub retention: Option<Retention>,
}

impl TopicStorage {
    /// Collects a topic's figures, from the id of a node and the name and value of its figures.
    pub fn of<'a>(topic: &str, figures: impl Iterator<Item = (i32, &'a str, i64)>) -> Self {
        let suffix = |name: &'a str, prefix: &str| {
            name.strip_prefix(prefix)?.strip_prefix(topic)?.strip_prefix(':')
        };

        let mut storage = Self::default();
        let mut limits = Vec::new();
        for (node, name, value) in figures {
            let value = u64::try_from(value).unwrap_or(0);
            if let Some(name) = suffix(name, COMPRESSION_PREFIX)
                && let Some(stage) = Stage::ALL.into_iter().find(|stage| stage.name() == name)
            {
                let bytes = storage.compression.entry(stage).or_default();
                *bytes = bytes.saturating_add(value);
            } else if let Some(name) = suffix(name, RETENTION_PREFIX)
                && let Some(limit) = Limit::ALL.into_iter().find(|limit| limit.name() == name)
            {
                limits.push(Retention { limit, seconds: value, node });
            }
        }

        let urgency = |kept: &Retention| (kept.limit != Limit::FullDisk, kept.seconds);
        storage.retention = limits.into_iter().min_by_key(urgency);
        storage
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

    #[test]
    fn the_nodes_add_their_bytes_and_the_earliest_limit_decides() {
        let figures = [
            (1, Stage::Compressed.figure_name("logs"), 700),
            (2, Stage::Compressed.figure_name("logs"), 300),
            (2, Stage::Open.figure_name("logs"), 0),
            (2, Stage::NoRoom.figure_name("logs"), 50),
            (2, Stage::Queued.figure_name("logs2"), 9),
            (1, Limit::Time.figure_name("logs"), 7 * 86_400),
            (3, Limit::DiskPercent.figure_name("logs"), 3 * 86_400 - 60),
            (1, Limit::Size.figure_name("logs2"), 60),
            (2, Limit::FullDisk.figure_name("logs2"), 9_000),
        ];
        let of = |topic| {
            let figures = figures.iter().map(|(node, name, value)| (*node, name.as_str(), *value));
            TopicStorage::of(topic, figures)
        };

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
}
