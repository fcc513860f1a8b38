//! Baseline servers, which do the minimum work for the same bytes on the same sockets. [`Kind`]
//! lists them.
//!
//! They implement just enough of the protocol that the load generator cannot tell them from a
//! broker. Except in `relay`, only the response to a connection's first request is encoded, and
//! later responses are copies with a new correlation ID.

mod echo;
mod frames;
mod relay;
mod sink;
mod source;
mod store;

pub(crate) use source::SourceOptions;
pub use store::Files;

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;

/// The kind of baseline server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Receives each request into a reused buffer, writes it and sends a canned Produce response.
    Sink,
    /// Like `sink`, but verifies the batch's CRC-32C before the write.
    Crcsink,
    /// Like `sink`, but with one write and one send per connection and event loop iteration.
    SinkCo,
    /// Like `sink-co`, with an fsync before the responses: group commit into one file.
    Syncsink,
    /// Like `sink`, but forwards each request to other sinks and waits for their responses first.
    Tee,
    /// Responds with a canned Fetch header and cached file data, using `sendfile`.
    Source,
    /// Sends each request back.
    Echo,
    /// Writes each partition to a file, and sends new batches to long-polling consumers.
    Relay,
}

impl Kind {
    /// Returns the name used on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sink => "sink",
            Self::Crcsink => "crcsink",
            Self::SinkCo => "sink-co",
            Self::Syncsink => "syncsink",
            Self::Tee => "tee",
            Self::Source => "source",
            Self::Echo => "echo",
            Self::Relay => "relay",
        }
    }
}

/// The event loop of a baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Loop {
    /// One thread with epoll and non-blocking sockets.
    Epoll,
    /// One thread per connection with blocking sockets, which is cheaper for a few busy
    /// connections.
    Threads,
    /// The broker's io_uring event loop (`echo` only).
    Ring,
    /// One glommio task per connection (`echo` only; needs the `glommio` feature).
    Glommio,
}

/// The configuration of a baseline.
#[derive(Clone, Debug)]
pub struct Options {
    /// The kind of baseline.
    pub kind: Kind,
    /// The event loop. `sink-co` has its own and ignores this.
    pub serve: Loop,
    /// The directory for the baseline's files.
    pub dir: PathBuf,
    /// How the baseline reuses its files.
    pub files: Files,
    /// The record bytes in each `source` response.
    pub fetch_bytes: u32,
    /// Ports on 127.0.0.1 that `tee` forwards to.
    pub to: Vec<u16>,
}

/// Runs a baseline on 127.0.0.1 until the process is killed. It prints `listening ADDRESS` when it
/// is ready.
pub fn run(options: &Options, port: u16) -> Result<()> {
    let addr = SocketAddr::from(([127, 0, 0, 1], port));
    let has_threads = match (options.serve, options.kind) {
        (Loop::Ring, Kind::Echo) => return echo::run_ring(addr),
        (Loop::Glommio, Kind::Echo) => return echo::run_glommio(addr),
        (Loop::Ring | Loop::Glommio, _) => bail!("only the echo baseline supports this event loop"),
        (Loop::Epoll, _) => false,
        (Loop::Threads, _) => true,
    };

    let listener = TcpListener::bind(addr).with_context(|| format!("cannot listen on {addr}"))?;
    announce(listener.local_addr()?)?;

    match options.kind {
        Kind::Source if has_threads => source::run_threads(&listener, &SourceOptions::of(options)),
        Kind::Source => source::run_epoll(&listener, &SourceOptions::of(options)),
        Kind::Relay => relay::run(&listener, &options.dir),
        Kind::Tee => sink::run_epoll(&listener, options),
        Kind::SinkCo | Kind::Syncsink => sink::run_coalesced(&listener, options),
        Kind::Sink | Kind::Crcsink | Kind::Echo if has_threads => {
            sink::run_threads(&listener, options)
        }
        Kind::Sink | Kind::Crcsink | Kind::Echo => sink::run_epoll(&listener, options),
    }
}

fn announce(addr: SocketAddr) -> std::io::Result<()> {
    let mut out = std::io::stdout();
    writeln!(out, "listening {addr}")?;
    out.flush()
}
