//! The plain values that make up an image, such as topics, partitions and registrations.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_wire::Uuid;

use super::SharedMap;
use crate::record::{
    AccessControlEntryRecord, DelegationTokenRecord, EndpointField, FeatureField, NO_LEADER_CHANGE,
    PartitionChangeRecord, UserScramCredentialRecord,
};
use crate::types::{BrokerId, directory};
use crate::visits;

/// A topic and its partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The topic's name.
    pub name: Arc<str>,
    /// The topic's id. A topic that is recreated with the same name gets a new id.
    pub id: Uuid,
    pub(super) partitions: SharedMap<i32, Partition>,
}

impl Topic {
    /// Looks up a partition by index.
    pub fn partition(&self, index: i32) -> Option<&Partition> {
        self.partitions.get(&index)
    }

    /// All partitions, by index.
    pub fn partitions(&self) -> impl DoubleEndedIterator<Item = &Partition> {
        self.partitions.values().inspect(visits::record)
    }

    /// Returns the number of partitions. Their indexes are consecutive and start at 0.
    pub fn partition_count(&self) -> usize {
        self.partitions.size()
    }
}

/// A partition's replicas and leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The partition's index within the topic, starting at 0.
    pub index: i32,
    /// Replicas, the preferred leader first.
    pub replicas: Vec<BrokerId>,
    /// The log directory of each replica, in the same order; empty when not known.
    pub directories: Vec<Uuid>,
    /// In-sync replicas, a subset of the replicas.
    pub isr: Vec<BrokerId>,
    /// The replicas that a reassignment is removing.
    pub removing_replicas: Vec<BrokerId>,
    /// The replicas that a reassignment is adding.
    pub adding_replicas: Vec<BrokerId>,
    /// Replicas outside the ISR that hold all committed records.
    pub eligible_leader_replicas: Vec<BrokerId>,
    /// The last known eligible leader replicas.
    pub last_known_elr: Vec<BrokerId>,
    /// The leader, [`BrokerId::NONE`] while there is none.
    pub leader: BrokerId,
    /// The leader recovery state: 0 recovered, 1 recovering from an unclean election.
    pub leader_recovery_state: i8,
    /// The leader epoch, which increases with each election.
    pub leader_epoch: i32,
    /// The partition epoch, which increases with each change of the partition.
    pub partition_epoch: i32,
}

impl Partition {
    /// Applies a change record to the partition.
    pub(crate) fn apply(&mut self, record: &PartitionChangeRecord) {
        let replace = |field: &mut Vec<BrokerId>, change: &Option<Vec<BrokerId>>| {
            if let Some(change) = change {
                field.clone_from(change);
            }
        };
        replace(&mut self.isr, &record.isr);
        replace(&mut self.replicas, &record.replicas);
        replace(&mut self.removing_replicas, &record.removing_replicas);
        replace(&mut self.adding_replicas, &record.adding_replicas);
        replace(&mut self.eligible_leader_replicas, &record.eligible_leader_replicas);
        replace(&mut self.last_known_elr, &record.last_known_elr);
        if let Some(directories) = &record.directories {
            self.directories.clone_from(directories);
        }
        if record.leader_recovery_state >= 0 {
            self.leader_recovery_state = record.leader_recovery_state;
        }

        // A record that names a leader is an election, even if the leader is unchanged.
        if record.leader != NO_LEADER_CHANGE {
            self.leader = record.leader;
            self.leader_epoch = self.leader_epoch.wrapping_add(1);
        }
        // A record may set an epoch to its maximum value, so epochs wrap around, as in Kafka.
        self.partition_epoch = self.partition_epoch.wrapping_add(1);
    }

    /// The log directory that a replica is assigned to; [`directory::MIGRATING`] when none is known.
    pub fn directory(&self, replica: BrokerId) -> Uuid {
        let position = self.replicas.iter().position(|id| *id == replica);
        let assigned = position.and_then(|position| self.directories.get(position)).copied();
        assigned.unwrap_or(directory::MIGRATING)
    }

