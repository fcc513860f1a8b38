//! Derives the task counts and the internal topics of a topology from the topics that exist.
//!
//! 1. A repartition topic without a fixed count takes the largest input of its writer.
//! 2. Copartitioned topics must agree, and impose their count on such repartition topics.
//! 3. A subtopology has as many tasks and changelog partitions as its largest input has partitions.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_net::ErrorCode;
use millrace_net::messages::streams_group_heartbeat as request;
use millrace_replication::Image;
use millrace_replication::controller::NewTopic;
use millrace_wire::Uuid;

use super::{StreamsStatus, Topology};
use crate::consumer::topics_hash;
use crate::membership::{Refusal, refusal};
use crate::records::streams_group_topology_value::{
    CopartitionGroup, Subtopology, TopicConfig, TopicInfo,
};

/// The most topics that a status names.
const NAMES_MAX: usize = 3;
/// The most tasks of a group. A small request can describe far more than the broker can assign.
const TASKS_MAX: i64 = 250_000;

pub(super) fn invalid_topology(message: impl Into<String>) -> Refusal {
    refusal(ErrorCode::StreamsInvalidTopology, message)
}

impl Subtopology {
    /// Returns the topics that the subtopology reads.
    pub(super) fn inputs(&self) -> impl Iterator<Item = &str> {
        let repartitioned = self.repartition_source_topics.iter().map(|topic| &topic.name);
        self.source_topics.iter().chain(repartitioned).map(String::as_str)
    }

    fn internal_topics(&self) -> impl Iterator<Item = &TopicInfo> {
        self.repartition_source_topics.iter().chain(&self.state_changelog_topics)
    }
}

impl Topology {
    pub(super) fn of(topology: request::Topology) -> Self {
        let topic = |topic: request::TopicInfo| {
            let configs = topic.topic_configs.into_iter();
            TopicInfo {
                name: topic.name,
                partitions: topic.partitions,
                replication_factor: topic.replication_factor,
                topic_configs: configs
                    .map(|config| TopicConfig { key: config.key, value: config.value })
                    .collect(),
            }
        };
        let group = |group: request::CopartitionGroup| CopartitionGroup {
            source_topics: group.source_topics,
            source_topic_regex: group.source_topic_regex,
            repartition_source_topics: group.repartition_source_topics,
        };

        let subtopologies = topology.subtopologies.into_iter().map(|subtopology| Subtopology {
            subtopology_id: subtopology.subtopology_id,
            source_topics: subtopology.source_topics,
            source_topic_regex: subtopology.source_topic_regex,
            state_changelog_topics: subtopology
                .state_changelog_topics
                .into_iter()
                .map(topic)
                .collect(),
            repartition_sink_topics: subtopology.repartition_sink_topics,
            repartition_source_topics: subtopology
                .repartition_source_topics
                .into_iter()
                .map(topic)
                .collect(),
            copartition_groups: subtopology.copartition_groups.into_iter().map(group).collect(),
        });
        Self { epoch: topology.epoch, subtopologies: subtopologies.collect() }
    }

    pub(super) fn by_id(&self) -> BTreeMap<&str, &Subtopology> {
        self.subtopologies
            .iter()
            .map(|subtopology| (subtopology.subtopology_id.as_str(), subtopology))
            .collect_tree()
    }
}

/// A topology as it applies to the topics of one image.
#[derive(Debug, Default)]
pub(super) struct Layout {
    pub image_offset: i64,
    /// The hash of the topology's topics.
    pub hash: i64,
    /// The reason why no tasks can be assigned, if there is one.
    pub problem: Option<(StreamsStatus, String)>,
    /// The task count of each subtopology. It is empty while there is a problem.
    pub tasks: BTreeMap<String, i32>,
    /// The partition count of each internal topic, if the counts are consistent.
    pub partitions: BTreeMap<String, i32>,
    /// The internal topics to create.
    pub missing: Vec<NewTopic>,
}

