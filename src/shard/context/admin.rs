//! Requests to the controller and their responses.

use std::net::IpAddr;

use bytes::Bytes;
use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_partition::ResponsePartitionData;
use millrace_net::quota::InDebt;
use millrace_replication::controller::{
    AclFilter, AlterQuota, AlterResource, CreatedTopic, ElectionType, FactorChange, FeatureUpdate,
    FoundReplica, HeartbeatOutcome, HeartbeatRequest, IsrChange, Mode, NewPartitions, NewTopic,
    ProducerIdBlock, Reassignment, Refusal, RegistrationRequest, TokenChange, TokenRefused,
    TopicRef, UserResponses,
};
use millrace_replication::image::{AccessControlEntry, DelegationToken, Partition};
use millrace_replication::isr::Proposal;
use millrace_replication::record::{RegisterControllerRecord, UserScramCredentialRecord};
use millrace_replication::report::ReplicaReport;
use millrace_replication::{BrokerId, Principal};
use millrace_wire::Uuid;

/// A change of cluster state.
#[derive(Debug)]
pub(crate) enum AdminRequest {
    /// Create topics. Their ids are given out here.
    CreateTopics(Vec<NewTopic>, Mode),
    /// Delete topics.
    DeleteTopics(Vec<TopicRef>),
    /// Add partitions to topics.
    CreatePartitions(Vec<NewPartitions>, Mode),
    /// Change single configurations.
    IncrementalAlterConfigs(Vec<AlterResource>, Mode),
    /// Replace whole configurations.
    AlterConfigs(Vec<AlterResource>, Mode),
    /// Change client quotas.
    AlterClientQuotas(Vec<AlterQuota>, Mode),
    /// Change who may log in, or what anybody may do.
    Security(SecurityRequest),
    /// Set feature levels: all of them, or none.
    UpdateFeatures(Vec<FeatureUpdate>, Mode),
    /// Hand out a block of producer ids.
    ProducerIds,
    /// Something for brokers.
    Brokers(BrokerRequest),
}

/// A change of users or rights.
#[derive(Debug)]
pub(crate) enum SecurityRequest {
    /// Take SCRAM credentials away (user and mechanism), and set others.
    AlterScramCredentials(Vec<(String, i8)>, Vec<UserScramCredentialRecord>),
    /// Add access control entries. Their ids are given out here.
    CreateAcls(Vec<AccessControlEntry>),
    /// Take access control entries away.
    DeleteAcls(Vec<AclFilter>),
    /// Make, renew or end a delegation token.
    ChangeToken(TokenChange),
}

/// Who asks for partitions to be created or deleted, to be held to its `controller_mutation_rate`.
#[derive(Debug)]
pub(crate) struct Charge {
    /// Its user.
    pub user: Principal,
    /// Its client id.
    pub client_id: Box<str>,
    /// Whether its version of the request knows the error.
    pub in_debt: InDebt,
}

/// What came of an [`AdminRequest`]: an answer per item, in its order.
#[derive(Debug)]
pub(crate) enum AdminResponse {
    /// Of creating topics.
    CreatedTopics(Vec<Result<CreatedTopic, Refusal>>),
    /// Of deleting topics.
    DeletedTopics(Vec<Result<(String, Uuid), Refusal>>),
    /// Of adding partitions.
    CreatedPartitions(Vec<Result<i32, Refusal>>),
    /// Of changing configurations.
    AlteredConfigs(Vec<Result<(), Refusal>>),
    /// Of changing client quotas.
    AlteredQuotas(Vec<Result<(), Refusal>>),
    /// Of changing SCRAM credentials: each user, in no order of the request's.
    AlteredScramCredentials(UserResponses),
    /// Of adding access control entries.
    CreatedAcls(Vec<Result<(), Refusal>>),
    /// Of taking them away: what went, by filter.
    DeletedAcls(Vec<Vec<AccessControlEntry>>),
    /// Of changing a delegation token: as it is then.
    ChangedToken(Result<DelegationToken, TokenRefused>),
    /// Of setting feature levels.
    UpdatedFeatures(Result<(), Refusal>),
    /// Of asking for producer ids.
    ProducerIds(Result<ProducerIdBlock, Refusal>),
    /// Of what was asked for brokers.
    Brokers(BrokerResponse),
    /// The metadata log takes no records: its disk failed or is full.
    LogFailed,
}

