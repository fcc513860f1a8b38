//! Writes snapshots of a single node's group coordinators while they keep serving requests. A node of a
//! cluster uses `replica_snapshots.rs`.
//!
//! A snapshot starts when the log has grown by the size of the previous one. It is written to a
//! temporary file in chunks. Once the appends that overlapped it have completed and are durable,
//! the trailer is written, and the file is fsynced and renamed (see [`Stage`]).
//!
//! A shard writes one snapshot at a time. A chunk has a few hundred records and takes the shard
//! tens of microseconds, and its write has background priority. Any failure abandons the snapshot
//! and keeps the old one.
//!
//! A snapshot is correct because:
//!
//! - It records a log offset, and everything after that offset is replayed on load (see
//!   `snapshot.rs` in `millrace-groups`).
//! - It is renamed into place only when the log is durable for everything that it contains.
//! - Compaction keeps the tombstones after that offset
//!   ([`millrace_engine::Log::keep_tombstones_from`]), so deleted state cannot reappear. Other
//!   software keeps them only for `delete.retention.ms`, so an older snapshot is not used.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_engine::Offset;
use millrace_groups::SnapshotWalk;
use millrace_groups::snapshot_file::{
    SNAPSHOT_FILE, SNAPSHOT_TEMPORARY_FILE, SnapshotBatch, Trailer,
};
use millrace_io::{Completion, FileRef, IoError, Mono, Op, OpenMode, Token};
use millrace_logging::target;
use tracing::warn;

use crate::context::{MessageBatch, OFFSETS_TOPIC, PartitionId, TokenOwner};
use crate::coordinators::group_loading::ReadingSnapshot;
use crate::coordinators::{CoordinatorsMut, Pending, Timer};
use crate::replicas::Replicas;

/// The number of records in one chunk.
pub(super) const CHUNK_RECORDS: usize = 256;
/// The interval at which a finished snapshot checks whether the log is durable.
const DURABILITY_CHECK_MS: u64 = 1_000;
/// The delay before another snapshot is attempted after a failure.
pub(super) const PAUSE_MS: u64 = 60_000;

/// The snapshot state of one partition.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    stored: Option<StoredSnapshot>,
    /// Whether the coordinator was loaded from a snapshot.
    pub(super) was_loaded: bool,
    /// The bytes appended to the log since the snapshot.
    pub(super) tail_bytes: u64,
    writing: Option<Box<WritingSnapshot>>,
    /// The snapshot that the coordinator is being loaded from.
    pub(super) reading: Option<Box<ReadingSnapshot>>,
    not_before: Mono,
}

/// The snapshot on disk.
#[derive(Clone, Copy, Debug)]
struct StoredSnapshot {
    bytes: u64,
    /// When it was started, in ms since the Unix epoch.
    at_ms: i64,
}

/// A snapshot that is being taken.
#[derive(Debug)]
struct WritingSnapshot {
    trailer: Trailer,
    stage: Stage,
    walk: SnapshotWalk,
    file: Option<FileRef>,
    bytes: u64,
    /// The coordinator's count of failed appends when the snapshot started.
    failed: u64,
    /// The coordinator's count of started appends when the last chunk was produced.
    begun: u64,
    /// Whether those appends have completed. The trailer's `until` then bounds the snapshot.
    is_decided: bool,
}

/// The step that a snapshot is waiting for, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Opening,
    Truncating,
    Writing,
    AwaitingDurability,
    WritingTrailer,
    Syncing,
    Renaming,
    SyncingDirectory,
}

/// Why a snapshot is abandoned.
pub(crate) enum AbandonReason {
    Io(IoError),
    /// A shutdown or a failed append interrupted it, which is not logged.
    Interrupted,
}

impl Snapshots {
    /// Records the size and start time of the snapshot that was loaded.
    pub(super) const fn on_loaded(&mut self, bytes: u64, at_ms: i64) {
        self.stored = Some(StoredSnapshot { bytes, at_ms });
        self.was_loaded = true;
    }
}

