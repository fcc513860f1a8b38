//! Loads a group or transaction coordinator from its snapshot, before the runtime replays the rest of the log.
//!
//! The load time therefore depends on the size of its state and on what was written since
//! the last snapshot, not on the log's history. A snapshot that is incomplete, too old or from
//! another log is removed, and the whole log is replayed.

use bytes::Bytes;
use millrace_engine::{LeaderEpoch, Offset};
use millrace_groups::snapshot_file::{FormatError, TRAILER_BYTES, Trailer, read_batches};
use millrace_io::{Completion, FileRef, IoError, IoErrorKind, Now, Op, OpenMode, Token, WallMs};
use millrace_logging::target;
use millrace_transactions::TxnCoordinator;
use millrace_wire::WireError;
use tracing::warn;

use crate::context::{Context, MessageBatch, PartitionId, TokenOwner};
use crate::coordinators::group_snapshot::{Snapshots, snapshot_path};
use crate::coordinators::groups::new_coordinator;
use crate::coordinators::offsets_topic::Entry;
use crate::coordinators::runtime::{Hosted, Instance, LOAD_BYTES, Load, Progress, StateMachine};
use crate::coordinators::transactions::txn_config;
use crate::coordinators::{Coordinators, CoordinatorsMut, Pending};
use crate::replicas::{Partition, Replicas};

/// The most groups that one log line names.
const NAMES_REPORTED_MAX: usize = 10;

/// A snapshot that is being read.
#[derive(Debug, Default)]
pub(crate) struct ReadingSnapshot {
    file: Option<FileRef>,
    /// The length of the batches, excluding the trailer.
    bytes: u64,
    position: u64,
    trailer: Option<Trailer>,
    /// The number of records read so far.
    records: u64,
}

/// Why a snapshot is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotError {
    #[error("{0}")]
    Io(IoError),
    #[error("{0}")]
    Malformed(#[from] FormatError),
    #[error("it is too short")]
    TooShort,
    #[error("it ends within a batch")]
    Truncated,
    #[error("{read} of {expected} records")]
    RecordCount { read: u64, expected: u64 },
    #[error("it was taken at another log start offset")]
    OtherLogStart,
    #[error("it is ahead of the log end offset")]
    AheadOfLog,
    #[error("it is older than delete.retention.ms")]
    Expired,
    #[error("the log may have been truncated since")]
    OtherEpoch,
    #[error("compaction may have removed later tombstones")]
    BehindCompaction,
}

/// Takes the records of a snapshot.
trait Restore {
    fn restore(&mut self, now: Now, key: &[u8], value: &[u8]) -> Result<(), WireError>;
}

impl<M: StateMachine> Restore for M {
    fn restore(&mut self, now: Now, key: &[u8], value: &[u8]) -> Result<(), WireError> {
        self.replay_entry(now, Entry::Record { producer_id: None, key, value: Some(value) })
    }
}

/// What a load needs of a hosted coordinator of either kind.
struct Loadable<'a> {
    instance: Instance,
    coordinator: &'a mut dyn Restore,
    snapshots: &'a mut Snapshots,
    next_offset: &'a mut i64,
    load: &'a Load,
}

impl<'a> Loadable<'a> {
    fn of<M: StateMachine<Snapshots = Snapshots>>(
        hosted: &'a mut Hosted<M>,
        id: PartitionId,
    ) -> Self {
        let instance = hosted.instance(id);
        let Hosted { coordinator, snapshots, next_offset, load, .. } = hosted;
        Self { instance, coordinator, snapshots, next_offset, load }
    }
}

impl Coordinators {
    fn loadable(&mut self, id: PartitionId) -> Option<Loadable<'_>> {
        match self.groups.hosted.get_mut(&id) {
            Some(hosted) => Some(Loadable::of(hosted, id)),
            None => self.txns.hosted.get_mut(&id).map(|hosted| Loadable::of(hosted, id)),
        }
    }
}

