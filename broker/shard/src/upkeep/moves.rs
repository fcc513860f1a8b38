//! Schedules the moves of a shard's partitions between log directories. Source: KIP-113.
//!
//! A requested move gets its `-future` directory at once, so that it survives a restart. The shard
//! then runs one move at a time (`moves/active.rs`), with one operation in flight.
//! `lifecycle/moves.rs` resolves what a crash leaves behind.

mod active;
mod held;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use millrace_engine::Offset;
use millrace_io::deadlines::Deadlines;
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Mono, Op, ShardId, Token};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use tracing::{error, info, warn};

use crate::context::move_id::{FUTURE, MoveId, suffixed_name};
use crate::context::{
    Context, FutureLog, LOG_OWNER_BASE, LogSize, MessageBatch, OwnerResponse, PartitionId, Phase,
    StartupState, TokenOwner, TopicPartition,
};
use crate::replicas::sizes::{scale, stored_bytes};
use crate::replicas::{Partitions, ReplicaNotice, Replicas};
use crate::upkeep::compaction::checkpoints::CleanerKey;
use crate::upkeep::moves::active::{Active, End, Progress};
use crate::upkeep::waits::{Waits, Work};
use crate::upkeep::{Timer, UpkeepMessage, UpkeepMut};

const TOKEN: Token = TokenOwner::Move.token(0);
/// The longest time that a replaced directory is kept while the metadata still names its disk.
const ASSIGNMENT_MS_MAX: u64 = 10_000;
const SPACE_RETRY_MS: u64 = 1_000;

/// The destination of a move.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Future {
    dir: usize,
    unique: MoveId,
    name: String,
}

/// A directory that a finished move has replaced. Until the metadata names the new log directory,
/// it shows startup that the partition is on another disk and must not be created empty.
#[derive(Debug)]
struct Replaced {
    id: PartitionId,
    dir: usize,
    name: String,
    until: Mono,
}

#[derive(Clone, Copy, Debug)]
enum Chore {
    Create,
    Remove,
}

#[derive(Clone, Copy, Debug)]
enum InFlight {
    Chore,
    Move,
}

/// The moves of one shard.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    /// False if there is nothing to do, which is all that an ordinary turn checks.
    has_work: bool,
    requested: BTreeMap<PartitionId, Future>,
    active: Option<Box<Active>>,
    /// The partition of the last move. The next one follows it, so that none waits forever.
    previous: Option<PartitionId>,
    /// The previous process's moves, which restart when all logs are open.
    interrupted: Vec<(Option<PartitionId>, usize, String)>,
    /// The directories to create or remove, by log directory and name.
    chores: VecDeque<(Chore, usize, String)>,
    in_flight: Option<InFlight>,
    replaced: VecDeque<Replaced>,
    /// When the moves that wait for disk space are tried again.
    retry_at: Option<Mono>,
    deadline: Option<Mono>,
}

impl Moves {
    /// Records that a log's segments were rewritten from `offset` on.
    pub(super) fn on_rewritten(&mut self, id: PartitionId, offset: Offset) {
        if let Some(active) = self.active.as_mut().filter(|active| active.id == id) {
            active.rewritten = Some(active.rewritten.map_or(offset, |earlier| earlier.min(offset)));
        }
    }

    /// Cancels a partition's move and discards its copy, unless the copy is already taking over.
    pub(super) fn cancel(&mut self, id: PartitionId) {
        if self.switching(id).is_none()
            && let Some(Future { dir, name, .. }) = self.requested.remove(&id)
        {
            self.chores.push_back((Chore::Remove, dir, name));
        }
    }

    /// Returns a partition's move if its renames have begun, so that it cannot be interrupted.
    fn switching(&mut self, id: PartitionId) -> Option<&mut Active> {
        self.active.as_deref_mut().filter(|active| active.id == id && active.is_switching())
    }

    /// Takes over the interrupted moves and replaced directories that startup found for this shard.
    pub(super) fn adopt(&mut self, cx: &Context, replicas: &mut Replicas, on_disk: &StartupState) {
        // Shard 0 takes the copies that belong to no known partition.
        let is_own = |id: Option<_>| id.map_or(ShardId(0), |id| cx.owner_of(id)) == cx.id;
        self.interrupted = on_disk.futures.iter().filter(|(id, ..)| is_own(*id)).cloned().collect();

        let until = cx.now.mono.plus_ms(ASSIGNMENT_MS_MAX);
        for (id, dir, name) in on_disk.replaced.iter().filter(|(id, ..)| is_own(Some(*id))).cloned()
        {
            self.replaced.push_back(Replaced { id, dir, name, until });
            replicas.record_former_dir(id, dir);
        }
        self.has_work = true;
    }

