//! The API table: one row for each API that the broker serves and advertises.
//!
//! The versions and the listener type of an API come from its schema.

use millrace_authorizer::Operation;
use millrace_net::ApiKey;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::network::{Need, Request};

/// When an API is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum When {
    /// Requests wait until startup is complete.
    Serving,
    /// The API is also served during startup and shutdown, because the quorum needs it to elect a
    /// controller and to register brokers.
    Always,
}

/// Which node serves an API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Routing {
    /// The node that receives the request serves it.
    Local,
    /// A broker forwards the request to the active controller.
    Forwarded,
    /// The handler validates the request and then forwards it. The controller relies on the broker
    /// to check how the client authenticated and whether a configuration is valid.
    Validated,
}

#[derive(Clone, Copy)]
pub(super) struct Row {
    pub handler: fn(&mut Handler<'_>, &Request) -> Result<(), WireError>,
    /// The permission that is checked before the handler runs.
    pub need: Need,
    pub routing: Routing,
    pub when: When,
}

impl Row {
    pub(super) const fn is_forwarded(self) -> bool {
        matches!(self.routing, Routing::Forwarded | Routing::Validated)
    }
}

macro_rules! table {
    ($($key:ident => $handler:ident, $need:ident $(($($operation:ident),+))?, $routing:ident, $when:ident;)*) => {
        /// The APIs of the table, in the order of their keys.
        pub(crate) const HANDLED: &[ApiKey] = &[$(ApiKey::$key),*];

        /// The row of an API, or `None` if the broker does not serve it.
        pub(super) const fn row(key: ApiKey) -> Option<&'static Row> {
            match key {
                $(ApiKey::$key => Some(&Row {
                    handler: |handler, request| handler.$handler(request),
                    need: Need::$need $(($(Operation::$operation),+))?,
                    routing: Routing::$routing,
                    when: When::$when,
                }),)*
                _ => None,
            }
        }
    };
}

