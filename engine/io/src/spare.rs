//! Queues that give back what a burst has made them take: one for many thousand partitions would keep megabytes.

use std::collections::VecDeque;

/// Entries for which an empty queue keeps room.
const KEPT_MAX: usize = 1024;

/// A queue that is emptied again and again.
pub trait Spare {
    /// Frees its memory if it is empty and has grown large.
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
