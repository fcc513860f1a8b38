//! The definitions of all broker settings, sorted by name.
//!
//! Each entry has a name, type, default, validation rule, update mode, status and description.
//! Except for the `millrace.*` settings, the first five follow Apache Kafka 4.4.0.

use millrace_replication::config_key::{
    ConfigKey, ConfigKind,
    Rule::{
        Any, AtLeast, Between, BetweenOr, Fraction, NotEmpty, OneOf, OneOfAnyCase, Set, SetNotEmpty,
    },
    Status::{Accepted, Internal, InternalUsed, Unsupported, Used},
    UpdateMode,
};

use super::{SEGMENT_BYTES_MIN, keys};

/// The effect that an operator expects of an unsupported `sasl.*` setting.
const SASL: &str = "admit only authenticated clients";
/// The effect that an operator expects of an unsupported `ssl.*` setting.
const TLS: &str = "encrypt connections and check certificates";

/// The settings that Kafka's standard authorizer reads. They are not broker settings, so they are
/// never described.
pub const AUTHORIZER: &[ConfigKey] = keys! {
    "allow.everyone.if.no.acl.found" Boolean Some("false"), Any, ReadOnly, Used,
        "Whether every principal may access a resource that has no ACL.";
    "super.users" String Some(""), Any, ReadOnly, Used,
        "Principals that are allowed every operation, separated by semicolons.";
};

