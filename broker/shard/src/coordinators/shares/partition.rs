//! One share partition at its leader: loading its state, applying acknowledgements and storing
//! changes. `delivery` serves its fetches.
//!
//! One write is in flight at a time, and the next carries all changes since. An acknowledgement is
//! confirmed when all changes up to its own are stored.

mod delivery;
mod lease;

use std::ops::Range;
use std::sync::Arc;

use millrace_config::offset_reset::OffsetReset;
use millrace_io::deadlines::earliest;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::Ticket;
use millrace_io::{FileRef, Mono, Op};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_share::{
    DeadLetter, OutcomeCounts, ShareError, ShareKey, ShareState, StateOperation, StateRequest,
    Window,
};
use tracing::warn;

use self::delivery::Deliveries;
use self::lease::Lease;
use super::client::Payload;
use super::dead_letters::DeadLetters;
use super::settings::Settings;
use crate::context::shares::{ShareAction, ShareRequest, ShareResponse};
use crate::context::{
    Context, OffsetSpec, OwnerRequest, OwnerResponse, PartitionId, Recipient, TokenOwner,
};
use crate::replicas::Replicas;

/// What a share partition waits for.
#[derive(Debug)]
pub(super) enum Task {
    /// The coordinator reads the state.
    Load,
    /// The log searches for the first start offset.
    Reset(ShareState),
    /// The coordinator replaces a state that is ahead of the log.
    Rewind,
    /// The coordinator stores a change.
    Write,
    /// The log locates the records of these offsets.
    Locate { offsets: Range<i64>, read_committed: bool },
    /// Batch headers are read.
    Scan,
    /// The records of a dead letter are located and read.
    Copy,
    /// The dead letters below this offset are written.
    DeadLetters(i64),
}

/// What a share partition uses of its shard, borrowed for one input.
pub(super) struct Env<'a> {
    pub cx: &'a mut Context,
    pub replicas: &'a mut Replicas,
    pub id: PartitionId,
    pub key: Key,
    pub tasks: &'a mut Slab<(Key, Task)>,
    pub waiters: &'a mut u64,
    /// The calls to begin after the input.
    pub calls: Vec<(Ticket, Payload)>,
}

impl Env<'_> {
    /// Registers a task, and returns the ticket for its result.
    pub(super) fn ticket(&mut self, task: Task) -> Ticket {
        self.cx.ticket(self.tasks.insert((self.key, task)), Recipient::Shares.item())
    }

    /// Queues a call to a share coordinator or to the leader of a dead-letter topic.
    pub(super) fn call(&mut self, task: Task, payload: Payload) {
        let ticket = self.ticket(task);
        self.calls.push((ticket, payload));
    }

    /// Sends a request to the log of this share partition.
    pub(super) fn request(&mut self, task: Task, request: OwnerRequest) {
        let ticket = self.ticket(task);
        self.replicas.request_locally(self.cx, self.id, ticket, request);
    }

    pub(super) fn read_file(&mut self, task: Task, file: FileRef, position: u64, length: u32) {
        let token = TokenOwner::Shares.token(self.ticket(task).request.slot);
        self.cx.ops.push(Op::Read { token, file, position, length });
    }

    fn respond(&mut self, ticket: Ticket, response: ShareResponse) {
        self.cx.respond(ticket, response.into());
    }
}

/// The write in flight, with what waits for it.
#[derive(Debug)]
struct Write {
    acknowledgements: Vec<Ticket>,
    dead_letters: Vec<DeadLetter>,
}

#[derive(Debug)]
pub(super) struct SharePartition {
    pub key: ShareKey,
    pub timer: Option<Mono>,
    settings: Arc<Settings>,
    /// The leader epoch with which the state was requested, once it has been.
    leader_epoch: Option<i32>,
    state_epoch: i32,
    /// The in-flight records, once they are loaded.
    window: Option<Window>,
    /// The start offset depends on when it was chosen, and is not stored. It is stored before the
    /// first delivery, because the next leader would otherwise choose one after those records.
    is_start_volatile: bool,
    lease: Lease,
    write: Option<Write>,
    /// The acknowledgements that wait for the next write.
    unstored: Vec<Ticket>,
    deliveries: Deliveries,
    dead_letters: DeadLetters,
    /// The group has no session, so the share partition is unloaded once its changes are stored.
    is_unused: bool,
    failure: Option<ShareError>,
}

