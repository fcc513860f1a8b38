//! Responses for requests that fail authorization as a whole. Each returns
//! CLUSTER_AUTHORIZATION_FAILED in its API's format, without a message; Kafka's message repeats the
//! request.

use millrace_net::messages::add_raft_voter::AddRaftVoterResponse;
use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, ResponseEntryData,
};
use millrace_net::messages::alter_partition_reassignments::AlterPartitionReassignmentsResponse;
use millrace_net::messages::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};
use millrace_net::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
    AlterUserScramCredentialsResult,
};
use millrace_net::messages::broker_registration::BrokerRegistrationResponse;
use millrace_net::messages::create_acls::{
    AclCreationResult, CreateAclsRequest, CreateAclsResponse,
};
use millrace_net::messages::delete_acls::{
    DeleteAclsFilterResult, DeleteAclsRequest, DeleteAclsResponse,
};
use millrace_net::messages::describe_acls::DescribeAclsResponse;
use millrace_net::messages::describe_client_quotas::DescribeClientQuotasResponse;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsResponse;
use millrace_net::messages::describe_quorum::DescribeQuorumResponse;
use millrace_net::messages::describe_user_scram_credentials::DescribeUserScramCredentialsResponse;
use millrace_net::messages::elect_leaders::ElectLeadersResponse;
use millrace_net::messages::list_config_resources::ListConfigResourcesResponse;
use millrace_net::messages::list_partition_reassignments::ListPartitionReassignmentsResponse;
use millrace_net::messages::remove_raft_voter::RemoveRaftVoterResponse;
use millrace_net::messages::unregister_broker::UnregisterBrokerResponse;
use millrace_net::messages::unregister_controller::UnregisterControllerResponse;
use millrace_net::messages::update_features::UpdateFeaturesResponse;
use millrace_net::messages::write_txn_markers::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use millrace_net::{ApiKey, ErrorCode};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::network::Request;

const DENIED: i16 = ErrorCode::ClusterAuthorizationFailed.code();

/// Sends a response with a top-level error code.
macro_rules! refuse {
    ($handler:ident, $request:ident, $response:ident) => {{
        let response = $response { error_code: DENIED, ..$response::default() };
        $handler.network.reply($handler.cx, &$request.to, &response);
    }};
}

