//! The baselines: the least a server can do for the same bytes on the same sockets.
//!
//! | name      | for each request                                                          |
//! | --------- | ------------------------------------------------------------------------- |
//! | `sink`    | receive into a reused buffer, one write, one canned Produce response      |
//! | `crcsink` | the same, and the CRC-32C of the batch is checked before the write        |
//! | `sink-co` | the same as `sink`, but one write and one send a connection per loop turn |
//! | `syncsink`| the same as `sink-co`, and a sync between the write and the answers       |
//! | `tee`     | the same as `sink`, and other sinks get the request and answer first      |
//! | `source`  | a canned Fetch header and `sendfile` of cached bytes                      |
//! | `echo`    | the same bytes back                                                       |
//!
//! They speak just enough of the protocol that the generator cannot tell them from a broker: the
//! answer to a connection's first request is made by the codec, later ones are copies of it with
//! the correlation id put in.

mod echo;
mod frames;
mod sink;
mod source;
mod store;

pub use source::SourceOptions;
pub use store::Files;

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;

/// Which baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    /// Receive, write, answer.
    Sink,
    /// Receive, check the CRC, write, answer.
    Crcsink,
    /// As `sink`, coalesced over a turn of the loop.
    SinkCo,
    /// As `sink-co`, with a sync before the answers: group commit into one file.
    Syncsink,
    /// As `sink`, once other sinks have it, too.
    Tee,
    /// Answer with file bytes.
    Source,
    /// Answer with the request.
    Echo,
}

impl Kind {
    /// The name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sink => "sink",
            Self::Crcsink => "crcsink",
            Self::SinkCo => "sink-co",
            Self::Syncsink => "syncsink",
            Self::Tee => "tee",
            Self::Source => "source",
            Self::Echo => "echo",
        }
    }
}

/// How a baseline serves its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Loop {
    /// One thread, epoll, non-blocking sockets.
    Epoll,
    /// One thread a connection, blocking sockets. Cheaper for few busy connections.
    Threads,
    /// `echo` only: the broker's own loop around io_uring.
    Ring,
    /// `echo` only: a task a connection on one executor of glommio, in a build with that feature.
    Glommio,
}

/// What a baseline needs to run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Which one.
    pub kind: Kind,
    /// How it serves. `sink-co` has one way and ignores it.
    pub serve: Loop,
    /// The folder for its files.
    pub dir: PathBuf,
    /// How its files are used.
    pub files: Files,
    /// Record bytes of one `source` answer.
    pub fetch_bytes: u32,
    /// Ports on 127.0.0.1 that `tee` forwards to.
    pub to: Vec<u16>,
}

/// Runs a baseline on 127.0.0.1 until the process is killed. Prints `listening ADDRESS` once it
/// answers.
pub fn run(options: &Options, port: u16) -> Result<()> {
    let addr = SocketAddr::from(([127, 0, 0, 1], port));
    let has_threads = match (options.serve, options.kind) {
        (Loop::Ring, Kind::Echo) => return echo::run_ring(addr),
        (Loop::Glommio, Kind::Echo) => return echo::run_glommio(addr),
        (Loop::Ring | Loop::Glommio, _) => bail!("only echo has that loop"),
        (Loop::Epoll, _) => false,
        (Loop::Threads, _) => true,
    };
    let listener = TcpListener::bind(addr).with_context(|| format!("cannot listen on {addr}"))?;
    announce(listener.local_addr()?)?;
    match options.kind {
        Kind::Source if has_threads => source::run_threads(&listener, &SourceOptions::of(options)),
        Kind::Source => source::run_epoll(&listener, &SourceOptions::of(options)),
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
