//! `millrace consume` prints records as lines.
//!
//! It reads each partition from `--from` to the end offset at the time the command started. With `--follow` it keeps
//! reading, across broker restarts and including partitions that are added. Only `--group` and `--share` store progress.

mod filter;
mod format;
mod group;
mod order;
mod position;
mod reader;
mod share;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use filter::Filter;
pub(super) use format::record_json;
use group::Membership;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::isolation::Isolation;
use millrace_cli_base::start::Start;
use millrace_collections::SharedSort as _;
use millrace_text::pattern::{DEFAULT_COMPILED_BYTES_MAX, compile_anchored};
use millrace_uring::sys::{block_stop_signals, wait_stop_signal};
use order::OrderWarning;
use reader::Reader;
use regex::Regex;

/// The broker holds a fetch for this long if there are no records.
const WAIT_MS: i32 = 500;
/// A batch may decompress to at most this size.
pub(super) const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;
/// Signals within this time count as one. `timeout` signals both the command and its process group.
const SAME_SIGNAL: Duration = Duration::from_millis(250);

const EXAMPLES: &str = "\
Examples:
  millrace consume logs                          print all records and exit
  millrace consume logs --follow --from end      print new records as they arrive
  millrace consume logs --from -10               print the last ten records of each partition
  millrace consume logs --from -1h               print the records of the last hour
  millrace consume logs --from 2026-01-31T12:00:00Z -n 100
  millrace consume logs --time-from -1h --time-until -30m    select by each record's own time
  millrace consume logs --grep '(?i)timeout' --format '{time} {value}\\n'
  millrace consume orders --isolation read_uncommitted    also print aborted and open transactions
  millrace consume logs audit --group archive    continue where the group stopped, and commit
  millrace consume --regex 'logs-.*' --format '{topic}: {value}\\n'
  millrace consume jobs --share workers          take records from a queue, with other workers
  millrace consume users --format '{key}\\t{value}\\n'";

/// The arguments of `millrace consume`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Consume {
    /// The topic names.
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Treat the names as Java regular expressions, which are matched against whole topic names once, at the start.
    #[arg(long)]
    regex: bool,
    /// Join this consumer group, and commit the offsets of printed records. --from then applies only to
    /// partitions without a committed offset.
    #[arg(short, long, conflicts_with_all = ["partition", "share"], value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Where to start: beginning, end, OFFSET, -N for the last N records of each partition,
    /// -1h for an hour ago, @MILLISECONDS since 1970, or 2026-01-31T12:00:00Z.
    #[arg(long, value_name = "WHERE", default_value = "beginning", allow_hyphen_values = true)]
    from: Start,
    /// Stop before this position, which is written as for --from. For both, a time selects the
    /// first record that has reached it, so records that arrived late need --time-from and --time-until.
    #[arg(long, value_name = "WHERE", default_value = "end", allow_hyphen_values = true, conflicts_with_all = ["follow", "share"])]
    until: Start,
    #[command(flatten)]
    filter: Filter,
    /// Read only this partition; may be repeated.
    #[arg(short, long, value_name = "N")]
    partition: Vec<i32>,
    /// Stop after N records.
    #[arg(short = 'n', long, value_name = "N")]
    max: Option<u64>,
    /// Keep waiting for new records.
    #[arg(short, long)]
    follow: bool,
    /// The output format of each record. Placeholders: {topic} {partition} {offset} {timestamp}
    /// {time} {key} {value} {headers}, \n, \t.
    #[arg(long, value_name = "TEXT", default_value = "{value}\\n")]
    format: String,
    /// The isolation level; overrides the isolation.level property [default: read_committed].
    #[arg(long, alias = "isolation-level", value_enum, value_name = "LEVEL", ignore_case = true)]
    isolation: Option<Isolation>,
    /// Join this share group, and accept each record after printing it. Runs until --max or a signal.
    /// A new group starts at the end, unless its share.auto.offset.reset says otherwise.
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["from", "partition", "isolation"])]
    share: Option<String>,
    #[command(flatten)]
    common: Common,
    #[arg(skip)]
    order_warning: OrderWarning,
}

impl Consume {
    /// Runs the command.
    pub fn run(mut self) -> Result<(), CliError> {
        self.filter.check()?;
        let patterns = if self.regex { Some(whole_name_patterns(&self.topics)?) } else { None };

        let properties = self.common.properties()?;
        // A share group has its own isolation level, so the property stays unused and causes a warning.
        let isolation = if self.share.is_some() {
            Isolation::ReadUncommitted
        } else if let Some(isolation) = self.isolation {
            isolation
        } else {
            Isolation::of(&properties)?
        };
        let member =
            self.group.as_ref().map(|name| group::member(name, &properties)).transpose()?;
        let mut cluster = self.common.connect_with(&properties)?;

        if let Some(patterns) = patterns {
            let topics =
                cluster.metadata(None)?.topics.into_iter().filter(|topic| !topic.is_internal);
            self.topics = topics
                .filter_map(|topic| topic.name)
                .filter(|name| patterns.iter().any(|pattern| pattern.is_match(name)))
                .collect();
            if self.topics.is_empty() {
                return Err(CliError::refused("no topic matches")
                    .hint("a pattern must match the whole name, as 'logs.*' does"));
            }
        }
        self.topics.sort_shared();
        self.topics.dedup();

        if let Some(group) = &self.share {
            return share::run(&self, group, cluster);
        }
        let Some((name, member)) = self.group.as_ref().zip(member) else {
            return Reader::new(&self, isolation, cluster)?.read_alone();
        };

        let reader = Reader::new(&self, isolation, cluster.connect_again()?)?;
        // The heartbeat thread inherits the signal mask.
        let is_stopped = watch_signals()?;
        let group = Membership::start(name, member, cluster);
        let read = reader.read_in_group(&group, is_stopped);
        let closed = group.close();

        // Only the read error is returned, so the other one is printed here.
        if let (Err(_), Err(error)) = (&read, &closed) {
            error.report();
        }
        read.and(closed)
    }
}

/// Compiles regular expressions so that they match only whole names.
fn whole_name_patterns(patterns: &[String]) -> Result<Vec<Regex>, CliError> {
    patterns
        .iter()
        .map(|pattern| compile_anchored(pattern, DEFAULT_COMPILED_BYTES_MAX))
        .collect::<Result<_, _>>()
        .map_err(|reason| CliError::usage(format!("--regex: {reason}")))
}

/// Returns a flag that the first stop signal sets. A later one ends the process.
fn watch_signals() -> Result<Arc<AtomicBool>, CliError> {
    block_stop_signals()
        .map_err(|error| CliError::refused(format!("cannot block signals: {error}")))?;

    let is_stopped = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_stopped);
    std::thread::spawn(move || {
        let mut first_signal_at = None;
        while wait_stop_signal().is_ok() {
            flag.store(true, Ordering::Relaxed);
            // Signals in quick succession count as one, because `timeout` sends two.
            if first_signal_at.get_or_insert_with(Instant::now).elapsed() > SAME_SIGNAL {
                std::process::exit(1);
            }
        }
    });
    Ok(is_stopped)
}
