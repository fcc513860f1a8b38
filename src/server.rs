//! The running broker: binds the listeners, starts one thread per shard and waits for them to exit.
//!
//! This module and its submodules make the system calls. The shards receive the results as plain
//! data.

mod addresses;
mod cpus;
mod directories;
pub(crate) mod keystores;
mod memory;
mod store;
mod token_keys;
mod turns;
mod watchdog;

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Barrier, OnceLock};

use millrace_io::ShardId;
use millrace_replication::image::Endpoint;
use millrace_tuning::shard_count;
use millrace_uring::{
    AppendPolicy, Backend, DirectoryLock, Driver, DriverConfig, Shards, StopHandle, start_shards,
    sys,
};
use tracing::{info, warn};

use self::addresses::Wanted;
use self::cpus::{PinnedCpus, helper_threads};
use self::directories::Directories;
use self::turns::ShardSlots;
use self::watchdog::Observations;
use crate::admin::MetricSources;
use crate::config::{AdvertisedHost, BrokerConfig, Loaded, TABLES, View};
use crate::descriptors::Descriptors;
use crate::logging::{self, target};
use crate::memory::Memory;
use crate::metrics::counters::Counters;
use crate::setup::{BoundListener, METADATA_DIRECTORY, Setup};
use crate::shard::{MessageBatch, Shard};
use crate::shard_loads::ShardLoads;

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

/// A broker that runs in threads of this process.
#[derive(Debug)]
pub struct Server {
    shards: Shards<Result<(), String>>,
    ready: Arc<OnceLock<Result<Bound, String>>>,
    counters: Vec<Arc<OnceLock<Arc<Counters>>>>,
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
    fn new(bound: &[(&Wanted, SocketAddr)], setup: Setup) -> Self {
        let configured = bound.iter().filter(|(wanted, _)| wanted.shard.is_none());
        Self {
            addresses: configured.map(|(_, address)| *address).collect(),
            setup: Arc::new(setup),
        }
    }

    /// Returns the advertised broker id, the listener name and the port of each per-shard listener.
    pub fn shards(&self) -> Vec<(i32, &str, u16)> {
        let listeners = self.setup.listeners.iter();
        listeners
            .filter_map(|it| Some((self.setup.reported_id(it.shard?), &*it.name, it.port)))
            .collect()
    }
}

