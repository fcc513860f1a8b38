//! The startup configuration of the shards, resolved to plain values.
//!
//! The server builds it from the file, the environment and the flags; the simulator builds it from
//! its seed. It is constant for the lifetime of the process. Dynamic configuration is in the
//! metadata image, and what the shards change together is in [`SharedState`]. The one exception is
//! [`ControllerQuorum`], which a node can enter once.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use millrace_authorizer::AuthorizerConfig;
use millrace_collections::CollectTree as _;
use millrace_config::{
    ConfigError, ControllerQuorum, ControllerRole, DelegationConfig, Discovery, ListenerSecurity,
    LogDir, Membership, PeerConfig, ReplicationConfig, SHARD_ID_STEP, shared_defaults,
};
use millrace_io::{ShardId, WallMs};
use millrace_replication::Image;
use millrace_replication::config_key::ConfigTables;
use millrace_replication::image::{Endpoint, FeatureRange};

use crate::metrics::counters::Counters;
use crate::settings::topic_config;
use crate::shared::memory::Memory;
use crate::shared::{ReplicationUse, Restrictions};
use crate::{listener_tls, token_keys};

/// A listening socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundListener {
    /// The name of the listener.
    pub name: String,
    /// Whether no advertised address is configured. Clients then receive the address that they
    /// connected to.
    pub is_derived: bool,
    /// The shard that owns the socket, if it is a per-shard listener.
    pub shard: Option<ShardId>,
    /// The port that was bound.
    pub port: u16,
    /// The TLS and SASL settings of the listener.
    pub security: ListenerSecurity,
}

/// The startup configuration that all shards share.
#[derive(Clone, Debug)]
pub struct Setup {
    /// `node.id`.
    pub node_id: i32,
    /// The number of shards, from 1 to [`millrace_io::ticket::SHARDS_MAX`].
    pub shards: u16,
    /// The cluster id, if the operator chose one for a new log directory.
    pub cluster_id: Option<String>,
    /// `log.dirs`.
    pub log_dirs: Vec<LogDir>,
    /// `metadata.log.dir`, if it is not one of `log_dirs`. It then holds only the metadata log.
    pub metadata_dir: Option<LogDir>,
    /// The index in [`Setup::dirs`] of the directory in which a new metadata log is created, if
    /// `metadata.log.dir` is set. An existing metadata log is not moved.
    pub metadata_dir_index: Option<usize>,
    /// The advertised broker endpoints.
    pub endpoints: Vec<Endpoint>,
    /// The advertised controller endpoints.
    pub controller_endpoints: Vec<Endpoint>,
    /// The listeners, indexed by the driver's listener number.
    pub listeners: Vec<BoundListener>,
    /// The security settings that apply to all listeners.
    pub security: SecurityConfig,
    /// The cluster that the settings make this node a member of. `None` if its stored state decides.
    /// Shards call the method of the same name, which covers both cases.
    pub membership: Option<Membership>,
    /// The quorum that the node may enter in that case.
    pub controller_quorum: ControllerQuorum,
    /// The security settings for connections to other brokers, or an error that names what is
    /// missing. A standalone node does not need them.
    pub to_brokers: Result<PeerConfig, ConfigError>,
    /// How this node finds the others.
    pub discovery: Discovery,
    /// The replication settings.
    pub replicas: ReplicationConfig,
    /// `inter.broker.listener.name`: the listener at which other brokers are reached.
    pub inter_broker: String,
    /// The settings of tiered storage, if an object store is configured.
    pub tier: Option<millrace_tier::Settings>,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// The definitions of all settings.
    pub tables: ConfigTables,
    /// The static settings, which dynamic settings override.
    pub statics: millrace_config::Statics,
    /// How topics are created.
    pub topics: TopicPolicy,
    /// The limits on requests and connections.
    pub limits: ClientLimits,
    /// The sizes and intervals of the work that maintains the logs.
    pub storage: StorageConfig,
    /// How long a shutdown waits for in-flight requests.
    pub stop_grace_ms: u64,
    /// The values that the operating system supplied at startup.
    pub host: HostInfo,
    /// The state that changes while the process runs.
    pub shared: SharedState,
}

/// The security settings that apply to all listeners.
#[derive(Clone, Debug)]
pub struct SecurityConfig {
    /// The authorizer, if one is configured. Without one, every request is allowed.
    pub authorizer: Option<AuthorizerConfig>,
    /// The delegation token settings, if tokens are enabled.
    pub delegation: Option<DelegationConfig>,
    /// The minimum size of a file range at which a connection switches to kernel TLS. `None` if
    /// kernel TLS is not used.
    pub kernel_tls_bytes: Option<u32>,
}

/// How topics are created.
#[derive(Clone, Debug)]
pub struct TopicPolicy {
    /// `auto.create.topics.enable`.
    pub auto_create_topics: bool,
}

