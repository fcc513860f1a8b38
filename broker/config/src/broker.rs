//! The typed broker configuration, with the checks that involve several settings.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use millrace_authorizer::AuthorizerConfig;
use millrace_replication::BrokerId;
use millrace_sasl::Secret;

use super::authorization::authorizer;
use super::cordon::{self, CORDONED};
use super::delegation::DelegationConfig;
use super::key::{NumberKey, TextKey};
use super::layers::ConfigError;
use super::listeners::Listeners;
use super::membership::{ControllerQuorum, Membership};
use super::peers::PeerConfig;
use super::view::View;
use crate::{SHARD_ID_STEP, setting};

/// Limits on connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// `connections.max.idle.ms`.
    pub idle_ms_max: i64,
    /// `max.connections`, for the whole broker.
    pub count_max: i32,
    /// `max.connections.per.ip`.
    pub per_ip_max: i32,
    /// `max.connections.per.ip.overrides`, by address or host.
    pub per_ip_overrides: BTreeMap<String, i32>,
    /// `socket.listen.backlog.size`.
    pub backlog: i32,
    /// `socket.send.buffer.bytes`. `None` selects the OS default.
    pub send_buffer_bytes: Option<i32>,
    /// `socket.receive.buffer.bytes`. `None` selects the OS default.
    pub receive_buffer_bytes: Option<i32>,
}

/// The settings that need validation or that startup reads. The others are read from a [`View`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerConfig {
    /// `node.id`.
    pub node_id: i32,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// The bound and the advertised listeners.
    pub listeners: Listeners,
    /// `log.dirs`. The list is not empty and has no duplicates.
    pub log_dirs: Vec<String>,
    /// `metadata.log.dir`, or the first of `log_dirs`.
    pub metadata_log_dir: String,
    /// The authorizer, if one is configured. Without one, every request is allowed.
    pub authorizer: Option<AuthorizerConfig>,
    /// The delegation token settings, if tokens are enabled.
    pub delegation: Option<DelegationConfig>,
    /// The limits on connections.
    pub connections: ConnectionLimits,
    /// The cluster that the settings make this node a member of. `None` if its stored state decides.
    pub membership: Option<Membership>,
    /// The quorum that the node may enter in that case.
    pub controller_quorum: ControllerQuorum,
    /// The security settings for connections to other brokers, or an error that names what is
    /// missing. A standalone node does not need them.
    pub to_brokers: Result<PeerConfig, ConfigError>,
    /// How this node finds the others.
    pub discovery: crate::Discovery,
    /// The replication settings.
    pub replicas: ReplicationConfig,
    /// `millrace.shards`. `None` derives the number from the CPU count.
    pub shards: Option<u16>,
    /// `millrace.tls.kernel`.
    pub wants_kernel_tls: bool,
    /// The host and port of `millrace.admin.listener`. `None` disables the admin port.
    pub admin: Option<(String, u16)>,
    /// `millrace.admin.allowed.hosts`.
    pub admin_allowed_hosts: Vec<String>,
    /// `millrace.admin.password`.
    pub admin_password: Option<Secret>,
    /// Whether the admin address is the default. The broker then starts even if it cannot bind that
    /// address.
    pub admin_is_default: bool,
    /// The `millrace.logging.*` settings.
    pub logging: millrace_logging::LoggingConfig,
}

impl BrokerConfig {
    /// Fails if a broker listener has the admin port's address. A start finds that when it binds.
    pub fn check_admin_address(&self) -> Result<(), ConfigError> {
        let Some((host, port)) = &self.admin else { return Ok(()) };
        if *port == 0 || self.admin_is_default {
            return Ok(());
        }

        // A wildcard address overlaps with the addresses of its own family.
        let covers = |wide: &str, other: &str| {
            wide == other || matches!(wide, "" | "0.0.0.0") && other.parse::<Ipv4Addr>().is_ok()
        };
        let conflict = self.listeners.broker_listeners().find(|listener| {
            listener.port == *port && (covers(&listener.host, host) || covers(host, &listener.host))
        });

        match conflict {
            Some(listener) => Err(ConfigError::Invalid(format!(
                "millrace.admin.listener has the address of listener {}",
                listener.name
            ))),
            None => Ok(()),
        }
    }

