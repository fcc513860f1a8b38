//! The process log: a `tracing` subscriber that writes text or JSON lines to standard error.
//!
//! Code emits events with the `tracing` macros and one of the [`target`] names. Once
//! [`start_writer`] has run, emitting an event only formats it and puts it on a bounded queue, so a
//! slow reader of standard error cannot block a shard. The simulator installs a subscriber of its
//! own, which copies the events into its trace.
//!
//! An event about one partition has a `partition` field. Values that differ between repeats of
//! the same event, such as a client's address, belong in other fields, because the rate limit
//! compares only the partition and the message. An event that can happen to thousands of partitions
//! or groups at once also has an `event` field, and is then summarized (`bursts.rs`).

#![forbid(unsafe_code)]

mod bursts;
mod levels;
mod recent;
mod record;
mod repeats;
pub mod target;
mod writer;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::sync::{Arc, OnceLock};

use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use writer::Writer;

pub use bursts::{BURST_LINES_MAX, Tally};
pub use levels::{LogLevel, LogLevels};
pub use recent::RecentEvent;
pub use record::{Format, Record};

/// The `millrace.logging.*` settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggingConfig {
    /// The level filter, in the syntax of `RUST_LOG`.
    pub filter: String,
    /// Whether lines are text or JSON.
    pub format: Format,
    /// How often the same message is written in one window of the rate limit; 0 means no limit.
    pub repeats_max: u32,
}

impl Default for LoggingConfig {
    fn default() -> Self {
        Self { filter: String::new(), format: Format::Text, repeats_max: 0 }
    }
}

struct ProcessLog {
    levels: Arc<LogLevels>,
    writer: Arc<Writer>,
}

static LOG: OnceLock<ProcessLog> = OnceLock::new();

/// Installs the process log. Only the first call has an effect.
///
/// Lines are written by the thread that emits them until [`start_writer`] is called.
pub fn init(config: &LoggingConfig) {
    let log = LOG.get_or_init(|| ProcessLog {
        levels: Arc::new(LogLevels::parse(&config.filter).unwrap_or_default()),
        writer: Arc::new(Writer::new(config, Box::new(std::io::stderr()))),
    });
    // This fails if a subscriber is already installed, and that one is kept.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(log));
}

/// Moves writing to a background thread, which inherits the caller's signal mask.
pub fn start_writer() -> std::io::Result<()> {
    LOG.get().map_or(Ok(()), |log| log.writer.start())
}

/// Waits until all queued lines are written, or for a few seconds if standard error is blocked.
pub fn flush() {
    if let Some(log) = LOG.get() {
        log.writer.flush();
    }
}

/// Makes a panic a line of the log, so that it has the configured format and a blocked output
/// cannot keep the process from exiting. Call this before installing a hook that aborts.
pub fn log_panics() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        // The writer thread cannot wait for itself.
        let log = match LOG.get() {
            Some(log) if name != writer::THREAD => log,
            _ => return default_hook(panic),
        };

        let mut record =
            Record::new(Level::ERROR, target::FATAL, format!("thread '{name}' {panic}"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            record.fields.push(("backtrace", backtrace.to_string().into()));
        }

        log.writer.submit(record);
        log.writer.flush();
    }));
}

/// Logs why the process exits. No filter and no full queue suppresses this line.
pub fn fatal(message: &str) {
    init(&LoggingConfig::default());
    tracing::error!(target: target::FATAL, "{message}");
    flush();
}

/// The levels of the process log, or levels without effect if the log is not installed.
pub fn levels() -> Arc<LogLevels> {
    LOG.get().map_or_default(|log| Arc::clone(&log.levels))
}

/// The latest lines at `INFO` and above, newest first. This takes a lock, so shards must not call it.
pub fn recent_events() -> Vec<RecentEvent> {
    LOG.get().map_or_default(|log| log.writer.recent_events())
}

/// The number of lines that were dropped because the queue was full or a write failed.
pub fn lines_dropped() -> u64 {
    LOG.get().map_or(0, |log| log.writer.dropped())
}

/// The number of lines that the rate limit suppressed.
pub fn lines_suppressed() -> u64 {
    LOG.get().map_or(0, |log| log.writer.suppressed())
}

impl<S: Subscriber> Layer<S> for &'static ProcessLog {
    /// `tracing` caches the result, so a disabled event costs one atomic load. [`LogLevels::set`]
    /// invalidates the cache.
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.levels.enables(metadata) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.levels.enables(metadata)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        self.writer.submit(Record::of(event));
    }
}
