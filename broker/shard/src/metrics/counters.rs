//! The counters of a shard. They have one writer and are read without locks.
//!
//! The shard updates them, and the admin port sums them over all shards. A reader may see one
//! counter slightly ahead of another.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use millrace_groups::{GroupType, ListedMember};
use millrace_net::ApiKey;
use millrace_status::report::DirMoveReport;

use crate::metrics::backpressure::Resource;
use crate::metrics::cluster::ClusterView;
use crate::metrics::disks::{WaitingCopy, WaitingJob};
use crate::metrics::errors::ErrorCounts;
use crate::metrics::findings::ReplicaFault;
use crate::metrics::group_lag::GroupLags;
use crate::metrics::latency::{ApiLatency, StageLatency};
use crate::metrics::mirrors::MirrorProgress;
use crate::metrics::outlook::GrowthRates;
use crate::metrics::producer_ids::NewProducerIds;
use crate::metrics::published::Published;
use crate::metrics::quota_use::QuotaUse;
use crate::metrics::rejected::Rejections;
use crate::metrics::slow_followers::SlowStatus;
use crate::metrics::slowest::Slowest;
use crate::metrics::storage::{Savings, StageBytes};
use crate::metrics::topics::TopicTally;

/// The value of a gauge for which no upper bound is known. `/metrics` shows it as `+Inf`.
pub const UNBOUNDED: u64 = u64::MAX;

/// A number that one shard writes.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds to the counter. Only the owning shard may call this.
    pub fn add(&self, amount: u64) {
        // With a single writer, a load and a store lose no update and cost less than an atomic
        // addition.
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(amount), Ordering::Relaxed);
    }

    /// Sets a gauge. Only the owning shard may call this.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A stage of request processing. The clock is read once per turn, so a stage that begins and ends
/// in the same turn counts as zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The time from receiving a request until its processing starts.
    Queue,
    /// The time from the start of a Produce until its last partition completes.
    Append,
    /// One round of fsyncs of a log or a write-ahead log.
    Sync,
    /// The time from appending a batch to the leader's log until the whole ISR has it.
    Replicate,
    /// The time that a Fetch waits for records.
    Park,
    /// The time from responses being ready until the kernel has accepted them.
    Send,
}

/// All stages, in the order in which a request passes through them.
pub const STAGES: [Stage; 6] =
    [Stage::Queue, Stage::Append, Stage::Sync, Stage::Replicate, Stage::Park, Stage::Send];

impl Stage {
    /// Returns the value of the `stage` label.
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

/// An exclusive upper bound on API keys.
pub(super) const API_KEYS: usize = 96;

/// How a metric changes and how it is aggregated over shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The value only increases, and is summed over the shards.
    Counter,
    /// The value is a counter of milliseconds, which `/metrics` shows in seconds.
    Millis,
    /// The value rises and falls, and is summed over the shards.
    Gauge,
    /// The value rises and falls, and the maximum over the shards is reported.
    Max,
}

