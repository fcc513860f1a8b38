//! The definitions of all topic, group and client metrics settings, sorted by name.
//!
//! Each entry has a name, type, default, validation rule, update mode, status and description.
//! Except for the `millrace.*` settings, the first five follow Apache Kafka 4.4.0.

use millrace_replication::config_key::{
    ConfigKey, ConfigKind,
    Rule::{Any, AtLeast, Between, BetweenOr, Fraction, OneOf, Set, ThrottledReplicas},
    Status::{Accepted, Internal, InternalUsed, Used},
    UpdateMode,
};

use super::{SEGMENT_BYTES_MIN, keys};

/// The topic settings, sorted by name.
pub const TOPIC: &[ConfigKey] = keys! {
    "cleanup.policy" List Some("delete"), Set(&["compact", "delete"]), ClusterWide, Used,
        "Cleanup policy for old data: delete, compact or both. An empty list keeps all data.";
    "compression.gzip.level" Int Some("-1"), BetweenOr(1, 9, -1), ClusterWide, Used,
        "Compression level when compression.type is gzip; -1 selects the codec's default.";
    "compression.lz4.level" Int Some("9"), Between(1, 17), ClusterWide, Accepted,
        "Compression level when compression.type is lz4.";
    "compression.type" String Some("producer"), OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]), ClusterWide, Used,
        "Compression codec of stored batches. The value producer keeps the producer's codec.";
    "compression.zstd.level" Int Some("3"), Between(-131_072, 22), ClusterWide, Used,
        "Compression level when compression.type is zstd.";
    "delete.retention.ms" Long Some("86400000"), AtLeast(0), ClusterWide, Used,
        "Time for which tombstones are retained in a compacted log, in milliseconds.";
    "errors.deadletterqueue.group.enable" Boolean Some("false"), Any, ClusterWide, Used,
        "Whether share groups may use the topic as a dead-letter queue.";
    "file.delete.delay.ms" Long Some("60000"), AtLeast(0), ClusterWide, Used,
        "Delay between removing a segment from the log and deleting its files, in milliseconds.";
    "flush.messages" Long Some("9223372036854775807"), AtLeast(1), ClusterWide, Used,
        "Number of records after which a partition is flushed to disk (fsync).";
    "flush.ms" Long Some("9223372036854775807"), AtLeast(0), ClusterWide, Used,
        "Time after which a partition is flushed to disk (fsync), in milliseconds.";
    "follower.replication.throttled.replicas" List Some(""), ThrottledReplicas, ClusterWide, Used,
        "Replicas whose replication is throttled on the follower side, as partition:broker pairs or *.";
    "index.interval.bytes" Int Some("4096"), AtLeast(0), ClusterWide, Used,
        "Number of log bytes between two entries of the offset index.";
    "internal.segment.bytes" Int None, Any, ClusterWide, InternalUsed,
        "Segment size for tests.";
    "leader.replication.throttled.replicas" List Some(""), ThrottledReplicas, ClusterWide, Used,
        "Replicas whose replication is throttled on the leader side, as partition:broker pairs or *.";
    "local.retention.bytes" Long Some("-2"), AtLeast(-2), ClusterWide, Used,
        "Size that a tiered partition retains locally, in bytes; -2 uses the total retention size.";
    "local.retention.ms" Long Some("-2"), AtLeast(-2), ClusterWide, Used,
        "Time for which a tiered partition retains data locally, in milliseconds; -2 uses the total retention time.";
    "max.compaction.lag.ms" Long Some("9223372036854775807"), AtLeast(1), ClusterWide, Used,
        "Maximum time that a record stays uncompacted, in milliseconds.";
    "max.decompressed.message.bytes" Int Some("2147483639"), Between(1, 2_147_483_639), ClusterWide, Used,
        "Maximum decompressed size of a record in a compressed batch, in bytes.";
    "max.message.bytes" Int Some("1048588"), AtLeast(0), ClusterWide, Used,
        "Maximum size of a record batch, in bytes.";
    "message.timestamp.after.max.ms" Long Some("9223372036854775807"), AtLeast(0), ClusterWide, Used,
        "Maximum time by which a record's timestamp may be later than the broker's clock, in milliseconds.";
    "message.timestamp.before.max.ms" Long Some("9223372036854775807"), AtLeast(0), ClusterWide, Used,
        "Maximum time by which a record's timestamp may be earlier than the broker's clock, in milliseconds.";
    "message.timestamp.type" String Some("CreateTime"), OneOf(&["CreateTime", "LogAppendTime"]), ClusterWide, Used,
        "Whether records carry the producer's timestamp (CreateTime) or the broker's (LogAppendTime).";
    "millrace.durability" String Some("auto"), OneOf(&["auto", "page-cache", "group-commit", "every-batch"]), ClusterWide, Used,
        "What must happen before a write is acknowledged: page-cache writes to the page cache, as Kafka does, group-commit waits for a shared fsync, and every-batch waits for one fsync per batch. auto is group-commit for acks=all while the leader is the only in-sync replica, and otherwise page-cache.";
    "millrace.merge.ms" Int Some("0"), AtLeast(0), ClusterWide, Used,
        "Longest time for which a leader collects small batches to append them as one, compressed once with the topic's compression.type, in milliseconds. Idempotent and transactional batches are never merged. 0 disables merging.";
    "millrace.retention.min.ms" Long Some("0"), AtLeast(-1), ClusterWide, Used,
        "Time after its write during which retention by disk does not delete a record, in milliseconds. -1 exempts the topic. It does not limit retention.ms or retention.bytes.";
    "millrace.segment.compression" String Some("none"), OneOf(&["none", "zstd"]), ClusterWide, Used,
        "Whether each replica compresses its closed segments; clients read the original bytes. While their limits have the default values, segments then close at 128 MiB or after 6 hours. Compacted and internal topics ignore it.";
    "millrace.segment.compression.lag.ms" Long Some("300000"), AtLeast(0), ClusterWide, Used,
        "Time after its last write at which a closed segment is compressed, in milliseconds. A replica that catches up or lacks space does not wait.";
    "millrace.validation" String Some("full"), OneOf(&["header", "full"]), ClusterWide, Used,
        "What is validated before a batch is stored: full parses every record, as Kafka does; header checks only the header and the checksum, and stores records that consumers cannot parse.";
    "min.cleanable.dirty.ratio" Double Some("0.5"), Fraction(0.0, 1.0), ClusterWide, Used,
        "Minimum fraction of a log that must be uncompacted before the log is compacted.";
    "min.compaction.lag.ms" Long Some("0"), AtLeast(0), ClusterWide, Used,
        "Minimum time that a record stays uncompacted, in milliseconds.";
    "min.insync.replicas" Int Some("1"), AtLeast(1), ClusterWide, Used,
        "Minimum number of in-sync replicas that a write with acks=all requires. Unless it is set, a partition with three or more replicas needs 2.";
    "preallocate" Boolean Some("false"), Any, ClusterWide, Accepted,
        "Whether a new segment file is preallocated in full. Millrace always reserves blocks ahead of its writes.";
    "remote.copy.lag.bytes" Long Some("-1"), AtLeast(-1), ClusterWide, Used,
        "Amount of recent data that is not yet copied to tiered storage, in bytes.";
    "remote.copy.lag.ms" Long Some("0"), AtLeast(-1), ClusterWide, Used,
        "Delay before data is copied to tiered storage, in milliseconds.";
    "remote.log.copy.disable" Boolean Some("false"), Any, ClusterWide, Used,
        "Whether copying segments to tiered storage is disabled.";
    "remote.log.delete.on.disable" Boolean Some("false"), Any, ClusterWide, Used,
        "Whether tiered data is deleted when tiered storage is disabled.";
    "remote.storage.enable" Boolean Some("false"), Any, ClusterWide, Used,
        "Whether tiered storage is enabled for the topic.";
    "retention.bytes" Long Some("-1"), Any, ClusterWide, Used,
        "Size of a partition above which its oldest segments are deleted, in bytes; -1 means no limit.";
    "retention.ms" Long Some("604800000"), AtLeast(-1), ClusterWide, Used,
        "Time for which a partition retains data, in milliseconds; -1 means no limit.";
    "segment.bytes" Int Some("1073741824"), AtLeast(SEGMENT_BYTES_MIN as i64), ClusterWide, Used,
        "Size at which a new segment is rolled, in bytes.";
    "segment.index.bytes" Int Some("10485760"), AtLeast(4), ClusterWide, Used,
        "Maximum size of a segment's offset index or time index, in bytes.";
    "segment.jitter.ms" Long Some("0"), AtLeast(0), ClusterWide, Used,
        "Maximum random jitter that is subtracted from the roll time of a segment, in milliseconds.";
    "segment.ms" Long Some("604800000"), AtLeast(1), ClusterWide, Used,
        "Time after which a new segment is rolled, in milliseconds.";
    "unclean.leader.election.enable" Boolean Some("false"), Any, ClusterWide, Used,
        "Whether an out-of-sync replica may be elected leader when no in-sync replica is available. This can lose acknowledged records.";
};