impl Server {
    /// Starts a broker and returns once its listeners are bound. Clients are served as soon as the
    /// logs are open.
    ///
    /// Fails if an address, the I/O driver or a log directory is unavailable.
    pub fn start(loaded: Loaded, machine: &Machine) -> Result<Self, String> {
        let config = loaded.config.clone();
        let shards = shard_count(config.shards, machine.cpus);
        let wanted = addresses::wanted(&config, shards)?;
        addresses::check(&wanted)?;
        check_hosts(&config)?;
        raise_open_files();
        let store = store::Store::open(&View::of(&loaded.statics))?;
        let secured = Arc::new(keystores::secure(&config, sys::now().wall)?);
        let (token_keys, keepers) = token_keys::fetch_all(&config)?;
        let token_keys = Arc::new(token_keys);
        let (directories, locks) = Directories::lock(&loaded, machine)?;
        directories.probe();
        let cpus = PinnedCpus::claim(shards, machine.cpus);
        let memory = Arc::new(memory::budgets(&loaded, shards));
        let driver = driver_config(&loaded, shards, &cpus, &memory, &directories);
        let ready: Arc<OnceLock<Result<Bound, String>>> = Arc::default();
        let barrier = Arc::new(Barrier::new(usize::from(shards) + 1));
        let counters: Vec<Arc<OnceLock<Arc<Counters>>>> =
            (0..shards).map(|_| Arc::default()).collect();
        let stop: Arc<OnceLock<StopHandle>> = Arc::default();
        let observations = Arc::new(Observations::new(&directories));
        let slots = ShardSlots::new(shards, Arc::clone(&observations));
        let (loaded, wanted) = (Arc::new(loaded), Arc::new(wanted));
        let threads = start_shards(&driver, |id| {
            let (ready, barrier) = (Arc::clone(&ready), Arc::clone(&barrier));
            let (stop, slots) = (Arc::clone(&stop), slots.clone());
            let counters = counters.clone();
            let (loaded, machine, directories) =
                (Arc::clone(&loaded), machine.clone(), directories.clone());
            let (wanted, secured) = (Arc::clone(&wanted), Arc::clone(&secured));
            let (token_keys, store) = (Arc::clone(&token_keys), store.clone());
            let memory = Arc::clone(&memory);
            move |mut driver: Driver<MessageBatch>| {
                if id == ShardId(0) {
                    let bound = addresses::bind(&mut driver, &wanted).map(|addresses| {
                        let bound: Vec<_> = wanted.iter().zip(addresses).collect();
                        let setup = setup(
                            &loaded,
                            &machine,
                            &bound,
                            directories,
                            memory,
                            (&secured, &token_keys),
                        );
                        Bound::new(&bound, Setup { shard_counters: counters.clone(), ..setup })
                    });
                    // This is the only place that sets the cell, so it cannot fail.
                    let _ = ready.set(bound);
                }
                barrier.wait();
                let Some(Ok(bound)) = ready.get() else { return Ok(()) };
                store.attach(&mut driver)?;
                let shard = Shard::new(id, Arc::clone(&bound.setup), machine.seed);
                let _ = counters[usize::from(id.0)].set(shard.counters());
                let ended = slots.run(shard, driver);
                if ended.is_err() {
                    // The other shards cannot serve without this one and would wait for it forever.
                    stop.get().inspect(|stop| stop.stop());
                }
                ended
            }
        })
        .map_err(|error| error.to_string())?;
        info!(target: target::SERVER, "driver: {}", threads.report().why);
        // Threads started from here on inherit the blocked stop signals.
        if let Err(error) = logging::start_writer() {
            warn!(target: target::SERVER, %error, "cannot start the log writer thread; logging may block shards");
        }
        keepers.into_iter().for_each(token_keys::Keeper::begin);
        store.start_threads();
        // The handle must be set before any shard runs. No other code sets it.
        let _ = stop.set(threads.stop_handle());
        barrier.wait();
        let bound = ready.get().expect("shard 0 binds before the barrier").clone()?;
        watchdog::start(&bound.setup, &threads, &locks, &observations)
            .map_err(|error| format!("cannot start the watchdog: {error}"))?;
        Ok(Self { shards: threads, ready, counters, _locks: locks, _cpus: cpus })
    }

    /// Returns the bound addresses.
    pub fn bound(&self) -> Option<&Bound> {
        self.ready.get().and_then(|bound| bound.as_ref().ok())
    }

    /// Returns the data sources of the admin port.
    pub fn sources(&self) -> MetricSources {
        MetricSources {
            shards: self.counters.clone(),
            drivers: self.shards.counters().to_vec(),
            backend: match self.shards.report().backend {
                Backend::Epoll => "epoll",
                Backend::Auto | Backend::Uring => "io_uring",
            },
            setup: self.bound().map(|it| Arc::clone(&it.setup)),
            telemetry: self.bound().map(|it| Arc::clone(&it.setup.telemetry)).unwrap_or_default(),
            ..MetricSources::default()
        }
    }

    /// Waits for the broker to exit. Returns the reason as an error if the broker stopped on its
    /// own.
    pub fn join(self) -> Result<(), String> {
        let ended = self.shards.join().map_err(|error| error.to_string())?;
        ended.into_iter().collect()
    }
}