    /// Resolves every value over the layers of `view` and checks their consistency.
    pub fn resolve(view: &View<'_>) -> Result<Self, ConfigError> {
        let node_id = node_id(view)?;
        check_times(view)?;
        check_requests(view)?;
        super::tier::check(view)?;

        let log_dirs = log_dirs(view)?;
        cordon::check(view, &[], &view.list(CORDONED))
            .map_err(|expected| view.statics.refuse(CORDONED.name(), &expected.to_string()))?;

        // The table's rule keeps the value within 16 bits.
        let shards = u16::try_from(view.number(setting!("millrace.shards"))).unwrap_or(0);
        let listeners = Listeners::resolve(view)?;
        if !listeners.per_shard.is_empty() && node_id >= SHARD_ID_STEP {
            return Err(ConfigError::Invalid(format!(
                "millrace.shard.listeners needs a node.id below {SHARD_ID_STEP}: higher IDs are \
                 reserved for shards"
            )));
        }
        super::drill::check(view)?;

        Ok(Self {
            node_id,
            membership: Membership::resolve(view, &listeners, BrokerId(node_id))?,
            controller_quorum: ControllerQuorum::resolve(view, &listeners),
            to_brokers: listeners.to_brokers(view),
            discovery: listeners.discovery(view),
            replicas: replicas(view),
            rack: view.text_not_empty(setting!("broker.rack")),
            listeners,
            metadata_log_dir: view
                .text_not_empty(setting!("metadata.log.dir"))
                .unwrap_or_else(|| log_dirs[0].clone()),
            log_dirs,
            authorizer: authorizer(view)?,
            delegation: DelegationConfig::resolve(view),
            connections: connections(view)?,
            shards: Some(shards).filter(|shards| *shards > 0),
            wants_kernel_tls: view.flag(setting!("millrace.tls.kernel")),
            logging: super::logging::resolve(view)?,
            admin: admin(view)?,
            admin_allowed_hosts: admin_allowed_hosts(view)?,
            admin_password: admin_password(view)?,
            admin_is_default: view.statics.get("millrace.admin.listener").is_none(),
        })
    }
}

/// Returns `node.id`, or its alias `broker.id` if that is set to something other than -1.
fn node_id(view: &View<'_>) -> Result<i32, ConfigError> {
    let has_node_id = view.statics.get("node.id").is_some();
    let broker_id = view.int(setting!("broker.id"));
    if view.statics.get("broker.id").is_none() || broker_id == -1 {
        return Ok(view.int(setting!("node.id")));
    }

    if has_node_id && view.int(setting!("node.id")) != broker_id {
        return Err(ConfigError::Invalid(format!(
            "node.id {} and broker.id {broker_id} must agree",
            view.int(setting!("node.id"))
        )));
    }
    if broker_id < 0 {
        return Err(view.statics.refuse("broker.id", "0 or more"));
    }
    Ok(broker_id)
}

/// The settings of partition leaders and followers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationConfig {
    /// `replica.lag.time.max.ms`.
    pub lag_ms_max: u64,
    /// `replica.fetch.wait.max.ms`.
    pub wait_ms_max: i32,
    /// `replica.fetch.backoff.ms`.
    pub backoff_ms: u64,
    /// `replica.socket.timeout.ms`: how long a leader may take to respond beyond the fetch's
    /// maximum wait.
    pub timeout_ms: u64,
    /// `replica.fetch.min.bytes`.
    pub bytes_min: i32,
    /// `replica.fetch.max.bytes`, per partition and response.
    pub bytes_max: i32,
    /// `replica.fetch.response.max.bytes`.
    pub response_bytes_max: i32,
    /// Whether `replica.selector.class` is Kafka's rack-aware selector, so that consumers read from
    /// a replica in their own rack.
    pub is_rack_aware: bool,
}

