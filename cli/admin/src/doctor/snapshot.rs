//! Collects the state of a cluster in two rounds of queries: first from the bootstrap addresses, then from all
//! brokers. Each query may fail on its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_cli_base::config::{self, CLEANUP_POLICY, MIN_ISR, TopicSettings};
use millrace_cli_base::error::CliError;
use millrace_cli_base::selector::{Partitions, flatten, select};
use millrace_net::messages::describe_cluster::DescribeClusterBroker;
use millrace_net::messages::describe_configs::DescribeConfigsResourceResult;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsResult;
use millrace_net::messages::describe_quorum::ResponsePartitionData;
use millrace_net::messages::list_groups::ListedGroup;
use millrace_net::messages::metadata::MetadataResponse;
use millrace_replication::controller::{is_internal_topic, mirror};
use millrace_status::protocol::ReportKind;
use millrace_status::report::NodeReport;
use millrace_text::host_and_port;
use millrace_tls::Certificate;
use millrace_wire::TopicPartition;

use super::failover;
use super::probe::{Pending, Probe};
use crate::brokers::status;
use crate::group;
use crate::group::overtaken::{self, Commit, LogStarts};
use crate::node_report;
use crate::placement::plan::Move;
use crate::placement::{moves, throttle, usage};
use crate::transaction::producers::{OpenTransaction, open_transactions};

pub(crate) type Outcome<T> = Result<T, CliError>;

pub(crate) struct Snapshot {
    pub seeds: Vec<Seed>,
    /// This is `None` if no bootstrap address returned metadata.
    pub cluster: Option<ClusterState>,
    /// The metrics of each admin port.
    pub metrics: Vec<(String, Outcome<String>)>,
}

/// A bootstrap address.
pub(crate) struct Seed {
    pub address: String,
    /// Whether the broker negotiated versions and accepted the login.
    pub is_connected: bool,
    pub metadata: Outcome<Arc<MetadataResponse>>,
}

pub(crate) struct ClusterState {
    /// The bootstrap address that returned the metadata.
    pub address: String,
    /// Whether that address responded quickly while the brokers were queried.
    pub has_fast_link: bool,
    pub id: Option<String>,
    pub partitions: Partitions,
    /// The brokers that are advertised to clients.
    pub brokers: BTreeMap<i32, Broker>,
    /// All registered brokers, including fenced ones.
    pub registered: Outcome<Vec<DescribeClusterBroker>>,
    pub quorum: Outcome<ResponsePartitionData>,
    pub moves: Outcome<BTreeMap<TopicPartition, Move>>,
    /// The topic settings that the checks need.
    pub settings: Outcome<TopicSettings>,
    pub transactions: Outcome<Vec<OpenTransaction>>,
}

pub(crate) struct Broker {
    pub address: String,
    pub rack: Option<String>,
    pub identity: Outcome<Identity>,
    pub log_dirs: Outcome<Vec<DescribeLogDirsResult>>,
    pub groups: Outcome<Vec<ListedGroup>>,
    /// The offsets of its groups.
    pub commits: Outcome<Vec<Commit>>,
    /// The log start offsets of the partitions that it leads.
    pub log_starts: Outcome<LogStarts>,
    /// The problems that the node has found itself, if it is of a version that reports them.
    pub health: Outcome<Option<NodeReport>>,
    /// The results of its new connections and of reading its files, under the same condition.
    pub failover: Outcome<Option<NodeReport>>,
    /// Its defaults for new topics.
    pub defaults: Outcome<Vec<DescribeConfigsResourceResult>>,
}

/// Identifies the server that responds at a broker's address.
pub(crate) struct Identity {
    pub cluster_id: Option<String>,
    pub certificates: Vec<Certificate>,
}