fn driver_config(
    loaded: &Loaded,
    shards: u16,
    cpus: &PinnedCpus,
    memory: &Memory,
    directories: &Directories,
) -> DriverConfig {
    let (config, view) = (&loaded.config, View::of(&loaded.statics));
    let defaults = DriverConfig::default();
    // Kafka's default of 100 KiB more than doubles the cost per byte, so the kernel chooses the
    // size unless one is configured.
    let bytes = |name: &str, configured: Option<i32>| {
        let requested = loaded.statics.get(name).and(configured);
        requested.and_then(|bytes| u32::try_from(bytes).ok())
    };
    // Kafka's default of 50 is too small for a burst of clients. A client that finds the queue full
    // retries only after a second.
    let backlog = match loaded.statics.get("socket.listen.backlog.size") {
        Some(_) => u16::try_from(config.connections.backlog).unwrap_or(u16::MAX),
        None => defaults.backlog,
    };
    let buffers = memory.shard.received / defaults.receive_buffer_bytes as usize;
    DriverConfig {
        shards,
        backend: match view.text_not_empty("millrace.io.backend").as_deref() {
            Some("uring") => Backend::Uring,
            Some("epoll") => Backend::Epoll,
            _ => Backend::Auto,
        },
        append_policy: match view.text_not_empty("millrace.io.appends").as_deref() {
            Some("call") => AppendPolicy::Inline,
            Some("ring") => AppendPolicy::Ring,
            _ => AppendPolicy::Auto,
        },
        batch_wait_us: view
            .number("millrace.io.batch.wait.us")
            .try_into()
            .unwrap_or(defaults.batch_wait_us),
        receive_buffer_bytes: view
            .number("millrace.io.buffer.bytes")
            .try_into()
            .unwrap_or(defaults.receive_buffer_bytes),
        receive_buffer_count: defaults
            .receive_buffer_count
            .min(1 << buffers.max(4).ilog2().min(15)),
        receive_memory_bytes: memory.shard.received,
        read_pool_class_bytes: defaults
            .read_pool_class_bytes
            .min(memory.shard.free_per_class * usize::from(shards)),
        pin_cpus: cpus.cpus(),
        log_dirs: directories.all().map(|dir| dir.path.clone()).collect(),
        metadata_dirs: directories.all().map(|dir| dir.path.join(METADATA_DIRECTORY)).collect(),
        helper_threads: helper_threads(shards, config.log_dirs.len()),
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
fn check_hosts(config: &BrokerConfig) -> Result<(), String> {
    for host in config.connections.per_ip_overrides.keys() {
        if addresses_of(host).1.is_empty() {
            return Err(format!(
                "max.connections.per.ip.overrides: cannot resolve {host}, so its limit would never \
                 apply; use an IP address or remove the entry"
            ));
        }
    }
    Ok(())
}

/// Returns the endpoints that are advertised to clients.
fn endpoints(
    config: &BrokerConfig,
    machine: &Machine,
    bound: &[(&Wanted, SocketAddr)],
) -> Vec<Endpoint> {
    let whole = bound.iter().filter(|(wanted, _)| wanted.shard.is_none());
    let endpoints = whole.filter_map(|(Wanted { listener, .. }, address)| {
        let advertised = config.listeners.advertised(&listener.name)?;
        let (host, port) = advertised.address(&machine.host_name, address.port());
        Some(Endpoint {
            name: listener.name.clone(),
            host: host.to_owned(),
            port,
            security_protocol: listener.protocol.id(),
        })
    });
    endpoints.collect()
}

#[expect(clippy::too_many_lines, reason = "each field takes one line")]
fn setup(
    loaded: &Loaded,
    machine: &Machine,
    bound: &[(&Wanted, SocketAddr)],
    directories: Directories,
    memory: Arc<Memory>,
    (secured, token_keys): (&keystores::Listeners, &token_keys::Listeners),
) -> Setup {
    let config = &loaded.config;
    let shards = shard_count(config.shards, machine.cpus);
    let member = config.membership.as_ref().filter(|membership| membership.is_broker_only());
    let is_controllers =
        |it: &Endpoint| config.listeners.controller.iter().any(|own| own.name == it.name);
    let (controller_endpoints, endpoints) =
        endpoints(config, machine, bound).into_iter().partition(is_controllers);
    let view = View::of(&loaded.statics);
    let count = |name| usize::try_from(view.number(name)).unwrap_or(0);
    let time = |name| u64::try_from(view.number(name)).unwrap_or(u64::MAX);
    let names = || bound.iter().map(|(it, _)| &it.listener.name);
    Setup {
        node_id: config.node_id,
        shards,
        cluster_id: loaded.cluster_id.clone(),
        log_dirs: directories.log_dirs,
        metadata_dir: directories.metadata_dir,
        metadata_dir_index: directories.metadata_dir_index,
        endpoints,
        controller_endpoints,
        listeners: bound_listeners(config, bound),
        authorizer: config.authorizer.clone(),
        delegation: config.delegation.clone(),
        secured: names().map(|name| secured.get(name).cloned()).collect(),
        kernel_tls_bytes: keystores::kernel_tls_bytes(config, secured),
        secured_controllers: member
            .and_then(|it| secured.get(&it.to_controllers.listener).cloned()),
        token_keys: names().map(|name| token_keys.get(name).cloned()).collect(),
        membership: config.membership.clone(),
        controller_quorum: config.controller_quorum.clone(),
        to_brokers: config.to_brokers.clone(),
        discovery: config.discovery.clone(),
        replicas: config.replicas,
        inter_broker: config.listeners.inter_broker.clone(),
        rack: config.rack.clone(),
        tier: crate::config::tier::settings(&view, shards, &memory),
        replication_use: Arc::default(),
        descriptors: Arc::new(Descriptors::new(sys::open_files_max(), shards)),
        shard_loads: Arc::new(ShardLoads::new(shards, ShardLoads::HANDOFF_NS)),
        restrictions: Arc::default(),
        share_sessions: Arc::default(),
        telemetry: Arc::default(),
        shard_counters: Vec::new(),
        log_levels: logging::levels(),
        tables: TABLES,
        statics: loaded.statics.clone(),
        partitions_default: view.int("num.partitions"),
        replication_factor_default: i16::try_from(view.number("default.replication.factor"))
            .unwrap_or(i16::MAX),
        auto_create_topics: view.flag("auto.create.topics.enable"),
        delete_topics: view.flag("delete.topic.enable"),
        request_bytes_max: count("socket.request.max.bytes"),
        small_request_bytes_max: count("millrace.small.request.max.bytes"),
        memory,
        fetch_bytes_max: u32::try_from(view.int("fetch.max.bytes")).unwrap_or(0),
        fetch_sessions_max: count("max.incremental.fetch.session.cache.slots"),
        hosts: config.connections.per_ip_overrides.keys().map(|host| addresses_of(host)).collect(),
        connections_max_idle_ms: u64::try_from(config.connections.idle_ms_max).ok(),
        retention_check_ms: time("log.retention.check.interval.ms"),
        initial_task_delay_ms: time("log.initial.task.delay.ms"),
        metadata_snapshot_bytes: time("metadata.log.max.record.bytes.between.snapshots"),
        group_snapshot_bytes: GROUP_SNAPSHOT_BYTES,
        wal_bytes: time("millrace.wal.bytes"),
        logs_awaited: LOGS_AWAITED,
        // After a crash, the log start offsets come from the shard's checkpoint.
        checkpoint_ms: time("log.flush.start.offset.checkpoint.interval.ms")
            .clamp(CHECKPOINT_MS.0, CHECKPOINT_MS.1),
        offset_files_ms: [
            time("log.flush.offset.checkpoint.interval.ms"),
            time("log.flush.start.offset.checkpoint.interval.ms"),
            time("replica.high.watermark.checkpoint.interval.ms"),
        ],
        stop_grace_ms: STOP_GRACE_MS,
        boot_id: machine.boot_id,
        page_bytes: sys::page_bytes() as u64,
        secret: machine.secret,
    }
}

fn bound_listeners(config: &BrokerConfig, bound: &[(&Wanted, SocketAddr)]) -> Vec<BoundListener> {
    let listeners = bound.iter().map(|(Wanted { listener, shard }, address)| {
        let advertised = config.listeners.advertised(&listener.name);
        let is_derived = advertised.is_some_and(|it| it.host == AdvertisedHost::Derived);
        let name = listener.name.clone();
        let security = config.listeners.security[&listener.name].clone();
        BoundListener { name, is_derived, shard: *shard, port: address.port(), security }
    });
    listeners.collect()
}

/// Resolves a host name. The list is empty if resolution fails.
fn addresses_of(host: &str) -> (String, Vec<IpAddr>) {
    let found = (host, 0).to_socket_addrs();
    (host.to_owned(), found.map_or_else(|_| Vec::new(), |all| all.map(|it| it.ip()).collect()))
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
const CHECKPOINT_MS: (u64, u64) = (100, 5_000);
/// How long a shutdown waits for in-flight requests.
const STOP_GRACE_MS: u64 = 5_000;
