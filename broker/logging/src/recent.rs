//! The most recent lines of the log, which the admin page shows.

use std::collections::VecDeque;

use serde_json::{Map, Value, json};
use tracing::Level;

use super::record::Record;

const EVENTS_MAX: usize = 500;
const BYTES_MAX: usize = 1 << 20;

/// A line of the log at `INFO` or above.
#[derive(Clone, Debug)]
pub struct RecentEvent {
    /// The number of earlier events of this process.
    id: u64,
    timestamp: String,
    record: Record,
}

impl RecentEvent {
    /// Returns the event as an object. Its strings may contain any text that a client has sent.
    pub fn to_json(&self) -> Value {
        let Record { level, target, partition, message, fields } = &self.record;
        let fields: Map<_, _> =
            fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();

        json!({
            "id": self.id,
            "timestamp": self.timestamp,
            "level": level.as_str(),
            "target": target,
            "message": message,
            "partition": partition,
            "fields": fields,
        })
    }
}

/// A ring of events that is bounded in count and in size.
#[derive(Debug, Default)]
pub(super) struct RecentEvents {
    events: VecDeque<RecentEvent>,
    bytes: usize,
    next_id: u64,
}

impl RecentEvents {
    /// Keeps a record unless it is `DEBUG` or `TRACE`, and drops the oldest beyond the limits.
    pub(super) fn push(&mut self, record: &Record, timestamp: &str) {
        if record.level > Level::INFO {
            return;
        }

        let timestamp = timestamp.to_owned();
        self.events.push_front(RecentEvent { id: self.next_id, timestamp, record: record.clone() });
        self.next_id += 1;
        self.bytes += record.size();

        while (self.events.len() > EVENTS_MAX || self.bytes > BYTES_MAX)
            && let Some(oldest) = self.events.pop_back()
        {
            self.bytes -= oldest.record.size();
        }
    }

    pub(super) fn newest_first(&self) -> Vec<RecentEvent> {
        self.events.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ring_keeps_the_newest_events_within_both_limits() {
        for (length, expected) in [(1, EVENTS_MAX), (BYTES_MAX / 10, 9)] {
            let mut ring = RecentEvents::default();
            for _ in 0..600 {
                ring.push(&Record::new(Level::INFO, "t", "x".repeat(length)), "now");
                ring.push(&Record::new(Level::DEBUG, "t", String::new()), "now");
            }

            let events = ring.newest_first();
            assert_eq!(events.len(), expected);
            assert_eq!(events[0].to_json()["id"], 599);
        }
    }
}
