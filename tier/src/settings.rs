//! The limits and intervals of one shard's tier.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use millrace_io::budget::{Budget, Reservation};
use millrace_io::rate::RateLimiter;

use crate::task::Io;

/// The broker's [`Settings::chunk_bytes`].
pub const CHUNK_BYTES: u32 = 4 << 20;
/// The broker's [`Settings::part_bytes`].
pub const PART_BYTES: usize = 8 << 20;
/// The broker's [`Settings::page_entries`].
pub const PAGE_ENTRIES: usize = 256;

/// The settings of a [`crate::Tier`]. Sizes are in bytes and times in milliseconds.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The size of the ranges that are checksummed, downloaded and cached.
    pub chunk_bytes: u32,
    /// The size of each part of a multipart upload.
    pub part_bytes: usize,
    /// An upload starts when this much is waiting, and ends with the chunk that reaches this size.
    pub object_bytes: u64,
    /// The largest upload that may be provisional.
    pub provisional_bytes: u64,
    /// The most provisional entries of a partition.
    pub provisional_max: usize,
    /// How often a leader checks that the objects of its partition still exist.
    pub audit_interval_ms: u64,
    /// The number of entries that move from the manifest into one page.
    pub page_entries: usize,
    /// The most uploads in flight.
    pub uploads_max: usize,
    /// The size limit of the cache.
    pub cache_bytes: u64,
    /// The longest time that a record waits for its upload to start.
    pub upload_interval_ms: u64,
    /// How often a follower that waits for an upload reads the manifest.
    pub task_interval_ms: u64,
    /// The first and the longest pause after a failure.
    pub backoff_ms: (u64, u64),
    /// The time after which no abandoned request is expected to take effect any more.
    pub sweep_delay_ms: u64,
    /// How long a backup of the metadata may be kept after the next one.
    pub backup_retention_ms: u64,
    /// How long a lookup may wait for the store.
    pub lookup_timeout_ms: u64,
    /// The broker's limit on uploads.
    pub upload_quota: Quota,
    /// The broker's limit on downloads for fetches.
    pub fetch_quota: Quota,
    /// The broker's memory for the buffers of uploads.
    pub upload_memory: Budget,
    /// The broker's memory for the buffers of downloads.
    pub download_memory: Budget,
}

impl Settings {
    /// Returns the interval at which logs are checked for work. A check makes no request.
    pub fn check_interval_ms(&self) -> u64 {
        self.task_interval_ms.clamp(1, 1_000)
    }

    /// Returns how long the earlier positions of groups must stay in their logs, because a restore
    /// may return to them.
    pub fn group_history_ms(&self) -> u64 {
        self.upload_interval_ms.saturating_add(self.check_interval_ms()).saturating_mul(2)
    }

    /// Returns the pause after `failures` earlier failures in a row, with up to 20 % of jitter.
    pub(crate) fn pause_ms(&self, failures: u32, random: u64) -> u64 {
        let (first, longest) = self.backoff_ms;
        let ms = first.saturating_mul(1 << failures.min(20)).min(longest).max(1);
        ms - random % (ms / 5 + 1)
    }
}

/// Waits until `bytes` of a budget are reserved. A task has no way to be woken by another shard, so
/// it checks at an interval that is short compared with a transfer.
pub(crate) async fn reserve(io: &Io, budget: &Budget, bytes: usize) -> Reservation {
    const CHECK_MS: u64 = 5;

    let reservation = budget.reserve(bytes, None);
    while !reservation.is_granted() {
        io.sleep(CHECK_MS).await;
    }
    reservation
}

/// A limit on bytes per second. Clones share it, also across shards. By default there is no limit.
#[derive(Clone, Debug, Default)]
pub struct Quota(Arc<QuotaState>);

#[derive(Debug, Default)]
struct QuotaState {
    bytes_per_second: AtomicU64,
    limiter: RateLimiter,
}

impl Quota {
    /// Changes the limit. Transfers that are waiting for the old limit continue within a second.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.0.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until `bytes` may be transferred.
    pub(crate) async fn take(&self, io: &Io, bytes: u32) {
        let current_rate = || self.0.bytes_per_second.load(Ordering::Relaxed);
        let rate = current_rate();
        // A rate of zero means that there is no limit, and less than a nanosecond is not counted.
        if rate == 0 || u64::from(bytes) * 1_000_000_000 < rate {
            return;
        }

        let start = self.0.limiter.reserve(io.now().mono, rate, bytes.into()).0;
        // A change of the rate ends the wait, and is noticed within a second.
        while io.now().mono.0 < start && current_rate() == rate {
            io.sleep((start - io.now().mono.0).div_ceil(1_000_000).min(1_000)).await;
        }
    }
}
