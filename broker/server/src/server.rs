//! The running broker: binds the listeners, starts one thread per shard and waits for them to exit.
//!
//! This module and its submodules make the system calls. The shards receive the results as plain
//! data.

mod addresses;
mod cpu_sampler;
mod cpus;
mod directories;
mod failover;
pub(crate) mod keystores;
mod memory;
mod shard_cpu;
mod store;
mod token_keys;
mod watchdog;

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Barrier, OnceLock};

use millrace_collections::CollectTree as _;
use millrace_config::{AdvertisedHost, BrokerConfig, Loaded, TABLES, View, setting};
use millrace_io::ShardId;
use millrace_logging::target;
use millrace_quorum::METADATA_DIRECTORY;
use millrace_replication::image::Endpoint;
use millrace_shard::setup::{
    BoundListener, ClientLimits, HostInfo, OffsetFileIntervals, SecurityConfig, Setup, SharedState,
    StorageConfig, TopicPolicy,
};
use millrace_shard::shared::descriptors::Descriptors;
use millrace_shard::shared::memory::Memory;
use millrace_shard::shared::shard_loads::ShardLoads;
use millrace_shard::shared::wakeups::Wakeups;
use millrace_shard::{MessageBatch, Shard};
use millrace_turns::ShardSlots;
use millrace_uring::{
    AppendPolicy, Backend, DirectoryLock, Driver, DriverConfig, Shards, StopHandle, start_shards,
    sys,
};
use tracing::{info, warn};

use self::addresses::{AddressError, BindAddress};
use self::cpus::{PinnedCpus, decompression_jobs, handshake_jobs, helper_threads, shards_of};
use self::directories::{Directories, DirectoryError};
use self::keystores::ListenerTlsError;
use self::token_keys::JwksError;
use self::watchdog::Observations;
use crate::admin::MetricSources;

/// Facts about the host that the caller reads from the operating system.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The host name, which is advertised for a listener without a configured address.
    pub host_name: String,
    /// Identifies the current boot of the machine.
    pub boot_id: u128,
    /// The seed of all non-secret random choices.
    pub seed: u64,
    /// Random bytes that never leave the process.
    pub secret: [u8; 32],
    /// The number of CPUs that this process may use.
    pub cpus: usize,
}

