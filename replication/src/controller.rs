//! Controller logic: pure functions from an image and a request to records and a response.
//!
//! None of these functions changes state. The owner of the metadata log appends the records,
//! replays them and then sends the response. A rejected item produces no records. A response has
//! one result per item, in request order.

mod acls;
mod alter_partition;
pub mod automatic_move;
mod brokers;
mod cluster_state;
mod configs;
mod controllers;
mod directories;
mod elect_leaders;
mod features;
mod health;
mod heartbeats;
pub mod history;
mod leaderships;
mod leases;
pub mod mirror;
mod names;
mod partition_plan;
mod partitions;
mod placement;
mod quotas;
mod reassignment;
mod recovery;
mod registration;
mod replica_index;
mod scram;
pub mod tier;
mod tokens;
mod topics;

pub use acls::{AclFilter, create_acls, delete_acls};
pub use alter_partition::{IsrChange, alter_partitions, withhold_elections};
pub use brokers::{
    BrokerRegistrationRequest, ProducerIdBlock, allocate_producer_ids, elect_missing_leaders,
    register_broker,
};
pub use cluster_state::{ClusterState, ReplicaRules};
pub use configs::{
    AlterConfig, AlterOp, AlterResource, OWN_PREFIX, alter_configs, edit_list,
    incremental_alter_configs, replaceable_settings,
};
pub use controllers::{CONTROLLERS_SINCE, register_controller, unregister_controller};
pub use directories::{ReplicaDirectory, assign_directories, assign_replicas, can_cordon, cordon};
pub use elect_leaders::{ElectionDecision, ElectionType, elect_leaders};
pub use features::{
    ELR_VERSION, FeatureDecision, FeatureUpdate, GROUP_VERSION, KRAFT_VERSION, METADATA_VERSION,
    METADATA_VERSION_LEVEL, SHARE_VERSION, STREAMS_VERSION, UnsupportedMetadataVersion,
    UpgradeType, bootstrap, check_metadata_version, feature_level, plan_common_min_isr,
    supported_features, update_features,
};
pub use health::{HealthReport, Trouble, Verdict, depends_on, plan_verdict, witnesses};
pub use heartbeats::{HeartbeatOutcome, HeartbeatRequest, Heartbeats, heartbeat};
pub use leaderships::{fence_broker, plan_leader_balance, plan_unclean_elections};
pub use leases::{LeaseState, Leases};
pub(crate) use names::collision_key;
pub use names::{TopicNameError, check_topic_name, is_internal_topic};
pub use partitions::{NewPartitions, create_partitions};
pub use quotas::{AlterQuota, CLIENT_ID, IP, USER, alter_client_quotas};
pub use reassignment::{FactorChange, Reassignment, alter_reassignments};
pub use recovery::{plan_delayed_reassignments, plan_recovery};
pub use registration::{RegistrationRequest, register, unregister_broker};
pub use scram::{UserResponses, alter_scram_credentials};
pub use tokens::{
    TokenChange, TokenError, TokenLifetimes, change_token, is_token_expired, is_token_of,
};
pub use topics::{CreatedTopic, NewTopic, TopicRef, create_topics, delete_topics};

use std::collections::BTreeMap;

use millrace_wire::TooLong;

use crate::config_key::ConfigTables;
use crate::image::Image;
use crate::placement::FullDirs;
use crate::record::Record;

/// The maximum number of records that one request may produce. Kafka has the same limit for user
/// operations.
pub(crate) const RECORDS_PER_REQUEST_MAX: usize = 10_000;

/// The inputs of a controller decision other than the request.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The metadata image as of the last record.
    pub image: &'a Image,
    /// The log directories that the brokers report as nearly full.
    pub full_dirs: &'a FullDirs,
    /// The known configuration keys.
    pub tables: &'a ConfigTables,
    /// The partition count of a topic that is created without one (`num.partitions`).
    pub partitions_default: i32,
    /// The replication factor of a topic that is created without one
    /// (`default.replication.factor`).
    pub replication_factor_default: i16,
    /// The broker's defaults for the topic settings in [`tier::VALIDATED`].
    pub topic_defaults: &'a [(&'static str, String)],
}

