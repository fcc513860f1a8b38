//! `millrace produce`: lines become records, each of them once and in order.
//!
//! ```text
//! lines.rs ─▶ text.rs ─▶ sender.rs, which keeps them until they are acknowledged
//! ```

mod batch;
mod sender;
mod text;

use std::io::{IsTerminal, stderr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use millrace_engine::Codec;
use serde_json::json;

use super::error::CliError;
use super::lines::{Input, Lines};
use super::output::{grouped, warn};
use super::{Common, key_value};
use millrace_text::escapes::unescape;
use sender::{Sender, Tally};
use text::{Saved, split_key};

/// Input from this size on is long: it gets a progress bar.
const LONG_INPUT_BYTES: u64 = 8 << 20;

/// See the file's head.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Produce {
    /// The topic.
    topic: String,
    /// Read lines from here instead of standard input.
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// What stands between key and value, \t for a tab; a line without it has no key.
    #[arg(short, long, value_name = "TEXT")]
    key_separator: Option<String>,
    /// Keys and values that are this text are null; a key with the value null is deleted from a
    /// compacted topic.
    #[arg(long, value_name = "TEXT")]
    null_marker: Option<String>,
    /// A header of every record; may be repeated.
    #[arg(short = 'H', long, value_name = "KEY=VALUE", value_parser = key_value)]
    header: Vec<(String, String)>,
    /// Send all to this partition; otherwise keys decide, and lines without keys go round.
    #[arg(short, long, value_name = "N")]
    partition: Option<i32>,
    /// How batches are packed.
    #[arg(short = 'z', long, value_enum, default_value_t = Compression::None)]
    compression: Compression,
    /// What the broker answers for: nothing, its own copy, or all copies in sync.
    #[arg(short, long, value_enum, default_value_t = Acks::All)]
    acks: Acks,
    /// Refuse a broker that cannot number batches; with --acks all they are numbered where it can,
    /// so that one that is sent twice is stored once.
    #[arg(long)]
    idempotent: bool,
    /// Bytes of records a batch gathers; a line that is longer goes alone.
    #[arg(long, value_name = "BYTES", default_value_t = 256 << 10)]
    batch_bytes: usize,
    /// How long a batch waits for more lines, ms.
    #[arg(long, value_name = "MS", default_value_t = 5)]
    linger: u64,
    /// How long a line may wait for its acknowledgement while brokers are away, ms.
    #[arg(long, value_name = "MS", default_value_t = 120_000)]
    delivery_timeout: u64,
    /// Requests under way to each broker.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=64))]
    in_flight: u8,
    #[command(flatten)]
    common: Common,
}

const EXAMPLES: &str = "\
Examples:
  millrace produce logs < app.log            each line becomes a record
  tail -F app.log | millrace produce logs    goes on when the broker is restarted
  millrace produce users -f users.tsv -k '\\t'    the first column is the key
  echo 'anna=' | millrace produce users -k = --null-marker ''    forgets a key
  zcat old.gz | millrace produce logs -z zstd

