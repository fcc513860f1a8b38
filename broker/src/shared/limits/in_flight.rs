//! Lends a shard room for requests without a response.
//!
//! Each of several shards keeps half of its part of the limit, and the other halves form a pool. A
//! shard that exceeds its own half borrows from the pool, up to an equal share among the borrowers.
//! One busy shard thus gets half of the node's limit, and if all are busy, each gets its part.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The state of the pool. It uses no lock, because shards borrow as they receive requests.
#[derive(Debug, Default)]
pub(crate) struct InFlightPool {
    lent_bytes: AtomicUsize,
    borrowers: AtomicUsize,
}

/// One shard's limit of request bytes without a response.
#[derive(Debug)]
pub(crate) struct InFlightLimit {
    bytes: usize,
    own_bytes: usize,
    pool_bytes: usize,
    /// The loan. It exceeds what the limit includes until the requests that use it complete.
    borrowed_bytes: usize,
    is_borrower: bool,
}

impl InFlightLimit {
    /// `part_bytes` is the node's limit divided by the number of `shards`.
    pub(crate) fn new(part_bytes: usize, shards: u16) -> Self {
        let pooled_bytes = if shards > 1 { part_bytes / 2 } else { 0 };
        let own_bytes = part_bytes - pooled_bytes;
        Self {
            bytes: own_bytes,
            own_bytes,
            pool_bytes: pooled_bytes * usize::from(shards),
            borrowed_bytes: 0,
            is_borrower: false,
        }
    }

    #[inline]
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether [`Self::adjust`] must be called again later, so that the loan is returned.
    pub(crate) const fn is_borrower(&self) -> bool {
        self.is_borrower
    }

    /// Borrows or returns room, for a shard that has `used_bytes` in flight.
    pub(crate) fn adjust(&mut self, pool: &InFlightPool, used_bytes: usize) {
        let excess_bytes = used_bytes.saturating_sub(self.own_bytes);
        let is_borrower = excess_bytes > 0 && self.pool_bytes > 0;
        if is_borrower && !self.is_borrower {
            pool.borrowers.fetch_add(1, Ordering::Relaxed);
        } else if !is_borrower && self.is_borrower {
            pool.borrowers.fetch_sub(1, Ordering::Relaxed);
        }
        self.is_borrower = is_borrower;

        // Room for twice the current use keeps a growing load from borrowing for each request.
        let share_bytes = self.pool_bytes / pool.borrowers.load(Ordering::Relaxed).max(1);
        let wanted_bytes = if is_borrower { share_bytes.min(excess_bytes + used_bytes) } else { 0 };
        if wanted_bytes > self.borrowed_bytes {
            self.borrow(pool, wanted_bytes - self.borrowed_bytes);
        } else {
            let unused_bytes = self.borrowed_bytes.saturating_sub(wanted_bytes.max(excess_bytes));
            self.repay(pool, unused_bytes);
        }

        self.bytes = self.own_bytes + self.borrowed_bytes.min(wanted_bytes);
    }

    /// Borrows as much of `bytes` as the pool has.
    fn borrow(&mut self, pool: &InFlightPool, bytes: usize) {
        let granted = |lent_bytes: usize| bytes.min(self.pool_bytes.saturating_sub(lent_bytes));
        let lend =
            |lent_bytes| (lent_bytes < self.pool_bytes).then(|| lent_bytes + granted(lent_bytes));
        let before = pool.lent_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, lend);
        self.borrowed_bytes += before.map_or(0, granted);
    }

    fn repay(&mut self, pool: &InFlightPool, bytes: usize) {
        if bytes > 0 {
            self.borrowed_bytes -= bytes;
            pool.lent_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART: usize = 1_000;

    /// Fills the shard's limit repeatedly, as saturating producers do.
    fn saturate(limit: &mut InFlightLimit, pool: &InFlightPool) -> usize {
        for _ in 0..10 {
            limit.adjust(pool, limit.bytes() + 1);
        }
        limit.bytes()
    }

    #[test]
    fn a_single_shard_has_the_whole_limit_and_never_borrows() {
        let mut limit = InFlightLimit::new(PART, 1);
        assert_eq!(saturate(&mut limit, &InFlightPool::default()), PART);
        assert!(!limit.is_borrower());
    }

    #[test]
    fn one_busy_shard_gets_the_pool_and_returns_it_when_its_requests_complete() {
        let pool = InFlightPool::default();
        let [mut first, mut second] = [(); 2].map(|()| InFlightLimit::new(PART, 64));
        assert_eq!(saturate(&mut first, &pool), 32_500);

        // The memory is lent again only after the first shard has drained.
        assert_eq!(saturate(&mut second, &pool), 500);
        first.adjust(&pool, 32_500);
        assert_eq!((first.bytes(), saturate(&mut second, &pool)), (16_500, 500));
        first.adjust(&pool, 16_500);
        assert_eq!(saturate(&mut second, &pool), 16_500);

        first.adjust(&pool, 0);
        assert!(!first.is_borrower());
        assert_eq!(saturate(&mut second, &pool), 32_500);
    }

    #[test]
    fn shards_that_are_all_busy_get_their_parts() {
        let pool = InFlightPool::default();
        let mut limits = [(); 8].map(|()| InFlightLimit::new(PART, 8));
        let mut round = || limits.each_mut().map(|limit| saturate(limit, &pool));

        assert_eq!(round().iter().sum::<usize>(), 8 * PART);
        assert!(round().iter().all(|bytes| bytes.abs_diff(PART) <= 8));
    }
}
