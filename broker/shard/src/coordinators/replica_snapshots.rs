//! Keeps a snapshot beside every replica of a group or transaction log, so that a new coordinator's
//! work follows the live state (decision 9).
//!
//! A replica builds its next snapshot from the previous one and the committed records after it. That
//! needs no coordinator, and no memory between two snapshots. A shard builds one at a time, and
//! decodes the records on a worker thread. The groups of a single node use `group_snapshot.rs`.
//!
//! ```text
//! Previous ──▶ Adding ──▶ Encoding ──▶ Writing
//!               ▲  ▼
//!              Reading
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_engine::{LeaderEpoch, Offset, ReadPlan};
use millrace_groups::snapshot_file::{TRAILER_BYTES, Trailer};
use millrace_io::{Completion, IoError, Mono, Op, Token, Work};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_transactions::TRANSACTION_TOPIC;
use tracing::debug;

use crate::context::{
    Context, MessageBatch, OFFSETS_TOPIC, OwnerRequest, OwnerResponse, PartitionId, PartitionRead,
    ReadDone, Recipient, TokenOwner,
};
use crate::coordinators::group_loading::check_snapshot;
use crate::coordinators::group_snapshot::{PAUSE_MS, snapshot_path};
use crate::coordinators::latest_records::LatestRecords;
use crate::coordinators::offsets_topic::partitions_of;
use crate::coordinators::{CoordinatorsMut, Pending, Timer};
use crate::replicas::Partition;

/// The interval at which a node of a cluster checks its replicas.
const CHECK_MS: u64 = 1_000;
/// A failover loads many partitions at once, so a replica's snapshot is due after this fraction of
/// the growth that a single node's groups need.
const GROWTH_DIVISOR: u64 = 8;
const READ_BYTES: u32 = 1 << 20;
const FILE_BYTES_MAX: u32 = 1 << 30;

#[derive(Debug, Default)]
pub(super) struct ReplicaSnapshots {
    known: BTreeMap<PartitionId, Known>,
    /// The partitions that the current round has yet to check.
    unchecked: Vec<PartitionId>,
    is_building: bool,
    check_at: Option<Mono>,
}

/// The result of a partition's latest build.
#[derive(Clone, Copy, Debug)]
enum Known {
    Stored(Stored),
    Failed { retry_at: Mono },
}

/// A snapshot file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stored {
    trailer: Trailer,
    epoch: LeaderEpoch,
    batch_bytes: usize,
}

/// A snapshot that is being built.
#[derive(Clone, Copy, Debug)]
pub(super) struct Build {
    id: PartitionId,
    trailer: Trailer,
    epoch: LeaderEpoch,
}

/// What a build waits for.
#[derive(Debug)]
pub(super) enum Stage {
    Previous,
    Adding,
    Reading(LatestRecords),
    Encoding,
    Writing(Stored),
}

#[derive(Debug, thiserror::Error)]
enum BuildError {
    #[error("{0}")]
    Io(IoError),
    #[error("the log cannot be read: {}", .0.name())]
    Refused(ErrorCode),
    #[error("a batch is damaged")]
    Damaged,
    #[error("the log was closed or truncated")]
    Interrupted,
}

impl ReplicaSnapshots {
    /// Records that a partition's snapshot file may be gone.
    pub(super) fn forget(&mut self, id: PartitionId) {
        self.known.remove(&id);
    }
}

impl Stored {
    fn of_file(file: &[u8]) -> Option<Self> {
        let batch_bytes = file.len().checked_sub(TRAILER_BYTES as usize)?;
        let end = &file[batch_bytes..];
        Some(Self {
            trailer: Trailer::decode(end).ok()?,
            epoch: Trailer::epoch_in(end)?,
            batch_bytes,
        })
    }

    /// Whether the snapshot belongs to the log, whose high watermark may lag after a restart.
    fn matches(&self, cx: &Context, partition: &Partition) -> bool {
        let end = partition.log.log_end_offset();
        check_snapshot(partition, cx.now.wall, &self.trailer, Some(self.epoch), end).is_ok()
    }
}

/// Whether a snapshot up to `end` should replace the `stored` one, which must match the log.
fn is_due(cx: &Context, partition: &Partition, stored: Option<Stored>, end: Offset) -> bool {
    let log = &partition.log;
    let bytes_from = |offset| {
        let backlog = log.backlog(offset);
        backlog.segment_bytes + backlog.later_bytes
    };
    let growth_from = |offset| bytes_from(offset).saturating_sub(bytes_from(end));
    let growth_min = (cx.setup.storage.group_snapshot_bytes / GROWTH_DIVISOR).max(1);
    let Some(Stored { trailer, batch_bytes, .. }) = stored else {
        return log.size_bytes().saturating_sub(bytes_from(end)) >= growth_min;
    };

    // A snapshot expires after `delete.retention.ms`, so it is renewed halfway.
    let age_ms = cx.now.wall.0.abs_diff(trailer.started_at.0);
    let is_old = age_ms > log.spec().config.delete_retention_ms / 2;
    let has_grown = growth_from(Offset(trailer.until)) >= growth_min.max(batch_bytes as u64);
    trailer.until <= end.0 && (is_old || has_grown)
}