/// What is asked for brokers, by themselves or by whoever manages them.
#[derive(Debug)]
pub(crate) enum BrokerRequest {
    /// Take one in.
    Register(Box<RegistrationRequest>),
    /// It is alive, and wants something. It said so over this connection.
    Heartbeat(HeartbeatRequest, Vec<ReplicaReport>, Via),
    /// The broker in this process, which sends no heartbeats, reports replicas that need a decision.
    Report {
        /// The broker.
        broker: BrokerId,
        /// Its registration.
        epoch: i64,
        /// The replicas.
        reports: Vec<ReplicaReport>,
    },
    /// That connection is gone: perhaps the broker is, too.
    Lost(BrokerId, Via),
    /// Change the ISRs of partitions that it leads.
    AlterPartitions {
        /// The leader.
        broker: BrokerId,
        /// Its registration.
        epoch: i64,
        /// The ISRs.
        changes: Vec<IsrChange>,
    },
    /// Note in which log dirs its replicas lie.
    AssignReplicas {
        /// Whose.
        broker: BrokerId,
        /// Its registration.
        epoch: i64,
        /// Where they lie.
        replicas: Vec<FoundReplica>,
    },
    /// Hand out a block of producer ids.
    ProducerIds {
        /// To whom.
        broker: BrokerId,
        /// Its registration.
        epoch: i64,
    },
    /// Forget one.
    Unregister(BrokerId),
    /// Take a controller in.
    RegisterController(Box<RegisterControllerRecord>),
    /// Forget one.
    UnregisterController(BrokerId),
    /// Elect leaders, for some partitions or for all.
    ElectLeaders(ElectionType, Option<Vec<(String, i32)>>),
    /// Move replicas.
    Reassign(Vec<Reassignment>, FactorChange),
}

/// What came of a [`BrokerRequest`].
#[derive(Debug)]
pub(crate) enum BrokerResponse {
    /// The registration's epoch.
    Registered(Result<i64, Refusal>),
    /// Of a heartbeat.
    Heartbeat(Result<HeartbeatOutcome, Refusal>),
    /// The partitions as they are now.
    AlteredPartitions(Result<Vec<Result<Partition, Refusal>>, Refusal>),
    /// Of telling where replicas lie.
    AssignedReplicas(Result<Vec<Result<(), Refusal>>, Refusal>),
    /// The block.
    ProducerIds(Result<ProducerIdBlock, Refusal>),
    /// Of what has nothing else to tell.
    Done(Result<(), Refusal>),
    /// Each partition that was looked at.
    Elected(Vec<((String, i32), Result<(), Refusal>)>),
    /// Each partition asked for.
    Reassigned(Vec<Result<(), Refusal>>),
    /// Nothing to say.
    Noted,
}

/// A client's request on its way to the controller.
#[derive(Debug)]
pub(crate) struct Forwarded {
    /// Header and body as they came.
    pub frame: Bytes,
    /// Whose it is, for the controller's authorizer.
    pub principal: Principal,
    /// Where it came from.
    pub peer: IpAddr,
}

/// What the controller said of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Decided {
    /// The partition's epoch that the proposal was made in.
    pub requested_epoch: i32,
    pub error: Option<ErrorCode>,
    pub leader_epoch: i32,
    pub partition_epoch: i32,
    pub isr: Vec<BrokerId>,
    pub recovery_state: i8,
}

impl Decided {
    /// This node's controller has taken a proposal: the partition as it is now.
    pub(crate) fn taken(proposal: &Proposal, known: Partition) -> Self {
        Self {
            requested_epoch: proposal.partition_epoch,
            error: None,
            leader_epoch: known.leader_epoch,
            partition_epoch: known.partition_epoch,
            isr: known.isr,
            recovery_state: known.leader_recovery_state,
        }
    }

    /// It has not.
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

/// A connection: its shard, and its key there.
pub(crate) type Via = (ShardId, Key);
