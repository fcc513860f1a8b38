//! `millrace consume` prints records as lines.
//!
//! Without `--share`, it joins no group and commits no offsets. It reads each partition from `--from` to the end
//! offset at the time the command started. With `--follow` it keeps reading, across broker restarts
//! and including partitions that are added.

mod share;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use millrace_engine::{BatchEnd, BatchIter, LogRecord, OpenBatch};
use millrace_net::ErrorCode;
use millrace_net::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData,
};
use millrace_net::messages::metadata::MetadataResponseTopic;
use serde_json::{Value, json};

use super::Common;
use super::cluster::Cluster;
use super::error::{CliError, check};
use super::isolation::{AbortFilter, Isolation};
use super::offsets::{EARLIEST, LATEST, known_offsets, offsets, visible_offsets};
use super::outage::Outage;
use super::output;
use super::start::Start;

/// The broker holds a fetch for this long if there are no records.
const WAIT_MS: i32 = 500;
/// These limit the size of a fetch response, and of one partition in it.
const FETCH_BYTES: i32 = 32 << 20;
const PARTITION_BYTES: i32 = 4 << 20;
/// A batch may decompress to at most this size.
pub(super) const UNPACKED_BYTES_MAX: usize = 1 << 30;
/// Without `--follow`, the command fails after an outage of this length.
const OUTAGE_TIME_MAX: Duration = Duration::from_secs(30);
/// `--follow` checks for new partitions at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// After this many consecutive empty responses, the partition counts as fully read. The remaining
/// offsets were compacted away or held transaction markers.
const EMPTY_RESPONSES_MAX: u32 = 2;
/// Buffered output is flushed at this size.
const OUTPUT_BYTES: usize = 64 << 10;

const EXAMPLES: &str = "\
Examples:
  millrace consume logs                          print all records and exit
  millrace consume logs --follow --from end      print new records as they arrive
  millrace consume logs --from -10               print the last ten records of each partition
  millrace consume logs --from 2026-01-31T12:00:00Z -n 100
  millrace consume orders --isolation read_committed    skip aborted transactions
  millrace consume jobs --share workers          take records from a queue, with other workers
  millrace consume users --format '{key}\\t{value}\\n'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Consume {
    /// The topic name.
    topic: String,
    /// Where to start: beginning, end, OFFSET, -N for the last N records of each partition,
    /// @MILLISECONDS since 1970, or 2026-01-31T12:00:00Z.
    #[arg(long, value_name = "WHERE", default_value = "beginning", allow_hyphen_values = true)]
    from: Start,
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
    /// {key} {value} {headers}, \n, \t.
    #[arg(long, value_name = "TEXT", default_value = "{value}\\n")]
    format: String,
    /// The isolation level; overrides the isolation.level property [default: read_uncommitted].
    #[arg(long, alias = "isolation-level", value_enum, value_name = "LEVEL", ignore_case = true)]
    isolation: Option<Isolation>,
    /// Join this share group, and accept each record after printing it. Runs until --max or a signal.
    /// A new group starts at the end, unless its share.auto.offset.reset says otherwise.
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["from", "partition", "isolation"])]
    share: Option<String>,
    #[command(flatten)]
    common: Common,
}

/// The read position and the end of one partition.
#[derive(Clone, Copy, Debug)]
struct Position {
    leader: i32,
    next: i64,
    /// The exclusive end offset, or `None` with `--follow`.
    end: Option<i64>,
    /// The number of consecutive empty responses before the end was reached.
    empty_responses: u32,
}

impl Position {
    /// Returns the position in a partition that was added during `--follow`.
    const fn of_added(leader: i32) -> Self {
        Self { leader, next: 0, end: None, empty_responses: 0 }
    }

    fn is_done(&self) -> bool {
        self.end.is_some_and(|end| self.next >= end)
    }

    /// Counts empty responses. `is_empty` refers to the whole response, because a single partition
    /// can be empty only because others used up the size limit.
    fn on_response(&mut self, is_empty: bool, readable_end: i64) {
        self.empty_responses = if is_empty { self.empty_responses + 1 } else { 0 };
        if let Some(end) = self.end
            && self.empty_responses >= EMPTY_RESPONSES_MAX
            && readable_end >= end
        {
            self.next = end;
        }
    }
}

struct Consumer<'a> {
    options: &'a Consume,
    isolation: Isolation,
    cluster: Cluster,
    topic: MetadataResponseTopic,
    /// When the leaders were last refreshed, or `None` if they are stale.
    refreshed_at: Option<Instant>,
    positions: BTreeMap<i32, Position>,
    left: u64,
    out: Vec<u8>,
    /// The error of the first partition that could not be read to its end.
    damage: Option<CliError>,
}