impl CoordinatorsMut<'_> {
    /// Counts the size of a batch that is being appended to a coordinator's log.
    pub(super) fn count_tail(&mut self, id: PartitionId, bytes: usize) {
        if let Some(hosted) = self.state.groups.hosted.get_mut(&id) {
            hosted.snapshots.tail_bytes += bytes as u64;
        }
    }

    /// Starts a snapshot if the log has grown enough since the last one, or if that one is old.
    pub(super) fn maybe_begin_snapshot(&mut self, id: PartitionId) {
        if self.cx.is_stopping() || self.state.snapshotting.is_some() {
            return;
        }
        let Some(hosted) = self.state.groups.hosted.get(&id) else { return };
        let Some(partition) = self.replicas.partitions().get(id) else { return };

        let snapshots = &hosted.snapshots;
        let config = &partition.log.spec().config;
        let retention_ms = config.delete_retention_ms;
        let (stored_bytes, is_old) = match snapshots.stored {
            Some(StoredSnapshot { bytes, at_ms }) => {
                let age_ms = u64::try_from(self.cx.now.wall.0.saturating_sub(at_ms)).unwrap_or(0);
                // A snapshot expires after `delete.retention.ms`, so it is renewed halfway.
                (bytes, age_ms > retention_ms / 2)
            }
            None => (0, false),
        };

        // A snapshot pays off once the log after the previous one is at least as large as it.
        let due_bytes = stored_bytes.max(self.cx.setup.storage.group_snapshot_bytes);
        let is_due = snapshots.tail_bytes >= due_bytes || (is_old && snapshots.tail_bytes > 0);
        let is_possible = hosted.coordinator.is_loaded()
            && partition.replica.is_none()
            && retention_ms > 0
            && config.cleanup_compact
            && !partition.log.is_compacting()
            && self.cx.now.mono >= snapshots.not_before;
        if is_due && is_possible {
            self.begin_snapshot(id);
        }
    }

    fn begin_snapshot(&mut self, id: PartitionId) {
        let Some(path) = offsets_file(self.replicas, id, SNAPSHOT_TEMPORARY_FILE) else { return };
        let Some(partition) = self.replicas.partitions().get(id) else { return };
        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };

        // Records of open transactions are not in the coordinator's state yet.
        let from = hosted.next_offset.min(partition.log.last_stable_offset().0);
        let log_start = partition.log.log_start_offset().0;
        // An existing snapshot keeps its earlier offset until this one has replaced it.
        if hosted.snapshots.stored.is_none() {
            self.replicas.keep_tombstones_from(id, Offset(from));
        }

        hosted.snapshots.tail_bytes = 0;
        hosted.snapshots.writing = Some(Box::new(WritingSnapshot {
            trailer: Trailer {
                from,
                until: from,
                log_start,
                started_at: self.cx.now.wall,
                records: 0,
            },
            stage: Stage::Opening,
            walk: SnapshotWalk::default(),
            file: None,
            bytes: 0,
            failed: hosted.coordinator.appends_failed(),
            begun: 0,
            is_decided: false,
        }));

        self.state.snapshotting = Some(id);
        self.snapshot_op(id, |token| Op::Open { token, path, mode: OpenMode::Create });
    }

    /// Emits a file operation whose completion goes to [`Self::on_snapshot_completion`].
    fn snapshot_op(&mut self, id: PartitionId, op: impl FnOnce(Token) -> Op<MessageBatch>) {
        let Some(hosted) = self.state.groups.hosted.get(&id) else { return };
        let key = self.state.requests.insert(Pending::GroupSnapshot(hosted.instance(id)));
        self.cx.ops.push(op(TokenOwner::GroupTasks.token(key.slot)));
    }

    /// Handles the completion of a snapshot's file operation.
    pub(super) fn on_snapshot_completion(
        &mut self,
        id: PartitionId,
        completion: Completion<MessageBatch>,
    ) {
        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };
        let Some(writing) = &mut hosted.snapshots.writing else { return };

        #[expect(clippy::wildcard_enum_match_arm, reason = "a snapshot has no other operations")]
        let result = match completion {
            Completion::Opened { result, .. } => result.map(|(file, length)| {
                writing.file = Some(file);
                // An empty file counts as already truncated.
                if length == 0 {
                    writing.stage = Stage::Truncating;
                }
            }),
            Completion::Wrote { result, .. } | Completion::Done { result, .. } => result,
            _ => return,
        };

        match result {
            Ok(()) => self.continue_snapshot(id),
            Err(error) => self.abandon_snapshot(id, AbandonReason::Io(error)),
        }
    }

    /// Starts the step that follows the current stage.
    fn continue_snapshot(&mut self, id: PartitionId) {
        if self.cx.is_stopping() {
            self.abandon_snapshot(id, AbandonReason::Interrupted);
            return;
        }

        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };
        let Some(writing) = &mut hosted.snapshots.writing else { return };
        let Some(file) = writing.file.clone() else { return };

        match writing.stage {
            Stage::Opening => {
                writing.stage = Stage::Truncating;
                self.snapshot_op(id, |token| Op::Truncate { token, file, length: 0 });
            }
            Stage::Truncating | Stage::Writing => self.write_next_chunk(id, file),
            Stage::AwaitingDurability => self.write_trailer_if_durable(id),
            Stage::WritingTrailer => {
                writing.stage = Stage::Syncing;
                self.snapshot_op(id, |token| Op::Sync { token, file });
            }
            Stage::Syncing => {
                writing.stage = Stage::Renaming;
                let paths = offsets_file(self.replicas, id, SNAPSHOT_TEMPORARY_FILE)
                    .zip(snapshot_path(self.replicas, id));
                let Some((from, to)) = paths else { return };
                self.snapshot_op(id, |token| Op::Rename { token, from, to });
            }
            Stage::Renaming => {
                writing.stage = Stage::SyncingDirectory;
                let Some(path) = offsets_file(self.replicas, id, "") else { return };
                self.snapshot_op(id, |token| Op::SyncDir { token, path });
            }
            Stage::SyncingDirectory => {
                let Trailer { from, started_at, .. } = writing.trailer;
                hosted.snapshots.stored =
                    Some(StoredSnapshot { bytes: writing.bytes, at_ms: started_at.0 });
                hosted.snapshots.writing = None;
                self.replicas.keep_tombstones_from(id, Offset(from));
                self.cx.counters.group_snapshots.add(1);
                self.begin_next_snapshot();
            }
        }
    }

    /// Writes the next chunk, or moves on to the next stage after the last one.
    fn write_next_chunk(&mut self, id: PartitionId, file: FileRef) {
        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };
        let Some(writing) = &mut hosted.snapshots.writing else { return };

        let mut piece = SnapshotBatch::new(writing.trailer.records);
        let now = self.cx.now.wall;
        let add = |key: &[u8], value: &[u8]| piece.add(now, key, value);
        let has_more = hosted.coordinator.snapshot_piece(&mut writing.walk, CHUNK_RECORDS, add);

        writing.stage = Stage::Writing;
        if !has_more {
            writing.stage = Stage::AwaitingDurability;
            writing.begun = hosted.coordinator.appends_begun();
        }

        // An empty last chunk needs no write.
        let Some((bytes, records)) = piece.finish() else {
            self.write_trailer_if_durable(id);
            return;
        };
        writing.trailer.records += records;
        self.write_snapshot(id, file, bytes);
    }

    fn write_snapshot(&mut self, id: PartitionId, file: FileRef, bytes: Bytes) {
        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };
        let Some(writing) = &mut hosted.snapshots.writing else { return };

        let position = writing.bytes;
        writing.bytes += bytes.len() as u64;
        let chunks = vec![bytes];
        let write = |token| Op::WriteBackground { token, file, position, chunks };
        self.snapshot_op(id, write);
    }

    /// Writes the trailer once the appends that overlapped the snapshot have completed and the log
    /// is durable up to them.
    fn write_trailer_if_durable(&mut self, id: PartitionId) {
        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };
        let Some(writing) = &mut hosted.snapshots.writing else { return };
        let Some(file) = writing.file.clone() else { return };

        if hosted.coordinator.appends_failed() != writing.failed {
            // The snapshot may have missed a group whose deletion was then rolled back.
            self.abandon_snapshot(id, AbandonReason::Interrupted);
            return;
        }

        // The end offset is fixed once, so that later appends cannot delay the snapshot.
        if !writing.is_decided && hosted.coordinator.has_finished_appends(writing.begun) {
            writing.is_decided = true;
            writing.trailer.until = hosted.next_offset;
        }

        let durable =
            self.replicas.partitions().get(id).map_or(0, |partition| partition.log.safe_offset().0);
        if !writing.is_decided || durable < writing.trailer.until {
            let at = self.cx.now.mono.plus_ms(DURABILITY_CHECK_MS);
            self.state.deadlines.add(at, Timer::GroupSnapshot(id));
            return;
        }

        writing.stage = Stage::WritingTrailer;
        let trailer = writing.trailer.encode();
        self.write_snapshot(id, file, trailer);
    }

    /// Rechecks a snapshot that waits for its log to become durable.
    pub(super) fn on_group_snapshot_due(&mut self, id: PartitionId) {
        let hosted = self.state.groups.hosted.get(&id);
        let writing = hosted.and_then(|hosted| hosted.snapshots.writing.as_ref());
        if writing.is_some_and(|writing| writing.stage == Stage::AwaitingDurability) {
            self.continue_snapshot(id);
        }
    }

    fn abandon_snapshot(&mut self, id: PartitionId, reason: AbandonReason) {
        if let AbandonReason::Io(error) = reason {
            warn!(
                target: target::COORDINATOR,
                partition = %format_args!("{OFFSETS_TOPIC}-{}", id.index),
                "cannot write a group snapshot: {error}"
            );
        }

        if let Some(hosted) = self.state.groups.hosted.get_mut(&id) {
            hosted.snapshots.writing = None;
            // The count was reset when the snapshot began. Raising it brings the retry forward.
            hosted.snapshots.tail_bytes += self.cx.setup.storage.group_snapshot_bytes;
            hosted.snapshots.not_before = self.cx.now.mono.plus_ms(PAUSE_MS);
        }

        if let Some(path) = offsets_file(self.replicas, id, SNAPSHOT_TEMPORARY_FILE) {
            // The result is ignored, because the next snapshot overwrites the file.
            let token = TokenOwner::GroupTasks.token(u32::MAX);
            self.cx.ops.push(Op::Remove { token, path });
        }
        self.begin_next_snapshot();
    }

    /// Ends the shard's current snapshot, and starts that of a partition that is due, if any.
    pub(super) fn begin_next_snapshot(&mut self) {
        self.state.snapshotting = None;
        for id in self.state.groups.ids() {
            self.maybe_begin_snapshot(id);
        }
    }
}

/// Returns the path of a file in a partition's directory, or of the directory if `name` is empty.
fn offsets_file(replicas: &Replicas, id: PartitionId, name: &str) -> Option<PathBuf> {
    replicas.partitions().get(id).map(|partition| partition.log.spec().dir.join(name))
}

/// Returns `None` if this shard does not have the partition.
pub(super) fn snapshot_path(replicas: &Replicas, id: PartitionId) -> Option<PathBuf> {
    offsets_file(replicas, id, SNAPSHOT_FILE)
}
