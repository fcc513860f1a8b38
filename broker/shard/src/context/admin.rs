//! Requests to the controller and their responses.

use std::net::IpAddr;

use bytes::Bytes;
use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_partition::ResponsePartitionData;
use millrace_net::quota::DebtPolicy;
use millrace_replication::controller::{
    AclFilter, AlterQuota, AlterResource, CreatedTopic, ElectionType, FactorChange, FeatureUpdate,
    HealthReport, HeartbeatOutcome, HeartbeatRequest, IsrChange, Mode, NewPartitions, NewTopic,
    ProducerIdBlock, Reassignment, Refusal, RegistrationRequest, ReplicaDirectory, TokenChange,
    TokenError, TopicRef, UserResponses,
};
use millrace_replication::image::{AccessControlEntry, DelegationToken, Partition};
use millrace_replication::isr::Proposal;
use millrace_replication::record::{RegisterControllerRecord, UserScramCredentialRecord};
use millrace_replication::report::ReplicaReport;
use millrace_replication::{BrokerId, Principal};
use millrace_wire::Uuid;

use crate::context::TopicPartition;

/// A request to change cluster metadata.
#[derive(Debug)]
pub(crate) enum AdminRequest {
    /// Creates topics. The controller assigns their ids.
    CreateTopics(Vec<NewTopic>, Mode),
    DeleteTopics(Vec<TopicRef>),
    CreatePartitions(Vec<NewPartitions>, Mode),
    /// Changes individual settings.
    IncrementalAlterConfigs(Vec<AlterResource>, Mode),
    /// Replaces whole configurations.
    AlterConfigs(Vec<AlterResource>, Mode),
    AlterClientQuotas(Vec<AlterQuota>, Mode),
    /// Deletes SCRAM credentials, given by user and mechanism, and upserts others.
    AlterScramCredentials(Vec<(String, i8)>, Vec<UserScramCredentialRecord>),
    /// Creates ACLs. The controller assigns their ids.
    CreateAcls(Vec<AccessControlEntry>),
    /// Deletes the ACLs that match the filters.
    DeleteAcls(Vec<AclFilter>),
    /// Creates, renews or expires a delegation token.
    ChangeToken(TokenChange),
    /// Sets feature levels atomically.
    UpdateFeatures(Vec<FeatureUpdate>, Mode),
    ProducerIds,
    /// Records the cordoned log directories of the broker in this process.
    Cordon(Vec<Uuid>),
    /// Manages brokers, controllers or replicas.
    Brokers(BrokerRequest),
    /// Manages a mirror, or reports its progress.
    Mirror(Box<millrace_mirror::protocol::Request>),
}

/// The client whose `controller_mutation_rate` quota pays for creating or deleting partitions.
#[derive(Debug)]
pub(crate) struct Charge {
    pub user: Principal,
    pub client_id: Box<str>,
    /// How an exceeded quota is handled, which depends on the request's API version.
    pub debt_policy: DebtPolicy,
}

/// The result of an [`AdminRequest`]. A list has one entry per item, in request order.
#[derive(Debug)]
pub(crate) enum AdminResponse {
    CreatedTopics(Vec<Result<CreatedTopic, Refusal>>),
    DeletedTopics(Vec<Result<(String, Uuid), Refusal>>),
    /// Holds one result per user, not in request order.
    AlteredScramCredentials(UserResponses),
    /// Holds the deleted ACLs for each filter.
    DeletedAcls(Vec<Vec<AccessControlEntry>>),
    /// Holds the token after the change.
    ChangedToken(Result<DelegationToken, TokenError>),
    ProducerIds(ProducerIdBlock),
    /// Holds the new broker epoch.
    Registered(i64),
    Heartbeat(HeartbeatOutcome),
    Mirror(Box<millrace_mirror::protocol::Response>),
    /// Holds the state of each partition after the change.
    AlteredPartitions(Vec<Result<Partition, Refusal>>),
    /// Holds one result for each partition that was considered.
    Elected(Vec<(TopicPartition, Result<(), Refusal>)>),
    /// Holds the results of items that return no data.
    Items(Vec<Result<(), Refusal>>),
    /// A request that returns no data has succeeded.
    Done,
    /// The request was rejected as a whole.
    Refused(Refusal),
    /// The metadata log cannot be written, because its disk has failed or is full.
    LogFailed,
    /// This node is not the active controller, so the request must be retried on the node that is.
    /// The change may or may not have been committed.
    NotController,
}

