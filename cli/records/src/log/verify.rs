//! Checks that a partition's files are valid and consistent with each other.
//!
//! Batches must be contiguous in the file, with increasing offsets, valid CRCs and the declared
//! records. An offset index entry must point to a batch at or before its offset. No record up to a
//! time index entry may have a later timestamp than the entry. Snapshots must have valid CRCs, and
//! checkpoints and `partition.metadata` must parse. Each aborted transaction needs its entry in a
//! `.txnindex`, and no segment may be missing (`missing.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use millrace_cli_base::error::CliError;
use millrace_cli_base::output::grouped;
use millrace_cli_base::segments::compressed_name;
use millrace_collections::SharedSort as _;
use millrace_engine::checkpoint_file::{LEADER_EPOCH_FILE, read_epochs};
use millrace_engine::partition_metadata::{PARTITION_METADATA_FILE, read_partition_metadata};
use millrace_engine::segment::{
    OFFSET_INDEX_SUFFIX, SNAPSHOT_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX, file_name,
    parse_file_name,
};
use millrace_engine::txn_index::{AbortFinder, ENTRY_BYTES};
use millrace_engine::{AbortedTxn, BatchView, Offset, OpenBatch, producer_snapshot};
use serde_json::{Value, json};

use super::files::Directory;
use super::missing::{Checkpoints, Gaps};
use super::segment::{SegmentReader, Step, base_of};
use crate::consume::DECOMPRESSED_BYTES_MAX;

/// At most this many problems are reported for one directory.
const PROBLEMS_MAX: usize = 100;
/// These are the entry sizes of the offset index and the time index, as in `engine/src/index.rs`.
const OFFSET_ENTRY_BYTES: usize = 8;
const TIME_ENTRY_BYTES: usize = 12;

/// The result of checking one partition directory.
#[derive(Debug, Default)]
pub(super) struct Report {
    name: String,
    segments: usize,
    batches: u64,
    records: u64,
    bytes: u64,
    first_offset: Option<i64>,
    next_offset: i64,
    /// One line of text for each problem.
    pub(super) problems: Vec<String>,
    pub(super) impact: RecoveryImpact,
    /// The invalid range that no valid batch has followed yet.
    tail: Option<Tail>,
    gaps: Gaps,
    abort_finder: AbortFinder,
    /// The offsets of the current segment's markers that abort records.
    aborts: BTreeSet<Offset>,
    /// The positions of the current segment's corrupt blocks.
    unreadable: Vec<Range<u64>>,
}

/// Invalid bytes at the end of what has been read.
#[derive(Clone, Copy, Debug)]
struct Tail {
    bytes: u64,
    /// The number of records that batch headers in those bytes declare.
    records: u64,
}

/// What a broker would do with the corrupt segments at startup.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecoveryImpact {
    /// The size of the incomplete batches at the ends of logs, which startup truncates.
    torn_bytes: u64,
    /// The number of records that batch headers in those bytes declare.
    torn_records: u64,
    /// The number of corrupt ranges that are followed by valid records.
    holes: u64,
    /// The number of records after those ranges.
    records_after_holes: u64,
    /// Whether records or entries of a transaction index are missing.
    is_incomplete: bool,
}

impl RecoveryImpact {
    pub(super) fn add(&mut self, other: &Self) {
        self.torn_bytes += other.torn_bytes;
        self.torn_records += other.torn_records;
        self.holes += other.holes;
        self.records_after_holes += other.records_after_holes;
        self.is_incomplete |= other.is_incomplete;
    }

    /// Returns advice that states what a broker would lose at startup.
    pub(super) fn advice(&self) -> String {
        let mut advice = Vec::new();
        if self.is_incomplete {
            advice.push(
                "data is missing: keep the other replicas of the partition, or restore the files \
                 from a backup"
                    .to_owned(),
            );
        }
        if self.holes > 0 {
            advice.push(format!(
                "{} records follow a corrupt range: copy the directory before starting any \
                 broker on it. Millrace keeps those records; Apache Kafka truncates them when \
                 it recovers from a crash",
                grouped(self.records_after_holes)
            ));
        }
        if self.torn_bytes > 0 {
            let records = match self.torn_records {
                0 => "with no readable record".to_owned(),
                1 => "with 1 incompletely written record".to_owned(),
                count => {
                    format!("with {} incompletely written records", grouped(count))
                }
            };
            advice.push(format!(
                "a broker that recovers from a crash truncates {} bytes at the end, {records}",
                grouped(self.torn_bytes)
            ));
        }

        if advice.is_empty() {
            return "no record will be lost: the broker rebuilds indexes and snapshots at startup"
                .to_owned();
        }
        advice.join("; ")
    }
}

