//! The thresholds, and the rules that decide which checks an observation fails.

use crate::Check;

/// A disk with less free space is low.
pub const FREE_PERCENT: u64 = 10;
/// A certificate is reported this long before it expires.
pub const EXPIRY_DAYS: i64 = 30;
/// A hot shard uses at least this much of a core, and this many times the mean of the others.
const HOT_PERMILLE: u64 = 800;
const HOT_FACTOR: u64 = 2;
/// A smaller batch compresses poorly on its own.
pub const SMALL_BATCH_BYTES: u64 = 4_096;
/// A topic is reported if a node stores this many small batches of it per second.
const SMALL_BATCHES_PER_S: u64 = 200;
/// The time over which a client's new producer ids are counted.
pub const PRODUCER_IDS_MINUTES: usize = 10;
/// A client is reported if a node gives it this many producer ids in that time.
const PRODUCER_IDS_MIN: u64 = 300;
/// A node is reported above this part of its memory limit, because a container ends at the limit.
const MEMORY_PERCENT: u64 = 90;

/// Checks the space of a disk. A negative size is unknown.
pub(crate) fn disk(free_bytes: i64, total_bytes: i64) -> Option<Check> {
    let free = u64::try_from(free_bytes).ok()?;
    let total = u64::try_from(total_bytes).ok()?;
    if free >= total / 100 * FREE_PERCENT {
        return None;
    }

    // A disk counts as full below 1% of its size, a threshold kept between 16 MiB and 1 GiB.
    let is_full = free < (total / 100).clamp(16 << 20, 1 << 30);
    Some(if is_full { Check::DiskFull } else { Check::DiskLow })
}

/// Checks the end of a certificate's validity, which is negative if there is no certificate.
pub(crate) const fn certificate(expiry_ms: i64, now_ms: i64) -> Option<Check> {
    if expiry_ms < 0 || expiry_ms.saturating_sub(now_ms) >= EXPIRY_DAYS * 86_400_000 {
        None
    } else if expiry_ms < now_ms {
        Some(Check::CertificateExpired)
    } else {
        Some(Check::CertificateExpiring)
    }
}

/// Whether a cluster fails [`Check::FewVoters`].
pub(crate) const fn has_few_voters(voters: usize, has_several_nodes: bool) -> bool {
    has_several_nodes && voters < 3
}

/// Whether a client with this many recent producer ids fails [`Check::ProducerChurn`].
pub const fn creates_many_producers(new_ids: u64) -> bool {
    new_ids >= PRODUCER_IDS_MIN
}

/// Whether a node fails [`Check::MemoryHigh`].
pub const fn is_memory_high(used_bytes: u64, limit_bytes: u64) -> bool {
    used_bytes > limit_bytes / 100 * MEMORY_PERCENT
}

/// Whether a group in this state fails [`Check::GroupRebalancing`].
pub(crate) fn is_rebalancing(state: &str) -> bool {
    state.ends_with("Rebalance") || state == "Reconciling"
}

/// Returns the number of offsets that were deleted before a group read them. A group with any fails
/// [`Check::GroupOvertaken`]. A negative offset means that the group has committed none.
pub const fn deleted_unread(committed: i64, log_start: i64) -> i64 {
    if committed < 0 || log_start < committed { 0 } else { log_start - committed }
}

/// A shard that fails [`Check::HotShard`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HotShard {
    /// The shard's number.
    pub shard: usize,
    /// Its use of a core.
    pub permille: u64,
    /// The mean use of the node's other shards.
    pub others_permille: u64,
}

/// Finds the hot shards of a node, given each shard's use of a core.
pub fn hot_shards(cpu_permille: &[u64]) -> impl Iterator<Item = HotShard> {
    let sum: u64 = cpu_permille.iter().sum();
    cpu_permille.iter().enumerate().filter_map(move |(shard, &permille)| {
        let others_permille = (sum - permille).checked_div(cpu_permille.len() as u64 - 1)?;
        let is_hot = permille >= HOT_PERMILLE.max(HOT_FACTOR * others_permille);
        is_hot.then_some(HotShard { shard, permille, others_permille })
    })
}

/// What a node receives and appends per second as a leader of one topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchRates {
    /// The bytes that producers send.
    pub received_bytes: u64,
    /// The bytes that are appended.
    pub stored_bytes: u64,
    /// The batches that are appended.
    pub stored_batches: u64,
}

