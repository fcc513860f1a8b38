//! Scatter-gather for requests that query several partitions and respond once all have replied.

use millrace_authorizer::{Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_io::ticket::ITEMS_MAX;
use millrace_net::messages::delete_records::DeleteRecordsResponse;
use millrace_net::messages::describe_producers::DescribeProducersResponse;
use millrace_net::messages::describe_transactions::DescribeTransactionsResponse;
use millrace_net::messages::list_offsets::ListOffsetsResponse;
use millrace_net::messages::offset_for_leader_epoch::OffsetForLeaderEpochResponse;

use crate::shard::api::Handler;
use crate::shard::api::handlers::add_offsets_to_txn::AddedOffsets;
use crate::shard::api::handlers::add_partitions_to_txn::AddedPartitions;
use crate::shard::api::handlers::alter_replica_log_dirs::Moves;
use crate::shard::api::handlers::describe_log_dirs::Sizes;
use crate::shard::api::handlers::end_txn::Ended;
use crate::shard::api::handlers::init_producer_id::Begun;
use crate::shard::api::handlers::list_transactions::Listed;
use crate::shard::api::handlers::write_txn_markers::Written;
use crate::shard::api::requests::Pending;
use crate::shard::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::network::ReplyTo;

/// A request that is collecting partition results.
#[derive(Debug)]
pub(crate) struct Waiting {
    to: ReplyTo,
    response: Gathered,
    /// The position of each item's result, as two indexes into the response.
    places: Vec<(usize, usize)>,
    left: usize,
}

/// The response under construction.
#[derive(Debug)]
pub(crate) enum Gathered {
    Offsets(ListOffsetsResponse),
    EpochEnds(OffsetForLeaderEpochResponse),
    DeletedRecords(DeleteRecordsResponse),
    Producers(DescribeProducersResponse),
    Sizes(Sizes),
    Moves(Moves),
    /// An InitProducerId response for a transactional producer.
    BegunProducer(Begun),
    AddedPartitions(AddedPartitions),
    AddedOffsets(AddedOffsets),
    EndedTxn(Ended),
    Markers(Written),
    Transactions(DescribeTransactionsResponse),
    ListedTransactions(Listed),
}

impl Place for Gathered {
    fn place(&mut self, place: (usize, usize), reply: OwnerResponse) {
        match self {
            Self::Offsets(response) => response.place(place, reply),
            Self::EpochEnds(response) => response.place(place, reply),
            Self::DeletedRecords(response) => response.place(place, reply),
            Self::Producers(response) => response.place(place, reply),
            Self::Sizes(sizes) => sizes.place(place, reply),
            Self::Moves(moves) => moves.place(place, reply),
            Self::BegunProducer(begun) => begun.place(place, reply),
            Self::AddedPartitions(added) => added.place(place, reply),
            Self::AddedOffsets(added) => added.place(place, reply),
            Self::EndedTxn(ended) => ended.place(place, reply),
            Self::Markers(written) => written.place(place, reply),
            Self::Transactions(response) => response.place(place, reply),
            Self::ListedTransactions(listed) => listed.place(place, reply),
        }
    }
}

/// One request to one partition.
#[derive(Debug)]
pub(crate) struct Item {
    pub partition: PartitionId,
    pub request: OwnerRequest,
    /// The position of the result, as two indexes into the response.
    pub place: (usize, usize),
}

impl Handler<'_> {
    /// Sends every item to its partition and responds when all have replied.
    pub(crate) fn gather(&mut self, to: &ReplyTo, response: Gathered, items: Vec<Item>) {
        if items.len() >= ITEMS_MAX as usize {
            self.network.close_client(self.cx, to.client);
            return self.network.finish_request(self.cx, to.client, to.frame_bytes);
        }
        let places = items.iter().map(|item| item.place).collect();
        let waiting = Waiting { to: *to, response, places, left: items.len() };
        if items.is_empty() {
            self.finish_gather(waiting);
            return;
        }
        let key = self.park(to, Pending::Gather(Box::new(waiting)));
        for (item, number) in items.into_iter().zip(0..) {
            let ticket = self.cx.ticket(key, number);
            self.request(item.partition, ticket, item.request);
        }
    }

    /// Stores one partition's result and responds if it was the last.
    pub(crate) fn on_gather_response(&mut self, key: Key, item: u32, response: OwnerResponse) {
        let Some(Pending::Gather(waiting)) = self.api.requests.get_mut(key) else { return };
        let Some(place) = waiting.places.get(item as usize).copied() else { return };
        waiting.response.place(place, response);
        waiting.left -= 1;
        if waiting.left == 0
            && let Some(Pending::Gather(waiting)) = self.api.requests.remove(key)
        {
            self.finish_gather(*waiting);
        }
    }

    fn finish_gather(&mut self, mut waiting: Waiting) {
        if self.network.has_authorizer() {
            self.leave_unseen_out(waiting.to.client, &mut waiting.response);
        }
        if let Gathered::Offsets(response) = &mut waiting.response {
            super::list_offsets::fit(response, waiting.to.version);
        }
        self.network.reply_with(self.cx, &waiting.to, |writer, version| match &waiting.response {
            Gathered::Offsets(response) => response.encode(writer, version),
            Gathered::EpochEnds(response) => response.encode(writer, version),
            Gathered::DeletedRecords(response) => response.encode(writer, version),
            Gathered::Producers(response) => response.encode(writer, version),
            Gathered::Sizes(sizes) => sizes.response().encode(writer, version),
            Gathered::Moves(moves) => moves.response.encode(writer, version),
            Gathered::BegunProducer(begun) => begun.response.encode(writer, version),
            Gathered::AddedPartitions(added) => added.response().encode(writer, version),
            Gathered::AddedOffsets(added) => added.response.encode(writer, version),
            Gathered::EndedTxn(ended) => ended.response.encode(writer, version),
            Gathered::Markers(written) => written.response.encode(writer, version),
            Gathered::Transactions(response) => response.encode(writer, version),
            Gathered::ListedTransactions(listed) => listed.response.encode(writer, version),
        });
    }

    /// Removes entries that the client did not name and is not authorized to describe.
    fn leave_unseen_out(&self, client: Key, response: &mut Gathered) {
        let sees = |kind, name: &str| self.network.sees(client, Operation::Describe, (kind, name));
        if let Gathered::ListedTransactions(listed) = response {
            let states = &mut listed.response.transaction_states;
            states.retain(|it| sees(ResourceKind::TransactionalId, &it.transactional_id));
        } else if let Gathered::Transactions(described) = response {
            for state in &mut described.transaction_states {
                state.topics.retain(|it| sees(ResourceKind::Topic, &it.topic));
            }
        }
    }
}

/// A response that is assembled from partition results.
pub(crate) trait Place {
    /// Stores a result at the position given in its [`Item`].
    fn place(&mut self, place: (usize, usize), response: OwnerResponse);
}