impl SharePartition {
    pub(super) fn new(key: ShareKey, settings: Arc<Settings>) -> Self {
        Self {
            key,
            timer: None,
            deliveries: Deliveries::new(settings.read_committed),
            settings,
            leader_epoch: None,
            state_epoch: 0,
            window: None,
            is_start_volatile: false,
            lease: Lease::default(),
            write: None,
            unstored: Vec::new(),
            dead_letters: DeadLetters::default(),
            is_unused: false,
            failure: None,
        }
    }

    pub(super) fn on_request(&mut self, env: &mut Env<'_>, ticket: Ticket, request: ShareRequest) {
        let ShareRequest { member, action } = request;
        // A request from an open session cancels a pending unload.
        self.is_unused &= member.is_closed();

        match action {
            ShareAction::Acknowledge(batches) => {
                let window = self.window.as_mut().ok_or(ErrorCode::InvalidRecordState.into());
                let is_changed = window.and_then(|window| {
                    window
                        .acknowledge(env.cx.now.mono, &member.id, &batches)
                        .map(|()| window.is_changed())
                });
                // An acknowledgement is confirmed only after its change has been stored.
                match (is_changed, &mut self.write) {
                    (Ok(true), _) => self.unstored.push(ticket),
                    // The offsets may be below a start offset that is not stored yet.
                    (Ok(false), Some(write)) => write.acknowledgements.push(ticket),
                    (result, _) => {
                        env.respond(ticket, ShareResponse::Acknowledged(result.map(drop)));
                    }
                }
            }
            ShareAction::Acquire(limits) => {
                self.deliveries.enqueue(env.cx.now.mono, ticket, member, limits);
            }
            ShareAction::Watch { min_bytes } => {
                let is_ready = self.deliveries.watch(env, self.window.as_ref(), ticket, min_bytes);
                // The partitions of a fetch deliver in turn, but can renew their leases together.
                if is_ready && self.lease.end(env.cx, env.id) < env.cx.now.mono {
                    let is_forced = true;
                    self.store(env, is_forced);
                }
            }
            ShareAction::Unwatch(waiter) => self.deliveries.unwatch(waiter),
        }
    }

    pub(super) fn on_response(&mut self, env: &mut Env<'_>, task: Task, response: OwnerResponse) {
        match (task, response) {
            (Task::Load, OwnerResponse::ShareState(result)) => match *result {
                Ok(state) => self.on_state(env, state),
                Err(error) => self.on_state_error(env, error),
            },
            (Task::Reset(state), OwnerResponse::Offset(result)) => match result {
                Ok(found) if found.offset >= 0 => {
                    self.open(&ShareState { start_offset: found.offset, ..state });
                }
                // No record is recent enough, so the start offset stays at the high watermark.
                Ok(_) => self.open(&state),
                Err(error) => self.fail(error.into()),
            },
            (Task::Rewind, OwnerResponse::ShareState(result)) => match *result {
                // The new state has no leader epoch, so it is read again.
                Ok(_) => self.leader_epoch = None,
                Err(error) => self.on_state_error(env, error),
            },
            (Task::Write, OwnerResponse::ShareState(result)) => match *result {
                Ok(_) => self.on_stored(env),
                Err(error) => self.on_state_error(env, error),
            },
            (Task::Locate { offsets, read_committed }, OwnerResponse::Read(result)) => {
                self.deliveries.on_located(env, offsets, read_committed, result);
            }
            (Task::Copy, OwnerResponse::Read(result)) => {
                match result.ok().and_then(|done| done.plan) {
                    Some(plan) => env.read_file(Task::Copy, plan.file, plan.position, plan.length),
                    None => self.dead_letters.on_empty_read(env, &self.key, &self.settings),
                }
            }
            (Task::DeadLetters(end), OwnerResponse::ShareState(result)) => {
                if let Some(window) = &mut self.window {
                    self.dead_letters.on_written(env, &self.key, window, end, result.map(drop));
                }
            }
            (task, response) => unreachable!("{task:?} got the response {response:?}"),
        }
    }

    /// Takes the result of a file read, which is empty if the read has failed.
    pub(super) fn on_bytes(&mut self, env: &mut Env<'_>, task: Task, bytes: &[u8]) {
        if matches!(task, Task::Scan) {
            self.deliveries.on_scanned(env, bytes);
        } else {
            self.dead_letters.write(env, &self.key, &self.settings, bytes);
        }
    }

