//! Isolation levels of a consumer, and the filter that drops aborted transactions (KIP-98).
//!
//! A broker returns aborted batches even with `read_committed`. It lists the aborted transactions
//! that overlap the response, and the client skips their batches.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use clap::ValueEnum;
use millrace_client::Properties;
use millrace_engine::{BatchView, OpenError, TxnOutcome, end_txn_of};
use millrace_net::messages::fetch::PartitionData;

use crate::error::CliError;

/// Which records of transactions a consumer sees. The discriminants are those of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[repr(i8)]
pub enum Isolation {
    /// All records, including those of aborted and open transactions.
    #[value(name = "read_uncommitted", aliases = ["read-uncommitted", "uncommitted"])]
    ReadUncommitted = 0,
    /// Only committed records, up to the first open transaction.
    #[value(name = "read_committed", aliases = ["read-committed", "committed"])]
    ReadCommitted = 1,
}

impl Isolation {
    /// Returns the level that `isolation.level` sets. The default is `read_committed`, as in kcat.
    pub fn of(properties: &Properties) -> Result<Self, CliError> {
        let Some(name) = properties.text("isolation.level") else {
            return Ok(Self::ReadCommitted);
        };
        let ignores_case = true;
        Self::from_str(name, ignores_case).map_err(|_| {
            CliError::usage(format!(
                "isolation.level must be read_committed or read_uncommitted, not '{name}'"
            ))
        })
    }
}

/// Decides which batches of one partition in one fetch response belong to aborted transactions.
#[derive(Debug)]
pub struct AbortFilter {
    /// The first offset and producer id of each aborted transaction not reached yet, with the
    /// earliest last.
    ahead: Vec<(i64, i64)>,
    /// Producers whose current transaction is aborted.
    aborted: BTreeSet<i64>,
}

impl AbortFilter {
    /// Creates the filter for a response. It drops nothing with `read_uncommitted`.
    pub fn new(partition: &PartitionData, isolation: Isolation) -> Self {
        let mut ahead = Vec::new();
        if isolation == Isolation::ReadCommitted {
            let transactions = partition.aborted_transactions.iter().flatten();
            ahead.extend(transactions.map(|txn| (txn.first_offset, txn.producer_id)));
        }
        ahead.sort_unstable_by_key(|txn| Reverse(*txn));
        Self { ahead, aborted: BTreeSet::new() }
    }

    /// Whether the batch holds records to show. Must be called for every batch, in order.
    pub fn is_visible(&mut self, batch: &BatchView<'_>) -> Result<bool, OpenError> {
        let header = &batch.header;
        let last = header.last_offset().0;
        while let Some((_, producer)) = self.ahead.pop_if(|(first, _)| *first <= last) {
            self.aborted.insert(producer);
        }

        let producer = header.producer_id.0;
        let is_aborted = header.is_transactional() && self.aborted.contains(&producer);
        // The abort marker ends the transaction, so the producer's later batches are visible again.
        if is_aborted
            && header.is_control()
            && end_txn_of(batch)?.is_some_and(|marker| marker.outcome == TxnOutcome::Aborted)
        {
            self.aborted.remove(&producer);
        }
        Ok(!is_aborted && !header.is_control())
    }
}
