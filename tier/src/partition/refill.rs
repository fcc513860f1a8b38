//! Brings back from the store what a leader's log lacks, before the leader serves requests.
//!
//! A tiered log continues at the end of the tier. A backed-up log appends the batches of its
//! backup, so after a crash it is again a prefix of the backup. Either log is then reopened, and
//! gets the markers of the transactions that the store leaves open.

use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, EndTxn, LeaderEpoch, Log, Offset, ProducerStamp,
    ProducerState, TxnOutcome, end_txn_batch, producer_snapshot,
};
use millrace_io::Mono;

use super::leader::LOG_WAIT_MS;
use super::{Outcome, Partition, Role};
use crate::format::{Entry, Manifest};
use crate::progress::Period;
use crate::service::Env;
use crate::task::Io;
use crate::{Error, Event, LogChange, Result, Settings, read};

/// A download of a backup.
#[derive(Clone, Copy)]
pub(super) struct Refill {
    /// The sequence number of the manifest that is downloaded.
    sequence: i64,
    /// The log end offset at the previous step.
    previous_end: Option<Offset>,
}

impl Partition {
    /// Returns whether the known manifest continues the log, or decides its open transactions.
    pub(super) fn needs_refill(&self, log: &Log) -> bool {
        let Some(manifest) = &self.manifest else { return false };
        let log_end = log.log_end_offset();
        // Only stable records are uploaded, so such a transaction has lost its marker.
        let lacks_markers = || {
            !log.spec().config.is_mirrored
                && log.producers().iter().any(|(_, producer)| producer.txn_first_offset.is_some())
        };

        self.refill.is_some()
            || self.superseded_from(log).is_some()
            || self.is_replaceable_by_backup(log)
            || self.common_end(log) == Some(log_end) && (log_end < manifest.end || lacks_markers())
    }

    /// Returns the start of the log's uncommitted tail, if a later leader has uploaded other records
    /// there. An unclean leader that has not served yet truncates it, as it would have as a follower.
    fn superseded_from(&self, log: &Log) -> Option<Offset> {
        if self.assignment.role != Role::IncompleteLeader || self.skips_until.is_none() {
            return None;
        }
        let manifest = self.manifest.as_ref()?;
        let common = self.common_end(log)?;
        let log_end = log.log_end_offset();

        let committed = self.leader.as_ref()?.inherited_watermark.max(log.local_start_offset());
        let is_store_newer =
            manifest.epochs.epoch_of(manifest.end.plus(-1)) > log.epoch_of(log_end.plus(-1));
        let is_uncommitted = (committed..log_end.min(manifest.end)).contains(&common);
        (is_uncommitted && is_store_newer && self.refill.is_none()).then_some(common)
    }

    /// Returns whether the only replica has a damaged segment, and its backup has the whole log.
    pub(super) fn is_replaceable_by_backup(&self, log: &Log) -> bool {
        let log_end = log.log_end_offset();
        let is_complete = |backup: &Arc<Manifest>| {
            backup.start <= log.log_start_offset() && !backup.entries().any(Entry::is_lost)
        };

        self.assignment.is_only_replica
            && self.assignment.prefix.tier.is_none()
            && log.quarantined_segments().any(|base| base < log_end)
            && self.common_end(log) == Some(log_end)
            && self.manifest.as_ref().is_some_and(is_complete)
    }

    /// Takes the next step of completing the log from the store. [`Self::needs_refill`] must hold.
    pub(super) fn advance_refill(
        &mut self,
        env: &mut Env,
        log: &Log,
        current: Arc<Manifest>,
    ) -> Result<()> {
        // The leader takes no records until the refill has ended.
        self.skips_until = Some(Mono(u64::MAX));
        let key = current.prefix.partition;
        let log_end = log.log_end_offset();
        let settings = Arc::clone(&env.settings);

        if log.committed_offset() < log_end {
            // The previous step's batches are still being written.
            env.visit_at(env.now.mono.plus_ms(LOG_WAIT_MS), key);
        } else if let Some(refill) = &mut self.refill {
            if refill.sequence != current.sequence || current.end <= log_end {
                // The download is complete or outdated. This removes nothing, but reopens the log.
                env.events.push_back(Event::Change(key, LogChange::TruncateTo(log_end)));
                return Ok(());
            }
            // The previous step must have advanced the log, or the download would never end.
            if refill.previous_end.replace(log_end) >= Some(log_end) {
                return Err(Error::local("cannot download the backup", "the log takes no records"));
            }
            self.spawn(env, |io| async move {
                next_batches(&io, &settings, &current, log_end).await.map(append)
            });
        } else if let Some(offset) = self.superseded_from(log) {
            env.events.push_back(Event::Change(key, LogChange::TruncateTo(offset)));
        } else if self.is_replaceable_by_backup(log) {
            let change = LogChange::TruncateTo(log.local_start_offset());
            self.spawn(env, |io| async move {
                // Local records are removed only for a backup that is known to be readable.
                count_records(&io, &settings, &current, current.start).await?;
                Ok(Outcome::Change(change))
            });
        } else if log_end == current.end {
            // The log has all records, and lacks only the markers of its open transactions.
            let producers = log.producers().clone();
            let epoch = self.assignment.epoch;
            self.spawn(env, |io| async move {
                markers(&io, &current, &producers, epoch).await.map(append)
            });
        } else if current.prefix.tier.is_some() {
            // A tiered log is not downloaded. It restarts at the tier's end.
            self.read_tier_end(env, current);
        } else {
            if self.assignment.has_group_state {
                doubt_latest_commits(env, &current);
            }
            let local = log.local_start_offset()..log_end;
            self.spawn(env, |io| async move { prepare(&io, &settings, &current, local).await });
        }
        Ok(())
    }
}

