//! The event loop of a shard's thread. The thread also runs turns inline for idle shards.
//!
//! The generic code of the driver is compiled here, so this crate is optimized for speed, whereas
//! the rest of the server is optimized for size.

#![forbid(unsafe_code)]

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millrace_io::spare::Spare as _;
use millrace_io::{Completion, Mono, Now, Op, ShardId};
use millrace_shard::{MessageBatch, Shard};
use millrace_uring::{Driver, InlineRunner, sys};

/// Observes the disks and the shards from other threads.
pub trait Observer: Send + Sync {
    /// Returns a number above 0 that increases with each new observation.
    fn version(&self) -> u64;

    /// Passes the latest observations to a shard.
    fn report_to(&self, shard: &mut Shard);
}

/// A deadline that has passed, so that the driver does not sleep.
const AT_ONCE: Option<Mono> = Some(Mono(0));

/// Holds all shards. The locks are never contended, because the drivers let only one thread at a
/// time run a shard's turn.
#[derive(Clone)]
pub struct ShardSlots {
    /// One slot per shard. A slot is occupied while its shard is running.
    all: Arc<[Mutex<Option<ShardSlot>>]>,
    observer: Arc<dyn Observer>,
}

struct ShardSlot {
    shard: Shard,
    observer: Arc<dyn Observer>,
    /// The version of the observations that the shard has.
    reported_version: u64,
}

impl ShardSlots {
    /// Creates an empty slot for each shard.
    pub fn new(shards: u16, observer: Arc<dyn Observer>) -> Self {
        Self { all: (0..shards).map(|_| Mutex::new(None)).collect(), observer }
    }

    /// Runs a shard on this thread until it finishes. Returns the finished shard.
    pub fn run(&self, shard: Shard, mut driver: Driver<MessageBatch>) -> Shard {
        let id = driver.shard();
        let limits = Arc::clone(&shard.setup().shared.limits);
        let observer = Arc::clone(&self.observer);
        *self.lock(id) = Some(ShardSlot { shard, observer, reported_version: 0 });
        if self.all.len() > 1 {
            driver.enable_inline_turns(self.inline_turn());
        }

        let mut period_end = Mono(0);
        let mut release_due = Mono(0);
        let mut turns_in_period = 0_u64;
        let counters = Arc::clone(driver.counters());
        let mut accept_pauses = 0;
        let mut completions = Vec::new();
        let mut ops = Vec::new();
        let mut deadline = AT_ONCE;

        let finished = loop {
            driver.set_oversubscribed(limits.cpu.is_oversubscribed());
            let now = driver.turn(&mut ops, deadline, &mut completions);
            turns_in_period += 1;
            // A shard that was nearly idle for a period returns free memory to the system.
            if now.mono >= period_end {
                if std::mem::take(&mut turns_in_period) <= QUIET_TURNS_MAX
                    || now.mono >= release_due
                {
                    sys::release_free_memory();
                    release_due = now.mono.plus_ms(BUSY_RELEASE_MS);
                }
                period_end = now.mono.plus_ms(QUIET_MS);
            }

            let mut guard = self.lock(id);
            let slot = guard.as_mut().expect("the slot is emptied only when the loop ends");
            // The driver counts each time that it pauses accepting connections.
            let pauses = counters.accept_pauses.value();
            if std::mem::replace(&mut accept_pauses, pauses) != pauses {
                slot.shard.on_accept_paused();
            }
            if let Some(bytes_per_second) = driver.take_saturated_disk_rate() {
                slot.shard.on_disk_saturated(bytes_per_second);
            }

            deadline = slot.step(now, &mut completions, &mut ops);
            if let Some(slot) = guard.take_if(|slot| slot.shard.is_finished()) {
                break slot.shard;
            }
        };

        // The operations and messages of the last turn must still reach the kernel and the other
        // shards.
        driver.turn(&mut ops, AT_ONCE, &mut completions);
        while driver.has_unsent_messages() {
            driver.turn(&mut ops, AT_ONCE, &mut completions);
        }

        finished
    }

    /// Returns the callbacks with which a driver runs a turn of another, sleeping shard.
    fn inline_turn(&self) -> InlineRunner<MessageBatch> {
        let slots = self.clone();
        InlineRunner {
            is_light: |message_batch| message_batch.is_light,
            step: Box::new(move |id, now, completions, ops| {
                let mut guard = slots.lock(id);
                let slot = guard.as_mut().expect("a shard that has ended does not sleep");
                slot.step(now, completions, ops)
            }),
        }
    }

    fn lock(&self, shard: ShardId) -> MutexGuard<'_, Option<ShardSlot>> {
        self.all[usize::from(shard.0)].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ShardSlot {
    /// Runs one turn and returns the time at which the shard's own thread must wake up.
    fn step(
        &mut self,
        now: Now,
        completions: &mut Vec<Completion<MessageBatch>>,
        ops: &mut Vec<Op<MessageBatch>>,
    ) -> Option<Mono> {
        // An observation may end the shard, which then needs this turn to notify the others.
        let was_running = !self.shard.is_finished();
        let version = self.observer.version();
        if version != self.reported_version {
            self.reported_version = version;
            self.observer.report_to(&mut self.shard);
        }

        let shard = &mut self.shard;
        if was_running {
            ops.release_spare();
            timed_step(shard, now, completions, ops);
        }
        completions.release_spare();

        // A finished shard wakes its own thread at once, which then leaves its loop.
        if shard.is_finished() { AT_ONCE } else { shard.next_deadline() }
    }
}

/// Runs one turn, and measures its duration if a request quota needs it.
#[expect(clippy::disallowed_methods, reason = "the shard has no clock, so its caller measures it")]
fn timed_step(
    shard: &mut Shard,
    now: Now,
    completions: &mut Vec<Completion<MessageBatch>>,
    ops: &mut Vec<Op<MessageBatch>>,
) {
    if !shard.needs_turn_time() {
        shard.step(now, completions, ops);
        return;
    }

    let started = std::time::Instant::now();
    shard.step(now, completions, ops);
    shard.record_turn_time(u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX));
}

/// A thread that runs at most [`QUIET_TURNS_MAX`] turns in this period is idle enough to return
/// free memory to the operating system.
const QUIET_MS: u64 = 1_000;
const QUIET_TURNS_MAX: u64 = 200;
/// A thread that is never idle does so this often, or it would keep what opening its logs has freed.
const BUSY_RELEASE_MS: u64 = 30_000;
