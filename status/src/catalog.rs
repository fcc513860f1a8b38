//! The list of checks, with their names, severities and remedies.

/// How urgent a problem is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The problem affects clients or has reduced redundancy.
    Error,
    /// The problem is a risk, or a state that may be intended.
    Warning,
}

impl Severity {
    /// Returns the name that JSON output uses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

/// What a check has to observe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// It needs a client's connections and requests, so only `doctor` makes it.
    Client,
    /// It needs only what any Kafka cluster shows.
    Cluster,
    /// It needs the report of a Millrace node.
    Node,
    /// It needs a round of failover checks, in which the nodes dial each other and read their files.
    Failover,
}

macro_rules! checks {
    ($($variant:ident $name:literal $severity:ident $scope:ident, $problem:literal, $remedy:expr;)*) => {
        /// A kind of problem. Reports list problems of equal severity in this order, which has
        /// causes before their effects.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Check {
            $(#[doc = $problem] $variant,)*
        }

        impl Check {
            /// All checks, in order.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name, which scripts match and nodes send to each other.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns how urgent the problem is.
            pub const fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)* }
            }

            /// Returns what the check has to observe.
            pub const fn scope(self) -> Scope {
                match self { $(Self::$variant => Scope::$scope,)* }
            }

            /// Describes the problem and its effect.
            pub const fn problem(self) -> &'static str {
                match self { $(Self::$variant => $problem,)* }
            }

            /// Describes what the operator should do.
            pub const fn remedy(self) -> &'static str {
                match self { $(Self::$variant => $remedy,)* }
            }
        }
    };
}

impl Check {
    /// Returns the check with this name. A newer node may report one that is unknown here.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|check| check.name() == name)
    }

    /// Returns the checks that have this scope.
    pub fn all_in(scope: Scope) -> Vec<Self> {
        Self::ALL.iter().copied().filter(|check| check.scope() == scope).collect()
    }

    /// Returns the remedy, and suggests a trim if that would help and some topic would accept one.
    pub fn advice(self, has_trimmable_topic: bool) -> String {
        let lacks_space = matches!(
            self,
            Self::DiskFull
                | Self::DiskLow
                | Self::DiskFilling
                | Self::CopyAwaitsRoom
                | Self::WorkAwaitsRoom
                | Self::OriginalsExceedDisk
        );

        if lacks_space && has_trimmable_topic {
            format!("{} {TRIM}", self.remedy())
        } else {
            self.remedy().to_owned()
        }
    }
}

const TRIM: &str = "To give up the oldest records of a topic whose cleanup.policy includes delete, lower its \
    retention.bytes or retention.ms, or use `millrace topic trim`.";
const FREE_SPACE: &str = "Enlarge the disk, or delete topics. If another disk has room, use `millrace partition move`. \
    `millrace topic analyze` shows what compression would save. Do not delete segment files by hand.";
const MIRROR_REMEDY: &str = "Run `millrace mirror status NAME` for the cause.";

