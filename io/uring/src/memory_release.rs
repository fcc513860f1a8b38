//! Makes a waiting helper thread return its free memory to the kernel.
//!
//! The result of a job stays with the thread that has allocated it, even after a shard has freed it.
//! Without a release, each helper thread would keep the most memory that it has ever used.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millrace_io::Mono;

use crate::{clock, sys};

/// The time in which the shard uses and frees a result. A thread with steady work releases nothing.
const DELAY_MS: u64 = 5_000;

/// The time at which one thread releases its free memory, if it has to.
#[derive(Debug, Default)]
pub(crate) struct MemoryRelease {
    due: Option<Mono>,
}

impl MemoryRelease {
    /// Must be called after a job that may have allocated much. It postpones an earlier release.
    pub(crate) fn schedule(&mut self) {
        self.due = Some(clock::mono().plus_ms(DELAY_MS));
    }

    /// Waits for `work`, or releases the memory without the lock if that is due. The caller must
    /// check its queue again in either case.
    pub(crate) fn wait<'a, T>(
        &mut self,
        work: &Condvar,
        mutex: &'a Mutex<T>,
        queue: MutexGuard<'a, T>,
    ) -> MutexGuard<'a, T> {
        let Some(due) = self.due else {
            return work.wait(queue).unwrap_or_else(PoisonError::into_inner);
        };

        let now = clock::mono();
        if now < due {
            let timeout = Duration::from_nanos(due.since(now));
            return work.wait_timeout(queue, timeout).unwrap_or_else(PoisonError::into_inner).0;
        }

        self.due = None;
        drop(queue);
        sys::release_free_memory();
        mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
