//! Responses for requests that fail authorization as a whole. Each returns
//! CLUSTER_AUTHORIZATION_FAILED in its API's format, without a message; Kafka's message repeats the
//! request.

use millrace_net::messages::describe_client_quotas::DescribeClientQuotasResponse;
use millrace_net::{ApiKey, ErrorCode, Message as _, messages};
use millrace_wire::WireError;

use crate::api::Handler;
use crate::api::handlers::acls::{creations_refused, deletions_refused};
use crate::api::handlers::alter_client_quotas::quotas_response;
use crate::api::handlers::log_dirs::moves_response;
use crate::api::handlers::scram_credentials::users_refused;
use crate::api::handlers::write_txn_markers::markers_response;
use crate::api::table::Handled;
use crate::network::{ReplyTo, Request};

const DENIED: i16 = ErrorCode::ClusterAuthorizationFailed.code();

impl Handler<'_> {
    /// Rejects an unauthorized request. For most inter-broker APIs this closes the connection. A
    /// node that joins with the wrong credentials must learn why its registration is refused.
    pub(crate) fn refuse_unauthorized(&mut self, request: &Request) -> Handled {
        let to = &request.to;
        let denied = || (DENIED, None);

        #[expect(clippy::wildcard_enum_match_arm, reason = "the others have one error code")]
        match to.api {
            ApiKey::CreateAcls => self.reply(to, &creations_refused(&request.decode()?, denied())),
            ApiKey::DeleteAcls => self.reply(to, &deletions_refused(&request.decode()?, denied())),
            ApiKey::AlterClientQuotas => {
                self.reply(to, &quotas_response(request.decode()?, denied));
            }
            ApiKey::AlterUserScramCredentials => {
                self.reply(to, &users_refused(&request.decode()?, DENIED));
            }
            ApiKey::AlterReplicaLogDirs => {
                self.reply(to, &moves_response(request.decode()?, |_, _, _| DENIED));
            }
            ApiKey::WriteTxnMarkers => {
                self.reply(to, &markers_response(&request.decode()?, |_, _, _| DENIED));
            }
            ApiKey::InitializeShareGroupState
            | ApiKey::ReadShareGroupState
            | ApiKey::WriteShareGroupState
            | ApiKey::DeleteShareGroupState
            | ApiKey::ReadShareGroupStateSummary => {
                return self.share_state(request, Some(ErrorCode::ClusterAuthorizationFailed));
            }
            ApiKey::DescribeClientQuotas => {
                let response = DescribeClientQuotasResponse { entries: None, ..Default::default() };
                self.reply(to, &DescribeClientQuotasResponse { error_code: DENIED, ..response });
            }
            ApiKey::Vote
            | ApiKey::BeginQuorumEpoch
            | ApiKey::EndQuorumEpoch
            | ApiKey::UpdateRaftVoter => {
                return Err(WireError::Invalid("the client is not a node"));
            }
            _ => return self.reply_error(to, DENIED),
        }
        Ok(())
    }

    /// Sends a response that has only a top-level error code. Fails for an API that is not listed.
    pub(super) fn reply_error(&mut self, to: &ReplyTo, error_code: i16) -> Handled {
        macro_rules! reply_with_one_of {
            ($($api:ident::$response:ident,)*) => {
                match to.api {
                    $(messages::$api::$response::KEY => {
                        self.reply(to, &messages::$api::$response { error_code, ..Default::default() });
                    })*
                    _ => return Err(WireError::Invalid("the API has no error response")),
                }
            };
        }

        reply_with_one_of!(
            add_raft_voter::AddRaftVoterResponse,
            alter_partition_reassignments::AlterPartitionReassignmentsResponse,
            begin_quorum_epoch::BeginQuorumEpochResponse,
            broker_registration::BrokerRegistrationResponse,
            describe_acls::DescribeAclsResponse,
            describe_cluster::DescribeClusterResponse,
            describe_log_dirs::DescribeLogDirsResponse,
            describe_quorum::DescribeQuorumResponse,
            describe_user_scram_credentials::DescribeUserScramCredentialsResponse,
            elect_leaders::ElectLeadersResponse,
            end_quorum_epoch::EndQuorumEpochResponse,
            fetch::FetchResponse,
            list_config_resources::ListConfigResourcesResponse,
            list_partition_reassignments::ListPartitionReassignmentsResponse,
            remove_raft_voter::RemoveRaftVoterResponse,
            unregister_broker::UnregisterBrokerResponse,
            unregister_controller::UnregisterControllerResponse,
            update_features::UpdateFeaturesResponse,
            update_raft_voter::UpdateRaftVoterResponse,
            vote::VoteResponse,
        );
        Ok(())
    }
}