checks! {
    Unreachable "unreachable" Error Client,
        "No connection to the cluster works.",
        "Check that a node runs at this address, and that no firewall blocks it. If it accepts \
         the connection, check security.protocol, the trust store and the credentials, and read \
         the node's log.";
    BootstrapUnreachable "bootstrap-unreachable" Warning Client,
        "A bootstrap address does not work.",
        "Start that node, or remove the address from the clients' settings.";
    SeveralClusters "several-clusters" Error Client,
        "The bootstrap addresses belong to different clusters.",
        "Correct the addresses. A node that started with an empty disk and without --join may \
         have created its own cluster.";
    AdvertisedAddress "advertised-address" Error Client,
        "A broker advertises an address that does not lead to it, so clients can list topics but \
         not use them.",
        "Restart it with --advertise HOST:PORT (advertised.listeners) set to an address of its \
         own that clients can reach.";
    NoController "no-controller" Error Cluster,
        "No active controller responds, so failed leaders are not replaced and the metadata may \
         be outdated.",
        "Start a majority of the voters, and check that they can reach each other. If they are \
         permanently lost, see `millrace cluster recover --help`.";
    NotServing "not-serving" Error Cluster,
        "A node is running but returns no metadata.",
        "A starting node waits for a majority of the voters, so start the other nodes. It may \
         also be recovering its logs after a crash; its log says which.";
    BrokerDown "broker-down" Error Cluster,
        "A broker is down, stalled or cut off from the other nodes.",
        "Start it, or read its log. If it is gone for good, first start a new node. Then run \
         `millrace cluster drain ID --execute` and `millrace cluster leave ID`.";
    BrokerUnreachable "broker-unreachable" Error Cluster,
        "A broker does not respond at its advertised address.",
        "If it is down or hangs, restart it. If it runs, set --advertise (advertised.listeners) \
         to an address that clients can reach, and check firewalls and port mappings.";
    VoterDown "voter-down" Error Cluster,
        "A voter of the metadata quorum does not replicate.",
        "Start it, or check its disk and network, before you stop another voter. See `millrace \
         cluster quorum`.";
    FewVoters "few-voters" Warning Cluster,
        "The loss of one voter would leave the cluster without a controller.",
        "Run three voters. With --join, a third node makes all three vote. After a drain, \
         `millrace cluster balance --execute` gives a running node its vote back.";
    CertificateExpired "certificate-expired" Error Cluster,
        "A certificate has expired, so new connections fail.",
        "Replace the listener's key store.";
    CertificateExpiring "certificate-expiring" Warning Cluster,
        "A certificate expires within 30 days.",
        "Replace the listener's key store before then.";
    UnauthenticatedListener "unauthenticated-listener" Warning Node,
        "A node has a listener without authentication beside one that requires it.",
        "Give such a listener SASL or ssl.client.auth=required, remove it, or make sure that only \
         trusted hosts reach it.";
    LogDirOffline "log-dir-offline" Error Cluster,
        "A log directory is offline.",
        "Read the broker's log, repair or replace the disk, and restart the broker.";
    DiskFull "disk-full" Error Cluster,
        "A disk is full or about to be. Writes fail unless other replicas can take over.",
        FREE_SPACE;
    DiskLow "disk-low" Warning Cluster,
        "A disk has less than 10% free.",
        FREE_SPACE;
    DiskFilling "disk-filling" Warning Node,
        "A disk will be full within a day if it keeps filling at its present rate.",
        FREE_SPACE;
    DiskStalled "disk-stalled" Error Node,
        "A disk does not complete writes, so its node has given up its leaderships.",
        "The node's log names the directory. Check the device, and whether its file system is \
         frozen.";
    ShardStalled "shard-stalled" Error Node,
        "A shard's thread does not run, so its node has given up its leaderships.",
        "If no disk is stalled, check the kernel's log for blocked tasks, and restart the node.";
    HotShard "hot-shard" Warning Node,
        "One shard is nearly saturated while the others of its node are not, so its clients \
         wait.",
        "Add partitions to the busiest topic, check that its keys are spread, or move one of \
         these partitions to another node with `millrace partition move`.";
    LogFailed "log-failed" Error Node,
        "A partition's log has failed.",
        "Fix the I/O error in the node's log, and restart the node.";
    SegmentCorrupt "segment-corrupt" Error Node,
        "A segment is corrupt and has not been repaired.",
        "Find it with `millrace log verify`, and follow the runbook \"Replace a corrupt \
         replica\".";
    CompactionFailed "compaction-failed" Error Node,
        "The compaction of a partition has failed, so it keeps growing.",
        "Fix the cause in the node's log, and restart the node.";
    ClusterReplaced "cluster-replaced" Error Node,
        "Another cluster was restored from this cluster's object store.",
        "Move the clients to the restored cluster, and stop this one.";
    ObjectStoreFailing "object-store-failing" Error Node,
        "Requests to the object store fail.",
        "Check the endpoint, the bucket and the credentials. The node's log has the store's \
         response.";
    TieredRecordsUnreadable "tiered-records-unreadable" Error Node,
        "Some records cannot be read from the object store.",
        "The node's log names the cause. Put back the objects, or run `millrace tier repair`.";
    MirrorFailed "mirror-failed" Error Node,
        "A mirrored partition has stopped, because its source has other records now.",
        MIRROR_REMEDY;
    MirrorStalled "mirror-stalled" Warning Node,
        "A mirrored partition cannot be copied at present.",
        MIRROR_REMEDY;
    MirrorIncomplete "mirror-incomplete" Warning Node,
        "A mirror cannot copy a topic or the group offsets.",
        MIRROR_REMEDY;
    PartitionOffline "partition-offline" Error Cluster,
        "Partitions have no leader that clients can reach.",
        "Bring back a broker that was in sync. If all of those are permanently lost and another replica \
         is running, `millrace partition elect TOPIC:P --unclean` elects it and loses records. Without \
         one, delete the topic and create it again.";
    UnderMinIsr "under-min-isr" Error Cluster,
        "Partitions have fewer in-sync replicas than min.insync.replicas, so they reject \
         acks=all.",
        "Bring back the missing replicas. To accept writes with less redundancy meanwhile, lower \
         the topic's min.insync.replicas.";
    UnderReplicated "under-replicated" Error Cluster,
        "Replicas are out of sync.",
        "Start any broker that is down, and wait with `millrace doctor --wait 600`. If the replicas \
         do not catch up, check their disks, their network and the replication throttles.";
    MoveBlocked "move-blocked" Error Cluster,
        "A move cannot end, because a new replica's broker is down.",
        "Start the broker, or run `millrace partition cancel TOPIC:P`.";
    SingleReplica "single-replica" Warning Cluster,
        "Topics have only one replica, so the loss of one disk loses their records.",
        "Unless `millrace partition moves` already lists them, run `millrace topic alter TOPIC \
         --replication-factor N --execute`.";
    NoSpareReplica "no-spare-replica" Warning Cluster,
        "Topics need all their replicas for min.insync.replicas, so any restart stops acks=all.",
        "Raise the replication factor or lower min.insync.replicas with `millrace topic alter`.";
    SingleRack "single-rack" Warning Cluster,
        "Partitions have all their replicas in one rack, although the cluster has several.",
        "Move a replica to another rack with `millrace partition move`.";
    MissingRack "missing-rack" Warning Cluster,
        "A broker has no rack although others do, so its replicas may fail together with others.",
        "Set broker.rack and restart it. Then run `millrace cluster balance --execute`.";
    RackLoss "rack-loss" Warning Cluster,
        "The loss of one rack would stop the controller or some partitions.",
        "Use three racks and three replicas, and run `millrace cluster balance --execute`. Each \
         rack must have fewer than half of the voters. With --join they move by themselves, except \
         for millrace.quorum.manual.nodes.";
    LeaderNotPreferred "leader-not-preferred" Warning Cluster,
        "Partitions are not led by their preferred replica, so the load may be uneven.",
        "Run `millrace partition elect --all`.";
    ThrottleLeft "throttle-left" Warning Cluster,
        "Topics have a replication throttle but no move, which slows the recovery of their \
         replicas.",
        "Unless this is intended, run `millrace partition throttle --off`.";
    RecordsRejected "records-rejected" Warning Node,
        "Records were rejected in the last 15 minutes, and their producers may have dropped them.",
        "Fix the named client, or change the topic's setting or the ACL that the cause names.";
    TopicRefused "topic-refused" Warning Node,
        "Clients were refused a topic in the last 15 minutes. A producer may then drop its records \
         without sending them.",
        "Add the missing ACL, create the topic, or correct its name in the client.";
    LoginsFailing "logins-failing" Warning Node,
        "Clients have repeatedly failed to log in or to complete a TLS handshake, and a producer \
         drops its records after a timeout.",
        "Correct the named client's credentials and mechanism, or create its user. After a failed \
         handshake, correct its trust store, certificate or security.protocol, and restart it.";
    GroupOvertaken "group-overtaken" Warning Cluster,
        "Records were deleted before a group had read them.",
        "Start or speed up its consumers, or raise the topic's retention.ms or retention.bytes. \
         Records with old timestamps expire early. To accept the loss, stop its consumers and run \
         `millrace group reset GROUP --to-earliest --topic TOPIC --execute`.";
    SmallBatches "small-batches" Warning Node,
        "Topics store many small batches, which compress poorly and cost disk space and traffic.",
        "Run `millrace topic analyze TOPIC` to see what millrace.segment.compression=zstd would \
         save, or raise linger.ms in the named clients.";
    GroupRebalancing "group-rebalancing" Warning Cluster,
        "Groups are rebalancing.",
        "If this lasts, use `millrace group describe` to find a member that restarts or exceeds \
         max.poll.interval.ms.";
    HangingTransaction "hanging-transaction" Error Client,
        "A transaction is open in a partition but at no coordinator. It blocks read_committed \
         consumers and compaction.",
        "Confirm this as a user who may describe all transactional ids. Then run `millrace \
         transaction abort-hanging TOPIC:P --start-offset OFFSET`.";
    LongTransaction "long-transaction" Warning Client,
        "A transaction has been open for a long time, and read_committed consumers wait for it.",
        "Check its producer. If that will not return, run `millrace transaction abort ID`.";
    Incomplete "incomplete" Warning Cluster,
        "Some checks could not run.",
        "Fix the other problems first. A large cluster may need a higher --timeout, and a \
         secured one a user with more permissions.";
    RetentionBlocked "retention-blocked" Warning Node,
        "Retention by disk cannot free a disk, so producers will be refused when it is full.",
        "The node's log names the cause. Remove snapshots and other files, repair the object \
         store, start the brokers that are down, or enlarge the disk.";
    MoveAwaitsRoom "move-awaits-room" Warning Node,
        "A move waits, because the new replica would displace records on its disk or fill it.",
        "Free or enlarge the disk, or run `millrace partition cancel TOPIC:P`.";
    StrayDirectories "stray-directories" Warning Node,
        "Directories of former replicas occupy disk space.",
        "The node's log says why each was kept. Delete the *-stray directories in its log \
         directories unless you need their records.";
    ClockSkewed "clock-skewed" Warning Node,
        "A node's clock is wrong or has jumped.",
        "Check the time synchronization of its host.";
    ProducerChurn "producer-churn" Warning Node,
        "A client keeps creating producers. Each takes memory in every partition that it writes \
         to, until producer.id.expiration.ms has passed.",
        "Make the named client reuse one producer, or set enable.idempotence=false in it. Until \
         then, lower producer.id.expiration.ms.";
    MemoryHigh "memory-high" Warning Node,
        "A node is near or above its memory limit, so the kernel may end it.",
        "Raise the limit of its container and millrace.memory.bytes, or reduce its partitions, \
         connections, groups or producer ids.";
    CopyAwaitsRoom "copy-awaits-room" Warning Node,
        "Replicas stay out of their ISR, because their disk is too small for the partitions. A \
         disk deletes no records for a replica that has not been in sync on it.",
        "Check that the right disk is mounted, and enlarge or free it. If another disk has room, use \
         `millrace partition move`.";
    WorkAwaitsRoom "work-awaits-room" Warning Node,
        "A compaction, a compression, a repair, a move or a mirror waits, because it would take the \
         space that producers need. It continues by itself when there is room.",
        "Enlarge or free the disk. If another disk has room, use `millrace partition move`.";
    OriginalsExceedDisk "originals-exceed-disk" Warning Node,
        "Topics have compressed segments, but no longer compress. Their original bytes exceed the \
         disk, so an equal disk could not replace it.",
        "Set millrace.segment.compression=zstd again without cleanup.policy=compact, or enlarge the disk.";
    SlowFollower "slow-follower" Warning Node,
        "A leader keeps a slow broker out of its ISRs, so those partitions have one copy fewer.",
        "Check the CPU steal, the disks and the network of the named broker, or the link if only \
         one node names it. It returns by itself once it keeps up.";
    NewConnectionFails "new-connection-fails" Error Failover,
        "A node cannot open a new connection to another, which it needs when a leader or the \
         controller changes.",
        "Correct the certificate, trust store, password, ACL, address, firewall or MTU before you \
         stop any node.";
    RestartWouldFail "restart-would-fail" Warning Failover,
        "With the files now on its disk, a node could not start or could not rejoin the cluster.",
        "Correct its configuration, key store or trust store before it restarts.";
    CertificateNotLoaded "certificate-not-loaded" Warning Failover,
        "A key store or trust store on disk differs from the one in use.",
        "Wait 20 seconds. If the node has refused the file, its log says why.";
    DefaultSingleReplica "default-single-replica" Warning Client,
        "New topics get one replica, although the cluster has three or more nodes.",
        "Remove default.replication.factor from every node, and restart them one at a time. Set it to \
         3 while Apache Kafka or an earlier version runs on any node.";
    DefaultMinIsr "default-min-isr" Warning Client,
        "min.insync.replicas is 1 for new topics, so acks=all may be acknowledged with a single copy.",
        "Give the topics three replicas, and run `millrace config set --broker all \
         min.insync.replicas=2`.";
    SettingsDiffer "settings-differ" Warning Failover,
        "Brokers differ in a setting, so some node's value does not apply, or a new leader could \
         refuse what the present one accepts.",
        "Give the setting one value on every node, in a rolling restart or, if it is dynamic, with \
         `millrace config set --broker all`.";
    InternalTopicNoSpare "internal-topic-no-spare" Warning Failover,
        "An internal topic would be created without a spare replica, so the loss of a node would \
         stop groups or transactions.",
        "Raise the named replication factor above the minimum ISR on every node, and restart them \
         one at a time.";
    DefaultNoSpareReplica "default-no-spare-replica" Warning Failover,
        "New topics need all their replicas for min.insync.replicas by default.",
        "Set default.replication.factor above min.insync.replicas on every node, and restart them \
         one at a time.";
    CertificateIssuerDiffers "certificate-issuer-differs" Warning Failover,
        "A listener for clients has a certificate from an unexpected CA, so clients may refuse it.",
        "Restore the certificate. If the clients trust its CA, add that to the listener's trust \
         store.";
    CredentialOverridden "credential-overridden" Warning Failover,
        "A dynamic setting overrides the PLAIN passwords in a node's configuration.",
        "Give both the same users and passwords, or remove the dynamic sasl.jaas.config with \
         `millrace config`.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_remedy_for_a_full_disk_suggests_a_trim_that_every_topic_would_refuse() {
        for check in Check::ALL {
            assert!(!check.advice(false).contains("topic trim"), "{check:?}");
        }
        assert!(Check::DiskFull.advice(true).contains("topic trim"));
    }

    #[test]
    fn the_manual_lists_every_check_under_its_severity() {
        let manual = include_str!("../../docs/TROUBLESHOOTING.md");
        for check in Check::ALL {
            let name = check.name();
            let column = if check.severity() == Severity::Error { 2 } else { 3 };
            let mut cells = manual.lines().filter_map(|line| line.split('|').nth(column));
            assert!(cells.any(|cell| cell.contains(&format!("`{name}`"))), "{name}");
        }
    }
}
