//! Aborts hanging transactions, which no coordinator knows. Apache Kafka may have left some in the
//! log directory, and they block `read_committed` consumers and compaction.
//!
//! A transaction whose last record is older than `transaction.max.timeout.ms` is only a suspect,
//! because producers choose their timestamps. It is aborted in its partition once every shard has
//! confirmed that it does not coordinate it, and only if the producer has written nothing since.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_engine::Offset;
use millrace_io::{Now, ShardId};
use millrace_logging::target;
use millrace_transactions::{Decision, Producer, Protocol, TxnCoordinator};
use tracing::warn;

use crate::context::{EndTransaction, PartitionId};
use crate::coordinators::transactions::txn_config;
use crate::coordinators::{CoordinatorMessage, CoordinatorsMut, Pending, Timer};

/// An open transaction, identified by the position of its last batch.
type Suspect = (PartitionId, Offset);

/// The query that the latest check sent to all shards.
#[derive(Debug, Default)]
pub(super) struct Inquiry {
    /// This number distinguishes the query's responses from those to earlier queries.
    round: u64,
    suspects: BTreeSet<Suspect>,
    /// The producers that each responding shard coordinates.
    coordinated: BTreeMap<ShardId, BTreeSet<i64>>,
}

impl CoordinatorsMut<'_> {
    /// Records that a partition of this shard may have an open transaction.
    pub(crate) fn record_open_transaction(&mut self, id: PartitionId) {
        if self.state.transactions.open.insert(id) {
            self.schedule_hanging_check(self.cx.now);
        }
    }

    /// Schedules the next check. The timer runs only while a transaction may be open.
    pub(super) fn schedule_hanging_check(&mut self, now: Now) {
        let transactions = &mut self.state.transactions;
        if transactions.open.is_empty() || transactions.has_timer || !transactions.is_begun {
            return;
        }

        transactions.has_timer = true;
        let at = now.mono.plus_ms(txn_config(self.cx).check_ms.max(1));
        self.state.deadlines.add(at, Timer::Transactions);
    }

    /// Aborts the suspects of the previous check that no shard coordinates, and queries all shards
    /// about the current suspects.
    pub(crate) fn on_transactions_due(&mut self) {
        self.state.transactions.has_timer = false;
        if self.cx.is_stopping() {
            return;
        }

        let mut late = self.late_transactions(self.cx.now);
        let round = self.state.transactions.inquiry.round + 1;
        let next = Inquiry {
            round,
            suspects: late.keys().copied().collect_tree(),
            coordinated: BTreeMap::new(),
        };
        let Inquiry { suspects, coordinated, .. } =
            std::mem::replace(&mut self.state.transactions.inquiry, next);

        // In a cluster, another broker may coordinate these transactions.
        if !late.is_empty() && !self.cx.has_peers {
            self.cx.send_all(|| CoordinatorMessage::RequestOpenTransactions(round));
        }

        // The responses that have arrived are about the suspects of the previous check.
        late.retain(|suspect, _| suspects.contains(suspect));
        self.cx.counters.transactions_late.set(late.len() as u64);
        if coordinated.len() == usize::from(self.cx.setup.shards) && !self.cx.has_peers {
            for ((id, _), end) in late {
                if !coordinated.values().any(|producers| producers.contains(&end.producer.id)) {
                    self.abort_hanging(id, end);
                }
            }
        }

        self.schedule_hanging_check(self.cx.now);
    }

    /// Returns the transactions that have been idle for `transaction.max.timeout.ms`, each with the
    /// marker that would abort it. It also forgets the partitions that no longer need to be
    /// checked.
    fn late_transactions(&mut self, now: Now) -> BTreeMap<Suspect, EndTransaction> {
        let timeout_ms = i64::from(txn_config(self.cx).timeout_ms_max);
        let partitions = self.replicas.partitions();
        let transactions = &mut self.state.transactions;
        let since = transactions.since.0;

        let mut late = BTreeMap::new();
        transactions.open.retain(|id| {
            let Some(partition) = partitions.get(*id).filter(|partition| !partition.has_failed())
            else {
                return false;
            };
            // The source's coordinator ends a mirrored transaction, or else the promotion does.
            if partition.log.spec().config.is_mirrored {
                return false;
            }

            let producers = partition.log.producers();
            for (producer_id, entry) in producers.iter() {
                // A timestamp in the future must not keep the transaction open.
                let is_ahead = entry.last_timestamp > now.wall.0;
                let last = if is_ahead { since } else { entry.last_timestamp };
                let is_over = now.wall.0.saturating_sub(last) >= timeout_ms;
                if entry.txn_first_offset.is_some() && is_over {
                    // The next epoch fences the producer, as when a coordinator aborts.
                    let epoch = entry.epoch.saturating_add(1);
                    let end = EndTransaction {
                        producer: Producer { id: producer_id.0, epoch },
                        decision: Decision::Abort,
                        protocol: Protocol::V1,
                        coordinator_epoch: entry.coordinator_epoch.max(0),
                    };
                    late.insert((*id, entry.last_seen()), end);
                }
            }
            producers.first_undecided_offset().is_some()
        });
        late
    }

    fn abort_hanging(&mut self, id: PartitionId, end: EndTransaction) {
        let name = self
            .replicas
            .partitions()
            .get(id)
            .map_or_else(String::new, |partition| partition.topic.to_string());
        warn!(
            target: target::COORDINATOR,
            partition = %format_args!("{name}-{}", id.index),
            producer_id = %end.producer.id,
            "aborted a hanging transaction: no coordinator tracks it, and it was open for longer \
             than transaction.max.timeout.ms"
        );

        self.cx.counters.transactions_hanging.add(1);
        self.send_marker(id, Pending::AbortHanging, end);
    }

    /// Sends another shard the producers with open transactions, if all coordinators are loaded.
    pub(crate) fn report_transactions(&mut self, to: ShardId, round: u64) {
        let hosted = self.state.txns.hosted.values().map(|hosted| &hosted.coordinator);
        if hosted.clone().all(TxnCoordinator::is_loaded) {
            let coordinated = hosted.flat_map(TxnCoordinator::open_producers).collect_tree();
            self.cx.send(to, CoordinatorMessage::OpenTransactions(round, coordinated));
        }
    }

    /// Records the producers that a shard coordinates.
    pub(crate) fn on_open_transactions(
        &mut self,
        from: ShardId,
        round: u64,
        coordinated: BTreeSet<i64>,
    ) {
        if round == self.state.transactions.inquiry.round {
            self.state.transactions.inquiry.coordinated.insert(from, coordinated);
        }
    }
}
