//! AddOffsetsToTxn, versions 0 to 4: adds the group's offsets partition to a transaction.

use millrace_net::ErrorCode;
use millrace_net::messages::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use millrace_transactions::{Producer, Protocol, TxnRequest, TxnResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::api::handlers::gather::{Gathered, Place};
use crate::shard::api::handlers::transactions::code_of;
use crate::shard::context::{OFFSETS_TOPIC, OwnerResponse, PartitionId};
use crate::shard::coordinators::coordinator_of;
use crate::shard::network::{ReplyTo, Request};

/// The first version that supports PRODUCER_FENCED.
const FENCED_FROM: i16 = 2;

/// The response and its API version.
#[derive(Debug)]
pub(crate) struct AddedOffsets {
    version: i16,
    pub response: AddOffsetsToTxnResponse,
}

/// A request that is waiting for the offsets topic to be created.
#[derive(Debug)]
pub(crate) struct Waiting(AddOffsetsToTxnRequest);

impl Handler<'_> {
    /// Sends the request to the transaction coordinator. Creates the offsets topic first if needed.
    pub(crate) fn handle_add_offsets_to_txn(&mut self, request: &Request) -> Result<(), WireError> {
        let body: AddOffsetsToTxnRequest = request.decode()?;
        let client = request.to.client;
        let denied =
            self.network.denied_in_transaction(client, &body.transactional_id, &body.group_id);
        if let Some(error) = denied {
            let error_code = error.code();
            let response = AddOffsetsToTxnResponse { error_code, ..Default::default() };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        if self.cx.image.topic(OFFSETS_TOPIC).is_none() {
            let query = self.new_offsets_topic();
            self.create_implicitly(
                &request.to,
                (query, None),
                Then::AddOffsetsToTxn(Waiting(body)),
            );
        } else {
            self.add_offsets_to_txn(&request.to, Waiting(body));
        }
        Ok(())
    }

    /// Continues the request once the offsets topic exists or its creation has failed.
    pub(super) fn add_offsets_to_txn(&mut self, to: &ReplyTo, Waiting(body): Waiting) {
        let mut added =
            AddedOffsets { version: to.version, response: AddOffsetsToTxnResponse::default() };
        let mut requests = Vec::new();
        match coordinator_of(self.cx, &body.group_id) {
            Some(PartitionId { index, .. }) => {
                let request = TxnRequest::Add {
                    transactional_id: body.transactional_id,
                    producer: Producer { id: body.producer_id, epoch: body.producer_epoch },
                    partitions: vec![(OFFSETS_TOPIC.to_owned(), index)],
                    protocol: Protocol::V1,
                };
                requests.push((request, (0, 0)));
            }
            None => added.response.error_code = ErrorCode::CoordinatorNotAvailable.code(),
        }
        self.gather_transactions(to, Gathered::AddedOffsets(added), requests);
    }
}

impl Place for AddedOffsets {
    fn place(&mut self, _: (usize, usize), response: OwnerResponse) {
        if let OwnerResponse::Transaction(response) = response
            && let TxnResponse::Added(Err(error)) = *response
        {
            self.response.error_code = code_of(error, self.version, FENCED_FROM);
        }
    }
}
