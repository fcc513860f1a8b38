//! Joins this node's metadata with the reports of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use millrace_collections::CollectTree as _;
use millrace_replication::BrokerId;
use millrace_replication::image::{Partition, Topic};
use millrace_shard::metrics::cluster::ClusterView;
use millrace_shard::metrics::report;
use millrace_shard::setup::Setup;
use millrace_status::protocol::ReportKind;
use millrace_status::report::{CommitReport, GroupLagReport, NodeReport};
use millrace_status::storage::TopicStorage;
use millrace_status::survival::Evidence;

use super::failover::Round;
use super::problems::{self, Problem};
use crate::admin::lag::Remote;
use crate::admin::peers::{Missing, Peers, Reports, replica};

/// The state of the cluster at one time.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub setup: Arc<Setup>,
    pub view: Arc<ClusterView>,
    /// The outcome for every node, including this one.
    pub reports: Reports,
    /// The topics, by name.
    pub topics: Vec<(Arc<Topic>, Figures)>,
    /// The replicas of each node.
    pub nodes: BTreeMap<BrokerId, Figures>,
    /// The results of the failover checks, unless there are no recent ones.
    pub failover: Option<Arc<Round>>,
    problems: OnceLock<(Vec<Problem>, Evidence)>,
    details: OnceLock<Reports>,
    detail_peers: Arc<Peers>,
}

/// The sums over some partitions or replicas. A sum is `None` if no node has reported a part of it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Figures {
    pub partitions: i64,
    pub under_replicated: i64,
    pub offline: i64,
    pub replicas: i64,
    pub leaders: i64,
    /// The replicas that no report contains.
    pub unreported: i64,
    /// The size of the leaders' local logs.
    pub size: Option<i64>,
    /// The size in the object store.
    pub tiered: Option<i64>,
    /// The size of all records, each counted once.
    pub total: Option<i64>,
    /// The size of all replicas.
    pub disk: Option<i64>,
    /// What the compressed segments of all replicas save.
    pub saved: Option<i64>,
    pub records: Option<i64>,
    pub bytes_in: Option<i64>,
    pub bytes_out: Option<i64>,
}

/// Returns the reports that have arrived.
pub(super) fn received(reports: &Reports) -> impl Iterator<Item = (BrokerId, &NodeReport)> {
    reports.iter().filter_map(|(id, outcome)| Some((*id, outcome.as_deref().ok()?)))
}

/// Adds the values that are known.
pub(super) fn plus(a: Option<i64>, b: Option<i64>) -> Option<i64> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.saturating_add(b)),
        _ => a.or(b),
    }
}

impl Figures {
    pub(super) fn add(&mut self, other: &Self) {
        self.partitions += other.partitions;
        self.under_replicated += other.under_replicated;
        self.offline += other.offline;
        self.replicas += other.replicas;
        self.leaders += other.leaders;
        self.unreported += other.unreported;
        self.size = plus(self.size, other.size);
        self.tiered = plus(self.tiered, other.tiered);
        self.total = plus(self.total, other.total);
        self.disk = plus(self.disk, other.disk);
        self.saved = plus(self.saved, other.saved);
        self.records = plus(self.records, other.records);
        self.bytes_in = plus(self.bytes_in, other.bytes_in);
        self.bytes_out = plus(self.bytes_out, other.bytes_out);
    }

    pub(super) const fn unhealthy(&self) -> i64 {
        self.under_replicated + self.offline
    }
}

impl Snapshot {
    /// Gets the reports of all known nodes, which may block, and sums them by topic and by node.
    pub(super) fn take(
        setup: &Arc<Setup>,
        view: Arc<ClusterView>,
        peers: &Arc<Peers>,
        detail_peers: &Arc<Peers>,
        failover: Option<Arc<Round>>,
    ) -> Self {
        let own_id = BrokerId(setup.node_id);
        let image = Arc::clone(&view.image);

        let mut others: BTreeSet<_> = image.brokers().map(|broker| broker.id).collect_tree();
        others.extend(view.voters.iter().map(|voter| voter.id).chain(view.controller));
        // Registrations outlast their controllers, so they count only if the voters are unknown.
        if view.voters.is_empty() && !setup.manages_own_quorum() {
            others.extend(image.controllers().map(|controller| controller.id));
        }
        others.remove(&own_id);

        let mut reports = peers.reports(setup, &view, &others);
        reports.insert(own_id, Ok(Arc::new(report::build(setup, ReportKind::Figures, &[]))));

        let mut nodes: BTreeMap<_, Figures> = BTreeMap::new();
        let mut snapshot = Self {
            setup: Arc::clone(setup),
            view,
            reports,
            topics: Vec::new(),
            nodes: BTreeMap::new(),
            failover,
            problems: OnceLock::new(),
            details: OnceLock::new(),
            detail_peers: Arc::clone(detail_peers),
        };

        for topic in image.topics() {
            let mut sum = Figures::default();
            for partition in topic.partitions() {
                sum.add(&snapshot.partition(topic, partition, |node, replica| {
                    nodes.entry(node).or_default().add(replica);
                }));
            }
            snapshot.topics.push((Arc::clone(topic), sum));
        }

        Self { nodes, ..snapshot }
    }