impl BatchRates {
    /// Whether the topic fails [`Check::SmallBatches`]. It passes if the node already halves its
    /// size, or if it has no producers, like an internal or mirrored topic.
    pub const fn is_costly(self) -> bool {
        self.stored_batches >= SMALL_BATCHES_PER_S
            && self.stored_bytes / self.stored_batches < SMALL_BATCH_BYTES
            && self.received_bytes > 0
            && self.stored_bytes > self.received_bytes / 2
    }
}

/// What the checks need to know about a partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionState {
    /// Whether it has a leader that is running.
    pub has_leader: bool,
    /// Whether its first replica leads, or a move may still change that.
    pub is_leader_preferred: bool,
    /// The number of replicas, without those that a move adds, which are expected to lag.
    pub replicas: usize,
    /// The number of in-sync replicas.
    pub in_sync: usize,
    /// The topic's `min.insync.replicas`.
    pub min_isr: usize,
}

impl PartitionState {
    /// Returns the worst problem with the leader or the ISR.
    pub(crate) fn availability(self) -> Option<Check> {
        if !self.has_leader {
            Some(Check::PartitionOffline)
        } else if self.in_sync < self.min_isr.min(self.replicas) {
            Some(Check::UnderMinIsr)
        } else if self.in_sync < self.replicas {
            Some(Check::UnderReplicated)
        } else if self.is_leader_preferred {
            None
        } else {
            Some(Check::LeaderNotPreferred)
        }
    }

    /// Returns why the partition cannot lose a replica. That is expected of a single node.
    pub(crate) const fn redundancy(self, has_several_nodes: bool) -> Option<Check> {
        if !has_several_nodes || self.min_isr < self.replicas {
            None
        } else if self.replicas == 1 {
            Some(Check::SingleReplica)
        } else {
            Some(Check::NoSpareReplica)
        }
    }
}

/// Whether there are several replicas, and all of them are known to be in the same rack.
pub(crate) fn is_single_rack<'a>(mut racks: impl Iterator<Item = Option<&'a str>>) -> bool {
    let Some(first @ Some(_)) = racks.next() else { return false };
    racks.next() == Some(first) && racks.all(|rack| rack == first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_hot_only_if_it_is_busy_and_the_others_are_not() {
        let hot = |loads: &[u64]| hot_shards(loads).map(|hot| hot.shard).collect::<Vec<_>>();
        assert_eq!(hot(&[400, 800]), [1]);
        assert_eq!(hot(&[950, 50, 900, 50]), [0, 2]);
        for loads in [&[][..], &[1000], &[799, 0], &[900, 500]] {
            assert!(hot(loads).is_empty(), "{loads:?}");
        }
    }

    #[test]
    fn a_topic_is_costly_only_with_many_small_batches_from_producers() {
        let costly =
            BatchRates { received_bytes: 60_000, stored_bytes: 60_000, stored_batches: 200 };
        assert!(costly.is_costly());
        for rates in [
            BatchRates { stored_batches: 199, ..costly },
            BatchRates { stored_bytes: 200 * SMALL_BATCH_BYTES, ..costly },
            BatchRates { stored_bytes: 30_000, ..costly },
            BatchRates { received_bytes: 0, ..costly },
        ] {
            assert!(!rates.is_costly(), "{rates:?}");
        }
    }

    #[test]
    fn disks_and_certificates_fail_at_their_thresholds() {
        let disks = [-1, 0, 9, 10].map(|gib| disk(gib << 30, 100 << 30));
        assert_eq!(disks, [None, Some(Check::DiskFull), Some(Check::DiskLow), None]);
        assert!(Check::DiskLow.problem().contains(&format!(" {FREE_PERCENT}%")));

        let ends = [-1, 0, 30, 31].map(|day| certificate(day * 86_400_000, 86_400_000));
        assert_eq!(
            ends,
            [None, Some(Check::CertificateExpired), Some(Check::CertificateExpiring), None]
        );
        assert!(Check::CertificateExpiring.problem().contains(&format!(" {EXPIRY_DAYS} days")));
    }

    #[test]
    fn a_group_is_overtaken_only_below_the_log_start() {
        assert_eq!([-1, 0, 9, 10, 11].map(|offset| deleted_unread(offset, 10)), [0, 10, 1, 0, 0]);
    }

    #[test]
    fn a_single_rack_needs_several_replicas_with_known_racks() {
        assert!(is_single_rack([Some("a"); 3].into_iter()));
        for racks in [&[Some("a")][..], &[None, None], &[Some("a"), Some("a"), Some("b")]] {
            assert!(!is_single_rack(racks.iter().copied()), "{racks:?}");
        }
    }
}
