//! Lets a fetcher continue without the log directories whose appends take long.
//!
//! All partitions of such a directory pause until those appends have completed, so a fetcher holds
//! at most one response for each disk.

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::Key;

use super::connection::SLOW_MS;
use super::{FetcherId, Followers};
use crate::context::{Context, PartitionId};
use crate::replicas::Timer;
use crate::replicas::partitions::{Partition, Partitions};

/// Whether one of the node's disks can be slow while another is not.
#[inline]
pub(super) fn has_several_disks(cx: &Context) -> bool {
    cx.setup.log_dirs.len() > 1
}

/// What one fetcher knows about slow appends.
#[derive(Debug, Default)]
pub(super) struct SlowDisks {
    /// The latest response with records, and when its appends count as slow.
    response: Option<(Key, Mono)>,
    /// The partitions with slow appends, by log directory.
    paused: BTreeMap<usize, Vec<PartitionId>>,
}

impl SlowDisks {
    pub(super) fn on_response(&mut self, now: Mono, key: Key) {
        self.response = Some((key, now.plus_ms(SLOW_MS)));
    }

    #[inline]
    pub(super) fn is_paused(&self, log_dir: usize) -> bool {
        self.paused.contains_key(&log_dir)
    }

    /// Resumes the log directories whose slow appends have completed.
    fn resume_completed(&mut self, partitions: &Partitions) {
        self.paused.retain(|_, ids| {
            ids.retain(|id| partitions.get(*id).is_some_and(is_appending));
            !ids.is_empty()
        });
    }
}

/// Whether a followed partition has records that wait for the disk.
fn is_appending(partition: &Partition) -> bool {
    let log = &partition.log;
    let is_follower = partition.replica.as_ref().is_some_and(|replica| !replica.is_leading());
    is_follower
        && !partition.has_failed()
        && log.is_running()
        && log.committed_offset() < log.log_end_offset()
}

impl Followers {
    /// Ends a fetcher's wait for slow appends, if it also has partitions on other disks.
    pub(super) fn avoid_slow_disks(
        &mut self,
        cx: &Context,
        partitions: &Partitions,
        deadlines: &mut Deadlines<Timer>,
        from: FetcherId,
    ) {
        let Some(fetcher) = self.fetchers.get_mut(&from) else { return };
        let slow = &mut fetcher.slow_disks;
        slow.resume_completed(partitions);
        if fetcher.appending == 0 {
            return;
        }

        let Some((key, slow_at)) = slow.response else { return };
        let mut check_at = slow_at;
        if slow_at <= cx.now.mono {
            let followed = || fetcher.partitions.keys().filter_map(|id| partitions.get(*id));
            slow.paused.clear();
            for partition in followed().filter(|partition| is_appending(partition)) {
                slow.paused.entry(partition.log_dir).or_default().push(partition.id);
            }

            if followed().any(|partition| !slow.is_paused(partition.log_dir)) {
                self.slow_responses.insert(key, std::mem::take(&mut fetcher.appending));
                fetcher.active.extend(fetcher.partitions.keys());
                return;
            }
            check_at = cx.now.mono.plus_ms(SLOW_MS);
        }

        fetcher.wake_by(deadlines, from, check_at);
    }

    /// Counts a completed append. Returns false if its fetcher still waits for it.
    #[cold]
    pub(super) fn end_slow_append(&mut self, key: Key) -> bool {
        let Some(remaining) = self.slow_responses.get_mut(&key) else { return false };
        *remaining -= 1;
        if *remaining == 0 {
            self.slow_responses.remove(&key);
            self.requests.remove(key);
        }
        true
    }
}
