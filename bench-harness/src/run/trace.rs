//! A trace of real traffic: the time, size and key of each record, without its content.
//!
//! The text format has one record per line: the µs since the first record, the value size and the
//! key as a number (0 for none). Keys are hashed with a random secret that is new for each
//! recording and is never stored.
//!
//! ```text
//! millrace-bench trace 1
//! 0 412 9f3c2a11
//! 1000 388 0
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use millrace_engine::{BatchIter, OpenBatch};
use millrace_uring::sys;

use super::broker::Broker;
use crate::security::Security;

/// One record of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The time since the first record.
    pub at_us: u64,
    /// The size of the value.
    pub bytes: usize,
    /// The hashed key, or 0 for none.
    pub key: u64,
}

/// The records of a trace, ordered by time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace(Vec<Entry>);

const HEAD: &str = "millrace-bench trace 1";
/// What a batch may unpack to, bytes.
const BODY_BYTES_MAX: usize = 256 << 20;
/// The longest value that is played back, bytes; a broker takes no longer ones by default.
const VALUE_BYTES_MAX: usize = 64 << 20;

impl Trace {
    /// Reads a file in the format of [`Self::text`].
    pub fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
        Self::parse(&text).with_context(|| path.display().to_string())
    }

    /// Parses the format of [`Self::text`].
    pub fn parse(text: &str) -> Result<Self> {
        let mut lines = text.lines().map(str::trim_end);
        ensure!(lines.next() == Some(HEAD), "the file does not start with '{HEAD}'");
        let mut entries: Vec<Entry> = Vec::new();
        for (index, line) in lines.enumerate().filter(|(_, line)| !line.is_empty()) {
            let mut fields = line.split_whitespace();
            let mut field = |radix| u64::from_str_radix(fields.next()?, radix).ok();
            let entry = (field(10), field(10), field(16));
            let (Some(at_us), Some(bytes), Some(key)) = entry else {
                anyhow::bail!("line {} is not TIME BYTES KEY", index + 2);
            };
            let bytes = usize::try_from(bytes)?;
            ensure!(
                bytes <= VALUE_BYTES_MAX,
                "line {}: a record of {bytes} bytes is too large",
                index + 2
            );
            let last = entries.last().map_or(0, |last| last.at_us);
            ensure!(at_us >= last, "line {}: the timestamp goes backwards", index + 2);
            entries.push(Entry { at_us, bytes, key });
        }
        ensure!(!entries.is_empty(), "the trace has no records");
        Ok(Self(entries))
    }

    /// Returns the trace as text.
    pub fn text(&self) -> String {
        let mut out = format!("{HEAD}\n");
        for Entry { at_us, bytes, key } in &self.0 {
            // Writing to a string does not fail.
            let _written = writeln!(out, "{at_us} {bytes} {key:x}");
        }
        out
    }

    /// Returns the records.
    pub fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Returns the seconds from the first record to the last.
    pub fn seconds(&self) -> f64 {
        self.0.last().map_or(0.0, |last| last.at_us as f64 / 1e6)
    }

    /// Returns the smallest and the largest value size.
    pub fn bounds(&self) -> (usize, usize) {
        let sizes = || self.0.iter().map(|entry| entry.bytes);
        (sizes().min().unwrap_or(0), sizes().max().unwrap_or(0))
    }

    /// Records a topic's traffic of the last `seconds`, up to `records_max` records.
    ///
    /// The times are the records' timestamps, so their resolution is at best a millisecond.
    pub fn record(
        bootstrap: &str,
        security: &Security,
        topic: &str,
        seconds: f64,
        records_max: usize,
    ) -> Result<Self> {
        let mut broker = Broker::connect(bootstrap, security)?;
        ensure!(broker.topic(topic)?.is_some(), "topic {topic} does not exist");
        let leaders = broker.await_topic(topic)?.leaders;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let since = now.saturating_sub(Duration::from_secs_f64(seconds));
        let since_ms = i64::try_from(since.as_millis())?;
        let hasher = RandomState::new();
        let mut brokers: BTreeMap<String, Broker> = BTreeMap::new();
        let mut found: Vec<(i64, usize, u64)> = Vec::new();
        for (partition, leader) in (0_i32..).zip(leaders.into_iter().flatten()) {
            if !brokers.contains_key(&leader) {
                brokers.insert(leader.clone(), Broker::connect(&leader, security)?);
            }
            let broker =
                brokers.get_mut(&leader).context("no connection to the partition leader")?;
            // -1 where nothing is as young as that.
            let mut next = broker.offsets(topic, &[partition], since_ms)?[0].1;
            let end = broker.offsets(topic, &[partition], -1)?[0].1;
            let (mut of_partition, begun) = (0, sys::mono().0);
            while next >= 0 && next < end && of_partition < records_max {
                let records = broker.fetch(topic, partition, next)?;
                for view in BatchIter::new(&records) {
                    next = next.max(view.header.next_offset().0);
                    if view.header.is_control() {
                        continue;
                    }
                    for record in OpenBatch::open(&view, BODY_BYTES_MAX)?.records() {
                        let record = record?;
                        if record.timestamp < since_ms {
                            continue;
                        }
                        let bytes = record.record.value.map_or(0, <[u8]>::len);
                        let key = record.record.key.map_or(0, |key| hash(key, &hasher));
                        found.push((record.timestamp, bytes, key));
                        of_partition += 1;
                    }
                }
                ensure!(
                    sys::mono().0 - begun < TIMEOUT_NS,
                    "cannot find the end offset of partition {partition}"
                );
            }
        }
        ensure!(!found.is_empty(), "topic {topic} received no records in the last {seconds} s");
        found.sort_by_key(|(time, _, _)| *time);
        found.truncate(records_max);
        let first = found[0].0;
        let entry = |(time, bytes, key): (i64, usize, u64)| Entry {
            at_us: (time - first).unsigned_abs() * 1000,
            bytes,
            key,
        };
        Ok(Self(found.into_iter().map(entry).collect()))
    }
}

