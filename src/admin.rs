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
mod console;
mod groups;
mod health;
mod http;
mod lag;
mod markdown;
mod metrics;
mod overload;
mod page;
mod peers;
mod process;
mod quotas;
mod resources;
mod slowest;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use http::{HEAD_BYTES_MAX, Head, Reply};
use millrace_sasl::Secret;

use crate::logging::target;
use crate::metrics::cluster::ClusterView;
use crate::metrics::counters::Counters;
use crate::setup::Setup;

/// The maximum number of concurrent connections. Further ones receive status 503.
const CONNECTIONS_MAX: usize = 16;
/// The timeout for a client to send its request, and to read the response.
const CLIENT_TIME_MAX: Duration = Duration::from_secs(5);
/// The pause after an accept fails for lack of descriptors or memory.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The stack size of a connection's thread.
const STACK_BYTES: usize = 256 << 10;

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
    pub telemetry: Arc<crate::telemetry::Telemetry>,
    /// The node's configuration.
    pub setup: Option<Arc<Setup>>,
    /// The reports of other nodes.
    pub peers: Arc<peers::Peers>,
    /// The state of the cluster that the admin page shows.
    pub console: Arc<console::Console>,
}

impl MetricSources {
    /// Returns the counters of the shards that have started.
    fn counters(&self) -> Vec<&Counters> {
        self.shards.iter().filter_map(|shard| shard.get().map(AsRef::as_ref)).collect()
    }

    /// Returns what this node knows about its cluster.
    fn view(&self) -> Arc<ClusterView> {
        self.counters().first().map(|it| it.cluster.read()).unwrap_or_default()
    }

    /// Returns the number of shards that are serving clients.
    fn serving_count(&self) -> usize {
        let serves = |shard: &&Arc<OnceLock<Arc<Counters>>>| {
            shard.get().is_some_and(|counters| counters.serving.get() == 1)
        };
        self.shards.iter().filter(serves).count()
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

    /// Serves requests on a new thread until the process exits. If `password` is set, every path
    /// except the health checks requires it.
    ///
    /// Fails if the thread cannot be created.
    pub fn serve(self, sources: MetricSources, password: Option<Secret>) -> io::Result<()> {
        let sources = Arc::new(sources);
        let accept = move || self.accept(&sources, password.as_ref());
        thread::Builder::new().name("millrace-admin".to_owned()).spawn(accept).map(drop)
    }

    fn accept(self, sources: &Arc<MetricSources>, password: Option<&Secret>) {
        let open = Arc::new(AtomicUsize::new(0));
        let mut failed_before = false;
        loop {
            let stream = match self.listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) => {
                    // Only the first of consecutive failures is logged.
                    if !failed_before {
                        tracing::warn!(target: target::ADMIN, %error, "cannot accept a connection on the admin port");
                    }
                    failed_before = true;
                    thread::sleep(ACCEPT_RETRY);
                    continue;
                }
            };
            failed_before = false;
            if open.load(Ordering::Acquire) >= CONNECTIONS_MAX {
                refuse(&stream);
                continue;
            }
            open.fetch_add(1, Ordering::AcqRel);
            let (sources, guard) = (Arc::clone(sources), OpenGuard(Arc::clone(&open)));
            let password = password.cloned();
            let converse = move || {
                let _guard = guard;
                // A client that disconnects or times out is not an error of the broker.
                let _ = converse(&stream, &sources, password.as_ref());
            };
            let builder = thread::Builder::new().name("millrace-admin-client".to_owned());
            // If the thread cannot be created, the connection and the guard are dropped and the
            // loop continues.
            let _ = builder.stack_size(STACK_BYTES).spawn(converse);
        }
    }
}

/// Counts a connection until it is dropped.
struct OpenGuard(Arc<AtomicUsize>);

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Responds that there are too many connections, without blocking.
fn refuse(stream: &TcpStream) {
    let reply = Reply::unavailable("too many connections\n".to_owned());
    if stream.set_nonblocking(true).is_ok() {
        let mut stream = stream;
        let _ = stream.write(&reply.bytes());
    }
}

fn converse(
    mut stream: &TcpStream,
    sources: &MetricSources,
    password: Option<&Secret>,
) -> io::Result<()> {
    let deadline = Instant::now() + CLIENT_TIME_MAX;
    let reply = match read_head(stream, password, deadline)? {
        Some(head) => response(&head, sources),
        None => return Ok(()),
    };
    stream.set_write_timeout(Some(CLIENT_TIME_MAX))?;
    stream.write_all(&reply.bytes())?;
    stream.shutdown(std::net::Shutdown::Write)?;
    // Closing with unread bytes would reset the connection and could discard the response.
    let mut rest = [0; 4096];
    while let Some(left) = time_left(deadline) {
        stream.set_read_timeout(Some(left))?;
        if stream.read(&mut rest)? == 0 {
            break;
        }
    }
    Ok(())
}

/// Whether the bytes are a complete request head. This is the fuzzing entry point for
/// `decoders.rs`.
pub(crate) fn is_request(bytes: &[u8]) -> bool {
    let head = Head::read(bytes, Some(&Secret::new("password")));
    head == Head::Unauthorized || head.path().is_ok()
}

/// Reads the request head. Returns `None` if the client disconnects before the head is complete.
fn read_head(
    mut stream: &TcpStream,
    password: Option<&Secret>,
    deadline: Instant,
) -> io::Result<Option<Head>> {
    let mut buffer = [0; HEAD_BYTES_MAX];
    let mut filled = 0;
    loop {
        let head = Head::read(&buffer[..filled], password);
        if head != Head::Partial {
            return Ok(Some(head));
        }
        if filled == buffer.len() {
            return Ok(Some(Head::TooLarge));
        }
        let Some(left) = time_left(deadline) else {
            return Ok(Some(Head::TooSlow));
        };
        stream.set_read_timeout(Some(left))?;
        match stream.read(&mut buffer[filled..]) {
            Ok(0) => return Ok(None),
            Ok(bytes) => filled += bytes,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error)
                if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) =>
            {
                return Ok(Some(Head::TooSlow));
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns the time until the deadline, or `None` if it has passed. It never returns zero, which is
/// not a valid socket timeout.
fn time_left(deadline: Instant) -> Option<Duration> {
    Some(deadline.saturating_duration_since(Instant::now())).filter(|left| !left.is_zero())
}

fn response(head: &Head, sources: &MetricSources) -> Reply {
    match head.path() {
        Ok(path) if matches!(head, Head::Bodyless(_)) => reply_of(path, sources).without_body(),
        Ok(path) => reply_of(path, sources),
        Err(reply) => reply,
    }
}

fn reply_of(target: &str, sources: &MetricSources) -> Reply {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    match path {
        "/metrics" => Reply::metrics(metrics::text(sources, query)),
        "/slowest" => Reply::json(slowest::json(sources, millrace_uring::sys::now().mono)),
        "/shards" => Reply::json(page::shards(sources)),
        "/host" => Reply::json(page::host(sources)),
        "/topics" => Reply::json(page::topics(sources)),
        "/storage" => Reply::json(page::storage(sources)),
        "/page" => Reply::page(page::PAGE.to_owned()),
        "/healthz" => health::alive(),
        "/readyz" | "/caughtup" | "/insync" => health::readiness(path, sources),
        "/" => Reply::text(
            "/metrics\n/slowest\n/healthz\n/readyz\n/page\n/shards\n/host\n/insync\n/topics\n/storage\n/caughtup\n/cluster\n".to_owned(),
        ),
        _ => console::reply(path, query, sources),
    }
}