/// The offsets and the maximum timestamp of a batch.
#[derive(Clone, Copy, Debug)]
struct BatchSummary {
    base_offset: i64,
    last_offset: i64,
    max_timestamp: i64,
}

impl Report {
    fn problem(&mut self, location: impl std::fmt::Display, problem: impl std::fmt::Display) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(format!("{location}: {problem}"));
        }
    }

    /// Counts corrupt ranges and the records after them. `bytes` is the distance from the batch to
    /// the end of its file.
    fn track_corruption(&mut self, view: &BatchView<'_>, bytes: u64) {
        // A corrupt header may have a negative count.
        let records = u64::try_from(view.header.record_count).unwrap_or(0);
        if !view.has_valid_crc() {
            let tail = self.tail.get_or_insert(Tail { bytes, records: 0 });
            tail.records += records;
            return;
        }

        // Invalid bytes that a valid batch follows are a hole, and no longer a torn end.
        self.impact.holes += u64::from(self.tail.take().is_some());
        if self.impact.holes > 0 {
            self.impact.records_after_holes += records;
        }
    }

    /// Returns the one-line summary.
    pub(super) fn headline(&self) -> String {
        let verdict = match self.problems.len() {
            0 => "OK".to_owned(),
            1 => "1 PROBLEM".to_owned(),
            count => format!("{count} PROBLEMS"),
        };
        format!(
            "{}  {verdict}  offsets {} to {} (exclusive)  {} records in {} batches, {} segments, {} bytes",
            self.name,
            self.first_offset.unwrap_or(self.next_offset),
            self.next_offset,
            grouped(self.records),
            grouped(self.batches),
            self.segments,
            grouped(self.bytes),
        )
    }

    /// Returns the report for `--json`.
    pub(super) fn json(&self) -> Value {
        json!({
            "folder": self.name,
            "first_offset": self.first_offset,
            "next_offset": self.next_offset,
            "records": self.records,
            "batches": self.batches,
            "segments": self.segments,
            "bytes": self.bytes,
            "problems": self.problems,
            "cut_by_a_start": {
                "bytes": self.impact.torn_bytes,
                "records": self.impact.torn_records,
            },
        })
    }
}

/// Checks one partition directory. With `checkpoints`, it must also be complete.
pub(super) fn check_directory(
    directory: &Directory,
    checkpoints: Option<&Checkpoints>,
) -> Result<Report, CliError> {
    let name = directory.path.display().to_string();
    let mut report = Report { name, segments: directory.segments.len(), ..Report::default() };
    for path in &directory.segments {
        let batches = check_segment(&mut report, path)?;
        check_offset_index(&mut report, path, &batches);
        check_time_index(&mut report, path, &batches);
        check_txn_index(&mut report, path);
    }

    let missing = checkpoints.map(|checkpoints| checkpoints.missing(directory, &report.gaps));
    for Range { start, end } in missing.unwrap_or_default() {
        report.impact.is_incomplete = true;
        let problem = format_args!("records between offsets {start} and {end} are missing");
        report.problem(directory.path.display(), problem);
    }

    // No valid batch follows, so this may be a torn write.
    if let Some(tail) = report.tail.take() {
        report.impact.torn_bytes += tail.bytes;
        report.impact.torn_records += tail.records;
    }
    check_small_files(&mut report, &directory.path);
    Ok(report)
}

