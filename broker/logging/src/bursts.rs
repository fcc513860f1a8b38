//! Summarizes an event that happens to many partitions or groups at once.
//!
//! A line takes part if it has an `event` field and names a partition or a group. Lines with the
//! same message form a burst, so the message has the reason and the fields have the details.

use std::collections::BTreeMap;

use tracing::Level;

use super::record::Record;

/// The number of lines of one burst that are written in full.
pub const BURST_LINES_MAX: usize = 100;
/// The number of bursts in one window. The lines of further ones are not limited.
const BURSTS_MAX: usize = 64;
/// The number of topics or groups that a summary names.
const NAMES_MAX: usize = 1000;
/// A name is shortened to this length, which no topic name exceeds.
const NAME_BYTES_MAX: usize = 255;
/// The number of names in one line. They fit into a field even if each has the greatest length.
const NAMES_PER_LINE: usize = 25;

/// Counts events by topic or by group, in bounded memory.
#[derive(Debug, Default)]
pub struct Tally {
    counts: BTreeMap<String, u64>,
    unnamed: u64,
}

impl Tally {
    /// Counts one event.
    pub fn add(&mut self, name: &str) {
        let name = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
        if let Some(count) = self.counts.get_mut(name) {
            *count += 1;
        } else if self.counts.len() < NAMES_MAX {
            self.counts.insert(name.to_owned(), 1);
        } else {
            self.unnamed += 1;
        }
    }

    /// Returns the number of events and a list such as `a (3), b (1)` for each line of the summary.
    pub fn lines(&self) -> Vec<(u64, String)> {
        let counts: Vec<_> = self.counts.iter().collect();
        let named = counts.chunks(NAMES_PER_LINE).map(|chunk| {
            let names: Vec<_> =
                chunk.iter().map(|(name, count)| format!("{name} ({count})")).collect();
            (chunk.iter().map(|(_, count)| **count).sum(), names.join(", "))
        });

        let unnamed = (self.unnamed > 0).then(|| (self.unnamed, "(others)".to_owned()));
        named.chain(unnamed).collect()
    }
}

/// The bursts of one window.
#[derive(Debug, Default)]
pub(super) struct Bursts(BTreeMap<BurstKey, Burst>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BurstKey {
    level: Level,
    target: &'static str,
    event: String,
    message: String,
    /// The name of the summary's field that lists the topics or the groups.
    list: &'static str,
}

#[derive(Debug, Default)]
struct Burst {
    lines: usize,
    omitted: Tally,
}

impl Bursts {
    /// Counts a line and returns whether to write it, or `None` if it belongs to no burst.
    pub(super) fn admit(&mut self, record: &Record) -> Option<bool> {
        let event = record.text("event")?.to_owned();
        // A partition, which is logged as `TOPIC-INDEX`, counts for its topic.
        let (list, name) = match &record.partition {
            Some(partition) => ("topics", partition.rsplit_once('-')?.0),
            None => ("groups", record.text("group")?),
        };

        let message = record.message.clone();
        let key = BurstKey { level: record.level, target: record.target, event, message, list };
        // A line that the full table cannot count is written.
        if self.0.len() >= BURSTS_MAX && !self.0.contains_key(&key) {
            return Some(true);
        }

        let burst = self.0.entry(key).or_default();
        burst.lines += 1;
        if burst.lines > BURST_LINES_MAX {
            burst.omitted.add(name);
        }
        Some(burst.lines <= BURST_LINES_MAX)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts a new window, and returns the summaries of the omitted lines.
    pub(super) fn end_window(&mut self) -> Vec<Record> {
        let mut summaries = Vec::new();
        for (key, burst) in std::mem::take(&mut self.0) {
            summaries.extend(burst.omitted.lines().into_iter().map(|(count, names)| Record {
                fields: vec![
                    ("event", key.event.as_str().into()),
                    ("summarized", count.into()),
                    (key.list, names.into()),
                ],
                ..Record::new(key.level, key.target, key.message.clone())
            }));
        }
        summaries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_summarized_by_topic_and_hides_no_other_reason() {
        let mut bursts = Bursts::default();
        let mut admit = |partition: String, message: &str| {
            let mut record = Record::new(Level::INFO, "t", message.to_owned());
            record.partition = Some(partition);
            record.fields.push(("event", "e".into()));
            bursts.admit(&record).unwrap()
        };

        let written = (0..5000).filter(|index| admit(format!("a-b-{index}"), "too old")).count();
        assert_eq!(written, BURST_LINES_MAX);
        assert!(!admit("c-0".to_owned(), "too old"));
        assert!(admit("c-0".to_owned(), "too large"));

        let lines: Vec<_> = bursts.end_window().iter().map(Record::to_string).collect();
        let expected = r#"INFO  t: too old event=e summarized=4901 topics="a-b (4900), c (1)""#;
        assert_eq!(lines, [expected]);
    }

    #[test]
    fn a_tally_counts_every_event_but_names_a_bounded_number() {
        let mut tally = Tally::default();
        for number in 0..5000 {
            tally.add(&number.to_string());
        }

        let lines = tally.lines();
        assert_eq!(lines.len(), NAMES_MAX / NAMES_PER_LINE + 1);
        assert_eq!(lines.iter().map(|(count, _)| count).sum::<u64>(), 5000);
    }
}
