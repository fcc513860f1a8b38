//! Decides whether a shard can read a file range without waiting for the disk.
//!
//! `sendfile` sleeps on a missing page. Even a read with `RWF_NOWAIT` can sleep, because it starts
//! readahead, which needs the file's extents and a place in the disk's queue. A shard therefore
//! touches only ranges that were written or found in the page cache a moment ago.

use std::os::fd::BorrowedFd;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use millrace_io::Mono;

use crate::counters::Counters;
use crate::{clock, sys};

/// A range is assumed to stay cached for this long.
const ASSUMED_MS: u64 = 500;
/// Only this many of the last written bytes are assumed to be cached, because the page cache of a
/// small container holds less than a fast producer writes in that time.
const WRITTEN_BYTES_MAX: u64 = 4 << 20;
/// After a miss, readahead may be in flight for this long.
const LOADING_MS: u64 = 10_000;

/// What is known about the cached pages of one file.
#[derive(Debug, Default)]
pub(crate) struct Residency {
    written: ExpiringRange,
    checked: ExpiringRange,
    /// Until this monotonic time, pages may be in the cache without their data.
    loading_until: AtomicU64,
}

/// A range that is assumed to be cached. A reader may see fields of two concurrent updates, which
/// can cost a check or one wait for the disk, but never gives wrong data.
#[derive(Debug, Default)]
struct ExpiringRange {
    start: AtomicU64,
    end: AtomicU64,
    expires_at: AtomicU64,
}

impl ExpiringRange {
    #[inline]
    fn contains(&self, start: u64, end: u64, now: Mono) -> bool {
        now.0 < self.expires_at.load(Relaxed)
            && self.start.load(Relaxed) <= start
            && end <= self.end.load(Relaxed)
    }

    fn set(&self, start: u64, end: u64, now: Mono) {
        self.start.store(start, Relaxed);
        self.end.store(end, Relaxed);
        self.expires_at.store(now.plus_ms(ASSUMED_MS).0, Relaxed);
    }
}

impl Residency {
    #[inline]
    pub(crate) fn on_written(&self, position: u64, length: u64, now: Mono) {
        let end = position + length;
        if !self.written.contains(position, position, now) {
            return self.written.set(position, end, now);
        }

        // The range keeps the expiry of its oldest byte.
        let start = self.written.start.load(Relaxed).max(end.saturating_sub(WRITTEN_BYTES_MAX));
        self.written.start.store(start, Relaxed);
        self.written.end.store(end, Relaxed);
    }

    pub(crate) fn on_loaded(&self, position: u64, length: u64) {
        self.checked.set(position, position + length, clock::mono());
    }

    /// Returns whether a non-empty range is cached. It is not if the kernel cannot say, or if the
    /// range has a page beyond the end of the file.
    #[inline]
    pub(crate) fn contains(
        &self,
        fd: BorrowedFd<'_>,
        position: u64,
        length: u64,
        counters: &Counters,
    ) -> bool {
        let now = clock::mono();
        let end = position + length;
        self.written.contains(position, end, now)
            || self.checked.contains(position, end, now)
            || self.check(fd, position, length, counters)
    }

    fn check(&self, fd: BorrowedFd<'_>, position: u64, length: u64, counters: &Counters) -> bool {
        let now = clock::mono();
        let pages = pages_of(position, length, sys::page_bytes() as u64);

        // `cachestat` is cheaper, but it also counts the pages that readahead is still loading.
        let mut is_cached = false;
        if now.0 >= self.loading_until.load(Relaxed) {
            counters.other_calls.bump();
            is_cached = sys::cached_pages(fd, position, length).is_ok_and(|found| found >= pages);
        }
        if !is_cached {
            counters.other_calls.add(3);
            is_cached = sys::loaded_pages(fd, position, length).is_ok_and(|found| found >= pages);
        }

        if is_cached {
            self.checked.set(position, position + length, now);
        } else {
            self.loading_until.store(now.plus_ms(LOADING_MS).0, Relaxed);
        }
        is_cached
    }
}

/// Returns the number of pages that a non-empty range covers.
const fn pages_of(position: u64, length: u64, page_bytes: u64) -> u64 {
    (position + length - 1) / page_bytes - position / page_bytes + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_counted_in_pages_of_the_given_size() {
        assert_eq!([4 << 10, 64 << 10].map(|page| pages_of(0, 64 << 10, page)), [16, 1]);
        assert_eq!([4 << 10, 64 << 10].map(|page| pages_of(1, 64 << 10, page)), [17, 2]);
    }

    #[test]
    fn later_writes_do_not_keep_old_bytes_assumed() {
        let residency = Residency::default();
        let at = |ms| Mono(0).plus_ms(ms);

        residency.on_written(0, 10, at(0));
        residency.on_written(10, 10, at(400));
        assert!(residency.written.contains(0, 20, at(400)));

        residency.on_written(20, 10, at(800));
        assert!(residency.written.contains(20, 30, at(800)));
        assert!(!residency.written.contains(0, 10, at(800)));
    }
}