/// Checks a segment's batches and returns them by byte position.
fn check_segment(
    report: &mut Report,
    path: &Path,
) -> Result<BTreeMap<u64, BatchSummary>, CliError> {
    let mut reader = SegmentReader::open(path)?;
    let mut batches = BTreeMap::new();
    let base = base_of(path);
    if base < report.next_offset {
        let next = report.next_offset;
        report.problem(
            path.display(),
            format_args!("the segment starts below offset {next}, where the previous one ends"),
        );
    }

    report.next_offset = report.next_offset.max(base);
    report.bytes += reader.bytes;
    let file_bytes = reader.bytes;

    report.unreadable.clear();
    if reader.has_corrupt_table() {
        report.problem(path.display(), "the table of its compressed blocks is corrupt");
    }

    loop {
        match reader.next()? {
            Step::Batch { position, view } => {
                report.track_corruption(&view, file_bytes - position);
                check_batch(report, &format!("{} at byte {position}", path.display()), &view);
                let header = &view.header;
                report.gaps.on_batch(Offset(base), header);
                let aborted = report.abort_finder.add_batch(header, view.bytes);
                report.aborts.extend(aborted.map(|txn| txn.last_offset));
                let summary = BatchSummary {
                    base_offset: header.base_offset.0,
                    last_offset: header.last_offset().0,
                    max_timestamp: header.max_timestamp,
                };
                batches.insert(position, summary);
            }
            Step::End => return Ok(batches),
            Step::CorruptBlocks(blocks) => {
                report.problem(path.display(), &blocks);
                report.impact.is_incomplete = true;
                report.gaps.on_corrupt(&blocks);
                report.unreadable.push(blocks.positions);
            }
            Step::Damage { position, problem, records } => {
                report.problem(format_args!("{} at byte {position}", path.display()), problem);
                report.tail.get_or_insert(Tail { bytes: file_bytes - position, records });
                if reader.skip_damage(position)? {
                    continue;
                }
                return Ok(batches);
            }
        }
    }
}

/// Adds a batch to the report's totals, and checks its offsets, its CRC and its records.
fn check_batch(report: &mut Report, location: &str, view: &BatchView<'_>) {
    let header = &view.header;
    report.batches += 1;
    report.records += u64::try_from(header.record_count).unwrap_or(0);
    report.first_offset.get_or_insert(header.base_offset.0);

    if header.base_offset.0 < report.next_offset {
        let base = header.base_offset;
        let next = report.next_offset;
        report.problem(
            location,
            format_args!("base offset {base} is below the expected offset {next}"),
        );
    }
    if header.last_offset_delta < 0 {
        let delta = header.last_offset_delta;
        report.problem(location, format_args!("the last offset delta is negative: {delta}"));
    }
    report.next_offset = report.next_offset.max(header.next_offset().0);

    if !view.has_valid_crc() {
        let stored = header.crc;
        let computed = view.crc_computed();
        let problem =
            format_args!("CRC mismatch: stored {stored:#010x}, computed {computed:#010x}");
        report.problem(location, problem);
        return;
    }

    match OpenBatch::open(view, DECOMPRESSED_BYTES_MAX) {
        Ok(open) => {
            if let Some(Err(error)) = open.records().find(Result::is_err) {
                report.problem(location, error);
            }
        }
        Err(error) => report.problem(location, error),
    }
}

/// Reads an index file of a segment. A missing file is not a problem, because the broker rebuilds
/// it.
fn read_index(report: &mut Report, log: &Path, suffix: &str) -> Option<(String, Vec<u8>)> {
    let path = match compressed_name(log) {
        Some(name) => log.with_file_name(file_name(name.base, suffix)),
        None => log.with_extension(suffix.trim_start_matches('.')),
    };
    match std::fs::read(&path) {
        Ok(bytes) => Some((path.display().to_string(), bytes)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => {
            report.problem(path.display(), error);
            None
        }
    }
}

/// Splits an index into entries, without the preallocated zeros at its end. Reports a partial
/// entry.
fn entries<'b>(report: &mut Report, name: &str, bytes: &'b [u8], size: usize) -> Vec<&'b [u8]> {
    if !bytes.len().is_multiple_of(size) {
        report.problem(
            name,
            format_args!(
                "the size of {} bytes is not a multiple of the entry size {size}",
                bytes.len()
            ),
        );
    }

    let mut entries: Vec<&[u8]> = bytes.chunks_exact(size).collect();
    while entries.len() > 1
        && entries.last().is_some_and(|entry| entry.iter().all(|byte| *byte == 0))
    {
        entries.pop();
    }
    entries
}

fn big_endian(bytes: &[u8]) -> i64 {
    bytes.iter().fold(0, |number, byte| (number << 8) | i64::from(*byte))
}

