//! Deletes the strays of replicas that were replaced while their node or disk was down.
//!
//! The digits in such a stray's name are a [`MoveId`] of its topic, so a later process recognizes it.
//! All other strays may hold the only copy of their records, and are left for the operator.

use millrace_config::setting;
use millrace_io::Mono;
use millrace_replication::loss::Losses;
use millrace_replication::{BrokerId, Image};

use crate::context::PartitionId;
use crate::context::move_id::{MoveId, split_suffixed};
use crate::lifecycle::Supervisor;
use crate::lifecycle::postponed::Job;
use crate::lifecycle::strays::{STRAY, partition_of};
use crate::settings::topic_config;

/// The stray of a replica that was replaced.
#[derive(Debug)]
pub(super) struct ReplacedReplica {
    dir: usize,
    name: String,
    id: PartitionId,
    /// Since when every check has found the stray to be redundant.
    redundant_since: Option<Mono>,
}

impl ReplacedReplica {
    /// Recognizes such a stray by its `name` in log directory `dir`.
    pub(super) fn named(image: &Image, dir: usize, name: &str) -> Option<Self> {
        let (partition, digits) = split_suffixed(name, STRAY)?;
        let (topic, index) = partition_of(partition)?;
        let mark = Some(MoveId(digits)).filter(|mark| mark.is_own())?;

        // A long name was shortened, so its topic must be searched.
        let topic = image
            .topic(topic)
            .into_iter()
            .chain(image.topics())
            .find(|topic| mark.is_of(topic.id))?;
        let id = PartitionId::new(topic.id, index);
        Some(Self { dir, name: name.to_owned(), id, redundant_since: None })
    }

    /// Whether the partition has all its replicas in sync and has never lost records, or was deleted.
    fn is_redundant(&self, image: &Image) -> bool {
        let Some(topic) = image.topic_by_id(self.id.topic) else { return true };
        let Some(partition) = topic.partition(self.id.index) else { return false };

        // A replica that is being added may be waiting for the stray's space.
        let is_current = |id| partition.isr.contains(id) || partition.adding_replicas.contains(id);
        partition.leader != BrokerId::NONE
            && partition.leader_recovery_state == 0
            && partition.replicas.iter().all(is_current)
            && Losses::of(image, &topic.name, partition.index) == Losses::default()
    }
}

impl Supervisor<'_> {
    /// Records which strays are redundant now.
    pub(super) fn check_replaced(&mut self) {
        for stray in &mut self.lifecycle.replaced {
            if !stray.is_redundant(&self.cx.image) {
                stray.redundant_since = None;
            } else if stray.redundant_since.is_none() {
                stray.redundant_since = Some(self.cx.now.mono);
            }
        }
    }

    /// Returns the deletion of a stray that has been redundant for `log.segment.delete.delay.ms`,
    /// or at once if its disk needs the space.
    pub(super) fn next_reclaim(&mut self) -> Option<Job> {
        if self.lifecycle.replaced.is_empty() {
            return None;
        }
        // The image of a node that has lost its quorum may be outdated.
        if self.metadata.quorum_log().is_some_and(|log| !log.quorum().is_caught_up()) {
            return None;
        }

        let cx = &*self.cx;
        let delay_ms = topic_config::view(&cx.setup, &cx.image)
            .unsigned(setting!("log.segment.delete.delay.ms"));
        let position = self.lifecycle.replaced.iter().rposition(|stray| {
            let is_scarce =
                cx.disk_budgets.get(stray.dir).is_some_and(|budget| budget.usage().is_scarce());
            stray
                .redundant_since
                .is_some_and(|since| is_scarce || since.plus_ms(delay_ms) <= cx.now.mono)
                && cx.directory_ids[stray.dir].is_some()
                && stray.is_redundant(&cx.image)
        })?;

        let stray = self.lifecycle.replaced.swap_remove(position);
        Some(Job::Reclaim { path: cx.setup.log_dirs[stray.dir].path.join(stray.name) })
    }
}

#[cfg(test)]
mod tests {
    use millrace_replication::record::{PartitionChangeRecord, PartitionRecord, TopicRecord};
    use millrace_replication::{ImageDraft, Record, loss};
    use millrace_wire::Uuid;

    use super::*;
    use crate::context::move_id::suffixed_name;

    const TOPIC: Uuid = Uuid(100);

    /// Returns an image with a healthy partition, after `change`.
    fn image(name: &str, change: Option<Record>) -> Image {
        let replicas = vec![BrokerId(2), BrokerId(3)];
        let partition = Record::Partition(PartitionRecord {
            partition_id: 0,
            topic_id: TOPIC,
            leader: replicas[0],
            isr: replicas.clone(),
            replicas,
            removing_replicas: Vec::new(),
            adding_replicas: Vec::new(),
            leader_epoch: 0,
            partition_epoch: 0,
            directories: Vec::new(),
            leader_recovery_state: 0,
            eligible_leader_replicas: None,
            last_known_elr: None,
        });
        let topic = TopicRecord { name: name.to_owned(), topic_id: TOPIC }.into();

        let mut draft = ImageDraft::new(&Image::empty());
        for (offset, record) in (0..).zip([topic, partition].into_iter().chain(change)) {
            draft.replay(offset, &record).expect("the records are valid");
        }
        draft.image().clone()
    }

    fn stray(topic: &str, digits: u128) -> Option<ReplacedReplica> {
        ReplacedReplica::named(&image(topic, None), 0, &suffixed_name(topic, 0, digits, STRAY))
    }

    #[test]
    fn only_a_stray_with_the_mark_of_its_topic_is_reclaimed() {
        for topic in ["t", &"t".repeat(249)] {
            assert!(stray(topic, MoveId::new(TOPIC, 0).0).is_some());
            assert!(stray(topic, MoveId::new(Uuid(101), 0).0).is_none());
            assert!(stray(topic, 7).is_none());
        }
    }

    #[test]
    fn a_stray_stays_if_its_partition_is_unhealthy_or_has_lost_records() {
        let stray = stray("t", MoveId::new(TOPIC, 0).0).expect("it has the mark");
        assert!(stray.is_redundant(&image("t", None)));

        let unchanged = || PartitionChangeRecord::none(TOPIC, 0);
        for change in [
            PartitionChangeRecord { isr: Some(vec![BrokerId(2)]), ..unchanged() }.into(),
            PartitionChangeRecord { leader: BrokerId::NONE, ..unchanged() }.into(),
            loss::suspect(&image("t", None), "t", 0),
        ] {
            assert!(!stray.is_redundant(&image("t", Some(change))));
        }
    }
}
