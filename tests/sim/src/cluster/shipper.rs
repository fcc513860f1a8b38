//! Lines without a producer id, which the leader merges between the idempotent producer's batches.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_requests as requests;

/// The lines of one partition. A line's key is its number, and it is never sent again.
#[derive(Debug, Default)]
pub(super) struct Shipper {
    sent: u64,
    /// What each offset has according to consumers and to responses with `acks=all`. `None` is a
    /// record of the idempotent producer.
    by_offset: BTreeMap<i64, Option<u64>>,
    /// The latest offset that was acknowledged with `acks=all` on the connection to each node.
    latest_by_node: BTreeMap<usize, i64>,
}

impl Shipper {
    /// Returns the next line's number and batch.
    pub(super) fn next_line(&mut self, timestamp: i64) -> (u64, Bytes) {
        self.sent += 1;
        (
            self.sent,
            requests::single_record(timestamp, Some(&self.sent.to_be_bytes()), Some(b"line")),
        )
    }

    /// Checks that a line has not overtaken an earlier one of its connection.
    pub(super) fn acknowledge(
        &mut self,
        node: usize,
        offset: i64,
        line: u64,
    ) -> Result<(), String> {
        self.observe(offset, Some(line))?;
        match self.latest_by_node.insert(node, offset) {
            Some(earlier) if earlier > offset => {
                Err(format!("line {line} at offset {offset} overtook the line at {earlier}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn on_disconnected(&mut self, node: usize) {
        self.latest_by_node.remove(&node);
    }

    /// Forgets the offsets from `end` on, and returns how many of them the idempotent producer had.
    pub(super) fn forget_from(&mut self, end: i64) -> u64 {
        self.by_offset.split_off(&end).into_values().filter(Option::is_none).count() as u64
    }

    /// Checks that an offset has what it had when it was acknowledged or read before.
    pub(super) fn observe(&mut self, offset: i64, line: Option<u64>) -> Result<(), String> {
        match self.by_offset.insert(offset, line) {
            Some(earlier) if earlier != line => {
                Err(format!("offset {offset} had the line {earlier:?}, and now has {line:?}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