/// The name, kind and description of a counter, for `/metrics` and its documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Described {
    /// The field's name.
    pub name: &'static str,
    /// How the value is aggregated.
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
            apis: [ApiLatency; API_KEYS],
            stages: [StageLatency; STAGES.len()],
            /// How often each [`Resource`] has slowed a client down.
            pub backpressure: [Counter; Resource::ALL.len()],
            /// The error codes in responses.
            pub errors: ErrorCounts,
            /// The rebalances of each [`GroupType`].
            pub rebalances: [Counter; GroupType::ALL.len()],
            /// The CPU time of the shard's thread. The watchdog's thread writes it.
            pub cpu_ns: Counter,
            /// The thousandths of a CPU that the thread has used in the last window of 5 s.
            pub cpu_permille: Counter,
            /// The offline replicas that were never opened, which `replicas_out_of_sync` omits.
            pub replicas_without_log: Counter,
            /// The slowest recent requests.
            pub slowest: Slowest,
            /// The lag of the groups that this shard coordinates.
            pub group_lags: Published<GroupLags>,
            /// The members of those groups.
            pub group_members: Published<Vec<ListedMember>>,
            /// The recent rejections of produced batches.
            pub(crate) rejected: Published<Rejections>,
            /// The topics that Metadata responses have recently refused.
            pub(crate) refused_topics: Published<Rejections>,
            /// The recent failed logins.
            pub(crate) failed_logins: Published<Rejections>,
            /// The recent failed TLS handshakes.
            pub(crate) failed_handshakes: Published<Rejections>,
            /// The clients that have recently received producer ids.
            pub(crate) new_producer_ids: Published<NewProducerIds>,
            /// The clients from which a request was arriving at the latest sample.
            pub(crate) receiving_from: Published<Vec<SocketAddr>>,
            /// The replicas that fail a check.
            pub replica_faults: Published<Vec<ReplicaFault>>,
            /// The replicas for which their disk is too small.
            pub(crate) waiting_copies: Published<Vec<WaitingCopy>>,
            /// The followers that this node finds slow (shard 0 only).
            pub slow_followers: Published<Vec<SlowStatus>>,
            /// The background jobs for which their disk has no room.
            pub(crate) waiting_jobs: Published<Vec<WaitingJob>>,
            /// The original bytes of the led partitions in each stage of compression.
            pub(crate) compression_stages: Published<StageBytes>,
            /// How fast the replicas have recently grown.
            pub(crate) growth: Published<GrowthRates>,
            /// The moves between log directories.
            pub dir_moves: Published<Vec<DirMoveReport>>,
            /// This shard's part of each mirror.
            pub mirrors: Published<Vec<Arc<MirrorProgress>>>,
            /// The quota usage of clients.
            pub quota_use: Published<QuotaUse>,
            /// The metadata and the health of the quorum (shard 0 only).
            pub cluster: Published<ClusterView>,
            /// The size and traffic of each topic.
            pub topics: Published<TopicTally>,
            /// What compressed segments saved at the time of that tally.
            pub(crate) savings: Published<Savings>,
            /// Why no node of the cluster may be restarted now (shard 0 only).
            pub restart_blocker: Published<Option<String>>,
            /// Why this node has given up its startup without exiting (shard 0 only).
            pub idle_reason: std::sync::OnceLock<String>,
            /// The address of a cluster that this node has to join (shard 0 only).
            pub discovered_cluster: Published<Option<String>>,
        }

        impl Default for Counters {
            fn default() -> Self {
                Self {
                    $($name: Counter::default(),)*
                    apis: std::array::from_fn(|_| ApiLatency::default()),
                    stages: std::array::from_fn(|_| StageLatency::default()),
                    backpressure: Default::default(),
                    errors: ErrorCounts::default(),
                    rebalances: Default::default(),
                    cpu_ns: Counter::default(),
                    cpu_permille: Counter::default(),
                    replicas_without_log: Counter::default(),
                    slowest: Slowest::default(),
                    group_lags: Published::default(),
                    group_members: Published::default(),
                    rejected: Published::default(),
                    refused_topics: Published::default(),
                    failed_logins: Published::default(),
                    failed_handshakes: Published::default(),
                    new_producer_ids: Published::default(),
                    receiving_from: Published::default(),
                    replica_faults: Published::default(),
                    waiting_copies: Published::default(),
                    slow_followers: Published::default(),
                    waiting_jobs: Published::default(),
                    compression_stages: Published::default(),
                    growth: Published::default(),
                    dir_moves: Published::default(),
                    mirrors: Published::default(),
                    quota_use: Published::default(),
                    cluster: Published::default(),
                    topics: Published::default(),
                    savings: Published::default(),
                    restart_blocker: Published::default(),
                    idle_reason: std::sync::OnceLock::new(),
                    discovered_cluster: Published::default(),
                }
            }
        }

        impl Counters {
            /// Describes every counter except the latency histograms, in the order of
            /// [`Self::values`].
            pub const DESCRIBED: &[Described] = &[$(Described {
                name: stringify!($name),
                kind: Kind::$kind,
                help: concat!($($help),+),
            },)*];

            /// Returns the current values. Each is exact, but they are not an atomic snapshot.
            pub fn values(&self) -> [u64; Self::DESCRIBED.len()] {
                [$(self.$name.get(),)*]
            }
        }
    };
}