/// The limits on requests and connections.
#[derive(Clone, Debug)]
pub struct ClientLimits {
    /// `socket.request.max.bytes`.
    pub request_bytes_max: usize,
    /// `millrace.small.request.max.bytes`: the maximum size of a request other than Produce.
    pub small_request_bytes_max: usize,
    /// `fetch.max.bytes`.
    pub fetch_bytes_max: u32,
    /// `max.incremental.fetch.session.cache.slots`: the consumers' total for all shards.
    pub fetch_sessions_max: usize,
    /// The resolved addresses of the hosts in `max.connections.per.ip.overrides`.
    pub hosts: BTreeMap<String, Vec<IpAddr>>,
    /// `connections.max.idle.ms`. `None` means that idle connections stay open.
    pub connections_max_idle_ms: Option<u64>,
}

/// The sizes and intervals of the work that maintains the logs.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// `log.retention.check.interval.ms`.
    pub retention_check_ms: u64,
    /// `log.initial.task.delay.ms`.
    pub initial_task_delay_ms: u64,
    /// `metadata.log.max.record.bytes.between.snapshots`.
    pub metadata_snapshot_bytes: u64,
    /// The minimum growth of a group coordinator's log between two snapshots.
    pub group_snapshot_bytes: u64,
    /// `millrace.wal.bytes`: the maximum size of a write-ahead log. 0 disables it.
    pub wal_bytes: u64,
    /// A standalone node with at most this many logs opens them all before it serves clients.
    pub logs_awaited: usize,
    /// The interval between a shard's checkpoints.
    pub checkpoint_ms: u64,
    /// The write intervals of Kafka's checkpoint files.
    pub offset_files: OffsetFileIntervals,
}

/// The values that the operating system supplied at startup.
#[derive(Clone, Debug)]
pub struct HostInfo {
    /// Identifies the current boot of the machine. While it is unchanged, the page cache has not
    /// been lost.
    pub boot_id: u128,
    /// The system's page size, in bytes.
    pub page_bytes: u64,
    /// A secret of this process, from which SASL nonces are derived.
    pub secret: [u8; 32],
}

/// The state that all shards and the server's threads share. Each part synchronizes itself.
#[derive(Clone, Debug)]
pub struct SharedState {
    /// The TLS state of each listener, in the order of [`Setup::listeners`].
    pub tls: listener_tls::Listeners,
    /// The TLS state for connections to remote controllers, if they use TLS.
    pub controller_tls: Option<Arc<listener_tls::ListenerTls>>,
    /// The keys that verify OAuth tokens at each listener, in the order of [`Setup::listeners`].
    pub token_keys: token_keys::Listeners,
    /// The recent traffic of throttled replicas. All shards add to it.
    pub replication_use: Arc<ReplicationUse>,
    /// The rates and budgets that settings give to the whole node.
    pub limits: Arc<crate::shared::limits::SharedLimits>,
    /// The budget of file descriptors.
    pub descriptors: Arc<crate::shared::descriptors::Descriptors>,
    /// Whether the cluster can spare this node after a stall. Shard 0 sets it for the watchdog.
    pub allows_hold_down: Arc<std::sync::atomic::AtomicBool>,
    /// The work that each shard has done.
    pub shard_loads: Arc<crate::shared::shard_loads::ShardLoads>,
    /// The wake-ups of fetches that are on their way between shards.
    pub wakeups: Arc<crate::shared::wakeups::Wakeups>,
    /// The connections that exceed a connection limit.
    pub restrictions: Arc<Restrictions>,
    /// The first stripe of the share sessions. [`Self::limits`] has the others.
    pub share_sessions: Arc<std::sync::Mutex<millrace_share::Sessions>>,
    /// The client metrics subscriptions, and what clients have pushed to any shard.
    pub telemetry: Arc<crate::telemetry::Telemetry>,
    /// The counters of each shard. An entry is set once its shard has started.
    pub shard_counters: Vec<Arc<OnceLock<Arc<Counters>>>>,
    /// The log levels, which the `BROKER_LOGGER` resource describes and changes.
    pub log_levels: Arc<millrace_logging::LogLevels>,
    /// The memory budgets.
    pub memory: Arc<Memory>,
}

/// The write intervals of Kafka's checkpoint files.
#[derive(Clone, Copy, Debug)]
pub struct OffsetFileIntervals {
    /// `log.flush.offset.checkpoint.interval.ms`.
    pub recovery_points_ms: u64,
    /// `log.flush.start.offset.checkpoint.interval.ms`.
    pub log_starts_ms: u64,
    /// `replica.high.watermark.checkpoint.interval.ms`.
    pub high_watermarks_ms: u64,
}

impl Setup {
    /// Returns how the node reaches its controllers. `None` if it is its own controller, or finds a
    /// cluster that was formed with `--join` by its stored state alone.
    pub fn membership(&self) -> Option<&Membership> {
        self.membership.as_ref().or_else(|| self.controller_quorum.entered())
    }

    /// Returns this node's endpoint on a listener, if that is a controller listener.
    pub(crate) fn controller_endpoint(&self, listener: &str) -> Option<&Endpoint> {
        self.controller_endpoints.iter().find(|endpoint| endpoint.name == listener)
    }