impl Snapshot {
    /// Queries the admin ports and the bootstrap addresses concurrently, and then the cluster of
    /// the first address that has returned metadata.
    pub(crate) fn take(probe: &Probe) -> Self {
        let metrics: Vec<_> =
            probe.admins.iter().map(|admin| probe.get(admin, "metrics")).collect();

        // This starts the queries of a seed, and returns a closure that waits for them.
        let start = |address: &String| {
            let connected = probe.query(address, |_| Ok(()));
            let metadata = probe.query(address, |cluster| cluster.metadata(None).map(Arc::new));
            let address = address.clone();
            || Seed { address, is_connected: connected.wait().is_ok(), metadata: metadata.wait() }
        };
        let seeds: Vec<_> = finish(probe.seeds.iter().map(start).collect());

        let first =
            seeds.iter().find_map(|seed| Some((&seed.address, seed.metadata.as_ref().ok()?)));
        let cluster = first.map(|(address, metadata)| ClusterState::take(probe, address, metadata));
        let metrics = probe.admins.iter().cloned().zip(metrics.into_iter().map(Pending::wait));
        Self { seeds, cluster, metrics: metrics.collect() }
    }
}

/// Waits for queries that have all been started.
fn finish<T, C: FromIterator<T>>(started: Vec<impl FnOnce() -> T>) -> C {
    started.into_iter().map(|wait| wait()).collect()
}

impl ClusterState {
    /// Whether some topic accepts DeleteRecords. That is assumed if the settings are unknown.
    pub(super) fn has_trimmable_topic(&self) -> bool {
        let Ok(settings) = &self.settings else { return true };

        settings.iter().any(|(topic, entries)| {
            let value = |name| entries.iter().find(|entry| entry.name == name)?.value.as_deref();
            !is_internal_topic(topic)
                && value(mirror::NAME).is_none_or(str::is_empty)
                && config::allows_deletion(entries)
        })
    }

    fn take(probe: &Probe, address: &str, metadata: &Arc<MetadataResponse>) -> Self {
        let registered =
            probe.query(address, |cluster| Ok(cluster.bootstrap.describe_cluster()?.brokers));
        let quorum = probe.query(address, status::quorum);
        let moves = probe.query(address, moves::list);
        let topics = Arc::clone(metadata);
        let settings = probe.query(address, move |cluster| {
            let keys = [
                MIN_ISR,
                CLEANUP_POLICY,
                mirror::NAME,
                throttle::LEADER_REPLICAS,
                throttle::FOLLOWER_REPLICAS,
            ];
            config::of_topics(cluster, &topics, Some(&keys))
        });
        let transactions = probe.query(address, |cluster| {
            let mut partitions = select(cluster, &[])?;
            partitions.retain(|_, partition| partition.leader_id >= 0);
            open_transactions(cluster, &partitions)
        });

        // Each item starts the queries of a broker, and is a closure that waits for them.
        let brokers = metadata.brokers.iter().map(|broker| {
            let id = broker.node_id;
            let address = host_and_port(&broker.host, broker.port);
            let rack = broker.rack.clone();
            let identity = probe.query(&address, |cluster| {
                let cluster_id = cluster.metadata(Some(&[]))?.cluster_id;
                Ok(Identity { cluster_id, certificates: cluster.bootstrap.certificates() })
            });
            let log_dirs =
                probe.query(&address, |cluster| usage::log_dirs(&mut cluster.bootstrap, None));
            let groups = probe.query(&address, |cluster| group::list(&mut cluster.bootstrap));
            let topics = Arc::clone(metadata);
            let commits =
                probe.query(&address, move |cluster| overtaken::commits(cluster, id, &topics));
            let topics = Arc::clone(metadata);
            let log_starts =
                probe.query(&address, move |cluster| overtaken::log_starts(cluster, id, &topics));
            let [health, failover] = [ReportKind::Health, ReportKind::Failover].map(|kind| {
                probe.query(&address, move |cluster| {
                    node_report::request(&mut cluster.bootstrap, kind)
                })
            });
            let defaults =
                probe.query(&address, move |cluster| failover::request_defaults(cluster, id));
            move || {
                let broker = Broker {
                    address,
                    rack,
                    identity: identity.wait(),
                    log_dirs: log_dirs.wait(),
                    groups: groups.wait(),
                    commits: commits.wait(),
                    log_starts: log_starts.wait(),
                    health: health.wait(),
                    failover: failover.wait(),
                    defaults: defaults.wait(),
                };
                (id, broker)
            }
        });

        let brokers = finish(brokers.collect());
        let (registered, has_fast_link) = registered.wait_with_link();
        Self {
            address: address.to_owned(),
            has_fast_link,
            id: metadata.cluster_id.clone(),
            brokers,
            partitions: flatten(metadata.topics.clone()),
            registered,
            quorum: quorum.wait(),
            moves: moves.wait(),
            settings: settings.wait(),
            transactions: transactions.wait(),
        }
    }

