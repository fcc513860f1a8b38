//! A log's derived state: producer state, leader epochs, and the files that store them.
//!
//! This state can be rebuilt from the records, so the files only speed up recovery. They are
//! replaced atomically (write, sync, rename) and never delay appends.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_io::{IoError, Now, Op};

use crate::batch::BatchHeader;
use crate::batch::walk::BatchView;
use crate::checkpoint_file::LEADER_EPOCH_FILE;
use crate::control::end_txn_of;
use crate::in_flight::Pending;
use crate::leader_epoch::{EpochEnd, LeaderEpochs};
use crate::log::Log;
use crate::log::txn_index::AbortedTxn;
use crate::partition_metadata::{PARTITION_METADATA_FILE, write_partition_metadata};
use crate::producer_state::{Admission, EndTxn, ProducerEntry, ProducerError, ProducerState};
use crate::segment::age::elapsed_ms;
use crate::segment::{SNAPSHOT_SUFFIX, file_name};
use crate::validate::{ProducerRules, ValidatedBatch};
use crate::{LeaderEpoch, Offset, ProducerId, producer_snapshot};

impl Log {
    /// Returns the producer state, which DescribeProducers reports.
    pub const fn producers(&self) -> &ProducerState {
        &self.producers
    }

    /// All aborted transactions in the order of their markers, if the index is in memory.
    pub fn aborted_transactions(&self) -> Option<Vec<AbortedTxn>> {
        self.aborted
            .is_loaded_from(self.local_start_offset())
            .then(|| self.aborted.within(self.offsets.log_start()..Offset(i64::MAX)))
    }

    /// The leader epochs, oldest first.
    pub fn epochs(&self) -> &LeaderEpochs {
        &self.epochs
    }

    /// Where an epoch ends, for OffsetForLeaderEpoch; see [`LeaderEpochs::end_offset_for`].
    pub fn epoch_end(&self, epoch: LeaderEpoch) -> Option<EpochEnd> {
        self.epochs.end_offset_for(epoch, self.offsets.written())
    }

    /// The epoch of the record at `offset`, if known.
    pub fn epoch_of(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.epochs.epoch_of(offset)
    }

    /// Returns the last stable offset, below which `read_committed` consumers may read. It is the
    /// smaller of the high watermark and the first offset of an undecided transaction, and never
    /// below the log start offset.
    pub fn last_stable_offset(&self) -> Offset {
        let unstable = self.producers.first_unstable_offset();
        match unstable {
            Some(offset) => offset.min(self.offsets.high_watermark()).max(self.offsets.log_start()),
            None => self.offsets.high_watermark(),
        }
    }

    /// Removes producers that have been idle for longer than `producer.id.expiration.ms`, and
    /// returns their number. Kafka checks every ten minutes.
    pub fn expire_producers(&mut self, now: Now) -> usize {
        let expiration_ms = self.spec.config.producer_id_expiration_ms;
        let is_recent = |time_ms| elapsed_ms(time_ms, now.wall.0) < expiration_ms;
        let checked_end = std::mem::replace(&mut self.expiry_checked_end, self.offsets.log_end());

        // The producer's clock may be wrong. Its batch is no newer than the segment's last append, and
        // no older than the previous check if it lies after the end that the log had then.
        self.producers.expire(|timestamp, offset| {
            let segment = self.segments.get(self.segments.index_of(offset));
            segment.is_none_or(|segment| is_recent(segment.touched_ms))
                && (is_recent(timestamp) || offset >= checked_end)
        })
    }

    /// Writes the leader epoch file if the epochs have changed.
    pub(super) fn maybe_write_epochs<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_writing =
            self.in_flight_ops.any(|pending| matches!(pending, Pending::EpochsWritten));
        if !self.epochs.is_dirty() || is_writing || self.directory.is_missing() {
            return;
        }