/// The broker settings, sorted by name.
pub const BROKER: &[ConfigKey] = keys! {
    "add.partitions.to.txn.retry.backoff.max.ms" Int Some("100"), AtLeast(0), ReadOnly, Used,
        "How long adding a partition to a transaction waits for the previous transaction to complete, in milliseconds.";
    "add.partitions.to.txn.retry.backoff.ms" Int Some("20"), AtLeast(1), ReadOnly, Accepted,
        "Initial backoff before adding a partition to a transaction is retried, in milliseconds.";
    "advertised.listeners" List None, SetNotEmpty(&[]), ReadOnly, Used,
        "Addresses that are advertised to clients, one per listener. If not set, they are derived from listeners.";
    "alter.config.policy.class.name" Class None, Any, ReadOnly, Unsupported("reject changes that violate the policy"),
        "Java class that validates configuration changes.";
    "alter.log.dirs.replication.quota.window.num" Int Some("11"), AtLeast(1), ReadOnly, Accepted,
        "Number of samples kept for the quota on moves between log directories.";
    "alter.log.dirs.replication.quota.window.size.seconds" Int Some("1"), AtLeast(1), ReadOnly, Accepted,
        "Duration of one sample of the quota on moves between log directories, in seconds.";
    "authorizer.class.name" String Some(""), Any, ReadOnly, Used,
        "The authorizer. Only Kafka's StandardAuthorizer is supported; empty disables authorization.";
    "auto.create.topics.enable" Boolean Some("true"), Any, ReadOnly, Used,
        "Whether a topic is created when a client requests its metadata or produces to it.";
    "auto.leader.rebalance.enable" Boolean Some("true"), Any, ReadOnly, Used,
        "Whether leadership moves back to the preferred replicas automatically.";
    "background.threads" Int Some("10"), AtLeast(1), ClusterWide, Accepted,
        "Number of threads for background tasks. Millrace runs these tasks on its shards.";
    "broker.heartbeat.interval.ms" Int Some("2000"), Any, ReadOnly, Used,
        "Interval of a broker's heartbeats to the controller, in milliseconds.";
    "broker.id" Int Some("-1"), Any, ReadOnly, Used,
        "Former name of node.id. If both are set, they must be equal.";
    "broker.rack" String None, Any, ReadOnly, Used,
        "Rack of the broker. It is reported to clients and used for replica placement.";
    "broker.session.timeout.ms" Int Some("9000"), Any, ReadOnly, Used,
        "Time without heartbeats after which a broker is fenced, in milliseconds.";
    "client.quota.callback.class" Class None, Any, ReadOnly, Unsupported("compute each client's quota"),
        "Java class that computes client quotas.";
    "compression.gzip.level" Int Some("-1"), BetweenOr(1, 9, -1), ClusterWide, Used,
        "Compression level when compression.type is gzip; -1 selects the codec's default.";
    "compression.lz4.level" Int Some("9"), Between(1, 17), ClusterWide, Accepted,
        "Compression level when compression.type is lz4.";
    "compression.type" String Some("producer"), OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]), ClusterWide, Used,
        "Compression codec of stored batches. The value producer keeps the producer's codec.";
    "compression.zstd.level" Int Some("3"), Between(-131_072, 22), ClusterWide, Used,
        "Compression level when compression.type is zstd.";
    "config.providers" List Some(""), Set(&[]), ClusterWide, Used,
        "Names of the providers that resolve `${name:path:key}` references in values. They are read at startup.";
    "connection.failed.authentication.delay.ms" Int Some("100"), AtLeast(0), ReadOnly, Used,
        "Delay before a connection is closed after a failed authentication, in milliseconds.";
    "connections.max.idle.ms" Long Some("600000"), Any, ReadOnly, Used,
        "Time after which an idle connection is closed, in milliseconds.";
    "connections.max.reauth.ms" Long Some("0"), Any, ReadOnly, Used,
        "Maximum lifetime of a SASL session before the client must re-authenticate, in milliseconds; 0 means no limit.";
    "controlled.shutdown.enable" Boolean Some("true"), Any, ReadOnly, Used,
        "Whether the broker moves its partition leadership to other brokers before it shuts down.";
    "controller.listener.names" List None, SetNotEmpty(&[]), ReadOnly, Used,
        "Names of the controller listeners. Every node with the controller role binds them.";
    "controller.performance.always.log.threshold.ms" Long Some("2000"), AtLeast(0), ReadOnly, Internal,
        "Controller events slower than this are logged, in milliseconds.";
    "controller.performance.sample.period.ms" Long Some("60000"), AtLeast(100), ReadOnly, Internal,
        "Period of the controller's performance log lines, in milliseconds.";
    "controller.quorum.append.linger.ms" Int Some("25"), AtLeast(0), ReadOnly, Accepted,
        "Time for which the quorum leader accumulates records before it writes them, in milliseconds.";
    "controller.quorum.auto.join.enable" Boolean Some("false"), Any, ReadOnly, Used,
        "Whether a controller adds itself to the quorum's voters automatically.";
    "controller.quorum.bootstrap.servers" List Some(""), Any, ReadOnly, Used,
        "Addresses through which the metadata quorum is discovered, as host:port.";
    "controller.quorum.election.backoff.max.ms" Int Some("1000"), AtLeast(0), ReadOnly, Used,
        "Maximum backoff before a new election, in milliseconds.";
    "controller.quorum.election.timeout.ms" Int Some("1000"), AtLeast(0), ReadOnly, Used,
        "Time without a response from a leader before a new election starts, in milliseconds.";
    "controller.quorum.fetch.max.bytes" Int Some("1048576"), AtLeast(1), ReadOnly, Accepted,
        "Maximum size in bytes of one fetch from the quorum.";
    "controller.quorum.fetch.snapshot.max.bytes" Int Some("1048576"), AtLeast(1), ReadOnly, Accepted,
        "Maximum size in bytes of one snapshot fetch from the quorum.";
    "controller.quorum.fetch.timeout.ms" Int Some("2000"), AtLeast(0), ReadOnly, Used,
        "Time without a successful fetch before a voter starts an election, in milliseconds.";
    "controller.quorum.request.timeout.ms" Int Some("2000"), AtLeast(0), ReadOnly, Used,
        "Timeout of requests to the quorum, in milliseconds.";
    "controller.quorum.retry.backoff.ms" Int Some("20"), AtLeast(0), ReadOnly, Used,
        "Backoff before a request to the quorum is retried, in milliseconds.";
    "controller.quorum.voters" List Some(""), Any, ReadOnly, Used,
        "Voters of a static quorum, as id@host:port.";
    "controller.quota.window.num" Int Some("11"), AtLeast(1), ReadOnly, Used,
        "Number of samples kept for the controller mutation quota.";
    "controller.quota.window.size.seconds" Int Some("1"), AtLeast(1), ReadOnly, Used,
        "Duration of one sample of the controller mutation quota, in seconds.";
    "controller.socket.timeout.ms" Int Some("30000"), Any, ReadOnly, Accepted,
        "Timeout of connections to the controller, in milliseconds.";
    "cordoned.log.dirs" List Some(""), Set(&[]), PerBroker, Used,
        "Entries of log.dirs that keep their replicas and take no new ones, or * for all.";
    "create.topic.policy.class.name" Class None, Any, ReadOnly, Unsupported("reject topics that violate the policy"),
        "Java class that validates new topics.";
    "default.replication.factor" Int Some("1"), Any, ReadOnly, Used,
        "Replication factor of a topic that is created without one. Unless it is set, it is 3 in a cluster with three or more brokers.";
    "delegation.token.expiry.check.interval.ms" Long Some("3600000"), AtLeast(1), ReadOnly, Accepted,
        "Interval of the check for expired delegation tokens, in milliseconds.";
    "delegation.token.expiry.time.ms" Long Some("86400000"), AtLeast(1), ReadOnly, Used,
        "Time after which a delegation token expires unless it is renewed, in milliseconds.";
    "delegation.token.max.lifetime.ms" Long Some("604800000"), AtLeast(1), ReadOnly, Used,
        "Maximum lifetime of a delegation token, including renewals, in milliseconds.";
    "delegation.token.secret.key" Password None, Any, ReadOnly, Used,
        "Secret key that generates and verifies delegation tokens.";
    "delete.records.purgatory.purge.interval.requests" Int Some("1"), Any, ReadOnly, Accepted,
        "Number of requests between purges of the DeleteRecords purgatory.";
    "delete.topic.enable" Boolean Some("true"), Any, ReadOnly, Used,
        "Whether topics can be deleted.";
    "early.start.listeners" List None, Set(&[]), ReadOnly, Accepted,
        "Listeners that accept connections before the authorizer is ready.";
    "errors.deadletterqueue.auto.create.topics.enable" Boolean Some("false"), Any, ClusterWide, Used,
        "Whether the dead-letter queue topics of share groups are created automatically.";
    "errors.deadletterqueue.topic.name.prefix" String Some("dlq."), Any, ClusterWide, Used,
        "Name prefix of dead-letter queue topics.";
    "fetch.max.bytes" Int Some("57671680"), AtLeast(1024), ReadOnly, Used,
        "Maximum size of a Fetch response, in bytes.";
    "fetch.purgatory.purge.interval.requests" Int Some("1000"), Any, ReadOnly, Accepted,
        "Number of requests between purges of the Fetch purgatory.";
    "follower.fetch.last.tiered.offset.enable" Boolean Some("false"), Any, ClusterWide, Accepted,
        "Whether an empty follower starts replicating at the last tiered offset.";
    "follower.replication.throttled.rate" Long Some("9223372036854775807"), AtLeast(0), ClusterWide, InternalUsed,
        "Maximum rate at which throttled followers replicate, in bytes per second.";
    "group.consumer.assignment.interval.ms" Int Some("1000"), AtLeast(0), ClusterWide, Used,
        "Minimum time between assignments of a consumer group, in milliseconds.";
    "group.consumer.assignor.offload.enable" Boolean Some("true"), Any, ReadOnly, Internal,
        "Whether consumer groups' assignments are computed in the background.";
    "group.consumer.assignors" List Some("uniform,range"), SetNotEmpty(&[]), ReadOnly, Used,
        "Server-side assignors of consumer groups. The first is the default.";
    "group.consumer.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ReadOnly, Used,
        "Heartbeat interval sent to members of consumer groups, in milliseconds.";
    "group.consumer.max.assignment.interval.ms" Int Some("15000"), AtLeast(0), ReadOnly, Used,
        "Maximum assignment interval that a consumer group may set, in milliseconds.";
    "group.consumer.max.heartbeat.interval.ms" Int Some("15000"), AtLeast(1), ReadOnly, Used,
        "Maximum heartbeat interval that a consumer group may set, in milliseconds.";
    "group.consumer.max.session.timeout.ms" Int Some("60000"), AtLeast(1), ReadOnly, Used,
        "Maximum session timeout that a consumer group may set, in milliseconds.";
    "group.consumer.max.size" Int Some("2147483647"), AtLeast(1), ReadOnly, Used,
        "Maximum number of members of a consumer group.";
    "group.consumer.migration.policy" String Some("bidirectional"), OneOfAnyCase(&["DISABLED", "DOWNGRADE", "UPGRADE", "BIDIRECTIONAL"]), ReadOnly, Used,
        "The directions in which a running group may be converted between the classic and the consumer protocol.";
    "group.consumer.min.assignment.interval.ms" Int Some("0"), AtLeast(0), ReadOnly, Used,
        "Minimum assignment interval that a consumer group may set, in milliseconds.";
    "group.consumer.min.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ReadOnly, Used,
        "Minimum heartbeat interval that a consumer group may set, in milliseconds.";
    "group.consumer.min.session.timeout.ms" Int Some("45000"), AtLeast(1), ReadOnly, Used,
        "Minimum session timeout that a consumer group may set, in milliseconds.";
    "group.consumer.regex.refresh.interval.ms" Int Some("600000"), AtLeast(10_000), ReadOnly, Internal,
        "Interval at which regular expression subscriptions are resolved again, in milliseconds.";
    "group.consumer.session.timeout.ms" Int Some("45000"), AtLeast(1), ReadOnly, Used,
        "Session timeout of members of consumer groups, in milliseconds.";
    "group.coordinator.append.linger.ms" Int Some("-1"), AtLeast(-1), ReadOnly, Accepted,
        "Time for which the group coordinator accumulates records before it writes them, in milliseconds; -1 is adaptive.";
    "group.coordinator.background.threads" Int Some("2"), AtLeast(1), ReadOnly, Accepted,
        "Number of threads for the coordinator's background work.";
    "group.coordinator.cached.buffer.max.bytes" Int Some("1048588"), AtLeast(524_288), ClusterWide, Accepted,
        "Maximum write buffer that the coordinator keeps.";
    "group.coordinator.rebalance.protocols" List Some("classic,consumer,streams"), SetNotEmpty(&["consumer", "classic", "share", "streams"]), ReadOnly, Used,
        "The rebalance protocols that are enabled.";
    "group.coordinator.threads" Int Some("4"), AtLeast(1), ReadOnly, Accepted,
        "Number of group coordinator threads. Millrace runs coordinators on its shards.";
    "group.initial.rebalance.delay.ms" Int Some("3000"), Any, ReadOnly, Used,
        "Time for which the first rebalance of an empty group waits for more members, in milliseconds.";
    "group.max.session.timeout.ms" Int Some("1800000"), Any, ReadOnly, Used,
        "Maximum session timeout that a classic member may request, in milliseconds.";
    "group.max.size" Int Some("2147483647"), AtLeast(1), ReadOnly, Used,
        "Maximum number of members of a classic group.";
    "group.min.session.timeout.ms" Int Some("6000"), Any, ReadOnly, Used,
        "Minimum session timeout that a classic member may request, in milliseconds.";
    "group.share.assignment.interval.ms" Int Some("1000"), AtLeast(0), ClusterWide, Used,
        "Minimum time between assignments of a share group, in milliseconds.";
    "group.share.assignor.offload.enable" Boolean Some("true"), Any, ReadOnly, Internal,
        "Whether share groups' assignments are computed in the background.";
    "group.share.assignors" List Some("simple"), SetNotEmpty(&[]), ReadOnly, Accepted,
        "Server-side assignors of share groups.";
    "group.share.delivery.count.limit" Int Some("5"), Between(2, 10), ReadOnly, Used,
        "Maximum number of delivery attempts for a record in a share group.";
    "group.share.dlq.manager.class.name" String Some("org.apache.kafka.server.share.dlq.DefaultShareGroupDLQManager"), Any, ReadOnly, Internal,
        "Java class that manages the dead-letter queues of share groups.";
    "group.share.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ReadOnly, Used,
        "Heartbeat interval sent to members of share groups, in milliseconds.";
    "group.share.initialize.retry.interval.ms" Int Some("30000"), AtLeast(1), ReadOnly, Internal,
        "Delay before a share group's state is initialized again, in milliseconds.";
    "group.share.max.assignment.interval.ms" Int Some("15000"), AtLeast(0), ReadOnly, Used,
        "Maximum assignment interval that a share group may set, in milliseconds.";
    "group.share.max.delivery.count.limit" Int Some("10"), Between(5, 25), ReadOnly, Used,
        "Maximum delivery count limit that a share group may set.";
    "group.share.max.heartbeat.interval.ms" Int Some("15000"), AtLeast(1), ReadOnly, Used,
        "Maximum heartbeat interval that a share group may set, in milliseconds.";
    "group.share.max.partition.max.record.locks" Int Some("4000"), Between(2000, 10_000), ReadOnly, Used,
        "Maximum limit of record locks that a share group may set.";
    "group.share.max.record.lock.duration.ms" Int Some("60000"), Between(30_000, 3_600_000), ReadOnly, Used,
        "Maximum record lock that a share group may set, in milliseconds.";
    "group.share.max.session.timeout.ms" Int Some("60000"), AtLeast(1), ReadOnly, Used,
        "Maximum session timeout that a share group may set, in milliseconds.";
    "group.share.max.share.sessions" Int Some("2000"), AtLeast(1), ReadOnly, Used,
        "Maximum number of share sessions of the broker.";
    "group.share.max.size" Int Some("200"), Between(1, 1000), ReadOnly, Used,
        "Maximum number of members of a share group.";
    "group.share.min.assignment.interval.ms" Int Some("0"), AtLeast(0), ReadOnly, Used,
        "Minimum assignment interval that a share group may set, in milliseconds.";
    "group.share.min.delivery.count.limit" Int Some("2"), Between(2, 5), ReadOnly, Used,
        "Minimum delivery count limit that a share group may set.";
    "group.share.min.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ReadOnly, Used,
        "Minimum heartbeat interval that a share group may set, in milliseconds.";
    "group.share.min.partition.max.record.locks" Int Some("100"), Between(100, 2000), ReadOnly, Used,
        "Minimum limit of record locks that a share group may set.";
    "group.share.min.record.lock.duration.ms" Int Some("15000"), Between(1000, 30_000), ReadOnly, Used,
        "Minimum record lock that a share group may set, in milliseconds.";
    "group.share.min.session.timeout.ms" Int Some("45000"), AtLeast(1), ReadOnly, Used,
        "Minimum session timeout that a share group may set, in milliseconds.";
    "group.share.partition.max.record.locks" Int Some("2000"), Between(100, 10_000), ReadOnly, Used,
        "Maximum number of records of a partition that a share group holds locked.";
    "group.share.persister.class.name" String Some("org.apache.kafka.server.share.persister.DefaultStatePersister"), Any, ReadOnly, Internal,
        "Java class that stores share groups' state.";
    "group.share.record.lock.duration.ms" Int Some("30000"), Between(1000, 3_600_000), ReadOnly, Used,
        "Duration of a record's acquisition lock in a share group, in milliseconds.";
    "group.share.session.timeout.ms" Int Some("45000"), AtLeast(1), ReadOnly, Used,
        "Session timeout of members of share groups, in milliseconds.";
    "group.streams.acceptable.recovery.lag" Long Some("10000"), AtLeast(0), ReadOnly, InternalUsed,
        "Maximum lag at which a task counts as caught up, in records.";
    "group.streams.assignment.interval.ms" Int Some("1000"), AtLeast(0), ClusterWide, Used,
        "Minimum time between assignments of a streams group, in milliseconds.";
    "group.streams.assignor.offload.enable" Boolean Some("true"), Any, ReadOnly, Internal,
        "Whether streams groups' assignments are computed in the background.";
    "group.streams.assignors" List Some("sticky"), SetNotEmpty(&[]), ReadOnly, Accepted,
        "Server-side assignors of streams groups.";
    "group.streams.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ReadOnly, Used,
        "Heartbeat interval sent to members of streams groups, in milliseconds.";
    "group.streams.initial.rebalance.delay.ms" Int Some("3000"), AtLeast(0), ReadOnly, Used,
        "Time for which the first assignment of a streams group waits for more members, in milliseconds.";
    "group.streams.max.assignment.interval.ms" Int Some("15000"), AtLeast(0), ReadOnly, Used,
        "Maximum assignment interval that a streams group may set, in milliseconds.";
    "group.streams.max.heartbeat.interval.ms" Int Some("15000"), AtLeast(1), ReadOnly, Used,
        "Maximum heartbeat interval that a streams group may set, in milliseconds.";
    "group.streams.max.session.timeout.ms" Int Some("60000"), AtLeast(1), ReadOnly, Used,
        "Maximum session timeout that a streams group may set, in milliseconds.";
    "group.streams.max.size" Int Some("2147483647"), AtLeast(1), ReadOnly, Used,
        "Maximum number of members of a streams group.";
    "group.streams.max.standby.replicas" Int Some("2"), AtLeast(0), ReadOnly, Used,
        "Maximum number of standby replicas that a streams group may set.";
    "group.streams.max.warmup.replicas" Int Some("20"), AtLeast(0), ReadOnly, Internal,
        "Maximum number of warm-up replicas that a streams group may set.";
    "group.streams.min.assignment.interval.ms" Int Some("0"), AtLeast(0), ReadOnly, Used,
        "Minimum assignment interval that a streams group may set, in milliseconds.";
    "group.streams.min.heartbeat.interval.ms" Int Some("5000"), AtLeast(1), ReadOnly, Used,
        "Minimum heartbeat interval that a streams group may set, in milliseconds.";
    "group.streams.min.session.timeout.ms" Int Some("45000"), AtLeast(1), ReadOnly, Used,
        "Minimum session timeout that a streams group may set, in milliseconds.";
    "group.streams.min.task.offset.interval.ms" Int Some("15000"), AtLeast(1), ReadOnly, InternalUsed,
        "Minimum interval of task offsets that a streams group may set, in milliseconds.";
    "group.streams.num.standby.replicas" Int Some("0"), AtLeast(0), ReadOnly, Used,
        "Number of standby replicas of each task of a streams group.";
    "group.streams.num.warmup.replicas" Int Some("2"), AtLeast(0), ReadOnly, Internal,
        "Number of warm-up replicas of a streams group.";
    "group.streams.rack.aware.assignment.tags" List Some(""), Set(&[]), ReadOnly, Used,
        "Client tags by which standby replicas are spread.";
    "group.streams.session.timeout.ms" Int Some("45000"), AtLeast(1), ReadOnly, Used,
        "Session timeout of members of streams groups, in milliseconds.";
    "group.streams.task.offset.interval.ms" Int Some("60000"), AtLeast(1), ReadOnly, InternalUsed,
        "Interval at which members of streams groups report their offsets, in milliseconds.";
    "group.streams.topology.description.plugin.class" Class None, Any, ReadOnly, Unsupported("store the topology descriptions of streams groups"),
        "Java class that stores descriptions of topologies.";
    "initial.broker.registration.timeout.ms" Int Some("60000"), Any, ReadOnly, Accepted,
        "Timeout for a broker's registration at startup, in milliseconds.";
    "inter.broker.listener.name" String None, Any, ReadOnly, Used,
        "Name of the listener for traffic between brokers.";
    "internal.metadata.delete.delay.millis" Long Some("60000"), Any, ReadOnly, Internal,
        "Delay before old metadata segments are deleted, in milliseconds.";
    "internal.metadata.log.segment.bytes" Int None, Any, ReadOnly, Internal,
        "Metadata segment size for tests.";
    "internal.metadata.max.batch.size.in.bytes" Int Some("8388608"), Any, ReadOnly, Internal,
        "Maximum size of a batch in the metadata log, in bytes.";
    "kafka.metrics.polling.interval.secs" Int Some("10"), AtLeast(1), ReadOnly, Accepted,
        "Polling interval of metrics reporters, in seconds.";
    "kafka.metrics.reporters" List Some(""), Set(&[]), ReadOnly, Accepted,
        "Java classes that report metrics.";
    "leader.imbalance.check.interval.seconds" Long Some("300"), AtLeast(1), ReadOnly, Used,
        "Interval of the check for partitions that are not led by their preferred replica, in seconds.";
    "leader.replication.throttled.rate" Long Some("9223372036854775807"), AtLeast(0), ClusterWide, InternalUsed,
        "Maximum rate at which leaders send to throttled followers, in bytes per second.";
    "listener.security.protocol.map" String Some("SASL_SSL:SASL_SSL,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT"), Any, PerBroker, Used,
        "Security protocol of each listener name.";
    "listeners" List Some("PLAINTEXT://:9092"), SetNotEmpty(&[]), PerBroker, Used,
        "Addresses to listen on, as NAME://host:port.";
    "log.cleaner.backoff.ms" Long Some("15000"), AtLeast(0), ClusterWide, Used,
        "Time for which the log cleaner sleeps when there is nothing to compact, in milliseconds.";
    "log.cleaner.dedupe.buffer.size" Long Some("134217728"), Any, ClusterWide, Used,
        "Total memory for the log cleaner's key maps, in bytes.";
    "log.cleaner.delete.retention.ms" Long Some("86400000"), AtLeast(0), ClusterWide, Used,
        "Time for which tombstones are retained in a compacted log, in milliseconds.";
    "log.cleaner.enable" Boolean Some("true"), Any, ReadOnly, Used,
        "Whether log compaction is enabled.";
    "log.cleaner.io.buffer.load.factor" Double Some("0.9"), Any, ClusterWide, Used,
        "Maximum load factor of the log cleaner's key map.";
    "log.cleaner.io.buffer.size" Int Some("524288"), AtLeast(0), ClusterWide, Used,
        "Memory for the log cleaner's I/O buffers, in bytes.";
    "log.cleaner.io.max.bytes.per.second" Double Some("1.7976931348623157E308"), Any, ClusterWide, Used,
        "Maximum rate of the log cleaner's reads and writes together, in bytes per second.";
    "log.cleaner.max.compaction.lag.ms" Long Some("9223372036854775807"), AtLeast(1), ClusterWide, Used,
        "Maximum time that a record stays uncompacted, in milliseconds.";
    "log.cleaner.min.cleanable.ratio" Double Some("0.5"), Fraction(0.0, 1.0), ClusterWide, Used,
        "Minimum fraction of a log that must be uncompacted before the log is compacted.";
    "log.cleaner.min.compaction.lag.ms" Long Some("0"), AtLeast(0), ClusterWide, Used,
        "Minimum time that a record stays uncompacted, in milliseconds.";
    "log.cleaner.threads" Int Some("1"), AtLeast(0), ClusterWide, Used,
        "0 disables compaction. With any other value, each shard compacts one log at a time and up to one background thread for every four CPUs does the computation.";
    "log.cleanup.policy" List Some("delete"), Set(&["compact", "delete"]), ClusterWide, Used,
        "Cleanup policy for old data: delete, compact or both. An empty list keeps all data.";
    "log.dir" List Some("/tmp/kafka-logs"), SetNotEmpty(&[]), ReadOnly, Used,
        "Log directories that are used if log.dirs is not set.";
    "log.dir.failure.timeout.ms" Long Some("30000"), AtLeast(1), ReadOnly, Accepted,
        "Time within which a failed log directory must be reported to the controller before the broker shuts down, in milliseconds.";
    "log.dirs" List None, SetNotEmpty(&[]), ReadOnly, Used,
        "Comma-separated list of the directories that hold partition data.";
    "log.flush.interval.messages" Long Some("9223372036854775807"), AtLeast(1), ClusterWide, Used,
        "Number of records after which a partition is flushed to disk (fsync).";
    "log.flush.interval.ms" Long None, Any, ClusterWide, Used,
        "Time after which a partition is flushed to disk (fsync), in milliseconds.";
    "log.flush.offset.checkpoint.interval.ms" Int Some("60000"), AtLeast(0), ReadOnly, Used,
        "Interval between writes of the recovery point checkpoint, in milliseconds.";
    "log.flush.scheduler.interval.ms" Long Some("9223372036854775807"), Any, ReadOnly, Used,
        "Flush interval that applies if log.flush.interval.ms is not set, in milliseconds.";
    "log.flush.start.offset.checkpoint.interval.ms" Int Some("60000"), AtLeast(0), ReadOnly, Used,
        "Interval between writes of the log start offset checkpoint, in milliseconds.";
    "log.index.interval.bytes" Int Some("4096"), AtLeast(0), ClusterWide, Used,
        "Number of log bytes between two entries of the offset index.";
    "log.index.size.max.bytes" Int Some("10485760"), AtLeast(4), ClusterWide, Used,
        "Maximum size of a segment's offset index or time index, in bytes.";
    "log.initial.task.delay.ms" Long Some("30000"), AtLeast(0), ReadOnly, InternalUsed,
        "Delay before the first retention and checkpoint work, in milliseconds.";
    "log.local.retention.bytes" Long Some("-2"), AtLeast(-2), ClusterWide, Used,
        "Size that a tiered partition retains locally, in bytes; -2 uses the total retention size.";
    "log.local.retention.ms" Long Some("-2"), AtLeast(-2), ClusterWide, Used,
        "Time for which a tiered partition retains data locally, in milliseconds; -2 uses the total retention time.";
    "log.message.timestamp.after.max.ms" Long Some("9223372036854775807"), AtLeast(0), ClusterWide, Used,
        "Maximum time by which a record's timestamp may be later than the broker's clock, in milliseconds.";
    "log.message.timestamp.before.max.ms" Long Some("9223372036854775807"), AtLeast(0), ClusterWide, Used,
        "Maximum time by which a record's timestamp may be earlier than the broker's clock, in milliseconds.";
    "log.message.timestamp.type" String Some("CreateTime"), OneOf(&["CreateTime", "LogAppendTime"]), ClusterWide, Used,
        "Whether records carry the producer's timestamp (CreateTime) or the broker's (LogAppendTime).";
    "log.preallocate" Boolean Some("false"), Any, ClusterWide, Accepted,
        "Whether a new segment file is preallocated in full. Millrace always reserves blocks ahead of its writes.";
    "log.remote.copy.lag.bytes" Long Some("-1"), AtLeast(-1), ClusterWide, Used,
        "Amount of recent data that is not yet copied to tiered storage, in bytes.";
    "log.remote.copy.lag.ms" Long Some("0"), AtLeast(-1), ClusterWide, Used,
        "Delay before data is copied to tiered storage, in milliseconds.";
    "log.retention.bytes" Long Some("-1"), Any, ClusterWide, Used,
        "Size of a partition above which its oldest segments are deleted, in bytes; -1 means no limit.";
    "log.retention.check.interval.ms" Long Some("300000"), AtLeast(1), ReadOnly, Used,
        "Interval of the check for segments that retention deletes, in milliseconds.";
    "log.retention.hours" Int Some("168"), Any, ReadOnly, Used,
        "Retention time in hours. It applies if neither log.retention.minutes nor log.retention.ms is set.";
    "log.retention.minutes" Int None, Any, ReadOnly, Used,
        "Retention time in minutes. It applies if log.retention.ms is not set.";
    "log.retention.ms" Long None, Any, ClusterWide, Used,
        "Time for which a partition retains data, in milliseconds; -1 means no limit.";
    "log.roll.hours" Int Some("168"), AtLeast(1), ReadOnly, Used,
        "Time after which a new segment is rolled, in hours. It applies if log.roll.ms is not set.";
    "log.roll.jitter.hours" Int Some("0"), AtLeast(0), ReadOnly, Used,
        "Maximum random jitter that is subtracted from the roll time, in hours. It applies if log.roll.jitter.ms is not set.";
    "log.roll.jitter.ms" Long None, Any, ClusterWide, Used,
        "Maximum random jitter that is subtracted from the roll time of a segment, in milliseconds.";
    "log.roll.ms" Long None, Any, ClusterWide, Used,
        "Time after which a new segment is rolled, in milliseconds.";
    "log.segment.bytes" Int Some("1073741824"), AtLeast(SEGMENT_BYTES_MIN as i64), ClusterWide, Used,
        "Size at which a new segment is rolled, in bytes.";
    "log.segment.delete.delay.ms" Long Some("60000"), AtLeast(0), ClusterWide, Used,
        "Delay between removing a segment from the log and deleting its files, in milliseconds.";
    "max.connection.creation.rate" Int Some("2147483647"), AtLeast(1), ClusterWide, Used,
        "Maximum number of new connections per second.";
    "max.connections" Int Some("2147483647"), AtLeast(1), ClusterWide, Used,
        "Maximum number of connections of the broker.";
    "max.connections.per.ip" Int Some("2147483647"), AtLeast(0), ClusterWide, Used,
        "Maximum number of connections from one IP address.";
    "max.connections.per.ip.overrides" String Some(""), Any, ClusterWide, Used,
        "Connection limits for individual IP addresses or hosts, as host:count.";
    "max.decompressed.message.bytes" Int Some("2147483639"), Between(1, 2_147_483_639), ClusterWide, Used,
        "Maximum decompressed size of a record in a compressed batch, in bytes.";
    "max.incremental.fetch.session.cache.slots" Int Some("1000"), AtLeast(0), ReadOnly, Used,
        "Maximum number of consumers' fetch sessions. Followers have as many again on each shard.";
    "max.request.partition.size.limit" Int Some("2000"), AtLeast(1), ReadOnly, Used,
        "Maximum number of partitions in one DescribeTopicPartitions response.";
    "message.max.bytes" Int Some("1048588"), AtLeast(0), ClusterWide, Used,
        "Maximum size of a record batch, in bytes.";
    "metadata.log.dir" String None, Any, ReadOnly, Used,
        "Directory of the metadata log. If not set, the first log directory is used.";
    "metadata.log.max.record.bytes.between.snapshots" Long Some("20971520"), AtLeast(1), ReadOnly, Used,
        "Number of bytes of metadata records after which a snapshot is taken.";
    "metadata.log.max.snapshot.interval.ms" Long Some("3600000"), AtLeast(0), ReadOnly, Accepted,
        "Time after which a snapshot of changed metadata is taken, in milliseconds.";
    "metadata.log.segment.bytes" Int Some("1073741824"), AtLeast(8_388_608), ReadOnly, Accepted,
        "Size at which a new metadata segment is rolled, in bytes.";
    "metadata.log.segment.ms" Long Some("604800000"), Any, ReadOnly, Accepted,
        "Time after which a new metadata segment is rolled, in milliseconds.";
    "metadata.max.idle.interval.ms" Int Some("500"), AtLeast(0), ReadOnly, Accepted,
        "Interval of no-op records in an idle metadata log, in milliseconds.";
    "metadata.max.retention.bytes" Long Some("104857600"), Any, ReadOnly, Accepted,
        "Maximum total size of the metadata log and its snapshots, in bytes.";
    "metadata.max.retention.ms" Long Some("604800000"), Any, ReadOnly, Accepted,
        "Time for which the metadata log and its snapshots are retained, in milliseconds.";
    "metric.reporters" List Some("org.apache.kafka.common.metrics.JmxReporter"), Set(&[]), ClusterWide, Accepted,
        "Java classes that report metrics.";
    "metrics.num.samples" Int Some("2"), AtLeast(1), ReadOnly, Accepted,
        "Number of samples kept for a metric.";
    "metrics.recording.level" String Some("INFO"), Any, ReadOnly, Accepted,
        "Level of detail of metrics.";
    "metrics.sample.window.ms" Long Some("30000"), AtLeast(1), ReadOnly, Accepted,
        "Duration of a metric's sample, in milliseconds.";
    "millrace.admin.allowed.hosts" List Some(""), Any, ReadOnly, Used,
        "Further names that an admin port on loopback accepts in the Host header, such as that of a reverse proxy, or * for all. IP addresses and names without a dot are always accepted.";
    "millrace.admin.listener" String Some("127.0.0.1:9095"), Any, ReadOnly, Used,
        "Address of the admin port (metrics, health checks and the admin page), as host:port. An empty value disables the port.";
    "millrace.admin.password" Password None, Any, ReadOnly, Used,
        "Password of the admin port, sent by HTTP Basic authentication with any user name or as a bearer token. Health checks do not need it.";
    "millrace.balancer.bytes.per.second" Long Some("52428800"), AtLeast(1), ClusterWide, Used,
        "Rate at which each broker copies the existing records of the replicas that the balancer gives it. Records that are written meanwhile do not count.";
    "millrace.balancer.down.timeout.ms" Long Some("1800000"), AtLeast(1000), ClusterWide, Used,
        "How long a broker or a disk may be down before the balancer replaces its replicas, and a voter in a cluster with racks before it is replaced, in milliseconds.";
    "millrace.balancer.interval.ms" Int Some("30000"), AtLeast(100), ClusterWide, Used,
        "Interval at which brokers report their load and the balancer starts moves, in milliseconds. It is at least 5 seconds, unless log.flush.start.offset.checkpoint.interval.ms is shorter. Balancing waits for ten intervals after a broker has started or stopped.";
    "millrace.balancer.mode" String Some("report"), OneOf(&["off", "report", "on"]), ClusterWide, Used,
        "What the controller does about uneven load, filling disks and lost brokers: off does nothing, report logs and counts the moves that it would make, and on makes them.";
    "millrace.broker.reconnect.grace.ms" Int Some("500"), AtLeast(0), ReadOnly, Used,
        "How long the controller waits for a broker whose connection closed before it fences the broker, in milliseconds; broker.session.timeout.ms is the upper bound.";
    "millrace.coalesce.max.ms" Int Some("64"), AtLeast(0), ClusterWide, Used,
        "The longest time for which a leader that is short of CPU time delays acks=all appends to write and replicate them together, in milliseconds; 0 disables this. The delay never exceeds the recent time of replication.";
    "millrace.discovery.ms" Int Some("250"), AtLeast(0), ReadOnly, Used,
        "How long a node with an empty disk and without --join listens for a cluster that knows its address before it creates a new one, in milliseconds; 0 disables the check.";
    "millrace.drained.nodes" List Some(""), Any, ClusterWide, Used,
        "Ids of the brokers that get no new replicas unless an assignment names them; millrace cluster drain, balance and leave maintain the list.";
    "millrace.drill.nodes" List Some(""), Any, ReadOnly, Used,
        "Addresses of all nodes of a restore drill, as host:port. The node connects to no other node, and only reads the object store.";
    "millrace.durability" String Some("auto"), OneOf(&["auto", "page-cache", "group-commit", "every-batch"]), ClusterWide, Used,
        "What must happen before a write is acknowledged: page-cache writes to the page cache, as Kafka does, group-commit waits for a shared fsync, and every-batch waits for one fsync per batch. auto is group-commit for acks=all while the leader is the only in-sync replica, and otherwise page-cache.";
    "millrace.group.metrics.interval.ms" Int Some("5000"), AtLeast(100), ClusterWide, Used,
        "Interval at which consumer lag is computed for /metrics, in milliseconds.";
    "millrace.group.metrics.max" Int Some("10000"), AtLeast(0), ClusterWide, Used,
        "Maximum number of groups and group partitions in /metrics, divided among the shards. 0 disables the consumer lag metrics.";
    "millrace.io.appends" String Some("auto"), OneOf(&["auto", "call", "ring"]), ReadOnly, Used,
        "How logs are written: call uses direct system calls on the shard, ring uses io_uring (with epoll, a helper thread), and auto chooses by measurement.";
    "millrace.io.backend" String Some("auto"), OneOf(&["auto", "uring", "epoll"]), ReadOnly, Used,
        "The I/O backend. auto uses io_uring if it is available, and epoll otherwise.";
    "millrace.io.batch.wait.us" Int Some("0"), Between(0, 10_000), ReadOnly, Used,
        "Time for which a busy shard waits for more io_uring completions in one event loop iteration, in microseconds. Waiting saves CPU time and adds latency.";
    "millrace.io.buffer.bytes" Int Some("65536"), Between(4096, 1_048_576), ReadOnly, Used,
        "Size of each of a shard's receive buffers, in bytes. It limits how much one read of a connection's small requests returns.";
    "millrace.join" List Some(""), Any, ReadOnly, Used,
        "Nodes of the cluster to join, as host:port. If every node has the same list of all nodes, they create the cluster at their first start.";
    "millrace.logging.format" String Some("text"), OneOf(&["text", "json"]), ReadOnly, Used,
        "Format of the lines on standard error: text, or one JSON object per line.";
    "millrace.logging.level" String Some("info"), Any, ReadOnly, Used,
        "Log levels in RUST_LOG syntax, such as warn,millrace.quorum=debug. If this is not set, RUST_LOG is used. The BROKER_LOGGER resource changes levels at run time.";
    "millrace.logging.repeats.max" Int Some("20"), AtLeast(0), ReadOnly, Used,
        "Maximum number of log lines with the same message in 10 seconds. Further ones are counted in one summary line. 0 disables the limit.";
    "millrace.memory.bytes" Long Some("-1"), AtLeast(-1), ReadOnly, Used,
        "Memory for which the node sizes its buffers, if that is less than the limit of its container or machine; -1 selects that limit.";
    "millrace.merge.ms" Int Some("0"), AtLeast(0), ClusterWide, Used,
        "Longest time for which a leader collects small batches to append them as one, compressed once with the topic's compression.type, in milliseconds. Idempotent and transactional batches are never merged. 0 disables merging.";
    "millrace.node.principals" String Some(""), Any, ReadOnly, Used,
        "Principals of other nodes whose identity differs from this node's, as User:NAME, separated by semicolons.";
    "millrace.producer.ids.max" Int Some("1000000"), Between(1, 4_000_000), ClusterWide, Used,
        "Maximum number of producer IDs that one partition tracks; each takes about 400 bytes. At the limit, new producers are rejected until others expire.";
    "millrace.quorum.manual.nodes" List Some(""), Any, ClusterWide, Used,
        "Ids of the nodes that the controller neither gives a vote nor takes one from when it places the voters by rack. A node is added when an operator changes its vote.";
    "millrace.retention.disk.percent" Int Some("0"), Between(0, 99), ClusterWide, Used,
        "Keeps the logs on each disk below this percentage of the space that other files leave, by dropping local copies of tiered records and then deleting the oldest records of the heaviest topics. A partition loses records if one disk's logs alone exceed the percentage, or if most of its replicas lack room. 0 disables retention by disk.";
    "millrace.retention.min.ms" Long Some("0"), AtLeast(-1), ClusterWide, Used,
        "Time after its write during which retention by disk does not delete a record, in milliseconds. -1 exempts the topic. It does not limit retention.ms or retention.bytes.";
    "millrace.scrub.bytes.per.second" Long Some("8388608"), AtLeast(0), ClusterWide, Used,
        "Maximum rate at which the background scrub reads segments to verify them, in bytes per second. A repair is not limited. 0 disables the scrub and its repairs.";
    "millrace.scrub.interval.ms" Long Some("604800000"), AtLeast(100), ClusterWide, Used,
        "Minimum time between the starts of two scrub passes, in milliseconds; the first pass starts within a minute of the broker's start.";
    "millrace.segment.compression" String Some("none"), OneOf(&["none", "zstd"]), ClusterWide, Used,
        "Whether each replica compresses its closed segments; clients read the original bytes. While their limits have the default values, segments then close at 128 MiB or after 6 hours. Compacted and internal topics ignore it.";
    "millrace.segment.compression.lag.ms" Long Some("300000"), AtLeast(0), ClusterWide, Used,
        "Time after its last write at which a closed segment is compressed, in milliseconds. A replica that catches up or lacks space does not wait.";
    "millrace.shard.listeners" String Some(""), Any, ReadOnly, Used,
        "Addresses of the first shard, as NAME://host:port. Each further shard uses the next port, and every shard is advertised to clients as a broker.";
    "millrace.shards" Int Some("0"), Between(0, 1024), ReadOnly, Used,
        "Number of shards, each with one thread. If it is not set, the number follows the cores, up to 16. Setting it to 0 means one less than the number of CPUs that the process may use, and at least one.";
    "millrace.slow.follower.ms" Int Some("250"), AtLeast(0), ReadOnly, Used,
        "The shortest time for which one follower must hold back the high watermark before it leaves the ISR early, in milliseconds; 0 disables the detection of slow and silent nodes.";
    "millrace.small.request.max.bytes" Int Some("4194304"), AtLeast(65536), ReadOnly, Used,
        "Maximum size of a request other than Produce, in bytes. A larger request closes its connection.";
    "millrace.stall.timeout.ms" Int Some("7000"), AtLeast(0), ReadOnly, Used,
        "How long a disk or a shard may make no progress, or the other brokers may fail to reach this one, before the node gives up its leaderships, in milliseconds; 0 disables the checks.";
    "millrace.telemetry.advertise" String Some("auto"), OneOf(&["auto", "always", "never"]), ClusterWide, Used,
        "When new connections are offered the client telemetry APIs. auto offers them while a client metrics subscription exists.";
    "millrace.telemetry.series.max" Int Some("50000"), AtLeast(0), ClusterWide, Used,
        "Maximum number of series that all clients together add to /metrics. Further ones are dropped and counted.";
    "millrace.tier.audit.interval.ms" Long Some("86400000"), AtLeast(100), ReadOnly, Used,
        "Interval at which a leader checks that the store still has all objects of its partition, in milliseconds.";
    "millrace.tier.backup.retention.ms" Long Some("2592000000"), AtLeast(0), ReadOnly, Used,
        "Time for which older backups of the metadata are kept, in milliseconds. The last ten and the last of each generation always stay.";
    "millrace.tier.cache.bytes" Long Some("1073741824"), AtLeast(1), ReadOnly, Used,
        "Disk space for data that was read from tiered storage, in bytes. The shards share it equally.";
    "millrace.tier.discarded.commits" String None, Any, ReadOnly, InternalUsed,
        "Periods whose offset commits a restore has discarded. The restore sets it.";
    "millrace.tier.history" String None, Any, ClusterWide, InternalUsed,
        "Changes of the metadata by controller, which are compared with the object store's backup. Only the controller sets it.";
    "millrace.tier.object.bytes" Long Some("134217728"), Between(1_048_576, 1_073_741_824), ReadOnly, Used,
        "Size of a remote segment, in bytes. An upload starts when this much data is waiting, even in the active segment.";
    "millrace.tier.provisional.segments.max" Int Some("100"), Between(0, 1000), ReadOnly, Used,
        "Number of small uploads in a row that take one object each, before one remote segment replaces them. 0 disables such uploads.";
    "millrace.tier.rehearsal" Boolean None, Any, ReadOnly, InternalUsed,
        "Marks the metadata of a rehearsal, whose node only reads the object store. The restore sets it, and it has no effect in a file.";
    "millrace.tier.s3.access.key.id" String None, Any, ReadOnly, Used,
        "Access key for S3. Without it, the credentials come from the same sources as in the AWS SDKs.";
    "millrace.tier.s3.addressing" String Some("auto"), OneOf(&["auto", "path", "virtual"]), ReadOnly, Used,
        "Whether the bucket is named in the path or in the host name. auto uses the path with a custom endpoint or a name with dots.";
    "millrace.tier.s3.ca.location" String None, Any, ReadOnly, Used,
        "PEM file with additional certificate authorities for the S3 endpoint. The default is AWS_CA_BUNDLE.";
    "millrace.tier.s3.checksums" Boolean Some("true"), Any, ReadOnly, Used,
        "Whether uploads carry a CRC-32C for the store to verify. Disable it only for a store that rejects the header.";
    "millrace.tier.s3.encryption" String Some("default"), OneOf(&["default", "AES256", "aws:kms", "aws:kms:dsse"]), ReadOnly, Used,
        "Server-side encryption that uploads request. With default, they request none, and the bucket's setting applies.";
    "millrace.tier.s3.encryption.kms.key.id" String None, Any, ReadOnly, Used,
        "Id or ARN of the key for aws:kms and aws:kms:dsse. Without it, the store chooses the key.";
    "millrace.tier.s3.endpoint" String None, Any, ReadOnly, Used,
        "URL of an S3-compatible store. The default is AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL or Amazon S3.";
    "millrace.tier.s3.proxy" Password None, Any, ReadOnly, Used,
        "URL of an HTTP proxy for S3 and STS, with an optional user and password. The proxy must allow CONNECT.";
    "millrace.tier.s3.region" String None, Any, ReadOnly, Used,
        "Region of the bucket. The default is AWS_REGION, AWS_DEFAULT_REGION, the profile's region or us-east-1.";
    "millrace.tier.s3.secret.access.key" Password None, Any, ReadOnly, Used,
        "Secret of millrace.tier.s3.access.key.id.";
    "millrace.tier.store.id" String None, Any, ClusterWide, InternalUsed,
        "Id of the cluster's object store. The controller sets it. Delete it to start again with an empty store.";
    "millrace.tier.superseded.backup" String None, Any, ClusterWide, InternalUsed,
        "Id of the object store's newest backup, if the cluster is to continue without that backup's changes. Set it for all brokers at run time.";
    "millrace.tier.sweep.delay.ms" Long Some("600000"), AtLeast(100), ReadOnly, Used,
        "Delay before the store is searched a second time for objects of interrupted uploads, in milliseconds.";
    "millrace.tier.upload.interval.ms" Long Some("300000"), AtLeast(0), ReadOnly, Used,
        "Maximum time that a record waits before its upload starts, in milliseconds. It bounds what a restore loses.";
    "millrace.tier.url" String None, Any, ReadOnly, Used,
        "Object store for tiered storage and backups, as s3://BUCKET/PREFIX or file:///PATH. All nodes need the same one.";
    "millrace.tls.kernel" Boolean Some("true"), Any, ReadOnly, Used,
        "Whether large fetches use kernel TLS where it is available, so that they can be sent with sendfile.";
    "millrace.tls.key.location" String None, Any, ReadOnly, Used,
        "PEM file with the private key, for a keystore that holds only PEM certificates, as in a Kubernetes TLS Secret. It is reloaded with the keystore.";
    "millrace.topic.metrics.max" Int Some("1000"), AtLeast(0), ClusterWide, Used,
        "Maximum number of topics in a node's /metrics, each with three series. Those with the most bytes stored, received and sent are kept.";
    "millrace.validation" String Some("full"), OneOf(&["header", "full"]), ClusterWide, Used,
        "What is validated before a batch is stored: full parses every record, as Kafka does; header checks only the header and the checksum, and stores records that consumers cannot parse.";
    "millrace.wal.bytes" Int Some("536870912"), Between(0, 1_073_741_824), ReadOnly, Used,
        "Maximum size of the write-ahead log that all shards share in each log directory with fsynced topics, in bytes. The log has 512 KiB for each of their partitions, and at least 64 MiB. With 0, each partition is fsynced separately.";
    "min.insync.replicas" Int Some("1"), AtLeast(1), ClusterWide, Used,
        "Minimum number of in-sync replicas that a write with acks=all requires. Unless it is set, a partition with three or more replicas needs 2.";
    "node.id" Int Some("1"), AtLeast(0), ReadOnly, Used,
        "ID of this node.";
    "num.io.threads" Int Some("8"), AtLeast(1), ClusterWide, Accepted,
        "Number of request handler threads. Millrace handles requests on its shards.";
    "num.network.threads" Int Some("3"), AtLeast(1), ClusterWide, Accepted,
        "Number of network threads. Millrace does network I/O on its shards.";
    "num.partitions" Int Some("1"), AtLeast(1), ReadOnly, Used,
        "Number of partitions of a topic that is created without a partition count.";
    "num.recovery.threads.per.data.dir" Int Some("2"), AtLeast(1), ClusterWide, Accepted,
        "Number of recovery threads per log directory. Millrace recovers logs on its shards.";
    "num.replica.alter.log.dirs.threads" Int None, Any, ReadOnly, Accepted,
        "Number of threads that move replicas between directories.";
    "num.replica.fetchers" Int Some("1"), AtLeast(1), ClusterWide, Accepted,
        "Number of fetcher threads per source broker.";
    "offset.metadata.max.bytes" Int Some("4096"), Any, ReadOnly, Used,
        "Maximum size of the metadata of a committed offset, in bytes.";
    "offsets.commit.timeout.ms" Int Some("5000"), AtLeast(1), ReadOnly, Accepted,
        "Timeout of an offset commit, in milliseconds.";
    "offsets.load.buffer.size" Int Some("5242880"), AtLeast(1), ReadOnly, Accepted,
        "Number of bytes read at a time when offsets are loaded.";
    "offsets.retention.check.interval.ms" Long Some("600000"), AtLeast(1), ReadOnly, Used,
        "Interval of the check for expired offsets, in milliseconds.";
    "offsets.retention.minutes" Int Some("10080"), AtLeast(1), ReadOnly, Used,
        "Time for which the offsets of an empty group are retained, in minutes.";
    "offsets.topic.compression.codec" Int Some("0"), Any, ReadOnly, Accepted,
        "Compression codec of the offsets topic, by number.";
    "offsets.topic.num.partitions" Int Some("50"), AtLeast(1), ReadOnly, Used,
        "Number of partitions of the offsets topic.";
    "offsets.topic.replication.factor" Short Some("3"), AtLeast(1), ReadOnly, Used,
        "Replication factor of the offsets topic, limited to the number of brokers.";
    "offsets.topic.segment.bytes" Int Some("104857600"), AtLeast(1), ReadOnly, Used,
        "Segment size of the offsets topic, in bytes. Less than 1 MiB counts as 1 MiB.";
    "principal.builder.class" Class Some("org.apache.kafka.common.security.authenticator.DefaultKafkaPrincipalBuilder"), Any, PerBroker, Unsupported("derive principals by custom rules"),
        "Java class that builds the principal of a connection.";
    "process.roles" List Some("broker,controller"), SetNotEmpty(&["broker", "controller"]), ReadOnly, Used,
        "Roles of this node: broker, controller, or both.";
    "producer.id.expiration.check.interval.ms" Int Some("600000"), AtLeast(1), ReadOnly, InternalUsed,
        "Interval of the check for expired producers, in milliseconds.";
    "producer.id.expiration.ms" Int Some("86400000"), AtLeast(1), ClusterWide, Used,
        "Time after which the state of an idle producer expires, in milliseconds.";
    "producer.purgatory.purge.interval.requests" Int Some("1000"), Any, ReadOnly, Accepted,
        "Number of requests between purges of the Produce purgatory.";
    "queued.max.request.bytes" Long Some("-1"), Any, ReadOnly, Used,
        "Maximum total size of the requests held in memory, in bytes; -1 selects an eighth of the memory, up to 512 MiB.";
    "queued.max.requests" Int Some("500"), AtLeast(1), ReadOnly, Accepted,
        "Maximum number of requests queued between threads. Millrace has no such queue.";
    "quota.window.num" Int Some("11"), AtLeast(1), ReadOnly, Used,
        "Number of samples kept for client quotas.";
    "quota.window.size.seconds" Int Some("1"), AtLeast(1), ReadOnly, Used,
        "Duration of one sample of client quotas, in seconds.";
    "remote.fetch.max.wait.ms" Int Some("500"), AtLeast(1), ClusterWide, Accepted,
        "Maximum wait for a read from tiered storage, in milliseconds.";
    "remote.list.offsets.request.timeout.ms" Long Some("30000"), AtLeast(1), ClusterWide, Used,
        "Maximum wait for offsets in tiered storage, in milliseconds. Only the static value applies.";
    "remote.log.index.file.cache.total.size.bytes" Long Some("1073741824"), AtLeast(1), ClusterWide, Accepted,
        "Number of bytes of cached indexes of tiered segments.";
    "remote.log.index.file.cache.ttl.ms" Long Some("900000"), AtLeast(-1), ReadOnly, Internal,
        "Lifetime of an unused cached index, in milliseconds.";
    "remote.log.manager.copier.thread.pool.size" Int Some("10"), AtLeast(1), ClusterWide, Used,
        "Number of threads that copy segments to tiered storage. Only the static value applies.";
    "remote.log.manager.copy.max.bytes.per.second" Long Some("9223372036854775807"), AtLeast(1), ClusterWide, Used,
        "Maximum number of bytes copied to tiered storage per second.";
    "remote.log.manager.copy.quota.window.num" Int Some("11"), AtLeast(1), ReadOnly, Accepted,
        "Number of samples kept for the quota on copies to tiered storage.";
    "remote.log.manager.copy.quota.window.size.seconds" Int Some("1"), AtLeast(1), ReadOnly, Accepted,
        "Duration of one sample of the quota on copies to tiered storage, in seconds.";
    "remote.log.manager.expiration.thread.pool.size" Int Some("10"), AtLeast(1), ClusterWide, Accepted,
        "Number of threads that delete expired tiered segments.";
    "remote.log.manager.fetch.max.bytes.per.second" Long Some("9223372036854775807"), AtLeast(1), ClusterWide, Used,
        "Maximum number of bytes read from tiered storage per second.";
    "remote.log.manager.fetch.quota.window.num" Int Some("11"), AtLeast(1), ReadOnly, Accepted,
        "Number of samples kept for the quota on reads from tiered storage.";
    "remote.log.manager.fetch.quota.window.size.seconds" Int Some("1"), AtLeast(1), ReadOnly, Accepted,
        "Duration of one sample of the quota on reads from tiered storage, in seconds.";
    "remote.log.manager.follower.thread.pool.size" Int Some("2"), AtLeast(1), ClusterWide, Accepted,
        "Number of threads for followers' work on tiered logs.";
    "remote.log.manager.task.interval.ms" Long Some("30000"), AtLeast(1), ReadOnly, Used,
        "Interval at which a follower checks whether segments past local retention are uploaded, in milliseconds.";
    "remote.log.manager.task.retry.backoff.max.ms" Long Some("30000"), AtLeast(1), ReadOnly, InternalUsed,
        "Maximum backoff before failed tiering is retried, in milliseconds.";
    "remote.log.manager.task.retry.backoff.ms" Long Some("500"), AtLeast(1), ReadOnly, InternalUsed,
        "Initial backoff before failed tiering is retried, in milliseconds.";
    "remote.log.manager.task.retry.jitter" Double Some("0.2"), Fraction(0.0, 0.5), ReadOnly, Internal,
        "Random jitter of the backoff before failed tiering is retried, as a fraction.";
    "remote.log.manager.thread.pool.size" Int Some("2"), AtLeast(1), ReadOnly, Accepted,
        "Number of threads for work on tiered logs.";
    "remote.log.metadata.custom.metadata.max.bytes" Int Some("128"), AtLeast(0), ReadOnly, Accepted,
        "Maximum number of bytes of a plug-in's metadata per tiered segment.";
    "remote.log.metadata.manager.class.name" String Some("org.apache.kafka.server.log.remote.metadata.storage.TopicBasedRemoteLogMetadataManager"), NotEmpty, ReadOnly, Accepted,
        "Java class that stores metadata of tiered segments.";
    "remote.log.metadata.manager.class.path" String None, Any, ReadOnly, Accepted,
        "Class path of the remote log metadata manager.";
    "remote.log.metadata.manager.impl.prefix" String Some("rlmm.config."), NotEmpty, ReadOnly, Accepted,
        "Prefix of the settings of the remote log metadata manager.";
    "remote.log.metadata.manager.listener.name" String None, NotEmpty, ReadOnly, Accepted,
        "Listener that the remote log metadata manager connects to.";
    "remote.log.reader.max.pending.tasks" Int Some("100"), AtLeast(1), ReadOnly, Accepted,
        "Maximum number of queued reads from tiered storage.";
    "remote.log.reader.threads" Int Some("10"), AtLeast(1), ClusterWide, Used,
        "Number of threads that read from tiered storage. Only the static value applies.";
    "remote.log.storage.manager.class.name" String None, NotEmpty, ReadOnly, Accepted,
        "Java class that stores tiered segments.";
    "remote.log.storage.manager.class.path" String None, Any, ReadOnly, Accepted,
        "Class path of the remote storage manager.";
    "remote.log.storage.manager.impl.prefix" String Some("rsm.config."), NotEmpty, ReadOnly, Accepted,
        "Prefix of the settings of the remote storage manager.";
    "remote.log.storage.system.enable" Boolean Some("false"), Any, ReadOnly, Used,
        "Whether tiered storage is enabled on the broker. Setting millrace.tier.url is sufficient.";
    "replica.alter.log.dirs.io.max.bytes.per.second" Long Some("9223372036854775807"), AtLeast(0), ClusterWide, InternalUsed,
        "Maximum number of bytes per second moved between log directories.";
    "replica.fetch.backoff.ms" Int Some("1000"), AtLeast(0), ReadOnly, Used,
        "Backoff of a follower after a failed fetch, in milliseconds.";
    "replica.fetch.max.bytes" Int Some("1048576"), AtLeast(0), ReadOnly, Used,
        "Maximum number of bytes that a follower fetches per partition in one request. If this is not set, fetches from a distant leader grow beyond it.";
    "replica.fetch.min.bytes" Int Some("1"), Any, ReadOnly, Used,
        "Minimum number of bytes that a follower's fetch waits for.";
    "replica.fetch.response.max.bytes" Int Some("10485760"), AtLeast(0), ReadOnly, Used,
        "Maximum size of the response to a follower's fetch, in bytes. If this is not set, that of a distant leader may be five times as large.";
    "replica.fetch.wait.max.ms" Int Some("500"), Any, ReadOnly, Used,
        "Maximum wait of a follower's fetch, in milliseconds.";
    "replica.high.watermark.checkpoint.interval.ms" Long Some("5000"), Any, ReadOnly, Used,
        "Interval between writes of the high watermark checkpoint, in milliseconds.";
    "replica.lag.time.max.ms" Long Some("30000"), Any, ReadOnly, Used,
        "Time without catching up after which a follower leaves the ISR, in milliseconds.";
    "replica.selector.class" String None, Any, ReadOnly, Used,
        "Selector of the replica that a consumer reads from. Kafka's RackAwareReplicaSelector enables fetching from followers.";
    "replica.socket.receive.buffer.bytes" Int Some("65536"), Any, ReadOnly, Accepted,
        "Socket receive buffer of followers, in bytes.";
    "replica.socket.timeout.ms" Int Some("30000"), Any, ReadOnly, Used,
        "Timeout of a follower's connection, in milliseconds.";
    "replication.quota.window.num" Int Some("11"), AtLeast(1), ReadOnly, Used,
        "Number of samples kept for replication quotas.";
    "replication.quota.window.size.seconds" Int Some("1"), AtLeast(1), ReadOnly, Used,
        "Duration of one sample of replication quotas, in seconds.";
    "request.timeout.ms" Int Some("30000"), Any, ReadOnly, Accepted,
        "Timeout of requests between nodes, in milliseconds.";
    "sasl.client.callback.handler.class" Class None, Any, ReadOnly, Accepted,
        "Java class of the SASL client callback handler.";
    "sasl.enabled.mechanisms" List Some("GSSAPI"), Set(&[]), PerBroker, Used,
        "The SASL mechanisms that are enabled.";
    "sasl.jaas.config" Password None, Any, PerBroker, Used,
        "JAAS login configuration.";
    "sasl.kerberos.kinit.cmd" String Some("/usr/bin/kinit"), Any, PerBroker, Accepted,
        "Path of kinit.";
    "sasl.kerberos.min.time.before.relogin" Long Some("60000"), Any, PerBroker, Accepted,
        "Minimum time between two Kerberos logins, in milliseconds.";
    "sasl.kerberos.principal.to.local.rules" List Some("DEFAULT"), Set(&[]), PerBroker, Unsupported(SASL),
        "Rules that map Kerberos principals to user names.";
    "sasl.kerberos.service.name" String None, Any, PerBroker, Unsupported(SASL),
        "Kerberos name of the service.";
    "sasl.kerberos.ticket.renew.jitter" Double Some("0.05"), Any, PerBroker, Accepted,
        "Random jitter of a Kerberos ticket's renewal time, as a fraction.";
    "sasl.kerberos.ticket.renew.window.factor" Double Some("0.8"), Any, PerBroker, Accepted,
        "Fraction of a Kerberos ticket's lifetime after which it is renewed.";
    "sasl.login.callback.handler.class" Class None, Any, ReadOnly, Accepted,
        "Java class of the SASL login callback handler.";
    "sasl.login.class" Class None, Any, ReadOnly, Accepted,
        "Java class that performs the SASL login.";
    "sasl.login.connect.timeout.ms" Int None, Any, ReadOnly, Accepted,
        "Timeout of connecting to the token provider, in milliseconds.";
    "sasl.login.read.timeout.ms" Int None, Any, ReadOnly, Accepted,
        "Timeout of reading from the token provider, in milliseconds.";
    "sasl.login.refresh.buffer.seconds" Short Some("300"), Any, PerBroker, Accepted,
        "Time before expiry by which a login is refreshed, in seconds.";
    "sasl.login.refresh.min.period.seconds" Short Some("60"), Any, PerBroker, Accepted,
        "Minimum time between refreshes of a login, in seconds.";
    "sasl.login.refresh.window.factor" Double Some("0.8"), Any, PerBroker, Accepted,
        "Fraction of a credential's lifetime after which it is refreshed.";
    "sasl.login.refresh.window.jitter" Double Some("0.05"), Any, PerBroker, Accepted,
        "Random jitter of a credential's refresh time, as a fraction.";
    "sasl.login.retry.backoff.max.ms" Long Some("10000"), Any, ReadOnly, Accepted,
        "Maximum backoff before another login, in milliseconds.";
    "sasl.login.retry.backoff.ms" Long Some("100"), Any, ReadOnly, Accepted,
        "Initial backoff before another login, in milliseconds.";
    "sasl.mechanism.controller.protocol" String Some("GSSAPI"), Any, ReadOnly, Used,
        "SASL mechanism for connections to controllers.";
    "sasl.mechanism.inter.broker.protocol" String Some("GSSAPI"), Any, PerBroker, Used,
        "SASL mechanism between brokers.";
    "sasl.oauthbearer.allow.unverified.audience" Boolean Some("false"), Any, ReadOnly, Used,
        "Whether tokens are accepted although no expected audience is configured.";
    "sasl.oauthbearer.allow.unverified.issuer" Boolean Some("false"), Any, ReadOnly, Used,
        "Whether tokens are accepted although no expected issuer is configured.";
    "sasl.oauthbearer.assertion.algorithm" String Some("RS256"), OneOfAnyCase(&["ES256", "RS256"]), ReadOnly, Accepted,
        "Algorithm that signs an assertion.";
    "sasl.oauthbearer.assertion.claim.aud" String None, Any, ReadOnly, Accepted,
        "Audience claim of an assertion.";
    "sasl.oauthbearer.assertion.claim.exp.seconds" Int Some("300"), Between(0, 86_400), ReadOnly, Accepted,
        "Lifetime of an assertion, in seconds.";
    "sasl.oauthbearer.assertion.claim.iss" String None, Any, ReadOnly, Accepted,
        "Issuer claim of an assertion.";
    "sasl.oauthbearer.assertion.claim.jti.include" Boolean Some("false"), Any, ReadOnly, Accepted,
        "Whether each assertion has a unique ID (the jti claim).";
    "sasl.oauthbearer.assertion.claim.nbf.seconds" Int Some("60"), Between(0, 3600), ReadOnly, Accepted,
        "Time before now from which an assertion is valid, in seconds.";
    "sasl.oauthbearer.assertion.claim.sub" String None, Any, ReadOnly, Accepted,
        "Subject claim of an assertion.";
    "sasl.oauthbearer.assertion.file" String None, Any, ReadOnly, Accepted,
        "File with a pre-generated assertion.";
    "sasl.oauthbearer.assertion.private.key.file" String None, Any, ReadOnly, Accepted,
        "File with the key that signs assertions.";
    "sasl.oauthbearer.assertion.private.key.passphrase" Password None, Any, ReadOnly, Accepted,
        "Passphrase of the key that signs assertions.";
    "sasl.oauthbearer.assertion.template.file" String None, Any, ReadOnly, Accepted,
        "File with an assertion's fixed claims.";
    "sasl.oauthbearer.client.credentials.client.id" String None, Any, ReadOnly, Accepted,
        "Client id for the client credentials grant.";
    "sasl.oauthbearer.client.credentials.client.secret" Password None, Any, ReadOnly, Accepted,
        "Client secret for the client credentials grant.";
    "sasl.oauthbearer.clock.skew.seconds" Int Some("30"), Any, ReadOnly, Used,
        "Allowed clock skew between the broker and the identity provider, in seconds.";
    "sasl.oauthbearer.expected.audience" List Some(""), Set(&[]), ReadOnly, Used,
        "Audiences that a token may have.";
    "sasl.oauthbearer.expected.issuer" String None, Any, ReadOnly, Used,
        "Issuer that a token must have.";
    "sasl.oauthbearer.jwks.endpoint.refresh.ms" Long Some("3600000"), Any, ReadOnly, Used,
        "Interval at which the JWKS is refreshed, in milliseconds.";
    "sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms" Long Some("10000"), Any, ReadOnly, Used,
        "Maximum backoff before fetching the JWKS is retried, in milliseconds.";
    "sasl.oauthbearer.jwks.endpoint.retry.backoff.ms" Long Some("100"), Any, ReadOnly, Used,
        "Initial backoff before fetching the JWKS is retried, in milliseconds.";
    "sasl.oauthbearer.jwks.endpoint.url" String None, Any, ReadOnly, Used,
        "URL of the identity provider's JSON Web Key Set (JWKS).";
    "sasl.oauthbearer.jwt.retriever.class" Class Some("org.apache.kafka.common.security.oauthbearer.DefaultJwtRetriever"), Any, ReadOnly, Accepted,
        "Java class that retrieves tokens.";
    "sasl.oauthbearer.jwt.validator.class" Class Some("org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator"), Any, ReadOnly, Used,
        "Java class that checks tokens.";
    "sasl.oauthbearer.scope" String None, Any, ReadOnly, Accepted,
        "OAuth scope to request.";
    "sasl.oauthbearer.scope.claim.name" String Some("scope"), Any, ReadOnly, Used,
        "Name of a token's scope claim.";
    "sasl.oauthbearer.sub.claim.name" String Some("sub"), Any, ReadOnly, Used,
        "Name of a token's subject claim.";
    "sasl.oauthbearer.token.endpoint.url" String None, Any, ReadOnly, Accepted,
        "URL of the identity provider's token endpoint.";
    "sasl.server.callback.handler.class" Class None, Any, ReadOnly, Used,
        "Java class that checks credentials.";
    "sasl.server.max.receive.size" Int Some("524288"), AtLeast(1), ReadOnly, Used,
        "Maximum size of a client's SASL message, in bytes.";
    "security.inter.broker.protocol" String Some("PLAINTEXT"), OneOf(&["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]), ReadOnly, Used,
        "Security protocol between brokers. It applies if inter.broker.listener.name is not set.";
    "security.providers" String None, Any, ReadOnly, Unsupported(TLS),
        "Java classes of security providers.";
    "server.max.startup.time.ms" Long Some("9223372036854775807"), AtLeast(0), ReadOnly, Internal,
        "Maximum duration of startup, in milliseconds.";
    "share.coordinator.append.linger.ms" Int Some("-1"), AtLeast(-1), ReadOnly, Accepted,
        "Time for which the share coordinator accumulates records before it writes them, in milliseconds.";
    "share.coordinator.cached.buffer.max.bytes" Int Some("1048588"), AtLeast(524_288), ClusterWide, Accepted,
        "Maximum write buffer that the share coordinator keeps.";
    "share.coordinator.cold.partition.snapshot.interval.ms" Int Some("300000"), AtLeast(1), ReadOnly, Internal,
        "Interval of snapshots of idle share partitions, in milliseconds.";
    "share.coordinator.load.buffer.size" Int Some("5242880"), AtLeast(1), ReadOnly, Accepted,
        "Number of bytes read at a time when share state is loaded.";
    "share.coordinator.snapshot.update.records.per.snapshot" Int Some("500"), Between(0, 500), ReadOnly, Used,
        "Number of updates between two snapshots of a share partition.";
    "share.coordinator.state.topic.compression.codec" Int Some("0"), Any, ReadOnly, Accepted,
        "Compression codec of the share state topic, by number.";
    "share.coordinator.state.topic.min.isr" Short Some("2"), AtLeast(1), ReadOnly, Used,
        "The min.insync.replicas of the share state topic. Unless it is set, it is 1 with fewer than three replicas.";
    "share.coordinator.state.topic.num.partitions" Int Some("50"), AtLeast(1), ReadOnly, Used,
        "Number of partitions of the share state topic.";
    "share.coordinator.state.topic.prune.interval.ms" Int Some("300000"), AtLeast(1), ReadOnly, InternalUsed,
        "Interval of pruning the share state topic, in milliseconds.";
    "share.coordinator.state.topic.replication.factor" Short Some("3"), AtLeast(1), ReadOnly, Used,
        "Replication factor of the share state topic.";
    "share.coordinator.state.topic.segment.bytes" Int Some("104857600"), AtLeast(1), ReadOnly, Used,
        "Segment size of the share state topic, in bytes. Less than 1 MiB counts as 1 MiB.";
    "share.coordinator.threads" Int Some("1"), AtLeast(1), ReadOnly, Accepted,
        "Number of threads of the share coordinator.";
    "share.coordinator.write.timeout.ms" Int Some("5000"), AtLeast(1), ReadOnly, Used,
        "Timeout of a write to the share state topic, in milliseconds.";
    "share.fetch.purgatory.purge.interval.requests" Int Some("1000"), Any, ReadOnly, Accepted,
        "Number of requests between purges of the ShareFetch purgatory.";
    "socket.connection.setup.timeout.max.ms" Long Some("30000"), Any, ReadOnly, Accepted,
        "Maximum timeout for establishing a connection to a node, in milliseconds.";
    "socket.connection.setup.timeout.ms" Long Some("10000"), Any, ReadOnly, Accepted,
        "Initial timeout for establishing a connection to a node, in milliseconds.";
    "socket.listen.backlog.size" Int Some("50"), AtLeast(1), ReadOnly, Used,
        "Maximum number of connections that wait to be accepted (the listen backlog).";
    "socket.receive.buffer.bytes" Int Some("102400"), Any, ReadOnly, Used,
        "Socket receive buffer size (SO_RCVBUF), in bytes. If this is -1 or not set, the kernel chooses it.";
    "socket.request.max.bytes" Int Some("104857600"), AtLeast(1), ReadOnly, Used,
        "Maximum size of a request, in bytes.";
    "socket.send.buffer.bytes" Int Some("102400"), Any, ReadOnly, Used,
        "Socket send buffer size (SO_SNDBUF), in bytes. If this is -1 or not set, the kernel chooses it.";
    "ssl.allow.dn.changes" Boolean Some("false"), Any, ReadOnly, Used,
        "Whether a reloaded certificate may have a different distinguished name.";
    "ssl.allow.san.changes" Boolean Some("false"), Any, ReadOnly, Used,
        "Whether a reloaded certificate may omit subject alternative names of the previous one.";
    "ssl.cipher.suites" List Some(""), Set(&[]), PerBroker, Used,
        "The TLS cipher suites that are enabled.";
    "ssl.client.auth" String Some("none"), OneOf(&["required", "requested", "none"]), PerBroker, Used,
        "Whether clients must present a certificate (mutual TLS).";
    "ssl.enabled.protocols" List Some("TLSv1.2,TLSv1.3"), Set(&[]), PerBroker, Used,
        "The TLS versions that are enabled.";
    "ssl.endpoint.identification.algorithm" String Some("https"), Any, PerBroker, Used,
        "Host name verification of server certificates. An empty value disables it.";
    "ssl.engine.factory.class" Class None, Any, PerBroker, Unsupported(TLS),
        "Java class that creates TLS engines.";
    "ssl.key.password" Password None, Any, PerBroker, Used,
        "Password of the private key.";
    "ssl.keymanager.algorithm" String Some("SunX509"), Any, PerBroker, Accepted,
        "Java key manager algorithm.";
    "ssl.keystore.certificate.chain" Password None, Any, PerBroker, Used,
        "Certificate chain in PEM format.";
    "ssl.keystore.key" Password None, Any, PerBroker, Used,
        "Private key in PEM format.";
    "ssl.keystore.location" String None, Any, PerBroker, Used,
        "Path of the keystore, which holds the private key and the certificate.";
    "ssl.keystore.password" Password None, Any, PerBroker, Used,
        "Password of the keystore.";
    "ssl.keystore.type" String Some("JKS"), Any, PerBroker, Used,
        "File format of the keystore: JKS, PKCS12 or PEM.";
    "ssl.principal.mapping.rules" String Some("DEFAULT"), Any, ReadOnly, Used,
        "Rules that map certificate names to user names.";
    "ssl.protocol" String Some("TLSv1.3"), Any, PerBroker, Accepted,
        "TLS protocol of Java's SSLContext.";
    "ssl.provider" String None, Any, PerBroker, Accepted,
        "Java security provider for TLS.";
    "ssl.secure.random.implementation" String None, Any, PerBroker, Accepted,
        "Java random generator for TLS.";
    "ssl.trustmanager.algorithm" String Some("PKIX"), Any, PerBroker, Accepted,
        "Java trust manager algorithm.";
    "ssl.truststore.certificates" Password None, Any, PerBroker, Used,
        "Trusted certificates in PEM format.";
    "ssl.truststore.location" String None, Any, PerBroker, Used,
        "Path of the truststore, which holds the trusted certificates.";
    "ssl.truststore.password" Password None, Any, PerBroker, Used,
        "Password of the truststore.";
    "ssl.truststore.type" String Some("JKS"), Any, PerBroker, Used,
        "File format of the truststore: JKS, PKCS12 or PEM.";
    "telemetry.max.bytes" Int Some("1048576"), AtLeast(1), ReadOnly, Used,
        "Maximum size in bytes of one push of client metrics, before and after decompression.";
    "transaction.abort.timed.out.transaction.cleanup.interval.ms" Int Some("10000"), AtLeast(1), ReadOnly, Used,
        "Interval of the check for timed-out transactions, in milliseconds.";
    "transaction.max.timeout.ms" Int Some("900000"), AtLeast(1), ReadOnly, Used,
        "Maximum transaction timeout that a producer may request, in milliseconds.";
    "transaction.partition.verification.enable" Boolean Some("true"), Any, ClusterWide, Used,
        "Whether the broker verifies that a partition was added to a transaction before it accepts transactional writes.";
    "transaction.remove.expired.transaction.cleanup.interval.ms" Int Some("3600000"), AtLeast(1), ReadOnly, Used,
        "Interval of the check for expired transactional ids, in milliseconds.";
    "transaction.state.log.load.buffer.size" Int Some("5242880"), AtLeast(1), ReadOnly, Accepted,
        "Number of bytes read at a time when transactions are loaded.";
    "transaction.state.log.min.isr" Int Some("2"), AtLeast(1), ReadOnly, Used,
        "The min.insync.replicas of the transaction state topic. Unless it is set, it is 1 with fewer than three replicas.";
    "transaction.state.log.num.partitions" Int Some("50"), AtLeast(1), ReadOnly, Used,
        "Number of partitions of the transaction topic.";
    "transaction.state.log.replication.factor" Short Some("3"), AtLeast(1), ReadOnly, Used,
        "Replication factor of the transaction state topic, limited to the number of brokers.";
    "transaction.state.log.segment.bytes" Int Some("104857600"), AtLeast(1), ReadOnly, Used,
        "Segment size of the transaction topic, in bytes. Less than 1 MiB counts as 1 MiB.";
    "transaction.two.phase.commit.enable" Boolean Some("false"), Any, ReadOnly, Unsupported("keep prepared transactions until an outside coordinator ends them"),
        "Whether an external coordinator may prepare transactions (two-phase commit).";
    "transactional.id.expiration.ms" Int Some("604800000"), AtLeast(1), ReadOnly, Used,
        "Time after which an idle transactional ID expires, in milliseconds.";
    "unclean.leader.election.enable" Boolean Some("false"), Any, ClusterWide, Used,
        "Whether an out-of-sync replica may be elected leader when no in-sync replica is available. This can lose acknowledged records.";
    "unclean.leader.election.interval.ms" Long Some("300000"), AtLeast(1), ReadOnly, InternalUsed,
        "Interval of the check for partitions that need an unclean leader election, in milliseconds.";
    "unstable.api.versions.enable" Boolean Some("false"), Any, ReadOnly, Internal,
        "Whether unstable API versions are enabled.";
    "unstable.feature.versions.enable" Boolean Some("false"), Any, ReadOnly, Internal,
        "Whether unstable feature versions are allowed.";
};
