//! Warns if a time in `--from` or `--until` does not separate the earlier records from the later ones.
//!
//! Those flags select offsets. Producers set the timestamps, so a late record lies among newer ones.

use std::cell::Cell;
use std::ops::Range;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::fetch::fetch;
use millrace_cli_base::output;
use millrace_cli_base::start::Start;
use millrace_engine::{BatchIter, OpenBatch};
use millrace_net::messages::metadata::MetadataResponseTopic;

use super::DECOMPRESSED_BYTES_MAX;

/// The search for late records sends at most this many requests in all.
const FETCHES_MAX: u32 = 16;

/// The state of the warning, which is printed at most once.
#[derive(Debug, Default)]
pub(super) struct OrderWarning {
    is_printed: Cell<bool>,
    fetches: Cell<u32>,
}

impl OrderWarning {
    /// Warns if a printed record is older than the time in `--from`.
    pub(super) fn check_printed(&self, from: Start, timestamp: i64) {
        if matches!(from, Start::Time(ms) if timestamp < ms) && !self.is_printed.get() {
            self.warn("timestamps are out of order, so the output has records from before the time in --from");
        }
    }

    /// Warns unless the offsets that `--until` leaves `unread` are known to have no record in `times`.
    pub(super) fn check_unread(
        &self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        index: i32,
        unread: Range<i64>,
        times: &Range<i64>,
    ) {
        if self.is_printed.get() {
            return;
        }

        match self.has_record(cluster, topic, index, unread, times) {
            Some(false) => {}
            Some(true) => self.warn("timestamps are out of order, so --until omits records from before its time"),
            None => self.warn("--until stops at the first record that has reached its time, and omits any that arrived late"),
        }
    }

    /// Returns whether any of the offsets has a timestamp in `times`, or `None` if the search ends early.
    fn has_record(
        &self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        index: i32,
        mut offsets: Range<i64>,
        times: &Range<i64>,
    ) -> Option<bool> {
        while !offsets.is_empty() {
            if self.fetches.replace(self.fetches.get() + 1) >= FETCHES_MAX {
                return None;
            }

            let batches = fetch(cluster, topic, index, offsets.start).ok()?;
            for view in BatchIter::new(&batches) {
                let batch = OpenBatch::open(&view, DECOMPRESSED_BYTES_MAX).ok()?;
                for record in batch.records().filter(|_| !view.header.is_control()) {
                    let record = record.ok()?;
                    if offsets.contains(&record.offset.0) && times.contains(&record.timestamp) {
                        return Some(true);
                    }
                }
                offsets.start = offsets.start.max(view.header.next_offset().0);
            }
        }
        Some(false)
    }

    fn warn(&self, problem: &str) {
        self.is_printed.set(true);
        output::warn(&format!(
            "{problem}; --time-from and --time-until select by each record's own time"
        ));
    }
}