fn replicas(view: &View<'_>) -> ReplicationConfig {
    let time = |name| view.unsigned(name);
    ReplicationConfig {
        lag_ms_max: time(setting!("replica.lag.time.max.ms")),
        wait_ms_max: view.int(setting!("replica.fetch.wait.max.ms")),
        backoff_ms: time(setting!("replica.fetch.backoff.ms")),
        timeout_ms: time(setting!("replica.socket.timeout.ms")),
        bytes_min: view.int(setting!("replica.fetch.min.bytes")),
        bytes_max: view.int(setting!("replica.fetch.max.bytes")),
        response_bytes_max: view.int(setting!("replica.fetch.response.max.bytes")),
        is_rack_aware: view
            .text(setting!("replica.selector.class"))
            .is_some_and(|class| class.trim() == RACK_AWARE_SELECTOR),
    }
}

/// The only built-in `ReplicaSelector` of Kafka that directs consumers to followers.
const RACK_AWARE_SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";

pub(super) fn log_dirs(view: &View<'_>) -> Result<Vec<String>, ConfigError> {
    let mut dirs = view.list(setting!("log.dirs"));
    if dirs.is_empty() {
        dirs = view.list(setting!("log.dir"));
    }
    if dirs.is_empty() || dirs.iter().any(String::is_empty) {
        return Err(view
            .statics
            .refuse("log.dirs", "a comma-separated list of one or more directories"));
    }
    Ok(dirs)
}

/// Validates times and their bounds. A retention time of 0 is invalid; -1 means unlimited.
fn check_times(view: &View<'_>) -> Result<(), ConfigError> {
    let number = |name| view.statics.get(name).and_then(|text| text.trim().parse::<i64>().ok());

    for name in ["log.retention.ms", "log.retention.minutes", "log.retention.hours"] {
        if number(name) == Some(0) {
            return Err(view.statics.refuse(name, "at least 1, or -1 for unlimited"));
        }
    }

    for name in ["log.roll.ms", "log.roll.hours"] {
        if number(name).is_some_and(|number| number < 1) {
            return Err(view.statics.refuse(name, "at least 1"));
        }
    }

    for name in ["log.roll.jitter.ms", "log.roll.jitter.hours"] {
        if number(name).is_some_and(|number| number < 0) {
            return Err(view.statics.refuse(name, "at least 0"));
        }
    }

    for (min, max) in [
        (
            setting!("log.cleaner.min.compaction.lag.ms"),
            setting!("log.cleaner.max.compaction.lag.ms"),
        ),
        (setting!("group.min.session.timeout.ms"), setting!("group.max.session.timeout.ms")),
        (
            setting!("group.consumer.min.session.timeout.ms"),
            setting!("group.consumer.max.session.timeout.ms"),
        ),
        (
            setting!("group.consumer.min.heartbeat.interval.ms"),
            setting!("group.consumer.max.heartbeat.interval.ms"),
        ),
        (setting!("broker.heartbeat.interval.ms"), setting!("broker.session.timeout.ms")),
    ] {
        let low = view.number(min);
        let high = view.number(max);
        if low > high {
            return Err(ConfigError::Invalid(format!("{min} {low} must not exceed {max} {high}")));
        }
    }
    Ok(())
}

/// Resolves the connection limits. The error names the invalid value.
pub fn connections(view: &View<'_>) -> Result<ConnectionLimits, ConfigError> {
    const OVERRIDES: TextKey = setting!("max.connections.per.ip.overrides");
    let mut per_ip_overrides = BTreeMap::new();
    for entry in view.pairs(OVERRIDES) {
        // An IPv6 address contains colons, so the count follows the last one.
        let parsed = entry
            .rsplit_once(':')
            .and_then(|(host, count)| Some((host.trim(), count.trim().parse::<i32>().ok()?)))
            .filter(|(host, count)| !host.is_empty() && *count >= 0);
        let Some((host, count)) = parsed else {
            return Err(view.statics.refuse(OVERRIDES.name(), "comma-separated host:count pairs"));
        };
        per_ip_overrides.insert(host.to_owned(), count);
    }

    let per_ip_max = view.int(setting!("max.connections.per.ip"));
    if per_ip_max == 0 && per_ip_overrides.values().all(|count| *count == 0) {
        return Err(ConfigError::Invalid(format!(
            "max.connections.per.ip may be 0 only if {OVERRIDES} admits a host; otherwise no client \
             could connect to change it back"
        )));
    }

    const IDLE: NumberKey = setting!("connections.max.idle.ms");
    let idle_ms_max = view.number(IDLE);
    let delay_ms = view.number(setting!("connection.failed.authentication.delay.ms"));
    if (0..=delay_ms).contains(&idle_ms_max) {
        let expected = format!(
            "above connection.failed.authentication.delay.ms, {delay_ms}, or -1 for unlimited"
        );
        return Err(view.statics.refuse(IDLE.name(), &expected));
    }

    Ok(ConnectionLimits {
        idle_ms_max,
        count_max: view.int(setting!("max.connections")),
        per_ip_max,
        per_ip_overrides,
        backlog: view.int(setting!("socket.listen.backlog.size")),
        send_buffer_bytes: socket_buffer(view, setting!("socket.send.buffer.bytes"))?,
        receive_buffer_bytes: socket_buffer(view, setting!("socket.receive.buffer.bytes"))?,
    })
}