    /// Returns the number of replicas, excluding those that a reassignment is removing.
    pub fn replication_factor(&self) -> usize {
        self.replicas.iter().filter(|id| !self.removing_replicas.contains(id)).count()
    }

    /// Returns the number of replicas, excluding those that a reassignment is adding.
    pub const fn settled_replica_count(&self) -> usize {
        self.replicas.len().saturating_sub(self.adding_replicas.len())
    }

    /// Whether a reassignment is in progress.
    pub const fn is_reassigning(&self) -> bool {
        !self.adding_replicas.is_empty() || !self.removing_replicas.is_empty()
    }
}

/// A node's address on one listener.
pub type Endpoint = EndpointField;

/// A feature and the range of levels that a node supports.
pub type FeatureRange = FeatureField;

/// A broker that has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerRegistration {
    /// The broker's id.
    pub id: BrokerId,
    /// The broker epoch, which is the offset of the registration record.
    pub epoch: i64,
    /// A random id that is generated each time the broker's process starts.
    pub incarnation_id: Uuid,
    /// Advertised listeners.
    pub endpoints: Vec<Endpoint>,
    /// The features that the broker supports.
    pub features: Vec<FeatureRange>,
    /// The broker's rack, if it has one.
    pub rack: Option<String>,
    /// Whether the broker is fenced. A fenced broker is not advertised to clients and leads
    /// nothing.
    pub fenced: bool,
    /// Whether the broker is in controlled shutdown.
    pub in_controlled_shutdown: bool,
    /// The ids of the broker's log directories.
    pub log_dirs: Vec<Uuid>,
    /// The ids of the directories that get no new replicas, or `None` if the broker does not report
    /// them.
    pub cordoned_log_dirs: Option<Vec<Uuid>>,
}

impl BrokerRegistration {
    /// Whether the broker is neither fenced nor in controlled shutdown.
    pub(crate) const fn is_live(&self) -> bool {
        !self.fenced && !self.in_controlled_shutdown
    }

    /// Whether all its log directories are cordoned, so that it takes no new replicas.
    pub fn is_cordoned(&self) -> bool {
        let cordoned = self.cordoned_log_dirs.as_deref().unwrap_or_default();
        !cordoned.is_empty() && self.log_dirs.iter().all(|id| cordoned.contains(id))
    }

    /// The address that the broker advertises on a listener.
    pub fn endpoint(&self, listener: &str) -> Option<&Endpoint> {
        self.endpoints.iter().find(|endpoint| endpoint.name == listener)
    }

    /// Whether a replica that is assigned to the given log directory can be served.
    ///
    /// An unassigned replica counts as online. So does every replica of a broker that registered
    /// before directories were part of the metadata, because such a broker stops when it has no
    /// directory left.
    pub fn is_online(&self, assigned: Uuid) -> bool {
        match assigned {
            directory::LOST => false,
            directory::MIGRATING | directory::UNASSIGNED => true,
            other => self.log_dirs.is_empty() || self.log_dirs.contains(&other),
        }
    }
}

impl Eq for EndpointField {}
impl Eq for FeatureField {}

/// A controller that has registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerRegistration {
    /// The controller's id.
    pub id: BrokerId,
    /// A random id that is generated each time the controller's process starts.
    pub incarnation_id: Uuid,
    /// Whether the controller can migrate from ZooKeeper. It is kept so that snapshots match the
    /// log.
    pub zk_migration_ready: bool,
    /// The controller's listeners.
    pub endpoints: Vec<Endpoint>,
    /// The features that the controller supports.
    pub features: Vec<FeatureRange>,
}

/// The entity that a client quota applies to, as a map from entity type to name. `None` is the
/// default entity of a type.
pub type QuotaEntity = BTreeMap<String, Option<String>>;

/// A user's SCRAM credential.
pub(crate) type ScramCredential = UserScramCredentialRecord;

/// An access control entry.
pub type AccessControlEntry = AccessControlEntryRecord;

/// A delegation token without its secret.
pub type DelegationToken = DelegationTokenRecord;
