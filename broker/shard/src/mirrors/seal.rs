//! Prepares a mirrored log for this cluster's producers, one step at a time:
//!
//! 1. Open transactions are aborted, because no coordinator of this cluster knows them.
//! 2. A reset marker makes all replicas forget the source's producers, if this cluster may assign one
//!    of their ids. It also fills a gap at the end of the source's log, so that no offset is reused.
//!
//! Each step begins when the ISR has confirmed the previous one. A new leader starts over.

use millrace_engine::{
    EndTxn, Offset, ProducerId, ProducerRules, ProducerStamp, TxnOutcome, ValidatedBatch,
    end_txn_batch,
};
use millrace_logging::target;
use millrace_mirror::Mirror;
use tracing::warn;

use crate::context::PartitionId;
use crate::mirrors::env::{Env, Pending};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seal {
    /// The offset after the reset marker. If its write fails, the log has already forgotten the
    /// producers, but the followers still need the marker.
    reset_end: i64,
}

impl Seal {
    /// Prepares a log for its promotion: it aborts the open transactions, and then appends a marker
    /// that resets the producers if that is needed.
    ///
    /// A call takes one step, and returns true if none is left. The log must reach `gap_end`.
    pub(super) fn advance(
        &mut self,
        env: &mut Env<'_>,
        topic: &str,
        id: PartitionId,
        gap_end: i64,
        mirror: &Mirror,
    ) -> bool {
        let Some(log) = env.replicas.mirrored_log(id) else { return false };
        if !env.replicas.is_end_confirmed(env.cx, id) {
            return false;
        }

        let end = log.log_end_offset().0;
        let marker = |offset, id, epoch, coordinator_epoch| {
            let timestamp = env.cx.now.wall.0;
            let abort = EndTxn { outcome: TxnOutcome::Aborted, coordinator_epoch, timestamp };
            let bytes = end_txn_batch(ProducerStamp { id, epoch, base_sequence: -1 }, abort);
            let mut batch = ValidatedBatch::trusted(bytes, ProducerRules::Sequenced);
            batch.header.base_offset = Offset(offset);
            batch.header.leader_epoch = log.spec().leader_epoch;
            batch
        };

        let open = log.producers().iter().filter(|(_, entry)| entry.txn_first_offset.is_some());
        let aborts = open.zip(end..).map(|((producer, entry), offset)| {
            warn!(
                target: target::REPLICATION,
                partition = %format_args!("{topic}-{}", id.index),
                producer_id = producer.0,
                "the promotion aborts a transaction whose outcome was not mirrored"
            );
            marker(offset, producer, entry.epoch.saturating_add(1), entry.coordinator_epoch.max(0))
        });
        let mut markers: Vec<_> = aborts.collect();

        if markers.is_empty() {
            // This cluster never assigns the reserved ids.
            let reserved_ids = &mirror.reserved_producer_ids;
            // After a forced promotion, a replica with records may replace an empty leader.
            let may_have_records = end > 0 || mirror.is_forced;
            // Another replica may know producers that this one has expired or never seen. Any id
            // that this cluster assigned before the mirror may therefore be one of the source's.
            let may_collide = reserved_ids.start > 0 && may_have_records && self.reset_end == 0
                || log.producers().iter().any(|(producer, _)| !reserved_ids.contains(&producer.0));
            if !may_collide && end >= gap_end.max(self.reset_end) {
                return true;
            }
            self.reset_end = gap_end.max(end + 1);
            markers.push(marker(self.reset_end - 1, ProducerId::RESET, 0, 0));
        }

        let ticket = env.ticket(Pending::Append(id));
        if !env.replicas.append_mirrored(env.cx, id, &markers, ticket) {
            env.requests.remove(ticket.request);
        }
        false
    }
}