impl Layout {
    /// Derives the layout. Missing or mismatched topics set `problem`; only an invalid topology
    /// fails.
    pub(super) fn of(topology: &Topology, image: &Image) -> Result<Self, Refusal> {
        let subtopologies: Vec<&Subtopology> = topology.by_id().into_values().collect();
        let internal = subtopologies.iter().flat_map(|subtopology| subtopology.internal_topics());
        let internal: BTreeMap<&str, _> =
            internal.map(|topic| (topic.name.as_str(), topic)).collect_tree();
        let sources = subtopologies
            .iter()
            .flat_map(|subtopology| &subtopology.source_topics)
            .map(String::as_str);
        let names: BTreeSet<&str> = sources.clone().chain(internal.keys().copied()).collect_tree();
        let hash = topics_hash(names.into_iter(), image);
        let mut layout = Self { image_offset: image.offset(), hash, ..Self::default() };

        if let Some(names) = list_names(sources.filter(|name| image.topic(name).is_none())) {
            let detail = format!("Source topics {names} are missing.");
            return Ok(Self {
                problem: Some((StreamsStatus::MissingSourceTopics, detail)),
                ..layout
            });
        }

        let mut counts = Counts { image, decided: BTreeMap::new() };
        counts.decide_repartition_topics(&subtopologies)?;
        if let Err(mismatch) = counts.decide_rest(&subtopologies, &internal) {
            let problem = Some((StreamsStatus::IncorrectlyPartitionedTopics, mismatch.to_string()));
            return Ok(Self { problem, ..layout });
        }

        let task_count: i64 =
            subtopologies.iter().map(|subtopology| i64::from(counts.tasks(subtopology))).sum();
        if task_count > TASKS_MAX {
            return Err(invalid_topology(format!(
                "The topology has {task_count} tasks, and the limit is {TASKS_MAX}."
            )));
        }

        for (name, topic) in internal {
            layout.partitions.insert(name.to_owned(), counts.decided[name]);
            if image.topic(name).is_none() {
                layout.missing.push(new_topic(topic, counts.decided[name]));
            }
        }

        if let Some(names) = list_names(layout.missing.iter().map(|topic| topic.name.as_str())) {
            let detail = format!("Internal topics are missing: {names}");
            layout.problem = Some((StreamsStatus::MissingInternalTopics, detail));
        } else {
            layout.tasks = subtopologies
                .iter()
                .map(|subtopology| (subtopology.subtopology_id.clone(), counts.tasks(subtopology)))
                .collect_tree();
        }
        Ok(layout)
    }
}

/// A conflict between the partition counts of a topology's topics, with Kafka's message.
#[derive(Debug, thiserror::Error)]
enum CountMismatch {
    #[error(
        "Existing topic {name} has different number of partitions: expected {expected}, found \
         {actual}"
    )]
    ExistingTopic { name: String, expected: i32, actual: i32 },
    #[error("Following topics do not have the same number of partitions: [{{{counts}}}]")]
    CopartitionedTopics { counts: String },
    #[error(
        "Number of partitions [{partitions}] of repartition topic [{name}] doesn't match number of \
         partitions [{expected}] of the source topic."
    )]
    RepartitionTopic { name: String, partitions: i32, expected: i32 },
}

/// The partition counts of existing topics, and those decided for internal topics.
struct Counts<'a> {
    image: &'a Image,
    decided: BTreeMap<&'a str, i32>,
}

impl<'a> Counts<'a> {
    fn existing(&self, name: &str) -> Option<i32> {
        i32::try_from(self.image.topic(name)?.partition_count()).ok()
    }

    /// Returns a topic's actual partition count, or else the decided one, or else 0.
    fn get(&self, name: &str) -> i32 {
        self.existing(name).or_else(|| self.decided.get(name).copied()).unwrap_or(0)
    }

    fn tasks(&self, subtopology: &Subtopology) -> i32 {
        subtopology.inputs().map(|name| self.get(name)).max().unwrap_or(0)
    }

    /// Gives each repartition topic its fixed count, or else the largest input of its writer.
    fn decide_repartition_topics(
        &mut self,
        subtopologies: &[&'a Subtopology],
    ) -> Result<(), Refusal> {
        const FAILED: &str = "Failed to compute number of partitions for all repartition topics";
        let mut readers: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, subtopology) in subtopologies.iter().enumerate() {
            for topic in &subtopology.repartition_source_topics {
                readers.entry(&topic.name).or_default().push(index);
                if topic.partitions > 0 {
                    self.decided.insert(&topic.name, topic.partitions);
                }
            }
        }

        // Kafka passes over the subtopologies until all are decided. The queue has the same order,
        // and so the same result, but revisits only those with a newly decided input.
        let mut queue: BTreeSet<(usize, usize)> =
            (0..subtopologies.len()).map(|index| (0, index)).collect_tree();
        let mut is_done = vec![false; subtopologies.len()];
        while let Some((pass, index)) = queue.pop_first() {
            let sources =
                subtopologies[index].source_topics.iter().filter_map(|name| self.existing(name));
            let repartitioned = subtopologies[index].repartition_source_topics.iter();
            let repartitioned =
                repartitioned.filter_map(|topic| self.decided.get(topic.name.as_str()));
            let Some(count) = sources.chain(repartitioned.copied()).max() else { continue };

            is_done[index] = true;
            for sink in &subtopologies[index].repartition_sink_topics {
                self.decided.entry(sink).or_insert(count);
                let waiting = readers.remove(sink.as_str()).into_iter().flatten();
                for reader in waiting.filter(|reader| !is_done[*reader]) {
                    let reader_pass = if reader < index { pass + 1 } else { pass };
                    queue.insert((reader_pass, reader));
                }
            }
        }

        let mut sinks =
            subtopologies.iter().flat_map(|subtopology| &subtopology.repartition_sink_topics);
        if sinks.any(|name| !self.decided.contains_key(name.as_str())) {
            return Err(invalid_topology(format!(
                "{FAILED}. There may be loops in the topology that cannot be resolved."
            )));
        }
        if readers.keys().any(|name| !self.decided.contains_key(name)) {
            return Err(invalid_topology(format!(
                "{FAILED}, because a repartition source topic is never used as a sink topic."
            )));
        }
        Ok(())
    }

