//! Converts a log's sizes, which count original bytes, into the bytes on its disk.

use millrace_engine::{Log, Offset, SegmentUsage};

use crate::context::Context;

/// Returns `bytes` times `part / whole`, or `bytes` if the whole is empty.
pub(crate) fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    let scaled = (u128::from(bytes) * u128::from(part)).checked_div(whole.into());
    scaled.and_then(|scaled| u64::try_from(scaled).ok()).unwrap_or(bytes)
}

/// Text usually shrinks to less than one of this many parts.
pub(crate) const TEXT_PARTS: u64 = 4;

/// Estimates what original bytes take if they shrink like the log's compressed segments.
pub(crate) fn as_compressed(cx: &Context, log: &Log, bytes: u64) -> u64 {
    let sizes = cx.segment_files.catalog().sizes(&log.spec().dir);
    scale(bytes, sizes.stored, sizes.original)
}

/// Returns the saving in the segments from the one that holds `offset` on.
fn saved_from(cx: &Context, log: &Log, offset: Offset) -> u64 {
    let catalog = cx.segment_files.catalog();
    let dir = &log.spec().dir;
    let total = catalog.sizes(dir).saved();
    if total == 0 {
        return 0;
    }

    // The files of deleted segments stay in the catalog for a moment.
    let first = log.extent_from(offset).map_or(offset, |extent| extent.base);
    total.saturating_sub(catalog.segments(dir, ..first).map(millrace_blocks::Sizes::saved).sum())
}

/// Like [`Log::size_bytes`], on the disk.
pub(crate) fn stored_bytes(cx: &Context, log: &Log) -> u64 {
    log.size_bytes().saturating_sub(saved_from(cx, log, Offset(0)))
}

/// Like [`Log::retained_bytes`], on the disk.
pub(crate) fn retained_bytes(cx: &Context, log: &Log) -> u64 {
    log.retained_bytes().saturating_sub(saved_from(cx, log, log.local_start_offset()))
}

/// Like [`Log::sample_segment_usage`], on the disk.
pub(crate) fn sample_usage(cx: &Context, log: &Log, bytes: u64) -> Vec<SegmentUsage> {
    let catalog = cx.segment_files.catalog();
    let dir = &log.spec().dir;
    let mut base = match log.extent_from(log.local_start_offset()) {
        Some(first) if catalog.sizes(dir).saved() > 0 => first.base,
        Some(_) | None => return log.sample_segment_usage(cx.now, bytes),
    };

    let mut stored = 0;
    let mut original = bytes;
    for sizes in catalog.segments(dir, base..) {
        if stored >= bytes {
            break;
        }
        stored += sizes.stored;
        original = original.saturating_add(sizes.saved());
    }

    // The segments that may be freed are exact, and the others share what remains.
    let mut sample = log.sample_segment_usage(cx.now, original);
    let mut original_left = log.retained_bytes();
    let mut stored_left = retained_bytes(cx, log);
    for usage in &mut sample {
        let stored = if usage.eviction.is_some() {
            catalog.segments(dir, base..usage.end).next().map_or(usage.bytes, |sizes| sizes.stored)
        } else {
            scale(usage.bytes, stored_left, original_left)
        };
        original_left = original_left.saturating_sub(usage.bytes);
        stored_left = stored_left.saturating_sub(stored);
        usage.bytes = stored;
        base = usage.end;
    }
    sample
}

/// Returns the disk space that a log's compressed segments save.
pub(crate) fn saved_bytes(cx: &Context, log: &Log) -> u64 {
    cx.segment_files.catalog().sizes(&log.spec().dir).saved()
}

/// Returns what some original bytes of the segment at `base` take on the disk, on average.
pub(crate) fn within_segment(cx: &Context, log: &Log, base: Offset, bytes: u64) -> u64 {
    let sizes = cx.segment_files.catalog().segments(&log.spec().dir, base..=base).next();
    sizes.map_or(bytes, |sizes| scale(bytes, sizes.stored, sizes.original))
}