    /// Opens the window with the stored state, after choosing a start offset if it has no valid one.
    fn on_state(&mut self, env: &mut Env<'_>, mut state: ShareState) {
        self.lease.on_success();
        let Some(log) = env.replicas.partitions().get(env.id).map(|partition| &partition.log)
        else {
            return;
        };

        // A power failure or an unclean election has removed records. New records reuse their
        // offsets, and must not count as finished.
        let end = log.log_end_offset().0;
        if state.start_offset > end || state.batches.iter().any(|batch| batch.last_offset >= end) {
            let start_offset = state.start_offset.min(end);
            warn!(
                target: target::COORDINATOR,
                share_partition = %self.key,
                "the share group's state is ahead of the log, which ends at offset {end}; the \
                 group continues at offset {start_offset}"
            );
            let operation =
                StateOperation::Initialize { state_epoch: state.state_epoch, start_offset };
            return self.request_state(env, Task::Rewind, operation);
        }

        // The group has no start offset yet, so `share.auto.offset.reset` chooses one.
        if state.start_offset < 0 {
            self.is_start_volatile = self.settings.reset != OffsetReset::Earliest;
            state.start_offset = if self.is_start_volatile {
                log.high_watermark().0
            } else {
                log.log_start_offset().0
            };
            if let OffsetReset::ByDuration(ms) = self.settings.reset {
                let timestamp = env.cx.now.wall.0.saturating_sub(ms).max(0);
                let request = OwnerRequest::Offset {
                    spec: OffsetSpec::Timestamp(timestamp),
                    read_committed: false,
                    current_leader_epoch: -1,
                    is_debugging: false,
                };
                return env.request(Task::Reset(state), request);
            }
        }

        self.open(&state);
    }

    fn open(&mut self, state: &ShareState) {
        let window = self.window.insert(Window::new(self.settings.window, state));
        self.dead_letters.extend(std::mem::take(&mut window.dead_letters));
        self.state_epoch = state.state_epoch;
    }

    fn on_stored(&mut self, env: &mut Env<'_>) {
        let Some(write) = self.write.take() else { return };

        self.is_start_volatile = false;
        self.lease.on_success();
        self.dead_letters.extend(write.dead_letters);
        for ticket in write.acknowledgements {
            env.respond(ticket, ShareResponse::Acknowledged(Ok(())));
        }
    }

    /// Fails the share partition after a share coordinator's error, with a code that clients know.
    fn on_state_error(&mut self, env: &Env<'_>, error: ShareError) {
        env.cx.counters.share_state_failures.add(1);
        #[expect(clippy::wildcard_enum_match_arm, reason = "clients expect only these errors")]
        let code = match error.code {
            ErrorCode::FencedLeaderEpoch | ErrorCode::FencedStateEpoch => {
                ErrorCode::NotLeaderOrFollower
            }
            ErrorCode::CoordinatorNotAvailable | ErrorCode::UnknownTopicOrPartition => error.code,
            _ => ErrorCode::UnknownServerError,
        };

        if matches!(
            error.code,
            ErrorCode::CoordinatorNotAvailable | ErrorCode::ClusterAuthorizationFailed
        ) {
            warn!(
                target: target::COORDINATOR,
                share_partition = %self.key,
                "cannot read or write share group state: {}", error.message
            );
        }

        self.fail(ShareError { code, ..error });
    }

    /// Marks the share partition to be unloaded. Its waiting requests then get `error`.
    pub(super) fn fail(&mut self, error: ShareError) {
        self.failure.get_or_insert(error);
    }

    pub(super) fn reconfigure(&mut self, settings: Arc<Settings>) {
        if let Some(window) = &mut self.window {
            window.config = settings.window;
        }
        self.deliveries.set_isolation(settings.read_committed);
        self.settings = settings;
    }

    /// Releases the member's records, or all records if this was the group's last session here.
    pub(super) fn on_session_closed(&mut self, member: &str, is_last: bool) {
        self.is_unused = is_last;
        if let Some(window) = &mut self.window {
            window.release((!is_last).then_some(member));
        }
    }

    pub(super) fn on_log_changed(&mut self) {
        self.deliveries.on_log_changed();
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        earliest([
            self.window.as_ref()?.next_deadline(),
            self.deliveries.extent_expiry,
            self.dead_letters.retry_at,
        ])
    }

