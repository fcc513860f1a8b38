//! The configuration of one partition's log: the Kafka topic settings that affect the log, as
//! resolved values. The broker handles parsing and inheritance.
//!
//! All partitions of a topic share one configuration through an `Arc`, and
//! [`crate::Log::update_config`] replaces it as a whole. Names and defaults follow Kafka's topic
//! configuration.

use std::path::PathBuf;
use std::sync::Arc;

use millrace_wire::Uuid;

use crate::LeaderEpoch;

/// The identity, location and configuration of a partition's log.
#[derive(Clone, Debug)]
pub struct LogSpec {
    /// The `Token.owner` of all operations of this log.
    pub owner: u32,
    /// The partition directory, `<log.dir>/<topic>-<partition>`.
    pub dir: PathBuf,
    /// The topic ID, which is stored in `partition.metadata`.
    pub topic_id: Uuid,
    /// The configuration, shared by all partitions of the topic.
    pub config: Arc<LogConfig>,
    /// The leader epoch that is stamped into appended batches.
    pub leader_epoch: LeaderEpoch,
}

/// The durability contract: when an append counts as committed locally, independently of `acks`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// An append is committed once the kernel has the data. It survives a process crash but not a
    /// machine crash. This is Kafka's default.
    #[default]
    PageCache,
    /// An append is committed after an fsync that started after its write. One fsync covers all
    /// pending batches, and that of a write-ahead log ([`crate::wal`]) covers many logs.
    GroupCommit,
    /// Each batch is written and synced on its own before the next one is written.
    EveryBatch,
}

/// A partition's log configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// `segment.bytes`: a segment never grows beyond this many bytes.
    pub segment_bytes: u32,
    /// `segment.ms`: a segment rolls when its first record is older than this.
    pub segment_ms: u64,
    /// `segment.jitter.ms`: each segment rolls up to this much earlier, to spread rolls over time.
    pub segment_jitter_ms: u64,
    /// `segment.index.bytes`: the maximum size of an index file. A full index causes a roll.
    pub segment_index_bytes: u32,
    /// `index.interval.bytes`: bytes of log between two index entries.
    pub index_interval_bytes: u32,
    /// `retention.ms`, if time limits retention.
    pub retention_ms: Option<u64>,
    /// `retention.bytes`, if size limits retention.
    pub retention_bytes: Option<u64>,
    /// `millrace.retention.min.ms`: the age below which retention by disk deletes no record. With
    /// `None`, it deletes none at all.
    pub retention_min_ms: Option<u64>,
    /// Whether `cleanup.policy` lists `delete`: only then retention deletes segments.
    pub cleanup_delete: bool,
    /// Whether `cleanup.policy` lists `compact`.
    pub cleanup_compact: bool,
    /// `min.cleanable.dirty.ratio` in parts per million: compaction waits until more than this
    /// fraction of the log's bytes is dirty.
    pub min_dirty_ratio_ppm: u32,
    /// `min.compaction.lag.ms`: the minimum time that a record stays uncompacted.
    pub min_compaction_lag_ms: u64,
    /// `max.compaction.lag.ms`: the maximum time that a record stays uncompacted.
    pub max_compaction_lag_ms: u64,
    /// `delete.retention.ms`: how long a tombstone is kept after compaction first encounters it.
    pub delete_retention_ms: u64,
    /// `file.delete.delay.ms`: how long a deleted segment stays on disk as `.deleted`.
    pub file_delete_delay_ms: u64,
    /// `flush.messages`: sync after this many records. 1 means [`Durability::GroupCommit`].
    pub flush_messages: u64,
    /// `flush.ms`: the maximum delay between a write and its sync. 0 means group commit.
    pub flush_ms: u64,
    /// The configured durability contract. `flush.messages` and `flush.ms` may make it stricter.
    pub durability: Durability,
    /// Whether the owner has `acks=all` appends synced while no other replica is in sync, as the
    /// contract `auto` requires. The log then has the page-cache contract. See [`crate::Commit`].
    pub syncs_only_copy: bool,
    /// Whether blocks are preallocated after the end of the active segment. Unlike Kafka's
    /// `preallocate`, this does not grow the file, so the file's length always bounds the data.
    pub preallocate: bool,
    /// The number of bytes always preallocated after the end of the segment. It lets a log whose
    /// appends free disk space keep working on a full disk. With 0, only `preallocate` applies.
    pub reserve_bytes: u64,
    /// The number of written bytes after which writeback is started. 0 leaves it to the kernel.
    pub writeback_bytes: u32,
    /// `producer.id.expiration.ms`: the idle time after which a producer's state expires.
    pub producer_id_expiration_ms: u64,
    /// `millrace.producer.ids.max`: a partition that tracks this many producers refuses new ones.
    pub producers_max: usize,
    /// The settings of a topic with `remote.storage.enable`.
    pub tier: Option<TierConfig>,
    /// `remote.log.copy.disable`: nothing is uploaded, and local retention does not apply.
    pub is_copy_disabled: bool,
    /// Whether the leader copies its batches from another cluster, with that cluster's epochs.
    pub is_mirrored: bool,
}

