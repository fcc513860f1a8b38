//! Lets a leader that is short of CPU time write each log once for several appends (decision 38).
//!
//! Every write of a leader causes a read, a send and a write for each follower, and a send for each
//! consumer. A saturated node therefore leaves `acks=all` batches in their log's queue for up to one
//! *interval*, which is at most the time that replication has recently taken. Intervals are powers of
//! two and end at multiples of their length, so all shards write together and one fetch covers them.
//! No partition waits longer than its own replication takes, because another may have a distant follower.

use millrace_engine::Durability;
use millrace_io::Mono;

use crate::context::Context;
use crate::replicas::leading::Role;
use crate::replicas::partitions::Partition;
use crate::replicas::{Replicas, Timer};

/// A log is written at once when it has queued this much, because a larger write saves little more.
const WRITE_BYTES: usize = 128 << 10;
/// Each round of replication has one over this weight in the moving average.
const AVERAGE_WEIGHT: u64 = 4;
const MS: u64 = 1_000_000;

/// The delayed writes of one shard.
#[derive(Debug, Default)]
pub(super) struct Coalescing {
    /// The moving average of the time from a write until the ISR has it.
    replication_ns: u64,
    /// The slots of the logs that are written when [`Timer::Coalescing`] expires. That is set while
    /// there are any.
    slots: Vec<u32>,
    due_at: Mono,
}

impl Coalescing {
    /// Records that the ISR has received a write after `duration_ns`.
    #[inline]
    pub(super) fn on_replicated(&mut self, duration_ns: u64) {
        // The sample is capped, because one stall says little about the next round.
        let sample_ns = duration_ns.min(2 * self.replication_ns + MS);
        self.replication_ns =
            (self.replication_ns * (AVERAGE_WEIGHT - 1) + sample_ns) / AVERAGE_WEIGHT;
    }

    /// Returns the end of the current interval, or `None` if that would be shorter than 1 ms.
    fn interval_end(&self, now: Mono, interval_ms_max: u64) -> Option<Mono> {
        let interval_ms = (self.replication_ns / MS).min(interval_ms_max);
        let interval_ns = MS << interval_ms.checked_ilog2()?;
        Some(Mono((now.0 + 1).next_multiple_of(interval_ns)))
    }
}

impl Partition {
    /// Returns how long a write may wait. Only acknowledgements that wait for followers, and for no
    /// fsync, gain from that.
    fn coalescing_ns_max(&self) -> Option<u64> {
        let replica = self.replica.as_ref()?;
        let gains = matches!(&replica.role, Role::Leading(leading) if leading.isr().len() > 1)
            && self.log.spec().config.contract() == Durability::PageCache;
        // A round takes twice as long if the followers are still busy with the previous one.
        let [latest_ns, previous_ns] = replica.replication_ns;
        gains.then_some(latest_ns.max(previous_ns))
    }
}

impl Replicas {
    /// Schedules the write of a producer's `acks=all` batch of `bytes` that a log has just queued.
    #[inline]
    pub(super) fn schedule_write(&mut self, cx: &Context, slot: u32, bytes: usize) {
        let is_saturated = cx.setup.shared.limits.cpu.is_saturated(cx.now.mono);
        if !is_saturated || !self.delay_write(cx, slot, bytes) {
            self.partitions.touch(slot);
        }
    }

    /// Leaves a write to the end of the interval. Returns false if it must happen in this turn.
    fn delay_write(&mut self, cx: &Context, slot: u32, bytes: usize) -> bool {
        let Some(partition) = self.partitions.at_mut(slot) else { return false };
        let Some(wait_ns_max) = partition.coalescing_ns_max() else { return false };

        let coalescing = &mut self.coalescing;
        if coalescing.slots.is_empty() {
            let end = coalescing.interval_end(cx.now.mono, cx.settings.coalesce_ms_max);
            let Some(end) = end else { return false };
            coalescing.due_at = end;
        }
        let is_too_late = coalescing.due_at.since(cx.now.mono) > wait_ns_max;
        if is_too_late || partition.delayed_bytes + bytes >= WRITE_BYTES {
            return false;
        }

        if coalescing.slots.is_empty() {
            self.deadlines.add(coalescing.due_at, Timer::Coalescing);
        }
        if partition.delayed_bytes == 0 {
            coalescing.slots.push(slot);
        }

        partition.delayed_bytes += bytes;
        cx.counters.appends_coalesced.add(1);
        true
    }

    /// Writes the logs that have waited for the end of the interval.
    pub(super) fn on_coalescing_due(&mut self) {
        // Touching is harmless for a log that was written earlier, or whose slot has been reused.
        for slot in self.coalescing.slots.drain(..) {
            self.partitions.touch(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_rounds(durations_us: impl IntoIterator<Item = u64>) -> Coalescing {
        let mut coalescing = Coalescing::default();
        for us in durations_us {
            coalescing.on_replicated(us * 1_000);
        }
        coalescing
    }

    #[test]
    fn an_interval_is_no_longer_than_replication_or_the_setting() {
        let end_ms = |replication_us, setting_ms| {
            let coalescing = after_rounds([replication_us; 100]);
            coalescing.interval_end(Mono(1_024 * MS), setting_ms).map(|end| end.0 / MS - 1_024)
        };

        assert_eq!(end_ms(900, 64), None);
        assert_eq!(end_ms(13_000, 64), Some(8));
        assert_eq!(end_ms(500_000, 64), Some(64));
        assert_eq!(end_ms(500_000, 5), Some(4));
        assert_eq!(end_ms(500_000, 0), None);
    }

    #[test]
    fn one_stall_of_a_follower_delays_no_later_append() {
        let coalescing = after_rounds([200; 50].into_iter().chain([9_000_000]));
        assert_eq!(coalescing.interval_end(Mono(0), 64), None);
    }
}
