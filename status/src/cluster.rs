//! The view of a cluster that the diagnosis evaluates.
//!
//! `doctor` fills it from the responses to Kafka's APIs, and the admin port from its node's metadata.
//! Both add the nodes' reports. A part that the observer does not know is `None`, and never a default.

use crate::report::{GroupLagReport, NodeReport};

/// What an observer has seen of a cluster.
pub struct Cluster<'a> {
    /// The observer's wall clock.
    pub now_ms: i64,
    /// The brokers and the other known nodes, sorted by id.
    pub nodes: Vec<Node<'a>>,
    /// Whether the observer has seen that no controller is active.
    pub lacks_controller: bool,
    /// The voters of the metadata quorum.
    pub voters: Option<Vec<Voter>>,
    /// The topics, in the order in which problems list them.
    pub topics: Vec<Topic<'a>>,
    /// Whether any partition is being moved.
    pub has_moves: Option<bool>,
    /// The groups whose coordinators have responded.
    pub groups: Vec<&'a GroupLagReport>,
}

/// A broker or a dedicated controller.
#[derive(Default)]
pub struct Node<'a> {
    /// Its id.
    pub id: i32,
    /// The same number for all ids of one process. Clients may see a broker for each shard.
    pub process: i32,
    /// Its state in the metadata.
    pub registration: Registration,
    /// What the observer's attempt to reach it has shown.
    pub contact: Contact<'a>,
    /// Its rack.
    pub rack: Option<&'a str>,
    /// The certificates that it has shown to the observer.
    pub certificates: Vec<Certificate<'a>>,
    /// Its log directories.
    pub disks: Vec<Disk<'a>>,
    /// Its report of health or of figures.
    pub report: Option<&'a NodeReport>,
    /// Its report of the failover checks.
    pub failover: Option<&'a NodeReport>,
}

/// A node's state in the metadata.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Registration {
    /// It is a broker that clients are sent to.
    Live,
    /// It is a broker that is out of service.
    Fenced,
    /// It is no broker.
    #[default]
    None,
}

/// The result of an attempt to reach a node.
#[derive(Clone, Copy, Default)]
pub enum Contact<'a> {
    /// Nothing has shown that it fails. It may have responded, or not have been tried.
    #[default]
    Unsuspected,
    /// It has responded that it serves no clients.
    NotServing,
    /// The connection has failed for this reason.
    Unreachable(&'a str),
    /// Its advertised address leads to another cluster, or fails for this reason and cannot be right.
    WrongAddress(Option<&'a str>),
}

/// A certificate of a node.
#[derive(Clone, Copy)]
pub struct Certificate<'a> {
    /// The end of its validity.
    pub expiry_ms: i64,
    /// Its subject, which a report does not have.
    pub subject: Option<&'a str>,
}

/// A log directory. A negative size is unknown.
pub struct Disk<'a> {
    /// Its path.
    pub path: &'a str,
    /// Whether the observer has seen it offline. A node also reports that as a finding.
    pub is_offline: bool,
    /// The free space of its disk.
    pub free_bytes: i64,
    /// The size of its disk.
    pub total_bytes: i64,
}

/// A voter of the metadata quorum.
pub struct Voter {
    /// The id of its node.
    pub id: i32,
    /// Whether it replicates, or responds to the observer's probes.
    pub is_running: Option<bool>,
}

/// A topic.
pub struct Topic<'a> {
    /// Its name.
    pub name: &'a str,
    /// Whether it has a replication throttle.
    pub is_throttled: bool,
    /// Its partitions, sorted by index.
    pub partitions: Vec<Partition>,
}

/// A partition.
pub struct Partition {
    /// Its index.
    pub index: i32,
    /// The leader in the metadata, or -1.
    pub leader: i32,
    /// The replicas without those that a move adds, which are expected to lag.
    pub replicas: Vec<i32>,
    /// The replicas that a move adds.
    pub adding: Vec<i32>,
    /// Whether a move is in progress.
    pub is_moving: bool,
    /// The ISR in the metadata.
    pub isr: Vec<i32>,
    /// Its `min.insync.replicas`.
    pub min_isr: Option<usize>,
    /// The log start offset of its leader.
    pub log_start: Option<i64>,
}

impl<'a> Cluster<'a> {
    /// Returns the node with this id.
    pub fn node(&self, id: i32) -> Option<&Node<'a>> {
        self.nodes.get(self.nodes.binary_search_by_key(&id, |node| node.id).ok()?)
    }

    /// Whether clients are sent to the broker with this id.
    pub fn is_live(&self, id: i32) -> bool {
        self.node(id).is_some_and(Node::is_live)
    }

    /// Returns the ISR without the nodes that have failed while no controller can remove them.
    pub fn in_sync(&self, partition: &Partition) -> Vec<i32> {
        partition.isr.iter().copied().filter(|id| !self.is_lost(*id)).collect()
    }

    /// Whether a node is out of service while there is no controller to record that in the metadata.
    pub(crate) fn is_lost(&self, id: i32) -> bool {
        self.lacks_controller
            && self.node(id).is_some_and(|node| !matches!(node.contact, Contact::Unsuspected))
    }

    pub(crate) fn live_brokers(&self) -> impl Iterator<Item = &Node<'a>> {
        self.nodes.iter().filter(|node| node.is_live())
    }

    /// Whether brokers run in more than one process.
    pub(crate) fn has_several_nodes(&self) -> bool {
        let mut processes = self.live_brokers().map(|node| node.process);
        processes.next().is_some_and(|first| processes.any(|other| other != first))
    }
}

impl Node<'_> {
    pub(crate) fn is_live(&self) -> bool {
        self.registration == Registration::Live
    }
}

impl Voter {
    /// Whether the observer has seen that it does not run.
    pub fn is_down(&self) -> bool {
        self.is_running == Some(false)
    }
}
