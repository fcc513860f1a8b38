//! Limits the replication traffic of reassignments, with the settings that Kafka's reassignment tool uses.

use std::collections::{BTreeMap, BTreeSet};

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource, SOURCE_BROKER, SOURCE_TOPIC};
use millrace_cli_base::error::{CliError, Failures};

use super::plan::Move;

const RATES: [&str; 2] =
    ["leader.replication.throttled.rate", "follower.replication.throttled.rate"];
pub(crate) const LEADER_REPLICAS: &str = "leader.replication.throttled.replicas";
pub(crate) const FOLLOWER_REPLICAS: &str = "follower.replication.throttled.replicas";
pub(crate) const REPLICAS: [&str; 2] = [LEADER_REPLICAS, FOLLOWER_REPLICAS];
/// A setting holds at most 32,767 bytes, so a longer list of replicas is replaced by `*`.
const LIST_BYTES_MAX: usize = 30_000;

/// The settings that a throttle has changed.
#[derive(Default)]
pub(crate) struct Throttle(Vec<Replaced>);

struct Replaced {
    resource: Resource,
    name: &'static str,
    before: Option<String>,
}

impl Throttle {
    /// Throttles the moves to `rate` bytes per second on each broker. A failure undoes all changes.
    pub(crate) fn set(cluster: &mut Cluster, moves: &[Move], rate: i64) -> Result<Self, CliError> {
        // For each topic and setting, this has the `partition:broker` entries to throttle.
        let mut lists = BTreeMap::<_, BTreeSet<_>>::new();
        let mut brokers = BTreeSet::new();
        for planned in moves {
            let sources = planned.from.replicas.iter().map(|id| (LEADER_REPLICAS, *id));
            let targets = planned.added().map(|id| (FOLLOWER_REPLICAS, id));
            for (name, id) in sources.chain(targets) {
                lists
                    .entry((&planned.from.topic, name))
                    .or_default()
                    .insert(format!("{}:{id}", planned.from.partition));
                brokers.insert(id);
            }
        }

        let mut throttle = Self::default();
        let apply = || {
            for id in cluster.running()?.into_iter().filter(|id| brokers.contains(id)) {
                for name in RATES {
                    throttle.replace(cluster, Resource::broker(id), name, |_| rate.to_string())?;
                }
            }
            lists.into_iter().try_for_each(|((topic, name), mut list)| {
                throttle.replace(cluster, Resource::topic(topic), name, |before| {
                    list.extend(before.split_terminator(',').map(|entry| entry.trim().to_owned()));
                    let text = Vec::from_iter(list).join(",");
                    // `*` throttles all replicas. It also replaces a list that is too long for a
                    // setting.
                    if text.contains('*') || text.len() > LIST_BYTES_MAX {
                        "*".to_owned()
                    } else {
                        text
                    }
                })
            })
        };

        match apply() {
            Ok(()) => Ok(throttle),
            Err(error) => throttle.restore(cluster).and(Err(error)),
        }
    }

    /// Sets a setting to `value(previous value)`, and remembers the previous value.
    fn replace(
        &mut self,
        cluster: &mut Cluster,
        resource: Resource,
        name: &'static str,
        value: impl FnOnce(&str) -> String,
    ) -> Result<(), CliError> {
        let entry = config::describe(cluster, &resource, Some(vec![name.to_owned()]))?.pop();
        // An inherited value is not remembered, because deleting the override restores it.
        let before = entry
            .filter(|entry| [SOURCE_TOPIC, SOURCE_BROKER].contains(&entry.config_source))
            .and_then(|entry| entry.value);

        config::change(
            cluster,
            &resource,
            &[(name.to_owned(), value(before.as_deref().unwrap_or_default()))],
            &[],
        )?;
        self.0.push(Replaced { resource, name, before });
        Ok(())
    }

    /// Gives the settings their previous values.
    pub(crate) fn restore(self, cluster: &mut Cluster) -> Result<(), CliError> {
        let mut failures = Failures::default();
        for Replaced { resource, name, before } in self.0.into_iter().rev() {
            let restored = match before {
                Some(value) => config::change(cluster, &resource, &[(name.to_owned(), value)], &[]),
                None => config::change(cluster, &resource, &[], &[name.to_owned()]),
            };
            restored.or_else(|error| {
                failures.record(error.hint("run `millrace partition throttle --off`"))
            })?;
        }
        failures.into_result()
    }
}

/// Removes the replication throttles of all topics and running brokers. Returns the topics that had one.
pub(crate) fn clear(cluster: &mut Cluster) -> Result<Vec<String>, CliError> {
    let metadata = cluster.metadata(None)?;
    let mut topics = config::of_topics(cluster, &metadata, Some(&REPLICAS))?;
    topics.retain(|_, entries| entries.iter().any(|entry| entry.config_source == SOURCE_TOPIC));

    for name in topics.keys() {
        config::change(cluster, &Resource::topic(name), &[], &REPLICAS.map(str::to_owned))?;
    }
    for id in cluster.running()? {
        config::change(cluster, &Resource::broker(id), &[], &RATES.map(str::to_owned))?;
    }
    Ok(topics.into_keys().collect())
}
