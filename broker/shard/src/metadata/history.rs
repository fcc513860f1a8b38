//! Logs the changes of brokers, leaders, ISRs and replicas, with their causes.
//!
//! The active controller knows the causes, and logs each change when it is committed. Another node
//! logs the changes of its own partitions, with the cause that the metadata reveals. Neither logs
//! what it replays at startup.

mod cause;

pub(super) use cause::Cause;

use std::collections::BTreeMap;

use millrace_config::topic;
use millrace_logging::{BURST_LINES_MAX, Tally, target};
use millrace_replication::image::Partition;
use millrace_replication::record::NO_LEADER_CHANGE;
use millrace_replication::{BrokerId, Image, ImageDelta, Record, ResourceType};
use tracing::{Level, debug, enabled, event, info};

use crate::context::{Context, Control, Phase};
use crate::settings::topic_config;

/// The most important effect of a partition's change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    LeaderLost,
    UncleanLeader,
    Leader,
    Replicas,
    IsrShrank,
    IsrGrew,
}

impl Effect {
    /// Returns the `event` field and the start of the message.
    const fn event_and_text(self) -> (&'static str, &'static str) {
        match self {
            Self::LeaderLost => ("leader_changed", "no replica can lead"),
            Self::UncleanLeader => ("leader_changed", "a replica that may lack records now leads"),
            Self::Leader => ("leader_changed", "the leader changed"),
            Self::Replicas => ("replicas_changed", "the replicas changed"),
            Self::IsrShrank => ("isr_changed", "the ISR shrank"),
            Self::IsrGrew => ("isr_changed", "the ISR grew"),
        }
    }
}

/// A partition before a change, and its leader, ISR and replicas afterwards.
#[derive(Clone, Copy)]
struct Transition<'a> {
    before: &'a Partition,
    leader: BrokerId,
    isr: &'a [BrokerId],
    replicas: &'a [BrokerId],
}

impl Transition<'_> {
    /// Returns the most significant effect of the change, or `None` if there is nothing to log.
    fn effect(self) -> Option<Effect> {
        let Self { before, leader, isr, replicas } = self;
        if leader != before.leader {
            let is_clean_election = before.isr.contains(&leader)
                || before.eligible_leader_replicas.contains(&leader)
                // Followers can catch up in the same change, as at the end of a reassignment.
                || before.leader != BrokerId::NONE && (isr.len() > 1 || replicas != before.replicas);
            Some(match leader {
                BrokerId::NONE => Effect::LeaderLost,
                _ if is_clean_election => Effect::Leader,
                _ => Effect::UncleanLeader,
            })
        } else if replicas != before.replicas {
            Some(Effect::Replicas)
        } else if self.departed().is_some() {
            Some(Effect::IsrShrank)
        } else {
            (isr.len() > before.isr.len()).then_some(Effect::IsrGrew)
        }
    }

    /// Returns a broker that leaves the ISR, preferably the previous leader.
    fn departed(self) -> Option<BrokerId> {
        let departed = self.before.isr.iter().filter(|id| !self.isr.contains(id));
        departed.max_by_key(|id| **id == self.before.leader).copied()
    }
}

/// The fields of one partition's line.
#[derive(Debug)]
struct Line {
    partition: String,
    leader: String,
    isr: String,
    replicas: String,
}

/// The partitions that have changed in the same way for the same cause.
#[derive(Debug, Default)]
struct Burst {
    lines: Vec<Line>,
    /// The partitions beyond the first ones, by topic. Formatting them would delay a failover.
    others: Tally,
}

/// Changes that have yet to be logged.
#[derive(Debug, Default)]
pub(super) struct History {
    brokers: Vec<String>,
    bursts: BTreeMap<(Effect, Cause), Burst>,
}

impl History {
    /// Adds the changes that `records` make to `image`.
    pub(super) fn add_records(&mut self, image: &Image, records: &[Record], cause: Cause) {
        for record in records {
            if let Record::PartitionChange(change) = record
                && let Some(topic) = image.topic_by_id(change.topic_id)
                && let Some(before) = topic.partition(change.partition_id)
            {
                let transition = Transition {
                    before,
                    leader: if change.leader == NO_LEADER_CHANGE {
                        before.leader
                    } else {
                        change.leader
                    },
                    isr: change.isr.as_ref().unwrap_or(&before.isr),
                    replicas: change.replicas.as_ref().unwrap_or(&before.replicas),
                };
                self.add(&topic.name, transition, cause.for_partition(transition));
            } else if let Record::BrokerRegistrationChange(change) = record {
                let id = change.broker_id;
                // The record has 1 to fence the broker, -1 to unfence it, and 0 for no change.
                match change.fenced {
                    0 => {}
                    1 => self.brokers.push(format!("fenced broker {id} because {cause}")),
                    _ => self.brokers.push(format!("unfenced broker {id}")),
                }
            }
        }
    }

    fn add(&mut self, topic: &str, transition: Transition<'_>, cause: Cause) {
        let Some(effect) = transition.effect() else { return };
        let burst = self.bursts.entry((effect, cause)).or_default();
        // Beyond the limit a change is summarized, and gets its own line only at `DEBUG`.
        if burst.lines.len() >= BURST_LINES_MAX {
            burst.others.add(topic);
            if !enabled!(target: target::REPLICATION, Level::DEBUG) {
                return;
            }
        }

        let Transition { before, leader, isr, replicas } = transition;
        burst.lines.push(Line {
            partition: format!("{topic}-{}", before.index),
            leader: difference(&[before.leader], &[leader]),
            isr: difference(&before.isr, isr),
            replicas: difference(&before.replicas, replicas),
        });
    }

