//! Releases the capacity that a queue gained during a burst. A queue that served many thousands of
//! partitions would otherwise retain megabytes.

use std::collections::VecDeque;

/// The largest capacity, in entries, that an empty queue retains.
const KEPT_MAX: usize = 1024;

/// A queue that is drained regularly and can release unused capacity.
pub trait Spare {
    /// Frees the queue's memory if it is empty and has grown large.
    fn release_spare(&mut self);

    /// Allocates exactly one entry if nothing is allocated yet. By default the first push allocates
    /// four, which adds up over many partitions that never hold more than one.
    fn reserve_first(&mut self);
}

impl<T> Spare for Vec<T> {
    fn release_spare(&mut self) {
        if self.capacity() > KEPT_MAX && self.is_empty() {
            *self = Self::new();
        }
    }

    fn reserve_first(&mut self) {
        if self.capacity() == 0 {
            self.reserve_exact(1);
        }
    }
}

impl<T> Spare for VecDeque<T> {
    fn release_spare(&mut self) {
        if self.capacity() > KEPT_MAX && self.is_empty() {
            *self = Self::new();
        }
    }

    fn reserve_first(&mut self) {
        if self.capacity() == 0 {
            self.reserve_exact(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Spare as _;

    #[test]
    fn only_large_empty_queue_releases_capacity() {
        let mut queues = [Vec::with_capacity(100), Vec::with_capacity(5_000), vec![0_u8; 5_000]];
        queues.iter_mut().for_each(Vec::release_spare);
        assert_eq!(queues.each_ref().map(Vec::capacity), [100, 0, 5_000]);
    }
}
