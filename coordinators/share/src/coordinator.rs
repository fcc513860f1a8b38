//! The share coordinator: the state machine of one partition of `__share_group_state`.
//!
//! The state changes only when a record is committed, so a failed append needs no rollback. Each
//! share partition has at most one append in flight, and its other requests are queued.
//!
//! The topic cannot be compacted, because updates share a key. The coordinator prunes it instead:
//! it writes a snapshot of every share partition, and then deletes the records before them.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};

use millrace_io::deadlines::earliest;
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now, WallMs};
use millrace_net::ErrorCode;
use millrace_replication::loss::Losses;
use millrace_wire::{Uuid, WireError};

use crate::record::{Record, Stored};
use crate::records::share_update_value::ShareUpdateValue;
use crate::wire::convert;
use crate::{ShareError, ShareKey, ShareState, StateOperation, StateRequest, StateResult};

/// Pruning starts early after this many records, and ten more for each share partition. This bounds
/// the time that the next coordinator needs to load.
const UNPRUNED_RECORDS_MAX: usize = 200_000;
/// The most rounds of pruning whose records stay for `history_ms`.
const DELAYED_PRUNES_MAX: usize = 8;

const UNINITIALIZED: ShareError =
    ShareError::new(ErrorCode::InvalidRequest, "The share partition is not initialized.");

/// The settings of a share coordinator.
#[derive(Clone, Copy, Debug)]
pub struct CoordinatorConfig {
    /// `share.coordinator.snapshot.update.records.per.snapshot`.
    pub updates_per_snapshot: u64,
    /// `share.coordinator.write.timeout.ms`.
    pub write_timeout_ms: u64,
    /// `share.coordinator.state.topic.prune.interval.ms`.
    pub prune_interval_ms: u64,
    /// How long replaced records stay in the log, because a restore may return to their state.
    pub history_ms: u64,
}

/// What the host of a coordinator must do.
#[derive(Debug)]
pub enum Effect {
    /// Append a record, and pass the result to [`ShareCoordinator::on_appended`].
    Append {
        /// The share partition that the record describes.
        share: ShareKey,
        /// The record's key.
        key: Vec<u8>,
        /// The record's value, or `None` for a tombstone.
        value: Option<Vec<u8>>,
        /// The record must be fsynced, because the share partition has no other: it is the first,
        /// or those that it replaces will be deleted.
        needs_sync: bool,
    },
    /// Respond to a request.
    Reply(Ticket, StateResult),
    /// Delete the records below this offset.
    Prune(i64),
}

/// The deletion of the records below an offset.
#[derive(Clone, Copy, Debug)]
struct Prune {
    offset: i64,
    due: Mono,
}

/// A request that waits for its response.
#[derive(Clone, Copy, Debug)]
struct Requester {
    ticket: Ticket,
    deadline: Mono,
}

#[derive(Debug, Default)]
struct Job {
    /// `None` stands for a snapshot that pruning needs.
    operation: Option<StateOperation>,
    requester: Option<Requester>,
    /// The occasions on which the data partition may have lost the end of its log.
    losses: Losses,
}

/// A share partition with an append in flight.
#[derive(Debug)]
struct Busy {
    record: Record,
    job: Job,
    queued: VecDeque<Job>,
}

/// The stored state of the share partitions whose keys map to one partition of the topic.
#[derive(Debug)]
pub struct ShareCoordinator {
    config: CoordinatorConfig,
    is_loaded: bool,
    /// Whether the log and the groups' own records may have been shortened to different times.
    is_after_loss: bool,
    stored: BTreeMap<ShareKey, Stored>,
    busy: BTreeMap<ShareKey, Busy>,
    effects: VecDeque<Effect>,
    /// The offset after the last committed record.
    end_offset: i64,
    /// The number of records since pruning last began.
    unpruned: usize,
    /// The number of snapshots that pruning waits for.
    snapshots_left: usize,
    /// The offset below which those snapshots replace the log, unless one of them has failed.
    prune_to: Option<Prune>,
    /// The rounds whose snapshots are written, oldest first.
    delayed: VecDeque<Prune>,
    prune_at: Option<Mono>,
    /// No request times out before this.
    timeout_at: Option<Mono>,
}

