//! The steps that damage one node's disk. They may lose nothing, because other copies exist.

use std::path::{Path, PathBuf};

use super::admin::{OFFSETS, TRANSACTIONS};
use super::{COMPACTED, Checked, Run, TIERED};
use crate::cluster::node::Node;
use crate::cluster::script::Script as _;
use crate::setup::LOG_DIR;

/// All files of one node, including its metadata log.
pub(super) struct DiskCopy {
    pub node: usize,
    pub files: Vec<(String, Vec<u8>)>,
}

/// Turns a machine off, and gives it a disk with these files.
pub(super) fn replace_disk(node: &mut Node, files: &[(impl AsRef<Path>, impl AsRef<[u8]>)]) {
    wipe_disk(node);
    for (path, content) in files {
        node.world.disk_mut().put(path, content.as_ref().to_vec());
    }
}

/// Turns a machine off, and gives it an empty disk.
pub(super) fn wipe_disk(node: &mut Node) {
    node.heal();
    node.lose_power(u64::MAX);
    node.erase_disk(|name| name == "lost+found");
}

impl Run {
    pub(super) fn maybe_copy_disk(&mut self) {
        if self.old_disk.is_none() || self.rng().chance_per_mille(300) {
            let node = self.site.any_node();
            let files = self.site.cluster.nodes[node].copy_disk();
            self.old_disk = Some(DiskCopy { node, files });
        }
    }

    pub(super) fn wipe(&mut self) -> Checked {
        let node = self.site.any_node();
        self.take_down(node)?;
        wipe_disk(&mut self.site.cluster.nodes[node]);
        self.bring_back(node)
    }

    pub(super) fn insert_old_disk(&mut self) -> Checked {
        let copy = self.old_disk.take().expect("a disk is copied before each step");
        self.take_down(copy.node)?;
        replace_disk(&mut self.site.cluster.nodes[copy.node], &copy.files);
        self.bring_back(copy.node)
    }

    /// Takes a node down, deletes a file or directory of one replica, and restarts the node.
    pub(super) fn remove_file(&mut self) -> Checked {
        if self.site.node_count() == 1 && self.rng().chance_per_mille(400) {
            return self.remove_only_replica();
        }

        let node = self.site.any_node();
        self.take_down(node)?;

        let candidates = self.removable_paths(node);
        if !candidates.is_empty() {
            let path = &candidates[self.rng().index(candidates.len())];
            self.site.trace(format_args!("{} is removed", path.display()));
            self.site.cluster.nodes[node].world.disk_mut().erase(path);

            // Only the leader's first response shows a node that it has lost the start of a log.
            if path.extension() == Some("log".as_ref()) && candidates.iter().min() == Some(path) {
                self.site.cluster.rules.set_stale(Some(node));
            }
        }

        self.bring_back(node)?;
        self.site.cluster.rules.set_stale(None);
        Ok(())
    }

    /// Removes a single node's directory of a partition that is completely in the bucket.
    fn remove_only_replica(&mut self) -> Checked {
        self.work()?;
        self.check()?;
        self.await_complete_backup()?;
        self.end_process(0)?;

        let topic = [TIERED, COMPACTED][self.rng().index(2)];
        self.site.trace(format_args!("the only replica of {topic} is removed"));
        self.site.cluster.nodes[0].world.disk_mut().erase(format!("{LOG_DIR}/{topic}-0"));
        self.bring_back(0)
    }

    /// Chooses a replica, and returns its segments, its other files or its directory.
    fn removable_paths(&mut self, node: usize) -> Vec<PathBuf> {
        let mut topics = self.ledger.topics();
        topics.push([OFFSETS, TRANSACTIONS, "__share_group_state"][self.rng().index(3)]);
        let topic = topics[self.rng().index(topics.len())];
        let directory = Path::new(LOG_DIR).join(format!("{topic}-0"));

        let entries = self.site.cluster.nodes[node].world.disk().list(&directory);
        let Some(entries) = entries else { return Vec::new() };
        let paths = entries.into_iter().map(|entry| directory.join(entry.name));
        let (segments, others) = paths.partition(|path| path.extension() == Some("log".as_ref()));

        // A single node keeps its segments, because no other replica could restore them.
        match self.rng().below(6) {
            0..=2 if self.site.node_count() > 1 => segments,
            3 if self.site.node_count() > 1 => vec![directory],
            _ => others,
        }
    }

    /// Stops or kills a node of a healthy cluster. The clients work before that or afterwards.
    fn take_down(&mut self, node: usize) -> Checked {
        let works_afterwards = self.site.node_count() > 1 && self.rng().chance_per_mille(500);
        if !works_afterwards {
            self.site.maybe_inject_fault();
            self.work()?;
        }
        self.site.await_health()?;

        self.end_process(node)?;
        if works_afterwards { self.work() } else { self.site.pause(10) }
    }

    /// Stops or kills a node, which then stays down until it is resumed.
    fn end_process(&mut self, node: usize) -> Checked {
        let is_clean = self.rng().chance_per_mille(500);
        self.site.trace(format_args!("node {} ends, cleanly: {is_clean}", node + 1));
        if is_clean {
            self.site.cluster.nodes[node].stop();
            let incarnation = self.site.cluster.nodes[node].incarnations;
            self.site.wait("the node stops", |site| {
                let node = &site.cluster.nodes[node];
                !node.is_up() || node.incarnations > incarnation
            })?;
        }
        self.site.cluster.nodes[node].kill(u64::MAX);
        Ok(())
    }

    /// Starts a node and lets it lead, so that the checks read its replicas.
    fn bring_back(&mut self, node: usize) -> Checked {
        self.site.cluster.nodes[node].resume();
        self.site.await_health()?;
        self.site.make_leader(node)
    }
}
