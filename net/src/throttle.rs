//! Locates the throttle time field in responses.

use crate::ApiKey;

/// Returns the first version whose response body starts with the 4-byte `throttle_time_ms`.
///
/// It returns `None` if the field is elsewhere (Produce, ApiVersions) or absent.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the keys are Kafka's; a test reads the schemas"
)]
pub const fn throttle_time_leads_from(key: ApiKey) -> Option<i16> {
    match key {
        ApiKey::AddOffsetsToTxn
        | ApiKey::AddPartitionsToTxn
        | ApiKey::AddRaftVoter
        | ApiKey::AllocateProducerIds
        | ApiKey::AlterClientQuotas
        | ApiKey::AlterConfigs
        | ApiKey::AlterPartition
        | ApiKey::AlterPartitionReassignments
        | ApiKey::AlterReplicaLogDirs
        | ApiKey::AlterShareGroupOffsets
        | ApiKey::AlterUserScramCredentials
        | ApiKey::AssignReplicasToDirs
        | ApiKey::BrokerHeartbeat
        | ApiKey::BrokerRegistration
        | ApiKey::ConsumerGroupDescribe
        | ApiKey::ConsumerGroupHeartbeat
        | ApiKey::ControllerRegistration
        | ApiKey::CreateAcls
        | ApiKey::CreatePartitions
        | ApiKey::CreateTopics
        | ApiKey::DeleteAcls
        | ApiKey::DeleteGroups
        | ApiKey::DeleteRecords
        | ApiKey::DeleteShareGroupOffsets
        | ApiKey::DeleteTopics
        | ApiKey::DescribeAcls
        | ApiKey::DescribeClientQuotas
        | ApiKey::DescribeCluster
        | ApiKey::DescribeConfigs
        | ApiKey::DescribeLogDirs
        | ApiKey::DescribeProducers
        | ApiKey::DescribeShareGroupOffsets
        | ApiKey::DescribeTopicPartitions
        | ApiKey::DescribeTransactions
        | ApiKey::DescribeUserScramCredentials
        | ApiKey::ElectLeaders
        | ApiKey::EndTxn
        | ApiKey::Fetch
        | ApiKey::FetchSnapshot
        | ApiKey::GetTelemetrySubscriptions
        | ApiKey::IncrementalAlterConfigs
        | ApiKey::InitProducerId
        | ApiKey::ListConfigResources
        | ApiKey::ListPartitionReassignments
        | ApiKey::ListTransactions
        | ApiKey::OffsetForLeaderEpoch
        | ApiKey::PushTelemetry
        | ApiKey::RemoveRaftVoter
        | ApiKey::ShareAcknowledge
        | ApiKey::ShareFetch
        | ApiKey::ShareGroupDescribe
        | ApiKey::ShareGroupHeartbeat
        | ApiKey::StreamsGroupDescribe
        | ApiKey::StreamsGroupHeartbeat
        | ApiKey::TxnOffsetCommit
        | ApiKey::UnregisterBroker
        | ApiKey::UnregisterController
        | ApiKey::UpdateFeatures
        | ApiKey::UpdateRaftVoter => Some(0),
        ApiKey::DescribeGroups
        | ApiKey::FindCoordinator
        | ApiKey::Heartbeat
        | ApiKey::LeaveGroup
        | ApiKey::ListGroups
        | ApiKey::SyncGroup => Some(1),
        ApiKey::JoinGroup | ApiKey::ListOffsets => Some(2),
        ApiKey::Metadata | ApiKey::OffsetCommit | ApiKey::OffsetFetch => Some(3),
        _ => None,
    }
}
