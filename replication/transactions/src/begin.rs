//! InitProducerId: how a producer begins, or begins anew, and who is fenced by that.
//!
//! Who comes while the partition loads, or before there are producer ids, waits for that: both take milliseconds, and
//! Apache Kafka, which sends such producers away, lets their first transaction begin a client's pause later.

use std::ops::Range;
use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now};
use millrace_net::ErrorCode;

use crate::state::{Change, EPOCH_LAST, Status, Txn};
use crate::{Producer, TxnCoordinator, TxnRequest, TxnResponse};

/// How long a producer waits to begin, ms; then it is told to come again. Far below what clients wait for an answer.
pub(crate) const BEGIN_WAIT_MS: u64 = 1_000;

impl TxnCoordinator {
    /// Lets a producer begin, or wait until it can.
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

    /// There are producer ids: who waits for one begins.
    pub fn on_ids(&mut self, now: Now, ids: &mut Range<i64>) {
        self.now = now;
        for (until, ticket, request) in std::mem::take(&mut self.beginners) {
            self.begin(ids, until, ticket, request);
        }
    }

    /// Who has waited for long enough is told to come again.
    pub(crate) fn send_beginners_away(&mut self) {
        while self.beginners.front().is_some_and(|(at, ..)| *at <= self.now.mono)
            && let Some((_, ticket, request)) = self.beginners.pop_front()
        {
            self.reply(ticket, request.refuse(ErrorCode::CoordinatorLoadInProgress));
        }
    }

    /// InitProducerId. `Ok` if the answer follows.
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
        let is_it = |expected: &Producer| {
            // One that does not know yet that its epochs were used up and it has a new id.
            let is_old = expected.id == txn.value.previous_producer_id;
            current.epoch < 0
                || expected.id == current.id
                || expected.id == txn.value.next_producer_id
                || (is_old && expected.epoch >= EPOCH_LAST)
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
            // Whoever has it open is fenced, and the one that asks is to come again; if that is the same, in
            // its epoch.
            self.maybe_abort(ids, &id, expected.map_or(-1, |expected| expected.epoch));
            return Err(ErrorCode::ConcurrentTransactions);
        }
        // Before transaction version 2 an abort leaves the epoch that nobody may be given.
        let is_successor = |it: Producer| {
            it.epoch == current.epoch || current.epoch > EPOCH_LAST && it.epoch == txn.last_epoch
        };
        let is_last = current.epoch >= EPOCH_LAST && expected.is_none_or(is_successor);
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
                // The answer was lost: it is given once more.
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
