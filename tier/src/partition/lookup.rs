//! The queries of ListOffsets that depend on the tier. A partition runs one at a time.

use std::collections::VecDeque;

use millrace_engine::{Log, Offset};
use millrace_io::{Mono, Op};
use millrace_wire::PartitionId;

use super::Partition;
use super::leader::LOG_WAIT_MS;
use crate::control::Control;
use crate::service::{Env, Output};
use crate::task::{Io, TaskId};
use crate::{Event, LookupResult, Result, read};

/// The most lookups that wait in one partition. Further ones fail at once.
const QUEUED_MAX: usize = 1024;

/// A query for an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The first record with at least this timestamp.
    Timestamp(i64),
    /// The first record with the largest timestamp.
    MaxTimestamp,
    /// The last offset in the tier.
    LastTiered,
    /// The first offset that is not in the tier.
    FirstPending,
}

#[derive(Clone, Copy)]
struct Queued {
    lookup: Lookup,
    ticket: u64,
    deadline: Mono,
}

#[derive(Default)]
pub(crate) struct Lookups {
    queue: VecDeque<Queued>,
    /// The search for the first lookup in the queue.
    task: Option<TaskId>,
}

impl Lookups {
    pub(super) fn check_invariants(&self) {
        debug_assert!(self.task.is_none() || !self.queue.is_empty(), "a search has no lookup");
    }

    pub(crate) fn push(&mut self, env: &mut Env, key: PartitionId, lookup: Lookup, ticket: u64) {
        if self.queue.len() >= QUEUED_MAX {
            return env.events.push_back(Event::LookedUp(key, ticket, LookupResult::Unavailable));
        }

        let deadline = env.now.mono.plus_ms(env.settings.lookup_timeout_ms);
        self.queue.push_back(Queued { lookup, ticket, deadline });
    }

    pub(crate) fn on_searched(
        &mut self,
        env: &mut Env,
        key: PartitionId,
        result: Result<LookupResult>,
    ) {
        let outcome = result.unwrap_or_else(|error| {
            env.report_failure(key, error);
            LookupResult::Unavailable
        });
        self.finish_first(env, key, outcome);
    }

    pub(super) fn fail_all(&mut self, env: &mut Env, key: PartitionId) {
        while !self.queue.is_empty() {
            self.finish_first(env, key, LookupResult::Unavailable);
        }
    }

    /// Ends the oldest lookup with `outcome`, and cancels its search if that is still running.
    fn finish_first(&mut self, env: &mut Env, key: PartitionId, outcome: LookupResult) {
        if let Some(task) = self.task.take() {
            env.tasks.cancel(task);
        }
        if let Some(Queued { ticket, .. }) = self.queue.pop_front() {
            env.events.push_back(Event::LookedUp(key, ticket, outcome));
        }
    }
}

impl Partition {
    /// Advances the lookups. Returns true if the local start must not move now, because a search of
    /// the local log is about to continue where that of the tier has ended.
    pub(super) fn advance_lookups<M>(
        &mut self,
        env: &mut Env,
        control: &Control,
        log: &mut Log,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let has_lookups = !self.lookups.queue.is_empty();
        // A lookup waits for a manifest that reaches the local log, so that it misses no offset.
        while let Some(&Queued { lookup, deadline, .. }) = self.lookups.queue.front() {
            let outcome = if deadline <= env.now.mono {
                Some(LookupResult::Unavailable)
            } else if self.lookups.task.is_some() {
                None
            } else if let Some(end) = self.common_end(log)
                && log.local_start_offset() <= log.log_start_offset().max(end)
            {
                self.look_up(env, log, lookup, end, ops)
            } else {
                self.is_unavailable(control).then_some(LookupResult::Unavailable)
            };

            let Some(outcome) = outcome else { break };
            self.lookups.finish_first(env, self.assignment.prefix.partition, outcome);
        }
        has_lookups
    }

    /// Returns the result, or `None` if it needs I/O. The tier ends at `end`.
    fn look_up<M>(
        &mut self,
        env: &mut Env,
        log: &mut Log,
        lookup: Lookup,
        end: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> Option<LookupResult> {
        let manifest = self.manifest.clone()?;
        let key = manifest.prefix.partition;
        let remote = log.log_start_offset()..log.local_start_offset();

        let target = match lookup {
            Lookup::LastTiered if end <= remote.start => return Some(LookupResult::Nothing),
            Lookup::LastTiered => return Some(LookupResult::Boundary(end.plus(-1))),
            Lookup::FirstPending => return Some(LookupResult::Boundary(end.max(remote.start))),
            Lookup::Timestamp(target) => target,
            Lookup::MaxTimestamp => {
                let Some(local) = log.largest_timestamp(ops) else {
                    env.visit_at(env.now.mono.plus_ms(LOG_WAIT_MS), key);
                    return None;
                };
                let entries = manifest
                    .entries_from(remote.start)
                    .take_while(|entry| entry.id.base < remote.end);
                entries.map(|entry| entry.max_timestamp).fold(local, i64::max)
            }
        };

        let task = |io: Io| async move {
            let record = read::search(&io, &manifest, remote, target).await?;
            Ok(record.map_or(LookupResult::Local(lookup), LookupResult::Record))
        };
        self.lookups.task = Some(env.spawn(task, move |result| Output::Searched(key, result)));
        None
    }
}
