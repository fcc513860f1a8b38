//! Visits the partitions that compress: it closes old segments, paces the copies, publishes the
//! savings, and chooses the next segment.

use std::collections::BTreeMap;

use millrace_engine::{Offset, SpaceLevel};
use millrace_status::storage::Stage;

use super::{Candidate, RETRY_MS, URGENT_CHECK_MS};
use crate::context::Context;
use crate::metrics::storage::StageBytes;
use crate::replicas::Partition;
use crate::replicas::sizes::saved_bytes;
use crate::shared::limits::{DiskSavings, Room};
use crate::upkeep::UpkeepMut;
use crate::upkeep::waits::Work;

/// The segments that wait for their lag may take one of this many parts of the free space.
const LAGGING_PARTS: u64 = 4;
/// The closed segments of copies may take one of this many parts of the space for background work.
const COPY_PARTS: u64 = 8;
/// A copy without closed segments may always append this much, so that it gets to close one.
const CREDIT_BYTES_MIN: u64 = 1 << 20;

/// The closed segments in one log directory that are left to compress, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Backlog {
    lagging: u64,
    /// The segments of copies that wait for nothing but the compressor.
    copied: u64,
}

impl UpkeepMut<'_> {
    /// Returns the next segment. Urgent partitions come first.
    pub(super) fn survey_compression(&mut self, cx: &mut Context) -> Option<Candidate> {
        self.publish_savings(cx);
        self.limit_backlogs(cx);

        let compressor = &mut self.state.compressor;
        let mut candidates = Vec::new();
        let mut backlog_bytes = 0;
        let mut has_urgent = false;
        for (&id, state) in &mut compressor.uncompressed {
            let partitions = self.replicas.partitions_mut();
            let Some(partition) = partitions.get_mut(id).filter(|found| found.is_open()) else {
                continue;
            };

            let is_urgent = state.is_urgent(cx, partition);
            let due = state.due_segment(cx, partition);
            has_urgent |= is_urgent;
            partition.findings.compression = state.progress(&partition.log);
            if let Some((extent, written_ms)) = due {
                backlog_bytes += state.backlog_bytes(&partition.log);
                if self.state.scrubber.damaged().contains((id, extent.base)) {
                    state.postpone(extent, cx.now.mono.plus_ms(RETRY_MS));
                } else if let Some(until) =
                    compressor.marks.failed_until(cx.now.mono, partition.log_dir)
                {
                    state.on_failed(until);
                } else if !state.is_paused(cx.now.mono) {
                    let rank = (!is_urgent, Some(id) <= compressor.previous);
                    candidates.push((rank, (id, extent, written_ms)));
                }
            }

            if state.should_roll(cx, &partition.log) && partition.log.try_roll(cx.now, &mut cx.ops)
            {
                partitions.touch_id(id);
                partitions.mark_changed();
            }
        }

        let next = candidates.into_iter().min_by_key(|(rank, _)| *rank);
        compressor.has_urgent_segment = next.is_some_and(|((is_ordinary, _), _)| !is_ordinary);
        compressor.record_backlog(cx, backlog_bytes);
        if has_urgent {
            // The checks of many partitions must not take a noticeable part of the shard's time.
            let count = compressor.partitions.len() as u64;
            self.check_compression_within(cx, URGENT_CHECK_MS.max(count / 4));
        }
        next.map(|(_, candidate)| candidate)
    }

    /// Visits the partitions that have compressed segments, whatever their settings are now.
    fn publish_savings(&mut self, cx: &Context) {
        let compressor = &mut self.state.compressor;
        let mut disks: BTreeMap<usize, DiskSavings> = BTreeMap::new();
        let mut total = 0;

        compressor.partitions.retain(|id| {
            let Some(partition) = self.replicas.partitions_mut().get_mut(*id) else { return false };
            let saved = saved_bytes(cx, &partition.log);
            partition.findings.compressed_end = compressed_end(cx, partition);
            if saved == 0 {
                return compressor.uncompressed.contains_key(id);
            }

            // A move or the operator may have brought compressed segments into the directory.
            if partition.is_open() {
                compressor.marks.ensure(cx, &mut compressor.tasks, partition.log_dir);
            }

            total += saved;
            if let Some(budget) = cx.disk_budgets.get(partition.log_dir) {
                let dir = cx.first_dir_on_disk(partition.log_dir);
                let disk = disks.entry(dir).or_insert_with(|| DiskSavings {
                    dir: cx.setup.log_dirs[dir].name.clone(),
                    room_bytes: Room::for_originals(budget),
                    topics: BTreeMap::new(),
                });
                *disk.topics.entry(id.topic).or_default() += saved;
            }
            true
        });

        cx.counters.segment_compression_saved_bytes.set(total);
        cx.setup.shared.limits.savings.set_own(cx.id, disks);
    }

    /// Suspends the lag on the disks that would fill before it is over, and renews the copies' credits.
    fn limit_backlogs(&mut self, cx: &Context) {
        let partitions = self.replicas.partitions();
        let mut backlogs = vec![Backlog::default(); cx.disk_budgets.len()];
        for (id, state) in &self.state.compressor.uncompressed {
            let Some(partition) = partitions.get(*id) else { continue };
            let Some(backlog) = backlogs.get_mut(partition.log_dir) else { continue };

            backlog.lagging += state.lagging_bytes(cx, &partition.log);
            if partition.is_copy(cx) && !self.state.moves.is_requested(*id) {
                backlog.copied += state.queued_bytes(&partition.log);
            }
        }

        let shards = u64::from(cx.setup.shards);
        let mut credits = Vec::new();
        let mut pressures = Vec::new();
        for (budget, backlog) in cx.disk_budgets.iter().zip(backlogs) {
            let usage = budget.expected_usage();
            let allowed = usage.growth_bytes_max() / COPY_PARTS / shards;
            credits.push(match backlog.copied {
                0 => allowed.max(CREDIT_BYTES_MIN),
                copied => allowed.saturating_sub(copied),
            });
            pressures.push(Pressure {
                on_all: backlog.lagging > usage.free_bytes / LAGGING_PARTS / shards,
                on_copies: backlog.copied > allowed / 2,
                is_low: usage.level != SpaceLevel::Ample,
            });
        }

        for (id, state) in &mut self.state.compressor.uncompressed {
            let Some(partition) = partitions.get(*id) else { continue };
            let Some(pressure) = pressures.get(partition.log_dir) else { continue };
            state.skips_lag = pressure.on_all || pressure.on_copies && partition.is_copy(cx);
            state.is_disk_low = pressure.is_low;
        }
        self.replicas.set_copy_credits(credits);
    }

    /// Returns how far the partitions that this shard leads are compressed.
    pub(in crate::upkeep) fn compression_stages(&self, cx: &Context) -> StageBytes {
        let compressor = &self.state.compressor;
        let partitions = compressor.partitions.iter();
        let partitions = partitions.filter_map(|id| self.replicas.partitions().get(*id));

        let mut stages = StageBytes::new();
        for partition in partitions.filter(|found| found.is_open() && found.is_leading()) {
            let Partition { id, log, .. } = partition;
            let mut add = |stage, bytes| *stages.entry((id.topic, stage)).or_default() += bytes;
            let compressed = cx.segment_files.catalog().sizes(&log.spec().dir).original;
            let sealed = log.sealed_bytes_from(Offset(0));
            add(Stage::Compressed, compressed.min(sealed));

            let Some(state) = compressor.uncompressed.get(id) else { continue };
            let backlog = state.backlog_bytes(log).min(sealed.saturating_sub(compressed));
            let reason = if self.state.waits.contains(*id, Work::Compression) {
                Stage::NoRoom
            } else if state.queued_bytes(log) == 0 || self.state.moves.is_requested(*id) {
                Stage::Blocked
            } else if state.lagging_bytes(cx, log) > 0 {
                Stage::Lagging
            } else {
                Stage::Queued
            };
            let skipped =
                if state.has_postponed() { Stage::Blocked } else { Stage::Incompressible };

            add(Stage::Open, log.size_bytes().saturating_sub(sealed));
            add(reason, backlog);
            add(skipped, sealed.saturating_sub(compressed + backlog));
        }
        stages
    }
}

/// What the space of a disk demands of its compression.
#[derive(Clone, Copy, Debug)]
struct Pressure {
    on_all: bool,
    on_copies: bool,
    is_low: bool,
}

/// Returns the end of a log's newest compressed segment.
fn compressed_end(cx: &Context, partition: &Partition) -> Offset {
    let log = &partition.log;
    let base = cx.segment_files.catalog().last_base(&log.spec().dir);
    let extent = base.and_then(|base| log.extent_from(base)).filter(|extent| !extent.is_active);
    extent.map_or(Offset(0), |extent| extent.end)
}
