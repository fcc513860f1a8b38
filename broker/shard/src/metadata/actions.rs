//! Passes requests, completions and timers to this node's controller, and executes its actions.

use std::sync::Arc;

use millrace_engine::Log;
use millrace_io::Completion;
use millrace_io::ticket::Ticket;
use millrace_net::quota::QuotaKind;
use millrace_replication::Image;
use millrace_replication::image::QuotaEntity;
use millrace_wire::Uuid;

use crate::context::{AdminRequest, Charge, MessageBatch, TokenOwner};
use crate::metadata::controller::{Controller, ControllerAction, PendingResponse, Registration};
use crate::metadata::{Metadata, MetadataMut, MetadataNotice, Timer};
use crate::network::update_rules;

impl Metadata {
    /// The metadata log of a controller that has no quorum.
    pub(super) fn standalone_log(&self) -> Option<&Log> {
        self.controller.as_ref()?.log()
    }

    pub(crate) fn is_closing_metadata_log(&self) -> bool {
        self.controller
            .as_ref()
            .is_some_and(|controller| !controller.is_elected() && !controller.is_closed())
    }
}

impl MetadataMut<'_> {
    /// Passes a request to the local controller, or to the remote one if this node has none.
    pub(crate) fn on_admin_request(
        &mut self,
        ticket: Ticket,
        request: AdminRequest,
        charge: Option<Charge>,
    ) {
        // A request that failed to raise `kraft.version` has already received its error.
        if !self.maybe_raise_kraft_version(ticket, &request) {
            return;
        }

        let quorum_log = self.state.quorum_log();
        let is_in_doubt =
            quorum_log.is_some_and(|log| log.quorum().is_lead_in_doubt(self.cx.now.mono));
        if let Some(controller) = &mut self.state.controller {
            controller.is_in_doubt = is_in_doubt;
            controller.set_own_full_dirs(self.cx.full_dirs());
            controller.request(self.cx.now, &mut self.cx.ops, ticket, request, charge);
            self.execute_actions();
        } else {
            self.on_own_request(ticket, request);
        }
    }

    /// Executes the controller's pending actions and resets its timer.
    pub(super) fn execute_actions(&mut self) {
        let actions = self.state.controller.as_mut().map_or_default(Controller::take_actions);
        for action in actions {
            self.execute(action);
        }

        // A quorum serves the observers and runs the log's timer itself.
        if self.state.has_quorum() {
            return;
        }

        self.serve_observers();
        let deadline = self.state.standalone_log().and_then(Log::next_deadline);
        // A deadline that is already due would make the timer loop run forever.
        let deadline = deadline.map(|deadline| deadline.max(self.cx.now.mono.plus_ms(1)));
        self.state.deadlines.reset(
            &mut self.state.controller_deadline,
            deadline,
            Timer::Controller,
        );
    }

    pub(super) fn execute(&mut self, action: ControllerAction) {
        match action {
            ControllerAction::Response(PendingResponse { ticket, response, wait_ms }) => {
                let spent =
                    || self.state.controller.as_mut().map_or_default(Controller::take_totals);
                self.network.record_mutations(self.cx.now.mono, spent);
                self.cx.respond_admin(ticket, response, wait_ms);
            }
            ControllerAction::Publish(image, delta) => {
                self.cx.send_all(|| MetadataNotice::Image(Arc::clone(&image), Arc::clone(&delta)));
            }
            ControllerAction::Append(batch, offset) => self.append_to_quorum(&batch, offset),
            ControllerAction::ReadReady(ticket, outcome) => {
                self.on_observer_read_ready(ticket, outcome);
            }
            ControllerAction::Registered => self.cx.send_all(|| MetadataNotice::Serve),
            ControllerAction::Watch => self.watch_sessions(),
            ControllerAction::Leave => self.leave(),
            ControllerAction::End(reason) => {
                // The other shards exit as if killed, because no orderly shutdown can follow.
                self.cx.fail_all(reason);
            }
        }
    }

    /// Gives a single node's controller the metadata log that startup has replayed.
    pub(crate) fn begin_controller(&mut self, log: Log, image: Arc<Image>) {
        if let Some(controller) = &mut self.state.controller {
            controller.begin(log, image);
        }
    }

    /// Registers the broker, once the partitions of all shards are open.
    pub(crate) fn register_broker(&mut self, registration: Registration) {
        if self.state.member.is_some() {
            return self.join_cluster(registration);
        }
        if let Some(controller) = &mut self.state.controller {
            controller.register(self.cx.now, &mut self.cx.ops, registration);
        }
        self.execute_actions();
    }

    /// Updates the log directories in which a single node's controller places new partitions.
    pub(crate) fn register_again(&mut self, directories: Vec<Uuid>) {
        if self.state.member.is_none()
            && let Some(controller) = &mut self.state.controller
        {
            controller.register_again(directories);
        }
    }

    /// Takes the controller mutation quotas of the `changed` entities from the image.
    pub(crate) fn update_mutation_quotas(&mut self, changed: &[QuotaEntity]) {
        if let Some(controller) = &mut self.state.controller {
            controller.change_mutation_rules(|rules| {
                update_rules(rules, QuotaKind::Mutation, &self.cx.image, changed)
            });
        }
    }

    /// Handles a shard's report that it has applied the latest image.
    pub(crate) fn on_applied(&mut self) {
        if self.state.member.is_some() {
            self.on_metadata_applied();
        } else if let Some(controller) = &mut self.state.controller {
            controller.on_applied(self.cx.now, &mut self.cx.ops);
            self.execute_actions();
        }
        self.report_lease();
    }

    /// Handles the completion of an operation on the metadata log, its snapshots or `quorum-state`.
    pub(crate) fn on_controller_completion(
        &mut self,
        owner: TokenOwner,
        completion: Completion<MessageBatch>,
    ) {
        if !self.state.has_quorum() && owner != TokenOwner::Quorum {
            if let Some(controller) = &mut self.state.controller {
                controller.on_completion(self.cx.now, completion, &mut self.cx.ops);
            }
            self.execute_actions();
        } else if owner != TokenOwner::Controller {
            // A standalone controller's I/O may complete after the quorum has adopted its log.
            self.on_quorum_completion(completion);
        }
    }

    pub(super) fn on_controller_due(&mut self) {
        self.state.controller_deadline = None;
        if let Some(controller) = &mut self.state.controller
            && !controller.is_elected()
        {
            controller.on_timer(self.cx.now, &mut self.cx.ops);
        }
        self.execute_actions();
    }

    /// Closes a single node's metadata log. A quorum's log stays open, because other nodes may
    /// need its records until the process ends.
    pub(crate) fn close_metadata_log(&mut self) {
        if let Some(controller) = &mut self.state.controller {
            controller.close_log(self.cx.now, &mut self.cx.ops);
        }
    }
}
