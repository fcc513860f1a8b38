//! The `millrace` program: reads the flags, the environment and the configuration, and runs the
//! broker.

#![forbid(unsafe_code)]

mod container;
mod hangup;

use std::error::Error;
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use millrace_cli::{Arguments, Command, Dev, Serve};
use millrace_config::{
    BrokerConfig, Flags, Inputs, Loaded, TABLES, env, load, logging_despite_errors,
};
use millrace_logging::target;
use millrace_replication::random::Random;
use millrace_server::admin::{Admin, MetricSources};
use millrace_server::startup::founding::StartPlan;
use millrace_server::{Bound, Machine, Server, startup};
use millrace_text::decode::decode_properties;
use millrace_text::version;
use millrace_uring::MapLargeBlocks;
use mimalloc::MiMalloc;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;
use tracing::{info, warn};

/// Each request makes several small allocations that live until the responses of its turn are sent.
/// glibc's per-thread cache holds only seven of each size and frees the rest on a slow path.
#[global_allocator]
static ALLOCATOR: MapLargeBlocks<MiMalloc> = MapLargeBlocks(MiMalloc);

/// The commit that this program is built from. `--exclude` keeps git from naming a tag instead.
const COMMIT: &str = match option_env!("MILLRACE_COMMIT") {
    Some(commit) => commit,
    None => git_version::git_version!(
        args = ["--always", "--abbrev=12", "--exclude=*"],
        fallback = version::UNKNOWN_COMMIT
    ),
};

/// The exit status for an invalid configuration: `EX_CONFIG` in sysexits.h.
const EXIT_CONFIG: u8 = 78;

const JOIN: &str = "millrace.join";

fn main() -> ExitCode {
    version::set_commit(COMMIT);
    millrace_logging::log_panics();
    millrace_uring::abort_on_panic();
    exit_on_signals_as_init();

    let arguments = Arguments::read();
    match arguments.command {
        None => serve(arguments.serve),
        Some(Command::Serve(flags)) => serve(flags),
        Some(Command::Dev(dev)) => develop(dev),
        Some(Command::Tool(tool)) => millrace_cli::run(tool, &TABLES),
    }
}

fn serve(mut flags: Serve) -> ExitCode {
    flags.config = container::config(flags.config);
    let loaded = match read_config(flags.clone()) {
        Ok(loaded) => loaded,
        Err(error) => return refuse_config(&error),
    };
    // In the container image, a node without a log directory starts over with the image's volume.
    if let Some(volume) = container::default_data_dir(&loaded, flags.config.as_deref()) {
        return serve(Serve { data_dir: Some(volume), ..flags });
    }

    millrace_logging::init(&loaded.config.logging);
    if flags.check_config {
        return check_config(&loaded);
    }

    exit_status(start(loaded, flags, |_| {}))
}

/// Runs `millrace dev`. It ignores the container image's file, which may name a cluster to join.
fn develop(dev: Dev) -> ExitCode {
    let broker = match dev.prepare() {
        Ok(broker) => broker,
        Err(error) => {
            return exit_status(Err(format!("cannot create a directory: {error}").into()));
        }
    };
    let loaded = match read_config(broker.flags()) {
        Ok(loaded) => loaded,
        Err(error) => return refuse_config(&error),
    };

    millrace_logging::init(&loaded.config.logging);
    if let Some(Err(error)) = broker.flags().data_dir.map(hangup::delete_on_hangup) {
        warn!(target: target::SERVER, %error, "SIGHUP will not delete the data");
    }

    exit_status(start(loaded, broker.flags(), |ports| broker.announce(ports.listener, ports.admin)))
}

