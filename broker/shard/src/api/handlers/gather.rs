//! Scatter-gather for requests that query several partitions and respond once all have replied.

use std::iter::Flatten;
use std::vec::IntoIter;

use millrace_authorizer::Operation;
use millrace_io::budget::Reservation;
use millrace_io::slab::Key;
use millrace_io::ticket::ITEMS_MAX;
use millrace_net::ErrorCode;
use millrace_share::StateRequest;

use crate::api::Handler;
use crate::api::requests::{Pending, Then};
use crate::api::slices::{SLICE_WORK, TOPIC_WORK};
use crate::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::coordinators::CoordinatorsMut;
use crate::network::ReplyTo;

/// A request that is collecting partition results.
pub(crate) struct Waiting {
    to: ReplyTo,
    results: Vec<Option<OwnerResponse>>,
    outstanding: usize,
    /// The requests that later slices send.
    unsent: IntoIter<(usize, PartitionId, OwnerRequest)>,
    follows_leaders: bool,
    then: Box<dyn Then<Results>>,
    /// The memory of a large request, which makes further administrative requests wait.
    _reservation: Option<Reservation>,
}

/// The memory of one item, without its strings.
const ITEM_BYTES: usize = size_of::<OwnerRequest>() + size_of::<OwnerResponse>();

/// The results of a [`Gather`], in the order in which its items were added.
pub(crate) type Results = Flatten<IntoIter<Option<OwnerResponse>>>;

/// The requests to send, each with the position of its result.
#[derive(Default)]
pub(crate) struct Gather {
    /// Whether offset lookups go to the leader of their partition if that is another broker.
    pub(super) follows_leaders: bool,
    requests: Vec<(usize, PartitionId, OwnerRequest)>,
    share_states: Vec<(usize, StateRequest)>,
    results: Vec<Option<OwnerResponse>>,
}

/// The topics that [`Handler::gather_topics`] has planned so far.
struct Planned<E> {
    entries: Vec<E>,
    gather: Gather,
}

impl Gather {
    pub(super) fn add(&mut self, partition: PartitionId, request: OwnerRequest) {
        self.requests.push((self.results.len(), partition, request));
        self.results.push(None);
    }

    /// Adds a request if its partition was found, and returns the error code of the look-up. The
    /// results therefore correspond, in order, to the entries of a response that have no error.
    pub(super) fn try_add(
        &mut self,
        id: Result<PartitionId, ErrorCode>,
        request: OwnerRequest,
    ) -> i16 {
        match id {
            Ok(id) => {
                self.add(id, request);
                0
            }
            Err(error) => error.code(),
        }
    }

    /// Adds a request for a share coordinator on any broker.
    pub(super) fn add_share_state(&mut self, request: StateRequest) {
        self.share_states.push((self.results.len(), request));
        self.results.push(None);
    }

    /// Adds an item whose result is already known.
    pub(super) fn add_result(&mut self, result: OwnerResponse) {
        self.results.push(Some(result));
    }
}

impl Handler<'_> {
    /// Sends every request to its partition, and runs `then` when all have replied.
    pub(super) fn gather(&mut self, to: &ReplyTo, gather: Gather, then: impl Then<Results>) {
        let Gather { follows_leaders, requests, share_states, results } = gather;
        if results.len() >= ITEMS_MAX as usize {
            return self.refuse_excessive(to);
        }

        let outstanding = requests.len() + share_states.len();
        if outstanding == 0 {
            return then(self, to, results.into_iter().flatten());
        }

        let budget = &self.cx.setup.shared.memory.admin_responses;
        let reservation =
            (outstanding > SLICE_WORK).then(|| budget.charge(outstanding * ITEM_BYTES));
        let waiting = Waiting {
            to: *to,
            results,
            outstanding,
            unsent: requests.into_iter(),
            follows_leaders,
            then: Box::new(then),
            _reservation: reservation,
        };
        let key = self.park(to, Pending::Gather(Box::new(waiting)));

        self.send_gather_slice(key);
        for (item, request) in share_states {
            let ticket =
                self.cx.ticket(key, u32::try_from(item).expect("the number of items was checked"));
            let Self { coordinators: state, cx, network, replicas, .. } = self;
            CoordinatorsMut { state, cx, network, replicas }.request_share_state(ticket, request);
        }
    }

    /// Sends the next requests of a parked [`Gather`].
    pub(crate) fn send_gather_slice(&mut self, key: Key) {
        for _ in 0..SLICE_WORK {
            let Some(Pending::Gather(waiting)) = self.api.requests.get_mut(key) else {
                unreachable!("responses are handled only after this call");
            };
            let Some((item, partition, request)) = waiting.unsent.next() else { return };
            let is_last = waiting.unsent.len() == 0;

            let item = u32::try_from(item).expect("the number of items was checked");
            let ticket = self.cx.ticket(key, item);
            if waiting.follows_leaders {
                self.request_by_coordinators(partition, ticket, request);
            } else {
                self.request(partition, ticket, request);
            }
            // If the last request also ends the slice, no further slice must be queued.
            if is_last {
                return;
            }
        }
        self.queue_slice(key);
    }

    /// Like [`Self::gather`], for a request that lists topics. `plan` adds the requests of one topic
    /// and returns its entry of the response. `then` receives all entries and results.
    pub(super) fn gather_topics<T, E: Send + 'static>(
        &mut self,
        to: &ReplyTo,
        topics: impl Iterator<Item = T> + Send + 'static,
        plan: impl Fn(&mut Handler<'_>, &ReplyTo, &mut Gather, T) -> E + Send + 'static,
        then: impl FnOnce(&mut Handler<'_>, &ReplyTo, Vec<E>, Results) + Send + 'static,
    ) {
        let planned = Planned { entries: Vec::new(), gather: Gather::default() };
        self.in_slices(
            to,
            topics,
            planned,
            move |handler, to, Planned { entries, gather }, topic| {
                let before = gather.results.len();
                entries.push(plan(handler, to, gather, topic));
                TOPIC_WORK + gather.results.len() - before
            },
            |handler, to, Planned { entries, gather }| {
                handler
                    .gather(to, gather, |handler, to, results| then(handler, to, entries, results));
            },
        );
    }

    /// Stores one partition's result, and continues the request if it was the last.
    pub(crate) fn on_gather_response(&mut self, key: Key, item: u32, response: OwnerResponse) {
        let Some(Pending::Gather(waiting)) = self.api.requests.get_mut(key) else {
            debug_assert!(false, "the caller has found the request");
            return;
        };
        let Some(result) = waiting.results.get_mut(item as usize) else {
            debug_assert!(false, "the ticket names the unknown item {item}");
            return;
        };

        if result.replace(response).is_none() {
            waiting.outstanding -= 1;
        }

        if waiting.outstanding == 0
            && let Some(Pending::Gather(waiting)) = self.api.requests.remove(key)
        {
            (waiting.then)(self, &waiting.to, waiting.results.into_iter().flatten());
        }
    }

    /// Authorizes an operation on a topic, and returns a function that looks up its partitions.
    pub(super) fn partitions_for(
        &self,
        to: &ReplyTo,
        operation: Operation,
        topic: &str,
    ) -> impl Fn(i32) -> Result<PartitionId, ErrorCode> {
        let is_granted = self.network.may_topic(to.client, operation, topic);
        let denied = Err(ErrorCode::TopicAuthorizationFailed);
        move |index| if is_granted { self.cx.partition_id(topic, index) } else { denied }
    }
}
