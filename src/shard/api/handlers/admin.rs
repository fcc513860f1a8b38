//! Shared handling of requests that change cluster metadata and therefore wait for the controller.

use std::collections::BTreeSet;

use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_partition_reassignments::AlterPartitionReassignmentsRequest;
use millrace_net::messages::assign_replicas_to_dirs::AssignReplicasToDirsRequest;
use millrace_replication::Principal;
use millrace_replication::controller::{Refusal, RefusalKind};
use millrace_replication::image::AccessControlEntry;
use millrace_wire::Uuid;

use crate::shard::api::Handler;
use crate::shard::api::handlers::{
    add_offsets_to_txn, alter_client_quotas, alter_configs, create_partitions, create_topics,
    delete_topics, elect_leaders, find_coordinator, groups, metadata,
};
use crate::shard::api::requests::Pending;
use crate::shard::context::{
    AdminRequest, AdminResponse, BrokerRequest, BrokerResponse, Charge, Control,
};
use crate::shard::network::ReplyTo;

/// How long FindCoordinator waits for its topic, ms. Creation normally takes less, which saves the
/// client a retry; after that it gets a retriable error, and its connection is free for other
/// requests.
const COORDINATOR_WAIT_MS: u64 = 250;
/// How long other requests wait for a topic that they create implicitly, ms.
const IMPLICIT_TOPIC_WAIT_MS: u64 = 5_000;

/// A request that is waiting for the controller.
#[derive(Debug)]
pub(crate) struct Waiting {
    to: ReplyTo,
    then: Then,
}

/// Selects how the request is completed when the controller responds.
#[derive(Debug)]
pub(crate) enum Then {
    CreateTopics(create_topics::Waiting),
    DeleteTopics(delete_topics::Waiting),
    CreatePartitions(create_partitions::Waiting),
    AlterConfigs(alter_configs::Waiting),
    IncrementalAlterConfigs(alter_configs::Waiting),
    AlterClientQuotas(alter_client_quotas::Waiting),
    /// Holds the user names in the request.
    AlterScramCredentials(BTreeSet<String>),
    /// Holds the ACLs to create.
    CreateAcls(Vec<AccessControlEntry>),
    /// Holds the number of filters.
    DeleteAcls(usize),
    /// Holds the token's owner and requester.
    CreateDelegationToken((Principal, Principal)),
    RenewDelegationToken,
    ExpireDelegationToken,
    InitProducerId,
    /// A Metadata request that auto-creates topics.
    AutoCreate(metadata::Waiting),
    /// Holds the feature names.
    UpdateFeatures(Vec<String>),
    /// An AddOffsetsToTxn request that creates the offsets topic.
    AddOffsetsToTxn(add_offsets_to_txn::Waiting),
    /// A FindCoordinator request that creates the offsets topic or the transaction state topic.
    FindCoordinator(find_coordinator::Waiting),
    /// A request that the controller handles as a [`BrokerRequest`].
    ForBroker(ForBroker),
    /// A group request that arrived before the offsets topic existed.
    Groups(groups::Deferred),
}

/// Selects how a [`BrokerRequest`] is completed when the controller responds.
#[derive(Debug)]
pub(crate) enum ForBroker {
    Registration,
    Heartbeat,
    /// Holds the topic id and index of each partition.
    AlterPartition(Vec<(Uuid, i32)>),
    AssignReplicas(Box<AssignReplicasToDirsRequest>),
    AllocateProducerIds,
    UnregisterBroker,
    ControllerRegistration,
    UnregisterController,
    ElectLeaders(elect_leaders::Named),
    Reassign(Box<AlterPartitionReassignmentsRequest>),
}

/// Returns the error message. As in Kafka, a quota violation has none, because the response carries
/// the throttle time instead.
pub(super) fn without_text_of_waits(refusal: Refusal) -> Option<String> {
    (refusal.kind != RefusalKind::ThrottlingQuotaExceeded).then_some(refusal.message)
}

/// Returns the error code and message for a request that succeeds or fails as a whole.
pub(super) fn outcome_of(response: Option<BrokerResponse>) -> (i16, Option<String>) {
    match response {
        Some(BrokerResponse::Done(Ok(()))) => (0, None),
        Some(BrokerResponse::Done(Err(refusal))) => (refusal.code(), Some(refusal.message)),
        _ => (ErrorCode::NotController.code(), None),
    }
}