    /// Applies copartitioning, decides the changelogs, and compares with the existing topics.
    fn decide_rest(
        &mut self,
        subtopologies: &[&'a Subtopology],
        internal: &BTreeMap<&str, &TopicInfo>,
    ) -> Result<(), CountMismatch> {
        for subtopology in subtopologies {
            for group in &subtopology.copartition_groups {
                self.copartition(subtopology, group)?;
            }
        }

        for subtopology in subtopologies {
            let tasks = self.tasks(subtopology);
            for topic in &subtopology.state_changelog_topics {
                let count = self.decided.entry(&topic.name).or_default();
                *count = tasks.max(*count);
            }
        }

        for &name in internal.keys() {
            let expected = self.decided[name];
            let actual = self.get(name);
            if expected != actual {
                return Err(CountMismatch::ExistingTopic {
                    name: name.to_owned(),
                    expected,
                    actual,
                });
            }
        }
        Ok(())
    }

    /// Gives the repartition topics of a copartition group one count: that of its source topics, or
    /// else that of its topics with a fixed count, or else the largest.
    fn copartition(
        &mut self,
        subtopology: &'a Subtopology,
        group: &CopartitionGroup,
    ) -> Result<(), CountMismatch> {
        fn picked<'a, T>(items: &'a [T], indexes: &[i16]) -> Vec<&'a T> {
            indexes.iter().filter_map(|index| items.get(usize::try_from(*index).ok()?)).collect()
        }

        let repartitioned =
            picked(&subtopology.repartition_source_topics, &group.repartition_source_topics);
        let mut deciding = picked(&subtopology.source_topics, &group.source_topics);
        if deciding.is_empty() {
            deciding.extend(
                repartitioned.iter().filter(|topic| topic.partitions > 0).map(|topic| &topic.name),
            );
        }
        deciding.sort_unstable();

        let largest = repartitioned.iter().map(|topic| self.get(&topic.name)).max().unwrap_or(0);
        let count = deciding.first().map_or(largest, |name| self.get(name));
        if deciding.iter().any(|name| self.get(name) != count) {
            let counts: Vec<_> =
                deciding.iter().map(|name| format!("{name}={}", self.get(name))).collect();
            return Err(CountMismatch::CopartitionedTopics { counts: counts.join(", ") });
        }

        for TopicInfo { name, partitions, .. } in repartitioned {
            // A count of 0 means that the topology does not fix it.
            if *partitions != 0 && *partitions != count {
                return Err(CountMismatch::RepartitionTopic {
                    name: name.clone(),
                    partitions: *partitions,
                    expected: count,
                });
            }
            self.decided.insert(name, count);
        }
        Ok(())
    }
}

/// Describes an internal topic to create. A replication factor of 0 becomes -1, the default.
fn new_topic(topic: &TopicInfo, partitions: i32) -> NewTopic {
    let configs =
        topic.topic_configs.iter().map(|config| (config.key.clone(), Some(config.value.clone())));
    NewTopic {
        name: topic.name.clone(),
        id: Uuid::ZERO,
        partitions,
        replication_factor: if topic.replication_factor == 0 {
            -1
        } else {
            topic.replication_factor
        },
        assignments: Vec::new(),
        configs: configs.collect(),
    }
}

/// Lists the first few names, or returns `None` if there are none.
fn list_names<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names = Vec::from_iter(names.collect_tree::<BTreeSet<_>>());
    let (shown, rest) = names.split_at(names.len().min(NAMES_MAX));
    match rest.len() {
        _ if shown.is_empty() => None,
        0 => Some(shown.join(", ")),
        more => Some(format!("{} and {more} additional topics", shown.join(", "))),
    }
}
