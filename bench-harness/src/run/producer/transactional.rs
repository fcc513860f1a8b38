//! The transactional part of a producer thread. It selects a producer that accepts records, ends
//! transactions, and retries batches that were rejected while the previous transaction was
//! completing.

use anyhow::{Context as _, Result};
use millrace_net::ErrorCode;
use millrace_uring::sys;

use super::lane::{Sent, mark_ready};
use super::transaction::Transaction;
use super::{COORDINATORS, Producer, Worker};
use crate::run::schedule::nanos;

impl Worker {
    /// Whether a producer takes records; the next one that does has its turn then.
    pub(super) fn finds_taker(&mut self) -> bool {
        let takes = |one: &Producer| one.transaction.as_ref().is_none_or(Transaction::is_taking);
        for _ in 0..self.producers.len() {
            if takes(&self.producers[self.next_producer]) {
                return true;
            }
            self.next_producer = (self.next_producer + 1) % self.producers.len();
        }
        false
    }

    /// Whether a batch of a transaction was only too early: the last one is not at its end there, or a batch before
    /// this one was refused for that.
    pub(super) fn goes_again(&self, batch: &Sent, code: i16) -> bool {
        let Some(lane) = &self.lanes[batch.lane] else { return false };
        self.producers[lane.producer].transaction.is_some()
            && (code == ErrorCode::ConcurrentTransactions.code()
                || (code == ErrorCode::OutOfOrderSequenceNumber.code() && !lane.again.is_empty()))
    }

    pub(super) fn send_again(&mut self, batch: Sent) {
        let (index, connection) = (batch.lane, self.connection_of(batch.lane));
        if let Some(lane) = &mut self.lanes[index] {
            let at = lane.again.partition_point(|one| one.first_number < batch.first_number);
            lane.again.insert(at, batch);
            mark_ready(&mut self.lanes, &mut self.connections[connection], index);
        }
    }

    pub(super) fn transaction_of(&mut self, batch: &Sent) -> Option<&mut Transaction> {
        let producer = batch.lane / self.shared.from.len();
        self.producers[producer].transaction.as_mut()
    }

    /// Ends transactions that have all that they may have, or all there are once the load is over.
    pub(super) fn end_transactions(&mut self, now: u64, is_over: bool) -> Result<()> {
        let plan = &self.shared.plan;
        if !plan.has_transactions() {
            return Ok(());
        }
        let age =
            if plan.transaction_ms > 0.0 { nanos(plan.transaction_ms / 1e3) } else { u64::MAX };
        let age = if is_over { 0 } else { age };
        let partitions = self.shared.from.len();
        for producer in 0..self.producers.len() {
            let Some(transaction) = &mut self.producers[producer].transaction else { continue };
            let is_full = transaction.is_full(now, age);
            if is_full {
                transaction.flush();
            }
            for index in producer * partitions..(producer + 1) * partitions {
                let connection = self.connection_of(index);
                let lane = self.lanes[index].as_mut().filter(|lane| is_full && lane.open.is_some());
                if let Some(lane) = lane {
                    lane.is_due = true;
                    mark_ready(&mut self.lanes, &mut self.connections[connection], index);
                }
            }
            let data = COORDINATORS + producer as u64;
            if let Some(transaction) = &mut self.producers[producer].transaction {
                transaction.maybe_end(&self.poller, data)?;
            }
        }
        Ok(())
    }

    pub(super) fn serve_coordinator(&mut self, producer: usize) -> Result<()> {
        let data = COORDINATORS + producer as u64;
        let Some(transaction) = &mut self.producers[producer].transaction else { return Ok(()) };
        let ended = transaction.serve(&self.poller, data);
        let Some(ended) = ended.context("transaction coordinator")? else { return Ok(()) };
        let now = sys::mono().0;
        self.tape.sheet.counts.transactions += 1;
        for batch in &ended.batches {
            if ended.is_committed {
                self.count_acknowledged(now, batch)?;
            } else {
                self.count_refused(batch, "transaction aborted");
            }
        }
        Ok(())
    }
}
