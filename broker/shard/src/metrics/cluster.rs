//! What one node knows about its cluster. Shard 0 publishes it.

use std::sync::{Arc, OnceLock};

use millrace_replication::control::Voter;
use millrace_replication::{BrokerId, Image};
use millrace_status::forecast::Forecast;
use millrace_status::report::LogDirReport;

use crate::metrics::outlook::Outlook;

/// The cluster as this node sees it.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The cluster's id, which is empty until startup has found it.
    pub id: Arc<str>,
    /// The metadata. It may be outdated while there is no controller.
    pub image: Arc<Image>,
    /// The active controller, if this node is in contact with one.
    pub controller: Option<BrokerId>,
    /// The leader epoch of the metadata log.
    pub epoch: i32,
    /// The voters. The list is empty if there is no quorum, or if this node does not know it.
    pub voters: Vec<Voter>,
    /// The number of voters that this node reaches, including itself, if it probes them.
    pub voters_reachable: Option<usize>,
    /// The voters that those probes do not reach.
    pub unreachable_voters: Vec<BrokerId>,
    /// The number of metadata records that the slowest voter lacks, if this node leads.
    pub voter_lag: Option<i64>,
    /// This node's log directories. The sizes of an offline one are -1.
    pub log_dirs: Vec<LogDirReport>,
    /// The forecast of each log directory, if its disk is filling.
    pub disk_forecasts: Vec<Option<Forecast>>,
    /// How long the topics are kept. The first report that needs this computes it.
    pub outlook: OnceLock<Outlook>,
}
