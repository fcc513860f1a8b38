//! What a shard counts: one writer, any reader, no locks.
//!
//! The shard adds; the admin port reads and sums over shards. A reader may see one counter a little
//! ahead of another.

use std::sync::atomic::{AtomicU64, Ordering};

use millrace_net::ApiKey;

use crate::metrics::group_lag::GroupLags;
use crate::metrics::published::Published;
use crate::metrics::quota_use::QuotaUse;
use crate::metrics::slowest::Slowest;
use crate::metrics::topics::TopicTally;

/// A number that one shard writes.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds; only the owning shard does.
    pub fn add(&self, more: u64) {
        // One writer: a load and a store cost less than a locked addition, and lose nothing.
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(more), Ordering::Relaxed);
    }

    /// Sets a gauge; only the owning shard does.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// The number as it stands.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Buckets of a [`Latency`]: powers of two from 1 µs to about 67 s, and one above.
pub const LATENCY_BUCKETS: usize = 28;

/// A histogram of durations, one bucket per power of two of microseconds.
#[derive(Debug, Default)]
pub struct Latency {
    buckets: [Counter; LATENCY_BUCKETS],
    sum_ns: Counter,
}

impl Latency {
    /// Notes one duration.
    pub fn observe(&self, ns: u64) {
        let us = ns.div_ceil(1000).max(1);
        let bucket = (64 - (us - 1).leading_zeros()) as usize;
        self.buckets[bucket.min(LATENCY_BUCKETS - 1)].add(1);
        self.sum_ns.add(ns);
    }

    /// Durations in each bucket; bucket `i` holds those up to `2^i` µs that are in none before.
    pub fn counts(&self) -> [u64; LATENCY_BUCKETS] {
        std::array::from_fn(|index| self.buckets[index].get())
    }

    /// All durations together, ns.
    pub fn sum_ns(&self) -> u64 {
        self.sum_ns.get()
    }
}

/// A part of a request's way. The clock is read once a turn, so a stage that begins and ends in
/// one turn takes no time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// From being received to being taken up.
    Queue,
    /// From a Produce being taken up to the answer of its last partition.
    Append,
    /// One round of a log's syncs, or of a write-ahead log's.
    Sync,
    /// From a batch being in the leader's log to the ISR having it.
    Replicate,
    /// A fetch waits for records.
    Park,
    /// From replies being ready to the kernel having taken them.
    Send,
}

/// All stages, in the order of a request's way.
pub const STAGES: [Stage; 6] =
    [Stage::Queue, Stage::Append, Stage::Sync, Stage::Replicate, Stage::Park, Stage::Send];

impl Stage {
    /// The label in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Append => "append",
            Self::Sync => "sync",
            Self::Replicate => "replicate",
            Self::Park => "park",
            Self::Send => "send",
        }
    }
}

/// API keys are below this.
const API_KEYS: usize = 96;

/// What a number does over time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It only grows.
    Counter,
    /// It goes up and down; the sum over the shards means something.
    Gauge,
    /// It goes up and down; the largest of the shards means something.
    Max,
}

/// A counter's name, kind and meaning, for metrics and their documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Described {
    /// The field's name.
    pub name: &'static str,
    /// What it does over time.
    pub kind: Kind,
    /// The field's documentation.
    pub help: &'static str,
}

