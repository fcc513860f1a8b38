//! Tracks which segments of a partition are left to compress, and when they are due.

use std::collections::BTreeMap;

use millrace_engine::scrub::SegmentExtent;
use millrace_engine::{Log, Offset};
use millrace_io::Mono;

use crate::context::Context;
use crate::replicas::{Compression, Partition};

/// Unless `segment.ms` is set, a segment closes at this age in milliseconds if it has this size. A smaller
/// one would save less than the files of the next one cost.
const EARLY_ROLL_MS: u64 = 6 * 3_600_000;
const EARLY_ROLL_BYTES_MIN: u64 = 1 << 20;
/// A segment of this size closes at `segment.ms` even without a further write.
const ROLL_BYTES_MIN: u64 = 64 << 10;
/// On a disk that is low on space, a segment closes after this many milliseconds without a write.
const QUIET_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Uncompressed {
    pub(super) lag_ms: u64,
    /// Whether a segment may close before `segment.ms`.
    pub(super) closes_early: bool,
    pub(super) is_disk_low: bool,
    /// The segments below this offset are compressed, incompressible or postponed.
    next: Offset,
    /// When those that were restored or found damaged are tried again, by base offset.
    postponed: BTreeMap<Offset, Mono>,
    /// The end of the pause after an I/O error. It stays set until a segment is done.
    failed_until: Option<Mono>,
    /// While the oldest segment does not fit the disk, those below this offset go first, from the
    /// newest on. Logs roll ever smaller segments as their disk fills.
    backward_from: Option<Offset>,
    /// Whether the segments that wait for the lag take too much of the disk.
    pub(super) skips_lag: bool,
}

impl Uncompressed {
    /// Records that the segments from `base` up to `end` need no more work.
    pub(super) fn on_done(&mut self, base: Offset, end: Offset) {
        self.postponed.remove(&base);
        self.failed_until = None;
        self.backward_from = self.backward_from.map(|from| from.min(base));
        if base <= self.next {
            self.next = self.next.max(end);
        }
    }

    /// Lets later segments pass a segment.
    pub(super) fn postpone(&mut self, extent: SegmentExtent, until: Mono) {
        self.on_done(extent.base, extent.end);
        self.postponed.insert(extent.base, until);
    }

    pub(super) fn on_restored(&mut self, base: Offset, retry_at: Mono) {
        if base < self.next {
            self.postponed.insert(base, retry_at);
        }
    }

    /// Turns to the other end of a log after a lack of space.
    pub(super) fn on_no_space(&mut self, extent: SegmentExtent, log: &Log) {
        let has_newer = self.backward_from.is_none() && log.is_sealed_at(extent.end);
        self.backward_from = has_newer.then(|| log.high_watermark());
    }

    /// Returns the base offset of the newest segment that may free space for the oldest.
    fn next_backward(
        &mut self,
        log: &Log,
        is_compressed: impl Fn(Offset) -> bool,
    ) -> Option<Offset> {
        while let Some(from) = self.backward_from.take()
            && let Some(extent) = log.extent_from(Offset(from.0 - 1))
            && (self.next..from).contains(&extent.base)
        {
            if !is_compressed(extent.base) && log.settled_since_ms(extent).is_some() {
                self.backward_from = Some(from);
                return Some(extent.base);
            }
            self.backward_from = Some(extent.base);
        }
        None
    }

    /// Pauses after an I/O error. Returns whether it is the first of a series.
    pub(super) const fn on_failed(&mut self, until: Mono) -> bool {
        self.failed_until.replace(until).is_none()
    }

    /// Forgets the segments that a truncation at `end` has removed or made active.
    pub(super) fn on_truncated(&mut self, end: Offset) {
        self.next = self.next.min(Offset(end.0 - 1).max(Offset(0)));
    }

