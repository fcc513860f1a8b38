//! The definitions of all metadata record types, with their fields in wire order.
//!
//! Field names, types, versions and tags are Kafka's. They were checked against the schemas of
//! Apache Kafka 4.3.1 and against records that it wrote. Kafka 4.4.0 adds one type. `Uuid::ZERO`
//! represents an absent id.

use bytes::Bytes;
use millrace_wire::{Uuid, WireError, Writer};

use super::define::record;
use super::field::{Body, Field};
use crate::types::BrokerId;

/// The `leader` value in a [`PartitionChangeRecord`] that leaves the leader unchanged.
pub const NO_LEADER_CHANGE: BrokerId = BrokerId(-2);
/// The `leader_recovery_state` value in a [`PartitionChangeRecord`] that leaves it unchanged.
const NO_RECOVERY_CHANGE: i8 = -1;

record! {
    /// The address of a broker or controller on one of its listeners.
    pub struct EndpointField {
        /// The listener's name.
        name: String,
        /// Host name or address.
        host: String,
        /// TCP port.
        port: u16,
        /// The id of the security protocol.
        security_protocol: i16,
    }
}

record! {
    /// A feature and the range of levels that a node supports.
    pub struct FeatureField {
        /// The feature's name, such as `metadata.version`.
        name: String,
        /// Lowest level, inclusive.
        min_supported_version: i16,
        /// Highest level, inclusive.
        max_supported_version: i16,
    }
}

record! {
    /// One component of the entity that a client quota applies to.
    pub struct EntityField {
        /// The entity type: `user`, `client-id` or `ip`.
        entity_type: String,
        /// The entity name. `None` is the default entity of the type.
        entity_name: Option<String>,
    }
}

/// Implements `Field` for structures that are array elements. Each has its own tagged fields.
macro_rules! nested {
    ($($name:ident, $bytes_min:literal;)*) => {$(
        impl Field for $name {
            const BYTES_MIN: usize = $bytes_min;

            fn put(&self, writer: &mut Writer) {
                self.put_body(writer, 0);
            }

            fn take(reader: &mut millrace_wire::Reader<'_>) -> Result<Self, WireError> {
                Self::take_body(reader, 0)
            }
        }
    )*};
}

nested! {
    EndpointField, 7;
    FeatureField, 6;
    EntityField, 3;
}

record! {
    /// Type 0. Registers a broker, or a new incarnation of a broker.
    pub struct RegisterBrokerRecord {
        /// The broker's id.
        broker_id: BrokerId,
        /// Whether the broker is migrating from ZooKeeper. Millrace never sets it.
        is_migrating_zk_broker: bool [since 2],
        /// A random id that is generated each time the broker's process starts.
        incarnation_id: Uuid,
        /// The registration's epoch: the offset of this record.
        broker_epoch: i64,
        /// The broker's advertised listeners.
        end_points: Vec<EndpointField>,
        /// The features that the broker supports.
        features: Vec<FeatureField>,
        /// The broker's rack, if it has one.
        rack: Option<String>,
        /// True until the broker has caught up with its own registration.
        fenced: bool,
        /// Whether the broker is in controlled shutdown.
        in_controlled_shutdown: bool [since 1],
    }
    tags {
        /// The ids of the broker's log directories.
        0 [since 3] => log_dirs: Vec<Uuid> = Vec::new(),
        /// The ids of the log directories that get no new replicas.
        1 [since 4] => cordoned_log_dirs: Option<Vec<Uuid>> = None,
    }
}

record! {
    /// Type 1. Removes a broker's registration.
    pub struct UnregisterBrokerRecord {
        /// The broker's id.
        broker_id: BrokerId,
        /// The registration's epoch.
        broker_epoch: i64,
    }
}

record! {
    /// Type 2. Creates a topic.
    pub struct TopicRecord {
        /// The topic's name.
        name: String,
        /// The topic's id, which is never reused.
        topic_id: Uuid,
    }
}

record! {
    /// Type 3. Sets the complete state of a partition.
    pub struct PartitionRecord {
        /// The partition's index within the topic, starting at 0.
        partition_id: i32,
        /// The topic's id.
        topic_id: Uuid,
        /// Replicas, the preferred leader first.
        replicas: Vec<BrokerId>,
        /// In-sync replicas.
        isr: Vec<BrokerId>,
        /// The replicas that a reassignment is removing.
        removing_replicas: Vec<BrokerId>,
        /// The replicas that a reassignment is adding.
        adding_replicas: Vec<BrokerId>,
        /// The leader, -1 for none.
        leader: BrokerId,
        /// The leader epoch, which increases with each election.
        leader_epoch: i32,
        /// The partition epoch, which increases with each change of the partition.
        partition_epoch: i32,
        /// The log directory of each replica, in the order of `replicas`.
        directories: Vec<Uuid> [since 1],
    }
    tags {
        /// The leader recovery state: 0 recovered, 1 recovering from an unclean election.
        0 => leader_recovery_state: i8 = 0,
        /// Replicas outside the ISR that hold all committed records (KIP-966).
        1 [since 2] => eligible_leader_replicas: Option<Vec<BrokerId>> = None,
        /// The last known eligible leader replicas.
        2 [since 2] => last_known_elr: Option<Vec<BrokerId>> = None,
    }
}

