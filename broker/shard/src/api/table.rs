//! The API table: one row for each API that the broker serves and advertises.
//!
//! The versions and the listener type of an API come from its schema.

use millrace_authorizer::Operation;
use millrace_net::ApiKey;
use millrace_wire::WireError;

use crate::api::Handler;
use crate::api::audit::is_audited;
use crate::network::{Need, ReplyTo, Request};

/// An error means that the request is malformed, and closes its connection.
pub(crate) type Handled = Result<(), WireError>;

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
    pub handler: fn(&mut Handler<'_>, &Request) -> Handled,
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

/// Calls a handler that takes the decoded body of its request.
fn decoded<'a, R: millrace_net::Request>(
    handler: &mut Handler<'a>,
    request: &Request,
    handle: impl FnOnce(&mut Handler<'a>, &ReplyTo, R),
) -> Handled {
    request.decode().map(|body| handle(handler, &request.to, body))
}

/// Calls a handler that parses or forwards the frame itself, or may find the request malformed.
fn raw<'a>(
    handler: &mut Handler<'a>,
    request: &Request,
    handle: impl FnOnce(&mut Handler<'a>, &Request) -> Handled,
) -> Handled {
    handle(handler, request)
}

macro_rules! table {
    ($($key:ident => $call:ident($handler:ident), $need:ident $(($($operation:ident),+))?, $routing:ident, $when:ident;)*) => {
        /// The APIs of the table, in the order of their keys.
        pub const HANDLED: &[ApiKey] = &[$(ApiKey::$key),*];

        /// The row of an API, or `None` if the broker does not serve it.
        pub(super) const fn row(key: ApiKey) -> Option<&'static Row> {
            match key {
                $(ApiKey::$key => Some(&Row {
                    handler: |handler, request| {
                        if const { is_audited(ApiKey::$key) } {
                            handler.begin_audit(request);
                            $call(handler, request, Handler::$handler)
                                .inspect_err(|_| handler.cancel_audit(&request.to))
                        } else {
                            $call(handler, request, Handler::$handler)
                        }
                    },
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
    Produce => raw(handle_produce), Own, Local, Serving;
    Fetch => raw(handle_fetch), Own, Local, Serving;
    ListOffsets => decoded(list_offsets), Own, Local, Serving;
    Metadata => raw(handle_metadata), Own, Local, Serving;
    OffsetCommit => decoded(offset_commit), Own, Local, Serving;
    OffsetFetch => decoded(offset_fetch), Own, Local, Serving;
    FindCoordinator => decoded(find_coordinator), Own, Local, Serving;
    JoinGroup => decoded(join_group), Own, Local, Serving;
    Heartbeat => decoded(heartbeat), Own, Local, Serving;
    LeaveGroup => decoded(leave_group), Own, Local, Serving;
    SyncGroup => decoded(sync_group), Own, Local, Serving;
    DescribeGroups => decoded(describe_groups), Own, Local, Serving;
    ListGroups => decoded(list_groups), Own, Local, Serving;
    SaslHandshake => raw(handle_sasl_handshake), Own, Local, Always;
    ApiVersions => raw(handle_api_versions), Own, Local, Always;
    CreateTopics => decoded(create_topics), Own, Forwarded, Serving;
    DeleteTopics => decoded(delete_topics), Own, Forwarded, Serving;
    DeleteRecords => decoded(delete_records), Own, Local, Serving;
    InitProducerId => decoded(init_producer_id), Own, Local, Serving;
    OffsetForLeaderEpoch => decoded(offset_for_leader_epoch), Own, Local, Serving;
    AddPartitionsToTxn => decoded(add_partitions_to_txn), Own, Local, Serving;
    AddOffsetsToTxn => decoded(add_offsets_to_txn), Own, Local, Serving;
    EndTxn => decoded(end_txn), Own, Local, Serving;
    WriteTxnMarkers => decoded(write_txn_markers), Either(Alter, ClusterAction), Local, Serving;
    TxnOffsetCommit => decoded(txn_offset_commit), Own, Local, Serving;
    DescribeAcls => raw(handle_describe_acls), Cluster(Describe), Local, Serving;
    CreateAcls => raw(handle_create_acls), Cluster(Alter), Forwarded, Serving;
    DeleteAcls => raw(handle_delete_acls), Cluster(Alter), Forwarded, Serving;
    DescribeConfigs => decoded(describe_configs), Own, Local, Serving;
    AlterConfigs => raw(handle_alter_configs), Own, Validated, Serving;
    AlterReplicaLogDirs => decoded(alter_replica_log_dirs), Cluster(Alter), Local, Serving;
    DescribeLogDirs => decoded(describe_log_dirs), Cluster(Describe), Local, Serving;
    SaslAuthenticate => decoded(sasl_authenticate), Own, Local, Always;
    CreatePartitions => decoded(create_partitions), Own, Forwarded, Serving;
    CreateDelegationToken => raw(handle_create_delegation_token), Own, Validated, Serving;
    RenewDelegationToken => raw(handle_renew_delegation_token), Own, Validated, Serving;
    ExpireDelegationToken => raw(handle_expire_delegation_token), Own, Validated, Serving;
    DescribeDelegationToken => decoded(describe_delegation_token), Own, Local, Serving;
    DeleteGroups => decoded(delete_groups), Own, Local, Serving;
    ElectLeaders => decoded(elect_leaders), Cluster(Alter), Forwarded, Serving;
    IncrementalAlterConfigs => raw(handle_incremental_alter_configs), Own, Validated, Serving;
    AlterPartitionReassignments => decoded(alter_partition_reassignments), Cluster(Alter), Forwarded, Serving;
    ListPartitionReassignments => decoded(list_partition_reassignments), Cluster(Describe), Forwarded, Serving;
    OffsetDelete => decoded(offset_delete), Own, Local, Serving;
    DescribeClientQuotas => decoded(describe_client_quotas), Cluster(DescribeConfigs), Local, Serving;
    AlterClientQuotas => decoded(alter_client_quotas), Cluster(AlterConfigs), Forwarded, Serving;
    DescribeUserScramCredentials => decoded(describe_user_scram_credentials), Cluster(Describe), Local, Serving;
    AlterUserScramCredentials => decoded(alter_user_scram_credentials), Cluster(Alter), Forwarded, Serving;
    Vote => raw(handle_quorum), Cluster(ClusterAction), Local, Always;
    BeginQuorumEpoch => raw(handle_quorum), Cluster(ClusterAction), Local, Always;
    EndQuorumEpoch => raw(handle_quorum), Cluster(ClusterAction), Local, Always;
    DescribeQuorum => decoded(describe_quorum), Cluster(Describe), Forwarded, Serving;
    AlterPartition => decoded(alter_partition), Cluster(ClusterAction), Local, Always;
    UpdateFeatures => decoded(update_features), Cluster(Alter), Forwarded, Serving;
    Envelope => raw(handle_envelope), Cluster(ClusterAction), Local, Serving;
    FetchSnapshot => decoded(fetch_snapshot), Cluster(ClusterAction), Local, Always;
    DescribeCluster => decoded(describe_cluster), Own, Local, Serving;
    DescribeProducers => decoded(describe_producers), Own, Local, Serving;
    BrokerRegistration => decoded(broker_registration), Cluster(ClusterAction), Local, Always;
    BrokerHeartbeat => decoded(broker_heartbeat), Cluster(ClusterAction), Local, Always;
    UnregisterBroker => decoded(unregister_broker), Cluster(Alter), Forwarded, Serving;
    DescribeTransactions => decoded(describe_transactions), Own, Local, Serving;
    ListTransactions => decoded(list_transactions), Own, Local, Serving;
    AllocateProducerIds => decoded(allocate_producer_ids), Cluster(ClusterAction), Local, Always;
    ConsumerGroupHeartbeat => decoded(consumer_group_heartbeat), Own, Local, Serving;
    ConsumerGroupDescribe => decoded(consumer_group_describe), Own, Local, Serving;
    ControllerRegistration => decoded(controller_registration), Cluster(ClusterAction), Local, Always;
    GetTelemetrySubscriptions => decoded(get_telemetry_subscriptions), Own, Local, Serving;
    PushTelemetry => decoded(push_telemetry), Own, Local, Serving;
    AssignReplicasToDirs => decoded(assign_replicas_to_dirs), Cluster(ClusterAction), Local, Always;
    ListConfigResources => decoded(list_config_resources), Cluster(DescribeConfigs), Local, Serving;
    DescribeTopicPartitions => decoded(describe_topic_partitions), Own, Local, Serving;
    ShareGroupHeartbeat => decoded(share_group_heartbeat), Own, Local, Serving;
    ShareGroupDescribe => decoded(share_group_describe), Own, Local, Serving;
    ShareFetch => raw(handle_share_fetch), Own, Local, Serving;
    ShareAcknowledge => raw(handle_share_fetch), Own, Local, Serving;
    AddRaftVoter => raw(handle_quorum), Either(Alter, ClusterAction), Forwarded, Always;
    RemoveRaftVoter => raw(handle_quorum), Either(Alter, ClusterAction), Forwarded, Serving;
    UpdateRaftVoter => raw(handle_quorum), Cluster(ClusterAction), Local, Always;
    InitializeShareGroupState => raw(handle_share_state), Cluster(ClusterAction), Local, Serving;
    ReadShareGroupState => raw(handle_share_state), Cluster(ClusterAction), Local, Serving;
    WriteShareGroupState => raw(handle_share_state), Cluster(ClusterAction), Local, Serving;
    DeleteShareGroupState => raw(handle_share_state), Cluster(ClusterAction), Local, Serving;
    ReadShareGroupStateSummary => raw(handle_share_state), Cluster(ClusterAction), Local, Serving;
    StreamsGroupHeartbeat => decoded(streams_group_heartbeat), Own, Local, Serving;
    StreamsGroupDescribe => decoded(streams_group_describe), Own, Local, Serving;
    DescribeShareGroupOffsets => decoded(describe_share_group_offsets), Own, Local, Serving;
    AlterShareGroupOffsets => decoded(alter_share_group_offsets), Own, Local, Serving;
    DeleteShareGroupOffsets => decoded(delete_share_group_offsets), Own, Local, Serving;
    UnregisterController => decoded(unregister_controller), Cluster(Alter), Forwarded, Serving;
    NodeStatus => decoded(node_status), Own, Local, Always;
}

#[cfg(test)]
mod tests {
    use millrace_net::api_versions::{Listeners, advertised};

    use super::*;

    #[test]
    fn protocol_md_lists_what_is_served() {
        let document = include_str!("../../../../docs/PROTOCOL.md");
        let documented: Vec<String> = document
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

        assert_eq!(documented, served);
    }

    #[test]
    fn every_administrative_api_is_audited_and_documented() {
        let verbs =
            ["Alter", "Create", "Delete", "Elect", "Expire", "Remove", "Renew", "Unregister"];
        let document = include_str!("../../../../docs/LOGGING.md");

        for &key in HANDLED {
            let row = row(key).unwrap();
            let name = key.name();
            let is_read = name.starts_with("Describe") || name.starts_with("List");
            let is_for_nodes = matches!(row.need, Need::Cluster(Operation::ClusterAction));
            let is_change = row.is_forwarded() || verbs.iter().any(|verb| name.contains(verb));

            assert!(is_audited(key) || !is_change || is_read || is_for_nodes, "{name}");
            assert!(!is_audited(key) || document.contains(name), "{name}");
        }
    }

    #[test]
    fn access_md_states_the_listener_and_the_cluster_acl_of_every_api() {
        let document = include_str!("../../../../docs/ACCESS.md");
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