impl Refill {
    pub(super) const fn new(sequence: i64) -> Self {
        Self { sequence, previous_end: None }
    }

    /// Allows the next step to start at the same log end as the failed one.
    pub(super) const fn on_failure(&mut self) {
        self.previous_end = None;
    }
}

/// A disk that lacks uploaded commits may also lack the records that were still waiting for their
/// upload, so a later restore must not trust the last commits.
fn doubt_latest_commits(env: &mut Env, backup: &Manifest) {
    let history_ms = env.settings.group_history_ms().cast_signed();
    let last_ms = backup.entries().next_back().map_or(0, |entry| entry.uploaded_ms);
    let period =
        Period { start: last_ms.saturating_sub(history_ms), end: last_ms.saturating_add(1) };
    env.doubtful_commits = env.doubtful_commits.followed_by(period);
}

const fn append(batches: Bytes) -> Outcome {
    Outcome::Change(LogChange::Append(batches))
}

/// Decides whether the backup can be appended to the `local` offsets. If it was compacted after
/// them, it may lack the tombstones of local records, and must replace them.
async fn prepare(
    io: &Io,
    settings: &Settings,
    backup: &Manifest,
    local: std::ops::Range<Offset>,
) -> Result<Outcome> {
    // The backup is not compacted after `local` if it has a record for every later offset.
    let has_losses = backup.entries().any(Entry::is_lost);
    let change = if local.end < backup.start {
        LogChange::RestartAt(backup.start)
    } else if local.is_empty()
        || has_losses
        || count_records(io, settings, backup, local.end).await? >= backup.end.0 - local.end.0
    {
        return Ok(Outcome::Refillable(backup.sequence));
    } else {
        LogChange::TruncateTo(local.start)
    };

    // Local records are removed only for a backup that is known to be readable.
    if !local.is_empty() {
        count_records(io, settings, backup, backup.start).await?;
    }
    Ok(Outcome::Change(change))
}

/// Downloads and verifies a backup from an offset on, and returns the number of its records.
async fn count_records(
    io: &Io,
    settings: &Settings,
    backup: &Manifest,
    mut from: Offset,
) -> Result<i64> {
    let mut count = 0;
    while from < backup.end {
        for batch in BatchIter::new(&next_batches(io, settings, backup, from).await?) {
            count += i64::from(batch.header.record_count);
            from = from.max(batch.header.next_offset());
        }
    }
    Ok(count)
}

/// Returns at least one batch that ends after `from`, which must lie below the backup's end.
async fn next_batches(
    io: &Io,
    settings: &Settings,
    backup: &Manifest,
    from: Offset,
) -> Result<Bytes> {
    let entry = backup.entries_from(from).next().copied();
    let entry = entry.ok_or_else(|| Error::corrupt(&backup.prefix.manifest(), "it ends early"))?;

    let chunk = read::chunk_at(io, settings, backup.prefix, entry, from).await?.unwrap_or_default();
    if let Some(first) = BatchIter::new(&chunk).find(|batch| batch.header.next_offset() > from) {
        return Ok(chunk.slice(first.position..));
    }
    // The entry has no more records, so an empty batch advances the log to its end.
    Ok(empty_batch(backup, entry.end.plus(-1)).into())
}

/// Returns a batch without records, which makes a log reach the end of a gap.
pub(crate) fn empty_batch(manifest: &Manifest, base_offset: Offset) -> Vec<u8> {
    let leader_epoch = manifest.epochs.epoch_of(base_offset).unwrap_or(LeaderEpoch::NONE);
    let mut batch =
        BatchBuilder::new(BatchSpec { base_offset, leader_epoch, ..BatchSpec::default() });
    batch.keep_last_offset_delta(0);
    batch.build().expect("an uncompressed batch always builds").to_vec()
}

/// Returns the markers for a log that ends where the store does. A transaction is committed if the
/// last index has it as open, and not as aborted.
async fn markers(
    io: &Io,
    manifest: &Manifest,
    producers: &ProducerState,
    epoch: LeaderEpoch,
) -> Result<Bytes> {
    let index = read::last_index(io, manifest).await?;
    let stored = producer_snapshot::decode(&index.producers).unwrap_or_default();
    let open = producers.iter().filter(|(_, producer)| producer.txn_first_offset.is_some());

    let mut batches = Vec::new();
    for ((id, producer), offset) in open.zip(manifest.end.0..) {
        let is_open = stored.entry(id).is_some_and(|entry| entry.txn_first_offset.is_some());
        let is_aborted = index
            .aborted
            .iter()
            .any(|txn| txn.producer_id == id && txn.last_offset >= manifest.end);
        let is_committed = is_open && !is_aborted;
        let marker = EndTxn {
            outcome: if is_committed { TxnOutcome::Committed } else { TxnOutcome::Aborted },
            coordinator_epoch: producer.coordinator_epoch.max(0),
            timestamp: io.now().wall.0,
        };
        let stamp = ProducerStamp { id, epoch: producer.epoch, base_sequence: -1 };

        // The checksum covers neither the offset nor the epoch.
        let mut batch = end_txn_batch(stamp, marker).to_vec();
        batch[..8].copy_from_slice(&offset.to_be_bytes());
        batch[12..16].copy_from_slice(&epoch.0.to_be_bytes());
        batches.extend(batch);
    }
    Ok(batches.into())
}