    /// Returns the segment to compress now, with the time of its last write.
    pub(super) fn due_segment(
        &mut self,
        cx: &Context,
        partition: &Partition,
    ) -> Option<(SegmentExtent, i64)> {
        let is_urgent = self.is_urgent(cx, partition);
        let log = &partition.log;
        let is_compressed = |base| cx.segment_files.catalog().contains(&log.spec().dir, base);

        self.next = self.next.max(log.local_start_offset());
        while let Some(extent) = log.extent_from(self.next)
            && !extent.is_active
            && is_compressed(extent.base)
        {
            self.next = extent.end;
        }
        self.postponed.retain(|base, _| {
            let exists = log.extent_from(*base).is_some_and(|extent| extent.base == *base);
            exists && *base < self.next && !is_compressed(*base)
        });

        let backward = self.next_backward(log, is_compressed);
        let retries = self.postponed.iter().filter(|(_, until)| **until <= cx.now.mono);
        backward.into_iter().chain(retries.map(|(base, _)| *base)).chain([self.next]).find_map(
            |offset| {
                let extent = log.extent_from(offset)?;
                let written_ms = log.settled_since_ms(extent)?;
                // A time far in the future comes from a wrong clock, and must not hold up the log.
                let is_old = cx.now.wall.0.abs_diff(written_ms) >= self.lag_ms;
                (is_old || is_urgent).then_some((extent, written_ms))
            },
        )
    }

    pub(super) fn is_paused(&self, now: Mono) -> bool {
        self.failed_until > Some(now)
    }

    /// Whether compression waits neither for the lag nor for idle time.
    pub(super) fn is_urgent(&self, cx: &Context, partition: &Partition) -> bool {
        self.skips_lag || partition.log.disk_usage().is_scarce() || partition.is_outside_isr(cx)
    }

    /// Returns the length of the closed segments that have not been tried yet.
    pub(super) fn backlog_bytes(&self, log: &Log) -> u64 {
        log.sealed_bytes_from(self.next)
    }

    /// Returns that length if even the oldest of those segments is within its lag.
    pub(super) fn lagging_bytes(&self, cx: &Context, log: &Log) -> u64 {
        let written_ms = self.oldest_untried(log).and_then(|oldest| log.settled_since_ms(oldest));
        let is_recent = written_ms.is_some_and(|ms| cx.now.wall.0.abs_diff(ms) < self.lag_ms);
        if is_recent { self.backlog_bytes(log) } else { 0 }
    }

    /// Returns that length unless an error or an uncommitted record holds the oldest segment up.
    pub(super) fn queued_bytes(&self, log: &Log) -> u64 {
        let is_committed = |oldest: SegmentExtent| oldest.end <= log.high_watermark();
        if self.oldest_untried(log).is_some_and(is_committed) { self.backlog_bytes(log) } else { 0 }
    }

    fn oldest_untried(&self, log: &Log) -> Option<SegmentExtent> {
        if self.failed_until.is_none() { log.extent_from(self.next) } else { None }
    }

    pub(super) fn has_postponed(&self) -> bool {
        !self.postponed.is_empty()
    }

    pub(super) fn progress(&self, log: &Log) -> Compression {
        if self.next <= log.local_start_offset() {
            Compression::Untried
        } else {
            Compression::Tried
        }
    }

    /// Whether the active segment should close, so that it can be compressed.
    pub(super) fn should_roll(&self, cx: &Context, log: &Log) -> bool {
        let Some(active) = log.active_age(cx.now) else { return false };
        let age_ms = active.span_ms.saturating_add(active.idle_ms);
        let is_quiet = active.idle_ms >= QUIET_MS;

        if active.bytes >= EARLY_ROLL_BYTES_MIN
            && (self.closes_early && age_ms > EARLY_ROLL_MS || self.is_disk_low && is_quiet)
        {
            return true;
        }
        active.bytes >= ROLL_BYTES_MIN && is_quiet && age_ms > log.spec().config.segment_ms
    }
}