    /// Starts or redirects a partition's move. Its current log directory cancels the move.
    pub(super) fn request(
        &mut self,
        cx: &mut Context,
        partitions: &Partitions,
        id: PartitionId,
        dir: usize,
    ) -> Result<(), ErrorCode> {
        let partition = partitions.get(id).ok_or(ErrorCode::ReplicaNotAvailable)?;
        if let Some(active) = self.switching(id) {
            active.next_dir = Some(dir);
            return Ok(());
        }
        if self.requested.get(&id).is_some_and(|future| future.dir == dir) {
            return Ok(());
        }
        if dir == partition.log_dir {
            self.cancel(id);
            return Ok(());
        }
        if let Err(reason) = active::check_space(cx, dir, &partition.log) {
            report_failure(cx, &partition.name(), dir, &reason.to_string());
            return Err(ErrorCode::KafkaStorageError);
        }

        self.cancel(id);
        let unique = MoveId::new(id.topic, cx.random.u64());
        let name = suffixed_name(&partition.topic, id.index, unique.0, FUTURE);
        self.chores.push_back((Chore::Create, dir, name.clone()));
        self.requested.insert(id, Future { dir, unique, name });
        self.has_work = true;
        Ok(())
    }

    /// Remembers the log directories of future replicas. One that was created meanwhile is moved.
    pub(super) fn on_preferences(
        &mut self,
        cx: &mut Context,
        replicas: &mut Replicas,
        preferences: &[(TopicPartition, usize)],
    ) {
        for (partition, dir) in preferences {
            let TopicPartition { topic, index } = partition;
            let metadata = cx.image.partition(topic, *index);
            if !metadata
                .is_some_and(|metadata| metadata.replicas.contains(&BrokerId(cx.setup.node_id)))
            {
                replicas.prefer_dir(partition.clone(), *dir);
            } else if let Ok(id) = cx.partition_id(topic, *index) {
                // This fails on all shards but the owner.
                let _ = self.request(cx, replicas.partitions(), id, *dir);
            }
        }
    }

    pub(super) fn is_requested(&self, id: PartitionId) -> bool {
        self.requested.contains_key(&id)
    }

    /// Returns the partitions that are being moved or wait for it.
    pub(super) fn requested(&self) -> impl Iterator<Item = PartitionId> {
        self.requested.keys().copied()
    }

    /// Returns the size and location of a log, and of its copy if it is being moved.
    pub(super) fn log_size(
        &self,
        cx: &Context,
        partitions: &Partitions,
        id: PartitionId,
    ) -> Result<LogSize, ErrorCode> {
        let partition = partitions.get(id).ok_or(ErrorCode::ReplicaNotAvailable)?;
        let log = &partition.log;
        let future = self.requested.get(&id).map(|future| {
            let active = self.active.as_ref().filter(|active| active.future == *future);
            let offsets = log.written_offset().0.abs_diff(log.log_start_offset().0);
            let (bytes, lag) = active.map_or((0, offsets), |active| active.copy.progress(log));
            let bytes = scale(bytes, stored_bytes(cx, log), log.size_bytes());
            Box::new(FutureLog { log_dir: future.dir, bytes, lag: lag.min(offsets) })
        });
        Ok(LogSize { bytes: stored_bytes(cx, log), log_dir: partition.log_dir, future })
    }