impl CoordinatorsMut<'_> {
    /// Begins a round over the shard's replicas, unless one is in progress.
    pub(crate) fn check_replica_snapshots(&mut self) {
        let partitions = self.replicas.partitions();
        let mut ids = partitions_of(&self.cx.image, OFFSETS_TOPIC);
        ids.retain(|id| partitions.get(*id).is_some_and(|partition| partition.replica.is_some()));
        ids.extend(partitions_of(&self.cx.image, TRANSACTION_TOPIC));
        ids.retain(|id| partitions.get(*id).is_some());

        // The checkpoint interval suffices without a failover, and spares an idle node a timer.
        let snapshots = &mut self.state.replica_snapshots;
        let needs_timer = self.cx.has_peers && self.cx.is_serving() && !ids.is_empty();
        let check_at = needs_timer.then(|| self.cx.now.mono.plus_ms(CHECK_MS));
        self.state.deadlines.reset(&mut snapshots.check_at, check_at, Timer::ReplicaSnapshots);

        if !snapshots.is_building {
            snapshots.unchecked = ids;
            self.begin_next_build();
        }
    }

    pub(super) fn on_replica_snapshots_due(&mut self) {
        self.state.replica_snapshots.check_at = None;
        self.check_replica_snapshots();
    }

    fn begin_next_build(&mut self) {
        while let Some(id) = self.state.replica_snapshots.unchecked.pop() {
            if let Some(build) = self.due_build(id)
                && let Some(path) = snapshot_path(self.replicas, id)
            {
                self.state.replica_snapshots.is_building = true;
                self.replicas.keep_tombstones_from(id, Offset(0));
                let read = |token| Op::ReadWhole { token, path, length_max: FILE_BYTES_MAX };
                return self.build_op(build, Stage::Previous, read);
            }
        }
    }

    fn running_partition(&self, id: PartitionId) -> Option<&Partition> {
        let partition = self.replicas.partitions().get(id)?;
        (self.cx.is_serving() && partition.is_ready() && partition.log.is_running())
            .then_some(partition)
    }

    fn due_build(&self, id: PartitionId) -> Option<Build> {
        let partition = self.running_partition(id)?;
        let log = &partition.log;
        let config = &log.spec().config;
        if !config.cleanup_compact || config.delete_retention_ms < PAUSE_MS || log.is_compacting() {
            return None;
        }

        let stored = match self.state.replica_snapshots.known.get(&id) {
            Some(Known::Failed { retry_at }) if self.cx.now.mono < *retry_at => return None,
            Some(Known::Stored(stored)) if stored.matches(self.cx, partition) => Some(*stored),
            Some(_) | None => None,
        };

        // A sole replica may reuse unsynced offsets within one leader epoch.
        let mut end = log.high_watermark();
        if !log.is_replicated() {
            end = end.min(log.safe_offset());
        }
        if end <= log.log_start_offset().max(log.local_start_offset()) {
            return None;
        }

        let trailer = Trailer {
            from: end.0,
            until: end.0,
            log_start: log.log_start_offset().0,
            started_at: self.cx.now.wall,
            records: 0,
        };
        let epoch = log.epoch_of(end.plus(-1))?;
        is_due(self.cx, partition, stored, end).then_some(Build { id, trailer, epoch })
    }

    fn build_op(&mut self, build: Build, stage: Stage, op: impl FnOnce(Token) -> Op<MessageBatch>) {
        let key = self.state.requests.insert(Pending::ReplicaSnapshot(Box::new((build, stage))));
        self.cx.ops.push(op(TokenOwner::GroupTasks.token(key.slot)));
    }

    fn offload(&mut self, build: Build, stage: Stage, work: Work) {
        self.build_op(build, stage, |token| Op::ComputeOffloaded { token, work });
    }

    pub(super) fn on_build_completion(
        &mut self,
        (build, stage): (Build, Stage),
        completion: Completion<MessageBatch>,
    ) {
        if let Err(error) = self.continue_build(build, stage, completion) {
            self.end_build(build.id, Err(error));
        }
    }

    fn continue_build(
        &mut self,
        build: Build,
        stage: Stage,
        completion: Completion<MessageBatch>,
    ) -> Result<(), BuildError> {
        let end = Offset(build.trailer.until);
        let partition = self.running_partition(build.id).ok_or(BuildError::Interrupted)?;
        let log = &partition.log;
        if log.high_watermark() < end || log.epoch_of(end.plus(-1)) != Some(build.epoch) {
            return Err(BuildError::Interrupted);
        }

        match (stage, completion) {
            (Stage::Previous, Completion::Read { result, .. }) => {
                let file = result.unwrap_or_default();
                match Stored::of_file(&file).filter(|stored| stored.matches(self.cx, partition)) {
                    None => self.read_log(build, LatestRecords::default()),
                    Some(stored) if is_due(self.cx, partition, Some(stored), end) => {
                        let input = (file.slice(..stored.batch_bytes), stored.trailer);
                        let work = Work::new(input, |(batches, trailer)| {
                            // The whole log replaces a damaged snapshot.
                            Some(LatestRecords::of_snapshot(&batches, &trailer).unwrap_or_default())
                        });
                        self.offload(build, Stage::Adding, work);
                    }
                    Some(stored) => self.end_build(build.id, Ok(stored)),
                }
            }
            (Stage::Adding, Completion::Computed { result, .. }) => {
                let records = result.map_err(BuildError::Io)?.take::<Option<LatestRecords>>();
                self.read_log(build, records.flatten().ok_or(BuildError::Damaged)?);
            }
            (Stage::Reading(records), Completion::Read { result, .. }) => {
                let input = (records, result.map_err(BuildError::Io)?, end.0);
                let work =
                    Work::new(input, |(records, bytes, end)| records.add_batches(&bytes, end));
                self.offload(build, Stage::Adding, work);
            }
            (Stage::Encoding, Completion::Computed { result, .. }) => {
                let content: Bytes = result.map_err(BuildError::Io)?.take().unwrap_or_default();
                let stored = Stored::of_file(&content).ok_or(BuildError::Damaged)?;
                let path = snapshot_path(self.replicas, build.id).ok_or(BuildError::Interrupted)?;
                self.build_op(build, Stage::Writing(stored), |token| Op::WriteWhole {
                    token,
                    path,
                    content,
                });
            }
            (Stage::Writing(stored), Completion::Done { result, .. }) => {
                result.map_err(BuildError::Io)?;
                if self
                    .cx
                    .image
                    .topic(OFFSETS_TOPIC)
                    .is_some_and(|topic| topic.id == build.id.topic)
                {
                    self.cx.counters.group_snapshots.add(1);
                }
                self.end_build(build.id, Ok(stored));
            }
            _ => unreachable!("each stage has one operation"),
        }
        Ok(())
    }

    /// Requests the file range of the next records, or encodes the snapshot after the last.
    fn read_log(&mut self, build: Build, mut records: LatestRecords) {
        records.next_offset = records.next_offset.max(build.trailer.log_start);
        if records.next_offset >= build.trailer.until {
            let work = Work::new((records, build), |(records, build)| {
                records.encode(build.trailer, build.epoch)
            });
            return self.offload(build, Stage::Encoding, work);
        }

        let read_committed = false;
        let read = PartitionRead::at(records.next_offset, READ_BYTES, read_committed);
        let pending = Pending::ReplicaSnapshot(Box::new((build, Stage::Reading(records))));
        let ticket =
            self.cx.ticket(self.state.requests.insert(pending), Recipient::Coordinators.item());
        self.replicas.request_locally(self.cx, build.id, ticket, OwnerRequest::Read(read));
    }

    pub(super) fn on_build_response(
        &mut self,
        (build, stage): (Build, Stage),
        response: OwnerResponse,
    ) {
        let (Stage::Reading(mut records), OwnerResponse::Read(result)) = (stage, response) else {
            unreachable!("a build requests only reads");
        };

        match result {
            Ok(ReadDone { plan: Some(ReadPlan { file, position, length, .. }), .. }) => {
                self.build_op(build, Stage::Reading(records), |token| Op::Read {
                    token,
                    file,
                    position,
                    length,
                });
            }
            Ok(done) if done.high_watermark >= build.trailer.until => {
                // Compaction has removed the remaining records.
                records.next_offset = build.trailer.until;
                self.read_log(build, records);
            }
            Ok(_) => self.end_build(build.id, Err(BuildError::Interrupted)),
            Err(error) => self.end_build(build.id, Err(BuildError::Refused(error))),
        }
    }

    fn end_build(&mut self, id: PartitionId, result: Result<Stored, BuildError>) {
        let known = match result {
            Ok(stored) => Known::Stored(stored),
            Err(error) => {
                // The log itself reports a full or damaged disk.
                let partition = self.replicas.partitions().get(id).map(Partition::name);
                debug!(target: target::COORDINATOR, partition, "cannot build a snapshot: {error}");

                let is_transient = matches!(
                    error,
                    BuildError::Interrupted | BuildError::Refused(ErrorCode::NotLeaderOrFollower)
                );
                let pause_ms = if is_transient { CHECK_MS } else { PAUSE_MS };
                Known::Failed { retry_at: self.cx.now.mono.plus_ms(pause_ms) }
            }
        };

        self.replicas.keep_tombstones_from(id, Offset(i64::MAX));
        self.state.replica_snapshots.known.insert(id, known);
        self.state.replica_snapshots.is_building = false;
        self.begin_next_build();
    }
}