fn exit_status(result: Result<(), Box<dyn Error>>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            millrace_logging::fatal(&format!("stopped: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn refuse_config(error: &dyn std::fmt::Display) -> ExitCode {
    millrace_logging::fatal(&format!("configuration refused: {error}"));
    ExitCode::from(EXIT_CONFIG)
}

fn check_config(loaded: &Loaded) -> ExitCode {
    log_config_warnings(loaded);
    if let Err(error) = loaded.config.check_admin_address() {
        return refuse_config(&error);
    }
    if let Err(error) = Server::check(loaded, available_cpus()) {
        return refuse_config(&error);
    }

    millrace_logging::flush();
    // The exit status is the result, even if standard output is closed.
    let _ = writeln!(io::stdout(), "the configuration is valid");
    ExitCode::SUCCESS
}

/// The addresses of a broker that has started.
struct Ports {
    listener: Option<SocketAddr>,
    admin: Option<SocketAddr>,
}

fn start(
    loaded: Loaded,
    flags: Serve,
    on_listening: impl FnOnce(Ports),
) -> Result<(), Box<dyn Error>> {
    let machine = machine()?;
    let admin = bind_admin(&loaded.config)?;
    startup::restored::claim(&loaded, &machine)
        .map_err(|error| format!("cannot start from the restored directory: {error}"))?;

    let restart_flags = flags.clone();

    // Only a node whose settings name a cluster waits for it while serving health checks.
    let may_wait = loaded.config.membership.is_some();
    let join = || join(loaded, flags, &machine);
    let mut loaded = if may_wait && let Some(admin) = &admin {
        admin.serve_during(join).map_err(|error| format!("admin port: {error}"))??
    } else {
        join()?
    };

    startup::founding::resolve_bootstrap_server(&mut loaded);
    run(loaded, restart_flags, admin, &machine, on_listening)
}

/// Lets SIGTERM and SIGINT end the first process of a container, for which the kernel discards
/// signals without a handler. Code that stops gracefully blocks both, so it is not affected.
fn exit_on_signals_as_init() {
    if std::process::id() == 1 {
        for signal in [SIGTERM, SIGINT] {
            // Shells report this status for a process that a signal has ended.
            let exit_status = 128 + signal;
            let always = Arc::new(true.into());

            // This fails only for a signal that cannot be caught.
            let _ = register_conditional_shutdown(signal, exit_status, always);
        }
    }
}

/// Loads the configuration. If it is invalid, the log is installed here, so that the caller can
/// report the error in the configured format.
fn read_config(serve: Serve) -> Result<Loaded, Box<dyn Error>> {
    let file = match &serve.config {
        Some(path) => Some(
            read_properties(path)
                .map_err(|error| format!("--config {}: {error}", path.display()))?,
        ),
        None => None,
    };

    let mut environment = environment()?;
    // The shell or the pod of a developer may hold the variables of a real node.
    let ignored: Vec<String> = environment
        .extract_if(.., |(name, _)| serve.is_dev && env::describes_deployment(name))
        .map(|(name, _)| name)
        .collect();

    let flags = Flags {
        listen: serve.listen,
        advertise: serve.advertise,
        data_dir: serve.data_dir,
        join: serve.join,
        admin: serve.admin,
        shards: serve.shards,
        io_backend: serve.io_backend,
        set: serve.set,
    };

    let holds_broker = |dir: &str| Path::new(dir).join("meta.properties").exists();
    let image_file = container::original_config();
    let inputs = Inputs {
        file: file.as_deref(),
        image_file: image_file.as_deref(),
        environment: &environment,
        flags,
        read: Some(|path| std::fs::read(path)),
        has_local_data: holds_broker("data"),
        has_default_data: holds_broker("/tmp/kafka-logs"),
    };

    let mut loaded =
        load(&inputs).inspect_err(|_| millrace_logging::init(&logging_despite_errors(&inputs)))?;
    if !ignored.is_empty() {
        loaded.warnings.push(format!("millrace dev ignores {}", ignored.join(", ")));
    }

    // Earlier versions ignored the other variables for the cluster id, so they apply to new directories only.
    let has_cluster_id_variable =
        environment.iter().any(|(name, value)| name == "CLUSTER_ID" && !value.is_empty());
    if !has_cluster_id_variable
        && !serve.check_config
        && loaded.config.log_dirs.iter().any(|dir| holds_broker(dir))
    {
        loaded.cluster_id = None;
    }
    Ok(loaded)
}

fn read_properties(path: &Path) -> Result<String, Box<dyn Error>> {
    Ok(decode_properties(&std::fs::read(path)?)?)
}

/// Returns all environment variables that are valid UTF-8. A configuration variable that is not is
/// an error, because a lossy conversion could change a directory name.
fn environment() -> Result<Vec<(String, String)>, Box<dyn Error>> {
    let mut environment = Vec::new();
    for (name, value) in std::env::vars_os() {
        let Ok(name) = name.into_string() else { continue };
        match value.into_string() {
            Ok(value) => environment.push((name, value)),
            Err(_) if env::is_read(&name) => {
                return Err(format!("environment variable {name}: its value is not UTF-8").into());
            }
            Err(_) => {}
        }
    }
    Ok(environment)
}

/// Decides how the node enters its cluster, and finds its id unless `node.id` is set.
fn join(mut loaded: Loaded, mut flags: Serve, machine: &Machine) -> Result<Loaded, Box<dyn Error>> {
    if loaded.config.membership.is_none()
        && let Some(address) = startup::founding::recorded_cluster(&loaded.config)?
    {
        log(&format!("joining the cluster at {address}, which knows this node's address"));
        flags.set.push((JOIN.to_owned(), address));
        loaded = read_config(flags.clone())?;
    }

    match startup::founding::plan(&loaded.config, &machine.host_name, log)? {
        StartPlan::CreateCluster { peers } => configure_first_node(&loaded, flags, peers),
        StartPlan::Join => {
            loaded.config.discovery.awaits_metadata =
                startup::restored::must_await_metadata(&loaded);
            configure_node_id(loaded, flags, machine)
        }
    }
}

/// Reloads the configuration without `--join`, for a node that `peers` other nodes will join.
fn configure_first_node(
    loaded: &Loaded,
    mut flags: Serve,
    peers: usize,
) -> Result<Loaded, Box<dyn Error>> {
    flags.set.push((JOIN.to_owned(), String::new()));

    let mut loaded = match stored_node_id(&loaded.config) {
        Some(id) if loaded.statics.get("node.id").is_none() => read_config_with_id(flags, id)?,
        _ => read_config(flags)?,
    };
    loaded.config.discovery.founding_peers = peers;
    Ok(loaded)
}

/// Unless `node.id` is set, reloads the configuration with the stored id or a newly claimed one.
fn configure_node_id(
    loaded: Loaded,
    flags: Serve,
    machine: &Machine,
) -> Result<Loaded, Box<dyn Error>> {
    if loaded.statics.get("node.id").is_some() {
        return Ok(loaded);
    }

    let config = &loaded.config;
    let Some(membership) = config.membership.as_ref().filter(|member| member.is_joining) else {
        // A node that has joined before has stored its id and the addresses of the other nodes.
        let joined_id =
            startup::founding::directories(config).find_map(|dir| startup::join::id_of_joined(dir));
        return match joined_id {
            Some(id) => read_config_with_id(flags, id),
            None => Ok(loaded),
        };
    };
    if let Some(id) = stored_node_id(config) {
        return read_config_with_id(flags, id);
    }

    let incarnation = Random::new(machine.seed).uuid();
    let own_address = startup::founding::own_address(config, &machine.host_name);
    let id = startup::join::claim_id(membership, incarnation, own_address.as_ref(), log)?;
    log(&format!("joining as broker {id}"));

    let mut loaded = read_config_with_id(flags, id)?;
    if let Some(membership) = &mut loaded.config.membership {
        membership.incarnation = Some(incarnation);
    }
    Ok(loaded)
}

fn stored_node_id(config: &BrokerConfig) -> Option<i32> {
    startup::founding::directories(config).find_map(|dir| startup::join::id_of_directory(dir))
}

fn read_config_with_id(mut flags: Serve, node_id: i32) -> Result<Loaded, Box<dyn Error>> {
    flags.set.push(("node.id".to_owned(), node_id.to_string()));
    read_config(flags)
}

/// Replaces this process by a new one with the same arguments. Returns only if that fails.
fn restart() -> io::Error {
    millrace_logging::flush();
    match millrace_uring::sys::unblock_stop_signals().and_then(|()| std::env::current_exe()) {
        Ok(program) => std::process::Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}

fn log_config_warnings(loaded: &Loaded) {
    for warning in &loaded.warnings {
        warn!(target: target::CONFIG, "{warning}");
    }
    for line in &loaded.disabled_features {
        info!(target: target::CONFIG, "{line}");
    }
    if !loaded.accepted.is_empty() {
        let names = loaded.accepted.join(", ");
        info!(target: target::CONFIG, "these settings have no effect on this node: {names}");
    }
}

/// Runs the server until it stops. If it has discovered a cluster to join, the process restarts.
fn run(
    loaded: Loaded,
    flags: Serve,
    admin: Option<Admin>,
    machine: &Machine,
    on_listening: impl FnOnce(Ports),
) -> Result<(), Box<dyn Error>> {
    info!(target: target::SERVER, "starting Millrace {}", version::description());
    log_config_warnings(&loaded);

    let config = loaded.config.clone();
    // A pipe cannot be read twice, so the running configuration takes its place.
    let is_piped = flags.config.as_ref().is_some_and(|path| !path.is_file());
    let piped = is_piped.then(|| loaded.clone());

    let server = Server::start(loaded, machine)?;
    serve_failover_checks(&server, flags, piped);
    log_addresses(server.bound(), &config);
    let listener = server.bound().addresses.first().copied();
    on_listening(Ports { listener, admin: admin.as_ref().map(Admin::address) });

    if let Some(admin) = admin {
        info!(target: target::ADMIN, "metrics and health on http://{}", admin.address());
        let log_dirs = config.log_dirs.iter().map(PathBuf::from).collect();
        let metrics = MetricSources { log_dirs, ..server.sources() };
        admin.serve(metrics, &config).map_err(|error| format!("admin port: {error}"))?;
    }

    let sources = server.sources();
    if let Err(reason) = server.join() {
        // A node also stops when it discovers a cluster that it has to join.
        let discovered = sources
            .counters_of_shard_0()
            .and_then(|shard| (*shard.discovered_cluster.read()).clone());
        let Some(address) = discovered else { return Err(reason.into()) };

        log(&reason.to_string());
        startup::founding::record_cluster(&config, &address)?;
        // This fails with advice if the node has already created a cluster of its own.
        startup::founding::recorded_cluster(&config)?;

        let error = restart();
        return Err(format!(
            "the process cannot restart itself ({error}); start it again to join the cluster"
        )
        .into());
    }

    info!(target: target::SERVER, "stopped cleanly");
    millrace_logging::flush();
    Ok(())
}

fn serve_failover_checks(server: &Server, flags: Serve, piped: Option<Loaded>) {
    let load = move || piped.clone().or_else(|| read_config(flags.clone()).ok());

    if let Err(error) = server.serve_failover_checks(load) {
        warn!(target: target::SERVER, %error, "cannot start the thread for doctor's checks");
    }
}

fn log_addresses(bound: &Bound, config: &BrokerConfig) {
    let dirs = config.log_dirs.join(", ");
    for address in &bound.addresses {
        info!(target: target::SERVER, "listening on {address}, data in {dirs}");
    }

    let shards = bound
        .shard_listeners()
        .map(|(id, listener)| format!("{id} at port {} of {}", listener.port, listener.name));
    let shards = shards.collect::<Vec<_>>().join(", ");
    if !shards.is_empty() {
        info!(target: target::SERVER, "each shard is advertised as a broker: {shards}");
    }
}

/// Binds the admin port, unless it is disabled.
fn bind_admin(config: &BrokerConfig) -> Result<Option<Admin>, Box<dyn Error>> {
    let Some((host, port)) = &config.admin else { return Ok(None) };
    match Admin::bind(host, *port) {
        Ok(admin) => Ok(Some(admin)),
        Err(error) if config.admin_is_default => {
            warn!(target: target::ADMIN,
                "cannot bind the default admin address {host}:{port}: {error}; using a free port \
                 instead (--admin chooses one)"
            );
            Ok(Admin::bind(host, 0).ok())
        }
        Err(error) => Err(format!(
            "millrace.admin.listener: cannot bind {host}:{port}: {error}; choose another address \
             with --admin, or disable the admin port with --set millrace.admin.listener="
        )
        .into()),
    }
}

#[expect(clippy::disallowed_types, reason = "this is the only place that reads a random seed")]
fn machine() -> Result<Machine, Box<dyn Error>> {
    let host = millrace_host::Host::here();
    let boot_id = host.boot_id().unwrap_or_default().replace('-', "");
    let host_name = host.name().unwrap_or_default();

    let mut seed = [0; 8];
    let mut secret = [0; 32];
    std::fs::File::open("/dev/urandom")
        .and_then(|mut file| {
            file.read_exact(&mut seed)?;
            file.read_exact(&mut secret)
        })
        .map_err(|error| format!("/dev/urandom: {error}"))?;

    Ok(Machine {
        host_name: if host_name.is_empty() { "localhost".to_owned() } else { host_name },
        boot_id: u128::from_str_radix(&boot_id, 16).unwrap_or(0),
        seed: u64::from_ne_bytes(seed),
        secret,
        cpus: available_cpus(),
    })
}

fn available_cpus() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Logs a step of joining or creating a cluster.
fn log(line: &str) {
    info!(target: target::CLUSTER, "{line}");
}
