//! `millrace produce` stores each input line as a record, exactly once and in order.
//!
//! ```text
//! lines.rs ─▶ text.rs or json.rs ─▶ sender.rs, which keeps them until they are acknowledged
//! ```

mod batch;
mod json;
mod sender;
mod text;

use std::io::{IsTerminal, stderr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use json::JsonRecord;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::key_value;
use millrace_cli_base::output::{grouped, warn};
use millrace_engine::{Codec, Header};
use millrace_text::escapes::unescape;
use millrace_text::units;
use sender::{NewRecord, Sender, Tally};
use serde_json::json;
use text::{InputFormat, split_key};

use super::lines::{Input, Lines};

/// An input file of at least this size gets a progress bar.
const LONG_INPUT_BYTES: u64 = 8 << 20;

/// The arguments of `millrace produce`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Produce {
    /// The topic name.
    topic: String,
    /// Read lines from this file instead of standard input.
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// The form of a line: plain text, or a record as `consume --json` prints it.
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = LineFormat::Text)]
    input_format: LineFormat,
    /// Send each JSON record to the partition that it names.
    #[arg(long, conflicts_with = "partition")]
    keep_partitions: bool,
    /// The separator between key and value (\t for a tab); a line without it has no key.
    #[arg(short, long, value_name = "TEXT")]
    key_separator: Option<String>,
    /// Send keys and values that equal this text as null; a null value is a tombstone in a
    /// compacted topic.
    #[arg(long, value_name = "TEXT")]
    null_marker: Option<String>,
    /// Add this header to every record; may be repeated.
    #[arg(short = 'H', long, value_name = "KEY=VALUE", value_parser = key_value)]
    header: Vec<(String, String)>,
    /// Send all records to this partition [default: by key hash, or round-robin for lines without a
    /// key].
    #[arg(short, long, value_name = "N")]
    partition: Option<i32>,
    /// The compression codec.
    #[arg(short = 'z', long, value_enum, default_value_t = Compression::None)]
    compression: Compression,
    /// The acknowledgement to wait for: none (0), the leader (1), or all in-sync replicas.
    #[arg(short, long, value_enum, default_value_t = Acks::All)]
    acks: Acks,
    /// Fail if the broker does not support idempotence. With --acks all, idempotence is used
    /// whenever it is available, so retries create no duplicates.
    #[arg(long)]
    idempotent: bool,
    /// The maximum batch size before compression; a longer line is sent in a batch of its own.
    #[arg(long, value_name = "BYTES", default_value_t = 256 << 10, value_parser = units::bytes::<usize>)]
    batch_bytes: usize,
    /// How long a batch waits for more lines, in milliseconds or with a unit, such as 1s.
    #[arg(long, value_name = "MS", default_value_t = 5, value_parser = units::millis::<u64>)]
    linger: u64,
    /// How long a record is retried while brokers are unavailable, in milliseconds or with a unit.
    #[arg(long, value_name = "MS", default_value_t = 120_000, value_parser = units::millis::<u64>)]
    delivery_timeout: u64,
    /// The maximum number of unacknowledged requests per broker.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=64))]
    in_flight: u8,
    #[command(flatten)]
    common: Common,
}

const EXAMPLES: &str = "\
Examples:
  millrace produce logs < app.log            each line becomes a record
  ./batch-job | millrace produce logs        continues across broker restarts
  millrace produce users -f users.tsv -k '\\t'    the first column is the key
  echo 'anna=' | millrace produce users -k = --null-marker ''    sends a tombstone
  zcat old.gz | millrace produce logs -z zstd
  millrace produce copy --input-format json < dump.jsonl    reads the output of consume --json

Lines end in LF, in CR LF if the first one does, or in CR if the input has no LF. Exit status 1 means
that lines were rejected; standard error lists them.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LineFormat {
    Text,
    Json,
}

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

/// The line counts that the signal thread reports when a second signal ends the process.
#[derive(Debug, Default)]
struct Progress {
    read: AtomicU64,
    settled: AtomicU64,
}