counters! {
    /// Open client connections.
    Gauge connections,
    /// Connections accepted.
    Counter connections_accepted,
    /// Connections closed immediately because their address reached `max.connections.per.ip` or too
    /// many were waiting.
    Counter connections_refused,
    /// Successful TLS handshakes.
    Counter handshakes,
    /// TLS connections closed because the handshake failed or timed out, or a TLS record was
    /// invalid.
    Counter handshakes_failed,
    /// Connections that are waiting because of `max.connections` or `max.connection.creation.rate`.
    Gauge connections_waiting,
    /// Connections closed because they were idle for `connections.max.idle.ms`.
    Counter connections_idle_closed,
    /// Times that a connection was paused because its shard held too many request bytes.
    Counter connections_paused,
    /// Connections closed because they held memory that others needed, and made no progress.
    Counter connections_stalled_closed,
    /// Connections that exceeded `connection_creation_rate` and were delayed, then closed.
    Counter connections_throttled,
    /// Frames that were not valid requests. Each closed its connection.
    Counter frames_refused,
    /// Messages and group records that were dropped because a value exceeds the protocol's limits.
    Counter encoding_failures,
    /// Successful SASL authentications.
    Counter logins,
    /// Failed SASL authentications, including connections that sent another request before
    /// authenticating.
    Counter logins_failed,
    /// Successful SASL re-authentications.
    Counter logins_renewed,
    /// Requests whose processing has started.
    Counter requests,
    /// Produce requests that failed for at least one partition.
    Counter produce_failed,
    /// Produced batches that were rejected with an error that clients do not retry, for a partition that stays missing, or with any error under `acks=0`. An unreadable request counts once.
    Counter produce_rejections,
    /// Produce requests throttled by `producer_byte_rate`.
    Counter produce_throttled,
    /// Fetch requests that returned no records because they were throttled by `consumer_byte_rate`.
    Counter fetch_throttled,
    /// Requests throttled by `request_percentage`.
    Counter requests_throttled,
    /// Requests to create or delete partitions that were throttled by `controller_mutation_rate`.
    Counter mutations_throttled,
    /// Total time for which quotas throttled connections.
    Millis throttle_ms,
    /// Bytes of batches accepted for appending.
    Counter bytes_in,
    /// Records accepted for appending.
    Counter records_in,
    /// Bytes of Fetch responses.
    Counter bytes_out,
    /// Partition replicas on this node.
    Gauge partitions,
    /// Waiting Fetch requests that an append woke up.
    Counter waiters_woken,
    /// Fetch responses whose records came from a copy of the latest append instead of the file.
    Counter fetches_from_memory,
    /// Produced batches whose write a leader delayed, because it was short of CPU time.
    Counter appends_coalesced,
    /// Whole seconds during which the node was short of CPU time.
    Counter cpu_saturated_seconds,
    /// Produced batches that a less busy shard validated for the connection's shard.
    Counter batches_delegated,
    /// Partitions that waiting Fetch requests and fetch sessions watch for changes.
    Gauge fetch_waiters,
    /// Partition reads for Fetch requests. Idle partitions of a fetch session are not read.
    Counter fetch_partition_reads,
    /// Logs that cannot be written because the disk is full.
    Gauge disk_full,
    /// Times that retention by disk has deleted records of a replica.
    Counter retention_disk_deletions,
    /// Records that retention by disk has deleted.
    Counter retention_disk_deleted_records,
    /// Bytes of the records that retention by disk has deleted.
    Counter retention_disk_deleted_bytes,
    /// Bytes of local copies of tiered records that retention by disk has dropped.
    Counter retention_disk_offloaded_bytes,
    /// Records that were deleted unread while retention by disk is on, counted for each group by its coordinator.
    Counter retention_disk_unread_records,
    /// Disks that retention by disk cannot bring below its percentage.
    Gauge retention_disk_blocked,
    /// Replicas that are moving to this broker and wait for room on its disk.
    Gauge replicas_awaiting_room,
    /// Replicas that have not been in sync on their disk, and stay out of the ISR because it is too small.
    Gauge copies_awaiting_room,
    /// Compactions, compressions, repairs, moves and mirrored partitions that wait for disk space.
    Gauge jobs_awaiting_room,
    /// Directories named `*-stray`, which occupy space but are not served.
    Gauge stray_directories,
    /// 1 if the node's clock differs from those of the other nodes, or has made an unconfirmed step.
    Gauge clock_skewed,
    /// Records that were deleted for any reason before a group had read them. The coordinator counts them for each group, if its node has a replica or retention by disk is on.
    Counter records_deleted_unread,
    /// Times that a log or a listener had to wait for file descriptors or memory.
    Counter exhausted,
    /// Corrupt ranges that were found and quarantined.
    Counter corruptions,
    /// Bytes of segments that the background scrub has read.
    Counter scrub_bytes,
    /// Completed scrub passes over all segments of a shard.
    Counter scrub_passes,
    /// Segments with corrupt or missing records that have not been repaired.
    Gauge segments_corrupt,
    /// Corrupt ranges of segments that were repaired from another replica.
    Counter segment_repairs,
    /// Closed segments that were compressed.
    Counter segment_compressions,
    /// Compressions of segments that failed and are retried.
    Counter segment_compression_failures,
    /// Bytes of closed segments in the partitions whose compression is due.
    Gauge segment_compression_backlog_bytes,
    /// Disk space that compressed segments save, in bytes.
    Gauge segment_compression_saved_bytes,
    /// Reads of compressed segments that were left to a later fetch, because the cache of decoded blocks was in use.
    Counter replay_reads_deferred,
    /// Original bytes that were decoded from compressed segments, for consumers, followers and the scrub.
    Counter replay_decoded_bytes,
    /// Logs that failed and stay offline until the broker restarts.
    Counter logs_failed,
    /// Writes to logs that a write-ahead log made durable.
    Counter wal_writes,
    /// Writes that went to a write-ahead log first and were written to their segments later, in
    /// larger writes.
    Counter wal_writes_held,
    /// Group commits that waited for more writes before their fsync, for at most the duration of
    /// one fsync.
    Counter wal_groups_lingered,
    /// Writes that needed an fsync of their own log because the write-ahead log was full or
    /// unavailable.
    Counter wal_writes_refused,
    /// Partitions that are offline because their log directory is missing.
    Gauge partitions_offline,
    /// Under-replicated partitions that this broker leads: not all of their replicas are in sync.
    Gauge partitions_under_replicated,
    /// Partitions that this broker leads and that reject `acks=all` because their ISR is smaller
    /// than `min.insync.replicas`.
    Gauge partitions_under_min_isr,
    /// Partitions for which this broker is a follower.
    Gauge partitions_followed,
    /// Replicas on this node that are not in their partition's ISR. The metadata log counts while
    /// this node is waiting to become a voter.
    Gauge replicas_out_of_sync,
    /// 1 once this node has rejoined its ISRs and the quorum after its start.
    Gauge caught_up,
    /// Partitions of the cluster that have no leader. Every node reports the cluster-wide count.
    Gauge partitions_leaderless,
    /// Largest lag of any follower of a partition that this broker leads, in records, whether or
    /// not it is in the ISR.
    Max replica_lag_records_max,
    /// 1 if this node is the active controller. Exactly one node of a cluster should report 1.
    Gauge active_controller,
    /// Times that this broker became the leader of a partition.
    Counter leader_elections,
    /// Elections of this broker from outside the ISR and the eligible leader replicas. Records may have been lost.
    Counter unclean_leader_elections,
    /// Followers that hold committed records which their leader lacks, and are waiting to be
    /// elected.
    Gauge replicas_ahead_of_leader,
    /// Replicas whose directory was renamed to `*-stray` because the leader replaced committed records.
    Counter replicas_set_aside,
    /// Replicas that started again empty because they were damaged or too far behind compaction.
    Counter replica_rebuilds,
    /// Fetches from a leader that began with a corrupt batch.
    Counter replica_corrupt_fetches,
    /// Moves of replicas or leaders that the balancer has planned and not started. Only the active
    /// controller sets the balancer's gauges.
    Gauge balancer_moves_planned,
    /// Bytes that the balancer's planned moves would copy.
    Gauge balancer_bytes_planned,
    /// Moves of the balancer that are copying.
    Gauge balancer_moves_active,
    /// 1 while the balancer waits for a stable cluster.
    Gauge balancer_paused,
    /// Partitions that the balancer skips because they are offline or under-replicated.
    Gauge balancer_paused_partitions,
    /// How long the balancer has been paused, blocked or skipping partitions without moving a replica. It is 0 unless the mode is `on`.
    Gauge balancer_paused_seconds,
    /// Reasons why the balancer cannot replace a lost broker or relieve a disk. The log names them.
    Gauge balancer_obstacles,
    /// Moves of replicas that the balancer has started on this controller.
    Counter balancer_moves,
    /// Bytes that the balancer's moves had to copy when they started.
    Counter balancer_move_bytes,
    /// Moves that the balancer has cancelled.
    Counter balancer_moves_cancelled,
    /// Preferred leaders that the balancer has changed without moving a replica.
    Counter balancer_leader_moves,
    /// Mirrored partitions that this broker leads.
    Gauge mirror_partitions,
    /// Mirrored partitions that have stopped because the source truncated or recreated them.
    Gauge mirror_partitions_failed,
    /// Mirrored partitions that retry after an error, such as an unreachable source.
    Gauge mirror_partitions_stalled,
    /// Errors that currently keep mirrors from copying topics, their settings or group offsets.
    Gauge mirror_sync_errors,
    /// Offsets by which the mirrored partitions are behind the last known ends of their sources.
    /// It is `+Inf` while that is unknown.
    Gauge mirror_lag_records,
    /// The longest time by which a mirrored partition may be behind its source. It is `+Inf` while
    /// that is unknown.
    Max mirror_lag_seconds,
    /// Bytes of batches copied from the sources of mirrors.
    Counter mirror_bytes,
    /// Offsets that a source deleted before they were mirrored.
    Counter mirror_skipped_records,
    /// Replicas removed from the ISR of a partition that this broker leads.
    Counter isr_shrinks,
    /// Replicas added to the ISR of a partition that this broker leads.
    Counter isr_expansions,
    /// Log directories that are missing or unreadable.
    Gauge log_dirs_offline,
    /// Log or metadata directories whose disk has stopped completing writes and has not recovered yet.
    Gauge log_dirs_stalled,
    /// Shards whose thread has stopped running and has not recovered yet.
    Gauge shards_stalled,
    /// 1 if this broker reaches the controller, but the other brokers cannot reach it.
    Gauge broker_unreachable,
    /// Log directories that take no new replicas because of `cordoned.log.dirs`.
    Gauge log_dirs_cordoned,
    /// Replicas that are being moved to another log directory or are waiting for that.
    Gauge log_dir_moves_pending,
    /// Replicas that were moved to another log directory.
    Counter log_dir_moves,
    /// Moves to another log directory that failed.
    Counter log_dir_moves_failed,
    /// Bytes that moves have copied to another log directory.
    Counter log_dir_move_bytes,
    /// Pushes of client metrics that were accepted.
    Counter telemetry_pushes,
    /// Pushes of client metrics that were rejected.
    Counter telemetry_pushes_rejected,
    /// Pushed data points that were dropped because of a limit or an unsupported type.
    Counter telemetry_points_dropped,
    /// Shards that are serving clients.
    Gauge serving,
    /// Partitions of `__consumer_offsets` whose groups are being loaded.
    Gauge group_partitions_loading,
    /// Producer ids that the replicas on this node track. An id counts once in each partition.
    Gauge producer_ids,
    /// New producer ids that this node has given to clients.
    Counter producer_ids_assigned,
    /// Transactions that are open, or whose commit or abort markers are not all written yet.
    Gauge transactions_open,
    /// Transactions that were aborted because they timed out.
    Counter transactions_timed_out,
    /// Open transactions in partitions whose producer has written nothing for
    /// `transaction.max.timeout.ms`.
    Gauge transactions_late,
    /// Hanging transactions that a standalone node aborted because they were late and no
    /// coordinator tracked them.
    Counter transactions_hanging,
    /// Open share sessions.
    Gauge share_sessions,
    /// Share partitions that are loaded at this leader.
    Gauge share_partitions,
    /// Offsets delivered to members of share groups, including redeliveries.
    Counter share_records_acquired,
    /// Offsets that members of share groups accepted.
    Counter share_records_accepted,
    /// Offsets that members released, or held when their share session ended.
    Counter share_records_released,
    /// Offsets that members of share groups rejected.
    Counter share_records_rejected,
    /// Offsets whose acquisition lock timed out.
    Counter share_records_expired,
    /// Offsets that reached the delivery limit of their share group.
    Counter share_records_exhausted,
    /// Waiting ShareFetch requests that were woken for records.
    Counter share_fetches_woken,
    /// Records that share coordinators appended to `__share_group_state`.
    Counter share_state_writes,
    /// Share partitions that were unloaded because their state could not be read or written.
    Counter share_state_failures,
    /// Records written to dead-letter topics.
    Counter share_dead_letters,
    /// Records that were archived although their dead letter could not be written.
    Counter share_dead_letters_failed,
    /// Records read while loading groups.
    Counter group_records_loaded,
    /// Failed attempts to load the groups of a partition. Each is retried.
    Counter group_load_failures,
    /// Snapshots of group coordinators that were written.
    Counter group_snapshots,
    /// Group coordinator loads that started from a snapshot.
    Counter group_snapshots_loaded,
    /// Group coordinator snapshots that were ignored because they were corrupt, too old or from
    /// another log.
    Counter group_snapshots_ignored,
    /// Requests to the object store, including retries.
    Counter tier_requests,
    /// Requests that the object store rejected or left unanswered.
    Counter tier_request_errors,
    /// Bytes written to the object store.
    Counter tier_uploaded_bytes,
    /// Bytes read from the object store.
    Counter tier_downloaded_bytes,
    /// Times that an object, or a local batch before its upload, was found corrupt.
    Counter tier_corruptions,
    /// Partitions whose work on the object store is failing, plus shards that cannot use the store.
    Gauge tier_failing,
    /// Shards that have found that another cluster was restored from the object store.
    Gauge tier_replaced,
    /// Partitions with records that cannot be read from the object store.
    Gauge tier_unreadable_partitions,
    /// Remote segments of the partitions that this broker leads.
    Gauge tier_segments,
    /// Size of those remote segments, in bytes.
    Gauge tier_bytes,
    /// Memory for the lists of remote segments, in bytes.
    Gauge tier_manifest_bytes,
    /// Size of the cache of remote data, in bytes, including downloads in flight.
    Gauge tier_cache_bytes,
    /// Estimated bytes that wait for an upload, in the partitions that this broker leads.
    Gauge tier_upload_lag_bytes,
    /// Longest time that records have been waiting for an upload, in seconds.
    Max tier_upload_lag_seconds,
    /// Completed compactions.
    Counter compaction_runs,
    /// Total duration of completed compactions.
    Millis compaction_run_ms,
    /// Compactions in progress.
    Gauge compaction_running,
    /// Bytes that compaction has read, both passes together.
    Counter compaction_bytes_read,
    /// Bytes that compaction has written.
    Counter compaction_bytes_written,
    /// Records that compaction has removed.
    Counter compaction_records_removed,
    /// Bytes of sealed segments awaiting compaction, as of the last time a log was selected.
    Gauge compaction_dirty_bytes,
    /// Highest dirty ratio of any log, in percent, as of the last time a log was selected.
    Max compaction_dirty_percent_max,
    /// Compactions that failed.
    Counter compaction_failures,
    /// Time of the last compaction failure, in seconds since the Unix epoch; 0 if there was none.
    Max compaction_last_failure_seconds,
    /// Partitions whose compaction failed. They are not compacted until the broker restarts.
    Gauge compaction_uncleanable_partitions,
    /// Times that the compaction worker thread crashed and was replaced.
    Counter compaction_worker_restarts,
}

impl Counters {
    /// Returns the latency histogram of a stage.
    pub const fn stage(&self, stage: Stage) -> &StageLatency {
        &self.stages[stage as usize]
    }

    /// Returns the latency histogram of an API, measured from the start of processing until the
    /// response is ready. A Fetch includes its wait for records.
    pub fn api(&self, key: ApiKey) -> &ApiLatency {
        &self.apis[key.index()]
    }
}