    /// Whether a failure may be due to a slow link, and so says nothing about the broker.
    pub(super) const fn is_inconclusive(&self, error: &CliError) -> bool {
        error.is_inconclusive && !self.has_fast_link
    }

    pub(super) fn voter_ids(&self) -> impl Iterator<Item = i32> {
        self.quorum.iter().flat_map(|quorum| &quorum.current_voters).map(|voter| voter.replica_id)
    }

    /// Returns the brokers whose advertised addresses lead to this cluster.
    pub(super) fn reached(&self) -> impl Iterator<Item = (i32, &Broker)> {
        let brokers = self.brokers.iter().map(|(id, broker)| (*id, broker));
        brokers.filter(|(_, broker)| self.reaches(broker))
    }

    /// Returns the failure that shows that there is no active controller, if there is one.
    pub(super) fn missing_controller(&self) -> Option<&CliError> {
        // A controller that lists its reassignments is active, even if the cluster hides its quorum.
        let (Err(error), Err(of_moves)) = (&self.quorum, &self.moves) else { return None };
        let is_conclusive = !error.is_inconclusive && !of_moves.is_inconclusive;
        (error.is_retriable() && is_conclusive).then_some(error)
    }

    /// Whether the broker's advertised address leads to this cluster.
    pub(crate) fn reaches(&self, broker: &Broker) -> bool {
        broker.identity.as_ref().is_ok_and(|identity| identity.cluster_id == self.id)
    }
}

#[cfg(test)]
impl ClusterState {
    /// Returns a healthy cluster without topics, whose brokers have the ids from 1 to `count`.
    pub(super) fn with_brokers(count: i32) -> Self {
        use millrace_net::messages::describe_quorum::ReplicaState;
        use millrace_status::report::FailoverReport;

        let report = |node_id| {
            let failover = Some(FailoverReport::default());
            Ok(Some(NodeReport { node_id, failover, ..NodeReport::default() }))
        };
        let voter = |replica_id| ReplicaState { replica_id, ..ReplicaState::default() };
        let broker = |node_id| Broker {
            address: format!("node{node_id}:9092"),
            rack: None,
            identity: Ok(Identity { cluster_id: None, certificates: Vec::new() }),
            log_dirs: Ok(Vec::new()),
            groups: Ok(Vec::new()),
            commits: Ok(Vec::new()),
            log_starts: Ok(LogStarts::new()),
            health: report(node_id),
            failover: report(node_id),
            defaults: Ok(Vec::new()),
        };

        Self {
            address: String::new(),
            has_fast_link: true,
            id: None,
            partitions: Partitions::new(),
            brokers: (1..=count).map(|id| (id, broker(id))).collect(),
            registered: Ok(Vec::new()),
            quorum: Ok(ResponsePartitionData {
                current_voters: (1..=count).map(voter).collect(),
                ..ResponsePartitionData::default()
            }),
            moves: Ok(BTreeMap::new()),
            settings: Ok(TopicSettings::new()),
            transactions: Ok(Vec::new()),
        }
    }
}
