//! Releases the capacity that a queue gained during a burst. A queue that served many thousands of
//! partitions would otherwise retain megabytes.

use std::collections::VecDeque;

/// The largest capacity, in entries, that an empty queue retains.
const KEPT_MAX: usize = 1024;

/// A queue that is drained regularly and can release unused capacity.
pub trait Spare {
    /// Frees the queue's memory if it is empty and has grown large.
    fn release_spare(&mut self);
}

impl<T> Spare for Vec<T> {
    fn release_spare(&mut self) {
        if self.capacity() > KEPT_MAX && self.is_empty() {
            *self = Self::new();
        }
    }
}

impl<T> Spare for VecDeque<T> {
    fn release_spare(&mut self) {
        if self.capacity() > KEPT_MAX && self.is_empty() {
            *self = Self::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Spare as _;

    #[test]
    fn only_a_large_and_empty_queue_loses_its_room() {
        let mut queues = [Vec::with_capacity(100), Vec::with_capacity(5_000), vec![0_u8; 5_000]];
        queues.iter_mut().for_each(Vec::release_spare);
        assert_eq!(queues.each_ref().map(Vec::capacity), [100, 0, 5_000]);
    }
}
