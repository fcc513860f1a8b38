//! KRaft quorum requests: Vote (versions 0 to 2), BeginQuorumEpoch, EndQuorumEpoch and AddRaftVoter
//! (0 and 1), and RemoveRaftVoter and UpdateRaftVoter (0).
//!
//! Shard 0 runs this node's quorum member and serves these requests, as it serves Fetch and
//! FetchSnapshot for the metadata log. Source: KIP-595, KIP-853, KIP-996.

use std::sync::Arc;

use millrace_net::messages::add_raft_voter::AddRaftVoterResponse;
use millrace_net::messages::begin_quorum_epoch::BeginQuorumEpochResponse;
use millrace_net::messages::end_quorum_epoch::EndQuorumEpochResponse;
use millrace_net::messages::remove_raft_voter::RemoveRaftVoterResponse;
use millrace_net::messages::update_raft_voter::UpdateRaftVoterResponse;
use millrace_net::messages::vote::VoteResponse;
use millrace_net::{ApiKey, ErrorCode};
use millrace_quorum::wire::requests::{self, Message};
use millrace_quorum::wire::responses;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::fetch_metadata::Waiting;
use crate::shard::context::{MetadataLogRequest, Said};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    /// Decodes the request and sends it to shard 0.
    pub(crate) fn handle_quorum(&mut self, request: &Request) -> Result<(), WireError> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "only quorum APIs are dispatched here")]
        let message = match request.to.api {
            ApiKey::Vote => Message::Vote(request.decode()?),
            ApiKey::BeginQuorumEpoch => Message::BeginQuorumEpoch(request.decode()?),
            ApiKey::EndQuorumEpoch => Message::EndQuorumEpoch(request.decode()?),
            ApiKey::AddRaftVoter => Message::AddRaftVoter(request.decode()?),
            ApiKey::RemoveRaftVoter => Message::RemoveRaftVoter(request.decode()?),
            ApiKey::UpdateRaftVoter => Message::UpdateRaftVoter(request.decode()?),
            _ => return Err(WireError::Invalid("not a quorum request")),
        };
        match requests::read(&Arc::clone(&self.cx.cluster_id), message) {
            Ok(requested) => {
                self.request_metadata(
                    Waiting::Vote(request.to),
                    MetadataLogRequest::Quorum(Box::new(requested)),
                );
            }
            Err(error) => self.refuse_quorum(&request.to, error),
        }
        Ok(())
    }

    /// Rejects a request that is meant for another cluster or another log.
    fn refuse_quorum(&mut self, to: &ReplyTo, error: ErrorCode) {
        let error_code = error.code();
        self.network.reply_with(self.cx, to, |writer, version| {
            #[expect(clippy::wildcard_enum_match_arm, reason = "only UpdateRaftVoter remains")]
            match to.api {
                ApiKey::Vote => {
                    VoteResponse { error_code, ..Default::default() }.encode(writer, version);
                }
                ApiKey::BeginQuorumEpoch => {
                    let response = BeginQuorumEpochResponse { error_code, ..Default::default() };
                    response.encode(writer, version);
                }
                ApiKey::EndQuorumEpoch => {
                    let response = EndQuorumEpochResponse { error_code, ..Default::default() };
                    response.encode(writer, version);
                }
                ApiKey::AddRaftVoter => {
                    let response = AddRaftVoterResponse { error_code, ..Default::default() };
                    response.encode(writer, version);
                }
                ApiKey::RemoveRaftVoter => {
                    let response = RemoveRaftVoterResponse { error_code, ..Default::default() };
                    response.encode(writer, version);
                }
                _ => {
                    let response = UpdateRaftVoterResponse { error_code, ..Default::default() };
                    response.encode(writer, version);
                }
            }
        });
    }

    /// Encodes and sends the quorum's response.
    pub(super) fn reply_said(&mut self, to: &ReplyTo, said: Said) {
        let Said { known, response, content } = said;
        self.network.reply_with(self.cx, to, |writer, version| {
            responses::write(writer, (to.api, version), (&known, &response), content);
        });
    }
}