impl Handler<'_> {
    /// Rejects an unauthorized request. For most inter-broker APIs this closes the connection.
    pub(crate) fn refuse_unauthorized(&mut self, request: &Request) -> Result<(), WireError> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other APIs are inter-broker")]
        match request.to.api {
            ApiKey::DescribeAcls => refuse!(self, request, DescribeAclsResponse),
            ApiKey::DescribeUserScramCredentials => {
                refuse!(self, request, DescribeUserScramCredentialsResponse);
            }
            ApiKey::DescribeLogDirs => refuse!(self, request, DescribeLogDirsResponse),
            ApiKey::DescribeQuorum => refuse!(self, request, DescribeQuorumResponse),
            ApiKey::ListPartitionReassignments => {
                refuse!(self, request, ListPartitionReassignmentsResponse);
            }
            ApiKey::ElectLeaders => refuse!(self, request, ElectLeadersResponse),
            ApiKey::AlterPartitionReassignments => {
                refuse!(self, request, AlterPartitionReassignmentsResponse);
            }
            ApiKey::UpdateFeatures => refuse!(self, request, UpdateFeaturesResponse),
            ApiKey::UnregisterBroker => refuse!(self, request, UnregisterBrokerResponse),
            // A node that joins with the wrong credentials must learn why it is refused.
            ApiKey::BrokerRegistration => {
                refuse!(self, request, BrokerRegistrationResponse);
            }
            ApiKey::AddRaftVoter => refuse!(self, request, AddRaftVoterResponse),
            ApiKey::RemoveRaftVoter => refuse!(self, request, RemoveRaftVoterResponse),
            ApiKey::UnregisterController => {
                refuse!(self, request, UnregisterControllerResponse);
            }
            ApiKey::ListConfigResources => {
                refuse!(self, request, ListConfigResourcesResponse);
            }
            ApiKey::DescribeClientQuotas => {
                let response = DescribeClientQuotasResponse {
                    error_code: DENIED,
                    entries: None,
                    ..DescribeClientQuotasResponse::default()
                };
                self.network.reply(self.cx, &request.to, &response);
            }
            _ => return self.refuse_each(request),
        }
        Ok(())
    }

    /// Rejects an unauthorized request whose response has an error code for each item.
    fn refuse_each(&mut self, request: &Request) -> Result<(), WireError> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other APIs are inter-broker")]
        match request.to.api {
            ApiKey::CreateAcls => {
                let body: CreateAclsRequest = request.decode()?;
                let result = AclCreationResult { error_code: DENIED, error_message: None };
                let results = vec![result; body.creations.len()];
                let response = CreateAclsResponse { results, ..Default::default() };
                self.network.reply(self.cx, &request.to, &response);
            }
            ApiKey::DeleteAcls => {
                let body: DeleteAclsRequest = request.decode()?;
                let result = DeleteAclsFilterResult { error_code: DENIED, ..Default::default() };
                let filter_results = vec![result; body.filters.len()];
                let response = DeleteAclsResponse { filter_results, ..Default::default() };
                self.network.reply(self.cx, &request.to, &response);
            }
            ApiKey::AlterClientQuotas => {
                let body: AlterClientQuotasRequest = request.decode()?;
                let entries = body.entries.into_iter().map(|entry| ResponseEntryData {
                    error_code: DENIED,
                    error_message: None,
                    entity: entry.entity,
                });
                let response =
                    AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() };
                self.network.reply(self.cx, &request.to, &response);
            }
            ApiKey::AlterUserScramCredentials => {
                let body: AlterUserScramCredentialsRequest = request.decode()?;
                let gone = body.deletions.into_iter().map(|it| it.name);
                let users: std::collections::BTreeSet<String> =
                    gone.chain(body.upsertions.into_iter().map(|it| it.name)).collect();
                let results = users.into_iter().map(|user| AlterUserScramCredentialsResult {
                    user,
                    error_code: DENIED,
                    error_message: None,
                });
                let response = AlterUserScramCredentialsResponse {
                    results: results.collect(),
                    ..Default::default()
                };
                self.network.reply(self.cx, &request.to, &response);
            }
            ApiKey::AlterReplicaLogDirs => {
                let response = moves_refused(request.decode()?);
                self.network.reply(self.cx, &request.to, &response);
            }
            ApiKey::WriteTxnMarkers => {
                let response = markers_refused(request.decode()?);
                self.network.reply(self.cx, &request.to, &response);
            }
            _ => {
                return Err(WireError::Invalid(
                    "the client is not authorized for inter-broker APIs",
                ));
            }
        }
        Ok(())
    }
}

fn moves_refused(body: AlterReplicaLogDirsRequest) -> AlterReplicaLogDirsResponse {
    let topics = body.dirs.into_iter().flat_map(|dir| dir.topics);
    let results = topics.map(|topic| AlterReplicaLogDirTopicResult {
        topic_name: topic.name,
        partitions: topic
            .partitions
            .into_iter()
            .map(|partition_index| AlterReplicaLogDirPartitionResult {
                partition_index,
                error_code: DENIED,
            })
            .collect(),
    });
    AlterReplicaLogDirsResponse { results: results.collect(), ..Default::default() }
}

fn markers_refused(body: WriteTxnMarkersRequest) -> WriteTxnMarkersResponse {
    let partition =
        |partition_index| WritableTxnMarkerPartitionResult { partition_index, error_code: DENIED };
    let markers = body.markers.into_iter().map(|marker| WritableTxnMarkerResult {
        producer_id: marker.producer_id,
        topics: marker
            .topics
            .into_iter()
            .map(|topic| WritableTxnMarkerTopicResult {
                name: topic.name,
                partitions: topic.partition_indexes.into_iter().map(partition).collect(),
            })
            .collect(),
    });
    WriteTxnMarkersResponse { markers: markers.collect() }
}
