//! Returns receive buffers to the shard that owns them, from the thread that drops the last
//! reference.
//!
//! The buffer indices form a stack that is linked through an array. A push is one compare-and-swap,
//! and the owner takes the whole stack with one swap. No index is popped singly, so the ABA problem
//! cannot occur. The most recently returned buffer, which is still in the CPU cache, is reused
//! first.

use crate::sync::{AtomicU32, Ordering};

#[derive(Debug)]
pub(crate) struct Returns {
    head: AtomicU32,
    /// For each index on the stack, the index below it.
    below: Box<[AtomicU32]>,
}

/// Marks the bottom of the stack.
const NONE: u32 = u32::MAX;

impl Returns {
    /// Creates an empty stack for indices below `count`.
    pub(crate) fn new(count: u16) -> Self {
        let below = (0..count).map(|_| AtomicU32::new(NONE)).collect();
        Self { head: AtomicU32::new(NONE), below }
    }

    /// Pushes an index, which must not be on the stack already.
    pub(crate) fn push(&self, index: u16) {
        let mut head = self.head.load(Ordering::Relaxed);
        loop {
            self.below[usize::from(index)].store(head, Ordering::Relaxed);
            // Release ordering publishes the link and the end of this thread's use of the buffer.
            match self.head.compare_exchange_weak(
                head,
                u32::from(index),
                Ordering::Release,
                Ordering::Relaxed,
            ) {
                Ok(_) => return,
                Err(now) => head = now,
            }
        }
    }

    /// Calls `take` for each returned index, newest first.
    pub(crate) fn take_all(&self, mut take: impl FnMut(u16)) {
        if self.head.load(Ordering::Relaxed) == NONE {
            return;
        }
        let mut index = self.head.swap(NONE, Ordering::Acquire);
        while let Ok(found) = u16::try_from(index) {
            index = self.below[usize::from(found)].load(Ordering::Relaxed);
            take(found);
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn the_latest_comes_first_and_each_comes_once() {
        let returns = Returns::new(4);
        for index in [2, 0, 3] {
            returns.push(index);
        }
        let mut got = Vec::new();
        returns.take_all(|index| got.push(index));
        assert_eq!(got, [3, 0, 2]);
        returns.take_all(|index| panic!("{index} came twice"));
    }
}

#[cfg(all(test, loom))]
mod model {
    use loom::cell::UnsafeCell;
    use loom::sync::Arc;

    use super::*;

    #[test]
    fn no_buffer_is_lost_and_its_content_is_handed_over() {
        loom::model(|| {
            let shared =
                Arc::new((Returns::new(2), [UnsafeCell::new(0_u32), UnsafeCell::new(0_u32)]));
            let threads: Vec<_> = (0..2_u16)
                .map(|index| {
                    let shared = Arc::clone(&shared);
                    loom::thread::spawn(move || {
                        let cell = &shared.1[usize::from(index)];
                        // SAFETY: loom verifies that no other thread accesses the cell.
                        cell.with_mut(|value| unsafe { *value = u32::from(index) + 7 });
                        shared.0.push(index);
                    })
                })
                .collect();
            let mut got = 0;
            let mut take = |index: u16| {
                let cell = &shared.1[usize::from(index)];
                // SAFETY: loom verifies that no other thread accesses the cell.
                let value = cell.with_mut(|value| unsafe { *value });
                assert_eq!(value, u32::from(index) + 7);
                got += 1;
            };
            shared.0.take_all(&mut take);
            for thread in threads {
                thread.join().unwrap();
            }
            shared.0.take_all(&mut take);
            assert_eq!(got, 2);
        });
    }
}
