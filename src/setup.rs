//! What a broker is told before its first turn: its configuration, resolved to plain values.
//!
//! Made by `main` from files, environment and flags, by the simulator from its seed. Constant for
//! the life of the process; what can change while it runs is in the cluster's image.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use millrace_authorizer::AuthorizerConfig;
use millrace_io::ShardId;
use millrace_replication::config_key::ConfigTables;
use millrace_replication::image::Endpoint;

use crate::config::{
    ControllerRole, DelegationConfig, ListenerSecurity, Membership, PeerConfig, Replicas,
};
use crate::shard::ReplicationUse;
use crate::{secured, token_keys};

/// A folder that holds partitions, or the metadata log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogDir {
    /// As configured in `log.dirs`; told to clients.
    pub name: String,
    /// Where it is.
    pub path: PathBuf,
    /// Identifies this very folder on this boot of the machine: as long as it is the same, the page
    /// cache has what was written there. A copy has another one, wherever it lies.
    pub cache_id: u128,
    /// A filesystem of its own is mounted there: were it empty, it would be a new disk and not the
    /// mount point of one that is missing.
    pub is_mount: bool,
    /// A write into blocks that were reserved finds room there, however full the disk is.
    pub keeps_reservations: bool,
    /// Why it cannot be used, if that is known.
    pub failure: Option<String>,
    /// Device and inode that its path led to at the start.
    pub identity: Option<(u64, u64)>,
}

impl LogDir {
    /// A folder that can be used.
    pub fn at(path: impl Into<PathBuf>, cache_id: u128) -> Self {
        let path = path.into();
        let name = path.display().to_string();
        Self {
            name,
            path,
            cache_id,
            is_mount: false,
            keeps_reservations: true,
            failure: None,
            identity: None,
        }
    }
}

/// A listening socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundListener {
    /// Its listener's name.
    pub name: String,
    /// Nobody said what to advertise: clients are told the address that they connected to.
    pub is_derived: bool,
    /// Whose address it is, if it is one shard's own.
    pub shard: Option<ShardId>,
    /// The port that was bound.
    pub port: u16,
    /// What protects its connections.
    pub security: ListenerSecurity,
}

/// How a node finds the other nodes of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discovery {
    /// `millrace.discovery.ms`: how long a node with an empty disk listens before it creates a cluster.
    pub wait_ms: u64,
    /// How many other nodes must call with empty disks before this one creates a cluster.
    pub founding_peers: usize,
    /// The settings for dialing each listener of other nodes, by the listener's name.
    pub listeners: BTreeMap<String, PeerConfig>,
}

/// How far apart the ids are that clients are told for the shards of one node.
pub const SHARD_ID_STEP: i32 = 10_000;

/// See the file's head.
#[derive(Clone, Debug)]
pub struct Setup {
    /// `node.id`.
    pub node_id: i32,
    /// Shards of the process, 1 to [`millrace_io::ticket::SHARDS_MAX`].
    pub shards: u16,
    /// The cluster's id, if the operator chose one for a new data folder.
    pub cluster_id: Option<String>,
    /// `log.dirs`.
    pub log_dirs: Vec<LogDir>,
    /// `metadata.log.dir`, where it is none of them: a folder for the metadata log alone.
    pub metadata_dir: Option<LogDir>,
    /// Where a new cluster's metadata log is made, if `metadata.log.dir` says: an index as
    /// [`Setup::dirs`] counts. One that is there stays where it is.
    pub metadata_dir_index: Option<usize>,
    /// Advertised listeners.
    pub endpoints: Vec<Endpoint>,
    /// Those at which it is a controller.
    pub controller_endpoints: Vec<Endpoint>,
    /// Listeners by the driver's number of their socket.
    pub listeners: Vec<BoundListener>,
    /// Who decides what clients may do; without one they may do everything.
    pub authorizer: Option<AuthorizerConfig>,
    /// Delegation tokens, where clients can have any.
    pub delegation: Option<DelegationConfig>,
    /// The TLS of each, where it has it; in the same order.
    pub secured: secured::Listeners,
    /// Where the kernel has TLS: the shortest range of a file for which it takes a connection's sends over, bytes.
    pub kernel_tls_bytes: Option<u32>,
    /// The TLS of connections to controllers elsewhere, where they have it.
    pub secured_controllers: Option<Arc<secured::ListenerTls>>,
    /// The keys that sign the tokens of each, where it takes any; in the same order.
    pub token_keys: token_keys::Listeners,
    /// The cluster that this broker joins; none for a node that decides alone.
    pub membership: Option<Membership>,
    /// What protects connections to other brokers, or what is missing for that: a node that stays alone needs
    /// none of it.
    pub to_brokers: Result<PeerConfig, String>,
    /// How this node finds the others.
    pub discovery: Discovery,
    /// How partitions with several replicas are kept.
    pub replicas: Replicas,
    /// `inter.broker.listener.name`: where other brokers are reached.
    pub inter_broker: String,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// What throttled replicas took of late, which all shards count together.
    pub replication_use: Arc<ReplicationUse>,
    /// The log levels, which the `BROKER_LOGGER` resource describes and changes.
    pub log_levels: Arc<crate::logging::LogLevels>,
    /// What configurations exist.
    pub tables: ConfigTables,
    /// File, environment and flags, for what can also be set while the broker runs.
    pub statics: crate::config::Statics,
    /// `num.partitions`.
    pub partitions_default: i32,
    /// `default.replication.factor`.
    pub replication_factor_default: i16,
    /// `auto.create.topics.enable`.
    pub auto_create_topics: bool,
    /// `delete.topic.enable`.
    pub delete_topics: bool,
    /// `socket.request.max.bytes`.
    pub request_bytes_max: usize,
    /// `millrace.small.request.max.bytes`: bytes of a request that is not Produce.
    pub small_request_bytes_max: usize,
    /// Bytes of requests that one shard holds before it stops receiving.
    pub request_bytes_in_flight_max: usize,
    /// `fetch.max.bytes`.
    pub fetch_bytes_max: u32,
    /// `max.incremental.fetch.session.cache.slots`, of all shards together.
    pub fetch_sessions_max: usize,
    /// Bytes of free receive buffers that one shard keeps per size class.
    pub pool_class_bytes_max: usize,
    /// Addresses of the hosts that `max.connections.per.ip.overrides` names.
    pub hosts: BTreeMap<String, Vec<IpAddr>>,
    /// `connections.max.idle.ms`; none for never.
    pub connections_max_idle_ms: Option<u64>,
    /// `log.retention.check.interval.ms`.
    pub retention_check_ms: u64,
    /// `log.initial.task.delay.ms`.
    pub initial_task_delay_ms: u64,
    /// `metadata.log.max.record.bytes.between.snapshots`.
    pub metadata_snapshot_bytes: u64,
    /// Bytes by which the log of a group coordinator grows at least before a snapshot is taken.
    pub group_snapshot_bytes: u64,
    /// `millrace.wal.bytes`: the largest write-ahead log; 0 for none.
    pub wal_bytes: u64,
    /// Logs of clients' topics that a shard opens before it serves, after a clean stop.
    pub logs_awaited: usize,
    /// How often shards checkpoint, ms.
    pub checkpoint_ms: u64,
    /// How often Kafka's checkpoint files are written, ms: recovery points, log starts, high
    /// watermarks.
    pub offset_files_ms: [u64; 3],
    /// How long a stop waits for requests under way, ms.
    pub stop_grace_ms: u64,
    /// Identifies the boot of the machine; as long as it is the same, the page cache is.
    pub boot_id: u128,
    /// The system's page size, in bytes.
    pub page_bytes: u64,
    /// Known to this process alone: nonces of logins are made with it.
    pub secret: [u8; 32],
}