/// How long reading one partition may take, ns.
const TIMEOUT_NS: u64 = 600_000_000_000;

/// A key as 32 bits above 0: those of one recording hardly meet.
fn hash(key: &[u8], hasher: &RandomState) -> u64 {
    (hasher.hash_one(key) >> 32).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_reads_back_as_it_was_written_and_says_what_is_wrong() {
        let entry = |at_us, bytes, key| Entry { at_us, bytes, key };
        let trace = Trace(vec![entry(0, 412, 0x9f3c), entry(1_000, 0, 0), entry(1_000, 7, 1)]);
        assert_eq!(Trace::parse(&trace.text()).unwrap(), trace);
        assert_eq!((trace.bounds(), trace.seconds()), ((0, 412), 0.001));
        for (text, says) in [
            ("", "does not start"),
            ("0 1 2\n", "does not start"),
            ("millrace-bench trace 1\n", "no records"),
            ("millrace-bench trace 1\r\n0 1 2\r\n5 x 2\r\n", "line 3"),
            ("millrace-bench trace 1\n9 1 2\n5 1 2\n", "goes back"),
            ("millrace-bench trace 1\n9 99999999999 2\n", "bytes"),
        ] {
            let error = Trace::parse(text).unwrap_err().to_string();
            assert!(error.contains(says), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_key_keeps_its_number_within_a_recording_alone() {
        let [one, other] = [RandomState::new(), RandomState::new()];
        assert_eq!(hash(b"user-1", &one), hash(b"user-1", &one));
        assert_ne!(hash(b"user-1", &one), hash(b"user-2", &one));
        assert_ne!(hash(b"user-1", &one), hash(b"user-1", &other));
        assert_ne!(hash(b"", &one), 0, "an empty key is one");
    }
}