        let content = self.epochs.begin_write();
        self.write_metadata_file(LEADER_EPOCH_FILE, content, Pending::EpochsWritten, ops);
    }

    /// Drops the epochs and aborted transactions of segments that were deleted from the start.
    pub(super) fn on_oldest_deleted<M>(&mut self, ops: &mut Vec<Op<M>>) {
        self.epochs.truncate_from_start(self.offsets.log_start());
        self.maybe_write_epochs(ops);

        if let Some(first) = self.segments.first() {
            self.aborted.drop_below(first.base_offset);
        }
        self.aborted.retry_unknown();
    }

    /// Checks a batch against its producer's state before it is appended.
    #[inline]
    pub(super) fn check_producer(
        &self,
        batch: &ValidatedBatch,
    ) -> Result<Admission, ProducerError> {
        let header = &batch.header;
        match (end_txn(header, Some(&batch.bytes)), batch.producer_rules) {
            (Some(marker), rules) => {
                self.producers.check_marker(header, marker)?;
                // A retry of an epoch-bumping marker must not end a newer transaction.
                if rules == ProducerRules::EpochBump {
                    self.producers.check_raised(header)?;
                }
                Ok(Admission::Append)
            }
            (None, ProducerRules::EpochOnly) => {
                // A negative sequence number skips the sequence check.
                self.producers.check(&BatchHeader { base_sequence: -1, ..*header })
            }
            (None, ProducerRules::Sequenced | ProducerRules::EpochBump) => {
                self.producers.check_producer_limit(header, self.spec.config.producers_max)?;
                self.producers.check(header)
            }
        }
    }

    /// Updates the producer state for a batch that was appended or recovered.
    ///
    /// `header` is the header as stored, and `bytes` is the whole batch. A transaction marker is
    /// skipped if `bytes` is `None`.
    #[inline]
    pub(super) fn record_producer(&mut self, header: &BatchHeader, bytes: Option<&[u8]>) {
        if !header.is_control() {
            self.producers.record(header);
        } else if let Some(marker) = end_txn(header, bytes)
            && let Some(txn) = self.producers.record_marker(header, marker)
        {
            self.aborted.record(&txn);
        }
    }

    /// Encodes a producer snapshot that excludes unwritten batches. If a crash lost them, a retry
    /// would otherwise be acknowledged as a duplicate, and a repeated marker would find its own
    /// epoch and end no transaction.
    pub(super) fn written_producers(&self) -> Vec<u8> {
        let earlier = self.producers_before_unwritten();
        let written = self.producers.iter().filter_map(|(id, entry)| {
            Some((id, earlier.get(&id).copied().unwrap_or(Some(entry))?))
        });
        producer_snapshot::encode_entries(self.producers.len(), written)
    }

    /// Returns the state that each producer with unwritten batches had before the first of them.
    pub(super) fn producers_before_unwritten(
        &self,
    ) -> BTreeMap<ProducerId, Option<&ProducerEntry>> {
        let mut earlier = BTreeMap::new();
        for (header, undo) in self.appender.unwritten() {
            if header.producer_id.is_some() {
                earlier.entry(header.producer_id).or_insert(undo);
            }
        }
        earlier
    }

    /// Writes a producer snapshot at `offset`, which must be the written end of the log.
    pub(super) fn write_snapshot<M>(&mut self, offset: Offset, ops: &mut Vec<Op<M>>) {
        let content = Bytes::from(self.written_producers());
        let name = file_name(offset, SNAPSHOT_SUFFIX);
        self.write_metadata_file(&name, content, Pending::SnapshotWritten { offset }, ops);
    }

    /// Handles the write of a producer snapshot, and deletes the segments that waited for it.
    pub(super) fn on_snapshot<M>(
        &mut self,
        offset: Offset,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if result.is_ok()
            && let Some(obsolete) = self.snapshots.on_written(offset)
        {
            self.remove_loose_snapshot(obsolete, ops);
        }

        // A failed snapshot does not block deletion, which must be able to free a full disk.
        self.snapshots.on_attempt_ended(offset);
        if self.is_running() {
            self.delete_below_log_start(ops);
        }

        if result.is_err() {
            self.snapshots.on_untracked(offset);
            self.snapshots.schedule_retry();
        }
        self.on_metadata_file_written(result);
    }

    /// Removes the snapshot at `offset`, unless a segment starts there.
    pub(super) fn remove_loose_snapshot<M>(&mut self, offset: Offset, ops: &mut Vec<Op<M>>) {
        if !self.segments.has(offset) {
            self.snapshots.on_untracked(offset);
            self.remove_quietly(self.spec.dir.join(file_name(offset, SNAPSHOT_SUFFIX)), ops);
        }
    }

    /// Writes the epoch file, transaction index and producer snapshot for a clean shutdown.
    pub(super) fn write_closing_state<M>(&mut self, ops: &mut Vec<Op<M>>) {
        self.maybe_write_epochs(ops);
        if !self.aborted.is_stored() {
            let range = self.segments.active().base_offset..Offset(i64::MAX);
            self.store_aborted(range, ops);
        }

        // A log without appends since its last snapshot needs no new one.
        let is_new =
            self.snapshots.loose() != Some(self.offsets.log_end()) && self.activity.has_appended();
        if is_new && !self.directory.is_missing() {
            self.write_snapshot(self.offsets.log_end(), ops);
        }
    }

    pub(super) fn write_partition_metadata<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let content = Bytes::from(write_partition_metadata(self.spec.topic_id));
        self.write_metadata_file(PARTITION_METADATA_FILE, content, Pending::MetadataWritten, ops);
    }

    pub(super) fn write_metadata_file<M>(
        &mut self,
        name: &str,
        content: Bytes,
        pending: Pending,
        ops: &mut Vec<Op<M>>,
    ) {
        let path = self.spec.dir.join(name);
        let token = self.in_flight_ops.register(pending);
        ops.push(Op::WriteWhole { token, path, content });
    }
}

/// Returns the transaction marker in a batch, if it is one.
#[inline]
fn end_txn(header: &BatchHeader, bytes: Option<&[u8]>) -> Option<EndTxn> {
    if !header.is_control() {
        return None;
    }
    let view = BatchView::first(bytes?).ok()?;
    end_txn_of(&view).ok()?
}