record! {
    /// Type 4. Sets or removes one configuration override.
    pub struct ConfigRecord {
        /// The protocol id of the resource type.
        resource_type: i8,
        /// The resource's name, such as a topic name or broker id. It is empty for the cluster-wide
        /// default.
        resource_name: String,
        /// The configuration's name.
        name: String,
        /// The new value. `None` removes the override.
        value: Option<String>,
    }
}

record! {
    /// Type 5. Changes a partition. Absent fields are left unchanged.
    pub struct PartitionChangeRecord {
        /// The partition's index within the topic, starting at 0.
        partition_id: i32,
        /// The topic's id.
        topic_id: Uuid,
    }
    tags {
        /// The new ISR.
        0 => isr: Option<Vec<BrokerId>> = None,
        /// The new leader, -1 for none, [`NO_LEADER_CHANGE`] for no change.
        1 => leader: BrokerId = NO_LEADER_CHANGE,
        /// The new replicas.
        2 => replicas: Option<Vec<BrokerId>> = None,
        /// The new removing replicas.
        3 => removing_replicas: Option<Vec<BrokerId>> = None,
        /// The new adding replicas.
        4 => adding_replicas: Option<Vec<BrokerId>> = None,
        /// The new recovery state, -1 for no change.
        5 => leader_recovery_state: i8 = NO_RECOVERY_CHANGE,
        /// The new eligible leader replicas.
        6 [since 2] => eligible_leader_replicas: Option<Vec<BrokerId>> = None,
        /// The new last known eligible leader replicas.
        7 [since 2] => last_known_elr: Option<Vec<BrokerId>> = None,
        /// The new directories, in the order of the replicas.
        8 [since 1] => directories: Option<Vec<Uuid>> = None,
    }
}

impl PartitionChangeRecord {
    /// Returns a change record with no changes, for the caller to fill in.
    pub const fn none(topic_id: Uuid, partition_id: i32) -> Self {
        Self {
            partition_id,
            topic_id,
            isr: None,
            leader: NO_LEADER_CHANGE,
            replicas: None,
            removing_replicas: None,
            adding_replicas: None,
            leader_recovery_state: NO_RECOVERY_CHANGE,
            eligible_leader_replicas: None,
            last_known_elr: None,
            directories: None,
        }
    }
}

record! {
    /// Type 7. A broker is fenced; older form of [`BrokerRegistrationChangeRecord`].
    pub struct FenceBrokerRecord {
        /// The broker's id.
        id: BrokerId,
        /// The registration's epoch.
        epoch: i64,
    }
}

record! {
    /// Type 8. A broker is unfenced; older form of [`BrokerRegistrationChangeRecord`].
    pub struct UnfenceBrokerRecord {
        /// The broker's id.
        id: BrokerId,
        /// The registration's epoch.
        epoch: i64,
    }
}

record! {
    /// Type 9. Deletes a topic with its partitions and configurations.
    pub struct RemoveTopicRecord {
        /// The topic's id.
        topic_id: Uuid,
    }
}

record! {
    /// Type 10. A delegation token (without its secret).
    pub struct DelegationTokenRecord {
        /// The principal that owns the token.
        owner: String,
        /// The principal that requested the token.
        requester: String,
        /// The principals that may renew the token.
        renewers: Vec<String>,
        /// When the token was issued, in ms since the Unix epoch.
        issue_timestamp: i64,
        /// The time beyond which the token cannot be renewed, in ms since the Unix epoch.
        max_timestamp: i64,
        /// When the token expires unless it is renewed, in ms since the Unix epoch.
        expiration_timestamp: i64,
        /// The token's id.
        token_id: String,
    }
}

record! {
    /// Type 11. A user's SCRAM credential for one mechanism.
    pub struct UserScramCredentialRecord {
        /// The user's name.
        name: String,
        /// The mechanism: 1 SCRAM-SHA-256, 2 SCRAM-SHA-512.
        mechanism: i8,
        /// The salt.
        salt: Bytes,
        /// The stored key.
        stored_key: Bytes,
        /// The server key.
        server_key: Bytes,
        /// The iteration count of the password hash.
        iterations: i32,
    }
}

record! {
    /// Type 12. Sets the cluster's level of a feature. Level 0 disables the feature.
    pub struct FeatureLevelRecord {
        /// The feature's name.
        name: String,
        /// The finalized level.
        feature_level: i16,
    }
}