impl Consume {
    pub(super) fn run(self) -> Result<(), CliError> {
        if let Some(group) = &self.share {
            return share::run(&self, group);
        }
        let properties = self.common.properties()?;
        let isolation = self.isolation.map_or_else(|| Isolation::of(&properties), Ok)?;
        let mut cluster = self.common.connect_with(&properties)?;
        let topic = cluster.topic(&self.topic, false)?;
        let (positions, away) = self.positions(&mut cluster, &topic, isolation)?;
        let mut consumer = Consumer {
            options: &self,
            isolation,
            cluster,
            topic,
            refreshed_at: Some(Instant::now()),
            positions,
            left: self.max.unwrap_or(u64::MAX),
            out: Vec::new(),
            damage: away,
        };
        let mut outage = Outage::default();
        while !consumer.is_done() {
            let done = consumer.round();
            // Print what was read before handling any error.
            consumer.flush()?;
            match done {
                Ok(()) => outage.end(),
                Err(error) if !error.is_retriable() => return Err(error),
                Err(error) if !self.follow && outage.elapsed() > OUTAGE_TIME_MAX => {
                    return Err(error);
                }
                Err(error) => {
                    outage.pause(&error);
                    consumer.refreshed_at = None;
                }
            }
        }
        consumer.damage.map_or(Ok(()), Err)
    }

    /// Returns the start and end of each partition, and the error of an unavailable partition that
    /// is left out.
    fn positions(
        &self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        isolation: Isolation,
    ) -> Result<(BTreeMap<i32, Position>, Option<CliError>), CliError> {
        let all: Vec<i32> = topic.partitions.iter().map(|it| it.partition_index).collect();
        if let Some(missing) = self.partition.iter().find(|index| !all.contains(index)) {
            let (name, last) = (&self.topic, all.len().saturating_sub(1));
            return Err(CliError::usage(format!("topic {name} has no partition {missing}"))
                .hint(format!("its partitions are 0 to {last}")));
        }
        let mut wanted = if self.partition.is_empty() { all } else { self.partition.clone() };
        let (ends, mut away) = self.ends(cluster, topic, &wanted, isolation)?;
        if let Some(error) = away.take_if(|_| self.follow || ends.is_empty()) {
            return Err(error);
        }
        wanted.retain(|index| ends.contains_key(index));
        let end = |index: &i32| ends.get(index).copied().unwrap_or(0);
        let starts = match self.from {
            Start::Beginning => offsets(cluster, topic, &wanted, EARLIEST)?,
            Start::End => ends.clone(),
            Start::Offset(offset) => wanted.iter().map(|index| (*index, offset)).collect(),
            Start::Last(count) => {
                let firsts = offsets(cluster, topic, &wanted, EARLIEST)?;
                let start = |(index, first): (i32, i64)| (index, first.max(end(&index) - count));
                firsts.into_iter().map(start).collect()
            }
            Start::Time(ms) => {
                let found = offsets(cluster, topic, &wanted, ms)?;
                // If no record is that recent, start at the end.
                let start =
                    |(index, at): (i32, i64)| (index, if at < 0 { end(&index) } else { at });
                found.into_iter().map(start).collect()
            }
        };
        let leaders: BTreeMap<i32, i32> =
            topic.partitions.iter().map(|it| (it.partition_index, it.leader_id)).collect();
        let position = |index: &i32| {
            let (Some(next), Some(leader)) = (starts.get(index), leaders.get(index)) else {
                return Err(CliError::refused(format!(
                    "the broker returned no offset for partition {index}"
                )));
            };
            let end = (!self.follow).then(|| end(index));
            Ok((*index, Position { leader: *leader, next: *next, end, empty_responses: 0 }))
        };
        let positions = wanted.iter().map(position).collect::<Result<_, _>>()?;
        Ok((positions, away))
    }

    /// Returns the end offsets at the isolation level. Warns if an open transaction hides records.
    fn ends(
        &self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        wanted: &[i32],
        isolation: Isolation,
    ) -> Result<(BTreeMap<i32, i64>, Option<CliError>), CliError> {
        let (high_watermarks, away) = known_offsets(cluster, topic, wanted, LATEST)?;
        if isolation == Isolation::ReadUncommitted {
            return Ok((high_watermarks, away));
        }
        let (stable, away) = visible_offsets(cluster, topic, wanted, LATEST, isolation)?;
        for (index, end) in &stable {
            if !self.follow && high_watermarks.get(index).is_some_and(|high| high > end) {
                output::warn(&format!(
                    "{} partition {index} is read up to offset {end}, where an open transaction begins",
                    self.topic
                ));
            }
        }
        Ok((stable, away))
    }
}