    pub(super) fn problems(&self) -> &[Problem] {
        &self.problems.get_or_init(|| problems::find(self)).0
    }

    /// Returns what decides whether the cluster would survive the loss of a node.
    pub(super) fn evidence(&self) -> &Evidence {
        &self.problems.get_or_init(|| problems::find(self)).1
    }

    /// Returns every node's report of details. They are requested when a list first needs them.
    pub(super) fn details(&self) -> &Reports {
        self.details.get_or_init(|| {
            let own_id = BrokerId(self.setup.node_id);
            let others = self.reports.keys().copied().filter(|id| *id != own_id).collect_tree();
            let mut reports = self.detail_peers.reports(&self.setup, &self.view, &others);
            reports
                .insert(own_id, Ok(Arc::new(report::build(&self.setup, ReportKind::Details, &[]))));
            reports
        })
    }

    /// Returns all partitions, by topic name and index.
    pub(super) fn partitions(&self) -> impl Iterator<Item = (&Topic, &Partition)> {
        self.topics
            .iter()
            .flat_map(|(topic, _)| topic.partitions().map(|partition| (&**topic, partition)))
    }

    /// Whether a node is out of service while there is no controller to record that in the metadata.
    pub(super) fn is_lost(&self, node: BrokerId) -> bool {
        self.view.controller.is_none()
            && self.reports.get(&node).is_some_and(|outcome| match outcome {
                Ok(report) => !report.is_serving,
                Err(missing) => matches!(missing, Missing::Unreachable(_)),
            })
    }

    /// Returns how far a topic is compressed, and how long it is kept.
    pub(super) fn storage(&self, topic: &Topic) -> TopicStorage {
        let reports: Vec<_> = received(&self.reports).map(|(_, report)| report).collect();
        TopicStorage::of(&topic.name, &reports)
    }

    /// Returns what the compressed segments of a replica save, if its node has reported that.
    pub(super) fn saved_bytes(&self, node: BrokerId, topic: &Topic, index: i32) -> Option<i64> {
        let report = self.reports.get(&node)?.as_ref().ok()?;
        i64::try_from(report.saved_bytes(&topic.name, index)?).ok()
    }

    /// Returns the figures of a partition, and passes those of each replica to `visit`.
    pub(super) fn partition(
        &self,
        topic: &Topic,
        partition: &Partition,
        mut visit: impl FnMut(BrokerId, &Figures),
    ) -> Figures {
        let is_offline = partition.leader == BrokerId::NONE || self.is_lost(partition.leader);
        let in_sync = partition.isr.iter().filter(|node| !self.is_lost(**node)).count();
        // As in Kafka, the replicas that a reassignment adds are not missing.
        let lacks_replicas = in_sync + partition.adding_replicas.len() < partition.replicas.len();
        let mut sum = Figures {
            partitions: 1,
            offline: is_offline.into(),
            under_replicated: (lacks_replicas && !is_offline).into(),
            ..Figures::default()
        };

        for &node in &partition.replicas {
            let report = replica(&self.reports, node, topic.id, partition.index);
            let is_leader = node == partition.leader;
            let leader_report = if is_leader { report } else { None };
            let figures = Figures {
                replicas: 1,
                leaders: is_leader.into(),
                unreported: report.is_none().into(),
                size: leader_report.map(|report| report.size),
                tiered: leader_report.map(|report| report.tiered_size),
                total: leader_report
                    .map(|report| report.size.saturating_add(report.offloaded_size)),
                disk: report.map(|report| report.size),
                saved: report.and_then(|_| self.saved_bytes(node, topic, partition.index)),
                records: leader_report.map(|report| report.records_rate),
                bytes_in: report.map(|report| report.bytes_in_rate),
                bytes_out: report.map(|report| report.bytes_out_rate),
                ..Figures::default()
            };
            visit(node, &figures);
            sum.add(&figures);
        }

        sum
    }

    pub(super) fn is_fenced(&self, node: BrokerId) -> bool {
        self.view.image.broker(node).is_some_and(|broker| broker.fenced)
    }

    /// Returns the groups by name, each with its coordinator.
    pub(super) fn groups(&self) -> impl Iterator<Item = (BrokerId, &GroupLagReport)> {
        let mut by_name = BTreeMap::new();
        // A fenced node may not know yet that its groups have moved.
        for (node, outcome) in self.reports.iter().filter(|(node, _)| !self.is_fenced(**node)) {
            let groups = outcome.iter().flat_map(|report| &report.groups);
            by_name.extend(groups.map(|group| (&group.name, (*node, group))));
        }
        by_name.into_values()
    }

    /// Returns the lag of a committed offset, if it is known. The partition's leader supplies it
    /// if the coordinator's node is not in the ISR.
    pub(super) fn lag(&self, coordinator: BrokerId, commit: &CommitReport) -> Option<i64> {
        match Remote::find(&self.view.image, coordinator, &commit.topic, commit.index) {
            Some(remote) => remote.lag(&self.reports, commit.offset),
            None => (commit.lag >= 0).then_some(commit.lag),
        }
    }
}
