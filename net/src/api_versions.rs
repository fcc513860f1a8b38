//! The table of API versions that a broker advertises.
//!
//! The table lists every API of the codec. A broker advertises those for which it has a handler,
//! which it passes as a predicate. Advertised and served versions are identical except for Produce:
//! versions 0 to 2 are advertised but rejected, because librdkafka disables compression without
//! them. Source: KIP-35; KAFKA-18659.

use crate::api_key::ApiKey;
use crate::messages::api_versions::ApiVersion;

/// On which listeners an API is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listeners {
    /// The API is served only on broker listeners.
    Broker,
    /// The API is served on broker and controller listeners.
    All,
    /// The API is served only on controller listeners, and is sent by brokers.
    Controller,
}

/// One API and its versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advertised {
    /// The key that identifies the API.
    pub key: ApiKey,
    /// The lowest advertised version.
    pub min: i16,
    /// The highest version that is advertised and served.
    pub max: i16,
    /// The listeners on which the API is served.
    pub listeners: Listeners,
}

impl Advertised {
    /// Returns whether `version` is served. Any other version gets UNSUPPORTED_VERSION.
    #[inline]
    pub fn serves(&self, version: i16) -> bool {
        let min = if self.key == ApiKey::Produce { PRODUCE_SERVED_MIN } else { self.min };
        (min..=self.max).contains(&version)
    }
}

/// The row of an API, if the codec has it.
#[inline]
pub fn advertised(key: ApiKey) -> Option<&'static Advertised> {
    TABLE.iter().find(|row| row.key == key)
}

/// The list for an ApiVersions response: the rows whose API `handles` accepts, in order of key.
pub fn list(handles: impl Fn(&Advertised) -> bool) -> Vec<ApiVersion> {
    TABLE
        .iter()
        .filter(|row| handles(row))
        .map(|row| ApiVersion {
            api_key: row.key.code(),
            min_version: row.min,
            max_version: row.max,
        })
        .collect()
}

const PRODUCE_SERVED_MIN: i16 = 3;

const fn row(key: ApiKey, min: i16, max: i16, listeners: Listeners) -> Advertised {
    Advertised { key, min, max, listeners }
}