/// Checks a segment's offset index against its `batches`, which are keyed by byte position. An
/// entry is an offset relative to the segment's base and a position, of four bytes each.
fn check_offset_index(report: &mut Report, log: &Path, batches: &BTreeMap<u64, BatchSummary>) {
    let Some((name, bytes)) = read_index(report, log, OFFSET_INDEX_SUFFIX) else { return };
    let base = base_of(log);
    let mut previous_relative = -1;
    let mut previous_position = -1;
    for (index, entry) in entries(report, &name, &bytes, OFFSET_ENTRY_BYTES).iter().enumerate() {
        let relative = big_endian(&entry[..4]);
        let position = big_endian(&entry[4..]);
        // A first entry of zeros may be the preallocated space of an empty index.
        if index == 0 && relative == 0 && position == 0 {
            continue;
        }

        let location = format!("{name} entry {index}");
        if relative <= previous_relative || position <= previous_position {
            report.problem(&location, "the entry is out of order");
        }
        previous_relative = relative;
        previous_position = position;

        if report.unreadable.iter().any(|range| range.contains(&position.cast_unsigned())) {
            continue;
        }

        let offset = base + relative;
        match batches.get(&position.cast_unsigned()) {
            Some(batch) if batch.base_offset <= offset => {}
            Some(batch) => report.problem(
                &location,
                format_args!(
                    "offset {offset} points to a batch that starts at offset {}",
                    batch.base_offset
                ),
            ),
            None => report.problem(&location, format_args!("no batch starts at byte {position}")),
        }
    }
}

/// Checks that no batch up to an entry of the time index is newer than that entry. An entry is a
/// timestamp of eight bytes and an offset of four, relative to the segment's base.
fn check_time_index(report: &mut Report, log: &Path, batches: &BTreeMap<u64, BatchSummary>) {
    let Some((name, bytes)) = read_index(report, log, TIME_INDEX_SUFFIX) else { return };
    let base = base_of(log);
    let mut batches = batches.values().peekable();
    let mut latest = i64::MIN;
    let mut previous_timestamp = i64::MIN;
    let mut previous_relative = -1;
    for (index, entry) in entries(report, &name, &bytes, TIME_ENTRY_BYTES).iter().enumerate() {
        let timestamp = big_endian(&entry[..8]);
        let relative = big_endian(&entry[8..]);
        // A first entry of zeros may be the preallocated space of an empty index.
        if index == 0 && timestamp == 0 && relative == 0 {
            continue;
        }

        let location = format!("{name} entry {index}");
        if timestamp < previous_timestamp || relative < previous_relative {
            report.problem(&location, "the entry is out of order");
        }
        previous_timestamp = timestamp;
        previous_relative = relative;

        let offset = base + relative;
        while let Some(batch) = batches.next_if(|batch| batch.last_offset <= offset) {
            latest = latest.max(batch.max_timestamp);
        }
        if latest > timestamp {
            let problem = format!(
                "the entry has timestamp {timestamp} for offset {offset}, but a record up to it has \
             {latest}"
            );
            report.problem(&location, problem);
        }
    }
}

/// Checks that the index lists each abort found in this segment, and clears that set for the next.
fn check_txn_index(report: &mut Report, log: &Path) {
    let mut unlisted = std::mem::take(&mut report.aborts);
    let (_, bytes) = read_index(report, log, TXN_INDEX_SUFFIX).unwrap_or_default();
    for entry in bytes.as_chunks::<ENTRY_BYTES>().0.iter().map_while(AbortedTxn::decode) {
        unlisted.remove(&entry.last_offset);
    }

    if let Some(offset) = unlisted.first() {
        report.impact.is_incomplete = true;
        let problem =
            format_args!("the .txnindex lacks the transaction aborted at offset {offset}");
        report.problem(log.display(), problem);
    }
}

/// Checks the producer snapshots, the leader epoch checkpoint and `partition.metadata`.
fn check_small_files(report: &mut Report, directory: &Path) {
    let Ok(entries) = std::fs::read_dir(directory) else { return };
    let mut paths: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.sort_shared();
    for path in paths {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_snapshot =
            parse_file_name(name).is_some_and(|(_, suffix)| suffix == SNAPSHOT_SUFFIX);
        let is_known = is_snapshot || [LEADER_EPOCH_FILE, PARTITION_METADATA_FILE].contains(&name);
        if !is_known {
            continue;
        }

        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) => {
                report.problem(path.display(), error);
                continue;
            }
        };

        let parsed = if is_snapshot {
            producer_snapshot::decode(&bytes).map(drop).map_err(|error| error.to_string())
        } else if name == LEADER_EPOCH_FILE {
            read_epochs(&bytes).map(drop).map_err(|error| error.to_string())
        } else {
            read_partition_metadata(&bytes).map(drop).map_err(|error| error.to_string())
        };
        if let Err(error) = parsed {
            report.problem(path.display(), error);
        }
    }
}