// The permissions are those of Apache Kafka's KafkaApis and ControllerApis.
table! {
    Produce => handle_produce, Own, Local, Serving;
    Fetch => handle_fetch, Own, Local, Serving;
    ListOffsets => handle_list_offsets, Own, Local, Serving;
    Metadata => handle_metadata, Own, Local, Serving;
    OffsetCommit => handle_offset_commit, Own, Local, Serving;
    OffsetFetch => handle_offset_fetch, Own, Local, Serving;
    FindCoordinator => handle_find_coordinator, Own, Local, Serving;
    JoinGroup => handle_join_group, Own, Local, Serving;
    Heartbeat => handle_heartbeat, Own, Local, Serving;
    LeaveGroup => handle_leave_group, Own, Local, Serving;
    SyncGroup => handle_sync_group, Own, Local, Serving;
    DescribeGroups => handle_describe_groups, Own, Local, Serving;
    ListGroups => handle_list_groups, Own, Local, Serving;
    SaslHandshake => handle_sasl_handshake, Own, Local, Always;
    ApiVersions => handle_api_versions, Own, Local, Always;
    CreateTopics => handle_create_topics, Own, Forwarded, Serving;
    DeleteTopics => handle_delete_topics, Own, Forwarded, Serving;
    DeleteRecords => handle_delete_records, Own, Local, Serving;
    InitProducerId => handle_init_producer_id, Own, Local, Serving;
    OffsetForLeaderEpoch => handle_offset_for_leader_epoch, Own, Local, Serving;
    AddPartitionsToTxn => handle_add_partitions_to_txn, Own, Local, Serving;
    AddOffsetsToTxn => handle_add_offsets_to_txn, Own, Local, Serving;
    EndTxn => handle_end_txn, Own, Local, Serving;
    WriteTxnMarkers => handle_write_txn_markers, Either(Alter, ClusterAction), Local, Serving;
    TxnOffsetCommit => handle_txn_offset_commit, Own, Local, Serving;
    DescribeAcls => handle_describe_acls, Cluster(Describe), Local, Serving;
    CreateAcls => handle_create_acls, Cluster(Alter), Forwarded, Serving;
    DeleteAcls => handle_delete_acls, Cluster(Alter), Forwarded, Serving;
    DescribeConfigs => handle_describe_configs, Own, Local, Serving;
    AlterConfigs => handle_alter_configs, Own, Validated, Serving;
    AlterReplicaLogDirs => handle_alter_replica_log_dirs, Cluster(Alter), Local, Serving;
    DescribeLogDirs => handle_describe_log_dirs, Cluster(Describe), Local, Serving;
    SaslAuthenticate => handle_sasl_authenticate, Own, Local, Always;
    CreatePartitions => handle_create_partitions, Own, Forwarded, Serving;
    CreateDelegationToken => handle_create_delegation_token, Own, Validated, Serving;
    RenewDelegationToken => handle_renew_delegation_token, Own, Validated, Serving;
    ExpireDelegationToken => handle_expire_delegation_token, Own, Validated, Serving;
    DescribeDelegationToken => handle_describe_delegation_token, Own, Local, Serving;
    DeleteGroups => handle_delete_groups, Own, Local, Serving;
    ElectLeaders => handle_elect_leaders, Cluster(Alter), Forwarded, Serving;
    IncrementalAlterConfigs => handle_incremental_alter_configs, Own, Validated, Serving;
    AlterPartitionReassignments => handle_alter_partition_reassignments, Cluster(Alter), Forwarded, Serving;
    ListPartitionReassignments => handle_list_partition_reassignments, Cluster(Describe), Forwarded, Serving;
    OffsetDelete => handle_offset_delete, Own, Local, Serving;
    DescribeClientQuotas => handle_describe_client_quotas, Cluster(DescribeConfigs), Local, Serving;
    AlterClientQuotas => handle_alter_client_quotas, Cluster(AlterConfigs), Forwarded, Serving;
    DescribeUserScramCredentials => handle_describe_user_scram_credentials, Cluster(Describe), Local, Serving;
    AlterUserScramCredentials => handle_alter_user_scram_credentials, Cluster(Alter), Forwarded, Serving;
    Vote => handle_quorum, Cluster(ClusterAction), Local, Always;
    BeginQuorumEpoch => handle_quorum, Cluster(ClusterAction), Local, Always;
    EndQuorumEpoch => handle_quorum, Cluster(ClusterAction), Local, Always;
    DescribeQuorum => handle_describe_quorum, Cluster(Describe), Forwarded, Serving;
    AlterPartition => handle_alter_partition, Cluster(ClusterAction), Local, Always;
    UpdateFeatures => handle_update_features, Cluster(Alter), Forwarded, Serving;
    Envelope => handle_envelope, Cluster(ClusterAction), Local, Serving;
    FetchSnapshot => handle_fetch_snapshot, Cluster(ClusterAction), Local, Always;
    DescribeCluster => handle_describe_cluster, Own, Local, Serving;
    DescribeProducers => handle_describe_producers, Own, Local, Serving;
    BrokerRegistration => handle_broker_registration, Cluster(ClusterAction), Local, Always;
    BrokerHeartbeat => handle_broker_heartbeat, Cluster(ClusterAction), Local, Always;
    UnregisterBroker => handle_unregister_broker, Cluster(Alter), Forwarded, Serving;
    DescribeTransactions => handle_describe_transactions, Own, Local, Serving;
    ListTransactions => handle_list_transactions, Own, Local, Serving;
    AllocateProducerIds => handle_allocate_producer_ids, Cluster(ClusterAction), Local, Always;
    ConsumerGroupHeartbeat => handle_consumer_group_heartbeat, Own, Local, Serving;
    ConsumerGroupDescribe => handle_consumer_group_describe, Own, Local, Serving;
    ControllerRegistration => handle_controller_registration, Cluster(ClusterAction), Local, Always;
    AssignReplicasToDirs => handle_assign_replicas_to_dirs, Cluster(ClusterAction), Local, Always;
    ListConfigResources => handle_list_config_resources, Cluster(DescribeConfigs), Local, Serving;
    DescribeTopicPartitions => handle_describe_topic_partitions, Own, Local, Serving;
    AddRaftVoter => handle_quorum, Either(Alter, ClusterAction), Forwarded, Always;
    RemoveRaftVoter => handle_quorum, Either(Alter, ClusterAction), Forwarded, Serving;
    UpdateRaftVoter => handle_quorum, Cluster(ClusterAction), Local, Always;
    UnregisterController => handle_unregister_controller, Cluster(Alter), Forwarded, Serving;
}

#[cfg(test)]
mod tests {
    use millrace_net::api_versions::{Listeners, advertised};

    use super::*;

    #[test]
    fn protocol_md_lists_what_is_served() {
        let document = include_str!("../../../docs/PROTOCOL.md");
        let reported: Vec<String> = document
            .lines()
            .skip_while(|line| !line.starts_with("| API | Key |"))
            .skip(2)
            .take_while(|line| line.starts_with('|'))
            .map(|line| line.split('|').take(4).collect::<Vec<_>>().join("|"))
            .collect();
        let served: Vec<String> = HANDLED
            .iter()
            .map(|key| {
                let row = advertised(*key).expect("what is handled is in the table");
                format!("| {key:?} | {} | {}–{} ", key.code(), row.min, row.max)
            })
            .collect();
        assert_eq!(reported, served);
    }

    #[test]
    fn access_md_states_the_listener_and_the_cluster_acl_of_every_api() {
        let document = include_str!("../../../docs/ACCESS.md");
        for key in HANDLED {
            let row = document.lines().find(|line| line.starts_with(&format!("| {key:?} |")));
            let cells: Vec<_> =
                row.expect("a row for each API").split('|').map(str::trim).collect();
            let listener = match advertised(*key).unwrap().listeners {
                Listeners::Broker => "broker",
                Listeners::All => "all",
                Listeners::Controller => "node",
            };
            let acl = match super::row(*key).unwrap().need {
                Need::Own => None,
                Need::Cluster(one) => Some(one.name().to_owned()),
                Need::Either(one, other) => Some(format!("{} or {}", one.name(), other.name())),
            };
            let stated = (cells[2], cells[4].strip_prefix("cluster: "));
            assert_eq!(stated, (listener, acl.as_deref()), "{key:?}");
        }
    }
}
