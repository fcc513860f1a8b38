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
use crate::{Producer, TxnCoordinator, TxnRequest, TxnResponse};

/// How long InitProducerId waits before it gets a retriable error, in ms. This is far below the
/// clients' request timeout.
pub(crate) const BEGIN_WAIT_MS: u64 = 1_000;

impl TxnCoordinator {
    /// Executes an InitProducerId request, or queues it until it can be executed.
    pub(crate) fn begin(
        &mut self,
        ids: &mut Range<i64>,
        until: Mono,
        ticket: Ticket,
        request: TxnRequest,
    ) {
        let TxnRequest::Init { transactional_id, timeout_ms, producer } = &request else { return };
        let begun = if self.is_loaded {
            self.init(ids, ticket, transactional_id, *timeout_ms, *producer)
        } else {
            Err(ErrorCode::CoordinatorLoadInProgress)
        };
        match begun {
            Ok(()) => {}
            Err(ErrorCode::CoordinatorLoadInProgress) => {
                self.beginners.push_back((until, ticket, request));
            }
            Err(error) => self.reply(ticket, TxnResponse::Producer(Err(error))),
        }
    }

    /// Retries the waiting InitProducerId requests after producer ids have become available.
    pub fn on_ids(&mut self, now: Now, ids: &mut Range<i64>) {
        self.now = now;
        for (until, ticket, request) in std::mem::take(&mut self.beginners) {
            self.begin(ids, until, ticket, request);
        }
    }

    /// Fails the InitProducerId requests that have waited too long, with a retriable error.
    pub(crate) fn send_beginners_away(&mut self) {
        while self.beginners.front().is_some_and(|(at, ..)| *at <= self.now.mono)
            && let Some((_, ticket, request)) = self.beginners.pop_front()
        {
            self.reply(ticket, request.refuse(ErrorCode::CoordinatorLoadInProgress));
        }
    }

    /// Handles InitProducerId. `Ok` means that the response follows when the record is committed.
    fn init(
        &mut self,
        ids: &mut Range<i64>,
        ticket: Ticket,
        id: &str,
        timeout_ms: i32,
        expected: Option<Producer>,
    ) -> Result<(), ErrorCode> {
        if timeout_ms <= 0 || timeout_ms > self.config.timeout_ms_max {
            return Err(ErrorCode::InvalidTransactionTimeout);
        }
        let is_known = self.ids.contains_key(id);
        if !is_known {
            let producer_id = ids.next().ok_or(ErrorCode::CoordinatorLoadInProgress)?;
            self.ids.insert(Arc::from(id), Txn::unused(producer_id));
        }
        let Some((id, txn)) = self.ids.get_key_value(id) else { return Ok(()) };
        let (id, current) = (Arc::clone(id), txn.producer());
        if txn.change.is_some() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let needs_new_id = |producer: Producer| {
            producer.epoch >= EPOCH_LAST || (0..self.config.first_trusted_id).contains(&producer.id)
        };
        let is_it = |expected: &Producer| {
            // The producer may not know yet that its epochs ran out and it was given a new id.
            let is_old = expected.id == txn.value.previous_producer_id;
            current.epoch < 0
                || expected.id == current.id
                || expected.id == txn.value.next_producer_id
                || (is_old && needs_new_id(*expected))
        };
        if expected.is_some_and(|expected| !is_it(&expected)) {
            return Err(ErrorCode::ProducerFenced);
        }
        if txn.status.decision().is_some() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        if txn.status == Status::Ongoing {
            if expected.is_some_and(|expected| expected.epoch != current.epoch) {
                return Err(ErrorCode::ProducerFenced);
            }
            // Abort the open transaction, which fences its producer, and make the requester retry.
            // If it is the same producer, it may retry with its current epoch.
            self.maybe_abort(ids, &id, expected.map_or(-1, |expected| expected.epoch));
            return Err(ErrorCode::ConcurrentTransactions);
        }
        // Before transaction version 2, an abort can leave the maximum epoch, which no producer may
        // get.
        let is_successor = |it: Producer| {
            it.epoch == current.epoch || current.epoch > EPOCH_LAST && it.epoch == txn.last_epoch
        };
        let is_last = needs_new_id(current) && expected.is_none_or(is_successor);
        let (producer, last_epoch) = if is_last {
            let id = ids.next().ok_or(ErrorCode::CoordinatorLoadInProgress)?;
            let last_epoch = expected.map_or(-1, |it| it.epoch);
            (Producer { id, epoch: 0 }, last_epoch)
        } else {
            let raised = Producer { id: current.id, epoch: current.epoch.saturating_add(1) };
            match expected {
                None => (raised, -1),
                Some(it) if current.epoch < 0 || it.epoch == current.epoch => {
                    (raised, current.epoch)
                }
                // This is a retry after a lost response, so return the same result again.
                Some(it) if it.epoch == txn.last_epoch => (current, txn.last_epoch),
                Some(_) => return Err(ErrorCode::ProducerFenced),
            }
        };
        let value = txn.begun(producer, timeout_ms, self.now.wall);
        let then = vec![(ticket, TxnResponse::Producer(Ok(producer)))];
        self.change(&id, Change { value: Some(value), last_epoch, then });
        Ok(())
    }
}