impl Consumer<'_> {
    fn is_done(&self) -> bool {
        self.left == 0 || self.positions.values().all(Position::is_done)
    }

    /// Fetches once from every leader. No response is left outstanding, even after an error.
    fn round(&mut self) -> Result<(), CliError> {
        let is_old = |at: Instant| self.options.follow && at.elapsed() > REFRESH_INTERVAL;
        if self.refreshed_at.is_none_or(is_old) {
            self.look()?;
        }
        let mut by_leader: BTreeMap<i32, Vec<FetchPartition>> = BTreeMap::new();
        for (index, position) in self.positions.iter().filter(|(_, it)| !it.is_done()) {
            by_leader.entry(position.leader).or_default().push(FetchPartition {
                partition: *index,
                fetch_offset: position.next,
                partition_max_bytes: PARTITION_BYTES,
                ..FetchPartition::default()
            });
        }
        // Send all requests before waiting for the first response.
        let mut sent = Vec::new();
        for (leader, partitions) in by_leader {
            let request = FetchRequest {
                replica_id: -1,
                max_wait_ms: WAIT_MS,
                min_bytes: 1,
                max_bytes: FETCH_BYTES,
                isolation_level: self.isolation as i8,
                session_id: 0,
                session_epoch: -1,
                topics: vec![FetchTopic {
                    topic: self.options.topic.clone(),
                    topic_id: self.topic.topic_id,
                    partitions,
                }],
                ..FetchRequest::default()
            };
            let requested = self.cluster.node(leader).and_then(|client| Ok(client.send(&request)?));
            sent.push((leader, requested));
        }
        let mut last = Ok(());
        for (leader, sent) in sent {
            let response = sent.and_then(|sent| {
                self.cluster
                    .node(leader)
                    .and_then(|client| Ok(client.receive::<FetchRequest>(sent)?))
            });
            last = response.and_then(|response| self.on_response(&response)).and(last);
        }
        last
    }

    fn on_response(&mut self, response: &FetchResponse) -> Result<(), CliError> {
        check(format_args!("fetch from {}", self.options.topic), response.error_code, None)?;
        let partitions = || response.responses.iter().flat_map(|topic| &topic.partitions);
        let is_empty = response.throttle_time_ms == 0
            && partitions().all(|it| it.records.as_deref().unwrap_or_default().is_empty());
        let mut last = Ok(());
        for partition in partitions() {
            if let Some(position) = self.positions.get_mut(&partition.partition_index) {
                let readable_end = match self.isolation {
                    Isolation::ReadUncommitted => partition.high_watermark,
                    Isolation::ReadCommitted => partition.last_stable_offset,
                };
                position.on_response(is_empty, readable_end);
            }
            last = self.on_partition(partition).and(last);
        }
        last
    }

    /// Handles one partition of a fetch response.
    fn on_partition(&mut self, partition: &PartitionData) -> Result<(), CliError> {
        let index = partition.partition_index;
        let Some(Position { next, .. }) = self.positions.get(&index).copied() else {
            return Ok(());
        };
        let code = partition.error_code;
        if code == ErrorCode::OffsetOutOfRange.code() {
            return self.skip_deleted(index, next);
        }
        let place = format!("{} partition {index} offset {next}", self.options.topic);
        if code == ErrorCode::CorruptMessage.code() {
            self.on_damage(index, CliError::broker(place, code, None));
            return Ok(());
        }
        check(place, code, None)?;
        match self.batches(index, partition) {
            Err(error) if error.is_damage() => {
                self.on_damage(index, error);
                Ok(())
            }
            read => read,
        }
    }

    /// Prints the records of a partition's batches, up to the first corrupt batch.
    fn batches(&mut self, index: i32, partition: &PartitionData) -> Result<(), CliError> {
        let mut filter = AbortFilter::new(partition, self.isolation);
        let mut batches = BatchIter::new(partition.records.as_deref().unwrap_or_default());
        for view in batches.by_ref() {
            let Some(Position { next, end, .. }) = self.positions.get(&index).copied() else {
                return Ok(());
            };
            if self.left == 0 {
                return Ok(());
            }
            let behind = view.header.next_offset().0;
            let damaged = |what: &dyn std::fmt::Display| {
                let first = next.max(view.header.base_offset.0);
                let name = &self.options.topic;
                CliError::damaged(format!("{name} partition {index} offset {first}: {what}"))
                    .hint(format!("use --partition {index} --from {behind} to continue after the corrupt batch"))
            };
            if !view.is_crc_right() {
                return Err(damaged(&"CRC mismatch"));
            }
            if filter.is_visible(&view).map_err(|error| damaged(&error))? {
                let open =
                    OpenBatch::open(&view, UNPACKED_BYTES_MAX).map_err(|error| damaged(&error))?;
                for record in open.records() {
                    let record = record.map_err(|error| damaged(&error))?;
                    let offset = record.offset.0;
                    if offset >= next && end.is_none_or(|end| offset < end) {
                        self.record(index, &record)?;
                    }
                }
            }
            if let Some(position) = self.positions.get_mut(&index) {
                position.next = next.max(behind);
            }
        }
        if let Some(BatchEnd::Corrupt { error, .. }) = batches.end() {
            let next = self.positions.get(&index).map_or(0, |position| position.next);
            let name = &self.options.topic;
            return Err(CliError::damaged(format!(
                "{name} partition {index} offset {next}: {error}"
            )));
        }
        Ok(())
    }

    /// Stops reading this partition. The others continue.
    fn on_damage(&mut self, index: i32, error: CliError) {
        if let Some(position) = self.positions.get_mut(&index) {
            position.end = Some(position.next);
        }
        if self.damage.is_some() || self.options.follow {
            output::warn(&error.to_string());
        }
        self.damage.get_or_insert(error);
    }

    /// Skips to the log start offset if the requested records have been deleted.
    fn skip_deleted(&mut self, index: i32, next: i64) -> Result<(), CliError> {
        let name = &self.options.topic;
        let starts = offsets(&mut self.cluster, &self.topic, &[index], EARLIEST)?;
        let start = starts.get(&index).copied().unwrap_or(0);
        if start <= next {
            let code = ErrorCode::OffsetOutOfRange.code();
            let place = format!("{name} partition {index} offset {next}");
            return Err(CliError::broker(place, code, None));
        }
        output::warn(&format!(
            "{name} partition {index}: the records from offset {next} to {} have been deleted",
            start - 1
        ));
        if let Some(position) = self.positions.get_mut(&index) {
            position.next = start;
        }
        Ok(())
    }

    fn record(&mut self, partition: i32, record: &LogRecord<'_>) -> Result<(), CliError> {
        if self.left == 0 {
            return Ok(());
        }
        self.left -= 1;
        if self.options.common.json {
            let value = record_json(&self.options.topic, partition, record);
            self.out.extend_from_slice(output::json_line(&value).as_bytes());
        } else {
            let context = (self.options.topic.as_str(), partition);
            format_record(&mut self.out, &self.options.format, context, record);
        }
        if self.out.len() >= OUTPUT_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), CliError> {
        if self.out.is_empty() {
            return Ok(());
        }
        let written = output::data(&self.out);
        self.out.clear();
        written
    }

    /// Refreshes the leaders and, with `--follow`, adds new partitions.
    fn look(&mut self) -> Result<(), CliError> {
        let topic = self.cluster.topic(&self.options.topic, false)?;
        if topic.topic_id != self.topic.topic_id {
            let what = format!("topic {} was deleted and recreated", self.options.topic);
            if !self.options.follow {
                return Err(CliError::refused(what));
            }
            output::warn(&what);
            self.positions.values_mut().for_each(|position| position.next = 0);
        }
        let takes_all = self.options.follow && self.options.partition.is_empty();
        for partition in &topic.partitions {
            let (index, leader) = (partition.partition_index, partition.leader_id);
            match self.positions.get_mut(&index) {
                Some(position) => position.leader = leader,
                None if takes_all => {
                    self.positions.insert(index, Position::of_added(leader));
                }
                None => {}
            }
        }
        self.topic = topic;
        self.refreshed_at = Some(Instant::now());
        Ok(())
    }
}

