//! The order in which delayed writes start: self-clocked fair queueing.
//!
//! A log has one write in flight, so each entry is a flow of its own. All logs get the same
//! bandwidth, and an offset commit does not wait for the megabytes that were queued before it.

use std::collections::BTreeMap;

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    /// The sizes and the items, by their virtual finish time and their order of arrival.
    entries: BTreeMap<(u64, u64), (u64, T)>,
    /// The virtual finish time of the last item that left, in bytes.
    virtual_time: u64,
    arrivals: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), virtual_time: 0, arrivals: 0 }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn push(&mut self, bytes: u64, item: T) {
        self.arrivals += 1;
        self.entries.insert((self.virtual_time + bytes, self.arrivals), (bytes, item));
    }

    /// Removes the next item if `is_allowed` accepts its size.
    pub(super) fn pop_if(&mut self, is_allowed: impl FnOnce(u64) -> bool) -> Option<(u64, T)> {
        let next = self.entries.first_entry()?;
        let (bytes, _) = next.get();
        if !is_allowed(*bytes) {
            return None;
        }

        let ((finish_time, _), entry) = next.remove_entry();
        self.virtual_time = finish_time;
        Some(entry)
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
}