/// The Kafka error with which the controller rejects an item of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub enum RefusalKind {
    /// Kafka's `UNKNOWN_TOPIC_OR_PARTITION` error.
    UnknownTopicOrPartition = 3,
    /// Kafka's `NOT_LEADER_OR_FOLLOWER` error.
    NotLeaderOrFollower = 6,
    /// Kafka's `INVALID_TOPIC_EXCEPTION` error.
    InvalidTopic = 17,
    /// Kafka's `UNSUPPORTED_SASL_MECHANISM` error.
    UnsupportedSaslMechanism = 33,
    /// Kafka's `UNSUPPORTED_VERSION` error.
    UnsupportedVersion = 35,
    /// Kafka's `TOPIC_ALREADY_EXISTS` error.
    TopicAlreadyExists = 36,
    /// Kafka's `INVALID_PARTITIONS` error.
    InvalidPartitions = 37,
    /// Kafka's `INVALID_REPLICATION_FACTOR` error.
    InvalidReplicationFactor = 38,
    /// Kafka's `INVALID_REPLICA_ASSIGNMENT` error.
    InvalidReplicaAssignment = 39,
    /// Kafka's `INVALID_CONFIG` error.
    InvalidConfig = 40,
    /// Kafka's `NOT_CONTROLLER` error.
    NotController = 41,
    /// Kafka's `INVALID_REQUEST` error.
    InvalidRequest = 42,
    /// Kafka's `POLICY_VIOLATION` error.
    PolicyViolation = 44,
    /// Kafka's `OPERATION_NOT_ATTEMPTED` error.
    OperationNotAttempted = 55,
    /// Kafka's `FENCED_LEADER_EPOCH` error.
    FencedLeaderEpoch = 74,
    /// Kafka's `STALE_BROKER_EPOCH` error.
    StaleBrokerEpoch = 77,
    /// Kafka's `PREFERRED_LEADER_NOT_AVAILABLE` error.
    PreferredLeaderNotAvailable = 80,
    /// Kafka's `ELIGIBLE_LEADERS_NOT_AVAILABLE` error.
    EligibleLeadersNotAvailable = 83,
    /// Kafka's `ELECTION_NOT_NEEDED` error.
    ElectionNotNeeded = 84,
    /// Kafka's `NO_REASSIGNMENT_IN_PROGRESS` error.
    NoReassignmentInProgress = 85,
    /// Kafka's `THROTTLING_QUOTA_EXCEEDED` error.
    ThrottlingQuotaExceeded = 89,
    /// Kafka's `RESOURCE_NOT_FOUND` error.
    ResourceNotFound = 91,
    /// Kafka's `DUPLICATE_RESOURCE` error.
    DuplicateResource = 92,
    /// Kafka's `UNACCEPTABLE_CREDENTIAL` error.
    UnacceptableCredential = 93,
    /// Kafka's `INVALID_UPDATE_VERSION` error.
    InvalidUpdateVersion = 95,
    /// Kafka's `UNKNOWN_TOPIC_ID` error.
    UnknownTopicId = 100,
    /// Kafka's `DUPLICATE_BROKER_REGISTRATION` error.
    DuplicateBrokerRegistration = 101,
    /// Kafka's `BROKER_ID_NOT_REGISTERED` error.
    BrokerIdNotRegistered = 102,
    /// Kafka's `INELIGIBLE_REPLICA` error.
    IneligibleReplica = 107,
    /// Kafka's `NEW_LEADER_ELECTED` error.
    NewLeaderElected = 108,
    /// Kafka's `INVALID_REGISTRATION` error.
    InvalidRegistration = 119,
    /// No controller is registered with this id.
    ControllerIdNotRegistered = 136,
}

/// The error for a rejected item of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The Kafka error to return.
    pub kind: RefusalKind,
    /// The error message for the client, including the offending values.
    pub message: String,
}

impl Refusal {
    /// Returns Kafka's error code.
    pub const fn code(&self) -> i16 {
        self.kind as i16
    }

    fn new(kind: RefusalKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

/// Checks the client's mutation quota before the given number of partitions is created or deleted,
/// and returns whether the operation may proceed.
///
/// It is called once per item of a request, after all other checks of that item have passed.
/// Source: KIP-599.
pub type Meter<'a> = &'a mut dyn FnMut(usize) -> bool;

/// Rejects the operation if it would exceed the client's mutation quota.
fn check_mutation_quota(meter: Meter<'_>, partitions: usize) -> Result<(), Refusal> {
    if meter(partitions) {
        return Ok(());
    }

    let message = "the client has created and deleted partitions faster than its quota allows";
    Err(Refusal::new(RefusalKind::ThrottlingQuotaExceeded, message))
}

/// Counts how often each key occurs, so that all duplicates in a request can be rejected.
fn count_occurrences<K: Ord>(keys: impl Iterator<Item = K>) -> BTreeMap<K, usize> {
    let mut counts = BTreeMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    counts
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}

impl From<TooLong> for Refusal {
    fn from(error: TooLong) -> Self {
        Self::new(RefusalKind::InvalidRequest, error.to_string())
    }
}

/// The result of a controller operation: records to append atomically, and one result per item.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision<T> {
    /// The records to append in one atomic batch and then replay. Empty if nothing changes.
    pub records: Vec<Record>,
    /// One result per item, in request order.
    pub responses: Vec<Result<T, Refusal>>,
}

/// Whether a request is executed or only validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The request is executed.
    Apply,
    /// The request has `validate_only` set. It gets the same results but produces no records.
    Validate,
}

impl<T> Decision<T> {
    /// Returns an empty decision with room for the results of `items` items.
    fn with_capacity(items: usize) -> Self {
        Self { records: Vec::new(), responses: Vec::with_capacity(items) }
    }

    /// Discards the records if the request is only validated.
    fn in_mode(mut self, mode: Mode) -> Self {
        if mode == Mode::Validate {
            self.records.clear();
        }
        self
    }
}