impl Handler<'_> {
    /// Sends a request to the controller and parks the client's request until it responds.
    pub(super) fn request_and_wait(&mut self, to: &ReplyTo, request: AdminRequest, then: Then) {
        self.request_charged(to, request, None, then);
    }

    /// Like [`Self::request_and_wait`], but applies `charge` to the client's mutation quota.
    pub(super) fn request_charged(
        &mut self,
        to: &ReplyTo,
        request: AdminRequest,
        charge: Option<Charge>,
        then: Then,
    ) {
        let waiting = Waiting { to: *to, then };
        let key = self.park(to, Pending::Admin(Box::new(waiting)));
        self.cx.request_from_controller(self.cx.ticket(key, 0), request, charge);
    }

    /// Creates topics as a side effect of a request. The response is built from the image when the
    /// controller has responded or the wait has timed out; the creation continues in either case.
    pub(super) fn create_implicitly(
        &mut self,
        to: &ReplyTo,
        (request, charge): (AdminRequest, Option<Charge>),
        then: Then,
    ) {
        let is_lookup = matches!(then, Then::FindCoordinator(_));
        let wait_ms = if is_lookup { COORDINATOR_WAIT_MS } else { IMPLICIT_TOPIC_WAIT_MS };
        let key = self.park(to, Pending::Admin(Box::new(Waiting { to: *to, then })));
        self.set_deadline(self.cx.now.mono.plus_ms(wait_ms), key);
        self.cx.request_from_controller(self.cx.ticket(key, 0), request, charge);
    }

    /// Completes a request whose wait in [`Self::create_implicitly`] has timed out.
    pub(crate) fn on_creation_due(&mut self, key: Key) {
        if let Some(Pending::Admin(waiting)) = self.api.requests.remove(key) {
            self.finish_admin(*waiting, AdminResponse::CreatedTopics(Vec::new()), 0);
        }
    }

    /// Sends a [`BrokerRequest`] to the controller and parks the request. If this node is not the
    /// controller, the request completes immediately without a controller response.
    pub(super) fn request_for_broker(
        &mut self,
        to: &ReplyTo,
        request: BrokerRequest,
        then: ForBroker,
    ) {
        if self.cx.control == Control::Elsewhere {
            return self.finish_for_broker(to, then, None);
        }
        self.request_and_wait(to, AdminRequest::Brokers(request), Then::ForBroker(then));
    }

    /// Completes a request after the controller has responded and every shard has applied the
    /// change. `wait_ms` is the throttle time imposed by the controller mutation quota.
    pub(crate) fn finish_admin(&mut self, waiting: Waiting, response: AdminResponse, wait_ms: u64) {
        // A Metadata request is not throttled: the client only sees that its topic is missing.
        let is_reported = wait_ms > 0 && !matches!(waiting.then, Then::AutoCreate(_));
        let to = if is_reported {
            self.network.mutation_throttled(self.cx, &waiting.to, wait_ms)
        } else {
            waiting.to
        };
        match waiting.then {
            Then::CreateTopics(waiting) => self.finish_create_topics(&to, waiting, response),
            Then::DeleteTopics(waiting) => self.finish_delete_topics(&to, waiting, response),
            Then::CreatePartitions(waiting) => {
                self.finish_create_partitions(&to, waiting, response);
            }
            Then::AlterConfigs(waiting) => self.finish_alter_configs(&to, waiting, response),
            Then::IncrementalAlterConfigs(waiting) => {
                self.finish_incremental_alter_configs(&to, waiting, response);
            }
            Then::AlterClientQuotas(waiting) => {
                self.finish_alter_client_quotas(&to, waiting, response);
            }
            Then::AlterScramCredentials(users) => {
                self.finish_alter_user_scram_credentials(&to, users, response);
            }
            Then::CreateAcls(entries) => self.finish_create_acls(&to, entries, response),
            Then::DeleteAcls(count) => self.finish_delete_acls(&to, count, response),
            Then::CreateDelegationToken(requested) => {
                self.finish_create_delegation_token(&to, requested, response);
            }
            Then::RenewDelegationToken => self.finish_renew_delegation_token(&to, response),
            Then::ExpireDelegationToken => self.finish_expire_delegation_token(&to, response),
            Then::InitProducerId => self.finish_init_producer_id(&to, response),
            Then::UpdateFeatures(names) => self.finish_update_features(&to, names, response),
            Then::AddOffsetsToTxn(waiting) => self.add_offsets_to_txn(&to, waiting),
            Then::FindCoordinator(waiting) => self.finish_find_coordinator(&to, waiting),
            Then::Groups(deferred) => self.send_deferred_group_requests(&to, deferred),
            Then::AutoCreate(waiting) => self.finish_auto_create(&to, waiting, response),
            Then::ForBroker(then) => {
                let response = if let AdminResponse::Brokers(response) = response {
                    Some(response)
                } else {
                    None
                };
                self.finish_for_broker(&to, then, response);
            }
        }
    }

    /// Completes a request after this node has stopped being the active controller; the outcome is
    /// unknown. A broker that sent or forwarded the request retries it on the next controller. A
    /// directly connected client must retry by itself.
    pub(crate) fn finish_elsewhere(&mut self, waiting: Waiting) {
        let Waiting { to, then } = waiting;
        if let Then::ForBroker(then) = then {
            self.finish_for_broker(&to, then, None);
        } else if !self.network.refuse_in_envelope(self.cx, &to) {
            self.finish_admin(Waiting { to, then }, AdminResponse::LogFailed, 0);
        }
    }

    /// Completes a [`BrokerRequest`]. `response` is `None` if the controller returned no result.
    fn finish_for_broker(
        &mut self,
        to: &ReplyTo,
        then: ForBroker,
        response: Option<BrokerResponse>,
    ) {
        match then {
            ForBroker::Registration => self.finish_broker_registration(to, response),
            ForBroker::Heartbeat => self.finish_broker_heartbeat(to, response),
            ForBroker::AlterPartition(requested) => {
                self.finish_alter_partition(to, requested, response);
            }
            ForBroker::AssignReplicas(requested) => {
                self.finish_assign_replicas_to_dirs(to, *requested, response);
            }
            ForBroker::AllocateProducerIds => self.finish_allocate_producer_ids(to, response),
            ForBroker::UnregisterBroker => self.finish_unregister_broker(to, response),
            ForBroker::ControllerRegistration => {
                self.finish_controller_registration(to, response);
            }
            ForBroker::UnregisterController => {
                self.finish_unregister_controller(to, response);
            }
            ForBroker::ElectLeaders(named) => self.finish_elect_leaders(to, named, response),
            ForBroker::Reassign(requested) => {
                self.finish_alter_partition_reassignments(to, *requested, response);
            }
        }
    }
}