    /// Returns the node's controller role, if its cluster uses dedicated controller listeners.
    pub(crate) fn controller_role(&self) -> Option<&ControllerRole> {
        self.membership()?.controller_role.as_ref()
    }

    /// Whether the node runs alone or uses `--join`. Such a cluster assigns its own votes and has only Millrace
    /// controllers.
    pub fn manages_own_quorum(&self) -> bool {
        self.membership().is_none_or(|member| member.is_joining)
    }

    /// Returns the features that show the controller that this broker can mirror, whether it has
    /// an object store, and which shared defaults its file sets.
    pub(crate) fn own_features(&self, image: &Image) -> impl Iterator<Item = FeatureRange> + use<> {
        use millrace_replication::controller::{mirror, tier};
        let of_store = self
            .tier
            .as_ref()
            .map(|_| [tier::feature(), tier::provisional_feature(), tier::compression_feature()]);
        let declarations = shared_defaults::declarations(&topic_config::view(self, image));
        [mirror::feature()].into_iter().chain(of_store.into_iter().flatten()).chain(declarations)
    }

    /// Whether the node has the broker role. A controller-only node does not.
    pub fn has_broker(&self) -> bool {
        self.controller_role().is_none_or(|role| role.has_broker)
    }

    /// Returns the name of the listener that voters use to reach each other.
    pub fn quorum_listener(&self) -> &str {
        self.membership().map_or(&self.inter_broker, |member| &member.to_controllers.listener)
    }

    /// Returns this node's endpoint on the quorum listener, if it is advertised.
    pub(crate) fn quorum_endpoint(&self) -> Option<&Endpoint> {
        let mut endpoints = self.controller_endpoints.iter().chain(&self.endpoints);
        endpoints.find(|endpoint| endpoint.name == self.quorum_listener())
    }

    /// Returns the settings for dialing other nodes at a listener.
    pub fn peer_config(&self, listener: &str) -> Option<&PeerConfig> {
        let to_controllers = self.membership().map(|member| &member.to_controllers);
        let mut usual = to_controllers.into_iter().chain(self.to_brokers.as_ref());
        usual
            .find(|config| config.listener == listener)
            .or_else(|| self.discovery.listeners.get(listener))
    }

    /// Returns the name and the TLS state of each listener that this node serves or dials with TLS.
    pub fn tls_listeners(&self) -> impl Iterator<Item = (&str, &listener_tls::ListenerTls)> {
        let own =
            self.listeners.iter().map(|listener| listener.name.as_str()).zip(&self.shared.tls);
        let all = own.chain([(self.quorum_listener(), &self.shared.controller_tls)]);
        all.filter_map(|(name, tls)| Some((name, tls.as_deref()?)))
    }

    /// Returns the TLS state of a listener.
    pub fn listener_tls(&self, listener: &str) -> Option<&listener_tls::ListenerTls> {
        self.tls_listeners().find(|(name, _)| *name == listener).map(|(_, tls)| tls)
    }

    /// Returns when the certificate of each TLS listener stops being valid.
    pub fn certificate_expiries(&self) -> BTreeMap<&str, WallMs> {
        self.tls_listeners().map(|(name, tls)| (name, tls.expiry())).collect_tree()
    }

    /// Returns the broker id that is advertised for a shard when per-shard listeners are
    /// configured.
    pub fn advertised_id(&self, shard: ShardId) -> i32 {
        self.node_id + i32::from(shard.0) * SHARD_ID_STEP
    }

    /// Maps the advertised id of one of this node's shards back to the node id. Other ids are
    /// returned unchanged.
    pub(crate) fn node_id_of(&self, id: i32) -> i32 {
        let has_shards = self.listeners.iter().any(|listener| listener.shard.is_some());
        let is_own = (0..self.shards).any(|shard| self.advertised_id(ShardId(shard)) == id);
        if has_shards && is_own { self.node_id } else { id }
    }

    /// Returns the per-shard ports of a listener.
    pub(crate) fn shard_ports(&self, listener: &str) -> impl Iterator<Item = (ShardId, u16)> {
        let same = self.listeners.iter().filter(move |bound| bound.name == listener);
        same.filter_map(|bound| Some((bound.shard?, bound.port)))
    }

    /// Returns all directories of this node: the log directories, then any separate metadata log
    /// directory.
    pub fn dirs(&self) -> impl Iterator<Item = &LogDir> {
        self.log_dirs.iter().chain(&self.metadata_dir)
    }

    /// Returns the directory at an index of [`Setup::dirs`].
    pub(crate) fn dir(&self, index: usize) -> &LogDir {
        self.dirs().nth(index).expect("the index comes from enumerating dirs()")
    }
}

/// The first leader epoch of a standalone node's metadata log. With one voter there are no
/// elections. A log that a Kafka controller wrote continues in its last epoch.
pub(crate) const METADATA_LEADER_EPOCH: i32 = 1;