/// A controller request about brokers or replicas, sent by a node or by an administrator.
/// `epoch` is the sender's broker epoch.
#[derive(Debug)]
pub(crate) enum BrokerRequest {
    /// Registers a broker.
    Register(Box<RegistrationRequest>),
    /// A broker's heartbeat, its reports, and the connection on which they arrived.
    Heartbeat(HeartbeatRequest, Observations, ConnectionId),
    /// The broker in this process, which sends no heartbeats, reports replicas that need a
    /// decision.
    Report {
        broker: BrokerId,
        epoch: i64,
        reports: Vec<ReplicaReport>,
    },
    /// A broker's heartbeat connection has closed, so the broker may be down.
    Lost(BrokerId, ConnectionId),
    /// Changes the ISRs of partitions that the broker leads.
    AlterPartitions {
        broker: BrokerId,
        epoch: i64,
        changes: Vec<IsrChange>,
    },
    /// Records the log directories of the broker's replicas.
    AssignReplicas {
        broker: BrokerId,
        epoch: i64,
        replicas: Vec<ReplicaDirectory>,
    },
    /// Allocates a block of producer ids to the broker.
    ProducerIds {
        broker: BrokerId,
        epoch: i64,
    },
    Unregister(BrokerId),
    RegisterController(Box<RegisterControllerRecord>),
    UnregisterController(BrokerId),
    /// Elects leaders for the listed partitions, or for all if there is no list.
    ElectLeaders(ElectionType, Option<Vec<TopicPartition>>),
    /// Reassigns partitions.
    Reassign(Vec<Reassignment>, FactorChange),
}

impl AdminRequest {
    /// Returns a copy of a request that may replace a healthy leader, so that it can be decided again.
    pub(crate) fn copy_if_planned(&self) -> Option<Self> {
        let Self::Brokers(request) = self else { return None };

        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "heartbeats wait for the lease themselves"
        )]
        let copy = match request {
            BrokerRequest::AlterPartitions { broker, epoch, changes } => {
                BrokerRequest::AlterPartitions {
                    broker: *broker,
                    epoch: *epoch,
                    changes: changes.clone(),
                }
            }
            BrokerRequest::ElectLeaders(kind, partitions) => {
                BrokerRequest::ElectLeaders(*kind, partitions.clone())
            }
            BrokerRequest::Reassign(moves, factor) => {
                BrokerRequest::Reassign(moves.clone(), *factor)
            }
            _ => return None,
        };
        Some(Self::Brokers(copy))
    }
}

/// A client request that is being forwarded to the controller.
#[derive(Debug)]
pub(crate) struct Forwarded {
    /// The original request header and body.
    pub frame: Bytes,
    /// The client's principal, for the controller's authorizer.
    pub principal: Principal,
    /// The client's address.
    pub peer: IpAddr,
}

/// The controller's decision on an ISR proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IsrDecision {
    /// The partition epoch that the proposal was based on.
    pub requested_epoch: i32,
    pub error: Option<ErrorCode>,
    pub leader_epoch: i32,
    pub partition_epoch: i32,
    pub isr: Vec<BrokerId>,
    pub recovery_state: i8,
}

impl IsrDecision {
    /// Builds the decision for a proposal that the local controller accepted.
    pub(crate) fn accepted(proposal: &Proposal, partition: Partition) -> Self {
        Self {
            requested_epoch: proposal.partition_epoch,
            error: None,
            leader_epoch: partition.leader_epoch,
            partition_epoch: partition.partition_epoch,
            isr: partition.isr,
            recovery_state: partition.leader_recovery_state,
        }
    }

    /// Builds the decision for a rejected proposal.
    pub(crate) fn refused(proposal: &Proposal, error: ErrorCode) -> Self {
        Self {
            requested_epoch: proposal.partition_epoch,
            error: Some(error),
            leader_epoch: proposal.leader_epoch,
            partition_epoch: proposal.partition_epoch,
            isr: Vec::new(),
            recovery_state: 0,
        }
    }

    /// Builds the decision from a remote controller's response.
    pub(crate) fn new(proposal: &Proposal, data: ResponsePartitionData) -> Self {
        let error = ErrorCode::from_code(data.error_code).unwrap_or(ErrorCode::UnknownServerError);
        Self {
            requested_epoch: proposal.partition_epoch,
            error: (error != ErrorCode::None).then_some(error),
            leader_epoch: data.leader_epoch,
            partition_epoch: data.partition_epoch,
            isr: data.isr.into_iter().map(BrokerId).collect(),
            recovery_state: data.leader_recovery_state,
        }
    }
}

/// Identifies a connection by its shard and its key on that shard.
pub(crate) type ConnectionId = (ShardId, Key);

/// What a Millrace broker adds to its heartbeats.
#[derive(Debug)]
pub(crate) struct Observations {
    pub reports: Vec<ReplicaReport>,
    pub health: HealthReport,
}