record! {
    /// Type 14. One quota of one entity.
    pub struct ClientQuotaRecord {
        /// The entity that the quota applies to.
        entity: Vec<EntityField>,
        /// The quota's name, such as `producer_byte_rate`.
        key: String,
        /// The limit, in the quota's unit.
        value: f64,
        /// Whether the record removes the quota.
        remove: bool,
    }
}

record! {
    /// Type 15. Allocates a block of producer ids to a broker.
    pub struct ProducerIdsRecord {
        /// The id of the broker that gets the block.
        broker_id: BrokerId,
        /// The epoch of the broker's registration.
        broker_epoch: i64,
        /// The first producer id that has not been allocated.
        next_producer_id: i64,
    }
}

record! {
    /// Type 17. A broker's registration changes in place; 0 in a field means no change.
    pub struct BrokerRegistrationChangeRecord {
        /// The broker's id.
        broker_id: BrokerId,
        /// The registration's epoch.
        broker_epoch: i64,
    }
    tags {
        /// A value of 1 fences the broker, and -1 unfences it.
        0 => fenced: i8 = 0,
        /// A value of 1 starts a controlled shutdown.
        1 [since 1] => in_controlled_shutdown: i8 = 0,
        /// The new ids of the broker's log directories. An empty list means no change.
        2 [since 2] => log_dirs: Vec<Uuid> = Vec::new(),
        /// New ids of the directories that get no new replicas.
        3 [since 3] => cordoned_log_dirs: Option<Vec<Uuid>> = None,
    }
}

impl BrokerRegistrationChangeRecord {
    /// The value of `fenced` that fences the broker.
    pub const FENCE: i8 = 1;
    /// The value of `fenced` that unfences the broker.
    pub const UNFENCE: i8 = -1;
}

record! {
    /// Type 18. An access control entry.
    pub struct AccessControlEntryRecord {
        /// The entry's id.
        id: Uuid,
        /// The resource type's protocol id, such as 2 for a topic, 3 for a group or 4 for the
        /// cluster.
        resource_type: i8,
        /// The resource's name or name prefix.
        resource_name: String,
        /// The pattern type: 3 literal, 4 prefixed.
        pattern_type: i8,
        /// The principal, such as `User:name`.
        principal: String,
        /// The client's IP address, or `*` for all hosts.
        host: String,
        /// The operation's id in the Kafka protocol.
        operation: i8,
        /// The permission type: 2 deny, 3 allow.
        permission_type: i8,
    }
}

record! {
    /// Type 19. Removes an access control entry.
    pub struct RemoveAccessControlEntryRecord {
        /// The entry's id.
        id: Uuid,
    }
}

record! {
    /// Type 20. Changes nothing. It advances the log end offset, which shows whether followers keep
    /// up.
    pub struct NoOpRecord {}
}

record! {
    /// Type 21. Records the state of a ZooKeeper migration. It appears in logs of Kafka 3.x.
    pub struct ZkMigrationStateRecord {
        /// The migration state. A value of 0 means that there is no migration.
        zk_migration_state: i8,
    }
}

record! {
    /// Type 22. Removes a user's SCRAM credential.
    pub struct RemoveUserScramCredentialRecord {
        /// The user's name.
        name: String,
        /// The mechanism: 1 SCRAM-SHA-256, 2 SCRAM-SHA-512.
        mechanism: i8,
    }
}

record! {
    /// Type 23. The records up to the matching end take effect together.
    pub struct BeginTransactionRecord {}
    tags {
        /// A description of the transaction.
        0 => name: Option<String> = None,
    }
}

record! {
    /// Type 24. Commits the open transaction.
    pub struct EndTransactionRecord {}
}

record! {
    /// Type 25. Aborts the open transaction.
    pub struct AbortTransactionRecord {}
    tags {
        /// The reason for the abort.
        0 => reason: Option<String> = None,
    }
}

record! {
    /// Type 26. Removes a delegation token.
    pub struct RemoveDelegationTokenRecord {
        /// The token's id.
        token_id: String,
    }
}

record! {
    /// Type 27. Registers a controller.
    pub struct RegisterControllerRecord {
        /// The controller's id.
        controller_id: BrokerId,
        /// A random id that is generated each time the controller's process starts.
        incarnation_id: Uuid,
        /// Whether the controller can migrate from ZooKeeper. Millrace never sets it.
        zk_migration_ready: bool,
        /// The controller's listeners.
        end_points: Vec<EndpointField>,
        /// The features that the controller supports.
        features: Vec<FeatureField>,
    }
}

record! {
    /// Type 28. Clears the eligible leader replicas of one topic or all topics (KIP-966).
    pub struct ClearElrRecord {
        /// The topic's name, or an empty string for all topics.
        topic_name: String,
    }
}

record! {
    /// Type 29. Removes a controller's registration. Kafka 4.4 added this type.
    pub struct UnregisterControllerRecord {
        /// The controller's id.
        controller_id: BrokerId,
    }
}
