//! Group data for metrics: state, member count and committed offsets.
//!
//! The caller limits the size of a report, because it costs time on the shard and series in the
//! monitoring system.

use std::sync::Arc;

use millrace_replication::Image;
use millrace_wire::Uuid;

use super::GroupCoordinator;
use super::group::Group;
use super::group_types::Summary;
use super::offsets::{is_current, position};

/// The metrics data of one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupReport {
    /// The group id.
    pub name: Arc<str>,
    /// The group's state, with Kafka's name.
    pub state: &'static str,
    /// The number of members.
    pub members: usize,
    /// The committed offsets, each as topic, partition and offset.
    pub offsets: Vec<(Arc<str>, i32, i64)>,
}

impl GroupCoordinator {
    /// Returns each group that has committed an offset in a partition, with that offset.
    pub fn positions(&self, topic: &str, index: i32) -> impl Iterator<Item = (&str, i64)> {
        let image = &self.cx.image;
        self.groups.values().filter_map(move |group| {
            let commit = group.offsets.get(topic, index)?;
            is_current(image, topic, commit)
                .then(|| (&*group.name, position(image, topic, index, commit)))
        })
    }

    /// Adds groups to `reports` in id order until `series_left` reaches zero. Each group and each
    /// of its partitions uses one series. Returns the number of series that were omitted.
    ///
    /// A share group commits no offsets, so `share_offset` supplies one for each of its partitions.
    pub fn report(
        &self,
        series_left: &mut usize,
        reports: &mut Vec<GroupReport>,
        mut share_offset: impl FnMut(&Arc<str>, Uuid, i32) -> Option<i64>,
    ) -> usize {
        let mut omitted = 0;
        for group in self.groups.values() {
            let share_partitions =
                || group.share.iter().flat_map(|share| share.initialized(&self.cx.image));
            let needed = 1 + group.offsets.committed().count() + share_partitions().count();
            if *series_left == 0 {
                omitted += needed;
                continue;
            }

            let granted = needed.min(*series_left);
            *series_left -= granted;
            omitted += needed - granted;

            // The group itself uses one of the granted series.
            let mut report = group.report(&self.cx.image, granted - 1);
            report.offsets.extend(share_partitions().take(granted - 1).filter_map(
                |(topic, index)| {
                    Some((
                        Arc::clone(&topic.name),
                        index,
                        share_offset(&group.name, topic.id, index)?,
                    ))
                },
            ));
            reports.push(report);
        }
        omitted
    }
}

impl Group {
    fn report(&self, image: &Image, offsets_max: usize) -> GroupReport {
        let current =
            self.offsets.committed().filter(|(topic, _, commit)| is_current(image, topic, commit));
        let offsets = current.take(offsets_max).map(|(topic, index, commit)| {
            (Arc::clone(topic), index, position(image, topic, index, commit))
        });

        let Summary { state, members, .. } = self.summary();
        GroupReport { name: Arc::clone(&self.name), state, members, offsets: offsets.collect() }
    }
}
