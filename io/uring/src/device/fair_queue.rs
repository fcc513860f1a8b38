//! The order in which delayed writes start: self-clocked fair queueing.
//!
//! A log has one write in flight, so each entry is a flow of its own. All logs get the same
//! bandwidth, and an offset commit does not wait for the megabytes that were queued before it.
//!
//! Writes of equal size that arrive together also have the same finish time, and nothing could pass
//! them once the first has left. Small writes therefore have an allowance to go first.

use std::collections::BTreeMap;

/// The allowance grows by one byte for this many that leave the queue.
const BYTES_PER_ALLOWED_BYTE: u64 = 16;
const ALLOWANCE_BYTES_MAX: u64 = 16 << 10;

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    /// The sizes and the items, by their virtual finish time and their order of arrival.
    entries: BTreeMap<(u64, u64), (u64, T)>,
    /// The highest virtual finish time of the items that have left, in bytes.
    virtual_time: u64,
    /// The bytes that small writes may still put at the front of the queue.
    allowance_bytes: u64,
    arrivals: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), virtual_time: 0, allowance_bytes: 0, arrivals: 0 }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn push(&mut self, bytes: u64, item: T) {
        let finish_time = if bytes <= self.allowance_bytes {
            self.allowance_bytes -= bytes;
            0
        } else {
            self.virtual_time + bytes
        };

        self.arrivals += 1;
        self.entries.insert((finish_time, self.arrivals), (bytes, item));
    }

    /// Removes the next item if `is_allowed` accepts its size.
    pub(super) fn pop_if(&mut self, is_allowed: impl FnOnce(u64) -> bool) -> Option<(u64, T)> {
        let next = self.entries.first_entry()?;
        let (bytes, _) = next.get();
        if !is_allowed(*bytes) {
            return None;
        }

        let ((finish_time, _), (bytes, item)) = next.remove_entry();
        self.virtual_time = self.virtual_time.max(finish_time);
        self.allowance_bytes =
            (self.allowance_bytes + bytes / BYTES_PER_ALLOWED_BYTE).min(ALLOWANCE_BYTES_MAX);
        Some((bytes, item))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_writes_overtake_a_large_one_until_they_have_had_as_many_bytes() {
        let mut queue = FairQueue::default();
        queue.push(1000, "large");

        let position = (0..100).position(|_| {
            queue.push(100, "small");
            queue.pop_if(|_| true) == Some((1000, "large"))
        });
        assert_eq!(position, Some(9));
    }

    #[test]
    fn small_write_overtakes_large_ones_that_finish_together() {
        let mut queue = FairQueue::default();
        for _ in 0..600 {
            queue.push(250_000, "large");
        }

        for _ in 0..2_000 {
            assert_eq!(queue.pop_if(|_| true), Some((250_000, "large")));
            queue.push(250_000, "large");

            queue.push(100, "small");
            assert_eq!(queue.pop_if(|_| true), Some((100, "small")));
        }
    }

    #[test]
    fn busy_logs_get_equal_bandwidth_whatever_the_size_of_their_writes() {
        let sizes = [[16_000, 250_000, 1_000_000]; 4].concat();
        let mut queue = FairQueue::default();
        for (log, bytes) in sizes.iter().enumerate() {
            queue.push(*bytes, log);
        }

        let mut written = vec![0; sizes.len()];
        for _ in 0..50_000 {
            let (bytes, log) = queue.pop_if(|_| true).unwrap();
            written[log] += bytes;
            queue.push(bytes, log);
        }
        let least = written.iter().min().unwrap();
        let most = written.iter().max().unwrap();
        assert!(*most < least / 4 * 5, "{written:?}");
    }
}