Lines end in LF, in CR LF if the first one does, or in CR if the input has no LF. Exit status 1 means
that lines were refused; each is named on standard error.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Compression {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl Compression {
    const fn codec(self) -> Codec {
        match self {
            Self::None => Codec::None,
            Self::Gzip => Codec::Gzip,
            Self::Snappy => Codec::Snappy,
            Self::Lz4 => Codec::Lz4,
            Self::Zstd => Codec::Zstd,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Acks {
    #[value(name = "0")]
    Nothing,
    #[value(name = "1")]
    Leader,
    All,
}

impl Acks {
    const fn code(self) -> i16 {
        match self {
            Self::Nothing => 0,
            Self::Leader => 1,
            Self::All => -1,
        }
    }
}

/// What the thread that waits for signals can tell at the very end.
#[derive(Debug, Default)]
struct Progress {
    read: AtomicU64,
    settled: AtomicU64,
}

/// Lines on their way to the sender.
struct Import {
    separator: Vec<u8>,
    null_marker: Option<Vec<u8>>,
    saved: Saved,
    /// Lines so far.
    lines: u64,
    keyless: u64,
    progress: Arc<Progress>,
}

impl Produce {
    /// Does it.
    pub(super) fn run(self) -> Result<(), CliError> {
        if self.idempotent && self.acks != Acks::All {
            return Err(CliError::usage("--idempotent needs --acks all"));
        }
        let begun = Instant::now();
        let progress = Arc::new(Progress::default());
        let seen = Arc::clone(&progress);
        let lines = Lines::open(self.file.as_deref(), move || {
            let [read, settled] = [&seen.read, &seen.settled].map(|it| it.load(Ordering::Relaxed));
            let unsettled = grouped(read.saturating_sub(settled));
            warn(&format!("stopped: {unsettled} lines that were read are not acknowledged"));
        })?;
        let cluster = self.common.connect()?;
        // A topic may be made for the first line, but not for an input that has none.
        let first = lines.next(None)?;
        if matches!(first, Input::End) {
            return self.summary(&Tally::default(), begun.elapsed());
        }
        let mut import = Import {
            separator: unescape(self.key_separator.as_deref().unwrap_or_default()),
            null_marker: self.null_marker.as_deref().map(unescape),
            saved: Saved::default(),
            lines: 0,
            keyless: 0,
            progress,
        };
        let first = import.look(first)?;
        let mut sender = Sender::new(&self, cluster)?;
        let bar = bar(&lines);
        let done = import.pump(&mut sender, first, &lines, &bar).and_then(|()| sender.finish());
        bar.finish_and_clear();
        if import.keyless > 0 {
            let (keyless, separator) = (grouped(import.keyless), &self.key_separator);
            let separator = separator.as_deref().unwrap_or_default();
            warn(&format!("{keyless} lines have no '{separator}' and so no key"));
        }
        self.summary(&sender.tally, begun.elapsed())?;
        done.map_err(|error| import.unfinished(&sender, error))?;
        import.check(&sender.tally, &lines)
    }

    fn summary(&self, tally: &Tally, elapsed: Duration) -> Result<(), CliError> {
        let value = json!({
            "topic": self.topic,
            "records": tally.records,
            "refused": tally.refused,
            "batches": tally.batches,
            "batch_bytes": tally.bytes,
            "ms": u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX),
        });
        let text = format!(
            "{} records in {} batches to {}, {} bytes on the wire, {:.2} s",
            grouped(tally.records),
            grouped(tally.batches),
            self.topic,
            grouped(tally.bytes),
            elapsed.as_secs_f64()
        );
        self.common.output().either(&value, &text)
    }
}

impl Import {
    /// Learns from the first lines how the text was saved.
    fn look(&mut self, first: Input) -> Result<Input, CliError> {
        let Input::Lines(mut block) = first else { return Ok(first) };
        let (saved, mark) =
            Saved::look(&block).map_err(|(what, hint)| CliError::refused(what).hint(hint))?;
        if let Some(text) = saved.warning() {
            warn(text);
        }
        self.saved = saved;
        block.drain(..mark);
        Ok(Input::Lines(block))
    }

    fn pump(
        &mut self,
        sender: &mut Sender<'_>,
        first: Input,
        lines: &Lines,
        bar: &ProgressBar,
    ) -> Result<(), CliError> {
        let mut input = first;
        loop {
            match input {
                Input::Lines(block) => {
                    self.take(sender, &block)?;
                    bar.inc(block.len() as u64);
                }
                Input::TooLong { bytes } => {
                    self.lines += 1;
                    sender.refuse(self.lines, bytes, "no broker takes a line that long");
                }
                // Nothing else is to be done: time for an answer.
                Input::Quiet if sender.is_awaiting() => sender.advance()?,
                Input::Quiet => {}
                Input::End => return Ok(()),
            }
            sender.send_due()?;
            let settled = sender.tally.records + sender.tally.refused;
            self.progress.settled.store(settled, Ordering::Relaxed);
            let timeout = if sender.is_awaiting() {
                Some(Duration::ZERO)
            } else {
                sender.due().map(|due| due.saturating_duration_since(Instant::now()))
            };
            input = lines.next(timeout)?;
        }
    }

    fn take(&mut self, sender: &mut Sender<'_>, block: &[u8]) -> Result<(), CliError> {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now_ms = i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX);
        for line in self.saved.lines(block) {
            self.lines += 1;
            let (key, value) = split_key(line, &self.separator);
            if key.is_none() && !self.separator.is_empty() {
                self.keyless += 1;
            }
            let is_given = |part: &&[u8]| self.null_marker.as_deref() != Some(*part);
            let record = (key.filter(is_given), Some(value).filter(is_given));
            sender.gather(self.lines, now_ms, record)?;
        }
        self.progress.read.store(self.lines, Ordering::Relaxed);
        Ok(())
    }

    /// An error that ended the import, with where it ended.
    fn unfinished(&self, sender: &Sender<'_>, error: CliError) -> CliError {
        let Tally { records, refused, .. } = sender.tally;
        let left = self.lines.saturating_sub(records + refused);
        let first = sender.first_unsettled().unwrap_or(self.lines + 1);
        error.hint(format!(
            "{} records are acknowledged; {} lines that were read are not, the first is line {}",
            grouped(records),
            grouped(left),
            grouped(first)
        ))
    }

    /// Whether all that there was is stored.
    fn check(&self, tally: &Tally, lines: &Lines) -> Result<(), CliError> {
        if let Some(first) = &tally.first_refusal {
            let (refused, all) = (grouped(tally.refused), grouped(self.lines));
            return Err(CliError::refused(format!("{refused} of {all} lines were refused"))
                .hint(format!("the first: {first}")));
        }
        let unfinished = lines.unfinished_bytes();
        if !lines.is_stopped() || unfinished == 0 && lines.bytes.is_none() {
            return Ok(());
        }
        let next = grouped(self.lines + 1);
        let rest = match lines.bytes {
            Some(_) => format!("the file from line {next} on was not read"),
            None => format!("line {next} had no end yet and was not sent"),
        };
        Err(CliError::refused(format!("stopped by a signal: {rest}")))
    }
}

/// How far it is, for people who wait.
fn bar(lines: &Lines) -> ProgressBar {
    let is_long = lines.bytes.is_some_and(|bytes| bytes >= LONG_INPUT_BYTES);
    if !(is_long && stderr().is_terminal()) {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(lines.bytes.unwrap_or(0));
    let template = "{wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {eta}";
    bar.set_style(
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()),
    );
    bar
}