/// Converts lines to records and passes them to the sender.
struct Import<'a> {
    options: &'a Produce,
    /// The headers of `--header`.
    headers: Vec<Header<'a>>,
    separator: Vec<u8>,
    null_marker: Option<Vec<u8>>,
    format: InputFormat,
    /// The number of lines read so far.
    lines: u64,
    /// The number of blank lines between JSON records.
    skipped: u64,
    keyless: u64,
    progress: Arc<Progress>,
}

impl Produce {
    /// Runs the command.
    pub fn run(self) -> Result<(), CliError> {
        if self.idempotent && self.acks != Acks::All {
            return Err(CliError::usage("--idempotent needs --acks all"));
        }
        let is_json = self.input_format == LineFormat::Json;
        if is_json && (self.key_separator.is_some() || self.null_marker.is_some()) {
            return Err(CliError::usage(
                "--key-separator and --null-marker need --input-format text",
            ));
        }
        if self.keep_partitions && !is_json {
            return Err(CliError::usage("--keep-partitions needs --input-format json"));
        }

        let started = Instant::now();
        let progress = Arc::new(Progress::default());
        let counts = Arc::clone(&progress);
        let lines = Lines::open(self.file.as_deref(), move || {
            let read = counts.read.load(Ordering::Relaxed);
            let settled = counts.settled.load(Ordering::Relaxed);
            let unsettled = grouped(read.saturating_sub(settled));
            warn(&format!("interrupted: {unsettled} lines were read but not acknowledged"));
        })?;

        let cluster = self.common.connect()?;
        // Wait for the first line, so that an empty input does not auto-create the topic.
        let first = lines.next(None)?;
        if matches!(first, Input::End) {
            return self.print_summary(&Tally::default(), started.elapsed());
        }

        let headers = self
            .header
            .iter()
            .map(|(key, value)| Header { key: key.as_bytes(), value: Some(value.as_bytes()) });
        let mut import = Import {
            options: &self,
            headers: headers.collect(),
            separator: unescape(self.key_separator.as_deref().unwrap_or_default()),
            null_marker: self.null_marker.as_deref().map(unescape),
            format: InputFormat::default(),
            lines: 0,
            skipped: 0,
            keyless: 0,
            progress,
        };
        let first = import.detect_format(first)?;

        let mut sender = Sender::new(&self, cluster)?;
        let bar = bar(&lines);
        let result = import.pump(&mut sender, first, &lines, &bar).and_then(|()| sender.finish());
        bar.finish_and_clear();

        if import.keyless > 0 {
            let keyless = grouped(import.keyless);
            let separator = self.key_separator.as_deref().unwrap_or_default();
            warn(&format!("{keyless} lines contain no '{separator}' and were sent without a key"));
        }
        self.print_summary(&sender.tally, started.elapsed())?;
        result.map_err(|error| import.add_progress_hint(&sender, error))?;
        import.check_complete(&sender.tally, &lines)
    }

    fn print_summary(&self, tally: &Tally, elapsed: Duration) -> Result<(), CliError> {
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
        self.common.output().json_or_text(&value, &text)
    }
}