fn socket_buffer(view: &View<'_>, key: NumberKey) -> Result<Option<i32>, ConfigError> {
    match view.int(key) {
        -1 => Ok(None),
        bytes if bytes > 0 => Ok(Some(bytes)),
        _ => Err(view.statics.refuse(key.name(), "above 0, or -1 for the OS default")),
    }
}

/// Validates the limits on the size of requests and on memory.
fn check_requests(view: &View<'_>) -> Result<(), ConfigError> {
    const FRAME: NumberKey = setting!("socket.request.max.bytes");
    /// No client's requests fit in a smaller frame.
    const FRAME_BYTES_MIN: i32 = 1024;

    let frame_bytes_max = view.int(FRAME);
    if frame_bytes_max < FRAME_BYTES_MIN {
        let expected = format!("at least {FRAME_BYTES_MIN}, or no client's requests would fit");
        return Err(view.statics.refuse(FRAME.name(), &expected));
    }

    let queued = view.number(setting!("queued.max.request.bytes"));
    if queued > 0 && queued < frame_bytes_max.into() {
        return Err(view.statics.refuse(
            "queued.max.request.bytes",
            &format!("at least socket.request.max.bytes, {frame_bytes_max}"),
        ));
    }

    const MEMORY: NumberKey = setting!("millrace.memory.bytes");
    const MEMORY_BYTES_MIN: i64 = 32 << 20;
    if (0..MEMORY_BYTES_MIN).contains(&view.number(MEMORY)) {
        return Err(view
            .statics
            .refuse(MEMORY.name(), &format!("-1, or at least {MEMORY_BYTES_MIN}")));
    }
    Ok(())
}

/// Rejects URLs and patterns, which would never match.
fn admin_allowed_hosts(view: &View<'_>) -> Result<Vec<String>, ConfigError> {
    let key = setting!("millrace.admin.allowed.hosts");
    let names = view.list(key);
    if names.iter().any(|name| name != "*" && name.contains(['*', '/', ' '])) {
        return Err(view.statics.refuse(key.name(), "comma-separated host names, or *"));
    }
    Ok(names)
}

/// Rejects an empty password, which most likely comes from an unset variable and would leave the
/// port unprotected.
fn admin_password(view: &View<'_>) -> Result<Option<Secret>, ConfigError> {
    const NAME: TextKey = setting!("millrace.admin.password");
    match view.text_not_empty(NAME) {
        None if view.statics.get(NAME.name()).is_some() => Err(ConfigError::Invalid(format!(
            "{NAME} is empty; remove it to run the admin port without authentication"
        ))),
        password => Ok(password.map(Secret::new)),
    }
}

/// Returns the host and the port of the admin listener, or `None` if it is disabled.
fn admin(view: &View<'_>) -> Result<Option<(String, u16)>, ConfigError> {
    const NAME: TextKey = setting!("millrace.admin.listener");
    let Some(text) = view.text_not_empty(NAME) else {
        return Ok(None);
    };

    let parsed = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    match parsed {
        Some((host, port)) => {
            let host = host.trim_start_matches('[').trim_end_matches(']');
            Ok(Some((host.to_owned(), port)))
        }
        None => Err(view.statics.refuse(NAME.name(), "host:port, or empty")),
    }
}
