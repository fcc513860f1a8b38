//! Counts the entries that a thread visits in collections that grow with the cluster's metadata.
//!
//! Tests use the count to find work that depends on the size of the metadata instead of the size of
//! a change. Release builds count nothing.

use std::cell::Cell;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
}

/// Counts one entry. It is meant as the argument of [`Iterator::inspect`].
#[inline]
pub fn record<T>(_entry: &T) {
    if cfg!(debug_assertions) {
        VISITS.set(VISITS.get() + 1);
    }
}

/// Returns the number of entries that this thread has visited.
pub fn total() -> u64 {
    VISITS.get()
}