/// The configuration of a tiered log. A limit of `None` is never reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierConfig {
    /// Identifies the tier. It changes when tiering is disabled and enabled again.
    pub id: u64,
    /// `local.retention.ms`: the age at which an uploaded segment is deleted from the disk.
    pub local_retention_ms: Option<u64>,
    /// `local.retention.bytes`: the local size above which uploaded segments are deleted.
    pub local_retention_bytes: Option<u64>,
    /// `remote.copy.lag.ms`: the age at which a segment may be uploaded.
    pub copy_lag_ms: Option<u64>,
    /// `remote.copy.lag.bytes`: a segment may also be uploaded once this many bytes follow it.
    pub copy_lag_bytes: Option<u64>,
}

impl LogConfig {
    /// Returns the effective contract: the configured one, or a stricter one implied by `flush.*`.
    ///
    /// Kafka's `flush.messages=1` syncs before it responds, which corresponds to group commit.
    pub fn contract(&self) -> Durability {
        if self.flush_messages <= 1 || self.flush_ms == 0 {
            self.durability.max(Durability::GroupCommit)
        } else {
            self.durability
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 1 << 30,
            segment_ms: 7 * DAY_MS,
            segment_jitter_ms: 0,
            segment_index_bytes: 10 << 20,
            index_interval_bytes: 4096,
            retention_ms: Some(7 * DAY_MS),
            retention_bytes: None,
            retention_min_ms: Some(0),
            cleanup_delete: true,
            cleanup_compact: false,
            min_dirty_ratio_ppm: 500_000,
            min_compaction_lag_ms: 0,
            max_compaction_lag_ms: u64::MAX,
            delete_retention_ms: DAY_MS,
            file_delete_delay_ms: 60_000,
            flush_messages: u64::MAX,
            flush_ms: u64::MAX,
            durability: Durability::PageCache,
            syncs_only_copy: false,
            preallocate: true,
            reserve_bytes: 0,
            writeback_bytes: 8 << 20,
            producer_id_expiration_ms: DAY_MS,
            producers_max: 1_000_000,
            tier: None,
            is_copy_disabled: false,
            is_mirrored: false,
        }
    }
}

const DAY_MS: u64 = 86_400_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flush_settings_make_the_contract_stricter_and_never_weaker() {
        let plain = LogConfig::default();
        assert_eq!(plain.contract(), Durability::PageCache);

        let flush_each = LogConfig { flush_messages: 1, ..LogConfig::default() };
        assert_eq!(flush_each.contract(), Durability::GroupCommit);

        let strict = LogConfig { durability: Durability::EveryBatch, ..flush_each };
        assert_eq!(strict.contract(), Durability::EveryBatch);
    }
}