    /// Whether a partition's directory is being renamed, so that no new topic may take its name.
    pub(crate) fn is_switching_dirs(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.is_switching())
    }

    /// Whether shutdown must wait before it closes the logs.
    pub(crate) fn is_moving(&self) -> bool {
        self.active.is_some() || !self.chores.is_empty()
    }

    /// Takes the next step and sets the timer. No operation may be in flight.
    fn advance(
        &mut self,
        cx: &mut Context,
        partitions: &mut Partitions,
        waits: &mut Waits,
        deadlines: &mut Deadlines<Timer>,
    ) -> Progress {
        self.restart_interrupted(cx, partitions);
        self.release_replaced(cx, partitions);
        let progress = self.next_step(cx, partitions, waits);

        let step_at = if let Progress::Wait(until) = progress { until } else { None };
        let release_at = self.replaced.front().map(|replaced| replaced.until);
        let deadline = step_at.into_iter().chain(release_at).min();
        deadlines.reset(&mut self.deadline, deadline, Timer::Move);

        cx.counters.log_dir_moves_pending.set(self.requested.len() as u64);
        let has_advanced = !matches!(progress, Progress::Wait(_));
        self.has_work = has_advanced || deadline.is_some() || !self.requested.is_empty();
        progress
    }

    /// Requests the previous process's moves again, and removes their partial copies.
    fn restart_interrupted(&mut self, cx: &mut Context, partitions: &Partitions) {
        for (id, dir, name) in std::mem::take(&mut self.interrupted) {
            if let Some(partition) = id.and_then(|id| partitions.get(id))
                && partition.has_failed()
            {
                // The partial copy may be all that can be saved.
                continue;
            }

            if let Some(id) = id.filter(|id| !self.requested.contains_key(id)) {
                // No client waits for the result, and a lack of space is logged by the call.
                let _ = self.request(cx, partitions, id, dir);
            }
            self.chores.push_back((Chore::Remove, dir, name));
        }
    }

    /// Removes the replaced directories once the metadata is current or the wait has timed out.
    fn release_replaced(&mut self, cx: &mut Context, partitions: &Partitions) {
        while let Some(&Replaced { id, until, .. }) = self.replaced.front() {
            let actual =
                partitions.get(id).and_then(|partition| cx.directory_ids[partition.log_dir]);
            let recorded = cx
                .partition_metadata(id)
                .map(|metadata| metadata.directory(BrokerId(cx.setup.node_id)));
            let unrecorded_dir =
                actual.filter(|actual| recorded.is_some_and(|recorded| recorded != *actual));

            let is_due = |_: &mut _| unrecorded_dir.is_none() || until <= cx.now.mono;
            let Some(replaced) = self.replaced.pop_front_if(is_due) else { return };
            self.chores.push_back((Chore::Remove, replaced.dir, replaced.name.clone()));
            // A single node's metadata log may need the space that the removal frees. A member of a
            // cluster repeats its assignments by itself.
            if !cx.is_member()
                && let Some(directory) = unrecorded_dir
            {
                cx.send(ShardId(0), ReplicaNotice::DirectoryChosen(id, directory));
                let until = cx.now.mono.plus_ms(ASSIGNMENT_MS_MAX);
                self.replaced.push_back(Replaced { until, ..replaced });
            }
        }
    }

    /// Ends an obsolete move, creates or removes a queued directory, or advances the active move.
    fn next_step(
        &mut self,
        cx: &mut Context,
        partitions: &mut Partitions,
        waits: &mut Waits,
    ) -> Progress {
        // If the renames were undone, the requests that arrived during them take effect now.
        if let Some(active) = self.active.as_mut().filter(|active| !active.is_switching()) {
            let id = active.id;
            let next_dir = active.next_dir.take();
            if !partitions.contains(id) {
                self.cancel(id);
            } else if let Some(dir) = next_dir {
                let _ = self.request(cx, partitions, id, dir);
            }
        }

        if let Some(active) = self.active.as_ref().filter(|active| !active.is_switching())
            && (self.requested.get(&active.id) != Some(&active.future) || cx.is_stopping())
        {
            return Progress::End(End::Interrupted);
        }

        let is_urgent = self.active.as_ref().is_some_and(|active| active.delays_clients());
        if !is_urgent && let Some((chore, dir, name)) = self.chores.front() {
            // The log directory may have gone offline.
            if cx.directory_ids[*dir].is_none() {
                self.chores.pop_front();
                return Progress::Continue;
            }
            let token = TOKEN;
            let path = cx.setup.log_dirs[*dir].path.join(name);
            cx.ops.push(match chore {
                Chore::Create => Op::MakeDir { token, path, is_new: false },
                Chore::Remove => Op::Remove { token, path },
            });
            self.in_flight = Some(InFlight::Chore);
            return Progress::Submitted;
        }

        if self.active.is_none() && cx.is_serving() && self.retry_at <= Some(cx.now.mono) {
            self.active = self.choose_next(cx, partitions, waits);
        }

        let Some(active) = &mut self.active else {
            return Progress::Wait(self.retry_at.filter(|retry_at| *retry_at > cx.now.mono));
        };
        let slot = active.owner - LOG_OWNER_BASE;
        let partition = partitions.at_mut(slot).expect("a deletion cancels the move or waits");
        let progress = active.advance(cx, partition);
        match progress {
            Progress::Submitted => self.in_flight = Some(InFlight::Move),
            Progress::Continue => partitions.touch(slot),
            Progress::Wait(_) | Progress::End(_) => {}
        }
        progress
    }

    /// Starts the first requested move after the previous one whose log is open, and which fits.
    fn choose_next(
        &mut self,
        cx: &Context,
        partitions: &Partitions,
        waits: &mut Waits,
    ) -> Option<Box<Active>> {
        self.retry_at = None;
        let later = self.previous.map(|id| self.requested.range((Excluded(id), Unbounded)));
        for (id, future) in later.into_iter().flatten().chain(&self.requested) {
            let partition = partitions.get(*id);
            let Some(partition) = partition.filter(|found| found.is_ready() || found.has_failed())
            else {
                continue;
            };

            let work = Work::Move(future.dir);
            match active::reserve_space(cx, future.dir, &partition.log) {
                Ok(space) => {
                    waits.end(*id, work);
                    self.retry_at = None;
                    return Some(Box::new(Active::new(cx, partition, future.clone(), space)));
                }
                Err(shortfall) => {
                    waits.record(cx, partition, work, shortfall, SPACE_RETRY_MS);
                    self.retry_at = Some(cx.now.mono.plus_ms(SPACE_RETRY_MS));
                }
            }
        }
        None
    }

    /// Completes the queued creation or removal of a directory, or else a step of the active move.
    pub(super) fn on_completion(
        &mut self,
        cx: &mut Context,
        partitions: &Partitions,
        completion: Completion<MessageBatch>,
    ) {
        if let Some(InFlight::Chore) = self.in_flight.take() {
            if let Some((Chore::Remove, dir, name)) = self.chores.pop_front()
                && let Completion::Done { result: Err(error), .. } = completion
            {
                let path = cx.setup.log_dirs[dir].path.join(name);
                warn!(target: target::STORAGE, "cannot remove {}: {error}", path.display());
            }
        } else if let Some(active) = &mut self.active
            && let Some(partition) = partitions.at(active.owner - LOG_OWNER_BASE)
            && partition.id == active.id
        {
            active.on_completion(cx, &partition.log, completion);
        }
    }

    /// Records a finished move, which has left the directory `name` in log directory `from`.
    fn on_moved(&mut self, cx: &Context, id: PartitionId, from: usize, name: String) {
        cx.counters.log_dir_moves.add(1);
        let until = cx.now.mono.plus_ms(ASSIGNMENT_MS_MAX);
        self.requested.remove(&id);
        self.replaced.push_back(Replaced { id, dir: from, name, until });
    }
}

