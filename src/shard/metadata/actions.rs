//! Passes requests, completions and timers to this node's controller, and executes its actions.

use std::sync::Arc;

use millrace_engine::Log;
use millrace_io::Completion;
use millrace_io::ticket::Ticket;
use millrace_net::quota::QuotaKind;
use millrace_replication::Image;
use millrace_wire::Uuid;

use crate::shard::context::{
    AdminRequest, CONTROLLER_OWNER, Charge, Context, MessageBatch, QUORUM_OWNER,
};
use crate::shard::metadata::controller::{Controller, ControllerAction, Registration};
use crate::shard::metadata::{Metadata, MetadataNotice, Timer};
use crate::shard::network::{Network, rules};

impl Metadata {
    pub(crate) fn on_admin_request(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        ticket: Ticket,
        request: (AdminRequest, Option<Charge>),
    ) {
        if !self.maybe_raise_kraft_version(cx, network, ticket, &request.0) {
            return;
        }
        if let Some(controller) = &mut self.controller {
            controller.request(cx.now, &mut cx.ops, ticket, request);
            self.execute_actions(cx, network);
        } else {
            self.on_own_request(cx, network, ticket, request.0);
        }
    }

    /// Executes the controller's pending actions and resets its timer.
    pub(super) fn execute_actions(&mut self, cx: &mut Context, network: &mut Network) {
        let actions = self.controller.as_mut().map(Controller::take_actions).unwrap_or_default();
        for action in actions {
            self.execute(cx, network, action);
        }
        if self.has_quorum() {
            return;
        }
        self.serve_observers(cx);
        let log = self.controller.as_mut().and_then(Controller::log_mut);
        let deadline = log.and_then(|log| log.next_deadline());
        // A deadline that is already due would make the timer loop run forever.
        let deadline = deadline.map(|at| at.max(cx.now.mono.plus_ms(1)));
        self.deadlines.reset(&mut self.controller_deadline, deadline, Timer::Controller);
    }

    pub(super) fn execute(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        action: ControllerAction,
    ) {
        match action {
            ControllerAction::Response((ticket, response, wait_ms)) => {
                let spent =
                    || self.controller.as_mut().map(Controller::take_spent).unwrap_or_default();
                network.note_mutations(cx.now.mono, spent);
                cx.respond_admin(ticket, response, wait_ms);
            }
            ControllerAction::Publish(image, delta) => {
                cx.send_all(|| MetadataNotice::Image(Arc::clone(&image), Arc::clone(&delta)));
            }
            ControllerAction::Append(batch, offset) => {
                self.append_to_quorum(cx, network, &batch, offset);
            }
            ControllerAction::Found(ticket, outcome) => self.on_metadata_found(cx, ticket, outcome),
            ControllerAction::Registered => {
                cx.send_all(|| MetadataNotice::Serve);
            }
            ControllerAction::Watch => self.watch_sessions(cx),
            ControllerAction::Leave => self.leave(cx, network),
            ControllerAction::End(reason) => {
                // The other shards exit as if killed, because no orderly shutdown can follow.
                cx.fail_all(reason);
            }
        }
    }

    /// Gives a single node's controller the metadata log that startup has replayed.
    pub(crate) fn begin_controller(&mut self, log: Log, image: Arc<Image>) {
        if let Some(controller) = &mut self.controller {
            controller.begin(log, image);
        }
    }

    /// Registers the broker, once the partitions of all shards are open.
    pub(crate) fn register_broker(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        registration: Registration,
    ) {
        if self.member.is_some() {
            return self.join_cluster(cx, network, registration);
        }
        if let Some(controller) = &mut self.controller {
            controller.register(cx.now, &mut cx.ops, registration);
        }
        self.execute_actions(cx, network);
    }

    /// Updates the log directories in which a single node's controller places new partitions.
    pub(crate) fn register_again(&mut self, directories: Vec<Uuid>) {
        if let Some(controller) = self.controller.as_mut().filter(|_| self.member.is_none()) {
            controller.register_again(directories);
        }
    }

    /// Takes the controller mutation quotas from the image.
    pub(crate) fn update_mutation_quotas(&mut self, cx: &Context) {
        if let Some(controller) = &mut self.controller {
            controller.set_mutation_rules(rules(&cx.image, QuotaKind::Mutation));
        }
    }

    /// Handles a shard's report that it has applied the latest image.
    pub(crate) fn on_applied(&mut self, cx: &mut Context, network: &mut Network) {
        if self.member.is_some() {
            self.on_metadata_applied(cx, network);
        } else if let Some(controller) = &mut self.controller {
            controller.on_applied(cx.now, &mut cx.ops);
            self.execute_actions(cx, network);
        }
    }

    /// Handles the completion of an operation on the metadata log or on the files beside it.
    pub(crate) fn on_controller_completion(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        owner: u32,
        completion: Completion<MessageBatch>,
    ) {
        if !self.has_quorum() && owner != QUORUM_OWNER {
            if let Some(controller) = &mut self.controller {
                controller.on_completion(cx.now, completion, &mut cx.ops);
            }
            self.execute_actions(cx, network);
        } else if owner != CONTROLLER_OWNER {
            // A standalone controller's I/O may complete after the quorum has adopted its log.
            self.on_quorum_completion(cx, network, completion);
        }
    }

    pub(super) fn on_controller_due(&mut self, cx: &mut Context, network: &mut Network) {
        self.controller_deadline = None;
        if let Some(controller) = self.controller.as_mut().filter(|it| !it.is_elected()) {
            controller.on_timer(cx.now, &mut cx.ops);
        }
        self.execute_actions(cx, network);
    }

    /// Closes a single node's metadata log. A quorum's log stays open, because other nodes may
    /// need its records until the process ends.
    pub(crate) fn close_metadata_log(&mut self, cx: &mut Context) {
        if let Some(log) = self.controller.as_mut().and_then(Controller::log_mut) {
            log.close(cx.now, &mut cx.ops);
        }
    }

    pub(crate) fn is_closing_metadata_log(&self) -> bool {
        self.controller.as_ref().is_some_and(|it| !it.is_elected() && !it.is_closed())
    }
}
