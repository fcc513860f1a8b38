//! The admin port: serves `/metrics`, the health checks and the admin page over HTTP.
//!
//! It runs on its own threads and only reads the shards' counters, so a scrape cannot delay a Kafka
//! request. It serves GET and HEAD, one request per connection, and limits the header size, the
//! request time and the number of connections. `metrics` renders the metrics, and `http` parses and
//! encodes HTTP.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the admin port has its own threads and blocking sockets; no shard waits here"
)]

mod clients;
mod connections;
mod console;
mod errors;
mod exposition;
mod groups;
mod health;
mod hosts;
mod http;
mod lag;
mod markdown;
mod metrics;
mod overload;
mod page;
mod peers;
mod percentiles;
mod process;
mod quotas;
mod resources;
mod shards;
mod slow_followers;
mod slowest;

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{io, thread};

use connections::{Connections, Responder};
use hosts::AllowedHosts;
use http::{Access, Head, METRICS, Reply, is_health_check};
use metrics::UserNames;
use millrace_config::BrokerConfig;
use millrace_config::security::authenticates;
use millrace_logging::target;
use millrace_sasl::Secret;
use millrace_shard::metrics::cluster::ClusterView;
use millrace_shard::metrics::counters::Counters;
use millrace_shard::settings::topic_config;
use millrace_shard::setup::Setup;
use tracing::info;

/// Why a client on another host is refused, and the remedy.
const RESTRICTION: &str = "this node has authentication or ACLs, so other hosts get only the health \
                           checks and /metrics; set millrace.admin.password to open the other paths";

/// The data that the admin port reports.
#[derive(Clone, Debug, Default)]
pub struct MetricSources {
    /// The counters of each shard. An entry is set once its shard has started.
    pub shards: Vec<Arc<OnceLock<Arc<Counters>>>>,
    /// The counters of each driver.
    pub drivers: Vec<Arc<millrace_uring::Counters>>,
    /// The name of the I/O backend.
    pub backend: &'static str,
    /// The configured log directories.
    pub log_dirs: Vec<PathBuf>,
    /// The metrics that clients have pushed.
    pub telemetry: Arc<millrace_shard::telemetry::Telemetry>,
    /// The node's configuration.
    pub setup: Option<Arc<Setup>>,
    /// The reports of other nodes.
    pub peers: Arc<peers::Peers>,
    /// The state of the cluster that the admin page shows.
    pub console: Arc<console::Console>,
    /// The windows over which latency percentiles are computed.
    pub percentiles: Arc<percentiles::Percentiles>,
}

impl MetricSources {
    /// Returns the counters of the shards that have started.
    fn counters(&self) -> Vec<&Counters> {
        self.shards.iter().filter_map(|shard| shard.get().map(AsRef::as_ref)).collect()
    }

    /// Returns the number and the counters of each shard that has started.
    fn numbered_counters(&self) -> impl Iterator<Item = (usize, &Counters)> {
        self.shards.iter().enumerate().filter_map(|(number, shard)| Some((number, &**shard.get()?)))
    }

    /// Returns the counters of shard 0, which has the state of the whole node, once it has started.
    pub fn counters_of_shard_0(&self) -> Option<&Counters> {
        self.shards.first()?.get().map(AsRef::as_ref)
    }

    /// Returns what this node knows about its cluster.
    fn view(&self) -> Arc<ClusterView> {
        self.counters().first().map_or_default(|shard| shard.cluster.read())
    }

    /// Whether the node has ACLs, or a listener that authenticates its clients.
    fn restricts_clients(&self) -> bool {
        let Some(setup) = &self.setup else { return false };
        let cluster = self.view();
        let view = topic_config::view(setup, &cluster.image);

        let mut listeners = setup.listeners.iter();
        setup.security.authorizer.is_some()
            || listeners
                .any(|listener| authenticates(&view, &listener.name, listener.security.protocol))
    }

    /// Returns the number of shards that are serving clients.
    fn serving_count(&self) -> usize {
        self.counters().iter().filter(|shard| shard.serving.get() == 1).count()
    }