impl CoordinatorsMut<'_> {
    /// Reads the trailer of an opened snapshot. Without a snapshot, the whole log is replayed.
    fn on_snapshot_opened(&mut self, id: PartitionId, result: Result<(FileRef, u64), IoError>) {
        let Some(reading) = self.reading_snapshot(id) else { return };
        match result {
            Ok((file, length)) => match length.checked_sub(TRAILER_BYTES.into()) {
                Some(bytes) => {
                    reading.bytes = bytes;
                    reading.file = Some(file.clone());
                    self.load_op(id, |token| Op::Read {
                        token,
                        file,
                        position: bytes,
                        length: TRAILER_BYTES,
                    });
                }
                None => self.ignore_snapshot(id, &SnapshotError::TooShort),
            },
            Err(error) if error.kind == IoErrorKind::NotFound => self.load_log(id),
            Err(error) => self.ignore_snapshot(id, &SnapshotError::Io(error)),
        }
    }

    fn on_snapshot_read(&mut self, id: PartitionId, result: Result<Bytes, IoError>) {
        let applied = match result {
            Ok(bytes) => self.apply_snapshot_chunk(id, &bytes),
            Err(error) => Err(SnapshotError::Io(error)),
        };
        if let Err(error) = applied {
            self.ignore_snapshot(id, &error);
        }
    }

    /// Applies the snapshot's trailer or a chunk, then reads the next chunk or the log.
    fn apply_snapshot_chunk(
        &mut self,
        id: PartitionId,
        bytes: &Bytes,
    ) -> Result<(), SnapshotError> {
        let Some(hosted) = self.state.loadable(id) else { return Ok(()) };
        let Some(reading) = hosted.snapshots.reading.as_deref_mut() else { return Ok(()) };

        // This is set if the next batch is larger than the chunk that was read.
        let mut batch_bytes = None;
        if reading.trailer.is_none() {
            let trailer = Trailer::decode(bytes)?;
            let Some(partition) = self.replicas.partitions().get(id) else { return Ok(()) };
            let end = partition.log.high_watermark();
            check_snapshot(partition, self.cx.now.wall, &trailer, Trailer::epoch_in(bytes), end)?;
            reading.trailer = Some(trailer);
        } else {
            let replay =
                |key: &[u8], value: &[u8]| hosted.coordinator.restore(self.cx.now, key, value);
            let read = read_batches(bytes, reading.records, replay)?;
            reading.position += read.consumed_bytes as u64;
            reading.records = read.next_record;

            if read.consumed_bytes == 0 {
                batch_bytes = Some(read.next_batch_bytes.ok_or(SnapshotError::Truncated)? as u64);
            }
        }

        let remaining = reading.bytes - reading.position;
        if remaining > 0 {
            let length = batch_bytes.unwrap_or(u64::from(LOAD_BYTES).min(remaining));
            if length > remaining {
                return Err(SnapshotError::Truncated);
            }
            let length = u32::try_from(length).unwrap_or(u32::MAX);
            let position = reading.position;
            let Some(file) = reading.file.clone() else {
                debug_assert!(false, "a snapshot is opened before it is read");
                return Ok(());
            };
            self.load_op(id, |token| Op::Read { token, file, position, length });
            return Ok(());
        }

        let Some(trailer) = reading.trailer else {
            debug_assert!(false, "the trailer is read first");
            return Ok(());
        };
        if reading.records != trailer.records {
            return Err(SnapshotError::RecordCount {
                read: reading.records,
                expected: trailer.records,
            });
        }

        *hosted.next_offset = trailer.from;
        let bytes = reading.bytes;
        hosted.snapshots.on_loaded(bytes, trailer.started_at.0);
        self.replicas.keep_tombstones_from(id, Offset(trailer.from));
        if self.state.groups.hosted.contains_key(&id) {
            self.cx.counters.group_records_loaded.add(trailer.records);
            self.cx.counters.group_snapshots_loaded.add(1);
        }

        self.load_log(id);
        Ok(())
    }

    /// Discards an unusable snapshot and replays the whole log. The file is removed, because it
    /// could appear valid again once the log has grown. Nothing is replayed if this shard no longer
    /// has the partition or its coordinator.
    fn ignore_snapshot(&mut self, id: PartitionId, reason: &SnapshotError) {
        // Requests may be waiting for the load in the coordinator that is replaced.
        self.resign_transactions(id);

        let mut kind = "group";
        if let Some(hosted) = self.state.groups.hosted.get_mut(&id) {
            self.cx.counters.group_snapshots_ignored.add(1);
            hosted.coordinator = new_coordinator(self.cx);
        } else if let Some(hosted) = self.state.txns.hosted.get_mut(&id) {
            kind = "transaction";
            hosted.coordinator = TxnCoordinator::new(txn_config(self.cx));
        }

        warn!(
            target: target::COORDINATOR,
            partition = self.replicas.partitions().get(id).map(Partition::name),
            "ignoring the {kind} snapshot and replaying the whole log: {reason}"
        );
        self.state.replica_snapshots.forget(id);

        // The completion of the removal starts the replay.
        if let Some(path) = snapshot_path(self.replicas, id) {
            self.load_op(id, |token| Op::Remove { token, path });
        }
    }

    /// Logs the groups of unknown types, once all coordinators are loaded.
    fn report_foreign_groups(&mut self) {
        let hosted = self.state.groups.hosted.values();
        if !hosted.clone().all(|hosted| hosted.coordinator.is_loaded()) {
            return;
        }

        let names: Vec<&str> = hosted
            .flat_map(|hosted| hosted.coordinator.foreign_groups())
            .map(|name| &**name)
            .collect();
        if names.is_empty() {
            return;
        }

        let omitted = names.len().saturating_sub(NAMES_REPORTED_MAX);
        let listed = names[..names.len() - omitted].join(", ");
        let more = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
        warn!(
            target: target::COORDINATOR,
            "groups of an unknown type are not served, but their records are kept: {listed}{more}"
        );
    }

    /// Starts loading a partition's coordinator, unless it is already loading or loaded.
    pub(super) fn begin_load(&mut self, id: PartitionId) {
        let Some(hosted) = self.state.loadable(id) else { return };
        let Some(partition) = self.replicas.partitions().get(id) else { return };
        if !matches!(hosted.load, Load::NotBegun) || hosted.snapshots.reading.is_some() {
            return;
        }

        hosted.snapshots.reading = Some(Box::default());
        self.count_loads();

        let log = &partition.log;
        if log.high_watermark() == log.log_start_offset() {
            remove_snapshot(self.cx, self.replicas, id);
            self.load_log(id);
        } else if let Some(path) = snapshot_path(self.replicas, id) {
            self.load_op(id, |token| Op::Open { token, path, mode: OpenMode::Read });
        }
    }

    /// Emits a file operation whose completion goes to [`Self::on_snapshot_load_completion`].
    fn load_op(&mut self, id: PartitionId, op: impl FnOnce(Token) -> Op<MessageBatch>) {
        let Some(hosted) = self.state.loadable(id) else { return };
        let pending = Pending::SnapshotLoad(hosted.instance);
        let key = self.state.requests.insert(pending);
        self.cx.ops.push(op(TokenOwner::GroupTasks.token(key.slot)));
    }

    fn reading_snapshot(&mut self, id: PartitionId) -> Option<&mut ReadingSnapshot> {
        self.state.loadable(id)?.snapshots.reading.as_deref_mut()
    }

    pub(super) fn on_snapshot_load_completion(
        &mut self,
        id: PartitionId,
        completion: Completion<MessageBatch>,
    ) {
        if let Completion::Opened { result, .. } = completion {
            self.on_snapshot_opened(id, result);
        } else if let Completion::Read { result, .. } = completion {
            self.on_snapshot_read(id, result);
        } else {
            // An unusable snapshot was removed. If that failed, the next startup tries again.
            self.load_log(id);
        }
    }

    /// Replays the part of the log that the snapshot does not cover.
    fn load_log(&mut self, id: PartitionId) {
        if let Some(hosted) = self.state.loadable(id) {
            hosted.snapshots.reading = None;
            // Only one of the two hosts the partition.
            self.state.txns.load(self.cx, self.replicas, id);
            self.state.groups.load(self.cx, self.replicas, id);
        }
    }

    /// Puts a coordinator into service after its log has been replayed.
    pub(super) fn end_load(&mut self, id: PartitionId, progress: Progress) {
        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };
        hosted.load = Load::Done;
        hosted.snapshots.tail_bytes += progress.bytes;
        hosted.coordinator.on_loaded(self.cx.now);
        self.state.group_memory.charge(self.cx, hosted.coordinator.member_bytes());
        self.cx.counters.group_records_loaded.add(progress.records);

        self.count_loads();
        self.report_foreign_groups();
        self.drain_groups(id);
        self.begin_lag_reports();
        self.maybe_begin_snapshot(id);
    }

    /// Updates the gauge of coordinators that are loading.
    pub(super) fn count_loads(&self) {
        let loading = self.state.groups.hosted.values().filter(|hosted| {
            hosted.snapshots.reading.is_some() || matches!(hosted.load, Load::Running(_))
        });
        self.cx.counters.group_partitions_loading.set(loading.count() as u64);
    }
}