/// Converts a record to JSON. Bytes that are not UTF-8 appear in hexadecimal, in a field ending in
/// `_hex`.
pub(super) fn record_json(topic: &str, partition: i32, record: &LogRecord<'_>) -> Value {
    let mut value = json!({
        "topic": topic,
        "partition": partition,
        "offset": record.offset.0,
        "timestamp": record.timestamp,
    });
    put(&mut value, "key", record.record.key);
    put(&mut value, "value", record.record.value);
    let header = |header: millrace_engine::Header<'_>| {
        let mut value = json!({ "key": String::from_utf8_lossy(header.key) });
        put(&mut value, "value", header.value);
        value
    };
    value["headers"] = record.record.headers.iter().map(header).collect();
    value
}

fn put(object: &mut Value, name: &str, bytes: Option<&[u8]>) {
    match bytes.map(std::str::from_utf8) {
        None => object[name] = Value::Null,
        Some(Ok(text)) => object[name] = json!(text),
        Some(Err(_)) => {
            object[format!("{name}_hex")] = json!(hex(bytes.unwrap_or_default()));
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .map(|digit| char::from_digit(digit.into(), 16).unwrap_or('?'))
        .collect()
}

/// Appends `format` with its placeholders filled in. A null key or value is printed as empty.
fn format_record(
    out: &mut Vec<u8>,
    format: &str,
    (topic, partition): (&str, i32),
    record: &LogRecord<'_>,
) {
    let mut rest = format;
    while let Some(at) = rest.find(['{', '\\']) {
        out.extend_from_slice(&rest.as_bytes()[..at]);
        rest = &rest[at..];
        let name = rest.find('}').map_or("", |end| &rest[..=end]);
        let taken = match name {
            "{topic}" => extend(out, topic.as_bytes(), name),
            "{partition}" => extend(out, partition.to_string().as_bytes(), name),
            "{offset}" => extend(out, record.offset.to_string().as_bytes(), name),
            "{timestamp}" => extend(out, record.timestamp.to_string().as_bytes(), name),
            "{key}" => extend(out, record.record.key.unwrap_or_default(), name),
            "{value}" => extend(out, record.record.value.unwrap_or_default(), name),
            "{headers}" => {
                for (index, header) in record.record.headers.iter().enumerate() {
                    out.extend_from_slice(if index > 0 { b"," } else { b"" });
                    out.extend_from_slice(header.key);
                    out.push(b'=');
                    out.extend_from_slice(header.value.unwrap_or_default());
                }
                name.len()
            }
            _ => match rest.as_bytes().get(..2) {
                Some(b"\\n") => extend(out, b"\n", "\\n"),
                Some(b"\\t") => extend(out, b"\t", "\\t"),
                Some(b"\\0") => extend(out, b"\0", "\\0"),
                Some(b"\\\\") => extend(out, b"\\", "\\\\"),
                _ => extend(out, &rest.as_bytes()[..1], "{"),
            },
        };
        rest = &rest[taken..];
    }
    out.extend_from_slice(rest.as_bytes());
}

/// Appends `bytes` and returns the length of the placeholder that they replace.
fn extend(out: &mut Vec<u8>, bytes: &[u8], replaced: &str) -> usize {
    out.extend_from_slice(bytes);
    replaced.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_engine::{BatchBuilder, BatchSpec, BatchView, Header};

    #[test]
    fn an_end_behind_which_nothing_is_left_is_reached() {
        // The last records are compacted away, or the log ends in markers.
        let mut position = Position { leader: 1, next: 5, end: Some(9), empty_responses: 0 };
        position.on_response(true, 9);
        position.on_response(false, 9);
        position.on_response(true, 9);
        assert!(!position.is_done(), "another partition may have taken the room");
        position.on_response(true, 9);
        assert!(position.is_done());
        let mut followed = Position::of_added(1);
        (0..9).for_each(|_| followed.on_response(true, 9));
        assert_eq!((followed.next, followed.is_done()), (0, false));
    }

    fn with_record(test: impl Fn(&LogRecord<'_>)) {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        let header = Header { key: b"h", value: Some(b"1") };
        builder.append(7, Some(b"k"), Some(b"\xff\x01"), &[header]);
        let batch = builder.build().expect("no codec");
        let open = OpenBatch::open(&BatchView::first(&batch).expect("batch"), 100).expect("opens");
        let record = open.records().next().expect("one").expect("readable");
        test(&record);
    }

    #[test]
    fn a_format_is_filled_in_and_what_it_does_not_know_stays() {
        with_record(|record| {
            let mut out = Vec::new();
            let format =
                r"{topic}/{partition}@{offset} {timestamp}\t{key}={value}{what} {headers}\n{";
            format_record(&mut out, format, ("t", 3), record);
            assert_eq!(out, b"t/3@0 7\tk=\xff\x01{what} h=1\n{");
        });
    }

    #[test]
    fn json_shows_bytes_that_are_no_text_in_hexadecimal() {
        with_record(|record| {
            let value = record_json("t", 3, record);
            assert_eq!(value["key"], "k");
            assert_eq!(value["value_hex"], "ff01");
            assert_eq!(value["headers"][0], json!({"key": "h", "value": "1"}));
        });
    }
}
