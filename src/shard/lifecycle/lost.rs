//! A log dir that goes while it is served from: its disk was unmounted, or taken out. Or one that becomes
//! read-only, as the kernel makes a filesystem that it finds damaged: it gets no new partitions.
//!
//! What is written by its path from then on would land in the mount point, and be hidden by the disk when it
//! is back. So its partitions are refused until the next start, as those of a log that failed, nothing is
//! written there any more, and new partitions go elsewhere. Source: Kafka's `ReplicaManager`,
//! `handleLogDirFailure`.

use std::collections::BTreeSet;

use millrace_io::ShardId;

use super::{LifecycleMessage, Shard};
use crate::shard::message_batch::Message;

impl Shard {
    /// Whoever drives the shard has found that a folder of this node is not what it was at the start. The
    /// first shard that is told tells the others: nobody is refused by one while another still takes in.
    ///
    /// - `dir`: by its index in [`crate::setup::Setup::dirs`].
    pub fn lose_dir(&mut self, dir: usize) {
        let is_news = self.partitions.directory_ids.get(dir).is_some_and(Option::is_some);
        if is_news && self.is_serving() {
            self.send_all(|| Message::Lifecycle(LifecycleMessage::LostDir(dir)));
        }
        self.give_up_dir(dir);
    }

    /// A log has failed at work. Where others can lead what lies in its log dir they are to do so: the
    /// controller knows log dirs only, so all of it is given up, as by Kafka.
    pub(in crate::shard) fn give_up_disk_of(&mut self, slot: u32) {
        let dir = self.partitions.log_dir_of(slot);
        let is_member = self.is_member();
        if let Some(dir) = dir.filter(|_| is_member && self.is_serving()) {
            self.lose_dir(dir);
        }
    }

    /// Refuses what lies in a log dir that is gone.
    pub(super) fn give_up_dir(&mut self, dir: usize) {
        let has_log = self.controller.is_some() || self.has_quorum();
        let has_metadata = has_log && dir == self.lifecycle.start.metadata;
        if has_metadata && self.is_serving() {
            let path = self.setup.dir(dir).path.display();
            let reason = format!("{path}: it is not there any more, and it has the metadata log");
            // The others end with it, as if killed: nothing can be written down for them.
            self.send_all(|| Message::Lifecycle(LifecycleMessage::Exit));
            return self.fail_start(reason);
        }
        let id = self.partitions.directory_ids.get_mut(dir).and_then(Option::take);
        let Some(id) = id else { return };
        let is_in = |(slot, it): (u32, &crate::shard::partitions::Partition)| {
            (it.log_dir == dir).then_some(slot)
        };
        let slots: Vec<u32> = self.partitions.iter_slots().filter_map(is_in).collect();
        for slot in &slots {
            self.refuse_partition(*slot);
        }
        if self.id != ShardId(0) {
            return;
        }
        self.counters.log_dirs_offline.add(1);
        let path = self.setup.log_dirs[dir].path.display();
        self.note(format!(
            "{path}: it is not there any more; its partitions are refused until a start finds it. Mount \
             its disk and start again"
        ));
        self.register_log_dirs();
        self.report_of_lost_dir(id);
    }

    /// Shard 0: new partitions go to log dirs that can be written to, if there are any. What lies in the
    /// others is read.
    pub(in crate::shard) fn avoid_read_only_dirs(&mut self) {
        if self.id != ShardId(0) || !self.is_serving() {
            return;
        }
        let is_read_only = |dir: &usize| {
            self.disk_space.get(*dir).copied().flatten().is_some_and(|space| space.is_read_only)
        };
        let avoided: BTreeSet<usize> = self.partitions.log_dirs().filter(is_read_only).collect();
        if avoided == self.lifecycle.avoided || avoided.len() == self.partitions.log_dirs().count()
        {
            return;
        }
        for dir in avoided.difference(&self.lifecycle.avoided).copied().collect::<Vec<_>>() {
            let path = self.setup.log_dirs[dir].path.display();
            self.note(format!("{path}: it is read-only; new partitions go to the other log dirs"));
        }
        self.lifecycle.avoided = avoided;
        self.register_log_dirs();
    }

    /// Tells the controller which log dirs take partitions.
    fn register_log_dirs(&mut self) {
        let taking = self.partitions.log_dirs().filter(|dir| !self.lifecycle.avoided.contains(dir));
        let ids = taking.filter_map(|dir| self.partitions.directory_ids[dir]).collect();
        if let Some(controller) = self.controller.as_mut().filter(|_| self.member.is_none()) {
            controller.register_again(ids);
        }
    }
}
