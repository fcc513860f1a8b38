//! `millrace log` inspects log files without a broker.
//!
//! Only `decompress` writes. The others hold one batch or block in memory at a time, and can read
//! the files of a running broker, whose last batch may then be incomplete.

mod aborted;
mod decompress;
mod files;
mod missing;
mod segment;
mod verify;

use std::path::{Path, PathBuf};

use aborted::AbortedTransactions;
use clap::{Args, Subcommand};
use files::{Directory, directories};
use millrace_cli_base::error::CliError;
use millrace_cli_base::examples;
use millrace_cli_base::output::{self, Output, grouped, table};
use millrace_engine::{BatchView, OpenBatch};
use segment::{SegmentReader, Step, base_of};
use serde_json::{Value, json};

use super::consume::{DECOMPRESSED_BYTES_MAX, record_json};

/// The subcommands of `millrace log`.
#[derive(Debug, Subcommand)]
pub enum Log {
    /// Print the batches of segments, or their records with --records.
    #[command(after_help = examples!["log dump data/orders-0 --records --from 1000 --max 10"])]
    Dump(Dump),
    /// Check batches, records, indexes, snapshots and checkpoints for corruption.
    #[command(after_help = examples!["log verify data"])]
    Verify(Verify),
    /// Turn a stopped node's compressed segments into files that Kafka and earlier versions read.
    ///
    /// Turn millrace.segment.compression off before you stop the node. The command checks the free
    /// space first, and can be interrupted and repeated.
    #[command(after_help = examples!["log decompress /disk1/data /disk2/data"])]
    Decompress(decompress::Decompress),
}

/// The arguments of `millrace log dump`.
#[derive(Debug, Args)]
pub struct Dump {
    /// A `.log` file, a partition directory or a data directory.
    path: PathBuf,
    /// Print the records instead of the batches.
    #[arg(short, long)]
    records: bool,
    /// With --records, also print the records of aborted transactions.
    #[arg(long, requires = "records")]
    aborted: bool,
    /// Start at the first batch (with --records, the first record) at or after this offset.
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    from: i64,
    /// Stop after N batches per partition.
    #[arg(short = 'n', long, value_name = "N")]
    max: Option<u64>,
    /// Print JSON, one line per batch or record.
    #[arg(long)]
    json: bool,
}

/// The arguments of `millrace log verify`.
#[derive(Debug, Args)]
pub struct Verify {
    /// A `.log` file, a partition directory or a data directory.
    path: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Log {
    /// Runs the command.
    pub fn run(self) -> Result<(), CliError> {
        match self {
            Self::Dump(dump) => dump.run(),
            Self::Verify(verify) => verify.run(),
            Self::Decompress(decompress) => decompress.run(),
        }
    }
}

/// The columns of the batch table.
const COLUMNS: [&str; 11] = [
    "position",
    "base_offset",
    "last_offset",
    "records",
    "bytes",
    "codec",
    "max_timestamp",
    "producer_id",
    "base_sequence",
    "kind",
    "crc",
];

/// The table is printed in parts of at most this many rows.
const ROWS_MAX: usize = 1000;

impl Dump {
    fn run(self) -> Result<(), CliError> {
        let mut damage = Vec::new();
        for directory in directories(&self.path)? {
            let omitted = if self.records && !self.aborted {
                AbortedTransactions::read(&directory.path)?
            } else {
                AbortedTransactions::default()
            };
            let mut remaining = self.max.unwrap_or(u64::MAX);
            for (index, path) in directory.segments.iter().enumerate() {
                // A segment's records end where the next segment begins.
                let next = directory.segments.get(index + 1).map(|next| base_of(next));
                if remaining > 0 && next.is_none_or(|next| next > self.from) {
                    self.dump_segment(path, &omitted, &mut remaining, &mut damage)?;
                }
            }
        }

        let Some(first) = damage.first() else { return Ok(()) };
        let message = match damage.len() {
            1 => first.clone(),
            count => format!("{first}; and {} more", count - 1),
        };
        Err(CliError::damaged(message)
            .hint("run `millrace log verify` to see how many records are affected"))
    }