impl ShareCoordinator {
    /// Creates a coordinator that refuses requests until [`Self::on_loaded`].
    pub const fn new(config: CoordinatorConfig) -> Self {
        Self {
            config,
            is_loaded: false,
            is_after_loss: false,
            stored: BTreeMap::new(),
            busy: BTreeMap::new(),
            effects: VecDeque::new(),
            end_offset: 0,
            unpruned: 0,
            snapshots_left: 0,
            prune_to: None,
            delayed: VecDeque::new(),
            prune_at: None,
            timeout_at: None,
        }
    }

    /// Applies a record of the log while loading.
    pub fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), WireError> {
        if let Some((key, record)) = Record::decode(key, value)? {
            self.apply(key, &record);
        }
        Ok(())
    }

    fn apply(&mut self, key: ShareKey, record: &Record) {
        self.unpruned += 1;
        match record {
            Record::Snapshot(snapshot) => {
                self.stored.insert(key, Stored::from_snapshot(snapshot));
            }
            Record::Update(update) => self.stored.entry(key).or_default().update(update),
            Record::Tombstone => {
                self.stored.remove(&key);
            }
        }
    }

    /// Starts serving after the log was replayed up to `end_offset`.
    pub fn on_loaded(&mut self, now: Now, end_offset: i64) {
        self.is_loaded = true;
        self.end_offset = end_offset;
        self.prune_at = Some(now.mono.plus_ms(self.config.prune_interval_ms));
    }

    /// Records that the cluster was restored or recovered. A group may then list a state that is
    /// missing here, or initialize one that exists. Neither may stop it or make it skip records.
    pub const fn suspect_loss(&mut self) {
        self.is_after_loss = true;
    }

    /// Runs a request. `losses` are those of its partition, or `None` if that does not exist.
    pub fn on_request(
        &mut self,
        now: Now,
        ticket: Ticket,
        request: StateRequest,
        losses: Option<Losses>,
    ) {
        let StateRequest { key, operation } = request;
        let exists = losses.is_some();
        let losses = losses.unwrap_or_default();

        let result = if !self.is_loaded {
            Err(ErrorCode::CoordinatorLoadInProgress.into())
        } else if key.partition < 0 {
            Err(ShareError::new(ErrorCode::InvalidRequest, "The partition index is negative."))
        } else if !exists {
            let needs_state =
                matches!(operation, StateOperation::Read { .. } | StateOperation::Write(_));
            let is_uninitialized = needs_state && !self.stored.contains_key(&key);
            Err(if is_uninitialized {
                UNINITIALIZED
            } else {
                ErrorCode::UnknownTopicOrPartition.into()
            })
        } else if operation == StateOperation::ReadSummary {
            // The summary omits offsets that the partition has lost since the state's creation.
            let stored = self.stored.get(&key);
            let limited = stored.and_then(|stored| stored.after_losses(&losses, now.wall));
            Ok(limited.as_ref().or(stored).map_or_default(|stored| stored.state.summary()))
        } else {
            let deadline = now.mono.plus_ms(self.config.write_timeout_ms);
            self.timeout_at.get_or_insert(deadline);
            let requester = Some(Requester { ticket, deadline });
            return self.run(now, &key, Job { operation: Some(operation), requester, losses });
        };

        self.effects.push_back(Effect::Reply(ticket, result));
    }

    /// Starts a job, or queues it if its share partition has an append in flight.
    fn run(&mut self, now: Now, share: &ShareKey, job: Job) {
        if let Some(busy) = self.busy.get_mut(share) {
            return busy.queued.push_back(job);
        }

        match self.decide(now, self.stored.get(share), &job) {
            Ok(Some(record)) => {
                let (key, value) = record.encode(share);
                // A first record and a snapshot for pruning (no operation) are synced, because the
                // share partition will have no other record.
                let needs_sync =
                    matches!(job.operation, None | Some(StateOperation::Initialize { .. }));
                self.effects.push_back(Effect::Append {
                    share: share.clone(),
                    key,
                    value,
                    needs_sync,
                });
                self.busy.insert(share.clone(), Busy { record, job, queued: VecDeque::new() });
            }
            Ok(None) => self.finish(share, &job, Ok(())),
            Err(error) => self.finish(share, &job, Err(error)),
        }
    }

    /// Returns the record that an operation appends, if it needs one. A new state begins with
    /// snapshot epoch -1, so that its first snapshot has epoch 0.
    fn decide(
        &self,
        now: Now,
        stored: Option<&Stored>,
        job: &Job,
    ) -> Result<Option<Record>, ShareError> {
        let record = match job.operation.as_ref() {
            // A job without an operation writes a snapshot for pruning.
            None => return Ok(stored.map(|stored| stored.next_snapshot(now.wall))),
            Some(StateOperation::ReadSummary) => return Ok(None),
            Some(StateOperation::Delete) => return Ok(stored.map(|_| Record::Tombstone)),
            // After a loss, the group may have forgotten a state that still exists here.
            Some(StateOperation::Initialize { start_offset: -1, .. })
                if self.is_after_loss && stored.is_some() =>
            {
                return Ok(None);
            }
            // After a loss, the group may list a state that is missing here.
            Some(&StateOperation::Read { leader_epoch })
                if self.is_after_loss && stored.is_none() =>
            {
                let state = ShareState {
                    leader_epoch,
                    state_epoch: 0,
                    start_offset: 0,
                    delivery_complete_count: 0,
                    batches: Vec::new(),
                };
                let created = WallMs(job.losses.stamp(now.wall.0));
                Stored { state, snapshot_epoch: -1, created, updates: 0 }.next_snapshot(now.wall)
            }
            Some(&StateOperation::Initialize { state_epoch, start_offset }) => {
                let current = stored.map_or(state_epoch, |stored| stored.state.state_epoch);
                check_epoch(state_epoch, current, ErrorCode::FencedStateEpoch)?;

                let delivery_complete_count = if start_offset == -1 { -1 } else { 0 };
                let state = ShareState {
                    state_epoch,
                    start_offset,
                    delivery_complete_count,
                    ..ShareState::default()
                };
                let snapshot_epoch = stored.map_or(-1, |stored| stored.snapshot_epoch);
                let created = WallMs(job.losses.stamp(now.wall.0));
                Stored { state, snapshot_epoch, created, updates: 0 }.next_snapshot(now.wall)
            }
            // A read appends even if the epoch is unchanged. A coordinator that has been replaced
            // cannot commit, and so never returns an outdated state.
            Some(&StateOperation::Read { leader_epoch }) => {
                let stored = stored.ok_or(UNINITIALIZED)?;
                check_epoch(leader_epoch, stored.state.leader_epoch, ErrorCode::FencedLeaderEpoch)?;

                match stored.after_losses(&job.losses, now.wall) {
                    Some(mut limited) => {
                        limited.state.leader_epoch = leader_epoch.max(stored.state.leader_epoch);
                        limited.next_snapshot(now.wall)
                    }
                    None => self.record_of(now, stored, leader_epoch, &stored.state.summary()),
                }
            }
            Some(StateOperation::Write(change)) => {
                let stored = stored.ok_or(UNINITIALIZED)?;
                let state = &stored.state;
                check_epoch(change.leader_epoch, state.leader_epoch, ErrorCode::FencedLeaderEpoch)?;
                check_epoch(change.state_epoch, state.state_epoch, ErrorCode::FencedStateEpoch)?;
                if job.losses.limit(stored.created.0).is_some() {
                    // The leader has read the state before the loss was known, and must read again.
                    return Err(ErrorCode::FencedStateEpoch.into());
                }

                self.record_of(now, stored, state.leader_epoch, change)
            }
        };
        Ok(Some(record))
    }

    /// Returns the update, or the snapshot if one is due, that stores a change.
    fn record_of(
        &self,
        now: Now,
        stored: &Stored,
        leader_epoch: i32,
        change: &ShareState,
    ) -> Record {
        let old_count = stored.state.delivery_complete_count;
        let new_count = change.delivery_complete_count;
        let update = ShareUpdateValue {
            snapshot_epoch: stored.snapshot_epoch,
            leader_epoch,
            // Writes may arrive out of order, and an earlier one must not undo a later one.
            start_offset: change.start_offset.max(stored.state.start_offset),
            delivery_complete_count: match change.start_offset.cmp(&stored.state.start_offset) {
                Ordering::Less => old_count,
                Ordering::Equal => old_count.max(new_count),
                Ordering::Greater => new_count,
            },
            state_batches: convert(&change.batches),
        };

        if stored.updates < self.config.updates_per_snapshot {
            return Record::Update(update);
        }

        let mut next = stored.clone();
        next.update(&update);
        next.next_snapshot(now.wall)
    }

    /// Takes the offset at which an [`Effect::Append`] was committed, or its error.
    pub fn on_appended(&mut self, now: Now, share: &ShareKey, result: Result<i64, ErrorCode>) {
        // Only the result of an append in flight has an effect.
        let Some(Busy { record, job, mut queued }) = self.busy.remove(share) else { return };

        if let Ok(offset) = result {
            self.end_offset = self.end_offset.max(offset + 1);
            self.apply(share.clone(), &record);
        }
        self.finish(share, &job, result.map(drop).map_err(append_error));

        // The queued jobs run until one of them appends, and the rest then wait for that one.
        while let Some(job) = queued.pop_front() {
            self.run(now, share, job);
            if let Some(busy) = self.busy.get_mut(share) {
                busy.queued = queued;
                break;
            }
        }

        // Pruning starts early to bound the next coordinator's load time. The limit grows with the
        // number of share partitions, because pruning writes a snapshot of each.
        if self.unpruned > UNPRUNED_RECORDS_MAX + 10 * self.stored.len() {
            self.begin_pruning(now);
        }
    }

    /// Responds to a job's request, or counts its snapshot towards the round of pruning.
    fn finish(&mut self, share: &ShareKey, job: &Job, result: Result<(), ShareError>) {
        // A job without an operation is a snapshot for pruning.
        if job.operation.is_none() {
            if result.is_err() && self.prune_to.is_some() {
                // This round is abandoned, and the next one must not consider the log pruned.
                self.prune_to = None;
                self.unpruned += self.stored.len() + 1;
            }
            self.snapshots_left -= 1;
            self.maybe_prune();
        } else if let Some(requester) = job.requester {
            let is_read = matches!(job.operation, Some(StateOperation::Read { .. }));
            let state = if is_read && let Some(stored) = self.stored.get(share) {
                stored.state.clone()
            } else {
                ShareState::default()
            };
            self.effects.push_back(Effect::Reply(requester.ticket, result.map(|()| state)));
        }
    }

    /// Writes a snapshot of every share partition, unless a round is running or would gain nothing.
    fn begin_pruning(&mut self, now: Now) {
        if self.snapshots_left > 0 || self.unpruned <= self.stored.len() {
            return;
        }

        self.unpruned = 0;
        self.snapshots_left = self.stored.len();
        let due = now.mono.plus_ms(self.config.history_ms);
        self.prune_to = Some(Prune { offset: self.end_offset, due });

        for key in self.stored.keys().cloned().collect::<Vec<_>>() {
            // The default job has no operation, and writes a snapshot.
            self.run(now, &key, Job::default());
        }
        self.maybe_prune();
    }

    /// Schedules the deletion once a round's snapshots are written. The oldest deletion runs at
    /// once if no history is kept or too many are scheduled.
    fn maybe_prune(&mut self) {
        if self.snapshots_left == 0
            && let Some(prune) = self.prune_to.take()
        {
            self.delayed.push_back(prune);
        }
        if self.config.history_ms == 0 || self.delayed.len() > DELAYED_PRUNES_MAX {
            self.prune_oldest();
        }
    }

    fn prune_oldest(&mut self) {
        if let Some(prune) = self.delayed.pop_front() {
            self.effects.push_back(Effect::Prune(prune.offset));
        }
    }

    /// Deletes the state of the topics that `is_deleted` selects.
    pub fn delete_topics(&mut self, now: Now, is_deleted: impl Fn(Uuid) -> bool) {
        if !self.is_loaded {
            return;
        }

        let keys = self.stored.keys().filter(|key| is_deleted(key.topic));
        for key in keys.cloned().collect::<Vec<_>>() {
            self.run(now, &key, Job { operation: Some(StateOperation::Delete), ..Job::default() });
        }
    }

    /// The time at which [`Self::on_timer`] must be called.
    pub fn next_deadline(&self) -> Option<Mono> {
        earliest([self.prune_at, self.timeout_at, self.delayed.front().map(|prune| prune.due)])
    }

    /// Times out requests and starts pruning, which also drops the topics that `is_deleted`
    /// selects.
    pub fn on_timer(&mut self, now: Now, is_deleted: impl Fn(Uuid) -> bool) {
        self.fail_requests(now.mono, ErrorCode::CoordinatorNotAvailable);

        while self.delayed.front().is_some_and(|prune| prune.due <= now.mono) {
            self.prune_oldest();
        }

        if self.prune_at.is_some_and(|at| at <= now.mono) {
            self.prune_at = Some(now.mono.plus_ms(self.config.prune_interval_ms));
            self.delete_topics(now, is_deleted);
            self.begin_pruning(now);
        }
    }

    /// Fails all waiting requests, because this broker no longer leads the partition.
    pub fn resign(&mut self) {
        self.fail_requests(Mono(u64::MAX), ErrorCode::NotCoordinator);
    }

    /// Fails the requests that time out by `due`. An append in flight may still be committed.
    fn fail_requests(&mut self, due: Mono, error: ErrorCode) {
        self.timeout_at = None;

        // This fails a job's request if it is due, and returns whether it did.
        let mut fail_if_due = |job: &mut Job| {
            let Some(Requester { ticket, deadline }) = job.requester else { return false };
            if deadline > due {
                self.timeout_at = earliest([self.timeout_at, Some(deadline)]);
                return false;
            }

            job.requester = None;
            self.effects.push_back(Effect::Reply(ticket, Err(error.into())));
            true
        };

        for busy in self.busy.values_mut() {
            fail_if_due(&mut busy.job);
            busy.queued.retain_mut(|job| !fail_if_due(job));
        }
    }

    /// Removes the oldest pending effect.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Checks the coordinator's invariants in debug builds. It visits every job.
    pub fn check_invariants(&self) {
        let jobs = || self.busy.values().flat_map(|busy| busy.queued.iter().chain([&busy.job]));

        debug_assert_eq!(jobs().filter(|job| job.operation.is_none()).count(), self.snapshots_left);
        debug_assert!(self.prune_to.is_none() || self.snapshots_left > 0, "pruning is stalled");
        for requester in jobs().filter_map(|job| job.requester) {
            debug_assert!(self.timeout_at.is_some_and(|at| at <= requester.deadline));
        }
    }
}

/// Maps a log error to the error that a request gets.
fn append_error(error: ErrorCode) -> ShareError {
    let has_moved = matches!(error, ErrorCode::NotLeaderOrFollower | ErrorCode::KafkaStorageError);
    let code =
        if has_moved { ErrorCode::NotCoordinator } else { ErrorCode::CoordinatorNotAvailable };
    ShareError::new(code, error.name())
}

/// Fails with `fenced` if `epoch` is below `current`. An epoch of -1 is not checked.
fn check_epoch(epoch: i32, current: i32, fenced: ErrorCode) -> Result<(), ShareError> {
    if epoch != -1 && epoch < current { Err(fenced.into()) } else { Ok(()) }
}
