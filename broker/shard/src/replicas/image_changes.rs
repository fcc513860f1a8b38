//! Applies the changes of a metadata image to the shard's partitions.
//!
//! Leaders and ISRs change at once. Deleting, creating and reconfiguring logs is spread over turns.
//! The shard reports the image as applied only afterwards, and holds back the next image until then.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use millrace_replication::ImageDelta;
use millrace_replication::image::Topic;

use crate::context::{Context, PartitionId};
use crate::network::Network;
use crate::replicas::{ReplicaEvent, Replicas, Timer};

/// The most partitions that one slice deletes, creates or reconfigures.
const PARTITIONS_PER_SLICE: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Delete,
    Create,
    Reconfigure,
}

#[derive(Debug)]
struct Change {
    action: Action,
    topic: Arc<Topic>,
    /// The partitions that remain. There is at least one.
    indexes: Range<i32>,
}

/// The part of the current image that the shard has yet to apply.
#[derive(Debug, Default)]
pub(super) struct ImageChanges {
    /// Whether a move is renaming a directory, whose name must not be freed meanwhile.
    awaits_rename: bool,
    queue: VecDeque<Change>,
}

impl ImageChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn push(&mut self, action: Action, topic: &Arc<Topic>, indexes: Range<i32>) {
        if !indexes.is_empty() {
            self.queue.push_back(Change { action, topic: Arc::clone(topic), indexes });
        }
    }

    fn push_topics<'a>(&mut self, action: Action, topics: impl Iterator<Item = &'a Arc<Topic>>) {
        for topic in topics {
            let count = i32::try_from(topic.partition_count()).expect("indexes have 31 bits");
            self.push(action, topic, 0..count);
        }
    }

    fn pop(&mut self) -> Option<(Action, Arc<Topic>, i32)> {
        let change = self.queue.front_mut()?;
        let index = change.indexes.next().expect("a queued change has a partition");
        let next = (change.action, Arc::clone(&change.topic), index);
        if change.indexes.is_empty() {
            self.queue.pop_front();
        }
        Some(next)
    }
}

impl Replicas {
    /// Whether a part of the current image is left for later turns.
    pub(crate) fn is_applying_image(&self) -> bool {
        !self.image_changes.is_empty()
    }

    /// Begins to delete, create and change partitions for a new image.
    pub(crate) fn apply_delta(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        delta: &ImageDelta,
    ) {
        debug_assert!(self.image_changes.is_empty(), "the previous image is not applied yet");
        self.reports.request_full_check();
        self.new_dirs.apply(cx, delta);

        // Deletions come first, because a new topic may have the name of a deleted one.
        self.image_changes.push_topics(Action::Delete, delta.deleted_topics.iter());
        self.image_changes.push_topics(Action::Create, delta.created_topics.iter());
        for (topic, index) in &delta.created_partitions {
            self.image_changes.push(Action::Create, topic, *index..index.saturating_add(1));
        }
        self.apply_slice(cx, network);

        for (topic, index) in &delta.changed_partitions {
            self.change_partition(cx, network, topic, *index);
        }
        if delta.brokers_changed {
            self.share_restored(cx, network);
        }

        if delta.broker_settings_changed {
            self.image_changes.push_topics(Action::Reconfigure, cx.image.topics());
        } else {
            let topics = delta.reconfigured_topics().filter_map(|name| cx.image.topic(name));
            self.image_changes.push_topics(Action::Reconfigure, topics);
        }
        self.apply_slice(cx, network);

        self.apply_delta_to_tier(cx, delta);
        if !delta.is_empty() {
            self.events.push_back(ReplicaEvent::Assigned);
        }
        self.continue_or_report(cx);
    }

    /// Records whether a move is renaming the directory of a partition.
    pub(crate) const fn set_renaming(&mut self, is_renaming: bool) {
        self.image_changes.awaits_rename = is_renaming;
    }

    pub(super) fn on_image_changes_due(&mut self, cx: &mut Context, network: &mut Network) {
        // A deletion must not free the name of a directory that a move is renaming.
        if self.image_changes.awaits_rename {
            return self.deadlines.add(cx.now.mono.plus_ms(1), Timer::ImageChanges);
        }

        self.apply_slice(cx, network);
        self.continue_or_report(cx);
    }

    fn continue_or_report(&mut self, cx: &mut Context) {
        if self.image_changes.is_empty() {
            self.maybe_report_applied(cx);
        } else {
            self.deadlines.add(cx.now.mono.next_turn(), Timer::ImageChanges);
        }
    }

    /// Deletes, creates or reconfigures a limited number of the queued partitions.
    fn apply_slice(&mut self, cx: &mut Context, network: &mut Network) {
        // A shutdown does not wait for further turns.
        let count = if cx.is_stopping() { usize::MAX } else { PARTITIONS_PER_SLICE };
        for _ in 0..count {
            let Some((action, topic, index)) = self.image_changes.pop() else { return };
            let id = PartitionId { topic: topic.id, index };
            match (action, topic.partition(index)) {
                (Action::Delete, _) => self.delete_partition(cx, id),
                (Action::Create, Some(partition)) => {
                    self.open_partition(cx, &topic, partition, None);
                }
                (Action::Create, None) => debug_assert!(false, "{id:?} is a gap in its topic"),
                (Action::Reconfigure, _) => self.apply_config(cx, network, id),
            }
        }
    }
}
