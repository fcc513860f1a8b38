//! Holds back group offsets until the mirror has the records that were written before them.
//!
//! A group commits an input offset after it has written its output, and the output topics are
//! unknown. A [`Snapshot`] therefore waits for all partitions of the mirror, except those that are
//! stuck. Only the oldest one is kept, so offsets also advance in a mirror that always lags.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_wire::TopicPartition;

use crate::protocol::{Ends, Health};

/// Group offsets wait this long for a partition that has an error.
pub const STUCK_MS: u64 = 30_000;
/// A shorter wait is normal under load, and is not reported.
const NORMAL_WAIT_MS: u64 = 4_000;
/// The most groups or partitions that a warning names.
const NAMES_MAX: usize = 20;

/// The source's high watermarks by topic name and index, with `None` for an unknown one.
pub type SourceEnds = BTreeMap<TopicPartition, Option<i64>>;

/// The offsets of groups at the source.
#[derive(Debug)]
pub struct Snapshot<T> {
    /// The offsets, by group.
    pub groups: BTreeMap<String, T>,
    /// The source's ends, which were read after the offsets.
    pub source_ends: SourceEnds,
}

/// Which offsets may be committed.
#[derive(Debug, PartialEq, Eq)]
pub enum Release<T> {
    /// The offsets that were just read may be committed.
    Latest(BTreeMap<String, T>),
    /// The offsets of an earlier round may be committed.
    Earlier(BTreeMap<String, T>),
    /// No offsets may be committed yet.
    Nothing,
}

/// Decides when the offsets that one broker has read may be committed.
#[derive(Debug, Default)]
pub struct OffsetGate<T> {
    /// The snapshot that waits, with the ends that the mirror has not reached.
    held: Option<Snapshot<T>>,
    /// How long each lagging partition has had an error. An outage of the whole source does not
    /// count, because it yields no snapshots.
    error_ms: BTreeMap<TopicPartition, u64>,
    /// The time since the last release, if there was one.
    waited_ms: Option<u64>,
    wait_warning: Option<String>,
    /// The stuck partitions that the last released offsets did not wait for.
    overtaken: BTreeSet<TopicPartition>,
}

impl<T> Snapshot<T> {
    fn remove_reached_ends(&mut self, ends: &Ends) {
        self.source_ends.retain(|TopicPartition { topic, index }, source_end| {
            source_end.is_none_or(|source_end| ends.copied(topic, *index).end < source_end)
        });
    }
}

impl<T> OffsetGate<T> {
    /// Accepts a round's snapshot, and returns the offsets that may now be committed. Rounds are
    /// `interval_ms` apart, and `ends` are the mirror's.
    pub fn advance(
        &mut self,
        mut latest: Snapshot<T>,
        ends: &Ends,
        interval_ms: u64,
    ) -> Release<T> {
        // A snapshot is released once the mirror has copied the records that preceded it.
        latest.remove_reached_ends(ends);
        self.count_errors(&latest.source_ends, ends, interval_ms);
        if self.awaited(&latest).next().is_none() {
            self.held = None;
            return Release::Latest(self.release(latest));
        }

        let mut earlier = self.held.take();
        if let Some(earlier) = &mut earlier {
            earlier.remove_reached_ends(ends);
        }
        if let Some(earlier) = earlier.take_if(|snapshot| self.awaited(snapshot).next().is_none()) {
            self.held = Some(latest);
            return Release::Earlier(self.release(earlier));
        }

        self.waited_ms = self.waited_ms.map(|waited_ms| waited_ms.saturating_add(interval_ms));
        if self.waited_ms.is_none_or(|waited_ms| waited_ms >= NORMAL_WAIT_MS) {
            self.wait_warning = Some(format!(
                "the latest offsets of group(s) {} are not copied before the earlier records of {}",
                list(latest.groups.keys().cloned()),
                list(self.awaited(&latest).map(ToString::to_string))
            ));
        }

        // The older snapshot is preferred, so that offsets advance even if the mirror always lags.
        self.held = match earlier {
            Some(earlier) if self.is_reachable(&earlier, &latest) => Some(earlier),
            _ => Some(latest),
        };
        Release::Nothing
    }

    /// Describes the offsets that wait, and the partitions that they have not waited for.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let overtaken = (!self.overtaken.is_empty()).then(|| {
            format!(
                "group offsets were copied without waiting for {}; after a forced promotion, a \
                 group that writes there skips the input of the missing records",
                list(self.overtaken.iter().map(ToString::to_string))
            )
        });
        self.wait_warning.clone().into_iter().chain(overtaken)
    }

    /// Discards the waiting offsets, because the mirror may now select other groups or topics.
    pub fn discard_held(&mut self) {
        self.held = None;
    }

    /// Updates how long each lagging partition has had an error or an unknown source end. A failed
    /// partition counts as stuck at once.
    fn count_errors(&mut self, lagging: &SourceEnds, ends: &Ends, interval_ms: u64) {
        let before = std::mem::take(&mut self.error_ms);
        for (partition, source_end) in lagging {
            let error_ms = match ends.copied(&partition.topic, partition.index).health {
                Health::Working if source_end.is_some() => continue,
                Health::Failed => STUCK_MS,
                Health::Working | Health::Stalled => {
                    before.get(partition).map_or(0, |error_ms| error_ms.saturating_add(interval_ms))
                }
            };
            self.error_ms.insert(partition.clone(), error_ms);
        }
    }

    /// Returns the lagging partitions of a snapshot that are not stuck.
    fn awaited<'a>(&self, snapshot: &'a Snapshot<T>) -> impl Iterator<Item = &'a TopicPartition> {
        let lagging = snapshot.source_ends.keys();
        lagging.filter(|partition| {
            self.error_ms.get(*partition).is_none_or(|error_ms| *error_ms < STUCK_MS)
        })
    }

    /// Whether the ends that `earlier` waits for are known, and the source may still have them.
    fn is_reachable(&self, earlier: &Snapshot<T>, latest: &Snapshot<T>) -> bool {
        self.awaited(earlier).all(|partition| {
            match (earlier.source_ends[partition], latest.source_ends.get(partition)) {
                (Some(old_end), Some(new_end)) => new_end.is_none_or(|new_end| old_end <= new_end),
                _ => false,
            }
        })
    }

    /// Returns a snapshot's offsets, and records its unreached partitions as overtaken.
    fn release(&mut self, snapshot: Snapshot<T>) -> BTreeMap<String, T> {
        self.wait_warning = None;
        if !snapshot.groups.is_empty() {
            self.waited_ms = Some(0);
            self.overtaken = snapshot.source_ends.into_keys().collect_tree();
        }
        snapshot.groups
    }
}

fn list(mut names: impl Iterator<Item = String>) -> String {
    let first = names.by_ref().take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        others => format!("{first} and {others} more"),
    }
}