    pub(super) fn on_timer(&mut self, env: &mut Env<'_>) {
        self.timer = None;
        self.deliveries.expire_extent(env.cx.now.mono);
        if let Some(window) = &mut self.window {
            window.expire(env.cx.now.mono);
        }
    }

    /// Does all work that can be done now. Returns false if the share partition must be unloaded.
    pub(super) fn advance(&mut self, env: &mut Env<'_>) -> bool {
        match env.replicas.partitions().get(env.id) {
            _ if self.failure.is_some() => {}
            None => self.fail(ErrorCode::NotLeaderOrFollower.into()),
            Some(partition) if partition.has_failed() => {
                self.fail(ErrorCode::KafkaStorageError.into());
            }
            Some(partition) => {
                // A new leader's high watermark may be below records that were delivered.
                let is_readable = partition.is_ready()
                    && partition.replica.as_ref().is_none_or(|replica| replica.is_settled);
                if let Some(window) = &mut self.window {
                    window.skip_to(partition.log.log_start_offset().0);
                } else if is_readable && self.leader_epoch.is_none() {
                    let leader_epoch =
                        *self.leader_epoch.insert(partition.log.spec().leader_epoch.0);
                    self.request_state(env, Task::Load, StateOperation::Read { leader_epoch });
                }

                // A start offset that is not stored yet gives no lease, which forces a write before
                // the first delivery.
                let lease_end = if self.is_start_volatile {
                    None
                } else {
                    Some(self.lease.end(env.cx, env.id))
                };
                let is_blocked = self.deliveries.serve(env, self.window.as_mut(), lease_end);
                self.store(env, is_blocked);
                self.dead_letters.advance(env, &self.key, &self.settings);
            }
        }

        let is_done = self.is_unused && self.write.is_none() && self.dead_letters.is_empty();
        if self.failure.is_none() && !is_done {
            return true;
        }

        self.fail_requests(env);
        false
    }

    /// Fails the waiting acknowledgements and fetches, before the share partition is unloaded.
    fn fail_requests(&mut self, env: &mut Env<'_>) {
        let mut error = self.failure.take().unwrap_or(ErrorCode::NotLeaderOrFollower.into());
        let written = self.write.take().into_iter().flat_map(|write| write.acknowledgements);
        for ticket in written.chain(self.unstored.drain(..)) {
            env.respond(ticket, ShareResponse::Acknowledged(Err(error.clone())));
        }

        // Clients do not retry a fetch after a coordinator error.
        if error.code == ErrorCode::CoordinatorNotAvailable {
            error.code = ErrorCode::NotLeaderOrFollower;
        }
        self.deliveries.fail(env, &error);
    }

    /// Writes the window's changes, unless a write is in flight. With `is_forced`, it writes even
    /// without changes, which stores the start offset and renews the lease.
    fn store(&mut self, env: &mut Env<'_>, is_forced: bool) {
        // There is nothing to store before the state is loaded.
        let Some(window) = &mut self.window else { return };
        let Some(leader_epoch) = self.leader_epoch else { return };
        record_tally(env.cx, std::mem::take(&mut window.tally));

        if self.write.is_none() && (is_forced || window.is_changed()) {
            let change =
                ShareState { state_epoch: self.state_epoch, leader_epoch, ..window.take_change() };
            self.write = Some(Write {
                acknowledgements: std::mem::take(&mut self.unstored),
                dead_letters: std::mem::take(&mut window.dead_letters),
            });
            self.request_state(env, Task::Write, StateOperation::Write(change));
        }
    }

    fn request_state(&mut self, env: &mut Env<'_>, task: Task, operation: StateOperation) {
        self.lease.on_request(env.cx.now.mono, self.settings.lease_ms);
        env.call(task, Payload::State(StateRequest { key: self.key.clone(), operation }));
    }
}

fn record_tally(cx: &Context, tally: OutcomeCounts) {
    cx.counters.share_records_acquired.add(tally.acquired);
    cx.counters.share_records_accepted.add(tally.accepted);
    cx.counters.share_records_released.add(tally.released);
    cx.counters.share_records_rejected.add(tally.rejected);
    cx.counters.share_records_expired.add(tally.expired);
    cx.counters.share_records_exhausted.add(tally.exhausted);
}