impl Setup {
    /// Its part among controllers that have listeners of their own, if it has one.
    pub(crate) fn controller_role(&self) -> Option<&ControllerRole> {
        self.membership.as_ref()?.controller_role.as_ref()
    }

    /// Whether the node runs alone or uses `--join`. Such a cluster assigns its own votes and has only Millrace
    /// controllers.
    pub(crate) fn manages_own_quorum(&self) -> bool {
        self.membership.as_ref().is_none_or(|it| it.is_joining)
    }

    /// False where the process is a controller and nothing else.
    pub(crate) fn has_broker(&self) -> bool {
        self.controller_role().is_none_or(|role| role.has_broker)
    }

    /// The listener at which voters speak to each other.
    pub(crate) fn quorum_listener(&self) -> &str {
        self.membership.as_ref().map_or(&self.inter_broker, |it| &it.to_controllers.listener)
    }

    /// This node's endpoint at that listener, if it is advertised.
    pub(crate) fn quorum_endpoint(&self) -> Option<&Endpoint> {
        let mut all = self.controller_endpoints.iter().chain(&self.endpoints);
        all.find(|it| it.name == self.quorum_listener())
    }

    /// The broker that clients take a shard for, where each has an address of its own.
    pub fn reported_id(&self, shard: ShardId) -> i32 {
        self.node_id + i32::from(shard.0) * SHARD_ID_STEP
    }

    /// Puts the shards of this node together again: the broker that is meant by an id.
    pub fn meant_id(&self, id: i32) -> i32 {
        let has_shards = self.listeners.iter().any(|listener| listener.shard.is_some());
        let is_own = (0..self.shards).any(|shard| self.reported_id(ShardId(shard)) == id);
        if has_shards && is_own { self.node_id } else { id }
    }

    /// The shards' own ports under a listener's name, if they have any.
    pub fn shard_ports(&self, listener: &str) -> impl Iterator<Item = (ShardId, u16)> {
        let same = self.listeners.iter().filter(move |it| it.name == listener);
        same.filter_map(|it| Some((it.shard?, it.port)))
    }

    /// All folders of this node: the log dirs and, behind them, one for the metadata log alone.
    pub fn dirs(&self) -> impl Iterator<Item = &LogDir> {
        self.log_dirs.iter().chain(&self.metadata_dir)
    }

    /// One of them.
    pub(crate) fn dir(&self, index: usize) -> &LogDir {
        self.dirs().nth(index).expect("the index comes from enumerating dirs()")
    }
}

pub use millrace_quorum::METADATA_DIRECTORY;
/// First leader epoch of the metadata log. It has one voter, so there are no elections; a log that
/// a Kafka controller wrote goes on in the epoch it has reached.
pub const METADATA_LEADER_EPOCH: i32 = 1;