    pub(super) fn log(self) {
        for message in self.brokers {
            info!(target: target::CONTROLLER, "{message}");
        }

        for ((effect, cause), burst) in self.bursts {
            let (event, text) = effect.event_and_text();
            let is_harmful = matches!(effect, Effect::LeaderLost | Effect::UncleanLeader);
            // The level of an event must be a constant.
            macro_rules! line {
                ($level:ident, $($field:ident),+) => {
                    event!(target: target::REPLICATION, Level::$level, event, $($field,)+ "{text} because {cause}")
                };
            }

            for (number, Line { partition, leader, isr, replicas }) in
                burst.lines.iter().enumerate()
            {
                if number >= BURST_LINES_MAX {
                    line!(DEBUG, partition, leader, isr, replicas);
                } else if is_harmful {
                    line!(WARN, partition, leader, isr, replicas);
                } else {
                    line!(INFO, partition, leader, isr, replicas);
                }
            }
            for (summarized, topics) in burst.others.lines() {
                if is_harmful {
                    line!(WARN, summarized, topics);
                } else {
                    line!(INFO, summarized, topics);
                }
            }
        }
    }
}

/// Formats a list of brokers as `1,2`, or as `1,2->2` if it changes.
fn difference(before: &[BrokerId], after: &[BrokerId]) -> String {
    let list = |ids: &[BrokerId]| match ids {
        [] | [BrokerId::NONE] => "none".to_owned(),
        _ => ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
    };
    if before == after { list(after) } else { format!("{}->{}", list(before), list(after)) }
}

/// Logs what `image` changes for this node. It must not have replaced the context's image yet.
pub(crate) fn log_image(cx: &Context, image: &Image, delta: &ImageDelta) {
    debug!(
        target: target::QUORUM,
        offset = image.offset(),
        created_topics = delta.created_topics.len(),
        deleted_topics = delta.deleted_topics.len(),
        changed_partitions = delta.changed_partitions.len(),
        "applying metadata"
    );
    for resource in &delta.configs {
        debug!(target: target::CONFIG, kind = ?resource.kind, name = resource.name, "applying changed settings");
        if resource.kind == ResourceType::Topic && cx.phase >= Phase::Serving {
            log_disabled_features(cx, image, &resource.name);
        }
    }

    // The active controller has logged its changes, and a starting node may still be catching up.
    if cx.control != Control::Elsewhere || cx.phase < Phase::Serving {
        return;
    }

    let own_id = BrokerId(cx.setup.node_id);
    let mut history = History::default();
    for (topic, index) in &delta.changed_partitions {
        if let Some(before) = cx.image.topic_by_id(topic.id).and_then(|old| old.partition(*index))
            && let Some(Partition { leader, isr, replicas, .. }) = topic.partition(*index)
            && (replicas.contains(&own_id) || before.replicas.contains(&own_id))
        {
            let transition = Transition { before, leader: *leader, isr, replicas };
            history.add(&topic.name, transition, Cause::observed(image, transition));
        }
    }
    history.log();
}

/// Logs what a topic's settings in `image` turn off, unless they did so before.
fn log_disabled_features(cx: &Context, image: &Image, name: &str) {
    let lines = |image: &Image| {
        topic::disabled_features(&topic_config::view(&cx.setup, image), image.topic_config(name))
    };

    let before = lines(&cx.image);
    for line in lines(image).iter().filter(|line| !before.contains(line)) {
        info!(target: target::CONFIG, topic = name, "{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[i32]) -> Vec<BrokerId> {
        ids.iter().copied().map(BrokerId).collect()
    }

    fn partition() -> Partition {
        Partition {
            index: 0,
            replicas: ids(&[1, 2, 3]),
            directories: Vec::new(),
            isr: ids(&[1, 2]),
            removing_replicas: Vec::new(),
            adding_replicas: Vec::new(),
            eligible_leader_replicas: Vec::new(),
            last_known_elr: Vec::new(),
            leader: BrokerId(1),
            leader_recovery_state: 0,
            leader_epoch: 0,
            partition_epoch: 0,
        }
    }

    #[test]
    fn a_change_is_classified_by_its_most_important_effect() {
        let before = &partition();
        for (leader, isr, replicas, expected) in [
            (1, &[2, 1][..], &[1, 2, 3][..], None),
            (1, &[1], &[1, 2, 3], Some(Effect::IsrShrank)),
            (1, &[1, 2, 3], &[1, 2, 3], Some(Effect::IsrGrew)),
            (1, &[1, 2], &[1, 2], Some(Effect::Replicas)),
            (2, &[2], &[1, 2, 3], Some(Effect::Leader)),
            (3, &[3], &[3], Some(Effect::Leader)),
            (3, &[3], &[1, 2, 3], Some(Effect::UncleanLeader)),
            (-1, &[], &[1, 2, 3], Some(Effect::LeaderLost)),
        ] {
            let transition = Transition {
                before,
                leader: BrokerId(leader),
                isr: &ids(isr),
                replicas: &ids(replicas),
            };
            assert_eq!(transition.effect(), expected, "{leader} {isr:?} {replicas:?}");
        }
    }

    #[test]
    fn a_failover_formats_a_bounded_number_of_partitions() {
        let before = &partition();
        let transition =
            Transition { before, leader: BrokerId(2), isr: &ids(&[2]), replicas: &before.replicas };
        let mut history = History::default();
        for _ in 0..100_000 {
            history.add("t", transition, Cause::Silent(BrokerId(1)));
        }

        let (_, burst) = history.bursts.pop_first().unwrap();
        assert_eq!(burst.lines.len(), BURST_LINES_MAX);
        assert_eq!(burst.others.lines(), [(99_900, "t (99900)".to_owned())]);
    }
}
