//! Presents the cluster's machines to the transactional producers and the share group.

use millrace_io::ListenerId;
use millrace_replication::Image;
use millrace_shard::MessageBatch;
use millrace_world::World;

use super::node::{Node, leader_index};
use crate::link::Link;
use crate::transactional::Machines;

/// The cluster's machines at one moment.
pub(super) struct Nodes<'a> {
    pub(super) all: &'a mut [Node],
    /// The cluster as its controller knows it.
    pub(super) image: &'a Image,
    pub(super) now: u64,
}

impl Machines for Nodes<'_> {
    fn world(&mut self, node: usize) -> &mut World<MessageBatch> {
        &mut self.all[node].world
    }

    fn time(&self) -> u64 {
        self.now
    }

    fn leader(&self, topic: &str, index: i32) -> usize {
        leader_index(self.image, topic, index).unwrap_or(0)
    }

    fn link(&mut self, node: usize) -> Link {
        Link::to(self.world(node), ListenerId(0))
    }
}