macro_rules! counters {
    ($($(#[doc = $help:literal])+ $kind:ident $name:ident,)*) => {
        /// All of one shard's counters.
        #[derive(Debug)]
        pub struct Counters {
            $($(#[doc = $help])+ pub $name: Counter,)*
            apis: [Latency; API_KEYS],
            stages: [Latency; STAGES.len()],
            /// The slowest requests.
            pub slowest: Slowest,
            /// How far groups are behind.
            pub group_lags: Published<GroupLags>,
            /// What clients that are held to quotas used.
            pub quota_use: Published<QuotaUse>,
            /// What topics hold and take.
            pub topics: Published<TopicTally>,
            /// Why no node of the cluster may be restarted now (shard 0 only).
            pub restart_blocker: Published<Option<String>>,
            /// The address of a cluster that this node has to join (shard 0 only).
            pub found_cluster: Published<Option<String>>,
        }

        impl Default for Counters {
            fn default() -> Self {
                Self {
                    $($name: Counter::default(),)*
                    apis: std::array::from_fn(|_| Latency::default()),
                    stages: std::array::from_fn(|_| Latency::default()),
                    slowest: Slowest::default(),
                    group_lags: Published::default(),
                    quota_use: Published::default(),
                    topics: Published::default(),
                    restart_blocker: Published::default(),
                    found_cluster: Published::default(),
                }
            }
        }

        impl Counters {
            /// What there is besides the latencies, in the order of [`Self::values`].
            pub const DESCRIBED: &[Described] = &[$(Described {
                name: stringify!($name),
                kind: Kind::$kind,
                help: concat!($($help),+),
            },)*];

            /// All numbers now; each is exact, together they are no snapshot of one moment.
            pub fn values(&self) -> [u64; Self::DESCRIBED.len()] {
                [$(self.$name.get(),)*]
            }
        }
    };
}

counters! {
    /// Connections open.
    Gauge connections,
    /// Connections taken in.
    Counter connections_accepted,
    /// Connections closed at once: their address had `max.connections.per.ip`, or too many waited.
    Counter connections_refused,
    /// TLS handshakes that ended well.
    Counter handshakes,
    /// Connections with TLS closed because a handshake failed or took too long, or a record was bad.
    Counter handshakes_failed,
    /// Connections that wait for `max.connections` or `max.connection.creation.rate`.
    Gauge connections_waiting,
    /// Connections closed for `connections.max.idle.ms`.
    Counter connections_idle_closed,
    /// Times a connection was paused because the shard held too many bytes of requests.
    Counter connections_paused,
    /// Connections beyond `connection_creation_rate`, held for a while and closed.
    Counter connections_throttled,
    /// Frames that were no request, and ended their connection.
    Counter frames_refused,
    /// Logins by SASL.
    Counter logins,
    /// Logins that failed, and connections that asked for something else before their login.
    Counter logins_failed,
    /// Logins renewed on their connections.
    Counter logins_renewed,
    /// Requests begun.
    Counter requests,
    /// Produce requests in which some partition failed.
    Counter produce_failed,
    /// Produce requests whose client is over its `producer_byte_rate`.
    Counter produce_throttled,
    /// Fetch requests answered without records: their client is over its `consumer_byte_rate`.
    Counter fetch_throttled,
    /// Requests whose client is over its `request_percentage`.
    Counter requests_throttled,
    /// Requests that create or delete partitions, whose client is over its
    /// `controller_mutation_rate`.
    Counter mutations_throttled,
    /// Milliseconds that connections were made to wait for quotas.
    Counter throttle_ms,
    /// Bytes of batches accepted for appending.
    Counter bytes_in,
    /// Records in them.
    Counter records_in,
    /// Bytes of Fetch replies.
    Counter bytes_out,
    /// Partitions owned.
    Gauge partitions,
    /// Long polls woken by an append; each looked at once.
    Counter waiters_woken,
    /// Logs that have no space to write to.
    Gauge disk_full,
    /// Times that a log or a listener had to wait, because descriptors or memory were short.
    Counter exhausted,
    /// Places found corrupt and put into quarantine.
    Counter corruptions,
    /// Bytes of sealed segments that the background scrub has read.
    Counter scrub_bytes,
    /// Passes of the scrub over all sealed segments of a shard that were completed.
    Counter scrub_passes,
    /// Segments that the scrub found corrupt and has not repaired.
    Gauge segments_corrupt,
    /// Corrupt ranges of segments that were repaired from another replica.
    Counter segment_repairs,
    /// Logs that failed for good.
    Counter logs_failed,
    /// Writes to logs that a write-ahead log made durable.
    Counter wal_writes,
    /// Writes that went to a write-ahead log first, and to their segments later, with others.
    Counter wal_writes_held,
    /// Groups of writes that waited for more before a write-ahead log synced them, one sync's time at most.
    Counter wal_groups_lingered,
    /// Writes that their own logs had to sync, because a write-ahead log was full or not there.
    Counter wal_writes_refused,
    /// Partitions that are not served, because their log dir is missing.
    Gauge partitions_offline,
    /// Partitions led here of which not all replicas are in sync.
    Gauge partitions_under_replicated,
    /// Partitions led here that refuse `acks=all`, because fewer replicas are in sync than
    /// `min.insync.replicas`.
    Gauge partitions_under_min_isr,
    /// Partitions followed here.
    Gauge partitions_followed,
    /// Replicas here that are not in the ISR of their partition; the metadata log counts while a vote is due.
    Gauge replicas_out_of_sync,
    /// Partitions of the cluster that nobody leads; each of its nodes tells all of them.
    Gauge partitions_leaderless,
    /// Records that the slowest follower of a partition led here lacks, be it in sync or not.
    Max replica_lag_records_max,
    /// 1 while this node controls the cluster: of all its nodes exactly one does.
    Gauge active_controller,
    /// Partitions that this broker has come to lead.
    Counter leader_elections,
    /// Elections of this broker from outside the ISR and the eligible leader replicas. Records may have been lost.
    Counter unclean_leader_elections,
    /// Followers that keep committed records which their leader lacks, and wait to be elected.
    Gauge replicas_ahead_of_leader,
    /// Replicas whose directory was renamed to `*-stray` because the leader replaced committed records.
    Counter replicas_set_aside,
    /// Fetches from a leader that began with a corrupt batch.
    Counter replica_corrupt_fetches,
    /// Replicas that left the ISR of a partition led here.
    Counter isr_shrinks,
    /// Replicas that joined it.
    Counter isr_expansions,
    /// Log dirs that are missing or cannot be read.
    Gauge log_dirs_offline,
    /// 1 once the shard serves clients.
    Gauge serving,
    /// Partitions of `__consumer_offsets` whose groups are being loaded.
    Gauge group_partitions_loading,
    /// Transactions that are open, or decided and not yet carried out everywhere.
    Gauge transactions_open,
    /// Transactions that were aborted because their time was over.
    Counter transactions_timed_out,
    /// Transactions in partitions whose producers wrote nothing for `transaction.max.timeout.ms`.
    Gauge transactions_late,
    /// Late transactions that no coordinator knew, and that a node that is alone has therefore aborted.
    Counter transactions_hanging,
    /// Records that loading groups has read.
    Counter group_records_loaded,
    /// Times that loading a partition's groups failed; each is tried again.
    Counter group_load_failures,
    /// Snapshots of group coordinators that were written.
    Counter group_snapshots,
    /// Loadings of groups that began with a snapshot.
    Counter group_snapshots_loaded,
    /// Snapshots that were not used: of another log, too old, or spoiled.
    Counter group_snapshots_ignored,
    /// Compactions of a log that came to their end.
    Counter compaction_runs,
    /// Time that they took, ms.
    Counter compaction_run_milliseconds,
    /// Compactions under way.
    Gauge compaction_running,
    /// Bytes that compaction has read, both passes together.
    Counter compaction_bytes_read,
    /// Bytes that compaction has written.
    Counter compaction_bytes_written,
    /// Records that compaction has removed.
    Counter compaction_records_removed,
    /// Bytes of sealed segments that wait to be compacted, when a log was chosen last.
    Gauge compaction_dirty_bytes,
    /// The dirtiest log's share of bytes to be compacted, percent, when a log was chosen last.
    Max compaction_dirty_percent_max,
    /// Compactions that failed.
    Counter compaction_failures,
    /// When a compaction failed last, seconds since 1970; 0 if none did.
    Max compaction_last_failure_seconds,
    /// Partitions that are not compacted until the next start, because their compaction failed.
    Gauge compaction_uncleanable_partitions,
    /// Times the thread that computes for compactions died over a piece, and another took its place.
    Counter compaction_worker_restarts,
}

impl Counters {
    /// How long a stage took.
    pub const fn stage(&self, stage: Stage) -> &Latency {
        &self.stages[stage as usize]
    }

    /// How long requests of an API took, from being taken up to the reply being ready. A Fetch
    /// includes its wait for records.
    pub fn api(&self, key: ApiKey) -> &Latency {
        &self.apis[usize::try_from(key.code()).unwrap_or(0).min(API_KEYS - 1)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_falls_into_the_smallest_power_of_two_that_holds_it() {
        let latency = Latency::default();
        for ns in [0, 1000, 1001, 2000, 2001, 4_000_000, u64::MAX / 2] {
            latency.observe(ns);
        }
        let counts = latency.counts();
        assert_eq!(counts[0], 2, "up to 1 µs");
        assert_eq!(counts[1], 2, "up to 2 µs");
        assert_eq!(counts[2], 1, "up to 4 µs");
        assert_eq!(counts[12], 1, "up to 4096 µs");
        assert_eq!(counts[LATENCY_BUCKETS - 1], 1, "beyond");
    }
}