    /// Sums a gauge over all shards.
    fn sum(&self, gauge: impl Fn(&Counters) -> u64) -> u64 {
        let counters = self.shards.iter().filter_map(|shard| shard.get());
        counters.map(|counters| gauge(counters)).sum()
    }
}

/// An admin port that is bound but not yet serving.
#[derive(Debug)]
pub struct Admin {
    listener: TcpListener,
    address: SocketAddr,
}

impl Admin {
    /// Binds `host` and `port`. Port 0 selects a free port.
    pub fn bind(host: &str, port: u16) -> io::Result<Self> {
        let listener = match TcpListener::bind((host, port)) {
            // The host has no IPv6.
            Err(error) if host == "::" && error.kind() != io::ErrorKind::AddrInUse => {
                TcpListener::bind(("0.0.0.0", port))
            }
            bound => bound,
        }?;
        let address = listener.local_addr()?;

        Ok(Self { listener, address })
    }

    /// Returns the bound address.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves requests on a new thread until the process exits.
    ///
    /// Fails if the thread cannot be created.
    pub fn serve(self, sources: MetricSources, config: &BrokerConfig) -> io::Result<()> {
        let mut names = config.admin_allowed_hosts.clone();
        names.extend(config.admin.iter().map(|(host, _)| host.clone()));
        if let Some(setup) = &sources.setup {
            let advertised = setup.endpoints.iter().chain(&setup.controller_endpoints);
            names.extend(advertised.map(|endpoint| endpoint.host.clone()));
        }
        let access = Access {
            password: config.admin_password.clone(),
            hosts: AllowedHosts::new(&names),
            is_exposed: !self.address.ip().to_canonical().is_loopback(),
        };

        let has_password = access.password.is_some();
        if access.is_exposed && !has_password && sources.restricts_clients() {
            info!(target: target::ADMIN, "{RESTRICTION}");
        }

        let mut connections = Connections::new(self.listener, access)?;
        let sources = Arc::new(sources);

        let serve = move || {
            let responder: Responder = Arc::new(move |target, peer| {
                let is_trusted = has_password || peer.to_canonical().is_loopback();
                route_request(target, is_trusted, &sources)
            });
            loop {
                connections.poll(None, &responder);
            }
        };
        thread::Builder::new().name("millrace-admin".to_owned()).spawn(serve).map(drop)
    }
}

/// Whether the bytes are a complete request head. This is the fuzzing entry point for
/// `tests/fuzz`.
pub fn is_request(bytes: &[u8]) -> bool {
    // These rules make the parser read the `Authorization` and `Host` fields as well.
    let access = Access {
        password: Some(Secret::new("password")),
        hosts: AllowedHosts::Local(Vec::new()),
        is_exposed: true,
    };
    let head = Head::read(bytes, &access);
    matches!(head, Head::Unauthorized | Head::ForeignHost) || head.path().is_ok()
}

/// Responds to a request. A client is trusted if it is on loopback or the port has a password.
fn route_request(target: &str, is_trusted: bool, sources: &MetricSources) -> Reply {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let is_restricted = !is_trusted && !is_health_check(path) && sources.restricts_clients();

    match path {
        METRICS if is_restricted => Reply::metrics(metrics::text(sources, UserNames::Hidden)),
        METRICS => Reply::metrics(metrics::text(sources, UserNames::Shown)),
        _ if is_restricted => Reply::forbidden(format!("{RESTRICTION}\n")),
        "/slowest" => Reply::json(slowest::json(sources, millrace_uring::sys::now().mono)),
        "/shards" => Reply::json(shards::json(sources)),
        "/host" => Reply::json(page::host(sources)),
        "/topics" => Reply::json(page::topics(sources)),
        "/storage" => Reply::json(page::storage(sources)),
        "/page" => Reply::page(page::PAGE.to_owned()),
        "/healthz" => health::alive(),
        "/readyz" | "/caughtup" | "/insync" => health::readiness(path, sources),
        "/failover" => console::failover::reply(query, sources),
        "/" => Reply::text(
            "/metrics\n/slowest\n/healthz\n/readyz\n/page\n/shards\n/host\n/insync\n/topics\n/storage\n/caughtup\n/cluster\n/failover\n".to_owned(),
        ),
        _ => console::reply(path, query, sources),
    }
}