impl UpkeepMut<'_> {
    /// Responds with the size of a log, after starting its move if there is a destination.
    pub(super) fn on_size_requested(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        destination: Option<usize>,
    ) {
        let moves = &mut self.state.moves;
        let partitions = self.replicas.partitions();
        let started = destination.map_or(Ok(()), |dir| moves.request(cx, partitions, id, dir));
        let size = started.and_then(|()| moves.log_size(cx, partitions, id));
        cx.respond(ticket, OwnerResponse::Size(size));
    }

    pub(crate) fn on_move_completion(
        &mut self,
        cx: &mut Context,
        completion: Completion<MessageBatch>,
    ) {
        self.state.moves.on_completion(cx, self.replicas.partitions(), completion);
        self.replicas.set_renaming(self.state.moves.is_switching_dirs());
    }

    /// Takes the next step, and returns true if there was one. This must be the last call of a
    /// turn, because it holds back the operations of a frozen log.
    #[inline]
    pub(crate) fn advance_moves(&mut self, cx: &mut Context) -> bool {
        self.state.moves.has_work && self.advance_pending_moves(cx)
    }

    /// Takes the next step of the moves between log directories. Returns true if it made progress.
    #[cold]
    fn advance_pending_moves(&mut self, cx: &mut Context) -> bool {
        if let Some(active) = &mut self.state.moves.active {
            active.hold_ops(cx);
        }

        // The previous process's write-ahead logs exist for as long as logs are deferred.
        let is_due = (Phase::Serving..=Phase::Draining).contains(&cx.phase)
            && !self.replicas.has_deferred_logs();
        if !is_due || self.state.moves.in_flight.is_some() {
            return false;
        }

        if let Some(active) =
            self.state.moves.active.as_ref().filter(|active| !active.delays_clients())
            && self.awaits_compression_mark(cx, active.id, active.future.dir)
        {
            return false;
        }

        let partitions = self.replicas.partitions_mut();
        let progress = self.state.moves.advance(
            cx,
            partitions,
            &mut self.state.waits,
            &mut self.state.deadlines,
        );
        let has_advanced = !matches!(progress, Progress::Wait(_));
        if let Progress::End(end) = progress {
            self.end_move(cx, end);
        }

        self.replicas.set_renaming(self.state.moves.is_switching_dirs());
        has_advanced
    }

    /// Ends the active move, applies its result, and starts a move that was requested meanwhile.
    fn end_move(&mut self, cx: &mut Context, end: End) {
        let Some(mut active) = self.state.moves.active.take() else {
            debug_assert!(false, "only an active move can end");
            return;
        };
        let id = active.id;
        let slot = active.owner - LOG_OWNER_BASE;
        let to = active.future.dir;
        let name = self.replicas.partitions().name(slot);
        self.state.moves.previous = Some(id);
        active.release_ops(cx, &end);
        self.replicas.partitions_mut().touch(slot);

        // The partition may have been deleted, and its slot reused.
        let Some(partition) =
            self.replicas.partitions_mut().at_mut(slot).filter(|partition| partition.id == id)
        else {
            return;
        };
        partition.log.end_move();
        match end {
            End::Interrupted => {}
            End::Failed(reason) => {
                report_failure(cx, &name, to, &reason);
                self.state.moves.cancel(id);
            }
            End::Undecided(reason) => {
                // Only the next startup can tell which directory is the valid one.
                partition.log.fail(reason);
                self.state.moves.requested.remove(&id);
                return cx.counters.log_dir_moves_failed.add(1);
            }
            End::Moved => {
                let destination = &cx.setup.log_dirs[to];
                let from = std::mem::replace(&mut partition.log_dir, to);
                let old_dir = partition.log.spec().dir.clone();
                partition.log.relocate(&destination.path);
                cx.segment_files.relocate(&old_dir, &partition.log.spec().dir);
                partition.join_disk_budget(cx);
                if cx.setup.storage.wal_bytes > 0 {
                    partition.log.offer_wal(destination.keeps_reservations);
                }
                let paused_ms = cx.now.mono.since(active.since) / 1_000_000;
                info!(target: target::STORAGE, partition = name, paused_ms, "moved to {}", destination.name);
                self.state.moves.on_moved(cx, id, from, active.replaced_name);
                self.replicas.on_relocated(id, from);
                self.on_relocated(cx, id);
            }
        }

        if let Some(dir) = active.next_dir {
            let _ = self.state.moves.request(cx, self.replicas.partitions(), id, dir);
        }
    }

    /// Updates everything that knows a partition by its log directory.
    fn on_relocated(&mut self, cx: &mut Context, id: PartitionId) {
        self.state.scrubber.on_relocated(id);

        let Some(partition) = self.replicas.partitions().get(id) else { return };
        let dir = partition.log_dir;
        let cleaned = partition.log.compacted_offset();

        if cleaned > Offset(0) {
            let key = CleanerKey::of(partition);
            cx.send(ShardId(0), UpkeepMessage::Cleaned(key, cleaned));
        }
        match cx.directory_ids[dir] {
            Some(directory) => cx.send(ShardId(0), ReplicaNotice::DirectoryChosen(id, directory)),
            // The destination has gone offline during the move.
            None => self.replicas.refuse_log_dir(cx, dir),
        }
    }
}

fn report_failure(cx: &Context, partition: &str, dir: usize, reason: &str) {
    cx.counters.log_dir_moves_failed.add(1);
    error!(
        target: target::STORAGE,
        partition,
        "the move to {} failed, and the partition stays where it is: {reason}",
        cx.setup.log_dirs[dir].name
    );
}