impl Import<'_> {
    /// Detects the encoding and the line endings from the first block, and removes a byte order
    /// mark.
    fn detect_format(&mut self, first: Input) -> Result<Input, CliError> {
        let Input::Lines(mut block) = first else { return Ok(first) };
        let (format, bom_bytes) = InputFormat::detect(&block)?;
        if let Some(text) = format.warning() {
            warn(text);
        }

        self.format = format;
        block.drain(..bom_bytes);

        if self.options.input_format == LineFormat::Text
            && block.starts_with(br#"{"topic":"#)
            && format.lines(&block).next().is_some_and(|line| JsonRecord::parse(line).is_ok())
        {
            warn(
                "each line is stored as a value; to restore the records that `consume --json` \
                 printed, use --input-format json",
            );
        }
        Ok(Input::Lines(block))
    }

    /// Passes the input to the sender until it ends.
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
                    self.send_block(sender, &block)?;
                    bar.inc(block.len() as u64);
                }
                Input::TooLong { bytes } => {
                    self.lines += 1;
                    sender.refuse(self.lines, bytes, "the line exceeds the maximum request size");
                }
                // No input is ready, so wait for a response instead.
                Input::TimedOut if sender.is_awaiting() => sender.advance()?,
                Input::TimedOut => {}
                Input::End => return Ok(()),
            }

            sender.send_due()?;
            let settled = sender.tally.records + sender.tally.refused + self.skipped;
            self.progress.settled.store(settled, Ordering::Relaxed);

            // The wait for input must delay neither a response nor a batch whose linger time ends.
            let timeout = if sender.is_awaiting() {
                Some(Duration::ZERO)
            } else {
                sender.due().map(|due| due.saturating_duration_since(Instant::now()))
            };
            input = lines.next(timeout)?;
        }
    }

    fn send_block(&mut self, sender: &mut Sender<'_>, block: &[u8]) -> Result<(), CliError> {
        let now_ms = millrace_cli_base::now_ms();
        for line in self.format.lines(block) {
            self.lines += 1;
            match self.options.input_format {
                LineFormat::Text => self.send_text(sender, line, now_ms)?,
                LineFormat::Json if line.trim_ascii().is_empty() => self.skipped += 1,
                LineFormat::Json => self.send_json(sender, line, now_ms)?,
            }
        }
        self.progress.read.store(self.lines, Ordering::Relaxed);
        Ok(())
    }

    fn send_text(
        &mut self,
        sender: &mut Sender<'_>,
        line: &[u8],
        now_ms: i64,
    ) -> Result<(), CliError> {
        let (key, value) = split_key(line, &self.separator);
        if key.is_none() && !self.separator.is_empty() {
            self.keyless += 1;
        }

        let is_null = |part: &[u8]| self.null_marker.as_deref() == Some(part);
        sender.append(NewRecord {
            line: self.lines,
            slot: None,
            timestamp: now_ms,
            key: key.filter(|key| !is_null(key)),
            value: if is_null(value) { None } else { Some(value) },
            headers: &self.headers,
        })
    }

    /// Sends the record that a line describes. An invalid line is counted as rejected.
    fn send_json(&self, sender: &mut Sender<'_>, line: &[u8], now_ms: i64) -> Result<(), CliError> {
        let record = match JsonRecord::parse(line) {
            Ok(record) => record,
            Err(error) => {
                sender.refuse(self.lines, line.len() as u64, &error.to_string());
                return Ok(());
            }
        };

        let mut slot = None;
        if self.options.keep_partitions {
            slot = record.partition.and_then(|index| sender.slot_of(index));
            if slot.is_none() {
                sender.refuse(self.lines, line.len() as u64, "it names no partition of this topic");
                return Ok(());
            }
        }

        let headers: Vec<_> = record.headers().chain(self.headers.iter().copied()).collect();
        sender.append(NewRecord {
            line: self.lines,
            slot,
            timestamp: record.timestamp.unwrap_or(now_ms),
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers: &headers,
        })
    }

    /// Adds to an error how far the input was acknowledged.
    fn add_progress_hint(&self, sender: &Sender<'_>, error: CliError) -> CliError {
        let Tally { records, refused, .. } = sender.tally;
        let unsettled = self.lines.saturating_sub(records + refused + self.skipped);
        let first = sender.first_unsettled().unwrap_or(self.lines + 1);
        error.hint(format!(
            "{} records were acknowledged; {} lines were read but not acknowledged, starting at \
             line {}",
            grouped(records),
            grouped(unsettled),
            grouped(first)
        ))
    }

    /// Fails unless the whole input was stored.
    fn check_complete(&self, tally: &Tally, lines: &Lines) -> Result<(), CliError> {
        if let Some(first) = &tally.first_refusal {
            let refused = grouped(tally.refused);
            let total = grouped(self.lines);
            return Err(CliError::refused(format!("{refused} of {total} lines were rejected"))
                .hint(format!("first error: {first}")));
        }

        // A signal is the normal end of a stream, unless it arrives in the middle of a line.
        let is_stream_between_lines = lines.unfinished_bytes() == 0 && lines.bytes.is_none();
        if !lines.is_stopped() || is_stream_between_lines {
            return Ok(());
        }

        let next = grouped(self.lines + 1);
        let rest = match lines.bytes {
            Some(_) => format!("the file was not read from line {next} on"),
            None => format!("line {next} was incomplete and was not sent"),
        };
        Err(CliError::refused(format!("stopped by a signal: {rest}")))
    }
}

/// Returns the progress bar, which is visible only for a large file and on a terminal.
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
