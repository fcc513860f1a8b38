//! KRaft quorum requests: Vote (versions 0 to 2), BeginQuorumEpoch, EndQuorumEpoch and AddRaftVoter
//! (0 and 1), and RemoveRaftVoter and UpdateRaftVoter (0).
//!
//! Shard 0 runs this node's quorum member and serves these requests, as it serves Fetch and
//! FetchSnapshot for the metadata log. Source: KIP-595, KIP-853, KIP-996.

use millrace_net::ApiKey;
use millrace_quorum::wire::requests::{self, Message};
use millrace_wire::WireError;

use crate::api::Handler;
use crate::api::table::Handled;
use crate::context::MetadataLogRequest;
use crate::network::Request;

impl Handler<'_> {
    /// Decodes the request and sends it to shard 0.
    pub(crate) fn handle_quorum(&mut self, request: &Request) -> Handled {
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

        let query = match requests::read(&self.cx.cluster_id, message) {
            Ok(query) => MetadataLogRequest::Quorum(Box::new(query)),
            // The request is meant for another cluster or another log.
            Err(error) => return self.reply_error(&request.to, error.code()),
        };

        // The quorum builds the response. The closure runs only if it has built none.
        self.request_metadata(&request.to, query, |handler, to, _| {
            handler.end_audit_in_doubt(to);
            handler.network.finish_silently(handler.cx, to);
        });
        Ok(())
    }
}