/// The reason why a broker cannot start, or has stopped on its own.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// An address is invalid or unavailable.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The host of a connection limit does not resolve.
    #[error(
        "max.connections.per.ip.overrides: cannot resolve {0}, so its limit would never \
         apply; use an IP address or remove the entry"
    )]
    UnresolvedHost(String),
    /// The settings of the object store are invalid.
    #[error("{0}")]
    StoreSettings(millrace_store::ConfigError),
    /// The threads of the object store cannot be created.
    #[error("cannot start the store's threads: {0}")]
    StoreThreads(Arc<io::Error>),
    /// The keystore or the truststore of a listener is unusable.
    #[error(transparent)]
    Tls(#[from] ListenerTlsError),
    /// The keys that verify OAuth tokens are unusable.
    #[error(transparent)]
    Jwks(#[from] JwksError),
    /// A log directory is unavailable.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A shard's thread or its I/O driver has failed.
    #[error(transparent)]
    Driver(io::Error),
    /// A thread that watches the shards, the disks or the CPU time cannot be created.
    #[error("cannot start a monitoring thread: {0}")]
    Watchdog(io::Error),
    /// A shard has stopped the broker for this reason.
    #[error("{0}")]
    Shard(String),
}

/// A broker that runs in threads of this process.
#[derive(Debug)]
pub struct Server {
    shards: Shards<Result<(), ServerError>>,
    bound: Bound,
    /// The log directories stay locked while these handles are open.
    _locks: Vec<Arc<DirectoryLock>>,
    _cpus: PinnedCpus,
}

/// The addresses that a broker has bound.
#[derive(Clone, Debug)]
pub struct Bound {
    /// The bound addresses, in the order of the configured listeners.
    pub addresses: Vec<SocketAddr>,
    setup: Arc<Setup>,
}

impl Bound {
    fn new(bound: &[(&BindAddress, SocketAddr)], setup: Setup) -> Self {
        let configured = bound.iter().filter(|(requested, _)| requested.shard.is_none());
        Self {
            addresses: configured.map(|(_, address)| *address).collect(),
            setup: Arc::new(setup),
        }
    }

    /// Returns each per-shard listener with the broker id that is advertised for it.
    pub fn shard_listeners(&self) -> impl Iterator<Item = (i32, &BoundListener)> {
        let listeners = self.setup.listeners.iter();
        listeners.filter_map(|listener| Some((self.setup.advertised_id(listener.shard?), listener)))
    }
}

/// The state that the main thread prepares for the shards' threads.
struct Launch {
    loaded: Loaded,
    machine: Machine,
    shards: u16,
    addresses: Vec<BindAddress>,
    directories: Directories,
    memory: Arc<Memory>,
    tls: keystores::Listeners,
    token_keys: token_keys::Listeners,
    store: store::Store,
    slots: ShardSlots,
    observations: Arc<Observations>,
    /// Shard 0 sets this before the barrier.
    bound: OnceLock<Result<Bound, AddressError>>,
    /// The main thread sets this before the barrier.
    stop: OnceLock<StopHandle>,
    /// No shard runs until the main thread and all shards have arrived here.
    barrier: Barrier,
}

impl Launch {
    /// Runs a shard on the calling thread until it stops.
    fn run_shard(&self, id: ShardId, mut driver: Driver<MessageBatch>) -> Result<(), ServerError> {
        if id == ShardId(0) {
            self.bound.get_or_init(|| self.bind(&mut driver));
        }
        self.barrier.wait();
        // The main thread reports a failure to bind.
        let Some(Ok(Bound { setup, .. })) = self.bound.get() else { return Ok(()) };

        self.store.attach(&mut driver)?;
        let mut shard = Shard::new(id, Arc::clone(setup), self.machine.seed);
        shard.set_disk_budgets(self.observations.budgets(setup.log_dirs.len()));
        setup.shared.shard_counters[usize::from(id.0)].get_or_init(|| shard.counters());

        let finished = self.slots.run(shard, driver);
        let Some(reason) = finished.failure() else { return Ok(()) };

        // The other shards cannot serve without this one and would wait for it forever.
        self.stop.get().expect("the handle is set before the barrier").stop();
        Err(ServerError::Shard(reason.to_owned()))
    }

    fn bind(&self, driver: &mut Driver<MessageBatch>) -> Result<Bound, AddressError> {
        let local_addresses = addresses::bind(driver, &self.addresses)?;
        let bound: Vec<_> = self.addresses.iter().zip(local_addresses).collect();
        Ok(Bound::new(&bound, setup(self, &bound)))
    }
}

impl Server {
    /// Runs those checks of [`Self::start`] that need neither the network nor a log directory.
    pub fn check(loaded: &Loaded, cpus: usize) -> Result<(), ServerError> {
        let config = &loaded.config;
        addresses::to_bind(config, shards_of(loaded, cpus))?;
        store::Store::open(&View::of(&loaded.statics))?;
        keystores::open_all(config, sys::now().wall)?;
        token_keys::check_files(config)?;
        Ok(directories::check_distinct(&config.log_dirs)?)
    }

    /// Starts a broker and returns once its listeners are bound. Clients are served as soon as the
    /// logs are open.
    ///
    /// Fails if an address, the I/O driver or a log directory is unavailable.
    pub fn start(loaded: Loaded, machine: &Machine) -> Result<Self, ServerError> {
        millrace_shard::metrics::host::mark_real();
        let config = &loaded.config;
        let shards = shards_of(&loaded, machine.cpus);
        let mut addresses = addresses::to_bind(config, shards)?;
        addresses::check(&addresses)?;
        addresses.extend(addresses::ipv6_loopback(&loaded));
        check_hosts(config)?;
        raise_open_files();

        let store = store::Store::open(&View::of(&loaded.statics))?;
        let tls = keystores::open_all(config, sys::now().wall)?;
        let (token_keys, refreshers) = token_keys::fetch_all(config)?;
        let (directories, locks) = Directories::lock(&loaded, machine)?;
        directories.record_drill(&View::of(&loaded.statics))?;
        directories.probe();

        let cpus = PinnedCpus::claim(shards, machine.cpus);
        let memory = Arc::new(memory::budgets(&loaded, shards));
        let driver = driver_config(&loaded, machine, shards, &cpus, &memory, &directories);
        let observations = Arc::new(Observations::new(&directories, shards));
        let launch = Arc::new(Launch {
            loaded,
            machine: machine.clone(),
            shards,
            addresses,
            directories,
            memory,
            tls,
            token_keys,
            store,
            slots: ShardSlots::new(shards, observations.clone()),
            observations: Arc::clone(&observations),
            bound: OnceLock::new(),
            stop: OnceLock::new(),
            // Every shard and this thread wait at the barrier.
            barrier: Barrier::new(usize::from(shards) + 1),
        });

        let threads = start_shards(&driver, |id| {
            let launch = Arc::clone(&launch);
            move |driver| launch.run_shard(id, driver)
        })
        .map_err(ServerError::Driver)?;
        info!(target: target::SERVER, "driver: {}", threads.report().reason);

        // Threads started from here on inherit the blocked stop signals.
        if let Err(error) = millrace_logging::start_writer() {
            warn!(target: target::SERVER, %error, "cannot start the log writer thread; logging may block shards");
        }
        refreshers.into_iter().for_each(token_keys::Refresher::start);
        launch.store.start_threads();

        launch.stop.get_or_init(|| threads.stop_handle());
        launch.barrier.wait();
        let bound = launch.bound.get().expect("shard 0 binds before the barrier").clone()?;

        let limits = &bound.setup.shared.limits;
        limits.clocks.suspended_ms.get_or_init(|| sys::suspended_ms);
        limits.can_enlarge_receive_buffers.get_or_init(sys::can_enlarge_receive_buffers);

        watchdog::start(&bound.setup, &threads, &locks, &observations)
            .map_err(ServerError::Watchdog)?;
        cpu_sampler::start(&bound.setup, threads.monitors(), machine.cpus)
            .map_err(ServerError::Watchdog)?;
        Ok(Self { shards: threads, bound, _locks: locks, _cpus: cpus })
    }

    /// Lets `doctor` make this node try new connections and check its files. Only one server of a
    /// process may call this.
    ///
    /// `load` reads the configuration as a restart would, and returns `None` if it is invalid.
    pub fn serve_failover_checks(
        &self,
        load: impl Fn() -> Option<Loaded> + Send + 'static,
    ) -> io::Result<()> {
        let read = move || load().map(|loaded| (loaded.config, loaded.statics));
        failover::start(Arc::clone(&self.bound.setup), Box::new(read))
    }

    /// Returns the bound addresses.
    pub const fn bound(&self) -> &Bound {
        &self.bound
    }

    /// Returns the data sources of the admin port.
    pub fn sources(&self) -> MetricSources {
        let setup = &self.bound.setup;
        MetricSources {
            shards: setup.shared.shard_counters.clone(),
            drivers: self.shards.counters().to_vec(),
            backend: match self.shards.report().backend {
                Backend::Epoll => "epoll",
                Backend::Auto | Backend::Uring => "io_uring",
            },
            setup: Some(Arc::clone(setup)),
            telemetry: Arc::clone(&setup.shared.telemetry),
            ..MetricSources::default()
        }
    }

    /// Waits for the broker to exit. Returns the reason as an error if the broker stopped on its
    /// own.
    pub fn join(self) -> Result<(), ServerError> {
        let results = self.shards.join().map_err(ServerError::Driver)?;
        results.into_iter().collect()
    }
}

fn driver_config(
    loaded: &Loaded,
    machine: &Machine,
    shards: u16,
    cpus: &PinnedCpus,
    memory: &Memory,
    directories: &Directories,
) -> DriverConfig {
    let config = &loaded.config;
    let view = View::of(&loaded.statics);
    let defaults = DriverConfig::default();

    // Kafka's default of 100 KiB more than doubles the cost per byte, so the kernel chooses the
    // size unless another one is configured.
    let bytes = |name: &str, configured: Option<i32>| {
        if loaded.statics.differs_from_default(name) {
            u32::try_from(configured?).ok()
        } else {
            None
        }
    };

    // Kafka's default of 50 is too small for a burst of clients. A client that finds the queue full
    // retries only after a second.
    let backlog = if loaded.statics.differs_from_default("socket.listen.backlog.size") {
        u16::try_from(config.connections.backlog).unwrap_or(u16::MAX)
    } else {
        defaults.backlog
    };

    let receive_buffer_bytes = u32::try_from(view.number(setting!("millrace.io.buffer.bytes")))
        .unwrap_or(defaults.receive_buffer_bytes);
    // A buffer ring has a power of two of entries, and at most 32,768.
    let affordable_buffers = memory.shard.received / receive_buffer_bytes as usize;
    let buffer_count_max = 1 << affordable_buffers.max(4).ilog2().min(15);

    DriverConfig {
        shards,
        backend: match view.text_not_empty(setting!("millrace.io.backend")).as_deref() {
            Some("uring") => Backend::Uring,
            Some("epoll") => Backend::Epoll,
            _ => Backend::Auto,
        },
        append_policy: match view.text_not_empty(setting!("millrace.io.appends")).as_deref() {
            Some("call") => AppendPolicy::Inline,
            Some("ring") => AppendPolicy::Ring,
            _ => AppendPolicy::Auto,
        },
        batch_wait_us: view
            .number(setting!("millrace.io.batch.wait.us"))
            .try_into()
            .unwrap_or(defaults.batch_wait_us),
        receive_buffer_bytes,
        receive_buffer_count: defaults.receive_buffer_count.min(buffer_count_max),
        receive_memory_bytes: memory.shard.received,
        read_pool_class_bytes: defaults
            .read_pool_class_bytes
            .min(memory.shard.free_per_class * usize::from(shards)),
        pin_cpus: cpus.cpus(),
        log_dirs: directories.all().map(|dir| dir.path.clone()).collect(),
        metadata_dirs: directories.all().map(|dir| dir.path.join(METADATA_DIRECTORY)).collect(),
        helper_threads: helper_threads(shards, config.log_dirs.len()),
        background_jobs: decompression_jobs(machine.cpus, memory.decompression_bytes),
        request_jobs: decompression_jobs(machine.cpus, memory.decompression_bytes),
        handshake_jobs: handshake_jobs(machine.cpus),
        stop_on_signals: true,
        send_buffer_bytes: bytes("socket.send.buffer.bytes", config.connections.send_buffer_bytes)
            .or(defaults.send_buffer_bytes),
        socket_receive_buffer_bytes: bytes(
            "socket.receive.buffer.bytes",
            config.connections.receive_buffer_bytes,
        )
        .or(defaults.socket_receive_buffer_bytes),
        backlog,
        ..defaults
    }
}

/// Raises the limit on open files, and warns if it stays low. Each partition and each connection
/// needs a descriptor.
fn raise_open_files() {
    let files = match sys::raise_open_files() {
        Ok(files) => files,
        Err(error) => {
            warn!(target: target::SERVER, %error, "cannot raise the limit on open files");
            return;
        }
    };

    if files < OPEN_FILES_WARN {
        warn!(
            target: target::SERVER,
            "this process may open {files} files, and it needs one for each partition and each \
             connection; raise the limit (ulimit -Hn, LimitNOFILE)"
        );
    }

    // If this fails, the kernel grows the descriptor table later.
    let _reserved = sys::reserve_descriptors(u16::try_from(files).unwrap_or(u16::MAX));
}

/// Rejects a per-host connection limit whose host does not resolve, because the limit would
/// silently not apply.
fn check_hosts(config: &BrokerConfig) -> Result<(), ServerError> {
    for host in config.connections.per_ip_overrides.keys() {
        if addresses_of(host).is_empty() {
            return Err(ServerError::UnresolvedHost(host.clone()));
        }
    }
    Ok(())
}

/// Returns the endpoints that are advertised to clients.
fn endpoints(
    config: &BrokerConfig,
    machine: &Machine,
    bound: &[(&BindAddress, SocketAddr)],
) -> Vec<Endpoint> {
    let of_node = bound.iter().filter(|(requested, _)| requested.shard.is_none());
    let endpoints = of_node.filter_map(|(BindAddress { listener, .. }, address)| {
        let advertised = config.listeners.advertised(&listener.name)?;
        let (host, port) = advertised.address(&machine.host_name, address.port());
        Some(Endpoint {
            name: listener.name.clone(),
            host: host.to_owned(),
            port,
            security_protocol: listener.protocol.id(),
        })
    });

    // The default listener has a socket for each address family.
    let mut endpoints: Vec<_> = endpoints.collect();
    endpoints.dedup_by(|later, first| later.name == first.name);
    endpoints
}

fn setup(launch: &Launch, bound: &[(&BindAddress, SocketAddr)]) -> Setup {
    let Launch { loaded, machine, directories, memory, tls, token_keys, .. } = launch;
    let config = &loaded.config;
    let shards = launch.shards;
    // Only a broker-only node needs separate TLS state for the controllers' listener.
    let member = config.membership.as_ref().filter(|membership| membership.is_broker_only());
    let is_controller_endpoint = |endpoint: &Endpoint| {
        config.listeners.controller.iter().any(|own| own.name == endpoint.name)
    };
    let (controller_endpoints, endpoints) =
        endpoints(config, machine, bound).into_iter().partition(is_controller_endpoint);

    let view = View::of(&loaded.statics);
    // A negative count means none, and any other negative value means unlimited.
    let count = |name| usize::try_from(view.number(name)).unwrap_or(0);
    let unsigned = |name| u64::try_from(view.number(name)).unwrap_or(u64::MAX);
    let names = || bound.iter().map(|(requested, _)| &requested.listener.name);

    Setup {
        node_id: config.node_id,
        shards,
        cluster_id: loaded.cluster_id.clone(),
        log_dirs: directories.log_dirs.clone(),
        metadata_dir: directories.metadata_dir.clone(),
        metadata_dir_index: directories.metadata_dir_index,
        endpoints,
        controller_endpoints,
        listeners: bound_listeners(config, bound),
        security: SecurityConfig {
            authorizer: config.authorizer.clone(),
            delegation: config.delegation.clone(),
            kernel_tls_bytes: keystores::kernel_tls_bytes(config, tls),
        },
        membership: config.membership.clone(),
        controller_quorum: config.controller_quorum.clone(),
        to_brokers: config.to_brokers.clone(),
        discovery: config.discovery.clone(),
        replicas: config.replicas,
        inter_broker: config.listeners.inter_broker.clone(),
        rack: config.rack.clone(),
        tier: millrace_shard::settings::tier::settings(&view, shards, memory),
        tables: TABLES,
        statics: loaded.statics.clone(),
        topics: TopicPolicy {
            auto_create_topics: view.flag(setting!("auto.create.topics.enable")),
        },
        limits: ClientLimits {
            request_bytes_max: count(setting!("socket.request.max.bytes")),
            small_request_bytes_max: count(setting!("millrace.small.request.max.bytes")),
            fetch_bytes_max: u32::try_from(view.int(setting!("fetch.max.bytes"))).unwrap_or(0),
            fetch_sessions_max: count(setting!("max.incremental.fetch.session.cache.slots")),
            hosts: config
                .connections
                .per_ip_overrides
                .keys()
                .map(|host| (host.clone(), addresses_of(host)))
                .collect_tree(),
            connections_max_idle_ms: u64::try_from(config.connections.idle_ms_max).ok(),
        },
        storage: StorageConfig {
            retention_check_ms: unsigned(setting!("log.retention.check.interval.ms")),
            initial_task_delay_ms: unsigned(setting!("log.initial.task.delay.ms")),
            metadata_snapshot_bytes: unsigned(setting!(
                "metadata.log.max.record.bytes.between.snapshots"
            )),
            group_snapshot_bytes: GROUP_SNAPSHOT_BYTES,
            wal_bytes: unsigned(setting!("millrace.wal.bytes")),
            logs_awaited: LOGS_AWAITED,
            // After a crash, the log start offsets come from the shard's checkpoint.
            checkpoint_ms: unsigned(setting!("log.flush.start.offset.checkpoint.interval.ms"))
                .clamp(CHECKPOINT_MS_MIN, CHECKPOINT_MS_MAX),
            offset_files: OffsetFileIntervals {
                recovery_points_ms: unsigned(setting!("log.flush.offset.checkpoint.interval.ms")),
                log_starts_ms: unsigned(setting!("log.flush.start.offset.checkpoint.interval.ms")),
                high_watermarks_ms: unsigned(setting!(
                    "replica.high.watermark.checkpoint.interval.ms"
                )),
            },
        },
        stop_grace_ms: STOP_GRACE_MS,
        host: HostInfo {
            boot_id: machine.boot_id,
            page_bytes: sys::page_bytes() as u64,
            secret: machine.secret,
        },
        shared: SharedState {
            tls: names().map(|name| tls.get(name).cloned()).collect(),
            controller_tls: member
                .and_then(|member| tls.get(&member.to_controllers.listener).cloned()),
            token_keys: names().map(|name| token_keys.get(name).cloned()).collect(),
            replication_use: Arc::default(),
            limits: Arc::default(),
            descriptors: Arc::new(Descriptors::new(sys::open_files_max(), shards)),
            allows_hold_down: Arc::default(),
            shard_loads: Arc::new(ShardLoads::new(shards, ShardLoads::HANDOFF_NS)),
            wakeups: Arc::new(Wakeups::new(shards)),
            restrictions: Arc::default(),
            share_sessions: Arc::default(),
            telemetry: Arc::default(),
            shard_counters: (0..shards).map(|_| Arc::default()).collect(),
            log_levels: millrace_logging::levels(),
            memory: Arc::clone(memory),
        },
    }
}

fn bound_listeners(
    config: &BrokerConfig,
    bound: &[(&BindAddress, SocketAddr)],
) -> Vec<BoundListener> {
    let listeners = bound.iter().map(|(BindAddress { listener, shard }, address)| {
        let advertised = config.listeners.advertised(&listener.name);
        let is_derived =
            advertised.is_some_and(|advertised| advertised.host == AdvertisedHost::Derived);
        let name = listener.name.clone();
        let security = config.listeners.security[&listener.name].clone();
        BoundListener { name, is_derived, shard: *shard, port: address.port(), security }
    });
    listeners.collect()
}

/// Resolves a host name. The list is empty if resolution fails.
fn addresses_of(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
}

/// A limit on open files below this value causes a warning.
const OPEN_FILES_WARN: u64 = 10_000;
/// A group coordinator takes no snapshot until its log has grown by this many bytes. Replaying that
/// much takes about 0.1 s.
const GROUP_SNAPSHOT_BYTES: u64 = 4 << 20;
/// Opening this many logs takes about a millisecond, so a small broker reports all recovery
/// findings before it serves clients.
const LOGS_AWAITED: usize = 64;
/// The minimum and maximum checkpoint interval. The maximum bounds how much is read during crash
/// recovery.
const CHECKPOINT_MS_MIN: u64 = 100;
const CHECKPOINT_MS_MAX: u64 = 5_000;
/// How long a shutdown waits for in-flight requests.
const STOP_GRACE_MS: u64 = 5_000;
