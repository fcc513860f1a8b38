//! Requests about mirrors, which arrive in a private tagged field of AlterConfigs.

use millrace_authorizer::Operation;
use millrace_mirror::protocol::{self, Action, Response};
use millrace_net::ErrorCode;
use millrace_net::messages::alter_configs::AlterConfigsRequest;

use crate::api::Handler;
use crate::context::{AdminRequest, AdminResponse, Control};
use crate::network::{ReplyTo, Request};

impl Handler<'_> {
    /// Passes an `AlterConfigs` request that carries a mirror action to the active controller.
    pub(super) fn handle_mirror(&mut self, request: &Request, body: &AlterConfigsRequest) {
        let to = &request.to;
        let query = match self.admit_mirror_request(to, body) {
            Ok(query) => query,
            Err((error, reason)) => {
                return self.reply(to, &Response::failed(error, reason).encode());
            }
        };

        // Only an operator's request is forwarded. A broker must address the controller itself.
        if !query.action.is_from_broker() && self.must_forward(request) {
            return self.forward(request);
        }

        let elsewhere = Response::failed(ErrorCode::NotController, "the controller has changed");
        if self.cx.control == Control::Elsewhere {
            return self.reply(to, &elsewhere.encode());
        }

        self.change_metadata(to, AdminRequest::Mirror(Box::new(query)), |handler, to, result| {
            let response = if let AdminResponse::Mirror(response) = result {
                *response
            } else {
                Response::failed(ErrorCode::KafkaStorageError, "the metadata log cannot be written")
            };
            handler.reply(to, &response.encode());
        });
    }

    /// Decodes and authorizes a request about mirrors.
    fn admit_mirror_request(
        &mut self,
        to: &ReplyTo,
        body: &AlterConfigsRequest,
    ) -> Result<protocol::Request, (ErrorCode, String)> {
        // The error gives no details, because a parser's message could quote a password.
        let query = match protocol::Request::decode(body) {
            Some(query) if !body.validate_only => query,
            Some(_) | None => {
                return Err((ErrorCode::InvalidRequest, "the request is malformed".to_owned()));
            }
        };

        #[expect(clippy::wildcard_enum_match_arm, reason = "all others change the mirror")]
        let operation = match query.action {
            Action::Describe => Operation::Describe,
            _ if query.action.is_from_broker() => Operation::ClusterAction,
            _ => Operation::Alter,
        };
        let is_granted = self.network.may_cluster(to.client, operation)
            && (operation != Operation::ClusterAction
                || self.network.admit_node_request(self.cx, self.cx.now.mono, to.client, to.api));
        if !is_granted {
            let reason = format!("this request needs {} on the cluster", operation.name());
            return Err((ErrorCode::ClusterAuthorizationFailed, reason));
        }

        if matches!(query.action, Action::DeleteWithTopics) && !self.cx.settings.deletes_topics {
            let reason = "delete.topic.enable is false".to_owned();
            return Err((ErrorCode::TopicDeletionDisabled, reason));
        }
        Ok(query)
    }
}
