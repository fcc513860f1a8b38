//! Confirms that the coordinator still leads its partition before it refuses a producer.
//!
//! A deposed coordinator keeps serving until the new metadata reaches its broker. To that
//! coordinator, a producer that has continued with the successor appears to be fenced, unknown, or
//! outside its transaction, and clients treat those errors as fatal. Such a response therefore
//! waits for a write to the log, which only the real leader can commit. If the write fails, the
//! client gets a retriable error instead. Apache Kafka responds without this check.

use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;

use crate::{Effect, TxnCoordinator, TxnResponse, append_error, key_of};

/// The write is a tombstone for this transactional id, which no producer can have.
pub(crate) const ID: &str = "";

/// Responses that wait for the confirmation. At most one write is in flight.
#[derive(Debug)]
pub(crate) struct Unconfirmed {
    responses: Vec<(Ticket, TxnResponse)>,
    /// How many of the first responses the write in flight confirms. Later ones need a later write.
    covered: Option<usize>,
}

impl Unconfirmed {
    pub(crate) const fn new() -> Self {
        Self { responses: Vec::new(), covered: None }
    }
}

/// Whether the response ends a producer or its transaction because of the state in memory.
pub(crate) const fn is_final_refusal(response: &TxnResponse) -> bool {
    match response {
        TxnResponse::Producer(Err(error))
        | TxnResponse::Added(Err(error))
        | TxnResponse::Missing(Err(error)) => matches!(
            error,
            ErrorCode::ProducerFenced
                | ErrorCode::InvalidProducerIdMapping
                | ErrorCode::InvalidTxnState
        ),
        TxnResponse::Missing(Ok(partitions)) => !partitions.is_empty(),
        TxnResponse::Producer(Ok(_))
        | TxnResponse::Added(Ok(()))
        | TxnResponse::Described(_)
        | TxnResponse::Listed(_) => false,
    }
}

impl TxnCoordinator {
    pub(crate) fn reply_once_confirmed(&mut self, ticket: Ticket, response: TxnResponse) {
        self.unconfirmed.responses.push((ticket, response));
        self.maybe_confirm();
    }

    /// Starts a confirming write for the waiting responses, unless one is in flight.
    fn maybe_confirm(&mut self) {
        let Unconfirmed { responses, covered } = &mut self.unconfirmed;
        if covered.is_none() && !responses.is_empty() {
            *covered = Some(responses.len());
            let transactional_id = Arc::from(ID);
            self.effects.push(Effect::Append { transactional_id, key: key_of(ID), value: None });
        }
    }

    /// Sends the responses that waited for the write, which is committed or has failed.
    pub(crate) fn on_confirmed(&mut self, result: Result<(), ErrorCode>) {
        let covered = self.unconfirmed.covered.take().unwrap_or(0);
        for (ticket, response) in self.unconfirmed.responses.drain(..covered) {
            let response = match result {
                Ok(()) => response,
                Err(error) => response.failed(append_error(error)),
            };
            self.effects.push(Effect::Reply { ticket, response });
        }

        self.maybe_confirm();
    }

    /// Sends every waiting client to the next coordinator.
    pub(crate) fn drop_unconfirmed(&mut self) {
        // A write in flight must not confirm responses that are added later.
        if let Some(covered) = &mut self.unconfirmed.covered {
            *covered = 0;
        }

        for (ticket, response) in self.unconfirmed.responses.drain(..) {
            let response = response.failed(ErrorCode::NotCoordinator);
            self.effects.push(Effect::Reply { ticket, response });
        }
    }
}
