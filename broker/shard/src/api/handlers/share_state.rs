//! The five APIs with which other brokers read and change the state at this broker's share
//! coordinators: Initialize-, Read-, Write- and DeleteShareGroupState, and the summary.

use millrace_net::messages::delete_share_group_state::DeleteShareGroupStateRequest;
use millrace_net::messages::initialize_share_group_state::InitializeShareGroupStateRequest;
use millrace_net::messages::read_share_group_state::ReadShareGroupStateRequest;
use millrace_net::messages::read_share_group_state_summary::ReadShareGroupStateSummaryRequest;
use millrace_net::messages::write_share_group_state::WriteShareGroupStateRequest;
use millrace_net::{ApiKey, ErrorCode};
use millrace_share::StateApi;

use crate::api::Handler;
use crate::api::handlers::gather::Gather;
use crate::api::table::Handled;
use crate::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::coordinators::shares::{WithKnownLosses, share_coordinator_of};
use crate::network::Request;

impl Handler<'_> {
    pub(crate) fn handle_share_state(&mut self, request: &Request) -> Handled {
        self.share_state(request, None)
    }

    /// Serves a request, or fails each of its partitions with `refusal`.
    pub(super) fn share_state(&mut self, request: &Request, refusal: Option<ErrorCode>) -> Handled {
        #[expect(clippy::wildcard_enum_match_arm, reason = "only five APIs have this handler")]
        let serve = match request.to.api {
            ApiKey::InitializeShareGroupState => {
                Self::serve_state::<InitializeShareGroupStateRequest>
            }
            ApiKey::ReadShareGroupState => Self::serve_state::<ReadShareGroupStateRequest>,
            ApiKey::WriteShareGroupState => Self::serve_state::<WriteShareGroupStateRequest>,
            ApiKey::DeleteShareGroupState => Self::serve_state::<DeleteShareGroupStateRequest>,
            _ => Self::serve_state::<ReadShareGroupStateSummaryRequest>,
        };
        serve(self, request, refusal)
    }

    /// Sends each partition to its share coordinator, or fails it with `refusal`, and responds.
    fn serve_state<R: StateApi>(
        &mut self,
        request: &Request,
        refusal: Option<ErrorCode>,
    ) -> Handled {
        let WithKnownLosses::<R> { body, losses } = request.decode()?;

        let mut gather = Gather::default();
        let mut partitions = Vec::new();
        for request in body.into_requests() {
            partitions.push(PartitionId::new(request.key.topic, request.key.partition));
            let coordinator = match refusal {
                Some(error) => Err(error),
                None if losses.is_ahead_of(&self.cx.image, &request.key) => {
                    Err(ErrorCode::CoordinatorLoadInProgress)
                }
                None => {
                    share_coordinator_of(self.cx, &request.key).ok_or(ErrorCode::NotCoordinator)
                }
            };
            match coordinator {
                Ok(id) => gather.add(id, OwnerRequest::ShareState(Box::new(request))),
                Err(error) => {
                    gather.add_result(OwnerResponse::ShareState(Box::new(Err(error.into()))));
                }
            }
        }

        self.gather(&request.to, gather, |handler, to, results| {
            let results = results.filter_map(|response| {
                if let OwnerResponse::ShareState(result) = response { Some(*result) } else { None }
            });
            handler.reply(to, &R::response(partitions.into_iter().zip(results)));
        });
        Ok(())
    }
}
