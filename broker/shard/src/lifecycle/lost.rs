//! Handles a log directory that disappears at runtime because its disk was unmounted or removed. A
//! directory that becomes read-only, as a corrupt filesystem does, only gets no new partitions.
//!
//! Writes to a vanished directory's path would land in the mount point and be hidden when the disk
//! returns. Its partitions therefore reject requests until the next startup, like failed logs.
//! Nothing more is written there, and new partitions go elsewhere. Source: Kafka's
//! `ReplicaManager.handleLogDirFailure`.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_io::ShardId;
use millrace_logging::target;
use millrace_replication::{BrokerId, directory};
use tracing::{error, warn};

use crate::lifecycle::{LifecycleMessage, Supervisor};

impl Supervisor<'_> {
    /// Handles the event loop's report that a directory was unmounted or replaced. The first shard
    /// to learn of it notifies the others, so that no shard keeps accepting writes. `dir` is an
    /// index into [`crate::setup::Setup::dirs`].
    pub(crate) fn lose_dir(&mut self, dir: usize) {
        let was_online = self.cx.directory_ids.get(dir).is_some_and(Option::is_some);
        if was_online && self.cx.is_serving() {
            self.cx.send_all(|| LifecycleMessage::LostDir(dir));
        }
        self.take_dir_offline(dir);
    }

    /// Takes a log directory offline on this shard.
    pub(super) fn take_dir_offline(&mut self, dir: usize) {
        let has_log = self.metadata.has_controller() || self.metadata.has_quorum();
        let has_metadata = has_log && dir == self.cx.metadata_dir;
        if has_metadata && self.cx.is_serving() {
            let path = self.cx.setup.dir(dir).path.display();
            let reason =
                format!("{path}: the directory that holds the metadata log has disappeared");
            // The other shards exit as if killed, because no metadata can be written any more.
            return self.cx.fail_all(reason);
        }

        let id = self.cx.directory_ids.get_mut(dir).and_then(Option::take);
        // The directory is already offline if several shards have noticed the loss.
        let Some(id) = id else { return };
        self.replicas.refuse_log_dir(self.cx, dir);

        if self.cx.id != ShardId(0) {
            return;
        }
        self.cx.counters.log_dirs_offline.add(1);
        let path = self.cx.setup.log_dirs[dir].path.display();
        error!(
            target: target::STORAGE,
            "{path}: the log directory has disappeared and its partitions are offline; mount its \
             disk and restart the broker"
        );
        self.register_log_dirs();
        self.metadata().report_lost_dir(id);
    }

    /// Stops counting a missing log directory as offline once its replicas are replaced, moved or
    /// deleted. An unusable entry of `log.dirs` still counts.
    pub(super) fn forget_unneeded_dirs(&mut self) {
        let node = BrokerId(self.cx.setup.node_id);
        let image = &self.cx.image;
        let missing = &mut self.lifecycle.missing_dirs;
        let count_before = missing.len();
        // The metadata may not show yet which replicas are in an unknown directory.
        missing.retain(|id| *id == directory::LOST || image.replica_count(node, *id) > 0);

        if missing.len() < count_before {
            let unusable = self.cx.directory_ids.iter().filter(|id| id.is_none()).count();
            self.cx.counters.log_dirs_offline.set(missing.len().max(unusable) as u64);
        }
    }

    /// Keeps new partitions out of read-only log directories, unless all of them are read-only.
    /// Existing partitions there can still be read.
    pub(crate) fn avoid_read_only_dirs(&mut self) {
        if self.cx.id != ShardId(0) || !self.cx.is_serving() {
            return;
        }
        let is_read_only = |dir: &usize| {
            self.cx.disk_space.get(*dir).copied().flatten().is_some_and(|space| space.is_read_only)
        };
        let avoided: BTreeSet<usize> =
            self.cx.online_log_dirs().filter(is_read_only).collect_tree();
        if avoided == self.lifecycle.avoided || avoided.len() == self.cx.online_log_dirs().count() {
            return;
        }

        for dir in avoided.difference(&self.lifecycle.avoided).copied().collect::<Vec<_>>() {
            let path = self.cx.setup.log_dirs[dir].path.display();
            warn!(
                target: target::STORAGE,
                "{path}: the log directory is read-only; new partitions are placed in the other \
                 log directories"
            );
        }
        self.lifecycle.avoided = avoided;
        self.register_log_dirs();
    }

    /// Reports to the controller which log directories accept new partitions.
    fn register_log_dirs(&mut self) {
        let writable =
            self.cx.online_log_dirs().filter(|dir| !self.lifecycle.avoided.contains(dir));
        let ids = writable.filter_map(|dir| self.cx.directory_ids[dir]).collect();
        self.metadata().register_again(ids);
    }

    /// Takes a log directory offline after one of its logs failed, so that other brokers lead its
    /// partitions. As in Kafka, the controller only knows of failures of whole directories.
    pub(crate) fn on_log_failed(&mut self, dir: usize) {
        if self.cx.is_member() && self.cx.is_serving() {
            self.lose_dir(dir);
        }
    }
}