/// Every API of the codec, in order of key. Source: Apache Kafka 4.4.0's ranges.
pub const TABLE: &[Advertised] = &[
    row(ApiKey::Produce, 0, 13, Listeners::Broker),
    row(ApiKey::Fetch, 4, 18, Listeners::All),
    row(ApiKey::ListOffsets, 1, 11, Listeners::Broker),
    row(ApiKey::Metadata, 0, 13, Listeners::Broker),
    row(ApiKey::OffsetCommit, 2, 10, Listeners::Broker),
    row(ApiKey::OffsetFetch, 1, 10, Listeners::Broker),
    row(ApiKey::FindCoordinator, 0, 6, Listeners::Broker),
    row(ApiKey::JoinGroup, 0, 9, Listeners::Broker),
    row(ApiKey::Heartbeat, 0, 4, Listeners::Broker),
    row(ApiKey::LeaveGroup, 0, 5, Listeners::Broker),
    row(ApiKey::SyncGroup, 0, 5, Listeners::Broker),
    row(ApiKey::DescribeGroups, 0, 6, Listeners::Broker),
    row(ApiKey::ListGroups, 0, 5, Listeners::Broker),
    row(ApiKey::SaslHandshake, 0, 1, Listeners::All),
    row(ApiKey::ApiVersions, 0, 5, Listeners::All),
    row(ApiKey::CreateTopics, 2, 7, Listeners::All),
    row(ApiKey::DeleteTopics, 1, 6, Listeners::All),
    row(ApiKey::DeleteRecords, 0, 2, Listeners::Broker),
    row(ApiKey::InitProducerId, 0, 5, Listeners::Broker),
    row(ApiKey::OffsetForLeaderEpoch, 2, 4, Listeners::Broker),
    row(ApiKey::AddPartitionsToTxn, 0, 5, Listeners::Broker),
    row(ApiKey::AddOffsetsToTxn, 0, 4, Listeners::Broker),
    row(ApiKey::EndTxn, 0, 5, Listeners::Broker),
    row(ApiKey::WriteTxnMarkers, 1, 2, Listeners::Broker),
    row(ApiKey::TxnOffsetCommit, 0, 6, Listeners::Broker),
    row(ApiKey::DescribeAcls, 1, 3, Listeners::All),
    row(ApiKey::CreateAcls, 1, 3, Listeners::All),
    row(ApiKey::DeleteAcls, 1, 3, Listeners::All),
    row(ApiKey::DescribeConfigs, 1, 4, Listeners::All),
    row(ApiKey::AlterConfigs, 0, 2, Listeners::All),
    row(ApiKey::AlterReplicaLogDirs, 1, 2, Listeners::Broker),
    row(ApiKey::DescribeLogDirs, 1, 5, Listeners::Broker),
    row(ApiKey::SaslAuthenticate, 0, 2, Listeners::All),
    row(ApiKey::CreatePartitions, 0, 3, Listeners::All),
    row(ApiKey::CreateDelegationToken, 1, 3, Listeners::All),
    row(ApiKey::RenewDelegationToken, 1, 2, Listeners::All),
    row(ApiKey::ExpireDelegationToken, 1, 2, Listeners::All),
    row(ApiKey::DescribeDelegationToken, 1, 3, Listeners::All),
    row(ApiKey::DeleteGroups, 0, 3, Listeners::Broker),
    row(ApiKey::ElectLeaders, 0, 2, Listeners::All),
    row(ApiKey::IncrementalAlterConfigs, 0, 1, Listeners::All),
    row(ApiKey::AlterPartitionReassignments, 0, 1, Listeners::All),
    row(ApiKey::ListPartitionReassignments, 0, 0, Listeners::All),
    row(ApiKey::OffsetDelete, 0, 0, Listeners::Broker),
    row(ApiKey::DescribeClientQuotas, 0, 1, Listeners::Broker),
    row(ApiKey::AlterClientQuotas, 0, 1, Listeners::All),
    row(ApiKey::DescribeUserScramCredentials, 0, 0, Listeners::All),
    row(ApiKey::AlterUserScramCredentials, 0, 0, Listeners::All),
    row(ApiKey::Vote, 0, 2, Listeners::Controller),
    row(ApiKey::BeginQuorumEpoch, 0, 1, Listeners::Controller),
    row(ApiKey::EndQuorumEpoch, 0, 1, Listeners::Controller),
    row(ApiKey::DescribeQuorum, 0, 2, Listeners::All),
    row(ApiKey::AlterPartition, 2, 3, Listeners::Controller),
    row(ApiKey::UpdateFeatures, 0, 2, Listeners::All),
    row(ApiKey::Envelope, 0, 0, Listeners::Controller),
    row(ApiKey::FetchSnapshot, 0, 1, Listeners::Controller),
    row(ApiKey::DescribeCluster, 0, 2, Listeners::All),
    row(ApiKey::DescribeProducers, 0, 0, Listeners::Broker),
    row(ApiKey::BrokerRegistration, 0, 4, Listeners::Controller),
    row(ApiKey::BrokerHeartbeat, 0, 2, Listeners::Controller),
    row(ApiKey::UnregisterBroker, 0, 0, Listeners::All),
    row(ApiKey::DescribeTransactions, 0, 0, Listeners::Broker),
    row(ApiKey::ListTransactions, 0, 2, Listeners::Broker),
    row(ApiKey::AllocateProducerIds, 0, 0, Listeners::Controller),
    row(ApiKey::ConsumerGroupHeartbeat, 0, 1, Listeners::Broker),
    row(ApiKey::ConsumerGroupDescribe, 0, 1, Listeners::Broker),
    row(ApiKey::ControllerRegistration, 0, 0, Listeners::Controller),
    row(ApiKey::GetTelemetrySubscriptions, 0, 0, Listeners::Broker),
    row(ApiKey::PushTelemetry, 0, 0, Listeners::Broker),
    row(ApiKey::AssignReplicasToDirs, 0, 0, Listeners::Controller),
    row(ApiKey::ListConfigResources, 0, 1, Listeners::Broker),
    row(ApiKey::DescribeTopicPartitions, 0, 0, Listeners::Broker),
    row(ApiKey::ShareGroupHeartbeat, 1, 1, Listeners::Broker),
    row(ApiKey::ShareGroupDescribe, 1, 1, Listeners::Broker),
    row(ApiKey::ShareFetch, 1, 2, Listeners::Broker),
    row(ApiKey::ShareAcknowledge, 1, 2, Listeners::Broker),
    row(ApiKey::AddRaftVoter, 0, 1, Listeners::All),
    row(ApiKey::RemoveRaftVoter, 0, 0, Listeners::All),
    row(ApiKey::UpdateRaftVoter, 0, 0, Listeners::Controller),
    row(ApiKey::InitializeShareGroupState, 0, 0, Listeners::Broker),
    row(ApiKey::ReadShareGroupState, 0, 0, Listeners::Broker),
    row(ApiKey::WriteShareGroupState, 0, 1, Listeners::Broker),
    row(ApiKey::DeleteShareGroupState, 0, 0, Listeners::Broker),
    row(ApiKey::ReadShareGroupStateSummary, 0, 1, Listeners::Broker),
    row(ApiKey::StreamsGroupHeartbeat, 0, 1, Listeners::Broker),
    row(ApiKey::StreamsGroupDescribe, 0, 1, Listeners::Broker),
    row(ApiKey::DescribeShareGroupOffsets, 0, 1, Listeners::Broker),
    row(ApiKey::AlterShareGroupOffsets, 0, 0, Listeners::Broker),
    row(ApiKey::DeleteShareGroupOffsets, 0, 0, Listeners::Broker),
    row(ApiKey::UnregisterController, 0, 0, Listeners::All),
    row(ApiKey::NodeStatus, 0, 0, Listeners::All),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::CATALOGUE;

    #[test]
    fn table_matches_the_versions_of_the_codec() {
        assert_eq!(TABLE.len(), CATALOGUE.len());
        assert!(TABLE.is_sorted_by_key(|row| row.key));
        for entry in CATALOGUE {
            let row = advertised(entry.key).unwrap();
            assert_eq!(row.max, entry.version_max, "{:?}", entry.key);
            assert!(row.serves(entry.version_min), "{:?}", entry.key);
            assert!(!row.serves(entry.version_min - 1), "{:?}", entry.key);
            assert!(!row.serves(entry.version_max + 1), "{:?}", entry.key);
        }
    }

    #[test]
    fn produce_is_advertised_from_version_0() {
        let rows = list(|row| row.key == ApiKey::Produce);
        assert_eq!((rows[0].min_version, rows[0].max_version), (0, 13));
        assert_eq!(rows.len(), 1);
    }
}