/// The group settings, sorted by name.
pub const GROUP: &[ConfigKey] = keys! {
    "consumer.assignment.interval.ms" Int Some("1000"), AtLeast(0), ClusterWide, Used,
        "Minimum time between assignments of the group, in milliseconds.";
    "consumer.assignor.offload.enable" Boolean Some("true"), Any, ClusterWide, Internal,
        "Whether assignments are computed in the background.";
    "consumer.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ClusterWide, Used,
        "Heartbeat interval sent to members, in milliseconds.";
    "consumer.session.timeout.ms" Int Some("45000"), AtLeast(1), ClusterWide, Used,
        "Session timeout of members, in milliseconds.";
    "errors.deadletterqueue.copy.record.enable" Boolean Some("false"), Any, ClusterWide, Used,
        "Whether a share group copies whole records to its dead-letter queue.";
    "errors.deadletterqueue.topic.name" String Some(""), Any, ClusterWide, Used,
        "The dead-letter queue topic of a share group.";
    "share.assignment.interval.ms" Int Some("1000"), AtLeast(0), ClusterWide, Used,
        "Minimum time between assignments of the share group, in milliseconds.";
    "share.assignor.offload.enable" Boolean Some("true"), Any, ClusterWide, Internal,
        "Whether assignments of share groups are computed in the background.";
    "share.auto.offset.reset" String Some("latest"), Any, ClusterWide, Used,
        "Initial offset of a share group: latest, earliest or by_duration:PERIOD.";
    "share.delivery.count.limit" Int Some("5"), AtLeast(2), ClusterWide, Used,
        "Maximum number of delivery attempts for a record.";
    "share.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ClusterWide, Used,
        "Heartbeat interval sent to share members, in milliseconds.";
    "share.isolation.level" String Some("read_uncommitted"), OneOf(&["read_committed", "read_uncommitted"]), ClusterWide, Used,
        "Whether open and aborted transactions are read.";
    "share.partition.max.record.locks" Int Some("2000"), AtLeast(100), ClusterWide, Used,
        "Maximum number of records of a partition that are held locked.";
    "share.record.lock.duration.ms" Int Some("30000"), AtLeast(1000), ClusterWide, Used,
        "Duration of a record's acquisition lock, in milliseconds.";
    "share.renew.acknowledge.enable" Boolean Some("true"), Any, ClusterWide, Used,
        "Whether members may renew the acquisition lock of a record.";
    "share.session.timeout.ms" Int Some("45000"), AtLeast(1), ClusterWide, Used,
        "Session timeout of share members, in milliseconds.";
    "streams.acceptable.recovery.lag" Long Some("10000"), AtLeast(0), ClusterWide, InternalUsed,
        "Maximum lag at which a task counts as caught up, in records.";
    "streams.assignment.interval.ms" Int Some("1000"), AtLeast(0), ClusterWide, Used,
        "Minimum time between assignments of the streams group, in milliseconds.";
    "streams.assignor.name" String Some("sticky"), OneOf(&["sticky"]), ClusterWide, Accepted,
        "Server-side assignor of the streams group.";
    "streams.assignor.offload.enable" Boolean Some("true"), Any, ClusterWide, Internal,
        "Whether assignments of streams groups are computed in the background.";
    "streams.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ClusterWide, Used,
        "Heartbeat interval sent to streams members, in milliseconds.";
    "streams.initial.rebalance.delay.ms" Int Some("3000"), AtLeast(0), ClusterWide, Used,
        "Time for which the first assignment waits for more members, in milliseconds.";
    "streams.num.standby.replicas" Int Some("0"), AtLeast(0), ClusterWide, Used,
        "Number of standby replicas of each task.";
    "streams.num.warmup.replicas" Int Some("2"), AtLeast(0), ClusterWide, Internal,
        "Number of warm-up replicas of the streams group.";
    "streams.rack.aware.assignment.tags" List Some(""), Set(&[]), ClusterWide, Used,
        "Client tags by which standby replicas are spread.";
    "streams.session.timeout.ms" Int Some("45000"), AtLeast(1), ClusterWide, Used,
        "Session timeout of streams members, in milliseconds.";
    "streams.task.offset.interval.ms" Int Some("60000"), AtLeast(1), ClusterWide, InternalUsed,
        "Interval at which members report their offsets, in milliseconds.";
};

/// The settings of client metrics subscriptions, sorted by name.
pub(crate) const CLIENT_METRICS: &[ConfigKey] = keys! {
    "interval.ms" Int Some("300000"), Between(100, 3_600_000), ClusterWide, Used,
        "Interval at which clients push metrics, in milliseconds.";
    "match" List Some(""), Set(&[]), ClusterWide, Used,
        "Selectors of the clients that the subscription applies to, as key=pattern.";
    "metrics" List Some(""), Set(&[]), ClusterWide, Used,
        "Prefixes of the metrics to push; * for all.";
};