    /// Prints up to `remaining` batches of a segment, including those after a corrupt range.
    fn dump_segment(
        &self,
        path: &Path,
        omitted: &AbortedTransactions,
        remaining: &mut u64,
        damage: &mut Vec<String>,
    ) -> Result<(), CliError> {
        let out = Output::new(self.json);
        let mut reader = SegmentReader::open(path)?;
        if !self.json {
            output::line(&format!("{}  {} bytes", path.display(), grouped(reader.bytes)))?;
        }

        let mut rows: Vec<Vec<Value>> = Vec::new();
        let mut has_omitted = false;
        while *remaining > 0 {
            let (position, view) = match reader.next()? {
                Step::Batch { position, view } => (position, view),
                Step::End => break,
                Step::CorruptBlocks(blocks) => {
                    if blocks.end.is_none_or(|end| end.0 > self.from) {
                        damage.push(format!("{}: {blocks}", path.display()));
                    }
                    continue;
                }
                Step::Damage { position, problem, .. } => {
                    damage.push(format!("{} at byte {position}: {problem}", path.display()));
                    if reader.skip_damage(position)? {
                        continue;
                    }
                    break;
                }
            };
            if view.header.last_offset().0 < self.from {
                continue;
            }
            if omitted.contains(&view) {
                has_omitted = true;
                continue;
            }

            *remaining -= 1;
            if self.records {
                print_rows(out, &mut rows)?;
                if let Some(error) = print_records(path, &view, self.from)? {
                    damage.push(error);
                }
                continue;
            }
            rows.push(batch_row(position, &view));
            if self.json || rows.len() >= ROWS_MAX {
                print_rows(out, &mut rows)?;
            }
        }

        if has_omitted {
            output::warn(&format!(
                "{}: the records of aborted transactions are omitted; --aborted prints them",
                path.display()
            ));
        }
        print_rows(out, &mut rows)
    }
}

/// Prints the buffered rows as a table or as JSON lines, and empties the buffer.
fn print_rows(out: Output, rows: &mut Vec<Vec<Value>>) -> Result<(), CliError> {
    let taken = std::mem::take(rows);
    if !out.is_json() {
        return if taken.is_empty() { Ok(()) } else { output::line(&table(&COLUMNS, &taken)) };
    }
    for row in taken {
        let names = COLUMNS.iter().map(|name| (*name).to_owned());
        output::raw(output::json_line(&Value::Object(names.zip(row).collect())).as_bytes())?;
    }
    Ok(())
}

fn batch_row(position: u64, view: &BatchView<'_>) -> Vec<Value> {
    let header = &view.header;
    let kind = match (header.is_control(), header.is_transactional()) {
        (true, _) => "control",
        (false, true) => "transactional",
        (false, false) => "data",
    };
    let codec =
        header.codec().map_or_else(|id| format!("codec {id}"), |codec| codec.name().to_owned());
    let has_producer = header.producer_id.is_some();
    let producer_cell = |value: i64| if has_producer { json!(value) } else { Value::Null };

    vec![
        json!(position),
        json!(header.base_offset.0),
        json!(header.last_offset().0),
        json!(header.record_count),
        json!(view.bytes.len()),
        json!(codec),
        json!(header.max_timestamp),
        producer_cell(header.producer_id.0),
        producer_cell(header.base_sequence.into()),
        json!(kind),
        json!(if view.has_valid_crc() { "right" } else { "WRONG" }),
    ]
}

/// Prints a batch's records from an offset on. Returns a description of the corruption, if any.
fn print_records(path: &Path, view: &BatchView<'_>, from: i64) -> Result<Option<String>, CliError> {
    let directory = Directory::of(path);
    let base = view.header.base_offset;
    let damaged = |error: &dyn std::fmt::Display| {
        Ok(Some(format!("{} batch at offset {base}: {error}", path.display())))
    };
    let open = match OpenBatch::open(view, DECOMPRESSED_BYTES_MAX) {
        Ok(open) => open,
        Err(error) => return damaged(&error),
    };

    let mut text = String::new();
    for record in open.records() {
        let record = match record {
            Ok(record) => record,
            Err(error) => {
                output::raw(text.as_bytes())?;
                return damaged(&error);
            }
        };
        if record.offset.0 >= from {
            let value = record_json(&directory.topic, directory.partition, &record);
            text.push_str(&output::json_line(&value));
        }
    }
    output::raw(text.as_bytes())?;
    Ok(None)
}

impl Verify {
    fn run(self) -> Result<(), CliError> {
        let mut values = Vec::new();
        let mut problem_count = 0;
        let mut impact = verify::RecoveryImpact::default();
        let directories = directories(&self.path)?;
        if let Some(wal) = directories.first().and_then(Directory::wal) {
            output::warn(&format!(
                "{} is a write-ahead log and is not checked: after a power loss it may hold \
                 records that the segments lack, which Millrace restores at startup",
                wal.display()
            ));
        }

        // A single file cannot show that segments are missing, so it needs no checkpoints.
        let first = if self.path.is_dir() { directories.first() } else { None };
        let checkpoints = first.map(|first| missing::Checkpoints::read(&first.path.join("..")));
        for directory in directories {
            let report = verify::check_directory(&directory, checkpoints.as_ref())?;
            problem_count += report.problems.len();
            impact.add(&report.impact);
            if self.json {
                values.push(report.json());
                continue;
            }
            output::line(&report.headline())?;
            for problem in &report.problems {
                output::line(&format!("  {problem}"))?;
            }
        }

        if self.json {
            output::json(&Value::Array(values))?;
        }
        if problem_count == 0 {
            return Ok(());
        }
        Err(CliError::damaged(format!("found {problem_count} problems in {}", self.path.display()))
            .hint(impact.advice()))
    }
}
