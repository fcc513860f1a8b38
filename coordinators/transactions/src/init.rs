//! InitProducerId: assigns a producer id and epoch, and fences the previous producer.
//!
//! A request that arrives while the partition is loading, or before producer ids are available,
//! waits, because both take only milliseconds. Apache Kafka rejects such requests, which delays the
//! first transaction by the client's retry backoff.

use std::ops::Range;
use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now};
use millrace_net::ErrorCode;

use crate::state::{Change, EPOCH_LAST, Status, Txn};
use crate::{Producer, TxnCoordinator, TxnResponse};

/// How long InitProducerId waits before it gets a retriable error, in ms. This is far below the
/// clients' request timeout.
pub(crate) const INIT_WAIT_MS: u64 = 1_000;

/// An InitProducerId request.
#[derive(Debug)]
pub(crate) struct InitRequest {
    pub(crate) ticket: Ticket,
    /// When the request stops waiting.
    pub(crate) deadline: Mono,
    pub(crate) transactional_id: String,
    pub(crate) timeout_ms: i32,
    /// The requester's id and epoch, if it is reinitializing.
    pub(crate) expected: Option<Producer>,
}

impl TxnCoordinator {
    /// Executes an InitProducerId request, or queues it until it can be executed.
    pub(crate) fn init_or_wait(&mut self, unused_ids: &mut Range<i64>, request: InitRequest) {
        match self.init(unused_ids, &request) {
            Ok(()) => {}
            Err(ErrorCode::CoordinatorLoadInProgress) => self.waiting_inits.push_back(request),
            Err(error) => self.reply(request.ticket, TxnResponse::Producer(Err(error))),
        }
    }

    /// Retries the waiting InitProducerId requests after producer ids have become available.
    pub fn on_producer_ids(&mut self, now: Now, unused_ids: &mut Range<i64>) {
        self.now = now;
        for request in std::mem::take(&mut self.waiting_inits) {
            self.init_or_wait(unused_ids, request);
        }
    }

    /// Fails the InitProducerId requests that have waited too long, with a retriable error.
    pub(crate) fn time_out_inits(&mut self) {
        let now = self.now.mono;
        while let Some(request) = self.waiting_inits.pop_front_if(|request| request.deadline <= now)
        {
            let error = ErrorCode::CoordinatorLoadInProgress;
            self.reply(request.ticket, TxnResponse::Producer(Err(error)));
        }
    }

    /// Handles InitProducerId. `Ok` means that the response follows when the record is committed.
    fn init(
        &mut self,
        unused_ids: &mut Range<i64>,
        request: &InitRequest,
    ) -> Result<(), ErrorCode> {
        let InitRequest { ticket, timeout_ms, expected, .. } = *request;
        if !self.is_loaded {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        if timeout_ms <= 0 || timeout_ms > self.config.timeout_ms_max {
            return Err(ErrorCode::InvalidTransactionTimeout);
        }

        let id = request.transactional_id.as_str();
        if !self.txns.contains_key(id) {
            // Without a free producer id, this error makes the request wait.
            let producer_id = unused_ids.next().ok_or(ErrorCode::CoordinatorLoadInProgress)?;
            self.txns.insert(Arc::from(id), Txn::unused(producer_id));
        }
        let Some((id, txn)) = self.txns.get_key_value(id) else {
            debug_assert!(false, "{id} was just inserted");
            return Ok(());
        };
        let id = Arc::clone(id);

        if txn.change.is_some() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        if expected.is_some_and(|expected| !self.is_producer_of(txn, expected)) {
            return Err(ErrorCode::ProducerFenced);
        }
        if txn.status.decision().is_some() {
            return Err(ErrorCode::ConcurrentTransactions);
        }

        if txn.status == Status::Ongoing {
            if expected.is_some_and(|expected| expected.epoch != txn.value.producer_epoch) {
                return Err(ErrorCode::ProducerFenced);
            }
            // Abort the open transaction, which fences its producer, and make the requester retry.
            // If it is the same producer, it may retry with its current epoch.
            self.maybe_abort(unused_ids, &id, expected.map_or(-1, |expected| expected.epoch));
            return Err(ErrorCode::ConcurrentTransactions);
        }

        let (producer, last_epoch) = self.next_producer(unused_ids, txn, expected)?;
        let value = txn.init_record(producer, timeout_ms, self.now.wall);
        let responses = vec![(ticket, TxnResponse::Producer(Ok(producer)))];
        self.append_change(&id, Change { value: Some(value), last_epoch, responses });
        Ok(())
    }

    /// Whether a producer has exhausted its epochs, or has an id from before a recovery.
    fn needs_new_id(&self, producer: Producer) -> bool {
        producer.epoch >= EPOCH_LAST || (0..self.config.first_trusted_id).contains(&producer.id)
    }

    /// Whether the id of `producer` belongs to `txn`. A new transactional id accepts any producer.
    fn is_producer_of(&self, txn: &Txn, producer: Producer) -> bool {
        let current = txn.producer();
        // The producer may not know yet that its epochs ran out and it was given a new id.
        let has_previous_id = producer.id == txn.value.previous_producer_id;

        current.epoch < 0
            || producer.id == current.id
            || producer.id == txn.value.next_producer_id
            || (has_previous_id && self.needs_new_id(producer))
    }

    /// Returns the id and epoch that a requester gets, and the epoch by which its retry is
    /// recognized. The latter is -1 if there is none. `expected` is the requester's own id and
    /// epoch, if it is reinitializing.
    fn next_producer(
        &self,
        unused_ids: &mut Range<i64>,
        txn: &Txn,
        expected: Option<Producer>,
    ) -> Result<(Producer, i16), ErrorCode> {
        let current = txn.producer();

        // Before transaction version 2, an abort can leave the maximum epoch, which no producer may
        // get.
        let has_latest_epoch = |producer: Producer| {
            producer.epoch == current.epoch
                || (current.epoch > EPOCH_LAST && producer.epoch == txn.last_epoch)
        };
        if self.needs_new_id(current) && expected.is_none_or(has_latest_epoch) {
            let id = unused_ids.next().ok_or(ErrorCode::CoordinatorLoadInProgress)?;
            let last_epoch = expected.map_or(-1, |expected| expected.epoch);
            return Ok((Producer { id, epoch: 0 }, last_epoch));
        }

        let bumped = Producer { id: current.id, epoch: current.epoch.saturating_add(1) };
        match expected {
            None => Ok((bumped, -1)),
            Some(expected) if current.epoch < 0 || expected.epoch == current.epoch => {
                Ok((bumped, current.epoch))
            }
            // This is a retry after a lost response, so return the same result again.
            Some(expected) if expected.epoch == txn.last_epoch => Ok((current, txn.last_epoch)),
            Some(_) => Err(ErrorCode::ProducerFenced),
        }
    }
}