/// Checks that a snapshot matches a prefix of the log below `end`. `epoch` is the one in its trailer.
pub(super) fn check_snapshot(
    partition: &Partition,
    now: WallMs,
    trailer: &Trailer,
    epoch: Option<LeaderEpoch>,
    end: Offset,
) -> Result<(), SnapshotError> {
    let log = &partition.log;
    if trailer.log_start != log.log_start_offset().0 {
        return Err(SnapshotError::OtherLogStart);
    }

    if !(trailer.log_start..=trailer.until).contains(&trailer.from) || trailer.until > end.0 {
        return Err(SnapshotError::AheadOfLog);
    }

    // Only a single node's group coordinator writes no epoch, and it waits for a durable log instead.
    if epoch.is_some() || partition.replica.is_some() {
        if epoch.is_none() || epoch != log.epoch_of(Offset(trailer.until).plus(-1)) {
            return Err(SnapshotError::OtherEpoch);
        }

        let from = Offset(trailer.from);
        if from < log.superseding_end() && !log.has_deletions_from(from) {
            return Err(SnapshotError::BehindCompaction);
        }
    }

    let retention_ms = log.spec().config.delete_retention_ms;
    // The age counts as 0 if the clock was set back.
    let age_ms = u64::try_from(now.0.saturating_sub(trailer.started_at.0)).unwrap_or(0);
    if age_ms >= retention_ms {
        return Err(SnapshotError::Expired);
    }
    Ok(())
}

/// Removes a snapshot that does not match the log, so that it cannot appear valid later.
pub(super) fn remove_snapshot(cx: &mut Context, replicas: &Replicas, id: PartitionId) {
    if let Some(path) = snapshot_path(replicas, id) {
        // No pending entry has this slot, so the completion is ignored.
        let token = TokenOwner::GroupTasks.token(u32::MAX);
        cx.ops.push(Op::Remove { token, path });
    }
}
