//! A log dir that goes while it is served from: its disk was unmounted, or taken out. Or one that becomes
//! read-only, as the kernel makes a filesystem that it finds damaged: it gets no new partitions.
//!
//! What is written by its path from then on would land in the mount point, and be hidden by the disk when it
//! is back. So its partitions are refused until the next start, as those of a log that failed, nothing is
//! written there any more, and new partitions go elsewhere. Source: Kafka's `ReplicaManager`,
//! `handleLogDirFailure`.

use std::collections::BTreeSet;

use millrace_io::ShardId;

use crate::shard::context::messages::LifecycleMessage;
use crate::shard::lifecycle::Supervisor;

impl Supervisor<'_> {
    /// Whoever drives the shard has found that a folder of this node is not what it was at the start. The
    /// first shard that is told tells the others: nobody is refused by one while another still takes in.
    ///
    /// - `dir`: by its index in [`crate::setup::Setup::dirs`].
    pub(crate) fn lose_dir(&mut self, dir: usize) {
        let is_news = self.cx.directory_ids.get(dir).is_some_and(Option::is_some);
        if is_news && self.cx.is_serving() {
            self.cx.send_all(|| LifecycleMessage::LostDir(dir));
        }
        self.give_up_dir(dir);
    }

    /// Refuses what lies in a log dir that is gone.
    pub(super) fn give_up_dir(&mut self, dir: usize) {
        let has_log = self.metadata.has_controller() || self.metadata.has_quorum();
        let has_metadata = has_log && dir == self.cx.metadata_dir;
        if has_metadata && self.cx.is_serving() {
            let path = self.cx.setup.dir(dir).path.display();
            let reason = format!("{path}: it is not there any more, and it has the metadata log");
            // The others end with it, as if killed: nothing can be written down for them.
            self.cx.send_all(|| LifecycleMessage::Exit);
            return self.cx.fail(reason);
        }
        let id = self.cx.directory_ids.get_mut(dir).and_then(Option::take);
        let Some(id) = id else { return };
        self.replicas.refuse_log_dir(self.cx, dir);
        if self.cx.id != ShardId(0) {
            return;
        }
        self.cx.counters.log_dirs_offline.add(1);
        let path = self.cx.setup.log_dirs[dir].path.display();
        self.cx.note(format!(
            "{path}: it is not there any more; its partitions are refused until a start finds it. Mount \
             its disk and start again"
        ));
        self.register_log_dirs();
        self.metadata.report_of_lost_dir(self.cx, id);
    }

    /// Shard 0: new partitions go to log dirs that can be written to, if there are any. What lies in the
    /// others is read.
    pub(crate) fn avoid_read_only_dirs(&mut self) {
        if self.cx.id != ShardId(0) || !self.cx.is_serving() {
            return;
        }
        let is_read_only = |dir: &usize| {
            self.cx.disk_space.get(*dir).copied().flatten().is_some_and(|space| space.is_read_only)
        };
        let avoided: BTreeSet<usize> = self.cx.used_log_dirs().filter(is_read_only).collect();
        if avoided == self.lifecycle.avoided || avoided.len() == self.cx.used_log_dirs().count() {
            return;
        }
        for dir in avoided.difference(&self.lifecycle.avoided).copied().collect::<Vec<_>>() {
            let path = self.cx.setup.log_dirs[dir].path.display();
            self.cx
                .note(format!("{path}: it is read-only; new partitions go to the other log dirs"));
        }
        self.lifecycle.avoided = avoided;
        self.register_log_dirs();
    }

    /// Tells the controller which log dirs take partitions.
    fn register_log_dirs(&mut self) {
        let taking = self.cx.used_log_dirs().filter(|dir| !self.lifecycle.avoided.contains(dir));
        let ids = taking.filter_map(|dir| self.cx.directory_ids[dir]).collect();
        self.metadata.register_again(ids);
    }

    /// Takes a log directory offline after one of its logs failed, so that other brokers lead its
    /// partitions. As in Kafka, the controller only knows of failures of whole directories.
    pub(crate) fn on_log_failed(&mut self, dir: usize) {
        if self.cx.is_member() && self.cx.is_serving() {
            self.lose_dir(dir);
        }
    }
}
